//! Tests of hashes. Codes such as M-26 name rules of etcd's behaviour in `tests/data/reference/semantics.md`.

use super::{
    Error,
    hash::{HashKv, compute_hash_kv, hash_all_buckets, hash_kv},
    test_support::*,
};
use crate::storage::{Bucket, Storage, WriteBatch};

// Reference: semantics.md M-26, M-27, M-28
#[test]
fn hash_does_not_depend_on_clean_up() {
    let mut db = TestStore::new();
    let hash = |db: &TestStore, rev| hash_kv(&db.store.view(), &*db.storage, rev);
    db.put("a", "1");
    let first = hash(&db, 0).unwrap();
    assert_eq!((first.compact_revision, first.hash_revision), (-1, 2));
    db.put("a", "2");
    db.put("b", "1");
    assert_eq!(hash(&db, 2).unwrap(), first, "later writes do not change the hash");
    db.delete("a", "\0");
    db.compact(4);
    assert!(matches!(hash(&db, 3), Err(Error::Compacted)));
    assert!(matches!(hash(&db, 6), Err(Error::FutureRev)));
    let before: Vec<_> = [4, 5, 0].map(|rev| hash(&db, rev).unwrap()).into();
    let view = db.store.view();
    db.finish_clean_up();
    assert_eq!([4, 5, 0].map(|rev| hash(&db, rev).unwrap())[..], before);
    db.compact(5);
    db.finish_clean_up();
    assert!(matches!(hash_kv(&view, &*db.storage, 4), Err(Error::ViewOutdated)));
}

// Reference: semantics.md M-30. The expected hashes are those of etcd 3.7.1.
#[test]
fn hash_of_a_compaction_is_that_of_etcd() {
    let mut db = TestStore::new();
    let hash = |db: &TestStore, rev| hash_kv(&db.store.view(), &*db.storage, rev);
    let expected = |hash, compact_revision, hash_revision| HashKv { hash, compact_revision, hash_revision };
    db.put("a", "1");
    db.put("a", "2");
    db.compact(2);
    db.hash_compaction();
    db.finish_clean_up();
    let first = expected(2587454935, -1, 2);
    assert_eq!(hash(&db, 2).unwrap(), first);
    db.delete("a", "");
    assert_eq!(hash(&db, 4).unwrap(), expected(1363947557, 2, 4), "no key exists, so all remaining rows are hashed");
    db.compact(4);
    let job = db.store.take_hash_job().expect("the compaction has a hash job");
    db.finish_clean_up();
    assert!(db.store.is_compacting(), "the hash is not computed yet");
    let mut rows = 0;
    db.store.finish_hash_job(Some(job.run(|| rows += 1).unwrap()));
    assert!(rows > 1, "the job can pause after each row");
    assert!(!db.store.is_compacting());
    // The hash covers the tombstone, because the compaction keeps it. It also covers the put at revision 3, which is
    // newer than the previous compaction, but not the put at revision 2.
    assert_eq!(hash(&db, 4).unwrap(), expected(573317793, 2, 4));
    assert_eq!(hash(&db, 2).unwrap(), first, "a stored hash can be read below the compact revision");
    assert!(matches!(hash(&db, 3), Err(Error::Compacted)));
    assert_eq!(hash(&db, 0).unwrap(), expected(1084519789, 4, 4), "0 means the current revision");
    db.reopen();
    assert_eq!(hash(&db, 4).unwrap(), expected(1084519789, 4, 4), "stored hashes do not survive a restart");
    assert!(matches!(hash(&db, 2), Err(Error::Compacted)));
}

// Reference: semantics.md M-30
#[test]
fn request_for_revision_0_returns_the_hash_of_a_compaction_at_revision_0() {
    let mut db = TestStore::new();
    db.put("a", "1");
    db.compact(0);
    db.hash_compaction();
    let stored = HashKv { hash: crc32c::crc32c(b"key"), compact_revision: -1, hash_revision: 0 };
    assert_eq!(hash_kv(&db.store.view(), &*db.storage, 0).unwrap(), stored);
    assert_eq!(compute_hash_kv(&db.store.view(), &*db.storage, 0).unwrap().hash_revision, 2);
}

// Reference: semantics.md M-30
#[test]
fn ten_newest_compaction_hashes_are_kept() {
    let mut db = TestStore::new();
    for _ in 0..12 {
        let revision = db.put("a", "");
        db.compact(revision);
        db.hash_compaction();
        db.finish_clean_up();
    }
    let kept: Vec<i64> = db.store.view().hashes.newest_first().map(|hash| hash.hash_revision).collect();
    assert_eq!(kept, (4..14).rev().collect::<Vec<_>>());
}

#[test]
fn compaction_gets_no_hash_while_a_hash_job_exists() {
    let mut db = TestStore::new();
    for _ in 0..3 {
        db.put("a", "");
    }
    db.compact(2);
    db.compact(3);
    let job = db.store.take_hash_job().expect("the compaction has a hash job");
    db.compact(4);
    assert!(db.store.take_hash_job().is_none());
    db.finish_clean_up();
    db.store.finish_hash_job(Some(job.run(|| ()).unwrap()));
    let kept: Vec<_> = db.store.view().hashes.newest_first().map(|hash| hash.hash_revision).collect();
    assert_eq!(kept, [2]);
    // A compaction also gets no hash if the clean-up begins before the hash job, or if the job fails.
    let revision = db.put("a", "");
    db.compact(revision);
    db.finish_clean_up();
    assert!(db.store.take_hash_job().is_none() && !db.store.is_compacting());
    let revision = db.put("a", "");
    db.compact(revision);
    db.store.take_hash_job().expect("the compaction has a hash job");
    db.finish_clean_up();
    db.store.finish_hash_job(None);
    assert!(!db.store.is_compacting());
    assert_eq!(db.store.view().hashes.newest_first().count(), 1);
}

// etcd hashes exactly the bytes that this test expects.
#[test]
fn hash_covers_the_bucket_name_and_the_rows() {
    let mut db = TestStore::new();
    db.put("k", "v");
    let mut bytes = b"key".to_vec();
    bytes.extend([0, 0, 0, 0, 0, 0, 0, 2, b'_', 0, 0, 0, 0, 0, 0, 0, 0]);
    bytes.extend([0x0a, 1, b'k', 0x10, 2, 0x18, 2, 0x20, 1, 0x2a, 1, b'v']);
    assert_eq!(hash_kv(&db.store.view(), &*db.storage, 0).unwrap().hash, crc32c::crc32c(&bytes));
}

#[test]
fn hash_of_all_buckets_excludes_local_rows() {
    let db = TestStore::new();
    let names = "alarmauthauthRolesauthUsersclusterkeyleasemembersmembers_removedmeta";
    let empty = crc32c::crc32c(names.as_bytes());
    assert_eq!(hash_all_buckets(&*db.storage).unwrap(), empty);
    let mut batch = WriteBatch::default();
    for name in ["term", "consistent_index", "storageVersion"] {
        batch.put(Bucket::Meta, name, "1");
    }
    db.storage.commit(batch).unwrap();
    assert_eq!(hash_all_buckets(&*db.storage).unwrap(), empty);
    let mut batch = WriteBatch::default();
    batch.put(Bucket::Meta, "confState", "{}");
    db.storage.commit(batch).unwrap();
    assert_eq!(hash_all_buckets(&*db.storage).unwrap(), crc32c::crc32c(format!("{names}confState{{}}").as_bytes()));
}
