//! The log writer. This actor combines queued appends into one write and one sync.
//!
//! The log writer owns the open log. Raft limits the bytes in its mailbox to the knob `unsynced_bytes`. At this limit, raft
//! prepares no new appends, so the next append becomes larger. The server sends [`Control::Stop`] after raft has stopped.
//!
//! With the knob `syncs_per_second`, a batch waits for its turn and grows meanwhile. Full batches and snapshots do not wait, nor
//! do the appends for which raft sends [`Control::Hurry`].
//!
//! Invariants:
//! 1. Before [`WalNotice::Persisted`] is sent, all appends up to its number are synced. Exception: appends whose field
//!    [`Append::must_sync`] is false may still be lost in a crash.
//! 2. A failed write or sync ends the process, so no write is acknowledged after it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::{raftpb, walpb};
use actd_kit::actor::{
    Actor, Knob, Mailbox, Message, NoEffect, Sender, Stats, Turn,
    placement::{ActorThreads, StopSignal},
    shell::Flow,
    tuning::ActorState,
};

use super::{AppendStats, Error, Wal};

/// Entries and state that raft appends to the log. Appends are written in the order in which raft sends them.
#[derive(Debug)]
pub struct Append {
    /// Number that raft has given to this append. Later appends have higher numbers. [`WalNotice::Persisted`] confirms
    /// all appends up to a number.
    pub number: u64,
    /// A snapshot from the leader, which replaces all earlier entries. Its record is written before `entries`.
    pub snapshot: Option<walpb::Snapshot>,
    pub entries: Vec<raftpb::Entry>,
    pub hard_state: Option<raftpb::HardState>,
    /// Whether this append must be synced. False if the append only changes the commit index, which may be lost in a
    /// crash.
    pub must_sync: bool,
}

const APPEND_OVERHEAD_BYTES: usize = 64;

impl Message for Append {
    const KINDS: &'static [&'static str] = &["append"];

    fn bytes(&self) -> usize {
        self.entries.iter().map(|e| e.data.as_ref().map_or(0, |d| d.len()) + 64).sum::<usize>() + APPEND_OVERHEAD_BYTES
    }
}

/// Messages from the log writer to raft.
#[derive(Debug)]
pub enum WalNotice {
    /// All appends up to this number are durable, except those that need no sync.
    Persisted(u64),
    /// The log contains a snapshot record at this index, so raft may drop the entries up to this index from memory.
    SnapshotRecorded(u64),
    /// A write or sync failed. The process is about to exit.
    Failed,
}

/// Control messages to the log writer. It handles them before queued appends.
#[derive(Debug)]
pub enum Control {
    /// Writes a snapshot record and deletes the segments that are no longer needed.
    RecordSnapshot(walpb::Snapshot),
    /// A vote waits for the appends up to this number, so they must not wait for the rate of syncs.
    Hurry(u64),
    /// Writes have paused, so the space of deleted segments can be freed at once.
    Idle,
    /// Writes and syncs all queued appends, and then drops the channel. The applier may have applied their entries, so the
    /// store's last checkpoint must wait for this.
    Stop(StopSignal),
}

/// A callback that receives the statistics of each write, for metrics.
pub type WriteCallback = Arc<dyn Fn(&AppendStats) + Send + Sync>;

/// When a batch reaches this size, it is written, even if more appends are queued. Without this limit a single write
/// could take so long that raft would consider the disk stuck.
const BATCH_BYTES_MAX: usize = 8 << 20;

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
        self.hard_state = append.hard_state.or(self.hard_state.take());
        self.must_sync |= append.must_sync;
        self.number = Some(append.number);
    }
}

/// The logic of the log writer. It collects appends and writes them to the log in batches.
pub struct Writer {
    wal: Wal,
    keep_files: usize,
    batch: AppendBatch,
    on_write: WriteCallback,
}

impl Writer {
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
            (self.on_write)(&self.wal.install_snapshot(snapshot, hard_state)?);
        }
        self.batch.add(append);
        Ok(if self.batch.bytes < BATCH_BYTES_MAX { durable_number } else { self.write()? })
    }

    /// Writes the batch, and syncs it if one of its appends requires this. Returns the number of the newest append, or
    /// `None` if the batch is empty.
    pub fn write(&mut self) -> Result<Option<u64>, Error> {
        let batch = std::mem::take(&mut self.batch);
        if batch.number.is_some() {
            (self.on_write)(&self.wal.append(&batch.entries, batch.hard_state.as_ref(), batch.must_sync)?);
            if !batch.must_sync {
                // A commit index needs no sync, but should survive a kill.
                (self.on_write)(&self.wal.write_buffered()?);
            }
        }
        Ok(batch.number)
    }

    /// Writes a snapshot record and deletes the segments that are no longer needed.
    fn write_snapshot_record(&mut self, record: &walpb::Snapshot) -> Result<(), Error> {
        self.wal.append_snapshot(record)?;
        // If old segments cannot be deleted now, the writer tries again after the next snapshot record.
        if let Err(e) = self.wal.purge(record.index(), self.keep_files) {
            tracing::warn!("cannot delete old segments of the write-ahead log: {e}");
        }
        self.wal.check_not_poisoned()
    }

    /// Writes and syncs the batch and all buffered records.
    pub fn finish(&mut self) -> Result<(), Error> {
        self.write()?;
        self.wal.sync_all().map(drop)
    }
}

pub type WalSender = Sender<Append, Control>;

/// The highest value of the knob `unsynced_bytes`, by which raft limits the mailbox.
const MAILBOX_BYTES_MAX: usize = 1 << 30;
/// A turn ends after a millisecond. If so many appends are still queued then, they join the batch before it is synced.
const QUEUED_APPENDS_MAX: usize = 64;

/// Starts the log writer. After its mailbox was full, it wakes `raft` as soon as half of the mailbox is free. No append
/// waits longer than `wait_max` for the rate of syncs.
pub fn start<M, C>(
    actor_threads: &mut ActorThreads,
    raft: &Sender<M, C>,
    writer: Writer,
    wait_max: Duration,
    notify_raft: Box<dyn Fn(WalNotice) + Send>,
) -> WalSender {
    let (sender, mut mailbox) = Mailbox::new("wal", MAILBOX_BYTES_MAX / APPEND_OVERHEAD_BYTES, MAILBOX_BYTES_MAX);
    mailbox.wake_when_free(raft);
    let mailbox_stats = sender.stats.clone();
    // The registry takes the value that it first sees for the default.
    let unsynced_bytes = mailbox_stats.knob("unsynced_bytes");
    unsynced_bytes.set(actd_kit::memory::buffer_bytes(unsynced_bytes.value() as usize) as u64);
    actor_threads.start(mailbox, (), move || WalActor::new(writer, mailbox_stats, wait_max, notify_raft));
    sender
}

pub struct WalActor {
    writer: Writer,
    mailbox_stats: Arc<Stats>,
    syncs: Knob,
    wait_max: Duration,
    /// The time at which the batch is written, if it waits.
    write_at: Option<Instant>,
    /// The number of the newest append that is written.
    written_number: u64,
    /// The number of the newest append that must not wait.
    urgent_number: u64,
    notify_raft: Box<dyn Fn(WalNotice) + Send>,
    /// Set from [`Control::Stop`] until the mailbox is empty and the log is synced.
    stopped_tx: Option<StopSignal>,
}

impl WalActor {
    pub fn new(
        writer: Writer,
        mailbox_stats: Arc<Stats>,
        wait_max: Duration,
        notify_raft: Box<dyn Fn(WalNotice) + Send>,
    ) -> Self {
        Self {
            writer,
            syncs: mailbox_stats.knob("syncs_per_second"),
            mailbox_stats,
            wait_max,
            write_at: None,
            written_number: 0,
            urgent_number: 0,
            notify_raft,
            stopped_tx: None,
        }
    }

    /// Syncs everything, as soon as the last append has left the mailbox.
    fn finish_stop(&mut self) {
        if self.mailbox_stats.depth() > 0 {
            return;
        }
        if let Err(e) = self.writer.finish() {
            self.exit_on_error(e);
        }
        self.stopped_tx = None;
    }

    fn exit_on_error(&self, error: Error) -> ! {
        tracing::error!("{error}; the process exits, because it can no longer store writes");
        (self.notify_raft)(WalNotice::Failed);
        actd_kit::actor::shell::exit()
    }

    fn report_durable(&mut self, durable_number: Result<Option<u64>, Error>) {
        match durable_number {
            Ok(None) => {}
            Ok(Some(number)) => {
                self.written_number = number;
                (self.notify_raft)(WalNotice::Persisted(number));
            }
            Err(e) => self.exit_on_error(e),
        }
    }
}

impl Actor for WalActor {
    type Message = Append;
    type Control = Control;
    type Effect = NoEffect;

    fn on_message(&mut self, append: Append, _: &mut Turn<Self>) {
        let durable_number = self.writer.add(append);
        self.report_durable(durable_number);
    }

    fn on_control(&mut self, message: Control, _: &mut Turn<Self>) -> Flow {
        match message {
            Control::RecordSnapshot(record) => {
                if let Err(e) = self.writer.write_snapshot_record(&record) {
                    self.exit_on_error(e);
                }
                (self.notify_raft)(WalNotice::SnapshotRecorded(record.index()));
                Flow::Continue
            }
            Control::Hurry(number) => {
                self.urgent_number = number;
                Flow::Continue
            }
            Control::Idle => {
                self.writer.wal.free_deleted_segment();
                Flow::Continue
            }
            Control::Stop(stopped_tx) => {
                self.mailbox_stats.set_state(ActorState::Running);
                self.stopped_tx = Some(stopped_tx);
                self.write_at = None;
                Flow::Continue
            }
        }
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        if self.stopped_tx.is_some() {
            return self.finish_stop();
        }
        let has_next_turn = self.mailbox_stats.controls.next_batch_max() > 0;
        if has_next_turn && self.mailbox_stats.depth() >= QUEUED_APPENDS_MAX {
            return;
        }
        let must_sync = self.writer.batch.must_sync;
        let is_urgent = self.written_number < self.urgent_number;
        let deadline = self.write_at.take().unwrap_or(turn.now + self.wait_max);
        if must_sync && !is_urgent && turn.now < deadline {
            self.write_at = self.syncs.wait(turn.now).map(|until| until.min(deadline));
        }
        if self.write_at.is_none() {
            if must_sync {
                self.syncs.spend_without_debt(1.0, turn.now);
            }
            let durable_number = self.writer.write();
            self.report_durable(durable_number);
        }
    }

    fn next_wake(&self) -> Option<Instant> {
        self.write_at
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::{
        actor::{Mailbox, stepped::SteppedActor},
        disk::sim::SimDisk,
    };

    use super::*;
    use crate::wal::{Options, tests as log_tests};

    /// Creates a message to the log writer that appends entries with these indexes.
    fn append(number: u64, term: u64, indexes: std::ops::RangeInclusive<u64>) -> Append {
        let entry = |index| raftpb::Entry { term: Some(term), index: Some(index), ..Default::default() };
        Append { number, snapshot: None, entries: indexes.map(entry).collect(), hard_state: None, must_sync: true }
    }

    /// Collects the appends in one batch. Returns index and term of the entries that would be written.
    fn batched_entries(appends: Vec<Append>) -> Vec<(u64, u64)> {
        let mut batch = AppendBatch::default();
        appends.into_iter().for_each(|append| batch.add(append));
        batch.entries.iter().map(|entry| (entry.index(), entry.term())).collect()
    }

    fn new_actor(wal: Wal, mailbox_stats: Arc<Stats>) -> WalActor {
        WalActor::new(Writer::new(wal, 1, Arc::new(|_| ())), mailbox_stats, Duration::from_millis(80), Box::new(|_| ()))
    }

    fn empty_mailbox() -> Arc<Stats> {
        Arc::new(Stats::new("wal", Append::KINDS, 1, 1))
    }

    #[test]
    fn appends_wait_for_the_rate_of_syncs_but_votes_do_not() {
        let options = Options { disk: Arc::new(SimDisk::default()), ..Options::new(log_tests::dir()) };
        let mut actor = new_actor(Wal::create(options, &log_tests::metadata(), &[], None).unwrap(), empty_mailbox());
        let (syncs, start) = (actor.syncs.clone(), Instant::now() + Duration::from_secs(1));
        let mut durable_after = |ms, number: Option<u64>, urgent: Option<u64>| {
            let turn = &mut Turn::new(start + Duration::from_millis(ms));
            urgent.into_iter().for_each(|number| _ = actor.on_control(Control::Hurry(number), turn));
            number.into_iter().for_each(|number| actor.on_message(append(number, 1, number..=number), turn));
            actor.on_turn_end(turn);
            (actor.written_number, actor.next_wake().map(|at| (at - start).as_millis()))
        };
        syncs.set(20);
        assert_eq!(durable_after(0, Some(1), None), (1, None));
        assert_eq!(durable_after(1, None, None), (1, None));
        assert_eq!(durable_after(2, Some(2), None), (1, Some(48)));
        assert_eq!(durable_after(30, Some(3), None), (1, Some(48)));
        assert_eq!(durable_after(48, None, None), (3, None));
        assert_eq!(durable_after(50, Some(4), None), (3, Some(98)));
        assert_eq!(durable_after(51, None, Some(4)), (4, None));
        assert_eq!(durable_after(52, Some(5), None), (4, Some(101)), "the vote has left no debt");
        syncs.set(10);
        assert_eq!(durable_after(60, None, None), (5, None));
        assert_eq!(durable_after(61, Some(6), None), (5, Some(141)), "no append waits longer than 80 ms");
        assert_eq!(durable_after(141, None, None), (6, None));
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
        let mut writer = Writer::new(wal, 1, Arc::new(|_| ()));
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

    #[test]
    fn a_deleted_segment_is_closed_when_writes_pause() {
        let options = log_tests::small_segments(&SimDisk::default());
        let mut wal = Wal::create(options, &log_tests::metadata(), &[], None).unwrap();
        for index in 1..=3 {
            wal.append(&[log_tests::entry(1, index, &[1; 600])], Some(&log_tests::state(1, 7, index)), true).unwrap();
        }
        let mut actor = new_actor(wal, empty_mailbox());
        let mut is_open_after = |message| {
            let _ = actor.on_control(message, &mut Turn::new(std::time::Instant::now()));
            actor.writer.wal.deleted_segment.is_some()
        };
        assert!(is_open_after(Control::RecordSnapshot(log_tests::snapshot(3, 1))));
        assert!(!is_open_after(Control::Idle));
    }

    #[test]
    fn a_stop_writes_all_queued_appends() {
        let disk = SimDisk::default();
        let options = Options { disk: Arc::new(disk.clone()), ..Options::new(log_tests::dir()) };
        let wal = Wal::create(options.clone(), &log_tests::metadata(), &[], None).unwrap();
        let (sender, mailbox) = Mailbox::new("wal", 64, 1 << 20);
        let mut actor = SteppedActor::new(mailbox, new_actor(wal, sender.stats.clone()));
        sender.stats.set_state(ActorState::Paused);
        sender.stats.controls.batch_max.store(1, std::sync::atomic::Ordering::Relaxed);
        (1..=3).for_each(|number| sender.try_send(append(number, 1, number..=number)).unwrap());
        let (stopped_tx, stopped_rx) = flume::bounded(0);
        sender.control(Control::Stop(stopped_tx));
        let has_stopped = [(); 3].map(|()| {
            actor.turn(Instant::now());
            stopped_rx.is_disconnected()
        });
        assert_eq!(has_stopped, [false, false, true]);
        drop(actor);
        disk.crash(0);
        assert_eq!(Wal::open(options).unwrap().1.entries.len(), 3);
    }

    #[test]
    fn a_long_queue_shares_few_syncs() {
        let options = Options { disk: Arc::new(SimDisk::default()), ..Options::new(log_tests::dir()) };
        let wal = Wal::create(options, &log_tests::metadata(), &[], None).unwrap();
        let (sender, mailbox) = Mailbox::new("wal", 1_000, 1 << 20);
        let mut actor = SteppedActor::new(mailbox, new_actor(wal, sender.stats.clone()));
        sender.stats.controls.batch_max.store(100, std::sync::atomic::Ordering::Relaxed);
        (1..=300).for_each(|number| sender.try_send(append(number, 1, number..=number)).unwrap());
        let written = [(); 3].map(|()| {
            actor.turn(Instant::now());
            actor.core().written_number
        });
        assert_eq!(written, [0, 0, 300]);
    }
}
