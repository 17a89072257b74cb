//! Decides when this member starts an election or hands over, and whether it has a leader that takes proposals.

use std::time::Instant;

use raft::StateRole;

use super::Raft;
use crate::raft::{election::Suspicion, membership};

impl Raft {
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Whether this member asks the others for their votes.
    pub fn is_candidate(&self) -> bool {
        matches!(self.node.raft.state, StateRole::Candidate | StateRole::PreCandidate)
    }

    /// Whether there is a reachable leader that accepts proposals.
    pub fn has_leader(&self) -> bool {
        let raft = &self.node.raft;
        let is_transferring = self.is_leader() && raft.lead_transferee.is_some();
        let is_change_too_early = || membership::awaits_old_entries(raft) && self.proposals.has_waiting_change();
        let must_wait = is_transferring || is_change_too_early();
        raft.leader_id != raft::INVALID_ID && self.unreachable_leader != Some(raft.leader_id) && !must_wait
    }

    /// Whether streams that require a leader must end (W-48).
    pub(crate) fn has_lost_leader_for_long(&self) -> bool {
        !self.has_leader() && self.silence.has_no_leader_for_long(self.options.election_ticks as u64)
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
    pub(super) fn can_campaign(&self) -> bool {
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
}
