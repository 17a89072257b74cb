//! Finds out whether requests are slow: reads, writes, logins or the waits of lists took more than [`SLOW`] on average in most of the
//! last seconds. Waits for a budget are intended, and do not count.
//!
//! The cause is the [bottleneck](crate::monitor::bottlenecks) on the path of these requests. Without one, only their stages are shown.

use std::{collections::VecDeque, time::Duration};

use actd_client::admin::problems::{Cause, SLOW_REQUESTS};
use actd_kit::actor::threads::CpuWaits;
use actd_store::request::stages::STAGE_NAMES;

use super::Observation;
use crate::monitor::bottlenecks::{Bottlenecks, Counters, Finding, Path, RequestKind as Kind, millis};

/// Requests are slow if they take more than so many seconds on average.
const SLOW: f64 = 0.1;
/// While other members have slow requests, a greedy writer is named if this member's writes take so many seconds.
const DELAYED: f64 = SLOW / 5.0;
/// An observation is late if it comes so many seconds after the one before.
const LATE_OBSERVATION: f64 = 1.5;
/// Requests must have been slow in so many of the last [`PERIODS`] times between two observations.
const SLOW_PERIODS: usize = 3;
const PERIODS: usize = 5;
/// Waiting for a resource, such as a core, slows requests down if it takes more than this share of the time.
const WAIT_SHARE_MAX: f64 = 0.3;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct SlowRequests {
    pub finding: Option<Finding>,
    /// How slow which requests are.
    pub symptom: String,
    pub average_ms: u64,
}

impl SlowRequests {
    pub(super) fn cause(&self) -> Cause {
        self.finding.as_ref().map_or(Cause::Unknown, |finding| finding.cause)
    }
}

/// What one observation has found.
struct Sample {
    uptime: Duration,
    counters: Counters,
}

#[derive(Default)]
pub(crate) struct Slowness {
    /// The last observations, the oldest first. The time between two of them is a period.
    samples: VecDeque<Sample>,
}

impl Slowness {
    /// Whether requests were slow or an observation was late in the last seconds. The waits for the CPU must then be measured.
    pub(crate) fn needs_cpu_waits(&self) -> bool {
        let was_slow = |kind| self.slow_periods(kind, SLOW).any(|is_slow| is_slow);
        let was_late = self.periods().any(|(old, new)| (new.uptime - old.uptime).as_secs_f64() > LATE_OBSERVATION);
        was_slow(Kind::Writes) || was_slow(Kind::Reads) || was_late
    }

    /// Returns the samples at the beginning and the end of each period.
    fn periods(&self) -> impl Iterator<Item = (&Sample, &Sample)> {
        self.samples.iter().zip(self.samples.iter().skip(1))
    }

    /// Returns for each period whether requests took more than `limit` seconds on average.
    fn slow_periods(&self, kind: Kind, limit: f64) -> impl Iterator<Item = bool> {
        self.periods().map(move |(old, new)| new.counters.average_since(&old.counters, kind).time > limit)
    }

    /// If requests are slow, returns the position of the sample at which this began.
    fn slow_since(&self, kind: Kind, limit: f64) -> Option<usize> {
        let periods = Vec::from_iter(self.slow_periods(kind, limit));
        let slow_count = periods.iter().filter(|is_slow| **is_slow).count();
        let is_lasting = slow_count >= SLOW_PERIODS && periods.last() == Some(&true);
        // A throttled member observes rarely, and finishes no request in many periods. So one slow period is enough.
        let is_throttled = self.cpu_waits().throttled > WAIT_SHARE_MAX;
        periods.iter().position(|is_slow| *is_slow).filter(|_| is_lasting || is_throttled)
    }

    fn cpu_samples(&self) -> impl DoubleEndedIterator<Item = (Duration, CpuWaits)> {
        self.samples.iter().filter_map(|sample| Some((sample.uptime, sample.counters.cpu?)))
    }

    /// In seconds per second.
    fn cpu_waits(&self) -> CpuWaits {
        match (self.cpu_samples().next(), self.cpu_samples().next_back()) {
            (Some((began, old)), Some((ended, new))) => new.per_second_since(&old, ended - began),
            _ => CpuWaits::default(),
        }
    }

    /// Whether this member is throttled, or this is not known yet. Throttling makes syncs seem long on any disk.
    pub(super) fn may_be_throttled(&self) -> bool {
        let has_just_begun_to_measure = self.cpu_samples().count() == 1 && self.samples.len() > 1;
        self.cpu_waits().throttled > WAIT_SHARE_MAX || has_just_begun_to_measure
    }

    /// Whether threads wait for a core. A checkpoint needs much CPU time, so it then takes long on any disk.
    pub(super) fn lacks_cores(&self) -> bool {
        self.cpu_waits().for_core > WAIT_SHARE_MAX
    }

    /// Returns how many leases have expired between the last two observations.
    pub(super) fn expired_leases(&self) -> f64 {
        self.periods().last().map_or(0.0, |(old, new)| new.counters.expired_leases - old.counters.expired_leases)
    }

    fn add_sample(&mut self, now: &Observation, is_outage: bool) {
        let mut counters = now.counters.clone();
        if let Some(last) = self.samples.back() {
            let waited = counters.waiting_lists * (now.uptime - last.uptime).as_secs_f64();
            counters.lists.time = last.counters.lists.time + waited;
        }
        let kept = if is_outage { 0 } else { PERIODS };
        self.samples.drain(..self.samples.len().saturating_sub(kept));
        self.samples.push_back(Sample { uptime: now.uptime, counters });
    }

    /// `is_outage` says that another problem stops requests. Their times then say nothing about slowness.
    pub(super) fn update(
        &mut self,
        now: &Observation,
        is_outage: bool,
        bottlenecks: &Bottlenecks,
    ) -> Option<SlowRequests> {
        self.add_sample(now, is_outage);
        let slow =
            |kind, paths: &[Path]| self.describe(kind, SLOW, paths.iter().find_map(|path| bottlenecks.worst_on(*path)));
        let found = slow(Kind::Writes, &[Path::Writes])
            // A linearizable read waits for earlier writes.
            .or_else(|| slow(Kind::Reads, &[Path::Lists, Path::Writes]))
            .or_else(|| slow(Kind::Lists, &[Path::Lists]))
            .or_else(|| slow(Kind::Logins, &[Path::Logins]));
        // All members apply the writes of a client, but only the one that receives them knows its name.
        let are_others_slow = now.members.iter().any(|member| member.reports(&SLOW_REQUESTS));
        found.or_else(|| {
            let delayed = self.describe(Kind::Writes, DELAYED, bottlenecks.worst_on(Path::Writes))?;
            (are_others_slow && delayed.cause() == Cause::Writer).then_some(delayed)
        })
    }

    /// Returns `None` unless these requests take more than `limit` seconds.
    fn describe(&self, kind: Kind, limit: f64, finding: Option<&Finding>) -> Option<SlowRequests> {
        let first = &self.samples[self.slow_since(kind, limit)?];
        let average = self.samples.back()?.counters.average_since(&first.counters, kind);
        let mut symptom = format!("{} take {} on average", kind.name(), millis(average.time));
        if finding.is_none() {
            let stages = STAGE_NAMES.iter().zip(average.stages).filter(|(_, time)| *time >= average.time / 10.0);
            symptom.extend(stages.map(|(name, time)| format!(", {} in the stage {name}", millis(time))));
        }
        Some(SlowRequests { finding: finding.cloned(), symptom, average_ms: (average.time * 1e3) as u64 })
    }
}

#[cfg(test)]
mod tests;
