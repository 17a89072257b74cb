//! Adds the prefix of a client's namespace to the keys in requests, and removes it from the keys in responses.

use bytes::Bytes;

use super::prefix_end;
use crate::pb::{
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
        request_op::Request, response_op::Response,
    },
    record::{Event, KeyValue, RawEvent, RawKeyValue},
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
        ResignRequest, ResignResponse,
    },
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};

/// Requests and responses that contain keys.
pub(crate) trait HasKeys {
    /// Adds the prefix to all keys of a request.
    fn add_prefix(&mut self, _prefix: &[u8]) {}

    /// Removes the prefix from all keys of a response.
    fn remove_prefix(&mut self, _prefix: &[u8]) {}
}

fn add_prefix_to_key(prefix: &[u8], key: &mut Bytes) {
    *key = [prefix, key].concat().into();
}

fn add_prefix_to_range(prefix: &[u8], key: &mut Bytes, end: &mut Bytes) {
    if key.is_empty() && end.is_empty() {
        // Leave the key empty, so that the server rejects the request as it would without a namespace.
        return;
    }
    add_prefix_to_key(prefix, key);
    match &end[..] {
        [] => {}
        [0] => *end = prefix_end(prefix).into(),
        _ => add_prefix_to_key(prefix, end),
    }
}

fn remove_prefix_from_key(prefix: &[u8], key: &mut Bytes) {
    if key.starts_with(prefix) {
        *key = key.slice(prefix.len()..);
    }
}

fn remove_prefix_from_record(prefix: &[u8], kv: &mut RawKeyValue) {
    // Leave damaged records unchanged, so that the caller gets an error when it decodes them.
    if let Ok(mut decoded) = kv.decode_record() {
        remove_prefix_from_key(prefix, &mut decoded.key);
        *kv = decoded.to_raw();
    }
}

fn remove_prefix_from_records<'a>(prefix: &[u8], kvs: impl IntoIterator<Item = &'a mut RawKeyValue>) {
    kvs.into_iter().for_each(|kv| remove_prefix_from_record(prefix, kv));
}

impl HasKeys for RangeRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        add_prefix_to_range(prefix, &mut self.key, &mut self.range_end);
    }
}

impl HasKeys for PutRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        add_prefix_to_range(prefix, &mut self.key, &mut Bytes::new());
    }
}

impl HasKeys for DeleteRangeRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        add_prefix_to_range(prefix, &mut self.key, &mut self.range_end);
    }
}

impl HasKeys for WatchCreateRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        // Unlike other requests, a watch request may have an empty key. The server then watches the key `"\0"`.
        if self.key.is_empty() && self.range_end.is_empty() {
            self.key = Bytes::from_static(b"\0");
        }
        add_prefix_to_range(prefix, &mut self.key, &mut self.range_end);
    }
}

impl HasKeys for TxnRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        for compare in &mut self.compare {
            add_prefix_to_range(prefix, &mut compare.key, &mut compare.range_end);
        }
        for op in self.success.iter_mut().chain(&mut self.failure).filter_map(|op| op.request.as_mut()) {
            match op {
                Request::RequestRange(range) => range.add_prefix(prefix),
                Request::RequestPut(put) => put.add_prefix(prefix),
                Request::RequestDeleteRange(delete) => delete.add_prefix(prefix),
                Request::RequestTxn(txn) => txn.add_prefix(prefix),
            }
        }
    }
}

impl HasKeys for LeaseTimeToLiveRequest {}

impl HasKeys for RangeResponse {
    fn remove_prefix(&mut self, prefix: &[u8]) {
        remove_prefix_from_records(prefix, &mut self.kvs);
    }
}

impl HasKeys for PutResponse {
    fn remove_prefix(&mut self, prefix: &[u8]) {
        remove_prefix_from_records(prefix, &mut self.prev_kv);
    }
}

impl HasKeys for DeleteRangeResponse {
    fn remove_prefix(&mut self, prefix: &[u8]) {
        remove_prefix_from_records(prefix, &mut self.prev_kvs);
    }
}

impl HasKeys for TxnResponse {
    fn remove_prefix(&mut self, prefix: &[u8]) {
        for op in self.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
            match op {
                Response::ResponseRange(range) => range.remove_prefix(prefix),
                Response::ResponsePut(put) => put.remove_prefix(prefix),
                Response::ResponseDeleteRange(delete) => delete.remove_prefix(prefix),
                Response::ResponseTxn(txn) => txn.remove_prefix(prefix),
            }
        }
    }
}

impl HasKeys for LeaseTimeToLiveResponse {
    fn remove_prefix(&mut self, prefix: &[u8]) {
        // The lease may also have keys that do not belong to the namespace.
        self.keys.retain(|key| key.starts_with(prefix));
        self.keys.iter_mut().for_each(|key| remove_prefix_from_key(prefix, key));
    }
}

impl HasKeys for WatchResponse {
    fn remove_prefix(&mut self, prefix: &[u8]) {
        for event in &mut self.events {
            let Ok(decoded) = Event::of(event) else { continue };
            let without_prefix = |kv: Option<KeyValue>| {
                kv.map(|mut kv| {
                    remove_prefix_from_key(prefix, &mut kv.key);
                    kv.to_raw()
                })
            };
            let is_delete = decoded.is_delete();
            if let Some(kv) = without_prefix(decoded.kv) {
                *event = RawEvent::new(is_delete, &kv, without_prefix(decoded.prev_kv).as_ref());
            }
        }
    }
}

// The keys of locks and elections begin with the name of the lock or election. So the name gets the prefix, too.

impl HasKeys for LockRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        add_prefix_to_key(prefix, &mut self.name);
    }
}

impl HasKeys for LockResponse {
    fn remove_prefix(&mut self, prefix: &[u8]) {
        remove_prefix_from_key(prefix, &mut self.key);
    }
}

impl HasKeys for UnlockRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        add_prefix_to_range(prefix, &mut self.key, &mut Bytes::new());
    }
}

impl HasKeys for UnlockResponse {}

// Requests and responses both contain the key of an election's leader, so this type needs both methods.
impl HasKeys for LeaderKey {
    fn add_prefix(&mut self, prefix: &[u8]) {
        add_prefix_to_key(prefix, &mut self.name);
        add_prefix_to_range(prefix, &mut self.key, &mut Bytes::new());
    }

    fn remove_prefix(&mut self, prefix: &[u8]) {
        remove_prefix_from_key(prefix, &mut self.name);
        remove_prefix_from_key(prefix, &mut self.key);
    }
}

impl HasKeys for CampaignRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        add_prefix_to_key(prefix, &mut self.name);
    }
}

impl HasKeys for CampaignResponse {
    fn remove_prefix(&mut self, prefix: &[u8]) {
        self.leader.iter_mut().for_each(|leader| leader.remove_prefix(prefix));
    }
}

impl HasKeys for ProclaimRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        self.leader.iter_mut().for_each(|leader| leader.add_prefix(prefix));
    }
}

impl HasKeys for ProclaimResponse {}

impl HasKeys for ResignRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        self.leader.iter_mut().for_each(|leader| leader.add_prefix(prefix));
    }
}

impl HasKeys for ResignResponse {}

impl HasKeys for LeaderRequest {
    fn add_prefix(&mut self, prefix: &[u8]) {
        add_prefix_to_key(prefix, &mut self.name);
    }
}

impl HasKeys for LeaderResponse {
    fn remove_prefix(&mut self, prefix: &[u8]) {
        remove_prefix_from_records(prefix, &mut self.kv);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_stay_within_the_namespace() {
        for (key, end, expected) in [
            ("k", "", ("n/k", "")),
            ("a", "c", ("n/a", "n/c")),
            ("a", "\0", ("n/a", "n0")),
            ("", "\0", ("n/", "n0")),
            ("", "", ("", "")),
        ] {
            let mut range = RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
            range.add_prefix(b"n/");
            assert_eq!((&range.key[..], &range.range_end[..]), (expected.0.as_bytes(), expected.1.as_bytes()));
        }
    }

    #[test]
    fn leader_keys_stay_within_the_namespace() {
        let leader =
            |name: &'static str, key: &'static str| LeaderKey { name: name.into(), key: key.into(), rev: 2, lease: 1 };
        let mut response = CampaignResponse { leader: Some(leader("n/e", "n/e/1")), ..Default::default() };
        response.remove_prefix(b"n/");
        assert_eq!(response.leader, Some(leader("e", "e/1")));
        let mut request = ResignRequest { leader: response.leader };
        request.add_prefix(b"n/");
        assert_eq!(request.leader, Some(leader("n/e", "n/e/1")));
    }

    #[test]
    fn the_prefix_is_removed_from_events() {
        let kv = |key: &'static str| KeyValue { key: key.into(), mod_revision: 3, ..Default::default() };
        let event = RawEvent::new(true, &kv("n/k").to_raw(), Some(&kv("n/k").to_raw()));
        let mut response = WatchResponse { events: vec![event], ..Default::default() };
        response.remove_prefix(b"n/");
        let event = Event::of(&response.events[0]).unwrap();
        assert!(event.is_delete());
        assert_eq!((event.kv, event.prev_kv), (Some(kv("k")), Some(kv("k"))));
    }
}
