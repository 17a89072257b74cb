//! The command `grpc-proxy`: flags, listeners, routing of calls to services, and HTTP endpoints.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use actd_cli::{Arguments, Command, Exit, Task, connect::Target, split_list};
use actd_client::{
    Client, Error, Options,
    tls::{self, Acceptor, Connector, ListenerKind},
};
use actd_kit::{
    actor::spawn_task,
    go::{GoDuration, Url},
    memory::client_memory_max,
    web::{
        self, AnySocket, Response,
        clients::{self, Clients},
        listen::{Listener, accept_next, listen},
    },
};
use bytes::Bytes;
use clap::Args;
use futures_util::future::{Either, ready};
use http::StatusCode;
use rustix::process::{Resource, getrlimit};
use tokio::sync::mpsc;
use tonic::{Status, body::Body, metadata::AsciiMetadataValue};

use super::{
    CommonFlags,
    cache::Cache,
    kv::{InvalidateOnDrop, ReadCache, write_and_invalidate},
    lease::{self, Renewal},
    members::{self, ListedProxies},
    start_log,
    watch::WatchGroups,
};
use crate::{
    api::{body, headers::FORWARDED_FOR, incoming::IncomingCall, metered},
    connection::{Connection, ServedEndpoints, request_body::RequestBody},
    http::runtime::{Http2Limits, serve_with_handler},
};

pub(crate) static START: Command = Command::new("start", "Starts the gRPC proxy").local(|| Task::with_flags(start));

#[derive(Args)]
struct Flags {
    #[command(flatten)]
    common: CommonFlags,
    /// time between updates of the endpoints (0: none)
    endpoints_auto_sync_interval: GoDuration,
    /// address that clients see in the list of members
    #[arg(default_value = "127.0.0.1:23790")]
    advertise_client_url: String,
    /// prefix of the keys with which proxies register
    resolver_prefix: String,
    /// seconds after which the registration of a stopped proxy expires
    resolver_ttl: i64,
    /// prefix that the proxy adds to all keys; clients do not see it
    namespace: String,
    /// additional address (URL) for metrics and health checks
    metrics_addr: String,
    /// no effect
    enable_pprof: bool,
    /// directory for the certificate of --auto-tls
    #[arg(default_value = "default.proxy")]
    data_dir: String,
    /// largest request to the cluster in bytes
    #[arg(default_value = "1572864")]
    max_send_bytes: i64,
    /// largest response from the cluster in bytes
    #[arg(default_value = "2147483647")]
    max_recv_bytes: i64,
    /// time between pings to the cluster (0: none)
    dial_keepalive_time: GoDuration,
    /// timeout for the cluster's responses to pings
    #[arg(default_value = "20s")]
    dial_keepalive_timeout: GoDuration,
    /// no effect: idle connections are checked as well
    permit_without_stream: bool,
    /// shortest allowed time between pings of a client
    #[arg(default_value = "5s")]
    grpc_keepalive_min_time: GoDuration,
    /// time between pings to clients (0: none)
    #[arg(default_value = "2h0m0s")]
    grpc_keepalive_interval: GoDuration,
    /// timeout for the clients' responses to pings
    #[arg(default_value = "20s")]
    grpc_keepalive_timeout: GoDuration,
    /// maximum number of calls in progress on one connection
    #[arg(default_value = "4294967295")]
    max_concurrent_streams: u64,
    /// file with the certificate that the proxy presents to the cluster
    cert: String,
    /// file with the private key of --cert
    key: String,
    /// file with the CA certificates that verify the cluster
    cacert: String,
    /// accept any certificate from the cluster (only for tests)
    insecure_skip_tls_verify: bool,
    /// file with the certificate for clients
    cert_file: String,
    /// file with the private key of --cert-file
    key_file: String,
    /// file with the CA certificates that verify clients
    trusted_ca_file: String,
    /// certificate revocation list for client certificates
    client_crl_file: String,
    /// use a self-signed certificate for clients
    auto_tls: bool,
    /// years for which the self-signed certificate is valid
    #[arg(default_value = "1")]
    self_signed_cert_validity: u64,
    /// cipher suites for clients with TLS 1.2
    listen_cipher_suites: Vec<String>,
    /// minimum TLS version for clients
    #[arg(default_value = "TLS1.2")]
    tls_min_version: String,
    /// maximum TLS version for clients
    tls_max_version: String,
    /// no effect: responses from the cache may be stale
    experimental_serializable_ordering: bool,
    /// not supported
    experimental_leasing_prefix: String,
    /// no effect
    experimental_enable_grpc_logging: bool,
    /// log debug messages
    debug: bool,
}

/// Limit for the size of a client's request: the default of Go's gRPC library, as in etcd.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// File descriptors that clients cannot use. They are for connections to the cluster.
const RESERVED_DESCRIPTORS: u64 = 64;
/// Minimum number of client connections, even if the process may open only a few files.
const CLIENTS_MIN: u64 = 16;
/// Timeout for the read with which the health endpoint checks the cluster.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the watch with which `/proxy/health` checks the cluster.
const HEALTH_WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for reading the metrics of a member.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that all calls share.
#[derive(Clone)]
pub(crate) struct Proxy {
    client: Client,
    pub reads: Arc<ReadCache>,
    pub watch_groups: Arc<WatchGroups>,
    pub renewals: mpsc::Sender<Renewal>,
    pub listed_proxies: Arc<ListedProxies>,
    /// How to connect to the members for HTTP requests. `client` is for gRPC calls.
    target: Arc<Target>,
}

impl Proxy {
    /// Returns a client that sends the caller's auth token to the cluster. Also returns the token, which is empty if
    /// the caller has none.
    pub(crate) fn client_for<T>(&self, request: &tonic::Request<T>) -> (Client, Vec<u8>) {
        let found: Option<&AsciiMetadataValue> =
            ["token", "authorization"].into_iter().find_map(|name| request.metadata().get(name));
        let token = found.map(|token| token.as_bytes().to_vec()).unwrap_or_default();
        let address = request.metadata().get(FORWARDED_FOR.as_str()).cloned();
        (self.client.with_token(found.cloned()).with_forwarded_for(address), token)
    }

    async fn respond(self, client: clients::Client, request: http::Request<RequestBody>) -> http::Response<Body> {
        if ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"].contains(&request.uri().path()) {
            // These streams have no end, so only their current message counts.
            let request = request.map(|body| metered::RequestBody::of_stream(body.counted_by_reader(), &client));
            return self.respond_to(&client, request).await;
        }
        client.wait_for_memory().await;
        self.respond_to(&client, request).await
    }

    async fn respond_to<B>(self, client: &clients::Client, request: http::Request<B>) -> http::Response<Body>
    where
        B: http_body::Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
    {
        let content_type = request.headers().get(http::header::CONTENT_TYPE);
        if !content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
            return self.respond_http(&request).await.map(Body::new);
        }
        let (path, request) = (request.uri().path().to_owned(), request.map(Body::new));
        let (service, method) = path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default();
        let proxy = &self;
        let call =
            IncomingCall { request, client: client.clone(), receive_bytes_max: REQUEST_BYTES_MAX, allows_gzip: false };
        /// A handler that only calls the client. Unlike [`Self::forward`], this uses the namespace and repeats the
        /// call.
        macro_rules! ask_cluster {
            ($method:ident) => {
                call.unary(move |request| async move {
                    Ok(tonic::Response::new(proxy.client_for(&request).0.$method(request.into_inner()).await?))
                })
            };
        }
        let response = match (service.strip_prefix("etcdserverpb.").unwrap_or_default(), method) {
            ("KV", "Range") => call.unary(|request| proxy.range(request)),
            ("KV", "RangeStream") => {
                return Status::unimplemented("RangeStream is not supported by the gRPC proxy").into_http();
            }
            ("KV", "Put") => call.unary(|request| proxy.put(request)),
            ("KV", "DeleteRange") => call.unary(|request| proxy.delete_range(request)),
            ("KV", "Txn") => call.unary(|request| proxy.txn(request)),
            ("KV", "Compact") => call.unary(|request| proxy.compact(request)),
            ("Watch", "Watch") => call.stream(|request| proxy.watch(client, request)),
            ("Lease", "LeaseGrant") => ask_cluster!(lease_grant),
            ("Lease", "LeaseRevoke") => call.unary(|request| proxy.lease_revoke(request)),
            ("Lease", "LeaseKeepAlive") => call.stream(|request| proxy.lease_keep_alive(request)),
            ("Lease", "LeaseTimeToLive") => ask_cluster!(lease_time_to_live),
            ("Lease", "LeaseLeases") => ask_cluster!(lease_leases),
            ("Cluster", "MemberList") => call.unary(|request| proxy.member_list(request)),
            ("Cluster", "MemberAdd") => ask_cluster!(member_add),
            ("Cluster", "MemberRemove") => ask_cluster!(member_remove),
            ("Cluster", "MemberUpdate") => ask_cluster!(member_update),
            ("Cluster", "MemberPromote") => ask_cluster!(member_promote),
            ("KV" | "Watch" | "Lease" | "Cluster", _) => call.unknown_method(),
            _ => return self.forward(service, method, call.request).await.unwrap_or_else(Status::into_http),
        };
        body::replace_body(response.await)
    }

    /// Passes a call to the cluster without reading its messages.
    async fn forward(
        self,
        service: &str,
        method: &str,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Status> {
        let call = async move { self.client.forward(request).await };
        match (service, method) {
            // These calls may wait for a long time, so they get no timeout.
            ("v3lockpb.Lock", "Lock") | ("v3electionpb.Election", "Campaign") => {
                let _clear_at_end = InvalidateOnDrop { reads: &self.reads, invalidate: Cache::clear };
                call.await
            }
            ("etcdserverpb.Auth", "Authenticate" | "AuthStatus") => call.await,
            // These calls may change permissions or keys, so the cache is cleared after them.
            ("etcdserverpb.Auth" | "v3lockpb.Lock", _) | ("v3electionpb.Election", "Proclaim" | "Resign") => {
                write_and_invalidate(&self.reads, call, Cache::clear).await.map(tonic::Response::into_inner)
            }
            _ => call.await,
        }
    }

    async fn respond_http<B>(&self, request: &http::Request<B>) -> Response {
        match request.uri().path() {
            "/metrics" => {
                let target = Target { endpoints: self.client.endpoints(), ..(*self.target).clone() };
                match actd_cli::http::get(Some(METRICS_TIMEOUT), &target, None, "/metrics").await {
                    Ok(metrics) => web::ok(web::PLAIN_TEXT, metrics),
                    Err(exit) => web::text_error(StatusCode::INTERNAL_SERVER_ERROR, &exit.text),
                }
            }
            "/health" => health_response(self.check_cluster().await),
            "/proxy/health" => {
                let checked = self.check_cluster().await;
                health_response(if checked.is_ok() { self.check_watch().await } else { checked })
            }
            "/proxy/metrics" => web::ok(web::PLAIN_TEXT, self.metrics()),
            _ => web::not_found(),
        }
    }

    async fn check_cluster(&self) -> Result<(), String> {
        match self.client.with_timeout(Some(HEALTH_TIMEOUT)).get("a").await {
            // The cluster works, even if it refuses to read a key without a login.
            Ok(_) | Err(Error::PermissionDenied(_) | Error::LoginFailed(_)) => Ok(()),
            Err(error) => Err(format!("GET ERROR:{}", error.message())),
        }
    }

    async fn check_watch(&self) -> Result<(), String> {
        match tokio::time::timeout(HEALTH_WATCH_TIMEOUT, self.client.watch("a")).await {
            Ok(Ok(_) | Err(Error::PermissionDenied(_) | Error::LoginFailed(_))) => Ok(()),
            Ok(Err(error)) => Err(format!("WATCH ERROR:{}", error.message())),
            Err(_) => Err("WATCH TIMEOUT".to_owned()),
        }
    }

    fn metrics(&self) -> String {
        let mut text = String::new();
        for (name, kind, help, value) in [
            ("cache_hits_total", "gauge", "Number of reads answered from the cache.", self.reads.hits.load(Relaxed)),
            ("cache_keys_total", "gauge", "Responses in the cache.", self.reads.len() as u64),
            (
                "cache_misses_total",
                "gauge",
                "Serializable reads that were not in the cache.",
                self.reads.misses.load(Relaxed),
            ),
            (
                "events_coalescing_total",
                "counter",
                "Events that the cluster did not send because watchers share a watch.",
                self.watch_groups.shared_events.load(Relaxed),
            ),
            (
                "watchers_coalescing_total",
                "gauge",
                "Watchers that share a watch on the cluster with an earlier watcher.",
                self.watch_groups.shared_watchers.load(Relaxed),
            ),
        ] {
            let name = format!("etcd_grpc_proxy_{name}");
            text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n");
        }
        text
    }
}

fn health_response(checked: Result<(), String>) -> Response {
    let (is_healthy, reason) = (checked.is_ok(), checked.err().unwrap_or_default());
    let text = serde_json::to_string(&reason).unwrap_or_default();
    let status = if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    web::json(status, format!(r#"{{"health":"{is_healthy}","reason":{text}}}"#))
}

fn client(flags: &Flags, target: &Target) -> Result<Client, Exit> {
    let bytes = |bytes: i64| usize::try_from(bytes).unwrap_or(usize::MAX);
    let mut options = Options::from(&target.endpoints);
    options.tls = target.tls()?.map(Connector::for_grpc);
    options.pings =
        flags.dial_keepalive_time.if_positive().map(|interval| (interval, flags.dial_keepalive_timeout.to_std()));
    (options.max_request_bytes, options.max_response_bytes) =
        (bytes(flags.max_send_bytes), bytes(flags.max_recv_bytes));
    Ok(Client::new(options)?)
}

/// Returns the TLS acceptor for clients, or `None` if no certificate is configured.
fn acceptor(flags: &Flags) -> Result<Option<Arc<Acceptor>>, Exit> {
    let mut settings = tls::Settings {
        cert_file: flags.cert_file.clone(),
        key_file: flags.key_file.clone(),
        trusted_ca_file: flags.trusted_ca_file.clone(),
        crl_file: flags.client_crl_file.clone(),
        cipher_suites: split_list(&flags.listen_cipher_suites.join(",")),
        min_version: flags.tls_min_version.clone(),
        max_version: flags.tls_max_version.clone(),
        ..tls::Settings::default()
    };
    let failed = |e: tls::Error| Exit::failed(e.to_string());
    settings.check().map_err(failed)?;
    if flags.auto_tls && !settings.has_certificate() {
        let (dir, host) = (&flags.data_dir, &flags.common.listen_addr);
        let host = host.rsplit_once(':').map_or(&host[..], |(host, _)| host).trim_matches(['[', ']']);
        let years = flags.self_signed_cert_validity;
        let self_signed =
            actd_kit::web::self_signed(&Path::new(dir).join("fixtures/proxy"), &[host], years).map_err(failed)?;
        (settings.cert_file, settings.key_file) = (self_signed.cert_file, self_signed.key_file);
    }
    if settings.has_certificate() {
        Acceptor::new(&settings, ListenerKind::Clients).map(|acceptor| Some(Arc::new(acceptor))).map_err(failed)
    } else {
        Ok(None)
    }
}

async fn start(_: Arguments, flags: Flags) -> Result<(), Exit> {
    start_log(if flags.debug { "debug" } else { "info" })?;
    let (prefix, ttl) = (flags.resolver_prefix.clone(), flags.resolver_ttl);
    if prefix.is_empty() != (ttl < 1) {
        let text = if prefix.is_empty() {
            "invalid resolver-prefix \"\"".to_owned()
        } else {
            format!("invalid resolver-ttl {ttl}")
        };
        return Err(Exit::failed(text));
    }
    if !flags.experimental_leasing_prefix.is_empty() {
        return Err(Exit::failed("--experimental-leasing-prefix is not supported; remove it"));
    }
    let target = Target {
        endpoints: flags.common.members().await?,
        cert: flags.cert.clone(),
        key: flags.key.clone(),
        cacert: flags.cacert.clone(),
        insecure_transport: true,
        insecure_skip_verify: flags.insecure_skip_tls_verify,
        ..Target::default()
    };
    if !target.cert.is_empty() {
        let name = tls::common_name(&target.cert).map_err(|e| Exit::failed(e.to_string()))?;
        if !name.is_empty() {
            // Refuse this certificate. With it, the cluster would treat all clients of the proxy as the user with this
            // name.
            return Err(Exit::failed(format!("cert has non empty Common Name ({name}): {}", target.cert)));
        }
    }
    let client = client(&flags, &target)?.in_namespace(&flags.namespace);
    let acceptor = acceptor(&flags)?;
    let (advertised_address, host) = (flags.advertise_client_url.clone(), host_name());
    let mut registrations = None;
    if !prefix.is_empty() {
        let ttl = Duration::from_secs(ttl.unsigned_abs());
        spawn_task(members::register(client.clone(), prefix.clone(), advertised_address.clone(), host.clone(), ttl));
        let cache = client.cache(format!("{prefix}/")).await;
        registrations =
            Some(cache.map_err(|status| Exit::failed(format!("cannot read the list of proxies: {status}")))?);
    }
    if let Some(interval) = flags.endpoints_auto_sync_interval.if_positive() {
        spawn_task(sync_endpoints(client.clone(), interval));
    }
    let proxy = Proxy {
        client,
        reads: Arc::default(),
        watch_groups: Arc::default(),
        renewals: lease::start_renewer(),
        listed_proxies: Arc::new(ListedProxies { advertised_address, host, registrations }),
        target: Arc::new(target),
    };
    let limits = Http2Limits {
        max_concurrent_streams: u32::try_from(flags.max_concurrent_streams).unwrap_or(u32::MAX),
        pings: flags
            .grpc_keepalive_interval
            .if_positive()
            .map(|interval| (interval, flags.grpc_keepalive_timeout.to_std())),
        min_ping_interval: flags.grpc_keepalive_min_time.to_std(),
    };
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let connections_max = descriptors.saturating_sub(RESERVED_DESCRIPTORS).max(CLIENTS_MIN);
    let clients = Clients::new(usize::try_from(connections_max).unwrap_or(usize::MAX), client_memory_max(0));
    let metrics_url = &flags.metrics_addr;
    if !metrics_url.is_empty() {
        let acceptor = if metrics_url.starts_with("https") { acceptor.clone() } else { None };
        let (listener, proxy) = (open_listener(metrics_url).await?, proxy.clone());
        let handle = move |_, request| {
            let proxy = proxy.clone();
            async move { proxy.respond_http(&request).await.map(Body::new) }
        };
        spawn_task(accept(listener, acceptor, handle, limits.clone(), clients.clone()));
    }
    let address = &flags.common.listen_addr;
    let listener = open_listener(&format!("http://{address}")).await?;
    tracing::info!(address, endpoints = ?proxy.client.endpoints(), "started gRPC proxy");
    accept(listener, acceptor, move |client, request| proxy.clone().respond(client, request), limits, clients).await;
    Ok(())
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").map_or_else(|_| String::new(), |name| name.trim().to_owned())
}

async fn open_listener(url: &str) -> Result<Listener, Exit> {
    let url = Url::parse(url).map_err(Exit::failed)?;
    listen(&url, false).await.map_err(|e| Exit::failed(e.to_string()))
}

async fn sync_endpoints(client: Client, interval: Duration) {
    let mut known_endpoints = client.endpoints();
    loop {
        tokio::time::sleep(interval).await;
        match client.with_timeout(Some(interval.max(HEALTH_TIMEOUT))).sync_endpoints().await {
            Ok(endpoints) if endpoints != known_endpoints => {
                tracing::info!(?endpoints, "cluster membership has changed");
                known_endpoints = endpoints;
            }
            Ok(_) => {}
            Err(status) => tracing::warn!("cannot get the cluster's member list: {status}"),
        }
    }
}

async fn accept<F>(
    listener: Listener,
    acceptor: Option<Arc<Acceptor>>,
    handle: impl Fn(clients::Client, http::Request<RequestBody>) -> F + Clone + Send + Sync + 'static,
    limits: Http2Limits,
    clients: Clients,
) where
    F: Future<Output = http::Response<Body>> + Send + 'static,
{
    loop {
        let (socket, from) = accept_next(|| async {
            match &listener {
                Listener::Tcp(listener) => {
                    let (socket, from) = listener.accept().await?;
                    socket.set_nodelay(true)?;
                    crate::http::listener::limit_unsent_bytes(&socket);
                    Ok((Box::new(socket) as AnySocket, Some(from)))
                }
                Listener::Unix(listener) => Ok((Box::new(listener.accept().await?.0) as AnySocket, None)),
            }
        })
        .await;
        let Some(open) = clients.open(from.map(|from| from.ip()), true).await else { continue };
        let (acceptor, handle, limits) = (acceptor.clone(), handle.clone(), limits.clone());
        let address = from.and_then(|from| http::HeaderValue::try_from(from.ip().to_canonical().to_string()).ok());
        let handle = move |client, mut request: http::Request<RequestBody>| {
            // Members that trust this proxy believe this header, so a client must not choose it.
            request.headers_mut().remove(FORWARDED_FOR);
            request.headers_mut().extend(address.clone().map(|address| (FORWARDED_FOR, address)));
            match web::reject_web_page(request.headers()) {
                Some(rejection) => Either::Left(ready(rejection.map(Body::new))),
                None => Either::Right(handle(client, request)),
            }
        };
        let client = open.client.clone();
        let task = tokio::spawn(async move {
            let socket = match acceptor {
                None => socket,
                Some(acceptor) => match acceptor.accept(socket, from).await {
                    Ok(stream) => Box::new(stream) as AnySocket,
                    Err(rejected) => return actd_kit::web::refusals::log_rejected(&rejected),
                },
            };
            let client = open.client.clone();
            let connection = Connection::new(client.clone(), open);
            let handle = move |request, _| handle(client.clone(), request);
            let endpoints = ServedEndpoints::GrpcAndHttp;
            if let Err(e) = serve_with_handler(socket, connection, endpoints, &limits, None, async {}, handle).await {
                tracing::debug!("connection ended: {e}");
            }
        });
        client.add_task(task.abort_handle());
    }
}
