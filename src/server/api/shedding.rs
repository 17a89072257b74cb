//! The fast path of load shedding. Under overload, a rejection must cost much less than a get, or the member never
//! catches up.
//!
//! So an overloaded member checks puts, ranges and transactions as soon as it has read them, before it creates a
//! handler or a timer. The handlers make the same check for all other calls, and for calls whose message has not
//! arrived yet.

use std::{
    pin::Pin,
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use actd_kit::actor::stopwatch::LONG_WAIT;
use bytes::Bytes;
use http::{Request, Response, header::CONTENT_TYPE};
use prost::Message;
use tonic::body::Body;

use super::{
    Handler, Waited,
    body::MESSAGE_HEAD_BYTES,
    metered::Call,
    routes::timeout_of,
    status::{self, SHED},
    unary,
};
use crate::{
    admission::shedding::{Queue, QueuedCall, arrive_early},
    node::{self, Caller, KeyRequest, LocalMember},
    telemetry::Span,
};

/// An extension of a request whose first frame was read here.
#[derive(Clone)]
struct FirstData {
    data: Bytes,
    has_arrived: bool,
}

/// Decodes a message, and checks whether its call is shed. Returns `None` if the message is invalid.
type Decide = fn(&LocalMember, Caller, &Bytes) -> Option<Result<Option<QueuedCall>, node::Error>>;

fn decision_for(path: &str) -> Option<Decide> {
    Some(match path.strip_prefix("/etcdserverpb.KV/")? {
        "Put" => |local, caller, data| Some(arrive_early(local, caller, KeyRequest::Put(&decode(data)?), data.len())),
        "Range" => {
            |local, caller, data| Some(arrive_early(local, caller, KeyRequest::Range(&decode(data)?), data.len()))
        }
        "Txn" => |local, caller, data| Some(arrive_early(local, caller, KeyRequest::Txn(&decode(data)?), data.len())),
        _ => return None,
    })
}

fn decode<M: Message + Default>(data: &Bytes) -> Option<M> {
    unary::is_one_message(data, usize::MAX).then(|| M::decode(data.slice(MESSAGE_HEAD_BYTES..)).ok())?
}

/// The decision about a call that has no task yet.
pub(crate) enum Arrival {
    Shed(Response<Body>),
    /// The request must go to [`super::Routes::call`]. Drop the content when its task starts.
    Passed(QueuedCall),
}

impl Handler {
    /// Returns `None` if the handler of the call decides.
    pub(crate) fn shed_early<B>(&self, request: &mut Request<B>, sent_at: Instant) -> Option<Arrival>
    where
        B: http_body::Body<Data = Bytes> + Unpin,
    {
        let local = &self.node.local;
        let shedding = &local.limits().shedding;
        if !shedding.is_overloaded(Queue::Gets) && !shedding.is_overloaded(Queue::Writes) {
            return None;
        }
        let decide = decision_for(request.uri().path())?;
        let method_index = local.metrics().rpcs.method_index(request.uri().path())?;
        request.headers().get(CONTENT_TYPE).filter(|value| value.as_bytes().starts_with(b"application/grpc"))?;
        let timeout = timeout_of(request.headers()).ok()??;
        // After an error or the end of the body, the next poll has the same result.
        let polled = Pin::new(request.body_mut()).poll_frame(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(Some(Ok(frame))) = polled else { return None };
        let data = frame.into_data().ok()?;

        let now = Instant::now();
        let waited = now - sent_at;
        let origin = self.origin_of(request.headers());
        let mut caller = self.caller.clone();
        caller.owner = Some(origin.owner.clone());
        caller.deadline = Some(now + timeout);
        caller.set_waited(waited);
        if let Ok(queued) = decide(local, caller, &data).unwrap_or(Ok(None)) {
            request.extensions_mut().insert(FirstData { data, has_arrived: queued.is_some() });
            return queued.map(Arrival::Passed);
        }
        self.note_start(waited, Some(timeout));
        self.node.traffic.count_call();
        let call = Call::start(&origin, method_index, now, Span::NONE);
        call.method().received.add(1, (data.len() - MESSAGE_HEAD_BYTES) as u64);
        call.record_refusal(&origin, &SHED, Duration::ZERO);
        Some(Arrival::Shed(status::shed_response()))
    }

    /// Records the wait and the timeout of a starting call, for the metrics and for the connection's backpressure.
    pub(super) fn note_start(&self, waited: Duration, timeout: Option<Duration>) {
        self.node.local.metrics().call_waits.record(waited);
        self.client.note_wait(waited);
        self.client.set_backpressure_off(self.node.local.limits().shedding.is_off());
        if let Some(timeout) = timeout {
            self.client.note_timeout(timeout);
        }
    }
}

/// Attaches the wait of a call to its request, as the extension [`Waited`].
/// Returns the first frame of the body if [`Handler::shed_early`] has already read it.
pub(super) fn attach_wait<B>(request: &mut Request<B>, waited: Duration) -> Option<Bytes> {
    let first = request.extensions_mut().remove::<FirstData>();
    let has_arrived = first.as_ref().is_some_and(|first| first.has_arrived);
    if waited >= LONG_WAIT || has_arrived {
        request.extensions_mut().insert(Waited { time: waited, has_arrived });
    }
    first.map(|first| first.data)
}
