//! The client port: listeners, connections and the RPC runtimes. Passes each request to the module that serves it.
//!
//! The memory of all routes is counted here, in [`runtime::serve_with_handler`], so a handler cannot forget it:
//!
//! | memory | counted by |
//! |---|---|
//! | calls in progress, and requests that wait in the HTTP library | [`http_socket`] |
//! | the head of a request, and what its handler has read | [`crate::connection::request_body`] |
//! | a response that its client has not read | [`crate::connection::hold_response`] |
//!
//! gRPC and the gateway have streams without an end, so they take over, and count each message (`api::metered`).

mod allow_lists;
mod authority;
mod data_frames;
mod frame_inspector;
mod frames;
mod http_socket;
pub(crate) mod listener;
pub(crate) mod runtime;
mod settings_frames;
mod step_aside;
mod write_buffer;

use std::sync::Arc;

use actd_config::Config;
use actd_kit::web;
use allow_lists::AllowLists;
use http::{Method, Request, StatusCode};
use tonic::body::Body;
pub use write_buffer::BufferedSocket;

use crate::{
    admin::{self, actors, leave},
    api::{Routes, Sent, headers},
    connection::{ServedEndpoints, request_body::RequestBody},
    gateway, v2_api,
};

/// etcd's error text for a gateway request whose client has a certificate.
const CERTIFICATE_NAME_IGNORED: &str =
    "CommonName of client sending a request against gateway will be ignored and not used as expected";

/// What HTTP requests need besides their routes. All ports share it.
pub(crate) struct HttpState {
    allow_lists: AllowLists,
    admin: Arc<admin::State>,
}

impl HttpState {
    pub(crate) fn new(config: &Config) -> Self {
        Self { allow_lists: AllowLists::new(config), admin: Arc::default() }
    }

    /// Returns a copy that allows any host.
    fn with_any_host(&self) -> Self {
        Self { allow_lists: self.allow_lists.with_any_host(), admin: self.admin.clone() }
    }
}

/// Handles an HTTP request that is not a gRPC call.
pub(crate) async fn respond(
    routes: &Routes,
    HttpState { allow_lists, admin }: &HttpState,
    endpoints: ServedEndpoints,
    request: Request<RequestBody>,
    sent: Sent,
) -> http::Response<Body> {
    let (head, mut body) = request.into_parts();
    if head.version == http::Version::HTTP_2 {
        body.discard_rest_when_dropped();
    }
    let mut request = Request::from_parts(head, ());
    let handler = routes.handler();
    let is_about_actors = actors::handles_path(request.uri().path(), endpoints);
    if endpoints == ServedEndpoints::Metrics {
        // This port often needs no certificate, so it must not tell whether a password or a token is right.
        request.headers_mut().remove(http::header::AUTHORIZATION);
        request.headers_mut().remove(headers::TOKEN);
        return if is_about_actors {
            actors::respond(handler, endpoints, &request, body).await.map(Body::new)
        } else {
            admin::respond(handler, admin, endpoints, &request, body).await.map(Body::new)
        };
    }
    if let Some(rejection) = allow_lists.reject_host(&request) {
        return rejection.map(Body::new);
    }
    let gateway_path = gateway::v3_path(request.uri().path()).filter(|_| handler.node.local.settings().gateway);
    let is_user_of_certificate =
        || handler.caller.certificate_name.is_some() && handler.node.local.view().load().auth.is_enabled();
    let mut response = match gateway_path {
        _ if request.method() == Method::OPTIONS => http::Response::default(),
        // The gateway ignores the user name in a client certificate. Reject the request, because the client may expect
        // to be authenticated by its certificate.
        Some(_) if is_user_of_certificate() => {
            web::text_error(StatusCode::BAD_REQUEST, CERTIFICATE_NAME_IGNORED).map(Body::new)
        }
        Some(path) => gateway::respond(routes, &path, &mut request, body, sent).await,
        None if handler.node.local.settings().v2_api && v2_api::handles_path(request.uri().path()) => {
            v2_api::respond(handler, &request, body).await
        }
        None if request.uri().path() == leave::PATH => leave::respond(handler, &request).await.map(Body::new),
        None if is_about_actors => actors::respond(handler, endpoints, &request, body).await.map(Body::new),
        None => admin::respond(handler, admin, endpoints, &request, body).await.map(Body::new),
    };
    allow_lists.add_cors_headers(request.headers(), response.headers_mut());
    response
}
