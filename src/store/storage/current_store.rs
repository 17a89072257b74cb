//! Access to the current store of the member. A snapshot from the leader can replace this store while it is in use.

use std::{
    io::{self, Read, Write},
    sync::Arc,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;

use super::{Bucket, Error, FjallStorage, RowVisitor, SlowScan, Snapshot, Storage, WriteBatch};

/// Forwards each call to the current store. After a replacement, readers that still use an older `mvcc::View` read its
/// rows from the new store. This works because the rows of `Bucket::Key` never change and are equal on all members.
/// Only rows that a compaction has deleted can be missing.
pub struct CurrentStore<S = FjallStorage> {
    store: ArcSwap<S>,
    /// The error of the last read that has found damaged data in this store.
    damage: ArcSwapOption<String>,
}

impl<S> CurrentStore<S> {
    pub fn new(store: S) -> Self {
        Self { store: ArcSwap::from_pointee(store), damage: ArcSwapOption::empty() }
    }

    pub fn load(&self) -> Arc<S> {
        self.store.load_full()
    }

    /// Replaces the store and returns the old one. When no other reference to the old store exists, its files can be
    /// deleted.
    pub fn replace(&self, store: Arc<S>) -> Arc<S> {
        self.damage.store(None);
        self.store.swap(store)
    }

    /// Returns the error of a read that has found damaged data, if there was one.
    pub fn damage(&self) -> Option<Arc<String>> {
        self.damage.load_full()
    }

    /// Remembers the error of a read, if it shows that the store is damaged.
    pub fn note_error(&self, error: &Error) {
        if let Error::Damaged(text) = error {
            self.damage.store(Some(Arc::new(text.clone())));
        }
    }
}

/// A snapshot that keeps a reference to its store. So the files of the store stay on disk after the store was replaced.
struct OwnedSnapshot<S> {
    rows: Box<dyn Snapshot>,
    _store: Arc<S>,
}

impl<S: Storage> Snapshot for OwnedSnapshot<S> {
    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        self.rows.scan(bucket, from, to, visit)
    }
}

impl<S: Storage> Storage for CurrentStore<S> {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.store.load().get(bucket, key).inspect_err(|e| self.note_error(e))
    }

    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        self.load().scan(bucket, from, to, visit).inspect_err(|e| self.note_error(e))
    }

    fn commit(&self, batch: WriteBatch) -> Result<(), Error> {
        self.store.load().commit(batch)
    }

    fn sync(&self) -> Result<(), Error> {
        self.load().sync()
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        let store = self.load();
        Box::new(OwnedSnapshot { rows: store.snapshot(), _store: store })
    }

    fn slow_key_scan(&self) -> SlowScan {
        let store = self.load();
        let scan = store.slow_key_scan();
        Box::new(move |visit| {
            // Keeps the files of the store, even if another store replaces it.
            let _store = store;
            scan(visit)
        })
    }

    fn save_index(&self, write: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        self.load().save_index(write)
    }

    fn take_saved_index(&self) -> Option<Box<dyn Read>> {
        self.load().take_saved_index()
    }

    fn free_unused(&self, is_idle: bool) -> Result<(), Error> {
        self.load().free_unused(is_idle)
    }

    fn disk_bytes(&self) -> u64 {
        self.store.load().disk_bytes()
    }
}
