//! Tests the Lock and Election services of a running server, also together with `etcdctl`, which implements locks and
//! elections in the client. `cluster/locks.rs` tests clients that give up and call again on another member.
//!
//! Codes such as LE-8 name rules of etcd's behaviour in `tests/data/reference/semantics.md`. The tests cover LE-1 to
//! LE-22.

use std::{
    future::Future,
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use actd_client::pb::{
    etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, ResponseHeader},
    record::KeyValue,
    v3electionpb::{
        CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
        election_client::ElectionClient,
    },
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, lock_client::LockClient},
};
use bytes::Bytes;
use common::{
    Client, Server,
    calls::{TIMEOUT, block_on, etcd_error, get_range, keys, put, refusal, text},
    eventually_async,
};
use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinHandle;
use tonic::{Code, Request, Status, Streaming, transport::Channel};

use crate::support::{enable_auth, run_successfully};

fn start() -> Server {
    Server::start(&common::server_under_test(), &[])
}

/// Returns whether the tests run against etcd, which has known defects.
fn is_etcd() -> bool {
    std::env::var_os("ACTD_UNDER_TEST").is_some()
}

#[derive(Clone)]
struct Clients {
    client: Client,
    lock: LockClient<Channel>,
    election: ElectionClient<Channel>,
}

/// Starts a server and runs the test with clients for it.
fn with_clients<F: Future<Output = ()>>(test: impl FnOnce(Clients) -> F) {
    let server = start();
    block_on(async { test(Clients::connect(&server).await).await });
}

impl Clients {
    async fn connect(server: &Server) -> Self {
        let channel = common::raw::channel(server).await;
        Self {
            client: Client::from_channel(channel.clone()),
            lock: LockClient::new(channel.clone()),
            election: ElectionClient::new(channel),
        }
    }

    async fn lock(&self, name: &'static str, lease: i64) -> Result<LockResponse, Status> {
        let request = LockRequest { name: name.into(), lease };
        Ok(self.lock.clone().lock(request).await?.into_inner())
    }

    async fn unlock(&self, key: Bytes) -> Result<(), Status> {
        self.lock.clone().unlock(UnlockRequest { key }).await.map(drop)
    }

    async fn campaign(&self, name: &'static str, lease: i64, value: &'static str) -> Result<LeaderKey, Status> {
        let request = CampaignRequest { name: name.into(), lease, value: value.into() };
        Ok(self.election.clone().campaign(request).await?.into_inner().leader.expect("a leader"))
    }

    async fn proclaim(&self, leader: Option<LeaderKey>, value: &'static str) -> Result<(), Status> {
        self.election.clone().proclaim(ProclaimRequest { leader, value: value.into() }).await.map(drop)
    }

    async fn resign(&self, leader: Option<LeaderKey>) -> Result<(), Status> {
        self.election.clone().resign(ResignRequest { leader }).await.map(drop)
    }

    async fn leader(&self, name: &'static str) -> Result<(String, i64), Status> {
        let response = self.election.clone().leader(LeaderRequest { name: name.into() }).await?;
        Ok(leader_value(&response.into_inner()))
    }

    async fn revoke(&self, id: i64) {
        self.client.clone().lease.lease_revoke(LeaseRevokeRequest { id }).await.expect("revoked");
    }

    fn spawn<T: Send + 'static, F>(&self, call: impl FnOnce(Self) -> F) -> JoinHandle<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        tokio::spawn(call(self.clone()))
    }

    /// Waits until `count` clients hold or want the lock `name`, or take part in the election `name`. Each of them has
    /// a key.
    async fn wait_for_competitors(&self, name: &str, count: usize) {
        eventually_async(async || {
            let range = get_range(format!("{name}/"), format!("{name}0"));
            let found = self.client.clone().range(range).await.expect("a read");
            (found.kvs.len() == count).then_some(()).ok_or_else(|| format!("{:?} and not {count} keys", keys(&found)))
        })
        .await;
    }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.expect("a header").revision
}

fn leader_record(response: &LeaderResponse) -> KeyValue {
    response.kv.as_ref().expect("a record").decode_record().expect("a record decodes")
}

/// Returns the value that the leader has proclaimed, and the create revision of its key.
fn leader_value(response: &LeaderResponse) -> (String, i64) {
    let record = leader_record(response);
    (text(&record.value), record.create_revision)
}

async fn in_time<T>(call: JoinHandle<T>) -> T {
    tokio::time::timeout(TIMEOUT, call).await.expect("an answer in time").expect("the call does not panic")
}

#[test]
fn locks_are_granted_in_order_of_arrival() {
    with_clients(|mut c| async move {
        let leases = [c.client.grant(60).await, c.client.grant(60).await, c.client.grant(60).await];
        let held = c.lock("l", leases[0]).await.expect("a free lock");
        // The key consists of the name and the lease ID (LE-1, LE-7).
        assert_eq!(held.key, format!("l/{:x}", leases[0]));
        assert_eq!(c.client.record(held.key.clone()).await.expect("a key").mod_revision, revision(held.header));
        // Another call with the same lease returns the same key (LE-9).
        assert_eq!(c.lock("l", leases[0]).await.expect("held already").key, held.key);
        let [second, third] = [leases[1], leases[2]];
        let second_call = c.spawn(|c| async move { c.lock("l", second).await });
        c.wait_for_competitors("l", 2).await;
        let third_call = c.spawn(|c| async move { c.lock("l", third).await });
        c.wait_for_competitors("l", 3).await;
        // A lock with another name is independent, even if its name begins with the same letters (LE-1).
        c.lock("la", second).await.expect("a free lock");
        // The lock passes to the call that has waited longest (LE-8).
        c.unlock(held.key.clone()).await.expect("unlocked");
        let next = in_time(second_call).await.expect("the lock");
        assert!(revision(next.header) > revision(held.header));
        assert!(!third_call.is_finished(), "two clients hold the lock");
        // If the lease of the holder is revoked, the next call gets the lock (LE-11).
        c.revoke(second).await;
        assert_eq!(in_time(third_call).await.expect("the lock").key, format!("l/{third:x}"));
        // Unlocking succeeds even if the key does not exist (LE-12).
        c.unlock(held.key).await.expect("nothing to unlock");
    });
}

#[test]
fn waiting_calls_survive_compactions_and_deletions_of_older_keys() {
    with_clients(|mut c| async move {
        let mut leases = Vec::new();
        for _ in 0..4 {
            leases.push(c.client.grant(60).await);
        }
        let held = c.lock("l", leases[0]).await.expect("a free lock");
        let mut calls = Vec::new();
        for (i, lease) in leases[1..].iter().copied().enumerate() {
            calls.push(c.spawn(|c| async move { c.lock("l", lease).await }));
            c.wait_for_competitors("l", i + 2).await;
        }
        let last = calls.pop().expect("three calls");
        // Deletes the key that the last call waits for. The call must then wait for the next older key (LE-8).
        c.unlock(format!("l/{:x}", leases[2]).into()).await.expect("unlocked");
        // Compacts while the calls wait, but not if the server is etcd: some of its waiting calls would fail.
        if !is_etcd() {
            let now = c.client.set("other", "v").await;
            c.client.compact(now, true).await.expect("a compaction");
        }
        assert!(!last.is_finished());
        c.unlock(held.key).await.expect("unlocked");
        let next = in_time(calls.remove(0)).await.expect("the lock");
        assert!(!last.is_finished());
        c.unlock(next.key).await.expect("unlocked");
        // The key of this call was deleted, so the call fails when it would get the lock (LE-10).
        // Its lease lives, so its client may call again. etcd says that the session is expired.
        let (code, _) = refusal(in_time(calls.remove(0)).await);
        assert_eq!(code, if is_etcd() { Code::Unknown } else { Code::Unavailable });
        in_time(last).await.expect("the lock");
    });
}

#[test]
fn locks_are_released_when_their_lease_expires() {
    with_clients(|mut c| async move {
        let short = c.client.grant(1).await;
        c.lock("l", short).await.expect("a free lock");
        // Without a lease in the request, the server grants one with a TTL of 60 s (LE-2).
        let next = in_time(c.spawn(|c| async move { c.lock("l", 0).await })).await.expect("the lock");
        let record = c.client.record(next.key.clone()).await.expect("a key");
        assert_eq!(next.key, format!("l/{:x}", record.lease));
        let request = LeaseTimeToLiveRequest { id: record.lease, keys: false };
        assert_eq!(c.client.lease.lease_time_to_live(request).await.expect("a lease").into_inner().granted_ttl, 60);
    });
}

#[test]
fn canceled_calls_delete_their_key() {
    let server = start();
    block_on(async {
        let mut c = Clients::connect(&server).await;
        let (holder, waiter) = (c.client.grant(60).await, c.client.grant(60).await);
        c.lock("x", holder).await.expect("a free lock");
        // A call that is canceled before it has heard of its key leaves the key in etcd. The key is visible a moment
        // before that, but a later write is answered after it.
        let wait_until_second_waits = async |c: &Clients| {
            c.wait_for_competitors("x", 2).await;
            c.client.clone().put(put("k", "")).await.expect("a put");
        };
        // The client cancels the calls, which deletes their keys (LE-10, LE-17).
        let lock = c.spawn(|c| async move { c.lock("x", waiter).await });
        wait_until_second_waits(&c).await;
        lock.abort();
        c.wait_for_competitors("x", 1).await;
        let campaign = c.spawn(|c| async move { c.campaign("x", waiter, "").await });
        wait_until_second_waits(&c).await;
        campaign.abort();
        c.wait_for_competitors("x", 1).await;
        // The deadline of the call expires.
        let mut request = Request::new(LockRequest { name: "x".into(), lease: waiter });
        request.set_timeout(Duration::from_secs(2));
        c.lock.lock(request).await.expect_err("the lock is held");
        c.wait_for_competitors("x", 1).await;
        // The client closes the connection.
        let connection = lock_over_new_connection(&server, LockRequest { name: "x".into(), lease: waiter }).await;
        wait_until_second_waits(&c).await;
        connection.abort();
        c.wait_for_competitors("x", 1).await;
        // None of these calls has revoked the lease of the client (LE-3).
        let put = PutRequest { lease: waiter, ..put("k", "") };
        c.client.put(put).await.expect("the lease is untouched");
    });
}

#[test]
fn a_call_whose_token_becomes_invalid_deletes_its_key() {
    let server = Server::start(common::actd(), &[]);
    let connect = async |user: &str| {
        let options = actd_client::Options { user: Some((user.into(), "pw".into())), ..[server.endpoint()].into() };
        let client = actd_client::Client::new(options).expect("a client");
        let lease = client.lease_grant(LeaseGrantRequest::seconds(600)).await.expect("a lease").id;
        (client.with_timeout(Some(TIMEOUT)), LockRequest { name: "/l".into(), lease })
    };
    enable_auth(&server);
    block_on(async {
        let (root, root_request) = connect("root").await;
        let (alice, request) = connect("alice").await;
        let held = root.lock(root_request.clone()).await.expect("a free lock");
        let waiting = tokio::spawn(async move { alice.lock(request).await });
        eventually_async(async || root.list(get_range("/l/", "/l0")).await.expect("a read").len() == 2).await;
        run_successfully(&server, "--user=root:pw user delete alice");
        root.unlock(UnlockRequest { key: held.key }).await.expect("unlocked");
        in_time(waiting).await.expect_err("the token is invalid");
        root.lock(root_request).await.expect("the lock becomes free");
    });
}

#[test]
fn a_user_who_may_only_write_can_unlock() {
    let server = start();
    for args in ["user add bob:pw", "role add w", "role grant-permission w write /l/1", "user grant-role bob w"] {
        run_successfully(&server, args);
    }
    run_successfully(&server, "put /l/1 held");
    enable_auth(&server);
    block_on(async {
        let options = actd_client::Options { user: Some(("bob".into(), "pw".into())), ..[server.endpoint()].into() };
        let bob = actd_client::Client::new(options).expect("a client");
        bob.unlock(UnlockRequest { key: "/l/1".into() }).await.expect("unlocked");
    });
    assert!(!run_successfully(&server, "--user=root:pw get /l/1").contains("held"));
}

/// Sends a lock request and does not wait for the response. Aborting the returned task closes the connection.
async fn lock_over_new_connection(server: &Server, request: LockRequest) -> JoinHandle<()> {
    let socket = tokio::net::TcpStream::connect(("127.0.0.1", server.client_port)).await.expect("a connection");
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(socket));
    let (mut sender, connection) = handshake.await.expect("HTTP/2");
    let request = request.encode_to_vec();
    let message = [&[0][..], &(request.len() as u32).to_be_bytes(), &request].concat();
    let request = http::Request::post(format!("{}/v3lockpb.Lock/Lock", server.endpoint()))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(Bytes::from(message)))
        .expect("a request");
    tokio::spawn(async move {
        let _ = tokio::join!(connection, sender.send_request(request));
    })
}

#[test]
fn leaders_are_elected_in_order_of_arrival() {
    with_clients(|mut c| async move {
        let (a, b) = (c.client.grant(60).await, c.client.grant(60).await);
        // There is no leader yet (LE-19).
        assert_eq!(refusal(c.leader("e").await), (Code::Unknown, "election: no leader".to_owned()));
        let leader = c.campaign("e", a, "a1").await.expect("leadership");
        // The response contains the name, the key and the lease (LE-14).
        assert_eq!((&leader.name[..], &leader.key, leader.lease), (&b"e"[..], &Bytes::from(format!("e/{a:x}")), a));
        assert_eq!(c.leader("e").await.expect("a leader"), ("a1".to_owned(), leader.rev));
        let next = c.spawn(|c| async move { c.campaign("e", b, "b1").await });
        c.wait_for_competitors("e", 2).await;
        // If the leader campaigns again, only its value changes (LE-15).
        assert_eq!(c.campaign("e", a, "a2").await.expect("leadership"), leader);
        assert_eq!(c.leader("e").await.expect("a leader"), ("a2".to_owned(), leader.rev));
        // The leader can also change its value with `Proclaim`. The key keeps its lease (LE-18).
        c.proclaim(Some(leader.clone()), "a3").await.expect("proclaimed");
        let record = c.client.record(leader.key.clone()).await.expect("a key");
        assert_eq!((text(&record.value), record.lease), ("a3".to_owned(), a));
        assert!(!next.is_finished(), "there are two leaders");
        c.resign(Some(leader.clone())).await.expect("resigned");
        let successor = in_time(next).await.expect("leadership");
        assert_eq!(c.leader("e").await.expect("a leader"), ("b1".to_owned(), successor.rev));
        // A former leader cannot change the value, and its resignation has no effect (LE-18, LE-20).
        let not_leader = (Code::Unknown, "election: not leader".to_owned());
        assert_eq!(refusal(c.proclaim(Some(leader.clone()), "a4").await), not_leader);
        c.resign(Some(leader)).await.expect("nothing to do");
        assert_eq!(c.leader("e").await.expect("a leader"), ("b1".to_owned(), successor.rev));
    });
}

#[test]
fn candidates_without_a_lease_do_not_win() {
    // etcd 3.7.1 elects a candidate whose lease was revoked (LE-16).
    if is_etcd() {
        return println!("skipped: a known defect of etcd");
    }
    with_clients(|mut c| async move {
        let (a, b) = (c.client.grant(60).await, c.client.grant(60).await);
        let leader = c.campaign("e", a, "").await.expect("leadership");
        let next = c.spawn(|c| async move { c.campaign("e", b, "").await });
        c.wait_for_competitors("e", 2).await;
        c.revoke(b).await;
        c.resign(Some(leader)).await.expect("resigned");
        assert_eq!(refusal(in_time(next).await), (Code::Unknown, "mutex: session is expired".to_owned()));
    });
}

async fn observe(c: &Clients, name: &'static str) -> Streaming<LeaderResponse> {
    let request = LeaderRequest { name: name.into() };
    c.election.clone().observe(request).await.expect("a stream").into_inner()
}

async fn next_observed_leader(stream: &mut Streaming<LeaderResponse>) -> (String, i64) {
    let next = tokio::time::timeout(TIMEOUT, stream.message()).await.expect("a leader in time");
    leader_value(&next.expect("no error").expect("the stream goes on"))
}

#[test]
fn observers_see_each_leader_and_value() {
    with_clients(|mut c| async move {
        let (a, b) = (c.client.grant(60).await, c.client.grant(60).await);
        // This observer starts before the first leader is elected. etcd responds only after the election (LE-22).
        let early = c.spawn(|c| async move { observe(&c, "e").await });
        let leader = c.campaign("e", a, "a1").await.expect("leadership");
        c.proclaim(Some(leader.clone()), "a2").await.expect("proclaimed");
        let mut early = in_time(early).await;
        while next_observed_leader(&mut early).await.0 != "a2" {}
        // This observer starts later, after a compaction.
        let now = c.client.set("other", "v").await;
        c.client.compact(now, true).await.expect("a compaction");
        let mut late = observe(&c, "e").await;
        assert_eq!(next_observed_leader(&mut late).await, ("a2".to_owned(), leader.rev));
        let next = c.spawn(|c| async move { c.campaign("e", b, "b1").await });
        c.wait_for_competitors("e", 2).await;
        c.proclaim(Some(leader.clone()), "a3").await.expect("proclaimed");
        c.resign(Some(leader.clone())).await.expect("resigned");
        let successor = in_time(next).await.expect("leadership");
        for stream in [&mut early, &mut late] {
            assert_eq!(next_observed_leader(stream).await, ("a3".to_owned(), leader.rev));
            assert_eq!(next_observed_leader(stream).await, ("b1".to_owned(), successor.rev));
        }
        // After the leader's lease is revoked, there is no leader until the next campaign.
        c.revoke(b).await;
        let third = c.campaign("e", a, "a4").await.expect("leadership");
        for stream in [&mut early, &mut late] {
            assert_eq!(next_observed_leader(stream).await, ("a4".to_owned(), third.rev));
        }
    });
}

/// Makes a series of calls and returns a line for each: the fields of the response that are the same in every run, or
/// the error.
async fn record_responses(server: &Server) -> Vec<String> {
    let mut c = Clients::connect(server).await;
    let mut lines = Vec::new();
    let mut note = |call: &str, outcome: Result<String, Status>| {
        let shown = outcome.unwrap_or_else(|status| format!("{:?} {:?}", status.code(), status.message()));
        lines.push(format!("{call}: {shown}"));
    };
    for id in [77, -77] {
        c.client.lease.lease_grant(LeaseGrantRequest { id, ttl: 60 }).await.expect("a lease");
    }
    // No call is repeated, because actd then puts the key again, and all later revisions differ.
    for (name, lease) in [("l", 77), ("m", -77), ("", 77), ("l", 5), ("l", -1)] {
        let locked = c.lock(name, lease).await;
        let shown = locked.map(|locked| format!("{} at {}", text(&locked.key), revision(locked.header)));
        note(&format!("lock {name} {lease}"), shown);
    }
    for key in ["l/4d", "l/4d", "nothing", ""] {
        let unlocked = c.lock.unlock(UnlockRequest { key: key.into() }).await;
        note(&format!("unlock {key}"), unlocked.map(|unlocked| revision(unlocked.into_inner().header).to_string()));
    }
    for (name, lease, value) in [("e", 77, "1"), ("f", 5, ""), ("g", -77, "")] {
        let request = CampaignRequest { name: name.into(), lease, value: value.into() };
        let won = c.election.campaign(request).await.map(|response| {
            let response = response.into_inner();
            format!("{:?} at {}", response.leader, revision(response.header))
        });
        note(&format!("campaign {name} {lease} {value}"), won);
    }
    let leader = LeaderKey { name: "e".into(), key: "e/4d".into(), rev: 0, lease: 77 };
    let rev = c.leader("e").await.expect("a leader").1;
    let leaders = [
        None,
        Some(LeaderKey::default()),
        Some(leader.clone()),
        Some(LeaderKey { rev, lease: 5, ..leader.clone() }),
        Some(LeaderKey { rev, ..leader.clone() }),
        Some(LeaderKey { rev, name: "other".into(), ..leader }),
    ];
    for leader in &leaders {
        let request = ProclaimRequest { leader: leader.clone(), value: "3".into() };
        let proclaimed = c.election.proclaim(request).await;
        note(&format!("proclaim {leader:?}"), proclaimed.map(|done| revision(done.into_inner().header).to_string()));
    }
    for name in ["e", "f"] {
        let leader = c.election.leader(LeaderRequest { name: name.into() }).await.map(|response| {
            let response = response.into_inner();
            format!("{:?} at {}", leader_record(&response), revision(response.header))
        });
        note(&format!("leader {name}"), leader);
    }
    let mut stream = observe(&c, "e").await;
    let first = stream.message().await.expect("no error").expect("a leader");
    note("observe e", Ok(format!("{:?} at {}", leader_record(&first), revision(first.header))));
    for leader in &leaders {
        let resigned = c.election.resign(ResignRequest { leader: leader.clone() }).await;
        note(&format!("resign {leader:?}"), resigned.map(|done| revision(done.into_inner().header).to_string()));
    }
    lines
}

#[test]
#[ignore = "needs root or other programs"]
fn responses_are_those_of_etcd() {
    let etcd = common::tool("etcd");
    let (ours, reference) = (start(), Server::start(&etcd, &[]));
    let (ours, reference) = block_on(async { (record_responses(&ours).await, record_responses(&reference).await) });
    println!("{}", ours.join("\n"));
    assert_eq!(ours, reference);
}

#[test]
fn invalid_requests_are_rejected() {
    // Reference: semantics.md LE-5
    with_clients(|c| async move {
        let no_lease = etcd_error(Code::Unknown, "requested lease not found");
        assert_eq!(refusal(c.lock("l", 5).await), no_lease);
        assert_eq!(refusal(c.campaign("e", 5, "").await), no_lease);
        // These requests do not contain the leader's key (LE-21).
        let no_key = (Code::Unknown, "\"leader\" field must be provided".to_owned());
        assert_eq!(refusal(c.proclaim(None, "").await), no_key);
        assert_eq!(refusal(c.resign(None).await), no_key);
    });
}

/// An `etcdctl` that runs until it is interrupted.
struct Etcdctl {
    child: Child,
    lines: std::io::Lines<BufReader<std::process::ChildStdout>>,
}

impl Etcdctl {
    fn start(program: &Path, server: &Server, args: &[&str]) -> Self {
        let mut command = Command::new(program);
        command.args(["--endpoints", &server.endpoint()]).args(args).env("ETCDCTL_API", "3");
        let mut child = command.stdout(Stdio::piped()).spawn().expect("etcdctl starts");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        Self { child, lines }
    }

    fn read_output_line(&mut self) -> String {
        self.lines.next().expect("etcdctl goes on").expect("text")
    }

    fn interrupt(&mut self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).expect("our own child can be signalled");
        self.child.wait().expect("our own child can be waited for");
    }
}

impl Drop for Etcdctl {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "needs root or other programs"]
fn etcdctl_and_the_services_share_locks_and_elections() {
    let program = common::tool("etcdctl");
    let server = start();
    block_on(async {
        let mut c = Clients::connect(&server).await;
        let lease = c.client.grant(60).await;
        let mut holder = Etcdctl::start(&program, &server, &["lock", "l"]);
        assert!(holder.read_output_line().starts_with("l/"));
        let waiting = c.spawn(|c| async move { c.lock("l", lease).await });
        c.wait_for_competitors("l", 2).await;
        let mut last = Etcdctl::start(&program, &server, &["lock", "l"]);
        c.wait_for_competitors("l", 3).await;
        assert!(!waiting.is_finished(), "two clients hold the lock");
        holder.interrupt();
        let held = in_time(waiting).await.expect("the lock");
        c.unlock(held.key).await.expect("unlocked");
        assert!(last.read_output_line().starts_with("l/"));

        let mut leader = Etcdctl::start(&program, &server, &["elect", "e", "first"]);
        assert!(leader.read_output_line().starts_with("e/"));
        assert_eq!(leader.read_output_line(), "first");
        let mut stream = observe(&c, "e").await;
        assert_eq!(next_observed_leader(&mut stream).await.0, "first");
        let mut listener = Etcdctl::start(&program, &server, &["elect", "--listen", "e"]);
        assert!(listener.read_output_line().starts_with("e/"));
        assert_eq!(listener.read_output_line(), "first");
        let next = c.spawn(|c| async move { c.campaign("e", lease, "second").await });
        c.wait_for_competitors("e", 2).await;
        leader.interrupt();
        in_time(next).await.expect("leadership");
        assert_eq!(next_observed_leader(&mut stream).await.0, "second");
        assert_eq!(
            (listener.read_output_line(), listener.read_output_line()),
            (format!("e/{lease:x}"), "second".to_owned())
        );
    });
}
