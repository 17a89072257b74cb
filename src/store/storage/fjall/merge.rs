//! Frees the disk space of deleted rows without slowing down other work.
//!
//! Deleted rows stay on disk until their tables are merged, which the storage engine fjall calls a compaction. fjall
//! merges tables on the same thread that writes full memtables to disk, so a long merge would delay commits. This
//! module therefore merges tables before fjall does, on the thread of the caller.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use ::fjall::{
    AbstractTree, Keyspace,
    compaction::filter::{CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict},
};
use actd_kit::actor::threads::Pacer;
use arc_swap::ArcSwap;
use lsm_tree::compaction::{CompactionStrategy, Leveled, PullDown};

use super::deleted_rows::DeletedRows;

/// The engine has seven levels. New tables are in level 0.
const LAST_LEVEL: u8 = 6;

/// While other threads commit, a merge pauses for this time after each millisecond of work. So it uses a tenth of a
/// core.
const PAUSE: Duration = Duration::from_millis(9);
/// Maximum sum of these pauses. Kubernetes compacts every five minutes, and the store would grow if merges took longer.
const PAUSE_TOTAL_MAX: Duration = Duration::from_secs(120);
/// A merge syncs its output each time it has written this many bytes.
const SYNC_BYTES: usize = 1 << 20;

thread_local! {
    /// Whether the current merge of this thread pauses while other threads commit.
    static PAUSES_FOR_COMMITS: Cell<bool> = const { Cell::new(false) };
}

/// Merges all tables into the last level, which removes the rows in [`MergeControl::removable_rows`]. Returns false if
/// some tables were not merged, because the engine was already merging them. Flushes, reads and commits go on during
/// the merge.
///
/// `Keyspace::major_compact` does the same, but blocks the thread that flushes memtables.
pub(super) fn merge_all(keyspace: &Keyspace, oldest_snapshot_seqno: u64) -> ::fjall::Result<bool> {
    let tree = &keyspace.tree;
    let table_ids = || tree.current_version().iter_tables().map(|table| table.id()).collect::<BTreeSet<_>>();
    let old_tables = table_ids();
    for level in 0..LAST_LEVEL {
        let is_empty = tree.level_table_count(usize::from(level)) == Some(0);
        // The last step always runs, because it also rewrites the tables that are already in the last level.
        if !is_empty || level + 1 == LAST_LEVEL {
            merge(keyspace, PullDown(level, level + 1), oldest_snapshot_seqno)?;
        }
    }
    Ok(old_tables.is_disjoint(&table_ids()))
}

/// Merges new tables if they overlap. fjall does the same when there are four new tables, but on the thread that
/// flushes memtables.
pub(super) fn merge_new_tables(keyspace: &Keyspace, oldest_snapshot_seqno: u64) -> ::fjall::Result<()> {
    const TABLES_MIN: u8 = 2;
    if keyspace.l0_table_count() >= usize::from(TABLES_MIN) {
        merge(keyspace, Leveled::default().with_l0_threshold(TABLES_MIN), oldest_snapshot_seqno)?;
    }
    Ok(())
}

/// Runs the merge that `strategy` chooses, if any.
fn merge(
    keyspace: &Keyspace,
    strategy: impl CompactionStrategy + Send + Sync + 'static,
    oldest_snapshot_seqno: u64,
) -> ::fjall::Result<()> {
    PAUSES_FOR_COMMITS.set(true);
    let merged = keyspace.tree.compact(Arc::new(strategy), oldest_snapshot_seqno);
    PAUSES_FOR_COMMITS.set(false);
    Ok(merged?)
}

/// The state of the store that merges read. The two counters control when merges start and pause.
#[derive(Default)]
pub(super) struct MergeControl {
    /// Number of commits. If it does not change, merges do not pause.
    pub(super) commits: AtomicU64,
    /// Number of rows of `Bucket::Key` that were deleted since the store was opened.
    pub(super) deletions: AtomicU64,
    /// Rows of `Bucket::Key` that merges remove from the tables. Their deletion must be durable.
    pub(super) removable_rows: ArcSwap<DeletedRows>,
    /// Whether a merge may have removed the newest rows of `Bucket::Key` from the tables, and no newer row was flushed
    /// since then.
    pub(super) removes_rows: AtomicBool,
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
        let tables = self.0.tables_dir.get().and_then(|dir| list_tables(dir).ok()).unwrap_or_default();
        Box::new(PacedMerge {
            first_new_table: tables.into_iter().map(|(number, _)| number + 1).max().unwrap_or(0),
            removable_rows: self.0.removable_rows.load_full(),
            control: self.0.clone(),
            pacer: PAUSES_FOR_COMMITS.get().then(|| Pacer::new(PAUSE, PAUSE_TOTAL_MAX)),
            unsynced_bytes: 0,
            synced_bytes: BTreeMap::new(),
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
    unsynced_bytes: usize,
    /// Tables with lower numbers existed before this merge.
    first_new_table: u64,
    /// Size of each new table at its last sync, by the number of the table.
    synced_bytes: BTreeMap<u64, u64>,
}

impl PacedMerge {
    /// Syncs the tables that the merge has written so far. Without this, the engine would sync each table only when it
    /// is complete, which keeps the disk busy for a long time. The engine even blocks commits during the last sync of a
    /// merge.
    fn sync(&mut self) {
        self.unsynced_bytes = 0;
        let Some(tables) = self.control.tables_dir.get().and_then(|dir| list_tables(dir).ok()) else { return };
        for (number, path) in tables.into_iter().filter(|(number, _)| *number >= self.first_new_table) {
            let Ok(bytes) = fs::metadata(&path).map(|file| file.len()) else { continue };
            // Skip tables that have not grown since their last sync.
            if self.synced_bytes.insert(number, bytes) != Some(bytes) {
                // Errors can be ignored, because the engine syncs the table again and gets the same error.
                let _ = File::open(path).and_then(|table| table.sync_data());
            }
        }
    }
}

impl CompactionFilter for PacedMerge {
    fn filter_item(&mut self, row: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
        let is_deleted = self.removable_rows.contains(row.key());
        if !is_deleted {
            self.unsynced_bytes += row.key().len() + row.value()?.len();
        }
        if self.unsynced_bytes >= SYNC_BYTES {
            self.sync();
        }
        if let Some(pacer) = &mut self.pacer {
            pacer.step(|| self.control.commits.load(Ordering::Relaxed));
        }
        // `Destroy` leaves no tombstone. It requires that a row is never written twice.
        Ok(if is_deleted { Verdict::Destroy } else { Verdict::Keep })
    }

    fn finish(mut self: Box<Self>) {
        self.sync();
    }
}

/// Returns the numbers and paths of all tables in a directory.
fn list_tables(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut tables = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if let Some(number) = path.file_name().and_then(|name| name.to_str()?.parse().ok()) {
            tables.push((number, path));
        }
    }
    Ok(tables)
}
