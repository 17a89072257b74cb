//! Finds out whether the member is busy, and keeps the counters from which the rates of the last seconds are computed.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::tuning::ActorState;
use actd_replica::raft::{CurrentState, Inspection};
use actd_store::apply::View;

use super::counters::EarlierCounters;

/// Interval between two samples while the member is busy.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A member is busy if work waits, or if it has this many calls or log entries per second. It then counts as busy for
/// [`BUSY_TIME`].
const BUSY_RATE_MIN: f64 = 100.0;
const BUSY_TIME: Duration = Duration::from_secs(1);

/// The statistics at one moment.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// Name, number of queued messages and state of each actor.
    pub actors: Vec<(&'static str, u64, ActorState)>,
    /// Number of gRPC calls since the process started.
    pub calls: u64,
    /// Whether requests wait at a gate.
    pub is_gate_full: bool,
}

/// The load of the last seconds.
#[derive(Clone, Debug, Default)]
pub struct Load {
    /// The last two copies of the counters, the older one first.
    earlier_copies: [Option<Arc<EarlierCounters>>; 2],
    /// The state of raft at the last sample. `None` if raft did not respond in time.
    pub inspection: Option<Inspection>,
    /// The actors that were paused at the last sample.
    pub(super) paused_actors: Vec<String>,
    /// The time of the last sample, and the sum of calls and applied log entries until then.
    last_activity: Option<(Instant, u64)>,
    /// When the member was last seen to be busy.
    busy_at: Option<Instant>,
}

impl Load {
    /// Adds a sample, and returns whether the member is busy. The next sample is then due after [`SAMPLE_INTERVAL`], and
    /// otherwise after a second.
    pub(super) fn add(&mut self, measured: &Sample, raft: &CurrentState, view: &View, now: Instant) -> bool {
        // Changes wait for the backup's next tick, but no request waits for them.
        let has_messages = measured.actors.iter().any(|(name, depth, _)| *depth > 0 && *name != "backup");
        let has_entries = view.applied_index < if raft.is_leader { raft.last_index } else { raft.commit };
        let is_busy = self.is_busy(has_messages || has_entries, view.applied_index + measured.calls, now);
        let paused = measured.actors.iter().filter(|(.., state)| *state == ActorState::Paused);
        self.paused_actors = paused.map(|(name, ..)| (*name).to_owned()).collect();
        is_busy || self.inspection.is_none() || measured.is_gate_full
    }

    pub(super) fn add_counters(&mut self, counters: Arc<EarlierCounters>) {
        self.earlier_copies = [self.earlier_copies[1].take(), Some(counters)];
    }

    /// `activity` is the sum of all calls and applied entries.
    fn is_busy(&mut self, does_work_wait: bool, activity: u64, now: Instant) -> bool {
        let (last_at, last_activity) = self.last_activity.replace((now, activity)).unwrap_or((now, activity));
        let rate = activity.saturating_sub(last_activity) as f64 / (now - last_at).max(SAMPLE_INTERVAL).as_secs_f64();
        if rate >= BUSY_RATE_MIN || does_work_wait {
            self.busy_at = Some(now);
        }
        self.busy_at.is_some_and(|at| now < at + BUSY_TIME)
    }

    /// Returns the counters of a few seconds ago.
    pub fn earlier_counters(&self) -> Option<&EarlierCounters> {
        self.earlier_copies.iter().find_map(Option::as_deref)
    }

    /// Returns up to which index the log of the member `id` matches the leader's log. Only the leader knows this.
    pub fn matched_index(&self, id: u64) -> Option<u64> {
        self.inspection.as_ref()?.progress.iter().find(|progress| progress.id == id).map(|progress| progress.matched)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_busy_while_work_waits_or_calls_are_frequent() {
        let (mut state, start) = (Load::default(), Instant::now());
        let mut measure =
            |ms, waiting, activity| state.is_busy(waiting > 0, activity, start + Duration::from_millis(ms));
        assert!(!measure(0, 0, 5000) && !measure(1000, 0, 5099));
        assert!(measure(2000, 0, 5199), "100 calls in a second");
        assert!(measure(2900, 0, 5199) && !measure(3000, 0, 5199));
        assert!(measure(4000, 10, 5199), "work waits");
    }
}
