//! Leases in a cluster: a new leader must know all of them, and followers forward renewals to the leader.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::{
    AlarmRequest, AlarmType, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest,
    MoveLeaderRequest, alarm_request::AlarmAction,
};
use common::{Client, calls::put, eventually_async};
use futures_util::future::join_all;
use tokio::{task::JoinSet, time::interval};
use tokio_stream::wrappers::ReceiverStream;

use crate::cluster::{disk_errors::DiskFault, members::Cluster, rounds, run};

const TTL: i64 = 10;
/// Number of streams for renewals. Each stream renews an equal part of the leases.
const STREAMS: usize = 50;
/// Limit on connections from a follower to the leader: those for forwarded calls, plus a few for raft and probes.
const CONNECTIONS_MAX: usize = 24;

/// Number of leases: 500 unless `CLUSTER_LEASES` is set.
fn lease_count() -> usize {
    std::env::var("CLUSTER_LEASES").map_or(500, |n| n.parse().expect("CLUSTER_LEASES is a number"))
}

/// Grants `count` leases. Sends `renewals` renewals for each lease, three per TTL.
async fn grant_and_renew_leases(client: Client, count: usize, renewals: usize) {
    let mut lease = client.lease;
    let mut ids = Vec::new();
    for _ in 0..count {
        let grant = LeaseGrantRequest { ttl: TTL, id: 0 };
        ids.push(lease.lease_grant(grant).await.expect("the lease is granted").into_inner().id);
    }
    let (sender, requests) = tokio::sync::mpsc::channel(count);
    let answers = lease.lease_keep_alive(ReceiverStream::new(requests)).await.expect("the stream opens");
    let mut answers = answers.into_inner();
    let mut ticks = interval(Duration::from_secs(TTL.unsigned_abs()) / 3);
    for _ in 0..renewals {
        ticks.tick().await;
        for id in &ids {
            sender.send(LeaseKeepAliveRequest { id: *id }).await.expect("the stream is open");
        }
        for id in &ids {
            let answer = answers.message().await.expect("a response").expect("the stream is open");
            assert_eq!((answer.id, answer.ttl), (*id, TTL), "a lease expired although it was kept alive");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_new_leader_knows_all_leases() {
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        for _ in 0..rounds() {
            let (leader, _) = cluster.wait_for_agreement().await;
            let target = &cluster.members[(leader + 1) % 3];
            let (mut old_leader, mut new_leader) = (cluster.members[leader].client(), target.client());
            let grant = LeaseGrantRequest { ttl: 60, id: 0 };
            let id = old_leader.lease.lease_grant(grant).await.expect("the lease is granted").into_inner().id;
            let transfer = MoveLeaderRequest { target_id: target.id };
            old_leader.maintenance.move_leader(transfer).await.expect("the transfer succeeds");
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let response = new_leader.lease.lease_time_to_live(request).await.expect("a response").into_inner();
            assert!(response.ttl > 0, "the new leader does not know the lease: {response:?}");
        }
    });
}

#[test]
#[ignore = "slow"]
fn renewals_through_a_follower_reuse_connections() {
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let follower = (leader + 1) % 3;
        let (count, renewals) = (lease_count() / STREAMS, 3 * rounds());
        let mut streams = JoinSet::new();
        for _ in 0..STREAMS {
            streams.spawn(grant_and_renew_leases(cluster.members[follower].client(), count, renewals));
        }
        while let Some(done) = streams.join_next().await {
            done.expect("the task does not panic");
        }
        let mut client = cluster.members[follower].client().lease;
        let found = client.lease_leases(LeaseLeasesRequest {}).await.expect("a response").into_inner().leases.len();
        let opened_connections =
            cluster.network.opened_connections(cluster.members[follower].id, cluster.members[leader].id);
        println!("{} renewals of {found} leases over {opened_connections} connections", count * STREAMS * renewals);
        assert_eq!(found, count * STREAMS);
        assert!(
            opened_connections <= CONNECTIONS_MAX,
            "the follower opened {opened_connections} connections to the leader"
        );
    });
}

async fn renew_lease(client: &Client, id: i64) -> i64 {
    let requests = tokio_stream::once(LeaseKeepAliveRequest { id });
    let answers = client.lease.clone().lease_keep_alive(requests).await.expect("the stream opens");
    answers.into_inner().message().await.expect("a response").expect("a response").ttl
}

#[test]
#[ignore = "slow"]
fn renewals_of_expired_leases_do_not_delay_other_renewals() {
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let follower = cluster.members[(leader + 1) % 3].client();
        let mut lease = follower.lease.clone();
        let mut ids = Vec::new();
        // The second half must not expire before the alarm below is raised.
        for ttl in [60, 6] {
            for _ in 0..30 {
                let grant = LeaseGrantRequest { ttl, id: 0 };
                ids.push(lease.lease_grant(grant).await.expect("the lease is granted").into_inner());
            }
        }
        // The renewal of an expired lease waits until the lease is revoked. While this alarm is active, no lease is
        // revoked, so these renewals keep waiting.
        let alarm =
            AlarmRequest { action: AlarmAction::Activate as i32, alarm: AlarmType::Corrupt as i32, member_id: 0 };
        follower.maintenance.clone().alarm(alarm).await.expect("the alarm is raised");
        let (live, expiring) = ids.split_at(30);
        for granted in expiring {
            let time = actd_client::pb::etcdserverpb::LeaseTimeToLiveRequest { id: granted.id, keys: false };
            eventually_async(async || lease.lease_time_to_live(time).await.expect("a response").into_inner().ttl < 0)
                .await;
        }
        let mut waiting = JoinSet::new();
        for granted in expiring {
            let (client, id) = (follower.clone(), granted.id);
            waiting.spawn(async move { renew_lease(&client, id).await });
        }
        let all_received = "grpc_server_msg_received_total{grpc_method=\"LeaseKeepAlive\",\
                                    grpc_service=\"etcdserverpb.Lease\",grpc_type=\"bidi_stream\"} 30\n";
        let metrics = || common::http_get(cluster.members[(leader + 1) % 3].client_port, "/metrics");
        eventually_async(async || metrics().is_some_and(|text| text.contains(all_received))).await;
        // These renewals overtake the renewals of the expired leases.
        for granted in live {
            assert_eq!(renew_lease(&follower, granted.id).await, granted.ttl);
        }
        assert!(waiting.try_join_next().is_none(), "renewals of expired leases no longer wait");
        waiting.abort_all();
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn slow_syncs_of_the_leader_neither_extend_leases_nor_starve_renewals() {
    const SHORT_TTL: i64 = 5;
    let strace = common::tool("strace");
    run(|| async {
        // With this timeout and a follower that is slow, too, the leader does not hand over because of its disk.
        let cluster = Cluster::start(3, &["--election-timeout=3000"]).await;
        let (leader, term) = cluster.wait_for_agreement().await;
        let mut client = cluster.members[(leader + 1) % 3].client();
        let slow_syncs = ("fdatasync", "delay_enter=570ms");
        let fault = DiskFault::start(&strace, cluster.members[leader].pid(), slow_syncs);
        let follower = cluster.members[(leader + 2) % 3].pid();
        let follower_fault = DiskFault::start(&strace, follower, ("fdatasync", "delay_enter=200ms"));
        let renewed = join_all((0..30).map(async |_| client.clone().grant(TTL).await)).await;
        let (abandoned, began) = (client.grant(SHORT_TTL).await, Instant::now());
        let (sender, requests) = tokio::sync::mpsc::channel(renewed.len());
        let answers = client.lease.lease_keep_alive(ReceiverStream::new(requests)).await.expect("the stream opens");
        let mut answers = answers.into_inner();
        let mut writer = client.clone();
        // The followers commit these writes, so the leader always has entries that it has not applied yet.
        let writes = tokio::spawn(async move {
            while writer.put(put("k", "v")).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        loop {
            let leases = client.lease.lease_leases(LeaseLeasesRequest {}).await.expect("a response").into_inner();
            let time = began.elapsed();
            for id in &renewed {
                sender.send(LeaseKeepAliveRequest { id: *id }).await.expect("the stream is open");
            }
            for _ in &renewed {
                let answer = answers.message().await.expect("a response").expect("the stream is open");
                assert_eq!(answer.ttl, TTL, "a lease expired although it was kept alive");
            }
            if leases.leases.iter().all(|lease| lease.id != abandoned) {
                println!("a lease of {SHORT_TTL} s has lasted {time:?}");
                break;
            }
            assert!(time < Duration::from_secs(15), "a lease of {SHORT_TTL} s still exists after {time:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert!(!writes.is_finished(), "a write has failed");
        writes.abort();
        drop((fault, follower_fault));
        assert_eq!(cluster.wait_for_agreement().await, (leader, term), "the leader or the term changed");
        cluster.wait_until_equal().await;
    });
}
