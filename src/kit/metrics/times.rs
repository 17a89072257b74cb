//! Histograms, summaries and counters of durations, for metrics that the Prometheus exporter does not handle
//! well. The exporter's histograms keep every sample in memory for some seconds, which is too expensive for one sample
//! per request. Its summaries always have quantiles, and its counters cannot count fractions of a second.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    fmt::Write,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::metrics::{Definition, Metric};

/// A histogram of durations. Without buckets, it contains only the count and the sum of the values. Recording
/// a value costs two atomic additions.
#[derive(Debug)]
pub struct AtomicHistogram {
    buckets: &'static [f64],
    /// Number of values in each bucket. The last element is the number of values above all buckets.
    counts: Vec<AtomicU64>,
    /// Sum of all durations in nanoseconds.
    sum: AtomicU64,
}

/// The counts in all buckets of one [`AtomicHistogram`] at one moment.
#[derive(Clone, Debug, Default)]
pub struct BucketCounts(Vec<u64>);

impl AtomicHistogram {
    /// Creates a histogram of durations. The upper bounds of the buckets are in seconds.
    pub fn new(buckets: &'static [f64]) -> Self {
        let counts = (0..=buckets.len()).map(|_| AtomicU64::new(0)).collect();
        Self { buckets, counts, sum: 0.into() }
    }

    pub fn record(&self, time: Duration) {
        self.add_to_bucket(1, time.as_secs_f64());
        self.sum.fetch_add(time.as_nanos() as u64, Relaxed);
    }

    /// Adds all values of `other`, which must have at least the bounds of this histogram.
    pub fn add_all(&self, other: &Self) {
        for (count, bound) in other.counts.iter().zip(other.buckets.iter().chain(&[f64::INFINITY])) {
            self.add_to_bucket(count.load(Relaxed), *bound);
        }
        self.sum.fetch_add(other.sum.load(Relaxed), Relaxed);
    }

    /// Records `count` durations with the total `sum`. All of them go into the bucket of their average. If `/metrics`
    /// shows the values as a counter, `count` can be 0, because only the sum is shown.
    pub fn add(&self, count: u64, sum: Duration) {
        self.add_to_bucket(count, sum.as_secs_f64() / count.max(1) as f64);
        self.sum.fetch_add(sum.as_nanos() as u64, Relaxed);
    }

    /// Adds a number of values for each bucket, and their total `sum`.
    pub fn add_counts(&self, counts: &[u64], sum: Duration) {
        self.counts.iter().zip(counts).for_each(|(total, count)| _ = total.fetch_add(*count, Relaxed));
        self.sum.fetch_add(sum.as_nanos() as u64, Relaxed);
    }

    /// Returns the number of values in one bucket. The last one has the values above all bounds.
    pub fn count_in(&self, bucket: usize) -> u64 {
        self.counts[bucket].load(Relaxed)
    }

    fn add_to_bucket(&self, count: u64, value: f64) {
        self.counts[self.buckets.partition_point(|bound| *bound < value)].fetch_add(count, Relaxed);
    }

    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum.load(Relaxed))
    }

    pub fn counts(&self) -> BucketCounts {
        BucketCounts(self.counts.iter().map(|count| count.load(Relaxed)).collect())
    }

    /// Estimates a quantile of the values in `counts`, for example 0.99: returns the upper bound of the bucket that
    /// contains it. `None` if there are no values. If the quantile is above all buckets, returns the last bound.
    pub fn quantile(&self, quantile: f64, counts: &BucketCounts) -> Option<f64> {
        let rank = (quantile * counts.total() as f64).ceil().max(1.0) as u64;
        let mut seen = 0;
        let bucket = counts.0.iter().position(|count| {
            seen += count;
            seen >= rank
        })?;
        self.buckets.get(bucket).or(self.buckets.last()).copied()
    }
}

impl BucketCounts {
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Returns the counts of the values that were recorded after `earlier`.
    pub fn since(&self, earlier: &BucketCounts) -> BucketCounts {
        let before = earlier.0.iter().copied().chain(std::iter::repeat(0));
        BucketCounts(self.0.iter().zip(before).map(|(now, before)| now.saturating_sub(before)).collect())
    }

    pub fn add(&mut self, other: &BucketCounts) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        self.0.iter_mut().zip(&other.0).for_each(|(sum, count)| *sum += count);
    }
}

/// A metric with one [`AtomicHistogram`] for each set of labels.
///
/// With buckets, its type in Prometheus is histogram. Without buckets it is counter if the name ends in `_total`,
/// otherwise summary.
#[derive(Clone, Debug)]
pub struct MetricFamily {
    name: &'static str,
    help: &'static str,
    buckets: &'static [f64],
    /// The keys are the labels in Prometheus format.
    histograms: Arc<Mutex<BTreeMap<String, Arc<AtomicHistogram>>>>,
}

impl MetricFamily {
    /// Returns the histogram with these labels, and creates it if necessary.
    pub fn with(&self, labels: &[(&str, &str)]) -> Arc<AtomicHistogram> {
        self.with_buckets(labels, self.buckets)
    }

    /// Like [`Self::with`], but a new histogram gets these buckets. Without any, it has only three series.
    pub fn with_buckets(&self, labels: &[(&str, &str)], buckets: &'static [f64]) -> Arc<AtomicHistogram> {
        let mut labels: Vec<String> =
            labels.iter().map(|(name, text)| format!("{name}=\"{}\"", escape(text))).collect();
        labels.sort_unstable();
        let mut histograms = self.histograms.lock().unwrap_or_else(PoisonError::into_inner);
        histograms.entry(labels.join(",")).or_insert_with(|| Arc::new(AtomicHistogram::new(buckets))).clone()
    }
}

/// Escapes the value of a label. Some values come from clients, for example their names.
fn escape(text: &str) -> Cow<'_, str> {
    if text.contains(['\\', '"', '\n']) {
        text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n").into()
    } else {
        text.into()
    }
}

impl Metric for MetricFamily {
    fn new(definition: &Definition, _: &Arc<super::PrometheusRecorder>) -> Self {
        Self { name: definition.name, help: definition.help, buckets: definition.buckets, histograms: Arc::default() }
    }

    fn write(&self, text: &mut String) {
        let histograms = self.histograms.lock().unwrap_or_else(PoisonError::into_inner);
        if histograms.is_empty() {
            return;
        }
        let Self { name, help, .. } = self;
        let kind = if !self.buckets.is_empty() {
            "histogram"
        } else if name.ends_with("_total") {
            "counter"
        } else {
            "summary"
        };
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (labels, histogram) in &*histograms {
            let mut line = |suffix: &str, bound: &str, value: f64| {
                let labels: Vec<&str> = [labels.as_str(), bound].into_iter().filter(|l| !l.is_empty()).collect();
                let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
                let _ = writeln!(text, "{name}{suffix}{labels} {value}");
            };
            let sum = histogram.sum.load(Relaxed) as f64 / 1e9;
            if kind == "counter" {
                line("", "", sum);
                continue;
            }
            let mut count = 0;
            for (i, n) in histogram.counts.iter().enumerate() {
                count += n.load(Relaxed);
                if kind == "histogram" {
                    let bound = histogram.buckets.get(i).map_or("+Inf".to_owned(), f64::to_string);
                    line("_bucket", &format!("le=\"{bound}\""), count as f64);
                }
            }
            line("_sum", "", sum);
            line("_count", "", count as f64);
        }
        text.push('\n');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_type_of_metric_is_written_in_prometheus_format() {
        let family = |name, buckets| MetricFamily { name, help: "Help.", buckets, histograms: Arc::default() };
        let (histogram, summary, counter) =
            (family("h_seconds", &[0.1, 1.0]), family("s_seconds", &[]), family("c_seconds_total", &[]));
        let times = histogram.with(&[("to", "x"), ("from", "y")]);
        for millis in [100, 101, 2000] {
            times.record(Duration::from_millis(millis));
        }
        summary.with(&[("to", "x")]).add(3, Duration::from_millis(1500));
        counter.with(&[]).add(0, Duration::from_millis(250));
        let mut text = String::new();
        for family in [&histogram, &summary, &counter, &family("empty", &[])] {
            family.write(&mut text);
        }
        let expected = r#"# HELP h_seconds Help.
# TYPE h_seconds histogram
h_seconds_bucket{from="y",to="x",le="0.1"} 1
h_seconds_bucket{from="y",to="x",le="1"} 2
h_seconds_bucket{from="y",to="x",le="+Inf"} 3
h_seconds_sum{from="y",to="x"} 2.201
h_seconds_count{from="y",to="x"} 3

# HELP s_seconds Help.
# TYPE s_seconds summary
s_seconds_sum{to="x"} 1.5
s_seconds_count{to="x"} 3

# HELP c_seconds_total Help.
# TYPE c_seconds_total counter
c_seconds_total 0.25

"#;
        assert_eq!(text, expected);
    }

    #[test]
    fn quantiles_are_the_bounds_of_buckets() {
        let times = AtomicHistogram::new(&[0.001, 0.01, 0.1]);
        let before = times.counts();
        assert_eq!(times.quantile(0.5, &before), None);
        times.add(98, Duration::from_millis(98 * 5));
        times.record(Duration::from_millis(50));
        times.record(Duration::from_secs(7));
        let recent = times.counts().since(&before);
        let quantiles = [0.0, 0.5, 0.98, 0.99, 1.0].map(|quantile| times.quantile(quantile, &recent).unwrap());
        assert_eq!(quantiles, [0.01, 0.01, 0.01, 0.1, 0.1]);
        assert_eq!(times.counts().since(&times.counts()).total(), 0);
    }
}
