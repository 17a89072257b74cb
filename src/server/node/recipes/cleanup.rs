//! Withdraws the key of a call that has failed or was canceled, so that it does not block other callers (LE-10, LE-17).
//! The head of `recipes` explains when this is safe.

use std::{sync::Arc, time::Duration};

use actd_store::request::{self, Response};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use tokio::runtime::Handle;

use super::steps;
use crate::node::{Caller, Error, LocalMember, pending_write::OnLateResponse};

const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Withdraws the key of a call when it is dropped.
pub(super) struct Cleanup {
    local: Arc<LocalMember>,
    caller: Caller,
    name: Bytes,
    lease: i64,
    /// `None` before the call has a key, and after it has won.
    create_revision: Option<i64>,
}

impl Cleanup {
    pub(super) fn new(local: Arc<LocalMember>, caller: &Caller, name: Bytes, lease: i64) -> Self {
        Self { local, caller: caller.as_root(), name, lease, create_revision: None }
    }

    pub(super) fn armed(mut self, create_revision: i64) -> Self {
        self.create_revision = Some(create_revision);
        self
    }

    pub(super) fn keep_key(mut self) {
        self.create_revision = None;
    }

    /// Returns the work that a drop starts. It does no harm to do it twice.
    pub(super) fn run(&self) -> OptionFuture<impl Future<Output = ()> + use<>> {
        let Self { local, caller, name, lease, create_revision } = self;
        create_revision.map(|revision| withdraw(local.clone(), caller.clone(), name.clone(), *lease, revision)).into()
    }

    /// For a call that is canceled in its first transaction. If it has only adopted the key, an earlier call withdraws
    /// it.
    pub(super) fn after_late_response(self) -> OnLateResponse {
        Box::new(move |response| {
            if let Response::Txn(txn) = response
                && txn.succeeded
                && self.all_members_put_adopted_keys()
            {
                drop(self.armed(steps::revision(txn.header)));
            }
        })
    }

    fn all_members_put_adopted_keys(&self) -> bool {
        let LocalMember { view, settings, member_connections, .. } = &*self.local;
        let view = view.load();
        let mut others = view.members.iter().filter(|member| member.id != settings.member_id && member.is_started());
        others.all(|member| member_connections.report(member.id).puts_adopted_keys)
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        // If there is no runtime, the member is stopping. The key then remains until its lease ends.
        if self.create_revision.is_some()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(self.run());
        }
    }
}

/// Retries until the transaction is applied, or the key is gone.
async fn withdraw(local: Arc<LocalMember>, caller: Caller, name: Bytes, lease: i64, create_revision: i64) {
    let key = steps::key_of(&name, lease);
    let exists = || local.view.load().kv.index.get(&key, i64::MAX).is_some_and(|meta| meta.created == create_revision);
    while exists() {
        match local.propose(&caller, steps::withdraw_request(&name, &key, create_revision)).await {
            Ok(_) => return,
            Err(e @ (Error::Request(request::Error::Stopped) | Error::RequestTooLarge)) => {
                let key = String::from_utf8_lossy(&key);
                tracing::warn!(%key, "cannot delete the key of a canceled lock or election call: {e}; the key remains \
                     until its lease expires");
                return;
            }
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
}
