//! etcd's JSON gateway: the gRPC API as JSON over HTTP, below `/v3/`.
//!
//! Each JSON request is converted to a gRPC request, so the same checks, limits, metrics and errors apply. The gRPC
//! response is converted to JSON. Paths and types come from the definitions in `proto/`.

mod json_reader;
mod json_writer;
pub mod request;
mod response;
pub mod routes;
#[cfg(test)]
mod tests;
mod websocket;

use std::{pin::pin, time::Instant};

use actd_kit::web::clients::HeldMemory;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use http_body::{Body as _, Frame};
use http_body_util::{BodyStream, Full, StreamBody};
use prost_reflect::MethodDescriptor;
pub use response::http_status;
use routes::ROUTES;
use tokio::time::timeout;
use tonic::{Status, body::Body};

use crate::{
    api::{RECEIVE_TIMEOUT, Routes, Sent, headers::FROM_GATEWAY, status::receive_bytes_max},
    connection::{Connection, request_body::RequestBody},
};

/// Returns the path of a gateway request, with `/v3/` in place of the old prefix `/v3beta/`. Returns `None` for other
/// requests.
pub(crate) fn v3_path(path: &str) -> Option<String> {
    let rest = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
    Some(format!("/v3/{rest}"))
}

/// Handles a gateway request. `path` is the path that [`v3_path`] has returned.
pub async fn respond(
    routes: &Routes,
    path: &str,
    request: &mut Request<()>,
    body: RequestBody,
    sent: Sent,
) -> Response<Body> {
    if websocket::is_upgrade(request) {
        return websocket::accept(routes.clone(), path.to_owned(), request);
    }
    let response = call(routes, path, request.method(), request.headers(), body.counted_by_reader(), sent);
    // The extension `Connection` reports when the client disconnects. Only HTTP/1.1 requests have this extension. For
    // HTTP/2, the HTTP library itself cancels the calls of disconnected clients.
    let Some(connection) = request.extensions().get::<Connection>().cloned() else { return response.await };
    let response = tokio::select! {
        response = response => response,
        () = connection.clone().disconnected() => {
            return response::error(&Status::cancelled("the client disconnected"));
        }
    };
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).take_until(connection.disconnected()))))
}

/// Converts a JSON request to a gRPC call, and the response of the call to JSON.
async fn call<B>(
    routes: &Routes,
    path: &str,
    method: &Method,
    headers: &HeaderMap,
    body: B,
    sent: Sent,
) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: std::fmt::Display,
{
    let Some(rpc) = ROUTES.get(path) else { return response::error(&Status::not_found("Not Found")) };
    if method != Method::POST {
        return response::error(&Status::unimplemented("Method Not Allowed"));
    }
    match grpc_request(rpc, headers, body, json_bytes_max(routes), routes.handler().client.hold(0)).await {
        Ok(request) => {
            response::convert(routes.call(request, sent.converted(Instant::now())).await, rpc, &routes.handler().client)
                .await
        }
        Err(status) => response::error(&status),
    }
}

/// Size limit for the JSON of one message. JSON is longer than the gRPC message: base64 adds a third, and field names
/// and quotes are added as well. So this limit is twice the limit for gRPC messages.
fn json_bytes_max(routes: &Routes) -> usize {
    2 * receive_bytes_max(routes.handler().node.local.settings().max_request_bytes)
}

async fn grpc_request<B>(
    rpc: &MethodDescriptor,
    headers: &HeaderMap,
    body: B,
    json_bytes_max: usize,
    memory: HeldMemory,
) -> Result<Request<Body>, Status>
where
    B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: std::fmt::Display,
{
    let metadata = request::metadata(headers)?;
    let messages = request::messages(body, rpc.input(), json_bytes_max, memory);
    let body = if rpc.is_client_streaming() {
        Body::new(StreamBody::new(messages.map_ok(Frame::data)))
    } else {
        // Like etcd, ignore everything after the first message.
        let first = timeout(RECEIVE_TIMEOUT, pin!(messages).next()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("the request did not arrive in time"))?.transpose()?;
        Body::new(Full::new(first.unwrap_or(request::EMPTY_MESSAGE)))
    };
    let path = format!("/{}/{}", rpc.parent_service().full_name(), rpc.name());
    let mut request = Request::post(path).body(body).expect("names of services and methods are valid in a path");
    *request.headers_mut() = metadata;
    request.headers_mut().insert(FROM_GATEWAY, HeaderValue::from_static("*/*"));
    Ok(request)
}
