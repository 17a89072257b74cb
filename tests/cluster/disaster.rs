//! Lost disks: a cluster that has lost its quorum is rebuilt from the data of one member, and a member that has lost
//! acknowledged data cannot return with its old ID.

use std::collections::BTreeSet;

use actd_client::pb::etcdserverpb::{HashKvRequest, LeaseGrantRequest, MemberListRequest, PutRequest, RangeRequest};
use common::eventually_async;

use crate::{
    cluster::{SHORT_LOG_FLAGS, members::Cluster, run},
    support::wait_until_applied_is_recorded,
};

const KEYS: i64 = 200;

async fn put_key(cluster: &Cluster, member: usize, key: String, lease: i64) {
    let request = PutRequest { key: key.into(), value: vec![b'v'; 64].into(), lease, ..Default::default() };
    cluster.members[member].client().kv.put(request).await.expect("the put succeeds");
}

async fn count_keys(cluster: &Cluster, member: usize) -> i64 {
    let range = RangeRequest { key: "k".into(), range_end: "l".into(), count_only: true, ..Default::default() };
    cluster.members[member].client().kv.range(range).await.expect("the linearizable read succeeds").into_inner().count
}

/// Cluster ID and member IDs, as reported by one member.
async fn cluster_and_member_ids(cluster: &Cluster, member: usize) -> (u64, BTreeSet<u64>) {
    let mut client = cluster.members[member].client().cluster;
    let list = client.member_list(MemberListRequest { linearizable: true }).await.expect("a list").into_inner();
    (list.header.expect("the response has a header").cluster_id, list.members.iter().map(|member| member.id).collect())
}

async fn read_hash(cluster: &Cluster, member: usize) -> (i64, u32) {
    let mut client = cluster.members[member].client().maintenance;
    let hash = client.hash_kv(HashKvRequest { revision: 0 }).await.expect("the hash is available").into_inner();
    (hash.hash_revision, hash.hash)
}

#[test]
#[ignore = "slow"]
fn a_cluster_can_be_rebuilt_from_one_member() {
    // Reference: semantics.md L-32, limits.md 17
    run(|| async {
        let mut cluster = Cluster::start(3, &SHORT_LOG_FLAGS).await;
        let leader = cluster.wait_for_leader().await;
        let mut lease = cluster.members[leader].client().lease;
        let lease = lease
            .lease_grant(LeaseGrantRequest { ttl: 3_600, id: 0 })
            .await
            .expect("the lease is granted")
            .into_inner()
            .id;
        for i in 0..KEYS {
            put_key(&cluster, leader, format!("k{i}"), if i % 10 == 0 { lease } else { 0 }).await;
        }
        cluster.wait_until_equal().await;
        let ((cluster_id, initial_ids), data) =
            (cluster_and_member_ids(&cluster, 0).await, read_hash(&cluster, 0).await);
        assert_eq!(initial_ids.len(), 3);

        // All members are killed, and two of them are lost with their data.
        wait_until_applied_is_recorded(&mut cluster.members[0].client(), &cluster.members[0].data_dir()).await;
        for member in &mut cluster.members {
            member.kill();
        }
        cluster.members.truncate(1);
        let remaining_id = cluster.members[0].id;
        cluster.members[0].add_flag("--force-new-cluster");
        cluster.restart(0);
        assert_eq!(cluster.wait_for_leader().await, 0);
        assert_eq!(
            cluster_and_member_ids(&cluster, 0).await,
            (cluster_id, BTreeSet::from([remaining_id])),
            "the other members must be removed"
        );
        assert_eq!(read_hash(&cluster, 0).await, data);
        assert_eq!(count_keys(&cluster, 0).await, KEYS);
        put_key(&cluster, 0, "k-forced".to_owned(), lease).await;

        // The flag `--force-new-cluster` is needed only once, so the next start works without it.
        cluster.members[0].kill();
        cluster.members[0].remove_flag("--force-new-cluster");
        cluster.restart(0);
        assert_eq!(cluster.wait_for_leader().await, 0);
        assert_eq!(cluster_and_member_ids(&cluster, 0).await, (cluster_id, BTreeSet::from([remaining_id])));
        assert_eq!(count_keys(&cluster, 0).await, KEYS + 1);

        // Adds members with new IDs, which get the data by snapshot or from the log.
        for size in [2, 3] {
            let new = cluster.add(0, false).await;
            assert!(!initial_ids.contains(&cluster.members[new].id));
            cluster.wait_for_leader().await;
            cluster.wait_until_equal().await;
            assert_eq!(cluster_and_member_ids(&cluster, new).await.1.len(), size);
            // The first member refuses the next addition until it has applied that the new one has started.
            assert_eq!(cluster_and_member_ids(&cluster, 0).await.1.len(), size);
        }
        // These puts use the lease, so they would fail at a member that does not know the lease.
        for member in 0..3 {
            put_key(&cluster, member, format!("k-again-{member}"), lease).await;
        }
        cluster.wait_until_equal().await;
        assert_eq!(count_keys(&cluster, 2).await, KEYS + 4);
        // The cluster has a quorum without the first member.
        cluster.members[0].kill();
        let mut kv = cluster.members[1].client().kv;
        eventually_async(async || kv.put(PutRequest { key: "k-last".into(), ..Default::default() }).await).await;
    });
}

/// Waits until the member has ended, and checks that its log contains the reason once.
async fn wait_until_ended_because_of_lost_data(cluster: &mut Cluster, member: usize, exit_code: i32) {
    assert_eq!(cluster.members[member].wait_until_ended().await, Some(exit_code));
    let log = cluster.members[member].log();
    assert_eq!(
        log.lines().filter(|line| line.contains("its data was lost") || line.contains("entries were lost")).count(),
        1,
        "expected one line with the reason:\n{log}"
    );
}

#[test]
#[ignore = "slow"]
fn a_member_without_its_data_must_join_with_a_new_id() {
    // Reference: semantics.md D-26
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        let leader = cluster.wait_for_leader().await;
        let (wiped, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
        put_key(&cluster, leader, "k-all".to_owned(), 0).await;
        cluster.wait_until_equal().await;
        cluster.members[lagging].kill();
        for i in 0..5 {
            put_key(&cluster, leader, format!("k{i}"), 0).await;
        }
        // Only the leader and the member `wiped` have the last entries. Now this member loses its data. It must detect
        // the loss even if there is no leader.
        cluster.members[wiped].kill();
        cluster.members[wiped].wipe();
        cluster.restart(wiped);
        wait_until_ended_because_of_lost_data(&mut cluster, wiped, 1).await;
        cluster.restart(lagging);
        let leader = cluster.wait_for_leader().await;
        assert_eq!(count_keys(&cluster, leader).await, 6);
        cluster.remove(leader, wiped).await;
        let leader = cluster.wait_for_leader().await;
        let new = cluster.add(leader, false).await;
        cluster.wait_until_equal().await;
        assert_eq!(count_keys(&cluster, new).await, 6);
    });
}

#[test]
#[ignore = "slow"]
fn a_member_with_an_old_copy_of_its_data_does_not_start() {
    run(|| async {
        // The election timeout is long, so that the leader does not step down while both followers are stopped.
        let mut cluster = Cluster::start(3, &["--election-timeout=3000"]).await;
        let leader = cluster.wait_for_leader().await;
        let (restored, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
        put_key(&cluster, leader, "k-all".to_owned(), 0).await;
        cluster.wait_until_equal().await;
        cluster.members[lagging].kill();
        cluster.members[restored].kill();
        let (data, old_copy) = (cluster.members[restored].data_dir(), tempfile::tempdir().expect("create a directory"));
        let copy = |from: &std::path::Path, to: &std::path::Path| {
            let status = std::process::Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
            assert!(status.expect("run cp").success());
        };
        copy(&data, old_copy.path());
        cluster.restart(restored);
        for i in 0..5 {
            put_key(&cluster, leader, format!("k{i}"), 0).await;
        }
        // Only the leader and the member `restored` have the last entries. Now this member gets an old copy of its data
        // without these entries.
        cluster.members[restored].kill();
        std::fs::remove_dir_all(&data).expect("the data can be deleted");
        std::fs::create_dir(&data).expect("a directory");
        copy(old_copy.path(), &data);
        cluster.restart(restored);
        wait_until_ended_because_of_lost_data(&mut cluster, restored, 2).await;
        // The member `lagging` does not have the last entries, so it must not be elected.
        let elections = |cluster: &Cluster| cluster.members[lagging].log().matches("starting a new election").count();
        let elections_before = elections(&cluster);
        cluster.members[leader].kill();
        cluster.restart(lagging);
        eventually_async(async || {
            (elections(&cluster) != elections_before).then_some(()).ok_or("the remaining member starts no election")
        })
        .await;
        cluster.restart(leader);
        let leader = cluster.wait_for_leader().await;
        assert_eq!(count_keys(&cluster, leader).await, 6);
    });
}
