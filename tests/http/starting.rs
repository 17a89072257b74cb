//! What a member answers before it has data, and before it has joined its cluster.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    process::{Command, Stdio},
};

use common::{
    Server,
    calls::TIMEOUT,
    eventually,
    frames::{self, SETTINGS},
    http_get, http_response,
    tls::Authority,
};

use crate::support::{doctor, run};

const REASON: &str = "is not serving clients yet: no answer from n1";

#[test]
fn a_member_that_waits_for_others_says_so_and_keeps_its_clients_waiting() {
    let authority = Authority::generate();
    authority.sign("server");
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), common::actd(), 2);
    servers.iter_mut().for_each(|server| server.add_flags(&["--initial-cluster-state=auto"]));
    servers[0].accept_tls(&authority.server_flags("server"));
    let [metrics_port] = common::free_ports();
    servers[0].add_flags(&[format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}")]);
    servers[0].spawn();
    for port in [servers[0].client_port, metrics_port] {
        for path in ["/readyz", "/health?serializable=true"] {
            eventually(path, || {
                http_response(port, path).is_some_and(|(status, body)| status == 503 && body.contains(REASON))
            });
        }
        assert_eq!(http_get(port, "/livez").as_deref(), Some("ok\n"));
    }
    let plain = [format!("--endpoints={}", servers[0].endpoint())].to_vec();
    let tls = [
        format!("--endpoints={}", servers[0].tls_endpoint()),
        format!("--cacert={}", authority.file("ca", "crt").display()),
    ];
    let tool = |flags: &[String], args: &str| {
        let mut tool = Command::new(common::actdctl());
        tool.args(flags).args(args.split(' ')).stdout(Stdio::piped()).spawn().expect("the tool starts")
    };
    let writes = [&plain[..], &tls].map(|flags| tool(flags, "--command-timeout=60s --dial-timeout=60s put key value"));
    for flags in [&plain[..], &tls] {
        let output = tool(flags, "doctor").wait_with_output().expect("the tool ends");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.starts_with("critical A member is running but waiting") && text.contains(REASON), "{text}");
        assert!(!text.contains("network"), "{text}");
    }
    servers[1].restart();
    for write in writes {
        assert_eq!(write.wait_with_output().expect("the tool ends").stdout, b"OK\n");
    }
}

/// Returns two members, of which only the first runs. It has data, but no quorum. Its client port also accepts TLS.
fn restart_without_quorum(authority: &Authority, flags: &[String]) -> Vec<Server> {
    authority.sign("server");
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), common::actd(), 2);
    servers[0].accept_tls(&authority.server_flags("server"));
    common::start_all(&mut servers);
    servers.iter_mut().for_each(Server::kill);
    servers[0].add_flags(flags);
    servers[0].spawn();
    servers
}

/// gRPC clients send their calls to other members as long as they get no SETTINGS.
#[test]
#[ignore = "slow"]
fn the_handshake_of_grpc_waits_until_the_member_has_joined() {
    for has_http_port in [false, true] {
        let authority = Authority::generate();
        let [other_port] = common::free_ports();
        let flag = has_http_port.then(|| format!("--listen-client-http-urls=http://127.0.0.1:{other_port}"));
        let mut servers = restart_without_quorum(&authority, flag.as_slice());
        let http_port = if has_http_port { other_port } else { servers[0].client_port };
        eventually("metrics", || http_get(http_port, "/metrics"));

        let mut socket = TcpStream::connect(("127.0.0.1", servers[0].client_port)).unwrap();
        let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &frames::encode_frame(SETTINGS, 0, 0, b"")[..]].concat();
        socket.write_all(&preface).unwrap();
        assert!(http_get(http_port, "/dashboard").is_some() && http_get(http_port, "/livez").is_some());
        eventually("the member misses its quorum", || servers[0].log().contains("not serving clients yet: No quorum"));
        let mut frame_head = [0; 9];
        socket.set_nonblocking(true).unwrap();
        assert_eq!(socket.peek(&mut frame_head).map_err(|e| e.kind()), Err(ErrorKind::WouldBlock));

        servers[1].restart();
        socket.set_nonblocking(false).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.read_exact(&mut frame_head).expect("the same connection is served");
        assert_eq!(frame_head[3], SETTINGS);
    }
}

#[test]
#[ignore = "needs root or other programs"]
fn a_member_that_has_not_joined_answers_operators_with_tls() {
    let authority = Authority::generate();
    let servers = restart_without_quorum(&authority, &[]);
    eventually("metrics", || http_get(servers[0].client_port, "/metrics"));
    let (endpoint, ca) = (servers[0].tls_endpoint(), authority.file("ca", "crt"));
    for path in ["/livez", "/metrics", "/dashboard"] {
        // Like a browser, curl offers both versions of HTTP.
        let mut curl = Command::new(common::tool("curl"));
        curl.args(["-sSf", "--http2", "--max-time", "20", "--cacert"]).arg(&ca).arg(format!("{endpoint}{path}"));
        common::run_with_input(&mut curl, "").expect(path);
    }
    let flags = format!("--endpoints={endpoint} --cacert={} ", ca.display());
    eventually("doctor names the cause", || doctor(&servers[0], &flags).contains("No quorum"));
}

#[test]
#[ignore = "needs root or other programs"]
fn a_member_answers_during_a_long_import() {
    let (old, mut server) =
        (Server::start(common::actd(), &[]), Server::prepare_in(&std::env::temp_dir(), common::actd(), &[]));
    let (file, data_dir) = (old.dir().join("snapshot.db"), server.data_dir());
    assert!(run(&old, &format!("snapshot save {}", file.display())).status.success());
    assert!(
        run(&old, &format!("snapshot restore {} --data-dir={}", file.display(), data_dir.display())).status.success()
    );
    server.delay_calls(
        &common::tool("strace"),
        "pread64",
        &data_dir.join("member/snap/db"),
        std::time::Duration::from_secs(2),
    );
    server.spawn();
    let says = |(status, body): (u16, String)| status == 503 && body.contains("it is importing etcd's data");
    eventually("the reason", || http_response(server.client_port, "/readyz").is_some_and(says));
    assert_eq!(http_get(server.client_port, "/livez").as_deref(), Some("ok\n"));
}

#[test]
fn the_doctor_notices_endpoints_of_different_clusters() {
    let [a, b] = [(); 2].map(|()| Server::start(common::actd(), &[]));
    let text = doctor(&a, &format!("--endpoints={} ", b.endpoint()));
    let expected =
        format!("critical The endpoints belong to different clusters: another one answers at {}", b.endpoint());
    assert!(text.starts_with(&expected), "{text}");
    assert!(doctor(&a, &format!("--endpoints=localhost:{} ", a.client_port)).contains("No problems"));
}
