//! The metrics of owners and prefixes. There can be any number of them, so only those with the highest recent load get
//! series.
//!
//! A chosen one keeps its series until a clearly heavier one needs the place. The series `(other)` adds up the
//! increments of all others. A sum of their totals would fall when one of them is chosen or forgotten, which Prometheus
//! would take for a restart.

use std::{
    array,
    collections::BTreeMap,
    time::{Duration, Instant},
};

use actd_client::admin::load_report::OTHER_KEYS;
use actd_control::accounts::{
    owners::{self, Totals},
    prefixes::{self, Count},
};
use tonic::Code;

use super::metrics::label;
use crate::{
    node::Node,
    telemetry::{Readings, code_label},
};

const OWNERS_MAX: usize = 30;
/// Pairs of an owner and a status code.
const ERRORS_MAX: usize = 40;
/// Prefixes with a budget come on top.
const PREFIXES_MAX: usize = 20;
/// The label of all that is not chosen.
const REST: &str = OTHER_KEYS;
/// A newcomer must be so many times as heavy as the one that it replaces. Otherwise equal loads would take turns.
const EVICTION_FACTOR: f64 = 1.25;
/// The weight of a watcher or a connection, and of a stored byte, in cores. They decide only between idle ones.
const OPEN_WEIGHT: f64 = 1e-8;
const STORED_BYTE_WEIGHT: f64 = 1e-14;

const PREFIX_COUNTS: [Count; 8] = [
    Count::Reads,
    Count::Lists,
    Count::Writes,
    Count::Deletes,
    Count::Refusals,
    Count::WrittenBytes,
    Count::SentBytes,
    Count::Events,
];

/// What one scrape must know about the one before.
#[derive(Default)]
pub(crate) struct LoadSeries {
    owners: Selection<String, { 7 + owners::CALL_TIME_COUNTS }>,
    errors: Selection<(String, u8), 1>,
    prefixes: Selection<String, { PREFIX_COUNTS.len() }>,
}

impl LoadSeries {
    pub(super) fn update(&mut self, readings: &Readings, node: &Node) {
        let (owners, total) = node.local.accounts().owners.reports_and_total(Instant::now());
        self.update_owners(readings, &owners, &total);
        self.update_errors(readings, &owners, &total);
        self.update_prefixes(readings, node);
    }

    fn update_owners(&mut self, readings: &Readings, owners: &[owners::Report], total: &Totals) {
        let counters = |of: &Totals| {
            let [apply_nanos, call_nanos] = [of.apply_seconds, of.call_seconds].map(|seconds| seconds * 1e9);
            let sums =
                [of.requests, of.refused, of.rows_read, of.sent_bytes, of.written_bytes, apply_nanos, call_nanos];
            array::from_fn(|n| sums.get(n).unwrap_or_else(|| &of.calls_by_time[n - sums.len()]).round() as u64)
        };
        let has_called = |owner: &&owners::Report| owner.totals.cost() > 0.0 && owner.name != REST;
        let candidates = owners.iter().filter(has_called).map(|owner| Candidate {
            key: owner.name.clone(),
            weight: owner.per_second.cost() + OPEN_WEIGHT * (owner.totals.watchers + owner.connections as f64),
            counters: counters(&owner.totals),
        });
        self.owners.update(candidates.collect(), counters(total), OWNERS_MAX);
        for (name, counters) in self.owners.series() {
            let [requests, refused, rows, sent, written, apply_nanos, call_nanos, calls_by_time @ ..] = counters;
            let labels = [("owner", &*label(name))];
            readings.owner_requests.with(&labels).absolute(requests);
            readings.owner_refusals.with(&labels).absolute(refused);
            readings.owner_rows.with(&labels).absolute(rows);
            readings.owner_sent_bytes.with(&labels).absolute(sent);
            readings.owner_written_bytes.with(&labels).absolute(written);
            readings.owner_apply_time.with(&[("owner", name)]).add(0, Duration::from_nanos(apply_nanos));
            readings
                .owner_call_times
                .with(&[("owner", name)])
                .add_counts(&calls_by_time, Duration::from_nanos(call_nanos));
        }
        for owner in owners {
            let labels = [("owner", &*label(self.owners.series_of(&owner.name)))];
            readings.owner_watchers.with(&labels).increment(owner.totals.watchers);
            readings.owner_connections.with(&labels).increment(owner.connections as f64);
            readings.connections_at_stream_limit.increment(owner.connections_at_stream_limit as f64);
        }
    }

    fn update_errors(&mut self, readings: &Readings, owners: &[owners::Report], total: &Totals) {
        let mut pairs = BTreeMap::new();
        for owner in owners {
            for errors in &owner.errors {
                let key = (owner.name.clone(), errors.code);
                let pair = pairs.entry(key.clone()).or_insert(Candidate { key, weight: 0.0, counters: [0] });
                pair.weight += errors.recent as f64;
                pair.counters[0] += errors.total;
            }
        }
        self.errors.update(pairs.into_values().collect(), [total.errors as u64], ERRORS_MAX);
        for ((owner, code), [count]) in &self.errors.chosen {
            let code = code_label(Code::from(i32::from(*code)));
            readings.owner_errors.with(&[("owner", &label(owner)), ("grpc_code", &code)]).absolute(*count);
        }
        readings.owner_errors.with(&[("owner", REST), ("grpc_code", REST)]).absolute(self.errors.rest[0]);
    }

    fn update_prefixes(&mut self, readings: &Readings, node: &Node) {
        let accounts = node.local.accounts();
        let budgets = accounts.budgets.current();
        let counters = |report: &prefixes::Report| PREFIX_COUNTS.map(|count| report.total(count));
        let has_budget = |report: &prefixes::Report| budgets.prefixes.contains_key(&report.load.prefix);
        let (listed, groups): (Vec<_>, Vec<_>) = node.prefix_reports(false).into_iter().partition(has_budget);
        for report in &listed {
            set_prefix_counters(readings, &report.load.prefix, counters(report));
            add_prefix_gauges(readings, &report.load.prefix, report);
        }
        // While authentication is enabled, there are no reports about groups.
        if groups.is_empty() {
            self.prefixes = Selection::default();
            return;
        }
        let candidates = groups.iter().filter(|group| group.load.prefix != OTHER_KEYS).map(|group| Candidate {
            key: group.load.prefix.clone(),
            weight: group.load.cost
                + OPEN_WEIGHT * group.load.watchers as f64
                + STORED_BYTE_WEIGHT * group.load.bytes as f64,
            counters: counters(group),
        });
        let total = |count| {
            accounts.prefixes.total_of_replaced(count) + groups.iter().map(|group| group.total(count)).sum::<u64>()
        };
        let places = if node.local.metrics().is_extensive { usize::MAX } else { PREFIXES_MAX };
        self.prefixes.update(candidates.collect(), PREFIX_COUNTS.map(total), places);
        self.prefixes.series().for_each(|(name, counters)| set_prefix_counters(readings, name, counters));
        groups.iter().for_each(|group| add_prefix_gauges(readings, self.prefixes.series_of(&group.load.prefix), group));
    }
}

fn set_prefix_counters(readings: &Readings, name: &str, counters: [u64; PREFIX_COUNTS.len()]) {
    let [reads, lists, writes, deletes, refusals, written, sent, events] = counters;
    let prefix = ("prefix", &*label(name));
    for (kind, count) in [("read", reads), ("list", lists), ("write", writes), ("delete", deletes)] {
        readings.prefix_requests.with(&[prefix, ("kind", kind)]).absolute(count);
    }
    readings.prefix_refusals.with(&[prefix]).absolute(refusals);
    readings.prefix_written_bytes.with(&[prefix]).absolute(written);
    readings.prefix_sent_bytes.with(&[prefix]).absolute(sent);
    readings.prefix_events.with(&[prefix]).absolute(events);
}

fn add_prefix_gauges(readings: &Readings, name: &str, report: &prefixes::Report) {
    let labels = [("prefix", &*label(name))];
    readings.prefix_watchers.with(&labels).increment(report.load.watchers as f64);
    readings.prefix_keys.with(&labels).increment(report.load.keys as f64);
    readings.prefix_size.with(&labels).increment(report.load.bytes as f64);
}

struct Candidate<K, const N: usize> {
    key: K,
    /// The load of the last seconds.
    weight: f64,
    counters: [u64; N],
}

/// Chooses the keys that get series of their own. Each has `N` counters. All values are those of the last update.
struct Selection<K, const N: usize> {
    chosen: BTreeMap<K, [u64; N]>,
    rest: [u64; N],
    total: [u64; N],
}

impl<K, const N: usize> Default for Selection<K, N> {
    fn default() -> Self {
        Self { chosen: BTreeMap::new(), rest: [0; N], total: [0; N] }
    }
}

impl<K: Ord, const N: usize> Selection<K, N> {
    /// `total` has the sums over all keys that have ever existed.
    fn update(&mut self, mut candidates: Vec<Candidate<K, N>>, total: [u64; N], places: usize) {
        let before = std::mem::take(&mut self.chosen);
        let rank = |candidate: &Candidate<K, N>| {
            if before.contains_key(&candidate.key) {
                EVICTION_FACTOR * candidate.weight + f64::MIN_POSITIVE
            } else {
                candidate.weight
            }
        };
        candidates.sort_by(|a, b| rank(b).total_cmp(&rank(a)));
        self.chosen = candidates.into_iter().take(places).map(|chosen| (chosen.key, chosen.counters)).collect();

        let minus = |a: &[u64; N], b: &[u64; N]| array::from_fn(|i| a[i].saturating_sub(b[i]));
        let mut increments: [u64; N] = minus(&total, &self.total);
        // While places are free, a newcomer was never a part of the rest.
        let start_of_newcomer = (before.len() < places).then_some(&[0; N]);
        for (key, counters) in &self.chosen {
            if let Some(old) = before.get(key).or(start_of_newcomer) {
                increments = minus(&increments, &minus(counters, old));
            }
        }
        self.rest = array::from_fn(|i| self.rest[i] + increments[i]);
        self.total = total;
    }
}

impl<const N: usize> Selection<String, N> {
    fn series(&self) -> impl Iterator<Item = (&str, [u64; N])> {
        self.chosen.iter().map(|(name, counters)| (name.as_str(), *counters)).chain([(REST, self.rest)])
    }

    fn series_of<'a>(&self, name: &'a str) -> &'a str {
        if self.chosen.contains_key(name) { name } else { REST }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heavier_newcomer_evicts_the_idlest_and_the_rest_only_grows() {
        let mut selection = Selection::<String, 1>::default();
        let mut scrape = |owners: &[(&str, f64, u64)], forgotten: u64| {
            let candidates = owners.iter().map(|&(name, weight, count)| Candidate {
                key: name.to_owned(),
                weight,
                counters: [count],
            });
            selection.update(candidates.collect(), [forgotten + owners.iter().map(|owner| owner.2).sum::<u64>()], 2);
            Vec::from_iter(selection.series().map(|(name, [count])| format!("{name}={count}"))).join(" ")
        };
        assert_eq!(scrape(&[("a", 9.0, 9000), ("b", 9.0, 900)], 0), "a=9000 b=900 (other)=0");
        assert_eq!(scrape(&[("c", 10.0, 10), ("a", 9.0, 9009), ("b", 9.0, 909)], 0), "a=9009 b=909 (other)=10");
        assert_eq!(scrape(&[("c", 10.0, 20), ("a", 1.0, 9010), ("b", 9.0, 918)], 0), "b=918 c=20 (other)=21");
        assert_eq!(scrape(&[("d", 0.0, 5), ("c", 0.0, 30), ("b", 0.0, 918)], 9012), "b=918 c=30 (other)=28");
    }
}
