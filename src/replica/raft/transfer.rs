//! Transfers of the leadership. The leader chooses a successor, and asks it with `MsgTimeoutNow` to start an election.
//! Until the transfer has ended, all proposals wait.

use raft::{
    GetEntriesContext, Raft,
    eraftpb::{self as rs, MessageType},
};

use super::log::MemLog;

#[derive(Default)]
pub(crate) struct Transfer {
    /// The newest term in which a leader has asked another member to take over. 0 if there was none.
    pub term: u64,
    /// See [`super::Control::RankSuccessors`].
    pub ranking: Vec<u64>,
    request: Option<Request>,
}

/// The leader's request that this member takes over.
struct Request {
    message: rs::Message,
    /// Index of the last membership change that had not taken effect when the request arrived, or 0.
    change_index: u64,
    /// At this tick, the leader ends the transfer.
    expiry_tick: u64,
}

impl Transfer {
    /// Records the term of the election that a transfer starts, from `MsgTimeoutNow` or the successor's vote request.
    pub(crate) fn on_message(&mut self, message: &rs::Message) {
        match message.msg_type {
            MessageType::MsgTimeoutNow => self.term = message.term + 1,
            MessageType::MsgRequestVote if message.context == raft::CAMPAIGN_TRANSFER => self.term = message.term,
            _ => {}
        }
    }

    /// Keeps a `MsgTimeoutNow` until all membership changes in the log have taken effect. Before that, raft-rs would drop
    /// it, and writes would wait for a whole election timeout. Or this member would win and then commit its own removal,
    /// which loses the writes that etcd members have forwarded to it.
    pub(crate) fn queue_request(&mut self, message: rs::Message, raft: &Raft<MemLog>, tick: u64) {
        let log = &raft.raft_log;
        let first = log.first_index().max(log.applied + 1);
        let entries = log.entries(first, None, GetEntriesContext::empty(false)).unwrap_or_default();
        let change = entries.iter().rfind(|entry| entry.entry_type != rs::EntryType::EntryNormal);
        let expiry_tick = tick + raft.election_timeout() as u64;
        self.request = Some(Request { message, change_index: change.map_or(0, |entry| entry.index), expiry_tick });
    }

    /// Starts the election that the leader has asked for, if it is due.
    pub(crate) fn campaign_if_due(&mut self, raft: &mut Raft<MemLog>, tick: u64) {
        let request = self.request.take_if(|request| request.change_index <= raft.raft_log.applied);
        if let Some(request) = request.filter(|request| tick < request.expiry_tick) {
            // raft-rs returns errors only for proposals.
            let _ = raft.step(request.message);
        }
    }

    /// Returns the best of the other voters that have this leader's log up to `index`.
    pub(crate) fn best_successor(&self, raft: &Raft<MemLog>, index: u64) -> Option<u64> {
        let voters = raft.prs().conf().voters().ids();
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id && voters.contains(**id));
        let able = others.filter(|(_, progress)| progress.matched >= index);
        let rank = |id| self.ranking.iter().position(|ranked| ranked == id).unwrap_or(usize::MAX);
        let best = able.min_by_key(|(id, progress)| (rank(*id), std::cmp::Reverse(progress.matched)));
        best.map(|(id, _)| *id)
    }
}
