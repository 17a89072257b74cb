//! Reads the counters for the monitor's [diagnosis](actd_control::monitor::diagnosis).

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use actd_control::{
    accounts::owners,
    monitor::diagnosis::{
        ActorTimes, Amounts, Breakdown, Counters, GateTimes, Kernel, LimitState, Measure, PeerLag, Waits, Work,
        is_measured_thread,
    },
};
use actd_kit::{
    actor::{
        Gate, Stats, freezes,
        knobs::Reading,
        placement::{kind_of, rpc_thread_of},
        stopwatch::LONG_WAIT,
        threads,
        tuning::{ActorState, Setting},
    },
    metrics::AtomicHistogram,
    sim,
};
use actd_store::{apply::Task, cluster::ids::hex};

use super::Node;

/// The actors whose threads can be saturated or blocked.
const MEASURED_ACTORS: [&str; 7] = ["wal", "apply", "raft", "rpc", "watch_hub", "reader", "store_writer"];

const APPLIER_TASKS: [(Work, Task); 6] = [
    (Work::Puts, Task::Put),
    (Work::Transactions, Task::Txn),
    (Work::Deletions, Task::Deletion),
    (Work::Revocations, Task::Revocation),
    (Work::Compaction, Task::Compaction),
    (Work::Snapshots, Task::Snapshot),
];

fn waits(times: &AtomicHistogram, oldest: Duration) -> Waits {
    Waits { count: times.counts().total() as f64, time: times.sum().as_secs_f64(), oldest: oldest.as_secs_f64() }
}

impl Node {
    /// `all_owners` includes those that are forgotten.
    pub(crate) fn diagnosis_counters(
        &self,
        owners: &[owners::Report],
        all_owners: &owners::Totals,
        now: Instant,
    ) -> Counters {
        let (metrics, actors) = (self.local.metrics(), self.registry.actors());
        let gate_times = |gate: &Gate| GateTimes {
            name: gate.name(),
            busy: gate.busy_time(now).as_secs_f64(),
            long_waits: gate.long_wait_time(now).as_secs_f64(),
            ended_waits: gate.total_wait_time().as_secs_f64(),
        };
        let reader = &self.local.limits().reader;
        let measured = actors.iter().filter(|actor| MEASURED_ACTORS.contains(&kind_of(actor.name)));
        let actors = Vec::from_iter(measured.map(|actor| self.actor_times(actor, now)));
        // A WAL write that has only just begun to hang must be told from one that lacks a core.
        let needs_kernel = self.health().needs_kernel_counters || self.turn_time("wal", now) > LONG_WAIT;
        let read_kernel =
            || Kernel { throttled: threads::throttled_periods(), threads: threads::read_threads(is_measured_thread) };
        Counters {
            breakdown: self.breakdown(owners, all_owners, &actors),
            requests: metrics.stages.totals(),
            frozen: freezes::total(now).as_secs_f64(),
            slow_syncs: waits(&metrics.wal_sync_excess.with(&[]), Duration::ZERO),
            actors,
            gates: self.registry.gates().iter().map(gate_times).collect(),
            limits: self.limit_states(now),
            peers: self.peer_lags(),
            store_wait: metrics.store.store_blocked.with(&[]).sum().as_secs_f64(),
            calls: waits(&metrics.call_waits, Duration::ZERO),
            disk_reads: waits(&reader.disk_times, reader.oldest_disk_read(now)),
            budgets: waits(&metrics.budget_wait.with(&[]), Duration::ZERO),
            expired_leases: metrics.lease_expiry_delays.with(&[]).counts().total() as f64,
            kernel: (needs_kernel && sim::machine().is_none()).then(read_kernel),
        }
    }

    fn breakdown(&self, owners: &[owners::Report], all_owners: &owners::Totals, actors: &[ActorTimes]) -> Breakdown {
        let costs = &self.local.view().costs;
        let time_of = |kind| actors.iter().filter(|it| kind_of(it.name) == kind).map(|it| it.work).sum::<f64>();
        let is_of_snapshots =
            |Reading { setting, .. }: &Reading| setting.name == "snapshotter" && setting.key == "bytes_per_second";
        let snapshot_bytes = self.registry.knobs().into_iter().find(is_of_snapshots).map_or(0.0, |knob| knob.used);
        let (entry_bytes, of_clients) = (costs.entry_bytes() as f64, all_owners.amounts());

        let mut kinds = BTreeMap::from(
            APPLIER_TASKS
                .map(|(work, task)| (work, Amounts::of(&[(Measure::ApplyTime, costs.time(task).as_secs_f64())]))),
        );
        for (work, measure, amount) in [
            (Work::Entries, Measure::Traffic, entry_bytes),
            (Work::Snapshots, Measure::Traffic, snapshot_bytes),
            // Downloads of snapshots are among the responses to clients.
            (Work::Responses, Measure::Traffic, all_owners.sent_bytes - snapshot_bytes),
            (Work::Events, Measure::ServeTime, time_of("watch_hub")),
        ] {
            let amounts = kinds.entry(work).or_default();
            *amounts = amounts.plus(&Amounts::of(&[(measure, amount)]));
        }
        let total = Amounts::from_fn(|measure| match measure {
            // An entry in progress counts, so that nobody else seems to cause all the work meanwhile.
            Measure::ApplyTime => time_of("apply") - costs.time(Task::Commit).as_secs_f64(),
            Measure::ServeTime => of_clients[measure] + time_of("watch_hub"),
            Measure::WrittenBytes => entry_bytes,
            Measure::Traffic => entry_bytes + all_owners.sent_bytes,
            _ => of_clients[measure],
        });
        let clients = owners.iter().map(|owner| (owner.name.clone(), owner.totals.amounts())).collect();
        Breakdown { total, kinds, clients, prefixes: self.local.accounts().prefixes.amounts() }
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
            "reader" => (in_turns, self.local.limits().reader.total_read_time(now)),
            "store_writer" => (in_turns, actor.busy_time(now)),
            _ => (in_turns, in_turns),
        };
        let oldest = Duration::from_secs_f64(snapshot.oldest_age_seconds).max(snapshot.current_turn_time);
        let mut all_waits = Vec::from_iter(snapshot.kinds.iter().map(|kind| waits(&kind.wait_times, oldest)));
        if kind == "watch_hub" {
            let lags = self.watches.slowest(false).into_iter().map(|(watcher, _)| watcher.since.elapsed());
            all_waits.push(Waits { oldest: lags.max().unwrap_or_default().as_secs_f64(), ..Waits::default() });
        }
        ActorTimes {
            name: if kind == "store_writer" { "store-writer" } else { actor.name },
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
