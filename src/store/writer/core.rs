//! The core of the actor: asks the three schedules what is due, and starts the effects in the right order.

use std::{
    io,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_kit::{
    actor::{self, Actor, Knob, Turn, placement::StopSignal, shell::Flow, turn::NO_TIMEOUT},
    sim,
};

use super::{
    Status, Wiring,
    checkpoints::{Checkpoints, Position},
    index::IndexSchedule,
    rewrites::{RewriteStep, Rewrites},
};
use crate::{
    apply::View,
    storage::{Error, Rewrite, RewritePlan, Storage, layout::Progress},
};

/// Interval at which a checkpoint checks whether the log has its entries.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub enum Message {
    Tick,
    Defragment,
    /// With the applied index of the checkpoint.
    CheckpointFixed(Result<u64, Error>),
    CheckpointEnded(Result<(), Error>),
    SyncEnded(Result<(), Error>),
    /// `None` if there is nothing to rewrite or to delete.
    RewritePlanned(Result<Option<RewritePlan>, Error>),
    RewriteRead(Result<Option<Rewrite>, Error>),
    /// With the size of the file.
    IndexSaved(io::Result<u64>),
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] = &["tick", "defragment", "checkpoint", "rewrite", "save_index"];

    fn kind(&self) -> usize {
        match self {
            Self::Tick => 0,
            Self::Defragment => 1,
            Self::CheckpointFixed(_) | Self::CheckpointEnded(_) | Self::SyncEnded(_) => 2,
            Self::RewritePlanned(_) | Self::RewriteRead(_) => 3,
            Self::IndexSaved(_) => 4,
        }
    }
}

pub enum Control {
    BeforeCleanUp(Arc<View>),
    Stop(StopSignal),
}

pub(super) enum Effect {
    BeginCheckpoint,
    /// Writes the checkpoint, and then records the progress.
    FinishCheckpoint(Progress),
    SyncApplied(u64),
    ReadRewrite {
        plan: RewritePlan,
        live_bytes: u64,
    },
    WriteRewrite(RewriteStep),
    SaveIndex(Arc<View>),
}

/// Work that needs a checkpoint first.
#[derive(Default)]
struct AfterCheckpoint {
    /// Save the index of this view.
    index: Option<Arc<View>>,
    defragment: bool,
}

/// A checkpoint whose content is fixed.
struct WaitForLog {
    index: u64,
    check_at: Instant,
}

/// What the thread `store-writer` does.
enum Step {
    Checkpoint { position: Position, progress: Progress, then: AfterCheckpoint },
    SyncApplied,
    Rewrite,
}

pub(super) struct StoreWriterCore {
    wiring: Wiring,
    current_store: Box<dyn Fn() -> Arc<dyn Storage> + Send>,
    /// The store to which `index` belongs.
    known_store: Weak<dyn Storage>,
    status: Arc<Status>,
    cache_bytes: Knob,
    checkpoints: Checkpoints,
    rewrites: Rewrites,
    index: IndexSchedule,
    step: Option<Step>,
    wait_for_log: Option<WaitForLog>,
    /// Whether a rewrite goes first, because the previous step was for checkpoints.
    is_rewrite_next: bool,
    /// Whether there was a tick since `checkpoints` was last asked for a checkpoint, and for a sync.
    may_checkpoint: bool,
    may_sync: bool,
    after_next_checkpoint: AfterCheckpoint,
    /// A view whose checkpoint is written. Its index waits until the previous one is saved.
    index_to_save: Option<Arc<View>>,
    is_saving_index: bool,
    is_stopping: bool,
    /// Dropped when the last checkpoint and the index are written.
    stop_signal: Option<StopSignal>,
}

impl StoreWriterCore {
    pub(super) fn new(
        wiring: Wiring,
        current_store: Box<dyn Fn() -> Arc<dyn Storage> + Send>,
        status: Arc<Status>,
        cache_bytes: Knob,
    ) -> Self {
        Self {
            checkpoints: Checkpoints::new(&wiring),
            rewrites: Rewrites::new(status.clone()),
            index: IndexSchedule::new(),
            known_store: Arc::downgrade(&current_store()),
            wiring,
            current_store,
            status,
            cache_bytes,
            step: None,
            wait_for_log: None,
            is_rewrite_next: false,
            may_checkpoint: false,
            may_sync: false,
            after_next_checkpoint: AfterCheckpoint::default(),
            index_to_save: None,
            is_saving_index: false,
            is_stopping: false,
            stop_signal: None,
        }
    }

    fn position(&self, view: &View) -> Position {
        Position::new(view, self.wiring.log_bytes.load(Relaxed))
    }

    fn on_tick(&mut self, turn: &mut Turn<Self>) {
        if self.is_stopping {
            return;
        }
        self.cache_bytes.set_used((self.current_store)().resize_cache(self.cache_bytes.value()) as f64);
        let view = self.wiring.view.load_full();
        let position = self.position(&view);
        turn.at_next_tick(self.checkpoints.on_tick(position), Message::Tick);
        self.may_checkpoint = true;
        self.may_sync = true;
        self.index.on_tick(&view.kv, position.log_bytes, turn.now);
        // Save the index only after the replay. Otherwise a compaction at a replayed revision would force a second
        // save.
        if self.checkpoints.is_replaying(position) {
            return;
        }
        // Only the newest view waits, so a slow disk would otherwise use up credits for nothing.
        if !self.has_index_work() {
            self.request_index_if_due(view);
        }
    }

    fn request_index_if_due(&mut self, view: Arc<View>) {
        if !(self.wiring.is_space_short)() && self.index.take_save(&view.kv) {
            self.after_next_checkpoint.index = Some(view);
        }
    }

    fn has_index_work(&self) -> bool {
        let waits_for_checkpoint = matches!(&self.step, Some(Step::Checkpoint { then, .. }) if then.index.is_some());
        waits_for_checkpoint
            || self.after_next_checkpoint.index.is_some()
            || self.index_to_save.is_some()
            || self.is_saving_index
    }

    /// Forgets the index of a store that a snapshot has replaced.
    fn check_store(&mut self) {
        let store = Arc::downgrade(&(self.current_store)());
        let is_same_store = store.ptr_eq(&self.known_store);
        self.known_store = store;
        if is_same_store {
            return;
        }
        self.index = IndexSchedule::new();
        self.after_next_checkpoint.index = None;
        self.index_to_save = None;
        if let Some(Step::Checkpoint { then, .. }) = &mut self.step {
            then.index = None;
        }
    }

    fn finish_checkpoint_if_durable(&mut self, turn: &mut Turn<Self>) {
        let (Some(wait), Some(Step::Checkpoint { progress, .. })) = (&mut self.wait_for_log, &self.step) else {
            return;
        };
        let needed_index = wait.index.max(progress.applied_index);
        // At a stop, the WAL writer has written all entries, but raft no longer says so.
        let is_durable = self.is_stopping || needed_index <= (self.wiring.durable_commit)();
        sim::plant_bug!(ManifestBeforeLog, let is_durable = true);
        if is_durable {
            self.wait_for_log = None;
            start(Effect::FinishCheckpoint(*progress), turn);
        } else {
            sim::count_branch("a checkpoint waits for the log");
            wait.check_at = turn.now + LOG_POLL_INTERVAL;
        }
    }

    fn on_checkpoint_ended(&mut self, result: Result<(), Error>, now: Instant) {
        let Some(Step::Checkpoint { position, then, .. }) = self.step.take() else {
            unreachable!("no checkpoint runs")
        };
        // Even without a checkpoint, a defragmentation can free the space that the next one needs.
        if then.defragment {
            self.rewrites.defragment();
        }
        match result {
            Ok(()) => {
                if let Some(notice) = self.checkpoints.on_written(position, now) {
                    (self.wiring.notify_raft)(notice);
                }
                self.index_to_save = then.index.or(self.index_to_save.take());
            }
            Err(e) if self.is_stopping => {
                tracing::warn!("cannot sync the store at shutdown: {e}; the next start replays the write-ahead log");
                // Only a lack of room allows another try.
                if !matches!(e, Error::Refused(_)) {
                    self.after_next_checkpoint.index = None;
                }
            }
            Err(Error::Refused(reason)) => {
                self.checkpoints.on_refused(&reason);
                if then.index.is_some() {
                    self.index.on_failed();
                }
            }
            Err(e) => panic!("cannot sync the store: {e}"),
        }
    }

    fn on_rewrite_planned(&mut self, result: Result<Option<RewritePlan>, Error>, turn: &mut Turn<Self>) {
        self.step = None;
        match result {
            Ok(Some(_)) if self.is_stopping => {}
            Ok(Some(plan)) => {
                let live_bytes = self.wiring.view.load().kv.sizes.in_use;
                start(Effect::ReadRewrite { plan, live_bytes }, turn);
            }
            Ok(None) => self.rewrites.on_finished(turn.now),
            Err(e) => self.rewrites.on_failed(&e, turn.now),
        }
    }

    /// Returns a checkpoint or a sync, if one is due.
    fn next_checkpoint_step(&mut self, now: Instant) -> Option<Effect> {
        // IMPORTANT: read the view before the checkpoint begins, so that the checkpoint contains it.
        let view = self.wiring.view.load();
        let position = self.position(&view);
        self.status.is_woken.store(false, Relaxed);
        let backlog = (self.current_store)().backlog();
        let is_requested = self.after_next_checkpoint.index.is_some() || self.after_next_checkpoint.defragment;
        let is_due = std::mem::take(&mut self.may_checkpoint) && self.checkpoints.is_due(position, backlog, now);
        let is_scheduled = !self.is_stopping && (is_due || self.checkpoints.is_urgent(backlog));
        if is_requested || is_scheduled {
            let then = std::mem::take(&mut self.after_next_checkpoint);
            self.step = Some(Step::Checkpoint { position, progress: view.progress(), then });
            return Some(Effect::BeginCheckpoint);
        }
        let mut durable = position;
        durable.applied_index = position.applied_index.min((self.wiring.durable_commit)());
        sim::plant_bug!(AppliedBeforeLog, durable.applied_index = position.applied_index);
        if std::mem::take(&mut self.may_sync) && self.checkpoints.take_sync(durable) {
            self.step = Some(Step::SyncApplied);
            return Some(Effect::SyncApplied(durable.applied_index));
        }
        if let Some(notice) = self.checkpoints.take_idle_notice() {
            (self.wiring.notify_raft)(notice);
        }
        None
    }

    fn next_rewrite_step(&mut self, now: Instant) -> Option<Effect> {
        if self.is_stopping {
            return None;
        }
        let step = self.rewrites.take_step(self.wiring.view.load().kv.is_cleaning, now)?;
        self.step = Some(Step::Rewrite);
        Some(Effect::WriteRewrite(step))
    }

    fn start_next_step(&mut self, turn: &mut Turn<Self>) {
        let now = turn.now;
        let effect = if self.is_rewrite_next {
            self.next_rewrite_step(now).or_else(|| self.next_checkpoint_step(now))
        } else {
            self.next_checkpoint_step(now).or_else(|| self.next_rewrite_step(now))
        };
        let Some(effect) = effect else { return };
        self.is_rewrite_next = !matches!(effect, Effect::WriteRewrite(_));
        start(effect, turn);
    }
}

/// No effect can be cancelled, so none has a timeout.
fn start(effect: Effect, turn: &mut Turn<StoreWriterCore>) {
    turn.run(effect, NO_TIMEOUT, Message::Tick);
}

impl Actor for StoreWriterCore {
    type Message = Message;
    type Control = Control;
    type Effect = Effect;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        self.on_tick(turn);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::Tick => self.on_tick(turn),
            Message::Defragment => self.after_next_checkpoint.defragment = !self.is_stopping,
            Message::CheckpointFixed(Ok(index)) => self.wait_for_log = Some(WaitForLog { index, check_at: turn.now }),
            Message::CheckpointFixed(Err(e)) => self.on_checkpoint_ended(Err(e), turn.now),
            Message::CheckpointEnded(result) => self.on_checkpoint_ended(result, turn.now),
            Message::SyncEnded(Ok(())) => self.step = None,
            Message::SyncEnded(Err(e)) => panic!("cannot sync the store: {e}"),
            Message::RewritePlanned(result) => self.on_rewrite_planned(result, turn),
            Message::RewriteRead(Ok(rewrite)) => self.rewrites.on_read(rewrite),
            Message::RewriteRead(Err(e)) => self.rewrites.on_failed(&e, turn.now),
            Message::IndexSaved(result) => {
                self.is_saving_index = false;
                match result {
                    Ok(file_bytes) => self.index.on_saved(file_bytes),
                    Err(e) => {
                        tracing::info!("cannot save the key index: {e}; the next start will take longer");
                        self.index.on_failed();
                    }
                }
            }
        }
    }

    fn on_control(&mut self, message: Control, _: &mut Turn<Self>) -> Flow {
        self.check_store();
        match message {
            Control::BeforeCleanUp(view) => self.request_index_if_due(view),
            Control::Stop(signal) => {
                self.is_stopping = true;
                self.stop_signal = Some(signal);
                self.index_to_save = None;
                let index = Some(self.wiring.view.load_full());
                self.after_next_checkpoint = AfterCheckpoint { index, defragment: false };
            }
        }
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        self.check_store();
        self.finish_checkpoint_if_durable(turn);
        if self.step.is_none() {
            self.start_next_step(turn);
        }
        if !self.is_saving_index
            && let Some(view) = self.index_to_save.take()
        {
            self.is_saving_index = true;
            start(Effect::SaveIndex(view), turn);
        }
        if self.step.is_none() && !self.is_saving_index {
            self.stop_signal = None;
        }
    }

    fn next_wake(&self) -> Option<Instant> {
        self.wait_for_log.as_ref().map(|wait| wait.check_at)
    }
}
