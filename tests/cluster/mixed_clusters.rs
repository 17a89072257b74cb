//! Clusters of actd and etcd members. The actd member starts the cluster together with the others or joins it later. It
//! becomes leader, sends snapshots to etcd members, and transfers leadership back.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, MoveLeaderRequest, PutRequest, RangeRequest,
};
use common::eventually_async;

use crate::cluster::{SHORT_LOG_FLAGS, WRITERS, WRITES_PER_STEP, load::Load, members::Cluster, run};

async fn put_with_retries(cluster: &Cluster, member: usize, key: &str, value: &str) {
    let mut kv = cluster.members[member].client().kv;
    let request = PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
    eventually_async(async || kv.put(request.clone()).await).await;
}

/// Puts a key and renews a lease through each member, and checks that all members return the same data.
async fn check_calls_at_all_members(cluster: &Cluster, value: &str) {
    for writer in 0..3 {
        let key = format!("by-{writer}");
        put_with_retries(cluster, writer, &key, value).await;
        for (reader, member) in cluster.members[..3].iter().enumerate() {
            let mut kv = member.client().kv;
            let range = RangeRequest { key: key.clone().into(), ..Default::default() };
            let found = kv.range(range).await.expect("the linearizable read succeeds").into_inner().kvs;
            let row: actd_client::pb::record::KeyValue = prost::Message::decode(found[0].0.clone()).expect("a row");
            assert_eq!(row.value, value, "put at member {writer}, read at member {reader}");
        }
    }
    let mut lease = cluster.members[0].client().lease;
    let id =
        lease.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await.expect("the lease is granted").into_inner().id;
    for (index, member) in cluster.members[..3].iter().enumerate() {
        let mut lease = member.client().lease;
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        sender.send(LeaseKeepAliveRequest { id }).await.expect("the receiver exists");
        let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
        let mut answers = lease.lease_keep_alive(requests).await.expect("the stream opens").into_inner();
        assert_eq!(
            answers.message().await.expect("a response").map(|answer| answer.ttl),
            Some(60),
            "renewed at member {index}"
        );
    }
    cluster.wait_until_equal().await;
}

async fn transfer_leadership(cluster: &Cluster, target: usize) {
    let leader = cluster.wait_for_leader().await;
    let target_id = cluster.members[target].id;
    cluster.members[leader]
        .client()
        .maintenance
        .move_leader(MoveLeaderRequest { target_id })
        .await
        .expect("the transfer succeeds");
    assert_eq!(cluster.wait_for_leader().await, target);
}

#[test]
#[ignore = "needs root or other programs"]
fn actd_joins_a_cluster_of_etcd() {
    let etcd = common::tool("etcd");
    run(|| async {
        let mut cluster = Cluster::start_program(etcd, 2, &["--snapshot-count=50"]).await;
        for i in 0..100 {
            put_with_retries(&cluster, i % 2, &format!("early-{i}"), "x").await;
        }
        cluster.program = common::server_under_test();
        cluster.flags = SHORT_LOG_FLAGS.map(str::to_owned).to_vec();
        let actd_member = cluster.add(0, false).await;
        cluster.wait_until_equal().await;
        check_calls_at_all_members(&cluster, "followed").await;
        transfer_leadership(&cluster, actd_member).await;
        check_calls_at_all_members(&cluster, "led").await;
        // An etcd member falls behind and gets a snapshot from actd.
        cluster.members[1].kill();
        // Wait until the log is truncated, which happens after a background sync of the store.
        let (began, mut i) = (Instant::now(), 0);
        while i < 300 || began.elapsed() < Duration::from_secs(3) {
            put_with_retries(&cluster, actd_member, &format!("late-{i}"), "y").await;
            i += 1;
        }
        cluster.restart(1);
        cluster.wait_until_equal().await;
        let metrics = common::http_get(cluster.members[actd_member].client_port, "/metrics").expect("read /metrics");
        let sent = metrics.lines().filter(|line| line.starts_with("etcd_network_snapshot_send_success{"));
        let sent: u64 = sent.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum();
        assert!(sent > 0, "the member caught up without a snapshot");
        transfer_leadership(&cluster, 0).await;
        check_calls_at_all_members(&cluster, "followed again").await;
        // The etcd members restart with the entries that actd has written as the leader.
        for etcd_member in [0, 1] {
            cluster.members[etcd_member].kill();
            cluster.restart(etcd_member);
            cluster.wait_for_leader().await;
        }
        cluster.wait_until_equal().await;
        check_calls_at_all_members(&cluster, "restarted").await;
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn actd_and_etcd_start_a_cluster_together() {
    // Reference: semantics.md C-36
    // Before the cluster version is set, actd must write only entries that the oldest release in the cluster can read,
    // because etcd 3.4 exits on unknown entries.
    let etcd = common::tool("etcd");
    let actd = common::server_under_test();
    run(|| async {
        for actd_member in 0..3 {
            let mut programs = [etcd.clone(), etcd.clone(), etcd.clone()];
            programs[actd_member].clone_from(&actd);
            let mut cluster = Cluster::start_programs(&programs, &[]).await;
            eventually_async(async || {
                let reported =
                    common::http_get(cluster.members[actd_member].client_port, "/version").unwrap_or_default();
                // A cluster version below 3.6 has no storage version.
                reported.contains(r#""etcdcluster":"3.4.0","storage":"unknown""#).then_some(()).ok_or(reported)
            })
            .await;
            check_calls_at_all_members(&cluster, "founded").await;
            transfer_leadership(&cluster, actd_member).await;
            check_calls_at_all_members(&cluster, "led").await;
            // Forwarded renewals are counted by the leader.
            let metrics =
                common::http_get(cluster.members[actd_member].client_port, "/metrics").expect("read /metrics");
            let renewed = metrics.lines().find_map(|line| line.strip_prefix("etcd_debugging_lease_renewed_total "));
            let renewed: f64 = renewed.and_then(|n| n.parse().ok()).expect("the value is a number");
            assert!(renewed >= 3.0, "{renewed}");
            // The etcd members restart and read the entries that actd has written for the new cluster.
            for etcd_member in (0..3).filter(|etcd_member| *etcd_member != actd_member) {
                cluster.members[etcd_member].kill();
                cluster.restart(etcd_member);
                cluster.wait_for_leader().await;
            }
            cluster.wait_until_equal().await;
            check_calls_at_all_members(&cluster, "restarted").await;
        }
    });
}

/// Number of puts after which a new member needs a snapshot: more than the number of log entries that etcd keeps for
/// slow followers.
const PUTS_BEFORE_SNAPSHOT: usize = 6_000;

async fn put_until_snapshot_needed(cluster: &Cluster, leader: usize) {
    let mut tasks = tokio::task::JoinSet::new();
    for writer in 0..40 {
        let mut kv = cluster.members[leader].client().kv;
        tasks.spawn(async move {
            for i in 0..PUTS_BEFORE_SNAPSHOT / 40 {
                let key = format!("before/{writer}/{i}");
                let put = PutRequest { key: key.into(), value: "x".into(), ..Default::default() };
                kv.put(put).await.expect("the put succeeds");
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.expect("the task does not panic");
    }
}

#[test]
#[ignore = "needs root or other programs"]
fn etcd_members_can_be_replaced_by_actd_under_load() {
    let etcd = common::tool("etcd");
    run(|| async {
        let mut cluster = Cluster::start_program(etcd, 3, &["--snapshot-count=50"]).await;
        let leader = cluster.wait_for_leader().await;
        put_until_snapshot_needed(&cluster, leader).await;
        cluster.program = common::server_under_test();
        cluster.flags = SHORT_LOG_FLAGS.map(str::to_owned).to_vec();
        let load = Load::start_without_progress_requests(&cluster, WRITERS, 13);
        for round in 0..3 {
            load.wait_for_writes(WRITES_PER_STEP).await;
            let leader = cluster.wait_for_leader().await;
            let actd_member = cluster.add(leader, true).await;
            cluster.promote(leader, actd_member, None).await;
            load.connect_to_members(&cluster);
            load.wait_for_writes(WRITES_PER_STEP).await;
            let log = cluster.members[actd_member].log();
            println!(
                "snapshots received by member {actd_member}: {}",
                log.matches("received a database snapshot").count()
            );
            // The etcd members have truncated their logs, so the first actd member must have received a snapshot.
            assert!(
                round > 0 || log.contains("received a database snapshot"),
                "the member caught up without a snapshot"
            );
            // Remove the oldest member. If it is the leader, transfer its leadership first.
            if cluster.wait_for_leader().await == 0 {
                transfer_leadership(&cluster, actd_member).await;
                load.wait_for_writes(WRITES_PER_STEP).await;
            }
            // Send the request to the second oldest member, because the new member might refuse the request. A snapshot
            // of etcd 3.5.1 lacks the names of the members, so a member that started from it counts the others as not
            // started.
            cluster.remove(1, 0).await;
            load.connect_to_members(&cluster);
        }
        load.wait_for_writes(2 * WRITES_PER_STEP).await;
        println!("{:?}", load.finish(&cluster).await);
        check_calls_at_all_members(&cluster, "alone").await;
    });
}
