//! The core of the WAL writer: collects appends in batches, and writes them to the log.

use std::sync::Arc;

use actd_client::pb::{raftpb, walpb};
use actd_kit::actor::Message;

use super::{Append, AppendStats, Error, Wal};

/// A callback that receives the statistics of each write, for metrics.
pub type WriteCallback = Arc<dyn Fn(&AppendStats) + Send + Sync>;

/// When a batch reaches this size, it is written, even if more appends are queued. Without this limit a single write
/// could take so long that raft would consider the disk stuck.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// The logic of the WAL writer. It collects appends and writes them to the log in batches.
pub struct WalWriter {
    pub(super) wal: Wal,
    keep_files: usize,
    batch: AppendBatch,
    on_write: WriteCallback,
}

impl WalWriter {
    /// After each snapshot record, the writer deletes segments that a restart does not need, until `keep_files` are
    /// left. If `keep_files` is 0, all segments are kept.
    pub fn new(wal: Wal, keep_files: usize, on_write: WriteCallback) -> Self {
        Self { wal, keep_files, batch: AppendBatch::default(), on_write }
    }

    /// Adds an append to the batch, and writes the batch if it is large enough. If appends were written, returns the
    /// number of the newest one.
    pub fn add(&mut self, append: Append) -> Result<Option<u64>, Error> {
        let mut durable_number = None;
        if let Some(snapshot) = &append.snapshot {
            // Write the earlier appends first. If their entries followed the snapshot record in the log, a restart
            // would use them, although the snapshot has replaced them.
            durable_number = self.write()?;
            let hard_state = append.hard_state.as_ref().expect("a snapshot comes with the hard state that commits it");
            let stats = self.wal.install_snapshot(snapshot, hard_state)?;
            (self.on_write)(&stats);
        }
        self.batch.add(append);
        if self.batch.bytes >= BATCH_BYTES_MAX {
            durable_number = self.write()?;
        }
        Ok(durable_number)
    }

    /// Writes the batch, and syncs it if one of its appends requires this. Returns the number of the newest append, or
    /// `None` if the batch is empty.
    pub fn write(&mut self) -> Result<Option<u64>, Error> {
        let batch = std::mem::take(&mut self.batch);
        let Some(number) = batch.number else { return Ok(None) };
        let stats = self.wal.append(&batch.entries, batch.hard_state.as_ref(), batch.must_sync)?;
        (self.on_write)(&stats);
        if !batch.must_sync {
            // The batch only changes the commit index, which needs no sync. Still pass it to the kernel, so that it
            // survives if the process is killed.
            let stats = self.wal.write_buffered()?;
            (self.on_write)(&stats);
        }
        Ok(Some(number))
    }

    /// Writes a snapshot record and deletes the segments that are no longer needed.
    pub(super) fn write_snapshot_record(&mut self, record: &walpb::Snapshot) -> Result<(), Error> {
        self.wal.append_snapshot(record)?;
        let purged = self.wal.purge(record.index(), self.keep_files);
        // If old segments cannot be deleted now, the writer tries again after the next snapshot record.
        if let Err(e) = purged {
            tracing::warn!("cannot delete old write-ahead log segments: {e}");
        }
        // But if `purge` has failed to sync the directory, the log is poisoned: it refuses all further writes. Return
        // that error.
        self.wal.check_not_poisoned()
    }

    /// Returns whether the batch contains an append that must be synced.
    pub(super) fn must_sync(&self) -> bool {
        self.batch.must_sync
    }

    /// Writes and syncs the batch and all buffered records.
    pub fn finish(&mut self) -> Result<(), Error> {
        self.write()?;
        self.wal.sync_all()?;
        Ok(())
    }
}

/// Appends that are written and synced together.
#[derive(Default)]
struct AppendBatch {
    bytes: usize,
    entries: Vec<raftpb::Entry>,
    hard_state: Option<raftpb::HardState>,
    must_sync: bool,
    /// Number of the newest append in the batch.
    number: Option<u64>,
}

impl AppendBatch {
    fn add(&mut self, append: Append) {
        self.bytes += append.bytes();
        if let Some(first) = append.entries.first() {
            // Entries of a new leader replace entries of an older leader that are still in the batch.
            let kept = self.entries.partition_point(|entry| entry.index() < first.index());
            self.entries.truncate(kept);
        }
        self.entries.extend(append.entries);
        // A hard state replaces all earlier ones, so only the newest is written.
        if append.hard_state.is_some() {
            self.hard_state = append.hard_state;
        }
        self.must_sync |= append.must_sync;
        self.number = Some(append.number);
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::disk::sim::SimDisk;

    use super::*;
    use crate::wal::{
        Options,
        tests::{self as log_tests, append},
    };

    /// Collects the appends in one batch. Returns index and term of the entries that would be written.
    fn batched_entries(appends: Vec<Append>) -> Vec<(u64, u64)> {
        let mut batch = AppendBatch::default();
        appends.into_iter().for_each(|append| batch.add(append));
        batch.entries.iter().map(|entry| (entry.index(), entry.term())).collect()
    }

    #[test]
    fn replaced_entries_are_not_written() {
        // After a pause of its process, a member may receive entries from an old and a new leader at the same time.
        let appends = vec![append(1, 2, 5..=8), append(2, 3, 7..=7), append(3, 3, 8..=9)];
        assert_eq!(batched_entries(appends), [(5, 2), (6, 2), (7, 3), (8, 3), (9, 3)]);
        assert_eq!(batched_entries(vec![append(1, 2, 5..=8), append(2, 3, 4..=5)]), [(4, 3), (5, 3)]);
    }

    #[test]
    fn large_batches_are_written_in_several_steps() {
        let options = Options { disk: Arc::new(SimDisk::default()), ..Options::new(log_tests::dir()) };
        let wal = Wal::create(options, &log_tests::metadata(), &[], None).unwrap();
        let mut writer = WalWriter::new(wal, 1, Arc::new(|_| ()));
        let durable_numbers: Vec<Option<u64>> = (1..=9)
            .map(|number| {
                let mut append = append(number, 1, number..=number);
                append.entries[0].data = Some(vec![0; 2 << 20].into());
                writer.add(append).unwrap()
            })
            .collect();
        assert_eq!(durable_numbers.iter().flatten().collect::<Vec<_>>(), [&4, &8]);
        assert_eq!(writer.write().unwrap(), Some(9));
    }
}
