//! Limits on the requests and bytes per second of an owner or a prefix.
//!
//! One large response can use hours of budget. So small requests only wait for small ones, and large requests and
//! responses wait for all. The average rate stays within the limit, because no large one is admitted until the rate has
//! covered all usage.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

/// Requests and responses are large from this size on.
pub const LARGE_BYTES: usize = 16 << 10;
/// A burst may use the budget for this much time at once.
const BURST: Duration = Duration::from_secs(1);
/// Requests that exceed a limit wait for up to this time. Later ones are refused.
pub const BUDGET_WAIT_MAX: Duration = Duration::from_secs(1);
/// A limit is reported as reached for this time after it has refused a request.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct RateLimits {
    created_at: Instant,
    requests: Rate,
    bytes: Rate,
    /// Has the same limit as `bytes`.
    small_bytes: Rate,
}

/// The limit that has refused a request, with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReachedLimit {
    Requests(u64),
    Bytes(u64),
}

/// A limit for something per second. Times are in nanoseconds since [`RateLimits::created_at`].
#[derive(Debug, Default)]
struct Rate {
    /// 0: no limit.
    per_second: AtomicU64,
    /// The time at which the rate has covered all usage so far.
    paid_at: AtomicU64,
    /// Until when the limit is reported as reached.
    reported_until: AtomicU64,
}

impl Default for RateLimits {
    fn default() -> Self {
        Self {
            created_at: Instant::now(),
            requests: Rate::default(),
            bytes: Rate::default(),
            small_bytes: Rate::default(),
        }
    }
}

impl RateLimits {
    pub fn set(&self, requests_per_second: Option<u32>, bytes_per_second: Option<u64>) {
        self.requests.set(requests_per_second.map(u64::from));
        self.bytes.set(bytes_per_second);
        self.small_bytes.set(bytes_per_second);
    }

    pub fn is_unlimited(&self) -> bool {
        self.requests.is_unlimited() && self.bytes.is_unlimited()
    }

    /// Returns how long a request of `bytes` bytes must wait, or an error if this is too long.
    pub fn check(&self, bytes: usize, now: Instant) -> Result<Duration, ReachedLimit> {
        let [requests, all, small] = self.rates();
        let for_requests = self.wait(requests, now)?;
        let for_bytes = self.wait(if bytes < LARGE_BYTES { small } else { all }, now)?;
        Ok(for_requests.max(for_bytes))
    }

    /// Like [`Self::check`], for the large response to a request that has passed.
    pub fn check_large(&self, now: Instant) -> Result<Duration, ReachedLimit> {
        let [_, all_bytes, _] = self.rates();
        self.wait(all_bytes, now)
    }

    fn wait(&self, (rate, limit): (&Rate, ReachedLimit), now: Instant) -> Result<Duration, ReachedLimit> {
        let now = now.saturating_duration_since(self.created_at);
        let wait = rate.wait(now);
        if wait > BUDGET_WAIT_MAX {
            rate.reported_until.store((now + REFUSAL_AGE_MAX).as_nanos() as u64, Relaxed);
            return Err(limit);
        }
        Ok(wait)
    }

    /// Like [`Self::check`], but also counts the request, unless it is refused.
    pub fn take(&self, bytes: usize, now: Instant) -> Result<Duration, ReachedLimit> {
        let wait = self.check(bytes, now)?;
        let now = now.saturating_duration_since(self.created_at);
        self.requests.take(1, now);
        self.take_bytes(bytes, now);
        Ok(wait)
    }

    /// Counts bytes of a response. They delay the next requests.
    pub fn take_sent(&self, bytes: usize) {
        if !self.bytes.is_unlimited() {
            self.take_bytes(bytes, self.created_at.elapsed());
        }
    }

    fn take_bytes(&self, bytes: usize, now: Duration) {
        self.bytes.take(bytes as u64, now);
        if bytes < LARGE_BYTES {
            self.small_bytes.take(bytes as u64, now);
        }
    }

    /// Returns a limit that has refused a request in the last minute, and has not changed since.
    pub fn reached(&self, now: Instant) -> Option<ReachedLimit> {
        let now = now.saturating_duration_since(self.created_at).as_nanos() as u64;
        self.rates().into_iter().find(|(rate, _)| now < rate.reported_until.load(Relaxed)).map(|(_, limit)| limit)
    }

    fn rates(&self) -> [(&Rate, ReachedLimit); 3] {
        let requests = ReachedLimit::Requests(self.requests.per_second.load(Relaxed));
        let bytes = ReachedLimit::Bytes(self.bytes.per_second.load(Relaxed));
        [(&self.requests, requests), (&self.bytes, bytes), (&self.small_bytes, bytes)]
    }
}

/// Shows the limit as the operator has set it.
impl fmt::Display for ReachedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Requests(limit) => write!(f, "requests_per_second={limit}"),
            Self::Bytes(limit) => write!(f, "bytes_per_second={limit}"),
        }
    }
}

impl Rate {
    fn set(&self, per_second: Option<u64>) {
        let new = per_second.map_or(0, |rate| rate.max(1));
        // Reset the usage, so that a new limit applies at once. One large response can use hours of budget.
        if self.per_second.swap(new, Relaxed) != new {
            self.paid_at.store(0, Relaxed);
            self.reported_until.store(0, Relaxed);
        }
    }

    fn is_unlimited(&self) -> bool {
        self.per_second.load(Relaxed) == 0
    }

    /// Returns how long the next request must wait.
    fn wait(&self, now: Duration) -> Duration {
        if self.is_unlimited() {
            Duration::ZERO
        } else {
            Duration::from_nanos(self.paid_at.load(Relaxed)).saturating_sub(now + BURST)
        }
    }

    fn take(&self, count: u64, now: Duration) {
        let Some(cost) = (u128::from(count) * 1_000_000_000).checked_div(self.per_second.load(Relaxed).into()) else {
            return;
        };
        let now = now.as_nanos() as u64;
        let cost = u64::try_from(cost).unwrap_or(u64::MAX);
        self.paid_at.update(Relaxed, Relaxed, |paid_at| paid_at.max(now).saturating_add(cost));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_above_the_budget_wait_and_are_then_refused() {
        let limits = RateLimits::default();
        let at = |ms| limits.created_at + Duration::from_millis(ms);
        let take = |bytes, ms| limits.take(bytes, at(ms)).map(|wait| wait.as_millis());
        (0..1_000).for_each(|_| assert_eq!(take(1 << 20, 0), Ok(0), "there is no budget"));
        limits.set(Some(10), None);
        (0..=10).for_each(|_| assert_eq!(take(0, 0), Ok(0), "a second's worth can be used at once"));
        assert_eq!((take(0, 0), take(0, 0)), (Ok(100), Ok(200)));
        (0..8).for_each(|_| assert!(take(0, 0).is_ok()));
        assert_eq!(limits.reached(at(0)), None);
        assert_eq!(take(0, 0), Err(ReachedLimit::Requests(10)));
        assert_eq!([59_000, 60_000].map(|ms| limits.reached(at(ms))), [Some(ReachedLimit::Requests(10)), None]);
        assert_eq!(take(0, 100), Ok(1_000));
        assert_eq!(take(0, 5_000), Ok(0));
        limits.set(None, Some(1_000));
        assert_eq!(limits.reached(at(10_000)), None);
        assert_eq!((take(1_500, 10_000), take(1, 10_000)), (Ok(0), Ok(500)));
    }

    #[test]
    fn a_higher_budget_helps_at_once_after_a_long_response() {
        let limits = RateLimits::default();
        limits.set(None, Some(1_000));
        limits.take_sent(1 << 30);
        limits.set(None, Some(1_000));
        assert_eq!(limits.check_large(Instant::now()), Err(ReachedLimit::Bytes(1_000)));
        limits.set(None, Some(1 << 30));
        assert_eq!(limits.check_large(Instant::now()), Ok(Duration::ZERO));
    }

    #[test]
    fn small_requests_pass_a_debt_at_their_rate_and_add_to_it() {
        let limits = RateLimits::default();
        let at = |seconds| limits.created_at + Duration::from_secs(seconds);
        limits.set(None, Some(1_000));
        assert_eq!(limits.take(100_000, at(0)), Ok(Duration::ZERO));
        assert_eq!((0..10).filter(|_| limits.take(1_000, at(0)).is_ok()).count(), 3);
        assert_eq!([100, 101].map(|second| limits.take(LARGE_BYTES, at(second)).is_ok()), [false, true]);
    }
}
