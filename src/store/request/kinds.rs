//! The kinds of requests that the log can contain, each with the type of its response.
//!
//! To add a kind, add it to the list in this file. The compiler then reports every place that must handle it: the log
//! format ([`super::log_format`]), the metrics, the tracing spans (`node::span_attributes`), the audit log
//! (`node::audit`), the permission, the needed space and the alarms (`apply::rules`), and its execution
//! (`apply::core`).

use std::sync::Arc;

use actd_client::pb::{etcdserverpb as pb, membershippb as members};

use super::{Error, Outcome};
use crate::{
    cluster::{self, Members},
    request::durations::RequestKind,
    stored_limits, v2,
};

/// A request or membership change that every member applies.
pub trait Replicated {
    type Response;

    /// Converts the result of this request to the type [`Outcome`], which all kinds of requests have in common.
    fn outcome(&self, result: Result<Self::Response, impl Into<Error>>) -> Outcome;

    /// Converts the common type [`Response`] back to the response of this kind of request.
    fn response(response: Response) -> Self::Response;
}

macro_rules! requests {
    ($($kind:ident: $request:ty => $response:ty,)*) => {
        /// A request in the log.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Request {
            $($kind($request),)*
        }

        /// The response to a request or a membership change. In the headers of the gRPC responses, the applier sets
        /// only the revision. `node` adds the other fields before the client gets the response.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Response {
            $($kind($response),)*
            /// The member list after a membership change.
            Members(Members),
        }

        impl Request {
            /// Returns the type of the request for metrics.
            pub fn kind(&self) -> RequestKind {
                match self {
                    $(Request::$kind(_) => RequestKind::$kind,)*
                }
            }

            /// Whether the result depends on the settings of the applier, unless the entry has a mark.
            pub fn depends_on_settings(&self) -> bool {
                matches!(self, Request::LeaseGrant(_) | Request::LeaseCheckpoint(_))
            }
        }

        impl Response {
            /// Returns the header if this response is sent to a client.
            pub fn header_mut(&mut self) -> Option<&mut Option<pb::ResponseHeader>> {
                match self {
                    $(Response::$kind(response) => response.header_mut(),)*
                    Response::Members(_) => None,
                }
            }
        }

        $(
            impl From<$request> for Request {
                fn from(request: $request) -> Self {
                    Request::$kind(request)
                }
            }

            replicated!($kind: $request => $response);
        )*
        replicated!(Members: cluster::Change => Members);
    };
}

macro_rules! replicated {
    ($kind:ident: $request:ty => $response:ty) => {
        impl Replicated for $request {
            type Response = $response;

            fn outcome(&self, result: Result<$response, impl Into<Error>>) -> Outcome {
                result.map(Response::$kind).map_err(Into::into)
            }

            fn response(response: Response) -> $response {
                match response {
                    Response::$kind(response) => response,
                    other => panic!("the response to {} is {other:?}", stringify!($kind)),
                }
            }
        }
    };
}

requests! {
    Put: pb::PutRequest => pb::PutResponse,
    Txn: pb::TxnRequest => pb::TxnResponse,
    DeleteRange: pb::DeleteRangeRequest => pb::DeleteRangeResponse,
    Compaction: pb::CompactionRequest => pb::CompactionResponse,
    LeaseGrant: pb::LeaseGrantRequest => pb::LeaseGrantResponse,
    LeaseRevoke: pb::LeaseRevokeRequest => pb::LeaseRevokeResponse,
    LeaseCheckpoint: pb::LeaseCheckpointRequest => (),
    Alarm: pb::AlarmRequest => pb::AlarmResponse,
    ClusterVersionSet: members::ClusterVersionSetRequest => (),
    ClusterMemberAttrSet: members::ClusterMemberAttrSetRequest => (),
    DowngradeInfoSet: members::DowngradeInfoSetRequest => (),
    Authenticate: pb::InternalAuthenticateRequest => NewToken,
    AuthEnable: pb::AuthEnableRequest => (),
    AuthDisable: pb::AuthDisableRequest => (),
    AuthUserAdd: pb::AuthUserAddRequest => (),
    AuthUserDelete: pb::AuthUserDeleteRequest => (),
    AuthUserChangePassword: pb::AuthUserChangePasswordRequest => (),
    AuthUserGrantRole: pb::AuthUserGrantRoleRequest => (),
    AuthUserRevokeRole: pb::AuthUserRevokeRoleRequest => (),
    AuthRoleAdd: pb::AuthRoleAddRequest => (),
    AuthRoleDelete: pb::AuthRoleDeleteRequest => (),
    AuthRoleGrantPermission: pb::AuthRoleGrantPermissionRequest => (),
    AuthRoleRevokePermission: pb::AuthRoleRevokePermissionRequest => (),
    // A change of v2 keys. The response has no event if the request deletes all expired keys, because these are several
    // changes.
    V2: Box<v2::Request> => Option<Arc<v2::Event>>,
    LimitChange: stored_limits::Change => (),
    // Requests that only read and have no effect. Older releases of etcd write them into the log, too.
    Range: Box<pb::RangeRequest> => (),
    AuthStatus: pb::AuthStatusRequest => (),
    AuthUserGet: pb::AuthUserGetRequest => (),
    AuthUserList: pb::AuthUserListRequest => (),
    AuthRoleGet: pb::AuthRoleGetRequest => (),
    AuthRoleList: pb::AuthRoleListRequest => (),
    DowngradeVersionTest: pb::DowngradeVersionTestRequest => (),
}

/// The result of a login: a simple token, and the revision of users and roles at that time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewToken {
    pub token: String,
    pub auth_revision: u64,
}

/// A response that may have a header.
trait MaybeHeader {
    fn header_mut(&mut self) -> Option<&mut Option<pb::ResponseHeader>> {
        None
    }
}

impl MaybeHeader for () {}
impl MaybeHeader for NewToken {}
impl MaybeHeader for Option<Arc<v2::Event>> {}

macro_rules! have_header {
    ($($response:ident)*) => {
        $(impl MaybeHeader for pb::$response {
            fn header_mut(&mut self) -> Option<&mut Option<pb::ResponseHeader>> {
                Some(&mut self.header)
            }
        })*
    };
}

have_header! {
    PutResponse TxnResponse DeleteRangeResponse CompactionResponse LeaseGrantResponse LeaseRevokeResponse AlarmResponse
}
