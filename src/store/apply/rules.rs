//! Rules for each kind of request: which permission and how much space it needs, and which alarms forbid it.

use super::View;
use crate::{
    auth::{self, Access},
    mvcc::txn::{LEASE_GRANT_COST, put_cost, txn_cost},
    request::{LoggedRequest, Request},
};

/// The conditions under which a request may be executed.
pub(crate) struct Needs {
    /// Whether the user has the permission. While authentication is disabled, everything is allowed.
    pub permission: Result<(), auth::Error>,
    /// Size that counts towards the quota. While a NOSPACE alarm is active, requests that need space are refused.
    pub bytes: u64,
    /// Whether the request is refused while a CORRUPT alarm is active. This applies to all changes of keys and leases.
    pub intact_data: bool,
}

impl View {
    /// Returns whether the user of a request has the permission for it now.
    pub fn is_permitted(&self, logged: &LoggedRequest) -> bool {
        let access = self.auth.access_for_entry(&logged.header, &self.leases);
        needs(&logged.request, &access).permission.is_ok()
    }
}

pub(crate) fn needs(request: &Request, access: &Access) -> Needs {
    let data_request = |permission, bytes| Needs { permission, bytes, intact_data: true };
    let other_request = |permission| Needs { permission, bytes: 0, intact_data: false };
    match request {
        Request::Put(put) => data_request(access.check_put(put), put_cost(put)),
        Request::Txn(txn) => data_request(access.check_txn(txn), txn_cost(txn)),
        Request::DeleteRange(delete) => data_request(access.check_delete(delete), 0),
        Request::LeaseRevoke(revoke) => data_request(access.check_lease(revoke.id), 0),
        // The next three requests need no permission check here, because the proposing member has made it.
        Request::LeaseGrant(_) => data_request(Ok(()), LEASE_GRANT_COST),
        Request::V2(request) => data_request(Ok(()), request.cost()),
        Request::Compaction(_) => data_request(Ok(()), 0),
        Request::LimitChange(_)
        | Request::AuthEnable(_)
        | Request::AuthDisable(_)
        | Request::AuthUserAdd(_)
        | Request::AuthUserDelete(_)
        | Request::AuthUserChangePassword(_)
        | Request::AuthUserGrantRole(_)
        | Request::AuthUserRevokeRole(_)
        | Request::AuthRoleAdd(_)
        | Request::AuthRoleDelete(_)
        | Request::AuthRoleGrantPermission(_)
        | Request::AuthRoleRevokePermission(_) => other_request(access.check_root()),
        Request::LeaseCheckpoint(_)
        | Request::Alarm(_)
        | Request::ClusterVersionSet(_)
        | Request::ClusterMemberAttrSet(_)
        | Request::DowngradeInfoSet(_)
        | Request::Authenticate(_)
        | Request::Range(_)
        | Request::AuthStatus(_)
        | Request::AuthUserGet(_)
        | Request::AuthUserList(_)
        | Request::AuthRoleGet(_)
        | Request::AuthRoleList(_)
        | Request::DowngradeVersionTest(_) => other_request(Ok(())),
    }
}

/// Refuses requests that add a user or role whose name is too long for the store of etcd members.
pub fn check_name_length(request: &Request) -> Result<(), auth::Error> {
    match request {
        Request::AuthUserAdd(add) => auth::check_name_length(&add.name),
        Request::AuthRoleAdd(add) => auth::check_name_length(&add.name),
        _ => Ok(()),
    }
}
