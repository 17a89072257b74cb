//! Leases, the keys attached to them, and their expiry.
//!
//! * [`Leases`] is the replicated state. The applier owns it, and only log entries change it. Its [`LeaseSet`] is part
//!   of every published view.
//! * [`Expirer`] runs on the leader. It has the deadlines, handles renewals, and decides when leases are revoked and
//!   when their remaining time is replicated. It does not change leases itself: the server proposes the revocation, and
//!   the applier notifies the expirer.
//!
//! `node` and `server` propose requests, check the leadership and forward requests to the leader. No code here reads
//! a clock.

pub mod actor;
mod checkpoints;
mod deadline;
mod expirer;
mod set;
mod stalls;
mod state;
#[cfg(test)]
mod tests;

pub use checkpoints::CHECKPOINT_INTERVAL_MS;
pub use deadline::Deadline;
pub use expirer::{Expirer, REVOKING_MAX, Renewal};
pub use set::{LeaseSet, LeaseSummary};
pub use stalls::{APPLY_TIMEOUT, Backlog};
pub use state::{Error, Leases};

/// Tells the expirer that a lease was granted or revoked. The applier sends these notices in the order of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseNotice {
    Granted { id: i64, ttl: i64 },
    Revoked { id: i64 },
}

/// The maximum time to live (TTL) of a lease in seconds.
pub const TTL_MAX: i64 = 9_000_000_000;

/// Returns the minimum TTL of leases in seconds. It is one and a half election timeouts, so that a lease does not
/// expire during an election.
pub fn min_ttl(election_ticks: u64, heartbeat_ms: u64) -> i64 {
    let millis = (3 * election_ticks / 2).saturating_mul(heartbeat_ms);
    i64::try_from(millis.div_ceil(1000)).unwrap_or(TTL_MAX)
}
