//! Helper functions for requests and responses that locks, elections, queues and similar types share.

use tonic::Status;

use super::{Client, Error, Event, Session};
use crate::pb::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchCreateRequest,
        WatchResponse,
        range_request::{SortOrder, SortTarget},
        response_op::Response,
    },
    record::{self, KeyValue, RawKeyValue},
};

/// Returns the key `<prefix><lease ID>` of a session. The format is the same as in etcd's Go client.
pub(crate) fn session_key(session: &Session, prefix: &[u8]) -> Vec<u8> {
    [prefix, format!("{:x}", session.lease()).as_bytes()].concat()
}

/// Requests the oldest key that begins with `prefix` (ascending order), or the newest (descending order).
pub(crate) fn first_by_creation(prefix: &[u8], order: SortOrder) -> RangeRequest {
    RangeRequest {
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        limit: 1,
        ..RangeRequest::prefix(prefix)
    }
}

/// Returns the first key that an operation of a transaction has read. `index` is the position of this operation, which
/// must be a range request.
pub(crate) fn first_key_of_op(response: &TxnResponse, index: usize) -> Result<Option<KeyValue>, Error> {
    match response.responses.get(index).and_then(|op| op.response.as_ref()) {
        Some(Response::ResponseRange(range)) => first_key(range),
        _ => Ok(None),
    }
}

/// Returns the first key in a response.
pub(crate) fn first_key(response: &RangeResponse) -> Result<Option<KeyValue>, Error> {
    response.kvs.first().map(decoded).transpose()
}

pub(crate) fn decoded(kv: &RawKeyValue) -> Result<KeyValue, Error> {
    kv.decode_record().map_err(|e| Status::internal(format!("invalid response: {e}")).into())
}

pub(crate) fn events_of(response: &WatchResponse) -> Result<Vec<Event>, Error> {
    let events =
        response.events.iter().map(|event| record::Event::of(event).map(Event::from)).collect::<Result<_, _>>();
    events.map_err(|e| Status::internal(format!("invalid event: {e}")).into())
}

/// Starts a watch, and waits for its first event. Also returns if the start revision was compacted, because the caller
/// must then read the keys again.
pub(crate) async fn wait_for_event(client: &Client, create_request: WatchCreateRequest) -> Result<(), Error> {
    let mut watch = client.watch_responses(create_request);
    loop {
        let response = watch.next().await?;
        if response.canceled || !response.events.is_empty() {
            return Ok(());
        }
    }
}

/// Deletes a key, unless it was deleted and created again since `record` was read.
///
/// If this call fails or is canceled, its request can still be applied later. It then spares a key that was put
/// meanwhile.
pub(crate) async fn delete_record(client: &Client, record: &KeyValue) -> Result<(), Error> {
    let KeyValue { ref key, create_revision, mut mod_revision, .. } = *record;
    loop {
        let txn = TxnRequest::when([Compare::changed_at(key, mod_revision)]);
        let response = client.txn(txn.then(DeleteRangeRequest::from(key)).or_else(RangeRequest::from(key))).await?;
        match first_key_of_op(&response, 0)? {
            Some(current) if current.create_revision == create_revision => mod_revision = current.mod_revision,
            _ => return Ok(()),
        }
    }
}

/// Like [`delete_record`], for the record that `key` has now.
pub(crate) async fn delete_current_record(client: &Client, key: &[u8]) -> Result<(), Error> {
    match client.get(key).await? {
        Some(record) => delete_record(client, &record).await,
        None => Ok(()),
    }
}
