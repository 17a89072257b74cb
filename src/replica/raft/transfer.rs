//! Transfers of the leadership. The leader chooses a successor, and asks it with `MsgTimeoutNow` to start an election.
//! Until the transfer has ended, all proposals wait.

use std::cmp::Reverse;

use raft::{
    GetEntriesContext, Raft,
    eraftpb::{self as rs, MessageType},
};

use super::log::MemLog;

#[derive(Default)]
pub(crate) struct Transfer {
    /// The newest term whose election was started by a transfer of the leadership, or 0 if there was none.
    pub term: u64,
    /// The ids of the other voters, the best successor first. Set by [`super::Control::RankSuccessors`].
    pub ranking: Vec<u64>,
    request: Option<Request>,
}

/// The leader's request that this member takes over.
struct Request {
    message: rs::Message,
    /// Index of the last membership change that had not taken effect when the request arrived, or 0.
    change_index: u64,
    /// At this tick, the leader aborts the transfer, so the request is no longer valid.
    expiry_tick: u64,
}

impl Transfer {
    /// Records the term of the election that a transfer has started, if `message` is the successor's vote request.
    pub(crate) fn on_message(&mut self, message: &rs::Message) {
        if message.msg_type == MessageType::MsgRequestVote && message.context == raft::CAMPAIGN_TRANSFER {
            self.term = message.term;
        }
    }

    /// Keeps a `MsgTimeoutNow` until all membership changes in the log have taken effect. Handling the request earlier
    /// has two risks. raft-rs could drop it, so that writes wait for a whole election timeout. Or this member could win
    /// and then commit its own removal, which loses the writes that etcd members have forwarded to it.
    pub(crate) fn queue_request(&mut self, message: rs::Message, raft: &Raft<MemLog>, tick: u64) {
        let log = &raft.raft_log;
        let first_unapplied = log.first_index().max(log.applied + 1);
        let unapplied = log.entries(first_unapplied, None, GetEntriesContext::empty(false)).unwrap_or_default();
        let last_change = unapplied.iter().rfind(|entry| entry.entry_type != rs::EntryType::EntryNormal);
        let change_index = last_change.map_or(0, |entry| entry.index);
        let expiry_tick = tick + raft.election_timeout() as u64;
        self.request = Some(Request { message, change_index, expiry_tick });
    }

    /// Starts the election that the leader has asked for with `MsgTimeoutNow`, once the membership changes that were in
    /// the log at that time are applied.
    pub(crate) fn campaign_if_due(&mut self, raft: &mut Raft<MemLog>, tick: u64) {
        let is_due = |request: &mut Request| request.change_index <= raft.raft_log.applied;
        let Some(request) = self.request.take_if(is_due) else { return };
        // Drop an expired request. The leader has aborted the transfer and accepts writes again, which an election
        // would interrupt.
        if tick >= request.expiry_tick {
            return;
        }
        let next_term = request.message.term + 1;
        let is_outdated = raft.term >= next_term;
        // raft-rs returns errors only for proposals.
        let _ = raft.step(request.message);
        // Record the term only if the request has really started an election. After any other election, the old leader
        // may still renew leases, and revocations must wait for it.
        if !is_outdated && raft.term == next_term {
            self.term = next_term;
        }
    }

    /// Returns the best of the other voters that have this leader's log up to `index`.
    pub(crate) fn best_successor(&self, raft: &Raft<MemLog>, index: u64) -> Option<u64> {
        let voters = raft.prs().conf().voters().ids();
        let able = raft.prs().iter().filter(|&(&id, progress)| {
            let is_other_voter = id != raft.id && voters.contains(id);
            is_other_voter && progress.matched >= index
        });
        // Prefer the voter that comes first in `ranking`. Among voters that are not in `ranking`, prefer the longest
        // log.
        let (best, _) = able.min_by_key(|&(&id, progress)| (self.rank_of(id), Reverse(progress.matched)))?;
        Some(*best)
    }

    /// A lower rank is better. Members that are not in the ranking come last.
    fn rank_of(&self, id: u64) -> usize {
        self.ranking.iter().position(|ranked| *ranked == id).unwrap_or(usize::MAX)
    }
}
