//! The endpoint `/revision`: which revision the store had at a time.
//!
//! `GET /revision?at=1798027387` returns the revision at the beginning of this second since 1970:
//!
//! ```json
//! { "revision": 7, "oldest_revision": 5, "next_readable_second": 1798027387, "cluster_id": "c1", "backup_url": "s3://bucket/etcd" }
//! ```
//!
//! `revision` is null if this member did not run then, or has forgotten it. `next_readable_second` is the first second from
//! `at` on whose revision is known and not compacted. `backup_url` is empty if there is no continuous backup. All this is as
//! public as `/metrics` and `/debug/vars`, which also show revisions and flags.

use serde_json::json;

use super::query_values;
use crate::{
    backup::Position,
    node::Node,
    web::{self, Response},
};

pub fn respond(node: &Node, query: &str) -> Response {
    let (backup, view) = (&node.replica.backup, node.replica.view.load());
    let (timeline, current, oldest_revision) = (&backup.timeline, Position::of(&view), view.kv.compact_revision.max(1));
    let second = query_values(query, "at").first().and_then(|second| second.parse().ok());
    let body = json!({
        "revision": second.and_then(|second| timeline.position_at(second, current)).map(|position| position.revision),
        "oldest_revision": oldest_revision,
        "next_readable_second": second.and_then(|second| timeline.next_known_second(second, oldest_revision)),
        "cluster_id": format!("{:x}", node.replica.settings.cluster_id),
        "backup_url": backup.url,
    });
    web::ok("application/json", format!("{body}\n"))
}
