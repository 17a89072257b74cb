//! Counts requests by prefix, and enforces the rate limits of owners and prefixes.
//!
//! A refusal by a budget is no overload: the operator has asked for it. Clients get etcd's error for too many requests, with
//! the budget in its details.

use std::{
    borrow::Cow,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request as Op};
use actd_control::accounts::{
    owners,
    prefixes::{Count, Prefix},
};
use actd_kit::{
    actor::{BUDGET_WAIT_MAX, Owner, ReachedLimit},
    logs::PerCauseLogLimiter,
};
use actd_store::mvcc::cost;
use tokio::time::Sleep;

use super::{
    Caller, Error, Replica,
    key_request::{KeyRequest, Permission},
};

/// One operation of a request: its first key, its kind, and the number of bytes that it writes.
#[derive(Clone, Copy)]
pub(crate) struct KeyUse<'a> {
    pub key: &'a [u8],
    pub kind: Count,
    written_bytes: usize,
    /// Whether it writes the stored value again, which `written_bytes` does not include.
    copies_value: bool,
}

/// The part of a request below one prefix with a rate limit.
struct LimitedUse<'a> {
    prefix: Arc<Prefix>,
    first_key: &'a [u8],
    written_bytes: usize,
}

/// The branches of a transaction that [`KeyUse::of_txn`] visits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Branches {
    /// The success branch. If it is empty, the failure branch.
    Expected,
    Both,
}

impl<'a> KeyUse<'a> {
    pub(crate) fn range(range: &'a RangeRequest) -> Self {
        let kind = if range.range_end.is_empty() { Count::Reads } else { Count::Lists };
        Self { key: &range.key, kind, written_bytes: 0, copies_value: false }
    }

    pub(crate) fn put(put: &'a PutRequest) -> Self {
        Self {
            key: &put.key,
            kind: Count::Writes,
            written_bytes: put.key.len() + put.value.len(),
            copies_value: put.ignore_value,
        }
    }

    pub(crate) fn delete(key: &'a [u8]) -> Self {
        Self { key, kind: Count::Deletes, written_bytes: 0, copies_value: false }
    }

    /// Visits the operations of a transaction before it is known which branch runs.
    pub(crate) fn of_txn(txn: &'a TxnRequest, branches: Branches, visit: &mut dyn FnMut(Self)) {
        let visits_failure = branches == Branches::Both || txn.success.is_empty();
        let failure: &[RequestOp] = if visits_failure { &txn.failure } else { &[] };
        for op in txn.success.iter().chain(failure).filter_map(|op| op.request.as_ref()) {
            match op {
                Op::RequestRange(range) => visit(Self::range(range)),
                Op::RequestPut(put) => visit(Self::put(put)),
                Op::RequestDeleteRange(delete) => visit(Self::delete(&delete.key)),
                Op::RequestTxn(txn) => Self::of_txn(txn, branches, visit),
            }
        }
    }
}

impl Replica {
    /// Returns the caller for a request that waits at gates in the queue of `key`'s prefix.
    pub(crate) fn caller_for_key<'a>(&self, mut caller: Cow<'a, Caller>, key: &[u8]) -> Cow<'a, Caller> {
        let prefix = self.accounts.prefixes.queue_id(key);
        if prefix != 0 {
            caller.to_mut().prefix = prefix;
        }
        caller
    }

    /// Counts an operation whose response is small.
    pub(crate) fn count_use(&self, caller: &Caller, operation: KeyUse<'_>) {
        let counts = [(operation.kind, 1), (Count::WrittenBytes, self.written_bytes(operation))];
        self.accounts.prefixes.count(caller.runtime_number(), operation.key, counts);
    }

    fn written_bytes(&self, operation: KeyUse<'_>) -> usize {
        match operation.copies_value {
            true => cost::row_bytes(&self.view.load().kv, operation.key) as usize,
            false => operation.written_bytes,
        }
    }

    /// Counts a read that has returned rows of `bytes` bytes.
    pub(crate) fn count_read(&self, caller: &Caller, read: KeyUse<'_>, bytes: usize) {
        self.accounts.prefixes.count_response(caller.runtime_number(), read.key, Some(read.kind), bytes);
    }

    /// Counts a request of `bytes` bytes towards the budget of its owner. If the owner exceeds its budget, returns a timer
    /// for which the request must wait, or an error if this would take too long.
    pub(crate) fn take_budget(&self, caller: &Caller, bytes: usize) -> Result<Option<Pin<Box<Sleep>>>, Error> {
        let Some(owner) = caller.limited_owner().filter(|owner| !owner.limits.is_unlimited()) else { return Ok(None) };
        let wait = owner.limits.take(bytes, Instant::now()).map_err(|limit| refuse_owner(owner, limit))?;
        Ok(self.delay(wait).map(Box::pin))
    }

    pub(super) fn has_prefix_limits(&self, caller: &Caller) -> bool {
        !caller.is_recipe && self.accounts.prefixes.has_rate_limits() && !caller.is_member
    }

    /// Counts a request towards the rate limits of its prefixes, and waits for them or refuses it. A transaction counts as one request
    /// for each prefix in both branches.
    pub(super) async fn take_prefix_budgets(&self, permission: &mut Permission<'_>) -> Result<(), Error> {
        let caller = permission.caller;
        let Some(owner) = caller.limited_owner() else { return Ok(()) };
        let mut limited: Vec<LimitedUse<'_>> = Vec::new();
        permission.request.for_each_use(Branches::Both, &mut |operation| {
            let key = operation.key;
            let written_bytes = self.written_bytes(operation);
            self.accounts.prefixes.for_each_limited(key, |prefix| {
                match limited.iter_mut().find(|known| Arc::ptr_eq(&known.prefix, prefix)) {
                    Some(known) => known.written_bytes += written_bytes,
                    None => limited.push(LimitedUse { prefix: prefix.clone(), first_key: key, written_bytes }),
                }
            });
        });
        if !limited.is_empty()
            && permission.is_granted().await
            && let Some(delay) = self.take_limited(caller, owner, &limited)?
        {
            delay.await;
        }
        Ok(())
    }

    fn take_limited(&self, caller: &Caller, owner: &Owner, limited: &[LimitedUse<'_>]) -> Result<Option<Sleep>, Error> {
        let now = Instant::now();
        owner.limits.check(0, now).map_err(|limit| refuse_owner(owner, limit))?;
        let refuse = |prefix: &Prefix, key: &[u8], limit| self.refuse(caller, owner, prefix, key, limit);
        // If one prefix refuses the request, the others keep their budget.
        for LimitedUse { prefix, first_key, written_bytes } in limited {
            prefix.limits.check(*written_bytes, now).map_err(|limit| refuse(prefix, first_key, limit))?;
        }
        let mut wait = Duration::ZERO;
        for LimitedUse { prefix, first_key, written_bytes } in limited {
            let prefix_wait =
                prefix.limits.take(*written_bytes, now).map_err(|limit| refuse(prefix, first_key, limit))?;
            wait = wait.max(prefix_wait);
        }
        Ok(self.delay(wait))
    }

    fn delay(&self, wait: Duration) -> Option<Sleep> {
        if wait.is_zero() {
            return None;
        }
        self.metrics.budget_delays.increment(1);
        self.metrics.budget_wait.with(&[]).add(1, wait);
        Some(tokio::time::sleep(wait))
    }

    /// Returns for how long a rate limit can delay a request of `owner`.
    pub(crate) fn budget_wait_max(&self, owner: &Owner) -> Duration {
        let is_limited = !owner.limits.is_unlimited() || self.accounts.prefixes.has_rate_limits();
        if is_limited { BUDGET_WAIT_MAX } else { Duration::ZERO }
    }

    /// Like [`Self::admit_large_response`] for the events of a new watcher. Only owners have a budget for them.
    pub async fn admit_events(&self, caller: &Caller) -> Result<(), Error> {
        self.admit_large_response(caller, KeyRequest::Txn(&TxnRequest::default())).await
    }

    /// Waits until the owner and the prefixes of a request have the budget for a large response. Fails if this would take too long.
    pub(super) async fn admit_large_response(&self, caller: &Caller, request: KeyRequest<'_>) -> Result<(), Error> {
        let Some(owner) = caller.limited_owner().filter(|_| !caller.is_recipe) else { return Ok(()) };
        let now = Instant::now();
        let mut wait = owner.limits.check_large(now).map_err(|limit| refuse_owner(owner, limit));
        request.for_each_use(Branches::Both, &mut |KeyUse { key, .. }| {
            self.accounts.prefixes.for_each_limited(key, |prefix| {
                let check =
                    || prefix.limits.check_large(now).map_err(|limit| self.refuse(caller, owner, prefix, key, limit));
                // After the first refusal, no further prefix is checked.
                wait = wait.clone().and_then(|wait| Ok(wait.max(check()?)));
            });
        });
        if let Some(delay) = self.delay(wait?) {
            delay.await;
        }
        Ok(())
    }

    fn refuse(&self, caller: &Caller, owner: &Owner, prefix: &Prefix, key: &[u8], limit: ReachedLimit) -> Error {
        prefix.note_refusal(owner);
        self.accounts.prefixes.count(caller.runtime_number(), key, [(Count::Refusals, 1)]);
        rate_limit_error(prefix.describe(limit), owner)
    }

    /// Counts and logs the refusal of a write below a full prefix.
    pub(super) fn full_prefix_error(&self, caller: &Caller, prefix: &str) -> Error {
        self.accounts.add_refusal(prefix, caller.owner.as_ref());
        self.accounts.prefixes.count(caller.runtime_number(), prefix.as_bytes(), [(Count::Refusals, 1)]);
        log_refusal(&format!("the prefix {prefix} is full"), caller.owner.as_ref());
        Error::PrefixFull { prefix: prefix.to_owned() }
    }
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
            "a budget has refused a request: {budget}; `actdctl limit` shows and changes budgets"
        );
    }
}
