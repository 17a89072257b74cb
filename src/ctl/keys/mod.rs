//! Commands for keys, leases, locks and elections.

pub mod concurrency;
pub mod kv;
pub mod leases;
pub mod migrate_v2;
pub mod mirror;
pub mod txn;
pub mod watch;
