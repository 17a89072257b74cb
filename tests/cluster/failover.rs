//! What clients of the other members notice when the leader crashes, falls silent, is cut off, stops or is slow.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{
        LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberRemoveRequest, MoveLeaderRequest,
        WatchCreateRequest, WatchRequest, watch_request::RequestUnion,
    },
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use common::{
    Client,
    calls::{get_range, put},
    eventually_async,
};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt;
use tonic::Code;

use crate::cluster::{
    disk_errors::DiskFault,
    members::{Cluster, TIMEOUT},
    relay::Link,
    run,
};

async fn renew(client: &mut Client, id: i64) -> Result<i64, tonic::Status> {
    let answers = client.lease.lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id })).await?;
    Ok(answers.into_inner().message().await?.expect("a response").ttl)
}

/// Runs `fault` with the index of the leader, while clients of the followers write, read and use a lease. No call may
/// fail, and each write must take effect once.
async fn expect_no_errors(flags: &[&str], fault: impl AsyncFnOnce(&mut Cluster, usize)) {
    let mut cluster = Cluster::start_program(common::server_under_test(), 3, flags).await;
    let (leader, _) = cluster.wait_for_agreement().await;
    let clients: Vec<_> = (0..10).map(|n| cluster.members[(leader + 1 + n % 2) % 3].client()).collect();
    let lease = clients[0].clone().grant(600).await;
    let (is_over, writes) = (AtomicBool::new(false), AtomicU64::new(0));
    let call_until_over = async |(n, mut client): (usize, Client)| {
        while !is_over.load(Relaxed) {
            match n {
                0 => assert_eq!(renew(&mut client, lease).await.expect("a renewal"), 600),
                1 => {
                    let request = LeaseTimeToLiveRequest { id: lease, keys: false };
                    client.lease.lease_time_to_live(request).await.expect("the remaining time");
                }
                2 | 3 => drop(client.record("counter").await),
                _ => {
                    client.put(put("counter", "")).await.expect("a write");
                    writes.fetch_add(1, Relaxed);
                }
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    let await_writes = async || {
        let goal = writes.load(Relaxed) + 50;
        eventually_async(async || (writes.load(Relaxed) >= goal).then_some(()).ok_or("too few writes")).await;
    };
    tokio::join!(join_all(clients.iter().cloned().enumerate().map(call_until_over)), async {
        await_writes().await;
        fault(&mut cluster, leader).await;
        await_writes().await;
        is_over.store(true, Relaxed);
    });
    let counter = clients[0].clone().record("counter").await.expect("the key exists");
    assert_eq!(counter.version as u64, writes.load(Relaxed));
}

async fn await_log_line(cluster: &Cluster, text: &str) {
    let is_logged = || cluster.members.iter().any(|member| member.log().contains(text));
    eventually_async(async || is_logged().then_some(()).ok_or(text)).await;
}

#[test]
fn clients_do_not_notice_a_crash_of_the_leader() {
    run(|| {
        // With this flag, only the refused connection can make the election early.
        expect_no_errors(&["--election-timeout=3000"], async |cluster, leader| {
            // Without this, the relay would still accept connections.
            cluster.members[leader].relay.abort();
            cluster.members[leader].kill();
            await_log_line(cluster, "the leader refuses connections").await;
        })
    });
}

#[test]
#[ignore = "slow"]
fn clients_do_not_notice_a_pause_of_the_leader() {
    run(|| {
        expect_no_errors(&[], async |cluster, leader| {
            cluster.members[leader].pause();
            cluster.members[(leader + 1) % 3].client().set("k", "v").await;
            // It now reads the old copies of the repeated writes from its sockets.
            cluster.members[leader].resume();
            cluster.members[leader].client().set("k", "v").await;
        })
    });
}

#[test]
#[ignore = "slow"]
fn clients_do_not_notice_a_stop_of_the_leader() {
    run(|| expect_no_errors(&[], async |cluster, leader| cluster.members[leader].terminate().await));
}

#[test]
#[ignore = "needs root or other programs"]
fn a_leader_with_a_slow_disk_hands_over_and_says_why() {
    let strace = common::tool("strace");
    // With the default limit, nobody would wait for this disk, and the leader would stay.
    let limits = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&limits, "actors: {wal: {unsynced_bytes: 0}}").unwrap();
    let flags = ["--election-timeout=3000", &format!("--limits-file={}", limits.path().display())];
    run(|| {
        expect_no_errors(&flags, async |cluster, leader| {
            let set_monitors =
                |state| cluster.members.iter().all(|m| super::problems::set_state(m.client_port, "monitor", state));
            assert!(set_monitors("paused"));
            let _fault = DiskFault::start(&strace, cluster.members[leader].pid(), ("fdatasync", "delay_enter=300ms"));
            await_log_line(cluster, "ms for a WAL fsync").await;
            assert!(set_monitors("running"));
            await_log_line(cluster, "leader_was_slow").await;
            assert_ne!(cluster.wait_for_agreement().await.0, leader);
        })
    });
}

#[test]
#[ignore = "slow"]
fn a_leader_that_is_cut_off_does_not_renew_a_revoked_lease() {
    // Reference: semantics.md H-41
    run(|| async {
        let cluster = Cluster::start(3, &["--election-timeout=2000"]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let [old, other, third] = [0, 1, 2].map(|n| &cluster.members[(leader + n) % 3]);
        let id = old.client().grant(600).await;
        renew(&mut old.client(), id).await.expect("a renewal");
        old.relay.abort();
        cluster.network.reset_all(old.id, &[other.id, third.id]);
        await_log_line(&cluster, "the leader refuses connections").await;
        other.client().lease.lease_revoke(LeaseRevokeRequest { id }).await.expect("a revocation");
        let renewal = timeout(Duration::from_secs(1), renew(&mut old.client(), id)).await;
        assert!(!matches!(renewal, Ok(Ok(1..))), "{renewal:?}");
    });
}

/// How a leader loses its cluster.
#[derive(Clone, Copy, PartialEq)]
enum Cut {
    Dropped,
    Rejected,
    /// Its process then gets little CPU time, so it counts few ticks.
    Throttled,
    /// Old responses still reach it for seconds.
    AfterDelay,
}

/// The first holder of a lock keeps renewing its lease with a leader that is cut off.
async fn expect_one_lock_holder(cut: Cut) {
    const TTL: Duration = Duration::from_secs(5);
    let cluster = Cluster::start_program(common::server_under_test(), 3, &[]).await;
    let (leader, _) = cluster.wait_for_agreement().await;
    let [old, other, third] = [0, 1, 2].map(|n| &cluster.members[(leader + n) % 3]);
    let lock = async |lease| LockClient::new(other.channel()).lock(LockRequest { name: "l".into(), lease }).await;
    let mut holder = old.client();
    let (second, first) = (holder.grant(600).await, holder.grant(TTL.as_secs() as i64).await);
    let (mut promised_until, renewals) = (Instant::now(), AtomicU64::new(0));
    let keep_renewing = async {
        loop {
            let sent_at = Instant::now();
            if let Ok(1..) = renew(&mut holder, first).await {
                promised_until = sent_at + TTL;
                renewals.fetch_add(1, Relaxed);
            }
            sleep(Duration::from_millis(25)).await;
        }
    };
    let cut_and_lock = async {
        lock(first).await.expect("a free lock");
        // Meanwhile, the members measure their delays.
        eventually_async(async || (renewals.load(Relaxed) >= 100).then_some(()).ok_or("too few renewals")).await;
        let current = &cluster.members[cluster.wait_for_agreement().await.0];
        current.client().maintenance.move_leader(MoveLeaderRequest { target_id: old.id }).await.expect("it leads");
        if cut == Cut::AfterDelay {
            // The delay grows slowly, so that the leader never misses its followers.
            for step in 1..=60 {
                let link = Link { latency: step * Duration::from_millis(50), ..Link::default() };
                [other, third].iter().for_each(|follower| cluster.network.set_link(follower.id, old.id, link));
                sleep(Duration::from_millis(100)).await;
            }
        }
        let cut_at = Instant::now();
        if cut == Cut::Rejected {
            old.relay.abort();
            cluster.network.reset_all(old.id, &[other.id, third.id]);
        } else {
            cluster.network.split(&[old.id], &[other.id, third.id]);
        }
        let throttle = async {
            loop {
                old.pause();
                sleep(Duration::from_millis(240)).await;
                old.resume();
                sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            locked = timeout(TIMEOUT, lock(second)) => locked.expect("in time").expect("the lock"),
            _ = throttle, if cut == Cut::Throttled => unreachable!(),
        };
        (cut_at, Instant::now())
    };
    let (cut_at, locked_at) = tokio::select! {
        times = cut_and_lock => times,
        _ = keep_renewing => unreachable!(),
    };
    println!("promised until {:?} after the cut, locked after {:?}", promised_until - cut_at, locked_at - cut_at);
    assert!(locked_at >= promised_until, "two clients have held the lock for {:?}", promised_until - locked_at);
    assert!(promised_until <= cut_at + TTL + Duration::from_secs(1), "renewed an election timeout after the cut");
    assert!(locked_at >= cut_at + TTL + Duration::from_secs(2), "the lease was not extended by two election timeouts");
}

#[test]
#[ignore = "slow"]
fn a_lock_has_one_holder_while_packets_to_the_leader_are_dropped() {
    run(|| expect_one_lock_holder(Cut::Dropped));
}

#[test]
#[ignore = "slow"]
fn a_lock_has_one_holder_while_packets_to_the_leader_are_rejected() {
    run(|| expect_one_lock_holder(Cut::Rejected));
}

#[test]
#[ignore = "slow"]
fn a_lock_has_one_holder_while_the_leader_is_cut_off_and_throttled() {
    run(|| expect_one_lock_holder(Cut::Throttled));
}

#[test]
#[ignore = "slow"]
fn a_lock_has_one_holder_while_old_responses_reach_a_leader_that_is_cut_off() {
    run(|| expect_one_lock_holder(Cut::AfterDelay));
}

#[test]
fn a_removed_follower_ends_its_calls_before_it_stops() {
    run(|| async {
        let mut cluster = Cluster::start(3, &["--strict-reconfig-check=false"]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let removed = (leader + 1) % 3;
        let (mut client, id) = (cluster.members[removed].client(), cluster.members[removed].id);
        let create = WatchCreateRequest { key: "other".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let mut watch = client.watch.watch(requests).await.expect("a stream").into_inner();
        watch.message().await.expect("the watch is created");
        let calls = (0..4).map(async |n| {
            let mut client = client.clone();
            loop {
                let outcome = match n {
                    0 => client.kv.range(get_range("a", "b")).await.map(drop),
                    _ => client.kv.put(put("k", "")).await.map(drop),
                };
                if let Err(status) = outcome {
                    return status;
                }
            }
        });
        let remove = async {
            let request = MemberRemoveRequest { id };
            cluster.members[leader].client().cluster.member_remove(request).await.expect("the member is removed");
        };
        let (errors, watch, ()) = tokio::join!(join_all(calls), watch.message(), remove);
        assert!(!cluster.members[removed].log().contains(r#""msg":"stopping""#), "{errors:?}");
        assert_eq!(watch.expect_err("the watch ends").code(), Code::Unavailable);
        assert_eq!(cluster.members[removed].wait_until_ended().await, Some(0));
    });
}

#[test]
fn a_follower_confirms_its_own_removal_even_if_it_misses_the_entry() {
    run(|| async {
        let cluster = Cluster::start(3, &["--strict-reconfig-check=false", "--election-timeout=5000"]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let [leader, removed] = [0, 1].map(|n| &cluster.members[(leader + n) % 3]);
        removed.client().set("k", "v").await;
        cluster.network.cut_link(leader.id, removed.id);
        let response = removed.client().cluster.member_remove(MemberRemoveRequest { id: removed.id }).await;
        assert_eq!(response.expect("the member is removed").into_inner().members.len(), 2);
    });
}

#[test]
fn early_elections_can_be_switched_off() {
    run(|| async {
        let mut cluster = Cluster::start(3, &["--early-elections=false"]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        cluster.members[leader].relay.abort();
        cluster.members[leader].kill();
        cluster.members[(leader + 1) % 3].client().set("k", "v").await;
        assert!(!cluster.members.iter().any(|member| member.log().contains("is requesting an early election")));
    });
}
