//! The snapshotter actor starts checkpoints, transfers of the store between members, downloads, and the saving of the key
//! index.
//!
//! The actor owns the schedules and the queues of jobs ([`super::jobs`]). It never waits, because all work is an [`Effect`].
//! Checkpoints run on a thread of their own, because the disk may be slow, and each job gets a new thread.
//!
//! **Inbox.** The connections to other members, the peer port and the API put jobs into it.
//!
//! **When it is full**, the job is dropped. This closes the channel to its requester, who reports a failure. The same
//! happens if too many jobs wait, a job panics, or its thread cannot start.
//!
//! | message | from | job | at the same time |
//! |---|---|---|---|
//! | checkpoint | the applier, or a timer: twice a second while much is written, otherwise when writes stop, or after 5 s | writes a checkpoint if one is due, and tells raft which log entries are no longer needed | 1, always on the same thread |
//! | send | the connection to a follower | reads the store and sends it | 16 |
//! | receive | the peer port | builds a store from the leader's file, and waits until the applier uses it | 1 |
//! | download | the API | reads the store and sends it to a client | 32 |
//!
//! - **Too much work.** Ticks are dropped while a checkpoint runs. Other jobs wait in order. If 1,000 of a kind wait,
//!   further ones are refused.
//! - **A job fails**, or its connection breaks: the sender learns it. Raft then sends the follower a new snapshot. An
//!   incomplete store is deleted.
//! - **A checkpoint fails:** the process ends, unless the disk only lacks room and the store still has memory.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_kit::actor::{self, Actor, Inbox, Sender, Turn, shell::Flow, stats::Refusal, turn::NO_TIMEOUT};
use actd_store::{
    apply::{View, ViewCell},
    storage::Storage,
};
use arc_swap::ArcSwapOption;

use super::{
    checkpoints,
    jobs::{Job, JobKind, JobQueue},
    saved_index,
};

/// The actor takes messages from its inbox at once, so usually at most one waits.
const INBOX_MESSAGES_MAX: usize = 128;
/// After this time, the leader would have tried again if this member still needed a snapshot.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(30);

pub enum Message {
    /// The timer for checkpoints.
    Tick,
    Start(Job),
    /// The timer for saving the key index.
    CheckIndex,
    CheckpointEnded,
    JobEnded(JobKind),
    IndexSaved,
}

impl actor::Message for Message {
    const KINDS: &'static [&'static str] =
        &["checkpoint", JobKind::ALL[0].name(), JobKind::ALL[1].name(), JobKind::ALL[2].name(), "check_index", "ended"];

    fn kind(&self) -> usize {
        match self {
            Self::Tick => 0,
            Self::Start(job) => 1 + job.kind() as usize,
            Self::CheckIndex => 4,
            Self::CheckpointEnded | Self::JobEnded(_) | Self::IndexSaved => 5,
        }
    }
}

pub enum Effect {
    /// Calls [`super::Checkpoints::update`].
    Checkpoint,
    Run(Job),
    SaveIndex(Arc<dyn Storage>, Arc<View>),
}

/// Passes jobs to the snapshotter.
#[derive(Clone)]
pub struct Snapshotter {
    sender: Sender<Message, ()>,
    /// Time at which the current checkpoint began. Its thread sets this.
    pub(super) checkpoint_start: Arc<ArcSwapOption<Instant>>,
    /// Set from a request until its checkpoint begins.
    is_checkpoint_requested: Arc<AtomicBool>,
    /// When and why this member had no room for the last snapshot from the leader.
    pub(super) last_refusal: Arc<ArcSwapOption<(Instant, String)>>,
}

pub type SnapshotterInbox = Inbox<Message, ()>;

impl Snapshotter {
    /// Creates the inbox of the actor, which [`super::start`] needs.
    pub fn new() -> (Self, SnapshotterInbox) {
        let (sender, inbox) = Inbox::new("snapshotter", INBOX_MESSAGES_MAX, usize::MAX);
        let (checkpoint_start, is_checkpoint_requested, last_refusal) = Default::default();
        (Self { sender, checkpoint_start, is_checkpoint_requested, last_refusal }, inbox)
    }

    /// Starts a checkpoint without waiting for the next tick. Takes no lock if one is already requested.
    pub fn request_checkpoint(&self) {
        if !self.is_checkpoint_requested.swap(true, Relaxed) {
            self.sender.control(());
        }
    }

    /// Returns why this member has no room for the snapshots that the leader sends.
    pub fn refusal(&self, now: Instant) -> Option<String> {
        let refusal = self.last_refusal.load_full()?;
        (now.saturating_duration_since(refusal.0) < REFUSAL_AGE_MAX).then(|| refusal.1.clone())
    }

    /// Runs `job` as soon as the limit of its kind allows this. If the job cannot run, it is dropped.
    pub fn run(&self, job: Job) {
        let _ = self.sender.try_send(Message::Start(job));
    }

    /// Returns how long the current checkpoint has been running. Zero if there is none.
    pub fn checkpoint_time(&self, now: Instant) -> Duration {
        self.checkpoint_start.load().as_deref().map_or(Duration::ZERO, |start| now.saturating_duration_since(*start))
    }
}

/// Returns the store that is in use, or `None` while the key index must not be saved.
pub type StoreForIndex = Box<dyn Fn() -> Option<Arc<dyn Storage>> + Send>;

pub struct SnapshotterActor {
    snapshotter: Snapshotter,
    view: ViewCell,
    /// See [`checkpoints::Wiring::log_bytes`].
    log_bytes: Arc<AtomicU64>,
    checkpoint_schedule: checkpoints::Schedule,
    is_checkpoint_running: bool,
    is_checkpoint_due: bool,
    store_for_index: StoreForIndex,
    /// The store to which `index_schedule` belongs.
    last_store: Option<Weak<dyn Storage>>,
    index_schedule: saved_index::Schedule,
    queues: [JobQueue<Job>; JobKind::ALL.len()],
}

impl SnapshotterActor {
    pub fn new(
        snapshotter: Snapshotter,
        checkpoint_schedule: checkpoints::Schedule,
        view: ViewCell,
        log_bytes: Arc<AtomicU64>,
        store_for_index: StoreForIndex,
    ) -> Self {
        Self {
            snapshotter,
            view,
            log_bytes,
            checkpoint_schedule,
            is_checkpoint_running: false,
            is_checkpoint_due: false,
            store_for_index,
            last_store: None,
            index_schedule: saved_index::Schedule::default(),
            queues: JobKind::ALL.map(JobQueue::new),
        }
    }

    fn on_tick(&mut self, turn: &mut Turn<Self>) {
        let is_due = self.checkpoint_schedule.is_due(self.view.load().applied_index, self.log_bytes.load(Relaxed));
        // Ticks do not queue up while the disk is slow: only one checkpoint waits for the one that runs.
        if is_due && std::mem::replace(&mut self.is_checkpoint_due, true) {
            self.snapshotter.sender.stats.count_refusal(Refusal::Dropped);
        }
        turn.at_next_tick(self.checkpoint_schedule.interval(), Message::Tick);
    }

    /// Returns the effect that saves the key index, if the saved one is too old.
    fn check_index(&mut self) -> Option<Effect> {
        let store = (self.store_for_index)()?;
        let current = Arc::downgrade(&store);
        if self.last_store.replace(current.clone()).is_none_or(|last| !last.ptr_eq(&current)) {
            // A store from the leader has no saved index, because opening a store deletes that file.
            self.index_schedule = saved_index::Schedule::default();
            return None;
        }
        let view = self.view.load_full();
        let kv = &view.kv;
        let is_due = !kv.is_cleaning && self.index_schedule.is_due(kv.revision, kv.compact_revision, kv.sizes.in_use);
        is_due.then_some(Effect::SaveIndex(store, view))
    }
}

impl Actor for SnapshotterActor {
    type Message = Message;
    type Control = ();
    type Effect = Effect;

    /// All jobs that may run at the same time, a checkpoint, and the saving of the index.
    const EFFECTS_MAX: usize =
        JobKind::Send.running_max() + JobKind::Receive.running_max() + JobKind::Download.running_max() + 2;

    fn on_start(&mut self, turn: &mut Turn<Self>) {
        self.on_tick(turn);
        turn.at_next_tick(saved_index::CHECK_INTERVAL, Message::CheckIndex);
    }

    fn on_message(&mut self, message: Message, turn: &mut Turn<Self>) {
        match message {
            Message::Tick => self.on_tick(turn),
            Message::CheckpointEnded => self.is_checkpoint_running = false,
            Message::Start(job) => {
                if !self.queues[job.kind() as usize].add(job) {
                    self.snapshotter.sender.stats.count_refusal(Refusal::Dropped);
                }
            }
            Message::JobEnded(kind) => self.queues[kind as usize].end(),
            Message::CheckIndex => match self.check_index() {
                Some(save) => turn.run(save, NO_TIMEOUT, Message::IndexSaved),
                None => turn.at_next_tick(saved_index::CHECK_INTERVAL, Message::CheckIndex),
            },
            Message::IndexSaved => turn.at_next_tick(saved_index::CHECK_INTERVAL, Message::CheckIndex),
        }
    }

    fn on_control(&mut self, (): (), _: &mut Turn<Self>) -> Flow {
        self.is_checkpoint_due = true;
        Flow::Continue
    }

    fn on_turn_end(&mut self, turn: &mut Turn<Self>) {
        if self.is_checkpoint_due && !self.is_checkpoint_running {
            (self.is_checkpoint_due, self.is_checkpoint_running) = (false, true);
            self.snapshotter.is_checkpoint_requested.store(false, Relaxed);
            turn.run(Effect::Checkpoint, NO_TIMEOUT, Message::CheckpointEnded);
        }
        for (kind, queue) in JobKind::ALL.into_iter().zip(&mut self.queues) {
            while let Some(job) = queue.start_next() {
                turn.run(Effect::Run(job), NO_TIMEOUT, Message::JobEnded(kind));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::actor::turn::Request;
    use actd_store::storage::{CurrentStore, MemStorage};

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

    fn new_actor(view: View, store_for_index: StoreForIndex) -> SnapshotterActor {
        let schedule = checkpoints::Schedule::new(10_000);
        SnapshotterActor::new(Snapshotter::new().0, schedule, ViewCell::new(view), Arc::default(), store_for_index)
    }

    /// Runs a turn with one message, and returns the number of effects that it starts.
    fn count_effects(actor: &mut SnapshotterActor, message: Message) -> usize {
        let mut turn = Turn::new(Instant::now());
        actor.on_message(message, &mut turn);
        actor.on_turn_end(&mut turn);
        turn.requests.iter().filter(|request| matches!(request, Request::Effect { .. })).count()
    }

    #[test]
    fn a_slow_checkpoint_drops_ticks_and_does_not_stop_jobs() {
        let mut actor = new_actor(View::empty(), Box::new(|| None));
        let checkpoints = [(); 4].map(|()| {
            actor.log_bytes.fetch_add(1 << 20, Relaxed);
            count_effects(&mut actor, Message::Tick)
        });
        assert_eq!(checkpoints, [1, 0, 0, 0]);
        let dropped = actor.snapshotter.sender.stats.snapshot(Instant::now()).refusals;
        assert!(dropped.contains(&("dropped", 2)), "{dropped:?}");

        let limit = JobKind::Download.running_max();
        let start = |_| count_effects(&mut actor, Message::Start(Job::Download(Box::new(GoneClient))));
        assert_eq!((0..=limit).map(start).sum::<usize>(), limit);
        assert_eq!(count_effects(&mut actor, Message::JobEnded(JobKind::Download)), 1);
        assert_eq!([(); 2].map(|()| count_effects(&mut actor, Message::CheckpointEnded)), [1, 0]);
    }

    #[test]
    fn the_index_is_saved_again_for_a_store_from_the_leader() {
        let mut view = View::empty();
        Arc::make_mut(&mut view.kv).sizes.in_use = 1 << 30;
        let store = Arc::new(CurrentStore::new(MemStorage::new()));
        let current = store.clone();
        let mut actor = new_actor(view, Box::new(move || Some(current.load() as Arc<dyn Storage>)));
        for _ in 0..2 {
            assert_eq!([(); 3].map(|()| count_effects(&mut actor, Message::CheckIndex)), [0, 1, 0]);
            store.replace(Arc::new(MemStorage::new()));
        }
    }
}
