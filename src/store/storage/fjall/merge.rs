//! Frees the disk space of deleted rows without slowing down other work.
//!
//! Deleted rows stay on disk until their tables are merged, which the storage engine fjall calls a compaction. fjall
//! merges tables on the same thread that writes full memtables to disk, so a long merge would delay commits. This
//! module therefore merges tables before fjall does, on the thread of the caller.

use std::{
    cell::Cell,
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use ::fjall::{
    AbstractTree, Keyspace,
    compaction::filter::{CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict},
};
use actd_kit::actor::threads::Pacer;
use arc_swap::ArcSwap;
use lsm_tree::compaction::CompactionStrategy;

use super::{deleted_rows::DeletedRows, levels, new_tables::NewTables};

/// While other threads commit, a merge pauses for this time after each millisecond of work. So it uses a tenth of a
/// core.
const PAUSE: Duration = Duration::from_millis(9);
/// A merge must read this many bytes for each byte that is committed meanwhile. When it falls behind, it stops pausing.
/// So the store grows by at most a quarter during a merge, if the machine is fast enough.
const LEAD_OVER_COMMITS: u64 = 4;

thread_local! {
    /// Whether the current merge of this thread pauses while other threads commit.
    static PAUSES_FOR_COMMITS: Cell<bool> = const { Cell::new(false) };
}

/// Merges new tables if they overlap. fjall does the same when there are four new tables, but on the thread that
/// flushes memtables.
pub(super) fn merge_new_tables(keyspace: &Keyspace, oldest_snapshot_seqno: u64) -> ::fjall::Result<()> {
    const TABLES_MIN: u8 = 2;
    if keyspace.l0_table_count() >= usize::from(TABLES_MIN) {
        merge(keyspace, levels::engine_strategy().with_l0_threshold(TABLES_MIN), oldest_snapshot_seqno)?;
    }
    Ok(())
}

/// Runs the merge or move that `strategy` chooses, if any. A merge removes the rows in [`MergeControl::removable_rows`].
/// Nothing happens if the engine is already merging one of the tables. Flushes, reads and commits go on meanwhile,
/// whereas `Keyspace::major_compact` would block the thread that flushes memtables.
pub(super) fn merge(
    keyspace: &Keyspace,
    strategy: impl CompactionStrategy + Send + Sync + 'static,
    oldest_snapshot_seqno: u64,
) -> ::fjall::Result<()> {
    PAUSES_FOR_COMMITS.set(true);
    let merged = keyspace.tree.compact(Arc::new(strategy), oldest_snapshot_seqno);
    PAUSES_FOR_COMMITS.set(false);
    Ok(merged?)
}

/// The state of the store that merges read. The counters control when merges start and pause.
#[derive(Default)]
pub(super) struct MergeControl {
    /// Number of commits. If it does not change, merges do not pause.
    pub(super) commits: AtomicU64,
    /// Total size of the committed values.
    pub(super) committed_bytes: AtomicU64,
    /// Number of rows of `Bucket::Key` that were deleted since the store was opened.
    pub(super) deletions: AtomicU64,
    /// Rows of `Bucket::Key` that merges remove from the tables. Their deletion must be durable.
    pub(super) removable_rows: ArcSwap<DeletedRows>,
    /// The directory that contains the tables of `Bucket::Key`.
    pub(super) tables_dir: OnceLock<PathBuf>,
}

/// Creates a [`PacedMerge`] for each merge of the engine.
pub(super) struct PacedMergeFactory(pub(super) Arc<MergeControl>);

impl Factory for PacedMergeFactory {
    fn name(&self) -> &str {
        "pace"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(PacedMerge {
            removable_rows: self.0.removable_rows.load_full(),
            control: self.0.clone(),
            pacer: PAUSES_FOR_COMMITS.get().then(|| Pacer::new(PAUSE, Duration::MAX)),
            committed_bytes_at_start: self.0.committed_bytes.load(Ordering::Relaxed),
            read_bytes: 0,
            output: NewTables::new(self.0.tables_dir.get().cloned().unwrap_or_default()),
        })
    }
}

/// Removes deleted rows during a merge. It also pauses the merge while other threads commit, and syncs its output in
/// small pieces. The engine calls it for each row of the merge.
struct PacedMerge {
    removable_rows: Arc<DeletedRows>,
    control: Arc<MergeControl>,
    /// Pauses the merge while other threads commit. `None` for the merges of the engine's worker.
    pacer: Option<Pacer>,
    committed_bytes_at_start: u64,
    read_bytes: u64,
    output: NewTables,
}

impl CompactionFilter for PacedMerge {
    fn filter_item(&mut self, row: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        let is_deleted = self.removable_rows.contains(row.key());
        let bytes = row.key().len() + row.value()?.len();
        self.read_bytes += bytes as u64;
        if !is_deleted && self.output.add_row(bytes) {
            self.output.sync();
        }
        let committed_bytes = self.control.committed_bytes.load(Ordering::Relaxed) - self.committed_bytes_at_start;
        if let Some(pacer) = &mut self.pacer
            && self.read_bytes >= LEAD_OVER_COMMITS * committed_bytes
        {
            pacer.step(|| self.control.commits.load(Ordering::Relaxed));
        }
        // `Destroy` leaves no tombstone. It requires that a row is never written twice.
        Ok(if is_deleted { Verdict::Destroy } else { Verdict::Keep })
    }

    fn finish(mut self: Box<Self>) {
        self.output.sync();
    }
}
