//! The file format of bbolt, the storage engine of etcd. Downloaded snapshots have this format, and so have the
//! snapshots that members send to each other.
//!
//! `format.rs` defines the layout of pages, `writer.rs` writes a file as a stream, and `reader.rs` checks and reads a
//! file from an untrusted source. This module does not interpret the rows. It does not support nested buckets, because
//! etcd does not use them.

mod format;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use self::{
    format::{KEY_BYTES_MAX, Layout, PAGE_SIZE},
    reader::{Reader, Source, Visitor},
    writer::{CHUNK_BYTES, Writer},
};
