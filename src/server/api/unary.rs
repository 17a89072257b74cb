//! A fast path for frequent unary calls.
//!
//! tonic prepares every call for streams and compression, which costs several buffers per call. Most unary calls
//! consist of one short message without compression, so this module receives and sends these messages itself. It leaves
//! all other calls, and all invalid messages, to tonic.

use actd_kit::web::clients::Client;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full};
use prost::Message;
use tonic::{Request, Response, Status, body::Body, metadata::MetadataMap};

use super::{
    body::{self, Encoded, FRAME_BYTES_MAX, MESSAGE_HEAD_BYTES},
    headers,
    metered::{BoxError, ReceivedFrame, RequestBody},
};

/// Receives the message of a call. Returns `None` if tonic must handle the call. In this case, tonic can still read the
/// complete request from `body`.
pub(crate) async fn receive<B, M>(body: &mut RequestBody<B>, bytes_max: usize) -> Option<M>
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin,
    M: Message + Default,
{
    match receive_message(body, bytes_max).await {
        Ok(message) => Some(message),
        Err(frames) => {
            body.put_back(frames);
            None
        }
    }
}

/// Like [`receive`], but if tonic must handle the call, fails with the frames that were already read from `body`.
async fn receive_message<B, M>(body: &mut RequestBody<B>, bytes_max: usize) -> Result<M, Vec<ReceivedFrame>>
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin,
    M: Message + Default,
{
    let Some(first) = body.frame().await else { return Err(Vec::new()) };
    let data = match first.map(Frame::into_data) {
        Ok(Ok(data)) if is_one_message(&data, bytes_max) => data,
        Ok(Ok(data)) => return Err(vec![Ok(Frame::data(data))]),
        Ok(Err(trailers)) => return Err(vec![Ok(trailers)]),
        Err(e) => return Err(vec![Err(e)]),
    };
    while !http_body::Body::is_end_stream(body)
        && let Some(next) = body.frame().await
    {
        let is_empty = next.as_ref().is_ok_and(|frame| frame.data_ref().is_some_and(Bytes::is_empty));
        // Only one message and empty frames are expected. tonic handles everything else.
        if !is_empty {
            return Err(vec![Ok(Frame::data(data)), next]);
        }
    }
    // Decode a copy. Otherwise the fields of the message would keep the connection's receive buffer in memory.
    M::decode(Bytes::copy_from_slice(&data[MESSAGE_HEAD_BYTES..])).map_err(|_| vec![Ok(Frame::data(data))])
}

/// Returns whether `data` is one complete message without compression.
pub(super) fn is_one_message(data: &[u8], bytes_max: usize) -> bool {
    matches!(data, [0, a, b, c, d, message @ ..]
        if u32::from_be_bytes([*a, *b, *c, *d]) as usize == message.len() && message.len() <= bytes_max)
}

/// Creates the request for a handler.
pub(crate) fn request<M>(parts: http::request::Parts, message: M) -> Request<M> {
    Request::from_parts(MetadataMap::from_headers(parts.headers), parts.extensions, message)
}

/// Converts the result of a handler to an HTTP response.
pub(crate) fn to_http_response<M: Message>(
    result: Result<Response<M>, Status>,
    client: &Client,
) -> http::Response<Body> {
    let encode = |response: Response<M>| {
        let (metadata, message, mut extensions) = response.into_parts();
        let mut encoded = Encoded::of(&message)?;
        if encoded.len() <= FRAME_BYTES_MAX {
            return Ok((metadata, encoded.next_frame().unwrap_or_default(), extensions));
        }
        let source = tokio_stream::once(Ok(encoded.counted_for(client)));
        let (_, (), with_body) = body::response((), source).into_parts();
        extensions.extend(with_body);
        Ok((metadata, Bytes::new(), extensions))
    };
    let (metadata, message, extensions) = match result.and_then(encode) {
        Ok(parts) => parts,
        Err(status) => return super::status::to_response(status),
    };
    let trailers = HeaderMap::from_iter([(headers::STATUS, HeaderValue::from_static("0"))]);
    let body = Full::new(message).with_trailers(std::future::ready(Some(Ok(trailers))));
    let mut response = http::Response::new(Body::new(body));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    *response.extensions_mut() = extensions;
    response
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use actd_client::pb::etcdserverpb::PutRequest;
    use http_body_util::StreamBody;

    use super::*;
    use crate::api::{RECEIVE_TIMEOUT, metered::RequestProgress};

    /// Returns the message that was received from `frames`, and the frames that are left for tonic.
    async fn receive_put(frames: &[&[u8]]) -> (Option<PutRequest>, Vec<Bytes>) {
        let frames: Vec<Result<_, Status>> =
            frames.iter().map(|data| Ok(Frame::data(Bytes::copy_from_slice(data)))).collect();
        let body = StreamBody::new(tokio_stream::iter(frames));
        let progress = Arc::new(RequestProgress::new(&Client::unlimited()));
        let mut body = RequestBody::new(body, None, progress, RECEIVE_TIMEOUT);
        let message = receive(&mut body, 100).await;
        let mut left = Vec::new();
        while let Some(frame) = body.frame().await {
            left.push(frame.expect("no error").into_data().expect("data"));
        }
        (message, left)
    }

    #[tokio::test]
    async fn unusual_requests_are_left_to_tonic() {
        let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let encoded = [&[0, 0, 0, 0, 6][..], &put.encode_to_vec()].concat();
        let (head, rest) = encoded.split_at(5);
        let compressed = [&[1][..], &encoded[1..]].concat();
        let invalid = [0, 0, 0, 0, 1, 0xff];
        let too_long = [&[0, 0, 0, 0, 101][..], &[0; 101]].concat();

        for frames in [&[&encoded[..]][..], &[&encoded, &[]]] {
            assert_eq!(receive_put(frames).await, (Some(put.clone()), Vec::new()));
        }
        for frames in [
            &[][..],
            &[head],
            &[head, rest],
            &[&encoded, &encoded],
            &[&encoded, &[], head],
            &[&compressed],
            &[&invalid],
            &[&too_long],
        ] {
            let (message, left) = receive_put(frames).await;
            let expected: Vec<&[u8]> = frames.iter().copied().filter(|data| !data.is_empty()).collect();
            assert_eq!((message, left), (None, expected.iter().map(|data| Bytes::copy_from_slice(data)).collect()));
        }
    }
}
