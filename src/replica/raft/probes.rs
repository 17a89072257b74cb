//! Limits how often a leader repeats an append to a follower that does not answer it.
//!
//! After a lost message, raft-rs probes: it sends one append of up to a megabyte, and waits for the answer. But it repeats this
//! append for each answer to a heartbeat, and each read round causes one. A follower with a stalled or full disk answers only
//! heartbeats, and would be flooded. So the pause between repeats doubles, up to an election timeout. It ends with any answer
//! to an append, and when a message is known to be lost. A repeat has only one entry, which is enough to get an answer.

use std::collections::BTreeMap;

use raft::{
    ProgressState, Raft, StateRole,
    eraftpb::{Message, MessageType},
};

use super::log::MemLog;

/// The pauses by the id of their follower.
#[derive(Default)]
pub(crate) struct Probes(BTreeMap<u64, Pause>);

#[derive(Default)]
struct Pause {
    ticks: u64,
    end_tick: u64,
}

impl Probes {
    /// Passes `message` to `step`. During a pause, this sends no append.
    pub(crate) fn step(
        &mut self,
        message: Message,
        raft: &mut Raft<MemLog>,
        tick: u64,
        step: impl FnOnce(Message, &mut Raft<MemLog>),
    ) {
        let from = message.from;
        if !self.causes_repeat(&message, raft) {
            return step(message, raft);
        }
        let pause = self.0.entry(from).or_default();
        if tick >= pause.end_tick {
            pause.ticks = (2 * pause.ticks).clamp(1, raft.election_timeout() as u64);
            pause.end_tick = tick + pause.ticks;
            let usual_max = std::mem::replace(&mut raft.max_msg_size, 0);
            step(message, raft);
            raft.max_msg_size = usual_max;
            return;
        }
        let set_state = |raft: &mut Raft<MemLog>, state| {
            let progress = raft.mut_prs().get_mut(from).expect("a paused follower has a progress");
            progress.state = state;
            progress.pause();
        };
        // This is the only state in which the answer to a heartbeat causes no append.
        set_state(raft, ProgressState::Snapshot);
        step(message, raft);
        set_state(raft, ProgressState::Probe);
    }

    pub(crate) fn end_pause(&mut self, id: u64) {
        self.0.remove(&id);
    }

    /// Returns whether raft-rs would repeat a probe because of `message`. Also ends the pauses that are obsolete.
    fn causes_repeat(&mut self, message: &Message, raft: &Raft<MemLog>) -> bool {
        if raft.state != StateRole::Leader {
            self.0.clear();
            return false;
        }
        if message.msg_type == MessageType::MsgAppendResponse {
            self.end_pause(message.from);
        }
        let awaits_answer =
            || raft.prs().get(message.from).is_some_and(|p| p.state == ProgressState::Probe && p.paused);
        message.msg_type == MessageType::MsgHeartbeatResponse && message.term == raft.term && awaits_answer()
    }
}
