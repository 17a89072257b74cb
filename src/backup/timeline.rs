//! Remembers which state the store had at each second. Log entries contain no times, so each member notes when it applies
//! them. The timeline is only in memory.
//!
//! These notes are right only while the member applies entries on time. After a pause, a partition or a step of its clock,
//! some seconds are unknown. [`ClockCheck`] notices this.

use std::time::Duration;

use arc_swap::ArcSwap;

use super::Position;

/// Number of seconds with changes that are remembered. They take 2 MB.
const MARKS_MAX: usize = if cfg!(test) { 100 } else { 86_400 };

/// The state of the store before its first change in a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// Seconds since 1970.
    pub second: u64,
    pub position: Position,
}

/// A time in which the member was up to date. The state at the beginning of each second after `start` is known, up to
/// `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Period {
    pub start: Mark,
    pub last: u64,
}

#[derive(Clone, Default)]
struct State {
    /// In ascending order. Empty until the member has joined its cluster.
    periods: imbl::Vector<Period>,
    /// One mark for each second in which the store has changed, in ascending order.
    marks: imbl::Vector<Mark>,
}

#[derive(Default)]
pub struct Timeline(ArcSwap<State>);

impl Timeline {
    fn change(&self, change: impl Fn(&mut State)) {
        self.0.rcu(|state| {
            let mut state = State::clone(state);
            change(&mut state);
            state
        });
    }

    /// Begins a period. Must be called when the member has applied everything that its cluster has committed.
    pub fn start_period(&self, now: Mark) {
        self.change(|state| {
            // The clock may have been ahead.
            state.periods.retain(|period| period.start.second < now.second);
            state.marks.retain(|mark| mark.second <= now.second);
            match state.periods.back_mut() {
                Some(previous) => previous.last = previous.last.min(now.second),
                // The marks so far belong to old entries that were applied at the start.
                None => state.marks = imbl::Vector::unit(now),
            }
            state.periods.push_back(Period { start: now, last: now.second });
        });
    }

    /// Confirms that the member is still up to date.
    pub fn extend_period(&self, second: u64) {
        self.change(|state| {
            state.periods.back_mut().into_iter().for_each(|period| period.last = period.last.max(second))
        });
    }

    /// Must be called at the first change in each second, before readers see the change.
    pub fn add(&self, mark: Mark) {
        self.change(|state| {
            if state.marks.back().is_none_or(|last| last.second < mark.second) {
                state.marks.push_back(mark);
            }
            if state.marks.len() > MARKS_MAX
                && let Some(forgotten) = state.marks.pop_front()
            {
                while state.periods.len() > 1 && state.periods[0].last <= forgotten.second {
                    state.periods.pop_front();
                }
                if let Some(first) = state.periods.front_mut().filter(|first| first.start.second < forgotten.second) {
                    first.start = Mark { position: state.marks[0].position, ..forgotten };
                }
            }
        });
    }

    /// Returns the last period that has begun in or before `second`.
    pub fn period_before(&self, second: u64) -> Option<Period> {
        self.0.load().periods.iter().rev().find(|period| period.start.second <= second).copied()
    }

    /// Returns the newest second at which the member was known to be up to date.
    pub fn last_second(&self) -> u64 {
        self.period_before(u64::MAX).map_or(0, |period| period.last)
    }

    /// Returns the state at the beginning of `second`, if it is known. `current` is the newest state.
    pub fn position_at(&self, second: u64, current: Position) -> Option<Position> {
        // The current second may not be confirmed yet.
        self.period_before(second.checked_sub(1)?).filter(|period| second <= period.last + 1)?;
        Some(self.marks_for(second - 1, second).first().map_or(current, |mark| mark.position))
    }

    /// Returns the first known second from `second` on at whose beginning the store had reached `revision`.
    pub fn next_known_second(&self, second: u64, revision: i64) -> Option<u64> {
        let state = self.0.load();
        let too_old = state.marks.iter().rev().find(|mark| mark.position.revision < revision);
        let from = second.max(too_old.map_or(0, |mark| mark.second + 1));
        let first_in =
            |period: &Period| Some(from.max(period.start.second + 1)).filter(|first| *first <= period.last + 1);
        state.periods.iter().find_map(first_in)
    }

    /// Returns the marks that are needed for the seconds after `from`, up to `to`. The state at a second is in the first mark
    /// that is not earlier. If there is no such mark, nothing has changed since.
    pub fn marks_for(&self, from: u64, to: u64) -> Vec<Mark> {
        let marks = &self.0.load().marks;
        let [first, last] = [from + 1, to].map(|second| {
            let (Ok(position) | Err(position)) = marks.binary_search_by_key(&second, |mark| mark.second);
            position
        });
        (first..=last).map_while(|i| marks.get(i).copied()).collect()
    }
}

/// The member was paused if two checks are further apart than this.
const CHECK_GAP_MAX: Duration = Duration::from_millis(2500);
/// The clock has jumped if it differs by more seconds than this from the time that has passed.
const CLOCK_STEP_MAX: u64 = 2;

/// What a member knows about itself at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    /// Time since the start of the process. Unlike `second`, it never jumps.
    pub uptime: Duration,
    pub second: u64,
    pub revision: i64,
    /// Whether the member has a leader, and has applied what was committed at the previous reading.
    pub is_current: bool,
}

/// Decides whether the member has applied entries on time. It needs a reading at least once a second.
#[derive(Debug)]
pub struct ClockCheck {
    confirmed: Reading,
    last_uptime: Duration,
    /// A member may be without a leader for this time, because an election stops all writes.
    election_time_max: Duration,
    is_interrupted: bool,
}

impl ClockCheck {
    pub fn new(now: Reading, election_time_max: Duration) -> Self {
        Self { confirmed: now, last_uptime: now.uptime, election_time_max, is_interrupted: false }
    }

    /// Extends the period of `timeline` if nothing unusual has happened. Otherwise returns false: the member must catch up
    /// with its cluster, and then call [`Self::on_caught_up`].
    pub fn check(&mut self, now: Reading, timeline: &Timeline) -> bool {
        let was_paused = now.uptime - std::mem::replace(&mut self.last_uptime, now.uptime) > CHECK_GAP_MAX;
        self.is_interrupted |=
            was_paused || self.has_clock_jumped(now) || now.uptime - self.confirmed.uptime > self.election_time_max;
        if !self.is_interrupted && now.is_current {
            self.confirmed = now;
            timeline.extend_period(now.second);
        }
        !self.is_interrupted
    }

    /// `index` is the applied index at the reading.
    pub fn on_caught_up(&mut self, now: Reading, index: u64, timeline: &Timeline) {
        if now.revision == self.confirmed.revision && !self.has_clock_jumped(now) {
            timeline.extend_period(now.second);
        } else {
            timeline.start_period(Mark { second: now.second, position: Position { index, revision: now.revision } });
        }
        *self = Self::new(now, self.election_time_max);
    }

    fn has_clock_jumped(&self, now: Reading) -> bool {
        now.second.abs_diff(self.confirmed.second + (now.uptime - self.confirmed.uptime).as_secs()) > CLOCK_STEP_MAX
    }
}
