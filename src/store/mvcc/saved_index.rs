//! Saves the key index to a file. The next start reads this file and only the rows written since, which is several
//! times faster than reading all rows.
//!
//! The saved data has three sections. Each of them consists of blocks with checksums, and ends with an empty block:
//!
//! ```text
//! state     FORMAT, revision, revision of the last finished clean-up + 1 (0 if there was none)
//! keys      for each key: shared length, rest of the key, number of rows, rows from the oldest to the newest
//!           shared length: number of bytes at the start that are the same as in the previous key
//!           row: main revision, sub revision, main revision - create revision, version,
//!                size * 2 (plus 1 for a tombstone), size of the lease field
//! leases    for each key with a lease: lease, key
//! ```
//!
//! The saved index stays usable after a compaction at or below its revision: the rows written since are all still
//! there, and the next start removes the obsolete rows from the loaded index. This is the usual case, because
//! Kubernetes compacts at a revision that is five minutes old. A compaction at a higher revision makes the file
//! unusable, so the index is saved again. No index can be saved in the middle of a clean-up, which can take minutes, so
//! the new file has the index from before the first step of the clean-up.
//!
//! All numbers are varints, and the length of a key is written before the key. A server that cannot read the saved data
//! builds the index from the rows.

use std::io::{self, Read, Write};

use prost::encoding::{decode_varint, encode_varint};
use xxhash_rust::xxh3::xxh3_64;

use super::{Revision, View, index::IndexBuilder, index_loader::LoadedState};
use crate::{
    mvcc::key_revisions::{History, Row},
    storage::Storage,
};

const FORMAT: &[u8] = b"actd index 3\n";
/// A block is written when it has reached this size.
fn block_bytes() -> usize {
    actd_kit::limit!(64 << 10, in_tests: 100)
}

/// Saves the index of `view`, and returns its size. `lease_keys` returns all keys that have a lease, and their leases.
/// In the middle of a clean-up, keeps the older file and returns 0; [`write()`] explains why.
pub fn save(storage: &dyn Storage, view: &View, lease_keys: &mut dyn Iterator<Item = (i64, &[u8])>) -> io::Result<u64> {
    if view.cleaned_revision.is_none() {
        return Ok(0);
    }
    let mut bytes = 0;
    storage.save_index(&mut |output| {
        bytes = write(view, lease_keys, output)?;
        Ok(())
    })?;
    Ok(bytes)
}

/// Writes the index to `output`, and returns its size. Writes nothing in the middle of a clean-up: the index then lacks
/// some rows that are still in storage, and the clean-up would not find them after the next start.
pub fn write(
    view: &View,
    lease_keys: &mut dyn Iterator<Item = (i64, &[u8])>,
    output: &mut dyn Write,
) -> io::Result<u64> {
    let Some(cleaned_revision) = view.cleaned_revision else { return Ok(0) };
    let mut blocks = BlockWriter { output, block: FORMAT.to_vec(), written_bytes: 0, result: Ok(()) };
    blocks.add_numbers([view.revision, cleaned_revision + 1]);
    blocks.end_section();

    let mut rows = Vec::<Row>::new();
    let mut previous_key = Vec::new();
    view.index.for_each(&mut |key, history| {
        rows.extend(history.rows_up_to(i64::MAX));
        let shared = previous_key.iter().zip(key).take_while(|(a, b)| a == b).count();
        previous_key.truncate(shared);
        previous_key.extend_from_slice(&key[shared..]);
        blocks.add_numbers([shared as i64]);
        blocks.add_key(&key[shared..]);
        blocks.add_numbers([rows.len() as i64]);
        // A history returns its newest row first, but the file begins with the oldest one.
        for row in rows.drain(..).rev() {
            blocks.add_row(row);
        }
        blocks.write_if_full();
    });
    blocks.end_section();

    for (lease, key) in lease_keys {
        blocks.add_numbers([lease]);
        blocks.add_key(key);
        blocks.write_if_full();
    }
    blocks.end_section();
    blocks.result?;
    Ok(blocks.written_bytes)
}

/// An index that was read, but not yet compared with the rows of the store.
pub struct SavedIndex {
    pub(super) state: LoadedState,
    /// The revision of the last compaction whose obsolete rows were removed from this index.
    pub(super) compact_revision: i64,
}

pub fn load(input: &mut dyn Read) -> io::Result<SavedIndex> {
    let mut state = LoadedState::new();
    let mut compact_revision = None;
    read_section(input, |rest| {
        *rest = rest.strip_prefix(FORMAT).ok_or(io::ErrorKind::InvalidData)?;
        state.newest_revision = read_number(rest)?;
        compact_revision = Some(read_number(rest)? - 1);
        Ok(())
    })?;
    let compact_revision = compact_revision.ok_or(io::ErrorKind::InvalidData)?;

    let mut index = IndexBuilder::default();
    let mut rows = Vec::new();
    let mut key = Vec::new();
    read_section(input, |rest| {
        let shared_len = read_number(rest)? as usize;
        key.truncate(shared_len);
        key.extend_from_slice(read_key(rest)?);
        rows.clear();
        let row_count = read_number(rest)?;
        for _ in 0..row_count {
            let row = read_row(rest)?;
            state.add_size(row.bytes);
            rows.push(row);
        }
        if rows.is_empty() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        index.add_key(&key, History::from_rows(&rows));
        Ok(())
    })?;
    state.index = index.finish();
    read_section(input, |rest| {
        let lease = read_number(rest)?;
        let key = read_key(rest)?;
        state.index.load_lease(key, lease);
        Ok(())
    })?;
    Ok(SavedIndex { state, compact_revision })
}

/// Calls `read_item` until it has read all items of a section.
fn read_section(input: &mut dyn Read, mut read_item: impl FnMut(&mut &[u8]) -> io::Result<()>) -> io::Result<()> {
    loop {
        let block = read_block(input)?;
        if block.is_empty() {
            return Ok(());
        }
        let mut rest = &block[..];
        while !rest.is_empty() {
            read_item(&mut rest)?;
        }
    }
}

fn read_block(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let len = read_u64(input)?;
    let checksum = read_u64(input)?;
    // The length may be damaged and huge. So do not allocate `len` bytes in advance; grow the buffer as data arrives.
    let mut block = Vec::new();
    input.take(len).read_to_end(&mut block)?;
    if block.len() as u64 != len || xxh3_64(&block) != checksum {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(block)
}

fn read_u64(input: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

/// Reads what [`BlockWriter::add_row`] has written.
fn read_row(rest: &mut &[u8]) -> io::Result<Row> {
    let main = read_number(rest)?;
    let sub = read_number(rest)?;
    let age = read_number(rest)?;
    let version = read_number(rest)?;
    let size_and_mark = read_number(rest)?;
    let lease_bytes = read_number(rest)? as u8;
    Ok(Row {
        revision: Revision::new(main, sub),
        created: main.wrapping_sub(age),
        version,
        bytes: (size_and_mark >> 1) as u32,
        lease_bytes,
        tombstone: size_and_mark & 1 == 1,
    })
}

fn read_number(rest: &mut &[u8]) -> io::Result<i64> {
    decode_varint(rest).map(|number| number as i64).map_err(io::Error::other)
}

fn read_key<'a>(rest: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    let len = read_number(rest)? as usize;
    let (key, after) = rest.split_at_checked(len).ok_or(io::ErrorKind::InvalidData)?;
    *rest = after;
    Ok(key)
}

struct BlockWriter<'a> {
    output: &'a mut dyn Write,
    block: Vec<u8>,
    written_bytes: u64,
    /// The error of the first write that failed. After an error, nothing more is written.
    result: io::Result<()>,
}

impl BlockWriter<'_> {
    fn add_numbers<const N: usize>(&mut self, numbers: [i64; N]) {
        for number in numbers {
            encode_varint(number as u64, &mut self.block);
        }
    }

    fn add_row(&mut self, row: Row) {
        let Revision { main, sub } = row.revision;
        let age = main.wrapping_sub(row.created);
        let size_and_mark = (i64::from(row.bytes) << 1) | i64::from(row.tombstone);
        self.add_numbers([main, sub, age, row.version, size_and_mark, row.lease_bytes.into()]);
    }

    fn add_key(&mut self, key: &[u8]) {
        self.add_numbers([key.len() as i64]);
        self.block.extend_from_slice(key);
    }

    fn write_if_full(&mut self) {
        if self.block.len() >= block_bytes() {
            self.write();
        }
    }

    fn end_section(&mut self) {
        if !self.block.is_empty() {
            self.write();
        }
        // The block is empty now, and an empty block marks the end of the section.
        self.write();
    }

    fn write(&mut self) {
        if self.result.is_ok() {
            self.result = write_block(self.output, &self.block);
        }
        self.written_bytes += self.block.len() as u64;
        self.block.clear();
    }
}

fn write_block(output: &mut dyn Write, block: &[u8]) -> io::Result<()> {
    let len = block.len() as u64;
    output.write_all(&len.to_le_bytes())?;
    output.write_all(&xxh3_64(block).to_le_bytes())?;
    output.write_all(block)
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::PutRequest;

    use super::{
        super::{Store, test_support::*},
        *,
    };
    use crate::storage::{Bucket, WriteBatch};

    /// Opens the store while the row of the first put is missing, and returns the number of keys in the index. The
    /// missing row is noticed only if the index is built from the rows.
    fn key_count_if_first_row_is_missing(db: &TestStore) -> usize {
        let row = Revision::new(2, 0).to_row_key(false);
        let value = db.storage.get(Bucket::Key, &row).unwrap().unwrap();
        let (mut delete, mut restore) = (WriteBatch::default(), WriteBatch::default());
        delete.deleted_rows.push((row.clone().into(), 1));
        restore.put(Bucket::Key, row, value);
        db.storage.commit(delete).unwrap();
        let store = Store::open(db.storage.clone(), &mut TestLeases::default()).unwrap();
        db.storage.commit(restore).unwrap();
        store.view().index.len()
    }

    #[test]
    fn saved_index_is_used_until_a_newer_revision_is_compacted() {
        let mut db = TestStore::new();
        db.put("a", "1");
        db.put("b", "1");
        db.save_index();
        assert_eq!(key_count_if_first_row_is_missing(&db), 2);
        assert_eq!(key_count_if_first_row_is_missing(&db), 1, "the index must be used only once");
        db.save_index();
        db.put("b", "2");
        assert_eq!(key_count_if_first_row_is_missing(&db), 2, "only the newer rows are read");
        db.save_index();
        db.compact(4);
        assert_eq!(key_count_if_first_row_is_missing(&db), 2, "the clean-up has not finished");
        assert_eq!(key_count_if_first_row_is_missing(&db), 2, "so no new index can be saved, and the old one stays");
        db.storage.delete_saved_index();
        assert!(!db.store.delete_obsolete_rows(1));
        db.save_index();
        db.finish_clean_up();
        assert_eq!(key_count_if_first_row_is_missing(&db), 1, "the index was not saved during the clean-up");
        db.save_index();
        assert_eq!(key_count_if_first_row_is_missing(&db), 2);
        let revision = db.put("b", "3");
        for (compact_revision, key_count) in [(revision, 2), (revision + 2, 1)] {
            db.save_index();
            db.put("b", "4");
            db.compact(compact_revision);
            db.finish_clean_up();
            assert_eq!(key_count_if_first_row_is_missing(&db), key_count, "compaction at {compact_revision}");
        }
    }

    #[test]
    fn obsolete_rows_are_removed_from_the_saved_index() {
        for compact_revision in 2..=9 {
            let mut db = TestStore::new();
            ["a", "b", "a", "c"].into_iter().for_each(|key| _ = db.put(key, "1"));
            db.delete("b", "");
            db.put("c", "2");
            db.save_index();
            db.delete("c", "");
            db.put("b", "2");
            db.compact(compact_revision);
            db.finish_clean_up();
            let before = db.store.view();
            let after = Store::open(db.storage.clone(), &mut TestLeases::default()).unwrap().view();
            assert_eq!((after.revision, after.sizes), (before.revision, before.sizes), "at {compact_revision}");
            assert_eq!(index_content(&after.index), index_content(&before.index), "at {compact_revision}");
        }
    }

    #[test]
    fn clean_up_goes_on_with_the_saved_index() {
        for (steps, is_saved_after_compaction) in (0..8).flat_map(|steps| [(steps, false), (steps, true)]) {
            let mut db = TestStore::new();
            ["a", "b", "a", "c", "b", "d", "c", "d"].into_iter().for_each(|key| _ = db.put(key, "1"));
            let mut revision = db.put("e", "1");
            db.delete("a", "");
            db.save_index();
            db.put("b", "2");
            db.compact(4);
            db.finish_clean_up();
            if is_saved_after_compaction {
                db.delete("c", "");
                revision = db.put("f", "1");
            }
            db.compact(revision);
            if is_saved_after_compaction {
                db.save_index();
                assert_eq!(load(&mut db.storage.open_saved_index().unwrap()).unwrap().compact_revision, 4);
            }
            for _ in 0..steps {
                db.store.delete_obsolete_rows(1);
                db.commit();
            }
            db.store = Store::open(db.storage.clone(), &mut TestLeases::default()).unwrap();
            db.store.view().index.for_each(&mut |_, history| {
                let is_stored = |row: Row| db.storage.get(Bucket::Key, &row.revision.to_row_key(row.tombstone));
                assert!(history.rows_up_to(i64::MAX).all(|row| is_stored(row).unwrap().is_some()), "{history:?}");
            });
            db.finish_clean_up();
            db.storage.delete_saved_index();
            let (saved, built) = (db.store.view(), Store::open(db.storage.clone(), &mut db.leases).unwrap().view());
            assert_eq!((saved.revision, saved.sizes), (built.revision, built.sizes), "after {steps} steps");
            assert_eq!(index_content(&saved.index), index_content(&built.index), "after {steps} steps");
        }
    }

    #[test]
    fn index_that_the_caller_has_read_is_checked_and_used_once() {
        let mut db = TestStore::new();
        let saved_index = |db: &TestStore| {
            db.save_index();
            load(&mut db.storage.open_saved_index().unwrap()).unwrap()
        };
        let open = |db: &TestStore, index| {
            db.storage.save_index(&mut |file| file.write_all(b"not read again")).unwrap();
            let store = Store::open_with_index(db.storage.clone(), &mut TestLeases::default(), Some(index)).unwrap();
            assert!(db.storage.open_saved_index().is_none());
            store.view().index.len()
        };
        // Each index is emptied, so the number of keys shows whether it was used.
        let emptied = |mut index: SavedIndex| {
            index.state.index = Default::default();
            index
        };
        db.put("a", "1");
        let (first, second) = (emptied(saved_index(&db)), emptied(saved_index(&db)));
        let revision = db.put("b", "1");
        assert_eq!(open(&db, first), 1);
        db.compact(revision);
        db.finish_clean_up();
        assert_eq!(open(&db, second), 2);
    }

    #[test]
    fn newer_rows_are_added_to_the_saved_index() {
        let mut db = TestStore::with_leases(&[7, 8]);
        let put_with_lease = |db: &mut TestStore, key, lease| {
            db.store.put(&PutRequest { lease, ..put(key, "1") }, &mut db.leases, true).unwrap();
            db.commit();
        };
        ["moved", "deleted", "detached", "kept"].into_iter().for_each(|key| put_with_lease(&mut db, key, 7));
        db.save_index();
        [("moved", 8), ("detached", 0), ("new", 7)].into_iter().for_each(|(key, id)| put_with_lease(&mut db, key, id));
        db.delete("deleted", "");
        let (before, leases) = (db.store.view(), db.leases.clone());
        // Also compares the result with an index that is saved now.
        db.reopen();
        let after = db.store.view();
        assert_eq!((after.revision, after.sizes, &db.leases), (before.revision, before.sizes, &leases));
        assert_eq!(index_content(&after.index), index_content(&before.index));
    }

    #[test]
    fn index_is_ignored_if_the_end_of_its_clean_up_is_lost() {
        let mut db = TestStore::new();
        db.put("a", "1");
        let revision = db.put("a", "2");
        db.compact(revision);
        db.storage.checkpoint().unwrap();
        db.finish_clean_up();
        db.save_index();
        db.storage.crash(true);
        let mut store = Store::open(db.storage.clone(), &mut TestLeases::default()).unwrap();
        std::mem::swap(&mut db.store, &mut store);
        db.finish_clean_up();
        assert_eq!(db.storage.get(Bucket::Key, &Revision::new(2, 0).to_row_key(false)).unwrap(), None);
    }

    #[test]
    fn index_that_is_newer_than_the_rows_is_ignored() {
        let mut db = TestStore::new();
        db.put("a", "1");
        let revision = db.put("b", "1");
        db.save_index();
        let mut delete_newest = WriteBatch::default();
        delete_newest.deleted_rows.push((Revision::new(revision, 0).to_row_key(false).into(), 1));
        db.storage.commit(delete_newest).unwrap();
        let view = Store::open(db.storage.clone(), &mut TestLeases::default()).unwrap().view();
        assert_eq!((view.index.len(), view.revision), (1, revision - 1));
    }

    #[test]
    fn damaged_index_is_an_error() {
        let mut db = TestStore::with_leases(&[7]);
        for key in ["a", "b", "c"] {
            db.put(key, &"x".repeat(50));
            db.put(key, "2");
        }
        db.save_index();
        let mut saved = Vec::new();
        db.storage.open_saved_index().unwrap().read_to_end(&mut saved).unwrap();
        let SavedIndex { state, compact_revision } = load(&mut &saved[..]).unwrap();
        assert_eq!((state.index.len(), state.newest_revision, compact_revision), (3, 7, -1));
        for i in 0..saved.len() {
            assert!(load(&mut &saved[..i]).is_err(), "only {i} bytes");
            saved[i] ^= 1;
            assert!(load(&mut &saved[..]).is_err(), "byte {i} has changed");
            saved[i] ^= 1;
        }
    }
}
