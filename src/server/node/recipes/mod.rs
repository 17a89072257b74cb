//! Locks and elections, built from leases, transactions, ranges and watches as a client could build them.
//!
//! A caller that wants a lock or the leadership puts the key `name/<lease id>`, with the name of the lock or election
//! and the id of the caller's lease. The caller whose key has the lowest create revision wins. Each other caller looks
//! for the newest key that is older than its own, waits until this key is deleted, and looks again. So a deletion wakes
//! only one caller.
//!
//! While a caller waits, it uses serializable reads, which this member answers alone. This is safe, because all keys
//! that are added later are newer than the caller's key. These reads also work while the cluster has no leader. The
//! winner then confirms with a linearizable read that its own key still exists.

mod election;
mod lock;
mod steps;

use std::sync::Arc;

use actd_client::pb::{
    etcdserverpb::{LeaseGrantRequest, ResponseHeader, WatchCreateRequest, WatchRequest, watch_request::RequestUnion},
    record::KeyValue,
};
use actd_store::{request, watch};
use bytes::Bytes;
use prost::Message;
use tokio_stream::StreamExt;

use self::steps::Candidate;
use super::{Caller, Keys, Leases, Watches};

/// Time to live, in seconds, of the lease that the server grants if the request has none. The server never renews this
/// lease (LE-2).
const LEASE_TTL: i64 = 60;

/// Why a lock or election call failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// A transaction, read or lease grant failed.
    #[error("{0}")]
    Node(#[from] super::Error),
    #[error("mutex: session is expired")]
    SessionExpired,
    #[error("lost watcher waiting for delete")]
    WatchEnded,
    #[error("election: not leader")]
    NotLeader,
    #[error("election: no leader")]
    NoLeader,
    #[error("\"leader\" field must be provided")]
    NoLeaderKey,
}

impl From<prost::DecodeError> for Error {
    fn from(e: prost::DecodeError) -> Self {
        Error::Node(super::Error::Storage(format!("damaged key record: {e}")))
    }
}

/// Locks and elections.
pub struct Recipes {
    pub(super) keys: Keys,
    pub(super) leases: Arc<Leases>,
    pub(super) watches: Arc<Watches>,
}

impl Recipes {
    /// Returns `lease`, or grants a new lease if it is 0.
    async fn lease_or_new(&self, caller: &Caller, lease: i64) -> Result<i64, Error> {
        match lease {
            0 => Ok(self.leases.lease_grant(caller, LeaseGrantRequest { ttl: LEASE_TTL, id: 0 }).await?.id),
            lease => Ok(lease),
        }
    }

    /// Puts the key `name/<lease id>`, unless it exists.
    ///
    /// If the call is canceled meanwhile, the key stays, as in etcd. Deleting it later would not be safe: the client may have
    /// called again with the same lease, and hold the lock by this key.
    async fn compete(&self, caller: &Caller, name: &[u8], lease: i64, value: Bytes) -> Result<Candidate, Error> {
        Candidate::from_response(self.keys.txn(caller, steps::compete_request(name, lease, value)).await?)
    }

    /// Waits until the key of `candidate` is the oldest key with the prefix `name/`. Returns the header of the read
    /// that confirms this. If the wait fails or its future is dropped, the key is deleted (LE-10, LE-17).
    async fn wait_until_first(
        &self,
        caller: &Caller,
        name: &[u8],
        candidate: &Candidate,
    ) -> Result<Option<ResponseHeader>, Error> {
        let mut cleanup = KeyCleanup { keys: &self.keys, caller, candidate, is_needed: true };
        while let Some(deletion) =
            steps::watch_deletion_request(self.keys.range(caller, candidate.older_key_request(name)).await?)?
        {
            self.watch(caller, deletion).await?.next().await?;
        }
        let response = self.keys.range(caller, candidate.own_key_request()).await?;
        cleanup.is_needed = false;
        candidate.check_own_key(response)
    }

    async fn watch(&self, caller: &Caller, create: WatchCreateRequest) -> Result<WatchEvents, Error> {
        self.watches.replica.check_watch(caller, &create.key, &create.range_end).await?;
        let (requests, responses) = self.watches.open(caller).await.ok_or(Error::WatchEnded)?;
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(request, None).await.map(|_| WatchEvents(responses)).ok_or(Error::WatchEnded)
    }
}

/// Deletes the key of a call that fails or ends early, so that the key does not block other callers.
struct KeyCleanup<'a> {
    keys: &'a Keys,
    caller: &'a Caller,
    candidate: &'a Candidate,
    is_needed: bool,
}

impl Drop for KeyCleanup<'_> {
    fn drop(&mut self) {
        // If there is no runtime, the member is stopping. The key then remains until its lease ends.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if self.is_needed {
            runtime.spawn(withdraw(self.keys.clone(), self.caller.without_deadline(), self.candidate.clone()));
        }
    }
}

/// Deletes the key of `candidate`, so that it does not block other callers. Retries after a timeout.
async fn withdraw(keys: Keys, caller: Caller, candidate: Candidate) {
    use request::Error::{DeadlineExceeded, Timeout};

    use super::Error::{Request, TimeoutConnectionLost, TimeoutLeaderFailed};
    loop {
        match keys.txn(&caller, candidate.withdraw_request()).await {
            // Retry at once: the failed attempt has already lasted at least an election timeout, and it is safe to
            // delete the key twice.
            Err(Request(Timeout | DeadlineExceeded) | TimeoutLeaderFailed | TimeoutConnectionLost) => {}
            Err(e) => {
                let key = String::from_utf8_lossy(&candidate.record.key);
                tracing::warn!(%key, "cannot delete the key of a canceled lock or election call: {e}; the key remains until its lease ends");
                return;
            }
            Ok(_) => return,
        }
    }
}

/// A decoded `mvccpb.Event`.
#[derive(Clone, PartialEq, Message)]
struct Event {
    /// 0: put, 1: delete.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(message, optional, tag = "2")]
    kv: Option<KeyValue>,
}

/// The events of a watch.
struct WatchEvents(watch::Responses);

impl WatchEvents {
    /// Returns the next events. An empty list means that they were compacted, so the caller must read the keys again.
    async fn next(&mut self) -> Result<Vec<Event>, Error> {
        while let Some(Ok(response)) = self.0.next().await {
            if response.compact_revision > 0 {
                return Ok(Vec::new());
            }
            if response.canceled {
                break;
            }
            if !response.events.is_empty() {
                let events = response.events.into_iter().map(|event| Event::decode(event.0));
                return Ok(events.collect::<Result<_, _>>()?);
            }
        }
        Err(Error::WatchEnded)
    }
}
