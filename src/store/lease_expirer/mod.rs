//! The lease expirer renews leases without a log entry, and proposes to revoke those that have expired.
//!
//! It owns the deadlines of all leases, but only while this member leads and has applied all entries of earlier terms
//! (L-25). It does not change the [leases](crate::lease) themselves: it proposes a revocation, the applier executes it,
//! and a notice comes back. The server checks the leadership, and forwards the requests of followers to the leader.
//!
//! | limit | default | defined in |
//! |---|---|---|
//! | mailbox | 10,000 requests; no limit for notices | `REQUESTS_MAX` in `actor.rs` |
//! | knob `revocations_per_second` | unlimited | `src/kit/actor/knobs.rs` |
//! | revocations in flight | 1,000 | [`REVOKING_MAX`] in `core.rs` |
//! | checkpoint proposals | 1,000 per second, of 1,000 leases each | `checkpoints.rs` |
//! | extension of leases after one stall | 60 s | `STALL_MS_MAX` in `stalls.rs` |
//!
//! Senders:
//! - API handlers send a [`LeaseMessage`] to the data lane, and retry a renewal if the lane is full. After a renewal,
//!   the handler must check that the current view still contains the lease, because the lease may have been revoked
//!   meanwhile.
//! - The applier sends each [`LeaseNotice`] to the control lane.
//!
//! Most renewals need no message. After the first renewal of a lease, API handlers extend its
//! [`Deadline`](crate::lease::Deadline) directly.
//!
//! Files:
//! - `messages.rs`: the messages of both lanes.
//! - `core.rs`: [`LeaseExpirer`], which has the deadlines and decides when leases are revoked.
//! - `actor.rs`: [`LeaseExpirerActor`], the shell.
//! - `checkpoints.rs`: decides when the remaining time of a long lease is replicated.
//! - `stalls.rs`: measures for how long the leader could not answer renewals.

mod actor;
mod checkpoints;
mod core;
mod messages;
mod stalls;
#[cfg(test)]
mod tests;

pub use core::{LeaseExpirer, REVOKING_MAX, Renewal};

pub use actor::{Host, LeaseExpirerActor, Revoke, elapsed_ms_rounded_up, mailbox};
pub use checkpoints::CHECKPOINT_INTERVAL_MS;
pub use messages::{Control, LeaseMailbox, LeaseMessage, LeaseNotice, LeaseSender, RenewalAnswer};
pub use stalls::{APPLY_TIMEOUT, Backlog};
