//! Sends incomplete requests, and many malformed ones. The server must close such connections in time, limit its
//! memory, keep serving other clients, and log each kind of error at most once per second.
//!
//! The exact errors for single broken requests are tested in `http/gateway.rs`, `api/limits.rs`, `http/endpoints.rs`
//! and `auth.rs`.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use common::{Server, frames::resident_bytes, http_get};

/// The server must close a connection within this time: its read timeout on the peer port (5 s), and a reserve for a
/// busy machine.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5 + 15);

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

fn send(port: u16, text: &str) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
    socket.set_read_timeout(Some(CLOSE_TIMEOUT)).expect("a timeout can be set");
    socket.write_all(text.as_bytes()).expect("write to the socket");
    socket
}

/// Returns everything that the server sends until it closes the connection, or `None` if the connection stays open.
fn read_response(mut socket: TcpStream) -> Option<String> {
    let mut response = Vec::new();
    match socket.read_to_end(&mut response) {
        Err(e) if matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => None,
        _ => Some(String::from_utf8_lossy(&response).into_owned()),
    }
}

#[test]
fn the_peer_port_closes_connections_that_send_nothing_more() {
    let server = start(&[]);
    let members =
        read_response(send(server.peer_port, "GET /members HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"));
    let members = members.expect("a response").to_lowercase();
    let cluster = members.lines().find(|line| line.starts_with("x-etcd-cluster-id: ")).expect("the cluster's ID");
    let headers = format!("Host: x\r\n{cluster}\r\nX-Server-Version: 3.7.1\r\nX-Min-Cluster-Version: 3.0.0\r\n");
    // Each request has a head, the part of the body that the client sends, and the expected status. The status is empty
    // if the server closes the connection without a response.
    let requests = [
        ("", "", ""),
        ("GET /version HT", "", ""),
        ("GET /version HTTP/1.1\r\nHost: x\r\nA: ", "", ""),
        ("POST /leases HTTP/1.1\r\n", "ab", "400"),
        ("POST /leases/internal HTTP/1.1\r\n", "", "400"),
        ("GET /members/hashkv HTTP/1.1\r\n", "{", "400"),
        // The sender is no member, so the server does not wait for the body.
        ("POST /raft HTTP/1.1\r\n", "ab", "404"),
        ("POST /raft/snapshot HTTP/1.1\r\n", "\0\0\0", "404"),
        // This request is complete. The server must close the connection if no other request arrives in time.
        ("GET /version HTTP/1.1\r\nHost: x\r\n\r\n", "", "200"),
    ];
    std::thread::scope(|scope| {
        for (head, body, status) in requests {
            let has_body = matches!(status, "400" | "404");
            let rest = if has_body { format!("{headers}Content-Length: 10\r\n\r\n{body}") } else { String::new() };
            let socket = send(server.peer_port, &format!("{head}{rest}"));
            scope.spawn(move || {
                let began = Instant::now();
                let response = read_response(socket);
                println!("{head:?} {body:?}: {:?} {response:?}", began.elapsed());
                let response = response.unwrap_or_else(|| panic!("still open: {head:?} {body:?}"));
                let found = response.split(' ').nth(1).unwrap_or_default();
                // etcd responds with status 400 to some of the incomplete heads.
                let is_expected = found == status || (status.is_empty() && found == "400");
                assert!(is_expected, "{head:?} {body:?}: {response:?}");
            });
        }
    });
}

#[test]
fn slow_clients_need_little_memory_and_do_not_delay_others() {
    const CONNECTIONS: usize = 300;
    let server = start(&[]);
    let bytes_before = resident_bytes(server.pid());
    let put = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n{\"key\": \"YQ==\",";
    let beginnings = ["", "PRI * HTTP/2.0\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "GET /health HTTP/1.1\r\nA: ", put];
    let mut sockets: Vec<TcpStream> =
        (0..CONNECTIONS).map(|n| send(server.client_port, beginnings[n % beginnings.len()])).collect();
    for _ in 0..20 {
        assert!(http_get(server.client_port, "/health").is_some_and(|body| body.contains("true")));
    }
    // The server has answered these later requests while it was still waiting for the first incomplete header.
    let mut overtaken = sockets.remove(3);
    overtaken.write_all(b"b\r\nHost: x\r\nConnection: close\r\n\r\n").expect("the connection is open");
    assert!(read_response(overtaken).is_some_and(|text| text.starts_with("HTTP/1.1 200")));
    let added_bytes = resident_bytes(server.pid()).saturating_sub(bytes_before);
    println!("{} KiB for each connection", (added_bytes >> 10) as usize / CONNECTIONS);
    assert!(added_bytes < (100 << 10) * CONNECTIONS as u64, "{added_bytes} bytes for {CONNECTIONS} connections");
    drop(sockets);
}

#[test]
fn broken_requests_do_not_fill_the_log() {
    const REQUESTS: usize = 300;
    if std::env::var_os("ACTD_UNDER_TEST").is_some() {
        return println!("skipped: etcd logs each rejected connection");
    }
    let [https] = common::free_ports();
    let mut server = Server::prepare_in(&std::env::temp_dir(), common::actd(), &[]);
    let (client, peer) = (server.client_port, server.peer_port);
    server.add_flags(&[
        format!("--listen-client-urls=http://127.0.0.1:{client},https://127.0.0.1:{https}"),
        "--auto-tls".to_owned(),
    ]);
    server.restart();
    let post = |path: &str, body: &str| {
        format!("POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len())
    };
    for (path, body) in [
        ("/v3/auth/user/add", r#"{"name":"root","password":"x"}"#),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/enable", "{}"),
    ] {
        assert!(read_response(send(client, &post(path, body))).is_some_and(|text| text.starts_with("HTTP/1.1 200")));
    }
    let log = || std::fs::read_to_string(server.dir().join("stderr.log")).expect("the log");
    let requests = [
        (https, "GET / HTTP/1.1\r\n\r\n".to_owned()),
        (https, "\x16\x03\x01\0\x05hello".to_owned()),
        (client, "GET / HTTP/9\r\n\r\n".to_owned()),
        (client, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n not a frame at all".to_owned()),
        (client, post("/v3/kv/put", "{]")),
        (client, post("/v3/kv/range", r#"{"key":"YQ=="}"#)),
        (client, post("/v3/auth/authenticate", r#"{"name":"root","password":"wrong"}"#)),
        (client, "GET /livez?exclude=a&exclude=b HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".to_owned()),
        (peer, post("/raft", "x")),
        (peer, post("/leases", "\u{7f}")),
        (peer, "GET / HTTP/9\r\n\r\n".to_owned()),
    ];
    for (port, request) in requests {
        let (lines_before, began) = (log().lines().count(), Instant::now());
        for _ in 0..REQUESTS {
            assert!(read_response(send(port, &request)).is_some(), "still open: {request:?}");
        }
        let log = log();
        let lines: Vec<&str> = log.lines().skip(lines_before).collect();
        let lines_max = 2 + began.elapsed().as_secs() as usize;
        println!("{} lines in {:?}: {request:?}", lines.len(), began.elapsed());
        assert!(lines.len() <= lines_max, "{} lines for {request:?}, like {:?}", lines.len(), lines.last());
    }
}
