//! Converts gRPC responses and errors to HTTP responses with JSON.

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

/// Converts the response of the gRPC method `rpc`.
pub(crate) async fn convert(response: Response<Body>, rpc: &MethodDescriptor) -> Response<Body> {
    let is_stream = rpc.is_server_streaming();
    let fail = |status: &Status| if is_stream { error_response(status, error_line(status)) } else { error(status) };
    if let Some(status) = Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok) {
        return fail(&status);
    }
    let parts = Box::pin(json_parts(response.into_body(), JsonWriter::new(rpc.output(), is_stream)));
    let mut parts = if is_stream { split_into_lines(parts).boxed() } else { parts.boxed() };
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
/// one message.
fn split_into_lines(
    parts: impl Stream<Item = Result<String, Status>> + Send + Unpin,
) -> impl Stream<Item = Result<String, Status>> + Send {
    stream::unfold((parts, String::new()), |(mut parts, mut pending)| async move {
        loop {
            if let Some(end) = pending.find('\n') {
                let rest = pending.split_off(end + 1);
                return Some((Ok(pending), (parts, rest)));
            }
            match parts.next().await? {
                Ok(part) => pending += &part,
                Err(status) => return Some((Err(status), (parts, pending))),
            }
        }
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

    #[tokio::test]
    async fn each_message_of_a_stream_is_sent_as_one_chunk() {
        let parts = ["{1}\n{2}\n{3", "", "3", "}\n"].map(|part| Ok(part.to_owned()));
        let end = Err(Status::aborted("end"));
        let chunks: Vec<_> = split_into_lines(stream::iter(parts.into_iter().chain([end]))).collect().await;
        let chunks: Vec<_> = chunks.into_iter().map(|chunk| chunk.unwrap_or_else(|e| e.message().to_owned())).collect();
        assert_eq!(chunks, ["{1}\n", "{2}\n", "{33}\n", "end"]);
    }
}
