//! The endpoint `/blame`: who has changed a key, and when.
//!
//! `GET /blame?key=/a&limit=20` returns the newest changes of a key, and with `prefix=true` those of all keys that
//! begin with it:
//!
//! ```json
//! {
//!   "changes": [
//!     {
//!       "revision": 7, "key": "/a", "change": "changed",
//!       "time": "2026-12-23T12:03:07Z", "by": "alice", "from": "10.0.0.1:5555"
//!     }
//!   ],
//!   "missing_members": [{ "name": "n2", "reason": "it runs etcd, which does not record this" }]
//! }
//! ```
//!
//! `time`, `by` and `from` are null if no member knows them. While authentication is enabled, the caller must have the
//! permission to read the keys.

use std::time::Duration;

use actd_client::{
    admin::keys::{KeyChange, KeyChanges},
    prefix_end,
};
use actd_control::monitor::problems::format_time;
use actd_kit::web::Response;
use http::{Request, StatusCode};
use serde_json::{Value, json};
use tonic::Status;

use super::{du::requested_bytes, json_response};
use crate::{
    admin::query_values,
    api::Handler,
    gateway,
    node::blame::{Blame, Change, ChangeKind},
};

const CHANGES_MAX: usize = 1_000;
const CHANGES_USUAL: usize = 20;

pub(crate) async fn respond(handler: &Handler, request: &Request<()>) -> Response {
    let query = request.uri().query().unwrap_or("");
    let key = requested_bytes(query, "key");
    let is_prefix = query_values(query, "prefix").first().is_some_and(|value| value == "true");
    let limit = query_values(query, "limit").first().and_then(|limit| limit.parse().ok()).unwrap_or(CHANGES_USUAL);
    let caller = handler.http_caller(request.headers());
    let found = if key.is_empty() && !is_prefix {
        Err(Status::invalid_argument("specify a key, as in /blame?key=/a"))
    } else {
        let end = if is_prefix { prefix_end(&key) } else { Vec::new() };
        let start = if key.is_empty() { vec![0] } else { key };
        let blame = handler.node.authors.blame(&caller, &start, &end, limit.clamp(1, CHANGES_MAX)).await;
        blame.map_err(Status::from)
    };
    let (status, value) = match found {
        Ok(blame) => (StatusCode::OK, to_json(&blame)),
        Err(e) => (gateway::http_status(e.code()), json!({ "error": e.message() })),
    };
    json_response(status, &value)
}

fn to_json(blame: &Blame) -> Value {
    let change = |Change { revision, key, kind, author }: &Change| {
        let kind = match kind {
            ChangeKind::Created => "created",
            ChangeKind::Changed => "changed",
            ChangeKind::Deleted => "deleted",
        };
        KeyChange {
            revision: *revision,
            key: String::from_utf8_lossy(key).into_owned(),
            change: kind.to_owned(),
            time: author.as_ref().map(|author| format_time(Duration::from_secs(author.unix_secs))),
            by: author.as_ref().map(|author| author.name.clone()),
            from: author.as_ref().map(|author| author.address.clone()),
        }
    };
    json!(KeyChanges {
        changes: blame.changes.iter().map(change).collect(),
        missing_members: blame.missing_members.clone(),
    })
}
