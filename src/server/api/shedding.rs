//! The fast path of load shedding. Under overload, a rejection must cost much less than a get, or the member never catches up.
//!
//! So an overloaded member checks puts, ranges and transactions as soon as it has read them, before it creates a handler or a timer.
//! The handlers make the same check for all other calls, and for calls whose message has not arrived yet.

use std::{
    pin::Pin,
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use actd_kit::actor::shedding::WAIT_MIN;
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
    node::{self, Caller, KeyRequest, Replica, ShedState},
    telemetry::Span,
};

/// An extension of a request whose first frame was read here.
#[derive(Clone)]
struct FirstData {
    data: Bytes,
    shed_state: ShedState,
}

/// Decodes a message, and checks whether its call is shed. Returns `None` if the message is invalid.
type Decide = fn(&Replica, Caller, Bytes) -> Option<Result<ShedState, node::Error>>;

fn decision_for(path: &str) -> Option<Decide> {
    Some(match path.strip_prefix("/etcdserverpb.KV/")? {
        "Put" => |replica, caller, data| Some(replica.start_early(caller, KeyRequest::Put(&decode(data)?))),
        "Range" => |replica, caller, data| Some(replica.start_early(caller, KeyRequest::Range(&decode(data)?))),
        "Txn" => |replica, caller, data| Some(replica.start_early(caller, KeyRequest::Txn(&decode(data)?))),
        _ => return None,
    })
}

fn decode<M: Message + Default>(data: Bytes) -> Option<M> {
    unary::is_one_message(&data, usize::MAX).then(|| M::decode(data.slice(MESSAGE_HEAD_BYTES..)).ok())?
}

impl Handler {
    /// Returns the rejection if a gRPC call is shed at once. Otherwise the request must go to [`super::Routes::call`].
    pub(crate) fn shed_early<B>(&self, request: &mut Request<B>, sent_at: Instant) -> Option<Response<Body>>
    where
        B: http_body::Body<Data = Bytes> + Unpin,
    {
        let replica = &self.node.replica;
        if !replica.is_overloaded(&self.caller) {
            return None;
        }
        let decide = decision_for(request.uri().path())?;
        let method_index = replica.metrics().rpcs.method_index(request.uri().path())?;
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
        if waited >= WAIT_MIN {
            caller.set_waited(waited);
        }
        if let Ok(shed_state) = decide(replica, caller, data.clone()).unwrap_or(Ok(ShedState::Unchecked)) {
            request.extensions_mut().insert(FirstData { data, shed_state });
            return None;
        }
        self.note_start(waited, Some(timeout));
        self.node.traffic.count_call();
        let call = Call::start(&origin, method_index, now, Span::NONE);
        call.method().received.add(1, (data.len() - MESSAGE_HEAD_BYTES) as u64);
        call.record_refusal(&origin, &SHED, Duration::ZERO);
        Some(status::shed_response())
    }

    /// Records the wait and the timeout of a starting call, for the metrics and for the connection's backpressure.
    pub(super) fn note_start(&self, waited: Duration, timeout: Option<Duration>) {
        self.node.replica.metrics().call_waits.record(waited);
        self.client.note_wait(waited);
        if let Some(timeout) = timeout {
            self.client.note_timeout(timeout);
        }
    }
}

/// Attaches the wait of a call to its request, as the extension [`Waited`].
/// Returns the first frame of the body if [`Handler::shed_early`] has already read it.
pub(super) fn attach_wait<B>(request: &mut Request<B>, waited: Duration) -> Option<Bytes> {
    let first = request.extensions_mut().remove::<FirstData>();
    if waited >= WAIT_MIN {
        let shed_state = first.as_ref().map_or(ShedState::Unchecked, |first| first.shed_state);
        request.extensions_mut().insert(Waited { time: waited, shed_state });
    }
    first.map(|first| first.data)
}
