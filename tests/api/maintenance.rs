//! Tests the Maintenance service of a single member. Snapshot streams are tested in `server/snapshot_files.rs`,
//! corruption checks and changes of leadership in `cluster/`. Codes such as M-12 name rules of etcd's behaviour in
//! `tests/data/reference/semantics.md`.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::{
    AlarmMember, AlarmRequest, DefragmentRequest, DowngradeRequest, HashKvRequest, HashKvResponse, HashRequest,
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest,
    MoveLeaderRequest, PutRequest, RangeRequest, StatusRequest, StatusResponse, WatchCreateRequest,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client, Server,
    calls::{
        Op, WatchStream, block_on, compare, conditional_txn, delete, delete_range, etcd_error, get, get_all, put,
        refusal, unconditional_txn,
    },
    eventually_async,
};
use tonic::{Code, Status};

// Numbers in the protocol: three alarm actions, three alarm types and three downgrade actions.
const GET_ALARMS: i32 = 0;
const ACTIVATE_ALARM: i32 = 1;
const DEACTIVATE_ALARM: i32 = 2;
const NO_ALARM_TYPE: i32 = 0;
const NOSPACE: i32 = 1;
const CORRUPT: i32 = 2;
const VALIDATE_DOWNGRADE: i32 = 0;
const ENABLE_DOWNGRADE: i32 = 1;
const CANCEL_DOWNGRADE: i32 = 2;

const MIB: usize = 1 << 20;

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Starts a server and runs the test with a client.
fn with_client<F: Future<Output = ()>>(flags: &[&str], test: impl FnOnce(Client) -> F) {
    let server = start(flags);
    block_on(async { test(Client::connect(&server).await).await });
}

async fn status(c: &mut Client) -> StatusResponse {
    c.maintenance.status(StatusRequest {}).await.expect("the status request succeeds").into_inner()
}

/// Waits until the cluster version and the storage version are set, and returns the status.
async fn status_with_versions(c: &mut Client) -> StatusResponse {
    // Reference: semantics.md C-36
    eventually_async(async || Some(status(c).await).filter(|status| status.storage_version == "3.7.0")).await
}

async fn alarm(c: &mut Client, action: i32, member_id: u64, alarm: i32) -> Result<Vec<AlarmMember>, Status> {
    let response = c.maintenance.alarm(AlarmRequest { action, member_id, alarm }).await?.into_inner();
    assert!(response.header.is_some_and(|header| header.member_id != 0));
    let mut alarms = response.alarms;
    alarms.sort_by_key(|a| (a.member_id, a.alarm));
    Ok(alarms)
}

async fn hash_kv(c: &mut Client, revision: i64) -> Result<HashKvResponse, Status> {
    c.maintenance.hash_kv(HashKvRequest { revision }).await.map(tonic::Response::into_inner)
}

async fn downgrade(c: &mut Client, action: i32, version: &str) -> Result<String, Status> {
    let request = DowngradeRequest { action, version: version.to_owned() };
    c.maintenance.downgrade(request).await.map(|response| response.into_inner().version)
}

fn no_space_error() -> (Code, String) {
    etcd_error(Code::ResourceExhausted, "mvcc: database space exceeded")
}

fn corrupt_error() -> (Code, String) {
    etcd_error(Code::DataLoss, "corrupt cluster")
}

#[test]
fn the_status_has_the_fields_of_etcd_3_7() {
    // Reference: semantics.md M-1, M-2, M-4, M-5
    with_client(&[], |mut c| async move {
        let status = status_with_versions(&mut c).await;
        let header = status.header.expect("the response has a header");
        assert_eq!((status.version.as_str(), status.storage_version.as_str()), ("3.7.5", "3.7.0"));
        assert_eq!((status.leader, status.is_learner), (header.member_id, false));
        assert!(status.raft_term >= 2 && status.raft_term == header.raft_term);
        assert!(status.raft_applied_index <= status.raft_index && status.raft_index >= 4);
        assert!(0 < status.db_size_in_use && status.db_size_in_use <= status.db_size);
        // etcd's own tests set quotas as small as 13 pages, so an empty store must be smaller than that.
        assert!(status.db_size < 13 * 4096, "{}", status.db_size);
        assert_eq!(status.db_size_quota, 2 << 30);
        assert!(status.errors.is_empty());
        let downgrade_info = status.downgrade_info.as_ref().expect("the status contains downgrade_info");
        assert!(!downgrade_info.enabled && downgrade_info.target_version.is_empty());
        // Writes increase the indexes and sizes.
        c.set("k", vec![b'x'; 100_000]).await;
        eventually_async(async || {
            let later = self::status(&mut c).await;
            assert!(later.raft_index > status.raft_index && later.raft_applied_index > status.raft_applied_index);
            assert_eq!(later.header.expect("the response has a header").revision, 2);
            let has_grown = later.db_size >= status.db_size + 100_000 && later.db_size_in_use > status.db_size_in_use;
            has_grown.then_some(()).ok_or(later)
        })
        .await;
    });
    for (flag, reported_quota) in [("--quota-backend-bytes=-1", -1), ("--quota-backend-bytes=5000000", 5_000_000)] {
        with_client(&[flag], |mut c| async move {
            assert_eq!(status(&mut c).await.db_size_quota, reported_quota);
        });
    }
}

#[test]
fn alarms_can_be_listed_raised_and_disarmed() {
    // Reference: semantics.md M-6, M-7, M-8, M-10, M-11
    let mut server = start(&[]);
    let alarm_of = |member_id, alarm| AlarmMember { member_id, alarm };
    block_on(async {
        let mut c = Client::connect(&server).await;
        assert!(alarm(&mut c, GET_ALARMS, 0, NO_ALARM_TYPE).await.expect("a list").is_empty());
        assert!(alarm(&mut c, ACTIVATE_ALARM, 7, NO_ALARM_TYPE).await.expect("the request succeeds").is_empty());
        assert!(alarm(&mut c, GET_ALARMS, 0, NO_ALARM_TYPE).await.expect("a list").is_empty());
        for _ in 0..2 {
            assert_eq!(
                alarm(&mut c, ACTIVATE_ALARM, 7, NOSPACE).await.expect("the alarm is activated"),
                [alarm_of(7, NOSPACE)]
            );
        }
        alarm(&mut c, ACTIVATE_ALARM, 9, CORRUPT).await.expect("the alarm is activated");
        alarm(&mut c, ACTIVATE_ALARM, 8, NOSPACE).await.expect("the alarm is activated");
        let expected = [alarm_of(7, NOSPACE), alarm_of(8, NOSPACE), alarm_of(9, CORRUPT)];
        assert_eq!(alarm(&mut c, GET_ALARMS, 0, NO_ALARM_TYPE).await.expect("a list"), expected);
        // If the request has an alarm type, only alarms of this type are listed. The member ID in the request is
        // ignored.
        assert_eq!(alarm(&mut c, GET_ALARMS, 12, NOSPACE).await.expect("a list"), expected[..2]);
        // The error texts differ from those of etcd only in the number of spaces.
        let errors = status(&mut c).await.errors;
        let mut errors: Vec<_> = errors.iter().map(|e| e.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        errors.sort_unstable();
        let texts = ["memberID:7 alarm:NOSPACE", "memberID:8 alarm:NOSPACE", "memberID:9 alarm:CORRUPT"];
        assert_eq!(errors, texts);
        assert!(alarm(&mut c, DEACTIVATE_ALARM, 9, NOSPACE).await.expect("the request succeeds").is_empty());
        assert!(alarm(&mut c, DEACTIVATE_ALARM, 1, CORRUPT).await.expect("the request succeeds").is_empty());
        assert_eq!(
            alarm(&mut c, DEACTIVATE_ALARM, 7, NOSPACE).await.expect("the alarm is cleared"),
            [alarm_of(7, NOSPACE)]
        );
        // If both alarms are active, writes fail with the error for CORRUPT.
        assert_eq!(refusal(c.put(put("k", "v")).await), corrupt_error());
        assert_eq!(c.revision().await, 1);
    });
    server.restart_without_health_check();
    block_on(async {
        let mut c = Client::connect(&server).await;
        // The alarms are still active, so even the first write after the restart is refused.
        assert_eq!(refusal(c.put(put("k", "v")).await), corrupt_error());
        let expected = [alarm_of(8, NOSPACE), alarm_of(9, CORRUPT)];
        assert_eq!(alarm(&mut c, GET_ALARMS, 0, NO_ALARM_TYPE).await.expect("a list"), expected);
        alarm(&mut c, DEACTIVATE_ALARM, 9, CORRUPT).await.expect("the alarm is cleared");
        assert_eq!(refusal(c.put(put("k", "v")).await), no_space_error());
        assert_eq!(
            alarm(&mut c, DEACTIVATE_ALARM, 8, NOSPACE).await.expect("the alarm is cleared"),
            [alarm_of(8, NOSPACE)]
        );
        assert_eq!(c.set("k", "v").await, 2);
        assert!(status(&mut c).await.errors.is_empty());
    });
}

#[test]
fn unknown_alarm_actions_are_refused() {
    // Reference: semantics.md M-9
    if std::env::var_os("ACTD_UNDER_TEST").is_some() {
        return; // such a request crashes etcd 3.7.1's handler
    }
    with_client(&[], |mut c| async move {
        for action in [3, -1, i32::MAX] {
            assert_eq!(refusal(alarm(&mut c, action, 0, NO_ALARM_TYPE).await).0, Code::InvalidArgument);
        }
        c.set("k", "v").await;
    });
}

#[test]
fn the_nospace_alarm_refuses_only_requests_that_need_space() {
    // Reference: semantics.md M-12
    with_client(&[], |mut c| async move {
        for key in ["a", "b", "c"] {
            c.set(key, "v").await;
        }
        let id = c.grant(60).await;
        let other = c.grant(60).await;
        alarm(&mut c, ACTIVATE_ALARM, 7, NOSPACE).await.expect("the alarm is activated");
        let grant = LeaseGrantRequest { ttl: 60, id: 0 };
        assert_eq!(refusal(c.lease.lease_grant(grant).await), no_space_error());
        assert_eq!(refusal(c.put(put("a", "v")).await), no_space_error());
        let always_false = [compare("a", CompareResult::Equal, TargetUnion::Version(99))];
        let puts = [
            unconditional_txn([put("a", "v").op()]),
            conditional_txn([], [], [put("a", "v").op()]),
            conditional_txn(always_false.clone(), [put("a", "v").op()], [get("a").op()]),
            unconditional_txn([unconditional_txn([put("a", "v").op()]).op()]),
            conditional_txn([], [], [conditional_txn([], [], [put("a", "v").op()]).op()]),
        ];
        for request in puts {
            assert_eq!(refusal(c.txn(request.clone()).await), no_space_error(), "{request:?}");
        }
        assert_eq!(c.revision().await, 4);
        c.delete(delete("a")).await.expect("the delete succeeds");
        c.txn(unconditional_txn([delete("b").op(), get("c").op(), unconditional_txn([delete("x").op()]).op()]))
            .await
            .expect("a transaction without puts");
        let create = WatchCreateRequest { key: "a".into(), start_revision: 5, ..Default::default() };
        assert!(WatchStream::with_watcher(&c, create).await.events(1).await[0].is_delete());
        assert_eq!(c.compact(5, true).await.expect("the compaction succeeds"), 6);
        c.maintenance.defragment(DefragmentRequest {}).await.expect("the defragmentation succeeds");
        c.lease.lease_revoke(LeaseRevokeRequest { id: other }).await.expect("the revocation succeeds");
        let request = LeaseTimeToLiveRequest { id, keys: true };
        assert_eq!(c.lease.lease_time_to_live(request).await.expect("a response").into_inner().granted_ttl, 60);
        let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
        let mut renewed = c.lease.lease_keep_alive(renewals).await.expect("the stream opens").into_inner();
        assert_eq!(renewed.message().await.expect("no error").expect("a response").ttl, 60);
    });
}

#[test]
fn the_corrupt_alarm_refuses_all_writes() {
    // Reference: semantics.md KV-84, M-13
    with_client(&[], |mut c| async move {
        c.set("a", "v").await;
        let id = c.grant(60).await;
        alarm(&mut c, ACTIVATE_ALARM, 7, CORRUPT).await.expect("the alarm is activated");
        assert_eq!(refusal(c.put(put("a", "v")).await), corrupt_error());
        assert_eq!(refusal(c.delete(delete("x")).await), corrupt_error());
        assert_eq!(refusal(c.txn(unconditional_txn([delete("x").op()])).await), corrupt_error());
        assert_eq!(refusal(c.txn(unconditional_txn([unconditional_txn([get("a").op()]).op()])).await), corrupt_error());
        assert_eq!(refusal(c.compact(2, false).await), corrupt_error());
        assert_eq!(refusal(c.lease.lease_grant(LeaseGrantRequest { ttl: 60, id: 0 }).await), corrupt_error());
        assert_eq!(refusal(c.lease.lease_revoke(LeaseRevokeRequest { id }).await), corrupt_error());
        assert_eq!(c.range(get("a")).await.expect("the read succeeds").count, 1);
        c.txn(unconditional_txn([get("a").op()])).await.expect("the read succeeds");
        let create = WatchCreateRequest { key: "a".into(), start_revision: 2, ..Default::default() };
        WatchStream::with_watcher(&c, create).await.events(1).await;
        assert_eq!(status(&mut c).await.header.expect("the response has a header").revision, 2);
        hash_kv(&mut c, 0).await.expect("the hash is available");
        c.cluster.member_list(MemberListRequest { linearizable: true }).await.expect("a list");
    });
}

#[test]
fn the_quota_counts_the_exact_size_of_a_request() {
    // Reference: semantics.md H-58, M-16
    let quota = MIB as i64;
    with_client(&[&format!("--quota-backend-bytes={quota}")], |mut c| async move {
        let before = status_with_versions(&mut c).await;
        // A put is refused if the store would reach its quota. For each put, the server counts key, value and 256
        // bytes. So if the key has one byte, `refused_bytes` is the size of the smallest value that is refused.
        let refused_bytes = usize::try_from(quota - before.db_size).expect("the quota is not exceeded") - 256 - 1;
        let put_bytes = |bytes: usize| put("k", vec![b'x'; bytes]);
        let half = refused_bytes / 2;
        // For a transaction, the server counts the puts of the larger branch, including nested ones. The second put
        // counts as 257 bytes more than its value, because its key has one byte.
        let nested = |bytes: usize| {
            conditional_txn(
                [],
                [put("o", "").op()],
                [put_bytes(half).op(), unconditional_txn([put("n", vec![b'x'; bytes]).op()]).op()],
            )
        };
        for (at_quota, name) in [
            (unconditional_txn([put_bytes(refused_bytes).op()]), "a put"),
            (nested(refused_bytes - half - 257), "nested"),
        ] {
            assert_eq!(refusal(c.txn(at_quota).await), no_space_error(), "{name}");
            disarm_nospace_alarm(&mut c).await;
        }
        assert_eq!(refusal(c.put(put_bytes(refused_bytes)).await), no_space_error());
        disarm_nospace_alarm(&mut c).await;
        // One byte less is accepted. The put is in the branch that is not executed, so the store does not grow.
        let accepted = conditional_txn([], [get("k").op()], [put_bytes(refused_bytes - 1).op()]);
        assert!(c.txn(accepted).await.expect("the quota is not exceeded").succeeded);
        assert!(c.txn(nested(refused_bytes - half - 258)).await.expect("the quota is not exceeded").succeeded);
        assert_eq!(c.revision().await, 2);
    });
}

/// Waits until the member has raised its NOSPACE alarm, and disarms this alarm.
async fn disarm_nospace_alarm(c: &mut Client) {
    // Reference: semantics.md M-17
    let member = status(c).await.leader;
    let raised = [AlarmMember { member_id: member, alarm: NOSPACE }];
    eventually_async(async || alarm(c, GET_ALARMS, 0, NO_ALARM_TYPE).await.expect("a list") == raised).await;
    alarm(c, DEACTIVATE_ALARM, member, NOSPACE).await.expect("the alarm is cleared");
}

#[test]
fn a_full_member_recovers_after_compaction_and_defragmentation() {
    // Reference: semantics.md KV-85, M-12, M-19
    with_client(&[&format!("--quota-backend-bytes={}", 2 * MIB)], |mut c| async move {
        let mut writes = 0;
        let refused = loop {
            match c.put(put("k", vec![b'x'; 64 << 10])).await {
                Ok(_) => writes += 1,
                Err(status) => break status,
            }
            assert!(writes < 200, "the quota is not enforced");
        };
        assert_eq!((refused.code(), refused.message().to_owned()), no_space_error());
        assert!(writes >= 10, "{writes} writes");
        eventually_async(async || !alarm(&mut c, GET_ALARMS, 0, NOSPACE).await.expect("a list").is_empty()).await;
        // With the alarm, even small puts are refused.
        assert_eq!(refusal(c.put(put("small", "")).await), no_space_error());
        assert_eq!(c.range(get("k")).await.expect("the read succeeds").count, 1);
        c.delete(delete("small")).await.expect("the delete succeeds");
        let full = status(&mut c).await;
        let revision = c.revision().await;
        c.compact(revision, true).await.expect("the compaction succeeds");
        let has_shrunk = |now: &StatusResponse| now.db_size_in_use < full.db_size_in_use / 2;
        let compacted = eventually_async(async || Some(status(&mut c).await).filter(has_shrunk)).await;
        let response =
            c.maintenance.defragment(DefragmentRequest {}).await.expect("the defragmentation succeeds").into_inner();
        assert!(response.header.is_none());
        let after = status(&mut c).await;
        assert!(after.db_size < full.db_size / 2 && after.db_size <= compacted.db_size, "{after:?}");
        // Puts are refused until the alarm is disarmed.
        assert_eq!(refusal(c.put(put("small", "")).await), no_space_error());
        disarm_nospace_alarm(&mut c).await;
        c.set("small", "").await;
        assert_eq!(c.revision().await, revision + 1);
    });
}

#[test]
fn an_alarm_disarmed_too_early_is_raised_again() {
    // Reference: semantics.md G-15, M-19
    with_client(&[&format!("--quota-backend-bytes={MIB}")], |mut c| async move {
        while c.put(put("k", vec![b'x'; 128 << 10])).await.is_ok() {}
        for _ in 0..3 {
            disarm_nospace_alarm(&mut c).await;
            assert_eq!(refusal(c.put(put("k", vec![b'x'; 512 << 10])).await), no_space_error());
        }
        // The quota is checked before the request is validated.
        disarm_nospace_alarm(&mut c).await;
        let invalid = PutRequest { ignore_value: true, ..put("", vec![b'x'; MIB]) };
        assert_eq!(refusal(c.put(invalid).await), no_space_error());
    });
}

#[test]
fn defragmentation_does_not_change_the_data() {
    // Reference: semantics.md KV-9, M-20, M-28
    with_client(&[], |mut c| async move {
        for n in 0..300 {
            c.set(format!("k{}", n % 30), vec![b'x'; 1_000]).await;
        }
        c.delete(delete_range("k1", "k2")).await.expect("the delete succeeds");
        c.compact(200, true).await.expect("the compaction succeeds");
        let id = c.grant(600).await;
        c.put(PutRequest { lease: id, ..put("leased", "v") }).await.expect("the put succeeds");
        let current_records = c.range(get_all()).await.expect("the read succeeds").kvs;
        let (hash, revision) = (hash_kv(&mut c, 0).await.expect("the hash is available"), c.revision().await);
        let get_old = RangeRequest { revision: 250, ..get_all() };
        let old_records = c.range(get_old.clone()).await.expect("the read succeeds").kvs;
        for _ in 0..2 {
            c.maintenance.defragment(DefragmentRequest {}).await.expect("the defragmentation succeeds");
            assert_eq!(hash_kv(&mut c, 0).await.expect("the hash is available"), hash);
            assert_eq!(c.range(get_all()).await.expect("the read succeeds").kvs, current_records);
            assert_eq!(c.range(get_old.clone()).await.expect("the read succeeds").kvs, old_records);
            assert_eq!(c.revision().await, revision);
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let lease = c.lease.lease_time_to_live(request).await.expect("a response").into_inner();
            assert_eq!(lease.keys, ["leased"]);
        }
    });
}

#[test]
fn writes_succeed_during_a_defragmentation() {
    // Reference: semantics.md H-20, M-20, M-24
    with_client(&[], |mut c| async move {
        let mut other = c.clone();
        let writes = async {
            for n in 0..300 {
                c.set(format!("k{n:03}"), vec![b'x'; 2_000]).await;
            }
        };
        let defragmentations = async {
            for _ in 0..5 {
                other.maintenance.defragment(DefragmentRequest {}).await.expect("the defragmentation succeeds");
            }
        };
        tokio::join!(writes, defragmentations);
        let found = c.range(get_all()).await.expect("the read succeeds");
        assert_eq!((found.count, found.header.expect("the response has a header").revision), (300, 301));
    });
}

#[test]
fn requests_are_answered_before_a_defragmentation_ends() {
    // The defragmentation waits for a compaction that takes minutes.
    let flags = [
        "--compaction-batch-limit=1",
        "--compaction-sleep-interval=10s",
        "--feature-gates=StopGRPCServiceOnDefrag=true",
    ];
    let server = Server::start(common::actd(), &flags);
    let is_running = || server.metric("etcd_disk_defrag_inflight") == Some(1.0);
    block_on(async {
        let mut c = Client::connect(&server).await;
        for _ in 0..50 {
            c.set("k", "old").await;
        }
        c.compact(51, false).await.expect("a compaction");
        let mut other = c.clone();
        tokio::spawn(async move { other.maintenance.defragment(DefragmentRequest {}).await });
        eventually_async(async || is_running()).await;
        c.set("k", "new").await;
        assert_eq!(c.record("k").await.expect("the key exists").value, "new");
        assert!(is_running());
    });
}

#[test]
#[ignore = "slow"]
fn an_interrupted_defragmentation_loses_no_data() {
    // Reference: semantics.md M-21
    const KEYS: i64 = 60;
    let mut server = start(&[]);
    for delay_ms in [0, 1, 5, 20, 60] {
        block_on(async {
            let mut c = Client::connect(&server).await;
            for n in 0..KEYS {
                c.set(format!("k{n:02}"), vec![b'x'; 20_000]).await;
            }
            let defragment = tokio::spawn(async move { c.maintenance.defragment(DefragmentRequest {}).await });
            // Kill the server at different stages of the defragmentation.
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            server.kill();
            let _ = defragment.await;
        });
        server.restart();
        block_on(async {
            let mut c = Client::connect(&server).await;
            let found = c.range(get_all()).await.expect("the read succeeds");
            assert_eq!(found.count, KEYS, "killed after {delay_ms} ms");
            assert!(common::calls::records(&found.kvs).iter().all(|kv| kv.value.len() == 20_000));
        });
    }
}

#[test]
#[ignore = "slow"]
fn reads_and_writes_succeed_during_a_compaction() {
    // Reference: semantics.md KV-83
    // The compaction deletes five keys at a time, with pauses, so that it takes longer than the reads and writes.
    // Without syncs, this also holds on a busy disk.
    const KEYS: i64 = 1_000;
    let flags = ["--compaction-batch-limit=5", "--compaction-sleep-interval=10ms", "--unsafe-no-fsync"];
    with_client(&flags, |mut c| async move {
        for n in 0..2 * KEYS {
            c.set(format!("k{:04}", n % KEYS), "v").await;
        }
        let mut other = c.clone();
        let compaction = tokio::spawn(async move { other.compact(2 * KEYS, true).await });
        for n in 0..50 {
            c.set(format!("beside-{n}"), "v").await;
            assert_eq!(c.range(get("k0007")).await.expect("the read succeeds").count, 1);
        }
        assert!(!compaction.is_finished(), "the compaction ended before the writes");
        compaction.await.expect("the task does not panic").expect("the compaction succeeds");
        assert_eq!(c.range(get_all()).await.expect("the read succeeds").count, KEYS + 50);
    });
}

#[test]
fn hashes_are_computed_at_the_requested_revision() {
    // Reference: semantics.md M-25, M-26, M-27, M-28
    with_client(&[], |mut c| async move {
        for n in 0..20 {
            c.set(format!("k{}", n % 5), format!("{n}")).await;
        }
        c.delete(delete("k0")).await.expect("the delete succeeds");
        assert_eq!(
            refusal(hash_kv(&mut c, 23).await),
            etcd_error(Code::OutOfRange, "mvcc: required revision is a future revision")
        );
        let current = hash_kv(&mut c, 0).await.expect("the hash is available");
        assert_eq!(
            (
                current.compact_revision,
                current.hash_revision,
                current.header.expect("the response has a header").revision
            ),
            (-1, 22, 22)
        );
        assert_eq!(hash_kv(&mut c, 22).await.expect("the hash is available"), current);
        let at_10 = hash_kv(&mut c, 10).await.expect("the hash is available");
        assert_eq!((at_10.hash_revision, at_10.header.expect("the response has a header").revision), (10, 22));
        assert_ne!(at_10.hash, current.hash);
        // Later writes do not change the hash at an older revision.
        c.set("k1", "later").await;
        assert_eq!(hash_kv(&mut c, 22).await.expect("the hash is available").hash, current.hash);
        assert_ne!(hash_kv(&mut c, 0).await.expect("the hash is available").hash, current.hash);

        c.compact(15, true).await.expect("the compaction succeeds");
        let compacted = etcd_error(Code::OutOfRange, "mvcc: required revision has been compacted");
        assert_eq!(refusal(hash_kv(&mut c, 14).await), compacted);
        assert_eq!(refusal(hash_kv(&mut c, 1).await), compacted);
        hash_kv(&mut c, 15).await.expect("a hash at the compact revision");
        let after_compaction = hash_kv(&mut c, 22).await.expect("the hash is available");
        assert_eq!((after_compaction.compact_revision, after_compaction.hash_revision), (15, 22));
        // `Hash` covers all data and changes with every write.
        let all = c.maintenance.hash(HashRequest {}).await.expect("the hash is available").into_inner();
        assert_eq!(all.header.expect("the response has a header").revision, 23);
        c.set("k2", "changed").await;
        assert_ne!(
            c.maintenance.hash(HashRequest {}).await.expect("the hash is available").into_inner().hash,
            all.hash
        );
    });
}

#[test]
fn a_single_member_can_transfer_leadership_only_to_itself() {
    // Reference: semantics.md M-38
    with_client(&[], |mut c| async move {
        let id = status(&mut c).await.leader;
        let unknown = MoveLeaderRequest { target_id: id ^ 1 };
        let refused = etcd_error(Code::FailedPrecondition, "bad leader transferee");
        assert_eq!(refusal(c.maintenance.move_leader(unknown).await), refused);
        assert_eq!(refusal(c.maintenance.move_leader(MoveLeaderRequest { target_id: 0 }).await), refused);
        let response =
            c.maintenance.move_leader(MoveLeaderRequest { target_id: id }).await.expect("the target leads already");
        assert!(response.into_inner().header.is_none());
    });
}

/// Requests a downgrade to 3.6 and one to 3.5, and returns both errors. Only one of the two versions is a valid target:
/// 3.6 at first, and 3.5 after the leader has lowered the cluster version to 3.6.
async fn refused_downgrades(c: &mut Client, action: i32) -> [(Code, String); 2] {
    [refusal(downgrade(c, action, "3.6").await), refusal(downgrade(c, action, "3.5").await)]
}

#[test]
fn downgrades_can_be_validated_enabled_and_cancelled() {
    // Reference: semantics.md C-32, C-37, C-38, C-39, C-40, C-41, C-42, C-43
    let mut server = start(&[]);
    let in_progress = etcd_error(Code::FailedPrecondition, "cluster has a downgrade job in progress");
    block_on(async {
        let mut c = Client::connect(&server).await;
        status_with_versions(&mut c).await;
        assert_eq!(refusal(downgrade(&mut c, 9, "3.6").await), etcd_error(Code::Unknown, "unknown method"));
        let wrong_format = etcd_error(Code::InvalidArgument, "wrong downgrade target version format");
        let wrong_target = etcd_error(Code::InvalidArgument, "invalid downgrade target version");
        for action in [VALIDATE_DOWNGRADE, ENABLE_DOWNGRADE] {
            for text in ["", "three", "3", "3.6.0.1", "v3.6"] {
                assert_eq!(refusal(downgrade(&mut c, action, text).await), wrong_format, "{text:?}");
            }
            for text in ["3.5", "3.7", "3.7.0", "3.8.0", "2.6", "4.6"] {
                assert_eq!(refusal(downgrade(&mut c, action, text).await), wrong_target, "{text:?}");
            }
        }
        // Validation changes nothing.
        for text in ["3.6", "3.6.0", "3.6.9"] {
            assert_eq!(downgrade(&mut c, VALIDATE_DOWNGRADE, text).await.expect("the downgrade is possible"), "3.7");
        }
        assert!(!status(&mut c).await.downgrade_info.expect("the status contains downgrade_info").enabled);
        assert_eq!(
            downgrade(&mut c, CANCEL_DOWNGRADE, "").await.expect("the request succeeds even without a downgrade"),
            "3.7"
        );
        assert_eq!(downgrade(&mut c, ENABLE_DOWNGRADE, "3.6").await.expect("the request succeeds"), "3.7");
        let job = status(&mut c).await.downgrade_info.expect("the status contains downgrade_info");
        assert_eq!((job.enabled, job.target_version.as_str()), (true, "3.6.0"));
        for action in [ENABLE_DOWNGRADE, VALIDATE_DOWNGRADE] {
            assert!(refused_downgrades(&mut c, action).await.contains(&in_progress));
        }
    });
    server.restart();
    block_on(async {
        let mut c = Client::connect(&server).await;
        assert!(status(&mut c).await.downgrade_info.expect("the status contains downgrade_info").enabled);
        assert!(refused_downgrades(&mut c, VALIDATE_DOWNGRADE).await.contains(&in_progress));
        downgrade(&mut c, CANCEL_DOWNGRADE, "").await.expect("the request succeeds");
        let job = status(&mut c).await.downgrade_info.expect("the status contains downgrade_info");
        assert_eq!((job.enabled, job.target_version.as_str()), (false, ""));
        // After the cancellation, the cluster version is raised again.
        eventually_async(async || downgrade(&mut c, VALIDATE_DOWNGRADE, "3.6").await).await;
    });
}

/// Tests only the mode `periodic`. The mode `revision` compacts every 5 minutes, so it is tested in
/// `mvcc::auto_compaction` with a simulated clock.
#[test]
fn periodic_auto_compaction_keeps_one_retention_period() {
    // Reference: semantics.md KV-86
    let flags = ["--auto-compaction-mode=periodic", "--auto-compaction-retention=2s"];
    with_client(&flags, |mut c| async move {
        let began = Instant::now();
        for value in ["1", "2", "3"] {
            c.set("k", value).await;
        }
        let read_first_revision = |c: &Client| {
            let mut c = c.clone();
            async move { c.range(RangeRequest { revision: 2, ..get("k") }).await }
        };
        // The first compaction runs after one retention period.
        let refused = eventually_async(async || read_first_revision(&c).await.err()).await;
        assert!(began.elapsed() >= Duration::from_millis(1_900), "after {:?}", began.elapsed());
        assert_eq!(refused.message(), "etcdserver: mvcc: required revision has been compacted");
        // The revision that was current one retention period ago, and all later ones, can still be read.
        assert_eq!(c.range(RangeRequest { revision: 4, ..get("k") }).await.expect("the read succeeds").count, 1);
        assert_eq!(c.set("k", "4").await, 5);
        assert_eq!(c.range(RangeRequest { revision: 4, ..get("k") }).await.expect("the read succeeds").count, 1);
    });
}
