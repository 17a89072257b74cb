//! Routes gRPC calls to their services. For each call, the router also checks the metadata, enforces the deadline,
//! converts errors of tonic and updates the metrics.

use std::{
    future::ready,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use actd_kit::{actor::freezes, web::clients::Client};
use actd_store::request::stages::{self, Class, Stage, Stages};
use futures_util::future::OptionFuture;
use http::{HeaderMap, HeaderValue, Request, Response};
use prost::Message;
use tonic::{Code, Status, body::Body};

use super::{
    Handler, body, headers,
    incoming::{IncomingCall, MISSING_MESSAGE, ResponseFuture},
    metered::{BoxError, Call, Interrupt, PendingCall, RequestBody, RequestProgress, without_kind},
    overload, reflection, services, shedding, status, unary,
};
use crate::{
    admission::budgets,
    node::{self, leader},
    telemetry::Span,
};

/// All services of one RPC runtime. Each connection gets a copy, see [`Self::for_client`].
#[derive(Clone)]
pub struct Routes {
    handler: Handler,
    /// Size limit for received messages, in bytes.
    receive_bytes_max: usize,
    /// The server's address on this client's connection, for trace spans.
    pub server_address: Option<SocketAddr>,
}

/// What has happened to a call before the member begins it.
#[derive(Clone, Copy)]
pub struct Sent {
    /// When the client has sent it.
    pub at: Instant,
    /// The time from then until its task has started.
    pub waited: Duration,
    /// Its wait before `at`, while the process did not run.
    pub frozen: Duration,
    /// The time before `at` in which the gateway has received and converted it.
    pub upload: Duration,
}

impl Sent {
    pub(crate) fn at(at: Instant) -> Self {
        Self { at, waited: Duration::ZERO, frozen: Duration::ZERO, upload: Duration::ZERO }
    }

    /// Returns the same for the gRPC call that the gateway makes `now`, when it has the whole JSON request.
    pub(crate) fn converted(self, now: Instant) -> Self {
        let frozen = freezes::between(self.at, now);
        Self { frozen: self.frozen + frozen, upload: (now - self.at).saturating_sub(frozen), ..Self::at(now) }
    }

    fn begin_stages(self) -> Arc<Stages> {
        let stages = Stages::new(Class::Other, Stage::Socket, self.at);
        stages.add(Stage::Frozen, self.frozen);
        stages.add(Stage::Client, self.upload);
        stages.enter(Stage::Handler, self.at + self.waited);
        stages
    }
}

/// A call is refused if its request has not arrived completely after this time.
pub(crate) const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The methods that a learner supports (C-25). On a learner, the handler of `Range` also rejects reads that are not
/// serializable.
const LEARNER_METHODS: [&str; 3] =
    ["/etcdserverpb.KV/Range", "/etcdserverpb.Maintenance/Status", "/etcdserverpb.Maintenance/Snapshot"];

/// The methods that a member serves while it has stepped aside. They are about the member itself.
const ASIDE_METHODS: [&str; 4] = [
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Defragment",
    "/etcdserverpb.Maintenance/HashKV",
    "/etcdserverpb.Cluster/MemberList",
];

impl Routes {
    pub fn new(handler: Handler) -> Self {
        let receive_bytes_max = status::receive_bytes_max(handler.node.local.settings().max_request_bytes);
        Self { handler, receive_bytes_max, server_address: None }
    }

    /// Returns the services for one connection. `describe_client` stores the client's properties, such as its address,
    /// in the [`Handler`] for all calls of this connection.
    pub(crate) fn for_client(&self, describe_client: impl FnOnce(&mut Handler)) -> Self {
        let mut routes = self.clone();
        describe_client(&mut routes.handler);
        routes
    }

    pub fn handler(&self) -> &Handler {
        &self.handler
    }

    pub async fn call<B>(&self, mut request: Request<B>, sent: Sent) -> Response<Body>
    where
        B: http_body::Body<Data = bytes::Bytes> + Unpin + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send,
    {
        let uri = request.uri().clone();
        let Some((service, method)) = uri.path().strip_prefix('/').and_then(|p| p.split_once('/')) else {
            return Status::unimplemented(format!("malformed method name: {:?}", uri.path())).into_http();
        };
        if let Some(reflection) = reflection::find(uri.path()) {
            // Any member answers this, also a learner. Tools need it before they can call anything else.
            let client = &self.handler.client;
            let request = request.map(|body| Body::new(RequestBody::of_stream(body, client)));
            let response = self.incoming(request).stream(|request| ready(Ok(reflection.respond(request, client))));
            return body::replace_body(response.await);
        }
        let metrics = self.handler.node.local.metrics();
        // `None` if the method does not exist.
        let method_index = metrics.rpcs.method_index(uri.path());
        let span = match &self.handler.node.tracing {
            Some(tracing) if method_index.is_some() => {
                tracing.begin_call(uri.path(), request.headers(), self.server_address)
            }
            _ => Span::NONE,
        };
        let is_measured = method_index.is_some_and(|index| metrics.rpcs.method_metrics(index).has_stages);
        let stages = is_measured.then(|| sent.begin_stages());
        let checked = self.check_call(uri.path(), method_index, request.headers());
        let selected = checked.and_then(|()| select_compression(request.headers_mut()));
        let mut timeout = selected.and_then(|()| timeout_of(request.headers()));
        if let Ok(limit) = timeout
            && needs_leader(request.headers())
        {
            timeout = self.require_leader(limit, stages.as_deref()).await;
        }
        let began = Instant::now();
        self.handler.node.traffic.count_call();
        let origin = self.handler.origin_of(request.headers());
        let mut call = method_index.map(|index| Call::start(&origin, index, began, span.clone()));
        if let Some(call) = &mut call {
            call.stages.clone_from(&stages);
        }
        let timeout = match timeout {
            Ok(timeout) => timeout,
            Err(status) => {
                call.inspect(|call| call.record_refusal(&origin, &status, Duration::ZERO));
                return without_kind(status).into_http();
            }
        };
        if !span.is_empty() {
            request.extensions_mut().insert(span.clone());
        }
        let is_stream = call.as_ref().is_some_and(|call| call.method().is_stream());
        // Register for the notification about a lost leader before the handler runs, so that no notification is missed.
        let interrupt = || self.new_interrupt(timeout.map(|timeout| began + timeout), needs_leader(request.headers()));
        let interrupt = is_stream.then(interrupt).flatten();
        let is_server_stream = call.as_ref().is_some_and(|call| call.method().kind == "server_stream");
        let client = &self.handler.client;
        let may_wait = call.as_ref().is_some_and(|call| call.method().may_wait);
        self.handler.note_start(sent.waited, timeout.filter(|_| !may_wait));
        let first_data = shedding::attach_wait(&mut request, sent.waited);
        let progress = Arc::new(RequestProgress::new(client));
        let budget_wait = budgets::wait_max(&self.handler.node.local, &origin.owner);
        let pending_call = call.clone().map(|call| PendingCall::new(call, origin, &progress, budget_wait));
        let request = request
            .map(|body| RequestBody::new(body, call, progress.clone(), RECEIVE_TIMEOUT).with_first_data(first_data));
        let is_compressed = request.headers().contains_key(headers::ENCODING);
        let response = match (service, method) {
            ("etcdserverpb.KV", "Put") if !is_compressed => self.call_unary(method, request, Handler::put),
            ("etcdserverpb.KV", "Range") if !is_compressed => self.call_unary(method, request, Handler::range),
            ("etcdserverpb.KV", "Txn") if !is_compressed => self.call_unary(method, request, Handler::txn),
            _ => self.dispatch(service, method, request.map(Body::new)),
        };
        let response = stages::scope(stages.clone(), with_deadline(timeout, client, response)).await;
        if status::is_shed(&response) {
            pending_call.into_iter().for_each(PendingCall::record_shed);
            return status::shed_response();
        }
        let response = match progress.messages.load(Ordering::Relaxed) {
            2.. if is_server_stream => status::extra_message_error().into_http(),
            _ => body::replace_body(self.translate_errors(response, service, method, is_server_stream)),
        };
        let Some(pending_call) = pending_call else { return response };
        let takes_one_request = !is_stream || is_server_stream;
        // If the client has disconnected, `pending_call` is dropped here, so that the call counts as canceled.
        if takes_one_request && progress.is_broken.load(Ordering::Relaxed) {
            return response;
        }
        let now = Instant::now();
        let took = now - began;
        if let Some(stages) = &stages {
            stages.enter(Stage::Client, now);
            if stages.class() == Class::Write {
                span.add_stages(stages);
            }
        }
        let expected = self.handler.node.local.settings().slow_request_threshold;
        let is_slow = !expected.is_zero() && took > expected;
        if is_slow && !is_stream {
            let remote = self.handler.caller.address.map(tracing::field::display);
            let stages = stages.map(|stages| stages.to_string());
            tracing::warn!("response type" = uri.path(), "time spent" = ?took, expected = ?expected, remote, stages, "request stats");
        }
        pending_call.meter(response, took, interrupt, client.clone())
    }

    fn dispatch(&self, service: &str, method: &str, request: Request<Body>) -> ResponseFuture<'_> {
        services::dispatch(&self.handler, service, method, self.incoming(request))
    }

    fn incoming(&self, request: Request<Body>) -> IncomingCall {
        let client = self.handler.client.clone();
        IncomingCall { request, client, receive_bytes_max: self.receive_bytes_max, allows_gzip: true }
    }

    /// Handles a frequent call of the KV service without the overhead of tonic, if possible.
    fn call_unary<'a, B, Q, R, F>(
        &'a self,
        method: &'a str,
        request: Request<RequestBody<B>>,
        handle: impl FnOnce(&'a Handler, tonic::Request<Q>) -> F + Send + 'a,
    ) -> ResponseFuture<'a>
    where
        B: http_body::Body<Data = bytes::Bytes, Error: Into<BoxError>> + Unpin + Send + 'static,
        Q: Message + Default,
        R: Message,
        F: Future<Output = Result<tonic::Response<R>, Status>> + Send,
    {
        let (parts, mut body) = request.into_parts();
        Box::pin(async move {
            match unary::receive(&mut body, self.receive_bytes_max).await {
                Some(message) => {
                    drop(body);
                    unary::to_http_response(
                        handle(&self.handler, unary::request(parts, message)).await,
                        &self.handler.client,
                    )
                }
                None => self.dispatch("etcdserverpb.KV", method, Request::from_parts(parts, Body::new(body))).await,
            }
        })
    }

    /// Returns a future that completes when a stream must end: at its deadline or, if the client requires a leader,
    /// after a long time without a leader (W-48).
    fn new_interrupt(&self, deadline: Option<Instant>, needs_leader: bool) -> Option<Interrupt> {
        let no_leader = needs_leader.then(|| self.handler.node.local.raft_status().no_leader.clone().notified_owned());
        if deadline.is_none() && no_leader.is_none() {
            return None;
        }
        let deadline = OptionFuture::from(deadline.map(|deadline| tokio::time::sleep_until(deadline.into())));
        let no_leader = OptionFuture::from(no_leader);
        Some(Box::pin(async move {
            tokio::select! {
                Some(()) = deadline => status::deadline_exceeded(),
                Some(()) = no_leader => node::Error::NoLeader.into(),
            }
        }))
    }

    /// Rejects calls that this member cannot serve now, or whose metadata is invalid (G-8, G-9).
    fn check_call(&self, path: &str, method_index: Option<usize>, headers: &HeaderMap) -> Result<(), Status> {
        let local = &self.handler.node.local;
        if let Some(reason) = local.refusal().filter(|_| !ASIDE_METHODS.contains(&path)) {
            return Err(Status::unavailable(reason));
        }
        // The clients of a standby need a token for their reads.
        let is_login_at_standby = || local.settings().is_standby && path == "/etcdserverpb.Auth/Authenticate";
        let is_served_by_learner = || LEARNER_METHODS.contains(&path) || is_login_at_standby();
        if local.raft_status().read().is_learner && !is_served_by_learner() {
            return Err(node::Error::Learner.into());
        }
        let version =
            headers.get(headers::CLIENT_API_VERSION).map_or(Ok("unknown"), |v| std::str::from_utf8(v.as_bytes()));
        let Ok(version) = version else { return Err(status::bad_api_version()) };
        let metrics = self.handler.node.local.metrics();
        if let Some(index) = method_index {
            let is_stream = metrics.rpcs.method_metrics(index).is_stream();
            metrics.calls_by_client_version.count_call(version, is_stream);
        }
        Ok(())
    }

    /// Fails if there is no leader, and no election brings one soon. Returns what is left of the call's `timeout`.
    async fn require_leader(
        &self,
        timeout: Option<Duration>,
        stages: Option<&Stages>,
    ) -> Result<Option<Duration>, Status> {
        let began = Instant::now();
        stages.inspect(|stages| _ = stages.enter(Stage::Replicate, began));
        let has_leader = leader::exists(&self.handler.node.local, timeout).await;
        let ended = Instant::now();
        stages.inspect(|stages| _ = stages.enter(Stage::Handler, ended));
        if has_leader {
            Ok(timeout.map(|timeout| timeout.saturating_sub(ended - began)))
        } else {
            Err(node::Error::NoLeader.into())
        }
    }

    /// Replaces errors of tonic with those of etcd's gRPC library, and adds an explanation to overload errors.
    fn translate_errors(
        &self,
        response: Response<Body>,
        service: &str,
        method: &str,
        is_server_stream: bool,
    ) -> Response<Body> {
        if !response.headers().contains_key(headers::STATUS) {
            return response;
        }
        let Some(found) = Status::from_header_map(response.headers()) else { return response };
        let replaced = match (found.code(), found.message()) {
            // The service has no such method.
            (Code::Unimplemented, "") => {
                Some(Status::unimplemented(format!("unknown method {method} for service {service}")))
            }
            (Code::Internal, MISSING_MESSAGE) => Some(status::missing_message_error(is_server_stream)),
            _ if is_server_stream => {
                status::from_tonic_error(&found, status::STREAM_DECODE_ERROR, self.receive_bytes_max)
            }
            _ => status::from_tonic_error(&found, "grpc: error unmarshalling request", self.receive_bytes_max),
        };
        replaced.or_else(|| overload::explain(&self.handler.node, &found)).map_or(response, Status::into_http)
    }
}

/// Like etcd, lets tonic compress the response only if the request is compressed. The encodings that the client accepts
/// do not matter, so this function replaces the header that lists them.
fn select_compression(headers: &mut HeaderMap) -> Result<(), Status> {
    headers.remove(headers::ACCEPT_ENCODING);
    match headers.get(headers::ENCODING).map(HeaderValue::as_bytes) {
        None | Some(b"identity") => {}
        Some(b"gzip") => {
            headers.insert(headers::ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        }
        Some(other) => {
            let other = String::from_utf8_lossy(other);
            let text = format!("grpc: Decompressor is not installed for grpc-encoding {other:?}");
            return Err(Status::unimplemented(text));
        }
    }
    Ok(())
}

fn needs_leader(headers: &HeaderMap) -> bool {
    headers.get(headers::REQUIRE_LEADER).is_some_and(|value| value == "true")
}

/// Cancels the handler at the client's deadline (G-4), or when the client is sent away. A request that is already in
/// the log is still applied.
async fn with_deadline(timeout: Option<Duration>, client: &Client, call: ResponseFuture<'_>) -> Response<Body> {
    let deadline = timeout.map(|timeout| tokio::time::Instant::now() + timeout);
    tokio::select! {
        biased;
        response = call => {
            // The timer may fire a little late. So check the time, too, and refuse a response after the deadline.
            let is_late = deadline.is_some_and(|deadline| tokio::time::Instant::now() >= deadline);
            if is_late { status::deadline_exceeded().into_http() } else { response }
        }
        Some(()) = OptionFuture::from(deadline.map(tokio::time::sleep_until)) => status::deadline_exceeded().into_http(),
        reason = client.sent_away() => status::sent_away(reason).into_http(),
    }
}

/// Parses the `grpc-timeout` header: up to 8 digits and a unit.
pub(super) fn timeout_of(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get(headers::TIMEOUT) else { return Ok(None) };
    let parse = || {
        let text = value.to_str().ok()?;
        let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
        if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }
        let n: u64 = digits.parse().ok()?;
        Some(match unit {
            "H" => Duration::from_secs(n * 3600),
            "M" => Duration::from_secs(n * 60),
            "S" => Duration::from_secs(n),
            "m" => Duration::from_millis(n),
            "u" => Duration::from_micros(n),
            "n" => Duration::from_nanos(n),
            _ => return None,
        })
    };
    match parse() {
        Some(timeout) => Ok(Some(timeout)),
        None => {
            let text = String::from_utf8_lossy(value.as_bytes());
            Err(Status::internal(format!("malformed grpc-timeout: {text:?} is not a timeout")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeouts_are_parsed() {
        let read = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", http::HeaderValue::from_static(text));
            timeout_of(&headers)
        };
        assert_eq!(read("3S").unwrap(), Some(Duration::from_secs(3)));
        assert_eq!(read("250m").unwrap(), Some(Duration::from_millis(250)));
        assert_eq!(read("99999999n").unwrap(), Some(Duration::from_nanos(99_999_999)));
        assert_eq!(timeout_of(&HeaderMap::new()).unwrap(), None);
        for bad in ["", "S", "3", "999999999S", "-1S", "3s"] {
            assert_eq!(read(bad).unwrap_err().code(), Code::Internal, "{bad}");
        }
    }
}
