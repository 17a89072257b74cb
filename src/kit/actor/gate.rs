//! Admission control: a [`Permit`] stands for one slot and a number of bytes of a [`Gate`].
//!
//! The message that carries a request also carries its permit. The permit is released when it is dropped: when the work
//! is done or the message is lost. While the gate is full, callers wait in a [`FairQueue`]. Code that releases permits
//! must never wait for one: that could deadlock.
//!
//! While callers wait, releasing a permit locks the queue and admits the next caller. The applier must not do this
//! work, so it passes permits on with its answers. [`forbid_locks`] checks this.

use std::{
    cell::Cell,
    io,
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
    stopwatch::{LONG_WAIT, Reason, Stopwatch},
    tuning::Setting,
};
use crate::metrics::{AtomicHistogram, SHORT_TIME_BUCKETS};

/// If this many callers wait at a gate, further ones are refused, unless their owner uses less than an equal share of
/// the queue.
pub(super) const WAITING_MAX: usize = 10_000;
/// The fixed cost of a request, which is added to its size in bytes. Fair shares are measured in this unit.
pub const REQUEST_COST: u64 = 4 << 10;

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
    /// A further limit on the slots in use. See [`Gate::set_window`].
    window: AtomicUsize,
    /// Runs while callers wait because of the window.
    window_reached: Stopwatch,
    long_waits: Stopwatch,
    /// The waits that have ended. Callers that are admitted at once do not count.
    wait_times: AtomicHistogram,
}

/// Number of slots or bytes of a gate that are in use, and their limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    pub used: usize,
    pub max: usize,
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
        self.used.try_update(SeqCst, SeqCst, add).is_ok()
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
    admit: oneshot::Sender<()>,
}

/// The caller was refused, because too many of its owner's requests wait already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many requests are waiting")]
pub struct QueueFull;

/// One slot and some bytes of a gate, released on drop.
#[derive(Debug)]
pub struct Permit {
    gate: Gate,
    bytes: usize,
}

impl Permit {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes a second permit of the same size, even if the gate is full. For work that outlives its request.
    pub fn duplicate(&self) -> Self {
        self.gate.take(self.bytes)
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
    /// Reserves `amount` until the permit is dropped. Also returns how much others have reserved. Read the current use
    /// of the resource after this call. Otherwise a request that ends in between is missing in both numbers.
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

/// Until the result is dropped, a debug assertion fails if this thread releases a permit or locks a gate in another
/// way.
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
        self.gate.0.wait_times.record(waited);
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
            window: usize::MAX.into(),
            window_reached: Stopwatch::default(),
            long_waits: Stopwatch::default(),
            wait_times: AtomicHistogram::new(SHORT_TIME_BUCKETS),
        }))
    }

    fn queue(&self) -> MutexGuard<'_, FairQueue<Waiter>> {
        self.assert_may_lock();
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the permit for a slot and `bytes` bytes that are already taken.
    fn permit(&self, bytes: usize) -> Permit {
        Permit { gate: self.clone(), bytes }
    }

    fn assert_may_lock(&self) {
        // Unwinding drops permits, which locks the gate. A second panic at that point would abort the process.
        debug_assert!(MAY_LOCK.get() || thread::panicking(), "this thread must not lock the gate {}", self.0.name);
    }

    fn try_take(&self, bytes: usize) -> bool {
        if !self.0.slots.try_take(1, self.0.window.load(SeqCst)) {
            return false;
        }
        let taken = self.0.bytes.try_take(bytes, usize::MAX);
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
                self.0.cancelled.update(SeqCst, SeqCst, |cancelled| cancelled.saturating_sub(1));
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
            queue.push(source, REQUEST_COST + bytes as u64, Waiter { bytes, admit });
            self.0.waiting.fetch_add(1, SeqCst);
        }
        let mut waiting = WaitGuard { gate: self, bytes, admitted, has_permit: false, began };
        self.admit_waiting();
        (&mut waiting.admitted).await.expect("a caller stays in the queue until it is admitted");
        waiting.has_permit = true;
        Ok(self.permit(bytes))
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
        let inner = &*self.0;
        let (slots, bytes, window) = (self.slot_usage(), self.byte_usage(), self.window());
        if bytes.used as f64 / bytes.max as f64 > slots.used as f64 / window as f64 {
            &inner.bytes.reached
        } else if window < slots.max {
            &inner.window_reached
        } else {
            &inner.slots.reached
        }
    }

    /// Takes a permit without waiting. Returns `None` if the gate is full or other callers wait.
    pub fn try_enter(&self, bytes: usize) -> Option<Permit> {
        let is_free = self.0.waiting.load(SeqCst) == 0 && self.try_take(bytes);
        is_free.then(|| self.permit(bytes))
    }

    /// Like [`Self::try_enter`], but overtakes waiting callers.
    pub fn try_enter_ahead_of_queue(&self, bytes: usize) -> Option<Permit> {
        self.try_take(bytes).then(|| self.permit(bytes))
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

    /// Admits at most so many requests at a time, even if the gate has more slots. So the others wait at the gate,
    /// where owners take turns, and not in the mailboxes behind it, which are served in arrival order.
    pub fn set_window(&self, slots: usize) {
        self.0.window.store(slots, SeqCst);
        self.admit_waiting();
    }

    /// Returns the value of [`Self::set_window`], or the gate's slots if these are fewer.
    pub fn window(&self) -> usize {
        self.0.window.load(Relaxed).min(self.slot_usage().max)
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
        self.0.wait_times.sum()
    }

    pub fn wait_times(&self) -> &AtomicHistogram {
        &self.0.wait_times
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
