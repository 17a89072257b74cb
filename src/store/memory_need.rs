//! Computes the memory that a member needs in the worst case, from the counters of its data.
//!
//! **The promise.** If all members have the same memory limit and none of them [is short](MemoryNeed::is_short), each
//! can restart, receive a snapshot, and apply any deletion or lease expiry. Admission control cannot promise this: a
//! lagging member does not know the keys, and an expiry cannot be refused. But a key can be deleted only once, so the
//! worst case follows from the stored data, whoever sends what to whom.
//!
//! The need is the sum of three parts:
//!
//! | part | memory |
//! |---|---|
//! | the data | the key index, the leases, and their keys |
//! | the largest event | deleting all keys, or receiving a snapshot, which loads a second copy of the data |
//! | buffers, caches and clients | a measured fraction of the limit; they are never all full at once |
//!
//! A start is never the largest event. It loads the data once, and replays at most the deletion of all keys.
//!
//! The monitor warns while a member is short of memory, and admission control is then stricter with large deletions.
//! Nothing here refuses a put or raises an alarm, because Kubernetes must be able to write before it can compact.

use crate::{
    apply::View,
    mvcc::{KeyRange, index::Summary, memory},
};

/// Buffers, caches and clients get this percentage of the limit. Under load, we measured up to 47 % of 128 MiB.
const OVERHEAD_PERCENT: u64 = 50;
/// From this limit on, neither the buffers nor the memory for clients grow any further.
const OVERHEAD_LIMIT_MAX: u64 = 2 << 30;
/// A member is short of memory if its need exceeds this percentage of its limit. The rest is for the program's code,
/// the kernel and the errors of the estimate.
const SHORT_PERCENT: u64 = 90;
/// A limit suffices if the need is at most this percentage of it. The gap to [`SHORT_PERCENT`] keeps the warning from
/// flapping while revisions are added and compacted.
const SUFFICIENT_PERCENT: u64 = 80;
const LIMIT_STEP: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryNeed {
    /// The key index, the leases, and their keys.
    pub data_bytes: u64,
    /// The additional memory for deleting all keys at once.
    pub deletion_bytes: u64,
}

impl MemoryNeed {
    pub fn of(view: &View, has_backup: bool) -> Self {
        Self::of_keys(view, view.kv.index.summary(KeyRange::ALL), has_backup)
    }

    /// Returns the need after a compaction of all old revisions.
    pub fn after_compaction(view: &View, has_backup: bool) -> Self {
        Self::of_keys(view, view.kv.index.summary(KeyRange::ALL).after_compaction(), has_backup)
    }

    fn of_keys(view: &View, keys: Summary, has_backup: bool) -> Self {
        let data_bytes = view.kv.index.memory_bytes_of(&keys) as u64 + view.leases.memory_bytes();
        Self { data_bytes, deletion_bytes: memory::of_deleting_all(&keys, has_backup) }
    }

    /// Returns the memory that a member with this limit needs.
    pub fn bytes(self, limit: u64) -> u64 {
        self.bytes_without_overhead() + overhead_bytes(limit)
    }

    pub fn is_short(self, limit: u64) -> bool {
        self.bytes(limit) > limit / 100 * SHORT_PERCENT
    }

    /// Returns the smallest round limit that leaves some room to grow.
    pub fn sufficient_limit(self) -> u64 {
        let bytes = self.bytes_without_overhead();
        let with_growing_overhead = bytes * 100 / (SUFFICIENT_PERCENT - OVERHEAD_PERCENT);
        let with_largest_overhead = (bytes + overhead_bytes(OVERHEAD_LIMIT_MAX)) * 100 / SUFFICIENT_PERCENT;
        with_growing_overhead.min(with_largest_overhead).next_multiple_of(LIMIT_STEP)
    }

    /// Returns whether a member with this limit has some room to grow.
    pub fn has_room(self, limit: u64) -> bool {
        self.bytes(limit) * 100 <= limit * SUFFICIENT_PERCENT
    }

    fn bytes_without_overhead(self) -> u64 {
        let snapshot_bytes = self.data_bytes;
        self.data_bytes + self.deletion_bytes.max(snapshot_bytes)
    }
}

fn overhead_bytes(limit: u64) -> u64 {
    limit.min(OVERHEAD_LIMIT_MAX) / 100 * OVERHEAD_PERCENT
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_larger_of_a_deletion_and_a_snapshot_counts() {
        let mib = |data, deletion| MemoryNeed { data_bytes: data * MIB, deletion_bytes: deletion * MIB }.bytes(0) / MIB;
        assert_eq!([mib(10, 50), mib(50, 10)], [60, 100]);
    }

    #[test]
    fn the_named_limit_has_room_and_the_next_smaller_one_does_not() {
        for data_mib in [1, 30, 100, 307, 308, 1_000, 50_000] {
            let need = MemoryNeed { data_bytes: data_mib * MIB, deletion_bytes: 0 };
            let limit = need.sufficient_limit();
            assert!(need.has_room(limit) && !need.is_short(limit), "{data_mib} MiB");
            assert!(!need.has_room(limit - LIMIT_STEP), "{data_mib} MiB");
        }
    }
}
