//! What the member counts for the search for bottlenecks. Times are in seconds, and sums begin at the start of the process.

use actd_client::admin::limits::{Source, Suggestion};
use actd_kit::actor::{threads::CpuWaits, tuning::Setting};
use actd_store::request::stages::{STAGE_NAMES, Stage};

#[derive(Clone, Debug, Default)]
pub struct Counters {
    pub writes: Requests,
    pub reads: Requests,
    /// Only the logins that have waited for the check of their password, and only the time of this wait.
    pub logins: Requests,
    /// Only the lists that have waited at their gates. The search for slow requests derives the time from `waiting_lists`: a gate
    /// knows it only after the wait, and on a busy machine hardly any wait ends.
    pub lists: Requests,
    pub waiting_lists: f64,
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

#[derive(Clone, Copy, Debug, Default)]
pub struct Requests {
    pub count: f64,
    pub time: f64,
    /// Of a read, only the wait for a read round has stages.
    pub stages: [f64; STAGE_NAMES.len()],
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
    /// The age of the oldest entry that the member has not acknowledged. Only the leader knows it, and only while the member answers.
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

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RequestKind {
    Writes,
    Reads,
    Logins,
    Lists,
}

impl RequestKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Writes => "writes",
            Self::Reads => "reads",
            Self::Logins => "logins",
            Self::Lists => "lists",
        }
    }
}

impl Requests {
    pub(super) fn waits_in(&self, stage: Stage) -> Waits {
        Waits { count: self.count, time: self.stages[stage as usize], oldest: 0.0 }
    }
}

impl Counters {
    fn requests(&self, kind: RequestKind) -> &Requests {
        match kind {
            RequestKind::Writes => &self.writes,
            RequestKind::Reads => &self.reads,
            RequestKind::Logins => &self.logins,
            RequestKind::Lists => &self.lists,
        }
    }

    /// Returns the average times of some requests since `earlier`, without their waits for budgets.
    pub(crate) fn average_since(&self, earlier: &Self, kind: RequestKind) -> Requests {
        let (new, old) = (self.requests(kind), earlier.requests(kind));
        let count = (new.count - old.count).max(1.0);
        let mut average = Requests {
            count,
            time: (new.time - old.time) / count,
            stages: std::array::from_fn(|stage| (new.stages[stage] - old.stages[stage]) / count),
        };
        // It is unknown which requests have waited, but they did so before or at the gate. A wait counts when it begins, and its
        // request when it ends, so there is a margin.
        let after_gate: f64 = average.stages[Stage::Raft as usize..].iter().sum();
        let before_raft = (average.time - after_gate).max(0.0);
        let for_budgets = before_raft.min(4.0 * (self.budgets.time - earlier.budgets.time) / count);
        let at_gate = &mut average.stages[Stage::Gate as usize];
        *at_gate = (*at_gate - for_budgets).max(0.0);
        average.time -= for_budgets;
        average
    }
}
