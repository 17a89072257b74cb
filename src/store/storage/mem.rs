//! An implementation of [`Storage`] in memory, for tests and the simulation. The same calls always have the same
//! results.
//!
//! It can simulate a crash with the same guarantees as the store on disk. Synced batches survive. Of the later batches,
//! the first ones may survive, but never only a part of a batch.

use std::{
    collections::VecDeque,
    io::{self, Cursor, Read, Write},
    ops::Bound,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use imbl::OrdMap;

use super::{Bucket, Error, RowVisitor, Snapshot, Storage, WriteBatch};

/// The rows of all buckets. Clones of the map share their content, so snapshots and the synced state are cheap.
type Rows = OrdMap<(Bucket, Bytes), Bytes>;

/// A store in memory. Clones share the same rows.
#[derive(Clone, Default)]
pub struct MemStorage {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    rows: Rows,
    /// The rows at the last sync.
    synced_rows: Rows,
    unsynced_batches: VecDeque<WriteBatch>,
    commits_until_failure: Option<u64>,
    syncs_until_failure: Option<u64>,
    fails_next_read: bool,
    failed: bool,
    saved_index: Option<Vec<u8>>,
}

impl MemStorage {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns all rows of a bucket, in ascending order.
    pub fn rows(&self, bucket: Bucket) -> Vec<(Bytes, Bytes)> {
        let mut rows = Vec::new();
        let result = self.scan(bucket, &[], &[], &mut |key, value| {
            rows.push((Bytes::copy_from_slice(key), value));
            true
        });
        result.expect("a scan in memory cannot fail");
        rows
    }

    /// Returns the number of batches since the last sync. A crash can lose these batches.
    pub fn unsynced_batches(&self) -> usize {
        self.lock().unsynced_batches.len()
    }

    /// Simulates a power loss. Keeps the synced rows, and the first `keep_batches` of the batches that were not synced.
    /// Also removes simulated errors, as if the store was reopened.
    pub fn crash(&self, keep_batches: usize) {
        let mut state = self.lock();
        let mut rows = std::mem::take(&mut state.synced_rows);
        for batch in state.unsynced_batches.iter().take(keep_batches) {
            apply_batch(&mut rows, batch);
        }
        *state = State { synced_rows: rows.clone(), rows, ..State::default() };
    }

    /// Simulates a write error: the next `successes` commits succeed, and the one after them fails and changes nothing.
    /// From then on, all commits and syncs fail.
    pub fn fail_commit_after(&self, successes: u64) {
        self.lock().commits_until_failure = Some(successes);
    }

    /// Simulates a sync error: the next `successes` syncs succeed, and the one after them fails. From then on, all
    /// commits and syncs fail.
    pub fn fail_sync_after(&self, successes: u64) {
        self.lock().syncs_until_failure = Some(successes);
    }

    /// Simulates a read error: if `fails` is true, the next call of [`Storage::get`] fails, and the ones after it
    /// succeed. Returns whether an earlier simulated error has not happened yet.
    pub fn fail_next_read(&self, fails: bool) -> bool {
        std::mem::replace(&mut self.lock().fails_next_read, fails)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of this lock panics")
    }
}

impl State {
    fn check_not_failed(&self) -> Result<(), Error> {
        if self.failed { Err(Error::Fatal("an earlier write failed".into())) } else { Ok(()) }
    }
}

/// Counts one commit or sync, and returns whether it must fail. `left` is the number of calls that still succeed, or
/// `None` if no failure is simulated.
fn count_down_to_failure(left: &mut Option<u64>) -> bool {
    match left {
        Some(0) => true,
        Some(n) => {
            *n -= 1;
            false
        }
        None => false,
    }
}

fn apply_batch(rows: &mut Rows, batch: &WriteBatch) {
    for (bucket, key, value) in &batch.writes {
        match value {
            Some(value) => rows.insert((*bucket, key.clone()), value.clone()),
            None => rows.remove(&(*bucket, key.clone())),
        };
    }
}

fn scan(rows: &Rows, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) {
    let start = (bucket, Bytes::copy_from_slice(from));
    for ((row_bucket, key), value) in rows.range((Bound::Included(start), Bound::Unbounded)) {
        if *row_bucket != bucket || (!to.is_empty() && &key[..] >= to) || !visit(key, value.clone()) {
            break;
        }
    }
}

impl Storage for MemStorage {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let mut state = self.lock();
        if std::mem::take(&mut state.fails_next_read) {
            return Err(Error::Fatal("read: injected failure".into()));
        }
        Ok(state.rows.get(&(bucket, Bytes::copy_from_slice(key))).cloned())
    }

    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        // Clones the rows and releases the lock, because `visit` may use the store.
        let rows = self.lock().rows.clone();
        scan(&rows, bucket, from, to, visit);
        Ok(())
    }

    fn commit(&self, batch: WriteBatch) -> Result<(), Error> {
        let mut state = self.lock();
        state.check_not_failed()?;
        if count_down_to_failure(&mut state.commits_until_failure) {
            state.failed = true;
            return Err(Error::Fatal("commit: injected failure".into()));
        }
        if batch.is_empty() {
            return Ok(());
        }
        apply_batch(&mut state.rows, &batch);
        state.unsynced_batches.push_back(batch);
        Ok(())
    }

    fn sync(&self) -> Result<(), Error> {
        let mut state = self.lock();
        state.check_not_failed()?;
        if count_down_to_failure(&mut state.syncs_until_failure) {
            state.failed = true;
            return Err(Error::Fatal("sync: injected failure".into()));
        }
        while let Some(batch) = state.unsynced_batches.pop_front() {
            apply_batch(&mut state.synced_rows, &batch);
        }
        assert_eq!(state.synced_rows.len(), state.rows.len(), "a sync must include all committed rows");
        Ok(())
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        Box::new(MemSnapshot(self.lock().rows.clone()))
    }

    fn save_index(&self, write: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let mut index = Vec::new();
        write(&mut index)?;
        self.lock().saved_index = Some(index);
        Ok(())
    }

    fn take_saved_index(&self) -> Option<Box<dyn Read>> {
        self.lock().saved_index.take().map(|index| Box::new(Cursor::new(index)) as _)
    }

    fn disk_bytes(&self) -> u64 {
        self.lock().rows.iter().map(|((_, key), value)| (key.len() + value.len()) as u64).sum()
    }
}

struct MemSnapshot(Rows);

impl Snapshot for MemSnapshot {
    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        scan(&self.0, bucket, from, to, visit);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(n: u8) -> WriteBatch {
        let mut batch = WriteBatch::default();
        batch.put(Bucket::Meta, &b"n"[..], vec![n]);
        batch.put(Bucket::Key, vec![n], vec![n]);
        batch
    }

    fn last_batch_number(store: &MemStorage) -> Option<u8> {
        store.get(Bucket::Meta, b"n").unwrap().map(|v| v[0])
    }

    #[test]
    fn crash_keeps_synced_batches_and_a_prefix_of_the_others() {
        for keep in 0..=3 {
            let store = MemStorage::new();
            store.commit(batch(1)).unwrap();
            store.sync().unwrap();
            for n in 2..=4 {
                store.commit(batch(n)).unwrap();
            }
            assert_eq!(store.unsynced_batches(), 3);
            store.crash(keep);
            assert_eq!(last_batch_number(&store), Some(1 + keep as u8));
            for n in 1..=4 {
                assert_eq!(store.get(Bucket::Key, &[n]).unwrap().is_some(), n <= 1 + keep as u8);
            }
            store.crash(0);
            assert_eq!(last_batch_number(&store), Some(1 + keep as u8), "rows that survived a crash are durable");
        }
    }

    #[test]
    fn store_rejects_writes_after_a_failed_commit() {
        let store = MemStorage::new();
        store.fail_commit_after(1);
        store.commit(batch(1)).unwrap();
        store.commit(batch(2)).unwrap_err();
        store.commit(batch(3)).unwrap_err();
        store.sync().unwrap_err();
        assert_eq!(last_batch_number(&store), Some(1));
    }
}
