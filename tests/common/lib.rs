//! Helpers for tests and benches with running servers: processes, typed clients and other programs.
//!
//! [`Server`] starts `actd` or a real etcd, because both accept the same flags.

pub mod browser;
pub mod calls;
pub mod clock;
mod cpu_quota;
pub mod disk;
mod environment;
pub mod frames;
mod memory_limit;
#[cfg(target_os = "linux")]
pub mod paging;
pub mod raw;
pub mod tls;
mod wait;

use std::{
    cell::RefCell,
    env,
    ffi::OsString,
    fs::File,
    hash::{BuildHasher, RandomState},
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::{
        LazyLock, Once,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    StatusRequest, cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

pub use self::{
    cpu_quota::CpuQuota,
    environment::named_tool,
    memory_limit::MemoryLimit,
    wait::{Outcome, eventually, eventually_async, long_pause, pause, repeat_while_refused},
};

const START_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// etcd 3.4 can also close single connections shortly after its start.
const GRPC_ATTEMPTS: usize = 100;
const STDERR_TAIL_LINES: usize = 60;

/// The top-level directory of the repository.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is two levels below it")
}

/// The directory with `actd` and `actdctl`: `ACTD_PROGRAMS` if it is set, and otherwise that of this build.
pub fn programs() -> &'static Path {
    static DIR: LazyLock<PathBuf> =
        LazyLock::new(|| env::var_os("ACTD_PROGRAMS").map_or_else(build_programs, PathBuf::from));
    &DIR
}

/// Brings the programs up to date, and returns their directory. The process tests do not depend on the server's crate,
/// so that a change in it does not recompile them. Therefore `cargo test --test integration` does not build the
/// programs.
fn build_programs() -> PathBuf {
    // Cargo puts tests and benches into `TARGET/PROFILE/build/PACKAGE/HASH/out`.
    let this_program = env::current_exe().expect("this program has a path");
    let dir = this_program.ancestors().nth(5).expect("the directory of the profile");
    let profile = dir.file_name().filter(|name| *name != "debug").unwrap_or("dev".as_ref());
    let mut cargo = Command::new(env!("CARGO"));
    // With an example, cargo uses the same features as for tests, so it finds the results of `cargo test`.
    cargo.args(["build", "--bins", "--example=first_steps", "--profile"]).arg(profile).current_dir(repository());
    cargo.arg("--target-dir").arg(dir.parent().expect("the target directory"));
    // Cargo has set these for the test. Build scripts that read them would run again.
    let is_for_test = |name: &OsString| {
        ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|start| name.to_string_lossy().starts_with(start))
    };
    for name in env::vars_os().map(|(name, _)| name).filter(is_for_test) {
        cargo.env_remove(name);
    }
    let output = cargo.output().expect("cargo starts");
    assert!(output.status.success(), "cannot build the programs:\n{}", String::from_utf8_lossy(&output.stderr));
    dir.to_owned()
}

pub fn actd() -> &'static Path {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| programs().join("actd"));
    &PATH
}

pub fn actdctl() -> &'static Path {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| programs().join("actdctl"));
    &PATH
}

/// Runs a command with this input. Returns all that it has printed, as an error if it has failed.
pub fn run_with_input(command: &mut Command, input: &str) -> Result<String, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the command starts");
    // The command may end without reading its input.
    let _ = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
    let output = child.wait_with_output().expect("the command ends");
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(printed) } else { Err(printed) }
}

/// The server for tests that etcd should pass as well. This is `actd`, unless `ACTD_UNDER_TEST` names another program.
pub fn server_under_test() -> PathBuf {
    env::var_os("ACTD_UNDER_TEST").map_or_else(|| actd().into(), PathBuf::from)
}

/// Finds a program by the variable `<NAME>_BIN` or on `PATH`.
pub fn find_tool(name: &str) -> Option<PathBuf> {
    let on_path = || env::split_paths(&env::var_os("PATH")?).map(|dir| dir.join(name)).find(|path| path.is_file());
    named_tool(name).or_else(on_path)
}

/// Like [`find_tool`], but panics if the program is missing. `cargo test` must pass with only a Rust toolchain, so a
/// test that calls this needs an attribute such as `#[ignore = "needs root or other programs"]`.
#[track_caller]
pub fn tool(name: &str) -> PathBuf {
    find_tool(name).unwrap_or_else(|| panic!("install `{name}`, or set {}_BIN to its path", name.to_uppercase()))
}

/// Returns a directory in memory if there is one, for servers whose syncs must not wait for the disk of other tests.
pub fn memory_dir() -> PathBuf {
    memory_dir_for(0)
}

/// Like [`memory_dir`], for much data. In containers, the directory in memory often has only 64 MiB.
pub fn memory_dir_for(bytes: u64) -> PathBuf {
    let memory = Path::new("/dev/shm");
    let has_room = rustix::fs::statvfs(memory).is_ok_and(|disk| disk.f_bavail * disk.f_frsize > bytes);
    if has_room && tempfile::tempdir_in(memory).is_ok() { memory.to_owned() } else { env::temp_dir() }
}

/// A server process with its own directory and ports. Dropping it kills the process.
pub struct Server {
    program: PathBuf,
    args: Vec<OsString>,
    dir: TempDir,
    child: Option<Child>,
    /// Limit on open files, if it differs from that of the test process.
    pub open_files_max: Option<u32>,
    /// Additional environment variables.
    pub env: Vec<(&'static str, &'static str)>,
    pub working_dir: Option<PathBuf>,
    /// Maximum time from the start of the process until it is healthy.
    pub start_timeout: Duration,
    pub client_port: u16,
    pub peer_port: u16,
}

impl Server {
    /// Starts `program` as a single member and waits until it is healthy.
    pub fn start(program: &Path, flags: &[&str]) -> Self {
        Self::start_in(&env::temp_dir(), program, flags)
    }

    /// Like `start`, with the data in a new directory below `parent`.
    pub fn start_in(parent: &Path, program: &Path, flags: &[&str]) -> Self {
        let mut server = Self::prepare_in(parent, program, flags);
        server.restart();
        server
    }

    /// Starts `program` so that its client port accepts connections with and without TLS.
    pub fn start_with_tls<S: AsRef<str>>(program: &Path, flags: &[S]) -> Self {
        let mut server = Self::prepare_in(&env::temp_dir(), program, &[]);
        server.accept_tls(flags);
        server.restart();
        server
    }

    /// Like `start`, with a limit on open files.
    pub fn start_with_open_files_max(program: &Path, open_files_max: u32, flags: &[&str]) -> Self {
        let mut server = Self::prepare_in(&env::temp_dir(), program, flags);
        server.open_files_max = Some(open_files_max);
        server.restart();
        server
    }

    /// Like `start_in`, but does not start the process, so that the test can prepare the data directory.
    pub fn prepare_in(parent: &Path, program: &Path, flags: &[&str]) -> Self {
        record_panics();
        let dir = tempfile::Builder::new().prefix("server-").tempdir_in(parent).expect("create a directory");
        let [client_port, peer_port] = free_ports();
        let client = format!("http://127.0.0.1:{client_port}");
        let peer = format!("http://127.0.0.1:{peer_port}");
        let mut args: Vec<OsString> = [
            "--name=m0",
            &format!("--listen-client-urls={client}"),
            &format!("--advertise-client-urls={client}"),
            &format!("--listen-peer-urls={peer}"),
            &format!("--initial-advertise-peer-urls={peer}"),
            &format!("--initial-cluster=m0={peer}"),
            // With the default cost, it can take seconds to check a password on a busy machine, and clients time out.
            "--bcrypt-cost=4",
        ]
        .map(OsString::from)
        .into();
        let mut data_dir = OsString::from("--data-dir=");
        data_dir.push(dir.path().join("data"));
        args.push(data_dir);
        args.extend(flags.iter().map(OsString::from));

        Self {
            program: program.to_owned(),
            args,
            dir,
            child: None,
            open_files_max: None,
            env: Vec::new(),
            working_dir: None,
            start_timeout: START_TIMEOUT,
            client_port,
            peer_port,
        }
    }

    /// Uses another program for the next start. The data stays the same.
    pub fn set_program(&mut self, program: &Path) {
        program.clone_into(&mut self.program);
    }

    /// From the next start on, each write to `file` takes `delay` longer.
    pub fn delay_writes(&mut self, strace: &Path, file: &Path, delay: Duration) {
        self.delay_calls(strace, "write,pwrite64", file, delay);
    }

    /// Like [`Self::delay_writes`], for these system calls.
    pub fn delay_calls(&mut self, strace: &Path, calls: &str, file: &Path, delay: Duration) {
        let (file, trace) = (file.to_string_lossy(), format!("trace={calls}"));
        let inject = format!("inject={calls}:delay_enter={}", delay.as_micros());
        // With `-D`, the server is the child of this process, and strace ends with it.
        let options = ["-D", "-f", "-qq", "-o", "/dev/null", "-P", &file, "-e", &trace, "-e", &inject];
        self.start_through(strace, &options);
    }

    /// From the next start on, `program` runs the server. It gets `options`, followed by the server's command line.
    pub fn start_through(&mut self, program: &Path, options: &[&str]) {
        let server = std::mem::replace(&mut self.program, program.to_owned());
        self.args.splice(..0, options.iter().map(OsString::from).chain([server.into()]));
    }

    /// Adds flags for the next start. If a flag is repeated, the last one wins.
    pub fn add_flags<S: AsRef<str>>(&mut self, flags: &[S]) {
        self.args.extend(flags.iter().map(|flag| OsString::from(flag.as_ref())));
    }

    /// From the next start on, the client port accepts connections with and without TLS. `flags` must contain the flags
    /// for the certificate and its key.
    pub fn accept_tls<S: AsRef<str>>(&mut self, flags: &[S]) {
        let port = self.client_port;
        self.add_flags(&[format!("--listen-client-urls=http://127.0.0.1:{port},https://127.0.0.1:{port}")]);
        self.add_flags(flags);
    }

    /// Starts the process with its existing data and waits until it is healthy.
    pub fn restart(&mut self) {
        self.spawn();
        self.wait_until_healthy();
        // Rarely, etcd 3.4 closes all gRPC connections after its start. Only a restart helps.
        if self.program.ends_with("etcd") && !self.serves_grpc() {
            self.spawn();
            self.wait_until_healthy();
        }
    }

    pub fn wait_until_healthy(&mut self) {
        self.wait_for_response("/health", r#""health":"true""#);
    }

    /// Returns false if the server closes several connections in a row.
    fn serves_grpc(&self) -> bool {
        let responds = async || {
            let status = Client::connect(self).await.maintenance.status(StatusRequest {}).await;
            status.is_ok_and(|status| status.get_ref().leader != 0)
        };
        let check = || {
            (0..GRPC_ATTEMPTS).any(|_| {
                let does_respond = calls::block_on(responds());
                if !does_respond {
                    pause();
                }
                does_respond
            })
        };
        // The caller may belong to a runtime, which must not be blocked by another one.
        std::thread::scope(|scope| scope.spawn(check).join().expect("the check does not panic"))
    }

    /// Like `restart`, but does not wait until the member is healthy: it may have alarms or be a learner.
    pub fn restart_without_health_check(&mut self) {
        self.spawn();
        self.wait_for_response("/version", "etcdserver");
    }

    /// Starts the process as the new member `name` of a running cluster and waits until it responds. `cluster` lists
    /// all members, as `--initial-cluster` does.
    pub fn join(&mut self, name: &str, cluster: &str) {
        // If a flag is repeated, the last one wins.
        let flags = [
            format!("--name={name}"),
            format!("--initial-cluster={cluster}"),
            "--initial-cluster-state=existing".to_owned(),
        ];
        self.args.extend(flags.map(OsString::from));
        self.restart_without_health_check();
    }

    /// Starts the process and does not wait for it.
    pub fn spawn(&mut self) {
        self.kill();
        let log = File::options().create(true).append(true).open(self.log_path()).expect("the log file opens");
        let mut command = match self.open_files_max {
            None => Command::new(&self.program),
            Some(limit) => {
                let mut shell = Command::new("sh");
                shell.arg("-c").arg(format!("ulimit -n {limit}; exec \"$0\" \"$@\"")).arg(&self.program);
                shell
            }
        };
        if let Some(dir) = &self.working_dir {
            command.current_dir(dir);
        }
        let child = command
            .args(&self.args)
            .envs(self.env.iter().copied())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("duplicate the handle"))
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| panic!("{} does not start: {error}", self.program.display()));
        self.child = Some(child);
    }

    /// Starts the process, and waits until it ends by itself.
    pub fn run_to_end(&mut self) -> ExitStatus {
        self.spawn();
        let mut child = self.child.take().expect("the process was started");
        let deadline = Instant::now() + self.start_timeout;
        loop {
            if let Some(status) = child.try_wait().expect("wait for the child process") {
                return status;
            }
            if Instant::now() > deadline {
                self.child = Some(child);
                panic!("{} does not end:\n{}", self.program.display(), self.stderr_tail());
            }
            pause();
        }
    }

    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    pub fn tls_endpoint(&self) -> String {
        format!("https://127.0.0.1:{}", self.client_port)
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the server is running").id()
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends SIGTERM and waits until the process has ended.
    pub fn terminate(&mut self) -> ExitStatus {
        self.stop(Signal::TERM)
    }

    /// Sends `signal` and waits until the process has ended.
    pub fn stop(&mut self, signal: Signal) -> ExitStatus {
        let mut child = self.child.take().expect("the server is running");
        let pid = Pid::from_child(&child);
        kill_process(pid, signal).expect("signal the child process");
        let deadline = Instant::now() + STOP_TIMEOUT;
        loop {
            if let Some(status) = child.try_wait().expect("wait for the child process") {
                return status;
            }
            if Instant::now() > deadline {
                let _ = child.kill();
                let _ = child.wait();
                panic!("{} ignored {signal:?} for {STOP_TIMEOUT:?}:\n{}", self.program.display(), self.stderr_tail());
            }
            pause();
        }
    }

    /// Returns everything that the server has logged, also before it was restarted.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log_path()).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the log, for the messages of failed tests.
    pub fn stderr_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(STDERR_TAIL_LINES)..].join("\n")
    }

    /// Returns the value of a metric. `name` is the exact text before the value, including labels.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let body = http_get(self.client_port, "/metrics")?;
        let line = body.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(' ')))?;
        line[name.len()..].trim().parse().ok()
    }

    /// Returns the server version from `/version`, for example `3.4.23`.
    pub fn version(&self) -> String {
        let body = http_get(self.client_port, "/version").expect("read the version");
        let json: serde_json::Value = serde_json::from_str(&body).expect("JSON of /version");
        json["etcdserver"].as_str().expect("etcdserver in /version").to_owned()
    }

    fn log_path(&self) -> PathBuf {
        self.dir.path().join("stderr.log")
    }

    /// Waits until the response to a GET request for `path` contains `text`.
    fn wait_for_response(&mut self, path: &str, text: &str) {
        let deadline = Instant::now() + self.start_timeout;
        loop {
            if http_get(self.client_port, path).is_some_and(|body| body.contains(text)) {
                return;
            }
            let child = self.child.as_mut().expect("the process was started");
            let ended = child.try_wait().expect("wait for the child process");
            if ended.is_some() || Instant::now() > deadline {
                let tail = self.stderr_tail();
                panic!("{} is not ready ({ended:?}):\n{tail}", self.program.display());
            }
            pause();
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() && self.child.is_some() {
            eprintln!("--- last log lines of {} ---\n{}", self.program.display(), self.stderr_tail());
            // The logs are long, and often only the end of the output is kept.
            LAST_PANIC.with_borrow(|panic| eprintln!("--- the failure was: {panic}"));
        }
        self.kill();
    }
}

thread_local! {
    /// The place and the first line of this thread's last panic.
    static LAST_PANIC: RefCell<String> = const { RefCell::new(String::new()) };
}

fn record_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            LAST_PANIC.set(panic.to_string().lines().take(2).collect::<Vec<_>>().join(" "));
            print(panic);
        }));
    });
}

/// Starts a cluster whose members have the names n0, n1 and so on.
pub fn start_cluster(program: &Path, members: usize) -> Vec<Server> {
    let mut servers = prepare_cluster_in(&env::temp_dir(), program, members);
    start_all(&mut servers);
    servers
}

/// Like `start_cluster`, but with the data below `parent`, and without starting the members.
pub fn prepare_cluster_in(parent: &Path, program: &Path, members: usize) -> Vec<Server> {
    let mut servers: Vec<Server> = (0..members).map(|_| Server::prepare_in(parent, program, &[])).collect();
    let member = |(i, server): (usize, &Server)| format!("n{i}=http://127.0.0.1:{}", server.peer_port);
    let cluster = servers.iter().enumerate().map(member).collect::<Vec<_>>().join(",");
    for (i, server) in servers.iter_mut().enumerate() {
        server.add_flags(&[format!("--name=n{i}"), format!("--initial-cluster={cluster}")]);
    }
    servers
}

/// Starts all members of a cluster at the same time, because none is healthy before a quorum has started.
pub fn start_all(servers: &mut [Server]) {
    std::thread::scope(|scope| servers.iter_mut().for_each(|server| _ = scope.spawn(|| server.restart())));
}

/// Returns ports that are free and were not returned before in this process. They are below the range that the system
/// uses for outgoing connections, so they stay free until they are used.
pub fn free_ports<const N: usize>() -> [u16; N] {
    static NEXT_PORT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(RandomState::new().hash_one(0) >> 1));
    std::array::from_fn(|_| {
        let mut ports = (0..1_000).map(|_| 10_000 + (NEXT_PORT.fetch_add(1, Ordering::Relaxed) % 22_000) as u16);
        ports.find(|port| try_bind(*port).is_ok()).expect("a free port on loopback")
    })
}

/// Fails if the port is in use. Does not listen: a child process that another test starts at this moment has a copy
/// of the socket for a while, and a listening one would block the port.
fn try_bind(port: u16) -> std::io::Result<()> {
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
}

/// Sends a plain HTTP request. Returns the body if the status is 200.
pub fn http_get(port: u16, path: &str) -> Option<String> {
    http_response(port, path).and_then(|(status, body)| (status == 200).then_some(body))
}

/// Like [`http_get`], but returns any status with its body.
pub fn http_response(port: u16, path: &str) -> Option<(u16, String)> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).ok()?;
    socket.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    write!(socket, "GET {path} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n").ok()?;
    let mut answer = Vec::new();
    socket.read_to_end(&mut answer).ok()?;
    let answer = String::from_utf8_lossy(&answer);
    let (head, body) = answer.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}

/// The generated clients, sharing one connection.
#[derive(Clone)]
pub struct Client {
    pub kv: KvClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
}

impl Client {
    pub async fn connect(server: &Server) -> Self {
        let channel = Endpoint::from_shared(server.endpoint())
            .expect("the address is valid")
            .connect()
            .await
            .unwrap_or_else(|error| panic!("no connection: {error:?}\n{}", server.stderr_tail()));
        Self::from_channel(channel)
    }

    /// Connects from another loopback address, so that the server sees another owner.
    pub async fn connect_from(server: &Server, address: Ipv4Addr) -> Self {
        let endpoint = Endpoint::from_shared(server.endpoint()).expect("the address is valid");
        Self::from_channel(endpoint.local_address(Some(address.into())).connect().await.expect("a connection"))
    }

    pub fn from_channel(channel: Channel) -> Self {
        // The server does not limit the size of its responses, so the clients must accept any size.
        let unlimited = usize::MAX;
        Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(unlimited),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(unlimited),
            lease: LeaseClient::new(channel.clone()).max_decoding_message_size(unlimited),
            cluster: ClusterClient::new(channel.clone()).max_decoding_message_size(unlimited),
            maintenance: MaintenanceClient::new(channel).max_decoding_message_size(unlimited),
        }
    }
}

/// A decoded `mvccpb.Event`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EventRecord {
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(message, optional, tag = "2")]
    pub kv: Option<actd_client::pb::record::KeyValue>,
    #[prost(message, optional, tag = "3")]
    pub prev_kv: Option<actd_client::pb::record::KeyValue>,
}

impl EventRecord {
    pub fn decode_raw(raw: &actd_client::pb::record::RawEvent) -> Self {
        prost::Message::decode(raw.0.clone()).expect("the event is valid")
    }

    pub fn is_delete(&self) -> bool {
        self.kind == 1
    }
}
