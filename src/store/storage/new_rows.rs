//! The rows of `Bucket::Key` that no checkpoint has written yet.
//!
//! An entry of a map needs about 200 bytes, with its allocations. That is several times the size of a tombstone. So the
//! rows of a large deletion are packed into [`Block`]s, which have one entry each.

use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use imbl::OrdMap;

use super::fjall::Key;

/// A block is searched row by row, so it is small.
const BLOCK_BYTES: usize = 4 << 10;

/// Clones share their memory.
#[derive(Clone, Default)]
pub(super) struct NewRows {
    single: OrdMap<Key, Bytes>,
    /// By the key of their last row. They do not overlap, and no key is in both maps.
    blocks: OrdMap<Key, Block>,
}

/// At least one row. The rows are in ascending order, and each key and each value begins with its length.
#[derive(Clone, Debug)]
pub(super) struct Block(Bytes);

/// Packs rows, which must come in ascending order.
#[derive(Clone, Debug, Default)]
pub(super) struct Packer {
    full_blocks: Vec<Block>,
    last_block: Vec<u8>,
}

impl NewRows {
    /// Returns the replaced value.
    pub(super) fn insert(&mut self, key: Key, value: Bytes) -> Option<Bytes> {
        self.single.insert(key, value)
    }

    /// The rows of `block` must be new.
    pub(super) fn insert_block(&mut self, block: Block) {
        let (last_key, _) = block.rows().last().expect("a block has a row");
        self.blocks.insert(last_key.into(), block);
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Bytes> {
        // Only a compaction removes rows, and it takes their neighbours next. So the block is unpacked for good.
        if let Some((last_key, block)) = self.block_for(key).filter(|(_, block)| block.get(key).is_some()) {
            let (last_key, block) = (last_key.clone(), block.clone());
            self.blocks.remove(&last_key);
            self.single.extend(block.owned_rows());
        }
        // The test is needed, because `remove` copies nodes even if it finds nothing.
        if !self.single.contains_key(key) {
            return None;
        }
        self.single.remove(key)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        if let Some(value) = self.single.get(key) {
            return Some(value.clone());
        }
        let (_, block) = self.block_for(key)?;
        block.get(key)
    }

    pub(super) fn last_key(&self) -> Option<&Key> {
        let last_single = self.single.get_max().map(|(key, _)| key);
        last_single.max(self.blocks.get_max().map(|(key, _)| key))
    }

    /// Returns the rows from the key `from` on, in ascending order.
    pub(super) fn iter_from(&self, from: &[u8]) -> impl Iterator<Item = (Key, Bytes)> {
        let range = (Included(from), Unbounded);
        let mut single =
            self.single.range::<_, [u8]>(range).map(|(key, value)| (key.clone(), value.clone())).peekable();
        let packed = self.blocks.range::<_, [u8]>(range).flat_map(|(_, block)| block.owned_rows());
        let mut packed = packed.skip_while(move |(key, _)| **key < *from).peekable();
        std::iter::from_fn(move || match (single.peek(), packed.peek()) {
            (Some((single_key, _)), Some((packed_key, _))) if packed_key < single_key => packed.next(),
            (Some(_), _) => single.next(),
            (None, _) => packed.next(),
        })
    }

    pub(super) fn single_rows(&self) -> impl Iterator<Item = (&Key, &Bytes)> {
        self.single.iter()
    }

    pub(super) fn blocks(&self) -> impl Iterator<Item = &Block> {
        self.blocks.values()
    }

    /// Returns the only block that can contain `key`.
    fn block_for(&self, key: &[u8]) -> Option<(&Key, &Block)> {
        self.blocks.get_next(key)
    }
}

impl Block {
    pub(super) fn rows(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.0[..];
        let mut next_field = move || {
            if rest.is_empty() {
                return None;
            }
            let len = prost::decode_length_delimiter(&mut rest).expect("the packer has written the length");
            rest.split_off(..len)
        };
        std::iter::from_fn(move || Some((next_field()?, next_field()?)))
    }

    fn owned_rows(&self) -> impl Iterator<Item = (Key, Bytes)> {
        self.rows().map(|(key, value)| (key.into(), self.0.slice_ref(value)))
    }

    fn get(&self, wanted: &[u8]) -> Option<Bytes> {
        let (key, value) = self.rows().find(|(key, _)| *key >= wanted)?;
        (key == wanted).then(|| self.0.slice_ref(value))
    }
}

impl Packer {
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) {
        for field in [key, value] {
            prost::encoding::encode_varint(field.len() as u64, &mut self.last_block);
            self.last_block.extend_from_slice(field);
        }
        if self.last_block.len() >= BLOCK_BYTES {
            self.full_blocks.push(Block(Bytes::copy_from_slice(&self.last_block)));
            self.last_block.clear();
        }
    }

    pub(super) fn blocks(&self) -> impl Iterator<Item = Block> {
        let last_block = Block(Bytes::copy_from_slice(&self.last_block));
        self.full_blocks.iter().cloned().chain([last_block]).filter(|block| !block.0.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn packed_rows_behave_like_single_ones() {
        let key = |n: u32| Key::from(&n.to_be_bytes()[..]);
        let (mut rows, mut packer, mut model) = (NewRows::default(), Packer::default(), BTreeMap::new());
        for n in (0..3_000).step_by(2) {
            let value = Bytes::from(vec![n as u8; n as usize % 50]);
            if (100..2_900).contains(&n) {
                packer.push(&key(n), &value);
            } else {
                rows.insert(key(n), value.clone());
            }
            model.insert(key(n), value);
        }
        packer.blocks().for_each(|block| rows.insert_block(block));
        assert!(rows.blocks().count() > 5);
        for removed in [None, Some(1_000), Some(1_001), Some(0), Some(2_898)] {
            if let Some(n) = removed {
                assert_eq!(rows.remove(&key(n)), model.remove(&key(n)));
            }
            assert!((0..3_001).all(|n| rows.get(&key(n)).as_ref() == model.get(&key(n))));
            for from in [0, 99, 100, 1_001, 2_000, 2_950, 3_000].map(key) {
                let expected = model.range(from.clone()..).map(|(key, value)| (key.clone(), value.clone()));
                assert!(rows.iter_from(&from).eq(expected));
            }
        }
        (2_900..3_000).for_each(|n| _ = rows.remove(&key(n)));
        assert_eq!(rows.last_key(), Some(&key(2_896)));
    }
}
