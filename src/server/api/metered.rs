//! Wraps the request and response bodies of a call.
//!
//! For each call, the wrappers count messages and bytes and record the final status. They also:
//! * measure the time in which the call waits for its client, and record the call's stages,
//! * refuse requests that arrive too slowly,
//! * count the memory of requests and responses for their client,
//! * split large data frames, so that several responses can share a connection,
//! * end streams at their deadline, or after a long time without a leader, even if the client reads nothing,
//! * end streams when their client is sent away,
//! * reset a stream that fails in the middle of a message.

use std::{
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use actd_kit::{
    actor::CallError,
    web::clients::{Client, HeldMemory, LongCall, SMALL_BYTES},
};
use actd_store::request::stages::{self, Class, Stage, Stages};
use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use tokio::{task::AbortHandle, time::Sleep};
use tonic::{Code, Status, body::Body};

use super::{
    RECEIVE_TIMEOUT,
    body::{self, CountedBody, FRAME_BYTES_MAX},
    headers,
    outcome::Origin,
    status,
};
use crate::telemetry::{MethodMetrics, Metrics, Span, Traffic, stages::Ended};

/// A message may announce any length. Beyond this one, only the bytes that have arrived are counted.
const ANNOUNCED_BYTES_MAX: usize = 2 << 20;
/// When memory is nearly used up, messages above this size are refused if their client uses more than its share.
const LARGE_MESSAGE_BYTES: usize = 64 << 10;

/// Counts the gRPC messages in a body. Each message begins with 5 bytes, called head here: one that tells whether the
/// message is compressed, and 4 with its length.
#[derive(Debug, Default)]
struct MessageCounter {
    head: [u8; 5],
    /// Number of bytes in `head` that have arrived.
    head_bytes: usize,
    /// Number of bytes of the current message that have not arrived yet.
    missing_bytes: usize,
}

/// The result of [`MessageCounter::count`] for a piece of a body.
#[derive(Debug, PartialEq, Eq)]
struct Counted {
    /// Number of messages that end in the piece.
    messages: u64,
    /// Its size without the heads of the messages.
    bytes: u64,
}

impl MessageCounter {
    fn count(&mut self, mut data: &[u8]) -> Counted {
        let (mut messages, mut bytes) = (0, 0);
        while !data.is_empty() {
            if self.head_bytes < self.head.len() {
                let n = data.len().min(self.head.len() - self.head_bytes);
                self.head[self.head_bytes..][..n].copy_from_slice(&data[..n]);
                self.head_bytes += n;
                data = &data[n..];
                if self.head_bytes < self.head.len() {
                    break;
                }
                let [_, length @ ..] = self.head;
                self.missing_bytes = u32::from_be_bytes(length) as usize;
            }
            let n = data.len().min(self.missing_bytes);
            self.missing_bytes -= n;
            bytes += n as u64;
            data = &data[n..];
            if self.missing_bytes == 0 {
                self.head_bytes = 0;
                messages += 1;
            }
        }
        Counted { messages, bytes }
    }

    /// Returns how many bytes of the current message have arrived, including its head.
    fn partial_bytes(&self) -> usize {
        let [_, length @ ..] = self.head;
        if self.head_bytes == self.head.len() {
            self.head_bytes + u32::from_be_bytes(length) as usize - self.missing_bytes
        } else {
            self.head_bytes
        }
    }

    /// Returns the size of the current message as its head announces it, or 0 if the head has not arrived.
    fn announced_bytes(&self) -> usize {
        let [_, length @ ..] = self.head;
        if self.head_bytes == self.head.len() { u32::from_be_bytes(length) as usize } else { 0 }
    }

    /// Adds the messages in `data` to the metrics in `traffic`. Returns how many messages end in `data`.
    fn add(&mut self, data: &[u8], traffic: &Traffic) -> u64 {
        let Counted { messages, bytes } = self.count(data);
        traffic.add(messages, bytes);
        messages
    }
}

/// A call of a gRPC method that exists, with its metrics and trace span.
#[derive(Clone)]
pub(crate) struct Call {
    metrics: Metrics,
    /// Position of the method in `metrics.rpcs`.
    method_index: usize,
    began: Instant,
    span: Span,
    /// `None` if the call is not measured.
    pub stages: Option<Arc<Stages>>,
}

impl Call {
    /// Counts a call as started. `method_index` is the position of its method in the metrics of RPCs.
    pub(crate) fn start(origin: &Origin, method_index: usize, began: Instant, span: Span) -> Self {
        let metrics = origin.local.metrics();
        metrics.rpcs.method_metrics(method_index).started.increment(1);
        origin.owner.usage.requests.fetch_add(1, Relaxed);
        Self { metrics: metrics.clone(), method_index, began, span, stages: None }
    }

    pub(crate) fn method(&self) -> &MethodMetrics {
        self.metrics.rpcs.method_metrics(self.method_index)
    }

    /// `error` is `None` if the call has succeeded. `waited` is the time for which the member has kept the client
    /// waiting.
    fn record_end(&self, origin: &Origin, error: Option<&Status>, waited: Duration) {
        let code = error.map_or(Code::Ok, Status::code);
        let now = Instant::now();
        let duration = now - self.began;
        if let Some(stages) = &self.stages {
            origin.local.record_stages(&Ended {
                stages,
                at: now,
                method: &self.method().name,
                // The size of a login would give away the length of its password.
                shows_sizes: self.method().service != "etcdserverpb.Auth",
                owner: &origin.owner,
                thread: origin.runtime_number,
                code,
            });
        }
        self.metrics.rpcs.record_completion(self.method_index, code, duration);
        self.span.end_call(code, error.map_or("", Status::message));
        if !self.method().may_wait {
            origin.owner.usage.call_times.0.record(duration);
        }
        match error {
            Some(status) => origin.count_error(self.method(), status, waited),
            None => origin.count_success(waited),
        }
    }

    /// Records an error that comes without any response message.
    pub(crate) fn record_refusal(&self, origin: &Origin, status: &Status, waited: Duration) {
        // Like etcd, count the error of a unary call as a message.
        self.method().sent.add(u64::from(!self.method().is_stream()), 0);
        self.record_end(origin, Some(status), waited);
    }
}

/// Returns a status as its client gets it.
pub(super) fn without_kind(mut status: Status) -> Status {
    status.metadata_mut().remove(headers::ERROR_KIND);
    status
}

/// Returns the error of a body for which the HTTP library resets the stream. Clients take a status in the middle of a
/// message for an internal error. After `REFUSED_STREAM` they report `Unavailable`, and repeat the call. Only reads and
/// watches can fail so late.
fn reset(status: Status, reason: h2::Reason) -> Status {
    let mut status = without_kind(status);
    status.set_source(Arc::new(h2::Error::from(reason)));
    status
}

/// A call without a response yet. If it is dropped before [`Self::meter`] runs, the client has canceled the call.
pub(crate) struct PendingCall<'a> {
    call: Option<(Call, Origin)>,
    request: &'a RequestProgress,
    /// The longest time for which a budget can delay this call.
    budget_wait: Duration,
    long_call: Option<LongCall>,
}

impl<'a> PendingCall<'a> {
    pub(crate) fn new(call: Call, origin: Origin, request: &'a RequestProgress, budget_wait: Duration) -> Self {
        let long_call = call.method().may_wait.then(|| request.memory.client().begin_long_call());
        Self { call: Some((call, origin)), request, budget_wait, long_call }
    }

    pub(crate) fn record_shed(mut self) {
        if let Some((mut call, origin)) = self.call.take() {
            // A rejection must be cheap.
            call.stages = None;
            call.record_refusal(&origin, &status::SHED, Duration::ZERO);
        }
    }

    /// Returns the part of `took` that this member has caused: without the upload of the request and the delay by a
    /// budget. It is zero if no request has arrived, or if the method may wait for any time.
    fn waited(&self, call: &Call, took: Duration) -> Duration {
        let has_request = self.request.messages.load(Relaxed) > 0;
        let excused = self.budget_wait + Duration::from_millis(self.request.upload_millis.load(Relaxed));
        if has_request && !call.method().may_wait { took.saturating_sub(excused) } else { Duration::ZERO }
    }

    /// Wraps the response so that its messages and its final status are counted, and `interrupt` can end it early.
    pub(crate) fn meter(
        mut self,
        mut response: http::Response<Body>,
        took: Duration,
        interrupt: Option<Interrupt>,
        client: Client,
    ) -> http::Response<Body> {
        let Some((call, origin)) = self.call.take() else { return response };
        let waited = self.waited(&call, took);
        // An error without any response message has its status in the headers.
        if let Some(status) = Status::from_header_map(response.headers()) {
            call.record_refusal(&origin, &status, waited);
            response.headers_mut().remove(headers::ERROR_KIND);
            return response;
        }
        let sent_away = call.method().is_stream().then(|| {
            let client = client.clone();
            Box::pin(async move { Status::unavailable(client.sent_away().await) }) as Interrupt
        });
        let client = response.extensions().get::<CountedBody>().is_none().then_some(client);
        // Nobody counts a short response, so most calls need not pay for the extension.
        if response.body().size_hint().upper().is_none_or(|bytes| bytes > SMALL_BYTES as u64) {
            response.extensions_mut().insert(CountedBody);
        }
        response.map(|body| {
            let body = ResponseBody {
                body,
                unsent_data: Bytes::new(),
                message_counter: MessageCounter::default(),
                call,
                client,
                origin,
                sent_away,
                waited,
                is_end_recorded: false,
                _long_call: self.long_call.take(),
            };
            match interrupt {
                Some(interrupt) => Body::new(InterruptibleBody::new(body, interrupt)),
                None => Body::new(body),
            }
        })
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if let Some((call, origin)) = self.call.take() {
            call.record_end(&origin, Some(&Status::cancelled("")), self.waited(&call, call.began.elapsed()));
        }
    }
}

/// The state of a request that is being received.
pub(crate) struct RequestProgress {
    /// Number of messages that have arrived completely.
    pub messages: AtomicU64,
    /// Whether the client has disconnected or reset the stream before the request was complete.
    pub is_broken: AtomicBool,
    /// For how long the call has waited for the client to send its request.
    upload_millis: AtomicU64,
    /// The memory of the request. It is held until the call has a response.
    memory: HeldMemory,
}

impl RequestProgress {
    pub(crate) fn new(client: &Client) -> Self {
        Self { messages: 0.into(), is_broken: false.into(), upload_millis: 0.into(), memory: client.hold_request(0) }
    }
}

pub(crate) struct RequestBody<B> {
    /// Data that was read from `body` before, and is not counted yet.
    first_data: Option<Bytes>,
    body: B,
    message_counter: MessageCounter,
    call: Option<Call>,
    /// Whether the client can send several requests in this call.
    is_request_stream: bool,
    progress: Arc<RequestProgress>,
    /// Number of bytes that have arrived. If the client can send several requests, only the current request counts.
    bytes: usize,
    /// The call is refused if its request is not complete after this time.
    timeout: Duration,
    /// Set while the call waits for the rest of its request.
    timer: Option<Pin<Box<Sleep>>>,
    /// Frames that a reader has put back. They are read again before the rest of `body`.
    frames_put_back: std::vec::IntoIter<ReceivedFrame>,
}

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type ReceivedFrame = Result<Frame<Bytes>, BoxError>;

impl<B> RequestBody<B> {
    pub(crate) fn new(body: B, call: Option<Call>, progress: Arc<RequestProgress>, timeout: Duration) -> Self {
        Self {
            first_data: None,
            body,
            message_counter: MessageCounter::default(),
            is_request_stream: call.as_ref().is_some_and(|call| call.method().kind == "bidi_stream"),
            call,
            progress,
            bytes: 0,
            timeout,
            timer: None,
            frames_put_back: Vec::new().into_iter(),
        }
    }

    /// For a stream of requests that has no metrics.
    pub(crate) fn of_stream(body: B, client: &Client) -> Self {
        let mut body = Self::new(body, None, Arc::new(RequestProgress::new(client)), RECEIVE_TIMEOUT);
        body.is_request_stream = true;
        body
    }

    pub(crate) fn with_first_data(mut self, first_data: Option<Bytes>) -> Self {
        self.first_data = first_data;
        self
    }

    /// Takes back frames that were already read from this body. The next reader gets them again.
    pub(crate) fn put_back(&mut self, frames: Vec<ReceivedFrame>) {
        self.frames_put_back = frames.into_iter();
    }

    /// Fails if the client must not use more memory.
    fn on_data(&mut self, data: &[u8]) -> Result<(), Status> {
        let messages = match &self.call {
            Some(call) => self.message_counter.add(data, &call.method().received),
            None => self.message_counter.count(data).messages,
        };
        self.progress.messages.fetch_add(messages, Relaxed);
        self.bytes += data.len();
        if let Some(stages) = self.call.as_ref().and_then(|call| call.stages.as_ref()) {
            stages.request_bytes.store(self.bytes as u64, Relaxed);
        }
        if self.is_request_stream && messages > 0 {
            self.bytes = self.message_counter.partial_bytes();
            self.timer = None;
        }
        // Count the whole message as soon as its length is known, so that no more messages are received at the same
        // time than there is memory for.
        let announced = self.message_counter.announced_bytes().min(ANNOUNCED_BYTES_MAX);
        let bytes = self.bytes.max(announced);
        let memory = &self.progress.memory;
        // Refuse the message now. If it had to wait for memory, its data would block all other calls of the connection.
        let is_new_large_message = bytes > LARGE_MESSAGE_BYTES && memory.bytes() == 0;
        if is_new_large_message && memory.client().must_refuse() {
            let text = "etcdserver: too many requests: this client already uses more than its share of the memory";
            let refusal = Status::resource_exhausted(text);
            // The metrics read the error kind and remove it from the status. Without metrics, it would reach the
            // client.
            return Err(if self.call.is_some() { status::with_kind(CallError::AboveShare, refusal) } else { refusal });
        }
        memory.resize(bytes);
        Ok(())
    }

    /// Called when more data is expected but has not arrived yet. Fails if the call must not wait any longer.
    fn on_wait(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        if self.is_request_stream && self.bytes == 0 {
            return Ok(()); // the client may pause between two requests
        }
        stages::enter(Stage::Client, Instant::now());
        let timeout = self.timeout;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        match timer.as_mut().poll(cx) {
            Poll::Ready(()) => Err(Status::deadline_exceeded("etcdserver: the request did not arrive in time")),
            Poll::Pending => Ok(()),
        }
    }
}

impl<B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin> http_body::Body for RequestBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ReceivedFrame>> {
        let this = &mut *self;
        if let Some(frame) = this.frames_put_back.next() {
            return Poll::Ready(Some(frame));
        }
        let polled = match this.first_data.take() {
            Some(data) => Poll::Ready(Some(Ok(Frame::data(data)))),
            None => Pin::new(&mut this.body).poll_frame(cx),
        };
        // The timer exists only if the call has had to wait.
        let has_waited = this.timer.is_some();
        if has_waited
            && polled.is_ready()
            && let Some(call) = &this.call
        {
            let now = Instant::now();
            this.progress.upload_millis.store((now - call.began).as_millis() as u64, Relaxed);
            stages::enter(Stage::Handler, now);
        }
        match polled {
            Poll::Ready(Some(Ok(frame))) => {
                let checked = frame.data_ref().map_or(Ok(()), |data| this.on_data(data));
                Poll::Ready(Some(checked.map(|()| frame).map_err(BoxError::from)))
            }
            Poll::Ready(Some(Err(e))) => {
                this.progress.is_broken.store(true, Relaxed);
                Poll::Ready(Some(Err(e.into())))
            }
            Poll::Ready(None) => {
                this.timer = None;
                Poll::Ready(None)
            }
            Poll::Pending => match this.on_wait(cx) {
                Ok(()) => Poll::Pending,
                Err(refused) => Poll::Ready(Some(Err(refused.into()))),
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        self.frames_put_back.len() == 0 && self.first_data.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<B> Drop for RequestBody<B> {
    fn drop(&mut self) {
        // Like etcd, count the end of the client's stream as one more received message.
        if self.is_request_stream
            && let Some(call) = &self.call
        {
            call.method().received.add(1, 0);
        }
    }
}

/// A future that completes when a stream must end. Its result is the stream's final status.
pub(crate) type Interrupt = Pin<Box<dyn Future<Output = Status> + Send>>;

struct ResponseBody {
    body: Body,
    /// The part of the body's last data frame that has not been sent yet.
    unsent_data: Bytes,
    message_counter: MessageCounter,
    call: Call,
    /// Counts the memory of the frames. `None` if `body` does that.
    client: Option<Client>,
    origin: Origin,
    /// Ends a stream when it has nothing to send. All streams have this, so it must not cost a task.
    sent_away: Option<Interrupt>,
    /// The time until the response began. The rest depends on how fast the client reads.
    waited: Duration,
    is_end_recorded: bool,
    _long_call: Option<LongCall>,
}

impl ResponseBody {
    /// Records the final status of the call. Has no effect if it is already recorded.
    fn record_end(&mut self, error: Option<&Status>) {
        if !std::mem::replace(&mut self.is_end_recorded, true) {
            self.call.record_end(&self.origin, error, self.waited);
        }
    }

    /// A list is read while it is sent. All other responses are complete, and only wait for their client.
    fn enter_stage(&self, next: Stage) {
        if let Some(stages) = self.call.stages.as_ref().filter(|stages| stages.class() == Class::List) {
            stages.enter(next, Instant::now());
        }
    }

    fn is_within_message(&self) -> bool {
        !self.unsent_data.is_empty() || self.message_counter.partial_bytes() > 0
    }

    fn next_frame(&mut self) -> Frame<Bytes> {
        let bytes = self.unsent_data.len().min(FRAME_BYTES_MAX);
        Frame::data(self.unsent_data.split_to(bytes))
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        if !this.unsent_data.is_empty() {
            return Poll::Ready(Some(Ok(this.next_frame())));
        }
        this.enter_stage(Stage::Read);
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        match polled {
            Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                Ok(data) => {
                    this.enter_stage(Stage::Client);
                    if let Some(stages) = &this.call.stages {
                        stages.response_bytes.fetch_add(data.len() as u64, Relaxed);
                    }
                    this.message_counter.add(&data, &this.call.method().sent);
                    this.origin.owner.take_sent(data.len());
                    this.unsent_data = match &this.client {
                        Some(client) => client.hold_data(data),
                        None => data,
                    };
                    Poll::Ready(Some(Ok(this.next_frame())))
                }
                Err(mut frame) => {
                    if let Some(trailers) = frame.trailers_mut() {
                        // Almost all calls succeed, and creating a `Status` takes much longer than this comparison.
                        if trailers.get(headers::STATUS).is_some_and(|status| status == "0") {
                            this.record_end(None);
                        } else {
                            let status = Status::from_header_map(trailers).unwrap_or_else(|| Status::unknown(""));
                            this.record_end(Some(&status));
                            if this.is_within_message() {
                                return Poll::Ready(Some(Err(reset(status, h2::Reason::REFUSED_STREAM))));
                            }
                            trailers.remove(headers::ERROR_KIND);
                        }
                    }
                    Poll::Ready(Some(Ok(frame)))
                }
            },
            Poll::Ready(Some(Err(status))) => {
                this.record_end(Some(&status));
                Poll::Ready(Some(Err(status)))
            }
            Poll::Ready(None) => {
                this.record_end(None);
                Poll::Ready(None)
            }
            Poll::Pending => {
                let Some(sent_away) = &mut this.sent_away else { return Poll::Pending };
                let status = std::task::ready!(sent_away.as_mut().poll(cx));
                this.record_end(Some(&status));
                this.body = Body::empty();
                Poll::Ready(Some(Ok(body::trailers(&status))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.unsent_data.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        // If the end is not recorded yet, the client has disconnected. A unary call still counts as successful, because
        // its response was complete.
        self.record_end(self.call.method().is_stream().then(|| Status::cancelled("")).as_ref());
    }
}

/// The body of a stream that an [`Interrupt`] can end.
///
/// A task waits for the interrupt and then releases the stream's resources. The body cannot do this itself, because the
/// HTTP library does not poll a body while its client accepts no data.
struct InterruptibleBody {
    stream: Arc<Mutex<InterruptibleState>>,
    task: AbortHandle,
}

/// The part of an [`InterruptibleBody`] that its task also uses.
struct InterruptibleState {
    /// `None` after the interrupt.
    body: Option<ResponseBody>,
    /// The trailers or the reset that ends the interrupted response. `None` before the interrupt, and after it was
    /// sent.
    end: Option<Result<Frame<Bytes>, Status>>,
    /// Wakes the HTTP library, which then sends the status.
    waker: Option<Waker>,
}

fn lock(stream: &Mutex<InterruptibleState>) -> MutexGuard<'_, InterruptibleState> {
    stream.lock().unwrap_or_else(PoisonError::into_inner)
}

impl InterruptibleBody {
    fn new(body: ResponseBody, interrupt: Interrupt) -> Self {
        let stream = Arc::new(Mutex::new(InterruptibleState { body: Some(body), end: None, waker: None }));
        // A weak reference, so that this task does not keep a stream alive after its client has disconnected.
        let interrupted = Arc::downgrade(&stream);
        let task = tokio::spawn(async move {
            let status = interrupt.await;
            let Some(interrupted) = interrupted.upgrade() else { return };
            let (body, waker) = {
                let stream = &mut *lock(&interrupted);
                let Some(mut body) = stream.body.take_if(|body| !body.is_end_recorded) else { return };
                body.record_end(Some(&status));
                let end = if !body.is_within_message() {
                    Ok(body::trailers(&without_kind(status)))
                } else if status.code() == Code::DeadlineExceeded {
                    // Not `REFUSED_STREAM`, which makes the client retry after its deadline. etcd also sends `CANCEL`.
                    Err(reset(status, h2::Reason::CANCEL))
                } else {
                    Err(reset(status, h2::Reason::REFUSED_STREAM))
                };
                stream.end = Some(end);
                (body, stream.waker.take())
            };
            drop(body);
            if let Some(waker) = waker {
                waker.wake();
            }
        });
        Self { stream, task: task.abort_handle() }
    }
}

impl http_body::Body for InterruptibleBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let stream = &mut *lock(&self.stream);
        if let Some(body) = &mut stream.body {
            let polled = Pin::new(body).poll_frame(cx);
            stream.waker = polled.is_pending().then(|| cx.waker().clone());
            return polled;
        }
        Poll::Ready(stream.end.take())
    }

    fn is_end_stream(&self) -> bool {
        let stream = lock(&self.stream);
        stream.body.as_ref().map_or(stream.end.is_none(), http_body::Body::is_end_stream)
    }
}

impl Drop for InterruptibleBody {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use actd_kit::web::clients::Clients;
    use http_body_util::BodyExt;
    use tokio::{sync::oneshot, time::timeout};

    use super::*;

    /// A body that sends no data and never ends. Its channel is closed when it is dropped.
    struct SilentBody(#[allow(dead_code)] oneshot::Sender<()>);

    impl http_body::Body for SilentBody {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Pending
        }
    }

    /// The directory has the files of the origin's member.
    fn origin() -> (Origin, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let (node, _mailbox) = crate::node::test_support::test_node(dir.path());
        (
            Origin { local: node.local, owner: actd_kit::actor::Owner::new(1, "a"), address: None, runtime_number: 1 },
            dir,
        )
    }

    fn start_call(path: &str) -> Call {
        let metrics = Metrics::default();
        let method_index = metrics.rpcs.method_index(path).expect("the method exists");
        Call { metrics, method_index, began: Instant::now(), span: Span::NONE, stages: None }
    }

    #[test]
    fn the_member_must_answer_within_five_seconds() {
        let (origin, _dir) = origin();
        let failures = [4_900, 5_100].map(|millis| {
            origin.count_success(Duration::from_millis(millis));
            origin.local.metrics().rpcs.failures()
        });
        assert_eq!(failures, [0, 1]);
    }

    /// Begins a request with `data` and sends nothing more. Returns the status if the call is refused, or `None` if the
    /// server still waits for more data.
    async fn begin_request(path: &str, data: &'static [u8], request_timeout: Duration) -> Option<Code> {
        let first = tokio_stream::once(Ok::<_, Status>(Frame::data(Bytes::from_static(data))));
        let body = http_body_util::StreamBody::new(tokio_stream::StreamExt::chain(first, tokio_stream::pending()));
        let progress = Arc::new(RequestProgress::new(&Client::unlimited()));
        let mut body = RequestBody::new(body, Some(start_call(path)), progress, request_timeout);
        assert!(body.frame().await.expect("a frame").is_ok());
        let refused =
            timeout(Duration::from_millis(300), body.frame()).await.ok()?.expect("a frame").expect_err("refused");
        Some(Status::from_error(refused).code())
    }

    #[tokio::test]
    async fn incomplete_requests_are_refused() {
        const INCOMPLETE_MESSAGE: &[u8] = b"\0\0\0\0\x08half";
        const COMPLETE_MESSAGE: &[u8] = b"\0\0\0\0\x04full";
        const MESSAGE_AND_HEAD: &[u8] = b"\0\0\0\0\x04full\0\0\0\0\x08";
        const SHORT: Duration = Duration::from_millis(10);
        for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch"] {
            assert_eq!(begin_request(path, INCOMPLETE_MESSAGE, SHORT).await, Some(Code::DeadlineExceeded), "{path}");
            assert_eq!(begin_request(path, INCOMPLETE_MESSAGE, Duration::from_secs(60)).await, None, "{path}");
        }
        // The client of a stream may pause between two requests.
        assert_eq!(begin_request("/etcdserverpb.Watch/Watch", COMPLETE_MESSAGE, Duration::ZERO).await, None);
        // The next request has begun, but only its head has arrived.
        let refused = begin_request("/etcdserverpb.Watch/Watch", MESSAGE_AND_HEAD, SHORT).await;
        assert_eq!(refused, Some(Code::DeadlineExceeded));
    }

    #[tokio::test]
    async fn a_slow_upload_is_not_the_fault_of_the_member() {
        let took = Duration::from_secs(6);
        let call = Call { began: Instant::now() - took, ..start_call("/etcdserverpb.KV/Put") };
        let progress = Arc::new(RequestProgress::new(&Client::unlimited()));
        let late_message = futures_util::stream::once(Box::pin(async {
            tokio::task::yield_now().await;
            Ok::<_, Status>(Frame::data(Bytes::from_static(b"\0\0\0\0\x04full")))
        }));
        let body = http_body_util::StreamBody::new(late_message);
        RequestBody::new(body, Some(call.clone()), progress.clone(), took).frame().await.unwrap().unwrap();
        let (origin, _dir) = origin();
        assert_eq!(
            PendingCall::new(call.clone(), origin, &progress, Duration::ZERO).waited(&call, took),
            Duration::ZERO
        );
    }

    #[tokio::test]
    async fn memory_of_a_message_is_held_until_its_call_has_a_response() {
        let clients = Clients::new(10, 16 << 20);
        let client = clients.open(None, true).await.expect("a free connection").client.clone();
        let progress = Arc::new(RequestProgress::new(&client));
        // The head announces 1 MiB, of which 4 bytes have arrived.
        let frames = [Ok::<_, Status>(Frame::data(Bytes::from_static(b"\0\0\x10\0\0part")))];
        let body = http_body_util::StreamBody::new(tokio_stream::iter(frames));
        let call = start_call("/etcdserverpb.KV/Put");
        let mut body = RequestBody::new(body, Some(call), progress.clone(), Duration::from_secs(60));
        assert!(body.frame().await.expect("a frame").is_ok());
        drop(body);
        assert_eq!(clients.memory_used(), 1 << 20);
        drop(progress);
        assert_eq!(clients.memory_used(), 0);
    }

    #[tokio::test]
    async fn interrupted_stream_is_released_even_if_its_client_accepts_no_data() {
        let (held, released) = oneshot::channel();
        let call = start_call("/etcdserverpb.Watch/Watch");
        let interrupt: Interrupt = Box::pin(async { Status::deadline_exceeded("late") });
        let response = http::Response::new(Body::new(SilentBody(held)));
        let request = RequestProgress::new(&Client::unlimited());
        let (origin, _dir) = origin();
        let call = PendingCall::new(call, origin, &request, Duration::ZERO);
        let mut response = call.meter(response, Duration::ZERO, Some(interrupt), Client::unlimited());
        timeout(Duration::from_secs(10), released).await.expect("in time").expect_err("the body is dropped");
        let trailers = response.body_mut().frame().await.expect("a frame").expect("no error").into_trailers();
        assert_eq!(trailers.expect("trailers")["grpc-status"], "4");
        assert!(response.body_mut().frame().await.is_none());
    }

    #[tokio::test]
    async fn only_an_error_within_a_message_resets_the_stream() {
        for (data, is_reset) in [(&b"\0\0\0\0\x08half"[..], true), (b"\0\0\0\0\x04full", false)] {
            let frames = [Frame::data(Bytes::from_static(data)), body::trailers(&Status::out_of_range("compacted"))];
            let body = http_body_util::StreamBody::new(tokio_stream::iter(frames.map(Ok::<_, Status>)));
            let (request, (origin, _dir)) = (RequestProgress::new(&Client::unlimited()), origin());
            let call = PendingCall::new(start_call("/etcdserverpb.KV/Range"), origin, &request, Duration::ZERO);
            let response = call.meter(http::Response::new(Body::new(body)), Duration::ZERO, None, Client::unlimited());
            let error = response.into_body().collect().await.err();
            let reason = error.and_then(|e| std::error::Error::source(&e)?.downcast_ref::<h2::Error>()?.reason());
            assert_eq!(reason, is_reset.then_some(h2::Reason::REFUSED_STREAM));
        }
    }

    #[test]
    fn message_count_does_not_depend_on_the_size_of_chunks() {
        let data = [b"\0\0\0\0\x03abc".as_slice(), b"\0\0\0\0\0", b"\x01\0\0\x01\0", &[7; 256]].concat();
        for chunk_bytes in 1..data.len() {
            let mut counter = MessageCounter::default();
            let counts = data.chunks(chunk_bytes).map(|chunk| counter.count(chunk));
            let total =
                counts.fold((0, 0), |(messages, bytes), counted| (messages + counted.messages, bytes + counted.bytes));
            assert_eq!(total, (3, 259), "in chunks of {chunk_bytes}");
        }
        let mut counter = MessageCounter::default();
        assert_eq!(
            counter.count(&data[..data.len() - 1]),
            Counted { messages: 2, bytes: 258 },
            "the last message is incomplete"
        );
    }
}
