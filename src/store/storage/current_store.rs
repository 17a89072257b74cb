//! Access to the current store of the member. A snapshot from the leader can replace this store while it is in use.

use std::{
    io::{self, Read},
    sync::Arc,
};

use arc_swap::ArcSwap;
use bytes::Bytes;

use super::{Backlog, Bucket, Error, Fetch, FjallStorage, IndexWriter, RowVisitor, Snapshot, Storage, WriteBatch};

/// Forwards each call to the current store. After a replacement, readers that still use an older `mvcc::View` read its
/// rows from the new store. This works because the rows of `Bucket::Key` never change and are equal on all members.
/// Only rows that a compaction has deleted can be missing.
pub struct CurrentStore<S = FjallStorage>(ArcSwap<S>);

impl<S> CurrentStore<S> {
    pub fn new(store: S) -> Self {
        Self(ArcSwap::from_pointee(store))
    }

    pub fn load(&self) -> Arc<S> {
        self.0.load_full()
    }

    /// Replaces the store and returns the old one.
    pub fn replace(&self, store: Arc<S>) -> Arc<S> {
        self.0.swap(store)
    }
}

impl<S: Storage> Storage for CurrentStore<S> {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.0.load().get(bucket, key)
    }

    fn get_row(&self, key: &[u8], fetch: Fetch) -> Result<Option<Bytes>, Error> {
        self.0.load().get_row(key, fetch)
    }

    fn on_scanned(&self, key: &[u8], value: &Bytes, fetch: Fetch) {
        self.0.load().on_scanned(key, value, fetch);
    }

    fn resize_cache(&self, bytes: u64) -> u64 {
        self.0.load().resize_cache(bytes)
    }

    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        self.load().scan(bucket, from, to, visit)
    }

    fn commit(&self, batch: WriteBatch) -> Result<(), Error> {
        self.0.load().commit(batch)
    }

    fn backlog(&self) -> Backlog {
        self.0.load().backlog()
    }

    fn checkpoint(&self) -> Result<(), Error> {
        self.load().checkpoint()
    }

    fn record_applied(&self, index: u64) -> Result<(), Error> {
        self.load().record_applied(index)
    }

    fn snapshot(&self) -> Snapshot {
        self.load().snapshot()
    }

    fn save_index(&self, write: IndexWriter<'_>) -> io::Result<()> {
        self.load().save_index(write)
    }

    fn open_saved_index(&self) -> Option<Box<dyn Read>> {
        self.load().open_saved_index()
    }

    fn delete_saved_index(&self) {
        self.load().delete_saved_index();
    }

    fn reject_index(&self, difference: &str) -> Error {
        let error = self.load().reject_index(difference);
        tracing::error!(
            "{error}; the saved index was deleted and the process is exiting; the next start builds a new one"
        );
        actd_kit::actor::shell::exit()
    }
}
