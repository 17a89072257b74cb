//! Builds an index from keys in ascending order. This is several times as fast as adding each row to an index.

use std::{mem::take, ops::Range};

use super::{
    History, Index,
    keys::KeyBuffer,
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
        if let Some(previous) = self.keys.last().map(|range| &self.key_bytes[range.clone()]) {
            debug_assert!(previous < key, "keys must be in ascending order");
            if self.keys.len() == keys_per_leaf() || self.key_bytes.len() + key.len() > leaf_key_bytes_max() {
                let bound = shortest_separator(previous, key).to_vec();
                self.finish_leaf();
                self.bound = bound;
            }
        }
        self.keys.push(self.key_bytes.len()..self.key_bytes.len() + key.len());
        self.key_bytes.extend_from_slice(key);
        self.histories.push(history);
    }

    fn finish_leaf(&mut self) {
        let keys = KeyBuffer::new(self.keys.iter().map(|range| (&[][..], &self.key_bytes[range.clone()])));
        let leaf = Leaf { keys, histories: self.histories.drain(..).collect(), leases: Default::default() };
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
        Index { root: nodes.pop().map(|(_, root)| root).unwrap_or_default() }
    }
}

/// Creates the inner nodes above `nodes`. As in [`IndexBuilder::leaves`], each node comes with its lower bound.
fn add_parents(nodes: Vec<(Vec<u8>, SubTree)>) -> Vec<(Vec<u8>, SubTree)> {
    let mut parents = Vec::new();
    let mut nodes = nodes.into_iter();
    loop {
        let (mut bounds, children): (Vec<_>, Vec<_>) = nodes.by_ref().take(inner_children_max()).unzip();
        let Some(first_bound) = bounds.first_mut().map(take) else { return parents };
        let bounds = KeyBuffer::new(bounds[1..].iter().map(|bound| (&[][..], &bound[..])));
        parents.push((first_bound, SubTree::new(Node::Inner(Inner { bounds, children }))));
    }
}
