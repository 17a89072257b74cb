//! What reads and writes of keys have in common: their checks, their permission, and the keys for which they are
//! charged.

use actd_client::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use actd_control::accounts::budgets::Growth;
use actd_store::{
    auth::{self, Access},
    mvcc,
};

use super::{
    Invalid, Settings,
    key_use::{Branches, KeyUse},
    validate,
};

#[derive(Clone, Copy)]
pub(crate) enum KeyRequest<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
}

impl<'a> KeyRequest<'a> {
    pub(super) fn validate(self, settings: &Settings) -> Result<(), Invalid> {
        match self {
            Self::Range(range) => validate::range(range),
            Self::Put(put) => validate::put(put),
            Self::Delete(delete) => validate::delete_range(delete),
            Self::Txn(txn) => validate::txn(txn, settings.max_txn_ops),
        }
    }

    pub(crate) fn check_permission(self, access: Access) -> Result<(), auth::Error> {
        match self {
            Self::Range(range) => access.check_read(&range.key, &range.range_end),
            Self::Put(put) => access.check_put(put),
            Self::Delete(delete) => access.check_delete(delete),
            Self::Txn(txn) => access.check_txn(txn),
        }
    }

    pub(crate) fn for_each_use(self, branches: Branches, visit: &mut dyn FnMut(KeyUse<'a>)) {
        match self {
            Self::Range(range) => visit(KeyUse::range(range)),
            Self::Put(put) => visit(KeyUse::put(put)),
            Self::Delete(delete) => visit(KeyUse::delete(&delete.key)),
            Self::Txn(txn) => KeyUse::of_txn(txn, branches, visit),
        }
    }

    /// Returns what the request can add below `prefix`.
    pub(crate) fn growth(self, view: &mvcc::View, prefix: &[u8]) -> Growth {
        match self {
            Self::Put(put) => Growth::of_put(view, prefix, put),
            Self::Txn(txn) => Growth::of_txn(view, prefix, txn),
            Self::Delete(_) | Self::Range(_) => Growth::default(),
        }
    }

    /// Returns an empty key for a transaction without operations.
    pub(crate) fn first_key(self) -> &'a [u8] {
        let mut first = None;
        self.for_each_use(Branches::Expected, &mut |operation| _ = first.get_or_insert(operation.key));
        first.unwrap_or_default()
    }
}
