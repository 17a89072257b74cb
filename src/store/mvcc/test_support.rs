//! Helpers for tests: a store in memory, and functions that create requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use actd_client::pb::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, compare::TargetUnion,
    },
    record::{KeyValue, RawKeyValue},
};
use bytes::Bytes;

use super::{
    change::Change,
    index::Index,
    saved_index,
    store::{Leases, Store},
};
use crate::{
    mvcc::key_revisions::Row,
    storage::{self, Bucket, Fetch, MemStorage, RowVisitor, Snapshot, Storage, WriteBatch},
};

pub type TestStorage = MemStorage;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestLeases {
    pub lease_ids: BTreeSet<i64>,
    pub lease_by_key: BTreeMap<Bytes, i64>,
}

impl TestLeases {
    pub fn of(lease_ids: &[i64]) -> Self {
        Self { lease_ids: lease_ids.iter().copied().collect(), lease_by_key: BTreeMap::new() }
    }

    pub fn lease_of(&self, key: &[u8]) -> i64 {
        self.lease_by_key.get(key).copied().unwrap_or(0)
    }
}

impl Leases for TestLeases {
    fn exists(&self, lease: i64) -> bool {
        self.lease_ids.contains(&lease)
    }

    fn is_empty(&self) -> bool {
        self.lease_ids.is_empty()
    }

    fn attach(&mut self, lease: i64, key: &[u8]) {
        let previous = self.lease_by_key.insert(Bytes::copy_from_slice(key), lease);
        assert!(previous.is_none_or(|previous| previous == lease), "the key must leave its previous lease first");
    }

    fn detach(&mut self, lease: i64, key: &[u8]) {
        if self.lease_of(key) == lease {
            self.lease_by_key.remove(key);
        }
    }
}

pub fn index_content(index: &Index) -> Vec<(Vec<u8>, Vec<Row>)> {
    let mut content = Vec::new();
    index.for_each(&mut |key, history| content.push((key.to_vec(), history.rows_up_to(i64::MAX).collect())));
    content
}

/// A store in memory with its leases. Methods that write also commit the write to the storage.
pub struct TestStore {
    pub storage: Arc<TestStorage>,
    pub leases: TestLeases,
    pub store: Store,
}

impl TestStore {
    #[allow(clippy::new_without_default, reason = "only tests use it")]
    pub fn new() -> Self {
        Self::with_leases(&[])
    }

    pub fn with_leases(lease_ids: &[i64]) -> Self {
        let storage = Arc::new(TestStorage::default());
        let mut leases = TestLeases::of(lease_ids);
        let store = Store::open(storage.clone(), &mut leases).unwrap();
        Self { storage, leases, store }
    }

    /// Commits the current batch to storage and returns the changes of the batch.
    pub fn commit(&mut self) -> Vec<Change> {
        let (batch, changes) = self.store.take_batch();
        self.storage.commit(batch).unwrap();
        self.store.on_batches_committed();
        changes
    }

    /// Opens the store again, as after a restart. Data that was not committed is lost. Checks that the store is the
    /// same with a saved index and without one.
    pub fn reopen(&mut self) {
        let [(store, leases), (with_saved_index, leases_with_saved_index)] = [false, true].map(|save_index| {
            if save_index {
                self.save_index();
            }
            let mut leases = TestLeases { lease_ids: self.leases.lease_ids.clone(), ..Default::default() };
            self.store = Store::open(self.storage.clone(), &mut leases).unwrap();
            self.leases = leases.clone();
            (self.store.view(), leases)
        });
        assert_eq!(leases, leases_with_saved_index);
        assert_eq!((store.revision, store.sizes), (with_saved_index.revision, with_saved_index.sizes));
        // A start with a saved index removes the rows of an unfinished clean-up from the index at once.
        let [built, saved] = [store, with_saved_index].map(|mut view| {
            if view.is_cleaning {
                view.index.remove_obsolete_rows(view.compact_revision, &[], usize::MAX, &mut Vec::new());
            }
            index_content(&view.index)
        });
        assert_eq!(built, saved);
    }

    /// Saves the index, as the server does when it stops.
    pub fn save_index(&self) {
        let mut lease_keys = self.leases.lease_by_key.iter().map(|(key, lease)| (*lease, &key[..]));
        saved_index::save(&*self.storage, &self.store.view(), &mut lease_keys).unwrap();
    }

    pub fn put(&mut self, key: &str, value: &str) -> i64 {
        let answer = self.store.put(&put(key, value), &mut self.leases, true).unwrap();
        self.commit();
        answer.header.unwrap().revision
    }

    pub fn delete(&mut self, key: &str, end: &str) -> i64 {
        let answer = self.store.delete_range(&delete(key, end), &mut self.leases, true).unwrap();
        self.commit();
        answer.header.unwrap().revision
    }

    pub fn compact(&mut self, revision: i64) {
        self.store.compact(revision).unwrap();
        self.commit();
    }

    /// Computes the hash of the last compaction and adds it to the store.
    pub fn hash_compaction(&mut self) {
        let job = self.store.take_hash_job().unwrap();
        self.store.finish_hash_job(Some(job.run(|| ()).unwrap()));
    }

    /// Deletes all rows that compactions have made obsolete.
    pub fn finish_clean_up(&mut self) {
        while !self.store.delete_obsolete_rows(2) {
            self.commit();
        }
        self.commit();
    }
}

fn to_bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: to_bytes(key), value: to_bytes(value), ..Default::default() }
}

pub fn put_leased(key: &str, value: &str, lease: i64) -> PutRequest {
    PutRequest { lease, ..put(key, value) }
}

pub fn delete(key: &str, end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: to_bytes(key), range_end: to_bytes(end), prev_kv: false }
}

pub fn range(key: &str, end: &str) -> RangeRequest {
    RangeRequest { key: to_bytes(key), range_end: to_bytes(end), ..Default::default() }
}

pub fn range_at(key: &str, end: &str, revision: i64) -> RangeRequest {
    RangeRequest { revision, ..range(key, end) }
}

pub fn op(request: impl Into<RequestOp>) -> RequestOp {
    request.into()
}

pub fn txn(compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { compare, success, failure }
}

/// Creates a compare. `result` is the operator: 0 equal, 1 greater, 2 less, 3 not equal. `operand` is the value to
/// compare with. Its type determines whether the version, a revision, the value or the lease is compared.
pub fn compare(key: &str, end: &str, result: i32, operand: TargetUnion) -> Compare {
    let target = match operand {
        TargetUnion::Version(_) => 0,
        TargetUnion::CreateRevision(_) => 1,
        TargetUnion::ModRevision(_) => 2,
        TargetUnion::Value(_) => 3,
        TargetUnion::Lease(_) => 4,
    };
    Compare { result, target, key: to_bytes(key), range_end: to_bytes(end), target_union: Some(operand) }
}

/// The fields of a record: key, value, create revision, mod revision, version, lease.
pub type RecordFields = (String, String, i64, i64, i64, i64);

pub fn record_fields(raw: &RawKeyValue) -> RecordFields {
    let kv: KeyValue = raw.decode_record().unwrap();
    let text = |b: Bytes| String::from_utf8_lossy(&b).into_owned();
    (text(kv.key), text(kv.value), kv.create_revision, kv.mod_revision, kv.version, kv.lease)
}

pub fn kv(key: &str, value: &str, create: i64, modified: i64, version: i64, lease: i64) -> RecordFields {
    (key.into(), value.into(), create, modified, version, lease)
}

/// Counts the rows of `Bucket::Key` that are read, and their size.
pub struct CountingStorage {
    inner: Arc<MemStorage>,
    rows: AtomicUsize,
    bytes: AtomicUsize,
}

impl CountingStorage {
    pub fn new(inner: Arc<MemStorage>) -> Self {
        Self { inner, rows: 0.into(), bytes: 0.into() }
    }

    pub fn rows_read(&self) -> usize {
        self.rows.load(Relaxed)
    }

    pub fn bytes_read(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    fn count(&self, bucket: Bucket, value: Option<&Bytes>) {
        if let Some(value) = value.filter(|_| bucket == Bucket::Key) {
            self.bytes.fetch_add(value.len(), Relaxed);
            assert!(self.rows.fetch_add(1, Relaxed) < 1_000_000, "the same rows are read again and again");
        }
    }
}

impl Storage for CountingStorage {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, storage::Error> {
        self.inner.get(bucket, key).inspect(|value| self.count(bucket, value.as_ref()))
    }

    fn get_row(&self, key: &[u8], fetch: Fetch) -> Result<Option<Bytes>, storage::Error> {
        self.inner.get_row(key, fetch).inspect(|value| self.count(Bucket::Key, value.as_ref()))
    }

    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), storage::Error> {
        self.inner.scan(bucket, from, to, &mut |key, value| {
            self.count(bucket, Some(&value));
            visit(key, value)
        })
    }

    fn commit(&self, batch: WriteBatch) -> Result<(), storage::Error> {
        self.inner.commit(batch)
    }

    fn checkpoint(&self) -> Result<(), storage::Error> {
        self.inner.checkpoint()
    }

    fn record_applied(&self, index: u64) -> Result<(), storage::Error> {
        self.inner.record_applied(index)
    }

    fn snapshot(&self) -> Snapshot {
        self.inner.snapshot()
    }

    fn backlog(&self) -> storage::Backlog {
        self.inner.backlog()
    }
}
