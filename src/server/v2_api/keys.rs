//! The endpoint `/v2/keys`: reads, writes and watches keys of the v2 API.

use std::{convert::Infallible, sync::Arc};

use actd_kit::{
    memory::FreeMemory,
    web::{self, Response},
};
use actd_store::{
    apply::View,
    cluster::json,
    request,
    v2::{self, Action, Error, ErrorCode, Event, Node, Path, Store, Watch, form::Form},
};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body::Frame;
use http_body_util::StreamBody;
use serde::Serialize;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tonic::body::Body;

use super::{authorize, read_body};
use crate::{
    api::Handler,
    connection::Connection,
    node::{self, v2::unix_nanos},
    v2_api::is_zero,
};

const INDEX_HEADER: &str = "x-etcd-index";

/// A key or directory in a response. The fields have the same order as in etcd.
#[derive(Serialize)]
struct NodeJson {
    #[serde(skip_serializing_if = "String::is_empty")]
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "is_zero")]
    dir: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    expiration: Option<String>,
    #[serde(skip_serializing_if = "is_zero")]
    ttl: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<NodeJson>,
    #[serde(rename = "modifiedIndex", skip_serializing_if = "is_zero")]
    modified: i64,
    #[serde(rename = "createdIndex", skip_serializing_if = "is_zero")]
    created: i64,
}

#[derive(Serialize)]
struct EventJson {
    action: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<NodeJson>,
    #[serde(rename = "prevNode", skip_serializing_if = "Option::is_none")]
    prev_node: Option<NodeJson>,
}

#[derive(Serialize)]
struct ErrorJson<'a> {
    #[serde(rename = "errorCode")]
    code: u16,
    message: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    cause: &'a str,
    index: u64,
}

impl NodeJson {
    /// Describes the node at `path`. The field `ttl` is the number of seconds from `now` until the node expires. `now`
    /// is a Unix time in nanoseconds.
    fn new(path: &str, node: &Node, now: i64) -> Self {
        let (expiration, ttl) = match node.expiration {
            0 => (None, 0),
            expires_at => {
                let time = OffsetDateTime::from_unix_timestamp_nanos(expires_at.into()).ok();
                let nanos_left = expires_at.saturating_sub(now);
                let seconds = nanos_left / 1_000_000_000 + i64::from(nanos_left % 1_000_000_000 > 0);
                (time.and_then(|time| time.format(&Rfc3339).ok()), seconds)
            }
        };
        Self {
            key: path.to_owned(),
            value: node.value.as_ref().map(|value| String::from_utf8_lossy(value).into_owned()),
            dir: node.dir,
            expiration,
            ttl,
            nodes: Vec::new(),
            modified: node.modified as i64,
            created: node.created as i64,
        }
    }
}

/// Converts an event to JSON. If `without_nodes` is true, omits the fields `node` and `prevNode`, except for deletions,
/// as in etcd.
fn event_json(event: &Event, without_nodes: bool) -> Vec<u8> {
    let node = |node: &Node| NodeJson::new(&event.path, node, event.time);
    let shows_nodes = !without_nodes || [Action::Delete, Action::CompareAndDelete].contains(&event.action());
    json_line(&EventJson {
        action: event.action().name(),
        node: shows_nodes.then(|| node(&event.node)),
        prev_node: event.prev_node.as_ref().filter(|_| shows_nodes).map(node),
    })
}

pub(super) fn json_line(value: &impl Serialize) -> Vec<u8> {
    let mut text = json::to_vec(value);
    text.push(b'\n');
    text
}

/// Returns the nodes in a directory. If the request is recursive, also returns the nodes in its subdirectories. Hidden
/// nodes are included only if `includes_hidden` is set.
fn children(store: &Store, dir: &Path, request: &v2::Request, includes_hidden: bool, now: i64) -> Vec<NodeJson> {
    let to_json = |(path, node): (Path, Arc<Node>)| {
        let mut node_json = NodeJson::new(path.as_str(), &node, now);
        if request.recursive && node.dir {
            node_json.nodes = children(store, &path, request, includes_hidden, now);
        }
        node_json
    };
    store.children(dir, includes_hidden).map(to_json).collect()
}

/// Returns an upper bound for the memory that [`children`] and their JSON need.
fn estimate_bytes(store: &Store, dir: &Path, request: &v2::Request, includes_hidden: bool) -> usize {
    /// The names and numbers of one node.
    const FIELD_BYTES: usize = 150;
    /// A byte can become an escape such as `\u003c`.
    fn json_bytes(text: &[u8]) -> usize {
        let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && !b"\"\\<>&".contains(byte);
        text.iter().map(|byte| if is_plain(byte) { 1 } else { 6 }).sum()
    }
    let mut bytes = 0;
    for (path, node) in store.children(dir, includes_hidden) {
        let value = node.value.as_deref().unwrap_or_default();
        let json = FIELD_BYTES + json_bytes(path.as_str().as_bytes()) + json_bytes(value);
        // While a buffer grows, the old one and the new one of twice its size are both in memory.
        bytes += 3 * (size_of::<NodeJson>() + json) + path.as_str().len() + value.len();
        if request.recursive && node.dir {
            bytes += estimate_bytes(store, &path, request, includes_hidden);
        }
    }
    bytes
}

/// Reads a key or a directory. Returns the body of the response.
fn get(store: &Store, request: &v2::Request, includes_hidden: bool, memory: &FreeMemory) -> Result<Vec<u8>, Error> {
    let (path, now) = (path_of(request), unix_nanos());
    let node = store.get(&path)?;
    let mut node_json = NodeJson::new(path.as_str(), &node, now);
    let mut _reservation = None;
    if node.dir {
        let bytes = estimate_bytes(store, &path, request, includes_hidden) as u64;
        let too_large = |e| Error::new(ErrorCode::Raft, format!("cannot list the directory: {e}; list a smaller one"));
        _reservation = Some(memory.try_reserve(bytes).map_err(too_large)?);
        node_json.nodes = children(store, &path, request, includes_hidden, now);
    }
    Ok(json_line(&EventJson { action: Action::Get.name(), node: Some(node_json), prev_node: None }))
}

fn path_of(request: &v2::Request) -> Path {
    Path::new(request.path.strip_prefix(v2::CLIENT_KEYS_PREFIX).unwrap_or(&request.path))
}

pub(crate) fn error(e: &Error) -> Response {
    let body = ErrorJson { code: e.code as u16, message: e.code.message(), cause: &e.cause, index: e.index };
    let status = match e.code {
        ErrorCode::KeyNotFound => StatusCode::NOT_FOUND,
        ErrorCode::NotFile | ErrorCode::DirNotEmpty => StatusCode::FORBIDDEN,
        ErrorCode::Unauthorized => StatusCode::UNAUTHORIZED,
        ErrorCode::TestFailed | ErrorCode::NodeExist => StatusCode::PRECONDITION_FAILED,
        ErrorCode::Raft => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::BAD_REQUEST,
    };
    let mut response = web::json(status, json_line(&body));
    response.headers_mut().insert(INDEX_HEADER, e.index.into());
    response
}

/// Converts an error of this member to an error of the v2 API.
fn to_v2_error(e: node::Error) -> Error {
    match e {
        node::Error::Request(request::Error::V2(e)) => e,
        e => {
            tracing::warn!("cannot answer a v2 API request: {e}");
            Error::new(ErrorCode::Raft, format!("etcdserver: {e}"))
        }
    }
}

/// If all keys together are larger than this, a recursive read can take long and runs on a separate thread.
const QUICK_READ_BYTES_MAX: u64 = 256 << 10;

pub(crate) async fn respond(
    handler: &Handler,
    request: &Request<()>,
    key: &str,
    body: impl web::AnyBody,
) -> Result<http::Response<Body>, Error> {
    let method = request.method();
    if ![Method::HEAD, Method::GET, Method::PUT, Method::POST, Method::DELETE].contains(method) {
        return Ok(web::method_not_allowed("HEAD,GET,PUT,POST,DELETE").map(Body::new));
    }
    let node = &handler.node;
    let authorize = async || {
        let unauthorized = |()| Error::new(ErrorCode::Unauthorized, "Insufficient credentials");
        authorize(handler, request.headers()).await.map_err(unauthorized)
    };
    let auth_revision = || node.local.view().load().auth.revision_if_enabled();
    let checked_auth_revision = auth_revision();
    authorize().await?;
    let form = read_form(request, body).await?;
    let (key_request, options) = form.to_request(method.as_str(), key, unix_nanos())?;
    if auth_revision() != checked_auth_revision {
        authorize().await?;
    }
    let mut response = match *method {
        Method::GET if key_request.wait && !key_request.quorum => return watch(handler, request, &key_request),
        Method::GET | Method::HEAD => {
            let view = if key_request.quorum && *method == Method::GET {
                node.local.linearizable_view(&handler.caller).await.map_err(to_v2_error)?
            } else {
                node.local.view().load_full()
            };
            let (keys, recursive) = (view.v2.clone(), key_request.recursive);
            let memory = node.local.limits().free_memory.clone();
            let body = if recursive && keys.bytes() > QUICK_READ_BYTES_MAX {
                // This thread also serves other clients, which a long read would delay.
                let read =
                    tokio::task::spawn_blocking(move || get(&keys, &key_request, options.includes_hidden, &memory))
                        .await;
                read.unwrap_or_else(|e| Err(Error::new(ErrorCode::Raft, e.to_string())))
            } else {
                get(&keys, &key_request, options.includes_hidden, &memory)
            };
            node.v2.counts.count_get(body.is_ok(), recursive);
            let mut response = web::ok("application/json", body?);
            response.headers_mut().insert(INDEX_HEADER, view.v2.index().into());
            response
        }
        _ => {
            let event = node.v2.write(&handler.caller, key_request).await.map_err(to_v2_error)?;
            let status = if event.has_created_node() { StatusCode::CREATED } else { StatusCode::OK };
            let mut response = web::json(status, event_json(&event, options.without_nodes));
            response.headers_mut().insert(INDEX_HEADER, event.node.modified.into());
            response
        }
    };
    add_raft_headers(handler, response.headers_mut());
    Ok(response.map(Body::new))
}

fn add_raft_headers(handler: &Handler, headers: &mut http::HeaderMap) {
    let raft = handler.node.local.raft_status().read();
    headers.insert("x-raft-index", raft.commit.into());
    headers.insert("x-raft-term", raft.term.into());
}

async fn read_form(request: &Request<()>, body: impl web::AnyBody) -> Result<Form, Error> {
    let mut form = Form::default();
    let content_type = request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let content_type = content_type.and_then(|value| value.split(';').next()).unwrap_or_default().trim();
    let has_body = [Method::PUT, Method::POST].contains(request.method());
    let mut body_result = Ok(());
    if has_body && content_type.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
        body_result = form.add(&String::from_utf8_lossy(&read_body(body).await?));
    }
    let query_result = form.add(request.uri().query().unwrap_or_default());
    body_result.and(query_result)?;
    Ok(form)
}

/// Returns a response that sends the next change of the key. If the client has requested a stream, the response also
/// sends all later changes.
fn watch(handler: &Handler, request: &Request<()>, key_request: &v2::Request) -> Result<http::Response<Body>, Error> {
    let view = handler.node.local.view().load_full();
    let mut watch = Watch::new(&view.v2, path_of(key_request), key_request.recursive, key_request.since)?;
    let first_event = watch.next(&view.v2)?;
    let guard = handler.node.v2.counts.count_watch();
    let (views, is_stream, index) = (handler.node.local.view().clone(), key_request.stream, view.v2.index());
    let auth_version = |view: &View| (view.auth.is_enabled(), view.auth.revision());
    let auth_version_at_start = auth_version(&view);
    let events = stream::unfold((watch, first_event, guard), move |(mut watch, first_event, guard)| {
        let views = views.clone();
        async move {
            let event = match first_event {
                Some(event) => event,
                // If the client reads too slowly, its next event may already have been deleted from the history. Then
                // this call fails, and the stream ends.
                None => views.next_v2_event(&mut watch).await.ok()?,
            };
            // End the stream if users or roles have changed, because the client may have lost its permission.
            if auth_version(&views.load()) != auth_version_at_start {
                return None;
            }
            Some((event, (watch, None, guard)))
        }
    });
    let events = events.take(if is_stream { usize::MAX } else { 1 });
    let frames = events.map(|event| Ok::<_, Infallible>(Frame::data(Bytes::from(event_json(&event, false)))));
    // The extension `Connection` reports when the client disconnects. Only HTTP/1.1 requests have this extension. For
    // HTTP/2, the HTTP library itself ends the response.
    let body = match request.extensions().get::<Connection>().cloned() {
        Some(connection) => Body::new(StreamBody::new(frames.take_until(connection.disconnected()))),
        None => Body::new(StreamBody::new(frames)),
    };
    let mut response = http::Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(INDEX_HEADER, index.into());
    add_raft_headers(handler, headers);
    Ok(response)
}
