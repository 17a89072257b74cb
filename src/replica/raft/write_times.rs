//! Measures how long entries wait for this member's disk and for other members.

use std::{collections::VecDeque, time::Instant};

use actd_store::request::{ReplySender, stages::Stage};

/// The times of log writes whose entries are not committed yet.
#[derive(Debug, Default)]
pub(crate) struct WriteTimes {
    /// The oldest write first.
    writes: VecDeque<WriteTime>,
}

#[derive(Debug)]
struct WriteTime {
    /// Number of the batch (`Ready`) with which raft-rs requested this write.
    number: u64,
    first_index: u64,
    last_index: u64,
    appended_at: Instant,
    persisted_at: Option<Instant>,
}

impl WriteTimes {
    /// Called just before raft passes a write with the entries from `first_index` to `last_index` to the WAL writer.
    pub(crate) fn on_appended(&mut self, number: u64, first_index: u64, last_index: u64, now: Instant) {
        // A write of a new leader replaces older entries with the same or higher indexes, so their times are removed.
        while let Some(newest) = self.writes.back()
            && newest.first_index >= first_index
        {
            self.writes.pop_back();
        }
        if let Some(write) = self.writes.back_mut() {
            write.last_index = write.last_index.min(first_index - 1);
        }
        self.writes.push_back(WriteTime { number, first_index, last_index, appended_at: now, persisted_at: None });
    }

    /// Called when all writes up to `number` are durable.
    pub(crate) fn on_persisted(&mut self, number: u64, now: Instant) {
        let durable_count = self.writes.partition_point(|write| write.number <= number);
        for write in self.writes.range_mut(..durable_count).rev() {
            // Writes become durable in order, so all older writes already have `persisted_at`, too.
            if write.persisted_at.is_some() {
                break;
            }
            write.persisted_at = Some(now);
        }
    }

    /// Records how long a committed entry spent in the stages `Raft`, `Wal` and `Replicate`. Must be called in the
    /// order of the log.
    pub(crate) fn on_committed(&mut self, index: u64, reply: &ReplySender, is_leader: bool, now: Instant) {
        self.forget_below(index);
        let Some(stages) = &reply.stages else { return };
        if let Some(write) = self.writes.front() {
            // On a follower, the time before the log write also contains the proposal's way to the leader and back, so
            // it counts as replication.
            let stage_before_write = if is_leader { Stage::Raft } else { Stage::Replicate };
            stages.count_as(stage_before_write, write.appended_at);
            // If other members have committed the entry before this member has synced it, the entry has not waited for
            // this member's disk. Then no time counts as `Wal`.
            if let Some(persisted_at) = write.persisted_at {
                stages.count_as(Stage::Wal, persisted_at);
            }
        }
        stages.enter(Stage::Apply, now);
    }

    /// Removes writes whose last entry is below `index`.
    pub(crate) fn forget_below(&mut self, index: u64) {
        while let Some(oldest) = self.writes.front()
            && oldest.last_index < index
        {
            self.writes.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use actd_store::request::stages::{Class, Stages};

    use super::*;

    #[test]
    fn time_is_split_between_the_disk_and_other_members() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut times = WriteTimes::default();
        times.on_appended(1, 4, 5, start + ms(1));
        times.on_appended(2, 6, 8, start + ms(2));
        times.on_appended(3, 9, 9, start + ms(3));
        times.on_persisted(2, start + ms(10));
        let mut committed = |index, is_leader, commit_ms| {
            let (mut reply, _answer) =
                ReplySender::new(0, actd_kit::actor::Gate::new("test", 1, 1).try_enter(1).unwrap());
            let stages = Stages::new(Class::Write, Stage::Replicate, start);
            reply.stages = Some(stages.clone());
            times.on_committed(index, &reply, is_leader, start + ms(commit_ms));
            [Stage::Raft, Stage::Wal, Stage::Replicate].map(|stage| stages.times()[stage as usize].as_millis())
        };
        assert_eq!(committed(5, true, 14), [1, 9, 4]);
        assert_eq!(committed(7, false, 14), [0, 8, 6], "the entry came from the leader");
        assert_eq!(committed(9, true, 20), [3, 0, 17], "a quorum stored the entry before this member did");
        times.forget_below(10);
        assert!(times.writes.is_empty());
    }

    #[test]
    fn entries_of_a_new_leader_replace_older_ones() {
        let now = Instant::now();
        let mut times = WriteTimes::default();
        (1..=4).for_each(|number| times.on_appended(number, 10 * number, 10 * number + 9, now));
        times.on_appended(5, 25, 60, now);
        let writes: Vec<_> = times.writes.iter().map(|write| (write.number, write.last_index)).collect();
        assert_eq!(writes, [(1, 19), (2, 24), (5, 60)]);
    }
}
