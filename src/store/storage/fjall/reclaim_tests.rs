//! Tests of [`reclaim`](super::reclaim) with the real engine.

use std::collections::BTreeSet;

use ::fjall::AbstractTree;
use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    super::{Bucket, Snapshot, Storage, WriteBatch},
    FLUSH_TIMEOUT, FjallStorage, Options, levels,
    tests::{commit, last_batch, test_options},
};

fn row_key(revision: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat()
}

/// Returns the total size of the table files that exist on disk.
fn table_file_bytes(store: &FjallStorage) -> u64 {
    let files = std::fs::read_dir(store.key.path().join("tables")).unwrap();
    files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

#[test]
fn space_of_deleted_rows_is_freed() {
    const ROWS: u64 = 400;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let options = Options { memtable_bytes: 1 << 20, ..test_options() };
    let store = FjallStorage::create(&path, &options).unwrap();
    // The engine cannot compress random values.
    let mut random = StdRng::seed_from_u64(1);
    for n in 0..ROWS {
        let mut value = vec![0; 20_000];
        random.fill(&mut value[..]);
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Key, row_key(n), value);
        store.commit(batch).unwrap();
    }
    store.flush(&store.key, FLUSH_TIMEOUT).unwrap();
    let before = table_file_bytes(&store);
    let snapshot = store.snapshot();
    let is_deleted = |n: &u64| !n.is_multiple_of(4);
    let mut batch = WriteBatch::default();
    (0..ROWS).filter(is_deleted).for_each(|n| batch.delete(Bucket::Key, row_key(n)));
    store.commit(batch).unwrap();
    let read = |snapshot: &dyn Snapshot| {
        let mut rows = Vec::new();
        let mut visit = |key: &[u8], value: Bytes| {
            rows.push(u64::from_be_bytes(*key.first_chunk().unwrap()));
            value.len() == 20_000
        };
        snapshot.scan(Bucket::Key, b"", b"", &mut visit).unwrap();
        rows
    };
    let check_rows = |store: &FjallStorage| {
        assert!(read(&*store.snapshot()).into_iter().eq((0..ROWS).filter(|n| !is_deleted(n))));
        for n in 0..ROWS {
            let row = store.get(Bucket::Key, &row_key(n)).unwrap();
            assert_eq!(row.is_none(), is_deleted(&n), "row {n}");
        }
    };
    check_rows(&store);

    // The first call only notices the deletions, because more of them may follow.
    store.reclaim_space(8_000_000).unwrap();
    assert!(table_file_bytes(&store) >= before);
    store.reclaim_space(8_000_000).unwrap();
    assert_eq!(read(&*snapshot).len() as u64, ROWS, "a snapshot must not change");
    check_rows(&store);
    drop(snapshot);
    // The deletions survive a restart. After a second restart, the set of deleted rows has only the newest row.
    drop(store);
    for deleted_rows in [300, 1] {
        let store = FjallStorage::open(&path, &options).unwrap();
        assert_eq!(store.deleted_rows.load().len(), deleted_rows);
        check_rows(&store);
        store.reclaim_space(8_000_000).unwrap();
        check_rows(&store);
        let after = table_file_bytes(&store);
        assert!(after < before / 3, "{after} of {before} bytes");
    }
}

#[test]
fn a_replaced_table_is_truncated_only_after_its_last_reader() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStorage::create(&dir.path().join("s"), &test_options()).unwrap();
    let mut batch = WriteBatch::default();
    (1..=1000).for_each(|n| batch.put(Bucket::Key, row_key(n), vec![1; 100]));
    store.commit(batch).unwrap();
    store.flush(&store.key, FLUSH_TIMEOUT).unwrap();
    let table = std::fs::File::open(&*store.key.tree.current_version().iter_tables().next().unwrap().path).unwrap();
    let scan = store.slow_key_scan();
    store.defragment(u64::MAX).unwrap();
    store.reclaim_space(0).unwrap();
    let mut rows = 0;
    scan(&mut |_, _| {
        rows += 1;
        true
    })
    .unwrap();
    assert_eq!(rows, 1000);
    let is_truncated = || store.reclaim_space(0).is_ok() && table.metadata().unwrap().len() == 0;
    assert!(super::reclaim::wait_until(FLUSH_TIMEOUT, is_truncated));
}

#[test]
fn a_merge_needs_space_only_for_the_rows_that_stay() {
    const MORE_THAN_ANY_DISK: u64 = 1 << 60;
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStorage::create(&dir.path().join("s"), &test_options()).unwrap();
    assert!(store.check_free_space(MORE_THAN_ANY_DISK, 1000).is_ok(), "almost all rows are deleted");
    assert!(store.check_free_space(1000, MORE_THAN_ANY_DISK).is_ok(), "most rows are in other tables");
    assert!(store.check_free_space(MORE_THAN_ANY_DISK, MORE_THAN_ANY_DISK).is_err());
}

/// When a store is opened, the engine restores a row from the journals if it is newer than all rows in the tables.
/// It must not restore deleted rows.
#[test]
fn deleted_rows_stay_deleted_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let store = FjallStorage::create(&path, &test_options()).unwrap();
    let commit = |change: &dyn Fn(&mut WriteBatch)| {
        let mut batch = WriteBatch::default();
        change(&mut batch);
        store.commit(batch).unwrap();
    };
    for n in [1, 2] {
        commit(&|batch| batch.put(Bucket::Key, row_key(n), vec![n as u8]));
    }
    commit(&|batch| batch.delete(Bucket::Key, row_key(1)));
    store.defragment(u64::MAX).unwrap();
    assert_eq!(store.deleted_rows.load().len(), 0, "the merge must have removed the row");
    commit(&|batch| batch.delete(Bucket::Key, row_key(2)));
    store.defragment(u64::MAX).unwrap();
    assert_eq!(store.deleted_rows.load().len(), 1, "the newest row must stay in the tables");
    drop(store);
    let store = FjallStorage::open(&path, &test_options()).unwrap();
    let mut rows = Vec::new();
    let mut visit = |key: &[u8], _| {
        rows.push(key.to_vec());
        true
    };
    store.scan(Bucket::Key, b"", b"", &mut visit).unwrap();
    assert_eq!(rows, [[0; 0]; 0]);
}

#[test]
fn a_slow_scan_outlives_the_removal_of_its_rows() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStorage::create(&dir.path().join("s"), &test_options()).unwrap();
    let row_key = |n: u8| row_key(n.into());
    let delete = |n| {
        let mut batch = WriteBatch::default();
        batch.delete(Bucket::Key, row_key(n));
        store.commit(batch).unwrap();
    };
    for n in 1..=4 {
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Key, row_key(n), vec![n]);
        store.commit(batch).unwrap();
        // The last row stays in the memtable.
        (n == 3).then(|| store.flush_key_memtable());
    }
    delete(1);
    let scan = store.slow_key_scan();
    assert_eq!(store.db.supervisor.snapshot_tracker.open_snapshots(), 0, "a snapshot would keep new writes");
    [2, 4].into_iter().for_each(delete);
    store.defragment(u64::MAX).unwrap();
    assert_eq!(store.deleted_rows.load().len(), 1, "the merge must have removed all but the newest row");
    let mut values = Vec::new();
    scan(&mut |_, value| {
        values.push(value[0]);
        true
    })
    .unwrap();
    assert_eq!(values, [2, 3, 4]);
}

#[test]
fn defragmentation_frees_the_space_of_deleted_rows() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStorage::create(&dir.path().join("s"), &test_options()).unwrap();
    commit(&store, 1..=30);
    store.key.rotate_memtable_and_wait().unwrap();
    let mut batch = WriteBatch::default();
    (11..=30).for_each(|n| batch.delete(Bucket::Key, vec![n]));
    batch.put(Bucket::Meta, &b"n"[..], vec![10]);
    store.commit(batch).unwrap();
    store.key.rotate_memtable_and_wait().unwrap();
    let before = store.key.disk_space();
    store.defragment(u64::MAX).unwrap();
    assert_eq!(last_batch(&store), 10);
    assert!(store.key.disk_space() < before, "{} of {before} bytes", store.key.disk_space());
}

/// A store with small levels, and the rows that it must contain.
struct SmallStore {
    dir: tempfile::TempDir,
    store: FjallStorage,
    keys: BTreeSet<Vec<u8>>,
    revision: u64,
    random: StdRng,
}

impl SmallStore {
    const VALUE_BYTES: usize = 2_000;
    /// Approximate number of rows in a full level.
    const LEVEL_ROWS: u64 = 128;

    fn options() -> Options {
        Options { memtable_bytes: 32 << 10, value_cache_bytes: 0, ..test_options() }
    }

    fn new(seed: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = FjallStorage::create(&dir.path().join("s"), &Self::options()).unwrap();
        Self { dir, store, keys: BTreeSet::new(), revision: 0, random: StdRng::seed_from_u64(seed) }
    }

    fn restart(self) -> Self {
        drop(self.store);
        Self { store: FjallStorage::open(&self.dir.path().join("s"), &Self::options()).unwrap(), ..self }
    }

    /// Writes revisions, and lets the store look at its levels now and then. Each revision has a row for each of `subs`.
    fn write(&mut self, revisions: u64, subs: &[u64]) {
        for _ in 0..revisions {
            self.revision += 1;
            let mut batch = WriteBatch::default();
            for sub in subs {
                let key = [&self.revision.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat();
                let mut value = vec![0; Self::VALUE_BYTES];
                self.random.fill(&mut value[..]);
                self.keys.insert(key.clone());
                batch.put(Bucket::Key, key, value);
            }
            self.store.commit(batch).unwrap();
            if self.revision.is_multiple_of(10) {
                self.reclaim_space();
            }
        }
    }

    fn delete(&mut self, mut is_deleted: impl FnMut(u64) -> bool) {
        let mut batch = WriteBatch::default();
        let keys = self.keys.extract_if(.., |key| is_deleted(levels::revision_of(key)));
        keys.for_each(|key| batch.delete(Bucket::Key, key));
        self.store.commit(batch).unwrap();
        // The first call only notices the deletions.
        (0..2).for_each(|_| self.reclaim_space());
    }

    fn live_bytes(&self) -> u64 {
        (self.keys.len() * (Self::VALUE_BYTES + 33)) as u64
    }

    fn reclaim_space(&self) {
        self.store.reclaim_space(self.live_bytes()).unwrap();
    }

    fn check_rows(&self) {
        let mut keys = BTreeSet::new();
        self.store.scan(Bucket::Key, b"", b"", &mut |key, _| keys.insert(key.to_vec())).unwrap();
        let wrong: Vec<_> = keys.symmetric_difference(&self.keys).collect();
        assert!(wrong.is_empty(), "{wrong:?} in {:?}", levels::read(&self.store.key));
        for key in (1..=self.revision).map(row_key) {
            assert_eq!(self.store.get(Bucket::Key, &key).unwrap().is_some(), self.keys.contains(&key), "{key:?}");
        }
    }
}

#[test]
fn old_rows_are_not_rewritten_while_new_ones_come_and_go() {
    const OLD_ROWS: u64 = 10 * SmallStore::LEVEL_ROWS;
    const INTERVAL: u64 = 2 * SmallStore::LEVEL_ROWS;
    let mut small = SmallStore::new(1);
    small.write(OLD_ROWS, &[0]);
    let old_tables = |store: &FjallStorage| -> Vec<_> {
        let version = store.key.tree.current_version();
        let is_old = |key: &[u8]| levels::revision_of(key) < OLD_ROWS / 3;
        version.iter_tables().filter(|table| is_old(table.metadata.key_range.max())).map(|table| table.id()).collect()
    };
    let before: BTreeSet<_> = old_tables(&small.store).into_iter().collect();
    for round in 0..8 {
        // Like Kubernetes, compact at the revision of one interval ago. A few of the new rows stay, and a few old ones go.
        let compact_revision = small.revision;
        small.write(INTERVAL, &[0]);
        small.delete(|n| n <= compact_revision && if n <= OLD_ROWS { n % 200 == round } else { n % 20 != 0 });
        small.check_rows();
    }
    assert!(!before.is_empty() && before == old_tables(&small.store).into_iter().collect());
    let live_bytes = small.live_bytes();
    let table_bytes = small.store.key.disk_space();
    assert!(table_bytes < live_bytes + live_bytes / 4, "{table_bytes} bytes for {live_bytes}");

    small = small.restart();
    small.check_rows();
    small.delete(|n| n <= OLD_ROWS && n % 2 == 0);
    assert_ne!(before, old_tables(&small.store).into_iter().collect(), "many old rows were deleted");
    small.check_rows();
}

#[test]
fn space_of_a_few_large_rows_is_freed() {
    let mut small = SmallStore::new(1);
    let mut value = vec![0; 1 << 20];
    small.random.fill(&mut value[..]);
    let mut batch = WriteBatch::default();
    batch.put(Bucket::Key, row_key(0), value);
    (1..=20).for_each(|n| batch.put(Bucket::Key, row_key(n), vec![1]));
    small.store.commit(batch).unwrap();
    small.store.flush(&small.store.key, FLUSH_TIMEOUT).unwrap();
    (small.keys, small.revision) = ((0..=20).map(row_key).collect(), 20);
    small.delete(|n| n == 0);
    assert!(small.store.key.disk_space() < 1 << 20);
    small.check_rows();
}

#[test]
fn tombstones_for_old_rows_cause_only_one_merge() {
    let mut small = SmallStore::new(1);
    small.write(1, &[0, 1 << 16]);
    small.write(6 * SmallStore::LEVEL_ROWS, &[0]);
    assert!(levels::read(&small.store.key).len() >= 4);
    let newest_table = |store: &FjallStorage| store.key.tree.current_version().iter_tables().map(|t| t.id()).max();
    small.store.flush(&small.store.key, FLUSH_TIMEOUT).unwrap();
    let before = newest_table(&small.store).unwrap();
    small.delete(|n| n == 1);
    small.store.defragment(u64::MAX).unwrap();
    // Each flush and each merge writes one table here. The tombstone may first be merged with the top level.
    assert!(newest_table(&small.store).unwrap() - before <= 3);
    small.check_rows();
}

/// Rows with a high sub revision need tombstones of the engine, which make levels overlap.
#[test]
fn no_row_is_lost_or_returns_whatever_is_merged() {
    for seed in 0..4 {
        let (mut small, mut random) = (SmallStore::new(seed), StdRng::seed_from_u64(seed));
        for _ in 0..30 {
            match random.random_range(0..10) {
                0..=3 => small.write(random.random_range(1..150), &[0]),
                4 => small.write(random.random_range(1..10), &[0, 1, 1 << 16]),
                5..=7 => {
                    let (first, share) = (random.random_range(0..=small.revision), random.random());
                    small.delete(|n| n >= first && random.random_bool(share));
                }
                8 => small = small.restart(),
                _ => small.store.defragment(u64::MAX).unwrap(),
            }
            small.check_rows();
        }
        small.restart().check_rows();
    }
}
