//! Ships the continuous backup. Its format is in [`actd_replica::backup`].
//!
//! ```text
//! applier ─▶ recorder ─▶ actor `backup` ─▶ uploader ─▶ target
//! actor `timeline` ────▶ (tick)
//! ```
//!
//! * **Times.** Log entries have none, so each member notes the revision at the beginning of each second
//!   ([`timeline`]). It knows a second only after a read round has confirmed that it has all writes, and while its
//!   clock agrees with a quorum. The actor `timeline` ([`rounds`]) runs these rounds. After each, it sends a tick to
//!   the actor `backup` ([`core`]).
//! * **Who ships.** A learner, else a follower, else the leader ([`shipper`]). Members decide this from each other's
//!   reports. Each writes under its own name, so two at once do no harm. Every member that stops uploads what is still
//!   missing.
//! * **Changes.** The actor compresses the batches of the [`recorder`], and keeps them in a [`queue`]. One upload runs
//!   at a time, as an [effect](messages::Effect) in the [`uploader`], and is repeated until it succeeds.
//! * **Gaps.** The applier never waits for the backup. If the mailbox or the queue is full, changes are dropped. After
//!   that, a restart or a change of the shipper, the uploader reads the missing rows from the store. If they are
//!   compacted, or if the end of the series is no ancestor of this member's state, it begins a new series with a base.
//! * **Holes.** Each minute, the shipper checks that all changes since the last base exist, and otherwise writes a
//!   base.
//! * **The same place.** Each minute, the other members look for the newest object of the shipper. If they do not find
//!   it, the URL leads elsewhere on their machine.
//! * **Thinning.** A cluster deletes only objects that no other history needs, only while its clock agrees with a
//!   quorum, and only after it has read back the base that replaces them ([`thinning`]).

pub mod core;
pub mod messages;
pub(crate) mod queue;
pub mod recorder;
pub mod rounds;
pub mod shipper;
pub mod spill;
#[cfg(test)]
mod tests;
pub(crate) mod thinning;
pub mod timeline;
pub mod uploader;

use std::{sync::Arc, time::Instant};

use actd_replica::backup::{
    ancestry, current_second,
    settings::{BackupSettings, ShipperState},
    target,
};
use actd_store::apply::View;
use arc_swap::ArcSwap;

/// The settings and the status of the backup, for the other parts of a member.
#[derive(Default)]
pub struct BackupState {
    /// Empty if there is no continuous backup.
    pub url: String,
    pub target: Option<target::Target>,
    pub settings: BackupSettings,
    /// Also exists without a backup.
    pub timeline: Arc<timeline::Timeline>,
    pub status: ArcSwap<Status>,
}

/// The status that the actor `backup` publishes.
#[derive(Default)]
pub struct Status {
    pub state: ShipperState,
    /// The name of the last object that this member has uploaded.
    pub newest: Option<String>,
    pub problems: crate::monitor::Found,
}

/// Lets the two actors of the backup read the state of their member. No method blocks.
pub trait Host: Send + Unpin {
    fn rank(&self) -> shipper::Rank;
    /// Returns the connected members.
    fn peers(&self) -> Vec<Peer>;
    fn clock_state(&self) -> timeline::ClockState;
    /// Returns whether this member has all writes without asking another one.
    fn is_alone(&self, view: &View) -> bool;
    /// Returns whether the disk is neither full nor damaged, and no alarm calls this member corrupt.
    fn is_healthy(&self) -> bool;
    fn is_store_damaged(&self) -> bool;
    /// Returns whether another member encrypts the backup, and this one has no key.
    fn lacks_key(&self) -> bool;
}

/// Another member, by its last report.
pub struct Peer {
    pub rank: shipper::Rank,
    pub connected_since: Instant,
    pub runs_actd: bool,
    pub state: ShipperState,
    /// [`Status::newest`].
    pub newest: Option<String>,
}

impl BackupState {
    /// Records in the backup that this member has wrong data, so that nobody restores or continues what it has written.
    /// Blocks.
    pub fn mark_as_wrong(&self, identity: u64, member_id: u64) {
        let wrong = ancestry::WrongMember::new(identity, member_id, current_second());
        if let Some(Err(e)) = self.target.as_ref().map(|target| target.add_to_ancestry(&wrong.name())) {
            tracing::error!("cannot record in the backup that this member's data is corrupt: {e}");
        }
    }
}
