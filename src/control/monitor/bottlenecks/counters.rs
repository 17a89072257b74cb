//! What the member counts for the search for bottlenecks. Times are in seconds, and sums begin at the start of the
//! process.

use actd_client::admin::limits::{Source, Suggestion};
use actd_kit::actor::{threads::CpuWaits, tuning::Setting};
use actd_store::request::stages::{ByClass, ByStage, Class, Stage};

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
    /// Measured only while work is slow.
    pub cpu: Option<CpuWaits>,
}

/// The requests of one class that have ended.
#[derive(Clone, Copy, Debug, Default)]
pub struct Requests {
    pub count: f64,
    pub times: ByStage<f64>,
    /// The requests that each stage has made slow, and their time in that stage.
    pub slow_counts: ByStage<f64>,
    pub slow_times: ByStage<f64>,
    /// The slow requests that have spent 100 ms in one stage.
    pub very_slow: f64,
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
    /// The name in the registry, such as `rpc-0`.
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

/// An owner that causes most of one kind of load.
#[derive(Clone, Debug, Default)]
pub struct Greedy {
    pub name: String,
    pub text: String,
    /// `None` if no budget would help, or its name is not safe in a shell.
    pub budget: Option<Suggestion>,
    /// Whether no other owner sends requests to this member.
    pub is_only_owner: bool,
}

impl Requests {
    pub(crate) fn since(&self, earlier: &Self) -> Self {
        let difference = |new: &ByStage<f64>, old: &ByStage<f64>| std::array::from_fn(|stage| new[stage] - old[stage]);
        Self {
            count: self.count - earlier.count,
            times: difference(&self.times, &earlier.times),
            slow_counts: difference(&self.slow_counts, &earlier.slow_counts),
            slow_times: difference(&self.slow_times, &earlier.slow_times),
            very_slow: self.very_slow - earlier.very_slow,
        }
    }

    pub(crate) fn slow_count(&self) -> f64 {
        self.slow_counts.iter().sum()
    }
}

impl Counters {
    /// Returns the time of a class in the stages that `counts` selects.
    pub(super) fn waits_in(&self, class: Class, counts: impl Fn(Stage) -> bool) -> Waits {
        let Requests { count, times, .. } = self.requests[class as usize];
        let selected = Stage::ALL.into_iter().zip(times).filter(|(stage, _)| counts(*stage));
        Waits { count, time: selected.map(|(_, time)| time).sum(), oldest: 0.0 }
    }
}
