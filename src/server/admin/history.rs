//! The endpoint `/history`: the load of this member in the last hour or day, as JSON.

use actd_control::monitor::history::Point;
use actd_kit::web::Response;
use actd_store::cluster::ids::hex;
use http::StatusCode;
use serde_json::{Value, json};

use super::json_response;
use crate::{admin::query_values, node::Node};

/// Handles a GET request. The parameter `period` is `hour` (the default) or `day`.
pub(crate) fn respond(node: &Node, query: &str) -> Response {
    let periods = query_values(query, "period");
    let (status, body) = match periods.first().map_or("hour", String::as_str) {
        "hour" => (StatusCode::OK, history_json(node, false)),
        "day" => (StatusCode::OK, history_json(node, true)),
        other => {
            let text = format!("unknown period {other:?}; use hour or day");
            (StatusCode::BAD_REQUEST, json!({ "error": text }))
        }
    };
    json_response(status, &body)
}

/// Returns the points as one array for each value. All arrays have the same length, and contain `null` for periods in
/// which the server was not running.
fn history_json(node: &Node, is_day: bool) -> Value {
    let view = node.local.view().load_full();
    let leader_name = |id| match view.members.get(id) {
        Some(member) => member.name.clone(),
        None => hex(id),
    };
    let history = node.health().history.clone();
    let series = if is_day { &history.day } else { &history.hour };
    let points = series.points();
    let values = |value: &dyn Fn(&Point) -> Value| -> Value {
        points.iter().map(|point| point.map_or(Value::Null, value)).collect()
    };
    json!({
        "start": series.start(),
        "interval_seconds": series.interval,
        "series": {
            "requests_per_second": values(&|point| rounded(point.requests_per_second)),
            "failed_per_second": values(&|point| point.failed_per_second.map_or(Value::Null, rounded)),
            "write_p99_seconds": values(&|point| json!(point.write_p99_seconds)),
            "read_p99_seconds": values(&|point| json!(point.read_p99_seconds)),
            "store_bytes": values(&|point| json!(point.store_bytes)),
            "memory_bytes": values(&|point| json!(point.memory_bytes)),
        },
        "leader": values(&|point| if point.leader == 0 { Value::Null } else { json!(leader_name(point.leader)) }),
        "leader_changes": values(&|point| json!(point.leader_changes)),
    })
}

/// Rounds a number to two decimals, which keeps the response short.
fn rounded(number: f64) -> Value {
    json!((number * 100.0).round() / 100.0)
}
