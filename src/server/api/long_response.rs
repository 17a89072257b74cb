//! Sends long responses. Their rows are read on the runtime's blocking threads, called reader threads here, because the
//! read would block the connection's thread. A slow client does not block others, and the memory for its response is
//! limited.
//!
//! A response is sent in one of two ways:
//! * **In chunks**: ranges in key order without filters. The next rows are read when the client has received the
//!   previous ones. A chunk has up to 1 MiB if the gate `answer_chunks` (64 MiB for all chunks) has room. Otherwise it
//!   has up to 32 KiB and needs no permit, so it waits only while unread responses use all their memory.
//! * **Whole**: all other responses, such as sorted ranges and transactions. All rows are read at once. Before that,
//!   the request waits for memory at the gate `answers_whole`, at most for the request timeout. This gate has 64 MiB
//!   for all whole responses, and admits a larger response only while there is no other. If the client reads too slowly
//!   while other requests wait for memory, its connection is closed.
//!
//! The HTTP/2 library requests the next chunk before it has sent all of the previous one. So up to two chunks of a
//! response are in memory. The permit of a chunk is released when the chunk has been sent.
//!
//! Only a few chunks or whole responses are read at a time. The gate `lists` admits them, so that many lists leave time for
//! short requests. Owners take turns there, by the rows that they visit and the bytes that they hold. The permit of a chunk
//! is released when the chunk has been sent, or after [`SEND_TIME_MAX`], because a slow client needs little time of the server.

use std::{convert::Infallible, sync::Arc, time::Duration};

use actd_client::pb::{
    etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader},
    record::RawKeyValue,
};
use actd_kit::{
    actor::{CallError, Permit},
    web::clients::Client,
};
use actd_store::{
    apply::View,
    mvcc::{
        self, KeyRange,
        range::{RangeCursor, ReadLimits},
    },
    request,
};
use bytes::BufMut;
use futures_util::stream;
use prost::Message;
use tokio::sync::oneshot;
use tonic::{Response, Status};

use super::{
    body::{self, Encoded},
    status::{self, to_status},
};
use crate::node::{Caller, Replica};

/// Limits for a read on the connection's thread. A read within these limits does not delay other requests noticeably.
pub(crate) const SHORT_READ: ReadLimits = ReadLimits { keys: 1_000, bytes: 256 << 10 };
/// Maximum size of a chunk of a response, if the gate `answer_chunks` has a permit for it. Otherwise the maximum is
/// `SMALL_CHUNK_BYTES`. A row that is larger than the limit is a chunk of its own.
const CHUNK_BYTES: usize = 1 << 20;
const SMALL_CHUNK_BYTES: usize = 32 << 10;
/// At the gate `lists`, a visited row counts as this number of bytes.
const ROW_COST: usize = 128;
/// Maximum time for which a chunk counts towards the gate `lists` after it was read.
const SEND_TIME_MAX: Duration = Duration::from_millis(20);
/// Maximum number of keys in the first part of a `RangeStream` response (KV-34).
const FIRST_PART_KEYS_MAX: usize = 10;

/// Runs `read` on a thread for long reads, so that it does not block the connection's thread.
pub(super) async fn run_on_reader_thread<T: Send + 'static>(
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(read).await.map_err(status::internal)
}

/// Runs a read that may visit `rows` rows, but whose response is short.
pub(super) async fn search<T: Send + 'static>(
    replica: &Replica,
    caller: &Caller,
    rows: usize,
    read: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let list_permit = enter_lists(replica, caller, rows, 0).await?;
    run_with_permit(list_permit, move || Ok(read())).await.map(|(result, _)| result)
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
    let bytes = search(replica, caller, rows, move || estimate(&view_to_estimate)).await?;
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
        Ok((Encoded::of(&response)?, extra))
    };
    let (encoded, permit) = run_with_permit(permit, read).await?;
    let (message, extra) = encoded;
    Ok((send_encoded(replica, caller, message, permit), extra))
}

/// Waits for the memory for a whole response of about `bytes` bytes.
pub(super) async fn reserve_whole(replica: &Replica, caller: &Caller, bytes: usize) -> Result<Permit, Status> {
    let timeout = replica.settings().request_timeout;
    let gate = &replica.limits().whole_answers;
    // Twice the estimated size: small rows and their encoded form are in memory at the same time.
    let memory = caller.memory().all().wait_at(gate, gate.enter_from(caller.source(), bytes.saturating_mul(2)));
    let permit = tokio::time::timeout(timeout, memory).await.map_err(|_| {
        let text = format!(
            "etcdserver: too many long responses at once; the limit for their memory was reached for {timeout:?}"
        );
        status::with_kind(CallError::Overload, Status::resource_exhausted(text))
    })?;
    permit.map_err(request::Error::from).map_err(to_status)
}

/// Sends a whole response whose rows are already read. `permit` stands for its memory.
pub(super) async fn encode_and_send<T: Message + Default + 'static>(
    replica: &Replica,
    caller: &Caller,
    response: T,
    permit: Permit,
) -> Result<Response<T>, Status> {
    let (message, permit) = run_with_permit(permit, move || Encoded::of(&response)).await?;
    Ok(send_encoded(replica, caller, message, permit))
}

fn send_encoded<T: Default>(replica: &Replica, caller: &Caller, message: Encoded, mut permit: Permit) -> Response<T> {
    permit.shrink_to(message.len());
    let claim = caller.memory().claim(&replica.limits().whole_answers, permit.bytes());
    body::response(T::default(), tokio_stream::once(Ok(message.holding((permit, claim)))))
}

/// Waits until unread responses leave room for `bytes` more.
pub(super) async fn reserve_unread(caller: &Caller, bytes: usize) -> Result<Permit, Status> {
    caller.memory().reserve_response(caller.source(), bytes).await.map_err(request::Error::from).map_err(to_status)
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

/// Waits until the caller may visit `rows` rows, and hold `bytes` bytes of them.
async fn enter_lists(replica: &Replica, caller: &Caller, rows: usize, bytes: usize) -> Result<Permit, Status> {
    let permit = replica.limits().lists.enter_from(caller.source(), rows * ROW_COST + bytes).await;
    permit.map_err(request::Error::from).map_err(to_status)
}

/// Waits until the caller may read a chunk of about `rows` rows. Returns its permits of the gates `lists` and `answers_unread`.
async fn begin_chunk(replica: &Replica, caller: &Caller, rows: usize) -> Result<(Permit, Permit), Status> {
    // In this order, the many lists that wait for their turn hold no memory.
    let list_permit = enter_lists(replica, caller, rows, CHUNK_BYTES).await?;
    if let Some(reserved) = caller.memory().all().response_gate().try_enter(CHUNK_BYTES) {
        return Ok((list_permit, reserved));
    }
    drop(list_permit);
    let reserved = reserve_unread(caller, CHUNK_BYTES).await?;
    Ok((enter_lists(replica, caller, rows, CHUNK_BYTES).await?, reserved))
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

/// The memory for the next chunk.
struct ChunkMemory {
    /// A permit of the gate `answer_chunks`. Without it, the chunk must be small.
    for_large_chunk: Option<Permit>,
    /// A permit of the gate `answers_unread`, until the size of the chunk is known.
    _reserved: Permit,
}

impl ChunkMemory {
    fn new(replica: &Replica, reserved: Permit) -> Self {
        Self { for_large_chunk: replica.limits().answer_chunks.try_enter(CHUNK_BYTES), _reserved: reserved }
    }

    fn bytes_max(&self) -> usize {
        if self.for_large_chunk.is_some() { CHUNK_BYTES } else { SMALL_CHUNK_BYTES }
    }

    /// Counts the chunk for `client` until it is sent. A large chunk also keeps its permits until then.
    fn attach_to(self, chunk: Encoded, client: &Client, list_permit: Permit) -> Encoded {
        let bytes = chunk.len();
        let permits = self.for_large_chunk.filter(|_| bytes > SMALL_CHUNK_BYTES).map(|mut permit| {
            permit.shrink_to(bytes);
            (permit, release_when_sent(list_permit))
        });
        chunk.holding((client.hold_response(bytes), permits))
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
        let (list_permit, reserved) = begin_chunk(&self.replica, &self.caller, self.previous_rows).await?;
        let replica = self.replica.clone();
        let mut cursor = self.cursor.clone();
        let read = move || {
            let memory = ChunkMemory::new(&replica, reserved);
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
    let (list_permit, reserved) = begin_chunk(replica, caller, rows).await?;
    let checked_auth_revision = view.auth.revision_if_enabled();
    let replica_clone = replica.clone();
    let read_first = move || {
        let memory = ChunkMemory::new(&replica_clone, reserved);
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
    let mut chunk = Encoded::default();
    chunk.push_head(head.encoded_len() + row_bytes as usize + tail.len())?;
    head.encode_raw(&mut chunk);
    let previous_rows = first.kvs.len();
    caller.count_rows(previous_rows);
    let range_reader =
        RangeReader { replica: replica.clone(), caller: caller.clone(), cursor, checked_auth_revision, previous_rows };
    let mut message = SplitMessage { range_reader, unsent_row_bytes: row_bytes, tail };
    let first = memory.attach_to(message.append_rows(chunk, first.kvs)?, caller.memory(), list_permit);
    let chunks = stream::try_unfold((message, Some(first)), |(mut message, first)| async move {
        let chunk = match first {
            Some(first) => Some(first),
            None => message.next().await?,
        };
        Ok(chunk.map(|chunk| (chunk, (message, None))))
    });
    Ok(body::response(RangeResponse::default(), chunks))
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
    async fn next(&mut self) -> Result<Option<Encoded>, Status> {
        if self.range_reader.cursor.is_done() {
            return self.range_reader.check_auth_unchanged().map(|()| None);
        }
        let RangePart { rows, memory, list_permit } = self.range_reader.next(usize::MAX).await?;
        let chunk = self.append_rows(Encoded::default(), rows.kvs)?;
        Ok(Some(memory.attach_to(chunk, self.range_reader.caller.memory(), list_permit)))
    }

    /// Appends rows to `chunk`. After the last row, also appends the fields in `tail`.
    fn append_rows(&mut self, mut chunk: Encoded, kvs: Vec<RawKeyValue>) -> Result<Encoded, Status> {
        let rows = RangeResponse { kvs, ..Default::default() };
        let bytes = rows.encoded_len() as u64;
        let is_last = self.range_reader.cursor.is_done();
        match self.unsent_row_bytes.checked_sub(bytes) {
            Some(left) if (left == 0) == is_last => self.unsent_row_bytes = left,
            // The length of the message was computed from the row sizes in the index. A row with another size would
            // make the message invalid.
            _ => return Err(status::internal("damaged key row: its size differs from the index")),
        }
        rows.encode_raw(&mut chunk);
        if is_last {
            chunk.put_slice(&self.tail);
        }
        Ok(chunk)
    }
}

/// The stream type of responses whose body comes from [`body::response`]. The stream itself is empty and never read.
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
            let mut message = Encoded::default();
            message.push_message(&part_message(rows, &range_reader, header), compress)?;
            Ok(Some((memory.attach_to(message, range_reader.caller.memory(), list_permit), (range_reader, keys))))
        });
    Ok(body::response(tokio_stream::empty(), messages))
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
    use actd_kit::actor::{Gate, gate::Usage};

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
}
