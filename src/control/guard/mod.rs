//! The actor `guard`: decides whether this member can serve and lead, and acts on it. It explains nothing: that is the
//! job of `monitor`, which it does not need.
//!
//! It publishes one immutable [`State`], which others read through the [`Handle`]. Its only message from others is that
//! the quota is exceeded. It then raises the NOSPACE alarm.
//!
//! | timer | interval | it decides |
//! |---|---|---|
//! | disks | 1 s, or 100 ms while space is short | whether writes and log entries are accepted ([`disks`]) |
//! | cluster | 1 s | this member's [`Obstacle`], and whether it hands over the leadership ([`successor`]); what `queue_delay` admits |
//! | service | 100 ms, only while the disk is full or stalls | whether clients are sent away (`step_aside`) |
//!
//! - **An effect hangs.** No timer waits for the effects of another one.
//! - **A pause** is refused, and **a panic** ends the process.
//!
//! The effects are carried out in `actd_server::lifecycle::actors::guard`.

pub mod activity;
mod broken_link;
mod core;
pub mod disks;
mod messages;
mod observation;
mod slow_leader;
mod step_aside;
pub mod successor;
#[cfg(test)]
mod tests;
mod unfit_leader;

use std::sync::Arc;

use actd_kit::actor::{Mailbox, Sender};
use actd_replica::peer::{Obstacle, Speed};
use arc_swap::ArcSwap;

use self::disks::DiskObservation;
pub use self::{
    core::{Guard, Wiring},
    messages::{Effect, Message, Timer},
    observation::{MemberObservation, Observation},
    step_aside::{DiskFault, Service},
};

/// While less than this multiple of the reserve is free, space counts as short. Much can be written in a second.
const SHORT_SPACE_RESERVES: u64 = 8;
/// Thousands of writes can exceed the quota in a second, and one notice is enough.
const MAILBOX_MESSAGES_MAX: usize = 8;

#[derive(Clone, Debug, Default)]
pub struct State {
    pub service: Service,
    /// Why this member should not lead.
    pub obstacle: Obstacle,
    pub speed: Speed,
    /// The disks that could be read: that of the data, then that of the log.
    pub disks: Vec<DiskObservation>,
    /// Whether so little disk space is left that this member accepts no writes.
    pub is_disk_full: bool,
    /// Whether fewer members than a quorum have disk space for new data.
    pub lacks_space_quorum: bool,
    /// Whether this member has caught up with its cluster once since the start.
    pub has_joined: bool,
    /// The commit index at the last observation. A voter that has this entry counts as caught up.
    pub commit: u64,
    /// How slow this member was, if it has handed over because of that in the last hour.
    pub slow_hand_over: Option<String>,
}

impl State {
    /// Returns whether the clients of another member could come here, if there is a leader.
    pub fn can_take_clients(&self) -> bool {
        self.has_joined && self.service == Service::Serving && self.obstacle.can_store()
    }

    /// Returns whether this member refuses new data for lack of disk space.
    pub fn lacks_space(&self) -> bool {
        self.is_disk_full || self.lacks_space_quorum
    }

    /// Returns whether a disk could fill up within a second.
    pub fn is_space_short(&self) -> bool {
        self.disks.iter().any(|disk| disk.space.usable_bytes() / SHORT_SPACE_RESERVES < disk.reserve_bytes)
    }

    /// Returns the free space of the fullest disk. `None` if no disk could be read.
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.disks.iter().map(|disk| disk.space.free_bytes).min()
    }
}

/// Connects the guard with the other parts of a member. It can be used before the actor has started.
pub struct Handle {
    /// Only the actor writes this.
    state: ArcSwap<State>,
    sender: Sender<Message, ()>,
}

pub type GuardMailbox = Mailbox<Message, ()>;

impl Handle {
    pub fn new() -> (Self, GuardMailbox) {
        let (sender, mailbox) = Mailbox::new("guard", MAILBOX_MESSAGES_MAX, usize::MAX);
        (Self { state: ArcSwap::default(), sender }, mailbox)
    }

    /// Returns the newest state. Takes no lock.
    pub fn state(&self) -> arc_swap::Guard<Arc<State>> {
        self.state.load()
    }

    /// Reports that a write was refused because of the quota, or has exceeded it.
    pub fn report_exceeded_quota(&self) {
        if self.sender.stats.depth() == 0 {
            let _ = self.sender.try_send(Message::QuotaExceeded);
        }
    }
}
