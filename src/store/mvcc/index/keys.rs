//! Stores the keys of an index node in one buffer, so that a node can be copied quickly.
//!
//! All keys of a node share a prefix, which may be empty. The "head" of a key is the four bytes after this prefix. A
//! binary search compares only the heads, which are stored separately. Usually only one key has the same head as the
//! searched key, and only this key is compared completely.

use std::cmp::Ordering;

#[derive(Clone, Debug, Default)]
pub(super) struct KeyBuffer {
    bytes: Vec<u8>,
    slots: Vec<KeySlot>,
    /// Length of the prefix that all keys share. If there is only one key, this is the length of the key.
    shared_prefix_len: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KeySlot {
    head: u32,
    /// Position in the buffer after the last byte of the key. The key starts where the previous one ends.
    end: u32,
}

/// Memory that each key needs in addition to its bytes.
pub(super) const SLOT_BYTES: usize = size_of::<KeySlot>();

impl KeyBuffer {
    /// Creates a buffer with `keys`, which must be in ascending order.
    pub(crate) fn new<'a>(keys: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut new = Self::default();
        for key in keys {
            new.bytes.extend_from_slice(key);
            new.slots.push(KeySlot { head: 0, end: to_u32(new.bytes.len()) });
        }
        new.slots.shrink_to_fit();
        new.bytes.shrink_to_fit();
        new.update_heads();
        new
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Total length of all keys.
    pub(crate) fn byte_len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn get(&self, i: usize) -> &[u8] {
        &self.bytes[self.key_start(i)..self.slots[i].end as usize]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.len()).map(|i| self.get(i))
    }

    /// Returns the position of `key`. If the key does not exist, the error is the position where it would be inserted.
    pub(crate) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let prefix = &self.bytes[..self.shared_prefix_len];
        match key[..key.len().min(self.shared_prefix_len)].cmp(prefix) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.len()),
            Ordering::Equal => {}
        }
        let head = head(&key[self.shared_prefix_len..]);
        let mut low = self.slots.partition_point(|slot| slot.head < head);
        while low < self.len() && self.slots[low].head == head {
            match self.get(low).cmp(key) {
                Ordering::Less => low += 1,
                Ordering::Greater => break,
                Ordering::Equal => return Ok(low),
            }
        }
        Err(low)
    }

    /// Number of keys less than `key`.
    pub(crate) fn count_below(&self, key: &[u8]) -> usize {
        self.search(key).unwrap_or_else(|i| i)
    }

    /// Number of keys less than or equal to `key`.
    pub(crate) fn count_at_or_below(&self, key: &[u8]) -> usize {
        self.search(key).map_or_else(|i| i, |i| i + 1)
    }

    /// Inserts `key` at position `i`. The caller must choose `i` so that the keys stay in ascending order.
    pub(crate) fn insert(&mut self, i: usize, key: &[u8]) {
        debug_assert!(i == 0 || self.get(i - 1) < key, "keys must be in ascending order");
        debug_assert!(i == self.len() || key < self.get(i), "keys must be in ascending order");
        let (key_start, old_len) = (self.key_start(i), self.bytes.len());
        if self.bytes.capacity() - old_len < key.len() {
            self.bytes.reserve_exact(key.len() * super::spare_elements());
        }
        self.bytes.resize(old_len + key.len(), 0);
        self.bytes.copy_within(key_start..old_len, key_start + key.len());
        self.bytes[key_start..key_start + key.len()].copy_from_slice(key);
        super::insert_with_small_growth(&mut self.slots, i, KeySlot { head: 0, end: to_u32(key_start) });
        for slot in &mut self.slots[i..] {
            slot.end += to_u32(key.len());
        }
        // The shared prefix depends only on the first and the last key. If neither of them is new, the other heads stay
        // the same.
        if i == 0 || i == self.len() - 1 {
            self.update_heads();
        } else {
            self.slots[i].head = head(&key[self.shared_prefix_len..]);
        }
    }

    pub(crate) fn remove(&mut self, i: usize) {
        let (key_start, len) = (self.key_start(i), self.get(i).len());
        self.bytes.drain(key_start..key_start + len);
        self.slots.remove(i);
        for slot in &mut self.slots[i..] {
            slot.end -= to_u32(len);
        }
        self.update_heads();
    }

    /// Removes and returns the keys from position `i` on.
    pub(crate) fn split_off(&mut self, i: usize) -> KeyBuffer {
        let right = Self::new((i..self.len()).map(|i| self.get(i)));
        self.bytes.truncate(self.key_start(i));
        self.slots.truncate(i);
        self.bytes.shrink_to_fit();
        self.slots.shrink_to_fit();
        self.update_heads();
        right
    }

    fn update_heads(&mut self) {
        let Some(last) = self.len().checked_sub(1) else {
            self.shared_prefix_len = 0;
            return;
        };
        self.shared_prefix_len = common_prefix_len(self.get(0), self.get(last));
        let mut key_start = 0;
        for slot in &mut self.slots {
            slot.head = head(&self.bytes[key_start + self.shared_prefix_len..slot.end as usize]);
            key_start = slot.end as usize;
        }
    }

    fn key_start(&self, i: usize) -> usize {
        if i == 0 { 0 } else { self.slots[i - 1].end as usize }
    }
}

pub(super) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Returns the head of a key as a number. `suffix` is the part of the key after the shared prefix. The numbers have the
/// same order as the suffixes. A short suffix is padded with zeros, so different keys can have the same head.
fn head(suffix: &[u8]) -> u32 {
    let mut head = [0; 4];
    let len = suffix.len().min(4);
    head[..len].copy_from_slice(&suffix[..len]);
    u32::from_be_bytes(head)
}

fn to_u32(position: usize) -> u32 {
    u32::try_from(position).expect("a node contains only some KiB of keys, or one key, whose length is limited")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_stored_in_ascending_order() {
        let mut keys = KeyBuffer::default();
        for key in ["m", "c", "", "zz", "ca"] {
            let i = keys.search(key.as_bytes()).unwrap_err();
            keys.insert(i, key.as_bytes());
        }
        assert!(keys.iter().eq(["", "c", "ca", "m", "zz"].map(str::as_bytes)));
        assert_eq!((keys.count_below(b"ca"), keys.count_at_or_below(b"ca"), keys.count_below(b"d")), (2, 3, 3));
        let mut tail = keys.split_off(2);
        assert!(tail.iter().eq(["ca", "m", "zz"].map(str::as_bytes)));
        tail.remove(1);
        let keys = KeyBuffer::new(keys.iter().chain(tail.iter()).chain([&b"zzz"[..]]));
        assert!(keys.iter().eq(["", "c", "ca", "zz", "zzz"].map(str::as_bytes)));
        assert_eq!(keys.byte_len(), 8);
    }

    // Searches for all strings of up to three letters. The letters include the zero byte, so many strings have equal
    // heads.
    #[test]
    fn search_agrees_with_a_sorted_list() {
        let letters = [0u8, 1, 97, 255];
        let mut strings: Vec<Vec<u8>> = vec![vec![]];
        for i in 0.. {
            if strings[i].len() == 3 {
                break;
            }
            strings.extend(letters.map(|letter| [&strings[i][..], &[letter]].concat()));
        }
        for prefix in ["", "p", "prefix"] {
            let candidates: Vec<Vec<u8>> = strings.iter().map(|s| [prefix.as_bytes(), s].concat()).collect();
            let (mut keys, mut list) = (KeyBuffer::default(), Vec::new());
            for step in 0..400 {
                let key = &candidates[step * 37 % candidates.len()];
                match list.binary_search(key) {
                    Ok(i) => {
                        keys.remove(i);
                        list.remove(i);
                    }
                    Err(i) => {
                        keys.insert(i, key);
                        list.insert(i, key.clone());
                    }
                }
                assert!(keys.iter().eq(list.iter().map(|key| &key[..])));
                for key in candidates.iter().chain(&strings) {
                    assert_eq!(keys.search(key), list.binary_search(key), "{key:?} in {list:?}");
                }
            }
        }
    }
}
