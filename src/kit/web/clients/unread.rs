//! The memory of responses that their clients have not read, and the closing of connections that read too slowly.
//!
//! **A gate counts each byte once**, however many responses share it. That is `answers_unread`, or for very long responses a
//! gate of the caller. A large response waits at its gate before it is created. Once it exists, it never waits again, so
//! memory is always released if clients read. Small responses never wait.
//!
//! **A [`Claim`] counts the bytes in full** for each connection that keeps them in memory.
//!
//! **Only a caller that waits closes connections**, and only those with claims at its gate. It checks four times a second how much
//! each has read, over all its streams. Time is counted in checks, so a pause of the server does not make its clients look slow.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{
            AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::time::{Instant, timeout};

use super::{Client, Clients, HeldMemory, SMALL_BYTES, State};
use crate::{
    actor::{Gate, Permit, Source, gate::QueueFull},
    weak_map::WeakMap,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A connection must read fast enough to finish its responses in this time. But this rate stays between the next two values.
const READ_TIME: Duration = Duration::from_secs(60);
const REQUIRED_RATE_MIN: usize = 64 << 10;
const REQUIRED_RATE_MAX: usize = 1 << 20;
/// A connection is too slow when it is so far behind its required rate.
const LAG_MAX: Duration = Duration::from_secs(3);

/// The unread responses of all connections.
pub(super) struct Unread {
    gate: Gate,
    /// The part of the gate's bytes that also counts as the memory of single connections.
    unshared_bytes: AtomicUsize,
    /// The permits of [`Client::hold_shared`], by the address and the length of their data.
    shared: WeakMap<(usize, usize), Permit>,
    /// By the name of the gate.
    waits: Mutex<BTreeMap<&'static str, Waits>>,
}

#[derive(Default)]
struct Waits {
    waiters: usize,
    last_check: Option<Instant>,
}

/// The unread responses of one connection.
#[derive(Default)]
pub(super) struct Reader {
    sent_bytes: AtomicU64,
    /// By the name of the gate.
    backlogs: Mutex<BTreeMap<&'static str, Box<Backlog>>>,
}

/// What one connection holds and wants at one gate.
#[derive(Default)]
struct Backlog {
    waiters: usize,
    /// For the number of each claim, the value of `checks` when it began.
    claims: BTreeMap<u64, u32>,
    next_claim: u64,
    bytes: usize,
    /// The highest value of `bytes` since it was 0.
    peak_bytes: usize,
    checks: u32,
    /// [`Reader::sent_bytes`] at the last check.
    checked_bytes: u64,
    lag: Duration,
}

/// Says that a connection keeps bytes of a gate in memory.
pub struct Claim {
    client: Client,
    gate: &'static str,
    number: u64,
    bytes: usize,
}

/// The memory of a response that only one connection holds.
pub struct HeldResponse {
    memory: HeldMemory,
    _permit: Permit,
    _claim: Claim,
}

/// Counts a caller as waiting.
struct Waiter<'a> {
    clients: &'a Clients,
    client: Option<&'a Client>,
    gate: &'a Gate,
}

/// Returns the same bytes. `value` is dropped when these bytes and all slices of them have been dropped.
pub fn attach(data: Bytes, value: impl Send + 'static) -> Bytes {
    struct Owner<T> {
        data: Bytes,
        _value: T,
    }
    impl<T> AsRef<[u8]> for Owner<T> {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }
    Bytes::from_owner(Owner { data, _value: value })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Unread {
    pub(super) fn new(memory_max: usize) -> Self {
        let gate = Gate::new("answers_unread", usize::MAX, usize::MAX);
        let unread = Self { gate, unshared_bytes: 0.into(), shared: WeakMap::default(), waits: Mutex::default() };
        unread.set_limit(memory_max, 0);
        unread
    }

    /// Responses get three quarters of what requests and watchers leave. `connection_bytes` is the memory of all connections.
    pub(super) fn set_limit(&self, memory_max: usize, connection_bytes: usize) {
        let other_bytes = connection_bytes.saturating_sub(self.unshared_bytes.load(SeqCst));
        let limit = memory_max.saturating_sub(other_bytes) / 4 * 3;
        self.gate.resize(usize::MAX, limit.max(memory_max / 16));
    }

    /// The bytes that do not count as the memory of a single connection.
    pub(super) fn shared_bytes(&self) -> usize {
        self.gate.byte_usage().used.saturating_sub(self.unshared_bytes.load(SeqCst))
    }
}

impl Clients {
    /// The gate `answers_unread`.
    pub fn response_gate(&self) -> &Gate {
        &self.0.unread.gate
    }

    /// Like [`Client::wait_at`], for a caller that serves several connections.
    pub async fn wait_at<T>(&self, gate: &Gate, work: impl Future<Output = T>) -> T {
        self.wait_as(None, gate, work).await
    }

    async fn wait_as<T>(&self, client: Option<&Client>, gate: &Gate, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let mut waiter = None;
        loop {
            match timeout(CHECK_INTERVAL, &mut work).await {
                Ok(result) => return result,
                Err(_) => waiter.get_or_insert_with(|| Waiter::new(self, client, gate)).close_slow_readers(),
            }
        }
    }
}

impl Client {
    /// Runs `work`, which may wait at `gate`. Meanwhile, closes other connections that hold memory there and read too slowly.
    pub async fn wait_at<T>(&self, gate: &Gate, work: impl Future<Output = T>) -> T {
        self.all().wait_as(Some(self), gate, work).await
    }

    /// Waits until there is memory for a large response. Keep the permit until the response is counted.
    pub async fn reserve_response(&self, source: Source, bytes: usize) -> Result<Permit, QueueFull> {
        let gate = self.all().response_gate();
        self.wait_at(gate, gate.enter_from(source, bytes)).await
    }

    /// Records that the socket has taken `bytes` bytes.
    pub fn on_sent(&self, bytes: usize) {
        self.0.reader.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// For bytes that already have a permit of `gate`.
    pub fn claim(&self, gate: &Gate, bytes: usize) -> Claim {
        let number = self.0.with_backlog(gate.name(), |backlog| backlog.add_claim(bytes));
        self.all().0.on_growth();
        Claim { client: self.clone(), gate: gate.name(), number, bytes }
    }

    /// Counts the memory of a response until the result is dropped. Returns `None` if it is too small to be counted.
    pub fn hold_response(&self, bytes: usize) -> Option<HeldResponse> {
        (bytes > SMALL_BYTES).then(|| {
            let Unread { gate, unshared_bytes, .. } = &self.all().0.unread;
            unshared_bytes.fetch_add(bytes, SeqCst);
            HeldResponse {
                _permit: gate.take(bytes),
                _claim: self.claim(gate, bytes),
                memory: self.hold_transfer(bytes),
            }
        })
    }

    /// Counts a part of a response until it is dropped.
    pub fn hold_data(&self, data: Bytes) -> Bytes {
        match self.hold_response(data.len()) {
            Some(held) => attach(data, held),
            None => data,
        }
    }

    /// Like [`Self::hold_data`], but all clones of `data` count only once.
    pub fn hold_shared(&self, data: Bytes) -> Bytes {
        let Unread { gate, shared, .. } = &self.all().0.unread;
        let permit = shared.get_or_insert((data.as_ptr().addr(), data.len()), || gate.take(data.len()));
        let claim = self.claim(gate, data.len());
        attach(data, (permit, claim))
    }
}

impl State {
    fn with_backlog<T>(&self, gate: &'static str, change: impl FnOnce(&mut Backlog) -> T) -> T {
        change(lock(&self.reader.backlogs).entry(gate).or_default())
    }

    /// The part of [`Unread::shared_bytes`] that this connection keeps in memory, approximately.
    pub(super) fn shared_bytes(&self) -> usize {
        let unread = &self.clients.0.unread;
        let claimed = lock(&self.reader.backlogs).get(unread.gate.name()).map_or(0, |backlog| backlog.bytes);
        claimed.saturating_sub(self.transfers.load(SeqCst)).min(unread.shared_bytes())
    }
}

impl Backlog {
    fn add_claim(&mut self, bytes: usize) -> u64 {
        if self.claims.is_empty() {
            self.peak_bytes = 0;
            self.lag = Duration::ZERO;
        }
        self.bytes += bytes;
        self.peak_bytes = self.peak_bytes.max(self.bytes);
        self.next_claim += 1;
        self.claims.insert(self.next_claim, self.checks);
        self.next_claim
    }

    /// Records that others have waited for another [`CHECK_INTERVAL`]. Returns whether the connection reads too slowly.
    fn check(&mut self, sent_bytes: u64) -> bool {
        let Some(&oldest_claim) = self.claims.values().next() else { return false };
        let rate = (self.bytes / READ_TIME.as_secs() as usize).clamp(REQUIRED_RATE_MIN, REQUIRED_RATE_MAX);
        let time_to_read = |bytes: u64, rate: usize| Duration::from_secs_f64(bytes as f64 / rate as f64);
        let read_bytes = sent_bytes.saturating_sub(self.checked_bytes);
        self.lag = (self.lag + CHECK_INTERVAL).saturating_sub(time_to_read(read_bytes, rate));
        self.checked_bytes = sent_bytes;
        self.checks += 1;
        // A client may read some of its streams quickly, and another one never.
        let time_for_all = READ_TIME + time_to_read(self.peak_bytes as u64, REQUIRED_RATE_MAX);
        self.lag >= LAG_MAX || CHECK_INTERVAL * (self.checks - oldest_claim) > time_for_all
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.client.0.with_backlog(self.gate, |backlog| {
            backlog.claims.remove(&self.number);
            backlog.bytes -= self.bytes;
        });
        self.client.all().0.on_release();
    }
}

impl Drop for HeldResponse {
    fn drop(&mut self) {
        self.memory.client().all().0.unread.unshared_bytes.fetch_sub(self.memory.bytes(), SeqCst);
    }
}

impl<'a> Waiter<'a> {
    fn new(clients: &'a Clients, client: Option<&'a Client>, gate: &'a Gate) -> Self {
        let waiter = Self { clients, client, gate };
        waiter.count(|waiters| *waiters += 1);
        waiter
    }

    fn count(&self, change: fn(&mut usize)) {
        let mut waits = lock(&self.clients.0.unread.waits);
        change(&mut waits.entry(self.gate.name()).or_default().waiters);
        if let Some(client) = self.client {
            client.0.with_backlog(self.gate.name(), |backlog| change(&mut backlog.waiters));
        }
    }

    fn close_slow_readers(&self) {
        let mut waits = lock(&self.clients.0.unread.waits);
        let waits = waits.entry(self.gate.name()).or_default();
        if self.gate.waiting() == 0 || waits.last_check.is_some_and(|last| last.elapsed() < CHECK_INTERVAL) {
            return;
        }
        waits.last_check = Some(Instant::now());
        let connections = self.clients.0.lock_connections();
        let mut slow = Vec::new();
        for state in connections.values().filter(|state| !state.is_closing.load(Relaxed)) {
            // A connection that only waits for itself harms nobody.
            if let Some(backlog) = lock(&state.reader.backlogs).get_mut(self.gate.name())
                && backlog.waiters < waits.waiters
                && backlog.check(state.reader.sent_bytes.load(Relaxed))
            {
                slow.push((state, backlog.bytes));
            }
        }
        // Close several at once, because shared bytes stay until their last holder is gone. That may save the smaller ones.
        let largest = slow.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
        for (state, bytes) in slow.into_iter().filter(|(_, bytes)| *bytes >= largest / 2) {
            state.close_holder("responses wait for memory; closed a connection that reads too slowly", bytes);
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.count(|waiters| *waiters -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns after how many seconds a connection is too slow, if it holds `bytes` and reads others at `rate`.
    fn seconds_until_slow(bytes: usize, rate: u64) -> u64 {
        let mut backlog = Backlog::default();
        backlog.add_claim(bytes);
        (1..).find(|checks| backlog.check(checks * rate / 4)).unwrap() / 4
    }

    #[test]
    fn the_required_rate_follows_the_held_bytes() {
        assert_eq!(seconds_until_slow(1 << 20, 0), 3);
        assert_eq!(seconds_until_slow(1 << 20, 32 << 10), 6);
        assert_eq!(seconds_until_slow(500 << 20, 512 << 10), 6);
    }

    #[test]
    fn other_streams_do_not_excuse_an_unread_response_for_ever() {
        assert_eq!(seconds_until_slow(1 << 20, 64 << 10), 61);
        assert_eq!(seconds_until_slow(500 << 20, 100 << 20), 560);
    }

    #[test]
    fn shared_bytes_count_once_until_their_last_slice_is_dropped() {
        let clients = Clients::new(10, 1_000_000);
        let data = Bytes::from(vec![0; 100_000]);
        let held: Vec<_> = (0..20).map(|_| clients.new_client(None).hold_shared(data.clone())).collect();
        assert_eq!(clients.memory_used(), 100_000);
        let slice = held[7].slice(..1);
        drop(held);
        assert_eq!(clients.memory_used(), 100_000);
        drop(slice);
        assert_eq!(clients.memory_used(), 0);
    }

    #[tokio::test]
    async fn only_slow_connections_are_closed_and_only_for_others() {
        let clients = Clients::new(10, 1_000_000);
        let gate = clients.response_gate();
        let open = async || clients.open(None, true).await.unwrap();
        let connections = [open().await, open().await, open().await];
        let [slow, fast, idle] = connections.each_ref().map(|open| &open.client);
        let data = Bytes::from(vec![0; 700_000]);
        let _held = [slow, fast].map(|client| client.hold_shared(data.clone()));
        let mut entering = pin!(gate.enter(700_000));
        assert!(timeout(Duration::ZERO, &mut entering).await.is_err());
        let closed_after_wait_of = |client| {
            let waiter = Waiter::new(&clients, Some(client), gate);
            for _ in 0..20 {
                fast.on_sent(20_000);
                waiter.close_slow_readers();
                lock(&clients.0.unread.waits).values_mut().for_each(|waits| waits.last_check = None);
            }
            [slow, fast, idle].map(|client| client.0.is_closing.load(Relaxed))
        };
        assert_eq!(closed_after_wait_of(slow), [false, false, false]);
        assert_eq!(closed_after_wait_of(idle), [true, false, false]);
    }
}
