//! Large requests, large responses and much data: what they need of the memory, and whom they delay.

mod busy_lists;
mod cold_reads;
mod large_events;
mod large_revisions;
mod long_lists;
#[cfg(feature = "all-tests")]
mod memory_limit;
#[cfg(feature = "all-tests")]
mod memory_warning;
mod stalled_lists;
