//! How a member without data creates a cluster or joins one, and how it returns after it was replaced. This runs before
//! there are actors. The rules are in [`actd_store::cluster`].

pub(super) mod auto_join;
pub(super) mod created_alone;
pub(super) mod discovery;
pub(super) mod earlier_backup;
pub(super) mod initial_snapshot;
pub(super) mod join;
pub(super) mod root_user;
pub(super) mod srv;
pub(super) mod standby;
