//! Keeps the rows of a list while a compaction passes it. The length of its message is already sent, so it cannot begin
//! again.
//!
//! Until then, the list keeps nothing. The applier offers the view and the rows from before each compaction
//! ([`NextCompaction`]). A task waits for that, also while the client reads nothing, and narrows the offer to the
//! pieces of the store that this list needs.
//!
//! The rows are dropped, and the list then fails as compacted:
//!
//! - after [`KEEP_TIME`],
//! - at once if the memory is short or the disk is full,
//! - if its client has stalled, and the disk is almost full or an operator has asked for a defragmentation.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use actd_kit::actor::{ReadKind, Source};
use actd_store::{
    apply::NextCompaction,
    mvcc::{range::RangeCursor, view::PinnedView},
};
use arc_swap::ArcSwap;
use tokio::{task::AbortHandle, time::Instant};

use super::ROW_COST;
use crate::node::{Error, LocalMember};

/// A download may stall for as long.
const KEEP_TIME: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A client has stalled if it has taken no chunk during so many checks in which the disk space was wanted.
const STALLED_CHECKS: u32 = 3;

pub(super) struct KeptRows {
    shared: Arc<Shared>,
    task: AbortHandle,
}

/// What the list shares with its task.
struct Shared {
    revision: i64,
    rows: ArcSwap<Rows>,
    checks_since_chunk: AtomicU32,
}

enum Rows {
    /// The task has seen no compaction that has passed the list.
    InStore(NextCompaction),
    Kept(Arc<PinnedView>),
    Dropped,
}

impl KeptRows {
    pub(super) fn start(local: Arc<LocalMember>, source: Source, cursor: &RangeCursor, next: NextCompaction) -> Self {
        let rows = ArcSwap::from_pointee(Rows::InStore(next.clone()));
        let shared = Arc::new(Shared { revision: cursor.revision(), rows, checks_since_chunk: 0.into() });
        let task = tokio::spawn(shared.clone().run(local, source, cursor.clone(), next));
        Self { shared, task: task.abort_handle() }
    }

    /// Returns `None` if no compaction has passed the list, or if the rows were dropped.
    pub(super) fn for_next_chunk(&self) -> Option<Arc<PinnedView>> {
        self.shared.checks_since_chunk.store(0, Relaxed);
        match &**self.shared.rows.load() {
            // The task may not have run since the compaction.
            Rows::InStore(next) => {
                let mut compaction = next.get()?;
                while compaction.revision <= self.shared.revision {
                    compaction = compaction.next.get()?;
                }
                Some(compaction.before.clone())
            }
            Rows::Kept(pinned) => Some(pinned.clone()),
            Rows::Dropped => None,
        }
    }
}

impl Drop for KeptRows {
    fn drop(&mut self) {
        self.task.abort();
        // Frees the rows on this thread, and not on that of the task.
        self.shared.set(Rows::Dropped);
    }
}

impl Shared {
    fn set(&self, rows: Rows) {
        self.rows.store(Arc::new(rows));
    }

    async fn run(self: Arc<Self>, local: Arc<LocalMember>, source: Source, cursor: RangeCursor, next: NextCompaction) {
        let earlier_defragmentations = local.defragmentations.load(Relaxed);
        let pinned = self.wait_until_passed(next).await;
        let end = Instant::now() + KEEP_TIME;
        // Compactions can follow each other much faster than the checks below.
        if !is_memory_full(&local) {
            self.set(Rows::Kept(pinned.clone()));
            // If the reader is overloaded, the list keeps all rows, which is as correct.
            if let Ok(narrowed) = narrow(&local, source, cursor, pinned).await {
                self.set(Rows::Kept(Arc::new(narrowed)));
            }
            while Instant::now() < end && !self.must_give_way(&local, earlier_defragmentations) {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
        self.set(Rows::Dropped);
    }

    /// Returns the view from before the first compaction that passes the list.
    async fn wait_until_passed(&self, mut next: NextCompaction) -> Arc<PinnedView> {
        loop {
            let compaction = next.wait().await;
            if compaction.revision > self.revision {
                return compaction.before.clone();
            }
            // Let go of this compaction, or it would keep its rows, and those of all later ones.
            next = compaction.next.clone();
            self.set(Rows::InStore(next.clone()));
        }
    }

    /// One check. Returns whether somebody needs the memory or the disk space of the rows.
    fn must_give_way(&self, local: &LocalMember, earlier_defragmentations: u64) -> bool {
        let guard = local.guard.state();
        if guard.is_disk_full || is_memory_full(local) {
            return true;
        }
        let is_space_wanted = guard.is_space_short() || local.defragmentations.load(Relaxed) > earlier_defragmentations;
        is_space_wanted && self.checks_since_chunk.fetch_add(1, Relaxed) >= STALLED_CHECKS
    }
}

fn is_memory_full(local: &LocalMember) -> bool {
    local.limits.free_memory.check_free(1).is_err()
}

async fn narrow(
    local: &LocalMember,
    source: Source,
    cursor: RangeCursor,
    pinned: Arc<PinnedView>,
) -> Result<PinnedView, Error> {
    let admitted = local.limits.reader.enter(ReadKind::Search, source, cursor.keys_left() * ROW_COST).await?;
    Ok(admitted.run(move || cursor.narrow(&pinned)).await?)
}
