//! Reads metrics in the text format of Prometheus.

use std::collections::{BTreeMap, HashMap};

/// The value of each series. A key is the name of a metric, followed by its labels.
#[derive(Default)]
pub struct Metrics(HashMap<String, f64>);

/// Summary of a histogram of durations.
#[derive(Clone, Copy)]
pub struct Latency {
    pub count: f64,
    pub mean_millis: f64,
    pub p99_millis: f64,
}

impl Metrics {
    pub fn parse(text: &str) -> Self {
        let samples = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            Some((series.to_owned(), value.parse().ok()?))
        });
        Self(samples.collect())
    }

    /// Returns by how much each value has grown since `before`.
    pub fn since(mut self, before: &Self) -> Self {
        for (series, value) in &mut self.0 {
            *value -= before.0.get(series).unwrap_or(&0.0);
        }
        self
    }

    /// Removes the series for which `keep` returns false.
    pub fn filter(mut self, keep: impl Fn(&str) -> bool) -> Self {
        self.0.retain(|series, _| keep(series));
        self
    }

    /// Returns the sum of the metric `name` for each value of the label `by`. Omits sums that are zero.
    pub fn sums(&self, name: &str, by: &str) -> BTreeMap<String, f64> {
        let mut sums = BTreeMap::new();
        for (series, value) in self.series(name).filter(|(_, value)| *value != 0.0) {
            *sums.entry(label(series, by).to_owned()).or_default() += value;
        }
        sums
    }

    /// Summarizes the histogram `name` for each value of the label `by`.
    pub fn latencies(&self, name: &str, by: &str) -> BTreeMap<String, Latency> {
        let seconds = self.sums(&format!("{name}_sum"), by);
        let summarize = |(group, count): (String, f64)| {
            let mean_millis = seconds.get(&group).unwrap_or(&0.0) * 1e3 / count;
            let p99_millis = value_at_rank(&self.buckets(name, by, &group), 0.99 * count) * 1e3;
            (group, Latency { count, mean_millis, p99_millis })
        };
        self.sums(&format!("{name}_count"), by).into_iter().map(summarize).collect()
    }

    /// Returns the upper bounds and cumulative counts of the series whose label `by` is `group`, in ascending order.
    fn buckets(&self, name: &str, by: &str, group: &str) -> Vec<(f64, f64)> {
        let mut counts: HashMap<&str, f64> = HashMap::new();
        for (series, count) in self.series(&format!("{name}_bucket")).filter(|(series, _)| label(series, by) == group) {
            *counts.entry(label(series, "le")).or_default() += count;
        }
        let parse = |(bound, count): (&str, f64)| (bound.parse().expect("the bound is a number"), count);
        let mut buckets: Vec<(f64, f64)> = counts.into_iter().map(parse).collect();
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        buckets
    }

    fn series<'a>(&'a self, name: &str) -> impl Iterator<Item = (&'a str, f64)> {
        let all = self.0.iter().map(|(series, value)| (series.as_str(), *value));
        all.filter(move |(series, _)| series.split('{').next() == Some(name))
    }
}

/// Returns the value of a label, or an empty text if the series does not have this label.
pub fn label<'a>(series: &'a str, name: &str) -> &'a str {
    let value = |label: &'a str| label.strip_prefix(name)?.strip_prefix("=\"")?.split('"').next();
    series.split(['{', ',']).find_map(value).unwrap_or_default()
}

/// Estimates the sample at position `rank`. Assumes that the samples of a bucket are evenly distributed.
fn value_at_rank(buckets: &[(f64, f64)], rank: f64) -> f64 {
    let (mut lower, mut count_below) = (0.0, 0.0);
    for &(upper, count) in buckets.iter().filter(|(upper, _)| upper.is_finite()) {
        if count >= rank {
            return lower + (upper - lower) * (rank - count_below) / (count - count_below);
        }
        (lower, count_below) = (upper, count);
    }
    lower
}
