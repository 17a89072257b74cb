//! The types that a replicated request uses on its way to raft, to the applier, and back to the caller.
//!
//! `node` creates a [`Ticket`] for each proposal. `raft` writes the request into the log. When the entry is committed,
//! raft passes it with its ticket to the applier as [`CommittedEntry`], and the applier answers the caller. If raft
//! cannot commit the request, it answers the caller itself.
//!
//! `kinds.rs` lists every request that the log can contain, with the type of its response. `log_format.rs` turns
//! requests into log entries and back. A new request does not compile until these places know it: the log format,
//! metrics (`request::durations`), tracing spans (`node::span_attributes`), the audit log (`node::audit`), permission,
//! space and alarms (`apply::rules`), and its execution (`apply::core`).

pub mod durations;
mod error;
pub(crate) mod kinds;
pub mod log_format;
mod reply;
pub mod stages;

use actd_client::pb::raftpb::ConfChangeType;
use bytes::Bytes;
pub use error::Error;
pub use kinds::{NewToken, Replicated, Request, Response};
pub use log_format::LoggedRequest;
pub use reply::{AnswerBatch, AnswerQueues, AnswerReceiver, Outcome, ReplySender, Ticket};

/// The outcome of a request, and the channel to the caller that waits for it.
pub type Answer = (ReplySender, Outcome);

/// A committed log entry that raft dispatches to the applier.
#[derive(Debug)]
pub struct CommittedEntry {
    pub index: u64,
    pub term: u64,
    /// Whether the entry is a membership change.
    pub is_conf_change: bool,
    pub data: Bytes,
    /// Contains the channel to the caller that waits for the result. `None` if the request comes from another member or
    /// nobody waits for it.
    pub ticket: Option<Ticket>,
}

impl CommittedEntry {
    /// Returns the approximate memory use of the entry.
    pub fn bytes(&self) -> usize {
        self.data.len() + size_of::<Self>()
    }
}

/// Tells raft that the applier has recorded or rejected a membership change. If the change was recorded, raft switches
/// to the new members. In both cases, raft then answers the caller.
#[derive(Debug)]
pub struct ConfChanged {
    pub index: u64,
    /// Type of the change and id of the member. `None` if the change was rejected and has no effect.
    pub change: Option<(ConfChangeType, u64)>,
    pub answer: Option<Answer>,
}

/// A snapshot from the leader that the applier must install. The store with the data of the snapshot is complete on
/// disk, and the log contains a record of the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstallSnapshot {
    pub index: u64,
    pub term: u64,
}
