//! The rule of load shedding, as a plain core. Each [`Queue`](super::shedding::Queue) has a [`Shedder`].
//!
//! If more arrives than fits, a queue grows until each call gets its turn just after its deadline. All work is then
//! wasted. But a rejection does harm, too, because Go's client does not retry it. So shedding needs evidence.
//!
//! **The rule.** The wait of a new call is estimated: its age, plus the calls that wait divided by the answers of the
//! last second. The call is rejected if that exceeds a third of its timeout, unless its client is quiet ([`Shares`]).
//!
//! **The evidence** are calls that have missed their deadlines, although the queue was moving when they were sent, and
//! has kept moving. A load that fits misses no deadline, and during an election or a stall the queue does not move.
//! A miss is evidence only against its own owner, because a client can fake one. And it counts only for calls with the
//! same timeout or a shorter one.
//!
//! **The end.** Rejections cannot show that the load fits again, because a client that waits for each answer sends more
//! when it is rejected. So shedding stops after [`ROUND_TIME`]. Until [`EVIDENCE_TIME`] after the last miss, another
//! round begins when a wait reaches two thirds of the timeout.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use actd_kit::actor::{Source, stopwatch::LONG_WAIT};

use super::shares::Shares;

/// A queue that does not move for this time has stalled. For calls with long timeouts, it is a quarter of their timeout.
const STALL_TIME_MIN: Duration = Duration::from_millis(500);
/// So many calls must miss their deadlines, and at least this percentage of the slow ones.
const MISSES_MIN: u64 = 3;
const MISSED_PERCENT_MIN: u64 = 5;
const COLLAPSED_PERCENT_MIN: u64 = 80;
const ROUND_TIME: Duration = Duration::from_secs(5);
const EVIDENCE_TIME: Duration = Duration::from_secs(20);
/// All counts are halved at this interval, so they stand for about the last second.
const HALF_LIFE: Duration = Duration::from_millis(500);

/// The state of a queue at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub now: Instant,
    pub in_progress: u64,
    /// Calls in progress that do not delay each other, such as writes that share an fsync. Rejections would not make
    /// them faster.
    pub in_service: u64,
    /// The number of answered calls since the start.
    pub answers: u64,
    /// Any number that changes while work gets done, even if it is too late for its callers.
    pub progress: u64,
}

/// A call that may be shed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub source: Source,
    /// When its client has sent it.
    pub sent_at: Instant,
    /// Begins at `sent_at`.
    pub timeout: Duration,
}

impl Call {
    /// Returns whether the call needs more than so many thirds of its timeout.
    fn exceeds_thirds(&self, wait: Duration, thirds: u32) -> bool {
        wait > LONG_WAIT.max(self.timeout * thirds / 3)
    }

    pub(super) fn is_slow(&self, now: Instant) -> bool {
        self.exceeds_thirds(now - self.sent_at, 1)
    }
}

#[derive(Debug)]
pub(super) struct Shedder {
    progress: u64,
    last_progress: Instant,
    /// The end of the last stall, or of the last time without slow calls.
    moving_since: Instant,
    /// The readings at the last two halvings, the older one first.
    samples: [Reading; 2],
    slow_calls: u64,
    misses: u64,
    evidence: Marks,
    rounds: Marks,
    shares: Shares,
}

impl Shedder {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            progress: 0,
            last_progress: now,
            moving_since: now,
            samples: [Reading { now, in_progress: 0, in_service: 0, answers: 0, progress: 0 }; 2],
            slow_calls: 0,
            misses: 0,
            evidence: Marks::default(),
            rounds: Marks::default(),
            shares: Shares::default(),
        }
    }

    /// While this is false, no call is rejected, and arrivals need not be reported.
    pub(super) fn has_evidence(&self) -> bool {
        !self.evidence.0.is_empty()
    }

    /// Notes the end of a call that [was slow](Call::is_slow).
    pub(super) fn on_slow_call(&mut self, reading: Reading, call: Call, has_missed: bool) {
        self.observe(reading, call.timeout);
        self.slow_calls += 1;
        // Calls that were sent during a stall miss their deadlines even if the load fits.
        if !has_missed || call.sent_at < self.moving_since {
            return;
        }
        self.misses += 1;
        if self.misses >= MISSES_MIN && 100 * self.misses >= MISSED_PERCENT_MIN * self.slow_calls {
            self.evidence.mark(&call, reading.now + EVIDENCE_TIME);
            self.rounds.mark(&call, reading.now + ROUND_TIME);
        }
    }

    /// Notes a new call without a deadline. It is never rejected, but uses the share of its client.
    pub(super) fn on_call_without_deadline(&mut self, reading: Reading, source: Source) {
        self.forget_old_counts(reading);
        self.shares.count(source, 0);
    }

    /// Notes a new call, and returns whether to reject it.
    pub(super) fn must_reject(&mut self, reading: Reading, call: Call) -> bool {
        let now = reading.now;
        let is_moving = self.observe(reading, call.timeout);
        let answers_per_second = self.answers_per_second(reading);
        let is_quiet = self.shares.count(call.source, answers_per_second as u64);
        if is_quiet || !is_moving || !self.evidence.covers(&call, now) {
            return false;
        }
        // If nearly all calls fail, rejections do no harm. And calls that seem to be in service may be in a queue that we
        // cannot count, such as that of a thin link.
        let has_collapsed = 100 * self.misses > COLLAPSED_PERCENT_MIN * self.slow_calls;
        let waiting = reading.in_progress.saturating_sub(if has_collapsed { 0 } else { reading.in_service });
        let wait = now - call.sent_at + Duration::from_secs_f64(waiting as f64 / answers_per_second);
        if call.exceeds_thirds(wait, 2) {
            self.rounds.mark(&call, now + ROUND_TIME);
        }
        let is_rejected = call.exceeds_thirds(wait, 1) && self.rounds.covers(&call, now);
        if is_rejected && now - call.sent_at >= call.timeout {
            // Even the rejection comes too late.
            self.on_slow_call(reading, call, true);
        }
        is_rejected
    }

    /// Returns whether the queue is moving.
    fn observe(&mut self, reading: Reading, timeout: Duration) -> bool {
        self.forget_old_counts(reading);
        let stall_time = STALL_TIME_MIN.max(timeout / 4);
        if reading.now - self.last_progress > stall_time {
            self.moving_since = reading.now;
        }
        // A queue that is empty because all calls are rejected has not stalled.
        if reading.progress != self.progress || reading.in_progress == 0 {
            self.progress = reading.progress;
            self.last_progress = reading.now;
        }
        reading.now - self.last_progress <= stall_time
    }

    /// Never returns 0.
    fn answers_per_second(&self, reading: Reading) -> f64 {
        let [older, _] = self.samples;
        let answers = reading.answers.saturating_sub(older.answers).max(1);
        answers as f64 / (reading.now - older.now).max(HALF_LIFE).as_secs_f64()
    }

    fn forget_old_counts(&mut self, reading: Reading) {
        let [_, newer] = self.samples;
        let half_lives = (reading.now - newer.now).div_duration_f32(HALF_LIFE) as u32;
        if half_lives == 0 {
            return;
        }
        self.samples = [newer, reading];
        self.slow_calls = self.slow_calls.unbounded_shr(half_lives);
        self.misses = self.misses.unbounded_shr(half_lives);
        self.shares.halve(half_lives);
        self.evidence.0.retain(|_, until| reading.now < *until);
        self.rounds.0.retain(|_, until| reading.now < *until);
    }
}

/// For an owner and a timeout, the time until which something holds. It also holds for the owner's shorter timeouts.
#[derive(Debug, Default)]
struct Marks(BTreeMap<(u64, Duration), Instant>);

impl Marks {
    fn mark(&mut self, call: &Call, until: Instant) {
        // Equal calls arrive with slightly different timeouts, so round up by at most an eighth.
        let millis = call.timeout.as_millis() as u64 + 1;
        let step = 1 << millis.ilog2().saturating_sub(3);
        self.0.insert((call.source.owner, Duration::from_millis(millis.next_multiple_of(step))), until);
    }

    fn covers(&self, call: &Call, now: Instant) -> bool {
        let owner = call.source.owner;
        self.0.range((owner, call.timeout)..=(owner, Duration::MAX)).any(|(_, until)| now < *until)
    }
}

#[cfg(test)]
mod tests;
