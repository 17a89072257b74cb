//! Limits how often a leader repeats an append to a follower that does not answer it.
//!
//! After a lost message, raft-rs probes: it sends one append of up to a megabyte, and waits for the answer. But it
//! repeats this append for each answer to a heartbeat, and each round of linearizable reads causes a heartbeat. A
//! follower with a stalled or full disk answers only heartbeats, and would be flooded. So the pause between repeats
//! doubles, up to an election timeout. The pause ends with any answer to an append, and when a message is known to be
//! lost. A repeat has only one entry, which is enough to get an answer.

use std::collections::BTreeMap;

use raft::{
    ProgressState, Raft, StateRole,
    eraftpb::{Message, MessageType},
};

use super::log::MemLog;

#[derive(Default)]
pub(crate) struct Probes {
    /// The current pause between repeats of an unanswered append, by the id of the follower.
    pauses: BTreeMap<u64, Pause>,
}

#[derive(Default)]
struct Pause {
    ticks: u64,
    end_tick: u64,
}

impl Probes {
    /// Passes `message` to raft-rs by calling `step`. If the message would make raft-rs repeat an unanswered append (a
    /// probe), suppresses the repeat during the follower's pause, and otherwise limits it to one entry.
    pub(crate) fn step(
        &mut self,
        message: Message,
        raft: &mut Raft<MemLog>,
        tick: u64,
        step: impl FnOnce(Message, &mut Raft<MemLog>),
    ) {
        let follower = message.from;
        if raft.state != StateRole::Leader {
            self.pauses.clear();
            return step(message, raft);
        }
        if message.msg_type == MessageType::MsgAppendResponse {
            self.end_pause(follower);
        }
        if !causes_repeat(&message, raft) {
            return step(message, raft);
        }

        let pause = self.pauses.entry(follower).or_default();
        if tick < pause.end_tick {
            // raft-rs must still get the answer to the heartbeat, because read rounds and the check of the quorum count
            // it. So put the follower into the state `Snapshot` for this one step: only in that state does the answer
            // cause no append.
            pause_in_state(raft, follower, ProgressState::Snapshot);
            step(message, raft);
            pause_in_state(raft, follower, ProgressState::Probe);
            return;
        }

        pause.ticks = (2 * pause.ticks).clamp(1, raft.election_timeout() as u64);
        pause.end_tick = tick + pause.ticks;
        // With a size limit of 0, raft-rs sends one entry.
        let usual_max = raft.max_msg_size;
        raft.max_msg_size = 0;
        step(message, raft);
        raft.max_msg_size = usual_max;
    }

    pub(crate) fn end_pause(&mut self, id: u64) {
        self.pauses.remove(&id);
    }
}

/// Returns whether this leader would repeat a probe because of `message`.
fn causes_repeat(message: &Message, raft: &Raft<MemLog>) -> bool {
    if message.msg_type != MessageType::MsgHeartbeatResponse || message.term != raft.term {
        return false;
    }
    let Some(progress) = raft.prs().get(message.from) else { return false };
    // raft-rs sets `paused` while a probe is unanswered.
    progress.state == ProgressState::Probe && progress.paused
}

fn pause_in_state(raft: &mut Raft<MemLog>, follower: u64, state: ProgressState) {
    let progress = raft.mut_prs().get_mut(follower).expect("a paused follower has a progress");
    progress.state = state;
    progress.pause();
}
