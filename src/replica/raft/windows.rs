//! Limits the appends that a leader has sent to a follower without an acknowledgement. This limit is the follower's
//! *window*, as in TCP.
//!
//! raft-rs counts messages, and allows 512 as etcd does. A follower with a stalled disk still applies entries, but
//! acknowledges none. Each write of a client may take another message, so 512 soon run out. But a follower that catches
//! up gets a megabyte in each message, so more messages would use too much memory. So the window grows only while the
//! unacknowledged bytes are below a limit.
//!
//! The knob `unacknowledged_bytes` of a peer bounds its window further. While the knob is set, raft-rs may send one
//! append at a time, and none once the limit is reached. So the limit is exceeded by at most one append, and an entry
//! of any size passes. At the limit, the follower gets an empty append at each tick. The empty append carries the
//! commit index, and the follower's answer shows whether a message was lost.

use std::collections::{BTreeMap, VecDeque};

use actd_kit::actor::tuning::UNLIMITED;
use raft::{Progress, ProgressState, Raft, StateRole, eraftpb as rs};

use super::{backlogs::Flow, log::MemLog, writes::write_bytes};

/// The default number of unacknowledged appends per follower (its window). A window also grows in steps of this size.
pub(super) const WINDOW_MESSAGES: usize = 512;

/// The windows of all followers. Both maps use the id of the follower as the key.
#[derive(Default)]
pub(crate) struct Windows {
    windows: BTreeMap<u64, Window>,
    /// The value of the knob `unacknowledged_bytes`, for each follower that has a limit.
    limits: BTreeMap<u64, usize>,
}

#[derive(Default)]
struct Window {
    follower: u64,
    /// The number of appends in flight that raft-rs currently allows.
    messages_max: usize,
    unacknowledged: VecDeque<SentAppend>,
    /// The sum of the bytes in `unacknowledged`.
    bytes: usize,
    /// The tick of the last call of [`Self::send_up_to`].
    last_send_tick: u64,
}

struct SentAppend {
    last_index: u64,
    bytes: usize,
}

impl SentAppend {
    /// Returns `None` unless the message is an append with entries.
    fn of(message: &rs::Message) -> Option<Self> {
        if message.msg_type != rs::MessageType::MsgAppend {
            return None;
        }
        let last_index = message.entries.last()?.index;
        let bytes = write_bytes(message.entries.iter().map(|entry| entry.data.len()));
        Some(Self { last_index, bytes })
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

    /// Resizes the window of each follower. A window may grow while its follower `is_responsive` and fewer than
    /// `bytes_max` bytes are unacknowledged. Otherwise it returns to the default size.
    pub(crate) fn adjust(
        &mut self,
        raft: &mut Raft<MemLog>,
        bytes_max: usize,
        tick: u64,
        is_responsive: impl Fn(u64) -> bool,
    ) {
        let is_leader = raft.state == StateRole::Leader;
        self.windows.retain(|id, window| {
            // A removed member has no progress.
            let Some(progress) = raft.prs().get(*id) else { return false };
            if !is_leader {
                // raft-rs keeps the size of a window across terms, so restore it before the window is dropped.
                window.resize(raft, WINDOW_MESSAGES);
                return false;
            }

            let is_streaming = progress.state == ProgressState::Replicate;
            if is_streaming {
                window.forget_up_to(progress.matched);
            } else {
                // The follower is being probed or gets a snapshot. raft-rs has then forgotten the appends in flight, so
                // forget them here, too.
                window.forget_up_to(u64::MAX);
            }

            let may_grow = is_streaming && window.bytes < bytes_max && is_responsive(*id);
            match self.limits.get(id) {
                None => window.grow_or_shrink(raft, may_grow),
                Some(limit) if is_streaming => {
                    // While the knob `unacknowledged_bytes` is set, `make_room` resets raft-rs's count of the appends
                    // in flight. So limit their number here.
                    let has_room = may_grow || window.unacknowledged.len() < WINDOW_MESSAGES;
                    let allowed_bytes = if has_room { *limit } else { 0 };
                    window.send_up_to(raft, allowed_bytes, tick);
                }
                // Allow no appends in flight yet. Otherwise the answer to a probe would let raft-rs send a whole window
                // at once, and exceed the byte limit.
                Some(_) => window.resize(raft, 0),
            }
            true
        });
    }

    /// Returns the state of the replication to the follower `id`. Returns `None` unless this member is the leader and
    /// `id` is a member.
    pub(super) fn flow_of(&self, id: u64, raft: &Raft<MemLog>, is_responsive: bool) -> Option<Flow> {
        if raft.state != StateRole::Leader {
            return None;
        }
        let progress = raft.prs().get(id)?;
        let unacknowledged_bytes = match self.windows.get(&id) {
            Some(window) => window.bytes,
            None => 0,
        };
        let is_window_full = has_unsent_entries(id, raft) && progress.ins.full();
        let has_reached_limit = self.limits.get(&id).is_some_and(|limit| unacknowledged_bytes >= *limit);
        Some(Flow {
            matched: progress.matched,
            unacknowledged_bytes,
            takes_entries: is_responsive && progress.state != ProgressState::Snapshot,
            is_window_full,
            is_at_limit: is_window_full && has_reached_limit,
        })
    }
}

/// Whether the log has entries that were not sent to the follower `id` yet. Always false while the follower is being
/// probed, or gets a snapshot.
fn has_unsent_entries(id: u64, raft: &Raft<MemLog>) -> bool {
    let Some(progress) = raft.prs().get(id) else { return false };
    progress.state == ProgressState::Replicate && progress.next_idx <= raft.raft_log.last_index()
}

impl Window {
    fn progress<'a>(&self, raft: &'a mut Raft<MemLog>) -> &'a mut Progress {
        raft.mut_prs().get_mut(self.follower).expect("a window is removed with its follower")
    }

    fn resize(&mut self, raft: &mut Raft<MemLog>, messages_max: usize) {
        if messages_max != self.messages_max {
            self.messages_max = messages_max;
            raft.adjust_max_inflight_msgs(self.follower, messages_max);
        }
    }

    fn grow_or_shrink(&mut self, raft: &mut Raft<MemLog>, may_grow: bool) {
        if !may_grow {
            self.resize(raft, WINDOW_MESSAGES);
            return;
        }
        let in_flight = &self.progress(raft).ins;
        let was_full = in_flight.full();
        // Keep at least half a step free, so that the window grows before it is full.
        let messages_needed = in_flight.count() + WINDOW_MESSAGES / 2;
        let messages_max = messages_needed.next_multiple_of(WINDOW_MESSAGES);
        let grows = messages_max > self.messages_max;
        self.resize(raft, messages_max);
        // Send the waiting entries now, because raft-rs does not send them by itself when a window grows.
        if was_full && grows {
            raft.send_append(self.follower);
        }
    }

    /// Sends appends until `bytes_max` bytes are unacknowledged.
    fn send_up_to(&mut self, raft: &mut Raft<MemLog>, bytes_max: usize, tick: u64) {
        let is_new_tick = tick != self.last_send_tick;
        self.last_send_tick = tick;
        let used_bytes = self.bytes + self.queued_bytes(raft);
        let mut free_bytes = bytes_max.saturating_sub(used_bytes);
        if free_bytes == 0 && is_new_tick {
            self.send_empty_append(raft);
        }

        // While the window had the size 0, the follower may have missed a commit index. Then send one append, even if
        // there are no new entries.
        let mut is_commit_due = self.messages_max == 0;
        while free_bytes > 0 && (is_commit_due || has_unsent_entries(self.follower, raft)) {
            is_commit_due = false;
            let Some(message) = self.send_append(raft, free_bytes) else { break };
            let Some(sent) = SentAppend::of(message) else { break };
            free_bytes = free_bytes.saturating_sub(sent.bytes);
        }

        // Below the limit, raft-rs may send the next proposal at once.
        let further_appends = if free_bytes > 0 { 1 } else { 0 };
        self.make_room(raft, further_appends);
    }

    /// Returns the bytes of the appends that are still queued in raft-rs. [`Windows::on_sent`] has not counted them
    /// yet.
    fn queued_bytes(&self, raft: &Raft<MemLog>) -> usize {
        let messages = raft.msgs.iter().filter(|message| message.to == self.follower);
        messages.filter_map(SentAppend::of).map(|append| append.bytes).sum()
    }

    /// Lets raft-rs send exactly `appends` further appends. raft-rs counts the appends in flight against the window, so
    /// this first resets that count.
    fn make_room(&mut self, raft: &mut Raft<MemLog>, appends: usize) {
        self.progress(raft).ins.free_to(u64::MAX);
        self.resize(raft, appends);
    }

    /// Sends one append with up to `bytes_max` bytes of entries. The first unsent entry is included even if it is
    /// larger. Returns the queued message, unless it is a snapshot.
    fn send_append<'a>(&mut self, raft: &'a mut Raft<MemLog>, bytes_max: usize) -> Option<&'a mut rs::Message> {
        self.make_room(raft, 1);
        let position = raft.msgs.len();
        let usual_max = raft.max_msg_size;
        raft.max_msg_size = usual_max.min(bytes_max as u64);
        raft.send_append(self.follower);
        raft.max_msg_size = usual_max;

        let message = raft.msgs.get_mut(position)?;
        if message.msg_type != rs::MessageType::MsgAppend {
            return None;
        }
        Some(message)
    }

    fn send_empty_append(&mut self, raft: &mut Raft<MemLog>) {
        // raft-rs cannot send an empty append while entries are unsent: it always includes one. Remove that entry from
        // the message, and mark it as unsent again.
        let Some(message) = self.send_append(raft, 0) else { return };
        message.entries.clear();
        let next_index = message.index + 1;
        self.progress(raft).next_idx = next_index;
    }

    fn forget_up_to(&mut self, index: u64) {
        while let Some(oldest) = self.unacknowledged.front()
            && oldest.last_index <= index
        {
            self.bytes -= oldest.bytes;
            self.unacknowledged.pop_front();
        }
        if self.unacknowledged.is_empty() {
            debug_assert_eq!(self.bytes, 0, "only unacknowledged appends count as bytes");
        }
    }
}
