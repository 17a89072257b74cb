//! Counts the load by prefix, and holds the rate limits of prefixes. Under Kubernetes all requests have the same owner,
//! so only the prefix tells what causes the load.
//!
//! A request counts for the prefixes of its first key. There are two kinds of them:
//!
//! - **Groups** need no configuration: see [`group_of`]. They do not overlap. Up to [`GROUPS_MAX`] of them have
//!   counters, and all other keys share one set of counters. A request for an unknown group proposes it as a candidate.
//!   Once a second, the actor calls [`Prefixes::update`], which admits candidates. If the table is full, a busy one
//!   replaces a quiet group.
//! - **Listed prefixes** are those with a budget. They can overlap each other and the groups.
//!
//! Both tables are immutable and have one writer, the actor `accounts`.
//! A request hashes the name of its group, and adds to two counters that hardly any other thread uses. It takes
//! no lock. Only the first request for a candidate in each second allocates memory.
//!
//! Names of prefixes are data. While authentication is enabled, only those with `show` are public.

use std::{
    array,
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::admin::{
    load_report::{OTHER_KEYS, PrefixLoad},
    problems::Details,
};
use actd_kit::actor::{Owner, RateLimits, ReachedLimit, tuning::PrefixBudget};
use actd_store::mvcc::{index::Index, prefix_sizes::prefix_summary};
use arc_swap::{ArcSwap, ArcSwapOption};
use xxhash_rust::xxh3::xxh3_64;

use super::owners::{self, REQUEST_COST, ROW_COST, SENT_BYTE_COST, WRITTEN_BYTE_COST};
use crate::monitor::diagnosis::Amounts;

/// Enough for the resources of Kubernetes with many extensions.
const GROUPS_MAX: usize = 128;
/// Size of the hash table of groups. Most slots are empty, so that a search ends soon.
const SLOTS: usize = 4 * GROUPS_MAX;
const CANDIDATES_MAX: usize = 256;
const GROUP_BYTES_MAX: usize = 128;
/// Below these prefixes, Kubernetes has one prefix for each resource.
const KUBERNETES_ROOTS: [&[u8]; 3] = [b"/registry/", b"/kubernetes.io/", b"/openshift.io/"];
/// A candidate replaces a group if it has at least this many requests in a second, and twice as many as the group.
const BUSY_REQUESTS: u64 = 10;
/// Any candidate replaces a group that was idle for this time. Each new group is a new series in Prometheus, so this is
/// long.
const IDLE_TIME: Duration = Duration::from_secs(3600);
/// Rates are computed from the older one of the last two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Number of copies of each counter. Different threads use different ones.
const SHARDS: usize = 8;
/// The CPU time of an event in seconds, without its bytes.
const EVENT_COST: f64 = 2e-6;

/// What is counted for each prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    Reads,
    Lists,
    Writes,
    Deletes,
    Refusals,
    Events,
    WrittenBytes,
    SentBytes,
    /// Rows that are visited for sorted or filtered lists. They can be many more than the response has.
    ScannedRows,
    /// These count each call once, for its first key. See [`actd_kit::actor::Usage::timed_calls`].
    TimedCalls,
    SlowCalls,
    HeldCalls,
    ApplyNanos,
}

const COUNTS: usize = Count::ApplyNanos as usize + 1;

/// A value for each [`Count`].
type Totals = [u64; COUNTS];

pub struct Prefixes {
    groups: ArcSwap<Groups>,
    /// For the keys that are in none of the groups.
    other: Prefix,
    /// In ascending order of the names.
    listed: ArcSwap<Vec<Listed>>,
    /// With these flags, requests can skip reading `listed`.
    has_listed: AtomicBool,
    has_rate_limits: AtomicBool,
}

#[derive(Default)]
pub struct Prefix {
    pub name: String,
    pub limits: RateLimits,
    shards: [Shard; SHARDS],
    watchers: AtomicU64,
    samples: ArcSwapOption<Samples>,
    /// The owner of the last request that `limits` has refused.
    last_refused: ArcSwapOption<String>,
}

/// Has cache lines of its own.
#[derive(Default)]
#[repr(align(64))]
struct Shard([AtomicU64; COUNTS]);

#[derive(Clone, Copy)]
struct Sample {
    time: Instant,
    totals: Totals,
}

struct Samples {
    older: Sample,
    newer: Sample,
    /// The time of the last sample that had new counts.
    active_at: Instant,
}

struct Groups {
    all: Vec<Arc<Prefix>>,
    /// A hash table with linear probing.
    slots: Vec<Option<Arc<Prefix>>>,
    /// The first unknown group for each hash value.
    candidates: Vec<Candidate>,
    /// The sum of the groups that have lost their place.
    replaced: Totals,
}

#[derive(Default)]
struct Candidate {
    name: OnceLock<Box<[u8]>>,
    requests: AtomicU64,
}

/// How busy a group is. The quietest group compares as the lowest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Activity {
    requests_per_second: u64,
    /// See [`Samples::active_at`].
    active_at: Instant,
}

/// The keys below a prefix, and their size in the store.
#[derive(Clone, Copy, Default)]
struct Size {
    keys: u64,
    bytes: u64,
}

struct Listed {
    prefix: Arc<Prefix>,
    is_public: bool,
    /// The position of the longest other prefix that contains this one.
    parent: Option<usize>,
}

/// A prefix with its rates and its size, and with its counts since it got counters.
pub struct Report {
    pub load: PrefixLoad,
    totals: Totals,
}

impl Report {
    pub fn total(&self, count: Count) -> u64 {
        self.totals[count as usize]
    }
}

/// Returns the group of a key: its beginning up to the first slash, such as `/jobs/` or `jobs/`. For Kubernetes, the
/// group is the resource: `/registry/pods/`, or `/registry/cert-manager.io/issuers/`.
fn group_of(key: &[u8]) -> Option<&[u8]> {
    let key = &key[..key.len().min(GROUP_BYTES_MAX)];
    let after_slash = |start: usize| Some(start + key.get(start..)?.iter().position(|byte| *byte == b'/')? + 1);
    let root = after_slash(1)?;
    if !KUBERNETES_ROOTS.contains(&&key[..root]) {
        return Some(&key[..root]);
    }
    let end = after_slash(root)?;
    let is_api_group = key[root..end].contains(&b'.');
    Some(&key[..if is_api_group { after_slash(end)? } else { end }])
}

/// Returns the listed prefixes of a key, the longest first.
fn listed_of<'a>(listed: &'a [Listed], key: &'a [u8]) -> impl Iterator<Item = &'a Arc<Prefix>> {
    // Each prefix of the key is also a prefix of the last name that is not greater than the key.
    let last = listed.partition_point(|other| other.prefix.name.as_bytes() <= key).checked_sub(1);
    let prefixes = std::iter::successors(last, |position| listed[*position].parent).map(|i| &listed[i].prefix);
    prefixes.filter(move |prefix| key.starts_with(prefix.name.as_bytes()))
}

impl Default for Prefixes {
    fn default() -> Self {
        Self {
            groups: ArcSwap::from_pointee(Groups::new(Vec::new())),
            other: Prefix::new(OTHER_KEYS),
            listed: ArcSwap::default(),
            has_listed: false.into(),
            has_rate_limits: false.into(),
        }
    }
}

/// The methods for requests. `thread` is any number that differs between threads.
impl Prefixes {
    /// Adds to the counters of the prefixes of `key`.
    pub fn count<const N: usize>(&self, thread: usize, key: &[u8], counts: [(Count, usize); N]) {
        self.for_each(key, |prefix| prefix.add(thread, counts));
    }

    /// Counts `bytes` bytes of a response, also towards the rate limits. `request` is `None` for a further chunk.
    pub fn count_response(&self, thread: usize, key: &[u8], request: Option<Count>, bytes: usize) {
        self.for_each(key, |prefix| {
            request.into_iter().for_each(|count| prefix.add(thread, [(count, 1)]));
            prefix.add(thread, [(Count::SentBytes, bytes)]);
            prefix.limits.take_sent(bytes);
        });
    }

    /// Returns the id by which requests for `key` take turns with other requests of their owner. Each listed prefix has
    /// one, and each resource of Kubernetes. All other keys have 0: short queues cost throughput, so they are not the
    /// default.
    pub fn queue_id(&self, key: &[u8]) -> u64 {
        // A listed prefix that contains a whole root of Kubernetes is skipped, so that the resources keep their own
        // ids.
        if self.has_listed.load(Relaxed)
            && let Some(prefix) = listed_of(&self.listed.load(), key).next()
            && !KUBERNETES_ROOTS.iter().any(|root| root.starts_with(prefix.name.as_bytes()) && key.starts_with(root))
        {
            return xxh3_64(prefix.name.as_bytes());
        }
        let is_resource = KUBERNETES_ROOTS.iter().any(|root| key.starts_with(root));
        is_resource.then(|| group_of(key)).flatten().map_or(0, xxh3_64)
    }

    pub fn has_rate_limits(&self) -> bool {
        self.has_rate_limits.load(Relaxed)
    }

    /// Calls `visit` for each prefix of `key` that has a rate limit.
    pub fn for_each_limited(&self, key: &[u8], visit: impl FnMut(&Arc<Prefix>)) {
        listed_of(&self.listed.load(), key).filter(|prefix| !prefix.limits.is_unlimited()).for_each(visit);
    }

    fn for_each(&self, key: &[u8], mut visit: impl FnMut(&Prefix)) {
        match group_of(key) {
            Some(group) => visit(self.groups.load().find_or_propose(group).unwrap_or(&self.other)),
            None => visit(&self.other),
        }
        if self.has_listed.load(Relaxed) {
            listed_of(&self.listed.load(), key).for_each(|prefix| visit(prefix));
        }
    }
}

/// The methods for actors and reports.
impl Prefixes {
    /// Lists exactly these prefixes. Those that were listed before keep their counters.
    pub fn set_budgets(&self, budgets: &BTreeMap<String, PrefixBudget>) {
        let old = self.listed.load();
        let mut listed = Vec::<Listed>::new();
        for (name, budget) in budgets {
            let known = old.binary_search_by(|known| known.prefix.name.cmp(name));
            let prefix = known.map_or_else(|_| Arc::new(Prefix::new(name)), |i| old[i].prefix.clone());
            prefix.limits.set(budget.requests_per_second, budget.bytes_per_second);
            let mut earlier = std::iter::successors(listed.len().checked_sub(1), |i| listed[*i].parent);
            let parent = earlier.find(|i| name.starts_with(&listed[*i].prefix.name));
            listed.push(Listed { prefix, is_public: budget.show == Some(true), parent });
        }
        self.has_listed.store(!listed.is_empty(), Relaxed);
        self.has_rate_limits.store(listed.iter().any(|listed| !listed.prefix.limits.is_unlimited()), Relaxed);
        self.listed.store(Arc::new(listed));
    }

    /// Counts the watchers, samples the counters, and admits candidates. Must run once a second. `watchers` has the
    /// first keys of watchers, each with the number of watchers that it stands for.
    pub fn update<'a>(&self, now: Instant, watchers: impl Iterator<Item = (&'a [u8], f64)>) {
        let mut counts = BTreeMap::<*const Prefix, f64>::new();
        for (key, count) in watchers {
            self.for_each(key, |prefix| *counts.entry(std::ptr::from_ref(prefix)).or_default() += count);
        }
        let groups = self.groups.load_full();
        let listed = self.listed.load_full();
        let all = groups.all.iter().chain(listed.iter().map(|listed| &listed.prefix)).map(Arc::as_ref);
        for prefix in all.chain([&self.other]) {
            let watchers = counts.get(&std::ptr::from_ref(prefix)).map_or(0, |count| count.round() as u64);
            prefix.watchers.store(watchers, Relaxed);
            prefix.sample(now);
        }
        if groups.candidates.iter().any(|candidate| candidate.name.get().is_some()) {
            self.groups.store(Arc::new(groups.with_candidates(now)));
        }
    }

    /// Returns the prefixes, those with the highest cost first. Unless `shows_keys` is true, returns only public ones.
    pub fn reports(&self, now: Instant, index: &Index, shows_keys: bool) -> Vec<Report> {
        let size = |name: &str| {
            let sum = prefix_summary(index, name.as_bytes());
            Size { keys: sum.live_keys as u64, bytes: sum.stored_bytes() }
        };
        let groups = self.groups.load_full();
        let listed = self.listed.load_full();
        let shown = listed.iter().filter(|listed| shows_keys || listed.is_public);
        let mut reports: Vec<_> = shown.map(|listed| listed.prefix.report(now, size(&listed.prefix.name))).collect();
        if shows_keys {
            let mut rest = size("");
            for group in &groups.all {
                let group_size = size(&group.name);
                rest.keys = rest.keys.saturating_sub(group_size.keys);
                rest.bytes = rest.bytes.saturating_sub(group_size.bytes);
                let is_listed = listed.binary_search_by(|listed| listed.prefix.name.cmp(&group.name)).is_ok();
                if !is_listed {
                    reports.push(group.report(now, group_size));
                }
            }
            reports.push(self.other.report(now, rest));
        }
        reports.sort_by(|Report { load: a, .. }, Report { load: b, .. }| {
            b.cost.total_cmp(&a.cost).then(b.bytes.cmp(&a.bytes))
        });
        reports
    }

    /// Returns the sums since the start for each group, and for the other keys.
    pub fn amounts(&self) -> BTreeMap<String, Amounts> {
        let groups = self.groups.load();
        let all = groups.all.iter().map(Arc::as_ref).chain([&self.other]);
        all.map(|prefix| (prefix.name.clone(), prefix.amounts())).collect()
    }

    /// Returns what was counted for the groups that no longer have counters.
    pub fn total_of_replaced(&self, count: Count) -> u64 {
        self.groups.load().replaced[count as usize]
    }

    /// Returns whether everybody may see this prefix while authentication is enabled.
    pub fn is_public(&self, name: &str) -> bool {
        self.listed.load().iter().any(|listed| listed.is_public && listed.prefix.name == name)
    }

    pub fn public_names(&self) -> Vec<String> {
        self.listed.load().iter().filter(|listed| listed.is_public).map(|listed| listed.prefix.name.clone()).collect()
    }

    /// Returns the longest listed prefix of a key, or else its group. Unless `shows_keys` is true, returns only a
    /// public one.
    pub fn name_of(&self, key: &[u8], shows_keys: bool) -> String {
        let listed = self.listed.load();
        let shown = listed.iter().filter(|listed| shows_keys || listed.is_public);
        let longest = shown.map(|listed| listed.prefix.name.as_bytes()).rfind(|name| key.starts_with(name));
        let name = longest.or(group_of(key).filter(|_| shows_keys));
        name.map_or(OTHER_KEYS.into(), String::from_utf8_lossy).into_owned()
    }

    /// Describes the rate limits that have refused a request in the last minute.
    pub fn reached_limits(&self, now: Instant, shows_keys: bool) -> Vec<Details> {
        let describe = |Listed { prefix, is_public, .. }: &Listed| {
            let limit = prefix.limits.reached(now)?;
            let is_shown = shows_keys || *is_public;
            let text = if is_shown { prefix.describe(limit) } else { format!("a prefix has reached {limit}") };
            let owner = prefix.last_refused.load_full()?;
            let details = Details::new(format!("{text} (last refused: {owner})"));
            Some(details.owner(Some(&owner)).prefix(is_shown.then_some(&prefix.name)))
        };
        self.listed.load().iter().filter_map(describe).collect()
    }
}

impl Groups {
    fn new(all: Vec<Arc<Prefix>>) -> Self {
        let mut slots = vec![None; SLOTS];
        for group in &all {
            let mut slot = xxh3_64(group.name.as_bytes()) as usize % SLOTS;
            while slots[slot].is_some() {
                slot = (slot + 1) % SLOTS;
            }
            slots[slot] = Some(group.clone());
        }
        Self {
            all,
            slots,
            replaced: Totals::default(),
            candidates: (0..CANDIDATES_MAX).map(|_| Candidate::default()).collect(),
        }
    }

    fn find_or_propose(&self, name: &[u8]) -> Option<&Prefix> {
        let hash = xxh3_64(name) as usize;
        let mut slot = hash % SLOTS;
        while let Some(group) = &self.slots[slot] {
            if group.name.as_bytes() == name {
                return Some(group);
            }
            slot = (slot + 1) % SLOTS;
        }
        let candidate = &self.candidates[hash % CANDIDATES_MAX];
        if **candidate.name.get_or_init(|| name.into()) == *name {
            candidate.requests.fetch_add(1, Relaxed);
        }
        None
    }

    /// Returns the next table. If this one is full, at most one group changes.
    fn with_candidates(&self, now: Instant) -> Self {
        let mut replaced = self.replaced;
        let readable = self.candidates.iter().filter_map(|Candidate { name, requests }| {
            let name = str::from_utf8(name.get()?).ok().filter(|name| !name.contains(char::is_control))?;
            Some((requests.load(Relaxed), name))
        });
        let mut candidates: Vec<_> = readable.collect();
        candidates.sort_by(|a, b| b.cmp(a));
        let mut all = self.all.clone();
        if all.len() == GROUPS_MAX
            && let Some(&(most_requests, _)) = candidates.first()
        {
            let unwatched = all.iter().enumerate().filter(|(_, group)| group.watchers.load(Relaxed) == 0);
            let activities = unwatched.map(|(position, group)| (group.activity(now), position));
            if let Some((quietest, position)) = activities.min() {
                let is_candidate_busy = most_requests >= BUSY_REQUESTS.max(2 * quietest.requests_per_second);
                let is_group_idle = now - quietest.active_at >= IDLE_TIME;
                if is_candidate_busy || is_group_idle {
                    let totals = all.swap_remove(position).totals();
                    replaced = array::from_fn(|count| replaced[count] + totals[count]);
                }
            }
        }
        for (_, name) in candidates.into_iter().take(GROUPS_MAX - all.len()) {
            let group = Prefix::new(name);
            group.sample(now);
            all.push(Arc::new(group));
        }
        Self { replaced, ..Self::new(all) }
    }
}

impl Prefix {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    pub fn describe(&self, limit: ReachedLimit) -> String {
        format!("the prefix {} has reached {limit}", self.name)
    }

    /// Notes that the rate limit has refused a request of `owner`.
    pub fn note_refusal(&self, owner: &Owner) {
        self.last_refused.store(Some(Arc::new(owner.name.clone())));
    }

    fn add<const N: usize>(&self, thread: usize, counts: [(Count, usize); N]) {
        for (count, amount) in counts {
            self.shards[thread % SHARDS].0[count as usize].fetch_add(amount as u64, Relaxed);
        }
    }

    fn totals(&self) -> Totals {
        array::from_fn(|count| self.shards.iter().map(|shard| shard.0[count].load(Relaxed)).sum())
    }

    fn amounts(&self) -> Amounts {
        let totals = self.totals();
        let count = |count: Count| totals[count as usize] as f64;
        let like_an_owner = owners::Totals {
            requests: count(Count::TimedCalls),
            timed_calls: count(Count::TimedCalls),
            slow_calls: count(Count::SlowCalls),
            held_calls: count(Count::HeldCalls),
            apply_seconds: count(Count::ApplyNanos) / 1e9,
            applied_writes: count(Count::Writes) + count(Count::Deletes),
            written_bytes: count(Count::WrittenBytes),
            rows_read: count(Count::ScannedRows),
            sent_bytes: count(Count::SentBytes),
            ..owners::Totals::default()
        };
        like_an_owner.amounts()
    }

    fn sample(&self, now: Instant) {
        let samples = self.samples.load();
        if samples.as_ref().is_some_and(|samples| now - samples.newer.time < SAMPLE_INTERVAL) {
            return;
        }
        let newer = Sample { time: now, totals: self.totals() };
        let older = samples.as_ref().map_or(newer, |samples| samples.newer);
        let is_idle = older.totals == newer.totals;
        let active_at = samples.as_ref().filter(|_| is_idle).map_or(now, |samples| samples.active_at);
        self.samples.store(Some(Arc::new(Samples { older, newer, active_at })));
    }

    fn activity(&self, now: Instant) -> Activity {
        let load = self.report(now, Size::default()).load;
        Activity {
            requests_per_second: (load.requests_per_second() + load.refused_per_second).ceil() as u64,
            active_at: self.samples.load().as_ref().map_or(now, |samples| samples.active_at),
        }
    }

    fn report(&self, now: Instant, Size { keys, bytes }: Size) -> Report {
        let totals = self.totals();
        let older = self.samples.load().as_ref().map_or(Sample { time: now, totals }, |samples| samples.older);
        let seconds = now.saturating_duration_since(older.time).as_secs_f64().max(1.0);
        let rate = |count: Count| totals[count as usize].saturating_sub(older.totals[count as usize]) as f64 / seconds;
        let mut load = PrefixLoad {
            prefix: self.name.clone(),
            reads_per_second: rate(Count::Reads),
            lists_per_second: rate(Count::Lists),
            writes_per_second: rate(Count::Writes),
            deletes_per_second: rate(Count::Deletes),
            refused_per_second: rate(Count::Refusals),
            written_bytes_per_second: rate(Count::WrittenBytes),
            sent_bytes_per_second: rate(Count::SentBytes),
            events_per_second: rate(Count::Events),
            watchers: self.watchers.load(Relaxed),
            keys,
            bytes,
            cost: 0.0,
        };
        load.cost = (load.requests_per_second() + load.refused_per_second) * REQUEST_COST
            + load.written_bytes_per_second * WRITTEN_BYTE_COST
            + load.sent_bytes_per_second * SENT_BYTE_COST
            + load.events_per_second * EVENT_COST
            + rate(Count::ScannedRows) * ROW_COST;
        Report { load, totals }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_and_listed_prefixes_have_queues_of_their_own() {
        let prefixes = Prefixes::default();
        let id = |key: &str| prefixes.queue_id(key.as_bytes());
        assert_eq!([id("/jobs/1"), id("/locks/1"), id("/registry/health")], [0; 3]);
        prefixes.set_budgets(&["/jobs/", "/registry/"].map(|name| (name.to_owned(), PrefixBudget::default())).into());
        let ids = ["/jobs/1", "/locks/1", "/registry/pods/a/1", "/registry/events/a/1"].map(id);
        assert_eq!(std::collections::BTreeSet::from(ids).len(), 4);
        assert_eq!([id("/jobs/2"), id("/registry/pods/b/2")], [ids[0], ids[2]]);
    }

    struct Table {
        prefixes: Prefixes,
        now: Instant,
    }

    impl Table {
        fn new(listed: &[(&str, bool)]) -> Self {
            let budget = |show| PrefixBudget { show: Some(show), requests_per_second: Some(1), ..Default::default() };
            let prefixes = Prefixes::default();
            prefixes.set_budgets(&listed.iter().map(|(name, show)| ((*name).to_owned(), budget(*show))).collect());
            Self { prefixes, now: Instant::now() }
        }

        fn write(&self, key: &str, times: usize) {
            (0..times).for_each(|thread| self.prefixes.count(thread, key.as_bytes(), [(Count::Writes, 1)]));
        }

        fn pass(&mut self, seconds: u64, watched: &[&str]) {
            self.now += Duration::from_secs(seconds);
            self.prefixes.update(self.now, watched.iter().map(|key| (key.as_bytes(), 1.0)));
        }

        fn loads(&self, shows_keys: bool) -> BTreeMap<String, PrefixLoad> {
            let reports = self.prefixes.reports(self.now, &Index::default(), shows_keys);
            reports.into_iter().map(|report| (report.load.prefix.clone(), report.load)).collect()
        }
    }

    #[test]
    fn keys_are_grouped_by_their_first_part_or_their_resource() {
        for (key, group) in [
            ("/jobs/1/state", Some("/jobs/")),
            ("jobs/1", Some("jobs/")),
            ("/registry/pods/default/web.1", Some("/registry/pods/")),
            ("/registry/pods/", Some("/registry/pods/")),
            ("/registry/cert-manager.io/issuers/default/a", Some("/registry/cert-manager.io/issuers/")),
            ("/registry/cert-manager.io/", None),
            ("/registry/health", None),
            ("/jobs", None),
            ("/", None),
            ("", None),
            (&format!("{}/", "x".repeat(GROUP_BYTES_MAX)), None),
        ] {
            assert_eq!(group_of(key.as_bytes()), group.map(str::as_bytes), "{key}");
        }
    }

    #[test]
    fn a_request_counts_for_its_group_and_all_listed_prefixes() {
        let mut table = Table::new(&[("/a", false), ("/a/b/", true), ("/a/b/c/", false), ("/a/c/", false)]);
        for key in ["/a/x", "/\u{7}/x"] {
            table.write(key, 1);
        }
        table.pass(1, &[]);
        for (key, times) in [("/a/b/d", 20), ("/a/d", 10), ("plain", 2)] {
            table.write(key, times);
        }
        table.pass(2, &["/a/b/c/1", "/a/"]);
        let loads = table.loads(true);
        let found: Vec<_> = loads.values().map(|load| (&*load.prefix, load.writes_per_second, load.watchers)).collect();
        let listed = [("/a/b/", 10.0, 1), ("/a/b/c/", 0.0, 1), ("/a/c/", 0.0, 0)];
        assert_eq!(found, [[(OTHER_KEYS, 1.0, 0), ("/a", 15.0, 2), ("/a/", 15.0, 2)], listed].concat());
        assert!(table.loads(false).keys().eq(["/a/b/"]));
        let mut limited = Vec::new();
        table.prefixes.for_each_limited(b"/a/b/d", |prefix| limited.push(prefix.name.clone()));
        assert_eq!(limited, ["/a/b/", "/a"]);
    }

    #[test]
    fn a_full_table_admits_only_busy_groups_until_others_are_idle() {
        let mut table = Table::new(&[]);
        table.pass(1, &["/watched/"]);
        for round in 0..20 {
            (0..1_000).for_each(|n| table.write(&format!("/{round}-{n}/"), 1));
            table.pass(1, &["/watched/"]);
        }
        let names: Vec<_> = table.loads(true).into_keys().collect();
        assert_eq!(names.len(), GROUPS_MAX + 1);
        assert_eq!(names.iter().filter(|name| name.starts_with("/0-")).count(), GROUPS_MAX - 1);
        let mut is_admitted = |name: &str, requests, seconds| {
            table.write(name, requests);
            table.pass(seconds, &["/watched/"]);
            table.loads(true).contains_key(name)
        };
        assert!(is_admitted("/busy/", 10, 1) && !is_admitted("/quiet/", 9, 1) && is_admitted("/quiet/", 1, 3_600));
        assert!(table.loads(true).contains_key("/watched/"));
    }

    #[test]
    fn a_reached_limit_names_only_a_public_prefix_to_everybody() {
        let table = Table::new(&[("/hidden/", false), ("/shown/", true)]);
        for key in ["/hidden/a", "/shown/a"] {
            table.prefixes.for_each_limited(key.as_bytes(), |prefix| {
                while prefix.limits.take(0, table.now).is_ok() {}
                prefix.note_refusal(&Owner::new(1, "bob"));
            });
        }
        let texts = |names: [&str; 2]| {
            names.map(|name| format!("{name} has reached requests_per_second=1 (last refused: bob)"))
        };
        let reached = |shows_keys| {
            Vec::from_iter(table.prefixes.reached_limits(table.now, shows_keys).into_iter().map(|found| found.text))
        };
        assert_eq!(reached(false), texts(["a prefix", "the prefix /shown/"]));
        assert_eq!(reached(true), texts(["the prefix /hidden/", "the prefix /shown/"]));
    }
}
