//! Converts gRPC responses and errors to HTTP responses with JSON.

use std::{
    collections::VecDeque,
    mem,
    task::{Poll, ready},
};

use actd_kit::web::clients::Client;
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost_reflect::MethodDescriptor;
use serde::Serialize;
use tonic::{Code, Status, body::Body};

use super::json_writer::JsonWriter;

/// A unary response up to this length is buffered until it is complete. If the call fails before that, the gateway can
/// still send an error status. A longer response is sent while it arrives.
const BUFFERED_BYTES_MAX: usize = 64 << 10;
/// A line up to this length is always sent as one chunk.
const WHOLE_LINE_BYTES_MIN: usize = 16 << 10;

/// Converts the response of the gRPC method `rpc`.
pub(crate) async fn convert(response: Response<Body>, rpc: &MethodDescriptor, client: &Client) -> Response<Body> {
    let is_stream = rpc.is_server_streaming();
    let fail = |status: &Status| if is_stream { error_response(status, error_line(status)) } else { error(status) };
    if let Some(status) = Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok) {
        return fail(&status);
    }
    let parts = Box::pin(json_parts(response.into_body(), JsonWriter::new(rpc.output(), is_stream)));
    let clients = client.all().clone();
    // A whole line is a copy for one client, and needs a multiple of its length while it grows.
    let line_bytes_max = move || (clients.spare_response_bytes() / 4).max(WHOLE_LINE_BYTES_MIN);
    let mut parts = if is_stream { split_into_lines(parts, line_bytes_max).boxed() } else { parts.boxed() };
    let mut buffered_json = String::new();
    let is_complete = loop {
        match parts.next().await {
            Some(Ok(part)) => buffered_json += &part,
            Some(Err(status)) => return fail(&status),
            None => break true,
        }
        if is_stream || buffered_json.len() > BUFFERED_BYTES_MAX {
            break false;
        }
    };
    let mut response = json_response(if is_complete {
        Body::new(Full::from(buffered_json))
    } else {
        let rest = parts.map(move |part| match part {
            Err(status) if is_stream => Ok(error_line(&status)),
            part => part,
        });
        let parts = stream::once(async move { Ok(buffered_json) }).chain(rest);
        Body::new(StreamBody::new(parts.map(|part| part.map(|json| Frame::data(Bytes::from(json))))))
    });
    response.headers_mut().insert("grpc-metadata-content-type", HeaderValue::from_static("application/grpc"));
    response
}

fn json_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Converts the messages of a gRPC response to chunks of JSON. If the call fails, the last item is its error.
fn json_parts(body: Body, writer: JsonWriter) -> impl Stream<Item = Result<String, Status>> + Send {
    stream::try_unfold((body, writer), |(mut body, mut writer)| async move {
        while let Some(frame) = body.frame().await.transpose()? {
            match frame.into_data() {
                Ok(data) => {
                    let part = writer.convert(&data)?;
                    if !part.is_empty() {
                        return Ok(Some((part, (body, writer))));
                    }
                }
                Err(frame) => {
                    let status = frame.trailers_ref().and_then(Status::from_header_map);
                    if let Some(status) = status.filter(|status| status.code() != Code::Ok) {
                        return Err(status);
                    }
                }
            }
        }
        Ok(None)
    })
}

/// Regroups `parts`, so that each item is one line with one message. Some clients parse each chunk that they receive as
/// one message. Only a line above `line_bytes_max` is sent in parts. An error always begins a new line.
fn split_into_lines(
    mut parts: impl Stream<Item = Result<String, Status>> + Send + Unpin,
    line_bytes_max: impl Fn() -> usize + Send,
) -> impl Stream<Item = Result<String, Status>> + Send {
    let mut ready = VecDeque::new();
    let mut line = String::new();
    let mut is_partly_sent = false;
    stream::poll_fn(move |cx| {
        while ready.is_empty() {
            match ready!(parts.poll_next_unpin(cx)) {
                Some(Ok(part)) => {
                    for piece in part.split_inclusive('\n') {
                        line += piece;
                        let is_complete = piece.ends_with('\n');
                        if is_complete || is_partly_sent || line.len() > line_bytes_max() {
                            is_partly_sent = !is_complete;
                            line.shrink_to_fit();
                            ready.push_back(Ok(mem::take(&mut line)));
                        }
                    }
                }
                Some(Err(status)) => {
                    ready.extend(is_partly_sent.then(|| Ok("\n".to_owned())));
                    ready.push_back(Err(status));
                }
                None => break,
            }
        }
        Poll::Ready(ready.pop_front())
    })
}

#[derive(Serialize)]
struct ErrorJson<'a> {
    code: i32,
    #[serde(skip_serializing_if = "str::is_empty")]
    message: &'a str,
}

fn error_json(status: &Status) -> String {
    let error = ErrorJson { code: status.code() as i32, message: status.message() };
    serde_json::to_string(&error).expect("a number and a text can be written as JSON")
}

fn error_line(status: &Status) -> String {
    format!("{{\"error\":{}}}\n", error_json(status))
}

/// Returns the response to a failed call.
pub(crate) fn error(status: &Status) -> Response<Body> {
    let mut response = error_response(status, error_json(status));
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::try_from(status.message())
    {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, message);
    }
    response
}

fn error_response(status: &Status, json: String) -> Response<Body> {
    let mut response = json_response(Body::new(Full::from(json)));
    *response.status_mut() = http_status(status.code());
    response
}

/// Returns the HTTP status for the code of a gRPC error.
pub fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).expect("three digits"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the chunks for `parts` and a final error.
    async fn chunks_of(parts: &[&str]) -> Vec<String> {
        let parts = parts.iter().map(|part| Ok(part.to_string())).chain([Err(Status::aborted("end"))]);
        let chunks = split_into_lines(stream::iter(parts), || 4);
        chunks.map(|chunk| chunk.unwrap_or_else(|e| e.message().to_owned())).collect().await
    }

    #[tokio::test]
    async fn each_message_of_a_stream_is_sent_as_one_chunk() {
        assert_eq!(chunks_of(&["{1}\n{2}\n{3", "", "3", "}\n{4"]).await, ["{1}\n", "{2}\n", "{33}\n", "end"]);
    }

    #[tokio::test]
    async fn a_line_above_the_limit_is_sent_in_parts() {
        let chunks = chunks_of(&["{11", "11", "1", "}\n{2", "}\n{3333"]).await;
        assert_eq!(chunks, ["{1111", "1", "}\n", "{2}\n", "{3333", "\n", "end"]);
    }
}
