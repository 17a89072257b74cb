//! Notes who has made a write, for `actdctl blame` and the audit log.
//!
//! A request that is in the log takes effect even if its client disconnects. So a task then waits for the answer in
//! place of the caller. Otherwise a client could hide its writes, or exceed its budgets, by canceling them.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use actd_control::accounts::{Accounts, audit::Event, authors};
use actd_kit::actor::Permit;
use actd_store::request::{self, Outcome, ReplySender, Request, Response};
use tokio::{runtime::Handle, sync::oneshot};

use super::{Caller, Error, LocalMember, audit};
use crate::admission::write::Held;

/// Gets the response to a write whose call was canceled after its proposal. The ranges in such a response may be empty.
pub(super) type OnLateResponse = Box<dyn FnOnce(Response) + Send + Sync>;

/// A write request that has not been answered yet.
pub(super) struct PendingWrite<'a> {
    local: &'a LocalMember,
    caller: &'a Caller,
    notes: Notes,
    pub held: Held,
    pub on_late_response: Option<OnLateResponse>,
    /// Set while the request is proposed and not answered.
    answer: Option<oneshot::Receiver<Outcome>>,
}

/// The details of a request that are still needed when it is answered.
#[derive(Default)]
struct Notes {
    /// `None` if the request is not audited.
    event: Option<Box<Event>>,
    /// For the revocation of a lease: whether it has deleted keys. Only the applier knows this.
    revokes_keys: Option<Arc<AtomicBool>>,
}

impl<'a> PendingWrite<'a> {
    pub(crate) fn new(local: &'a LocalMember, caller: &'a Caller, request: &Request) -> Self {
        let mut write = Self::with_event(local, caller, || audit::describe(request));
        write.notes.revokes_keys = matches!(request, Request::LeaseRevoke(_)).then(Arc::default);
        write
    }

    /// `event` is called only if there is an audit log.
    pub(crate) fn with_event(
        local: &'a LocalMember,
        caller: &'a Caller,
        event: impl FnOnce() -> Option<Event>,
    ) -> Self {
        let event = local.accounts.has_audit_log().then(event).flatten();
        let event = event.map(|event| Box::new(audit::with_caller(event, caller)));
        Self {
            local,
            caller,
            notes: Notes { event, revokes_keys: None },
            held: Held::default(),
            on_late_response: None,
            answer: None,
        }
    }

    /// Creates the channel for the answer to the request.
    pub(crate) fn reply_channel(&self, permit: Permit) -> (ReplySender, oneshot::Receiver<Outcome>) {
        let (mut reply, answer) = self.caller.reply_channel(permit);
        reply.has_changed_keys.clone_from(&self.notes.revokes_keys);
        (reply, answer)
    }

    /// Waits for the answer to the request, which was proposed.
    pub(crate) async fn wait(&mut self, answer: oneshot::Receiver<Outcome>) -> Outcome {
        let outcome = self.answer.insert(answer).await;
        self.answer = None;
        let outcome = outcome.unwrap_or(Err(request::Error::Stopped));
        self.held.finish(&outcome);
        outcome
    }

    pub(crate) fn finish(self, outcome: &mut Result<Response, Error>) {
        self.notes.record(&self.local.accounts, self.caller, outcome);
    }
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        let Some(answer) = self.answer.take() else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        let accounts = self.local.accounts.clone();
        let notes = std::mem::take(&mut self.notes);
        let caller = self.caller.as_member();
        let mut held = std::mem::take(&mut self.held);
        held.response = None;
        let on_late_response = self.on_late_response.take();
        // The gate `proposals` limits the number of these tasks, because the request keeps its permit.
        runtime.spawn(async move {
            let outcome = answer.await.unwrap_or(Err(request::Error::Stopped));
            held.finish(&outcome);
            drop(held);
            let mut outcome = outcome.map_err(Error::from);
            notes.record(&accounts, &caller, &mut outcome);
            if let (Some(on_late_response), Ok(response)) = (on_late_response, outcome) {
                on_late_response(response);
            }
        });
    }
}

impl Notes {
    fn has_revoked_keys(&self) -> bool {
        self.revokes_keys.as_ref().is_some_and(|flag| flag.load(Relaxed))
    }

    fn record(&self, accounts: &Accounts, caller: &Caller, outcome: &mut Result<Response, Error>) {
        if let Some(event) = &self.event {
            accounts.audit(event, outcome.as_ref().err().map(ToString::to_string));
        }
        if let Ok(response) = outcome
            && (self.has_revoked_keys() || authors::has_changed_keys(response))
            && let Some(Some(header)) = response.header_mut()
        {
            accounts.add_author(header.revision, caller.owner.clone(), caller.address);
        }
    }
}
