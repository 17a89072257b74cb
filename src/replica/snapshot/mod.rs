//! The formats in which a store leaves a member, above all etcd's database file.
//!
//! A database file contains the whole state of a member. Clients download it as a snapshot, and it brings etcd
//! members up to date. The actor that sends and receives stores is [`crate::snapshotter`].
//!
//! * [`download`] is the stream that a client gets. [`records`] is the format of a transfer between actd members.
//! * [`export`] writes a store as a database file, [`import`] builds a store from one, [`rewrite`] changes one, and
//!   [`restore`] begins a new cluster with one.

pub mod bbolt;
pub(crate) mod checksum;
pub mod download;
mod error;
pub mod export;
pub mod import;
pub(crate) mod records;
pub mod restore;
pub mod rewrite;
#[cfg(test)]
mod tests;
pub mod v2_member_tree;

pub use self::error::Error;
