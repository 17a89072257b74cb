//! The key index: an in-memory map from keys to their revisions. A clone is a snapshot of the index. Cloning copies
//! only one pointer and some totals.
//!
//! The index is a B-tree whose leaves store their keys in one buffer ([`node`]). For each sub-tree, the index stores
//! how many keys and rows it has, their size, and the revision of its newest change. A change never affects clones. The
//! index stores no values. It does not know the compact revision, so callers must reject reads at compacted revisions.

mod builder;
mod keys;
mod leases;
mod node;
#[cfg(test)]
mod tests;

use std::cell::Cell;

pub use builder::IndexBuilder;
pub use node::Summary;
use node::{CompactionSlice, KeySpan, ObsoleteKeySearch, RowChange, SubTree};

use super::{KeyRange, Revision, view::Sizes};
use crate::mvcc::key_revisions::{History, ObsoleteRow, Row};

/// The memory for a key without its bytes: its entries in a leaf, and its share of the nodes.
const KEY_BYTES: usize = keys::SLOT_BYTES + size_of::<History>() + 12;
/// The memory for a history that is a list, without its rows.
const LIST_BYTES: usize = 64;

/// The state of a key at one revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyMeta {
    /// Revision of the newest change of the key.
    pub modified: Revision,
    /// Main revision of the put that created the key.
    pub created: i64,
    /// Number of puts since the key was created. The first put counts as 1.
    pub version: i64,
    /// Size of the row that `modified` refers to: its row key and its value.
    pub row_bytes: u32,
    /// Size of the lease field in this row; 0 without a lease.
    pub lease_bytes: u8,
    /// The key's lease. 0 if the key has no lease, or if the index does not know it. [`Self::known_lease`] tells the
    /// two cases apart.
    pub(super) lease: i64,
}

impl KeyMeta {
    /// Returns the key's lease, or `Some(0)` if the key has no lease. Returns `None` if the caller must read the lease
    /// from the stored row, because the index keeps a lease only for the newest row of a key.
    pub fn known_lease(&self) -> Option<i64> {
        let has_lease = self.lease_bytes > 0;
        if has_lease && self.lease == 0 {
            return None;
        }
        Some(self.lease)
    }
}

/// How [`Index::walk`] visits a range.
pub(super) struct Walk {
    pub revision: i64,
    pub is_backwards: bool,
    /// The walk may skip keys that were last changed before this revision. The `visit` callback may raise the value
    /// during the walk, to skip more keys.
    pub modified_min: Cell<i64>,
}

/// A put or delete of a key, as [`Index::changes`] returns it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyChange {
    pub revision: Revision,
    pub is_delete: bool,
    pub key: bytes::Bytes,
}

#[derive(Clone, Default)]
pub struct Index {
    root: SubTree,
}

impl Index {
    /// Number of keys in the index. Deleted keys count as long as they still have rows.
    pub fn len(&self) -> usize {
        self.root.sum.keys
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Estimates how much memory the index uses.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes_of(&self.root.sum)
    }

    /// Estimates the memory of an index with these totals, and with keys like those of this index.
    pub(crate) fn memory_bytes_of(&self, sum: &Summary) -> usize {
        let share_of_keys = sum.key_bytes as f64 / self.root.sum.key_bytes.max(1) as f64;
        let key_bytes = (self.root.buffer_bytes as f64 * share_of_keys) as usize;
        let listed_rows = sum.rows - (sum.keys - sum.listed_keys);
        let exact_bytes =
            key_bytes + sum.keys * KEY_BYTES + sum.listed_keys * LIST_BYTES + listed_rows * size_of::<Row>();
        // Buffers have spare capacity, and the allocator rounds their sizes up.
        exact_bytes + exact_bytes / 4
    }

    /// Returns the state of `key` at main revision `revision`, or `None` if the key did not exist at this revision.
    pub fn get(&self, key: &[u8], revision: i64) -> Option<KeyMeta> {
        let (leaf, position) = self.root.find_position(key)?;
        leaf.meta_at(position, revision)
    }

    /// Counts the keys in `range` that existed at `revision`. Takes O(log n) for the current revision. For an older
    /// revision, sub-trees with newer changes must be searched, too.
    pub fn count(&self, range: KeyRange<'_>, revision: i64) -> usize {
        if range.is_single() {
            return usize::from(self.get(range.key, revision).is_some());
        }
        let Some(span) = span(range) else { return 0 };
        self.root.count(span, revision)
    }

    /// Returns the totals of the keys in `range`. Takes O(log n).
    pub fn summary(&self, range: KeyRange<'_>) -> Summary {
        if range.is_single() {
            let Some(history) = self.root.find(range.key) else { return Summary::default() };
            return Summary::of_key(range.key.len(), history);
        }
        let Some(span) = span(range) else { return Summary::default() };
        self.root.summary(span)
    }

    /// Returns the first key in `range`, which must not be a single key. The key may be deleted.
    pub fn first_key(&self, range: KeyRange<'_>) -> Option<Vec<u8>> {
        self.root.first_key(span(range)?)
    }

    /// Returns the last key in `range`, which must not be a single key. The key may be deleted.
    pub fn last_key(&self, range: KeyRange<'_>) -> Option<Vec<u8>> {
        self.root.last_key(span(range)?)
    }

    /// Returns the key whose rows contain the byte at `position`. Positions count the bytes of all rows, in key order.
    pub(crate) fn key_at_byte(&self, position: u64) -> Option<Vec<u8>> {
        self.root.key_at_byte(position)
    }

    /// Returns the total size of the rows of all keys before `key`. This is the position at which the rows of `key`
    /// begin, as [`Self::key_at_byte`] counts positions.
    pub(crate) fn bytes_before(&self, key: &[u8]) -> u64 {
        let all_bytes = self.summary(KeyRange::ALL).stored_bytes();
        let later_bytes = self.summary(KeyRange::new(key, KeyRange::ALL.end)).stored_bytes();
        all_bytes.saturating_sub(later_bytes)
    }

    /// Returns the main revision of the row at each of `positions`. Positions count the bytes of all rows in key order,
    /// and must be ascending.
    pub(crate) fn revisions_at_bytes(&self, positions: impl Iterator<Item = u64>) -> Vec<i64> {
        let mut positions = positions.peekable();
        let mut found = Vec::new();
        while let Some(&position) = positions.peek() {
            let Some(key) = self.key_at_byte(position) else { break };
            let found_before = found.len();
            if let Some(history) = self.root.find(&key) {
                // One pass over the rows of this key serves all positions that lie in them.
                let mut row_end = self.bytes_before(&key);
                for row in history.rows_up_to(i64::MAX) {
                    row_end += u64::from(row.bytes) + Sizes::ROW_OVERHEAD;
                    while let Some(&position) = positions.peek()
                        && position < row_end
                    {
                        found.push(row.revision.main);
                        positions.next();
                    }
                }
            }
            if found.len() == found_before {
                // No row was found for this position. Skip it, or the loop would never end. This can happen if a
                // damaged file contains an empty key.
                positions.next();
            }
        }
        found
    }

    /// Calls `visit` for each key in `range` that existed at `revision`, in ascending order, until `visit` returns
    /// false.
    pub fn visit(&self, range: KeyRange<'_>, revision: i64, visit: &mut dyn FnMut(&[u8], KeyMeta) -> bool) {
        self.walk(range, &Walk { revision, is_backwards: false, modified_min: Cell::new(0) }, visit);
    }

    /// Like [`Self::visit`], but can also go backwards. Skips sub-trees whose keys were all last changed before
    /// `walk.modified_min`.
    pub(super) fn walk(&self, range: KeyRange<'_>, walk: &Walk, visit: &mut dyn FnMut(&[u8], KeyMeta) -> bool) {
        if range.is_single() {
            if let Some(meta) = self.get(range.key, walk.revision) {
                visit(range.key, meta);
            }
        } else if let Some(span) = span(range) {
            self.root.walk(span, walk, &mut Vec::new(), visit);
        }
    }

    /// Calls `visit` for each key and its history, in ascending order of the keys.
    pub fn for_each(&self, visit: &mut dyn FnMut(&[u8], &History)) {
        self.root.for_each(&mut Vec::new(), visit);
    }

    /// Returns all changes in `range` with a main revision from `first_revision` to `last_revision`, in ascending
    /// order. Skips sub-trees without a change since `first_revision`.
    pub fn changes(&self, range: KeyRange<'_>, first_revision: i64, last_revision: i64) -> Vec<KeyChange> {
        self.newest_changes(range, first_revision, last_revision, usize::MAX)
    }

    /// Like [`Self::changes`], but returns only the newest `limit` changes. To bound memory, it drops the older changes
    /// whenever it has collected 2 × `limit`.
    pub fn newest_changes(
        &self,
        range: KeyRange<'_>,
        first_revision: i64,
        last_revision: i64,
        limit: usize,
    ) -> Vec<KeyChange> {
        let keep_newest = |found: &mut Vec<KeyChange>| {
            found.sort_unstable_by_key(|change| change.revision);
            let excess = found.len().saturating_sub(limit);
            found.drain(..excess);
        };
        let mut found = Vec::new();
        self.visit_changes(range, first_revision, &mut |key, row| {
            if row.revision.main > last_revision {
                return false;
            }
            found.push(KeyChange { revision: row.revision, is_delete: row.tombstone, key: key.to_vec().into() });
            if found.len() / 2 >= limit {
                keep_newest(&mut found);
            }
            true
        });
        keep_newest(&mut found);
        found
    }

    /// Calls `visit` for the rows in `range` from `first_revision` on. It goes key by key, and starts with the oldest
    /// row of each key. If `visit` returns false, the remaining rows of the current key are skipped.
    pub(super) fn visit_changes(
        &self,
        range: KeyRange<'_>,
        first_revision: i64,
        visit: &mut dyn FnMut(&[u8], Row) -> bool,
    ) {
        if range.is_single() {
            if let Some(history) = self.root.find(range.key) {
                history.visit_from(first_revision, |row| visit(range.key, row));
            }
        } else if let Some(span) = span(range) {
            self.root.visit_changes(span, first_revision, &mut Vec::new(), visit);
        }
    }

    /// Adds a put without a lease at revision `rev`, which must be higher than all earlier revisions.
    pub fn put(&mut self, key: &[u8], rev: Revision, row_bytes: u32) -> KeyMeta {
        self.put_with_lease(key, rev, row_bytes, 0)
    }

    /// Like [`Self::put`], but also records `lease` as the key's lease. 0 means no lease.
    pub(crate) fn put_with_lease(&mut self, key: &[u8], rev: Revision, row_bytes: u32, lease: i64) -> KeyMeta {
        let new_row = |newest| Row::put_after(newest, rev, row_bytes).with_lease(lease);
        let row_change = self.add_newest_row(key, rev, lease, new_row);
        KeyMeta { lease, ..meta(row_change.after) }
    }

    /// Adds a tombstone for `key` at revision `rev`. Returns the state of the key before the deletion. If the key does
    /// not exist, adds nothing and returns `None`.
    pub fn delete(&mut self, key: &[u8], rev: Revision, row_bytes: u32) -> Option<KeyMeta> {
        // `add_newest_row` copies nodes even if the key does not exist. So check first whether the key exists.
        let before = self.get(key, i64::MAX)?;
        self.add_newest_row(key, rev, 0, |_| Row::tombstone(rev, row_bytes));
        Some(before)
    }

    /// Adds a row from storage when the index is built at startup. The rows of a key must be added in ascending order,
    /// but keys can be added in any order.
    pub fn load_row(&mut self, key: &[u8], row: Row, lease: i64) {
        self.add_row(key, lease, |_| row);
    }

    /// Sets the lease of the newest row of `key`. The saved index has the leases after all rows.
    pub(super) fn load_lease(&mut self, key: &[u8], lease: i64) {
        self.root.set_lease(key, lease);
    }

    /// Removes rows that the compaction at `compact_revision` has made obsolete. Visits up to `keys_max` keys, starting
    /// at `cursor`; an empty cursor means the first key. Appends each removed row to `removed`. Returns the next
    /// cursor, or `None` when the clean-up is complete.
    ///
    /// All rows above `compact_revision` are kept. Of the other rows of a key, the newest one is kept if it is a put. A
    /// tombstone is kept only if its revision is `compact_revision`.
    ///
    /// Each removed row counts towards `keys_max`, like a visited key. Keys in sub-trees without obsolete rows are not
    /// visited. `cursor` need not be an existing key, because keys can be added and removed between two calls.
    pub fn remove_obsolete_rows(
        &mut self,
        compact_revision: i64,
        cursor: &[u8],
        keys_max: usize,
        removed: &mut Vec<ObsoleteRow>,
    ) -> Option<bytes::Bytes> {
        let mut slice = CompactionSlice { compact_revision, visits_left: keys_max.max(1), removed };
        let mut cursor = cursor.to_vec();
        loop {
            // `compact_leaf` copies the leaf that it changes. So first find a leaf with obsolete rows.
            let found = match self.root.find_obsolete_key(Some(&cursor), compact_revision, &mut slice.visits_left) {
                ObsoleteKeySearch::NotFound => return None,
                ObsoleteKeySearch::LimitReached(next) => return Some(next.into()),
                ObsoleteKeySearch::Found(key) => key,
            };
            let next = self.root.compact_leaf(&found, &mut slice);
            self.root.remove_unneeded_levels();
            if slice.visits_left == 0 {
                // Return a cursor even if no keys are left, so that the caller pauses after every call that reaches the
                // limit.
                let after_found = [&found[..], &[0]].concat();
                return Some(next.unwrap_or(after_found).into());
            }
            // Without a next key, this was the last leaf, and the clean-up is complete.
            cursor = next?;
        }
    }

    /// Returns the revisions of the rows up to `last_revision` that a compaction at `compact_revision` makes obsolete,
    /// in ascending order. Skips sub-trees without obsolete rows.
    pub fn obsolete_revisions(&self, compact_revision: i64, last_revision: i64) -> Vec<Revision> {
        let mut found = Vec::new();
        self.root.obsolete_revisions(compact_revision, last_revision, &mut found);
        found.sort_unstable();
        found
    }

    /// Selects at most one row per key, and returns the revisions of these rows in ascending order. The hash at
    /// `revision` always covers these rows. It covers other rows only if they are above the compact revision. The
    /// function `Keep` of etcd's key index selects the same rows.
    ///
    /// A lifetime of a key lasts from its creation to its tombstone. For each key, this function selects the first
    /// lifetime that ended at `revision` or later. If there is none, it selects the current lifetime. It returns the
    /// newest row up to `revision` in this lifetime, unless this row is the tombstone.
    pub fn revisions_in_hash(&self, revision: i64) -> Vec<Revision> {
        let mut revisions = Vec::new();
        self.for_each(&mut |_, history| {
            if let Some(selected) = history.revision_in_hash(revision) {
                revisions.push(selected);
            }
        });
        revisions.sort_unstable();
        revisions
    }

    fn add_newest_row(
        &mut self,
        key: &[u8],
        rev: Revision,
        lease: i64,
        new_row: impl FnOnce(Option<Row>) -> Row,
    ) -> RowChange {
        assert!(rev.main >= self.root.sum.newest_revision, "changes must be in ascending order");
        self.add_row(key, lease, new_row)
    }

    fn add_row(&mut self, key: &[u8], lease: i64, new_row: impl FnOnce(Option<Row>) -> Row) -> RowChange {
        let (row_change, split) = self.root.add_row(key, lease, new_row);
        if let Some(split) = split {
            self.root.add_level(split);
        }
        row_change
    }
}

impl std::fmt::Debug for Index {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.root.sum.fmt(f)
    }
}

fn meta(row: Row) -> KeyMeta {
    KeyMeta {
        modified: row.revision,
        created: row.created,
        version: row.version,
        row_bytes: row.bytes,
        lease_bytes: row.lease_bytes,
        lease: 0,
    }
}

/// Converts a range of several keys to a span of the tree. Returns `None` if the range is empty.
fn span(range: KeyRange<'_>) -> Option<KeySpan<'_>> {
    if range.is_empty() {
        return None;
    }
    let end = if range.is_open_ended() { None } else { Some(range.end) };
    Some(KeySpan { start: Some(range.key), end })
}

/// Number of elements by which a full buffer of a node grows. The number is small to save memory, because each node can
/// have this many unused elements. A fresh copy of a node has no unused elements.
fn spare_elements() -> usize {
    actd_kit::limit!(8, in_tests: 2)
}

/// Like [`Vec::insert`], but a full vector grows only by [`spare_elements`] elements.
fn insert_with_small_growth<T>(items: &mut Vec<T>, i: usize, item: T) {
    if items.len() == items.capacity() {
        items.reserve_exact(spare_elements());
    }
    items.insert(i, item);
}
