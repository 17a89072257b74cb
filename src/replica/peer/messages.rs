//! The mailbox and the messages of a peer actor, and its effects with their results.

use std::time::Duration;

use actd_client::{
    admin::links::{LinkCause, LinkFault},
    pb::raftpb::{self, MessageType},
};
use actd_kit::{
    actor::{self, Mailbox, Sender},
    go::Url,
    memory::buffer_bytes,
};
use actd_store::{cluster::identity::Identity, watch_hub::hints::PrefixId};
use bytes::Bytes;
use futures_util::stream::BoxStream;
use tokio::sync::oneshot;

use super::{
    AddressFault, MemberReport, PeerClock, codec::StreamKind, dial, identity, message_bytes, stream::StreamQueue,
};
use crate::{raft::SnapshotRequest, snapshotter::Format};

/// Limits of the data lane. The actor forwards messages at once, so its mailbox is usually almost empty.
const MAILBOX_MESSAGES_MAX: usize = 4096;
const MAILBOX_BYTES_MAX: usize = 64 << 20;

pub(super) type PeerSender = Sender<Message, Control>;
pub(super) type PeerMailbox = Mailbox<Message, Control>;

pub(super) fn mailbox(name: &'static str) -> (PeerSender, PeerMailbox) {
    Mailbox::new(name, MAILBOX_MESSAGES_MAX, buffer_bytes(MAILBOX_BYTES_MAX))
}

/// The messages of the mailbox's data lane, which is limited in number and size.
// Nearly all messages are the large variant, `Send`, so boxing it would only add an allocation.
#[allow(clippy::large_enum_variant)]
pub(super) enum Message {
    /// A raft message with entries, or a `MsgSnap`. With `MsgSnap`, raft requests that a database snapshot is sent.
    Send(raftpb::Message),
    /// The effect with this number has ended.
    Done(u64, Outcome),
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &["append", "snapshot", "proposal", "result"];

    fn kind(&self) -> usize {
        match self {
            Self::Send(message) => match message.r#type() {
                MessageType::MsgApp => 0,
                MessageType::MsgSnap => 1,
                _ => 2,
            },
            Self::Done(..) => 3,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Send(message) => message_bytes(message),
            Self::Done(..) => 0,
        }
    }
}

/// The control lane, which has no limit and is read first.
pub(super) enum Control {
    /// Sends a message without entries.
    Send(Box<raftpb::Message>),
    SetUrls(Vec<Url>),
    /// The other member has opened a stream, which this member can now use to send messages.
    StreamAccepted {
        kind: StreamKind,
        queue: StreamQueue,
        is_actd: bool,
    },
    /// The connection of an accepted stream was closed.
    StreamClosed(StreamKind),
    /// In a probe, the other member has reported whether it is the process that answers at its own peer URLs. `None` if
    /// it has reported no fault.
    AddressReported(Option<AddressFault>),
    /// The other member wants hints for these prefixes.
    PrefixesAnnounced(Vec<PrefixId>),
    /// [`super::state::PeerHandle::hints`] has a hint for this prefix.
    Hint(PrefixId),
    /// The prefixes that are watched on this member have changed.
    PrefixesChanged,
    Stop,
}

pub(super) struct Effect {
    /// Comes back in [`Message::Done`], so that the core can ignore outdated results.
    pub number: u64,
    pub task: Task,
}

pub(super) enum Task {
    Dial(StreamKind, Url),
    /// Passes the messages of a stream to raft, until the stream ends.
    Read(StreamKind, StreamBytes),
    Probe(Url),
    /// Asks for a response that needs several packets of full size.
    ProbeLarge(Url),
    Post(Url, raftpb::Message),
    SendSnapshot {
        request: SnapshotRequest,
        message: raftpb::Message,
        format: Format,
        /// The transfer ends when the sender of this channel is dropped.
        cancelled: oneshot::Receiver<()>,
    },
}

pub(super) type StreamBytes = BoxStream<'static, Result<Bytes, Failure>>;

/// The result of a [`Task`].
pub(super) enum Outcome {
    Dialled(Result<Box<OpenedStream>, Failure>),
    StreamEnded(Failure),
    Probed(Result<Box<ProbeAnswer>, Failure>),
    ProbedLarge(LargeProbe),
    Posted(Result<(), Failure>),
    SnapshotSent(SnapshotRequest, Result<(), Failure>),
}

pub(super) struct OpenedStream {
    pub process_id: String,
    pub report: MemberReport,
    pub bytes: StreamBytes,
}

pub(super) struct ProbeAnswer {
    pub report: MemberReport,
    pub round_trip: Duration,
    pub clock: PeerClock,
    /// The settings that must be equal on all members. `None` if the member runs etcd.
    pub settings: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LargeProbe {
    Passed,
    /// The connection was open, but no byte arrived for some seconds.
    Stalled,
    /// The probe failed in a way that says nothing about large messages.
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// The other member reports that this member was removed from the cluster.
    OwnRemoval,
    /// The other member is connected to another process that has this member's id.
    OwnCopy,
    /// The process at the URL belongs to another cluster with the same cluster id.
    OtherCluster(Identity),
    /// The other member has no room for a snapshot.
    NoRoom(String),
    Link(LinkFault),
}

impl Failure {
    pub(super) fn new(cause: LinkCause, reason: impl ToString) -> Self {
        Self::Link(LinkFault::new(cause, reason.to_string()))
    }

    pub(super) fn other(reason: impl ToString) -> Self {
        Self::new(LinkCause::Other, reason)
    }

    pub(super) fn of_connection(error: &(dyn std::error::Error + 'static)) -> Self {
        use actd_client::ConnectionFault::{self, *};
        let fault = ConnectionFault::of(error);
        let cause = match fault {
            Some(Refused) => LinkCause::Refused,
            Some(ConnectTimeout | Timeout) => LinkCause::TimedOut,
            Some(Certificate(_) | OwnCertificate) => LinkCause::Certificate,
            Some(NeedsTls | NotTls | Alert | Tls) | None => LinkCause::Other,
        };
        let is_remote = matches!(fault, Some(OwnCertificate | Alert));
        Self::Link(LinkFault { cause, reason: dial::error_chain(error), is_remote })
    }

    pub(super) fn fault(&self) -> LinkFault {
        let (cause, reason) = match self {
            Self::OwnRemoval => (LinkCause::Other, "a peer says that this member has been removed from the cluster"),
            Self::OwnCopy => {
                (LinkCause::OtherProcess, "the peer is connected to another process with this member's id")
            }
            Self::OtherCluster(_) => (LinkCause::OtherProcess, identity::MISMATCH),
            Self::NoRoom(reason) => (LinkCause::Other, reason.as_str()),
            Self::Link(fault) => return fault.clone(),
        };
        LinkFault::new(cause, reason.to_owned())
    }

    pub(super) fn is(&self, cause: LinkCause) -> bool {
        matches!(self, Self::Link(fault) if fault.cause == cause)
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.fault().reason)
    }
}
