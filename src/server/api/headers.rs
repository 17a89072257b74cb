//! Names of the HTTP headers of gRPC calls. They are constants, so that they are not parsed again for each call.

use http::HeaderName;

pub(crate) const CLIENT_API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
pub(crate) const REQUIRE_LEADER: HeaderName = HeaderName::from_static("hasleader");
pub(crate) const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
pub(crate) const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
pub(crate) const ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
pub(crate) const STATUS: HeaderName = HeaderName::from_static("grpc-status");
pub(crate) const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
/// The address of the client for which a proxy forwards a call.
pub(crate) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const TOKEN: HeaderName = HeaderName::from_static("token");
/// Marks a call that a JSON gateway forwards for its client.
pub(crate) const FROM_GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");
/// Carries the kind of an error through tonic. It is removed before the status is sent.
pub(crate) const ERROR_KIND: &str = "actd-error-kind";
