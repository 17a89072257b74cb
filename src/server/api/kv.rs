//! The KV service. The module [`long_response`] sends long responses.

use std::{sync::Arc, time::Instant};

use actd_client::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse,
    TxnRequest, TxnResponse, request_op, response_op,
};
use actd_control::accounts::prefixes::Count;
use actd_kit::actor::LARGE_BYTES;
use actd_store::{
    apply::View,
    auth::Access,
    mvcc::{
        self,
        cost::Cost,
        range::{self, ReadLimits},
        txn,
    },
    request::{self, durations::RequestKind},
    storage::Fetch,
};
use prost::Message;
use tonic::{Request, Response, Status};

use super::{
    Handler, body,
    long_response::{self, SHORT_READ},
    prefixes::LongRead,
    status::to_status,
};
use crate::node::{
    Caller, Replica,
    load::{self, KeyUse},
    read::{ReadResult, ShortRead, with_memory},
    span_attributes, validate,
};

/// A range with at least this number of rows counts as a list.
const LIST_ROWS_MIN: usize = 100;
/// A sorted range with such a limit, as of a lock or a queue, probably has a small response. It first tries without an estimate, and
/// so does not wait for the memory of long responses.
const FEW_ROWS_MAX: i64 = 16;

impl Handler {
    pub(super) async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let caller = self.caller(&request);
        let request = request.into_inner();
        let mut _memory = None;
        if request.prev_kv {
            let cost = Cost::of_put(&self.node.replica.view().load().kv, &request);
            _memory = self.reserve_response(&caller, &request, cost, |access| access.check_put(&request)).await?;
        }
        Ok(Response::new(self.node.keys.put(&caller, request).await?))
    }

    pub(super) async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let caller = self.caller(&request);
        let request = request.into_inner();
        let cost = Cost::of_delete(&self.node.replica.view().load().kv, &request);
        let memory = self.reserve_response(&caller, &request, cost, |access| access.check_delete(&request)).await?;
        let response = self.node.keys.delete_range(&caller, request).await?;
        self.send_response(&caller, response, memory).await
    }

    pub(super) async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        range(self, &self.range_caller(&request), request.into_inner()).await
    }

    pub(super) async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<long_response::PlaceholderStream<RangeStreamResponse>>, Status> {
        let is_compressed = body::is_compressed(&request);
        range_stream(&self.node.replica, &self.range_caller(&request), request.into_inner(), is_compressed).await
    }

    pub(super) async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let caller = self.caller(&request);
        let request = request.into_inner();
        self.node.keys.check_txn(&caller, &request).await?;
        if txn::is_read_only(&request) {
            return read_only_txn(self, &caller, request).await;
        }
        let replica = &self.node.replica;
        let mut cost = Cost::of_txn(&replica.view().load().kv, &request);
        // If only the other branch has a long response, reserve memory for the branch that will probably run. This needs the
        // caller's permission: otherwise the response time would reveal the result of the compares.
        if replica.is_long_response(cost.response_bytes as usize)
            && Box::pin(replica.check_permission(&caller, |access| access.check_txn(&request))).await.is_ok()
            && let Some(branch) = replica.predict_short_branch(&request, &cost)
        {
            cost = branch.cost;
        }
        let memory = self.reserve_response(&caller, &request, cost, |access| access.check_txn(&request)).await?;
        let response = self.node.keys.write_txn(&caller, request).await?;
        self.send_response(&caller, response, memory).await
    }

    fn range_caller(&self, request: &Request<RangeRequest>) -> Caller {
        let mut caller = self.caller(request);
        caller.prefix = self.node.replica.accounts().prefixes.queue_id(&request.get_ref().key);
        caller
    }
}

async fn range(handler: &Handler, caller: &Caller, request: RangeRequest) -> Result<Response<RangeResponse>, Status> {
    let replica = &handler.node.replica;
    let client = &handler.client;
    validate::range(&request)?;
    let caller = &caller.with_span("range", || span_attributes::range(&request));
    replica.metrics().store.ranges.increment(1);
    if let Some(limited) = replica.take_range_budgets(caller, &request) {
        limited.await?;
    }
    let began = Instant::now();
    let may_read = |access: Access| access.check_read(&request.key, &request.range_end);
    let view = replica.checked_view(caller, request.serializable, may_read).await?;
    // A read round can end the wait of many reads at once. Their responses may not all fit into memory.
    client.wait_for_memory().await;
    let read_began = Instant::now();
    let checked_auth_revision = view.auth.revision_if_enabled();
    let read: ShortRead<RangeRequest, _> = |view, storage, fetch, request| {
        // A single row is a short read, even if the row is large.
        let limits = if request.range_end.is_empty() { ReadLimits::NONE } else { SHORT_READ };
        range::range_with_limits(view, storage, limits, fetch, request)
    };
    let read = || replica.short_read(caller, &view, &request, read);
    let mut short_read = read().await.map_err(to_status)?;
    let is_list = match &short_read {
        Ok((_, response)) => response.kvs.len() >= LIST_ROWS_MIN,
        Err(e) => matches!(e, mvcc::Error::TooLong),
    };
    if is_list {
        caller.note_list(&request.key, &request.range_end);
    }
    // Each call copies the future of this function several times. Boxing the long reads keeps that future small.
    if is_large(&short_read, load::row_bytes) {
        Box::pin(replica.admit_large_response(caller, &request.key)).await?;
        short_read = Box::pin(with_memory(caller, short_read, read(), load::row_bytes)).await.map_err(to_status)?;
    }
    let result = match short_read {
        Err(mvcc::Error::TooLong) => Box::pin(send_long_range(replica, caller, view, request)).await,
        result => result.map_err(to_status).and_then(|(view, response)| {
            view.auth.check_unchanged(checked_auth_revision).map_err(request::Error::from).map_err(to_status)?;
            caller.count_rows(response.kvs.len());
            replica.count_read(caller, KeyUse::range(&request), load::row_bytes(&response));
            if !request.serializable && request.range_end.is_empty() {
                handler.node.watches.on_get(&request.key, view.kv.revision);
            }
            let header = Some(replica.header_of(&view));
            Ok(Response::new(RangeResponse { header, ..response }))
        }),
    };
    let ended = Instant::now();
    replica.metrics().range_times_by_success[usize::from(result.is_ok())].record(ended - read_began);
    replica.metrics().record_request(RequestKind::Range, result.is_ok(), ended - began);
    result
}

async fn send_long_range(
    replica: &Arc<Replica>,
    caller: &Caller,
    view: Arc<View>,
    request: RangeRequest,
) -> Result<Response<RangeResponse>, Status> {
    let read = LongRead::start(replica, caller, KeyUse::range(&request));
    let response = match range::RangeCursor::supports(&request) {
        true => long_response::send_in_chunks(replica, caller, view, request).await?,
        false => send_whole_range(replica, caller, view, request, |response| response).await?,
    };
    Ok(read.attach_to(response))
}

async fn range_stream(
    replica: &Arc<Replica>,
    caller: &Caller,
    request: RangeRequest,
    is_compressed: bool,
) -> Result<Response<long_response::PlaceholderStream<RangeStreamResponse>>, Status> {
    validate::range(&request)?;
    validate::range_stream(&request)?;
    let caller = &caller.with_span("range_streaming", || span_attributes::range_stream(&request));
    if let Some(limited) = replica.take_range_budgets(caller, &request) {
        limited.await?;
    }
    let may_read = |access: Access| access.check_read(&request.key, &request.range_end);
    let view = replica.checked_view(caller, request.serializable, may_read).await?;
    caller.note_list(&request.key, &request.range_end);
    if replica.has_rate_limits(caller) {
        replica.admit_reads(caller, std::slice::from_ref(&request), may_read).await?;
    }
    let read = LongRead::start(replica, caller, KeyUse::range(&request));
    if !range::RangeCursor::supports(&request) {
        // Sorting by anything but the key needs the whole range in memory (KV-38).
        let to_message = |response| RangeStreamResponse { range_response: Some(response) };
        let response = send_whole_range(replica, caller, view, request, to_message).await?;
        return Ok(read.attach_to(response.map(|_| tokio_stream::empty())));
    }
    let response = long_response::send_range_stream(replica, caller, &view, &request, is_compressed);
    Ok(read.attach_to(response.map_err(to_status)?))
}

/// Reads a whole range at once, and sends it as one message. `to_message` creates this message from the range.
async fn send_whole_range<T: Message + Default + 'static>(
    replica: &Arc<Replica>,
    caller: &Caller,
    view: Arc<View>,
    request: RangeRequest,
    to_message: fn(RangeResponse) -> T,
) -> Result<Response<T>, Status> {
    let rows = range::count_visited_keys(&view.kv, &request) as usize;
    replica.accounts().prefixes.count(caller.runtime_number(), &request.key, [(Count::ScannedRows, rows)]);
    if (1..=FEW_ROWS_MAX).contains(&request.limit) {
        let checked_auth_revision = view.auth.revision_if_enabled();
        let (reader, view, request) = (replica.clone(), view.clone(), request.clone());
        let limits = ReadLimits { keys: usize::MAX, bytes: LARGE_BYTES };
        let read = move || {
            reader.read(view, |view| {
                range::range_with_limits(&view.kv, &**reader.storage(), limits, Fetch::Disk, &request)
            })
        };
        let found = long_response::search(replica, caller, rows, read).await?;
        if !matches!(found, Err(mvcc::Error::TooLong)) {
            let (view, response) = found.map_err(to_status)?;
            view.auth.check_unchanged(checked_auth_revision).map_err(request::Error::from).map_err(to_status)?;
            caller.count_rows(rows);
            let message = to_message(RangeResponse { header: Some(replica.header_of(&view)), ..response });
            let encoded = body::Encoded::of(&message)?.counted_for(caller.memory());
            return Ok(body::response(T::default(), tokio_stream::once(Ok(encoded))));
        }
    }
    let request_clone = request.clone();
    let replica_clone = replica.clone();
    let estimate = move |view: &View| range::estimate_bytes(&view.kv, &request_clone);
    let read = move |view: &View| {
        let mut response = range::range(&view.kv, &**replica_clone.storage(), &request)?;
        response.header = Some(replica_clone.header_of(view));
        Ok((to_message(response), ()))
    };
    long_response::send_whole(replica, caller, view, rows, estimate, read).await.map(|(response, ())| response)
}

async fn read_only_txn(
    handler: &Handler,
    caller: &Caller,
    request: TxnRequest,
) -> Result<Response<TxnResponse>, Status> {
    let replica = &handler.node.replica;
    let client = &handler.client;
    let caller = &caller.with_span("txn", || span_attributes::txn(&request));
    if let Some(limited) = replica.take_txn_budgets(caller, &request) {
        limited.await?;
    }
    let began = Instant::now();
    let serializable = has_only_serializable_ranges(&request);
    let view = replica.checked_view(caller, serializable, |access| access.check_txn(&request)).await?;
    client.wait_for_memory().await;
    let checked_auth_revision = view.auth.revision_if_enabled();
    let complete = |replica: &Replica, view: &View, (mut response, lookups): (TxnResponse, u64)| {
        let revision = response.header.as_ref().map_or(view.kv.revision, |h| h.revision);
        response.header = Some(replica.header(revision, replica.raft_status().read().term));
        (response, lookups)
    };
    let read: ShortRead<_, _> =
        |view, storage, fetch, request| txn::txn_read_only_with_limits(view, storage, SHORT_READ, fetch, request);
    let read = || replica.short_read(caller, &view, &request, read);
    let mut short_read = read().await.map_err(to_status)?;
    let bytes = |(response, _): &(TxnResponse, u64)| response.encoded_len();
    if is_large(&short_read, bytes) {
        let mut first_key = None;
        KeyUse::of_txn(&request, load::Branches::Expected, &mut |range| _ = first_key.get_or_insert(range.key));
        Box::pin(replica.admit_large_response(caller, first_key.unwrap_or_default())).await?;
        short_read = Box::pin(with_memory(caller, short_read, read(), bytes)).await.map_err(to_status)?;
    }
    let result = match short_read {
        Err(mvcc::Error::TooLong) => {
            let request_to_estimate = request.clone();
            let request_to_read = request.clone();
            let replica_clone = replica.clone();
            let estimate = move |view: &View| txn::estimate_bytes(&view.kv, &request_to_estimate);
            let read = move |view: &View| {
                let response = txn::txn_read_only(&view.kv, &**replica_clone.storage(), &request_to_read)?;
                Ok(complete(&replica_clone, view, response))
            };
            let rows = txn::count_visited_keys(&view.kv, &request, u32::MAX.into()) as usize;
            let sent = Box::pin(long_response::send_whole(replica, caller, view, rows, estimate, read)).await;
            sent.map(|(response, lookups)| match count_later_ranges(replica, caller, &request) {
                Some(first) => (LongRead::start(replica, caller, first).attach_to(response), lookups),
                None => (response, lookups),
            })
        }
        result => result.map_err(to_status).and_then(|(view, response)| {
            view.auth.check_unchanged(checked_auth_revision).map_err(request::Error::from).map_err(to_status)?;
            let (response, lookups) = complete(replica, &view, response);
            let rows = response.responses.iter().map(|op| match &op.response {
                Some(response_op::Response::ResponseRange(range)) => range.kvs.len(),
                _ => 0,
            });
            caller.count_rows(rows.sum());
            if let Some(first) = count_later_ranges(replica, caller, &request) {
                replica.count_read(caller, first, response.encoded_len());
            }
            Ok((Response::new(response), lookups))
        }),
    };
    replica.metrics().record_request(RequestKind::ReadonlyTxn, result.is_ok(), began.elapsed());
    let (response, lookups) = result?;
    // Like etcd, count each compare as a range, and count a transaction only if it has executed more than one compare
    // or range.
    replica.metrics().store.ranges.increment(lookups);
    replica.metrics().store.txns.increment(u64::from(lookups > 1));
    Ok(response)
}

/// Returns whether a short read has shown that its response is large, or may be.
fn is_large<T>(read: &ReadResult<T>, bytes: impl Fn(&T) -> usize) -> bool {
    match read {
        Ok((_, response)) => bytes(response) >= LARGE_BYTES,
        Err(e) => matches!(e, mvcc::Error::TooLong),
    }
}

/// Counts all ranges of a read-only transaction but the first. Returns the first, which is charged for the whole
/// response.
fn count_later_ranges<'a>(replica: &Replica, caller: &Caller, txn: &'a TxnRequest) -> Option<KeyUse<'a>> {
    let mut first = None;
    KeyUse::of_txn(txn, load::Branches::Expected, &mut |range| match first {
        None => first = Some(range),
        Some(_) => replica.count_use(caller, range),
    });
    first
}

/// Returns whether all operations of a transaction are serializable ranges. If there are no operations, returns false,
/// so that the compares use current data (KV-68).
fn has_only_serializable_ranges(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure).peekable();
    operations.peek().is_some()
        && operations.all(|operation| match &operation.request {
            Some(request_op::Request::RequestRange(range)) => range.serializable,
            _ => false,
        })
}
