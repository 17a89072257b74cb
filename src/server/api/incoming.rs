//! Runs the handler of a gRPC method, for the server and for the proxy.
//!
//! tonic's code for receiving and sending is compiled once for each type of message. To keep the program small, all
//! methods with one request share an untyped path, and only the conversion is compiled for each of them. The frequent
//! calls have a faster way in [`super::unary`].

use actd_client::pb::codec::{Codec, Outgoing, UntypedCodec, decode, outgoing};
use actd_kit::web::clients::{Client, HeldMemory};
use bytes::{Buf, Bytes};
use futures_util::{
    FutureExt, Stream, StreamExt,
    future::{BoxFuture, ready},
    stream::BoxStream,
};
use prost::Message;
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    codec::{self, BufferSettings, CompressionEncoding, DecodeBuf, Decoder},
    server::Grpc,
};
use tower::service_fn;

use super::body;

pub(crate) type ResponseFuture<'a> = BoxFuture<'a, http::Response<Body>>;
pub(crate) type ResponseStream<M> = BoxStream<'static, Result<M, Status>>;

type HandlerFuture<'a> = BoxFuture<'a, Result<Response<ResponseStream<Outgoing>>, Status>>;
/// Decodes a request, and returns the future that handles it.
type UntypedHandler<'a> = Box<dyn Fn(Request<Bytes>) -> Result<HandlerFuture<'a>, Status> + Send + Sync + 'a>;

/// The text of the error for a call without a request.
pub(super) const MISSING_MESSAGE: &str = "Missing request message.";

/// A call whose messages have not been read yet.
pub(crate) struct IncomingCall {
    pub request: http::Request<Body>,
    pub client: Client,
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
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<Response<R>, Status>> + Send,
    {
        self.run_untyped(Box::new(move |request| {
            let request = decode_request(request)?;
            Ok(Box::pin(async move {
                let response = handle(request).await?;
                Ok(response.map(|message| only_message(outgoing(message))))
            }))
        }))
    }

    /// Runs a method with one request and a stream of responses.
    pub(crate) fn server_stream<'a, Q, R, S, F>(
        self,
        handle: impl Fn(Request<Q>) -> F + Copy + Send + Sync + 'a,
    ) -> ResponseFuture<'a>
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        S: Stream<Item = Result<R, Status>> + Send + 'static,
        F: Future<Output = Result<Response<S>, Status>> + Send,
    {
        self.run_untyped(Box::new(move |request| {
            let request = decode_request(request)?;
            Ok(Box::pin(async move {
                let response = handle(request).await?;
                Ok(response.map(|messages| messages.map(|message| message.map(outgoing)).boxed()))
            }))
        }))
    }

    /// Runs a method with streams in both directions. Such methods have many messages, so they get their own copy of
    /// tonic's code.
    pub(crate) fn stream<'a, Q, R, F>(
        self,
        handle: impl Fn(Request<Streaming<Q>>) -> F + Send + 'a,
    ) -> ResponseFuture<'a>
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        F: Future<Output = Result<Response<ResponseStream<R>>, Status>> + Send,
    {
        let codec = CountingCodec { codec: Codec::default(), client: self.client.clone() };
        Box::pin(async move { self.grpc(codec).streaming(service_fn(handle), self.request).await })
    }

    /// Answers a call of a method that the service does not have. The status has no text, as in tonic's own servers.
    pub(crate) fn unknown_method(self) -> ResponseFuture<'static> {
        Box::pin(ready(Status::unimplemented("").into_http()))
    }

    fn run_untyped(self, decode_and_handle: UntypedHandler<'_>) -> ResponseFuture<'_> {
        Box::pin(async move {
            let decode_and_handle = &decode_and_handle;
            let client = &self.client;
            let run = move |request: Request<Streaming<Bytes>>| async move {
                let is_compressed = body::is_compressed(&request);
                let (metadata, extensions, mut messages) = request.into_parts();
                let message = messages.message().await?.ok_or_else(|| Status::internal(MISSING_MESSAGE))?;
                // The body has counted only the compressed bytes.
                let _memory = is_compressed.then(|| client.hold(message.len()));
                let mut end = messages.trailers().now_or_never();
                if end.is_none() {
                    // Like etcd, reject an invalid request at once. A valid one waits for the end of the client's
                    // stream. It waits encoded, because a decoded message can need a hundred times the memory.
                    drop(decode_and_handle(Request::new(message.clone()))?);
                    end = Some(messages.trailers().await);
                }
                let response = decode_and_handle(Request::from_parts(metadata, extensions, message))?;
                end.transpose()?;
                drop(messages);
                response.await
            };
            self.grpc(UntypedCodec).streaming(service_fn(run), self.request).await
        })
    }

    fn grpc<C: codec::Codec>(&self, codec: C) -> Grpc<C> {
        let grpc =
            Grpc::new(codec).max_decoding_message_size(self.receive_bytes_max).max_encoding_message_size(usize::MAX);
        if self.allows_gzip {
            grpc.accept_compressed(CompressionEncoding::Gzip).send_compressed(CompressionEncoding::Gzip)
        } else {
            grpc
        }
    }
}

/// Counts the longest message of a stream of requests, because tonic keeps a buffer of that size until the stream ends.
struct CountingCodec<C> {
    codec: C,
    client: Client,
}

struct CountingDecoder<D> {
    decoder: D,
    memory: HeldMemory,
}

impl<C: codec::Codec> codec::Codec for CountingCodec<C> {
    type Encode = C::Encode;
    type Decode = C::Decode;
    type Encoder = C::Encoder;
    type Decoder = CountingDecoder<C::Decoder>;

    fn encoder(&mut self) -> Self::Encoder {
        self.codec.encoder()
    }

    fn decoder(&mut self) -> Self::Decoder {
        CountingDecoder { decoder: self.codec.decoder(), memory: self.client.hold(0) }
    }
}

impl<D: Decoder> Decoder for CountingDecoder<D> {
    type Item = D::Item;
    type Error = D::Error;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<D::Item>, D::Error> {
        self.memory.resize(self.memory.bytes().max(message.remaining()));
        self.decoder.decode(message)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.decoder.buffer_settings()
    }
}

fn decode_request<Q: Message + Default>(request: Request<Bytes>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(message)?))
}

fn only_message(message: Outgoing) -> ResponseStream<Outgoing> {
    tokio_stream::once(Ok(message)).boxed()
}
