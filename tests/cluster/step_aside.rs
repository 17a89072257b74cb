//! A member that cannot serve because of its disk sends its clients away, and still lets operators in.

use std::{
    io::{Read, Write},
    net::TcpStream,
    process::Command,
    time::Duration,
};

use actd_client::{Options, Session, pb::etcdserverpb::WatchCreateRequest};
use common::{
    Client, Server,
    calls::{TIMEOUT, WatchStream, put, refusal},
    disk::SmallFileSystem,
    eventually, eventually_async, http_response,
    tls::Authority,
};
use tokio::time::timeout;
use tonic::Code;

use crate::support::{doctor, get_json, run, run_successfully};

const ASIDE: &str = "this member has stepped aside";

/// Returns three members that accept clients with and without TLS.
fn prepare() -> (Vec<Server>, Authority) {
    let authority = Authority::generate();
    authority.sign("server");
    let mut members = common::prepare_cluster_in(&std::env::temp_dir(), common::actd(), 3);
    for member in &mut members {
        member.accept_tls(&authority.server_flags("server"));
        member.add_flags(&["--enable-v2"]);
    }
    (members, authority)
}

fn is_aside(member: &Server) -> bool {
    String::from_utf8_lossy(&run(member, "endpoint status").stderr).contains(ASIDE)
}

fn send_http(member: &Server, method_and_path: &str, body: &str) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", member.client_port)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let head = format!("Host: localhost\r\nConnection: close\r\nContent-Length: {}", body.len());
    write!(socket, "{method_and_path} HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
    socket
}

fn response(mut socket: TcpStream) -> String {
    let mut text = String::new();
    socket.read_to_string(&mut text).expect("the response ends");
    text
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_stall_beyond_the_limit_moves_clients_until_the_member_has_caught_up() {
    let (mut members, authority) = prepare();
    common::start_all(&mut members);
    let sick = eventually("a follower", || members.iter().find(|m| m.metric("etcd_server_is_leader") == Some(0.0)));
    let mut options = Options::from(members.iter().map(Server::tls_endpoint));
    options.tls = Some(authority.client_connector().for_grpc());
    let everywhere = actd_client::Client::new(options).unwrap();
    let mut watches = Vec::new();
    for _ in &members {
        watches.push(everywhere.watch("k").await.unwrap());
    }
    let session = Session::new(&everywhere, Duration::from_secs(10)).await.unwrap();
    let mut only_there = Client::connect(sick).await;
    let mut stream = WatchStream::with_watcher(&only_there, WatchCreateRequest::from("k")).await;
    let gateway_watch = send_http(sick, "POST /v3/watch", r#"{"create_request":{"key":"aw=="}}"#);
    let v2_watch = send_http(sick, "GET /v2/keys/k?wait=true", "");

    run_successfully(sick, "limit actor wal unsynced_bytes=0");
    run_successfully(sick, "limit actor wal state=paused");
    let (code, text) = refusal(only_there.put(put("k", "0")).await);
    assert!(
        code == Code::Unavailable && (text.contains("may still take effect") || text.contains("timed out")),
        "{text}"
    );
    let (code, text) = refusal(stream.message().await);
    assert!(code == Code::Unavailable && text.contains(ASIDE), "{text}");
    assert!(response(gateway_watch).contains(ASIDE));
    assert!(response(v2_watch).ends_with("0\r\n\r\n"));
    for value in 0..10 {
        if value > 0 {
            everywhere.put("k", value.to_string()).await.unwrap();
        }
        for watch in &mut watches {
            let event = timeout(TIMEOUT, watch.try_next()).await.unwrap().unwrap().unwrap();
            assert_eq!(event.value.unwrap().value, value.to_string());
        }
    }

    assert!(is_aside(sick));
    let status = |path| http_response(sick.client_port, path).unwrap().0;
    assert_eq!(["/readyz", "/v2/keys/k", "/livez", "/dashboard", "/metrics"].map(status), [503, 503, 200, 200, 200]);
    assert!(response(send_http(sick, "POST /v3/kv/range", r#"{"key":"aw=="}"#)).starts_with("HTTP/1.1 503"));
    assert!(response(send_http(sick, "POST /v3/maintenance/status", "{}")).starts_with("HTTP/1.1 200"));
    eventually("doctor names it", || doctor(sick, "").contains("A member is sending its clients to other members"));

    run_successfully(sick, "limit actor wal state=running");
    eventually_async(async || only_there.put(put("k", "back")).await).await;
    session.close().await.expect("the lease still exists");
}

#[test]
#[ignore = "needs root or other programs"]
fn a_full_leader_steps_aside_without_the_monitor_and_only_while_the_others_serve() {
    let disk = SmallFileSystem::new(1_000);
    let (mut members, authority) = prepare();
    let data_dir = format!("--data-dir={}/data", disk.0.path().display());
    members[0].add_flags(&[&data_dir, "--disk-reserve-bytes=400000000"]);
    common::start_all(&mut members);
    let leads = |member: &Server| member.metric("etcd_server_is_leader") == Some(1.0);
    let id = get_json(&members[0], "/actors")["member"]["id"].as_str().unwrap().to_owned();
    let leader = eventually("a leader", || members.iter().find(|member| leads(member)));
    run_successfully(leader, &format!("move-leader {id}"));
    members.iter().for_each(|member| _ = run_successfully(member, "limit actor monitor state=paused"));
    eventually("doctor names the pause", || {
        doctor(&members[0], "").contains(", so other problems are not being detected")
    });

    disk.grow(400);
    eventually("it steps aside", || is_aside(&members[0]));
    assert!(!leads(&members[0]));
    // curl offers both versions of HTTP.
    let mut curl = Command::new(common::tool("curl"));
    curl.args(["-sSf", "--http2", "--cacert"]).arg(authority.file("ca", "crt"));
    assert_eq!(common::run_with_input(curl.arg(members[0].tls_endpoint() + "/livez"), "").unwrap(), "ok\n");
    let accepts_clients = |member: &Server| run(member, "endpoint status").status.success();
    run_successfully(&members[0], "limit actor guard step_aside=false --member=n0");
    eventually("the knob lets clients in", || accepts_clients(&members[0]));
    run_successfully(&members[0], "limit actor guard default --member=n0");
    eventually("it steps aside again", || is_aside(&members[0]));
    members[1].kill();
    eventually("it accepts clients without evidence", || accepts_clients(&members[0]));
    members[1].restart();
    eventually("it steps aside a third time", || is_aside(&members[0]));
    disk.grow(1_000);
    eventually("it serves again", || run(&members[0], "put a 1").status.success());
}
