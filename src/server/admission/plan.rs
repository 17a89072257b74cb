//! Estimates what a write causes, from its request and a view. All steps of its admission use this plan.

use actd_control::accounts::budgets::Growth;
use actd_store::{
    apply::View,
    mvcc::{self, cost::Cost},
    request::{LoggedRequest, Request},
};

use super::class::{self, Class};
use crate::node::KeyRequest;

/// The applier's work is measured in bytes: 1 MiB of work takes it a few milliseconds. Visiting a key costs
/// `KEY_WORK_BYTES`. Reading, writing or deleting a row costs `ROW_WORK_BYTES`.
const KEY_WORK_BYTES: u64 = 32;
const ROW_WORK_BYTES: u64 = 640;
/// The work that is assumed for a request without an estimate, such as a compaction. The estimate for the revocation of
/// a lease also stops at about this value.
const UNKNOWN_WORK_BYTES: u64 = 32 << 10;
/// The applier's work for a write is divided by this number before it counts at the gate `proposals`. A write keeps its
/// permit during the fsync, too. If its work counted in full, a member with a slow disk would admit far fewer rows than
/// its applier can handle.
const PROPOSALS_WORK_DIVISOR: u64 = 4;
/// A write is long, and waits at the gate `long_writes`, if the work to visit, read and delete its keys exceeds this.
const SHORT_SEARCH_BYTES_MAX: u64 = 256 << 10;
/// A write is long, and waits at the gate `long_writes`, if the rows that it reads are larger than this. The limit is
/// high enough that the update of a single large value stays short.
const SHORT_READ_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Copy)]
pub(super) struct Plan<'a> {
    pub class: Class,
    /// `None` if the write is not about keys, or if its caller lacks the permission.
    pub keys: Option<KeyRequest<'a>>,
    /// The estimated cost of the write, including the size of its response. For a transaction, each number comes from
    /// the branch in which it is higher.
    pub cost: Cost,
    /// The applier's work that `cost` does not describe.
    other_work_bytes: u64,
}

impl<'a> Plan<'a> {
    /// Estimates a write on `view`. `logged` is `None` for a membership change.
    pub(super) fn of(view: &View, logged: Option<&'a LoggedRequest>) -> Self {
        let Some(logged) = logged else { return Self::without_keys(Class::Maintenance, UNKNOWN_WORK_BYTES) };
        let request = match &logged.request {
            Request::Put(put) => KeyRequest::Put(put),
            Request::DeleteRange(delete) => KeyRequest::Delete(delete),
            Request::Txn(txn) => KeyRequest::Txn(txn),
            Request::LeaseGrant(_) => return Self::without_keys(Class::Ordinary, ROW_WORK_BYTES),
            Request::LeaseRevoke(revoke) => {
                return Self::without_keys(Class::Maintenance, revocation_work_bytes(view, revoke.id));
            }
            other if other.kind().is_administration() => {
                return Self::without_keys(Class::Maintenance, UNKNOWN_WORK_BYTES);
            }
            _ => return Self::without_keys(Class::NeverShed, ROW_WORK_BYTES),
        };
        // Do not estimate a write whose caller lacks the permission: the applier will refuse it at once. An estimate
        // could reveal something about the keys through an error or a delay, and would use up budgets that others
        // share.
        if !view.is_permitted(logged) {
            return Self::without_keys(Class::Ordinary, ROW_WORK_BYTES);
        }
        let cost = match request {
            KeyRequest::Put(put) => Cost::of_put(&view.kv, put),
            KeyRequest::Delete(delete) => Cost::of_delete(&view.kv, delete),
            KeyRequest::Txn(txn) => Cost::of_txn(&view.kv, txn),
            KeyRequest::Range(_) => Cost::default(),
        };
        // Never shed a write that may release a lock, or the lock would stay held. A long write can be shed even then.
        let is_exempt = may_release_lock(&view.kv, request) && long_work_bytes(&cost).is_none();
        let class = if is_exempt { Class::NeverShed } else { Class::Ordinary };
        Self { class, keys: Some(request), cost, other_work_bytes: 0 }
    }

    fn without_keys(class: Class, work_bytes: u64) -> Self {
        Self { class, keys: None, cost: Cost::default(), other_work_bytes: work_bytes }
    }

    /// Returns the applier's work that counts at the gate `proposals`, if the write has this cost.
    pub(super) fn work_bytes(&self, cost: &Cost) -> u64 {
        let mut bytes = self.other_work_bytes + cost.puts * ROW_WORK_BYTES;
        // A long write's searches and reads count at the gate `long_writes` instead. At `proposals`, they would leave
        // no room for any other write.
        if long_work_bytes(cost).is_none() {
            bytes += search_bytes(cost) + cost.read_bytes;
        }
        bytes / PROPOSALS_WORK_DIVISOR
    }

    /// Returns what the write adds below `prefix`.
    pub(super) fn growth(&self, view: &mvcc::View, prefix: &[u8]) -> Growth {
        match self.keys {
            Some(request) => request.growth(view, prefix),
            None => Growth::default(),
        }
    }
}

/// Returns the work to delete a lease and its keys.
fn revocation_work_bytes(view: &View, lease_id: i64) -> u64 {
    // A lease can have any number of keys, so the count stops early.
    let counted_keys_max = (UNKNOWN_WORK_BYTES / ROW_WORK_BYTES) as usize;
    let keys = view.leases.keys(lease_id).take(counted_keys_max).count();
    (1 + keys as u64) * ROW_WORK_BYTES
}

/// Returns whether a write may release a lock: it deletes only one key, and that key has a lease or is unknown here.
fn may_release_lock(view: &mvcc::View, request: KeyRequest<'_>) -> bool {
    let Some(key) = class::released_key(request) else { return false };
    match view.index.get(key, i64::MAX) {
        Some(row) => row.lease_bytes > 0,
        // The key may have been put with a lease through another member, and not be applied here yet.
        None => true,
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
    if is_long { Some((bytes + cost.read_bytes) as usize) } else { None }
}
