//! Adds an explanation to errors that clients get because the member is overloaded or its store is full: the member's
//! worst problem, and which limits are reached. A refusal by a budget has the same error texts, but is no overload.
//!
//! The message of the gRPC status is still the same as in etcd. The explanation is logged, and added to the status's
//! details as an `ErrorInfo` of Google's error model.

use std::{collections::HashMap, sync::atomic::Ordering::Relaxed};

use actd_client::admin::problems::Severity;
use actd_kit::{actor::Owner, logs::PerCauseLogLimiter, web::refusals};
use bytes::Bytes;
use http::{HeaderMap, Response};
use prost::Message;
use prost_types::Any;
use tonic::{Status, body::Body};

use super::{Handler, headers};
use crate::node::Node;

static REFUSAL_LOG_LIMITER: PerCauseLogLimiter = PerCauseLogLimiter::new();

/// The protobuf message `google.rpc.Status`.
#[derive(Clone, PartialEq, Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// The protobuf message `google.rpc.ErrorInfo`.
#[derive(Clone, PartialEq, Message)]
struct ErrorInfo {
    #[prost(string, tag = "1")]
    reason: String,
    #[prost(string, tag = "2")]
    domain: String,
    #[prost(map = "string, string", tag = "3")]
    metadata: HashMap<String, String>,
}

/// Errors of a member that is overloaded or whose store is full. A response gets an explanation if its error text
/// begins with one of these texts.
const OVERLOAD_ERRORS: [&str; 5] = [
    TOO_MANY_REQUESTS_ERROR,
    "etcdserver: too many long responses",
    TIMEOUT_ERROR,
    "etcdserver: the client read the response too slowly",
    NO_SPACE_ERROR,
];
const TOO_MANY_REQUESTS_ERROR: &str = "etcdserver: too many requests";
const TIMEOUT_ERROR: &str = "etcdserver: request timed out";
const NO_SPACE_ERROR: &str = "etcdserver: mvcc: database space exceeded";
/// The reason in the `ErrorInfo` of a refusal by a budget.
const BUDGET_REACHED: &str = "BUDGET_REACHED";

/// Authentication and permission errors. If there are many, a client or its user is not set up correctly.
const PERMISSION_ERRORS: [&str; 4] = [
    "etcdserver: authentication failed, invalid user ID or password",
    "etcdserver: invalid auth token",
    "etcdserver: permission denied",
    "etcdserver: user name is empty",
];

/// Counts refused requests, and adds the reason to the response of a request that failed because the member is
/// overloaded or its store is full.
pub(crate) fn explain(
    handler: &Handler,
    owner: &Owner,
    service: &str,
    method: &str,
    response: Response<Body>,
) -> Response<Body> {
    let Some(status) = error_of(response.headers()) else { return response };
    let node = &handler.node;
    let is_overloaded = is_overload_error(&status);
    if status.message().starts_with(TOO_MANY_REQUESTS_ERROR) {
        owner.usage.refused.fetch_add(1, Relaxed);
    }
    if is_refusal_by_budget(&status) {
        node.replica.metrics().budget_refusals.with(&[("grpc_service", service), ("grpc_method", method)]).increment(1);
        return response;
    }
    // Refused logins are audited separately.
    if PERMISSION_ERRORS.contains(&status.message()) && method != "Authenticate" {
        let mut caller = handler.caller.clone();
        caller.owner = Some(owner.clone());
        node.replica.audit_denial(&caller, method, status.message());
    }
    // A full store and a missing leader are reported as separate problems, so do not count them as refusals.
    let is_separate_problem = [NO_SPACE_ERROR, TIMEOUT_ERROR].iter().any(|text| status.message().starts_with(text));
    if is_overloaded && !is_separate_problem {
        refusals::count(refusals::Kind::Overload, status.message());
    } else if PERMISSION_ERRORS.contains(&status.message()) {
        refusals::count(refusals::Kind::Denial, status.message());
    }
    let has_explanation = !status.details().is_empty();
    if !is_overloaded || has_explanation {
        return response;
    }
    let details = if status.message() == NO_SPACE_ERROR { space_details(node) } else { overload_details(node) };
    log_and_add_details(&status, details).into_http()
}

/// Adds the reason to the error for a write whose prefix has reached its budget.
pub(super) fn explain_full_prefix(status: &Status, prefix: &str) -> Status {
    let reason = format!(
        "the prefix {prefix} has reached its budget; delete keys and compact, or raise the budget with `actdctl limit`"
    );
    add_details(status, BUDGET_REACHED, HashMap::from([("reason".to_owned(), reason)]))
}

/// Adds the reason to the error for a request above a rate limit, which `budget` describes.
pub(super) fn explain_rate_limit(status: &Status, budget: &str) -> Status {
    let reason = format!("{budget}; send less, or raise the budget with `actdctl limit`");
    add_details(status, BUDGET_REACHED, HashMap::from([("reason".to_owned(), reason)]))
}

pub(super) fn is_refusal_by_budget(status: &Status) -> bool {
    let details = RpcStatus::decode(status.details()).map(|status| status.details).unwrap_or_default();
    details.iter().any(|any| ErrorInfo::decode(&*any.value).is_ok_and(|info| info.reason == BUDGET_REACHED))
}

fn error_of(response_headers: &HeaderMap) -> Option<Status> {
    // Successful responses have no status in their headers: it follows after the body.
    response_headers.get(headers::STATUS).filter(|status| *status != "0")?;
    Status::from_header_map(response_headers)
}

fn is_overload_error(status: &Status) -> bool {
    OVERLOAD_ERRORS.iter().any(|text| status.message().starts_with(text))
}

/// Returns the details for the error of a full store or disk: the reason, the store's size and its quota.
fn space_details(node: &Node) -> HashMap<String, String> {
    let size = node.replica.view().load().store_bytes();
    let quota = node.replica.settings().quota_bytes.map_or_else(|| "none".to_owned(), |bytes| bytes.to_string());
    let reason = match node.replica.guard_state().lacks_space() {
        true => "the disks of this member or of too many others are almost full; when there is space, writes go on",
        false => "the store has reached its quota; compact old revisions or delete keys, then disarm the alarm NOSPACE",
    };
    HashMap::from([
        ("reason".to_owned(), reason.to_owned()),
        ("quota_bytes".to_owned(), quota),
        ("store_bytes".to_owned(), size.to_string()),
    ])
}

/// Returns the details for the error of an overloaded member: its worst problem, and all gates at which
/// requests wait.
fn overload_details(node: &Node) -> HashMap<String, String> {
    let health = node.health();
    let worst = health.worst_cause().filter(|problem| problem.severity != Severity::Note);
    let mut details = HashMap::from_iter(worst.map(|problem| ("reason".to_owned(), problem.text.clone())));
    for gate in node.registry.gates().iter().filter(|gate| gate.waiting() > 0) {
        let slots_used = gate.slot_usage().used;
        let bytes_used = gate.byte_usage().used;
        let window = gate.window();
        let usage = [(slots_used, window.slots, "slots"), (bytes_used, window.bytes, "bytes")].into_iter();
        let limited = usage.filter(|(_, limit, _)| *limit != usize::MAX);
        let parts: Vec<_> = limited.map(|(used, limit, unit)| format!("{used} of {limit} {unit}")).collect();
        let text = format!("{} are in use", parts.join(" and "));
        details.insert(format!("gate_{}", gate.name()), text);
    }
    details
}

/// Adds `refusal_details` to the status and logs them.
fn log_and_add_details(status: &Status, refusal_details: HashMap<String, String>) -> Status {
    if let Some(suppressed) = REFUSAL_LOG_LIMITER.admit(status.message()) {
        let reason = refusal_details.get("reason");
        let mut gates: Vec<_> = refusal_details.iter().filter(|(name, _)| name.starts_with("gate_")).collect();
        gates.sort();
        let error = status.message();
        let gates = (!gates.is_empty()).then(|| format!("{gates:?}"));
        tracing::warn!(error, reason, gates, suppressed, "a request has failed; `actdctl doctor` may know why");
    }
    add_details(status, "OVERLOADED", refusal_details)
}

fn add_details(status: &Status, reason: &str, metadata: HashMap<String, String>) -> Status {
    let info = ErrorInfo { reason: reason.to_owned(), domain: "actd".to_owned(), metadata };
    let details =
        vec![Any { type_url: "type.googleapis.com/google.rpc.ErrorInfo".to_owned(), value: info.encode_to_vec() }];
    let rpc = RpcStatus { code: status.code() as i32, message: status.message().to_owned(), details };
    Status::with_details(status.code(), status.message(), Bytes::from(rpc.encode_to_vec()))
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn explained_error_keeps_its_code_and_message() {
        let status = Status::unknown("etcdserver: too many requests");
        let headers = status.clone().into_http::<Body>().headers().clone();
        let found = error_of(&headers).filter(is_overload_error).expect("an error to explain");
        let explained = log_and_add_details(&found, HashMap::from([("actor".to_owned(), "apply".to_owned())]));
        assert_eq!((explained.code(), explained.message()), (Code::Unknown, status.message()));
        let rpc = RpcStatus::decode(explained.details()).expect("a status");
        let info = ErrorInfo::decode(&*rpc.details[0].value).expect("an ErrorInfo");
        assert_eq!((info.reason.as_str(), info.metadata["actor"].as_str()), ("OVERLOADED", "apply"));
        let other = Status::not_found("etcdserver: too many operations in txn request").into_http::<Body>();
        assert!(!error_of(other.headers()).is_some_and(|status| is_overload_error(&status)));
    }
}
