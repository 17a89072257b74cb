//! The endpoint `/revision`: which revision the store had at a time.
//!
//! `GET /revision?at=1798027387` returns the revision at the beginning of this second since 1970:
//!
//! ```json
//! { "revision": 7, "oldest_revision": 5, "next_readable_second": 1798027387, "cluster_id": "c1",
//!   "identity": "5e", "epoch": "9b", "epoch_links": ["9b-0-0"], "backup_url": "s3://bucket/etcd",
//!   "received_ms": 1798027391250, "answered_ms": 1798027391250 }
//! ```
//!
//! `revision` is null if this member did not run then, was behind, or has forgotten it. `next_readable_second` is the
//! first second from `at` on whose revision is known and not compacted. `backup_url` is empty if there is no continuous
//! backup. The epochs identify this cluster's objects in a backup (`backup::ancestry`). The last two fields show the
//! member's clock. The endpoint needs no login, like `/metrics` and `/debug/vars`, which also show revisions and flags.

use std::time::Duration;

use actd_client::admin::keys::RevisionAt;
use actd_kit::web::{self, Response};
use actd_replica::backup::{Position, ancestry::link_name, unix_time};
use serde_json::json;

use crate::{admin::query_values, node::Node};

/// Maximum number of pauses while a request waits for the timeline to confirm the requested second.
const PAUSES_MAX: usize = 30;
const PAUSE: Duration = Duration::from_millis(50);

pub(crate) async fn respond(node: &Node, query: &str) -> Response {
    let (backup, received) = (node.local.backup(), unix_time());
    let (timeline, second) =
        (&backup.timeline, query_values(query, "at").first().and_then(|second| second.parse::<u64>().ok()));
    for _ in 0..PAUSES_MAX {
        if !second.is_some_and(|second| matches!(second.saturating_sub(timeline.last_second()), 1..=2)) {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
    let view = node.local.view().load();
    let (current, oldest_revision) = (Position::of(&view), view.kv.compact_revision.max(1));
    let body = RevisionAt {
        revision: second.and_then(|second| timeline.position_at(second, current)).map(|position| position.revision),
        oldest_revision: Some(oldest_revision),
        next_readable_second: second.and_then(|second| timeline.next_known_second(second, oldest_revision)),
        cluster_id: format!("{:x}", node.local.settings().cluster_id),
        identity: format!("{:x}", node.local.peer_client().identity().random),
        epoch: format!("{:x}", current.epoch),
        epoch_links: view.epochs.links.iter().map(link_name).collect(),
        backup_url: backup.url.clone(),
        received_ms: received.as_millis() as i64,
        answered_ms: unix_time().as_millis() as i64,
    };
    web::ok("application/json", format!("{}\n", json!(body)))
}
