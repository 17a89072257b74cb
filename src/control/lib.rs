//! The actors that look after a member, beside the path of a request. Each folder has a core, its messages and its
//! tests. The crate `actd-server` starts them, and carries out their effects.
//!
//! - [`membership`]: this member's state in its cluster, replacements of lost voters, versions. Begin here.
//! - [`guard`]: whether this member can serve and lead; disk space and hand-overs.
//! - [`monitor`]: load, problems, incidents, and the history of the load.
//! - [`accounts`]: owners, limits, budgets, authors of changes, the audit log.
//! - [`verifier`]: compares the data of members by hashes.
//! - [`backup`]: ships the continuous backup.

pub mod accounts;
pub mod backup;
pub mod guard;
pub mod membership;
pub mod metrics;
pub mod monitor;
pub mod verifier;

actd_kit::use_small_limits_in_tests!();
