//! The logic of the raft actor, without I/O. It receives messages, ticks and completed log writes, and returns log
//! writes, committed entries, messages and answers to requests.
//!
//! Begin with [`Raft::poll`] and [`Raft::tick`]. The other methods of [`Raft`] are in the files of `core/`, by subject.

mod incoming;
mod leadership;
mod proposing;
mod read_rounds;
mod ready;
mod slow_disk;
mod truncation;

use std::time::Instant;

use actd_client::pb::raftpb;
use actd_kit::sim;
use actd_store::request::{ConfChanged, Error, ReplySender};
use raft::{Config, RawNode, SnapshotStatus};

use self::slow_disk::{SlowDisk, UNSYNCED_BYTES_DEFAULT};
use super::{
    Answer, Append, CommittedEntry, CurrentState, Inspection, InstallSnapshot, Options, Recovered,
    backlogs::Flow,
    convert,
    dispatch::{DispatchQueue, UNSENT_MESSAGES_MAX},
    election::{Election, Suspicion},
    group_commit::GroupCommit,
    log::MemLog,
    logger::TracingDrain,
    membership::{self, Membership},
    probes::Probes,
    proposals::Proposals,
    reads::PendingReads,
    silence::Silence,
    snapshots::{self, OutgoingSnapshots, SnapshotRequest},
    transfer::Transfer,
    windows::{WINDOW_MESSAGES, Windows},
    writes::LogWrites,
};

/// The result of a [`super::ReadRequest`], and the handle that passes it to the caller. The result is the index that
/// must be applied before the read.
pub(crate) type ReadAnswer = (ReplySender<u64>, Result<u64, Error>);

/// Work that the core has for its caller. The caller must do it in the order of these fields, but need not wait until
/// `appends` are durable before it sends `messages`.
#[derive(Debug, Default)]
pub struct Output {
    pub appends: Vec<Append>,
    /// If set, the WAL writer must sync the appends up to this number without delay, because an election waits for
    /// them.
    pub urgent_append: Option<u64>,
    pub messages: Vec<raftpb::Message>,
    /// A snapshot that the applier must install. Its record in the WAL is durable.
    pub install: Option<InstallSnapshot>,
    pub committed: Vec<CommittedEntry>,
    pub answers: Vec<Answer>,
    pub read_answers: Vec<ReadAnswer>,
}

/// Free space in the mailboxes of the WAL writer and of the applier.
#[derive(Clone, Copy, Debug)]
pub struct MailboxRoom {
    /// Whether the mailbox of the WAL writer has room for another write.
    pub log: bool,
    /// Free bytes in the mailbox of the applier. While at least one byte is free, one entry of any size may be sent.
    pub apply: usize,
}

impl MailboxRoom {
    pub const UNLIMITED: MailboxRoom = MailboxRoom { log: true, apply: usize::MAX };
}

/// The core of the raft actor. Not to be confused with `Raft<MemLog>`, the state machine of raft-rs in `node.raft`.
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
    /// Id of the leader, if a message to the leader was lost. The leader may be down, or may have restarted with
    /// another release. So proposals wait until the leader sends a heartbeat or an append, or until another member
    /// becomes leader.
    unreachable_leader: Option<u64>,
    /// The last commit index that this leader has sent to its followers.
    sent_commit: u64,
    /// The highest index for whose commit a client of another member waits, such as the index of a forwarded proposal.
    /// Until the followers have been sent a commit index this high, this leader sends each new commit index at once
    /// instead of with the next entries.
    index_awaited_by_others: u64,
    transfer: Transfer,
    ticks: u64,
    is_stopping: bool,
    /// See [`CurrentState::lost_by_cluster`].
    lost_by_cluster: Option<u64>,
    /// How many more bytes of log entries this member accepts from the leader. Set only while the disk is almost full.
    /// The limit does not affect votes.
    pub entry_bytes_left: Option<usize>,
    /// Limit for the bytes of log writes that are not durable yet. It is the value of the WAL writer's knob
    /// `unsynced_bytes`.
    pub unsynced_bytes_max: usize,
}

/// Limit for the bytes of one append message. etcd has the same limit.
const APPEND_BYTES_MAX: u64 = 1 << 20;
/// Limit for the bytes of committed entries in one batch (`Ready`) of raft-rs.
const COMMITTED_BYTES_MAX: u64 = 4 << 20;

impl Raft {
    pub fn new(options: Options, recovered: Recovered) -> Result<Self, String> {
        let mut hard_state = convert::hard_state_from_pb(&recovered.hard_state);
        // The commit index in the log may be below the index that the store has applied, because a change of the commit
        // index alone is not synced.
        hard_state.commit = hard_state.commit.max(recovered.applied);
        let mut entries = Vec::with_capacity(recovered.entries.len());
        for stored in &recovered.entries {
            let Some(entry) = convert::entry_from_pb(stored) else {
                return Err(format!("unknown type of log entry {stored:?}"));
            };
            entries.push(entry);
        }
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

    /// Starts waiting requests, and collects the work that is due in `output`.
    ///
    /// While the applier is slow, proposals wait, but heartbeats, votes and commits continue. `applied` is the index of
    /// the last entry whose effects are visible to readers. If it is too far behind the commit index, proposals are
    /// rejected.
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

        // Send the messages that need no sync before taking the next `Ready`. Inside a `Ready`, all messages of a
        // follower would wait for its disk.
        self.send_without_sync(output);
        if has_log_room {
            self.take_work_of_node(output);
        } else if self.node.has_ready() {
            // Without a `Ready`, the messages that need a sync stay in raft-rs until the WAL writer has room. Drop the
            // newest ones above the limit, so that they do not pile up.
            sim::count_branch("raft waited for the WAL writer");
            snapshots::truncate_messages(&mut self.node.raft.msgs, UNSENT_MESSAGES_MAX);
        }

        // Forget the last confirmation of this member's leadership, so that it cannot renew leases on the basis of that
        // confirmation. After a transfer, the new leader revokes expired leases without a delay.
        if !self.is_leader() || self.is_handing_over() {
            self.reads.confirmed_at = None;
        }

        self.dispatch_committed(room.apply, output);
        self.drop_proposals_of_earlier_terms(&mut output.messages);
        output.answers.append(&mut self.answers);
        output.read_answers.append(&mut self.read_answers);
    }

    /// Passes waiting proposals and reads to raft-rs.
    fn start_requests(&mut self, applied: u64, room: MailboxRoom) {
        let must_proposals_wait = self.has_backlog() || self.group_commit.is_collecting();
        if !must_proposals_wait {
            self.repeat_lost_proposals();
            if room.apply > 0 {
                self.propose_queued(applied);
            }
            self.propose_forwarded();
            if !self.proposals.has_waiting() {
                self.group_commit.end_batch();
            }
        }
        // Reads add nothing to the log, so they wait neither for a backlog nor for a group commit.
        self.step_forwarded_reads();
        self.start_read_round();
    }

    /// Whether waiting proposals and reads may be passed to raft-rs now. A leader needs room for a log write. A
    /// follower only forwards requests, so it needs no room, but it may send nothing until its term and vote are
    /// durable.
    fn can_start_requests(&self, has_log_room: bool) -> bool {
        if self.is_leader() { has_log_room } else { self.is_vote_durable() }
    }

    /// Whether too many bytes of entries wait for the WAL writer or for the applier. If so, this member accepts no
    /// further entries.
    fn has_backlog(&self) -> bool {
        // Unstable entries are still in raft-rs. The WAL writer gets them with the next `Ready`.
        let unwritten_bytes = self.node.raft.raft_log.unstable.entries_size;
        let waiting_bytes = unwritten_bytes + self.dispatch.queue_bytes();
        if waiting_bytes >= self.options.backlog_bytes_max {
            return true;
        }
        // There is also a backlog if the queue of the WAL writer is full, and the unwritten entries would fill that
        // queue a second time.
        !self.has_log_room() && unwritten_bytes >= self.queued_bytes_max()
    }

    /// Moves about `room` bytes of committed entries to `output`, for the applier.
    fn dispatch_committed(&mut self, room: usize, output: &mut Output) {
        if room == 0 && self.can_dispatch() {
            sim::count_branch("raft waited for the applier");
        }
        let last_normal_entry = self.dispatch.dispatch(room, &mut output.committed);
        if let Some(index) = last_normal_entry {
            // The applier may not have processed these entries yet. raft-rs can still treat them as applied, because
            // the applier processes them in order and raft-rs never reads the store. Membership changes are reported
            // later, when they have taken effect.
            self.mark_applied(index);
        }
    }

    /// Whether committed entries can be sent to the applier as soon as its mailbox has room.
    pub(crate) fn can_dispatch(&self) -> bool {
        self.dispatch.is_ready()
    }

    /// Advances the raft clock by one tick, and rejects requests whose deadline has passed.
    pub fn tick(&mut self, now: Instant) {
        self.ticks += 1;
        self.silence.tick(&self.node.raft);
        self.tick_leadership(now);
        // Write the commit index to the WAL at each tick, because after a kill `--force-new-cluster` keeps only the
        // entries up to the commit index in the WAL. A sole voter needs no extra write: see `hard_state_for_log`.
        if !membership::is_sole_voter(&self.node.raft) {
            self.writes.request_commit_write();
        }
        self.campaign_if_sole_voter();
        self.membership.send_commit_if_removed(&mut self.node.raft);
        self.expire(now);
    }

    /// Ends the requests that have waited too long. Also forgets sent snapshots whose receivers no longer need the log
    /// to keep the entries after the snapshot.
    fn expire(&mut self, now: Instant) {
        let forwarded_wait_ticks = 2 * self.election_ticks();
        let oldest_kept_tick = (self.ticks + 1).saturating_sub(forwarded_wait_ticks);
        self.proposals.expire_forwarded(oldest_kept_tick);

        let members = self.node.raft.prs();
        self.snapshots.expire(self.ticks, |id| members.get(id).is_some());

        self.proposals.expire(now, self.ticks, &mut self.answers);
        for read in self.reads.take_expired(now) {
            self.read_answers.push((read.reply, Err(Error::Timeout)));
        }
    }

    /// The election timeout in ticks.
    fn election_ticks(&self) -> u64 {
        self.options.election_ticks as u64
    }

    /// Called when the applier has recorded or rejected the membership change at `report.index`. Tells raft-rs to use
    /// the new membership, and answers the caller.
    pub fn on_conf_changed(&mut self, report: ConfChanged, output: &mut Output) {
        self.dispatch.finish_conf_change(report.index);
        // If a snapshot of the leader contains this change, raft-rs already uses the snapshot's membership.
        let is_in_snapshot = report.index <= self.newest_snapshot_index();
        if !is_in_snapshot {
            self.membership.apply_change(&mut self.node, report.change);
            self.mark_applied(report.index);
            self.membership.step_down_if_removed(&mut self.node.raft);
            if let Some((raftpb::ConfChangeType::ConfChangeRemoveNode, id)) = report.change {
                // If the leader was removed, the others need not wait for the election timeout.
                self.election.suspect(id, Suspicion::Removed, &mut self.node.raft);
            }
        }
        self.answers.extend(report.answer);
        self.dispatch.send_delayed(&mut output.messages);
        self.campaign_if_sole_voter();
    }

    /// Returns the index of the newest snapshot that this member has accepted from a leader, or 0.
    fn newest_snapshot_index(&self) -> u64 {
        let known_index = self.dispatch.snapshot_index();
        // `dispatch` learns of a snapshot only with the next `Ready`. Until then, raft-rs holds it.
        match self.node.snap() {
            Some(accepted) => known_index.max(accepted.get_metadata().index),
            None => known_index,
        }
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
        let leader = self.node.raft.leader_id;
        if id == leader {
            self.unreachable_leader = Some(id);
        }
        // A lost message to the leader may have contained proposals. If no leader is known, assume the same: `id` may
        // be a leader that this member only suspects to be gone, and that may return.
        if id == leader || leader == raft::INVALID_ID {
            self.proposals.on_message_lost();
        }
    }

    /// Called when the transfer of a snapshot has ended.
    pub fn on_snapshot_sent(&mut self, request: SnapshotRequest, delivered: bool) {
        self.snapshots.finish(request, self.ticks);
        // Report the result only if raft-rs waits for this very request. raft-rs would take the result of an older
        // request for the result of its newest request.
        if request.is_awaited(&self.node.raft) {
            let status = if delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
            self.node.report_snapshot(request.to, status);
        }
    }

    /// Rejects all pending requests and all later ones.
    pub fn stop(&mut self) {
        self.is_stopping = true;
        self.send_commit();
        self.proposals.stop(&mut self.answers);
        for read in self.reads.take_all() {
            self.read_answers.push((read.reply, Err(Error::Stopped)));
        }
    }

    pub(crate) fn commit_index(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// The membership that raft currently uses to count quorums.
    pub fn conf_state(&self) -> raftpb::ConfState {
        convert::conf_state_to_pb(&self.node.raft.prs().conf().to_conf_state())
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

    /// Number of proposals from this member's clients that are not committed yet.
    pub fn proposals_pending(&self) -> usize {
        self.proposals.count()
    }

    pub(crate) fn reads_pending(&self) -> usize {
        self.reads.count()
    }

    /// Returns the state of the replication to the member `id`, for the report of backlogs. Returns `None` unless this
    /// member is the leader of `id`.
    pub(super) fn flow_of(&self, id: u64) -> Option<Flow> {
        let silent_ticks = self.silence.ticks_of(id, self.node.raft.term).silent;
        let is_responsive = silent_ticks < self.election_ticks();
        self.windows.flow_of(id, &self.node.raft, is_responsive)
    }

    pub fn inspect(&self) -> Inspection {
        Inspection { is_disk_stalled: self.is_disk_stalled(), ..Inspection::new(&self.node.raft, &self.silence) }
    }
}
