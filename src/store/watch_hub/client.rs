//! The side of a watch hub that RPC handlers use: [`HubClient`] opens a stream, which consists of [`Requests`] and
//! [`Responses`].

use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
};

use actd_client::pb::etcdserverpb::{WatchRequest, WatchResponse};
use futures_channel::mpsc;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::oneshot;
use tonic::Status;

use super::{
    Response, SlowWatcher, StreamClient, StreamId, StreamUsage, WatcherSample,
    hints::{Hint, HintQueue, PrefixId},
    messages::{HubRequest, HubSender, QueuedResponse, ResponseSender},
    queues::Report,
};
use crate::request::stages::Stages;

/// Sends messages of RPC handlers to the hub.
#[derive(Clone)]
pub struct HubClient {
    pub(super) sender: HubSender,
    /// Each time the connection of a stream has taken responses of this total size, the stream reports them to the hub.
    pub(super) report_threshold_bytes: usize,
    pub(super) hints: Arc<HintQueue>,
    pub(super) report: Arc<Report>,
}

impl HubClient {
    /// Opens a stream. Returns `None` if the hub has stopped.
    pub async fn open(&self, client: StreamClient) -> Option<(Requests, Responses)> {
        let (responses_tx, responses_rx) = mpsc::unbounded();
        let (stream_id_tx, stream_id_rx) = oneshot::channel();
        // If the hub has stopped, the request is dropped, which closes the channel for the answer.
        self.sender.control(HubRequest::Open { client, responses: responses_tx.clone(), stream_id_tx });
        let stream = stream_id_rx.await.ok()?;

        let (disconnect_tx, disconnect_rx) = oneshot::channel();
        let requests = Requests { stream, hub: self.clone(), responses: responses_tx, disconnect: disconnect_rx };
        let responses = Responses {
            queue: responses_rx,
            unreported_bytes: 0,
            stream,
            hub: self.clone(),
            _disconnect_tx: disconnect_tx,
        };
        Some((requests, responses))
    }

    /// Ends all open streams with an error status.
    pub fn end_streams(&self, status: Status) {
        self.sender.control(HubRequest::EndStreams(Box::new(status)));
    }

    /// Passes the hint to the hub if the hub has a watcher to which the hint applies.
    pub fn offer_hint(&self, hint: Hint) {
        let needs_message = self.hints.offer(hint);
        if needs_message {
            self.sender.control(HubRequest::Hint(hint.prefix));
        }
    }

    /// Returns up to `limit` of the prefixes for which the hub accepts hints.
    pub fn watched_prefixes(&self, limit: usize) -> Vec<PrefixId> {
        self.hints.prefixes(limit)
    }

    /// Returns the slowest watchers. The hub computes them at most twice per second.
    pub fn lag(&self) -> Arc<Vec<SlowWatcher>> {
        self.report.lag.load_full()
    }

    /// Returns the hub's last sample of its watchers. If the watchers have changed since, also asks the hub for a new
    /// sample.
    pub fn watcher_sample(&self) -> Arc<WatcherSample> {
        let sample = self.report.watcher_sample.load_full();
        if sample.changes != self.report.watcher_changes.load(Ordering::Relaxed) {
            self.sender.control(HubRequest::SampleWatchers);
        }
        sample
    }

    /// Returns a function that wakes the hub. The registry of actors calls it after a change of the hub's settings.
    pub fn wake_callback(&self) -> impl Fn() + Send + Sync + 'static {
        let sender = self.sender.clone();
        move || sender.wake()
    }
}

/// Sends the requests of a watch stream to the hub.
pub struct Requests {
    stream: StreamId,
    hub: HubClient,
    responses: ResponseSender,
    disconnect: oneshot::Receiver<Infallible>,
}

impl Requests {
    /// Sends a request to the hub and waits until the handler may read the next one. `permission_error` is the error
    /// message if the client lacks the permission. Returns `None` if the hub has stopped or has closed the stream.
    pub async fn send(&self, request: WatchRequest, permission_error: Option<String>) -> Option<StreamUsage> {
        let (continue_tx, continue_rx) = oneshot::channel();
        let request = HubRequest::Request { stream: self.stream, request, permission_error, continue_tx };
        self.hub.sender.control(request);
        continue_rx.await.ok()
    }

    /// Ends the stream with an error status.
    pub fn end(&self, status: Status) {
        let _ = self.responses.unbounded_send(Err(Box::new(status)));
    }

    /// Polls whether the client has disconnected. Must not be called again after it has returned `Ready`.
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.disconnect.poll_unpin(cx).map(|_| ())
    }
}

/// A response, and the times of its stages if it was chosen for latency measurement.
type MeasuredResponse = (Response, Option<Arc<Stages>>);

/// The response stream of a Watch call.
pub struct Responses {
    pub(super) queue: mpsc::UnboundedReceiver<Result<Box<QueuedResponse>, Box<Status>>>,
    /// Size of the responses that the connection has taken since the last report to the hub.
    unreported_bytes: usize,
    stream: StreamId,
    hub: HubClient,
    /// Dropped together with the responses, when the client has disconnected. [`Requests::poll_closed`] detects this.
    _disconnect_tx: oneshot::Sender<Infallible>,
}

impl tokio_stream::Stream for Responses {
    type Item = Result<WatchResponse, Status>;

    fn poll_next(mut self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_response(cx).map_ok(|(response, _)| response.into_message())
    }
}

impl Responses {
    /// Like `poll_next`, but leaves long events in their shared, encoded buffer instead of splitting it into single
    /// events.
    pub fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<MeasuredResponse, Status>>> {
        let queued = match ready!(self.queue.poll_next_unpin(cx)) {
            Some(Ok(queued)) => queued,
            Some(Err(status)) => return Poll::Ready(Some(Err(*status))),
            None => return Poll::Ready(None),
        };
        self.unreported_bytes += queued.bytes;
        if self.unreported_bytes >= self.hub.report_threshold_bytes {
            let bytes = std::mem::take(&mut self.unreported_bytes);
            self.hub.sender.control(HubRequest::Dequeued { stream: self.stream, bytes });
        }
        if queued.pauses_stream {
            self.hub.sender.control(HubRequest::Resume { stream: self.stream });
        }
        Poll::Ready(Some(Ok((queued.response, queued.stages))))
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.hub.sender.control(HubRequest::Close { stream: self.stream });
    }
}
