//! Tests actd together with a real etcd: its files, its peer protocol, its tools, and moves between the two.

mod ctl;
#[cfg(feature = "all-tests")]
mod etcd_wal;
mod log_entries;
mod migration;
#[cfg(feature = "all-tests")]
mod peers;
#[cfg(feature = "all-tests")]
mod snapshot_files;
