//! Logs, metrics, the history of the load, CPU profiles and distributed tracing. `metrics` defines all metrics. Other modules update them.

pub mod history;
pub mod logs;
mod metrics;
mod notice;
pub mod problems;
pub mod profile;
pub mod refusals;
pub mod requests;
mod rpcs;
pub mod spans;
pub mod stages;
mod times;

pub use metrics::{InProgress, Labeled, Metrics, Readings, SHORT_TIME_BUCKETS};
pub use notice::{Level, Notice};
pub use rpcs::{MethodMetrics, Traffic};
pub use spans::{Span, Tracing};
pub use times::{AtomicHistogram, BucketCounts, MetricFamily};
