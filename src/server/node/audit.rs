//! Describes requests, and adds them to the audit log.

use actd_client::pb::etcdserverpb::{RequestOp, TxnRequest, request_op};
use actd_control::accounts::{
    Accounts,
    audit::{Event, Keys, Kind},
};
use actd_store::{
    cluster::{Change, ids::hex},
    request::Request,
};
use bytes::Bytes;

use super::{Caller, Error};

/// Returns the event for a request that goes into the log of the cluster. Returns `None` if it is not audited.
#[deny(clippy::wildcard_enum_match_arm)] // a wildcard would let a new kind of request go unaudited
pub(super) fn describe(request: &Request) -> Option<Event> {
    let event = |kind| Event::new(kind, format!("{:?}", request.kind()));
    let write = |keys| Some(Event { keys, ..event(Kind::Write) });
    // The target is the user or role that the request changes.
    let administration = |target: &str| Some(Event { target: target.to_owned(), ..event(Kind::Administration) });
    match request {
        Request::Put(put) => write(vec![key_range(&put.key, &Bytes::new())]),
        Request::DeleteRange(delete) => write(vec![key_range(&delete.key, &delete.range_end)]),
        Request::Txn(txn) => write(written_keys(txn)),
        Request::LeaseRevoke(_) | Request::V2(_) => write(Vec::new()),
        Request::AuthUserAdd(add) => administration(&add.name),
        Request::AuthUserDelete(delete) => administration(&delete.name),
        Request::AuthUserChangePassword(change) => administration(&change.name),
        Request::AuthUserGrantRole(grant) => administration(&format!("{}, role {}", grant.user, grant.role)),
        Request::AuthUserRevokeRole(revoke) => administration(&format!("{}, role {}", revoke.name, revoke.role)),
        Request::AuthRoleAdd(add) => administration(&add.name),
        Request::AuthRoleDelete(delete) => administration(&delete.role),
        Request::AuthRoleGrantPermission(grant) => administration(&grant.name),
        Request::AuthRoleRevokePermission(revoke) => administration(&revoke.role),
        Request::Compaction(_)
        | Request::Alarm(_)
        | Request::ClusterVersionSet(_)
        | Request::ClusterMemberAttrSet(_)
        | Request::DowngradeInfoSet(_)
        | Request::DowngradeVersionTest(_)
        | Request::AuthEnable(_)
        | Request::AuthDisable(_)
        | Request::AuthStatus(_)
        | Request::AuthUserGet(_)
        | Request::AuthUserList(_)
        | Request::AuthRoleGet(_)
        | Request::AuthRoleList(_) => administration(""),
        // The login itself is audited, see `record`.
        Request::Authenticate(_) => None,
        // The admin API audits the changes of operators.
        Request::LimitChange(_) => None,
        // These change no key.
        Request::LeaseGrant(_) | Request::LeaseCheckpoint(_) | Request::Range(_) => None,
    }
}

/// Returns the event for a membership change.
pub(super) fn describe_change(change: &Change) -> Event {
    let text = match change {
        Change::Add(member) | Change::AddWithLimit { learner: member, .. } => {
            format!("MemberAdd {} {}", hex(member.id), member.peer_urls.join(","))
        }
        Change::Promote(id) => format!("MemberPromote {}", hex(*id)),
        Change::Update { id, peer_urls } => format!("MemberUpdate {} {}", hex(*id), peer_urls.join(",")),
        Change::Remove(id) => format!("MemberRemove {}", hex(*id)),
        Change::Replace(replaced) => format!("MemberRemove {}, which {}", hex(replaced.id), replaced.reason),
    };
    Event::new(Kind::Administration, text)
}

fn key_range(key: &Bytes, end: &Bytes) -> Keys {
    Keys { first: key.clone(), end: end.clone() }
}

fn written_keys(txn: &TxnRequest) -> Vec<Keys> {
    let mut keys = Vec::new();
    for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
        match request {
            Some(request_op::Request::RequestPut(put)) => keys.push(key_range(&put.key, &Bytes::new())),
            Some(request_op::Request::RequestDeleteRange(delete)) => {
                keys.push(key_range(&delete.key, &delete.range_end));
            }
            Some(request_op::Request::RequestTxn(txn)) => keys.extend(written_keys(txn)),
            Some(request_op::Request::RequestRange(_)) | None => {}
        }
    }
    keys
}

/// Adds an administrative request that does not go into the log of the cluster to the audit log.
pub(crate) fn record_administration(accounts: &Accounts, caller: &Caller, request: &str) {
    record(accounts, caller, || Some(Event::new(Kind::Administration, request.to_owned())), &Ok(()));
}

/// Adds a request to the audit log that was refused, because its caller lacks a permission or a valid token.
pub(crate) fn record_denial(accounts: &Accounts, caller: &Caller, request: &str, error: &str) {
    if accounts.has_audit_log() {
        let event = with_caller(Event::new(Kind::Denied, request.to_owned()), caller);
        accounts.audit(&event, Some(error.to_owned()));
    }
}

/// Adds an event to the audit log, if there is one. `event` is called only then.
pub(super) fn record<T>(
    accounts: &Accounts,
    caller: &Caller,
    event: impl FnOnce() -> Option<Event>,
    result: &Result<T, Error>,
) {
    if !accounts.has_audit_log() {
        return;
    }
    let Some(event) = event() else { return };
    accounts.audit(&with_caller(event, caller), result.as_ref().err().map(ToString::to_string));
}

/// Adds the address of the caller to an event, and its name unless the event has one.
pub(super) fn with_caller(mut event: Event, caller: &Caller) -> Event {
    if event.user.is_empty() {
        event.user = caller.owner.as_ref().map_or_else(|| "(this member)".to_owned(), |owner| owner.name.clone());
    }
    Event { from: caller.address, ..event }
}
