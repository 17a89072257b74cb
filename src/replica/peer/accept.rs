//! Handles requests under `/raft` on the peer port: streams, posted messages, databases and probes.
//!
//! The version, the cluster and the sender are checked before a body is read. Large messages and databases are read and
//! decoded on other threads than raft's.

use std::{
    io,
    pin::Pin,
    sync::{Arc, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use actd_client::pb::raftpb::{Message, MessageType};
use actd_store::cluster::{ids::hex, version::ETCD_VERSION};
use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt, TryStreamExt, future, stream};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{self, Body as _, Frame};
use tokio::{sync::mpsc, time::timeout};

use super::{
    MemberConnections,
    codec::{self, SnapshotMessageDecoder, StreamKind},
    dial::run_on,
    messages::Control,
    metrics::{PeerMetrics, SnapshotTransfer},
    peers, probe,
    resume::{self, Reception},
    state::PeerHandle,
    stream::{StreamBody, new_stream},
    transport::Transport,
    wire::{self, RefusalReason, STREAM_IO_TIMEOUT},
};
use crate::snapshotter::Database;

/// Limit on received chunks of a database that wait to be written to disk.
const CHUNKS_MAX: usize = 4;
/// Limit on the size of a posted message. Members put about 1 MiB of entries into a message, or one larger entry.
/// Entries that are larger than this limit are only received through streams.
const POSTED_BYTES_MAX: usize = 64 << 20;
/// Limits on the number and total size of the large messages that are being received.
pub(crate) const LARGE_POSTS_MAX: usize = 64;
pub(crate) const LARGE_POSTS_BYTES_MAX: usize = 2 * POSTED_BYTES_MAX;
/// Messages up to this size are read and decoded on raft's thread, which is faster for small ones.
const SMALL_POST_BYTES_MAX: usize = 64 << 10;
/// Time limit for receiving a posted message.
const POST_TIMEOUT: Duration = Duration::from_secs(60);

const UNKNOWN_TRANSFER: &str =
    "cannot continue the transfer: this member has restarted, or is receiving another snapshot";

/// Response body on the peer port.
pub enum Body {
    Complete(Full<Bytes>),
    Stream(StreamBody),
}

impl body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match self.get_mut() {
            Body::Complete(body) => Pin::new(body).poll_frame(cx).map_err(|never| match never {}),
            Body::Stream(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Complete(body) => body.is_end_stream(),
            Body::Stream(_) => false,
        }
    }

    fn size_hint(&self) -> body::SizeHint {
        match self {
            Body::Complete(body) => body.size_hint(),
            Body::Stream(_) => body::SizeHint::default(),
        }
    }
}

/// The error for a request with an invalid version header. As in etcd, the connection is then closed without a
/// response.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CloseConnection(#[from] wire::InvalidVersion);

pub(crate) fn is_raft_path(path: &str) -> bool {
    matches!(path, "/raft" | "/raft/snapshot" | resume::RECORDS_PATH | resume::POSITION_PATH | probe::PATH)
        || path.starts_with("/raft/stream/")
}

type HttpResponse = Response<Body>;

fn error_response(status: StatusCode, text: &str) -> HttpResponse {
    let mut response = Response::new(Body::Complete(Full::from(format!("{text}\n"))));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn method_not_allowed(allowed: &'static str) -> HttpResponse {
    let mut response = error_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}

/// The response to a message that must not reach raft. As in etcd, the connection is then closed.
fn refused_message() -> HttpResponse {
    let mut response = error_response(StatusCode::INTERNAL_SERVER_ERROR, "error processing raft message");
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

fn no_content() -> HttpResponse {
    let mut response = Response::new(Body::Complete(Full::default()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

impl Transport {
    fn describe_self(&self, headers: &mut http::HeaderMap) {
        headers.insert(wire::PROTOCOL_HEADER, wire::PROTOCOL.into());
        headers.insert(wire::PROCESS_ID, self.shared.process_id.clone());
        headers.insert(probe::REPORT_HEADER, self.shared.report_header(&self.links()));
    }

    /// Handles a request under `/raft`. Must be called on the transport's arbiter, which is an actix thread.
    pub async fn handle(self: &Arc<Self>, request: Request<body::Incoming>) -> Result<Response<Body>, CloseConnection> {
        let path = request.uri().path();
        if path == probe::PATH {
            let mut response = Response::new(Body::Complete(Full::from(probe::response_body(request.headers()))));
            let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
            response.headers_mut().insert(header::CONTENT_TYPE, content_type);
            response.headers_mut().insert(probe::SETTINGS_HEADER, self.shared.common_settings.clone());
            self.describe_self(response.headers_mut());
            self.note_address_fault(request.headers());
            return Ok(response);
        }
        let is_stream = path.starts_with("/raft/stream/");
        let method = if is_stream { Method::GET } else { Method::POST };
        if request.method() != method {
            return Ok(method_not_allowed(if is_stream { "GET" } else { "POST" }));
        }
        let mut response = match self.check_headers(&request)? {
            Some(refusal) => refusal,
            None if is_stream => self.accept_stream(&request),
            None => match self.check_sender(&request) {
                Err(refusal) => *refusal,
                Ok((sender, peer)) if path == "/raft" => self.receive_message(sender, &peer.metrics, request).await,
                Ok((sender, _)) if path == resume::POSITION_PATH => self.report_position(sender, request.headers()),
                Ok((sender, peer)) => {
                    let transport = self.clone();
                    let failure = "cannot receive the database";
                    let receive = async move { transport.receive_snapshot(sender, peer.metrics, request).await };
                    let received = run_on(&self.shared.background_runtime, receive).await;
                    received.unwrap_or_else(|_| error_response(StatusCode::INTERNAL_SERVER_ERROR, failure))
                }
            },
        };
        let headers = response.headers_mut();
        let cluster_id =
            HeaderValue::from_str(&hex(self.shared.cluster_id)).expect("hex digits are a valid header value");
        headers.insert(wire::CLUSTER_ID_HEADER, cluster_id);
        if is_stream {
            headers.insert(wire::SERVER_VERSION, HeaderValue::from_static(ETCD_VERSION));
        }
        if is_stream && response.status() == StatusCode::OK {
            self.describe_self(response.headers_mut());
        }
        Ok(response)
    }

    /// Tells the peer actor what the sender of a probe says about its own peer URLs.
    fn note_address_fault(&self, headers: &HeaderMap) {
        let fault = probe::address_fault_in(headers);
        if wire::header_text(headers, wire::CLUSTER_ID_HEADER) != hex(self.shared.cluster_id) {
            return;
        }
        let sender = wire::parse_id(wire::header_text(headers, wire::SENDER_ID));
        let Some(peer) = sender.and_then(|id| self.peer(id)) else { return };
        let has_or_had_fault = fault.is_some() || peer.state.load().address_fault.is_some();
        if has_or_had_fault {
            peer.actor.control(Control::AddressReported(fault));
        }
    }

    /// Returns the peer that has sent a request. If it is unknown, `peers` looks for it, and the sender will try again.
    fn find_sender(&self, id: u64, headers: &HeaderMap) -> Option<PeerHandle> {
        let peer = self.peer(id);
        if peer.is_none() {
            let _ = self.peers.try_send(peers::Message::UnknownSender { id, urls: wire::peer_urls(headers).collect() });
        }
        peer
    }

    /// Checks the version and the cluster ID of the sender. If the request must be refused, returns the error response.
    fn check_headers<B>(&self, request: &Request<B>) -> Result<Option<HttpResponse>, CloseConnection> {
        if !wire::is_compatible(request.headers())? {
            if let Some(suppressed) = self.shared.admit_refusal_log(RefusalReason::IncompatibleVersion) {
                tracing::warn!(
                    peer = wire::header_text(request.headers(), wire::SENDER_ID),
                    version = wire::header_text(request.headers(), wire::SERVER_VERSION),
                    suppressed,
                    "refused a peer with an incompatible version"
                );
            }
            return Ok(Some(error_response(StatusCode::PRECONDITION_FAILED, "incompatible version")));
        }
        if wire::header_text(request.headers(), wire::CLUSTER_ID_HEADER) != hex(self.shared.cluster_id) {
            if let Some(suppressed) = self.shared.admit_refusal_log(RefusalReason::OtherCluster) {
                tracing::warn!(
                    peer = wire::header_text(request.headers(), wire::SENDER_ID),
                    cluster = wire::header_text(request.headers(), wire::CLUSTER_ID_HEADER),
                    suppressed,
                    "refused a peer from another cluster"
                );
            }
            return Ok(Some(error_response(StatusCode::PRECONDITION_FAILED, wire::OTHER_CLUSTER_ID)));
        }
        Ok(None)
    }

    /// Returns the member that has sent a POST request. If the request must be refused, returns the error response.
    fn check_sender<B>(&self, request: &Request<B>) -> Result<(u64, PeerHandle), Box<HttpResponse>> {
        let sender = wire::parse_id(wire::header_text(request.headers(), wire::SENDER_ID)).unwrap_or(0);
        if self.shared.events.is_removed(sender) {
            return Err(Box::new(refused_message()));
        }
        let Some(peer) = self.find_sender(sender, request.headers()) else {
            if let Some(suppressed) = self.shared.admit_refusal_log(RefusalReason::UnknownSender) {
                tracing::warn!(peer = hex(sender), suppressed, "refused a message from an unknown sender");
            }
            return Err(Box::new(error_response(StatusCode::NOT_FOUND, "error sender not found")));
        };
        match self.refuse_copy(sender, &peer, request.headers()) {
            Some(refusal) => Err(Box::new(refusal)),
            None => Ok((sender, peer)),
        }
    }

    /// Returns an error response if a request comes from another process than the one at the URL of the member
    /// `sender`. Both would vote and acknowledge entries under the same id.
    fn refuse_copy(&self, sender: u64, peer: &PeerHandle, headers: &HeaderMap) -> Option<HttpResponse> {
        let process_id = headers.get(wire::PROCESS_ID)?;
        let is_copy = peer.state.load().process_id.as_ref().is_some_and(|original| process_id != original.as_str());
        if !is_copy {
            return None;
        }
        if let Some(suppressed) = self.shared.admit_refusal_log(RefusalReason::CopiedMember) {
            tracing::warn!(
                peer = hex(sender),
                suppressed,
                "refused a second process with the ID of a connected member; it may be running on a copy of the \
                 data directory"
            );
        }
        Some(error_response(StatusCode::CONFLICT, "another process with this member id is connected"))
    }

    fn accept_stream<B>(&self, request: &Request<B>) -> HttpResponse {
        let path = request.uri().path();
        let tail = path.strip_prefix("/raft/stream/").unwrap_or_default();
        let kind = [StreamKind::Append, StreamKind::Message].into_iter().find_map(|kind| {
            let sender = tail.strip_prefix(kind.path())?.strip_prefix('/')?;
            (!sender.contains('/')).then_some((kind, sender))
        });
        let Some((kind, sender)) = kind else { return error_response(StatusCode::NOT_FOUND, "invalid path") };
        let Some(sender) = wire::parse_id(sender) else { return error_response(StatusCode::NOT_FOUND, "invalid from") };
        if self.shared.events.is_removed(sender) {
            if let Some(suppressed) = self.shared.admit_refusal_log(RefusalReason::RemovedMember) {
                tracing::warn!(peer = hex(sender), suppressed, "refused a stream from a removed member");
            }
            return error_response(StatusCode::GONE, "removed member");
        }
        let Some(peer) = self.find_sender(sender, request.headers()) else {
            return error_response(StatusCode::NOT_FOUND, "error sender not found");
        };
        if wire::header_text(request.headers(), wire::RECIPIENT_ID) != hex(self.shared.member_id) {
            return error_response(StatusCode::PRECONDITION_FAILED, wire::OTHER_MEMBER_ID);
        }
        if let Some(refusal) = self.refuse_copy(sender, &peer, request.headers()) {
            return refusal;
        }
        let actor = peer.actor.clone();
        let (queue, body) = new_stream(kind, peer.metrics, move || _ = actor.control(Control::StreamClosed(kind)));
        let is_actd = wire::protocol_in(request.headers()) > 0;
        peer.actor.control(Control::StreamAccepted { kind, queue, is_actd });
        tracing::debug!(peer = hex(sender), stream = kind.path(), "a peer dialled a stream");
        Response::new(Body::Stream(body))
    }

    async fn receive_message(
        &self,
        sender: u64,
        metrics: &PeerMetrics,
        request: Request<body::Incoming>,
    ) -> HttpResponse {
        let failure_response = |status, text| {
            metrics.received_failures.increment(1);
            error_response(status, text)
        };
        let body = request.into_body();
        // A body without a declared length may have any length up to the limit.
        let length =
            body.size_hint().exact().map_or(POSTED_BYTES_MAX, |length| length.try_into().unwrap_or(usize::MAX));
        if length > POSTED_BYTES_MAX {
            return failure_response(StatusCode::PAYLOAD_TOO_LARGE, "raft message is too large");
        }
        let received = if length <= SMALL_POST_BYTES_MAX {
            read_message(body).await
        } else {
            let Some(_permit) = self.large_posts.try_enter(length) else {
                return failure_response(StatusCode::SERVICE_UNAVAILABLE, "too many large raft messages");
            };
            let received = run_on(&self.shared.background_runtime, read_message(body)).await;
            received.unwrap_or(Err("error reading raft message"))
        };
        let (message, bytes) = match received {
            Ok(received) => received,
            Err(reason) => return failure_response(StatusCode::BAD_REQUEST, reason),
        };
        metrics.received_bytes.increment(bytes as u64);
        if let Err(e) = self.shared.deliver(sender, message) {
            tracing::debug!("rejected a {e}");
            metrics.received_failures.increment(1);
            return refused_message();
        }
        no_content()
    }

    async fn receive_snapshot(
        &self,
        sender: u64,
        metrics: Arc<PeerMetrics>,
        request: Request<body::Incoming>,
    ) -> HttpResponse {
        let resumable = resume::parse_header(request.headers());
        let resumed = resumable.and_then(|header| self.find_reception(sender, header.id));
        let transfer = resumed.is_none().then(|| metrics.snapshots_received.start());
        let mut body = request.into_body();
        let declared_length = body.size_hint().exact();
        let decode_error = |reason: String| {
            error_response(StatusCode::BAD_REQUEST, &format!("failed to decode raft message ({reason})"))
        };
        let mut decoder = SnapshotMessageDecoder::default();
        let mut bytes_read = 0;
        let (message, first_chunk) = loop {
            let chunk = match next_chunk(&mut body).await {
                Ok(Some(chunk)) => chunk,
                Ok(None) => return decode_error(decoder.eof_error().to_owned()),
                Err(e) => return decode_error(e.to_string()),
            };
            bytes_read += chunk.len();
            match decoder.push(&chunk) {
                Ok(None) => {}
                Ok(Some(message_and_chunk)) => break message_and_chunk,
                Err(codec::Error::TooLong(_)) => return decode_error("rafthttp: error limit exceeded".to_owned()),
                Err(e) => return decode_error(e.to_string()),
            }
        };
        if message.r#type() != MessageType::MsgSnap {
            return error_response(StatusCode::BAD_REQUEST, "wrong raft message type");
        }
        let (from, to) = (message.from(), message.to());
        if to != self.shared.member_id || from != sender {
            let reason = wire::RejectedMessage { from, to };
            let text = format!("failed to process raft message ({reason})");
            return error_response(StatusCode::INTERNAL_SERVER_ERROR, &text);
        }
        let (chunks_tx, chunks) = mpsc::channel(CHUNKS_MAX);
        let message_bytes = (bytes_read - first_chunk.len()) as u64;
        let database = Database { length: declared_length.map(|length| length - message_bytes), chunks };
        let receive = || {
            tracing::info!(peer = hex(from), "receiving a database snapshot");
            // Abort any interrupted transfer, so that the new one need not wait for it.
            *self.reception.lock().unwrap_or_else(PoisonError::into_inner) = None;
            self.shared.databases.receive(message, database).inspect(move |result| match result {
                Ok(()) => {
                    transfer.into_iter().for_each(SnapshotTransfer::mark_succeeded);
                    tracing::info!(peer = hex(from), "received a database snapshot");
                }
                Err(reason) => tracing::warn!(peer = hex(from), "cannot install a database snapshot: {reason}"),
            })
        };
        let result = match resumable {
            None => {
                let (database_bytes, result) =
                    future::join(forward_chunks(first_chunk, body, chunks_tx), receive()).await;
                metrics.received_bytes.increment(database_bytes as u64);
                result
            }
            Some(header) if header.position > 0 && resumed.is_none() => Err(UNKNOWN_TRANSFER.to_owned()),
            Some(resume::TransferHeader { id, position }) => {
                let reception = resumed.unwrap_or_else(|| {
                    let reception =
                        Reception::start(sender, id, chunks_tx, receive().boxed(), metrics, resume::IDLE_TIMEOUT);
                    *self.reception.lock().unwrap_or_else(PoisonError::into_inner) = Some(reception.clone());
                    reception
                });
                let rest = body.into_data_stream().map_err(io::Error::other);
                let bytes = stream::iter([Ok(first_chunk)]).chain(rest).boxed();
                reception.receive(resume::Attempt { position, bytes }).await
            }
        };
        result.map_or_else(|reason| error_response(StatusCode::INTERNAL_SERVER_ERROR, &reason), |()| no_content())
    }

    fn find_reception(&self, sender: u64, id: u64) -> Option<Reception> {
        let newest = self.reception.lock().unwrap_or_else(PoisonError::into_inner);
        newest.clone().filter(|reception| reception.sender == sender && reception.id == id)
    }

    /// Tells the sender of a snapshot where to continue, or that the transfer has ended.
    fn report_position(&self, sender: u64, headers: &HeaderMap) -> HttpResponse {
        let Some(reception) = resume::parse_header(headers).and_then(|header| self.find_reception(sender, header.id))
        else {
            return error_response(StatusCode::NOT_FOUND, UNKNOWN_TRANSFER);
        };
        match reception.result.peek() {
            None => Response::new(Body::Complete(Full::from(reception.position().to_string()))),
            Some(Ok(())) => no_content(),
            Some(Err(reason)) => error_response(StatusCode::INTERNAL_SERVER_ERROR, reason),
        }
    }
}

/// Reads and decodes a posted message. Returns the message and its encoded length, or the error text.
async fn read_message(body: body::Incoming) -> Result<(Message, usize), &'static str> {
    let read = async {
        let mut body = Limited::new(body, POSTED_BYTES_MAX);
        let mut bytes = BytesMut::new();
        while let Some(frame) = timeout(STREAM_IO_TIMEOUT, body.frame()).await.ok()? {
            bytes.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
        }
        Some(bytes)
    };
    let bytes = timeout(POST_TIMEOUT, read).await.ok().flatten().ok_or("error reading raft message")?;
    let message = codec::decode_message(&bytes).map_err(|_| "error unmarshalling raft message")?;
    Ok((message, bytes.len()))
}

/// Forwards the chunks of a database from the request body to `chunks_tx`, until the body ends or fails, or the channel
/// is closed. Returns the number of bytes that were read.
async fn forward_chunks<B>(first_chunk: Bytes, mut body: B, chunks_tx: mpsc::Sender<io::Result<Bytes>>) -> usize
where
    B: body::Body<Data = Bytes> + Unpin,
    B::Error: std::error::Error + 'static,
{
    let mut total = first_chunk.len();
    if !first_chunk.is_empty() && chunks_tx.send(Ok(first_chunk)).await.is_err() {
        return total;
    }
    loop {
        let chunk = match next_chunk(&mut body).await {
            Ok(None) => return total,
            Ok(Some(chunk)) => Ok(chunk),
            Err(e) => Err(e),
        };
        let is_last = chunk.is_err();
        total += chunk.as_ref().map_or(0, Bytes::len);
        if chunks_tx.send(chunk).await.is_err() || is_last {
            return total;
        }
    }
}

/// Returns the next bytes of a body, or an error if none arrive within [`STREAM_IO_TIMEOUT`].
async fn next_chunk<B>(body: &mut B) -> io::Result<Option<Bytes>>
where
    B: body::Body<Data = Bytes> + Unpin,
    B::Error: std::error::Error + 'static,
{
    match timeout(STREAM_IO_TIMEOUT, body.frame()).await {
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")),
        Ok(None) => Ok(None),
        Ok(Some(Ok(frame))) => Ok(Some(frame.into_data().unwrap_or_default())),
        Ok(Some(Err(e))) => Err(io::Error::other(super::dial::error_chain(&e))),
    }
}
