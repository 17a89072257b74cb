//! Admits a write. The numbers of the steps are those in the head of [`super`].

use std::{
    borrow::Cow,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_control::accounts::budgets::{Budgets, Shortage};
use actd_kit::{
    actor::{Gate, LARGE_BYTES, Permit, tuning::AUTO},
    memory::Reservation,
};
use actd_store::request::{self, LoggedRequest, Outcome, Response, durations::RequestKind, stages};

use super::{
    Class, branches, budgets, classify, deletions,
    large_write_lock::LargeWriteLock,
    memory,
    plan::{self, Plan},
    responses,
    shedding::{Queue, QueuedCall},
};
use crate::node::{Branches, Caller, Error, Replica};

/// Interval at which a write checks whether others still reserve the rest of a quota.
const RESERVATION_POLL: Duration = Duration::from_millis(5);

/// The right to propose a write.
pub(crate) struct Admitted {
    /// Travels with the proposal.
    pub permit: Permit,
    /// When raft must stop waiting for the commit.
    pub deadline: Instant,
}

/// What a write holds until raft or the applier has answered, even if its client has disconnected.
#[derive(Default)]
pub(crate) struct Held {
    /// The memory for a large response. It is needed only while the client is connected.
    pub response: Option<Permit>,
    permits: Vec<Permit>,
    memory: Reservation,
    lock: Option<LargeWriteLock>,
    queued: Option<QueuedCall>,
    /// The result of its compares, if a transaction was admitted for only one of its branches.
    predicted_success: Option<bool>,
}

impl Held {
    /// Notes the outcome of the write, even if its client has disconnected.
    pub(crate) fn finish(&mut self, outcome: &Outcome) {
        let has_timed_out = matches!(outcome, Err(request::Error::Timeout | request::Error::DeadlineExceeded));
        if let Some(queued) = self.queued.take()
            && !has_timed_out
        {
            queued.finish();
        }
    }

    pub(crate) fn check_prediction(&self, replica: &Replica, outcome: &Outcome, admitted_at: Instant) {
        if let Ok(Response::Txn(response)) = outcome
            && self.predicted_success == Some(!response.succeeded)
        {
            replica.limits().predictions.note_wrong(admitted_at.elapsed());
        }
    }
}

/// Waits for all that a write needs, and adds it to `held`. `logged` is `None` for a membership change.
///
/// Rare steps are boxed, so that the future of a plain write stays small.
pub(crate) async fn admit(
    replica: &Arc<Replica>,
    caller: &Caller,
    logged: Option<&LoggedRequest>,
    entry_bytes: usize,
    held: &mut Held,
) -> Result<Admitted, Error> {
    let limits = replica.limits();
    let kind = logged.map_or(RequestKind::MemberChange, |logged| logged.request.kind());
    let mut plan = Plan::of(&replica.view().load(), logged);
    // Operators need administration most when the member is overloaded.
    if kind.is_administration() && Box::pin(replica.check_permission(caller, |user| user.check_root())).await.is_ok() {
        plan.class = Class::Priority;
    }
    let caller = &*classify(replica, Cow::Borrowed(caller), plan.keys, plan.class);

    // Steps 3 and 4.
    if let Some(request) = plan.keys {
        budgets::wait(budgets::take_of_prefixes(replica, caller, request)?).await;
        request.for_each_use(Branches::Expected, &mut |operation| operation.count(replica, caller));
    }
    let stored_bytes = entry_bytes + plan.cost.copied_bytes as usize;
    let had_budget = budgets::has_owner_limits(caller);
    budgets::wait(budgets::take_of_owner(replica, caller, stored_bytes)?).await;

    // Steps 5 and 6. The lock comes first, so that nobody waits for it with a permit that its holder needs.
    let needs_lock = LargeWriteLock::is_needed(replica, &plan.cost);
    if needs_lock {
        // The proposal for the lock must not change the stage of this call.
        held.lock = stages::scope(None, LargeWriteLock::acquire(replica, caller)).await?;
    }
    let has_large_response = plan.cost.response_bytes >= LARGE_BYTES as u64;
    if has_large_response {
        held.response = Box::pin(responses::reserve(replica, caller, &plan, entry_bytes)).await?;
    }
    if needs_lock || has_large_response {
        // A client can prolong these waits, and let the ranges grow meanwhile.
        plan = Plan::of(&replica.view().load(), logged);
    }

    // Step 7. The prediction applies only to time and memory. Space is reserved for both branches.
    let predicted = branches::predict(replica, &plan);
    held.predicted_success = predicted.map(|branch| branch.succeeded);
    let likely = predicted.map_or(plan.cost, |branch| branch.cost);
    let long_work_bytes = plan::long_work_bytes(&likely);
    let queue = if long_work_bytes.is_some() { Queue::LongWrites } else { Queue::Writes };
    held.queued = Some(limits.shedding.arrive(queue, caller)?);

    // Step 8.
    let deadline = caller.deadline_within(replica.settings().request_timeout);
    let waiter = Waiter { replica, caller, deadline };
    if plan.cost.copied_values > 0 {
        Box::pin(waiter.enter_copy_gates(&plan, held)).await?;
    }

    // Step 9.
    if let Some(bytes) = long_work_bytes {
        held.permits.push(waiter.enter(&limits.long_writes, bytes).await?);
        // This queue can take seconds, so a budget that an operator has set meanwhile must refuse its part, too. The
        // delay is skipped, because the write would hold its permit meanwhile.
        if !had_budget {
            budgets::take_of_owner(replica, caller, stored_bytes)?;
        }
    }

    // Step 10. The applier cannot refuse a branch that was not predicted, so both must fit.
    if let Some(logged) = logged.filter(|_| memory::must_reserve(&plan.cost)) {
        let reserving = memory::reserve(replica, caller, &logged.request, &plan.cost);
        let reserving = Box::pin(tokio::time::timeout_at(deadline.into(), reserving));
        held.memory = reserving.await.map_err(|_| request::Error::DeadlineExceeded)??;
        if predicted.is_some() {
            held.memory.shrink_to(likely.memory_bytes);
        }
    }

    // Steps 11 to 13. Space is reserved last, so that writes that still wait at a gate do not hold it.
    let work_bytes = stored_bytes + plan.work_bytes(&likely) as usize;
    let permit = if kind == RequestKind::LimitChange {
        // It must reach the other members even if this member's applier is stuck. It may be what ends the overload.
        waiter.enter(&limits.urgent_proposals, entry_bytes).await?
    } else if plan.keys.is_some() && replica.accounts().budgets.current().limits_sizes() {
        Box::pin(waiter.enter_within_quotas(&plan, work_bytes, held)).await?
    } else {
        waiter.enter(&limits.proposals, work_bytes).await?
    };
    held.permits.extend(deletions::reserve_tombstones(replica, &plan.cost)?);
    Ok(Admitted { permit, deadline })
}

/// A write that waits at gates.
struct Waiter<'a> {
    replica: &'a Replica,
    caller: &'a Caller,
    deadline: Instant,
}

impl Waiter<'_> {
    /// A write that gets no permit is not proposed, and has no effect (D-16).
    async fn enter(&self, gate: &Gate, bytes: usize) -> Result<Permit, Error> {
        match gate.try_enter(bytes) {
            Some(permit) => Ok(permit),
            None => Box::pin(self.wait_at(gate, bytes)).await,
        }
    }

    async fn wait_at(&self, gate: &Gate, bytes: usize) -> Result<Permit, Error> {
        let knob = &self.replica.limits().gate_timeout;
        let began = Instant::now();
        let gate_timeout = Duration::from_micros(knob.value());
        let has_gate_timeout = self.caller.class.rules().gate_timeout
            && knob.value() != AUTO
            && gate_timeout < self.deadline.saturating_duration_since(began);
        let end = if has_gate_timeout { began + gate_timeout } else { self.deadline };
        match tokio::time::timeout_at(end.into(), gate.enter_from(self.caller.source(), bytes)).await {
            Ok(entered) => Ok(entered?),
            Err(_) if has_gate_timeout => {
                knob.add_wait(began, end);
                Err(request::Error::TooManyRequests.into())
            }
            Err(_) => Err(request::Error::DeadlineExceeded.into()),
        }
    }

    fn budgets(&self) -> Arc<Budgets> {
        Arc::clone(&self.replica.accounts().budgets.current())
    }

    /// A value can grow before it is copied, so each one counts with the largest possible size.
    async fn enter_copy_gates(&self, plan: &Plan<'_>, held: &mut Held) -> Result<(), Error> {
        let value_bytes_max = self.replica.settings().max_request_bytes;
        for (prefix, gate) in self.budgets().copy_gates() {
            let values = plan.growth(&self.replica.view().load().kv, prefix.as_bytes()).copied_values as usize;
            if values > 0 {
                held.permits.push(self.enter(gate, values.saturating_mul(value_bytes_max)).await?);
            }
        }
        Ok(())
    }

    /// Enters the gate `proposals`, and reserves the growth of the write in the quotas of its prefixes.
    async fn enter_within_quotas(&self, plan: &Plan<'_>, work_bytes: usize, held: &mut Held) -> Result<Permit, Error> {
        let Self { replica, caller, deadline } = *self;
        let quotas = self.budgets();
        let mut first_in_line = None;
        loop {
            let permit = self.enter(&replica.limits().proposals, work_bytes).await?;
            let queue = match quotas.reserve(replica.view(), |view, prefix| plan.growth(view, prefix)) {
                Ok(reserved) => {
                    held.permits.extend(reserved);
                    return Ok(permit);
                }
                Err(Shortage::Full { prefix }) => return Err(budgets::full_prefix_error(replica, caller, prefix)),
                Err(Shortage::Reserved { queue }) => queue,
            };
            drop(permit);
            // Other writes have reserved the rest of a quota. Only the first write in that quota's queue polls.
            if first_in_line.is_none() {
                first_in_line = Some(self.enter(queue, 0).await?);
            } else if Instant::now() < deadline {
                tokio::time::sleep(RESERVATION_POLL).await;
            } else {
                return Err(request::Error::DeadlineExceeded.into());
            }
        }
    }
}
