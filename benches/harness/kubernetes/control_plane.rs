//! Starts and stops the programs of Kubernetes. Only the API server listens on a port, and only on loopback.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use common::{Server, free_ports, tls::Authority};
use serde_json::json;
use tempfile::TempDir;

use super::{
    api::{Api, TOKEN},
    programs::Programs,
};
use crate::harness::{TIMEOUT, sleep};

/// Checks are rare, so that they add little load.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LOG_TAIL_LINES: usize = 15;
const CLIENT_CONFIG: &str = "config";

/// Flags of the controller manager and the scheduler.
const CONTROLLER_FLAGS: [&str; 5] = [
    "--secure-port=0",
    // With the default of 20 requests per second, the start of 1,500 pods takes minutes.
    "--kube-api-qps=100",
    "--kube-api-burst=100",
    // Both programs exit if they cannot renew their lease in time, so the lease must outlast the restart of the API
    // server. They still renew it every two seconds.
    "--leader-elect-lease-duration=300s",
    "--leader-elect-renew-deadline=240s",
];

/// Dropping it kills all its processes.
pub struct ControlPlane {
    pub api: Api,
    api_server: Process,
    /// The clients of the API server.
    controllers: Vec<Process>,
    authority: Authority,
    dir: TempDir,
}

impl ControlPlane {
    /// Starts all programs, with their files in a new directory below `parent`.
    pub fn start(programs: &Programs, store: &Server, parent: &Path) -> Self {
        let mut plane = Self::start_api_server(&programs.api_server, std::slice::from_ref(store), parent, &[]);
        plane.start_controllers(programs);
        plane
    }

    /// Starts only the API server, which uses all members of the store.
    pub fn start_api_server(program: &Path, store: &[Server], parent: &Path, more_flags: &[String]) -> Self {
        let dir = tempfile::Builder::new().prefix("kubernetes-").tempdir_in(parent).expect("create a directory");
        let (authority, [port]) = (Authority::generate(), free_ports());
        let flags = [&api_server_flags(store, port, &authority, dir.path()), more_flags].concat();
        let mut plane = Self {
            api: Api::new(port, &authority.file("ca", "crt")),
            api_server: Process::start(program, &flags, dir.path()),
            controllers: Vec::new(),
            authority,
            dir,
        };
        plane.wait_for_api_server();
        plane.write_client_config();
        plane
    }

    fn start_controllers(&mut self, programs: &Programs) {
        let mut start = |program: &Path, flags: &[&str]| self.start_controller(program, flags);
        // Nodes must stay ready while the API server restarts.
        start(&programs.controller_manager, &[&CONTROLLER_FLAGS[..], &["--node-monitor-grace-period=300s"]].concat());
        start(&programs.scheduler, &CONTROLLER_FLAGS);
        // With this duration, each node renews its lease every 10 seconds, as a kubelet does.
        start(&programs.kwok, &["--manage-all-nodes", "--node-lease-duration-seconds=40", "--cidr=10.0.0.1/12"]);
    }

    pub fn start_controller(&mut self, program: &Path, flags: &[&str]) {
        let config = format!("--kubeconfig={}", self.dir.path().join(CLIENT_CONFIG).display());
        let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).chain([config]).collect();
        self.controllers.push(Process::start(program, &flags, self.dir.path()));
    }

    fn write_client_config(&self) {
        let cluster = json!({
            "server": format!("https://127.0.0.1:{}", self.api.port),
            "certificate-authority": self.authority.file("ca", "crt"),
        });
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "bench",
            "clusters": [{"name": "bench", "cluster": cluster}],
            "users": [{"name": "bench", "user": {"token": TOKEN}}],
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
        });
        fs::write(self.dir.path().join(CLIENT_CONFIG), config.to_string()).expect("write the file");
    }

    /// Kills the API server, starts it again, and waits until it is ready.
    pub fn restart_api_server(&mut self) {
        self.api_server.restart();
        self.wait_for_api_server();
    }

    fn wait_for_api_server(&mut self) {
        self.wait_until("the API server is ready", |api| api.serves("/readyz"));
    }

    /// Panics if one of the programs ends, or after [`TIMEOUT`].
    pub fn wait_until(&mut self, condition: &str, mut is_met: impl FnMut(&Api) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.api_server.assert_running();
            self.controllers.iter_mut().for_each(Process::assert_running);
            if is_met(&self.api) {
                return;
            }
            assert!(Instant::now() < deadline, "timeout while waiting until {condition}");
            sleep(POLL_INTERVAL);
        }
    }
}

/// Creates the files that the API server needs, and returns its flags.
fn api_server_flags(store: &[Server], port: u16, authority: &Authority, dir: &Path) -> Vec<String> {
    authority.sign("server");
    authority.sign("accounts");
    let tokens = dir.join("tokens");
    fs::write(&tokens, format!("{TOKEN},admin,admin,system:masters\n")).expect("write the file");
    vec![
        format!("--etcd-servers={}", store.iter().map(Server::endpoint).collect::<Vec<_>>().join(",")),
        "--bind-address=127.0.0.1".to_owned(),
        format!("--secure-port={port}"),
        // Kubernetes rejects a loopback address here. This one is reserved for documentation, and nothing connects to
        // it.
        "--advertise-address=192.0.2.1".to_owned(),
        format!("--tls-cert-file={}", authority.file("server", "crt").display()),
        format!("--tls-private-key-file={}", authority.file("server", "key").display()),
        format!("--token-auth-file={}", tokens.display()),
        "--authorization-mode=RBAC".to_owned(),
        "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
        "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
        format!("--service-account-signing-key-file={}", authority.file("accounts", "key").display()),
        format!("--service-account-key-file={}", authority.file("accounts", "crt").display()),
    ]
}

/// A child process with a log file. Dropping it kills the process.
struct Process {
    command: Command,
    child: Child,
    log: PathBuf,
}

impl Process {
    fn start(program: &Path, flags: &[String], dir: &Path) -> Self {
        let log = dir.join(program.file_name().expect("the program is a file")).with_extension("log");
        let file = File::create(&log).expect("create the log");
        let mut command = Command::new(program);
        // Without this variable, kwok reads the configuration in the user's home directory.
        command.args(flags).env("KWOK_WORKDIR", dir);
        command.stdin(Stdio::null()).stdout(file.try_clone().expect("duplicate the handle")).stderr(file);
        Self { child: spawn(&mut command), command, log }
    }

    fn restart(&mut self) {
        self.kill();
        self.child = spawn(&mut self.command);
    }

    fn assert_running(&mut self) {
        if let Some(status) = self.child.try_wait().expect("wait for the child process") {
            panic!("{} has ended with {status}", self.command.get_program().display());
        }
    }

    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
            eprintln!("--- last log lines of {} ---\n{tail}", self.command.get_program().display());
        }
    }
}

fn spawn(command: &mut Command) -> Child {
    command.spawn().unwrap_or_else(|error| panic!("{} does not start: {error}", command.get_program().display()))
}
