//! Statistics and settings of one actor. The actor and its senders update them while `/metrics` and operators read
//! them, so all fields are atomics.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{
            AtomicBool, AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::{Duration, Instant},
};

use crate::{
    actor::{
        Knob,
        stopwatch::{Reason, Stopwatch},
        tuning::ActorState,
    },
    metrics::{AtomicHistogram, SHORT_TIME_BUCKETS},
};

/// A number of events and the total time they took.
#[derive(Debug, Default)]
pub struct DurationSum {
    count: AtomicU64,
    nanos: AtomicU64,
}

impl DurationSum {
    pub fn add(&self, count: u64, total_time: Duration) {
        self.count.fetch_add(count, Relaxed);
        self.nanos.fetch_add(total_time.as_nanos() as u64, Relaxed);
    }

    pub fn read(&self) -> DurationTotal {
        DurationTotal { count: self.count.load(Relaxed), time: Duration::from_nanos(self.nanos.load(Relaxed)) }
    }
}

/// The value of a [`DurationSum`] at one moment.
#[derive(Clone, Copy, Debug)]
pub struct DurationTotal {
    pub count: u64,
    pub time: Duration,
}

/// Bounds that tests can change while the actor runs.
#[derive(Debug)]
pub struct Controls {
    /// Maximum number of messages in the data lane.
    pub capacity: AtomicUsize,
    /// Maximum number of bytes in the data lane.
    pub capacity_bytes: AtomicUsize,
    /// Maximum number of messages per turn; 0: no limit.
    pub batch_max: AtomicUsize,
    /// Maximum time per turn, in microseconds. Control messages are only processed at the beginning of a turn, so a
    /// long turn would delay them.
    pub turn_micros_max: AtomicU64,
    is_paused: AtomicBool,
}

impl Controls {
    pub fn state(&self) -> ActorState {
        if self.is_paused.load(Relaxed) { ActorState::Paused } else { ActorState::Running }
    }

    /// Maximum number of messages for the next turn. 0 while the actor is paused.
    pub fn next_batch_max(&self) -> usize {
        match self.batch_max.load(Relaxed) {
            _ if self.is_paused.load(Relaxed) => 0,
            0 => usize::MAX,
            limit => limit,
        }
    }
}

/// Why a message was not processed.
#[derive(Clone, Copy, Debug)]
pub enum Refusal {
    /// The data lane contained the maximum number of messages.
    Full = 0,
    /// The data lane contained the maximum number of bytes.
    FullBytes = 1,
    /// The actor has stopped.
    Stopped = 2,
    /// The actor dropped the message. Actors do this only with messages whose loss is allowed.
    Dropped = 3,
}

pub(crate) const REFUSAL_NAMES: [&str; 4] = ["full", "full_bytes", "stopped", "dropped"];

#[derive(Debug)]
pub struct Stats {
    pub name: &'static str,
    pub kinds: &'static [&'static str],
    pub controls: Controls,
    pub knobs: Vec<Knob>,
    start: Instant,
    /// Messages in the data lane.
    depth: AtomicUsize,
    /// Bytes in the data lane.
    bytes: AtomicUsize,
    /// Name of the actor that fills this data lane. Empty if senders never wait for free space.
    sender_name: OnceLock<&'static str>,
    /// If the sender waits for free space: nanoseconds from `start` until it began to wait. Otherwise 0.
    sender_wait_began_nanos: AtomicU64,
    /// How often and how long the sender has waited for free space.
    sender_wait_times: DurationSum,
    /// Highest number of messages in the data lane so far.
    depth_max: AtomicUsize,
    /// Nanoseconds from `start` until the oldest message was queued; 0 if the lane is empty. This is approximate: after
    /// a turn that did not empty the lane, this is the time of a message that the actor has already handled.
    oldest_queued_nanos: AtomicU64,
    /// For each kind of message: how long the messages were in the mailbox.
    wait_times: Vec<Arc<AtomicHistogram>>,
    /// For each kind of message: how long the actor worked on the messages.
    service_times: Vec<Arc<AtomicHistogram>>,
    turns: DurationSum,
    busy: Stopwatch,
    /// See [`Self::run_job`].
    jobs: AtomicUsize,
    batches: AtomicU64,
    /// Number of messages that the actor has handled.
    messages: AtomicU64,
    refusals: [AtomicU64; REFUSAL_NAMES.len()],
    restarts: AtomicU64,
    /// Nanoseconds from `start` until the current turn began; 0 if the actor is idle.
    turn_began_nanos: AtomicU64,
    /// Kind of the current message, or `kinds.len()` if there is none.
    current_kind: AtomicUsize,
}

impl Stats {
    pub fn new(name: &'static str, kinds: &'static [&'static str], capacity: usize, capacity_bytes: usize) -> Self {
        let times = || kinds.iter().map(|_| Arc::new(AtomicHistogram::new(SHORT_TIME_BUCKETS))).collect();
        Self {
            name,
            kinds,
            controls: Controls {
                capacity: capacity.into(),
                capacity_bytes: capacity_bytes.into(),
                batch_max: 0.into(),
                turn_micros_max: 1000.into(),
                is_paused: false.into(),
            },
            knobs: Knob::all_of(name),
            start: Instant::now(),
            depth: 0.into(),
            bytes: 0.into(),
            sender_name: OnceLock::new(),
            sender_wait_began_nanos: 0.into(),
            sender_wait_times: DurationSum::default(),
            depth_max: 0.into(),
            oldest_queued_nanos: 0.into(),
            wait_times: times(),
            service_times: times(),
            turns: DurationSum::default(),
            busy: Stopwatch::default(),
            jobs: 0.into(),
            batches: 0.into(),
            messages: 0.into(),
            refusals: Default::default(),
            restarts: 0.into(),
            turn_began_nanos: 0.into(),
            current_kind: kinds.len().into(),
        }
    }

    /// Panics if the actor has no such knob.
    pub fn knob(&self, key: &str) -> Knob {
        self.knobs.iter().find(|knob| knob.key() == key).expect("the knob is in `KNOBS`").clone()
    }

    /// Changes the state of the actor. The caller must wake the actor afterwards.
    pub fn set_state(&self, state: ActorState) {
        self.controls.is_paused.store(state == ActorState::Paused, Relaxed);
        self.set_busy(Reason::Pause, state == ActorState::Paused, Instant::now);
    }

    /// Sets or clears a reason for which the actor counts as busy. Reads the clock only if the reason changes.
    pub fn set_busy(&self, reason: Reason, is_set: bool, now: impl FnOnce() -> Instant) {
        self.busy.set(reason, is_set, now);
    }

    /// Counts the actor as busy until `job` has ended. Must run on the actor's thread.
    pub async fn run_job<F: Future>(&self, job: F) -> F::Output {
        struct Running<'a>(&'a Stats);

        impl Drop for Running<'_> {
            fn drop(&mut self) {
                self.0.set_busy(Reason::Job, self.0.jobs.fetch_sub(1, Relaxed) > 1, Instant::now);
            }
        }

        self.jobs.fetch_add(1, Relaxed);
        self.set_busy(Reason::Job, true, Instant::now);
        let _running = Running(self);
        job.await
    }

    /// Runs an actor that has its own shell. Each poll of `task` counts as a turn.
    pub async fn run_turns<F: Future>(&self, task: F) -> F::Output {
        let mut task = pin!(task);
        let turn = |cx: &mut std::task::Context<'_>| {
            let began = Instant::now();
            self.record_turn_start(began);
            let polled = task.as_mut().poll(cx);
            self.record_turn_end(began, Instant::now());
            polled
        };
        poll_fn(turn).await
    }

    /// Sets the name of the actor that waits while the data lane is full.
    pub(super) fn set_sender_name(&self, name: &'static str) {
        let _ = self.sender_name.set(name);
    }

    /// Reserves space for one message in the data lane. If `enforce_limits` is true, fails when a limit has been
    /// reached. A lane below both limits accepts a message of any size, so that large messages are not rejected
    /// forever.
    pub(super) fn reserve(&self, bytes: usize, enforce_limits: bool) -> Result<(), Refusal> {
        let depth = self.depth.fetch_add(1, SeqCst);
        let queued = self.bytes.fetch_add(bytes, SeqCst);
        if enforce_limits && let Some(limit) = self.limit_reached(depth, queued) {
            self.depth.fetch_sub(1, SeqCst);
            self.bytes.fetch_sub(bytes, SeqCst);
            self.count_refusal(limit);
            return Err(limit);
        }
        self.depth_max.fetch_max(depth + 1, Relaxed);
        Ok(())
    }

    /// Returns the limit that the data lane has reached, if any. An empty lane is never full, even if an operator sets
    /// a limit to zero.
    fn limit_reached(&self, depth: usize, bytes: usize) -> Option<Refusal> {
        if depth == 0 {
            None
        } else if depth >= self.controls.capacity.load(Relaxed) {
            Some(Refusal::Full)
        } else if bytes >= self.controls.capacity_bytes.load(Relaxed) {
            Some(Refusal::FullBytes)
        } else {
            None
        }
    }

    pub(super) fn record_queued_message(&self, queued_at: Instant) {
        if self.oldest_queued_nanos.load(Relaxed) == 0 {
            self.oldest_queued_nanos.store(self.nanos(queued_at), Relaxed);
        }
    }

    /// Releases the space that [`Self::reserve`] has reserved. Returns true if the caller must wake the sender. This is
    /// necessary if the sender waits for free space and half of the lane is free now.
    pub(super) fn release(&self, bytes: usize) -> bool {
        let depth = self.depth.fetch_sub(1, SeqCst);
        let queued = self.bytes.fetch_sub(bytes, SeqCst);
        assert!(depth > 0, "{}: more messages were released than reserved", self.name);
        assert!(queued >= bytes, "{}: more bytes were released than reserved", self.name);
        self.sender_wait_began_nanos.load(SeqCst) > 0
            && depth - 1 <= self.controls.capacity.load(Relaxed) / 2
            && queued - bytes <= self.controls.capacity_bytes.load(Relaxed) / 2
            && self.end_sender_wait()
    }

    /// Records how long the sender has waited. Returns false if it was not waiting.
    fn end_sender_wait(&self) -> bool {
        let began = self.sender_wait_began_nanos.swap(0, SeqCst);
        if began > 0 {
            self.sender_wait_times.add(1, Duration::from_nanos(self.nanos(Instant::now()).saturating_sub(began)));
        }
        began > 0
    }

    pub fn count_refusal(&self, reason: Refusal) {
        self.refusals[reason as usize].fetch_add(1, Relaxed);
    }

    /// Counts a restart of the actor after a panic.
    pub(super) fn count_restart(&self) {
        self.restarts.fetch_add(1, Relaxed);
        self.turn_began_nanos.store(0, Relaxed);
    }

    pub fn depth(&self) -> usize {
        self.depth.load(Relaxed)
    }

    pub fn handled_messages(&self) -> u64 {
        self.messages.load(Relaxed)
    }

    pub fn depth_bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Returns the free bytes in the data lane: 0 if the lane is full, otherwise at least 1. After a result of 0, the
    /// sender that was passed to [`super::Mailbox::wake_when_free`] is woken when half of the lane is free.
    pub fn room(&self) -> usize {
        let room = self.free_bytes();
        if room > 0 {
            // The sender can continue although less than half of the lane is free, so its waiting time ends here.
            if self.sender_wait_began_nanos.load(Relaxed) > 0 {
                self.end_sender_wait();
            }
            return room;
        }
        let now = self.nanos(Instant::now());
        let _ = self.sender_wait_began_nanos.compare_exchange(0, now, SeqCst, SeqCst);
        // Check the free space again. The actor may have emptied the lane just before the sender was marked as waiting,
        // and in this case it does not wake the sender.
        self.free_bytes()
    }

    fn free_bytes(&self) -> usize {
        let depth = self.depth.load(SeqCst);
        let queued = self.bytes.load(SeqCst);
        match self.limit_reached(depth, queued) {
            Some(_) => 0,
            None => self.controls.capacity_bytes.load(Relaxed).saturating_sub(queued).max(1),
        }
    }

    /// Nanoseconds from `start` until `time`. At least 1, because 0 means "no time" in the fields of this struct.
    fn nanos(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.start).as_nanos() as u64 + 1
    }

    pub(super) fn record_turn_start(&self, now: Instant) {
        let before = self.turn_began_nanos.swap(self.nanos(now), Relaxed);
        debug_assert_eq!(before, 0, "{}: a turn began before the last one ended", self.name);
        self.set_busy(Reason::Turn, true, || now);
    }

    /// Total time for which the actor has worked or was paused. Waits for a limit do not count. For `rpc`, see
    /// [`super::Registry::busy_time`].
    pub fn busy_time(&self, now: Instant) -> Duration {
        self.busy.total(now)
    }

    /// Total time of all turns, including the current one.
    pub fn time_in_turns(&self, now: Instant) -> Duration {
        self.turns.read().time + self.current_turn(now).map_or(Duration::ZERO, |(_, time)| time)
    }

    pub(super) fn record_message_start(&self, kind: usize, queued_at: Instant) {
        assert!(kind < self.kinds.len(), "{}: a message has an unknown kind", self.name);
        self.current_kind.store(kind, Relaxed);
        self.oldest_queued_nanos.store(self.nanos(queued_at), Relaxed);
    }

    pub(super) fn record_wait_time(&self, kind: usize, time: Duration) {
        self.wait_times[kind].record(time);
    }

    pub(super) fn record_service_time(&self, kind: usize, count: u64, total_time: Duration) {
        self.service_times[kind].add(count, total_time);
    }

    pub(super) fn record_turn_end(&self, began: Instant, now: Instant) {
        self.current_kind.store(self.kinds.len(), Relaxed);
        self.turn_began_nanos.store(0, Relaxed);
        self.turns.add(1, now.saturating_duration_since(began));
        self.set_busy(Reason::Turn, false, || now);
    }

    /// For an actor that handles several messages at a time. Its oldest running one, given by kind and start, counts as
    /// its turn.
    pub(super) fn record_pool(
        &self,
        oldest_queued: Option<Instant>,
        oldest_running: Option<(usize, Instant)>,
        now: Instant,
    ) {
        self.oldest_queued_nanos.store(oldest_queued.map_or(0, |since| self.nanos(since)), Relaxed);
        self.current_kind.store(oldest_running.map_or(self.kinds.len(), |(kind, _)| kind), Relaxed);
        self.turn_began_nanos.store(oldest_running.map_or(0, |(_, began)| self.nanos(began)), Relaxed);
        self.set_busy(Reason::Job, oldest_running.is_some(), || now);
    }

    pub(super) fn record_batch(&self, messages: usize) {
        if messages > 0 {
            self.messages.fetch_add(messages as u64, Relaxed);
            self.batches.fetch_add(1, Relaxed);
        }
        if self.depth() == 0 {
            self.oldest_queued_nanos.store(0, Relaxed);
        }
    }

    /// The kind of the current message and the time since the turn began; `None` if the actor is idle.
    pub fn current_turn(&self, now: Instant) -> Option<(&'static str, Duration)> {
        let began = self.turn_began_nanos.load(Relaxed);
        let kind = self.kinds.get(self.current_kind.load(Relaxed)).copied().unwrap_or("turn");
        (began != 0).then(|| (kind, Duration::from_nanos(self.nanos(now).saturating_sub(began))))
    }

    /// Name of the actor that fills this data lane, and the total time that it has waited for free space.
    fn total_sender_wait(&self, now: Instant) -> Option<(&'static str, Duration)> {
        let began = self.sender_wait_began_nanos.load(Relaxed);
        let current = if began == 0 { 0 } else { self.nanos(now).saturating_sub(began) };
        Some((*self.sender_name.get()?, self.sender_wait_times.read().time + Duration::from_nanos(current)))
    }

    pub fn snapshot(&self, now: Instant) -> Snapshot {
        let oldest = self.oldest_queued_nanos.load(Relaxed);
        let turn = self.current_turn(now);
        let kind = |(i, name): (usize, &&'static str)| KindTimes {
            name,
            wait_times: self.wait_times[i].clone(),
            service_times: self.service_times[i].clone(),
        };
        Snapshot {
            name: self.name,
            depth: self.depth(),
            bytes: self.depth_bytes(),
            capacity: self.controls.capacity.load(Relaxed),
            state: self.controls.state(),
            depth_max: self.depth_max.load(Relaxed),
            oldest_age_seconds: if oldest == 0 { 0.0 } else { self.nanos(now).saturating_sub(oldest) as f64 / 1e9 },
            kinds: self.kinds.iter().enumerate().map(kind).collect(),
            batches: self.batches.load(Relaxed),
            messages: self.messages.load(Relaxed),
            refusals: REFUSAL_NAMES.iter().zip(&self.refusals).map(|(name, n)| (*name, n.load(Relaxed))).collect(),
            restarts: self.restarts.load(Relaxed),
            total_sender_wait: self.total_sender_wait(now),
            current_message_kind: turn.map(|(kind, _)| kind),
            current_turn_time: turn.map_or(Duration::ZERO, |(_, time)| time),
        }
    }
}

/// The statistics of one actor at one point in time.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub name: &'static str,
    /// Messages in the data lane.
    pub depth: usize,
    /// Bytes in the data lane.
    pub bytes: usize,
    pub capacity: usize,
    pub state: ActorState,
    /// Highest number of messages in the data lane so far.
    pub depth_max: usize,
    /// Age of the oldest message in the data lane.
    pub oldest_age_seconds: f64,
    pub kinds: Vec<KindTimes>,
    /// Number of turns with messages.
    pub batches: u64,
    /// Number of messages that the actor has handled.
    pub messages: u64,
    pub refusals: Vec<(&'static str, u64)>,
    pub restarts: u64,
    /// Name of the actor that fills this data lane, and the total time that it has waited for free space. `None` if
    /// senders never wait.
    pub total_sender_wait: Option<(&'static str, Duration)>,
    /// Kind of the current message; `None` if the actor is idle.
    pub current_message_kind: Option<&'static str>,
    /// Time since the current turn began.
    pub current_turn_time: Duration,
}

/// Wait and processing times of one kind of message. The running actor updates these histograms, so they change even
/// after the snapshot was taken.
#[derive(Clone, Debug)]
pub struct KindTimes {
    pub name: &'static str,
    /// Time that the messages spent in the mailbox.
    pub wait_times: Arc<AtomicHistogram>,
    /// Processing time of the messages. If several messages are processed together, each is recorded with their average
    /// time.
    pub service_times: Arc<AtomicHistogram>,
}
