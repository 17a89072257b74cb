//! The cost of a read follows its answer. These tests count the bytes that are read and the keys that are visited.

use actd_client::pb::etcdserverpb::{
    RangeRequest,
    range_request::{SortOrder, SortTarget},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    Error,
    range::{self, ReadLimits},
    test_support::{self, CountingStorage, TestStore, op, put, put_leased, txn},
};
use crate::storage::{Fetch, Storage};

/// Returns the size of the response's rows, and of the rows that were read.
fn bytes_of(db: &TestStore, req: &RangeRequest) -> (usize, usize) {
    db.storage.checkpoint().unwrap();
    let storage = CountingStorage::new(db.storage.clone());
    let found = range::range(&db.store.view(), &storage, req).unwrap();
    (found.kvs.iter().map(|row| row.0.len()).sum(), storage.bytes_read())
}

#[test]
fn a_list_reads_no_values_of_other_keys() {
    let large = "x".repeat(10_000);
    for neighbours in [1, 3, 9] {
        let mut db = TestStore::new();
        for n in 0..90 {
            db.put(&format!("small/{n}"), "value");
            if n % neighbours == 0 {
                db.put("large", &large);
            }
        }
        let (returned, read) = bytes_of(&db, &test_support::range("small/", "small0"));
        assert_eq!(read, returned);
    }
}

#[test]
fn a_list_reads_at_most_one_other_row_of_its_transactions() {
    let mut db = TestStore::new();
    for n in 0..50 {
        let puts = vec![op(put(&format!("small/{n}"), "value")), op(put("large", &"x".repeat(10_000)))];
        db.store.txn(&txn(vec![], puts, vec![]), &mut db.leases, true).unwrap();
    }
    db.commit();
    let (returned, read) = bytes_of(&db, &test_support::range("small/", "small0"));
    assert!(read < returned + 11_000, "{read} bytes for {returned}");
}

#[test]
fn keys_only_has_the_current_leases_and_reads_no_row() {
    let mut db = TestStore::with_leases(&[5, 6, -7]);
    let mut rng = StdRng::seed_from_u64(1);
    let keys_only = RangeRequest { keys_only: true, ..test_support::range("k", "l") };
    for round in 0..30 {
        for _ in 0..100 {
            let lease = [0, 5, 6, -7][rng.random_range(0..4)];
            let key = format!("k{:03}", rng.random_range(0..300));
            db.store.put(&put_leased(&key, "value", lease), &mut db.leases, true).unwrap();
        }
        // So leaves are split, lose keys, and are merged.
        let first = rng.random_range(0..300);
        db.delete(&format!("k{first:03}"), &format!("k{:03}", first + 60));
        let revision = db.put("other", "");
        db.compact(revision);
        db.finish_clean_up();
        if round % 10 == 5 {
            db.reopen();
        }
        for row in range::range(&db.store.view(), &*db.storage, &keys_only).unwrap().kvs {
            let record = row.decode_record().unwrap();
            assert_eq!(record.lease, db.leases.lease_of(&record.key), "{record:?}");
        }
        assert_eq!(bytes_of(&db, &keys_only).1, 0);
    }
}

#[test]
fn the_last_key_and_the_newest_keys_need_few_visits() {
    let mut db = TestStore::new();
    (0..2_000).for_each(|n| _ = db.put(&format!("k{:04}", n * 7_919 % 2_000), ""));
    let revision = db.put("k1000", "");
    let all = test_support::range("k", "l");
    let last = |target: SortTarget| RangeRequest {
        sort_order: SortOrder::Descend.into(),
        sort_target: target.into(),
        limit: 1,
        ..all.clone()
    };
    for (req, expected, more, keys) in [
        (last(SortTarget::Key), "k1999", true, 1),
        (last(SortTarget::Mod), "k1000", true, 200),
        (RangeRequest { min_mod_revision: revision, ..all.clone() }, "k1000", false, 8),
    ] {
        let limits = ReadLimits { keys, bytes: 100 };
        let found = range::range_with_limits(&db.store.view(), &*db.storage, limits, Fetch::Disk, &req).unwrap();
        assert_eq!(found.kvs[0].decode_record().unwrap().key, expected);
        assert_eq!((found.kvs.len(), found.more, found.count), (1, more, 2_000));
    }
}

#[test]
fn the_estimate_covers_a_large_row_among_small_ones() {
    let mut db = TestStore::new();
    db.put("k", &"x".repeat(100_000));
    (0..100).for_each(|n| _ = db.put(&format!("k{n}"), ""));
    let (sort_order, sort_target) = (SortOrder::Ascend.into(), SortTarget::Create.into());
    let oldest = RangeRequest { sort_order, sort_target, limit: 1, ..test_support::range("k", "l") };
    assert!(range::estimate_bytes(&db.store.view(), &oldest) > 100_000);
}

#[test]
fn a_read_in_memory_fails_if_it_needs_the_disk() {
    let mut db = TestStore::new();
    db.put("a", "");
    db.storage.checkpoint().unwrap();
    db.put("b", "");
    let read = |key| {
        range::range_with_limits(
            &db.store.view(),
            &*db.storage,
            ReadLimits::NONE,
            Fetch::Memory,
            &test_support::range(key, "c"),
        )
    };
    assert!(matches!(read("a"), Err(Error::NotInMemory)));
    assert_eq!(read("b").unwrap().kvs.len(), 1);
}
