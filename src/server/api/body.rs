//! The one way out for long responses and for watches. It replaces tonic's encoder, which copies each message, and
//! keeps a buffer of that size as long as its stream lives.
//!
//! Rows and events are already encoded, and shared. So an [`Encoded`] message is a list of parts, and only small fields
//! are copied into it. The body yields one frame each time the connection asks: a slice of a long part, or short parts
//! copied together. An idle stream has no buffer.
//!
//! A frame can wait in the HTTP library after its body has ended, and a slice keeps its whole part in memory. So each
//! frame holds the permit for its memory.

use std::{
    collections::VecDeque,
    io::Write,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll, ready},
};

use actd_kit::web::clients::{Client, SMALL_BYTES, attach};
use actd_store::watch_hub;
use bytes::{Buf, BufMut, Bytes, BytesMut, buf::UninitSlice};
use flate2::{Compression, write::GzEncoder};
use futures_util::{Stream, StreamExt, stream, stream::BoxStream};
use http::HeaderMap;
use http_body::Frame;
use prost::Message;
use tonic::{Request, Response, Status, body::Body};

use super::{headers, incoming::ResponseStream};
use crate::node::read::SHORT_READ;

/// Size limit of the data frames passed to the HTTP/2 library. For each frame, the library reserves space in the
/// connection's flow-control window. With larger frames, other responses on the connection would have to wait.
pub(super) const FRAME_BYTES_MAX: usize = 16 << 10;
/// Size limit for sent messages. It is the same as in etcd's gRPC library.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// A gRPC message begins with one byte that tells whether it is compressed, and its length in 4 bytes.
pub(super) const MESSAGE_HEAD_BYTES: usize = 5;
/// A smaller field is copied at once. A part of its own would cost more.
const SHARED_BYTES_MIN: usize = 1 << 10;

/// Some messages of a response, or a part of one message.
#[derive(Default)]
pub(crate) struct Encoded {
    parts: VecDeque<Part>,
    /// The bytes after `parts`.
    buffer: BytesMut,
    /// Counts the memory until the last frame is sent.
    memory: Option<Arc<dyn Send + Sync>>,
    /// For a frame of a stream: whether the connection was waiting for it. Otherwise it has waited for the connection.
    pub was_awaited: bool,
}

struct Part {
    data: Bytes,
    kind: PartKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PartKind {
    /// It is copied into a frame, together with its neighbours.
    Short,
    /// It is sent in slices.
    Long,
    /// Like `Long`, but its memory is already counted.
    Counted,
}

/// An extension of a response whose frames count their own memory.
#[derive(Clone)]
pub(crate) struct CountedBody;

/// The body of a response, in place of the body from tonic. A handler stores it in the extensions of its response,
/// which must implement `Clone` and `Sync`.
#[derive(Clone)]
struct BodyReplacement(Arc<Mutex<Option<Body>>>);

struct EncodedBody {
    /// `None` after the trailers.
    source: Option<BoxStream<'static, Result<Encoded, Status>>>,
    unsent: Encoded,
}

/// Creates a response whose body comes from `source`. `message` is not sent: tonic only needs a value of its type.
pub(super) fn response<T>(
    message: T,
    source: impl Stream<Item = Result<Encoded, Status>> + Send + 'static,
) -> Response<T> {
    let body = Body::new(EncodedBody { source: Some(source.boxed()), unsent: Encoded::default() });
    let mut response = Response::new(message);
    response.extensions_mut().insert(BodyReplacement(Arc::new(Mutex::new(Some(body)))));
    response
}

/// Creates the response of a stream. `encode` appends one message. Short messages that are ready share a frame.
pub(crate) fn stream_response<T, M: Send + 'static>(
    mut messages: impl Stream<Item = Result<T, Status>> + Unpin + Send + 'static,
    client: Client,
    mut encode: impl FnMut(T, &mut Encoded) -> Result<(), Status> + Send + 'static,
) -> Response<ResponseStream<M>> {
    let mut end: Option<Box<Status>> = None;
    let mut last_frame_bytes = 0;
    let mut is_awaited = false;
    let source = stream::poll_fn(move |cx| {
        let mut frame: Option<Encoded> = None;
        while end.is_none() && frame.as_ref().is_none_or(|frame| frame.has_room(&client)) {
            let Poll::Ready(next) = messages.poll_next_unpin(cx) else { break };
            if let Some(frame) = &mut frame {
                // Bursts tend to repeat, and a buffer that grows in steps is copied at each step.
                frame.buffer.reserve(usize::saturating_sub(last_frame_bytes, frame.buffer.len()));
            }
            let frame = frame.get_or_insert_with(|| Encoded { was_awaited: is_awaited, ..Encoded::default() });
            let appended = next.unwrap_or_else(|| Err(Status::ok(""))).and_then(|message| encode(message, frame));
            end = appended.err().map(Box::new);
        }
        is_awaited = frame.is_none();
        match frame.filter(|frame| frame.len() > 0) {
            None => end.take().map_or(Poll::Pending, |status| Poll::Ready(Some(Err(*status)))),
            Some(frame) => {
                last_frame_bytes = frame.buffer.len().min(FRAME_BYTES_MAX);
                Poll::Ready(Some(Ok(frame.counted_for(&client))))
            }
        }
    });
    response(stream::empty().boxed(), source)
}

/// Gives a response the body that its handler has created with this module, if there is one.
pub(crate) fn replace_body(mut response: http::Response<Body>) -> http::Response<Body> {
    if let Some(BodyReplacement(body)) = response.extensions_mut().remove()
        && let Some(body) = body.lock().unwrap_or_else(PoisonError::into_inner).take()
    {
        *response.body_mut() = body;
        response.extensions_mut().insert(CountedBody);
    }
    response
}

/// Returns whether the responses to this request may be compressed.
pub(super) fn is_compressed<T>(request: &Request<T>) -> bool {
    request.metadata().as_ref().get(headers::ENCODING).is_some_and(|encoding| encoding == "gzip")
}

pub(super) fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    let _ = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}

impl Encoded {
    pub(super) fn of(message: &impl Message) -> Result<Self, Status> {
        let mut encoded = Self::default();
        encoded.push_message(message, false)?;
        Ok(encoded)
    }

    pub(super) fn len(&self) -> usize {
        self.parts.iter().map(|part| part.data.len()).sum::<usize>() + self.buffer.len()
    }

    /// Returns whether another message may share this frame. While memory is short, events rather stay in the queues,
    /// where the streams share them.
    fn has_room(&self, client: &Client) -> bool {
        let len = self.buffer.len();
        self.parts.is_empty() && (len < SMALL_BYTES / 2 || len < FRAME_BYTES_MAX && !client.must_wait())
    }

    /// Appends a message with its head. A long one is never compressed, because that would block the connection's
    /// thread.
    pub(super) fn push_message(&mut self, message: &impl Message, compress: bool) -> Result<(), Status> {
        let len = message.encoded_len();
        if compress && len <= SHORT_READ.bytes {
            self.push_compressed(&message.encode_to_vec());
        } else if len <= FRAME_BYTES_MAX {
            // Writes to a slice are inlined, while `BytesMut` calls `memcpy` for each byte of a number.
            let start = self.buffer.len();
            self.buffer.resize(start + MESSAGE_HEAD_BYTES + len, 0);
            let mut room = &mut self.buffer[start + 1..];
            room.put_u32(len as u32);
            message.encode_raw(&mut room);
        } else {
            self.push_head(len)?;
            message.encode_raw(self);
        }
        Ok(())
    }

    pub(crate) fn push_watch_response(&mut self, response: watch_hub::Response, compress: bool) -> Result<(), Status> {
        if response.long_events.is_empty() {
            return self.push_message(&response.message, compress);
        }
        self.push_head(response.encoded_len())?;
        response.message.encode_raw(&mut self.buffer);
        self.push_part(response.long_events, PartKind::Counted);
        Ok(())
    }

    /// Begins a message of `len` bytes.
    pub(super) fn push_head(&mut self, len: usize) -> Result<(), Status> {
        if len > MESSAGE_BYTES_MAX {
            let text = format!("grpc: trying to send message larger than max ({len} vs. {MESSAGE_BYTES_MAX})");
            return Err(Status::resource_exhausted(text));
        }
        self.buffer.put_u8(0);
        self.buffer.put_u32(len as u32);
        Ok(())
    }

    fn push_compressed(&mut self, message: &[u8]) {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
        let packed = gzip.write_all(message).and_then(|()| gzip.finish()).expect("writing to memory cannot fail");
        self.buffer.put_u8(1);
        self.buffer.put_u32(packed.len() as u32);
        self.buffer.put_slice(&packed);
    }

    fn push_part(&mut self, data: Bytes, kind: PartKind) {
        self.finish_buffer();
        self.parts.push_back(Part { data, kind });
    }

    fn finish_buffer(&mut self) {
        if !self.buffer.is_empty() {
            self.parts.push_back(Part { data: self.buffer.split().freeze(), kind: PartKind::Short });
        }
    }

    /// Keeps `memory` until all frames are sent.
    pub(super) fn holding(self, memory: impl Send + Sync + 'static) -> Self {
        Self { memory: Some(Arc::new(memory)), ..self }
    }

    /// Counts the memory for `client`. A long part counts only once, however many streams send it.
    pub(super) fn counted_for(mut self, client: &Client) -> Self {
        let mut own_bytes = self.buffer.len();
        for part in &mut self.parts {
            match part.kind {
                PartKind::Short => own_bytes += part.data.len(),
                PartKind::Long => part.data = client.hold_shared(std::mem::take(&mut part.data)),
                PartKind::Counted => {}
            }
        }
        match client.hold_response(own_bytes) {
            Some(memory) => self.holding(memory),
            None => self,
        }
    }

    /// Removes the bytes for the next frame. Returns `None` at the end.
    pub(super) fn next_frame(&mut self) -> Option<Bytes> {
        let frame = match self.parts.front() {
            None => std::mem::take(&mut self.buffer).freeze(),
            Some(part) if part.kind == PartKind::Short && part.data.len() < FRAME_BYTES_MAX => self.join_short_parts(),
            Some(_) => self.take_front(FRAME_BYTES_MAX),
        };
        match &self.memory {
            _ if frame.is_empty() => None,
            Some(memory) => Some(attach(frame, memory.clone())),
            None => Some(frame),
        }
    }

    fn join_short_parts(&mut self) -> Bytes {
        self.finish_buffer();
        let mut len = 0;
        for part in self.parts.iter().take_while(|part| part.kind == PartKind::Short) {
            len = FRAME_BYTES_MAX.min(len + part.data.len());
            if len == FRAME_BYTES_MAX {
                break;
            }
        }
        let mut frame = Vec::with_capacity(len);
        while frame.len() < len {
            frame.extend_from_slice(&self.take_front(len - frame.len()));
        }
        frame.into()
    }

    fn take_front(&mut self, bytes_max: usize) -> Bytes {
        match self.parts.front_mut() {
            Some(part) if part.data.len() > bytes_max => part.data.split_to(bytes_max),
            _ => self.parts.pop_front().map(|part| part.data).unwrap_or_default(),
        }
    }
}

// SAFETY: `chunk_mut` and `advance_mut` are those of `buffer`, which `chunk_mut` replaces only when it has no room.
unsafe impl BufMut for Encoded {
    fn remaining_mut(&self) -> usize {
        self.buffer.remaining_mut()
    }

    unsafe fn advance_mut(&mut self, count: usize) {
        // SAFETY: the caller has written `count` bytes into the result of `chunk_mut`.
        unsafe { self.buffer.advance_mut(count) }
    }

    fn chunk_mut(&mut self) -> &mut UninitSlice {
        if self.buffer.len() == self.buffer.capacity() {
            self.finish_buffer();
            self.buffer = BytesMut::with_capacity(FRAME_BYTES_MAX);
        }
        self.buffer.chunk_mut()
    }

    /// Messages pass their rows and events here, as `Bytes`. For this type, `copy_to_bytes` does not copy.
    fn put<T: Buf>(&mut self, mut field: T) {
        let data = field.copy_to_bytes(field.remaining());
        match data.len() {
            ..SHARED_BYTES_MIN => self.put_slice(&data),
            SHARED_BYTES_MIN..FRAME_BYTES_MAX => self.push_part(data, PartKind::Short),
            _ => self.push_part(data, PartKind::Long),
        }
    }
}

impl http_body::Body for EncodedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let status = loop {
            if let Some(frame) = self.unsent.next_frame() {
                return Poll::Ready(Some(Ok(Frame::data(frame))));
            }
            // Release the memory now, because the source may wait for it.
            self.unsent = Encoded::default();
            let Some(source) = &mut self.source else { return Poll::Ready(None) };
            match ready!(source.poll_next_unpin(cx)) {
                Some(Ok(encoded)) => self.unsent = encoded,
                Some(Err(status)) => break status,
                None => break Status::ok(""),
            }
        };
        self.source = None;
        Poll::Ready(Some(Ok(trailers(&status))))
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_none()
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::{etcdserverpb::RangeResponse, record::RawKeyValue};
    use actd_kit::web::clients::Clients;

    use super::*;

    fn range_with_rows(sizes: impl IntoIterator<Item = usize>) -> RangeResponse {
        let row = |size| RawKeyValue((0..size).map(|n| (n % 251) as u8).collect());
        RangeResponse { kvs: sizes.into_iter().map(row).collect(), count: 7, ..Default::default() }
    }

    fn frames(mut encoded: Encoded) -> Vec<Bytes> {
        std::iter::from_fn(|| encoded.next_frame()).collect()
    }

    #[test]
    fn the_frames_are_the_message() {
        let sizes = [0, 100, 1_023, 1_024, 9_000, 16_383, 16_384, 16_385, 50_000];
        for (a, b) in sizes.into_iter().flat_map(|a| sizes.map(|b| (a, b))) {
            let message = range_with_rows([a, b, b].repeat(8));
            let frames = frames(Encoded::of(&message).unwrap());
            assert!(frames.iter().all(|frame| frame.len() <= FRAME_BYTES_MAX));
            let length = (message.encoded_len() as u32).to_be_bytes();
            assert!(frames.concat() == [&[0], &length[..], &message.encode_to_vec()].concat(), "rows of {a} and {b}");
        }
    }

    #[test]
    fn long_events_are_not_compressed() {
        let response = watch_hub::Response { message: Default::default(), long_events: vec![0; 100_000].into() };
        let mut encoded = Encoded::default();
        encoded.push_watch_response(response, true).unwrap();
        let sent = frames(encoded).concat();
        assert_eq!(sent[0], 0, "the flag for compression");
        assert_eq!(sent.len(), MESSAGE_HEAD_BYTES + 100_000);
    }

    #[tokio::test]
    async fn streams_share_a_large_row_until_its_last_frame_is_sent() {
        let clients = Clients::new(1, 100 << 20);
        let open = clients.open(None, true).await.unwrap();
        let message = range_with_rows([500_000]);
        let streams: Vec<_> =
            (0..10).map(|_| frames(Encoded::of(&message).unwrap().counted_for(&open.client))).collect();
        assert_eq!(clients.memory_used(), 500_000);
        let frame = streams[3][1].clone();
        assert_eq!(frame.as_ptr(), message.kvs[0].0.as_ptr());
        drop(streams);
        assert_eq!(clients.memory_used(), 500_000);
        drop(frame);
        assert_eq!(clients.memory_used(), 0);
    }
}
