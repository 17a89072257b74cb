//! Names of the HTTP headers of gRPC calls. They are constants, so that they are not parsed again for each call.

use http::HeaderName;

pub const CLIENT_API_VERSION: HeaderName = HeaderName::from_static("client-api-version");
pub const REQUIRE_LEADER: HeaderName = HeaderName::from_static("hasleader");
pub const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
pub const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
pub const ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
pub const STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// The address of the client for which a proxy forwards a call.
pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub const TOKEN: HeaderName = HeaderName::from_static("token");
/// Marks a call that a JSON gateway forwards for its client.
pub const FROM_GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");
