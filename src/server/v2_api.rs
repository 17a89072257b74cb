//! etcd's v2 API: `/v2/keys`, `/v2/members`, `/v2/machines` and `/v2/stats`, with the responses of etcd 3.4.
//!
//! While authentication is enabled, requests for keys and changes of members must contain the name and password, or the
//! token, of a user with the role `root`.

mod keys;
mod members;
mod stats;

use actd_kit::web::{self, BodyError, Response};
use actd_store::{
    cluster::ids::hex,
    v2::{Error, ErrorCode},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::StreamExt;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use http_body::Body as _;
use http_body_util::{BodyStream, StreamBody};
use tonic::body::Body;

use crate::api::{Handler, RECEIVE_TIMEOUT, status};

const CLUSTER_ID_HEADER: &str = "x-etcd-cluster-id";
/// Size limit for the body of a request, as in etcd.
const BODY_BYTES_MAX: usize = 10 << 20;

/// Returns whether [`respond`] handles `path`.
pub(crate) fn handles_path(path: &str) -> bool {
    path.starts_with("/v2/")
}

pub(crate) async fn respond(handler: &Handler, request: &Request<()>, body: impl web::AnyBody) -> http::Response<Body> {
    let path = percent_encoding::percent_decode_str(request.uri().path()).decode_utf8_lossy();
    let clean = clean_path(&path);
    if clean != path {
        return redirect_to_path(request, &clean).map(Body::new);
    }
    let rest = |prefix| path.strip_prefix(prefix).filter(|rest: &&str| rest.is_empty() || rest.starts_with('/'));
    let mut response = if let Some(key) = rest("/v2/keys") {
        let respond = async {
            keys::respond(handler, request, key, body).await.unwrap_or_else(|e| keys::error(&e).map(Body::new))
        };
        unless_aside(handler, respond).await
    } else if let Some(id) = rest("/v2/members") {
        members::respond(handler, request, id.trim_start_matches('/'), body).await.map(Body::new)
    } else {
        return match &*path {
            "/v2/machines" => members::machines(handler, request),
            "/v2/stats/store" | "/v2/stats/self" | "/v2/stats/leader" => stats::respond(handler, request, &path),
            _ => web::not_found(),
        }
        .map(Body::new);
    };
    if response.status() != StatusCode::METHOD_NOT_ALLOWED {
        let id = HeaderValue::from_str(&hex(handler.node.local.settings().cluster_id))
            .expect("hexadecimal digits are valid in a header");
        response.headers_mut().insert(CLUSTER_ID_HEADER, id);
    }
    response
}

/// Removes empty and `.` components from a path, and resolves `..`. Keeps a slash at the end.
fn clean_path(path: &str) -> String {
    let clean = actd_store::v2::Path::new(path);
    format!("{}{}", clean.as_str(), if path.ends_with('/') { "/" } else { "" })
}

/// Redirects the client to `path`, in the same way as Go's HTTP library.
fn redirect_to_path(request: &Request<()>, path: &str) -> Response {
    // Browsers read a backslash like a slash. A path that begins with two of them would be the name of another host.
    const PATH: &percent_encoding::AsciiSet =
        &percent_encoding::CONTROLS.add(b' ').add(b'"').add(b'%').add(b'?').add(b'#').add(b'\\');
    let query =
        request.uri().query().filter(|query| !query.is_empty()).map_or_else(String::new, |query| format!("?{query}"));
    let location = format!("{}{query}", percent_encoding::utf8_percent_encode(path, PATH));
    let shows_link = [Method::GET, Method::HEAD].contains(request.method());
    let link = format!("<a href=\"{}\">Moved Permanently</a>.\n\n", location.replace('&', "&amp;"));
    let mut response = if shows_link { web::ok("text/html; charset=utf-8", link) } else { Response::default() };
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    if let Ok(location) = HeaderValue::from_str(&location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

/// Fails if authentication is enabled and the request does not come from a user with the role `root`.
async fn authorize(handler: &Handler, headers: &HeaderMap) -> Result<(), ()> {
    if !handler.node.local.view().load().auth.is_enabled() {
        return Ok(());
    }
    let value = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).ok_or(())?;
    let Some((name, password)) = basic_login(value) else {
        let mut caller = handler.caller.clone();
        caller.token = Some(value.to_owned());
        return handler.node.local.require_root(&caller).await.map_err(|_| ());
    };
    handler.node.users.require_root_password(&handler.caller, &name, &password).await.map_err(|_| ())
}

/// Returns the result of `respond`, unless this member is aside or steps aside. See `http::step_aside`.
async fn unless_aside(handler: &Handler, respond: impl Future<Output = http::Response<Body>>) -> http::Response<Body> {
    let unavailable = |text: &str| web::text_error(StatusCode::SERVICE_UNAVAILABLE, text).map(Body::new);
    if let Some(reason) = handler.node.local.refusal() {
        return unavailable(reason);
    }
    let client = handler.client.clone();
    let response = tokio::select! {
        biased;
        response = respond => response,
        reason = client.sent_away() => return unavailable(status::sent_away(reason).message()),
    };
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    response.map(|body| {
        Body::new(StreamBody::new(BodyStream::new(body).take_until(async move { client.sent_away().await })))
    })
}

/// Returns the name and the password in an `Authorization` header.
pub(crate) fn basic_login(header: &str) -> Option<(String, String)> {
    let login = String::from_utf8(STANDARD.decode(header.strip_prefix("Basic ")?.trim()).ok()?).ok()?;
    login.split_once(':').map(|(name, password)| (name.to_owned(), password.to_owned()))
}

/// etcd leaves numbers out of its JSON if they are zero.
pub(crate) fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

async fn read_body(body: impl web::AnyBody) -> Result<Bytes, Error> {
    web::read_body(body, BODY_BYTES_MAX, RECEIVE_TIMEOUT).await.map_err(|e| match e {
        BodyError::TooLarge => Error::new(ErrorCode::InvalidForm, "http: POST too large"),
        e => Error::new(ErrorCode::InvalidForm, e.to_string()),
    })
}
