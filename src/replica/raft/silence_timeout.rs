//! How long a leader may be silent before an early election. The timeout adapts to the longest recent gap between the
//! leader's messages, so a busy machine or a lossy network gets more time.
//!
//! A gap is remembered for at most a minute. A leader that pauses less often would therefore cause a needless election
//! with each pause, and each election restarts the time of all leases. So a needless election sets a lower limit, the
//! *floor*, to twice the timeout. The floor is halved only after [`RECOVERY`] without a long pause.

use std::time::{Duration, Instant};

/// The shortest silence timeout, in heartbeat intervals: 400 ms by default. This is long enough for TCP to retransmit
/// one lost heartbeat, which takes 200 ms.
const HEARTBEATS_MIN: u32 = 4;
/// A member measures the gaps between the leader's messages for this long before it uses a silence timeout.
const WARM_UP: Duration = Duration::from_secs(2);
/// Gaps between messages are remembered for one to two of these periods.
const PERIOD: Duration = Duration::from_secs(30);
/// After this time without a long gap, the timeout's lower limit, which needless elections have raised, is halved.
const RECOVERY: Duration = Duration::from_secs(3600);

pub(crate) struct SilenceTimeout {
    is_enabled: bool,
    heartbeat: Duration,
    election_timeout: Duration,
    /// The longest gap in the current period.
    longest_gap: Duration,
    /// The longest gap in the period before.
    previous_longest_gap: Duration,
    period_end: Option<Instant>,
    /// The end of [`WARM_UP`].
    valid_from: Option<Instant>,
    /// The lower limit of the timeout. A needless election raises it, and it is halved at `halve_floor_at`.
    floor: Duration,
    halve_floor_at: Option<Instant>,
    timeout: Option<Duration>,
}

impl SilenceTimeout {
    pub(crate) fn new(is_enabled: bool, heartbeat: Duration, election_timeout: Duration) -> Self {
        Self {
            is_enabled,
            heartbeat,
            election_timeout,
            longest_gap: Duration::ZERO,
            previous_longest_gap: Duration::ZERO,
            period_end: None,
            valid_from: None,
            floor: Duration::ZERO,
            halve_floor_at: None,
            timeout: None,
        }
    }

    /// Returns the silence timeout, or `None` while only the configured election timeout applies.
    pub(crate) fn get(&self) -> Option<Duration> {
        self.timeout
    }

    /// Records the time between two messages of the leader, and computes the timeout again.
    pub(crate) fn add_gap(&mut self, gap: Duration, now: Instant) {
        let has_period_ended = self.period_end.is_none_or(|end| now >= end);
        if has_period_ended {
            self.previous_longest_gap = self.longest_gap;
            self.longest_gap = Duration::ZERO;
            self.period_end = Some(now + PERIOD);
        }
        // Ignore a gap of an election timeout or more. It was an outage, and says nothing about normal delays.
        if gap < self.election_timeout {
            self.longest_gap = self.longest_gap.max(gap);
            // Half the floor would have been too short for this gap, so restart the wait before the floor is halved.
            if gap > self.floor / 2 {
                self.halve_floor_at = None;
            }
        }
        let halve_floor_at = *self.halve_floor_at.get_or_insert(now + RECOVERY);
        if now >= halve_floor_at {
            self.floor /= 2;
            self.halve_floor_at = Some(now + RECOVERY);
        }
        let valid_from = *self.valid_from.get_or_insert(now + WARM_UP);
        let is_valid = self.is_enabled && now >= valid_from;
        self.timeout = if is_valid { self.timeout_from_gaps() } else { None };
    }

    /// Computes the timeout from the longest recent gap. Returns `None` if the result would be no shorter than the
    /// election timeout.
    fn timeout_from_gaps(&self) -> Option<Duration> {
        let longest_gap = self.longest_gap.max(self.previous_longest_gap);
        let measured = 2 * longest_gap + self.heartbeat;
        let timeout_min = self.floor.max(HEARTBEATS_MIN * self.heartbeat);
        let timeout = measured.max(timeout_min);
        if timeout < self.election_timeout { Some(timeout) } else { None }
    }

    /// Called when a leader was replaced although it was only slow. Raises the lower limit to twice `timeout`, the
    /// silence timeout that started that election.
    pub(crate) fn on_needless_election(&mut self, timeout: Duration) {
        self.floor = self.floor.max(2 * timeout);
        self.halve_floor_at = None;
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

    #[test]
    fn a_needless_election_doubles_the_timeout_until_such_pauses_have_ended() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut timeout = SilenceTimeout::new(true, ms(100), ms(1000));
        timeout.add_gap(ms(100), start);
        timeout.on_needless_election(ms(400));
        timeout.on_needless_election(ms(800));
        // The minute of a gap, its length, and the timeout two minutes later.
        let steps = [
            (1, 100, None),
            (58, 100, None),
            (61, 100, Some(800)),
            (100, 600, Some(800)),
            (157, 100, Some(800)),
            (160, 100, Some(400)),
        ];
        for (minute, gap, expected) in steps {
            for (later, gap) in [(0, gap), (1, 100), (2, 100)] {
                timeout.add_gap(ms(gap), start + ms(60_000 * (minute + later)));
            }
            assert_eq!(timeout.get(), expected.map(ms), "at {minute} min");
        }
    }
}
