//! The one place where the end of a call is counted and audited, for unary calls, streams and single watchers.
//!
//! It decides whether a call was served, has failed by the member's fault, or by its client's. The monitor reports a
//! member whose calls fail, so no mistake of a client may count against the member. [`super::status`] gives each error
//! its kind.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use actd_control::monitor::problems::failures::Outcome;
use actd_kit::{
    actor::{CallError, Owner},
    web::refusals,
};
use tonic::Status;

use super::status;
use crate::{
    node::{Caller, LocalMember, audit},
    telemetry::MethodMetrics,
};

/// A later answer counts as a failure.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);
/// A canceled call counts as a timeout only after this time. It is a little less than a second, because the client's
/// timer starts before the call arrives here.
const PATIENCE_MIN: Duration = Duration::from_millis(950);

/// Who has made a call.
#[derive(Clone)]
pub(crate) struct Origin {
    pub local: Arc<LocalMember>,
    pub owner: Owner,
    pub address: Option<SocketAddr>,
    pub runtime_number: usize,
}

impl Origin {
    /// `waited` is the time for which the member has kept the client waiting.
    pub(super) fn count_success(&self, waited: Duration) {
        let outcome = if waited > ANSWER_TIME_MAX { Outcome::ServedLate } else { Outcome::Served };
        self.local.metrics().rpcs.outcomes.add(outcome);
    }

    pub(super) fn count_error(&self, method: &MethodMetrics, status: &Status, waited: Duration) {
        let error = kind_after(status, waited);
        // This is how clients end a stream, or their wait for a lock.
        if error == CallError::Deadline && method.may_wait {
            return;
        }
        let metrics = self.local.metrics();
        self.owner.usage.add_error(error, status.code() as u8, self.address);
        if let Some(outcome) = outcome_of(error) {
            metrics.rpcs.outcomes.add(outcome);
        }
        if matches!(error, CallError::Overload | CallError::Shed | CallError::AboveShare | CallError::RateLimit) {
            self.owner.usage.refused.fetch_add(1, Relaxed);
        }
        match error {
            CallError::Overload | CallError::AboveShare => refusals::count(refusals::Kind::Overload, status.message()),
            CallError::RateLimit | CallError::PrefixFull => {
                metrics
                    .budget_refusals
                    .with(&[("grpc_service", &method.service), ("grpc_method", &method.name)])
                    .increment(1);
            }
            CallError::Denied => {
                refusals::count(refusals::Kind::Denial, status.message());
                // All logins are audited where the name of their user is known.
                if method.name != "Authenticate" {
                    self.audit_denial(&method.name, status);
                }
            }
            _ => {}
        }
    }

    fn audit_denial(&self, method: &str, status: &Status) {
        let mut caller = Caller::MEMBER;
        caller.owner = Some(self.owner.clone());
        caller.address = self.address;
        audit::record_denial(self.local.accounts(), &caller, method, status.message());
    }
}

/// At its deadline, a client cancels the call, often just before the member's own timer fires. If it has waited long
/// enough, the member was too slow.
fn kind_after(status: &Status, waited: Duration) -> CallError {
    match status::kind_of(status) {
        CallError::Deadline if waited >= PATIENCE_MIN => CallError::Timeout,
        error => error,
    }
}

/// Returns `None` for an error that does not count against the member.
fn outcome_of(error: CallError) -> Option<Outcome> {
    use CallError::*;
    match error {
        Overload | Shed => Some(Outcome::Overload),
        Timeout => Some(Outcome::TimedOut),
        NoLeader => Some(Outcome::NoLeader),
        NoSpace => Some(Outcome::NoSpace),
        Internal => Some(Outcome::InternalError),
        AboveShare | RateLimit | PrefixFull | Unavailable | Denied => None,
        Deadline | Learner | TooLarge | Compacted | FutureRevision | LeaseNotFound | Invalid | Other => None,
    }
}

#[cfg(test)]
mod tests {
    use actd_store::{auth, request::Error::*};

    use super::*;
    use crate::{api::status::to_status, node};

    /// Also scrambles the text, which must not matter.
    fn after(millis: u64, status: &Status) -> Option<Outcome> {
        let scrambled = String::from_iter(status.message().chars().rev());
        let status = Status::with_metadata(status.code(), scrambled, status.metadata().clone());
        outcome_of(kind_after(&status, Duration::from_millis(millis)))
    }

    #[test]
    fn only_errors_of_the_member_count() {
        let of_member = [TooManyRequests, Timeout, LeaderChanged, ProposalDropped, NoSpace, Corrupt, Stopped];
        let of_node = [node::Error::NoLeader, node::Error::TimeoutConnectionLost, node::Error::Storage("EIO".into())];
        let of_lock = Status::from(node::recipes::Error::Node(node::Error::NoLeader));
        for error in of_member.map(to_status).iter().chain(&of_node.map(to_status)).chain([&of_lock]) {
            assert!(after(0, error).is_some(), "{error}");
        }
        let of_client = [Compacted, FutureRev, LeaseNotFound, ResponseTooLong, Auth(auth::Error::PermissionDenied)];
        let of_node = [
            node::Error::RequestTooLarge,
            node::Error::TooManyKeys { limit: 1 },
            node::Error::Unhealthy,
            node::Error::TooManyPasswords,
            node::Error::PrefixFull { prefix: "/a/".into() },
            node::Error::RateLimit { budget: String::new() },
        ];
        for error in
            of_client.map(to_status).iter().chain(&of_node.map(to_status)).chain([&status::extra_message_error()])
        {
            assert_eq!(after(0, error), None, "{error}");
        }
    }

    #[test]
    fn a_client_must_wait_for_a_second() {
        for error in [status::deadline_exceeded(), Status::cancelled("")] {
            assert_eq!([900, 998].map(|millis| after(millis, &error)), [None, Some(Outcome::TimedOut)]);
        }
    }
}
