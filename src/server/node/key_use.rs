//! Counts the operations of requests by prefix.

use actd_client::pb::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request as Op};
use actd_control::accounts::prefixes::Count;
use actd_store::mvcc::cost;

use super::{Caller, LocalMember};

/// One operation of a request: its first key, its kind, and the number of bytes that it writes.
#[derive(Clone, Copy)]
pub(crate) struct KeyUse<'a> {
    pub key: &'a [u8],
    pub kind: Count,
    written_bytes: usize,
    /// Whether it writes the stored value again, which `written_bytes` does not include.
    copies_value: bool,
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

    /// Counts an operation whose response is small.
    pub(crate) fn count(self, local: &LocalMember, caller: &Caller) {
        let counts = [(self.kind, 1), (Count::WrittenBytes, self.written_bytes(local))];
        local.accounts.prefixes.count(caller.runtime_number(), self.key, counts);
    }

    /// Counts a read that has returned rows of `bytes` bytes.
    pub(crate) fn count_read(self, local: &LocalMember, caller: &Caller, bytes: usize) {
        local.accounts.prefixes.count_response(caller.runtime_number(), self.key, Some(self.kind), bytes);
    }

    pub(crate) fn written_bytes(self, local: &LocalMember) -> usize {
        if self.copies_value { cost::row_bytes(&local.view.load().kv, self.key) as usize } else { self.written_bytes }
    }
}
