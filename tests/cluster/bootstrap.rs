//! Tests how members start: in a new cluster, in a running one, through a discovery service, or alone with existing
//! data. Also tests the calls between members. In some tests, the other member or the discovery service is etcd.
//!
//! Codes such as C-22 name rules of etcd's behaviour in `tests/data/reference/semantics.md`. `limits.md 17` is section
//! 17 of the file `limits.md` in the same directory.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use actd_client::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, LeaseGrantRequest,
    MemberAddRequest, MemberListRequest, PutRequest, RangeRequest, StatusRequest, auth_client::AuthClient,
};
use actd_replica::{
    peer::client::{Client as PeerClient, Error},
    wal::{self, Wal},
};
use actd_store::{
    cluster::{
        Refusal,
        bootstrap::{FIRST_TERM, InitialCluster},
    },
    request,
};
use common::{Client, Server, eventually, tls::Authority};
use tonic::transport::{Channel, Endpoint};

const TIMEOUT: Duration = Duration::from_secs(60);
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create the runtime")
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

async fn channel(port: u16) -> Channel {
    Endpoint::from_shared(url(port))
        .expect("the address is valid")
        .connect()
        .await
        .expect("the server accepts connections")
}

/// A starting member, which might never become ready. Dropping it kills the process.
struct StartingMember {
    child: Child,
    log: PathBuf,
    client_port: u16,
}

impl StartingMember {
    fn new(data: &Path, name: &str, peer_port: u16, flags: &[&str]) -> Self {
        let [port] = common::free_ports();
        let log = data.with_extension("log");
        let file = File::create(&log).expect("a log file");
        let child = Command::new(common::server_under_test())
            .arg(format!("--name={name}"))
            .arg(format!("--data-dir={}", data.display()))
            .args([format!("--listen-client-urls={}", url(port)), format!("--advertise-client-urls={}", url(port))])
            .arg(format!("--listen-peer-urls={}", url(peer_port)))
            .arg(format!("--initial-advertise-peer-urls={}", url(peer_port)))
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(file)
            .spawn()
            .expect("the server starts");
        Self { child, log, client_port: port }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the start fails. The log must then contain all `texts`.
    fn expect_failure(mut self, texts: &[&str]) {
        let status = eventually("the process ends", || {
            self.child.try_wait().expect("the child process exists").ok_or_else(|| self.log())
        });
        let log = self.log().replace("\\\"", "\"");
        assert_eq!(status.code(), Some(1), "{log}");
        for text in texts {
            assert!(log.contains(text), "{text:?} is missing in:\n{log}");
        }
    }

    fn wait_until_healthy(&mut self) {
        let port = self.client_port;
        let healthy = || common::http_get(port, "/health").is_some_and(|body| body.contains(r#""health":"true""#));
        self.wait_for("health", healthy);
    }

    async fn client(&self) -> Client {
        Client::from_channel(channel(self.client_port).await)
    }

    fn wait_for(&mut self, what: &str, condition: impl Fn() -> bool) {
        eventually(what, || {
            let ended = self.child.try_wait().expect("the child process exists");
            assert!(ended.is_none(), "the process has ended:\n{}", self.log());
            condition().then_some(()).ok_or_else(|| self.log())
        });
    }
}

impl Drop for StartingMember {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Reads the write-ahead log of a stopped member.
fn read_wal(data: &Path) -> wal::Recovered {
    Wal::open(wal::Options::new(data.join("member/wal"))).expect("the log opens").1
}

#[test]
fn all_initial_members_write_the_same_first_entries() {
    // Reference: semantics.md C-1, C-2, limits.md 17
    let dir = tempfile::tempdir().expect("create a directory");
    let ports: [u16; 3] = common::free_ports();
    let list = format!("a={},b={},c={}", url(ports[0]), url(ports[1]), url(ports[2]));
    let new_cluster = InitialCluster::parse(&list).expect("a list").new_cluster("t");
    for (name, port) in ["a", "b"].into_iter().zip(ports) {
        let data = dir.path().join(name);
        let flags = [format!("--initial-cluster={list}"), "--initial-cluster-token=t".to_owned()];
        let mut member = StartingMember::new(&data, name, port, &flags.each_ref().map(String::as_str));
        member.wait_for("store", || data.join("member/store/CURRENT").exists());
        drop(member);
        let log = read_wal(&data);
        assert_eq!(log.entries[..3], new_cluster.entries());
        assert_eq!(log.metadata.cluster_id, Some(new_cluster.cluster_id));
        assert_eq!(log.metadata.node_id, new_cluster.member_id(name));
    }
}

#[test]
fn force_new_cluster_removes_all_other_members() {
    // Reference: limits.md 17
    let dir = tempfile::tempdir().expect("create a directory");
    let data = dir.path().join("a");
    let ports: [u16; 3] = common::free_ports();
    let list = format!("a={},b={},c={}", url(ports[0]), url(ports[1]), url(ports[2]));
    let mut member = StartingMember::new(&data, "a", ports[0], &[&format!("--initial-cluster={list}")]);
    member.wait_for("store", || data.join("member/store/CURRENT").exists());
    drop(member);
    let new_cluster = InitialCluster::parse(&list).expect("a list").new_cluster("etcd-cluster");
    let id = new_cluster.member_id("a").expect("the list contains the member");

    let data_dir = format!("--data-dir={}", data.display());
    let list_members = async |server: &Server| {
        let mut client = Client::connect(server).await;
        let response = client.cluster.member_list(MemberListRequest { linearizable: true }).await.expect("a list");
        let response = response.into_inner();
        assert_eq!(response.header.expect("the response has a header").cluster_id, new_cluster.cluster_id);
        response.members.iter().map(|member| member.id).collect::<Vec<_>>()
    };
    let forced = Server::start(&common::server_under_test(), &[&data_dir, "--force-new-cluster"]);
    runtime().block_on(async {
        assert_eq!(list_members(&forced).await, [id]);
        let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        Client::connect(&forced).await.kv.put(put).await.expect("the put succeeds");
    });
    drop(forced);
    let restarted = Server::start(&common::server_under_test(), &[&data_dir]);
    runtime().block_on(async {
        assert_eq!(list_members(&restarted).await, [id]);
        let range = RangeRequest { key: "k".into(), ..Default::default() };
        let mut client = Client::connect(&restarted).await;
        let response = client.kv.range(range).await.expect("the range request succeeds").into_inner();
        assert_eq!(response.count, 1);
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn a_joining_member_gets_its_ids_from_the_running_cluster() {
    // Reference: files.md 9.1, limits.md 17
    let etcd = common::tool("etcd");
    let running = Server::start(&etcd, &[]);
    let dir = tempfile::tempdir().expect("create a directory");
    let [port, unused_port] = common::free_ports();
    let m1 = format!("m1={}", url(port));
    let both_members = format!("--initial-cluster=m0={},{m1}", url(running.peer_port));
    let existing = "--initial-cluster-state=existing";
    let start = |name: &str, flags: &[&str]| StartingMember::new(&dir.path().join(name), "m1", port, flags);

    start("a", &[&both_members, existing])
        .expect_failure(&["error validating peerURLs {ClusterID:", "]}: member count is unequal"]);
    start("b", &[&format!("--initial-cluster={m1}"), existing]).expect_failure(&[
        "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs",
    ]);
    let wrong_port = format!("--initial-cluster=m0={},{m1}", url(unused_port));
    start("c", &[&wrong_port, existing])
        .expect_failure(&["could not retrieve cluster information from the given URLs"]);
    start("d", &["--initial-cluster=m2=http://127.0.0.1:1", existing])
        .expect_failure(&[r#"couldn't find local name "m1" in the initial cluster configuration"#]);

    let (id, cluster_id) = runtime().block_on(async {
        let add = MemberAddRequest { peer_urls: vec![url(port)], is_learner: true };
        let added =
            Client::connect(&running).await.cluster.member_add(add).await.expect("an added member").into_inner();
        (added.member.expect("the member").id, added.header.expect("the response has a header").cluster_id)
    });
    start("e", &[&format!("--initial-cluster=m0={},m1={}", url(running.peer_port), url(unused_port)), existing])
        .expect_failure(&[
            &format!("PeerURLs: no match found for existing member ({id:x}, [{}])", url(port)),
            &format!("last resolver error (resolved urls: \"{}\" != \"", url(port)),
        ]);
    start("f", &[&both_members, existing, "--max-learners=0"])
        .expect_failure(&["membership: too many learner members in cluster"]);

    let data = dir.path().join("g");
    let mut member = StartingMember::new(&data, "m1", port, &[&both_members, existing]);
    member.wait_for("store", || data.join("member/store/CURRENT").exists());
    drop(member);
    let log = read_wal(&data);
    assert_eq!((log.metadata.node_id, log.metadata.cluster_id), (Some(id), Some(cluster_id)));
    // The leader may have sent its log before the kill. Entries that the member made up would all have the first term.
    assert!(log.entries.last().is_none_or(|entry| entry.term() > FIRST_TERM), "{:?}", log.entries);
}

#[test]
fn a_member_that_lost_its_data_does_not_start() {
    // Reference: limits.md 17
    let [port, other] = common::free_ports();
    let list = format!("m0={},m1={}", url(port), url(other));
    // The test simulates the other member, `m1`. In its member list, `m0` has a client URL, so `m0` was started before.
    // Now `m0` has no data, so the data was lost.
    let id = InitialCluster::parse(&list).expect("a list").new_cluster("etcd-cluster").member_id("m0");
    let body = format!(
        r#"[{{"id":{},"peerURLs":["{}"],"name":"m0","clientURLs":["http://c:1"]}}]"#,
        id.expect("the list contains the member"),
        url(port)
    );
    let listener = std::net::TcpListener::bind(("127.0.0.1", other)).expect("create the listener");
    let responder = std::thread::spawn(move || {
        use std::io::{Read, Write};
        let (mut socket, _) = listener.accept().expect("the server accepts connections");
        let mut request = [0; 1024];
        let read = socket.read(&mut request).expect("a request");
        assert!(request[..read].starts_with(b"GET /members HTTP/1.1\r\n"));
        let head = format!("HTTP/1.1 200 OK\r\nX-Etcd-Cluster-Id: 1\r\nContent-Length: {}\r\n\r\n", body.len());
        socket.write_all((head + &body).as_bytes()).expect("a response");
    });
    let dir = tempfile::tempdir().expect("create a directory");
    StartingMember::new(&dir.path().join("a"), "m0", port, &[&format!("--initial-cluster={list}")]).expect_failure(&[
        &format!("member {:x} has already been bootstrapped", id.expect("the list contains the member")),
    ]);
    responder.join().expect("the member has sent its request");
}

#[test]
#[ignore = "needs root or other programs"]
fn the_peer_client_understands_the_responses_of_etcd() {
    // Reference: files.md 7.6, http.md 4.3
    let etcd = common::tool("etcd");
    let server = Server::start(&etcd, &[]);
    let peer = url(server.peer_port);
    let version = server.version();
    let is_3_4 = version.starts_with("3.4.");
    runtime().block_on(async {
        let peer_client = PeerClient::default();
        let mut client = Client::connect(&server).await;
        let lease = client
            .lease
            .lease_grant(LeaseGrantRequest { ttl: 1000, id: 7 })
            .await
            .expect("the lease is granted")
            .into_inner();
        let put = PutRequest { key: "k".into(), value: "v".into(), lease: 7, ..Default::default() };
        client.kv.put(put).await.expect("the put succeeds");
        let cluster_id = lease.header.expect("the response has a header").cluster_id;

        let cluster = peer_client.members(&peer, SHORT_TIMEOUT).await.expect("list the members");
        let (id, members) = (cluster.cluster_id, cluster.members);
        assert_eq!(id, cluster_id);
        assert_eq!(
            (members.len(), members[0].name.as_str(), &members[0].peer_urls[..]),
            (1, "m0", &[peer.clone()][..])
        );

        let versions = peer_client.versions(&peer, SHORT_TIMEOUT).await.expect("read the versions");
        assert_eq!(versions.reported_release, version);
        assert!(version.starts_with(versions.cluster.trim_end_matches(".0")), "{versions:?}");

        assert_eq!(peer_client.renew_lease(&peer, 7, SHORT_TIMEOUT).await.expect("the renewal succeeds"), 1000);
        let lease_info = peer_client.lease_time_to_live(&peer, 7, true, SHORT_TIMEOUT).await.expect("the lease exists");
        assert_eq!((lease_info.granted_ttl, &lease_info.keys[..]), (1000, &["k".into()][..]));
        assert!((990..=1000).contains(&lease_info.ttl));
        let error = peer_client.renew_lease(&peer, 8, SHORT_TIMEOUT).await.unwrap_err();
        assert!(matches!(error, Error::Refused(request::Error::LeaseNotFound)), "{error}");
        let error = peer_client.lease_time_to_live(&peer, 8, false, SHORT_TIMEOUT).await.unwrap_err();
        assert!(matches!(error, Error::Refused(request::Error::LeaseNotFound)), "{error}");

        let hash =
            peer_client.hash_kv(&peer, cluster_id, 0, false, SHORT_TIMEOUT).await.expect("the hash is available");
        assert_eq!((hash.revision, hash.compact_revision), (2, -1));
        assert_ne!(hash.hash, 0);
        match peer_client.downgrade_enabled(&peer, SHORT_TIMEOUT).await {
            Ok(enabled) => assert!(!enabled && !is_3_4),
            Err(e) => assert!(is_3_4 && matches!(e, Error::Unsupported { .. }), "{e}"),
        }
        if is_3_4 {
            return; // etcd 3.4 responds to the following requests only after the client's timeout.
        }
        let future_revision_error = peer_client.hash_kv(&peer, cluster_id, 9, false, SHORT_TIMEOUT).await.unwrap_err();
        let text = "400 mvcc: required revision is a future revision";
        assert!(future_revision_error.to_string().ends_with(text), "{future_revision_error}");
        for (id, refusal) in [(5, Refusal::NotFound), (members[0].id, Refusal::NotLearner)] {
            let error = peer_client.promote(&peer, id, None, SHORT_TIMEOUT).await.unwrap_err();
            assert!(matches!(&error, Error::Refused(request::Error::Member(e)) if *e == refusal), "{error}");
        }
    });
}

#[test]
fn promotions_are_forwarded_with_the_token_of_the_client() {
    // Reference: semantics.md C-22
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a free port");
    let leader = url(listener.local_addr().expect("the address is valid").port());
    let responder = std::thread::spawn(move || {
        use std::io::{Read, Write};
        let mut heads = Vec::new();
        for _ in 0..2 {
            let (mut socket, _) = listener.accept().expect("the server accepts connections");
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                socket.read_exact(&mut byte).expect("a request");
                head.extend(byte);
            }
            socket.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n[]\n").expect("a response");
            heads.push(String::from_utf8(head).expect("the text is UTF-8").to_lowercase());
        }
        heads
    });
    runtime().block_on(async {
        let client = PeerClient::default();
        client.promote(&leader, 5, Some("abc.1"), SHORT_TIMEOUT).await.expect("a response");
        client.promote(&leader, 6, None, SHORT_TIMEOUT).await.expect("a response");
    });
    let heads = responder.join().expect("two requests");
    assert!(heads[0].starts_with("post /members/promote/5 http/1.1\r\n"), "{}", heads[0]);
    assert!(heads[0].contains("\r\nauthorization: abc.1\r\n"), "{}", heads[0]);
    assert!(!heads[1].contains("authorization"), "{}", heads[1]);
}

/// Test frameworks and scripts wait for certain lines in the log of etcd, so actd must log them, too.
#[test]
fn the_log_contains_the_lines_that_scripts_wait_for() {
    let flags = [
        "--bootstrap-defrag-threshold-megabytes=1000",
        "--snapshot-catchup-entries=1000",
        "--max-snapshots=3",
        "--v2-deprecation=gone",
    ];
    let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &flags);
    // With this variable, the server logs the `:authority` of each request.
    server.env = vec![("GODEBUG", "http2debug=2")];
    server.restart();
    let status = runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        client.maintenance.status(StatusRequest {}).await
    });
    status.expect("the status request succeeds");
    // The server logs this line a moment after it has become healthy.
    common::eventually("the last line of the start", || server.log().contains("serving client traffic"));
    let log = server.log();
    let authority = format!("header field \":authority\" = \"127.0.0.1:{}\"", server.client_port);
    assert!(log.lines().any(|line| line.ends_with(&authority)), "{log}");
    let texts = [
        "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8",
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input",
        r#""snapshot-catchup-entries":1000"#,
        "Skipping defragmentation",
        "became follower",
        "became leader",
        "ready to serve client requests",
        "serving client traffic",
    ];
    let mut callers = Vec::new();
    for text in texts {
        let line = log.lines().find(|line| line.contains(text)).unwrap_or_else(|| panic!("no {text:?} in {log}"));
        let line: serde_json::Value = serde_json::from_str(line).expect("the text is JSON");
        callers.push(line["caller"].as_str().expect("a caller").to_owned());
    }
    assert!(log.contains(r#""v2-deprecation":"write-only""#), "{log}");
    callers.sort();
    callers.dedup();
    assert_eq!(callers.len(), texts.len(), "two lines have the same caller: {callers:?}");
}

#[test]
fn a_start_that_fails_because_of_a_used_port_leaves_no_data() {
    let dir = tempfile::tempdir().expect("create a directory");
    let data = dir.path().join("a");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a free port");
    let used_port = listener.local_addr().expect("the address is valid").port();
    let [peer_port] = common::free_ports();
    // The failed start must leave no data, because the next start has a different member list.
    let cluster_flag = |port| format!("--initial-cluster=a={}", url(port));
    StartingMember::new(&data, "a", used_port, &[&cluster_flag(used_port)])
        .expect_failure(&["cannot listen on", "Address already in use"]);
    assert!(!data.exists());
    let client_flag = format!("--listen-client-urls={}", url(used_port));
    StartingMember::new(&data, "a", peer_port, &[&cluster_flag(peer_port), &client_flag])
        .expect_failure(&["cannot listen on"]);
    assert!(!data.exists());
    // The client URL and the peer URL use the same port.
    let client_flag = format!("--listen-client-urls={}", url(peer_port));
    let error_texts = ["cannot listen on", "Address already in use"];
    StartingMember::new(&data, "a", peer_port, &[&cluster_flag(peer_port), &client_flag]).expect_failure(&error_texts);
    assert!(!data.exists());
    let mut member = StartingMember::new(&data, "a", peer_port, &[&cluster_flag(peer_port)]);
    member.wait_until_healthy();
    assert!(data.exists());
}

/// Sends a POST request to the peer port and returns the status.
fn send_post(port: u16, path: &str, headers: &str, body: &[u8]) -> u16 {
    let length = body.len();
    let head =
        format!("POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n");
    send_request(port, &[head.as_bytes(), body].concat(), TIMEOUT).expect("a response").0
}

/// Sends a request and returns the status and text of the response, or `None` after the timeout.
fn send_request(port: u16, request: &[u8], timeout: Duration) -> Option<(u16, String)> {
    use std::io::{Read, Write};
    let mut socket = std::net::TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
    socket.set_read_timeout(Some(timeout)).expect("configure the socket");
    socket.write_all(request).expect("write to the socket");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).ok()?;
    let status = answer.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("the response has a status");
    Some((status, answer))
}

#[test]
fn a_member_that_waits_for_a_quorum_serves_metrics() {
    let dir = tempfile::tempdir().expect("create a directory");
    let [peer_port, other, metrics_port] = common::free_ports();
    let cluster_flag = format!("--initial-cluster=a={},b={}", url(peer_port), url(other));
    let metrics_flag = format!("--listen-metrics-urls={}", url(metrics_port));
    let mut member = StartingMember::new(&dir.path().join("a"), "a", peer_port, &[&cluster_flag, &metrics_flag]);
    member.wait_for("metrics", || common::http_get(metrics_port, "/metrics").is_some());
    let get = |path: &str| format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").into_bytes();
    let (status, health) = send_request(metrics_port, &get("/health"), TIMEOUT).expect("a response");
    assert!(status == 503 && health.contains("RAFT NO LEADER"), "{health}");
    assert_eq!(send_request(metrics_port, &get("/livez"), TIMEOUT).expect("a response").0, 200);
    // The client port also answers questions about the state. Other requests wait until there is a quorum.
    let (status, health) = send_request(member.client_port, &get("/health"), TIMEOUT).expect("a response");
    assert!(status == 503 && health.contains("RAFT NO LEADER"), "{health}");
    assert_eq!(send_request(member.client_port, &get("/version"), Duration::from_millis(200)), None);
}

#[test]
fn repeated_refusals_are_logged_once() {
    let dir = tempfile::tempdir().expect("create a directory");
    let [peer_port] = common::free_ports();
    let flag = format!("--initial-cluster=a={}", url(peer_port));
    let mut member = StartingMember::new(&dir.path().join("a"), "a", peer_port, &[&flag]);
    member.wait_until_healthy();
    let header = runtime().block_on(async {
        let status = member
            .client()
            .await
            .maintenance
            .status(StatusRequest {})
            .await
            .expect("the status request succeeds")
            .into_inner();
        status.header.expect("the response has a header")
    });
    let version_headers = "X-Server-Version: 3.7.1\r\nX-Min-Cluster-Version: 3.0.0\r\nX-Server-From: 5\r\n";
    let valid_headers = format!("{version_headers}X-Etcd-Cluster-ID: {:x}\r\n", header.cluster_id);
    for _ in 0..20 {
        assert_eq!(send_post(peer_port, "/raft", version_headers, b""), 412);
        assert_eq!(send_post(peer_port, "/raft", "", b""), 412);
        assert_eq!(send_post(peer_port, "/raft", &valid_headers, b""), 404);
    }
    for text in ["from another cluster", "with an incompatible version", "from an unknown sender"] {
        member.wait_for(text, || count_in_member_log(dir.path(), text) > 0);
        assert_eq!(count_in_member_log(dir.path(), text), 1, "{text}");
    }
    member.wait_until_healthy();
}

fn count_in_member_log(dir: &Path, text: &str) -> usize {
    std::fs::read_to_string(dir.join("a.log")).unwrap_or_default().matches(text).count()
}

#[test]
fn failed_calls_to_members_return_the_cause() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a free port");
    let unresponsive = url(listener.local_addr().expect("the address is valid").port());
    let call_error = |url: &str| {
        runtime().block_on(PeerClient::default().versions(url, Duration::from_millis(200))).unwrap_err().to_string()
    };
    assert_eq!(call_error(&unresponsive), format!("{unresponsive}: no response within 200ms"));
    let [closed] = common::free_ports();
    assert!(call_error(&url(closed)).contains("refused"));
    assert!(call_error(&url(closed).replace("http:", "https:")).contains("refused"));
}

// --- the discovery service

const SIZE_KEY: &str = "/_etcd/registry/tkn/_config/size";

/// Returns the flags for a member that finds the other ones through the discovery service at `endpoints`.
fn discovery_flags(endpoints: &str) -> [String; 2] {
    [format!("--discovery-endpoints={endpoints}"), "--discovery-token=tkn".to_owned()]
}

async fn put(client: &Client, key: &str, value: &str) {
    let put = PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
    client.kv.clone().put(put).await.expect("the put succeeds");
}

/// Checks that three members find each other through the discovery service `service`, that a fourth member is refused,
/// and that a member does not need the service for a restart.
fn check_start_through_discovery(service: Server) {
    let dir = tempfile::tempdir().expect("create a directory");
    let ports: [u16; 4] = common::free_ports();
    let [closed_port] = common::free_ports();
    runtime().block_on(async { put(&Client::connect(&service).await, SIZE_KEY, "3").await });
    // The list contains endpoints with and without a scheme. The port of the first endpoint is closed.
    let address = format!("127.0.0.1:{}", service.client_port);
    let flags = discovery_flags(&format!("127.0.0.1:{closed_port},http://{address},{address}"));
    let start = |name: &str, port: u16| {
        StartingMember::new(&dir.path().join(name), name, port, &flags.each_ref().map(String::as_str))
    };
    let mut members: Vec<StartingMember> =
        ["a", "b", "c"].into_iter().zip(ports).map(|(name, port)| start(name, port)).collect();
    for member in &mut members {
        member.wait_until_healthy();
    }
    start("d", ports[3]).expect_failure(&["failed to join discovery cluster (discovery: cluster is full)"]);
    drop(service);

    let list = format!("a={},b={},c={}", url(ports[0]), url(ports[1]), url(ports[2]));
    let new_cluster = InitialCluster::parse(&list).expect("a list").new_cluster("tkn");
    let check_members = async |client: Client| {
        let list = MemberListRequest { linearizable: true };
        let list = client.cluster.clone().member_list(list).await.expect("a list").into_inner();
        assert_eq!(list.header.expect("the response has a header").cluster_id, new_cluster.cluster_id);
        let found: Vec<_> = list.members.iter().map(|member| (member.id, member.name.as_str())).collect();
        let expected: Vec<_> = new_cluster.members.iter().map(|member| (member.id, member.name.as_str())).collect();
        assert_eq!(found, expected);
    };
    runtime().block_on(async {
        put(&members[0].client().await, "k", "v").await;
        let range = RangeRequest { key: "k".into(), ..Default::default() };
        let answer = members[2].client().await.kv.range(range).await.expect("the range request succeeds").into_inner();
        assert_eq!(answer.count, 1);
        check_members(members[1].client().await).await;
    });
    drop(members.remove(0));
    let mut restarted_member = start("a", ports[0]);
    restarted_member.wait_until_healthy();
    runtime().block_on(async { check_members(restarted_member.client().await).await });
}

#[test]
fn discovery_endpoints_with_and_without_tls_can_be_mixed() {
    let service = Server::start(&common::server_under_test(), &[]);
    runtime().block_on(async { put(&Client::connect(&service).await, SIZE_KEY, "1").await });
    let dir = tempfile::tempdir().expect("create a directory");
    let [port, closed] = common::free_ports();
    // With the scheme of the first endpoint, the second one would fail.
    let flags = discovery_flags(&format!("https://127.0.0.1:{closed},{}", service.endpoint()));
    let flags = [&flags[0], &flags[1], "--discovery-insecure-skip-tls-verify"];
    StartingMember::new(&dir.path().join("a"), "a", port, &flags).wait_until_healthy();
}

#[test]
fn members_find_each_other_through_a_discovery_service() {
    // Reference: limits.md 17
    check_start_through_discovery(Server::start(&common::server_under_test(), &[]));
}

#[test]
#[ignore = "needs root or other programs"]
fn members_find_each_other_through_etcd_as_discovery_service() {
    let etcd = common::tool("etcd");
    check_start_through_discovery(Server::start(&etcd, &[]));
}

#[test]
fn invalid_discovery_data_makes_the_start_fail() {
    // Reference: flags.md (Validation), limits.md 17
    let service = Server::start(&common::server_under_test(), &[]);
    let dir = tempfile::tempdir().expect("create a directory");
    let [port] = common::free_ports();
    let flags = discovery_flags(&service.endpoint());
    let run = |data: &str, extra_flags: &[&str]| {
        let flags: Vec<&str> = flags.iter().map(String::as_str).chain(extra_flags.iter().copied()).collect();
        StartingMember::new(&dir.path().join(data), "m", port, &flags)
    };
    let join_error = |reason: &str| format!("failed to join discovery cluster ({reason})");
    let write = |key: &str, value: &str| {
        runtime().block_on(async { put(&Client::connect(&service).await, key, value).await });
    };
    let register = |id: &str, value: &str| write(&format!("/_etcd/registry/tkn/members/{id}"), value);

    run("a", &[]).expect_failure(&[&join_error("discovery: size key not found")]);
    write(SIZE_KEY, "three");
    run("b", &[]).expect_failure(&[&join_error("discovery: size key is bad")]);
    run("c", &["--initial-cluster-state=existing"])
        .expect_failure(&["discovery URL should not be set when joining existing initial cluster"]);
    run("d", &["--discovery-cert=c", "--discovery-endpoints=127.0.0.1:1"])
        .expect_failure(&["TLS for the discovery service: a TLS certificate needs its key"]);

    write(SIZE_KEY, "2");
    register("1", "x=ftp://127.0.0.1:1");
    run("e", &[]).expect_failure(&[&join_error("discovery: invalid peer URL")]);
    // The failed start has registered the member `m`, and the next starts use this registration.
    register("1", &format!("x={}", url(port)));
    run("f", &[]).expect_failure(&[&format!("discovery cluster m={0},x={0} has duplicate url", url(port))]);
    register("1", "m=http://127.0.0.1:1");
    run("g", &[]).expect_failure(&["has the same name as this one"]);
    // The cluster has two members: `x` and `m`. The later registration of `y` is ignored.
    register("1", "x=http://127.0.0.1:1");
    register("2", "y=http://127.0.0.1:2");
    let mut member = run("h", &[]);
    member.wait_for("store", || dir.path().join("h/member/store/CURRENT").exists());
    drop(member);
    assert_eq!(read_wal(&dir.path().join("h")).entries.len(), 2);
}

#[test]
fn a_member_waits_for_the_discovery_service_and_the_other_members() {
    let mut service = Server::start(&common::server_under_test(), &[]);
    let dir = tempfile::tempdir().expect("create a directory");
    let [port] = common::free_ports();
    runtime().block_on(async { put(&Client::connect(&service).await, SIZE_KEY, "2").await });
    service.kill();
    let data = dir.path().join("a");
    let flags = discovery_flags(&service.endpoint());
    let mut member =
        StartingMember::new(&data, "a", port, &[&flags[0], &flags[1], "--discovery-request-timeout=200ms"]);
    let log = member.log.clone();
    let logged =
        |words: &str, times: usize| std::fs::read_to_string(&log).unwrap_or_default().matches(words).count() >= times;
    member.wait_for("the first attempt", || logged("cannot join through the discovery service", 1));
    service.restart();
    member.wait_for("the registration of the member", || logged("waiting for members to register", 1));
    // The member must continue to wait for registrations after a restart of the service.
    service.kill();
    service.restart();
    runtime().block_on(async {
        put(&Client::connect(&service).await, "/_etcd/registry/tkn/members/1", "b=http://127.0.0.1:1").await;
    });
    member.wait_for("store", || data.join("member/store/CURRENT").exists());
}

/// Configures the discovery service for a cluster of one member. Then enables authentication in the service, with the
/// user `root` and the password `secret`.
fn configure_discovery_with_password(service: &Server) {
    runtime().block_on(async {
        put(&Client::connect(service).await, SIZE_KEY, "1").await;
        let mut auth = AuthClient::new(channel(service.client_port).await);
        let user = AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
        auth.user_add(user).await.expect("create the user");
        auth.role_add(AuthRoleAddRequest { name: "root".into() }).await.expect("create the role");
        let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        auth.user_grant_role(grant).await.expect("the grant succeeds");
        auth.auth_enable(AuthEnableRequest {}).await.expect("authentication is enabled");
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn members_can_authenticate_to_the_discovery_service() {
    let etcd = common::tool("etcd");
    let service = Server::start(&etcd, &[]);
    configure_discovery_with_password(&service);
    let dir = tempfile::tempdir().expect("create a directory");
    let [port] = common::free_ports();
    let flags = discovery_flags(&service.endpoint());
    let run = |data: &str, user: &[&str]| {
        let flags: Vec<&str> = flags.iter().map(String::as_str).chain(user.iter().copied()).collect();
        StartingMember::new(&dir.path().join(data), "m", port, &flags)
    };
    run("a", &["--discovery-user=root:wrong"]).expect_failure(&[
        "failed to join discovery cluster (etcdserver: authentication failed, invalid user ID or password)",
    ]);
    run("b", &["--discovery-user=root", "--discovery-password=secret"]).wait_until_healthy();
}

/// Starts members through a discovery service that accepts only clients with a certificate and a password.
fn check_start_through_discovery_with_tls(service: &Path) {
    let authority = Authority::generate();
    for name in ["server", "member"] {
        authority.sign(name);
    }
    let [cert, key] = authority.server_flags("server");
    let service = Server::start_with_tls(service, &[cert, key, authority.trust_flag()]);
    configure_discovery_with_password(&service);
    let dir = tempfile::tempdir().expect("create a directory");
    let [port] = common::free_ports();
    let flag = |flag: &str, authority: &Authority, name: &str, extension: &str| {
        format!("--discovery-{flag}={}", authority.file(name, extension).display())
    };
    let cert = [flag("cert", &authority, "member", "crt"), flag("key", &authority, "member", "key")];
    let run = |data: &str, endpoint: &str, tls: &[String]| {
        let service_flags = [format!("--discovery-endpoints={endpoint}"), "--discovery-user=root:secret".into()];
        let flags = [&service_flags[..], &["--discovery-token=tkn".into()], tls].concat();
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        StartingMember::new(&dir.path().join(data), "m", port, &flags)
    };
    let address = format!("127.0.0.1:{}", service.client_port);
    let (url, ca_flag) = (format!("https://{address}"), flag("cacert", &authority, "ca", "crt"));

    let reason = format!("cannot connect to {address}: tls: certificate signed by unknown authority");
    run("a", &url, &cert).expect_failure(&[&format!("(context deadline exceeded: {reason})")]);
    // The service closes connections of clients without a certificate. The member does not always receive the reason.
    run("b", &url, std::slice::from_ref(&ca_flag))
        .expect_failure(&["failed to join discovery cluster (context deadline exceeded: "]);
    // If the endpoint has no scheme, the certificate files enable TLS.
    run("c", &address, &[&cert[..], &[ca_flag]].concat()).wait_until_healthy();
    let insecure_flag = "--discovery-insecure-skip-tls-verify".to_owned();
    run("d", &url, &[&cert[..], &[insecure_flag]].concat()).wait_until_healthy();
}

#[test]
fn a_discovery_service_can_require_certificates() {
    check_start_through_discovery_with_tls(&common::server_under_test());
}

#[test]
#[ignore = "needs root or other programs"]
fn etcd_as_discovery_service_can_require_certificates() {
    let etcd = common::tool("etcd");
    check_start_through_discovery_with_tls(&etcd);
}
