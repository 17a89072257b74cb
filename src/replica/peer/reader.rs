//! Opens one of the two streams to another member, reads messages until the stream breaks, and opens it again.

use std::{
    io::ErrorKind,
    sync::{Arc, PoisonError, atomic::Ordering::Relaxed},
    time::Duration,
};

use actd_kit::{actor::Sender, go::Url};
use actd_store::cluster::ids::hex;
use bytes::Bytes;
use http::{Method, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body;
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    actor::{Control, PeerMessage},
    codec::{Decoder, StreamKind, is_link_heartbeat},
    dial,
    hints::HintMessage,
    identity::{self, Contact},
    metrics::PeerMetrics,
    status::{PeerUrls, StreamLogFilter},
    wire::{self, STREAM_IO_TIMEOUT, TransportState},
};

/// Time between two attempts to open a stream.
const REDIAL_INTERVAL: Duration = Duration::from_millis(100);
/// After the end of a stream, the interval begins with this value, and grows by a quarter with each attempt. An exiting process
/// may still accept a connection, and a short fault should be over before the leader counts as silent.
const FIRST_REDIAL_INTERVAL: Duration = Duration::from_millis(5);
/// After this many [`StreamFailure::OwnCopy`] in a row, this process concludes that it runs on a copied disk. A
/// restarted member is refused, too, but only until its old stream times out, which takes half as long.
const REFUSALS_AS_COPY_MAX: u128 = 2 * STREAM_IO_TIMEOUT.as_millis() / REDIAL_INTERVAL.as_millis();
/// Limit on the error text that is read from a response.
const REFUSAL_TEXT_BYTES_MAX: usize = 4096;

pub(crate) struct StreamReader {
    pub shared: Arc<TransportState>,
    pub metrics: Arc<PeerMetrics>,
    pub urls: Arc<PeerUrls>,
    pub actor: Sender<PeerMessage, Control>,
    pub id: u64,
    pub kind: StreamKind,
}

enum StreamFailure {
    /// The other member reports that this member was removed from the cluster.
    OwnRemoval,
    /// The other member is connected to another process that has this member's id.
    OwnCopy,
    /// No process listens at the URL.
    Refused(String),
    Other(String),
}

impl StreamReader {
    /// Keeps the stream open. Returns only when this member was removed from the cluster.
    pub(crate) async fn run(self) {
        let mut log_filter = StreamLogFilter::default();
        let (peer, stream) = (hex(self.id), self.kind.path());
        let (mut refusals_as_copy, mut next_interval, mut stream_url) = (0, REDIAL_INTERVAL, None);
        loop {
            let (attempt_time, mut interval) = (Instant::now(), next_interval);
            next_interval = REDIAL_INTERVAL.min(interval * 5 / 4);
            if let Some(url) = self.urls.current() {
                let failure = match self.dial(&url).await {
                    Ok(response) => {
                        self.metrics.update_report(response.headers());
                        self.set_process_id(Some(wire::header_text(response.headers(), wire::PROCESS_ID)));
                        self.metrics.status.mark_connected();
                        self.actor.control(Control::Dialled { is_refused: false });
                        if log_filter.should_log_connected() {
                            tracing::info!(peer, stream, url = url.as_str(), "stream to a peer connected");
                        }
                        let failure = self.read(response.into_body()).await;
                        self.set_process_id(None);
                        self.on_hint_message(HintMessage::Prefixes(Vec::new()));
                        (interval, next_interval) = (REDIAL_INTERVAL, FIRST_REDIAL_INTERVAL);
                        stream_url = Some(url.clone());
                        failure
                    }
                    // Only a refusal at the stream's own URL suggests a crash: other URLs may never have worked.
                    Err(failure @ StreamFailure::Refused(_)) if stream_url.as_ref() == Some(&url) => {
                        self.actor.control(Control::Dialled { is_refused: true });
                        stream_url = None;
                        failure
                    }
                    Err(failure) => failure,
                };
                self.metrics.status.mark_disconnected();
                refusals_as_copy = if matches!(failure, StreamFailure::OwnCopy) { refusals_as_copy + 1 } else { 0 };
                match failure {
                    StreamFailure::OwnCopy => {
                        if refusals_as_copy == REFUSALS_AS_COPY_MAX && self.kind == StreamKind::Message {
                            self.shared.events.on_own_copy(self.id);
                        }
                    }
                    StreamFailure::OwnRemoval => {
                        const TEXT: &str = "a peer says that this member has been removed from the cluster";
                        if self.shared.on_own_removal(self.id) {
                            return tracing::warn!(peer, stream, "{TEXT}");
                        }
                        // This peer is not in the member list. Retry, because the list is incomplete during a first start.
                        if log_filter.should_log_failure(TEXT, Instant::now().into_std()) {
                            tracing::warn!(peer, stream, "{TEXT}, but that peer is not in the member list");
                        }
                    }
                    StreamFailure::Refused(reason) | StreamFailure::Other(reason) => {
                        if log_filter.should_log_failure(&reason, Instant::now().into_std()) {
                            tracing::warn!(peer, stream, url = url.as_str(), "stream to a peer failed: {reason}");
                        }
                    }
                }
                self.urls.mark_failed(&url);
            }
            sleep_until(attempt_time + interval).await;
        }
    }

    /// Records which process sends on this stream. One of the two streams is enough for this.
    fn set_process_id(&self, id: Option<&str>) {
        if self.kind == StreamKind::Message {
            *self.metrics.process_id.lock().unwrap_or_else(PoisonError::into_inner) = id.map(str::to_owned);
        }
    }

    fn on_hint_message(&self, message: HintMessage) {
        match message {
            _ if self.kind != StreamKind::Message => {}
            HintMessage::Prefixes(prefixes) => self.metrics.hints.set_prefixes(prefixes),
            HintMessage::Hints(hints) => hints.into_iter().for_each(|hint| self.shared.events.on_hint(hint)),
        }
    }

    async fn dial(&self, url: &Url) -> Result<Response<body::Incoming>, StreamFailure> {
        let failure = |e: &dyn std::error::Error| StreamFailure::Other(dial::error_chain(e));
        let mut connection = dial::connect(url, self.shared.stream_options()).await.map_err(|e| match e.kind() {
            ErrorKind::ConnectionRefused => StreamFailure::Refused(dial::error_chain(&e)),
            _ => failure(&e),
        })?;
        let path = format!("/raft/stream/{}/{}", self.kind.path(), hex(self.shared.member_id));
        let request = self
            .shared
            .request(Method::GET, url, &path)
            .header(wire::RECIPIENT_ID, hex(self.id))
            .body(Empty::<Bytes>::new())
            .map_err(|e| failure(&e))?;
        let response = connection.send_request(request).await.map_err(|e| failure(&e))?;
        let (own, identity) = (self.shared.identity.load_full(), identity::from_headers(response.headers()));
        let is_other_cluster = match response.status() {
            StatusCode::GONE => !own.obeys_removal_by(&identity),
            _ => own.differs_from(&identity),
        };
        let has_same_id = wire::header_text(response.headers(), wire::CLUSTER_ID_HEADER) == hex(self.shared.cluster_id);
        if is_other_cluster && has_same_id {
            let contact = Contact { url: url.to_string(), identity, is_trusted: self.shared.trusts(self.id) };
            self.shared.events.on_other_cluster(contact);
            return Err(StreamFailure::Other(identity::MISMATCH.to_owned()));
        }
        match response.status() {
            StatusCode::OK if wire::supports_streams(response.headers()) => Ok(response),
            StatusCode::OK => Err(StreamFailure::Other("the peer's version does not support streams".to_owned())),
            StatusCode::GONE => Err(StreamFailure::OwnRemoval),
            StatusCode::CONFLICT => Err(StreamFailure::OwnCopy),
            status => Err(StreamFailure::Other(format!("{status}: {}", read_refusal_text(response.into_body()).await))),
        }
    }

    /// Passes all messages of the stream to raft. Returns the reason why the stream ended.
    async fn read(&self, mut body: body::Incoming) -> StreamFailure {
        let mut decoder = Decoder::new(self.kind, self.id, self.shared.member_id);
        loop {
            self.metrics.signs_of_life.fetch_add(1, Relaxed);
            let chunk = match body.frame().await {
                None => return StreamFailure::Other("the peer closed the stream".to_owned()),
                Some(Err(e)) => return StreamFailure::Other(dial::error_chain(&e)),
                Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
            };
            self.metrics.received_bytes.increment(chunk.len() as u64);
            decoder.push(&chunk);
            loop {
                match decoder.next() {
                    Ok(None) => break,
                    Ok(Some(message)) if is_link_heartbeat(&message) => {
                        if let Some(message) = HintMessage::decode(message.context()) {
                            self.on_hint_message(message);
                        }
                    }
                    Ok(Some(message)) => {
                        if let Err(e) = self.shared.deliver(self.id, message) {
                            self.metrics.received_failures.increment(1);
                            tracing::debug!("rejected a {e}");
                        }
                    }
                    Err(e) => {
                        self.metrics.received_failures.increment(1);
                        return StreamFailure::Other(e.to_string());
                    }
                }
            }
        }
    }
}

/// Reads the error text of a response. Returns an empty text if the error text is too long or does not arrive in time.
pub(crate) async fn read_refusal_text(body: body::Incoming) -> String {
    let collected = timeout(STREAM_IO_TIMEOUT, Limited::new(body, REFUSAL_TEXT_BYTES_MAX).collect()).await;
    let text = collected.ok().and_then(Result::ok).map(|body| body.to_bytes()).unwrap_or_default();
    String::from_utf8_lossy(&text).trim_end().to_owned()
}
