//! The queue of committed entries for the applier. Entries wait in this queue while the applier's mailbox is full. A
//! membership change blocks all later entries until raft uses the new membership. A snapshot blocks all later entries
//! until the applier has installed the snapshot.

use std::collections::VecDeque;

use actd_client::pb::raftpb;
use actd_kit::sim;
use actd_store::request::Error;

use super::{Answer, CommittedEntry};

/// Maximum number of messages that wait to be sent to other members. Further messages are dropped, which the raft
/// protocol allows.
pub(crate) const UNSENT_MESSAGES_MAX: usize = 4096;

pub(crate) struct DispatchQueue {
    /// Committed entries that were not sent to the applier yet.
    queue: VecDeque<CommittedEntry>,
    queue_bytes: usize,
    /// Index of the last entry that was sent to the applier, or of a newer snapshot. The next entry must directly
    /// follow this index.
    dispatched_index: u64,
    /// Index of the membership change that was sent to the applier and has not taken effect in raft yet.
    pending_conf_change: Option<u64>,
    /// Messages of this follower that wait until the current membership change has taken effect.
    delayed_messages: Vec<raftpb::Message>,
    /// Index of the newest snapshot from a leader. The snapshot includes all membership changes up to this index.
    snapshot_index: u64,
    /// Whether the applier is still installing the newest snapshot.
    is_installing: bool,
    /// The last tick at which the applier made progress or had nothing to do.
    progress_tick: u64,
    /// The applied index at `progress_tick`.
    applied_index: u64,
}

impl DispatchQueue {
    /// `applied` is the index of the last entry whose effects the store contains at startup.
    pub(crate) fn new(applied: u64) -> Self {
        Self {
            queue: VecDeque::new(),
            queue_bytes: 0,
            dispatched_index: applied,
            pending_conf_change: None,
            delayed_messages: Vec::new(),
            snapshot_index: 0,
            is_installing: false,
            progress_tick: 0,
            applied_index: applied,
        }
    }

    /// Approximate memory use of the queued entries.
    pub(crate) fn queue_bytes(&self) -> usize {
        self.queue_bytes
    }

    pub(crate) fn is_installing(&self) -> bool {
        self.is_installing
    }

    /// Records the tick of the applier's last progress, for [`Self::is_applier_stuck`]. An idle applier counts as
    /// making progress.
    pub(crate) fn record_applied(&mut self, applied: u64, tick: u64) {
        let is_applier_idle = applied >= self.dispatched_index && self.queue.is_empty();
        if applied > self.applied_index || is_applier_idle {
            self.progress_tick = tick;
            self.applied_index = applied;
        }
    }

    /// Whether entries have waited for `timeout_ticks`, and the applier has completed none of them.
    pub(crate) fn is_applier_stuck(&self, tick: u64, timeout_ticks: u64) -> bool {
        tick - self.progress_tick >= timeout_ticks
    }

    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot_index
    }

    /// Whether there are queued entries that can be sent to the applier as soon as its mailbox has room.
    pub(crate) fn is_ready(&self) -> bool {
        !self.queue.is_empty() && self.pending_conf_change.is_none() && !self.is_installing
    }

    /// Whether a committed membership change has not taken effect yet.
    pub(crate) fn has_conf_change(&self) -> bool {
        self.pending_conf_change.is_some() || self.queue.iter().any(|entry| entry.is_conf_change)
    }

    pub(crate) fn queue(&mut self, entry: CommittedEntry) {
        self.queue_bytes += entry.bytes();
        self.queue.push_back(entry);
    }

    /// Moves about `room` bytes of queued entries to `output`. Stops after a membership change. Returns the index up to
    /// which raft may treat the entries as applied.
    pub(crate) fn dispatch(&mut self, room: usize, output: &mut Vec<CommittedEntry>) -> Option<u64> {
        let mut applied = None;
        let mut bytes = 0;
        while bytes < room
            && self.is_ready()
            && let Some(entry) = self.queue.pop_front()
        {
            // The applier checks for gaps, too.
            assert_eq!(entry.index, self.dispatched_index + 1, "gap in the committed log");
            self.dispatched_index = entry.index;
            bytes += entry.bytes();
            self.queue_bytes -= entry.bytes();
            if entry.is_conf_change {
                // A pending change makes `is_ready` false, which ends the loop. The change counts as applied only when
                // it has taken effect.
                self.pending_conf_change = Some(entry.index);
            } else {
                applied = Some(entry.index);
            }
            output.push(entry);
        }
        if self.queue.is_empty() {
            debug_assert_eq!(self.queue_bytes, 0, "only queued entries are counted");
        }
        applied
    }

    /// Called when the applier has recorded or rejected the membership change at `index`. Entries after the change may
    /// now be sent to the applier.
    pub(crate) fn finish_conf_change(&mut self, index: u64) {
        if self.pending_conf_change == Some(index) {
            self.pending_conf_change = None;
        } else {
            // A snapshot has arrived while the applier was recording the change.
            assert!(index <= self.snapshot_index, "the applier recorded an unknown membership change at {index}");
        }
    }

    /// Moves messages to `output`. A follower keeps its messages while a membership change waits to take effect,
    /// because it must not acknowledge entries during this time.
    pub(crate) fn send(&mut self, messages: Vec<raftpb::Message>, is_leader: bool, output: &mut Vec<raftpb::Message>) {
        if self.pending_conf_change.is_some() && !is_leader {
            self.delayed_messages.extend(messages);
            self.delayed_messages.truncate(UNSENT_MESSAGES_MAX);
        } else {
            output.extend(messages);
        }
    }

    pub(crate) fn send_delayed(&mut self, output: &mut Vec<raftpb::Message>) {
        output.append(&mut self.delayed_messages);
    }

    /// Called when a leader's snapshot at `index` replaces the log. The snapshot also replaces all queued entries.
    pub(crate) fn start_install(&mut self, index: u64, answers: &mut Vec<Answer>) {
        if !self.queue.is_empty() {
            sim::count_branch("a snapshot covers entries that wait for the applier");
        }
        self.pending_conf_change = None;
        self.dispatched_index = index;
        self.snapshot_index = index;
        self.is_installing = true;
        sim::plant_bug!(EntriesAppliedTwice, return);
        // The snapshot contains the effects of the queued entries, but not the results for the callers that proposed
        // them. So these callers get a timeout error.
        for entry in self.queue.drain(..) {
            if let Some(ticket) = entry.ticket {
                answers.push((ticket.reply, Err(Error::Timeout)));
            }
        }
        self.queue_bytes = 0;
    }

    pub(crate) fn finish_install(&mut self, index: u64) {
        assert_eq!(index, self.snapshot_index, "the applier installed another snapshot");
        self.is_installing = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, is_conf_change: bool) -> CommittedEntry {
        CommittedEntry { index, term: 1, is_conf_change, data: bytes::Bytes::new(), ticket: None }
    }

    /// Creates a queue that contains entries with these indexes. The entry at `conf_change_index` is a membership
    /// change. If that index is 0, there is none.
    fn queue_with(indexes: std::ops::RangeInclusive<u64>, conf_change_index: u64) -> DispatchQueue {
        let mut dispatch = DispatchQueue::new(indexes.start() - 1);
        indexes.for_each(|index| dispatch.queue(entry(index, index == conf_change_index)));
        dispatch
    }

    fn dispatch_indexes(dispatch: &mut DispatchQueue, room: usize) -> (Vec<u64>, Option<u64>) {
        let mut output = Vec::new();
        let applied = dispatch.dispatch(room, &mut output);
        (output.iter().map(|entry| entry.index).collect(), applied)
    }

    #[test]
    fn membership_change_blocks_later_entries_and_messages() {
        let mut dispatch = queue_with(5..=9, 7);
        assert!(dispatch.has_conf_change(), "the change is queued");
        assert_eq!(dispatch_indexes(&mut dispatch, usize::MAX), (vec![5, 6, 7], Some(6)));
        assert!(!dispatch.is_ready() && dispatch.has_conf_change());
        let mut sent = Vec::new();
        dispatch.send(vec![Default::default()], false, &mut sent);
        assert!(sent.is_empty(), "a follower delays its messages");
        dispatch.send(vec![Default::default(); 2], true, &mut sent);
        assert_eq!(sent.len(), 2, "a leader sends its messages at once");
        dispatch.finish_conf_change(7);
        assert!(!dispatch.has_conf_change());
        dispatch.send_delayed(&mut sent);
        assert_eq!(sent.len(), 3);
        assert_eq!(dispatch_indexes(&mut dispatch, usize::MAX), (vec![8, 9], Some(9)));
        assert_eq!(dispatch.queue_bytes(), 0);
    }

    #[test]
    fn last_dispatched_entry_may_exceed_the_free_space() {
        let mut dispatch = queue_with(1..=3, 0);
        assert_eq!(dispatch_indexes(&mut dispatch, 0), (vec![], None));
        assert_eq!(dispatch_indexes(&mut dispatch, 1), (vec![1], Some(1)));
        assert_eq!(dispatch_indexes(&mut dispatch, size_of::<CommittedEntry>() + 1), (vec![2, 3], Some(3)));
    }

    #[test]
    fn snapshot_replaces_queued_entries_and_blocks_later_ones() {
        let mut dispatch = queue_with(5..=9, 5);
        dispatch_indexes(&mut dispatch, 1);
        dispatch.start_install(20, &mut Vec::new());
        assert_eq!(dispatch.queue_bytes(), 0);
        dispatch.finish_conf_change(5);
        dispatch.queue(entry(21, false));
        assert_eq!(dispatch_indexes(&mut dispatch, usize::MAX), (vec![], None));
        dispatch.finish_install(20);
        assert_eq!(dispatch_indexes(&mut dispatch, usize::MAX), (vec![21], Some(21)));
    }

    #[test]
    #[should_panic(expected = "gap in the committed log")]
    fn gap_between_entries_panics() {
        let mut dispatch = queue_with(5..=6, 0);
        dispatch.dispatched_index = 3;
        dispatch_indexes(&mut dispatch, usize::MAX);
    }
}
