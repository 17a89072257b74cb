//! Frees the disk space of deleted rows: merges the [levels](super::levels) in which enough rows are deleted.
//!
//! A merge removes the rows in [`DeletedRows`]. Two rules keep this safe in a crash:
//!
//! * The deletion of these rows must be durable before the merge starts. Otherwise a power loss could undo the deletion,
//!   but the rows would already be missing in the merged tables.
//! * The rows of the newest revision stay in the tables, even if they are deleted. After a crash, the engine restores all
//!   rows from the journals that are newer than those in the tables, so removed rows would return.

use std::{
    collections::BTreeSet,
    sync::{Arc, MutexGuard, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use ::fjall::{AbstractTree, OwnedWriteBatch, PersistMode};
use actd_kit::disk::OldFiles;
use lsm_tree::{
    Guard, SeqNo,
    compaction::{MoveDown, PullDown},
};

use super::{
    super::{Error, Storage},
    FLUSH_TIMEOUT, FjallStorage,
    deleted_rows::{self, DeletedRows},
    levels::{self, LAST_LEVEL, Level, Step},
    merge,
};

/// The top level is full when it is as large as this many memtables.
const LEVEL_MEMTABLES: u64 = 8;
/// A level is rewritten when at least 1/`DELETED_PART` of its rows are deleted.
const DELETED_PART: u64 = 8;
/// Time limit for the flush that starts a new level. Other flushes wait meanwhile.
const NEW_LEVEL_TIMEOUT: Duration = Duration::from_secs(2);

/// If no rows were deleted for this time, the clean-up after a compaction of revisions is probably finished, and the
/// tables can be merged. If the clean-up deletes more rows later, the only cost is one more merge.
fn merge_delay_after_deletion() -> Duration {
    actd_kit::limit!(Duration::from_secs(5), in_tests: Duration::ZERO)
}

/// A merge is refused if less disk space than this would stay free.
const DISK_RESERVE_BYTES: u64 = 256 << 20;

/// The state of [`FjallStorage::reclaim_space`] between two calls. Deletions are counted since the store was opened.
pub(super) struct ReclaimState {
    /// Number of deletions at the last call.
    deletions_at_check: u64,
    /// Time at which a call has last noticed new deletions.
    last_deletion: Option<Instant>,
    /// The newest revision in which a finished clean-up has deleted a row.
    compacted_revision: u64,
    /// Number of deletions at the last complete merge. `None` if there was no such merge.
    deletions_at_merge: Option<u64>,
    /// The same for the last merge of all levels that had any deleted rows.
    deletions_at_full_merge: Option<u64>,
    /// The result of the last merge, until the files of the replaced tables are deleted.
    merged: Option<Merged>,
    /// The files of replaced tables. The engine deletes them when their last reader has ended.
    replaced_tables: OldFiles,
}

impl ReclaimState {
    pub(super) fn new(open_files_max: usize) -> Self {
        Self {
            deletions_at_check: 0,
            last_deletion: None,
            compacted_revision: 0,
            deletions_at_merge: None,
            deletions_at_full_merge: None,
            merged: None,
            replaced_tables: OldFiles::new(open_files_max),
        }
    }
}

struct Merged {
    /// The rows that were deleted when the merge began.
    deleted_rows: Arc<DeletedRows>,
    /// Those of them that are not in the tables anymore.
    removed_rows: DeletedRows,
}

fn has_many_deleted_rows(level: &Level, deleted_rows: &DeletedRows) -> bool {
    deleted_rows.count(&level.revisions) * DELETED_PART >= level.rows
}

impl FjallStorage {
    /// Rewrites all tables to free the space of deleted and overwritten rows. This takes a long time, but does not
    /// block reads and commits. `live_bytes` is at least the size of all rows that are not deleted.
    pub fn defragment(&self, live_bytes: u64) -> Result<(), Error> {
        self.rest.major_compact().map_err(merge_error)?;
        let mut state = self.lock_reclaim_state()?;
        state.replaced_tables.take_deleted().free();
        let merged = self.merge_levels(&mut state, live_bytes, |_, _| true);
        state.replaced_tables.take_deleted().free();
        merged
    }

    /// Keeps the tables of `Bucket::Key` in order, and rewrites some of them if this frees much disk space. Call this
    /// function every few seconds, from a thread for slow work. Does not block reads and commits. `live_bytes` is the size of all rows that are not deleted.
    pub(crate) fn reclaim_space(&self, live_bytes: u64) -> Result<(), Error> {
        self.check_not_failed()?;
        let mut state = self.lock_reclaim_state()?;
        state.replaced_tables.take_deleted().free();
        merge::merge_new_tables(&self.key, self.oldest_snapshot_seqno()).map_err(merge_error)?;
        self.start_level_if_due(state.compacted_revision)?;
        let deletions = self.merge_control.deletions.load(Ordering::Relaxed);
        if deletions != std::mem::replace(&mut state.deletions_at_check, deletions) {
            state.last_deletion = Some(Instant::now());
            return Ok(());
        }
        if state.last_deletion.is_some_and(|time| time.elapsed() < merge_delay_after_deletion()) {
            return Ok(());
        }
        if state.merged.is_none() && self.deleted_rows.load().len() > 0 {
            let newest_deleted = self.deleted_rows.load().newest_revision();
            state.compacted_revision = state.compacted_revision.max(newest_deleted.unwrap_or(0));
            // The sizes of deleted rows are not known. So this is the only sign that a few of them are very large.
            let is_much_too_large = self.key.disk_space() > live_bytes + live_bytes / 4 + self.level_bytes();
            if state.deletions_at_merge != Some(deletions) && self.can_free_much_space() {
                self.merge_levels(&mut state, live_bytes, has_many_deleted_rows)?;
            } else if state.deletions_at_full_merge != Some(deletions) && is_much_too_large {
                self.merge_levels(&mut state, live_bytes, |level, deleted_rows| {
                    deleted_rows.count(&level.revisions) > 0
                })?;
                state.deletions_at_full_merge = Some(deletions);
            }
        }
        self.delete_replaced_tables(&mut state)
    }

    /// Whether a merge would free an eighth of the disk space that the store uses, or half as much as a full level has.
    /// A merge frees the space of deleted rows and of all journals except the current one.
    fn can_free_much_space(&self) -> bool {
        /// The engine starts a new journal when the current one is larger than this.
        const CURRENT_JOURNAL_BYTES: u64 = 64 << 20;
        let (deleted_rows, disk_bytes) = (self.deleted_rows.load(), self.disk_bytes());
        let levels = levels::read(&self.key).into_iter().filter(|level| has_many_deleted_rows(level, &deleted_rows));
        let row_bytes: u64 = levels.map(|level| level.bytes / level.rows * deleted_rows.count(&level.revisions)).sum();
        let journal_bytes = disk_bytes.saturating_sub(self.table_bytes() + CURRENT_JOURNAL_BYTES);
        (row_bytes + journal_bytes) * DELETED_PART >= disk_bytes || row_bytes * 2 >= self.level_bytes()
    }

    fn level_bytes(&self) -> u64 {
        LEVEL_MEMTABLES * self.memtable_bytes
    }

    /// If the top level is full, flushes the memtable to a new level above it. If this fails because the engine is busy,
    /// the next call tries again.
    fn start_level_if_due(&self, compacted_revision: u64) -> Result<(), Error> {
        let tree = &self.key.tree;
        if self.older_levels().first().is_none_or(|top| top.bytes < self.level_bytes())
            || tree.active_memtable().is_empty()
        {
            return Ok(());
        }
        self.move_levels(|levels| levels::make_room(levels, compacted_revision))?;
        if self.older_levels().first().is_none_or(|top| top.number == 1) {
            return Ok(());
        }
        // The engine's worker would move the new table to the old top level. It handles its queue in order: flush `key`,
        // flush `rest`, move the table. So holding the flush lock of `rest` stops it before the move.
        self.commit_dummy_row()?;
        let _stops_the_worker = self.rest.tree.get_flush_lock();
        if self.rest.tree.sealed_memtable_count() > 0 {
            return Ok(());
        }
        let tables = tree.table_count();
        {
            // The lock makes the worker wait for the sync, as in `begin_flush`.
            let _flush_lock = tree.get_flush_lock();
            for keyspace in [&self.key, &self.rest] {
                keyspace.rotate_memtable().map_err(|e| Error::Fatal(format!("flush: {e}")))?;
            }
            self.sync()?;
        }
        wait_until(NEW_LEVEL_TIMEOUT, || tree.table_count() != tables);
        let _no_new_tables = tree.get_flush_lock();
        match &levels::read(&self.key)[..] {
            [new, top, ..] if new.number == 0 && new.is_disjoint && top.number > 1 => {
                self.move_level(Step { from: 0, to: top.number - 1 })
            }
            _ => Ok(()),
        }
    }

    fn lock_reclaim_state(&self) -> Result<MutexGuard<'_, ReclaimState>, Error> {
        self.reclaim_state.lock().map_err(|_| Error::Fatal("an earlier merge has panicked".into()))
    }

    /// Returns a lower bound for the sequence numbers of all open snapshots. So no snapshot needs rows that were
    /// deleted before this sequence number.
    fn oldest_snapshot_seqno(&self) -> u64 {
        self.db.supervisor.snapshot_tracker.get_seqno_safe_to_gc()
    }

    /// Returns all levels except level 0.
    fn older_levels(&self) -> Vec<Level> {
        levels::read(&self.key).into_iter().filter(|level| level.number > 0).collect()
    }

    /// Moves levels until `next_step` returns `None`. The number of tries is limited, because the engine ignores a move
    /// while it merges that level.
    fn move_levels(&self, next_step: impl Fn(&[Level]) -> Option<Step>) -> Result<(), Error> {
        (0..LAST_LEVEL).map_while(|_| next_step(&self.older_levels())).try_for_each(|step| self.move_level(step))
    }

    fn move_level(&self, Step { from, to }: Step) -> Result<(), Error> {
        merge::merge(&self.key, MoveDown(from, to), self.oldest_snapshot_seqno()).map_err(merge_error)
    }

    /// Rewrites the levels for which `is_wanted` returns true.
    fn merge_levels(
        &self,
        state: &mut ReclaimState,
        live_bytes: u64,
        is_wanted: fn(&Level, &DeletedRows) -> bool,
    ) -> Result<(), Error> {
        let (tree, start) = (&self.key.tree, Instant::now());
        let deletions = self.merge_control.deletions.load(Ordering::Relaxed);
        let deleted_rows = self.deleted_rows.load_full();
        // Without enough space, this function is called again and again. It must then not flush each time.
        let levels = levels::read(&self.key);
        let steps = levels::plan_merges(&levels, |level| is_wanted(level, &deleted_rows));
        steps.first().map_or(Ok(()), |step| self.check_free_space(step.bytes(&levels), live_bytes))?;
        let newest_revision = self.newest_revision()?;
        let removable_rows = Arc::new(deleted_rows.without(&(newest_revision..=u64::MAX)));
        // The merge removes rows only from tables, but some of the deleted rows may still be in the memtable. This
        // flush writes them to a table. It also syncs the journal, so that the deletion is durable.
        self.flush(&self.key, FLUSH_TIMEOUT)?;
        self.merge_control.removable_rows.store(removable_rows.clone());
        // Move the new table now. If the engine did this after the merge of the top level, that level would count as old.
        merge::merge(&self.key, levels::engine_strategy(), self.oldest_snapshot_seqno()).map_err(merge_error)?;
        // A merge that the engine started earlier may still write the deleted rows to new tables. So wait for its end.
        if !wait_until(FLUSH_TIMEOUT, || self.db.active_compactions() == 0) {
            return Err(Error::Refused("the storage engine is still busy with another merge".into()));
        }
        // This reference keeps the files of the replaced tables until this function returns. Otherwise the engine would
        // delete the files while it blocks commits.
        let old_tables = tree.current_version();
        let newest_old_table = old_tables.iter_tables().map(|table| table.id()).max();
        let is_old = |level: &Level| Some(level.oldest_table) <= newest_old_table;
        let is_left = |level: &Level| is_old(level) && is_wanted(level, &removable_rows);
        let (mut merged_bytes, mut has_space) = (0, Ok(()));
        for number in 0..=LAST_LEVEL {
            // Plan each step anew, because the engine moves tables meanwhile.
            self.move_levels(levels::join_before_merges)?;
            let levels = levels::read(&self.key);
            let steps = levels::plan_merges(&levels, is_left);
            let Some(step) = steps.into_iter().find(|step| step.from == number) else { continue };
            has_space = self.check_free_space(step.bytes(&levels), live_bytes);
            if has_space.is_err() {
                break;
            }
            merge::merge(&self.key, PullDown(step.from, step.to), self.oldest_snapshot_seqno()).map_err(merge_error)?;
            merged_bytes += step.bytes(&levels);
        }
        let kept_tables: BTreeSet<_> = tree.current_version().iter_tables().map(|table| table.id()).collect();
        for table in old_tables.iter_tables().filter(|table| !kept_tables.contains(&table.id())) {
            state.replaced_tables.open(&table.path);
        }
        let old_levels: Vec<_> = levels::read(&self.key).into_iter().filter(is_old).collect();
        if !old_levels.iter().any(is_left) {
            state.deletions_at_merge = Some(deletions);
        }
        let removed_rows =
            old_levels.iter().fold(DeletedRows::clone(&removable_rows), |rows, level| rows.without(&level.revisions));
        let (rows, table_bytes, took) = (removed_rows.len(), tree.disk_space(), start.elapsed());
        if rows > 0 {
            tracing::info!(rows, merged_bytes, table_bytes, ?took, "removed deleted rows from the store's files");
        }
        state.merged = Some(Merged { deleted_rows, removed_rows });
        self.delete_replaced_tables(state).and(has_space)
    }

    /// Fails if the disk has no room for the result of merging tables of this size. They stay until it is complete.
    pub(super) fn check_free_space(&self, table_bytes: u64, live_bytes: u64) -> Result<(), Error> {
        let free_bytes = rustix::fs::statvfs(self.key.path()).map_or(u64::MAX, |disk| disk.f_bavail * disk.f_frsize);
        let needed_bytes = table_bytes.min(live_bytes.saturating_add(live_bytes / 8)) + DISK_RESERVE_BYTES;
        if free_bytes < needed_bytes {
            return Err(Error::Refused(format!("merging the tables needs {needed_bytes} bytes of free disk space")));
        }
        Ok(())
    }

    /// Returns the main revision of the newest row in the engine, which may be a deleted one, or 0.
    fn newest_revision(&self) -> Result<u64, Error> {
        for row in self.key.tree.iter(SeqNo::MAX, None).rev() {
            let key = row.key().map_err(|e| merge_error(e.into()))?;
            if deleted_rows::row_number(&key).is_some() {
                return Ok(levels::revision_of(&key));
            }
        }
        Ok(0)
    }

    /// Makes the engine delete the files of tables that a merge has replaced, unless a snapshot may need them. By
    /// itself, the engine deletes them only at the next flush after a commit, which can take hours if the store is
    /// idle.
    fn delete_replaced_tables(&self, state: &mut ReclaimState) -> Result<(), Error> {
        if self.db.supervisor.snapshot_tracker.open_snapshots() > 0 {
            return Ok(());
        }
        let Some(Merged { deleted_rows, removed_rows }) = state.merged.take() else { return Ok(()) };
        self.commit_dummy_row()?;
        self.flush(&self.rest, FLUSH_TIMEOUT)?;
        if removed_rows.len() == 0 {
            return Ok(());
        }
        let mut batch = OwnedWriteBatch::with_capacity(self.db.clone(), 0).durability(Some(PersistMode::Buffer));
        for (key, list) in deleted_rows.shorten_lists(&removed_rows) {
            match list {
                Some(list) => batch.insert(&self.rest, key, list),
                None => batch.remove(&self.rest, key),
            }
        }
        let lock = self.commit_to_engine(batch)?;
        self.update_deleted_rows(&lock, |all| all.remove(&removed_rows));
        self.committed_batches.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

/// Returns false if `condition` is still false after `timeout`.
pub(super) fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() > timeout {
            return false;
        }
        thread::park_timeout(Duration::from_millis(10));
    }
    true
}

fn merge_error(error: ::fjall::Error) -> Error {
    Error::Fatal(format!("cannot merge tables: {error}"))
}
