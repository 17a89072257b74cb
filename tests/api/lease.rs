//! Tests the Lease service of a single member. The tests wait until leases really expire. Codes such as L-14 name rules
//! of etcd's behaviour in `tests/data/reference/semantics.md`.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::{
    AlarmRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest,
    WatchCreateRequest,
};
use common::{
    Client, Server,
    calls::{TIMEOUT, WatchStream, block_on, delete, etcd_error, get_all, keys, put, refusal, text},
    eventually_async,
    frames::{
        ACK, Connection, DATA, END_HEADERS, END_STREAM, HEADERS, SETTINGS, WINDOW_UPDATE, encode_call, encode_frame,
    },
};
use prost::Message;
use tokio::sync::mpsc::UnboundedSender;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};

/// Minimum TTL in seconds if the server has the default election timeout.
const MIN_TTL: i64 = 2;
/// TTL in seconds of leases that a test keeps alive. It is long enough for renewals on a busy machine.
const RENEWED_TTL: i64 = 4;
/// Maximum time from the end of a lease's TTL until the server has revoked the lease. The actual time is 1 to 2 s on an
/// idle machine and longer on a busy one.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(15);

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Checks that `key` is deleted in time. Its lease has at most `ttl` seconds left.
async fn expect_expiry(c: &mut Client, key: &'static str, ttl: i64) {
    let deadline = Instant::now() + Duration::from_secs(ttl as u64) + EXPIRY_DELAY_MAX;
    eventually_async(async || {
        let is_deleted = c.record(key).await.is_none();
        assert!(is_deleted || Instant::now() < deadline, "the lease of {key} did not expire");
        is_deleted
    })
    .await;
}

/// Starts a server and runs the test with a client.
fn with_client<F: Future<Output = ()>>(test: impl FnOnce(Client) -> F) {
    let server = start(&[]);
    block_on(async { test(Client::connect(&server).await).await });
}

async fn grant(c: &mut Client, id: i64, ttl: i64) -> Result<LeaseGrantResponse, Status> {
    c.lease.lease_grant(LeaseGrantRequest { ttl, id }).await.map(tonic::Response::into_inner)
}

/// Revokes a lease and returns the revision in the header.
async fn revoke(c: &mut Client, id: i64) -> Result<i64, Status> {
    let response = c.lease.lease_revoke(LeaseRevokeRequest { id }).await?;
    Ok(response.into_inner().header.expect("the response has a header").revision)
}

async fn time_to_live(c: &mut Client, id: i64) -> LeaseTimeToLiveResponse {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    c.lease.lease_time_to_live(request).await.expect("a response").into_inner()
}

async fn keys_of_lease(c: &mut Client, id: i64) -> Vec<String> {
    let mut keys: Vec<_> = time_to_live(c, id).await.keys.iter().map(|key| text(key)).collect();
    keys.sort_unstable();
    keys
}

async fn list_leases(c: &mut Client) -> Vec<i64> {
    let answer = c.lease.lease_leases(LeaseLeasesRequest {}).await.expect("a response").into_inner();
    answer.leases.iter().map(|lease| lease.id).collect()
}

async fn put_with_lease(c: &mut Client, key: &'static str, lease: i64) {
    c.put(PutRequest { lease, ..put(key, "v") }).await.expect("the put succeeds");
}

fn lease_not_found_error() -> (Code, String) {
    etcd_error(Code::NotFound, "requested lease not found")
}

/// A stream on which a client renews leases.
struct KeepAliveStream {
    requests: UnboundedSender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

impl KeepAliveStream {
    /// Opens a stream and renews the lease `id`. Returns the stream and the response to this renewal.
    async fn open(c: &Client, id: i64) -> (Self, LeaseKeepAliveResponse) {
        let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel();
        requests.send(LeaseKeepAliveRequest { id }).expect("the stream is open");
        let mut lease = c.lease.clone();
        let call = lease.lease_keep_alive(UnboundedReceiverStream::new(outgoing));
        let responses =
            tokio::time::timeout(TIMEOUT, call).await.expect("timed out").expect("the stream opens").into_inner();
        let mut stream = Self { requests, responses };
        let first = stream.next().await;
        (stream, first)
    }

    fn renew(&self, id: i64) {
        self.requests.send(LeaseKeepAliveRequest { id }).expect("the stream is open");
    }

    async fn next(&mut self) -> LeaseKeepAliveResponse {
        let next = tokio::time::timeout(TIMEOUT, self.responses.message()).await.expect("timed out");
        next.expect("the stream has failed").expect("the stream has ended")
    }
}

#[test]
fn lease_ids_are_unique_and_ttls_have_a_minimum_and_a_maximum() {
    // Reference: semantics.md L-1, L-2, L-4, L-5
    with_client(|mut c| async move {
        let first = grant(&mut c, 0, 60).await.expect("the lease is granted");
        assert!(first.id > 0 && first.ttl == 60 && first.error.is_empty());
        let second = grant(&mut c, 0, 60).await.expect("the lease is granted");
        assert_ne!(second.id, first.id);
        for id in [1, 7_587_848_390_000_000_000, -5, i64::MIN] {
            assert_eq!(grant(&mut c, id, 60).await.expect("the lease is granted").id, id);
        }
        let exists = etcd_error(Code::FailedPrecondition, "lease already exists");
        assert_eq!(refusal(grant(&mut c, 1, 60).await), exists);
        assert_eq!(refusal(grant(&mut c, -5, 60).await), exists);
        // The TTL is checked before the ID.
        let too_large = etcd_error(Code::OutOfRange, "too large lease TTL");
        for id in [0, 99, 1] {
            assert_eq!(refusal(grant(&mut c, id, 9_000_000_001).await), too_large);
        }
        assert_eq!(grant(&mut c, 0, 9_000_000_000).await.expect("the maximum TTL").ttl, 9_000_000_000);
        for ttl in [MIN_TTL, 1, 0, -1, i64::MIN] {
            assert_eq!(grant(&mut c, 0, ttl).await.expect("the lease is granted").ttl, MIN_TTL, "requested {ttl}");
        }
        let header =
            grant(&mut c, 0, 60).await.expect("the lease is granted").header.expect("the response has a header");
        assert_eq!((header.revision, c.revision().await), (1, 1));
    });
}

#[test]
fn the_minimum_ttl_depends_on_the_election_timeout() {
    // Reference: semantics.md L-4
    let server = start(&["--heartbeat-interval=500", "--election-timeout=3000"]);
    block_on(async {
        let mut c = Client::connect(&server).await;
        // The minimum is one and a half election timeouts, rounded up to seconds.
        assert_eq!(grant(&mut c, 0, 1).await.expect("the lease is granted").ttl, 5);
        assert_eq!(grant(&mut c, 0, 6).await.expect("the lease is granted").ttl, 6);
    });
}

#[test]
fn a_revocation_deletes_all_keys_of_the_lease_in_one_revision() {
    // Reference: semantics.md L-2, L-14, L-15, L-33, W-32
    with_client(|mut c| async move {
        let id = c.grant(60).await;
        for key in ["c", "a", "b", "d"] {
            put_with_lease(&mut c, key, id).await;
        }
        c.set("d", "free").await;
        c.set("e", "free").await;
        assert_eq!(c.revision().await, 7);
        let create =
            WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true, ..Default::default() };
        let mut watching = WatchStream::with_watcher(&c, create).await;
        assert_eq!(revoke(&mut c, id).await.expect("the revocation succeeds"), 8);
        let response = watching.next().await;
        let events: Vec<_> = response.events.iter().map(common::EventRecord::decode_raw).collect();
        let seen: Vec<_> = events
            .iter()
            .map(|e| (e.is_delete(), e.kv.as_ref().expect("a record")))
            .map(|(deleted, kv)| (deleted, text(&kv.key), kv.mod_revision))
            .collect();
        assert_eq!(seen, [(true, "a".into(), 8), (true, "b".into(), 8), (true, "c".into(), 8)]);
        assert!(events.iter().all(|e| e.prev_kv.as_ref().is_some_and(|kv| kv.lease == id)));
        assert_eq!(keys(&c.range(get_all()).await.expect("the read succeeds")), ["d", "e"]);
        assert_eq!(refusal(revoke(&mut c, id).await), lease_not_found_error());
        assert_eq!(refusal(c.put(PutRequest { lease: id, ..put("x", "") }).await), lease_not_found_error());
        let gone = time_to_live(&mut c, id).await;
        assert_eq!((gone.id, gone.ttl, gone.granted_ttl, gone.keys.len()), (id, -1, 0, 0));
        // The ID can be used again, and the new lease has no keys.
        assert_eq!(grant(&mut c, id, 90).await.expect("the lease is granted").ttl, 90);
        assert_eq!((keys_of_lease(&mut c, id).await.len(), time_to_live(&mut c, id).await.granted_ttl), (0, 90));
        // Revoking a lease without keys does not increase the revision.
        assert_eq!(revoke(&mut c, id).await.expect("the revocation succeeds"), 8);
        assert_eq!(c.revision().await, 8);
    });
}

#[test]
fn two_streams_of_one_connection_can_renew_very_many_leases_at_once() {
    const RENEWALS: usize = 20_000;
    let server = start(&[]);
    let id = block_on(async { Client::connect(&server).await.grant(600).await });
    let request = LeaseKeepAliveRequest { id }.encode_to_vec();
    let message = [&[0, 0, 0, 0, request.len() as u8], &request[..]].concat();
    let of_streams = |kind, flags, payload: &[u8]| [1, 3].map(|n| encode_frame(kind, flags, n, payload)).concat();
    let mut connection = Connection::open(server.client_port);
    // The server's large windows apply from the acknowledgement on.
    assert_eq!(connection.next(0).unwrap().kind, SETTINGS);
    connection.send(&encode_frame(SETTINGS, ACK, 0, b"")).unwrap();
    connection.send(&of_streams(HEADERS, END_HEADERS, &encode_call("/etcdserverpb.Lease/LeaseKeepAlive"))).unwrap();
    // The responses have no window yet, so the requests pile up in the server.
    connection.send(&of_streams(DATA, 0, &message).repeat(RENEWALS)).unwrap();
    let window = (1u32 << 30).to_be_bytes();
    let updates = [encode_frame(WINDOW_UPDATE, 0, 0, &window), of_streams(WINDOW_UPDATE, 0, &window)];
    connection.send(&[updates.concat(), of_streams(DATA, END_STREAM, b"")].concat()).unwrap();

    let mut responses = Vec::new();
    loop {
        let frame = connection.next(3).unwrap();
        match frame.kind {
            DATA => responses.extend(frame.payload),
            HEADERS if frame.flags & END_STREAM != 0 => break,
            HEADERS | WINDOW_UPDATE => {}
            kind => panic!("a frame of the kind {kind}: {:?}", text(&frame.payload)),
        }
    }
    let first = &responses[..5 + usize::from(responses[4])];
    assert_eq!(LeaseKeepAliveResponse::decode(&first[5..]).unwrap().ttl, 600);
    assert!(responses == first.repeat(RENEWALS), "each renewal has its response");
}

#[test]
fn renewals_are_answered_in_order_even_for_unknown_leases() {
    // Reference: semantics.md L-7, L-8, L-12, L-13
    with_client(|mut c| async move {
        c.set("a", "v").await;
        let (short, long) = (c.grant(10).await, c.grant(600).await);
        let (mut stream, first) = KeepAliveStream::open(&c, long).await;
        assert_eq!((first.id, first.ttl), (long, 600));
        let header = first.header.expect("the response has a header");
        assert!(header.revision == 2 && header.member_id != 0 && header.cluster_id != 0 && header.raft_term != 0);
        // Renews existing and unknown leases without waiting for the responses.
        for id in [short, 4711, 0, -1, long, short] {
            stream.renew(id);
        }
        for (id, ttl) in [(short, 10), (4711, 0), (0, 0), (-1, 0), (long, 600), (short, 10)] {
            let answer = stream.next().await;
            assert_eq!((answer.id, answer.ttl), (id, ttl));
            assert_eq!(answer.header.expect("the response has a header").revision, 2);
        }
        // After a lease is revoked, the response to its renewal has a TTL of 0.
        revoke(&mut c, short).await.expect("the revocation succeeds");
        stream.renew(short);
        stream.renew(long);
        assert_eq!(stream.next().await.ttl, 0);
        assert_eq!(stream.next().await.ttl, 600);
        // Renewals do not write to the raft log.
        let raft_index = |mut c: Client| async move {
            let request = actd_client::pb::etcdserverpb::StatusRequest {};
            c.maintenance.status(request).await.expect("the status request succeeds").into_inner().raft_index
        };
        let index_before = raft_index(c.clone()).await;
        for _ in 0..20 {
            stream.renew(long);
            stream.next().await;
        }
        assert_eq!(raft_index(c.clone()).await, index_before);
        // When the client closes its side, the stream ends without an error.
        drop(stream.requests);
        let end = tokio::time::timeout(TIMEOUT, stream.responses.message()).await.expect("timed out");
        assert!(end.expect("no error").is_none());
    });
}

#[test]
fn keys_are_deleted_when_their_lease_expires() {
    // Reference: semantics.md H-43, KV-44, L-2, L-8, L-9, L-15, L-17, W-32
    with_client(|mut c| async move {
        let create = WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let mut watching = WatchStream::with_watcher(&c, create).await;
        let began = Instant::now();
        let (expiring, renewed) = (c.grant(MIN_TTL).await, c.grant(RENEWED_TTL).await);
        put_with_lease(&mut c, "k2", expiring).await;
        put_with_lease(&mut c, "k1", expiring).await;
        put_with_lease(&mut c, "r", renewed).await;
        watching.events(2).await;
        // One lease is renewed, the other one expires. Puts do not renew a lease.
        let (mut stream, _) = KeepAliveStream::open(&c, renewed).await;
        let mut renewer = c.clone();
        let renewal = async {
            let mut tick = tokio::time::interval(Duration::from_millis(400));
            while began.elapsed() < Duration::from_secs(RENEWED_TTL as u64 + 2) {
                tick.tick().await;
                stream.renew(renewed);
                assert_eq!(stream.next().await.ttl, RENEWED_TTL);
                assert!(renewer.record("r").await.is_some());
                if began.elapsed() < Duration::from_secs(1) {
                    put_with_lease(&mut renewer, "k1", expiring).await;
                }
            }
        };
        let expiry = async {
            loop {
                let response = watching.next().await;
                let events: Vec<_> = response.events.iter().map(common::EventRecord::decode_raw).collect();
                if events.iter().any(common::EventRecord::is_delete) {
                    // One response contains the deletion of both keys, in ascending order.
                    let expired = began.elapsed();
                    let order: Vec<_> = events.iter().map(|e| text(&e.kv.as_ref().expect("a record").key)).collect();
                    assert_eq!(order, ["k1", "k2"]);
                    assert!(expired >= Duration::from_secs(MIN_TTL as u64), "expired after {expired:?}");
                    assert!(
                        expired < Duration::from_secs(MIN_TTL as u64) + EXPIRY_DELAY_MAX,
                        "expired after {expired:?}"
                    );
                    return;
                }
            }
        };
        tokio::join!(renewal, expiry);
        let gone = time_to_live(&mut c, expiring).await;
        assert_eq!((gone.ttl, gone.granted_ttl), (-1, 0));
        stream.renew(expiring);
        assert_eq!(stream.next().await.ttl, 0);
        assert_eq!(refusal(revoke(&mut c, expiring).await), lease_not_found_error());
        assert_eq!(list_leases(&mut c).await, [renewed]);
        assert_eq!(grant(&mut c, expiring, 60).await.expect("the ID of the expired lease").id, expiring);
        // After its last renewal, the lease of the key `r` expires, too.
        expect_expiry(&mut c, "r", RENEWED_TTL).await;
    });
}

#[test]
fn leases_can_be_listed_with_their_keys_and_remaining_time() {
    // Reference: semantics.md L-7, L-20, L-21, L-24, L-30
    with_client(|mut c| async move {
        assert!(list_leases(&mut c).await.is_empty());
        let (later, sooner) = (c.grant(1_000).await, c.grant(100).await);
        put_with_lease(&mut c, "a", later).await;
        put_with_lease(&mut c, "b", later).await;
        let found = time_to_live(&mut c, later).await;
        assert_eq!((found.id, found.granted_ttl, found.keys.len()), (later, 1_000, 2));
        assert!((970..1_000).contains(&found.ttl), "rounded down: {}", found.ttl);
        assert_eq!(found.header.expect("the response has a header").revision, 3);
        assert_eq!(keys_of_lease(&mut c, later).await, ["a", "b"]);
        let request = LeaseTimeToLiveRequest { id: later, keys: false };
        let without_keys = c.lease.lease_time_to_live(request).await.expect("a response").into_inner();
        assert!(without_keys.keys.is_empty());
        let unknown = time_to_live(&mut c, 4711).await;
        assert_eq!((unknown.id, unknown.ttl, unknown.granted_ttl, unknown.keys.len()), (4711, -1, 0, 0));
        assert!(unknown.header.is_some());
        // The list of leases is ordered by remaining time.
        assert_eq!(list_leases(&mut c).await, [sooner, later]);
        // A key belongs to at most one lease. If the key is deleted and then written without a lease, it belongs to
        // none.
        put_with_lease(&mut c, "a", sooner).await;
        assert_eq!(keys_of_lease(&mut c, later).await, ["b"]);
        c.delete(delete("a")).await.expect("the delete succeeds");
        c.set("a", "again").await;
        assert!(keys_of_lease(&mut c, sooner).await.is_empty());
        revoke(&mut c, sooner).await.expect("the revocation succeeds");
        assert!(c.record("a").await.is_some());
        // A renewal restores the full TTL.
        let (_stream, answer) = KeepAliveStream::open(&c, later).await;
        assert_eq!(answer.ttl, 1_000);
        assert!(time_to_live(&mut c, later).await.ttl >= 998);
    });
}

#[test]
fn leases_and_their_keys_survive_a_restart() {
    // Reference: semantics.md H-36, L-1, L-28, L-29
    let mut server = start(&[]);
    block_on(async {
        let mut c = Client::connect(&server).await;
        for id in [5, -6, 7] {
            grant(&mut c, id, 500 + id).await.expect("the lease is granted");
        }
        put_with_lease(&mut c, "moved", 5).await;
        put_with_lease(&mut c, "moved", -6).await;
        put_with_lease(&mut c, "freed", 5).await;
        c.set("freed", "v").await;
        put_with_lease(&mut c, "stays", 5).await;
        put_with_lease(&mut c, "deleted", 5).await;
        c.delete(delete("deleted")).await.expect("the delete succeeds");
        revoke(&mut c, 7).await.expect("the revocation succeeds");
    });
    server.restart();
    block_on(async {
        let mut c = Client::connect(&server).await;
        let mut found = list_leases(&mut c).await;
        found.sort_unstable();
        assert_eq!(found, [-6, 5]);
        assert_eq!((time_to_live(&mut c, 5).await.granted_ttl, time_to_live(&mut c, -6).await.granted_ttl), (505, 494));
        assert_eq!(keys_of_lease(&mut c, 5).await, ["stays"]);
        assert_eq!(keys_of_lease(&mut c, -6).await, ["moved"]);
        revoke(&mut c, 5).await.expect("the revocation succeeds");
        assert_eq!(keys(&c.range(get_all()).await.expect("the read succeeds")), ["freed", "moved"]);
        revoke(&mut c, -6).await.expect("a lease with a negative ID");
        assert_eq!(keys(&c.range(get_all()).await.expect("the read succeeds")), ["freed"]);
    });
}

#[test]
fn leases_expire_after_a_restart() {
    // Reference: semantics.md L-25, L-28
    let mut server = start(&[]);
    block_on(async {
        let mut c = Client::connect(&server).await;
        let id = c.grant(MIN_TTL).await;
        put_with_lease(&mut c, "k", id).await;
    });
    server.restart();
    block_on(async {
        let mut c = Client::connect(&server).await;
        // After the restart, the lease has its full TTL again. Then it expires.
        expect_expiry(&mut c, "k", MIN_TTL + 1).await;
        assert!(list_leases(&mut c).await.is_empty());
    });
}

#[test]
#[ignore = "slow"]
fn a_thousand_keys_of_one_lease_are_deleted_in_one_revision() {
    // Reference: semantics.md K-35, W-27
    with_client(|mut c| async move {
        let id = c.grant(RENEWED_TTL).await;
        let (mut stream, _) = KeepAliveStream::open(&c, id).await;
        for n in 0..1_000 {
            c.put(PutRequest { lease: id, ..put(format!("k{n:04}"), "v") }).await.expect("the put succeeds");
            if n % 10 == 0 {
                stream.renew(id);
                assert_eq!(stream.next().await.ttl, RENEWED_TTL);
            }
        }
        let create = WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let mut watching = WatchStream::with_watcher(&c, create).await;
        // All events arrive in one response.
        let response = watching.next().await;
        assert_eq!(response.events.len(), 1_000);
        let events: Vec<_> = response.events.iter().map(common::EventRecord::decode_raw).collect();
        assert!(events.iter().all(|e| e.is_delete() && e.kv.as_ref().expect("a record").mod_revision == 1_002));
        let order: Vec<_> = events.iter().map(|e| e.kv.as_ref().expect("a record").key.clone()).collect();
        assert!(order.is_sorted());
        assert_eq!(c.revision().await, 1_002);
    });
}

#[test]
fn leases_do_not_expire_while_the_corrupt_alarm_is_active() {
    // Reference: semantics.md L-5, L-19, L-22, M-13
    with_client(|mut c| async move {
        let id = c.grant(MIN_TTL).await;
        put_with_lease(&mut c, "k", id).await;
        let alarm = |action| AlarmRequest { action, member_id: 1, alarm: 2 };
        c.maintenance.alarm(alarm(1)).await.expect("the alarm is raised");
        let corrupt = etcd_error(Code::DataLoss, "corrupt cluster");
        assert_eq!(refusal(grant(&mut c, 0, 60).await), corrupt);
        assert_eq!(refusal(revoke(&mut c, id).await), corrupt);
        let after_ttl = Instant::now() + Duration::from_secs(MIN_TTL as u64 + 2);
        while Instant::now() < after_ttl {
            assert!(c.record("k").await.is_some());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let expired = time_to_live(&mut c, id).await;
        assert!(expired.ttl <= 0 && expired.granted_ttl == MIN_TTL, "{expired:?}");
        c.maintenance.alarm(alarm(2)).await.expect("the alarm is disarmed");
        expect_expiry(&mut c, "k", 0).await;
    });
}

#[test]
#[ignore = "slow"]
fn many_leases_expiring_at_once_do_not_affect_other_requests() {
    // Reference: semantics.md L-17, L-18
    // Thousands of leases expire at once. The number of concurrent revocations is limited, and other requests succeed.
    const LEASES: i64 = 20_000;
    const CONCURRENT_REVOCATIONS_MAX: u64 = 1_000;
    const GRANT_TASKS: i64 = 64;
    const EXPIRE_AFTER_SECONDS: u64 = 14;
    let server = start(&[]);
    let port = server.client_port;
    let revocations_in_flight = move || {
        let metrics = common::http_get(port, "/metrics").expect("read /metrics");
        let line = metrics
            .lines()
            .find(|l| l.starts_with("actd_gate_slots_used{gate=\"proposals\"}"))
            .expect("the metric exists");
        line.rsplit(' ').next().and_then(|n| n.parse::<f64>().ok()).expect("the value is a number") as u64
    };
    block_on(async {
        let mut c = Client::connect(&server).await;
        let began = Instant::now();
        let grants = (0..GRANT_TASKS).map(|first| {
            let mut c = c.clone();
            tokio::spawn(async move {
                for id in (1 + first..=LEASES).step_by(GRANT_TASKS as usize) {
                    let ttl = EXPIRE_AFTER_SECONDS.saturating_sub(began.elapsed().as_secs()).max(MIN_TTL as u64) as i64;
                    grant(&mut c, id, ttl).await.expect("the grant succeeds");
                    if id % 10 == 0 {
                        let put_with_lease =
                            PutRequest { key: format!("leased-{id}").into(), lease: id, ..Default::default() };
                        c.kv.put(put_with_lease).await.expect("the put succeeds");
                    }
                }
            })
        });
        for grant_task in grants.collect::<Vec<_>>() {
            grant_task.await.expect("all grants succeed");
        }
        println!("granted all leases in {:?}", began.elapsed());

        grant(&mut c, LEASES + 1, RENEWED_TTL).await.expect("the grant succeeds");
        put_with_lease(&mut c, "kept", LEASES + 1).await;
        let (keep_alive, first) = KeepAliveStream::open(&c, LEASES + 1).await;
        assert_eq!(first.ttl, RENEWED_TTL);
        let mut keep_alive = keep_alive;
        let (mut in_flight_max, mut puts) = (0, 0);
        while list_leases(&mut c).await.len() > 1 {
            assert!(
                began.elapsed() < Duration::from_secs(EXPIRE_AFTER_SECONDS) + 4 * EXPIRY_DELAY_MAX,
                "some leases did not expire"
            );
            c.put(put("other", "v")).await.expect("a concurrent put");
            keep_alive.renew(LEASES + 1);
            assert_eq!(keep_alive.next().await.ttl, RENEWED_TTL);
            let in_flight = tokio::task::spawn_blocking(revocations_in_flight).await.expect("read /metrics");
            in_flight_max = in_flight_max.max(in_flight);
            puts += 1;
        }
        println!(
            "all expired after {:?}; {puts} concurrent puts; at most {in_flight_max} revocations in flight",
            began.elapsed()
        );
        // The metric may also count a put of this test.
        assert!(in_flight_max <= CONCURRENT_REVOCATIONS_MAX + 1, "{in_flight_max} revocations in flight");
        let left = keys(&c.range(get_all()).await.expect("the range request succeeds"));
        assert_eq!(left, ["kept", "other"]);
    });
}
