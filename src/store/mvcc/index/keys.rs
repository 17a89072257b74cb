//! Stores the keys of an index node in one buffer, so that a node can be copied quickly.
//!
//! All keys of a node share a prefix, which may be empty. The buffer has this prefix once, followed by the suffix of
//! each key. Neighbouring keys of Kubernetes share their resource and namespace, and often most of their name.
//!
//! The "head" of a key is the first four bytes of its suffix. A binary search compares only the heads, which are stored
//! separately. Usually only one key has the same head as the searched key, and only this key is compared completely.

use std::{cmp::Ordering, sync::Arc};

#[derive(Clone, Debug, Default)]
pub(super) struct KeyBuffer {
    /// The common prefix, followed by the suffix of each key. Copies of a node share this buffer. A deletion copies
    /// each leaf that it changes, because views still use the old leaf. Without sharing, a large deletion would also
    /// copy the bytes of all its keys.
    bytes: Arc<[u8]>,
    slots: Vec<KeySlot>,
    /// Length of the prefix that all keys share. If there is only one key, the whole key is the prefix.
    prefix_len: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KeySlot {
    head: u32,
    /// Position in the buffer after the last byte of the suffix. The suffix starts where the previous one ends.
    end: u32,
}

/// Memory that each key needs in addition to its bytes.
pub(super) const SLOT_BYTES: usize = size_of::<KeySlot>();

/// A key as two slices, which give the whole key when joined. The split can be at any position.
pub(super) type KeyParts<'a> = (&'a [u8], &'a [u8]);

/// Returns the parts of a key that is not divided.
pub(super) fn whole_key(key: &[u8]) -> KeyParts<'_> {
    (key, &[])
}

impl KeyBuffer {
    /// Creates a buffer with `keys`, which must be in ascending order.
    pub(crate) fn new<'a>(keys: impl Iterator<Item = KeyParts<'a>> + Clone) -> Self {
        let Some(first) = keys.clone().next() else { return Self::default() };
        let mut count = 0;
        let mut total_len = 0;
        let mut last = first;
        for (start, rest) in keys.clone() {
            count += 1;
            total_len += start.len() + rest.len();
            last = (start, rest);
        }
        // The keys are sorted, so all of them share the prefix that the first and the last one share.
        let prefix_len = if count == 1 { total_len } else { common_prefix_len_of_parts(first, last) };

        // The prefix may end in either part of a key.
        let mut bytes = Vec::with_capacity(total_len - (count - 1) * prefix_len);
        let (first_start, first_rest) = first;
        let prefix_len_in_start = prefix_len.min(first_start.len());
        bytes.extend_from_slice(&first_start[..prefix_len_in_start]);
        bytes.extend_from_slice(&first_rest[..prefix_len - prefix_len_in_start]);

        let mut slots = Vec::with_capacity(count);
        for (start, rest) in keys {
            let suffix_start = bytes.len();
            let skipped = prefix_len.min(start.len());
            bytes.extend_from_slice(&start[skipped..]);
            bytes.extend_from_slice(&rest[prefix_len - skipped..]);
            slots.push(KeySlot { head: head(&bytes[suffix_start..]), end: to_u32(bytes.len()) });
        }
        Self { bytes: bytes.into(), slots, prefix_len }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the size of the buffer, in which the common prefix is stored only once.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the total length of all keys, with the common prefix counted for each key.
    pub(crate) fn byte_len(&self) -> usize {
        let suffixes_len = self.bytes.len() - self.prefix_len;
        suffixes_len + self.len() * self.prefix_len
    }

    pub(crate) fn key_len(&self, i: usize) -> usize {
        self.prefix_len + self.suffix(i).len()
    }

    pub(crate) fn get(&self, i: usize) -> Vec<u8> {
        [self.prefix(), self.suffix(i)].concat()
    }

    pub(crate) fn parts(&self, i: usize) -> KeyParts<'_> {
        (self.prefix(), self.suffix(i))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = KeyParts<'_>> + Clone {
        (0..self.len()).map(|i| self.parts(i))
    }

    /// Calls `visit` with each of `positions` and its key. Stops and returns false as soon as `visit` returns false.
    /// Each key is put together in `buffer`.
    pub(crate) fn visit(
        &self,
        positions: impl Iterator<Item = usize>,
        buffer: &mut Vec<u8>,
        mut visit: impl FnMut(usize, &[u8]) -> bool,
    ) -> bool {
        self.prefix().clone_into(buffer);
        for i in positions {
            buffer.truncate(self.prefix_len);
            buffer.extend_from_slice(self.suffix(i));
            let wants_more = visit(i, buffer);
            if !wants_more {
                return false;
            }
        }
        true
    }

    /// Returns the position of `key`. If the key does not exist, the error is the position where it would be inserted.
    pub(crate) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let (prefix, suffix) = key.split_at(key.len().min(self.prefix_len));
        // A key with another prefix comes before all keys, or after all of them.
        match prefix.cmp(self.prefix()) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.len()),
            Ordering::Equal => {}
        }
        let head = head(suffix);
        let mut low = self.slots.partition_point(|slot| slot.head < head);
        // Several keys can have the same head (the first four bytes of the suffix). Compare their whole suffixes.
        while low < self.len() && self.slots[low].head == head {
            match self.suffix(low).cmp(suffix) {
                Ordering::Less => low += 1,
                Ordering::Greater => break,
                Ordering::Equal => return Ok(low),
            }
        }
        Err(low)
    }

    /// Number of keys less than `key`.
    pub(crate) fn count_below(&self, key: &[u8]) -> usize {
        match self.search(key) {
            Ok(i) | Err(i) => i,
        }
    }

    /// Number of keys less than or equal to `key`.
    pub(crate) fn count_at_or_below(&self, key: &[u8]) -> usize {
        match self.search(key) {
            Ok(i) => i + 1,
            Err(i) => i,
        }
    }

    /// Inserts `key` at position `i`. The caller must choose `i` so that the keys stay in ascending order.
    pub(crate) fn insert(&mut self, i: usize, key: &[u8]) {
        debug_assert_eq!(self.search(key), Err(i), "keys must be in ascending order");
        if self.slots.is_empty() || !key.starts_with(self.prefix()) {
            // The new key changes the common prefix, and so all suffixes and heads. Rebuild the buffer.
            let keys_before = self.iter().take(i);
            let keys_after = self.iter().skip(i);
            *self = Self::new(keys_before.chain([whole_key(key)]).chain(keys_after));
            return;
        }
        let suffix = &key[self.prefix_len..];
        let start = self.suffix_start(i);
        let (before, after) = self.bytes.split_at(start);
        self.bytes = [before, suffix, after].concat().into();
        // The new slot starts out empty. Then its end moves by the length of the suffix, like all later ends.
        super::insert_with_small_growth(&mut self.slots, i, KeySlot { head: head(suffix), end: to_u32(start) });
        for slot in &mut self.slots[i..] {
            slot.end += to_u32(suffix.len());
        }
    }

    pub(crate) fn remove(&mut self, i: usize) {
        let keys_before = self.iter().take(i);
        let keys_after = self.iter().skip(i + 1);
        *self = Self::new(keys_before.chain(keys_after));
    }

    /// Removes and returns the keys from position `i` on.
    pub(crate) fn split_off(&mut self, i: usize) -> KeyBuffer {
        let right = Self::new(self.iter().skip(i));
        *self = Self::new(self.iter().take(i));
        right
    }

    fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix_len]
    }

    fn suffix(&self, i: usize) -> &[u8] {
        &self.bytes[self.suffix_start(i)..self.slots[i].end as usize]
    }

    fn suffix_start(&self, i: usize) -> usize {
        if i == 0 { self.prefix_len } else { self.slots[i - 1].end as usize }
    }
}

pub(super) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

fn common_prefix_len_of_parts((a_start, a_rest): KeyParts<'_>, (b_start, b_rest): KeyParts<'_>) -> usize {
    let a = a_start.iter().chain(a_rest);
    let b = b_start.iter().chain(b_rest);
    a.zip(b).take_while(|(a, b)| a == b).count()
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

    fn list_of(keys: &KeyBuffer) -> Vec<Vec<u8>> {
        (0..keys.len()).map(|i| keys.get(i)).collect()
    }

    #[test]
    fn keys_are_stored_in_ascending_order() {
        let mut keys = KeyBuffer::default();
        for key in ["m", "c", "", "zz", "ca"] {
            let i = keys.search(key.as_bytes()).unwrap_err();
            keys.insert(i, key.as_bytes());
        }
        assert_eq!(list_of(&keys), ["", "c", "ca", "m", "zz"].map(str::as_bytes));
        assert_eq!((keys.count_below(b"ca"), keys.count_at_or_below(b"ca"), keys.count_below(b"d")), (2, 3, 3));
        let mut tail = keys.split_off(2);
        assert_eq!(list_of(&tail), ["ca", "m", "zz"].map(str::as_bytes));
        tail.remove(1);
        let keys = KeyBuffer::new(keys.iter().chain(tail.iter()).chain([(&b"z"[..], &b"zz"[..])]));
        assert_eq!(list_of(&keys), ["", "c", "ca", "zz", "zzz"].map(str::as_bytes));
        assert_eq!(keys.byte_len(), 8);
    }

    #[test]
    fn the_shared_prefix_is_stored_once() {
        let mut keys = KeyBuffer::default();
        for (i, key) in ["/pods/a/1", "/pods/a/2", "/pods/b/1"].into_iter().enumerate() {
            keys.insert(i, key.as_bytes());
        }
        assert_eq!(&*keys.bytes, b"/pods/a/1a/2b/1");
        assert_eq!(&*keys.split_off(2).bytes, b"/pods/b/1");
        assert_eq!(&*keys.bytes, b"/pods/a/12");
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
                assert_eq!((&list_of(&keys), keys.byte_len()), (&list, list.concat().len()));
                for key in candidates.iter().chain(&strings) {
                    assert_eq!(keys.search(key), list.binary_search(key), "{key:?} in {list:?}");
                }
            }
        }
    }
}
