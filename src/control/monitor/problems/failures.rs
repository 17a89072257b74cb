//! Finds out whether this member fails its clients, whatever the cause is.
//!
//! It does if, for ten seconds, at least a tenth of its requests and at least five have failed. The API decides which
//! requests count as failed (`api::outcome`). One bad second, as during an election, can spoil a tenth of ten seconds,
//! too. So the first and the last bad second must be ten seconds apart. Good seconds between them do not matter,
//! because timeouts come in waves.
//!
//! A process that stands still does not see the requests that fail meanwhile. So repeated freezes count as failures,
//! too.
//!
//! Nothing acts on this problem: if a load made a member unready or moved the leader, the next member would get that
//! load.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use super::Observation;

/// A little less than ten seconds, because observations are not exactly a second apart.
const PERIOD: Duration = Duration::from_millis(9_500);
/// Observations are a second apart. After this time without one, the process has stood still.
const FREEZE_MIN: Duration = Duration::from_secs(4);
/// Two freezes within this time are a tenth of it.
const FREEZE_PERIOD: Duration = Duration::from_secs(60);
const FAILURES_MIN: u64 = 5;
pub(super) const FAILED_PERCENT_MIN: u64 = 10;

/// How a request has ended. The client's own errors have no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Served,
    ServedLate,
    TimedOut,
    NoLeader,
    Overload,
    NoSpace,
    InternalError,
}

const FAILURES: [(Outcome, &str); 6] = [
    (Outcome::ServedLate, "answered after more than 5 s"),
    (Outcome::TimedOut, "timeouts"),
    (Outcome::NoLeader, "no leader"),
    (Outcome::Overload, "too many requests"),
    (Outcome::NoSpace, "no space"),
    (Outcome::InternalError, "internal errors"),
];

#[derive(Debug, Default)]
pub struct OutcomeCounters {
    by_outcome: [AtomicU64; 1 + FAILURES.len()],
}

impl OutcomeCounters {
    pub fn add(&self, outcome: Outcome) {
        self.by_outcome[outcome as usize].fetch_add(1, Relaxed);
    }

    pub fn read(&self) -> Outcomes {
        Outcomes { by_outcome: self.by_outcome.each_ref().map(|count| count.load(Relaxed)) }
    }
}

/// The number of requests with each outcome.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outcomes {
    by_outcome: [u64; 1 + FAILURES.len()],
}

impl Outcomes {
    pub fn failed(&self) -> u64 {
        self.total() - self.by_outcome[Outcome::Served as usize]
    }

    fn total(&self) -> u64 {
        self.by_outcome.iter().sum()
    }

    fn since(&self, earlier: &Self) -> Self {
        Self { by_outcome: std::array::from_fn(|i| self.by_outcome[i].saturating_sub(earlier.by_outcome[i])) }
    }

    fn is_bad(&self) -> bool {
        self.failed() > 0 && 100 * self.failed() >= FAILED_PERCENT_MIN * self.total()
    }
}

#[derive(Default)]
pub(super) struct Failures {
    /// The uptime and the outcomes of each observation. The first one is the last before the [`PERIOD`].
    samples: VecDeque<(Duration, Outcomes)>,
    bad_time: Option<BadTime>,
    /// The uptimes at which the recent freezes have ended.
    freezes: Vec<Duration>,
}

/// The uptimes of the first and the last observation with many failures. No pause between them was longer than the
/// [`PERIOD`].
#[derive(Clone, Copy)]
struct BadTime {
    first: Duration,
    last: Duration,
}

impl Failures {
    pub(super) fn ignore_earlier(&mut self, now: &Observation) {
        self.samples.push_back((now.uptime, now.outcomes));
    }

    /// Returns the details of the problem, if it exists.
    pub(super) fn update(&mut self, now: &Observation) -> Option<String> {
        let freezes = self.describe_freezes(now);
        self.describe_outcomes(now).or(freezes)
    }

    fn describe_freezes(&mut self, now: &Observation) -> Option<String> {
        let (observed_at, _) = self.samples.back()?;
        let has_clients = now.outcomes.total() > 0;
        if now.uptime - *observed_at >= FREEZE_MIN && has_clients {
            self.freezes.push(now.uptime);
        }
        self.freezes.retain(|ended| now.uptime - *ended <= FREEZE_PERIOD);
        let count = Some(self.freezes.len()).filter(|count| *count > 1)?;
        let name = now.name_of(now.own_id);
        Some(format!("{name} was paused {count} times in the last minute (frozen, swapped out, or starved of CPU)"))
    }

    fn describe_outcomes(&mut self, now: &Observation) -> Option<String> {
        let previous = self.samples.back().map(|(_, outcomes)| *outcomes).unwrap_or_default();
        if now.outcomes.since(&previous).is_bad() {
            self.bad_time.get_or_insert(BadTime { first: now.uptime, last: now.uptime }).last = now.uptime;
        }
        self.bad_time.take_if(|bad| now.uptime - bad.last > PERIOD);
        self.samples.push_back((now.uptime, now.outcomes));
        while self.samples.get(1).is_some_and(|(time, _)| now.uptime - *time >= PERIOD) {
            self.samples.pop_front();
        }

        let (_, before_period) = self.samples.front()?;
        let recent = now.outcomes.since(before_period);
        let has_lasted = self.bad_time.is_some_and(|bad| bad.last - bad.first >= PERIOD);
        if !has_lasted || !recent.is_bad() || recent.failed() < FAILURES_MIN {
            return None;
        }
        let (_, reason) = FAILURES.into_iter().max_by_key(|(outcome, _)| recent.by_outcome[*outcome as usize])?;
        let name = now.name_of(now.own_id);
        Some(format!("{} of {} through {name} in the last 10 s (mostly {reason})", recent.failed(), recent.total()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::problems::tests::healthy;

    /// Returns the seconds of a minute in which the problem exists. `timeouts` returns their number in a second.
    fn reported(served: u64, timeouts: impl Fn(u64) -> u64) -> Vec<u64> {
        let (mut failures, mut now) = (Failures::default(), healthy());
        Vec::from_iter((0..60).filter(|second| {
            now.uptime = Duration::from_secs(*second);
            now.outcomes.by_outcome[Outcome::Served as usize] += served;
            now.outcomes.by_outcome[Outcome::TimedOut as usize] += timeouts(*second);
            failures.update(&now).is_some()
        }))
    }

    #[test]
    fn a_tenth_of_the_requests_and_at_least_five_must_fail_for_ten_seconds() {
        assert_eq!(reported(90, |second| if (10..30).contains(&second) { 10 } else { 0 }), Vec::from_iter(20..30));
        assert_eq!(reported(91, |_| 9), [0; 0]);
        assert_eq!(reported(0, |second| second % 2), Vec::from_iter(11..60));
        assert_eq!(reported(0, |second| u64::from(second % 3 == 0)), [0; 0]);
    }

    #[test]
    fn a_short_outage_is_no_problem_even_if_a_few_requests_always_fail() {
        assert_eq!(reported(100, |second| if second % 20 < 5 { 5_000 } else { 1 }), [0; 0]);
    }

    #[test]
    fn a_second_freeze_within_a_minute_counts_although_no_failure_was_seen() {
        let (mut failures, mut now) = (Failures::default(), healthy());
        now.outcomes.by_outcome[Outcome::Served as usize] = 1;
        let reported = (0..5).chain(12..16).chain(23..100).filter(|second| {
            now.uptime = Duration::from_secs(*second);
            failures.update(&now).is_some()
        });
        assert!(reported.eq(23..=72));
    }

    #[test]
    fn timeouts_that_come_in_waves_are_reported_without_a_pause() {
        assert_eq!(reported(3, |second| if second % 7 == 0 { 8 } else { 0 }), Vec::from_iter(14..60));
        assert_eq!(reported(3, |second| if second % 10 == 0 { 8 } else { 0 }), Vec::from_iter(10..60));
    }
}
