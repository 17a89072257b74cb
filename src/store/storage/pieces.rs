//! The store: rows in memory, and in pieces on disk. The design is in the head of the parent module.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    sync::{Arc, Mutex, MutexGuard},
};

use arc_swap::ArcSwap;
use bytes::Bytes;

use super::{
    Backlog, Bucket, Error, IndexWriter, Options, RowVisitor, RowWriter, Snapshot, Storage, WriteBatch,
    checkpoint::Writer,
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

/// The files of a store. Only one thread at a time may call `write` and `retain`.
pub trait Files: Send + Sync + 'static {
    /// Writes and syncs sorted rows. `number` is higher than all earlier ones. After an error, the rows may exist.
    fn write(&self, space: Space, number: u64, rows: Rows<'_>) -> Result<(), Error>;
    /// Reads a row of a piece.
    fn get(&self, number: u64, key: &[u8]) -> Result<Option<Bytes>, Error>;
    fn scan(&self, space: Space, number: u64, from: &[u8], visit: RowVisitor<'_>) -> Result<(), Error>;
    /// Returns the numbers of all pieces or manifests that exist, including unused ones.
    fn numbers(&self, space: Space) -> BTreeSet<u64>;
    /// Deletes everything except `numbers`, including the remains of failed writes.
    fn retain(&self, space: Space, numbers: &BTreeSet<u64>) -> Result<(), Error>;
    /// Offers rows that are likely to be read soon.
    fn cache(&self, _rows: Vec<(Key, Bytes)>) {}
    /// Lets tests fail a read, even of a row in memory.
    fn check_readable(&self) -> Result<(), Error> {
        Ok(())
    }
    fn disk_bytes(&self) -> u64;
    fn free_bytes(&self) -> u64;

    /// The highest index that [`Self::record_applied`] has got, even in an earlier process.
    fn last_applied(&self) -> u64;
    fn record_applied(&self, index: u64) -> Result<(), Error>;
    fn sync_applied(&self) -> Result<(), Error>;

    fn save_index(&self, write: IndexWriter<'_>) -> io::Result<()>;
    fn take_saved_index(&self) -> Option<Box<dyn Read>>;
}

pub struct PieceStorage<F> {
    pub(super) files: Arc<F>,
    /// Commits add to `new`. The holder of `writer` changes the rest. Both use compare-and-swap.
    pub(super) state: Arc<ArcSwap<State>>,
    pub(super) writer: Arc<Mutex<Writer>>,
    pub(super) options: Options,
}

impl<F: Files> PieceStorage<F> {
    /// Reads the manifests. Changes no file.
    pub(super) fn load(files: Arc<F>, options: &Options) -> Result<Self, Error> {
        let (writer, stored) = Writer::load(&*files)?;
        let state = Arc::new(ArcSwap::from_pointee(State { stored: Arc::new(stored), ..State::default() }));
        Ok(Self { files, state, writer: Arc::new(Mutex::new(writer)), options: options.clone() })
    }

    /// Returns the index of the last entry that was applied to this store. After a crash, the rows may be older.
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

    /// Returns whether a snapshot of this store exists.
    pub fn has_readers(&self) -> bool {
        Arc::strong_count(&self.files) > 1
    }

    /// Fills `Bucket::Key` of a new store, with little memory. `fill` passes the rows in ascending order to its argument.
    pub fn load_key_rows<T, E: From<Error>>(&self, fill: impl FnOnce(RowWriter<'_>) -> Result<T, E>) -> Result<T, E> {
        let (mut stored, mut rows, mut bytes) = (Stored::default(), Vec::new(), 0);
        let mut write = |rows: &mut Vec<_>| -> Result<u64, Error> {
            let pieces = self.lock_writer()?.write_pieces(&*self.files, &std::mem::take(rows), u64::MAX)?;
            stored.bytes += pieces.iter().map(|piece| piece.bytes).sum::<u64>();
            stored.pieces.extend(pieces);
            // `fill` waits while a piece is synced. Larger pieces need fewer syncs.
            Ok((stored.bytes / 8).clamp(self.options.piece_bytes, 4 * self.options.piece_bytes))
        };
        let mut piece_bytes = self.options.piece_bytes;
        let result = fill(&mut |key, value| {
            let row = (Key::from(key), Bytes::copy_from_slice(value));
            bytes += row_bytes(&row);
            rows.push(row);
            if bytes >= piece_bytes {
                (piece_bytes, bytes) = (write(&mut rows)?, 0);
            }
            Ok(())
        })?;
        write(&mut rows)?;
        self.replace_pieces(&mut *self.lock_writer()?, stored.pieces)?;
        Ok(result)
    }

    pub(super) fn stored(&self) -> Arc<Stored> {
        self.state.load().stored.clone()
    }

    pub(super) fn lock_writer(&self) -> Result<MutexGuard<'_, Writer>, Error> {
        self.writer.lock().map_err(|_| Error::Fatal("an earlier checkpoint has panicked".into()))
    }
}

impl<F: Files> Storage for PieceStorage<F> {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.files.check_readable()?;
        self.state.load().get(&*self.files, bucket, key)
    }

    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        self.state.load_full().scan(&*self.files, bucket, from, to, visit)
    }

    fn commit(&self, batch: WriteBatch) -> Result<(), Error> {
        let first_key = batch.writes.iter().filter(|(bucket, ..)| *bucket == Bucket::Key).map(|(_, key, _)| key).min();
        if first_key.is_some_and(|key| self.state.load().last_old_key().is_some_and(|last| **key <= **last)) {
            return Err(Error::Fatal("a new row is not newer than the rows on disk".into()));
        }
        if batch.applied_index > self.files.last_applied() {
            self.files.record_applied(batch.applied_index)?;
        }
        self.state.rcu(|state| {
            let mut state = State::clone(state);
            state.new.add(&batch);
            state
        });
        Ok(())
    }

    fn backlog(&self) -> Backlog {
        let state = self.state.load();
        let (new, piece_bytes) = (&state.new, self.options.piece_bytes_for(&state.stored));
        let memory_max = self.options.memory_bytes.max(4 * piece_bytes);
        match new.memory_bytes + state.writing.memory_bytes {
            0 => Backlog::None,
            bytes if bytes >= memory_max && state.lacks_room => Backlog::Overflow,
            bytes if bytes >= memory_max => Backlog::Full,
            _ if new.memory_bytes >= piece_bytes || new.deleted_bytes >= 8 * piece_bytes => Backlog::Due,
            bytes if bytes + new.deleted_bytes >= piece_bytes / 32 => Backlog::Large,
            _ => Backlog::Small,
        }
    }

    fn checkpoint(&self) -> Result<(), Error> {
        self.write_checkpoint()
    }

    fn sync_applied(&self) -> Result<(), Error> {
        self.files.sync_applied()
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot { state: self.state.load_full(), files: self.files.clone() }
    }

    fn save_index(&self, write: IndexWriter<'_>) -> io::Result<()> {
        self.files.save_index(write)
    }

    fn take_saved_index(&self) -> Option<Box<dyn Read>> {
        self.files.take_saved_index()
    }

    fn disk_bytes(&self) -> u64 {
        self.files.disk_bytes()
    }
}
