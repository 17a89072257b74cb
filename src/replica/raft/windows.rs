//! Limits the appends that a leader has sent to a follower without an acknowledgement.
//!
//! raft-rs counts messages, and allows 512 as etcd does. A follower whose disk stalls needs more to go on applying: one for each
//! write of a client. But a follower that catches up gets a megabyte in each message, so more messages would use too much memory.
//! So the window grows only while the unacknowledged bytes are below a limit.

use std::collections::{BTreeMap, VecDeque};

use raft::{ProgressState, Raft, StateRole, eraftpb as rs};

use super::{log::MemLog, writes::write_bytes};

/// The size of a window, and the step in which it grows.
pub(super) const WINDOW_MESSAGES: usize = 512;

/// The windows by the id of their follower.
#[derive(Default)]
pub(crate) struct Windows(BTreeMap<u64, Window>);

struct Window {
    messages_max: usize,
    unacknowledged: VecDeque<SentAppend>,
    bytes: usize,
}

struct SentAppend {
    last_index: u64,
    bytes: usize,
}

impl Windows {
    pub(crate) fn on_sent(&mut self, message: &rs::Message) {
        let Some(last) = message.entries.last().filter(|_| message.msg_type == rs::MessageType::MsgAppend) else {
            return;
        };
        let new = || Window { messages_max: WINDOW_MESSAGES, unacknowledged: VecDeque::new(), bytes: 0 };
        let window = self.0.entry(message.to).or_insert_with(new);
        let bytes = write_bytes(message.entries.iter().map(|entry| entry.data.len()));
        window.unacknowledged.push_back(SentAppend { last_index: last.index, bytes });
        window.bytes += bytes;
    }

    /// Lets the window of each follower that `is_responsive` grow up to `bytes_max`, and shrinks the others.
    pub(crate) fn adjust(&mut self, raft: &mut Raft<MemLog>, bytes_max: usize, is_responsive: impl Fn(u64) -> bool) {
        let is_leader = raft.state == StateRole::Leader;
        self.0.retain(|id, window| {
            let Some(progress) = raft.prs().get(*id) else { return false };
            let is_streaming = is_leader && progress.state == ProgressState::Replicate;
            window.forget_up_to(if is_streaming { progress.matched } else { u64::MAX });
            let may_grow = is_streaming && window.bytes < bytes_max && is_responsive(*id);
            let needed = if may_grow { progress.ins.count() + WINDOW_MESSAGES / 2 } else { 1 };
            let messages_max = needed.next_multiple_of(WINDOW_MESSAGES);
            if messages_max != window.messages_max {
                let resumes = progress.ins.full() && messages_max > window.messages_max;
                window.messages_max = messages_max;
                raft.adjust_max_inflight_msgs(*id, messages_max);
                if resumes {
                    raft.send_append(*id);
                }
            }
            is_leader
        });
    }
}

impl Window {
    fn forget_up_to(&mut self, index: u64) {
        while let Some(oldest) = self.unacknowledged.front().filter(|oldest| oldest.last_index <= index) {
            self.bytes -= oldest.bytes;
            self.unacknowledged.pop_front();
        }
    }
}
