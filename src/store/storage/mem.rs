//! The files of a store in memory, for tests, and for tools that need a store for a moment. They can simulate
//! crashes and errors.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Cursor, Read},
    ops::RangeInclusive,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;

use super::{
    Bucket, Error, Files, IndexWriter, Options, PieceStorage, RowVisitor, Space, Storage,
    fjall::Key,
    pieces::{RowFile, Rows},
};

/// A store in memory. Clones share the same rows.
pub type MemStorage = PieceStorage<MemFiles>;

#[derive(Default)]
pub struct MemFiles(Mutex<Content>);

/// The rows of a file. Clones share them.
#[derive(Clone)]
struct File {
    rows: Arc<[(Key, Bytes)]>,
}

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
    /// After `writes_left`, changes fail with "disk full" instead of a fatal error. `free_bytes` does not show this.
    pub fills_up: bool,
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
        match left {
            Some(0) if self.fills_up => Err(Error::Refused("No space left: injected failure".into())),
            _ => fail_if(left == Some(0), "sync"),
        }
    }
}

impl Default for MemStorage {
    fn default() -> Self {
        // Small pieces, so that small tests have many of them.
        Self::with_piece_bytes(2 << 10)
    }
}

impl Clone for MemStorage {
    fn clone(&self) -> Self {
        let Self { files, state, manifests, options } = self;
        Self { files: files.clone(), state: state.clone(), manifests: manifests.clone(), options: options.clone() }
    }
}

impl MemStorage {
    pub fn new() -> Self {
        Self::default()
    }

    pub(crate) fn with_piece_bytes(piece_bytes: u64) -> Self {
        let options = Options { piece_bytes, ..Options::default() };
        Self::load(Arc::default(), &options).expect("an empty store has no damage")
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
        std::mem::swap(&mut *self.manifests().expect("no panic"), &mut opened.manifests().expect("no panic"));
    }
}

impl MemFiles {
    fn lock(&self) -> MutexGuard<'_, Content> {
        self.0.lock().expect("no holder of this lock panics")
    }
}

impl RowFile for File {
    fn keys(&self) -> RangeInclusive<&[u8]> {
        let (first_key, _) = &self.rows[0];
        let (last_key, _) = &self.rows[self.rows.len() - 1];
        &first_key[..]..=&last_key[..]
    }

    fn get(&self, key: &[u8], fetch: super::Fetch) -> Result<Option<Bytes>, Error> {
        if fetch == super::Fetch::Memory {
            return Ok(None);
        }
        let Ok(position) = self.rows.binary_search_by_key(&key, |(key, _)| key) else { return Ok(None) };
        let (_, value) = &self.rows[position];
        Ok(Some(value.clone()))
    }

    fn scan(&self, from: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        self.rows.iter().filter(|(key, _)| **key >= *from).all(|(key, row)| visit(key, row.clone()));
        Ok(())
    }
}

impl Files for MemFiles {
    fn write(&self, space: Space, number: u64, rows: Rows<'_>) -> Result<Box<dyn RowFile>, Error> {
        let mut content = self.lock();
        let file = File { rows: rows.collect() };
        let result = content.faults.count_write();
        if result.is_ok() || number.is_multiple_of(2) {
            content.files.insert((space, number), file.clone());
        }
        result.map(|()| Box::new(file) as _)
    }

    fn list(&self, space: Space) -> BTreeMap<u64, Box<dyn RowFile>> {
        let content = self.lock();
        let files = content.files.iter().filter(|((own_space, _), _)| *own_space == space);
        files.map(|((_, number), file)| (*number, Box::new(file.clone()) as _)).collect()
    }

    fn retain(&self, space: Space, numbers: &BTreeSet<u64>) -> Result<Vec<PathBuf>, Error> {
        let mut content = self.lock();
        content.faults.count_write()?;
        content.files.retain(|(own_space, number), file| {
            let is_kept = *own_space != space || numbers.contains(number);
            assert!(is_kept || Arc::strong_count(&file.rows) == 1, "a file must not be dropped while it has readers");
            is_kept
        });
        Ok(Vec::new())
    }

    fn check_readable(&self) -> Result<(), Error> {
        fail_if(std::mem::take(&mut self.lock().faults.next_read), "read")
    }

    fn disk_bytes(&self) -> u64 {
        self.lock().files.values().flat_map(|file| file.rows.iter()).map(super::state::row_bytes).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.lock().faults.free_bytes.unwrap_or(u64::MAX)
    }

    fn last_applied(&self) -> u64 {
        self.lock().applied
    }

    fn record_applied(&self, index: u64) -> Result<(), Error> {
        let mut content = self.lock();
        content.applied = content.applied.max(index);
        Ok(())
    }

    fn on_commit(&self) -> Result<(), Error> {
        fail_if(self.lock().faults.commits, "commit")
    }

    fn sync_applied(&self) -> Result<(), Error> {
        let mut content = self.lock();
        content.faults.count_write().map(|()| content.synced_applied = content.applied)
    }

    fn save_index(&self, write: IndexWriter<'_>) -> io::Result<()> {
        let mut index = Vec::new();
        write(&mut index).map(|()| self.lock().saved_index = Some(index))
    }

    fn open_saved_index(&self) -> Option<Box<dyn Read>> {
        self.lock().saved_index.clone().map(|index| Box::new(Cursor::new(index)) as _)
    }

    fn delete_saved_index(&self) {
        self.lock().saved_index = None;
    }
}
