//! A Kubernetes cluster without nodes: the real API server, with `actd` as its store, and the real StatefulSet controller. A
//! small kubelet in this file runs the containers as processes. Each pod has an address of its own, and a root directory
//! that contains only the server, without a shell.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read, Write},
    net::{IpAddr, Ipv4Addr, Shutdown, TcpListener, TcpStream},
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use common::{eventually, pause};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

/// The address of the API server, and of the service for clients.
const HOST: &str = "10.9.0.1";
/// Where clients connect. Each connection is passed on to a pod that is ready.
pub const SERVICE_ADDRESS: &str = "10.9.0.1:2379";
const PODS: &str = "/api/v1/namespaces/default/pods";
/// The user and group of the containers.
const USER: u32 = 1001;

/// Runs the test `name` again, in its own network, mount and process namespaces, and returns `None`. In this second run,
/// returns a directory. All processes and mounts end with the second run.
pub fn own_namespaces(name: &str) -> Option<PathBuf> {
    const VARIABLE: &str = "ACTD_KUBERNETES_DIR";
    if let Some(dir) = std::env::var_os(VARIABLE) {
        return Some(dir.into());
    }
    let dir = tempfile::tempdir().expect("create a directory");
    let mut run = Command::new("unshare");
    run.args(["--net", "--mount", "--pid", "--mount-proc", "--fork", "--kill-child"]);
    run.arg(std::env::current_exe().expect("the path of this program")).args([
        name,
        "--exact",
        "--ignored",
        "--nocapture",
    ]);
    assert!(run.env(VARIABLE, dir.path()).status().expect("unshare runs").success(), "the test failed, see above");
    None
}

/// Runs a program and returns what it prints. Panics if it fails.
pub fn output(command: &mut Command) -> String {
    let done = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let stderr = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{command:?} failed: {stderr}");
    String::from_utf8_lossy(&done.stdout).into_owned()
}

fn shell(script: &str) {
    output(Command::new("sh").args(["-ec", script]));
}

/// Sends an HTTP request. Returns the status and the body.
fn http(address: (&str, u16), method: &str, path: &str, content: (&str, &str)) -> io::Result<(u16, String)> {
    let address = (address.0.parse::<IpAddr>().map_err(io::Error::other)?, address.1).into();
    let mut socket = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    let (kind, body) = content;
    let headers = format!("Host: localhost\r\nContent-Type: {kind}\r\nContent-Length: {}", body.len());
    write!(socket, "{method} {path} HTTP/1.0\r\n{headers}\r\n\r\n{body}")?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.ok_or(io::ErrorKind::InvalidData)?, body.to_owned()))
}

#[derive(Default)]
struct State {
    /// IDs of the pods that run.
    pods: BTreeSet<String>,
    /// Names of pods that do not start.
    held: BTreeSet<String>,
    /// Names and addresses of the pods that are ready.
    ready: BTreeMap<String, String>,
    /// Names and addresses of all pods, as DNS has them.
    addresses: BTreeMap<String, String>,
}

pub struct Kubernetes {
    pub dir: PathBuf,
    state: Mutex<State>,
    addresses_used: AtomicU32,
    restarts: AtomicU32,
    _processes: Vec<Child>,
}

impl Kubernetes {
    /// Starts everything in the current namespaces, with all files in `dir`.
    pub fn start(dir: &Path) -> Arc<Self> {
        let network = "ip link set lo up; ip link add pods type bridge; ip link set pods up";
        // `ip netns` needs /run. Mounts must not reach other namespaces.
        shell(&format!("{network}; ip addr add {HOST}/16 dev pods; mount -t tmpfs none /run"));
        for name in ["pods", "volumes", "certs"] {
            fs::create_dir(dir.join(name)).expect("create a directory");
        }
        let file = |name: &str| dir.join(name).display().to_string();
        shell(&format!("openssl genrsa -out {0} 2048; openssl rsa -in {0} -pubout -out {0}.pub", file("accounts.key")));
        fs::write(dir.join("tokens"), "admin,admin,admin,system:masters\n").expect("write the file");
        let cluster =
            json!({"server": format!("https://{HOST}:6443"), "certificate-authority": file("certs/apiserver.crt")});
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": "admin"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        });
        fs::write(dir.join("config"), config.to_string()).expect("write the file");

        let mut processes = Vec::new();
        let mut start = |program: &str, flags: &[String]| {
            let log = fs::File::create(dir.join(Path::new(program).with_extension("log").file_name().unwrap()));
            let log = log.expect("create the log");
            let mut command = Command::new(program);
            command.args(flags).stdin(Stdio::null()).stdout(log.try_clone().expect("duplicate the handle")).stderr(log);
            processes.push(command.spawn().unwrap_or_else(|e| panic!("{program} does not start: {e}")));
        };
        start(&common::programs().join("actd").to_string_lossy(), &[format!("--data-dir={}", file("store"))]);
        start(
            "kube-apiserver",
            &[
                "--etcd-servers=http://127.0.0.1:2379".to_owned(),
                format!("--bind-address={HOST}"),
                format!("--advertise-address={HOST}"),
                format!("--cert-dir={}", file("certs")),
                format!("--token-auth-file={}", file("tokens")),
                "--authorization-mode=RBAC".to_owned(),
                "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
                "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
                format!("--service-account-signing-key-file={}", file("accounts.key")),
                format!("--service-account-key-file={}", file("accounts.key.pub")),
            ],
        );
        let kubectl = || {
            let mut kubectl = Command::new("kubectl");
            kubectl.arg(format!("--kubeconfig={}", file("config")));
            kubectl
        };
        eventually("the API server", || {
            let ready = kubectl().args(["get", "--raw=/readyz"]).output();
            ready.is_ok_and(|answer| answer.status.success())
        });
        let config = format!("--kubeconfig={}", file("config"));
        start("kubectl", &["proxy".to_owned(), config.clone()]);
        let controllers = "--controllers=statefulset,disruption,serviceaccount,garbagecollector".to_owned();
        start("kube-controller-manager", &[config, controllers, "--leader-elect=false".to_owned()]);

        let kubernetes = Arc::new(Self {
            dir: dir.to_owned(),
            state: Mutex::default(),
            addresses_used: AtomicU32::new(1),
            restarts: AtomicU32::new(0),
            _processes: processes,
        });
        eventually("the proxy", || kubernetes.try_api("GET", PODS, &Value::Null).is_ok());
        let (kubelet, service) = (kubernetes.clone(), kubernetes.clone());
        thread::spawn(move || kubelet.run_pods());
        thread::spawn(move || service.serve_clients());
        kubernetes
    }

    pub fn config(&self) -> PathBuf {
        self.dir.join("config")
    }

    pub fn kubectl(&self) -> Command {
        let mut kubectl = Command::new("kubectl");
        kubectl.env("KUBECONFIG", self.config());
        kubectl
    }

    /// Names of the pods that are ready.
    pub fn ready_pods(&self) -> BTreeSet<String> {
        self.state.lock().unwrap().ready.keys().cloned().collect()
    }

    /// IDs of all pods. A new pod has a new ID.
    pub fn pod_ids(&self) -> BTreeSet<String> {
        self.state.lock().unwrap().pods.clone()
    }

    /// How many times a container ended although its pod was not being deleted, or failed its liveness probe.
    pub fn restarts(&self) -> u32 {
        self.restarts.load(Ordering::Relaxed)
    }

    /// Lets no pod with this name start, as if no node had room for it. `None` lets all pods start.
    pub fn hold(&self, pod: Option<&str>) {
        self.state.lock().unwrap().held = pod.into_iter().map(str::to_owned).collect();
    }

    /// Returns what the containers of the pod with this ID have printed.
    pub fn log(&self, id: &str) -> String {
        fs::read_to_string(self.dir.join("pods").join(id).with_extension("log")).unwrap_or_default()
    }

    /// The next pod with this volume claim finds an empty volume.
    pub fn lose_volume(&self, claim: &str) {
        let lost = tempfile::tempdir_in(&self.dir).expect("create a directory").keep();
        fs::rename(self.dir.join("volumes").join(claim), lost).expect("the volume exists");
    }

    pub fn secret(&self, name: &str, key: &str) -> Vec<u8> {
        let secret = self.api("GET", &format!("/api/v1/namespaces/default/secrets/{name}"), &Value::Null);
        BASE64_STANDARD.decode(secret["data"][key].as_str().unwrap_or_default()).expect("valid base64")
    }

    fn api(&self, method: &str, path: &str, body: &Value) -> Value {
        self.try_api(method, path, body).unwrap_or_else(|e| panic!("{method} {path}: {e}"))
    }

    fn try_api(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let kind = if method == "PATCH" { "application/strategic-merge-patch+json" } else { "application/json" };
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let answer = http(("127.0.0.1", 8001), method, path, (kind, &body)).map_err(|e| e.to_string())?;
        match answer {
            (200..300, text) => serde_json::from_str(&text).map_err(|e| e.to_string()),
            (status, text) => Err(format!("{status} {text}")),
        }
    }

    /// The work of a kubelet: runs all pods.
    fn run_pods(self: Arc<Self>) {
        let mut known = BTreeSet::new();
        loop {
            // After the test, the API server may end before this process.
            let Ok(found) = self.try_api("GET", PODS, &Value::Null) else { continue };
            for pod in found["items"].as_array().into_iter().flatten() {
                let is_held = self.state.lock().unwrap().held.contains(text(&pod["metadata"]["name"]));
                if !is_held && known.insert(text(&pod["metadata"]["uid"]).to_owned()) {
                    let (kubelet, pod) = (self.clone(), pod.clone());
                    thread::spawn(move || kubelet.run_pod(&pod));
                }
            }
            pause();
        }
    }

    /// Runs a pod from its creation until it is deleted.
    fn run_pod(&self, pod: &Value) {
        let (name, id) = (text(&pod["metadata"]["name"]), text(&pod["metadata"]["uid"]));
        self.state.lock().unwrap().pods.insert(id.to_owned());
        let path = format!("{PODS}/{name}");
        let target = json!({"apiVersion": "v1", "kind": "Node", "name": "test"});
        let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}, "target": target});
        self.api("POST", &format!("{path}/binding"), &binding);
        let container = Container::create(self, pod);
        let mut process = container.start_server();
        let (mut has_started, mut was_ready, mut failures) = (false, false, 0);
        loop {
            let now = self.api("GET", &path, &Value::Null);
            if now["metadata"]["deletionTimestamp"].is_string() {
                break;
            }
            has_started |= container.probe("startupProbe");
            failures = if !has_started || container.probe("livenessProbe") { 0 } else { failures + 1 };
            let ended = process.try_wait().expect("wait for the process");
            if ended.is_some() || failures > 5 {
                eprintln!("{name} is restarted:\n{}", container.last_log_lines());
                // A member that has left may learn this only when a new pod starts with its volume. It then puts its data
                // aside, ends without an error, and joins at the next start.
                let had_left = !was_ready && ended.is_some_and(|status| status.success());
                self.restarts.fetch_add(u32::from(!had_left), Ordering::Relaxed);
                let _ = process.kill();
                (process, has_started, failures) = (container.start_server(), false, 0);
            }
            let is_ready = has_started && container.probe("readinessProbe");
            if is_ready != was_ready {
                self.set_ready(&container, &path, is_ready);
                was_ready = is_ready;
            }
            pause();
        }
        // Endpoints lose a pod as soon as it is deleted.
        self.state.lock().unwrap().ready.remove(name);
        container.stop(&mut process);
        self.forget_address(&container);
        self.api("DELETE", &path, &json!({"apiVersion": "v1", "kind": "DeleteOptions", "gracePeriodSeconds": 0}));
        self.state.lock().unwrap().pods.remove(id);
    }

    fn set_ready(&self, container: &Container, path: &str, is_ready: bool) {
        let ready = json!({"type": "Ready", "status": if is_ready { "True" } else { "False" }});
        let status = json!({"phase": "Running", "podIP": container.address, "conditions": [ready]});
        self.api("PATCH", &format!("{path}/status"), &json!({"status": status}));
        let ready = &mut self.state.lock().unwrap().ready;
        match is_ready {
            true => ready.insert(container.name.clone(), container.address.clone()),
            false => ready.remove(&container.name),
        };
    }

    /// Replaces the DNS of the cluster: all pods share one file with the names and addresses of all pods.
    fn write_hosts(&self, state: &State) {
        let lines: String = state.addresses.iter().map(|(name, address)| format!("{address} {name}\n")).collect();
        fs::write(self.dir.join("hosts"), format!("127.0.0.1 localhost\n{lines}")).expect("write the file");
    }

    fn forget_address(&self, container: &Container) {
        let mut state = self.state.lock().unwrap();
        state.addresses.remove(&container.host_name);
        self.write_hosts(&state);
    }

    /// The work of the service for clients: passes connections on to pods that are ready, in turn.
    fn serve_clients(&self) {
        let listener = TcpListener::bind(SERVICE_ADDRESS).expect("the port is free");
        for (number, client) in listener.incoming().enumerate() {
            let client = client.expect("a connection");
            let ready: Vec<String> = self.state.lock().unwrap().ready.values().cloned().collect();
            // Without a pod that is ready, and without a listener in the pod, the connection is closed.
            let Some(address) = ready.get(number % ready.len().max(1)) else { continue };
            let Ok(server) = TcpStream::connect((address.as_str(), 2379)) else { continue };
            for (mut from, mut to) in [(&client, &server), (&server, &client)].map(|(from, to)| {
                (from.try_clone().expect("duplicate the socket"), to.try_clone().expect("duplicate the socket"))
            }) {
                thread::spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a text"))
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The only container of a pod.
struct Container {
    name: String,
    host_name: String,
    address: String,
    /// The name of the network namespace.
    network: String,
    root: PathBuf,
    environment: Vec<(String, String)>,
    grace_period: Duration,
    spec: Value,
}

impl Container {
    /// Creates the network and the files of a container.
    fn create(kubernetes: &Kubernetes, pod: &Value) -> Self {
        let (name, spec) = (text(&pod["metadata"]["name"]), &pod["spec"]);
        let container = &spec["containers"][0];
        let number = kubernetes.addresses_used.fetch_add(1, Ordering::Relaxed) + 1;
        let (address, network) = (Ipv4Addr::from_bits(0x0a09_0000 + number).to_string(), format!("pod{number}"));
        shell(&format!(
            "ip netns add {network}; ip link add {network} type veth peer name eth0 netns {network}; \
             ip link set {network} master pods up; ip -n {network} addr add {address}/16 dev eth0; \
             ip -n {network} link set eth0 up; ip -n {network} link set lo up"
        ));
        let host_name = format!("{name}.{}.default.svc.cluster.local", text(&spec["subdomain"]));
        let root = kubernetes.dir.join("pods").join(text(&pod["metadata"]["uid"]));
        create_image(&root);
        {
            let mut state = kubernetes.state.lock().unwrap();
            state.addresses.insert(host_name.clone(), address.clone());
            kubernetes.write_hosts(&state);
        }
        fs::hard_link(kubernetes.dir.join("hosts"), root.join("etc/hosts")).expect("link the file");
        for mount in list(&container["volumeMounts"]) {
            let volume = list(&spec["volumes"]).find(|volume| volume["name"] == mount["name"]).expect("the volume");
            let target = root.join(text(&mount["mountPath"]).trim_start_matches('/'));
            fs::create_dir_all(&target).expect("create the directory");
            fill_volume(kubernetes, pod, volume, &target);
        }
        Self {
            environment: environment(kubernetes, pod, container),
            grace_period: Duration::from_secs(spec["terminationGracePeriodSeconds"].as_u64().expect("a number")),
            name: name.to_owned(),
            spec: container.clone(),
            host_name,
            address,
            network,
            root,
        }
    }

    /// Returns a command that runs in the container, as its user.
    fn command(&self, words: &Value) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.network, "chroot"]).arg(format!("--userspec={USER}:{USER}"));
        command.arg(format!("--groups={USER}")).arg(&self.root).args(list(words).map(text));
        command.env_clear().envs(self.environment.iter().cloned());
        let log = fs::File::options().create(true).append(true).open(self.root.with_extension("log"));
        let log = log.expect("open the log");
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("duplicate the handle")).stderr(log);
        command
    }

    fn start_server(&self) -> Child {
        self.command(&self.spec["command"]).spawn().expect("the command runs")
    }

    fn last_log_lines(&self) -> String {
        let log = fs::read_to_string(self.root.with_extension("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    }

    /// Sends the request of a probe.
    fn probe(&self, kind: &str) -> bool {
        let request = &self.spec[kind]["httpGet"];
        let port = list(&self.spec["ports"]).find(|port| port["name"] == request["port"]).expect("the port exists");
        let port = port["containerPort"].as_u64().and_then(|port| u16::try_from(port).ok()).expect("a port");
        http((&self.address, port), "GET", text(&request["path"]), ("", "")).is_ok_and(|(status, _)| status == 200)
    }

    /// Ends the process as Kubernetes does: first the hook, then SIGTERM, and SIGKILL after the grace period.
    fn stop(&self, process: &mut Child) {
        let deadline = Instant::now() + self.grace_period;
        let mut hook = self.command(&self.spec["lifecycle"]["preStop"]["exec"]["command"]).spawn().expect("a hook");
        let wait = |process: &mut Child| {
            while process.try_wait().expect("wait for the process").is_none() {
                if Instant::now() > deadline {
                    eprintln!("{} did not stop in time:\n{}", self.name, self.last_log_lines());
                    let _ = process.kill();
                }
                pause();
            }
        };
        wait(&mut hook);
        let hook_status = hook.wait().expect("wait for the hook");
        if !hook_status.success() {
            eprintln!("the hook of {} failed:\n{}", self.name, self.last_log_lines());
        }
        let _ = kill_process(Pid::from_child(process), Signal::TERM);
        wait(process);
    }
}

/// Creates the root directory of an image that contains only the server and its libraries.
fn create_image(root: &Path) {
    for dir in ["usr/local/bin", "etc", "proc"] {
        fs::create_dir_all(root.join(dir)).expect("create a directory");
    }
    fs::set_permissions(root, fs::Permissions::from_mode(0o755)).expect("change the mode");
    for name in ["actd", "actdctl"] {
        let program = common::programs().join(name);
        fs::copy(&program, root.join("usr/local/bin").join(name)).expect("copy the program");
        // A static program has no libraries, and `ldd` fails.
        let libraries = Command::new("ldd").arg(program).output().expect("ldd runs");
        for library in
            String::from_utf8_lossy(&libraries.stdout).split_whitespace().filter(|word| word.starts_with('/'))
        {
            let target = root.join(library.trim_start_matches('/'));
            fs::create_dir_all(target.parent().expect("a directory")).expect("create a directory");
            fs::copy(library, target).expect("copy the library");
        }
    }
    fs::write(root.join("etc/nsswitch.conf"), "hosts: files\n").expect("write the file");
    shell(&format!("mount -t proc proc {}/proc", root.display()));
}

fn fill_volume(kubernetes: &Kubernetes, pod: &Value, volume: &Value, target: &Path) {
    let write = |name: &str, content: &[u8]| fs::write(target.join(name), content).expect("write the file");
    if let Some(claim) = volume["persistentVolumeClaim"]["claimName"].as_str() {
        let source = kubernetes.dir.join("volumes").join(claim);
        fs::create_dir_all(&source).expect("create the volume");
        chown(&source, None, Some(USER)).expect("change the group");
        fs::set_permissions(&source, fs::Permissions::from_mode(0o2775)).expect("change the mode");
        shell(&format!("mount --bind {} {}", source.display(), target.display()));
    } else if let Some(name) = volume["secret"]["secretName"].as_str() {
        let secret = kubernetes.api("GET", &format!("/api/v1/namespaces/default/secrets/{name}"), &Value::Null);
        for (key, content) in secret["data"].as_object().expect("a mapping") {
            let item = list(&volume["secret"]["items"]).find(|item| item["key"] == *key);
            let path =
                if volume["secret"]["items"].is_array() { item.map(|item| text(&item["path"])) } else { Some(&**key) };
            if let Some(path) = path {
                write(path, &BASE64_STANDARD.decode(text(content)).expect("valid base64"));
            }
        }
    } else {
        // The token with which the pod calls the API server.
        assert!(volume["projected"].is_object(), "unknown volume {volume}");
        let account = text(&pod["spec"]["serviceAccountName"]);
        let path = format!("/api/v1/namespaces/default/serviceaccounts/{account}/token");
        let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
        write("token", text(&kubernetes.api("POST", &path, &request)["status"]["token"]).as_bytes());
        write("ca.crt", &fs::read(kubernetes.dir.join("certs/apiserver.crt")).expect("the certificate"));
        write("namespace", b"default");
    }
}

fn environment(kubernetes: &Kubernetes, pod: &Value, container: &Value) -> Vec<(String, String)> {
    let own = [
        ("HOSTNAME", text(&pod["spec"]["hostname"])),
        ("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"),
        ("KUBERNETES_SERVICE_HOST", HOST),
        ("KUBERNETES_SERVICE_PORT", "6443"),
    ];
    let mut found: Vec<(String, String)> = own.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    for variable in list(&container["env"]) {
        let source = &variable["valueFrom"];
        let value = if let Some(path) = source["fieldRef"]["fieldPath"].as_str() {
            text(&pod[path.split('.').next().unwrap()][path.split('.').nth(1).unwrap()]).to_owned()
        } else if let Some(name) = source["secretKeyRef"]["name"].as_str() {
            let secret = kubernetes.secret(name, text(&source["secretKeyRef"]["key"]));
            String::from_utf8(secret).expect("the secret is text")
        } else {
            found.iter().fold(text(&variable["value"]).to_owned(), |value, (name, known)| {
                value.replace(&format!("$({name})"), known)
            })
        };
        found.push((text(&variable["name"]).to_owned(), value));
    }
    found
}
