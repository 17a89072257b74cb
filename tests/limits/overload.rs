//! Load shedding and backpressure. Two limits let 200 writes a second pass, so that the capacity does not depend on the
//! machine.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use bytes::Bytes;
use common::{
    Client, Server,
    calls::{block_on, delete, get, get_range, keys, put},
    disk::SyncTime,
    eventually, eventually_async,
};
use futures_util::future::join_all;
use tokio::task::{JoinHandle, spawn_blocking};
use tonic::{Request, Status};

use crate::{
    cluster::{self, members::Cluster, relay::Link},
    monitoring::exam::machine::throttle,
    support::{doctor, run_successfully, start},
};

const CAPACITY: u32 = 200;
const DEADLINE: Duration = Duration::from_secs(1);
const REJECTION: &str = "etcdserver: too many requests";
const LIMITED_CONNECTIONS: &str = "actd_client_connections_at_stream_limit";

fn start_with_small_capacity() -> Server {
    let server = start(&["--unsafe-no-fsync"]);
    run_successfully(&server, &format!("limit gate proposals slots={}", CAPACITY / 10));
    run_successfully(&server, "limit actor wal syncs_per_second=10");
    server
}

/// Fills the socket of a connection with calls without deadlines, while the member has a fiftieth of a core. The limit
/// of streams lasts for a few seconds after that.
async fn flood_until_limited(server: &Server, client: &Client) -> Flood {
    let (mut flood, quota) = (Flood::new(client, 2_000, None), throttle(server, 0.02));
    flood.for_seconds(3).await;
    drop(quota);
    eventually_async(async || server.metric(LIMITED_CONNECTIONS) == Some(1.0)).await;
    flood
}

fn within<T>(deadline: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline);
    request
}

fn is_rejection<T>(result: &Result<T, Status>) -> bool {
    result.as_ref().is_err_and(|status| status.message() == REJECTION)
}

/// Puts the keys `/registry/events/0`, `/registry/events/1` and so on at a fixed rate, whether or not earlier puts are
/// answered.
struct Flood {
    client: Client,
    /// Replaces `events` in the keys.
    resource: &'static str,
    value: Bytes,
    per_second: u32,
    deadline: Option<Duration>,
    calls: Vec<JoinHandle<Result<(), Status>>>,
}

impl Flood {
    fn new(client: &Client, per_second: u32, deadline: Option<Duration>) -> Self {
        Self {
            client: client.clone(),
            resource: "events",
            value: Bytes::new(),
            per_second,
            deadline,
            calls: Vec::new(),
        }
    }

    fn with_values(self, resource: &'static str, value_bytes: usize) -> Self {
        Self { resource, value: vec![0; value_bytes].into(), ..self }
    }

    /// Sends puts while `other` runs, and returns its result.
    async fn beside<T>(&mut self, other: impl Future<Output = T>) -> T {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / self.per_second);
        let send = async {
            loop {
                ticks.tick().await;
                let key = format!("/registry/{}/{}", self.resource, self.calls.len());
                let mut request = Request::new(put(key, self.value.clone()));
                self.deadline.into_iter().for_each(|deadline| request.set_timeout(deadline));
                let mut client = self.client.clone();
                self.calls.push(tokio::spawn(async move { client.kv.put(request).await.map(drop) }));
            }
        };
        tokio::select! {
            () = send => unreachable!(),
            result = other => result,
        }
    }

    async fn for_seconds(&mut self, seconds: u64) {
        self.beside(tokio::time::sleep(Duration::from_secs(seconds))).await;
    }

    async fn until_shed(&mut self) {
        let mut client = self.client.clone();
        let is_shed =
            async move || is_rejection(&client.kv.put(within(DEADLINE, put("/registry/events/probe", ""))).await);
        self.beside(eventually_async(is_shed)).await;
    }

    async fn results(self) -> Vec<Result<(), Status>> {
        join_all(self.calls).await.into_iter().map(Result::unwrap).collect()
    }
}

#[test]
#[ignore = "needs an idle machine"]
fn an_overloaded_member_rejects_the_excess_and_answers_what_it_applies() {
    let server = start_with_small_capacity();
    block_on(async {
        let mut client = Client::connect(&server).await;
        let mut flood = Flood::new(&client, 2 * CAPACITY, Some(DEADLINE));
        flood.until_shed().await;
        let first = flood.calls.len();
        let mut quiet = client.clone();
        let use_quiet_prefix = async {
            for _ in 0..15 {
                quiet.kv.put(within(DEADLINE, put("/registry/pods/key", ""))).await.expect("a quiet prefix is served");
                quiet.kv.range(within(DEADLINE, get("/registry/events/0"))).await.expect("a slow disk sheds no read");
            }
        };
        flood.beside(use_quiet_prefix).await;
        let results = flood.results().await;
        let applied = keys(&client.range(get_range("/registry/events/", "/registry/events0")).await.unwrap());
        let is_applied = |number: usize| applied.contains(&format!("/registry/events/{number}"));
        assert!(!results.iter().enumerate().any(|(number, result)| is_rejection(result) && is_applied(number)));

        let applied_count = (first..results.len()).filter(|number| is_applied(*number)).count();
        let answered = results[first..].iter().filter(|result| result.is_ok()).count();
        println!("{} sent, {applied_count} applied, {answered} answered", results.len() - first);
        assert!(answered > CAPACITY as usize && 100 * answered >= 95 * applied_count);
        client.kv.put(within(DEADLINE, put("/registry/events/after", ""))).await.expect("the overload is over");
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn what_releases_a_lock_is_not_shed() {
    let server = start_with_small_capacity();
    block_on(async {
        let mut client = Client::connect(&server).await;
        let id = client.grant(600).await;
        client.put(PutRequest { lease: id, ..put("/registry/events/lock", "") }).await.unwrap();
        let mut flood = Flood::new(&client, 4 * CAPACITY, Some(DEADLINE));
        flood.until_shed().await;
        // They wait in the same queue as the flood, in which three of four calls are shed.
        let release = async |_| {
            let mut client = client.clone();
            let deleted = client.kv.delete_range(within(DEADLINE, delete("/registry/events/lock"))).await;
            let revoked = client.lease.lease_revoke(within(DEADLINE, LeaseRevokeRequest { id })).await;
            is_rejection(&deleted) || is_rejection(&revoked)
        };
        assert_eq!(flood.beside(join_all((0..10).map(release))).await, [false; 10]);
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn doctor_and_the_metrics_name_the_owner_until_shedding_is_turned_off() {
    let server = std::sync::Arc::new(start_with_small_capacity());
    block_on(async {
        let client = Client::connect(&server).await;
        let mut flood = Flood::new(&client, 2 * CAPACITY, Some(DEADLINE));
        flood.until_shed().await;
        let server = server.clone();
        let operator = spawn_blocking(move || {
            let text = eventually("doctor sees the overload", || {
                let text = doctor(&server, "");
                let is_seen = text.contains("Load shedding is rejecting calls:") && text.contains("127.0.0.1 sends");
                if is_seen { Ok(text) } else { Err(text) }
            });
            assert!(!text.contains("actdctl limit owner"), "a rate limit would help nobody else: {text}");
            assert!(server.metric(r#"actd_owner_refusals_total{owner="127.0.0.1"}"#) > Some(0.0));
            run_successfully(&server, "limit actor raft gate_timeout=unlimited");
        });
        flood.beside(operator).await.unwrap();
        let first = flood.calls.len();
        flood.for_seconds(2).await;
        assert!(!flood.results().await[first..].iter().any(is_rejection));
    });
}

/// Lets each of `clients` put a key, and repeat this for `time`. All must succeed, although most wait for half of their
/// deadline.
fn expect_to_fit(clients: u32, time: Duration) {
    let server = start_with_small_capacity();
    let deadline = (Duration::from_secs(1) * clients / CAPACITY).mul_f64(1.6);
    block_on(async {
        let (client, began) = (Client::connect(&server).await, Instant::now());
        let repeat = async |_| {
            loop {
                client.clone().kv.put(within(deadline, put("key", ""))).await.expect("the load fits");
                if began.elapsed() >= time {
                    return;
                }
            }
        };
        join_all((0..clients).map(repeat)).await;
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn a_burst_that_fits_gets_no_error() {
    expect_to_fit(2 * CAPACITY, Duration::ZERO);
}

#[test]
#[ignore = "needs an idle machine"]
fn a_crowd_that_waits_for_its_answers_gets_no_error() {
    expect_to_fit(3 * CAPACITY / 2, Duration::from_secs(4));
}

/// Lets `clients` clients put keys until `other` ends. Each waits for its answer, and none may get an error.
async fn beside_crowd<T>(client: &Client, clients: u32, deadline: Duration, other: impl Future<Output = T>) -> T {
    let repeat = async |_| {
        loop {
            let request = within(deadline, put("/registry/events/crowd", ""));
            client.clone().kv.put(request).await.expect("the crowd is in no danger");
        }
    };
    tokio::select! {
        _ = join_all((0..clients).map(repeat)) => unreachable!(),
        result = other => result,
    }
}

#[test]
#[ignore = "needs an idle machine"]
fn calls_that_miss_a_short_deadline_do_not_shed_those_with_a_longer_one() {
    let server = start_with_small_capacity();
    block_on(async {
        let client = Client::connect(&server).await;
        // Each put waits for about 1.2 s.
        let mut short = Flood::new(&client, 15, Some(DEADLINE));
        let shed_and_go_on = async {
            short.until_shed().await;
            short.for_seconds(2).await;
        };
        beside_crowd(&client, 6 * CAPACITY / 5, 2 * DEADLINE, shed_and_go_on).await;
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn shedding_ends_with_the_overload_although_other_calls_keep_missing_a_tiny_deadline() {
    let server = start_with_small_capacity();
    block_on(async {
        let client = Client::connect(&server).await;
        let mut flood = Flood::new(&client, 2 * CAPACITY, Some(DEADLINE));
        flood.until_shed().await;
        flood.results().await;
        let mut tiny = Flood::new(&client, 20, Some(Duration::from_millis(40)));
        // The last of these puts waits for over a third of its deadline.
        let put_one = async |_| client.clone().kv.put(within(DEADLINE, put("/registry/events/burst", ""))).await;
        let burst_fits = async || join_all((0..CAPACITY / 2).map(put_one)).await.iter().all(Result::is_ok);
        let bursts = async {
            eventually_async(burst_fits).await;
            for _ in 0..6 {
                assert!(burst_fits().await, "shedding has begun again");
            }
        };
        tiny.beside(bursts).await;
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn a_disk_whose_fsync_varies_causes_no_error() {
    let mut server = start(&[]);
    server.terminate();
    let sync_time = SyncTime::preload(&mut server, Duration::ZERO);
    server.restart();
    block_on(async {
        let mut flood = Flood::new(&Client::connect(&server).await, 1_000, Some(DEADLINE));
        for millis in [2, 2, 250, 300, 2, 300, 280, 300, 250, 300] {
            sync_time.set(Duration::from_millis(millis));
            flood.beside(tokio::time::sleep(Duration::from_millis(400))).await;
        }
        assert_eq!(flood.results().await.iter().filter(|result| result.is_err()).count(), 0);
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn a_disk_that_is_too_slow_for_some_deadlines_causes_no_rejection() {
    let mut server = start(&[]);
    server.terminate();
    let _sync_time = SyncTime::preload(&mut server, Duration::from_millis(200));
    server.restart();
    block_on(async {
        // Each put needs 200 to 400 ms. Rejections would make none faster.
        let mut flood = Flood::new(&Client::connect(&server).await, 200, Some(Duration::from_millis(330)));
        flood.for_seconds(4).await;
        let results = flood.results().await;
        let rejected = results.iter().filter(|result| is_rejection(result)).count();
        let failed = results.iter().filter(|result| result.is_err()).count();
        assert!(failed > results.len() / 10 && rejected < results.len() / 50, "{failed} failed, {rejected} rejected");
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn a_disk_that_is_too_slow_for_nearly_all_deadlines_causes_no_rejection() {
    let mut server = start(&[]);
    server.terminate();
    let _sync_time = SyncTime::preload(&mut server, Duration::from_millis(300));
    server.restart();
    block_on(async {
        // Each put needs 300 to 600 ms. Rejections would use up the retries of a client before the disk has recovered.
        let mut flood = Flood::new(&Client::connect(&server).await, 200, Some(Duration::from_millis(330)));
        flood.for_seconds(4).await;
        let results = flood.results().await;
        let rejected = results.iter().filter(|result| is_rejection(result)).count();
        let failed = results.iter().filter(|result| result.is_err()).count();
        assert!(
            failed > results.len() * 8 / 10 && rejected < results.len() / 50,
            "{failed} failed, {rejected} rejected"
        );
    });
}

/// Starts a cluster whose leader sends at most 6 MB a second to each follower. Also returns a client of the leader.
async fn start_with_thin_links(gate_bytes: &str) -> (Cluster, Client) {
    let cluster = Cluster::start(3, &[]).await;
    let leader = &cluster.members[cluster.wait_for_leader().await];
    let mut tool = Command::new(common::actdctl());
    tool.args(["--endpoints", &leader.endpoint(), "limit", "gate", "proposals", &format!("bytes={gate_bytes}")]);
    common::run_with_input(&mut tool, "").expect("the limit is set");
    for follower_id in cluster.ids() {
        // The relay forwards up to 64 KiB at a time.
        cluster.network.set_link(leader.id, follower_id, Link { delay: Duration::from_millis(10), ..Link::default() });
    }
    let client = leader.client();
    (cluster, client)
}

#[test]
#[ignore = "needs an idle machine"]
fn small_writes_succeed_while_large_ones_overload_the_links() {
    cluster::run(|| async {
        let (_cluster, client) = start_with_thin_links("1MiB").await;
        let mut large = Flood::new(&client, 45, Some(2 * DEADLINE)).with_values("secrets", 200_000);
        let mut small = Flood::new(&client, 60, Some(2 * DEADLINE)).with_values("leases", 100);
        large.beside(small.for_seconds(8)).await;
        assert!(large.results().await.iter().any(Result::is_err), "the links are overloaded");
        let failures = Vec::from_iter(small.results().await.into_iter().filter_map(Result::err));
        assert!(failures.is_empty(), "{} have failed, the first with {}", failures.len(), failures[0]);
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn writes_that_queue_on_an_overloaded_link_are_shed() {
    cluster::run(|| async {
        // The link needs over a second for what the gate admits. So without load shedding, all puts would be too late.
        let (_cluster, client) = start_with_thin_links("8MiB").await;
        let mut flood = Flood::new(&client, 500, Some(DEADLINE / 2)).with_values("events", 20_000);
        flood.for_seconds(4).await;
        let first = flood.calls.len();
        flood.for_seconds(6).await;
        let results = flood.results().await;
        let answered = results[first..].iter().filter(|result| result.is_ok()).count();
        println!("{} sent, {answered} answered", results.len() - first);
        assert!(answered > (results.len() - first) / 10);
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn a_connection_without_deadlines_is_slowed_down_and_keeps_its_lease() {
    let server = start(&["--unsafe-no-fsync"]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        let id = client.grant(5).await;
        let (renewals, requests) = tokio::sync::mpsc::channel(1);
        renewals.send(LeaseKeepAliveRequest { id }).await.unwrap();
        let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
        let mut responses = client.lease.lease_keep_alive(requests).await.unwrap().into_inner();
        let keep_alive = async {
            while responses.message().await.unwrap().unwrap().ttl > 0 {
                tokio::time::sleep(Duration::from_millis(500)).await;
                renewals.send(LeaseKeepAliveRequest { id }).await.unwrap();
            }
        };
        let overload = async {
            let flood = flood_until_limited(&server, &client).await;
            flood.results().await.into_iter().for_each(|result| result.expect("no put fails"));
        };
        tokio::select! {
            () = keep_alive => panic!("the lease has expired"),
            () = overload => {}
        }
        eventually_async(async || server.metric(LIMITED_CONNECTIONS) == Some(0.0)).await;
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn a_full_gate_does_not_hold_back_the_reads_of_a_connection_without_deadlines() {
    let server = start_with_small_capacity();
    block_on(async {
        let mut client = Client::connect(&server).await;
        Flood::new(&client, 2 * CAPACITY, None).for_seconds(3).await;
        assert_eq!(server.metric(LIMITED_CONNECTIONS), Some(0.0));
        client.kv.range(within(DEADLINE, get_range("/a", "/b"))).await.expect("a read passes the writes");
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn ten_thousand_waiters_on_a_limited_connection_get_their_turns() {
    let server = start(&["--unsafe-no-fsync"]);
    block_on(async {
        let channel = common::raw::channel(&server).await;
        let client = Client::from_channel(channel.clone());
        let leases = join_all((0..100).map(|_| async { client.clone().grant(600).await })).await;
        flood_until_limited(&server, &client).await;
        let take_turn = |number: usize| {
            let (mut locks, lease) = (LockClient::new(channel.clone()), leases[number / 100]);
            tokio::spawn(async move {
                let held = locks.lock(LockRequest { name: format!("lock-{}", number % 100).into(), lease }).await?;
                locks.unlock(UnlockRequest { key: held.into_inner().key }).await
            })
        };
        let turns = join_all((0..10_000).map(take_turn));
        let turns = tokio::time::timeout(Duration::from_secs(60), turns).await.expect("all get their turns in time");
        turns.into_iter().for_each(|turn| _ = turn.unwrap().expect("a turn with the lock"));
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn no_rejection_orphans_the_key_of_a_go_mutex_or_election() {
    let server = start_with_small_capacity();
    let mut go = Command::new(common::tool("go"));
    go.args(["run", "-buildvcs=false", "./overload", &server.endpoint()]);
    let output = common::run_with_input(go.current_dir(common::repository().join("tests/clients/go")), "");
    println!("{}", output.expect("no key is left behind"));
}
