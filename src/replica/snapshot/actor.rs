//! The snapshotter actor starts transfers of the store between members, and downloads.
//!
//! The actor owns the queues of jobs ([`super::jobs`]). It never waits, because each job gets a new thread.
//!
//! **Mailbox.** The connections to other members, the peer port and the API put jobs into it.
//!
//! **When it is full**, the job is dropped. This closes the channel to its requester, who reports a failure. The same
//! happens if too many jobs wait, a job panics, or its thread cannot start.
//!
//! | message | from | job | at the same time |
//! |---|---|---|---|
//! | send | the connection to a follower | reads the store and sends it | 16 |
//! | receive | the peer port | builds a store from the leader's file, and waits until the applier uses it | 1 |
//! | download | the API | reads the store and sends it to a client | 32 |
//!
//! - **Too much work.** Jobs wait in order. If 1,000 of a kind wait, further ones are refused.
//! - **A job fails**, or its connection breaks: the sender learns it. Raft then sends the follower a new snapshot. An
//!   incomplete store is deleted.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::{self, Actor, Mailbox, Sender, Turn, shell::Flow, stats::Refusal, turn::NO_TIMEOUT};
use arc_swap::ArcSwapOption;

use super::{
    jobs::{Job, JobKind, JobQueue},
    store_reads::StoreReads,
};

/// The actor takes messages from its mailbox at once, so usually at most one waits.
const MAILBOX_MESSAGES_MAX: usize = 128;
/// After this time, the leader would have tried again if this member still needed a snapshot.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(30);

pub enum Message {
    Start(Job),
    JobEnded(JobKind),
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] =
        &[JobKind::ALL[0].name(), JobKind::ALL[1].name(), JobKind::ALL[2].name(), "ended"];

    fn kind(&self) -> usize {
        match self {
            Self::Start(job) => job.kind() as usize,
            Self::JobEnded(_) => 3,
        }
    }
}

/// Passes jobs to the snapshotter.
#[derive(Clone)]
pub struct Snapshotter {
    sender: Sender<Message, ()>,
    /// Set if this member had no room for the last snapshot from the leader.
    pub(super) last_refusal: Arc<ArcSwapOption<RefusedSnapshot>>,
    pub store_reads: Arc<StoreReads>,
}

pub(super) struct RefusedSnapshot {
    pub at: Instant,
    pub reason: String,
}

pub type SnapshotterMailbox = Mailbox<Message, ()>;

impl Snapshotter {
    /// Creates the mailbox of the actor, which [`super::start`] needs.
    pub fn new() -> (Self, SnapshotterMailbox) {
        let (sender, mailbox) = Mailbox::new("snapshotter", MAILBOX_MESSAGES_MAX, usize::MAX);
        (Self { sender, last_refusal: Arc::default(), store_reads: Arc::default() }, mailbox)
    }

    /// Returns why this member has no room for the snapshots that the leader sends.
    pub fn refusal(&self, now: Instant) -> Option<String> {
        let refusal = self.last_refusal.load_full()?;
        (now.saturating_duration_since(refusal.at) < REFUSAL_AGE_MAX).then(|| refusal.reason.clone())
    }

    /// Runs `job` as soon as the limit of its kind allows this. If the job cannot run, it is dropped.
    pub fn run(&self, job: Job) {
        let _ = self.sender.try_send(Message::Start(job));
    }
}

pub struct SnapshotterActor {
    snapshotter: Snapshotter,
    queues: [JobQueue<Job>; JobKind::ALL.len()],
}

impl SnapshotterActor {
    pub fn new(snapshotter: Snapshotter) -> Self {
        Self { snapshotter, queues: JobKind::ALL.map(JobQueue::new) }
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
                if !self.queues[job.kind() as usize].add(job) {
                    self.snapshotter.sender.stats.count_refusal(Refusal::Dropped);
                }
            }
            Message::JobEnded(kind) => self.queues[kind as usize].end(),
        }
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        for (kind, queue) in JobKind::ALL.into_iter().zip(&mut self.queues) {
            while let Some(job) = queue.start_next() {
                turn.run(job, NO_TIMEOUT, Message::JobEnded(kind));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::actor::turn::Request;

    use super::*;
    use crate::snapshot::{Error, download};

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
        let mut actor = SnapshotterActor::new(Snapshotter::new().0);
        let limit = JobKind::Download.running_max();
        let start = |_| count_effects(&mut actor, Message::Start(Job::Download(Box::new(GoneClient))));
        assert_eq!((0..=limit).map(start).sum::<usize>(), limit);
        assert_eq!(count_effects(&mut actor, Message::JobEnded(JobKind::Download)), 1);
    }
}
