//! Sends POST requests to another member. Each request contains one raft message from a queue (the pipeline), or a
//! database snapshot.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use actd_client::pb::raftpb::Message;
use actd_kit::go::Url;
use actd_store::cluster::ids::hex;
use bytes::{Bytes, BytesMut};
use http::{Method, Response, StatusCode, header};
use http_body_util::Full;
use hyper::{
    body::{self, Body, Frame, SizeHint},
    client::conn::http1::SendRequest,
};
use prost::Message as _;

use super::{
    codec, dial, message_bytes, metrics::PeerMetrics, reader::read_refusal_text, status::PeerUrls, wire::TransportState,
};
use crate::snapshot::Database;

/// Limit on messages in the pipeline's queue.
const QUEUE_MAX: usize = 64;
/// Limit on the total size of the messages in the pipeline's queue. An empty queue accepts a message of any size.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Number of workers that take messages from the queue. Each worker sends one POST request at a time.
pub(crate) const PIPELINE_WORKERS: usize = 4;

/// The member that receives the POST requests.
#[derive(Clone)]
pub(crate) struct PostTarget {
    pub shared: Arc<TransportState>,
    pub metrics: Arc<PeerMetrics>,
    pub urls: Arc<PeerUrls>,
    pub id: u64,
}

/// The sending half of the pipeline's queue.
pub(crate) struct PipelineSender {
    messages: flume::Sender<Message>,
    queued_bytes: Arc<AtomicUsize>,
}

/// Takes messages from the pipeline's queue and sends them as POST requests. [`PIPELINE_WORKERS`] workers share one
/// queue.
#[derive(Clone)]
pub(crate) struct PipelineWorker {
    messages: flume::Receiver<Message>,
    queued_bytes: Arc<AtomicUsize>,
}

pub(crate) fn new_pipeline() -> (PipelineSender, PipelineWorker) {
    let (sender, messages) = flume::bounded(QUEUE_MAX);
    let queued_bytes = Arc::new(AtomicUsize::new(0));
    (PipelineSender { messages: sender, queued_bytes: queued_bytes.clone() }, PipelineWorker { messages, queued_bytes })
}

impl PipelineSender {
    /// Queues the message. Returns false if the queue is full.
    pub(crate) fn try_push(&self, message: Message) -> bool {
        let bytes = message_bytes(&message);
        let queued = self.queued_bytes.fetch_add(bytes, Relaxed);
        let accepted = (queued == 0 || queued + bytes <= QUEUE_BYTES_MAX) && self.messages.try_send(message).is_ok();
        if !accepted {
            self.queued_bytes.fetch_sub(bytes, Relaxed);
        }
        accepted
    }
}

impl PipelineWorker {
    /// Runs until the [`PipelineSender`] is dropped and the queue is empty.
    pub(crate) async fn run(self, target: PostTarget) {
        let mut idle = None;
        while let Ok(message) = self.messages.recv_async().await {
            self.queued_bytes.fetch_sub(message_bytes(&message), Relaxed);
            let body = Bytes::from(message.encode_to_vec());
            match target.post_message(&body, &mut idle).await {
                Ok(()) => {
                    target.metrics.status.mark_connected();
                    target.metrics.sent_bytes.increment(body.len() as u64);
                }
                Err(reason) => {
                    target.record_failure(&reason, "message");
                    target.shared.events.on_unreachable(target.id);
                }
            }
        }
    }
}

/// The error of a POST request that got no response.
struct PostError {
    reason: String,
    /// True if no byte of the request was sent.
    never_sent: bool,
}

/// The open connection of a worker between two requests, and its URL.
type IdleConnection = Option<(Url, SendRequest<Full<Bytes>>)>;

impl PostTarget {
    fn record_failure(&self, reason: &str, kind: &str) {
        self.metrics.status.mark_disconnected();
        self.metrics.sent_failures.increment(1);
        tracing::debug!(peer = hex(self.id), "cannot post a {kind}: {reason}");
    }

    async fn post_message(&self, body: &Bytes, idle: &mut IdleConnection) -> Result<(), String> {
        let url = self.urls.current().ok_or("no URL")?;
        if let Some((idle_url, mut connection)) = idle.take()
            && idle_url == url
            && connection.ready().await.is_ok()
        {
            match self.post_on_connection(&mut connection, &url, body).await {
                Ok(response) => return self.finish_post(response, url, connection, idle).await,
                // The other member closed the idle connection before anything was sent, so it is safe to use a new
                // connection.
                Err(PostError { never_sent: true, .. }) => {}
                // The message may have arrived, so do not send it again: a forwarded proposal must not take effect
                // twice.
                Err(PostError { reason, .. }) => {
                    self.urls.mark_failed(&url);
                    return Err(reason);
                }
            }
        }
        let post_on_new_connection = async {
            let mut connection =
                dial::connect(&url, self.shared.post_options()).await.map_err(|e| dial::error_chain(&e))?;
            let response = self.post_on_connection(&mut connection, &url, body).await.map_err(|e| e.reason)?;
            Ok((response, connection))
        };
        match post_on_new_connection.await {
            Ok((response, connection)) => self.finish_post(response, url, connection, idle).await,
            Err(reason) => {
                self.urls.mark_failed(&url);
                Err(reason)
            }
        }
    }

    async fn post_on_connection(
        &self,
        connection: &mut SendRequest<Full<Bytes>>,
        url: &Url,
        body: &Bytes,
    ) -> Result<Response<body::Incoming>, PostError> {
        let request = self
            .shared
            .request(Method::POST, url, "/raft")
            .header(header::CONTENT_TYPE, "application/protobuf")
            .body(Full::new(body.clone()))
            .map_err(|e| PostError { reason: e.to_string(), never_sent: false })?;
        connection.try_send_request(request).await.map_err(|mut e| {
            let never_sent = e.take_message().is_some();
            PostError { reason: dial::error_chain(e.error()), never_sent }
        })
    }

    /// Checks the response. After a success, keeps the connection in `idle` for the next message.
    async fn finish_post(
        &self,
        response: Response<body::Incoming>,
        url: Url,
        connection: SendRequest<Full<Bytes>>,
        idle: &mut IdleConnection,
    ) -> Result<(), String> {
        let result = self.check_response(response).await;
        match result {
            Ok(()) => *idle = Some((url, connection)),
            Err(_) => self.urls.mark_failed(&url),
        }
        result
    }

    async fn check_response(&self, response: Response<body::Incoming>) -> Result<(), String> {
        match response.status() {
            StatusCode::NO_CONTENT => Ok(()),
            StatusCode::FORBIDDEN => {
                self.shared.on_own_removal(self.id);
                Err("the peer says that this member has been removed from the cluster".to_owned())
            }
            status => Err(format!("{status}: {}", read_refusal_text(response.into_body()).await)),
        }
    }

    /// Sends a database snapshot to the other member, and then tells raft whether it was delivered. `request` is the
    /// `MsgSnap` that this member's raft wants to send.
    pub(crate) async fn send_snapshot(self, request: Message) {
        let transfer = self.metrics.snapshots_sent.start();
        let peer = hex(self.id);
        let sent = async {
            let mut opening = self.shared.databases.open(request);
            let (message, database) = loop {
                // The other member is not to blame for this time, so it counts as progress.
                self.metrics.snapshot_steps.fetch_add(1, Relaxed);
                if let Ok(opened) = tokio::time::timeout(Duration::from_secs(1), &mut opening).await {
                    break opened.map_err(|e| format!("cannot open the database: {e}"))?;
                }
            };
            tracing::info!(peer, index = snapshot_index(&message), "sending a database snapshot");
            self.post_snapshot(&message, database).await
        };
        let delivered = match sent.await {
            Ok(bytes) => {
                transfer.mark_succeeded();
                self.metrics.status.mark_connected();
                tracing::info!(peer, bytes, "sent a database snapshot");
                true
            }
            Err(reason) => {
                self.record_failure(&reason, "snapshot");
                tracing::warn!(peer, "cannot send a database snapshot: {reason}");
                false
            }
        };
        if !delivered {
            self.metrics.snapshot_failures.fetch_add(1, Relaxed);
            self.shared.events.on_unreachable(self.id);
        }
        self.shared.events.on_snapshot_sent(self.id, delivered);
    }

    /// Returns the number of sent bytes.
    async fn post_snapshot(&self, message: &Message, database: Database) -> Result<usize, String> {
        let url = self.urls.current().ok_or("no URL")?;
        let mut head = BytesMut::new();
        codec::put_length_prefixed(message, &mut head);
        let sent_bytes = Arc::new(AtomicUsize::new(0));
        let body = SnapshotBody {
            length: database.length.map(|length| length + head.len() as u64),
            head: Some(head.freeze()),
            database,
            sent_bytes: sent_bytes.clone(),
            metrics: self.metrics.clone(),
        };
        let posted = async {
            let mut connection =
                dial::connect(&url, self.shared.post_options()).await.map_err(|e| dial::error_chain(&e))?;
            let request = self
                .shared
                .request(Method::POST, &url, "/raft/snapshot")
                .header(header::CONTENT_TYPE, "application/octet-stream")
                .body(body)
                .map_err(|e| e.to_string())?;
            let response = connection.send_request(request).await.map_err(|e| dial::error_chain(&e))?;
            self.check_response(response).await
        };
        posted.await.inspect_err(|_| self.urls.mark_failed(&url))?;
        Ok(sent_bytes.load(Relaxed))
    }
}

fn snapshot_index(message: &Message) -> u64 {
    message.snapshot.as_ref().and_then(|s| s.metadata.as_ref()).map_or(0, |m| m.index())
}

/// The body of the POST request that sends a database snapshot: the encoded raft message, followed by the database.
struct SnapshotBody {
    /// Number of bytes in the whole body, which is sent as its `Content-Length`.
    length: Option<u64>,
    head: Option<Bytes>,
    database: Database,
    sent_bytes: Arc<AtomicUsize>,
    metrics: Arc<PeerMetrics>,
}

impl Body for SnapshotBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let next = match self.head.take() {
            Some(head) => Poll::Ready(Some(Ok(head))),
            None => self.database.chunks.poll_recv(cx),
        };
        next.map_ok(|bytes| {
            self.sent_bytes.fetch_add(bytes.len(), Relaxed);
            self.metrics.snapshot_steps.fetch_add(1, Relaxed);
            self.metrics.sent_bytes.increment(bytes.len() as u64);
            Frame::data(bytes)
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.length.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
