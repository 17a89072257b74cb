//! Tests the client library with actd, and with etcd if it is installed: locks, elections, and watches and leases
//! during restarts of the server.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use actd_client::{
    Client, Election, Error, Mutex, Options, Session,
    pb::etcdserverpb::{
        AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest, LeaseGrantRequest,
        LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCreateRequest,
    },
};
use common::{Server, free_ports};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::support::with_actd_and_etcd;

with_actd_and_etcd!(one_session_at_a_time_has_the_lock);
with_actd_and_etcd!(the_next_candidate_leads_when_the_leader_resigns);
with_actd_and_etcd!(watches_and_leases_survive_restarts, flavor = "multi_thread", worker_threads = 2);
with_actd_and_etcd!(a_watch_logs_in_and_reports_a_missing_permission);
with_actd_and_etcd!(keys_are_read_written_watched_and_deleted);
with_actd_and_etcd!(errors_have_a_variant_and_the_text_of_the_server);

const TTL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a client with two endpoints. The first one is a closed port.
fn client(server: &Server) -> Client {
    let [closed] = free_ports();
    let endpoints = [format!("127.0.0.1:{closed}"), server.endpoint()];
    Client::new(endpoints).expect("the endpoints are valid")
}

async fn expect_in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("timed out: {what}"))
}

async fn one_session_at_a_time_has_the_lock(program: &Path) {
    let server = Server::start(program, &[]);
    let client = client(&server);
    let (is_locked, newest_token) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicI64::new(0)));
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let (client, is_locked, newest_token) = (client.clone(), is_locked.clone(), newest_token.clone());
        tasks.spawn(async move {
            let session = Session::new(&client, TTL).await.expect("a session");
            let mut mutex = Mutex::new(&session, "lock");
            for _ in 0..5 {
                mutex.lock().await.expect("the lock");
                assert!(!is_locked.swap(true, SeqCst), "two sessions have the lock");
                let token = mutex.fencing_token();
                assert!(newest_token.swap(token, SeqCst) < token, "the fencing token must grow");
                client.put("counter", "x").await.expect("put");
                is_locked.store(false, SeqCst);
                mutex.unlock().await.expect("unlock");
            }
            session.close().await.expect("the session ends");
        });
    }
    expect_in_time("all get the lock", async {
        while let Some(task) = tasks.join_next().await {
            task.expect("a task")
        }
    })
    .await;
    let session = Session::new(&client, TTL).await.expect("a session");
    let (mut first_mutex, mut second_session) =
        (Mutex::new(&session, "other"), Session::new(&client, TTL).await.expect("a session"));
    assert!(first_mutex.try_lock().await.expect("an answer"));
    assert!(!Mutex::new(&second_session, "other").try_lock().await.expect("an answer"));
    // The end of a session releases its locks.
    session.close().await.expect("the session ends");
    second_session = Session::new(&client, TTL).await.expect("a session");
    assert!(Mutex::new(&second_session, "other").try_lock().await.expect("an answer"));
}

async fn the_next_candidate_leads_when_the_leader_resigns(program: &Path) {
    let server = Server::start(program, &[]);
    let client = client(&server);
    let [a, b] =
        [Session::new(&client, TTL).await.expect("a session"), Session::new(&client, TTL).await.expect("a session")];
    let mut observer = client.observe_election("e");
    let (mut first, mut second) = (Election::new(&a, "e"), Election::new(&b, "e"));
    first.campaign(b"one").await.expect("the candidate is elected");
    let leader_value = |found: Result<(_, actd_client::pb::record::KeyValue), Error>| found.expect("a leader").1.value;
    assert_eq!(leader_value(expect_in_time("a leader", observer.next()).await), "one");
    first.campaign(b"one again").await.expect("the leader may campaign again");
    assert_eq!(leader_value(expect_in_time("a new value", observer.next()).await), "one again");
    let waits = tokio::time::timeout(Duration::from_millis(300), second.campaign(b"two")).await;
    assert!(waits.is_err(), "two candidates lead");
    first.resign().await.expect("the leader resigns");
    expect_in_time("the second candidate", second.campaign(b"two")).await.expect("the candidate is elected");
    assert_eq!(leader_value(expect_in_time("the next leader", observer.next()).await), "two");
    assert!(first.proclaim(b"x").await.is_err(), "a former leader must not proclaim a value");
}

/// Starts a proxy for the server and returns the proxy's address. When clients send `text` for the second time, the
/// proxy closes the connection instead of forwarding the request.
async fn start_closing_proxy(server: &Server, text: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let (address, port) = (listener.local_addr().expect("an address").to_string(), server.client_port);
    let times_sent = Arc::new(AtomicUsize::new(0));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(("127.0.0.1", port)).await.expect("the server runs");
            let times_sent = times_sent.clone();
            tokio::spawn(async move {
                let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
                    (client.split(), server.split());
                let forward_requests = async {
                    let mut request = vec![0; 64 << 10];
                    loop {
                        let len = from_client.read(&mut request).await?;
                        let is_sent = request[..len].windows(text.len()).any(|part| part == text.as_bytes());
                        if len == 0 || is_sent && times_sent.fetch_add(1, SeqCst) == 1 {
                            return io::Result::Ok(());
                        }
                        to_server.write_all(&request[..len]).await?;
                    }
                };
                tokio::select! {
                    _ = forward_requests => {}
                    _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn a_candidate_that_cannot_write_its_new_value_gives_up() {
    let server = Server::start(&common::server_under_test(), &[]);
    let address = start_closing_proxy(&server, "two").await;
    let client = Client::new([address]).expect("the address is valid");
    let session = expect_in_time("a session", Session::new(&client, TTL)).await.expect("a session");
    let mut candidate = Election::new(&session, "e");
    let find_candidates = || async { client.list(RangeRequest::prefix("e/")).await.expect("an answer") };
    for campaigns in 1..=2 {
        candidate.campaign(b"one").await.expect("the candidate is elected");
        assert_eq!(find_candidates().await[0].version, campaigns, "each campaign with the same value is one put");
    }
    // The client sends the new value twice. The first request only adopts the candidate's existing key. The second one
    // would write the new value, but the proxy closes the connection.
    expect_in_time("an error", candidate.campaign(b"two")).await.expect_err("the new value cannot be written");
    assert_eq!((candidate.key(), find_candidates().await.len()), (None, 0));
}

async fn watches_and_leases_survive_restarts(program: &Path) {
    let mut server = Server::start(program, &[]);
    let client = client(&server);
    let lease = client.lease_grant(LeaseGrantRequest { ttl: 5, id: 0 }).await.expect("a lease").id;
    let mut renewals = client.lease_keep_alive(lease);
    let (renewed_tx, mut renewed) = tokio::sync::watch::channel(());
    let renewing = tokio::spawn(async move {
        while let Ok(Some(_)) = renewals.next().await {
            renewed_tx.send_replace(());
        }
    });
    let mut changes = client.watch("k").await.expect("the watch begins");
    let seen = tokio::spawn(async move {
        let mut seen = Vec::new();
        while seen.last().is_none_or(|value| value != "end") {
            let change = changes.try_next().await.expect("the watch goes on").expect("a change");
            seen.push(change.value.expect("a value").as_str().expect("a text").to_owned());
        }
        seen
    });
    let mut expected = Vec::new();
    for round in 0..3 {
        server.kill();
        server.restart();
        // The watch may still be disconnected during these puts.
        for n in 0..20 {
            expected.push(format!("{round}.{n}"));
            client.put("k", &expected[expected.len() - 1]).await.expect("put");
        }
        // The restarts together take longer than the TTL, so the lease survives only if it is renewed between them.
        renewed.mark_unchanged();
        expect_in_time("a renewal", renewed.changed()).await.expect("the client still renews the lease");
    }
    expected.push("end".to_owned());
    client.put("k", "end").await.expect("put");
    assert_eq!(expect_in_time("all events", seen).await.expect("the task ends"), expected, "{}", program.display());
    // The lease still exists after its TTL, because the client has continued to renew it.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let lease_info =
        client.lease_time_to_live(LeaseTimeToLiveRequest { id: lease, keys: false }).await.expect("an answer");
    assert!(lease_info.ttl > 0, "the lease has expired");
    renewing.abort();
}

async fn a_watch_logs_in_and_reports_a_missing_permission(program: &Path) {
    let server = Server::start(program, &[]);
    let client = client(&server);
    for name in ["root", "guest"] {
        let user = AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
        client.user_add(user).await.expect("the user is added");
    }
    let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    client.user_grant_role(grant).await.expect("root gets its role");
    // This client has no user, so its cache can no longer read the keys when authentication is enabled.
    let _cache = client.cache("k").await.expect("a cache");
    client.auth_enable(AuthEnableRequest {}).await.expect("authentication is enabled");
    let watch_as = |name: &str| {
        let user = Some((name.to_owned(), "secret".to_owned()));
        let options = Options { user, ..Options::from([server.endpoint()]) };
        Client::new(options).expect("the endpoint is valid").watch_responses("k".into())
    };
    expect_in_time("the watch of root", watch_as("root").opened()).await.expect("the watch begins");
    let mut watch = watch_as("guest");
    for _ in 0..2 {
        let error = expect_in_time("an answer", watch.opened()).await.expect_err("guest may read no keys");
        assert!(matches!(error, Error::PermissionDenied(_)), "{error:?}");
    }
    let response = expect_in_time("an answer", watch.next()).await.expect("a response");
    assert!(response.canceled && response.cancel_reason.ends_with("permission denied"), "{response:?}");
    tokio::time::sleep(Duration::from_secs(1)).await;
    let refused_reads = "grpc_server_handled_total{grpc_code=\"InvalidArgument\",grpc_method=\"Range\",\
                         grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}";
    assert!(server.metric(refused_reads).unwrap_or(0.0) < 12.0, "the cache must pause between its attempts");
}

async fn keys_are_read_written_watched_and_deleted(program: &Path) {
    let server = Server::start(program, &[]);
    let client = client(&server).with_timeout(Some(TIMEOUT));
    let mut changes = client.watch(WatchCreateRequest::prefix("a/").with_prev_kv()).await.expect("a watch");
    assert_eq!(client.get("a/1").await.expect("a read"), None);
    let first = client.put("a/1", "one").await.expect("a write");
    let lease = client.lease_grant(LeaseGrantRequest::seconds(60)).await.expect("a lease").id;
    client.put_with(PutRequest::new("a/1", "two").with_lease(lease)).await.expect("a write");
    client.put("b", [0xff_u8]).await.expect("a write");

    let found = client.get("a/1").await.expect("a read").expect("a value");
    assert_eq!((&found[..], found.as_str().expect("a text")), (&b"two"[..], "two"));
    assert_eq!((found.mod_revision, found.version, found.lease), (first + 1, 2, lease));
    let old = client.get(RangeRequest::from("a/1").at_revision(first)).await.expect("a read");
    assert_eq!(old.expect("a value").value, "one");
    let keys = async |range| -> Vec<bytes::Bytes> {
        client.list(range).await.expect("a list").into_iter().map(|kv| kv.key).collect()
    };
    assert_eq!(keys(RangeRequest::prefix("")).await, ["a/1", "b"]);
    assert_eq!(keys(RangeRequest::prefix("").with_limit(1)).await, ["a/1"]);
    assert_eq!(keys(RangeRequest::between("a", "b")).await, ["a/1"]);
    assert_eq!(client.delete("a/1").await.expect("a deletion"), 1);
    assert_eq!(client.delete("a/1").await.expect("a deletion"), 0);

    let mut seen = Vec::new();
    while seen.len() < 3 {
        let change =
            expect_in_time("a change", changes.try_next()).await.expect("the watch goes on").expect("a change");
        assert_eq!(change.key, "a/1");
        seen.push((change.revision - first, change.value.map(|kv| kv.value), change.previous.map(|kv| kv.value)));
    }
    let text = |text: &'static str| Some(bytes::Bytes::from(text));
    assert_eq!(seen, [(0, text("one"), None), (1, text("two"), text("one")), (3, None, text("two"))]);
}

async fn errors_have_a_variant_and_the_text_of_the_server(program: &Path) {
    let server = Server::start(program, &[]);
    let client = client(&server).with_timeout(Some(TIMEOUT));
    let revision = client.put("k", "old").await.expect("a write") + 1;
    client.put("k", "new").await.expect("a write");
    client.compact(CompactionRequest { revision, physical: true }).await.expect("a compaction");
    let old_key = client.get(RangeRequest::from("k").at_revision(1)).await.expect_err("it was compacted");
    assert!(matches!(old_key, Error::Compacted(_)), "{old_key:?}");
    assert_eq!(old_key.message(), "etcdserver: mvcc: required revision has been compacted");
    let mut changes = client.watch(WatchCreateRequest::from("k").from_revision(1)).await.expect("a watch");
    let old_event = expect_in_time("an answer", changes.try_next()).await.expect_err("it was compacted");
    assert!(matches!(old_event, Error::Compacted(_)), "{old_event:?}");
    assert_eq!(changes.try_next().await.expect("the stream has ended"), None);
    let no_lease = client.put_with(PutRequest::new("k", "v").with_lease(77)).await.expect_err("no such lease");
    assert!(matches!(no_lease, Error::LeaseNotFound(_)), "{no_lease:?}");
    let barrier = client.barrier("b");
    barrier.hold().await.expect("nobody holds it");
    assert!(matches!(barrier.hold().await, Err(Error::AlreadyExists(_))));
    let no_setting = client.live_setting::<u32>("missing").await.expect_err("there is no such key");
    assert!(matches!(no_setting, Error::KeyNotFound(_)), "{no_setting:?}");
    let session = Session::new(&client, TTL).await.expect("a session");
    let not_elected = Election::new(&session, "e").proclaim(b"x").await.expect_err("it has not campaigned");
    assert!(matches!(not_elected, Error::NotElected(_)), "{not_elected:?}");
}

#[tokio::test]
async fn a_watch_that_is_not_read_leaves_the_connection_open() {
    const PUTS: usize = 500;
    let server = Server::start(&common::server_under_test(), &["--unsafe-no-fsync"]);
    let client = Client::new([server.endpoint()]).expect("the endpoint is valid");
    let mut watch = client.watch_responses("k".into());
    expect_in_time("the watch", watch.opened()).await.expect("the watch begins");
    for _ in 0..PUTS {
        client.put("k", "").await.expect("the put succeeds");
    }
    let mut events = 0;
    while events < PUTS {
        events += expect_in_time("an event", watch.next()).await.expect("a response").events.len();
    }
    let streams = "grpc_server_started_total{grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",\
                   grpc_type=\"bidi_stream\"}";
    assert_eq!(server.metric(streams), Some(1.0), "the watch has lost its connection");
}

#[tokio::test]
async fn a_call_ends_after_its_timeout() {
    let [closed] = free_ports();
    let client = Client::new([format!("127.0.0.1:{closed}")]).expect("the endpoint is valid");
    let client_with_timeout = client.with_timeout(Some(Duration::from_millis(200)));
    let error =
        expect_in_time("the timeout", client_with_timeout.get("k")).await.expect_err("the server does not respond");
    assert!(matches!(error, Error::Timeout(_)), "{error:?}");
    let expected = format!("context deadline exceeded: cannot connect to 127.0.0.1:{closed}: connection refused");
    assert_eq!(error.message(), expected);
}

#[tokio::test]
async fn a_range_stream_that_stalls_ends_after_its_timeout() {
    let server = Server::start(&common::server_under_test(), &[]);
    client(&server).put("k", vec![b'x'; 1 << 20]).await.expect("put");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let client = Client::new([listener.local_addr().expect("an address").to_string()]).expect("the endpoint is valid");
    // This proxy passes only half of the value, and then keeps the connection open.
    let proxy = async {
        let (mut from_client, mut to_client) = listener.accept().await.expect("a connection").0.into_split();
        let upstream = TcpStream::connect(("127.0.0.1", server.client_port)).await.expect("the server listens");
        let (from_server, mut to_server) = upstream.into_split();
        let mut first_half = from_server.take(1 << 19);
        let requests = tokio::io::copy(&mut from_client, &mut to_server);
        let _ = tokio::join!(requests, tokio::io::copy(&mut first_half, &mut to_client));
    };
    let client = client.with_timeout(Some(Duration::from_secs(1)));
    let read = client.range_stream(RangeRequest { key: "k".into(), ..Default::default() });
    tokio::select! {
        biased;
        result = expect_in_time("the timeout", read) => assert!(matches!(result, Err(Error::Timeout(_))), "{result:?}"),
        () = proxy => panic!("the connection has ended"),
    }
}

#[tokio::test]
async fn a_call_with_wrong_settings_fails_long_before_its_timeout() {
    let server = Server::start(&common::server_under_test(), &[]);
    for (endpoint, reason) in [
        ("http://no-such-host.invalid:2379".to_owned(), "unknown host"),
        (format!("http://127.0.0.1:{}", server.peer_port), "without an answer; check the port and the TLS settings"),
    ] {
        let client = Client::new([endpoint]).expect("the endpoint is valid");
        let patient = client.with_timeout(Some(10 * TIMEOUT));
        let status = expect_in_time(reason, patient.put("k", "v")).await.expect_err("wrong settings");
        // If the server closes the connection before it has read all bytes, the system's error follows the reason.
        assert!(status.message().contains(reason), "{status}");
    }
}
