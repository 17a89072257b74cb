//! The replicated state of leases. The applier owns it, and only log entries change it. So it is equal on all members.

use std::sync::Arc;

use actd_client::pb::leasepb;
use bytes::Bytes;
use prost::Message;

use super::{LeaseSet, TTL_MAX};
use crate::{
    mvcc,
    storage::{self, Bucket, Storage, WriteBatch},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the TTL of the lease is too large")]
    TtlTooLarge,
    #[error("the lease already exists")]
    Exists,
    #[error("the lease does not exist")]
    NotFound,
}

/// All leases and their keys. The stored row of a lease does not contain its keys. Instead, the newest row of each key
/// contains its lease. So after a restart, the store attaches each key whose lease still exists.
#[derive(Debug, Default)]
pub struct Leases {
    set: LeaseSet,
    min_ttl: i64,
}

impl Leases {
    /// Creates an empty state. `min_ttl` is the minimum TTL in seconds. It is enforced when a grant is applied, because
    /// members that run etcd propose the TTL that the client has requested.
    pub fn new(min_ttl: i64) -> Self {
        Self { min_ttl, ..Self::default() }
    }

    /// Loads all leases from the store, but not their keys. The caller must attach the keys afterwards.
    pub fn load(storage: &dyn Storage, min_ttl: i64) -> Result<Self, storage::Error> {
        let mut leases = Self::new(min_ttl);
        storage.try_scan::<storage::Error>(Bucket::Lease, &[], &[], |key, value| {
            let damaged = || storage::Error::Fatal(format!("the row {key:02x?} in the bucket \"lease\" is damaged"));
            let row = decode_row(key, value).ok_or_else(damaged)?;
            leases.set.insert(row.id, row.ttl, row.remaining_ttl);
            Ok(true)
        })?;
        Ok(leases)
    }

    /// Returns the current leases. The applier publishes them as part of a view.
    pub fn current_set(&self) -> &LeaseSet {
        &self.set
    }

    /// Grants a lease. Returns its actual TTL, which can be higher than the requested one.
    pub fn grant(&mut self, id: i64, ttl: i64, batch: &mut WriteBatch) -> Result<i64, Error> {
        self.grant_exactly(id, ttl.max(self.min_ttl), batch)
    }

    /// Like [`Self::grant`], but ignores the minimum TTL of this member.
    pub(crate) fn grant_exactly(&mut self, id: i64, ttl: i64, batch: &mut WriteBatch) -> Result<i64, Error> {
        if ttl > TTL_MAX {
            return Err(Error::TtlTooLarge);
        }
        if id == 0 {
            // The id 0 means "no lease". If a client requests a lease with id 0, the server chooses another id before
            // it proposes the grant.
            return Err(Error::NotFound);
        }
        if self.set.contains(id) {
            return Err(Error::Exists);
        }
        self.set.insert(id, ttl, 0);
        put_row(batch, id, ttl, 0);
        Ok(ttl)
    }

    /// Removes a lease, and returns its keys in ascending order. The caller must delete all these keys in one revision.
    pub fn revoke(&mut self, id: i64, batch: &mut WriteBatch) -> Result<Vec<Arc<[u8]>>, Error> {
        let keys = self.set.remove(id).ok_or(Error::NotFound)?;
        batch.delete(Bucket::Lease, Bytes::copy_from_slice(&row_key(id)));
        Ok(keys)
    }

    /// Sets the remaining seconds of a lease. 0 means the full TTL. If `persist` is set, the value is also written to
    /// the store. This is allowed only if all members can read such a row.
    pub fn checkpoint(&mut self, id: i64, remaining: i64, persist: bool, batch: &mut WriteBatch) -> Result<(), Error> {
        let ttl = self.set.ttl(id).ok_or(Error::NotFound)?;
        self.set.set_checkpoint(id, remaining);
        if persist {
            put_row(batch, id, ttl, remaining);
        }
        Ok(())
    }
}

impl mvcc::store::Leases for Leases {
    fn is_empty(&self) -> bool {
        self.set.is_empty()
    }

    fn exists(&self, lease: i64) -> bool {
        self.set.contains(lease)
    }

    /// Panics if the lease does not exist.
    fn attach(&mut self, lease: i64, key: &[u8]) {
        self.set.attach(lease, key);
    }

    fn detach(&mut self, lease: i64, key: &[u8]) {
        self.set.detach(lease, key);
    }
}

fn row_key(id: i64) -> [u8; 8] {
    id.to_be_bytes()
}

fn put_row(batch: &mut WriteBatch, id: i64, ttl: i64, remaining_ttl: i64) {
    let row = leasepb::Lease { id, ttl, remaining_ttl };
    batch.put(Bucket::Lease, Bytes::copy_from_slice(&row_key(id)), row.encode_to_vec());
}

/// Returns `None` if the row is damaged: its value cannot be decoded, or has another id than its key.
fn decode_row(key: &[u8], value: Bytes) -> Option<leasepb::Lease> {
    let row = leasepb::Lease::decode(value).ok()?;
    if key != row_key(row.id) {
        return None;
    }
    Some(row)
}
