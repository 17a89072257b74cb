//! The messages that the applier takes, and the notices that it sends to raft.

use std::{sync::Arc, time::Instant};

use actd_kit::actor::{Mailbox, Message, Sender, placement::StopSignal};
use tokio::sync::oneshot;

use crate::{
    mvcc::hash::HashKv,
    request::{CommittedEntry, ConfChanged, InstallSnapshot},
};

/// The data lane: committed entries from raft, in ascending order without gaps.
#[derive(Debug)]
pub struct CommittedEntries {
    pub entries: Vec<CommittedEntry>,
    /// When raft sent the entries to the applier.
    pub sent_at: Instant,
}

impl Message for CommittedEntries {
    const KINDS: &'static [&'static str] = &["committed"];

    fn bytes(&self) -> usize {
        self.entries.iter().map(CommittedEntry::bytes).sum()
    }
}

/// The control lane. The applier handles these messages before queued entries.
#[derive(Debug)]
pub enum Control {
    /// The first step of a defragmentation. The applier first deletes all rows that compactions have made obsolete, and
    /// then sends a reply.
    Defragment(oneshot::Sender<()>),
    /// Tells the applier to switch to the store of this snapshot. The directory of the store is complete.
    Install(InstallSnapshot),
    /// The result of a [`crate::mvcc::hash::CompactionHashJob`] that the applier has started. `None` if the job has
    /// failed.
    Hashed(Option<HashKv>),
    /// The random parts of simple tokens that have expired. The applier frees their memory.
    RemoveTokens(Vec<Arc<str>>),
    /// Tells the applier to stop. Queued entries are applied after the next start, and their callers get an error. The
    /// applier drops the `StopSignal` when it has ended, so that the sender of this message can wait for the end.
    Stop(StopSignal),
}

pub type ApplySender = Sender<CommittedEntries, Control>;
pub type ApplyMailbox = Mailbox<CommittedEntries, Control>;

/// Messages from the applier to raft.
#[derive(Debug)]
pub enum ApplyNotice {
    /// A membership change was applied or rejected. If it was applied, it is in the store.
    ConfChanged(ConfChanged),
    /// The applier now uses the snapshot with this log index.
    Installed(u64),
}
