//! The rows of a store at one moment, as an immutable value: what is on disk, and the changes since then.

use std::sync::{Arc, atomic::AtomicBool};

use bytes::Bytes;
use imbl::OrdMap;
use roaring::RoaringTreemap;

use super::{
    Bucket, Error, Fetch, Files, RowVisitor, WriteBatch,
    fjall::Key,
    new_rows::{Block, NewRows},
    pieces::RowFile,
    scan_with_errors,
};

/// Estimated memory of a change, in addition to its value. A checkpoint requires as much disk space.
pub const CHANGE_OVERHEAD_BYTES: u64 = 96;

#[derive(Clone, Default)]
pub(super) struct State {
    /// The changes since the last checkpoint began.
    pub new: Changes,
    /// The changes that a checkpoint is writing.
    pub writing: Arc<Changes>,
    pub stored: Arc<Stored>,
    /// Whether the last checkpoint was refused, because the disk had no room.
    pub lacks_room: bool,
    /// The highest applied index of the batches that this process has committed.
    pub applied_index: u64,
}

#[derive(Clone, Default)]
pub(super) struct Changes {
    /// New rows of `Bucket::Key`.
    pub rows: NewRows,
    /// Older rows of `Bucket::Key` that were deleted, and their sizes.
    pub deleted: OrdMap<Key, u32>,
    /// Changes of all other buckets, by [`other_key`]. `None` deletes a row.
    pub others: OrdMap<Key, Option<Bytes>>,
    pub memory_bytes: u64,
    /// The size of the rows in `deleted`.
    pub deleted_bytes: u64,
}

/// What the newest manifest describes.
#[derive(Clone, Default)]
pub(super) struct Stored {
    /// Sorted by their keys, which do not overlap.
    pub pieces: Vec<Arc<Piece>>,
    /// The rows of all buckets except `Bucket::Key`, by [`other_key`].
    pub others: OrdMap<Key, Bytes>,
    /// The size that `others` have in a manifest.
    pub other_bytes: u64,
    /// The size of all pieces.
    pub bytes: u64,
}

/// Consecutive rows of `Bucket::Key` on disk.
#[derive(Clone)]
pub(super) struct Piece {
    /// The rows stay on disk while a piece refers to this allocation.
    pub file: Arc<PieceFile>,
    pub first_key: Key,
    pub last_key: Key,
    /// The size of all keys and values.
    pub bytes: u64,
    /// The deleted rows, by [`row_number`].
    pub dead_rows: RoaringTreemap,
    /// Their size. Too high if a row was deleted again after a rewrite had removed it.
    pub dead_bytes: u64,
}

pub(super) struct PieceFile {
    pub number: u64,
    pub rows: Box<dyn RowFile>,
    /// Set if a rewrite could not read the rows.
    pub is_unreadable: AtomicBool,
}

impl PieceFile {
    pub(super) fn new(number: u64, rows: Box<dyn RowFile>) -> Arc<Self> {
        Arc::new(Self { number, rows, is_unreadable: AtomicBool::new(false) })
    }
}

/// Returns the part of a key that is the same for all rows of a piece: the upper half of the main revision.
pub(super) fn shared_prefix(key: &[u8]) -> Option<&[u8]> {
    key.get(..4)
}

/// Identifies a row within its piece. The numbers of neighbouring rows are close, so a set needs about a bit for each.
/// Returns `None` if the key is no revision.
pub(super) fn row_number(key: &[u8]) -> Option<u64> {
    let main = u64::from(u32::from_be_bytes(*key.get(4..)?.first_chunk()?));
    match u64::from_be_bytes(*key.get(9..)?.first_chunk()?) {
        sub @ ..128 => Some(sub << 32 | main),
        // One write with many rows, such as the deletion of a prefix.
        sub @ ..0x8000_0000 => Some(1 << 63 | main << 31 | sub),
        _ => None,
    }
}

/// Returns the key of a row in the common map of all buckets except `Bucket::Key`.
fn other_key(bucket: Bucket, key: &[u8]) -> Key {
    [&[bucket as u8], key].concat().into()
}

pub(super) fn row_bytes((key, value): &(Key, Bytes)) -> u64 {
    (key.len() + value.len()) as u64
}

impl Piece {
    pub(super) fn is_dead(&self, key: &[u8]) -> bool {
        self.dead_bytes > 0 && row_number(key).is_some_and(|number| self.dead_rows.contains(number))
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.dead_bytes)
    }

    /// Returns what is wrong with this piece. `previous` is the piece before it.
    fn find_error(&self, previous: Option<&Piece>) -> Option<&'static str> {
        let dead_count = self.dead_rows.len();
        if self.file.rows.keys() != (&self.first_key[..]..=&self.last_key[..]) {
            Some("its file begins or ends with an unexpected row")
        } else if shared_prefix(&self.first_key) != shared_prefix(&self.last_key) {
            Some("its first and last revision are too far apart")
        } else if previous.is_some_and(|previous| previous.last_key >= self.first_key) {
            Some("it does not begin after the piece before it")
        } else if self.bytes < self.last_key.len() as u64 {
            Some("its size is less than that of one row")
        } else if self.dead_bytes < dead_count || self.dead_bytes > 0 && dead_count == 0 {
            Some("the size of its deleted rows does not match their number")
        } else {
            None
        }
    }
}

impl Changes {
    /// Estimates the disk space that a checkpoint of these changes needs.
    pub(super) fn disk_bytes(&self) -> u64 {
        // A deleted row counts as two bytes on disk, because it only becomes a number in `Piece::dead_rows`.
        self.memory_bytes - self.deleted.len() as u64 * (CHANGE_OVERHEAD_BYTES - 2)
    }

    pub(super) fn add(&mut self, batch: &WriteBatch) {
        for (bucket, key, value) in &batch.writes {
            match (bucket, value) {
                (Bucket::Key, Some(value)) => self.put_row(key[..].into(), value),
                _ => self.set_other(other_key(*bucket, key), value.as_ref()),
            }
        }
        batch.blocks().for_each(|block| self.put_block(block));
        batch.deleted_rows.iter().for_each(|(key, bytes)| self.delete_row(key, *bytes));
    }

    /// Returns these changes and the `later` ones together.
    pub(super) fn followed_by(&self, later: &Self) -> Self {
        let mut all = self.clone();
        later.rows.single_rows().for_each(|(key, value)| all.put_row(key.clone(), value));
        later.rows.blocks().for_each(|block| all.put_block(block.clone()));
        later.others.iter().for_each(|(key, value)| all.set_other(key.clone(), value.as_ref()));
        later.deleted.iter().for_each(|(key, bytes)| all.delete_row(key, *bytes));
        all
    }

    fn put_row(&mut self, key: Key, value: &Bytes) {
        let replaced = self.rows.insert(key, value.clone());
        self.memory_bytes += change_bytes(Some(value));
        self.memory_bytes -= replaced.map_or(0, |old| change_bytes(Some(&old)));
    }

    /// Packed rows count as much as others, because they need as much disk space.
    fn put_block(&mut self, block: Block) {
        self.memory_bytes += block.rows().map(|(_, value)| CHANGE_OVERHEAD_BYTES + value.len() as u64).sum::<u64>();
        self.rows.insert_block(block);
    }

    fn set_other(&mut self, key: Key, value: Option<&Bytes>) {
        let replaced = self.others.insert(key, value.cloned());
        self.memory_bytes += change_bytes(value);
        self.memory_bytes -= replaced.map_or(0, |old| change_bytes(old.as_ref()));
    }

    fn delete_row(&mut self, key: &[u8], bytes: u32) {
        if let Some(value) = self.rows.remove(key) {
            self.memory_bytes -= change_bytes(Some(&value));
        } else if !self.deleted.contains_key(key) {
            self.deleted.insert(key.into(), bytes);
            self.memory_bytes += change_bytes(None);
            self.deleted_bytes += u64::from(bytes);
        }
    }
}

/// Estimates the memory of a change with this value.
fn change_bytes(value: Option<&Bytes>) -> u64 {
    CHANGE_OVERHEAD_BYTES + value.map_or(0, |value| value.len() as u64)
}

/// Returns the size that a row of [`Stored::others`] has in a manifest.
pub(super) fn other_row_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + 16) as u64
}

impl Stored {
    /// Checks that the pieces match their files, are sorted and disjoint, and that their sums are right.
    pub(super) fn check_pieces(&self) -> Result<(), String> {
        let mut previous = None;
        for piece in &self.pieces {
            if let Some(error) = piece.find_error(previous.replace(&**piece)) {
                return Err(format!("piece {} of the store is invalid: {error}", piece.file.number));
            }
        }
        let sum: u64 = self.pieces.iter().map(|piece| piece.bytes).sum();
        if sum != self.bytes {
            return Err(format!("the pieces of the store have {sum} bytes instead of {}", self.bytes));
        }
        Ok(())
    }

    /// Changes a row of `others`.
    pub(super) fn set_other(&mut self, key: &Key, value: Option<&Bytes>) {
        let bytes = |value: Option<&Bytes>| value.map_or(0, |value| other_row_bytes(key, value));
        let old = match value {
            Some(value) => self.others.insert(key.clone(), value.clone()),
            None => self.others.remove(key),
        };
        self.other_bytes = self.other_bytes + bytes(value) - bytes(old.as_ref());
    }

    /// Returns the position of the piece that would contain `key`, or of the next piece.
    pub(super) fn position(&self, key: &[u8]) -> usize {
        self.pieces.partition_point(|piece| *piece.last_key < *key)
    }
}

impl State {
    /// Returns the highest key of `Bucket::Key` that is not in `new`. Its row may be deleted.
    pub(super) fn last_old_key(&self) -> Option<&Key> {
        self.writing.rows.last_key().or(self.stored.pieces.last().map(|piece| &piece.last_key))
    }

    fn is_deleted(&self, key: &[u8]) -> bool {
        self.new.deleted.contains_key(key) || self.writing.deleted.contains_key(key)
    }

    pub(super) fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error> {
        if bucket != Bucket::Key {
            let key = other_key(bucket, key);
            let changed = self.new.others.get(&key).or_else(|| self.writing.others.get(&key));
            return Ok(changed.map_or_else(|| self.stored.others.get(&key).cloned(), Clone::clone));
        }
        self.get_row(key, Fetch::Disk)
    }

    pub(super) fn get_row(&self, key: &[u8], fetch: Fetch) -> Result<Option<Bytes>, Error> {
        match self.stored.pieces.get(self.stored.position(key)) {
            _ if self.is_deleted(key) => Ok(None),
            Some(piece) if piece.is_dead(key) => Ok(None),
            Some(piece) => piece.file.rows.get(key, fetch),
            None => Ok(self.new.rows.get(key).or_else(|| self.writing.rows.get(key))),
        }
    }

    pub(super) fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        let is_before_end = |key: &[u8]| to.is_empty() || key < to;
        if bucket != Bucket::Key {
            let mut all = Stored { others: self.stored.others.clone(), pieces: Vec::new(), ..*self.stored };
            let changes = self.writing.others.iter().chain(&self.new.others);
            changes.for_each(|(key, value)| all.set_other(key, value.as_ref()));
            let mut rows = all.others.range(other_key(bucket, from)..).take_while(|(key, _)| key[0] == bucket as u8);
            rows.all(|(key, value)| is_before_end(&key[1..]) && visit(&key[1..], value.clone()));
            return Ok(());
        }
        let pieces = self.stored.pieces[self.stored.position(from)..].iter();
        for piece in pieces.take_while(|piece| is_before_end(&piece.first_key)) {
            let mut goes_on = true;
            piece.file.rows.scan(from, &mut |key, value| {
                let is_skipped = || piece.is_dead(key) || self.is_deleted(key);
                goes_on = is_before_end(key) && (is_skipped() || visit(key, value));
                goes_on
            })?;
            if !goes_on {
                return Ok(());
            }
        }
        let in_memory = [&self.writing.rows, &self.new.rows].into_iter();
        let mut rows = in_memory.flat_map(|rows| rows.iter_from(from));
        rows.all(|(key, value)| is_before_end(&key) && (self.is_deleted(&key) || visit(&key, value)));
        Ok(())
    }
}

/// The rows of a store at one point in time. A snapshot keeps the memory and the pieces that existed at its start, and
/// nothing that is written later. So it may be read slowly.
pub struct Snapshot {
    pub(super) state: Arc<State>,
    /// Keeps the directory of a replaced store, see [`PieceStorage::has_readers`](super::PieceStorage::has_readers).
    pub(super) _files: Arc<dyn Files>,
}

/// A row of `Bucket::Key` that stays readable, even if a compaction deletes it. It keeps only its own value or piece.
pub struct PinnedRow(Place);

enum Place {
    Memory(Bytes),
    Piece { file: Arc<PieceFile>, key: Key, _files: Arc<dyn Files> },
}

impl From<Bytes> for PinnedRow {
    fn from(value: Bytes) -> Self {
        Self(Place::Memory(value))
    }
}

impl PinnedRow {
    /// See [`Storage::get_row`](super::Storage::get_row).
    pub fn get(&self, fetch: Fetch) -> Result<Option<Bytes>, Error> {
        match &self.0 {
            Place::Memory(value) => Ok(Some(value.clone())),
            Place::Piece { file, key, .. } => file.rows.get(key, fetch),
        }
    }
}

impl std::fmt::Debug for PinnedRow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PinnedRow")
    }
}

impl Snapshot {
    /// Returns a snapshot in which only some rows of `Bucket::Key` stay readable. It keeps only the pieces that have
    /// these rows, and the changes in memory only if they have one. `list_rows` passes the key of each row to its
    /// argument.
    pub fn narrow(&self, list_rows: impl FnOnce(&mut dyn FnMut(&[u8]))) -> Self {
        let State { new, writing, stored, .. } = &*self.state;
        let mut is_needed = vec![false; stored.pieces.len()];
        let mut needs_memory = false;
        list_rows(&mut |key| match is_needed.get_mut(stored.position(key)) {
            Some(is_needed) => *is_needed = true,
            None => needs_memory = true,
        });
        let needed_pieces = stored.pieces.iter().zip(is_needed).filter(|(_, is_needed)| *is_needed);
        let pieces = needed_pieces.map(|(piece, _)| piece.clone()).collect();
        let mut state = State { stored: Arc::new(Stored { pieces, ..Stored::default() }), ..State::default() };
        if needs_memory {
            state.new = new.clone();
            state.writing = writing.clone();
        }
        Self { state: Arc::new(state), _files: self._files.clone() }
    }

    /// Reads nothing from the disk.
    pub fn pin_row(self, key: &[u8]) -> Option<PinnedRow> {
        let State { new, writing, stored, .. } = &*self.state;
        match stored.pieces.get(stored.position(key)) {
            Some(piece) => {
                Some(PinnedRow(Place::Piece { file: piece.file.clone(), key: key.into(), _files: self._files }))
            }
            None => new.rows.get(key).or_else(|| writing.rows.get(key)).map(PinnedRow::from),
        }
    }

    pub fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.state.get(bucket, key)
    }

    /// See [`Storage::get_row`](super::Storage::get_row).
    pub fn get_row(&self, key: &[u8], fetch: Fetch) -> Result<Option<Bytes>, Error> {
        self.state.get_row(key, fetch)
    }

    /// Returns the highest key of `Bucket::Key`. Its row may be deleted.
    pub fn last_key(&self) -> Option<&[u8]> {
        self.state.new.rows.last_key().or(self.state.last_old_key()).map(|key| &key[..])
    }

    /// See [`Storage::scan`](super::Storage::scan).
    pub fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        self.state.scan(bucket, from, to, visit)
    }

    /// Like [`Self::scan`], but an error of `visit` ends the scan, and is returned.
    pub fn try_scan<E: From<Error>>(
        &self,
        bucket: Bucket,
        from: &[u8],
        to: &[u8],
        visit: impl FnMut(&[u8], Bytes) -> Result<bool, E>,
    ) -> Result<(), E> {
        scan_with_errors(|visit| self.scan(bucket, from, to, visit), visit)
    }
}
