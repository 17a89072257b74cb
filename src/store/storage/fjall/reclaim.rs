//! Frees the disk space of deleted rows: merges tables when enough of their rows are deleted.
//!
//! A merge of all tables removes the rows in [`DeletedRows`]. The deletion of these rows must be durable before the
//! merge starts. Otherwise a power loss could undo the deletion, but the rows would already be missing in the merged
//! tables.

use std::{
    sync::{Arc, MutexGuard, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use ::fjall::{AbstractTree, OwnedWriteBatch, PersistMode};

use super::{
    super::{Error, Storage},
    FLUSH_TIMEOUT, FjallStorage, KEY_DUMMY, REST_DUMMY,
};
use crate::storage::fjall::{deleted_rows::DeletedRows, merge};

/// If no rows were deleted for this time, the clean-up after a compaction of revisions is probably finished, and the
/// tables can be merged. If the clean-up deletes more rows later, the only cost is one more merge.
fn merge_delay_after_deletion() -> Duration {
    actd_kit::limit!(Duration::from_secs(5), in_tests: Duration::ZERO)
}

/// A merge of all tables is refused if less disk space than this would stay free.
const DISK_RESERVE_BYTES: u64 = 256 << 20;

/// The state of [`FjallStorage::reclaim_space`] between two calls. Deletions are counted since the store was opened.
#[derive(Default)]
pub(super) struct ReclaimState {
    /// Number of deletions at the last call.
    deletions_at_check: u64,
    /// Time at which a call has last noticed new deletions.
    last_deletion: Option<Instant>,
    /// Number of deletions at the last merge of all tables. `None` if there was no such merge.
    deletions_at_merge: Option<u64>,
    /// The rows that the last merge of all tables has removed. `None` if the files of the replaced tables are already
    /// deleted.
    removed_rows: Option<Arc<DeletedRows>>,
}

impl FjallStorage {
    /// Rewrites all tables to free the space of deleted and overwritten rows. This takes a long time, but does not
    /// block reads and commits.
    pub fn defragment(&self) -> Result<(), Error> {
        self.rest.major_compact().map_err(merge_error)?;
        self.merge_all(&mut *self.lock_reclaim_state()?)
    }

    /// Merges new tables of `Bucket::Key` that overlap, and rewrites all of its tables if this frees much disk space.
    /// Call this function every few seconds, from a thread for slow work. Does not block reads and commits.
    pub(crate) fn reclaim_space(&self) -> Result<(), Error> {
        self.check_not_failed()?;
        let mut state = self.lock_reclaim_state()?;
        merge::merge_new_tables(&self.key, self.oldest_snapshot_seqno()).map_err(merge_error)?;
        let deletions = self.merge_control.deletions.load(Ordering::Relaxed);
        if deletions != std::mem::replace(&mut state.deletions_at_check, deletions) {
            state.last_deletion = Some(Instant::now());
            return Ok(());
        }
        if state.last_deletion.is_some_and(|time| time.elapsed() < merge_delay_after_deletion()) {
            return Ok(());
        }
        if state.removed_rows.is_none() && state.deletions_at_merge != Some(deletions) && self.can_free_much_space() {
            self.merge_all(&mut state)?;
        }
        self.delete_replaced_tables(&mut state)
    }

    /// Whether a merge of all tables would free at least an eighth of the disk space that the store uses. Such a merge
    /// frees the space of deleted rows and of all journals except the current one.
    fn can_free_much_space(&self) -> bool {
        /// The engine starts a new journal when the current one is larger than this.
        const CURRENT_JOURNAL_BYTES: u64 = 64 << 20;
        let deleted_rows = self.deleted_rows.load().len();
        let rows = (self.key.tree.approximate_len() as u64).max(1);
        let (disk_bytes, table_bytes) = (self.disk_bytes(), self.table_bytes());
        let freed_bytes =
            disk_bytes.saturating_sub(table_bytes + CURRENT_JOURNAL_BYTES) + table_bytes / rows * deleted_rows;
        deleted_rows > 0 && freed_bytes * 8 >= disk_bytes
    }

    fn lock_reclaim_state(&self) -> Result<MutexGuard<'_, ReclaimState>, Error> {
        self.reclaim_state.lock().map_err(|_| Error::Fatal("an earlier merge has panicked".into()))
    }

    /// Returns a lower bound for the sequence numbers of all open snapshots. So no snapshot needs rows that were
    /// deleted before this sequence number.
    fn oldest_snapshot_seqno(&self) -> u64 {
        self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc()
    }

    fn merge_all(&self, state: &mut ReclaimState) -> Result<(), Error> {
        let tree = &self.key.tree;
        // The old tables stay on disk until the new ones are complete.
        let free_bytes = rustix::fs::statvfs(self.key.path()).map_or(u64::MAX, |disk| disk.f_bavail * disk.f_frsize);
        let needed_bytes = tree.disk_space() + DISK_RESERVE_BYTES;
        if free_bytes < needed_bytes {
            return Err(Error::Refused(format!("merging the tables needs {needed_bytes} bytes of free disk space")));
        }
        // The merge below replaces the current tables. This reference keeps their files until this function returns.
        // Otherwise the engine would delete the files while it blocks commits.
        let _old_tables = tree.current_version();
        let deletions = self.merge_control.deletions.load(Ordering::Relaxed);
        let deleted_rows = self.deleted_rows.load_full();
        self.merge_control.removes_rows.store(true, Ordering::Release);
        // The merge removes rows only from tables, but some of the deleted rows may still be in the memtable. This
        // flush writes them to a table. It also syncs the journal, so that the deletion is durable.
        self.flush(&self.key, FLUSH_TIMEOUT)?;
        self.merge_control.removable_rows.store(deleted_rows.clone());
        // A merge that the engine started earlier may still write the deleted rows to new tables. So wait for its end.
        let engine_merges_ended = self.wait_for_engine_merges();
        if merge::merge_all(&self.key, self.oldest_snapshot_seqno()).map_err(merge_error)? && engine_merges_ended {
            state.deletions_at_merge = Some(deletions);
            state.removed_rows = Some(deleted_rows);
        }
        self.delete_replaced_tables(state)
    }

    /// Waits until the engine's worker merges no tables. Returns false if this takes too long.
    fn wait_for_engine_merges(&self) -> bool {
        let start = Instant::now();
        while self.db.active_compactions() > 0 {
            if start.elapsed() > FLUSH_TIMEOUT {
                return false;
            }
            thread::park_timeout(Duration::from_millis(10));
        }
        true
    }

    /// Makes the engine delete the files of tables that a merge has replaced, unless a snapshot may need them. By
    /// itself, the engine deletes them only at the next flush after a commit, which can take hours if the store is
    /// idle.
    fn delete_replaced_tables(&self, state: &mut ReclaimState) -> Result<(), Error> {
        if self.db.supervisor.snapshot_tracker.open_snapshots() > 0 {
            return Ok(());
        }
        let Some(removed_rows) = state.removed_rows.take() else { return Ok(()) };
        // After a crash, the engine restores a row from the journals only if it is newer than all rows in the tables.
        // The merge may have removed the newest rows from the tables, and the engine must not restore them. So write a
        // newer row. It must not be a tombstone, because a merge would remove it.
        self.commit_dummy_rows(&[(&self.rest, REST_DUMMY), (&self.key, KEY_DUMMY)])?;
        self.flush(&self.key, FLUSH_TIMEOUT)?;
        self.flush(&self.rest, FLUSH_TIMEOUT)?;
        self.merge_control.removes_rows.store(false, Ordering::Release);
        // From now on, the engine does not restore the removed rows from the journals after a crash. So delete the
        // lists of these rows.
        let mut list_batch = OwnedWriteBatch::with_capacity(self.db.clone(), 0).durability(Some(PersistMode::Buffer));
        removed_rows.list_keys().for_each(|key| list_batch.remove(&self.rest, key));
        if !list_batch.is_empty() {
            let lock = self.commit_to_engine(list_batch)?;
            self.update_deleted_rows(&lock, |all| all.remove(&removed_rows));
            self.committed_batches.fetch_add(1, Ordering::Release);
        }
        Ok(())
    }
}

fn merge_error(error: ::fjall::Error) -> Error {
    Error::Fatal(format!("cannot merge tables: {error}"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::{
        super::{
            super::{Bucket, Snapshot, WriteBatch},
            Options,
            tests::{commit, last_batch, test_options},
        },
        *,
    };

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
        let row_key = |n: u64| [&n.to_be_bytes()[..], b"_", &[0; 8]].concat();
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
        store.reclaim_space().unwrap();
        assert!(table_file_bytes(&store) >= before);
        store.reclaim_space().unwrap();
        assert_eq!(read(&*snapshot).len() as u64, ROWS, "a snapshot must not change");
        check_rows(&store);
        drop(snapshot);
        // The deletions survive a restart. After a second restart, the set of deleted rows is empty.
        drop(store);
        for deleted_rows in [300, 0] {
            let store = FjallStorage::open(&path, &options).unwrap();
            assert_eq!(store.deleted_rows.load().len(), deleted_rows);
            check_rows(&store);
            store.reclaim_space().unwrap();
            check_rows(&store);
            let after = table_file_bytes(&store);
            assert!(after < before / 3, "{after} of {before} bytes");
        }
    }

    /// When a store is opened, the engine restores a row from the journals if it is newer than all rows in the tables.
    /// It must not restore deleted rows.
    #[test]
    fn deleted_rows_stay_deleted_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let store = FjallStorage::create(&path, &test_options()).unwrap();
        let row_key = |n: u64| [&n.to_be_bytes()[..], b"_", &[0; 8]].concat();
        let commit = |change: &dyn Fn(&mut WriteBatch)| {
            let mut batch = WriteBatch::default();
            change(&mut batch);
            store.commit(batch).unwrap();
        };
        for n in [1, 2] {
            commit(&|batch| batch.put(Bucket::Key, row_key(n), vec![n as u8]));
        }
        commit(&|batch| batch.delete(Bucket::Key, row_key(1)));
        store.defragment().unwrap();
        assert_eq!(store.deleted_rows.load().len(), 0, "the merge must have removed the row");
        // The next merge removes the newest row from the tables. While the snapshot exists, the row stays in the set of
        // deleted rows.
        let snapshot = store.snapshot();
        commit(&|batch| batch.delete(Bucket::Key, row_key(2)));
        store.defragment().unwrap();
        assert_eq!(store.deleted_rows.load().len(), 1);
        drop(snapshot);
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
        let row_key = |n: u8| [&u64::from(n).to_be_bytes()[..], b"_", &[0; 8]].concat();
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
        store.defragment().unwrap();
        assert_eq!(store.deleted_rows.load().len(), 0, "the merge must have removed the rows");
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
        store.defragment().unwrap();
        assert_eq!(last_batch(&store), 10);
        assert!(store.key.disk_space() < before, "{} of {before} bytes", store.key.disk_space());
    }
}
