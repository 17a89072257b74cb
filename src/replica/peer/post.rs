//! Sends POST requests to another member. Each request contains one raft message from a queue (the pipeline), or a
//! database snapshot.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc, Mutex, PoisonError,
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
use tokio::time::{Instant, sleep, timeout};

use super::{
    codec, dial, identity, message_bytes,
    metrics::PeerMetrics,
    reader::read_refusal_text,
    resume::{self, SentChunks},
    status::PeerUrls,
    wire::{STREAM_IO_TIMEOUT, TransportState},
};
use crate::{
    raft::SnapshotRequest,
    snapshot::{Database, Format, transfer::NO_ROOM},
};

/// Time between a snapshot that has failed and the next one.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time between two snapshots for a member that has no room for them.
const NO_ROOM_RETRY_DELAY: Duration = Duration::from_secs(5);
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
        // A request to an old address can fail after the member has connected again. Nothing would correct the status then.
        if !self.metrics.has_message_stream.load(Relaxed) {
            self.metrics.status.mark_disconnected();
        }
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

    /// Sends a database snapshot to the other member, and then tells raft whether it was delivered. `message` is the
    /// `MsgSnap` that this member's raft wants to send.
    pub(crate) async fn send_snapshot(self, request: SnapshotRequest, message: Message) {
        let transfer = self.metrics.snapshots_sent.start();
        let peer = hex(self.id);
        let sent = async {
            let accepts_records = self.metrics.report.lock().unwrap_or_else(PoisonError::into_inner).runs_actd();
            let format = if accepts_records { Format::Records } else { Format::File };
            let mut opening = self.shared.databases.open(message, format);
            let (message, database) = loop {
                // Opening the database counts as progress, because the receiver does not cause this delay.
                self.metrics.snapshot_steps.fetch_add(1, Relaxed);
                if let Ok(opened) = timeout(Duration::from_secs(1), &mut opening).await {
                    break opened.map_err(|e| format!("cannot open the database: {e}"))?;
                }
            };
            tracing::info!(peer, index = snapshot_index(&message), "sending a database snapshot");
            self.post_snapshot(&message, database, format).await
        };
        let delivered = match sent.await {
            Ok(bytes) => {
                transfer.mark_succeeded();
                self.metrics.status.mark_connected();
                tracing::info!(peer, bytes, "sent a database snapshot");
                true
            }
            Err(reason) => {
                // The pause below does not count as a transfer in progress.
                drop(transfer);
                self.metrics.snapshot_failures.fetch_add(1, Relaxed);
                self.record_failure(&reason, "snapshot");
                tracing::warn!(peer, "cannot send a database snapshot: {reason}");
                self.shared.events.on_unreachable(self.id);
                // Raft starts the next transfer as soon as it learns of the failure.
                sleep(if reason.contains(NO_ROOM) { NO_ROOM_RETRY_DELAY } else { RETRY_DELAY }).await;
                false
            }
        };
        self.shared.events.on_snapshot_sent(request, delivered);
    }

    /// Returns the size of the database.
    async fn post_snapshot(&self, message: &Message, database: Database, format: Format) -> Result<u64, String> {
        let mut head = BytesMut::new();
        codec::put_length_prefixed(message, &mut head);
        let transfer_id = (format == Format::Records).then(identity::random);
        let shared_chunks = Arc::new(Mutex::new(SentChunks::new(database.chunks, transfer_id.is_some())));
        let chunks = || shared_chunks.lock().unwrap_or_else(PoisonError::into_inner);
        let path = if transfer_id.is_some() { resume::RECORDS_PATH } else { "/raft/snapshot" };
        let (head, mut position, mut progress_time) = (head.freeze(), 0, Instant::now());
        loop {
            let url = self.urls.current().ok_or("no URL")?;
            let body = SnapshotBody {
                length: database.length.map(|length| length + head.len() as u64),
                head: Some(head.clone()),
                chunks: shared_chunks.clone(),
                position,
                metrics: self.metrics.clone(),
            };
            let transfer = transfer_id.map(|id| (id, position));
            let reason = match self.post_transfer(&url, path, transfer, body).await {
                Ok(response) => {
                    self.check_response(response).await.inspect_err(|_| self.urls.mark_failed(&url))?;
                    return Ok(chunks().end);
                }
                Err(e) => dial::error_chain(&e),
            };
            self.urls.mark_failed(&url);
            let (can_resume, sent) = {
                let chunks = chunks();
                (chunks.can_resume, chunks.end)
            };
            let Some(id) = transfer_id.filter(|_| can_resume && sent > 0) else { return Err(reason) };
            let Some(received) = self.ask_position(id).await.map_err(|e| format!("{reason}; {e}"))? else {
                return Ok(sent);
            };
            if !chunks().has(received) {
                return Err(format!("{reason}; too many bytes were lost to continue"));
            }
            if received > position {
                (position, progress_time) = (received, Instant::now());
            } else if progress_time.elapsed() > resume::IDLE_TIMEOUT {
                return Err(format!("{reason}; no more bytes arrive"));
            }
            tracing::info!(peer = hex(self.id), position, reason, "continuing a database snapshot on a new connection");
        }
    }

    /// Returns how many bytes of an interrupted transfer have arrived, or `None` if it has succeeded.
    async fn ask_position(&self, id: u64) -> Result<Option<u64>, String> {
        let deadline = Instant::now() + resume::RECONNECT_TIMEOUT;
        while Instant::now() < deadline {
            sleep(resume::RETRY_INTERVAL).await;
            let url = self.urls.current().ok_or("no URL")?;
            let ask = self.post_transfer(&url, resume::POSITION_PATH, Some((id, 0)), Full::<Bytes>::default());
            match timeout(STREAM_IO_TIMEOUT, ask).await {
                Ok(Ok(response)) if response.status() == StatusCode::OK => {
                    // This fails if the connection breaks again.
                    if let Ok(position) = read_refusal_text(response.into_body()).await.parse() {
                        return Ok(Some(position));
                    }
                }
                Ok(Ok(response)) => return self.check_response(response).await.map(|()| None),
                // The receiver's process has ended, so its incomplete store is lost.
                Ok(Err(e)) if e.kind() == io::ErrorKind::ConnectionRefused => return Err(dial::error_chain(&e)),
                Ok(Err(_)) | Err(_) => self.urls.mark_failed(&url),
            }
        }
        Err(format!("cannot continue within {:?}", resume::RECONNECT_TIMEOUT))
    }

    /// Posts on a new connection. `transfer` is the id and the position for [`resume::HEADER`].
    async fn post_transfer<B>(
        &self,
        url: &Url,
        path: &str,
        transfer: Option<(u64, u64)>,
        body: B,
    ) -> io::Result<Response<body::Incoming>>
    where
        B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + Unpin + 'static,
    {
        let mut connection = dial::connect(url, self.shared.post_options()).await?;
        let mut request =
            self.shared.request(Method::POST, url, path).header(header::CONTENT_TYPE, "application/octet-stream");
        if let Some((id, position)) = transfer {
            request = request.header(resume::HEADER, format!("{id}/{position}"));
        }
        let request = request.body(body).map_err(io::Error::other)?;
        connection.send_request(request).await.map_err(|e| io::Error::other(dial::error_chain(&e)))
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
    chunks: Arc<Mutex<SentChunks>>,
    /// The next byte of the database.
    position: u64,
    metrics: Arc<PeerMetrics>,
}

impl Body for SnapshotBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let next = match self.head.take() {
            Some(head) => Poll::Ready(Some(Ok(head))),
            None => {
                let next = self.chunks.lock().unwrap_or_else(PoisonError::into_inner).poll_at(self.position, cx);
                if let Poll::Ready(Some(Ok(chunk))) = &next {
                    self.position += chunk.len() as u64;
                }
                next
            }
        };
        next.map_ok(|bytes| {
            self.metrics.snapshot_steps.fetch_add(1, Relaxed);
            self.metrics.sent_bytes.increment(bytes.len() as u64);
            Frame::data(bytes)
        })
    }

    fn size_hint(&self) -> SizeHint {
        self.length.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
