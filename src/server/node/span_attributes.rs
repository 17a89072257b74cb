//! Attributes of the tracing spans for requests. Their names and values are the same as in etcd.

use actd_client::pb::etcdserverpb::{CompactionRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use actd_store::{mvcc::txn, request::Request};
use opentelemetry::KeyValue;

use crate::telemetry::spans::text_attribute;

/// Returns the name and the attributes of the span for a request in the log. Returns `None` if it has no span.
pub(crate) fn logged(request: &Request) -> Option<(&'static str, Vec<KeyValue>)> {
    match request {
        Request::Put(put) => Some(("put", vec![text_attribute("key", &put.key)])),
        Request::Txn(request) => Some(("txn", txn(request))),
        Request::DeleteRange(delete) => {
            let range = [("range_begin", &delete.key), ("range_end", &delete.range_end)];
            Some(("delete_range", range.map(|(name, key)| text_attribute(name, key)).into()))
        }
        Request::Compaction(CompactionRequest { revision, physical }) => {
            Some(("compact", vec![KeyValue::new("is_physical", *physical), KeyValue::new("rev", *revision)]))
        }
        Request::LeaseGrant(grant) => {
            Some(("lease_grant", vec![KeyValue::new("id", grant.id), KeyValue::new("ttl", grant.ttl)]))
        }
        Request::LeaseRevoke(revoke) => Some(("lease_revoke", vec![KeyValue::new("id", revoke.id)])),
        _ => None,
    }
}

/// Returns the attributes of the span for a range request.
pub(crate) fn range(request: &RangeRequest) -> Vec<KeyValue> {
    let mut attributes = range_stream(request);
    attributes.push(KeyValue::new("keys_only", request.keys_only));
    attributes
}

/// Returns the attributes of the span for a range request whose response is a stream.
pub(crate) fn range_stream(request: &RangeRequest) -> Vec<KeyValue> {
    vec![
        text_attribute("range_begin", &request.key),
        text_attribute("range_end", &request.range_end),
        KeyValue::new("rev", request.revision),
        KeyValue::new("limit", request.limit),
        KeyValue::new("count_only", request.count_only),
    ]
}

/// Returns the attributes of the span for a transaction.
pub(crate) fn txn(request: &TxnRequest) -> Vec<KeyValue> {
    let compare_key = request.compare.iter().map(|compare| &compare.key[..]).find(|key| !key.is_empty());
    let success_key = request.success.iter().map(key).find(|key| !key.is_empty());
    let lease = request.success.iter().find_map(|operation| match &operation.request {
        Some(request_op::Request::RequestPut(put)) => Some(put.lease),
        _ => None,
    });
    vec![
        text_attribute("compare_first_key", compare_key.unwrap_or_default()),
        text_attribute("success_first_key", success_key.unwrap_or_default()),
        KeyValue::new("success_first_type", request.success.iter().find_map(kind).unwrap_or_default()),
        KeyValue::new("success_first_lease", lease.unwrap_or(-1)),
        KeyValue::new("compare_len", request.compare.len() as i64),
        KeyValue::new("success_len", request.success.len() as i64),
        KeyValue::new("failure_len", request.failure.len() as i64),
        KeyValue::new("read_only", txn::is_read_only(request)),
    ]
}

fn key(operation: &RequestOp) -> &[u8] {
    use request_op::Request;
    match &operation.request {
        Some(Request::RequestPut(put)) => &put.key,
        Some(Request::RequestRange(range)) => &range.key,
        Some(Request::RequestDeleteRange(delete)) => &delete.key,
        Some(Request::RequestTxn(_)) | None => &[],
    }
}

fn kind(operation: &RequestOp) -> Option<&'static str> {
    use request_op::Request;
    Some(match operation.request.as_ref()? {
        Request::RequestPut(_) => "put",
        Request::RequestRange(_) => "range",
        Request::RequestDeleteRange(_) => "delete_range",
        Request::RequestTxn(_) => "txn",
    })
}
