//! Limits the memory for the responses to writes, which can contain ranges and previous values. The applier cannot wait
//! for memory. So a write waits before it is proposed, depending on the estimated size of its response:
//!
//! | response | waits |
//! |---|---|
//! | small | never |
//! | up to the size of one row | like a get: while its connection, or all together, have too many unread responses |
//! | longer | like a read-only transaction: at the gate `answers_whole` |
//!
//! The estimate can be too low, for example if other writes come first. The response then waits at the gate, and counts
//! for its connection meanwhile.

use actd_kit::actor::{LARGE_BYTES, Permit};

use super::{Class, branches, budgets, plan::Plan};
use crate::node::{Caller, Error, LocalMember};

/// A request of at least this size counts towards the memory of its connection, which covers a response of one row. If
/// such writes also reserved their responses, they would fill the `answers_unread` gate while they wait for the disk.
const COUNTED_REQUEST_BYTES: usize = 4_000;

/// Returns whether the response to a write is longer than a single row can make it.
pub(crate) fn is_long(local: &LocalMember, bytes: usize) -> bool {
    bytes > local.settings().row_bytes_max()
}

/// Waits for the budget and the memory of a response that may be large. This happens before the write is proposed,
/// because the write cannot be refused once the size of its response is known.
pub(super) async fn reserve(
    local: &LocalMember,
    caller: &Caller,
    plan: &Plan<'_>,
    request_bytes: usize,
) -> Result<Option<Permit>, Error> {
    let delay = budgets::check_large_response(local, caller, plan.keys)?;
    budgets::wait(delay).await;

    let mut bytes = plan.cost.response_bytes as usize;
    // If only the other branch has a long response, reserve memory for the branch that will probably run.
    if is_long(local, bytes)
        && let Some(branch) = branches::predict(local, plan)
    {
        bytes = branch.cost.response_bytes as usize;
    }
    let may_wait = bytes >= LARGE_BYTES && request_bytes < COUNTED_REQUEST_BYTES;
    if may_wait {
        caller.memory().wait_for_memory().await;
    }
    if is_long(local, bytes) {
        let permit = reserve_whole(local, caller, with_encoding(bytes)).await?;
        Ok(Some(permit))
    } else if may_wait {
        let permit = caller.reserve_unread(bytes).await?;
        Ok(Some(permit))
    } else {
        Ok(None)
    }
}

/// Returns the permit for a long response that is already in memory, or `None` if there is no room for it.
pub(crate) async fn reserve_late(local: &LocalMember, caller: &Caller, bytes: usize) -> Option<Permit> {
    // Try to skip the gate's queue. The response uses its memory already, so waiting behind other calls would save
    // nothing.
    if let Some(permit) = local.limits().whole_answers.try_enter_ahead_of_queue(bytes) {
        return Some(permit);
    }
    // Stay an eighth below the limit of the memory for clients. At the limit, the connection would be closed, and the
    // client would not learn that its write was applied.
    let clients = caller.memory().all();
    let memory_max = clients.memory_max() / 8 * 7;
    if clients.memory_used() + bytes >= memory_max {
        return None;
    }
    // The response counts for its connection while it waits at the gate.
    let _held = caller.memory().hold(bytes);
    let priority_caller = caller.with_class(Class::Priority);
    reserve_whole(local, &priority_caller, with_encoding(bytes)).await.ok()
}

/// Reserves `bytes` for a long response to a write or a read. Waits at the gate `answers_whole`, at most for the
/// request timeout.
pub(crate) async fn reserve_whole(local: &LocalMember, caller: &Caller, bytes: usize) -> Result<Permit, Error> {
    let timeout = local.settings().request_timeout;
    let gate = &local.limits().whole_answers;
    let entering = gate.enter_from(caller.source(), bytes);
    let waiting = caller.memory().all().wait_at(gate, entering);
    match tokio::time::timeout(timeout, waiting).await {
        Ok(entered) => Ok(entered?),
        Err(_) => Err(Error::TooManyLongResponses { timeout }),
    }
}

/// Returns the memory that a response needs while it is encoded: its small rows and their encoded form exist at the
/// same time.
fn with_encoding(response_bytes: usize) -> usize {
    response_bytes.saturating_mul(2)
}
