//! The messages and effects of the guard.

use actd_kit::actor;

use super::{DiskFault, Observation, disks::DiskObservation};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timer {
    Disks,
    Cluster,
    Service,
}

/// In results, `None` stands for a timeout.
pub enum Message {
    Timer(Timer),
    QuotaExceeded,
    DisksRead(Option<Vec<DiskObservation>>),
    Observed(Box<Observation>),
    /// Whether the read has succeeded.
    ReadTried(bool),
    /// The members that say that they serve.
    MembersAnswered(Vec<u64>),
    AlarmRaised(Result<(), String>),
    NoResult,
}

impl actor::Message for Message {
    /// Begins with the timers, in their order.
    const KINDS: &'static [&'static str] = &["disks", "cluster", "service", "quota", "result"];

    fn kind(&self) -> usize {
        match self {
            Self::Timer(timer) => *timer as usize,
            Self::QuotaExceeded => 3,
            _ => 4,
        }
    }
}

pub enum Effect {
    ReadDisks,
    /// Converts the limit `queue_delay` to a number of writes, by the applier's speed.
    UpdateQueueDelay,
    Observe,
    /// A linearizable read. It succeeds if this member has a leader, and applies what the others commit.
    TryRead,
    /// Asks the other members for their reports now.
    AskMembers,
    /// Ends the open connections of clients, and their calls.
    SendClientsAway(DiskFault),
    /// Proposes the NOSPACE alarm of this member.
    RaiseSpaceAlarm,
}
