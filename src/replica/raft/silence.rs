//! Counts how long the other members have not responded to this leader, and how long they have stored nothing. Also counts
//! how long this member has not heard from a leader.
//!
//! The unit is ticks and not time, so a member whose process was suspended does not blame the others for it. A new leader
//! starts at 0, because it does not know how long a member was gone before.

use std::collections::BTreeMap;

use raft::{
    Raft, StateRole,
    eraftpb::{Message, MessageType},
};

use super::log::MemLog;

#[derive(Default)]
pub(crate) struct Silence {
    /// The term to which the numbers belong.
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
    /// The end of the member's log at the last tick.
    matched: u64,
}

impl Silence {
    pub(crate) fn tick(&mut self, raft: &Raft<MemLog>) {
        if raft.state != StateRole::Leader {
            self.leaderless += 1;
            return;
        }
        let is_same_term = std::mem::replace(&mut self.term, raft.term) == raft.term;
        self.members.retain(|id, _| is_same_term && raft.prs().get(*id).is_some());
        for (id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            let ticks = self.members.entry(*id).or_default();
            let is_stalled = progress.matched == ticks.matched && progress.matched < raft.raft_log.committed;
            let stalled = if is_stalled { ticks.stalled + 1 } else { 0 };
            *ticks = Ticks { silent: ticks.silent + 1, stalled, matched: progress.matched };
        }
        let silent = |id| self.members.get(&id).map_or(0, |ticks| ticks.silent);
        let mut silences: Vec<u64> = raft.prs().conf().voters().ids().iter().map(silent).collect();
        silences.sort_unstable();
        // The median is the time within which a quorum has responded.
        self.leaderless = silences.get(silences.len() / 2).copied().unwrap_or(0);
    }

    /// Whether 3.5 election timeouts have passed without a leader. etcd needs 3.5 to 4.3 to notice it. A client must learn of it
    /// soon enough to renew its lease elsewhere, but an outage of three timeouts should end no stream.
    pub(crate) fn has_no_leader_for_long(&self, election_ticks: u64) -> bool {
        self.leaderless > election_ticks * 7 / 2
    }

    /// `term` is that of this member.
    pub(crate) fn on_message(&mut self, message: &Message, term: u64) {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot};
        if matches!(message.msg_type, MsgAppend | MsgHeartbeat | MsgSnapshot) && message.term >= term {
            self.leaderless = 0;
        }
        let is_response =
            matches!(message.msg_type, MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse);
        if is_response
            && message.term == self.term
            && let Some(ticks) = self.members.get_mut(&message.from)
        {
            ticks.silent = 0;
            if message.msg_type == MessageType::MsgAppendResponse && !message.reject && message.index > ticks.matched {
                ticks.stalled = 0;
            }
        }
    }

    /// Returns the numbers of the member `id` in `term`.
    pub(crate) fn ticks_of(&self, id: u64, term: u64) -> Ticks {
        self.members.get(&id).copied().filter(|_| term == self.term).unwrap_or_default()
    }
}
