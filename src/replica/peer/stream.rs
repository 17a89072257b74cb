//! The sending side of a stream: a bounded queue, and the HTTP response body that sends the messages in the queue.
//!
//! The body combines queued messages into large chunks. Messages without entries are sent first. If the other member
//! reads slowly, the queue fills up and further messages are dropped.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use actd_client::pb::raftpb::Message;
use actd_kit::memory::buffer_bytes;
use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame};
use tokio::{
    sync::mpsc,
    time::{Interval, MissedTickBehavior, interval},
};

use super::{
    codec::{Encoder, StreamKind},
    is_control, message_bytes,
    metrics::PeerMetrics,
    wire::STREAM_IO_TIMEOUT,
};

/// Limit on the number of queued messages. Messages with entries and messages without entries have separate queues with
/// this limit.
const QUEUE_MAX: usize = 4096;
/// See [`StreamQueue::push_if_idle`].
const IDLE_QUEUE_MAX: usize = 256;
/// Limit on the size of queued messages with entries. An empty queue accepts a message of any size.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// A chunk is sent as soon as it has this size, even if more messages are queued.
const CHUNK_BYTES: usize = 256 << 10;
/// Interval between heartbeats on the stream, which keep the connection open. It is a third of the read timeout of the
/// other member.
const LINK_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(STREAM_IO_TIMEOUT.as_millis() as u64 / 3);

#[derive(Default)]
struct QueueState {
    /// Total size of the queued messages with entries.
    queued_bytes: AtomicUsize,
    /// Set when the [`StreamQueue`] is dropped. The body then ends without sending the remaining messages.
    queue_dropped: AtomicBool,
    /// Set when the connection of the stream is closed.
    disconnected: AtomicBool,
}

/// The sending half of a stream. Dropping it closes the stream at once.
pub(crate) struct StreamQueue {
    /// Messages without entries. They are sent first.
    control: mpsc::Sender<Message>,
    /// Messages with entries.
    messages: mpsc::Sender<Message>,
    state: Arc<QueueState>,
}

impl StreamQueue {
    /// Queues the message. Returns false if the queue is full or the connection is closed.
    pub(crate) fn try_push(&self, message: Message) -> bool {
        if is_control(&message) {
            return self.control.try_send(message).is_ok();
        }
        let bytes = message_bytes(&message);
        // The bytes are counted before the message is queued, because the body subtracts them as soon as it has it.
        let earlier_bytes = self.state.queued_bytes.fetch_add(bytes, Relaxed);
        let has_room = earlier_bytes == 0 || earlier_bytes + bytes <= buffer_bytes(QUEUE_BYTES_MAX);
        if has_room {
            let sent = self.messages.try_send(message);
            if sent.is_ok() {
                return true;
            }
        }
        self.state.queued_bytes.fetch_sub(bytes, Relaxed);
        false
    }

    /// Queues a message without entries, unless the stream is slow and the space may be needed for raft's messages.
    pub(crate) fn push_if_idle(&self, message: Message) -> bool {
        let queued = QUEUE_MAX - self.control.capacity();
        if queued >= IDLE_QUEUE_MAX {
            return false;
        }
        self.try_push(message)
    }

    pub(crate) fn is_disconnected(&self) -> bool {
        self.state.disconnected.load(Relaxed)
    }
}

impl Drop for StreamQueue {
    fn drop(&mut self) {
        self.state.queue_dropped.store(true, Relaxed);
    }
}

/// The HTTP response body that sends the messages of a stream.
pub struct StreamBody {
    control: mpsc::Receiver<Message>,
    messages: mpsc::Receiver<Message>,
    state: Arc<QueueState>,
    encoder: Encoder,
    chunk: BytesMut,
    heartbeat: Interval,
    metrics: Arc<PeerMetrics>,
    /// Called when the connection of the stream is closed.
    on_disconnect: Option<Box<dyn FnOnce() + Send + Sync>>,
}

/// Creates a stream. `on_disconnect` is called when either side closes the connection. Must be called on a tokio
/// runtime.
pub(crate) fn new_stream(
    kind: StreamKind,
    metrics: Arc<PeerMetrics>,
    on_disconnect: impl FnOnce() + Send + Sync + 'static,
) -> (StreamQueue, StreamBody) {
    let (control_sender, control) = mpsc::channel(QUEUE_MAX);
    let (sender, messages) = mpsc::channel(QUEUE_MAX);
    let state = Arc::new(QueueState::default());
    let mut heartbeat = interval(LINK_HEARTBEAT_INTERVAL);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // Without a reset, the first tick would come at once.
    heartbeat.reset();
    let body = StreamBody {
        control,
        messages,
        state: state.clone(),
        encoder: Encoder::new(kind),
        chunk: BytesMut::new(),
        heartbeat,
        metrics,
        on_disconnect: Some(Box::new(on_disconnect)),
    };
    (StreamQueue { control: control_sender, messages: sender, state }, body)
}

/// Polls for the next message. `try_recv` comes first, because `poll_recv` returns `Pending` if tokio wants this task
/// to yield, even if messages are queued.
fn poll_message(messages: &mut mpsc::Receiver<Message>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
    match messages.try_recv() {
        Ok(message) => Poll::Ready(Some(message)),
        Err(_) => messages.poll_recv(cx),
    }
}

impl StreamBody {
    fn encode(&mut self, message: &Message) {
        if !is_control(message) {
            self.state.queued_bytes.fetch_sub(message_bytes(message), Relaxed);
        }
        let old_length = self.chunk.len();
        self.encoder.put_message(message, &mut self.chunk);
        self.metrics.sent_bytes.increment((self.chunk.len() - old_length) as u64);
    }
}

impl Body for StreamBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let this = &mut *self;
        let closed_error = || io::Error::other("the stream was replaced or the member was removed");
        if this.state.queue_dropped.load(Relaxed) {
            return Poll::Ready(Some(Err(closed_error())));
        }
        while this.chunk.len() < CHUNK_BYTES {
            let mut next_message = poll_message(&mut this.control, cx);
            if next_message.is_pending() {
                next_message = poll_message(&mut this.messages, cx);
            }
            match next_message {
                Poll::Ready(Some(message)) => this.encode(&message),
                Poll::Ready(None) => return Poll::Ready(Some(Err(closed_error()))),
                Poll::Pending => break,
            }
        }
        if this.heartbeat.poll_tick(cx).is_ready() {
            this.encoder.put_link_heartbeat(&mut this.chunk);
        }
        if this.chunk.is_empty() {
            return Poll::Pending;
        }
        let chunk = this.chunk.split().freeze();
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        // The flag is set first. The core reads it to tell this stream from a newer one.
        self.state.disconnected.store(true, Relaxed);
        if let Some(on_disconnect) = self.on_disconnect.take() {
            on_disconnect();
        }
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::raftpb::{Entry, MessageType};
    use http_body_util::BodyExt;

    use super::*;
    use crate::{metrics::Metrics, peer::codec::Decoder};

    #[tokio::test]
    async fn heartbeat_responses_overtake_queued_proposals() {
        let metrics = Arc::new(PeerMetrics::new(&Metrics::default(), "1", "2"));
        let (queue, mut body) = new_stream(StreamKind::Message, metrics, || ());
        let message = |kind: MessageType| Message { r#type: Some(kind as i32), from: Some(1), ..Message::default() };
        let entry = Entry { data: Some(vec![0; 1 << 20].into()), ..Entry::default() };
        let proposal = Message { entries: vec![entry], ..message(MessageType::MsgProp) };
        while queue.try_push(proposal.clone()) {}
        assert!(queue.try_push(message(MessageType::MsgHeartbeatResp)), "no room for a heartbeat response");
        let mut decoder = Decoder::new(StreamKind::Message, 1, 2);
        let first = loop {
            decoder.push(&body.frame().await.unwrap().unwrap().into_data().unwrap());
            if let Some(message) = decoder.next().unwrap() {
                break message;
            }
        };
        assert_eq!(first.r#type(), MessageType::MsgHeartbeatResp);
    }
}
