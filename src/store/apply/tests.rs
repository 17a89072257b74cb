//! Tests of the applier's core with storage in memory. Codes such as D-4 name rules of etcd's behaviour in
//! `tests/data/reference/semantics.md`.

use std::sync::Arc;

use actd_client::pb::{
    authpb::UserAddOptions,
    etcdserverpb::{
        AlarmRequest, AlarmType, AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest,
        DeleteRangeRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
        RequestHeader, alarm_request::AlarmAction, compare::TargetUnion, response_op::Response::ResponseRange,
    },
    membershippb::ClusterVersionSetRequest,
};
use actd_kit::actor::gate::Usage;
use bytes::Bytes;
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    APPLIED_INDEX_KEY, Applier, CommittedEntry, Error, ReplySender, Response, Settings, Ticket, read_meta_number,
};
use crate::{
    cluster::Version,
    mvcc::test_support,
    request::{LoggedRequest, Request, log_format::Mark},
    storage::{Bucket, MemStorage, Storage},
    text, v2,
};

fn settings() -> Settings {
    let release = Version::new(3, 7, 1);
    Settings {
        member_id: 1,
        release,
        min_lease_ttl: 2,
        max_learners: 1,
        persist_lease_checkpoints: false,
        quota_bytes: None,
    }
}

fn open_core(storage: &Arc<MemStorage>) -> Applier {
    let storage: Arc<dyn Storage> = storage.clone();
    Applier::open(storage, settings()).unwrap()
}

fn logged(request: &Request) -> LoggedRequest {
    LoggedRequest { header: RequestHeader::default(), request: request.clone(), mark: None }
}

fn entry(index: u64, request: &Request) -> CommittedEntry {
    let data = logged(request).encode(Version::own()).into();
    CommittedEntry { index, term: 2, is_conf_change: false, data, ticket: None }
}

/// Like [`entry`], with a caller on this member that waits for the response.
fn entry_with_caller(index: u64, request: &Request) -> CommittedEntry {
    let (reply, answer) = ReplySender::new(0, actd_kit::actor::Gate::new("test", 1, 100).try_enter(1).unwrap());
    // Keeps the channel open.
    std::mem::forget(answer);
    let ticket = Ticket { request: Some(Box::new(logged(request))), reply, deadline: std::time::Instant::now() };
    CommittedEntry { ticket: Some(ticket), ..entry(index, request) }
}

fn put_request(key: &str, lease: i64) -> Request {
    PutRequest { key: key.to_owned().into(), value: "v".into(), lease, ..Default::default() }.into()
}

fn new_alarm_request(action: AlarmAction, kind: AlarmType) -> Request {
    AlarmRequest { action: action as i32, member_id: 1, alarm: kind as i32 }.into()
}

/// Returns a random put, deletion, lease, compaction or alarm request.
fn random_request(rng: &mut StdRng, revision: i64) -> Request {
    let key = format!("k{}", rng.random_range(0..6));
    let lease = rng.random_range(1..4);
    match rng.random_range(0..12) {
        0..6 => put_request(&key, if rng.random_bool(0.3) { lease } else { 0 }),
        6 => DeleteRangeRequest { key: key.into(), ..Default::default() }.into(),
        7 | 8 => LeaseGrantRequest { id: lease, ttl: 60 }.into(),
        9 => LeaseRevokeRequest { id: lease }.into(),
        10 => CompactionRequest { revision: (revision - 3).max(1), physical: false }.into(),
        _ => new_alarm_request(AlarmAction::Get, AlarmType::None),
    }
}

fn finish_compaction(core: &mut Applier) {
    core.commit().unwrap();
    while core.is_cleaning() {
        core.delete_obsolete_rows(3);
        core.commit().unwrap();
    }
}

fn read_all_rows(storage: &MemStorage) -> Vec<(Bucket, Vec<(Bytes, Bytes)>)> {
    Bucket::ALL.iter().map(|bucket| (*bucket, storage.rows(*bucket))).collect()
}

#[test]
fn cluster_version_above_the_release_ends_the_process() {
    // Reference: semantics.md C-34. The rejected entry must not change any row.
    let set = |version: &str| Request::from(ClusterVersionSetRequest { ver: version.to_owned() });
    let storage = Arc::new(MemStorage::new());
    let mut core = open_core(&storage);
    core.apply(entry(1, &set("3.7.0")));
    core.commit().unwrap();
    let before = read_all_rows(&storage);
    let caught = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| core.apply(entry(2, &set("3.8.0")))));
    let text = caught.unwrap_err().downcast::<String>().unwrap();
    assert!(text.contains("invalid downgrade; server version is lower than determined cluster version"), "{text}");
    assert_eq!(read_all_rows(&storage), before);
}

#[test]
fn stored_rows_do_not_depend_on_when_batches_are_committed() {
    // Reference: semantics.md D-4
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (first_storage, second_storage) = (Arc::new(MemStorage::new()), Arc::new(MemStorage::new()));
        let (mut first, mut second) = (open_core(&first_storage), open_core(&second_storage));
        for index in 1..=60 {
            let request = random_request(&mut rng, first.view().kv.revision);
            first.apply(entry(index, &request));
            finish_compaction(&mut first);
            second.apply(entry(index, &request));
            if rng.random_bool(0.3) {
                second.commit().unwrap();
            }
        }
        finish_compaction(&mut second);
        assert_eq!(read_all_rows(&first_storage), read_all_rows(&second_storage), "seed {seed}");
    }
}

#[test]
fn replay_after_a_crash_restores_all_rows() {
    // Reference: semantics.md D-2, D-3
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (steady_storage, crashing_storage) = (Arc::new(MemStorage::new()), Arc::new(MemStorage::new()));
        let (mut steady, mut crashing) = (open_core(&steady_storage), open_core(&crashing_storage));
        let mut log = Vec::new();
        for index in 1..=60 {
            let request = random_request(&mut rng, steady.view().kv.revision);
            steady.apply(entry(index, &request));
            finish_compaction(&mut steady);
            crashing.apply(entry(index, &request));
            log.push(request);
            if rng.random_bool(0.5) {
                crashing.commit().unwrap();
            }
            if rng.random_bool(0.1) {
                crashing_storage.checkpoint().unwrap();
            }
            if rng.random_bool(0.1) {
                crashing_storage.crash(true);
                crashing = open_core(&crashing_storage);
                let applied = crashing.applied_index();
                assert_eq!(read_meta_number(&*crashing_storage, APPLIED_INDEX_KEY).unwrap(), applied);
                // After a restart, raft may dispatch some entries again that are already applied.
                for replayed_index in applied.saturating_sub(3).max(1)..=index {
                    crashing.apply(entry(replayed_index, &log[replayed_index as usize - 1]));
                }
            }
        }
        finish_compaction(&mut crashing);
        assert_eq!(read_all_rows(&steady_storage), read_all_rows(&crashing_storage), "seed {seed}");
    }
}

#[test]
fn revoking_a_lease_deletes_its_keys_in_one_revision() {
    // Reference: semantics.md L-14
    let storage = Arc::new(MemStorage::new());
    let mut core = open_core(&storage);
    core.apply(entry(1, &LeaseGrantRequest { id: 7, ttl: 60 }.into()));
    for (index, key) in ["b", "a", "c"].iter().enumerate() {
        core.apply(entry(2 + index as u64, &put_request(key, 7)));
    }
    core.commit().unwrap();
    core.apply(entry(5, &LeaseRevokeRequest { id: 7 }.into()));
    let effects = core.commit().unwrap().unwrap();
    let deleted: Vec<(i64, i64, &[u8])> =
        effects.changes.iter().map(|c| (c.revision.main, c.revision.sub, &c.key[..])).collect();
    assert_eq!(deleted, [(5, 0, &b"a"[..]), (5, 1, b"b"), (5, 2, b"c")]);
    assert!(!core.view().leases.contains(7));
}

#[test]
fn alarms_survive_a_restart_until_they_are_cleared() {
    // Reference: semantics.md M-10 to M-13
    let storage = Arc::new(MemStorage::new());
    let mut core = open_core(&storage);
    core.apply(entry(1, &put_request("a", 0)));
    core.apply(entry(2, &new_alarm_request(AlarmAction::Activate, AlarmType::Nospace)));
    core.commit().unwrap();
    let mut core = open_core(&storage);
    assert!(core.view().alarms.is_active(AlarmType::Nospace));
    core.apply(entry(3, &put_request("b", 0)));
    core.commit().unwrap();
    assert_eq!(core.view().kv.revision, 2, "the put is rejected");
    let delete = DeleteRangeRequest { key: "a".into(), ..Default::default() };
    core.apply(entry(4, &delete.into()));
    core.commit().unwrap();
    assert_eq!(core.view().kv.revision, 3, "the delete is allowed");
    core.apply(entry(5, &new_alarm_request(AlarmAction::Deactivate, AlarmType::Nospace)));
    core.apply(entry(6, &put_request("b", 0)));
    core.commit().unwrap();
    assert_eq!(core.view().kv.revision, 4);
    assert!(storage.rows(Bucket::Alarm).is_empty());
}

#[test]
fn v2_writes_of_older_releases_need_no_space() {
    let settings = Settings { quota_bytes: Some(1_000), ..settings() };
    let mut core = Applier::open(Arc::new(MemStorage::new()), settings).unwrap();
    let mut write = v2::Request { method: "PUT".into(), path: "/1/a".into(), ..Default::default() };
    write.value = "v".repeat(1_000);
    core.apply(entry(1, &Box::new(write.clone()).into()));
    assert!(!core.commit().unwrap().unwrap().needs_space_alarm, "actd ignores this write");
    write.supported_by = vec![1];
    core.apply(entry(2, &Box::new(write).into()));
    assert!(core.commit().unwrap().unwrap().needs_space_alarm);
}

#[test]
fn rejected_entries_advance_the_applied_index() {
    // Reference: semantics.md H-19
    let storage = Arc::new(MemStorage::new());
    let mut core = open_core(&storage);
    core.apply(entry(1, &put_request("a", 99)));
    core.commit().unwrap();
    assert_eq!(open_core(&storage).applied_index(), 1);
    assert_eq!(core.view().kv.revision, 1);
}

#[test]
#[should_panic(expected = "gap in the committed log")]
fn gap_in_the_log_ends_the_process() {
    open_core(&Arc::new(MemStorage::new())).apply(entry(2, &put_request("a", 0)));
}

#[test]
#[should_panic(expected = "must not be skipped")]
fn unknown_entry_ends_the_process() {
    let data = Bytes::from_static(b"\x82\x7d\x00"); // field 2000
    let entry = CommittedEntry { index: 1, term: 2, is_conf_change: false, data, ticket: None };
    open_core(&Arc::new(MemStorage::new())).apply(entry);
}

#[test]
fn every_kind_of_request_can_be_applied() {
    // The kinds of requests are read from the protobuf definition, so that this test covers new kinds automatically.
    let definitions = prost_types::FileDescriptorSet::decode(actd_client::pb::DESCRIPTORS).unwrap();
    let request = definitions.file.iter().flat_map(|file| &file.message_type);
    let request = request.into_iter().find(|message| message.name() == "InternalRaftRequest").unwrap();
    let kinds = request.field.iter().filter(|field| !["ID", "header"].contains(&field.name()));
    let (storage, mut index) = (Arc::new(MemStorage::new()), 0);
    let mut core = open_core(&storage);
    for kind in kinds {
        let message: &[u8] = match kind.name() {
            // This kind of request is invalid without a version.
            "cluster_version_set" => b"\x0a\x053.7.0",
            _ => b"",
        };
        let mut data = Vec::new();
        prost::encoding::bytes::encode(kind.number() as u32, &message.to_vec(), &mut data);
        let data = Bytes::from(data);
        assert!(super::can_apply(&data), "{}", kind.name());
        if kind.name() == "cluster_member_attr_set" {
            continue; // fails, because there is no member
        }
        index += 1;
        core.apply(CommittedEntry { index, term: 2, is_conf_change: false, data, ticket: None });
    }
    core.commit().unwrap();
    // In etcd 3.7, there are 29 kinds without the skipped one.
    assert!(index >= 29, "{index}");
    assert_eq!(open_core(&storage).applied_index(), index);
}

#[test]
fn entries_with_names_that_are_not_utf8_can_be_applied() {
    // etcd 3.4 accepts names that are not valid UTF-8 and writes them into the log. Such entries must be applied, and
    // different names must stay different.
    let storage = Arc::new(MemStorage::new());
    let mut core = open_core(&storage);
    for (index, name) in [(1, b'\xff'), (2, b'\xfe'), (3, b'\xff')] {
        let options = Some(UserAddOptions { no_password: true });
        let add = AuthUserAddRequest { name: "~".into(), options, ..Default::default() };
        let data = entry(index, &add.into()).data;
        let data: Vec<u8> = data.into_iter().map(|b| if b == b'~' { name } else { b }).collect();
        let data = Bytes::from(data);
        assert!(super::can_apply(&data));
        core.apply(CommittedEntry { index, term: 2, is_conf_change: false, data, ticket: None });
    }
    core.commit().unwrap();
    assert_eq!(core.view().auth.user_names().len(), 2);
    let core = open_core(&storage);
    let names = core.view().auth.user_names();
    assert_eq!(names.iter().map(|name| text::to_bytes(name)).collect::<Vec<_>>(), [&b"\xfe"[..], b"\xff"]);
}

#[test]
fn requests_without_permission_are_rejected() {
    let storage = Arc::new(MemStorage::new());
    let mut core = open_core(&storage);
    let options = Some(UserAddOptions { no_password: true });
    let add = AuthUserAddRequest { name: "root".into(), options, ..Default::default() };
    let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    let requests = [add.into(), grant.into(), AuthEnableRequest {}.into(), put_request("denied", 0)];
    for (index, request) in requests.iter().enumerate() {
        core.apply(entry(index as u64 + 1, request));
    }
    core.commit().unwrap();
    assert_eq!(core.view().kv.revision, 1);
    // Authentication is still enabled after a restart.
    let mut core = open_core(&storage);
    assert!(core.view().auth.is_enabled());
    core.apply(entry(5, &put_request("denied", 0)));
    core.commit().unwrap();
    assert_eq!(core.view().kv.revision, 1);
    let header = RequestHeader { id: 1, username: "root".into(), auth_revision: core.view().auth.revision() };
    let data = LoggedRequest { header, request: put_request("allowed", 0), mark: None }.encode(Version::own()).into();
    core.apply(CommittedEntry { data, ..entry(6, &put_request("", 0)) });
    core.commit().unwrap();
    assert_eq!(core.view().kv.revision, 2);
}

/// Applies two puts of one key and a compaction with the flag `physical`, which makes the first put obsolete.
fn begin_physical_compaction(core: &mut Applier) {
    core.apply(entry(1, &put_request("a", 0)));
    core.apply(entry(2, &put_request("a", 0)));
    core.apply(entry_with_caller(3, &CompactionRequest { revision: 3, physical: true }.into()));
    assert!(core.commit().unwrap().unwrap().answers.is_empty(), "the obsolete rows still exist");
}

#[test]
fn physical_compaction_does_not_wait_for_the_hash_while_clients_write() {
    let mut core = open_core(&Arc::new(MemStorage::new()));
    begin_physical_compaction(&mut core);
    let _job = core.take_hash_job().unwrap();
    core.apply(entry(4, &put_request("a", 0)));
    assert!(core.commit().unwrap().unwrap().answers.is_empty(), "the obsolete rows still exist");
    core.delete_obsolete_rows(100);
    assert!(core.commit().unwrap().unwrap().answers.is_empty(), "the hash may be ready soon");
    core.apply(entry(5, &put_request("a", 0)));
    assert!(matches!(core.commit().unwrap().unwrap().answers[..], [(_, Ok(Response::Compaction(_)))]));
}

#[test]
fn physical_compaction_is_answered_after_rows_are_deleted_and_the_hash_is_computed() {
    // Reference: semantics.md M-30, KV-78
    let mut core = open_core(&Arc::new(MemStorage::new()));
    begin_physical_compaction(&mut core);
    let job = core.take_hash_job().unwrap();
    core.delete_obsolete_rows(100);
    assert!(!core.is_cleaning());
    assert!(core.commit().unwrap().unwrap().answers.is_empty(), "the hash is not computed yet");
    assert!(core.commit().unwrap().is_none());
    core.finish_hash_job(Some(job.run(|| ()).unwrap()));
    assert!(matches!(core.commit().unwrap().unwrap().answers[..], [(_, Ok(Response::Compaction(_)))]));
    assert_eq!(core.view().kv.hashes.find_by_revision(3).unwrap().compact_revision, -1);
    // A new core that replaces this one takes over the hashes.
    let mut next = open_core(&Arc::new(MemStorage::new()));
    next.inherit_hashes(&core);
    assert!(next.view().kv.hashes.find_by_revision(3).is_some());
    assert!(!next.is_compacting());
}

#[test]
fn unknown_alarm_action_is_an_error() {
    // Reference: semantics.md M-9
    let mut core = open_core(&Arc::new(MemStorage::new()));
    let gate = actd_kit::actor::Gate::new("test", 1, 100);
    let mut entry = entry_with_caller(1, &AlarmRequest { action: 9, ..Default::default() }.into());
    entry.ticket.as_mut().unwrap().reply = ReplySender::new(0, gate.try_enter(1).unwrap()).0;
    core.apply(entry);
    let effects = core.commit().unwrap().unwrap();
    assert!(matches!(effects.answers[..], [(_, Err(Error::UnknownAlarmAction(9)))]));
    assert_eq!(gate.slot_usage(), Usage { used: 1, max: 1 }, "the answer holds the permit");
    drop(effects);
    assert_eq!(gate.slot_usage(), Usage { used: 0, max: 1 }, "the permit is released");
}

#[test]
fn callers_get_a_timeout_if_a_snapshot_contains_their_entry() {
    let storage = Arc::new(MemStorage::new());
    let mut core = open_core(&storage);
    core.apply(entry(1, &put_request("a", 0)));
    core.commit().unwrap();
    core.apply(entry_with_caller(1, &put_request("a", 0)));
    let effects = core.commit().unwrap().expect("there is an answer");
    assert!(matches!(effects.answers[..], [(_, Err(Error::Timeout))]));
    assert!(core.commit().unwrap().is_none());
}

/// Requests that change the key `a`, and read its old row for this or for their response.
fn requests_with_reads() -> [Request; 4] {
    let delete = DeleteRangeRequest { key: "a".into(), prev_kv: true, ..Default::default() };
    let is_unchanged = test_support::compare("a", "", 0, TargetUnion::Value("v".into()));
    let operations = vec![test_support::op(test_support::put("a", "new"))];
    [
        PutRequest { key: "a".into(), prev_kv: true, ..Default::default() }.into(),
        delete.into(),
        PutRequest { key: "a".into(), ignore_value: true, ..Default::default() }.into(),
        test_support::txn(vec![is_unchanged], operations, vec![]).into(),
    ]
}

#[test]
fn failed_read_ends_the_process_and_a_restart_applies_the_entry() {
    for (n, request) in requests_with_reads().iter().enumerate() {
        let storage = Arc::new(MemStorage::new());
        let mut core = open_core(&storage);
        core.apply(entry(1, &put_request("a", 0)));
        core.commit().unwrap();
        storage.with_faults(|faults| faults.next_read = true);
        let apply = std::panic::AssertUnwindSafe(|| core.apply(entry_with_caller(2, request)));
        let text = std::panic::catch_unwind(apply).expect_err("the request was answered").downcast::<String>().unwrap();
        assert!(text.contains("cannot apply log entry 2: storage: read: injected failure"), "{text}");
        drop(core);
        let mut core = open_core(&storage);
        assert_eq!((core.applied_index(), core.view().kv.revision), (1, 2), "request {n}");
        core.apply(entry(2, request));
        core.commit().unwrap();
        assert_eq!(core.view().kv.revision, 3, "request {n}");
    }
}

#[test]
fn a_transaction_whose_caller_has_gone_compares_and_writes_but_lists_nothing() {
    let mut core = open_core(&Arc::new(MemStorage::new()));
    core.apply(entry(1, &put_request("a", 0)));
    let is_changed = test_support::compare("a", "", 0, TargetUnion::Value("other".into()));
    let operations =
        vec![test_support::op(test_support::range("a", "z")), test_support::op(test_support::put("b", ""))];
    let mut entry = entry_with_caller(2, &test_support::txn(vec![is_changed], vec![], operations).into());
    let permit = actd_kit::actor::Gate::new("test", 1, 1).try_enter(1).unwrap();
    (entry.ticket.as_mut().unwrap().reply, _) = ReplySender::new(0, permit);
    core.apply(entry);
    let effects = core.commit().unwrap().unwrap();
    let [(_, Ok(Response::Txn(response)))] = &effects.answers[..] else { panic!("{:?}", effects.answers) };
    assert_eq!(response.responses[0].response, Some(ResponseRange(Default::default())));
    assert_eq!((response.succeeded, core.view().kv.revision), (false, 3));
}

#[test]
fn entries_without_a_caller_read_only_what_decides_about_their_effect() {
    let [put, delete, ..] = requests_with_reads();
    let operations = vec![
        test_support::op(PutRequest { key: "a".into(), prev_kv: true, ..Default::default() }),
        test_support::op(test_support::range("a", "")),
        test_support::op(DeleteRangeRequest { key: "b".into(), prev_kv: true, ..Default::default() }),
    ];
    let txn = test_support::txn(vec![], operations, vec![]).into();
    let revoke = LeaseRevokeRequest { id: 7 }.into();
    let compaction = CompactionRequest { revision: 3, physical: false }.into();
    for (request, revision) in [(put, 4), (delete, 4), (txn, 4), (revoke, 4), (compaction, 3)] {
        let storage = Arc::new(MemStorage::new());
        let mut core = open_core(&storage);
        core.apply(entry(1, &LeaseGrantRequest { id: 7, ttl: 60 }.into()));
        core.apply(entry(2, &put_request("a", 0)));
        core.apply(entry(3, &put_request("b", 7)));
        core.commit().unwrap();
        storage.with_faults(|faults| faults.next_read = true);
        core.apply(entry(4, &request));
        finish_compaction(&mut core);
        assert!(storage.with_faults(|faults| std::mem::take(&mut faults.next_read)), "the store was read");
        assert_eq!(core.view().kv.revision, revision);
    }
}

#[test]
fn lease_checkpoints_survive_a_restart_from_cluster_version_3_6_on() {
    // Reference: limits.md 8
    for (version, remaining) in [("3.5.0", 0), ("3.6.0", 30)] {
        let storage = Arc::new(MemStorage::new());
        let mut core = open_core(&storage);
        let checkpoints = vec![LeaseCheckpoint { id: 7, remaining_ttl: 30 }];
        let requests = [
            ClusterVersionSetRequest { ver: version.to_owned() }.into(),
            LeaseGrantRequest { id: 7, ttl: 60 }.into(),
            LeaseCheckpointRequest { checkpoints }.into(),
        ];
        for (index, request) in requests.iter().enumerate() {
            core.apply(entry(index as u64 + 1, request));
        }
        core.commit().unwrap();
        assert_eq!(core.view().leases.remaining_at_checkpoint(7), Some(30));
        assert_eq!(open_core(&storage).view().leases.remaining_at_checkpoint(7), Some(remaining));
    }
}

#[test]
fn only_entries_without_a_mark_depend_on_the_settings_of_the_applier() {
    // Returns the TTL and the checkpoint of a lease after a restart.
    let stored_lease = |min_lease_ttl, persist_lease_checkpoints, mark| {
        let storage = Arc::new(MemStorage::default());
        let settings = Settings { min_lease_ttl, persist_lease_checkpoints, ..settings() };
        let mut core = Applier::open(storage.clone(), settings).unwrap();
        let checkpoints = vec![LeaseCheckpoint { id: 7, remaining_ttl: 1 }];
        let requests = [LeaseGrantRequest { id: 7, ttl: 3 }.into(), LeaseCheckpointRequest { checkpoints }.into()];
        for (index, request) in (1..).zip(&requests) {
            let data = LoggedRequest { mark, ..logged(request) }.encode(Version::own()).into();
            core.apply(CommittedEntry { data, ..entry(index, request) });
        }
        core.commit().unwrap();
        let leases = open_core(&storage).view().leases;
        (leases.ttl(7).unwrap(), leases.remaining_at_checkpoint(7).unwrap())
    };
    assert_eq!([stored_lease(2, false, None), stored_lease(9, true, None)], [(3, 0), (9, 1)]);
    for persist_lease_checkpoints in [false, true] {
        let mark = Some(Mark { min_lease_ttl: 4, persist_lease_checkpoints });
        let expected = (4, i64::from(persist_lease_checkpoints));
        assert_eq!([stored_lease(2, false, mark), stored_lease(9, true, mark)], [expected; 2]);
    }
}
