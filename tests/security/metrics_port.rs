//! The metrics port is often open to everybody. It checks no passwords, and other callers cannot keep health checks
//! out.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use common::{Server, eventually};
use socket2::{Domain, Socket, Type};

use crate::support::{enable_auth, start};

/// Connects from the address 127.0.0.`host`.
fn connect(host: u8, port: u16) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, host], 0)).into()).unwrap();
    socket.connect(&SocketAddr::from(([127, 0, 0, 1], port)).into()).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    socket.into()
}

fn status(mut socket: TcpStream, path: &str, headers: &str) -> Option<u16> {
    write!(socket, "GET {path} HTTP/1.0\r\n{headers}\r\n").ok()?;
    io::read_to_string(socket).ok()?.split(' ').nth(1)?.parse().ok()
}

#[test]
fn only_the_client_port_checks_passwords_and_it_logs_wrong_ones() {
    let [metrics_port] = common::free_ports();
    let mut server = start(&[&format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}")]);
    enable_auth(&server);
    let get = |port, path, login: &str| {
        status(connect(1, port), path, &format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(login)))
    };
    for login in ["root:pw", "root:wrong"] {
        for path in ["/limits", "/limits/", "/causes"] {
            assert_eq!(get(metrics_port, path, login), Some(404), "{path}");
        }
    }
    assert_eq!(get(metrics_port, "/actors", "stranger:wrong"), Some(200));
    assert_eq!(get(server.client_port, "/limits", "root:pw"), Some(200));
    (0..100).for_each(|_| assert_eq!(get(server.client_port, "/limits", "alice:wrong"), Some(403)));
    server.terminate();
    let log = server.log();
    let refusals = Vec::from_iter(log.lines().filter(|line| line.contains("a login was refused")));
    assert!((1..50).contains(&refusals.len()), "{refusals:?}");
    assert!(refusals.iter().all(|line| line.contains("alice") && line.contains("127.0.0.1")), "{refusals:?}");
}

/// Opens a connection that stays idle after one request.
fn idle_connection(host: u8, port: u16) -> TcpStream {
    let mut socket = connect(host, port);
    socket.write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    socket.read_exact(&mut [0]).expect("an answer");
    socket
}

#[test]
fn livez_passes_beside_idle_connections() {
    let [port] = common::free_ports();
    // With so few files, the port has only 16 connections.
    let flag = format!("--listen-metrics-urls=http://127.0.0.1:{port}");
    let _server = Server::start_with_open_files_max(common::actd(), 300, &[&flag]);
    for addresses in [100, 1] {
        let _idle = Vec::from_iter((0..100).map(|n| idle_connection(2 + n % addresses, port)));
        let probe = connect(1, port);
        let _before_the_request = idle_connection(2, port);
        assert_eq!(status(probe, "/livez", ""), Some(200), "{addresses} addresses");
    }
}

#[test]
fn livez_passes_beside_requests_that_wait() {
    let [port] = common::free_ports();
    // Without the other members, `/version` waits for ever.
    let mut members = common::prepare_cluster_in(&common::memory_dir(), common::actd(), 3);
    members[0].add_flags(&[format!("--listen-metrics-urls=http://127.0.0.1:{port}")]);
    members[0].spawn();
    eventually("the port is served", || common::http_get(port, "/actors"));
    for addresses in [1, 150] {
        let mut waiting = Vec::new();
        for host in (1..=addresses).cycle().take(300) {
            let mut socket = connect(host, port);
            socket.write_all(b"GET /version HTTP/1.0\r\n\r\n").unwrap();
            waiting.push(socket);
            assert_eq!(status(connect(1, port), "/livez", ""), Some(200), "beside {} requests", waiting.len());
        }
    }
}
