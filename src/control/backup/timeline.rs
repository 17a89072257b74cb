//! Remembers which state the store had at each second. Log entries contain no times, so each member notes when it
//! applies them. The timeline is only in memory.
//!
//! These notes are right only while the member applies entries on time, and while its clock is right. It cannot see
//! either by itself: a member behind a slow link has applied all that it knows of. So it asks the others
//! ([`TimelineCheck`]):
//!
//! 1. A second is known only after a read round that began in it or later. The round ends when a quorum has confirmed
//!    the leader, and this member has applied all that was committed. A member starts a round each second, and twice a
//!    second while it applies changes and has a backup. The only member of a cluster needs no message for this.
//! 2. The seconds between two rounds are known if the rounds took at most [`ROUND_GAP_MAX`] together with the time
//!    between them. This is the most that a note can be late. They are also known if nothing was written in between.
//!    Otherwise they stay unknown, and a new [`Period`] begins.
//! 3. A step of the clock also begins a new period. No second is known unless a quorum has the same time. So none is
//!    known after a start or a step, until the clocks were compared.
//!
//! The backup and `/revision` offer only known seconds. Both refuse a second that occurred twice after a step back, but
//! `/revision` knows nothing of the time before the start of the process.

use std::{ops::RangeInclusive, time::Duration};

use actd_replica::backup::{CLOCK_DIFFERENCE_MAX, Position, UNCONFIRMED_SECONDS, record::Mark};
use arc_swap::ArcSwap;

/// Number of seconds with changes that are remembered. They take 2 MB.
const MARKS_MAX: usize = if cfg!(test) { 100 } else { 86_400 };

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
    /// The seconds over which the clock has stepped back.
    repeated: imbl::Vector<RangeInclusive<u64>>,
    /// False until the first read round. The first period begins before the clock was compared with others.
    is_confirmed: bool,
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
    pub(crate) fn start_period(&self, now: Mark) {
        self.change(|state| {
            // The clock may have been ahead.
            let ahead = state.periods.iter().filter(|period| period.last > now.second);
            let repeated = ahead.map(|period| period.start.second.max(now.second)..=period.last + UNCONFIRMED_SECONDS);
            state.repeated.extend(repeated);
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
    pub(crate) fn extend_period(&self, second: u64) {
        self.change(|state| {
            if let Some(period) = state.periods.back_mut() {
                period.last = period.last.max(second);
            }
        });
    }

    /// Forgets the last `count` seconds of the newest period.
    fn shorten_period(&self, count: u64) {
        self.change(|state| {
            if let Some(period) = state.periods.back_mut() {
                period.last = period.last.saturating_sub(count).max(period.start.second);
            }
        });
    }

    /// Must be called at the first change in each second, before readers see the change.
    pub fn add(&self, mark: Mark) {
        self.change(|state| {
            // A change cannot come before a second that is confirmed, even if the clock has stepped back.
            let last_confirmed = state.periods.back().map_or(0, |period| period.last);
            let mark = Mark { second: mark.second.max(last_confirmed), ..mark };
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
    fn period_before(&self, second: u64) -> Option<Period> {
        self.0.load().periods.iter().rev().find(|period| period.start.second <= second).copied()
    }

    /// Returns the period that reaches up to `second`, unless nobody has confirmed it.
    pub(crate) fn confirmed_period(&self, second: u64) -> Option<Period> {
        self.period_before(second).filter(|period| second <= period.last && self.0.load().is_confirmed)
    }

    /// Returns the newest second at which the member was known to be up to date.
    pub fn last_second(&self) -> u64 {
        self.period_before(u64::MAX).map_or(0, |period| period.last)
    }

    /// Returns the state at the beginning of `second`, if it is known. `current` is the newest state.
    pub fn position_at(&self, second: u64, current: Position) -> Option<Position> {
        let is_repeated = self.0.load().repeated.iter().any(|seconds| seconds.contains(&second));
        let period = self.period_before(second.checked_sub(1)?)?;
        if second > period.last || is_repeated {
            return None;
        }
        Some(self.marks_for(second - 1, second).first().map_or(current, |mark| mark.position))
    }

    /// Returns the first known second from `second` on at whose beginning the store had reached `revision`.
    pub fn next_known_second(&self, second: u64, revision: i64) -> Option<u64> {
        let state = self.0.load();
        let too_old = state.marks.iter().rev().find(|mark| mark.position.revision < revision);
        let from = second.max(too_old.map_or(0, |mark| mark.second + 1));
        // The second after the last period is about to be confirmed.
        let newest = self.last_second();
        let first_in = |period: &Period| {
            let first = from.max(period.start.second + 1);
            let last = period.last + u64::from(period.last == newest);
            (first <= last).then_some(first)
        };
        state.periods.iter().find_map(first_in)
    }

    /// Returns the mark of the last second with changes.
    pub(crate) fn last_mark(&self) -> Option<Mark> {
        self.0.load().marks.back().copied()
    }

    /// Returns whether a clock that was behind may have noted the newest changes. `now` is this member's second.
    pub(crate) fn may_have_early_marks(&self, now: u64, clock: ClockState) -> bool {
        let confirmed = self.last_second();
        let has_unconfirmed_changes = self.last_mark().is_some_and(|mark| mark.second >= confirmed);
        match clock {
            ClockState::Wrong => true,
            ClockState::Unknown => has_unconfirmed_changes,
            // The clock may have been corrected since the last read round.
            ClockState::Agreed => has_unconfirmed_changes && now > confirmed + ROUND_GAP_MAX.as_secs(),
        }
    }

    /// Returns the marks that are needed for the seconds after `from`, up to `to`. The state at a second is in the
    /// first mark that is not earlier. If there is no such mark, nothing has changed since.
    pub(crate) fn marks_for(&self, from: u64, to: u64) -> Vec<Mark> {
        let marks = &self.0.load().marks;
        let [first, last] = [from + 1, to].map(|second| {
            let (Ok(position) | Err(position)) = marks.binary_search_by_key(&second, |mark| mark.second);
            position
        });
        (first..=last).map_while(|i| marks.get(i).copied()).collect()
    }
}

/// Limit on the time from the beginning of a read round to the end of the next one that succeeds.
pub const ROUND_GAP_MAX: Duration = Duration::from_secs(2);
/// The clock has jumped if it differs by more seconds than this from the time that has passed.
const CLOCK_STEP_MAX: u64 = 2;
/// Members compare their clocks only every few seconds. So a clock may be wrong for this long before that is noticed.
const WRONG_CLOCK_SECONDS: u64 = 10;
/// After this time, a member has compared its clock with all others that it reaches (`peer::probe`).
const CLOCK_COMPARISON_TIME: Duration = Duration::from_secs(6);

/// How the clock of this member compares with those of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockState {
    /// A quorum has the same time.
    Agreed,
    /// Too few clocks were compared.
    Unknown,
    /// So many voters have another time that no quorum can agree.
    Wrong,
}

impl ClockState {
    /// `differences` has an entry for each voter: how much its clock differs from that of this member, if that is
    /// known.
    pub fn of(differences: &[Option<Duration>]) -> Self {
        let agreeing = differences.iter().flatten().filter(|difference| **difference <= CLOCK_DIFFERENCE_MAX).count();
        let unknown = differences.iter().filter(|difference| difference.is_none()).count();
        match differences.len() / 2 + 1 {
            quorum if agreeing >= quorum => Self::Agreed,
            quorum if agreeing + unknown >= quorum => Self::Unknown,
            _ => Self::Wrong,
        }
    }
}

/// The clocks and the state of this member at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    /// Time since the start of the process. Unlike `second`, it never jumps.
    pub uptime: Duration,
    pub second: u64,
    pub position: Position,
    /// The term of the last applied entry.
    pub term: u64,
    /// Whether the cluster has no other member. Then no write is acknowledged before this member has applied it.
    pub is_alone: bool,
}

impl Reading {
    /// Returns whether the clock has jumped between `earlier` and this reading.
    fn has_jumped_since(self, earlier: Self) -> bool {
        let expected_second = earlier.second + (self.uptime - earlier.uptime).as_secs();
        self.second.abs_diff(expected_second) > CLOCK_STEP_MAX
    }
}

/// Decides which seconds of the timeline are known, from the read rounds of the member.
#[derive(Debug)]
pub struct TimelineCheck {
    /// The times at the beginning of the last successful round, and the state at its end.
    confirmed: Reading,
    has_had_round: bool,
    was_clock_wrong: bool,
    /// The last reading that was checked for a step of the clock, and the uptime at the last step.
    last_reading: Reading,
    jumped_at: Option<Duration>,
}

impl TimelineCheck {
    /// Must be called when the member has joined its cluster. Begins the first period.
    pub fn new(now: Reading, timeline: &Timeline) -> Self {
        timeline.start_period(Mark { second: now.second, position: now.position });
        Self { confirmed: now, has_had_round: false, was_clock_wrong: false, last_reading: now, jumped_at: None }
    }

    /// Must be called before each read round. Returns true if the round must be left out, because the clock has jumped
    /// and was not compared with the others since. A single member has only its own clock.
    pub(crate) fn has_clock_jumped(&mut self, now: Reading) -> bool {
        let previous = std::mem::replace(&mut self.last_reading, now);
        if now.has_jumped_since(previous) && !now.is_alone {
            self.jumped_at = Some(now.uptime);
            self.was_clock_wrong = true;
        }
        self.jumped_at.is_some_and(|jumped_at| now.uptime < jumped_at + CLOCK_COMPARISON_TIME)
    }

    /// Returns false if a read round would tell nothing new.
    pub(crate) fn needs_round(&self, now: Reading) -> bool {
        !self.has_had_round
            || self.was_clock_wrong
            || (now.second, now.position) != (self.confirmed.second, self.confirmed.position)
    }

    /// Returns the uptime up to which the member is known to have all writes.
    pub(crate) fn confirmed_at(&self) -> Duration {
        self.confirmed.uptime
    }

    /// Takes the readings before and after a successful read round.
    pub(crate) fn on_round(&mut self, began: Reading, ended: Reading, timeline: &Timeline) {
        // Only the clock at the beginning was compared with the others. The next tick notices the step.
        if ended.has_jumped_since(began) && !ended.is_alone {
            return;
        }
        let last = self.confirmed;
        let is_on_time = ended.uptime - last.uptime <= ROUND_GAP_MAX || last.is_alone && ended.is_alone;
        // The first entry of a new leader is empty.
        let is_unchanged = ended.position.index <= last.position.index + u64::from(ended.term > last.term);
        let has_jumped = began.has_jumped_since(last) || ended.has_jumped_since(last);
        if (is_on_time || is_unchanged) && !self.was_clock_wrong && !has_jumped {
            timeline.extend_period(began.second);
        } else {
            timeline.start_period(Mark { second: ended.second, position: ended.position });
        }
        if !std::mem::replace(&mut self.has_had_round, true) {
            timeline.change(|state| state.is_confirmed = true);
        }
        self.confirmed = Reading { uptime: began.uptime, second: began.second, ..ended };
        self.was_clock_wrong = false;
    }

    /// Must be called instead of a read round while the clock is [`ClockState::Wrong`].
    pub(crate) fn on_wrong_clock(&mut self, timeline: &Timeline) {
        if !std::mem::replace(&mut self.was_clock_wrong, true) {
            timeline.shorten_period(WRONG_CLOCK_SECONDS);
        }
    }
}
