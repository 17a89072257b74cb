//! Decides when raft ticks.

use std::time::{Duration, Instant};

use super::CurrentState;

/// After a start, extra ticks make the first election begin sooner. They are added only within this time.
const FIRST_ELECTION_TIME: Duration = Duration::from_secs(5);
/// The extra ticks for the first election wait until two other members are connected. The connections are counted at
/// this interval.
const CONNECTIONS_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
pub struct ClockSettings {
    /// The time between two ticks.
    pub heartbeat: Duration,
    /// The number of extra ticks that are added once after the start, when two other members are connected and no
    /// leader is known yet. A new cluster then elects its leader sooner.
    pub first_election_advance: u64,
}

pub(crate) struct Clock {
    settings: ClockSettings,
    /// The time of the next tick. `None` before the first tick, which comes at once, so that a cluster of one member
    /// has a leader without delay.
    tick_at: Option<Instant>,
    /// Whether `be_quiet_until` has delayed the next tick. Only the leader of a single-member cluster may tick late.
    is_quiet: bool,
    /// Set while the first election after the start may still be shortened by extra ticks.
    first_election: Option<FirstElection>,
}

/// The wait for enough connections to shorten the first election.
#[derive(Clone, Copy)]
struct FirstElection {
    /// When the connections are counted next.
    count_at: Instant,
    ends_at: Instant,
}

impl Clock {
    pub(crate) fn new(settings: ClockSettings) -> Self {
        Self { settings, tick_at: None, is_quiet: false, first_election: None }
    }

    /// Returns whether raft must tick now. Missed ticks are not repeated.
    pub(crate) fn take_tick(&mut self, now: Instant) -> bool {
        let is_first_tick = self.tick_at.is_none();
        if is_first_tick && self.settings.first_election_advance > 0 {
            self.first_election = Some(FirstElection { count_at: now, ends_at: now + FIRST_ELECTION_TIME });
        }
        let planned_at = self.tick_at.unwrap_or(now);
        if now < planned_at {
            return false;
        }
        // Schedule the next tick from the planned time, so that late timers cause no drift. But after a long delay,
        // wait at least half a heartbeat: a burst of ticks could end the election timeout before the leader's messages
        // are read.
        let heartbeat = self.settings.heartbeat;
        let earliest = now + heartbeat / 2;
        self.tick_at = Some(earliest.max(planned_at + heartbeat));
        self.is_quiet = false;
        true
    }

    /// Returns the number of additional ticks that shorten the first election.
    pub(crate) fn take_extra_ticks(
        &mut self,
        now: Instant,
        has_leader: bool,
        count_connected: impl FnOnce() -> usize,
    ) -> u64 {
        let Some(election) = &mut self.first_election else { return 0 };
        if has_leader || now >= election.ends_at {
            self.first_election = None;
            return 0;
        }
        if now < election.count_at {
            return 0;
        }
        if count_connected() < 2 {
            election.count_at = now + CONNECTIONS_INTERVAL;
            return 0;
        }
        self.first_election = None;
        self.settings.first_election_advance
    }

    /// Delays the next tick until `at`. The delay ends early if this member is no longer the leader and only member.
    pub(crate) fn be_quiet_until(&mut self, at: Instant) {
        self.tick_at = self.tick_at.max(Some(at));
        self.is_quiet = true;
    }

    /// Ends a delay of the next tick if this member is no longer the leader and only member. Must be called at the end
    /// of each turn.
    pub(crate) fn update(&mut self, state: &CurrentState, now: Instant) {
        let leads_alone = state.is_leader && state.is_only_member;
        if self.is_quiet && !leads_alone {
            self.tick_at = Some(now);
            self.is_quiet = false;
        }
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        let count_at = self.first_election.map(|election| election.count_at);
        [self.tick_at, count_at].into_iter().flatten().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Status;

    /// Returns a clock, and a function that turns milliseconds into instants.
    fn new_clock() -> (Clock, impl Fn(u64) -> Instant) {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let settings = ClockSettings { heartbeat: ms(100), first_election_advance: 8 };
        (Clock::new(settings), move |millis| start + ms(millis))
    }

    #[test]
    fn ticks_do_not_drift_and_missed_ones_are_dropped() {
        let (mut clock, at) = new_clock();
        let ticks = [0, 99, 102, 200, 1000, 1001].map(|ms| clock.take_tick(at(ms)));
        assert_eq!(ticks, [true, false, true, true, true, false]);
    }

    #[test]
    fn a_second_member_ends_the_quiet_time() {
        let (mut clock, at) = new_clock();
        let alone = CurrentState { leader: 1, is_leader: true, is_only_member: true, ..Status::default().read() };
        clock.take_tick(at(0));
        clock.take_extra_ticks(at(0), true, || 0);
        clock.be_quiet_until(at(1000));
        clock.update(&alone, at(300));
        assert_eq!(clock.next_wake(), Some(at(1000)));
        clock.update(&CurrentState { is_only_member: false, ..alone }, at(400));
        assert_eq!(clock.next_wake(), Some(at(400)));
    }

    #[test]
    fn only_the_first_election_is_shortened() {
        // Each step has a time, whether there is a leader, and the number of connections.
        let advances = |steps: [(u64, bool, usize); 3]| {
            let (mut clock, at) = new_clock();
            clock.take_tick(at(0));
            steps.map(|(ms, has_leader, connected)| clock.take_extra_ticks(at(ms), has_leader, || connected))
        };
        assert_eq!(advances([(0, false, 1), (50, false, 2), (100, false, 2)]), [0, 8, 0]);
        assert_eq!(advances([(0, false, 1), (10, true, 2), (100, false, 2)]), [0; 3]);
        assert_eq!(advances([(0, false, 1), (4950, false, 1), (5000, false, 2)]), [0; 3]);
    }
}
