//! Load shedding: decides when a queue rejects calls with a deadline, and whose.
//!
//! If more arrives than fits, a queue grows until each call gets its turn just after its deadline. All work is then wasted. But a
//! rejection does harm, too, because Go's client does not retry it. So a [`Shedder`] needs evidence. Each gate has one, and so have
//! the sockets of each RPC thread.
//!
//! | state | rejects a call that has waited for | ends |
//! |---|---|---|
//! | normal | never | when calls miss their deadlines, although the queue was moving before they came, and has kept moving |
//! | shedding | [`Queue::short_wait`] | after [`ROUND_TIME`] |
//! | watching | [`Queue::long_wait`]; this starts another round of shedding | if no round begins for [`WATCH_TIME`], or [`EVIDENCE_TIME`] after the last missed deadline |
//!
//! A burst or a closed loop that fits misses no deadline, and during an election or a stall the queue does not move. So none of them
//! gives evidence. Watching shows whether the load fits again. Rejections cannot show that: a client that waits for each answer sends
//! more when it is rejected.
//!
//! A call that is rejected after its wait costs more than one that is rejected at once. So during a round, a gate also rejects a new call
//! if an earlier one of its connection and prefix has waited for half of the short wait.
//!
//! At a gate, quiet clients do not wait long, because they get their turns. In a socket, calls wait in the order of their arrival. So
//! there [`Shares`] finds the quiet ones, which are not rejected.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::Source;

/// A shorter wait is no backlog.
pub const WAIT_MIN: Duration = Duration::from_millis(25);
/// A queue that does not move for this time has stalled. For calls with long timeouts, it is a quarter of their timeout.
const STALL_TIME_MIN: Duration = Duration::from_millis(500);
/// So many calls must miss their deadlines, and at least this percentage of those that have waited.
const MISSES_MIN: u64 = 3;
const MISSED_PERCENT_MIN: u64 = 5;
const ROUND_TIME: Duration = Duration::from_secs(5);
/// An overload ends this long after its last round of shedding. Twice the missed timeout applies if that is longer.
const WATCH_TIME: Duration = Duration::from_secs(5);
/// An overload also ends this long after calls last missed their deadlines. Four times their timeout applies if that is longer.
const EVIDENCE_TIME: Duration = Duration::from_secs(20);
/// [`Shares`] halves its counts at this interval.
const SHARES_HALF_LIFE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queue {
    /// Everything before the start of a call: the client's own queue, the socket and the tasks of the RPC thread. Renewals of leases
    /// and flow control wait here, too, so this queue must be short.
    Socket,
    Gate,
}

impl Queue {
    /// The longest wait during a round of shedding.
    pub fn short_wait(self, timeout: Duration) -> Duration {
        match self {
            // With a shorter queue, each read of a socket has only a few calls, and each of them costs more.
            Self::Socket => (timeout / 4).clamp(WAIT_MIN, 10 * WAIT_MIN),
            Self::Gate => (timeout / 2).max(WAIT_MIN),
        }
    }

    /// The longest wait between two rounds.
    pub fn long_wait(self, timeout: Duration) -> Duration {
        let wait = (timeout * 2 / 3).max(WAIT_MIN);
        match self {
            Self::Socket => wait.min(Duration::from_secs(2)),
            Self::Gate => wait,
        }
    }
}

/// A call in a queue.
#[derive(Clone, Copy, Debug)]
pub struct QueuedCall {
    pub waited: Duration,
    /// The time from the start of its wait to its deadline.
    pub timeout: Duration,
}

#[derive(Debug)]
pub struct Shedder {
    queue: Queue,
    progress: u64,
    backlog: Option<Backlog>,
    overload: Option<Overload>,
}

/// A time in which calls have waited, and the queue has kept moving.
#[derive(Debug)]
struct Backlog {
    began: Instant,
    last_progress: Instant,
    /// The recent calls that have waited, and those that have missed their deadlines.
    calls: u64,
    misses: u64,
    missed_timeout_max: Duration,
    counts_halved: Instant,
}

#[derive(Debug)]
struct Overload {
    /// The longest timeout that calls have missed. A call with much more time is in no danger.
    timeout_max: Duration,
    last_evidence: Instant,
    round_began: Instant,
}

fn stall_time(timeout: Duration) -> Duration {
    STALL_TIME_MIN.max(timeout / 4)
}

impl Shedder {
    pub fn new(queue: Queue) -> Self {
        Self { queue, progress: 0, backlog: None, overload: None }
    }

    /// Notes a call that has waited. `progress` is any number that changes while the work behind the queue gets done.
    pub fn note_wait(&mut self, now: Instant, timeout: Duration, progress: u64) {
        let has_progressed = std::mem::replace(&mut self.progress, progress) != progress;
        self.backlog.take_if(|backlog| now - backlog.last_progress > stall_time(timeout));
        if has_progressed {
            self.backlog.get_or_insert_with(|| Backlog::new(now)).last_progress = now;
        }
        let Some(backlog) = &mut self.backlog else { return };
        if now - backlog.counts_halved > 2 * stall_time(timeout) {
            backlog.halve_counts(now);
        }
        backlog.calls += 1;
        if has_progressed && backlog.has_evidence() {
            let earlier = self.overload.as_ref().map_or(Duration::ZERO, |overload| overload.timeout_max);
            let timeout_max = earlier.max(backlog.missed_timeout_max);
            self.overload = Some(Overload { timeout_max, last_evidence: now, round_began: now });
            backlog.misses = 0;
        }
    }

    /// Notes a call that has missed its deadline, and has waited in this queue.
    pub fn note_miss(&mut self, now: Instant, QueuedCall { waited, timeout }: QueuedCall) {
        // Calls that were queued during a stall miss their deadlines even if the load fits, so they do not count.
        let came_later = |backlog: &&mut Backlog| now - backlog.began >= waited + stall_time(timeout);
        if let Some(backlog) = self.backlog.as_mut().filter(came_later) {
            backlog.misses += 1;
            backlog.missed_timeout_max = backlog.missed_timeout_max.max(timeout);
        }
    }

    /// Returns false if [`Self::must_reject`] would reject no call.
    pub fn has_evidence(&mut self, now: impl FnOnce() -> Instant) -> bool {
        self.overload.take_if(|overload| overload.is_over(now()));
        self.overload.is_some()
    }

    /// Returns whether to reject a new call without queueing it. `waited` is the wait of the oldest call ahead of it.
    pub fn must_reject_new(&self, now: Instant, QueuedCall { waited, timeout }: QueuedCall) -> bool {
        let (Some(overload), Some(backlog)) = (&self.overload, &self.backlog) else { return false };
        let is_moving = now - backlog.last_progress <= stall_time(timeout);
        is_moving && overload.is_shedding(now, timeout) && waited >= self.queue.short_wait(timeout) / 2
    }

    /// Call [`Self::note_wait`] first.
    pub fn must_reject(&mut self, now: Instant, QueuedCall { waited, timeout }: QueuedCall) -> bool {
        self.overload.take_if(|overload| overload.is_over(now));
        let (Some(overload), Some(_)) = (&mut self.overload, &self.backlog) else { return false };
        if overload.endangers(timeout) && waited >= self.queue.long_wait(timeout) {
            overload.round_began = now;
        }
        overload.is_shedding(now, timeout) && waited >= self.queue.short_wait(timeout)
    }
}

impl Overload {
    fn is_over(&self, now: Instant) -> bool {
        now - self.round_began > ROUND_TIME + WATCH_TIME.max(2 * self.timeout_max)
            || now - self.last_evidence > EVIDENCE_TIME.max(4 * self.timeout_max)
    }

    fn endangers(&self, timeout: Duration) -> bool {
        timeout <= 2 * self.timeout_max
    }

    fn is_shedding(&self, now: Instant, timeout: Duration) -> bool {
        self.endangers(timeout) && now - self.round_began < ROUND_TIME
    }
}

impl Backlog {
    fn new(now: Instant) -> Self {
        Self {
            began: now,
            last_progress: now,
            calls: 0,
            misses: 0,
            missed_timeout_max: Duration::ZERO,
            counts_halved: now,
        }
    }

    fn halve_counts(&mut self, now: Instant) {
        self.calls /= 2;
        self.misses /= 2;
        self.counts_halved = now;
    }

    fn has_evidence(&self) -> bool {
        self.misses >= MISSES_MIN && 100 * self.misses >= MISSED_PERCENT_MIN * self.calls
    }
}

/// Counts the recent calls by owner, then by prefix, then by connection.
#[derive(Debug, Default)]
pub struct Shares {
    all: Share,
    counts_halved: Option<Instant>,
}

#[derive(Debug, Default)]
struct Share {
    calls: u64,
    weight: u64,
    parts: BTreeMap<u64, Share>,
    /// The sum of the weights of `parts`.
    parts_weight: u64,
}

impl Shares {
    /// Counts a call, and returns whether its owner, its prefix or its connection is quiet: it has sent at most half of its
    /// fair share of the calls.
    pub fn count(&mut self, now: Instant, source: Source) -> bool {
        let halved = *self.counts_halved.get_or_insert(now);
        let half_lives = (now - halved).div_duration_f32(SHARES_HALF_LIFE) as u32;
        if half_lives > 0 {
            self.all.halve(half_lives);
            self.counts_halved = Some(now);
        }
        let mut is_quiet = false;
        let mut whole = &mut self.all;
        whole.calls += 1;
        for (id, weight) in [(source.owner, source.weight.into()), (source.prefix, 1), (source.connection, 1)] {
            let part = whole.parts.entry(id).or_default();
            whole.parts_weight = whole.parts_weight + weight - std::mem::replace(&mut part.weight, weight);
            part.calls += 1;
            is_quiet |= 2 * part.calls * whole.parts_weight <= whole.calls * weight;
            whole = part;
        }
        is_quiet
    }
}

impl Share {
    fn halve(&mut self, times: u32) {
        self.calls = self.calls.unbounded_shr(times);
        self.parts.retain(|_, part| {
            part.halve(times);
            part.calls > 0
        });
        self.parts_weight = self.parts.values().map(|part| part.weight).sum();
    }
}

#[cfg(test)]
mod tests;
