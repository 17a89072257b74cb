//! Lets a busy leader collect proposals, so that all members sync their logs less often.
//!
//! While a leader is busy, new proposals wait for two things, but at most for `DELAY_MAX`:
//!
//! 1. The earlier entries are committed. Until then, the disks are busy with the earlier entries anyway.
//! 2. Half of the recently active clients have sent a proposal. A client that got a response usually sends its next
//!    request soon. The other half is not waited for, so that one batch is written while the other one is applied.
//!
//! With few clients a leader is not busy, and nothing waits. Only the first batch after a burst may still wait.

use std::time::{Duration, Instant};

/// A leader becomes busy when this many entries are not committed.
const BUSY_ENTRIES: u64 = 16;
/// A leader stays busy for this time after it last had `BUSY_ENTRIES` uncommitted entries. The sizes of batches vary,
/// so one small batch does not mean that the load has ended.
const BUSY_TIME: Duration = Duration::from_millis(100);
/// The longest time for which proposals wait for a group commit. It limits the additional latency if commits take long,
/// for example between distant members.
const DELAY_MAX: Duration = Duration::from_millis(3);
/// `GroupCommit::peak` decays to about a third over this many delayed batches, so that it follows a falling number of
/// clients.
const PEAK_BATCHES: u64 = 16;

#[derive(Default)]
pub(crate) struct GroupCommit {
    busy_until: Option<Instant>,
    /// The time at which the queued proposals stop waiting. `None` if no queued proposal has waited yet.
    deadline: Option<Instant>,
    /// The highest recent number of proposals that were waiting or uncommitted at once. It estimates the number of
    /// active clients.
    peak: u64,
    is_collecting: bool,
}

impl GroupCommit {
    /// Decides whether the `waiting` proposals wait longer. `uncommitted` is the number of entries that this leader has
    /// not committed yet. If the proposals begin to wait, returns the time after which this function must be called
    /// again.
    pub(crate) fn update(&mut self, now: Instant, waiting: u64, uncommitted: u64) -> Option<Duration> {
        let in_progress = waiting + uncommitted;
        let is_overdue = self.deadline.is_some_and(|deadline| now >= deadline);
        if uncommitted >= BUSY_ENTRIES {
            self.busy_until = Some(now + BUSY_TIME);
        } else if is_overdue && in_progress < BUSY_ENTRIES {
            // Few proposals have arrived during a wait of full length, so the burst is over. End the busy state, so
            // that the remaining clients do not wait again.
            self.busy_until = None;
        }

        let is_busy = self.busy_until.is_some_and(|until| now < until);
        if !is_busy {
            self.peak = 0;
            self.is_collecting = false;
            return None;
        }
        self.peak = self.peak.max(in_progress);

        // The peak estimates the number of active clients. Wait until half of them have sent a proposal.
        let expects_more_clients = waiting < self.peak / 2;
        let has_reason_to_wait = uncommitted > 0 || expects_more_clients;
        self.is_collecting = waiting > 0 && !is_overdue && has_reason_to_wait;
        // Later proposals join the batch, and do not extend its wait.
        if !self.is_collecting || self.deadline.is_some() {
            return None;
        }
        self.deadline = Some(now + DELAY_MAX);
        Some(DELAY_MAX)
    }

    pub(crate) fn is_collecting(&self) -> bool {
        self.is_collecting
    }

    /// Called when all queued proposals are in the log.
    pub(crate) fn end_batch(&mut self) {
        let has_waited = self.deadline.is_some();
        self.deadline = None;
        if has_waited {
            self.peak -= self.peak / PEAK_BATCHES;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the proposals wait, and lets the next call decide about a new batch.
    fn waits(group: &mut GroupCommit, now: Instant, waiting: u64, uncommitted: u64) -> bool {
        group.update(now, waiting, uncommitted);
        group.end_batch();
        group.is_collecting()
    }

    #[test]
    fn proposals_wait_for_uncommitted_entries_only_while_the_leader_is_busy() {
        let (group, start) = (&mut GroupCommit::default(), Instant::now());
        assert!(!waits(group, start, 50, BUSY_ENTRIES - 1));
        assert!(waits(group, start, 50, BUSY_ENTRIES));
        assert!(!waits(group, start + BUSY_TIME / 2, 50, 0));
        assert!(waits(group, start + BUSY_TIME / 2, 50, 1));
        assert!(!waits(group, start + BUSY_TIME, 50, 1));
    }

    #[test]
    fn proposals_wait_until_they_are_half_of_the_recent_peak() {
        let (group, start) = (&mut GroupCommit::default(), Instant::now());
        group.update(start, 0, 100);
        assert_eq!(group.update(start, 49, 0), Some(DELAY_MAX));
        assert!(!waits(group, start, 50, 0));
        // Fewer clients are left.
        let waiting_batches = (0..100).take_while(|_| waits(group, start, 20, 0)).count();
        assert!((10..20).contains(&waiting_batches), "{waiting_batches}");

        // An earlier peak does not count when the leader becomes busy again.
        group.update(start, 0, 1000);
        group.update(start + BUSY_TIME, 0, 0);
        group.update(start + BUSY_TIME, 0, 20);
        assert!(!waits(group, start + BUSY_TIME, 10, 0));
    }

    #[test]
    fn few_clients_wait_only_once_after_a_burst() {
        for clients in 1..BUSY_ENTRIES {
            let (group, start) = (&mut GroupCommit::default(), Instant::now());
            group.update(start, 0, 100);
            assert_eq!(group.update(start, clients, 0), Some(DELAY_MAX));
            assert!(!waits(group, start + DELAY_MAX, clients, 0));
            assert!(!waits(group, start + DELAY_MAX, clients, 0), "{clients} clients");
        }
    }

    #[test]
    fn each_batch_waits_only_once() {
        let (mut group, start) = (GroupCommit::default(), Instant::now());
        assert_eq!(group.update(start, 0, 100), None);
        assert_eq!(group.update(start, 1, 100), Some(DELAY_MAX));
        assert_eq!((group.update(start + DELAY_MAX / 2, 1, 100), group.is_collecting()), (None, true));
        // The WAL writer has no room, so the proposals stay queued.
        for time in [DELAY_MAX, 2 * DELAY_MAX] {
            assert_eq!((group.update(start + time, 1, 100), group.is_collecting()), (None, false));
        }
        group.end_batch();
        assert_eq!(group.update(start + 2 * DELAY_MAX, 1, 100), Some(DELAY_MAX));
    }
}
