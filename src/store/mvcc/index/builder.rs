//! Builds an index from keys in ascending order. This is several times as fast as adding each row to an index.

use std::{mem::take, ops::Range};

use super::{
    History, Index,
    keys::{KeyBuffer, whole_key},
    node::{Inner, Leaf, Node, SubTree, inner_children_max, leaf_key_bytes_max, leaf_keys_max, shortest_separator},
};

/// The builder puts this many keys into each leaf. It does not fill the leaves completely, so that the next puts do not
/// split most of them.
fn keys_per_leaf() -> usize {
    leaf_keys_max() - leaf_keys_max() / 8
}

/// A node with its lower bound, which separates it from the previous node. The first node has an empty bound.
type BoundedNode = (Vec<u8>, SubTree);

#[derive(Default)]
pub struct IndexBuilder {
    /// For each level, the finished nodes that have no parent yet. The leaves come first. Parents are created as early
    /// as possible, because long bounds need much less memory there.
    levels: Vec<Vec<BoundedNode>>,
    /// The lower bound of the leaf that is being filled.
    bound: Vec<u8>,
    /// The keys of the leaf that is being filled, as ranges of `key_bytes`.
    keys: Vec<Range<usize>>,
    key_bytes: Vec<u8>,
    histories: Vec<History>,
}

impl IndexBuilder {
    /// Adds a key. It must be greater than all keys that were added before.
    pub(crate) fn add_key(&mut self, key: &[u8], history: History) {
        if let Some(previous_range) = self.keys.last() {
            let previous = &self.key_bytes[previous_range.clone()];
            debug_assert!(previous < key, "keys must be in ascending order");
            let is_leaf_full =
                self.keys.len() == keys_per_leaf() || self.key_bytes.len() + key.len() > leaf_key_bytes_max();
            if is_leaf_full {
                let bound = shortest_separator(previous, key).to_vec();
                self.finish_leaf();
                self.bound = bound;
            }
        }
        let start = self.key_bytes.len();
        self.key_bytes.extend_from_slice(key);
        self.keys.push(start..self.key_bytes.len());
        self.histories.push(history);
    }

    fn finish_leaf(&mut self) {
        let keys = KeyBuffer::new(self.keys.iter().map(|range| whole_key(&self.key_bytes[range.clone()])));
        #[expect(clippy::drain_collect, reason = "the leaf gets a vector without spare capacity")]
        let histories = self.histories.drain(..).collect();
        let leaf = Leaf { keys, histories, leases: Default::default() };
        let bound = take(&mut self.bound);
        self.add_node(0, (bound, SubTree::new(Node::Leaf(leaf))));
        self.keys.clear();
        self.key_bytes.clear();
    }

    fn add_node(&mut self, level: usize, node: BoundedNode) {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        if self.levels[level].len() == inner_children_max() {
            self.finish_parent(level);
        }
        self.levels[level].push(node);
    }

    /// Moves the nodes of `level` into a new parent.
    fn finish_parent(&mut self, level: usize) {
        let (mut bounds, children): (Vec<_>, Vec<_>) = self.levels[level].drain(..).unzip();
        // A parent stores only the bounds between its children. The lower bound of its first child becomes the lower
        // bound of the parent itself.
        let first_bound = take(&mut bounds[0]);
        let bounds = KeyBuffer::new(bounds[1..].iter().map(|bound| whole_key(bound)));
        self.add_node(level + 1, (first_bound, SubTree::new(Node::Inner(Inner { bounds, children }))));
    }

    pub fn finish(mut self) -> Index {
        self.finish_leaf();
        let mut level = 0;
        while level + 1 < self.levels.len() || self.levels[level].len() > 1 {
            self.finish_parent(level);
            level += 1;
        }
        let (_, root) = self.levels[level].pop().expect("even an index without keys has a leaf");
        Index { root }
    }
}
