//! The effects that open one of the two streams from another member, and pass its messages to raft.

use std::sync::atomic::Ordering::Relaxed;

use actd_client::admin::links::LinkCause;
use actd_kit::go::Url;
use actd_store::cluster::ids::hex;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body;
use tokio::time::timeout;

use super::{
    actor::Target,
    codec::{Decoder, StreamKind, is_link_heartbeat},
    dial,
    hints::HintMessage,
    identity,
    messages::{Control, Failure, OpenedStream, StreamBytes},
    probe,
    wire::{self, STREAM_IO_TIMEOUT},
};

/// Limit on the error text that is read from a response.
const REFUSAL_TEXT_BYTES_MAX: usize = 4096;

impl Target {
    pub(super) async fn dial(&self, kind: StreamKind, url: &Url) -> Result<OpenedStream, Failure> {
        let shared = &self.shared;
        let mut connection =
            dial::connect(url, shared.stream_options()).await.map_err(|e| Failure::of_connection(&e))?;
        let path = format!("/raft/stream/{}/{}", kind.path(), hex(shared.member_id));
        let request = shared.request(Method::GET, url, &path).header(wire::RECIPIENT_ID, hex(self.id));
        let request = request.body(Empty::<Bytes>::new()).map_err(Failure::other)?;
        let (head, body) = connection.send_request(request).await.map_err(|e| Failure::of_connection(&e))?.into_parts();
        let own = shared.identity.load_full();
        let identity = identity::from_headers(&head.headers);
        let is_other_cluster = match head.status {
            StatusCode::GONE => !own.obeys_removal_by(&identity),
            _ => own.differs_from(&identity),
        };
        if is_other_cluster && wire::header_text(&head.headers, wire::CLUSTER_ID_HEADER) == hex(shared.cluster_id) {
            return Err(Failure::OtherCluster(identity));
        }
        match head.status {
            StatusCode::OK if wire::supports_streams(&head.headers) => Ok(OpenedStream {
                process_id: wire::header_text(&head.headers, wire::PROCESS_ID).to_owned(),
                report: probe::report_in(&head.headers),
                bytes: body.into_data_stream().map_err(|e| Failure::of_connection(&e)).boxed(),
            }),
            StatusCode::OK => Err(Failure::other("the peer's version does not support streams")),
            StatusCode::GONE => Err(Failure::OwnRemoval),
            StatusCode::CONFLICT => Err(Failure::OwnCopy),
            status => {
                let text = read_refusal_text(body).await;
                let is_other_process = [wire::OTHER_CLUSTER_ID, wire::OTHER_MEMBER_ID].contains(&text.as_str());
                let cause = if is_other_process { LinkCause::OtherProcess } else { LinkCause::Other };
                Err(Failure::new(cause, format!("{status}: {text}")))
            }
        }
    }

    /// Passes all messages of the stream to raft. Returns the reason why the stream ended.
    pub(super) async fn read(self, kind: StreamKind, mut bytes: StreamBytes) -> Failure {
        let metrics = &self.peer.metrics;
        let mut decoder = Decoder::new(kind, self.id, self.shared.member_id);
        loop {
            metrics.signs_of_life.fetch_add(1, Relaxed);
            let chunk = match bytes.next().await {
                None => return Failure::other("the peer closed the stream"),
                Some(Err(failure)) => return failure,
                Some(Ok(chunk)) => chunk,
            };
            metrics.received_bytes.increment(chunk.len() as u64);
            decoder.push(&chunk);
            loop {
                match decoder.next() {
                    Ok(None) => break,
                    Ok(Some(message)) if is_link_heartbeat(&message) => {
                        if let Some(message) = HintMessage::decode(message.context())
                            && kind == StreamKind::Message
                        {
                            self.on_hint_message(message);
                        }
                    }
                    Ok(Some(message)) => {
                        if let Err(e) = self.shared.deliver(self.id, message) {
                            metrics.received_failures.increment(1);
                            tracing::debug!("rejected a {e}");
                        }
                    }
                    Err(e) => {
                        metrics.received_failures.increment(1);
                        return Failure::other(e);
                    }
                }
            }
        }
    }

    fn on_hint_message(&self, message: HintMessage) {
        match message {
            HintMessage::Prefixes(prefixes) => _ = self.peer.actor.control(Control::PrefixesAnnounced(prefixes)),
            HintMessage::Hints(hints) => hints.into_iter().for_each(|hint| self.shared.events.on_hint(hint)),
        }
    }
}

/// Reads the error text of a response. Returns an empty text if the error text is too long or does not arrive in time.
pub(crate) async fn read_refusal_text(body: body::Incoming) -> String {
    let collected = timeout(STREAM_IO_TIMEOUT, Limited::new(body, REFUSAL_TEXT_BYTES_MAX).collect()).await;
    let text = collected.ok().and_then(Result::ok).map(|body| body.to_bytes()).unwrap_or_default();
    String::from_utf8_lossy(&text).trim_end().to_owned()
}
