//! Limits the appends that a leader has sent to a follower without an acknowledgement.
//!
//! raft-rs counts messages, and allows 512 as etcd does. A follower whose disk stalls needs more to go on applying: one for each
//! write of a client. But a follower that catches up gets a megabyte in each message, so more messages would use too much memory.
//! So the window grows only while the unacknowledged bytes are below a limit.
//!
//! The knob `unacknowledged_bytes` of a peer bounds its window further. raft-rs then gets room for one append at a time, and none
//! at the limit. So the limit is exceeded by at most one append, and an entry of any size passes. At the limit, the follower gets
//! an empty append at each tick. That carries the commit index, and its answer shows whether a message was lost.

use std::collections::{BTreeMap, VecDeque};

use actd_kit::actor::tuning::UNLIMITED;
use raft::{Progress, ProgressState, Raft, StateRole, eraftpb as rs};

use super::{backlogs::Flow, log::MemLog, writes::write_bytes};

/// The size of a window, and the step in which it grows.
pub(super) const WINDOW_MESSAGES: usize = 512;

/// The keys are the ids of the followers.
#[derive(Default)]
pub(crate) struct Windows {
    windows: BTreeMap<u64, Window>,
    /// The values of the knob, where it is set.
    limits: BTreeMap<u64, usize>,
}

#[derive(Default)]
struct Window {
    follower: u64,
    messages_max: usize,
    unacknowledged: VecDeque<SentAppend>,
    bytes: usize,
    /// The tick of the last call of [`Self::limit`].
    limited_at: u64,
}

struct SentAppend {
    last_index: u64,
    bytes: usize,
}

impl SentAppend {
    fn of(message: &rs::Message) -> Option<Self> {
        let last = message.entries.last().filter(|_| message.msg_type == rs::MessageType::MsgAppend)?;
        Some(Self { last_index: last.index, bytes: write_bytes(message.entries.iter().map(|entry| entry.data.len())) })
    }
}

impl Windows {
    pub(crate) fn set_limits(&mut self, knobs: impl IntoIterator<Item = (u64, u64)>) {
        let limited = knobs.into_iter().filter(|(_, bytes)| *bytes != UNLIMITED);
        self.limits = limited.map(|(id, bytes)| (id, bytes as usize)).collect();
    }

    pub(crate) fn on_sent(&mut self, message: &rs::Message) {
        let Some(sent) = SentAppend::of(message) else { return };
        let new = || Window { follower: message.to, messages_max: WINDOW_MESSAGES, ..Window::default() };
        let window = self.windows.entry(message.to).or_insert_with(new);
        window.bytes += sent.bytes;
        window.unacknowledged.push_back(sent);
    }

    /// Lets the window of each follower that `is_responsive` grow up to `bytes_max`, and shrinks the others.
    pub(crate) fn adjust(
        &mut self,
        raft: &mut Raft<MemLog>,
        bytes_max: usize,
        tick: u64,
        is_responsive: impl Fn(u64) -> bool,
    ) {
        let is_leader = raft.state == StateRole::Leader;
        self.windows.retain(|id, window| {
            let Some(progress) = raft.prs().get(*id) else { return false };
            let is_streaming = is_leader && progress.state == ProgressState::Replicate;
            window.forget_up_to(if is_streaming { progress.matched } else { u64::MAX });
            let may_grow = is_streaming && window.bytes < bytes_max && is_responsive(*id);
            let has_room = may_grow || window.unacknowledged.len() < WINDOW_MESSAGES;
            match self.limits.get(id).filter(|_| is_leader) {
                Some(limit) if is_streaming => window.limit(raft, if has_room { *limit } else { 0 }, tick),
                // Otherwise the answer to a probe would let raft-rs send a whole window.
                Some(_) => window.resize(raft, 0),
                None => window.grow_or_shrink(raft, may_grow),
            }
            is_leader
        });
    }

    /// Returns `None` unless this member leads that one.
    pub(super) fn flow_of(&self, id: u64, raft: &Raft<MemLog>, is_responsive: bool) -> Option<Flow> {
        let progress = raft.prs().get(id).filter(|_| raft.state == StateRole::Leader)?;
        let unacknowledged_bytes = self.windows.get(&id).map_or(0, |window| window.bytes);
        let is_window_full = has_unsent_entries(id, raft) && progress.ins.full();
        Some(Flow {
            matched: progress.matched,
            unacknowledged_bytes,
            takes_entries: is_responsive && progress.state != ProgressState::Snapshot,
            is_window_full,
            is_at_limit: is_window_full && self.limits.get(&id).is_some_and(|limit| unacknowledged_bytes >= *limit),
        })
    }
}

/// False while the follower is probed, or gets a snapshot.
fn has_unsent_entries(id: u64, raft: &Raft<MemLog>) -> bool {
    let progress = raft.prs().get(id);
    progress.is_some_and(|p| p.state == ProgressState::Replicate && p.next_idx <= raft.raft_log.last_index())
}

impl Window {
    fn progress<'a>(&self, raft: &'a mut Raft<MemLog>) -> &'a mut Progress {
        raft.mut_prs().get_mut(self.follower).expect("a window is removed with its follower")
    }

    fn resize(&mut self, raft: &mut Raft<MemLog>, messages_max: usize) {
        if messages_max != std::mem::replace(&mut self.messages_max, messages_max) {
            raft.adjust_max_inflight_msgs(self.follower, messages_max);
        }
    }

    fn grow_or_shrink(&mut self, raft: &mut Raft<MemLog>, may_grow: bool) {
        let in_flight = &self.progress(raft).ins;
        let needed = if may_grow { in_flight.count() + WINDOW_MESSAGES / 2 } else { 1 };
        let messages_max = needed.next_multiple_of(WINDOW_MESSAGES);
        let resumes = may_grow && in_flight.full() && messages_max > self.messages_max;
        self.resize(raft, messages_max);
        if resumes {
            raft.send_append(self.follower);
        }
    }

    /// Sends appends until `bytes_max` bytes are unacknowledged.
    fn limit(&mut self, raft: &mut Raft<MemLog>, bytes_max: usize, tick: u64) {
        let is_new_tick = tick != std::mem::replace(&mut self.limited_at, tick);
        let queued = raft.msgs.iter().filter(|message| message.to == self.follower).filter_map(SentAppend::of);
        let mut room = bytes_max.saturating_sub(self.bytes + queued.map(|append| append.bytes).sum::<usize>());
        if room == 0 && is_new_tick {
            self.send_empty_append(raft);
        }
        // While the window was closed, the follower may have missed a commit index.
        let mut is_append_due = self.messages_max == 0;
        while room > 0 && (is_append_due || has_unsent_entries(self.follower, raft)) {
            is_append_due = false;
            let Some(sent) = self.send_append(raft, room).and_then(|message| SentAppend::of(message)) else { break };
            room = room.saturating_sub(sent.bytes);
        }
        self.make_room(raft, usize::from(room > 0));
    }

    /// Lets raft-rs send so many further appends.
    fn make_room(&mut self, raft: &mut Raft<MemLog>, appends: usize) {
        self.progress(raft).ins.free_to(u64::MAX);
        self.resize(raft, appends);
    }

    /// Sends at least one entry if there is one, and more up to `bytes_max`. Returns the queued message, unless it is a snapshot.
    fn send_append<'a>(&mut self, raft: &'a mut Raft<MemLog>, bytes_max: usize) -> Option<&'a mut rs::Message> {
        self.make_room(raft, 1);
        let position = raft.msgs.len();
        let usual_max = raft.max_msg_size;
        raft.max_msg_size = usual_max.min(bytes_max as u64);
        raft.send_append(self.follower);
        raft.max_msg_size = usual_max;
        raft.msgs.get_mut(position).filter(|message| message.msg_type == rs::MessageType::MsgAppend)
    }

    fn send_empty_append(&mut self, raft: &mut Raft<MemLog>) {
        let Some(message) = self.send_append(raft, 0) else { return };
        message.entries.clear();
        let next_index = message.index + 1;
        self.progress(raft).next_idx = next_index;
    }

    fn forget_up_to(&mut self, index: u64) {
        while let Some(oldest) = self.unacknowledged.front().filter(|oldest| oldest.last_index <= index) {
            self.bytes -= oldest.bytes;
            self.unacknowledged.pop_front();
        }
    }
}
