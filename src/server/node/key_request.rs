//! What reads and writes of keys have in common: their checks, their permission, and the keys for which they are charged.

use actd_client::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use actd_store::auth::{self, Access};

use super::{
    Caller, Error, Invalid, Replica, Settings,
    load::{Branches, KeyUse},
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

    pub(super) fn check_permission(self, access: Access) -> Result<(), auth::Error> {
        match self {
            Self::Range(range) => access.check_read(&range.key, &range.range_end),
            Self::Put(put) => access.check_put(put),
            Self::Delete(delete) => access.check_delete(delete),
            Self::Txn(txn) => access.check_txn(txn),
        }
    }

    pub(super) fn for_each_use(self, branches: Branches, visit: &mut dyn FnMut(KeyUse<'a>)) {
        match self {
            Self::Range(range) => visit(KeyUse::range(range)),
            Self::Put(put) => visit(KeyUse::put(put)),
            Self::Delete(delete) => visit(KeyUse::delete(&delete.key)),
            Self::Txn(txn) => KeyUse::of_txn(txn, branches, visit),
        }
    }

    /// Returns an empty key for a transaction without operations.
    pub(super) fn first_key(self) -> &'a [u8] {
        let mut first = None;
        self.for_each_use(Branches::Expected, &mut |operation| _ = first.get_or_insert(operation.key));
        first.unwrap_or_default()
    }
}

/// Checks the permission for a request once, when the first step needs it.
///
/// A caller without it must learn nothing about the keys, neither from an error nor from a delay, and must not use up the budgets of
/// others. So it skips all steps that depend on the stored data. The applier, or the view of a read, then refuses it.
pub(super) struct Permission<'a> {
    replica: &'a Replica,
    pub caller: &'a Caller,
    pub request: KeyRequest<'a>,
    result: Option<Result<(), Error>>,
}

impl<'a> Permission<'a> {
    pub(super) fn new(replica: &'a Replica, caller: &'a Caller, request: KeyRequest<'a>) -> Self {
        Self { replica, caller, request, result: None }
    }

    pub(super) async fn check(&mut self) -> Result<(), Error> {
        let result = match self.result.take() {
            Some(result) => result,
            None => {
                Box::pin(self.replica.check_permission(self.caller, |access| self.request.check_permission(access)))
                    .await
            }
        };
        self.result.insert(result).clone()
    }

    pub(super) async fn is_granted(&mut self) -> bool {
        self.check().await.is_ok()
    }
}
