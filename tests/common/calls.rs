//! Short functions to create requests and read responses, and a watch stream with timeouts.

use std::time::Duration;

use actd_client::pb::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
        RequestOp, ResponseOp, TxnRequest, TxnResponse, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
        WatchRequest, WatchResponse,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
        response_op::Response,
        watch_request::RequestUnion,
    },
    record::{KeyValue, RawKeyValue},
};
use bytes::Bytes;
use tokio::sync::mpsc::UnboundedSender;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};

use super::{Client, EventRecord};

/// Timeout for everything that a test waits for.
pub const TIMEOUT: Duration = Duration::from_secs(30);

pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

pub fn get(key: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { key: key.into(), ..Default::default() }
}

pub fn get_range(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

/// A request that reads all keys.
pub fn get_all() -> RangeRequest {
    get_range("\0", "\0")
}

pub fn delete(key: impl Into<Bytes>) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), ..Default::default() }
}

pub fn delete_range(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

/// A transaction without comparisons.
pub fn unconditional_txn(success: impl Into<Vec<RequestOp>>) -> TxnRequest {
    TxnRequest { success: success.into(), ..Default::default() }
}

pub fn conditional_txn(
    compare: impl Into<Vec<Compare>>,
    success: impl Into<Vec<RequestOp>>,
    failure: impl Into<Vec<RequestOp>>,
) -> TxnRequest {
    TxnRequest { compare: compare.into(), success: success.into(), failure: failure.into() }
}

/// Creates a comparison of a field of `key` with `operand`. The type of `operand` determines the field. As in etcd's
/// API, `result` is the operator, for example `Greater`.
pub fn compare(key: impl Into<Bytes>, result: CompareResult, operand: TargetUnion) -> Compare {
    let target = match operand {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    let (result, target) = (result as i32, target as i32);
    Compare { result, target, key: key.into(), range_end: Bytes::new(), target_union: Some(operand) }
}

/// Converts a request to an operation in a transaction.
pub trait Op {
    fn op(self) -> RequestOp;
}

macro_rules! op {
    ($($request:ident $variant:ident,)*) => {
        $(impl Op for $request {
            fn op(self) -> RequestOp {
                RequestOp { request: Some(Request::$variant(self)) }
            }
        })*
    };
}

op! {
    RangeRequest RequestRange,
    PutRequest RequestPut,
    DeleteRangeRequest RequestDeleteRange,
    TxnRequest RequestTxn,
}

macro_rules! response_getters {
    ($($name:ident $variant:ident $response:ident,)*) => {
        $(pub fn $name(op: &ResponseOp) -> &$response {
            match &op.response {
                Some(Response::$variant(response)) => response,
                other => panic!("unexpected response type: {other:?}"),
            }
        })*
    };
}

response_getters! {
    range_of ResponseRange RangeResponse,
    put_of ResponsePut PutResponse,
    delete_of ResponseDeleteRange DeleteRangeResponse,
    txn_of ResponseTxn TxnResponse,
}

pub fn records(raw: &[RawKeyValue]) -> Vec<KeyValue> {
    raw.iter().map(|kv| kv.decode_record().expect("the record is valid")).collect()
}

/// The keys in a response, as text.
pub fn keys(response: &RangeResponse) -> Vec<String> {
    records(&response.kvs).iter().map(|kv| text(&kv.key)).collect()
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the code and text of an expected error. Panics if the request has succeeded.
#[track_caller]
pub fn refusal<T: std::fmt::Debug>(outcome: Result<T, impl Into<Status>>) -> (Code, String) {
    let status: Status = outcome.map_err(Into::into).expect_err("the request must be refused");
    (status.code(), status.message().to_owned())
}

/// The expected code and text `etcdserver: <text>`, for comparison with [`refusal`].
pub fn etcd_error(code: Code, text: &str) -> (Code, String) {
    (code, format!("etcdserver: {text}"))
}

/// Methods that send one request and return the response message without its metadata.
impl Client {
    pub async fn put(&mut self, request: PutRequest) -> Result<PutResponse, Status> {
        self.kv.put(request).await.map(tonic::Response::into_inner)
    }

    pub async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.kv.range(request).await.map(tonic::Response::into_inner)
    }

    pub async fn delete(&mut self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
        self.kv.delete_range(request).await.map(tonic::Response::into_inner)
    }

    pub async fn txn(&mut self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.kv.txn(request).await.map(tonic::Response::into_inner)
    }

    /// Compacts the history up to `revision`. Returns the current revision of the store.
    pub async fn compact(&mut self, revision: i64, physical: bool) -> Result<i64, Status> {
        let request = actd_client::pb::etcdserverpb::CompactionRequest { revision, physical };
        self.kv
            .compact(request)
            .await
            .map(|response| response.into_inner().header.expect("the response has a header").revision)
    }

    /// Puts a value and returns the new revision.
    pub async fn set(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> i64 {
        self.put(put(key, value)).await.expect("the put succeeds").header.expect("the response has a header").revision
    }

    /// The current record of a key.
    pub async fn record(&mut self, key: impl Into<Bytes>) -> Option<KeyValue> {
        records(&self.range(get(key)).await.expect("the read succeeds").kvs).pop()
    }

    /// The current revision of the store.
    pub async fn revision(&mut self) -> i64 {
        self.range(get("no such key"))
            .await
            .expect("the read succeeds")
            .header
            .expect("the response has a header")
            .revision
    }

    /// Grants a lease of `ttl` seconds. Returns its ID, which the server chooses.
    pub async fn grant(&mut self, ttl: i64) -> i64 {
        let request = actd_client::pb::etcdserverpb::LeaseGrantRequest { ttl, id: 0 };
        self.lease.lease_grant(request).await.expect("the lease is granted").into_inner().id
    }
}

type OpeningStream = tokio::task::JoinHandle<Result<tonic::Response<Streaming<WatchResponse>>, Status>>;

/// A watch stream. A task opens it in the background, because some servers respond only after the first request
/// message, which is sent later.
pub struct WatchStream {
    requests: UnboundedSender<WatchRequest>,
    opening: Option<OpeningStream>,
    responses: Option<Streaming<WatchResponse>>,
}

impl WatchStream {
    pub fn open(client: &Client) -> Self {
        let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel();
        let mut watch = client.watch.clone();
        let call = async move { watch.watch(UnboundedReceiverStream::new(outgoing)).await };
        Self { requests, opening: Some(tokio::spawn(call)), responses: None }
    }

    /// Opens a stream and creates one watcher.
    pub async fn with_watcher(client: &Client, create: WatchCreateRequest) -> Self {
        let mut watching = Self::open(client);
        watching.create(create);
        let created = watching.next().await;
        assert!(created.created && !created.canceled, "{created:?}");
        watching
    }

    fn send(&self, union: RequestUnion) {
        self.requests.send(WatchRequest { request_union: Some(union) }).expect("the stream is open");
    }

    pub fn create(&self, request: WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(request));
    }

    pub fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    pub fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    /// Returns the next response, `None` at the end of the stream, or the error of the stream.
    pub async fn message(&mut self) -> Result<Option<WatchResponse>, Status> {
        if let Some(opening) = &mut self.opening {
            let opened = opening.await.expect("the call does not panic");
            self.opening = None;
            self.responses = Some(opened?.into_inner());
        }
        self.responses.as_mut().expect("the stream is open").message().await
    }

    pub async fn next(&mut self) -> WatchResponse {
        let next = tokio::time::timeout(TIMEOUT, self.message()).await.expect("timed out waiting for a response");
        next.expect("the stream has failed").expect("the stream has ended")
    }

    /// Requests a progress response for the whole stream. Repeats the request until the response arrives, because
    /// servers ignore the request while a watcher is catching up.
    pub async fn progress(&mut self) -> WatchResponse {
        // Reference: semantics.md W-43
        for _ in 0..300 {
            self.request_progress();
            let next = tokio::time::timeout(Duration::from_millis(100), self.message()).await;
            if let Ok(next) = next {
                return next.expect("the stream has failed").expect("the stream has ended");
            }
        }
        panic!("no progress response within {TIMEOUT:?}");
    }

    /// Waits for `count` events, which may arrive in several responses.
    pub async fn events(&mut self, count: usize) -> Vec<EventRecord> {
        let mut events = Vec::new();
        while events.len() < count {
            events.extend(self.next().await.events.iter().map(EventRecord::decode_raw));
        }
        assert_eq!(events.len(), count, "{events:?}");
        events
    }
}

/// Runs the future on a new runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create the runtime").block_on(future)
}
