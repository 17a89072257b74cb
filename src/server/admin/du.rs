//! The endpoint `/du`: which keys fill the store, by prefix.
//!
//! `GET /du?prefix=/registry/` returns the size of all keys that begin with the prefix, and its largest children:
//!
//! ```json
//! {
//!   "prefix": "/registry/", "keys": 1200, "bytes": 4000000, "growth_bytes_per_hour": 50000,
//!   "children": [
//!     { "prefix": "/registry/events/", "is_key": false, "keys": 900, "bytes": 3000000, "growth_bytes_per_hour": null }
//!   ],
//!   "others": { "count": 0, "keys": 0, "bytes": 0 }
//! }
//! ```
//!
//! - The prefix in the request is percent-encoded. It can contain any bytes. Without it, the response is about all
//!   keys.
//! - `keys` counts the keys that are not deleted. `bytes` also includes old revisions that are not compacted yet.
//! - `growth_bytes_per_hour` is null if the prefix is small or if its growth is not known yet.
//! - With `writers=true`, this member asks all members who has written the bytes. The response then has `writers`, such
//!   as `[{ "name": "alice", "share": 0.9 }, { "name": null, "share": 0.1 }]`, and `missing_members`. null means
//!   unknown.
//! - `is_key` is true if the child is a single key.
//! - If a prefix is not valid UTF-8, the field `prefix_base64` contains its bytes, and `prefix` only a readable form.
//!
//! While authentication is enabled, the caller must have the permission to read all keys that begin with the prefix.

use std::time::Duration;

use actd_client::admin::keys::{ChildSize, OtherChildren, PrefixSize, PrefixSizes, Writer};
use actd_kit::web::Response;
use actd_store::mvcc::{growth::GrowthHistory, index::Summary, prefix_sizes::Children};
use base64::{Engine, prelude::BASE64_STANDARD};
use http::{Request, StatusCode};
use serde_json::json;
use tonic::Status;

use super::json_response;
use crate::{api::Handler, gateway};

/// Maximum length of the prefix in a request. The response contains the prefix up to a hundred times.
const PREFIX_BYTES_MAX: usize = 16 << 10;
/// The search for writers needs the disk, but the sizes must be shown even if it hangs.
const WRITERS_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) async fn respond(handler: &Handler, request: &Request<()>) -> Response {
    let (status, value) = match sizes(handler, request).await {
        Ok(sizes) => (StatusCode::OK, json!(sizes)),
        Err(e) => (gateway::http_status(e.code()), json!({ "error": e.message() })),
    };
    json_response(status, &value)
}

async fn sizes(handler: &Handler, request: &Request<()>) -> Result<PrefixSizes, Status> {
    let (node, query) = (&handler.node, request.uri().query().unwrap_or(""));
    let (prefix, caller) = (requested_bytes(query, "prefix"), handler.http_caller(request.headers()));
    if prefix.len() > PREFIX_BYTES_MAX {
        return Err(Status::invalid_argument(format!("the prefix is longer than {PREFIX_BYTES_MAX} bytes")));
    }
    let (sum, children) = node.keys.sizes_of_prefix(&caller, prefix.clone()).await?;
    let mut sizes = to_sizes(&prefix, &sum, &children, &node.health().growth);
    if requested_bytes(query, "writers") == b"true" {
        let view = node.local.view().load_full();
        match tokio::time::timeout(WRITERS_TIMEOUT, node.authors.writers(&caller, &view, prefix)).await {
            Ok(found) => (sizes.writers, sizes.missing_members) = found?,
            Err(_) => sizes.writers = vec![Writer { name: None, share: 1.0 }],
        }
    }
    Ok(sizes)
}

/// Returns the bytes of a parameter in a query string.
pub(crate) fn requested_bytes(query: &str, name: &str) -> Vec<u8> {
    let values = query.split('&').filter_map(|parameter| parameter.split_once('='));
    let value = values.filter(|(found, _)| *found == name).map(|(_, value)| value).next().unwrap_or("");
    percent_encoding::percent_decode_str(&value.replace('+', " ")).collect()
}

fn to_sizes(prefix: &[u8], sum: &Summary, children: &Children, growth: &GrowthHistory) -> PrefixSizes {
    let size = |prefix: &[u8], keys, bytes| PrefixSize {
        prefix: String::from_utf8_lossy(prefix).into_owned(),
        prefix_base64: std::str::from_utf8(prefix).is_err().then(|| BASE64_STANDARD.encode(prefix)),
        keys,
        bytes,
        growth_bytes_per_hour: growth.bytes_per_hour(prefix),
    };
    let listed = children.listed.iter();
    let listed =
        listed.map(|child| ChildSize { size: size(&child.prefix, child.keys, child.bytes), is_key: child.is_key });
    PrefixSizes {
        total: size(prefix, sum.live_keys as u64, sum.stored_bytes()),
        children: listed.collect(),
        others: OtherChildren { count: children.other_count, keys: children.other_keys, bytes: children.other_bytes },
        ..PrefixSizes::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_can_contain_any_bytes() {
        assert_eq!(requested_bytes("prefix=%2Fa%26%ff+b%2B", "prefix"), b"/a&\xff b+");
        assert_eq!(requested_bytes("x=1&prefix=/a/", "prefix"), b"/a/");
        assert_eq!(requested_bytes("", "prefix"), b"");
    }

    #[test]
    fn names_that_are_not_utf8_are_also_encoded() {
        let value = |prefix: &[u8]| {
            json!(to_sizes(prefix, &Summary::default(), &Children::default(), &GrowthHistory::default()))
        };
        assert_eq!(
            (&value(b"\xffa")["prefix"], &value(b"\xffa")["prefix_base64"]),
            (&json!("\u{fffd}a"), &json!("/2E="))
        );
        assert_eq!(value(b"a")["prefix_base64"], json!(null));
    }
}
