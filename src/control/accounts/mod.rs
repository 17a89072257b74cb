//! The actor `accounts`: who sends requests, what they may send, and what they have done.
//!
//! It owns the [limits](limits_in_force) and [`budgets`], the samples by which [`owners`] are ranked, the [`authors`]
//! of changes, and the [`audit`] log. It also finds expired tokens, which the applier then removes. No request for keys
//! waits for it. Requests share the handle [`Accounts`] with it:
//!
//! | a request | how |
//! |---|---|
//! | finds its owner | locks the table of [`owners`] and may add to it, but only for a new connection or token |
//! | checks budgets | reads an immutable published value, and the atomics of its owner |
//! | counts for its [`prefixes`] | reads immutable published tables, and adds to atomics in them |
//! | notes its author, or that a prefix was full | adds one of the [`records`], which the actor takes once a second |
//! | is audited | adds a record, too. Only the first record of a batch wakes the actor |
//!
//! The monitor uses the handle, too: it reads the load of owners and prefixes.
//!
//! The mailbox gets changes of limits and searches for authors. The limits of the cluster come from the view. The
//! effects are the files, setting the limits, and proposals that end trials or repair old rows. Each file has at most
//! one effect in flight.
//!
//! Invariants:
//! 1. A change of this member's limits takes effect at once, even if the disk hangs. It is answered when it is saved.
//! 2. A search for authors finds every write that this member has answered before.
//! 3. At a clean stop, all records are written.
//!
//! If a disk hangs, only the work for its files waits. When too many records wait, further ones are dropped, and those
//! of the audit log are counted. A panic ends the process. The actor cannot be paused, because it must be able to lift
//! a budget.

pub mod audit;
pub mod authors;
pub mod budgets;
pub mod core;
pub mod limits_in_force;
pub mod owners;
pub mod prefixes;
pub(crate) mod records;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, io, net::SocketAddr, sync::Arc};

use actd_kit::actor::{Mailbox, Owner, Permit, Sender, timers::unix_time, tuning::Tuning};
use actd_store::stored_limits::Record;
use metrics::Counter;
use tokio::sync::oneshot;

use self::{
    audit::{AuditLog, Event, Filter},
    authors::{Author, Change},
    budgets::PublishedBudgets,
    core::{Control, Message, Queues, Refusal, Search},
    limits_in_force::local::Login,
    owners::Owners,
    prefixes::Prefixes,
    records::{Added, RecordSender},
};

/// Limit on the changes whose authors are not saved yet: those that are being written, and those of the next second.
const UNSAVED_CHANGES_MAX: usize = 200_000;
/// Limit on the refusals that are noted in a second. One is enough to report a prefix as full.
const REFUSALS_MAX: usize = 10_000;
/// Limit on the changes of limits that wait in the mailbox, and on those that wait for the disk or for a quorum.
const UPDATES_MAX: usize = 100;
const TOO_MANY_UPDATES: &str =
    "too many limit changes are pending; check this member's disk and the quorum, and try again";

/// The access of requests to the actor.
pub struct Accounts {
    pub owners: Owners,
    pub prefixes: Prefixes,
    pub budgets: Arc<PublishedBudgets>,
    pub actor: Sender<Message, Control>,
    changes: RecordSender<Change>,
    refusals: RecordSender<Refusal>,
    /// `None` if there is no audit log.
    audit_log: Option<AuditLog>,
}

impl Accounts {
    /// Also returns what the actor reads. `audit` selects the events of the audit log, and counts those that are
    /// dropped.
    pub fn new(owners: Owners, audit: Option<(Filter, Counter)>) -> (Self, Mailbox<Message, Control>, Queues) {
        let (actor, mailbox) = Mailbox::new("accounts", UPDATES_MAX, usize::MAX);
        let (changes, changes_rx) = records::queue(UNSAVED_CHANGES_MAX, |_| 1);
        let (refusals, refusals_rx) = records::queue(REFUSALS_MAX, |_| 1);
        let (audit_log, lines_rx) = audit.map(|(filter, dropped)| AuditLog::new(filter, dropped)).unzip();
        let budgets = Arc::default();
        let queues = Queues { changes: changes_rx, refusals: refusals_rx, audit_lines: lines_rx };
        (Self { owners, prefixes: Prefixes::default(), budgets, actor, changes, refusals, audit_log }, mailbox, queues)
    }

    /// Applies and saves values that are only for this member.
    pub async fn change_own_limits(&self, login: Login, records: Vec<Record>) -> Result<(), String> {
        let (reply, answer) = oneshot::channel();
        // A refused message is dropped, which ends the wait.
        let _ = self.actor.try_send(Message::ChangeOwnLimits(login, records, reply));
        answer.await.unwrap_or_else(|_| Err(TOO_MANY_UPDATES.to_owned()))
    }

    /// Waits until the limits in the newest view are in force. This member must have caught up with its cluster.
    pub async fn use_cluster_limits(&self) {
        let (reply, answer) = oneshot::channel();
        let _ = self.actor.send_unlimited(Message::ClusterLimits(Some(reply)));
        let _ = answer.await;
    }

    /// Replaces the limits that come from files.
    pub fn configure_limits(&self, file: Tuning) {
        let _ = self.actor.send_unlimited(Message::FileRead(file));
    }

    /// Notes that a write was refused because of the budget of `prefix`.
    pub fn add_refusal(&self, prefix: &str, owner: Option<&Owner>) {
        self.refusals.add(|| Refusal { prefix: prefix.to_owned(), owner: owner.cloned() });
    }

    pub fn add_author(&self, revision: i64, owner: Option<Owner>, address: Option<SocketAddr>) {
        self.changes.add(|| Change { revision, unix_secs: unix_time().as_secs(), owner, address });
    }

    /// Returns the authors of these changes, as far as this member knows them. `permit` limits the number of searches.
    pub async fn find_authors(&self, revisions: BTreeSet<i64>, permit: Permit) -> io::Result<Vec<Author>> {
        let (reply, answer) = oneshot::channel();
        let _ = self.actor.send_unlimited(Message::FindAuthors(Search { revisions, reply, permit }));
        answer.await.map_err(|_| io::Error::other("the member is stopping"))
    }

    pub fn has_audit_log(&self) -> bool {
        self.audit_log.is_some()
    }

    /// Adds an event to the audit log, if there is one. `error` is `None` if its request has succeeded.
    pub fn audit(&self, event: &Event, error: Option<String>) {
        if self.audit_log.as_ref().and_then(|log| log.record(event, error)) == Some(Added::First) {
            self.actor.wake();
        }
    }
}
