//! Decides when to compact automatically, and to which revision.
//!
//! The caller calls [`Schedule::tick`] once per [`Schedule::tick_interval`], compacts to the returned revision, and
//! reports success with [`Schedule::on_compacted`]. All times are durations since a fixed moment, which the caller
//! chooses.

use std::{collections::VecDeque, time::Duration};

const HOUR: Duration = Duration::from_secs(60 * 60);
/// Time between two calls of `Schedule::tick` in revision mode, which keeps a fixed number of revisions.
const REVISION_MODE_TICK_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Number of calls of `Schedule::tick` between two compactions in periodic mode, which keeps each revision for a fixed
/// time.
const TICKS_PER_COMPACTION: u32 = 10;

/// Decides when automatic compactions happen.
#[derive(Clone, Debug)]
pub enum Schedule {
    Periodic(PeriodicSchedule),
    Revision(RevisionSchedule),
}

impl Schedule {
    /// Creates a schedule that starts at the time `now` and keeps the revisions of the last `retention_period`.
    pub fn periodic(retention_period: Duration, now: Duration, current_revision: i64) -> Self {
        Self::Periodic(PeriodicSchedule::new(retention_period, now, current_revision))
    }

    /// Creates a schedule that keeps the last `revisions_kept` revisions.
    pub fn by_revision(revisions_kept: i64) -> Self {
        Self::Revision(RevisionSchedule { revisions_kept, last_compacted_revision: 0 })
    }

    /// Time between two ticks. The first tick is due this long after the schedule was created.
    pub fn tick_interval(&self) -> Duration {
        match self {
            Self::Periodic(periodic) => periodic.tick_interval,
            Self::Revision(_) => REVISION_MODE_TICK_INTERVAL,
        }
    }

    /// Returns the revision to compact to, or `None` if no compaction is due. Only the leader compacts. Followers must
    /// call this function too: it records the past revisions, which a follower needs once it becomes leader.
    pub fn tick(&mut self, now: Duration, current_revision: i64, is_leader: bool) -> Option<i64> {
        match self {
            Self::Periodic(periodic) => periodic.tick(now, current_revision, is_leader),
            Self::Revision(revision) => revision.tick(current_revision, is_leader),
        }
    }

    /// Must be called when the compaction to `revision` has succeeded or was not necessary. Otherwise the next tick
    /// requests the compaction again.
    pub fn on_compacted(&mut self, now: Duration, revision: i64) {
        match self {
            Self::Periodic(periodic) => {
                periodic.last_compacted_revision = revision;
                periodic.last_compacted_at = now;
            }
            Self::Revision(state) => state.last_compacted_revision = revision,
        }
    }
}

/// Compacts to the revision that was current one retention period ago. Used with `--auto-compaction-mode=periodic`.
#[derive(Clone, Debug)]
pub struct PeriodicSchedule {
    retention_period: Duration,
    /// Time between two compactions. The first compaction is due after a whole `retention_period`.
    compaction_interval: Duration,
    tick_interval: Duration,
    /// The revision that was current at each of the last ticks, oldest first.
    past_revisions: VecDeque<i64>,
    past_revisions_max: usize,
    /// Revision of the last successful compaction, or 0.
    last_compacted_revision: i64,
    last_compacted_at: Duration,
    has_attempted_compaction: bool,
}

impl PeriodicSchedule {
    fn new(retention_period: Duration, now: Duration, current_revision: i64) -> Self {
        let compaction_interval = retention_period.min(HOUR);
        let tick_interval = (compaction_interval / TICKS_PER_COMPACTION).max(Duration::from_nanos(1));
        let past_revisions_max = (retention_period.as_nanos() / tick_interval.as_nanos()) as usize + 1;
        Self {
            retention_period,
            compaction_interval,
            tick_interval,
            past_revisions: VecDeque::from([current_revision]),
            past_revisions_max,
            last_compacted_revision: 0,
            last_compacted_at: now,
            has_attempted_compaction: false,
        }
    }

    fn tick(&mut self, now: Duration, current_revision: i64, is_leader: bool) -> Option<i64> {
        let target = if is_leader { self.revision_if_due(now) } else { None };
        self.past_revisions.push_back(current_revision);
        if self.past_revisions.len() > self.past_revisions_max {
            self.past_revisions.pop_front();
        }
        target
    }

    fn revision_if_due(&mut self, now: Duration) -> Option<i64> {
        let oldest = *self.past_revisions.front().expect("there is always at least one past revision");
        if oldest == self.last_compacted_revision {
            return None;
        }
        // Before the first compaction, the oldest known revision needs a whole retention period to become old enough.
        let wait = if self.has_attempted_compaction { self.compaction_interval } else { self.retention_period };
        if now.saturating_sub(self.last_compacted_at) < wait {
            return None;
        }
        self.has_attempted_compaction = true;
        Some(oldest)
    }
}

/// Compacts to the current revision minus a fixed number. Used with `--auto-compaction-mode=revision`.
#[derive(Clone, Debug)]
pub struct RevisionSchedule {
    revisions_kept: i64,
    /// Revision of the last successful compaction, or 0.
    last_compacted_revision: i64,
}

impl RevisionSchedule {
    fn tick(&mut self, current_revision: i64, is_leader: bool) -> Option<i64> {
        if !is_leader {
            return None;
        }
        let target = current_revision - self.revisions_kept;
        if target <= 0 || target == self.last_compacted_revision {
            return None;
        }
        Some(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Runs a periodic schedule for the time `span`. The revision increases by one per minute, and all compactions
    /// succeed. Returns the time in minutes and the revision of each compaction.
    fn simulate_schedule(retention: Duration, span: Duration) -> Vec<(u64, i64)> {
        let mut schedule = Schedule::periodic(retention, Duration::ZERO, 1);
        let mut out = Vec::new();
        let mut now = Duration::ZERO;
        while now < span {
            now += schedule.tick_interval();
            let minutes = now.as_secs() / 60;
            if let Some(rev) = schedule.tick(now, 1 + minutes as i64, true) {
                out.push((minutes, rev));
                schedule.on_compacted(now, rev);
            }
        }
        out
    }

    // Reference: semantics.md KV-86. Each compaction after the first one uses a revision that
    // is one tick older than the retention period, because the schedule remembers one revision more than it needs.
    #[test]
    fn short_retention_period_leads_to_one_compaction_per_period() {
        assert_eq!(simulate_schedule(10 * MINUTE, 35 * MINUTE), [(10, 1), (20, 10), (30, 20)]);
    }

    // Reference: semantics.md KV-86
    #[test]
    fn long_retention_period_leads_to_hourly_compactions() {
        assert_eq!(simulate_schedule(24 * HOUR, 27 * HOUR), [(1440, 1), (1500, 55), (1560, 115), (1620, 175)]);
    }

    #[test]
    fn periodic_schedule_has_ten_ticks_per_compaction() {
        for (retention, minutes) in [(10 * MINUTE, 1), (HOUR, 6), (24 * HOUR, 6)] {
            let schedule = Schedule::periodic(retention, Duration::ZERO, 1);
            assert_eq!(schedule.tick_interval(), minutes * MINUTE, "{retention:?}");
        }
    }

    #[test]
    fn follower_does_not_compact() {
        let mut schedule = Schedule::periodic(10 * MINUTE, Duration::ZERO, 1);
        for minute in 1..=15 {
            assert_eq!(schedule.tick(minute * MINUTE, 1 + i64::from(minute), false), None);
        }
        // When the follower becomes leader, it compacts immediately, because followers also record past revisions.
        assert_eq!(schedule.tick(16 * MINUTE, 17, true), Some(6));
    }

    #[test]
    fn failed_compaction_is_repeated_at_the_next_tick() {
        let mut schedule = Schedule::periodic(10 * MINUTE, Duration::ZERO, 5);
        for minute in 1..10 {
            assert_eq!(schedule.tick(minute * MINUTE, 5, true), None);
        }
        assert_eq!(schedule.tick(10 * MINUTE, 5, true), Some(5));
        assert_eq!(schedule.tick(11 * MINUTE, 5, true), Some(5));
        schedule.on_compacted(11 * MINUTE, 5);
        // There are no new revisions, so there is nothing to compact.
        for minute in 12..40 {
            assert_eq!(schedule.tick(minute * MINUTE, 5, true), None);
        }
    }

    // Reference: semantics.md KV-86
    #[test]
    fn revision_mode_keeps_a_number_of_revisions() {
        let mut schedule = Schedule::by_revision(100);
        assert_eq!(schedule.tick_interval(), 5 * MINUTE);
        assert_eq!(schedule.tick(MINUTE, 100, true), None);
        assert_eq!(schedule.tick(MINUTE, 101, false), None);
        assert_eq!(schedule.tick(MINUTE, 101, true), Some(1));
        assert_eq!(schedule.tick(MINUTE, 101, true), Some(1), "success was not reported");
        schedule.on_compacted(MINUTE, 1);
        assert_eq!(schedule.tick(MINUTE, 101, true), None);
        assert_eq!(schedule.tick(MINUTE, 150, true), Some(50));
    }
}
