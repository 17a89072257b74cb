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
//!
//! # Clients that give up and call again
//!
//! All calls with the same lease share one key. The first one creates it, and the others *adopt* it. A call that fails
//! or is canceled must delete the key, or it would block everybody. But this cleanup can reach the log at any later
//! time, when another call with the same lease has won. Two rules keep it from deleting the key of a holder:
//!
//! 1. A call that adopts a key puts it again, with the same value.
//! 2. A cleanup deletes only the key with the create revision that its own call was told, and only if its version is 1
//!    or an older key exists. One transaction checks this and deletes.
//!
//! If the version is 1, only the abandoned call has put the key, so no other call can have won with it. If an older key
//! exists, no call has won yet, because older keys never come back. A call that still waits then finds its key missing,
//! and fails with [`Error::KeyDeleted`]. It must not compete again by itself, because its client may have given up,
//! too.
//!
//! The mod revision cannot replace rule 2: the transaction of the abandoned call can be applied after that of the
//! winner.
//!
//! | case | the key |
//! |---|---|
//! | it was adopted, and is the oldest when its last caller gives up | stays until the client calls again or its lease ends |
//! | the caller's token or permission ends during the wait | is deleted, because the cleanup runs as root |
//! | its member stops in an orderly way | is deleted before the call fails |
//! | the call is canceled in its first transaction | is deleted when the member learns that this transaction has created it |
//! | the same, but the result stays unknown, or a member may ignore rule 1 | stays |
//!
//! etcd ignores both rules, so beside it a lock can have two holders.
//!
//! `Unlock` and `Resign` can be late, too. They delete only the mod revision that they have seen before their call
//! ended. By rule 1, the next call with the same lease changes it. This cannot help while the member believes that the
//! client still waits.

mod cleanup;
mod election;
mod lock;
mod steps;

use std::sync::Arc;

use actd_client::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, RangeRequest, RangeResponse, ResponseHeader, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchRequest, watch_request::RequestUnion,
};
use actd_kit::sim;
use actd_store::watch_hub;
use bytes::Bytes;
use prost::Message;
use tokio::sync::SetOnce;
use tokio_stream::StreamExt;

use self::{cleanup::Cleanup, steps::Candidate};
use super::{Caller, Keys, Leases, Watches};
use crate::admission::Class;

/// Time to live, in seconds, of the lease that the server grants if the request has none. The server never renews this
/// lease (LE-2).
const LEASE_TTL: i64 = 60;
/// How often `Unlock` and `Resign` compare the mod revision. Without a limit, they would never delete a key that is
/// written all the time.
const GUARDED_RELEASES_MAX: usize = 3;

/// Why a lock or election call failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// A transaction, read or lease grant failed.
    #[error("{0}")]
    Node(#[from] super::Error),
    #[error("mutex: session is expired")]
    SessionExpired,
    #[error(
        "this call's key was deleted while the call was waiting, for example by an earlier call with the same lease; \
         retry the request"
    )]
    KeyDeleted,
    #[error("this member is stopping; retry on another member")]
    Stopping,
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
    pub(super) stopping: SetOnce<()>,
}

impl Recipes {
    /// Ends the calls that wait, so that they withdraw their keys while this member can still write.
    pub(crate) fn stop(&self) {
        let _ = self.stopping.set(());
    }

    /// Returns `lease`, or grants a new lease if it is 0.
    async fn lease_or_new(&self, caller: &Caller, lease: i64) -> Result<i64, Error> {
        match lease {
            0 => Ok(self.leases.lease_grant(caller, LeaseGrantRequest { ttl: LEASE_TTL, id: 0 }).await?.id),
            lease => Ok(lease),
        }
    }

    /// Creates or adopts the key `name/<lease id>`. The key is withdrawn when the returned cleanup is dropped.
    async fn compete(
        &self,
        caller: &Caller,
        name: &Bytes,
        lease: i64,
        value: Bytes,
    ) -> Result<(Candidate, Cleanup), Error> {
        let request = steps::compete_request(name, lease, value);
        let new_cleanup = || Cleanup::new(self.keys.local.clone(), caller, name.clone(), lease);
        // The router cancels the call at its deadline. Raft must wait longer, because the cleanup needs the result.
        let patient_caller = caller.without_deadline().with_class(Class::Recipe);
        let on_late_response = Some(new_cleanup().after_late_response());
        let (response, _) = self.keys.write_txn(&patient_caller, request, on_late_response).await?;
        let candidate = Candidate::from_response(response)?;
        let cleanup = new_cleanup().armed(candidate.record.create_revision);
        Ok((candidate, cleanup))
    }

    /// Waits until the key of `candidate` is the oldest key with the prefix `name/`. Returns the header of the read
    /// that confirms this.
    async fn wait_until_first(
        &self,
        caller: &Caller,
        name: &[u8],
        candidate: &Candidate,
        cleanup: &Cleanup,
    ) -> Result<Option<ResponseHeader>, Error> {
        while let Some(deletion) =
            steps::watch_deletion_request(self.range(caller, candidate.older_key_request(name)).await?)?
        {
            let mut deletion = self.watch(caller, deletion).await?;
            tokio::select! {
                deleted = deletion.next() => drop(deleted?),
                _ = self.stopping.wait() => {
                    // Boxed, so that a call that waits stays small.
                    Box::pin(cleanup.run()).await;
                    return Err(Error::Stopping);
                }
            }
        }
        let own_key = self.range(caller, candidate.own_key_request()).await?;
        sim::plant_bug!(LockWithoutLease, return Ok(own_key.header));
        if own_key.kvs.is_empty() {
            return Err(self.missing_key_error(candidate));
        }
        Ok(own_key.header)
    }

    fn missing_key_error(&self, candidate: &Candidate) -> Error {
        let has_lease = self.keys.local.view.load().leases.contains(candidate.record.lease);
        if has_lease { Error::KeyDeleted } else { Error::SessionExpired }
    }

    /// Deletes the key of a holder. With a `create_revision`, only if the key has this one.
    async fn release(
        &self,
        caller: &Caller,
        key: &Bytes,
        create_revision: Option<i64>,
    ) -> Result<Option<ResponseHeader>, Error> {
        let is_own = create_revision.map(|revision| Compare::created_at(key, revision));
        let deletion = TxnRequest::when(is_own).then(DeleteRangeRequest::from(key));
        // If this member is behind, the first attempt fails and returns the current revision.
        let known = self.keys.local.view.load().kv.index.get(key, i64::MAX);
        let mut mod_revision = known.map_or(0, |meta| meta.modified.main);
        let attempts = GUARDED_RELEASES_MAX;
        sim::plant_bug!(LateUnlockDeletesNewerKey, let attempts = 0);
        for _ in 0..attempts {
            let mut guarded = deletion.clone().or_else(RangeRequest { keys_only: true, ..RangeRequest::from(key) });
            guarded.compare.push(Compare::changed_at(key, mod_revision));
            let response = self.txn(caller, guarded).await?;
            let remaining = steps::read_records(&response)?.pop();
            match remaining.filter(|record| create_revision.is_none_or(|own| own == record.create_revision)) {
                Some(record) => mod_revision = record.mod_revision,
                None => return Ok(response.header),
            }
        }
        Ok(self.txn(caller, deletion).await?.header)
    }

    async fn range(&self, caller: &Caller, request: RangeRequest) -> Result<RangeResponse, super::Error> {
        self.keys.range(&caller.with_class(Class::Recipe), &request).await?.collect(caller).await
    }

    async fn txn(&self, caller: &Caller, request: TxnRequest) -> Result<TxnResponse, super::Error> {
        self.keys.txn(&caller.with_class(Class::Recipe), request).await?.collect(caller).await
    }

    async fn watch(&self, caller: &Caller, create: WatchCreateRequest) -> Result<WatchEvents, Error> {
        self.watches.local.check_watch(caller, &create.key, &create.range_end).await?;
        let (requests, responses) = self.watches.open(caller).await.ok_or(Error::WatchEnded)?;
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(request, None).await.map(|_| WatchEvents(responses)).ok_or(Error::WatchEnded)
    }
}

/// A decoded `mvccpb.Event`.
#[derive(Clone, PartialEq, Message)]
struct Event {
    /// 0: put, 1: delete.
    #[prost(int32, tag = "1")]
    kind: i32,
    /// The encoded record. It is not decoded here, so that all observers of an election share it.
    #[prost(bytes = "bytes", tag = "2")]
    kv: bytes::Bytes,
}

/// The events of a watch.
struct WatchEvents(watch_hub::Responses);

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
