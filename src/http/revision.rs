//! The endpoint `/revision`: which revision the store had at a time.
//!
//! `GET /revision?at=1798027387` returns the revision at the beginning of this second since 1970:
//!
//! ```json
//! { "revision": 7, "backup_url": "s3://bucket/etcd" }
//! ```
//!
//! `revision` is null if this member did not run then, or has forgotten it. `backup_url` is empty if there is no continuous
//! backup. Both are as public as `/metrics` and `/debug/vars`, which also show revisions and flags.

use serde_json::json;

use super::query_values;
use crate::{
    backup::Position,
    node::Node,
    web::{self, Response},
};

pub fn respond(node: &Node, query: &str) -> Response {
    let (backup, current) = (&node.replica.backup, Position::of(&node.replica.view.load()));
    let second = query_values(query, "at").first().and_then(|second| second.parse().ok());
    let position = second.and_then(|second| backup.timeline.position_at(second, current));
    let body = json!({ "revision": position.map(|position| position.revision), "backup_url": backup.url });
    web::ok("application/json", format!("{body}\n"))
}
