//! Tells whether the member is busy. Regular work is then done ten times a second, and otherwise once.

use std::time::{Duration, Instant};

use actd_kit::actor::timers::QUIET_INTERVAL;

pub(crate) const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// A member is busy if work waits, or if it has this many calls or log entries per second. It then counts as busy for
/// [`BUSY_TIME`].
const BUSY_RATE_MIN: f64 = 100.0;
const BUSY_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default)]
pub struct Work {
    pub is_waiting: bool,
    /// The sum of all calls and applied entries.
    pub done: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Activity {
    /// The time of the last sample, and the work that was done until then.
    last: Option<(Instant, u64)>,
    /// When the member was last seen to be busy.
    busy_at: Option<Instant>,
}

impl Activity {
    pub(crate) fn is_busy(&mut self, work: Work, now: Instant) -> bool {
        let (last_at, last_done) = self.last.replace((now, work.done)).unwrap_or((now, work.done));
        let rate = work.done.saturating_sub(last_done) as f64 / (now - last_at).max(BUSY_INTERVAL).as_secs_f64();
        if rate >= BUSY_RATE_MIN || work.is_waiting {
            self.busy_at = Some(now);
        }
        self.busy_at.is_some_and(|at| now < at + BUSY_TIME)
    }
}

pub(crate) fn interval(is_busy: bool) -> Duration {
    if is_busy { BUSY_INTERVAL } else { QUIET_INTERVAL }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_busy_while_work_waits_or_calls_are_frequent() {
        let (mut activity, start) = (Activity::default(), Instant::now());
        let mut measure =
            |ms, is_waiting, done| activity.is_busy(Work { is_waiting, done }, start + Duration::from_millis(ms));
        assert!(!measure(0, false, 5000) && !measure(1000, false, 5099));
        assert!(measure(2000, false, 5199), "100 calls in a second");
        assert!(measure(2900, false, 5199) && !measure(3000, false, 5199));
        assert!(measure(4000, true, 5199), "work waits");
    }
}
