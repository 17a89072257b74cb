//! [`Storage`] on disk, with the storage engine fjall 3.1.
//!
//! ```text
//! <dir>/format   name and version of this layout
//! <dir>/synced   length of the durable part of the journal (`journal.rs`)
//! <dir>/index    the key index, for the next start (`mvcc::saved_index`)
//! <dir>/rows/    files of fjall
//! ```
//!
//! The store has two keyspaces, `key` and `rest`. They share one journal, which keeps the order of batches. `key`
//! contains `Bucket::Key`: new keys are always larger than old ones, so its tables do not overlap, and the engine
//! rarely has to rewrite them (`levels.rs`). `rest` contains all other buckets; the first byte of a key identifies the bucket.
//!
//! A commit passes the data to the operating system. [`Storage::sync`] makes it durable without blocking commits. After
//! a power loss, the store contains all batches up to some point, and never only a part of a batch (`journal.rs`).
//!
//! During a commit, `get` and `scan` may see only a part of the batch. Snapshots contain only complete batches.

use std::{
    any::Any,
    fs::{self, File},
    io::{self, Read, Write},
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use ::fjall::{
    AbstractTree, CompressionType, Database, Keyspace, KeyspaceCreateOptions, OwnedWriteBatch, PersistMode, Readable,
    UserKey, UserValue,
    config::{BlockSizePolicy, CompressionPolicy, FilterPolicy},
};
use actd_kit::disk::{OldFiles, RealDisk, Replacement};
use arc_swap::ArcSwap;
use bytes::Bytes;
use paced_writer::PacedWriter;
use reclaim::ReclaimState;
use roaring::RoaringTreemap;

use super::{Bucket, Error, REMEDY, RowVisitor, SlowScan, Snapshot, Storage, WriteBatch, cache::ValueCache};
use crate::storage::fjall::{
    deleted_rows::DeletedRows,
    files::{
        journal,
        journal::{CheckedJournals, JournalRepair, JournalSyncer, SyncPointFile, access_error, damaged_error},
        read_error,
    },
    merge::{MergeControl, PacedMergeFactory},
};

mod bulk;
pub(crate) mod deleted_rows;
pub(crate) mod files;
mod levels;
pub(crate) mod merge;
mod new_tables;
mod paced_writer;
mod reclaim;
#[cfg(test)]
mod reclaim_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod trim_tests;

pub use bulk::AllRows;

/// The file `format` contains this text and the version of the layout on disk.
const FORMAT_MAGIC: &str = "actd store ";
const FORMAT_VERSION: u32 = 2;
pub(super) const INDEX_FILE: &str = "index";

/// Maximum length of a key. fjall stores the length in 16 bits, and one byte of the key identifies the bucket.
const KEY_BYTES_MAX: usize = u16::MAX as usize - 1;

/// Key of a row that belongs to no bucket. It is written before a flush, because the engine does not flush an empty memtable.
const REST_DUMMY: &[u8] = &[0];
/// Size at which a memtable of the keyspace `rest` is full.
const REST_MEMTABLE_BYTES: u64 = 8 << 20;
/// While nothing is written, a memtable of this size is flushed although it is not full, to free its memory.
const IDLE_FLUSH_BYTES: u64 = 8 << 20;
/// Time limit for a flush. It is exceeded only if the disk hangs or the engine has failed.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for each flush when the server stops. If it is exceeded, the next start takes longer, but no data is
/// lost.
const STOP_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub struct Options {
    /// Size of the cache for values of `Bucket::Key`. 0 disables the cache.
    pub value_cache_bytes: u64,
    /// Size of the cache for blocks of tables. A small cache is enough, because the value cache serves most reads.
    pub block_cache_bytes: u64,
    /// Maximum number of table files that stay open. Other files are opened for each read.
    pub open_tables: usize,
    /// Size at which a memtable of the keyspace `key` is full and is written to disk as a table. Commits block while
    /// four full memtables wait for the disk.
    pub memtable_bytes: u64,
    /// If the completed journals reach this size, fjall writes memtables to disk so that it can delete them. So this
    /// setting limits the disk usage and the startup time. fjall accepts no less than 64 MiB.
    pub journal_bytes: u64,
}

impl Options {
    /// The part of `open_tables` for the tables that a merge has replaced.
    fn open_replaced_tables(&self) -> usize {
        self.open_tables / 8
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            value_cache_bytes: 32 << 20,
            block_cache_bytes: 32 << 20,
            open_tables: 32,
            memtable_bytes: 32 << 20,
            journal_bytes: 64 << 20,
        }
    }
}

pub struct FjallStorage {
    db: Database,
    /// The rows of `Bucket::Key`.
    key: Keyspace,
    /// The rows of all buckets except `Bucket::Key`.
    rest: Keyspace,
    value_cache: ValueCache,
    syncer: Mutex<JournalSyncer>,
    /// True during a commit. Used to check that only one thread commits at a time.
    is_committing: AtomicBool,
    /// Held while a batch is written, so that no snapshot contains only a part of the batch. The engine alone does not
    /// guarantee this if a merge ends at the same time.
    commit_lock: Mutex<()>,
    /// For each keyspace, the number of commits since its memtable became full.
    commits_since_memtable_full: [AtomicU32; 2],
    /// Number of batches since the store was opened. A sync checks that the journals contain all of them.
    committed_batches: AtomicU64,
    /// Size at which a memtable of the keyspace `key` is full.
    memtable_bytes: u64,
    merge_control: Arc<MergeControl>,
    reclaim_state: Mutex<ReclaimState>,
    /// Changed only while `commit_lock` is held.
    deleted_rows: ArcSwap<DeletedRows>,
    /// Memtables of `Bucket::Key` that the engine still uses. See [`Self::free_memtables`].
    memtables: Mutex<Vec<Memtable>>,
    /// Set by [`Storage::free_unused`] when it has begun a flush whose memtable the engine still keeps.
    has_flushed_while_idle: AtomicBool,
    blocked_micros: AtomicU64,
    /// The error of the first commit or sync that failed. All later commits and syncs return the same error.
    first_failure: OnceLock<Error>,
    journal_repair: Option<JournalRepair>,
    /// Path of the saved key index. The lock keeps two threads from writing this file at the same time.
    index_file: Mutex<PathBuf>,
}

/// A memtable of the engine.
type Memtable = Arc<dyn Any + Send + Sync>;

impl FjallStorage {
    /// Creates an empty store in a new directory and syncs it.
    pub fn create(dir: &Path, options: &Options) -> Result<Self, Error> {
        let rows_dir = dir.join("rows");
        fs::create_dir_all(&rows_dir).map_err(|e| access_error(dir, e))?;
        drop(open_engine(&rows_dir, options, &Arc::default())?);
        SyncPointFile::create(&dir.join("synced"))?;
        let format = dir.join("format");
        let write = || {
            let mut file = File::create_new(&format)?;
            file.write_all(format!("{FORMAT_MAGIC}{FORMAT_VERSION}\n").as_bytes())?;
            file.sync_all()
        };
        write().map_err(|e| access_error(&format, e))?;
        files::sync_directories(dir).map_err(|e| access_error(dir, e))?;
        Self::open(dir, options)
    }

    /// Opens an existing store. If a power loss has damaged the end of the journal, removes the damaged part.
    pub fn open(dir: &Path, options: &Options) -> Result<Self, Error> {
        check_format(dir)?;
        engine::capture_errors();
        let rows_dir = dir.join("rows");
        check_lock(&rows_dir)?;
        files::check_all_exist(&rows_dir)?;
        let (mut sync_point_file, mut recorded) = SyncPointFile::open(&dir.join("synced"))?;
        let mut checked = journal::check(&rows_dir, recorded, dir)?;
        let journal_repair = checked.journal_repair.take();
        if let Some(repair) = &journal_repair {
            tracing::warn!(
                journal = %repair.journal.display(),
                kept_bytes = repair.kept_bytes,
                removed_bytes = repair.removed_bytes,
                copy = repair.copy.as_ref().map(|copy| tracing::field::display(copy.display())),
                "truncated the torn end of the store's journal; the write-ahead log restores lost writes"
            );
        }
        let removed_bytes_min = options.memtable_bytes / 4;
        if journal::trim::trim_all(&rows_dir, &checked, removed_bytes_min, &mut sync_point_file, &mut recorded)? {
            checked = journal::check(&rows_dir, recorded, dir)?;
        }
        let merge_control = Arc::<MergeControl>::default();
        let (db, key, rest) = open_engine(&rows_dir, options, &merge_control)?;
        verify_opened_store(&rows_dir, &checked, [&key, &rest])?;
        let deleted_rows = load_deleted_rows(&db, &rest)?;
        let syncer = JournalSyncer::new(&rows_dir, &checked, sync_point_file, recorded)?;
        Ok(Self {
            db,
            key,
            rest,
            value_cache: ValueCache::new(options.value_cache_bytes),
            syncer: Mutex::new(syncer),
            is_committing: AtomicBool::new(false),
            commit_lock: Mutex::default(),
            commits_since_memtable_full: Default::default(),
            committed_batches: AtomicU64::new(0),
            memtable_bytes: options.memtable_bytes,
            merge_control,
            reclaim_state: Mutex::new(ReclaimState::new(options.open_replaced_tables())),
            deleted_rows: ArcSwap::from_pointee(deleted_rows),
            memtables: Mutex::default(),
            has_flushed_while_idle: AtomicBool::default(),
            blocked_micros: AtomicU64::new(0),
            first_failure: OnceLock::new(),
            journal_repair,
            index_file: dir.join(INDEX_FILE).into(),
        })
    }

    /// Returns the repair of the journal that was necessary when the store was opened, if any.
    pub fn journal_repair(&self) -> Option<&JournalRepair> {
        self.journal_repair.as_ref()
    }

    /// Returns an estimate of the total time that commits had to wait for flushes, merges or the disk.
    pub fn blocked_time(&self) -> Duration {
        Duration::from_micros(self.blocked_micros.load(Ordering::Relaxed))
    }

    /// Returns the size of all table files. [`Self::defragment`] can reduce this size.
    pub fn table_bytes(&self) -> u64 {
        self.key.disk_space() + self.rest.disk_space()
    }

    /// Frees the memtables of `Bucket::Key` that the engine does not use anymore, and keeps a reference to the current
    /// one. Without this reference, the engine would free the memtable itself. That can take 100 ms, and commits would
    /// have to wait for it.
    fn free_memtables(&self) {
        let current: Memtable = self.key.tree.active_memtable();
        let Ok(mut memtables) = self.memtables.lock() else { return };
        if !memtables.iter().any(|kept| Arc::ptr_eq(kept, &current)) {
            memtables.push(current);
        }
        memtables.retain(|kept| Arc::strong_count(kept) > 1);
    }

    /// Starts a new memtable. The engine's worker then writes the old one to a table.
    fn begin_flush(&self, keyspace: &Keyspace) -> Result<(), Error> {
        // IMPORTANT: a table must not contain rows that the journal can lose. The worker syncs the journal, and then
        // flushes all closed memtables. The memtable that is closed here contains rows that are not synced yet. If the
        // worker is between its two steps now, it would flush these rows, too. So the lock makes the worker wait for
        // the sync below.
        let _flush_lock = keyspace.tree.get_flush_lock();
        keyspace.rotate_memtable().map_err(|e| Error::Fatal(format!("flush: {e}")))?;
        self.sync()
    }

    /// Starts new memtables if the engine's worker is too busy to do so.
    ///
    /// While a memtable is full, each commit adds a request to the worker's queue, which holds 1,000 requests. The
    /// worker adds requests to this queue, too. If the queue was full, the worker would wait forever, because only the
    /// worker itself empties the queue.
    fn replace_full_memtables(&self) -> Result<(), Error> {
        /// After this many commits to a full memtable, the worker counts as too busy.
        const COMMITS_MAX: u32 = 150;
        let keyspaces = [(&self.key, self.memtable_bytes), (&self.rest, REST_MEMTABLE_BYTES)];
        for ((keyspace, bytes_max), commits) in keyspaces.into_iter().zip(&self.commits_since_memtable_full) {
            if keyspace.tree.active_memtable().size() <= bytes_max {
                commits.store(0, Ordering::Relaxed);
            } else if commits.fetch_add(1, Ordering::Relaxed) >= COMMITS_MAX {
                self.begin_flush(keyspace)?;
            }
        }
        Ok(())
    }

    /// Writes the memtable of a keyspace to a table, and waits until this is done.
    fn flush(&self, keyspace: &Keyspace, timeout: Duration) -> Result<(), Error> {
        self.free_memtables();
        self.begin_flush(keyspace)?;
        match reclaim::wait_until(timeout, || keyspace.tree.sealed_memtable_count() == 0) {
            true => Ok(()),
            false => Err(Error::Fatal(format!("a flush takes longer than {timeout:?}"))),
        }
    }

    /// Writes all rows to tables, unless this takes too long for a server that stops.
    pub fn flush_at_stop(&self) -> Result<(), Error> {
        [&self.key, &self.rest].into_iter().try_for_each(|keyspace| self.flush(keyspace, STOP_FLUSH_TIMEOUT))
    }

    /// Flushes the memtable of `Bucket::Key` to a table.
    #[cfg(any(test, feature = "test-support"))]
    pub fn flush_key_memtable(&self) {
        self.key.rotate_memtable_and_wait().expect("the disk works");
    }

    /// Blocks merges of the storage engine and queries for its disk usage until the returned guard is dropped. Rows of
    /// `Bucket::Key` can still be read.
    #[cfg(any(test, feature = "test-support"))]
    pub fn lock_engine(&self) -> impl Sized + '_ {
        self.rest.tree.get_version_history_lock()
    }

    pub fn value_cache_bytes(&self) -> u64 {
        self.value_cache.bytes()
    }

    /// Returns how much memory the storage engine uses for cached blocks and for writes that are not in a table yet.
    pub fn engine_memory_bytes(&self) -> u64 {
        self.db.write_buffer_size() + self.db.cache_size()
    }

    fn keyspace(&self, bucket: Bucket) -> &Keyspace {
        if bucket == Bucket::Key { &self.key } else { &self.rest }
    }

    fn add_blocked_time(&self, duration: Duration, rows: usize, bytes: usize) {
        // Usually a commit takes about 2 µs per row and 1 µs per KiB. If it takes more than twice as long plus 1 ms,
        // the additional time counts as blocked.
        let expected = Duration::from_micros(1000 + 4 * rows as u64 + bytes as u64 / 512);
        if let Some(blocked_time) = duration.checked_sub(expected) {
            self.blocked_micros.fetch_add(blocked_time.as_micros() as u64, Ordering::Relaxed);
        }
    }

    fn record_failure(&self, error: Error) -> Error {
        // Keeps only the first error, because it is the cause of the later ones.
        self.first_failure.get_or_init(|| error).clone()
    }

    /// Returns an error if an earlier commit or sync has failed.
    fn check_not_failed(&self) -> Result<(), Error> {
        self.first_failure.get().map_or(Ok(()), |reason| Err(reason.clone()))
    }

    /// Commits `changes` to the engine. [`Storage::snapshot`] waits until the returned guard is dropped.
    fn commit_to_engine(&self, changes: OwnedWriteBatch) -> Result<MutexGuard<'_, ()>, Error> {
        let lock = self.commit_lock.lock().unwrap_or_else(PoisonError::into_inner);
        changes.commit().map_err(|e| self.record_failure(commit_error(&e, engine::first_error())))?;
        Ok(lock)
    }

    /// Returns the deleted rows and a snapshot of the engine, both from the same moment between two commits.
    fn committed_state(&self) -> (Arc<DeletedRows>, ::fjall::Snapshot) {
        let _lock = self.commit_lock.lock().unwrap_or_else(PoisonError::into_inner);
        (self.deleted_rows.load_full(), self.db.snapshot())
    }

    /// Writes a dummy row, so that the engine has something to flush in the keyspace `rest`.
    fn commit_dummy_row(&self) -> Result<(), Error> {
        let mut batch = OwnedWriteBatch::with_capacity(self.db.clone(), 1).durability(Some(PersistMode::Buffer));
        batch.insert(&self.rest, REST_DUMMY, &b""[..]);
        drop(self.commit_to_engine(batch)?);
        self.committed_batches.fetch_add(1, Ordering::Release);
        Ok(())
    }

    /// Changes the set of deleted rows. Must be called while the guard of [`Self::commit_to_engine`] exists.
    fn update_deleted_rows(&self, _: &MutexGuard<'_, ()>, update: impl FnOnce(&mut DeletedRows)) {
        let mut deleted_rows = DeletedRows::clone(&self.deleted_rows.load());
        update(&mut deleted_rows);
        self.deleted_rows.store(Arc::new(deleted_rows));
    }

    /// Commits a batch to the engine. Returns the rows of `Bucket::Key` with their new values.
    fn write<'a>(&self, batch: &'a WriteBatch) -> Result<Vec<(&'a Bytes, Option<UserValue>)>, Error> {
        let rows = batch.writes.len();
        let mut key_rows = Vec::with_capacity(rows);
        let mut bytes = 0;
        let mut newly_deleted_rows = RoaringTreemap::new();
        let mut changes = OwnedWriteBatch::with_capacity(self.db.clone(), rows).durability(Some(PersistMode::Buffer));
        for (bucket, key, value) in &batch.writes {
            let keyspace = self.keyspace(*bucket);
            if key.len() > KEY_BYTES_MAX || (*bucket == Bucket::Key && key.is_empty()) {
                return Err(
                    self.record_failure(Error::Fatal(format!("cannot commit a row with a key of {} bytes", key.len())))
                );
            }
            let value = value.as_deref().map(UserValue::from);
            if *bucket == Bucket::Key {
                key_rows.push((key, value.clone()));
            }
            with_row_key(*bucket, key, |row_key| match value {
                Some(value) => {
                    bytes += value.len();
                    changes.insert(keyspace, row_key, value);
                }
                None => match deleted_rows::row_number(row_key).filter(|_| *bucket == Bucket::Key) {
                    Some(number) => _ = newly_deleted_rows.insert(number),
                    None => changes.remove(keyspace, row_key),
                },
            });
        }
        if !newly_deleted_rows.is_empty() {
            let (key, list) = self.deleted_rows.load().new_list(&newly_deleted_rows);
            changes.insert(&self.rest, key, list);
        }
        let start = Instant::now();
        let lock = self.commit_to_engine(changes)?;
        if !newly_deleted_rows.is_empty() {
            self.update_deleted_rows(&lock, |all| all.add_list(&newly_deleted_rows));
        }
        drop(lock);
        self.add_blocked_time(start.elapsed(), rows, bytes);
        self.merge_control.commits.fetch_add(1, Ordering::Relaxed);
        self.merge_control.committed_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.merge_control.deletions.fetch_add(newly_deleted_rows.len(), Ordering::Relaxed);
        Ok(key_rows)
    }
}

impl Storage for FjallStorage {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let keyspace = self.keyspace(bucket);
        let read = || {
            with_row_key(bucket, key, |row_key| keyspace.get(row_key).map_err(|e| read_error(keyspace, row_key, &e)))
        };
        let found = if bucket == Bucket::Key {
            self.value_cache.get(key, || if self.deleted_rows.load().contains(key) { Ok(None) } else { read() })
        } else {
            read()
        };
        found.map(|value| value.map(to_bytes))
    }

    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        // IMPORTANT: load the set of deleted rows before the snapshot. A merge removes rows from the tables first, and
        // then from the set. If the set was loaded later, it could lack deleted rows that the snapshot still contains.
        let deleted_rows = self.deleted_rows.load_full();
        scan(&self.db.snapshot(), &deleted_rows, self.keyspace(bucket), bucket, from, to, visit)
    }

    fn commit(&self, batch: WriteBatch) -> Result<(), Error> {
        self.check_not_failed()?;
        if batch.is_empty() {
            return Ok(());
        }
        assert!(!self.is_committing.swap(true, Ordering::Acquire), "only one thread may commit");
        let written = self.write(&batch);
        self.is_committing.store(false, Ordering::Release);
        let key_rows = written?;
        self.committed_batches.fetch_add(1, Ordering::Release);
        self.replace_full_memtables()?;
        self.value_cache.update_after_commit(key_rows.into_iter());
        Ok(())
    }

    fn sync(&self) -> Result<(), Error> {
        let mut syncer = self.syncer.lock().map_err(|_| Error::Fatal("an earlier sync panicked".into()))?;
        self.check_not_failed()?;
        let committed = self.committed_batches.load(Ordering::Acquire);
        syncer.sync(committed).map_err(|e| self.record_failure(e))
    }

    fn free_unused(&self, is_idle: bool) -> Result<(), Error> {
        self.free_memtables();
        // Commits can wait for this lock, so it is released first.
        let journals = self.syncer.lock().unwrap_or_else(PoisonError::into_inner).old_journals.take_deleted();
        journals.free();
        if !is_idle {
            return Ok(());
        }
        if self.key.tree.active_memtable().size() >= IDLE_FLUSH_BYTES {
            self.begin_flush(&self.key)?;
            self.has_flushed_while_idle.store(true, Ordering::Relaxed);
        } else if self.key.tree.sealed_memtable_count() == 0
            && self.has_flushed_while_idle.swap(false, Ordering::Relaxed)
        {
            // The engine frees a flushed memtable only when the next flush begins, and it flushes only new rows.
            self.commit_dummy_row()?;
            self.begin_flush(&self.rest)?;
        }
        Ok(())
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        let (deleted_rows, snapshot) = self.committed_state();
        Box::new(FjallSnapshot { deleted_rows, snapshot, key: self.key.clone(), rest: self.rest.clone() })
    }

    fn slow_key_scan(&self) -> SlowScan {
        let (deleted_rows, snapshot) = self.committed_state();
        self.key_scan(&snapshot, deleted_rows, &[])
    }

    fn save_index(&self, write: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let index_file = self.index_file.lock().unwrap_or_else(PoisonError::into_inner);
        let new = index_file.with_extension("new");
        let mut replacement = Replacement::begin(&RealDisk, &index_file, &new)?;
        write(&mut PacedWriter::new(&mut replacement, &self.merge_control.commits))?;
        let mut old_index = OldFiles::new(1);
        old_index.open(&index_file);
        replacement.finish_without_sync().map(|()| old_index.take_deleted().free())
    }

    fn take_saved_index(&self) -> Option<Box<dyn Read>> {
        let index_file = self.index_file.lock().unwrap_or_else(PoisonError::into_inner);
        let file = File::open(&*index_file).ok()?;
        // The file can still be read after it was deleted.
        fs::remove_file(&*index_file).ok()?;
        Some(Box::new(file))
    }

    fn disk_bytes(&self) -> u64 {
        // The size is unknown only if a thread has panicked while it wrote to the journal. Commits then fail, too, and
        // report the error.
        self.db.disk_space().unwrap_or(0)
    }
}

struct FjallSnapshot {
    deleted_rows: Arc<DeletedRows>,
    snapshot: ::fjall::Snapshot,
    /// The rows of `Bucket::Key`.
    key: Keyspace,
    /// The rows of all buckets except `Bucket::Key`.
    rest: Keyspace,
}

impl Snapshot for FjallSnapshot {
    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        let keyspace = if bucket == Bucket::Key { &self.key } else { &self.rest };
        scan(&self.snapshot, &self.deleted_rows, keyspace, bucket, from, to, visit)
    }
}

fn scan(
    snapshot: &::fjall::Snapshot,
    deleted_rows: &DeletedRows,
    keyspace: &Keyspace,
    bucket: Bucket,
    from: &[u8],
    to: &[u8],
    visit: RowVisitor<'_>,
) -> Result<(), Error> {
    if !to.is_empty() && from >= to {
        return Ok(());
    }
    let bucket_prefix = bucket_prefix(bucket);
    let start = bucket_prefix.iter().chain(from).copied().collect::<Vec<_>>();
    let end = match (bucket_prefix, to) {
        (None, []) => None,
        (None, to) => Some(to.to_vec()),
        (Some(bucket_prefix), []) => Some(vec![bucket_prefix + 1]),
        (Some(bucket_prefix), to) => Some([&[bucket_prefix], to].concat()),
    };
    let rows = match &end {
        Some(end) => snapshot.range::<&Vec<u8>, _>(keyspace, &start..end),
        None => snapshot.range::<&Vec<u8>, _>(keyspace, &start..),
    };
    let prefix_len = usize::from(bucket_prefix.is_some());
    let mut previous: Option<UserKey> = None;
    for row in rows {
        let (row_key, value) = row.into_inner().map_err(|e| match &previous {
            Some(previous) => read_error(keyspace, &[&previous[..], &[0]].concat(), &e),
            None => read_error(keyspace, &start, &e),
        })?;
        let key = &row_key[prefix_len..];
        if cfg!(debug_assertions) {
            assert!(key >= from && (to.is_empty() || key < to), "a scan must visit only rows within its bounds");
            assert!(
                previous.as_ref().is_none_or(|previous| *previous < row_key),
                "a scan must visit rows in ascending order"
            );
        }
        let is_hidden = bucket == Bucket::Key && deleted_rows.contains(key);
        if !is_hidden && !visit(key, to_bytes(value)) {
            break;
        }
        previous = Some(row_key);
    }
    Ok(())
}

/// Returns the byte that identifies a bucket in the keyspace `rest`, or `None` for `Bucket::Key`, which has its own
/// keyspace. Each key in `rest` begins with this byte. The numbers are part of the format on disk.
fn bucket_prefix(bucket: Bucket) -> Option<u8> {
    match bucket {
        Bucket::Key => None,
        Bucket::Alarm => Some(1),
        Bucket::Auth => Some(2),
        Bucket::AuthRoles => Some(3),
        Bucket::AuthUsers => Some(4),
        Bucket::Cluster => Some(5),
        Bucket::Lease => Some(6),
        Bucket::Members => Some(7),
        Bucket::MembersRemoved => Some(8),
        Bucket::Meta => Some(9),
        Bucket::V2 => Some(10),
    }
}

/// Calls `action` with the key under which the engine stores a row. For `Bucket::Key`, this is `key` itself. For all
/// other buckets, the byte that identifies the bucket comes before `key`.
fn with_row_key<T>(bucket: Bucket, key: &[u8], action: impl FnOnce(&[u8]) -> T) -> T {
    let Some(bucket_prefix) = bucket_prefix(bucket) else { return action(key) };
    let mut buffer = [0; 64];
    match buffer.get_mut(..=key.len()) {
        Some(row_key) => {
            row_key[0] = bucket_prefix;
            row_key[1..].copy_from_slice(key);
            action(row_key)
        }
        None => action(&[&[bucket_prefix], key].concat()),
    }
}

/// Converts a value of the storage engine. Small values are copied: this is as fast as sharing them, and a slice would
/// keep its whole block in memory.
fn to_bytes(value: UserValue) -> Bytes {
    const LARGE_VALUE_BYTES: usize = 16 << 10;
    if value.len() < LARGE_VALUE_BYTES { Bytes::copy_from_slice(&value) } else { Bytes::from_owner(value) }
}

fn open_engine(
    rows_dir: &Path,
    options: &Options,
    merge_control: &Arc<MergeControl>,
) -> Result<(Database, Keyspace, Keyspace), Error> {
    let filter_control = merge_control.clone();
    let open = || {
        let db = Database::builder(rows_dir)
            .cache_size(options.block_cache_bytes)
            .max_cached_files(Some(options.open_tables - options.open_replaced_tables()))
            .max_journaling_size(options.journal_bytes)
            // `journal.rs` can read only uncompressed records. Compression would save little space, because values are
            // small.
            .journal_compression(CompressionType::None)
            // IMPORTANT: there must be only one worker. A worker syncs the journal, and then writes all closed
            // memtables to tables. Between these steps, a second worker could close another full memtable. The table
            // would then contain rows that the journal can lose.
            .worker_threads(1)
            .with_compaction_filter_factories(Arc::new(move |keyspace| {
                (keyspace == "key").then(|| Arc::new(PacedMergeFactory(filter_control.clone())) as Arc<_>)
            }))
            .open()?;
        let key = db.keyspace("key", || {
            KeyspaceCreateOptions::default()
                .max_memtable_size(options.memtable_bytes)
                .compaction_strategy(Arc::new(levels::engine_strategy()))
                // Filters are not needed. Tables do not overlap, so their key ranges already show which table can
                // contain a key.
                .filter_policy(FilterPolicy::disabled())
                .expect_point_read_hits(true)
                .data_block_size_policy(BlockSizePolicy::all(4 << 10))
                .data_block_compression_policy(CompressionPolicy::new([
                    CompressionType::None,
                    CompressionType::None,
                    CompressionType::Lz4,
                ]))
        })?;
        let _ = merge_control.tables_dir.set(key.path().join("tables"));
        let rest = db.keyspace("rest", || KeyspaceCreateOptions::default().max_memtable_size(REST_MEMTABLE_BYTES))?;
        Ok((db, key, rest))
    };
    let opened: Result<::fjall::Result<_>, _> = catch_unwind(AssertUnwindSafe(open));
    match opened {
        Ok(Ok(opened)) => Ok(opened),
        Ok(Err(::fjall::Error::Locked)) => Err(locked_error(rows_dir)),
        // The engine's errors do not name the damaged file, and some damage makes it panic.
        failed => Err(match (files::find_damaged_table(rows_dir), failed) {
            (Some(table), _) => damaged_error(&table, "the table is damaged"),
            (None, Ok(Err(e))) => {
                Error::Refused(format!("cannot open {}: {e}. If the disk works: {REMEDY}", rows_dir.display()))
            }
            (None, _) => damaged_error(rows_dir, "the files are damaged"),
        }),
    }
}

/// Checks the store after fjall has opened it. fjall must have accepted the journal up to the same byte as
/// `journal::check`, and no table may contain newer rows than the journals.
fn verify_opened_store(rows_dir: &Path, checked: &CheckedJournals, keyspaces: [&Keyspace; 2]) -> Result<(), Error> {
    let path = journal::path(rows_dir, checked.newest);
    let len = fs::metadata(&path).map_err(|e| access_error(&path, e))?.len();
    if len != checked.newest_end {
        let problem = format!("the storage engine has read {len} bytes, but {} are valid", checked.newest_end);
        return Err(damaged_error(&path, &problem));
    }
    for keyspace in keyspaces {
        let newest_row = keyspace.tree.get_highest_persisted_seqno();
        journal::check_covers_tables(&path, checked.last_seqno, keyspace.name(), newest_row)?;
    }
    Ok(())
}

/// Reads the lists of rows that were deleted, but are still in the tables.
fn load_deleted_rows(db: &Database, rest: &Keyspace) -> Result<DeletedRows, Error> {
    let mut deleted_rows = DeletedRows::default();
    for list in db.snapshot().prefix(rest, [deleted_rows::LIST_PREFIX]) {
        let (key, list) = list.into_inner().map_err(|e| read_error(rest, &[deleted_rows::LIST_PREFIX], &e))?;
        deleted_rows
            .load_list(&key, &list)
            .map_err(|e| Error::Fatal(format!("a list of deleted rows is damaged: {e}; restore a backup")))?;
    }
    Ok(deleted_rows)
}

pub(super) fn check_format(dir: &Path) -> Result<(), Error> {
    let path = dir.join("format");
    let text = fs::read_to_string(&path).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => damaged_error(&path, "the file is missing"),
        io::ErrorKind::InvalidData => damaged_error(&path, "the file is damaged"),
        _ => access_error(&path, e),
    })?;
    let version = text.strip_prefix(FORMAT_MAGIC).and_then(|rest| rest.strip_suffix('\n')?.parse().ok());
    let reason = match version {
        Some(FORMAT_VERSION) => return Ok(()),
        Some(version @ ..FORMAT_VERSION) => format!(
            "format {version} is too old for this version of actd; start the program that wrote it, save a snapshot \
             (`actdctl snapshot save`), and restore the snapshot with this version; it does not contain the limits \
             that `actdctl limit` shows, so set them again"
        ),
        Some(version) => format!("format {version} is not supported by this version of actd; use a newer version"),
        None => "this is not the format file of a store of actd".into(),
    };
    Err(Error::Refused(format!("{}: {reason}", path.display())))
}

/// Returns an error if another process uses the store. Must be called before this process checks and truncates the
/// journals.
fn check_lock(rows_dir: &Path) -> Result<(), Error> {
    let path = rows_dir.join("lock");
    // The file is empty, so it can be created again if it is missing.
    let file = File::options().create(true).append(true).open(&path).map_err(|e| access_error(&path, e))?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(locked_error(rows_dir)),
        Err(e) => Err(access_error(&path, e.into())),
    }
}

fn locked_error(rows_dir: &Path) -> Error {
    Error::Refused(format!(
        "{} is locked: another process uses this store; stop that process first",
        rows_dir.display()
    ))
}

/// Creates the error for a failed commit. If a background thread of the engine has failed earlier, the engine reports
/// only `Poisoned`. So this function adds the first error of the engine to the text.
fn commit_error(error: &::fjall::Error, earlier: Option<&str>) -> Error {
    let mut text = format!("commit failed: {error}");
    if let (::fjall::Error::Poisoned, Some(earlier)) = (error, earlier) {
        text.push_str(&format!(", because of an earlier error: {earlier}"));
    }
    if text.contains("StorageFull") {
        text.push_str(
            "; the disk is full. Free some space and restart: all acknowledged writes are in the write-ahead log",
        );
    }
    Error::Fatal(text)
}

/// Captures the errors that the storage engine reports only through the `log` crate.
mod engine {
    use std::sync::OnceLock;

    use actd_kit::logs::caller;

    static FIRST_ERROR: OnceLock<String> = OnceLock::new();

    /// Forwards errors of the storage engine to the log of this program, and remembers the first one.
    pub(crate) fn capture_errors() {
        // This fails if a logger is already installed, for example by a store that was opened earlier.
        if log::set_logger(&ErrorLogger).is_ok() {
            log::set_max_level(log::LevelFilter::Error);
        }
    }

    pub(crate) fn first_error() -> Option<&'static str> {
        FIRST_ERROR.get().map(String::as_str)
    }

    pub(crate) struct ErrorLogger;

    impl log::Log for ErrorLogger {
        fn enabled(&self, metadata: &log::Metadata) -> bool {
            let is_from = |name| metadata.target().starts_with(name);
            metadata.level() == log::Level::Error && (is_from("fjall") || is_from("lsm_tree"))
        }

        fn log(&self, record: &log::Record) {
            if self.enabled(record.metadata()) {
                let caller = caller(record.file().unwrap_or("unknown"), record.line().unwrap_or(0));
                tracing::error!(caller, "storage engine: {}", record.args());
                FIRST_ERROR.get_or_init(|| record.args().to_string());
            }
        }

        fn flush(&self) {}
    }
}
