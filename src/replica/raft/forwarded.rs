//! A queue for requests that other members have forwarded to this member, and that this member cannot process yet. Also
//! finds the proposals that arrive twice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use actd_kit::{memory::buffer_bytes, sim};
use raft::eraftpb as rs;

/// Maximum number of queued messages. Further messages are dropped, which the raft protocol allows.
const MESSAGES_MAX: usize = 4096;
/// Maximum bytes of queued messages. An empty queue accepts one message of any size.
const BYTES_MAX: usize = 64 << 20;

/// Forwarded proposals or read requests, in order of arrival.
#[derive(Default)]
pub(crate) struct ForwardedRequests {
    queue: VecDeque<ForwardedRequest>,
    bytes: usize,
    entry_count: usize,
}

struct ForwardedRequest {
    message: rs::Message,
    /// Approximate memory use of the message.
    bytes: usize,
    arrival_tick: u64,
}

impl ForwardedRequests {
    /// Returns false if the queue is full and the message was dropped.
    pub(crate) fn push(&mut self, message: rs::Message, bytes: usize, tick: u64) -> bool {
        let has_room = self.queue.is_empty() || self.bytes + bytes <= buffer_bytes(BYTES_MAX);
        if self.queue.len() >= MESSAGES_MAX || !has_room {
            return false;
        }
        self.bytes += bytes;
        self.entry_count += message.entries.len();
        self.queue.push_back(ForwardedRequest { message, bytes, arrival_tick: tick });
        true
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the number of entries in all messages.
    pub(crate) fn entry_count(&self) -> usize {
        self.entry_count
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &rs::Entry> {
        self.queue.iter().flat_map(|forwarded| forwarded.message.entries.iter())
    }

    /// Drops the requests that arrived before `tick`.
    pub(crate) fn drop_before(&mut self, tick: u64) {
        while let Some(oldest) = self.queue.front()
            && oldest.arrival_tick < tick
        {
            self.bytes -= oldest.bytes;
            self.entry_count -= oldest.message.entries.len();
            self.queue.pop_front();
        }
        if self.queue.is_empty() {
            debug_assert_eq!(self.bytes, 0, "only queued requests count as bytes");
            debug_assert_eq!(self.entry_count, 0, "only queued requests count as entries");
        }
    }

    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = rs::Message> + use<> {
        std::mem::take(self).queue.into_iter().map(|forwarded| forwarded.message)
    }
}

/// Finds duplicates among forwarded proposals. Each sender numbers its `MsgPropose` messages, and this leader records
/// the numbers that it has appended in its term.
#[derive(Default)]
pub(crate) struct AppendedNumbers {
    term: u64,
    /// The appended numbers, by the id of the sender's process. A sender is kept for the whole term, because a
    /// duplicate can arrive late.
    senders: BTreeMap<u64, SenderNumbers>,
}

#[derive(Default)]
struct SenderNumbers {
    /// All numbers up to this one count as appended.
    floor: u64,
    /// The appended numbers above `floor`.
    above: BTreeSet<u64>,
}

impl AppendedNumbers {
    /// Records the number of a forwarded proposal. Returns false if the message may have been appended before. To bound
    /// memory, a missing message counts as appended once more than [`MESSAGES_MAX`] later messages of its sender have
    /// arrived. If it still arrives, it is dropped, and its proposals time out.
    pub(crate) fn insert(&mut self, message: &rs::Message) -> bool {
        // The sender stores these values in fields that raft-rs does not use in a proposal (see `proposals`).
        let term = message.log_term;
        let process_id = message.commit;
        let number = message.index;
        // A message is appended only in the term that it names, so the numbers of other terms are no longer needed.
        if term != self.term {
            *self = Self { term, ..Self::default() };
        }
        let sender = self.senders.entry(process_id).or_default();
        let is_new = sender.insert(number);
        sim::plant_bug!(DuplicateAppended, return true);
        // Always accept the number 0. It comes from an older actd, which does not number its messages and never repeats
        // one to the same leader.
        is_new || number == 0
    }
}

impl SenderNumbers {
    /// Returns false if `number` already counts as appended.
    fn insert(&mut self, number: u64) -> bool {
        if number <= self.floor {
            return false;
        }
        let is_new = self.above.insert(number);
        // Keep `above` small: move consecutive numbers into `floor`. Stop at the first missing number, unless too many
        // numbers are stored.
        while let Some(&lowest) = self.above.first() {
            debug_assert!(lowest > self.floor, "only numbers above the floor are stored");
            let follows_gap = lowest > self.floor + 1;
            if follows_gap && self.above.len() <= MESSAGES_MAX {
                break;
            }
            self.above.remove(&lowest);
            self.floor = lowest;
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::raftpb;

    use super::{super::message_bytes, *};

    fn push(queue: &mut ForwardedRequests, tick: u64, data_bytes: usize) -> bool {
        let data = bytes::Bytes::from(vec![0; data_bytes]);
        let entry = raftpb::Entry { data: Some(data.clone()), ..Default::default() };
        let bytes = message_bytes(&raftpb::Message { entries: vec![entry], ..Default::default() });
        let entry = rs::Entry { data, ..Default::default() };
        queue.push(rs::Message { entries: vec![entry].into(), ..Default::default() }, bytes, tick)
    }

    #[test]
    fn each_number_is_appended_once_and_gaps_need_no_memory_in_the_end() {
        let mut numbers = AppendedNumbers::default();
        let mut insert =
            |log_term, commit, index| numbers.insert(&rs::Message { log_term, commit, index, ..Default::default() });
        assert_eq!([1, 3, 1, 3, 2, 2].map(|number| insert(1, 7, number)), [true, true, false, false, true, false]);
        assert!(insert(1, 8, 1), "another process");
        assert!((5..6 + MESSAGES_MAX as u64).all(|number| insert(1, 7, number)));
        assert!(!insert(1, 7, 4) && !insert(1, 7, 5));
        assert!(numbers.senders.values().all(|sender| sender.above.is_empty()));
    }

    #[test]
    fn large_messages_are_limited_by_bytes() {
        let mut queue = ForwardedRequests::default();
        assert!(push(&mut queue, 1, BYTES_MAX), "an empty queue takes a message of any size");
        assert!(!push(&mut queue, 1, 1));
        queue.drop_before(2);
        assert_eq!(queue.bytes, 0);
        let accepted = (0..100).filter(|_| push(&mut queue, 2, 1 << 20)).count();
        assert_eq!(accepted, 63, "64 MiB including the overhead of each message");
        assert_eq!(queue.take_all().count(), 63);
        assert_eq!(queue.bytes, 0);
        assert!(push(&mut queue, 3, 1 << 20));
    }

    #[test]
    fn small_messages_are_limited_by_count() {
        let mut queue = ForwardedRequests::default();
        assert_eq!((0..5_000).filter(|_| push(&mut queue, 1, 1)).count(), MESSAGES_MAX);
    }

    #[test]
    fn only_messages_before_the_given_tick_are_dropped() {
        let mut queue = ForwardedRequests::default();
        for tick in 1..=5 {
            push(&mut queue, tick, tick as usize);
        }
        queue.drop_before(4);
        let remaining: Vec<usize> = queue.take_all().map(|message| message.entries[0].data.len()).collect();
        assert_eq!(remaining, [4, 5]);
    }
}
