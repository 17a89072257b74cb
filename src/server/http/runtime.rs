//! The RPC runtimes: single-threaded tokio runtimes (`--client-threads`), each with its own connections and watch hub.
//! The metrics ports have a runtime of their own, so that scrapes and probes are answered during an overload.

use std::{
    cell::Cell,
    convert::Infallible,
    future::{poll_fn, ready},
    net::SocketAddr,
    pin::{Pin, pin},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    task::Poll,
    time::{Duration, Instant},
};

use actd_client::tls::{AcceptOptions, Acceptor, Rejected, Stream};
use actd_kit::{
    actor::{
        Owner, freezes,
        shell::{exit_on_panic, exit_on_thread_panic},
        threads,
    },
    sim,
    web::{
        AnySocket, HEAD_BYTES_MAX, HEADERS_MAX,
        clients::{Client, OpenConnection},
    },
};
use actd_store::{
    request::{
        AnswerReceiver,
        stages::{Class, Stage, Stages},
    },
    watch_hub,
};
use futures_util::{FutureExt, future::join};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::{conn::auto, graceful::GracefulConnection},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::{Code, body::Body};

use super::{
    HttpState, frame_inspector::FrameInspector, http_socket::HttpSocket, step_aside, write_buffer::BufferedSocket,
};
use crate::{
    admin::metrics,
    api::{Arrival, Handler, Routes, Sent},
    connection::{
        Connection, ServedEndpoints, hold_response,
        request_body::{RequestBody, hold_request},
    },
    node::{Caller, Node},
    telemetry::stages::Ended,
};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An accepted connection that is passed to a runtime.
pub(crate) struct AcceptedConnection {
    pub socket: ClientSocket,
    /// The client's address. `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    pub endpoints: ServedEndpoints,
    pub tls: Option<Tls>,
    pub open: OpenConnection,
}

pub(crate) enum ClientSocket {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
    InMemory(AnySocket),
}

/// TLS settings of a listener.
#[derive(Clone)]
pub(crate) struct Tls {
    pub acceptor: Arc<Acceptor>,
    /// If true, the listener also serves clients without TLS.
    pub accepts_plain: bool,
    /// If true, the common name in a client's certificate is the client's user name.
    pub common_name_is_user: bool,
}

impl Tls {
    /// Does the handshake, and measures it in `stages`.
    pub(crate) async fn accept(
        &self,
        socket: AnySocket,
        address: Option<SocketAddr>,
        prefers_http1: bool,
        stages: &Stages,
    ) -> Result<Stream<AnySocket>, Rejected> {
        let is_queued = AtomicBool::new(false);
        let options = AcceptOptions { allows_plain: self.accepts_plain, prefers_http1 };
        let on_queued = |value| is_queued.store(value, Ordering::Relaxed);
        let mut handshake = pin!(self.acceptor.accept_with(socket, address, options, on_queued));
        poll_fn(|cx| {
            stages.enter(Stage::Tls, Instant::now());
            let polled = handshake.as_mut().poll(cx);
            stages.enter(if is_queued.load(Ordering::Relaxed) { Stage::Gate } else { Stage::Client }, Instant::now());
            polled
        })
        .await
    }
}

/// HTTP/2 limits from the configuration.
#[derive(Clone, Debug)]
pub(crate) struct Http2Limits {
    pub max_concurrent_streams: u32,
    /// Interval and timeout of the pings that the server sends. `None`: the server sends no pings.
    pub pings: Option<(Duration, Duration)>,
    /// Minimum interval between two pings that a client sends.
    pub min_ping_interval: Duration,
}

/// HTTP/2 flow control: how many bytes a client may send on a stream, and on a connection, before the server has read
/// them.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// Size of the send buffer of one response. A short response waits until the buffers of other responses are sent, so
/// the buffer is small.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// Limit for the decoded headers of a request. It is lower than etcd's 16 MiB, because headers are compressed: they can
/// occupy 70 times as much memory as the client has sent.
const HEADER_LIST_BYTES_MAX: u32 = 1 << 20;
/// Limit for calls that a client has canceled before the server has accepted them. A connection's task reads at most
/// 16 KiB before it accepts new calls (see [`HttpSocket`]). A canceled call has at least 100 bytes (headers, message,
/// reset), so correct gRPC clients stay below this limit.
const PENDING_RESETS_MAX: usize = 2_000;
/// Limit for streams that the server resets during the lifetime of a connection. The server resets a stream if it
/// rejects a message that the client is still sending. Resets stay in memory until the client reads them, so there must
/// be a limit. It is high, so that a client with many rejected messages stays connected.
const SERVER_RESETS_MAX: usize = 100_000;
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// While a member has not joined its cluster, waiting requests check the state of its disk at this interval.
const JOIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the TLS handshakes of clients on half of the cores, so that they delay neither requests nor the handshakes of
/// members.
static HANDSHAKES: LazyLock<tokio::runtime::Runtime> = LazyLock::new(|| {
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(threads).thread_name("handshake").enable_time().build().expect("cannot start a runtime")
});

static NEXT_CONNECTION_ID: AtomicU64 = AtomicU64::new(1);

pub(crate) struct Runtimes(Vec<Runtime>);

struct Runtime {
    accepted_tx: flume::Sender<AcceptedConnection>,
    connection_count: Arc<AtomicUsize>,
}

/// Settings of client connections. They differ only between connections with and without TLS.
#[derive(Clone)]
struct ConnectionSettings {
    state: Arc<HttpState>,
    limits: Http2Limits,
    is_tls: bool,
}

impl ConnectionSettings {
    /// Returns the settings for connections with TLS. They allow any host name, because the server's certificate has
    /// already proved the name to the client.
    fn with_tls(&self) -> Self {
        Self { state: Arc::new(self.state.with_any_host()), limits: self.limits.clone(), is_tls: true }
    }
}

/// Whether to print the `:authority` of each request to stderr. etcd's own tests request this with
/// `GODEBUG=http2debug=2` and check the output.
static SHOW_AUTHORITY: LazyLock<bool> =
    LazyLock::new(|| std::env::var("GODEBUG").is_ok_and(|value| value.split(',').any(|word| word == "http2debug=2")));

/// The parts of one runtime, for [`Runtimes::start`]: the queue with the answers to calls that wait in this runtime,
/// and the mailbox and settings of its watch hub.
pub(crate) struct RuntimeParts {
    pub answer_receiver: AnswerReceiver,
    pub hub: watch_hub::HubMailbox,
    pub hub_config: watch_hub::HubConfig,
}

impl Runtimes {
    /// Starts one runtime for each element of `parts`, on a thread of its own.
    pub(crate) fn start(
        node: &Arc<Node>,
        parts: Vec<RuntimeParts>,
        limits: &Http2Limits,
        state: Arc<HttpState>,
    ) -> Self {
        let settings = ConnectionSettings { state, limits: limits.clone(), is_tls: false };
        let mut runtimes = Vec::new();
        for (index, parts) in parts.into_iter().enumerate() {
            let (accepted_tx, accepted_rx) = flume::unbounded();
            let connection_count = node.traffic.connection_counts[index].clone();
            let settings = settings.clone();
            node.registry.add_actor(&parts.answer_receiver.stats, || {});
            node.registry.add_actor(&parts.hub.stats, node.watches.hubs[index].wake_callback());
            let node = node.clone();
            let counter = connection_count.clone();
            start_runtime(format!("rpc-{index}"), move || run(index, node, parts, settings, accepted_rx, counter));
            runtimes.push(Runtime { accepted_tx, connection_count });
        }
        Self(runtimes)
    }

    /// Starts the runtime of the metrics ports.
    pub(crate) fn start_for_metrics(node: &Arc<Node>, limits: &Http2Limits, state: Arc<HttpState>) -> Self {
        let settings = ConnectionSettings { state, limits: limits.clone(), is_tls: false };
        let (accepted_tx, accepted_rx) = flume::unbounded();
        let connection_count = node.traffic.metrics_connections.clone();
        let routes = Routes::new(Handler::new(node.clone(), Caller::outside_rpc_runtimes(), Client::unlimited()));
        let counter = connection_count.clone();
        start_runtime("metrics-port".to_owned(), move || serve_connections(routes, settings, accepted_rx, counter));
        Self(vec![Runtime { accepted_tx, connection_count }])
    }

    /// Passes the connection to the runtime with the fewest connections.
    pub(crate) fn assign(&self, accepted: AcceptedConnection) {
        let least_used = self.0.iter().min_by_key(|r| r.connection_count.load(Ordering::Relaxed));
        if let Some(runtime) = least_used {
            runtime.connection_count.fetch_add(1, Ordering::Relaxed);
            let _ = runtime.accepted_tx.send(accepted);
        }
    }

    pub(crate) fn connection_count(&self) -> usize {
        self.0.iter().map(|r| r.connection_count.load(Ordering::Relaxed)).sum()
    }
}

/// Runs the future of `work` on a new thread, with a runtime of its own.
fn start_runtime<F: Future<Output = ()> + 'static>(name: String, work: impl FnOnce() -> F + Send + 'static) {
    if sim::machine().is_some() {
        return drop(tokio::task::spawn_local(work()));
    }
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            // The blocking threads convert long JSON, and sign tokens. They have a low priority, so that they do not
            // delay short requests.
            .max_blocking_threads(4)
            .on_thread_start(threads::lower_priority)
            .build()
            .expect("cannot start a runtime");
        tokio::task::LocalSet::new().block_on(&runtime, work());
    };
    let thread = std::thread::Builder::new().name(name);
    thread.spawn(exit_on_thread_panic("rpc", run)).expect("cannot start a thread");
}

/// The work of one RPC runtime.
async fn run(
    index: usize,
    node: Arc<Node>,
    parts: RuntimeParts,
    settings: ConnectionSettings,
    accepted_rx: flume::Receiver<AcceptedConnection>,
    connection_count: Arc<AtomicUsize>,
) {
    threads::observe_thread(&node.registry, parts.answer_receiver.stats.name);
    let metrics = node.local.metrics().clone();
    let reported_stats = Cell::new(watch_hub::HubStats::default());
    let watches = node.watches.clone();
    let hub_stats = parts.hub.stats.clone();
    let hub = watch_hub::run(
        parts.hub_config,
        index as u64,
        parts.hub,
        node.local.view().clone(),
        node.local.storage().clone(),
        node.watches.loader.clone(),
        move |stats| {
            let old_stats = reported_stats.replace(*stats);
            metrics::update_watch_metrics(&metrics, &old_stats, stats);
            if stats.prefix_changes != old_stats.prefix_changes {
                watches.on_prefixes_changed();
            }
        },
    );
    let hub = async move { hub_stats.run_turns(hub).await };
    // One task, so that the answer to a write and its events need one wake-up, and are sent in one packet.
    tokio::task::spawn_local(exit_on_panic("rpc", join(parts.answer_receiver.deliver(), hub)));
    let routes = Routes::new(Handler::new(node, Caller::client(index + 1), Client::unlimited()));
    serve_connections(routes, settings, accepted_rx, connection_count).await;
}

/// Starts a task for each connection of a runtime.
async fn serve_connections(
    routes: Routes,
    settings: ConnectionSettings,
    accepted_rx: flume::Receiver<AcceptedConnection>,
    connection_count: Arc<AtomicUsize>,
) {
    while let Ok(AcceptedConnection { socket, address, endpoints, tls, open }) = accepted_rx.recv_async().await {
        let client = open.client.clone();
        let mut routes = routes.for_client(|handler| {
            handler.caller.address = address;
            handler.caller.connection = NEXT_CONNECTION_ID.fetch_add(1, Ordering::Relaxed);
            handler.client = client.clone();
            let owners = &handler.node.local.accounts().owners;
            handler.owner = Arc::new(owners.of_connection(address.map(|address| address.ip()), None));
            handler.caller.owner = Some(handler.owner.owner_without_token().clone());
        });
        if routes.handler().node.tracing.is_some()
            && let ClientSocket::Tcp(socket) = &socket
        {
            routes.server_address = socket.local_addr().ok();
        }
        let settings = settings.clone();
        let connection = Connection::new(client.clone(), (ConnectionGuard(connection_count.clone()), open));
        let task = tokio::spawn(async move {
            let served = match (socket, tls) {
                (ClientSocket::Tcp(s), None) if !is_aside(&routes, endpoints) => {
                    match tokio::net::TcpStream::from_std(s) {
                        Ok(s) => serve(s, connection, routes, endpoints, settings).await,
                        Err(e) => Err(e.into()),
                    }
                }
                (socket, tls) => serve_socket(socket, address, tls, connection, routes, endpoints, settings).await,
            };
            if let Err(e) = served {
                tracing::debug!("connection ended: {e}");
            }
        });
        client.add_task(task.abort_handle());
    }
}

/// Decrements the number of connections when dropped.
struct ConnectionGuard(Arc<AtomicUsize>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Serves a connection to a TCP or Unix socket, after a TLS handshake if `tls` is set.
async fn serve_socket(
    socket: ClientSocket,
    address: Option<SocketAddr>,
    tls: Option<Tls>,
    connection: Connection,
    mut routes: Routes,
    endpoints: ServedEndpoints,
    settings: ConnectionSettings,
) -> Result<(), BoxError> {
    let socket: AnySocket = match socket {
        ClientSocket::Tcp(s) => Box::new(tokio::net::TcpStream::from_std(s)?),
        ClientSocket::Unix(s) => Box::new(tokio::net::UnixStream::from_std(s)?),
        ClientSocket::InMemory(s) => s,
    };
    let Some(tls) = tls else {
        return serve_or_refuse(socket, connection, routes, endpoints, settings).await;
    };
    // Browsers and curl offer both versions of HTTP, and must get an answer.
    let prefers_http1 =
        is_aside(&routes, endpoints) || endpoints.has_grpc() && must_wait_for_join(&routes.handler().node);
    let common_name_is_user = tls.common_name_is_user;
    let Handler { node, owner, .. } = routes.handler().clone();
    let stages = Stages::new(Class::Handshake, Stage::Socket, Instant::now());
    let handshake = HANDSHAKES.spawn(async move {
        let accepted = tls.accept(socket, address, prefers_http1, &stages).await;
        if accepted.as_ref().is_ok_and(|stream| !stream.is_tls()) {
            return accepted;
        }
        let code = if accepted.is_ok() { Code::Ok } else { Code::Unavailable };
        let owner = owner.owner_without_token();
        node.local.record_stages(&Ended {
            stages: &stages,
            at: Instant::now(),
            shows_sizes: true,
            method: "Handshake",
            owner,
            thread: 0,
            code,
        });
        accepted
    });
    connection.client().add_task(handshake.abort_handle());
    let stream = match handshake.await? {
        Ok(stream) => stream,
        Err(rejected) => {
            actd_kit::web::refusals::log_rejected(&rejected);
            return Ok(());
        }
    };
    let name = stream.identity().map(|identity| identity.common_name.as_str()).filter(|name| !name.is_empty());
    if let Some(name) = name {
        routes = routes.for_client(|handler| {
            let owners = &handler.node.local.accounts().owners;
            handler.owner = Arc::new(owners.of_connection(address.map(|address| address.ip()), Some(name)));
            handler.caller.owner = Some(handler.owner.owner_without_token().clone());
            handler.caller.certificate_name = common_name_is_user.then(|| name.into());
        });
    }
    let settings = if stream.is_tls() { settings.with_tls() } else { settings };
    serve_or_refuse(Box::new(stream), connection, routes, endpoints, settings).await
}

fn is_aside(routes: &Routes, endpoints: ServedEndpoints) -> bool {
    endpoints != ServedEndpoints::Metrics && routes.handler().node.local.refusal().is_some()
}

async fn serve_or_refuse(
    mut socket: AnySocket,
    connection: Connection,
    routes: Routes,
    endpoints: ServedEndpoints,
    settings: ConnectionSettings,
) -> Result<(), BoxError> {
    if is_aside(&routes, endpoints) {
        socket = step_aside::refuse_http2(socket, &routes.handler().node.local).await?;
    }
    serve(socket, connection, routes, endpoints, settings).await
}

async fn serve<S>(
    socket: S,
    connection: Connection,
    routes: Routes,
    endpoints: ServedEndpoints,
    ConnectionSettings { state, limits, is_tls }: ConnectionSettings,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let node = routes.handler().node.clone();
    let owner = routes.handler().owner.owner_without_token().clone();
    let may_serve = async move {
        if endpoints.has_grpc() {
            wait_until_joined(&node).await;
        }
    };
    let routes = Arc::new(routes);
    // The calls of one read have the same time.
    let last_read = Cell::new(None::<Sent>);
    let handle = move |mut request: Request<RequestBody>, sent_at| {
        let sent = match last_read.get() {
            Some(last) if last.at == sent_at => last,
            last => Sent { frozen: freezes::before_read(last.map(|last| last.at), sent_at), ..Sent::at(sent_at) },
        };
        last_read.set(Some(sent));
        let may_be_grpc = request.version() == http::Version::HTTP_2 && endpoints.has_grpc();
        let arrival = if may_be_grpc { routes.handler().shed_early(&mut request, sent_at) } else { None };
        if let Some(Arrival::Shed(rejection)) = arrival {
            return ready(rejection).left_future();
        }
        let queued = if let Some(Arrival::Passed(queued)) = arrival { Some(queued) } else { None };
        let (routes, state) = (routes.clone(), state.clone());
        let task = async move {
            drop(queued);
            handle(&routes, &state, endpoints, is_tls, request, sent).await
        };
        // Boxed, because the HTTP library moves this large future several times.
        Box::pin(task).right_future()
    };
    serve_with_handler(socket, connection, endpoints, &limits, Some(&owner), may_serve, handle).await
}

/// Serves an HTTP/1.1 or HTTP/2 connection. `handle` gets each request, and for HTTP/2 the time at which its client has
/// sent it. The handshake of HTTP/2 is completed only when `may_serve` has ended.
///
/// Counts the memory of each request and each response for the client. While the connection is at its stream limit, it
/// counts as such for `owner`.
pub(crate) async fn serve_with_handler<S, F>(
    socket: S,
    connection: Connection,
    endpoints: ServedEndpoints,
    limits: &Http2Limits,
    owner: Option<&Owner>,
    may_serve: impl Future<Output = ()> + Send,
    handle: impl Fn(Request<RequestBody>, Instant) -> F + Send + 'static,
) -> Result<(), BoxError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let mut builder = auto::Builder::new(TokioExecutor::new());
    if endpoints == ServedEndpoints::Grpc {
        // This port serves only gRPC, so HTTP/1 connections are closed.
        builder = builder.http2_only();
    }
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .title_case_headers(true)
        // Otherwise the library copies each response into a buffer, which keeps its largest size.
        .writev(true)
        // A client may close its side of the connection and still read the response.
        .half_close(true);
    let streams_max = (limits.max_concurrent_streams != u32::MAX).then_some(limits.max_concurrent_streams);
    builder
        .http2()
        .timer(TokioTimer::new())
        // gRPC responses have no date header. The setting applies to all HTTP/2 responses of a listener.
        .auto_date_header(!endpoints.has_grpc())
        .max_concurrent_streams(streams_max)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADER_LIST_BYTES_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_local_error_reset_streams(SERVER_RESETS_MAX);
    if let Some((interval, timeout)) = limits.pings {
        builder.http2().keep_alive_interval(interval).keep_alive_timeout(timeout);
    }
    let client = connection.client().clone();
    let inspector = FrameInspector::new(limits.min_ping_interval);
    let http_socket = HttpSocket::new(socket, inspector, connection.clone(), limits.max_concurrent_streams);
    let buffered_socket = BufferedSocket::new(http_socket, endpoints == ServedEndpoints::Grpc);
    let request_socket = buffered_socket.clone();
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        let client = connection.client().clone();
        let http1_call = (request.version() < http::Version::HTTP_2).then(|| {
            request.extensions_mut().insert(connection.clone());
            client.begin_call()
        });
        let (request, memory) = hold_request(&connection, request);
        handle(request, request_socket.sent_at()).map(move |response| {
            let mut response = hold_response(&client, response);
            response.body_mut().keep_request(memory, http1_call);
            Ok::<_, Infallible>(response)
        })
    });
    let socket = TokioIo::new(buffered_socket.clone());
    // `serve_connection_with_upgrades` would accept HTTP/1 in spite of `http2_only`.
    let mut served: Pin<Box<dyn GracefulConnection<Error = BoxError, Output = Result<(), BoxError>> + Send>> =
        match endpoints {
            ServedEndpoints::Grpc => Box::pin(builder.serve_connection(socket, service).into_owned()),
            _ => Box::pin(builder.serve_connection_with_upgrades(socket, service).into_owned()),
        };
    let mut is_ending = false;
    let mut at_stream_limit = None;
    let mut may_serve = Box::pin(may_serve).fuse();
    poll_fn(|cx| {
        if may_serve.poll_unpin(cx).is_ready() {
            buffered_socket.release();
        }
        if client.must_end(cx.waker()) && !is_ending {
            is_ending = true;
            buffered_socket.release();
            served.as_mut().graceful_shutdown();
        }
        let is_limited = buffered_socket.begin_turn(cx, Instant::now());
        let polled = (served.as_mut().poll(cx), buffered_socket.poll_send(cx));
        let is_at_limit = is_limited || streams_max.is_some_and(|max| client.calls() >= max as usize);
        if is_at_limit != at_stream_limit.is_some() {
            at_stream_limit = owner.filter(|_| is_at_limit).map(AtStreamLimit::new);
        }
        match polled {
            (Poll::Pending, Poll::Ready(Err(e))) => Poll::Ready(Err(e.into())),
            (served, _) => served,
        }
    })
    .await
}

/// Counts a connection among those of its owner that are at their stream limit, until it is dropped.
struct AtStreamLimit<'a>(&'a Owner);

impl<'a> AtStreamLimit<'a> {
    fn new(owner: &'a Owner) -> Self {
        owner.usage.connections_at_stream_limit.fetch_add(1, Ordering::Relaxed);
        Self(owner)
    }
}

impl Drop for AtStreamLimit<'_> {
    fn drop(&mut self) {
        self.0.usage.connections_at_stream_limit.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns whether a request is about the state of this member. Such requests are answered even before the member has
/// joined its cluster, so that operators see why it waits.
pub(crate) fn is_about_state(path: &str) -> bool {
    let first_part = path.trim_start_matches('/').split('/').next().unwrap_or_default();
    let pages = [
        "actors",
        "cluster",
        "dashboard",
        "gates",
        "health",
        "history",
        "incidents",
        "limits",
        "livez",
        "metrics",
        "readyz",
        "revision",
        "slowlog",
    ];
    pages.contains(&first_part)
}

/// Returns whether requests wait until the member has joined its cluster. A member whose disk is almost full, or that
/// is aside, may never join, so its requests do not wait. It refuses writes and serializable reads (`node::views`)
/// instead.
fn must_wait_for_join(node: &Node) -> bool {
    !node.has_joined.initialized() && !node.local.is_disk_full() && node.local.refusal().is_none()
}

async fn wait_until_joined(node: &Node) {
    while must_wait_for_join(node) {
        let _ = tokio::time::timeout(JOIN_CHECK_INTERVAL, node.has_joined.wait()).await;
    }
}

async fn handle(
    routes: &Routes,
    state: &HttpState,
    endpoints: ServedEndpoints,
    is_tls: bool,
    request: Request<RequestBody>,
    sent: Sent,
) -> Response<Body> {
    let sent = Sent { waited: sent.at.elapsed(), ..sent };
    if let Some(rejection) = state.allow_lists.reject_web_page(&request) {
        return rejection.map(Body::new);
    }
    let node = &routes.handler().node;
    if !node.has_joined.initialized() && !is_about_state(request.uri().path()) {
        wait_until_joined(node).await;
    }
    let is_http2 = request.version() == http::Version::HTTP_2;
    if is_http2 && endpoints.has_grpc() {
        let content_type = request.headers().get(http::header::CONTENT_TYPE);
        if content_type.is_some_and(|v| v.as_bytes().starts_with(b"application/grpc")) {
            if *SHOW_AUTHORITY {
                let authority = request.uri().authority().map_or("", |authority| authority.as_str());
                eprintln!("http2: decoded hpack field header field \":authority\" = {authority:?}");
            }
            return routes.call(request.map(RequestBody::counted_by_reader), sent).await;
        }
        // With TLS, clients such as curl use HTTP/2 for all requests, so HTTP/2 requests that are not gRPC calls are
        // accepted, too. Without TLS, such requests are refused below, as in etcd.
        if is_tls && endpoints == ServedEndpoints::GrpcAndHttp {
            return Box::pin(super::respond(routes, state, endpoints, request, sent)).await;
        }
        let text =
            format!("invalid gRPC request content-type {:?}", content_type.map_or("", |v| v.to_str().unwrap_or("")));
        let mut response = tonic::Status::invalid_argument(text).into_http();
        *response.status_mut() = http::StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return response;
    }
    Box::pin(super::respond(routes, state, endpoints, request, sent)).await
}

#[cfg(test)]
mod tests {
    use std::{io, task::Context};

    use bytes::Bytes;
    use futures_util::StreamExt;
    use http_body_util::{Full, StreamBody};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const WINDOW_UPDATE: u8 = 8;
    const END_STREAM: u8 = 1;
    const LONG_RESPONSE_PATH: &str = "/long";

    /// An HTTP/2 client that returns single frames, so that a test can check their order.
    struct FrameClient {
        socket: DuplexStream,
        received: Vec<u8>,
    }

    impl FrameClient {
        async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
            let length = (payload.len() as u32).to_be_bytes();
            let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
            self.socket.write_all(&frame).await.unwrap();
        }

        async fn get(&mut self, stream: u32, path: &str) {
            // HPACK: the indexed fields `GET` and `http`, then the path as a literal.
            let head = [&[0x82, 0x86, 0x04, path.len() as u8], path.as_bytes()].concat();
            self.send(HEADERS, 4 | END_STREAM, stream, &head).await;
        }

        /// Returns the kind, flags, stream and payload length of the next frame.
        async fn next_frame(&mut self) -> (u8, u8, u32, usize) {
            loop {
                if let Some((head, payload)) = self.received.split_at_checked(9) {
                    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
                    if payload.len() >= length {
                        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
                        let frame = (head[3], head[4], stream, length);
                        self.received.drain(..9 + length);
                        return frame;
                    }
                }
                assert!(self.socket.read_buf(&mut self.received).await.unwrap() > 0, "the connection ended");
            }
        }
    }

    /// Requests `long_count` endless responses, then a short one. Returns how many bytes the server sends before the
    /// short response is complete.
    fn bytes_before_short_response(long_count: u32) -> usize {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            // This buffer takes everything that the server writes, like the socket of a fast client.
            let (socket, server) = tokio::io::duplex(256 << 20);
            let limits =
                Http2Limits { max_concurrent_streams: u32::MAX, pings: None, min_ping_interval: Duration::ZERO };
            tokio::spawn(async move {
                let handle = async |request: Request<RequestBody>, _| match request.uri().path() {
                    LONG_RESPONSE_PATH => {
                        let chunk = Bytes::from(vec![0; 16 << 10]);
                        let chunks = futures_util::stream::repeat(chunk).map(http_body::Frame::data);
                        Response::new(Body::new(StreamBody::new(chunks.map(Ok::<_, Infallible>))))
                    }
                    _ => Response::new(Body::new(Full::from("short"))),
                };
                serve_with_handler(
                    server,
                    Connection::new(Client::unlimited(), ()),
                    ServedEndpoints::GrpcAndHttp,
                    &limits,
                    None,
                    async {},
                    handle,
                )
                .await
            });
            let mut client = FrameClient { socket, received: Vec::with_capacity(64 << 20) };
            client.socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
            // Make the flow-control windows so large that they never limit the server.
            client.send(SETTINGS, 0, 0, &[0, 4, 0x7f, 0xff, 0xff, 0xff]).await;
            client.send(WINDOW_UPDATE, 0, 0, &0x7000_0000_u32.to_be_bytes()).await;
            for stream in 0..long_count {
                client.get(1 + 2 * stream, LONG_RESPONSE_PATH).await;
            }
            let mut started_streams = std::collections::HashSet::new();
            while started_streams.len() < long_count as usize {
                let (kind, _, stream, _) = client.next_frame().await;
                started_streams.extend((kind == DATA).then_some(stream));
            }
            // Do not count bytes that were sent before the short request.
            while client.socket.read_buf(&mut client.received).now_or_never().is_some() {}
            let mut earlier_bytes = client.received.len();
            let short_stream = 1 + 2 * long_count;
            client.get(short_stream, "/short").await;
            let mut sent = 0;
            loop {
                let (kind, flags, stream, length) = client.next_frame().await;
                if stream == short_stream && kind == DATA && flags & END_STREAM != 0 {
                    return sent;
                }
                let counted = (9 + length).saturating_sub(earlier_bytes);
                earlier_bytes -= 9 + length - counted;
                sent += counted;
            }
        })
    }

    /// curl loses a response that arrives together with a reset.
    #[tokio::test]
    async fn no_reset_follows_the_response_to_an_unread_request() {
        const PING: u8 = 6;
        const RST_STREAM: u8 = 3;
        let (socket, server) = tokio::io::duplex(1 << 20);
        let limits = Http2Limits { max_concurrent_streams: u32::MAX, pings: None, min_ping_interval: Duration::ZERO };
        tokio::spawn(async move {
            let handle = async |request: Request<RequestBody>, _| {
                request.into_body().discard_rest_when_dropped();
                Response::new(Body::empty())
            };
            let connection = Connection::new(Client::unlimited(), ());
            serve_with_handler(server, connection, ServedEndpoints::GrpcAndHttp, &limits, None, async {}, handle).await
        });
        let mut client = FrameClient { socket, received: Vec::new() };
        client.socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        client.send(SETTINGS, 0, 0, &[]).await;
        // POST, http and the path /. The body never ends.
        client.send(HEADERS, 4, 1, &[0x83, 0x86, 0x84]).await;
        while !matches!(client.next_frame().await, (HEADERS, flags, 1, _) if flags & END_STREAM != 0) {}
        client.send(PING, 0, 0, &[0; 8]).await;
        loop {
            match client.next_frame().await.0 {
                PING => return,
                kind => assert_ne!(kind, RST_STREAM),
            }
        }
    }

    #[tokio::test]
    async fn responses_that_are_ready_together_are_sent_in_one_write() {
        let (socket, server) = tokio::io::duplex(1 << 20);
        let writes = Arc::new(AtomicUsize::new(0));
        let (reader, writer) = tokio::io::split(server);
        let server = tokio::io::join(reader, CountingWriter(writer, writes.clone()));
        let limits = Http2Limits { max_concurrent_streams: u32::MAX, pings: None, min_ping_interval: Duration::ZERO };
        tokio::spawn(async move {
            let handle = async |_, _| Response::new(Body::new(Full::from(vec![0; 3000])));
            let connection = Connection::new(Client::unlimited(), ());
            serve_with_handler(server, connection, ServedEndpoints::GrpcAndHttp, &limits, None, async {}, handle).await
        });
        let mut client = FrameClient { socket, received: Vec::new() };
        client.socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        client.send(SETTINGS, 0, 0, &[]).await;
        let mut count_writes = async |streams: &[u32]| {
            for stream in streams {
                client.get(*stream, "/").await;
            }
            for _ in streams {
                while !matches!(client.next_frame().await, (DATA, END_STREAM, _, 3000)) {}
            }
            writes.swap(0, Ordering::Relaxed)
        };
        // The first writes also contain the settings.
        count_writes(&[1]).await;
        assert_eq!(count_writes(&[3, 5, 7]).await, 1);
    }

    struct CountingWriter<W>(W, Arc<AtomicUsize>);

    impl<W: AsyncWrite + Unpin> AsyncWrite for CountingWriter<W> {
        fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
            self.1.fetch_add(1, Ordering::Relaxed);
            Pin::new(&mut self.0).poll_write(cx, buf)
        }

        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_flush(cx)
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_shutdown(cx)
        }
    }

    #[test]
    fn short_responses_do_not_wait_for_long_ones() {
        for (long_count, bytes_max) in [(0, 1 << 10), (2, 256 << 10), (10, 1 << 20)] {
            let sent = bytes_before_short_response(long_count);
            println!("{long_count} long responses: {sent} bytes");
            assert!(sent <= bytes_max, "{sent} bytes of {long_count} long responses were sent first");
        }
    }
}
