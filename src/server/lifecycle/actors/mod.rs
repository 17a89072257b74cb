//! Connects the actors of other crates with this member, and carries out their effects. `compactor` and `v2` are so
//! small that their cores are here, too.

pub(crate) mod accounts;
pub(super) mod applier;
pub(super) mod backup;
pub(super) mod compactor;
pub(super) mod guard;
pub(super) mod lease_expiry;
pub(super) mod membership;
pub(super) mod monitor;
pub(super) mod peers;
pub(super) mod raft;
pub(super) mod v2;
pub(crate) mod verifier;
