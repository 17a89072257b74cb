//! Compares the output of `actdctl`, called as `etcdctl` and `etcdutl`, with a recording of the real tools. If etcdctl
//! 3.4 is installed, also compares the output with that of this older release.
//!
//! `tests/data/ctl/etcdctl.txt` contains each command with its output. To record it again, put the real tools of etcd
//! 3.7.5 into a directory and run `RECORDED_TOOLS=DIRECTORY cargo test --test integration real_tools`.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    os::unix::fs::symlink,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use common::{Server, eventually, tls::Authority};
use rustix::process::{Pid, Signal, kill_process};

/// Replaces everything that differs between runs: IDs, times, ports, and the column widths that depend on them.
fn normalize(text: &str, server: &Server) -> String {
    // Replaces ports only after a colon, because a long number may contain the same digits.
    let text = text.replace(&format!(":{}", server.client_port), ":PORT");
    let text = text.replace(&format!(":{}", server.peer_port), ":PEER");
    let (mut found, mut word) = (String::new(), String::new());
    for c in text.chars().chain(['\n']) {
        if c.is_ascii_alphanumeric() || ['.', 'µ', '_'].contains(&c) {
            word.push(c);
            continue;
        }
        let unit = word.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        // Go leaves out zeros after the point, and the point if only zeros follow.
        let has_enough_digits = match unit {
            "µs" => word != unit,
            "ms" => word.contains('.'),
            _ => word.len() > unit.len() + 3 && word.contains('.'),
        };
        let is_time = has_enough_digits && ["s", "ms", "µs"].contains(&unit);
        let is_id = word.len() >= 11 && word.chars().all(|c| c.is_ascii_hexdigit());
        found += if is_time {
            "TIME"
        } else if is_id {
            "ID"
        } else {
            &word
        };
        word.clear();
        let is_padding = [' ', '─'].contains(&c) && found.ends_with(c);
        if !is_padding {
            found.push(c);
        }
    }
    found.pop();
    found
}

/// Returns the error messages of a tool, without log lines of the Go client and without the help page that follows some
/// errors.
fn error_messages(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let lines = text.lines().take_while(|line| *line != "Usage:");
    let shown = lines.filter(|line| !line.is_empty() && !line.starts_with('{') && !line.starts_with("20"));
    shown.map(|line| format!("! {line}\n")).collect()
}

/// Runs a command line in a shell that finds `etcdctl` and `etcdutl` in the directory `tools`.
fn run_command_line(line: &str, tools: &Path, dir: &Path, server: &Server) -> String {
    let path = format!("{}:{}", tools.display(), env::var("PATH").unwrap_or_default());
    let mut shell = Command::new("sh");
    shell.args(["-c", line]).current_dir(dir).stdin(Stdio::null());
    shell.env("PATH", path).env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:{}", server.client_port));
    let output = shell.output().expect("run a shell");
    // Show control characters as escape sequences. Keep only the part of a help page before `Usage:`.
    let shown = |c: char| if c.is_control() && c != '\n' { c.escape_default().to_string() } else { c.to_string() };
    let stdout: String = String::from_utf8_lossy(&output.stdout).chars().map(shown).collect();
    let stdout = stdout.split("Usage:\n").next().unwrap_or_default().to_owned();
    let mut text = normalize(&stdout, server);
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    text += &normalize(&error_messages(&output.stderr), server);
    match output.status.code() {
        Some(0) => text,
        Some(code) => format!("{text}exit code {code}\n"),
        None => format!("{text}ended by a signal\n"),
    }
}

/// Commands whose output intentionally differs from that of the real tools.
const INTENTIONAL_DIFFERENCES: [&str; 2] = [
    // By mistake, the error message of the real tool contains the value of another flag instead of `x`.
    "etcdctl member list --consistency x",
    // The error message of the real tool also contains the parts of the comparison that it could read.
    r#"printf 'mod(t) > "0"\n\n\n\n' | etcdctl txn"#,
];

#[test]
#[ignore = "slow"]
fn output_matches_the_real_tools() {
    let home = tempfile::tempdir().expect("create a directory");
    let file = common::repository().join("tests/data/ctl/etcdctl.txt");
    let recorded = fs::read_to_string(&file).expect("read the recording");
    let (tools, is_update) = match env::var_os("RECORDED_TOOLS") {
        Some(tools) => (tools.into(), true),
        None => (home.path().join("tools"), false),
    };
    if !is_update {
        fs::create_dir(&tools).expect("create a directory");
        for name in ["etcdctl", "etcdutl"] {
            symlink(common::actdctl(), tools.join(name)).expect("create a link");
        }
    }
    let server = Server::start(&common::server_under_test(), &[]);
    let lines = recorded.lines().filter_map(|line| line.strip_prefix("$ "));
    let (mut found, mut wrong) = (String::new(), Vec::new());
    for line in lines {
        let output = run_command_line(line, &tools, home.path(), &server);
        let entry = format!("$ {line}\n{output}");
        if !recorded.contains(&entry) && !INTENTIONAL_DIFFERENCES.contains(&line) {
            let begin = recorded.find(&format!("$ {line}\n")).expect("the line is from the recording");
            let expected = recorded[begin..].split("\n$ ").next().unwrap_or_default();
            wrong.push(format!("expected:\n{expected}\nfound:\n{entry}"));
        }
        found += &entry;
    }
    if is_update {
        return fs::write(file, found).expect("write the recording");
    }
    assert!(wrong.is_empty(), "{} differences:\n{}", wrong.len(), wrong.join("\n"));
}

/// Flags that etcdctl 3.4 does not have.
const NEWER_FLAGS: [&str; 9] = [
    "--count-only",
    "--min-create-rev",
    "--max-create-rev",
    "--min-mod-rev",
    "--max-mod-rev",
    "--stream",
    "--range",
    "--progress-notify",
    "--consistency",
];

/// Commands whose output has changed since etcd 3.4. Each row has the beginning of the command line and a description
/// of the change.
const CHANGED_SINCE_3_4: [(&str, &str); 18] = [
    ("etcdctl endpoint status", "more columns and fields"),
    ("etcdctl endpoint --cluster status", "more columns"),
    ("etcdctl endpoint hashkv", "the revision of the hash"),
    ("etcdctl endpoint health", "healthy endpoints are printed to stdout"),
    ("etcdctl defrag", "the time it took"),
    ("etcdctl downgrade", "a new command"),
    ("etcdctl auth status", "a new command"),
    ("etcdctl member list -w json --hex", "IDs are strings"),
    ("etcdctl member list -w fields", "no revision, which is always 0"),
    ("etcdctl get foo --hex -w fields", "the lease has 16 digits"),
    ("etcdctl snapshot save", "the version of the server, and the name of a missing argument"),
    ("etcdctl version", "the version"),
    ("printf 'mod(\"fromstdin\")", "names of JSON fields"),
    ("printf 'mod(t)", "the text of the error"),
    ("timeout -s INT 2 etcdctl watch t --rev=10 -w json", "a new JSON field"),
    ("timeout -s INT 2 etcdctl watch t --rev=1 -w json", "a new JSON field"),
    ("printf 'bogus", "the text of the error begins with a small letter"),
    ("etcdctl lock l1 sh -- -c 'exit 7'", "the exit code is that of the program"),
];

/// Removes the known differences between etcdctl 3.4 and 3.7 from the output of either release.
fn remove_known_differences(output: &str) -> String {
    // If a command line is invalid, etcdctl also prints a help page. Its layout differs between the releases.
    let help =
        output.find("NAME:\n").map(|begin| begin..output[begin..].find("! ").map_or(output.len(), |end| begin + end));
    let output = help.map_or(output.to_owned(), |help| [&output[..help.start], &output[help.end..]].concat());
    let mut lines: Vec<String> = Vec::new();
    for line in output.lines() {
        // The releases draw the borders of tables with different characters.
        let mut text = String::new();
        for c in line.chars() {
            let c = match c {
                '┌' | '┬' | '┐' | '├' | '┼' | '┤' | '└' | '┴' | '┘' => '+',
                '─' => '-',
                '│' => '|',
                c => c,
            };
            if c != '-' || !line.starts_with(['+', '┌', '├', '└']) || !text.ends_with('-') {
                text.push(c);
            }
        }
        let text = text.trim_end().to_owned();
        // Skip repeated errors: if a command line is invalid, etcdctl 3.4 prints the error twice.
        if !text.starts_with("! ") || !lines.contains(&text) {
            lines.push(text);
        }
    }
    lines.join("\n")
}

#[test]
#[ignore = "needs root or other programs"]
fn output_matches_etcdctl_3_4_except_for_known_changes() {
    let old = common::tool("etcdctl");
    let [new_home, old_home] = [(); 2].map(|()| tempfile::tempdir().expect("create a directory"));
    let [new_tools, old_tools] = [&new_home, &old_home].map(|home| home.path().join("tools"));
    for (dir, program) in [(&new_tools, common::actdctl()), (&old_tools, &old)] {
        fs::create_dir(dir).expect("create a directory");
        for name in ["etcdctl", "etcdutl"] {
            symlink(program, dir.join(name)).expect("create a link");
        }
    }
    let program = common::server_under_test();
    let servers = [(), ()].map(|()| Server::start(&program, &[]));
    let recorded = include_str!("../data/ctl/etcdctl.txt");
    let mut wrong = Vec::new();
    for line in recorded.lines().filter_map(|line| line.strip_prefix("$ ")) {
        let (new, old) = std::thread::scope(|scope| {
            let new = scope.spawn(|| run_command_line(line, &new_tools, new_home.path(), &servers[0]));
            let old = run_command_line(line, &old_tools, old_home.path(), &servers[1]);
            (new.join().expect("the command ends"), old)
        });
        let has_newer_flag = old.contains("unknown flag") && NEWER_FLAGS.iter().any(|name| line.contains(name));
        if line.contains("etcdutl") || has_newer_flag {
            // The output of this command cannot be compared, but later commands need its effects on the server.
            run_command_line(line, &new_tools, old_home.path(), &servers[1]);
            continue;
        }
        let (old, new) = (remove_known_differences(&old), remove_known_differences(&new));
        if old != new && !CHANGED_SINCE_3_4.iter().any(|(begin, _)| line.starts_with(begin)) {
            wrong.push(format!("$ {line}\n3.4:\n{old}\nnew:\n{new}"));
        }
    }
    assert!(wrong.is_empty(), "{} differences:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn repeated_json_output_contains_no_escape_codes() {
    let server = Server::start(common::actd(), &[]);
    let mut tool = Command::new(common::actdctl());
    tool.args(["--endpoints", &server.endpoint(), "actors", "--watch=1s", "--write-out=json"]);
    let mut tool = tool.stdout(Stdio::piped()).spawn().expect("run the tool");
    let mut line = String::new();
    let read = BufReader::new(tool.stdout.take().expect("the output")).read_line(&mut line);
    let _ = (tool.kill(), tool.wait());
    read.expect("a line of the output");
    assert!(line.starts_with('{'), "{line:?}");
}

/// Runs `actdctl get k`, and returns its error text. The tool must end before its timeout, which is longer than the
/// test waits.
fn error_of_get(flags: &[&str]) -> String {
    let mut tool = Command::new(common::actdctl());
    tool.args(["get", "k", "--command-timeout=5m"]).args(flags);
    let mut tool = tool.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().expect("run the tool");
    eventually("the tool gives up", || tool.try_wait().expect("the process exists"));
    let output = tool.wait_with_output().expect("the output");
    assert!(!output.status.success());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn commands_name_the_reason_why_they_get_no_answer() {
    let program = common::server_under_test();
    let authority = Authority::generate();
    authority.sign("server");
    let mut secure_flags = authority.server_flags("server").to_vec();
    secure_flags.extend(["--client-cert-auth".to_owned(), authority.trust_flag()]);
    let secure = Server::start_with_tls(&program, &secure_flags);
    // This server has one port without TLS, and one that accepts only TLS.
    let [closed, tls_port] = common::free_ports();
    let mut server = Server::prepare_in(&env::temp_dir(), &program, &[]);
    let plain_port = server.client_port;
    server.add_flags(&[format!("--listen-client-urls=http://127.0.0.1:{plain_port},https://127.0.0.1:{tls_port}")]);
    server.add_flags(&authority.server_flags("server"));
    server.restart();
    let ca = format!("--cacert={}", authority.file("ca", "crt").display());
    let secure_address = secure.tls_endpoint();
    for (endpoint, flags, reason) in [
        (format!("127.0.0.1:{closed}"), vec![], "connection refused"),
        (format!("127.0.0.1:{}", server.peer_port), vec![], "without an answer; check the port"),
        (
            format!("http://127.0.0.1:{tls_port}"),
            vec![],
            "the server requires TLS; use an address that begins with https://",
        ),
        (format!("https://127.0.0.1:{plain_port}"), vec![], "TLS handshake"),
        (secure_address.clone(), vec![], "tls: certificate signed by unknown authority"),
        (secure_address, vec![&*ca], "certificate required"),
    ] {
        let endpoints = format!("--endpoints={endpoint}");
        let text = error_of_get(&[&[&*endpoints], &flags[..]].concat());
        assert!(text.starts_with("Error: context deadline exceeded: ") && text.contains(reason), "{endpoint}: {text}");
    }
}

#[test]
fn an_unknown_host_is_reported_within_two_seconds() {
    let began = Instant::now();
    let text = error_of_get(&["--endpoints=http://no-such-host.invalid:2379"]);
    assert!(text.contains("cannot connect to no-such-host.invalid:2379: unknown host"), "{text}");
    // The limit has some room for a slow machine.
    assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
}

#[test]
fn an_interrupted_benchmark_prints_its_report() {
    let server = Server::start(common::actd(), &[]);
    let endpoints = format!("--endpoints={}", server.endpoint());
    let tool = |args: &[&str]| {
        let mut tool = Command::new(common::actdctl());
        tool.arg(&endpoints).args(args).stdout(Stdio::piped()).spawn().expect("run the tool")
    };
    let bench = tool(&["bench", "put", "--total=1000000000", "--rate=100"]);
    // When the first key is written, the benchmark waits for Ctrl-C.
    let keys = || tool(&["get", "--prefix", "", "--keys-only"]).wait_with_output().expect("the keys").stdout;
    eventually("the benchmark has written its key, and no other", || keys() == b"bench000\n\n");
    let pid = Pid::from_raw(bench.id() as i32).expect("a process id");
    kill_process(pid, Signal::INT).expect("the benchmark runs");
    let output = bench.wait_with_output().expect("the benchmark ends");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("Requests/sec:"), "{text}");
}

#[test]
fn commands_report_a_missing_leader() {
    let mut members = common::start_cluster(&common::server_under_test(), 3);
    members[1].kill();
    members[2].kill();
    let endpoint = format!("--endpoints={}", members[0].endpoint());
    // The first member may lead for a moment after the others have ended.
    let error = "context deadline exceeded: etcdserver: no leader";
    eventually(error, || error_of_get(&[&endpoint]).contains(error));
}

/// Scripts run `etcdctl` while a member restarts, so it must not give up early.
#[test]
fn etcdctl_waits_until_its_timeout() {
    let dir = tempfile::tempdir().expect("create a directory");
    let tool = dir.path().join("etcdctl");
    symlink(common::actdctl(), &tool).expect("create a link");
    let [closed] = common::free_ports();
    let (began, timeout) = (Instant::now(), Duration::from_secs(3));
    let endpoints = format!("--endpoints=127.0.0.1:{closed}");
    let output = Command::new(tool).args([&*endpoints, "get", "k", "--command-timeout=3s"]).output().expect("run it");
    assert!(began.elapsed() >= timeout, "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("context deadline exceeded"), "{output:?}");
}
