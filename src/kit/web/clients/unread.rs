//! The memory of responses that their clients have not read, and the closing of connections that read too slowly.
//!
//! **A gate counts each byte once**, however many responses share it. That is `answers_unread`, or for very long
//! responses a gate of the caller. A large response waits at its gate before it is created. Once it exists, it never
//! waits again, so memory is always released if clients read. Small responses never wait.
//!
//! **A [`Claim`] counts the bytes in full** for each connection that keeps them in memory.
//!
//! **Only a caller that waits closes connections**, and only those with claims at its gate. It checks four times a
//! second how much each has read, over all its streams. Time is counted in checks, so a pause of the server does not
//! make its clients look slow.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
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
    actor::{
        Gate, Permit, Source,
        gate::{QueueFull, Usage},
    },
    weak_map::WeakMap,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Bytes per second that a connection must read. The maximum applies if it holds a quarter of the gate's memory or
/// more.
const REQUIRED_RATE_MIN: f64 = 65_536.0;
const REQUIRED_RATE_MAX: f64 = 1_048_576.0;
/// A response may stay unread for this time, plus the time to read the whole backlog at that rate.
const RESPONSE_DELAY_MAX: Duration = Duration::from_secs(60);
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
    last_checks: Mutex<BTreeMap<&'static str, Instant>>,
}

/// The unread responses of one connection.
#[derive(Default)]
pub(super) struct Reader {
    sent_bytes: AtomicU64,
    /// By the name of the gate.
    backlogs: Mutex<BTreeMap<&'static str, Box<Backlog>>>,
}

/// What one connection holds at one gate.
#[derive(Default)]
struct Backlog {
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
    _permit: Permit,
    _own: OwnBytes,
    _claim: Claim,
}

/// Counts bytes of the gate as the memory of one connection, too.
struct OwnBytes(HeldMemory);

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
        let unread = Self { gate, unshared_bytes: 0.into(), shared: WeakMap::default(), last_checks: Mutex::default() };
        unread.set_limit(memory_max, 0);
        unread
    }

    /// Responses get three quarters of what requests and watchers leave. `connection_bytes` is the memory of all
    /// connections.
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

    /// Returns how much responses may still use until half of their memory is taken. Whatever can do without stops
    /// there.
    pub fn spare_response_bytes(&self) -> usize {
        let Usage { used, max } = self.response_gate().byte_usage();
        (max / 2).saturating_sub(used)
    }

    /// Waits for a permit of `gate`. Meanwhile, closes the connections that hold memory there and read too slowly.
    pub async fn wait_at<T>(&self, gate: &Gate, enter: impl Future<Output = T>) -> T {
        let mut enter = pin!(enter);
        loop {
            match timeout(CHECK_INTERVAL, &mut enter).await {
                Ok(result) => return result,
                Err(_) if self.is_check_due(gate) => self.close_slow_readers(gate),
                Err(_) => {}
            }
        }
    }

    /// However many callers wait, only one of them checks in each interval.
    fn is_check_due(&self, gate: &Gate) -> bool {
        let mut last_checks = lock(&self.0.unread.last_checks);
        let is_due = last_checks.get(gate.name()).is_none_or(|last| last.elapsed() >= CHECK_INTERVAL);
        if is_due {
            last_checks.insert(gate.name(), Instant::now());
        }
        is_due
    }

    fn close_slow_readers(&self, gate: &Gate) {
        let connections = self.0.lock_connections();
        let mut slow = Vec::new();
        for state in connections.values().filter(|state| !state.is_closing.load(Relaxed)) {
            if let Some(backlog) = lock(&state.reader.backlogs).get_mut(gate.name())
                && backlog.check(state.reader.sent_bytes.load(Relaxed), gate.byte_usage().max)
            {
                slow.push((state, backlog.bytes));
            }
        }
        // Close several at once, because shared bytes stay until their last holder is gone. That may save the smaller
        // ones.
        let largest = slow.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
        for (state, bytes) in slow.into_iter().filter(|(_, bytes)| *bytes >= largest / 2) {
            state.close_holder(
                "responses are waiting for memory; closed a connection that was reading too slowly",
                bytes,
            );
        }
    }
}

impl Client {
    /// Waits until there is memory for a large response. Keep the permit until the response is counted.
    pub async fn reserve_response(&self, source: Source, bytes: usize) -> Result<Permit, QueueFull> {
        let gate = self.all().response_gate();
        self.all().wait_at(gate, gate.enter_from(source, bytes)).await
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
        let gate = self.all().response_gate();
        (bytes > SMALL_BYTES).then(|| HeldResponse {
            _permit: gate.take(bytes),
            _own: self.own(bytes),
            _claim: self.claim(gate, bytes),
        })
    }

    fn own(&self, bytes: usize) -> OwnBytes {
        self.all().0.unread.unshared_bytes.fetch_add(bytes, SeqCst);
        OwnBytes(self.hold_unread(bytes))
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
        // So a connection that alone holds many rows still exceeds its share.
        let is_first = data.len() > SMALL_BYTES && Arc::strong_count(&permit) == 1;
        let own = is_first.then(|| self.own(data.len()));
        attach(data, (permit, own, claim))
    }
}

impl State {
    fn with_backlog<T>(&self, gate: &'static str, change: impl FnOnce(&mut Backlog) -> T) -> T {
        change(lock(&self.reader.backlogs).entry(gate).or_default())
    }

    /// The part of [`Unread::shared_bytes`] that this connection keeps in memory, approximately.
    pub(super) fn shared_bytes(&self) -> usize {
        self.claimed_bytes().saturating_sub(self.responses.load(SeqCst)).min(self.clients.0.unread.shared_bytes())
    }

    fn claimed_bytes(&self) -> usize {
        lock(&self.reader.backlogs).get(self.clients.response_gate().name()).map_or(0, |backlog| backlog.bytes)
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
    fn check(&mut self, sent_bytes: u64, gate_bytes_max: usize) -> bool {
        let Some(&oldest_claim) = self.claims.values().next() else { return false };
        let share = self.bytes as f64 / gate_bytes_max.max(1) as f64;
        let rate = (4.0 * share * REQUIRED_RATE_MAX).clamp(REQUIRED_RATE_MIN, REQUIRED_RATE_MAX);
        let time_to_read = |bytes: u64| Duration::from_secs_f64(bytes as f64 / rate);
        let read_bytes = sent_bytes.saturating_sub(self.checked_bytes);
        self.lag = (self.lag + CHECK_INTERVAL).saturating_sub(time_to_read(read_bytes));
        self.checked_bytes = sent_bytes;
        self.checks += 1;
        // A client may read some of its streams quickly, and another one never.
        let time_for_all = RESPONSE_DELAY_MAX + time_to_read(self.peak_bytes as u64);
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

impl Drop for OwnBytes {
    fn drop(&mut self) {
        self.0.client().all().0.unread.unshared_bytes.fetch_sub(self.0.bytes(), SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns after how many seconds a connection is too slow, if it holds `bytes` and reads others at `rate`.
    fn seconds_until_slow(bytes: usize, rate: u64) -> u64 {
        let mut backlog = Backlog::default();
        backlog.add_claim(bytes);
        (1..).find(|checks| backlog.check(checks * rate / 4, 300 << 20)).unwrap() / 4
    }

    #[test]
    fn the_required_rate_follows_the_held_bytes() {
        assert_eq!(seconds_until_slow(1 << 20, 0), 3);
        assert_eq!(seconds_until_slow(1 << 20, 32 << 10), 6);
        assert_eq!(seconds_until_slow(500 << 20, 512 << 10), 6);
    }

    #[test]
    fn other_streams_do_not_excuse_an_unread_response_for_ever() {
        assert_eq!(seconds_until_slow(1 << 20, 64 << 10), 76);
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
    async fn only_slow_connections_that_hold_memory_are_closed() {
        let clients = Clients::new(10, 1_000_000);
        let gate = clients.response_gate();
        let open = async || clients.open(None, true).await.unwrap();
        let connections = [open().await, open().await, open().await];
        let [slow, fast, idle] = connections.each_ref().map(|open| &open.client);
        let data = Bytes::from(vec![0; 700_000]);
        let _held = [slow, fast].map(|client| client.hold_shared(data.clone()));
        for _ in 0..20 {
            fast.on_sent(300_000);
            clients.close_slow_readers(gate);
        }
        assert_eq!([slow, fast, idle].map(|client| client.0.is_closing.load(Relaxed)), [true, false, false]);
    }
}
