//! Answers health checks from the moment the ports are bound until the member has its actors: while it imports or opens
//! its data, and while it waits for other members or for an operator.
//!
//! `/livez` succeeds, because a restart would not help. `/readyz`, `/health` and the pages of the tools fail, and say
//! what the member waits for. Other connections are passed on unread when the member serves, so gRPC clients only wait
//! (G-14). With TLS, the path is known only after the handshake, so other HTTPS requests get the answer of `/readyz`.
//!
//! Each port has a thread, because opening the data blocks the main one. Unix sockets are not served.

use std::{convert::Infallible, io, net::SocketAddr, os::fd::AsFd, sync::Arc, time::Duration};

use actd_client::{admin::problems::NOT_SERVING_HEADER, tls::AcceptOptions};
use actd_kit::{
    actor::jobs,
    web::{
        self, AnySocket, Response,
        listen::{Listener, accept_next},
    },
};
use arc_swap::ArcSwap;
use http::{Request, StatusCode, header::CONTENT_TYPE};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{ports::Port, security::Security};
use crate::{
    connection::ServedEndpoints,
    http::{
        listener::EarlyConnection,
        runtime::{Tls, is_about_state},
    },
};

/// Most starts are over within this time. Their connections stay in the queue of the kernel.
const DELAY: Duration = Duration::from_millis(250);
/// Timeout for the first bytes. A connection that stays silent longer is not treated as a health check.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit on the connections of a port that are being inspected or answered, if the process may open only a few files.
const CONNECTIONS_MIN: usize = 64;
/// Otherwise up to this many are added, so that idle connections do not delay health checks.
const EXTRA_CONNECTIONS_MAX: usize = 192;

/// What the member waits for. Health checks are answered until this is dropped.
pub(crate) struct Waiting {
    reason: Arc<ArcSwap<String>>,
    _stop: flume::Sender<()>,
}

impl Waiting {
    /// Keeps at most `clients_max` connections for later. Beyond that, closes the oldest.
    pub(crate) fn start(ports: &mut [Port], security: &Security, clients_max: usize) -> io::Result<Self> {
        let (reason, (stop, stopped)) =
            (Arc::new(ArcSwap::from_pointee("it is opening its data".to_owned())), flume::bounded(0));
        let port_share = clients_max / ports.len().max(1);
        let extra_connections = (port_share / 4).min(EXTRA_CONNECTIONS_MAX);
        let connections_max = CONNECTIONS_MIN + extra_connections;
        let kept_max = port_share - extra_connections;
        for port in ports.iter_mut().filter(|port| port.endpoints != ServedEndpoints::Grpc) {
            let Listener::Tcp(listener) = &port.listener else { continue };
            let (listener, kept) = (listener.as_fd().try_clone_to_owned()?, flume::bounded(kept_max.max(1)));
            port.accepted_early = Some(kept.1.clone());
            let (early, stopped) =
                (EarlyPort { reason: reason.clone(), tls: port.tls(security), connections_max, kept }, stopped.clone());
            jobs::start_thread("early-health", move || {
                if stopped.recv_timeout(DELAY) == Err(flume::RecvTimeoutError::Timeout) {
                    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                    if let Err(e) = runtime.and_then(|runtime| runtime.block_on(early.serve(listener.into(), stopped)))
                    {
                        tracing::warn!("cannot answer health checks during startup: {e}");
                    }
                }
            })?;
        }
        Ok(Self { reason, _stop: stop })
    }

    pub(crate) fn set(&self, reason: &str) {
        self.reason.store(Arc::new(reason.to_owned()));
    }
}

#[derive(Clone)]
struct EarlyPort {
    reason: Arc<ArcSwap<String>>,
    tls: Option<Tls>,
    connections_max: usize,
    /// The connections that wait for the member.
    kept: (flume::Sender<EarlyConnection>, flume::Receiver<EarlyConnection>),
}

impl EarlyPort {
    async fn serve(self, listener: std::net::TcpListener, stopped: flume::Receiver<()>) -> io::Result<()> {
        let (listener, mut connections) = (TcpListener::from_std(listener)?, JoinSet::new());
        loop {
            tokio::select! {
                biased;
                _ = stopped.recv_async() => break,
                Some(_) = connections.join_next() => {}
                (socket, address) = accept_next(|| listener.accept()), if connections.len() < self.connections_max => {
                    connections.spawn(timeout(ANSWER_TIMEOUT, self.clone().handle(socket, address)));
                }
            }
        }
        let _ = timeout(2 * FIRST_BYTES_TIMEOUT, connections.join_all()).await;
        Ok(())
    }

    async fn handle(self, socket: TcpStream, address: SocketAddr) -> Option<()> {
        if timeout(FIRST_BYTES_TIMEOUT, may_be_health_check(&socket)).await != Ok(true) {
            if self.kept.0.is_full() {
                drop(self.kept.1.try_recv());
            }
            return self.kept.0.try_send((socket.into_std().ok()?, address)).ok();
        }
        let socket: AnySocket = match &self.tls {
            Some(tls) => {
                let options = AcceptOptions { allows_plain: tls.accepts_plain, prefers_http1: false };
                Box::new(tls.acceptor.accept_with(socket, Some(address), options, |_| {}).await.ok()?)
            }
            None => Box::new(socket),
        };
        let service = service_fn(|request: Request<Incoming>| {
            let response = respond(request.uri().path(), &self.reason.load());
            // A gRPC client that has offered HTTP/1.1, too, must not get a status.
            let is_grpc = request
                .headers()
                .get(CONTENT_TYPE)
                .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
            async move { if is_grpc { std::future::pending().await } else { Ok::<_, Infallible>(response) } }
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder.http1().keep_alive(false).half_close(true).serve_connection(TokioIo::new(socket), service).await.ok()
    }
}

/// Looks at the first bytes of a connection without reading them. With TLS, they show only whether the client uses
/// gRPC.
async fn may_be_health_check(socket: &TcpStream) -> bool {
    /// The extension of a TLS handshake that offers only HTTP/2, and the protocol that older gRPC libraries offer with
    /// it.
    const GRPC_MARKS: [&[u8]; 2] = [b"\x00\x10\x00\x05\x00\x03\x02h2", b"\x08grpc-exp"];
    let mut bytes = [0; 4096];
    loop {
        let len = socket.peek(&mut bytes).await.unwrap_or(0);
        match &bytes[..len] {
            [0x16, _, _, high, low, hello @ ..] if hello.len() >= u16::from_be_bytes([*high, *low]).into() => {
                return !hello.windows(9).any(|part| GRPC_MARKS.contains(&part));
            }
            [0x16, ..] => sleep(Duration::from_millis(10)).await,
            [b'G', b'E', b'T', b' ', rest @ ..] if rest.contains(&b' ') => {
                return String::from_utf8_lossy(rest).split([' ', '?']).next().is_some_and(is_about_state);
            }
            [b'G', ..] => sleep(Duration::from_millis(10)).await,
            _ => return false,
        }
    }
}

fn respond(path: &str, reason: &str) -> Response {
    let text = format!("the member is not serving clients yet: {reason}");
    let mut response = match path {
        "/health" => {
            let json = serde_json::json!({ "health": "false", "reason": text });
            web::text_error(StatusCode::SERVICE_UNAVAILABLE, &json.to_string())
        }
        _ if path.starts_with("/livez") => web::text_error(StatusCode::OK, "ok"),
        _ => web::text_error(StatusCode::SERVICE_UNAVAILABLE, &text),
    };
    response.headers_mut().insert(NOT_SERVING_HEADER, http::HeaderValue::from_static("true"));
    response
}
