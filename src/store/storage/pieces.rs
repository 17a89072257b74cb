//! The store: rows in memory, and in pieces on disk. The design is in the head of the parent module.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
    ops::RangeInclusive,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, TryLockError},
};

use arc_swap::ArcSwap;
use bytes::Bytes;

use super::{
    Backlog, Bucket, Error, Fetch, IndexWriter, Options, RowVisitor, RowWriter, Snapshot, Storage, WriteBatch,
    checkpoint::Manifests,
    fjall::Key,
    state::{State, Stored, row_bytes},
};

/// The two kinds of sorted files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Space {
    Pieces,
    Manifests,
}

pub(super) type Rows<'a> = &'a mut dyn Iterator<Item = (Key, Bytes)>;

/// The sorted rows of a piece or a manifest. Reading them never waits for a write or a sync.
pub trait RowFile: Send + Sync {
    /// Returns the first and the last key.
    fn keys(&self) -> RangeInclusive<&[u8]>;
    fn get(&self, key: &[u8], fetch: Fetch) -> Result<Option<Bytes>, Error>;
    fn scan(&self, from: &[u8], visit: RowVisitor<'_>) -> Result<(), Error>;
}

/// The files of a store. Only the thread that writes may call `write`, `list` and `retain`, which wait for syncs.
pub trait Files: Send + Sync + 'static {
    /// Writes and syncs at least one row. `number` is higher than all earlier ones. After an error, the rows may exist.
    fn write(&self, space: Space, number: u64, rows: Rows<'_>) -> Result<Box<dyn RowFile>, Error>;
    /// Returns all pieces or manifests that exist, including unused ones, by their numbers.
    fn list(&self, space: Space) -> BTreeMap<u64, Box<dyn RowFile>>;
    /// Drops everything except `numbers`. No [`RowFile`] of the others may be left. Returns the files that the caller
    /// must delete to free the space, including the remains of failed writes.
    fn retain(&self, space: Space, numbers: &BTreeSet<u64>) -> Result<Vec<PathBuf>, Error>;
    /// Offers rows that are likely to be read soon.
    fn cache(&self, _rows: Vec<(Key, Bytes)>) {}
    fn on_scanned(&self, _key: &[u8], _value: &Bytes, _fetch: Fetch) {}
    fn resize_cache(&self, _bytes: u64) -> u64 {
        0
    }
    /// Lets tests fail a read, even of a row in memory.
    fn check_readable(&self) -> Result<(), Error> {
        Ok(())
    }
    /// Called before each commit of entries. Tests let it fail.
    fn on_commit(&self) -> Result<(), Error>;
    fn disk_bytes(&self) -> u64;
    fn free_bytes(&self) -> u64;

    /// The highest index that [`Self::record_applied`] has got, even in an earlier process.
    fn last_applied(&self) -> u64;
    /// Does nothing unless `index` is higher than that. Any thread may call this.
    fn record_applied(&self, index: u64) -> Result<(), Error>;
    fn sync_applied(&self) -> Result<(), Error>;

    fn save_index(&self, write: IndexWriter<'_>) -> io::Result<()>;
    fn open_saved_index(&self) -> Option<Box<dyn Read>>;
    fn delete_saved_index(&self);
}

pub struct PieceStorage<F> {
    pub(super) files: Arc<F>,
    /// Commits add to `new`. The thread that writes changes the rest. Both use compare-and-swap.
    pub(super) state: Arc<ArcSwap<State>>,
    /// Nobody waits for this lock, see [`Self::manifests`].
    pub(super) manifests: Arc<Mutex<Manifests>>,
    pub(super) options: Options,
}

impl<F: Files> PieceStorage<F> {
    /// Reads the manifests. Changes no file.
    pub(super) fn load(files: Arc<F>, options: &Options) -> Result<Self, Error> {
        let (manifests, stored) = Manifests::load(&*files)?;
        let state = Arc::new(ArcSwap::from_pointee(State { stored: Arc::new(stored), ..State::default() }));
        Ok(Self { files, state, manifests: Arc::new(Mutex::new(manifests)), options: options.clone() })
    }

    /// Returns the highest applied index that was recorded. After a crash, the rows may be older.
    pub fn last_applied(&self) -> u64 {
        self.files.last_applied()
    }

    /// Returns the size of the deleted rows that are still on disk.
    pub fn dead_bytes(&self) -> u64 {
        self.stored().pieces.iter().map(|piece| piece.dead_bytes).sum()
    }

    /// Returns how much memory the changes use that no checkpoint has written yet.
    pub fn unwritten_bytes(&self) -> u64 {
        let state = self.state.load();
        state.new.memory_bytes + state.writing.memory_bytes
    }

    /// Returns the applied index of the last commit, or 0 if this process has committed no entry.
    pub fn applied_in_memory(&self) -> u64 {
        self.state.load().applied_index
    }

    /// Like [`Storage::record_applied`], but durable. This is much cheaper than a checkpoint.
    pub fn sync_applied(&self, index: u64) -> Result<(), Error> {
        self.files.record_applied(index)?;
        self.files.sync_applied()
    }

    /// Returns the size of the store's files.
    pub fn disk_bytes(&self) -> u64 {
        self.files.disk_bytes()
    }

    /// Returns whether a snapshot of this store exists, or a rewrite reads it.
    pub fn has_readers(&self) -> bool {
        Arc::strong_count(&self.files) > 1
    }

    /// Fills `Bucket::Key` of a new store, with little memory. `fill` passes the rows in ascending order to its
    /// argument.
    pub fn load_key_rows<T, E: From<Error>>(&self, fill: impl FnOnce(RowWriter<'_>) -> Result<T, E>) -> Result<T, E> {
        let mut stored = Stored::default();
        let mut rows = Vec::new();
        let mut bytes = 0;
        // Writes the rows, and returns the size for the next piece.
        let mut write = |rows: &mut Vec<_>| -> Result<u64, Error> {
            let pieces = self.manifests()?.write_pieces(&*self.files, &mut rows.drain(..), u64::MAX)?;
            stored.bytes += pieces.iter().map(|piece| piece.bytes).sum::<u64>();
            stored.pieces.extend(pieces);
            // `fill` waits while a piece is synced. Larger pieces need fewer syncs.
            Ok((stored.bytes / 8).clamp(self.options.piece_bytes, self.options.large_piece_bytes()))
        };
        let mut piece_bytes = self.options.piece_bytes;
        let result = fill(&mut |key, value| {
            let row = (Key::from(key), Bytes::copy_from_slice(value));
            bytes += row_bytes(&row);
            rows.push(row);
            if bytes >= piece_bytes {
                piece_bytes = write(&mut rows)?;
                bytes = 0;
            }
            Ok(())
        })?;
        write(&mut rows)?;
        self.replace_pieces(&mut *self.manifests()?, stored.pieces)?;
        Ok(result)
    }

    pub(super) fn stored(&self) -> Arc<Stored> {
        self.state.load().stored.clone()
    }

    /// Fails if another thread writes files. In a member, only the actor `store_writer` does, one step at a time.
    pub(super) fn manifests(&self) -> Result<MutexGuard<'_, Manifests>, Error> {
        self.manifests.try_lock().map_err(|e| match e {
            TryLockError::WouldBlock => Error::Fatal("two threads are writing to the store's files".into()),
            TryLockError::Poisoned(_) => Error::Fatal("an earlier checkpoint has panicked".into()),
        })
    }
}

impl<F: Files> Storage for PieceStorage<F> {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.files.check_readable()?;
        self.state.load().get(bucket, key)
    }

    fn get_row(&self, key: &[u8], fetch: Fetch) -> Result<Option<Bytes>, Error> {
        self.files.check_readable()?;
        self.state.load().get_row(key, fetch)
    }

    fn on_scanned(&self, key: &[u8], value: &Bytes, fetch: Fetch) {
        self.files.on_scanned(key, value, fetch);
    }

    fn resize_cache(&self, bytes: u64) -> u64 {
        self.files.resize_cache(bytes)
    }

    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        self.state.load_full().scan(bucket, from, to, visit)
    }

    fn commit(&self, batch: WriteBatch) -> Result<(), Error> {
        // Packed rows are newer than these.
        let first_key = batch.writes.iter().filter(|(bucket, ..)| *bucket == Bucket::Key).map(|(_, key, _)| key).min();
        let is_too_old = |key: &Bytes| self.state.load().last_old_key().is_some_and(|last| **key <= **last);
        if first_key.is_some_and(is_too_old) {
            return Err(Error::Fatal("a new row is not newer than the rows on disk".into()));
        }
        if batch.applied_index > 0 {
            self.files.on_commit()?;
        }
        self.state.rcu(|state| {
            let mut state = State::clone(state);
            state.new.add(&batch);
            state.applied_index = state.applied_index.max(batch.applied_index);
            state
        });
        Ok(())
    }

    fn backlog(&self) -> Backlog {
        let state = self.state.load();
        let new = &state.new;
        let piece_bytes = self.options.piece_bytes_for(&state.stored);
        let memory_max = self.options.memory_bytes.max(4 * piece_bytes);
        match new.memory_bytes + state.writing.memory_bytes {
            0 => Backlog::None,
            bytes if bytes >= memory_max && state.lacks_room => Backlog::Overflow,
            bytes if bytes >= memory_max => Backlog::Full,
            bytes if bytes >= memory_max / 2 && !state.lacks_room => Backlog::HalfFull,
            _ if new.memory_bytes >= piece_bytes || new.deleted_bytes >= 8 * piece_bytes => Backlog::Due,
            bytes if bytes + new.deleted_bytes >= piece_bytes / 32 => Backlog::Large,
            _ => Backlog::Small,
        }
    }

    fn checkpoint(&self) -> Result<(), Error> {
        // An earlier checkpoint may have failed.
        self.finish_checkpoint()?;
        self.begin_checkpoint()?;
        self.finish_checkpoint()
    }

    fn record_applied(&self, index: u64) -> Result<(), Error> {
        self.files.record_applied(index)
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot { state: self.state.load_full(), _files: self.files.clone() }
    }

    fn save_index(&self, write: IndexWriter<'_>) -> io::Result<()> {
        self.files.save_index(write)
    }

    fn open_saved_index(&self) -> Option<Box<dyn Read>> {
        self.files.open_saved_index()
    }

    fn delete_saved_index(&self) {
        self.files.delete_saved_index();
    }
}
