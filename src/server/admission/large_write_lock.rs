//! Lets only one member at a time admit a write that needs much memory on all members, such as the deletion of a large
//! prefix.
//!
//! A member admits a write by its own free memory, and does not know what the other members are admitting. Two large
//! writes could each fit alone, but together make all members run out of memory. Each restart would replay both writes,
//! and run out of memory again.
//!
//! The lock is a lease with a fixed id. Only one grant succeeds, it changes no revision, it ends by itself if its
//! holder dies, and etcd members understand it. When a member has applied its grant, it has applied all earlier large
//! writes, too. So its measurement of the free memory includes them.

use std::{sync::Arc, time::Instant};

use actd_client::pb::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use actd_store::{mvcc::cost::Cost, request};
use futures_util::future::BoxFuture;

use crate::node::{Caller, Error, LocalMember};

/// The text `actdlock`. Clients see it as `616374646c6f636b`.
const LEASE_ID: i64 = i64::from_be_bytes(*b"actdlock");

/// The cluster-wide lock for one large write. Dropping it releases the lock, so keep it until the write is proposed.
pub(super) struct LargeWriteLock {
    local: Arc<LocalMember>,
    /// The lease lives at least until then.
    held_until: Instant,
}

impl LargeWriteLock {
    /// Returns whether a write needs the lock. Without the lock, all members could admit such a write at once. So the
    /// lock is needed if the write's memory, times the number of members, exceeds the memory that is kept in reserve.
    pub(super) fn is_needed(local: &LocalMember, cost: &Cost) -> bool {
        let bytes = cost.replicated_memory_bytes();
        if bytes == 0 {
            return false;
        }
        let members = local.view().load().members.len() as u64;
        members > 1 && bytes * members > local.limits().free_memory.spare_bytes()
    }

    /// Waits for the lock. Returns `None` if the store is full: a full store grants no lease, but deletions must still
    /// pass, so they go on without the lock.
    ///
    /// The grant is admitted like any write. That is a recursion, so this future must be boxed.
    pub(super) fn acquire<'a>(
        local: &'a Arc<LocalMember>,
        caller: &'a Caller,
    ) -> BoxFuture<'a, Result<Option<Self>, Error>> {
        Box::pin(Self::wait_for_lease(local, caller))
    }

    async fn wait_for_lease(local: &Arc<LocalMember>, caller: &Caller) -> Result<Option<Self>, Error> {
        let timeout = local.settings().request_timeout;
        let deadline = caller.deadline_within(timeout);
        // The lease must last while the write waits twice: for the memory of its response, and then at the gates. Each
        // wait takes at most `timeout`.
        let time_to_live = 2 * timeout;
        loop {
            // This time is taken before the grant, and the TTL is rounded up, so the lease outlives `held_until`.
            let held_until = Instant::now() + time_to_live;
            let grant = LeaseGrantRequest { id: LEASE_ID, ttl: time_to_live.as_secs() as i64 + 1 };
            match local.propose(&caller.as_member(), grant).await {
                Ok(_) => return Ok(Some(Self { local: local.clone(), held_until })),
                Err(Error::Request(request::Error::NoSpace)) => return Ok(None),
                // Another write has the lock.
                Err(Error::Request(request::Error::LeaseExists)) => {}
                Err(e) => return Err(e),
            }
            let released = local.view().until(|view| !view.leases.contains(LEASE_ID));
            tokio::time::timeout_at(deadline.into(), released).await.map_err(|_| Error::OtherLargeWrite)?;
        }
    }
}

impl Drop for LargeWriteLock {
    fn drop(&mut self) {
        // Do not revoke a lease that may have expired. Another write may hold the lock by now, and would lose it.
        if Instant::now() >= self.held_until {
            return;
        }
        // If the revocation fails, the lock is released when the lease expires.
        let _ = self.local.propose_without_waiting(None, LeaseRevokeRequest { id: LEASE_ID });
    }
}
