//! Requests to the HTTP endpoints of a member, such as `/metrics` and `/actors`.

use std::time::Duration;

use actd_client::Client;
use actd_kit::go::Url;
use actd_replica::peer::{dial, dial::DialOptions};
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use serde::de::DeserializeOwned;

use crate::{Exit, connect::Target, names::printable};

/// Stands for no timeout. `Duration::MAX` would overflow when added to the current time.
const UNLIMITED: Duration = Duration::from_secs(365 * 86_400);

/// The end of the error text if the server does not know the path.
pub const NO_SUCH_PAGE: &str = "this server has no such page; it may be etcd";

/// Parses the JSON in the body of a response.
pub fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Exit> {
    serde_json::from_slice(body).map_err(|e| Exit::failed(format!("invalid answer: {e}")))
}

/// Returns the body of the page at `path`; see [`request`].
pub async fn get(
    timeout: Option<Duration>,
    target: &Target,
    client: Option<&Client>,
    path: &str,
) -> Result<Bytes, Exit> {
    request(timeout, target, client, (Method::GET, path), String::new()).await.map(http::Response::into_body)
}

/// Sends a request to the first endpoint of `target`. If `client` is logged in, the request contains its auth token.
/// Fails if the status is not 200, or if the whole response has not arrived within `timeout`.
pub async fn request(
    timeout: Option<Duration>,
    target: &Target,
    client: Option<&Client>,
    (method, path): (Method, &str),
    body: String,
) -> Result<http::Response<Bytes>, Exit> {
    let endpoint = target.endpoints.first().cloned().unwrap_or_default();
    let tls = target.tls()?;
    let url = if endpoint.contains("://") || endpoint.starts_with("unix") {
        endpoint.clone()
    } else {
        format!("{}://{endpoint}", if tls.is_some() { "https" } else { "http" })
    };
    let failed = |e: &dyn std::fmt::Display| Exit::failed(format!("{endpoint}{path}: {e}"));
    let url = Url::parse(&url).map_err(|e| failed(&e))?;
    let options = DialOptions {
        tls,
        local_address: None,
        connect_timeout: UNLIMITED,
        read_timeout: None,
        write_timeout: None,
        handshake_runtime: None,
    };
    let mut request = Request::builder().method(method).uri(path).header(header::HOST, dial::host_header(&url));
    if let Some(token) = client.and_then(Client::token) {
        request = request.header(header::AUTHORIZATION, token);
    }
    let request = request.body(Full::from(body)).map_err(|e| failed(&e))?;
    let exchange = async {
        let mut connection = dial::connect::<Full<Bytes>>(&url, options).await.map_err(|e| failed(&e))?;
        let (head, body) = connection.send_request(request).await.map_err(|e| failed(&e))?.into_parts();
        Ok::<_, Exit>((head, body.collect().await.map_err(|e| failed(&e))?.to_bytes()))
    };
    let timeout = timeout.unwrap_or(UNLIMITED);
    let too_late = |_| Exit::failed(format!("{endpoint}: no answer within {timeout:?}"));
    let (head, body) = tokio::time::timeout(timeout, exchange).await.map_err(too_late)??;
    if head.status == StatusCode::OK {
        return Ok(http::Response::from_parts(head, body));
    }
    // Errors of actd are JSON objects with the field `error`.
    let text = serde_json::from_slice::<serde_json::Value>(&body).ok();
    let text = text.and_then(|error| {
        // Errors of the v2 API have the fields `message` and `cause` instead.
        let cause = || Some(format!("{}: {}", error["message"].as_str()?, error["cause"].as_str().unwrap_or_default()));
        error["error"].as_str().map(str::to_owned).or_else(cause)
    });
    let is_missing_page = head.status == StatusCode::NOT_FOUND && text.is_none();
    let lines = || String::from_utf8_lossy(&body).trim().lines().map(printable).collect::<Vec<_>>().join("\n");
    let text = text.map_or_else(lines, printable);
    Err(if is_missing_page { failed(&NO_SUCH_PAGE) } else { failed(&text) })
}
