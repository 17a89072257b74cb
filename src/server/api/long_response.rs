//! Sends long responses. Their rows are read on the runtime's blocking threads, called reader threads here, because the
//! read would block the connection's thread. A slow client does not block others, and the memory for its response is
//! limited. A short response takes the same way if reading its rows turns out to be slow.
//!
//! A response is sent in one of two ways:
//! * **In chunks**: ranges in key order without filters. The next rows are read when the client has received the
//!   previous ones. A chunk has up to 1 MiB if the gate `answer_chunks` (64 MiB for all chunks) has room. Otherwise it
//!   has up to 32 KiB and needs no permit, so no request waits for memory.
//! * **Whole**: all other responses, such as sorted ranges and transactions. All rows are read at once. Before that,
//!   the request waits for memory at the gate `answers_whole`, at most for the request timeout. This gate has 64 MiB
//!   for all whole responses, and admits a larger response only while there is no other. If the client reads too slowly
//!   while other requests wait for memory, the response is canceled.
//!
//! The HTTP/2 library requests the next chunk before it has sent all of the previous one. So up to two chunks of a
//! response are in memory. The permit of a chunk is released when the chunk has been sent.
//!
//! Only a few chunks or whole responses are read at a time. The gate `lists` admits them, so that many lists leave time for
//! short requests. Owners take turns there, by the rows that they visit and the bytes that they hold. The permit of a chunk
//! is released when the chunk has been sent, or after [`SEND_TIME_MAX`], because a slow client needs little time of the server.

use std::{
    cell::OnceCell,
    convert::Infallible,
    io::Write,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader},
    record::RawKeyValue,
};
use actd_kit::actor::{Gate, Permit};
use actd_store::{
    apply::View,
    mvcc::{
        self, KeyRange,
        range::{RangeCursor, ReadLimits},
    },
    request,
};
use bytes::{BufMut, Bytes, BytesMut};
use flate2::{Compression, write::GzEncoder};
use futures_util::stream;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::{Response, Status, body::Body};

use super::status::to_status;
use crate::node::{Caller, Replica};

/// Limits for a read on the connection's thread. A read within these limits does not delay other requests noticeably.
pub(crate) const SHORT_READ: ReadLimits = ReadLimits { keys: 1_000, bytes: 256 << 10 };
/// Time limit for such a read. With a large store, each row can wait for the disk, and 500 rows then take 50 ms or more.
const SHORT_READ_TIME_MAX: Duration = Duration::from_millis(2);
/// Maximum size of a chunk of a response, if the gate `answer_chunks` has a permit for it. Otherwise the maximum is
/// `SMALL_CHUNK_BYTES`. A row that is larger than the limit is a chunk of its own.
const CHUNK_BYTES: usize = 1 << 20;
const SMALL_CHUNK_BYTES: usize = 32 << 10;
/// At the gate `lists`, a visited row counts as this number of bytes.
const ROW_COST: usize = 128;
/// Maximum time for which a chunk counts towards the gate `lists` after it was read.
const SEND_TIME_MAX: Duration = Duration::from_millis(20);
/// A whole response is passed to the HTTP/2 library in slices of this size.
const SLICE_BYTES: usize = 64 << 10;
/// Limits for slow clients of whole responses. They apply only while other requests wait for memory. A response is
/// canceled if its client reads nothing for `STALL_TIMEOUT`, or if it reads fewer than `BYTES_PER_SECOND_MIN` bytes per
/// second on average. The average does not include the first `STALL_TIMEOUT`.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
const BYTES_PER_SECOND_MIN: usize = 1 << 20;
/// Size limit for sent messages. It is the same as in etcd's gRPC library.
const MESSAGE_BYTES_MAX: u64 = i32::MAX as u64;
/// A gRPC message begins with one byte that tells whether it is compressed, and its length in 4 bytes.
pub(super) const MESSAGE_HEAD_BYTES: usize = 5;
/// Maximum number of keys in the first part of a `RangeStream` response (KV-34).
const FIRST_PART_KEYS_MAX: usize = 10;

/// A function that creates the body of a response, in place of the body from tonic. A handler stores it in the
/// extensions of its response. Extensions must implement `Clone`, so the function is in an `Arc`.
#[derive(Clone)]
struct BodyReplacement(Arc<Mutex<Option<MakeBody>>>);

type MakeBody = Box<dyn FnOnce() -> Body + Send>;

/// Creates a response whose body consists of `chunks`. `message` is not sent: tonic only needs a value of its type.
fn response_with_body<T>(
    message: T,
    chunks: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Response<T> {
    let frames = stream::unfold(Some(Box::pin(chunks)), |chunks| async {
        let mut chunks = chunks?;
        Some(match chunks.next().await {
            Some(Ok(chunk)) => (Frame::data(chunk), Some(chunks)),
            Some(Err(status)) => (trailers(&status), None),
            None => (trailers(&Status::ok("")), None),
        })
    });
    let body = || Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>)));
    let mut response = Response::new(message);
    response.extensions_mut().insert(BodyReplacement(Arc::new(Mutex::new(Some(Box::new(body))))));
    response
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    let _ = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}

/// If the handler has stored a [`BodyReplacement`] in its response, replaces the body of the response with it.
pub(crate) fn replace_body(response: http::Response<Body>) -> http::Response<Body> {
    let Some(BodyReplacement(make_body)) = response.extensions().get::<BodyReplacement>().cloned() else {
        return response;
    };
    let make_body = make_body.lock().unwrap_or_else(PoisonError::into_inner).take();
    match make_body {
        Some(make_body) => response.map(|_| make_body()),
        None => response,
    }
}

/// Returns a function that tells whether a read must move to a reader thread. The time counts from its first call.
pub(super) fn short_read_timer() -> impl Fn() -> bool {
    let began = OnceCell::new();
    move || {
        let now = Instant::now();
        now - *began.get_or_init(|| now) > SHORT_READ_TIME_MAX
    }
}

/// Runs `read` on a thread for long reads, so that it does not block the connection's thread.
pub(super) async fn run_on_reader_thread<T: Send + 'static>(
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(read).await.map_err(|e| Status::internal(e.to_string()))
}

/// Returns a buffer with the head of a gRPC message of `length` bytes, and with room for `capacity` more bytes.
fn message_head(length: u64, capacity: usize) -> Result<BytesMut, Status> {
    if length > MESSAGE_BYTES_MAX {
        let text = format!("grpc: trying to send message larger than max ({length} vs. {MESSAGE_BYTES_MAX})");
        return Err(Status::resource_exhausted(text));
    }
    let mut message = BytesMut::with_capacity(MESSAGE_HEAD_BYTES + capacity);
    message.put_u8(0);
    message.put_u32(length as u32);
    Ok(message)
}

/// Encodes a message with its head.
pub(super) fn encode_message<M: Message>(message: &M) -> Result<BytesMut, Status> {
    let length = message.encoded_len();
    let mut bytes = message_head(length as u64, length)?;
    message.encode(&mut bytes).expect("a buffer with room");
    Ok(bytes)
}

/// Compresses an encoded message with gzip.
fn compress_message(message: &[u8]) -> BytesMut {
    let mut gzip = GzEncoder::new(BytesMut::zeroed(MESSAGE_HEAD_BYTES).writer(), Compression::default());
    let packed = gzip.write_all(&message[MESSAGE_HEAD_BYTES..]).and_then(|()| gzip.finish());
    let mut packed = packed.expect("writing to memory cannot fail").into_inner();
    let length = packed.len() - MESSAGE_HEAD_BYTES;
    packed[0] = 1;
    packed[1..MESSAGE_HEAD_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
    packed
}

/// Waits for a memory permit, then reads the whole response and sends it. The read visits `rows` rows. `estimate` returns
/// the approximate size of the response in bytes. `read` returns the response, and an additional value that this function returns, too.
pub(crate) async fn send_whole<T: Message + Default + 'static, X: Send + 'static>(
    replica: &Arc<Replica>,
    caller: &Caller,
    view: Arc<View>,
    rows: usize,
    estimate: impl FnOnce(&View) -> usize + Send + 'static,
    read: impl Fn(&View) -> Result<(T, X), mvcc::Error> + Send + 'static,
) -> Result<(Response<T>, X), Status> {
    let view_to_estimate = view.clone();
    let list_permit = enter_lists(replica, caller, rows, 0).await?;
    let (bytes, _) = run_with_permit(list_permit, move || Ok(estimate(&view_to_estimate))).await?;
    caller.count_rows(rows);
    let permit = reserve_whole(replica, caller, bytes).await?;
    let replica_clone = replica.clone();
    let list_permit = enter_lists(replica, caller, rows, bytes).await?;
    let read = move || {
        let _list_permit = list_permit;
        let checked_auth_revision = view.auth.revision_if_enabled();
        let (view, result) = replica_clone.read(view, read).map_err(to_status)?;
        let (response, extra) = result;
        view.auth.check_unchanged(checked_auth_revision).map_err(request::Error::from).map_err(to_status)?;
        Ok((encode_message(&response)?.freeze(), extra))
    };
    let (encoded, permit) = run_with_permit(permit, read).await?;
    let (message, extra) = encoded;
    Ok((send_encoded(replica, message, permit), extra))
}

/// Waits for the memory for a whole response of about `bytes` bytes.
pub(super) async fn reserve_whole(replica: &Replica, caller: &Caller, bytes: usize) -> Result<Permit, Status> {
    let timeout = replica.settings().request_timeout;
    // Twice the estimated size: the rows and their encoded form are in memory at the same time.
    let memory = replica.limits().whole_answers.enter_from(caller.source(), bytes.saturating_mul(2));
    let permit = tokio::time::timeout(timeout, memory).await.map_err(|_| {
        Status::resource_exhausted(format!(
            "etcdserver: too many long responses at once; the limit for their memory was reached for {timeout:?}"
        ))
    })?;
    permit.map_err(request::Error::from).map_err(to_status)
}

/// Sends a whole response whose rows are already read. `permit` stands for its memory.
pub(super) async fn encode_and_send<T: Message + Default + 'static>(
    replica: &Replica,
    response: T,
    permit: Permit,
) -> Result<Response<T>, Status> {
    let (message, mut permit) = run_with_permit(permit, move || encode_message(&response)).await?;
    permit.shrink_to(message.len());
    Ok(send_encoded(replica, message.freeze(), permit))
}

fn send_encoded<T: Default>(replica: &Replica, message: Bytes, permit: Permit) -> Response<T> {
    let (slices, receiver) = mpsc::channel(1);
    tokio::spawn(send_slices(message, permit, replica.limits().whole_answers.clone(), slices));
    response_with_body(T::default(), ReceiverStream::new(receiver))
}

/// Runs `read` on a reader thread. The permit is held until `read` has ended, even if the request is canceled, because
/// a running thread cannot be stopped. If the request is canceled before a thread is free, `read` does not run.
async fn run_with_permit<T: Send + 'static>(
    permit: Permit,
    read: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<(T, Permit), Status> {
    // If the request is canceled, this value is dropped. The reader thread then finds that `weak_request` is dead.
    let request = Arc::new(());
    let weak_request = Arc::downgrade(&request);
    let result = run_on_reader_thread(move || {
        if weak_request.strong_count() == 0 {
            return Err(Status::cancelled("the request was canceled"));
        }
        Ok((read()?, permit))
    });
    let result = result.await?;
    drop(request);
    result
}

/// Returns whether a client that has read `sent` bytes in the time `elapsed` is too slow.
fn is_slow(sent: usize, elapsed: Duration) -> bool {
    (sent as f64) < elapsed.saturating_sub(STALL_TIMEOUT).as_secs_f64() * BYTES_PER_SECOND_MIN as f64
}

/// Sends a message in slices, as fast as the client reads them. Stops if the client disconnects, or if the client is
/// slow while other requests wait at `gate`.
async fn send_slices(message: Bytes, permit: Permit, gate: Gate, slices: mpsc::Sender<Result<Bytes, Status>>) {
    let began = Instant::now();
    let mut sent = 0;
    for slice in message.chunks(SLICE_BYTES) {
        let slot = loop {
            let slot = match tokio::time::timeout(STALL_TIMEOUT, slices.reserve()).await {
                Ok(Ok(slot)) => Some(slot),
                Ok(Err(_)) => return,
                Err(_) => None,
            };
            let is_stalled = slot.is_none();
            let must_cancel = gate.waiting() > 0 && (is_stalled || is_slow(sent, began.elapsed()));
            if must_cancel {
                drop((message, permit, slot));
                let text = "etcdserver: the client read the response too slowly while others waited for memory";
                let _ = slices.send(Err(Status::unavailable(text))).await;
                return;
            }
            if let Some(slot) = slot {
                break slot;
            }
        };
        sent += slice.len();
        // Copy the slice: a reference would keep the whole message in memory after the permit is released.
        slot.send(Ok(Bytes::copy_from_slice(slice)));
    }
}

/// Waits until the caller may visit `rows` rows, and hold `bytes` bytes of them.
async fn enter_lists(replica: &Replica, caller: &Caller, rows: usize, bytes: usize) -> Result<Permit, Status> {
    let permit = replica.limits().lists.enter_from(caller.source(), rows * ROW_COST + bytes).await;
    permit.map_err(request::Error::from).map_err(to_status)
}

/// Releases the permit of the gate `lists` when the returned sender is dropped, or after [`SEND_TIME_MAX`].
fn release_when_sent(list_permit: Permit) -> oneshot::Sender<Infallible> {
    let (sender, sender_dropped) = oneshot::channel();
    tokio::spawn(async move {
        let _ = tokio::time::timeout(SEND_TIME_MAX, sender_dropped).await;
        drop(list_permit);
    });
    sender
}

/// Bytes that hold permits until they are sent.
struct BytesWithPermit {
    bytes: Bytes,
    _memory: Permit,
    _unsent: oneshot::Sender<Infallible>,
}

impl AsRef<[u8]> for BytesWithPermit {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The memory permit for the next chunk. Without a permit, the chunk must be small.
struct ChunkMemory(Option<Permit>);

impl ChunkMemory {
    fn reserve(replica: &Replica) -> Self {
        Self(replica.limits().answer_chunks.try_enter(CHUNK_BYTES))
    }

    fn bytes_max(&self) -> usize {
        if self.0.is_some() { CHUNK_BYTES } else { SMALL_CHUNK_BYTES }
    }

    /// Reduces the memory permit to the size of the chunk. This permit and `list_permit` are held until the returned
    /// bytes are dropped. A small chunk needs neither of them.
    fn attach_to(self, chunk: BytesMut, list_permit: Permit) -> Bytes {
        let bytes = chunk.freeze();
        match self.0 {
            Some(mut memory) if bytes.len() > SMALL_CHUNK_BYTES => {
                memory.shrink_to(bytes.len());
                Bytes::from_owner(BytesWithPermit { bytes, _memory: memory, _unsent: release_when_sent(list_permit) })
            }
            _ => bytes,
        }
    }
}

/// Some rows of a range, with their permits.
struct RangePart {
    rows: RangeResponse,
    memory: ChunkMemory,
    /// A permit of the gate `lists`.
    list_permit: Permit,
}

/// A range that is being read chunk by chunk.
struct RangeReader {
    replica: Arc<Replica>,
    caller: Caller,
    cursor: RangeCursor,
    /// The auth revision (version of users and roles) at which the caller's permission was checked.
    checked_auth_revision: u64,
    /// Number of rows in the previous chunk. The next one is expected to have as many.
    previous_rows: usize,
}

impl RangeReader {
    /// Fails if users or roles have changed since the read began, because the caller may have lost its permission
    /// (KV-31). Must be called after the last rows were read.
    fn check_auth_unchanged(&self) -> Result<(), Status> {
        self.replica
            .view()
            .load()
            .auth
            .check_unchanged(self.checked_auth_revision)
            .map_err(request::Error::from)
            .map_err(to_status)
    }

    /// Reads up to `keys` further rows.
    async fn next(&mut self, keys: usize) -> Result<RangePart, Status> {
        let list_permit = enter_lists(&self.replica, &self.caller, self.previous_rows, CHUNK_BYTES).await?;
        let replica = self.replica.clone();
        let mut cursor = self.cursor.clone();
        let read = move || {
            // Reserve the memory only now, so that a request that waits for a thread holds none.
            let memory = ChunkMemory::reserve(&replica);
            let next = |view: &View| cursor.next_chunk(&view.kv, &**replica.storage(), keys, memory.bytes_max());
            let (_, rows) = replica.read(replica.view().load_full(), next).map_err(to_status)?;
            Ok((cursor, rows, memory))
        };
        let (result, list_permit) = run_with_permit(list_permit, read).await?;
        let (cursor, rows, memory) = result;
        self.cursor = cursor;
        self.previous_rows = rows.kvs.len();
        self.caller.count_rows(rows.kvs.len());
        Ok(RangePart { rows, memory, list_permit })
    }
}

/// Sends a range in key order as one message, chunk by chunk. The message begins with its length, so the length is
/// computed before the rows are read.
pub(crate) async fn send_in_chunks(
    replica: &Arc<Replica>,
    caller: &Caller,
    view: Arc<View>,
    req: RangeRequest,
) -> Result<Response<RangeResponse>, Status> {
    // To compute the length, the first step visits all rows of the response.
    let keys = view.kv.index.summary(KeyRange::new(&req.key, &req.range_end)).keys;
    let limit = usize::try_from(req.limit).ok().filter(|limit| *limit > 0);
    let rows = limit.map_or(keys, |limit| keys.min(limit));
    let list_permit = enter_lists(replica, caller, rows, CHUNK_BYTES).await?;
    let checked_auth_revision = view.auth.revision_if_enabled();
    let replica_clone = replica.clone();
    let read_first = move || {
        let memory = ChunkMemory::reserve(&replica_clone);
        // Read the length and the first chunk from the same view, so that a compaction cannot interrupt a response that
        // has only one chunk.
        let first_read = replica_clone.read(view, |view| {
            let mut cursor = RangeCursor::new(&view.kv, &**replica_clone.storage(), &req)?;
            let row_bytes = cursor.encoded_bytes(&view.kv);
            let first = cursor.next_chunk(&view.kv, &**replica_clone.storage(), usize::MAX, memory.bytes_max())?;
            Ok(FirstRead { cursor, row_bytes, first })
        });
        let (view, first_read) = first_read.map_err(to_status)?;
        Ok(BegunResponse { view, first_read, memory })
    };
    let (begun, list_permit) = run_with_permit(list_permit, read_first).await?;
    let BegunResponse { view, first_read, memory } = begun;
    let FirstRead { cursor, row_bytes, first } = first_read;

    // Encode three parts separately: the fields before the rows, the rows, and the fields after the rows. Together they
    // are one valid protobuf message.
    let head = RangeResponse { header: Some(replica.header_of(&view)), ..Default::default() };
    let tail = RangeResponse { count: cursor.count(), more: cursor.more(), ..Default::default() }.encode_to_vec();
    let length = head.encoded_len() as u64 + row_bytes + tail.len() as u64;
    let mut chunk = message_head(length, head.encoded_len())?;
    head.encode(&mut chunk).expect("the buffer grows");
    let caller = caller.clone();
    let previous_rows = first.kvs.len();
    caller.count_rows(previous_rows);
    let range_reader = RangeReader { replica: replica.clone(), caller, cursor, checked_auth_revision, previous_rows };
    let mut message = SplitMessage { range_reader, unsent_row_bytes: row_bytes, tail };
    let first = memory.attach_to(message.append_rows(chunk, first.kvs)?, list_permit);
    let chunks = stream::try_unfold((message, Some(first)), |(mut message, first)| async move {
        let chunk = match first {
            Some(first) => Some(first),
            None => message.next().await?,
        };
        Ok(chunk.map(|chunk| (chunk, (message, None))))
    });
    Ok(response_with_body(RangeResponse::default(), chunks))
}

struct BegunResponse {
    /// The view that was read. It is newer than the first one if a compaction came in between.
    view: Arc<View>,
    first_read: FirstRead,
    memory: ChunkMemory,
}

struct FirstRead {
    cursor: RangeCursor,
    /// The encoded size of all rows of the response.
    row_bytes: u64,
    /// The first chunk.
    first: RangeResponse,
}

/// A message that contains a range and is sent in chunks.
struct SplitMessage {
    range_reader: RangeReader,
    /// Number of bytes of encoded rows that are not sent yet. The message begins with its total length, so exactly this
    /// number of bytes must follow.
    unsent_row_bytes: u64,
    /// The encoded fields after the rows.
    tail: Vec<u8>,
}

impl SplitMessage {
    /// Reads and encodes the next chunk. Returns `None` after the last one.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.range_reader.cursor.is_done() {
            return self.range_reader.check_auth_unchanged().map(|()| None);
        }
        let RangePart { rows, memory, list_permit } = self.range_reader.next(usize::MAX).await?;
        let chunk = self.append_rows(BytesMut::new(), rows.kvs)?;
        Ok(Some(memory.attach_to(chunk, list_permit)))
    }

    /// Appends rows to `chunk`. After the last row, also appends the fields in `tail`.
    fn append_rows(&mut self, mut chunk: BytesMut, kvs: Vec<RawKeyValue>) -> Result<BytesMut, Status> {
        let rows = RangeResponse { kvs, ..Default::default() };
        let bytes = rows.encoded_len() as u64;
        let is_last = self.range_reader.cursor.is_done();
        match self.unsent_row_bytes.checked_sub(bytes) {
            Some(left) if (left == 0) == is_last => self.unsent_row_bytes = left,
            // The length of the message was computed from the row sizes in the index. A row with another size would
            // make the message invalid.
            _ => return Err(Status::internal("damaged key row: its size differs from the index")),
        }
        chunk.reserve(bytes as usize + self.tail.len());
        rows.encode(&mut chunk).expect("a buffer with room");
        if is_last {
            chunk.put_slice(&self.tail);
        }
        Ok(chunk)
    }
}

/// The stream type of responses whose body comes from [`BodyReplacement`]. The stream itself is empty and never read.
pub(crate) type PlaceholderStream<T> = tokio_stream::Empty<Result<T, Status>>;

/// Sends a range as a stream of messages, each with a part of the range. If `compress` is true, compresses the short
/// messages, but not the long ones, because compression runs on the connection's thread.
pub(crate) fn send_range_stream(
    replica: &Arc<Replica>,
    caller: &Caller,
    view: &View,
    req: &RangeRequest,
    compress: bool,
) -> Result<Response<PlaceholderStream<RangeStreamResponse>>, mvcc::Error> {
    let cursor = RangeCursor::new(&view.kv, &**replica.storage(), req)?;
    let header = replica.header_of(view);
    let caller = caller.clone();
    let checked_auth_revision = view.auth.revision_if_enabled();
    let range_reader =
        RangeReader { replica: replica.clone(), caller, cursor, checked_auth_revision, previous_rows: 0 };
    let messages =
        stream::try_unfold((range_reader, FIRST_PART_KEYS_MAX), move |(mut range_reader, keys)| async move {
            if range_reader.cursor.is_done() {
                return range_reader.check_auth_unchanged().map(|()| None);
            }
            let RangePart { rows, memory, list_permit } = range_reader.next(keys).await?;
            let keys = next_part_keys(keys, rows.encoded_len(), range_reader.replica.settings().max_request_bytes);
            let message = encode_message(&part_message(rows, &range_reader, header))?;
            let is_short = message.len() - MESSAGE_HEAD_BYTES <= SHORT_READ.bytes;
            let message = if compress && is_short { compress_message(&message) } else { message };
            Ok(Some((memory.attach_to(message, list_permit), (range_reader, keys))))
        });
    Ok(response_with_body(tokio_stream::empty(), messages))
}

/// Creates the message for a part of a range. Only the last message has a header.
fn part_message(mut part: RangeResponse, range_reader: &RangeReader, header: ResponseHeader) -> RangeStreamResponse {
    if range_reader.cursor.is_done() {
        part.header = Some(header);
    }
    RangeStreamResponse { range_response: Some(part) }
}

/// Returns the maximum number of keys for the next part, so that its size is near `target_bytes`. The previous part had
/// up to `keys` keys and a size of `bytes` (KV-34).
fn next_part_keys(keys: usize, bytes: usize, target_bytes: usize) -> usize {
    if bytes < target_bytes / 2 {
        keys.saturating_mul(2)
    } else if bytes > target_bytes.saturating_mul(2) {
        (keys / 2).max(1)
    } else {
        keys
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::actor::gate::Usage;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(30);

    /// A runtime with one reader thread, which a test can block.
    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap()
    }

    #[test]
    fn permit_is_held_until_a_canceled_read_has_ended() {
        runtime().block_on(async {
            let gate = Gate::new("test", 2, 10);
            let (unblock, blocked) = std::sync::mpsc::channel::<()>();
            let (started_tx, started_rx) = oneshot::channel();
            let read = run_with_permit(gate.enter(10).await, move || {
                started_tx.send(()).unwrap();
                let _ = blocked.recv();
                Ok(())
            });
            // Cancel the request after the read has started.
            tokio::select! {
                _ = read => panic!("the read has ended, although it is blocked"),
                started = started_rx => started.unwrap(),
            }
            assert_eq!(gate.byte_usage(), Usage { used: 10, max: 10 });
            drop(unblock);
            tokio::time::timeout(TEST_TIMEOUT, gate.enter(10)).await.expect("a permit, after the read has ended");
        });
    }

    #[test]
    fn canceled_reads_are_not_started() {
        runtime().block_on(async {
            let gate = Gate::new("test", 2, 10);
            let (unblock, blocked) = std::sync::mpsc::channel::<()>();
            let busy = tokio::task::spawn_blocking(move || _ = blocked.recv());
            let (started_tx, started_rx) = oneshot::channel();
            let read = run_with_permit(gate.enter(10).await, || {
                started_tx.send(()).map_err(|()| unreachable!("the test holds the receiver"))
            });
            // Cancel the request while it waits for the only reader thread.
            assert!(tokio::time::timeout(Duration::ZERO, read).await.is_err(), "the read did not wait for the thread");
            assert_eq!(gate.byte_usage(), Usage { used: 10, max: 10 });
            drop(unblock);
            busy.await.unwrap();
            assert!(started_rx.await.is_err(), "a canceled read was started");
            tokio::time::timeout(TEST_TIMEOUT, gate.enter(10)).await.expect("a permit after the read was skipped");
        });
    }

    #[test]
    fn a_client_is_slow_below_one_mebibyte_per_second() {
        let is_slow = |sent, ms| is_slow(sent, Duration::from_millis(ms));
        assert!(!is_slow(0, 1_000) && is_slow(0, 1_001));
        assert!(!is_slow(1 << 20, 2_000) && is_slow((1 << 20) - 1, 2_000) && is_slow(1 << 20, 2_001));
        // A client that reads one slice every 0.9 s.
        assert!(!is_slow(64 << 10, 900) && is_slow(128 << 10, 1_800) && is_slow(128 << 10, 3_600));
        assert!(!is_slow(60 << 20, 61_000) && is_slow(60 << 20, 61_001));
    }

    #[test]
    fn slow_response_is_canceled_when_others_wait() {
        runtime().block_on(async {
            const SLICES: usize = 200;
            let gate = Gate::new("test", 2, 10);
            let permit = gate.enter(10).await;
            let (slices, mut receiver) = mpsc::channel(1);
            let message = Bytes::from(vec![0; SLICES * SLICE_BYTES]);
            tokio::spawn(send_slices(message, permit, gate.clone(), slices));
            let slow = async {
                let mut received = 0;
                while let Some(slice) = receiver.recv().await {
                    match slice {
                        Ok(_) => received += 1,
                        Err(status) => return (received, status),
                    }
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                panic!("the whole response was sent");
            };
            let begun = Instant::now();
            let (memory, (slices, status)) = tokio::join!(tokio::time::timeout(TEST_TIMEOUT, gate.enter(10)), slow);
            memory.expect("the slow response is canceled");
            assert!(begun.elapsed() > STALL_TIMEOUT && slices < SLICES / 2, "{slices} slices");
            assert_eq!(status.code(), tonic::Code::Unavailable);
        });
    }
}
