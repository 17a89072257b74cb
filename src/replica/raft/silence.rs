//! Counts how long the other members have not responded to this leader, and how long they have stored nothing. Also
//! counts how long this member has not heard from a leader.
//!
//! The unit is ticks and not time. A suspended process does not tick, so its own pause does not count as silence of the
//! other members. A new leader starts at 0, because it does not know how long a member was gone before.

use std::collections::BTreeMap;

use raft::{
    Raft, StateRole,
    eraftpb::{Message, MessageType},
};

use super::log::MemLog;

#[derive(Default)]
pub(crate) struct Silence {
    /// The term in which this member, as the leader, has counted the ticks in `members`.
    term: u64,
    members: BTreeMap<u64, Ticks>,
    /// Ticks since the last message of a leader. A leader counts from its last contact with a quorum.
    leaderless: u64,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Ticks {
    /// Ticks since the member's last response.
    pub silent: u64,
    /// Ticks in which the member has lacked committed entries and has stored none of them.
    pub stalled: u64,
    /// The highest index that the member had acknowledged at the last tick.
    matched: u64,
}

impl Silence {
    pub(crate) fn tick(&mut self, raft: &Raft<MemLog>) {
        if raft.state != StateRole::Leader {
            self.leaderless += 1;
            return;
        }
        if self.term != raft.term {
            self.term = raft.term;
            self.members.clear();
        }
        self.members.retain(|id, _| raft.prs().get(*id).is_some());
        for (id, progress) in raft.prs().iter() {
            if *id == raft.id {
                continue;
            }
            let ticks = self.members.entry(*id).or_default();
            let is_stalled = progress.matched == ticks.matched && progress.matched < raft.raft_log.committed;
            ticks.silent += 1;
            ticks.stalled = if is_stalled { ticks.stalled + 1 } else { 0 };
            ticks.matched = progress.matched;
        }
        self.leaderless = self.ticks_since_quorum(raft);
    }

    /// Returns the smallest number of recent ticks within which a quorum has responded to this leader. That number is
    /// the median of the voters' silent ticks.
    fn ticks_since_quorum(&self, raft: &Raft<MemLog>) -> u64 {
        // This leader is not in `members`, so its own silence is 0.
        let silence_of = |id| self.ticks_of(id, raft.term).silent;
        let voters = raft.prs().conf().voters().ids();
        let mut silences: Vec<u64> = voters.iter().map(silence_of).collect();
        silences.sort_unstable();
        silences.get(silences.len() / 2).copied().unwrap_or(0)
    }

    /// Whether 3.5 election timeouts have passed without a leader. Streams that require a leader then end; etcd ends
    /// them after 3.5 to 4.3 timeouts. The limit is short enough for a client to renew its lease at another member, and
    /// long enough that an outage of three timeouts ends no stream.
    pub(crate) fn has_no_leader_for_long(&self, election_ticks: u64) -> bool {
        self.leaderless > election_ticks * 7 / 2
    }

    /// Resets the silence of the sender, if the message is from a leader or is a response. `term` is this member's
    /// current term.
    pub(crate) fn on_message(&mut self, message: &Message, term: u64) {
        match message.msg_type {
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot if message.term >= term => {
                self.leaderless = 0;
            }
            MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse if message.term == self.term => {
                self.on_response(message);
            }
            _ => {}
        }
    }

    fn on_response(&mut self, response: &Message) {
        let Some(ticks) = self.members.get_mut(&response.from) else { return };
        ticks.silent = 0;
        let is_acknowledgement = response.msg_type == MessageType::MsgAppendResponse && !response.reject;
        if is_acknowledgement && response.index > ticks.matched {
            ticks.stalled = 0;
        }
    }

    /// Returns how long the member `id` has been silent and stalled in `term`. Returns zeros if nothing was counted.
    pub(crate) fn ticks_of(&self, id: u64, term: u64) -> Ticks {
        if term != self.term {
            return Ticks::default();
        }
        self.members.get(&id).copied().unwrap_or_default()
    }
}
