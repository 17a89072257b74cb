//! Carries out the effects of the snapshotter on other threads.

use std::{cell::Cell, io, sync::Arc, time::Instant};

use actd_kit::{
    actor::{Environment, Knob, Worker, jobs, placement::ActorThreads, shell::exit_on_thread_panic, threads},
    metrics::InProgress,
};
use actd_store::{apply::ViewCell, storage::Storage};
use arc_swap::ArcSwapOption;

use super::{
    Checkpoints, Error, Snapshotter, SnapshotterInbox,
    actor::{Effect, Message, SnapshotterActor, StoreForIndex},
    checkpoints, download,
    jobs::Job,
    saved_index, transfer,
};
use crate::metrics::Metrics;

/// Starts the snapshotter and the thread for checkpoints.
pub fn start(
    actor_threads: &mut ActorThreads,
    (snapshotter, inbox): (Snapshotter, SnapshotterInbox),
    wiring: checkpoints::Wiring,
    view: ViewCell,
    store_for_index: StoreForIndex,
) -> io::Result<()> {
    let checkpoint_start = snapshotter.checkpoint_start.clone();
    let schedule = checkpoints::Schedule::new(wiring.entries_per_checkpoint);
    let actor = SnapshotterActor::new(snapshotter, schedule, view, wiring.log_bytes.clone(), store_for_index);
    let environment = Threads {
        storage: wiring.storage.clone(),
        metrics: wiring.metrics.clone(),
        checkpoint_thread: Worker::with_thread("checkpoint")?,
        checkpoints: Cell::new(Some(Checkpoints::new(wiring))),
        checkpoint_start,
        rate: inbox.stats.knob("bytes_per_second"),
        index_writer: Worker::default(),
    };
    actor_threads.start(inbox, environment, move || actor);
    Ok(())
}

struct Threads {
    storage: Arc<dyn Storage>,
    metrics: Metrics,
    checkpoint_thread: Worker,
    /// Lent to the checkpoint thread while a checkpoint runs. The actor starts only one at a time.
    checkpoints: Cell<Option<Checkpoints>>,
    checkpoint_start: Arc<ArcSwapOption<Instant>>,
    /// Limits all transfers and downloads together.
    rate: Knob,
    index_writer: Worker,
}

impl Environment<SnapshotterActor> for Threads {
    async fn run(&self, effect: Effect) -> Message {
        match effect {
            Effect::Checkpoint => {
                self.run_checkpoint().await;
                Message::CheckpointEnded
            }
            Effect::SaveIndex(store, view) => {
                self.index_writer.run(move || saved_index::save(&*store, &view)).await;
                Message::IndexSaved
            }
            Effect::Run(job) => {
                let (kind, storage, metrics) = (job.kind(), self.storage.clone(), self.metrics.clone());
                let rate = self.rate.clone();
                // Transfers between members keep the normal priority. With a low one, a follower on a busy machine needs
                // ten times as long to catch up, and the cluster tolerates one failure less for all that time.
                let run = move || match job {
                    Job::Send(job) => transfer::send_database(&*storage, *job, &rate),
                    Job::Receive(job) => job.run(),
                    Job::Download(mut client) => {
                        threads::lower_priority();
                        send_download(&*storage, &mut *client, &rate, &metrics);
                    }
                };
                if let Err(e) = jobs::run_on_thread(kind.name(), run).await {
                    tracing::warn!(job = kind.name(), "cannot transfer the store: {e}");
                }
                Message::JobEnded(kind)
            }
        }
    }
}

impl Threads {
    async fn run_checkpoint(&self) {
        let (mut checkpoints, start) =
            (self.checkpoints.take().expect("no checkpoint runs"), self.checkpoint_start.clone());
        let update = move || {
            let now = Instant::now();
            start.store(Some(Arc::new(now)));
            checkpoints.update(now);
            start.store(None);
            checkpoints
        };
        self.checkpoints.set(Some(self.checkpoint_thread.run(exit_on_thread_panic("checkpoints", update)).await));
    }
}

fn send_download(storage: &dyn Storage, client: &mut dyn download::Client, rate: &Knob, metrics: &Metrics) {
    let _running = InProgress::start(&metrics.downloads_running);
    let began = Instant::now();
    let result = download::send(storage, client, rate);
    match &result {
        Ok(()) => metrics.download_times.record(began.elapsed()),
        Err(Error::Disconnected) => {
            tracing::info!("a download ended early: its client disconnected");
            return;
        }
        Err(e) => tracing::warn!("a download failed: {e}"),
    }
    client.end(result);
}
