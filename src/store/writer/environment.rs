//! Carries out the effects of the store writer on other threads.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::{Environment, Stats, Worker, threads::Pacer};

use super::{
    Files, Status,
    core::{Effect, Message, StoreWriterCore},
    rewrites::RewriteStep,
};
use crate::{
    mvcc::saved_index,
    storage::{Error, FjallStorage, RewritePlan, Storage, layout::Progress},
};

/// While clients write, a rewrite pauses for this time after each millisecond of reading.
const PAUSE: Duration = Duration::from_millis(9);
const PAUSE_TOTAL_MAX: Duration = Duration::from_secs(5);
/// There are no pauses while the dead rows are larger than this and a quarter of the live rows.
const DEAD_BYTES_MAX: u64 = 32 << 20;

pub(super) struct Threads {
    files: Arc<Files>,
    status: Arc<Status>,
    stats: Arc<Stats>,
    writer: Worker,
    rewrite_reader: Worker,
    index_writer: Worker,
}

impl Threads {
    pub(super) fn start(files: Files, status: Arc<Status>, stats: Arc<Stats>) -> io::Result<Self> {
        files.metrics.store_disk_bytes.set(files.store.load().disk_bytes() as f64);
        Ok(Self {
            files: Arc::new(files),
            status,
            stats,
            writer: Worker::with_thread("store-writer")?,
            rewrite_reader: Worker::with_thread("store-rewrite")?,
            index_writer: Worker::default(),
        })
    }

    /// Runs a step on the thread `store-writer`, and publishes how long it takes.
    async fn write<T: Send + 'static>(&self, step: impl FnOnce(&FjallStorage, &Files) -> T + Send + 'static) -> T {
        let (files, status) = (self.files.clone(), self.status.clone());
        let job = move || {
            let store = files.store.load();
            status.writing_since.store(Some(Arc::new(Instant::now())));
            let result = step(&store, &files);
            status.writing_since.store(None);
            files.metrics.store_disk_bytes.set(store.disk_bytes() as f64);
            result
        };
        self.stats.run_job(self.writer.run(job)).await
    }
}

impl Environment<StoreWriterCore> for Threads {
    async fn run(&self, effect: Effect) -> Message {
        match effect {
            Effect::BeginCheckpoint => Message::CheckpointFixed(self.write(|store, _| store.begin_checkpoint()).await),
            Effect::FinishCheckpoint(progress) => {
                Message::CheckpointEnded(self.write(move |store, files| checkpoint(store, files, progress)).await)
            }
            Effect::SyncApplied(index) => {
                Message::SyncEnded(self.write(move |store, _| store.sync_applied(index)).await)
            }
            Effect::WriteRewrite(step) => {
                Message::RewritePlanned(self.write(|store, _| write_rewrite(store, step)).await)
            }
            Effect::ReadRewrite { plan, live_bytes } => {
                let store = self.files.store.load();
                let is_behind = store.dead_bytes() > DEAD_BYTES_MAX + live_bytes / 4;
                let read = move || {
                    let mut pacer = Pacer::new(if is_behind { Duration::ZERO } else { PAUSE }, PAUSE_TOTAL_MAX);
                    plan.read(|| pacer.step(|| store.applied_in_memory()))
                };
                Message::RewriteRead(self.rewrite_reader.run(read).await)
            }
            Effect::SaveIndex(view) => {
                let store = self.files.store.load();
                let save = move || saved_index::save(&*store, &view.kv, &mut view.lease_keys());
                Message::IndexSaved(self.index_writer.run(save).await)
            }
        }
    }
}

fn checkpoint(store: &FjallStorage, files: &Files, progress: Progress) -> Result<(), Error> {
    let began = Instant::now();
    store.finish_checkpoint()?;
    store.record_applied(progress.applied_index)?;
    files.metrics.store_sync_times.record(began.elapsed());
    if let Err(e) = files.dir.record_progress(progress) {
        tracing::warn!("cannot record the store's last synced position: {e}");
    }
    Ok(())
}

fn write_rewrite(store: &FjallStorage, step: RewriteStep) -> Result<Option<RewritePlan>, Error> {
    let planned = step.run(store);
    store.exit_after_final_error();
    planned
}
