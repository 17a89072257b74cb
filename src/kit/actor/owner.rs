//! The owners of requests. All requests of a user, of a certificate's name or of an address have the same owner, however
//! many connections and processes they come from.

use std::{
    ops::Deref,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::{
    QueueFull,
    fair_queue::{DEFAULT_WEIGHT, Source},
};
use crate::actor::tuning::OwnerBudget;

/// An owner can use the budget of this time at once.
const BURST: Duration = Duration::from_secs(1);
/// Requests that exceed the budget of their owner wait for up to this time. Later ones are refused.
const BUDGET_WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct Owner(Arc<State>);

#[derive(Debug)]
pub struct State {
    id: u64,
    /// A user, the common name in a certificate, or an address.
    pub name: String,
    weight: AtomicU32,
    created_at: Instant,
    requests: Rate,
    bytes: Rate,
    pub usage: Usage,
}

/// A limit for something per second. Up to a second's worth can be used at once.
#[derive(Debug, Default)]
struct Rate {
    /// 0: no limit.
    per_second: AtomicU64,
    /// When everything that was taken is paid for, in nanoseconds since the owner was created.
    paid_at: AtomicU64,
}

impl Rate {
    fn set(&self, per_second: Option<u64>) {
        let new = per_second.map_or(0, |rate| rate.max(1));
        // One long response can use the budget of hours. A higher limit must help at once.
        if self.per_second.swap(new, Relaxed) != new {
            self.paid_at.store(0, Relaxed);
        }
    }

    fn is_unlimited(&self) -> bool {
        self.per_second.load(Relaxed) == 0
    }

    /// Returns how long the next request must wait.
    fn wait(&self, now: Duration) -> Duration {
        match self.is_unlimited() {
            true => Duration::ZERO,
            false => Duration::from_nanos(self.paid_at.load(Relaxed)).saturating_sub(now + BURST),
        }
    }

    fn take(&self, count: u64, now: Duration) {
        let cost = u128::from(count) * 1_000_000_000 / u128::from(self.per_second.load(Relaxed).max(1));
        let (now, cost) = (now.as_nanos() as u64, u64::try_from(cost).unwrap_or(u64::MAX));
        let _ = self.paid_at.fetch_update(Relaxed, Relaxed, |paid_at| Some(paid_at.max(now).saturating_add(cost)));
    }
}

/// The total cost of an owner's requests since the owner was first seen.
#[derive(Debug, Default)]
pub struct Usage {
    pub requests: AtomicU64,
    pub refused: AtomicU64,
    apply_nanos: AtomicU64,
    pub written_bytes: AtomicU64,
    pub rows_read: AtomicU64,
    pub sent_bytes: AtomicU64,
    /// Number of watchers now.
    pub watchers: AtomicU64,
    pub listed_prefix: MainPrefix,
    pub watched_prefix: MainPrefix,
}

/// Finds the prefix that most of the recent ranges have, with the majority vote algorithm of Boyer and Moore. Contains the
/// leading prefix, and by how many ranges it leads.
#[derive(Debug, Default)]
pub struct MainPrefix(Mutex<(Vec<u8>, u32)>);

impl MainPrefix {
    const BYTES_MAX: usize = 256;
    /// A prefix with a smaller lead is not shown.
    const LEAD_MIN: u32 = 3;
    /// The lead is limited, so that another prefix can take over soon.
    const LEAD_MAX: u32 = 100;

    /// Counts a range for the longest prefix that contains it and ends with a slash.
    pub fn add(&self, key: &[u8], range_end: &[u8]) {
        let equal_bytes = key.iter().zip(range_end).take_while(|(a, b)| a == b).count();
        // The range of a prefix ends at the same text with a higher last byte.
        let shared_bytes = if range_end.is_empty() { key.len() } else { key.len().min(equal_bytes + 1) };
        let shared = &key[..shared_bytes.min(Self::BYTES_MAX)];
        let prefix = &shared[..shared.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)];
        let (leading, lead) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if *lead == 0 {
            prefix.clone_into(leading);
        }
        *lead = if leading == prefix { (*lead + 1).min(Self::LEAD_MAX) } else { *lead - 1 };
    }

    pub fn get(&self) -> Option<String> {
        let (leading, lead) = &*self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (*lead >= Self::LEAD_MIN && !leading.is_empty()).then(|| String::from_utf8_lossy(leading).into_owned())
    }
}

impl Usage {
    /// Counts a write of `bytes` bytes that was applied.
    pub fn add_write(&self, bytes: usize, time: Duration) {
        self.apply_nanos.fetch_add(time.as_nanos() as u64, Relaxed);
        self.written_bytes.fetch_add(bytes as u64, Relaxed);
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
            created_at: Instant::now(),
            requests: Rate::default(),
            bytes: Rate::default(),
            usage: Usage::default(),
        }))
    }

    pub fn set_budget(&self, budget: &OwnerBudget) {
        self.0.weight.store(budget.weight.unwrap_or(DEFAULT_WEIGHT), Relaxed);
        self.0.requests.set(budget.requests_per_second.map(u64::from));
        self.0.bytes.set(budget.bytes_per_second);
    }

    pub fn id(&self) -> u64 {
        self.0.id
    }

    pub fn has_budget(&self) -> bool {
        !(self.0.requests.is_unlimited() && self.0.bytes.is_unlimited())
    }

    /// Counts a request of `bytes` bytes towards the owner's budget. Returns how long the request must wait, or an error
    /// if this is too long.
    pub fn take(&self, bytes: usize, now: Instant) -> Result<Duration, QueueFull> {
        let (requests, sent) = (&self.0.requests, &self.0.bytes);
        let now = now.saturating_duration_since(self.0.created_at);
        let wait = requests.wait(now).max(sent.wait(now));
        if wait > BUDGET_WAIT_MAX {
            return Err(QueueFull);
        }
        for (rate, count) in [(requests, 1), (sent, bytes as u64)].into_iter().filter(|(rate, _)| !rate.is_unlimited())
        {
            rate.take(count, now);
        }
        Ok(wait)
    }

    /// Counts bytes of a response towards the owner's budget. They delay its next requests.
    pub fn take_sent(&self, bytes: usize) {
        self.0.usage.sent_bytes.fetch_add(bytes as u64, Relaxed);
        if !self.0.bytes.is_unlimited() {
            self.0.bytes.take(bytes as u64, self.0.created_at.elapsed());
        }
    }

    /// Returns the place in the queue of a gate for a request from `connection`.
    pub fn source(&self, connection: u64) -> Source {
        Source { owner: self.0.id, weight: self.0.weight.load(Relaxed), connection }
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
    fn requests_above_the_budget_wait_and_are_then_refused() {
        let owner = Owner::new(1, "a");
        let start = owner.0.created_at;
        let take = |bytes, ms| owner.take(bytes, start + Duration::from_millis(ms)).map(|wait| wait.as_millis());
        (0..1_000).for_each(|_| assert_eq!(take(1 << 20, 0), Ok(0), "there is no budget"));
        owner.set_budget(&OwnerBudget { requests_per_second: Some(10), ..OwnerBudget::default() });
        (0..=10).for_each(|_| assert_eq!(take(0, 0), Ok(0), "a second's worth can be used at once"));
        assert_eq!((take(0, 0), take(0, 0)), (Ok(100), Ok(200)));
        (0..8).for_each(|_| assert!(take(0, 0).is_ok()));
        assert_eq!(take(0, 0), Err(QueueFull));
        assert_eq!(take(0, 100), Ok(1_000));
        assert_eq!(take(0, 5_000), Ok(0));
        owner.set_budget(&OwnerBudget { bytes_per_second: Some(1_000), ..OwnerBudget::default() });
        let take = |bytes, ms| owner.take(bytes, start + Duration::from_millis(ms)).map(|wait| wait.as_millis());
        assert_eq!((take(1_500, 10_000), take(1, 10_000)), (Ok(0), Ok(500)));
    }

    #[test]
    fn a_higher_budget_helps_at_once_after_a_long_response() {
        let owner = Owner::new(1, "a");
        let budget = |bytes| OwnerBudget { bytes_per_second: Some(bytes), ..OwnerBudget::default() };
        owner.set_budget(&budget(1_000));
        owner.take_sent(1 << 30);
        owner.set_budget(&budget(1_000));
        assert_eq!(owner.take(0, Instant::now()), Err(QueueFull));
        owner.set_budget(&budget(1 << 30));
        assert_eq!(owner.take(0, Instant::now()), Ok(Duration::ZERO));
    }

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
