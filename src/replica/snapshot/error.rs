//! Errors that occur while writing or reading database files.

use actd_store::storage;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The SHA-256 digest of a snapshot is wrong. The error text is the same as in etcd, because tools search for it.
    #[error("expected sha256 {}, got {}", format_bytes(expected), format_bytes(found))]
    Digest { expected: Box<[u8]>, found: Box<[u8]> },
    #[error("the database file does not contain the index of its last log entry")]
    NoIndex,
    #[error("the database file is damaged: {0}")]
    Damaged(String),
    /// The file is valid, but this member cannot use it. The text gives the reason.
    #[error("{0}")]
    Refused(String),
    #[error("cannot write to a database file: {0}")]
    InvalidRow(String),
    #[error(transparent)]
    Storage(#[from] storage::Error),
    #[error("cannot access the database file: {0}")]
    Io(#[from] std::io::Error),
    #[error("the snapshot receiver has disconnected")]
    Disconnected,
}

/// Formats a list of bytes as Go does, for example `[1 20 255]`.
fn format_bytes(list: &[u8]) -> String {
    let numbers: Vec<String> = list.iter().map(u8::to_string).collect();
    format!("[{}]", numbers.join(" "))
}
