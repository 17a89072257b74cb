//! Tests the output for operators: the log on a terminal and in files, its rotation, and the message to systemd.

use std::{
    fs::{self, File},
    io::Read,
    os::{
        fd::FromRawFd,
        unix::{fs::symlink, net::UnixDatagram},
    },
    process::{Child, Command, Stdio},
    ptr,
    sync::{Arc, Mutex},
    time::Duration,
};

use common::{Server, eventually};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a pseudo-terminal. Returns the end for the test and the end for the program.
fn open_terminal() -> (File, File) {
    let (mut ours, mut theirs) = (-1, -1);
    // SAFETY: the two numbers are valid for writing; null is allowed for the other arguments.
    let result = unsafe { libc::openpty(&mut ours, &mut theirs, ptr::null_mut(), ptr::null_mut(), ptr::null_mut()) };
    assert_eq!(result, 0, "open a pseudo-terminal");
    // SAFETY: `openpty` returned two open descriptors that nothing else owns.
    unsafe { (File::from_raw_fd(ours), File::from_raw_fd(theirs)) }
}

/// A server whose output on stderr is recorded. All settings have their defaults, except for the addresses and the
/// flags of the test. Dropping it kills the process.
struct ServerWithOutput {
    child: Child,
    client_url: String,
    output: Arc<Mutex<Vec<u8>>>,
    _dir: tempfile::TempDir,
}

impl ServerWithOutput {
    /// Starts the server in an empty directory, with stderr on a terminal or in a pipe. The file name of the program is
    /// `program_name`, because this name can decide the format of the log.
    fn new(program_name: &str, on_terminal: bool, flags: &[&str], env: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().expect("create a directory");
        let program = dir.path().join(program_name);
        symlink(common::actd(), &program).expect("create a link");
        let data = dir.path().join("work");
        fs::create_dir(&data).expect("create a directory");
        let [client, peer] = common::free_ports().map(|port| format!("http://127.0.0.1:{port}"));
        let mut command = Command::new(program);
        command
            .current_dir(data)
            .args([format!("--listen-client-urls={client}"), format!("--advertise-client-urls={client}")])
            .args([format!("--listen-peer-urls={peer}"), format!("--initial-advertise-peer-urls={peer}")])
            .args(flags)
            .env_remove("NO_COLOR")
            .env("TERM", "xterm")
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let (child, mut reader): (Child, Box<dyn Read + Send>) = if on_terminal {
            let (ours, theirs) = open_terminal();
            (command.stderr(theirs).spawn().expect("the server starts"), Box::new(ours))
        } else {
            let mut child = command.stderr(Stdio::piped()).spawn().expect("the server starts");
            let stderr = child.stderr.take().expect("stderr is piped");
            (child, Box::new(stderr))
        };
        let output = Arc::new(Mutex::new(Vec::new()));
        let shared = output.clone();
        std::thread::spawn(move || {
            let mut piece = [0; 4096];
            // When the program has ended, reads from its terminal fail.
            while let Ok(length @ 1..) = reader.read(&mut piece) {
                shared.lock().expect("no reader panics").extend_from_slice(&piece[..length]);
            }
        });
        Self { child, client_url: client, output, _dir: dir }
    }

    fn output(&self) -> String {
        String::from_utf8_lossy(&self.output.lock().expect("no reader panics")).replace("\r\n", "\n")
    }

    /// Waits until the output contains `expected`. Returns the output.
    fn wait_for_output(&self, expected: &str) -> String {
        eventually(expected, || Some(self.output()).filter(|text| text.contains(expected)))
    }
}

impl Drop for ServerWithOutput {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

const LAST_LINE: &str = "Ctrl-C stops the server.\n";

#[test]
fn terminal_shows_readable_text_and_example_commands() {
    let server = ServerWithOutput::new("actd", true, &[], &[]);
    let text = server.wait_for_output(LAST_LINE);
    assert!(text.contains("\x1b[32mINFO \x1b[0m ready to serve client requests"), "{text}");
    for unwanted in ["WARN", "ERROR", "{\"", "became leader"] {
        assert!(!text.contains(unwanted), "{unwanted}: {text}");
    }
    let url = &server.client_url;
    assert!(text.contains(&format!("Clients connect to {url}. Try it:\n\n  actdctl --endpoints={url} put ")), "{text}");
    assert!(text.contains(&format!("  curl {url}/version\n")), "{text}");

    let server = ServerWithOutput::new("actd", true, &[], &[("NO_COLOR", "1")]);
    let text = server.wait_for_output(LAST_LINE);
    assert!(!text.contains('\x1b') && text.contains(" INFO  ready to serve"), "{text}");
    // The log contains only the settings that were changed.
    assert!(text.contains(&format!(r#"listen-client-urls=["{}"]"#, server.client_url)), "{text}");
    assert!(!text.contains("max-txn-ops"), "{text}");
}

#[test]
fn terminal_shows_elections_in_plain_words() {
    let peers = common::free_ports::<3>().map(|port| format!("http://127.0.0.1:{port}"));
    let cluster = format!("--initial-cluster=m0={},m1={},m2={}", peers[0], peers[1], peers[2]);
    let mut members: Vec<_> = (0..3)
        .map(|i| {
            let [listen, advertise] =
                ["listen-peer-urls", "initial-advertise-peer-urls"].map(|flag| format!("--{flag}={}", peers[i]));
            ServerWithOutput::new("actd", true, &[&format!("--name=m{i}"), &listen, &advertise, &cluster], &[])
        })
        .collect();
    const ELECTED: &str = "this member is the new leader";
    let mut logs: Vec<_> = members.iter().map(|member| member.wait_for_output(LAST_LINE)).collect();
    for log in &logs {
        assert!(!log.contains("WARN") && !log.contains("ERROR"), "a normal start causes a warning: {log}");
    }
    let leader = logs.iter().position(|log| log.contains(ELECTED)).expect("a leader was elected");
    assert!(logs[leader].contains("this member is starting an election"), "{}", logs[leader]);
    drop((members.remove(leader), logs.remove(leader)));
    for (member, log) in members.iter().zip(logs) {
        assert!(log.contains("another member is the new leader"), "{log}");
        member.wait_for_output("the cluster has no leader, so writes are waiting for an election");
    }
    eventually("a new leader", || members.iter().find(|member| member.output().contains(ELECTED)));
}

#[test]
fn logs_that_tools_may_read_have_etcds_format() {
    let cases: [(&str, bool, &[&str]); 4] = [
        ("etcd", true, &[]),
        ("actd", true, &["--log-format=json"]),
        ("actd", true, &["--log-outputs=stderr,a.log"]),
        ("actd", false, &[]),
    ];
    for (program_name, on_terminal, flags) in cases {
        let server = ServerWithOutput::new(program_name, on_terminal, flags, &[]);
        let text = server.wait_for_output("serving client traffic");
        let complete = &text[..text.rfind('\n').map_or(0, |end| end + 1)];
        for line in complete.lines() {
            let line: serde_json::Value = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line:?}"));
            // A start with default settings must not cause a warning.
            assert!(["debug", "info"].contains(&line["level"].as_str().expect("a level")), "{line}");
        }
        assert!(text.contains(r#""msg":"ready to serve client requests""#) && text.contains("max-txn-ops"), "{text}");
    }
}

#[test]
fn errors_about_invalid_flags_have_the_format_of_the_log() {
    let text = ServerWithOutput::new("actd", true, &["--heartbeat-interval=0"], &[]).wait_for_output("(set to 0ms)");
    assert!(text.contains("failed to verify flags") && !text.contains("{\""), "{text}");
    let text = ServerWithOutput::new("etcd", true, &["--heartbeat-interval=0"], &[]).wait_for_output("(set to 0ms)");
    assert!(text.contains(r#""msg":"failed to verify flags""#), "{text}");
}

#[test]
fn systemd_is_told_once_that_the_server_is_ready() {
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("bind a socket");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout can be set");
    let mut server = Server::prepare_in(dir.path(), common::actd(), &[]);
    server.env.push(("NOTIFY_SOCKET", path.to_str().expect("UTF-8").to_owned().leak()));
    server.restart();
    let mut message = [0; 64];
    let length = socket.recv(&mut message).expect("a message");
    assert_eq!(&message[..length], b"READY=1");
    server.terminate();
    socket.set_nonblocking(true).expect("the mode can be set");
    assert!(socket.recv(&mut message).is_err(), "a second message");
}

#[test]
fn full_log_file_is_rotated_and_compressed() {
    let dir = tempfile::tempdir().expect("create a directory");
    let log = dir.path().join("server.log");
    let old = "an old line\n".repeat((1 << 20) / 12);
    fs::write(&log, &old).expect("write the file");
    let server = Server::start_in(
        dir.path(),
        common::actd(),
        &[
            &format!("--log-outputs={}", log.display()),
            "--enable-log-rotation",
            r#"--log-rotation-config-json={"maxsize": 1, "maxbackups": 2, "compress": true}"#,
        ],
    );
    let new = fs::read_to_string(&log).expect("the file is readable");
    assert!(new.starts_with("{\"level\"") && new.contains("ready to serve client requests"), "{new}");
    let packed = eventually("a compressed file", || {
        let names =
            fs::read_dir(dir.path()).expect("the directory exists").map(|entry| entry.expect("an entry").path());
        let backups: Vec<_> = names.filter(|path| path.to_string_lossy().contains("/server-20")).collect();
        // When the compressed file is complete, the server deletes the original.
        backups.first().filter(|path| backups.len() == 1 && path.extension().is_some_and(|e| e == "gz")).cloned()
    });
    let mut text = String::new();
    let file = File::open(packed).expect("the file exists");
    flate2::read::GzDecoder::new(file).read_to_string(&mut text).expect("the file is in gzip format");
    assert!(text == old, "{} of {} bytes", text.len(), old.len());
    drop(server);
}

#[tokio::test]
async fn a_slow_request_is_logged_unless_the_warning_is_disabled() {
    for (threshold, is_slow) in [("1ns", true), ("1h", false), ("0", false)] {
        let flag = format!("--warning-apply-duration={threshold}");
        let server = Server::start(&common::server_under_test(), &[&flag]);
        common::Client::connect(&server).await.set("k", "v").await;
        assert_eq!(server.metric("etcd_server_slow_apply_total") > Some(0.0), is_slow, "{flag}");
        assert_eq!(server.log().contains("apply request took too long"), is_slow, "{flag}");
    }
}
