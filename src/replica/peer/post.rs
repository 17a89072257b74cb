//! The effects that send POST requests to another member. Each request contains one raft message, or a database
//! snapshot.

use std::{
    io,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
    time::Duration,
};

use actd_client::pb::raftpb::Message;
use actd_kit::go::Url;
use actd_store::cluster::ids::hex;
use bytes::{Bytes, BytesMut};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::{self, Body, Frame, SizeHint};
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};

use super::{
    actor::{Connection, IdleConnections, Target},
    codec, dial, identity,
    messages::Failure,
    metrics::PeerMetrics,
    reader::read_refusal_text,
    resume::{self, SentChunks},
    wire::STREAM_IO_TIMEOUT,
};
use crate::snapshotter::{
    Database, Format,
    transfer::{NO_ROOM, snapshot_index},
};

impl Target {
    pub(super) async fn post(&self, url: Url, message: Message, idle: &IdleConnections) -> Result<(), Failure> {
        let body = Bytes::from(message.encode_to_vec());
        drop(message);
        let request =
            self.shared.request(Method::POST, &url, "/raft").header(header::CONTENT_TYPE, "application/protobuf");
        let request = request.body(Full::new(body.clone())).map_err(Failure::other)?;
        let (connection, response) = self.send_post(&url, request, idle).await?;
        check_response(response).await?;
        idle.add(url, connection);
        self.peer.metrics.sent_bytes.increment(body.len() as u64);
        Ok(())
    }

    /// Sends the request on an idle connection, or else on a new one. Returns the connection with the response.
    async fn send_post(
        &self,
        url: &Url,
        request: Request<Full<Bytes>>,
        idle: &IdleConnections,
    ) -> Result<(Connection, Response<body::Incoming>), Failure> {
        if let Some(mut connection) = idle.take(url)
            && connection.ready().await.is_ok()
        {
            match connection.try_send_request(request.clone()).await {
                Ok(response) => return Ok((connection, response)),
                // The other member closed the idle connection before anything was sent, so a new one is safe.
                Err(e) if e.message().is_some() => {}
                // The message may have arrived. It is not sent again, because a proposal must not take effect twice.
                Err(e) => return Err(Failure::of_connection(e.error())),
            }
        }
        let connecting = dial::connect(url, self.shared.post_options());
        let mut connection = connecting.await.map_err(|e| Failure::of_connection(&e))?;
        let response = connection.send_request(request).await.map_err(|e| Failure::of_connection(&e))?;
        Ok((connection, response))
    }

    /// Sends a database snapshot to the other member. `message` is the `MsgSnap` that this member's raft wants to send.
    pub(super) async fn send_snapshot(self, message: Message, format: Format) -> Result<(), Failure> {
        let metrics = &self.peer.metrics;
        let peer = hex(self.id);
        let transfer = metrics.snapshots_sent.start();
        let mut opening = self.shared.databases.open(message, format);
        let (message, database) = loop {
            // Opening the database counts as progress, because the receiver does not cause this delay.
            metrics.snapshot_steps.fetch_add(1, Relaxed);
            if let Ok(opened) = timeout(Duration::from_secs(1), &mut opening).await {
                break opened.map_err(|e| Failure::other(format!("cannot open the database: {e}")))?;
            }
        };
        tracing::info!(peer, index = snapshot_index(&message), "sending a database snapshot");
        let bytes = self.post_snapshot(&message, database, format).await?;
        transfer.mark_succeeded();
        tracing::info!(peer, bytes, "sent a database snapshot");
        Ok(())
    }

    /// Returns the URL that the peer uses now. After a failure of the network, its streams look for one that works.
    fn current_url(&self) -> Result<Url, Failure> {
        self.peer.state.load().urls.first().cloned().ok_or_else(|| Failure::other("no URL"))
    }

    /// Posts the database, and resumes the transfer if its connection breaks. Returns the size of the database.
    async fn post_snapshot(&self, message: &Message, database: Database, format: Format) -> Result<u64, Failure> {
        let mut head = BytesMut::new();
        codec::put_length_prefixed(message, &mut head);
        // Only records can be resumed on a new connection. The id tells the receiver which transfer continues.
        let transfer_id = if format == Format::Records { Some(identity::random()) } else { None };
        let shared_chunks = Arc::new(Mutex::new(SentChunks::new(database.chunks, transfer_id.is_some())));
        let chunks = || shared_chunks.lock().unwrap_or_else(PoisonError::into_inner);
        let path = if transfer_id.is_some() { resume::RECORDS_PATH } else { "/raft/snapshot" };
        let head = head.freeze();
        let mut position = 0;
        let mut progress_time = Instant::now();
        loop {
            let body = SnapshotBody {
                length: database.length.map(|length| length + head.len() as u64),
                head: Some(head.clone()),
                chunks: shared_chunks.clone(),
                position,
                metrics: self.peer.metrics.clone(),
            };
            let transfer = transfer_id.map(|id| resume::TransferHeader { id, position });
            let url = self.current_url()?;
            let reason = match self.post_transfer(&url, path, transfer, body).await {
                Ok(response) => {
                    check_response(response).await?;
                    return Ok(chunks().end);
                }
                Err(e) => dial::error_chain(&e),
            };

            // The connection has broken. The transfer continues at the first byte that the receiver lacks.
            let failure = |detail: &str| Failure::other(format!("{reason}; {detail}"));
            let Some(id) = transfer_id else { return Err(Failure::other(reason)) };
            let SentChunks { can_resume, end: sent, .. } = *chunks();
            if !can_resume || sent == 0 {
                return Err(Failure::other(reason));
            }
            let received = match self.ask_position(id).await {
                Ok(Some(received)) => received,
                // The transfer has succeeded, and only its response was lost.
                Ok(None) => return Ok(sent),
                Err(no_room @ Failure::NoRoom(_)) => return Err(no_room),
                Err(e) => return Err(failure(&e.to_string())),
            };
            if !chunks().has(received) {
                return Err(failure("too much data was lost to resume the transfer"));
            }
            if received > position {
                position = received;
                progress_time = Instant::now();
            } else if progress_time.elapsed() > resume::IDLE_TIMEOUT {
                return Err(failure("the transfer has stalled"));
            }
            tracing::info!(
                peer = hex(self.id),
                position,
                reason,
                "resuming a database snapshot transfer on a new connection"
            );
        }
    }

    /// Returns how many bytes of an interrupted transfer have arrived, or `None` if it has succeeded.
    async fn ask_position(&self, id: u64) -> Result<Option<u64>, Failure> {
        let deadline = Instant::now() + resume::RECONNECT_TIMEOUT;
        while Instant::now() < deadline {
            sleep(resume::RETRY_INTERVAL).await;
            let url = self.current_url()?;
            let transfer = resume::TransferHeader { id, position: 0 };
            let ask = self.post_transfer(&url, resume::POSITION_PATH, Some(transfer), Full::<Bytes>::default());
            match timeout(STREAM_IO_TIMEOUT, ask).await {
                Ok(Ok(response)) if response.status() == StatusCode::OK => {
                    let text = read_refusal_text(response.into_body()).await;
                    // The text is no number if the connection has broken again.
                    if let Ok(position) = text.parse() {
                        return Ok(Some(position));
                    }
                }
                Ok(Ok(response)) => {
                    check_response(response).await?;
                    return Ok(None);
                }
                // The receiver's process has ended, so its incomplete store is lost.
                Ok(Err(e)) if e.kind() == io::ErrorKind::ConnectionRefused => return Err(Failure::of_connection(&e)),
                // The network may recover before the deadline.
                Ok(Err(_)) | Err(_) => {}
            }
        }
        Err(Failure::other(format!("cannot resume the transfer within {:?}", resume::RECONNECT_TIMEOUT)))
    }

    /// Posts on a new connection.
    async fn post_transfer<B>(
        &self,
        url: &Url,
        path: &str,
        transfer: Option<resume::TransferHeader>,
        body: B,
    ) -> io::Result<Response<body::Incoming>>
    where
        B: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + Unpin + 'static,
    {
        let mut connection = dial::connect(url, self.shared.post_options()).await?;
        let mut request =
            self.shared.request(Method::POST, url, path).header(header::CONTENT_TYPE, "application/octet-stream");
        if let Some(resume::TransferHeader { id, position }) = transfer {
            request = request.header(resume::HEADER, format!("{id}/{position}"));
        }
        let request = request.body(body).map_err(io::Error::other)?;
        connection.send_request(request).await.map_err(|e| io::Error::other(dial::error_chain(&e)))
    }
}

async fn check_response(response: Response<body::Incoming>) -> Result<(), Failure> {
    match response.status() {
        StatusCode::NO_CONTENT => Ok(()),
        StatusCode::FORBIDDEN => Err(Failure::OwnRemoval),
        status => {
            let text = read_refusal_text(response.into_body()).await;
            let reason = format!("{status}: {text}");
            if reason.contains(NO_ROOM) { Err(Failure::NoRoom(reason)) } else { Err(Failure::other(reason)) }
        }
    }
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
        let bytes = match self.head.take() {
            Some(head) => head,
            None => {
                let polled = self.chunks.lock().unwrap_or_else(PoisonError::into_inner).poll_at(self.position, cx);
                let Some(chunk) = ready!(polled) else { return Poll::Ready(None) };
                let chunk = chunk?;
                self.position += chunk.len() as u64;
                chunk
            }
        };
        self.metrics.snapshot_steps.fetch_add(1, Relaxed);
        self.metrics.sent_bytes.increment(bytes.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }

    fn size_hint(&self) -> SizeHint {
        match self.length {
            Some(length) => SizeHint::with_exact(length),
            None => SizeHint::default(),
        }
    }
}
