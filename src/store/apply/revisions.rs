//! Remembers the revision after recent log entries, so that members can compare their revisions.
//!
//! The same entries must lead to the same revision on all members. But while clients write, two members are rarely at
//! the same entry. So a member keeps three ring buffers of revisions: after every entry, after every 64th entry and
//! after every 4,096th entry. At any write rate, two members then have a recent entry in common. Only the applier
//! writes to the rings.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Ring `i` records the revision after each log entry whose index is a multiple of `STEPS[i]`.
const STEPS: [u64; RINGS] = [1, 64, 4096];
const RINGS: usize = 3;
const SLOTS_PER_RING: usize = 256;

/// The index of a log entry, and the lower 32 bits of the revision after it. Members send these pairs to each other.
pub type RevisionMark = (u64, u32);

pub struct RevisionMarks {
    rings: [[Slot; SLOTS_PER_RING]; RINGS],
}

impl Default for RevisionMarks {
    fn default() -> Self {
        Self { rings: [const { [const { Slot::empty() }; SLOTS_PER_RING] }; RINGS] }
    }
}

impl RevisionMarks {
    /// Remembers that the store had `revision` after the entry `index`.
    pub(super) fn add(&self, index: u64, revision: i64) {
        for ring in 0..RINGS {
            if let Some(slot) = self.slot(ring, index) {
                slot.set(index, revision);
            }
        }
    }

    /// Forgets all recorded revisions. Must be called when a snapshot replaces this member's store.
    pub(super) fn clear(&self) {
        for slot in self.rings.as_flattened() {
            slot.clear();
        }
    }

    /// Returns the newest pair of index and revision from each ring, up to the index `applied`. The newest pair comes
    /// first.
    pub fn newest(&self, applied: u64) -> Vec<RevisionMark> {
        let mut marks = Vec::new();
        for step in STEPS {
            let index = applied - applied % step;
            if let Some(revision) = self.revision_at(index) {
                marks.push((index, revision));
            }
        }
        marks
    }

    /// Returns another member's revision minus this member's revision, both after the same log entry. `marks` is what
    /// [`Self::newest`] returned on the other member. Returns `None` if this member has no revision for any entry in
    /// `marks`.
    pub fn difference(&self, marks: &[RevisionMark]) -> Option<i32> {
        for &(index, other_revision) in marks {
            if let Some(own_revision) = self.revision_at(index) {
                // The lower 32 bits give the right result as long as the revisions are less than 2^31 apart.
                return Some(other_revision.wrapping_sub(own_revision) as i32);
            }
        }
        None
    }

    /// Returns the lower 32 bits of the revision after the entry `index`, if a ring still has it.
    fn revision_at(&self, index: u64) -> Option<u32> {
        for ring in 0..RINGS {
            if let Some(slot) = self.slot(ring, index)
                && let Some(revision) = slot.revision_at(index)
            {
                return Some(revision);
            }
        }
        None
    }

    /// Returns the slot of the entry `index` in a ring, or `None` if the ring skips this entry.
    fn slot(&self, ring: usize, index: u64) -> Option<&Slot> {
        let step = STEPS[ring];
        // The log begins at index 1.
        if index == 0 || !index.is_multiple_of(step) {
            return None;
        }
        let position = (index / step) as usize % SLOTS_PER_RING;
        Some(&self.rings[ring][position])
    }
}

/// The revision after one entry.
///
/// The index and the revision share one atomic word, so that a reader without a lock never gets the index of one entry
/// with the revision of another. Only the lower 32 bits of each fit:
///
/// ```text
/// bits 63..32: index | bits 31..0: revision
/// ```
struct Slot {
    word: AtomicU64,
}

impl Slot {
    const EMPTY_WORD: u64 = 0;

    const fn empty() -> Self {
        Self { word: AtomicU64::new(Self::EMPTY_WORD) }
    }

    fn set(&self, index: u64, revision: i64) {
        let index_bits = u64::from(index as u32);
        let revision_bits = u64::from(revision as u32);
        self.word.store((index_bits << 32) | revision_bits, Relaxed);
    }

    fn clear(&self) {
        self.word.store(Self::EMPTY_WORD, Relaxed);
    }

    /// Returns the revision if the slot contains the entry `index`.
    fn revision_at(&self, index: u64) -> Option<u32> {
        let word = self.word.load(Relaxed);
        if word == Self::EMPTY_WORD {
            return None;
        }
        let index_bits = (word >> 32) as u32;
        let revision_bits = word as u32;
        // The ring reuses its slots, so this one may contain an earlier or a later entry.
        if index_bits != index as u32 {
            return None;
        }
        Some(revision_bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A member that has applied `applied` entries, of which every third has changed keys.
    fn member(first_revision: i64, applied: u64) -> RevisionMarks {
        let marks = RevisionMarks::default();
        (1..=applied).for_each(|index| marks.add(index, first_revision + index as i64 / 3));
        marks
    }

    #[test]
    fn revisions_are_compared_at_the_same_entry_however_far_apart_the_members_are() {
        for applied in [5_001, 5_100, 9_000, 100_000] {
            let own = member(u32::MAX.into(), applied);
            for difference in [-71, 0, 1] {
                let other = member(i64::from(u32::MAX) + i64::from(difference), 5_001).newest(5_001);
                assert_eq!(own.difference(&other), Some(difference), "at {applied}");
            }
        }
    }

    #[test]
    fn unknown_entries_are_not_compared() {
        let (own, other) = (member(1, 10), member(9, 20));
        assert_eq!(own.difference(&other.newest(20)), None, "the other member is ahead");
        assert_eq!(own.difference(&[]), None, "it runs etcd");
        other.clear();
        assert_eq!(other.difference(&own.newest(10)), None);
    }
}
