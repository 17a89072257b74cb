//! Validates requests without reading any state, before they are proposed or forwarded (G-16).

use std::collections::BTreeSet;

use actd_client::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use actd_store::mvcc::{KeyRange, KeySet};

use super::Invalid;

/// Checks a range request (KV-10).
pub(crate) fn range(req: &RangeRequest) -> Result<(), Invalid> {
    if req.key.is_empty() {
        return Err(Invalid::EmptyKey);
    }
    // An unknown sort order or target is an error (KV-23).
    if SortOrder::try_from(req.sort_order).is_err() || SortTarget::try_from(req.sort_target).is_err() {
        return Err(Invalid::SortOption);
    }
    Ok(())
}

/// Checks a range request whose response is a stream. Filters by revision are not allowed, and the only allowed order
/// is by ascending key (KV-30). A sort target without a sort order is accepted (KV-38).
pub(crate) fn range_stream(req: &RangeRequest) -> Result<(), Invalid> {
    if !matches!((req.sort_order(), req.sort_target()), (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key)) {
        return Err(Invalid::StreamOrder);
    }
    let filters = [req.min_mod_revision, req.max_mod_revision, req.min_create_revision, req.max_create_revision];
    if filters.iter().any(|f| *f != 0) {
        return Err(Invalid::StreamFilter);
    }
    Ok(())
}

/// Checks a put (KV-41).
pub(crate) fn put(req: &PutRequest) -> Result<(), Invalid> {
    if req.key.is_empty() {
        return Err(Invalid::EmptyKey);
    }
    if req.ignore_value && !req.value.is_empty() {
        return Err(Invalid::ValueProvided);
    }
    if req.ignore_lease && req.lease != 0 {
        return Err(Invalid::LeaseProvided);
    }
    Ok(())
}

pub(crate) fn delete_range(req: &DeleteRangeRequest) -> Result<(), Invalid> {
    if req.key.is_empty() { Err(Invalid::EmptyKey) } else { Ok(()) }
}

/// Checks a transaction, including the keys of all its operations.
pub(crate) fn txn(req: &TxnRequest, max_ops: usize) -> Result<(), Invalid> {
    txn_operations(req, max_ops)?;
    // Check for duplicate keys last, because other errors take precedence.
    WrittenKeys::of(&req.success)?;
    WrittenKeys::of(&req.failure).map(drop)
}

/// Checks the number of operations and each operation, including those of nested transactions (KV-60, KV-61). The limit
/// for a nested transaction is `max_ops` minus the length of the outer transaction's longest list.
fn txn_operations(req: &TxnRequest, max_ops: usize) -> Result<(), Invalid> {
    let longest = req.compare.len().max(req.success.len()).max(req.failure.len());
    if longest > max_ops {
        return Err(Invalid::TooManyOperations);
    }
    if req.compare.iter().any(|c| c.key.is_empty()) {
        return Err(Invalid::EmptyKey);
    }
    for op in req.success.iter().chain(&req.failure) {
        match &op.request {
            Some(Request::RequestRange(r)) => range(r)?,
            Some(Request::RequestPut(r)) => put(r)?,
            Some(Request::RequestDeleteRange(r)) => delete_range(r)?,
            Some(Request::RequestTxn(r)) => txn_operations(r, max_ops - longest)?,
            None => return Err(Invalid::EmptyOperation),
        }
    }
    Ok(())
}

/// The keys that a list of operations puts and deletes, including those in nested transactions (KV-62 to KV-65).
///
/// A request may contain a hundred thousand operations, so no step may take quadratic time.
#[derive(Default)]
struct WrittenKeys<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: KeySet,
}

impl<'a> WrittenKeys<'a> {
    /// Collects the keys of a list of operations. Fails if a key is put twice, or put and deleted.
    fn of(ops: &'a [RequestOp]) -> Result<Self, Invalid> {
        let mut written = WrittenKeys::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(r)) = &op.request {
                let range = KeyRange::new(&r.key, &r.range_end);
                // As in etcd, a delete with range_end "\0" is not added, although it deletes all keys from `key` on. So
                // the same list may also put keys of this range (KV-65).
                if !range.is_open_ended() {
                    written.deletes.add(range);
                }
            }
        }
        for op in ops {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                written.add_nested(nested)?;
            }
        }
        for op in ops {
            let Some(Request::RequestPut(r)) = &op.request else { continue };
            let is_duplicate = written.deletes.contains(&r.key) || !written.puts.insert(&r.key);
            if is_duplicate {
                return Err(Invalid::DuplicateKey);
            }
        }
        Ok(written)
    }

    /// Adds the keys of a nested transaction. Its two branches may put the same key, because only one of them is
    /// executed. Fails if a branch puts a key that is already in `self`.
    fn add_nested(&mut self, nested: &'a TxnRequest) -> Result<(), Invalid> {
        let mut written = WrittenKeys::of(&nested.success)?;
        written.merge(WrittenKeys::of(&nested.failure)?);
        let (smaller, larger) = smaller_first(&self.puts, &written.puts);
        if smaller.iter().any(|key| larger.contains(key)) || self.deletes.contains_any(&written.puts) {
            return Err(Invalid::DuplicateKey);
        }
        self.merge(written);
        Ok(())
    }

    fn merge(&mut self, other: Self) {
        let (smaller, larger) = smaller_first(std::mem::take(&mut self.puts), other.puts);
        self.puts = larger;
        self.puts.extend(smaller);
        self.deletes.merge(other.deletes);
    }
}

/// Returns the two sets, the smaller one first.
fn smaller_first<'a, S: std::borrow::Borrow<BTreeSet<&'a [u8]>>>(a: S, b: S) -> (S, S) {
    if a.borrow().len() < b.borrow().len() { (a, b) } else { (b, a) }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::Compare;

    use super::*;

    const MAX_OPS: usize = 4;

    fn put_op(key: &'static str) -> RequestOp {
        op(Request::RequestPut(PutRequest { key: key.into(), ..Default::default() }))
    }

    fn get_op(key: &'static str) -> RequestOp {
        op(Request::RequestRange(RangeRequest { key: key.into(), ..Default::default() }))
    }

    fn delete_op(key: &'static str, range_end: &'static str) -> RequestOp {
        let request = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
        op(Request::RequestDeleteRange(request))
    }

    fn txn_op(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
        op(Request::RequestTxn(txn_request(success, failure)))
    }

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    fn txn_request(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest { compare: Vec::new(), success, failure }
    }

    fn compares(n: usize) -> Vec<Compare> {
        vec![Compare { key: "k".into(), ..Default::default() }; n]
    }

    /// The error text. Empty if the request is valid.
    fn error_text(outcome: Result<(), Invalid>) -> String {
        outcome.map_or_else(|e| e.to_string(), |()| String::new())
    }

    fn txn_error(success: Vec<RequestOp>) -> String {
        let as_failure = error_text(txn(&txn_request(Vec::new(), success.clone()), 128));
        let as_success = error_text(txn(&txn_request(success, Vec::new()), 128));
        assert_eq!(as_success, as_failure, "the success and failure lists have the same rules");
        as_success
    }

    const NO_KEY: &str = "key is not provided";
    const TOO_MANY: &str = "too many operations in txn request";
    const DUPLICATE: &str = "duplicate key given in txn request";

    // Reference: semantics.md KV-10, KV-23
    #[test]
    fn ranges_need_a_key_and_a_known_order() {
        let request = |key: &'static str, sort_order, sort_target| RangeRequest {
            key: key.into(),
            sort_order,
            sort_target,
            ..Default::default()
        };
        assert_eq!(error_text(range(&request("", 0, 0))), NO_KEY);
        assert_eq!(error_text(range(&request("", 9, 9))), NO_KEY, "the key is checked first");
        for order in 0..=2 {
            for target in 0..=4 {
                assert_eq!(error_text(range(&request("k", order, target))), "");
            }
        }
        for (order, target) in [(3, 0), (-1, 0), (0, 5), (0, -1), (i32::MAX, i32::MIN)] {
            assert_eq!(error_text(range(&request("k", order, target))), "invalid sort option");
        }
    }

    // Reference: semantics.md KV-30, KV-38
    #[test]
    fn range_streams_reject_custom_orders_and_revision_filters() {
        let valid = RangeRequest { key: "k".into(), limit: 3, keys_only: true, ..Default::default() };
        for (sort_order, sort_target) in [(0, 0), (1, 0), (0, 1), (0, 2), (0, 3), (0, 4)] {
            assert_eq!(error_text(range_stream(&RangeRequest { sort_order, sort_target, ..valid.clone() })), "");
        }
        for (sort_order, sort_target) in [(2, 0), (1, 1), (1, 4), (2, 4)] {
            let request = RangeRequest { sort_order, sort_target, ..valid.clone() };
            assert_eq!(error_text(range_stream(&request)), "RangeStream does not support custom sort orders");
        }
        let filters = [
            RangeRequest { min_mod_revision: 1, ..valid.clone() },
            RangeRequest { max_mod_revision: -1, ..valid.clone() },
            RangeRequest { min_create_revision: 1, ..valid.clone() },
            RangeRequest { max_create_revision: 1, ..valid.clone() },
        ];
        for request in filters {
            assert_eq!(range_stream(&request), Err(Invalid::StreamFilter));
        }
    }

    // Reference: semantics.md KV-41
    #[test]
    fn first_invalid_field_of_a_put_is_reported() {
        let valid = PutRequest { key: "k".into(), ..Default::default() };
        let with_value = PutRequest { ignore_value: true, value: "v".into(), ..valid.clone() };
        let with_lease = PutRequest { ignore_lease: true, lease: -1, ..valid.clone() };
        let with_both = PutRequest { ignore_lease: true, lease: 1, ..with_value.clone() };
        assert_eq!(error_text(put(&valid)), "");
        assert_eq!(error_text(put(&PutRequest { ignore_value: true, ignore_lease: true, ..valid })), "");
        assert_eq!(error_text(put(&PutRequest { key: "".into(), ..with_both.clone() })), NO_KEY);
        assert_eq!(error_text(put(&with_both)), "value is provided");
        assert_eq!(error_text(put(&with_value)), "value is provided");
        assert_eq!(error_text(put(&with_lease)), "lease is provided");
        assert_eq!(
            error_text(delete_range(&DeleteRangeRequest { range_end: "\0".into(), ..Default::default() })),
            NO_KEY
        );
    }

    // Reference: semantics.md KV-60
    #[test]
    fn operations_are_checked_in_both_branches_at_every_depth() {
        let bad_sort =
            op(Request::RequestRange(RangeRequest { key: "k".into(), sort_target: 7, ..Default::default() }));
        let no_compare_key = TxnRequest { compare: vec![Compare::default()], ..Default::default() };
        let cases = [
            (get_op(""), NO_KEY),
            (put_op(""), NO_KEY),
            (delete_op("", "\0"), NO_KEY),
            (op(Request::RequestTxn(no_compare_key)), NO_KEY),
            (bad_sort, "invalid sort option"),
            (RequestOp { request: None }, "key not found"),
        ];
        for (bad, expected) in cases {
            assert_eq!(txn_error(vec![bad.clone()]), expected);
            assert_eq!(
                txn_error(vec![get_op("a"), txn_op(vec![put_op("b")], vec![txn_op(vec![], vec![bad.clone()])])]),
                expected
            );
            // These errors take precedence over duplicate keys.
            assert_eq!(txn_error(vec![put_op("a"), put_op("a"), bad]), expected);
        }
    }

    // Reference: semantics.md KV-61
    #[test]
    fn nested_transactions_share_the_limit_of_operations() {
        let gets = |n: usize| vec![get_op("k"); n];
        let reason_of = |request: &TxnRequest| error_text(txn(request, MAX_OPS));
        for n in [MAX_OPS, MAX_OPS + 1] {
            let expected = if n > MAX_OPS { TOO_MANY } else { "" };
            assert_eq!(reason_of(&txn_request(gets(n), vec![])), expected);
            assert_eq!(reason_of(&txn_request(vec![], gets(n))), expected);
            assert_eq!(reason_of(&TxnRequest { compare: compares(n), ..Default::default() }), expected);
        }
        // The limit for a nested transaction is four minus the length of the longest list of the outer one. If the
        // outer one contains only the nested transaction, the limit is three. If the outer one also has two compares,
        // the limit is two.
        assert_eq!(reason_of(&txn_request(vec![txn_op(gets(3), vec![])], vec![])), "");
        assert_eq!(reason_of(&txn_request(vec![txn_op(gets(4), vec![])], vec![])), TOO_MANY);
        let with_nested = |n| TxnRequest { compare: compares(2), ..txn_request(vec![], vec![txn_op(vec![], gets(n))]) };
        assert_eq!(reason_of(&with_nested(2)), "");
        assert_eq!(reason_of(&with_nested(3)), TOO_MANY);
        // The limit also bounds the depth: four levels are allowed.
        let deep = |n: usize| (0..n).fold(gets(1), |inner, _| vec![txn_op(inner, vec![])]);
        assert_eq!(reason_of(&txn_request(deep(3), vec![])), "");
        assert_eq!(reason_of(&txn_request(deep(4), vec![])), TOO_MANY);
        // The number of operations is checked before the keys.
        assert_eq!(reason_of(&txn_request(vec![get_op(""); 5], vec![])), TOO_MANY);
    }

    // Reference: semantics.md KV-62, KV-66
    #[test]
    fn a_put_conflicts_with_other_writes_of_its_key_in_the_same_branch() {
        for list in [
            vec![put_op("a"), put_op("a")],
            vec![put_op("a"), delete_op("a", "")],
            vec![delete_op("a", ""), put_op("a")],
            vec![put_op("b"), delete_op("a", "c")],
            vec![delete_op("a", "c"), put_op("a")],
        ] {
            assert_eq!(txn_error(list.clone()), DUPLICATE, "{list:?}");
        }
        for list in [
            vec![put_op("a"), put_op("b"), delete_op("c", ""), get_op("a")],
            vec![delete_op("a", "c"), put_op("c")],
            vec![delete_op("a", ""), put_op("a\0")],
            vec![delete_op("a", ""), delete_op("a", ""), delete_op("a", "z")],
            // The range of this delete ends before it begins, so it contains neither `b` nor `c`.
            vec![delete_op("c", "a"), put_op("b"), put_op("c")],
        ] {
            assert_eq!(txn_error(list.clone()), "", "{list:?}");
        }
        assert_eq!(error_text(txn(&txn_request(vec![put_op("a")], vec![put_op("a"), delete_op("b", "")]), 128)), "");
    }

    // Reference: semantics.md KV-63, KV-64
    #[test]
    fn a_put_conflicts_with_writes_of_its_key_in_nested_transactions() {
        for list in [
            vec![put_op("a"), txn_op(vec![put_op("a")], vec![])],
            vec![txn_op(vec![], vec![put_op("a")]), put_op("a")],
            vec![delete_op("a", ""), txn_op(vec![put_op("a")], vec![])],
            vec![txn_op(vec![], vec![put_op("a")]), delete_op("a", "b")],
            vec![txn_op(vec![delete_op("a", "b")], vec![]), put_op("a")],
            vec![put_op("a"), txn_op(vec![txn_op(vec![], vec![put_op("a")])], vec![])],
            vec![txn_op(vec![put_op("a")], vec![]), txn_op(vec![], vec![put_op("a")])],
            vec![txn_op(vec![delete_op("a", "")], vec![]), txn_op(vec![put_op("a")], vec![])],
        ] {
            assert_eq!(txn_error(list.clone()), DUPLICATE, "{list:?}");
        }
        for list in [
            vec![txn_op(vec![put_op("a")], vec![put_op("a")])],
            vec![txn_op(vec![put_op("a")], vec![delete_op("a", "")])],
            vec![txn_op(vec![put_op("a")], vec![]), txn_op(vec![delete_op("a", "")], vec![])],
            vec![txn_op(vec![delete_op("a", "")], vec![]), delete_op("a", "b")],
        ] {
            assert_eq!(txn_error(list.clone()), "", "{list:?}");
        }
    }

    #[test]
    fn large_transactions_are_checked_quickly() {
        // The check of this transaction would take minutes if it compared each put with each delete.
        let leaves = |n: usize| -> Vec<RequestOp> {
            let key = |i: usize, end: &str| (format!("{n}-{i}").into(), end.to_owned().into());
            let put = |(key, _)| op(Request::RequestPut(PutRequest { key, ..Default::default() }));
            let delete = |(key, range_end)| {
                op(Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, ..Default::default() }))
            };
            (0..36).map(|i| if i % 2 == 0 { put(key(i, "")) } else { delete(key(i, "")) }).collect()
        };
        let middle = |n: usize| txn_op((0..36).map(|i| txn_op(leaves(36 * n + i), vec![])).collect(), vec![]);
        let deep =
            (0..8).fold((0..36).map(middle).collect(), |inner, _| vec![txn_op(inner, vec![]), delete_op("z", "")]);
        assert_eq!(txn_error(deep), "");
    }

    // Reference: semantics.md KV-65
    #[test]
    fn a_put_does_not_conflict_with_an_open_ended_delete() {
        for list in [
            vec![delete_op("a", "\0"), put_op("b")],
            vec![put_op("a"), delete_op("a", "\0")],
            vec![txn_op(vec![put_op("z")], vec![]), delete_op("a", "\0")],
        ] {
            assert_eq!(txn_error(list.clone()), "", "{list:?}");
        }
    }
}
