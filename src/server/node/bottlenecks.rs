//! Reads the counters from which the monitor finds [bottlenecks](actd_control::monitor::bottlenecks).

use std::time::{Duration, Instant};

use actd_control::monitor::bottlenecks::{ActorTimes, Counters, GateTimes, LimitState, PeerLag, Waits};
use actd_kit::{
    actor::{
        Gate, Stats, freezes,
        knobs::Reading,
        placement::{kind_of, rpc_thread_of},
        threads::CpuWaits,
        tuning::{ActorState, Setting},
    },
    metrics::AtomicHistogram,
    sim,
};
use actd_store::cluster::ids::hex;

use super::Node;

/// The actors whose threads can be saturated, and the WAL writer.
const MEASURED_ACTORS: [&str; 5] = ["wal", "apply", "raft", "rpc", "watch_hub"];

fn waits(times: &AtomicHistogram, oldest: Duration) -> Waits {
    Waits { count: times.counts().total() as f64, time: times.sum().as_secs_f64(), oldest: oldest.as_secs_f64() }
}

impl Node {
    pub(crate) fn bottleneck_counters(&self, now: Instant) -> Counters {
        let (metrics, actors) = (self.local.metrics(), self.registry.actors());
        let gate_times = |gate: &Gate| GateTimes {
            name: gate.name(),
            busy: gate.busy_time(now).as_secs_f64(),
            long_waits: gate.long_wait_time(now).as_secs_f64(),
            ended_waits: gate.total_wait_time().as_secs_f64(),
        };
        let reader = &self.local.limits().reader;
        let measured = actors.iter().filter(|actor| MEASURED_ACTORS.contains(&kind_of(actor.name)));
        Counters {
            requests: metrics.stages.totals(),
            frozen: freezes::total(now).as_secs_f64(),
            slow_syncs: waits(&metrics.wal_sync_excess.with(&[]), Duration::ZERO),
            actors: measured.map(|actor| self.actor_times(actor, now)).collect(),
            gates: self.registry.gates().iter().map(gate_times).collect(),
            limits: self.limit_states(now),
            peers: self.peer_lags(),
            store_wait: metrics.store.store_blocked.with(&[]).sum().as_secs_f64(),
            calls: waits(&metrics.call_waits, Duration::ZERO),
            disk_reads: waits(&reader.disk_times, reader.oldest_disk_read(now)),
            budgets: waits(&metrics.budget_wait.with(&[]), Duration::ZERO),
            expired_leases: metrics.lease_expiry_delays.with(&[]).counts().total() as f64,
            cpu: (self.health().is_slow && sim::machine().is_none()).then(CpuWaits::read),
        }
    }

    fn actor_times(&self, actor: &Stats, now: Instant) -> ActorTimes {
        let (kind, snapshot) = (kind_of(actor.name), actor.snapshot(now));
        let thread_name = rpc_thread_of(actor.name).unwrap_or_else(|| kind.to_owned());
        let thread = self.registry.threads().into_iter().find(|thread| *thread.name == *thread_name);
        let in_turns = actor.time_in_turns(now);
        let of_thread = thread.as_ref().map_or(in_turns, |thread| self.registry.thread_busy_time(thread, now));
        let (work, thread_work) = match kind {
            "rpc" => (self.registry.busy_time(actor, now), of_thread),
            "watch_hub" => (in_turns, of_thread),
            // The connections to the other members are a part of raft's work.
            "raft" => (of_thread, of_thread),
            _ => (in_turns, in_turns),
        };
        let oldest = Duration::from_secs_f64(snapshot.oldest_age_seconds).max(snapshot.current_turn_time);
        let mut all_waits = Vec::from_iter(snapshot.kinds.iter().map(|kind| waits(&kind.wait_times, oldest)));
        if kind == "watch_hub" {
            let lags = self.watches.slowest(false).into_iter().map(|(watcher, _)| watcher.since.elapsed());
            all_waits.push(Waits { oldest: lags.max().unwrap_or_default().as_secs_f64(), ..Waits::default() });
        }
        ActorTimes {
            name: actor.name,
            work: work.as_secs_f64(),
            thread_work: thread_work.as_secs_f64(),
            waits: all_waits,
            is_held_by_pause: snapshot.state == ActorState::Paused && snapshot.depth > 0,
        }
    }

    fn limit_states(&self, now: Instant) -> Vec<LimitState> {
        let rows = self.local.accounts().budgets.limits().at(now).rows();
        let state = |Reading { setting, value, waited, .. }| {
            let row_of = |setting: &Setting| {
                rows.iter().find(|row| row.is_in_force && row.value.is_some() && row.setting == *setting)
            };
            let default = self.registry.default_of(&setting).unwrap_or(value);
            let public = Setting { name: self.public_name(&setting.name), ..setting.clone() };
            let row = row_of(&public).or_else(|| row_of(&setting)).or_else(|| row_of(&setting.for_all_of_kind()));
            let change = row.filter(|_| value != default).map(|row| (row.setting.name.clone(), row.source));
            LimitState { setting: public, value, default, waited: waited.as_secs_f64(), change }
        };
        self.registry.knobs().into_iter().map(state).collect()
    }

    fn peer_lags(&self) -> Vec<PeerLag> {
        let backlogs = self.local.raft_status().backlogs.load();
        let lags = backlogs.iter().map(|(id, backlog)| PeerLag {
            member_id: *id,
            name: self.public_name(&format!("peer-{}", hex(*id))),
            lag: backlog.takes_entries.then_some(backlog.lag.as_secs_f64()),
        });
        lags.collect()
    }
}
