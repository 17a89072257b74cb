//! Requests to the HTTP endpoints of a member, such as `/metrics` and `/actors`.

use std::{error::Error, io, time::Duration};

use actd_client::{Client, ConnectionFault, admin::problems::NOT_SERVING_HEADER};
use actd_kit::go::Url;
use actd_replica::peer::{dial, dial::DialOptions};
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{Exit, connect::Target, exit::Cause, names::printable};

/// Stands for no timeout. `Duration::MAX` would overflow when added to the current time.
const UNLIMITED: Duration = Duration::from_secs(365 * 86_400);

/// Timeout for finding out why a connection was closed.
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(1);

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
    let broken = |e: &(dyn Error + 'static)| failed(&e).because(ConnectionFault::of(e).map(Cause::Connection));
    let exchange = async {
        let mut connection = dial::connect::<Full<Bytes>>(&url, options.clone()).await.map_err(|e| broken(&e))?;
        let (head, body) = match connection.send_request(request).await {
            Ok(response) => response.into_parts(),
            Err(e) => return Err(find_tls_error(&url, options).await.map_or_else(|| broken(&e), |e| broken(&e))),
        };
        Ok((head, body.collect().await.map_err(|e| broken(&e))?.to_bytes()))
    };
    let timeout = timeout.unwrap_or(UNLIMITED);
    let too_late = |_| Exit::failed(format!("{endpoint}: no response within {timeout:?}"));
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
    if is_missing_page {
        return Err(failed(&"this server does not have this HTTP endpoint; it may be etcd").because(Cause::NoSuchPage));
    }
    let is_not_serving = head.headers.contains_key(NOT_SERVING_HEADER);
    Err(failed(&text).because(is_not_serving.then_some(Cause::NotServing)))
}

/// Returns the error if TLS is the reason why a server closes connections. A server refuses a client's certificate
/// after the handshake, and the HTTP library then only says that the connection was closed.
async fn find_tls_error(url: &Url, options: DialOptions) -> Option<io::Error> {
    /// The type of a TLS alert, and the first number of its version.
    const ALERT: [u8; 2] = [21, 3];
    let read_first_bytes = async {
        let mut socket = dial::open_boxed(url, options).await?;
        // If the write fails, the read tells why.
        let _ = socket.write_all(b"GET /version HTTP/1.0\r\n\r\n").await;
        socket.read_u16().await.map(u16::to_be_bytes)
    };
    match tokio::time::timeout(EXPLANATION_TIMEOUT, read_first_bytes).await.ok()? {
        Ok(ALERT) => {
            let text = "the server requires TLS; use an address that begins with https://";
            Some(ConnectionFault::NeedsTls.error(io::ErrorKind::InvalidData, text))
        }
        result => result.err().filter(|e| ConnectionFault::of(e).is_some_and(ConnectionFault::is_of_tls)),
    }
}
