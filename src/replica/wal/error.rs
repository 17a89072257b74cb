//! The errors of the write-ahead log.

use std::{
    io,
    path::{Path, PathBuf},
};

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("there is no write-ahead log in {}", dir.display())]
    NoLog { dir: PathBuf },

    #[error("there is already a write-ahead log in {}", dir.display())]
    Exists { dir: PathBuf },

    #[error(
        "{} is locked by another process; stop the member or tool that uses this data directory",
        path.display()
    )]
    Locked { path: PathBuf },

    #[error(
        "the write-ahead log is damaged: segment {}, offset {offset}: {reason}. The log was not changed. \
         Restore the segment or the whole data directory from a copy, or remove this member from the cluster, \
         delete its data directory and add it again. Without an intact member or a backup, see \
         `actdctl export --skip-damaged`",
        segment.display()
    )]
    Damaged { segment: PathBuf, offset: u64, reason: String },

    #[error(
        "the write-ahead log is incomplete: {reason}. Restore the missing files or the whole data directory from a \
         copy, or remove this member from the cluster, delete its data directory and add it again"
    )]
    Incomplete { reason: String },

    #[error("write-ahead log: cannot {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },

    /// An earlier write or sync has failed, so the log accepts no more writes.
    #[error("the write-ahead log is closed after an earlier error: {0}")]
    Poisoned(String),
}

impl Error {
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
        move |source| Error::Io { action, path: path.to_owned(), source }
    }
}
