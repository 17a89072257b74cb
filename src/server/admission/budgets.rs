//! Enforces the rate limits of owners and prefixes. Each check returns how long the request must [`wait`], or an error
//! if that would be too long.
//!
//! A refusal by a budget is no overload: the operator has asked for it. Clients get etcd's error for too many requests,
//! with the budget in its details.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_control::accounts::{
    owners,
    prefixes::{Count, Prefix},
};
use actd_kit::{
    actor::{BUDGET_WAIT_MAX, Owner, ReachedLimit},
    logs::PerCauseLogLimiter,
};
use actd_store::request::stages::{self, Stage};

use crate::node::{Branches, Caller, Error, KeyRequest, LocalMember};

/// The part of a request below one prefix with a rate limit.
struct LimitedUse<'a> {
    prefix: Arc<Prefix>,
    first_key: &'a [u8],
    written_bytes: usize,
}

pub(crate) async fn wait(delay: Duration) {
    if !delay.is_zero() {
        // Boxed, so that the future of a call that does not wait stays small.
        Box::pin(stages::during(Stage::Budget, tokio::time::sleep(delay))).await;
    }
}

/// Returns the caller's owner, if the owner has a rate limit and the call is not exempt from it.
fn limited_owner(caller: &Caller) -> Option<&Owner> {
    let owner = caller.owner.as_ref()?;
    if !caller.class.rules().owner_limits || owner.limits.is_unlimited() {
        return None;
    }
    Some(owner)
}

pub(super) fn has_owner_limits(caller: &Caller) -> bool {
    limited_owner(caller).is_some()
}

pub(super) fn has_prefix_limits(local: &LocalMember, caller: &Caller) -> bool {
    caller.class.rules().prefix_limits && local.accounts().prefixes.has_rate_limits()
}

/// Returns for how long a rate limit can delay a request of `owner`.
pub(crate) fn wait_max(local: &LocalMember, owner: &Owner) -> Duration {
    let is_limited = !owner.limits.is_unlimited() || local.accounts().prefixes.has_rate_limits();
    if is_limited { BUDGET_WAIT_MAX } else { Duration::ZERO }
}

/// Counts a request of `bytes` bytes towards the rate limit of its owner. Returns how long the request must wait.
pub(crate) fn take_of_owner(local: &LocalMember, caller: &Caller, bytes: usize) -> Result<Duration, Error> {
    let Some(owner) = limited_owner(caller) else { return Ok(Duration::ZERO) };
    let delay = owner.limits.take(bytes, Instant::now()).map_err(|limit| refuse_owner(owner, limit))?;
    Ok(count_delay(local, delay))
}

/// Counts a request towards the rate limits of its prefixes, and returns how long it must wait. A transaction counts as
/// one request for each prefix that either of its branches uses.
pub(super) fn take_of_prefixes(
    local: &LocalMember,
    caller: &Caller,
    request: KeyRequest<'_>,
) -> Result<Duration, Error> {
    let Some(owner) = &caller.owner else { return Ok(Duration::ZERO) };
    if !has_prefix_limits(local, caller) {
        return Ok(Duration::ZERO);
    }
    let limited = limited_uses(local, request);
    if limited.is_empty() {
        return Ok(Duration::ZERO);
    }

    // Check all limits before taking from any. If the owner's limit or one prefix refuses the request, the other
    // prefixes then keep their budget.
    let now = Instant::now();
    owner.limits.check(0, now).map_err(|limit| refuse_owner(owner, limit))?;
    for part in &limited {
        if let Err(limit) = part.prefix.limits.check(part.written_bytes, now) {
            return Err(refuse_prefix(local, caller, owner, part, limit));
        }
    }

    // The limits run at the same time, so the request waits only for the longest delay.
    let mut delay = Duration::ZERO;
    for part in &limited {
        match part.prefix.limits.take(part.written_bytes, now) {
            Ok(prefix_delay) => delay = delay.max(prefix_delay),
            // Another request has used the budget since the check.
            Err(limit) => return Err(refuse_prefix(local, caller, owner, part, limit)),
        }
    }
    Ok(count_delay(local, delay))
}

/// Checks that the owner and the prefixes of a request have the budget for a large response. `request` is `None` for
/// the events of a new watcher, which only count for its owner.
pub(crate) fn check_large_response(
    local: &LocalMember,
    caller: &Caller,
    request: Option<KeyRequest<'_>>,
) -> Result<Duration, Error> {
    let Some(owner) = &caller.owner else { return Ok(Duration::ZERO) };
    if !caller.class.rules().prefix_limits {
        return Ok(Duration::ZERO);
    }
    let now = Instant::now();
    let mut delay = owner.limits.check_large(now).map_err(|limit| refuse_owner(owner, limit))?;
    if let Some(request) = request {
        for part in limited_uses(local, request) {
            match part.prefix.limits.check_large(now) {
                Ok(prefix_delay) => delay = delay.max(prefix_delay),
                Err(limit) => return Err(refuse_prefix(local, caller, owner, &part, limit)),
            }
        }
    }
    Ok(count_delay(local, delay))
}

/// Returns one entry for each prefix with a rate limit that the request uses.
fn limited_uses<'a>(local: &LocalMember, request: KeyRequest<'a>) -> Vec<LimitedUse<'a>> {
    let mut limited: Vec<LimitedUse<'_>> = Vec::new();
    request.for_each_use(Branches::Both, &mut |operation| {
        local.accounts().prefixes.for_each_limited(operation.key, |prefix| {
            let written_bytes = operation.written_bytes(local);
            match limited.iter_mut().find(|known| Arc::ptr_eq(&known.prefix, prefix)) {
                Some(known) => known.written_bytes += written_bytes,
                None => limited.push(LimitedUse { prefix: prefix.clone(), first_key: operation.key, written_bytes }),
            }
        });
    });
    limited
}

/// Adds a delay to the metrics, and returns it.
fn count_delay(local: &LocalMember, delay: Duration) -> Duration {
    if !delay.is_zero() {
        local.metrics().budget_delays.increment(1);
        local.metrics().budget_wait.with(&[]).add(1, delay);
    }
    delay
}

/// Counts and logs the refusal of a write below a full prefix.
pub(crate) fn full_prefix_error(local: &LocalMember, caller: &Caller, prefix: &str) -> Error {
    local.accounts().add_refusal(prefix, caller.owner.as_ref());
    local.accounts().prefixes.count(caller.runtime_number(), prefix.as_bytes(), [(Count::Refusals, 1)]);
    log_refusal(&format!("the prefix {prefix} is full"), caller.owner.as_ref());
    Error::PrefixFull { prefix: prefix.to_owned() }
}

fn refuse_prefix(
    local: &LocalMember,
    caller: &Caller,
    owner: &Owner,
    part: &LimitedUse<'_>,
    limit: ReachedLimit,
) -> Error {
    part.prefix.note_refusal(owner);
    local.accounts().prefixes.count(caller.runtime_number(), part.first_key, [(Count::Refusals, 1)]);
    rate_limit_error(part.prefix.describe(limit), owner)
}

fn refuse_owner(owner: &Owner, limit: ReachedLimit) -> Error {
    rate_limit_error(owners::describe_limit(&owner.name, limit), owner)
}

fn rate_limit_error(budget: String, owner: &Owner) -> Error {
    log_refusal(&budget, Some(owner));
    Error::RateLimit { budget }
}

fn log_refusal(budget: &str, owner: Option<&Owner>) {
    static LIMITER: PerCauseLogLimiter = PerCauseLogLimiter::new();
    if let Some(suppressed) = LIMITER.admit(budget) {
        let owner = owner.map(|owner| owner.name.as_str());
        tracing::warn!(
            owner,
            suppressed,
            "a budget rejected a request: {budget}; `actdctl limit` shows and changes budgets"
        );
    }
}
