//! The replicated state of leases, and the keys attached to them.
//!
//! * [`Leases`] is this state. The applier owns it, and only log entries change it.
//! * [`LeaseSet`] is the part of it that every published view contains.
//! * [`Deadline`] is not replicated. It is a cell in each lease, through which API handlers on the leader renew it.
//!
//! The [lease expirer](crate::lease_expirer) decides when a lease expires. No code here reads a clock.

mod deadline;
mod set;
mod state;
#[cfg(test)]
mod tests;

pub use deadline::Deadline;
pub use set::{LeaseSet, LeaseSummary};
pub use state::{Error, Leases};

/// The maximum time to live (TTL) of a lease in seconds.
pub const TTL_MAX: i64 = 9_000_000_000;

/// Returns the minimum TTL of leases in seconds. It is one and a half election timeouts, so that a lease does not
/// expire during an election.
pub fn min_ttl(election_ticks: u64, heartbeat_ms: u64) -> i64 {
    let ticks = 3 * election_ticks / 2;
    let seconds = ticks.saturating_mul(heartbeat_ms).div_ceil(1000);
    i64::try_from(seconds).unwrap_or(TTL_MAX)
}

/// Converts seconds to milliseconds. Stored rows and log entries may contain any number. So the value is limited, and
/// the result can be added to a time without an overflow.
pub(crate) fn secs_to_ms(seconds: i64) -> u64 {
    seconds.clamp(0, TTL_MAX).unsigned_abs() * 1000
}
