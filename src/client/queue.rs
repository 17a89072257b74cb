//! Queues to which any number of processes can add items, and from which any number can take them.
//!
//! Items with the lowest priority number are taken first. Items with the same number are taken in the order in which
//! they were added. An item is deleted when a process takes it. If this process then crashes, or its call fails or
//! is canceled, the item is lost. A `push` that is repeated after an error can add its item twice.

use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;

use super::{
    Client, Error,
    requests::{delete_current_record, first_by_creation, first_key_of_op, wait_for_event},
};
use crate::pb::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest, range_request::SortOrder,
    },
    record::KeyValue,
};

#[derive(Clone, Debug)]
pub struct Queue {
    client: Client,
    prefix: Vec<u8>,
    items_prefix: Vec<u8>,
    /// While this key exists, no process can take an item.
    hold_key: Vec<u8>,
}

impl Client {
    pub fn queue(&self, name: impl AsRef<[u8]>) -> Queue {
        let prefix = [name.as_ref(), b"/"].concat();
        let with_prefix = |name: &[u8]| [&prefix[..], name].concat();
        Queue { client: self.clone(), items_prefix: with_prefix(b"items/"), hold_key: with_prefix(b"hold"), prefix }
    }
}

impl Queue {
    pub async fn push(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.push_with_priority(0, value).await
    }

    /// Adds an item. Items with the priority 0 are taken first.
    pub async fn push_with_priority(&self, priority: u32, value: impl AsRef<[u8]>) -> Result<(), Error> {
        loop {
            let unique = RandomState::new().hash_one(priority);
            let key = [&self.items_prefix[..], format!("{priority:08x}/{unique:016x}").as_bytes()].concat();
            let txn = TxnRequest::when([Compare::is_missing(&key)]).then(PutRequest::new(&key, &value));
            if self.client.txn(txn).await?.succeeded {
                return Ok(());
            }
        }
    }

    /// Takes the first item. Waits while the queue is empty or on hold.
    pub async fn pop(&self) -> Result<Bytes, Error> {
        loop {
            let (found, revision) = self.take().await?;
            match found {
                Some(value) => return Ok(value),
                None => {
                    let changes = WatchCreateRequest::prefix(&self.prefix).from_revision(revision + 1);
                    wait_for_event(&self.client, changes).await?
                }
            }
        }
    }

    /// Takes the first item. Returns `None` if the queue is empty or on hold.
    pub async fn try_pop(&self) -> Result<Option<Bytes>, Error> {
        Ok(self.take().await?.0)
    }

    /// Takes the first item. If there is none, returns the revision at which the queue was empty or on hold.
    async fn take(&self) -> Result<(Option<Bytes>, i64), Error> {
        loop {
            let read_lowest = RangeRequest { limit: 1, ..RangeRequest::prefix(&self.items_prefix) };
            let reads = TxnRequest::when([]).then(RangeRequest::from(&self.hold_key)).then(read_lowest);
            let found = self.client.txn(reads).await?;
            let nothing = (None, found.header.as_ref().map_or(0, |header| header.revision));
            let (is_held, lowest_item) = (first_key_of_op(&found, 0)?.is_some(), first_key_of_op(&found, 1)?);
            let Some(lowest_item) = lowest_item.filter(|_| !is_held) else { return Ok(nothing) };
            // Find the oldest item with the same priority. The keys of these items are the same up to the last slash.
            let prefix_bytes = lowest_item.key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
            let oldest = first_by_creation(&lowest_item.key[..prefix_bytes], SortOrder::Ascend);
            let Some(item) = self.client.get(oldest).await? else { continue };
            if self.remove(&item).await? {
                return Ok((Some(item.value), 0));
            }
        }
    }

    /// Deletes an item. Returns false if another process has taken it, or if the queue is on hold.
    async fn remove(&self, item: &KeyValue) -> Result<bool, Error> {
        let is_available = [Compare::created_at(&item.key, item.create_revision), Compare::is_missing(&self.hold_key)];
        let txn = TxnRequest::when(is_available).then(DeleteRangeRequest::from(&item.key));
        Ok(self.client.txn(txn).await?.succeeded)
    }

    /// Puts the queue on hold: no process can take items until [`Queue::release`] is called.
    pub async fn hold(&self) -> Result<(), Error> {
        self.client.put(&self.hold_key, "").await.map(drop)
    }

    pub async fn release(&self) -> Result<(), Error> {
        delete_current_record(&self.client, &self.hold_key).await
    }

    /// Waits until the queue has at least this many items. Use this with [`Queue::hold`] to process items in batches.
    pub async fn wait_for_len(&self, len: usize) -> Result<(), Error> {
        loop {
            let count = RangeRequest { count_only: true, ..RangeRequest::prefix(&self.items_prefix) };
            let found = self.client.range(count).await?;
            if usize::try_from(found.count).unwrap_or(0) >= len {
                return Ok(());
            }
            let revision = found.header.map_or(0, |header| header.revision);
            let changes = WatchCreateRequest::prefix(&self.items_prefix).from_revision(revision + 1);
            wait_for_event(&self.client, changes).await?;
        }
    }
}
