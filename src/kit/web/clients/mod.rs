//! Divides connections and memory between clients, so that no client can use up either.
//!
//! **Memory** is held for requests that have arrived, for responses that their clients have not read, and for watches.
//! When half of the limit is in use, a connection whose unread responses exceed its share gets no further ones until it
//! has read them. Its requests do not count for this, so gets never wait for writes. When seven eighths are in use, the
//! large requests of a connection are refused if its requests and responses together exceed its share. Each address has
//! the same share, and so has each connection of an address. This is not enough if, for example, a client sends nothing
//! but headers. So at the limit, the server closes the connection that holds the most memory, of the address that holds
//! the most. A connection without unread responses never waits, so there is no deadlock.
//!
//! Responses alone do not reach the limit, because large ones wait for memory first. See `unread.rs`.
//!
//! **Connections**: if all are in use, a new one replaces the one that was idle for the longest time. But an address
//! that has its share takes none from an address that is within its own. A port for health checks never refuses one,
//! see [`Clients::for_short_requests`].
//!
//! A connection with only a few short requests in progress is not counted, so these requests cost nothing here.

use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, HashMap},
    fmt,
    net::{IpAddr, Ipv6Addr},
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{
            AtomicBool, AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    task::Waker,
    time::Duration,
};

use tokio::{
    sync::{Notify, SetOnce},
    task::AbortHandle,
};

use self::{
    call_waits::Load,
    unread::{Reader, Unread},
};
pub use self::{
    call_waits::{LoadSample, LongCall},
    unread::{Claim, HeldResponse, attach},
};
use crate::{logs::PerCauseLogLimiter, web::refusals};

mod call_waits;
mod unread;

/// Requests and responses up to this size are not counted, because [`CALL_BYTES`] includes them.
pub const SMALL_BYTES: usize = 4 << 10;
/// Memory for a call in progress: its task, its state in the HTTP library, and a short request or response.
pub const CALL_BYTES: usize = 6 << 10;
/// Connections that are reserved for clients on this machine, such as operators and health checks.
const LOCAL_CONNECTIONS: usize = 8;

/// Minimum time that a drain gives clients to learn that their connection is closing.
const DRAIN_NOTICE: Duration = Duration::from_millis(50);
/// Replaces [`DRAIN_NOTICE`] if clients are writing. It is longer, because they cannot retry an interrupted write.
const DRAIN_NOTICE_FOR_WRITERS: Duration = Duration::from_millis(500);
const DRAIN_CHECK_INTERVAL: Duration = Duration::from_millis(10);

static LOG_LIMITER: PerCauseLogLimiter = PerCauseLogLimiter::new();

/// All clients of the listeners that share these limits.
#[derive(Clone)]
pub struct Clients(Arc<Shared>);

struct Shared {
    connections_max: usize,
    has_only_short_requests: bool,
    memory_max: usize,
    /// The sum of the memory of all connections. It lacks the responses that they share.
    connection_bytes: AtomicUsize,
    unread: Unread,
    /// [`Shared::divide_memory`] runs again when the used memory reaches this value.
    next_division_bytes: AtomicUsize,
    /// Whether some clients must wait for memory.
    is_memory_short: AtomicBool,
    /// The id of the newest connection. Also serves as a clock: it orders the times at which clients sent something.
    newest_id: AtomicU64,
    connections: Mutex<BTreeMap<u64, Arc<State>>>,
    connection_closed: Notify,
    /// Whether clients must use another server from now on.
    is_draining: AtomicBool,
}

/// The result of [`source_address`] for a client. `None` for Unix sockets.
type Source = Option<IpAddr>;

/// Returns the address that stands for a client when clients share a limit. All addresses of an IPv6 network (/64)
/// count as one client, because one machine can use all of them.
pub fn source_address(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// The connection of a client.
#[derive(Clone)]
pub struct Client(Arc<State>);

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Client").field(&self.0.source).finish()
    }
}

struct State {
    clients: Clients,
    source: Source,
    /// Memory that is held for this connection.
    memory: AtomicUsize,
    /// The part of `memory` that is released when requests have been handled and responses have been read.
    transfers: AtomicUsize,
    /// The part of `transfers` that is released when responses have been read.
    responses: AtomicUsize,
    reader: Reader,
    /// Set when memory is short and `transfers` exceeds `transfer_share`, until one of the two is no longer true.
    is_above_share: AtomicBool,
    transfer_share: AtomicUsize,
    may_continue: Notify,
    calls: AtomicUsize,
    load: Load,
    /// When the client last sent something: the value of `newest_id` at that time. 0 if it has sent nothing.
    last_received: AtomicU64,
    is_closing: AtomicBool,
    /// See [`Clients::send_away`]: first the connection must end, and then its calls.
    must_end: AtomicBool,
    sent_away: SetOnce<&'static str>,
    /// The tasks that serve the connection. Aborting them closes it.
    tasks: Mutex<Vec<AbortHandle>>,
    /// Wakes the task that serves the connection.
    waker: OnceLock<Waker>,
}

/// Keeps a connection in the list of open connections.
pub struct OpenConnection {
    id: u64,
    pub client: Client,
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        let shared = &self.client.0.clients.0;
        shared.lock_connections().remove(&self.id);
        shared.connection_closed.notify_waiters();
    }
}

impl Clients {
    pub fn new(connections_max: usize, memory_max: usize) -> Self {
        Self::create(connections_max, memory_max, false)
    }

    /// For listeners whose requests are short and can be repeated. There, a new connection may replace a busy one,
    /// because requests that never end must not keep health checks out.
    pub fn for_short_requests(connections_max: usize, memory_max: usize) -> Self {
        Self::create(connections_max, memory_max, true)
    }

    fn create(connections_max: usize, memory_max: usize, has_only_short_requests: bool) -> Self {
        Self(Arc::new(Shared {
            connections_max,
            has_only_short_requests,
            memory_max,
            connection_bytes: 0.into(),
            unread: Unread::new(memory_max),
            next_division_bytes: (memory_max / 2).into(),
            is_memory_short: false.into(),
            newest_id: 0.into(),
            connections: Mutex::default(),
            connection_closed: Notify::new(),
            is_draining: false.into(),
        }))
    }

    /// Sends clients to other servers: refuses new connections, and closes each open one when its requests have ended.
    /// Waits until all are closed, or until `is_writing` returns false. Clients can repeat reads and watches that are
    /// still in progress then.
    pub async fn drain(&self, timeout: Duration, is_writing: impl Fn() -> bool) {
        self.0.is_draining.store(true, SeqCst);
        self.0.lock_connections().values().filter_map(|state| state.waker.get()).for_each(Waker::wake_by_ref);
        let wait = async {
            // A client may still send requests until it knows that the connection ends.
            let began = tokio::time::Instant::now();
            let mut notice = DRAIN_NOTICE;
            let mut idle_checks = 0;
            while idle_checks < 2 && !self.0.lock_connections().is_empty() {
                if is_writing() {
                    notice = DRAIN_NOTICE_FOR_WRITERS;
                    idle_checks = 0;
                } else if began.elapsed() >= notice {
                    idle_checks += 1;
                }
                tokio::time::sleep(DRAIN_CHECK_INTERVAL).await;
            }
        };
        if !self.0.lock_connections().is_empty() && tokio::time::timeout(timeout, wait).await.is_err() {
            tracing::warn!("some client writes did not finish in time");
        }
    }

    /// Tells the open connections that they end. Then ends their calls, which clients therefore retry on other
    /// connections.
    pub async fn send_away(&self, reason: &'static str) {
        let open = Vec::from_iter(self.0.lock_connections().values().cloned());
        for state in &open {
            state.must_end.store(true, SeqCst);
            state.waker.get().into_iter().for_each(Waker::wake_by_ref);
        }
        tokio::time::sleep(DRAIN_NOTICE).await;
        open.iter().for_each(|state| _ = state.sent_away.set(reason));
    }

    /// Accepts clients again after [`Self::drain`].
    pub fn resume(&self) {
        self.0.is_draining.store(false, SeqCst);
    }

    /// Adds a new connection. If there are too many, first closes others. If none can be closed, logs a warning and
    /// returns `None`: this client already has its share of the connections, and uses them all.
    pub async fn open(&self, address: Option<IpAddr>, is_local: bool) -> Option<OpenConnection> {
        if self.0.is_draining.load(Relaxed) {
            return None;
        }
        let source = address.map(source_address);
        let reserved = if is_local { 0 } else { LOCAL_CONNECTIONS.min(self.0.connections_max / 4) };
        let connections_max = self.0.connections_max - reserved;
        loop {
            let mut closed = pin!(self.0.connection_closed.notified());
            closed.as_mut().enable();
            {
                let mut connections = self.0.lock_connections();
                if connections.len() < connections_max {
                    let id = self.0.newest_id.fetch_add(1, Relaxed) + 1;
                    let client = self.new_client(source);
                    connections.insert(id, client.0.clone());
                    return Some(OpenConnection { id, client });
                }
                if self.0.has_only_short_requests {
                    close_oldest(&connections);
                } else if !close_idle(&connections, connections_max, source) {
                    if let Some(suppressed) = LOG_LIMITER.admit("refused") {
                        tracing::warn!(
                            address = address.map(tracing::field::display),
                            suppressed,
                            "refused a connection: the connection limit is reached and no connection is idle; raise \
                             the open file limit (ulimit -n)"
                        );
                    }
                    return None;
                }
            }
            closed.await;
        }
    }

    fn new_client(&self, source: Source) -> Client {
        Client(Arc::new(State {
            clients: self.clone(),
            source,
            memory: 0.into(),
            transfers: 0.into(),
            responses: 0.into(),
            reader: Reader::default(),
            is_above_share: false.into(),
            transfer_share: 0.into(),
            may_continue: Notify::new(),
            calls: 0.into(),
            load: Load::default(),
            last_received: 0.into(),
            is_closing: false.into(),
            must_end: false.into(),
            sent_away: SetOnce::new(),
            tasks: Mutex::default(),
            waker: OnceLock::new(),
        }))
    }

    /// The memory that is held for clients.
    pub fn memory_used(&self) -> usize {
        self.0.memory_used()
    }

    pub fn memory_max(&self) -> usize {
        self.0.memory_max
    }
}

/// The connection with the lowest value is closed first. The fields are compared in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CloseOrder {
    is_busy: bool,
    is_within_share: bool,
    last_received: u64,
}

/// Makes room for a new connection from `source`. Closes the connections that have been idle for the longest time,
/// first those of addresses that have more than their share. If no connection is idle, closes one of an address that
/// has more than its share, unless `source` has its share already. Such a `source` replaces nothing of another
/// address that is within its share. Returns false if nothing can be closed.
fn close_idle(connections: &BTreeMap<u64, Arc<State>>, connections_max: usize, source: Source) -> bool {
    if connections.values().any(|state| state.is_closing.load(Relaxed)) {
        return true;
    }
    let mut counts = HashMap::from([(source, 0_usize)]);
    connections.values().for_each(|state| *counts.entry(state.source).or_default() += 1);
    let share = (connections_max / counts.len()).max(1);
    let has_more_than_share = |state: &State| counts[&state.source] > share;
    let is_idle = |state: &State| state.calls.load(Relaxed) == 0;
    let is_below_share = counts[&source] < share;
    let is_closable = |state: &State| {
        if is_idle(state) {
            // A client that pauses between two calls looks idle, too. An address that has its share must not throw it
            // out.
            is_below_share || has_more_than_share(state) || state.source == source
        } else {
            is_below_share && has_more_than_share(state)
        }
    };
    let order = |state: &State| CloseOrder {
        is_busy: !is_idle(state),
        is_within_share: !has_more_than_share(state),
        last_received: state.last_received.load(Relaxed),
    };
    let mut closable: Vec<_> =
        connections.values().filter(|state| is_closable(state)).map(|state| (order(state), state)).collect();
    // Sorting takes long if there are many connections, so close a hundredth of them at once.
    closable.sort_by_key(|(order, _)| *order);
    let idle_count = closable.iter().filter(|(order, _)| !order.is_busy).count();
    closable.truncate((connections.len() / 100).min(idle_count).max(1));
    closable
        .iter()
        .for_each(|(_, state)| state.close("all connections are in use; closed the ones that had been idle longest"));
    !closable.is_empty()
}

/// Makes room for a new connection: closes the oldest one of the address that has the most.
fn close_oldest(connections: &BTreeMap<u64, Arc<State>>) {
    let mut counts = HashMap::<Source, usize>::new();
    connections.values().for_each(|state| *counts.entry(state.source).or_default() += 1);
    if let Some(oldest) = connections.values().min_by_key(|state| Reverse(counts[&state.source])) {
        oldest.close("all connections to the metrics port are in use; closed the oldest one");
    }
}

/// The memory of all connections of one address.
#[derive(Clone, Copy, Default)]
struct SourceMemory {
    bytes: usize,
    /// Number of its connections that hold memory.
    holders: usize,
}

impl Shared {
    fn lock_connections(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<State>>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn memory_used(&self) -> usize {
        self.connection_bytes.load(SeqCst) + self.unread.shared_bytes()
    }

    fn on_growth(&self) {
        if self.memory_used() >= self.next_division_bytes.load(SeqCst) {
            self.divide_memory();
        }
    }

    fn on_release(&self) {
        if !self.is_memory_short.load(SeqCst) {
            return;
        }
        let used = self.memory_used();
        if used < self.shortage_threshold() {
            self.divide_memory();
        } else if used <= self.memory_max {
            // The last division may have counted connections that were closing. Others must not inherit their memory.
            self.next_division_bytes.fetch_min(self.memory_max + self.memory_max / 64, SeqCst);
        }
    }

    /// If at least this much memory is in use, clients that use more than their share must wait.
    fn shortage_threshold(&self) -> usize {
        self.memory_max / 2
    }

    /// Decides which clients must wait for memory, and closes connections if the limit is reached.
    fn divide_memory(&self) {
        let connections = self.lock_connections();
        let mut sources: HashMap<Source, SourceMemory> = HashMap::new();
        let open = || connections.values().filter(|state| !state.is_closing.load(Relaxed));
        let mut total = 0;
        for (state, bytes) in open().map(|state| (state, state.memory.load(Relaxed))).filter(|(_, bytes)| *bytes > 0) {
            let source = sources.entry(state.source).or_default();
            source.bytes += bytes;
            source.holders += 1;
            total += bytes;
        }
        let mut shared_total = self.unread.shared_bytes();
        while total + shared_total > self.memory_max {
            let size = |state: &State| {
                let shared = state.shared_bytes();
                let source = sources.get(&state.source).copied().unwrap_or_default();
                (source.bytes + shared, state.memory.load(Relaxed) + shared)
            };
            let Some(largest) = open().max_by_key(|state| size(state)) else { break };
            let bytes = largest.memory.load(Relaxed);
            let shared = largest.shared_bytes();
            if bytes + shared == 0 {
                break;
            }
            largest.close_holder(
                "clients are using too much memory; closed the connection that was using the most",
                bytes + shared,
            );
            shared_total -= shared.min(shared_total);
            total -= bytes.min(total);
            sources.entry(largest.source).and_modify(|source| source.bytes -= bytes.min(source.bytes));
        }
        let share = self.shortage_threshold() / sources.len().max(1);
        // `None` if the address of the client has no more than its share.
        let transfer_share = |state: &State| {
            let source = sources.get(&state.source).copied().unwrap_or_default();
            (source.bytes > share).then(|| share / source.holders)
        };
        let has_more_than_share =
            |state: &State| transfer_share(state).is_some_and(|share| state.transfers.load(SeqCst) > share);
        loop {
            let used = self.memory_used();
            let is_memory_short = used >= self.shortage_threshold();
            self.unread.set_limit(self.memory_max, if is_memory_short { total } else { 0 });
            for state in connections.values() {
                if is_memory_short && has_more_than_share(state) {
                    state.transfer_share.store(transfer_share(state).unwrap_or_default(), SeqCst);
                    state.is_above_share.store(true, SeqCst);
                    // The share may have grown beyond the unread responses.
                    state.wake_unless_waiting();
                }
                // Check again: everything may have been released before the flag was set.
                if !is_memory_short || !has_more_than_share(state) {
                    state.return_to_share();
                }
            }
            self.is_memory_short.store(is_memory_short, SeqCst);
            let next = if is_memory_short { used + self.memory_max / 64 } else { self.shortage_threshold() };
            self.next_division_bytes.store(next, SeqCst);
            // If memory was released in the meantime, `release` may not have seen the new value of `is_memory_short`.
            // So decide again.
            if is_memory_short == (self.memory_used() >= self.shortage_threshold()) {
                return;
            }
        }
    }
}

impl State {
    fn lock_tasks(&self) -> MutexGuard<'_, Vec<AbortHandle>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self, reason: &'static str) {
        self.close_holder(reason, self.memory.load(Relaxed));
    }

    /// `bytes` is the memory that the log names.
    fn close_holder(&self, reason: &'static str, bytes: usize) {
        if !self.is_closing.swap(true, SeqCst) {
            self.lock_tasks().drain(..).for_each(|task| task.abort());
            refusals::count(refusals::Kind::Overload, reason);
            if let Some(suppressed) = LOG_LIMITER.admit(reason) {
                let address = self.source.map(tracing::field::display);
                tracing::warn!(address, bytes, suppressed, "{reason}");
            }
        }
    }

    fn must_wait(&self) -> bool {
        self.is_above_share.load(SeqCst) && self.responses.load(SeqCst) > self.transfer_share.load(SeqCst)
    }

    fn wake_unless_waiting(&self) {
        if !self.must_wait() {
            self.may_continue.notify_waiters();
        }
    }

    fn return_to_share(&self) {
        if self.is_above_share.swap(false, SeqCst) {
            self.may_continue.notify_waiters();
        }
    }

    fn add(&self, bytes: usize, purpose: Purpose) {
        self.memory.fetch_add(bytes, Relaxed);
        if purpose != Purpose::Other {
            self.transfers.fetch_add(bytes, SeqCst);
        }
        if purpose == Purpose::Response {
            self.responses.fetch_add(bytes, SeqCst);
        }
        let shared = &self.clients.0;
        shared.connection_bytes.fetch_add(bytes, SeqCst);
        shared.on_growth();
    }

    fn release(&self, bytes: usize, purpose: Purpose) {
        self.memory.fetch_sub(bytes, Relaxed);
        if purpose == Purpose::Response {
            self.responses.fetch_sub(bytes, SeqCst);
        }
        if purpose != Purpose::Other {
            let transfers = self.transfers.fetch_sub(bytes, SeqCst) - bytes;
            // Do not wait until the client has no transfers at all: with many calls at once, that may never happen.
            if transfers <= self.transfer_share.load(SeqCst) {
                self.return_to_share();
            } else if self.is_above_share.load(SeqCst) {
                self.wake_unless_waiting();
            }
        }
        let shared = &self.clients.0;
        shared.connection_bytes.fetch_sub(bytes, SeqCst);
        shared.on_release();
    }
}

impl Client {
    /// A client without limits, for tests and for connections that are not counted.
    pub fn unlimited() -> Self {
        Clients::new(usize::MAX, usize::MAX).new_client(None)
    }

    /// Adds a task that serves the connection. It is aborted when the connection must be closed.
    pub fn add_task(&self, task: AbortHandle) {
        let mut tasks = self.0.lock_tasks();
        if self.0.is_closing.load(SeqCst) { task.abort() } else { tasks.push(task) }
    }

    /// Returns whether the connection must end as soon as its requests have ended. `waker` wakes the calling task when
    /// this becomes true.
    pub fn must_end(&self, waker: &Waker) -> bool {
        self.0.waker.get_or_init(|| waker.clone());
        self.0.must_end.load(Relaxed) || self.0.clients.0.is_draining.load(Relaxed)
    }

    /// Waits until the calls of this connection must end, and returns the reason.
    pub async fn sent_away(&self) -> &'static str {
        self.0.sent_away.wait().await
    }

    /// All clients of the same listeners.
    pub fn all(&self) -> &Clients {
        &self.0.clients
    }

    /// Records that the client has sent something.
    pub fn on_received(&self) {
        self.0.last_received.store(self.0.clients.0.newest_id.load(Relaxed), Relaxed);
    }

    /// Number of calls in progress.
    pub fn calls(&self) -> usize {
        self.0.calls.load(Relaxed)
    }

    pub fn set_calls(&self, calls: usize) {
        self.0.calls.store(calls, Relaxed);
    }

    /// Counts a call as in progress until the returned value is dropped.
    pub fn begin_call(&self) -> CallInProgress {
        self.0.calls.fetch_add(1, Relaxed);
        CallInProgress(self.clone())
    }

    /// Returns whether memory is short and the unread responses of this connection exceed its share.
    pub fn must_wait(&self) -> bool {
        self.0.must_wait()
    }

    /// Returns whether a large request of this connection must be refused. The threshold is higher than for responses,
    /// because a request frees its memory without waiting for the client.
    pub fn must_refuse(&self) -> bool {
        self.0.is_above_share.load(Relaxed) && self.all().memory_used() >= self.all().memory_max() / 8 * 7
    }

    /// Waits while [`Self::must_wait`] is true. Called before a response is created.
    pub async fn wait_for_memory(&self) {
        while self.must_wait() {
            let mut may_continue = pin!(self.0.may_continue.notified());
            may_continue.as_mut().enable();
            if self.must_wait() {
                may_continue.await;
            }
        }
    }

    /// Counts memory for this client until the returned value is dropped.
    pub fn hold(&self, bytes: usize) -> HeldMemory {
        self.new_held(bytes, Purpose::Other)
    }

    /// Like [`Self::hold`], for a request that is being received or handled.
    pub fn hold_request(&self, bytes: usize) -> HeldMemory {
        self.new_held(bytes, Purpose::Request)
    }

    /// Like [`Self::hold`], for a response that the client has not read yet.
    pub fn hold_unread(&self, bytes: usize) -> HeldMemory {
        self.new_held(bytes, Purpose::Response)
    }

    fn new_held(&self, bytes: usize, purpose: Purpose) -> HeldMemory {
        let held = HeldMemory { client: self.clone(), bytes: 0.into(), purpose };
        held.resize(bytes);
        held
    }

    /// Like [`Self::hold`], but returns `None` if the memory is too small to be counted.
    pub fn hold_large(&self, bytes: usize) -> Option<HeldMemory> {
        (bytes > SMALL_BYTES).then(|| self.hold(bytes))
    }
}

pub struct CallInProgress(Client);

impl CallInProgress {
    pub fn client(&self) -> &Client {
        &self.0
    }
}

impl Drop for CallInProgress {
    fn drop(&mut self) {
        self.client().0.calls.fetch_sub(1, Relaxed);
    }
}

/// Memory that is held for a client.
pub struct HeldMemory {
    client: Client,
    bytes: AtomicUsize,
    purpose: Purpose,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Request,
    Response,
    /// Memory that may stay for long, such as that of watchers.
    Other,
}

impl HeldMemory {
    /// Changes the amount of memory. Small amounts are not counted.
    pub fn resize(&self, bytes: usize) {
        let bytes = if bytes <= SMALL_BYTES { 0 } else { bytes };
        if bytes == self.bytes() {
            return; // the usual case
        }
        let previous = self.bytes.swap(bytes, Relaxed);
        match bytes.cmp(&previous) {
            Ordering::Greater => self.client.0.add(bytes - previous, self.purpose),
            Ordering::Less => self.client.0.release(previous - bytes, self.purpose),
            Ordering::Equal => {}
        }
    }

    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    pub fn client(&self) -> &Client {
        &self.client
    }
}

impl Drop for HeldMemory {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const fn address(last: u8) -> Option<IpAddr> {
        Some(IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, last)))
    }

    const ADDRESSES: [Option<IpAddr>; 3] = [address(10), address(20), address(30)];

    async fn open(clients: &Clients, address: Option<IpAddr>) -> Option<OpenConnection> {
        timeout(Duration::from_secs(10), clients.open(address, true)).await.expect("in time")
    }

    #[tokio::test]
    async fn only_large_clients_wait_for_memory() {
        let clients = Clients::new(10, 1_000_000);
        let large = open(&clients, ADDRESSES[0]).await.unwrap();
        // Another connection of the same address, and one of another address.
        let small = [open(&clients, ADDRESSES[0]).await.unwrap(), open(&clients, ADDRESSES[1]).await.unwrap()];
        let _small_memory = small.each_ref().map(|open| open.client.hold(10_000));
        let memory = large.client.hold_unread(400_000);
        assert!(!large.client.must_wait());
        memory.resize(500_000);
        assert!(large.client.must_wait() && small.iter().all(|open| !open.client.must_wait()));
        let waiting = large.client.wait_for_memory();
        tokio::pin!(waiting);
        assert!(timeout(Duration::from_millis(10), &mut waiting).await.is_err());
        memory.resize(100_000);
        timeout(Duration::from_secs(10), waiting).await.expect("the client may continue");
        drop(memory);
        assert_eq!(clients.memory_used(), 20_000);
        assert_eq!(clients.memory_max(), 1_000_000);
    }

    #[tokio::test]
    async fn responses_wait_for_unread_responses_but_not_for_requests() {
        let clients = Clients::new(10, 1_000_000);
        let connections = [open(&clients, ADDRESSES[0]).await.unwrap(), open(&clients, ADDRESSES[1]).await.unwrap()];
        let [client, other] = connections.each_ref().map(|open| &open.client);
        // Each of the two addresses has a share of 250,000 bytes.
        let _other_memory = other.hold(10_000);
        let _writes = client.hold_request(600_000);
        assert!(!client.must_wait());
        let responses = client.hold_unread(300_000);
        assert!(client.must_wait() && client.must_refuse());
        let mut waiting = pin!(client.wait_for_memory());
        assert!(timeout(Duration::from_millis(10), &mut waiting).await.is_err());
        responses.resize(200_000);
        timeout(Duration::from_secs(10), waiting).await.expect("the writes keep no response waiting");
    }

    #[tokio::test]
    async fn a_client_continues_when_it_is_back_at_its_share() {
        let clients = Clients::new(10, 1_000_000);
        let idle = open(&clients, ADDRESSES[0]).await.unwrap();
        let busy = open(&clients, ADDRESSES[1]).await.unwrap();
        // Memory stays short, because of calls that never end.
        let _calls = idle.client.hold(500_000);
        let _next_transfer = busy.client.hold_unread(10_000);
        let large = busy.client.hold_unread(300_000);
        assert!(busy.client.must_wait());
        drop(large);
        assert!(!busy.client.must_wait());
    }

    #[tokio::test]
    async fn largest_connection_is_closed_at_the_limit() {
        let clients = Clients::new(10, 1_000_000);
        let mut connections = Vec::new();
        for (address, bytes) in [(ADDRESSES[0], 300_000), (ADDRESSES[0], 400_000), (ADDRESSES[1], 250_000)] {
            let open = open(&clients, address).await.unwrap();
            let (client, memory) = (open.client.clone(), open.client.hold(bytes));
            let task = tokio::spawn(async move {
                let _held = (open, memory);
                std::future::pending::<()>().await;
            });
            client.add_task(task.abort_handle());
            connections.push(task);
        }
        let newest = open(&clients, ADDRESSES[2]).await.unwrap();
        let _memory = newest.client.hold(100_000);
        assert!(connections.remove(1).await.is_err_and(|e| e.is_cancelled()));
        assert_eq!(clients.memory_used(), 650_000);
        assert!(connections.iter().all(|task| !task.is_finished()));
    }

    #[tokio::test]
    async fn the_limit_holds_after_a_closed_connection_has_exceeded_it() {
        let clients = Clients::new(10, 1_000_000);
        let first = open(&clients, ADDRESSES[0]).await.unwrap();
        let second = open(&clients, ADDRESSES[1]).await.unwrap();
        let memory = second.client.hold(600_000);
        drop(first.client.hold(900_000));
        assert!(first.client.0.is_closing.load(Relaxed) && !second.client.0.is_closing.load(Relaxed));
        memory.resize(1_100_000);
        assert!(second.client.0.is_closing.load(Relaxed));
    }

    #[tokio::test]
    async fn new_connection_replaces_an_idle_one() {
        let clients = Clients::new(3, usize::MAX);
        let open_in_task = async |address, has_call: bool| {
            let open = open(&clients, address).await?;
            let (client, call) = (open.client.clone(), has_call.then(|| open.client.begin_call()));
            let task = tokio::spawn(async move {
                let _held = (open, call);
                std::future::pending::<()>().await;
            });
            client.add_task(task.abort_handle());
            Some((client, task))
        };
        let (active, active_task) = open_in_task(ADDRESSES[0], false).await.unwrap();
        let (_, idle_task) = open_in_task(ADDRESSES[0], false).await.unwrap();
        active.on_received();
        let (_, busy_task) = open_in_task(ADDRESSES[0], true).await.unwrap();
        open_in_task(ADDRESSES[0], true).await.unwrap();
        assert!(idle_task.await.is_err_and(|e| e.is_cancelled()));
        open_in_task(ADDRESSES[0], true).await.unwrap();
        assert!(active_task.await.is_err_and(|e| e.is_cancelled()));
        // Now all connections are in use. Only a client of another address may still replace one of them.
        assert!(open_in_task(ADDRESSES[0], true).await.is_none());
        open_in_task(ADDRESSES[1], true).await.unwrap();
        assert!(busy_task.await.is_err_and(|e| e.is_cancelled()));
    }

    #[test]
    fn the_share_of_an_address_is_at_least_one_connection() {
        let clients = Clients::new(2, usize::MAX);
        let calls = [0, 0, 1].map(|n| clients.new_client(ADDRESSES[n]).begin_call());
        let connections = (0..).zip(calls.iter().map(|call| call.client().0.clone())).collect();
        assert!(close_idle(&connections, 2, ADDRESSES[2]));
        assert_eq!(calls.map(|call| call.client().0.is_closing.load(Relaxed)), [true, false, false]);
    }

    #[test]
    fn an_address_above_its_share_replaces_no_connection_of_one_below() {
        let clients = Clients::new(4, usize::MAX);
        let bystander = clients.new_client(ADDRESSES[0]);
        let greedy = [(); 3].map(|()| clients.new_client(ADDRESSES[1]));
        let connections = (0..).zip(greedy.iter().chain([&bystander]).map(|client| client.0.clone())).collect();
        let mut calls = Vec::from_iter(greedy.iter().map(Client::begin_call));
        assert!(!close_idle(&connections, 4, ADDRESSES[1]));
        calls.pop();
        assert!(close_idle(&connections, 4, ADDRESSES[1]), "it may replace its own idle connection");
        assert!(!bystander.0.is_closing.load(Relaxed));
    }

    #[tokio::test]
    async fn some_connections_are_reserved_for_clients_on_this_machine() {
        let clients = Clients::new(16, usize::MAX);
        let mut busy = Vec::new();
        while let Some(open) = clients.open(ADDRESSES[0], false).await {
            let call = open.client.begin_call();
            busy.push((open, call));
        }
        assert_eq!(busy.len(), 12);
        assert!(open(&clients, None).await.is_some());
    }

    #[test]
    fn addresses_of_one_network_are_one_client() {
        let source = |text: &str| source_address(text.parse().unwrap());
        assert_eq!(source("2001:db8::1"), source("2001:db8::ffff:0:0:2"));
        assert_ne!(source("2001:db8::1"), source("2001:db8:0:1::1"));
        assert_eq!(source("::ffff:192.0.2.1"), source("192.0.2.1"));
    }
}
