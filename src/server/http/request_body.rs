//! The body of an HTTP request.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::Version;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::{runtime::Handle, time::timeout};

/// Limits for receiving the rest of a body that its handler did not read.
const UNREAD_BYTES_MAX: usize = 16 << 20;
const UNREAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The body of a request that is not a gRPC call.
///
/// If the handler of an HTTP/2 request responds without reading the whole body, the rest is received and discarded.
/// Otherwise the HTTP library would reset the stream after the response, and clients such as curl lose a response that
/// arrives together with a reset while they still send.
pub struct RequestBody {
    body: Option<Incoming>,
    is_http2: bool,
}

impl RequestBody {
    pub fn new(body: Incoming, version: Version) -> Self {
        Self { body: Some(body), is_http2: version == Version::HTTP_2 }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, Body::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let unread = self.body.take().filter(|body| self.is_http2 && !body.is_end_stream());
        if let (Some(mut body), Ok(runtime)) = (unread, Handle::try_current()) {
            runtime.spawn(timeout(UNREAD_TIMEOUT, async move {
                let mut bytes = 0;
                while bytes <= UNREAD_BYTES_MAX
                    && let Some(Ok(frame)) = body.frame().await
                {
                    bytes += frame.data_ref().map_or(0, Bytes::len);
                }
            }));
        }
    }
}
