//! Tells apart states that have the same log index, but come from different histories.
//!
//! A second cluster started with the same flags, a cloned disk and an old disk all have the ids, indexes and terms of
//! the original. So the applier keeps two more numbers. They are equal on all members, and snapshots carry them:
//!
//! * A **running hash** of the applied entries. It begins again with each entry in which a member publishes its name.
//!   Such an entry has a random id, so its hash also identifies the history before it.
//! * The **epoch**: the hash after the last entry at which a copy of the disk could have diverged. Such entries are a
//!   published name, the first entry of a term, and a membership change. Each member publishes its name before it
//!   serves clients.
//!
//! Each epoch has a [`Link`] to the state from which it began. The links of all copies form a tree, in which the
//! continuous backup finds out whether one state descends from another (`backup::ancestry`).
//!
//! The store keeps both numbers in the row `EPOCH_KEY`, together with the log index to which they belong. The row
//! becomes outdated if etcd applies entries to the store, because etcd does not update it, or if a restore changes the
//! applied index. Both numbers are then unknown until a member publishes its name again. The outdated row still
//! describes an earlier state of this store, so its epoch becomes the parent of the next epoch.

use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::CommittedEntry;
use crate::{
    mvcc::hash::{EPOCH_KEY, EPOCH_LINKS_KEY},
    storage::{Bucket, WriteBatch},
};

/// Number of links between epochs that a member remembers. The continuous backup has the older links.
const LINKS_MAX: usize = 64;

/// The epoch and the running hash after the log entry `index`. The store keeps them in the row [`EPOCH_KEY`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogState {
    pub index: u64,
    pub epoch: u64,
    pub hash: u64,
}

impl LogState {
    pub fn decode(row: &[u8]) -> Option<Self> {
        let [index, epoch, hash] = decode_triples(row).next()?;
        Some(Self { index, epoch, hash })
    }
}

/// Records where an epoch began: all states of `epoch` descend from the state that the epoch `parent` had at the log
/// index `parent_index`. `parent` is 0 if it is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub epoch: u64,
    pub parent: u64,
    pub parent_index: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Epochs {
    /// The newest state whose epoch and running hash are known.
    last: LogState,
    /// Whether `last` is the state of the store, and not only an ancestor of it.
    is_current: bool,
    /// The links of the most recent epochs to their parents, oldest first.
    pub links: Arc<[Link]>,
}

impl Epochs {
    /// Decodes the epochs of a store. `state` is the value of its row [`EPOCH_KEY`], and `links` is the value of its
    /// row [`EPOCH_LINKS_KEY`].
    pub fn decode(state: Option<&[u8]>, links: Option<&[u8]>, applied_index: u64) -> Self {
        let last = LogState::decode(state.unwrap_or_default()).unwrap_or_default();
        let links = decode_triples(links.unwrap_or_default());
        let links = links.map(|[epoch, parent, parent_index]| Link { epoch, parent, parent_index }).collect();
        // The indexes differ if etcd has applied entries to this store, or if the store was restored.
        let is_current = last.epoch != 0 && last.index == applied_index;
        Self { last, is_current, links }
    }

    /// Returns the state of the store. Its epoch and hash are 0 if they are unknown.
    pub fn current(&self) -> LogState {
        if self.is_current { self.last } else { LogState::default() }
    }

    /// Restarts the running hash and begins a new epoch. Called for an entry in which a member publishes its name.
    pub(super) fn add_published_name(&mut self, entry: &CommittedEntry, batch: &mut WriteBatch) {
        // Hash only this entry, without the previous running hash. Members that do not know the previous hash then get
        // the same result as all other members.
        let hash = xxh3_64_with_seed(&entry.data, entry.index);
        self.begin_epoch(entry.index, hash, batch);
    }

    /// Adds an entry to the running hash. The first entry of a term and a membership change also begin a new epoch. For
    /// an entry in which a member publishes its name, call `add_published_name` instead.
    pub(super) fn add(&mut self, entry: &CommittedEntry, is_new_term: bool, batch: &mut WriteBatch) {
        // The running hash stays unknown until the next published name.
        if !self.is_current {
            return;
        }
        let seed = self.last.hash.wrapping_add(entry.term);
        let hash = xxh3_64_with_seed(&entry.data, seed);
        if is_new_term || entry.is_conf_change {
            self.begin_epoch(entry.index, hash, batch);
        } else {
            self.last = LogState { index: entry.index, hash, ..self.last };
        }
    }

    fn begin_epoch(&mut self, index: u64, hash: u64, batch: &mut WriteBatch) {
        // The epoch 0 means "unknown".
        let epoch = hash.max(1);
        let link = Link { epoch, parent: self.last.epoch, parent_index: self.last.index };
        let dropped_count = self.links.len().saturating_sub(LINKS_MAX - 1);
        let kept = &self.links[dropped_count..];
        self.links = kept.iter().copied().chain([link]).collect();
        self.last = LogState { index, epoch, hash };
        self.is_current = true;

        let numbers = self.links.iter().flat_map(|link| [link.epoch, link.parent, link.parent_index]);
        let row: Bytes = numbers.flat_map(u64::to_be_bytes).collect();
        batch.put(Bucket::Meta, EPOCH_LINKS_KEY, row);
    }

    /// Writes the current epoch and running hash to `batch`, if they are known. Must be called for each batch that
    /// changes the applied index.
    pub(super) fn write_state(&self, batch: &mut WriteBatch) {
        if self.is_current {
            let LogState { index, epoch, hash } = self.last;
            let row = [index, epoch, hash].map(u64::to_be_bytes);
            batch.put(Bucket::Meta, EPOCH_KEY, Bytes::copy_from_slice(row.as_flattened()));
        }
    }
}

/// Reads a row as groups of three big-endian numbers. An incomplete group at the end is ignored.
fn decode_triples(row: &[u8]) -> impl Iterator<Item = [u64; 3]> {
    let (numbers, _) = row.as_chunks::<8>();
    let (triples, _) = numbers.as_chunks::<3>();
    triples.iter().map(|triple| triple.map(u64::from_be_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies entries, given as term and data. Data that begins with `name` is a published name.
    fn apply(mut epochs: Epochs, first_index: u64, entries: &[(u64, &'static str)]) -> (Epochs, WriteBatch) {
        let (mut batch, mut last_term) = (WriteBatch::default(), 1);
        for (&(term, data), index) in entries.iter().zip(first_index..) {
            let entry = CommittedEntry { index, term, is_conf_change: false, data: data.into(), ticket: None };
            if data.starts_with("name") {
                epochs.add_published_name(&entry, &mut batch);
            } else {
                epochs.add(&entry, term > last_term, &mut batch);
            }
            last_term = term;
        }
        epochs.write_state(&mut batch);
        (epochs, batch)
    }

    #[test]
    fn a_copy_leaves_the_epoch_of_the_original_with_its_first_entry() {
        let (common, _) = apply(Epochs::default(), 1, &[(1, "name a"), (1, "put")]);
        let after = |entries| apply(common.clone(), 3, entries).0;
        let (original, copy) = (after(&[(1, "put")]), after(&[(2, ""), (2, "name b")]));
        let epoch = common.current().epoch;
        assert_eq!(original.current().epoch, epoch);
        assert_eq!((copy.links[1].parent, copy.links[1].parent_index), (epoch, 2));
        assert_ne!(after(&[(1, "one"), (1, "same")]).current().hash, after(&[(1, "two"), (1, "same")]).current().hash);
    }

    #[test]
    fn a_member_with_an_old_row_or_none_agrees_after_the_next_published_name() {
        let (known, batch) = apply(Epochs::default(), 1, &[(1, "name a"), (1, "put")]);
        let row = |key| batch.writes.iter().rfind(|write| write.1 == key).and_then(|write| write.2.as_deref());
        let stored = |applied_index| Epochs::decode(row(EPOCH_KEY), row(EPOCH_LINKS_KEY), applied_index);
        assert_eq!(stored(2), known);
        let entries = [(1, "put"), (1, "put"), (1, "name b"), (1, "put")];
        let expected = apply(known.clone(), 3, &entries).0.current();
        for (epochs, parent) in [(stored(3), known.current()), (Epochs::default(), LogState::default())] {
            assert_eq!(apply(epochs.clone(), 4, &entries[1..2]).0.current(), LogState::default());
            let (epochs, _) = apply(epochs, 4, &entries[1..]);
            let link = epochs.links.last().unwrap();
            assert_eq!((epochs.current(), link.parent, link.parent_index), (expected, parent.epoch, parent.index));
        }
    }
}
