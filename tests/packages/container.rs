//! Runs our container images without a container runtime. A container has what a runtime gives it: the files of the
//! image (read-only, as many installations want it), its own volumes, processes and network, and a user ID.

use std::{
    fmt::Write,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    sync::{
        LazyLock,
        atomic::{AtomicU32, Ordering},
    },
};

use common::{eventually, tls::Authority};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::packages::release::{self, ARCH, VERSION};

/// How a project starts etcd's image. Commands and settings are separated by white space.
#[derive(Default, Clone)]
pub struct Installation {
    pub name: &'static str,
    /// Uses the image with a shell.
    pub shell: bool,
    pub user: u32,
    /// As in Kubernetes, `$(MY_POD_NAME)` is replaced. Pods are called etcd-0, etcd-1 and so on.
    pub env: &'static str,
    /// The program and its flags. If empty, the image decides.
    pub command: &'static str,
    /// Directories that outlive the container and belong to its user.
    pub volumes: &'static [&'static str],
    /// A volume into which the installation copies the programs of the image.
    pub programs: &'static str,
    /// A volume with the certificates `ca`, `server` and `peer` as `.crt` and `.key`.
    pub pki: &'static str,
    /// A file in a volume, and its text.
    pub file: (&'static str, &'static str),
    /// URLs, and commands in the container, that succeed when the server is ready.
    pub probes: &'static [&'static str],
    /// Calls etcdctl.
    pub client: &'static str,
}

/// The unpacked images. Tests that use them need apt-get, curl, ip, nsenter and unshare.
pub static IMAGES: LazyLock<Images> = LazyLock::new(|| {
    assert!(run("unshare --mount --net --pid --fork true").status.success(), "containers need root and namespaces");
    Images::build()
});

pub struct Images(TempDir);

impl Images {
    fn build() -> Self {
        let dir = tempfile::tempdir().expect("create a directory");
        let packed = release::dir().unwrap_or_else(|| {
            let built = Command::new(common::repository().join(".ci/packages/image"))
                .args([common::programs(), Path::new(ARCH), dir.path()])
                .envs([("ACTD_VERSION", VERSION), ("ETCD_VERSION", "3.7.5"), ("SOURCE_DATE_EPOCH", "1790000000")])
                .output()
                .expect("the script starts");
            assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
            dir.path().to_owned()
        });
        let images = Self(dir);
        for flavour in ["", "-shell"] {
            let (root, archive) = (images.root(flavour), images.archive(flavour));
            for dir in [&root, &archive] {
                fs::create_dir(dir).expect("create a directory");
            }
            let tar = packed.join(format!("actd-{VERSION}-image{flavour}-{ARCH}.tar"));
            expect_success(&run(&format!("tar -xf {} -C {}", tar.display(), archive.display())));
            for layer in read_json(&archive.join("manifest.json"))[0]["Layers"].as_array().expect("a list") {
                let layer = archive.join(layer.as_str().expect("a path"));
                expect_success(&run(&format!("tar -xpf {} -C {}", layer.display(), root.display())));
            }
            // What a runtime adds.
            for dir in ["dev", "proc"] {
                fs::create_dir(root.join(dir)).expect("create a directory");
            }
            let names = "127.0.0.1 localhost\n10.0.0.1 etcd db-0.db.default.svc.cluster.local\n".to_owned();
            let pods = (0..3).map(|n| format!("10.0.0.{} etcd-{n}.etcd-headless.default.svc.cluster.local\n", n + 1));
            fs::write(root.join("etc/hosts"), names + &pods.collect::<String>()).expect("write a file");
            // Released programs are static, those of the test are not.
            let libraries = run(&format!("ldd {}", root.join("usr/local/bin/actd").display()));
            for library in String::from_utf8_lossy(&libraries.stdout).split_whitespace().filter(|w| w.starts_with('/'))
            {
                let copy = root.join(&library[1..]);
                fs::create_dir_all(copy.parent().expect("a directory")).expect("create a directory");
                fs::copy(library, copy).expect("copy a library");
                // Without this list, the loader misses libraries outside its default directories.
                fs::copy("/etc/ld.so.cache", root.join("etc/ld.so.cache")).expect("copy a file");
            }
        }
        images
    }

    /// Where the files of an image are.
    fn root(&self, flavour: &str) -> PathBuf {
        self.0.path().join(format!("root{flavour}"))
    }

    fn archive(&self, flavour: &str) -> PathBuf {
        self.0.path().join(format!("archive{flavour}"))
    }

    /// The configuration of an image, for example `Cmd` and `Env`.
    pub fn config(&self, flavour: &str) -> Value {
        let archive = self.archive(flavour);
        let config = &read_json(&archive.join("manifest.json"))[0]["Config"];
        read_json(&archive.join(config.as_str().expect("a path")))["config"].clone()
    }
}

/// A container, with volumes that outlive its restarts. Dropping it kills its processes.
pub struct Container {
    installation: Installation,
    command: Vec<String>,
    env: Vec<(String, String)>,
    root: PathBuf,
    working_dir: String,
    volumes: TempDir,
    pub network: Network,
    process: Option<Child>,
}

impl Container {
    pub fn new(images: &Images, installation: Installation, network: Network) -> Self {
        let flavour = if installation.shell { "-shell" } else { "" };
        let config = images.config(flavour);
        let strings = |value: &Value| -> Vec<String> {
            value.as_array().expect("a list").iter().map(|s| s.as_str().expect("a string").to_owned()).collect()
        };
        let mut command: Vec<String> = installation.command.split_whitespace().map(str::to_owned).collect();
        if command.is_empty() {
            command = strings(&config["Cmd"]);
        }
        let settings = installation.env.replace("$(MY_POD_NAME)", &format!("etcd-{}", network.number));
        let settings = strings(&config["Env"]).into_iter().chain(settings.split_whitespace().map(str::to_owned));
        let env = settings.map(|s| s.split_once('=').map(|(k, v)| (k.to_owned(), v.to_owned())).expect("a value"));
        let container = Self {
            command,
            env: env.collect(),
            root: images.root(flavour),
            working_dir: config["WorkingDir"].as_str().expect("a path").to_owned(),
            volumes: tempfile::tempdir().expect("create a directory"),
            network,
            process: None,
            installation,
        };
        container.create_volumes();
        container
    }

    /// Creates the volumes, with the files that the installation puts there.
    fn create_volumes(&self) {
        let Installation { user, programs, pki, file: (path, text), .. } = self.installation;
        for volume in self.volume_paths() {
            fs::create_dir_all(self.volume(volume)).expect("create a volume");
            fs::create_dir_all(self.root.join(&volume[1..])).expect("create a mount point");
        }
        if !programs.is_empty() {
            for program in ["etcd", "etcdctl"] {
                let from = self.root.join("usr/local/bin").join(program);
                fs::copy(from, self.volume(programs).join(program)).expect("copy a program");
            }
        }
        if !pki.is_empty() {
            let authority = Authority::generate();
            authority.sign("server");
            authority.sign("peer");
            for name in ["ca.crt", "server.crt", "server.key", "peer.crt", "peer.key"] {
                let (stem, extension) = name.split_once('.').expect("an extension");
                fs::copy(authority.file(stem, extension), self.volume(pki).join(name)).expect("copy a certificate");
            }
        }
        if !path.is_empty() {
            let volume = self.volume_paths().find(|volume| path.starts_with(volume)).expect("the file is in a volume");
            fs::write(self.volume(volume).join(&path[volume.len() + 1..]), text).expect("write a file");
        }
        expect_success(&run(&format!("chown -R {user}:{user} {}", self.volumes.path().display())));
    }

    fn volume_paths(&self) -> impl Iterator<Item = &'static str> {
        let Installation { volumes, programs, pki, .. } = self.installation;
        volumes.iter().copied().chain([programs, pki]).filter(|path| !path.is_empty())
    }

    /// Where a volume is outside of the container.
    pub fn volume(&self, path: &str) -> PathBuf {
        self.volumes.path().join(path.replace('/', "-"))
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.volumes.path().join("log")).unwrap_or_default()).into_owned()
    }

    /// Takes effect at the next start.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.env.push((name.to_owned(), value.to_owned()));
    }

    /// Starts the container, or starts it again with its volumes.
    pub fn start(&mut self) {
        let (root, user) = (self.root.display(), self.installation.user);
        let mut script =
            format!("mount --bind {root} {root}; mount --rbind /dev {root}/dev; mount -t proc proc {root}/proc");
        for path in self.volume_paths() {
            write!(script, "; mount --bind {} {root}{path}", self.volume(path).display()).expect("write to a string");
        }
        let working_dir = &self.working_dir;
        write!(
            script,
            "; mount -o remount,bind,ro {root}
            exec unshare --root={root} --wd={working_dir} --setgid={user} --setuid={user} -- \"$@\""
        )
        .expect("write to a string");
        let log =
            File::options().create(true).append(true).open(self.volumes.path().join("log")).expect("open the log");
        let process = self
            .network
            .command("unshare --mount --pid --fork sh -ec")
            .args([&script, "sh"])
            .args(&self.command)
            .env_clear()
            .envs(self.env.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("duplicate the handle"))
            .stderr(log)
            .spawn();
        self.process = Some(process.expect("the container starts"));
    }

    /// Waits until all probes succeed.
    pub fn wait_until_ready(&mut self) {
        let health = format!("{} endpoint health", self.installation.client);
        for probe in self.installation.probes.iter().copied().chain([&*health]) {
            self.wait_for(probe);
        }
    }

    /// Waits until this probe succeeds.
    fn wait_for(&mut self, probe: &str) {
        eventually(probe, || {
            let result = if probe.starts_with("http") {
                self.network.command("curl -fsS").arg(probe).output().expect("curl starts")
            } else {
                self.run(probe)
            };
            let process = self.process.as_mut().expect("the container was started");
            let ended = process.try_wait().expect("wait for the process");
            let report = || format!("{}: {result:?}\n{}", self.installation.name, self.log());
            assert!(ended.is_none(), "{ended:?} during {probe}: {}", report());
            result.status.success().then_some(()).ok_or_else(report)
        });
    }

    /// Runs a command in the container, with `sh` if the image has it.
    pub fn run(&self, command: &str) -> Output {
        let Installation { user, shell, .. } = self.installation;
        let enter =
            format!("nsenter --target={} --mount --pid --root --wd --setgid={user} --setuid={user} --", self.pid());
        let mut process = self.network.command(&enter);
        if shell {
            process.args(["sh", "-c", command]);
        } else {
            process.args(command.split_whitespace());
        }
        process.env_clear().envs(self.env.iter().cloned()).output().expect("nsenter starts")
    }

    /// Calls etcdctl and returns its output.
    pub fn etcdctl(&self, command: &str) -> String {
        let output = self.run(&format!("{} {command}", self.installation.client));
        let (name, log) = (self.installation.name, self.log());
        assert!(output.status.success(), "{name}: {command}: {output:?}\n{log}");
        String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
    }

    /// The first process in the container.
    fn pid(&self) -> i32 {
        let parent = self.process.as_ref().expect("the container was started").id();
        let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap_or_default();
        // Before there is a child, commands fail, and are tried again.
        children.trim().parse().unwrap_or(i32::MAX)
    }

    /// Sends `signal` to the first process in the container, and waits until all have ended.
    pub fn stop(&mut self, signal: Signal) -> ExitStatus {
        // It may have ended by itself.
        let _ = kill_process(Pid::from_raw(self.pid()).expect("a positive number"), signal);
        let mut process = self.process.take().expect("the container was started");
        process.wait().expect("wait for the process")
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if self.process.is_some() {
            self.stop(Signal::KILL);
        }
    }
}

/// The network of a container. Dropping it deletes it.
pub struct Network {
    name: String,
    number: usize,
}

impl Network {
    /// Creates a network with the address 10.0.0.1 and without connections.
    pub fn isolated() -> Self {
        let network = Self::create(0);
        network.ip("addr add 10.0.0.1/32 dev lo");
        network
    }

    /// Creates networks with the addresses 10.0.0.1, 10.0.0.2 and so on. The last one connects all others.
    pub fn connected(pods: usize) -> Vec<Self> {
        let networks: Vec<Self> = (0..=pods).map(Self::create).collect();
        let router = &networks[pods];
        for pod in &networks[..pods] {
            let (name, number, address) = (&pod.name, pod.number, pod.number + 1);
            router.ip(&format!("link add pod{number} type veth peer name eth0 netns {name}"));
            router.ip(&format!("addr add 169.254.1.1/32 dev pod{number}"));
            router.ip(&format!("link set pod{number} up"));
            router.ip(&format!("route add 10.0.0.{address}/32 dev pod{number}"));
            pod.ip(&format!("addr add 10.0.0.{address}/32 dev eth0"));
            pod.ip("link set eth0 up");
            pod.ip("route add 169.254.1.1 dev eth0");
            pod.ip("route add default via 169.254.1.1");
        }
        let forward = router.command("sh -c").arg("echo 1 >/proc/sys/net/ipv4/ip_forward").output();
        expect_success(&forward.expect("sh starts"));
        networks
    }

    fn create(number: usize) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("actd-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        expect_success(&run(&format!("ip netns add {name}")));
        let network = Self { name, number };
        network.ip("link set lo up");
        network
    }

    fn ip(&self, command: &str) {
        expect_success(&run(&format!("ip -n {} {command}", self.name)));
    }

    /// Returns a command that runs in this network.
    pub fn command(&self, command: &str) -> Command {
        let mut process = Command::new("ip");
        process.args(["netns", "exec", &self.name]).args(command.split_whitespace());
        process
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        run(&format!("ip netns delete {}", self.name));
    }
}

fn run(command: &str) -> Output {
    let mut words = command.split_whitespace();
    Command::new(words.next().expect("a program")).args(words).output().expect("the program starts")
}

pub fn expect_success(output: &Output) {
    assert!(output.status.success(), "{output:?}");
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).expect("the file exists")).expect("valid JSON")
}
