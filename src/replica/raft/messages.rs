//! All messages that the raft actor takes: [`Input`] in the data lane of its mailbox, and [`Control`] in the control
//! lane.

use actd_client::pb::raftpb;
use actd_kit::actor::{Mailbox, Message, Permit, Sender, placement::StopSignal};
use actd_store::{apply, request::Ticket, writer::StoreNotice};
use bytes::Bytes;

use super::{ChangeCause, ConfChanged, Inspection, ReadRequest, SnapshotRequest};
use crate::wal;

/// A special value for [`Proposal::required_leader_term`]: the proposal is valid only while this member is not the
/// leader. No real leader has the term 0.
pub const NOT_LEADER: u64 = 0;

/// A request to put into the log.
#[derive(Debug)]
pub struct Proposal {
    /// The encoded request, or the encoded `ConfChange` of a membership change.
    pub data: Bytes,
    pub is_conf_change: bool,
    /// The request id inside `data`. When the entry is committed, raft finds the ticket by this id.
    pub id: u64,
    /// If set, the proposal is valid only while this member is the leader in this term. See also [`NOT_LEADER`].
    pub required_leader_term: Option<u64>,
    pub ticket: Ticket,
}

/// Messages in the data lane of raft's mailbox: client requests, and log entries of other members.
#[derive(Debug)]
pub enum Input {
    Propose(Proposal),
    Read(ReadRequest),
    /// A raft message with log entries, from another member.
    Step(Box<raftpb::Message>, Permit),
    /// The streams of the member with this id have closed, and its port refuses new connections. This notice uses the
    /// data lane, so that raft handles it after the last messages from the closed streams.
    ConnectionRefused(u64),
    /// This member was removed, so its pending and later requests fail. This uses the data lane, because messages that
    /// are still queued there may commit some of these requests.
    Removed,
}

impl Message for Input {
    const KINDS: &'static [&'static str] = &["propose", "read", "step"];

    fn kind(&self) -> usize {
        match self {
            Input::Propose(_) => 0,
            Input::Read(_) => 1,
            Input::Step(..) | Input::ConnectionRefused(_) | Input::Removed => 2,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Input::Propose(proposal) => proposal.data.len(),
            Input::Read(_) => size_of::<ReadRequest>(),
            Input::ConnectionRefused(_) | Input::Removed => 0,
            Input::Step(message, _) => message_bytes(message),
        }
    }
}

/// Approximate memory use of a raft message.
pub fn message_bytes(message: &raftpb::Message) -> usize {
    let mut bytes = size_of::<raftpb::Message>();
    for entry in &message.entries {
        bytes += size_of::<raftpb::Entry>() + entry.data().len();
    }
    bytes
}

/// Messages in the control lane of raft's mailbox, which is read before the data lane.
#[derive(Debug)]
pub enum Control {
    /// A raft message without log entries, from another member. It uses the control lane, because heartbeats must not
    /// wait behind log entries.
    Step(Box<raftpb::Message>, Permit),
    /// All log writes up to this number are durable. Each log write has the number of the batch (`Ready`) with which
    /// raft-rs requested it.
    Persisted(u64),
    /// A write to the WAL failed. The process is about to end.
    LogFailed,
    /// The applier has recorded or rejected a membership change.
    ConfChanged(ConfChanged),
    /// The applier has installed the snapshot at this index.
    Installed(u64),
    /// A snapshot message from the leader. The data of the snapshot is already on disk, in a complete store directory.
    /// Raft sends back whether it accepts the snapshot.
    StepSnapshot(Box<raftpb::Message>, tokio::sync::oneshot::Sender<bool>),
    /// Messages to the member with this id were lost.
    Unreachable(u64),
    /// The transfer of a snapshot has ended.
    SnapshotSent { request: SnapshotRequest, delivered: bool },
    /// The store has synced the effects of all entries up to this index, so these entries may be removed from the log.
    StoreSynced(u64),
    /// Writes have paused, and the store has synced the effects of all entries up to this index.
    StoreIdle(u64),
    /// The WAL has a snapshot record at this index, so raft may drop the entries up to this index from memory.
    CompactLog(u64),
    /// Transfers leadership to the voter `to`, or to the most up-to-date voter if `to` is 0. Has no effect if this
    /// member is not the leader. The new leader appears in [`super::Status`].
    TransferLeadership { to: u64, cause: ChangeCause },
    /// The ids of the other voters, ordered by how well they would lead, the best first. Raft uses this order when it
    /// chooses the next leader for a transfer.
    RankSuccessors(Vec<u64>),
    /// Sets how many more bytes of log entries this member accepts from the leader, because its disk is almost full.
    /// `None` removes the limit.
    LimitEntries(Option<usize>),
    /// Requests a copy of raft's state.
    Inspect(tokio::sync::oneshot::Sender<Inspection>),
    /// Stops the raft actor. Before it stops, it rejects all pending requests and hands over its last log writes and
    /// messages. The channel closes when the actor has stopped.
    Stop(StopSignal),
}

pub type RaftSender = Sender<Input, Control>;
pub type RaftMailbox = Mailbox<Input, Control>;

impl From<wal::WalNotice> for Control {
    fn from(notice: wal::WalNotice) -> Self {
        match notice {
            wal::WalNotice::Persisted(number) => Control::Persisted(number),
            wal::WalNotice::SnapshotRecorded(index) => Control::CompactLog(index),
            wal::WalNotice::Failed => Control::LogFailed,
        }
    }
}

impl From<apply::ApplyNotice> for Control {
    fn from(notice: apply::ApplyNotice) -> Self {
        match notice {
            apply::ApplyNotice::ConfChanged(report) => Control::ConfChanged(report),
            apply::ApplyNotice::Installed(index) => Control::Installed(index),
        }
    }
}

impl From<StoreNotice> for Control {
    fn from(notice: StoreNotice) -> Self {
        match notice {
            StoreNotice::Synced(index) => Control::StoreSynced(index),
            StoreNotice::Idle(index) => Control::StoreIdle(index),
        }
    }
}

/// Returns a callback with which the WAL writer, the applier or the store writer reports to raft. With this callback,
/// their modules need not depend on the module `raft`.
pub fn notifier<N: Into<Control>>(raft: &RaftSender) -> Box<dyn Fn(N) + Send> {
    let raft = raft.clone();
    Box::new(move |notice| _ = raft.control(notice.into()))
}
