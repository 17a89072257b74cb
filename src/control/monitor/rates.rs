//! Finds out whether the member is busy, and keeps the counters from which the rates of the last seconds are computed.

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use actd_replica::raft::{CurrentState, Inspection};
use actd_store::apply::View;

use super::counters::EarlierCounters;
use crate::guard::activity::{Activity, Work};

/// The statistics at one moment.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// The name of each actor, and the number of its queued messages.
    pub actors: Vec<(&'static str, u64)>,
    pub paused_actors: BTreeSet<String>,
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
    activity: Activity,
}

impl Load {
    /// Adds a sample, and returns whether the member is busy.
    pub(super) fn add(&mut self, measured: &Sample, raft: &CurrentState, view: &View, now: Instant) -> bool {
        // Changes wait for the backup's next tick, but no request waits for them.
        let has_messages = measured.actors.iter().any(|(name, depth)| *depth > 0 && *name != "backup");
        let has_entries = view.applied_index < if raft.is_leader { raft.last_index } else { raft.commit };
        let work = Work { is_waiting: has_messages || has_entries, done: view.applied_index + measured.calls };
        let is_busy = self.activity.is_busy(work, now);
        self.paused_actors = measured.paused_actors.iter().cloned().collect();
        is_busy || self.inspection.is_none() || measured.is_gate_full
    }

    pub(super) fn add_counters(&mut self, counters: Arc<EarlierCounters>) {
        self.earlier_copies = [self.earlier_copies[1].take(), Some(counters)];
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
