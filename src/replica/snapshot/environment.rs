//! Carries out the effects of the snapshotter on other threads.

use std::{sync::Arc, time::Instant};

use actd_kit::{
    actor::{Environment, Knob, Stats, jobs, placement::ActorThreads, threads},
    metrics::InProgress,
};
use actd_store::storage::Storage;

use super::{
    Error, Snapshotter, SnapshotterMailbox,
    actor::{Message, SnapshotterActor},
    download,
    jobs::Job,
    transfer,
};
use crate::metrics::Metrics;

pub fn start(
    actor_threads: &mut ActorThreads,
    snapshotter: Snapshotter,
    mailbox: SnapshotterMailbox,
    storage: Arc<dyn Storage>,
    metrics: Metrics,
) {
    let environment =
        Threads { storage, metrics, stats: mailbox.stats.clone(), rate: mailbox.stats.knob("bytes_per_second") };
    actor_threads.start(mailbox, environment, move || SnapshotterActor::new(snapshotter));
}

struct Threads {
    storage: Arc<dyn Storage>,
    metrics: Metrics,
    stats: Arc<Stats>,
    /// Limits all transfers and downloads together.
    rate: Knob,
}

impl Environment<SnapshotterActor> for Threads {
    async fn run(&self, job: Job) -> Message {
        let kind = job.kind();
        let storage = self.storage.clone();
        let metrics = self.metrics.clone();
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
        if let Err(e) = self.stats.run_job(jobs::run_on_thread(kind.name(), run)).await {
            tracing::warn!(job = kind.name(), "cannot transfer the store: {e}");
        }
        Message::JobEnded(kind)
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
