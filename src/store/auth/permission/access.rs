//! Checks permissions: for calls such as reads when they arrive, and for requests in the log when they are applied.

use std::sync::Arc;

use actd_client::pb::{
    authpb::permission::Type,
    etcdserverpb::{DeleteRangeRequest, PutRequest, RequestHeader, TxnRequest},
};

use super::Caller;
use crate::{
    auth::{Auth, Error, state::has_role},
    lease::LeaseSet,
};

/// The user that makes a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum User {
    /// A member of the cluster, which needs no permission.
    Member,
    /// A client that has neither a token nor a user name in its certificate. While authentication is disabled, all
    /// clients are anonymous.
    Anonymous,
    Named {
        name: Arc<str>,
        /// The auth revision when the token was issued. `None` if the token does not contain a revision. Then the
        /// current auth revision is used.
        revision: Option<u64>,
    },
}

impl User {
    /// Returns the user name and the auth revision for the header of a log entry.
    pub fn header_fields(&self, auth: &Auth) -> (&str, u64) {
        match self {
            User::Named { name, revision } if auth.is_enabled() => (name, revision.unwrap_or(auth.revision())),
            _ => ("", 0),
        }
    }
}

/// The permissions for a call. `None` allows everything: authentication is disabled, or a member makes the call.
pub struct Access<'a>(Option<Caller<'a>>);

impl Auth {
    pub fn access<'a>(&'a self, user: &'a User, leases: &'a LeaseSet) -> Access<'a> {
        if !self.is_enabled() || *user == User::Member {
            return Access(None);
        }
        let (name, revision) = user.header_fields(self);
        Access(Some(Caller::new(self, leases, name, revision)))
    }

    /// Returns the permissions for a request in the log.
    pub(crate) fn access_for_entry<'a>(&'a self, header: &'a RequestHeader, leases: &'a LeaseSet) -> Access<'a> {
        let caller = || Caller::new(self, leases, &header.username, header.auth_revision);
        Access(self.is_enabled().then(caller))
    }

    /// Returns the current auth revision for a later call of [`Self::check_unchanged`]; 0 while authentication is
    /// disabled.
    pub fn revision_if_enabled(&self) -> u64 {
        if self.is_enabled() { self.revision() } else { 0 }
    }

    /// Fails if users or roles have changed since `checked_revision`, because the user may have lost a permission.
    pub fn check_unchanged(&self, checked_revision: u64) -> Result<(), Error> {
        if checked_revision == 0 || checked_revision == self.revision() { Ok(()) } else { Err(Error::OldRevision) }
    }
}

impl<'a> Access<'a> {
    /// Applies `check` to the caller. Without a caller, everything is allowed.
    fn check(&self, check: impl FnOnce(&Caller<'a>) -> Result<(), Error>) -> Result<(), Error> {
        self.0.as_ref().map_or(Ok(()), check)
    }

    /// Checks a call that requires a login, but no permission.
    pub fn check_logged_in(&self) -> Result<(), Error> {
        self.check(|caller| if caller.name.is_empty() { Err(Error::UserEmpty) } else { Ok(()) })
    }

    /// Checks a call that needs the role `root`.
    pub fn check_root(&self) -> Result<(), Error> {
        self.check(Caller::check_root)
    }

    pub fn check_read(&self, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.check(|caller| caller.check_access(Type::Read, key, range_end))
    }

    pub fn check_put(&self, put: &PutRequest) -> Result<(), Error> {
        self.check(|caller| caller.check_put(put))
    }

    pub fn check_delete(&self, delete: &DeleteRangeRequest) -> Result<(), Error> {
        self.check(|caller| caller.check_delete(&delete.key, &delete.range_end, delete.prev_kv))
    }

    pub fn check_txn(&self, txn: &TxnRequest) -> Result<(), Error> {
        self.check(|caller| caller.check_txn(txn))
    }

    /// Checks the revocation of a lease.
    pub(crate) fn check_lease(&self, lease: i64) -> Result<(), Error> {
        self.check(|caller| caller.check_lease(lease))
    }

    /// Checks the renewal of a lease, which requires the same permissions as revoking the lease.
    pub fn check_renewal(&self, lease: i64) -> Result<(), Error> {
        self.check_logged_in()?;
        self.check_lease(lease)
    }

    /// Checks whether the user may see the names of these keys.
    pub fn check_key_names<'k>(&self, mut keys: impl Iterator<Item = &'k [u8]>) -> Result<(), Error> {
        self.check_logged_in()?;
        if self.check_root().is_ok() {
            return Ok(());
        }
        keys.try_for_each(|key| self.check_read(key, &[]))
    }

    /// Checks whether the user may list all leases. This requires read permission for the keys of all leases.
    pub fn check_lease_list(&self) -> Result<(), Error> {
        self.check_logged_in()?;
        self.check(|caller| caller.leases.ids().try_for_each(|lease| caller.check_lease_keys(Type::Read, lease)))
    }

    /// Checks the call `UserGet`. Users may read their own roles. To read the roles of other users, they need the role
    /// `root`.
    pub fn check_user_get(&self, name: &str) -> Result<(), Error> {
        if self.0.as_ref().is_some_and(|caller| caller.name == name) { Ok(()) } else { self.check_root() }
    }

    /// Checks the call `RoleGet`. Only users with this role or with the role `root` may read its permissions.
    pub fn check_role_get(&self, role: &str) -> Result<(), Error> {
        let is_granted = |caller: &Caller| caller.auth.user(caller.name).is_some_and(|user| has_role(user, role));
        if self.0.as_ref().is_some_and(is_granted) { Ok(()) } else { self.check_root() }
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::{authpb::UserAddOptions, etcdserverpb::*};

    use super::*;
    use crate::storage::{MemStorage, WriteBatch};

    /// Returns a state with authentication enabled and two users: `root`, and `alice` without any role.
    fn enabled_auth() -> Auth {
        let mut auth = Auth::load(&MemStorage::new()).unwrap();
        auth.initialize(&mut WriteBatch::default());
        let options = Some(UserAddOptions { no_password: true });
        let add = |name: &str| AuthUserAddRequest { name: name.into(), options, ..Default::default() };
        let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        let batch = &mut WriteBatch::default();
        auth.add_user(&add("root"), 1, batch).unwrap();
        auth.add_user(&add("alice"), 2, batch).unwrap();
        auth.grant_role(&grant, batch).unwrap();
        auth.enable(batch).unwrap();
        auth
    }

    #[test]
    fn members_need_no_permission_and_clients_need_a_user() {
        let (auth, leases) = (enabled_auth(), LeaseSet::default());
        let named = |name: &str, revision| User::Named { name: name.into(), revision };
        let checks = |user: &User| {
            let access = auth.access(user, &leases);
            [access.check_logged_in(), access.check_root(), access.check_read(b"a", b""), access.check_renewal(1)]
        };
        use Error::{OldRevision, PermissionDenied, UserEmpty, UserNotFound};
        assert_eq!(checks(&User::Member), [Ok(()); 4]);
        assert_eq!(checks(&named("root", None)), [Ok(()); 4]);
        assert_eq!(checks(&User::Anonymous), [Err(UserEmpty); 4]);
        assert_eq!(checks(&named("alice", None)), [Ok(()), Err(PermissionDenied), Err(PermissionDenied), Ok(())]);
        assert_eq!(checks(&named("x", None)), [Ok(()), Err(UserNotFound), Err(PermissionDenied), Ok(())]);
        // A token with an old auth revision is rejected for access to keys, but not for calls that need the role `root`
        //
        assert_eq!(checks(&named("root", Some(1))), [Ok(()), Ok(()), Err(OldRevision), Ok(())]);
        let disabled = Auth::default();
        assert_eq!(disabled.access(&User::Anonymous, &leases).check_root(), Ok(()));
    }

    #[test]
    fn a_checked_permission_holds_until_the_auth_revision_changes() {
        let mut auth = enabled_auth();
        let checked_revision = auth.revision_if_enabled();
        assert_eq!(auth.check_unchanged(checked_revision), Ok(()));
        auth.disable(&mut WriteBatch::default());
        assert_eq!(auth.check_unchanged(checked_revision), Err(Error::OldRevision));
        assert_eq!(
            auth.check_unchanged(auth.revision_if_enabled()),
            Ok(()),
            "nothing is checked without authentication"
        );
    }
}
