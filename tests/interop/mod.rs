//! Tests actd together with a real etcd: its files, its peer protocol, its tools, and moves between the two.

mod ctl;
mod etcd_wal;
mod log_entries;
mod migration;
mod peers;
mod snapshot_files;
