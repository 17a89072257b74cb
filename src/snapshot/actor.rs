//! The snapshotter actor starts checkpoints, transfers of the store between members, and backups.
//!
//! The actor never waits. Checkpoints run on a thread of their own, because the disk may be slow, and each other job
//! gets a new thread. The actor owns the queues of jobs ([`super::jobs`]).
//!
//! **Inbox.** A timer, the connections to other members, the peer port and the API put messages into it.
//!
//! **When it is full**, the message is dropped. A later tick replaces a dropped one. A dropped job closes the channel
//! to its requester, who reports a failure. The same happens if too many jobs wait, a job panics, or its thread cannot
//! start.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use tokio::sync::mpsc;

use super::{
    checkpoints::{self, Checkpoints, Schedule},
    jobs::{JobKind, JobQueue},
};
use crate::actor::{
    self, Actor, Inbox, NoEffect, Sender, Stats, Turn,
    placement::{ActorThreads, Thread},
    shell::{Flow, exit_on_panic},
    spawn_task,
    stats::Refusal,
    threads,
    timers::next_tick,
};

/// The actor takes messages from its inbox at once, so usually at most one waits.
const INBOX_MESSAGES_MAX: usize = 128;

pub enum Message {
    /// Asks for a sync of the store, which may become a checkpoint.
    Tick,
    Start(JobKind, Job),
}

type Job = Box<dyn FnOnce() + Send>;

impl actor::Message for Message {
    const KINDS: &'static [&'static str] =
        &["checkpoint", JobKind::ALL[0].name(), JobKind::ALL[1].name(), JobKind::ALL[2].name()];

    fn kind(&self) -> usize {
        match self {
            Self::Tick => 0,
            Self::Start(kind, _) => 1 + *kind as usize,
        }
    }
}

/// A job of this kind has ended.
pub struct JobEnded(JobKind);

/// Numbers of jobs of one kind. The actor updates them after each turn.
#[derive(Default)]
struct JobCounts {
    running: AtomicUsize,
    waiting: AtomicUsize,
}

/// Passes jobs to the snapshotter.
#[derive(Clone)]
pub struct Snapshotter {
    sender: Sender<Message, JobEnded>,
    counts: Arc<[JobCounts; JobKind::ALL.len()]>,
    /// Time at which the current checkpoint began.
    checkpoint_start: Arc<Mutex<Option<Instant>>>,
}

pub type SnapshotterInbox = Inbox<Message, JobEnded>;

impl Snapshotter {
    /// Creates the inbox of the actor, which [`start`] needs.
    pub fn new() -> (Self, SnapshotterInbox) {
        let (sender, inbox) = Inbox::new("snapshotter", INBOX_MESSAGES_MAX, usize::MAX);
        (Self { sender, counts: Arc::default(), checkpoint_start: Arc::default() }, inbox)
    }

    /// Runs `job` on a thread of its own, as soon as the limit of its kind allows this. If the job cannot run, it is
    /// dropped. The job must own a channel to its requester, so that the requester notices this.
    pub fn run(&self, kind: JobKind, job: impl FnOnce() + Send + 'static) {
        let _ = self.sender.try_send(Message::Start(kind, Box::new(job)));
    }

    /// Returns how long the current checkpoint has been running. Zero if there is none.
    pub fn checkpoint_time(&self, now: Instant) -> Duration {
        self.lock_checkpoint_start().map_or(Duration::ZERO, |start| now.saturating_duration_since(start))
    }

    fn lock_checkpoint_start(&self) -> MutexGuard<'_, Option<Instant>> {
        self.checkpoint_start.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how many jobs of this kind are running and how many are waiting.
    pub fn counts(&self, kind: JobKind) -> (usize, usize) {
        let JobCounts { running, waiting } = &self.counts[kind as usize];
        (running.load(Relaxed), waiting.load(Relaxed))
    }
}

/// Starts the snapshotter, the thread for checkpoints, and the timer for them. `applied` is the applied index.
pub fn start(
    actor_threads: &mut ActorThreads,
    (snapshotter, inbox): (Snapshotter, SnapshotterInbox),
    wiring: checkpoints::Wiring,
    applied: Arc<AtomicU64>,
) {
    let (mut schedule, log_bytes) = (Schedule::new(wiring.entries_per_checkpoint), wiring.log_bytes.clone());
    // There is room for one tick, so ticks do not queue up while the disk is slow.
    let (checkpoint_ticks, mut ticks) = mpsc::channel(1);
    let progress = snapshotter.clone();
    actor_threads.thread_handle(Thread::Checkpoint).spawn(exit_on_panic("checkpoints", async move {
        let mut checkpoints = Checkpoints::new(wiring);
        while let Some(()) = ticks.recv().await {
            *progress.lock_checkpoint_start() = Some(Instant::now());
            checkpoints.update();
            *progress.lock_checkpoint_start() = None;
        }
    }));
    let sender = snapshotter.sender.clone();
    actor_threads.start(inbox, (), move || SnapshotterActor::new(snapshotter, checkpoint_ticks));
    spawn_task(async move {
        loop {
            let is_due = schedule.is_due(applied.load(Relaxed), log_bytes.load(Relaxed));
            // Ticks must not fill the inbox while the actor is paused.
            if is_due && sender.stats.depth() == 0 {
                let _ = sender.try_send(Message::Tick);
            }
            next_tick(schedule.interval()).await;
        }
    });
}

struct SnapshotterActor {
    snapshotter: Snapshotter,
    stats: Arc<Stats>,
    /// Wakes the thread for checkpoints.
    checkpoint_ticks: mpsc::Sender<()>,
    queues: [JobQueue<Job>; JobKind::ALL.len()],
}

impl SnapshotterActor {
    fn new(snapshotter: Snapshotter, checkpoint_ticks: mpsc::Sender<()>) -> Self {
        let stats = snapshotter.sender.stats.clone();
        Self { snapshotter, stats, checkpoint_ticks, queues: JobKind::ALL.map(JobQueue::new) }
    }

    fn run_on_new_thread(&self, kind: JobKind, job: Job) {
        // If the thread cannot start, the closure is dropped, and with it the guard.
        let guard = EndGuard(self.snapshotter.sender.clone(), kind);
        let run = move || {
            let _guard = guard;
            threads::lower_priority();
            job();
        };
        if let Err(e) = thread::Builder::new().name(kind.name().to_owned()).spawn(run) {
            tracing::warn!(job = kind.name(), "cannot start a thread to transfer the store: {e}");
        }
    }
}

/// Tells the actor that a job has ended, even if the job has panicked.
struct EndGuard(Sender<Message, JobEnded>, JobKind);

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.0.control(JobEnded(self.1));
    }
}

impl Actor for SnapshotterActor {
    type Message = Message;
    type Control = JobEnded;
    type Effect = NoEffect;

    fn on_message(&mut self, message: Message, _: &mut Turn<Self>) {
        let is_accepted = match message {
            // The tick is dropped if the last checkpoint is still running and another one is already planned.
            Message::Tick => self.checkpoint_ticks.try_send(()).is_ok(),
            Message::Start(kind, job) => self.queues[kind as usize].add(job),
        };
        if !is_accepted {
            self.stats.count_refusal(Refusal::Dropped);
        }
    }

    fn on_control(&mut self, JobEnded(kind): JobEnded, _: &mut Turn<Self>) -> Flow {
        self.queues[kind as usize].end();
        Flow::Continue
    }

    fn on_turn_end(&mut self, _: &mut Turn<Self>) {
        for kind in JobKind::ALL {
            while let Some(job) = self.queues[kind as usize].start_next() {
                self.run_on_new_thread(kind, job);
            }
            let (queue, counts) = (&self.queues[kind as usize], &self.snapshotter.counts[kind as usize]);
            counts.running.store(queue.running(), Relaxed);
            counts.waiting.store(queue.waiting(), Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::actor::stepped::SteppedActor;

    #[test]
    fn a_slow_checkpoint_and_a_panic_do_not_stop_later_jobs() {
        let (snapshotter, inbox) = Snapshotter::new();
        // Nobody takes ticks from this channel, as if the disk did not respond.
        let (checkpoint_ticks, _ticks) = mpsc::channel(1);
        let mut actor = SteppedActor::new(inbox, SnapshotterActor::new(snapshotter.clone(), checkpoint_ticks));
        let (result_sender, mut result) = oneshot::channel::<()>();
        let (second_sender, mut second_result) = oneshot::channel();
        for _ in 0..3 {
            assert!(snapshotter.sender.try_send(Message::Tick).is_ok());
        }
        snapshotter.run(JobKind::Receive, move || {
            let _sender = result_sender;
            panic!("a job panics in this test");
        });
        snapshotter.run(JobKind::Receive, move || _ = second_sender.send(7));
        actor.turn(Instant::now());
        assert_eq!(snapshotter.counts(JobKind::Receive), (1, 1));
        let dropped = snapshotter.sender.stats.snapshot(Instant::now()).refusals;
        assert!(dropped.contains(&("dropped", 2)), "{dropped:?}");

        while !actor.is_due() {
            thread::yield_now();
        }
        assert_eq!(result.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(second_result.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        actor.turn(Instant::now());
        assert_eq!(second_result.blocking_recv(), Ok(7));
    }
}
