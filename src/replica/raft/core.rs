//! The logic of the raft actor, without I/O. It receives messages, ticks and completed log writes, and returns log
//! writes, committed entries, messages and answers to requests.

mod slow_disk;

use std::time::{Duration, Instant};

use actd_client::pb::{raftpb, walpb};
use actd_kit::sim::{self, Bug};
use actd_store::request::{ConfChanged, Error, ReplySender, log_format};
use raft::{
    Config, RawNode, ReadState, SnapshotStatus, StateRole,
    eraftpb::{self as rs, MessageType},
};

use self::slow_disk::{SlowDisk, UNSYNCED_BYTES_DEFAULT};
use super::{
    Answer, Append, CommittedEntry, CurrentState, Inspection, InstallSnapshot, Options, Proposal, Recovered,
    backlogs::Flow,
    convert,
    dispatch::{DispatchQueue, UNSENT_MESSAGES_MAX},
    election::{self, Election, Suspicion},
    group_commit::GroupCommit,
    log::MemLog,
    logger::TracingDrain,
    lost_entries,
    membership::{self, Membership},
    message_bytes,
    probes::Probes,
    proposals::{Attempt, ProposalBatch, Proposals},
    reads::{PendingReads, ReadRequest},
    silence::Silence,
    snapshots::{self, OutgoingSnapshots, SnapshotRequest},
    transfer::Transfer,
    windows::{WINDOW_MESSAGES, Windows},
    writes::{LogWrites, add_messages},
};

/// The result of a [`ReadRequest`], and the handle that passes it to the caller. The result is the index that must be
/// applied before the read.
pub(crate) type ReadAnswer = (ReplySender<u64>, Result<u64, Error>);

/// Work that the core has for its caller. The caller must do it in the order of these fields, but need not wait until
/// `appends` are durable before it sends `messages`.
#[derive(Debug, Default)]
pub struct Output {
    pub appends: Vec<Append>,
    /// Set if a vote waits for the appends up to this number.
    pub urgent_append: Option<u64>,
    pub messages: Vec<raftpb::Message>,
    /// A snapshot that the applier must install. Its record in the WAL is durable.
    pub install: Option<InstallSnapshot>,
    pub committed: Vec<CommittedEntry>,
    pub answers: Vec<Answer>,
    pub read_answers: Vec<ReadAnswer>,
}

/// Free space in the mailboxes of the log writer and of the applier.
#[derive(Clone, Copy, Debug)]
pub struct MailboxRoom {
    /// Whether the mailbox of the log writer has room for another write.
    pub log: bool,
    /// Free bytes in the mailbox of the applier. While at least one byte is free, one entry of any size may be sent.
    pub apply: usize,
}

impl MailboxRoom {
    pub const UNLIMITED: MailboxRoom = MailboxRoom { log: true, apply: usize::MAX };
}

pub struct Raft {
    node: RawNode<MemLog>,
    options: Options,
    proposals: Proposals,
    group_commit: GroupCommit,
    reads: PendingReads,
    writes: LogWrites,
    slow_disk: SlowDisk,
    pub(super) windows: Windows,
    probes: Probes,
    dispatch: DispatchQueue,
    membership: Membership,
    snapshots: OutgoingSnapshots,
    silence: Silence,
    election: Election,
    /// Answers that the next [`Output`] will contain.
    answers: Vec<Answer>,
    read_answers: Vec<ReadAnswer>,
    /// Id of the leader if a message to it was lost. It may be down, or have restarted with another release. So
    /// proposals wait for its next heartbeat or append, or until another member becomes leader.
    unreachable_leader: Option<u64>,
    /// The last commit index that this leader has sent to its followers.
    sent_commit: u64,
    /// Other members can answer some of their clients only when they know that the entries up to this index are
    /// committed. Until then, this leader sends each new commit index at once, and not only with the next entries.
    index_awaited_by_others: u64,
    transfer: Transfer,
    ticks: u64,
    is_stopping: bool,
    /// See [`CurrentState::lost_by_cluster`].
    lost_by_cluster: Option<u64>,
    /// If set, this member accepts only so many more bytes of log entries from the leader. It still votes.
    pub entry_bytes_left: Option<usize>,
    /// The knob `unsynced_bytes` of the log writer.
    pub unsynced_bytes_max: usize,
}

/// Limit for the bytes of one append message. etcd has the same limit.
const APPEND_BYTES_MAX: u64 = 1 << 20;
/// Limit for the bytes of committed entries in one batch (`Ready`) of raft-rs.
const COMMITTED_BYTES_MAX: u64 = 4 << 20;
/// Approximate maximum size of a message that forwards proposals to the leader.
const FORWARD_BYTES_MAX: usize = 1 << 20;

impl Raft {
    pub fn new(options: Options, recovered: Recovered) -> Result<Self, String> {
        let mut hard_state = convert::hard_state_from_pb(&recovered.hard_state);
        // The commit index in the log may be below the index that the store has applied, because a change of the commit
        // index alone is not synced.
        hard_state.commit = hard_state.commit.max(recovered.applied);
        let entries = recovered
            .entries
            .iter()
            .map(|e| convert::entry_from_pb(e).ok_or_else(|| format!("unknown type of log entry {e:?}")))
            .collect::<Result<Vec<_>, _>>()?;
        let conf_state = convert::conf_state_from_pb(&recovered.conf_state);
        let mut log = MemLog::new(recovered.last_compacted, entries, hard_state, conf_state);
        log.applied = recovered.applied;
        let last_index = log.last();
        let config = Config {
            id: options.id,
            election_tick: options.election_ticks,
            heartbeat_tick: 1,
            applied: recovered.applied,
            max_size_per_msg: APPEND_BYTES_MAX,
            max_inflight_msgs: WINDOW_MESSAGES,
            max_committed_size_per_ready: COMMITTED_BYTES_MAX,
            check_quorum: true,
            pre_vote: options.pre_vote,
            // By default, raft-rs sends each new commit index at once, in separate messages. This setting delays the
            // commit index until new entries are sent, or until `send_commit` is called.
            skip_bcast_commit: true,
            ..Default::default()
        };
        let logger = slog::Logger::root(TracingDrain, slog::o!());
        let node = RawNode::new(&config, log, &logger).map_err(|e| format!("cannot start raft from this log: {e}"))?;
        Ok(Self {
            node,
            proposals: Proposals::new(options.id, options.seed),
            group_commit: GroupCommit::default(),
            reads: PendingReads::new(options.seed),
            writes: LogWrites::new(last_index),
            slow_disk: SlowDisk::new(recovered.applied),
            windows: Windows::default(),
            probes: Probes::default(),
            dispatch: DispatchQueue::new(recovered.applied),
            membership: Membership::default(),
            snapshots: OutgoingSnapshots::default(),
            silence: Silence::default(),
            election: Election::new(&options),
            answers: Vec::new(),
            read_answers: Vec::new(),
            unreachable_leader: None,
            sent_commit: 0,
            index_awaited_by_others: 0,
            transfer: Transfer::default(),
            ticks: 0,
            is_stopping: false,
            lost_by_cluster: None,
            entry_bytes_left: None,
            unsynced_bytes_max: UNSYNCED_BYTES_DEFAULT,
            options,
        })
    }

    /// Whether this member asks the others for their votes.
    pub fn is_candidate(&self) -> bool {
        matches!(self.node.raft.state, StateRole::Candidate | StateRole::PreCandidate)
    }

    pub(crate) fn commit_index(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Until this time, a leader may assume that it still leads. See [`PendingReads::confirmed_at`].
    pub(crate) fn leads_until(&self) -> Option<Instant> {
        self.reads.confirmed_at.map(|at| at + self.options.election_timeout)
    }

    pub fn propose(&mut self, proposal: Proposal) {
        if self.is_stopping {
            self.answers.push((proposal.ticket.reply, Err(Error::Stopped)));
        } else {
            self.proposals.queue(proposal);
        }
    }

    pub fn read(&mut self, request: ReadRequest) {
        if self.is_stopping {
            self.read_answers.push((request.reply, Err(Error::Stopped)));
        } else {
            self.reads.queue(request);
        }
    }

    /// Processes a message from another member. If the message is dropped, returns the reason. Panics if the log of
    /// this member lacks entries that this member has acknowledged.
    pub fn step(&mut self, message: raftpb::Message) -> Result<(), &'static str> {
        let bytes = message_bytes(&message);
        let message = convert::message_from_pb(message, self.options.id)?;
        if message.msg_type == MessageType::MsgAppend
            && self.is_from_leader(&message)
            && let Some(index) = lost_entries::replaced_by_leader(&self.node.raft.raft_log, &message)
        {
            self.lost_by_cluster.get_or_insert(index);
            self.node.raft.become_follower(self.node.raft.term, raft::INVALID_ID);
        }
        if self.lost_by_cluster.is_some() {
            // Drop all messages: raft-rs would acknowledge conflicting entries, and a snapshot would overwrite the only
            // copy of the lost ones.
            return Err("the cluster has lost entries that are committed on this member");
        }
        if matches!(message.msg_type, MessageType::MsgHeartbeat | MessageType::MsgAppend) {
            self.unreachable_leader.take_if(|leader| *leader == message.from);
        }
        self.transfer.on_message(&message);
        self.silence.on_message(&message, self.node.raft.term);
        match message.msg_type {
            // A member with a backlog drops only messages with entries. It must still respond to heartbeats and vote
            // requests.
            MessageType::MsgAppend if !message.entries.is_empty() && self.has_backlog() => {
                sim::count_branch("a follower drops entries that it has no room for");
                return Err("too many entries wait for the log's disk or for the applier; the leader sends them again");
            }
            MessageType::MsgAppend if !self.take_disk_space(&message) => {
                return Err("the disk is almost full; the leader sends the entries again");
            }
            MessageType::MsgAppendResponse if self.acknowledges_unknown_entries(&message) => {
                return Err("response acknowledges entries that this leader does not have");
            }
            MessageType::MsgAppendResponse if self.contradicts_acknowledgement(&message) => {}
            // `MsgTimeoutNow` asks this member to start an election. It is ignored, because the member cannot start one
            // now.
            MessageType::MsgTimeoutNow if !self.can_campaign() => {}
            MessageType::MsgTimeoutNow => self.transfer.queue_request(message, &self.node.raft, self.ticks),
            MessageType::MsgPropose => return self.queue_forwarded_proposal(message, bytes),
            // A new leader must commit an entry of its term before it can answer reads. Until then raft-rs would
            // silently drop a read request, so the request is queued.
            MessageType::MsgReadIndex if self.is_leader() && !self.node.raft.commit_to_current_term() => {
                self.reads.queue_forwarded(message, bytes, self.ticks);
            }
            MessageType::MsgReadIndex => self.step_read(message),
            _ => {
                if message.msg_type == MessageType::MsgHeartbeat && self.is_from_leader(&message) {
                    lost_entries::assert_none_here(&self.node.raft.raft_log, &message);
                }
                self.probes.step(message, &mut self.node.raft, self.ticks, |m, raft| self.election.step(m, raft));
            }
        }
        Ok(())
    }

    /// Counts the entries of an append message against [`Self::entry_bytes_left`]. Returns false if they do not fit.
    fn take_disk_space(&mut self, message: &rs::Message) -> bool {
        let Some(left) = &mut self.entry_bytes_left else { return true };
        let bytes = message.entries.iter().map(|entry| entry.data.len()).sum();
        let Some(rest) = left.checked_sub(bytes) else { return false };
        *left = rest;
        true
    }

    /// Queues proposals from another member until a leader is known. Without the queue the proposals would be lost, and
    /// their callers would wait until the timeout. Drops proposals that the applier could not process.
    fn queue_forwarded_proposal(&mut self, mut message: rs::Message, bytes: usize) -> Result<(), &'static str> {
        let (accepted, refused): (Vec<_>, Vec<_>) =
            std::mem::take(&mut message.entries).into_iter().partition(convert::can_apply);
        // Reject this member's own removal if it comes back because an etcd leader has handed over to this member. A
        // leader that removes itself would lose the writes that etcd members forward to it.
        let is_returned = |entry: &rs::Entry| message.from == self.options.id && convert::removes(entry, message.from);
        let (returned, accepted): (Vec<_>, Vec<_>) = accepted.into_iter().partition(is_returned);
        self.proposals.reject_dropped(returned.iter().map(convert::request_id), &mut self.answers);
        if !accepted.is_empty() {
            message.entries = accepted.into();
            self.proposals.queue_forwarded(message, bytes, self.ticks);
        }
        if refused.is_empty() {
            Ok(())
        } else {
            Err("proposal contains a request that this version cannot read or does not know")
        }
    }

    /// Whether too many bytes of entries wait for the log writer or for the applier. If so, this member accepts no
    /// further entries.
    fn has_backlog(&self) -> bool {
        let unwritten_bytes = self.node.raft.raft_log.unstable.entries_size;
        let is_log_far_behind = || !self.has_log_room() && unwritten_bytes >= self.queued_bytes_max();
        unwritten_bytes + self.dispatch.queue_bytes() >= self.options.backlog_bytes_max || is_log_far_behind()
    }

    /// The membership that raft currently uses to count quorums.
    pub fn conf_state(&self) -> raftpb::ConfState {
        convert::conf_state_to_pb(&self.node.raft.prs().conf().to_conf_state())
    }

    /// Whether a message comes from the leader of the current term or a later term. False if this member itself leads
    /// in the term of the message.
    fn is_from_leader(&self, message: &rs::Message) -> bool {
        let term = self.node.raft.term;
        message.term > term || message.term == term && !self.is_leader()
    }

    fn is_response_to_this_leader(&self, message: &rs::Message) -> bool {
        self.is_leader() && message.term == self.node.raft.term
    }

    /// Whether a response acknowledges entries beyond the end of this leader's log. raft-rs would accept such a
    /// response. If the leader then appended entries with these indexes, raft-rs would count them as stored by the
    /// sender, although the sender does not have them.
    fn acknowledges_unknown_entries(&self, message: &rs::Message) -> bool {
        let last = self.node.raft.raft_log.last_index();
        self.is_response_to_this_leader(message) && !message.reject && message.index > last
    }

    /// Whether a follower rejects new entries because its log lacks earlier entries that it has already acknowledged to
    /// this leader. Either the response was sent before the acknowledgement and is late, or the follower has lost the
    /// end of its log. In the second case, the follower's vote can no longer be trusted. The leader must ignore such a
    /// response, because raft-rs would send the lost entries again and so hide the loss. Without these entries, the
    /// follower detects the loss at the next heartbeat and stops.
    fn contradicts_acknowledgement(&self, message: &rs::Message) -> bool {
        let progress = self.node.raft.prs().get(message.from);
        let is_response = self.is_response_to_this_leader(message);
        is_response && message.reject && progress.is_some_and(|p| message.reject_hint < p.matched)
    }

    /// Whether raft-rs has accepted a snapshot message. Must be called directly after [`Raft::step`] has processed that
    /// message.
    pub(crate) fn has_accepted_snapshot(&self) -> bool {
        self.node.raft.snap().is_some()
    }

    /// Advances the raft clock by one tick, and rejects requests whose deadline has passed.
    pub fn tick(&mut self, now: Instant) {
        self.ticks += 1;
        self.silence.tick(&self.node.raft);
        // Pause the election timeout while the vote is synced. Otherwise elections with slow disks would always time out.
        let waits_for_own_vote = self.writes.is_vote_in_flight() && !self.is_leader();
        if !waits_for_own_vote {
            self.election.tick();
        }
        let was_leader = self.is_leader();
        self.check_disk_of_leader(now);
        // A member whose disk is stuck starts no election, so that a member with a working disk can lead.
        let must_not_lead = !self.is_leader() && self.is_disk_stuck() && !membership::is_sole_voter(&self.node.raft);
        if self.can_campaign() && !waits_for_own_vote && !must_not_lead {
            // The tick starts an election if the election timeout has passed, so set the timeout first.
            election::set_random_timeout(&mut self.node.raft, self.options.seed);
            self.node.tick();
        }
        if was_leader && !self.is_leader() {
            self.election.begin(&self.node.raft);
        }
        // Write the commit index at each tick: after a kill, `--force-new-cluster` keeps only the entries up to the commit
        // index in the log. A sole voter needs no extra write: see `hard_state_for_log`.
        if !membership::is_sole_voter(&self.node.raft) {
            self.writes.request_commit_write();
        }
        self.campaign_if_sole_voter();
        self.membership.send_commit_if_removed(&mut self.node.raft);
        // Drop forwarded proposals that have waited for two election timeouts.
        let election_ticks = self.options.election_ticks as u64;
        self.proposals.expire_forwarded((self.ticks + 1).saturating_sub(2 * election_ticks));
        let members = self.node.raft.prs();
        self.snapshots.expire(self.ticks, |id| members.get(id).is_some());

        self.proposals.expire(now, self.ticks, &mut self.answers);
        let expired = self.reads.take_expired(now);
        self.read_answers.extend(expired.into_iter().map(|read| (read.reply, Err(Error::Timeout))));
    }

    /// Starts an early election if the leader seems to be gone. Must be called before each [`Raft::poll`], and at
    /// [`Raft::check_leader_at`].
    pub(crate) fn check_leader(&mut self, now: Instant) {
        if !self.election.update(now, &mut self.node.raft) {
            return;
        }
        let is_able = self.can_campaign() && self.node.raft.promotable() && !self.dispatch.has_conf_change();
        // A member with a stuck applier must not lead: it could neither renew nor expire leases.
        let is_stuck = self.dispatch.is_applier_stuck(self.ticks, self.options.election_ticks as u64);
        if is_able && !is_stuck && !self.is_disk_stalled() && !self.is_stopping {
            let _ = self.node.campaign();
        }
        if self.node.raft.state == StateRole::Follower {
            self.election.on_unable_to_campaign();
        }
    }

    pub(crate) fn check_leader_at(&self) -> Option<Instant> {
        self.election.suspect_at(&self.node.raft)
    }

    /// Called when the streams of the member `id` have closed, and its port refuses new ones.
    pub(crate) fn on_connection_refused(&mut self, id: u64) {
        self.election.suspect(id, Suspicion::Refused, &mut self.node.raft);
    }

    /// Whether this member may start an election. raft-rs would panic if an election started while a snapshot is being
    /// installed, because it would read entries that the snapshot has replaced. It would also panic if the only voter
    /// won an election before its log is durable.
    fn can_campaign(&self) -> bool {
        self.lost_by_cluster.is_none()
            && !self.dispatch.is_installing()
            && !membership::is_sole_voter_with_unsynced_log(&self.node.raft)
    }

    /// Starts an election at once if this member is the only voter. Waits for committed membership changes to take
    /// effect, because they may add other voters.
    pub fn campaign_if_sole_voter(&mut self) {
        let raft = &self.node.raft;
        let may_lead = raft.promotable() && self.can_campaign();
        if raft.state == StateRole::Follower
            && membership::is_sole_voter(raft)
            && may_lead
            && !self.dispatch.has_conf_change()
        {
            // If this fails, the next tick tries again.
            let _ = self.node.campaign();
        }
    }

    /// Called when all log writes up to `number` are durable. Each log write has the number of the batch (`Ready`) with
    /// which raft-rs requested it.
    pub fn on_persisted(&mut self, number: u64, output: &mut Output) {
        self.node.on_persist_ready(number);
        let mut messages = Vec::new();
        while let Some(write) = self.writes.finish_next(number) {
            output.install = write.install.or(output.install.take());
            add_messages(&mut messages, write.messages);
        }
        self.send(messages, output);
        self.update_durable_commit();
        self.writes.restart_timeout(self.ticks);
    }

    /// Called when the applier has recorded or rejected the membership change at `report.index`. Tells raft-rs to use
    /// the new membership, and answers the caller.
    pub fn on_conf_changed(&mut self, report: ConfChanged, output: &mut Output) {
        self.dispatch.finish_conf_change(report.index);
        // If the leader has sent a snapshot that is newer than this change, raft-rs already uses the snapshot's
        // membership, and the change is ignored. `dispatch` learns of the snapshot later than raft-rs, so use the
        // higher of their two snapshot indexes.
        let accepted_snapshot_index =
            self.node.snap().and_then(|snapshot| snapshot.metadata.as_ref()).map_or(0, |meta| meta.index);
        if report.index > self.dispatch.snapshot_index().max(accepted_snapshot_index) {
            self.membership.apply_change(&mut self.node, report.change);
            self.mark_applied(report.index);
            self.membership.step_down_if_removed(&mut self.node.raft);
            if let Some((raftpb::ConfChangeType::ConfChangeRemoveNode, id)) = report.change {
                self.election.suspect(id, Suspicion::Removed, &mut self.node.raft);
            }
        }
        self.answers.extend(report.answer);
        self.dispatch.send_delayed(&mut output.messages);
        self.campaign_if_sole_voter();
    }

    /// Called when the applier has installed the snapshot at `index`.
    pub(crate) fn on_installed(&mut self, index: u64) {
        self.dispatch.finish_install(index);
        self.mark_applied(index);
    }

    /// Called when a message to the member `id` was lost.
    pub fn on_unreachable(&mut self, id: u64) {
        self.node.report_unreachable(id);
        self.probes.end_pause(id);
        if id == self.node.raft.leader_id {
            self.unreachable_leader = Some(id);
        }
        // The message may also have been for the leader if none is known, because a suspected leader may return.
        if [id, raft::INVALID_ID].contains(&self.node.raft.leader_id) {
            self.proposals.on_message_lost();
        }
    }

    /// Called when the transfer of a snapshot has ended.
    pub fn on_snapshot_sent(&mut self, request: SnapshotRequest, delivered: bool) {
        self.snapshots.finish(request, self.ticks);
        if request.is_awaited(&self.node.raft) {
            let status = if delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
            self.node.report_snapshot(request.to, status);
        }
    }

    /// Called when the store has synced the effects of all entries up to `synced_index`. Returns a snapshot record for
    /// the WAL if the log can be truncated further.
    pub fn on_store_synced(&mut self, synced_index: u64) -> Option<walpb::Snapshot> {
        let log = self.node.store();
        let synced_index = if sim::has(Bug::LogDroppedTooEarly) { log.applied } else { synced_index };
        // Until a membership change has taken effect in raft-rs, raft-rs may read the change's entry. So the log must
        // keep this entry, even if the store has already synced it. During this time, `log.applied` is below the index
        // of the entry.
        let synced_index = synced_index.min(log.applied);
        // Without other members, nobody needs applied entries again. A new member gets a snapshot.
        let catch_up_entries =
            if membership::is_only_member(&self.node.raft) { 0 } else { self.options.catch_up_entries };
        let mut index = log.compactable_index(synced_index, catch_up_entries, self.options.catch_up_bytes);
        // A member that is receiving a snapshot will next need the entries after the snapshot. The log keeps these
        // entries unless it uses too much memory.
        if log.bytes() < 4 * self.options.catch_up_bytes
            && let Some(lowest) = self.snapshots.lowest_index()
        {
            index = index.min(lowest);
        }
        let term = raft::Storage::term(log, index).ok()?;
        let first = raft::Storage::first_index(log).ok()?;
        if index < first {
            return None;
        }
        // A snapshot record is valid only if the WAL also contains a commit index that is at least the record's index.
        self.writes.request_commit_write();
        let conf_state = convert::conf_state_to_pb(&self.node.store().conf_state);
        Some(walpb::Snapshot { index: Some(index), term: Some(term), conf_state: Some(conf_state) })
    }

    /// Drops entries up to `index` from memory.
    pub fn compact_log(&mut self, index: u64) {
        self.node.mut_store().compact(index);
    }

    /// Rejects all pending requests and all later ones.
    pub fn stop(&mut self) {
        self.is_stopping = true;
        self.send_commit();
        self.proposals.stop(&mut self.answers);
        self.read_answers.extend(self.reads.take_all().into_iter().map(|read| (read.reply, Err(Error::Stopped))));
    }

    /// Proposes queued requests and, if the log writer has room, processes the work that raft-rs returns. Then, if the
    /// applier has room, dispatches committed entries to it. While the applier is slow, proposals wait, but heartbeats,
    /// votes and commits continue. `applied` is the index of the last entry whose effects are visible to readers. If
    /// `applied` is too far behind the commit index, proposals are rejected.
    pub fn poll(&mut self, applied: u64, room: MailboxRoom, output: &mut Output) {
        if self.can_campaign() {
            self.transfer.campaign_if_due(&mut self.node.raft, self.ticks);
        }
        self.dispatch.record_applied(applied, self.ticks);
        let has_log_room = room.log && self.has_log_room();
        self.slow_disk.is_queue_full = !has_log_room;
        if self.can_start_requests(has_log_room) {
            self.start_requests(applied, room);
        }
        self.send_without_sync(output);
        if has_log_room {
            let term = self.node.raft.term;
            let is_responsive = |id| self.silence.ticks_of(id, term).silent < self.options.election_ticks as u64;
            self.windows.adjust(&mut self.node.raft, self.unsynced_bytes_max, self.ticks, is_responsive);
            if self.index_awaited_by_others > self.sent_commit {
                self.send_commit();
            }
            while self.node.has_ready() {
                self.take_ready(output);
            }
            self.queue_committed();
            if let Some(number) = self.writes.take_requested_commit_write() {
                let hard_state = Some(self.hard_state_for_log());
                output.appends.push(Append {
                    number,
                    snapshot: None,
                    entries: Vec::new(),
                    hard_state,
                    must_sync: false,
                });
            }
        } else if self.node.has_ready() {
            sim::count_branch("raft waited for the log writer");
            snapshots::truncate_messages(&mut self.node.raft.msgs, UNSENT_MESSAGES_MAX);
        }
        // After a transfer, the successor revokes leases without a delay. So this member must not renew leases on the basis
        // of an earlier read round.
        if !self.is_leader() || self.node.raft.lead_transferee.is_some() {
            self.reads.confirmed_at = None;
        }
        if room.apply == 0 && self.can_dispatch() {
            sim::count_branch("raft waited for the applier");
        }
        if let Some(index) = self.dispatch.dispatch(room.apply, &mut output.committed) {
            // Tells raft-rs that the dispatched entries are applied, although the applier may not have processed them
            // yet. This is safe, because the applier processes them in order and raft-rs never reads the store.
            // Membership changes are reported later, when they have taken effect.
            self.mark_applied(index);
        }
        // Drop forwarded proposals of earlier terms, because they may already have been retried. The old leader would
        // drop them, too, unless it has restarted as etcd.
        let is_current = |term| term == self.node.raft.term;
        output.messages.retain(|m| m.r#type() != raftpb::MessageType::MsgProp || m.log_term.is_none_or(is_current));
        output.answers.append(&mut self.answers);
        output.read_answers.append(&mut self.read_answers);
    }

    /// Passes waiting proposals and reads to raft-rs.
    fn start_requests(&mut self, applied: u64, room: MailboxRoom) {
        if !self.has_backlog() && !self.group_commit.is_collecting() {
            self.repeat_lost_proposals();
            if room.apply > 0 {
                self.propose_queued(applied);
            }
            self.propose_forwarded();
            if !self.proposals.has_waiting() {
                self.group_commit.end_batch();
            }
        }
        self.step_forwarded_reads();
        self.start_read_round();
    }

    /// A follower only passes requests on, so it needs no room in its log.
    fn can_start_requests(&self, has_log_room: bool) -> bool {
        if self.is_leader() { has_log_room } else { self.is_vote_durable() }
    }

    /// Whether there is a reachable leader that accepts proposals.
    pub fn has_leader(&self) -> bool {
        let raft = &self.node.raft;
        let is_transferring = self.is_leader() && raft.lead_transferee.is_some();
        let is_change_too_early = || membership::awaits_old_entries(raft) && self.proposals.has_waiting_change();
        let must_wait = is_transferring || is_change_too_early();
        raft.leader_id != raft::INVALID_ID && self.unreachable_leader != Some(raft.leader_id) && !must_wait
    }

    /// Whether there are queued proposals that raft can propose now.
    pub(crate) fn can_propose(&self) -> bool {
        self.proposals.has_queued()
            && self.has_leader()
            && self.can_start_requests(self.has_log_room())
            && !self.has_backlog()
            && !self.group_commit.is_collecting()
    }

    /// Decides whether the next [`Raft::poll`] delays proposals for a group commit. When a delay begins, returns its
    /// length. The caller must then call this function and `poll` again after that time.
    pub(crate) fn collect_proposals(&mut self, now: Instant) -> Option<Duration> {
        let raft = &self.node.raft;
        // Without other voters, the log writer combines the entries by itself. Waiting would raise the p99 on slow disks.
        let may_wait = self.is_leader() && !membership::is_sole_voter(raft);
        let uncommitted = if may_wait { raft.raft_log.last_index() - raft.raft_log.committed } else { 0 };
        self.group_commit.update(now, self.proposals.waiting_count() as u64, uncommitted)
    }

    /// Whether committed entries can be sent to the applier as soon as its mailbox has room.
    pub(crate) fn can_dispatch(&self) -> bool {
        self.dispatch.is_ready()
    }

    fn propose_queued(&mut self, applied: u64) {
        if !self.proposals.has_queued() || !self.has_leader() {
            return;
        }
        let leader_term = self.is_leader().then_some(self.node.raft.term);
        self.proposals.reject_canceled(&mut self.answers);
        self.proposals.reject_if_leadership_changed(leader_term, &mut self.answers);
        let lag = self.node.raft.raft_log.committed.saturating_sub(applied);
        let Options { apply_lag_max, revoke_lag_max, .. } = self.options;
        self.proposals.reject_if_applier_lags(lag, apply_lag_max, revoke_lag_max, &mut self.answers);
        let bytes_max = if self.is_leader() { usize::MAX } else { FORWARD_BYTES_MAX };
        let term = self.node.raft.term;
        let attempt = Attempt { term, is_loss_detectable: self.is_leader() || self.election.has_announced(term) };
        while let Some(ProposalBatch { message, request_ids }) = self.proposals.next_batch(bytes_max, attempt) {
            // An error means that raft-rs accepted none of the entries.
            let dropped = self.step_proposal(message).unwrap_or_else(|_| (0..request_ids.len()).collect());
            let dropped = dropped.into_iter().map(|position| request_ids[position]);
            self.proposals.reject_dropped(dropped, &mut self.answers);
        }
    }

    fn repeat_lost_proposals(&mut self) {
        if self.has_leader() && !self.is_leader() {
            for message in self.proposals.take_repeats(self.node.raft.term, self.ticks) {
                sim::count_branch("a proposal is repeated to the same leader");
                let _ = self.node.raft.step(message);
            }
        }
    }

    /// Puts proposals into the log, or forwards them to the leader. Returns the positions of the proposals that raft-rs
    /// refused.
    fn step_proposal(&mut self, message: rs::Message) -> raft::Result<Vec<usize>> {
        if self.is_leader() {
            let has_compaction = message.entries.iter().any(|entry| log_format::is_compaction(&entry.data));
            let refused = membership::propose_as_leader(&mut self.node.raft, message)?;
            // Right after the answer, clients expect that watches of older revisions fail on the other members, too.
            if has_compaction {
                self.index_awaited_by_others = self.node.raft.raft_log.last_index();
            }
            // raft-rs sends the new entries and the commit index to all followers.
            self.sent_commit = self.node.raft.raft_log.committed;
            Ok(refused)
        } else {
            self.node.raft.step(message).map(|()| Vec::new())
        }
    }

    /// Whether this leader has followers to which it has not sent its newest commit index yet. Usually it sends the
    /// index with the next entries. If there are no new entries for a short time, the caller must call
    /// [`Raft::send_commit`].
    pub(crate) fn has_unsent_commit(&self) -> bool {
        let raft = &self.node.raft;
        let has_followers = || raft.prs().iter().nth(1).is_some();
        self.is_leader() && raft.raft_log.committed > self.sent_commit && has_followers()
    }

    /// Sends the commit index to all followers if it has not been sent yet.
    pub(crate) fn send_commit(&mut self) {
        if self.has_unsent_commit() {
            self.sent_commit = self.node.raft.raft_log.committed;
            self.node.raft.bcast_append();
        }
    }

    fn propose_forwarded(&mut self) {
        if self.has_leader() {
            let leader_term = self.is_leader().then_some(self.node.raft.term);
            for message in self.proposals.take_forwarded(leader_term) {
                // The result is ignored, because the client that waits for it is connected to another member.
                let _ = self.step_proposal(message);
                self.index_awaited_by_others = self.node.raft.raft_log.last_index();
            }
        }
    }

    fn step_forwarded_reads(&mut self) {
        if !self.is_leader() {
            // The members that sent these requests repeat them later.
            drop(self.reads.take_forwarded());
        } else if self.node.raft.commit_to_current_term() {
            for message in self.reads.take_forwarded() {
                self.step_read(message);
            }
        }
    }

    /// Asks raft-rs to start a read round, in which the leader confirms with a quorum that it still leads. `message` is
    /// the read request of this member or of another one.
    fn step_read(&mut self, mut message: rs::Message) {
        if self.is_leader()
            && let Some(entry) = message.entries.first_mut()
        {
            // Replace the context that the requesting member has chosen. Each round needs a new context, but the
            // network may deliver the same request twice.
            entry.data = self.reads.replace_context(std::mem::take(&mut entry.data));
            if message.from != self.options.id {
                // The other member answers the read when it has applied everything that is committed now.
                self.index_awaited_by_others = self.index_awaited_by_others.max(self.node.raft.raft_log.committed);
            }
        }
        // If no leader is known, raft-rs drops the request. The member that sent the request repeats it later.
        let _ = self.node.raft.step(message);
    }

    fn start_read_round(&mut self) {
        let (leader, term) = (self.node.raft.leader_id, self.node.raft.term);
        // A new leader must commit an entry of its term before it can answer reads.
        let is_new_leader = || self.is_leader() && !self.node.raft.commit_to_current_term();
        if leader == raft::INVALID_ID || is_new_leader() {
            return;
        }
        if let Some(context) = self.reads.start_round(term, self.ticks, self.election.now) {
            self.step_read(rs::Message {
                msg_type: MessageType::MsgReadIndex,
                from: self.options.id,
                entries: vec![rs::Entry { data: context, ..Default::default() }].into(),
                ..Default::default()
            });
        }
    }

    /// Processes one `Ready`, a batch of work from raft-rs, in the order that raft-rs requires.
    fn take_ready(&mut self, output: &mut Output) {
        // IMPORTANT: do not call `step` or `tick` on the node before `advance_append_async`. raft-rs would lose
        // messages.
        let mut ready = self.node.ready();
        let number = ready.number();
        let mut messages = ready.take_messages();
        let mut persisted_messages = ready.take_persisted_messages();
        let entries = ready.take_entries();
        let hard_state = ready.hs().cloned();
        let must_sync = ready.must_sync();
        let stored = &self.node.store().hard_state;
        let changes_vote = hard_state.as_ref().is_some_and(|hs| (hs.term, hs.vote) != (stored.term, stored.vote));
        self.writes.record_ready(number, changes_vote);
        if changes_vote || self.writes.is_vote_in_flight() {
            // A sole voter becomes leader before its vote is durable. After a crash it could become leader of the same
            // term again and send different entries. So other members must not learn of this term before the vote is
            // durable.
            persisted_messages.splice(0..0, messages.drain(..));
        }
        if changes_vote || persisted_messages.iter().any(election::is_vote) {
            output.urgent_append = Some(number);
        }
        let (snapshot, install) = self.start_install(ready.snapshot()).unzip();

        let written_entries = entries.iter().map(convert::entry_to_pb).collect();
        // `advance_append_async` drops the entries from raft-rs's memory, so they must be in the `MemLog` before that
        // call.
        self.node.mut_store().append(entries);
        if let Some(hs) = &hard_state {
            self.node.mut_store().hard_state = hs.clone();
        }
        let reads = ready.take_read_states();
        self.node.advance_append_async(ready);

        let messages = self.outgoing_messages(messages);
        let persisted_messages = self.outgoing_messages(persisted_messages);
        // A leader sends new entries to the followers while its own disk still writes them.
        self.send(messages, output);
        self.answer_reads(reads);

        if hard_state.is_some() {
            self.writes.mark_commit_unwritten();
        }
        if must_sync {
            // A snapshot record is valid only if the WAL also contains a commit index that is at least the record's
            // index.
            let needs_hard_state = self.writes.take_unwritten_commit() || snapshot.is_some() || self.commits_alone();
            let hard_state = needs_hard_state.then(|| self.hard_state_for_log());
            let append = Append { number, snapshot, entries: written_entries, hard_state, must_sync };
            self.writes.start(&append, persisted_messages, install, self.ticks);
            output.appends.push(append);
            if sim::has(Bug::AckBeforeSync) {
                self.on_persisted(number, output);
            }
        } else if let Some(newest) = self.writes.newest() {
            // This batch of work (`Ready`) contains nothing to write, but its messages must wait until the newest write
            // in flight is durable. When the next write is durable, its higher number tells raft-rs that this batch is
            // complete, too.
            add_messages(&mut newest.messages, persisted_messages);
        } else {
            self.send(persisted_messages, output);
            self.node.on_persist_ready(number);
        }
    }

    /// Whether each entry is committed as soon as this member has synced it.
    fn commits_alone(&self) -> bool {
        self.is_leader() && membership::is_sole_voter(&self.node.raft)
    }

    /// Returns the hard state for a log write. All entries of the `MemLog` must be in this write or in an earlier one.
    ///
    /// A sole voter marks its entries as committed in the write that appends them. Otherwise its last write would look
    /// uncommitted after a kill, and `--force-new-cluster` of release 0.1.0 would drop it.
    ///
    /// This is safe even if one of the entries adds a second voter. That voter cannot be elected without this member's
    /// vote, so it cannot replace any of the entries.
    fn hard_state_for_log(&self) -> raftpb::HardState {
        let log = self.node.store();
        let mut hard_state = convert::hard_state_to_pb(&log.hard_state);
        if self.commits_alone() {
            hard_state.commit = Some(log.last());
        }
        hard_state
    }

    /// If the leader has sent a snapshot, makes the log in memory start after that snapshot. Returns the snapshot
    /// record for the WAL and the installation request for the applier.
    fn start_install(&mut self, snapshot: &rs::Snapshot) -> Option<(walpb::Snapshot, InstallSnapshot)> {
        let meta = snapshot.metadata.as_ref().filter(|meta| meta.index > 0)?;
        let conf_state = meta.conf_state.clone().unwrap_or_default();
        let record = walpb::Snapshot {
            index: Some(meta.index),
            term: Some(meta.term),
            conf_state: Some(convert::conf_state_to_pb(&conf_state)),
        };
        self.dispatch.start_install(meta.index, &mut self.answers);
        self.slow_disk.on_snapshot(meta.index);
        self.proposals.on_snapshot();
        self.on_committed_term(meta.term);
        self.node.mut_store().install(meta.index, meta.term, conf_state);
        Some((record, InstallSnapshot { index: meta.index, term: meta.term }))
    }

    fn answer_reads(&mut self, confirmed: Vec<ReadState>) {
        for ReadState { index, request_ctx } in confirmed {
            let original = self.reads.take_original_context(&request_ctx);
            let requests = self.reads.finish_round(original.as_deref().unwrap_or(&request_ctx), self.node.raft.term);
            self.read_answers.extend(requests.into_iter().map(|read| (read.reply, Ok(index))));
        }
        if !self.is_leader() {
            self.reads.clear_original_contexts();
        }
    }

    fn on_committed_term(&mut self, term: u64) {
        let term = if sim::has(Bug::ProposalRepeatedTooEarly) { self.node.raft.term } else { term };
        self.proposals.on_committed_term(term, self.ticks + self.options.election_ticks as u64, &mut self.answers);
    }

    /// Converts messages for other members to etcd's type, and registers snapshots that are being sent. In responses to
    /// read requests, restores the id (context) that the requesting member has chosen.
    fn outgoing_messages(&mut self, messages: Vec<rs::Message>) -> Vec<raftpb::Message> {
        let mut outgoing_messages = Vec::with_capacity(messages.len());
        for mut message in messages {
            if message.msg_type == MessageType::MsgReadIndexResp
                && let Some(entry) = message.entries.first_mut()
            {
                match self.reads.take_original_context(&entry.data) {
                    Some(original) => entry.data = original,
                    None => continue, // this read round was already answered
                }
            }
            self.windows.on_sent(&message);
            self.election.announce(&mut message);
            outgoing_messages.extend(convert::message_to_pb(message));
        }
        outgoing_messages.iter().filter_map(SnapshotRequest::of).for_each(|request| self.snapshots.start(request));
        outgoing_messages
    }

    fn send(&mut self, messages: Vec<raftpb::Message>, output: &mut Output) {
        self.dispatch.send(messages, self.is_leader(), &mut output.messages);
    }

    pub fn current_state(&self) -> CurrentState {
        let raft = &self.node.raft;
        let durable_index = self.durable_index().max(self.durable_commit());
        CurrentState {
            term: raft.term,
            leader: self.election.visible_leader(raft),
            is_electing: self.election.is_in_progress(raft),
            commit: raft.raft_log.committed,
            last_index: raft.raft_log.last_index(),
            last_term: raft.raft_log.last_term(),
            durable_index,
            durable_term: raft.raft_log.term(durable_index).unwrap_or(0),
            durable_commit: self.durable_commit(),
            is_disk_stalled: self.is_disk_stalled(),
            is_leader: self.is_leader(),
            is_learner: raft.prs().conf().learners().contains(&self.options.id),
            is_only_member: membership::is_only_member(raft),
            only_member_since_index: self.membership.only_member_since_index(),
            is_leadership_transferred: self.transfer.term == raft.term,
            lost_by_cluster: self.lost_by_cluster,
        }
    }

    /// Transfers leadership to the member `to`, or to the best voter if `to` is 0.
    pub fn transfer_leadership(&mut self, to: u64) {
        if !self.is_leader() {
            return;
        }
        let to = if to == 0 { self.transfer.best_successor(&self.node.raft, 0) } else { Some(to) };
        if let Some(to) = to {
            self.node.transfer_leader(to);
        }
    }

    pub(crate) fn rank_successors(&mut self, ids: Vec<u64>) {
        self.transfer.ranking = ids;
    }

    /// Whether streams that require a leader must end (W-48).
    pub(crate) fn has_lost_leader_for_long(&self) -> bool {
        !self.has_leader() && self.silence.has_no_leader_for_long(self.options.election_ticks as u64)
    }

    /// Number of proposals from this member's clients that are not committed yet.
    pub fn proposals_pending(&self) -> usize {
        self.proposals.count()
    }

    pub(crate) fn reads_pending(&self) -> usize {
        self.reads.count()
    }

    /// Returns whether to truncate the log while there are no writes. This is the case if the entries use more than a
    /// megabyte of memory and this member is the only one, so that no follower needs them.
    pub(crate) fn should_truncate_log_while_idle(&self) -> bool {
        self.log_bytes() > 1 << 20 && membership::is_only_member(&self.node.raft)
    }

    /// Approximate size of the log entries in memory.
    pub fn log_bytes(&self) -> usize {
        self.node.store().bytes()
    }

    pub(super) fn flow_of(&self, id: u64) -> Option<Flow> {
        let is_responsive = self.silence.ticks_of(id, self.node.raft.term).silent < self.options.election_ticks as u64;
        self.windows.flow_of(id, &self.node.raft, is_responsive)
    }

    pub fn inspect(&self) -> Inspection {
        Inspection { is_disk_stalled: self.is_disk_stalled(), ..Inspection::new(&self.node.raft, &self.silence) }
    }
}
