//! The body of a request, and the memory of the request. No handler gets a body of another type, so a new route counts
//! its memory without any code of its own.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use actd_kit::web::clients::{CALL_BYTES, HeldMemory};
use bytes::Bytes;
use http::Request;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::{runtime::Handle, time::timeout};

use super::Connection;

/// Limits for receiving the rest of a body that its handler did not read.
const UNREAD_BYTES_MAX: usize = 16 << 20;
const UNREAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The memory of a header field, without its name and its value.
const FIELD_BYTES: usize = 100;

/// Counts all that is read from it, until the response has ended.
pub struct RequestBody {
    body: Option<Incoming>,
    memory: Arc<RequestMemory>,
    is_counted_by_reader: bool,
    discards_rest: bool,
}

/// The bodies of a request and of its response share this value.
pub(crate) struct RequestMemory {
    _head: Option<HeldMemory>,
    body: HeldMemory,
    /// The number of bytes that the handler has read from the body.
    read_bytes: AtomicUsize,
    /// See [`Connection::read_bytes`].
    connection_read_bytes: Arc<AtomicUsize>,
}

/// Begins to count the memory of a request. The response must keep the second result.
pub(crate) fn hold_request(
    connection: &Connection,
    request: Request<Incoming>,
) -> (Request<RequestBody>, Arc<RequestMemory>) {
    let memory = Arc::new(RequestMemory {
        _head: connection.client().hold_large(head_bytes(&request)),
        body: connection.client().hold(0),
        read_bytes: 0.into(),
        connection_read_bytes: connection.read_bytes().clone(),
    });
    let request = request.map(|body| RequestBody {
        body: Some(body),
        memory: memory.clone(),
        is_counted_by_reader: false,
        discards_rest: false,
    });
    (request, memory)
}

/// Returns the approximate memory use of a request's target and headers.
fn head_bytes(request: &Request<Incoming>) -> usize {
    let target_bytes = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    let fields = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + FIELD_BYTES);
    target_bytes + fields.sum::<usize>()
}

impl RequestBody {
    /// Stops counting what is read. Only for a reader that counts each message itself, because a stream of messages has
    /// no end.
    pub(crate) fn counted_by_reader(mut self) -> Self {
        self.is_counted_by_reader = true;
        self.memory.body.resize(0);
        self
    }

    /// If the handler responds without reading the whole body, the rest is received and discarded. Otherwise the HTTP/2
    /// library would reset the stream after the response, and clients such as curl lose a response that arrives
    /// together with a reset while they still send.
    pub(crate) fn discard_rest_when_dropped(&mut self) {
        self.discards_rest = true;
    }

    fn on_read(&self, bytes: usize) {
        let earlier_bytes = self.memory.read_bytes.fetch_add(bytes, Relaxed);
        self.memory.connection_read_bytes.fetch_add(bytes, Relaxed);
        if !self.is_counted_by_reader {
            self.memory.body.resize(earlier_bytes + bytes);
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let received = ready!(Pin::new(body).poll_frame(cx));
        if let Some(Ok(frame)) = &received
            && let Some(data) = frame.data_ref()
        {
            self.on_read(data.len());
        }
        Poll::Ready(received)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, Body::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let Some(mut body) = self.body.take().filter(|body| self.discards_rest && !body.is_end_stream()) else {
            return;
        };
        let Ok(runtime) = Handle::try_current() else { return };
        // The socket counts a call only until its response has been sent.
        let memory = self.memory.body.client().hold(CALL_BYTES);
        runtime.spawn(timeout(UNREAD_TIMEOUT, async move {
            let _memory = memory;
            let mut bytes = 0;
            while bytes <= UNREAD_BYTES_MAX
                && let Some(Ok(frame)) = body.frame().await
            {
                bytes += frame.data_ref().map_or(0, Bytes::len);
            }
        }));
    }
}

impl Drop for RequestMemory {
    fn drop(&mut self) {
        self.connection_read_bytes.fetch_sub(*self.read_bytes.get_mut(), Relaxed);
    }
}
