//! What the handlers of HTTP requests know about their client's connection: its state, its port, and the memory of its
//! requests and responses. `http` serves the connection, and calls the handlers.

mod endpoints;
pub(crate) mod origin;
pub(crate) mod request_body;

use std::{
    any::Any,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use actd_kit::web::clients::{CallInProgress, Client, SMALL_BYTES, attach};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use http_body::{Frame, SizeHint};
use tokio::sync::{Notify, oneshot};
use tonic::{Status, body::Body};

pub(crate) use self::endpoints::ServedEndpoints;
use self::request_body::RequestMemory;
use crate::api::body::CountedBody;

/// The state of a client's connection. It is kept until the socket is closed, even if the connection is upgraded to a
/// WebSocket.
#[derive(Clone)]
pub(crate) struct Connection(Arc<ConnectionState>);

struct ConnectionState {
    client: Client,
    /// The number of open connections is limited, so each connection holds a permit until it ends.
    _permit: Box<dyn Any + Send + Sync>,
    must_detect_disconnect: AtomicBool,
    disconnected: Notify,
    is_websocket: AtomicBool,
    /// Bytes that a WebSocket has received since its last complete message.
    partial_message_bytes: AtomicUsize,
    /// A handler that keeps this counter must not keep the permit, too.
    read_bytes: Arc<AtomicUsize>,
}

/// The body of a response. Counts its memory until the client has read it.
pub(crate) struct HeldBody {
    body: Body,
    client: Client,
    /// Whether `body` counts its frames itself.
    is_counted: bool,
    /// Ends when the last large frame has been sent.
    last_frame: Option<oneshot::Receiver<()>>,
    request: Option<(Arc<RequestMemory>, Option<CallInProgress>)>,
}

/// Counts the memory of a response until the client has read it.
pub(crate) fn hold_response(client: &Client, mut response: Response<Body>) -> Response<HeldBody> {
    hold_headers(client, response.headers_mut());
    let is_counted = response.extensions().get::<CountedBody>().is_some();
    response.map(|body| HeldBody { body, client: client.clone(), is_counted, last_frame: None, request: None })
}

/// Counts long headers or trailers until they are sent. The text of an error may repeat much of its request.
fn hold_headers(client: &Client, headers: &mut HeaderMap) {
    for value in headers.values_mut().filter(|value| value.len() > SMALL_BYTES) {
        let held = client.hold_data(Bytes::copy_from_slice(value.as_bytes()));
        *value = HeaderValue::from_maybe_shared(held).expect("these bytes were a header before");
    }
}

impl HeldBody {
    /// Lets the memory of the request, and `call`, end together with this body.
    pub(crate) fn keep_request(&mut self, memory: Arc<RequestMemory>, call: Option<CallInProgress>) {
        self.request = Some((memory, call));
    }
}

impl http_body::Body for HeldBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        // The HTTP library would queue many frames. While memory is short, each response has only one.
        if let Some(last_frame) = &mut this.last_frame {
            let _ = ready!(Pin::new(last_frame).poll(cx));
            this.last_frame = None;
        }
        let mut polled = Pin::new(&mut this.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &mut polled
            && let Some(trailers) = frame.trailers_mut()
        {
            hold_headers(&this.client, trailers);
        }
        if this.is_counted {
            return polled;
        }
        let hold = |data: Bytes| {
            let data = this.client.hold_data(data);
            if data.len() <= SMALL_BYTES || this.client.all().spare_response_bytes() > 0 {
                return data;
            }
            let (unsent, sent) = oneshot::channel();
            this.last_frame = Some(sent);
            attach(data, unsent)
        };
        polled.map_ok(|frame| frame.map_data(hold))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Connection {
    pub(crate) fn new(client: Client, permit: impl Send + Sync + 'static) -> Self {
        Self(Arc::new(ConnectionState {
            client,
            _permit: Box::new(permit),
            must_detect_disconnect: false.into(),
            disconnected: Notify::new(),
            is_websocket: false.into(),
            partial_message_bytes: 0.into(),
            read_bytes: Arc::default(),
        }))
    }

    pub(crate) fn client(&self) -> &Client {
        &self.0.client
    }

    /// What handlers have read from the bodies of the requests in progress. The rest of them waits in the HTTP library.
    pub(crate) fn read_bytes(&self) -> &Arc<AtomicUsize> {
        &self.0.read_bytes
    }

    /// Waits until the client closes its side of the connection.
    ///
    /// During a response, the HTTP library does not report that the client has closed its side, because the client may
    /// still read the response. A watch may send nothing for hours, so a disconnected client would not be detected.
    /// Like etcd, the gateway therefore ends the call as soon as the client has closed its side.
    pub(crate) async fn disconnected(self) {
        self.0.must_detect_disconnect.store(true, Relaxed);
        self.0.disconnected.notified().await;
    }

    /// Returns whether the socket must check if the client has disconnected.
    pub(crate) fn must_detect_disconnect(&self) -> bool {
        self.0.must_detect_disconnect.load(Relaxed)
    }

    pub(crate) fn notify_disconnected(&self) {
        self.0.must_detect_disconnect.store(false, Relaxed);
        self.0.disconnected.notify_one();
    }

    /// Must be called when the connection becomes a WebSocket, and after each complete message.
    pub(crate) fn begin_message(&self) {
        self.0.is_websocket.store(true, Relaxed);
        self.0.partial_message_bytes.store(0, Relaxed);
    }

    /// Called after `received` further bytes. Returns how much of an incomplete WebSocket message has arrived.
    pub(crate) fn partial_message_bytes(&self, received: usize) -> usize {
        if self.0.is_websocket.load(Relaxed) {
            self.0.partial_message_bytes.fetch_add(received, Relaxed) + received
        } else {
            0
        }
    }
}
