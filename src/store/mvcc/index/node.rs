//! Nodes of the key index. Leaves contain keys and their histories, inner nodes contain children.
//!
//! Clones of the index share nodes. [`Arc::make_mut`] copies a shared node before the first write to it. So the first
//! write after a clone copies the path from the root to one leaf. Later writes to this leaf change it in place. All
//! leaves have the same depth.
//!
//! A node that gets too large is split. Only the clean-up after compactions removes keys. It removes nodes that become
//! empty, and merges a node with a neighbour if both together fill at most three quarters of a node.

use std::sync::Arc;

use actd_kit::sim;

use super::{
    KeyMeta, Walk,
    keys::{KeyBuffer, SLOT_BYTES, common_prefix_len, whole_key},
    leases::LeafLeases,
    meta,
};
use crate::mvcc::{
    Revision,
    key_revisions::{History, ObsoleteRow, Row},
    view::Sizes,
};

/// Maximum number of keys in a leaf. The number is small, because a put copies the whole leaf if a view shares it. A
/// leaf has about 1.5 KiB on average.
pub(super) fn leaf_keys_max() -> usize {
    actd_kit::limit!(32, in_tests: 8)
}

/// Maximum total length of the keys in a leaf, unless the leaf has only one key. Limits the cost of copying a leaf with
/// long keys.
pub(super) fn leaf_key_bytes_max() -> usize {
    actd_kit::limit!(8 << 10, in_tests: 200)
}

/// Maximum number of children of an inner node. The number is small, because copying a node changes the reference count
/// of each child, and each of these changes is a cache miss.
pub(super) fn inner_children_max() -> usize {
    actd_kit::limit!(16, in_tests: 4)
}

/// Totals of a sub-tree or of a range of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Number of keys. Deleted keys count as long as they still have rows.
    pub keys: usize,
    /// Number of keys that are not deleted. The newest row of such a key is a put.
    pub live_keys: usize,
    /// Number of keys whose history is a list of rows. The others have one put, which is stored inline.
    pub listed_keys: usize,
    pub rows: usize,
    /// Total size of the rows.
    pub row_bytes: u64,
    /// Total size of the newest rows of the keys that are not deleted.
    pub live_row_bytes: u64,
    /// Total length of the keys.
    pub key_bytes: usize,
    /// Main revision of the newest change, or 0 if there are no keys.
    pub newest_revision: i64,
}

impl Summary {
    pub(super) fn of_key(key_bytes: usize, history: &History) -> Self {
        let newest = history.newest();
        Self {
            keys: 1,
            live_keys: usize::from(history.is_alive()),
            listed_keys: usize::from(history.is_list()),
            rows: history.row_count(),
            row_bytes: history.row_bytes(),
            live_row_bytes: newest.live_bytes(),
            key_bytes,
            newest_revision: newest.revision.main,
        }
    }

    /// Returns how much the rows add to the [size of the key space](Sizes).
    pub fn stored_bytes(&self) -> u64 {
        self.row_bytes + self.rows as u64 * Sizes::ROW_OVERHEAD
    }

    /// Returns the part of [`Self::stored_bytes`] that a compaction of all revisions would free.
    pub fn old_revision_bytes(&self) -> u64 {
        self.stored_bytes() - self.live_row_bytes - self.live_keys as u64 * Sizes::ROW_OVERHEAD
    }

    /// Returns the totals after a compaction of all revisions. The length of the remaining keys is an estimate.
    pub(crate) fn after_compaction(self) -> Self {
        let live_share = self.live_keys as f64 / self.keys.max(1) as f64;
        Self {
            keys: self.live_keys,
            listed_keys: 0,
            rows: self.live_keys,
            row_bytes: self.live_row_bytes,
            key_bytes: (self.key_bytes as f64 * live_share) as usize,
            ..self
        }
    }

    fn add(&mut self, other: &Summary) {
        self.keys += other.keys;
        self.live_keys += other.live_keys;
        self.listed_keys += other.listed_keys;
        self.rows += other.rows;
        self.row_bytes += other.row_bytes;
        self.live_row_bytes += other.live_row_bytes;
        self.key_bytes += other.key_bytes;
        self.newest_revision = self.newest_revision.max(other.newest_revision);
    }

    /// Updates the totals for a new row of a key with `key_bytes` bytes.
    #[inline]
    fn add_row(&mut self, key_bytes: usize, RowChange { before, after, has_begun_list }: &RowChange) {
        self.rows += 1;
        self.listed_keys += usize::from(*has_begun_list);
        self.row_bytes += u64::from(after.bytes);
        self.newest_revision = self.newest_revision.max(after.revision.main);
        if !after.tombstone {
            self.live_keys += 1;
            self.live_row_bytes += u64::from(after.bytes);
        }
        match before {
            None => {
                self.keys += 1;
                self.key_bytes += key_bytes;
            }
            // The replaced put stays until a compaction removes it, but it is no longer live.
            Some(before) if !before.tombstone => {
                self.live_keys -= 1;
                self.live_row_bytes -= u64::from(before.bytes);
            }
            Some(_) => {}
        }
    }

    /// Returns true if no key is deleted and every key has only one row. A compaction then finds no obsolete rows.
    fn has_only_current_rows(&self) -> bool {
        self.rows == self.live_keys
    }
}

#[derive(Clone)]
pub(super) struct SubTree {
    pub node: Arc<Node>,
    pub sum: Summary,
    /// The size of all key buffers in this sub-tree. It differs from the length of the keys, because a node stores a
    /// common prefix only once, and inner nodes repeat parts of keys.
    pub buffer_bytes: usize,
}

#[derive(Clone)]
pub(super) enum Node {
    Leaf(Leaf),
    Inner(Inner),
}

#[derive(Clone, Default)]
pub(super) struct Leaf {
    /// The keys of the leaf in ascending order.
    pub keys: KeyBuffer,
    pub histories: Vec<History>,
    pub leases: LeafLeases,
}

#[derive(Clone)]
pub(super) struct Inner {
    /// The keys that separate the children. Child `i` has the keys from `bounds[i - 1]` up to, but not including,
    /// `bounds[i]`. To save memory, a bound is not a complete key, but the shortest prefix that separates two children.
    pub bounds: KeyBuffer,
    pub children: Vec<SubTree>,
}

/// A range of keys within a sub-tree. It contains the key `start`, but not the key `end`. `None` means that the range
/// has no limit on this side.
#[derive(Clone, Copy)]
pub(super) struct KeySpan<'a> {
    pub start: Option<&'a [u8]>,
    pub end: Option<&'a [u8]>,
}

/// The right half of a node that was split. The left half stays in the old node.
pub(super) struct Split {
    /// Separates the keys of both halves, see [`Inner::bounds`].
    bound: Vec<u8>,
    right: SubTree,
}

/// The newest row of a key before and after a put or delete.
pub(super) struct RowChange {
    pub before: Option<Row>,
    pub after: Row,
    /// Whether the history of the key is a list now, and was none before.
    has_begun_list: bool,
}

/// The result of a search for obsolete rows.
pub(super) enum ObsoleteKeySearch {
    /// No obsolete rows were found.
    NotFound,
    /// The search has visited the maximum number of keys. The next search must start at this key.
    LimitReached(Vec<u8>),
    /// This key has obsolete rows.
    Found(Vec<u8>),
}

/// The parameters and the progress of one call of [`super::Index::remove_obsolete_rows`].
pub(super) struct CompactionSlice<'a> {
    pub compact_revision: i64,
    /// Number of keys that this call may still visit. Each removed row counts like a visited key.
    pub visits_left: usize,
    pub removed: &'a mut Vec<ObsoleteRow>,
}

impl Default for SubTree {
    fn default() -> Self {
        Self::new(Node::Leaf(Leaf::default()))
    }
}

impl SubTree {
    pub(crate) fn new(node: Node) -> Self {
        Self { sum: node.summary(), buffer_bytes: node.buffer_bytes(), node: Arc::new(node) }
    }

    pub(crate) fn find(&self, key: &[u8]) -> Option<&History> {
        let (leaf, i) = self.find_position(key)?;
        Some(&leaf.histories[i])
    }

    pub(crate) fn find_position(&self, key: &[u8]) -> Option<(&Leaf, usize)> {
        let mut node = &*self.node;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    let i = leaf.keys.search(key).ok()?;
                    return Some((leaf, i));
                }
                Node::Inner(inner) => node = &inner.children[inner.child_position(key)].node,
            }
        }
    }

    pub(crate) fn count(&self, span: KeySpan<'_>, revision: i64) -> usize {
        // The totals describe the newest state of all keys. They also hold at `revision` if nothing has changed since.
        if span.is_unbounded() && self.sum.newest_revision <= revision {
            return self.sum.live_keys;
        }
        match &*self.node {
            Node::Leaf(leaf) => {
                let histories = &leaf.histories[leaf.positions(span)];
                histories.iter().filter(|history| history.put_at(revision).is_some()).count()
            }
            Node::Inner(inner) => inner.children_in(span).map(|(child, span)| child.count(span, revision)).sum(),
        }
    }

    pub(crate) fn summary(&self, span: KeySpan<'_>) -> Summary {
        if span.is_unbounded() {
            return self.sum;
        }
        let mut sum = Summary::default();
        match &*self.node {
            Node::Leaf(leaf) => {
                for i in leaf.positions(span) {
                    sum.add(&leaf.summary_at(i));
                }
            }
            Node::Inner(inner) => {
                for (child, span) in inner.children_in(span) {
                    sum.add(&child.summary(span));
                }
            }
        }
        sum
    }

    pub(crate) fn first_key(&self, span: KeySpan<'_>) -> Option<Vec<u8>> {
        match &*self.node {
            Node::Leaf(leaf) => leaf.positions(span).next().map(|i| leaf.keys.get(i)),
            Node::Inner(inner) => inner.children_in(span).find_map(|(child, span)| child.first_key(span)),
        }
    }

    pub(crate) fn last_key(&self, span: KeySpan<'_>) -> Option<Vec<u8>> {
        match &*self.node {
            Node::Leaf(leaf) => leaf.positions(span).next_back().map(|i| leaf.keys.get(i)),
            Node::Inner(inner) => inner.children_in(span).rev().find_map(|(child, span)| child.last_key(span)),
        }
    }

    /// See [`super::Index::key_at_byte`]. `position` counts from the first byte of this sub-tree.
    pub(crate) fn key_at_byte(&self, mut position: u64) -> Option<Vec<u8>> {
        match &*self.node {
            Node::Leaf(leaf) => {
                for i in 0..leaf.keys.len() {
                    let bytes = leaf.summary_at(i).stored_bytes();
                    if position < bytes {
                        return Some(leaf.keys.get(i));
                    }
                    position -= bytes;
                }
            }
            Node::Inner(inner) => {
                for child in &inner.children {
                    let bytes = child.sum.stored_bytes();
                    if position < bytes {
                        return child.key_at_byte(position);
                    }
                    position -= bytes;
                }
            }
        }
        None
    }

    /// See [`super::Index::walk`]. Returns false if `visit` has stopped the search. `buffer` holds the current key.
    pub(crate) fn walk(
        &self,
        span: KeySpan<'_>,
        walk: &Walk,
        buffer: &mut Vec<u8>,
        visit: &mut dyn FnMut(&[u8], KeyMeta) -> bool,
    ) -> bool {
        let are_all_keys_deleted = self.sum.live_keys == 0 && self.sum.newest_revision <= walk.revision;
        let are_all_keys_too_old = self.sum.newest_revision < walk.modified_min.get();
        if are_all_keys_deleted || are_all_keys_too_old {
            return true;
        }
        match &*self.node {
            Node::Leaf(leaf) => {
                let positions = leaf.positions(span);
                let visit_if_exists = |i, key: &[u8]| match leaf.meta_at(i, walk.revision) {
                    Some(meta) => visit(key, meta),
                    None => true,
                };
                if walk.is_backwards {
                    leaf.keys.visit(positions.rev(), buffer, visit_if_exists)
                } else {
                    leaf.keys.visit(positions, buffer, visit_if_exists)
                }
            }
            Node::Inner(inner) => {
                let mut children = inner.children_in(span);
                loop {
                    let next = if walk.is_backwards { children.next_back() } else { children.next() };
                    let Some((child, span)) = next else { return true };
                    let wants_more = child.walk(span, walk, buffer, visit);
                    if !wants_more {
                        return false;
                    }
                }
            }
        }
    }

    /// See [`super::Index::visit_changes`].
    pub(crate) fn visit_changes(
        &self,
        span: KeySpan<'_>,
        first_revision: i64,
        buffer: &mut Vec<u8>,
        visit: &mut dyn FnMut(&[u8], Row) -> bool,
    ) {
        if self.sum.newest_revision < first_revision {
            return;
        }
        match &*self.node {
            Node::Leaf(leaf) => {
                sim::count_branch("a leaf of the key index was searched for changes");
                let has_changed = |&i: &usize| leaf.histories[i].newest().revision.main >= first_revision;
                let changed_positions = leaf.positions(span).filter(has_changed);
                leaf.keys.visit(changed_positions, buffer, |i, key| {
                    leaf.histories[i].visit_from(first_revision, |row| visit(key, row));
                    true
                });
            }
            Node::Inner(inner) => {
                for (child, span) in inner.children_in(span) {
                    child.visit_changes(span, first_revision, buffer, visit);
                }
            }
        }
    }

    pub(crate) fn set_lease(&mut self, key: &[u8], lease: i64) {
        match Arc::make_mut(&mut self.node) {
            Node::Leaf(leaf) => {
                if let Ok(i) = leaf.keys.search(key) {
                    leaf.leases.set(i, lease);
                }
            }
            Node::Inner(inner) => {
                let i = inner.child_position(key);
                inner.children[i].set_lease(key, lease);
            }
        }
    }

    pub(crate) fn for_each(&self, buffer: &mut Vec<u8>, visit: &mut dyn FnMut(&[u8], &History)) {
        match &*self.node {
            Node::Leaf(leaf) => {
                leaf.keys.visit(0..leaf.keys.len(), buffer, |i, key| {
                    visit(key, &leaf.histories[i]);
                    true
                });
            }
            Node::Inner(inner) => {
                for child in &inner.children {
                    child.for_each(buffer, visit);
                }
            }
        }
    }

    /// Adds a row to `key`. The function `new_row` creates the new row from the newest row of the key.
    pub(crate) fn add_row(
        &mut self,
        key: &[u8],
        lease: i64,
        new_row: impl FnOnce(Option<Row>) -> Row,
    ) -> (RowChange, Option<Split>) {
        let node = Arc::make_mut(&mut self.node);
        let (row_change, split) = match node {
            Node::Leaf(leaf) => leaf.add_row(key, lease, new_row),
            Node::Inner(inner) => inner.add_row(key, lease, new_row),
        };
        if split.is_some() {
            // Some keys have moved to the right half, so the totals must be computed again.
            self.sum = node.summary();
        } else {
            self.sum.add_row(key.len(), &row_change);
        }
        if row_change.before.is_none() {
            self.buffer_bytes = node.buffer_bytes();
        }
        (row_change, split)
    }

    /// Adds a new root above the old one, which was split into two nodes.
    pub(crate) fn add_level(&mut self, split: Split) {
        let bounds = KeyBuffer::new([whole_key(&split.bound)].into_iter());
        let children = vec![std::mem::take(self), split.right];
        *self = Self::new(Node::Inner(Inner { bounds, children }));
    }

    /// Removes inner nodes at the top that have only one child. Such nodes remain when keys are removed.
    pub(crate) fn remove_unneeded_levels(&mut self) {
        if self.sum.keys == 0 {
            *self = Self::default();
        }
        while let Node::Inner(inner) = &*self.node
            && let [only] = &inner.children[..]
        {
            *self = only.clone();
        }
    }

    /// Adds to `found` the revisions of the rows up to `last_revision` that a compaction at `compact_revision` makes
    /// obsolete.
    pub(crate) fn obsolete_revisions(&self, compact_revision: i64, last_revision: i64, found: &mut Vec<Revision>) {
        if self.sum.has_only_current_rows() {
            return;
        }
        match &*self.node {
            Node::Leaf(leaf) => {
                for history in &leaf.histories {
                    let revisions = history.obsolete_revisions(compact_revision);
                    found.extend(revisions.filter(|revision| revision.main <= last_revision));
                }
            }
            Node::Inner(inner) => {
                for child in &inner.children {
                    child.obsolete_revisions(compact_revision, last_revision, found);
                }
            }
        }
    }

    /// Searches for a key with obsolete rows, starting at the key `start`. Visits at most `visits_left` keys.
    pub(crate) fn find_obsolete_key(
        &self,
        start: Option<&[u8]>,
        compact_revision: i64,
        visits_left: &mut usize,
    ) -> ObsoleteKeySearch {
        if self.sum.has_only_current_rows() {
            return ObsoleteKeySearch::NotFound;
        }
        let span = KeySpan { start, end: None };
        match &*self.node {
            Node::Leaf(leaf) => {
                for i in leaf.positions(span) {
                    if *visits_left == 0 {
                        return ObsoleteKeySearch::LimitReached(leaf.keys.get(i));
                    }
                    *visits_left -= 1;
                    if leaf.histories[i].has_obsolete_rows(compact_revision) {
                        return ObsoleteKeySearch::Found(leaf.keys.get(i));
                    }
                }
                ObsoleteKeySearch::NotFound
            }
            Node::Inner(inner) => {
                for (child, span) in inner.children_in(span) {
                    match child.find_obsolete_key(span.start, compact_revision, visits_left) {
                        ObsoleteKeySearch::NotFound => {}
                        result => return result,
                    }
                }
                ObsoleteKeySearch::NotFound
            }
        }
    }

    /// Removes obsolete rows from the keys of one leaf, starting at `key`, until the limit of `slice` is reached.
    /// Returns the next key to visit, or `None` if this was the last leaf of the sub-tree.
    pub(crate) fn compact_leaf(&mut self, key: &[u8], slice: &mut CompactionSlice<'_>) -> Option<Vec<u8>> {
        let node = Arc::make_mut(&mut self.node);
        let next = match node {
            Node::Leaf(leaf) => leaf.compact(key, slice),
            Node::Inner(inner) => {
                let i = inner.child_position(key);
                let mut next = inner.children[i].compact_leaf(key, slice);
                // If child `i` has no keys left to visit, continue at the lower bound of the next child. Read that
                // bound now, because the merge below may remove it.
                if next.is_none() && i < inner.bounds.len() {
                    next = Some(inner.bounds.get(i));
                }
                inner.merge_after_removal(i);
                next
            }
        };
        self.sum = node.summary();
        self.buffer_bytes = node.buffer_bytes();
        next
    }
}

impl Node {
    pub(crate) fn summary(&self) -> Summary {
        let mut sum = Summary::default();
        match self {
            Node::Leaf(leaf) => {
                for i in 0..leaf.keys.len() {
                    sum.add(&leaf.summary_at(i));
                }
            }
            Node::Inner(inner) => {
                for child in &inner.children {
                    sum.add(&child.sum);
                }
            }
        }
        sum
    }

    pub(crate) fn buffer_bytes(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.keys.stored_bytes(),
            Node::Inner(inner) => {
                let children_bytes: usize = inner.children.iter().map(|child| child.buffer_bytes).sum();
                inner.bounds.stored_bytes() + children_bytes
            }
        }
    }
}

impl Leaf {
    /// Returns the state of the key at position `i`, or `None` if it did not exist at `revision`.
    pub(super) fn meta_at(&self, i: usize, revision: i64) -> Option<KeyMeta> {
        let newest = self.histories[i].newest();
        if newest.revision.main > revision {
            // An older row is needed. Its lease stays unknown, because the leaf stores only the lease of the newest
            // row.
            return self.histories[i].put_at(revision).map(meta);
        }
        if newest.tombstone {
            return None;
        }
        let lease = if newest.lease_bytes > 0 { self.leases.get(i) } else { 0 };
        Some(KeyMeta { lease, ..meta(newest) })
    }

    fn summary_at(&self, i: usize) -> Summary {
        Summary::of_key(self.keys.key_len(i), &self.histories[i])
    }

    /// Positions of the keys in `span`.
    fn positions(&self, span: KeySpan<'_>) -> std::ops::Range<usize> {
        let start = match span.start {
            Some(key) => self.keys.count_below(key),
            None => 0,
        };
        let end = match span.end {
            Some(key) => self.keys.count_below(key),
            None => self.keys.len(),
        };
        start..end.max(start)
    }

    fn add_row(
        &mut self,
        key: &[u8],
        lease: i64,
        new_row: impl FnOnce(Option<Row>) -> Row,
    ) -> (RowChange, Option<Split>) {
        match self.keys.search(key) {
            Ok(i) => {
                let before = Some(self.histories[i].newest());
                let after = new_row(before);
                let has_begun_list = !self.histories[i].is_list();
                self.histories[i].push(after);
                self.leases.set(i, lease);
                (RowChange { before, after, has_begun_list }, None)
            }
            Err(i) => {
                let after = new_row(None);
                self.keys.insert(i, key);
                self.leases.insert(i, lease);
                let history = History::new(after);
                let has_begun_list = history.is_list();
                super::insert_with_small_growth(&mut self.histories, i, history);
                debug_assert_eq!(self.histories.len(), self.keys.len(), "each key must have a history");
                let split = self.split_if_full(i);
                (RowChange { before: None, after, has_begun_list }, split)
            }
        }
    }

    /// Splits the leaf if it is too large. `new_key_position` is the position of the key that was just inserted. If
    /// this is the last position, the caller probably inserts keys in ascending order. Then only a few keys move to the
    /// new leaf, so that it has room for the next keys.
    fn split_if_full(&mut self, new_key_position: usize) -> Option<Split> {
        let len = self.keys.len();
        let has_too_many_bytes = self.keys.byte_len() > leaf_key_bytes_max() && len != 1;
        if len <= leaf_keys_max() && !has_too_many_bytes {
            return None;
        }

        // Split by size in memory, not by number of keys, because a few long keys may have made the leaf too large.
        let weight = |i| size_of::<History>() + SLOT_BYTES + self.keys.key_len(i);
        let total: usize = (0..len).map(weight).sum();
        let left_weight_min = if new_key_position == len - 1 { total / 8 * 7 } else { total / 2 };
        let mut left_len = 0;
        let mut left_weight = 0;
        while left_weight < left_weight_min {
            left_weight += weight(left_len);
            left_len += 1;
        }
        // Neither half may be empty.
        let left_len = left_len.clamp(1, len - 1);

        let last_left_key = self.keys.get(left_len - 1);
        let first_right_key = self.keys.get(left_len);
        let bound = shortest_separator(&last_left_key, &first_right_key).to_vec();
        let histories = self.histories.split_off(left_len);
        self.histories.shrink_to_fit();
        let keys = self.keys.split_off(left_len);
        let leases = self.leases.select(left_len..len);
        self.leases = self.leases.select(0..left_len);
        let right = Leaf { keys, histories, leases };
        Some(Split { bound, right: SubTree::new(Node::Leaf(right)) })
    }

    /// Does the work of [`SubTree::compact_leaf`] for this leaf.
    fn compact(&mut self, key: &[u8], slice: &mut CompactionSlice<'_>) -> Option<Vec<u8>> {
        let first = self.keys.count_below(key);
        let mut next = None;
        let mut keys_without_rows = Vec::new();
        for i in first..self.keys.len() {
            // `SubTree::find_obsolete_key` has already counted the first key. This key is compacted even if no visits
            // are left, so that each call makes progress.
            if i > first {
                if slice.visits_left == 0 {
                    next = Some(self.keys.get(i));
                    break;
                }
                slice.visits_left -= 1;
            }
            let history = &mut self.histories[i];
            if !history.has_obsolete_rows(slice.compact_revision) {
                continue;
            }
            let removed_before = slice.removed.len();
            let has_rows_left = history.compact(slice.compact_revision, slice.removed);
            if !has_rows_left {
                keys_without_rows.push(i);
            }
            let removed_count = slice.removed.len() - removed_before;
            slice.visits_left = slice.visits_left.saturating_sub(removed_count);
        }
        self.remove_keys(&keys_without_rows);
        next
    }

    /// Removes the keys at `positions`, which must be in ascending order.
    fn remove_keys(&mut self, positions: &[usize]) {
        if positions.is_empty() {
            return;
        }
        let rest: Vec<usize> = (0..self.keys.len()).filter(|i| positions.binary_search(i).is_err()).collect();
        self.histories = rest.iter().map(|&i| self.histories[i].clone()).collect();
        self.leases = self.leases.select(rest.iter().copied());
        self.keys = KeyBuffer::new(rest.iter().map(|&i| self.keys.parts(i)));
    }
}

impl Inner {
    /// Returns the position of the child that has `key`, or that would get it.
    fn child_position(&self, key: &[u8]) -> usize {
        self.bounds.count_at_or_below(key)
    }

    /// Returns the children that overlap with `span`, each with its part of the span.
    fn children_in<'a>(&'a self, span: KeySpan<'a>) -> impl DoubleEndedIterator<Item = (&'a SubTree, KeySpan<'a>)> {
        let first = match span.start {
            Some(key) => self.child_position(key),
            None => 0,
        };
        let last = match span.end {
            // The span does not contain its end, so it does not overlap with a child that starts exactly there.
            Some(key) => self.bounds.count_below(key),
            None => self.bounds.len(),
        };
        (first..last + 1).map(move |i| {
            // The children between `first` and `last` lie completely inside the span. They get an unbounded span, so
            // that callers can use their totals without visiting their keys.
            let start = if i == first { span.start } else { None };
            let end = if i == last { span.end } else { None };
            (&self.children[i], KeySpan { start, end })
        })
    }

    fn add_row(
        &mut self,
        key: &[u8],
        lease: i64,
        new_row: impl FnOnce(Option<Row>) -> Row,
    ) -> (RowChange, Option<Split>) {
        let i = self.child_position(key);
        let (row_change, split) = self.children[i].add_row(key, lease, new_row);
        let Some(Split { bound, right }) = split else { return (row_change, None) };
        self.bounds.insert(i, &bound);
        super::insert_with_small_growth(&mut self.children, i + 1, right);
        debug_assert_eq!(self.bounds.len() + 1, self.children.len(), "a bound must separate each two children");
        let split = self.split_if_full(i + 1);
        (row_change, split)
    }

    /// Splits the node if it has too many children. `new_child_position` is the position of the child that was just
    /// inserted. If this is the last position, the next children will probably be added after it. Then only a few
    /// children move to the new node, so that it has room for the next ones.
    fn split_if_full(&mut self, new_child_position: usize) -> Option<Split> {
        let len = self.children.len();
        if len <= inner_children_max() {
            return None;
        }
        let left_len = if new_child_position == len - 1 { len - 2 } else { len / 2 };
        let children = self.children.split_off(left_len);
        self.children.shrink_to_fit();
        let bounds = self.bounds.split_off(left_len);
        // The bound between the two halves moves up into the parent.
        let bound = self.bounds.get(left_len - 1);
        self.bounds.remove(left_len - 1);
        Some(Split { bound, right: SubTree::new(Node::Inner(Inner { bounds, children })) })
    }

    /// Must be called after child `i` has lost keys. Removes the child if it is empty, or merges it with a neighbour if
    /// both are small.
    fn merge_after_removal(&mut self, i: usize) {
        if self.children[i].sum.keys == 0 {
            self.children.remove(i);
            // Remove one bound, so that the left neighbour takes over the key range of the removed child. If the first
            // child was removed, its right neighbour takes over.
            if self.bounds.len() > 0 {
                self.bounds.remove(i.saturating_sub(1));
            }
        } else if i + 1 < self.children.len() && self.fits_with_next(i) {
            self.merge_with_next(i);
        } else if i > 0 && self.fits_with_next(i - 1) {
            self.merge_with_next(i - 1);
        }
    }

    /// Returns whether child `i` and the next child together fill at most three quarters of a node.
    fn fits_with_next(&self, i: usize) -> bool {
        match (&*self.children[i].node, &*self.children[i + 1].node) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                left.keys.len() + right.keys.len() <= leaf_keys_max() / 4 * 3
                    && left.keys.byte_len() + right.keys.byte_len() <= leaf_key_bytes_max() / 4 * 3
            }
            (Node::Inner(left), Node::Inner(right)) => {
                left.children.len() + right.children.len() <= inner_children_max() / 4 * 3
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }

    /// Merges child `i` with the next child.
    fn merge_with_next(&mut self, i: usize) {
        let right = self.children.remove(i + 1);
        let bound = self.bounds.get(i);
        self.bounds.remove(i);
        let left = &mut self.children[i];
        match (Arc::make_mut(&mut left.node), &*right.node) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                left.keys = KeyBuffer::new(left.keys.iter().chain(right.keys.iter()));
                let left_len = left.histories.len();
                for position in 0..right.keys.len() {
                    left.leases.set(left_len + position, right.leases.get(position));
                }
                left.histories.extend_from_slice(&right.histories);
            }
            (Node::Inner(left), Node::Inner(right)) => {
                // The bound between the two nodes moves down, between their children.
                let bounds = left.bounds.iter().chain([whole_key(&bound)]).chain(right.bounds.iter());
                left.bounds = KeyBuffer::new(bounds);
                left.children.extend_from_slice(&right.children);
            }
            _ => unreachable!("all leaves have the same depth"),
        }
        left.sum.add(&right.sum);
        left.buffer_bytes = left.node.buffer_bytes();
    }
}

impl KeySpan<'_> {
    fn is_unbounded(&self) -> bool {
        self.start.is_none() && self.end.is_none()
    }
}

/// Returns the shortest prefix of `right` that is greater than `left`.
pub(super) fn shortest_separator<'a>(left: &[u8], right: &'a [u8]) -> &'a [u8] {
    &right[..common_prefix_len(left, right) + 1]
}
