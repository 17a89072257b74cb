//! The peer port, an HTTP/1.1 server on `--listen-peer-urls`. Requests for paths outside `/raft` are passed to an
//! [`OtherPathHandler`].

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
};

use actd_client::tls::Acceptor;
use actd_kit::{
    actor::shell::exit_on_panic,
    go::Url,
    sim,
    web::{
        self, AnySocket, HEAD_BYTES_MAX, HEADERS_MAX,
        clients::{CallInProgress, Clients, OpenConnection},
        listen::{Listener, accept_next, listen},
    },
};
use actd_store::cluster::ids::hex;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::{body, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, ReadBuf, ReadHalf},
    net::{TcpListener, UnixListener},
    task::JoinSet,
};

use super::{
    accept::{Body, is_raft_path},
    client::REPLACEMENTS_PATH,
    dial::{TimeoutSocket, detect_dead_connection, run_on},
    identity,
    reset_on_crash::ResetOnCrash,
    transport::Transport,
    wire::{self, CLUSTER_ID_HEADER, STREAM_IO_TIMEOUT},
    without_data::WithoutData,
};

/// Handles the requests on the peer port whose path is not under `/raft`.
pub type OtherPathHandler =
    Arc<dyn Fn(Request<body::Incoming>) -> BoxFuture<'static, Response<Full<Bytes>>> + Send + Sync>;

/// A request extension that marks connections with a trusted client certificate. The TLS settings alone do not prove
/// that there was one, because they have no effect on URLs without TLS.
#[derive(Clone, Copy, Debug)]
pub struct TrustedCertificate;

/// Listening sockets that do not accept connections yet. New connections wait in the queue of the kernel.
pub struct BoundSockets {
    sockets: Vec<BoundSocket>,
    acceptor: Option<Arc<Acceptor>>,
}

struct BoundSocket {
    socket: Socket,
    uses_tls: bool,
}

enum Socket {
    Tcp(std::net::TcpListener),
    Unix(std::os::unix::net::UnixListener),
    Simulated(flume::Receiver<Box<dyn sim::Connection>>),
}

/// A socket that belongs to a runtime.
pub(super) enum PeerListener {
    Real(Listener),
    Simulated(flume::Receiver<Box<dyn sim::Connection>>),
}

impl Socket {
    fn try_clone(&self) -> io::Result<Self> {
        match self {
            Socket::Tcp(l) => l.try_clone().map(Socket::Tcp),
            Socket::Unix(l) => l.try_clone().map(Socket::Unix),
            Socket::Simulated(connections) => Ok(Socket::Simulated(connections.clone())),
        }
    }

    /// Must be called on a tokio runtime.
    fn into_listener(self) -> io::Result<PeerListener> {
        match self {
            Socket::Tcp(l) => TcpListener::from_std(l).map(Listener::Tcp).map(PeerListener::Real),
            Socket::Unix(l) => UnixListener::from_std(l).map(Listener::Unix).map(PeerListener::Real),
            Socket::Simulated(connections) => Ok(PeerListener::Simulated(connections)),
        }
    }
}

/// Keeps the peer port open. Dropping the guard closes the port and all its connections.
pub struct ListenerGuard {
    _stop: tokio::sync::watch::Sender<()>,
}

impl BoundSockets {
    pub async fn bind(urls: &[Url], reuse_port: bool) -> io::Result<Self> {
        let mut sockets = Vec::new();
        for url in urls {
            let socket = match sim::machine() {
                Some(machine) => Socket::Simulated(machine.listen(url.authority())),
                None => match listen(url, reuse_port).await? {
                    Listener::Tcp(l) => Socket::Tcp(l.into_std()?),
                    Listener::Unix(l) => Socket::Unix(l.into_std()?),
                },
            };
            sockets.push(BoundSocket { socket, uses_tls: url.is_secure() });
        }
        Ok(Self { sockets, acceptor: None })
    }

    /// Sets the acceptor, which does the server's part of TLS handshakes. It is required if one of the URLs uses TLS.
    #[must_use]
    pub fn with_tls(self, acceptor: Option<Arc<Acceptor>>) -> Self {
        Self { acceptor, ..self }
    }

    /// Returns the addresses of all TCP sockets. Unix sockets are omitted.
    pub fn addresses(&self) -> Vec<std::net::SocketAddr> {
        self.sockets
            .iter()
            .filter_map(|bound| match &bound.socket {
                Socket::Tcp(listener) => listener.local_addr().ok(),
                Socket::Unix(_) | Socket::Simulated(_) => None,
            })
            .collect()
    }

    /// Responds to other members that this one has no data yet, until the result is dropped.
    pub fn answer_without_data(&self) -> io::Result<WithoutData> {
        let mut port = WithoutData::default();
        for BoundSocket { socket, uses_tls } in &self.sockets {
            port.serve(socket.try_clone()?.into_listener()?, self.acceptor.clone().filter(|_| *uses_tls));
        }
        Ok(port)
    }

    /// Accepts connections on the thread `arbiter`, which must be the thread of the transport. Keeps at most
    /// `connections_max` of them open. A further one replaces the one that was idle for the longest time.
    pub fn serve(
        self,
        arbiter: &actix_rt::ArbiterHandle,
        transport: &Arc<Transport>,
        other_path_handler: &OtherPathHandler,
        connections_max: usize,
    ) -> ListenerGuard {
        let (stop, stopped) = tokio::sync::watch::channel(());
        let clients = Clients::new(connections_max, usize::MAX);
        for BoundSocket { socket, uses_tls } in self.sockets {
            let acceptor = self.acceptor.clone().filter(|_| uses_tls);
            assert_eq!(acceptor.is_some(), uses_tls, "a URL with TLS has a certificate");
            let service = PeerPortService {
                transport: transport.clone(),
                other_path_handler: other_path_handler.clone(),
                acceptor,
            };
            let (mut stopped, clients) = (stopped.clone(), clients.clone());
            arbiter.spawn(exit_on_panic("peer port", async move {
                tokio::select! {
                    // `changed` returns when the `ListenerGuard` is dropped.
                    _ = stopped.changed() => {}
                    () = accept_connections(socket, service, clients) => {}
                }
            }));
        }
        ListenerGuard { _stop: stop }
    }
}

#[derive(Clone)]
struct PeerPortService {
    transport: Arc<Transport>,
    other_path_handler: OtherPathHandler,
    acceptor: Option<Arc<Acceptor>>,
}

/// Accepts connections until the future is dropped, which also closes the connections.
async fn accept_connections(socket: Socket, service: PeerPortService, clients: Clients) {
    let listener = match socket.into_listener() {
        Ok(listener) => listener,
        Err(e) => return tracing::error!("cannot serve the peer port: {e}"),
    };
    let mut connections = JoinSet::new();
    loop {
        let (socket, remote_address) = accept(&listener).await;
        if let Some(open) = clients.open(remote_address.map(|address| address.ip()), true).await {
            let client = open.client.clone();
            client.add_task(connections.spawn(handle_connection(socket, remote_address, service.clone(), open)));
        }
        while let Some(result) = connections.try_join_next() {
            if result.is_err_and(|e| e.is_panic()) {
                // A panic closes only this connection, as on the client port.
                tracing::error!("a peer request handler panicked; its connection was closed");
            }
        }
    }
}

pub(super) async fn accept(listener: &PeerListener) -> (AnySocket, Option<SocketAddr>) {
    accept_next(|| async {
        match listener {
            PeerListener::Real(Listener::Tcp(l)) => {
                let (socket, remote_address) = l.accept().await?;
                socket.set_nodelay(true)?;
                detect_dead_connection(&socket, Some(STREAM_IO_TIMEOUT));
                Ok((Box::new(ResetOnCrash::new(socket)?) as AnySocket, Some(remote_address)))
            }
            PeerListener::Real(Listener::Unix(l)) => Ok((Box::new(l.accept().await?.0) as AnySocket, None)),
            PeerListener::Simulated(connections) => {
                Ok((Box::new(connections.recv_async().await.map_err(io::Error::other)?) as AnySocket, None))
            }
        }
    })
    .await
}

/// Serves a new connection. If the port uses TLS, does the TLS handshake first.
async fn handle_connection(
    socket: AnySocket,
    remote_address: Option<SocketAddr>,
    service: PeerPortService,
    open: OpenConnection,
) {
    let Some(acceptor) = service.acceptor.clone() else {
        // The simulation has no TLS, so it trusts all connections.
        let certificate = sim::machine().map(|_| TrustedCertificate);
        return serve_http(socket, certificate, service, open).await;
    };
    let handshake = async move { acceptor.accept(socket, remote_address).await };
    match run_on(&service.transport.shared.background_runtime, handshake).await {
        Ok(Ok(stream)) => {
            // The acceptor asks for a certificate only if it verifies it.
            let certificate = stream.identity().map(|_| TrustedCertificate);
            serve_http(Box::new(stream), certificate, service, open).await;
        }
        Ok(Err(rejected)) => actd_kit::web::refusals::log_rejected(&rejected),
        Err(e) => tracing::debug!("the TLS handshake of a peer was interrupted: {e}"),
    }
}

async fn serve_http(
    socket: AnySocket,
    certificate: Option<TrustedCertificate>,
    service: PeerPortService,
    open: OpenConnection,
) {
    // The socket has no read timeout, because the other member sends nothing while it receives a stream. The functions
    // that read requests have timeouts of their own.
    let (read, write) = tokio::io::split(TimeoutSocket::new(socket, None, Some(STREAM_IO_TIMEOUT)));
    let read = RequestReader(Arc::new(Mutex::new(read)));
    let socket = TokioIo::new(tokio::io::join(read.clone(), write));
    let http_service = service_fn(move |mut request: Request<body::Incoming>| {
        if let Some(certificate) = certificate {
            request.extensions_mut().insert(certificate);
        }
        let (service, read) = (service.clone(), read.clone());
        open.client.on_received();
        let call = open.client.begin_call();
        async move {
            let response = service.handle(request).await?;
            Ok::<_, io::Error>(response.map(|body| DisconnectDetectingBody { body, read, _call: call }))
        }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(STREAM_IO_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .title_case_headers(true)
        // The other member may close its sending side while it still waits for the response, so hyper must not treat
        // this as a disconnect. For streams, `DisconnectDetectingBody` notices a disconnect.
        .half_close(true)
        .serve_connection(socket, http_service)
        .await;
    if let Err(e) = served {
        tracing::debug!("connection of a peer ended: {}", super::dial::error_chain(&e));
    }
}

/// The read half of a connection. hyper uses it to read requests. While a stream is being sent, the body of the stream
/// uses it to detect a disconnect. hyper does not read during this time, because `half_close` is set. So neither hyper
/// nor the body ever waits for the lock.
struct RequestReader<S>(Arc<Mutex<ReadHalf<S>>>);

impl<S> Clone for RequestReader<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: AsyncRead> AsyncRead for RequestReader<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner)).poll_read(cx, buf)
    }
}

/// A response body that ends a stream when the other member disconnects or sends anything.
struct DisconnectDetectingBody<S> {
    body: Body,
    read: RequestReader<S>,
    _call: CallInProgress,
}

impl<S: AsyncRead> body::Body for DisconnectDetectingBody<S> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<body::Frame<Bytes>, io::Error>>> {
        let this = &mut *self;
        if matches!(this.body, Body::Stream(_)) {
            let mut byte = [0];
            if Pin::new(&mut this.read).poll_read(cx, &mut ReadBuf::new(&mut byte)).is_ready() {
                return Poll::Ready(Some(Err(io::Error::other("the peer closed the stream"))));
            }
        }
        Pin::new(&mut this.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> body::SizeHint {
        self.body.size_hint()
    }
}

impl PeerPortService {
    /// Responds to a request. After an error, the connection is closed without a response.
    async fn handle(&self, request: Request<body::Incoming>) -> io::Result<Response<Body>> {
        if let Some(rejection) = web::reject_web_page(request.headers()) {
            return Ok(rejection.map(Body::Complete));
        }
        let shared = &self.transport.shared;
        let path = request.uri().path();
        // Report a sender that has a trusted certificate but is not in the member list.
        if request.extensions().get::<TrustedCertificate>().is_some()
            && let Some(sender) = wire::parse_id(wire::header_text(request.headers(), wire::SENDER_ID))
            && !shared.events.is_listed(sender)
            && let Some(url) = wire::peer_urls(request.headers()).next()
        {
            shared.events.on_trusted_stranger(url);
        }
        // Other clusters may read the replacements: a member from before a recovery must learn whether it may
        // return as a standby.
        let must_refuse = path != REPLACEMENTS_PATH && shared.is_from_other_cluster(request.headers());
        let mut response = if must_refuse {
            let mut refusal = web::text_error(StatusCode::PRECONDITION_FAILED, identity::MISMATCH);
            let cluster_id = HeaderValue::try_from(hex(shared.cluster_id)).expect("hexadecimal digits");
            refusal.headers_mut().insert(CLUSTER_ID_HEADER, cluster_id);
            refusal.map(Body::Complete)
        } else if is_raft_path(path) {
            self.transport.handle(request).await.map_err(io::Error::other)?
        } else {
            run_on(&shared.background_runtime, (self.other_path_handler)(request)).await?.map(Body::Complete)
        };
        response.headers_mut().insert(identity::HEADER, identity::to_header(&shared.identity.load()));
        Ok(response)
    }
}
