//! Lets a busy leader collect proposals, so that all members sync their logs less often.
//!
//! While a leader is busy, new proposals wait until the earlier entries are committed. The disks are still working on those
//! entries, so the wait costs little time. With few clients a leader is never busy, and nothing waits.

use std::time::{Duration, Instant};

/// A leader becomes busy when this many entries are not committed.
const BUSY_ENTRIES: u64 = 16;
/// It stays busy for this time, because the sizes of its batches vary.
const BUSY_TIME: Duration = Duration::from_millis(100);
/// The longest wait. It limits the additional latency if commits take long, for example between distant members.
const DELAY_MAX: Duration = Duration::from_millis(3);

#[derive(Default)]
pub struct GroupCommit {
    busy_until: Option<Instant>,
    /// The end of the wait for the queued proposals. `None` if none of them has waited yet.
    deadline: Option<Instant>,
    is_collecting: bool,
}

impl GroupCommit {
    /// Decides whether the queued proposals wait. `uncommitted` is the number of entries that this leader has not committed
    /// yet. If the proposals begin to wait, returns the time after which this function must be called again.
    pub fn update(&mut self, now: Instant, has_proposals: bool, uncommitted: u64) -> Option<Duration> {
        if uncommitted >= BUSY_ENTRIES {
            self.busy_until = Some(now + BUSY_TIME);
        }
        self.is_collecting = has_proposals
            && uncommitted > 0
            && self.busy_until.is_some_and(|until| now < until)
            && self.deadline.is_none_or(|deadline| now < deadline);
        if self.is_collecting && self.deadline.is_none() {
            self.deadline = Some(now + DELAY_MAX);
            return Some(DELAY_MAX);
        }
        None
    }

    pub fn is_collecting(&self) -> bool {
        self.is_collecting
    }

    /// Called when all queued proposals are in the log.
    pub fn end_batch(&mut self) {
        self.deadline = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposals_wait_only_while_the_leader_is_busy_and_has_uncommitted_entries() {
        let (mut group, start) = (GroupCommit::default(), Instant::now());
        let mut waits = |time: Duration, uncommitted| {
            group.update(start + time, true, uncommitted);
            group.end_batch();
            group.is_collecting()
        };
        assert!(!waits(Duration::ZERO, BUSY_ENTRIES - 1));
        assert!(waits(Duration::ZERO, BUSY_ENTRIES));
        assert!(!waits(BUSY_TIME / 2, 0));
        assert!(waits(BUSY_TIME / 2, 1));
        assert!(!waits(BUSY_TIME, 1));
    }

    #[test]
    fn each_batch_waits_only_once() {
        let (mut group, start) = (GroupCommit::default(), Instant::now());
        assert_eq!(group.update(start, false, 100), None);
        assert_eq!(group.update(start, true, 100), Some(DELAY_MAX));
        assert_eq!((group.update(start + DELAY_MAX / 2, true, 100), group.is_collecting()), (None, true));
        // The log writer has no room, so the proposals stay queued.
        for time in [DELAY_MAX, 2 * DELAY_MAX] {
            assert_eq!((group.update(start + time, true, 100), group.is_collecting()), (None, false));
        }
        group.end_batch();
        assert_eq!(group.update(start + 2 * DELAY_MAX, true, 100), Some(DELAY_MAX));
    }
}
