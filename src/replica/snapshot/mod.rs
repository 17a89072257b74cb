//! Transfers of the store, and the store as a database file in etcd's format.
//!
//! A database file contains the whole state of a member. Clients download it as a snapshot, and it brings etcd
//! members up to date.
//!
//! * [`actor`] is the snapshotter. It decides when the work of this module runs, with the limits of [`jobs`].
//! * [`transfer`] sends, receives and installs a store, if a follower is too far behind. [`records`] is its format between actd
//!   members.
//! * [`download`] sends the store to a client.
//! * [`export`] writes a store as a database file, [`import`] builds a store from one, [`rewrite`] changes one, and
//!   [`restore`] begins a new cluster with one.

pub mod actor;
pub mod bbolt;
pub(crate) mod checksum;
pub mod download;
mod environment;
mod error;
pub mod export;
pub mod import;
pub mod jobs;
mod records;
pub mod restore;
pub mod rewrite;
mod store_reads;
#[cfg(test)]
mod tests;
pub mod transfer;
pub mod v2_member_tree;

pub use self::{
    actor::{Snapshotter, SnapshotterMailbox},
    environment::start,
    error::Error,
    transfer::{Database, DatabaseSnapshots, Format, StoreTransfers},
};
