//! Calls the HTTP endpoints of other members: member lists, versions, hashes, and forwarded promotions and lease
//! renewals.
//!
//! A [`Client`] reuses up to [`CONNECTIONS_MAX`] connections to each URL. Further calls wait for a free connection
//! until their timeout. Raft messages use separate connections.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use actd_client::{
    pb::{
        etcdserverpb::{
            LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
        },
        leasepb::{LeaseInternalRequest, LeaseInternalResponse},
    },
    tls::Connector,
};
use actd_kit::go::Url;
use actd_store::{
    cluster::{
        Member,
        first_start::{Consent, RunningCluster},
        identity::Identity,
        ids, members_from_json,
        repair::Replacement,
    },
    request,
};
use bytes::Bytes;
use futures_util::future::{JoinAll, join_all, select_ok};
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::SendRequest;
use prost::Message;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{runtime::Handle, sync::Semaphore};

use super::{
    CLUSTER_ID_HEADER, MemberReport,
    dial::{self, DialOptions},
    errors::{self, ErrorTable, JOIN_ERRORS, PROMOTION_ERRORS, RENEWAL_ERRORS, TIME_TO_LIVE_ERRORS},
    identity::{self, IdentityCell},
    probe, wire,
    without_data::{NO_DATA, consent_in},
};

#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The member has refused the request. Another attempt would have the same result.
    #[error("{0}")]
    Refused(request::Error),
    /// The member does not know the request, because it runs etcd.
    #[error("{url}: the member does not support this request")]
    Unsupported { url: String },
    /// The member has no data yet, and has not decided whether to create a cluster or join one.
    #[error("{url}: the member has no data yet")]
    NoData { url: String, consent: Option<Consent> },
    /// The member has refused the request, because the identity of its cluster is another one.
    #[error("{url}: the member has data from another cluster")]
    OtherCluster { url: String, identity: Identity },
    /// The member adds or promotes no member without a certificate, because authentication is enabled.
    #[error("{url}: {reason}")]
    NeedsCertificate { url: String, reason: String },
    /// No usable response: the connection failed, the timeout expired, the body was invalid, or the member has failed.
    #[error("{url}: {reason}")]
    NoValidResponse { url: String, reason: String },
}

/// Calls a member at its URLs, one after another, until it responds. Otherwise returns the last error.
pub async fn ask_member<'a, T, F>(urls: &'a [String], call: impl Fn(&'a str) -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut error = no_valid_response("", "it has no peer URL");
    for url in urls {
        match call(url).await {
            Err(e @ (Error::NoValidResponse { .. } | Error::OtherCluster { .. })) => error = e,
            response => return response,
        }
    }
    Err(error)
}

/// Calls all `urls` at the same time, so that their timeouts do not add up. Returns the results in the order of the
/// URLs.
pub fn ask_all<'a, T, F>(urls: impl IntoIterator<Item = &'a String>, call: impl Fn(&'a str) -> F) -> JoinAll<F>
where
    F: Future<Output = Result<T, Error>>,
{
    join_all(urls.into_iter().map(|url| call(url)))
}

/// The response of another member to `GET /version`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Versions {
    /// The release that the member reports. Until an upgrade of the cluster is finished, it can be older than the
    /// release that the member runs.
    #[serde(rename = "etcdserver")]
    pub reported_release: String,
    /// The cluster version, or `not_decided` if the cluster has not chosen its version yet.
    #[serde(rename = "etcdcluster")]
    pub cluster: String,
    /// The storage version. It is `unknown` while the cluster version is not decided or is below 3.6. It is empty if
    /// the member itself is older than 3.6.
    pub storage: String,
    /// The release that the member runs. Set only if the member reports an older release in `reported_release`.
    release: Option<String>,
}

impl Versions {
    /// Returns the release that the member runs.
    pub fn release(&self) -> &str {
        self.release.as_ref().unwrap_or(&self.reported_release)
    }
}

/// A request to `/members/join`, with which a member asks to join the cluster or to become a voter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinRequest {
    pub peer_urls: Vec<String>,
    /// `None` for a member without data, which joins as a learner. When it has caught up, it sends its ID to the
    /// leader, to become a voter.
    pub promote: Option<u64>,
    /// Whether the member stays a learner until a voter is missing.
    pub as_standby: bool,
}

/// The response of another member to a request for `/members/hashkv`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HashKv {
    /// The member's current revision.
    pub revision: i64,
    pub hash: u32,
    pub compact_revision: i64,
    /// The revision up to which the keys were hashed. 0 if the member is older than 3.6.
    pub hash_revision: i64,
}

/// JSON form of [`HashKv`]. Fields with the value zero are omitted.
#[derive(Default, Deserialize)]
#[serde(default)]
struct HashKvJson {
    header: HashKvHeader,
    hash: u32,
    compact_revision: i64,
    hash_revision: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct HashKvHeader {
    revision: i64,
}

/// Limit on connections to one URL, and therefore on concurrent calls. It is small, because a member with few file
/// descriptors accepts only 48 connections from all other members (`lifecycle::start::descriptors`), including their
/// raft streams.
const CONNECTIONS_MAX: usize = 16;
/// Limit on the size of a response, except for responses about a lease. Lists, versions, hashes and error texts are
/// small.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Limit on the size of a response about a lease, which may list all keys of the lease. etcd has the same limit.
const LEASE_RESPONSE_BYTES_MAX: usize = 100 << 20;
/// Maximum length of the error text of another member in [`Error::NoValidResponse`].
const ERROR_TEXT_CHARS_MAX: usize = 1_000;

/// HTTP path with the state and the problems of a member. It does not exist on members that run etcd.
pub const STATUS_PATH: &str = "/members/status";
/// Path of requests for the authors of changes. Members that run etcd do not know this path.
pub const AUTHORS_PATH: &str = "/members/authors";
/// HTTP path with the incidents that the member has recorded. It does not exist on members that run etcd.
pub const INCIDENTS_PATH: &str = "/members/incidents";
/// HTTP path with the member's slow log. It does not exist on members that run etcd or a release up to 0.4.0.
pub const SLOW_LOG_PATH: &str = "/members/slowlog";
/// HTTP path through which a member joins the cluster. It does not exist on members that run etcd.
pub const JOIN_PATH: &str = "/members/join";
/// HTTP path with the records of replaced members. It does not exist on members that run etcd.
pub const REPLACEMENTS_PATH: &str = "/members/replacements";
/// HTTP path that exists only on members that support v2 keys.
pub const V2_KEYS_PATH: &str = "/v2-keys";

/// An HTTP client for calls to other members. Dropping the client closes its connections.
#[derive(Default)]
pub struct Client {
    /// Opens the connections to URLs that use TLS.
    tls: Option<Connector>,
    /// With `None`, TLS handshakes run on the runtime of the caller.
    handshake_runtime: Option<Handle>,
    /// Sent with each call, so that members of other clusters refuse it.
    identity: IdentityCell,
    /// The connections to each URL.
    connections: Mutex<HashMap<String, Arc<Connections>>>,
}

/// The idle connections to one URL, and the limit on concurrent calls.
struct Connections {
    /// Limits the number of concurrent calls to [`CONNECTIONS_MAX`].
    calls: Semaphore,
    /// The open connections that no call uses. Each call takes the one that has been idle for the longest time. So
    /// under load, no connection is idle for so long that the other member closes it.
    idle: Mutex<VecDeque<Connection>>,
}

type Connection = SendRequest<Full<Bytes>>;

impl Client {
    pub fn new(tls: Option<Connector>) -> Self {
        Self { tls, ..Self::default() }
    }

    /// Returns the file of this member's certificate, if another member has asked for it.
    pub fn requested_certificate(&self) -> Option<&str> {
        self.tls.as_ref()?.requested_certificate()
    }

    #[must_use]
    pub fn with_identity(self, identity: IdentityCell) -> Self {
        Self { identity, ..self }
    }

    /// Returns a client that members of other clusters do not refuse.
    #[must_use]
    pub fn without_identity(&self) -> Self {
        Self { tls: self.tls.clone(), handshake_runtime: self.handshake_runtime.clone(), ..Self::default() }
    }

    /// A TLS handshake reads files and takes milliseconds of CPU time, so it must not run on the thread of an actor.
    #[must_use]
    pub fn with_handshakes_on(self, runtime: Handle) -> Self {
        Self { handshake_runtime: Some(runtime), ..self }
    }

    /// Returns the identity of the caller's cluster.
    pub fn identity(&self) -> Arc<Identity> {
        self.identity.load_full()
    }

    /// Returns the cluster as the member sees it now. Its view may be old.
    pub async fn members(&self, url: &str, timeout: Duration) -> Result<RunningCluster, Error> {
        cluster_from_response(url, &self.call(url, get("/members"), timeout).await?)
    }

    /// Like [`Self::members`], but also tells that `caller` runs as a member of this cluster.
    pub async fn announce(
        &self,
        url: &str,
        cluster_id: u64,
        caller: &Member,
        timeout: Duration,
    ) -> Result<RunningCluster, Error> {
        let call =
            Call { cluster_id: Some(cluster_id), peer_urls: Some(caller.peer_urls.join(",")), ..get("/members") };
        cluster_from_response(url, &self.call(url, call, timeout).await?)
    }

    pub async fn versions(&self, url: &str, timeout: Duration) -> Result<Versions, Error> {
        let (_, body) = self.call(url, get("/version"), timeout).await?;
        from_json(url, &body)
    }

    /// Returns the state and the problems of the member. Members that run etcd do not know them.
    pub async fn status<T: DeserializeOwned>(&self, url: &str, timeout: Duration) -> Result<T, Error> {
        let (_, body) = self.call(url, get(STATUS_PATH), timeout).await?;
        serde_json::from_slice(&body).map_err(|e| no_valid_response(url, format!("invalid response: {e}")))
    }

    /// Returns what the member says about itself now. Members that run etcd say nothing.
    pub async fn report(&self, url: &str, timeout: Duration) -> Result<MemberReport, Error> {
        let (headers, _) = self.call(url, get(probe::PATH), timeout).await?;
        Ok(probe::report_in(&headers))
    }

    /// Asks all `members` for their reports at the same time, at all their URLs. So this ends after `timeout`. The
    /// result lacks the members that have not responded.
    pub async fn reports(&self, members: &[&Member], timeout: Duration) -> BTreeMap<u64, MemberReport> {
        let mut asked = Vec::new();
        for Member { id, peer_urls, .. } in members.iter().filter(|member| !member.peer_urls.is_empty()) {
            let calls: Vec<_> = peer_urls.iter().map(|url| Box::pin(self.report(url, timeout))).collect();
            asked.push(async move {
                let (report, _other_calls) = select_ok(calls).await.ok()?;
                Some((*id, report))
            });
        }
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Returns the authors of these revisions, as far as the member knows them. Members that run etcd record no
    /// authors. `secret` is [`super::MemberConnections::own_secret`].
    pub async fn authors<T: DeserializeOwned>(
        &self,
        url: &str,
        secret: &str,
        revisions: &BTreeSet<i64>,
        timeout: Duration,
    ) -> Result<T, Error> {
        let body = serde_json::to_vec(revisions).map_err(|e| no_valid_response(url, e))?.into();
        let content_type = Some("application/json");
        let token = Some(secret.to_owned());
        let call = Call { method: Method::POST, content_type, token, body, ..get(AUTHORS_PATH) };
        let (_, body) = self.call(url, call, timeout).await?;
        serde_json::from_slice(&body).map_err(|e| no_valid_response(url, format!("invalid response: {e}")))
    }

    /// Gets a page that names keys and users only to members. `secret` is [`super::MemberConnections::own_secret`].
    pub async fn get_as_member<T: DeserializeOwned>(
        &self,
        url: &str,
        path: &'static str,
        secret: &str,
        timeout: Duration,
    ) -> Result<T, Error> {
        let (_, body) = self.call(url, Call { token: Some(secret.to_owned()), ..get(path) }, timeout).await?;
        from_json(url, &body)
    }

    /// Returns the records of the members that the cluster has replaced. Members that run etcd have none.
    pub async fn replacements(&self, url: &str, timeout: Duration) -> Result<Vec<Replacement>, Error> {
        let (_, body) = self.call(url, get(REPLACEMENTS_PATH), timeout).await?;
        from_json(url, &body)
    }

    /// Returns true if the member can apply requests for v2 keys. Members that run etcd cannot do this.
    pub async fn supports_v2_keys(&self, url: &str, timeout: Duration) -> Result<bool, Error> {
        match self.call(url, get(V2_KEYS_PATH), timeout).await {
            Ok(_) => Ok(true),
            Err(Error::Unsupported { .. }) => Ok(false),
            Err(e) => Err(e),
        }
    }

    pub async fn downgrade_enabled(&self, url: &str, timeout: Duration) -> Result<bool, Error> {
        let (_, body) = self.call(url, get("/downgrade/enabled"), timeout).await?;
        match &body[..] {
            b"true" => Ok(true),
            b"false" => Ok(false),
            _ => Err(no_valid_response(url, "invalid response: neither true nor false")),
        }
    }

    /// Asks the leader to promote the learner `id`. `token` is the authentication token of the caller whose request is
    /// forwarded. Returns the new member list.
    pub async fn promote(
        &self,
        url: &str,
        id: u64,
        token: Option<&str>,
        timeout: Duration,
    ) -> Result<Vec<Member>, Error> {
        let path = format!("/members/promote/{id}");
        let token = token.map(str::to_owned);
        // Do not send a promotion again automatically: if the first request has succeeded, the leader refuses the
        // second one.
        let call = Call { method: Method::POST, token, is_idempotent: false, errors: PROMOTION_ERRORS, ..get(&path) };
        let (_, body) = self.call(url, call, timeout).await?;
        members_from_json(&body).map_err(|e| no_valid_response(url, format!("invalid member list: {e}")))
    }

    /// Asks a member to add the caller to its cluster, or to make it a voter. Returns the cluster after this change.
    pub async fn join(&self, url: &str, request: &JoinRequest, timeout: Duration) -> Result<RunningCluster, Error> {
        let body = serde_json::to_vec(request).map_err(|e| no_valid_response(url, e))?.into();
        let content_type = Some("application/json");
        let call = Call { method: Method::POST, content_type, body, errors: JOIN_ERRORS, ..get(JOIN_PATH) };
        cluster_from_response(url, &self.call(url, call, timeout).await?)
    }

    /// Asks the leader to renew a lease. Returns the lease's full time to live.
    pub async fn renew_lease(&self, url: &str, id: i64, timeout: Duration) -> Result<i64, Error> {
        let call = post_protobuf("/leases", &LeaseKeepAliveRequest { id }, RENEWAL_ERRORS);
        let (_, body) = self.call(url, call, timeout).await?;
        let response = LeaseKeepAliveResponse::decode(body).map_err(|e| no_valid_response(url, e))?;
        if response.id != id {
            return Err(no_valid_response(url, "the response is for another lease"));
        }
        Ok(response.ttl)
    }

    /// Asks the leader for the remaining time of a lease, and for its keys if `with_keys` is true.
    pub async fn lease_time_to_live(
        &self,
        url: &str,
        id: i64,
        with_keys: bool,
        timeout: Duration,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        let request =
            LeaseInternalRequest { lease_time_to_live_request: Some(LeaseTimeToLiveRequest { id, keys: with_keys }) };
        let call = post_protobuf("/leases/internal", &request, TIME_TO_LIVE_ERRORS);
        let (_, body) = self.call(url, call, timeout).await?;
        let response = LeaseInternalResponse::decode(body).map_err(|e| no_valid_response(url, e))?;
        match response.lease_time_to_live_response {
            Some(response) if response.id == id => Ok(response),
            _ => Err(no_valid_response(url, "the response is for another lease")),
        }
    }

    /// Returns the hash of all keys at `revision`. 0 means the current revision. If `slowly` is true, the member pauses
    /// while its clients write. Members that run etcd ignore `slowly`.
    pub async fn hash_kv(
        &self,
        url: &str,
        cluster_id: u64,
        revision: i64,
        slowly: bool,
        timeout: Duration,
    ) -> Result<HashKv, Error> {
        let body = match (revision, slowly) {
            (_, true) => format!(r#"{{"revision":{revision},"slowly":true}}"#),
            (0, false) => "{}".to_owned(),
            (_, false) => format!(r#"{{"revision":{revision}}}"#),
        };
        let call = Call {
            cluster_id: Some(cluster_id),
            content_type: Some("application/json"),
            body: Bytes::from(body),
            ..get("/members/hashkv")
        };
        let (_, body) = self.call(url, call, timeout).await?;
        let HashKvJson { header, hash, compact_revision, hash_revision } = from_json(url, &body)?;
        Ok(HashKv { revision: header.revision, hash, compact_revision, hash_revision })
    }

    /// Sends a call. Returns the headers and the body of a successful response.
    async fn call(&self, url: &str, call: Call, timeout: Duration) -> Result<(HeaderMap, Bytes), Error> {
        match tokio::time::timeout(timeout, self.send_call(url, call, timeout)).await {
            Ok(response) => response,
            Err(_) => Err(no_valid_response(url, format!("no response within {timeout:?}"))),
        }
    }

    async fn send_call(&self, url_text: &str, call: Call, timeout: Duration) -> Result<(HeaderMap, Bytes), Error> {
        let url = Url::parse(url_text).map_err(|e| no_valid_response(url_text, e))?;
        let Call { response_bytes_max, is_idempotent, errors, .. } = call;
        let mut request = call.into_request(dial::host_header(&url)).map_err(|e| no_valid_response(url_text, e))?;
        request.headers_mut().insert(identity::HEADER, identity::to_header(&self.identity.load()));
        let connections = self.connections_to(url_text);
        let _permit = connections.calls.acquire().await.expect("the semaphore is never closed");
        // The other member may close an idle connection at any moment. An idempotent call is then sent again on a new
        // connection. A call that must not run twice always uses a new connection.
        let idle = if is_idempotent { connections.take_idle().await } else { None };
        let response_on_idle_connection = match idle {
            Some(mut connection) => {
                connection.send_request(request.clone()).await.ok().map(|response| (connection, response))
            }
            None => None,
        };
        let (connection, response) = match response_on_idle_connection {
            Some(answered) => answered,
            None => {
                let options = DialOptions {
                    tls: self.tls.clone(),
                    local_address: None,
                    connect_timeout: timeout,
                    read_timeout: None,
                    write_timeout: None,
                    handshake_runtime: self.handshake_runtime.clone(),
                };
                let mut connection = dial::connect(&url, options).await.map_err(|e| no_valid_response(url_text, e))?;
                let response = connection
                    .send_request(request)
                    .await
                    .map_err(|e| no_valid_response(url_text, dial::error_chain(&e)))?;
                (connection, response)
            }
        };
        let (head, body) = response.into_parts();
        let body = Limited::new(body, response_bytes_max).collect().await;
        let body = body.map_err(|e| no_valid_response(url_text, e))?.to_bytes();
        if is_idempotent {
            connections.idle().push_back(connection);
        }
        if head.status == StatusCode::OK {
            return Ok((head.headers, body));
        }
        Err(error_of_response(url_text, errors, &head, &body))
    }

    fn connections_to(&self, url: &str) -> Arc<Connections> {
        let mut all = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(connections) = all.get(url) {
            return connections.clone();
        }
        // Remove URLs without open connections, for example those of removed members.
        all.retain(|_, connections| Arc::strong_count(connections) > 1 || connections.has_open_connection());
        let new = Connections { calls: Semaphore::new(CONNECTIONS_MAX), idle: Mutex::default() };
        all.entry(url.to_owned()).or_insert(Arc::new(new)).clone()
    }
}

impl Connections {
    fn idle(&self) -> MutexGuard<'_, VecDeque<Connection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn has_open_connection(&self) -> bool {
        self.idle().iter().any(|connection| !connection.is_closed())
    }

    /// Takes an idle connection that is still open.
    async fn take_idle(&self) -> Option<Connection> {
        loop {
            let mut connection = self.idle().pop_front()?;
            if connection.ready().await.is_ok() {
                return Some(connection);
            }
        }
    }
}

struct Call {
    method: Method,
    path: String,
    cluster_id: Option<u64>,
    /// The caller's own URLs, separated by commas.
    peer_urls: Option<String>,
    token: Option<String>,
    content_type: Option<&'static str>,
    body: Bytes,
    response_bytes_max: usize,
    /// True if it is safe to send the call again when there was no response.
    is_idempotent: bool,
    /// The errors with which the member may refuse the call.
    errors: ErrorTable,
}

fn get(path: &str) -> Call {
    Call {
        method: Method::GET,
        path: path.to_owned(),
        cluster_id: None,
        peer_urls: None,
        token: None,
        content_type: None,
        body: Bytes::new(),
        response_bytes_max: RESPONSE_BYTES_MAX,
        is_idempotent: true,
        errors: &[],
    }
}

fn post_protobuf(path: &str, message: &impl Message, errors: ErrorTable) -> Call {
    Call {
        method: Method::POST,
        content_type: Some("application/protobuf"),
        body: message.encode_to_vec().into(),
        response_bytes_max: LEASE_RESPONSE_BYTES_MAX,
        errors,
        ..get(path)
    }
}

impl Call {
    fn into_request(self, host: &str) -> http::Result<Request<Full<Bytes>>> {
        let mut request = Request::builder().method(self.method).uri(self.path).header(header::HOST, host);
        if let Some(id) = self.cluster_id {
            request = request.header(CLUSTER_ID_HEADER, ids::hex(id));
        }
        if let Some(urls) = self.peer_urls {
            request = request.header(wire::PEER_URLS, urls);
        }
        if let Some(token) = self.token {
            request = request.header(header::AUTHORIZATION, token);
        }
        if let Some(content_type) = self.content_type {
            request = request.header(header::CONTENT_TYPE, content_type);
        }
        request.body(Full::new(self.body))
    }
}

fn error_of_response(url: &str, errors: ErrorTable, head: &http::response::Parts, body: &[u8]) -> Error {
    let text: String = String::from_utf8_lossy(body).trim().chars().take(ERROR_TEXT_CHARS_MAX).collect();
    match errors::from_response(errors, head.status, &text) {
        Some(refusal) => Error::Refused(refusal),
        None if head.status == StatusCode::SERVICE_UNAVAILABLE && text == NO_DATA => {
            Error::NoData { url: url.to_owned(), consent: consent_in(&head.headers) }
        }
        None if head.status == StatusCode::PRECONDITION_FAILED && text == identity::MISMATCH => {
            Error::OtherCluster { url: url.to_owned(), identity: identity::from_headers(&head.headers) }
        }
        None if head.headers.contains_key(errors::NEEDS_CERTIFICATE_HEADER) => {
            Error::NeedsCertificate { url: url.to_owned(), reason: text }
        }
        None if head.status == StatusCode::NOT_FOUND => Error::Unsupported { url: url.to_owned() },
        None => no_valid_response(url, format!("{} {text}", head.status.as_u16())),
    }
}

fn cluster_from_response(url: &str, (headers, body): &(HeaderMap, Bytes)) -> Result<RunningCluster, Error> {
    let id = headers.get(CLUSTER_ID_HEADER).and_then(|id| u64::from_str_radix(id.to_str().ok()?, 16).ok());
    let id = id.ok_or_else(|| no_valid_response(url, "no cluster ID in the response"))?;
    let members = members_from_json(body).map_err(|e| no_valid_response(url, format!("invalid member list: {e}")))?;
    Ok(RunningCluster { url: url.to_owned(), cluster_id: id, identity: identity::from_headers(headers), members })
}

fn from_json<'a, T: Deserialize<'a>>(url: &str, body: &'a [u8]) -> Result<T, Error> {
    serde_json::from_slice(body).map_err(|e| no_valid_response(url, format!("invalid response: {e}")))
}

fn no_valid_response(url: &str, reason: impl ToString) -> Error {
    Error::NoValidResponse { url: url.to_owned(), reason: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_certificate_is_known_by_its_header() {
        let needs_certificate = |header: &str, text: &str| {
            let response = http::Response::builder().status(StatusCode::SERVICE_UNAVAILABLE).header(header, "true");
            let (head, ()) = response.body(()).unwrap().into_parts();
            matches!(error_of_response("url", JOIN_ERRORS, &head, text.as_bytes()), Error::NeedsCertificate { .. })
        };
        assert!(needs_certificate(errors::NEEDS_CERTIFICATE_HEADER, "any text"));
        assert!(!needs_certificate("other", "etcdserver: no leader"));
    }
}
