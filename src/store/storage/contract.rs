//! Tests that every implementation of the trait [`Storage`] must pass.

use super::*;

/// An implementation of [`Storage`] that is tested. `reopen` closes the store and opens it again. The reopened store
/// must contain everything that was synced before.
trait StorageUnderTest {
    type Store: Storage;
    fn store(&self) -> &Self::Store;
    fn reopen(self) -> Self;
}

struct MemUnderTest(MemStorage);

impl StorageUnderTest for MemUnderTest {
    type Store = MemStorage;

    fn store(&self) -> &MemStorage {
        &self.0
    }

    fn reopen(self) -> Self {
        // Simulates a power loss, which loses all batches that were not synced.
        self.0.crash(0);
        self
    }
}

struct FjallUnderTest {
    store: FjallStorage,
    options: Options,
    dir: tempfile::TempDir,
}

impl FjallUnderTest {
    fn new(value_cache_bytes: u64) -> Self {
        let options = Options { value_cache_bytes, ..Options::default() };
        let dir = tempfile::tempdir().unwrap();
        Self { store: FjallStorage::create(&dir.path().join("s"), &options).unwrap(), options, dir }
    }
}

impl StorageUnderTest for FjallUnderTest {
    type Store = FjallStorage;

    fn store(&self) -> &FjallStorage {
        &self.store
    }

    fn reopen(self) -> Self {
        let Self { store, options, dir } = self;
        drop(store);
        Self { store: FjallStorage::open(&dir.path().join("s"), &options).unwrap(), options, dir }
    }
}

fn read_rows(store: &impl Storage, bucket: Bucket, from: &[u8], to: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    store.scan(bucket, from, to, &mut row_collector(&mut rows)).unwrap();
    rows
}

fn row_collector(rows: &mut Vec<(Vec<u8>, Vec<u8>)>) -> impl FnMut(&[u8], Bytes) -> bool {
    |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        true
    }
}

fn read_keys(store: &impl Storage, bucket: Bucket, from: &[u8], to: &[u8]) -> Vec<Vec<u8>> {
    read_rows(store, bucket, from, to).into_iter().map(|(key, _)| key).collect()
}

fn check_contract(subject: impl StorageUnderTest) {
    let store = subject.store();
    store.commit(WriteBatch::default()).unwrap();
    one_batch_can_write_to_every_bucket(store);
    last_write_of_a_row_takes_effect(store);
    scan_respects_its_bounds(store);
    scan_stops_if_the_visitor_returns_false(store);
    deleted_row_is_gone(store);
    snapshot_does_not_change(store);
    let before: Vec<_> = Bucket::ALL.iter().map(|bucket| read_rows(store, *bucket, b"", b"")).collect();
    store.sync().unwrap();
    let subject = subject.reopen();
    let store = subject.store();
    for (bucket, before) in Bucket::ALL.iter().zip(before) {
        assert_eq!(read_rows(store, *bucket, b"", b""), before, "{bucket:?} after reopening");
        for (key, value) in before {
            assert_eq!(store.get(*bucket, &key).unwrap().unwrap(), value);
        }
    }
    // Checks that the reopened store accepts writes.
    deleted_row_is_gone(store);
    store.sync().unwrap();
    drop(subject.reopen());
}

fn one_batch_can_write_to_every_bucket(store: &impl Storage) {
    let mut batch = WriteBatch::default();
    for bucket in Bucket::ALL {
        batch.put(bucket, &b"name"[..], bucket.name());
        batch.put(bucket, vec![0xff; 100], vec![7; 100_000]);
    }
    batch.put(Bucket::Meta, Bytes::new(), &b"empty key"[..]);
    batch.put(Bucket::Meta, &b"empty value"[..], Bytes::new());
    store.commit(batch).unwrap();
    for bucket in Bucket::ALL {
        assert_eq!(store.get(bucket, b"name").unwrap().unwrap(), bucket.name());
        assert_eq!(store.get(bucket, &[0xff; 100]).unwrap().unwrap().len(), 100_000);
        assert_eq!(store.get(bucket, b"absent").unwrap(), None);
    }
    assert_eq!(store.get(Bucket::Meta, b"").unwrap().unwrap(), "empty key");
    assert_eq!(store.get(Bucket::Meta, b"empty value").unwrap().unwrap(), "");
}

fn last_write_of_a_row_takes_effect(store: &impl Storage) {
    for bucket in [Bucket::Key, Bucket::Lease] {
        let mut batch = WriteBatch::default();
        for value in ["1", "2", "3"] {
            batch.put(bucket, &b"put put"[..], value);
        }
        batch.put(bucket, &b"put delete"[..], &b"x"[..]);
        batch.delete(bucket, &b"put delete"[..]);
        batch.delete(bucket, &b"delete put"[..]);
        batch.put(bucket, &b"delete put"[..], &b"y"[..]);
        store.commit(batch).unwrap();
        assert_eq!(store.get(bucket, b"put put").unwrap().unwrap(), "3");
        assert_eq!(store.get(bucket, b"put delete").unwrap(), None);
        assert_eq!(store.get(bucket, b"delete put").unwrap().unwrap(), "y");
        let expected: [&[u8]; 4] = [b"delete put", b"name", b"put put", &[0xff; 100]];
        assert_eq!(read_keys(store, bucket, b"", b""), expected);
    }
}

fn scan_respects_its_bounds(store: &impl Storage) {
    for bucket in [Bucket::Key, Bucket::Members] {
        let mut batch = WriteBatch::default();
        for key in ["b", "d", "b\0", "a", "c"] {
            batch.put(bucket, key, key);
        }
        store.commit(batch).unwrap();
        let keys_between = |from: &[u8], to: &[u8]| read_keys(store, bucket, from, to);
        assert_eq!(keys_between(b"a", b"d"), [&b"a"[..], b"b", b"b\0", b"c"]);
        assert_eq!(keys_between(b"b\0", b"c"), [b"b\0"]);
        assert_eq!(keys_between(b"aa", b"b"), Vec::<Vec<u8>>::new());
        assert_eq!(keys_between(b"c", b"c"), Vec::<Vec<u8>>::new());
        assert_eq!(keys_between(b"d", b"a"), Vec::<Vec<u8>>::new());
        assert_eq!(keys_between(b"\xfe", b""), [vec![0xff; 100]]);
        assert_eq!(keys_between(b"\xff\xff", b""), [vec![0xff; 100]]);
        assert!(keys_between(b"", b"c").starts_with(&[b"a".to_vec()]));
    }
}

fn scan_stops_if_the_visitor_returns_false(store: &impl Storage) {
    let mut seen = 0;
    let mut visit = |_: &[u8], _| {
        seen += 1;
        seen < 2
    };
    store.scan(Bucket::Key, b"", b"", &mut visit).unwrap();
    assert_eq!(seen, 2);
}

fn deleted_row_is_gone(store: &impl Storage) {
    for bucket in [Bucket::Key, Bucket::Alarm] {
        let mut batch = WriteBatch::default();
        batch.put(bucket, &b"gone"[..], &b"v"[..]);
        store.commit(batch).unwrap();
        assert!(store.get(bucket, b"gone").unwrap().is_some());
        let mut batch = WriteBatch::default();
        batch.delete(bucket, &b"gone"[..]);
        batch.delete(bucket, &b"never was"[..]);
        store.commit(batch).unwrap();
        assert_eq!(store.get(bucket, b"gone").unwrap(), None);
        assert_eq!(read_keys(store, bucket, b"gone", b"gone\0"), Vec::<Vec<u8>>::new());
    }
}

fn snapshot_does_not_change(store: &impl Storage) {
    for bucket in [Bucket::Key, Bucket::Cluster] {
        let before = read_rows(store, bucket, b"", b"");
        let (snapshot, key_scan) = (store.snapshot(), store.slow_key_scan());
        let mut batch = WriteBatch::default();
        batch.put(bucket, &b"name"[..], &b"changed"[..]);
        batch.put(bucket, &b"later"[..], &b"row"[..]);
        store.commit(batch).unwrap();
        let mut seen = Vec::new();
        snapshot.scan(bucket, b"", b"", &mut row_collector(&mut seen)).unwrap();
        assert_eq!(seen, before);
        if bucket == Bucket::Key {
            seen.clear();
            key_scan(&mut |key, value| row_collector(&mut seen)(key, Bytes::copy_from_slice(value))).unwrap();
            assert_eq!(seen, before);
        }
        assert_eq!(store.get(bucket, b"name").unwrap().unwrap(), "changed");
    }
}

#[test]
fn mem_storage_fulfils_the_contract() {
    check_contract(MemUnderTest(MemStorage::new()));
}

#[test]
fn fjall_storage_fulfils_the_contract() {
    check_contract(FjallUnderTest::new(64 << 20));
}

#[test]
fn fjall_storage_without_value_cache_fulfils_the_contract() {
    check_contract(FjallUnderTest::new(0));
}

/// The function that visits the rows of a scan may read from the same store. This must not cause a deadlock.
#[test]
fn visitor_of_a_scan_may_read_the_store() {
    let mem = MemUnderTest(MemStorage::new());
    let fjall = FjallUnderTest::new(0);
    let stores: [&dyn Storage; 2] = [mem.store(), fjall.store()];
    for store in stores {
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Key, &b"k"[..], &b"v"[..]);
        store.commit(batch).unwrap();
        let mut is_equal = false;
        let mut visit = |key: &[u8], value: Bytes| {
            is_equal = store.get(Bucket::Key, key).unwrap() == Some(value);
            true
        };
        store.scan(Bucket::Key, b"", b"", &mut visit).unwrap();
        assert!(is_equal);
    }
}
