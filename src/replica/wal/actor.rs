//! The shell of the WAL writer: decides when a batch is written, and tells raft what is durable.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::{
    Actor, Knob, NoEffect, Sender, Stats, Turn,
    placement::{ActorThreads, StopSignal},
    shell::Flow,
    tuning::ActorState,
};

use super::{Append, Control, Error, WalNotice, WalSender, WalWriter, messages};

/// If at least this many appends are still queued at the end of a turn, the batch is not written yet, so that they
/// share its sync. A turn lasts at most a millisecond, which may be too short to empty the mailbox.
const QUEUED_APPENDS_MAX: usize = 64;

/// Starts the WAL writer. After its mailbox was full, it wakes `raft` as soon as half of the mailbox is free. The knob
/// `syncs_per_second` delays no append by more than `wait_max`.
pub fn start<M, C>(
    actor_threads: &mut ActorThreads,
    raft: &Sender<M, C>,
    writer: WalWriter,
    wait_max: Duration,
    notify_raft: Box<dyn Fn(WalNotice) + Send>,
) -> WalSender {
    let (sender, mut mailbox) = messages::mailbox();
    mailbox.wake_when_free(raft);
    let mailbox_stats = sender.stats.clone();
    // Lower the knob `unsynced_bytes` if the process has little memory. Do this before the actor starts, because the
    // registry of actors records the knob's value at that time as its default.
    let unsynced_bytes = mailbox_stats.knob("unsynced_bytes");
    let fitted_bytes = actd_kit::memory::buffer_bytes(unsynced_bytes.value() as usize);
    unsynced_bytes.set(fitted_bytes as u64);
    actor_threads.start(mailbox, (), move || WalWriterActor::new(writer, mailbox_stats, wait_max, notify_raft));
    sender
}

struct WalWriterActor {
    writer: WalWriter,
    mailbox_stats: Arc<Stats>,
    /// The knob `syncs_per_second`.
    syncs: Knob,
    /// The longest time by which the knob `syncs_per_second` may delay a batch.
    wait_max: Duration,
    /// Set while the knob `syncs_per_second` delays the batch: the time at which the batch will be written.
    write_at: Option<Instant>,
    /// The number of the newest append that is written.
    written_number: u64,
    /// Appends up to this number are written without waiting for the knob `syncs_per_second`. Set by `Control::Hurry`.
    urgent_number: u64,
    notify_raft: Box<dyn Fn(WalNotice) + Send>,
    /// Set from [`Control::Stop`] until the mailbox is empty and the log is synced.
    stopped_tx: Option<StopSignal>,
}

impl WalWriterActor {
    fn new(
        writer: WalWriter,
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
        // Dropping the signal tells the server that the log is complete.
        self.stopped_tx = None;
    }

    /// Returns the time until which the knob `syncs_per_second` delays the batch, or `None` if it must be written now.
    fn next_write_at(&self, now: Instant) -> Option<Instant> {
        let is_urgent = self.written_number < self.urgent_number;
        if is_urgent || !self.writer.must_sync() {
            return None;
        }
        // A batch that is already delayed keeps its planned write time as the deadline, so later appends cannot delay
        // it further.
        let deadline = self.write_at.unwrap_or(now + self.wait_max);
        if now >= deadline {
            return None;
        }
        let allowed_at = self.syncs.wait(now)?;
        Some(allowed_at.min(deadline))
    }

    fn exit_on_error(&self, error: Error) -> ! {
        tracing::error!("{error}; exiting, because this member can no longer store writes");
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

impl Actor for WalWriterActor {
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
            }
            Control::Hurry(number) => self.urgent_number = number,
            Control::Idle => self.writer.wal.free_deleted_segment(),
            Control::Stop(stopped_tx) => {
                // Resume this actor in case an operator has paused it. Otherwise the queued appends would never be
                // written.
                self.mailbox_stats.set_state(ActorState::Running);
                self.stopped_tx = Some(stopped_tx);
                self.write_at = None;
            }
        }
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        if self.stopped_tx.is_some() {
            self.finish_stop();
            return;
        }
        // If many appends are queued, postpone the write, so that they join the batch in the next turn and share its
        // sync. A paused actor takes no more appends, so its batch must not wait for them.
        let is_paused = self.mailbox_stats.controls.next_batch_max() == 0;
        if !is_paused && self.mailbox_stats.depth() >= QUEUED_APPENDS_MAX {
            return;
        }
        self.write_at = self.next_write_at(turn.now);
        if self.write_at.is_some() {
            return;
        }
        if self.writer.must_sync() {
            // Count this sync against the knob `syncs_per_second`. An urgent or overdue sync comes earlier than the
            // knob allows, but must not make later batches wait longer.
            self.syncs.spend_without_debt(1.0, turn.now);
        }
        let durable_number = self.writer.write();
        self.report_durable(durable_number);
    }

    fn next_wake(&self) -> Option<Instant> {
        self.write_at
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::{
        actor::{Mailbox, Message, stepped::SteppedActor},
        disk::sim::SimDisk,
    };

    use super::*;
    use crate::wal::{
        Options, Wal,
        tests::{self as log_tests, append},
    };

    fn new_actor(wal: Wal, mailbox_stats: Arc<Stats>) -> WalWriterActor {
        WalWriterActor::new(
            WalWriter::new(wal, 1, Arc::new(|_| ())),
            mailbox_stats,
            Duration::from_millis(80),
            Box::new(|_| ()),
        )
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
