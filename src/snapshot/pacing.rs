//! Slows down the transfer of the store to a learner while clients write, so that they notice it less.
//!
//! A voter gets its snapshot at full speed, because the cluster tolerates fewer failures until the voter has caught up.
//!
//! After the transfer, the learner needs all entries that were written meanwhile, and the leader keeps only a limited
//! amount of them. So the pauses end early if much is written, and a second transfer to the same learner has no pauses.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::actor::threads::Pacer;

/// The pause after each millisecond of work.
const PAUSE: Duration = Duration::from_millis(4);
/// Limit for the sum of all pauses of a transfer.
const PAUSE_TOTAL_MAX: Duration = Duration::from_secs(60);
/// An entry needs about this many bytes more in memory than in the log.
const ENTRY_OVERHEAD: u64 = 128;

pub struct TransferPacing {
    /// Bytes written to the log since the process started.
    log_bytes: Arc<AtomicU64>,
    new_entry_bytes_max: u64,
    /// The learners that have got a transfer with pauses.
    paced_learners: Mutex<BTreeSet<u64>>,
}

/// Pauses one transfer.
pub struct TransferPacer {
    pacer: Pacer,
    log_bytes: Arc<AtomicU64>,
    /// The pauses end when [`entry_bytes`] reaches this value.
    last_entry_bytes: u64,
}

/// Returns a number that grows by the memory of each new entry.
fn entry_bytes(log_bytes: &AtomicU64, applied_index: u64) -> u64 {
    log_bytes.load(Relaxed) + applied_index * ENTRY_OVERHEAD
}

impl TransferPacing {
    /// The pauses of a transfer end when the entries since its start need `new_entry_bytes_max` of memory.
    pub fn new(log_bytes: Arc<AtomicU64>, new_entry_bytes_max: u64) -> Self {
        Self { log_bytes, new_entry_bytes_max, paced_learners: Mutex::default() }
    }

    pub fn start(&self, member: u64, is_learner: bool, applied_index: u64) -> TransferPacer {
        let pauses = is_learner && self.paced_learners.lock().unwrap_or_else(PoisonError::into_inner).insert(member);
        let last_entry_bytes = entry_bytes(&self.log_bytes, applied_index) + self.new_entry_bytes_max;
        TransferPacer {
            pacer: Pacer::new(PAUSE, PAUSE_TOTAL_MAX),
            log_bytes: self.log_bytes.clone(),
            last_entry_bytes: if pauses { last_entry_bytes } else { 0 },
        }
    }
}

impl TransferPacer {
    /// Pauses if a pause is due.
    pub fn step(&mut self, applied_index: impl FnOnce() -> u64) {
        let Self { pacer, log_bytes, last_entry_bytes } = self;
        // A `Pacer` pauses only while this number changes.
        pacer.step(|| entry_bytes(log_bytes, applied_index()).min(*last_entry_bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_transfer_to_a_learner_pauses() {
        let pacing = TransferPacing::new(Arc::new(5000.into()), 1000);
        let end_of_pauses = |member, is_learner| pacing.start(member, is_learner, 10).last_entry_bytes;
        assert_eq!(end_of_pauses(1, false), 0);
        assert_eq!(end_of_pauses(1, true), 6000 + 10 * ENTRY_OVERHEAD);
        assert_eq!(end_of_pauses(1, true), 0);
        assert_ne!(end_of_pauses(2, true), 0);
    }
}
