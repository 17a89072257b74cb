//! Runs the handler of a gRPC method, for the server and for the proxy.
//!
//! tonic's code for receiving and sending is compiled once for each type of message. To keep the program small, all
//! methods with one request pass bytes to tonic, and only the conversion is compiled for each of them. The frequent
//! calls have a faster way in [`super::unary`].

use actd_client::pb::codec::{BytesCodec, Codec, decode};
use bytes::Bytes;
use futures_util::{
    Stream, StreamExt,
    future::{BoxFuture, ready},
    stream::BoxStream,
};
use prost::Message;
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    codec::{self, CompressionEncoding},
    server::Grpc,
};
use tower::service_fn;

pub(crate) type ResponseFuture<'a> = BoxFuture<'a, http::Response<Body>>;
pub(crate) type ResponseStream<M> = BoxStream<'static, Result<M, Status>>;

/// A handler whose request and responses are encoded.
type BytesHandler<'a> =
    Box<dyn Fn(Request<Bytes>) -> BoxFuture<'a, Result<Response<ResponseStream<Bytes>>, Status>> + Send + Sync + 'a>;

/// A call whose messages have not been read yet.
pub(crate) struct IncomingCall {
    pub request: http::Request<Body>,
    /// Size limit for received messages.
    pub receive_bytes_max: usize,
    pub allows_gzip: bool,
}

impl IncomingCall {
    /// Runs a method with one request and one response.
    pub(crate) fn unary<'a, Q, R, F>(
        self,
        handle: impl Fn(Request<Q>) -> F + Copy + Send + Sync + 'a,
    ) -> ResponseFuture<'a>
    where
        Q: Message + Default,
        R: Message,
        F: Future<Output = Result<Response<R>, Status>> + Send,
    {
        self.with_bytes(Box::new(move |request| {
            Box::pin(async move {
                let response = handle(decode_request(request)?).await?;
                Ok(response.map(|message| only_message(message.encode_to_vec())))
            })
        }))
    }

    /// Runs a method with one request and a stream of responses.
    pub(crate) fn server_stream<'a, Q, R, S, F>(
        self,
        handle: impl Fn(Request<Q>) -> F + Copy + Send + Sync + 'a,
    ) -> ResponseFuture<'a>
    where
        Q: Message + Default,
        R: Message,
        S: Stream<Item = Result<R, Status>> + Send + 'static,
        F: Future<Output = Result<Response<S>, Status>> + Send,
    {
        self.with_bytes(Box::new(move |request| {
            Box::pin(async move {
                let response = handle(decode_request(request)?).await?;
                Ok(response.map(|messages| messages.map(|message| Ok(message?.encode_to_vec().into())).boxed()))
            })
        }))
    }

    /// Runs a method with streams in both directions. Such methods have many messages, so tonic converts them without a copy.
    pub(crate) fn stream<'a, Q, R, F>(
        self,
        handle: impl Fn(Request<Streaming<Q>>) -> F + Send + 'a,
    ) -> ResponseFuture<'a>
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<Response<ResponseStream<R>>, Status>> + Send,
    {
        Box::pin(async move { self.grpc(Codec::default()).streaming(service_fn(handle), self.request).await })
    }

    /// Answers a call of a method that the service does not have. The status has no text, as in tonic's own servers.
    pub(crate) fn unknown_method(self) -> ResponseFuture<'static> {
        Box::pin(ready(Status::unimplemented("").into_http()))
    }

    fn with_bytes(self, handle: BytesHandler<'_>) -> ResponseFuture<'_> {
        Box::pin(async move { self.grpc(BytesCodec).server_streaming(service_fn(handle), self.request).await })
    }

    fn grpc<C: codec::Codec>(&self, codec: C) -> Grpc<C> {
        let grpc =
            Grpc::new(codec).max_decoding_message_size(self.receive_bytes_max).max_encoding_message_size(usize::MAX);
        match self.allows_gzip {
            true => grpc.accept_compressed(CompressionEncoding::Gzip).send_compressed(CompressionEncoding::Gzip),
            false => grpc,
        }
    }
}

fn decode_request<Q: Message + Default>(request: Request<Bytes>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(message)?))
}

fn only_message(message: Vec<u8>) -> ResponseStream<Bytes> {
    tokio_stream::once(Ok(message.into())).boxed()
}
