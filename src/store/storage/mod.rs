//! Stores the state of a member as rows in buckets. Only this module uses the storage engine fjall. It does not
//! interpret the content of rows: modules such as `mvcc`, `lease` and `auth` write and read them.
//!
//! # Design
//!
//! **The raft log is the only journal.** The store has immutable sorted files, and changes in memory.
//!
//! - **A commit** adds a batch to the changes in memory, without a lock, and publishes them as a new immutable
//!   [state]. The commit itself writes no file. A little later, the applied index is saved in a small file, so that
//!   a start after a crash can apply the log up to that index again. When the memory is [full](Backlog), the applier
//!   takes no more entries.
//! - **A [checkpoint]** writes the new rows of `Bucket::Key` as a **piece** of about 8 MiB, or of four times that
//!   size if the disk is behind. Then it writes a **manifest**, which is the commit point: the list of pieces, their
//!   **dead** (deleted) rows, and the changes of all other buckets. These buckets are small, and stay in memory. Only
//!   entries that a checkpoint has stored may leave the log.
//! - **A [rewrite]** copies the live rows of a few neighbouring pieces into a new one, so it needs room for one piece.
//!   It drops only rows that a manifest lists as dead. The old pieces are deleted after a manifest has listed the new
//!   one, and after their last reader.
//! - **A reader** keeps the state of its start, and nothing that is written later ([`Snapshot`]). The state has a
//!   handle for each piece, so a reader never waits for a write or a sync.
//!
//! This module never decides when to write. In a member, the actor [`store_writer`](crate::writer) does.
//!
//! [`Files`] hides where the files are: `fjall.rs` has them on disk, and `mem.rs` in memory. `layout.rs` manages the
//! directories of stores.
//!
//! | failure | result |
//! |---|---|
//! | crash or power loss | The newest manifest counts. The first rewrite deletes the files that it does not list. |
//! | no room for a checkpoint, also after it has begun | It is tried again. When the memory is full, too, the member refuses new data ([`Backlog::Overflow`]). |
//! | another error in a checkpoint | The process ends. |
//! | a rewrite fails | Its files are deleted, it is tried again later, and the member reports a problem. |
//! | a write fails, and the engine's file `current` has changed or cannot be read | The process ends, also in a rewrite. |
//! | a file is missing, or older than `APPLIED` | The member does not start. The error names the file and the remedy. |
//! | pieces overlap, are not sorted, or have wrong sums | At a start, the error names the piece. Otherwise the process ends before it writes the manifest. |
//! | a piece is damaged | Reads of it fail, and so do the member's health checks. A leader hands over. |

use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
};

use actd_kit::{memory::buffer_bytes, sim};
use bytes::Bytes;

mod batch;
mod checkpoint;
mod current_store;
mod fjall;
pub mod layout;
mod mem;
mod new_rows;
mod pieces;
mod rewrite;
mod state;
#[cfg(test)]
pub(crate) mod tests;

pub use self::{
    batch::{PackedRows, WriteBatch},
    current_store::CurrentStore,
    fjall::{FORMAT_VERSION, FjallStorage},
    layout::StoreDir,
    mem::MemStorage,
    pieces::{Files, PieceStorage, Space},
    rewrite::{Rewrite, RewritePlan, Threshold},
    state::{CHANGE_OVERHEAD_BYTES, PinnedRow, Snapshot},
};

/// The advice for the operator if a store is damaged.
const REMEDY: &str = "Move the data directory away and add this member to its cluster again, or restore a backup";

/// The buckets of etcd's database. In the bucket `Key`, the key of a row is a revision, and its value is an encoded
/// `KeyValue`. The numbers are part of the format on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Bucket {
    Alarm = 0,
    Auth = 1,
    AuthRoles = 2,
    AuthUsers = 3,
    Cluster = 4,
    Key = 5,
    Lease = 6,
    Members = 7,
    MembersRemoved = 8,
    Meta = 9,
    /// Keys of the v2 API. This bucket does not exist in the database of etcd.
    V2 = 10,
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
    /// The store cannot be opened, or the disk has no room for a write. Nothing was changed. If the store cannot be
    /// opened, the text also tells the operator what to do.
    #[error("storage: {0}")]
    Refused(String),
}

fn access_error(path: &Path, error: io::Error) -> Error {
    Error::Fatal(format!("cannot access {}: {error}", path.display()))
}

fn damaged_error(path: &Path, problem: &str) -> Error {
    let path = path.display();
    Error::Refused(format!("{path}: {problem}; the disk has lost or changed data that was synced. {REMEDY}"))
}

fn sync_dir(path: &Path) -> Result<(), Error> {
    File::open(path).and_then(|dir| dir.sync_all()).map_err(|e| access_error(path, e))
}

#[derive(Clone, Debug)]
pub struct Options {
    /// Size of the cache for values of `Bucket::Key`. 0 disables the cache.
    pub value_cache_bytes: u64,
    /// Size of the cache for blocks of tables. A small cache is enough, because the value cache serves most reads.
    pub block_cache_bytes: u64,
    /// Maximum number of table files that stay open. Other files are opened for each read.
    pub open_tables: usize,
    /// Size of a piece in a small store.
    pub piece_bytes: u64,
    /// Memory for changes that are not on disk yet. It holds at least four pieces.
    pub memory_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        let size = |name, usual_bytes| sim::constant(name, buffer_bytes(usual_bytes) as u64);
        Self {
            value_cache_bytes: size("cache_bytes", 32 << 20),
            block_cache_bytes: size("cache_bytes", 32 << 20),
            open_tables: 32,
            piece_bytes: size("piece_bytes", 8 << 20),
            memory_bytes: size("store_memory_bytes", 64 << 20),
        }
    }
}

impl Options {
    /// Large stores have larger pieces. The time that the engine needs to add a table grows with the square of their
    /// number.
    fn piece_bytes_for(&self, stored: &state::Stored) -> u64 {
        (stored.bytes / 512).clamp(self.piece_bytes, self.large_piece_bytes())
    }

    fn large_piece_bytes(&self) -> u64 {
        4 * self.piece_bytes
    }

    /// Returns the size of the pieces into which a checkpoint or a rewrite divides its rows. A checkpoint is due at
    /// [`Self::piece_bytes_for`], so it has many more rows only if the writer is behind. Each piece costs seven fsyncs,
    /// so large pieces let the writer catch up.
    fn split_bytes_for(&self, stored: &state::Stored, free_disk_bytes: u64) -> u64 {
        // Freeing the dead rows of a piece rewrites the piece. On a full disk, the copy must fit into the reserve. So
        // large pieces are written only if the free space shows that the disk has a large enough reserve.
        let has_room = free_disk_bytes >= 16 * self.large_piece_bytes();
        if has_room { self.large_piece_bytes() } else { self.piece_bytes_for(stored) }
    }
}

/// How much a checkpoint would have to write, or would free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Backlog {
    None,
    Small,
    /// A 32nd of a piece, or more.
    Large,
    /// Enough for a piece.
    Due,
    /// Half of the memory for changes is used, so the clean-up after a compaction leaves the rest to clients.
    HalfFull,
    /// The memory for changes is used up.
    Full,
    /// Like `Full`, but the disk has no room for the checkpoint. The applier goes on, because only a compaction can
    /// free the store's space, and linearizable reads, logins and leases need new entries. The monitor stops new data
    /// instead.
    Overflow,
}

/// A function that is called with the key and value of each row in a scan. It returns false to stop the scan.
pub type RowVisitor<'a> = &'a mut dyn FnMut(&[u8], Bytes) -> bool;
/// Writes a row with this key and value.
pub type RowWriter<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<(), Error>;
/// Writes the key index to its argument.
pub type IndexWriter<'a> = &'a mut dyn FnMut(&mut dyn Write) -> io::Result<()>;

/// From where a read may take the rows of `Bucket::Key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetch {
    /// Only rows that are unwritten, or in the value cache. For threads that serve connections.
    Memory,
    /// Also from the disk. These rows are cached.
    Disk,
    /// Like `Disk`, but rows are cached only while the cache has free room. For long lists, and for old revisions.
    DiskInBulk,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct CacheStats {
    pub bytes: u64,
    pub hits: u64,
    /// Rows that were read from the disk instead.
    pub misses: u64,
}

/// A store of rows in buckets. Only one thread may commit at a time, but all threads may read.
pub trait Storage: Send + Sync + 'static {
    /// May still find a deleted row of `Bucket::Key` in a cache.
    fn get(&self, bucket: Bucket, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Like [`Self::get`], for `Bucket::Key`. With [`Fetch::Memory`], `None` does not mean that there is no such row.
    fn get_row(&self, key: &[u8], fetch: Fetch) -> Result<Option<Bytes>, Error>;

    /// Offers the cache a row of `Bucket::Key` that a scan has read instead of [`Self::get_row`].
    fn on_scanned(&self, _key: &[u8], _value: &Bytes, _fetch: Fetch) {}

    /// Sets the limit of the value cache. Returns how much of it is used.
    fn resize_cache(&self, _bytes: u64) -> u64 {
        0
    }

    /// Calls `visit` for each row whose key is at least `from` and less than `to`, in ascending order. An empty `to`
    /// means no upper bound. Later commits do not affect the scan, and `visit` may wait.
    fn scan(&self, bucket: Bucket, from: &[u8], to: &[u8], visit: RowVisitor<'_>) -> Result<(), Error>;

    /// Adds a batch to the changes in memory. Readers see all of it or nothing.
    fn commit(&self, batch: WriteBatch) -> Result<(), Error>;

    fn backlog(&self) -> Backlog;

    /// Makes all batches durable that were committed before this call. Only one thread at a time may write files.
    fn checkpoint(&self) -> Result<(), Error>;

    /// Lets the next start apply the log up to `index`, unless the power fails. The log must have this entry durably.
    fn record_applied(&self, index: u64) -> Result<(), Error>;

    fn snapshot(&self) -> Snapshot;

    /// Saves the key index, to make the next start faster. By default, this function does nothing.
    fn save_index(&self, _write: IndexWriter<'_>) -> io::Result<()> {
        Ok(())
    }

    fn open_saved_index(&self) -> Option<Box<dyn Read>> {
        None
    }

    fn delete_saved_index(&self) {}

    /// Called if the key index does not match the rows. Deletes the saved index. The store of a member also ends the
    /// process, because all its answers and writes depend on the index.
    fn reject_index(&self, difference: &str) -> Error {
        self.delete_saved_index();
        Error::Damaged(format!("the key index does not match the rows: {difference}"))
    }
}

impl dyn Storage {
    /// Like [`Storage::scan`], but an error of `visit` ends the scan, and is returned.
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

/// Runs `scan` with a visitor that can fail. A trait object cannot have a method with the caller's type of error.
fn scan_with_errors<E: From<Error>>(
    scan: impl FnOnce(RowVisitor<'_>) -> Result<(), Error>,
    mut visit: impl FnMut(&[u8], Bytes) -> Result<bool, E>,
) -> Result<(), E> {
    let mut failure = None;
    scan(&mut |key, value| {
        visit(key, value).unwrap_or_else(|error| {
            failure = Some(error);
            false
        })
    })?;
    failure.map_or(Ok(()), Err)
}
