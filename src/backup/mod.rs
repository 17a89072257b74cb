//! The continuous backup: a copy of the store (a base) now and then, and all changes twice a second.
//!
//! ```text
//! applier ─▶ recorder ─▶ actor `backup` ─▶ uploader ─▶ target ─▶ replay
//! actor `timeline` ────▶ (tick)
//! ```
//!
//! * The actor `timeline` ([`rounds`]) runs the read rounds. After each, it sends a tick to the actor `backup` ([`core`]).
//! * That actor decides with the [`shipper`] whether this member writes the backup, and whether it is late. It compresses the
//!   batches of the [`recorder`], keeps them in a [`queue`], and publishes its [`Status`].
//! * Its [effects](messages::Effect) run in the [`uploader`], which writes to the [`target`]: a directory or a bucket. One upload
//!   of changes runs at a time, and is repeated until it succeeds. Beside it, a base is checked or written, and what
//!   [`thinning`] no longer keeps is deleted.
//! * [`catalog`] has the names of objects, [`object`] their checksums and encryption, [`record`] their content.
//! * [`ancestry`] tells which objects belong to one history, if several clusters have written to the same place.
//! * [`replay`] reads the state at a time or revision. The [`timeline`] tells which revision belongs to a time.
//!
//! The applier never waits for a backup. If the inbox or the queue is full, changes are dropped, and the uploader later
//! reads them from the store. `snapshot::backup` is something else: etcd's backup file, which clients download.

pub mod ancestry;
pub mod catalog;
#[cfg(feature = "cloud")]
mod cloud;
pub mod core;
pub mod messages;
pub mod object;
pub mod queue;
mod record;
pub mod recorder;
pub mod replay;
pub mod rounds;
pub mod shipper;
pub mod spill;
pub mod target;
#[cfg(test)]
mod tests;
mod thinning;
pub mod timeline;
pub mod uploader;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;

pub use crate::actor::timers::unix_time;
use crate::{apply::View, storage, telemetry::logs::timestamp};

/// While nothing changes, an empty object is written after this number of seconds. It shows that nothing is missing.
pub const IDLE_SECONDS: u64 = 10;

/// A state of the store: the one after the log entry `index`. All members have the same state at the same index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub index: u64,
    pub revision: i64,
    /// See `apply::epochs`. 0 if it is unknown. The names of objects have it, but their records do not.
    pub epoch: u64,
}

impl Position {
    pub fn of(view: &View) -> Self {
        Self { index: view.applied_index, revision: view.kv.revision, epoch: view.epochs.current().epoch }
    }
}

/// What the other parts of a member know about the backup.
#[derive(Default)]
pub struct BackupState {
    /// Empty if there is no continuous backup.
    pub url: String,
    pub target: Option<target::Target>,
    pub settings: shipper::BackupSettings,
    /// Also exists without a backup.
    pub timeline: Arc<timeline::Timeline>,
    pub status: ArcSwap<Status>,
}

/// What the actor `backup` publishes.
#[derive(Default)]
pub struct Status {
    pub state: shipper::ShipperState,
    /// Why the backup is late, if this member ships it.
    pub problem: Option<String>,
    /// The series of another cluster that writes to the same place, if this member ships the backup.
    pub rival: Option<catalog::SeriesId>,
}

/// What the two actors read of their member. Nothing here waits.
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
    pub state: shipper::ShipperState,
}

impl BackupState {
    /// Records in the backup that this member has wrong data, so that nobody restores or continues what it has written.
    /// Blocks.
    pub fn mark_as_wrong(&self, identity: u64, member_id: u64) {
        let wrong = ancestry::WrongMember::new(identity, member_id, current_second());
        if let Some(Err(e)) = self.target.as_ref().map(|target| target.add_to_ancestry(&wrong.name())) {
            tracing::error!("cannot record in the backup that the data of this member is wrong: {e}");
        }
    }
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    #[error("the object {object} is damaged: {reason}")]
    Damaged { object: String, reason: String },
    /// The key does not fit, or there is none.
    #[error("cannot read the object {object}: {reason}")]
    Key { object: String, reason: &'static str },
    #[error(
        "the backup contains two histories with different entries up to log index {index}, as after a virtual machine was \
         copied or reverted with its memory; only earlier times and later bases can be restored (see the object {object})"
    )]
    Diverged { object: String, index: u64 },
    /// The target cannot be reached, or the backup does not contain what was asked for.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Storage(#[from] storage::Error),
}

/// Returns the number of whole seconds since 1970.
pub fn current_second() -> u64 {
    unix_time().as_secs()
}

/// Formats a number of seconds since 1970: `2026-12-23T12:03:07Z`.
pub fn format_second(second: u64) -> String {
    const END_OF_YEAR_9999: u64 = 253_402_300_799;
    format!("{}Z", &timestamp(Duration::from_secs(second.min(END_OF_YEAR_9999)))[..19])
}
