//! Locks that are identified by name. Each caller puts a key that is attached to its lease. The caller with the oldest
//! key holds the lock until this key is deleted: by a call of `unlock`, or at the end of the lease.

use actd_client::pb::{
    etcdserverpb::DeleteRangeRequest,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};
use bytes::Bytes;

use super::Error;
use crate::node::{Caller, Recipes};

impl Recipes {
    /// Waits until the caller holds the lock. The lease identifies the caller. Returns at once if the caller already
    /// holds the lock (LE-9).
    pub async fn lock(&self, caller: &Caller, request: LockRequest) -> Result<LockResponse, Error> {
        let LockRequest { name, lease } = request;
        let lease = self.lease_or_new(caller, lease).await?;
        let (candidate, cleanup) = self.compete(caller, &name, lease, Bytes::new()).await?;
        let header = if candidate.is_first {
            candidate.header
        } else {
            self.wait_until_first(caller, &name, &candidate, &cleanup).await?
        };
        cleanup.keep_key();
        Ok(LockResponse { header, key: candidate.record.key })
    }

    /// Deletes the key of a lock. The caller need not hold the lock (LE-12).
    pub async fn unlock(&self, caller: &Caller, request: UnlockRequest) -> Result<UnlockResponse, Error> {
        let UnlockRequest { key } = request;
        let may_read = self.keys.local.check_permission(caller, |access| access.check_read(&key, &[])).await.is_ok();
        let header = if may_read {
            self.release(caller, &key, None).await?
        } else {
            // As in etcd, the permission to write is enough. A compare would need more.
            self.keys.delete_range(caller, DeleteRangeRequest::from(key)).await?.collect(caller).await?.header
        };
        Ok(UnlockResponse { header })
    }
}
