//! The two kinds of requests that only read.

use std::borrow::Cow;

use actd_client::pb::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
    request_op::Request::RequestRange, response_op::Response::ResponseRange,
};
use actd_store::{
    mvcc::{
        self, View,
        range::{self, ReadLimits},
        txn,
    },
    request::durations::RequestKind,
    storage::{Fetch, Storage},
};
use prost::Message;

use crate::node::{Caller, key_request::KeyRequest, span_attributes};

/// A response, with the numbers for budgets and metrics.
pub(in crate::node) struct Found<R> {
    pub response: R,
    /// The revision of the view that was read.
    pub revision: i64,
    pub rows: usize,
    pub bytes: usize,
    /// The number of ranges and compares that were executed.
    pub lookups: u64,
}

pub(in crate::node) trait Query: Clone + Send + Sync + 'static {
    type Response: Send + 'static;
    const KIND: RequestKind;

    fn request(&self) -> KeyRequest<'_>;
    fn begin_span<'a>(&self, caller: &'a Caller) -> Cow<'a, Caller>;
    fn is_serializable(&self) -> bool;
    /// These two are upper bounds.
    fn count_visited_keys(&self, view: &View) -> u64;
    fn estimate_bytes(&self, view: &View, storage: &dyn Storage) -> usize;

    fn execute(
        &self,
        view: &View,
        storage: &dyn Storage,
        limits: ReadLimits,
        fetch: Fetch,
        header: ResponseHeader,
    ) -> Result<Found<Self::Response>, mvcc::Error>;
}

impl Query for RangeRequest {
    type Response = RangeResponse;
    const KIND: RequestKind = RequestKind::Range;

    fn request(&self) -> KeyRequest<'_> {
        KeyRequest::Range(self)
    }

    fn begin_span<'a>(&self, caller: &'a Caller) -> Cow<'a, Caller> {
        caller.with_span("range", || span_attributes::range(self))
    }

    fn is_serializable(&self) -> bool {
        self.serializable
    }

    fn count_visited_keys(&self, view: &View) -> u64 {
        range::count_visited_keys(view, self)
    }

    fn estimate_bytes(&self, view: &View, _: &dyn Storage) -> usize {
        range::estimate_bytes(view, self)
    }

    fn execute(
        &self,
        view: &View,
        storage: &dyn Storage,
        limits: ReadLimits,
        fetch: Fetch,
        header: ResponseHeader,
    ) -> Result<Found<RangeResponse>, mvcc::Error> {
        let response =
            RangeResponse { header: Some(header), ..range::range_with_limits(view, storage, limits, fetch, self)? };
        let bytes = response.kvs.iter().map(|row| row.0.len()).sum();
        Ok(Found { rows: response.kvs.len(), bytes, lookups: 1, revision: view.revision, response })
    }
}

/// Only for transactions without writes.
impl Query for TxnRequest {
    type Response = TxnResponse;
    const KIND: RequestKind = RequestKind::ReadonlyTxn;

    fn request(&self) -> KeyRequest<'_> {
        KeyRequest::Txn(self)
    }

    fn begin_span<'a>(&self, caller: &'a Caller) -> Cow<'a, Caller> {
        caller.with_span("txn", || span_attributes::txn(self))
    }

    /// Without any operation, the compares must use current data (KV-68).
    fn is_serializable(&self) -> bool {
        let mut operations = self.success.iter().chain(&self.failure).peekable();
        let is_serializable = |op: &RequestOp| matches!(&op.request, Some(RequestRange(range)) if range.serializable);
        operations.peek().is_some() && operations.all(is_serializable)
    }

    fn count_visited_keys(&self, view: &View) -> u64 {
        txn::count_visited_keys(view, self, u32::MAX.into())
    }

    fn estimate_bytes(&self, view: &View, storage: &dyn Storage) -> usize {
        txn::estimate_bytes(view, storage, self)
    }

    fn execute(
        &self,
        view: &View,
        storage: &dyn Storage,
        limits: ReadLimits,
        fetch: Fetch,
        header: ResponseHeader,
    ) -> Result<Found<TxnResponse>, mvcc::Error> {
        let (mut response, lookups) = txn::txn_read_only(view, storage, limits, fetch, self)?;
        response.header = Some(header);
        let rows = |op: &ResponseOp| match &op.response {
            Some(ResponseRange(range)) => range.kvs.len(),
            _ => 0,
        };
        let rows = response.responses.iter().map(rows).sum();
        Ok(Found { rows, bytes: response.encoded_len(), lookups, revision: view.revision, response })
    }
}
