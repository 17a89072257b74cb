//! Exponential backoff with jitter, for calls that an overloaded member has rejected. Such a call has had no effect, so
//! writes are repeated, too.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use tonic::Status;

const OVERLOAD_ERROR: &str = "etcdserver: too many requests";
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Ends a call that has no deadline.
const RETRIES_MAX: u32 = 20;

/// Returns whether load shedding has rejected the call. If the error has details, they name a rate limit or another
/// limit that is reached, and the caller should see that at once.
pub(crate) fn is_shed(status: &Status) -> bool {
    status.message() == OVERLOAD_ERROR && status.details().is_empty()
}

#[derive(Default)]
pub(crate) struct Backoff {
    retries: u32,
}

impl Backoff {
    /// Returns the pause before the next attempt, or `None` if there should be none. The attempt gets at least half of
    /// `time_left`.
    pub(crate) fn next_pause(&mut self, time_left: Duration) -> Option<Duration> {
        let longest = FIRST_PAUSE.saturating_mul(1 << self.retries).min(PAUSE_MAX);
        // Each `RandomState` has other keys.
        let random_percent = (RandomState::new().hash_one(()) % 100) as u32;
        let pause = longest / 2 + longest * random_percent / 200;
        self.retries += 1;
        (self.retries <= RETRIES_MAX && pause < time_left / 2).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn pauses_grow_up_to_a_limit_and_end() {
        let mut backoff = Backoff::default();
        let pauses: Vec<_> = std::iter::from_fn(|| backoff.next_pause(Duration::MAX)).collect();
        assert_eq!(pauses.len(), RETRIES_MAX as usize);
        assert!(pauses[..5].is_sorted() && pauses[0] >= FIRST_PAUSE / 2, "{pauses:?}");
        assert!(pauses[5..].iter().all(|pause| (PAUSE_MAX / 2..=PAUSE_MAX).contains(pause)), "{pauses:?}");
    }

    #[test]
    fn clients_pause_for_different_times_and_only_within_their_deadline() {
        let pauses: BTreeSet<_> = (0..100).map(|_| Backoff::default().next_pause(PAUSE_MAX)).collect();
        assert!(pauses.len() > 10, "{pauses:?}");
        assert_eq!(Backoff::default().next_pause(FIRST_PAUSE), None);
    }
}
