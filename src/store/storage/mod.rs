//! Stores the state of a member as rows in buckets. Only this module uses the storage engine fjall.
//!
//! The trait [`Storage`] has two implementations: `fjall.rs` for the server, and `mem.rs` for tests and the simulation.
//! `layout.rs` manages the directories of stores, `fjall/files` checks and repairs the engine's own files,
//! and `cache.rs` caches values.
//!
//! This module does not interpret the content of rows. Modules such as `mvcc`, `lease` and `auth` write and read them.
//!
//! - **Store**: `member/store/`, an embedded engine (fjall). Rows have etcd's keys and values. Each batch also stores
//!   the applied index, so a restart replays the log from exactly there. Before the engine opens, its journals are
//!   rewritten without the rows that are in tables already, because the engine is slow to skip such rows
//!   (`storage::fjall::files::journal::trim`). Each journal is replaced by a rename. If the disk is full, the journals
//!   stay as they are.
//! - **Disk space.** A compaction does not write a tombstone for each deleted row, but adds the row to a compact set
//!   (`storage::fjall::deleted_rows`). Reads skip the rows in this set, and a merge of their tables removes them
//!   from the disk (`storage::fjall::reclaim`). A background thread merges the tables in which many rows are deleted,
//!   which are usually only the newest ones. A merge needs as much free space as these tables occupy. While there are
//!   writes, it pauses, and takes up to ten times as long. A defragmentation merges all tables.
//! - **Damaged or lost data.** The member does not start, and the error names the file and the remedy. The start checks
//!   that all files of the store exist (`storage::fjall::files`), because the engine would replace some of them by
//!   empty ones. It also compares the applied index and the revision with those at the last sync, which are in
//!   `member/store/APPLIED`.

use std::io::{self, Read, Write};

use bytes::Bytes;

mod cache;
#[cfg(test)]
mod contract;
mod current_store;
mod defragmenter;
pub mod fjall;
pub mod layout;
pub mod mem;

pub use self::{
    current_store::CurrentStore,
    defragmenter::Defragmenter,
    fjall::{FjallStorage, Options},
    layout::StoreDir,
    mem::MemStorage,
};
pub use crate::storage::fjall::files::journal::JournalRepair;

/// The advice for the operator if a store is damaged.
const REMEDY: &str = "Move the data directory away and add this member to its cluster again, or restore a backup";

/// The buckets of etcd's database. In the bucket `Key`, the key of a row is a revision, and its value is an encoded
/// `KeyValue`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bucket {
    Alarm,
    Auth,
    AuthRoles,
    AuthUsers,
    Cluster,
    Key,
    Lease,
    Members,
    MembersRemoved,
    Meta,
    /// Keys of the v2 API. This bucket does not exist in the database of etcd.
    V2,
}

impl Bucket {
    /// All buckets, sorted by name as in a snapshot file.
    pub const ALL: [Bucket; 11] = [
        Bucket::Alarm,
        Bucket::Auth,
        Bucket::AuthRoles,
        Bucket::AuthUsers,
        Bucket::Cluster,
        Bucket::Key,
        Bucket::Lease,
        Bucket::Members,
        Bucket::MembersRemoved,
        Bucket::Meta,
        Bucket::V2,
    ];

    /// Returns the name that this bucket has in the database of etcd.
    pub fn name(self) -> &'static str {
        match self {
            Bucket::Alarm => "alarm",
            Bucket::Auth => "auth",
            Bucket::AuthRoles => "authRoles",
            Bucket::AuthUsers => "authUsers",
            Bucket::Cluster => "cluster",
            Bucket::Key => "key",
            Bucket::Lease => "lease",
            Bucket::Members => "members",
            Bucket::MembersRemoved => "members_removed",
            Bucket::Meta => "meta",
            Bucket::V2 => "v2",
        }
    }
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// A read, write or sync has failed, or a row is damaged. The process must exit without acknowledging further
    /// writes.
    #[error("storage: {0}")]
    Fatal(String),
    /// Like `Fatal`, but the disk has returned wrong data, so the same read will fail again.
    #[error("storage: {0}")]
    Damaged(String),
    /// The store cannot be opened, or its tables cannot be merged because the disk is too full. The text contains the
    /// reason. If the store cannot be opened, the text also tells the operator what to do.
    #[error("storage: {0}")]
    Refused(String),
}

/// A list of writes that are committed together. After a crash, either all or none of them exist.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    /// Bucket, key and value of each write. A value of `None` deletes the row. If there are several writes to a row,
    /// only the last one takes effect.
    pub writes: Vec<(Bucket, Bytes, Option<Bytes>)>,
}

impl WriteBatch {
    pub fn put(&mut self, bucket: Bucket, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.push((bucket, key.into(), Some(value.into())));
    }

    /// Deletes a row. A row of `Bucket::Key` must not be written again afterwards.
    pub fn delete(&mut self, bucket: Bucket, key: impl Into<Bytes>) {
        self.writes.push((bucket, key.into(), None));
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}

/// A function that is called with the key and value of each row in a scan. It returns false to stop the scan.
pub type RowVisitor<'a> = &'a mut dyn FnMut(&[u8], Bytes) -> bool;
/// Like [`RowVisitor`], but cannot keep the value, so the value need not be copied.
pub type RowReader<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> bool;
/// The result of [`Storage::slow_key_scan`].
pub type SlowScan = Box<dyn FnOnce(RowReader<'_>) -> Result<(), Error> + Send>;

/// Writes a row with this key and value.
pub type RowWriter<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), Error>;

/// A store of rows in buckets. Only one thread may commit at a time, but all threads may read.
pub trait Storage: Send + Sync + 'static {
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Calls `visit` for each row whose key is at least `from` and less than `to`, in ascending order. An empty `to`
    /// means no upper bound. Later commits do not affect the scan.
    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error>;

    /// Writes a batch. A snapshot contains either all or none of its changes. During the commit, `get` and `scan` may
    /// see only some of them. The batch is durable after the next [`Storage::sync`].
    fn commit(&self, batch: WriteBatch) -> Result<(), Error>;

    /// Makes all batches durable that were committed before this call.
    fn sync(&self) -> Result<(), Error>;

    /// Frees memory and deleted files that the storage engine does not need anymore. Must be called regularly. If `is_idle`
    /// is true, this function may also write buffered rows to tables to free their memory.
    fn free_unused(&self, _is_idle: bool) -> Result<(), Error> {
        Ok(())
    }

    /// Returns a snapshot of all current rows. These rows stay on disk while the snapshot exists, even if they are
    /// deleted. So drop the snapshot soon.
    fn snapshot(&self) -> Box<dyn Snapshot>;

    /// Returns a scan of the current rows of `Bucket::Key`. Like a snapshot, it does not see later commits. Unlike a
    /// snapshot, it does not keep them in memory, so it may be read slowly.
    fn slow_key_scan(&self) -> SlowScan {
        let snapshot = self.snapshot();
        Box::new(move |visit| snapshot.scan(Bucket::Key, &[], &[], &mut |key, value| visit(key, &value)))
    }

    /// Saves the key index, to make the next start faster. `write` writes the index to its argument. By default, this
    /// function does nothing.
    fn save_index(&self, _write: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        Ok(())
    }

    /// Returns the saved key index, and removes it from the storage. Returns `None` if there is none.
    fn take_saved_index(&self) -> Option<Box<dyn Read>> {
        None
    }

    /// Returns the disk usage in bytes. This function may wait for a sync, so do not call it from a thread that serves
    /// requests.
    fn disk_bytes(&self) -> u64;
}

/// The rows of a store at one point in time. Later commits do not change a snapshot.
pub trait Snapshot: Send + Sync {
    /// Visits rows of the snapshot, like [`Storage::scan`].
    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error>;
}
