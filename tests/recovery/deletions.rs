//! Tests deletions on disks that are almost full, and a disk without free inodes.

use std::{fs::File, io::Write};

use actd_client::pb::etcdserverpb::{DeleteRangeRequest, LeaseRevokeRequest, RangeRequest};
use common::{
    Client, Server,
    calls::{Op, block_on, delete_range, get_range, put, refusal, unconditional_txn},
    disk::SmallFileSystem,
    eventually, eventually_async,
};
use tonic::Code;

use crate::support::{doctor, run_successfully, wait_for_proposals};

/// The tombstones of all keys exceed the store's memory for changes. Long keys get there much sooner than many.
const KEYS: usize = 7_000;
const KEY_BYTES: usize = 10_000;
/// The reserve of such a disk is 128 MiB, and deletions may use half of it.
const DISK_MIB: u32 = 400;
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// Starts a member on each disk. The logs are elsewhere, so that their truncation does not change the free space.
fn start_on(disks: &[SmallFileSystem]) -> Vec<Server> {
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), &common::server_under_test(), disks.len());
    for (server, disk) in servers.iter_mut().zip(disks) {
        let data_dir = format!("--data-dir={}/data", disk.0.path().display());
        server.add_flags(&[data_dir, format!("--wal-dir={}/wal", server.dir().display())]);
    }
    common::start_all(&mut servers);
    servers
}

fn leave_free(disk: &SmallFileSystem, mib: u64) {
    let mut ballast = File::create(disk.0.path().join("ballast")).expect("create a file");
    while actd_kit::disk::space(disk.0.path()).expect("the disk is mounted").free_bytes > mib << 20 {
        ballast.write_all(&[1; 1 << 20]).expect("the disk has space");
    }
}

async fn put_keys(client: &mut Client, lease: i64) {
    let padding = "x".repeat(KEY_BYTES);
    for first in (0..KEYS).step_by(100) {
        let puts = (first..first + 100).map(|n| put(format!("k{n:05}{padding}"), "").with_lease(lease).op());
        client.txn(unconditional_txn(Vec::from_iter(puts))).await.expect("the keys fit");
    }
}

fn delete_keys(first: usize, count: usize) -> DeleteRangeRequest {
    delete_range(format!("k{first:05}"), format!("k{:05}", first + count))
}

async fn count_keys(client: &mut Client) -> i64 {
    client.range(RangeRequest { count_only: true, ..get_range("k", "l") }).await.expect("reads work").count
}

fn wait_for_diagnosis(server: &Server, part: &str) -> String {
    eventually(part, || match doctor(server, "") {
        text if text.contains(part) => Ok(text),
        text => Err(text),
    })
}

fn number_of_keys_in(text: &str) -> usize {
    let number = text.split_once("about ").and_then(|(_, rest)| rest.split_once(" keys")?.0.parse().ok());
    number.unwrap_or_else(|| panic!("no number of keys in: {text}"))
}

#[test]
#[ignore = "keeps the disk busy"]
fn a_deletion_that_does_not_fit_is_refused_and_smaller_ones_free_the_disk() {
    let disks = [SmallFileSystem::new(DISK_MIB)];
    let server = &start_on(&disks)[0];
    block_on(async {
        let mut client = Client::connect(server).await;
        put_keys(&mut client, 0).await;
        leave_free(&disks[0], 110);
        wait_for_diagnosis(server, "The disk is almost full");
        let (code, text) = refusal(client.delete(delete_keys(0, KEYS)).await);
        assert_eq!(code, Code::ResourceExhausted, "{text}");
        let fitting = number_of_keys_in(&text);
        assert!((1_000..KEYS).contains(&fitting), "{text}");
        assert!((1_000..KEYS).contains(&number_of_keys_in(&wait_for_diagnosis(server, "room to delete"))));

        // Each half fits, but not both.
        let half = fitting * 3 / 4;
        let halves = [delete_keys(0, half), delete_keys(half, half)];
        let nested = unconditional_txn([halves[1].clone().op()]).op();
        assert_eq!(refusal(client.txn(unconditional_txn([halves[0].clone().op(), nested])).await).0, code);
        run_successfully(server, "limit actor apply state=paused");
        let ([first, second], mut other) = (halves, client.clone());
        let in_progress = tokio::spawn(async move { other.delete(first).await });
        wait_for_proposals(server, "slots_used", 1).await;
        assert_eq!(refusal(client.delete(second).await).0, code);
        run_successfully(server, "limit actor apply state=running");
        in_progress.await.expect("no panic").expect("the first half fits");

        for first in (half..KEYS).step_by(1_000) {
            run_successfully(server, "compaction now");
            eventually_async(async || client.delete(delete_keys(first, 1_000)).await).await;
        }
        run_successfully(server, "compaction now");
        assert_eq!(count_keys(&mut client).await, 0);
        eventually_async(async || client.put(put("new", "")).await).await;
    });
}

#[test]
#[ignore = "keeps the disk busy"]
fn a_large_deletion_needs_room_on_a_quorum() {
    let disks = [DISK_MIB; 3].map(SmallFileSystem::new);
    let servers = start_on(&disks);
    block_on(async {
        let mut client = Client::connect(&servers[0]).await;
        put_keys(&mut client, 0).await;
        for (server, disk) in servers.iter().zip(&disks).skip(1) {
            assert_eq!(count_keys(&mut Client::connect(server).await).await, KEYS as i64);
            leave_free(disk, 50);
        }
        let problem = r#"actd_problem{problem="disks_full",severity="critical"}"#;
        eventually("the member with space knows of the others", || servers[0].metric(problem) == Some(1.0));
        assert_eq!(refusal(client.delete(delete_keys(0, KEYS)).await).0, Code::ResourceExhausted);
        // A member with a full disk takes entries again when it has learned that the quorum needs it.
        eventually_async(async || client.delete(delete_keys(0, 20)).await).await;
        disks[1].grow(2 * DISK_MIB);
        eventually_async(async || client.delete(delete_keys(0, KEYS)).await).await;
    });
}

#[test]
#[ignore = "keeps the disk busy"]
fn a_member_goes_on_if_the_end_of_a_lease_does_not_fit() {
    let disks = [SmallFileSystem::new(DISK_MIB)];
    let server = &mut start_on(&disks)[0];
    block_on(async {
        let mut client = Client::connect(server).await;
        let id = client.grant(3_600).await;
        put_keys(&mut client, id).await;
        leave_free(&disks[0], 50);
        client.lease.lease_revoke(LeaseRevokeRequest { id }).await.expect("a lease can always end");
    });
    wait_for_diagnosis(server, "changes wait in memory");
    server.kill();
    server.restart();
    wait_for_diagnosis(server, "changes wait in memory");
    block_on(async {
        let mut client = Client::connect(server).await;
        assert_eq!(count_keys(&mut client).await, 0);
        assert_eq!(refusal(client.put(put("new", "")).await).1, NO_SPACE);
        run_successfully(server, "compaction now");
        wait_for_diagnosis(server, "put one small key and compact again");
        assert_eq!(refusal(client.put(put("new", vec![0; 10_000])).await).1, NO_SPACE);
        client.set("new", "").await;
        assert_eq!(refusal(client.put(put("new", "")).await).1, NO_SPACE);
        run_successfully(server, "compaction now");
        eventually("the space comes back", || server.metric("actd_store_disk_bytes").is_some_and(|bytes| bytes < 1e7));
        disks[0].grow(2 * DISK_MIB);
        eventually_async(async || client.put(put("new", "")).await).await;
    });
}

#[test]
#[ignore = "keeps the disk busy"]
fn a_disk_without_free_inodes_counts_as_full() {
    let disk = SmallFileSystem::new(1_000);
    disk.limit_inodes(500);
    let mut server = Server::start_in(disk.0.path(), &common::server_under_test(), &["--snapshot-count=5"]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        for n in 0..20 {
            client.set(format!("k{n:05}"), "").await;
        }
    });
    let mut files = (0..).map(|n| File::create(disk.0.path().join(n.to_string())));
    // A checkpoint that has begun must find its inodes. So take the last ones only when checkpoints have stopped.
    while actd_kit::disk::space(disk.0.path()).expect("the disk is mounted").free_inodes > Some(15) {
        files.next();
    }
    block_on(async {
        let mut client = Client::connect(&server).await;
        for n in 0..10 {
            client.delete(delete_keys(n, 1)).await.expect("a small deletion passes");
        }
        eventually("a checkpoint is refused", || server.log().contains("cannot write a checkpoint"));
        files.find(Result::is_err);
        wait_for_diagnosis(&server, "inodes");
        assert_eq!(refusal(client.put(put("new", "")).await).1, NO_SPACE);
    });
    server.kill();
    server.restart();
    disk.limit_inodes(5_000);
    block_on(async {
        let mut client = Client::connect(&server).await;
        eventually_async(async || client.put(put("new", "")).await).await;
        assert_eq!(count_keys(&mut client).await, 10);
    });
}
