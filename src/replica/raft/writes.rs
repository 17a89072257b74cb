//! Log writes that are not durable yet, and the messages and snapshots that must wait for them.

use std::collections::VecDeque;

use actd_client::pb::raftpb::{self, MessageType};
use actd_kit::sim;

use super::{Append, InstallSnapshot};

/// Returns the approximate memory use of a write whose entries have these sizes.
pub(super) fn write_bytes(entry_sizes: impl Iterator<Item = usize>) -> usize {
    const WRITE_OVERHEAD_BYTES: usize = 256;
    const ENTRY_OVERHEAD_BYTES: usize = 128;
    WRITE_OVERHEAD_BYTES + entry_sizes.map(|bytes| bytes + ENTRY_OVERHEAD_BYTES).sum::<usize>()
}

/// Adds the `new` messages to `waiting`, a list of messages that wait for the same sync. Redundant responses to appends
/// are dropped: for each leader and term, only the highest acknowledgement and the newest rejection stay.
pub(super) fn add_messages(waiting: &mut Vec<raftpb::Message>, new: Vec<raftpb::Message>) {
    // There is nothing to combine, so this saves an allocation.
    if waiting.is_empty() && new.len() <= 1 {
        *waiting = new;
        return;
    }
    for message in new {
        if let Some(position) = find_similar_response(waiting, &message) {
            // An acknowledgement also covers all lower indexes.
            let is_covered = !message.reject() && waiting[position].index() > message.index();
            if is_covered {
                continue;
            }
            waiting.remove(position);
        }
        waiting.push(message);
    }
}

/// If `new` is a response to an append, returns the position of the last waiting response with the same receiver, term
/// and outcome.
fn find_similar_response(waiting: &[raftpb::Message], new: &raftpb::Message) -> Option<usize> {
    if new.r#type() != MessageType::MsgAppResp {
        return None;
    }
    waiting.iter().rposition(|old| {
        old.r#type() == new.r#type() && old.to() == new.to() && old.term() == new.term() && old.reject() == new.reject()
    })
}

/// A log write that is not durable yet.
pub(crate) struct LogWrite {
    /// Number of the batch (`Ready`) with which raft-rs requested this write.
    pub number: u64,
    /// Messages that acknowledge this write to other members. They are sent when the write is durable.
    pub messages: Vec<raftpb::Message>,
    /// A snapshot that the applier must install. This write contains the snapshot's record, so the applier gets the
    /// snapshot only when the write is durable.
    pub install: Option<InstallSnapshot>,
    /// Index of the last entry that this write makes durable. It is lowered if a later write replaces entries. `None`
    /// if the write contains neither entries nor a snapshot.
    last_index: Option<u64>,
    bytes: usize,
    /// Tick at which the disk could start this write. This is the later of two ticks: when the write was queued, and
    /// when the previous write was done.
    start_tick: u64,
}

pub(crate) struct LogWrites {
    /// The oldest write first.
    in_flight: VecDeque<LogWrite>,
    /// The sum of [`write_bytes`] over `in_flight`.
    bytes: usize,
    /// Number of the newest batch (`Ready`) that raft-rs has returned.
    ready_number: u64,
    /// Number of the newest batch (`Ready`) of raft-rs that changed the term or the vote.
    vote_change_number: u64,
    /// Whether the commit index has changed since the last log write. The commit index need not be durable, so it is
    /// usually written only together with other data.
    is_commit_unwritten: bool,
    /// Whether the commit index must be written even if there is nothing else to write. A new snapshot record needs
    /// this: it is valid only if the WAL also contains a commit index that is at least the record's index.
    is_commit_requested: bool,
    /// Last index that the log will have when all writes in flight are done.
    last_index: u64,
    /// Index of the last durable entry: its write is synced, and no write in flight replaces the entry.
    durable_index: u64,
}

impl LogWrites {
    /// `last_index` is the last index of the log at startup.
    pub(crate) fn new(last_index: u64) -> Self {
        Self {
            in_flight: VecDeque::new(),
            bytes: 0,
            ready_number: 0,
            vote_change_number: 0,
            is_commit_unwritten: false,
            is_commit_requested: false,
            last_index,
            durable_index: last_index,
        }
    }

    pub(crate) fn durable_index(&self) -> u64 {
        self.durable_index
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the bytes of the writes in flight that end at or below `index`.
    pub(crate) fn bytes_up_to(&self, index: u64) -> usize {
        let mut bytes = 0;
        for write in &self.in_flight {
            if let Some(last_index) = write.last_index
                && last_index > index
            {
                break;
            }
            bytes += write.bytes;
        }
        bytes
    }

    /// Called for each new batch (`Ready`) of raft-rs. `changes_vote` is true if the batch changes the term or vote.
    pub(crate) fn record_ready(&mut self, number: u64, changes_vote: bool) {
        self.ready_number = number;
        if changes_vote {
            self.vote_change_number = number;
        }
    }

    /// Whether the newest term and vote are not durable yet.
    pub(crate) fn is_vote_in_flight(&self) -> bool {
        // Writes complete in order. So the write of the vote is done when only later writes are left.
        let Some(oldest) = self.in_flight.front() else { return false };
        oldest.number <= self.vote_change_number
    }

    pub(crate) fn mark_commit_unwritten(&mut self) {
        self.is_commit_unwritten = true;
    }

    pub(crate) fn request_commit_write(&mut self) {
        self.is_commit_requested = true;
    }

    /// Returns whether the commit index has changed since the last log write. If true, the caller must write the commit
    /// index now, and the next call returns false.
    pub(crate) fn take_unwritten_commit(&mut self) -> bool {
        std::mem::take(&mut self.is_commit_unwritten)
    }

    /// Returns the number for a log write that contains only the commit index. Returns `None` if no such write is
    /// requested, or if the commit index has not changed since the last log write.
    pub(crate) fn take_requested_commit_write(&mut self) -> Option<u64> {
        let is_requested = std::mem::take(&mut self.is_commit_requested);
        if !is_requested || !self.is_commit_unwritten {
            return None;
        }
        self.is_commit_unwritten = false;
        Some(self.ready_number)
    }

    /// Registers a write that the caller now sends to the WAL.
    pub(crate) fn start(
        &mut self,
        append: &Append,
        messages: Vec<raftpb::Message>,
        install: Option<InstallSnapshot>,
        tick: u64,
    ) {
        self.assert_no_gap(append);
        if install.is_some() {
            // A snapshot replaces all entries.
            self.forget_entries_from(1);
        } else if let Some(first) = append.entries.first() {
            self.forget_entries_from(first.index());
        }

        let last_index = match append.entries.last() {
            Some(last) => Some(last.index()),
            None => install.map(|snapshot| snapshot.index),
        };
        if let Some(last_index) = last_index {
            self.last_index = last_index;
        }

        let bytes = write_bytes(append.entries.iter().map(|entry| entry.data().len()));
        self.bytes += bytes;
        let mut write =
            LogWrite { number: append.number, messages: Vec::new(), install, last_index, bytes, start_tick: tick };
        add_messages(&mut write.messages, messages);
        self.in_flight.push_back(write);
    }

    /// Called when a new write begins at `index`. The write replaces any existing entries from `index` on. So these old
    /// entries must not count as durable, even if they are already synced or their write completes later.
    fn forget_entries_from(&mut self, index: u64) {
        let replaces_entries = index <= self.last_index;
        sim::plant_bug!(DurableByIndexAlone, return);
        if !replaces_entries {
            return;
        }
        let last_kept = index - 1;
        self.durable_index = self.durable_index.min(last_kept);
        for write in &mut self.in_flight {
            if let Some(last_index) = &mut write.last_index {
                *last_index = last_kept.min(*last_index);
            }
        }
    }

    /// Panics if there is a gap between the log and the new write. The WAL writer checks for gaps, too.
    fn assert_no_gap(&self, append: &Append) {
        if let Some(newest) = self.in_flight.back() {
            assert!(
                append.number > newest.number,
                "log write {} follows the newer write {}",
                append.number,
                newest.number
            );
        }
        if let Some(first) = append.entries.first() {
            let previous = match &append.snapshot {
                Some(snapshot) => snapshot.index(),
                None => self.last_index,
            };
            assert!(first.index() <= previous + 1, "gap in the log between {previous} and {}", first.index());
        }
        let follows =
            |pair: &[raftpb::Entry]| pair[1].index() == pair[0].index() + 1 && pair[1].term() >= pair[0].term();
        debug_assert!(append.entries.windows(2).all(follows), "log write {} is out of order", append.number);
    }

    /// Returns the newest write in flight.
    pub(crate) fn newest(&mut self) -> Option<&mut LogWrite> {
        self.in_flight.back_mut()
    }

    /// Removes and returns the oldest write whose number is at most `number`. The caller repeats this until it gets
    /// `None`, because all writes up to `number` are durable.
    pub(crate) fn finish_next(&mut self, number: u64) -> Option<LogWrite> {
        let oldest = self.in_flight.front()?;
        if oldest.number > number {
            return None;
        }
        let write = self.in_flight.pop_front()?;
        self.bytes -= write.bytes;
        if self.in_flight.is_empty() {
            debug_assert_eq!(self.bytes, 0, "only writes in flight are counted");
        }
        if let Some(last_index) = write.last_index {
            self.durable_index = last_index;
        }
        Some(write)
    }

    /// Restarts the timeout for a stuck disk. Called when the disk has completed a write and starts the next one.
    pub(crate) fn restart_timeout(&mut self, tick: u64) {
        if let Some(next) = self.in_flight.front_mut() {
            next.start_tick = tick;
        }
    }

    /// Whether the oldest write in flight has taken at least `timeout_ticks`.
    pub(crate) fn is_disk_stuck(&self, tick: u64, timeout_ticks: u64) -> bool {
        let Some(oldest) = self.in_flight.front() else { return false };
        tick - oldest.start_tick >= timeout_ticks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a log write that contains entries with these indexes.
    fn append(number: u64, indexes: std::ops::RangeInclusive<u64>) -> Append {
        let entry = |index| raftpb::Entry { index: Some(index), term: Some(1), ..Default::default() };
        Append { number, snapshot: None, entries: indexes.map(entry).collect(), hard_state: None, must_sync: true }
    }

    #[test]
    fn entries_are_not_durable_while_another_write_replaces_them() {
        let mut writes = LogWrites::new(4);
        let mut durable_after = |number, indexes: Option<_>| {
            match indexes {
                Some(indexes) => writes.start(&append(number, indexes), Vec::new(), None, 0),
                None => assert!(writes.finish_next(number).is_some() && writes.finish_next(number).is_none()),
            }
            writes.durable_index()
        };
        assert_eq!([durable_after(1, Some(5..=8)), durable_after(1, None)], [4, 8]);
        assert_eq!([durable_after(2, Some(9..=9)), durable_after(4, Some(7..=7))], [8, 6]);
        assert_eq!(durable_after(5, Some(7..=9)), 6);
        assert_eq!([durable_after(3, None), durable_after(4, None), durable_after(5, None)], [6, 6, 9]);
        assert_eq!(writes.bytes(), 0);
    }

    #[test]
    fn only_the_highest_acknowledgement_of_a_term_waits() {
        let message = |kind: MessageType, term, index, reject| raftpb::Message {
            r#type: Some(kind.into()),
            term: Some(term),
            index: Some(index),
            reject: Some(reject),
            ..Default::default()
        };
        let ack = |term, index| message(MessageType::MsgAppResp, term, index, false);
        let rejection = |index| message(MessageType::MsgAppResp, 2, index, true);
        let vote = || message(MessageType::MsgVoteResp, 2, 0, false);
        let mut waiting = vec![ack(1, 5), vote()];
        add_messages(
            &mut waiting,
            vec![ack(1, 6), ack(2, 4), rejection(9), vote(), ack(2, 7), rejection(8), ack(2, 5)],
        );
        assert_eq!(waiting, [vote(), ack(1, 6), vote(), ack(2, 7), rejection(8)]);
    }

    #[test]
    #[should_panic(expected = "gap in the log between 8 and 10")]
    fn gap_between_writes_panics() {
        let mut writes = LogWrites::new(4);
        writes.start(&append(1, 5..=8), Vec::new(), None, 0);
        writes.start(&append(2, 10..=10), Vec::new(), None, 0);
    }

    #[test]
    fn vote_is_in_flight_until_its_write_is_durable() {
        let mut writes = LogWrites::new(0);
        writes.start(&append(1, 1..=1), Vec::new(), None, 0);
        assert!(!writes.is_vote_in_flight());
        for number in 2..=3 {
            writes.record_ready(number, number == 2);
            writes.start(&append(number, number..=number), Vec::new(), None, 0);
        }
        assert!(writes.is_vote_in_flight());
        writes.finish_next(1).unwrap();
        assert!(writes.is_vote_in_flight());
        writes.finish_next(2).unwrap();
        assert!(!writes.is_vote_in_flight());
    }

    #[test]
    fn commit_index_alone_is_written_only_if_requested_and_changed() {
        let mut writes = LogWrites::new(0);
        writes.record_ready(5, false);
        writes.mark_commit_unwritten();
        assert_eq!(writes.take_requested_commit_write(), None);
        writes.request_commit_write();
        assert_eq!(writes.take_requested_commit_write(), Some(5));
        writes.request_commit_write();
        assert_eq!(writes.take_requested_commit_write(), None, "it has not changed since");
    }

    #[test]
    fn disk_is_stuck_when_the_oldest_write_takes_too_long() {
        let mut writes = LogWrites::new(0);
        assert!(!writes.is_disk_stuck(100, 20));
        writes.start(&append(1, 1..=1), Vec::new(), None, 100);
        writes.start(&append(2, 2..=2), Vec::new(), None, 100);
        assert!(!writes.is_disk_stuck(119, 20));
        assert!(writes.is_disk_stuck(120, 20));
        writes.finish_next(1).unwrap();
        writes.restart_timeout(115);
        assert!(!writes.is_disk_stuck(134, 20), "the second write started when the first was done");
        assert!(writes.is_disk_stuck(135, 20));
    }
}
