//! Estimates what a write causes, from its request and a view. All steps of its admission use this plan.

use actd_control::accounts::budgets::Growth;
use actd_store::{
    apply::View,
    mvcc::{self, cost::Cost},
    request::{LoggedRequest, Request},
};

use super::class::{self, Class};
use crate::node::KeyRequest;

/// The applier's work is measured in bytes: it needs a few milliseconds for each MiB. These are the bytes for a visited
/// key, and for a row that is read, written or deleted.
const KEY_WORK_BYTES: u64 = 32;
const ROW_WORK_BYTES: u64 = 640;
/// The work of a request that is not estimated, such as a compaction. No revocation counts as more.
const UNKNOWN_WORK_BYTES: u64 = 32 << 10;
/// At the gate `proposals`, the applier's work counts only with this fraction. A write keeps its permit during the fsync,
/// so with more, a slow disk would carry far fewer rows than the applier can do.
const PROPOSALS_WORK_DIVISOR: u64 = 4;
/// A write is long if its keys and rows count as more than this,
const SHORT_SEARCH_BYTES_MAX: u64 = 256 << 10;
/// or if the rows that it reads are larger than this. The update of a single large value is not long.
const SHORT_READ_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Copy)]
pub(super) struct Plan<'a> {
    pub class: Class,
    /// `None` if the write is not about keys, or if its caller lacks the permission.
    pub keys: Option<KeyRequest<'a>>,
    /// Includes the size of the response. For a transaction, each number comes from the branch in which it is higher.
    pub cost: Cost,
    /// The applier's work that `cost` does not describe.
    other_work_bytes: u64,
}

impl<'a> Plan<'a> {
    /// `logged` is `None` for a membership change.
    pub(super) fn of(view: &View, logged: Option<&'a LoggedRequest>) -> Self {
        let without_keys =
            |class, other_work_bytes| Self { class, keys: None, cost: Cost::default(), other_work_bytes };
        let Some(logged) = logged else { return without_keys(Class::Maintenance, UNKNOWN_WORK_BYTES) };
        let request = match &logged.request {
            Request::Put(put) => KeyRequest::Put(put),
            Request::DeleteRange(delete) => KeyRequest::Delete(delete),
            Request::Txn(txn) => KeyRequest::Txn(txn),
            Request::LeaseGrant(_) => return without_keys(Class::Ordinary, ROW_WORK_BYTES),
            Request::LeaseRevoke(revoke) => {
                let keys = view.leases.keys(revoke.id).take((UNKNOWN_WORK_BYTES / ROW_WORK_BYTES) as usize).count();
                return without_keys(Class::Maintenance, (1 + keys as u64) * ROW_WORK_BYTES);
            }
            other if other.kind().is_administration() => return without_keys(Class::Maintenance, UNKNOWN_WORK_BYTES),
            _ => return without_keys(Class::NeverShed, ROW_WORK_BYTES),
        };
        // The applier will refuse it at once. Its caller must learn nothing about the keys, neither from an error nor
        // from a delay, and must not use up the budgets of others.
        if !view.is_permitted(logged) {
            return without_keys(Class::Ordinary, ROW_WORK_BYTES);
        }
        let cost = match request {
            KeyRequest::Put(put) => Cost::of_put(&view.kv, put),
            KeyRequest::Delete(delete) => Cost::of_delete(&view.kv, delete),
            KeyRequest::Txn(txn) => Cost::of_txn(&view.kv, txn),
            KeyRequest::Range(_) => Cost::default(),
        };
        // If the key is missing, this member may be behind the one through which it was put.
        let may_be_leased = |key| view.kv.index.get(key, i64::MAX).is_none_or(|row| row.lease_bytes > 0);
        let releases_lock = class::released_key(request).is_some_and(may_be_leased) && long_work_bytes(&cost).is_none();
        let class = if releases_lock { Class::NeverShed } else { Class::Ordinary };
        Self { class, keys: Some(request), cost, other_work_bytes: 0 }
    }

    /// Returns the applier's work that counts at the gate `proposals`, if the write has this cost.
    pub(super) fn work_bytes(&self, cost: &Cost) -> u64 {
        let mut bytes = self.other_work_bytes + cost.puts * ROW_WORK_BYTES;
        // The rest of a long write counts at `long_writes`. At `proposals`, it would leave no room for any other write.
        if long_work_bytes(cost).is_none() {
            bytes += search_bytes(cost) + cost.read_bytes;
        }
        bytes / PROPOSALS_WORK_DIVISOR
    }

    /// Returns what the write adds below `prefix`.
    pub(super) fn growth(&self, view: &mvcc::View, prefix: &[u8]) -> Growth {
        self.keys.map_or_else(Growth::default, |request| request.growth(view, prefix))
    }
}

/// Returns the work for the keys that a write visits, reads and deletes.
pub(super) fn search_bytes(cost: &Cost) -> u64 {
    cost.visited_keys * KEY_WORK_BYTES + (cost.read_rows + cost.deleted_keys) * ROW_WORK_BYTES
}

/// Returns the bytes that a write takes at the gate `long_writes`, or `None` if it is short.
pub(super) fn long_work_bytes(cost: &Cost) -> Option<usize> {
    let bytes = search_bytes(cost);
    let is_long = bytes > SHORT_SEARCH_BYTES_MAX || cost.read_bytes > SHORT_READ_BYTES_MAX;
    is_long.then_some((bytes + cost.read_bytes) as usize)
}
