//! Creates the events of a watcher from changes, and splits large responses.

use actd_client::pb::{etcdserverpb::WatchResponse, record::RawEvent};
use prost::{Message, encoding};

use crate::{
    mvcc::{self, change::Change},
    watch::catch_up::History,
};

/// Returns the encoded event of `change`, with the previous record if `prev_kv` is set.
///
/// The event omits the previous record if the revision before the change is compacted. Otherwise that record exists,
/// even if it is older than the compaction, because a compaction keeps the newest record of each key.
pub(super) fn event(change: &Change, prev_kv: bool, history: &mut dyn History) -> Result<RawEvent, mvcc::Error> {
    if !prev_kv {
        return Ok(change.event().clone());
    }
    let is_prev_readable = change.revision.main > history.view().compact_revision;
    change
        .event_with_prev(|prev| if is_prev_readable { history.record_at(&change.key, prev) } else { Ok(None) })
        .cloned()
}

/// Splits a response for a client that accepts fragments. Each fragment is smaller than `fragment_bytes` or has only
/// one event.
pub(super) fn fragments(response: WatchResponse, fragment_bytes: usize) -> Vec<WatchResponse> {
    let empty = WatchResponse {
        events: Vec::new(),
        fragment: true,
        header: response.header,
        watch_id: response.watch_id,
        ..Default::default()
    };
    let mut fragments = Vec::new();
    let mut fragment = empty.clone();
    let mut bytes = empty.encoded_len();
    for event in response.events {
        let event_bytes = encoding::message::encoded_len(EVENTS_TAG, &event);
        if !fragment.events.is_empty() && bytes + event_bytes >= fragment_bytes {
            fragments.push(std::mem::replace(&mut fragment, empty.clone()));
            bytes = empty.encoded_len();
        }
        bytes += event_bytes;
        fragment.events.push(event);
    }
    fragment.fragment = false;
    fragments.push(fragment);
    fragments
}

/// Field number of `WatchResponse.events`.
const EVENTS_TAG: u32 = 11;
