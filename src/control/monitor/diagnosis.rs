//! Finds out whether work on this member is slow, and reports what was measured. It steers nothing.
//!
//! A finding has three parts, all from the same seconds:
//!
//! 1. **Where** work waits. Requests measure their [stages](actd_store::request::stages) themselves. [`waits`] adds the
//!    waits that have not ended, and those of work without a request.
//! 2. **What that part did** meanwhile ([`evidence`]): the states of its thread, the stalls of a peer, or the setting
//!    of a limit.
//! 3. **For whom** ([`shares`]): the kind of work, the client and the prefix with the largest share of its time or
//!    bytes.
//!
//! [`finding`] builds the finding, and [`advice`] has the advice for each state. If the numbers prove no cause, none is
//! named.
//!
//! # When a finding begins and ends
//!
//! The time between two observations is a [`Period`] of about a second. Each [`Path`] is judged separately, so that
//! slow writes hide no slow lists. A period is *slow* if over 5 % of one class of requests were slow, or if a wait is
//! long. Slow periods with fewer than five quiet seconds between them form an *episode*.
//!
//! - **A finding begins** when an episode has three periods with a long wait, or when 20 requests and over 5 % of the
//!   last minute were slow. Clients that wait for each answer send far fewer requests when these get slow, so a quarter
//!   of the last five seconds is enough, too. The worst period does not count, because one election is no trouble.
//! - **Its evidence** is from the last five slow periods of the episode.
//! - **It ends** with its episode. For another minute it is a note with its worst evidence, and without a command. If
//!   the trouble returns meanwhile, it is the same finding.
//! - **During an outage**, no period is slow, because the outage is reported instead.

mod advice;
mod counters;
mod evidence;
mod finding;
mod links;
mod period;
mod ranking;
mod shares;
#[cfg(test)]
pub(super) mod tests;
mod waits;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use actd_client::admin::{
    load_report::BOTTLENECK_SHARE,
    problems::{Problem, Severity},
};
use actd_kit::actor::threads::KernelCounts;
use actd_store::request::stages::{Class, Stage};

pub(crate) use self::{advice::MANY_LEASES, finding::Finding};
pub use self::{
    counters::{ActorTimes, Counters, GateTimes, Kernel, LimitState, PeerLag, Requests, Waits},
    evidence::is_measured_thread,
    ranking::{RankedPart, Series, Totals},
    shares::{Amounts, Breakdown, Measure, Work},
};
use self::{
    evidence::Scene,
    links::Links,
    period::{Period, Sample, ThreadTimes, Window},
    waits::Meter,
};
use super::problems::Observation;

/// A wait of this length is worth a warning.
pub const VERY_LONG_WAIT: Duration = Duration::from_millis(100);
/// An episode ends after this time without a slow period.
pub(crate) const QUIET_TIME: Duration = Duration::from_secs(5);
/// Periods and ended findings are kept for this time. A problem that returns within it continues its incident.
pub(crate) const MEMORY: Duration = Duration::from_secs(60);
/// The number of periods that count as recent, and that make up the evidence.
const RECENT_PERIODS: usize = 5;
const SLOW_PERIODS_MIN: usize = 3;
const SLOW_REQUESTS_MIN: f64 = 20.0;
/// A smaller share of slow requests, or of the time, is not worth mentioning.
const NOTABLE_SHARE: f64 = 0.05;
/// This share of slow requests in the recent periods is enough, however fast the earlier ones were.
const RECENT_SHARE: f64 = 0.25;

/// The kinds of work that can be slow independently of each other. Each has at most one finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Path {
    /// Writes, and all that waits for them or for the same threads.
    Writes,
    /// Reads that need the `reader` actor.
    Lists,
    Events,
    Logins,
    Handshakes,
    /// Replication to a follower that no quorum needs. No request waits for it, nor for checkpoints.
    Replication,
    Checkpoints,
    /// Calls that wait for their own client.
    Transfers,
}

impl Path {
    const ALL: [Self; 8] = {
        use Path::*;
        [Writes, Lists, Events, Logins, Handshakes, Replication, Checkpoints, Transfers]
    };

    fn of(class: Class, stage: Stage) -> Self {
        match (class, stage) {
            (Class::Handshake, _) => Self::Handshakes,
            (Class::Event, Stage::Hub) => Self::Events,
            (Class::Read | Class::List, Stage::Gate | Stage::Read) => Self::Lists,
            _ => Self::Writes,
        }
    }
}

/// For how many seconds slow WAL fsyncs have waited for the disk, and for how many they have only lacked a core.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SyncDelays {
    pub for_disk: f64,
    pub for_core: f64,
}

/// One or more episodes on a path.
struct Trouble {
    /// The time since 1970 at which the first episode began.
    since: Duration,
    /// The uptimes at which the last episode began and was last slow, and at which the one before it was.
    began: Duration,
    last_slow: Duration,
    previous_end: Option<Duration>,
    /// The load in a quiet second before the last episode.
    usual: Amounts,
    /// `None` if the last episode has ended.
    current: Option<Finding>,
    worst: Finding,
}

#[derive(Default)]
pub(crate) struct Diagnosis {
    last: Option<Sample>,
    /// The oldest comes first.
    periods: VecDeque<Period>,
    links: Links,
    troubles: BTreeMap<Path, Trouble>,
}

impl Diagnosis {
    /// `is_outage` says that another problem stops requests.
    pub(crate) fn update(&mut self, now: &Observation, is_outage: bool) {
        let Some(last) = self.last.replace(Sample::of(now)).filter(|last| last.uptime < now.uptime) else { return };
        let mut period = Period::between(&last, now);
        self.links.update(now, period.seconds);
        let earlier = self.last_periods(RECENT_PERIODS - 1).0;
        let recent = Window(earlier.into_iter().chain([&period]).collect());
        let do_limits_protect = recent.breakdown().does_only_one_sender_wait();
        period.waits = Meter { old: &last, now, period: &period, links: &self.links, do_limits_protect }.measure();
        period.leave_out_intended_waits();
        if !is_outage {
            period.slow_paths = find_slow_paths(&period, self.last_periods(RECENT_PERIODS - 1));
        }
        self.periods.push_back(period);
        self.periods.retain(|period| now.uptime - period.ended_at < MEMORY);

        for path in Path::ALL {
            let before = self.troubles.remove(&path);
            let after = self.follow(path, before, now);
            self.troubles.extend(after.map(|trouble| (path, trouble)));
        }
    }

    /// Begins, continues, ends or forgets the trouble on a path.
    fn follow(&self, path: Path, before: Option<Trouble>, now: &Observation) -> Option<Trouble> {
        let before = before.filter(|trouble| trouble.current.is_some() || now.uptime - trouble.last_slow < MEMORY);
        let episode = self.episode(path);
        let slow = episode.filter(|period| period.is_slow(path));
        let (Some(first), Some(last)) = (slow.0.first(), slow.0.last()) else {
            return before.map(|trouble| Trouble { current: None, ..trouble });
        };
        let ongoing = before.as_ref().filter(|trouble| trouble.current.is_some());
        let previous_end = ongoing.map_or(before.as_ref().map(|ended| ended.last_slow), |it| it.previous_end);
        // An episode that has ended is no evidence for the next one.
        let counted = self.last_periods(usize::MAX).filter(|period| Some(period.ended_at) > previous_end);
        let has_too_many = |counts| has_too_many(path, &counted, counts, previous_end.is_some());
        let long_waits = slow.filter(|period| period.worst_wait(path).is_some());
        let has_lasted = long_waits.0.len() >= SLOW_PERIODS_MIN || has_slow_transfers(path, &counted);
        if ongoing.is_none() && !has_lasted && !has_too_many(Requests::slow_on) {
            return before;
        }

        let evidence = slow.last(RECENT_PERIODS);
        let very_long_waits = evidence.filter(|period| period.worst_wait(path) == Some(Severity::Warning));
        let is_very_slow = |class| {
            let requests = evidence.requests(class);
            requests.very_slow_on(class, path) > NOTABLE_SHARE * requests.count
        };
        // Behind a low limit, too few requests end to be counted, so a long wait that has lasted is enough.
        let is_warning = has_lasted && 2 * very_long_waits.0.len() > evidence.0.len()
            || Class::ALL.into_iter().any(is_very_slow) && (has_lasted || has_too_many(Requests::very_slow_on));
        let severity = if is_warning { Severity::Warning } else { Severity::Note };
        let usual = ongoing.map_or_else(|| self.usual_load(path), |trouble| trouble.usual);
        let current = Finding::new(&Scene::new(path, evidence, episode, usual, &self.links, now), severity);

        let began = ongoing.map_or(first.began_at(), |trouble| trouble.began);
        let worse = ongoing.map(|trouble| &trouble.worst).filter(|worst| worst.strength > current.strength);
        Some(Trouble {
            since: before.as_ref().map_or(now.unix_time.saturating_sub(now.uptime - began), |trouble| trouble.since),
            began,
            last_slow: last.ended_at,
            previous_end,
            usual,
            worst: worse.unwrap_or(&current).clone(),
            current: Some(current),
        })
    }

    fn last_periods(&self, count: usize) -> Window<'_> {
        Window(self.periods.iter().collect()).last(count)
    }

    /// Returns the periods from the beginning of the current episode until now. Empty if there is none.
    fn episode(&self, path: Path) -> Window<'_> {
        let (mut quiet_seconds, mut first_slow) = (0.0, self.periods.len());
        for (position, period) in self.periods.iter().enumerate().rev() {
            if period.is_slow(path) {
                (quiet_seconds, first_slow) = (0.0, position);
            } else {
                quiet_seconds += period.seconds;
            }
            // Observations are not exactly a second apart.
            if quiet_seconds.round() >= QUIET_TIME.as_secs_f64() {
                break;
            }
        }
        Window(self.periods.range(first_slow..).collect())
    }

    /// Returns the median load of the last quiet seconds. A new load can precede its first slow period.
    fn usual_load(&self, path: Path) -> Amounts {
        let quiet = self.last_periods(usize::MAX).filter(|period| !period.is_slow(path)).last(RECENT_PERIODS);
        Amounts::from_fn(|measure| {
            let mut rates = Vec::from_iter(quiet.0.iter().map(|it| it.breakdown.total[measure] / it.seconds));
            rates.sort_by(f64::total_cmp);
            rates.get(rates.len().saturating_sub(1) / 2).copied().unwrap_or(0.0)
        })
    }

    /// Returns the findings, also those that have ended in the last minute.
    pub(crate) fn problems(&self, now: &Observation) -> impl Iterator<Item = Problem> {
        self.troubles.values().map(|trouble| match &trouble.current {
            Some(current) => current.to_problem(trouble.since, None),
            None => {
                let ended = now.unix_time.saturating_sub(now.uptime - trouble.last_slow);
                trouble.worst.to_problem(trouble.since, Some(ended))
            }
        })
    }

    /// Returns the findings that have not ended, each with the uptime at which its episode began.
    pub(crate) fn current(&self) -> impl Iterator<Item = (&Finding, Duration)> {
        self.troubles.values().filter_map(|trouble| Some((trouble.current.as_ref()?, trouble.began)))
    }

    /// Returns whether anything was slow in the last minute. Reading the kernel's counters is not free, so they are
    /// read only then.
    pub(crate) fn needs_kernel_counters(&self) -> bool {
        self.periods.iter().any(Period::has_any_delay)
    }

    /// Returns whether requests were slow in the last seconds, by the member's fault.
    pub(crate) fn are_requests_slow(&self) -> bool {
        [Path::Writes, Path::Lists].iter().any(|path| self.troubles.contains_key(path))
    }

    /// Returns whether a CPU limit has throttled this member for most of the last seconds.
    pub(crate) fn is_throttled(&self) -> bool {
        self.last_periods(RECENT_PERIODS).throttled_share() > BOTTLENECK_SHARE
    }

    /// Returns whether a thread has run or waited for a core for most of the time since the last update.
    pub(crate) fn is_cpu_bound(&self, thread: &str, now: &Observation) -> bool {
        let Some(period) = self.last.as_ref().map(|last| Period::between(last, now)) else { return false };
        let KernelCounts { running, for_core, .. } = period.threads.get(thread).copied().unwrap_or_default().counts;
        running + for_core > BOTTLENECK_SHARE * period.seconds
    }

    /// Divides the delay of the last period's slow fsyncs. A pause of the process is in neither part.
    pub(crate) fn sync_delays(&self) -> SyncDelays {
        let lost = |period: &Period| {
            let ThreadTimes { busy, counts } = period.threads.get("wal").copied().unwrap_or_default();
            let lacks_core = counts.for_core > busy - counts.running - counts.for_core;
            if lacks_core { (period.slow_syncs.time.min(counts.for_core) - period.frozen).max(0.0) } else { 0.0 }
        };
        let last = self.last_periods(1);
        let for_core = last.sum(lost);
        SyncDelays { for_core, for_disk: last.sum(|period| period.slow_syncs.time) - for_core }
    }

    pub(crate) fn expired_leases_per_second(&self) -> f64 {
        self.last_periods(1).rate(|period| period.expired_leases)
    }

    pub(crate) fn quorum_time(&self, now: &Observation) -> Duration {
        self.links.quorum_time(now)
    }
}

/// `earlier` are the periods just before `period`. With them, single slow requests do not prolong an episode.
fn find_slow_paths(period: &Period, earlier: Window<'_>) -> Vec<Path> {
    let recent = Window(earlier.0.into_iter().chain([period]).collect());
    let has_slow_requests = |path, class| {
        let is_notable = |requests: Requests| requests.slow_on(class, path) > NOTABLE_SHARE * requests.count;
        is_notable(period.requests[class as usize]) && is_notable(recent.requests(class))
    };
    let is_slow = |path: &Path| {
        period.worst_wait(*path).is_some() || Class::ALL.into_iter().any(|class| has_slow_requests(*path, class))
    };
    let mut paths = Vec::from_iter(Path::ALL.into_iter().filter(is_slow));
    // A busy member also reads and writes its sockets late.
    let is_member_fast = paths.is_empty() && recent.0.iter().all(|period| !period.is_slow(Path::Writes));
    paths.extend((is_member_fast && !period.slow_transfers.is_empty()).then_some(Path::Transfers));
    paths
}

/// Returns whether too many requests of one class were slow. `count_slow` says which of them were.
fn has_too_many(
    path: Path,
    counted: &Window<'_>,
    count_slow: fn(&Requests, Class, Path) -> f64,
    has_returned: bool,
) -> bool {
    let is_too_many = |class: Class, window: &Window<'_>, share_max: f64| {
        let slow_periods = window.0.iter().filter(|period| period.is_slow(path));
        let counts = Vec::from_iter(slow_periods.map(|it| count_slow(&it.requests[class as usize], class, path)));
        let worst = if has_returned { 0.0 } else { counts.iter().copied().fold(0.0, f64::max) };
        let slow = counts.iter().sum::<f64>() - worst;
        (has_returned || counts.len() >= SLOW_PERIODS_MIN)
            && slow >= SLOW_REQUESTS_MIN
            && slow > share_max * (window.requests(class).count - worst)
    };
    let recent = counted.last(RECENT_PERIODS);
    Class::ALL
        .into_iter()
        .any(|class| is_too_many(class, counted, NOTABLE_SHARE) || is_too_many(class, &recent, RECENT_SHARE))
}

/// One transfer can take longer than an episode's quiet time, so those of the whole minute count.
fn has_slow_transfers(path: Path, counted: &Window<'_>) -> bool {
    let slowest = counted.filter(|period| period.is_slow(Path::Transfers)).slowest_client();
    let is_enough = |(_, transfers): (String, Waits)| {
        transfers.count >= SLOW_PERIODS_MIN as f64 && transfers.time >= NOTABLE_SHARE * MEMORY.as_secs_f64()
    };
    path == Path::Transfers && slowest.is_some_and(is_enough)
}
