//! Sheds load: rejects calls early under lasting overload. [`actd_kit::actor::shedding`] has the rule. This module applies it at the
//! start of a call, to its wait in the socket, and at the gates for writes and for the reader. A rejected call has had no effect.
//!
//! Only reads and writes of keys and grants of leases are shed, and only if they have a deadline. Nothing is shed that could orphan a
//! lock: the steps of our own locks and elections, and the requests of [`Replica::is_lock_step`].
//!
//! With `gate_timeout=unlimited`, nothing is shed.

use std::{
    borrow::Cow,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use actd_client::pb::etcdserverpb::{
    DeleteRangeRequest, RangeRequest, TxnRequest, range_request::SortTarget, request_op::Request as Op,
};
use actd_kit::actor::{
    Gate, Knob, Permit, Source, Stats,
    shedding::{Queue, QueuedCall, Shares, Shedder},
    tuning::UNLIMITED,
};
use actd_store::mvcc::txn;

use super::{
    Caller, Error, Limits, Replica,
    key_request::{KeyRequest, Permission},
};

pub(super) struct Shedding {
    gate_timeout: Knob,
    /// By the number of the runtime. Only its own thread locks each of them, and only for calls that have waited.
    sockets: Vec<Mutex<Sockets>>,
}

struct Sockets {
    shedder: Shedder,
    shares: Shares,
    /// The measure of progress for `shedder`.
    begun_calls: u64,
}

/// The result of the checks that a call has passed so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShedState {
    Unchecked,
    /// [`Replica::start_early`] has counted the call, and has let it start. A gate can still shed it.
    Started,
    /// A lock could be orphaned if the call were shed.
    LockStep,
}

impl Shedding {
    pub(super) fn new(raft: &Stats, client_threads: usize) -> Self {
        let sockets =
            |_| Sockets { shedder: Shedder::new(Queue::Socket), shares: Shares::default(), begun_calls: 0 }.into();
        Self { gate_timeout: raft.knob("gate_timeout"), sockets: (0..=client_threads).map(sockets).collect() }
    }

    fn sockets(&self, caller: &Caller) -> MutexGuard<'_, Sockets> {
        self.sockets[caller.runtime_number()].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn may_shed(&self, caller: &Caller) -> bool {
        caller.may_be_shed() && self.gate_timeout.value() != UNLIMITED
    }

    /// Fails if the call has waited too long before its start.
    pub(super) fn check_start(&self, caller: &Caller) -> Result<(), Error> {
        let waited = caller.waited();
        if waited.is_zero() || caller.shed_state == ShedState::Started {
            return Ok(());
        }
        let now = Instant::now();
        let sockets = &mut *self.sockets(caller);
        let is_quiet = sockets.shares.count(now, caller.source());
        let Some(timeout) = caller.deadline.map(|deadline| deadline.saturating_duration_since(now)) else {
            return Ok(());
        };
        sockets.begun_calls += 1;
        sockets.shedder.note_wait(now, timeout, sockets.begun_calls);
        if waited >= timeout {
            sockets.shedder.note_miss(now, QueuedCall { waited, timeout });
        }
        match !is_quiet && self.may_shed(caller) && sockets.shedder.must_reject(now, QueuedCall { waited, timeout }) {
            true => Err(Error::Shed),
            false => Ok(()),
        }
    }

    /// Waits at a full gate. The call can be shed if it has a `deadline`. See [`Gate::enter_or_shed`] for `progress`.
    pub(super) async fn enter(
        &self,
        gate: &Gate,
        caller: &Caller,
        source: Source,
        bytes: usize,
        deadline: Option<Instant>,
        progress: impl Fn() -> u64,
    ) -> Result<Permit, Error> {
        let began = Instant::now();
        let entered = match deadline.filter(|_| self.may_shed(caller)) {
            Some(deadline) => gate.enter_or_shed(source, bytes, deadline, progress).await.map_err(Error::from),
            None => gate.enter_from(source, bytes).await.map_err(Error::from),
        };
        caller.memory().note_gate_wait(caller.waited() + began.elapsed());
        entered
    }
}

impl Replica {
    /// Returns whether calls have lately missed their deadlines in the sockets of this caller's thread, or at the gate for writes.
    pub(crate) fn is_overloaded(&self, caller: &Caller) -> bool {
        self.limits.proposals.is_overloaded() || self.limits.shedding.sockets(caller).shedder.has_evidence(Instant::now)
    }

    /// Fails if [`Self::begin_key_request`] or the gate for writes would shed this request. Never fails for a possible step of a lock.
    pub(crate) fn start_early(&self, caller: Caller, request: KeyRequest<'_>) -> Result<ShedState, Error> {
        let is_write = match request {
            KeyRequest::Range(range) if finds_neighbour(range) => return Ok(ShedState::Unchecked),
            _ if deletion_of(request).is_some() => return Ok(ShedState::Unchecked),
            KeyRequest::Range(_) => false,
            KeyRequest::Txn(txn) => !txn::is_read_only(txn),
            KeyRequest::Put(_) | KeyRequest::Delete(_) => true,
        };
        let Limits { shedding, proposals, proposal_window, .. } = self.limits();
        let caller = self.caller_for_key(Cow::Owned(caller), request.first_key());
        proposal_window.note_wait(&caller);
        shedding.check_start(&caller)?;
        let deadline = caller.deadline.filter(|_| is_write && shedding.may_shed(&caller));
        if deadline.is_some_and(|deadline| proposals.sheds_at_once(caller.source(), deadline - caller.waited())) {
            return Err(Error::Shed);
        }
        Ok(if caller.waited().is_zero() { ShedState::Unchecked } else { ShedState::Started })
    }

    /// Returns the caller for all further steps of a read or write, unless its call is shed at once.
    pub(super) async fn begin_key_request<'a>(
        &self,
        caller: Cow<'a, Caller>,
        permission: &mut Permission<'_>,
    ) -> Result<Cow<'a, Caller>, Error> {
        let mut caller = self.caller_for_key(caller, permission.request.first_key());
        if caller.deadline.is_some() && self.is_lock_step(permission).await {
            caller.to_mut().shed_state = ShedState::LockStep;
        }
        self.limits.shedding.check_start(&caller)?;
        Ok(caller)
    }

    /// Returns whether a request may be a step of a lock or an election that a client runs, and would leave its key behind if it failed.
    async fn is_lock_step(&self, permission: &mut Permission<'_>) -> bool {
        if let KeyRequest::Range(range) = permission.request {
            return finds_neighbour(range);
        }
        let Some(deletion) = deletion_of(permission.request) else { return false };
        // If the key is missing, this member may be behind the one through which it was put.
        let may_be_leased =
            self.view.load().kv.index.get(&deletion.key, i64::MAX).is_none_or(|key| key.lease_bytes > 0);
        // A caller without the permission must not learn anything about the key.
        may_be_leased || !permission.is_granted().await
    }
}

/// A waiter finds the key before its own with such a range. If that fails, Go's `Campaign` does not resign.
fn finds_neighbour(range: &RangeRequest) -> bool {
    range.limit == 1 && range.sort_target == SortTarget::Create as i32
}

/// Returns the deletion of a request that deletes one key, and writes nothing else.
fn deletion_of(request: KeyRequest<'_>) -> Option<&DeleteRangeRequest> {
    let deletion = match request {
        KeyRequest::Range(_) | KeyRequest::Put(_) => None,
        KeyRequest::Delete(delete) => Some(delete),
        KeyRequest::Txn(txn) => only_deletion(txn),
    };
    deletion.filter(|deletion| deletion.range_end.is_empty())
}

/// Returns the deletion of a transaction whose success branch writes nothing else.
fn only_deletion(txn: &TxnRequest) -> Option<&DeleteRangeRequest> {
    let mut writes =
        txn.success.iter().filter_map(|op| op.request.as_ref()).filter(|op| !matches!(op, Op::RequestRange(_)));
    match (writes.next(), writes.next()) {
        (Some(Op::RequestDeleteRange(deletion)), None) => Some(deletion),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::{PutRequest, RequestOp};

    use super::*;

    #[test]
    fn a_transaction_releases_a_lock_if_it_writes_only_one_deletion() {
        let is_release = |ops: &[&Op]| {
            let success = ops.iter().map(|op| RequestOp { request: Some((*op).clone()) }).collect();
            only_deletion(&TxnRequest { success, ..Default::default() }).is_some()
        };
        let delete = &Op::RequestDeleteRange(DeleteRangeRequest::default());
        let (range, put) = (&Op::RequestRange(RangeRequest::default()), &Op::RequestPut(PutRequest::default()));
        assert!(is_release(&[delete]) && is_release(&[range, delete]));
        assert!(!is_release(&[]) && !is_release(&[delete, put]) && !is_release(&[delete, delete]));
    }
}
