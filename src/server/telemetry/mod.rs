//! The metrics of a member, and distributed tracing.

mod metrics;
mod rpcs;
pub(crate) mod spans;
pub(crate) mod stages;

pub use metrics::{Metrics, Readings};
pub(crate) use rpcs::code_label;
pub use rpcs::{MethodMetrics, Traffic};
pub use spans::{Span, Tracing};
