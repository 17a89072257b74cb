//! Decides when the key index is saved for the next start: when the member stops, and now and then while it runs, so that a
//! start after a crash reads only the newest rows.

use std::{io, time::Duration};

use actd_store::{apply::View, mvcc::saved_index, storage::Storage};

/// The time between two calls of [`Schedule::is_due`].
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A member is quiet if it writes less than this between two checks.
const QUIET_BYTES_MAX: u64 = 1 << 20;
/// The index is saved again if it lacks at least this many bytes of rows, and at least 1/`MISSING_PART` of all rows.
const MISSING_BYTES_MIN: u64 = 16 << 20;
const MISSING_PART: u64 = 16;
/// A busy member saves the index again only when a quarter of its rows are new. Saving is much faster than writing these
/// rows, so it takes only a small part of the member's time.
const BUSY_WRITTEN_PART: u64 = 4;
/// Lowers that threshold for large stores: reading this many bytes of small rows delays a start by a second or two.
const BUSY_WRITTEN_BYTES: u64 = 256 << 20;

pub fn save(storage: &dyn Storage, view: &View) {
    // A start can use the index only if it is not newer than the last checkpoint.
    let synced = storage.checkpoint().map_err(io::Error::other);
    if let Err(e) = synced.and_then(|()| saved_index::save(storage, &view.kv, &mut lease_keys(view))) {
        tracing::info!("cannot save the key index: {e}; the next start takes longer");
    }
}

/// Writes the index as [`save`] stores it, or nothing if it cannot be saved now.
pub(super) fn write(view: &View, output: &mut dyn io::Write) -> io::Result<()> {
    if view.kv.is_cleaning { Ok(()) } else { saved_index::write(&view.kv, &mut lease_keys(view), output) }
}

fn lease_keys(view: &View) -> impl Iterator<Item = (i64, &[u8])> {
    view.leases.ids().flat_map(|id| view.leases.keys(id).map(move |key| (id, key)))
}

#[derive(Default)]
pub(super) struct Schedule {
    /// The revision of the saved index.
    saved_revision: Option<i64>,
    /// The bytes of rows at the last check.
    checked_bytes: u64,
    /// The bytes of rows that were added since the index was saved. A compaction does not reduce them.
    written_bytes: u64,
}

impl Schedule {
    pub(crate) fn is_due(&mut self, revision: i64, compact_revision: i64, bytes: u64) -> bool {
        let checked_bytes = std::mem::replace(&mut self.checked_bytes, bytes);
        self.written_bytes += bytes.saturating_sub(checked_bytes);
        let is_quiet = checked_bytes.abs_diff(bytes) < QUIET_BYTES_MAX;
        // A compaction of newer revisions makes the saved index useless.
        let is_usable = self.saved_revision.is_some_and(|saved| saved >= compact_revision);
        let missing_bytes = if is_usable { self.written_bytes.min(bytes) } else { bytes };
        let busy_bytes = (bytes / BUSY_WRITTEN_PART).min(BUSY_WRITTEN_BYTES);
        let is_due = missing_bytes >= MISSING_BYTES_MIN.max(bytes / MISSING_PART)
            && (is_quiet || self.written_bytes >= busy_bytes);
        if is_due {
            (self.saved_revision, self.written_bytes) = (Some(revision), 0);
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
        let mut three_checks = |revision, compact_revision, mib: u64| {
            [(); 3].map(|()| schedule.is_due(revision, compact_revision, mib << 20))
        };
        assert_eq!(three_checks(10, -1, 15), [false; 3]);
        assert_eq!(three_checks(20, -1, 400), [true, false, false]);
        assert_eq!(three_checks(30, -1, 420), [false; 3]);
        assert_eq!(three_checks(40, -1, 500), [false, true, false]);
        assert_eq!(three_checks(50, -1, 700), [true, false, false], "a quarter is new");
        assert_eq!(three_checks(55, 50, 600), [false; 3], "the saved index is still usable");
        assert_eq!(three_checks(60, 51, 500), [false, true, false]);
        assert_eq!(three_checks(70, 51, 3700), [true, false, false]);
        assert_eq!(three_checks(80, 51, 4000), [true, false, false], "a sixteenth is enough with much data");
    }

    #[test]
    fn a_large_busy_store_saves_the_index_again_after_a_compaction() {
        let mut schedule = Schedule::default();
        assert!(schedule.is_due(10, -1, 32_000 << 20));
        assert!(!schedule.is_due(20, 10, 32_500 << 20), "the saved index is still usable");
        assert!(schedule.is_due(30, 20, 32_510 << 20));
        assert!(!schedule.is_due(40, 35, 32_520 << 20), "frequent compactions must not cause a save each");
    }
}
