//! The shell of the snapshotter: passes jobs to the core, and runs each job that may start on a thread of its own.

use std::{sync::Arc, time::Instant};

use actd_kit::{
    actor::{
        Actor, Environment, Knob, Stats, Turn, jobs, placement::ActorThreads, shell::Flow, stats::Refusal, threads,
        turn::NO_TIMEOUT,
    },
    metrics::InProgress,
};
use actd_store::storage::Storage;

use super::{
    SnapshotterHandle,
    core::Snapshotter,
    messages::{Job, JobKind, Message, SnapshotterMailbox},
    transfer,
};
use crate::{
    metrics::Metrics,
    snapshot::{Error, download},
};

pub fn start(
    actor_threads: &mut ActorThreads,
    handle: SnapshotterHandle,
    mailbox: SnapshotterMailbox,
    storage: Arc<dyn Storage>,
    metrics: Metrics,
) {
    let stats = mailbox.stats.clone();
    let rate = stats.knob("bytes_per_second");
    let environment = Threads { storage, metrics, stats, rate };
    actor_threads.start(mailbox, environment, move || SnapshotterActor::new(handle));
}

struct SnapshotterActor {
    core: Snapshotter,
    handle: SnapshotterHandle,
}

impl SnapshotterActor {
    fn new(handle: SnapshotterHandle) -> Self {
        Self { core: Snapshotter::new(), handle }
    }
}

impl Actor for SnapshotterActor {
    type Message = Message;
    type Control = ();
    type Effect = Job;

    const EFFECTS_MAX: usize =
        JobKind::Send.running_max() + JobKind::Receive.running_max() + JobKind::Download.running_max();

    fn on_message(&mut self, message: Message, _: &mut Turn<Self>) {
        match message {
            Message::Start(job) => {
                let is_queued = self.core.add(job);
                if !is_queued {
                    self.handle.sender.stats.count_refusal(Refusal::Dropped);
                }
            }
            Message::JobEnded(kind) => self.core.on_job_ended(kind),
        }
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        while let Some(job) = self.core.start_next() {
            let kind = job.kind();
            turn.run(job, NO_TIMEOUT, Message::JobEnded(kind));
        }
    }
}

/// Carries out the effects of the snapshotter: runs each job on a new thread.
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
        let running = jobs::run_on_thread(kind.name(), run);
        let ended = self.stats.run_job(running).await;
        if let Err(e) = ended {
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

#[cfg(test)]
mod tests {
    use actd_kit::actor::turn::Request;

    use super::*;

    struct GoneClient;

    impl download::Receiver for GoneClient {
        fn is_connected(&self) -> bool {
            false
        }
        fn send_part(&mut self, _: download::Part) -> bool {
            false
        }
    }

    impl download::Client for GoneClient {
        fn end(&mut self, _: Result<(), Error>) {}
    }

    /// Runs a turn with one message, and returns the number of effects that it starts.
    fn count_effects(actor: &mut SnapshotterActor, message: Message) -> usize {
        let mut turn = Turn::new(Instant::now());
        actor.on_message(message, &mut turn);
        actor.on_turn_end(&mut turn);
        turn.requests.iter().filter(|request| matches!(request, Request::Effect { .. })).count()
    }

    #[test]
    fn a_job_beyond_the_limit_starts_when_another_one_ends() {
        let mut actor = SnapshotterActor::new(SnapshotterHandle::new().0);
        let limit = JobKind::Download.running_max();
        let start = |_| count_effects(&mut actor, Message::Start(Job::Download(Box::new(GoneClient))));
        assert_eq!((0..=limit).map(start).sum::<usize>(), limit);
        assert_eq!(count_effects(&mut actor, Message::JobEnded(JobKind::Download)), 1);
    }
}
