//! An immutable view of the key space. The applier publishes a new view after each batch of log entries.

use std::sync::Arc;

use super::{hash::CompactionHashes, index::Index};
use crate::storage::{Snapshot, Storage};

/// The state of the key space that readers use. A view needs no snapshot of the storage, because rows never change. But
/// a later compaction can delete rows of the view. A read that needs a deleted row fails with
/// [`ViewOutdated`](super::Error::ViewOutdated), and the caller repeats it with the newest view.
#[derive(Clone, Debug)]
pub struct View {
    pub revision: i64,
    /// The revision of the newest compaction, or -1 if there was none.
    pub compact_revision: i64,
    pub index: Index,
    pub sizes: Sizes,
    /// Whether the rows that the last compaction has made obsolete are still being removed.
    pub is_cleaning: bool,
    /// The revision of the newest compaction whose clean-up (the deletion of its obsolete rows) has finished, or -1 if
    /// there is none. `None` from the first step of a clean-up to its end. During that time the index lacks rows that
    /// are still in storage, so it cannot be saved.
    pub cleaned_revision: Option<i64>,
    pub hashes: CompactionHashes,
}

/// A view together with a storage snapshot, so that its rows stay readable after later compactions. The snapshot keeps
/// old memory and files in use, so drop a pinned view soon.
pub struct PinnedView {
    pub(super) view: Arc<View>,
    pub(super) rows: Snapshot,
    /// Used only to report a row that does not match the index. Rows are read from `rows`.
    pub(super) storage: Arc<dyn Storage>,
}

impl PinnedView {
    /// Pins `view` by taking a snapshot of `storage`. If there is a compaction newer than `view`, its clean-up must not
    /// begin before this function returns. Otherwise the snapshot could lack rows of the view.
    pub(crate) fn new(view: Arc<View>, storage: Arc<dyn Storage>) -> Self {
        Self { view, rows: storage.snapshot(), storage }
    }
}

impl std::fmt::Debug for PinnedView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.view.fmt(f)
    }
}

/// The size of the key space in bytes. An empty key space counts as 16 KiB. Each row adds the length of its key and
/// value, and 16 bytes. Members with the same rows report the same size, even if their disk usage differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Size of all rows, including the obsolete rows that a compaction has not deleted yet.
    pub total: u64,
    /// Reported to clients as `dbSizeInUse`. In etcd, this size does not include the free space in the database file.
    /// Here, `total` includes no free space either, so both sizes are always equal.
    pub in_use: u64,
}

impl Sizes {
    pub const EMPTY: Sizes = Sizes { total: 16 << 10, in_use: 16 << 10 };
    /// Number of bytes that each row adds to the size, in addition to its key and value.
    pub const ROW_OVERHEAD: u64 = 16;
}
