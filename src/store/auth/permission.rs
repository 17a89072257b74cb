//! Computes what a user may do. Other modules ask [`access::Access`].

pub(super) mod access;
pub(super) mod granted;

use std::{collections::BTreeSet, sync::Arc};

use actd_client::pb::{
    authpb::permission::Type,
    etcdserverpb::{PutRequest, TxnRequest, request_op::Request},
};
use granted::Permissions;

use super::{Auth, Error};
use crate::lease::LeaseSet;

/// The user that makes a request, and the state that decides about the user's permissions.
struct Caller<'a> {
    auth: &'a Auth,
    leases: &'a LeaseSet,
    name: &'a str,
    /// The auth revision in the token, or the one at the request's arrival if the token has none. 0 if the request has
    /// no user.
    revision: u64,
    /// `None` if the user does not exist.
    permissions: Option<Arc<Permissions>>,
}

impl<'a> Caller<'a> {
    fn new(auth: &'a Auth, leases: &'a LeaseSet, name: &'a str, revision: u64) -> Self {
        Self { auth, leases, name, revision, permissions: auth.permissions(name) }
    }

    fn check_root(&self) -> Result<(), Error> {
        if self.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        let permissions = self.permissions.as_ref().ok_or(Error::UserNotFound)?;
        if permissions.is_root { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    fn check_put(&self, put: &PutRequest) -> Result<(), Error> {
        self.check_put_without_lease(put)?;
        self.check_lease(put.lease)
    }

    fn check_put_without_lease(&self, put: &PutRequest) -> Result<(), Error> {
        self.check_access(Type::Write, &put.key, &[])?;
        if put.prev_kv { self.check_access(Type::Read, &put.key, &[]) } else { Ok(()) }
    }

    fn check_delete(&self, key: &[u8], range_end: &[u8], prev_kv: bool) -> Result<(), Error> {
        self.check_access(Type::Write, key, range_end)?;
        if prev_kv { self.check_access(Type::Read, key, range_end) } else { Ok(()) }
    }

    /// Checks both branches of a transaction, although only one of them is executed.
    fn check_txn(&self, txn: &TxnRequest) -> Result<(), Error> {
        let mut leases = BTreeSet::new();
        self.check_txn_without_leases(txn, &mut leases)?;
        leases.into_iter().try_for_each(|lease| self.check_lease(lease))
    }

    /// Adds the leases of all puts to `leases`, so that each lease is checked only once.
    fn check_txn_without_leases(&self, txn: &TxnRequest, leases: &mut BTreeSet<i64>) -> Result<(), Error> {
        txn.compare.iter().try_for_each(|compare| self.check_access(Type::Read, &compare.key, &compare.range_end))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
            Some(Request::RequestRange(range)) => self.check_access(Type::Read, &range.key, &range.range_end),
            Some(Request::RequestPut(put)) => {
                leases.insert(put.lease);
                self.check_put_without_lease(put)
            }
            Some(Request::RequestDeleteRange(delete)) => {
                self.check_delete(&delete.key, &delete.range_end, delete.prev_kv)
            }
            Some(Request::RequestTxn(txn)) => self.check_txn_without_leases(txn, leases),
            None => Ok(()),
        })
    }

    /// Attaching a key to a lease or revoking a lease requires write permission for all keys of the lease.
    fn check_lease(&self, lease: i64) -> Result<(), Error> {
        self.check_lease_keys(Type::Write, lease)
    }

    fn check_lease_keys(&self, access: Type, lease: i64) -> Result<(), Error> {
        let next_key = |from: &[u8]| self.leases.next_key(lease, from);
        if self.check_root().is_ok() || next_key(&[]).is_none() {
            return Ok(());
        }
        let permissions = self.current_permissions()?;
        if permissions.ranges(access).contain_all(next_key) { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    fn check_access(&self, access: Type, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        let permissions = self.current_permissions()?;
        let is_allowed = permissions.is_root || permissions.ranges(access).contain(key, range_end);
        if is_allowed { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    /// Returns the permissions of the user. Fails if users or roles have changed since the token was issued.
    fn current_permissions(&self) -> Result<&Permissions, Error> {
        if self.revision == 0 {
            return Err(Error::UserEmpty);
        }
        if self.revision < self.auth.revision() {
            return Err(Error::OldRevision);
        }
        self.permissions.as_deref().ok_or(Error::PermissionDenied)
    }
}
