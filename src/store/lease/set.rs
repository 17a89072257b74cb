//! The set of all leases. Each published view contains a clone of this set.

use std::{
    ops::Bound::{Included, Unbounded},
    sync::Arc,
};

use imbl::{OrdMap, OrdSet};

use super::{Deadline, secs_to_ms};
use crate::mvcc::memory::with_rounding;

/// The measured memory of a lease without its keys: its entry here, its row in the store, and its timer on the leader.
const LEASE_BYTES: u64 = 500;
/// The first node of [`LeaseKeys::Many`].
const KEY_SET_BYTES: u64 = 320;
/// The memory of an attached key, without its bytes: the head of its allocation, and its share of the tree's nodes.
const KEY_BYTES: u64 = 64;

/// All leases and their keys. The set uses persistent maps: a clone is a cheap snapshot, and a change copies only a few
/// nodes of a map.
#[derive(Clone, Debug, Default)]
pub struct LeaseSet {
    leases: OrdMap<i64, Lease>,
    /// The estimated memory of all [`LeaseKeys`].
    key_memory_bytes: u64,
}

#[derive(Clone, Debug)]
struct Lease {
    ttl: i64,
    /// Remaining seconds at the last checkpoint. 0 if there was no checkpoint since the lease was granted or renewed.
    remaining_at_checkpoint: i64,
    keys: LeaseKeys,
    deadline: Deadline,
}

/// A lease without its keys. Times are in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseSummary {
    pub id: i64,
    pub ttl: i64,
    /// 0 if the lease has no checkpoint.
    pub remaining_at_checkpoint: i64,
}

/// The keys that are attached to a lease. Most leases have only one key, which needs no tree.
#[derive(Clone, Debug)]
enum LeaseKeys {
    None,
    One(Arc<[u8]>),
    Many(OrdSet<Arc<[u8]>>),
}

impl LeaseKeys {
    fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::None => false,
            Self::One(only_key) => **only_key == *key,
            Self::Many(keys) => keys.contains(key),
        }
    }
}

fn key_memory_bytes(key: &[u8]) -> u64 {
    KEY_BYTES + with_rounding(key.len() as u64)
}

impl LeaseSet {
    /// Estimates the memory of the leases and their keys.
    pub fn memory_bytes(&self) -> u64 {
        self.leases.len() as u64 * LEASE_BYTES + self.key_memory_bytes
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Returns the TTL of a lease in seconds, as it was granted.
    pub fn ttl(&self, id: i64) -> Option<i64> {
        self.leases.get(&id).map(|lease| lease.ttl)
    }

    /// Returns the remaining seconds of a lease at its last checkpoint, or 0 if it has no checkpoint. Returns `None` if
    /// the lease does not exist.
    pub(crate) fn remaining_at_checkpoint(&self, id: i64) -> Option<i64> {
        self.leases.get(&id).map(|lease| lease.remaining_at_checkpoint)
    }

    /// Renews a lease without the expirer, and returns its TTL in seconds. Returns `None` if this is not possible. The
    /// caller must then ask the expirer. `now` is the time in milliseconds, on the clock of the expirer.
    pub fn renew(&self, id: i64, now: u64) -> Option<i64> {
        let lease = self.leases.get(&id)?;
        let is_renewed = lease.deadline.renew(now, secs_to_ms(lease.ttl));
        if is_renewed { Some(lease.ttl) } else { None }
    }

    /// Returns the shared deadline of a lease, which [`Self::renew`] extends.
    pub(crate) fn deadline(&self, id: i64) -> Option<Deadline> {
        self.leases.get(&id).map(|lease| lease.deadline.clone())
    }

    /// Iterates over the keys attached to the lease `id`, in ascending order. There are none if the lease does not
    /// exist.
    pub fn keys(&self, id: i64) -> impl Iterator<Item = &[u8]> {
        // All cases must return the same type of iterator, so it is a chain of two parts that may be empty.
        let mut only_key = None;
        let mut key_set = None;
        match self.leases.get(&id).map(|lease| &lease.keys) {
            None | Some(LeaseKeys::None) => {}
            Some(LeaseKeys::One(key)) => only_key = Some(key),
            Some(LeaseKeys::Many(keys)) => key_set = Some(keys),
        }
        let keys_in_set = key_set.into_iter().flatten();
        only_key.into_iter().chain(keys_in_set).map(|key| &key[..])
    }

    /// Returns the first key of the lease `id` that is not lower than `from`.
    pub fn next_key(&self, id: i64, from: &[u8]) -> Option<&[u8]> {
        match &self.leases.get(&id)?.keys {
            LeaseKeys::One(key) if key[..] >= *from => Some(&key[..]),
            LeaseKeys::One(_) | LeaseKeys::None => None,
            LeaseKeys::Many(keys) => {
                let key = keys.range::<_, [u8]>((Included(from), Unbounded)).next()?;
                Some(&key[..])
            }
        }
    }

    /// Iterates over the ids of all leases in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = i64> {
        self.leases.keys().copied()
    }

    /// Iterates over all leases in ascending order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = LeaseSummary> {
        self.leases.iter().map(|(id, lease)| LeaseSummary {
            id: *id,
            ttl: lease.ttl,
            remaining_at_checkpoint: lease.remaining_at_checkpoint,
        })
    }

    pub(super) fn insert(&mut self, id: i64, ttl: i64, remaining: i64) {
        let lease =
            Lease { ttl, remaining_at_checkpoint: remaining, keys: LeaseKeys::None, deadline: Deadline::default() };
        let replaced = self.leases.insert(id, lease);
        debug_assert!(replaced.is_none(), "a new lease must have an unused id");
    }

    /// Removes a lease, and returns its keys in ascending order. Returns `None` if the lease does not exist.
    pub(super) fn remove(&mut self, id: i64) -> Option<Vec<Arc<[u8]>>> {
        let lease = self.leases.remove(&id)?;
        let keys = match lease.keys {
            LeaseKeys::None => Vec::new(),
            LeaseKeys::One(key) => vec![key],
            LeaseKeys::Many(keys) => {
                self.key_memory_bytes -= KEY_SET_BYTES;
                keys.iter().cloned().collect()
            }
        };
        self.key_memory_bytes -= keys.iter().map(|key| key_memory_bytes(key)).sum::<u64>();
        Some(keys)
    }

    pub(super) fn set_checkpoint(&mut self, id: i64, remaining: i64) {
        let lease = self.leases.get_mut(&id).expect("the caller has checked that the lease exists");
        lease.remaining_at_checkpoint = remaining;
    }

    /// Attaches a key to a lease, unless it is attached already. Panics if the lease does not exist.
    pub(super) fn attach(&mut self, id: i64, key: &[u8]) {
        // Check first, because `get_mut` copies the nodes that a view shares.
        if self.has_key(id, key) {
            return;
        }
        let Some(lease) = self.leases.get_mut(&id) else { panic!("cannot attach a key to the unknown lease {id:x}") };
        self.key_memory_bytes += key_memory_bytes(key);
        match &mut lease.keys {
            LeaseKeys::None => lease.keys = LeaseKeys::One(key.into()),
            LeaseKeys::One(only_key) => {
                lease.keys = LeaseKeys::Many([Arc::clone(only_key), key.into()].into_iter().collect());
                self.key_memory_bytes += KEY_SET_BYTES;
            }
            LeaseKeys::Many(keys) => {
                keys.insert(key.into());
            }
        }
    }

    /// Does nothing if the key is not attached to this lease. That happens while a lease is revoked, and for a key from
    /// an old release of etcd that has outlived its lease.
    pub(super) fn detach(&mut self, id: i64, key: &[u8]) {
        if !self.has_key(id, key) {
            return;
        }
        let lease = self.leases.get_mut(&id).expect("the lease has a key");
        self.key_memory_bytes -= key_memory_bytes(key);
        let LeaseKeys::Many(keys) = &mut lease.keys else {
            lease.keys = LeaseKeys::None;
            return;
        };
        keys.remove(key);
        if keys.len() == 1 {
            let last = keys.get_min().expect("its length is 1");
            lease.keys = LeaseKeys::One(Arc::clone(last));
            self.key_memory_bytes -= KEY_SET_BYTES;
        }
    }

    fn has_key(&self, id: i64, key: &[u8]) -> bool {
        self.leases.get(&id).is_some_and(|lease| lease.keys.contains(key))
    }
}
