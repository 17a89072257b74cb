//! Tests of the key-value store. Codes such as KV-14 refer to rules of etcd's behaviour in
//! `tests/data/reference/semantics.md`.

use actd_client::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseOp, TxnRequest, TxnResponse,
    compare::TargetUnion::*, range_request::SortTarget, response_op::Response,
};
use bytes::Bytes;

use super::{
    Error, KeyRange, Revision,
    range::{RangeCursor, ReadLimits, estimate_bytes, range as read, range_with_limits},
    replay::{self, ReplayLimit},
    store::{FINISHED_COMPACT_KEY, SCHEDULED_COMPACT_KEY},
    test_support::*,
    txn::{is_read_only, put_cost, txn_cost, txn_read_only},
};
use crate::storage::{Bucket, Fetch, Storage, WriteBatch};

const NO_LIMIT: ReplayLimit = ReplayLimit { changes: usize::MAX, bytes: usize::MAX };

impl TestStore {
    fn range(&self, req: &RangeRequest) -> Result<RangeResponse, Error> {
        read(&self.store.view(), &*self.storage, req)
    }

    fn kvs(&self, req: &RangeRequest) -> Vec<RecordFields> {
        self.range(req).unwrap().kvs.iter().map(record_fields).collect()
    }

    /// Returns the changes since `first_revision` as texts such as `a@3`, or `-a@3` for a delete.
    fn changes_as_text(&self, first_revision: i64) -> Vec<String> {
        let view = self.store.view();
        let replay = replay::scan(&view, &*self.storage, first_revision, NO_LIMIT).unwrap();
        let text = |k: &Bytes| String::from_utf8_lossy(k).into_owned();
        replay
            .changes
            .iter()
            .map(|c| format!("{}{}@{}", if c.is_delete { "-" } else { "" }, text(&c.key), c.revision.main))
            .collect()
    }

    fn txn(&mut self, req: TxnRequest) -> Result<TxnResponse, Error> {
        let answer = self.store.txn(&req, &mut self.leases, true);
        self.commit();
        answer
    }
}

fn header_revision(op: &ResponseOp) -> i64 {
    match op.response.as_ref().unwrap() {
        Response::ResponseRange(r) => r.header.unwrap().revision,
        Response::ResponsePut(r) => r.header.unwrap().revision,
        Response::ResponseDeleteRange(r) => r.header.unwrap().revision,
        Response::ResponseTxn(r) => r.header.unwrap().revision,
    }
}

fn range_response(op: &ResponseOp) -> &RangeResponse {
    match op.response.as_ref().unwrap() {
        Response::ResponseRange(r) => r,
        other => panic!("{other:?}"),
    }
}

// Reference: semantics.md KV-1, KV-2, KV-45, KV-48, KV-69
#[test]
fn only_writes_with_changes_increase_the_revision() {
    let mut db = TestStore::new();
    assert_eq!(db.range(&range("a", "")).unwrap().header.unwrap().revision, 1);
    assert_eq!(db.put("a", "1"), 2);
    assert_eq!(db.kvs(&range("a", "")), [kv("a", "1", 2, 2, 1, 0)]);
    assert_eq!(db.delete("x", ""), 2, "the key does not exist");
    assert_eq!(db.delete("a", ""), 3);
    assert_eq!(db.delete("a", ""), 3, "the key is already deleted");
    let no_change = txn(vec![], vec![op(delete("x", "z")), op(range("a", ""))], vec![]);
    assert_eq!(db.txn(no_change).unwrap().header.unwrap().revision, 3);
    let three_puts =
        txn(vec![], vec![op(put("a", "")), op(put("b", "")), op(txn(vec![], vec![op(put("c", ""))], vec![]))], vec![]);
    assert_eq!(db.txn(three_puts).unwrap().header.unwrap().revision, 4);
    db.compact(3);
    db.finish_clean_up();
    assert_eq!(db.store.revision(), 4);
}

// Reference: semantics.md KV-3, KV-47
#[test]
fn changes_of_one_write_are_numbered_in_execution_order() {
    let mut db = TestStore::new();
    db.put("b", "");
    db.put("a", "");
    let nested = txn(vec![], vec![op(put("n", ""))], vec![]);
    let req = txn(vec![], vec![op(put("z", "")), op(delete("a", "c")), op(nested), op(put("c", ""))], vec![]);
    db.store.txn(&req, &mut db.leases, true).unwrap();
    let changes = db.commit();
    let order: Vec<_> = changes.iter().map(|c| (c.revision.sub, &c.key[..], c.is_delete)).collect();
    let want: [(i64, &[u8], bool); 5] =
        [(0, b"z", false), (1, b"a", true), (2, b"b", true), (3, b"n", false), (4, b"c", false)];
    assert_eq!(order, want);
    assert!(changes.iter().all(|c| c.revision.main == 4));
}

// Reference: semantics.md KV-4, KV-5
#[test]
fn version_counts_puts_since_creation() {
    let mut db = TestStore::new();
    db.put("a", "same");
    db.put("a", "same");
    assert_eq!(db.kvs(&range("a", "")), [kv("a", "same", 2, 3, 2, 0)]);
    db.delete("a", "");
    db.put("a", "new");
    assert_eq!(db.kvs(&range("a", "")), [kv("a", "new", 5, 5, 1, 0)]);
}

// Reference: semantics.md KV-6, KV-43
#[test]
fn failed_requests_change_nothing() {
    let mut db = TestStore::with_leases(&[1]);
    db.store.put(&put_leased("a", "1", 1), &mut db.leases, true).unwrap();
    db.commit();
    let state_before = (db.leases.clone(), db.store.sizes());
    let unknown_lease = db.store.put(&put_leased("a", "2", 9), &mut db.leases, true);
    assert!(matches!(unknown_lease, Err(Error::LeaseNotFound)));
    // The lease is checked before the key.
    let absent_key_and_lease = PutRequest { ignore_value: true, ..put_leased("absent", "", 9) };
    assert!(matches!(db.store.put(&absent_key_and_lease, &mut db.leases, true), Err(Error::LeaseNotFound)));
    let absent_key = PutRequest { ignore_lease: true, ..put("absent", "") };
    assert!(matches!(db.store.put(&absent_key, &mut db.leases, true), Err(Error::KeyNotFound)));
    let (batch, changes) = db.store.take_batch();
    assert!(batch.is_empty() && changes.is_empty());
    assert_eq!((db.leases.clone(), db.store.sizes()), state_before);
    assert_eq!(db.put("b", ""), 3);
}

// Reference: semantics.md KV-7, KV-13, KV-14
#[test]
fn read_at_a_revision_includes_the_changes_of_this_revision() {
    let mut db = TestStore::new();
    db.put("a", "1");
    db.txn(txn(vec![], vec![op(put("a", "2")), op(put("b", "2"))], vec![])).unwrap();
    db.delete("a", "");
    let answer = db.range(&range_at("\0", "\0", 3)).unwrap();
    assert_eq!(answer.header.unwrap().revision, 4);
    assert_eq!(
        answer.kvs.iter().map(record_fields).collect::<Vec<_>>(),
        [kv("a", "2", 2, 3, 2, 0), kv("b", "2", 3, 3, 1, 0)]
    );
    assert_eq!(db.kvs(&range_at("\0", "\0", 2)), [kv("a", "1", 2, 2, 1, 0)]);
    assert_eq!(
        db.kvs(&range_at("\0", "\0", -3)),
        [kv("b", "2", 3, 3, 1, 0)],
        "a negative revision means the current one"
    );
    assert!(matches!(db.range(&range_at("a", "", 5)), Err(Error::FutureRev)));
}

// Reference: semantics.md KV-8, KV-11, KV-19
#[test]
fn ranges_compare_keys_bytewise() {
    let mut db = TestStore::new();
    for key in ["a", "a\0", "b", "\0"] {
        db.put(key, "");
    }
    let keys = |req: RangeRequest| -> Vec<String> { db.kvs(&req).into_iter().map(|kv| kv.0).collect() };
    assert_eq!(keys(range("a", "")), ["a"]);
    assert_eq!(keys(range("a", "b")), ["a", "a\0"]);
    assert_eq!(keys(range("a\0", "\0")), ["a\0", "b"]);
    assert_eq!(keys(range("\0", "\0")), ["\0", "a", "a\0", "b"]);
    for (key, end) in [("b", "a"), ("b", "b"), ("absent", "")] {
        let answer = db.range(&range(key, end)).unwrap();
        assert_eq!((answer.count, answer.kvs.len()), (0, 0), "{key} {end}");
    }
    assert_eq!(db.range(&range("a", "")).unwrap().count, 1);
}

// Reference: semantics.md KV-15, KV-16, KV-17, KV-18, KV-20
#[test]
fn limit_and_filters_do_not_change_the_count() {
    let mut db = TestStore::new();
    for key in ["a", "b", "c", "d", "e"] {
        db.put(key, "");
    }
    let summary = |req: RangeRequest| {
        let answer = db.range(&req).unwrap();
        (answer.kvs.len(), answer.more, answer.count)
    };
    let all = range("a", "z");
    assert_eq!(summary(RangeRequest { limit: 2, ..all.clone() }), (2, true, 5));
    assert_eq!(summary(RangeRequest { limit: 5, ..all.clone() }), (5, false, 5));
    assert_eq!(summary(RangeRequest { limit: -1, ..all.clone() }), (5, false, 5));
    assert_eq!(summary(RangeRequest { min_mod_revision: 6, ..all.clone() }), (1, false, 5));
    assert_eq!(summary(RangeRequest { max_create_revision: 4, limit: 2, ..all.clone() }), (2, true, 5));
    assert_eq!(summary(RangeRequest { max_create_revision: 3, limit: 2, ..all.clone() }), (2, false, 5));
    assert_eq!(summary(RangeRequest { count_only: true, limit: 2, min_mod_revision: 6, ..all }), (0, false, 5));
}

// Reference: semantics.md KV-21, KV-22
#[test]
fn sort_target_without_a_sort_order_sorts_only_the_first_keys() {
    let mut db = TestStore::new();
    for (key, value) in [("a", "3"), ("b", "2"), ("c", "1"), ("d", "0")] {
        db.put(key, value);
    }
    let first_key = |order: i32, target: i32| {
        let req = RangeRequest { sort_order: order, sort_target: target, limit: 1, ..range("a", "z") };
        let answer = db.range(&req).unwrap();
        assert!(answer.more);
        record_fields(&answer.kvs[0]).0
    };
    assert_eq!(first_key(1, 4), "d", "ascending by value");
    assert_eq!(first_key(0, 4), "b", "by value without order: sorts only the first two keys");
    assert_eq!(first_key(2, 3), "d", "descending by mod revision");
    assert_eq!(first_key(2, 0), "d", "descending by key");
    assert_eq!(first_key(1, 2), "a", "ascending by create revision");
}

// Reference: semantics.md KV-24, KV-25
#[test]
fn keys_only_returns_the_lease() {
    let mut db = TestStore::with_leases(&[5]);
    db.store.put(&put_leased("a", "value", 5), &mut db.leases, true).unwrap();
    db.commit();
    let keys_only = RangeRequest { keys_only: true, ..range("a", "z") };
    assert_eq!(db.kvs(&keys_only), [kv("a", "", 2, 2, 1, 5)]);
    assert_eq!(db.kvs(&RangeRequest { sort_target: 4, ..keys_only }), [kv("a", "", 2, 2, 1, 5)]);
    let single = RangeRequest { keys_only: true, ..range("a", "") };
    assert_eq!(db.kvs(&single), [kv("a", "", 2, 2, 1, 5)]);
    assert_eq!(db.kvs(&RangeRequest { sort_target: 4, ..single }), [kv("a", "", 2, 2, 1, 5)]);
}

// Reference: semantics.md KV-29, KV-32 to KV-36
#[test]
fn chunks_contain_the_same_keys_as_the_whole_range() {
    let mut db = TestStore::new();
    for i in 0..200 {
        db.put(&format!("k{i:03}"), "v");
    }
    for req in [
        range("k", "l"),
        RangeRequest { limit: 150, ..range("k", "l") },
        RangeRequest { limit: 200, ..range("k", "l") },
        RangeRequest { keys_only: true, limit: 7, ..range("k", "l") },
        RangeRequest { count_only: true, ..range("k", "l") },
        range("k005", ""),
        range("x", "z"),
        range_at("k", "l", 100),
    ] {
        let whole = db.range(&req).unwrap();
        let mut cursor = RangeCursor::new(&db.store.view(), &*db.storage, &req).unwrap();
        assert_eq!((cursor.count(), cursor.more()), (whole.count, whole.more), "{req:?}");
        let mut kvs = Vec::new();
        let last = loop {
            let chunk = cursor.next_chunk(&db.store.view(), &*db.storage, 64, 1 << 20).unwrap();
            kvs.extend(chunk.kvs.iter().cloned());
            if cursor.is_done() {
                break chunk;
            }
            assert_eq!((chunk.header, chunk.more, chunk.count), (None, false, 0));
            // Writes between two chunks must change neither the returned keys nor the header.
            db.put("k0000", "late");
            db.delete("k199", "");
        };
        assert_eq!(RangeResponse { kvs, ..last }, whole, "{req:?}");
        db.delete("k0000", "");
        db.put("k199", "v");
    }
}

// Reference: semantics.md KV-37
#[test]
fn chunked_read_fails_when_its_revision_is_compacted() {
    let mut db = TestStore::new();
    for key in ["a", "b", "c"] {
        db.put(key, "");
    }
    let mut cursor = RangeCursor::new(&db.store.view(), &*db.storage, &range("a", "z")).unwrap();
    cursor.next_chunk(&db.store.view(), &*db.storage, 1, 1).unwrap();
    db.compact(4);
    cursor.next_chunk(&db.store.view(), &*db.storage, 1, 1).unwrap();
    db.put("a", "");
    db.compact(5);
    let next = cursor.next_chunk(&db.store.view(), &*db.storage, 1, 1);
    assert!(matches!(next, Err(Error::Compacted)));
}

// Reference: semantics.md KV-40, KV-41
#[test]
fn put_can_keep_the_value_or_the_lease() {
    let mut db = TestStore::with_leases(&[1, 2]);
    let first = PutRequest { prev_kv: true, ..put_leased("a", "1", 1) };
    assert_eq!(db.store.put(&first, &mut db.leases, true).unwrap().prev_kv, None);
    let second = PutRequest { prev_kv: true, ignore_value: true, ..put_leased("a", "", 2) };
    // The row of the first put is not committed yet.
    let prev = db.store.put(&second, &mut db.leases, true).unwrap().prev_kv.unwrap();
    assert_eq!(record_fields(&prev), kv("a", "1", 2, 2, 1, 1));
    let third = PutRequest { ignore_lease: true, ..put("a", "3") };
    assert_eq!(db.store.put(&third, &mut db.leases, true).unwrap().prev_kv, None, "without `prev_kv`");
    db.commit();
    assert_eq!(db.kvs(&range("a", "")), [kv("a", "3", 2, 4, 3, 2)]);
}

// Reference: semantics.md KV-42, KV-47, L-30
#[test]
fn key_has_the_lease_of_its_newest_put() {
    let mut db = TestStore::with_leases(&[1, 2]);
    // Executes the put, or deletes the key `a` if `req` is `None`. Returns the lease that this key has afterwards.
    let mut lease_after = |req: Option<PutRequest>| {
        match req {
            Some(req) => drop(db.store.put(&req, &mut db.leases, true).unwrap()),
            None => drop(db.store.delete_range(&delete("a", ""), &mut db.leases, true).unwrap()),
        }
        db.commit();
        let before_restart = db.leases.lease_by_key.clone();
        db.reopen();
        assert_eq!(db.leases.lease_by_key, before_restart, "L-29: a restart must not change the lease of a key");
        before_restart.get(&b"a"[..]).copied().unwrap_or(0)
    };
    assert_eq!(lease_after(Some(put_leased("a", "", 1))), 1);
    assert_eq!(lease_after(Some(put_leased("a", "", 2))), 2);
    assert_eq!(lease_after(Some(PutRequest { ignore_lease: true, ..put("a", "") })), 2);
    assert_eq!(lease_after(Some(PutRequest { ignore_value: true, ..put("a", "") })), 0);
    assert_eq!(lease_after(Some(put_leased("a", "", 1))), 1);
    assert_eq!(lease_after(None), 0);
    assert_eq!(lease_after(Some(put("a", ""))), 0);
}

// Reference: semantics.md KV-46
#[test]
fn delete_range_returns_the_deleted_records() {
    let mut db = TestStore::new();
    db.put("b", "2");
    db.put("a", "1");
    let req = DeleteRangeRequest { prev_kv: true, ..delete("a", "\0") };
    let answer = db.store.delete_range(&req, &mut db.leases, true).unwrap();
    assert_eq!((answer.deleted, answer.header.unwrap().revision), (2, 4));
    let kvs: Vec<_> = answer.prev_kvs.iter().map(record_fields).collect();
    assert_eq!(kvs, [kv("a", "1", 3, 3, 1, 0), kv("b", "2", 2, 2, 1, 0)]);
}

// Reference: semantics.md KV-50 to KV-54
#[test]
fn compares_have_the_same_results_as_in_etcd() {
    let mut db = TestStore::with_leases(&[7]);
    db.store.put(&put_leased("a", "m", 7), &mut db.leases, true).unwrap();
    db.put("b", "n");
    let (equal, greater, less, not_equal) = (0, 1, 2, 3);
    for (holds, compare) in [
        (true, compare("a", "", equal, Version(1))),
        (true, compare("a", "", equal, CreateRevision(2))),
        (true, compare("a", "", less, ModRevision(3))),
        (true, compare("a", "", greater, Value("l".into()))),
        (true, compare("a", "", equal, Lease(7))),
        (false, compare("a", "", not_equal, Lease(7))),
        (true, compare("x", "", equal, Version(0))),
        (true, compare("x", "", equal, Lease(0))),
        (true, compare("x", "", less, ModRevision(1))),
        (false, compare("x", "", equal, Value(Bytes::new()))),
        (false, compare("x", "", not_equal, Value("m".into()))),
        (true, compare("a", "c", greater, Value("l".into()))),
        (false, compare("a", "c", greater, Value("m".into()))),
        (true, compare("b", "\0", equal, CreateRevision(3))),
        (true, compare("x", "z", equal, Version(0))),
        (false, compare("c", "a", not_equal, Value("".into()))),
        // The operator 9 is unknown. Such a compare is true.
        (true, compare("a", "", 9, Version(100))),
        // The target is the version, but the request contains a mod revision. So the version is compared with 0.
        (false, Compare { target: 0, ..compare("a", "", equal, ModRevision(1)) }),
        // These two compares contain no operand, so the version is compared with 0, and the value with an empty value.
        (true, Compare { target_union: None, ..compare("x", "", equal, Version(5)) }),
        (false, Compare { target_union: None, ..compare("a", "", equal, Value("".into())) }),
    ] {
        let answer = db.txn(txn(vec![compare.clone()], vec![], vec![])).unwrap();
        assert_eq!(answer.succeeded, holds, "{compare:?}");
    }
    let (yes, no) = (compare("a", "", equal, Version(1)), compare("a", "", equal, Version(2)));
    assert!(!db.txn(txn(vec![yes, no], vec![], vec![])).unwrap().succeeded, "KV-49: all compares must be true");
}

// Reference: semantics.md KV-55, KV-56
#[test]
fn comparisons_see_the_initial_state_but_ranges_see_earlier_changes() {
    let mut db = TestStore::new();
    let nested = txn(vec![compare("k", "", 0, Version(0))], vec![op(range("k", ""))], vec![]);
    let answer = db.txn(txn(vec![], vec![op(range("k", "")), op(put("k", "1")), op(nested)], vec![])).unwrap();
    assert_eq!(range_response(&answer.responses[0]).count, 0);
    let Some(Response::ResponseTxn(nested)) = &answer.responses[2].response else { panic!() };
    assert!(nested.succeeded);
    assert_eq!(record_fields(&range_response(&nested.responses[0]).kvs[0]), kv("k", "1", 2, 2, 1, 0));
}

// Reference: semantics.md KV-57
#[test]
fn txn_rejects_ranges_at_compacted_and_future_revisions() {
    let mut db = TestStore::new();
    db.put("a", "1");
    let range_in_txn = |db: &mut TestStore, revision| {
        db.txn(txn(vec![], vec![op(put("b", "")), op(range_at("a", "", revision))], vec![]))
    };
    assert!(matches!(range_in_txn(&mut db, 3), Err(Error::FutureRev)), "the revision of the transaction itself");
    assert!(matches!(range_in_txn(&mut db, -5), Err(Error::Compacted)));
    assert_eq!(db.store.revision(), 2);
    assert!(range_in_txn(&mut db, -1).is_ok());
    assert!(range_in_txn(&mut db, 2).is_ok());
    db.compact(3);
    assert!(matches!(range_in_txn(&mut db, -1), Err(Error::Compacted)));
    assert!(matches!(range_in_txn(&mut db, 2), Err(Error::Compacted)));
    assert!(range_in_txn(&mut db, 3).is_ok());
}

// Reference: semantics.md KV-58, KV-59, H-12, H-21
#[test]
fn txn_with_an_invalid_operation_changes_nothing() {
    let mut db = TestStore::with_leases(&[1]);
    db.put("a", "1");
    db.put("a", "2");
    db.compact(3);
    let state_before = (db.store.sizes(), db.leases.clone());
    let keep_value = |key: &str| PutRequest { ignore_value: true, ..put(key, "") };
    let bad_ops = [
        (op(put_leased("z", "", 9)), "requested lease not found"),
        (op(keep_value("new")), "key not found"),
        (op(range_at("a", "", 2)), "mvcc: required revision has been compacted"),
        (op(range_at("a", "", 4)), "mvcc: required revision is a future revision"),
    ];
    for (bad, reason) in bad_ops {
        // `first_ops` create the key `new`. A later put of `new` with `ignore_value` fails nevertheless, because the
        // key did not exist before the transaction (KV-59).
        let first_ops = vec![op(put_leased("new", "", 1)), op(delete("a", ""))];
        let nested =
            txn(vec![compare("a", "", 0, Version(9))], vec![], vec![op(txn(vec![], vec![bad.clone()], vec![]))]);
        for last_op in [bad.clone(), op(nested)] {
            let req = txn(vec![], [first_ops.clone(), vec![last_op]].concat(), vec![]);
            let err = db.store.txn(&req, &mut db.leases, true).unwrap_err();
            assert_eq!(err.to_string(), reason);
            let (batch, changes) = db.store.take_batch();
            assert!(batch.is_empty() && changes.is_empty());
            assert_eq!((db.store.sizes(), db.leases.clone()), state_before);
        }
        let skipped = txn(vec![], vec![], vec![bad]);
        assert!(db.txn(skipped).is_ok(), "the other branch is not checked");
    }
    assert_eq!(db.kvs(&range("\0", "\0")), [kv("a", "2", 2, 3, 2, 0)]);
}

// Reference: semantics.md KV-65
#[test]
fn operations_of_a_txn_run_in_order() {
    let mut db = TestStore::new();
    db.put("a", "1");
    db.store.txn(&txn(vec![], vec![op(delete("a", "\0")), op(put("a", "2"))], vec![]), &mut db.leases, true).unwrap();
    let changes = db.commit();
    assert_eq!(db.kvs(&range("a", "")), [kv("a", "2", 3, 3, 1, 0)]);
    // `prev` is the record that the key had before the transaction. It is `None` if the key
    // did not exist then, or if the change creates the key (W-23).
    assert_eq!(changes[0].prev.map(|prev| prev.revision), Some(Revision::new(2, 0)));
    assert_eq!(changes[1].prev, None);
    db.store.txn(&txn(vec![], vec![op(put("b", "1")), op(delete("b", "\0"))], vec![]), &mut db.leases, true).unwrap();
    let changes = db.commit();
    assert_eq!((changes[0].prev, changes[1].prev), (None, None));
}

// Reference: semantics.md KV-41, KV-58, KV-65. etcd crashes in this case. Here the put fails, as it does for any
// missing key.
#[test]
fn put_cannot_keep_a_value_that_its_txn_has_deleted() {
    let keep_value = || op(PutRequest { ignore_value: true, ..put("b", "") });
    let keep_lease = || op(PutRequest { ignore_lease: true, ..put("b", "") });
    let nested = |ops| op(txn(vec![], ops, vec![op(delete("b", ""))]));
    for delete in [delete("b", "\0"), delete("a", "c"), delete("b", "")] {
        let first = || op(delete.clone());
        for keep in [keep_value, keep_lease] {
            let rejected = [
                vec![first(), keep()],
                vec![nested(vec![first()]), keep()],
                vec![first(), nested(vec![keep()])],
                vec![nested(vec![nested(vec![first()])]), nested(vec![keep()])],
            ];
            for ops in rejected {
                let mut db = TestStore::with_leases(&[1]);
                db.store.put(&put_leased("b", "1", 1), &mut db.leases, true).unwrap();
                db.commit();
                let state_before = (db.store.sizes(), db.store.revision(), db.leases.clone());
                let err = db.store.txn(&txn(vec![], ops, vec![]), &mut db.leases, true).unwrap_err();
                assert_eq!(err.to_string(), "key not found");
                let (batch, changes) = db.store.take_batch();
                assert!(batch.is_empty() && changes.is_empty());
                assert_eq!((db.store.sizes(), db.store.revision(), db.leases.clone()), state_before);
            }
        }
    }

    // A put that keeps the old value succeeds if the key is deleted later, in the other branch, or not at all.
    for ops in [
        vec![keep_value(), op(delete("b", "\0"))],
        vec![nested(vec![]), keep_value()],
        vec![op(delete("b\0", "\0")), keep_value()],
    ] {
        let mut db = TestStore::new();
        db.put("b", "1");
        db.store.txn(&txn(vec![], ops, vec![]), &mut db.leases, true).unwrap();
    }
}

// Reference: semantics.md KV-67, KV-68
#[test]
fn txn_is_read_only_if_it_contains_only_ranges() {
    let ranges = || vec![op(range("a", ""))];
    assert!(is_read_only(&txn(vec![], ranges(), ranges())));
    assert!(is_read_only(&txn(vec![compare("a", "", 0, Version(0))], vec![], vec![])));
    assert!(!is_read_only(&txn(vec![], ranges(), vec![op(put("a", ""))])));
    assert!(!is_read_only(&txn(vec![], vec![op(txn(vec![], ranges(), vec![]))], vec![])));

    let mut db = TestStore::new();
    db.put("a", "1");
    let req =
        txn(vec![compare("a", "", 0, Value("1".into()))], vec![op(range("a", "")), op(range_at("a", "", -1))], vec![]);
    let run = |req| txn_read_only(&db.store.view(), &*db.storage, ReadLimits::NONE, Fetch::Disk, req);
    let (answer, lookups) = run(&req).unwrap();
    assert_eq!(lookups, 3);
    assert_eq!((answer.succeeded, answer.header.unwrap().revision, answer.responses.len()), (true, 2, 2));
    assert_eq!(header_revision(&answer.responses[0]), 2);
    let future = txn(vec![], vec![op(range_at("a", "", 3))], vec![]);
    assert!(matches!(run(&future), Err(Error::FutureRev)));
}

#[test]
fn operations_are_counted_as_in_etcd() {
    let mut db = TestStore::with_leases(&[1]);
    let mut counted = |execute: &dyn Fn(&mut TestStore)| {
        execute(&mut db);
        let counts = db.store.take_counts();
        (counts.ranges, counts.puts, counts.deletes, counts.txns)
    };
    let run = |db: &mut TestStore, req: PutRequest| _ = db.store.put(&req, &mut db.leases, true);
    assert_eq!(counted(&|db| run(db, put("a", "1"))), (0, 1, 0, 0));
    assert_eq!(counted(&|db| run(db, PutRequest { prev_kv: true, ..put("a", "1") })), (1, 1, 0, 1));
    assert_eq!(counted(&|db| run(db, PutRequest { ignore_value: true, ..put("a", "") })), (1, 1, 0, 1));
    assert_eq!(counted(&|db| run(db, PutRequest { ignore_value: true, ..put("no", "") })), (1, 0, 0, 0));
    // The first compare is false, so the transaction skips the second one. Then it executes three operations.
    let ops = vec![op(put("a", "6")), op(range("a", "")), op(delete("none", ""))];
    let req = txn(vec![compare("a", "", 0, Version(9)), compare("a", "", 0, Version(1))], vec![], ops);
    assert_eq!(counted(&|db| _ = db.txn(req.clone()).unwrap()), (2, 1, 1, 1));
    // The checks evaluate three compares and look up one key. The execution looks up the key again and puts it.
    let holds = || compare("a", "", 0, Version(4));
    let keep = op(PutRequest { ignore_value: true, ..put("a", "") });
    let req = txn(vec![holds(), holds()], vec![op(txn(vec![holds()], vec![keep], vec![]))], vec![]);
    assert_eq!(counted(&|db| _ = db.txn(req.clone()).unwrap()), (3 + 1 + 1, 1, 0, 2));
    let delete = DeleteRangeRequest { prev_kv: true, ..delete("a", "\0") };
    assert_eq!(counted(&|db| _ = db.store.delete_range(&delete, &mut db.leases, true)), (1, 0, 1, 1));
}

#[test]
fn read_fails_if_it_exceeds_its_limits() {
    let mut db = TestStore::new();
    for key in ["a", "b", "c", "d"] {
        db.put(key, "value");
    }
    // Size of a stored row: the row key and the record.
    let row_bytes = 17 + db.range(&range("a", "")).unwrap().kvs[0].0.len();
    let view = db.store.view();
    let all = range("a", "\0");
    let sorted = RangeRequest { sort_order: 2, limit: 1, ..all.clone() };
    let keys_only = RangeRequest { keys_only: true, ..all.clone() };
    let limited = RangeRequest { limit: 3, ..all.clone() };
    let filtered = RangeRequest { min_mod_revision: 5, ..all.clone() };
    let count_only = RangeRequest { count_only: true, ..all.clone() };
    // Returns whether the request fits into the limits `keys` and `bytes`. The result must be the same if a transaction
    // executes the request.
    let fits = |req: &RangeRequest, keys, bytes| {
        let limits = ReadLimits { keys, bytes };
        let once = txn(vec![], vec![op(req.clone())], vec![]);
        let twice = txn(vec![], vec![op(req.clone()), op(req.clone())], vec![]);
        let in_txn = |txn| txn_read_only(&view, &*db.storage, limits, Fetch::Disk, txn);
        match range_with_limits(&view, &*db.storage, limits, Fetch::Disk, req) {
            Ok(found) => {
                assert_eq!(found, read(&view, &*db.storage, req).unwrap());
                assert!(in_txn(&once).is_ok());
                assert!(in_txn(&twice).is_err() || req.count_only, "the limits apply to the whole transaction");
                true
            }
            Err(Error::TooLong) => !matches!(in_txn(&once), Err(Error::TooLong)),
            Err(e) => panic!("{e}"),
        }
    };
    for (req, keys, bytes) in [
        (&all, 4, 4 * row_bytes),
        (&sorted, 1, row_bytes),
        (&RangeRequest { sort_target: SortTarget::Value.into(), ..sorted.clone() }, 4, 4 * row_bytes),
        // This request returns three keys, but the read visits a fourth one, to set `more`. The fourth key does not
        // count towards the read limits.
        (&limited, 3, 3 * row_bytes),
        (&filtered, 4, row_bytes),
    ] {
        assert!(fits(req, keys, bytes), "{req:?}");
        assert!(!fits(req, keys - 1, bytes) && !fits(req, keys, bytes - 1), "{req:?}");
    }
    // Without values, the size of a record is estimated. The estimate is higher than the real size of these short rows.
    assert!(fits(&keys_only, 4, 4 * row_bytes + 100) && !fits(&keys_only, 3, 4 * row_bytes + 100));
    assert!(fits(&count_only, 0, 0));
    let compare_only = txn(vec![compare("a", "\0", 0, Version(1))], vec![], vec![]);
    let within = |keys| txn_read_only(&view, &*db.storage, ReadLimits { keys, bytes: 0 }, Fetch::Disk, &compare_only);
    assert!(within(4).is_ok() && matches!(within(3), Err(Error::TooLong)));
    assert!(estimate_bytes(&view, &all) >= 4 * row_bytes && estimate_bytes(&view, &count_only) == 0);
}

// Reference: semantics.md KV-69, KV-70
#[test]
fn responses_in_a_txn_have_the_revision_at_their_execution() {
    let mut db = TestStore::new();
    db.put("a", "1");
    let nested = txn(vec![], vec![op(range("a", "")), op(delete("absent", ""))], vec![]);
    let ops = vec![
        op(range("a", "")),
        op(delete("absent", "")),
        op(nested.clone()),
        op(put("b", "")),
        op(range("a", "")),
        op(range_at("a", "", 2)),
        op(delete("absent", "")),
        op(delete("a", "")),
        op(nested),
    ];
    let answer = db.txn(txn(vec![], ops, vec![])).unwrap();
    assert_eq!(answer.header.unwrap().revision, 3);
    let revisions: Vec<_> = answer.responses.iter().map(header_revision).collect();
    assert_eq!(revisions, [2, 2, 0, 3, 3, 3, 3, 3, 0]);
    for (place, want) in [(2, 2), (8, 3)] {
        let Some(Response::ResponseTxn(nested)) = &answer.responses[place].response else { panic!() };
        assert_eq!(nested.responses.iter().map(header_revision).collect::<Vec<_>>(), [want, want]);
    }
}

// Reference: semantics.md KV-75, KV-76, KV-77, KV-87
#[test]
fn compaction_rejects_compacted_and_future_revisions() {
    let mut db = TestStore::new();
    assert!(matches!(db.store.compact(-1), Err(Error::Compacted)));
    assert!(db.store.compact(0).is_ok());
    assert!(matches!(db.store.compact(0), Err(Error::Compacted)));
    for value in ["1", "2", "3"] {
        db.put("a", value);
    }
    assert!(matches!(db.store.compact(5), Err(Error::FutureRev)));
    assert!(db.store.compact(3).is_ok());
    assert!(matches!(db.store.compact(3), Err(Error::Compacted)));
    db.commit();
    assert!(db.store.is_cleaning(), "the compaction is effective although its obsolete rows still exist");
    // Reads must return the same before and after the obsolete rows are deleted.
    for _ in 0..2 {
        assert!(matches!(db.range(&range_at("a", "", 2)), Err(Error::Compacted)));
        assert_eq!(db.kvs(&range_at("a", "", 3)), [kv("a", "2", 2, 3, 2, 0)]);
        db.finish_clean_up();
    }
    assert!(db.store.compact(4).is_ok(), "the current revision can be compacted");
}

// Reference: semantics.md KV-79, KV-80, KV-85
#[test]
fn clean_up_keeps_readable_rows_and_reduces_the_size() {
    let mut db = TestStore::new();
    let empty = db.store.sizes().total;
    db.put("kept", "1"); // revision 2
    db.put("old", "1"); // revision 3
    db.put("old", "2"); // revision 4
    db.put("gone", "1"); // revision 5
    db.delete("gone", ""); // revision 6
    db.put("edge", "1"); // revision 7
    db.delete("edge", ""); // revision 8
    db.put("old", "3"); // revision 9
    db.compact(8);
    db.finish_clean_up();
    let rows = |db: &TestStore| -> Vec<i64> {
        db.storage.rows(Bucket::Key).iter().map(|(k, _)| Revision::from_row_key(k).unwrap().0.main).collect()
    };
    assert_eq!(rows(&db), [2, 4, 8, 9]);
    assert_eq!(db.changes_as_text(8), ["-edge@8", "old@9"]);
    db.compact(9);
    db.finish_clean_up();
    assert_eq!(rows(&db), [2, 9]);
    db.delete("kept", "\0");
    db.compact(10);
    db.put("x", "");
    db.delete("x", "");
    db.compact(12);
    db.finish_clean_up();
    assert_eq!(rows(&db), [12], "the tombstone at the compact revision is kept");
    let row = db.storage.rows(Bucket::Key).remove(0);
    assert_eq!(db.store.sizes().total, empty + (row.0.len() + row.1.len()) as u64 + 16);
    assert_eq!(db.store.sizes().in_use, db.store.sizes().total);
}

/// The first call of `delete_obsolete_rows` checks the only key, but reports that there is more work. So the caller
/// pauses, as in etcd. Some test scripts stop the server during this pause, to interrupt the compaction.
#[test]
fn clean_up_pauses_even_if_all_keys_are_checked() {
    let mut db = TestStore::new();
    db.put("k", "1");
    db.put("k", "2");
    db.compact(3);
    assert!(!db.store.delete_obsolete_rows(1));
    assert!(db.store.delete_obsolete_rows(1));
}

// Reference: semantics.md KV-82
#[test]
fn interrupted_clean_up_continues_after_reopening() {
    let mut db = TestStore::new();
    for value in 0..20 {
        db.put(&format!("k{}", value % 5), &value.to_string());
    }
    assert_eq!(db.store.clean_up_progress(), 1.0);
    db.compact(18);
    assert_eq!(db.store.clean_up_progress(), 0.0);
    assert!(!db.store.delete_obsolete_rows(2));
    let progress = db.store.clean_up_progress();
    assert!(progress > 0.0 && progress < 1.0, "{progress}");
    db.commit();
    db.reopen();
    assert!(db.store.is_cleaning());
    assert_eq!(db.store.compact_revision(), 18);
    db.finish_clean_up();
    db.reopen();
    assert!(!db.store.is_cleaning());
    // Each of the 5 keys has one row up to the compact revision, and there are 3 newer rows.
    assert_eq!(db.storage.rows(Bucket::Key).len(), 5 + 3);
    let stored_revision = Bytes::from(Revision::new(18, 0).to_row_key(false));
    for name in [SCHEDULED_COMPACT_KEY, FINISHED_COMPACT_KEY] {
        assert_eq!(db.storage.get(Bucket::Meta, name).unwrap(), Some(stored_revision.clone()));
    }
}

// Reference: semantics.md KV-81
#[test]
fn changes_since_the_compact_revision_can_be_read() {
    let mut db = TestStore::new();
    for value in ["1", "2", "3"] {
        db.put("a", value);
    }
    db.compact(3);
    assert_eq!(db.changes_as_text(3), ["a@3", "a@4"]);
    let view = db.store.view();
    let below = [
        replay::changes_of_keys(&view, &*db.storage, KeyRange::ALL, 2, NO_LIMIT),
        replay::scan(&view, &*db.storage, 2, NO_LIMIT),
    ];
    assert!(below.iter().all(|found| matches!(found, Err(Error::Compacted))));
}

// Reference: semantics.md W-27
#[test]
fn replay_returns_all_changes_of_a_revision_together() {
    let mut db = TestStore::new();
    db.put("z", "");
    db.txn(txn(vec![], (0..9).map(|i| op(put(&format!("k{i}"), "value"))).collect(), vec![])).unwrap();
    db.put("z", "");
    let view = db.store.view();
    for limit in [ReplayLimit { changes: 2, bytes: 1000 }, ReplayLimit { changes: 1000, bytes: 20 }] {
        for by_key in [true, false] {
            let mut sizes = Vec::new();
            let mut next_revision = 2;
            while next_revision <= view.revision {
                let chunk = if by_key {
                    replay::changes_of_keys(&view, &*db.storage, KeyRange::ALL, next_revision, limit)
                } else {
                    replay::scan(&view, &*db.storage, next_revision, limit)
                };
                let chunk = chunk.unwrap();
                sizes.push(chunk.changes.len());
                next_revision = chunk.next;
            }
            assert_eq!(sizes, [10, 1], "{limit:?}");
        }
    }
    let range = KeyRange::new(b"q", b"");
    let none = replay::changes_of_keys(&view, &*db.storage, range, 2, NO_LIMIT).unwrap();
    assert_eq!((none.changes.len(), none.next), (0, view.revision + 1));
}

#[test]
fn scan_detects_missing_rows() {
    let mut db = TestStore::new();
    db.put("a", "1");
    db.txn(txn(vec![], vec![op(put("a", "2")), op(put("b", "2")), op(put("c", "2"))], vec![])).unwrap();
    db.put("b", "3");
    let view = db.store.view();
    for (missing, main, sub) in [("2_0", 2, 0), ("3_0", 3, 0), ("3_1", 3, 1), ("4_0", 4, 0)] {
        let row = Revision::new(main, sub).to_row_key(false);
        let value = db.storage.get(Bucket::Key, &row).unwrap().unwrap();
        let mut batch = WriteBatch::default();
        batch.deleted_rows.push((row.clone().into(), 1));
        db.storage.commit(batch).unwrap();
        let error = replay::scan(&view, &*db.storage, 1, NO_LIMIT).unwrap_err().to_string();
        assert!(error.contains(&format!("row {missing} is missing")), "{error}");
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Key, row, value);
        db.storage.commit(batch).unwrap();
    }
    // If a newer compaction has deleted the rows, the error is different: the reader must use a newer view.
    db.compact(4);
    let compacted = db.store.view();
    db.finish_clean_up();
    assert!(matches!(replay::scan(&view, &*db.storage, 1, NO_LIMIT), Err(Error::ViewOutdated)));
    assert_eq!(replay::scan(&compacted, &*db.storage, 4, NO_LIMIT).unwrap().changes.len(), 1);
}

// Reference: semantics.md H-7
#[test]
fn committed_and_pending_rows_are_read_exactly_once() {
    let mut db = TestStore::new();
    db.put("a", "1");
    let puts = |v: &str| txn(vec![], vec![op(put("a", v)), op(put("b", v)), op(range("\0", "\0"))], vec![]);
    for value in ["2", "3"] {
        // The rows of these transactions are not in storage yet, so the store reads them from memory.
        let answer = db.store.txn(&puts(value), &mut db.leases, true).unwrap();
        assert_eq!(range_response(&answer.responses[2]).kvs.len(), 2);
    }
    let (first, _) = db.store.take_batch();
    let answer = db.store.txn(&puts("4"), &mut db.leases, true).unwrap();
    assert_eq!(range_response(&answer.responses[2]).kvs.len(), 2);
    db.storage.commit(first).unwrap();
    db.store.on_batches_committed();
    let read = db.store.txn(
        &txn(vec![], vec![op(txn(vec![], vec![op(range("\0", "\0"))], vec![]))], vec![]),
        &mut db.leases,
        true,
    );
    let Some(Response::ResponseTxn(nested)) = &read.unwrap().responses[0].response else { panic!() };
    let kvs: Vec<_> = range_response(&nested.responses[0]).kvs.iter().map(record_fields).collect();
    assert_eq!(kvs, [kv("a", "4", 2, 5, 4, 0), kv("b", "4", 3, 5, 3, 0)]);
    db.commit();
    assert_eq!(db.changes_as_text(2), ["a@2", "a@3", "b@3", "a@4", "b@4", "a@5", "b@5"]);
}

// Reference: semantics.md H-9, KV-9
#[test]
fn revision_does_not_decrease_when_the_newest_rows_are_deleted() {
    let mut db = TestStore::new();
    for (key, value) in [("a", "1"), ("b", "1"), ("c", "1"), ("a", "2"), ("b", "2"), ("c", "2"), ("a", "3")] {
        db.put(key, value);
    }
    for key in ["a", "b", "c"] {
        db.delete(key, "");
    }
    db.compact(11);
    // Simulates a crash: all obsolete rows are deleted, but the store has not recorded that the clean-up is complete.
    while !db.store.delete_obsolete_rows(1) {}
    let (mut batch, _) = db.store.take_batch();
    batch.writes.retain(|(bucket, ..)| *bucket == Bucket::Key);
    db.storage.commit(batch).unwrap();
    db.reopen();
    assert!(db.store.revision() >= 11);
    assert_eq!(db.put("d", ""), 12);
    assert_eq!(db.delete("d", ""), 13);
    db.compact(13);
    db.finish_clean_up();
    db.put("e", "");
    db.compact(14);
    db.reopen();
    assert_eq!(db.put("f", ""), 15);
}

// Reference: semantics.md KV-9, KV-82. Stores of some etcd versions have no row at their compact revision (H-9).
#[test]
fn store_without_rows_starts_at_its_compact_revision() {
    for name in [SCHEDULED_COMPACT_KEY, FINISHED_COMPACT_KEY] {
        let mut db = TestStore::new();
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Meta, name, Revision::new(11, 0).to_row_key(false));
        db.storage.commit(batch).unwrap();
        db.reopen();
        assert_eq!((db.store.revision(), db.store.compact_revision()), (11, 11));
        assert_eq!(db.store.is_cleaning(), name == SCHEDULED_COMPACT_KEY);
        assert_eq!(db.put("a", ""), 12);
    }
}

// Reference: semantics.md H-10
#[test]
fn watchers_get_the_delete_at_the_compact_revision() {
    let mut db = TestStore::new();
    for value in ["1", "2", "3"] {
        db.put("k", value);
    }
    db.delete("k", "");
    db.put("k", "4");
    db.compact(5);
    assert_eq!(db.changes_as_text(5), ["-k@5", "k@6"]);
    db.finish_clean_up();
    assert_eq!(db.changes_as_text(5), ["-k@5", "k@6"]);
}

// Reference: semantics.md H-13
#[test]
fn tombstone_at_the_compact_revision_survives_a_restart_during_clean_up() {
    let mut db = TestStore::new();
    for key in ["a", "b", "c", "d"] {
        db.put(key, "");
    }
    db.delete("a", "");
    db.compact(6);
    // Simulates a crash: all obsolete rows are deleted, but the store has not recorded that the clean-up is complete.
    while !db.store.delete_obsolete_rows(1) {}
    let (mut batch, _) = db.store.take_batch();
    batch.writes.retain(|(bucket, ..)| *bucket == Bucket::Key);
    db.storage.commit(batch).unwrap();
    db.reopen();
    assert!(db.store.is_cleaning());
    db.finish_clean_up();
    assert_eq!(db.changes_as_text(6), ["-a@6"]);
    db.reopen();
    assert_eq!(db.changes_as_text(6), ["-a@6"]);
}

// Reference: semantics.md L-14
#[test]
fn revoking_a_lease_deletes_its_keys_in_one_revision() {
    let mut db = TestStore::with_leases(&[1]);
    for key in ["a", "b"] {
        db.store.put(&put_leased(key, "", 1), &mut db.leases, true).unwrap();
    }
    let keys: Vec<Bytes> = db.leases.lease_by_key.keys().cloned().collect();
    assert_eq!(db.store.delete_keys(&keys, &mut db.leases), 2);
    assert_eq!(db.store.delete_keys(&keys[..0], &mut db.leases), 0);
    assert_eq!(db.store.revision(), 4);
    assert!(db.leases.lease_by_key.is_empty());
    db.commit();
    assert_eq!(db.changes_as_text(4), ["-a@4", "-b@4"]);
}

// Reference: semantics.md M-16, H-58
#[test]
fn quota_cost_of_a_txn_is_the_cost_of_its_larger_branch() {
    assert_eq!(put_cost(&put("key", "value")), 256 + 8);
    let nested = txn(vec![], vec![op(put("a", ""))], vec![op(put("a", "1")), op(put("b", "1"))]);
    let req = txn(vec![], vec![op(put("x", "")), op(nested)], vec![op(delete("x", "\0"))]);
    assert_eq!(txn_cost(&req), 257 + 2 * 258);
    assert_eq!(txn_cost(&txn(vec![], vec![op(range("a", ""))], vec![])), 0);
}

#[test]
fn large_range_is_returned_in_key_order() {
    let mut db = TestStore::new();
    // The revisions are in another order than the keys. The puts of `elsewhere` make a gap between the revisions, so
    // that some rows are read by one scan and others separately.
    for i in 0..300 {
        db.put(&format!("{:03}", (i * 7) % 300), &i.to_string());
        if i % 150 == 149 {
            for _ in 0..400 {
                db.put("elsewhere", "");
            }
        }
    }
    let kvs = db.kvs(&range("0", "9"));
    let want: Vec<String> = (0..300).map(|i| format!("{i:03}")).collect();
    assert_eq!(kvs.iter().map(|kv| kv.0.clone()).collect::<Vec<_>>(), want);
    assert!(kvs.iter().all(|kv| (kv.1.parse::<usize>().unwrap() * 7) % 300 == kv.0.parse::<usize>().unwrap()));
}

#[test]
fn store_with_a_damaged_row_cannot_be_opened() {
    for (key, value) in [(&b"short"[..], &b""[..]), (&[0; 17], b""), (&Revision::new(2, 0).to_row_key(false), b"\xff")]
    {
        let db = TestStore::new();
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Key, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        db.storage.commit(batch).unwrap();
        let opened = super::Store::open(db.storage.clone(), &mut TestLeases::default());
        assert!(matches!(opened.err(), Some(Error::Storage(_))), "{key:?}");
    }
}

#[test]
fn txn_reads_ranges_only_for_a_waiting_caller_and_up_to_a_size_limit() {
    let mut db = TestStore::new();
    db.put("large", &"x".repeat(1 << 20));
    let ranges = |n: usize| {
        let operations = std::iter::once(op(put("k", ""))).chain(std::iter::repeat_n(op(range("large", "")), n));
        txn(vec![], operations.collect(), vec![])
    };
    assert_eq!(range_response(&db.txn(ranges(2)).unwrap().responses[2]).kvs.len(), 1);
    let unread = db.store.txn(&ranges(300), &mut db.leases, false).unwrap();
    assert!(unread.responses[1..].iter().all(|response| range_response(response).kvs.is_empty()));
    assert!(matches!(db.txn(ranges(300)), Err(Error::TooLong)));
    assert_eq!(db.store.revision(), 5, "the puts take effect in each case");
}

#[test]
fn txn_is_charged_only_for_the_rows_that_a_sorted_range_reads() {
    let mut db = TestStore::new();
    for key in ["large1", "large2", "large3"] {
        db.put(key, &"x".repeat(1 << 20));
    }
    let oldest =
        RangeRequest { sort_order: 1, sort_target: SortTarget::Create.into(), limit: 1, ..range("large", "largf") };
    // The ranges visit keys with 300 MiB of values, and read a third of them.
    let operations = std::iter::once(op(put("k", ""))).chain(std::iter::repeat_n(op(oldest), 100));
    let response = db.txn(txn(vec![], operations.collect(), vec![])).unwrap();
    assert_eq!(range_response(&response.responses[100]).kvs.len(), 1);
}
