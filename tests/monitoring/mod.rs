//! Tests what operators see: metrics, logs, traces, problems, incidents and the web page.

mod bottlenecks;
mod du;
mod exam;
mod incidents;
mod logs;
pub(crate) mod metrics_table;
mod problems;
mod prometheus;
mod tracing;
mod web_page;
