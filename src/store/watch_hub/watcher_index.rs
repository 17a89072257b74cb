//! Finds the watchers whose key or range contains a given key.
//!
//! Watchers of single keys are in a hash map. Watchers of ranges are in a treap: a binary search tree ordered by range,
//! which random priorities keep balanced. Each node also has the greatest end of the ranges in its sub-tree. With
//! n ranges, finding the k of them that contain a key takes about k · log n steps. Adding or removing a range takes
//! log n steps. Watchers of the same key or range share an entry. The hash map is never iterated, because its order is
//! random, and the order of responses must not depend on it.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use slab::Slab;

use super::watcher::{SharedRange, Slot};

#[derive(Debug, Default)]
pub(super) struct WatcherIndex {
    single_keys: HashMap<Arc<[u8]>, Slots>,
    ranges: RangeTree,
}

impl WatcherIndex {
    /// Adds a watcher. Returns `range`, which now shares its bytes with other watchers of the same range.
    pub(crate) fn insert(&mut self, range: SharedRange, slot: Slot) -> SharedRange {
        if !range.as_range().is_single() {
            return self.ranges.insert(range, slot);
        }
        match self.single_keys.get_key_value(&range.key) {
            Some((key, _)) => {
                let key = key.clone();
                self.single_keys.get_mut(&key).expect("the key was just found").insert(slot);
                SharedRange { key, ..range }
            }
            None => {
                self.single_keys.insert(range.key.clone(), Slots::One(slot));
                range
            }
        }
    }

    pub(crate) fn remove(&mut self, range: &SharedRange, slot: Slot) {
        if !range.as_range().is_single() {
            return self.ranges.remove(range, slot);
        }
        let slots = self.single_keys.get_mut(&range.key).expect("an indexed watcher's key is in the map");
        let was_last = slots.remove(slot);
        if was_last {
            self.single_keys.remove(&range.key);
        }
    }

    /// Calls `visit` for each watcher whose range contains `key`.
    pub(crate) fn for_each_watcher(&self, key: &[u8], mut visit: impl FnMut(Slot)) {
        if let Some(slots) = self.single_keys.get(key) {
            slots.for_each_watcher(&mut visit);
        }
        self.ranges.for_each_watcher(self.ranges.root, key, &mut visit);
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.single_keys.is_empty() && self.ranges.root == NONE
    }
}

/// The watchers of one key or range. Most keys have only one.
#[derive(Debug)]
enum Slots {
    One(Slot),
    // Boxed to keep the enum small, because nearly all keys have one watcher.
    #[allow(clippy::box_collection)]
    Many(Box<BTreeSet<Slot>>),
}

impl Slots {
    fn insert(&mut self, slot: Slot) {
        match self {
            Slots::One(first) => *self = Slots::Many(Box::new(BTreeSet::from([*first, slot]))),
            Slots::Many(slots) => _ = slots.insert(slot),
        }
    }

    /// Removes a watcher. Returns true if no other watcher is left.
    fn remove(&mut self, slot: Slot) -> bool {
        match self {
            Slots::One(only) => {
                assert_eq!(*only, slot, "the index must contain the watcher");
                true
            }
            Slots::Many(slots) => {
                let was_present = slots.remove(&slot);
                assert!(was_present, "the index must contain the watcher");
                slots.is_empty()
            }
        }
    }

    fn for_each_watcher(&self, visit: &mut impl FnMut(Slot)) {
        match self {
            Slots::One(slot) => visit(*slot),
            Slots::Many(slots) => slots.iter().copied().for_each(visit),
        }
    }
}

/// Marks a missing child or an empty tree.
const NONE: Slot = Slot::MAX;

#[derive(Debug)]
struct Node {
    range: SharedRange,
    /// The greatest end of all ranges in this sub-tree. The end `"\0"` means that a range has no upper bound, so it is
    /// the greatest.
    max_end: Arc<[u8]>,
    /// No child has a higher priority. Priorities are pseudo-random, which keeps the depth at about 2 · log n.
    priority: u64,
    left: Slot,
    right: Slot,
    slots: Slots,
}

#[derive(Debug)]
struct RangeTree {
    nodes: Slab<Node>,
    root: Slot,
    /// Number of inserted nodes so far. The priority of each node is computed from this number.
    insertions: u64,
}

impl Default for RangeTree {
    fn default() -> Self {
        Self { nodes: Slab::default(), root: NONE, insertions: 0 }
    }
}

impl RangeTree {
    /// Calls `visit` for each watcher in the sub-tree `root` whose range contains `key`.
    fn for_each_watcher(&self, root: Slot, key: &[u8], visit: &mut impl FnMut(Slot)) {
        if root == NONE {
            return;
        }
        let node = &self.nodes[root];
        // All ranges of this sub-tree end at or before the key.
        if !ends_after(&node.max_end, key) {
            return;
        }
        self.for_each_watcher(node.left, key, visit);
        // This range starts after the key, and so do all ranges to its right.
        if *node.range.key > *key {
            return;
        }
        if ends_after(&node.range.end, key) {
            node.slots.for_each_watcher(visit);
        }
        self.for_each_watcher(node.right, key, visit);
    }

    fn find_node(&self, range: &SharedRange) -> Slot {
        let mut node_slot = self.root;
        while node_slot != NONE {
            let node = &self.nodes[node_slot];
            node_slot = match range.cmp(&node.range) {
                std::cmp::Ordering::Less => node.left,
                std::cmp::Ordering::Greater => node.right,
                std::cmp::Ordering::Equal => return node_slot,
            };
        }
        NONE
    }

    fn insert(&mut self, range: SharedRange, slot: Slot) -> SharedRange {
        let found = self.find_node(&range);
        if found != NONE {
            let node = &mut self.nodes[found];
            node.slots.insert(slot);
            return node.range.clone();
        }
        self.insertions += 1;
        let node = Node {
            max_end: range.end.clone(),
            priority: super::core::splitmix64(self.insertions),
            left: NONE,
            right: NONE,
            slots: Slots::One(slot),
            range: range.clone(),
        };
        let node_slot = self.nodes.insert(node);
        let (less, greater) = self.split(self.root, &range);
        let left = self.merge(less, node_slot);
        self.root = self.merge(left, greater);
        range
    }

    fn remove(&mut self, range: &SharedRange, slot: Slot) {
        let node_slot = self.find_node(range);
        assert_ne!(node_slot, NONE, "the index must contain the range of the watcher");
        let was_last = self.nodes[node_slot].slots.remove(slot);
        if was_last {
            self.root = self.unlink(self.root, range);
            self.nodes.remove(node_slot);
        }
    }

    /// Removes the node of `range` from the sub-tree `root`. Returns the new root.
    fn unlink(&mut self, root: Slot, range: &SharedRange) -> Slot {
        let Node { left, right, .. } = self.nodes[root];
        match range.cmp(&self.nodes[root].range) {
            std::cmp::Ordering::Equal => return self.merge(left, right),
            std::cmp::Ordering::Less => self.nodes[root].left = self.unlink(left, range),
            std::cmp::Ordering::Greater => self.nodes[root].right = self.unlink(right, range),
        }
        self.update_max_end(root);
        root
    }

    /// Splits the sub-tree `root` into the ranges less than `range` and the others. Returns the roots of both parts.
    fn split(&mut self, root: Slot, range: &SharedRange) -> (Slot, Slot) {
        if root == NONE {
            return (NONE, NONE);
        }
        if self.nodes[root].range < *range {
            let (less, greater) = self.split(self.nodes[root].right, range);
            self.nodes[root].right = less;
            self.update_max_end(root);
            (root, greater)
        } else {
            let (less, greater) = self.split(self.nodes[root].left, range);
            self.nodes[root].left = greater;
            self.update_max_end(root);
            (less, root)
        }
    }

    /// Merges the sub-trees `a` and `b`. All ranges of `a` must be less than those of `b`. Returns the new root.
    fn merge(&mut self, a: Slot, b: Slot) -> Slot {
        if a == NONE {
            return b;
        }
        if b == NONE {
            return a;
        }
        if self.nodes[a].priority >= self.nodes[b].priority {
            let right = self.merge(self.nodes[a].right, b);
            self.nodes[a].right = right;
            self.update_max_end(a);
            a
        } else {
            let left = self.merge(a, self.nodes[b].left);
            self.nodes[b].left = left;
            self.update_max_end(b);
            b
        }
    }

    /// Computes the `max_end` of a node from its range and its children.
    fn update_max_end(&mut self, node_slot: Slot) {
        let node = &self.nodes[node_slot];
        let mut max_end = &node.range.end;
        for child in [node.left, node.right] {
            if child != NONE && is_greater_end(&self.nodes[child].max_end, max_end) {
                max_end = &self.nodes[child].max_end;
            }
        }
        let max_end = max_end.clone();
        self.nodes[node_slot].max_end = max_end;
    }
}

fn is_unbounded(end: &[u8]) -> bool {
    end == [0]
}

/// Whether a range with the upper bound `end` contains `key`. Assumes that the range starts at or before `key`.
fn ends_after(end: &[u8], key: &[u8]) -> bool {
    is_unbounded(end) || key < end
}

fn is_greater_end(end: &[u8], other: &[u8]) -> bool {
    !is_unbounded(other) && (is_unbounded(end) || end > other)
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;
    use crate::mvcc::KeyRange;

    fn find_watchers(index: &WatcherIndex, key: &[u8]) -> Vec<Slot> {
        let mut slots = Vec::new();
        index.for_each_watcher(key, |slot| slots.push(slot));
        slots.sort_unstable();
        slots
    }

    #[test]
    fn index_finds_the_same_watchers_as_a_scan() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut index = WatcherIndex::default();
        let mut watchers: Vec<(SharedRange, Slot)> = Vec::new();
        for step in 0..6000 {
            if watchers.is_empty() || rng.random_bool(0.55) {
                let key = [rng.random_range(b'a'..=b'f'), rng.random_range(b'a'..=b'z')];
                let key = &key[..rng.random_range(1..=2)];
                let end: &[u8] = match rng.random_range(0..4) {
                    0 => &[],
                    1 => &[0],
                    _ => &[rng.random_range(b'a'..=b'g'), rng.random_range(b'a'..=b'z')],
                };
                let range = SharedRange::new(KeyRange::new(key, end));
                if range.as_range().is_empty() {
                    continue;
                }
                watchers.push((index.insert(range, step), step));
            } else {
                let (range, slot) = watchers.swap_remove(rng.random_range(0..watchers.len()));
                index.remove(&range, slot);
            }
            let key = [rng.random_range(b'`'..=b'g'), rng.random_range(b'a'..=b'z')];
            let key = &key[..rng.random_range(1..=2)];
            let mut expected: Vec<_> =
                watchers.iter().filter(|(range, _)| range.as_range().contains(key)).map(|(_, slot)| *slot).collect();
            expected.sort_unstable();
            assert_eq!(find_watchers(&index, key), expected, "step {step} key {key:?}");
        }
        for (range, slot) in watchers {
            index.remove(&range, slot);
        }
        assert!(index.is_empty());
    }

    #[test]
    fn tree_of_ten_thousand_ranges_is_shallow() {
        let mut tree = RangeTree::default();
        for n in 0..10_000 {
            let key = format!("k{n:05}");
            tree.insert(SharedRange::new(KeyRange::new(key.as_bytes(), &[0xff])), n);
        }
        fn depth(tree: &RangeTree, root: Slot) -> usize {
            if root == NONE {
                return 0;
            }
            1 + depth(tree, tree.nodes[root].left).max(depth(tree, tree.nodes[root].right))
        }
        assert!(depth(&tree, tree.root) < 60, "{}", depth(&tree, tree.root));
    }
}
