//! Tests the TCP gateway and the gRPC proxy as separate processes in front of running servers.

use std::{
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use actd_client::{
    Client, Mutex, Options, Session, Watch,
    pb::{
        etcdserverpb::{
            AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, LeaseGrantRequest,
            LeaseKeepAliveRequest, MemberListRequest, RangeRequest, WatchCreateRequest, kv_client::KvClient,
        },
        v3lockpb::LockRequest,
    },
};
use common::{Server, eventually, eventually_async, free_ports, http_get, start_cluster};
use tonic::{Code, transport::Endpoint};

use crate::support::{run_successfully, wait_for_proposals, with_actd_and_etcd};

const TIMEOUT: Duration = Duration::from_secs(20);

pub struct Proxy {
    pub child: Child,
    pub port: u16,
}

impl Proxy {
    /// Starts `actd gateway` or `actd grpc-proxy`, and waits until it accepts connections.
    pub fn start(kind: &str, servers: &[Server], flags: &[&str]) -> Self {
        let [port] = free_ports();
        let endpoints: Vec<String> = servers.iter().map(Server::endpoint).collect();
        let mut command = Command::new(common::actd());
        command.args([kind, "start", &format!("--listen-addr=127.0.0.1:{port}")]);
        command.arg(format!("--endpoints={}", endpoints.join(","))).args(flags).stderr(Stdio::null());
        let mut child = command.spawn().expect("start the proxy");
        eventually("the proxy listens", || {
            assert!(child.try_wait().expect("the process exists").is_none(), "the proxy has ended");
            std::net::TcpStream::connect(("127.0.0.1", port))
        });
        Self { child, port }
    }

    fn client(&self) -> Client {
        let client = Client::new([format!("127.0.0.1:{}", self.port)]).expect("the address is valid");
        client.with_timeout(Some(TIMEOUT))
    }

    fn metric(&self, name: &str) -> u64 {
        let text = http_get(self.port, "/proxy/metrics").expect("the metrics of the proxy");
        let value = text.lines().find_map(|line| line.strip_prefix(&format!("etcd_grpc_proxy_{name} ")));
        value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("{name}: {text}"))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

async fn get(client: &Client, key: &str, serializable: bool) -> String {
    let found = client.get(RangeRequest { serializable, ..key.into() }).await.expect("a read");
    found.unwrap_or_default().as_str().expect("a text").to_owned()
}

async fn next_value(watch: &mut Watch) -> String {
    let change = tokio::time::timeout(TIMEOUT, watch.try_next()).await.expect("a change").expect("the watch goes on");
    change.and_then(|change| change.value).expect("a value").as_str().expect("a text").to_owned()
}

#[tokio::test]
async fn reads_are_cached_until_a_write_through_the_proxy() {
    let server = [Server::start(&common::server_under_test(), &[])];
    let direct = Client::new([server[0].endpoint()]).expect("the address is valid");
    let proxy = Proxy::start("grpc-proxy", &server, &[]);
    let client = proxy.client();
    client.put("k", "1").await.expect("a write");
    assert_eq!(get(&client, "k", true).await, "1");
    assert_eq!(get(&client, "k", true).await, "1");
    assert_eq!((proxy.metric("cache_hits_total"), proxy.metric("cache_misses_total")), (1, 1));
    direct.put("k", "2").await.expect("a write");
    assert_eq!(get(&client, "k", true).await, "1", "the cache does not see writes that bypass the proxy");
    assert_eq!(get(&client, "k", false).await, "2");
    assert_eq!(get(&client, "k", true).await, "2", "the linearizable read must have updated the cache");
    client.put("k", "3").await.expect("a write");
    assert_eq!(get(&client, "k", true).await, "3");
    let count_lock_keys = async || client.list(RangeRequest::prefix("l/").serializable()).await.expect("a read").len();
    assert_eq!(count_lock_keys().await, 0);
    client.lock(LockRequest { name: "l".into(), lease: 0 }).await.expect("the lock");
    assert_eq!(count_lock_keys().await, 1, "the lock service has created a key");
    let members = client.member_list(MemberListRequest::default()).await.expect("a list").members;
    // The default of `--advertise-client-url`: clients see the proxy instead of the members behind it.
    assert_eq!(members[0].client_urls, ["127.0.0.1:23790"]);
    for path in ["/health", "/proxy/health"] {
        assert_eq!(http_get(proxy.port, path).as_deref(), Some(r#"{"health":"true","reason":""}"#), "{path}");
    }
    assert!(http_get(proxy.port, "/metrics").expect("metrics of the server").contains("etcd_server_has_leader 1"));
}

#[tokio::test]
async fn a_trusted_proxy_names_its_clients_and_they_cannot_choose_the_name() {
    let server = [Server::start(&common::server_under_test(), &["--trusted-proxies=127.0.0.1"])];
    let proxy = Proxy::start("grpc-proxy", &server, &[]);
    for port in [proxy.port, server[0].client_port] {
        let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}")).expect("the address is valid");
        let channel = endpoint.local_address(Some(crate::support::OTHER_ADDRESS.into())).connect().await;
        let mut request = tonic::Request::new(common::calls::put("/a", ""));
        request.metadata_mut().insert("x-forwarded-for", "10.0.0.1".parse().expect("a text"));
        KvClient::new(channel.expect("a connection")).put(request).await.expect("a write");
    }
    assert_eq!(crate::support::authors(&server[0], "/a"), ["127.0.0.2", "127.0.0.2"]);
}

/// Otherwise a client could bypass a rule in front of the proxy that denies the path of a method.
#[tokio::test]
async fn the_proxy_runs_a_method_only_at_its_exact_path() {
    let server = [Server::start(&common::server_under_test(), &[])];
    let proxy = Proxy::start("grpc-proxy", &server, &[]);
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", proxy.port)).expect("the address is valid");
    let mut grpc = tonic::client::Grpc::new(endpoint.connect().await.expect("a connection"));
    for (path, expected) in [("/etcdserverpb.KV/x/Put", Err(Code::Unimplemented)), ("/etcdserverpb.KV/Put", Ok(()))] {
        grpc.ready().await.expect("the connection works");
        let put = tonic::Request::new(b"\x0a\x01k"[..].into());
        let result = grpc.unary(put, path.parse().expect("a path"), common::raw::RawCodec).await;
        assert_eq!(result.map(drop).map_err(|status| status.code()), expected, "{path}");
    }
}

#[tokio::test]
async fn the_proxy_serves_no_web_pages_and_changes_no_limits() {
    let server = [Server::start(&common::server_under_test(), &[])];
    let proxy = Proxy::start("grpc-proxy", &server, &[]);
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", proxy.port)).expect("the address is valid");
    let mut kv = KvClient::new(endpoint.connect().await.expect("a connection"));
    let mut read = tonic::Request::new(RangeRequest { key: "k".into(), ..Default::default() });
    read.metadata_mut().insert("origin", "http://evil.example".parse().expect("plain text"));
    let refused = kv.range(read).await.expect_err("a call of a web page");
    assert!(refused.message().contains("403 Forbidden"), "{refused:?}");
    // The proxy runs on the same machine as the server, so all its clients would look local.
    assert_eq!(http_get(proxy.port, "/actors"), None);
}

with_actd_and_etcd!(clients_share_watches, flavor = "multi_thread", worker_threads = 2);

/// Also tests the proxy in front of etcd, because etcd 3.4 reports progress before it has sent older events.
async fn clients_share_watches(program: &Path) {
    check_shared_watches(&[Server::start(program, &[])]).await;
}

async fn check_shared_watches(server: &[Server; 1]) {
    let proxy = Proxy::start("grpc-proxy", server, &[]);
    let client = proxy.client();
    let old_revision = client.put("k", "old").await.expect("a write");
    let open = async |start_revision| {
        let create = WatchCreateRequest::from("k").from_revision(start_revision);
        proxy.client().watch(create).await.expect("the watch begins")
    };
    let mut live_watches = [open(0).await, open(0).await, open(0).await];
    let mut history_watch = open(old_revision).await;
    assert_eq!(next_value(&mut history_watch).await, "old");
    for value in ["1", "2"] {
        client.put("k", value).await.expect("a write");
        for watch in live_watches.iter_mut().chain([&mut history_watch]) {
            assert_eq!(next_value(watch).await, value);
        }
    }
    // The watcher that started with older events has caught up, and now shares the watch of the others.
    let watchers = || server[0].metric("etcd_debugging_mvcc_watcher_total");
    eventually("the cluster has only one watcher", || watchers() == Some(1.0));
    assert_eq!(proxy.metric("watchers_coalescing_total"), 3);
    assert!(proxy.metric("events_coalescing_total") >= 4);
    drop((live_watches, history_watch));
    eventually("the watch ends with its last client", || watchers() == Some(0.0));
}

#[tokio::test]
async fn leases_and_locks_work_in_the_namespace_of_a_proxy() {
    let server = [Server::start(&common::server_under_test(), &[])];
    let direct = Client::new([server[0].endpoint()]).expect("the address is valid");
    let flags =
        ["--namespace=team/", "--resolver-prefix=proxies", "--resolver-ttl=5", "--advertise-client-url=proxy:1"];
    let proxy = Proxy::start("grpc-proxy", &server, &flags);
    let client = proxy.client();
    let session = Session::new(&client, Duration::from_secs(4)).await.expect("a session");
    let mut mutex = Mutex::new(&session, "lock");
    mutex.lock().await.expect("the lock");
    assert_eq!(direct.list(RangeRequest::prefix("team/lock/")).await.expect("a read").len(), 1);
    // Waits longer than the TTL of the session's lease. The lease survives only if the proxy forwards its renewals.
    let expired = tokio::time::timeout(Duration::from_secs(6), session.expired()).await;
    assert!(expired.is_err(), "the renewals do not arrive");
    let lease = client.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.expect("a lease").id;
    assert_eq!(client.lease_keep_alive_once(lease).await.expect("a renewal").ttl, 60);
    assert!(client.lease_keep_alive_once(12345).await.is_err(), "there is no such lease");
    eventually_async(async || {
        let members = client.member_list(MemberListRequest::default()).await.expect("a list").members;
        let is_registered = members.len() == 1 && members[0].client_urls == ["proxy:1"] && !members[0].name.is_empty();
        is_registered.then_some(()).ok_or(members)
    })
    .await;
    assert!(!get(&direct, "team/proxies/proxy:1", false).await.is_empty());
}

#[tokio::test]
async fn the_proxy_refuses_clients_without_permission() {
    let server = [Server::start(&common::server_under_test(), &[])];
    let [metrics_port] = free_ports();
    let proxy = Proxy::start("grpc-proxy", &server, &[&format!("--metrics-addr=http://127.0.0.1:{metrics_port}")]);
    let client = proxy.client();
    client.put("secret", "x").await.expect("a write");
    assert_eq!(get(&client, "secret", true).await, "x");
    // Clients need no certificate on the metrics port, so this port must not give access to the keys.
    assert!(http_get(metrics_port, "/proxy/metrics").is_some());
    let other = Client::new([format!("127.0.0.1:{metrics_port}")]).expect("the address is valid");
    assert!(other.with_timeout(Some(Duration::from_secs(1))).get("secret").await.is_err());

    let root = AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    client.user_add(root).await.expect("a user");
    client.role_add(AuthRoleAddRequest { name: "root".into() }).await.expect("a role");
    let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    client.user_grant_role(grant).await.expect("the role is granted");
    client.auth_enable(AuthEnableRequest {}).await.expect("authentication is enabled");
    let refused = client.get(RangeRequest::from("secret").serializable()).await.expect_err("nobody has logged in");
    assert_eq!(refused.message(), "etcdserver: user name is empty");
    // The proxy returns the error for a wrong token, and does not retry the renewal.
    let wrong = client.with_token(Some("wrong.1".parse().expect("plain text")));
    let refused = tokio::time::timeout(TIMEOUT, wrong.lease_keep_alive_once(1)).await.expect("an answer");
    assert!(refused.is_err());
    let mut options = Options::from([format!("127.0.0.1:{}", proxy.port)]);
    options.user = Some(("root".to_owned(), "secret".to_owned()));
    assert_eq!(get(&Client::new(options).expect("the address is valid"), "secret", true).await, "x");
}

#[tokio::test]
async fn the_gateway_goes_on_when_a_member_dies() {
    let mut servers = start_cluster(&common::server_under_test(), 3);
    let gateway = Proxy::start("gateway", &servers, &[]);
    gateway.client().put("k", "v").await.expect("a write");
    servers[0].kill();
    for _ in 0..6 {
        // Each client opens a new connection.
        assert_eq!(get(&gateway.client(), "k", false).await, "v");
    }
}

#[test]
fn invalid_proxy_arguments_are_explained() {
    for (args, text) in [
        (&["gateway", "start", "--endpoints=foo"][..], "error parsing endpoint \"foo\"\n"),
        (
            &["gateway", "start", "--endpoints=127.0.0.1:12379", "--listen-addr=127.0.0.1:12379"],
            "SRV or endpoint (127.0.0.1:12379->127.0.0.1:12379) should not resolve to the gateway listen addr (127.0.0.1:12379)\n",
        ),
        (&["grpc-proxy", "start", "--resolver-prefix=p"], "invalid resolver-ttl 0\n"),
    ] {
        let output = Command::new(common::actd()).args(args).output().expect("run the program");
        assert_eq!((output.status.code(), &*String::from_utf8_lossy(&output.stdout)), (Some(1), text), "{args:?}");
    }
}

#[tokio::test]
async fn a_renewal_is_not_answered_by_one_that_began_earlier() {
    let server = [Server::start(common::actd(), &[])];
    let proxy = Proxy::start("grpc-proxy", &server, &[]);
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{}", proxy.port)).expect("the address is valid");
    let mut client = common::Client::from_channel(endpoint.connect_lazy());
    let requests = tokio_stream::iter([LeaseKeepAliveRequest { id: client.grant(60).await }; 2]);
    let mut responses = client.lease.lease_keep_alive(requests).await.expect("a stream").into_inner();
    while responses.message().await.expect("a renewal").is_some() {}
    assert_eq!(server[0].metric("etcd_debugging_lease_renewed_total"), Some(2.0));
}

#[tokio::test]
async fn a_write_is_canceled_when_its_client_gives_up() {
    let server = [Server::start(common::actd(), &["--election-timeout=20000"])];
    let proxy = Proxy::start("grpc-proxy", &server, &[]);
    let client = proxy.client();
    run_successfully(&server[0], "limit actor apply state=paused");
    tokio::select! {
        result = client.put("k", "") => panic!("the put must wait: {result:?}"),
        () = wait_for_proposals(&server[0], "slots_used", 1) => {}
    }
    let canceled = r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    let is_canceled = eventually_async(async || server[0].metric(canceled) == Some(1.0));
    tokio::time::timeout(TIMEOUT, is_canceled).await.expect("the proxy cancels its call");
}
