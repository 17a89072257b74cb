//! Tests what operators see: metrics, logs, traces, problems, incidents and the web page.

#[cfg(feature = "all-tests")]
mod bottlenecks;
mod du;
pub(crate) mod exam;
mod incidents;
mod logs;
pub(crate) mod metrics_table;
mod problems;
mod prometheus;
mod slow_log;
mod tracing;
mod web_page;
