//! The types of metrics. Each crate defines its metrics once, in a [`metrics_table`](crate::metrics_table).

mod times;

use std::{marker::PhantomData, sync::Arc};

pub use metrics::{Counter, Gauge, Histogram};
use metrics::{Key, Label, Level, Metadata, Recorder};
pub use metrics_exporter_prometheus::PrometheusRecorder;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
pub use times::{AtomicHistogram, BucketCounts, MetricFamily};

/// Returns the upper bounds of `N` histogram buckets. Each bound is twice the previous one.
pub const fn doubling<const N: usize>(first: f64) -> [f64; N] {
    let mut bounds = [first; N];
    let mut i = 1;
    while i < N {
        bounds[i] = 2.0 * bounds[i - 1];
        i += 1;
    }
    bounds
}

/// Histogram buckets from 10 µs to 10 s. From 0.2 ms to 1 s, a bound is at most 1.67 times the one before, so that a
/// quantile shows the effect of a changed limit. Each bucket is a series in Prometheus, so the other ranges have fewer.
#[rustfmt::skip]
pub const SHORT_TIME_BUCKETS: &[f64] = &[
    0.00001, 0.00003, 0.0001, 0.0002, 0.0003, 0.0005, 0.0007,
    0.001, 0.0015, 0.002, 0.003, 0.005, 0.007,
    0.01, 0.015, 0.02, 0.03, 0.05, 0.07,
    0.1, 0.15, 0.2, 0.3, 0.5, 0.7,
    1.0, 2.0, 3.0, 5.0, 10.0,
];
/// Some of [`SHORT_TIME_BUCKETS`], for metrics with many sets of labels.
pub const COARSE_TIME_BUCKETS: &[f64] = &[0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0];
/// Histogram buckets from 1 ms to 8.192 s.
pub const DISK_TIME_BUCKETS: &[f64] = &doubling::<14>(0.001);
/// Histogram buckets from 0.1 ms to 52.4288 s.
pub const APPLY_TIME_BUCKETS: &[f64] = &doubling::<20>(0.0001);

/// Defines a struct with a field for each metric. Each row has the field, its type, the name, the help text, and the
/// buckets of a histogram.
#[macro_export]
macro_rules! metrics_table {
    ($(#[$doc:meta])* $table:ident { $($field:ident: $type:ty, $name:literal, $help:literal $(, $buckets:expr)?;)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug)]
        pub struct $table {
            $(pub $field: $type,)*
            exporter: std::sync::Arc<$crate::metrics::PrometheusRecorder>,
        }

        impl Default for $table {
            fn default() -> Self {
                use $crate::metrics::{Definition, Metric};
                let definitions = [$(Definition {
                    name: $name,
                    help: $help,
                    buckets: [$($buckets)?].first().copied().unwrap_or_default(),
                },)*];
                let exporter = $crate::metrics::new_exporter(&definitions);
                let [$($field,)*] = &definitions;
                Self { $($field: <$type as Metric>::new($field, &exporter),)* exporter }
            }
        }

        impl $table {
            /// Returns all metrics of this table in Prometheus text format.
            pub fn render(&self) -> String {
                let mut text = self.exporter.handle().render();
                $($crate::metrics::Metric::write(&self.$field, &mut text);)*
                text
            }

            /// Sorts the samples of the exporter's histograms into buckets. Call this every few seconds, because the
            /// exporter keeps all samples in memory until then.
            #[allow(dead_code, reason = "tables that exist only for one scrape need no upkeep")]
            pub fn run_upkeep(&self) {
                self.exporter.handle().run_upkeep();
            }
        }
    };
}

/// Returns an exporter that knows the help texts and buckets of these metrics.
pub fn new_exporter(definitions: &[Definition]) -> Arc<PrometheusRecorder> {
    let mut builder = PrometheusBuilder::new();
    for Definition { name, buckets, .. } in definitions.iter().filter(|definition| !definition.buckets.is_empty()) {
        builder = builder.set_buckets_for_metric(Matcher::Full((*name).to_owned()), buckets).expect("it has buckets");
    }
    let exporter = builder.build_recorder();
    for Definition { name, help, .. } in definitions {
        // The exporter stores help texts by name, so `describe_gauge` also works for metrics of other types.
        exporter.describe_gauge((*name).into(), None, (*help).into());
    }
    Arc::new(exporter)
}

/// The definition of one metric in a table.
pub struct Definition {
    pub name: &'static str,
    pub help: &'static str,
    pub buckets: &'static [f64],
}

/// A type of metric that the tables can contain.
pub trait Metric {
    fn new(definition: &Definition, exporter: &Arc<PrometheusRecorder>) -> Self;

    /// Appends the metric to `/metrics`. Does nothing for types that the exporter writes itself.
    fn write(&self, _: &mut String) {}
}

/// A counter, gauge or histogram of the exporter.
pub trait Handle {
    fn register(exporter: &PrometheusRecorder, key: &Key) -> Self;
}

macro_rules! handles {
    ($($handle:ident: $register:ident,)*) => {
        $(impl Handle for $handle {
            fn register(exporter: &PrometheusRecorder, key: &Key) -> Self {
                exporter.$register(key, &Metadata::new("actd", Level::INFO, None))
            }
        })*
    };
}
handles! { Counter: register_counter, Gauge: register_gauge, Histogram: register_histogram, }

impl<T: Handle> Metric for T {
    fn new(definition: &Definition, exporter: &Arc<PrometheusRecorder>) -> Self {
        T::register(exporter, &Key::from_static_name(definition.name))
    }
}

/// A metric with one handle for each set of labels.
#[derive(Clone, Debug)]
pub struct Labeled<T> {
    exporter: Arc<PrometheusRecorder>,
    name: &'static str,
    handle: PhantomData<T>,
}

impl<T> Metric for Labeled<T> {
    fn new(definition: &Definition, exporter: &Arc<PrometheusRecorder>) -> Self {
        Self { exporter: exporter.clone(), name: definition.name, handle: PhantomData }
    }
}

impl<T: Handle> Labeled<T> {
    /// Returns the handle for these labels. The search in the exporter is slow, so keep the handle if it is used often.
    pub fn with(&self, labels: &[(&'static str, &str)]) -> T {
        let mut labels: Vec<Label> = labels.iter().map(|(name, text)| Label::new(*name, (*text).to_owned())).collect();
        labels.sort_by(|a, b| a.key().cmp(b.key()));
        T::register(&self.exporter, &Key::from_parts(self.name, labels))
    }
}

/// Counts an operation as in progress until this value is dropped.
#[derive(Debug)]
pub struct InProgress(Gauge);

impl InProgress {
    pub fn start(count: &Gauge) -> Self {
        count.increment(1);
        Self(count.clone())
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}
