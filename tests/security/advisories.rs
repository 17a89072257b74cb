//! Tests a running server for the vulnerabilities in security advisories. Covers every advisory about etcd since 2021.
//! Also covers advisories about the libraries of etcd, if a client can exploit the vulnerability.
//!
//! | Advisory | Subject | Test |
//! |---|---|---|
//! | CVE-2021-28235 | passwords on debug pages, in files and logs | this file, and `auth.rs` `passwords_are_not_stored_or_logged` |
//! | CVE-2023-32082, GHSA-3p4g-rcw5-8298 | names of a lease's keys | `auth.rs` `keys_of_leases_are_not_shown_without_permission` |
//! | CVE-2023-44487, GHSA-hrxh-6v49-42gf | HTTP/2 streams that are reset immediately | this file |
//! | CVE-2023-45288, GHSA-4v7x-pqxf-cx7m | HTTP/2 headers that never end | this file |
//! | CVE-2025-30204 | tokens with many parts | this file |
//! | CVE-2026-33186, GHSA-p77j-4mvh-x3m3 | gRPC paths without a slash | this file |
//! | CVE-2026-33343, GHSA-rfx7-8w68-q57q | nested transactions | `auth.rs` `transactions_need_permission_for_every_operation` |
//! | CVE-2026-33413, GHSA-q8m4-xhhv-38mg | calls about the cluster | `auth.rs` `calls_about_the_cluster_need_permission` |
//! | CVE-2026-44283, GHSA-x35m-3gp4-4fh5 | `prev_kv` and leases in transactions | `auth.rs` `transactions_need_permission_for_every_operation` |
//! | CVE-2026-73500, GHSA-6vch-q96h-7gc3 | TLS handshakes that never begin | this file |
//! | CVE-2026-84304, GHSA-vp52-pcj8-j9qc | HTTP/2 data in tiny frames | this file |
//! | GHSA-3wh4-j44w-pg92 | revoked certificates on a port for gRPC only | this file |
//! | GHSA-xg4h-6gfc-h4m8 | watches from a permitted key to the end of all keys | `auth.rs` `watches_need_permission_for_their_whole_range` |
//!
//! Set `ACTD_UNDER_TEST=/path/to/etcd` to run these tests against a real etcd.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    sync::Arc,
    time::{Duration, Instant},
};

use common::{
    Server,
    frames::{self, CONTINUATION, Connection, DATA, END_HEADERS, END_STREAM, HEADERS, RST_STREAM, encode_frame},
    http_get,
    tls::Authority,
};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Sends a request to the JSON gateway. Returns the whole response.
fn post(port: u16, path: &str, headers: &str, json: &str) -> String {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
    socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout can be set");
    let length = json.len();
    let head = format!("POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}");
    socket.write_all(format!("{head}\r\n{json}").as_bytes()).expect("write to the socket");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("a response");
    response
}

/// Adds the user `root` with `password` and enables authentication.
fn enable_auth(server: &Server, password: &str) {
    let user = format!(r#"{{"name":"root","password":"{password}"}}"#);
    for (path, json) in [
        ("/v3/auth/user/add", user.as_str()),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/enable", "{}"),
    ] {
        let response = post(server.client_port, path, "", json);
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
    }
}

/// Runs `attack`, then checks that the server is healthy and that its memory has grown by at most `growth_bytes_max`.
fn assert_server_survives(server: &Server, growth_bytes_max: u64, attack: impl FnOnce()) {
    let bytes_before = frames::resident_bytes(server.pid());
    attack();
    let grown_bytes = frames::resident_bytes(server.pid()).saturating_sub(bytes_before);
    println!("memory grew by {} KiB", grown_bytes >> 10);
    assert!(grown_bytes <= growth_bytes_max, "memory grew by {grown_bytes} bytes");
    let health = http_get(server.client_port, "/health").unwrap_or_default();
    assert!(health.contains(r#""health":"true""#), "{health}");
}

#[test]
fn cve_2021_28235_debug_pages_show_no_password() {
    const PASSWORD: &str = "correct-horse";
    let server = start(&["--log-level=debug", "--enable-pprof"]);
    enable_auth(&server, PASSWORD);
    let login = format!(r#"{{"name":"root","password":"{PASSWORD}"}}"#);
    let response = post(server.client_port, "/v3/auth/authenticate", "", &login);
    assert!(response.contains("token"), "{response}");
    for path in ["/debug/requests?fam=grpc.Recv.Auth&b=0&exp=1", "/debug/events", "/debug/vars", "/metrics"] {
        let page = http_get(server.client_port, path).unwrap_or_default();
        assert!(!page.contains(PASSWORD), "{path} shows a password");
    }
}

#[test]
fn cve_2023_44487_reset_streams_take_little_memory() {
    const STREAMS: u32 = 30_000;
    let server = start(&[]);
    assert_server_survives(&server, 100 << 20, || {
        let mut connection = Connection::open(server.client_port);
        let head = frames::encode_call(RANGE);
        let streams: Vec<u32> = (0..STREAMS).map(|n| 2 * n + 1).collect();
        for streams in streams.chunks(1_000) {
            let resets = streams.iter().flat_map(|stream| {
                [
                    encode_frame(HEADERS, END_HEADERS, *stream, &head),
                    encode_frame(RST_STREAM, 0, *stream, &8_u32.to_be_bytes()),
                ]
            });
            // The server may close the connection.
            if connection.send(&resets.flatten().collect::<Vec<u8>>()).is_err() {
                break;
            }
        }
    });
}

#[test]
fn cve_2023_45288_endless_headers_are_refused() {
    const SENT_BYTES_MAX: usize = 200 << 20;
    let server = start(&[]);
    assert_server_survives(&server, 100 << 20, || {
        let mut connection = Connection::open(server.client_port);
        connection.send(&encode_frame(HEADERS, 0, 1, &frames::encode_call(PUT))).expect("the server reads");
        // A header with a name of one letter and a value of 100 bytes. The client repeats it until the server closes
        // the connection.
        let header = [&[0, 1, b'a', 100][..], &[b'x'; 100]].concat();
        let part = encode_frame(CONTINUATION, 0, 1, &header.repeat(150));
        let is_closed = (0..SENT_BYTES_MAX / part.len()).any(|_| connection.send(&part).is_err());
        assert!(is_closed, "the server reads headers without end");
    });
}

#[test]
fn cve_2025_30204_tokens_with_many_parts_are_refused() {
    let key = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(key.path(), "secret").expect("a key");
    let server = start(&[&format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.path().display())]);
    enable_auth(&server, "x");
    assert_server_survives(&server, 50 << 20, || {
        for _ in 0..100 {
            let token = format!("Authorization: Bearer {}\r\n", ".".repeat(500_000));
            let response = post(server.client_port, "/v3/kv/range", &token, r#"{"key":"YQ=="}"#);
            assert!(response.starts_with("HTTP/1.1 401"), "{response}");
            assert!(response.contains("etcdserver: invalid auth token"), "{response}");
        }
    });
}

#[test]
fn cve_2026_33186_paths_without_a_slash_return_no_data() {
    let server = start(&[]);
    let response = post(server.client_port, "/v3/kv/put", "", r#"{"key":"YQ==","value":"c2VjcmV0"}"#);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    enable_auth(&server, "x");
    let range_request = [0, 0, 0, 0, 3, 0x0a, 1, b'a'];
    for path in [RANGE, &RANGE[1..], "//etcdserverpb.KV/Range", "*"] {
        let mut connection = Connection::open(server.client_port);
        let request = [
            encode_frame(HEADERS, END_HEADERS, 1, &frames::encode_call(path)),
            encode_frame(DATA, END_STREAM, 1, &range_request),
        ]
        .concat();
        connection.send(&request).expect("the server reads");
        // The server must answer with an error, or close the stream or the connection.
        while let Ok(frame) = connection.next(1) {
            assert!(frame.kind != DATA || frame.payload.is_empty(), "{path}: {frame:?}");
            if frame.stream != 1 || frame.kind == RST_STREAM || frame.flags & END_STREAM != 0 {
                break;
            }
        }
    }
}

/// Opens 100 connections to `port` and sends only `data` on each. The server must close all connections.
fn assert_server_closes_connections(port: u16, data: &[u8]) {
    const CONNECTIONS: usize = 100;
    let sockets: Vec<TcpStream> = (0..CONNECTIONS)
        .map(|_| {
            let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
            socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a timeout can be set");
            socket.write_all(data).expect("write to the socket");
            socket
        })
        .collect();
    for mut socket in sockets {
        let end = socket.read_to_end(&mut Vec::new());
        let is_open = end.is_err_and(|e| matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut));
        assert!(!is_open, "port {port}: the connection is still open after sending {data:?}");
    }
}

#[test]
fn cve_2026_73500_unfinished_handshakes_are_closed() {
    let [https] = common::free_ports();
    let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    let (client, peer) = (server.client_port, server.peer_port);
    server.add_flags(&[
        format!("--listen-client-urls=http://127.0.0.1:{client},https://127.0.0.1:{https}"),
        format!("--listen-peer-urls=https://127.0.0.1:{peer}"),
        format!("--initial-advertise-peer-urls=https://127.0.0.1:{peer}"),
        format!("--initial-cluster=m0=https://127.0.0.1:{peer}"),
        "--auto-tls".to_owned(),
        "--peer-auto-tls".to_owned(),
    ]);
    server.restart();
    let began = Instant::now();
    assert_server_survives(&server, 50 << 20, || {
        std::thread::scope(|scope| {
            for port in [https, peer] {
                // Half of the connections send nothing, the others only the beginning of a TLS handshake.
                scope.spawn(move || assert_server_closes_connections(port, b""));
                scope.spawn(move || assert_server_closes_connections(port, &[0x16, 3, 1, 2, 0, 1]));
            }
        });
    });
    println!("closed after {:?}", began.elapsed());
}

#[test]
fn cve_2026_84304_tiny_frames_take_little_memory() {
    const FRAMES: usize = 1_000_000;
    let server = start(&[]);
    // A call of `PUT` has a single request message, a call of `WATCH` has a stream of them.
    for path in [PUT, WATCH] {
        for payload in [&b""[..], b"\0"] {
            assert_server_survives(&server, 100 << 20, || {
                let mut connection = Connection::open(server.client_port);
                connection
                    .send(&encode_frame(HEADERS, END_HEADERS, 1, &frames::encode_call(path)))
                    .expect("the server reads");
                // Announces a message of 1 MiB. The client never sends all of it.
                connection.send(&encode_frame(DATA, 0, 1, &[0, 0, 0x10, 0, 0])).expect("the server reads");
                let frames = encode_frame(DATA, 0, 1, payload).repeat(1_000);
                // Frames with data use up the flow-control window, so fewer of them can be sent. The server may close
                // the connection.
                let count = if payload.is_empty() { FRAMES } else { 500_000 };
                let _ = (0..count / 1_000).try_for_each(|_| connection.send(&frames));
            });
        }
    }
}

/// The protection against tiny frames must not hit a Go client that renews many leases at once.
#[test]
fn a_burst_of_small_messages_is_answered() {
    const RENEWALS: usize = 15_000;
    const WINDOW: [u8; 4] = (1_u32 << 30).to_be_bytes();
    const SETTINGS_INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
    let server = start(&[]);
    let mut connection = Connection::open(server.client_port);
    // The client may use the larger windows of the server after it has received them.
    while connection.next(0).expect("a frame").kind != frames::WINDOW_UPDATE {}
    let burst = [
        encode_frame(frames::SETTINGS, frames::ACK, 0, &[]),
        encode_frame(frames::SETTINGS, 0, 0, &[&SETTINGS_INITIAL_WINDOW_SIZE[..], &WINDOW].concat()),
        encode_frame(frames::WINDOW_UPDATE, 0, 0, &WINDOW),
        encode_frame(HEADERS, END_HEADERS, 1, &frames::encode_call("/etcdserverpb.Lease/LeaseKeepAlive")),
        // Each message renews lease 7.
        encode_frame(DATA, 0, 1, &[0, 0, 0, 0, 2, 8, 7]).repeat(RENEWALS),
        encode_frame(DATA, END_STREAM, 1, &[]),
    ];
    connection.send(&burst.concat()).expect("the server reads");
    let mut responses = Vec::new();
    loop {
        let frame = connection.next(1).expect("the server responds");
        assert_ne!(frame.kind, frames::GOAWAY, "{}", String::from_utf8_lossy(&frame.payload));
        match frame.kind {
            DATA => responses.extend(frame.payload),
            HEADERS if frame.flags & END_STREAM != 0 => break,
            _ => {}
        }
    }
    // All responses are equal, and shorter than 256 bytes.
    assert_eq!(responses.len(), RENEWALS * (5 + usize::from(responses[4])));
}

#[test]
fn ghsa_3wh4_j44w_pg92_revoked_certificates_are_refused_on_each_port() {
    let authority = Authority::generate();
    for name in ["server", "good", "bad"] {
        authority.sign(name);
    }
    let [grpc, https] = common::free_ports();
    let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    server.add_flags(&authority.server_flags("server"));
    server.add_flags(&[
        authority.trust_flag(),
        format!("--client-crl-file={}", authority.revoke("bad").display()),
        format!("--listen-client-urls=https://127.0.0.1:{grpc}"),
        format!("--listen-client-http-urls=http://127.0.0.1:{},https://127.0.0.1:{https}", server.client_port),
    ]);
    server.restart();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority.file("ca", "crt")).expect("a certificate")).expect("valid");
    // Sends `request` on a TLS connection with the client certificate `name`. Returns whether the server responds.
    let responds = |port: u16, name: &str, protocol: &[u8], request: &[u8]| {
        let certificate = CertificateDer::from_pem_file(authority.file(name, "crt")).expect("a certificate");
        let key = PrivateKeyDer::from_pem_file(authority.file(name, "key")).expect("a key");
        let mut config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("valid versions")
            .with_root_certificates(roots.clone())
            .with_client_auth_cert(vec![certificate], key)
            .expect("the key belongs to the certificate");
        config.alpn_protocols = vec![protocol.to_vec()];
        let connection = ClientConnection::new(Arc::new(config), "localhost".try_into().expect("a name"));
        let socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
        socket.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout can be set");
        let mut stream = StreamOwned::new(connection.expect("valid settings"), socket);
        stream.write_all(request).and_then(|()| stream.read_exact(&mut [0])).is_ok()
    };
    let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &encode_frame(frames::SETTINGS, 0, 0, b"")[..]].concat();
    for (port, protocol, request) in
        [(grpc, &b"h2"[..], &preface[..]), (https, b"http/1.1", b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")]
    {
        assert!(responds(port, "good", protocol, request), "a valid certificate is refused");
        assert!(!responds(port, "bad", protocol, request), "a revoked certificate is accepted");
    }
}
