//! Writes checkpoints of the store in the background, so that its memory is freed and old log entries can be deleted.
//!
//! A checkpoint costs a dozen syncs and leaves a piece on the disk. So it waits until there are enough changes, until
//! writes pause, or for [`CHECKPOINT_AGE_MAX`]. In between, only the applied index is synced.
//!
//! After every `--snapshot-count` entries or 64 MiB of log, raft is told up to which index the store is durable. Raft then
//! writes a snapshot record to the write-ahead log and truncates the log. After a start, both are counted from the last record.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use actd_kit::actor::timers::QUIET_INTERVAL;
use actd_store::storage::{Backlog, Error, Storage, layout::Progress};

use crate::{
    metrics::Metrics,
    raft::{self, RaftSender},
};

/// The log is truncated after this many bytes, even if there were fewer than `--snapshot-count` entries.
const CHECKPOINT_LOG_BYTES: u64 = 64 << 20;
/// A `--snapshot-count` below this, its default, forces checkpoints. A higher one waits for the next checkpoint.
const SNAPSHOT_COUNT_DEFAULT: u64 = 10_000;
const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(30);

/// Interval between updates while much is written.
const BUSY_SYNC_INTERVAL: Duration = Duration::from_millis(500);
/// A sync is due when this many entries were applied since the last one, or this many bytes were written to the log.
const SYNC_ENTRIES: u64 = 100;
const SYNC_LOG_BYTES: u64 = 256 << 10;
/// With fewer writes, a sync is due after this many checks.
const QUIET_CHECKS_MAX: u32 = 5;
/// Number of updates when writes have stopped: one sees the last writes, and the next one sees that there are no more.
const IDLE_UPDATES: u32 = 2;

/// Decides when [`Checkpoints::update`] runs. A sync costs as much CPU time as several writes, so it is delayed while
/// there are few writes. Those writes are already durable in the log.
pub struct Schedule {
    sync_entries: u64,
    /// The applied index and the bytes of log at the last update.
    updated: (u64, u64),
    /// The applied index at the last check.
    checked_index: u64,
    checks_since_update: u32,
    checks_since_write: u32,
    is_busy: bool,
}

impl Schedule {
    pub fn new(entries_per_checkpoint: u64) -> Self {
        let sync_entries = SYNC_ENTRIES.min(entries_per_checkpoint);
        Self {
            sync_entries,
            updated: (0, 0),
            checked_index: 0,
            // The first check is due.
            checks_since_update: QUIET_CHECKS_MAX,
            checks_since_write: 0,
            is_busy: true,
        }
    }

    /// Returns the time until the next call of [`Self::is_due`].
    pub fn interval(&self) -> Duration {
        if self.is_busy { BUSY_SYNC_INTERVAL } else { QUIET_INTERVAL }
    }

    pub fn is_due(&mut self, applied: u64, log_bytes: u64) -> bool {
        let has_written = std::mem::replace(&mut self.checked_index, applied) != applied;
        self.checks_since_write = if has_written { 0 } else { self.checks_since_write.saturating_add(1) };
        self.checks_since_update += 1;
        let has_much = applied - self.updated.0 >= self.sync_entries || log_bytes - self.updated.1 >= SYNC_LOG_BYTES;
        let has_stopped = (1..=IDLE_UPDATES).contains(&self.checks_since_write);
        self.is_busy = has_much || self.is_busy && has_stopped;
        let is_due = has_much || has_stopped || self.checks_since_update >= QUIET_CHECKS_MAX;
        if is_due {
            (self.updated, self.checks_since_update) = ((applied, log_bytes), 0);
        }
        is_due
    }
}

pub struct Wiring {
    pub storage: Arc<dyn Storage>,
    pub raft: RaftSender,
    /// Returns how far the store has applied the log. The newest changes might not be synced yet.
    pub progress: Box<dyn Fn() -> Progress + Send>,
    /// Called with the progress of the store after each checkpoint.
    pub record_progress: Box<dyn Fn(Progress) + Send>,
    pub entries_per_checkpoint: u64,
    /// The index of the log's last snapshot record when the process started.
    pub snapshot_index: u64,
    /// Bytes written to the log after that index, also by earlier processes.
    pub log_bytes: Arc<AtomicU64>,
    pub metrics: Metrics,
}

pub struct Checkpoints {
    wiring: Wiring,
    /// The applied index at the last update. 0 before the first one.
    updated_index: u64,
    /// The applied index and the time of the last checkpoint.
    stored: Option<(u64, Instant)>,
    /// The index and the value of [`Wiring::log_bytes`] at which the log was last truncated.
    truncated: (u64, u64),
    /// Whether raft was told that no entries were applied since the last update or checkpoint.
    has_reported_idle: bool,
    lacks_room: bool,
}

impl Checkpoints {
    pub fn new(wiring: Wiring) -> Self {
        let truncated = (wiring.snapshot_index, 0);
        wiring.metrics.store_disk_bytes.set(wiring.storage.disk_bytes() as f64);
        Self { wiring, updated_index: 0, stored: None, truncated, has_reported_idle: false, lacks_room: false }
    }

    /// Writes a checkpoint if one is due, and updates the metric of the disk usage. Called regularly.
    pub fn update(&mut self, now: Instant) {
        // IMPORTANT: read the index before the checkpoint, so that the checkpoint covers all batches up to this index.
        let progress = (self.wiring.progress)();
        let (applied, log_bytes) = (progress.applied_index, self.wiring.log_bytes.load(Ordering::Relaxed));
        let is_idle = std::mem::replace(&mut self.updated_index, applied) == applied;
        let has_many_entries = applied - self.truncated.0 > self.wiring.entries_per_checkpoint;
        let has_many_bytes = log_bytes - self.truncated.1 > CHECKPOINT_LOG_BYTES;
        let is_due = match self.wiring.storage.backlog() {
            // Somebody else has written a checkpoint, which only has to be recorded.
            Backlog::None => self.stored.is_none_or(|(index, _)| index < applied),
            Backlog::Due | Backlog::Full | Backlog::Overflow => true,
            Backlog::Large if is_idle => true,
            _ if has_many_entries && self.wiring.entries_per_checkpoint < SNAPSHOT_COUNT_DEFAULT => true,
            _ => has_many_bytes || self.stored.is_none_or(|(_, time)| now - time >= CHECKPOINT_AGE_MAX),
        };
        let is_stored = is_due && self.write_checkpoint();
        if is_stored {
            self.stored = Some((applied, now));
            (self.wiring.record_progress)(progress);
            if has_many_entries || has_many_bytes {
                self.truncated = (applied, log_bytes);
                self.wiring.raft.control(raft::Control::StoreSynced(applied));
            }
        } else if !is_idle && let Err(e) = self.wiring.storage.sync_applied() {
            panic!("cannot sync the store: {e}");
        }
        self.has_reported_idle &= is_idle && !is_stored;
        if is_idle && !std::mem::replace(&mut self.has_reported_idle, true) {
            self.wiring.raft.control(raft::Control::StoreIdle(self.stored.map_or(0, |(index, _)| index)));
        }
        self.wiring.metrics.store_disk_bytes.set(self.wiring.storage.disk_bytes() as f64);
    }

    /// Returns false if the disk has no room.
    fn write_checkpoint(&mut self) -> bool {
        let began = Instant::now();
        let result = self.wiring.storage.checkpoint();
        match &result {
            Ok(()) => self.wiring.metrics.store_sync_times.record(began.elapsed()),
            Err(Error::Refused(_)) if self.lacks_room => {}
            Err(Error::Refused(e)) => {
                tracing::warn!(
                    "cannot write a checkpoint: {e}; the changes stay in memory and in the log until there is space"
                )
            }
            Err(e) => panic!("cannot sync the store: {e}"),
        }
        self.lacks_room = result.is_err();
        result.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::actor::Inbox;
    use actd_store::storage::MemStorage;

    use super::*;

    #[test]
    fn few_writes_wait_for_their_sync_unless_they_stop() {
        let mut schedule = Schedule::new(10_000);
        let mut due_checks = |states: &[(u64, u64)]| -> String {
            states.iter().map(|(applied, bytes)| if schedule.is_due(*applied, *bytes) { 'x' } else { '-' }).collect()
        };
        assert_eq!(due_checks(&[1, 2, 3, 4, 5, 6].map(|applied| (applied, 0))), "x----x");
        assert_eq!(due_checks(&[(106, 0), (206, 0), (207, SYNC_LOG_BYTES)]), "xxx");
        assert_eq!(due_checks(&[(207, SYNC_LOG_BYTES); 12]), "xx----x----x");
    }

    #[test]
    fn checkpoints_depend_on_the_size_of_the_log_and_on_pauses() {
        let (raft, raft_inbox) = Inbox::new("raft", 100, 1000);
        let applied = Arc::new(AtomicU64::new(0));
        let wiring = Wiring {
            storage: Arc::new(MemStorage::new()),
            raft,
            progress: Box::new({
                let applied = applied.clone();
                move || Progress { applied_index: applied.load(Ordering::Relaxed), revision: 1 }
            }),
            record_progress: Box::new(|_| ()),
            entries_per_checkpoint: 10_000,
            snapshot_index: 0,
            log_bytes: Arc::default(),
            metrics: Metrics::default(),
        };
        let log_bytes = wiring.log_bytes.clone();
        let mut checkpoints = Checkpoints::new(wiring);
        let mut report_after_update = || {
            checkpoints.update(Instant::now());
            raft_inbox.try_recv_control().map(|control| match control {
                raft::Control::StoreSynced(index) => ("synced", index),
                raft::Control::StoreIdle(index) => ("idle", index),
                _ => panic!("unexpected message"),
            })
        };
        for (index, bytes, expected) in [(1, 1, None), (2, CHECKPOINT_LOG_BYTES, Some(("synced", 2))), (3, 1, None)] {
            applied.store(index, Ordering::Relaxed);
            log_bytes.fetch_add(bytes, Ordering::Relaxed);
            assert_eq!(report_after_update(), expected);
            assert_eq!(report_after_update(), Some(("idle", index)));
            assert_eq!(report_after_update(), None);
        }
    }
}
