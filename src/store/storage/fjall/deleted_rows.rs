//! The rows of `Bucket::Key` that were deleted, but are still in the tables of the storage engine.
//!
//! After a compaction of revisions, millions of rows may have to be deleted. The engine would write a tombstone for
//! each of them. The set [`DeletedRows`] is much smaller than these tombstones: it needs only about one bit per row if
//! most of the neighbouring rows are deleted, too. Reads skip the rows in this set. A merge of their tables
//! removes these rows from the disk.
//!
//! On disk, each batch that deletes rows adds a list of them to the keyspace `rest`. After a merge, one list with
//! the remaining rows replaces them.

use std::{
    io,
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use imbl::OrdMap;
use roaring::{RoaringBitmap, RoaringTreemap};

/// First byte of the keys that the lists have in the keyspace `rest`. No bucket has this prefix.
pub(super) const LIST_PREFIX: u8 = 0xf0;
/// The set consists of parts. Rows whose numbers differ only in the lowest `PART_BITS` bits are in the same part.
const PART_BITS: u32 = 20;
/// The number of a row is `sub revision << MAIN_BITS | main revision`.
const MAIN_BITS: u32 = 48;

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
    (main < 1 << MAIN_BITS && sub < 1 << 16 && matches!(mark, b"" | b"t")).then_some(sub << MAIN_BITS | main)
}

/// Splits the number of a row into the key of its part and the position in this part.
fn split(number: u64) -> (u64, u32) {
    (number >> PART_BITS, (number & ((1 << PART_BITS) - 1)) as u32)
}

/// Returns the main revision of the first position in a part.
fn first_revision(part_key: u64) -> u64 {
    (part_key << PART_BITS) & ((1 << MAIN_BITS) - 1)
}

/// Returns the positions in a part whose main revision is in `revisions`, if there are any.
fn positions(part_key: u64, revisions: &RangeInclusive<u64>) -> Option<RangeInclusive<u32>> {
    let first = revisions.start().saturating_sub(first_revision(part_key));
    let last = revisions.end().checked_sub(first_revision(part_key))?.min((1 << PART_BITS) - 1);
    (first <= last).then_some(first as u32..=last as u32)
}

impl DeletedRows {
    /// Returns the writes that take the rows of `removed` out of the lists on disk: the last list gets all remaining
    /// rows, and the others are deleted. Call [`Self::remove`] after the writes are committed.
    pub(crate) fn shorten_lists(&self, removed: &Self) -> impl Iterator<Item = ([u8; 9], Option<Vec<u8>>)> {
        let mut remaining = self.clone();
        remaining.remove(removed);
        let numbers = remaining
            .parts
            .iter()
            .flat_map(|(key, part)| part.iter().map(move |position| key << PART_BITS | u64::from(position)));
        let mut list = Some(self.new_list(&numbers.collect()).1);
        self.lists.clone().rev().map(move |number| (Self::list_key(number), list.take()))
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

    /// Removes rows that are not in the tables anymore. `merged` is an earlier clone of this set, or a part of one.
    /// Of its lists, only the last one stays, see [`Self::shorten_lists`].
    pub(crate) fn remove(&mut self, merged: &Self) {
        assert!(self.lists.start == merged.lists.start, "lists must be deleted in the order in which they were added");
        self.lists.start = merged.lists.clone().next_back().unwrap_or(self.lists.start);
        for (key, merged_part) in &merged.parts {
            let Some(part) = self.parts.remove(key) else { continue };
            let remaining = &*part - &**merged_part;
            self.len -= part.len() - remaining.len();
            if !remaining.is_empty() {
                self.parts.insert(*key, Arc::new(remaining));
            }
        }
    }

    /// Returns this set without the rows of some main revisions.
    pub(crate) fn without(&self, revisions: &RangeInclusive<u64>) -> Self {
        let mut rest = self.clone();
        for (key, part) in &self.parts {
            let Some(range) = positions(*key, revisions).filter(|range| part.range_cardinality(range.clone()) > 0)
            else {
                continue;
            };
            let mut part = RoaringBitmap::clone(part);
            rest.len -= part.remove_range(range);
            match part.is_empty() {
                true => rest.parts.remove(key),
                false => rest.parts.insert(*key, Arc::new(part)),
            };
        }
        rest
    }

    /// Returns the number of rows in some main revisions.
    pub(crate) fn count(&self, revisions: &RangeInclusive<u64>) -> u64 {
        self.parts.iter().filter_map(|(key, part)| Some(part.range_cardinality(positions(*key, revisions)?))).sum()
    }

    pub(crate) fn newest_revision(&self) -> Option<u64> {
        self.parts.iter().filter_map(|(key, part)| Some(first_revision(*key) + u64::from(part.max()?))).max()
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
            assert_eq!(deleted.lists, 1..3);
            assert_eq!(deleted.len(), 7);
            assert!(deleted.contains(&key(MANY + 6, 0, b"")) && !deleted.contains(&key(MANY - 1, 0, b"")));
        }
    }

    #[test]
    fn rows_of_levels_that_were_not_merged_stay_in_the_lists() {
        const PART: u64 = 1 << PART_BITS;
        let mut deleted = DeletedRows::default();
        deleted.add_list(&rows(PART - 5..PART + 5));
        deleted.add_list(&[3, 3 * PART].map(|main| row_number(&key(main, 9, b"")).unwrap()).into_iter().collect());
        assert_eq!(deleted.newest_revision(), Some(3 * PART));
        for (revisions, count) in [(0..=2, 0), (0..=PART - 1, 6), (PART..=PART, 1), (PART + 4..=u64::MAX, 2)] {
            assert_eq!((deleted.count(&revisions), deleted.without(&revisions).len()), (count, 12 - count));
        }
        let removed = deleted.without(&(0..=PART));
        let writes: Vec<_> = deleted.shorten_lists(&removed).collect();
        let [(last_key, Some(list)), (first_key, None)] = &writes[..] else { panic!("{writes:?}") };
        assert_eq!([*first_key, *last_key], [0, 1].map(DeletedRows::list_key));
        let mut loaded = DeletedRows::default();
        loaded.load_list(last_key, list).unwrap();
        deleted.remove(&removed);
        for set in [deleted, loaded] {
            assert_eq!((set.len(), set.count(&(0..=PART)), set.lists.clone()), (7, 7, 1..2));
            assert!(set.contains(&key(3, 9, b"")));
        }
    }

    #[test]
    fn damaged_list_is_an_error() {
        assert!(DeletedRows::default().load_list(&DeletedRows::list_key(1), b"no list").is_err());
    }
}
