//! Decides when the key index is saved for the next start: when the member stops, and now and then while it runs, so that a
//! start after a crash reads only the newest rows.

use std::time::Duration;

use actd_store::{apply::View, mvcc::saved_index, storage::Storage};

/// The time between two calls of [`Schedule::is_due`].
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A member is quiet if it writes less than this between two checks.
const QUIET_BYTES_MAX: u64 = 1 << 20;
/// The index is saved again if it lacks at least this many bytes of rows, and at least a certain part of all rows.
const MISSING_BYTES_MIN: u64 = 16 << 20;
const MISSING_PART: u64 = 16;
/// A busy member saves the index again only when a quarter of its rows are new. Saving is much faster than writing these
/// rows, so it takes only a small part of the member's time.
const BUSY_WRITTEN_PART: u64 = 4;

pub fn save(storage: &dyn Storage, view: &View) {
    let leases = &view.leases;
    let mut lease_keys = leases.ids().flat_map(|id| leases.keys(id).map(move |key| (id, key)));
    if let Err(e) = saved_index::save(storage, &view.kv, &mut lease_keys) {
        tracing::info!("cannot save the key index: {e}; the next start takes longer");
    }
}

#[derive(Default)]
pub(super) struct Schedule {
    /// The compact revision and the bytes of rows when the index was saved.
    saved: (i64, u64),
    /// The bytes of rows at the last check.
    checked_bytes: u64,
    /// The bytes of rows that were added since the index was saved. A compaction does not reduce them.
    written_bytes: u64,
}

impl Schedule {
    pub(crate) fn is_due(&mut self, compact_revision: i64, bytes: u64) -> bool {
        let checked_bytes = std::mem::replace(&mut self.checked_bytes, bytes);
        self.written_bytes += bytes.saturating_sub(checked_bytes);
        let is_quiet = checked_bytes.abs_diff(bytes) < QUIET_BYTES_MAX;
        // After a compaction, the saved index is useless.
        let saved_bytes = if self.saved.0 == compact_revision { self.saved.1 } else { 0 };
        let is_due = bytes.saturating_sub(saved_bytes) >= MISSING_BYTES_MIN.max(bytes / MISSING_PART)
            && (is_quiet || self.written_bytes >= bytes / BUSY_WRITTEN_PART);
        if is_due {
            (self.saved, self.written_bytes) = ((compact_revision, bytes), 0);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_is_saved_when_much_is_missing_and_earlier_if_writes_pause() {
        let mut schedule = Schedule::default();
        let mut three_checks =
            |compact_revision, mib: u64| [(); 3].map(|()| schedule.is_due(compact_revision, mib << 20));
        assert_eq!(three_checks(-1, 15), [false; 3]);
        assert_eq!(three_checks(-1, 1600), [true, false, false]);
        assert_eq!(three_checks(-1, 1700), [false; 3]);
        assert_eq!(three_checks(-1, 1710), [false, true, false]);
        assert_eq!(three_checks(-1, 2270), [false, true, false]);
        assert_eq!(three_checks(-1, 3030), [true, false, false]);
        assert_eq!(three_checks(9, 1710), [false, true, false]);
    }
}
