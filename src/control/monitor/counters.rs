//! Copies of the member's counters, from which rates and quantiles of the last seconds are computed.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::{
    actor::{Registry, Stats, knobs::Reading},
    metrics::BucketCounts,
};

/// A copy of all counters at one moment. Rates are computed from the difference between this copy and the current
/// values.
#[derive(Clone, Debug)]
pub struct EarlierCounters {
    pub copied_at: Instant,
    pub actors: BTreeMap<&'static str, Work>,
    pub knobs: Vec<Reading>,
    /// The total busy time of each thread.
    pub threads: BTreeMap<Arc<str>, Duration>,
    /// The waits at each gate, by duration.
    pub gate_waits: BTreeMap<&'static str, BucketCounts>,
    /// The waits of calls before their start, by duration.
    pub call_waits: BucketCounts,
    pub calls: u64,
    pub failed_calls: u64,
    /// The numbers of reads and of writes, by duration.
    pub read_times: BucketCounts,
    pub write_times: BucketCounts,
    /// The number of log syncs, by duration.
    pub log_syncs: BucketCounts,
    /// Index of the newest applied log entry.
    pub applied_index: u64,
}

/// The work that an actor has done since the process started.
#[derive(Clone, Debug, Default)]
pub struct Work {
    pub messages: u64,
    pub busy_time: Duration,
    /// Waiting times of all types of messages together.
    pub wait_times: BucketCounts,
    pub service_times: BucketCounts,
}

impl Work {
    pub fn of(actor: &Stats, registry: &Registry, now: Instant) -> Self {
        let busy_time = registry.busy_time(actor, now);
        let actor = actor.snapshot(now);
        let mut work = Self { messages: actor.messages, busy_time, ..Self::default() };
        for kind in &actor.kinds {
            work.wait_times.add(&kind.wait_times.counts());
            work.service_times.add(&kind.service_times.counts());
        }
        work
    }
}
