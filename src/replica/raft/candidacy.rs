//! This member's part in an election that has begun. The rules bring it to an end within a few round trips, where raft would
//! wait for a random timeout. They only delay and repeat messages, so raft's safety does not depend on them.
//!
//! 1. All members ask for pre-votes at once, and again at each tick. A member withdraws for a better candidate, and answers a
//!    worse one with its own request. The longest log is best, then the highest term, then the lowest id.
//! 2. A member that has voted ignores other requests for pre-votes, so that nobody disturbs a candidate that is about to win.
//! 3. A candidate repeats its requests for votes at each tick. After a rejection, it starts again with pre-votes: at once if it
//!    cannot win without the last leader, otherwise at the next tick. This ends split votes.
//! 4. A member waits for another one for three quarters of the election timeout. That member may have a slow disk, or may be
//!    unable to win.
//! 5. After an election timeout, only raft's own rules apply. They also work if the best candidate reaches no quorum.

use std::cmp::Reverse;

use raft::{
    INVALID_ID, Raft, StateRole,
    eraftpb::{Message, MessageType},
};

use super::log::MemLog;

/// Orders the candidates: the greater one is better. The fields are compared in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    last_term: u64,
    last_index: u64,
    requested_term: u64,
    id: Reverse<u64>,
}

impl Rank {
    fn of_this_member(raft: &Raft<MemLog>) -> Self {
        Self {
            last_term: raft.raft_log.last_term(),
            last_index: raft.raft_log.last_index(),
            requested_term: raft.term + 1,
            id: Reverse(raft.id),
        }
    }

    fn of_sender(request: &Message) -> Self {
        Self {
            last_term: request.log_term,
            last_index: request.index,
            requested_term: request.term,
            id: Reverse(request.from),
        }
    }
}

pub(super) struct Candidacy {
    role: Role,
    /// The ticks until this member asks again.
    wait_ticks: usize,
    /// The best candidate for which this member has withdrawn in this term.
    best: Option<Rank>,
    ticks_left: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Asking,
    /// This member cannot be a candidate at the moment, so it also votes for worse candidates.
    Unable,
    Withdrawn,
    /// This member has voted for another one in this term.
    Voted,
}

impl Candidacy {
    pub(super) fn new(raft: &Raft<MemLog>) -> Self {
        // Two ticks longer than the election timeout, because etcd members vote only after that timeout.
        Self { role: Role::Asking, wait_ticks: 0, best: None, ticks_left: raft.election_timeout() + 2 }
    }

    /// Returns false when this candidacy has timed out.
    pub(super) fn tick(&mut self) -> bool {
        self.wait_ticks = self.wait_ticks.saturating_sub(1);
        self.ticks_left -= 1;
        self.ticks_left > 0
    }

    /// Called when raft has a new term or vote.
    pub(super) fn on_term_or_vote(&mut self, raft: &Raft<MemLog>) {
        self.best = None;
        (self.role, self.wait_ticks) = match raft.vote {
            INVALID_ID => (Role::Asking, 0),
            id if id == raft.id => (Role::Asking, 1),
            _ => (Role::Voted, candidate_timeout_ticks(raft)),
        };
    }

    /// Called when another member has crashed. It may have been the best candidate, so this member stops waiting.
    pub(super) fn on_crash(&mut self, raft: &Raft<MemLog>) {
        if raft.state == StateRole::Follower {
            self.wait_ticks = 0;
            self.best = None;
        }
    }

    /// Called if this member cannot be a candidate now, for example because its disk is stalled.
    pub(super) fn on_unable_to_campaign(&mut self) {
        self.role = Role::Unable;
    }

    /// Returns false if a request for a vote or a pre-vote must be ignored.
    pub(super) fn on_request(&mut self, request: &Message, raft: &mut Raft<MemLog>) -> bool {
        let has_voted_for_sender = self.role == Role::Voted && request.from == raft.vote;
        if request.msg_type == MessageType::MsgRequestVote || request.term <= raft.term {
            if has_voted_for_sender {
                self.wait_ticks = candidate_timeout_ticks(raft);
            }
            return true;
        }
        if raft.state == StateRole::Candidate && !raft.prs().votes().contains_key(&request.from) {
            // The sender has ignored the request for its vote, because it still had its leader then.
            self.wait_ticks = 0;
        }
        let has_voted_for_another = self.role == Role::Voted && !has_voted_for_sender;
        if raft.state == StateRole::Candidate || has_voted_for_another {
            return false;
        }
        let own = Rank::of_this_member(raft);
        let rank = Rank::of_sender(request);
        if rank > own && Some(rank) > self.best {
            forget_leader(raft);
            self.role = Role::Withdrawn;
            self.wait_ticks = candidate_timeout_ticks(raft);
            self.best = Some(rank);
        }
        match self.role {
            Role::Withdrawn => Some(rank) == self.best,
            Role::Unable => true,
            _ if rank > own => true,
            _ => {
                self.wait_ticks = 0;
                false
            }
        }
    }

    /// Returns true if this member should ask for pre-votes now.
    pub(super) fn must_ask(&mut self, last_leader: u64, raft: &mut Raft<MemLog>) -> bool {
        if raft.state == StateRole::Candidate {
            let voters = raft.prs().conf().voters().ids();
            let votes = raft.prs().votes();
            // A voter that has not responded may still agree, unless it is the last leader.
            let may_agree = |id: &u64| votes.get(id).copied().unwrap_or(*id != last_leader);
            let is_rejected = votes.values().any(|is_granted| !is_granted);
            let can_win = || voters.iter().filter(may_agree).count() > voters.len() / 2;
            if is_rejected && !can_win() {
                self.wait_ticks = 0;
            } else if !is_rejected && self.wait_ticks == 0 {
                repeat_vote_requests(raft);
                self.wait_ticks = 1;
            }
        }
        let is_due = self.wait_ticks == 0;
        if is_due {
            self.role = Role::Asking;
            self.wait_ticks = 1;
        }
        is_due
    }
}

fn candidate_timeout_ticks(raft: &Raft<MemLog>) -> usize {
    raft.election_timeout() * 3 / 4
}

fn repeat_vote_requests(raft: &mut Raft<MemLog>) {
    let request = |to| Message {
        msg_type: MessageType::MsgRequestVote,
        from: raft.id,
        to,
        term: raft.term,
        log_term: raft.raft_log.last_term(),
        index: raft.raft_log.last_index(),
        ..Default::default()
    };
    let voters = raft.prs().conf().voters().ids();
    let votes = raft.prs().votes();
    let requests: Vec<_> = voters.iter().filter(|id| !votes.contains_key(id)).map(request).collect();
    raft.msgs.extend(requests);
}

/// Makes this member a follower without a leader. Its regular election timeout keeps running.
pub(super) fn forget_leader(raft: &mut Raft<MemLog>) {
    let elapsed = raft.election_elapsed;
    raft.become_follower(raft.term, INVALID_ID);
    raft.election_elapsed = elapsed;
}
