//! Finds the owner of each request, and compares what the requests of all owners cost.
//!
//! The owner is the user, or else the name in the client's certificate, or else the client's address. A user and a
//! certificate with the same name are the same owner. If the client is a trusted proxy, the address that it names
//! counts.

use std::{
    array,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::admin::{
    load_report::OwnerLoad,
    problems::{Details, WATCHERS},
};
use actd_kit::{
    actor::{CALL_TIME_BUCKETS, CallError, Failures, LastFailure, Owner, ReachedLimit, tuning::OwnerBudget},
    web::clients::source_address,
};
use arc_swap::{ArcSwap, ArcSwapOption};

use super::budgets::OwnerBudgets;
use crate::monitor::diagnosis::{Amounts, Measure};

/// The owner of clients with a Unix socket.
const LOCAL: &str = "local";
/// If there are more owners, those without connections are forgotten.
const OWNERS_MAX: usize = 10_000;
/// From these values on, the load of one owner counts as heavy: rows read in a second, and watchers.
const HEAVY_ROWS_PER_SECOND: f64 = 100_000.0;
const HEAVY_WATCHERS: f64 = 10_000.0;
/// An owner with more than this share of a load is its main cause.
const MAIN_SHARE: f64 = 0.6;
/// The cost of reading one row, in bytes. A sorted or counting list reads many rows but sends little.
const ROW_BYTES: f64 = 128.0;
/// The rough CPU time of a request, of a byte and of a row, in seconds. A written byte costs most, because each member
/// logs it, stores it, and copies it again when files are merged.
pub(super) const REQUEST_COST: f64 = 25e-6;
pub(super) const WRITTEN_BYTE_COST: f64 = 10e-9;
pub(super) const SENT_BYTE_COST: f64 = 1e-9;
pub(super) const ROW_COST: f64 = 200e-9;
/// Errors are rarer than requests, so those of one or two such periods count as recent.
const ERROR_PERIOD: Duration = Duration::from_secs(14);
/// Number of owners that are shown for each kind of load.
const OWNERS_PER_RANK: usize = 10;
/// The length of [`Totals::calls_by_time`].
pub const CALL_TIME_COUNTS: usize = CALL_TIME_BUCKETS.len() + 1;

#[derive(Default)]
pub struct Owners {
    /// Locked for a new connection or token, which must get its owner at once. Never for each request.
    known: Mutex<Known>,
    /// The actor publishes them.
    samples: ArcSwap<LastSamples>,
    /// These are an [`ERROR_PERIOD`] apart.
    error_samples: ArcSwap<LastSamples>,
    /// Addresses of proxies that name the address of their clients.
    trusted_proxies: Vec<IpAddr>,
}

#[derive(Default)]
struct Known {
    by_name: BTreeMap<String, Owner>,
    last_id: u64,
    /// The sum of all owners that were removed.
    forgotten: Totals,
    budgets: OwnerBudgets,
    /// These are exempt from the budget for all owners.
    root_users: BTreeSet<String>,
}

impl Known {
    fn budget_of(&self, name: &str) -> OwnerBudget {
        self.budgets.of(name, !self.root_users.contains(name))
    }
}

/// Rates are computed from the older sample, so that their period is never very short.
#[derive(Default)]
struct LastSamples {
    older: Option<Arc<Sample>>,
    newer: Option<Arc<Sample>>,
}

/// A copy of all counters.
struct Sample {
    time: Instant,
    /// By the id of their owner.
    totals: BTreeMap<u64, Totals>,
    /// Also by the kind and the code of the error.
    errors: BTreeMap<(u64, CallError, u8), u64>,
}

/// What the requests of an owner have cost, since the owner was first seen or per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Totals {
    pub requests: f64,
    pub refused: f64,
    /// The part of `refused` that load shedding has rejected.
    pub shed: f64,
    pub errors: f64,
    pub call_seconds: f64,
    /// The number of calls in each of [`CALL_TIME_BUCKETS`], and above them.
    pub calls_by_time: [f64; CALL_TIME_COUNTS],
    /// See [`actd_kit::actor::Usage::timed_calls`].
    pub timed_calls: f64,
    pub slow_calls: f64,
    pub held_calls: f64,
    pub handshakes: f64,
    pub checked_passwords: f64,
    /// Time in which the applier has executed the owner's writes, in seconds.
    pub apply_seconds: f64,
    pub applied_writes: f64,
    pub written_bytes: f64,
    pub rows_read: f64,
    pub sent_bytes: f64,
    /// Number of watchers now. This is never per second.
    pub watchers: f64,
}

/// The kinds of load by which owners are ranked, the most important one first.
const RANKS: [fn(&Totals) -> f64; 6] = [
    Totals::cost,
    |totals| totals.apply_seconds,
    |totals| totals.requests,
    |totals| totals.sent_bytes,
    |totals| totals.rows_read,
    |totals| totals.watchers,
];

impl Totals {
    /// Returns the estimated CPU time in seconds. For rates, this is a number of cores.
    pub fn cost(&self) -> f64 {
        self.requests * REQUEST_COST
            + self.written_bytes * WRITTEN_BYTE_COST
            + self.sent_bytes * SENT_BYTE_COST
            + self.rows_read * ROW_COST
            + self.apply_seconds
    }

    /// Returns the numbers by which the diagnosis compares owners.
    pub fn amounts(&self) -> Amounts {
        Amounts::from_fn(|measure| match measure {
            Measure::ApplyTime => self.apply_seconds,
            Measure::ServeTime => self.cost() - self.apply_seconds,
            Measure::WrittenBytes => self.written_bytes,
            Measure::ReadBytes => self.sent_bytes + ROW_BYTES * self.rows_read,
            Measure::Traffic => self.written_bytes + self.sent_bytes,
            Measure::Passwords => self.checked_passwords,
            Measure::Handshakes => self.handshakes,
            Measure::Writes => self.applied_writes,
            Measure::Calls => self.timed_calls,
            Measure::SlowCalls => self.slow_calls,
            Measure::HeldCalls => self.held_calls,
        })
    }

    fn of(owner: &Owner, failures: &Failures) -> Self {
        let usage = &owner.usage;
        Self {
            requests: usage.requests.load(Relaxed) as f64,
            refused: usage.refused.load(Relaxed) as f64,
            shed: failures
                .counts
                .iter()
                .filter(|((kind, _), _)| *kind == CallError::Shed)
                .map(|(_, count)| *count as f64)
                .sum(),
            errors: failures.counts.values().sum::<u64>() as f64,
            call_seconds: usage.call_times.0.sum().as_secs_f64(),
            calls_by_time: array::from_fn(|bucket| usage.call_times.0.count_in(bucket) as f64),
            timed_calls: usage.timed_calls.load(Relaxed) as f64,
            slow_calls: usage.slow_calls.load(Relaxed) as f64,
            held_calls: usage.held_calls.load(Relaxed) as f64,
            handshakes: usage.handshakes.load(Relaxed) as f64,
            checked_passwords: usage.checked_passwords.load(Relaxed) as f64,
            apply_seconds: usage.apply_time().as_secs_f64(),
            applied_writes: usage.applied_writes.load(Relaxed) as f64,
            written_bytes: usage.written_bytes.load(Relaxed) as f64,
            rows_read: usage.rows_read.load(Relaxed) as f64,
            sent_bytes: usage.sent_bytes.load(Relaxed) as f64,
            watchers: usage.watchers.load(Relaxed) as f64,
        }
    }

    /// Returns the rates since `earlier`.
    fn per_second_since(&self, earlier: &Self, time: Duration) -> Self {
        self.combine(earlier, |now, before| (now - before) / time.as_secs_f64().max(0.001))
    }

    fn plus(&self, other: &Self) -> Self {
        self.combine(other, |a, b| a + b)
    }

    /// Applies `operation` to each pair of counters.
    fn combine(&self, other: &Self, operation: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            errors: operation(self.errors, other.errors),
            call_seconds: operation(self.call_seconds, other.call_seconds),
            calls_by_time: array::from_fn(|bucket| operation(self.calls_by_time[bucket], other.calls_by_time[bucket])),
            timed_calls: operation(self.timed_calls, other.timed_calls),
            slow_calls: operation(self.slow_calls, other.slow_calls),
            held_calls: operation(self.held_calls, other.held_calls),
            handshakes: operation(self.handshakes, other.handshakes),
            requests: operation(self.requests, other.requests),
            refused: operation(self.refused, other.refused),
            shed: operation(self.shed, other.shed),
            checked_passwords: operation(self.checked_passwords, other.checked_passwords),
            apply_seconds: operation(self.apply_seconds, other.apply_seconds),
            applied_writes: operation(self.applied_writes, other.applied_writes),
            written_bytes: operation(self.written_bytes, other.written_bytes),
            rows_read: operation(self.rows_read, other.rows_read),
            sent_bytes: operation(self.sent_bytes, other.sent_bytes),
            watchers: self.watchers,
        }
    }
}

/// An owner with its totals, and its rates in the last seconds.
#[derive(Clone, Debug)]
pub struct Report {
    pub name: String,
    pub totals: Totals,
    pub per_second: Totals,
    pub connections: u64,
    pub connections_at_stream_limit: u64,
    /// Grants minus revocations through this member.
    pub unrevoked_leases: i64,
    /// The prefix of most of the owner's recent lists, and of most of its recent watchers.
    pub listed_prefix: Option<String>,
    pub watched_prefix: Option<String>,
    /// The limit that has refused a request in the last minute.
    pub reached_limit: Option<ReachedLimit>,
    pub errors: Vec<Errors>,
    /// The number of calls in the time of [`Errors::recent`].
    pub recent_calls: u64,
    pub last_failure: LastFailure,
}

/// The number of an owner's calls that have failed in one way.
#[derive(Clone, Copy, Debug)]
pub struct Errors {
    pub kind: CallError,
    /// The code of the gRPC status.
    pub code: u8,
    pub total: u64,
    /// In the last 15 to 30 s.
    pub recent: u64,
}

impl Owners {
    pub fn new(trusted_proxies: Vec<IpAddr>) -> Self {
        Self { trusted_proxies, ..Self::default() }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn by_name(&self, name: &str) -> Owner {
        let mut known = self.known();
        if let Some(owner) = known.by_name.get(name) {
            return owner.clone();
        }
        if known.by_name.len() >= OWNERS_MAX {
            let Known { by_name, forgotten, .. } = &mut *known;
            by_name.retain(|_, owner| {
                let is_in_use = owner.is_in_use();
                if !is_in_use {
                    *forgotten = forgotten.plus(&Totals::of(owner, &owner.usage.failures()));
                }
                is_in_use
            });
        }
        known.last_id += 1;
        let owner = Owner::new(known.last_id, name);
        owner.set_budget(&known.budget_of(name));
        known.by_name.insert(name.to_owned(), owner.clone());
        owner
    }

    fn by_address(&self, address: Option<IpAddr>) -> Owner {
        match address {
            Some(address) => self.by_name(&source_address(address).to_string()),
            None => self.by_name(LOCAL),
        }
    }

    /// Returns the client that the header of a trusted proxy names.
    fn by_forwarded_for(&self, header: &str) -> Option<Owner> {
        // Each proxy appends its client's address. Addresses before the last untrusted one can be forged.
        let mut addresses = header.rsplit(',').map_while(|address| address.trim().parse::<IpAddr>().ok());
        let client = addresses.find(|address| !self.trusted_proxies.contains(address))?;
        Some(self.by_address(Some(client)))
    }

    /// Returns the owner of a new connection. `certificate_name` is the common name in the client's certificate.
    pub fn of_connection(&self, address: Option<IpAddr>, certificate_name: Option<&str>) -> ConnectionOwner {
        let owner = certificate_name.map_or_else(|| self.by_address(address), |name| self.by_name(name));
        let is_trusted_proxy = address.is_some_and(|address| self.trusted_proxies.contains(&address.to_canonical()));
        owner.usage.connections.fetch_add(1, Relaxed);
        ConnectionOwner { owner, is_connection: true, is_trusted_proxy, last_named: ArcSwapOption::empty() }
    }

    /// For a handler that has no connection yet.
    pub fn without_connection(&self) -> ConnectionOwner {
        ConnectionOwner {
            owner: self.by_name(LOCAL),
            is_connection: false,
            is_trusted_proxy: false,
            last_named: ArcSwapOption::empty(),
        }
    }

    /// Sets the budgets of owners, and the users with the role root.
    pub fn set_budgets(&self, budgets: &OwnerBudgets, root_users: BTreeSet<String>) {
        let mut known = self.known();
        if known.budgets == *budgets && known.root_users == root_users {
            return;
        }
        known.budgets = budgets.clone();
        known.root_users = root_users;
        for (name, owner) in &known.by_name {
            owner.set_budget(&known.budget_of(name));
        }
    }

    /// Returns whether this owner has connected or sent a request since the start, and is not forgotten yet.
    pub fn has_seen(&self, name: &str) -> bool {
        self.known().by_name.contains_key(name)
    }

    /// Copies all counters, so that [`Self::reports`] can compute rates. Must run every few seconds.
    pub fn sample(&self, now: Instant) {
        let mut sample = Sample { time: now, totals: BTreeMap::new(), errors: BTreeMap::new() };
        for owner in self.known().by_name.values() {
            let failures = owner.usage.failures();
            sample.totals.insert(owner.id(), Totals::of(owner, &failures));
            sample
                .errors
                .extend(failures.counts.iter().map(|(&(kind, code), &count)| ((owner.id(), kind, code), count)));
        }
        let sample = Arc::new(sample);
        for (samples, period) in [(&self.samples, Duration::ZERO), (&self.error_samples, ERROR_PERIOD)] {
            let older = samples.load().newer.clone();
            if older.as_ref().is_none_or(|older| now - older.time >= period) {
                samples.store(Arc::new(LastSamples { older, newer: Some(sample.clone()) }));
            }
        }
    }

    /// Returns all owners.
    pub fn reports(&self, now: Instant) -> Vec<Report> {
        self.reports_and_total(now).0
    }

    /// Also returns the sum of all counters, with those of forgotten owners.
    pub fn reports_and_total(&self, now: Instant) -> (Vec<Report>, Totals) {
        let before_errors = self.error_samples.load().older.clone();
        let samples = self.samples.load();
        let known = self.known();
        let earlier = samples.older.as_deref().or(samples.newer.as_deref());
        let report = |(name, owner): (&String, &Owner)| {
            let failures = owner.usage.failures();
            let totals = Totals::of(owner, &failures);
            let errors = failures.counts.iter().map(|(&(kind, code), &total)| {
                let before = before_errors.as_ref().and_then(|sample| sample.errors.get(&(owner.id(), kind, code)));
                Errors { kind, code, total, recent: total - before.unwrap_or(&0) }
            });
            let calls_before = before_errors.as_ref().and_then(|sample| Some(sample.totals.get(&owner.id())?.requests));
            let before = earlier.and_then(|sample| sample.totals.get(&owner.id())).copied().unwrap_or_default();
            let period = earlier.map_or(Duration::MAX, |sample| now.saturating_duration_since(sample.time));
            Report {
                name: name.clone(),
                totals,
                per_second: totals.per_second_since(&before, period),
                connections: owner.usage.connections.load(Relaxed),
                connections_at_stream_limit: owner.usage.connections_at_stream_limit.load(Relaxed),
                unrevoked_leases: owner.usage.unrevoked_leases.load(Relaxed),
                listed_prefix: owner.usage.listed_prefix.get(),
                watched_prefix: owner.usage.watched_prefix.get(),
                reached_limit: owner.limits.reached(now),
                errors: errors.collect(),
                recent_calls: (totals.requests - calls_before.unwrap_or(0.0)) as u64,
                last_failure: failures.last.clone(),
            }
        };
        let reports = Vec::from_iter(known.by_name.iter().map(report));
        let total = reports.iter().fold(known.forgotten, |sum, report| sum.plus(&report.totals));
        (reports, total)
    }
}

/// Returns the `count` owners that have the highest values of `rank`, highest first. Omits owners with the value 0.
pub fn highest(reports: &[Report], rank: impl Fn(&Report) -> f64, count: usize) -> impl Iterator<Item = &Report> {
    let mut ranked: Vec<_> = reports.iter().map(|report| (rank(report), report)).filter(|(n, _)| *n > 0.0).collect();
    ranked.sort_by(|(a, first), (b, second)| b.total_cmp(a).then_with(|| first.name.cmp(&second.name)));
    ranked.into_iter().take(count).map(|(_, report)| report)
}

/// Returns the cost of all owners, and the owners with the highest rates of each kind, those with the highest cost
/// first.
pub fn load(reports: &[Report]) -> (f64, Vec<OwnerLoad>) {
    let mut found: Vec<&Report> = Vec::new();
    for rank in RANKS {
        for owner in highest(reports, |owner| rank(&owner.per_second), OWNERS_PER_RANK) {
            if !found.iter().any(|other| other.name == owner.name) {
                found.push(owner);
            }
        }
    }
    found.sort_by(|a, b| b.per_second.cost().total_cmp(&a.per_second.cost()));
    let owner_load = |Report { name, totals, per_second, .. }: &Report| OwnerLoad {
        name: name.clone(),
        requests_per_second: per_second.requests,
        refused_per_second: per_second.refused,
        apply: per_second.apply_seconds,
        rows_per_second: per_second.rows_read,
        bytes_per_second: per_second.sent_bytes,
        written_bytes_per_second: per_second.written_bytes,
        cost: per_second.cost(),
        watchers: totals.watchers,
        requests: totals.requests,
    };
    let total_cost = reports.iter().map(|report| report.per_second.cost()).sum();
    (total_cost, found.into_iter().map(owner_load).collect())
}

/// Returns the owner whose `value` is at least `min`, and more than [`MAIN_SHARE`] of the total.
fn main_cause(reports: &[Report], value: impl Fn(&Report) -> f64, min: f64) -> Option<&Report> {
    let total: f64 = reports.iter().map(&value).sum();
    reports.iter().find(|report| value(report) >= min && value(report) > MAIN_SHARE * total)
}

pub fn describe_limit(owner: &str, limit: ReachedLimit) -> String {
    format!("the owner {owner} has reached {limit}")
}

/// Describes the rate limits that have refused a request in the last minute.
pub fn reached_limits(reports: &[Report]) -> impl Iterator<Item = Details> {
    reports.iter().filter_map(|Report { name, reached_limit, .. }| {
        Some(Details::new(describe_limit(name, (*reached_limit)?)).owner(Some(name)))
    })
}

/// Names the owners behind a flood of lists and a crowd of watchers. Also names their prefixes if `shows_keys` is true.
pub fn heavy_reads(reports: &[Report], shows_keys: bool) -> Vec<Details> {
    let describe = |owner: &Report, load: String, prefix: &Option<String>| {
        let prefix = prefix.as_ref().filter(|_| shows_keys);
        let below = prefix.map_or_else(String::new, |prefix| format!(", mostly below {prefix}"));
        Details::new(format!("{} {load}{below}", owner.name)).owner(Some(&owner.name)).prefix(prefix)
    };
    let lists = main_cause(reports, |report| report.per_second.rows_read, HEAVY_ROWS_PER_SECOND).map(|owner| {
        describe(owner, format!("lists {:.0} keys per second", owner.per_second.rows_read), &owner.listed_prefix)
            .subject("lists")
    });
    let watchers = main_cause(reports, |report| report.totals.watchers, HEAVY_WATCHERS).map(|owner| {
        describe(owner, format!("has {:.0} watchers", owner.totals.watchers), &owner.watched_prefix).subject(WATCHERS)
    });
    lists.into_iter().chain(watchers).collect()
}

/// Finds the owners of the requests on one connection.
pub struct ConnectionOwner {
    /// The owner of requests without a token.
    owner: Owner,
    /// Whether it counts among the connections of `owner`.
    is_connection: bool,
    pub is_trusted_proxy: bool,
    /// The last owner that a token or a proxy has named, with the text that named it. So only the first of many equal
    /// requests must search for its owner.
    last_named: ArcSwapOption<NamedOwner>,
}

/// A client chooses its token, so a token must never pass for the header of a proxy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NamedBy {
    Token,
    Proxy,
}

struct NamedOwner {
    by: NamedBy,
    /// The token, or the header of the proxy.
    text: String,
    owner: Owner,
}

impl ConnectionOwner {
    /// Returns the owner of a request. `token` belongs to the client's login. `forwarded_for` is the header with which
    /// a proxy names its client. `user_of` returns the user of a token, or `None` if the token is invalid.
    pub fn of_request(
        &self,
        owners: &Owners,
        token: Option<&str>,
        forwarded_for: Option<&str>,
        user_of: impl FnOnce(&str) -> Option<Arc<str>>,
    ) -> Owner {
        if let Some(token) = token
            && let Some(owner) = self.find_named(NamedBy::Token, token, || Some(owners.by_name(&user_of(token)?)))
        {
            return owner;
        }
        // An invalid token counts like none. Otherwise its sender would use the budget of the proxy, and not its own.
        if let Some(header) = forwarded_for.filter(|_| self.is_trusted_proxy)
            && let Some(owner) = self.find_named(NamedBy::Proxy, header, || owners.by_forwarded_for(header))
        {
            return owner;
        }
        self.owner.clone()
    }

    /// Returns the owner that `text` names. Calls `search` only if the previous request had another text.
    fn find_named(&self, by: NamedBy, text: &str, search: impl FnOnce() -> Option<Owner>) -> Option<Owner> {
        if let Some(last) = &*self.last_named.load()
            && last.by == by
            && last.text == text
        {
            return Some(last.owner.clone());
        }
        let owner = search()?;
        self.last_named.store(Some(Arc::new(NamedOwner { by, text: text.to_owned(), owner: owner.clone() })));
        Some(owner)
    }

    pub fn owner_without_token(&self) -> &Owner {
        &self.owner
    }
}

impl Drop for ConnectionOwner {
    fn drop(&mut self) {
        self.owner.usage.connections.fetch_sub(self.is_connection.into(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_comes_before_the_certificate_and_the_certificate_before_the_address() {
        let proxy: IpAddr = "10.0.0.9".parse().unwrap();
        let owners = Owners::new(vec![proxy]);
        let alice = |token: &str| (token == "token-of-alice").then(|| Arc::from("alice"));
        let name = |address: IpAddr, certificate, token, forwarded_for| {
            let connection = owners.of_connection(Some(address), certificate);
            let owner = connection.of_request(&owners, token, forwarded_for, alice);
            let again = connection.of_request(&owners, token, forwarded_for, |_| panic!("the owner is known"));
            assert_eq!(owner.name, again.name);
            owner.name.clone()
        };
        let client: IpAddr = "10.0.0.1".parse().unwrap();
        assert_eq!(name(client, None, None, None), "10.0.0.1");
        assert_eq!(name(client, Some("web"), None, None), "web");
        assert_eq!(name(client, Some("web"), Some("token-of-alice"), None), "alice");
        assert_eq!(name("2001:db8:1:2:3::4".parse().unwrap(), None, None, None), "2001:db8:1:2::");
        // Only trusted proxies can name another client.
        assert_eq!(name(client, None, None, Some("10.0.0.7")), "10.0.0.1");
        assert_eq!(name(proxy, None, None, Some("1.1.1.1, 10.0.0.7, 10.0.0.9")), "10.0.0.7");
        let connection = owners.of_connection(Some(client), None);
        assert_eq!(connection.of_request(&owners, Some("wrong"), None, alice).name, "10.0.0.1");
        assert_eq!(owners.of_connection(None, None).owner.name, LOCAL);
    }

    #[test]
    fn behind_a_proxy_a_call_with_an_invalid_token_counts_for_its_sender() {
        let proxy: IpAddr = "10.0.0.9".parse().unwrap();
        let owners = Owners::new(vec![proxy]);
        let connection = owners.of_connection(Some(proxy), None);
        let name = |token, sender| connection.of_request(&owners, Some(token), Some(sender), |_| None).name.clone();
        assert_eq!(name("wrong", "10.0.0.7"), "10.0.0.7");
        assert_eq!(name("wrong", "10.0.0.8"), "10.0.0.8");
        assert_eq!(name("10.0.0.8", "10.0.0.7"), "10.0.0.7", "a token must not name the previous sender");
    }

    #[test]
    fn rates_and_ranks_follow_the_counters() {
        let (owners, start) = (Owners::default(), Instant::now());
        let budgets = OwnerBudgets([("b".to_owned(), [("weight".to_owned(), 7)].into())].into());
        owners.set_budgets(&budgets, BTreeSet::new());
        let (a, b) = (owners.by_name("a"), owners.by_name("b"));
        assert_eq!((a.source(0).weight, b.source(0).weight), (100, 7));
        a.usage.requests.store(1_000, Relaxed);
        owners.sample(start);
        a.usage.requests.store(1_010, Relaxed);
        b.usage.requests.store(40, Relaxed);
        b.usage.watchers.store(3, Relaxed);
        let reports = owners.reports(start + Duration::from_secs(10));
        let names = |rank: fn(&Report) -> f64, n| highest(&reports, rank, n).map(|r| &*r.name).collect::<Vec<_>>();
        assert_eq!(names(|report| report.totals.requests, 2), ["a", "b"]);
        assert_eq!(names(|report| report.per_second.requests, 1), ["b"]);
        assert_eq!(names(|report| report.per_second.watchers, 9), ["b"]);
        assert!(heavy_reads(&reports, true).is_empty());
        a.usage.rows_read.store(5_000_000, Relaxed);
        (0..9).for_each(|_| a.usage.listed_prefix.add(b"/pods/", b"/pods0"));
        b.usage.watchers.store(30_000, Relaxed);
        let reports_under_load = owners.reports(start + Duration::from_secs(10));
        let expected = ["a lists 500000 keys per second, mostly below /pods/", "b has 30000 watchers"];
        assert_eq!(
            Vec::from_iter(heavy_reads(&reports_under_load, true).into_iter().map(|found| found.text)),
            expected
        );
        assert_eq!(heavy_reads(&reports_under_load, false)[0].text, "a lists 500000 keys per second");
        let b = reports.iter().find(|report| report.name == "b").unwrap();
        assert_eq!((b.per_second.requests, b.per_second.watchers), (4.0, 3.0));
    }

    #[test]
    fn many_bytes_cost_more_than_some_time_in_the_applier() {
        let (owners, start) = (Owners::default(), Instant::now());
        let (small, large) = (owners.by_name("small"), owners.by_name("large"));
        owners.sample(start);
        small.usage.requests.store(100, Relaxed);
        small.usage.add_write(2_000, Duration::from_millis(20));
        large.usage.requests.store(1_300, Relaxed);
        large.usage.add_write(1_400_000, Duration::from_millis(10));
        let (total, ranked) = load(&owners.reports(start + Duration::from_secs(1)));
        assert_eq!([&ranked[0].name, &ranked[1].name], ["large", "small"]);
        assert_eq!(total, ranked[0].cost + ranked[1].cost);
    }

    #[test]
    fn owners_without_connections_are_forgotten_when_there_are_many() {
        let owners = Owners::default();
        let kept = owners.by_name("kept");
        kept.usage.requests.store(5, Relaxed);
        (0..2 * OWNERS_MAX).for_each(|n| _ = owners.by_name(&n.to_string()));
        assert!(owners.reports(Instant::now()).len() <= OWNERS_MAX);
        assert_eq!(owners.by_name("kept").usage.requests.load(Relaxed), 5);
    }
}
