//! Keeps a slow or stalled disk from delaying clients: a write waits for one sync of a quorum, and a read for none.
//!
//! 1. **Requests leave a follower at once.** A proposal or a read request promises nothing about its sender's disk.
//! 2. **Committed entries are applied at once**, even if this member's own sync of them is not done.
//! 3. **A leader with a stalled disk keeps leading.** Handing over would stop its own clients, because it cannot store
//!    the new term.
//!
//! The knob `unsynced_bytes` limits how far the log may be ahead of the disk. With 0, only the first rule is left.
//!
//! # When a leader hands over
//!
//! A leader transfers its leadership (hands over) only if another leader would serve clients better. Both of these
//! conditions must hold:
//!
//! - For an election timeout, a quorum of the other members has been ahead of the leader's disk and has gone on storing
//!   entries. If all disks stall, a new leader would not help, and none could be elected. A leader whose queue of log
//!   writes is full sends no entries, so it cannot get this evidence, and hands over without it.
//! - A committed entry or the applier waits for the leader's disk, or half of `unsynced_bytes` is used.
//!
//! The leader then hands over, at most once a minute. If it still leads an election timeout later, it steps down.
//!
//! # Why this is safe
//!
//! *The cluster loses nothing.* An entry is committed only when a quorum has synced it. Acknowledgements and votes
//! still wait for all earlier writes of their sender, a leader counts itself only for what it has synced, and
//! heartbeats carry no commit index beyond what their receiver has acknowledged. So applying an entry early changes
//! neither elections nor commits, and every later leader has that entry.
//!
//! *This member can always start again.* At startup, it applies its own log to its own store. So no other file on its
//! disk may refer to an entry that the log lacks, or has in another version. [`Raft::durable_commit`] is the bound: the
//! highest index to which other files may refer.
//!
//! - An entry is durable if its write is synced, and no write in flight starts at or below its index (`writes`). The
//!   index alone is no proof: the disk may hold an old leader's entry there. A committed entry is never written again,
//!   so the bound never goes down.
//! - The store writer waits for the bound before it writes a checkpoint, and records no higher applied index. The saved
//!   index, snapshot records and the deletion of segments follow checkpoints.
//! - A membership change waits until it is durable here, and all later entries wait behind it. So a start never counts
//!   quorums with members that the log does not know.
//!
//! After a crash, a member may have fewer entries than it had applied. It serves no client until it has applied an
//! entry that it has proposed after its start, and so all earlier ones.

use std::time::{Duration, Instant};

use actd_kit::sim;
use raft::eraftpb::{self as rs, MessageType};

use super::{Output, Raft};
use crate::raft::{CommittedEntry, membership};

/// The default of the knob `unsynced_bytes`. If the knob is 0, this value is the limit for the bytes of writes in
/// flight.
pub(super) const UNSYNCED_BYTES_DEFAULT: usize = 64 << 20;
/// The lowest limit for the bytes of writes in flight, even if the knob `unsynced_bytes` is lower. With a lower limit,
/// a member that is behind could not catch up quickly.
const QUEUED_BYTES_MIN: usize = 1 << 20;
/// A member whose oldest write takes this many election timeouts starts no election, and may step down.
const STUCK_ELECTION_TIMEOUTS: u64 = 2;
/// Minimum time between two changes of the leader because of a slow disk.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(60);

pub(super) struct SlowDisk {
    /// The last committed entry that was queued for the applier, or replaced by a snapshot.
    queued_index: u64,
    /// See [`Raft::durable_commit`].
    durable_commit: u64,
    /// The last index passed to `mark_applied`. raft-rs is told that the entries up to this index are applied only when
    /// they are also durable here.
    applied_index: u64,
    /// The last tick at which `queued_index` had grown, or had reached the commit index. An old tick means that a
    /// committed entry waits for this member's disk.
    progress_tick: u64,
    /// Whether the WAL writer had no room at the last poll.
    pub is_queue_full: bool,
    others_ahead: Option<OthersAhead>,
    /// The tick since which this leader has wanted to hand over because of its stalled disk.
    hand_over_tick: Option<u64>,
    handed_over_at: Option<Instant>,
}

/// A period in which the other members have committed entries that this leader has not synced.
struct OthersAhead {
    first_tick: u64,
    /// The last tick at which the other members were seen to work: the commit index had grown, or had reached the end
    /// of the log.
    last_tick: u64,
    commit: u64,
}

impl SlowDisk {
    /// `applied` is the applied index at the start. The log has all entries up to it.
    pub(super) fn new(applied: u64) -> Self {
        Self {
            queued_index: applied,
            durable_commit: applied,
            applied_index: applied,
            progress_tick: 0,
            is_queue_full: false,
            others_ahead: None,
            hand_over_tick: None,
            handed_over_at: None,
        }
    }

    pub(super) fn on_snapshot(&mut self, index: u64) {
        self.queued_index = index;
    }
}

impl Raft {
    /// Returns the index up to which entries are both committed and durable here. After a restart, the log would
    /// contain exactly these entries up to this index.
    pub fn durable_commit(&self) -> u64 {
        self.slow_disk.durable_commit
    }

    /// The last entry that is durable here, whether it is committed or not.
    pub(super) fn durable_index(&self) -> u64 {
        sim::plant_bug!(DurableByIndexAlone, return self.writes.durable_index());
        // `writes` does not know yet of new entries that are still in raft-rs. These entries may replace durable ones,
        // and raft-rs has then already lowered its own index `persisted`.
        self.writes.durable_index().min(self.node.raft.raft_log.persisted)
    }

    /// Approximate memory use of the writes that are not durable yet.
    pub(crate) fn unsynced_bytes(&self) -> usize {
        self.writes.bytes()
    }

    /// The limit for the bytes of writes in flight.
    pub(super) fn queued_bytes_max(&self) -> usize {
        if self.unsynced_bytes_max == 0 {
            UNSYNCED_BYTES_DEFAULT
        } else {
            self.unsynced_bytes_max.max(QUEUED_BYTES_MIN)
        }
    }

    /// Whether the WAL writer may get another write.
    pub(crate) fn has_log_room(&self) -> bool {
        self.unsynced_bytes() < self.queued_bytes_max()
    }

    /// Whether the current term and vote are on the disk.
    pub(super) fn is_vote_durable(&self) -> bool {
        let raft = &self.node.raft;
        let stored = &self.node.store().hard_state;
        let is_passed_to_wal = stored.term == raft.term && stored.vote == raft.vote;
        is_passed_to_wal && !self.writes.is_vote_in_flight()
    }

    /// Sends the messages that acknowledge no entries, such as heartbeats and forwarded requests. These messages wait
    /// neither for log writes nor for a membership change. They wait only while a new term or vote is not durable.
    pub(super) fn send_without_sync(&mut self, output: &mut Output) {
        if !self.is_vote_durable() {
            return;
        }
        let needs_no_sync = |message: &mut rs::Message| match message.msg_type {
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse => true,
            MessageType::MsgPropose | MessageType::MsgReadIndex => true,
            // A leader whose disk stands still asks another member to take over.
            MessageType::MsgTimeoutNow => true,
            MessageType::MsgAppendResponse => {
                sim::plant_bug!(AckLeavesWithProposals, return true);
                false
            }
            _ => false,
        };
        let messages = self.node.raft.msgs.extract_if(.., needs_no_sync).collect();
        let messages = self.outgoing_messages(messages);
        output.messages.extend(messages);
    }

    /// Queues committed entries for the applier, in order and once each. The entries are read from the log in memory,
    /// not from the `Ready`, because a `Ready` contains committed entries only when they are durable here. The caller
    /// must first pass all new entries and snapshots to the WAL writer.
    pub(super) fn queue_committed(&mut self) {
        let durable_index = self.durable_index();
        let committed = self.node.raft.raft_log.committed;
        let may_apply_before_sync = self.unsynced_bytes() < self.unsynced_bytes_max;
        let last = if may_apply_before_sync { committed } else { committed.min(durable_index) };
        while self.slow_disk.queued_index < last {
            let entry = self.node.store().entry(self.slow_disk.queued_index + 1);
            let is_conf_change = entry.entry_type != rs::EntryType::EntryNormal;
            if entry.index > durable_index {
                // A membership change waits until it is durable here. Otherwise, after a crash, this member could count
                // quorums with members that its log does not know.
                if is_conf_change {
                    sim::count_branch("a membership change waits for the disk");
                    break;
                }
                sim::count_branch("an entry is applied before it is durable here");
            }
            let entry = entry.clone();
            self.on_committed_term(entry.term);
            let ticket = self.proposals.take_ticket(&entry);
            let rs::Entry { index, term, data, .. } = entry;
            self.dispatch.queue(CommittedEntry { index, term, is_conf_change, data, ticket });
            self.slow_disk.queued_index = index;
            self.slow_disk.progress_tick = self.ticks;
        }
        self.update_durable_commit();
    }

    pub(super) fn update_durable_commit(&mut self) {
        let durable_commit = self.durable_index().min(self.slow_disk.queued_index);
        // The durable index drops while a snapshot is being recorded, but `durable_commit` must never go down.
        self.slow_disk.durable_commit = self.slow_disk.durable_commit.max(durable_commit);
        debug_assert!(self.durable_commit() <= self.commit_index(), "only committed entries are queued");
        // Entries that were dispatched before their sync may count as applied now.
        self.mark_applied(self.slow_disk.applied_index);
    }

    /// Tells raft-rs and the log in memory that the entries up to `index` are applied, as far as they are durable here.
    /// raft-rs would panic at an applied entry that is not durable. `update_durable_commit` reports the remaining
    /// entries after their sync.
    pub(super) fn mark_applied(&mut self, index: u64) {
        self.slow_disk.applied_index = index;
        let log = &self.node.raft.raft_log;
        let durable_applied = index.min(self.slow_disk.durable_commit).min(log.persisted);
        if durable_applied > log.applied {
            self.node.advance_apply_to(durable_applied);
            self.node.mut_store().applied = durable_applied;
        }
    }

    /// Whether the oldest log write in flight has already taken an election timeout.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.writes.is_disk_stuck(self.ticks, self.election_ticks())
    }

    /// Whether the oldest write has taken so long that this member must not start an election.
    pub(super) fn is_disk_stuck(&self) -> bool {
        self.writes.is_disk_stuck(self.ticks, STUCK_ELECTION_TIMEOUTS * self.election_ticks())
    }

    /// Called at each tick. If this leader's slow disk delays the cluster, starts a transfer of the leadership. If the
    /// transfer fails and the disk is stuck, the leader steps down.
    pub(super) fn check_disk_of_leader(&mut self, now: Instant) {
        let log = &self.node.raft.raft_log;
        let awaited_index = log.committed;
        sim::plant_bug!(StepDownWithoutEvidence, let awaited_index = log.last_index());
        if self.slow_disk.queued_index == awaited_index {
            self.slow_disk.progress_tick = self.ticks;
        }
        self.observe_others();
        let are_others_better = self.have_others_stayed_ahead();
        sim::plant_bug!(StepDownWithoutEvidence, let are_others_better = true);

        if !self.must_leave_for_stalled_disk(are_others_better) {
            self.slow_disk.hand_over_tick = None;
            // Also hand over if the disk has not stalled, but is so slow that it has fallen far behind the quorum.
            if are_others_better && self.is_far_behind_quorum() {
                self.hand_over_from_slow_disk(now);
            }
            return;
        }
        let first_attempt_tick = *self.slow_disk.hand_over_tick.get_or_insert(self.ticks);
        self.hand_over_from_slow_disk(now);

        let has_hand_over_failed = self.ticks - first_attempt_tick >= self.election_ticks();
        if has_hand_over_failed && self.is_disk_stuck() && !membership::is_sole_voter(&self.node.raft) {
            tracing::error!(
                "stepping down as leader: writes to the write-ahead log are not completing; check its disk"
            );
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
    }

    /// Whether this member leads, and its stalled disk holds up the cluster.
    fn must_leave_for_stalled_disk(&self, are_others_better: bool) -> bool {
        if !self.is_leader() || !self.is_disk_stalled() {
            return false;
        }
        // While the queue of the WAL writer is full, this leader sends no entries, so the other members cannot show
        // that their disks work. Hand over without that evidence.
        if self.slow_disk.is_queue_full {
            return true;
        }
        are_others_better && !self.may_lead_without_disk()
    }

    /// Records for how long a quorum of the others has been ahead of this leader's disk.
    fn observe_others(&mut self) {
        let log = &self.node.raft.raft_log;
        // An entry that is committed but not durable here was synced by a quorum of the others.
        let are_others_ahead = self.is_leader() && log.committed > self.durable_index();
        if !are_others_ahead {
            self.slow_disk.others_ahead = None;
            return;
        }
        let election_ticks = self.election_ticks();
        let new = OthersAhead { first_tick: self.ticks, last_tick: self.ticks, commit: log.committed };
        let ahead = self.slow_disk.others_ahead.get_or_insert(new);
        // If the other members have stalled, too, restart the period. They must then stay ahead for another whole
        // election timeout.
        let have_others_stalled = self.ticks - ahead.last_tick >= election_ticks;
        if have_others_stalled {
            ahead.first_tick = self.ticks;
        }
        let are_others_working = log.committed > ahead.commit || log.committed == log.last_index();
        if are_others_working {
            ahead.last_tick = self.ticks;
            ahead.commit = log.committed;
        }
    }

    /// Whether a quorum of the others has been ahead of this leader's disk for an election timeout, and still works.
    fn have_others_stayed_ahead(&self) -> bool {
        let Some(ahead) = &self.slow_disk.others_ahead else { return false };
        ahead.last_tick >= ahead.first_tick + self.election_ticks()
    }

    /// Whether this leader can go on serving clients while its disk stands still.
    fn may_lead_without_disk(&self) -> bool {
        // If the knob `unsynced_bytes` is 0, no entry is applied before it is durable here.
        if self.unsynced_bytes_max == 0 {
            return false;
        }
        // Clients are blocked if no committed entry could be queued for an election timeout. This happens at a
        // membership change, which must be durable here before it is applied.
        let has_waiting_entry = self.ticks - self.slow_disk.progress_tick >= self.election_ticks();
        let is_applier_stuck = self.dispatch.is_applier_stuck(self.ticks, self.election_ticks());
        !has_waiting_entry && !is_applier_stuck && !self.is_far_behind_quorum()
    }

    /// Whether entries that are committed, but not synced here, use half of the limit for writes in flight. The other
    /// half leaves room for new writes during the transfer of the leadership.
    fn is_far_behind_quorum(&self) -> bool {
        if self.unsynced_bytes_max == 0 {
            return false;
        }
        let half_of_limit = self.queued_bytes_max() / 2;
        // This check usually saves the pass over the writes in flight.
        if self.unsynced_bytes() < half_of_limit {
            return false;
        }
        self.writes.bytes_up_to(self.commit_index()) >= half_of_limit
    }

    /// Starts a transfer of the leadership, unless there was one recently or no member can take over.
    fn hand_over_from_slow_disk(&mut self, now: Instant) {
        if let Some(handed_over_at) = self.slow_disk.handed_over_at
            && now < handed_over_at + HAND_OVER_PAUSE
        {
            return;
        }
        // The successor must have stored all committed entries. It must also have stored an entry that this member is
        // still writing, which shows that its disk is faster.
        let required_index = self.commit_index().max(self.durable_index() + 1);
        if let Some(to) = self.transfer.best_successor(&self.node.raft, required_index) {
            tracing::warn!(to = format!("{to:x}"), "transferring leadership, because this member's disk has stalled");
            self.slow_disk.handed_over_at = Some(now);
            self.node.transfer_leader(to);
        }
    }
}
