//! Counts how long the other members have not responded to this leader.
//!
//! The unit is ticks and not time, so a leader whose process was suspended does not blame the others for it. A new leader
//! starts at 0, because it does not know how long a member was gone before.

use std::collections::BTreeMap;

use raft::{
    Raft, StateRole,
    eraftpb::{Message, MessageType},
};

use super::log::MemLog;

#[derive(Default)]
pub struct Silence {
    /// The term to which the numbers belong.
    term: u64,
    ticks: BTreeMap<u64, u64>,
}

impl Silence {
    pub fn tick(&mut self, raft: &Raft<MemLog>) {
        if raft.state != StateRole::Leader {
            return;
        }
        let is_same_term = std::mem::replace(&mut self.term, raft.term) == raft.term;
        self.ticks.retain(|id, _| is_same_term && raft.prs().get(*id).is_some());
        for (id, _) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            *self.ticks.entry(*id).or_default() += 1;
        }
    }

    pub fn on_message(&mut self, message: &Message) {
        let is_response =
            matches!(message.msg_type, MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse);
        if is_response
            && message.term == self.term
            && let Some(ticks) = self.ticks.get_mut(&message.from)
        {
            *ticks = 0;
        }
    }

    /// Returns the ticks in `term` since the last response of the member `id`.
    pub fn ticks_of(&self, id: u64, term: u64) -> u64 {
        self.ticks.get(&id).copied().filter(|_| term == self.term).unwrap_or(0)
    }
}
