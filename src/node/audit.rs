//! Describes requests for the audit log.

use bytes::Bytes;

use super::{Caller, Error, Replica};
use crate::{
    cluster::{Change, ids::hex},
    pb::etcdserverpb::{RequestOp, TxnRequest, request_op},
    request::Request,
    telemetry::audit::{Event, Keys, Kind},
};

/// Returns the event for a request that goes into the log of the cluster. Returns `None` if it is not audited.
pub(super) fn describe(request: &Request) -> Option<Event> {
    let kind = request.kind();
    let event = match request {
        Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) | Request::LeaseRevoke(_) | Request::V2(_) => {
            Kind::Write
        }
        // The login itself is audited, see `Replica::audit`.
        Request::Authenticate(_) | Request::LeaseCheckpoint(_) => return None,
        _ if kind.is_administration() => Kind::Administration,
        _ => return None,
    };
    Some(Event { target: target(request), keys: written_keys(request), ..Event::new(event, format!("{kind:?}")) })
}

/// Returns the user or role that a request changes, or an empty text.
fn target(request: &Request) -> String {
    match request {
        Request::AuthUserAdd(add) => add.name.clone(),
        Request::AuthUserDelete(delete) => delete.name.clone(),
        Request::AuthUserChangePassword(change) => change.name.clone(),
        Request::AuthUserGrantRole(grant) => format!("{}, role {}", grant.user, grant.role),
        Request::AuthUserRevokeRole(revoke) => format!("{}, role {}", revoke.name, revoke.role),
        Request::AuthRoleAdd(add) => add.name.clone(),
        Request::AuthRoleDelete(delete) => delete.role.clone(),
        Request::AuthRoleGrantPermission(grant) => grant.name.clone(),
        Request::AuthRoleRevokePermission(revoke) => revoke.role.clone(),
        _ => String::new(),
    }
}

/// Returns the event for a membership change.
pub(super) fn describe_change(change: &Change) -> Event {
    let text = match change {
        Change::Add(member) => format!("MemberAdd {} {}", hex(member.id), member.peer_urls.join(",")),
        Change::Promote(id) => format!("MemberPromote {}", hex(*id)),
        Change::Update { id, peer_urls } => format!("MemberUpdate {} {}", hex(*id), peer_urls.join(",")),
        Change::Remove(id) => format!("MemberRemove {}", hex(*id)),
        Change::Replace(replaced) => format!("MemberRemove {}, which {}", hex(replaced.id), replaced.reason),
    };
    Event::new(Kind::Administration, text)
}

fn written_keys(request: &Request) -> Vec<Keys> {
    fn range(key: &Bytes, end: &Bytes) -> Keys {
        Keys { first: key.clone(), end: end.clone() }
    }
    fn add_txn(txn: &TxnRequest, keys: &mut Vec<Keys>) {
        for RequestOp { request } in txn.success.iter().chain(&txn.failure) {
            match request {
                Some(request_op::Request::RequestPut(put)) => keys.push(range(&put.key, &Bytes::new())),
                Some(request_op::Request::RequestDeleteRange(delete)) => {
                    keys.push(range(&delete.key, &delete.range_end))
                }
                Some(request_op::Request::RequestTxn(txn)) => add_txn(txn, keys),
                _ => {}
            }
        }
    }
    let mut keys = Vec::new();
    match request {
        Request::Put(put) => keys.push(range(&put.key, &Bytes::new())),
        Request::DeleteRange(delete) => keys.push(range(&delete.key, &delete.range_end)),
        Request::Txn(txn) => add_txn(txn, &mut keys),
        _ => {}
    }
    keys
}

impl Replica {
    /// Adds an administrative request that does not go into the log of the cluster to the audit log.
    pub fn audit_administration(&self, caller: &Caller, request: &str) {
        self.audit(caller, || Some(Event::new(Kind::Administration, request.to_owned())), &Ok(()));
    }

    /// Adds a request to the audit log that was refused, because its caller lacks a permission or a valid token.
    pub fn audit_denial(&self, caller: &Caller, request: &str, error: &str) {
        if let Some(log) = &self.audit_log {
            log.record(&with_caller(Event::new(Kind::Denied, request.to_owned()), caller), Some(error.to_owned()));
        }
    }

    /// Adds an event to the audit log, if there is one. `event` is called only then.
    pub fn audit<T>(&self, caller: &Caller, event: impl FnOnce() -> Option<Event>, result: &Result<T, Error>) {
        let Some(log) = &self.audit_log else { return };
        let Some(event) = event() else { return };
        log.record(&with_caller(event, caller), result.as_ref().err().map(ToString::to_string));
    }
}

/// Adds the address of the caller to an event, and its name unless the event has one.
pub(super) fn with_caller(mut event: Event, caller: &Caller) -> Event {
    if event.user.is_empty() {
        event.user = caller.owner.as_ref().map_or_else(|| "(this member)".to_owned(), |owner| owner.name.clone());
    }
    Event { from: caller.address, ..event }
}
