//! Tests clients of other projects with a running server: etcdctl, the npm package `etcd3`, the PyPI package `etcd3gw`
//! and the Rust crate `etcd-client`. The last three are tested without TLS, and with TLS and a password. One test uses
//! `grpcio`. Another test uses etcd's Go client and ours at the same time, for the same locks and elections. Two tests
//! run `actdctl bench`.
//!
//! The scripts of the clients are in this directory. With `ACTD_UNDER_TEST=/usr/bin/etcd` all tests run against a real
//! etcd and must pass, too. `UPDATE_EXPECTED=1` writes the actual output of etcdctl to `etcdctl.txt`.

use std::{
    env, fs,
    io::{BufRead, BufReader, Read, Write},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use actd_client::{
    Client, Election, Error, Isolation, Mutex, Session,
    pb::{
        authpb::{Permission, permission::Type},
        etcdserverpb::{
            AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
            AuthUserGrantRoleRequest, auth_client::AuthClient,
        },
    },
};
use common::{Server, tls::Authority};
use tonic::transport::Endpoint;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for downloading and building a client.
const BUILD_TIMEOUT: Duration = Duration::from_secs(900);
/// Names of the raft term in the output of etcdctl. The term differs between runs, because it depends on the number of
/// elections.
const TERM_NAMES: [&str; 2] = ["\"raft_term\":", "\"RaftTerm\" : "];
/// The release with which `etcdctl.txt` was recorded. The output of other releases differs.
const ETCDCTL_RELEASE: &str = "etcdctl version: 3.4.";

fn start_server() -> Server {
    Server::start(&common::server_under_test(), &[])
}

fn scripts_dir() -> PathBuf {
    common::repository().join("tests/clients")
}

/// A directory for downloaded and built clients, which is kept between runs.
fn build_dir(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::create_dir_all(&dir).expect("create the directory");
    dir
}

#[test]
#[ignore = "needs root or other programs"]
fn etcdctl_prints_the_same_as_with_etcd() {
    let (script, actual) = run_etcdctl_script("");
    if env::var_os("UPDATE_EXPECTED").is_some() {
        return fs::write(scripts_dir().join("etcdctl.txt"), &actual).expect("write the script");
    }
    assert_same_lines(&script, &actual);
}

/// etcdctl 3.4 sends the endpoint URL as the `:authority` of some requests, and the server must accept it.
#[test]
#[ignore = "needs root or other programs"]
fn etcdctl_prints_the_same_with_a_url_as_endpoint() {
    let (script, actual) = run_etcdctl_script("http://");
    assert_same_lines(&script.replace("http://", ""), &actual.replace("http://", ""));
}

/// Runs `etcdctl.txt` against a new server, whose address is prefixed with `scheme`. Returns the script and the same
/// script with the actual output.
fn run_etcdctl_script(scheme: &'static str) -> (String, String) {
    let etcdctl = common::tool("etcdctl");
    let version = run_command(Command::new(&etcdctl).arg("version").env("ETCDCTL_API", "3"), "", COMMAND_TIMEOUT);
    let is_same_release = String::from_utf8_lossy(&version.stdout).starts_with(ETCDCTL_RELEASE);
    assert!(is_same_release, "etcdctl.txt was recorded with {ETCDCTL_RELEASE}; set ETCDCTL_BIN to such a program");
    let server = start_server();
    let script = fs::read_to_string(scripts_dir().join("etcdctl.txt")).expect("read the script");
    let mut session = EtcdctlSession { etcdctl, server: &server, scheme, lease: String::new() };
    let mut actual = String::new();
    for line in script.lines().filter(|line| line.starts_with('$')) {
        actual.push_str(line);
        actual.push('\n');
        for output in session.execute(line).lines() {
            actual.push_str(&format!("  {output}").trim_end().replace("  \n", "\n"));
            actual.push('\n');
        }
    }
    (script, actual)
}

fn assert_same_lines(script: &str, actual: &str) {
    let first = script.lines().zip(actual.lines()).position(|(expected, actual)| expected != actual);
    if let Some(line) = first {
        panic!("line {} of etcdctl.txt differs. Actual output:\n{actual}", line + 1);
    }
    assert_eq!(script, actual);
}

#[test]
#[ignore = "needs root or other programs"]
fn etcdctl_check_perf_reports_no_errors() {
    let etcdctl = common::tool("etcdctl");
    let server = start_server();
    let mut command = Command::new(etcdctl);
    command.args(["--endpoints", &server.endpoint(), "check", "perf", "--load=s"]).env("ETCDCTL_API", "3");
    let output = run_command(&mut command, "", Duration::from_secs(120));
    let text = String::from_utf8_lossy(&output.stdout);
    // The throughput depends on the machine, so the test checks only that there were no errors.
    assert!(text.contains("Throughput is"), "{text}");
    assert!(!text.contains("too many errors"), "{text}");
}

/// Executes the command lines of `etcdctl.txt`.
///
/// `$ words` runs a command to its end. `$9 words` stops a command after nine lines of output, because it does not end
/// by itself. `$~ words` replaces all numbers in the output, because they differ between runs. Text after ` <<` is the
/// standard input, with `|` for line breaks. `LEASE` stands for the last granted lease.
struct EtcdctlSession<'a> {
    etcdctl: PathBuf,
    server: &'a Server,
    scheme: &'static str,
    lease: String,
}

impl EtcdctlSession<'_> {
    fn execute(&mut self, line: &str) -> String {
        let (mode, words) = line[1..].split_once(' ').expect("the line contains a space after `$`");
        let (words, input) = words.split_once(" <<").unwrap_or((words, ""));
        let args: Vec<String> =
            words.split(' ').map(|word| word.trim_matches('"').replace("LEASE", &self.lease)).collect();
        let mut command = Command::new(&self.etcdctl);
        command.args(["--endpoints", &format!("{}127.0.0.1:{}", self.scheme, self.server.client_port)]).args(&args);
        command.env("ETCDCTL_API", "3");

        let text = match mode.parse::<usize>() {
            Ok(lines) => first_lines(&mut command, lines),
            Err(_) => {
                let output = run_command(&mut command, &input.replace('|', "\n"), COMMAND_TIMEOUT);
                output_text(&output)
            }
        };
        if let Some(rest) = text.strip_prefix("lease ").filter(|_| words.starts_with("lease grant")) {
            self.lease = rest.split(' ').next().expect("split returns at least one part").to_owned();
        }
        let text = if self.lease.is_empty() { text } else { text.replace(&self.lease, "LEASE") };
        self.replace_varying_parts(&text, mode == "~")
    }

    /// Replaces everything that differs between runs: ports, IDs, terms and durations. If `numbers` is true,
    /// replaces all other numbers, too.
    fn replace_varying_parts(&self, text: &str, numbers: bool) -> String {
        let port = self.server.client_port.to_string();
        let mut out = String::new();
        let mut word = String::new();
        for c in text.chars().chain(['\0']) {
            if c.is_alphanumeric() || c == '.' {
                word.push(c);
                continue;
            }
            let starts_with_digit = word.starts_with(|c: char| c.is_ascii_digit());
            // An ID can have any number of digits among its letters, for example `ccfebdaecbfd12ab`.
            let is_id = word.len() >= 12 && word.chars().all(|c| c.is_ascii_hexdigit());
            if word == "127.0.0.1" {
                out.push_str(&word);
            } else if word == port {
                out.push_str("PORT");
            } else if starts_with_digit && word.ends_with('s') && word.contains('.') {
                out.push_str("DURATION");
            } else if is_id {
                out.push_str("ID");
            } else if starts_with_digit && (numbers || out.ends_with(TERM_NAMES[0]) || out.ends_with(TERM_NAMES[1])) {
                out.push('N');
            } else {
                out.push_str(&word);
            }
            word.clear();
            out.push(c);
        }
        out.trim_end_matches('\0').to_owned()
    }
}

/// Returns the standard output of a program, the lines of its standard error that are not JSON logs, and the exit code
/// if it is not 0.
fn output_text(output: &Output) -> String {
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    for line in errors.lines().filter(|line| !line.starts_with('{')) {
        text.push_str(line);
        text.push('\n');
    }
    if let Some(code) = output.status.code().filter(|code| *code != 0) {
        text.push_str(&format!("exit {code}\n"));
    }
    text
}

/// Runs a program to its end, with a timeout.
fn run_command(command: &mut Command, input: &str, timeout: Duration) -> Output {
    let command_text = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{command_text}: {error}"));
    // Ignores errors, because the program may have ended without reading its input.
    let _ = child.stdin.take().expect("piped").write_all(input.as_bytes());
    let (out, err) = (child.stdout.take().expect("piped"), child.stderr.take().expect("piped"));
    let [out, err] = [read_all(out), read_all(err)];
    let deadline = Instant::now() + timeout;
    let status = loop {
        if let Some(status) = child.try_wait().expect("check the child process") {
            break status;
        }
        if Instant::now() > deadline {
            let _ = child.kill();
            let _ = child.wait();
            panic!("{command_text} did not end within {timeout:?}");
        }
        common::pause();
    };
    Output {
        status,
        stdout: out.join().expect("the thread does not panic"),
        stderr: err.join().expect("the thread does not panic"),
    }
}

fn read_all(mut pipe: impl Read + Send + 'static) -> thread::JoinHandle<Vec<u8>> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        pipe.read_to_end(&mut bytes).expect("read the pipe");
        bytes
    })
}

/// Runs a program until it has printed `count` lines.
fn first_lines(command: &mut Command, count: usize) -> String {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("start the program");
    let out = BufReader::new(child.stdout.take().expect("piped"));
    let (lines, received) = mpsc::channel();
    thread::spawn(move || out.lines().map_while(Result::ok).take(count).try_for_each(|line| lines.send(line)));
    let mut text = String::new();
    for _ in 0..count {
        match received.recv_timeout(COMMAND_TIMEOUT) {
            Ok(line) => text.push_str(&format!("{line}\n")),
            Err(_) => {
                text.push_str("(no more lines)\n");
                break;
            }
        }
    }
    let _ = child.kill();
    let _ = child.wait();
    text
}

/// Copies `files` of a client from `tests/clients/NAME` to a build directory, and returns this directory. Runs
/// `install` there, unless an earlier run has installed the packages with the same `lock` file.
fn install_packages(name: &str, files: &[&str], lock: &str, install: &mut Command) -> PathBuf {
    let dir = build_dir(&format!("clients-{name}"));
    for file in files {
        fs::copy(scripts_dir().join(name).join(file), dir.join(file)).expect("copy the file");
    }
    let lock = fs::read(dir.join(lock)).expect("read the lock file");
    if fs::read(dir.join("installed")).ok().as_ref() != Some(&lock) {
        let output = run_command(install.current_dir(&dir), "", BUILD_TIMEOUT);
        assert!(output.status.success(), "{install:?}: {}", output_text(&output));
        fs::write(dir.join("installed"), lock).expect("write the version of the installed packages");
    }
    dir
}

/// Runs the checks of a client against a server without TLS, and against one with TLS and authentication. `command`
/// returns the client program. Its arguments are the address of the server and, with TLS, the file of the CA
/// certificate.
fn check_client(command: impl Fn() -> Command) {
    let authority = Authority::generate();
    authority.sign("server");
    let program = common::server_under_test();
    let (plain, secure) = (start_server(), Server::start_with_tls(&program, &authority.server_flags("server")));
    common::calls::block_on(enable_authentication(&secure));
    let ca = authority.file("ca", "crt").display().to_string();
    for args in [&[plain.endpoint()][..], &[secure.tls_endpoint(), ca]] {
        let output = run_command(command().args(args), "", COMMAND_TIMEOUT);
        assert!(output.status.success(), "{args:?}: {}", output_text(&output));
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim_end().lines().last(), Some("all checks passed"));
    }
}

/// Adds the users `root` and `app` with the password `secret`. `app` may use all keys that sort before `z`.
async fn enable_authentication(server: &Server) {
    let endpoint = Endpoint::from_shared(server.endpoint()).expect("the address is valid");
    let mut auth = AuthClient::new(endpoint.connect().await.expect("the server accepts connections"));
    for name in ["root", "app"] {
        let user = AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
        auth.user_add(user).await.expect("the user is added");
        auth.role_add(AuthRoleAddRequest { name: name.into() }).await.expect("the role is added");
        let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        auth.user_grant_role(grant).await.expect("the role is granted");
    }
    let keys = Permission { perm_type: Type::Readwrite as i32, key: "\0".into(), range_end: "z".into() };
    let grant = AuthRoleGrantPermissionRequest { name: "app".into(), perm: Some(keys) };
    auth.role_grant_permission(grant).await.expect("the permission is granted");
    auth.auth_enable(AuthEnableRequest {}).await.expect("authentication is enabled");
}

#[test]
fn a_benchmark_ends_when_one_of_its_watchers_fails() {
    let server = start_server();
    common::calls::block_on(enable_authentication(&server));
    let mut bench = Command::new(common::actdctl());
    bench.args(["--endpoints", &server.endpoint(), "--user=app:secret", "bench", "watch"]);
    // The keys are the bytes 0, 2, 4 and so on. `app` may use all except the last one, which is `z`.
    let key_count = u32::from(b'z') / 2 + 1;
    bench.args(["--key-size=1", "--sequential-keys", "--streams=1"]);
    bench.args(["key-space-size", "watched-key-total", "watch-per-stream"].map(|flag| format!("--{flag}={key_count}")));
    let output = run_command(&mut bench, "", COMMAND_TIMEOUT);
    let text = output_text(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("Error: a watcher failed: ") && text.contains("permission denied"), "{text}");
}

#[test]
fn a_benchmark_of_watches_ends_although_writes_fail() {
    let server = Server::start(&common::server_under_test(), &["--quota-backend-bytes=1"]);
    let mut bench = Command::new(common::actdctl());
    bench.args(["--endpoints", &server.endpoint(), "bench", "watch", "--put-total=3", "--streams=1"]);
    let text = output_text(&run_command(&mut bench, "", COMMAND_TIMEOUT));
    assert!(text.contains("[3]\tetcdserver: mvcc: database space exceeded"), "{text}");
}

#[test]
fn each_report_of_a_benchmark_has_its_own_plot() {
    let (server, dir) = (start_server(), tempfile::tempdir().expect("create a directory"));
    let mut bench = Command::new(common::actdctl());
    bench.args(["--endpoints", &server.endpoint(), "bench", "txn-mixed", "--total=20", "--plot=plot.svg"]);
    let output = run_command(bench.current_dir(dir.path()), "", COMMAND_TIMEOUT);
    assert!(output.status.success(), "{}", output_text(&output));
    for name in ["plot.svg", "plot.txn-mixed-write.svg"] {
        assert!(dir.path().join(name).exists(), "there is no {name}");
    }
}

#[test]
#[ignore = "needs root or other programs"]
fn node_client_etcd3_works() {
    let (node, npm) = (common::tool("node"), common::tool("npm"));
    let files = ["package.json", "package-lock.json", "script.mjs"];
    let mut install = Command::new(npm);
    install.args(["ci", "--ignore-scripts"]);
    let dir = install_packages("node", &files, "package-lock.json", &mut install);
    check_client(|| {
        let mut command = Command::new(&node);
        command.arg("script.mjs").current_dir(&dir);
        command
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn python_client_etcd3gw_works() {
    check_client(|| python_script("python"));
}

/// gRPC's C core, which the clients for Python, C++, Ruby and PHP use, sends its target as the `:authority`.
#[test]
#[ignore = "needs root or other programs"]
fn grpcio_works_with_every_form_of_target() {
    let mut server = Server::prepare_in(&env::temp_dir(), &common::server_under_test(), &[]);
    let socket = server.dir().join("client.sock").display().to_string();
    server.add_flags(&[format!("--listen-client-urls={},unix://{socket}", server.endpoint())]);
    server.restart();
    let address = format!("127.0.0.1:{}", server.client_port);
    let mut script = python_script("grpcio");
    script.args([format!("ipv4:{address}"), format!("ipv4:{address},{address}"), address]);
    script.args([format!("unix:{socket}"), format!("unix://{socket}")]);
    let output = run_command(&mut script, "", COMMAND_TIMEOUT);
    assert_eq!(output_text(&output), "all checks passed\n");
}

/// Installs the packages for `tests/clients/NAME/script.py`, and returns the command that runs it.
fn python_script(name: &str) -> Command {
    let python = common::tool("python3");
    let mut install = Command::new(&python);
    install.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--only-binary=:all:"]);
    install.args(["--upgrade", "--target=packages", "--requirement=requirements.txt"]);
    let dir = install_packages(name, &["requirements.txt", "script.py"], "requirements.txt", &mut install);
    let mut command = Command::new(&python);
    command.arg("script.py").current_dir(&dir).env("PYTHONPATH", "packages");
    command
}

#[test]
#[ignore = "slow"]
fn etcd_client_crate_works() {
    // These packages are in a separate workspace, because their build needs protoc. They use a bundled protoc if
    // `PROTOC` is not set.
    let cargo = |command: &str, package: &str| {
        let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.args([command, "--quiet", "--locked", "--package", package]).current_dir(scripts_dir().join("rust"));
        cargo.env("CARGO_TARGET_DIR", build_dir("clients-rust"));
        cargo
    };
    let protoc = env::var("PROTOC").unwrap_or_else(|_| {
        let output = run_command(&mut cargo("run", "protoc-path"), "", BUILD_TIMEOUT);
        assert!(output.status.success(), "{}", output_text(&output));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    });
    let output = run_command(cargo("build", "etcd-client-check").env("PROTOC", protoc), "", BUILD_TIMEOUT);
    assert!(output.status.success(), "{}", output_text(&output));
    check_client(|| Command::new(build_dir("clients-rust").join("debug/etcd-client-check")));
}

/// Increments a number with a read and a separate write. Without the lock, concurrent increments would be lost.
async fn increase_with_lock(client: &Client, session: &Session) -> Result<(), Error> {
    let mut mutex = Mutex::new(session, "both/lock");
    mutex.lock().await?;
    let value = client.get("both/locked").await?.unwrap_or_default();
    client.put("both/locked", add_one(&value)).await?;
    mutex.unlock().await
}

fn add_one(value: &[u8]) -> String {
    (String::from_utf8_lossy(value).parse().unwrap_or(0) + 1).to_string()
}

async fn increase_in_transaction(client: &Client) -> Result<(), Error> {
    let mut txn = client.transaction(Isolation::Serializable);
    loop {
        let value = txn.get("both/stm").await?.unwrap_or_default();
        txn.put("both/stm", add_one(&value));
        if txn.commit().await? {
            return Ok(());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root or other programs"]
async fn the_go_client_and_ours_share_locks_and_elections() {
    const TURNS: usize = 100;
    let mut build = Command::new(common::tool("go"));
    build.args(["build", "-buildvcs=false", "-o", "competitor", "."]);
    let dir = install_packages("go", &["go.mod", "go.sum", "main.go"], "main.go", &mut build);
    for program in [common::server_under_test(), common::tool("etcd")] {
        // On a busy disk, the syncs of all turns can take longer than the timeout of the other process.
        let server = Server::start(&program, &["--unsafe-no-fsync"]);
        let client = Client::new([server.endpoint()]).expect("the address is valid");
        let session = Session::new(&client, Duration::from_secs(10)).await.expect("a session");
        let mut election = Election::new(&session, "both/election");
        election.campaign(b"rust").await.expect("the candidate is elected");
        let mut leaders = client.observe_election("both/election");
        assert_eq!(leaders.next().await.expect("a leader").1.value, "rust");

        let mut competitor = Command::new(dir.join("competitor"));
        competitor.args([server.endpoint(), TURNS.to_string()]);
        let competitor = tokio::task::spawn_blocking(move || run_command(&mut competitor, "", COMMAND_TIMEOUT));
        for _ in 0..TURNS {
            increase_with_lock(&client, &session).await.expect("a turn with the lock");
            increase_in_transaction(&client).await.expect("a transaction");
        }
        // The other process is a candidate or will be one soon, so it becomes the next leader.
        election.resign().await.expect("the leader resigns");
        let next = tokio::time::timeout(COMMAND_TIMEOUT, leaders.next()).await.expect("another leader in time");
        assert_eq!(next.expect("a leader").1.value, "go");
        // The other process remains the leader until this key exists.
        client.put("both/seen", "").await.expect("a write");
        let output = competitor.await.expect("the thread does not panic");
        assert!(output.status.success(), "{}", output_text(&output));
        for key in ["both/locked", "both/stm"] {
            let found = client.get(key).await.expect("a read").expect("a value");
            assert_eq!(found.value, (2 * TURNS).to_string(), "{key}: a change was lost");
        }
    }
}
