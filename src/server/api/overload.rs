//! Adds an explanation to errors that clients get because the member is overloaded or its store is full: the member's
//! worst problem, and which limits are reached. A refusal by a budget has the same error texts, but is no overload.
//!
//! The message of the gRPC status is still the same as in etcd. The explanation is logged, and added to the status's
//! details as an `ErrorInfo` of Google's error model.

use std::collections::HashMap;

use actd_client::admin::problems::Severity;
use actd_kit::{actor::CallError, logs::PerCauseLogLimiter};
use bytes::Bytes;
use prost::Message;
use prost_types::Any;
use tonic::Status;

use super::status::{kind_of, with_kind};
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

/// The reason in the `ErrorInfo` of a refusal by a budget.
const BUDGET_REACHED: &str = "BUDGET_REACHED";

/// Returns the status with its reason, if the request has failed because the member is overloaded or its store is full.
pub(super) fn explain(node: &Node, status: &Status) -> Option<Status> {
    let details = match kind_of(status) {
        CallError::Overload | CallError::AboveShare | CallError::Timeout => overload_details(node),
        CallError::NoSpace => space_details(node),
        _ => return None,
    };
    Some(log_and_add_details(status, details))
}

/// Adds the reason to the error for a write whose prefix has reached its budget.
pub(super) fn explain_full_prefix(status: &Status, prefix: &str) -> Status {
    let reason = format!(
        "the prefix {prefix} has reached its budget; delete keys and compact, or raise the budget with `actdctl limit`"
    );
    with_kind(
        CallError::PrefixFull,
        add_details(status, BUDGET_REACHED, HashMap::from([("reason".to_owned(), reason)])),
    )
}

/// Adds the reason to the error for a request above a rate limit, which `budget` describes.
pub(super) fn explain_rate_limit(status: &Status, budget: &str) -> Status {
    let reason = format!("{budget}; reduce the load, or raise the budget with `actdctl limit`");
    add_details(status, BUDGET_REACHED, HashMap::from([("reason".to_owned(), reason)]))
}

/// Returns the details for the error of a full store or disk: the reason, the store's size and its quota.
fn space_details(node: &Node) -> HashMap<String, String> {
    let size = node.local.view().load().store_bytes();
    let quota = node.local.settings().quota_bytes.map_or_else(|| "none".to_owned(), |bytes| bytes.to_string());
    let reason = if node.local.guard_state().lacks_space() {
        "the disks of this member or of too many others are almost full; writes resume when space is freed"
    } else {
        "the store has reached its quota; compact old revisions or delete keys, then disarm the NOSPACE alarm"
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
        let (slots, bytes) = (gate.slot_usage(), gate.byte_usage());
        let usage = [(slots.used, gate.window(), "slots"), (bytes.used, bytes.max, "bytes")].into_iter();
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
        tracing::warn!(error, reason, gates, suppressed, "a request failed; `actdctl doctor` may show why");
    }
    add_details(status, "OVERLOADED", refusal_details)
}

fn add_details(status: &Status, reason: &str, metadata: HashMap<String, String>) -> Status {
    let info = ErrorInfo { reason: reason.to_owned(), domain: "actd".to_owned(), metadata };
    let details =
        vec![Any { type_url: "type.googleapis.com/google.rpc.ErrorInfo".to_owned(), value: info.encode_to_vec() }];
    let rpc = RpcStatus { code: status.code() as i32, message: status.message().to_owned(), details };
    Status::with_details_and_metadata(
        status.code(),
        status.message(),
        Bytes::from(rpc.encode_to_vec()),
        status.metadata().clone(),
    )
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn explained_error_keeps_its_code_and_message() {
        let status = with_kind(CallError::Overload, Status::unknown("etcdserver: too many requests"));
        let explained = log_and_add_details(&status, HashMap::from([("actor".to_owned(), "apply".to_owned())]));
        assert_eq!((explained.code(), explained.message()), (Code::Unknown, status.message()));
        let rpc = RpcStatus::decode(explained.details()).expect("a status");
        let info = ErrorInfo::decode(&*rpc.details[0].value).expect("an ErrorInfo");
        assert_eq!((info.reason.as_str(), info.metadata["actor"].as_str()), ("OVERLOADED", "apply"));
        assert_eq!(kind_of(&explained), CallError::Overload);
    }
}
