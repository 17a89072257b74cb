//! Remembers the revision after recent log entries, so that members can compare their revisions.
//!
//! The same entries lead to the same revision. But while clients write, two members are rarely at the same entry. So a
//! member keeps three rings: for every entry, every 64th and every 4,096th. At any write rate, two members then have a
//! recent entry in common. Only the applier writes to the rings.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// For each ring, the distance between its entries.
const STEPS: [u64; 3] = [1, 64, 4096];
const SLOTS: usize = 256;

/// The index of a log entry, and the lower half of the revision after it.
pub type RevisionMark = (u64, u32);

/// A slot contains the lower halves of an index and of its revision, so that readers get both at once. 0 means empty.
pub struct RevisionMarks([[AtomicU64; SLOTS]; STEPS.len()]);

impl Default for RevisionMarks {
    fn default() -> Self {
        Self([const { [const { AtomicU64::new(0) }; SLOTS] }; STEPS.len()])
    }
}

impl RevisionMarks {
    /// Returns the slots for an index, in the rings that keep it.
    fn slots(&self, index: u64) -> impl Iterator<Item = &AtomicU64> {
        let rings = self.0.iter().zip(STEPS).filter(move |(_, step)| index > 0 && index.is_multiple_of(*step));
        rings.map(move |(ring, step)| &ring[(index / step) as usize % SLOTS])
    }

    pub(super) fn add(&self, index: u64, revision: i64) {
        self.slots(index).for_each(|slot| slot.store(index << 32 | u64::from(revision as u32), Relaxed));
    }

    /// Must be called when another store replaces this member's.
    pub(super) fn clear(&self) {
        self.0.iter().flatten().for_each(|slot| slot.store(0, Relaxed));
    }

    fn revision_at(&self, index: u64) -> Option<u32> {
        let has_index = |slot: &u64| *slot != 0 && (slot >> 32) as u32 == index as u32;
        let slot = self.slots(index).map(|slot| slot.load(Relaxed)).find(has_index)?;
        Some(slot as u32)
    }

    /// Returns the newest mark of each ring up to the index `applied`, the newest first.
    pub fn newest(&self, applied: u64) -> Vec<RevisionMark> {
        let indexes = STEPS.iter().map(|step| applied - applied % step);
        indexes.filter_map(|index| Some((index, self.revision_at(index)?))).collect()
    }

    /// Returns another member's revision minus this member's, after the same entry. `marks` is the other's result of
    /// [`Self::newest`]. Returns `None` if this member knows none of these entries.
    pub fn difference(&self, marks: &[RevisionMark]) -> Option<i32> {
        marks.iter().find_map(|(index, revision)| Some(revision.wrapping_sub(self.revision_at(*index)?) as i32))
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
