//! Sums up the last seconds for `actd_bottleneck_seconds_total`, `actdctl actors` and the dashboard.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::admin::load_report::{BOTTLENECK_SHARE, Bottleneck, Latency, StageTime};
use actd_kit::actor::stopwatch::Stopwatch;
use actd_store::request::stages::{Class, Stage};

use super::{Diagnosis, Period, RECENT_PERIODS, Requests, waits::Wait};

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
    pub bottleneck: Option<Bottleneck>,
}

fn largest_share(period: &Period, is_meant: impl Fn(&Series) -> bool) -> f64 {
    period.waits.iter().filter(|wait| is_meant(&wait.series)).map(Wait::counted_share).fold(0.0, f64::max)
}

impl Diagnosis {
    /// Returns all parts, the one with the longest waits first.
    pub(crate) fn ranked_parts(&self) -> Vec<RankedPart> {
        let names = self.periods.back().into_iter().flat_map(|period| &period.waits).map(|wait| &wait.series.name);
        let mut parts = Vec::from_iter(BTreeSet::from_iter(names).into_iter().filter_map(|name| self.rank(name)));
        parts.sort_by(|a, b| b.share.total_cmp(&a.share));
        parts
    }

    /// A part can have several series. It is ranked by the one with the longest waits.
    fn rank(&self, name: &str) -> Option<RankedPart> {
        let recent = self.last_periods(RECENT_PERIODS);
        let seconds = recent.seconds().max(RECENT_PERIODS as f64);
        let share_of = |series: &Series| recent.sum(|it| it.seconds * largest_share(it, |own| own == series)) / seconds;
        let all = recent.0.iter().flat_map(|period| &period.waits).map(|wait| &wait.series);
        let with_shares = all.filter(|series| series.name == name).map(|series| (series, share_of(series)));
        let (Series { by, intended, .. }, share) = with_shares.max_by(|a, b| a.1.total_cmp(&b.1))?;
        let percent = |period| (100.0 * largest_share(period, |series| series.name == name)).round() as u8;
        Some(RankedPart {
            name: name.to_owned(),
            share,
            history: self.periods.iter().map(percent).skip_while(|percent| *percent == 0).collect(),
            bottleneck: (share > BOTTLENECK_SHARE).then(|| Bottleneck { by: by.clone(), intended: *intended }),
        })
    }

    /// Counts the waits of the last period as if they began `now`. So no total jumps, and no rate exceeds 1.
    pub(crate) fn add_last_period(&self, totals: &mut Totals, now: Instant) {
        let Some(period) = self.periods.back() else { return };
        totals.retain(|series, _| period.waits.iter().any(|wait| wait.series.name == series.name));
        for wait in &period.waits {
            let total = totals.entry(wait.series.clone()).or_insert_with(|| Arc::new(Stopwatch::new(now)));
            total.add(now, now + Duration::from_secs_f64(wait.counted_share() * period.seconds));
        }
    }

    /// Returns the average times of requests in the last seconds.
    pub(crate) fn latencies(&self) -> Vec<Latency> {
        let latency = |class: Class| {
            let Requests { count, times, .. } = self.last_periods(RECENT_PERIODS).requests(class);
            let passed = Stage::ALL.into_iter().zip(times).filter(|(_, time)| *time > 0.0);
            (count > 0.0).then(|| Latency {
                kind: class.name().to_owned(),
                seconds: times.iter().sum::<f64>() / count,
                stages: passed.map(|(stage, time)| StageTime::new(stage.name(), time / count)).collect(),
            })
        };
        Class::ALL.into_iter().filter_map(latency).collect()
    }
}
