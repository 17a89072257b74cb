//! Tests clusters of real processes under load and with faults. `README.md` in this directory describes longer runs.

#[cfg(feature = "all-tests")]
mod auth;
#[cfg(feature = "all-tests")]
mod auto_join;
#[cfg(feature = "all-tests")]
mod backup;
#[cfg(feature = "all-tests")]
mod backup_faults;
mod bootstrap;
#[cfg(feature = "all-tests")]
mod bulk;
mod corruption;
mod created_alone;
#[cfg(feature = "all-tests")]
mod disaster;
mod disk_errors;
mod failover;
mod first_start;
mod history;
mod kubernetes;
#[cfg(feature = "all-tests")]
mod leases;
#[cfg(feature = "all-tests")]
mod links;
mod load;
mod locks;
pub(crate) mod members;
mod membership;
#[cfg(feature = "all-tests")]
mod mixed_clusters;
mod problems;
pub(crate) mod relay;
#[cfg(feature = "all-tests")]
mod repair;
mod secure_recovery;
mod site;
#[cfg(feature = "all-tests")]
mod snapshots;
mod sockets;
mod stalls;
mod standbys;
#[cfg(feature = "all-tests")]
mod step_aside;
#[cfg(feature = "all-tests")]
mod suspended_leader;
#[cfg(feature = "all-tests")]
mod wrong_data;

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, MoveLeaderRequest, PutRequest, RangeRequest,
};
use common::eventually_async;
use load::Load;
use members::Cluster;
use relay::Link;

/// Number of rounds for each kind of fault: `CLUSTER_ROUNDS` if it is set, and otherwise one.
fn rounds() -> usize {
    std::env::var("CLUSTER_ROUNDS").map_or(1, |rounds| rounds.parse().expect("CLUSTER_ROUNDS is a number"))
}

/// Limits how many tests run at the same time, because each starts several servers and depends on timeouts. The tests
/// mostly wait, so three of them fit on two cores.
static RUNNING_TESTS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(3);

pub(crate) fn run<F: Future<Output = ()>>(test: impl FnOnce() -> F) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let _permit = RUNNING_TESTS.acquire().await.expect("the semaphore is never closed");
        test().await;
    });
}

const WRITERS: usize = 4;
/// Number of successful writes between two faults.
const WRITES_PER_STEP: usize = 60;
/// With these flags, members keep only a few log entries, so that restarted followers need a snapshot.
const SHORT_LOG_FLAGS: [&str; 2] = ["--snapshot-count=50", "--snapshot-catchup-entries=20"];

/// How long writes may pause after a leader has failed: two election timeouts and one second, plus a reserve for a busy
/// machine.
const WRITE_PAUSE_MAX: Duration = Duration::from_secs(6);

/// Waits until `writes` more writes have succeeded, and causes no fault in this time. Checks that leader and term do
/// not change, and returns the leader.
async fn run_without_fault(cluster: &Cluster, load: &Load, writes: usize) -> usize {
    let (leader, term) = cluster.wait_for_agreement().await;
    load.wait_for_writes(writes).await;
    assert_eq!(cluster.wait_for_agreement().await, (leader, term), "the leader or the term changed without a fault");
    leader
}

#[test]
#[ignore = "slow"]
fn killed_leaders_lose_no_writes() {
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        let load = Load::start(&cluster, WRITERS, 1);
        let mut longest_pause = Duration::ZERO;
        for _ in 0..rounds() {
            let leader = run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
            load.reset_longest_write_pause();
            cluster.members[leader].kill();
            load.wait_for_writes(WRITES_PER_STEP).await;
            longest_pause = longest_pause.max(load.longest_write_pause());
            cluster.restart(leader);
        }
        run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
        println!("longest pause of writes after a leader was killed: {longest_pause:?}");
        assert!(longest_pause < WRITE_PAUSE_MAX, "writes paused for {longest_pause:?}");
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn killing_all_members_loses_no_acknowledged_writes() {
    run(|| async {
        let mut cluster = Cluster::start(3, &SHORT_LOG_FLAGS).await;
        let load = Load::start(&cluster, WRITERS, 3);
        for _ in 0..rounds() {
            load.wait_for_writes(2 * WRITES_PER_STEP).await;
            for member in &mut cluster.members {
                member.kill();
            }
            for i in 0..3 {
                cluster.restart(i);
            }
            run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
        }
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn a_paused_leader_serves_no_stale_reads() {
    // The clients of `Load` also keep a lease alive, and check that it does not expire.
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        let load = Load::start(&cluster, WRITERS, 4);
        for _ in 0..rounds() {
            let leader = run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
            cluster.members[leader].pause();
            load.wait_for_writes(WRITES_PER_STEP).await;
            cluster.members[leader].resume();
        }
        run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn clusters_recover_from_all_kinds_of_partitions() {
    run(|| async {
        let cluster = Cluster::start(3, &SHORT_LOG_FLAGS).await;
        let ids = cluster.ids();
        let load = Load::start(&cluster, WRITERS, 5);
        for round in 0..4 * rounds() {
            let leader = run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
            let term = cluster.term().await;
            let (l, f, g) = (ids[leader], ids[(leader + 1) % 3], ids[(leader + 2) % 3]);
            match round % 4 {
                0 => cluster.network.split(&[l], &[f, g]),
                1 => cluster.network.split(&[f], &[l, g]),
                2 => cluster.network.cut_link(l, f),
                _ => {
                    cluster.network.cut_link(f, l);
                    cluster.network.cut_link(l, g);
                }
            }
            // Waits for a fixed time instead of for writes, because some of the partitions may leave no leader.
            tokio::time::sleep(Duration::from_secs(3)).await;
            cluster.network.heal();
            if matches!(round % 4, 1 | 2) {
                // With pre-vote, an isolated follower does not start an election.
                assert_eq!(
                    cluster.wait_for_agreement().await,
                    (leader, term),
                    "an isolated follower caused an election"
                );
            }
        }
        run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn a_follower_stays_in_sync_although_no_member_can_reach_it() {
    // The follower acknowledges entries through a stream that the leader has opened. When this connection is dead, it
    // must use a connection of its own.
    run(|| async {
        let cluster = Cluster::start(3, &["--unsafe-no-fsync"]).await;
        let (leader, term) = cluster.wait_for_agreement().await;
        let follower = (leader + 1) % 3;
        cluster.network.make_unreachable(cluster.ids()[follower]);
        // Without acknowledgements, the leader sends at most 512 messages.
        let mut kv = cluster.members[leader].client().kv;
        for n in 0..600 {
            let put = PutRequest { key: "k".into(), value: n.to_string().into(), ..Default::default() };
            kv.put(put).await.expect("the put succeeds");
        }
        cluster.wait_until_equal().await;
        assert_eq!(cluster.wait_for_agreement().await, (leader, term), "the leader or the term changed");
    });
}

#[test]
#[ignore = "slow"]
fn an_isolated_follower_forwards_no_renewals() {
    // Reference: semantics.md L-10
    // Forwarded renewals do not contain the ID of the follower. To block them, the relay looks up which process has
    // opened the connection.
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        let ids = cluster.ids();
        let (leader, _) = cluster.wait_for_agreement().await;
        let follower = (leader + 1) % 3;
        let mut client = cluster.members[follower].client().lease;
        let grant = LeaseGrantRequest { ttl: 60, id: 0 };
        let id = client.lease_grant(grant).await.expect("the lease is granted").into_inner().id;
        let renew = async |timeout| {
            let mut client = cluster.members[follower].client().lease;
            let (sender, requests) = tokio::sync::mpsc::channel(1);
            sender.send(LeaseKeepAliveRequest { id }).await.expect("the receiver exists");
            let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
            let answer = async { client.lease_keep_alive(requests).await?.into_inner().message().await };
            matches!(tokio::time::timeout(timeout, answer).await, Ok(Ok(Some(answer))) if answer.ttl == 60)
        };
        assert!(renew(members::TIMEOUT).await);
        cluster.network.split(&[ids[follower]], &[ids[leader], ids[(leader + 2) % 3]]);
        assert!(!renew(Duration::from_millis(700)).await, "a renewal passed the partition");
        cluster.network.heal();
        cluster.wait_for_agreement().await;
        assert!(renew(members::TIMEOUT).await);
    });
}

#[test]
#[ignore = "slow"]
fn a_minority_serves_no_linearizable_calls() {
    // Reference: semantics.md D-18
    run(|| async {
        let cluster = Cluster::start(5, &[]).await;
        let ids = cluster.ids();
        let load = Load::start(&cluster, WRITERS, 6);
        load.wait_for_writes(WRITES_PER_STEP).await;
        let leader = cluster.wait_for_leader().await;
        let minority: Vec<usize> = vec![leader, (leader + 1) % 5];
        let (minority_ids, majority_ids): (Vec<u64>, Vec<u64>) =
            ids.iter().partition(|id| minority.iter().any(|i| ids[*i] == **id));
        cluster.network.split(&minority_ids, &majority_ids);
        load.wait_for_writes(WRITES_PER_STEP).await;
        for i in minority {
            let mut kv = cluster.members[i].client().kv;
            let range = RangeRequest { key: "k00".into(), ..Default::default() };
            let read = tokio::time::timeout(Duration::from_secs(3), kv.range(range.clone())).await;
            assert!(!matches!(read, Ok(Ok(_))), "a linearizable read succeeded without a quorum: {read:?}");
            let put = PutRequest { key: "minority".into(), value: "x".into(), ..Default::default() };
            let put = tokio::time::timeout(Duration::from_secs(1), kv.put(put)).await;
            assert!(!matches!(put, Ok(Ok(_))));
            let range = RangeRequest { serializable: true, ..range };
            kv.range(range).await.expect("the serializable read succeeds");
        }
        cluster.network.heal();
        run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn slow_and_lossy_links_cause_no_errors() {
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        let ids = cluster.ids();
        let load = Load::start(&cluster, WRITERS, 7);
        for round in 0..rounds() {
            let leader_and_term = cluster.wait_for_agreement().await;
            for a in &ids {
                for b in ids.iter().filter(|b| *b != a) {
                    let link = match round % 2 {
                        0 => Link { delay: Duration::from_millis(30), ..Link::default() },
                        _ => Link { delay: Duration::from_millis(2), reset_probability: 0.02, ..Link::default() },
                    };
                    cluster.network.set_link(*a, *b, link);
                }
            }
            load.wait_for_writes(2 * WRITES_PER_STEP).await;
            if round % 2 == 0 {
                assert_eq!(cluster.wait_for_agreement().await, leader_and_term, "slow links caused an election");
            }
            cluster.network.heal();
            run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
        }
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn a_rolling_restart_transfers_leadership() {
    // Reference: semantics.md C-44
    run(|| async {
        let mut cluster = Cluster::start(3, &SHORT_LOG_FLAGS).await;
        let load = Load::start(&cluster, WRITERS, 8);
        let mut longest_pause = Duration::ZERO;
        for round in 0..rounds() * 3 {
            let leader = run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
            let term = cluster.term().await;
            // Restarts the leader first, because this is the most difficult case.
            let restarted = if round % 3 == 0 { leader } else { round % 3 };
            load.reset_longest_write_pause();
            cluster.members[restarted].terminate().await;
            load.wait_for_writes(WRITES_PER_STEP).await;
            longest_pause = longest_pause.max(load.longest_write_pause());
            if restarted != leader {
                assert_eq!(cluster.term().await, term, "an election without a failed leader");
            }
            cluster.restart(restarted);
        }
        run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
        println!("longest pause of writes when a member was stopped: {longest_pause:?}");
        assert!(longest_pause < Duration::from_secs(5), "writes paused for {longest_pause:?}");
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn leadership_can_be_transferred_under_load() {
    // Reference: semantics.md M-38 to M-40
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        let load = Load::start(&cluster, WRITERS, 9);
        for _ in 0..rounds() {
            let leader = run_without_fault(&cluster, &load, WRITES_PER_STEP).await;
            let term = cluster.term().await;
            let target = (leader + 1) % 3;
            let target_id = cluster.members[target].id;
            let mut client = cluster.members[leader].client().maintenance;
            client.move_leader(MoveLeaderRequest { target_id }).await.expect("the transfer succeeds");
            assert_eq!(cluster.wait_for_agreement().await, (target, term + 1), "more than one election for a transfer");
        }
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn members_can_be_replaced_under_load() {
    // Reference: semantics.md C-7 to C-23
    run(|| async {
        let mut cluster = Cluster::start(3, &SHORT_LOG_FLAGS).await;
        let load = Load::start(&cluster, WRITERS, 10);
        let leader = run_without_fault(&cluster, &load, 4 * WRITES_PER_STEP).await;
        let leader_id = cluster.members[leader].id;
        let term = cluster.term().await;
        // Adds a learner, promotes it and removes another member.
        let new = cluster.add(leader, true).await;
        // The leader ignores the token, because authentication is disabled.
        cluster.promote(leader, new, Some("abc.1")).await;
        let old = (leader + 1) % 3;
        cluster.remove(leader, old).await;
        load.connect_to_members(&cluster);
        load.wait_for_writes(2 * WRITES_PER_STEP).await;
        // Replaces a stopped member by a new one, which is a voter from the beginning.
        let leader = cluster.wait_for_leader().await;
        let dead = (leader + 1) % 3;
        cluster.members[dead].kill();
        cluster.remove(leader, dead).await;
        load.connect_to_members(&cluster);
        let leader = cluster.wait_for_leader().await;
        cluster.add(leader, false).await;
        load.connect_to_members(&cluster);
        let leader = run_without_fault(&cluster, &load, 2 * WRITES_PER_STEP).await;
        let now = (cluster.members[leader].id, cluster.term().await);
        assert_eq!(now, (leader_id, term), "the leader or the term changed");
        println!("{:?}", load.finish(&cluster).await);
    });
}

#[test]
#[ignore = "slow"]
fn a_new_member_gets_a_snapshot() {
    // Reference: semantics.md C-17, D-26
    // Replaces a follower. The leader has already truncated its log, so the new member needs a snapshot.
    run(|| async {
        let mut cluster = Cluster::start(3, &SHORT_LOG_FLAGS).await;
        let load = Load::start(&cluster, WRITERS, 11);
        for _ in 0..rounds() {
            let leader = run_without_fault(&cluster, &load, 5 * WRITES_PER_STEP).await;
            let (leader_id, term) = (cluster.members[leader].id, cluster.term().await);
            let follower = (leader + 1) % 3;
            cluster.members[follower].kill();
            cluster.remove(leader, follower).await;
            load.connect_to_members(&cluster);
            let leader = cluster.wait_for_leader().await;
            load.reset_longest_write_pause();
            let (began, before) = (Instant::now(), load.acknowledged_writes());
            let new = cluster.add(leader, false).await;
            eventually_async(async || cluster.members[new].log().contains("received a database snapshot")).await;
            let (writes_meanwhile, write_pause) = (load.acknowledged_writes() - before, load.longest_write_pause());
            assert!(writes_meanwhile > 0, "no write succeeded while the snapshot was sent");
            load.connect_to_members(&cluster);
            load.wait_for_writes(WRITES_PER_STEP).await;
            eventually_async(async || cluster.members[new].status().await).await;
            println!("the new member responds after {:?}", began.elapsed());
            println!("{writes_meanwhile} writes while the snapshot was sent; longest pause of writes: {write_pause:?}");
            let metrics = common::http_get(cluster.members[new].client_port, "/metrics").expect("read /metrics");
            let received = metrics.lines().filter(|line| line.starts_with("etcd_network_snapshot_receive_success{"));
            assert_eq!(
                received.filter(|line| line.ends_with(" 1")).count(),
                1,
                "expected one snapshot from one member"
            );
            let (leader, new_term) = cluster.wait_for_agreement().await;
            assert_eq!((cluster.members[leader].id, new_term), (leader_id, term), "the leader or the term changed");
        }
        println!("{:?}", load.finish(&cluster).await);
    });
}
