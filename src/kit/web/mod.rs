//! HTTP code for both the client port and the peer port: listening sockets, limits for clients, and simple responses.
//! Contains no endpoints.

pub mod clients;
mod default_host;
pub mod listen;
pub mod refusals;
mod self_signed;

use std::time::Duration;

use bytes::Bytes;
pub use default_host::default_host;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
pub use self_signed::self_signed;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};

pub type Response = http::Response<Full<Bytes>>;

/// A connection of any type. With this trait, the HTTP code is compiled only once, not for each type of connection. The
/// client port does not use the trait for plain TCP connections, because calls through a trait object are slower.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

pub type AnySocket = Box<dyn Socket>;

/// Maximum size of the request line and headers of an HTTP/1.1 request: the limit of Go's server.
pub const HEAD_BYTES_MAX: usize = (1 << 20) + 4096;
/// Maximum number of headers of a request. Go has no such limit, but our parser reserves 64 bytes for each possible
/// header.
pub const HEADERS_MAX: usize = 4096;

pub const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

pub fn ok(content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub fn json(status: StatusCode, body: impl Into<Bytes>) -> Response {
    let mut response = ok("application/json", body);
    *response.status_mut() = status;
    response
}

/// A plain text error as Go's HTTP library writes it.
pub fn text_error(status: StatusCode, text: &str) -> Response {
    let mut response = ok(PLAIN_TEXT, format!("{text}\n"));
    *response.status_mut() = status;
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub fn not_found() -> Response {
    text_error(StatusCode::NOT_FOUND, "404 page not found")
}

/// Returns an error response if a web page sent the request. For ports that serve no web page. Without this check, any
/// page that a user opens could send requests to them. Only browsers send the header `Origin`.
pub fn reject_web_page(headers: &HeaderMap) -> Option<Response> {
    let is_from_page = headers.contains_key(header::ORIGIN);
    is_from_page.then(|| text_error(StatusCode::FORBIDDEN, "web pages may not use this port"))
}

/// `allowed` lists the allowed methods, separated by commas.
pub fn method_not_allowed(allowed: &'static str) -> Response {
    let mut response = text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}

/// Why the body of a request was not received.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    #[error("the request is too large")]
    TooLarge,
    #[error("the request did not arrive in time")]
    Timeout,
    #[error("cannot read the request: {0}")]
    Broken(BoxError),
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a request on any port.
pub trait AnyBody: http_body::Body<Error: Into<BoxError>> {}

impl<B: http_body::Body<Error: Into<BoxError>>> AnyBody for B {}

/// Receives the body of a request. Fails if the body is larger than `bytes_max`, or if receiving it takes longer than
/// `time_limit`.
pub async fn read_body(body: impl AnyBody, bytes_max: usize, time_limit: Duration) -> Result<Bytes, BodyError> {
    match timeout(time_limit, Limited::new(body, bytes_max).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(e)) if e.is::<LengthLimitError>() => Err(BodyError::TooLarge),
        Ok(Err(e)) => Err(BodyError::Broken(e)),
        Err(_) => Err(BodyError::Timeout),
    }
}
