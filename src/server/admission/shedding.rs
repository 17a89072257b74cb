//! Load shedding: rejects calls with a deadline on arrival while the member is overloaded. This module counts the calls
//! of each [`Queue`], and asks that queue's [`Shedder`], which has the rule.
//!
//! A shedder's mutex is taken only for calls that were slow, and during an overload. With `gate_timeout=unlimited`,
//! nothing is shed.

use std::{
    borrow::Cow,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_kit::actor::{Gate, Knob, ReadKind, Reader, Stats, gate::REQUEST_COST, tuning::UNLIMITED};
use actd_replica::raft;
use actd_store::{apply::ViewCell, mvcc::txn};

use super::{
    Class, class, classify,
    shedder::{Call, Reading, Shedder},
};
use crate::node::{Caller, Error, Handles, KeyRequest, LocalMember};

/// The calls that wait for the same thing. An overload of one queue sheds no call of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queue {
    /// All reads, until their first attempt. They wait only for the thread of their connection.
    Gets,
    Writes,
    LongWrites,
    DiskReads,
    /// Reads that visit many keys for a few rows.
    Searches,
    /// Sorted and filtered lists, and long read-only transactions.
    WholeReads,
}

const QUEUES: usize = Queue::WholeReads as usize + 1;

pub(crate) struct Shedding {
    queues: [QueueState; QUEUES],
    gate_timeout: Knob,
    request_timeout: Duration,
    view: ViewCell,
    raft_status: Arc<raft::Status>,
    last_sync_micros: Arc<AtomicU64>,
    /// `None` only in unit tests.
    wal_writer: Option<Arc<Stats>>,
    long_writes: Gate,
    reader: Arc<Reader>,
}

struct QueueState {
    in_progress: AtomicU64,
    answers: AtomicU64,
    answered_cost: AtomicU64,
    /// A copy of [`Shedder::has_evidence`].
    is_overloaded: AtomicBool,
    shedder: Mutex<Shedder>,
}

/// A call in a queue. If it is dropped without [`Self::finish`], it has timed out or was canceled.
pub(crate) struct QueuedCall {
    shedding: Arc<Shedding>,
    queue: Queue,
    cost: u64,
    /// Set if a missed deadline of this call would be evidence of an overload.
    with_deadline: Option<CallWithDeadline>,
    is_answered: bool,
}

/// A call with a deadline that may be shed.
#[derive(Clone, Copy)]
struct CallWithDeadline {
    call: Call,
    /// When the client stops waiting. For a write, `call.timeout` can end earlier, because the member's own request
    /// timeout also limits it.
    client_deadline: Instant,
}

impl Shedding {
    pub(super) fn new(handles: &Handles, long_writes: Gate, reader: Arc<Reader>) -> Self {
        let new_queue = |_| QueueState {
            in_progress: 0.into(),
            answers: 0.into(),
            answered_cost: 0.into(),
            is_overloaded: false.into(),
            shedder: Shedder::new(Instant::now()).into(),
        };
        Self {
            queues: std::array::from_fn(new_queue),
            gate_timeout: handles.raft.stats.knob("gate_timeout"),
            request_timeout: handles.settings.request_timeout,
            view: handles.view.clone(),
            raft_status: handles.raft_status.clone(),
            last_sync_micros: handles.last_sync_micros.clone(),
            wal_writer: handles.registry.actors().iter().find(|actor| actor.name == "wal").cloned(),
            long_writes,
            reader,
        }
    }

    pub(crate) fn is_off(&self) -> bool {
        self.gate_timeout.value() == UNLIMITED
    }

    pub(crate) fn is_overloaded(&self, queue: Queue) -> bool {
        self.queues[queue as usize].is_overloaded.load(Relaxed) && !self.is_off()
    }

    /// Adds a call to a queue, unless it is shed. `bytes` is the call's work, as far as it is known.
    pub(crate) fn arrive(self: &Arc<Self>, queue: Queue, caller: &Caller, bytes: usize) -> Result<QueuedCall, Error> {
        let cost = REQUEST_COST + bytes as u64;
        let may_be_shed = caller.class.rules().shedding && caller.owner.is_some();
        let with_deadline = if may_be_shed { self.call_with_deadline(queue, caller, cost) } else { None };
        // For the queues `Gets` and `Writes`, `arrive_early` may have checked this call already. A second check would
        // count the call twice in its client's share.
        let was_checked = caller.has_arrived && matches!(queue, Queue::Gets | Queue::Writes);
        if may_be_shed && !was_checked && self.is_overloaded(queue) {
            if let Some(CallWithDeadline { call, .. }) = with_deadline {
                let is_rejected = self.with_shedder(queue, |shedder, reading| shedder.must_reject(reading, call));
                if is_rejected {
                    return Err(Error::Shed);
                }
            } else {
                let source = caller.source();
                self.with_shedder(queue, |shedder, reading| shedder.on_call_without_deadline(reading, source, cost));
            }
        }
        self.queues[queue as usize].in_progress.fetch_add(1, Relaxed);
        Ok(QueuedCall { shedding: self.clone(), queue, cost, with_deadline, is_answered: false })
    }

    /// Like [`Self::arrive`], for a call whose wait in this queue is over when it starts.
    pub(super) fn pass(self: &Arc<Self>, queue: Queue, caller: &Caller) -> Result<(), Error> {
        // Most calls have not waited and meet no overload. They skip the counters, which all threads share.
        if caller.waited().is_zero() && !self.is_overloaded(queue) {
            return Ok(());
        }
        let queued = self.arrive(queue, caller, 0)?;
        queued.finish();
        Ok(())
    }

    /// Returns the send time and the timeout by which the shedder judges a call. `None` for a call without a deadline.
    fn call_with_deadline(&self, queue: Queue, caller: &Caller, cost: u64) -> Option<CallWithDeadline> {
        let deadline = caller.deadline?;
        let now = Instant::now();
        // `deadline` was computed when the member read the call, so the time until then is the client's full timeout.
        // The client's own timer started earlier, when it sent the call.
        let client_timeout = deadline.saturating_duration_since(now);
        let sent_at = now - caller.waited();
        let timeout = match queue {
            // A write also fails if it is not committed within the member's own timeout.
            Queue::Writes | Queue::LongWrites => client_timeout.min(caller.waited() + self.request_timeout),
            Queue::Gets | Queue::DiskReads | Queue::Searches | Queue::WholeReads => client_timeout,
        };
        let call = Call { source: caller.source(), cost, sent_at, timeout };
        Some(CallWithDeadline { call, client_deadline: sent_at + client_timeout })
    }

    /// Locks the shedder of a queue, and passes it to `action` with the current state of the queue.
    fn with_shedder<T>(&self, queue: Queue, action: impl FnOnce(&mut Shedder, Reading) -> T) -> T {
        let state = &self.queues[queue as usize];
        let mut shedder = state.shedder.lock().unwrap_or_else(PoisonError::into_inner);
        // Read under the lock, so that the shedder never sees the time go backwards.
        let reading = self.read(queue);
        let result = action(&mut shedder, reading);
        state.is_overloaded.store(shedder.has_evidence(), Relaxed);
        result
    }

    fn read(&self, queue: Queue) -> Reading {
        let state = &self.queues[queue as usize];
        let answers = state.answers.load(Relaxed);
        let in_service = match queue {
            Queue::Gets => 0,
            Queue::Writes => self.raft_status.proposals_pending.load(Relaxed),
            Queue::LongWrites => used_slots(&self.long_writes),
            Queue::DiskReads => used_slots(self.reader.gate(ReadKind::Short)),
            Queue::Searches => used_slots(self.reader.gate(ReadKind::Search)),
            Queue::WholeReads => used_slots(self.reader.gate(ReadKind::List)),
        };
        let progress = match queue {
            Queue::Gets => answers,
            Queue::Writes | Queue::LongWrites => self.view.load().applied_index,
            Queue::DiskReads | Queue::Searches | Queue::WholeReads => self.reader.stats.handled_messages(),
        };
        let now = Instant::now();
        let is_write = matches!(queue, Queue::Writes | Queue::LongWrites);
        Reading {
            now,
            in_progress: state.in_progress.load(Relaxed),
            in_service,
            sync_time: if is_write { self.sync_time(now) } else { Duration::ZERO },
            answers,
            answered_cost: state.answered_cost.load(Relaxed),
            progress,
        }
    }

    /// Returns the duration of the last WAL fsync, or of the current one if that has already taken longer.
    fn sync_time(&self, now: Instant) -> Duration {
        let last = Duration::from_micros(self.last_sync_micros.load(Relaxed));
        match self.wal_writer.as_ref().and_then(|actor| actor.current_turn(now)) {
            Some((_, current)) => last.max(current),
            None => last,
        }
    }
}

fn used_slots(gate: &Gate) -> u64 {
    gate.slot_usage().used as u64
}

/// Applies load shedding to a call that has just been read from its socket, before a task is spawned for it. Returns
/// `None` if only the call's handler can decide. Otherwise, drop the returned `QueuedCall` when the task starts, and
/// mark the task's caller as [arrived](Caller::has_arrived).
pub(crate) fn arrive_early(
    local: &LocalMember,
    caller: Caller,
    request: KeyRequest<'_>,
    request_bytes: usize,
) -> Result<Option<QueuedCall>, Error> {
    let (queue, class, bytes) = match request {
        KeyRequest::Range(_) => (Queue::Gets, Class::of_read(request), 0),
        KeyRequest::Txn(txn) if txn::is_read_only(txn) => (Queue::Gets, Class::of_read(request), 0),
        // This deletion may release a lock, and is then never shed. That depends on whether its key has a lease, which
        // a caller without the permission must not learn. Only the handler checks permissions, so leave the decision to
        // it.
        _ if class::released_key(request).is_some() => return Ok(None),
        _ => (Queue::Writes, Class::Ordinary, request_bytes),
    };
    let caller = classify(local, Cow::Owned(caller), Some(request), class);
    let mut queued = local.limits().shedding.arrive(queue, &caller, bytes)?;
    // The handler reports whether the call misses its deadline, so this early entry in the queue must not report it.
    queued.with_deadline = None;
    Ok(Some(queued))
}

impl QueuedCall {
    /// Notes that the work for this call is done.
    pub(crate) fn finish(mut self) {
        self.is_answered = true;
    }
}

impl Drop for QueuedCall {
    fn drop(&mut self) {
        let state = &self.shedding.queues[self.queue as usize];
        if self.is_answered {
            state.answers.fetch_add(1, Relaxed);
            state.answered_cost.fetch_add(self.cost, Relaxed);
        }
        if let Some(CallWithDeadline { call, client_deadline }) = self.with_deadline {
            let now = Instant::now();
            if call.is_slow(now) {
                // A client cancels its call a little before the deadline that it has told us. So an unanswered call
                // counts as a miss from 15/16 of its timeout on.
                let deadline = if self.is_answered { client_deadline } else { call.sent_at + call.timeout * 15 / 16 };
                let has_missed = now >= deadline;
                self.shedding
                    .with_shedder(self.queue, |shedder, reading| shedder.on_slow_call(reading, call, has_missed));
            }
        }
        // Leave the queue only after reporting to the shedder. The shedder takes an empty queue for one that moves, so
        // timeouts that empty a stalled queue would otherwise look like progress.
        state.in_progress.fetch_sub(1, Relaxed);
    }
}
