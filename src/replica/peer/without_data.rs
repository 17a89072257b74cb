//! The peer port of a member that has no data yet. It answers all requests with [`NO_DATA`], and records the callers.

use std::{io, sync::Arc};

use actd_client::tls::Acceptor;
use actd_kit::web::{self, AnySocket, Response};
use actd_store::cluster::first_start::Consent;
use arc_swap::ArcSwapOption;
use http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use hyper::{body, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;

use super::{
    listener::{PeerListener, accept},
    wire,
};

/// The text of all responses.
pub(crate) const NO_DATA: &str = "this member has no data yet";
/// Header of the responses while the member consents to a new cluster.
const CONSENT_HEADER: &str = "x-actd-consent";
/// Limit on recorded calls. Dropping further ones is harmless: a member with data calls again within a second.
const QUEUED_CALLS_MAX: usize = 1024;

/// A request of a member that has data.
#[derive(Clone, Debug)]
pub struct Call {
    pub cluster_id: u64,
    pub peer_urls: Vec<String>,
    /// The host and the port that the caller has dialled.
    pub authority: String,
}

/// Serves the peer port until it is dropped.
pub struct WithoutData {
    consent: Arc<ArcSwapOption<Consent>>,
    calls_tx: flume::Sender<Call>,
    calls_rx: flume::Receiver<Call>,
    tasks: JoinSet<()>,
}

impl Default for WithoutData {
    fn default() -> Self {
        let (calls_tx, calls_rx) = flume::bounded(QUEUED_CALLS_MAX);
        Self { consent: Arc::default(), calls_tx, calls_rx, tasks: JoinSet::new() }
    }
}

impl WithoutData {
    pub fn set_consent(&self, consent: Option<Consent>) {
        self.consent.store(consent.map(Arc::new));
    }

    /// Returns the calls since the last time.
    pub fn take_calls(&self) -> impl Iterator<Item = Call> {
        self.calls_rx.drain()
    }

    pub(super) fn serve(&mut self, listener: PeerListener, acceptor: Option<Arc<Acceptor>>) {
        let (consent, calls) = (self.consent.clone(), self.calls_tx.clone());
        self.tasks.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (socket, remote_address) = accept(&listener).await;
                let (acceptor, consent, calls) = (acceptor.clone(), consent.clone(), calls.clone());
                connections.spawn(async move {
                    let socket: AnySocket = match acceptor {
                        None => socket,
                        Some(acceptor) => match acceptor.accept(socket, remote_address).await {
                            Ok(stream) => Box::new(stream),
                            Err(rejected) => return actd_kit::web::refusals::log_rejected(&rejected),
                        },
                    };
                    let respond = service_fn(async |request: Request<body::Incoming>| {
                        let _ = call_in(request.headers()).map(|call| calls.try_send(call));
                        Ok::<_, io::Error>(response(consent.load().as_deref()))
                    });
                    let _ = http1::Builder::new().serve_connection(TokioIo::new(socket), respond).await;
                });
                while connections.try_join_next().is_some() {}
            }
        });
    }
}

fn call_in(headers: &HeaderMap) -> Option<Call> {
    Some(Call {
        cluster_id: wire::parse_id(wire::header_text(headers, wire::CLUSTER_ID_HEADER))?,
        peer_urls: wire::peer_urls(headers).collect(),
        authority: wire::header_text(headers, header::HOST.as_str()).to_owned(),
    })
}

fn response(consent: Option<&Consent>) -> Response {
    let mut response = web::text_error(StatusCode::SERVICE_UNAVAILABLE, NO_DATA);
    if let Some(consent) = consent {
        let json = serde_json::to_string(consent).expect("numbers always encode");
        response.headers_mut().insert(CONSENT_HEADER, HeaderValue::try_from(json).expect("the text is ASCII"));
    }
    response
}

/// Returns the consent in the headers of a response.
pub(super) fn consent_in(headers: &HeaderMap) -> Option<Consent> {
    serde_json::from_slice(headers.get(CONSENT_HEADER)?.as_bytes()).ok()
}
