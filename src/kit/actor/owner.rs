//! The owners of requests. All requests of a user, of a certificate's name or of an address have the same owner,
//! however many connections and processes they come from.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    ops::Deref,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{CallError, RateLimits, fair_queue::Source, fair_turns::DEFAULT_WEIGHT};
use crate::{actor::tuning::OwnerBudget, metrics::AtomicHistogram};

#[derive(Clone, Debug)]
pub struct Owner(Arc<State>);

#[derive(Debug)]
pub struct State {
    id: u64,
    /// A user, the common name in a certificate, or an address.
    pub name: String,
    weight: AtomicU32,
    pub limits: RateLimits,
    pub usage: Usage,
}

/// The total cost of an owner's requests since the owner was first seen.
#[derive(Debug, Default)]
pub struct Usage {
    /// Calls, and the further watchers of a stream.
    pub requests: AtomicU64,
    pub call_times: CallTimes,
    /// The reads and writes that have ended, those that the member has made slow, and those that a gate has.
    pub timed_calls: AtomicU64,
    pub slow_calls: AtomicU64,
    pub held_calls: AtomicU64,
    pub handshakes: AtomicU64,
    failures: Mutex<Failures>,
    pub refused: AtomicU64,
    pub checked_passwords: AtomicU64,
    pub applied_writes: AtomicU64,
    apply_nanos: AtomicU64,
    pub written_bytes: AtomicU64,
    pub rows_read: AtomicU64,
    pub sent_bytes: AtomicU64,
    /// Number of watchers now.
    pub watchers: AtomicU64,
    /// Number of connections now.
    pub connections: AtomicU64,
    /// Number of connections that may open no further stream now.
    pub connections_at_stream_limit: AtomicU64,
    /// Grants minus revocations through this member. Leases that have expired still count, because a lease has no
    /// owner.
    pub unrevoked_leases: AtomicI64,
    slowest: SlowestCalls,
    pub listed_prefix: MainPrefix,
    pub watched_prefix: MainPrefix,
}

/// There are few buckets, because each of them is a series for each owner in `/metrics`.
pub const CALL_TIME_BUCKETS: &[f64] = &[0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0];

/// The durations of an owner's calls, without streams and waits for locks.
#[derive(Debug)]
pub struct CallTimes(pub AtomicHistogram);

impl Default for CallTimes {
    fn default() -> Self {
        Self(AtomicHistogram::new(CALL_TIME_BUCKETS))
    }
}

/// In each second, so many slow calls of an owner pass [`Usage::is_among_slowest`] in any case.
const FIRST_SLOW_CALLS: u64 = 8;

/// The slow calls of an owner in one second.
#[derive(Debug, Default)]
struct SlowestCalls {
    second: AtomicU64,
    count: AtomicU64,
    longest_micros: AtomicU64,
}

#[derive(Clone, Debug, Default)]
pub struct Failures {
    /// The number of failed calls, by the kind of error and its gRPC code.
    pub counts: BTreeMap<(CallError, u8), u64>,
    pub last: LastFailure,
}

/// Only root may see this.
#[derive(Clone, Debug, Default)]
pub struct LastFailure {
    pub address: Option<SocketAddr>,
    pub login_name: Option<String>,
}

/// Finds the prefix that most of the recent ranges have, with the majority vote algorithm of Boyer and Moore.
#[derive(Debug, Default)]
pub struct MainPrefix(Mutex<Vote>);

#[derive(Debug, Default)]
struct Vote {
    /// The prefix that leads.
    leading: Vec<u8>,
    /// The number of ranges by which it leads.
    lead: u32,
}

impl MainPrefix {
    const BYTES_MAX: usize = 256;
    /// A prefix with a smaller lead is not shown.
    const LEAD_MIN: u32 = 3;
    /// The lead is limited, so that another prefix can take over soon.
    const LEAD_MAX: u32 = 100;

    /// Counts a range for the longest prefix that contains it and ends with a slash.
    pub fn add(&self, key: &[u8], range_end: &[u8]) {
        let equal_bytes = key.iter().zip(range_end).take_while(|(a, b)| a == b).count();
        // For a prefix, `range_end` is the prefix with its last byte incremented, so include that byte.
        let shared_bytes = if range_end.is_empty() { key.len() } else { key.len().min(equal_bytes + 1) };
        let shared = &key[..shared_bytes.min(Self::BYTES_MAX)];
        let prefix = &shared[..shared.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)];
        let Vote { leading, lead } = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if *lead == 0 {
            prefix.clone_into(leading);
        }
        *lead = if leading == prefix { (*lead + 1).min(Self::LEAD_MAX) } else { *lead - 1 };
    }

    pub fn get(&self) -> Option<String> {
        let Vote { leading, lead } = &*self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (*lead >= Self::LEAD_MIN && !leading.is_empty()).then(|| String::from_utf8_lossy(leading).into_owned())
    }
}

impl Usage {
    pub fn failures(&self) -> MutexGuard<'_, Failures> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add_error(&self, kind: CallError, code: u8, address: Option<SocketAddr>) {
        let mut failures = self.failures();
        *failures.counts.entry((kind, code)).or_default() += 1;
        failures.last.address = address;
    }

    /// Counts a write of `bytes` bytes that was applied.
    pub fn add_write(&self, bytes: usize, time: Duration) {
        self.applied_writes.fetch_add(1, Relaxed);
        self.apply_nanos.fetch_add(time.as_nanos() as u64, Relaxed);
        self.written_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Returns whether a slow call is worth an entry in the slow log: it is one of the first of this second, or clearly
    /// the slowest. Concurrent calls can both pass, which does no harm.
    pub fn is_among_slowest(&self, time: Duration, unix_time: Duration) -> bool {
        let SlowestCalls { second, count, longest_micros } = &self.slowest;
        if second.swap(unix_time.as_secs(), Relaxed) != unix_time.as_secs() {
            count.store(0, Relaxed);
            longest_micros.store(0, Relaxed);
        }
        let micros = time.as_micros() as u64;
        let longest = longest_micros.load(Relaxed);
        let passes = count.fetch_add(1, Relaxed) < FIRST_SLOW_CALLS || micros > longest + longest / 4;
        if passes {
            longest_micros.fetch_max(micros, Relaxed);
        }
        passes
    }

    pub fn apply_time(&self) -> Duration {
        Duration::from_nanos(self.apply_nanos.load(Relaxed))
    }
}

impl Deref for Owner {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0
    }
}

impl Owner {
    /// `id` must be unique and greater than 0.
    pub fn new(id: u64, name: &str) -> Self {
        Self(Arc::new(State {
            id,
            name: name.to_owned(),
            weight: DEFAULT_WEIGHT.into(),
            limits: RateLimits::default(),
            usage: Usage::default(),
        }))
    }

    pub fn set_budget(&self, budget: &OwnerBudget) {
        self.0.weight.store(budget.weight.unwrap_or(DEFAULT_WEIGHT), Relaxed);
        self.0.limits.set(budget.requests_per_second, budget.bytes_per_second);
    }

    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Counts bytes of a response towards the owner's budget. They delay its next requests.
    pub fn take_sent(&self, bytes: usize) {
        self.0.usage.sent_bytes.fetch_add(bytes as u64, Relaxed);
        self.0.limits.take_sent(bytes);
    }

    /// Returns the [`Source`] under which a gate queues this owner's requests from `connection`.
    pub fn source(&self, connection: u64) -> Source {
        Source { owner: self.0.id, weight: self.0.weight.load(Relaxed), connection, ..Source::MEMBER }
    }

    /// Whether a connection or a request still belongs to this owner.
    pub fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prefix_of_most_ranges_is_found() {
        let found = |ranges: &[(&str, &str)]| {
            let main = MainPrefix::default();
            (0..200).for_each(|_| main.add(b"/earlier/", b"/earlier0"));
            ranges.iter().cycle().take(600).for_each(|(key, end)| main.add(key.as_bytes(), end.as_bytes()));
            main.get()
        };
        let pages = [("/r/pods/", "/r/pods0"), ("/r/pods/a/b\0", "/r/pods0"), ("/x/1", "")];
        assert_eq!(found(&pages).as_deref(), Some("/r/pods/"));
        assert_eq!(found(&[("/locks/1", ""), ("/locks/2", "")]).as_deref(), Some("/locks/"));
        assert_eq!(found(&[("/a/1", ""), ("/b/1", ""), ("/c/1", "")]), None);
        assert_eq!(found(&[("\0", "\0")]), None);
    }
}
