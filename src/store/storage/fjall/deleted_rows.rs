//! The rows of `Bucket::Key` that were deleted, but are still in the tables of the storage engine.
//!
//! After a compaction of revisions, millions of rows may have to be deleted. The engine would write a tombstone for
//! each of them. The set [`DeletedRows`] is much smaller than these tombstones: it needs only about one bit per row if
//! most of the neighbouring rows are deleted, too. Reads skip the rows in this set. The next merge of all tables
//! removes these rows from the disk.
//!
//! On disk, each batch that deletes rows adds a list of them to the keyspace `rest`. The lists are deleted after a
//! merge of all tables.

use std::{io, ops::Range, sync::Arc};

use imbl::OrdMap;
use roaring::{RoaringBitmap, RoaringTreemap};

/// First byte of the keys that the lists have in the keyspace `rest`. No bucket has this prefix.
pub(super) const LIST_PREFIX: u8 = 0xf0;
/// The set consists of parts. Rows whose numbers differ only in the lowest `PART_BITS` bits are in the same part.
const PART_BITS: u32 = 20;

/// The set of deleted rows. A clone shares its content with the original, so cloning is cheap.
#[derive(Clone, Default)]
pub(super) struct DeletedRows {
    parts: OrdMap<u64, Arc<RoaringBitmap>>,
    len: u64,
    /// The numbers of the lists on disk.
    lists: Range<u64>,
}

/// Returns the number that identifies a row in [`DeletedRows`]. Returns `None` if `key` is not a revision, or if the
/// number would be too large. Such rows need a tombstone of the engine.
pub(super) fn row_number(key: &[u8]) -> Option<u64> {
    let (main, rest) = key.split_first_chunk::<8>()?;
    let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
    let (main, sub) = (u64::from_be_bytes(*main), u64::from_be_bytes(*sub));
    (main < 1 << 48 && sub < 1 << 16 && matches!(mark, b"" | b"t")).then_some(sub << 48 | main)
}

/// Splits the number of a row into the key of its part and the position in this part.
fn split(number: u64) -> (u64, u32) {
    (number >> PART_BITS, (number & ((1 << PART_BITS) - 1)) as u32)
}

impl DeletedRows {
    /// Returns the keys of all lists on disk.
    pub(crate) fn list_keys(&self) -> impl Iterator<Item = [u8; 9]> {
        self.lists.clone().map(Self::list_key)
    }

    fn list_key(number: u64) -> [u8; 9] {
        let mut key = [LIST_PREFIX; 9];
        key[1..].copy_from_slice(&number.to_be_bytes());
        key
    }

    /// Adds a list that was read from disk.
    pub(crate) fn load_list(&mut self, key: &[u8], list: &[u8]) -> io::Result<()> {
        let number = key.last_chunk::<8>().ok_or(io::ErrorKind::InvalidData)?;
        let number = u64::from_be_bytes(*number);
        self.add(&RoaringTreemap::deserialize_from(list)?);
        let first = if self.lists.is_empty() { number } else { self.lists.start };
        self.lists = first..number + 1;
        Ok(())
    }

    /// Returns the key and value of the list that stores the deletion of `rows`. Call [`Self::add_list`] after the list
    /// is committed.
    pub(crate) fn new_list(&self, rows: &RoaringTreemap) -> ([u8; 9], Vec<u8>) {
        let mut list = Vec::with_capacity(rows.serialized_size());
        rows.serialize_into(&mut list).expect("writing to memory cannot fail");
        (Self::list_key(self.lists.end), list)
    }

    pub(crate) fn add_list(&mut self, rows: &RoaringTreemap) {
        self.add(rows);
        self.lists.end += 1;
    }

    fn add(&mut self, rows: &RoaringTreemap) {
        let mut rows = rows.iter().map(split).peekable();
        while let Some((part_key, row)) = rows.next() {
            let mut part = self.parts.remove(&part_key).unwrap_or_default();
            let bits = Arc::make_mut(&mut part);
            let old_len = bits.len();
            bits.insert(row);
            while let Some((_, row)) = rows.next_if(|(key, _)| *key == part_key) {
                bits.insert(row);
            }
            self.len += bits.len() - old_len;
            self.parts.insert(part_key, part);
        }
    }

    /// Removes the rows and lists of `merged`, an earlier clone of this set. These rows are not in the tables anymore.
    pub(crate) fn remove(&mut self, merged: &Self) {
        assert!(self.lists.start == merged.lists.start, "lists must be deleted in the order in which they were added");
        self.lists.start = merged.lists.end;
        for (key, merged_part) in &merged.parts {
            let Some(part) = self.parts.remove(key) else { continue };
            let remaining = &*part - &**merged_part;
            self.len -= part.len() - remaining.len();
            if !remaining.is_empty() {
                self.parts.insert(*key, Arc::new(remaining));
            }
        }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.len > 0
            && row_number(key).is_some_and(|number| {
                let (part, row) = split(number);
                self.parts.get(&part).is_some_and(|part| part.contains(row))
            })
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(main: u64, sub: u64, mark: &[u8]) -> Vec<u8> {
        [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes(), mark].concat()
    }

    fn rows(mains: Range<u64>) -> RoaringTreemap {
        mains.map(|main| row_number(&key(main, 0, b"")).unwrap()).collect()
    }

    #[test]
    fn only_keys_that_are_revisions_have_a_row_number() {
        assert_eq!(row_number(&key(5, 0, b"")), Some(5));
        assert_eq!(row_number(&key(5, 0, b"t")), Some(5));
        assert_eq!(row_number(&key(5, 3, b"")), Some((3 << 48) + 5));
        for other in [key(1 << 48, 0, b""), key(5, 1 << 16, b""), key(5, 0, b"x"), key(5, 0, b"tt"), b"name".to_vec()] {
            assert_eq!(row_number(&other), None, "{other:?}");
        }
    }

    #[test]
    fn rows_stay_in_the_set_until_their_tables_are_merged() {
        const MANY: u64 = 3 << PART_BITS;
        let mut deleted = DeletedRows::default();
        let mut stored_lists = Vec::new();
        let mut delete = |deleted: &mut DeletedRows, mains| {
            let rows = rows(mains);
            stored_lists.push(deleted.new_list(&rows));
            deleted.add_list(&rows);
        };
        delete(&mut deleted, 10..MANY);
        delete(&mut deleted, 5..20);
        assert_eq!(deleted.len(), MANY - 5);
        let merged = deleted.clone();
        delete(&mut deleted, MANY..MANY + 7);
        assert!(!merged.contains(&key(MANY, 0, b"")), "a clone must not change");

        let mut loaded = DeletedRows::default();
        stored_lists.iter().for_each(|(key, list)| loaded.load_list(key, list).unwrap());
        for deleted in [&mut deleted, &mut loaded] {
            assert_eq!(deleted.len(), MANY + 2);
            assert!(deleted.contains(&key(5, 0, b"t")) && !deleted.contains(&key(4, 0, b"")));
            assert!(!deleted.contains(&key(5, 1, b"")));
            deleted.remove(&merged);
            assert!(deleted.list_keys().eq([stored_lists[2].0]));
            assert_eq!(deleted.len(), 7);
            assert!(deleted.contains(&key(MANY + 6, 0, b"")) && !deleted.contains(&key(MANY - 1, 0, b"")));
        }
    }

    #[test]
    fn damaged_list_is_an_error() {
        assert!(DeletedRows::default().load_list(&DeletedRows::list_key(1), b"no list").is_err());
    }
}
