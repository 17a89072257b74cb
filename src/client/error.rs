//! The errors of the client.

use std::{error, fmt, str::Utf8Error};

use tonic::{Code, Status};

use super::describe;

/// Why a call has failed. [`Self::message`] and [`Self::code`] return the text and the gRPC code of the server.
///
/// After [`Self::NoLeader`], [`Self::Timeout`] and [`Self::Unavailable`] it is unknown whether a write was executed.
///
/// ```no_run
/// # async fn example(client: actd_client::Client) -> Result<(), actd_client::Error> {
/// use actd_client::{Error, RangeRequest};
///
/// match client.get(RangeRequest::from("greeting").at_revision(5)).await {
///     Err(Error::Compacted(_)) => println!("the value at revision 5 no longer exists"),
///     result => println!("{:?}", result?),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Error {
    /// The barrier, user, role or lease exists already.
    AlreadyExists(Status),
    /// The revision was compacted, so its values and events no longer exist.
    Compacted(Status),
    /// The key does not exist. [`Client::get`](super::Client::get) returns `None` instead.
    KeyNotFound(Status),
    /// The lease has expired or was revoked, or never existed.
    LeaseNotFound(Status),
    /// The name, password or token is wrong or missing.
    LoginFailed(Status),
    /// The cluster has no leader at the moment.
    NoLeader(Status),
    /// The store has reached its size limit, or the disk is full.
    NoSpace(Status),
    /// The candidate does not lead its election.
    NotElected(Status),
    /// The user has no permission for this call or its keys.
    PermissionDenied(Status),
    /// The session has expired, so its locks and candidacies have ended.
    SessionExpired(Status),
    /// The cluster has not answered in time.
    Timeout(Status),
    /// The server is overloaded or a rate limit is reached, and it has not executed the call. After an overload, the
    /// client has already repeated the call with backoff.
    TooManyRequests(Status),
    /// No member can be reached, or the connection was closed.
    Unavailable(Status),
    /// Any other error, such as an invalid argument.
    Other(Status),
}

type Variant = fn(Status) -> Error;

/// The variant for each of these error texts. The gRPC code is not enough, because several errors share one. When a
/// server cancels a watch, its reason contains the same texts.
const TEXTS: [(&str, Variant); 14] = [
    ("etcdserver: mvcc: required revision has been compacted", Error::Compacted),
    ("etcdserver: key not found", Error::KeyNotFound),
    ("etcdserver: requested lease not found", Error::LeaseNotFound),
    ("etcdserver: lease already exists", Error::AlreadyExists),
    ("etcdserver: authentication failed", Error::LoginFailed),
    ("etcdserver: invalid auth token", Error::LoginFailed),
    ("etcdserver: user name is empty", Error::LoginFailed),
    ("etcdserver: permission denied", Error::PermissionDenied),
    ("etcdserver: no leader", Error::NoLeader),
    ("etcdserver: mvcc: database space exceeded", Error::NoSpace),
    ("etcdserver: request timed out", Error::Timeout),
    ("etcdserver: too many requests", Error::TooManyRequests),
    ("election: not leader", Error::NotElected),
    ("session expired", Error::SessionExpired),
];

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        if let Some((_, variant)) = TEXTS.iter().find(|(text, _)| status.message().contains(text)) {
            return variant(status);
        }
        match status.code() {
            Code::AlreadyExists => Self::AlreadyExists(status),
            Code::DeadlineExceeded => Self::Timeout(status),
            Code::PermissionDenied => Self::PermissionDenied(status),
            Code::Unauthenticated => Self::LoginFailed(status),
            Code::Unavailable => Self::Unavailable(status),
            _ => Self::Other(status),
        }
    }
}

/// For gRPC services that call this client.
impl From<Error> for Status {
    fn from(error: Error) -> Self {
        error.status().clone()
    }
}

/// For [`KeyValue::as_str`](super::KeyValue::as_str).
impl From<Utf8Error> for Error {
    fn from(error: Utf8Error) -> Self {
        Self::Other(Status::data_loss(format!("the value is not valid text: {error}")))
    }
}

impl Error {
    /// Returns the gRPC status. Its source is the reason of a connection error.
    pub fn status(&self) -> &Status {
        match self {
            Self::AlreadyExists(status)
            | Self::Compacted(status)
            | Self::KeyNotFound(status)
            | Self::LeaseNotFound(status)
            | Self::LoginFailed(status)
            | Self::NoLeader(status)
            | Self::NoSpace(status)
            | Self::NotElected(status)
            | Self::PermissionDenied(status)
            | Self::SessionExpired(status)
            | Self::Timeout(status)
            | Self::TooManyRequests(status)
            | Self::Unavailable(status)
            | Self::Other(status) => status,
        }
    }

    pub fn message(&self) -> &str {
        self.status().message()
    }

    pub fn code(&self) -> Code {
        self.status().code()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe(self.status()))
    }
}

impl error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_and_code_of_the_server_select_the_variant() {
        let watch_reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert!(matches!(Status::unknown(watch_reason).into(), Error::PermissionDenied(_)));
        let waited = "etcdserver: request timed out, possibly due to previous leader failure";
        assert!(matches!(Status::unavailable(waited).into(), Error::Timeout(_)));
        assert!(matches!(Status::unavailable("connection refused").into(), Error::Unavailable(_)));
        assert!(matches!(Status::unknown("elect: session expired").into(), Error::SessionExpired(_)));
        let error = Error::from(Status::invalid_argument("etcdserver: key is not provided"));
        assert!(matches!(error, Error::Other(_)));
        assert_eq!((error.code(), error.message()), (Code::InvalidArgument, "etcdserver: key is not provided"));
        assert_eq!(error.to_string(), error.message());
    }
}
