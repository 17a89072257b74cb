//! The health checks `/health`, `/livez` and `/readyz`.
//!
//! A member whose disk stalls while the others commit still serves its clients, but is not ready. Rolling restarts and
//! disruption budgets take "ready" to mean that a member counts for the quorum, and would stop a healthy one. etcd
//! fails the same check then. `/livez` stays good, because a restart would only cut off the clients. The same holds for
//! a member that has stepped aside.
//!
//! The metrics port has a thread of its own, so its answer does not show that clients get one. `/livez` therefore fails
//! if an RPC thread hangs.

use std::{fmt::Write, time::Duration};

use actd_client::{
    admin::problems::{Problem, Severity},
    pb::etcdserverpb::AlarmType,
};
use actd_kit::{
    logs::PerCauseLogLimiter,
    web::{self, PLAIN_TEXT, Response, not_found, text_error},
};
use http::StatusCode;
use http_body_util::Full;

use crate::{
    admin::query_values,
    admission::Class,
    api::Handler,
    node::{Node, leader},
};

const NOT_JOINED: &str = "the member has not joined its cluster yet";
const DISK_STALLED: &str = "the WAL is not keeping up with the entries that the other members commit";
const STORE_DAMAGED: &str = "a store file is damaged";
/// An RPC thread hangs if it begins no new task for this time.
const HANG_TIME: Duration = Duration::from_secs(30);

/// Handles `/health`: checks the alarms and the store, then the leader, then a linearizable read (M-14).
pub(crate) async fn health(handler: &Handler, query: &str) -> Response {
    let excluded = query_values(query, "exclude");
    let serializable = query_values(query, "serializable").iter().any(|v| v == "true");
    let reason = find_problem(handler, &excluded, serializable).await;
    let metrics = handler.node.local.metrics();
    match reason {
        None => {
            metrics.health_ok.increment(1);
            web::ok(PLAIN_TEXT, r#"{"health":"true","reason":""}"#)
        }
        Some(reason) => {
            metrics.health_failed.increment(1);
            let reason = serde_json::Value::from(reason);
            text_error(StatusCode::SERVICE_UNAVAILABLE, &format!(r#"{{"health":"false","reason":{reason}}}"#))
        }
    }
}

async fn find_problem(handler: &Handler, excluded_alarms: &[String], serializable: bool) -> Option<String> {
    let node = &handler.node;
    for alarm in node.local.view().load().alarms.list(AlarmType::None as i32) {
        let name = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
        if !excluded_alarms.iter().any(|e| e == name) {
            return Some(format!("ALARM {name}"));
        }
    }
    if node.local.storage().load().damage().is_some() {
        return Some(STORE_DAMAGED.to_owned());
    }
    if serializable {
        return None;
    }
    if let Some(reason) = node.local.refusal() {
        return Some(reason.to_owned());
    }
    if !leader::exists(&node.local, None).await {
        return Some("RAFT NO LEADER".to_owned());
    }
    if !node.has_joined.initialized() {
        return Some(NOT_JOINED.to_owned());
    }
    match node.local.linearizable_view(&handler.caller.with_class(Class::Priority)).await {
        Ok(_) => is_behind_with_stalled_disk(node).then(|| DISK_STALLED.to_owned()),
        Err(e) => Some(format!("RANGE ERROR:etcdserver: {e}")),
    }
}

/// Returns why this member does not serve, as far as it knows without a read round.
pub(super) fn not_ready_reason(node: &Node) -> Option<&'static str> {
    if let Some(reason) = node.local.refusal() {
        Some(reason)
    } else if !node.has_joined.initialized() {
        Some(NOT_JOINED)
    } else if node.local.is_stopping() {
        Some("the member is stopping")
    } else if node.local.raft_status().read().leader == 0 {
        Some("the member has no leader")
    } else {
        is_behind_with_stalled_disk(node).then_some(DISK_STALLED)
    }
}

fn is_behind_with_stalled_disk(node: &Node) -> bool {
    let raft = node.local.raft_status().read();
    raft.is_disk_stalled && raft.durable_index < raft.commit
}

const LIVE_CHECKS: &[&str] = &["serializable_read"];
const READY_CHECKS: &[&str] = &["data_corruption", "serializable_read", "linearizable_read", "non_learner"];
static UNKNOWN_CHECK_LOG_LIMITER: PerCauseLogLimiter = PerCauseLogLimiter::new();

/// Returns whether `path` is the path of a single check, such as `/livez/serializable_read`.
pub(crate) fn is_check(path: &str) -> bool {
    let is_check_of = |family, all: &[&str]| path.strip_prefix(family).is_some_and(|check| all.contains(&check));
    is_check_of("/livez/", LIVE_CHECKS) || is_check_of("/readyz/", READY_CHECKS)
}

/// Runs all checks of `/livez` or `/readyz`, or the single check at the end of the path (M-15).
pub(crate) async fn run_checks(handler: &Handler, path: &str, query: &str) -> Response {
    let (all, rest) = match path.strip_prefix("/livez") {
        Some(rest) => (LIVE_CHECKS, rest),
        None => (READY_CHECKS, path.strip_prefix("/readyz").unwrap_or(path)),
    };
    let selected: Vec<&str> = match rest {
        "" => {
            let excluded = query_values(query, "exclude");
            // The warnings for `/livez` and `/readyz` are limited separately. The limiter tells the two endpoints apart
            // by the name of their first check, `all[0]`.
            if let Some(name) = excluded.iter().find(|e| !all.contains(&e.as_str()))
                && let Some(suppressed) = UNKNOWN_CHECK_LOG_LIMITER.admit(all[0])
            {
                tracing::warn!(check = name, suppressed, "ignoring an unknown health check in the exclude parameter");
            }
            all.iter().copied().filter(|check| !excluded.iter().any(|e| e == check)).collect()
        }
        _ => match all.iter().find(|check| rest.strip_prefix('/') == Some(check)) {
            Some(check) => vec![*check],
            None => return not_found(),
        },
    };
    let verbose = !query_values(query, "verbose").is_empty();
    let mut lines = String::new();
    let mut failed = false;
    for check in selected {
        let result = tokio::select! {
            biased;
            result = run_check(handler, check) => result,
            () = until_critical(handler), if verbose => Err("no answer yet, and this member has a critical problem".to_owned()),
        };
        let endpoint = path.trim_start_matches('/').split('/').next().unwrap_or_default();
        let (metrics, labels) = (handler.node.local.metrics(), [("type", endpoint), ("name", check)]);
        metrics.check_results.with(&labels).set(u8::from(result.is_ok()));
        let status = if result.is_ok() { "success" } else { "error" };
        metrics.checks.with(&[labels[0], labels[1], ("status", status)]).increment(1);
        match result {
            Ok(()) => {
                let _ = writeln!(lines, "[+]{check} ok");
            }
            Err(e) => {
                failed = true;
                let _ = writeln!(lines, "[-]{check} failed: {e}");
            }
        }
    }
    let problems = if verbose { problem_lines(&handler.node.health().problems) } else { String::new() };
    if failed {
        return text_error(StatusCode::SERVICE_UNAVAILABLE, &(lines + &problems));
    }
    // As in etcd, this response has the same headers as an error.
    let mut response = text_error(StatusCode::OK, "ok");
    if verbose {
        *response.body_mut() = Full::from(format!("{lines}ok\n{problems}"));
    }
    response
}

/// Returns a line for each problem, in the same words as the dashboard and `actdctl doctor`. These lines follow the
/// results of etcd's checks.
fn problem_lines(problems: &[Problem]) -> String {
    let line = |problem: &Problem| {
        let Problem { severity, since, advice, .. } = problem;
        format!("[!]{} since {since}: {}. {advice}\n", severity.name(), problem.with_evidence().trim_end_matches('.'))
    };
    problems.iter().filter(|problem| problem.ended.is_none()).map(line).collect()
}

/// Waits for a second, and then until this member has a critical problem. A caller that asks for the problems should
/// not have to wait for the timeout of a read, which takes seven seconds.
async fn until_critical(handler: &Handler) {
    tokio::time::sleep(Duration::from_secs(1)).await;
    while handler.node.health().worst_cause().is_none_or(|problem| problem.severity != Severity::Critical) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn run_check(handler: &Handler, check: &str) -> Result<(), String> {
    let node = &handler.node;
    if let Some(reason) = node.local.refusal().filter(|_| check == "linearizable_read") {
        return Err(reason.to_owned());
    }
    match check {
        "data_corruption" if node.local.view().load().alarms.is_active(AlarmType::Corrupt) => {
            Err("alarm activated: CORRUPT".to_owned())
        }
        "data_corruption" if node.local.storage().load().damage().is_some() => Err(STORE_DAMAGED.to_owned()),
        "linearizable_read" => match node.local.linearizable_view(&handler.caller.with_class(Class::Priority)).await {
            Ok(_) if !node.has_joined.initialized() => Err(NOT_JOINED.to_owned()),
            Ok(_) if is_behind_with_stalled_disk(node) => Err(DISK_STALLED.to_owned()),
            Ok(_) => Ok(()),
            Err(e) => Err(format!("etcdserver: {e}")),
        },
        "non_learner" if node.local.raft_status().read().is_learner => Err("not supported for learner".to_owned()),
        // Such a read needs only memory and an RPC thread.
        "serializable_read" => find_hanging_thread(node).map_or(Ok(()), Err),
        _ => Ok(()),
    }
}

fn find_hanging_thread(node: &Node) -> Option<String> {
    let threads = node.registry.threads();
    let rpc_threads = || threads.iter().filter(|thread| thread.name.starts_with("rpc"));
    rpc_threads().for_each(|thread| thread.wake_and_measure());
    let hanging = rpc_threads().find(|thread| thread.unresponsive_time() > HANG_TIME)?;
    Some(format!("the thread {} has made no progress for {} s", hanging.name, hanging.unresponsive_time().as_secs()))
}
