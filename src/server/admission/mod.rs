//! Admission control: decides whether a call may begin its work, and when. A call that is refused here has had no
//! effect. Admission control is local: it proposes nothing, and asks no other member.
//!
//! The applier cannot make these decisions: it must compute the same results on all members, whatever their load, disk,
//! memory or budgets.
//!
//! # Each wait, in order
//!
//! | | a call | waits for | or is refused if | see |
//! |---|---|---|---|---|
//! | 1 | without a short deadline | a free stream, in its client | | [`backlog`] |
//! | 2 | any | the turn of its connection | it is shed | [`shedding`] |
//! | 3 | below a prefix with a rate limit | that limit | it would wait for over 1 s | [`budgets`] |
//! | 4 | of an owner with a rate limit | that limit | it would wait for over 1 s | [`budgets`] |
//!
//! A **write** goes on in [`write::admit`]:
//!
//! | | a write | waits for | or is refused if | see |
//! |---|---|---|---|---|
//! | 5 | has a large response | `answers_unread` or `answers_whole` | | [`responses`] |
//! | 6 | any | | it is shed, if step 2 could not decide | [`shedding`] |
//! | 7 | has `ignore_value` | the gate of each prefix with a quota | | [`mod@write`] |
//! | 8 | keeps the applier busy | `long_writes` | | [`plan`], [`branches`] |
//! | 9 | deletes, copies or returns much | memory that others have reserved | it cannot fit | [`memory`] |
//! | 10 | any | `proposals` | `gate_timeout` has passed | [`gates`], [`queue_delay`] |
//! | 11 | adds keys or bytes | a quota that others have reserved | the prefix is full | [`mod@write`] |
//! | 12 | deletes many keys | | no quorum has the disk space | [`deletions`] |
//!
//! After step 10, writes are applied in order. So the limits of steps 8 and 10 decide how long a quiet client (one that
//! sends little) waits behind busy ones. Both limits are fixed amounts of work, and do not shrink when the latency
//! rises. A slower disk raises the latency too, but needs more writes in progress, not fewer.
//!
//! A **read** begins in [`admit_read`]. A linearizable read then waits at the gate `reads` while the leader confirms
//! that it still leads. Most reads wait for nothing else. Reads that are long or need the disk can be shed again, and
//! wait for the actor `reader` and for the memory of their response (`node::read`).
//!
//! A **gate** is a semaphore that limits the number or the bytes of calls in progress. An **owner** is the client
//! identity for which a call is counted. At each gate, owners, their prefixes and their connections take turns by the
//! cost of their calls. A gate with 10,000 waiting calls refuses the calls of the greediest owner.
//! [`Class`] says which calls are exempt from which step.
//!
//! etcd's own checks of a request, such as its size and the store's quota, are in `node`. The accounting of memory is
//! in [`actd_kit::memory`] and [`actd_kit::web::clients`].

pub(crate) mod backlog;
mod branches;
pub(crate) mod budgets;
mod class;
pub(crate) mod deletions;
pub(crate) mod gates;
mod memory;
mod plan;
pub(crate) mod queue_delay;
pub(crate) mod responses;
mod shares;
mod shedder;
pub(crate) mod shedding;
pub(crate) mod write;

use std::borrow::Cow;

pub(crate) use class::Class;
pub use gates::Limits;
use shedding::Queue;

use crate::node::{Caller, Error, KeyRequest, LocalMember};

/// Applies load shedding and the rate limits of prefixes to a read of keys (steps 2 and 3 in the module's table).
/// Returns the caller with its class set. The owner's rate limit (step 4) is applied later, when the read gets its view
/// of the store.
pub(crate) async fn admit_read<'a>(
    local: &LocalMember,
    caller: Cow<'a, Caller>,
    request: KeyRequest<'_>,
) -> Result<Cow<'a, Caller>, Error> {
    let caller = classify(local, caller, Some(request), Class::of_read(request));
    local.limits().shedding.pass(Queue::Gets, &caller)?;
    // Each call copies this future several times. Boxing the rare steps keeps it small.
    if budgets::has_prefix_limits(local, &caller) {
        let permission = Box::pin(local.check_permission(&caller, |access| request.check_permission(access))).await;
        // A caller without the permission must not use up a prefix's budget, which others share. So skip the rate
        // limit. The read is refused later, when its permission is checked again on the view that it reads.
        if permission.is_ok() {
            let delay = budgets::take_of_prefixes(local, &caller, request)?;
            budgets::wait(delay).await;
        }
    }
    Ok(caller)
}

/// Returns the caller with the class of its request, and with the prefix in whose queue it waits at gates.
fn classify<'a>(
    local: &LocalMember,
    mut caller: Cow<'a, Caller>,
    request: Option<KeyRequest<'_>>,
    class: Class,
) -> Cow<'a, Caller> {
    // `to_mut` clones a borrowed caller, so it is called only if there is something to set.
    if let Some(request) = request {
        let prefix = local.accounts().prefixes.queue_id(request.first_key());
        if prefix != 0 {
            caller.to_mut().prefix = prefix;
        }
    }
    // The caller keeps the exemptions that it has already, for example as a step of a lock.
    if class > caller.class {
        caller.to_mut().class = class;
    }
    caller
}
