//! The metrics of a member, and distributed tracing.

mod metrics;
mod rpcs;
pub(crate) mod spans;

pub use metrics::{Metrics, Readings};
pub use rpcs::{MethodMetrics, Traffic};
pub use spans::{Span, Tracing};
