//! Tests TLS on the client port and between members, with certificates that each test generates, and with the real
//! etcdctl.

use std::{path::Path, process::Command};

use actd_client::pb::etcdserverpb::{PutRequest, RangeRequest};
use common::{Client, Server, tls::Authority};
use http_body_util::BodyExt;
use hyper_util::rt::TokioExecutor;
use tonic::codegen::Service;

/// Runs etcdctl over TLS. Returns its output, or its error.
fn etcdctl(etcdctl: &Path, server: &Server, tls_flags: &[String], command: &str) -> Result<String, String> {
    let output = Command::new(etcdctl)
        .env("ETCDCTL_API", "3")
        .arg(format!("--endpoints=https://127.0.0.1:{}", server.client_port))
        .args(["--dial-timeout=5s", "--command-timeout=5s"])
        .args(tls_flags)
        .args(command.split(' '))
        .output()
        .expect("etcdctl starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[test]
#[ignore = "needs root or other programs"]
fn one_port_serves_clients_with_and_without_tls() {
    let ctl = common::tool("etcdctl");
    let authority = Authority::generate();
    authority.sign("server");
    let server = Server::start_with_tls(&common::server_under_test(), &authority.server_flags("server"));
    let trusted = [format!("--cacert={}", authority.file("ca", "crt").display())];
    assert_eq!(etcdctl(&ctl, &server, &trusted, "put a 1").as_deref(), Ok("OK"));
    assert_eq!(etcdctl(&ctl, &server, &trusted, "get a --print-value-only").as_deref(), Ok("1"));
    let untrusted = [format!("--cacert={}", Authority::generate().file("ca", "crt").display())];
    assert!(etcdctl(&ctl, &server, &untrusted, "get a").is_err(), "the client trusts a different authority");
    // This client uses the same port without TLS.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let found = runtime.block_on(async {
        let range = RangeRequest { key: "a".into(), ..Default::default() };
        Client::connect(&server).await.kv.range(range).await.unwrap().into_inner()
    });
    assert_eq!(found.count, 1);
}

/// With TLS, clients such as curl use HTTP/2 for all requests.
#[test]
fn http_endpoints_are_served_over_http2_with_tls() {
    let authority = Authority::generate();
    authority.sign("server");
    let server = Server::start_with_tls(&common::server_under_test(), &authority.server_flags("server"));
    let url: http::Uri = format!("https://127.0.0.1:{}/version", server.client_port).parse().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (status, body) = runtime.block_on(async {
        let socket = authority.connector().call(url.clone()).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), socket).await.unwrap();
        tokio::spawn(connection);
        let request = http::Request::get(url).body(http_body_util::Empty::<bytes::Bytes>::new()).unwrap();
        let response = sender.send_request(request).await.unwrap();
        (response.status(), response.into_body().collect().await.unwrap().to_bytes())
    });
    assert_eq!(status, http::StatusCode::OK);
    assert!(body.starts_with(b"{\"etcdserver\":"), "{body:?}");
}

#[test]
#[ignore = "needs root or other programs"]
fn clients_are_identified_by_their_certificate() {
    let ctl = common::tool("etcdctl");
    let authority = Authority::generate();
    for name in ["server", "root", "alice"] {
        authority.sign(name);
    }
    let flags =
        [&authority.server_flags("server")[..], &[authority.trust_flag(), "--client-cert-auth".to_owned()]].concat();
    let server = Server::start_with_tls(&common::server_under_test(), &flags);
    let run = |name: &str, command: &str| {
        let mut tls_flags = vec![format!("--cacert={}", authority.file("ca", "crt").display())];
        if !name.is_empty() {
            tls_flags.push(format!("--cert={}", authority.file(name, "crt").display()));
            tls_flags.push(format!("--key={}", authority.file(name, "key").display()));
        }
        etcdctl(&ctl, &server, &tls_flags, command)
    };
    assert!(run("", "get a").is_err(), "a client without a certificate must be refused");
    common::eventually("the rejection is logged", || server.log().contains("rejected connection on client endpoint"));
    for command in ["user add root --no-password", "user grant-role root root", "user add alice --no-password"] {
        run("root", command).unwrap_or_else(|e| panic!("{command}: {e}"));
    }
    run("root", "auth enable").expect("authentication is enabled");
    assert_eq!(run("root", "put a 1").as_deref(), Ok("OK"));
    assert!(run("alice", "put a 2").unwrap_err().contains("permission denied"));

    // Calls that come from a gateway must not have the rights of the gateway's certificate.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let endpoint = tonic::transport::Endpoint::from_shared(server.tls_endpoint()).unwrap();
        let channel = endpoint.connect_with_connector(authority.connector_as("root")).await.expect("a connection");
        let mut request = tonic::Request::new(RangeRequest { key: "a".into(), ..Default::default() });
        let mut kv = actd_client::pb::etcdserverpb::kv_client::KvClient::new(channel);
        kv.range(tonic::Request::new(request.get_ref().clone())).await.expect("root may read");
        request.metadata_mut().insert("grpcgateway-accept", "*/*".parse().unwrap());
        let refusal = kv.range(request).await.expect_err("the call has no user");
        assert_eq!(refusal.message(), "etcdserver: user name is empty");

        // The JSON gateway of the server refuses clients whose certificate contains a user name.
        let url: http::Uri = format!("{}/v3/kv/range", server.tls_endpoint()).parse().unwrap();
        let socket = authority.connector_as("root").call(url.clone()).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), socket).await.unwrap();
        tokio::spawn(connection);
        let request = http::Request::post(url).body(http_body_util::Full::new(bytes::Bytes::from("{}"))).unwrap();
        let response = sender.send_request(request).await.unwrap();
        assert_eq!(response.status(), http::StatusCode::BAD_REQUEST);
    });
}

#[test]
fn members_connect_to_each_other_over_tls() {
    let mut members: Vec<Server> =
        (0..3).map(|_| Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[])).collect();
    let url = |server: &Server| format!("https://127.0.0.1:{}", server.peer_port);
    let cluster: Vec<String> = members.iter().enumerate().map(|(i, m)| format!("m{i}={}", url(m))).collect();
    for (i, member) in members.iter_mut().enumerate() {
        let url = url(member);
        member.add_flags(&[
            format!("--name=m{i}"),
            format!("--listen-peer-urls={url}"),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster={}", cluster.join(",")),
            "--peer-auto-tls".to_owned(),
        ]);
    }
    std::thread::scope(|scope| {
        for member in &mut members {
            scope.spawn(|| member.restart());
        }
    });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        for (i, member) in members.iter().enumerate() {
            let put = PutRequest { key: "k".into(), value: i.to_string().into(), ..Default::default() };
            Client::connect(member).await.kv.put(put).await.expect("a quorum is connected");
        }
        let range = RangeRequest { key: "k".into(), ..Default::default() };
        let found = Client::connect(&members[0]).await.kv.range(range).await.expect("a linearizable read").into_inner();
        let record: actd_client::pb::record::KeyValue = prost::Message::decode(found.kvs[0].0.clone()).unwrap();
        assert_eq!((record.version, &record.value[..]), (3, &b"2"[..]));
    });
    // A request without TLS gets no response from the peer port.
    let response = common::http_get(members[0].peer_port, "/version");
    assert_eq!(response, None);
}

/// A named pipe stands for a file system that hangs. The server reads the file once a minute, to see when it expires.
#[test]
#[ignore = "slow"]
fn a_read_of_a_certificate_that_hangs_does_not_hold_up_the_stop() {
    use rustix::fs::{CWD, FileType, Mode, OFlags};
    let authority = Authority::generate();
    let file = authority.file("ca", "crt");
    let mut server = Server::start(common::actd(), &[&format!("--trusted-ca-file={}", file.display())]);
    std::fs::remove_file(&file).unwrap();
    rustix::fs::mknodat(CWD, &file, FileType::Fifo, Mode::RWXU, 0).unwrap();
    let open_for_writing = || rustix::fs::open(&file, OFlags::WRONLY | OFlags::NONBLOCK, Mode::empty());
    let _silent_writer = common::eventually("the server reads the file", open_for_writing);
    server.terminate();
    assert!(!server.log().contains("thread is not responding"), "{}", server.stderr_tail());
}
