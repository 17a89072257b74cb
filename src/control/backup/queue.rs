//! Compressed changes that wait for their upload. While the target is away, they are moved to a temporary file
//! ([`super::spill`]).

use std::collections::{BTreeMap, VecDeque};

use actd_kit::memory::buffer_bytes;
use actd_replica::backup::Position;
use bytes::Bytes;

use super::spill::SpilledBlock;

/// From this size on, the blocks in memory are moved to the file.
const SPILL_BYTES: usize = if cfg!(test) { 1 << 10 } else { 16 << 20 };
/// From this size on, new changes are dropped. It has room for a whole mailbox, which can arrive while the file is
/// written.
const MEMORY_BYTES_MAX: usize = 6 * SPILL_BYTES;
/// Number of bytes that are taken at once, for one object.
const TAKE_BYTES: usize = 8 << 20;

/// Compressed records.
#[derive(Clone, Debug)]
pub enum Block {
    InMemory(Bytes),
    InFile(SpilledBlock),
}

/// The blocks of several changes, by their last log index.
pub(crate) type BlocksByIndex = BTreeMap<u64, Vec<Block>>;

/// The changes between two log indexes.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    pub from_index: u64,
    pub to: Position,
    /// All changes before this second are in this or in earlier changes.
    pub second: u64,
    pub blocks: Vec<Block>,
    /// Whether the member stops after these changes.
    pub is_last: bool,
}

impl Changes {
    /// Keeps only the end. The uploader then sees the gap, and fills it from the store.
    pub(crate) fn drop_blocks(&mut self) {
        self.from_index = self.to.index;
        self.blocks = Vec::new();
    }

    fn is_empty(&self) -> bool {
        self.from_index == self.to.index
    }

    fn memory_bytes(&self) -> usize {
        self.blocks.iter().map(|block| if let Block::InMemory(bytes) = block { bytes.len() } else { 0 }).sum()
    }

    fn bytes(&self) -> usize {
        let in_file = self.blocks.iter().map(|block| if let Block::InFile(block) = block { block.len } else { 0 });
        self.memory_bytes() + in_file.sum::<usize>()
    }
}

#[derive(Default)]
pub struct Queue {
    entries: VecDeque<Changes>,
    memory_bytes: usize,
}

impl Queue {
    pub fn push(&mut self, mut changes: Changes) {
        if self.memory_bytes >= buffer_bytes(MEMORY_BYTES_MAX) {
            changes.drop_blocks();
        }
        self.memory_bytes += changes.memory_bytes();
        // An empty entry is replaced by the next empty one, so that their number is limited, too.
        if changes.is_empty() && self.entries.back().is_some_and(Changes::is_empty) {
            self.entries.pop_back();
        }
        self.entries.push_back(changes);
    }

    /// Returns the blocks that must be moved to the file. They stay in the queue until [`Self::on_spilled`].
    pub(crate) fn blocks_to_spill(&self) -> Option<BlocksByIndex> {
        let in_memory = self.entries.iter().filter(|changes| changes.memory_bytes() > 0);
        (self.memory_bytes >= buffer_bytes(SPILL_BYTES))
            .then(|| in_memory.map(|c| (c.to.index, c.blocks.clone())).collect())
    }

    pub(crate) fn on_spilled(&mut self, mut spilled: BlocksByIndex) {
        for changes in self.entries.iter_mut().filter(|changes| changes.memory_bytes() > 0) {
            if let Some(blocks) = spilled.remove(&changes.to.index) {
                self.memory_bytes -= changes.memory_bytes();
                changes.blocks = blocks;
            }
        }
    }

    /// Removes the first changes. Joins those that follow each other without a gap.
    pub fn take(&mut self) -> Option<Changes> {
        let mut taken = self.entries.pop_front()?;
        while taken.bytes() < TAKE_BYTES
            && self.entries.front().is_some_and(|next| next.from_index == taken.to.index)
            && let Some(mut next) = self.entries.pop_front()
        {
            taken.blocks.append(&mut next.blocks);
            taken = Changes { from_index: taken.from_index, blocks: taken.blocks, ..next };
        }
        self.memory_bytes -= taken.memory_bytes();
        Some(taken)
    }
}
