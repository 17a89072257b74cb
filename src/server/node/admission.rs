//! Admits writes by what they cause ([`Cost`]), before they are proposed. The applier cannot do this: its results must not
//! depend on this member's disk, memory or budgets.
//!
//! | a write that | waits at | is refused if |
//! |---|---|---|
//! | keeps the applier busy | the gate `long_writes` | it is shed (`shedding.rs`), even without a deadline of its client |
//! | has `ignore_value` | the gate of each prefix with a budget of bytes | |
//! | adds keys or bytes | the gate of a prefix whose rest is reserved by others | they exceed the budget of a prefix |
//! | deletes many keys | | no quorum has the disk space for their tombstones (`deletions.rs`) |
//! | deletes, copies or returns much | for the other large requests, if they have reserved the memory | this member has no memory for it |
//!
//! The writes in progress count, too. Each holds its [`Admission`] until raft or the applier has answered, even if its client
//! has disconnected. The memory for a long response is needed only while the client is connected, so
//! `kv.rs` reserves it.
//!
//! The applier works in the order of the log, so nothing can overtake a long write after its admission. `long_writes` keeps
//! this queue short. That is why short writes, linearizable reads, logins and changes of limits go on during an overload.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_control::accounts::budgets::{Growth, Shortage};
use actd_kit::{
    actor::{Gate, LARGE_BYTES, Permit, ReadKind},
    memory::{Reservation, SMALL_REQUEST_BYTES},
};
use actd_store::{
    mvcc::{self, cost::Cost, memory},
    request::{self, LoggedRequest, Request, durations::RequestKind},
};

use super::{Caller, Error, Replica, large_write_lock::LargeWriteLock};

/// The applier's work is measured in bytes: it needs a few milliseconds for each MiB. These are the bytes for a visited key, and
/// for a row that is read, written or deleted.
const KEY_COST: u64 = 32;
const ROW_COST: u64 = 640;
/// A request whose work is not estimated counts as expensive, such as a compaction.
const UNKNOWN_WORK_BYTES: u64 = 32 << 10;
/// The estimate for a revocation counts at most this many keys. With these, it already counts as expensive.
const COUNTED_KEYS_MAX: usize = (UNKNOWN_WORK_BYTES / ROW_COST) as usize;
/// A write is long if its keys and rows count as more than this,
const SHORT_COST_MAX: u64 = 256 << 10;
/// or if the rows that it reads are larger than this. The update of a single large value is not long.
const SHORT_READ_BYTES_MAX: u64 = 4 << 20;

/// A deletion of so many keys passes even if the memory is short. Otherwise a full member could never be freed.
const UNCHECKED_DELETED_KEYS_MAX: u64 = 1_000;

/// Interval at which a write checks whether others still reserve the rest of a budget.
const RESERVATION_POLL: Duration = Duration::from_millis(5);

/// The permits that a write holds besides the one of the gate `proposals`.
#[derive(Default)]
pub(super) struct Admission {
    permits: Vec<Permit>,
    memory: Reservation,
    /// The result of its compares, if a transaction was admitted for only one of its branches.
    pub predicted_success: Option<bool>,
    /// The size of the entry, and the work of the applier.
    pub work_bytes: u64,
}

/// Returns the work for the keys that a write visits, reads and deletes.
fn search_bytes(cost: &Cost) -> u64 {
    cost.visited_keys * KEY_COST + (cost.read_rows + cost.deleted_keys) * ROW_COST
}

/// Returns the bytes that a write takes at the gate `long_writes`, or `None` if it is short.
pub(super) fn long_write_bytes(cost: &Cost) -> Option<usize> {
    let bytes = search_bytes(cost);
    let is_long = bytes > SHORT_COST_MAX || cost.read_bytes > SHORT_READ_BYTES_MAX;
    is_long.then_some((bytes + cost.read_bytes) as usize)
}

fn growth(request: &Request, view: &mvcc::View, prefix: &[u8]) -> Growth {
    match request {
        Request::Put(put) => Growth::of_put(view, prefix, put),
        Request::Txn(txn) => Growth::of_txn(view, prefix, txn),
        _ => Growth::default(),
    }
}

/// Visits each key of the request's ranges.
fn memory_bytes(request: &Request, view: &mvcc::View, bytes_max: u64) -> u64 {
    match request {
        Request::Put(put) => memory::of_put(view, put),
        Request::DeleteRange(delete) => memory::of_delete(view, delete),
        Request::Txn(txn) => memory::of_txn(view, txn, bytes_max),
        _ => 0,
    }
}

impl Replica {
    /// Waits for the budget of the owner and for all gates. Returns the permit of the gate `proposals`, and adds the others to
    /// `admission`. `logged` is `None` for a membership change.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        logged: Option<&LoggedRequest>,
        entry_bytes: usize,
        deadline: Instant,
        admission: &mut Admission,
    ) -> Result<Permit, Error> {
        self.limits.proposal_window.note_request(caller);
        let kind = logged.map_or(RequestKind::MemberChange, |logged| logged.request.kind());
        let cost = logged.and_then(|logged| self.cost_of(&logged.request));
        admission.work_bytes = entry_bytes as u64 + self.work_bytes(logged.map(|logged| &logged.request), cost);
        let Some((logged, cost)) = logged.zip(cost).filter(|(logged, cost)| self.must_admit_by_cost(logged, cost))
        else {
            if let Some(delay) = self.take_budget(caller, entry_bytes)? {
                delay.await;
            }
            return self.enter(&self.limits.proposals, caller, kind, entry_bytes, deadline).await;
        };
        // Boxed, so that the future of a plain write stays small.
        Box::pin(self.admit_by_cost(caller, &logged.request, cost, entry_bytes, deadline, admission)).await
    }

    /// Waits for a permit of `proposals`, or of a gate before it. A request that gets none is not proposed and has no effect (D-16).
    async fn enter(
        &self,
        gate: &Gate,
        caller: &Caller,
        kind: RequestKind,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Permit, Error> {
        // A change of limits must reach the other members even if this member's applier keeps the window full.
        let is_urgent = kind == RequestKind::LimitChange;
        if let Some(permit) = if is_urgent { gate.try_enter_ahead_of_queue(bytes) } else { gate.try_enter(bytes) } {
            return Ok(permit);
        }
        // Revocations and administration can end an overload.
        let may_refuse = !caller.is_member && !kind.is_administration() && kind != RequestKind::LeaseRevoke;
        // The client's own timer has started earlier.
        let client_deadline = caller.deadline.filter(|_| may_refuse).map(|own| deadline.min(own - caller.waited()));
        let applied_index = || self.view.load().applied_index;
        let entering = self.limits.shedding.enter(gate, caller, caller.source(), bytes, client_deadline, applied_index);
        // Boxed, so that the future of a write that does not wait stays small.
        Box::pin(self.limits.proposal_window.wait(entering, may_refuse, deadline)).await
    }

    fn cost_of(&self, request: &Request) -> Option<Cost> {
        let view = self.view.load();
        match request {
            Request::Put(put) => Some(Cost::of_put(&view.kv, put)),
            Request::DeleteRange(delete) => Some(Cost::of_delete(&view.kv, delete)),
            Request::Txn(txn) => Some(Cost::of_txn(&view.kv, txn)),
            _ => None,
        }
    }

    /// Returns all work of the applier for a write.
    fn work_bytes(&self, request: Option<&Request>, cost: Option<Cost>) -> u64 {
        match (request, cost) {
            (_, Some(cost)) => search_bytes(&cost) + cost.read_bytes + cost.puts * ROW_COST,
            (Some(Request::LeaseGrant(_)), _) => ROW_COST,
            (Some(Request::LeaseRevoke(revoke)), _) => {
                let keys = self.view.load().leases.keys(revoke.id).take(COUNTED_KEYS_MAX).count();
                (1 + keys as u64) * ROW_COST
            }
            _ => UNKNOWN_WORK_BYTES,
        }
    }

    /// Returns whether a write needs the checks of `admit_by_cost`. Other writes are admitted by the size of their entry.
    fn must_admit_by_cost(&self, logged: &LoggedRequest, cost: &Cost) -> bool {
        let is_small = cost.response_bytes.max(cost.tombstone_bytes) < LARGE_BYTES as u64
            && cost.memory_bytes <= SMALL_REQUEST_BYTES;
        let is_plain = is_small && cost.copied_values == 0 && long_write_bytes(cost).is_none();
        if is_plain && !self.accounts.budgets.current().limits_sizes() {
            return false;
        }
        // The applier refuses a request without permission at once. Its caller must learn nothing about the keys.
        self.view.load().is_permitted(logged)
    }

    async fn admit_by_cost(
        &self,
        caller: &Caller,
        request: &Request,
        cost: Cost,
        entry_bytes: usize,
        deadline: Instant,
        admission: &mut Admission,
    ) -> Result<Permit, Error> {
        let stored_bytes = entry_bytes + cost.copied_bytes as usize;
        let had_budget = caller.limited_owner().is_some_and(|owner| !owner.limits.is_unlimited());
        if let Some(delay) = self.take_budget(caller, stored_bytes)? {
            delay.await;
        }
        let enter = |gate, bytes| self.enter(gate, caller, request.kind(), bytes, deadline);
        let value_bytes_max = self.settings.max_request_bytes;
        let budgets = Arc::clone(&self.accounts.budgets.current());
        if cost.copied_values > 0 {
            for (prefix, gate) in budgets.copy_gates() {
                let values = growth(request, &self.view.load().kv, prefix.as_bytes()).copied_values as usize;
                if values > 0 {
                    admission.permits.push(enter(gate, values.saturating_mul(value_bytes_max)).await?);
                }
            }
        }
        let predicted = match request {
            Request::Txn(txn) => self.predict_short_branch(txn, &cost),
            _ => None,
        };
        admission.predicted_success = predicted.map(|branch| branch.succeeded);
        // The prediction applies only to time and memory. Space is reserved for both branches.
        let likely = predicted.map_or(cost, |branch| branch.cost);
        if let Some(bytes) = long_write_bytes(&likely) {
            // At the member's own timeout, a long write is wasted, too. And it delays all other writes.
            let caller = &caller.with_deadline(deadline);
            admission
                .permits
                .push(self.enter(&self.limits.long_writes, caller, request.kind(), bytes, deadline).await?);
            // This queue can take seconds, so a budget that an operator has set meanwhile must refuse its part, too. The delay
            // is skipped, because the write would hold its permit meanwhile.
            if !had_budget {
                self.take_budget(caller, stored_bytes)?;
            }
        }
        // The applier cannot refuse a branch that was not predicted, so both must fit.
        let reserving = tokio::time::timeout_at(deadline.into(), self.reserve_memory(caller, request, &cost));
        admission.memory = reserving.await.map_err(|_| request::Error::DeadlineExceeded)??;
        if predicted.is_some() {
            admission.memory.shrink_to(likely.memory_bytes);
        }
        // A long response has its memory from another gate.
        let response_bytes = likely.response_bytes as usize;
        let proposal_bytes =
            if self.is_long_response(response_bytes) { stored_bytes } else { stored_bytes.max(response_bytes) };
        let mut first_in_line = None;
        loop {
            // Reserve space last, so that writes that still wait at a gate do not hold it.
            let permit = enter(&self.limits.proposals, proposal_bytes).await?;
            let queue = match budgets.reserve(&self.view, |view, prefix| growth(request, view, prefix)) {
                Ok(reserved) => {
                    admission.permits.extend(reserved);
                    admission.permits.extend(self.reserve_tombstones(&cost)?);
                    return Ok(permit);
                }
                Err(Shortage::Full { prefix }) => return Err(self.full_prefix_error(caller, prefix)),
                Err(Shortage::Reserved { queue }) => queue,
            };
            drop(permit);
            // Other writes have reserved the rest of a budget. Only the first write in that budget's queue polls.
            if first_in_line.is_none() {
                first_in_line = Some(enter(queue, 0).await?);
            } else if Instant::now() < deadline {
                tokio::time::sleep(RESERVATION_POLL).await;
            } else {
                return Err(request::Error::DeadlineExceeded.into());
            }
        }
    }

    /// Reserves the memory that this member needs to apply a write. The other members need at most as much.
    async fn reserve_memory(&self, caller: &Caller, request: &Request, cost: &Cost) -> Result<Reservation, Error> {
        let limits = &self.limits;
        // The backup holds the new rows as records, as a block, and compressed.
        let backup_bytes = if self.backup.target.is_some() { 3 * cost.new_row_bytes() } else { 0 };
        // Other members may use more memory at the moment, for example until they have flushed an earlier deletion.
        let margin_bytes = if LargeWriteLock::is_needed(self, cost) { limits.free_memory.spare_bytes() } else { 0 };
        let bytes_bound = cost.memory_bytes + backup_bytes + margin_bytes;
        // Deleted keys stay in the index until a compaction, so a series of deletions must stop in time, too.
        if cost.deleted_keys > UNCHECKED_DELETED_KEYS_MAX && bytes_bound <= SMALL_REQUEST_BYTES {
            limits.free_memory.check_free(bytes_bound).map_err(Error::NoMemoryForWrite)?;
        }
        if let Some(reservation) = limits.free_memory.try_reserve(bytes_bound) {
            return Ok(reservation);
        }
        // The quick upper bound can be much too high. Estimate the write key by key before refusing it.
        let queued = limits.reader.queue(ReadKind::Search);
        let permit = limits.searches.enter_from(caller.source(), search_bytes(cost) as usize).await?;
        let (request, views) = (request.clone(), self.view.clone());
        let bytes_max = limits.free_memory.limit();
        let estimate = move || (memory_bytes(&request, &views.load_full().kv, bytes_max), permit).0;
        let bytes = queued.run(estimate).await? + backup_bytes + margin_bytes;
        limits.free_memory.reserve(bytes).await.map_err(Error::NoMemoryForWrite)
    }

    /// Returns whether the response to a write is longer than a single row can make it.
    pub(crate) fn is_long_response(&self, bytes: usize) -> bool {
        bytes > self.row_bytes_max()
    }

    pub(super) fn row_bytes_max(&self) -> usize {
        self.settings.max_request_bytes.saturating_add(LARGE_BYTES)
    }
}
