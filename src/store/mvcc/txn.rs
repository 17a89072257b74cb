//! Transactions. This module also estimates how much of the space quota a request needs.
//!
//! If one operation of a transaction is invalid, the whole transaction must change nothing. So there are three steps.
//! First all compares, including nested ones, are evaluated against the state before the transaction ([`Branch`]). Then
//! the selected operations are checked. Finally they are executed.

use std::cmp::Ordering;

use actd_client::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};

use super::{
    KeyRange, KeySet,
    error::Error,
    index::KeyMeta,
    range::{self, KeySpaceState, ReadLimits, decode_key_value, header},
    rows::{StorageRows, WantedRow},
    store::{Leases, Store, UnfinishedWrite},
    view::View,
};
use crate::storage::{Fetch, Storage};

/// Returns whether both branches of a transaction contain only ranges. Such a transaction needs no log entry and is
/// executed on a view.
pub fn is_read_only(req: &TxnRequest) -> bool {
    let mut operations = req.success.iter().chain(&req.failure);
    operations.all(|op| matches!(op.request, Some(Request::RequestRange(_)) | None))
}

/// Executes a read-only transaction on a view. The header of the response contains only the revision. Also returns how
/// many ranges and compares were executed, for metrics.
///
/// Fails with [`Error::TooLong`] in the same cases as [`range::range_with_limits`].
pub fn txn_read_only(
    view: &View,
    storage: &dyn Storage,
    limits: ReadLimits,
    fetch: Fetch,
    req: &TxnRequest,
) -> Result<(TxnResponse, u64), Error> {
    let rows = StorageRows::new(view, storage, fetch);
    let state = KeySpaceState::for_view(view, &rows).with_limits(limits);
    execute_read_only(&state, req)
}

/// Estimates the memory that [`txn_read_only`] needs, as [`range::estimate_bytes`] does for one range. Evaluates the
/// compares, and counts only the ranges of the branch that they select.
pub fn estimate_bytes(view: &View, storage: &dyn Storage, req: &TxnRequest) -> usize {
    let branch_bytes = |ops: &[RequestOp]| -> usize {
        let mut bytes = 0;
        for op in ops {
            if let Some(Request::RequestRange(range)) = &op.request {
                bytes += range::estimate_bytes(view, range);
            }
        }
        bytes
    };
    let rows = StorageRows::new(view, storage, Fetch::DiskInBulk);
    let state = KeySpaceState::for_view(view, &rows);
    match Branch::select(&state, req) {
        Ok(branch) => branch_bytes(branch.ops(req)),
        // The branch is unknown, so assume the larger one. The error can be ignored here: the read itself reports it,
        // or is repeated with a newer view.
        Err(_) => branch_bytes(&req.success).max(branch_bytes(&req.failure)),
    }
}

/// Weight of a key in `count_visited_keys` if its value or lease is compared. Such a compare reads the key's row, which
/// takes about 20 times as long as finding the key in the index.
const COMPARED_ROW_COST: u64 = 20;

/// Counts the keys that a transaction visits: those that it names, and those in its ranges. If the transaction has two
/// branches, uses the one with more keys. Stops when the count exceeds `limit`. Needs no storage, and takes O(log n)
/// for each range.
pub fn count_visited_keys(view: &View, req: &TxnRequest, limit: u64) -> u64 {
    let mut compared_keys = 0;
    for compare in &req.compare {
        let needs_row = matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease);
        let cost = if needs_row { COMPARED_ROW_COST } else { 1 };
        compared_keys += cost * keys_in_range(view, &compare.key, &compare.range_end);
        if compared_keys > limit {
            return compared_keys;
        }
    }
    let count_with_branch = |ops: &[RequestOp]| -> u64 {
        let mut count = compared_keys;
        for op in ops {
            count += match &op.request {
                Some(Request::RequestRange(range)) => range::count_visited_keys(view, range),
                Some(Request::RequestDeleteRange(delete)) => keys_in_range(view, &delete.key, &delete.range_end),
                Some(Request::RequestTxn(txn)) => count_visited_keys(view, txn, limit),
                Some(Request::RequestPut(_)) | None => 1,
            };
            if count > limit {
                break;
            }
        }
        count
    };
    count_with_branch(&req.success).max(count_with_branch(&req.failure))
}

fn keys_in_range(view: &View, key: &[u8], range_end: &[u8]) -> u64 {
    let range = KeyRange::new(key, range_end);
    if range.is_single() { 1 } else { view.index.count(range, view.revision) as u64 }
}

fn execute_read_only(state: &KeySpaceState<'_>, req: &TxnRequest) -> Result<(TxnResponse, u64), Error> {
    debug_assert!(is_read_only(req), "a view cannot execute writes");
    let branch = Branch::select(state, req)?;
    for op in branch.ops(req) {
        if let Some(Request::RequestRange(range)) = &op.request {
            check_range(state, range)?;
        }
    }
    let mut responses = Vec::new();
    for op in branch.ops(req) {
        if let Some(Request::RequestRange(range)) = &op.request {
            let response = Response::ResponseRange(state.range(range)?);
            responses.push(ResponseOp { response: Some(response) });
        }
    }
    let lookups = branch.compare_count + responses.len() as u64;
    let response = TxnResponse { header: header(state.revision), succeeded: branch.succeeded, responses };
    Ok((response, lookups))
}

/// Estimated size that a put needs in the store besides its key and value. Of the v3 requests, only puts, transactions
/// with puts, and lease grants count towards the space quota.
const PUT_OVERHEAD_BYTES: u64 = 256;
/// Estimated size that a new lease needs in the store.
pub const LEASE_GRANT_COST: u64 = 64;

/// Returns how many bytes of the space quota a put needs.
pub fn put_cost(req: &PutRequest) -> u64 {
    PUT_OVERHEAD_BYTES + (req.key.len() + req.value.len()) as u64
}

/// Returns how many bytes of the space quota a transaction needs. Uses the branch with the higher cost.
pub fn txn_cost(req: &TxnRequest) -> u64 {
    branch_cost(&req.success).max(branch_cost(&req.failure))
}

fn branch_cost(ops: &[RequestOp]) -> u64 {
    let mut cost = 0;
    for op in ops {
        match &op.request {
            Some(Request::RequestPut(put)) => cost += put_cost(put),
            Some(Request::RequestTxn(txn)) => cost += txn_cost(txn),
            _ => {}
        }
    }
    cost
}

/// Limits for all ranges of a writing transaction together. Without these limits, one small request could read all data
/// thousands of times and use up the memory.
const TXN_RESPONSE_MAX: ReadLimits = ReadLimits { keys: 10_000_000, bytes: 256 << 20 };

/// The part of [`TXN_RESPONSE_MAX`] that a transaction has not used yet. If it is `None`, the ranges of the transaction
/// return nothing, because no caller waits for the response or because the response is already too long.
type RemainingLimits = Option<ReadLimits>;

impl Store {
    /// Executes a transaction. `has_caller` is true if a caller on this member waits for the response. Otherwise the
    /// ranges and previous records of the transaction are not read. If this function returns [`Error::TooLong`], the
    /// transaction was executed, but its response would be too long.
    pub fn txn(&mut self, req: &TxnRequest, leases: &mut dyn Leases, has_caller: bool) -> Result<TxnResponse, Error> {
        // A write cannot be rolled back, so everything that can reject the transaction comes before its first change.
        let rows = self.rows();
        let state = self.state_at(self.revision, &rows);
        let branch = Branch::select(&state, req)?;
        let mut checks = Checks { deleted_ranges: KeySet::default(), lookups: 0 };
        self.check_operations(&state, req, &branch, leases, &mut checks)?;
        let lookups = branch.compare_count + checks.lookups;
        self.counts.ranges += lookups;
        // etcd counts the checks as a transaction of their own.
        if lookups > 1 {
            self.counts.txns += 1;
        }

        let mut write = self.begin_write(has_caller);
        let mut remaining_limits = if has_caller { Some(TXN_RESPONSE_MAX) } else { None };
        let mut response = self.execute_branch(&mut write, req, &branch, leases, &mut remaining_limits)?;
        response.header = header(write.revision());
        self.end_write(write);

        // Report a response that is too long, but keep the changes. The other members skip the ranges, never notice the
        // limit, and apply the changes. This member must reach the same state.
        if has_caller && remaining_limits.is_none() {
            return Err(Error::TooLong);
        }
        Ok(response)
    }

    /// Checks that all selected operations can be executed on the state before the transaction.
    fn check_operations(
        &self,
        state: &KeySpaceState<'_>,
        req: &TxnRequest,
        branch: &Branch,
        leases: &dyn Leases,
        checks: &mut Checks,
    ) -> Result<(), Error> {
        let mut nested = branch.nested.iter();
        for op in branch.ops(req) {
            match &op.request {
                Some(Request::RequestRange(range)) => check_range(state, range)?,
                Some(Request::RequestPut(put)) => {
                    self.check_put(put, leases)?;
                    let needs_old_record = put.ignore_value || put.ignore_lease;
                    // The key exists now, but an earlier operation will have deleted it when this put is executed.
                    if needs_old_record && checks.deleted_ranges.contains(&put.key) {
                        return Err(Error::KeyNotFound);
                    }
                    if needs_old_record || put.prev_kv {
                        checks.lookups += 1;
                    }
                }
                Some(Request::RequestTxn(txn)) => {
                    let branch = nested.next().expect("each nested transaction has a branch");
                    self.check_operations(state, txn, branch, leases, checks)?;
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    checks.deleted_ranges.add(KeyRange::new(&delete.key, &delete.range_end));
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Executes the selected branch of a transaction. Fails only if storage fails.
    fn execute_branch(
        &mut self,
        write: &mut UnfinishedWrite,
        req: &TxnRequest,
        branch: &Branch,
        leases: &mut dyn Leases,
        remaining_limits: &mut RemainingLimits,
    ) -> Result<TxnResponse, Error> {
        let mut nested = branch.nested.iter();
        let mut responses = Vec::with_capacity(branch.ops(req).len());
        for op in branch.ops(req) {
            let response = match &op.request {
                Some(Request::RequestRange(range)) => {
                    self.counts.ranges += 1;
                    write.operation_count += 1;
                    let response = self.execute_range(write, range, remaining_limits)?;
                    Some(Response::ResponseRange(response))
                }
                Some(Request::RequestPut(put)) => {
                    let response = self.execute_put(write, put, leases)?;
                    Some(Response::ResponsePut(response))
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let response = self.execute_delete_range(write, delete, leases)?;
                    Some(Response::ResponseDeleteRange(response))
                }
                Some(Request::RequestTxn(txn)) => {
                    let branch = nested.next().expect("each nested transaction has a branch");
                    let response = self.execute_branch(write, txn, branch, leases, remaining_limits)?;
                    Some(Response::ResponseTxn(response))
                }
                // The API rejects operations without a request. But other members may have written them into the log.
                None => None,
            };
            responses.push(ResponseOp { response });
        }
        // Only the response of the outermost transaction gets a revision in its header, as in etcd.
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded: branch.succeeded, responses })
    }

    /// Executes a range inside a transaction. If the response would exceed `remaining_limits`, sets `remaining_limits`
    /// to `None` and returns an empty response.
    fn execute_range(
        &self,
        write: &UnfinishedWrite,
        range: &RangeRequest,
        remaining_limits: &mut RemainingLimits,
    ) -> Result<RangeResponse, Error> {
        let Some(limits) = *remaining_limits else { return Ok(RangeResponse::default()) };
        let rows = self.rows();
        let state = self.state_at(write.revision(), &rows).with_limits(limits);
        let result = state.range(range);
        if matches!(result, Err(Error::TooLong)) {
            // Skip the remaining ranges, but go on with the transaction, because all members must apply the same
            // changes.
            *remaining_limits = None;
            return Ok(RangeResponse::default());
        }
        *remaining_limits = state.remaining_limits();
        result
    }
}

/// Information that [`Store::check_operations`] collects about the operations of a transaction.
struct Checks {
    /// The key ranges that earlier operations of the transaction delete. A put with `ignore_value` or `ignore_lease`
    /// fails for keys in these ranges. The API already rejects most transactions that delete and put the same key, but
    /// accepts them if the deleted range has no upper bound.
    deleted_ranges: KeySet,
    /// Number of records that etcd reads during these checks, for metrics.
    lookups: u64,
}

/// Checks the revision of a range inside a transaction: it must have been readable before the transaction. As in etcd,
/// a negative revision fails with [`Error::Compacted`]. The only exception is -1 in a store that was never compacted
/// (KV-57). Outside of a transaction, every negative revision means the current one.
fn check_range(state: &KeySpaceState<'_>, range: &RangeRequest) -> Result<(), Error> {
    match range.revision {
        0 => Ok(()),
        revision if revision > state.revision => Err(Error::FutureRev),
        revision if revision < state.compact_revision => Err(Error::Compacted),
        _ => Ok(()),
    }
}

/// The selected branch of a transaction, and the selected branches of its nested transactions.
struct Branch {
    succeeded: bool,
    /// Number of compares that were evaluated, including those of nested transactions.
    compare_count: u64,
    /// The selected branch of each nested transaction, in the order of the operations.
    nested: Vec<Branch>,
}

impl Branch {
    fn select(state: &KeySpaceState<'_>, req: &TxnRequest) -> Result<Self, Error> {
        let mut branch = Branch { succeeded: true, compare_count: 0, nested: Vec::new() };
        for compare in &req.compare {
            branch.compare_count += 1;
            if !compare_is_true(state, compare)? {
                branch.succeeded = false;
                break;
            }
        }
        for op in branch.ops(req) {
            if let Some(Request::RequestTxn(txn)) = &op.request {
                let nested = Branch::select(state, txn)?;
                branch.compare_count += nested.compare_count;
                branch.nested.push(nested);
            }
        }
        Ok(branch)
    }

    fn ops<'r>(&self, req: &'r TxnRequest) -> &'r [RequestOp] {
        if self.succeeded { &req.success } else { &req.failure }
    }
}

/// Returns whether `compare` is true for every key in its range. A range without keys is treated like one missing key:
/// its version, revisions and lease are 0, and no compare of its value is true (KV-51).
fn compare_is_true(state: &KeySpaceState<'_>, compare: &Compare) -> Result<bool, Error> {
    let number = compared_number(compare);
    let range = KeyRange::new(&compare.key, &compare.range_end);
    let mut has_keys = false;
    let mut result = Ok(true);
    state.index.visit(range, i64::MAX, &mut |key, meta| {
        has_keys = true;
        result = compare_key(state, compare, number, key, &meta);
        // The first key that does not match decides, and so does the first error.
        matches!(result, Ok(true))
    });
    if has_keys {
        return result;
    }
    if compare.target == CompareTarget::Value as i32 {
        return Ok(false);
    }
    Ok(matches_result(compare, 0.cmp(&number)))
}

/// Returns whether `compare` is true for one key. `number` is the operand of `compare`, unless that is a value.
fn compare_key(
    state: &KeySpaceState<'_>,
    compare: &Compare,
    number: i64,
    key: &[u8],
    meta: &KeyMeta,
) -> Result<bool, Error> {
    state.charge_key(0)?;
    let read_record = || {
        let row = state.rows.row(WantedRow::new(key, meta.modified))?;
        decode_key_value(&row)
    };
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => meta.version.cmp(&number),
        Ok(CompareTarget::Create) => meta.created.cmp(&number),
        Ok(CompareTarget::Mod) => meta.modified.main.cmp(&number),
        Ok(CompareTarget::Lease) => match meta.known_lease() {
            Some(lease) => lease.cmp(&number),
            None => read_record()?.lease.cmp(&number),
        },
        Ok(CompareTarget::Value) => {
            let wanted = match &compare.target_union {
                Some(TargetUnion::Value(value)) => &value[..],
                _ => &[],
            };
            read_record()?.value[..].cmp(wanted)
        }
        Err(_) => Ordering::Equal,
    };
    Ok(matches_result(compare, ordering))
}

/// Returns the number that `compare` contains as its operand, for example a version. Returns 0 if it contains no
/// number, or a number for another target.
fn compared_number(compare: &Compare) -> i64 {
    match (CompareTarget::try_from(compare.target), &compare.target_union) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(n)))
        | (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(n)))
        | (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(n)))
        | (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(n))) => *n,
        _ => 0,
    }
}

/// Returns whether `ordering` is the result that `compare` expects, for example `Less`.
fn matches_result(compare: &Compare, ordering: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        // As in etcd, a compare with an unknown operator is true.
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::test_support::*;

    #[test]
    fn a_transaction_visits_the_keys_of_its_ranges() {
        let mut db = TestStore::new();
        for n in 0..100 {
            db.put(&format!("k{n:02}"), "");
        }
        for n in 0..50 {
            db.delete(&format!("k{n:02}"), "");
        }
        let view = db.store.view();
        let count = |request: &TxnRequest| count_visited_keys(&view, request, 1_000);
        let compares = |n| vec![compare("k", "l", 1, TargetUnion::ModRevision(0)); n];
        let compare_values = vec![compare("k", "k55", 3, TargetUnion::Value("x".into()))];
        assert_eq!(count(&txn(compare_values, vec![], vec![])), 5 * 20);
        assert_eq!(count(&txn(compares(2), vec![], vec![op(put("a", ""))])), 101);
        assert_eq!(count(&txn(compares(900), vec![], vec![])), 1_050, "the count stops above the limit");
        let limited = |limit, sort_order| RangeRequest { limit, sort_order, ..range("k", "l") };
        for (operation, expected) in [
            (op(put("k", "")), 1),
            (op(range("k", "")), 1),
            (op(range("k", "l")), 50),
            (op(limited(7, 0)), 8),
            (op(limited(7, 2)), 50),
            (op(RangeRequest { count_only: true, ..range("k", "l") }), 1),
            (op(range_at("k", "l", 5)), 100),
            (op(delete("k", "k60")), 10),
            (op(delete("k60", "\0")), 40),
            (op(txn(compares(1), vec![op(delete("k", "k70"))], vec![op(delete("k", "k80"))])), 80),
        ] {
            let (success, failure) = (vec![operation.clone(); 2], vec![operation]);
            assert_eq!(count(&txn(vec![], success, failure.clone())), 2 * expected, "{failure:?}");
        }
    }
}
