//! Applies committed log entries to the state of the member, one at a time and in order.
//!
//! The actor of this module is called the applier. It owns the key-value store, leases, users, alarms and members, and
//! makes all writes to storage. It uses neither sockets nor raft-rs.
//!
//! Its mailbox contains committed entries from raft and is limited in bytes. While it is full, raft dispatches no further
//! entries, and new proposals wait. The applier takes all queued entries at once: it applies them, commits one storage
//! batch that includes the applied index and term, publishes a new view, sends the answers to the callers, and passes
//! the changes to the watch hubs.
//!
//! The order matters. The batch is committed before the view is published, because readers of the view need its rows in
//! the store. The view is published before the answers are sent, so that callers can read their own writes. A panic or
//! a storage error ends the process.
//!
//! Invariants:
//! * Applying is deterministic. Clocks, random numbers, the order of hash maps and failed reads do not affect the
//!   result. The only local settings that affect it are [`Settings`], and only if the entry has no `Mark`.
//! * An entry that has been applied is not applied again.
//! * An unknown entry ends the process. It must never be skipped.
//!
//! When things go wrong:
//! - **Failed read or damaged row.** If the applier cannot read a row, the process ends before the entry is answered or
//!   published. Otherwise this member would lack a write that the others have. After a restart, the entry is applied
//!   again. Without a waiting caller, the applier reads only data on which the effect of an entry depends. Reads for
//!   clients return an error instead. A wrong checksum becomes a critical problem.
//! - **Different revisions after the same entry** (`apply::revisions`), for example after a restore on only some
//!   members. This is a critical problem. No member ends its process, even if the hashes differ, because the members
//!   that lack the data can be the majority.

mod actor;
mod alarms;
mod core;
mod epochs;
mod revisions;
mod rules;
#[cfg(test)]
mod tests;
mod view;

pub use core::{APPLIED_INDEX_KEY, APPLIED_TERM_KEY, AppliedRequest, Applier, Settings, read_meta_number};

use std::time::Instant;

use actd_kit::actor::{Mailbox, Message, Sender, placement::StopSignal};
pub use actor::{ApplierActor, ApplyNotice, CleanUpSettings, Hub, Outputs, Recorder, Wiring, start};
pub use alarms::Alarms;
use bytes::Bytes;
pub use epochs::{Epochs, Link, LogState};
pub use revisions::{RevisionMark, RevisionMarks};
pub use rules::check_name_length;
pub use view::{BatchTimes, NextCompaction, PublishedView, View, ViewCell};

pub use crate::request::{
    AnswerBatch, AnswerQueues, AnswerReceiver, ConfChanged, Error, InstallSnapshot, Outcome, ReplySender, Response,
    Ticket,
};
use crate::{
    mvcc::hash::HashKv,
    request::{CommittedEntry, LoggedRequest},
};

/// Returns whether this version of actd can apply a log entry with this content. A leader rejects a proposal that it
/// cannot apply, because the committed entry would end the process of every member with this version.
pub fn can_apply(data: &Bytes) -> bool {
    data.is_empty()
        || LoggedRequest::decode_proposal(data).is_some_and(|logged| rules::check_name_length(&logged.request).is_ok())
}

/// Committed entries in ascending order without gaps.
#[derive(Debug)]
pub struct CommittedEntries {
    pub entries: Vec<CommittedEntry>,
    /// When raft has sent them.
    pub sent_at: Instant,
}

impl Message for CommittedEntries {
    const KINDS: &'static [&'static str] = &["committed"];

    fn bytes(&self) -> usize {
        self.entries.iter().map(CommittedEntry::bytes).sum()
    }
}

/// Control messages to the applier. It handles them before queued entries.
#[derive(Debug)]
pub enum Control {
    /// The first step of a defragmentation. The applier first deletes all rows that compactions have made obsolete, and
    /// then sends a reply.
    Defragment(tokio::sync::oneshot::Sender<()>),
    /// Tells the applier to switch to the store of this snapshot. The directory of the store is complete.
    Install(InstallSnapshot),
    /// The result of a [`crate::mvcc::hash::CompactionHashJob`] that the applier has started. `None` if the job has
    /// failed.
    Hashed(Option<HashKv>),
    /// The letters of simple tokens that have expired. The applier frees their memory.
    RemoveTokens(Vec<std::sync::Arc<str>>),
    /// Tells the applier to stop. Queued entries are applied after the next start, and their callers get an error. The
    /// applier drops this sender when it has ended, so that the other side can wait for the end.
    Stop(StopSignal),
}

pub type ApplySender = Sender<CommittedEntries, Control>;
pub type ApplyMailbox = Mailbox<CommittedEntries, Control>;
