//! The format of the continuous backup: a copy of the store (a base) now and then, and all changes twice a second.
//!
//! A backup contains rows and no log entries. So it is read without executing requests, and a compaction of the store
//! removes nothing from it. The actor that writes it is `actd_control::backup`.
//!
//! * [`target`] is the place of the objects: a directory or a bucket.
//! * [`catalog`] has the names of objects, [`object`] their checksums and encryption, [`record`] their content. The
//!   names alone tell which times can be restored.
//! * [`ancestry`] tells which objects belong to one history. The applier begins an epoch wherever a copy of a disk
//!   could diverge (`apply::epochs`). Each object names its epoch, and the backup has the tree of all epochs.
//! * [`replay`] reads the state at a time or revision. It uses only objects of one history, and checks their hashes. A
//!   damaged object is replaced by an older base or by another member's changes if possible. Otherwise the restore
//!   fails.

pub mod ancestry;
pub mod catalog;
#[cfg(feature = "cloud")]
mod cloud;
pub mod object;
pub mod record;
pub mod replay;
pub mod settings;
pub mod target;

use std::time::Duration;

pub use actd_kit::actor::timers::unix_time;
use actd_kit::logs::timestamp;
use actd_store::{apply::View, storage};

/// While nothing changes, an empty object is written after this number of seconds. It shows that nothing is missing.
pub const IDLE_SECONDS: u64 = 10;

/// How many seconds a member can be late in confirming the revision of a second.
pub const UNCONFIRMED_SECONDS: u64 = 2;

/// The clocks of two members agree if they differ by at most this.
pub const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(1);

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

#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    #[error("the object {object} is damaged: {reason}")]
    Damaged { object: String, reason: String },
    /// The encryption key is wrong or missing.
    #[error("cannot read the object {object}: {reason}")]
    Key { object: String, reason: &'static str },
    #[error(
        "the backup contains two histories with different entries up to log index {index}, as after a virtual machine was \
         cloned or reverted to a memory snapshot; you can only restore to an earlier time, or from a later base backup \
         (see the object {object})"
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
