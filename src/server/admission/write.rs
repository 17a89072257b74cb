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
use actd_store::request::{self, LoggedRequest, Outcome, Response, durations::RequestKind};

use super::{
    Class, branches, budgets, classify, deletions, memory,
    plan::{self, Plan},
    responses,
    shedding::{Queue, QueuedCall},
};
use crate::node::{Branches, Caller, Error, LocalMember};

/// While other writes have reserved the rest of a prefix's quota, a waiting write retries its reservation at this
/// interval.
const RESERVATION_POLL: Duration = Duration::from_millis(5);

/// The right to propose a write.
pub(crate) struct Admitted {
    /// The write's permit from the gate for proposals. It is passed to raft with the proposal.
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
    queued: Option<QueuedCall>,
    /// The predicted result of a transaction's compares, if the transaction was admitted with the cost of only one
    /// branch.
    predicted_success: Option<bool>,
}

impl Held {
    /// Notes the outcome of the write, even if its client has disconnected.
    pub(crate) fn finish(&mut self, outcome: &Outcome) {
        let has_timed_out = matches!(outcome, Err(request::Error::Timeout | request::Error::DeadlineExceeded));
        let Some(queued) = self.queued.take() else { return };
        // A write that has timed out leaves its queue without an answer, so that load shedding sees the miss.
        if !has_timed_out {
            queued.finish();
        }
    }

    /// Pauses the prediction of branches if this write has run another branch than the one that it was admitted for.
    pub(crate) fn check_prediction(&self, local: &LocalMember, outcome: &Outcome, admitted_at: Instant) {
        let Some(predicted_success) = self.predicted_success else { return };
        let Ok(Response::Txn(response)) = outcome else { return };
        if response.succeeded != predicted_success {
            local.limits().predictions.note_wrong(admitted_at.elapsed());
        }
    }
}

/// Waits for all that a write needs, and adds it to `held`. `logged` is `None` for a membership change.
///
/// Rare steps are boxed, so that the future of a plain write stays small.
pub(crate) async fn admit(
    local: &LocalMember,
    caller: &Caller,
    logged: Option<&LoggedRequest>,
    entry_bytes: usize,
    held: &mut Held,
) -> Result<Admitted, Error> {
    let limits = local.limits();
    let kind = match logged {
        Some(logged) => logged.request.kind(),
        None => RequestKind::MemberChange,
    };
    let mut plan = Plan::of(&local.view().load(), logged);
    // Give root's administration requests priority, because operators need them most when the member is overloaded.
    if kind.is_administration() {
        let is_root = Box::pin(local.check_permission(caller, |user| user.check_root())).await.is_ok();
        if is_root {
            plan.class = Class::Priority;
        }
    }
    let caller = &*classify(local, Cow::Borrowed(caller), plan.keys, plan.class);

    // Steps 3 and 4: the rate limits of the prefixes, and of the owner.
    if let Some(request) = plan.keys {
        let prefix_delay = budgets::take_of_prefixes(local, caller, request)?;
        budgets::wait(prefix_delay).await;
        request.for_each_use(Branches::Expected, &mut |operation| operation.count(local, caller));
    }
    let stored_bytes = entry_bytes + plan.cost.copied_bytes as usize;
    let had_owner_limits = budgets::has_owner_limits(caller);
    let owner_delay = budgets::take_of_owner(local, caller, stored_bytes)?;
    budgets::wait(owner_delay).await;

    // Step 5: the memory for a large response.
    if plan.cost.response_bytes >= LARGE_BYTES as u64 {
        held.response = Box::pin(responses::reserve(local, caller, &plan, entry_bytes)).await?;
        // A client can prolong that wait, and meanwhile add keys to the write's ranges. So estimate the cost again.
        plan = Plan::of(&local.view().load(), logged);
    }

    // A transaction may be admitted with the cost of the branch that it will probably run. The prediction is used only
    // for the applier's time and for memory. Quotas and disk space are reserved for both branches.
    let predicted = branches::predict(local, &plan);
    held.predicted_success = predicted.map(|branch| branch.succeeded);
    let likely_cost = match predicted {
        Some(branch) => branch.cost,
        None => plan.cost,
    };

    // Step 6: load shedding.
    let long_work_bytes = plan::long_work_bytes(&likely_cost);
    let work_bytes = stored_bytes + plan.work_bytes(&likely_cost) as usize;
    let queue = if long_work_bytes.is_some() { Queue::LongWrites } else { Queue::Writes };
    held.queued = Some(limits.shedding.arrive(queue, caller, long_work_bytes.unwrap_or(work_bytes))?);

    // Step 7: the gates for values that `ignore_value` copies.
    let deadline = caller.deadline_within(local.settings().request_timeout);
    let waiter = Waiter { local, caller, deadline };
    if plan.cost.copied_values > 0 {
        Box::pin(waiter.enter_copy_gates(&plan, held)).await?;
    }

    // Step 8: the gate for writes that keep the applier busy.
    if let Some(bytes) = long_work_bytes {
        let permit = waiter.enter(&limits.long_writes, bytes).await?;
        held.permits.push(permit);
        // The wait at this gate can take seconds. If an operator has given the owner a rate limit meanwhile, apply the
        // limit now, so that it can refuse the write. Ignore the delay that it returns, because the write would hold
        // the gate while it sleeps.
        if !had_owner_limits {
            budgets::take_of_owner(local, caller, stored_bytes)?;
        }
    }

    // Step 9: the memory to apply the write. The applier cannot refuse a branch that was not predicted, so both
    // branches must fit. Only the memory of the predicted one stays reserved.
    if let Some(logged) = logged
        && memory::must_reserve(&plan.cost)
    {
        let reserving = memory::reserve(local, caller, &logged.request, &plan.cost);
        held.memory = match Box::pin(tokio::time::timeout_at(deadline.into(), reserving)).await {
            Ok(reserved) => reserved?,
            Err(_) => return Err(request::Error::DeadlineExceeded.into()),
        };
        if predicted.is_some() {
            held.memory.shrink_to(likely_cost.memory_bytes);
        }
    }

    // Steps 10 to 12: the gate for proposals, the quotas of prefixes, and disk space. Space is reserved last, so that
    // writes that still wait at a gate do not hold it.
    let permit = if kind == RequestKind::LimitChange {
        // A change of limits may be what ends an overload. It uses the gate for urgent proposals, so that it reaches
        // the other members even if this member's applier is stuck.
        waiter.enter(&limits.urgent_proposals, entry_bytes).await?
    } else if plan.keys.is_some() && local.accounts().budgets.current().limits_sizes() {
        Box::pin(waiter.enter_within_quotas(&plan, work_bytes, held)).await?
    } else {
        waiter.enter(&limits.proposals, work_bytes).await?
    };
    if let Some(disk_space) = deletions::reserve_tombstones(local, &plan.cost)? {
        held.permits.push(disk_space);
    }
    Ok(Admitted { permit, deadline })
}

/// A write that waits at gates.
struct Waiter<'a> {
    local: &'a LocalMember,
    caller: &'a Caller,
    deadline: Instant,
}

impl Waiter<'_> {
    /// Takes a permit from `gate`, and waits for it if necessary. A write that gets no permit is not proposed, and has
    /// no effect (D-16).
    async fn enter(&self, gate: &Gate, bytes: usize) -> Result<Permit, Error> {
        match gate.try_enter(bytes) {
            Some(permit) => Ok(permit),
            None => Box::pin(self.wait_at(gate, bytes)).await,
        }
    }

    async fn wait_at(&self, gate: &Gate, bytes: usize) -> Result<Permit, Error> {
        let knob = &self.local.limits().gate_timeout;
        let began = Instant::now();
        let gate_timeout = Duration::from_micros(knob.value());
        let time_left = self.deadline.saturating_duration_since(began);
        let is_knob_set = knob.value() != AUTO;
        let has_gate_timeout = self.caller.class.rules().gate_timeout && is_knob_set && gate_timeout < time_left;
        let end = if has_gate_timeout { began + gate_timeout } else { self.deadline };

        let entering = gate.enter_from(self.caller.source(), bytes);
        match tokio::time::timeout_at(end.into(), entering).await {
            Ok(entered) => Ok(entered?),
            Err(_) if has_gate_timeout => {
                knob.add_wait(began, end);
                Err(request::Error::TooManyRequests.into())
            }
            Err(_) => Err(request::Error::DeadlineExceeded.into()),
        }
    }

    fn budgets(&self) -> Arc<Budgets> {
        Arc::clone(&self.local.accounts().budgets.current())
    }

    /// A put with `ignore_value` copies the key's current value. Each prefix with a quota has a gate for these copies.
    /// Enters the gate of each prefix below which the write copies a value.
    async fn enter_copy_gates(&self, plan: &Plan<'_>, held: &mut Held) -> Result<(), Error> {
        let value_bytes_max = self.local.settings().max_request_bytes;
        for (prefix, gate) in self.budgets().copy_gates() {
            let growth = plan.growth(&self.local.view().load().kv, prefix.as_bytes());
            if growth.copied_values == 0 {
                continue;
            }
            // A value can grow before it is copied, so each one counts with the largest possible size.
            let copied_bytes_max = (growth.copied_values as usize).saturating_mul(value_bytes_max);
            let permit = self.enter(gate, copied_bytes_max).await?;
            held.permits.push(permit);
        }
        Ok(())
    }

    /// Enters the gate `proposals`, and reserves the growth of the write in the quotas of its prefixes.
    async fn enter_within_quotas(&self, plan: &Plan<'_>, work_bytes: usize, held: &mut Held) -> Result<Permit, Error> {
        let Self { local, caller, deadline } = *self;
        let quotas = self.budgets();
        let mut first_in_line = None;
        loop {
            let permit = self.enter(&local.limits().proposals, work_bytes).await?;
            let queue = match quotas.reserve(local.view(), |view, prefix| plan.growth(view, prefix)) {
                Ok(reserved) => {
                    held.permits.extend(reserved);
                    return Ok(permit);
                }
                Err(Shortage::Full { prefix }) => return Err(budgets::full_prefix_error(local, caller, prefix)),
                Err(Shortage::Reserved { queue }) => queue,
            };
            // Other writes have reserved the rest of a quota. Release the permit while waiting for them, or this write
            // would delay those below other prefixes.
            drop(permit);
            // Only the first write in that quota's queue polls. The others wait for their turn in the queue.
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
