//! What the member counts for the diagnosis. Times are in seconds, and sums begin at the start of the process.

use std::ops::AddAssign;

use actd_client::admin::limits::Source;
use actd_kit::actor::{threads::ThreadReading, tuning::Setting};
use actd_store::request::stages::{ByClass, ByStage, Class, Stage};

use super::{Breakdown, Path};

#[derive(Clone, Debug, Default)]
pub struct Counters {
    pub requests: ByClass<Requests>,
    /// The time in which the process did not run.
    pub frozen: f64,
    /// The syncs of the log that took more than 25 ms, and their time beyond that.
    pub slow_syncs: Waits,
    pub actors: Vec<ActorTimes>,
    pub gates: Vec<GateTimes>,
    pub limits: Vec<LimitState>,
    pub peers: Vec<PeerLag>,
    /// The time for which the applier has waited because the store had no room.
    pub store_wait: f64,
    /// The waits of calls before the member begins them.
    pub calls: Waits,
    pub disk_reads: Waits,
    pub budgets: Waits,
    pub expired_leases: f64,
    pub breakdown: Breakdown,
    /// Read only if anything was slow in the last minute.
    pub kernel: Option<Kernel>,
}

#[derive(Clone, Debug, Default)]
pub struct Kernel {
    /// See [`actd_kit::actor::threads::throttled_periods`].
    pub throttled: f64,
    pub threads: Vec<ThreadReading>,
}

/// The requests of one class that have ended.
#[derive(Clone, Copy, Debug, Default)]
pub struct Requests {
    pub count: f64,
    pub times: ByStage<f64>,
    /// The requests that each stage has made slow, and their time in that stage.
    pub slow_counts: ByStage<f64>,
    pub slow_times: ByStage<f64>,
    /// Those of them that have spent 100 ms there.
    pub very_slow_counts: ByStage<f64>,
}

/// The waits that have ended, and the age of the oldest one that has not.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waits {
    pub count: f64,
    pub time: f64,
    pub oldest: f64,
}

#[derive(Clone, Debug, Default)]
pub struct ActorTimes {
    /// The name in the registry, such as `rpc-0`. If the actor has a thread of its own, it is the name of that thread.
    pub name: &'static str,
    pub work: f64,
    /// Includes the work of an actor on the same thread.
    pub thread_work: f64,
    /// Several measurements of the wait for this actor. The longest one counts.
    pub waits: Vec<Waits>,
    /// Whether messages wait while the actor is paused.
    pub is_held_by_pause: bool,
}

#[derive(Clone, Debug, Default)]
pub struct GateTimes {
    pub name: &'static str,
    /// The time in which any caller has waited.
    pub busy: f64,
    /// The time in which a caller had waited long, and the sum of all waits. Both grow only when a wait ends.
    pub long_waits: f64,
    pub ended_waits: f64,
}

#[derive(Clone, Debug)]
pub struct LimitState {
    /// With the public name of its actor.
    pub setting: Setting,
    pub value: u64,
    pub default: u64,
    /// The time in which any work has waited for it.
    pub waited: f64,
    /// If somebody has changed it: the name for which they did, such as `peer` for `peer-m1`, and where.
    pub change: Option<(String, Source)>,
}

#[derive(Clone, Debug, Default)]
pub struct PeerLag {
    pub member_id: u64,
    /// The public name of the actor.
    pub name: String,
    /// The age of the oldest entry that the member has not acknowledged. Only the leader knows it, and only while the
    /// member answers.
    pub lag: Option<f64>,
}

impl Requests {
    /// Applies `operation` to each pair of counters.
    pub(super) fn combine(&self, other: &Self, operation: fn(f64, f64) -> f64) -> Self {
        let by_stage = |a: &ByStage<f64>, b: &ByStage<f64>| std::array::from_fn(|stage| operation(a[stage], b[stage]));
        Self {
            count: operation(self.count, other.count),
            times: by_stage(&self.times, &other.times),
            slow_counts: by_stage(&self.slow_counts, &other.slow_counts),
            slow_times: by_stage(&self.slow_times, &other.slow_times),
            very_slow_counts: by_stage(&self.very_slow_counts, &other.very_slow_counts),
        }
    }

    /// `class` is that of these requests.
    pub(super) fn slow_on(&self, class: Class, path: Path) -> f64 {
        sum_where(&self.slow_counts, |stage| Path::of(class, stage) == path)
    }

    pub(super) fn very_slow_on(&self, class: Class, path: Path) -> f64 {
        sum_where(&self.very_slow_counts, |stage| Path::of(class, stage) == path)
    }

    pub(super) fn forget_slow_ones(&mut self, stage: Stage) {
        for counts in [&mut self.slow_counts, &mut self.slow_times, &mut self.very_slow_counts] {
            counts[stage as usize] = 0.0;
        }
    }

    /// Returns the time in the stages that `counts` selects.
    pub(super) fn waits_in(&self, counts: impl Fn(Stage) -> bool) -> Waits {
        Waits { count: self.count, time: sum_where(&self.times, counts), oldest: 0.0 }
    }
}

fn sum_where(values: &ByStage<f64>, counts: impl Fn(Stage) -> bool) -> f64 {
    Stage::ALL.into_iter().zip(values).filter(|(stage, _)| counts(*stage)).map(|(_, value)| value).sum()
}

impl Waits {
    pub(super) fn since(self, earlier: Self) -> Self {
        Self { count: self.count - earlier.count, time: self.time - earlier.time, oldest: self.oldest }
    }

    pub(super) fn average(self) -> f64 {
        self.time / self.count.max(1.0)
    }
}

impl AddAssign for Waits {
    fn add_assign(&mut self, other: Self) {
        self.count += other.count;
        self.time += other.time;
        self.oldest = self.oldest.max(other.oldest);
    }
}
