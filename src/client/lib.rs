//! A client for etcd and actd. It selects a member that responds, retries calls if that is safe, logs in again when a
//! token expires, and resumes watches and leases after a disconnect.
//!
//! ```no_run
//! use actd_client::{Client, Error, RangeRequest};
//!
//! pub async fn run(client: Client) -> Result<(), Error> {
//!     client.put("users/ann", "admin").await?;
//!     if let Some(role) = client.get("users/ann").await? {
//!         println!("ann is {}, since revision {}", role.as_str()?, role.mod_revision);
//!     }
//!     for user in client.list(RangeRequest::prefix("users/")).await? {
//!         println!("{:?}: {}", user.key, user.as_str()?);
//!     }
//!     client.delete("users/ann").await?;
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Error> {
//!     run(Client::new(["localhost:2379"])?).await
//! }
//! ```
//!
//! The crate is in no registry. Take it from a clone of the repository:
//!
//! ```toml
//! actd-client = { path = "../actd/src/client" }   # the feature `tls` adds TLS
//! tokio = { version = "1", features = ["full"] }
//! ```
//!
//! [`Options`] has users, TLS and timeouts. [`Error`] lists the errors that a program can handle.
//!
//! | task | use |
//! |---|---|
//! | read and write keys | [`Client::get`], [`Client::list`], [`Client::put`], [`Client::delete`] |
//! | follow changes | [`Client::watch`] |
//! | let keys expire | [`Client::lease_grant`] and [`PutRequest::with_lease`], or [`Session`] |
//! | read and change several keys atomically | [`Client::transaction`], or [`Client::txn`] |
//! | lock a resource | [`Session`] and [`Mutex`], or [`RwLock`] |
//! | elect a leader | [`Election`], and [`Client::observe_election`] |
//! | reload settings while a program runs | [`Client::live_setting`] |
//! | find the instances of a service | [`Session::register`], [`Client::service`] |
//! | distribute work to several processes | [`Client::queue`] |
//! | start several processes at the same time | [`Client::barrier`], [`DoubleBarrier`] |
//! | read the same keys often | [`Client::cache`] |
//! | anything else | the method of [`Client`] with the name of the call, and the messages of [`crate::pb`] |
//!
//! Each call except streams has a `tracing` span with the name of its method. With the feature `metrics`, these calls
//! also update the metrics `etcd_client_calls_total` and `etcd_client_call_seconds` of the crate `metrics`.
//!
//! Locks, elections, transactions and service registrations are compatible with etcd's Go client. `examples` has
//! an example program for each task.
//!
//! # Coming from the crate `etcd-client`
//!
//! This table is for its version 0.19. Here, methods of [`Client`] need no `&mut`, options are part of the request
//! instead of a last argument, and responses have fields instead of getters.
//!
//! | `etcd-client` | here |
//! |---|---|
//! | `Client::connect(["localhost:2379"], None).await?` | `Client::new(["localhost:2379"])?`, connects with the first call |
//! | `ConnectOptions::new().with_user("ann", "secret")` | the field `user` of [`Options`] |
//! | `ConnectOptions::new().with_timeout(limit)` | `client.with_timeout(Some(limit))` |
//! | `client.get("k", None).await?.kvs().first()` | `client.get("k").await?` |
//! | `kv.value_str()?`, `kv.mod_revision()` | `kv.as_str()?`, `kv.mod_revision` |
//! | `client.get("k", Some(GetOptions::new().with_prefix()))` | `client.list(RangeRequest::prefix("k"))` |
//! | `GetOptions::new().with_count_only()` | `client.range(RangeRequest { count_only: true, ..RangeRequest::prefix("k") })` |
//! | `client.put("k", "v", None)` | `client.put("k", "v")` |
//! | `client.put("k", "v", Some(PutOptions::new().with_lease(id)))` | `client.put_with(PutRequest::new("k", "v").with_lease(id))` |
//! | `client.delete("k", Some(DeleteOptions::new().with_prefix()))` | `client.delete(DeleteRangeRequest::prefix("k"))` |
//! | `Txn::new().when([Compare::version("k", CompareOp::Equal, 0)])` | `TxnRequest::when([Compare::is_missing("k")])` |
//! | `.and_then([TxnOp::put("k", "v", None)])` | `.then(PutRequest::new("k", "v"))` |
//! | `client.watch("k", None).await?`, then `message()` and `events()` | `client.watch("k").await?`, then `try_next()`, or as a stream |
//! | `client.lease_grant(10, None).await?.id()` | `client.lease_grant(LeaseGrantRequest::seconds(10)).await?.id` |
//! | `client.lease_keep_alive(id)` and a loop | [`Session`], which renews its lease in the background |
//! | `client.lock("name", None)`, `client.unlock(key)` | [`Mutex::lock`], [`Mutex::unlock`] |
//! | `client.campaign("name", "value", id)`, `client.resign(None)` | [`Election::campaign`], [`Election::resign`] |
//! | `client.observe("name")` | [`Client::observe_election`] |
//! | `client.member_list()` and other calls without options | `client.member_list(Default::default())` |
//! | `KvClientPrefix::new(client.kv_client(), "p/".into())` | `client.in_namespace("p/")`, for all calls |
//! | `Error::GRpcStatus(status)` | a variant of [`Error`] for each reason, such as [`Error::Compacted`] |

pub mod admin;
mod backoff;
mod barrier;
mod builders;
mod cache;
mod calls;
mod candidate;
mod connection_error;
mod dial;
mod discovery;
mod election;
mod error;
mod kv;
mod lease;
mod mutex;
pub mod names;
mod namespace;
pub mod pb;
mod pool;
mod queue;
mod requests;
mod rw_lock;
mod session;
#[cfg(feature = "tls")]
pub mod tls;
mod transaction;
mod watch;

use std::{
    any::Any,
    collections::HashSet,
    error::Error as _,
    pin::Pin,
    sync::{Arc, PoisonError, RwLock as StdRwLock},
    time::Duration,
};

use bytes::{BufMut, Bytes};
use prost::Message;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{
    Code, ConnectError, Request, Response, Status, body::Body, client::Grpc, codegen::http,
    metadata::AsciiMetadataValue, transport::Channel,
};
use tracing::Instrument;

use self::{
    backoff::Backoff,
    namespace::HasKeys,
    pool::{PickedMember, Pool},
};
pub use self::{
    barrier::{Barrier, DoubleBarrier},
    cache::{Cache, LiveSetting},
    connection_error::{CertificateFault, ConnectionFault},
    dial::Connector,
    discovery::ServiceChannel,
    election::{Election, Observer},
    error::Error,
    lease::KeepAlive,
    mutex::Mutex,
    queue::Queue,
    rw_lock::RwLock,
    session::Session,
    transaction::{Isolation, Transaction},
    watch::{Event, Watch, WatchResponses},
};
use crate::pb::{
    codec::{Outgoing, UntypedCodec, decode},
    etcdserverpb::{
        AuthenticateRequest, AuthenticateResponse, MemberListRequest, StatusRequest,
        maintenance_client::MaintenanceClient,
    },
};
pub use crate::pb::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest,
    },
    record::KeyValue,
};

/// Pause before a call is repeated, for example after all endpoints have failed.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// After this time, a call fails early if no endpoint accepts a connection because the settings of the client are
/// wrong.
const SETTINGS_CHECK_AFTER: Duration = Duration::from_millis(1500);
/// Interval at which a waiting call repeats the check whether to fail early.
const GIVE_UP_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a member may take to answer whether it knows a leader.
const LEADER_CHECK_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of retries after errors that may be temporary. Does not limit retries of calls that could not be
/// sent.
const RETRIES_MAX: u32 = 100;

#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port`, or URLs with the scheme http, https, unix or unixs.
    pub endpoints: Vec<String>,
    /// The TLS connector for endpoints with the scheme https or unixs, or without a scheme. If it is `None`, endpoints
    /// without a scheme do not use TLS, and the servers of https and unixs endpoints are verified with the CA
    /// certificates of the system.
    pub tls: Option<Connector>,
    /// Name and password for logging in.
    pub user: Option<(String, String)>,
    /// An auth token that is sent with each call, so that no login is needed.
    pub token: Option<String>,
    /// Timeout for opening a connection. After this time, the client tries the next endpoint.
    pub connect_timeout: Duration,
    /// After this time, a call with a timeout fails early if no endpoint accepts a connection, or if the cluster has no
    /// leader. With `None`, it is repeated until its timeout, so that it can succeed after a restart or an election. It
    /// still fails early if the reason is an unknown host, a wrong port, or a wrong TLS setting.
    pub give_up_after: Option<Duration>,
    /// Interval between pings (at least 10 seconds), and the timeout for their responses. Without pings, calls and
    /// watches do not detect that a member hangs.
    pub pings: Option<(Duration, Duration)>,
    pub max_request_bytes: usize,
    pub max_response_bytes: usize,
}

/// The default options for these endpoints.
impl<E: IntoIterator<Item: Into<String>>> From<E> for Options {
    fn from(endpoints: E) -> Self {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            tls: None,
            user: None,
            token: None,
            connect_timeout: Duration::from_secs(5),
            give_up_after: None,
            pings: Some((Duration::from_secs(10), Duration::from_secs(5))),
            max_request_bytes: 2 << 20,
            max_response_bytes: i32::MAX as usize,
        }
    }
}

/// A client of one cluster. Cheap to clone; clones share their connections. Must be used on a tokio runtime.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
    timeout: Option<Duration>,
    /// Namespace: added to the beginning of all keys in requests, and removed from the keys in responses.
    prefix: Arc<[u8]>,
    /// If this auth token is set, it is sent with each call instead of the token in `Shared`.
    token: Option<AsciiMetadataValue>,
    /// The address of the client for which a proxy makes the calls.
    forwarded_for: Option<AsciiMetadataValue>,
}

#[derive(Debug)]
struct Shared {
    options: Options,
    /// The current endpoints, and the connections to them.
    members: StdRwLock<(Vec<String>, Arc<Pool>)>,
    user: Option<AuthenticateRequest>,
    token: StdRwLock<Option<AsciiMetadataValue>>,
}

impl Client {
    /// Creates a client from [`Options`], or only from endpoints, such as `["localhost:2379"]`. It connects when the
    /// first call is made. Fails if an endpoint is invalid.
    pub fn new(options: impl Into<Options>) -> Result<Self, Error> {
        let options = options.into();
        if options.endpoints.is_empty() {
            return Err(Status::invalid_argument("etcdclient: no available endpoints").into());
        }
        let pool = create_pool(&options.endpoints, &options)?;
        let invalid_token = |_| Status::invalid_argument("the token is not plain text");
        let token = options.token.as_ref().map(|token| token.parse().map_err(invalid_token));
        let user = options.user.clone();
        let shared = Shared {
            user: user.map(|(name, password)| AuthenticateRequest { name, password }),
            token: StdRwLock::new(token.transpose()?),
            members: StdRwLock::new((options.endpoints.clone(), Arc::new(pool))),
            options,
        };
        Ok(Self { shared: Arc::new(shared), timeout: None, prefix: Arc::default(), token: None, forwarded_for: None })
    }

    /// Creates a client for the endpoints in the environment variable `ETCD_ENDPOINTS`, separated by commas. Default:
    /// `localhost:2379`.
    pub fn from_env() -> Result<Self, Error> {
        let endpoints = std::env::var("ETCD_ENDPOINTS").unwrap_or_else(|_| "localhost:2379".to_owned());
        Self::new(endpoints.split(','))
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.shared.members.read().unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    /// Reads the cluster's member list, and uses all voting members as endpoints from now on. Returns their addresses.
    pub async fn sync_endpoints(&self) -> Result<Vec<String>, Error> {
        let members = self.member_list(MemberListRequest { linearizable: true }).await?.members;
        let voters = members.into_iter().filter(|member| !member.is_learner);
        let endpoints: Vec<String> = voters.flat_map(|member| member.client_urls).collect();
        if !endpoints.is_empty() && endpoints != self.endpoints() {
            let pool = create_pool(&endpoints, &self.shared.options)?;
            let mut members = self.shared.members.write().unwrap_or_else(PoisonError::into_inner);
            *members = (endpoints.clone(), Arc::new(pool));
        }
        Ok(endpoints)
    }

    /// Returns a client that uses the same connections, with this timeout for each call. Without a timeout, a call
    /// waits until a member responds. Watches and other streams have no timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Option<Duration>) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a client for a namespace, which uses the same connections. It can access only the keys that begin with
    /// `prefix`, and does not see the prefix itself. This applies to all calls with keys, to watches, and to [`Mutex`]
    /// and similar types.
    #[must_use]
    pub fn in_namespace(&self, prefix: impl AsRef<[u8]>) -> Self {
        Self { prefix: [&self.prefix, prefix.as_ref()].concat().into(), ..self.clone() }
    }

    /// Returns a client that uses the same connections, but sends this auth token. With `None`, it sends the token from
    /// its login.
    #[must_use]
    pub fn with_token(&self, token: Option<AsciiMetadataValue>) -> Self {
        Self { token, ..self.clone() }
    }

    /// Returns a client that uses the same connections, but tells the server that it is a proxy for this address. A
    /// server believes this only if the proxy is in its `--trusted-proxies`.
    #[must_use]
    pub fn with_forwarded_for(self, address: Option<AsciiMetadataValue>) -> Self {
        Self { forwarded_for: address, ..self }
    }

    /// Logs in as the user in the options, to get an auth token. Other calls do this automatically if the token is
    /// missing or has expired.
    pub async fn log_in(&self) -> Result<(), Error> {
        let Some(user) = &self.shared.user else { return Ok(()) };
        let token = match self.authenticate(user).await.map(typed).and_then(decode::<AuthenticateResponse>) {
            Ok(response) => {
                Some(response.token.parse().map_err(|_| Status::internal("the server sent an invalid token"))?)
            }
            Err(status) if status.message() == "etcdserver: authentication is not enabled" => None,
            Err(status) => return Err(status.into()),
        };
        *self.shared.token.write().unwrap_or_else(PoisonError::into_inner) = token;
        Ok(())
    }

    fn authenticate<'a>(&'a self, user: &'a AuthenticateRequest) -> UntypedCall<'a> {
        let send = self.unary_attempt("/etcdserverpb.Auth/Authenticate", user.encode_to_vec().into());
        Box::pin(async move { self.call_without_login(true, &send).await })
    }

    /// Returns whether this client can get a new token: it has a password, and does not use the token of
    /// [`Self::with_token`].
    fn can_log_in(&self) -> bool {
        self.shared.user.is_some() && self.token.is_none()
    }

    /// Returns the auth token from the last login or from [`Options::token`].
    pub fn token(&self) -> Option<String> {
        let token = self.shared.token.read().unwrap_or_else(PoisonError::into_inner);
        token.as_ref().and_then(|token| token.to_str().ok()).map(str::to_owned)
    }

    /// Like [`Self::call`], but adds the namespace to the keys in the request and removes it from the keys in the
    /// response.
    async fn call_in_namespace<Q, A>(&self, path: &'static str, is_retryable: bool, mut request: Q) -> Result<A, Status>
    where
        Q: Message + HasKeys,
        A: Message + Default + HasKeys,
    {
        if self.prefix.is_empty() {
            return self.call(path, is_retryable, request).await;
        }
        request.add_prefix(&self.prefix);
        let mut response: A = self.call(path, is_retryable, request).await?;
        response.remove_prefix(&self.prefix);
        Ok(response)
    }

    /// Adds a trace span and metrics to a call.
    async fn with_span_and_metrics<T>(
        &self,
        method: &'static str,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        #[cfg(feature = "metrics")]
        let began = Instant::now();
        let result = call.instrument(call_span(method)).await;
        #[cfg(feature = "metrics")]
        record_call(method, result.as_ref().map_or_else(Status::code, |_| Code::Ok), began.elapsed());
        Ok(result?)
    }

    /// Sends a request, and retries until it succeeds or fails permanently. Logs in again if the token has expired. A
    /// request that may have been executed is repeated only if `is_retryable` is set.
    async fn call<Q, A>(&self, path: &'static str, is_retryable: bool, request: Q) -> Result<A, Status>
    where
        Q: Message,
        A: Message + Default,
    {
        let send = self.unary_attempt(path, request.encode_to_vec().into());
        decode(typed(self.call_boxed(is_retryable, &send).await?))
    }

    /// Returns a function that sends an encoded request once. The response is encoded, too.
    fn unary_attempt(&self, path: &'static str, request: Bytes) -> Box<SendAttempt<'static>> {
        let Options { max_request_bytes, max_response_bytes, .. } = self.shared.options;
        Box::new(move |channel, head| {
            let request = request.clone();
            let request = head.map(|()| -> Outgoing { Box::new(move |buf| buf.put_slice(&request)) });
            let grpc = Grpc::new(channel).max_encoding_message_size(max_request_bytes);
            let mut grpc = grpc.max_decoding_message_size(max_response_bytes);
            untyped(async move {
                grpc.ready().await.map_err(|e| Status::unknown(format!("Service was not ready: {e}")))?;
                grpc.unary(request, http::uri::PathAndQuery::from_static(path), UntypedCodec).await
            })
        })
    }

    /// Like [`Self::call`], for a request that `send` answers with a stream. It may be repeated.
    async fn open_stream<Q, A, F>(
        &self,
        request: Q,
        send: impl Fn(Channel, Request<Q>) -> F + Send + Sync,
    ) -> Result<A, Status>
    where
        Q: Clone + Sync,
        A: Send + 'static,
        F: Future<Output = Result<Response<A>, Status>> + Send + 'static,
    {
        let send = |channel, head: Request<()>| untyped(send(channel, head.map(|()| request.clone())));
        self.call_boxed(true, &send).await.map(typed)
    }

    /// The compiler copies an `async fn` into each crate that awaits it. The box lets it compile the retries only once.
    fn call_boxed<'a>(&'a self, is_retryable: bool, send: &'a SendAttempt<'a>) -> UntypedCall<'a> {
        Box::pin(self.call_with_login(is_retryable, send))
    }

    async fn call_with_login(&self, is_retryable: bool, send: &SendAttempt<'_>) -> Result<UntypedResponse, Status> {
        let mut attempts = 0;
        loop {
            let result = self.call_without_login(is_retryable, send).await;
            attempts += 1;
            match result {
                Err(status) if self.can_log_in() && attempts == 1 && needs_login(&status) => self.log_in().await?,
                // Users or roles have changed during the call. The server has not executed the call, so repeat it.
                Err(status) if status.message() == OLD_AUTH_REVISION_ERROR && attempts < AUTH_CHANGE_ATTEMPTS_MAX => {
                    sleep(RETRY_PAUSE).await
                }
                result => return result,
            }
        }
    }

    /// Like [`Self::call`], but does not log in: returns an error if the token is missing or has expired.
    async fn call_without_login(&self, is_retryable: bool, send: &SendAttempt<'_>) -> Result<UntypedResponse, Status> {
        let began = Instant::now();
        let deadline = self.timeout.map(|timeout| began + timeout);
        let last_attempt = StdRwLock::new(LastAttempt::default());
        let attempts = async {
            let (mut failures, mut failures_after_sending) = (0, 0);
            // The endpoints that have refused the call because they are learners.
            let mut learners = HashSet::new();
            let mut backoff = Backoff::default();
            loop {
                let (channel, member) = self.pick_member();
                last_attempt.write().unwrap_or_else(PoisonError::into_inner).member = Some(member.clone());
                let mut request = self.request_with_token(());
                if let Some(deadline) = deadline {
                    request.set_timeout(deadline.saturating_duration_since(Instant::now()));
                }
                // Divide the remaining time among the endpoints, so that a member that hangs does not use all of it.
                let endpoint_count = self.pool().len();
                let endpoints = u32::try_from(endpoint_count).unwrap_or(u32::MAX);
                let attempt_timeout = deadline.filter(|_| is_retryable && endpoints > 1);
                let attempt_timeout =
                    attempt_timeout.map(|deadline| deadline.saturating_duration_since(Instant::now()) / endpoints);
                let status = match with_time_limit(attempt_timeout, send(channel, request)).await {
                    Ok(response) => {
                        member.report_success();
                        return Ok(response);
                    }
                    Err(status) => status,
                };
                if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                    // The deadline has passed. Wait until `timeout_at` below cancels this loop and returns the error
                    // for an expired timeout.
                    std::future::pending::<()>().await;
                }
                if backoff::is_shed(&status) {
                    let time_left = deadline.map_or(Duration::MAX, |deadline| deadline - Instant::now());
                    let Some(pause) = backoff.next_pause(time_left) else { return Err(status) };
                    sleep(pause).await;
                    continue;
                }
                failures_after_sending += u32::from(may_have_been_sent(&status));
                let may_repeat = is_retryable && is_temporary(&status) && failures_after_sending < RETRIES_MAX;
                let is_learner = status.message() == LEARNER_ERROR;
                if is_learner {
                    learners.insert(member.index);
                }
                let may_ask_others = is_learner && learners.len() < endpoint_count;
                if may_have_been_sent(&status) && !may_repeat && !may_ask_others {
                    return Err(with_grpc_code(status));
                }
                tracing::debug!("retrying a call after an error: {status}");
                member.report_failure();
                failures += 1;
                {
                    let mut last = last_attempt.write().unwrap_or_else(PoisonError::into_inner);
                    last.is_unreachable = failures_after_sending == 0 && failures >= endpoint_count;
                    if last.error.is_none() || !is_vague(&status) {
                        last.error = Some(status);
                    }
                }
                if failures % endpoint_count == 0 {
                    sleep(RETRY_PAUSE).await;
                }
            }
        };
        let Some(deadline) = deadline else { return attempts.await };
        let result = {
            let mut attempts = std::pin::pin!(attempts);
            let give_up_after = self.shared.options.give_up_after;
            let mut check_at = began + give_up_after.unwrap_or(SETTINGS_CHECK_AFTER);
            loop {
                let next = check_at.min(deadline);
                match timeout_at(next, &mut attempts).await {
                    Err(_) if next < deadline => {
                        if let Some(reason) = self.reason_to_give_up(&last_attempt).await {
                            return Err(expired(Some(reason)));
                        }
                        check_at = Instant::now() + GIVE_UP_CHECK_INTERVAL;
                    }
                    result => break result,
                }
            }
        };
        result.unwrap_or_else(|_| {
            let LastAttempt { member, error, .. } = last_attempt.into_inner().unwrap_or_else(PoisonError::into_inner);
            // The member may hang. Avoid it in the next calls.
            if let Some(member) = member {
                member.report_failure();
            }
            Err(expired(error))
        })
    }

    /// Returns why a waiting call will probably not succeed soon: no endpoint accepts a connection, or the next member
    /// knows no leader. Returns `None` if there is no such reason.
    async fn reason_to_give_up(&self, last_attempt: &StdRwLock<LastAttempt>) -> Option<Status> {
        {
            let mut last = last_attempt.write().unwrap_or_else(PoisonError::into_inner);
            let waits_for_restart = self.shared.options.give_up_after.is_none();
            let has_wrong_settings =
                || last.error.as_ref().is_some_and(|error| dial::shows_wrong_settings(&describe(error)));
            if last.is_unreachable && (!waits_for_restart || has_wrong_settings()) {
                return last.error.take();
            }
            if waits_for_restart {
                return None;
            }
        }
        let request = self.request_with_token(StatusRequest {});
        let mut maintenance = MaintenanceClient::new(self.pick_member().0);
        let status = timeout(LEADER_CHECK_TIMEOUT, maintenance.status(request)).await;
        let has_no_leader = matches!(status, Ok(Ok(response)) if response.get_ref().leader == 0);
        has_no_leader.then(|| Status::unavailable("etcdserver: no leader"))
    }

    fn pool(&self) -> Arc<Pool> {
        self.shared.members.read().unwrap_or_else(PoisonError::into_inner).1.clone()
    }

    fn pick_member(&self) -> (Channel, PickedMember) {
        self.pool().next().expect("a client has endpoints")
    }

    /// Passes an encoded call to a member without changes. Does not retry.
    pub async fn forward(&self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let response = self.pool().send(request).await.expect("a client has endpoints");
        response.map_err(|e| Status::from_error(Box::new(e)))
    }

    fn request_with_token<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        let token =
            self.token.clone().or_else(|| self.shared.token.read().unwrap_or_else(PoisonError::into_inner).clone());
        if let Some(token) = token {
            request.metadata_mut().insert("token", token);
        }
        if let Some(address) = &self.forwarded_for {
            request.metadata_mut().insert("x-forwarded-for", address.clone());
        }
        request
    }
}

/// A response without its type, so that the code for retries is compiled only once: an encoded message, or a stream.
type UntypedResponse = Box<dyn Any + Send>;
type UntypedCall<'a> = Pin<Box<dyn Future<Output = Result<UntypedResponse, Status>> + Send + 'a>>;
/// Adds the message of a call to a request with the metadata, and sends it once.
type SendAttempt<'a> = dyn Fn(Channel, Request<()>) -> UntypedCall<'static> + Send + Sync + 'a;

fn untyped<A: Send + 'static>(
    call: impl Future<Output = Result<Response<A>, Status>> + Send + 'static,
) -> UntypedCall<'static> {
    Box::pin(async { Ok(Box::new(call.await?.into_inner()) as UntypedResponse) })
}

fn typed<A: 'static>(response: UntypedResponse) -> A {
    *response.downcast().expect("each attempt of a call returns the same type")
}

fn call_span(method: &'static str) -> tracing::Span {
    tracing::debug_span!("etcd call", method)
}

#[cfg(feature = "metrics")]
fn record_call(method: &'static str, code: Code, time: Duration) {
    metrics::counter!("etcd_client_calls_total", "method" => method, "code" => format!("{code:?}")).increment(1);
    metrics::histogram!("etcd_client_call_seconds", "method" => method).record(time.as_secs_f64());
}

/// The last attempt of a call that is repeated.
#[derive(Default)]
struct LastAttempt {
    member: Option<PickedMember>,
    /// The error of this attempt, or of an earlier one whose error says more.
    error: Option<Status>,
    /// Whether every endpoint has failed before the request was sent.
    is_unreachable: bool,
}

fn create_pool(endpoints: &[String], options: &Options) -> Result<Pool, Status> {
    let channels = endpoints.iter().map(|endpoint| dial::channel(endpoint, options).map_err(Status::invalid_argument));
    Ok(Pool::new(channels.collect::<Result<Vec<_>, _>>()?))
}

/// Returns the error for a call that has waited too long. `reason` is the error of the last attempt.
fn expired(reason: Option<Status>) -> Status {
    let Some(reason) = reason else { return Status::deadline_exceeded("context deadline exceeded") };
    let cause = root_cause(&reason).unwrap_or_else(|| reason.message().to_owned());
    let mut expired = Status::deadline_exceeded(format!("context deadline exceeded: {cause}"));
    expired.set_source(Arc::new(reason));
    expired
}

/// Returns whether an error says only that the connection has ended. The HTTP library reports it for calls that were
/// waiting for this connection, while another call gets the reason.
fn is_vague(status: &Status) -> bool {
    root_cause(status).is_some_and(|cause| ["connection closed", "operation was canceled"].contains(&&*cause))
}

async fn with_time_limit<T>(
    limit: Option<Duration>,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let Some(limit) = limit else { return call.await };
    timeout(limit, call).await.unwrap_or_else(|_| Err(Status::unavailable("the member is not responding")))
}

/// The error of the HTTP library for calls that a stopping server has not accepted, as its GOAWAY frame shows.
const NOT_ACCEPTED: &str = "connection error received: not a result of an error";

/// Returns whether the call may have been sent, so that a member may have executed it.
fn may_have_been_sent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        // The HTTP library reports "operation was canceled" for calls that were still in its queue when the connection
        // ended.
        let text = error.to_string();
        if error.is::<ConnectError>()
            || text == "operation was canceled"
            || text == NOT_ACCEPTED
            || dial::BEFORE_REQUEST.iter().any(|early| text.contains(early))
        {
            return false;
        }
        cause = error.source();
    }
    true
}

/// Gives connection errors the code `Unavailable`, as other gRPC clients do. The HTTP library reports some connection
/// errors with the code `Unknown`.
fn with_grpc_code(status: Status) -> Status {
    if status.code() != Code::Unknown || status.source().is_none() {
        return status;
    }
    let mut unavailable = Status::unavailable(status.message());
    unavailable.set_source(Arc::new(status));
    unavailable
}

/// Returns the cause of a connection error. Returns `None` if a server has sent the error.
pub fn root_cause(status: &Status) -> Option<String> {
    let mut cause = status.source()?;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    Some(cause.downcast_ref::<Status>().map_or_else(|| cause.to_string(), |status| status.message().to_owned()))
}

/// Returns the message of an error, and its cause unless the message contains it.
fn describe(status: &Status) -> String {
    match root_cause(status) {
        Some(cause) if !status.message().contains(&cause) => format!("{}: {cause}", status.message()),
        _ => status.message().to_owned(),
    }
}

/// Returns whether a retry may succeed: the server was unavailable, or the connection failed. Only connection errors
/// have a source.
fn is_temporary(status: &Status) -> bool {
    status.code() == Code::Unavailable || status.source().is_some()
}

const OLD_AUTH_REVISION_ERROR: &str = "etcdserver: revision of auth store is old";
/// Maximum number of attempts if users or roles change during a call.
const AUTH_CHANGE_ATTEMPTS_MAX: u32 = 10;
/// Errors that a new login may resolve: the token is missing, has expired, or is older than the last change of users or
/// roles.
const LOGIN_ERRORS: [&str; 3] =
    ["etcdserver: invalid auth token", OLD_AUTH_REVISION_ERROR, "etcdserver: user name is empty"];
/// The error that a learner returns for calls that only voting members can handle. The client then tries the other
/// endpoints.
const LEARNER_ERROR: &str = "etcdserver: rpc not supported for learner";

fn needs_login(status: &Status) -> bool {
    LOGIN_ERRORS.contains(&status.message())
}

/// Returns the `range_end` for all keys that begin with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    // There are no keys after those with this prefix. The value `"\0"` means that the range has no end.
    vec![0]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_is_after_all_keys_with_the_prefix() {
        for (prefix, end) in [(&b"a"[..], &b"b"[..]), (b"a\xff", b"b"), (b"a\xff\x01", b"a\xff\x02"), (b"\xff", b"\0")]
        {
            assert_eq!(prefix_end(prefix), end);
        }
        assert_eq!(prefix_end(b""), b"\0");
    }
}
