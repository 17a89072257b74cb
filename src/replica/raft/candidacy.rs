//! This member's part in an election that has begun. The rules below end the election within a few round trips, where
//! plain raft would wait for a random timeout. The rules only delay and repeat messages, so raft's safety does not
//! depend on them.
//!
//! 1. All members ask for pre-votes at once, and again at each tick. A member stops asking (it *withdraws*) when a
//!    better candidate asks, and answers a worse candidate with its own request. The longest log is best, then the
//!    highest term, then the lowest id.
//! 2. A member that has voted ignores other requests for pre-votes, so that nobody disturbs a candidate that is about
//!    to win.
//! 3. A candidate repeats its requests for votes at each tick. After a rejection, it starts again with pre-votes: at
//!    once if it cannot win without the last leader, otherwise at the next tick. This ends split votes.
//! 4. A member that has withdrawn or voted waits three quarters of the election timeout for its candidate, whose disk
//!    may be slow. Then it asks again itself, because that candidate may be unable to win.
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
    /// The ticks until this member asks for pre-votes or votes again.
    wait_ticks: usize,
    /// The best candidate for which this member has withdrawn in this term.
    best: Option<Rank>,
    /// The ticks until this candidacy ends, and only raft's own election rules apply (rule 5).
    ticks_left: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// This member asks for pre-votes or votes.
    Asking,
    /// This member cannot be a candidate at the moment, so it also votes for worse candidates.
    Unable,
    /// This member waits for a better candidate.
    Withdrawn,
    /// This member has voted for another member in this term.
    Voted,
}

impl Candidacy {
    pub(super) fn new(raft: &Raft<MemLog>) -> Self {
        // Two ticks longer than the election timeout, because etcd members vote only after that timeout.
        Self { role: Role::Asking, wait_ticks: 0, best: None, ticks_left: raft.election_timeout() + 2 }
    }

    pub(super) fn tick(&mut self) {
        debug_assert!(!self.has_timed_out(), "a candidacy is dropped when it times out");
        self.wait_ticks = self.wait_ticks.saturating_sub(1);
        self.ticks_left -= 1;
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.ticks_left == 0
    }

    /// Called when raft has a new term or vote.
    pub(super) fn on_term_or_vote(&mut self, raft: &Raft<MemLog>) {
        self.best = None;
        if raft.vote == INVALID_ID {
            self.role = Role::Asking;
            self.wait_ticks = 0;
        } else if raft.vote == raft.id {
            // raft-rs has just sent the requests for votes. They are repeated at the next tick (rule 3).
            self.role = Role::Asking;
            self.wait_ticks = 1;
        } else {
            self.role = Role::Voted;
            self.wait_ticks = candidate_timeout_ticks(raft);
        }
    }

    /// Called when another member has crashed. The crashed member may be the candidate that this member waits for, so
    /// this member stops waiting.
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
        // Only requests for pre-votes in a later term may be ignored here. All other requests go to raft-rs.
        if request.msg_type == MessageType::MsgRequestVote || request.term <= raft.term {
            if has_voted_for_sender {
                // The candidate is still running, so it gets more time (rule 4).
                self.wait_ticks = candidate_timeout_ticks(raft);
            }
            return true;
        }

        // A member that has voted ignores requests for pre-votes (rule 2). That includes a candidate, which has voted
        // for itself.
        if raft.state == StateRole::Candidate {
            let has_sender_responded = raft.prs().votes().contains_key(&request.from);
            if !has_sender_responded {
                // The sender has ignored this candidate's vote request, because the sender still had a leader then.
                // Repeat the vote request now.
                self.wait_ticks = 0;
            }
            return false;
        }
        if self.role == Role::Voted && !has_voted_for_sender {
            return false;
        }
        self.compare_with_sender(request, raft)
    }

    /// Handles a request for a pre-vote: withdraws if the sender is the best candidate so far, and competes with a
    /// worse sender (rule 1). Returns false if the request must be ignored.
    fn compare_with_sender(&mut self, request: &Message, raft: &mut Raft<MemLog>) -> bool {
        let sender = Rank::of_sender(request);
        let is_sender_better = sender > Rank::of_this_member(raft);
        let is_best_so_far = self.best.is_none_or(|best| sender > best);
        if is_sender_better && is_best_so_far {
            // This also drops the pre-votes that this member has collected, so it cannot become a candidate.
            forget_leader(raft);
            self.role = Role::Withdrawn;
            self.wait_ticks = candidate_timeout_ticks(raft);
            self.best = Some(sender);
        }
        match self.role {
            // Answer only the best candidate. Pre-votes for several members could make them all candidates, and split
            // the vote.
            Role::Withdrawn => self.best == Some(sender),
            Role::Unable => true,
            Role::Asking | Role::Voted => {
                if !is_sender_better {
                    // Ask at once, so that the sender withdraws.
                    self.wait_ticks = 0;
                }
                is_sender_better
            }
        }
    }

    /// Returns true if this member should ask for pre-votes now.
    pub(super) fn must_ask(&mut self, last_leader: u64, raft: &mut Raft<MemLog>) -> bool {
        // After a rejection, a candidate starts again with pre-votes: at once if it cannot win, otherwise at the next
        // tick. Without a rejection, it repeats its vote requests at each tick (rule 3).
        if raft.state == StateRole::Candidate {
            let is_rejected = raft.prs().votes().values().any(|is_granted| !is_granted);
            if is_rejected && !can_win(raft, last_leader) {
                self.wait_ticks = 0;
            } else if !is_rejected && self.wait_ticks == 0 {
                repeat_vote_requests(raft);
                self.wait_ticks = 1;
            }
        }
        if self.wait_ticks > 0 {
            return false;
        }
        self.role = Role::Asking;
        self.wait_ticks = 1;
        true
    }
}

/// Whether this candidate can still get the votes of a quorum.
fn can_win(raft: &Raft<MemLog>, last_leader: u64) -> bool {
    let voters = raft.prs().conf().voters().ids();
    let may_agree = |id: &u64| match raft.prs().votes().get(id) {
        Some(is_granted) => *is_granted,
        // A voter that has not responded may still agree, unless it is the last leader.
        None => *id != last_leader,
    };
    let possible_votes = voters.iter().filter(may_agree).count();
    possible_votes > voters.len() / 2
}

/// How long a member waits for another candidate (rule 4).
fn candidate_timeout_ticks(raft: &Raft<MemLog>) -> usize {
    raft.election_timeout() * 3 / 4
}

/// Sends this candidate's vote request again to each voter that has not responded.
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
