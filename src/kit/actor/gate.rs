//! Admission control: a [`Permit`] stands for one slot and a number of bytes of a [`Gate`].
//!
//! The message that carries a request also carries its permit. The permit is released when it is dropped: when the work
//! is done or the message is lost. While the gate is full, callers wait in a [`FairQueue`]. Code that releases permits
//! must never wait for one: that could deadlock.
//!
//! Under lasting overload, [`Gate::enter_or_shed`] rejects callers that have waited for half of their time ([`super::shedding`]).
//!
//! While callers wait, releasing a permit locks the queue and admits the next caller. The applier must not do this work,
//! so it passes permits on with its answers. [`forbid_locks`] checks this.

use std::{
    cell::Cell,
    io,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{
            AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    thread,
    time::{Duration, Instant},
};

use actd_client::admin::limits::Kind;
use tokio::sync::oneshot;

use super::{
    fair_queue::{FairQueue, Source},
    knobs::{self, Reading},
    shedding::{Queue, QueuedCall, Shedder},
    stopwatch::{LONG_WAIT, Reason, Stopwatch},
    tuning::Setting,
};

/// If this many callers wait at a gate, further ones are refused, unless their owner uses less than an equal share of the
/// queue.
pub(super) const WAITING_MAX: usize = 10_000;
/// The fixed cost that a request's owner is charged, in addition to its size in bytes.
const REQUEST_COST: u64 = 4 << 10;

#[derive(Clone, Debug)]
pub struct Gate(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: &'static str,
    slots: Resource,
    bytes: Resource,
    /// Number of callers that have had to wait since the process started.
    total_waits: AtomicU64,
    /// Number of callers in `queue`, including cancelled ones, which are removed later.
    waiting: AtomicUsize,
    /// Number of cancelled callers that are still in `queue`.
    cancelled: AtomicUsize,
    queue: Mutex<FairQueue<Waiter>>,
    /// Additional limits on the slots and bytes in use, which follow the load. See [`Gate::set_window`].
    window_slots: AtomicUsize,
    window_bytes: AtomicUsize,
    /// Runs while callers wait because of the window.
    window_reached: Stopwatch,
    long_waits: Stopwatch,
    /// The sum of the waits of all callers, as far as they have ended.
    wait_nanos: AtomicU64,
    shedder: Mutex<Shedder>,
}

/// Number of slots or bytes of a gate that are in use, and their limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    pub used: usize,
    pub max: usize,
}

/// The number and size of requests that a gate admits at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    pub slots: usize,
    pub bytes: usize,
}

/// The slots or the bytes of a gate. The limit can change at any time.
#[derive(Debug)]
struct Resource {
    used: AtomicUsize,
    max: AtomicUsize,
    /// Runs while callers wait because of this limit.
    reached: Stopwatch,
}

impl Resource {
    fn new(max: usize) -> Self {
        Self { used: 0.into(), max: max.into(), reached: Stopwatch::default() }
    }

    /// Takes `n` slots or bytes, unless this would exceed the limit. If nothing is in use, any number is admitted, so
    /// that a request larger than the limit does not wait forever.
    fn try_take(&self, n: usize, window: usize) -> bool {
        let max = self.max.load(SeqCst).min(window);
        let add = |used: usize| (used == 0 || used.saturating_add(n) <= max).then(|| used + n);
        self.used.fetch_update(SeqCst, SeqCst, add).is_ok()
    }

    fn release(&self, n: usize, gate: &str) {
        let used = self.used.fetch_sub(n, SeqCst);
        assert!(used >= n, "gate {gate}: more was released than acquired");
    }

    fn usage(&self) -> Usage {
        Usage { used: self.used.load(Relaxed), max: self.max.load(Relaxed) }
    }
}

#[derive(Debug)]
struct Waiter {
    bytes: usize,
    began: Instant,
    admit: oneshot::Sender<()>,
}

/// The caller was refused, because too many of its owner's requests wait already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many requests wait")]
pub struct QueueFull;

/// Why [`Gate::enter_or_shed`] has given no permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    QueueFull,
    Shed,
}

/// One slot and some bytes of a gate, released on drop.
#[derive(Debug)]
pub struct Permit {
    gate: Gate,
    bytes: usize,
    /// Set if the caller has a deadline, and has waited long for this permit.
    deadline: Option<Box<Deadline>>,
}

/// Tells the gate's shedder if it is dropped too late.
#[derive(Debug)]
struct Deadline {
    gate: Gate,
    began: Instant,
    missed_at: Instant,
    timeout: Duration,
}

impl Drop for Deadline {
    fn drop(&mut self) {
        let now = Instant::now();
        if now >= self.missed_at {
            self.gate.shedder().note_miss(now, QueuedCall { waited: now - self.began, timeout: self.timeout });
        }
    }
}

impl Permit {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reduces the permit to `bytes` bytes and releases the rest. Does nothing if the permit has fewer bytes.
    pub fn shrink_to(&mut self, bytes: usize) {
        if let Some(rest) = self.bytes.checked_sub(bytes).filter(|rest| *rest > 0) {
            self.bytes = bytes;
            self.gate.0.bytes.release(rest, self.gate.0.name);
            self.gate.admit_waiting();
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.gate.release(self.bytes);
        self.gate.admit_waiting();
    }
}

/// Counts what the requests in progress will use of a resource whose limit the caller checks, such as disk space.
#[derive(Clone, Debug)]
pub struct Reservations(Gate);

impl Default for Reservations {
    fn default() -> Self {
        Self(Gate::new("reservations", usize::MAX, usize::MAX))
    }
}

impl Reservations {
    /// Reserves `amount` until the permit is dropped. Also returns how much others have reserved. Read the current use of the
    /// resource after this call. Otherwise a request that ends in between is missing in both numbers.
    pub fn reserve(&self, amount: u64) -> (Permit, u64) {
        let Self(gate) = self;
        gate.0.slots.used.fetch_add(1, SeqCst);
        let by_others = gate.0.bytes.used.fetch_add(amount as usize, SeqCst);
        (gate.permit(amount as usize), by_others as u64)
    }
}

thread_local! {
    static MAY_LOCK: Cell<bool> = const { Cell::new(true) };
}

/// Restores the previous value of `MAY_LOCK` when it is dropped.
#[must_use]
pub struct LockRule(bool);

impl Drop for LockRule {
    fn drop(&mut self) {
        MAY_LOCK.set(self.0);
    }
}

/// Until the result is dropped, a debug assertion fails if this thread releases a permit or locks a gate in another way.
pub fn forbid_locks() -> LockRule {
    LockRule(MAY_LOCK.replace(false))
}

/// Drops a message whose receiver has stopped. Nobody else can release its permits, so [`forbid_locks`] does not apply.
pub fn drop_undeliverable<T>(message: T) {
    let _rule = LockRule(MAY_LOCK.replace(true));
    drop(message);
}

/// Held by a caller while it waits in the queue. If the caller is cancelled, dropping this guard lets other callers
/// proceed.
struct WaitGuard<'a> {
    gate: &'a Gate,
    bytes: usize,
    admitted: oneshot::Receiver<()>,
    /// Whether the caller has received its permit.
    has_permit: bool,
    began: Instant,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let waited = self.began.elapsed();
        self.gate.0.wait_nanos.fetch_add(waited.as_nanos() as u64, Relaxed);
        if waited > LONG_WAIT {
            self.gate.0.long_waits.add(self.began + LONG_WAIT, self.began + waited);
        }
        if self.has_permit {
            return;
        }
        self.admitted.close();
        // If the gate has already taken a slot and bytes for this caller, release them.
        if self.admitted.try_recv().is_ok() {
            return drop(self.gate.permit(self.bytes));
        }
        let inner = &self.gate.0;
        // Remove cancelled callers only when there are many, because the removal visits all callers.
        if inner.cancelled.fetch_add(1, SeqCst) >= inner.waiting.load(SeqCst) / 2 {
            let mut queue = self.gate.queue();
            inner.waiting.fetch_sub(queue.remove_cancelled(|waiter| waiter.admit.is_closed()), SeqCst);
            inner.cancelled.store(0, SeqCst);
            self.gate.note_reached_limit();
        }
        // The next caller may need fewer bytes than the cancelled one, so it may fit now.
        self.gate.admit_waiting();
    }
}

impl Gate {
    pub fn new(name: &'static str, slots: usize, bytes: usize) -> Self {
        Self(Arc::new(Inner {
            name,
            slots: Resource::new(slots),
            bytes: Resource::new(bytes),
            total_waits: 0.into(),
            waiting: 0.into(),
            cancelled: 0.into(),
            queue: Mutex::default(),
            window_slots: usize::MAX.into(),
            window_bytes: usize::MAX.into(),
            window_reached: Stopwatch::default(),
            long_waits: Stopwatch::default(),
            wait_nanos: 0.into(),
            shedder: Shedder::new(Queue::Gate).into(),
        }))
    }

    fn queue(&self) -> MutexGuard<'_, FairQueue<Waiter>> {
        self.assert_may_lock();
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn shedder(&self) -> MutexGuard<'_, Shedder> {
        self.0.shedder.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the permit for a slot and `bytes` bytes that are already taken.
    fn permit(&self, bytes: usize) -> Permit {
        Permit { gate: self.clone(), bytes, deadline: None }
    }

    fn assert_may_lock(&self) {
        // Unwinding drops permits, which locks the gate. A second panic at that point would abort the process.
        debug_assert!(MAY_LOCK.get() || thread::panicking(), "this thread must not lock the gate {}", self.0.name);
    }

    fn try_take(&self, bytes: usize) -> bool {
        self.try_take_within(bytes, self.0.window_slots.load(SeqCst), self.0.window_bytes.load(SeqCst))
    }

    fn try_take_within(&self, bytes: usize, window_slots: usize, window_bytes: usize) -> bool {
        if !self.0.slots.try_take(1, window_slots) {
            return false;
        }
        let taken = self.0.bytes.try_take(bytes, window_bytes);
        if !taken {
            self.0.slots.release(1, self.0.name);
        }
        taken
    }

    fn release(&self, bytes: usize) {
        self.0.bytes.release(bytes, self.0.name);
        self.0.slots.release(1, self.0.name);
    }

    /// Admits waiting callers until the next one does not fit.
    fn admit_waiting(&self) {
        // Also checked if nobody waits, so that tests find a mistake without a full gate.
        self.assert_may_lock();
        // Without waiting callers the lock is not needed. No caller is missed: each caller first increments `waiting`
        // and then looks for free space, while a release first frees the space and then reads `waiting`.
        if self.0.waiting.load(SeqCst) == 0 {
            return;
        }
        let mut queue = self.queue();
        while let Some(waiter) = queue.next() {
            let is_cancelled = waiter.admit.is_closed();
            if !is_cancelled && !self.try_take(waiter.bytes) {
                break;
            }
            let waiter = queue.pop(!is_cancelled).expect("`next` has returned this caller");
            if self.0.waiting.fetch_sub(1, SeqCst) == 1 {
                self.0.cancelled.store(0, SeqCst);
            }
            if is_cancelled {
                let _ = self.0.cancelled.fetch_update(SeqCst, SeqCst, |cancelled| cancelled.checked_sub(1));
            } else if waiter.admit.send(()).is_err() {
                self.release(waiter.bytes);
            }
        }
        self.note_reached_limit();
    }

    /// Waits until a slot and `bytes` bytes are free, and takes them. A request for more bytes than the limit is
    /// admitted when no other request is in progress.
    pub async fn enter(&self, bytes: usize) -> Permit {
        self.enter_from(Source::MEMBER, bytes).await.expect("the member itself is never refused")
    }

    /// Like [`Self::enter`], for a request of a client. If too many callers wait, refuses those whose owner has filled
    /// the queue.
    pub async fn enter_from(&self, source: Source, bytes: usize) -> Result<Permit, QueueFull> {
        if let Some(permit) = self.try_enter(bytes) {
            return Ok(permit);
        }
        self.0.total_waits.fetch_add(1, Relaxed);
        let began = Instant::now();
        let (admit, admitted) = oneshot::channel();
        {
            let mut queue = self.queue();
            if queue.is_full_for(source, WAITING_MAX) {
                return Err(QueueFull);
            }
            queue.push(source, REQUEST_COST + bytes as u64, Waiter { bytes, began, admit });
            self.0.waiting.fetch_add(1, SeqCst);
        }
        let mut waiting = WaitGuard { gate: self, bytes, admitted, has_permit: false, began };
        self.admit_waiting();
        (&mut waiting.admitted).await.expect("a caller stays in the queue until it is admitted");
        waiting.has_permit = true;
        Ok(self.permit(bytes))
    }

    /// Returns whether callers wait here, and have lately missed their deadlines.
    pub fn is_overloaded(&self) -> bool {
        self.waiting() > 0 && self.shedder().has_evidence(Instant::now)
    }

    /// Returns whether [`Self::enter_or_shed`] would reject a call without letting it wait.
    pub fn sheds_at_once(&self, source: Source, deadline: Instant) -> bool {
        // Work with steps does not wait in the order of its arrival.
        let oldest = || self.queue().oldest(source).map(|waiter| waiter.began);
        let Some(began) = (source.steps_left == 0 && self.is_overloaded()).then(oldest).flatten() else { return false };
        let now = Instant::now();
        self.shedder().must_reject_new(now, QueuedCall { waited: now - began, timeout: deadline - now })
    }

    /// Like [`Self::enter_from`], for a call that may be shed. The caller must stop waiting at `deadline`, and keep the permit until
    /// the work is done. `progress` returns a number that changes while the work behind this gate gets done.
    pub async fn enter_or_shed(
        &self,
        source: Source,
        bytes: usize,
        deadline: Instant,
        progress: impl Fn() -> u64,
    ) -> Result<Permit, Rejection> {
        if self.sheds_at_once(source, deadline) {
            return Err(Rejection::Shed);
        }
        let began = Instant::now();
        let timeout = deadline.saturating_duration_since(began);
        // A client cancels its call a little before our deadline.
        let mut watched = Deadline { gate: self.clone(), began, missed_at: deadline - timeout / 16, timeout };
        let mut entering = pin!(self.enter_from(source, bytes));
        let entered = 'wait: {
            for waited in [Queue::Gate.short_wait(timeout), Queue::Gate.long_wait(timeout)] {
                if let Ok(entered) = tokio::time::timeout_at((began + waited).into(), &mut entering).await {
                    break 'wait entered;
                }
                let mut shedder = self.shedder();
                let now = Instant::now();
                shedder.note_wait(now, timeout, progress());
                if shedder.must_reject(now, QueuedCall { waited, timeout }) {
                    return Err(Rejection::Shed);
                }
            }
            entering.await
        };
        let mut permit = entered.map_err(|QueueFull| Rejection::QueueFull)?;
        let now = Instant::now();
        self.shedder().note_wait(now, timeout, progress());
        watched.missed_at = deadline;
        // If a call that has hardly waited here is late, there is another reason.
        permit.deadline = (now - began >= timeout / 8).then(|| Box::new(watched));
        Ok(permit)
    }

    fn stopwatches(&self) -> [&Stopwatch; 3] {
        [&self.0.slots.reached, &self.0.bytes.reached, &self.0.window_reached]
    }

    /// Runs the stopwatch of the limit for which callers wait, and stops the others. The queue must be locked.
    fn note_reached_limit(&self) {
        let reached = (self.0.waiting.load(SeqCst) > 0).then(|| self.tightest_limit());
        for stopwatch in self.stopwatches() {
            stopwatch.set(Reason::Limit, reached.is_some_and(|reached| std::ptr::eq(reached, stopwatch)), Instant::now);
        }
    }

    /// Returns the stopwatch of the limit of which the largest part is in use.
    fn tightest_limit(&self) -> &Stopwatch {
        let Window { slots, bytes } = self.window();
        let inner = &*self.0;
        let share = |resource: &Resource, limit: usize| resource.usage().used as f64 / limit as f64;
        let lacks_slots = share(&inner.slots, slots) >= share(&inner.bytes, bytes);
        let (resource, limit) = if lacks_slots { (&inner.slots, slots) } else { (&inner.bytes, bytes) };
        let is_limited_by_window = limit < resource.usage().max;
        if is_limited_by_window { &inner.window_reached } else { &resource.reached }
    }

    /// Takes a permit without waiting. Returns `None` if the gate is full or other callers wait.
    pub fn try_enter(&self, bytes: usize) -> Option<Permit> {
        let is_free = self.0.waiting.load(SeqCst) == 0 && self.try_take(bytes);
        is_free.then(|| self.permit(bytes))
    }

    /// Like [`Self::try_enter`], but overtakes waiting callers. For requests of the member itself that cannot wait.
    pub fn try_enter_ahead_of_queue(&self, bytes: usize) -> Option<Permit> {
        self.try_take_within(bytes, usize::MAX, usize::MAX).then(|| self.permit(bytes))
    }

    /// Takes a permit even if the gate is full. For memory that is already in use.
    pub fn take(&self, bytes: usize) -> Permit {
        self.0.slots.used.fetch_add(1, SeqCst);
        self.0.bytes.used.fetch_add(bytes, SeqCst);
        self.permit(bytes)
    }

    /// Runs blocking `work` on a new thread as soon as a slot is free, so the number of slots limits the threads for
    /// this kind of work. Once started, the work runs to its end and keeps its slot until then, even if its caller is
    /// cancelled.
    pub async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        self.run_blocking_from(Source::MEMBER, work).await
    }

    /// Like [`Self::run_blocking`], for work of a client.
    pub async fn run_blocking_from<T: Send + 'static>(
        &self,
        source: Source,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.enter_from(source, 1).await.map_err(io::Error::other)?;
        let job = move || {
            let _permit = permit;
            work()
        };
        super::jobs::run_on_thread(self.0.name, job).await
    }

    /// Changes the limits while the gate is in use. Requests in progress are not affected.
    pub fn resize(&self, slots: usize, bytes: usize) {
        self.0.slots.max.store(slots, SeqCst);
        self.0.bytes.max.store(bytes, SeqCst);
        self.admit_waiting();
    }

    /// Admits at most this number and size of requests at a time, even if the limits are higher. So the others wait at the
    /// gate, where owners take turns, and not in the mailboxes behind it, which are served in arrival order.
    pub fn set_window(&self, slots: usize, bytes: usize) {
        self.0.window_slots.store(slots, SeqCst);
        self.0.window_bytes.store(bytes, SeqCst);
        self.admit_waiting();
    }

    /// Returns the values of [`Self::set_window`], or the gate's limits if these are lower.
    pub fn window(&self) -> Window {
        let slots = self.0.window_slots.load(Relaxed);
        let bytes = self.0.window_bytes.load(Relaxed);
        Window { slots: slots.min(self.slot_usage().max), bytes: bytes.min(self.byte_usage().max) }
    }

    /// The total time in which at least one caller has waited.
    pub fn busy_time(&self, now: Instant) -> Duration {
        self.stopwatches().iter().map(|stopwatch| stopwatch.total(now)).sum()
    }

    /// The part of [`Self::busy_time`] in which the window was the reason.
    pub fn window_wait(&self, now: Instant) -> Duration {
        self.0.window_reached.total(now)
    }

    /// The sum of the waits of all callers, as far as they have ended.
    pub fn total_wait_time(&self) -> Duration {
        Duration::from_nanos(self.0.wait_nanos.load(Relaxed))
    }

    /// The total time in which a caller had waited for more than [`LONG_WAIT`], as far as these waits have ended.
    pub fn long_wait_time(&self, now: Instant) -> Duration {
        self.0.long_waits.total(now)
    }

    pub fn knobs(&self, now: Instant) -> impl Iterator<Item = Reading> {
        knobs::of(Kind::Gate, self.name()).map(move |info| {
            let resource = if info.key == "slots" { &self.0.slots } else { &self.0.bytes };
            let setting = Setting::new(Kind::Gate, info.name, info.key);
            let Usage { used, max } = resource.usage();
            let waited = resource.reached.total(now);
            Reading { setting, help: info.help, value: max as u64, used: used as f64, waited }
        })
    }

    pub fn name(&self) -> &'static str {
        self.0.name
    }

    pub fn slot_usage(&self) -> Usage {
        self.0.slots.usage()
    }

    pub fn byte_usage(&self) -> Usage {
        self.0.bytes.usage()
    }

    /// Number of callers that have had to wait since the process started.
    pub fn total_waits(&self) -> u64 {
        self.0.total_waits.load(Relaxed)
    }

    /// Number of callers that are waiting now.
    pub fn waiting(&self) -> usize {
        self.0.waiting.load(Relaxed).saturating_sub(self.0.cancelled.load(Relaxed))
    }
}
