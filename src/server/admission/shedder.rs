//! Decides which calls load shedding rejects, without any I/O. Each [`Queue`](super::shedding::Queue) has a
//! [`Shedder`].
//!
//! If more calls arrive than the member can answer, a queue grows until each call gets its turn just after its
//! deadline. All work is then wasted. But a rejection does harm, too, because Go's client does not retry it. So calls
//! are shed only if there is evidence of an overload.
//!
//! **The rule.** The wait of a new call is estimated: its age, plus the calls that wait divided by the answers of the
//! last second. The call is rejected if that exceeds a third of its timeout, unless its client is quiet ([`Shares`]).
//!
//! **Calls in service** normally do not count as waiting, because they share their fsyncs and round trips. But on an
//! overloaded link or CPU, they do wait for each other. So they count while nearly all slow calls miss their deadlines.
//! A miss has no such effect if one fsync takes over a third of the timeout: rejections would make no fsync faster, and
//! would only use up the retries of clients.
//!
//! **The evidence** are calls that have missed their deadlines, although the queue was moving when they were sent, and
//! has kept moving. A load that fits misses no deadline, and during an election or a stall the queue does not move.
//! A miss is evidence only against its own owner, because a client can fake one. And it counts only for calls with the
//! same timeout or a shorter one.
//!
//! **The end.** While calls are rejected, the member cannot tell whether the load would fit again, because a client
//! that waits for each answer sends more when it is rejected. So a round of shedding stops after [`ROUND_TIME`]. Until
//! [`EVIDENCE_TIME`] after the last miss, another round begins when a wait reaches two thirds of the timeout.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use actd_kit::actor::{Source, stopwatch::LONG_WAIT};

use super::shares::Shares;

/// A queue has stalled if it makes no progress for this time, or for a quarter of the call's timeout if that is longer.
const STALL_TIME_MIN: Duration = Duration::from_millis(500);
/// Evidence of an overload needs at least `MISSES_MIN` recent calls that have missed their deadlines. They must also be
/// at least `MISSED_PERCENT_MIN` percent of the slow calls, which took more than a third of their timeout.
const MISSES_MIN: u64 = 3;
const MISSED_PERCENT_MIN: u64 = 5;
/// A queue has collapsed if more than this percentage of its slow calls miss their deadlines despite a fast disk.
const COLLAPSED_PERCENT_MIN: u64 = 80;
/// The length of a round of shedding. A round begins when calls miss their deadlines, and again when the expected wait
/// of a call exceeds two thirds of its timeout.
const ROUND_TIME: Duration = Duration::from_secs(5);
/// A missed deadline counts as evidence of an overload for this time.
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
    /// How long an fsync takes at the moment. Zero for reads, which wait for none.
    pub sync_time: Duration,
    /// The number and the cost of the answered calls since the start.
    pub answers: u64,
    pub answered_cost: u64,
    /// Any number that changes while work gets done, even if it is too late for its callers.
    pub progress: u64,
}

impl Reading {
    fn of_empty_queue(now: Instant) -> Self {
        Self {
            now,
            in_progress: 0,
            in_service: 0,
            sync_time: Duration::ZERO,
            answers: 0,
            answered_cost: 0,
            progress: 0,
        }
    }
}

/// A call that may be shed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub source: Source,
    /// The call's size in bytes, plus the fixed cost of a request.
    pub cost: u64,
    /// When its client has sent it.
    pub sent_at: Instant,
    /// The time that the call may take, counted from `sent_at`.
    pub timeout: Duration,
}

impl Call {
    /// Returns whether `wait` is longer than `thirds` thirds of the timeout. Always false for a wait up to
    /// [`LONG_WAIT`].
    fn exceeds_thirds(&self, wait: Duration, thirds: u32) -> bool {
        wait > LONG_WAIT.max(self.timeout * thirds / 3)
    }

    pub(super) fn is_slow(&self, now: Instant) -> bool {
        self.exceeds_thirds(now - self.sent_at, 1)
    }
}

#[derive(Debug)]
pub(super) struct Shedder {
    /// The last value of [`Reading::progress`], and when the queue was last seen moving or empty.
    progress: u64,
    last_progress: Instant,
    /// The end of the last stall, or of the last time without slow calls.
    moving_since: Instant,
    /// The state of the queue at the last two times at which the counts were halved. The rate of answers is measured
    /// from the older one.
    older_sample: Reading,
    newer_sample: Reading,
    /// The recent calls that were slow, and those of them that have missed their deadlines.
    slow_calls: u64,
    misses: u64,
    /// The part of `misses` that slow fsyncs do not explain.
    fast_disk_misses: u64,
    /// The calls against which there is evidence of an overload.
    evidence: Marks,
    /// The calls for which a round of shedding is running.
    rounds: Marks,
    shares: Shares,
}

impl Shedder {
    pub(super) fn new(now: Instant) -> Self {
        let empty_queue = Reading::of_empty_queue(now);
        Self {
            progress: 0,
            last_progress: now,
            moving_since: now,
            older_sample: empty_queue,
            newer_sample: empty_queue,
            slow_calls: 0,
            misses: 0,
            fast_disk_misses: 0,
            evidence: Marks::default(),
            rounds: Marks::default(),
            shares: Shares::default(),
        }
    }

    /// Returns whether there is evidence of an overload. Without evidence, no call is rejected, and new calls need not
    /// be reported to the shedder.
    pub(super) fn has_evidence(&self) -> bool {
        !self.evidence.is_empty()
    }

    /// Notes the end of a call that [was slow](Call::is_slow).
    pub(super) fn on_slow_call(&mut self, reading: Reading, call: Call, has_missed: bool) {
        self.observe(reading, call.timeout);
        self.slow_calls += 1;
        // Without evidence, calls are not counted when they arrive. Count the slow ones, so that a quiet client is
        // known from the first rejection on.
        if !self.has_evidence() {
            self.shares.count(call.source, call.cost, 0);
        }
        if !has_missed {
            return;
        }
        // Calls that were sent during a stall miss their deadlines even if the load fits.
        if call.sent_at < self.moving_since {
            return;
        }
        self.misses += 1;
        let is_disk_slow = call.exceeds_thirds(reading.sync_time, 1);
        self.fast_disk_misses += u64::from(!is_disk_slow);
        debug_assert!(self.misses <= self.slow_calls, "each miss is also counted as a slow call");
        let are_misses_frequent = 100 * self.misses >= MISSED_PERCENT_MIN * self.slow_calls;
        if self.misses >= MISSES_MIN && are_misses_frequent {
            self.evidence.mark(&call, reading.now + EVIDENCE_TIME);
            self.rounds.mark(&call, reading.now + ROUND_TIME);
        }
    }

    /// Notes a new call without a deadline. It is never rejected, but uses the share of its client.
    pub(super) fn on_call_without_deadline(&mut self, reading: Reading, source: Source, cost: u64) {
        self.forget_old_counts(reading);
        self.shares.count(source, cost, 0);
    }

    /// Notes a new call, and returns whether to reject it.
    pub(super) fn must_reject(&mut self, reading: Reading, call: Call) -> bool {
        let now = reading.now;
        self.observe(reading, call.timeout);
        let capacity = self.per_second(reading, |reading| reading.answered_cost);
        // The call is counted before any return, because the shares must include the calls that pass.
        let is_quiet = self.shares.count(call.source, call.cost, capacity as u64);
        if is_quiet || !self.evidence.covers(&call, now) {
            return false;
        }
        // During a stall, calls wait even if the load fits.
        if self.is_stalled(now, call.timeout) {
            return false;
        }

        let age = now - call.sent_at;
        let calls_ahead = self.calls_ahead(reading);
        let answers_per_second = self.per_second(reading, |reading| reading.answers);
        let expected_wait = age + Duration::from_secs_f64(calls_ahead as f64 / answers_per_second);
        // The overload has returned. Begin another round before calls miss their deadlines again.
        if call.exceeds_thirds(expected_wait, 2) {
            self.rounds.mark(&call, now + ROUND_TIME);
        }
        if !call.exceeds_thirds(expected_wait, 1) || !self.rounds.covers(&call, now) {
            return false;
        }
        if age >= call.timeout {
            // Even the rejection comes too late, so the call counts as a miss.
            self.on_slow_call(reading, call, true);
        }
        true
    }

    /// Returns the number of calls for which a new call must wait.
    fn calls_ahead(&self, reading: Reading) -> u64 {
        // The calls in service may be stuck in a queue that we cannot see, for example on a slow network link.
        let has_collapsed = 100 * self.fast_disk_misses > COLLAPSED_PERCENT_MIN * self.slow_calls;
        if has_collapsed { reading.in_progress } else { reading.in_progress.saturating_sub(reading.in_service) }
    }

    /// Notes the progress of the queue. `timeout` is that of the call which arrives or ends.
    fn observe(&mut self, reading: Reading, timeout: Duration) {
        self.forget_old_counts(reading);
        // Check for a stall before recording new progress. Otherwise a stall that has just ended would go unnoticed.
        if self.is_stalled(reading.now, timeout) {
            self.moving_since = reading.now;
        }
        // A queue that is empty because all calls are rejected has not stalled.
        if reading.progress != self.progress || reading.in_progress == 0 {
            self.progress = reading.progress;
            self.last_progress = reading.now;
        }
    }

    /// Returns whether the queue has made no progress for a time that is long for a call with this timeout.
    fn is_stalled(&self, now: Instant, timeout: Duration) -> bool {
        let stall_time = STALL_TIME_MIN.max(timeout / 4);
        now - self.last_progress > stall_time
    }

    /// Returns the recent rate at which a total has grown. It is never 0, so callers can divide by it.
    fn per_second(&self, reading: Reading, total: impl Fn(Reading) -> u64) -> f64 {
        let growth = total(reading).saturating_sub(total(self.older_sample));
        let period = reading.now - self.older_sample.now;
        growth.max(1) as f64 / period.max(HALF_LIFE).as_secs_f64()
    }

    fn forget_old_counts(&mut self, reading: Reading) {
        let since_last_halving = reading.now - self.newer_sample.now;
        let half_lives = since_last_halving.div_duration_f32(HALF_LIFE) as u32;
        if half_lives == 0 {
            return;
        }
        self.older_sample = self.newer_sample;
        self.newer_sample = reading;
        self.slow_calls = self.slow_calls.unbounded_shr(half_lives);
        self.misses = self.misses.unbounded_shr(half_lives);
        self.fast_disk_misses = self.fast_disk_misses.unbounded_shr(half_lives);
        self.shares.halve(half_lives);
        self.evidence.remove_expired(reading.now);
        self.rounds.remove_expired(reading.now);
    }
}

/// Marks the calls of an owner for some time. A mark covers the owner's calls with the same timeout or a shorter one.
#[derive(Debug, Default)]
struct Marks {
    /// When each mark expires, by the id of the owner and the timeout.
    expiries: BTreeMap<(u64, Duration), Instant>,
}

impl Marks {
    fn mark(&mut self, call: &Call, until: Instant) {
        // Calls with the same timeout in the client arrive with slightly different ones. Round the timeout up by at
        // most an eighth, so that one mark covers them all.
        let millis = call.timeout.as_millis() as u64 + 1;
        let step = 1 << millis.ilog2().saturating_sub(3);
        let rounded_timeout = Duration::from_millis(millis.next_multiple_of(step));
        self.expiries.insert((call.source.owner, rounded_timeout), until);
    }

    fn covers(&self, call: &Call, now: Instant) -> bool {
        let owner = call.source.owner;
        let same_or_longer_timeouts = (owner, call.timeout)..=(owner, Duration::MAX);
        self.expiries.range(same_or_longer_timeouts).any(|(_, until)| now < *until)
    }

    fn remove_expired(&mut self, now: Instant) {
        self.expiries.retain(|_, until| now < *until);
    }

    fn is_empty(&self) -> bool {
        self.expiries.is_empty()
    }
}

#[cfg(test)]
mod tests;
