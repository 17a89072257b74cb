//! The messages of the snapshotter, and its mailbox. It has no control messages.

use actd_kit::actor::{self, Mailbox, Sender};

use super::transfer::{ReceiveJob, SendJob};
use crate::snapshot::download;

/// The actor takes messages from its mailbox at once, so usually at most one waits.
const MAILBOX_MESSAGES_MAX: usize = 128;

pub(super) type SnapshotterSender = Sender<Message, ()>;
pub type SnapshotterMailbox = Mailbox<Message, ()>;

pub(super) fn mailbox() -> (SnapshotterSender, SnapshotterMailbox) {
    Mailbox::new("snapshotter", MAILBOX_MESSAGES_MAX, usize::MAX)
}

pub enum Message {
    Start(Job),
    JobEnded(JobKind),
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] =
        &[JobKind::ALL[0].name(), JobKind::ALL[1].name(), JobKind::ALL[2].name(), "ended"];

    fn kind(&self) -> usize {
        match self {
            Self::Start(job) => job.kind() as usize,
            Self::JobEnded(_) => 3,
        }
    }
}

/// Each job owns a channel to its requester, so the requester notices if the job is dropped.
pub enum Job {
    Send(Box<SendJob>),
    Receive(Box<ReceiveJob>),
    Download(Box<dyn download::Client>),
}

impl Job {
    pub fn kind(&self) -> JobKind {
        match self {
            Self::Send(_) => JobKind::Send,
            Self::Receive(_) => JobKind::Receive,
            Self::Download(_) => JobKind::Download,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// Sends this member's store to a follower that is too far behind.
    Send,
    /// Builds a new store from the leader's data, and waits until this member uses it.
    Receive,
    /// Sends this member's store to a client.
    Download,
}

impl JobKind {
    pub const ALL: [Self; 3] = [Self::Send, Self::Receive, Self::Download];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Receive => "receive",
            Self::Download => "download",
        }
    }
}
