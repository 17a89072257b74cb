//! The files of a store in memory, for tests, and for tools that need a store for a moment. They can simulate
//! crashes and errors.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Cursor, Read},
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;

use super::{
    Bucket, Error, Files, IndexWriter, Options, PieceStorage, RowVisitor, Space, Storage, fjall::Key, pieces::Rows,
};

/// A store in memory. Clones share the same rows.
pub type MemStorage = PieceStorage<MemFiles>;

#[derive(Default)]
pub struct MemFiles(Mutex<Content>);

type File = Arc<[(Key, Bytes)]>;

#[derive(Default)]
struct Content {
    files: BTreeMap<(Space, u64), File>,
    applied: u64,
    synced_applied: u64,
    saved_index: Option<Vec<u8>>,
    faults: Faults,
}

/// Errors to simulate. A crash removes them.
#[derive(Default)]
pub struct Faults {
    /// Commits of entries fail.
    pub commits: bool,
    /// This many more changes of files succeed. Of the failed writes, every second one takes effect.
    pub writes_left: Option<u64>,
    /// The next call of [`Storage::get`] fails.
    pub next_read: bool,
    pub free_bytes: Option<u64>,
}

fn fail_if(fails: bool, what: &str) -> Result<(), Error> {
    if fails { Err(Error::Fatal(format!("{what}: injected failure"))) } else { Ok(()) }
}

impl Faults {
    fn count_write(&mut self) -> Result<(), Error> {
        let left = self.writes_left;
        self.writes_left = left.map(|left| left.saturating_sub(1));
        fail_if(left == Some(0), "sync")
    }
}

impl Default for MemStorage {
    fn default() -> Self {
        // Small pieces, so that small tests have many of them.
        let options = Options { piece_bytes: 2 << 10, ..Options::default() };
        Self::load(Arc::default(), &options).expect("an empty store has no damage")
    }
}

impl Clone for MemStorage {
    fn clone(&self) -> Self {
        let Self { files, state, writer, options } = self;
        Self { files: files.clone(), state: state.clone(), writer: writer.clone(), options: options.clone() }
    }
}

impl MemStorage {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns all rows of a bucket, in ascending order.
    pub fn rows(&self, bucket: Bucket) -> Vec<(Bytes, Bytes)> {
        let mut rows = Vec::new();
        let result = self.scan(bucket, &[], &[], &mut |key, value| {
            rows.push((Bytes::copy_from_slice(key), value));
            true
        });
        result.expect("a scan in memory cannot fail");
        rows
    }

    pub fn with_faults<T>(&self, change: impl FnOnce(&mut Faults) -> T) -> T {
        change(&mut self.files.lock().faults)
    }

    /// Opens the store again, without the changes since the last checkpoint.
    pub fn crash(&self, is_power_loss: bool) {
        let mut content = self.files.lock();
        content.faults = Faults::default();
        content.applied = if is_power_loss { content.synced_applied } else { content.applied };
        drop(content);
        let opened = Self::load(self.files.clone(), &self.options).expect("a crash damages nothing");
        self.state.store(opened.state.load_full());
        std::mem::swap(&mut *self.lock_writer().expect("no panic"), &mut opened.lock_writer().expect("no panic"));
    }
}

impl MemFiles {
    fn lock(&self) -> MutexGuard<'_, Content> {
        self.0.lock().expect("no holder of this lock panics")
    }

    fn rows(&self, space: Space, number: u64) -> File {
        self.lock().files.get(&(space, number)).cloned().expect("a file must not be deleted while it has readers")
    }
}

impl Files for MemFiles {
    fn write(&self, space: Space, number: u64, rows: Rows<'_>) -> Result<(), Error> {
        let mut content = self.lock();
        let result = content.faults.count_write();
        if result.is_ok() || number.is_multiple_of(2) {
            content.files.insert((space, number), rows.collect());
        }
        result
    }

    fn get(&self, number: u64, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let rows = self.rows(Space::Pieces, number);
        Ok(rows.binary_search_by_key(&key, |(key, _)| key).ok().map(|at| rows[at].1.clone()))
    }

    fn scan(&self, space: Space, number: u64, from: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        self.rows(space, number).iter().filter(|(key, _)| **key >= *from).all(|(key, row)| visit(key, row.clone()));
        Ok(())
    }

    fn numbers(&self, space: Space) -> BTreeSet<u64> {
        self.lock().files.keys().filter(|file| file.0 == space).map(|file| file.1).collect()
    }

    fn retain(&self, space: Space, numbers: &BTreeSet<u64>) -> Result<(), Error> {
        let mut content = self.lock();
        content.faults.count_write()?;
        content.files.retain(|file, _| file.0 != space || numbers.contains(&file.1));
        Ok(())
    }

    fn check_readable(&self) -> Result<(), Error> {
        fail_if(std::mem::take(&mut self.lock().faults.next_read), "read")
    }

    fn disk_bytes(&self) -> u64 {
        self.lock().files.values().flat_map(|rows| rows.iter()).map(super::state::row_bytes).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.lock().faults.free_bytes.unwrap_or(u64::MAX)
    }

    fn last_applied(&self) -> u64 {
        self.lock().applied
    }

    fn record_applied(&self, index: u64) -> Result<(), Error> {
        let mut content = self.lock();
        fail_if(content.faults.commits, "commit").map(|()| content.applied = index)
    }

    fn sync_applied(&self) -> Result<(), Error> {
        let mut content = self.lock();
        content.faults.count_write().map(|()| content.synced_applied = content.applied)
    }

    fn save_index(&self, write: IndexWriter<'_>) -> io::Result<()> {
        let mut index = Vec::new();
        write(&mut index).map(|()| self.lock().saved_index = Some(index))
    }

    fn take_saved_index(&self) -> Option<Box<dyn Read>> {
        self.lock().saved_index.take().map(|index| Box::new(Cursor::new(index)) as _)
    }
}
