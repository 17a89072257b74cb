//! Finds the bottlenecks of this member. Being busy does not make a bottleneck; being waited for too long does.
//!
//! For each period between two observations, [`measure`] finds the share of the time in which work has waited more than
//! 25 ms for each part, unless an earlier part explains this. `actd_bottleneck_seconds_total` is the sum of these
//! times. A part whose share of the last five seconds is above a half is a bottleneck, and [`advice`] says why, and
//! what helps.
//!
//! `doctor`, the dashboard and `actdctl actors` all show this result. It steers nothing.

pub(crate) mod advice;
mod counters;
mod cpu;
mod links;
mod measure;
#[cfg(test)]
pub(super) mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::admin::load_report::BOTTLENECK_SHARE;
use actd_kit::actor::stopwatch::Stopwatch;

pub(crate) use self::advice::{MANY_LEASES, Reason, millis};
pub use self::{
    advice::Finding,
    counters::{ActorTimes, Counters, GateTimes, Greedy, LimitState, PeerLag, Requests, Waits},
};
use self::{
    cpu::RecentCpu,
    links::Links,
    measure::{Period, Wait},
};
use super::problems::Observation;
use crate::guard::disks::LogSyncs;

/// The shares of the parts are averages over so many seconds.
const WINDOW: f64 = 5.0;
const HISTORY_PERIODS: usize = 60;
/// From this share on, the waits for the CPU are measured.
const NOTABLE_SHARE: f64 = 0.2;

/// The kind of work that waits for a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    /// Every request needs the part.
    All,
    Writes,
    Lists,
    Logins,
    Handshakes,
    /// No request waits: watchers, background work, or a follower that no quorum needs.
    Other,
}

/// The labels of one series of `actd_bottleneck_seconds_total`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Series {
    pub name: String,
    pub by: String,
    pub intended: bool,
}

pub type Totals = BTreeMap<Series, Arc<Stopwatch>>;

#[derive(Clone, Debug)]
pub struct RankedPart {
    pub name: String,
    /// The share of the last seconds in which work has waited long for it.
    pub share: f64,
    /// That share in percent for each period, from the first one that is not 0.
    pub history: Vec<u8>,
    /// Set if the part is a bottleneck.
    pub finding: Option<Finding>,
    path: Path,
}

#[derive(Clone)]
struct Sample {
    uptime: Duration,
    log_syncs: LogSyncs,
    log_write_time: Duration,
    counters: Counters,
}

#[derive(Default)]
pub(crate) struct Bottlenecks {
    last: Option<Sample>,
    /// The length of each period in the last [`WINDOW`], and its waits. The newest comes first.
    periods: VecDeque<(f64, Vec<Wait>)>,
    histories: BTreeMap<String, VecDeque<u8>>,
    pub(crate) links: Links,
    pub(crate) cpu: RecentCpu,
    /// The leases that have expired in the last period.
    pub(crate) expired_leases: f64,
    /// The longest share first.
    ranked: Vec<RankedPart>,
}

impl Bottlenecks {
    pub(crate) fn update(&mut self, now: &Observation) {
        self.cpu.update(now);
        let Observation { uptime, log_syncs, log_write_time, .. } = *now;
        let sample = Sample { uptime, log_syncs, log_write_time, counters: now.counters.clone() };
        let Some(last) = self.last.replace(sample).filter(|last| last.uptime < now.uptime) else { return };
        let seconds = (now.uptime - last.uptime).as_secs_f64();
        self.links.update(now, seconds);
        self.expired_leases = now.counters.expired_leases - last.counters.expired_leases;
        let waits = Period { old: &last, now, seconds, links: &self.links }.measure();
        self.add_to_histories(&waits);
        self.periods.push_front((seconds, waits));
        while self.periods.iter().rev().skip(1).map(|(seconds, _)| seconds).sum::<f64>() >= WINDOW {
            self.periods.pop_back();
        }
        self.ranked = self.histories.keys().filter_map(|name| self.rank(name, now)).collect();
        self.ranked.sort_by(|a, b| b.share.total_cmp(&a.share));
    }

    fn add_to_histories(&mut self, waits: &[Wait]) {
        let mut before = std::mem::take(&mut self.histories);
        for name in waits.iter().map(|wait| &wait.series.name) {
            self.histories.entry(name.clone()).or_insert_with(|| {
                let shares = waits.iter().filter(|wait| wait.series.name == *name).map(|wait| wait.share);
                let mut history = before.remove(name).unwrap_or_default();
                history.push_back((100.0 * shares.fold(0.0, f64::max)).round() as u8);
                history.drain(..history.len().saturating_sub(HISTORY_PERIODS));
                history
            });
        }
    }

    /// Returns the share of the last seconds in which work has waited long for a series.
    fn share_of(&self, series: &Series) -> f64 {
        let (mut waited, mut length) = (0.0, 0.0);
        for (seconds, waits) in &self.periods {
            let seconds = seconds.min(WINDOW - length);
            waited += seconds * waits.iter().find(|wait| wait.series == *series).map_or(0.0, |wait| wait.share);
            length += seconds;
        }
        waited / WINDOW
    }

    /// Of the series of a part, the worst one counts.
    fn rank(&self, name: &str, now: &Observation) -> Option<RankedPart> {
        let waits = self.periods.iter().rev().flat_map(|(_, waits)| waits).filter(|wait| wait.series.name == name);
        // Among equals, `max_by` takes the last one. So the explanation uses the newest period with a long wait.
        let key = |wait: &Wait| {
            let share = self.share_of(&wait.series);
            (share > BOTTLENECK_SHARE && !wait.series.intended, (share * 1e3) as u64, wait.share > BOTTLENECK_SHARE)
        };
        let worst = waits.max_by_key(|wait| key(wait))?;
        let share = self.share_of(&worst.series);
        Some(RankedPart {
            name: name.to_owned(),
            share,
            history: self.histories[name].iter().copied().skip_while(|percent| *percent == 0).collect(),
            finding: (share > BOTTLENECK_SHARE).then(|| advice::explain(worst, now)),
            path: worst.path,
        })
    }

    pub(crate) fn ranked(&self) -> &[RankedPart] {
        &self.ranked
    }

    /// Returns the bottlenecks that nobody has asked for, the worst first.
    pub(crate) fn unintended(&self) -> impl Iterator<Item = &Finding> {
        self.ranked.iter().filter_map(|part| part.finding.as_ref()).filter(|finding| !finding.shown.intended)
    }

    pub(crate) fn worst_on(&self, path: Path) -> Option<&Finding> {
        let on_path = self.ranked.iter().filter(|part| [Path::All, path].contains(&part.path));
        on_path.filter_map(|part| part.finding.as_ref()).find(|finding| !finding.shown.intended)
    }

    pub(crate) fn has_long_waits(&self) -> bool {
        let mut waits = self.periods.iter().flat_map(|(_, waits)| waits);
        waits.any(|wait| wait.share > NOTABLE_SHARE && !wait.series.intended)
    }

    /// Counts the waits of the last period as if they began `now`. So no total jumps, and no rate exceeds 1.
    pub(crate) fn add_last_period(&self, totals: &mut Totals, now: Instant) {
        let Some((seconds, waits)) = self.periods.front() else { return };
        totals.retain(|series, _| self.histories.contains_key(&series.name));
        for Wait { series, share, .. } in waits {
            let total = totals.entry(series.clone()).or_insert_with(|| Arc::new(Stopwatch::new(now)));
            total.add(now, now + Duration::from_secs_f64(share * seconds));
        }
    }
}
