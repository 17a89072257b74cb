//! Measures the time in which something is busy. Any thread can read it at any moment, without a lock.
//!
//! Times that overlap count once, and a time counts while it passes. So the total never falls, and grows by at most one
//! second per second: its `rate` in Prometheus is between 0 and 1.

use std::{
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::{Duration, Instant},
};

/// Work that waits longer than this for a part of the member makes that part a bottleneck.
pub const LONG_WAIT: Duration = Duration::from_millis(25);

/// A stopwatch runs while at least one reason is set.
#[derive(Clone, Copy, Debug)]
pub enum Reason {
    /// The actor handles messages.
    Turn = 1,
    /// Its work is in progress elsewhere: on another thread, or on the way to another member.
    Job = 2,
    /// Work waits for a limit.
    Limit = 4,
    Pause = 8,
}

const REASON_BITS: u32 = 4;
const ALL_REASONS: u64 = (1 << REASON_BITS) - 1;

/// Times are in nanoseconds since `start`.
#[derive(Debug)]
pub struct Stopwatch {
    start: Instant,
    /// The reasons in the low bits, and above them the time since which there has been one. 0 if there is none.
    running: AtomicU64,
    /// The total up to `counted_until`, which can be in the future.
    counted: AtomicU64,
    counted_until: AtomicU64,
    last_reading: NeverFalling,
}

impl Default for Stopwatch {
    fn default() -> Self {
        Self::new(Instant::now())
    }
}

impl Stopwatch {
    pub fn new(start: Instant) -> Self {
        Self {
            start,
            running: 0.into(),
            counted: 0.into(),
            counted_until: 0.into(),
            last_reading: NeverFalling::default(),
        }
    }

    fn nanos(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.start).as_nanos() as u64
    }

    /// Sets or clears a reason. Reads the clock only if the reason changes.
    pub(super) fn set(&self, reason: Reason, is_set: bool, now: impl FnOnce() -> Instant) {
        let bit = reason as u64;
        if (self.running.load(SeqCst) & bit != 0) == is_set {
            return;
        }
        let now = self.nanos(now());
        let is_last_reason = |running: u64| running & ALL_REASONS == bit;
        let change = |running: u64| {
            if is_set && running == 0 {
                now << REASON_BITS | bit
            } else if is_set {
                running | bit
            } else if is_last_reason(running) {
                0
            } else {
                running & !bit
            }
        };
        let before = self.running.update(SeqCst, SeqCst, change);
        if !is_set && is_last_reason(before) {
            self.count(before >> REASON_BITS, now);
        }
    }

    /// Adds a time whose end is known. The end can be in the future.
    pub fn add(&self, from: Instant, to: Instant) {
        let from = self.nanos(from).min(self.running_since().unwrap_or(u64::MAX));
        self.count(from, self.nanos(to));
    }

    fn count(&self, from: u64, to: u64) {
        let from = self.counted_until.fetch_max(to, SeqCst).max(from);
        self.counted.fetch_add(to.saturating_sub(from), SeqCst);
    }

    fn running_since(&self) -> Option<u64> {
        let running = self.running.load(SeqCst);
        (running != 0).then_some(running >> REASON_BITS)
    }

    pub fn total(&self, now: Instant) -> Duration {
        let now = self.nanos(now);
        // Writers change these fields in the opposite order. So a concurrent change can be missed, but not counted
        // twice.
        let counted = self.counted.load(SeqCst);
        let until = self.counted_until.load(SeqCst);
        let uncounted = self.running_since().map_or(0, |since| now.saturating_sub(since.max(until)));
        let in_future = until.saturating_sub(now);
        self.last_reading.raise_to(Duration::from_nanos(counted.saturating_sub(in_future) + uncounted))
    }
}

/// The highest reading of a time so far. If a counter falls even slightly, Prometheus assumes a restart, and shows a
/// huge rate.
#[derive(Debug, Default)]
pub(super) struct NeverFalling(AtomicU64);

impl NeverFalling {
    pub(super) fn raise_to(&self, time: Duration) -> Duration {
        time.max(Duration::from_nanos(self.0.fetch_max(time.as_nanos() as u64, SeqCst)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_counts_once_and_while_it_passes() {
        let watch = Stopwatch::default();
        let at = |second| watch.start + Duration::from_secs(second);
        let total = |second| watch.total(at(second)).as_secs();
        watch.set(Reason::Turn, true, || at(10));
        assert_eq!([11, 15].map(total), [1, 5]);
        watch.set(Reason::Job, true, || at(16));
        watch.set(Reason::Turn, false, || at(17));
        watch.add(at(18), at(30));
        assert_eq!(total(19), 9);
        watch.set(Reason::Job, false, || at(20));
        assert_eq!([25, 30, 40].map(total), [15, 20, 20]);
    }

    #[test]
    fn a_reading_never_falls() {
        let watch = Stopwatch::default();
        let at = |second| watch.start + Duration::from_secs(second);
        watch.set(Reason::Turn, true, || at(0));
        assert_eq!(watch.total(at(5)).as_secs(), 5);
        // The actor has read the clock before the reader, but continues only now.
        watch.set(Reason::Turn, false, || at(4));
        assert_eq!(watch.total(at(6)).as_secs(), 5);
    }
}
