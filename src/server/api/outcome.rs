//! Decides whether a call was served, has failed by the member's fault, or by its client's. The monitor reports a member whose
//! calls fail, so no mistake of a client may count here.

use std::time::Duration;

use actd_control::monitor::problems::failures::Outcome;
use tonic::Code;

/// A later answer counts as a failure.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);
/// A canceled call counts as a timeout only after this time. It is a little less than a second, because the client's timer
/// starts before the call arrives here.
const PATIENCE_MIN: Duration = Duration::from_millis(950);

/// The outcome of an error, by a part of its text. The first match counts. The status code is not enough: etcd also uses
/// `Unknown` for a lost election, and `ResourceExhausted` for a request that is too large.
const ERRORS: [(&str, Option<Outcome>); 11] = [
    ("more than its share of the memory", None),
    ("etcdserver: too many requests", Some(Outcome::Overload)),
    ("etcdserver: too many long responses", Some(Outcome::Overload)),
    ("etcdserver: request timed out", Some(Outcome::TimedOut)),
    ("etcdserver: no leader", Some(Outcome::NoLeader)),
    ("etcdserver: leader changed", Some(Outcome::NoLeader)),
    ("raft proposal dropped", Some(Outcome::NoLeader)),
    ("database space exceeded", Some(Outcome::NoSpace)),
    ("its disk is almost full", Some(Outcome::NoSpace)),
    ("etcdserver: corrupt cluster", Some(Outcome::InternalError)),
    ("etcdserver: server stopped", Some(Outcome::InternalError)),
];

/// gRPC also uses the code `Internal` for malformed requests.
const MALFORMED: [&str; 4] = ["grpc: ", "cardinality violation", "protocol error", "Unexpected EOF"];

/// `waited` is the time for which the member has kept the client waiting. Returns `None` for an error of the client.
pub(super) fn of(code: Code, message: &str, waited: Duration) -> Option<Outcome> {
    match code {
        Code::Ok if waited > ANSWER_TIME_MAX => Some(Outcome::ServedLate),
        Code::Ok => Some(Outcome::Served),
        // At its deadline, a client cancels the call, often just before the member's own timer fires.
        Code::Cancelled | Code::DeadlineExceeded => (waited >= PATIENCE_MIN).then_some(Outcome::TimedOut),
        Code::Internal if MALFORMED.iter().any(|text| message.contains(text)) => None,
        Code::Internal => Some(Outcome::InternalError),
        _ => ERRORS.into_iter().find(|(text, _)| message.contains(text)).and_then(|(_, outcome)| outcome),
    }
}

#[cfg(test)]
mod tests {
    use actd_store::{auth, request::Error::*};
    use tonic::Status;

    use super::*;
    use crate::{
        api::status::{self, to_status},
        node,
    };

    fn after(millis: u64, status: &Status) -> Option<Outcome> {
        of(status.code(), status.message(), Duration::from_millis(millis))
    }

    #[test]
    fn only_errors_of_the_member_count() {
        let of_member = [TooManyRequests, Timeout, LeaderChanged, ProposalDropped, NoSpace, Corrupt, Stopped];
        let of_node = [node::Error::NoLeader, node::Error::TimeoutConnectionLost, node::Error::Storage("EIO".into())];
        for error in of_member.map(to_status).iter().chain(&of_node.map(to_status)) {
            assert!(after(0, error).is_some_and(|outcome| outcome != Outcome::Served), "{error}");
        }
        let of_client = [Compacted, FutureRev, LeaseNotFound, ResponseTooLong, Auth(auth::Error::PermissionDenied)];
        let of_node = [node::Error::RequestTooLarge, node::Error::TooManyKeys { limit: 1 }, node::Error::Unhealthy];
        for error in
            of_client.map(to_status).iter().chain(&of_node.map(to_status)).chain([&status::extra_message_error()])
        {
            assert_eq!(after(0, error), None, "{error}");
        }
    }

    #[test]
    fn a_client_must_wait_for_a_second_and_the_member_must_answer_within_five() {
        for error in [status::deadline_exceeded(), Status::cancelled("")] {
            assert_eq!([900, 998].map(|millis| after(millis, &error)), [None, Some(Outcome::TimedOut)]);
        }
        let served = [4_900, 5_100].map(|millis| after(millis, &Status::ok("")));
        assert_eq!(served, [Some(Outcome::Served), Some(Outcome::ServedLate)]);
    }
}
