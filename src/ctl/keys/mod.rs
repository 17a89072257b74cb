//! Commands for keys, leases, locks and elections.

pub(crate) mod concurrency;
pub(crate) mod kv;
pub(crate) mod leases;
pub(crate) mod migrate_v2;
pub(crate) mod mirror;
pub(crate) mod txn;
pub(crate) mod watch;
