//! Server reflection: describes all services to tools such as `grpcurl`.
//!
//! The library's service answers ahead of its client, and queues the answers where nobody counts them. So it gets one
//! request at a time, when the connection asks for the next answer.

use std::sync::LazyLock;

use actd_client::pb::DESCRIPTORS;
use actd_kit::web::clients::Client;
use futures_util::{TryStreamExt, future::BoxFuture};
use prost::Message;
use tonic::{Request, Response, Status, Streaming};
use tonic_reflection::{
    pb::{
        v1::{
            self, ServerReflectionRequest, ServerReflectionResponse, server_reflection_client::ServerReflectionClient,
        },
        v1alpha,
    },
    server::Builder,
};

use super::{body, incoming::ResponseStream};

type AnswerFuture = BoxFuture<'static, Result<ServerReflectionResponse, Status>>;

/// Answers the requests of one version of the protocol. The versions differ only in their names, so both use the
/// messages of v1.
pub(super) struct Reflection(Box<dyn Fn(ServerReflectionRequest) -> AnswerFuture + Send + Sync>);

static V1: LazyLock<Reflection> = LazyLock::new(|| Reflection::new(v1::FILE_DESCRIPTOR_SET));
static V1_ALPHA: LazyLock<Reflection> = LazyLock::new(|| Reflection::new(v1alpha::FILE_DESCRIPTOR_SET));

/// Returns `None` if `path` is another method.
pub(super) fn find(path: &str) -> Option<&'static Reflection> {
    match path {
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo" => Some(&V1),
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" => Some(&V1_ALPHA),
        _ => None,
    }
}

impl Reflection {
    /// `own_descriptors` describes the reflection service itself.
    fn new(own_descriptors: &'static [u8]) -> Self {
        let service = Builder::configure()
            .include_reflection_service(false)
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(own_descriptors)
            .build_v1()
            .expect("the build has compiled the descriptors");
        Self(Box::new(move |request| {
            let mut library = ServerReflectionClient::new(service.clone());
            Box::pin(async move {
                let mut answers = library.server_reflection_info(tokio_stream::once(request)).await?.into_inner();
                answers.message().await?.ok_or_else(|| Status::internal("the reflection service returned no response"))
            })
        }))
    }

    pub(super) fn respond(
        &'static self,
        request: Request<Streaming<ServerReflectionRequest>>,
        client: &Client,
    ) -> Response<ResponseStream<ServerReflectionResponse>> {
        let waiting_client = client.clone();
        let answers = request.into_inner().and_then(move |request| {
            let client = waiting_client.clone();
            Box::pin(async move {
                client.wait_for_memory().await;
                // The library answers in another task. Until then, all streams would find free memory.
                let _memory = client.hold_unread(DESCRIPTORS.len() + request.encoded_len());
                self.0(request).await
            })
        });
        body::stream_response(answers, client.clone(), |answer, out| out.push_message(&answer, false))
    }
}
