//! Says when a disk is full or slow, and when it hangs.
//!
//! A member whose disk is almost full (`--disk-reserve-bytes`) refuses new data of its clients before it is proposed.
//! While a quorum of others has space, it also drops log entries of the leader, hands over the leadership, and steps
//! aside. It still votes, and continues by itself when there is space again. If no quorum has space, all members refuse
//! new data, but accept as many log entries as fit, so that clients can delete and compact keys. The store then frees
//! their space, for which it may use the reserve. A disk also counts as full if it lacks inodes, or room for the
//! store's full memory. A write or sync that has failed ends the process.

use std::time::Duration;

use actd_kit::disk::Space;

/// The disk is slow if the average sync of the log takes longer than this, in several observations in a row.
pub(crate) const SYNC_TIME_MAX: Duration = Duration::from_millis(50);
const SLOW_OBSERVATIONS_MIN: u32 = 2;
/// If there was no sync for this time, it is unknown whether the disk is slow.
const SYNC_AGE_MAX: Duration = Duration::from_secs(10);
/// The disk does not respond if one write of the log, including its sync, takes longer than this.
pub(crate) const LOG_WRITE_TIME_MAX: Duration = Duration::from_secs(2);
/// The disk does not respond if one sync of the store takes longer than this.
pub(crate) const STORE_SYNC_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default)]
pub struct DiskObservation {
    pub path: String,
    pub space: Space,
    /// The member accepts no writes while less than this is free.
    pub reserve_bytes: u64,
}

impl DiskObservation {
    /// The default reserve is a tenth of the disk, but 128 to 256 MiB, and at most a third.
    pub fn new(path: String, space: Space, reserve_bytes: Option<u64>) -> Self {
        /// Holds what must still be written when writes stop: a segment of the log, and the store's changes in memory.
        const RESERVE_BYTES_MIN: u64 = 128 << 20;
        const RESERVE_BYTES_MAX: u64 = 256 << 20;
        let default = (space.total_bytes / 10).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX).min(space.total_bytes / 3);
        Self { path, space, reserve_bytes: reserve_bytes.unwrap_or(default) }
    }

    /// Returns whether the member must accept no writes. `was_full` is the previous result: the member continues only
    /// if there is some more space, so that it does not stop again at once.
    pub fn is_full(&self, was_full: bool) -> bool {
        self.space.usable_bytes() < self.reserve_bytes + if was_full { self.reserve_bytes / 4 } else { 0 }
    }

    /// Returns the space that deletions may use. It includes a part of the reserve.
    pub fn spare_bytes(&self) -> u64 {
        /// Stays free for the next segment of the log and the next piece of the store.
        const UNTOUCHED_BYTES_MAX: u64 = 128 << 20;
        self.space.usable_bytes().saturating_sub(UNTOUCHED_BYTES_MAX.min(self.reserve_bytes / 2))
    }

    /// Returns how many bytes of log entries may be written to this almost full disk until it is read again.
    pub(crate) fn room_for_entries(&self) -> usize {
        /// An entry is written to the log and to a piece, which may be rewritten. The rest is a margin.
        const COPIES: u64 = 4;
        /// Enough for deletions and membership changes, but not for the batches with which a member catches up.
        const SMALL_ENTRIES_BYTES: u64 = 4 << 10;
        let small = if self.space.free_bytes >= 1 << 20 { SMALL_ENTRIES_BYTES } else { 0 };
        usize::try_from((self.spare_bytes() / COPIES).max(small)).unwrap_or(usize::MAX)
    }
}

/// The syncs of the log since the start of the process.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogSyncs {
    pub count: u64,
    pub total_time: Duration,
}

impl LogSyncs {
    /// Returns the average time of the syncs since `earlier`, if there were any.
    pub(crate) fn average_since(self, earlier: Self) -> Option<Duration> {
        self.total_time.saturating_sub(earlier.total_time).checked_div((self.count - earlier.count) as u32)
    }
}

/// The speed of the log's disk in the last observations.
#[derive(Default)]
pub(crate) struct SyncTimes {
    syncs: LogSyncs,
    /// The average time of the last syncs.
    pub average: Duration,
    /// The uptime at which those syncs were observed.
    synced_at: Duration,
    /// Number of observations in a row with slow syncs. Those without syncs do not count.
    slow_observations: u32,
}

impl SyncTimes {
    /// Returns whether the disk is slow.
    pub(crate) fn update(&mut self, syncs: LogSyncs, uptime: Duration) -> bool {
        if let Some(average) = syncs.average_since(std::mem::replace(&mut self.syncs, syncs)) {
            self.average = average;
            self.synced_at = uptime;
            self.slow_observations = if average > SYNC_TIME_MAX { self.slow_observations + 1 } else { 0 };
        }
        self.slow_observations >= SLOW_OBSERVATIONS_MIN && uptime - self.synced_at <= SYNC_AGE_MAX
    }
}
