//! Decides when this member starts an election or hands over, and whether it has a leader that takes proposals.

use std::time::Instant;

use raft::StateRole;

use super::Raft;
use crate::raft::{
    election::{self, Suspicion},
    membership,
};

impl Raft {
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Whether this member asks the others for their votes.
    pub fn is_candidate(&self) -> bool {
        matches!(self.node.raft.state, StateRole::Candidate | StateRole::PreCandidate)
    }

    /// Whether this member leads, and has begun to transfer its leadership.
    pub(super) fn is_handing_over(&self) -> bool {
        self.is_leader() && self.node.raft.lead_transferee.is_some()
    }

    /// Returns the current term if this member leads.
    pub(super) fn leader_term(&self) -> Option<u64> {
        if self.is_leader() { Some(self.node.raft.term) } else { None }
    }

    /// Whether there is a reachable leader that accepts proposals.
    pub fn has_leader(&self) -> bool {
        let leader = self.node.raft.leader_id;
        if leader == raft::INVALID_ID || self.unreachable_leader == Some(leader) {
            return false;
        }
        // raft-rs drops all proposals during a transfer.
        if self.is_handing_over() {
            return false;
        }
        // raft-rs would refuse a membership change until the new leader has applied the entries of earlier terms.
        let is_change_too_early =
            membership::awaits_old_entries(&self.node.raft) && self.proposals.has_waiting_change();
        !is_change_too_early
    }

    /// Whether this member has had no leader for so long that client streams that require a leader must end (W-48).
    pub(crate) fn has_lost_leader_for_long(&self) -> bool {
        !self.has_leader() && self.silence.has_no_leader_for_long(self.election_ticks())
    }

    /// Advances the timers for elections and heartbeats by one tick. A leader may step down, and another member may
    /// start an election.
    pub(super) fn tick_leadership(&mut self, now: Instant) {
        // Pause the election timeout while this member's vote is being synced. Otherwise elections with slow disks
        // would always time out.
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

        // The calls above make a leader step down if its disk is stuck, or if it has not heard from a quorum.
        let has_stepped_down = was_leader && !self.is_leader();
        if has_stepped_down {
            self.election.begin(&self.node.raft);
        }
    }

    /// Starts an early election if the leader seems to be gone. Must be called before each [`Raft::poll`], and at
    /// [`Raft::check_leader_at`].
    pub(crate) fn check_leader(&mut self, now: Instant) {
        let is_election_due = self.election.update(now, &mut self.node.raft);
        if !is_election_due {
            return;
        }
        if self.is_fit_for_early_election() {
            let _ = self.node.campaign();
        }
        // If this member is still a follower, it has not started the election that was due.
        if self.node.raft.state == StateRole::Follower {
            self.election.on_unable_to_campaign();
        }
    }

    fn is_fit_for_early_election(&self) -> bool {
        let is_able = self.can_campaign() && self.node.raft.promotable() && !self.dispatch.has_conf_change();
        // A member with a stuck applier must not lead: it could neither renew nor expire leases.
        let is_applier_stuck = self.dispatch.is_applier_stuck(self.ticks, self.election_ticks());
        is_able && !is_applier_stuck && !self.is_disk_stalled() && !self.is_stopping
    }

    /// Returns the time at which this member will suspect its leader if the leader stays silent.
    pub(crate) fn check_leader_at(&self) -> Option<Instant> {
        self.election.suspect_at(&self.node.raft)
    }

    /// Called when the streams of the member `id` have closed, and its port refuses new connections.
    pub(crate) fn on_connection_refused(&mut self, id: u64) {
        self.election.suspect(id, Suspicion::Refused, &mut self.node.raft);
    }

    /// Whether this member may start an election.
    pub(super) fn can_campaign(&self) -> bool {
        // After the cluster has lost entries, this member ignores all messages, so it could not receive a vote.
        if self.lost_by_cluster.is_some() {
            return false;
        }
        // During the installation of a snapshot, an election would make raft-rs read entries that the snapshot has
        // replaced, and panic.
        if self.dispatch.is_installing() {
            return false;
        }
        // raft-rs would panic if the only voter won an election before its log is durable.
        !membership::is_sole_voter_with_unsynced_log(&self.node.raft)
    }

    /// Starts an election at once if this member is the only voter.
    pub fn campaign_if_sole_voter(&mut self) {
        let raft = &self.node.raft;
        if raft.state != StateRole::Follower || !membership::is_sole_voter(raft) {
            return;
        }
        if !raft.promotable() || !self.can_campaign() {
            return;
        }
        // A committed membership change that has not taken effect yet may add another voter.
        if self.dispatch.has_conf_change() {
            return;
        }
        // If this fails, the next tick tries again.
        let _ = self.node.campaign();
    }

    /// Transfers leadership to the member `to`, or to the best voter if `to` is 0.
    pub fn transfer_leadership(&mut self, to: u64) {
        if !self.is_leader() {
            return;
        }
        // A successor need not have all entries yet, because raft-rs first sends it the missing ones.
        let successor = if to == 0 { self.transfer.best_successor(&self.node.raft, 0) } else { Some(to) };
        if let Some(successor) = successor {
            self.node.transfer_leader(successor);
        }
    }

    pub(crate) fn rank_successors(&mut self, ids: Vec<u64>) {
        self.transfer.ranking = ids;
    }
}
