//! Creates the events of a watcher from changes, and splits large responses.

use actd_client::pb::{
    etcdserverpb::WatchResponse,
    record::{RawEvent, RawKeyValue},
};
use bytes::Bytes;
use prost::{
    Message,
    encoding::{self, WireType},
};

use crate::{
    mvcc::{self, change::Change},
    watch_hub::history::History,
};

/// Field number of `WatchResponse.events`.
const EVENTS_TAG: u32 = 11;
/// Maximum size of the tags and lengths around the records of one event.
pub(super) const EVENT_OVERHEAD_MAX: usize = 20;

/// A watch response, whose events are either in `message` or in `long_events`.
#[derive(Clone, Debug, Default)]
pub struct Response {
    pub message: WatchResponse,
    /// The encoded field `events`, which many responses share. It is sent right after the encoded `message`.
    pub long_events: Bytes,
}

impl From<WatchResponse> for Response {
    fn from(message: WatchResponse) -> Self {
        Self { message, long_events: Bytes::new() }
    }
}

impl Response {
    pub fn encoded_len(&self) -> usize {
        self.message.encoded_len() + self.long_events.len()
    }

    /// Returns each encoded event.
    pub fn events(&self) -> impl Iterator<Item = &[u8]> {
        self.message.events.iter().map(|event| &event.0[..]).chain(split_events(&self.long_events))
    }

    pub fn into_message(self) -> WatchResponse {
        let Self { mut message, long_events } = self;
        message.events.extend(split_events(&long_events).map(|event| RawEvent(long_events.slice_ref(event))));
        message
    }

    /// Splits a response for a client that accepts fragments. Each fragment is smaller than `fragment_bytes` or has
    /// only one event.
    pub(super) fn into_fragments(self, fragment_bytes: usize) -> Vec<Self> {
        let Self { mut message, long_events } = self;
        // Each fragment gets a slice of one buffer with all events.
        let encoded = if long_events.is_empty() {
            let events = std::mem::take(&mut message.events);
            join_events(&events)
        } else {
            long_events
        };
        let fragment = WatchResponse { fragment: true, ..message.clone() };
        let room_bytes = fragment_bytes.saturating_sub(fragment.encoded_len());

        let mut fragments = Vec::new();
        // The part of `encoded` that belongs to the current fragment.
        let mut current = 0..0;
        for event in split_events(&encoded) {
            let event_bytes = field_len(event.len());
            if !current.is_empty() && current.len() + event_bytes >= room_bytes {
                fragments.push(Self { message: fragment.clone(), long_events: encoded.slice(current.clone()) });
                current.start = current.end;
            }
            current.end += event_bytes;
        }
        // The last fragment does not have `fragment` set, which tells the client that the response is complete.
        fragments.push(Self { message, long_events: encoded.slice(current) });
        fragments
    }
}

/// Encodes events for [`Response::long_events`].
pub fn join_events(events: &[RawEvent]) -> Bytes {
    let mut encoded = Vec::with_capacity(encoding::message::encoded_len_repeated(EVENTS_TAG, events));
    encoding::message::encode_repeated(EVENTS_TAG, events, &mut encoded);
    encoded.into()
}

/// Returns the events in `encoded`, each without the tag and the length before it.
fn split_events(mut encoded: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        encoded = encoded.get(encoding::key_len(EVENTS_TAG)..)?;
        let len = prost::decode_length_delimiter(&mut encoded).ok()?;
        encoded.split_off(..len)
    })
}

/// Appends an event in the format of [`Response::long_events`].
pub(super) fn append_event(is_delete: bool, kv: &RawKeyValue, prev_kv: Option<&RawKeyValue>, encoded: &mut Vec<u8>) {
    encoding::encode_key(EVENTS_TAG, WireType::LengthDelimited, encoded);
    encoding::encode_varint(RawEvent::len_of(is_delete, kv, prev_kv) as u64, encoded);
    RawEvent::write(is_delete, kv, prev_kv, encoded);
}

/// The size of an event together with its tag and its length.
fn field_len(event_len: usize) -> usize {
    encoding::key_len(EVENTS_TAG) + prost::length_delimiter_len(event_len) + event_len
}

/// Returns an upper bound for the encoded size of the events of `changes`. Reads no rows.
pub(super) fn event_bytes_max<'a>(changes: impl Iterator<Item = &'a Change>, prev_kv: bool) -> usize {
    let mut bytes = 0;
    for change in changes {
        bytes += EVENT_OVERHEAD_MAX + change.kv.0.len();
        if prev_kv && let Some(prev) = change.prev {
            bytes += prev.bytes as usize;
        }
    }
    bytes
}

/// Returns the encoded events of `changes`, with their previous records if `prev_kv` is set.
pub(super) fn events<'a>(
    changes: impl ExactSizeIterator<Item = &'a Change>,
    prev_kv: bool,
    history: &dyn History,
) -> Result<Vec<RawEvent>, mvcc::Error> {
    let mut events = Vec::with_capacity(changes.len());
    for change in changes {
        let event = if prev_kv { event_with_prev(change, history)? } else { change.event() };
        events.push(event.clone());
    }
    Ok(events)
}

/// Returns the event of `change` with its previous record. The change caches the event, so only the first call reads
/// the previous record.
pub(super) fn event_with_prev<'a>(change: &'a Change, history: &dyn History) -> Result<&'a RawEvent, mvcc::Error> {
    change.event_with_prev(|| prev_record(change, history))
}

/// Returns the record that `change` has replaced. Returns `None` if the key is new, or if the revision before the
/// change is compacted. Otherwise the record exists, even if it is older than the compaction, because a compaction
/// keeps the newest record of each key.
fn prev_record(change: &Change, history: &dyn History) -> Result<Option<RawKeyValue>, mvcc::Error> {
    let Some(prev) = change.prev else { return Ok(None) };
    if change.revision.main <= history.view().compact_revision {
        return Ok(None);
    }
    history.record_at(&change.key, prev.revision)
}
