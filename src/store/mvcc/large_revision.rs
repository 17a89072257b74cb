//! A revision whose [`Change`]s would need too much memory, such as the deletion of a prefix with 20,000 keys.
//!
//! Neither the applier nor a watcher that catches up creates all changes of a large revision at once. Both pin a view
//! instead, which keeps its rows readable after later compactions. The index of the view has the key and the size of
//! each change, so the size of the watch events is known before any row is read. The events are then encoded one at a
//! time.

use actd_client::pb::record::RawKeyValue;
use actd_kit::sim;
use bytes::Bytes;

use super::{
    Error, KeyRange,
    change::{Change, PrevRow},
    key_revisions::Row,
    rows::{RowReader, WantedRow},
    store::tombstone_record,
    view::PinnedView,
};

/// A revision is large if its changes need more memory than this.
pub(crate) const CHANGES_BYTES_MAX: usize = 4 << 20;

/// The memory that the changes of one revision need.
#[derive(Clone, Copy, Default)]
pub(super) struct ChangesSize {
    bytes: usize,
}

#[derive(Debug)]
pub struct LargeRevision {
    pub revision: i64,
    pinned: PinnedView,
}

/// A put or delete as the key index describes it: the key and the metadata of the row, without the value.
#[derive(Clone, Copy)]
pub(crate) struct IndexedChange<'a> {
    pub key: &'a [u8],
    pub row: Row,
}

impl ChangesSize {
    pub(super) fn add(&mut self, row_bytes: u32) {
        self.bytes += size_of::<Change>() + row_bytes as usize;
    }

    pub(super) fn is_large(self) -> bool {
        self.bytes > sim::constant("changes_bytes", CHANGES_BYTES_MAX)
    }
}

impl LargeRevision {
    /// The view in `pinned` must contain `revision`, and its compact revision must not be above `revision`.
    pub(crate) fn new(revision: i64, pinned: PinnedView) -> Self {
        debug_assert!(revision <= pinned.view.revision, "the view must contain the revision");
        debug_assert!(revision >= pinned.view.compact_revision, "the revision must not be compacted");
        Self { revision, pinned }
    }

    /// Returns false if no key of `range` has changed in this revision or later. Takes O(log n).
    pub(crate) fn may_change(&self, range: KeyRange<'_>) -> bool {
        self.pinned.view.index.summary(range).newest_revision >= self.revision
    }

    /// Calls `visit` for each change of `range`, in the order of their keys.
    pub(crate) fn visit_by_key(&self, range: KeyRange<'_>, mut visit: impl FnMut(IndexedChange<'_>)) {
        self.pinned.view.index.visit_changes(range, self.revision, &mut |key, row| {
            // The view may have later changes of this key, too.
            if row.revision.main != self.revision {
                return false;
            }
            visit(IndexedChange { key, row });
            true
        });
    }

    /// Returns the memory that [`Self::visit_in_order`] needs to sort the changes of `range`. Returns 0 if the changes
    /// were made in key order and need no sort, as in the deletion of one range or of the keys of one lease.
    pub(crate) fn bytes_to_sort(&self, range: KeyRange<'_>) -> usize {
        let mut bytes = 0;
        let mut last_sub = -1;
        let mut is_sorted = true;
        self.visit_by_key(range, |IndexedChange { key, row }| {
            // Count each entry twice, because the capacity of a growing `Vec` can be twice its length.
            bytes += 2 * size_of::<(Row, Vec<u8>)>() + key.len();
            is_sorted &= last_sub < row.revision.sub;
            last_sub = row.revision.sub;
        });
        if is_sorted { 0 } else { bytes }
    }

    /// Calls `visit` for each change of `range`, in the order in which the changes were made. Stops at the first error.
    pub(crate) fn visit_in_order(
        &self,
        range: KeyRange<'_>,
        mut visit: impl FnMut(IndexedChange<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let needs_sort = self.bytes_to_sort(range) > 0;
        if needs_sort {
            let mut changes = Vec::new();
            self.visit_by_key(range, |change| changes.push((change.row, change.key.to_vec())));
            changes.sort_unstable_by_key(|(row, _)| row.revision);
            for (row, key) in &changes {
                visit(IndexedChange { key, row: *row })?;
            }
            return Ok(());
        }
        // `visit_by_key` cannot stop early, so the changes after an error are skipped.
        let mut result = Ok(());
        self.visit_by_key(range, |change| {
            if result.is_ok() {
                result = visit(change);
            }
        });
        result
    }

    /// Returns the record that watchers receive for `change`, as in [`Change::kv`]. Reads the row if the change is a
    /// put.
    pub(crate) fn record(&self, change: IndexedChange<'_>) -> Result<RawKeyValue, Error> {
        if change.row.tombstone {
            return Ok(tombstone_record(Bytes::copy_from_slice(change.key), self.revision));
        }
        self.pinned.row(WantedRow::new(change.key, change.row.revision))
    }

    /// Returns the row that the key had before this revision, as in [`Change::prev`]. Returns `None` if this revision
    /// created the key, or if a compaction may have deleted the row.
    pub(crate) fn previous_row(&self, change: IndexedChange<'_>) -> Option<PrevRow> {
        let view = &self.pinned.view;
        let creates_key = change.row.created == self.revision;
        // At the compact revision, the previous row may already be deleted.
        let is_prev_readable = self.revision > view.compact_revision;
        if creates_key || !is_prev_readable {
            return None;
        }
        view.index.get(change.key, self.revision - 1).map(PrevRow::from)
    }

    pub(crate) fn previous_record(&self, change: IndexedChange<'_>) -> Result<Option<RawKeyValue>, Error> {
        let Some(previous) = self.previous_row(change) else { return Ok(None) };
        self.pinned.row(WantedRow::new(change.key, previous.revision)).map(Some)
    }
}
