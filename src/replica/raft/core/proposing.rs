//! Passes proposals to raft-rs, which appends them on a leader and forwards them on a follower. Also decides when a
//! leader tells its followers what is committed.

use std::time::{Duration, Instant};

use actd_client::pb::raftpb;
use actd_kit::sim;
use actd_store::request::{Error, log_format};
use raft::eraftpb as rs;

use super::Raft;
use crate::raft::{
    Options, Proposal, membership,
    proposals::{Attempt, ProposalBatch},
};

/// Approximate maximum size of a message that forwards proposals to the leader.
const FORWARD_BYTES_MAX: usize = 1 << 20;

impl Raft {
    /// Queues a proposal of this member for the next [`Raft::poll`].
    pub fn propose(&mut self, proposal: Proposal) {
        if self.is_stopping {
            self.answers.push((proposal.ticket.reply, Err(Error::Stopped)));
        } else {
            self.proposals.queue(proposal);
        }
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
        // Only a leader with other voters delays proposals. For a sole voter, the WAL writer already combines entries
        // into one sync, and a further wait would raise the p99 latency on slow disks.
        let may_wait = self.is_leader() && !membership::is_sole_voter(raft);
        let uncommitted = if may_wait { raft.raft_log.last_index() - raft.raft_log.committed } else { 0 };
        let waiting = self.proposals.waiting_count() as u64;
        self.group_commit.update(now, waiting, uncommitted)
    }

    /// Passes the queued proposals of this member to raft-rs, except those that must be rejected.
    pub(super) fn propose_queued(&mut self, applied: u64) {
        if !self.proposals.has_queued() || !self.has_leader() {
            return;
        }
        // These checks come first, because a proposal cannot be withdrawn once raft-rs has accepted it.
        self.proposals.reject_canceled(&mut self.answers);
        self.proposals.reject_if_leadership_changed(self.leader_term(), &mut self.answers);
        let lag = self.node.raft.raft_log.committed.saturating_sub(applied);
        let Options { apply_lag_max, revoke_lag_max, .. } = self.options;
        self.proposals.reject_if_applier_lags(lag, apply_lag_max, revoke_lag_max, &mut self.answers);

        let bytes_max = if self.is_leader() { usize::MAX } else { FORWARD_BYTES_MAX };
        let term = self.node.raft.term;
        let is_loss_detectable = self.is_leader() || self.election.has_announced(term);
        let attempt = Attempt { term, is_loss_detectable };
        while let Some(batch) = self.proposals.next_batch(bytes_max, attempt) {
            self.propose_batch(batch);
        }
    }

    fn propose_batch(&mut self, batch: ProposalBatch) {
        let ProposalBatch { message, request_ids } = batch;
        match self.step_proposal(message) {
            Ok(refused_positions) => {
                let refused_ids = refused_positions.into_iter().map(|position| request_ids[position]);
                self.proposals.reject_dropped(refused_ids, &mut self.answers);
            }
            // raft-rs has accepted none of the entries.
            Err(_) => self.proposals.reject_dropped(request_ids.into_iter(), &mut self.answers),
        }
    }

    /// Passes the queued proposals of other members to raft-rs.
    pub(super) fn propose_forwarded(&mut self) {
        if !self.has_leader() {
            return;
        }
        for message in self.proposals.take_forwarded(self.leader_term()) {
            // The result is ignored, because the client that waits for it is connected to another member.
            let _ = self.step_proposal(message);
            // The forwarding member can answer its client only when it knows that the entry is committed. So send the
            // commit index without a delay.
            self.index_awaited_by_others = self.node.raft.raft_log.last_index();
        }
    }

    /// On a follower, sends the proposals again that may have been lost on their way to the leader.
    pub(super) fn repeat_lost_proposals(&mut self) {
        if !self.has_leader() || self.is_leader() {
            return;
        }
        for message in self.proposals.take_repeats(self.node.raft.term, self.ticks) {
            sim::count_branch("a proposal is repeated to the same leader");
            // An error must not reject the proposals, because their first copy may have arrived.
            let _ = self.node.raft.step(message);
        }
    }

    /// Drops the messages that forward proposals to the leader of an earlier term. This member may already have retried
    /// these proposals with the new leader, so they could be committed twice. The old leader would drop such messages
    /// itself, but not if it has restarted as an etcd member.
    pub(super) fn drop_proposals_of_earlier_terms(&self, messages: &mut Vec<raftpb::Message>) {
        messages.retain(|message| {
            if message.r#type() != raftpb::MessageType::MsgProp {
                return true;
            }
            // A message with forwarded proposals names its term in `log_term`. A message without a term is valid for
            // any leader.
            match message.log_term {
                Some(term) => term == self.node.raft.term,
                None => true,
            }
        });
    }

    /// Puts proposals into the log, or forwards them to the leader. Returns the positions of the proposals that raft-rs
    /// refused.
    fn step_proposal(&mut self, message: rs::Message) -> raft::Result<Vec<usize>> {
        if !self.is_leader() {
            self.node.raft.step(message)?;
            return Ok(Vec::new());
        }
        let has_compaction = message.entries.iter().any(|entry| log_format::is_compaction(&entry.data));
        let refused = membership::propose_as_leader(&mut self.node.raft, message)?;
        // Send the commit index of a compaction without a delay. As soon as a client has the response, it expects
        // watches of compacted revisions to fail on the other members, too.
        if has_compaction {
            self.index_awaited_by_others = self.node.raft.raft_log.last_index();
        }
        // raft-rs sends the new entries and the commit index to all followers.
        self.sent_commit = self.node.raft.raft_log.committed;
        Ok(refused)
    }

    /// Called with the term of each committed entry and snapshot. At the first commit of a new term, the pending
    /// proposals of earlier terms are repeated or rejected, or get a timeout if their outcome is unknown.
    pub(super) fn on_committed_term(&mut self, term: u64) {
        sim::plant_bug!(ProposalRepeatedTooEarly, let term = self.node.raft.term);
        let timeout_tick = self.ticks + self.election_ticks();
        self.proposals.on_committed_term(term, timeout_tick, &mut self.answers);
    }

    /// Whether this leader has followers to which it has not sent its newest commit index yet. Usually it sends the
    /// index with the next entries. If there are no new entries for a short time, the caller must call
    /// [`Raft::send_commit`].
    pub(crate) fn has_unsent_commit(&self) -> bool {
        let raft = &self.node.raft;
        if !self.is_leader() || raft.raft_log.committed <= self.sent_commit {
            return false;
        }
        // The members include the leader itself.
        let member_count = raft.prs().iter().len();
        member_count > 1
    }

    /// Sends the commit index to all followers if it has not been sent yet.
    pub(crate) fn send_commit(&mut self) {
        if self.has_unsent_commit() {
            self.sent_commit = self.node.raft.raft_log.committed;
            self.node.raft.bcast_append();
        }
    }
}
