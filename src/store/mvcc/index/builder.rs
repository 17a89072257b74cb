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

#[derive(Default)]
pub struct IndexBuilder {
    /// The finished leaves, each with its lower bound, which separates it from the previous leaf. The first leaf has an
    /// empty bound.
    leaves: Vec<(Vec<u8>, SubTree)>,
    /// The lower bound of the leaf that is being filled. It becomes part of `leaves` when this leaf is finished.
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
        self.leaves.push((take(&mut self.bound), SubTree::new(Node::Leaf(leaf))));
        self.keys.clear();
        self.key_bytes.clear();
    }

    pub fn finish(mut self) -> Index {
        self.finish_leaf();
        let mut nodes = self.leaves;
        while nodes.len() > 1 {
            nodes = add_parents(nodes);
        }
        let (_, root) = nodes.pop().expect("even an index without keys has a leaf");
        Index { root }
    }
}

/// Creates one level of inner nodes above `nodes`. As in [`IndexBuilder::leaves`], each node comes with its lower
/// bound, which separates it from the previous node.
fn add_parents(nodes: Vec<(Vec<u8>, SubTree)>) -> Vec<(Vec<u8>, SubTree)> {
    let mut parents = Vec::new();
    let mut nodes = nodes.into_iter();
    loop {
        let siblings = nodes.by_ref().take(inner_children_max());
        let (mut bounds, children): (Vec<_>, Vec<_>) = siblings.unzip();
        if children.is_empty() {
            return parents;
        }
        // A parent stores only the bounds between its children. The lower bound of its first child becomes the lower
        // bound of the parent itself.
        let first_bound = take(&mut bounds[0]);
        let bounds = KeyBuffer::new(bounds[1..].iter().map(|bound| whole_key(bound)));
        parents.push((first_bound, SubTree::new(Node::Inner(Inner { bounds, children }))));
    }
}
