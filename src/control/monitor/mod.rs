//! The actor `monitor`: measures the load, finds problems, guards the disks, and keeps the history of load and key sizes, and
//! remembers [`incidents`].
//! It makes a leader hand over if its disk is full or its store is damaged, if it is much slower than the others, or if another
//! voter reaches more members (`problems::successor`).
//!
//! It publishes all of this as one immutable [`Health`], which others read through the [`Handle`]. Nobody asks the actor.
//! Requests and the applier send it an exceeded quota, requests and `accounts` send events for the incidents, and `membership`
//! sends the problems that it has found. If the inbox is full, they are dropped. The other messages are its timers and effects.
//!
//! | timer | interval | effects |
//! |---|---|---|
//! | load | 1 s, or 100 ms while busy | ask raft, read the statistics; once a second, observe the cluster for problems, save new incidents, update the table of prefixes, and search for the writer of a full store if that is due |
//! | disks | 1 s, or 100 ms while space is short | read the free space |
//! | counters | 5 s | copy the counters for rates, tidy up the metrics |
//! | history | 10 s | measure the period, note the time in the file of incidents; once a minute, write the file |
//! | minute | 60 s | read the certificates, measure the largest prefixes |
//!
//! The effects read from all parts of a member, so the environment that carries them out is in `actd_server::lifecycle::actors::monitor`.
//! They also write two values outside of the monitor: the window of the gate for proposals, and the groups in `accounts::prefixes`.
//!
//! - **An effect hangs.** No timer waits for the effects of another one, and disks, certificates, incidents and the history each have a
//!   worker of their own. So the disk guard and the search for problems go on, with the last known values.
//! - **A pause** is refused, because it would switch off the disk guard.
//! - **The thread hangs.** `Health` stays as it is. The watchdog logs this from the main thread.
//! - **A panic** ends the process.

mod core;
pub mod counters;
pub mod files;
pub mod history;
pub mod incidents;
pub mod load;
mod main_writer;
mod messages;
pub(crate) mod periods;
pub mod problems;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use actd_client::admin::{
    links::Link,
    problems::{Problem, ProblemKind, REQUESTS_FAIL},
};
use actd_kit::actor::{Inbox, Sender};
use actd_replica::peer::Speed;
use actd_store::mvcc::growth::GrowthHistory;
use arc_swap::{ArcSwap, Guard};

pub use self::{
    core::{Monitor, Wiring},
    messages::{Control, Effect, Message, Timer},
};
use self::{load::Load, problems::DiskObservation};
use crate::monitor::history::History;
pub use crate::monitor::periods::Period;

/// A list of problems, each with the text that describes its details.
pub type Found = Vec<(&'static ProblemKind, String)>;

/// While less than this multiple of the reserve is free, space counts as short. Much can be written in a second.
const SHORT_SPACE_RESERVES: u64 = 8;

/// What the monitor knows about this member and its cluster.
#[derive(Clone, Default)]
pub struct Health {
    pub load: Load,
    pub speed: Speed,
    /// All problems that exist now, the worst first.
    pub problems: Vec<Problem>,
    /// The links to the other members, from the same moment as `problems`.
    pub links: Vec<Link>,
    /// The files with certificates, and when they expire: time since 1970.
    pub certificates: Vec<(String, Duration)>,
    /// Whether requests or syncs were slow in the last second.
    pub is_slow: bool,
    /// The disks that could be read: that of the data, then that of the log.
    pub disks: Vec<DiskObservation>,
    /// Whether so little disk space is left that this member accepts no writes.
    pub is_disk_full: bool,
    /// Whether the disks of so many members are almost full that no quorum has space for new data.
    pub lacks_space_quorum: bool,
    /// The load in the last hour and the last day.
    pub history: Arc<History>,
    pub incidents: Arc<incidents::Log>,
    /// The sizes of the largest prefixes in the last hour.
    pub growth: Arc<GrowthHistory>,
}

impl Health {
    /// Returns whether this member refuses new data for lack of disk space.
    pub fn lacks_space(&self) -> bool {
        self.is_disk_full || self.lacks_space_quorum
    }

    /// Returns the worst problem, apart from the fact that requests fail.
    pub fn worst_cause(&self) -> Option<&Problem> {
        self.problems.iter().find(|problem| !problem.is(&REQUESTS_FAIL))
    }

    /// Returns whether a disk could fill up within a second.
    pub fn is_space_short(&self) -> bool {
        self.disks.iter().any(|disk| disk.space.usable_bytes() / SHORT_SPACE_RESERVES < disk.reserve_bytes)
    }

    /// Returns the free space of the fullest disk. `None` if no disk could be read.
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.disks.iter().map(|disk| disk.space.free_bytes).min()
    }

    /// Returns the ids of the problems that this member tells the others.
    pub fn reported_problems(&self) -> Vec<String> {
        let ids = self.problems.iter().map(|problem| &problem.id);
        ids.filter(|id| problems::REPORTED_TO_OTHERS.iter().any(|kind| kind.id == id.as_str())).cloned().collect()
    }
}

/// Connects the monitor with the other parts of a member. It can be used before the actor has started.
pub struct Handle {
    /// Only the actor writes this.
    health: ArcSwap<Health>,
    pub sender: Sender<Message, Control>,
}

pub type MonitorInbox = Inbox<Message, Control>;

/// Events come from operators, so there are few of them.
const INBOX_MESSAGES_MAX: usize = 256;
/// Thousands of writes can be refused in a second. Their notices must leave room for the other messages.
const QUOTA_NOTICES_MAX: usize = 8;

impl Handle {
    pub fn new() -> (Self, MonitorInbox) {
        let (sender, inbox) = Inbox::new("monitor", INBOX_MESSAGES_MAX, usize::MAX);
        (Self { health: ArcSwap::default(), sender }, inbox)
    }

    /// Returns the newest state. Takes no lock.
    pub fn health(&self) -> Guard<Arc<Health>> {
        self.health.load()
    }

    /// Reports that a write was refused because of the quota, or has exceeded it. The monitor then raises the NOSPACE alarm.
    pub fn report_exceeded_quota(&self) {
        if self.sender.stats.depth() < QUOTA_NOTICES_MAX {
            let _ = self.sender.try_send(Message::QuotaExceeded);
        }
    }

    /// Adds an event to the incidents.
    pub fn report(&self, event: incidents::Event) {
        let _ = self.sender.try_send(Message::Event(event));
    }

    pub fn set_membership_problems(&self, found: Found) {
        let _ = self.sender.try_send(Message::MembershipProblems(found));
    }
}
