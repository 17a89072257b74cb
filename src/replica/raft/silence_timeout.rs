//! How long a leader may be silent before an early election. This follows the longest recent gap between its messages, so a
//! busy machine or a lossy network gets more time.

use std::time::{Duration, Instant};

/// The shortest timeout: 400 ms by default. It covers one heartbeat that TCP must send again, which takes 200 ms more.
const HEARTBEATS_MIN: u32 = 4;
/// A member measures for this time before it uses the result.
const WARM_UP: Duration = Duration::from_secs(2);
/// Gaps between messages are remembered for one to two of these periods.
const PERIOD: Duration = Duration::from_secs(30);
/// After a needless election, only the configured timeout applies for this time.
const BACKOFF: Duration = Duration::from_secs(600);

pub(crate) struct SilenceTimeout {
    is_enabled: bool,
    heartbeat: Duration,
    election_timeout: Duration,
    /// The longest gap in the current period, and in the one before.
    longest_gaps: [Duration; 2],
    period_end: Option<Instant>,
    valid_from: Option<Instant>,
    timeout: Option<Duration>,
}

impl SilenceTimeout {
    pub(crate) fn new(is_enabled: bool, heartbeat: Duration, election_timeout: Duration) -> Self {
        let longest_gaps = [Duration::ZERO; 2];
        Self {
            is_enabled,
            heartbeat,
            election_timeout,
            longest_gaps,
            period_end: None,
            valid_from: None,
            timeout: None,
        }
    }

    /// Returns `None` while only the configured timeout applies.
    pub(crate) fn get(&self) -> Option<Duration> {
        self.timeout
    }

    pub(crate) fn add_gap(&mut self, gap: Duration, now: Instant) {
        if self.period_end.is_none_or(|end| now >= end) {
            (self.longest_gaps, self.period_end) = ([Duration::ZERO, self.longest_gaps[0]], Some(now + PERIOD));
        }
        // A longer gap was an outage, and says nothing about normal delays.
        if gap < self.election_timeout {
            self.longest_gaps[0] = self.longest_gaps[0].max(gap);
        }
        let measured = 2 * self.longest_gaps[0].max(self.longest_gaps[1]) + self.heartbeat;
        let is_valid = self.is_enabled && now >= *self.valid_from.get_or_insert(now + WARM_UP);
        let timeout = measured.max(HEARTBEATS_MIN * self.heartbeat);
        self.timeout = (is_valid && timeout < self.election_timeout).then_some(timeout);
    }

    pub(crate) fn on_needless_election(&mut self, at: Instant) {
        (self.valid_from, self.timeout) = (Some(at + BACKOFF), None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_follows_the_longest_recent_gap() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut timeout = SilenceTimeout::new(true, ms(100), ms(1000));
        // The second of a gap, its length, and the timeout afterwards.
        let steps = [
            (0, 100, None),
            (2, 100, Some(400)),
            (3, 5000, Some(400)),
            (4, 300, Some(700)),
            (30, 100, Some(700)),
            (60, 100, Some(400)),
            (61, 450, None),
        ];
        for (second, gap, expected) in steps {
            timeout.add_gap(ms(gap), start + ms(1000 * second));
            assert_eq!(timeout.get(), expected.map(ms), "at {second} s");
        }
    }
}
