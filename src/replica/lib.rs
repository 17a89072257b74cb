//! How entries and whole stores get to disks and to other members.
//!
//! - [`raft`] orders proposals, and hands committed entries to the applier. Only this module uses raft-rs. Begin here.
//! - [`wal`] is the WAL writer, and its write-ahead log in etcd's format.
//! - [`peer`] has the connections to other members, in etcd's protocol.
//! - [`discovery`] finds members in DNS and Kubernetes.
//! - [`snapshotter`] sends the store to followers that lag and to clients, and receives the leader's store.
//! - [`snapshot`] turns a store into etcd's database file and back.
//! - [`backup`] is the format of the continuous backup. The actor that writes it is in the crate `actd-control`.

pub mod backup;
pub mod discovery;
pub mod metrics;
pub mod peer;
pub mod raft;
pub mod snapshot;
pub mod snapshotter;
pub mod wal;

actd_kit::use_small_limits_in_tests!();
