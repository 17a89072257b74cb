//! The errors of calls. `api::status` maps them to the same gRPC codes as etcd.

use std::{io, time::Duration};

use actd_kit::{actor::QueueFull, memory::OutOfMemory};
use actd_store::{auth, cluster::Refusal, mvcc, request, storage};

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// An error that can also come from raft or the applier, for example a timeout or a missing permission.
    #[error("{0}")]
    Request(request::Error),
    #[error("{0}")]
    Invalid(#[from] Invalid),
    /// The store of this member cannot be read, or the thread that did the work has failed.
    #[error("{0}")]
    Storage(String),
    #[error("request is too large")]
    RequestTooLarge,
    #[error(
        "the comparisons and operations of the transaction visit more than {limit} keys; use smaller ranges, or raise --max-txn-keys"
    )]
    TooManyKeys { limit: u64 },
    #[error(
        "cannot delete {keys} keys: a deletion needs disk space until the next compaction, and there is room for about \
         {keys_max} keys; delete a smaller range, run `actdctl compaction now`, and repeat"
    )]
    NoRoomForDeletion { keys: u64, keys_max: u64 },
    #[error(
        "cannot serve the read: {0}; use a limit or a smaller range, or read in ascending key order, without filters \
         and outside a transaction"
    )]
    NoMemoryForRead(OutOfMemory),
    #[error(
        "cannot accept the write: {0}; nothing was changed; use smaller ranges, leave out prev_kv, and run \
         `actdctl compaction now` between large deletions"
    )]
    NoMemoryForWrite(OutOfMemory),
    #[error("cannot list the lease's keys: {0}; ask for its time to live without the keys")]
    NoMemoryForLeaseKeys(OutOfMemory),
    #[error("too many large responses at once; their memory limit was exhausted for {timeout:?}")]
    TooManyLongResponses { timeout: Duration },
    /// This prefix has reached its budget. Clients get etcd's error for a full store.
    #[error("{}", request::Error::NoSpace)]
    PrefixFull { prefix: String },
    /// The rate limit of an owner or a prefix is reached. `budget` describes it. Clients get etcd's error for overload.
    #[error("{}", request::Error::TooManyRequests)]
    RateLimit { budget: String },
    /// The owner of the call has too many passwords that wait for their check.
    #[error("{}", request::Error::TooManyRequests)]
    TooManyPasswords,
    /// Load shedding has rejected the call, which has had no effect.
    #[error("{}", request::Error::TooManyRequests)]
    Shed,
    #[error("request timed out, waiting for the applied index took too long")]
    TimeoutAppliedIndex,
    #[error("request timed out, possibly due to previous leader failure")]
    TimeoutLeaderFailed,
    #[error("request timed out, possibly due to connection lost")]
    TimeoutConnectionLost,
    #[error("no leader")]
    NoLeader,
    #[error(
        "cannot serve a serializable read: this member has not caught up since it started, and its disk is almost \
         full; use another member, or free space on the disk"
    )]
    NotCaughtUp,
    /// This member does not lead or cannot confirm that it leads. Only the leader has the deadlines of leases.
    #[error("not a primary lessor")]
    NotPrimaryLessor,
    #[error("rpc not supported for learner")]
    Learner,
    #[error("re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    #[error("unhealthy cluster")]
    Unhealthy,
    #[error("bad leader transferee")]
    BadTransferee,
    #[error("cluster version not found during downgrade")]
    NoClusterVersion,
    #[error("cluster has a downgrade job in progress")]
    DowngradeInProgress,
}

/// Errors in a request itself, which do not depend on the stored data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    #[error("key is not provided")]
    EmptyKey,
    /// An operation of a transaction contains no request. The text is the same as in etcd, although it describes
    /// another error.
    #[error("key not found")]
    EmptyOperation,
    #[error("value is provided")]
    ValueProvided,
    #[error("lease is provided")]
    LeaseProvided,
    #[error("too many operations in txn request")]
    TooManyOperations,
    #[error("duplicate key given in txn request")]
    DuplicateKey,
    #[error("invalid sort option")]
    SortOption,
    #[error("RangeStream does not support custom sort orders")]
    StreamOrder,
    #[error("RangeStream does not support revision filters")]
    StreamFilter,
    #[error("given member URLs are invalid")]
    MemberUrls,
    #[error("a member with this peer URL is running")]
    MemberRuns,
    #[error(
        "the cluster cannot reach this member at its peer URL, so it is not certain that its data is lost; check the network, or run `actdctl member remove`"
    )]
    MemberUnreachable,
    #[error("this member is still the leader, and no other member has taken over")]
    MemberLeads,
    #[error(
        "only one learner can be added while a member runs etcd or is down, because its --max-learners is unknown; start \
         that member, or if it runs etcd, add the learner with `actdctl member add --learner`"
    )]
    LearnerLimitUnknown,
    #[error("the member with this peer URL was replaced, so it can only join as a standby")]
    MemberWasReplaced,
    #[error(
        "authentication is enabled, but the new member presented no certificate; use peer URLs with https and \
         --peer-client-cert-auth, or add the member with `actdctl member add --learner` and promote it; if it has lost \
         its data, remove its old ID first"
    )]
    MemberWithoutCertificate,
    #[error("wrong downgrade target version format")]
    DowngradeFormat,
    #[error("invalid downgrade target version")]
    DowngradeTarget,
    #[error("unknown method")]
    DowngradeAction,
}

impl From<request::Error> for Error {
    fn from(e: request::Error) -> Self {
        Error::Request(e)
    }
}

impl From<auth::Error> for Error {
    fn from(e: auth::Error) -> Self {
        Error::Request(e.into())
    }
}

impl From<mvcc::Error> for Error {
    fn from(e: mvcc::Error) -> Self {
        request::Error::try_from(e).map_or_else(Error::from, Error::Request)
    }
}

impl From<storage::Error> for Error {
    fn from(e: storage::Error) -> Self {
        Error::Storage(e.to_string())
    }
}

impl From<QueueFull> for Error {
    fn from(full: QueueFull) -> Self {
        Error::Request(full.into())
    }
}

/// The thread of a job has failed.
impl From<io::Error> for Error {
    fn from(e: io::Error) -> Self {
        Error::Storage(e.to_string())
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Error::Request(refusal.into())
    }
}
