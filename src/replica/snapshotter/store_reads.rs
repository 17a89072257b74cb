//! Shows whether the snapshots for other members wait for this member's own disk, and not for a receiver or a rate
//! limit.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use actd_kit::sim;

#[derive(Default)]
pub struct StoreReads {
    in_progress: AtomicUsize,
    /// Grows whenever a job makes progress.
    step: AtomicU64,
}

/// Exists while a job reads the store.
pub(super) struct Reading<'a> {
    reads: &'a StoreReads,
}

impl StoreReads {
    /// Returns a progress counter, or `None` if no job is reading the store. If repeated calls return the same number,
    /// a read of the store hangs.
    pub fn current_step(&self) -> Option<u64> {
        if self.in_progress.load(Relaxed) == 0 {
            return None;
        }
        Some(self.step.load(Relaxed))
    }

    pub(super) fn begin(&self) -> Reading<'_> {
        self.count_step();
        self.in_progress.fetch_add(1, Relaxed);
        if let Some(machine) = sim::machine()
            && let Some(delay) = machine.turn_delay("snapshot_reads")
        {
            machine.sleep(delay);
        }
        Reading { reads: self }
    }

    pub(super) fn count_step(&self) {
        self.step.fetch_add(1, Relaxed);
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.reads.in_progress.fetch_sub(1, Relaxed);
    }
}
