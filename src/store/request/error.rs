//! Errors of requests that pass through raft and the applier. `api::status` converts them to the gRPC codes of etcd.
//!
//! Storage errors are not among them. A member that cannot read its store while it applies an entry must end, because
//! its state would differ from that of the other members.

use actd_kit::actor::QueueFull;

use crate::{auth, cluster::Refusal, mvcc, storage, v2};

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Error {
    #[error("mvcc: required revision has been compacted")]
    Compacted,
    #[error("mvcc: required revision is a future revision")]
    FutureRev,
    #[error("key not found")]
    KeyNotFound,
    #[error("requested lease not found")]
    LeaseNotFound,
    #[error("lease already exists")]
    LeaseExists,
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    #[error("mvcc: database space exceeded")]
    NoSpace,
    #[error("corrupt cluster")]
    Corrupt,
    #[error("the request was applied, but its response is too long")]
    ResponseTooLong,
    #[error("too many requests")]
    TooManyRequests,
    #[error("request timed out")]
    Timeout,
    #[error("context deadline exceeded")]
    DeadlineExceeded,
    /// A membership change was rejected.
    #[error("{}", refusal_text(*.0))]
    Member(Refusal),
    #[error("can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    #[error("not leader")]
    NotLeader,
    #[error("raft proposal dropped")]
    ProposalDropped,
    #[error("leader changed")]
    LeaderChanged,
    #[error("server stopped")]
    Stopped,
    #[error("unknown alarm action {0}; allowed are GET, ACTIVATE and DEACTIVATE")]
    UnknownAlarmAction(i32),
    #[error("{0}")]
    Auth(#[from] auth::Error),
    #[error("{0}")]
    V2(#[from] v2::Error),
}

/// Returns the text that clients receive when a membership change is rejected.
fn refusal_text(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::Removed | Refusal::NotFound => "member not found",
        Refusal::Exists => "member ID already exist",
        Refusal::PeerUrlExists => "Peer URLs already exists",
        Refusal::NotLearner => "can only promote a learner member",
        Refusal::TooManyLearners => "too many learner members in cluster",
        Refusal::OnlyVoter => "re-configuration failed due to not enough started members",
    }
}

impl From<QueueFull> for Error {
    fn from(_: QueueFull) -> Self {
        Error::TooManyRequests
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Error::Member(refusal)
    }
}

/// Converts the reason why a request was refused. Fails if the request was not refused, but the store could not be
/// read.
impl TryFrom<mvcc::Error> for Error {
    type Error = storage::Error;

    fn try_from(e: mvcc::Error) -> Result<Self, storage::Error> {
        match e {
            mvcc::Error::Compacted => Ok(Error::Compacted),
            mvcc::Error::FutureRev => Ok(Error::FutureRev),
            mvcc::Error::LeaseNotFound => Ok(Error::LeaseNotFound),
            mvcc::Error::KeyNotFound => Ok(Error::KeyNotFound),
            mvcc::Error::TooLong => Ok(Error::ResponseTooLong),
            mvcc::Error::ViewOutdated | mvcc::Error::NotInMemory => Err(storage::Error::Fatal(e.to_string())),
            mvcc::Error::Storage(e) => Err(e),
        }
    }
}
