//! The raft actor. It replicates the log to the other members with the consensus library raft-rs. No other module uses
//! that library.
//!
//! This actor owns the raft-rs node, the recent log entries in memory, and all pending proposals and reads. The log
//! writer (in `wal`) writes the log to disk, the applier (in `apply`) applies committed entries, and `peer` holds the
//! connections to other members.
//!
//! raft-rs does no I/O. It returns the work to do in numbered batches, which it calls `Ready`: new log entries,
//! committed entries and messages.
//!
//! | file | job |
//! |---|---|
//! | `actor` | the shell: passes messages to the core and carries out the core's effects |
//! | `core` | the logic without I/O: drives the raft-rs node and the parts below |
//! | `core::slow_disk` | serves clients while this member's disk is slow, and says why that is safe |
//! | `windows` | limits the appends in flight to each follower |
//! | `backlogs` | measures how far each follower is behind |
//! | `probes` | limits how often an unanswered append is repeated |
//! | `options` | what the core starts with |
//! | `proposals` | proposals that are not committed yet; repeats those that were lost with a leader or a connection |
//! | `group_commit` | lets a busy leader collect proposals |
//! | `reads` | linearizable reads |
//! | `forwarded` | queues requests of other members until this member can process them, and finds duplicates |
//! | `writes` | log writes that are not durable yet, and the messages that wait for them |
//! | `write_times` | measures how long entries wait for the disk and for other members |
//! | `dispatch` | the queue of committed entries for the applier, and the reasons why it is blocked |
//! | `membership` | proposes and applies membership changes, and makes a removed leader step down |
//! | `silence` | counts how long the other members have not responded to this leader, or have stored nothing |
//! | `election`, `silence_timeout` | notices early that the leader is gone |
//! | `candidacy` | orders the candidates, and ends split votes |
//! | `transfer` | transfers of the leadership |
//! | `leader_changes` | finds out why the leader has changed |
//! | `snapshots` | snapshots that are being sent to other members |
//! | `log` | the recent log entries in memory, from which raft-rs reads |
//! | `lost_entries` | notices that this member or the leader has lost entries |
//! | `logger` | passes raft-rs's log messages to `tracing` |
//! | `convert` | converts messages between raft-rs's and etcd's types, and checks them |
//! | `clock` | decides when raft ticks |
//! | `inspection` | details of raft's state, on request |
//! | `status` | raft's current state, readable from all threads |
//!
//! **Mailbox.** The mailbox has two lanes. The data lane carries proposals and reads of clients, and log entries of other
//! members. Each of them holds a permit of a gate, so the lane cannot overflow. The control lane is read first. It
//! carries messages without log entries, connection failures, and reports of the log writer, the applier and the
//! store writer. Ticks are no messages: raft ticks at the end of a turn, so ticks go on while it is busy or paused. A request
//! whose deadline has passed is rejected at the next tick.
//!
//! **Backpressure.** Raft never waits for the log writer or the applier. Both wake raft when their mailbox has room
//! again.
//! - While the writes in flight exceed the knob `unsynced_bytes`, raft takes no `Ready` from raft-rs. The next `Ready` then contains more
//!   entries.
//! - While the mailbox of the applier is full, committed entries wait in `dispatch` and new proposals wait in
//!   `proposals`.
//! - When too many bytes of entries wait for the log writer or the applier, a follower drops further entries from the
//!   leader. The leader sends them again.
//!
//! **Failure.** A panic in this actor ends the process.
//!
//! # Invariants
//!
//! 1. The applier receives only entries that are committed, in order and without gaps. A membership change is also durable here.
//! 2. After a membership change, the applier receives no further entries until raft uses the new membership.
//! 3. A message that acknowledges a log write is sent only after the log writer has reported the write as durable.
//!    While a new term or vote is not durable, this member sends no messages.
//! 4. No two read rounds use the same context. The context is the id by which raft-rs reports the result of a round.
//!
//! # Where we change raft-rs's state past `RawNode`
//!
//! The library promises nothing about these uses. Check each line before an upgrade. Each test fails without its line.
//!
//! | place | change | test |
//! |---|---|---|
//! | `membership::insert_change_data` | edits the unstable log and the outgoing appends | `a_membership_change_during_an_election_succeeds` |
//! | `membership::step_down_if_removed` | makes the leader a follower | `removed_leader_steps_down_and_sends_its_commit_index` |
//! | `membership::send_commit_if_removed` | adds messages with the commit index | the same |
//! | `candidacy::forget_leader` | forgets the leader, and restores the election timer | `a_follower_that_forgets_its_leader_keeps_its_vote_and_its_timer` |
//! | `candidacy::repeat_vote_requests` | adds requests for votes | `a_repeated_request_for_a_vote_equals_the_first` |
//! | `election::set_random_timeout` | replaces the random timeout | `the_seed_decides_the_election_timeout` |
//! | `windows::adjust` | resizes a follower's window, and sends an append | `a_full_window_that_grows_sends_the_waiting_entries` |
//! | `windows::Window::limit` | empties a window, sends shorter appends, and takes entries back | `a_limited_window_bounds_the_bytes_and_survives_a_loss` |
//! | `probes::step` | keeps a probe paused over the answer to a heartbeat, or shortens it | `an_unanswered_probe_is_repeated_at_most_once_per_election_timeout` |
//! | `core::step` | forgets a leader that has lost entries | `member_does_not_follow_a_leader_that_has_replaced_committed_entries` |
//! | `core::poll` | drops outgoing messages | `messages_do_not_pile_up_while_the_log_writer_is_full` |
//! | `core::send_commit` | sends appends to all followers | `followers_learn_the_commit_index_with_the_next_entries` |
//! | `slow_disk::send_without_sync` | takes messages ahead of their `Ready` | `heartbeats_continue_despite_stuck_disks_and_full_mailboxes` |
//! | `slow_disk::check_disk_of_leader` | makes the leader a follower | `a_leader_with_a_stuck_disk_steps_down_if_its_successor_does_not_take_over` |
//!
//! Messages also go straight to `Raft::step` of raft-rs. `convert` refuses the kinds that must not come from the network.
//!
//! # Failures
//!
//! - **The disk of the leader's log stands still.** The leader commits with the others. `core::slow_disk` says when it gives up.
//!   The new leader gives all leases their full time again, or the time that was left at
//!   their last checkpoint.
//! - **Lost or old disk.** If a member's log lacks entries that the member has acknowledged, its process ends, because
//!   its vote could elect a leader without these entries. If a quorum has lost entries, a member that has committed
//!   them sees other entries in their place (`raft::lost_entries`). It then keeps its data, ignores all raft messages,
//!   and reports a critical problem.
//! - **Leader lost.** The others elect a new one early (`election`). Reads and lost proposals are repeated with it, and no
//!   proposal is committed twice (`proposals`).

mod actor;
mod backlogs;
mod candidacy;
mod clock;
#[cfg(test)]
mod cluster_tests;
mod convert;
mod core;
mod dispatch;
mod election;
mod forwarded;
mod group_commit;
mod inspection;
mod leader_changes;
mod log;
mod logger;
mod lost_entries;
mod membership;
mod options;
mod probes;
mod proposals;
mod reads;
mod silence;
mod silence_timeout;
mod snapshots;
mod status;
#[cfg(test)]
mod tests;
mod transfer;
mod windows;
mod write_times;
mod writes;

pub use core::{MailboxRoom, Output, Raft};
pub use leader_changes::{ChangeCause, LeaderChange};
pub use log::EntryId;
pub use options::{Options, Recovered};

use actd_client::pb::raftpb;
use actd_kit::actor::{Mailbox, Message, Permit, Sender, placement::StopSignal};
pub use actd_store::request::{Answer, CommittedEntry, ConfChanged, InstallSnapshot};
use actd_store::{apply, request::Ticket, writer::StoreNotice};
pub use actor::{Network, RaftActor, Wiring, start};
pub use backlogs::Backlog;
use bytes::Bytes;
pub use clock::ClockSettings;
pub use convert::{ENTRY_TYPE_CONF_CHANGE, ENTRY_TYPE_NORMAL};
pub use inspection::{Inspection, Progress};
pub use reads::ReadRequest;
pub use snapshots::SnapshotRequest;
pub use status::{CurrentState, Status};

use crate::wal;
pub use crate::wal::writer::Append;

/// As [`Proposal::required_leader_term`], makes a proposal valid only while another member leads. No leader has this term.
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
    /// The streams of the member with this id have closed, and its port refuses new ones. This uses the data lane, so that it
    /// comes after the last messages of those streams.
    ConnectionRefused(u64),
    /// This member was removed, so its pending and later requests fail. This uses the data lane, because messages that are
    /// still queued there may commit some of these requests.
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
    let entry = |e: &raftpb::Entry| e.data.as_ref().map_or(0, Bytes::len) + size_of::<raftpb::Entry>();
    size_of::<raftpb::Message>() + message.entries.iter().map(entry).sum::<usize>()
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
    /// The store has synced the effects of all entries up to this index, and currently no entries are applied.
    StoreIdle(u64),
    /// The WAL has a snapshot record at this index, so raft may drop the entries up to this index from memory.
    CompactLog(u64),
    /// Transfers leadership to the voter `to`, or to the most up-to-date voter if `to` is 0. Has no effect if this
    /// member is not the leader. The new leader appears in [`Status`].
    TransferLeadership { to: u64, cause: ChangeCause },
    /// The other voters, the best leader first. Raft uses this order when it chooses a successor itself.
    RankSuccessors(Vec<u64>),
    /// From now on, this member accepts only so many bytes of log entries from the leader, because its disk is almost full.
    /// `None` ends the limit.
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

/// Returns a callback with which the log writer, the applier or the store writer reports to raft. With this callback, their
/// modules need not depend on the module `raft`.
pub fn notifier<N: Into<Control>>(raft: &RaftSender) -> Box<dyn Fn(N) + Send> {
    let raft = raft.clone();
    Box::new(move |notice| _ = raft.control(notice.into()))
}
