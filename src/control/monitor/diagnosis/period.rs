//! What has happened between two observations, and the sums over several such periods.

use std::{collections::BTreeMap, time::Duration};

use actd_client::admin::problems::Severity;
use actd_kit::actor::threads::KernelCounts;
use actd_replica::peer::Stalls;
use actd_store::request::stages::{ByClass, Class, Stage};

use super::{Breakdown, Counters, LimitState, NOTABLE_SHARE, Path, Requests, Waits, waits::Wait};
use crate::{guard::disks::LogSyncs, monitor::problems::Observation};

/// The parts of an observation that the next one is compared with.
pub(super) struct Sample {
    pub uptime: Duration,
    pub log_syncs: LogSyncs,
    pub log_write_time: Duration,
    pub counters: Counters,
    stalls: BTreeMap<u64, Stalls>,
}

impl Sample {
    pub(super) fn of(now: &Observation) -> Self {
        let Observation { uptime, log_syncs, log_write_time, .. } = *now;
        let stalls = now.members.iter().filter_map(|member| Some((member.id, member.stalls?))).collect();
        Self { uptime, log_syncs, log_write_time, counters: now.counters.clone(), stalls }
    }
}

/// All times are in seconds.
pub(super) struct Period {
    pub seconds: f64,
    /// The uptime at its end.
    pub ended_at: Duration,
    pub requests: ByClass<Requests>,
    pub waits: Vec<Wait>,
    pub slow_paths: Vec<Path>,
    pub changed_limits: Vec<LimitState>,
    pub breakdown: Breakdown,
    /// By their name. Empty if they were not measured, and then `throttled` is 0.
    pub threads: BTreeMap<String, ThreadTimes>,
    pub throttled: f64,
    pub frozen: f64,
    /// The WAL fsyncs that have ended, and the age of the write in progress.
    pub syncs: Waits,
    pub slow_syncs: Waits,
    pub expired_leases: f64,
    pub peers: BTreeMap<u64, PeerTimes>,
    /// For each client, the calls that have waited long for the client itself.
    pub slow_transfers: BTreeMap<String, Waits>,
}

/// What a thread has done. For a pool, it is the sum of its threads.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ThreadTimes {
    /// The time in which it had work.
    pub busy: f64,
    pub counts: KernelCounts,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerTimes {
    /// What the member has reported in this period. Its reports are some seconds apart.
    pub frozen: f64,
    pub slow_syncs: f64,
    /// The time that slow calls have waited for it.
    pub waited_for: f64,
}

impl Period {
    /// Leaves the waits and the slow paths empty.
    pub(super) fn between(old: &Sample, now: &Observation) -> Self {
        let (before, after) = (&old.counters, &now.counters);
        let kernels = before.kernel.as_ref().zip(after.kernel.as_ref());
        let mut period = Self {
            seconds: (now.uptime - old.uptime).as_secs_f64(),
            ended_at: now.uptime,
            requests: std::array::from_fn(|class| after.requests[class].combine(&before.requests[class], |a, b| a - b)),
            waits: Vec::new(),
            slow_paths: Vec::new(),
            changed_limits: after.limits.iter().filter(|limit| limit.change.is_some()).cloned().collect(),
            breakdown: after.breakdown.since(&before.breakdown),
            threads: thread_times(before, after).unwrap_or_default(),
            throttled: kernels.map_or(0.0, |(before, after)| after.throttled - before.throttled),
            frozen: after.frozen - before.frozen,
            syncs: Waits {
                count: (now.log_syncs.count - old.log_syncs.count) as f64,
                time: now.log_syncs.total_time.saturating_sub(old.log_syncs.total_time).as_secs_f64(),
                oldest: now.log_write_time.as_secs_f64(),
            },
            slow_syncs: after.slow_syncs.since(before.slow_syncs),
            expired_leases: after.expired_leases - before.expired_leases,
            peers: BTreeMap::new(),
            slow_transfers: BTreeMap::new(),
        };
        for member in &now.members {
            let (Some(old), Some(new)) = (old.stalls.get(&member.id), member.stalls) else { continue };
            // The sums begin again when the member restarts.
            let peer = period.peers.entry(member.id).or_default();
            peer.frozen = new.frozen_ms.saturating_sub(old.frozen_ms) as f64 / 1e3;
            peer.slow_syncs = new.disk_ms.saturating_sub(old.disk_ms) as f64 / 1e3;
        }
        for call in &now.slow_calls {
            let Some(stage) = call.slow_stage else { continue };
            let time = call.times[stage as usize].as_secs_f64();
            if stage == Stage::Client {
                *period.slow_transfers.entry(call.owner.clone()).or_default() +=
                    Waits { count: 1.0, time, oldest: 0.0 };
            } else if stage == Stage::Replicate && call.waited_for != 0 {
                period.peers.entry(call.waited_for).or_default().waited_for += time;
            }
        }
        period
    }

    pub(super) fn began_at(&self) -> Duration {
        self.ended_at.saturating_sub(Duration::from_secs_f64(self.seconds))
    }

    pub(super) fn is_slow(&self, path: Path) -> bool {
        self.slow_paths.contains(&path)
    }

    /// Returns `None` unless a wait on this path was long.
    pub(super) fn worst_wait(&self, path: Path) -> Option<Severity> {
        self.waits.iter().filter(|wait| wait.path == Some(path)).filter_map(|wait| wait.severity).min()
    }

    /// Requests are not slow if an operator wants them to wait at their gate.
    pub(super) fn leave_out_intended_waits(&mut self) {
        for class in Class::ALL {
            let path = Some(Path::of(class, Stage::Gate));
            if self.waits.iter().any(|wait| wait.series.intended && wait.path == path && wait.share > 0.0) {
                self.requests[class as usize].forget_slow_ones(Stage::Gate);
            }
        }
    }

    pub(super) fn has_any_delay(&self) -> bool {
        let is_notable = |wait: &Wait| wait.severity.is_some() || wait.share > NOTABLE_SHARE && !wait.series.intended;
        self.requests.iter().any(|requests| requests.slow_counts.iter().any(|count| *count > 0.0))
            || self.waits.iter().any(is_notable)
            || self.frozen > NOTABLE_SHARE * self.seconds
    }
}

fn thread_times(before: &Counters, after: &Counters) -> Option<BTreeMap<String, ThreadTimes>> {
    let (old_threads, new_threads) = (&before.kernel.as_ref()?.threads, &after.kernel.as_ref()?.threads);
    let mut times = BTreeMap::<String, ThreadTimes>::new();
    // The threads of a pool come and go.
    for new in new_threads {
        let old = old_threads.iter().find(|old| old.id == new.id).map(|old| old.counts).unwrap_or_default();
        let sum = &mut times.entry(new.name.clone()).or_default().counts;
        *sum = sum.combine(&new.counts.combine(&old, |a, b| a - b), |a, b| a + b);
    }
    for (name, times) in &mut times {
        let busy = |counters: &Counters| counters.actors.iter().find(|it| it.name == name).map(|it| it.thread_work);
        times.busy = busy(after).zip(busy(before)).map_or(0.0, |(after, before)| after - before);
    }
    Some(times)
}

/// Some periods, the oldest first. They need not follow each other.
#[derive(Clone)]
pub(super) struct Window<'a>(pub Vec<&'a Period>);

impl Window<'_> {
    pub(super) fn filter(&self, is_kept: impl Fn(&Period) -> bool) -> Self {
        Self(self.0.iter().copied().filter(|period| is_kept(period)).collect())
    }

    pub(super) fn last(&self, count: usize) -> Self {
        Self(self.0[self.0.len().saturating_sub(count)..].to_vec())
    }

    pub(super) fn sum(&self, value: impl Fn(&Period) -> f64) -> f64 {
        self.0.iter().map(|period| value(period)).sum()
    }

    pub(super) fn seconds(&self) -> f64 {
        self.sum(|period| period.seconds)
    }

    /// Returns the sum for each second. For a time, that is its share.
    pub(super) fn rate(&self, value: impl Fn(&Period) -> f64) -> f64 {
        if self.0.is_empty() { 0.0 } else { self.sum(value) / self.seconds() }
    }

    pub(super) fn waits(&self, of: impl Fn(&Period) -> Waits) -> Waits {
        let mut sum = Waits::default();
        self.0.iter().for_each(|period| sum += of(period));
        sum
    }

    pub(super) fn requests(&self, class: Class) -> Requests {
        let add = |sum: Requests, period: &&Period| sum.combine(&period.requests[class as usize], |a, b| a + b);
        self.0.iter().fold(Requests::default(), add)
    }

    pub(super) fn breakdown(&self) -> Breakdown {
        Breakdown::sum(self.0.iter().map(|period| &period.breakdown))
    }

    /// Returns the periods in which the kernel's counters were read.
    pub(super) fn measured(&self) -> Self {
        self.filter(|period| !period.threads.is_empty())
    }

    pub(super) fn throttled_share(&self) -> f64 {
        self.measured().rate(|period| period.throttled)
    }

    /// Returns what each thread has done in an average second.
    pub(super) fn threads(&self) -> BTreeMap<String, ThreadTimes> {
        let (mut rates, seconds) = (BTreeMap::<String, ThreadTimes>::new(), self.measured().seconds());
        for (name, times) in self.0.iter().flat_map(|period| &period.threads) {
            let rate = rates.entry(name.clone()).or_default();
            rate.busy += times.busy / seconds;
            rate.counts = rate.counts.combine(&times.counts, |sum, count| sum + count / seconds);
        }
        rates
    }

    /// Returns the client that its own calls have waited for most, and these waits.
    pub(super) fn slowest_client(&self) -> Option<(String, Waits)> {
        let mut by_client = BTreeMap::<&String, Waits>::new();
        for (client, transfers) in self.0.iter().flat_map(|period| &period.slow_transfers) {
            *by_client.entry(client).or_default() += *transfers;
        }
        let (client, transfers) = by_client.into_iter().max_by(|a, b| a.1.time.total_cmp(&b.1.time))?;
        Some((client.clone(), transfers))
    }
}
