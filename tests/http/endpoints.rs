//! Tests HTTP requests on the client port: health, version, metrics and debug pages.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{AlarmRequest, AlarmType, PutRequest, alarm_request::AlarmAction};
use common::{Client, Server};

/// Sends a request. Returns the status, the headers in lower case, and the body.
fn request(server: &Server, method: &str, path: &str) -> (String, String, String) {
    let address = server.endpoint().trim_start_matches("http://").to_owned();
    let mut socket = TcpStream::connect(&address).expect("the server accepts connections");
    socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout can be set");
    write!(socket, "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").expect("write to the socket");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).expect("a response");
    let (head, body) = answer.split_once("\r\n\r\n").expect("the response has a head");
    let (status, headers) = head.split_once("\r\n").unwrap_or((head, ""));
    (status.trim_start_matches("HTTP/1.1 ").to_owned(), headers.to_lowercase(), body.to_owned())
}

/// Sends `request` unchanged, and returns everything that the server sends until it closes the connection.
pub fn send_raw(port: u16, request: &str) -> String {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
    socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout can be set");
    socket.write_all(request.as_bytes()).expect("write to the socket");
    let mut answer = Vec::new();
    socket.read_to_end(&mut answer).expect("a response");
    String::from_utf8(answer).expect("the text is UTF-8")
}

fn start() -> Server {
    Server::start(&common::server_under_test(), &[])
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create the runtime")
}

async fn activate_alarm(server: &Server, alarm: AlarmType) {
    let request = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 7, alarm: alarm.into() };
    Client::connect(server).await.maintenance.alarm(request).await.expect("the alarm is set");
}

#[test]
fn a_healthy_member_responds_like_etcd() {
    let server = start();
    let (status, headers, body) = request(&server, "GET", "/health");
    assert_eq!((status.as_str(), body.as_str()), ("200 OK", r#"{"health":"true","reason":""}"#));
    assert!(headers.contains("content-type: text/plain; charset=utf-8"));
    let (_, headers, body) = request(&server, "GET", "/version");
    let release = env!("CARGO_PKG_VERSION");
    let expected = format!(
        r#"{{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0","actd":"{release}","commit":"unknown","build":"debug"}}"#
    );
    assert_eq!(body, expected);
    assert!(headers.contains("content-type: application/json") && headers.contains("\r\ndate: "), "{headers}");
    assert_eq!(request(&server, "GET", "/livez").2, "ok\n");
    assert_eq!(request(&server, "GET", "/readyz/non_learner").2, "ok\n");
    // Lines about problems follow those of etcd. A busy disk is such a problem.
    let checks = |path: &str| -> String {
        request(&server, "GET", path).2.split_inclusive('\n').take_while(|line| !line.starts_with("[!]")).collect()
    };
    let verbose = checks("/readyz?verbose");
    assert!(verbose.ends_with("ok\n") && verbose.contains("[+]linearizable_read ok\n"), "{verbose}");
    assert_eq!(checks("/livez?verbose"), "[+]serializable_read ok\nok\n");
}

#[test]
fn passwords_are_neither_served_nor_logged() {
    let program = common::server_under_test();
    let flags = ["--enable-pprof", "--discovery-password", "hunter2", "--cors=http://me:hunter2@a.example:1"];
    let mut server = Server::prepare_in(&std::env::temp_dir(), &program, &flags);
    server.env = vec![("ETCD_DISCOVERY_USER", "me:hunter2"), ("ETCD_ROOT_PASSWORD", "hunter2")];
    server.restart();
    for path in ["/debug/vars", "/debug/pprof/cmdline"] {
        let (status, _, body) = request(&server, "GET", path);
        assert!(status == "200 OK" && body.contains("xxxxx") && !body.contains("hunter2"), "{path}: {body}");
    }
    let log = server.log();
    assert!(log.contains("ETCD_ROOT_PASSWORD") && log.contains("me:xxxxx") && !log.contains("hunter2"), "{log}");
}

#[test]
fn debug_variables_are_always_served_and_profiles_only_if_enabled() {
    let program = common::server_under_test();
    let server = start();
    let (status, headers, body) = request(&server, "GET", "/debug/vars");
    assert_eq!(status, "200 OK");
    assert!(headers.contains("content-type: application/json; charset=utf-8"), "{headers}");
    let lines: Vec<&str> = body.lines().map(|line| line.split(':').next().expect("a name")).collect();
    let names = ["{", r#""cmdline""#, r#""file_descriptor_limit""#, r#""memstats""#, r#""raft.status""#, "}"];
    assert_eq!(lines, names);
    let vars: serde_json::Value = serde_json::from_str(&body).expect("the text is JSON");
    assert_eq!(vars["cmdline"][1], "--name=m0");
    assert!(vars["file_descriptor_limit"].as_u64() > Some(0) && vars["memstats"]["Sys"].as_u64() > Some(1 << 20));
    let raft = &vars["raft.status"];
    let id = raft["id"].as_str().expect("an id");
    assert_eq!((&raft["lead"], &raft["vote"], &raft["leadtransferee"]), (&raft["id"], &raft["id"], &"0".into()));
    assert_eq!(raft["raftState"], "StateLeader");
    let own = &raft["progress"][id];
    assert_eq!(
        (own["next"].as_u64(), own["state"].as_str()),
        (own["match"].as_u64().map(|n| n + 1), Some("StateReplicate"))
    );
    assert!(raft["commit"].as_u64() > Some(0) && raft["applied"] == raft["commit"] && raft["term"].as_u64() > Some(0));
    assert_eq!(request(&server, "HEAD", "/debug/vars").0, "405 Method Not Allowed");

    assert_eq!(request(&server, "GET", "/debug/pprof/cmdline").0, "404 Not Found");
    let server = Server::start(Path::new(&program), &["--enable-pprof"]);
    assert!(request(&server, "GET", "/debug/pprof/cmdline").2.contains("\0--name=m0\0"));
    assert_eq!(request(&server, "GET", "/debug/pprof/none").0, "404 Not Found");
    assert!(request(&server, "GET", "/debug/pprof/").2.contains("<a href=\"profile?seconds=10\">"));
    // Only a real etcd has profiles of Go's runtime. Other servers explain why they have none.
    if program.file_name() != Some("etcd".as_ref()) {
        let (status, _, text) = request(&server, "GET", "/debug/pprof/heap");
        let reason = "heap is a profile of Go's runtime, which this server does not have\n";
        assert_eq!((status.as_str(), text.as_str()), ("404 Not Found", reason));
        let text = request(&server, "GET", "/debug/pprof/goroutine").2;
        assert!(text.contains("\nraft ") && text.contains("\nrpc-0 "), "{text}");
    }
}

#[test]
fn a_build_without_the_profiler_says_how_to_get_one() {
    let server = Server::start(common::actd(), &["--enable-pprof"]);
    let (status, _, text) = request(&server, "GET", "/debug/pprof/profile?seconds=1");
    assert_eq!(status, "500 Internal Server Error");
    assert!(text.contains("this build has no profiler") && text.contains("--features profiler"), "{text}");
}

#[test]
#[ignore = "slow"]
fn pprof_finds_function_names_for_addresses_in_the_url_or_the_body() {
    let server = Server::start(&common::server_under_test(), &["--enable-pprof"]);
    let memory_map = std::fs::read_to_string(format!("/proc/{}/maps", server.pid())).expect("read the memory map");
    let code = memory_map.lines().find(|line| line.contains(" r-xp ")).expect("the program has code");
    let mut bounds = code.split(['-', ' ']).map(|text| usize::from_str_radix(text, 16).expect("an address"));
    let (start, end) = (bounds.next().expect("the start"), bounds.next().expect("the end"));
    let addresses: Vec<String> = (start..end).step_by((end - start) / 50).map(|at| format!("{at:#x}")).collect();
    let (addresses, path) = (addresses.join("+"), "/debug/pprof/symbol");
    let length = addresses.len();
    let [from_query, from_body] = [
        format!("GET {path}?{addresses} HTTP/1.0\r\nHost: x\r\n\r\n"),
        format!("POST {path} HTTP/1.0\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{addresses}"),
    ]
    .map(|request| send_raw(server.client_port, &request).split_once("\r\n\r\n").expect("a head").1.to_owned());
    assert!(from_query.starts_with("num_symbols: 1\n0x"), "{from_query}");
    assert_eq!(from_body, from_query);
}

#[test]
#[ignore = "needs root or other programs"]
fn go_tool_pprof_can_read_the_cpu_profile() {
    let program = common::server_under_test();
    let server = Server::start(&program, &["--enable-pprof"]);
    let mut socket = TcpStream::connect(("127.0.0.1", server.client_port)).expect("the server accepts connections");
    socket.write_all(b"GET /debug/pprof/profile?seconds=2 HTTP/1.0\r\nHost: x\r\n\r\n").expect("write to the socket");
    // Keep the server busy, so that the profile is not empty.
    let deadline = Instant::now() + Duration::from_secs(1);
    while Instant::now() < deadline {
        assert!(request(&server, "GET", "/metrics").0.starts_with("200"));
    }
    let mut answer = Vec::new();
    socket.read_to_end(&mut answer).expect("a response");
    let end = answer.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("the response has a head") + 4;
    let head = String::from_utf8_lossy(&answer[..end]);
    assert!(head.contains(" 200 OK\r\n") && head.to_lowercase().contains("application/octet-stream"), "{head}");
    let go = common::tool("go");
    let file = server.dir().join("profile");
    std::fs::write(&file, &answer[end..]).expect("write the profile");
    let output = std::process::Command::new(go)
        .args(["tool", "pprof", "-top", "-cum", "-nodecount=10000"])
        .arg(&file)
        .output()
        .expect("run go tool pprof");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("Type: cpu\n") && text.contains("admin::metrics::render"), "{text}");
}

#[test]
fn metrics_are_compressed_on_request() {
    let server = start();
    let mut socket = TcpStream::connect(("127.0.0.1", server.client_port)).expect("the server accepts connections");
    let head = "GET /metrics HTTP/1.0\r\nHost: x\r\nAccept-Encoding: gzip\r\n\r\n";
    socket.write_all(head.as_bytes()).expect("write to the socket");
    let mut answer = Vec::new();
    socket.read_to_end(&mut answer).expect("a response");
    let end = answer.windows(4).position(|bytes| bytes == b"\r\n\r\n").expect("the response has a head") + 4;
    let head = String::from_utf8_lossy(&answer[..end]).to_lowercase();
    assert!(head.contains("content-encoding: gzip\r\n"), "{head}");
    let mut text = String::new();
    flate2::read::GzDecoder::new(&answer[end..]).read_to_string(&mut text).expect("the body is in gzip format");
    assert!(text.contains("\netcd_server_has_leader 1\n"), "{text}");
    assert!(answer.len() < text.len() / 4);
}

#[test]
fn wrong_methods_and_paths_cause_the_same_errors_as_in_etcd() {
    let server = start();
    for path in ["/health", "/version", "/livez", "/readyz/data_corruption"] {
        for method in ["POST", "HEAD"] {
            let (status, headers, _) = request(&server, method, path);
            assert_eq!(status, "405 Method Not Allowed", "{method} {path}");
            assert!(headers.contains("allow: get"));
        }
    }
    for path in ["/", "/v2/keys", "/livez/", "/livez/nonsense", "/livez/non_learner", "/readyz/", "/members"] {
        assert!(request(&server, "POST", path).0.starts_with("404"), "{path}");
        let (status, _, body) = request(&server, "GET", path);
        assert_eq!((status.as_str(), body.as_str()), ("404 Not Found", "404 page not found\n"), "{path}");
    }
    let (status, _, body) = request(&server, "GET", "/v3/kv/range");
    assert!(status.starts_with("501") && body.contains("Method Not Allowed"), "{status} {body}");
}

#[test]
fn health_and_readiness_report_alarms() {
    let server = start();
    let runtime = runtime();
    runtime.block_on(activate_alarm(&server, AlarmType::Nospace));
    let (status, _, body) = request(&server, "GET", "/health");
    assert_eq!(
        (status.as_str(), body.as_str()),
        ("503 Service Unavailable", "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n")
    );
    assert_eq!(request(&server, "GET", "/health?exclude=NOSPACE").0, "200 OK");
    assert_eq!(request(&server, "GET", "/readyz").0, "200 OK", "readiness does not depend on NOSPACE");
    runtime.block_on(activate_alarm(&server, AlarmType::Corrupt));
    let (status, _, body) = request(&server, "GET", "/readyz");
    assert_eq!(status, "503 Service Unavailable");
    assert!(body.contains("[-]data_corruption failed: alarm activated: CORRUPT\n"), "{body}");
    assert!(body.ends_with("\n\n"));
    assert_eq!(request(&server, "GET", "/readyz?exclude=data_corruption").0, "200 OK");
    assert_eq!(request(&server, "GET", "/livez").0, "200 OK");
    let (_, _, body) = request(&server, "GET", "/health?exclude=NOSPACE");
    assert!(body.contains("ALARM CORRUPT"));
}

#[test]
fn each_metric_is_listed_once_with_its_type_and_current_value() {
    let server = start();
    let before = server.metric("etcd_mvcc_put_total").expect("the metric exists");
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        client.kv.put(put).await.expect("the put succeeds");
    });
    assert_eq!(server.metric("etcd_mvcc_put_total"), Some(before + 1.0));
    assert_eq!(server.metric("etcd_debugging_mvcc_keys_total"), Some(1.0));
    assert_eq!(server.metric("etcd_server_has_leader"), Some(1.0));

    let (_, headers, body) = request(&server, "GET", "/metrics");
    assert!(headers.contains("content-type: text/plain; version=0.0.4; charset=utf-8; escaping=underscores"));
    let mut described = std::collections::HashSet::new();
    let mut samples = std::collections::HashSet::new();
    for line in body.lines() {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let name = rest.split(' ').next().expect("a name").to_owned();
            assert!(described.insert(name.clone()), "{name} is described twice");
        } else if !line.starts_with('#') && !line.is_empty() {
            let (series, _) = line.rsplit_once(' ').expect("a value");
            assert!(samples.insert(series.to_owned()), "{series} is there twice");
            let name = series.split('{').next().expect("a name");
            let family = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
            let known = described.contains(name) || family.is_some_and(|f| described.contains(f));
            assert!(known, "{name} has no `# TYPE` line");
        }
    }
    for actor in ["raft", "wal", "apply", "lease_expirer", "snapshotter"] {
        assert!(body.contains(&format!("actd_actor_messages_total{{actor=\"{actor}\"}}")), "no metrics of {actor}");
    }
}

#[test]
#[ignore = "needs root or other programs"]
fn promtool_accepts_the_metrics() {
    let promtool = common::tool("promtool");
    let server = start();
    let (_, _, body) = request(&server, "GET", "/metrics");
    let mut child = std::process::Command::new(promtool)
        .args(["check", "metrics"])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .expect("run promtool");
    child.stdin.take().expect("piped").write_all(body.as_bytes()).expect("write to promtool");
    let output = child.wait_with_output().expect("promtool ends");
    // Exit code 3 means warnings about metric names. Warnings about etcd's own names cannot be avoided.
    let text = String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    assert!(matches!(output.status.code(), Some(0 | 3)), "promtool: {text}");
    let ours: Vec<&str> = text.lines().filter(|line| line.starts_with("actd_")).collect();
    assert!(ours.is_empty(), "remarks about our own metrics: {ours:#?}");
}

#[test]
fn half_closed_connections_get_their_response() {
    let server = start();
    for (port, path) in [(server.client_port, "/metrics"), (server.peer_port, "/version")] {
        for head in ["HTTP/1.1\r\nHost: x", "HTTP/1.0"] {
            let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
            socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout can be set");
            write!(socket, "GET {path} {head}\r\n\r\n").expect("write to the socket");
            socket.shutdown(std::net::Shutdown::Write).expect("a half-closed connection");
            let mut answer = String::new();
            socket.read_to_string(&mut answer).expect("a response");
            assert!(answer.split(' ').nth(1) == Some("200"), "{path} {head}: {answer:?}");
        }
    }
}

#[test]
fn headers_are_accepted_up_to_the_same_length_as_in_etcd() {
    let server = start();
    let request = |port, extra: &str| {
        let answer = send_raw(port, &format!("GET /version HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{extra}\r\n"));
        answer.split_once("\r\n").expect("a status line").0.to_owned()
    };
    for port in [server.client_port, server.peer_port] {
        let many_headers: String = (0..4_000).map(|n| format!("h{n}: x\r\n")).collect();
        assert_eq!(request(port, &many_headers), "HTTP/1.1 200 OK");
        let long_header = |bytes| format!("h: {}\r\n", "a".repeat(bytes));
        assert_eq!(request(port, &long_header(1_050_000)), "HTTP/1.1 200 OK");
    }
    // The server closes the connection without reading the whole header, so the response may be lost. If the client
    // receives a response, it must be an error.
    let mut socket = TcpStream::connect(("127.0.0.1", server.client_port)).expect("the server accepts connections");
    let head = "GET /version HTTP/1.1\r\nHost: x\r\nConnection: close\r\n";
    let _ = write!(socket, "{head}h: {}\r\n\r\n", "a".repeat(4 << 20));
    let mut answer = Vec::new();
    let _ = socket.read_to_end(&mut answer);
    assert!(!answer.starts_with(b"HTTP/1.1 200"));
}
