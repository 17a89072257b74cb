//! Detects stalls: periods in which the leader cannot answer renewals. All times are in milliseconds since the start.
//!
//! A stall has one of two causes. Either the process is paused (for example, its machine is suspended), or renewals
//! wait for the applier and the applier is more than a second late. The lease expirer extends all leases by the length
//! of the stall, but by at most a minute, and not beyond their full TTL. A slow disk alone is no stall: with the
//! feature gate FastLeaseKeepAlive (the default), renewals of known leases do not wait for an applier that is half a
//! second late.

use std::{collections::VecDeque, time::Duration};

/// Minimum length of a pause of the process that counts as a stall, and so extends leases. Shorter pauses are normal.
const STALL_MS_MIN: u64 = 500;
/// How long a lease request, such as a renewal, waits for the leader to apply committed entries.
pub const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time by which one stall extends leases.
const STALL_MS_MAX: u64 = 60_000;

/// The committed entries that the applier has not applied yet: those after `applied`, up to `commit`.
#[derive(Clone, Copy, Debug)]
pub struct Backlog {
    pub applied: u64,
    pub commit: u64,
}

#[derive(Default)]
pub(crate) struct Stalls {
    /// The time up to which stalls are counted. 0 before the first check.
    checked_at: u64,
    /// The stall time that [`Self::take`] has not returned yet.
    unreported_ms: u64,
    /// How much of the current stall has been counted so far. At most `STALL_MS_MAX`.
    counted_ms: u64,
    /// How long the actor plans to sleep after the last check, or 0 if it checks at its usual short interval. A planned
    /// sleep alone is no stall.
    pub expected_pause_ms: u64,
    /// The commit indexes that are not applied yet, oldest first.
    commits: VecDeque<Commit>,
}

struct Commit {
    index: u64,
    first_seen_at: u64,
}

impl Stalls {
    /// Checks for a stall, and adds its length to the time that `take` returns. Must be called regularly, because a
    /// late call is taken as a sign that the process was paused.
    pub(crate) fn check(&mut self, now: u64, backlog: Option<Backlog>) {
        self.count_late_check(now);
        self.expected_pause_ms = 0;
        if self.is_applier_late(now, backlog) {
            self.count_until(now);
        } else {
            // Store at least 1, because a `checked_at` of 0 means that there was no check yet.
            self.checked_at = now.max(1);
            self.counted_ms = 0;
        }
    }

    /// Returns the stall time since the last call, or 0 if there was no stall.
    pub(crate) fn take(&mut self, now: u64) -> u64 {
        self.count_late_check(now);
        std::mem::take(&mut self.unreported_ms)
    }

    /// Counts a stall if the last check is too long ago, because the process did not run.
    fn count_late_check(&mut self, now: u64) {
        let has_checked = self.checked_at > 0;
        let pause_ms = now.saturating_sub(self.checked_at);
        if has_checked && pause_ms >= self.expected_pause_ms + STALL_MS_MIN {
            self.count_until(now);
        }
    }

    /// Counts the time since the last check as a stall.
    fn count_until(&mut self, now: u64) {
        let pause_ms = now.saturating_sub(self.checked_at);
        let allowed_ms = STALL_MS_MAX - self.counted_ms;
        let counted = pause_ms.min(allowed_ms);
        self.counted_ms += counted;
        self.unreported_ms += counted;
        self.checked_at = now;
    }

    /// Returns whether a renewal that has waited for the applier would time out now.
    fn is_applier_late(&mut self, now: u64, backlog: Option<Backlog>) -> bool {
        let Some(Backlog { applied, commit }) = backlog else {
            self.commits.clear();
            return false;
        };
        self.commits.retain(|seen| seen.index > applied);
        let is_new_commit = match self.commits.back() {
            Some(newest) => newest.index < commit,
            None => true,
        };
        if is_new_commit {
            self.commits.push_back(Commit { index: commit, first_seen_at: now });
        }

        let is_overdue = |seen: &Commit| now - seen.first_seen_at > APPLY_TIMEOUT.as_millis() as u64;
        // Keep only the newest overdue commit index. Entries are applied in order, so the applier stays late until it
        // reaches that index, and the older indexes add no information.
        while let Some(second) = self.commits.get(1)
            && is_overdue(second)
        {
            self.commits.pop_front();
        }
        let Some(oldest) = self.commits.front() else { return false };
        is_overdue(oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_applier_counts_while_renewals_time_out_for_up_to_a_minute() {
        let (mut stalls, mut now) = (Stalls::default(), 0);
        // An entry is committed each millisecond. `applied` returns the applied index at a given time.
        let mut extension = |ms: u64, applied: fn(u64) -> u64| {
            for _ in 0..ms / 50 {
                now += 50;
                stalls.check(now, (applied(now) < now).then(|| Backlog { applied: applied(now), commit: now }));
            }
            stalls.take(now)
        };
        assert_eq!(extension(1_000, |now| now), 0);
        assert_eq!(extension(9_000, |now| now / 900 * 900), 0, "slow syncs, but renewals are answered");
        assert_eq!(extension(10_000, |_| 10_000), 8_950, "the applier stands still");
        assert_eq!(extension(10_000, |now| now - 3_000), 10_000, "it works, but is always late");
        assert_eq!([extension(100_000, |_| 27_000), extension(50, |now| now)], [41_050, 0]);
        assert_eq!(extension(3_000, |_| 130_050), 1_950);
    }
}
