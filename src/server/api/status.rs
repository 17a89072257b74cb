//! Converts the errors of all modules to gRPC statuses with etcd's exact codes and texts.
//!
//! A code says too little: etcd also uses `Unknown` for a lost election, and `ResourceExhausted` for a request that is
//! too large. So a status also carries its [`CallError`]. That is in its metadata, because tonic keeps nothing else of
//! the error of a stream.

use std::sync::LazyLock;

use actd_kit::actor::CallError;
use actd_store::{auth, cluster::Refusal, request};
use http::{HeaderValue, Response, header::CONTENT_TYPE};
use tonic::{Code, Status, body::Body, metadata::MetadataValue};

use super::{
    headers::{self, ERROR_KIND},
    overload,
};
use crate::node::{self, recipes};

/// Creates a status whose text begins with `etcdserver: `, like those of etcd.
fn etcd_status(code: Code, text: &str) -> Status {
    Status::new(code, format!("etcdserver: {text}"))
}

pub(super) fn with_kind(kind: CallError, mut status: Status) -> Status {
    status.metadata_mut().insert(ERROR_KIND, MetadataValue::from_static(kind.id()));
    status
}

pub(super) fn kind_of(status: &Status) -> CallError {
    let known = status.metadata().get(ERROR_KIND).and_then(|id| CallError::ALL.iter().find(|kind| id == kind.id()));
    known.copied().unwrap_or(match status.code() {
        Code::Cancelled | Code::DeadlineExceeded => CallError::Deadline,
        // gRPC uses `Internal` for malformed requests. For faults of the member, see `internal`.
        Code::InvalidArgument | Code::Unimplemented | Code::Internal => CallError::Invalid,
        Code::ResourceExhausted => CallError::TooLarge,
        Code::Unavailable => CallError::Unavailable,
        _ => CallError::Other,
    })
}

/// Returns `None` if the code of the error tells its kind.
fn kind_of_error(error: &node::Error) -> Option<CallError> {
    use auth::Error::{InvalidToken, LoginFailed, PermissionDenied, UserEmpty};
    use node::Error::*;
    use request::Error::*;
    Some(match error {
        Request(TooManyRequests) | TooManyLongResponses { .. } => CallError::Overload,
        Shed => CallError::Shed,
        TooManyPasswords => CallError::AboveShare,
        Request(Timeout) | TimeoutAppliedIndex | TimeoutLeaderFailed | TimeoutConnectionLost => CallError::Timeout,
        Request(LeaderChanged | ProposalDropped) | NoLeader => CallError::NoLeader,
        Request(NoSpace) | NotCaughtUp => CallError::NoSpace,
        Request(Corrupt | Stopped) | Storage(_) => CallError::Internal,
        Request(Auth(InvalidToken | LoginFailed | PermissionDenied | UserEmpty)) => CallError::Denied,
        Request(Compacted) => CallError::Compacted,
        Request(FutureRev) => CallError::FutureRevision,
        Request(LeaseNotFound) => CallError::LeaseNotFound,
        // Clients repeat these until the cluster is ready.
        Request(LearnerNotReady) | NotPrimaryLessor | NotEnoughStarted => CallError::Unavailable,
        RequestTooLarge => CallError::TooLarge,
        PrefixFull { .. } => CallError::PrefixFull,
        RateLimit { .. } => CallError::RateLimit,
        Learner => CallError::Learner,
        _ => return None,
    })
}

/// The error of a call that was shed. Under overload it is the most frequent answer, so it has a fast path.
pub(super) static SHED: LazyLock<Status> = LazyLock::new(|| node::Error::Shed.into());

/// Returns [`SHED`] as its client gets it.
pub(super) fn shed_response() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(headers::STATUS, HeaderValue::from_static("2"));
    headers.insert(headers::MESSAGE, HeaderValue::from_static("etcdserver: too many requests"));
    response
}

/// Like [`Status::into_http`]. For [`SHED`], the result is only good for [`is_shed`].
pub(super) fn to_response(status: Status) -> Response<Body> {
    if kind_of(&status) != CallError::Shed {
        return status.into_http();
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = http::StatusCode::TOO_MANY_REQUESTS;
    response
}

pub(super) fn is_shed(response: &Response<Body>) -> bool {
    let has_kind = || response.headers().get(ERROR_KIND).is_some_and(|kind| kind == CallError::Shed.id());
    response.status() == http::StatusCode::TOO_MANY_REQUESTS
        || response.headers().contains_key(headers::STATUS) && has_kind()
}

/// An error for which the member is to blame.
pub(super) fn internal(reason: impl ToString) -> Status {
    with_kind(CallError::Internal, Status::internal(reason.to_string()))
}

/// Converts an error of the store or of a request.
pub(crate) fn to_status(error: impl Into<node::Error>) -> Status {
    error.into().into()
}

/// Ends a call that was in progress when this member stepped aside.
pub(crate) fn sent_away(reason: &str) -> Status {
    Status::unavailable(format!("{reason}; if this call was a write, it may still take effect"))
}

fn request_status(e: request::Error) -> Status {
    use request::Error::*;
    let code = match e {
        Compacted | FutureRev | LeaseTtlTooLarge => Code::OutOfRange,
        KeyNotFound | UnknownAlarmAction(_) => Code::InvalidArgument,
        LeaseNotFound | Member(Refusal::NotFound | Refusal::Removed) => Code::NotFound,
        // etcd does not assign a code to these errors (G-2).
        TooManyRequests | Member(Refusal::OnlyVoter) => Code::Unknown,
        LeaseExists | Member(_) | LearnerNotReady | NotLeader => Code::FailedPrecondition,
        NoSpace | ResponseTooLong => Code::ResourceExhausted,
        Corrupt => Code::DataLoss,
        Timeout | LeaderChanged | Stopped => Code::Unavailable,
        Auth(e) => return auth_status(e),
        ProposalDropped => return Status::unknown(e.to_string()),
        DeadlineExceeded => return Status::deadline_exceeded(e.to_string()),
        V2(_) => return Status::unknown(e.to_string()),
    };
    etcd_status(code, &e.to_string())
}

impl From<node::Error> for Status {
    fn from(e: node::Error) -> Status {
        match kind_of_error(&e) {
            Some(kind) => with_kind(kind, node_status(e)),
            None => node_status(e),
        }
    }
}

fn node_status(e: node::Error) -> Status {
    use node::Error::*;
    let code = match e {
        Request(e) => return request_status(e),
        Shed | TooManyPasswords => Code::Unknown,
        Invalid(e) => return e.into(),
        Storage(_) => return Status::internal(e.to_string()),
        PrefixFull { prefix } => {
            return overload::explain_full_prefix(&request_status(request::Error::NoSpace), &prefix);
        }
        RateLimit { budget } => {
            return overload::explain_rate_limit(&request_status(request::Error::TooManyRequests), &budget);
        }
        RequestTooLarge => Code::InvalidArgument,
        TooManyLongResponses { .. } => Code::ResourceExhausted,
        TimeoutAppliedIndex | TimeoutLeaderFailed | TimeoutConnectionLost | NoLeader | Unhealthy => Code::Unavailable,
        Learner | BadTransferee | NoClusterVersion | DowngradeInProgress => Code::FailedPrecondition,
        // etcd does not assign a code to this error (G-2).
        NotEnoughStarted => Code::Unknown,
        NotCaughtUp => return Status::unavailable(e.to_string()),
        NotPrimaryLessor => return Status::unknown(e.to_string()),
        TooManyKeys { .. }
        | NoRoomForDeletion { .. }
        | NoMemoryForRead(_)
        | NoMemoryForWrite(_)
        | NoMemoryForLeaseKeys(_) => {
            return Status::resource_exhausted(e.to_string());
        }
    };
    etcd_status(code, &e.to_string())
}

impl From<node::Invalid> for Status {
    fn from(e: node::Invalid) -> Status {
        match e {
            node::Invalid::StreamOrder | node::Invalid::StreamFilter => Status::unimplemented(e.to_string()),
            node::Invalid::DowngradeAction => etcd_status(Code::Unknown, &e.to_string()),
            _ => etcd_status(Code::InvalidArgument, &e.to_string()),
        }
    }
}

/// Errors inside a lock or election call keep their text, but most get the code `Unknown` (LE-5).
impl From<recipes::Error> for Status {
    fn from(e: recipes::Error) -> Status {
        let inner = match e {
            recipes::Error::Node(inner) => inner,
            recipes::Error::KeyDeleted | recipes::Error::Stopping => return Status::unavailable(e.to_string()),
            _ => return Status::unknown(e.to_string()),
        };
        if let node::Error::PrefixFull { prefix } = &inner {
            return overload::explain_full_prefix(&etcd_status(Code::Unknown, &inner.to_string()), prefix);
        }
        let status = Status::from(inner);
        match status.code() {
            Code::DeadlineExceeded | Code::Unknown => status,
            _ => with_kind(kind_of(&status), Status::unknown(status.message())),
        }
    }
}

fn auth_status(e: auth::Error) -> Status {
    use auth::Error::*;
    let code = match e {
        RootUserMissing | RootRoleMissing | UserExists | UserNotFound | RoleExists | RoleNotFound | RoleNotGranted
        | PermissionNotGranted | NotEnabled => Code::FailedPrecondition,
        UserEmpty | RoleEmpty | PermissionNotGiven | InvalidManagement | OldRevision | LoginFailed => {
            Code::InvalidArgument
        }
        InvalidToken => Code::Unauthenticated,
        PermissionDenied => Code::PermissionDenied,
        NameTooLong => return Status::invalid_argument(e.to_string()),
        UnusablePassword | VerifyOnly | PasswordTooLong => return Status::unknown(e.to_string()),
    };
    etcd_status(code, &e.to_string())
}

/// Converts an error that tonic has created for an invalid message to the corresponding error of etcd's gRPC library.
/// Returns `None` for all other errors. If the message cannot be decoded, the new error text begins with
/// `decode_error`. `limit` is the size limit for messages.
pub(crate) fn from_tonic_error(error: &Status, decode_error: &str, limit: usize) -> Option<Status> {
    match (error.code(), error.message()) {
        (Code::OutOfRange, text) if text.starts_with("Error, decoded message length too large") => {
            let size = text.split_whitespace().find_map(|word| word.parse::<usize>().ok()).unwrap_or(0);
            Some(Status::resource_exhausted(format!("grpc: received message larger than max ({size} vs. {limit})")))
        }
        (Code::ResourceExhausted, text) if text.starts_with("Error decompressing: size limit") => Some(
            Status::resource_exhausted(format!("grpc: received message after decompression larger than max {limit}")),
        ),
        (Code::Internal, text) if text.starts_with("Error decompressing: ") => Some(Status::internal(
            text.replace("Error decompressing", "grpc: failed to decompress the received message"),
        )),
        (Code::Internal, text) if text.contains("message with compressed-flag but no grpc-encoding") => {
            Some(Status::internal("grpc: compressed flag set with identity or empty encoding"))
        }
        (Code::Internal, text) if text.contains("failed to decode Protobuf message") => {
            let why = if text.contains("invalid string value") {
                "string field contains invalid UTF-8"
            } else {
                "proto: cannot parse invalid wire-format data"
            };
            Some(Status::internal(format!("{decode_error}: {why}")))
        }
        _ => None,
    }
}

/// Converts the error of a failed request stream to the corresponding error of etcd's gRPC library. Errors that have no
/// such counterpart stay unchanged.
pub(crate) fn from_stream_error(error: Status, max_request_bytes: usize) -> Status {
    // The source is the error of the connection, so the client is gone.
    if std::error::Error::source(&error).is_some() {
        return with_kind(CallError::Deadline, error);
    }
    from_tonic_error(&error, STREAM_DECODE_ERROR, receive_bytes_max(max_request_bytes)).unwrap_or(error)
}

/// Beginning of the error text if a message of a stream cannot be decoded.
pub(crate) const STREAM_DECODE_ERROR: &str = "grpc: failed to unmarshal the received message";

/// The error for a call without a request message.
pub(crate) fn missing_message_error(is_server_stream: bool) -> Status {
    if is_server_stream {
        Status::internal("cardinality violation: received no request message from non-client-streaming RPC")
    } else {
        Status::unknown("EOF")
    }
}

/// The error for several request messages in a call that takes only one.
pub(crate) fn extra_message_error() -> Status {
    Status::internal("cardinality violation: received multiple request messages for non-client-streaming RPC")
}

pub(crate) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Size limit for received messages: the maximum request size plus 512 KiB (G-11).
pub(crate) fn receive_bytes_max(max_request_bytes: usize) -> usize {
    max_request_bytes + (512 << 10)
}

macro_rules! statuses {
    ($($(#[$doc:meta])* $name:ident = $code:ident $text:literal;)*) => {
        $($(#[$doc])* pub(crate) fn $name() -> Status { etcd_status(Code::$code, $text) })*
    };
}

// Errors of the gRPC services themselves. They have no error type in another module.
statuses! {
    bad_api_version = InvalidArgument "invalid client api version";
    watch_canceled = Cancelled "watch canceled";
}

/// Formats a status like etcd's gRPC library. Responses for rejected watches contain this text, and clients parse it.
pub(crate) fn to_text(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_without_a_code_in_etcd_have_the_code_unknown() {
        // Reference: semantics.md G-2, M-40
        let shown = |status: Status| (status.code(), status.message().to_owned());
        assert_eq!(
            shown(to_status(request::Error::ProposalDropped)),
            (Code::Unknown, "raft proposal dropped".to_owned())
        );
        assert_eq!(
            shown(to_status(request::Error::TooManyRequests)),
            (Code::Unknown, "etcdserver: too many requests".to_owned())
        );
        assert_eq!(shown(node::Error::NotPrimaryLessor.into()), (Code::Unknown, "not a primary lessor".to_owned()));
    }
}
