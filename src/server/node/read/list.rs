//! A long range in key order, which is read chunk by chunk, as fast as its client takes them. A slow client blocks
//! nobody, and needs little memory.
//!
//! **Memory.** A chunk has up to 1 MiB. While the gate `answers_unread` is half full, it has only 32 KiB, so that slow
//! lists go on, and leave the other half to gets and events. The HTTP/2 library asks for the next chunk before it has
//! sent all of the previous one, so up to two are in memory.
//!
//! **Time.** The gate `lists` admits only a few chunks at a time, so that many lists leave time for short requests.
//! Owners take turns there, by the rows that they visit and the bytes that they hold. A large chunk keeps its permit
//! until it has been sent, but only for [`SEND_TIME_MAX`], because a slow client needs little time of the server. Among
//! the lists of one owner and prefix, that with the fewest bytes left goes first. So a list that has begun is finished
//! before an equal one begins.

use std::{convert::Infallible, sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use actd_kit::{
    actor::{AdmittedRead, Permit, QueuedRead, ReadKind, Source},
    sim,
    web::clients::HeldResponse,
};
use actd_store::{
    apply::View,
    mvcc::{self, KeyRange, range::RangeCursor},
    request::stages::{self, Stage},
};
use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;

use super::{Delivery, FIRST_PART_KEYS_MAX, ROW_COST, kept_rows::KeptRows, newest_view, read_permitted};
use crate::node::{Caller, Error, KeyRequest, LocalMember, key_use::KeyUse};

/// A row that is larger than these limits is a chunk of its own.
const CHUNK_BYTES: usize = 1 << 20;
const SMALL_CHUNK_BYTES: usize = 32 << 10;
/// Maximum time for which a chunk counts towards the gate `lists` after it was read.
const SEND_TIME_MAX: Duration = Duration::from_millis(20);

pub struct List {
    local: Arc<LocalMember>,
    caller: Caller,
    /// The first key of the range. Its prefixes are charged for the bytes.
    key: Bytes,
    cursor: RangeCursor,
    /// Only the first chunk of a message has it, or the last message of a stream.
    header: Option<ResponseHeader>,
    form: Form,
    /// Number of rows in the previous chunk. The next one is expected to have as many.
    previous_rows: usize,
    /// The average size of a row, plus [`ROW_COST`].
    row_cost: usize,
    /// Only for a message with several chunks.
    kept_rows: Option<KeptRows>,
    /// It is read at once, so that most errors come before the response begins.
    first: Option<Chunk>,
}

enum Form {
    /// The encoded chunks together are one message. It begins with its length, which is computed from the index.
    Message { bytes: usize, unread_bytes: usize },
    /// Each chunk is a message.
    Stream {
        keys_max: usize,
        /// The auth revision (version of users and roles) at which the caller's permission was checked.
        checked_auth_revision: u64,
    },
}

pub struct Chunk {
    pub rows: RangeResponse,
    /// Keep this until the rows are sent.
    pub permits: ChunkPermits,
}

pub struct ChunkPermits {
    _memory: Option<HeldResponse>,
    /// Dropping it releases the permit of the gate `lists`.
    _is_unsent: Option<oneshot::Sender<Infallible>>,
}

/// The right to read a chunk.
struct Turn {
    list_permit: Permit,
    /// A permit of the gate `answers_unread`, until the size of the chunk is known.
    reserved: Permit,
}

impl List {
    pub(super) async fn begin(
        local: &Arc<LocalMember>,
        caller: &Caller,
        request: &RangeRequest,
        delivery: Delivery,
    ) -> Result<Box<Self>, Error> {
        let sum = local.view.load().kv.index.summary(KeyRange::new(&request.key, &request.range_end));
        let rows = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .map_or(sum.keys, |limit| sum.keys.min(limit));
        let row_bytes = if request.keys_only { 0 } else { sum.row_bytes as usize / sum.rows.max(1) };
        let row_cost = ROW_COST + row_bytes;
        // To compute the length of a message, the first step visits all its rows.
        let visited_rows = if delivery == Delivery::Stream { 0 } else { rows };
        let (queued, turn) =
            stages::during(Stage::Gate, Turn::wait(local, caller, visited_rows, rows * row_cost)).await?;
        let (local, caller, request) = (local.clone(), caller.clone(), request.clone());
        let read_first = move || {
            // IMPORTANT: before the view. Otherwise a compaction in between would be missed.
            let next_compaction = local.view.next_compaction();
            let view = newest_view(&local, &caller, KeyRequest::Range(&request))?;
            let keys_max = if delivery == Delivery::Stream { FIRST_PART_KEYS_MAX } else { usize::MAX };
            // The length and the first chunk come from one view. It is newer than `view` if a compaction came in
            // between.
            let read = |view: &View| {
                let mut cursor = RangeCursor::new(&view.kv, &*local.storage, &request)?;
                let header = local.header_of(view);
                let form = match delivery {
                    Delivery::OneMessage => Form::message(&cursor, view, header),
                    Delivery::Stream => {
                        Form::Stream { keys_max, checked_auth_revision: view.auth.revision_if_enabled() }
                    }
                };
                let rows = cursor.next_chunk(&view.kv, &*local.storage, keys_max, turn.bytes_max())?;
                Ok((cursor, Some(header), form, rows))
            };
            let (cursor, header, form, rows) =
                read_permitted(&local, &caller, KeyRequest::Range(&request), view, read)??;
            local.metrics.store.ranges.increment(1);
            KeyUse::range(&request).count_read(&local, &caller, 0);
            let key = request.key;
            let list = Self {
                local,
                caller,
                key,
                cursor,
                header,
                form,
                previous_rows: 0,
                row_cost,
                kept_rows: None,
                first: None,
            };
            Ok::<_, Error>((Box::new(list), rows, next_compaction, turn))
        };
        let (mut list, rows, next_compaction, turn) = queued.run(read_first).await??;
        if delivery == Delivery::OneMessage && !list.cursor.is_done() {
            let source = list.caller.source();
            list.kept_rows = Some(KeptRows::start(list.local.clone(), source, &list.cursor, next_compaction));
        }
        list.first = Some(list.make_chunk(rows, turn)?);
        Ok(list)
    }

    /// Returns the length of the message that consists of all encoded chunks. `None` for a stream.
    pub fn message_bytes(&self) -> Option<usize> {
        match self.form {
            Form::Message { bytes, .. } => Some(bytes),
            Form::Stream { .. } => None,
        }
    }

    /// Returns the next chunk and the rest of the list, or `None` after the last chunk.
    pub async fn next(mut self: Box<Self>) -> Result<Option<(Chunk, Box<Self>)>, Error> {
        if let Some(first) = self.first.take() {
            return Ok(Some((first, self)));
        }
        if self.cursor.is_done() {
            if let Form::Stream { checked_auth_revision, .. } = self.form {
                self.local.view.load().auth.check_unchanged(checked_auth_revision)?;
            }
            return Ok(None);
        }
        let cost_left = self.cursor.keys_left() * self.row_cost;
        let (queued, turn) = Turn::wait(&self.local, &self.caller, self.previous_rows, cost_left).await?;
        let read = move || Ok::<_, Error>((self.read_rows(turn.bytes_max())?, self, turn));
        let (rows, mut list, turn) = queued.run(read).await??;
        Ok(Some((list.make_chunk(rows, turn)?, list)))
    }

    fn read_rows(&mut self, bytes_max: usize) -> Result<RangeResponse, Error> {
        let Self { local, cursor, .. } = self;
        let keys_max = if let Form::Stream { keys_max, .. } = self.form { keys_max } else { usize::MAX };
        let next = |view: &View| cursor.next_chunk(&view.kv, &*local.storage, keys_max, bytes_max);
        let read = local.read(local.view.load_full(), next);
        let rows = match (read, self.kept_rows.as_ref().and_then(KeptRows::for_next_chunk)) {
            (Err(mvcc::Error::Compacted), Some(pinned)) => {
                sim::count_branch("a list goes on after a compaction");
                cursor.next_pinned_chunk(&pinned, bytes_max)?
            }
            (read, _) => read?.1,
        };
        // On this thread, because an old index can take long to free.
        self.kept_rows.take_if(|_| cursor.is_done());
        Ok(rows)
    }

    fn make_chunk(&mut self, mut rows: RangeResponse, turn: Turn) -> Result<Chunk, Error> {
        let is_last = self.cursor.is_done();
        rows.header = self.header.take_if(|_| is_last || matches!(self.form, Form::Message { .. }));
        let bytes = rows.encoded_len();
        match &mut self.form {
            Form::Message { unread_bytes, .. } => {
                // A row whose size differs from the index would make the message invalid.
                let left = unread_bytes.checked_sub(bytes).filter(|left| (*left == 0) == is_last);
                *unread_bytes =
                    left.ok_or_else(|| Error::Storage("damaged key row: its size differs from the index".into()))?;
            }
            Form::Stream { keys_max, .. } => {
                *keys_max = next_part_keys(*keys_max, bytes, self.local.settings.max_request_bytes)
            }
        }
        self.previous_rows = rows.kvs.len();
        self.caller.count_rows(rows.kvs.len());
        self.local.accounts.prefixes.count_response(self.caller.runtime_number(), &self.key, None, bytes);
        let permits = ChunkPermits {
            _memory: self.caller.memory().hold_response(bytes),
            _is_unsent: (bytes > SMALL_CHUNK_BYTES).then(|| release_when_sent(turn.list_permit)),
        };
        Ok(Chunk { rows, permits })
    }
}

impl Form {
    fn message(cursor: &RangeCursor, view: &View, header: ResponseHeader) -> Self {
        let without_rows =
            RangeResponse { header: Some(header), count: cursor.count(), more: cursor.more(), kvs: Vec::new() };
        let bytes = without_rows.encoded_len() + cursor.encoded_bytes(&view.kv) as usize;
        Self::Message { bytes, unread_bytes: bytes }
    }
}

impl Turn {
    /// Waits until the caller may read a chunk, for which it visits about `rows` rows. `cost_left` is for the rest of
    /// its list.
    async fn wait(
        local: &LocalMember,
        caller: &Caller,
        rows: usize,
        cost_left: usize,
    ) -> Result<(QueuedRead, Self), Error> {
        let clients = caller.memory().all();
        let chunk_bytes =
            || if clients.spare_response_bytes() >= CHUNK_BYTES { CHUNK_BYTES } else { SMALL_CHUNK_BYTES };
        let enter_lists =
            || local.limits.reader.enter(ReadKind::List, source(caller, cost_left), rows * ROW_COST + chunk_bytes());
        let with_memory = |AdmittedRead { queued, permit }, reserved| (queued, Self { list_permit: permit, reserved });
        // In this order, the many lists that wait for their turn hold no memory.
        let admitted = enter_lists().await?;
        if let Some(reserved) = clients.response_gate().try_enter(chunk_bytes()) {
            return Ok(with_memory(admitted, reserved));
        }
        drop(admitted);
        let reserved = caller.reserve_unread(SMALL_CHUNK_BYTES).await?;
        Ok(with_memory(enter_lists().await?, reserved))
    }

    fn bytes_max(&self) -> usize {
        sim::constant("chunk_bytes", self.reserved.bytes())
    }
}

/// Returns the source under which a read waits at the gate `lists`. `cost_left` is the size of its remaining rows, each
/// with [`ROW_COST`].
pub(super) fn source(caller: &Caller, cost_left: usize) -> Source {
    Source { steps_left: u32::try_from(1 + cost_left / CHUNK_BYTES).unwrap_or(u32::MAX), ..caller.source() }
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

/// Returns the maximum number of keys for the next message of a stream, so that its size is near `target_bytes`. The
/// previous one had up to `keys` keys and a size of `bytes` (KV-34).
fn next_part_keys(keys: usize, bytes: usize, target_bytes: usize) -> usize {
    if bytes < target_bytes / 2 {
        keys.saturating_mul(2)
    } else if bytes > target_bytes.saturating_mul(2) {
        (keys / 2).max(1)
    } else {
        keys
    }
}
