//! The replicated state of a member, and the applier that changes it. It knows no raft and no sockets.
//!
//! - [`apply`] executes committed entries and publishes a [view](apply::View) of all state. Begin here.
//! - [`request`] lists what an entry can contain, and how it is encoded.
//! - [`mvcc`] has the keys with their revisions, [`lease`] the leases, [`auth`] users and roles, [`v2`] the keys of the
//!   old API.
//! - [`lease_expirer`] renews leases on the leader, and decides when they expire.
//! - [`cluster`] has the members, and the rules for creating and repairing a cluster. [`stored_limits`] has the limits
//!   that operators have set.
//! - [`storage`] keeps all of this as rows. Only this module uses the engine fjall. [`writer`] decides when its files
//!   are written.
//! - [`watch_hub`] sends changes to watchers.
//! - [`memory_need`] computes how much memory all of this can need.

pub mod apply;
pub mod auth;
pub mod cluster;
pub mod lease;
pub mod lease_expirer;
pub mod memory_need;
pub mod metrics;
pub mod mvcc;
mod protobuf;
pub mod request;
pub mod storage;
pub mod stored_limits;
pub mod text;
pub mod v2;
pub mod watch_hub;
pub mod writer;

actd_kit::use_small_limits_in_tests!();
