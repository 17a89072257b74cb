//! Writes to the key space: puts, deletes and compactions. This module also rebuilds the key index at startup.
//!
//! Requests add rows to the current batch. The caller takes the batch with [`Store::take_batch`] and commits it to
//! storage. After that it may publish [`Store::view`] to readers. Transactions are in `txn.rs`.
//!
//! A deletion needs about 300 bytes of memory for each key: for the index, and for the tombstone until the next
//! checkpoint. To save further memory, a deletion builds no list of its keys. A [large](super::large_revision) deletion
//! also builds no [`Change`]s for watchers.
//!
//! Callers must validate requests first. For example, they must reject empty keys, and transactions that put the same
//! key twice. The store checks only conditions that depend on its data.

use std::{collections::BTreeSet, sync::Arc};

use actd_client::pb::{
    etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse},
    record::{KeyValue, RawKeyValue},
};
use actd_kit::sim;
use bytes::Bytes;

use super::{
    KeyRange, Revision,
    change::{Change, PrevRow},
    error::Error,
    hash::{CompactionHashJob, CompactionHashes, HashKv},
    index::{Index, KeyMeta},
    index_loader::{IndexLoader, LoadedState},
    key_revisions::ObsoleteRow,
    large_revision::ChangesSize,
    range::{KeySpaceState, decode_key_value, header},
    rows::{RowReader, WantedRow, record_at},
    saved_index::{self, SavedIndex},
    view::{Sizes, View},
};
use crate::storage::{Bucket, Fetch, Storage, WriteBatch};

/// Key in `Bucket::Meta`. Its value is the revision of the newest compaction, encoded as a row key.
pub const SCHEDULED_COMPACT_KEY: &[u8] = b"scheduledCompactRev";
/// Key in `Bucket::Meta`. Its value is the revision of the newest compaction whose obsolete rows are all deleted,
/// encoded as a row key.
pub const FINISHED_COMPACT_KEY: &[u8] = b"finishedCompactRev";

/// Tells which keys belong to each lease. The store updates this information with every put and delete. The lease of
/// each key is in the key index.
pub trait Leases {
    fn is_empty(&self) -> bool;
    fn exists(&self, lease: i64) -> bool;
    /// Does nothing if `key` is attached to `lease` already.
    fn attach(&mut self, lease: i64, key: &[u8]);
    /// Does nothing if `lease` does not exist, or does not have `key`.
    fn detach(&mut self, lease: i64, key: &[u8]);
}

/// The key-value store with all its data. Only the applier may change it. Readers use a [`View`].
pub struct Store {
    storage: Arc<dyn Storage>,
    pub(super) index: Index,
    /// Main revision of the newest write.
    pub(super) revision: i64,
    compact_revision: i64,
    sizes: Sizes,
    clean_up: Option<CleanUp>,
    /// See [`View::cleaned_revision`].
    cleaned_revision: Option<i64>,
    /// Rows that are not in the key index anymore, but still in storage.
    obsolete_rows: BTreeSet<ObsoleteRow>,
    hashes: CompactionHashes,
    hash_job: Option<HashJobState>,
    /// The writes that [`Store::take_batch`] has not returned yet.
    batch: WriteBatch,
    /// The changes of keys in `batch`, except those of large revisions.
    changes: Vec<Change>,
    /// The newest revision that deleted so many keys that its changes were left out of `changes`, or 0 if there is
    /// none.
    large_revision: i64,
    pending: PendingRows,
    pub(super) counts: OperationCounts,
}

/// A running clean-up: the store deletes the rows that a compaction has made obsolete. It repeats two steps until no
/// obsolete rows are left. First it removes some of them from the key index, in the order of their keys. Then it
/// deletes the same rows from storage, in the order of their revisions.
///
/// The second step uses the order of revisions, because a tombstone must not be deleted before the older puts of its
/// key. Otherwise, if the server crashed between these deletions, the deleted key would exist again after the restart.
struct CleanUp {
    /// Revision of the compaction whose obsolete rows are deleted.
    compact_revision: i64,
    /// The first key that the clean-up has not checked yet, or `None` if it has checked all keys.
    cursor: Option<Bytes>,
    /// Whether the clean-up is in its second step: it deletes [`Store::obsolete_rows`] from storage until none are
    /// left.
    is_deleting: bool,
}

impl CleanUp {
    fn new(compact_revision: i64) -> Self {
        Self { compact_revision, cursor: Some(Bytes::new()), is_deleting: false }
    }
}

/// A clean-up removes about this many rows from the key index before it deletes them from storage.
fn obsolete_rows_max() -> usize {
    actd_kit::limit!(30_000, in_tests: 4)
}

/// The state of the job that computes the hash of a compaction. There is only one such job at a time. As in etcd, a
/// compaction that starts while the job exists gets no hash.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HashJobState {
    /// The job has not started yet. The fields have the same meaning as in [`CompactionHashJob`].
    Waiting {
        compaction_revision: i64,
        previous_compaction_revision: i64,
    },
    Running,
}

/// The rows of recent puts, in ascending order of their revisions. They might not be in storage yet.
#[derive(Default)]
struct PendingRows {
    rows: Vec<(Revision, RawKeyValue)>,
    /// [`Store::take_batch`] has returned all rows up to this main revision to the caller.
    taken_revision: i64,
}

impl PendingRows {
    fn get(&self, rev: Revision) -> Option<&RawKeyValue> {
        let position = self.rows.binary_search_by_key(&rev, |(revision, _)| *revision).ok()?;
        let (_, record) = &self.rows[position];
        Some(record)
    }

    fn push(&mut self, rev: Revision, record: RawKeyValue) {
        if let Some((last, _)) = self.rows.last() {
            assert!(*last < rev, "pending rows must be in ascending order");
        }
        self.rows.push((rev, record));
    }
}

/// Numbers of operations for metrics, counted as in etcd. `ranges` also counts other reads of keys, for example
/// compares and the lookups for `prev_kv`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationCounts {
    pub ranges: u64,
    pub puts: u64,
    /// Total size of the keys and values of all puts.
    pub put_bytes: u64,
    pub deletes: u64,
    /// Number of requests with several operations. A transaction can count twice, because etcd counts its checks and
    /// its execution separately.
    pub txns: u64,
    /// Number of obsolete rows that were deleted.
    pub cleaned_rows: u64,
}

/// A write in progress. All its changes have the same main revision.
pub(super) struct UnfinishedWrite {
    main: i64,
    /// Number of changes so far. The next change has this `sub` revision.
    change_count: i64,
    deletions: ChangesSize,
    /// Number of ranges, puts and deletes that this write has executed so far.
    pub operation_count: u64,
    /// Whether a caller on this member waits for the response. If not, the write skips the reads that only the response
    /// needs, such as those for `prev_kv`.
    has_caller: bool,
}

impl UnfinishedWrite {
    pub(crate) fn has_changes(&self) -> bool {
        self.change_count > 0
    }

    /// Returns the revision at which range requests inside this write are executed. They see the earlier changes of the
    /// same write.
    pub(crate) fn revision(&self) -> i64 {
        if self.has_changes() { self.main } else { self.main - 1 }
    }

    fn next_revision(&mut self) -> Revision {
        let rev = Revision::new(self.main, self.change_count);
        self.change_count += 1;
        rev
    }
}

/// The rows that a write can read: those in storage, and those of recent puts that might not be committed yet.
pub(super) struct WriterRows<'a> {
    storage: &'a dyn Storage,
    pending: &'a PendingRows,
}

impl RowReader for WriterRows<'_> {
    fn row(&self, wanted: WantedRow) -> Result<RawKeyValue, Error> {
        let rev = wanted.revision;
        if let Some(row) = self.pending.get(rev) {
            return Ok(row.clone());
        }
        // The store removes a row from the key index before it deletes the row from storage. So if a row of the index
        // is missing, the storage is damaged.
        let record = record_at(self.storage, wanted, Fetch::Disk)?;
        record.ok_or_else(|| Error::missing_row(rev))
    }
}

impl Store {
    /// Loads the store from storage. Attaches each key to its lease, if the lease still exists.
    pub fn open(storage: Arc<dyn Storage>, leases: &mut dyn Leases) -> Result<Self, Error> {
        Self::open_with_index(storage, leases, None)
    }

    /// Like [`Self::open`]. `index` is the saved index of `storage`, if the caller has read it already.
    pub fn open_with_index(
        storage: Arc<dyn Storage>,
        leases: &mut dyn Leases,
        index: Option<SavedIndex>,
    ) -> Result<Self, Error> {
        let scheduled = read_compaction_revision(&*storage, SCHEDULED_COMPACT_KEY)?;
        let finished = read_compaction_revision(&*storage, FINISHED_COMPACT_KEY)?;
        let compact_revision = scheduled.max(finished).unwrap_or(-1);
        let cleaned_revision = finished.unwrap_or(-1);
        let is_cleaning = scheduled > finished;

        let saved = load_saved_index(&*storage, index, compact_revision, cleaned_revision)?;
        let may_have_deleted_rows = saved.is_some() && is_cleaning;
        // Delete the file of the saved index. A rejected file may not match the rows that are written from now on. A
        // loaded file could be wrong in spite of all checks, and would then make every start fail. Keep a loaded file
        // only if a clean-up is unfinished, because no new index can be saved until the clean-up ends.
        if !may_have_deleted_rows {
            storage.delete_saved_index();
        }
        let mut loaded = load_rows(&*storage, saved)?;

        // Remove all obsolete rows from the loaded index. The interrupted clean-up may already have deleted any of them
        // from storage, so readers must not find them. The resumed clean-up deletes all of these rows from storage;
        // deleting a row twice does no harm.
        let mut obsolete_rows = Vec::new();
        if may_have_deleted_rows {
            loaded.index.remove_obsolete_rows(compact_revision, &[], usize::MAX, &mut obsolete_rows);
        }
        // `None` prevents saving the index while it lacks rows that may still be in storage. After another restart, no
        // clean-up would find those rows.
        let cleaned_revision = if obsolete_rows.is_empty() { Some(cleaned_revision) } else { None };

        if !leases.is_empty() {
            loaded.index.visit(KeyRange::ALL, i64::MAX, &mut |key, meta| {
                if meta.lease != 0 && leases.exists(meta.lease) {
                    leases.attach(meta.lease, key);
                }
                true
            });
        }

        // A compaction may have deleted the newest rows. Even then, the revision of the store must not go down. So it
        // is at least the compact revision.
        let revision = loaded.newest_revision.max(compact_revision).max(1);
        sim::plant_bug!(RevisionGoesDown, let revision = loaded.newest_revision.max(1));
        let mut clean_up = None;
        if is_cleaning {
            sim::count_branch("compaction goes on after a restart");
            sim::plant_bug!(ResumedCompactionLosesRows, let compact_revision = compact_revision + 1);
            clean_up = Some(CleanUp::new(compact_revision));
        }
        Ok(Self {
            storage,
            index: loaded.index,
            revision,
            compact_revision,
            sizes: loaded.sizes,
            clean_up,
            cleaned_revision,
            obsolete_rows: obsolete_rows.into_iter().collect(),
            hashes: CompactionHashes::default(),
            hash_job: None,
            batch: WriteBatch::default(),
            changes: Vec::new(),
            large_revision: 0,
            pending: PendingRows::default(),
            counts: OperationCounts::default(),
        })
    }

    /// Switches to another storage, which must have the same content.
    pub fn use_storage(&mut self, storage: Arc<dyn Storage>) {
        self.storage = storage;
    }

    /// Main revision of the newest write.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision of the newest compaction, or -1 if there was none.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// See [`View::cleaned_revision`].
    pub(crate) fn cleaned_revision(&self) -> Option<i64> {
        self.cleaned_revision
    }

    pub fn sizes(&self) -> Sizes {
        self.sizes
    }

    /// Returns a view of the current state. Publish it to readers only after all batches are written to the storage.
    pub fn view(&self) -> View {
        View {
            revision: self.revision,
            compact_revision: self.compact_revision,
            index: self.index.clone(),
            sizes: self.sizes,
            hashes: self.hashes.clone(),
            is_cleaning: self.clean_up.is_some(),
            cleaned_revision: self.cleaned_revision,
        }
    }

    /// Returns all writes since the last call, and their changes in ascending order. Commit the writes to storage, then
    /// call [`Self::on_batches_committed`], and only then publish a view that contains the writes.
    pub fn take_batch(&mut self) -> (WriteBatch, Vec<Change>) {
        self.pending.taken_revision = self.revision;
        let batch = std::mem::take(&mut self.batch);
        let changes = std::mem::take(&mut self.changes);
        (batch, changes)
    }

    /// Returns whether the newest revision deletes so many keys that [`Self::take_batch`] leaves out its changes.
    pub(crate) fn is_newest_revision_large(&self) -> bool {
        self.large_revision == self.revision
    }

    /// Must be called when all batches from [`Self::take_batch`] are in storage. Until then, the store keeps the rows
    /// of these batches in memory.
    pub fn on_batches_committed(&mut self) {
        let taken_revision = self.pending.taken_revision;
        let committed_count = self.pending.rows.partition_point(|(rev, _)| rev.main <= taken_revision);
        self.pending.rows.drain(..committed_count);
    }

    /// Returns how many operations the store has executed since the last call.
    pub(crate) fn take_counts(&mut self) -> OperationCounts {
        std::mem::take(&mut self.counts)
    }

    /// Executes a put. If `has_caller` is false, no caller on this member waits for the response, and it contains no
    /// previous record.
    pub fn put(&mut self, req: &PutRequest, leases: &mut dyn Leases, has_caller: bool) -> Result<PutResponse, Error> {
        if let Err(e) = self.check_put(req, leases) {
            // The lookup that did not find the key counts as a range.
            if matches!(e, Error::KeyNotFound) {
                self.counts.ranges += 1;
            }
            return Err(e);
        }
        let mut write = self.begin_write(has_caller);
        let response = self.execute_put(&mut write, req, leases)?;
        self.end_write(write);
        Ok(response)
    }

    /// Executes a deletion. `has_caller` has the same meaning as for [`Self::put`].
    pub fn delete_range(
        &mut self,
        req: &DeleteRangeRequest,
        leases: &mut dyn Leases,
        has_caller: bool,
    ) -> Result<DeleteRangeResponse, Error> {
        let mut write = self.begin_write(has_caller);
        let response = self.execute_delete_range(&mut write, req, leases)?;
        self.end_write(write);
        Ok(response)
    }

    /// Deletes `keys` in one revision, and returns how many of them existed. `keys` must be in ascending order.
    pub(crate) fn delete_keys(&mut self, keys: &[impl AsRef<[u8]>], leases: &mut dyn Leases) -> usize {
        let keys = keys.iter().map(AsRef::as_ref);
        debug_assert!(keys.clone().is_sorted(), "the order of deletions must be the same on all members");
        let mut write = self.begin_write(false);
        for key in keys {
            if let Some(meta) = self.index.get(key, i64::MAX) {
                self.delete_key(&mut write, key, meta, leases);
            }
        }
        let deleted = write.change_count as usize;
        self.counts.deletes += deleted as u64;
        write.operation_count += deleted as u64;
        self.end_write(write);
        deleted
    }

    /// Makes all revisions below `revision` unreadable. [`Self::delete_obsolete_rows`] later deletes the rows that are
    /// no longer needed.
    pub fn compact(&mut self, revision: i64) -> Result<(), Error> {
        if revision <= self.compact_revision {
            return Err(Error::Compacted);
        }
        if revision > self.revision {
            return Err(Error::FutureRev);
        }
        let previous_compaction_revision = self.compact_revision;
        self.compact_revision = revision;
        // As in etcd, this compaction gets no hash if the job of an earlier one has not ended.
        if self.hash_job.is_none() {
            self.hash_job = Some(HashJobState::Waiting { compaction_revision: revision, previous_compaction_revision });
        }
        // A compaction counts as a range, because etcd reads a key to fill the header of the response.
        self.counts.ranges += 1;
        self.batch.put(Bucket::Meta, SCHEDULED_COMPACT_KEY, Revision::new(revision, 0).to_row_key(false));
        // If a clean-up is already running, it starts again from the first key, because the new compaction makes more
        // rows obsolete.
        self.clean_up = Some(CleanUp::new(revision));
        Ok(())
    }

    /// Returns whether a compaction still has to delete obsolete rows.
    pub fn is_cleaning(&self) -> bool {
        self.clean_up.is_some()
    }

    /// Returns the fraction of keys that the clean-up after a compaction has checked, from 0 to 1. Returns 1 if no
    /// clean-up is running.
    pub(crate) fn clean_up_progress(&self) -> f64 {
        let Some(CleanUp { cursor: Some(cursor), .. }) = &self.clean_up else { return 1.0 };
        // A range with an empty end would mean a single key.
        if cursor.is_empty() {
            return 0.0;
        }
        let checked_keys = self.index.summary(KeyRange::new(&[], cursor)).keys;
        checked_keys as f64 / self.index.len().max(1) as f64
    }

    /// Returns whether a compaction still has to delete obsolete rows or to compute its hash.
    pub fn is_compacting(&self) -> bool {
        self.clean_up.is_some() || self.hash_job.is_some()
    }

    /// Returns the job that computes the hash of a new compaction. Pass the result of the job to
    /// [`Self::finish_hash_job`].
    ///
    /// Call this function after the batch of the compaction was committed, and before [`Self::delete_obsolete_rows`],
    /// which deletes rows that the job needs.
    pub(crate) fn take_hash_job(&mut self) -> Option<CompactionHashJob> {
        let Some(HashJobState::Waiting { compaction_revision, previous_compaction_revision }) = self.hash_job else {
            return None;
        };
        self.hash_job = Some(HashJobState::Running);
        let removed_earlier = self.obsolete_rows.iter().map(|row| row.revision).collect();
        Some(CompactionHashJob {
            index: self.index.clone(),
            rows: self.storage.snapshot(),
            storage: self.storage.clone(),
            removed_earlier,
            compaction_revision,
            previous_compaction_revision,
        })
    }

    /// Stores the hash of a compaction. `hash` is `None` if the job that computes it has failed.
    pub(crate) fn finish_hash_job(&mut self, hash: Option<HashKv>) {
        assert!(self.hash_job == Some(HashJobState::Running), "a hash must belong to a running job");
        self.hash_job = None;
        if let Some(hash) = hash {
            self.hashes.add(hash);
        }
    }

    /// Copies the hashes of compactions, and the state of the running hash job, from `old_store`. Must be called when
    /// this store replaces `old_store` after the installation of a snapshot.
    pub(crate) fn inherit_hashes(&mut self, old_store: &Self) {
        self.hashes = old_store.hashes.clone();
        self.hash_job = match old_store.hash_job {
            // The job has its own copy of the old data, and will still report its result.
            Some(HashJobState::Running) => Some(HashJobState::Running),
            // A job that has not started would need the rows of the old store.
            Some(HashJobState::Waiting { .. }) | None => None,
        };
    }

    /// Does the next step of the clean-up after a compaction: either searches up to `keys_max` keys for obsolete rows,
    /// or deletes up to `2 * keys_max` of the rows that were found. Both steps take about the same time. Returns true
    /// when no obsolete rows are left.
    ///
    /// Call this function only after a view that includes the compaction was published. If a reader with an older view
    /// needs a row that was deleted here, the reader must read again from the newest view.
    pub fn delete_obsolete_rows(&mut self, keys_max: usize) -> bool {
        let Some(clean_up) = &mut self.clean_up else { return true };
        self.cleaned_revision = None;
        if let Some(HashJobState::Waiting { .. }) = self.hash_job {
            // The hash needs rows that are deleted from now on, so the compaction gets no hash.
            self.hash_job = None;
        }

        // First step: remove obsolete rows from the index, until enough are collected or all keys are checked.
        if !clean_up.is_deleting {
            let mut removed = Vec::new();
            if let Some(cursor) = &clean_up.cursor {
                clean_up.cursor =
                    self.index.remove_obsolete_rows(clean_up.compact_revision, cursor, keys_max, &mut removed);
            }
            self.obsolete_rows.extend(removed);
            let has_checked_all_keys = clean_up.cursor.is_none();
            if !has_checked_all_keys && self.obsolete_rows.len() < obsolete_rows_max() {
                return false;
            }
            clean_up.is_deleting = true;
            // This call has already spent its time on searching the index. Unless only a few rows were found, leave
            // their deletion to the next call.
            if self.obsolete_rows.len() > keys_max {
                return false;
            }
        }

        // Second step: delete these rows from storage. IMPORTANT: the oldest row goes first. If a tombstone were
        // deleted before the puts of its key, a crash in between would bring the key back.
        for _ in 0..2 * keys_max.max(1) {
            let Some(row) = self.obsolete_rows.pop_first() else { break };
            self.counts.cleaned_rows += 1;
            let row_key = row.revision.to_row_key(row.tombstone);
            self.batch.deleted_rows.push((row_key.into(), row.bytes));
            let bytes = u64::from(row.bytes) + Sizes::ROW_OVERHEAD;
            assert!(self.sizes.total >= Sizes::EMPTY.total + bytes, "the size must include every row that is deleted");
            self.sizes.total -= bytes;
            self.sizes.in_use -= bytes;
        }
        clean_up.is_deleting = !self.obsolete_rows.is_empty();
        if clean_up.is_deleting || clean_up.cursor.is_some() {
            return false;
        }

        let compact_revision = clean_up.compact_revision;
        self.clean_up = None;
        self.cleaned_revision = Some(compact_revision);
        self.batch.put(Bucket::Meta, FINISHED_COMPACT_KEY, Revision::new(compact_revision, 0).to_row_key(false));
        true
    }

    pub(super) fn begin_write(&self, has_caller: bool) -> UnfinishedWrite {
        UnfinishedWrite {
            main: self.revision + 1,
            change_count: 0,
            deletions: ChangesSize::default(),
            operation_count: 0,
            has_caller,
        }
    }

    pub(super) fn end_write(&mut self, write: UnfinishedWrite) {
        assert_eq!(write.main, self.revision + 1, "writes must not overlap");
        if write.operation_count > 1 {
            self.counts.txns += 1;
        }
        // A write without changes does not use up a revision.
        self.revision = write.revision();
    }

    pub(super) fn rows(&self) -> WriterRows<'_> {
        WriterRows { storage: &*self.storage, pending: &self.pending }
    }

    /// Returns the state that a range request in a write transaction reads at `revision`.
    pub(super) fn state_at<'a>(&'a self, revision: i64, rows: &'a WriterRows<'a>) -> KeySpaceState<'a> {
        KeySpaceState::new(&self.index, rows, revision, self.compact_revision)
    }

    pub(super) fn check_put(&self, req: &PutRequest, leases: &dyn Leases) -> Result<(), Error> {
        if req.lease != 0 && !leases.exists(req.lease) {
            return Err(Error::LeaseNotFound);
        }
        let needs_old_record = req.ignore_value || req.ignore_lease;
        if needs_old_record && self.index.get(&req.key, i64::MAX).is_none() {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    /// Executes a put as part of `write`. [`Self::check_put`] must have succeeded before.
    pub(super) fn execute_put(
        &mut self,
        write: &mut UnfinishedWrite,
        req: &PutRequest,
        leases: &mut dyn Leases,
    ) -> Result<PutResponse, Error> {
        let old = self.index.get(&req.key, i64::MAX);
        let needs_old_record = req.ignore_value || req.ignore_lease;
        // The metrics count the lookup on every member, even if this member skips it.
        let lookups = u64::from(req.prev_kv || needs_old_record);
        self.counts.ranges += lookups;
        self.counts.puts += 1;
        write.operation_count += lookups + 1;

        // The old row may be on disk, so read it only if the new record or the response needs it.
        let returns_prev = req.prev_kv && write.has_caller;
        let mut prev_kv = None;
        let mut value = req.value.clone();
        let mut lease = req.lease;
        if let Some(old) = old
            && (returns_prev || needs_old_record)
        {
            let old_row = self.rows().row(WantedRow::new(&req.key, old.modified))?;
            if needs_old_record {
                let old_record = decode_key_value(&old_row)?;
                if req.ignore_value {
                    value = old_record.value;
                }
                if req.ignore_lease {
                    lease = old_record.lease;
                }
            }
            if returns_prev {
                prev_kv = Some(old_row);
            }
        }

        self.counts.put_bytes += (req.key.len() + value.len()) as u64;
        let rev = write.next_revision();
        let (create_revision, version) = match old {
            Some(old) => (old.created, old.version + 1),
            None => (rev.main, 1),
        };
        let record = KeyValue { key: req.key.clone(), create_revision, mod_revision: rev.main, version, value, lease };
        let RawKeyValue(row) = record.to_raw();
        let row_bytes = self.write_row(rev, false, row.clone());
        let meta = self.index.put_with_lease(&req.key, rev, row_bytes, lease);
        debug_assert_eq!(meta.created, create_revision, "the index must have the create revision of the row");
        debug_assert_eq!(meta.version, version, "the index must have the version of the row");
        if let Some(old) = old
            && old.lease != 0
            && old.lease != lease
        {
            leases.detach(old.lease, &req.key);
        }
        if lease != 0 {
            leases.attach(lease, &req.key);
        }

        // Watchers get no previous record for a key that this write has created, even if the same write first deleted
        // an older record of the key.
        let prev = match old {
            Some(old) if old.created != rev.main => self.row_before_write(&req.key, rev.main, old),
            _ => None,
        };
        let key = key_in_record(&row, &req.key);
        // Later requests may read the row before its batch is in storage.
        self.pending.push(rev, RawKeyValue(row.clone()));
        self.push_change(Change::new(rev, key, false, RawKeyValue(row), prev));
        Ok(PutResponse { header: header(write.revision()), prev_kv })
    }

    pub(super) fn execute_delete_range(
        &mut self,
        write: &mut UnfinishedWrite,
        req: &DeleteRangeRequest,
        leases: &mut dyn Leases,
    ) -> Result<DeleteRangeResponse, Error> {
        let range = KeyRange::new(&req.key, &req.range_end);
        let lookups = u64::from(req.prev_kv);
        self.counts.ranges += lookups;
        self.counts.deletes += 1;
        write.operation_count += lookups + 1;
        let mut response = DeleteRangeResponse::default();
        if req.prev_kv && write.has_caller {
            response.prev_kvs = self.current_records(range)?;
        }
        let changes_before = write.change_count;
        if range.is_single() {
            // Delete a single key without cloning the index. While a clone exists, a deletion must copy the index nodes
            // that it changes.
            if let Some(meta) = self.index.get(&req.key, i64::MAX) {
                self.delete_key(write, &req.key, meta, leases);
            }
        } else {
            // Iterate over a clone of the index, because the deletions change `self.index` during the iteration.
            let index_before = self.index.clone();
            index_before.visit(range, i64::MAX, &mut |key, meta| {
                self.delete_key(write, key, meta, leases);
                true
            });
        }
        response.deleted = write.change_count - changes_before;
        response.header = header(write.revision());
        Ok(response)
    }

    fn current_records(&self, range: KeyRange<'_>) -> Result<Vec<RawKeyValue>, Error> {
        let mut wanted = Vec::new();
        self.index.visit(range, i64::MAX, &mut |key, meta| {
            wanted.push(WantedRow::new(key, meta.modified));
            true
        });
        let rows = self.rows();
        wanted.into_iter().map(|row| rows.row(row)).collect()
    }

    fn delete_key(&mut self, write: &mut UnfinishedWrite, key: &[u8], old: KeyMeta, leases: &mut dyn Leases) {
        let rev = write.next_revision();
        let row = tombstone_row(key);
        let row_bytes = self.write_row(rev, true, row.clone());
        let deleted = self.index.delete(key, rev, row_bytes);
        debug_assert_eq!(deleted, Some(old), "the index must contain the deleted key");
        if old.lease != 0 {
            leases.detach(old.lease, key);
        }

        // The rest of this function records the change for watchers. Skip it in a large revision, whose changes
        // watchers read from the index instead.
        if self.large_revision == rev.main {
            return;
        }
        write.deletions.add(row_bytes);
        if write.deletions.is_large() {
            self.begin_large_revision(rev.main);
            return;
        }
        let key_bytes = key_in_record(&row, key);
        let kv = tombstone_record(key_bytes.clone(), rev.main);
        let prev = self.row_before_write(key, rev.main, old);
        self.push_change(Change::new(rev, key_bytes, true, kv, prev));
    }

    /// Marks the write in progress as a large revision, and drops the changes that it has recorded so far. Watchers
    /// read all changes of a large revision from the index instead.
    fn begin_large_revision(&mut self, main: i64) {
        sim::count_branch("a deletion is large");
        self.large_revision = main;
        let earlier_count = self.changes.partition_point(|change| change.revision.main < main);
        self.changes.truncate(earlier_count);
        self.batch.pack_rows();
    }

    fn push_change(&mut self, change: Change) {
        if change.revision.main == self.large_revision {
            return;
        }
        if let Some(last) = self.changes.last() {
            assert!(last.revision < change.revision, "changes must be in ascending order");
        }
        self.changes.push(change);
    }

    /// Returns the record that `key` had before the write with the main revision `main`, or `None` if
    /// the key did not exist then. `old_record` is the record that the current change replaces. If an earlier change of
    /// the same write has created `old_record`, this function searches the index for the record before the write.
    fn row_before_write(&self, key: &[u8], main: i64, old_record: KeyMeta) -> Option<PrevRow> {
        if old_record.modified.main < main {
            return Some(old_record.into());
        }
        self.index.get(key, main - 1).map(PrevRow::from)
    }

    /// Adds a row to the current batch, and returns the size of the row.
    fn write_row(&mut self, rev: Revision, tombstone: bool, value: Bytes) -> u32 {
        let key = rev.to_row_key(tombstone);
        let row_bytes = row_bytes(&key, &value);
        let bytes = u64::from(row_bytes) + Sizes::ROW_OVERHEAD;
        self.sizes.total += bytes;
        self.sizes.in_use += bytes;
        self.batch.put(Bucket::Key, key, value);
        row_bytes
    }
}

/// Builds the state of the store from its rows. If there is a saved state, reads only the newer rows.
fn load_rows(storage: &dyn Storage, saved: Option<LoadedState>) -> Result<LoadedState, Error> {
    let first_row_key = match &saved {
        Some(saved) => Revision::new(saved.newest_revision + 1, 0).to_row_key(false),
        None => Vec::new(),
    };
    let mut loader = IndexLoader::new(saved.unwrap_or_else(LoadedState::new));
    storage.try_scan::<Error>(Bucket::Key, &first_row_key, &[], |row_key, value| {
        loader.add_row(row_key, value)?;
        Ok(true)
    })?;
    Ok(loader.finish())
}

/// Loads the saved index, and removes the rows that are obsolete at `cleaned_revision`, the newest compaction whose
/// clean-up has finished. Returns `None` if the index is missing or damaged, or if it does not match the stored rows.
/// There is a mismatch if the compact revision is above the revision of the index, or if a power loss has undone writes
/// that the index contains.
fn load_saved_index(
    storage: &dyn Storage,
    index: Option<SavedIndex>,
    compact_revision: i64,
    cleaned_revision: i64,
) -> Result<Option<LoadedState>, Error> {
    let saved = index.or_else(|| read_saved_index(storage));
    let Some(SavedIndex { mut state, compact_revision: saved_compact_revision }) = saved else { return Ok(None) };

    // Check that storage has the rows of the newest revision in the index, because a power loss may have undone that
    // write. In two cases, missing rows are no sign of loss: a compaction at this revision can delete them, and
    // revision 1 is the empty store.
    let may_have_no_rows = state.newest_revision == compact_revision.max(1);
    let has_newest_rows = has_rows_of(storage, state.newest_revision)? || may_have_no_rows;
    // Reject an index that is older than the compact revision. The compaction may have removed tombstones that the
    // index has never seen, so deleted keys would reappear.
    let may_lack_deletions = compact_revision > state.newest_revision;
    let matches_rows = has_newest_rows && !may_lack_deletions;
    sim::plant_bug!(OutdatedIndexIsUsed, let matches_rows = has_newest_rows || may_lack_deletions);
    if !matches_rows {
        return Ok(None);
    }
    // Reject an index that was saved after a clean-up whose end a power loss has undone. Storage may still have
    // obsolete rows that this index lacks, so the resumed clean-up would never delete them.
    if saved_compact_revision > cleaned_revision {
        return Ok(None);
    }
    // A clean-up has finished since the index was saved, so the index has rows that are no longer in storage.
    if cleaned_revision > saved_compact_revision {
        state.remove_obsolete_rows(cleaned_revision);
    }
    Ok(Some(state))
}

/// Reads the file of the saved index. Returns `None` if the file is missing or damaged. That is not an error, because
/// the index can be built from the rows.
fn read_saved_index(storage: &dyn Storage) -> Option<SavedIndex> {
    let mut file = storage.open_saved_index()?;
    saved_index::load(&mut file).ok()
}

/// Returns whether storage has a row with the main revision `main`.
fn has_rows_of(storage: &dyn Storage, main: i64) -> Result<bool, Error> {
    let first_row_key = Revision::new(main, 0).to_row_key(false);
    let mut has_rows = false;
    storage.scan(Bucket::Key, &first_row_key, &[], &mut |row_key, _| {
        if let Some((revision, _)) = Revision::from_row_key(row_key) {
            has_rows = revision.main == main;
        }
        // Rows are sorted by revision, so the first one decides.
        false
    })?;
    Ok(has_rows)
}

pub(super) fn row_bytes(key: &[u8], value: &[u8]) -> u32 {
    u32::try_from(key.len() + value.len()).expect("requests are limited, so a row is smaller than 4 GiB")
}

/// Creates the stored value of a tombstone: a record with only the key.
fn tombstone_row(key: &[u8]) -> Bytes {
    let record = KeyValue { key: Bytes::copy_from_slice(key), ..Default::default() };
    let RawKeyValue(row) = record.to_raw();
    row
}

/// Creates the record that watchers receive when a key is deleted.
pub(super) fn tombstone_record(key: Bytes, main: i64) -> RawKeyValue {
    KeyValue { key, mod_revision: main, ..Default::default() }.to_raw()
}

/// Returns the key as a slice of its encoded record, so that the key is not copied. The key is the first field of a
/// record.
fn key_in_record(record: &Bytes, key: &[u8]) -> Bytes {
    if key.is_empty() {
        // The encoded record does not contain an empty key. Clients cannot write an empty key, but a log entry may
        // contain one.
        return Bytes::new();
    }
    // The key follows one byte for the tag of its field, and its length.
    let start = 1 + prost::length_delimiter_len(key.len());
    let slice = record.slice(start..start + key.len());
    debug_assert_eq!(slice, key, "the record must start with the key");
    slice
}

/// Returns the revision of the newest compaction in storage, or -1 if there was none. A compaction stores its revision
/// before it deletes rows. So a reader that does not find a row can check whether its view is outdated.
pub(crate) fn newest_compaction(storage: &dyn Storage) -> Result<i64, Error> {
    Ok(read_compaction_revision(storage, SCHEDULED_COMPACT_KEY)?.unwrap_or(-1))
}

pub(super) fn read_compaction_revision(storage: &dyn Storage, meta_key: &[u8]) -> Result<Option<i64>, Error> {
    let Some(value) = storage.get(Bucket::Meta, meta_key)? else { return Ok(None) };
    match Revision::from_row_key(&value) {
        Some((rev, false)) => Ok(Some(rev.main)),
        _ => Err(Error::damaged("a compaction revision is invalid")),
    }
}
