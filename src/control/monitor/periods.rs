//! Turns measurements into the points of the history, which the endpoint `/history` returns.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use actd_kit::metrics::BucketCounts;
use actd_replica::raft;

use crate::monitor::history::{HOUR_INTERVAL, Point};

const PERIOD_MS: u64 = HOUR_INTERVAL as u64 * 1000;
/// Interval between two writes to the file. After a crash, the points of up to this time are missing.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The measurements at the end of a period.
#[derive(Clone, Debug, Default)]
pub struct Period {
    /// The number of calls since the process started, and that of reads and writes by duration.
    pub calls: u64,
    pub failed_calls: u64,
    pub reads: BucketCounts,
    pub writes: BucketCounts,
    /// The 99th percentiles within the period.
    pub read_p99_seconds: Option<f64>,
    pub write_p99_seconds: Option<f64>,
    pub memory_bytes: u64,
}

pub(super) struct Recorder {
    pub last_period: Period,
    /// The end of the last period, and the number of leader changes until then.
    last_end: (Instant, u64),
    last_save: Option<Instant>,
}

impl Recorder {
    pub(crate) fn new(now: Instant, leader_changes: u64) -> Self {
        Self { last_period: Period::default(), last_end: (now, leader_changes), last_save: None }
    }

    /// Returns the load since the end of the last period.
    pub(crate) fn end_period(&mut self, period: Period, raft: &raft::Status, store_bytes: u64, now: Instant) -> Point {
        let leader_changes = raft.leader_changes.load(Relaxed);
        let (began, changes_before) = std::mem::replace(&mut self.last_end, (now, leader_changes));
        let calls = period.calls - self.last_period.calls;
        let failed_calls = period.failed_calls - self.last_period.failed_calls;
        let seconds = (now - began).as_secs_f64().max(0.001);
        self.last_period = period;
        Point {
            requests_per_second: calls as f64 / seconds,
            failed_per_second: Some(failed_calls as f64 / seconds),
            write_p99_seconds: self.last_period.write_p99_seconds,
            read_p99_seconds: self.last_period.read_p99_seconds,
            store_bytes,
            memory_bytes: self.last_period.memory_bytes,
            leader: raft.read().leader,
            leader_changes: (leader_changes - changes_before) as u32,
        }
    }

    /// Returns whether the history must be saved now. The first point is saved at once.
    pub(crate) fn begin_save(&mut self, now: Instant) -> bool {
        let is_due = self.last_save.is_none_or(|last_save| now - last_save >= SAVE_INTERVAL);
        if is_due {
            self.last_save = Some(now);
        }
        is_due
    }
}

/// Returns the time until the current period ends. If it ends within a second, returns the end of the next one, because
/// a timer may fire slightly before the wall clock reaches the end of a period.
pub(super) fn time_until_period_end(now_ms: u64) -> Duration {
    let remaining = PERIOD_MS - now_ms % PERIOD_MS;
    Duration::from_millis(if remaining < 1000 { remaining + PERIOD_MS } else { remaining })
}

/// Returns the start of the period that has just ended, in Unix seconds. Tolerates that timers are not exact.
pub(super) fn ended_period(now_ms: u64) -> i64 {
    ((now_ms + PERIOD_MS / 2) / PERIOD_MS) as i64 * HOUR_INTERVAL - HOUR_INTERVAL
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_period_gets_one_point_although_timers_are_not_exact() {
        let mut now_ms = 1_800_000_007_300;
        for n in 0..100 {
            now_ms += time_until_period_end(now_ms).as_millis() as u64;
            // The timer fires up to 300 ms before or after the end of the period.
            now_ms = now_ms - 300 + 37 * n % 600;
            assert_eq!(ended_period(now_ms), 1_800_000_000 + n as i64 * HOUR_INTERVAL);
        }
    }
}
