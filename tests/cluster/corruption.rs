//! Detection of members whose data has changed on disk.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{CompactionRequest, HashKvRequest, PutRequest, RangeRequest, StatusRequest},
    record::KeyValue,
};
use actd_replica::backup::current_second;
use actd_store::storage::{Bucket, Options, RowWriter, Storage, StoreDir};
use common::{calls::text, eventually_async};
use prost::Message;
use tonic::Code;

use crate::cluster::{
    members::{Cluster, Member},
    run,
};

/// Timeout for a member that compares its own data with that of the others. If a busy machine needs a tenth of a second
/// to hash the data, the member waits half a minute before the next comparison.
const OWN_CHECK_TIMEOUT: Duration = Duration::from_secs(200);

/// Changes the value of the newest row in the store of a stopped member.
fn change_newest_row(member: &Member) {
    let dir = StoreDir::open(&member.data_dir()).expect("open the store");
    let store = dir.open_current(&Options::default()).expect("open the store");
    // Rows on disk cannot be overwritten, so all of them are written again.
    let rows = store.snapshot();
    let copy = |write: RowWriter<'_>| {
        rows.scan(Bucket::Key, &[], &[], &mut |key, value| {
            let mut row = KeyValue::decode(value).expect("a row");
            if rows.last_key() == Some(key) {
                row.value = format!("wrong on {}", member.name).into();
            }
            write(key, &row.encode_to_vec()).expect("write a row");
            true
        })
    };
    store.load_key_rows(copy).expect("copy the rows");
}

async fn corrupt_member(cluster: &mut Cluster, member: usize) {
    cluster.members[member].terminate().await;
    change_newest_row(&cluster.members[member]);
    cluster.restart(member);
}

async fn compact(cluster: &Cluster, member: usize, revision: i64) {
    let compaction = CompactionRequest { revision, physical: true };
    cluster.members[member].client().kv.compact(compaction).await.expect("the compaction succeeds");
}

async fn wait_for_alarm(cluster: &Cluster, member_id: u64) {
    let wanted = format!("memberID:{member_id} alarm:CORRUPT");
    eventually_async(async || {
        let leader = cluster.wait_for_leader().await;
        let status = cluster.members[leader].client().maintenance.status(StatusRequest {}).await;
        status.is_ok_and(|status| status.into_inner().errors.contains(&wanted))
    })
    .await;
}

#[test]
fn corrupted_data_raises_an_alarm_and_stops_writes() {
    // Reference: semantics.md M-11 to M-13, limits.md 12
    run(|| async {
        let mut cluster =
            Cluster::start(3, &["--corrupt-check-time=1s", "--feature-gates=InitialCorruptCheck=true"]).await;
        let put = PutRequest { key: "k".into(), value: "right".into(), ..Default::default() };
        let leader = cluster.wait_for_leader().await;
        cluster.members[leader].client().kv.put(put.clone()).await.expect("the put succeeds");
        cluster.wait_until_equal().await;
        // The row is changed while the member is stopped, so the old value is not cached.
        let corrupted = (leader + 1) % 3;
        cluster.members[corrupted].terminate().await;
        change_newest_row(&cluster.members[corrupted]);
        // The member checks its data when it starts. So it detects the change and exits.
        cluster.restart(corrupted);
        cluster.members[corrupted].wait_until_ended().await;
        // Without this check at the start, the leader detects the change in its next periodic check.
        cluster.members[corrupted].remove_flag("--feature-gates=InitialCorruptCheck=true");
        cluster.restart(corrupted);
        wait_for_alarm(&cluster, cluster.members[corrupted].id).await;
        let leader = cluster.wait_for_leader().await;
        let mut kv = cluster.members[leader].client().kv;
        let refused = kv.put(put).await.expect_err("writes are refused");
        assert_eq!((refused.code(), refused.message()), (Code::DataLoss, "etcdserver: corrupt cluster"));
        kv.range(RangeRequest { key: "k".into(), ..Default::default() }).await.expect("reads are served");
        assert!(common::http_get(cluster.members[leader].client_port, "/health").is_none());
        assert!(common::http_get(cluster.members[leader].client_port, "/readyz").is_none());
    });
}

const COMPACTION_CHECK_FLAGS: [&str; 2] = ["--compact-hash-check-time=1s", "--feature-gates=CompactHashCheck=true"];

#[test]
#[ignore = "slow"]
fn corrupted_data_is_detected_after_a_compaction() {
    // Reference: semantics.md M-30, M-31, limits.md 12
    run(|| async {
        let mut cluster = Cluster::start(3, &COMPACTION_CHECK_FLAGS).await;
        let leader = cluster.wait_for_leader().await;
        let put = PutRequest { key: "k".into(), value: "right".into(), ..Default::default() };
        cluster.members[leader].client().kv.put(put.clone()).await.expect("the put succeeds");
        compact(&cluster, leader, 2).await;
        // Wait until all members have applied the compaction. Hashes from before the compaction also have the compact
        // revision -1, so the loop below would accept them.
        cluster.wait_until_equal().await;
        // All members return the same hash for the compaction.
        let mut hashes = Vec::new();
        for member in &cluster.members {
            let hash = eventually_async(async || {
                let answer = member.client().maintenance.hash_kv(HashKvRequest { revision: 2 }).await;
                // The stored hash of the compaction has the previous compact revision, -1. Until this hash is stored,
                // the member responds with a newly computed hash, which has the new compact revision.
                Some(answer.expect("the hash is available").into_inner()).filter(|hash| hash.compact_revision == -1)
            })
            .await;
            hashes.push((hash.hash, hash.compact_revision, hash.hash_revision));
        }
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");

        cluster.members[leader].client().kv.put(put).await.expect("the put succeeds");
        cluster.wait_until_equal().await;
        let corrupted = (leader + 1) % 3;
        corrupt_member(&mut cluster, corrupted).await;
        let leader = cluster.wait_for_leader().await;
        compact(&cluster, leader, 3).await;
        wait_for_alarm(&cluster, cluster.members[corrupted].id).await;
    });
}

/// Starts three members, each of which has another value of the key `k`.
async fn start_with_different_data(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::start(3, flags).await;
    let leader = cluster.wait_for_leader().await;
    let put = PutRequest { key: "k".into(), value: "right".into(), ..Default::default() };
    cluster.members[leader].client().kv.put(put).await.expect("the put succeeds");
    cluster.wait_until_equal().await;
    corrupt_member(&mut cluster, (leader + 1) % 3).await;
    cluster.wait_for_leader().await;
    corrupt_member(&mut cluster, (leader + 2) % 3).await;
    cluster
}

#[test]
#[ignore = "slow"]
fn no_member_is_blamed_if_all_hashes_differ() {
    // Reference: semantics.md M-31, limits.md 12
    run(|| async {
        let cluster = start_with_different_data(&COMPACTION_CHECK_FLAGS).await;
        let leader = cluster.wait_for_leader().await;
        compact(&cluster, leader, 2).await;
        // The ID 0 stands for an unknown member.
        wait_for_alarm(&cluster, 0).await;
    });
}

/// Puts a key again and again until the process of a member has ended by itself, and returns its exit code.
async fn write_until_ended(cluster: &mut Cluster, member: usize) -> Option<i32> {
    let deadline = Instant::now() + OWN_CHECK_TIMEOUT;
    let mut kv = cluster.members[(member + 1) % 3].client().kv;
    while !cluster.members[member].has_ended() {
        assert!(Instant::now() < deadline, "{} goes on with wrong data", cluster.members[member].name);
        // The put fails if the member was the leader and has just ended.
        let _ = kv.put(PutRequest { key: "other".into(), ..Default::default() }).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.members[member].wait_until_ended().await
}

async fn check_that_a_wrong_member_ends(mut cluster: Cluster, member: usize) {
    let put = PutRequest { key: "k".into(), value: "right".into(), ..Default::default() };
    cluster.members[member].client().kv.put(put).await.expect("the put succeeds");
    cluster.wait_until_equal().await;
    corrupt_member(&mut cluster, member).await;
    assert_eq!(write_until_ended(&mut cluster, member).await, Some(1));
    let remedy = format!("etcdctl member remove {:x}", cluster.members[member].id);
    assert!(cluster.members[member].log().contains(&remedy), "the log does not say how to replace the member");
    for other in (0..3).filter(|other| *other != member) {
        assert!(!cluster.members[other].has_ended(), "a healthy member has ended");
    }
}

#[test]
#[ignore = "slow"]
fn a_member_that_differs_from_a_quorum_ends() {
    run(|| async {
        let cluster = Cluster::start(3, &[]).await;
        let leader = cluster.wait_for_leader().await;
        check_that_a_wrong_member_ends(cluster, (leader + 1) % 3).await;
    });
}

#[test]
#[ignore = "slow"]
fn the_backup_does_not_keep_the_data_of_a_wrong_member() {
    run(|| async {
        let dir = tempfile::tempdir().expect("create a directory");
        let url = format!("file://{}/backup", dir.path().display());
        let mut cluster = Cluster::start(3, &[&format!("--backup-url={url}")]).await;
        let leader = cluster.wait_for_leader().await;
        cluster.members[leader].client().kv.put(common::calls::put("k", "right")).await.expect("the put succeeds");
        cluster.wait_until_equal().await;
        // The follower with the lower id ships. It finds no backup, and so writes a base with its wrong data.
        let wrong = (0..3).filter(|i| *i != leader).min_by_key(|i| cluster.members[*i].id).expect("a follower");
        corrupt_member(&mut cluster, wrong).await;
        let read = |second: u64| {
            let program = common::server_under_test().with_file_name("actdctl");
            let args =
                format!("get k --print-value-only --at=@{second} --backup-url={url} --endpoints=unix:///nowhere");
            let output = Command::new(program).args(args.split(' ')).arg("--command-timeout=1ms").output();
            output.map(|output| text(&[output.stdout, output.stderr].concat())).expect("actdctl runs")
        };
        let mut kv = cluster.members[leader].client().kv;
        let mut wait_for_value = async |expected: &str| {
            eventually_async(async || {
                let _ = kv.put(common::calls::put("other", "")).await;
                let second = current_second() - 1;
                let found = read(second);
                if found.starts_with(expected) { Ok(second) } else { Err(found) }
            })
            .await
        };
        let is_shipping = |log: String| log.rfind("this member now uploads") > log.rfind("another member now uploads");
        let shipping = || (0..3).filter(|i| is_shipping(cluster.members[*i].log())).collect::<Vec<_>>();
        // Another member may take over during the restart, and write a base before it hands the backup back.
        let mut lost_dirs = (0..).map(|n| dir.path().join(format!("lost-{n}")));
        let mut kv = cluster.members[leader].client().kv;
        eventually_async(async || {
            let _ = kv.put(common::calls::put("other", "")).await;
            let found = read(current_second() - 1);
            if found.starts_with("right") && shipping() == [wrong] {
                std::fs::rename(dir.path().join("backup"), lost_dirs.next().unwrap()).expect("move the backup");
            }
            if found.starts_with("wrong") { Ok(()) } else { Err(found) }
        })
        .await;
        let second = wait_for_value("wrong").await;

        assert_eq!(write_until_ended(&mut cluster, wrong).await, Some(1));
        wait_for_value("right").await;
        assert!(read(second).contains("was later found to have wrong data"), "{}", read(second));
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn a_member_that_differs_from_members_of_etcd_ends() {
    let etcd = common::tool("etcd");
    let actd = common::server_under_test();
    run(|| async {
        let cluster = Cluster::start_programs(&[actd, etcd.clone(), etcd], &[]).await;
        check_that_a_wrong_member_ends(cluster, 0).await;
    });
}

#[test]
#[ignore = "slow"]
fn no_member_ends_if_all_differ() {
    run(|| async {
        let mut cluster = start_with_different_data(&[]).await;
        // Each member finds out that the two others have different data.
        let deadline = Instant::now() + OWN_CHECK_TIMEOUT;
        for member in &mut cluster.members {
            let metrics = || common::http_get(member.client_port, "/metrics").unwrap_or_default();
            while !metrics().contains("\nactd_members_with_different_data 2\n") {
                assert!(Instant::now() < deadline, "{} does not notice the differences", member.name);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        assert!(cluster.members.iter_mut().all(|member| !member.has_ended()));
    });
}
