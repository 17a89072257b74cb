//! The messages and effects of the actor `backup`.

use std::time::Duration;

use actd_kit::actor::{self, placement::StopSignal};
use actd_replica::backup::{
    Error, Position,
    catalog::{Object, SeriesId},
    settings::ShipperState,
};

use super::{
    queue::{BlocksByIndex, Changes},
    uploader::{BaseCheck, StoreState, Uploaded},
};

/// From the actor `timeline`, after each read round. It is a control message, so that a paused actor still notices that
/// it is late, and lets another member ship.
pub struct Tick {
    pub is_current: bool,
    /// The time since the beginning of the last round that has succeeded.
    pub confirmed_age: Duration,
}

pub enum Message {
    /// A batch that the applier has committed, as encoded records.
    Batch {
        from_index: u64,
        to: Position,
        records: Vec<u8>,
    },
    /// From the actor itself, through its mailbox. So all batches up to `position` come before it, unless they were
    /// dropped.
    Flush {
        position: Position,
        second: u64,
        is_last: bool,
    },
    /// The applier has stopped. The signal is dropped when the backup has all that it has applied.
    Finish(StopSignal),

    /// The states of the members that have responded.
    States(Vec<(u64, ShipperState)>),
    /// `None` if the file is full.
    Spilled(Option<BlocksByIndex>),
    Uploaded(Result<Uploaded, Error>),
    RetryUpload,
    BaseStep(Result<BaseStep, Error>),
    /// Why the object of another member was not found.
    LookedUp(Result<(), String>),
}

/// A step of the regular work on a series has succeeded.
pub enum BaseStep {
    Checked(SeriesId, BaseCheck),
    FirstBaseWritten,
    BaseWritten(SeriesId),
    OldObjectsDeleted(SeriesId),
    RivalFound(Option<SeriesId>),
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &["batch", "tick", "spill", "upload", "base"];

    fn kind(&self) -> usize {
        match self {
            Self::Batch { .. } => 0,
            Self::Flush { .. } | Self::Finish(_) | Self::States(_) => 1,
            Self::Spilled(_) => 2,
            Self::Uploaded(_) | Self::RetryUpload => 3,
            Self::BaseStep(_) | Self::LookedUp(_) => 4,
        }
    }

    fn bytes(&self) -> usize {
        if let Self::Batch { records, .. } = self { records.len() } else { 0 }
    }
}

pub enum Effect {
    /// Asks these members for their [`ShipperState`].
    AskForStates(Vec<u64>),
    Spill(BlocksByIndex),
    Upload(Changes),
    Base(BaseJob),
    /// Checks that this member sees an object that another one has uploaded.
    LookUp(Object),
}

/// Slow work on a series. It has a low priority, and changes never wait for it.
pub enum BaseJob {
    /// Checks that `newest` can be restored from a base that was taken since the second `since`.
    Check {
        newest: Object,
        since: u64,
    },
    /// Writes the base with which a new series begins.
    WriteFirstBase(SeriesId, Box<StoreState>),
    WriteBase(SeriesId),
    DeleteOldObjects(SeriesId),
    FindRival(SeriesId),
}
