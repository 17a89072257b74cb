//! Errors of reads and writes in the key-value store.

use super::Revision;
use crate::storage;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request reads a revision below the compact revision, or compacts to a revision that is already compacted.
    #[error("mvcc: required revision has been compacted")]
    Compacted,
    #[error("mvcc: required revision is a future revision")]
    FutureRev,
    #[error("requested lease not found")]
    LeaseNotFound,
    /// The request is a put with `ignore_value` or `ignore_lease`, but the key does not exist.
    #[error("key not found")]
    KeyNotFound,
    /// After the reader's view was created, a compaction has deleted rows that the read needs. The caller must read
    /// again from the newest view. If the requested revision has been compacted, the second read fails with
    /// `Compacted`.
    #[error("mvcc: the view is outdated")]
    ViewOutdated,
    /// The read would exceed its limits, see [`ReadLimits`](super::range::ReadLimits).
    #[error("mvcc: the response is too long")]
    TooLong,
    /// The read was restricted to rows in memory, but a row is only on disk. The caller must repeat the read on a
    /// thread that may wait for the disk.
    #[error("mvcc: a row is not in memory")]
    NotInMemory,
    #[error(transparent)]
    Storage(#[from] storage::Error),
}

impl Error {
    /// Creates the error for invalid data in storage.
    pub(super) fn damaged(what: impl std::fmt::Display) -> Self {
        Error::Storage(storage::Error::Fatal(format!("the store is damaged: {what}")))
    }

    /// Creates the error for a row that is in the key index but not in storage, although no compaction has deleted it.
    pub(super) fn missing_row(rev: Revision) -> Self {
        let Revision { main, sub } = rev;
        Error::Storage(storage::Error::Fatal(format!("the store is damaged: row {main}_{sub} is missing")))
    }
}
