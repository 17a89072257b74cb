//! Server reflection: describes all services to tools such as `grpcurl`.

use std::{pin::Pin, sync::LazyLock};

use actd_client::pb::DESCRIPTORS;
use http::{Request, Response};
use tonic::{body::Body, codegen::Service};
use tonic_reflection::server::Builder;

type ResponseFuture = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;
type ReflectionHandler = Box<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>;

/// The handlers for both versions of the reflection protocol, which differ only in their names. They are created when a
/// client uses them for the first time.
static V1: LazyLock<ReflectionHandler> =
    LazyLock::new(|| reflection_handler(builder().build_v1().expect("the build has compiled the descriptors")));
static V1_ALPHA: LazyLock<ReflectionHandler> =
    LazyLock::new(|| reflection_handler(builder().build_v1alpha().expect("the build has compiled the descriptors")));

fn builder() -> Builder<'static> {
    Builder::configure().register_encoded_file_descriptor_set(DESCRIPTORS)
}

fn reflection_handler<S>(server: S) -> ReflectionHandler
where
    S: Service<Request<Body>, Response = Response<Body>, Error = std::convert::Infallible>
        + Clone
        + Send
        + Sync
        + 'static,
    S::Future: Send + 'static,
{
    Box::new(move |request| {
        let response = server.clone().call(request);
        Box::pin(async {
            match response.await {
                Ok(response) => response,
                Err(never) => match never {},
            }
        })
    })
}

/// Returns the handler of a reflection service, or `None` if `service` is another service.
pub(crate) fn find(service: &str) -> Option<&'static ReflectionHandler> {
    match service {
        "grpc.reflection.v1.ServerReflection" => Some(&V1),
        "grpc.reflection.v1alpha.ServerReflection" => Some(&V1_ALPHA),
        _ => None,
    }
}
