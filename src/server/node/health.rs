//! Counts calls and connections for the monitor, and combines its [`Health`] with the current counters.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::admin::problems::{
    ACCESS_DENIED, CALLS_FAIL, Details, POSSIBLE_LEAK, Problem, STORE_FILLS, STORE_FULL, WATCHERS,
};
use actd_control::{
    accounts::{budgets::FullPrefix, owners, prefixes},
    guard::disks::LogSyncs,
    monitor::{Health, counters::EarlierCounters, problems::failing_owners},
};
use actd_kit::metrics::{AtomicHistogram, BucketCounts};
use actd_store::mvcc::prefix_sizes;
use arc_swap::Guard;

use super::Node;

/// The calls and connections of clients.
pub struct Traffic {
    calls: AtomicU64,
    /// The number of client connections of each RPC runtime, which the runtime keeps up to date.
    pub connection_counts: Vec<Arc<AtomicUsize>>,
    pub metrics_connections: Arc<AtomicUsize>,
}

impl Traffic {
    pub(super) fn new(runtimes: usize) -> Self {
        let connection_counts = (0..runtimes).map(|_| Arc::default()).collect();
        Self { calls: AtomicU64::new(0), connection_counts, metrics_connections: Arc::default() }
    }

    pub(crate) fn count_call(&self) {
        self.calls.fetch_add(1, Relaxed);
    }

    /// Returns the number of gRPC calls since the process started.
    pub fn calls(&self) -> u64 {
        self.calls.load(Relaxed)
    }

    /// Returns the number of open client connections.
    pub fn connections(&self) -> usize {
        self.connection_counts.iter().chain([&self.metrics_connections]).map(|count| count.load(Relaxed)).sum()
    }
}

impl Node {
    /// Returns what the monitor has published last, without the prefixes that have been hidden since.
    pub fn health(&self) -> Arc<Health> {
        let mut health = Guard::into_inner(self.local.monitor.health());
        let is_public = |prefix: &str| self.is_public_prefix(prefix);
        if !health.problems.iter().flat_map(Problem::prefixes).all(is_public) {
            Arc::make_mut(&mut health).problems.iter_mut().for_each(|problem| problem.hide_prefixes(is_public));
        }
        health
    }

    /// Returns whether callers without a login may see the name of this prefix now.
    pub(crate) fn is_public_prefix(&self, prefix: &str) -> bool {
        !self.local.view.load().auth.is_enabled() || self.local.accounts.prefixes.is_public(prefix)
    }

    pub(crate) fn log_syncs(&self) -> LogSyncs {
        let syncs = self.local.metrics.wal_sync_times.with(&[]);
        LogSyncs { count: syncs.counts().total(), total_time: syncs.sum() }
    }

    /// Returns how long the current turn of an actor has taken so far, or zero.
    pub(crate) fn turn_time(&self, name: &str, now: Instant) -> Duration {
        let actors = self.registry.actors();
        let turn = actors.iter().find(|actor| actor.name == name).and_then(|actor| actor.current_turn(now));
        turn.map_or(Duration::ZERO, |(_, time)| time)
    }

    /// Returns the average number of gRPC calls per second, in the last seconds.
    pub(crate) fn calls_per_second(&self) -> Option<f64> {
        let health = self.health();
        let earlier = health.load.earlier_counters()?;
        let calls = self.traffic.calls().saturating_sub(earlier.calls);
        Some(calls as f64 / earlier.copied_at.elapsed().as_secs_f64().max(0.001))
    }

    /// Returns the average number of failed gRPC calls per second, in the last seconds.
    pub(crate) fn failed_calls_per_second(&self) -> Option<f64> {
        let health = self.health();
        let earlier = health.load.earlier_counters()?;
        let calls = self.local.metrics.rpcs.failures().saturating_sub(earlier.failed_calls);
        Some(calls as f64 / earlier.copied_at.elapsed().as_secs_f64().max(0.001))
    }

    /// Returns the p99 of the recent samples in `times`. `earlier` selects the earlier copy of this histogram.
    pub(crate) fn recent_p99(
        &self,
        times: &AtomicHistogram,
        earlier: fn(&EarlierCounters) -> &BucketCounts,
    ) -> Option<f64> {
        let counts = times.counts();
        let health = self.health();
        let earlier_counts = earlier(health.load.earlier_counters()?);
        times.quantile(0.99, &counts.since(earlier_counts))
    }

    /// Returns the load by prefix. While authentication is enabled, only root gets more than the public prefixes.
    pub(crate) fn prefix_reports(&self, is_root: bool) -> Vec<prefixes::Report> {
        let view = self.local.view.load();
        self.local.accounts.prefixes.reports(Instant::now(), &view.kv.index, is_root || !view.auth.is_enabled())
    }

    /// Describes the prefixes that refuse writes. Contains their names if `shows_keys` is true.
    pub(crate) fn full_prefixes(&self, shows_keys: bool) -> Vec<Details> {
        let describe = |FullPrefix { prefix, owner }| {
            let below = if shows_keys { format!(" below {prefix}") } else { String::new() };
            let details = Details::new(format!("writes from {owner}{below} are refused"));
            details.owner(Some(&owner)).prefix(shows_keys.then_some(&prefix))
        };
        self.local.accounts.budgets.full_prefixes().into_iter().map(describe).collect()
    }

    /// Names the keys and addresses behind the current problems. While authentication is enabled, the texts of problems
    /// do not contain them, because everyone can read these texts.
    pub(crate) fn keys_behind_problems(&self) -> Vec<String> {
        let now = Instant::now();
        let owners = self.local.accounts.owners.reports(now);
        let health = self.health();
        let problems = |kind| health.problems.iter().filter(move |problem| problem.is(kind));
        let details = [
            owners::heavy_reads(&owners, true),
            self.full_prefixes(true),
            self.watches.describe_slowest(true),
            self.local.accounts.prefixes.reached_limits(now, true),
        ];
        let mut found = Vec::from_iter(details.into_iter().flatten().map(|details| details.text));
        found.extend(health.evidence_for_root.iter().cloned());
        let may_leak_watchers = problems(&POSSIBLE_LEAK).any(|leak| leak.about_subject(WATCHERS).is_some());
        if may_leak_watchers
            && let Some(owner) = owners::highest(&owners, |owner| owner.totals.watchers, 1).next()
            && let Some(prefix) = &owner.watched_prefix
        {
            found.push(format!("the new watchers of {} are mostly below {prefix}", owner.name));
        }
        // Without authentication, everybody can read this.
        let do_calls_fail = problems(&ACCESS_DENIED).chain(problems(&CALLS_FAIL)).next().is_some();
        if do_calls_fail && self.local.view.load().auth.is_enabled() {
            found.extend(failing_owners::describe_origins(&owners));
        }
        let is_store_filling = problems(&STORE_FULL).chain(problems(&STORE_FILLS)).next().is_some();
        if is_store_filling && let Some((prefix, _)) = prefix_sizes::largest_prefix(&self.local.view.load().kv.index) {
            found.push(format!("most of the data is below {}", String::from_utf8_lossy(&prefix)));
        }
        found
    }
}
