//! The messages that the lease expirer takes.

use actd_kit::actor::{Mailbox, Message, Sender};
use tokio::sync::oneshot;

/// The data lane: requests of API handlers, and the results of effects.
#[derive(Debug)]
pub enum LeaseMessage {
    /// Renews a lease. If the lease has already expired, the answer is sent after the lease was revoked.
    Renew { id: i64, answer: oneshot::Sender<RenewalAnswer> },
    /// Returns the remaining time in milliseconds, or `None` if this actor has no deadline for the lease.
    Remaining { id: i64, answer: oneshot::Sender<Option<i64>> },
    /// Returns the ids of all leases, ordered by remaining time. The list is empty if this member is not the leader.
    List { answer: oneshot::Sender<Vec<i64>> },
    /// The result of [`super::Host::leading_term`] has changed.
    LeadershipChanged,
    /// A [`super::Revoke`] effect has ended. This message has no result: the applier reports each revoked lease with a
    /// `LeaseNotice`.
    RevokeEnded,
}

/// The answer to a request to renew a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalAnswer {
    /// The lease was renewed for `ttl` seconds. If `clear_checkpoint` is set, the replicated checkpoint of the lease is
    /// outdated. The handler must then remove this checkpoint before it answers the client.
    Ttl {
        ttl: i64,
        clear_checkpoint: bool,
    },
    /// The lease had already expired, and is now revoked.
    Revoked,
    /// The actor has no deadline for the lease. If the current view contains the lease, it was granted a moment ago,
    /// and the handler must retry.
    Unknown,
    NotLeader,
}

impl Message for LeaseMessage {
    const KINDS: &'static [&'static str] = &["renew", "remaining", "list", "leadership_changed", "revoke_ended"];

    fn kind(&self) -> usize {
        match self {
            LeaseMessage::Renew { .. } => 0,
            LeaseMessage::Remaining { .. } => 1,
            LeaseMessage::List { .. } => 2,
            LeaseMessage::LeadershipChanged => 3,
            LeaseMessage::RevokeEnded => 4,
        }
    }
}

/// The control lane. The lease expirer reads it before the data lane.
pub enum Control {
    /// Leases that the applier has granted or revoked.
    Notices(Vec<LeaseNotice>),
    Stop,
}

/// Tells the expirer that a lease was granted or revoked. The applier sends these notices in the order of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseNotice {
    Granted { id: i64, ttl: i64 },
    Revoked { id: i64 },
}

pub type LeaseSender = Sender<LeaseMessage, Control>;
pub type LeaseMailbox = Mailbox<LeaseMessage, Control>;
