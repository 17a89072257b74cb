//! Says which calls are exempt from which part of admission control.

use actd_client::pb::etcdserverpb::{
    DeleteRangeRequest, RequestOp, TxnRequest, range_request::SortTarget, request_op::Request as Op,
};

use crate::node::KeyRequest;

/// The class of a call decides which parts of admission control it skips. Each variant skips more than the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Class {
    /// Reads and writes of keys, and grants of leases.
    Ordinary,
    /// The v2 API, and each step of a client's lock or election whose failure would leave a key behind.
    NeverShed,
    /// The steps of this server's Lock and Election services. They skip the rate limits of prefixes, because a waiter
    /// must not be refused just when it gets the lock.
    Recipe,
    /// Revocations of leases, logins, administration, and the member's own requests. Some of them can end an overload.
    Maintenance,
    /// Health checks, renewals of leases, and the logins and administration of root. At gates, they have a queue of
    /// their own.
    Priority,
}

/// The parts of admission control that apply to a class.
pub(crate) struct Rules {
    pub shedding: bool,
    /// Whether the rate limits of prefixes apply. Also decides whether a large response waits for the rate limits of
    /// its owner and its prefixes.
    pub prefix_limits: bool,
    /// Whether the wait at a gate ends after the knob `gate_timeout`, if an operator has set it.
    pub gate_timeout: bool,
    /// Whether the rate limit of the call's owner applies.
    pub owner_limits: bool,
}

impl Class {
    pub(crate) fn rules(self) -> Rules {
        match self {
            Self::Ordinary => Rules { shedding: true, prefix_limits: true, gate_timeout: true, owner_limits: true },
            Self::NeverShed => Rules { shedding: false, prefix_limits: true, gate_timeout: true, owner_limits: true },
            Self::Recipe => Rules { shedding: false, prefix_limits: false, gate_timeout: true, owner_limits: true },
            Self::Maintenance => {
                Rules { shedding: false, prefix_limits: false, gate_timeout: false, owner_limits: true }
            }
            Self::Priority => Rules { shedding: false, prefix_limits: false, gate_timeout: false, owner_limits: false },
        }
    }

    pub(super) fn of_read(request: KeyRequest<'_>) -> Self {
        match request {
            // A client that waits for a lock or an election finds its predecessor with a range of one key, sorted by
            // create revision. Never shed this range: if it fails, Go's `Campaign` does not resign, and leaves its key
            // behind.
            KeyRequest::Range(range) if range.limit == 1 && range.sort_target == SortTarget::Create as i32 => {
                Self::NeverShed
            }
            _ => Self::Ordinary,
        }
    }
}

/// Returns the key of a request that may release a lock: it deletes one key, and writes nothing else.
pub(super) fn released_key(request: KeyRequest<'_>) -> Option<&[u8]> {
    let deletion = match request {
        KeyRequest::Range(_) | KeyRequest::Put(_) => return None,
        KeyRequest::Delete(delete) => delete,
        KeyRequest::Txn(txn) => only_deletion(txn)?,
    };
    if deletion.range_end.is_empty() { Some(&deletion.key) } else { None }
}

/// Returns the deletion of a transaction, if it is in the success branch, and neither branch has another write.
fn only_deletion(txn: &TxnRequest) -> Option<&DeleteRangeRequest> {
    // The failure branch must have no write. Otherwise a client could make its compares fail on purpose, and that write
    // would escape load shedding as the release of a lock.
    if writes(&txn.failure).next().is_some() {
        return None;
    }
    let mut success_writes = writes(&txn.success);
    let Some(Op::RequestDeleteRange(deletion)) = success_writes.next() else { return None };
    let has_more_writes = success_writes.next().is_some();
    if has_more_writes { None } else { Some(deletion) }
}

/// Returns the writes of a branch. Nested transactions count as writes.
fn writes(branch: &[RequestOp]) -> impl Iterator<Item = &Op> {
    branch.iter().filter_map(|op| op.request.as_ref()).filter(|op| !matches!(op, Op::RequestRange(_)))
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::{PutRequest, RangeRequest};

    use super::*;

    #[test]
    fn a_transaction_releases_a_lock_if_it_writes_only_one_deletion() {
        let branch = |ops: &[&Op]| ops.iter().map(|op| RequestOp { request: Some((*op).clone()) }).collect();
        let is_release = |success: &[&Op], failure: &[&Op]| {
            let txn = TxnRequest { success: branch(success), failure: branch(failure), ..Default::default() };
            released_key(KeyRequest::Txn(&txn)).is_some()
        };
        let delete = &Op::RequestDeleteRange(DeleteRangeRequest::default());
        let (range, put) = (&Op::RequestRange(RangeRequest::default()), &Op::RequestPut(PutRequest::default()));
        assert!(is_release(&[delete], &[]) && is_release(&[range, delete], &[range]));
        assert!(!is_release(&[], &[]) && !is_release(&[delete, put], &[]) && !is_release(&[delete, delete], &[]));
        assert!(!is_release(&[delete], &[put]));
    }
}
