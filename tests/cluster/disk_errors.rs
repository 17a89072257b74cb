//! Members that cannot read their store while they apply log entries. Such a member must end. If it went on, it would
//! lack a write that the others have. The same holds after a failed write whose retry could destroy the store.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use actd_client::pb::etcdserverpb::{
    DefragmentRequest, MoveLeaderRequest, PutRequest,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client, Server,
    calls::{Op, compare, conditional_txn, get, get_all, put, records},
    eventually, eventually_async,
};

use crate::cluster::{
    members::{Cluster, Member},
    run,
};

const OLD_VALUE: &str = "the old value of the key";

/// Makes the next read of a file fail in each thread of a process.
const FAILING_READS: (&str, &str) = ("pread64", "error=EIO:when=1");

/// Changes a system call of a process, until this value is dropped.
pub struct DiskFault(Child);

impl DiskFault {
    pub fn start(strace: &Path, pid: u32, fault: (&str, &str)) -> Self {
        Self::of_file(strace, pid, None, fault)
    }

    /// With a `file`, changes only the calls for this file.
    fn of_file(strace: &Path, pid: u32, file: Option<&Path>, (call, effect): (&str, &str)) -> Self {
        let child = Command::new(strace)
            .args(file.iter().flat_map(|file| [Path::new("-P"), file]))
            .args(["-f", "-qq", "-e", &format!("trace={call}"), "-e", &format!("inject={call}:{effect}")])
            .args(["-o", "/dev/null"])
            .args(["-p", &pid.to_string()])
            .stderr(Stdio::null())
            .spawn()
            .expect("run strace");
        let mut fault = Self(child);
        eventually("strace attaches to the process", || {
            let has_ended = fault.0.try_wait().expect("wait for strace").is_some();
            assert!(!has_ended, "strace may not attach to other processes; run the test as root");
            is_every_thread_traced(pid)
        });
        fault
    }
}

impl Drop for DiskFault {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn is_every_thread_traced(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the process is running");
    threads.flatten().all(|thread| {
        let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        !status.contains("TracerPid:\t0\n")
    })
}

/// Changes one byte of the old value in the store of a stopped member. Returns the table and its previous content.
fn damage_old_value(member: &Member) -> (PathBuf, Vec<u8>) {
    let keyspaces = member.data_dir().join("member/store/0/rows/keyspaces");
    let tables = fs::read_dir(keyspaces).expect("the store").flatten().map(|keyspace| keyspace.path().join("tables"));
    for table in tables.flat_map(|tables| fs::read_dir(tables).expect("the tables").flatten()) {
        let content = fs::read(table.path()).expect("read the table");
        if let Some(at) = content.windows(OLD_VALUE.len()).position(|text| text == OLD_VALUE.as_bytes()) {
            let mut damaged = content.clone();
            damaged[at] ^= 1;
            fs::write(table.path(), damaged).expect("write the table");
            return (table.path(), content);
        }
    }
    panic!("no table contains the value");
}

/// Checks that the process ends by itself for the `nth` time, and that its log names the table that it could not read.
async fn expect_end(member: &mut Member, nth: usize) {
    assert_eq!(member.wait_until_ended().await, Some(2), "exit code");
    let log = member.log();
    let reasons: Vec<&str> = log.lines().filter(|line| line.contains("cannot apply log entry")).collect();
    assert_eq!(reasons.len(), nth, "{reasons:?}");
    assert!(reasons[nth - 1].contains("/member/store/0/rows/keyspaces/1/tables/"), "{}", reasons[nth - 1]);
}

#[test]
#[ignore = "needs root or other programs"]
fn member_that_cannot_read_its_store_ends_and_misses_no_write() {
    let strace = common::tool("strace");
    run(|| async {
        // Without this flag, members hash all their data after ten seconds, which puts the old value into the cache.
        let mut cluster = Cluster::start(3, &["--corrupt-check-time=1h"]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let failing = (leader + 1) % 3;
        let mut client = cluster.members[leader].client();
        client.set("k", OLD_VALUE).await;
        // A start reads the block with the newest row. The large value fills the block with the old value, so the
        // newest row is in another block, and the old value is not cached after a start.
        client.set("large", vec![b'x'; 100_000]).await;
        client.set("newest", "").await;
        cluster.wait_until_equal().await;
        let change_if_old = |key: &'static str| {
            let is_old = compare("k", CompareResult::Equal, TargetUnion::Value(OLD_VALUE.into()));
            conditional_txn([is_old], [put(key, "").op()], [])
        };

        // A read fails while the member applies a transaction of another member.
        cluster.members[failing].terminate().await;
        cluster.restart(failing);
        cluster.wait_for_agreement().await;
        let failing_reads = DiskFault::start(&strace, cluster.members[failing].pid(), FAILING_READS);
        assert!(client.txn(change_if_old("q1")).await.expect("the others are healthy").succeeded);
        expect_end(&mut cluster.members[failing], 1).await;
        drop(failing_reads);
        cluster.restart(failing);
        cluster.wait_until_equal().await;

        // The same with a damaged table.
        cluster.members[failing].terminate().await;
        let (table, content) = damage_old_value(&cluster.members[failing]);
        cluster.restart(failing);
        cluster.wait_for_agreement().await;
        assert!(client.txn(change_if_old("q2")).await.expect("the others are healthy").succeeded);
        expect_end(&mut cluster.members[failing], 2).await;
        fs::write(table, content).expect("repair the table");
        cluster.restart(failing);
        cluster.wait_until_equal().await;

        // A read fails that only the response needs. The client must not get a response.
        cluster.members[failing].terminate().await;
        cluster.restart(failing);
        cluster.wait_for_agreement().await;
        let failing_reads = DiskFault::start(&strace, cluster.members[failing].pid(), FAILING_READS);
        let request = PutRequest { prev_kv: true, ..put("k", "new") };
        cluster.members[failing].client().put(request).await.expect_err("the previous record cannot be read");
        expect_end(&mut cluster.members[failing], 3).await;
        drop(failing_reads);
        cluster.restart(failing);
        cluster.wait_until_equal().await;
        assert_eq!(client.record("k").await.expect("the key exists").value, "new");
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn a_failed_rewrite_ends_the_member_only_if_the_engine_has_switched_its_list() {
    let strace = common::tool("strace");
    run(|| async {
        // The engine syncs the directory before it renames the file `current`, and the file afterwards.
        for (failing_file, must_end) in [("1", false), ("1/current", true)] {
            let mut cluster = Cluster::start(1, &[]).await;
            let mut client = cluster.members[0].client();
            client.set("k", OLD_VALUE).await;
            let revision = client.set("k", "new").await;
            // The stop writes both rows to a piece. From then on, only a rewrite changes the list of pieces.
            cluster.members[0].terminate().await;
            cluster.restart(0);
            cluster.wait_for_agreement().await;

            let member = &mut cluster.members[0];
            let file = member.data_dir().join("member/store/0/rows/keyspaces").join(failing_file);
            let fault = DiskFault::of_file(&strace, member.pid(), Some(&file), ("fsync", "error=EIO"));
            member.client().compact(revision, false).await.expect("the compaction succeeds");
            let _ = member.client().maintenance.defragment(DefragmentRequest::default()).await;
            let (retry, end) = ("cannot reclaim the disk space", "a retry could destroy the store");
            eventually("the rewrite fails", || [retry, end].iter().any(|text| member.log().contains(text)));
            assert_eq!(member.log().contains(end), must_end, "{failing_file}");
            drop(fault);
            if must_end {
                member.wait_until_ended().await;
                cluster.restart(0);
                cluster.wait_for_agreement().await;
            }
            assert_eq!(cluster.members[0].client().record("k").await.expect("the key exists").value, "new");
        }
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn a_member_goes_on_if_its_disk_fills_up_during_a_checkpoint() {
    let strace = common::tool("strace");
    run(|| async {
        // A checkpoint writes the pieces first, and then the manifest.
        for keyspace in ["1", "2"] {
            let mut server = Server::start_in(&common::memory_dir(), common::actd(), &[]);
            let mut client = Client::connect(&server).await;
            let dir = server.data_dir().join("member/store/0/rows/keyspaces").join(keyspace);
            let fault = DiskFault::of_file(&strace, server.pid(), Some(&dir), ("fsync", "error=ENOSPC"));
            client.set("a", "before").await;
            let _ = client.maintenance.defragment(DefragmentRequest::default()).await;
            eventually("the checkpoint fails", || server.log().contains("No space left"));
            client.set("b", "meanwhile").await;
            drop(fault);

            client.maintenance.defragment(DefragmentRequest::default()).await.expect("there is space again");
            server.terminate();
            assert!(!server.log().contains("cannot sync the store"), "{}", server.log());
            server.restart();
            let found = Client::connect(&server).await.range(get_all()).await.expect("a read");
            let values = Vec::from_iter(records(&found.kvs).into_iter().map(|record| record.value));
            assert_eq!(values, ["before", "meanwhile"]);
        }
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn an_error_at_any_sync_of_a_checkpoint_or_a_rewrite_loses_nothing() {
    let strace = common::tool("strace");
    run(|| async {
        // The log uses `fdatasync`, and strace counts for each thread. So the store writer's syncs fail one by one.
        for failing_sync in 1.. {
            let mut server = Server::start_in(&common::memory_dir(), common::actd(), &[]);
            let mut client = Client::connect(&server).await;
            client.set("kept", OLD_VALUE).await;
            client.set("k", OLD_VALUE).await;
            // The stop writes both rows to a piece.
            server.terminate();
            let tables = server.data_dir().join("member/store/0/rows/keyspaces/1/tables");
            let old_pieces: Vec<_> = fs::read_dir(tables).unwrap().map(|file| file.unwrap().path()).collect();
            server.restart();
            let mut client = Client::connect(&server).await;
            let revision = client.set("k", "new").await;

            let effect = format!("error=EIO:when={failing_sync}");
            let fault = DiskFault::start(&strace, server.pid(), ("fsync", &effect));
            let _ = client.compact(revision, true).await;
            let _ = client.maintenance.defragment(DefragmentRequest::default()).await;
            let has_failed = eventually("the rewrite ends", || {
                let has_failed = server.log().contains("Input/output error");
                (has_failed || old_pieces.iter().any(|piece| !piece.exists())).then_some(has_failed)
            });
            drop(fault);

            // If the member has gone on after the error, its stop writes further lists.
            let _ = client.put(put("k", "new")).await;
            server.terminate();
            server.restart();
            let found = Client::connect(&server).await.range(get_all()).await.expect("a read");
            let values: Vec<_> = records(&found.kvs).into_iter().map(|record| record.value).collect();
            assert_eq!(values, ["new", OLD_VALUE], "after an error at sync {failing_sync}");
            if !has_failed {
                assert!(failing_sync > 25, "the error at sync {failing_sync} was not reported");
                return println!("{} syncs have failed", failing_sync - 1);
            }
        }
    });
}

#[test]
fn a_leader_with_a_damaged_piece_hands_over() {
    run(|| async {
        let mut cluster = Cluster::start(3, &["--corrupt-check-time=1h"]).await;
        let mut client = cluster.members[0].client();
        client.set("k", OLD_VALUE).await;
        // A start reads only the block with the newest row.
        client.set("large", vec![b'x'; 100_000]).await;
        client.set("newest", "").await;
        cluster.members[0].terminate().await;
        damage_old_value(&cluster.members[0]);
        cluster.restart(0);
        let (leader, _) = cluster.wait_for_agreement().await;
        let request = MoveLeaderRequest { target_id: cluster.members[0].id };
        cluster.members[leader].client().maintenance.move_leader(request).await.expect("the transfer succeeds");

        cluster.members[0].client().range(get("k")).await.expect_err("the row is damaged");
        eventually_async(async || cluster.members[0].log().contains("because this member's store is damaged")).await;
        eventually_async(async || cluster.leader().await.is_some_and(|leader| leader != 0)).await;
    });
}
