//! Decides when the key index is saved while the member runs, so that a start after a crash reads only the newest rows.
//!
//! - **A usable index** is saved again when it lacks many rows. This writes much less than those rows did.
//! - **There is no usable index** after a start, a snapshot, or a compaction above the saved revision. It is then saved
//!   as soon as the log is replayed. The same applies if a compaction has made most rows of the saved index obsolete.
//!
//! A compaction is a small request, but the index can have gigabytes. So each save of the second kind uses a credit,
//! which clients earn by writing twice the size of the index. One more is granted for each compaction of Kubernetes.

use std::time::{Duration, Instant};

use actd_kit::sim;

use crate::mvcc::View;

/// The index is saved only if it lacks at least this many bytes of rows, and at least 1/`MISSING_PART` of all rows.
const MISSING_BYTES_MIN: u64 = 16 << 20;
const MISSING_PART: u64 = 16;
/// A member is quiet if its rows change by less than this many bytes in a second.
const QUIET_BYTES_PER_SECOND: f64 = (1 << 20) as f64;
/// A busy member saves the index again only when a quarter of its rows are new.
const BUSY_WRITTEN_PART: u64 = 4;
/// Lowers that threshold for large stores: reading this many bytes of small rows delays a start by a second or two.
const BUSY_WRITTEN_BYTES: u64 = 256 << 20;

/// One save after the start, and two after compactions.
const CREDITS_MAX: f64 = 3.0;
const CREDIT_INTERVAL: Duration = Duration::from_secs(300);
const LOG_BYTES_PER_INDEX_BYTE: u64 = 2;

/// The index that was saved last, or is being saved.
struct Saved {
    revision: i64,
    row_bytes: u64,
}

/// What the last tick has seen.
struct Tick {
    at: Instant,
    row_bytes: u64,
    log_bytes: u64,
}

pub(super) struct IndexSchedule {
    saved: Option<Saved>,
    /// The size of the last file.
    file_bytes: u64,
    /// The bytes of rows that were added since the index was saved. A compaction does not reduce them.
    written_bytes: u64,
    last_tick: Option<Tick>,
    is_quiet: bool,
    credits: f64,
}

impl IndexSchedule {
    pub(super) fn new() -> Self {
        Self { saved: None, file_bytes: 0, written_bytes: 0, last_tick: None, is_quiet: false, credits: CREDITS_MAX }
    }

    pub(super) fn on_tick(&mut self, view: &View, log_bytes: u64, now: Instant) {
        let row_bytes = view.sizes.in_use;
        let Some(last) = self.last_tick.replace(Tick { at: now, row_bytes, log_bytes }) else { return };
        let elapsed = now - last.at;
        self.written_bytes += row_bytes.saturating_sub(last.row_bytes);
        self.is_quiet = row_bytes.abs_diff(last.row_bytes) as f64 <= QUIET_BYTES_PER_SECOND * elapsed.as_secs_f64();
        let log_bytes_per_credit = (LOG_BYTES_PER_INDEX_BYTE * self.file_bytes).max(1);
        let earned = (log_bytes - last.log_bytes) as f64 / log_bytes_per_credit as f64;
        self.credits = CREDITS_MAX.min(self.credits + earned + elapsed.div_duration_f64(CREDIT_INTERVAL));
    }

    /// Whether to save the index of `view`. If so, the caller must do it.
    pub(super) fn take_save(&mut self, view: &View) -> bool {
        if view.cleaned_revision.is_none() {
            return false;
        }
        let row_bytes = view.sizes.in_use;
        let bytes_min = sim::constant("index_missing_bytes", MISSING_BYTES_MIN);
        let needs_new_index = match &self.saved {
            Some(saved) if saved.revision >= view.compact_revision => saved.row_bytes >= bytes_min.max(2 * row_bytes),
            _ => row_bytes >= bytes_min,
        };
        let missing_bytes = self.written_bytes.min(row_bytes);
        let lacks_many_rows = missing_bytes >= bytes_min.max(row_bytes / MISSING_PART);
        let is_due_while_busy = self.written_bytes >= BUSY_WRITTEN_BYTES.min(row_bytes / BUSY_WRITTEN_PART);
        let is_update_due = lacks_many_rows && (self.is_quiet || is_due_while_busy);
        if !is_update_due {
            if !needs_new_index || self.credits < 1.0 {
                return false;
            }
            self.credits -= 1.0;
        }
        self.saved = Some(Saved { revision: view.revision, row_bytes });
        self.written_bytes = 0;
        true
    }

    pub(super) fn on_saved(&mut self, file_bytes: u64) {
        self.file_bytes = file_bytes;
    }

    pub(super) fn on_failed(&mut self) {
        self.saved = None;
    }
}
