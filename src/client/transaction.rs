//! Transactions whose writes can depend on what they have read. They use no locks: if another client has changed a key
//! that was read, the commit fails and the caller runs the transaction again.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Client, Error, requests::first_key};
use crate::pb::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, compare::CompareResult,
        response_op::Response,
    },
    record::KeyValue,
};

/// Isolation levels for concurrent transactions, from the weakest to the strongest. They are the same as in etcd's Go
/// client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Isolation {
    /// Reads return committed values. The commit overwrites values that others have written since these reads.
    ReadCommitted,
    /// The commit fails if a key that was read has changed. The reads of one transaction can return keys from different
    /// revisions.
    RepeatableReads,
    /// Like `RepeatableReads`, but all reads of a transaction return keys from the same revision.
    Serializable,
    /// Like `Serializable`, but the commit also fails if a key that it writes has changed since the first read.
    SerializableSnapshot,
}

impl Isolation {
    fn reads_one_revision(self) -> bool {
        self >= Isolation::Serializable
    }
}

/// A transaction in progress.
///
/// ```no_run
/// # async fn example(client: actd_client::Client) -> Result<(), actd_client::Error> {
/// use actd_client::Isolation;
///
/// let mut txn = client.transaction(Isolation::Serializable);
/// loop {
///     let count = txn.get("count").await?.unwrap_or_default();
///     txn.put("count", format!("{}x", String::from_utf8_lossy(&count)));
///     if txn.commit().await? {
///         break;
///     }
///     // Another client has changed the key: run the transaction again.
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    isolation: Isolation,
    reads: BTreeMap<Bytes, Option<KeyValue>>,
    /// After a failed commit: the keys that the transaction had read, with their values at `revision`. Reading these
    /// keys again needs no request.
    prefetched: BTreeMap<Bytes, Option<KeyValue>>,
    /// The new values. `None` deletes the key.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    /// The revision of the first read, or of the values in `prefetched`. 0 if there is neither.
    revision: i64,
}

impl Client {
    pub fn transaction(&self, isolation: Isolation) -> Transaction {
        Transaction {
            client: self.clone(),
            isolation,
            reads: BTreeMap::new(),
            prefetched: BTreeMap::new(),
            writes: BTreeMap::new(),
            revision: 0,
        }
    }
}

impl Transaction {
    /// Returns the value of a key. If this transaction has written the key, returns the new value.
    pub async fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        if let Some(value) = self.writes.get(key.as_ref()) {
            return Ok(value.clone());
        }
        Ok(self.read(key.as_ref()).await?.map(|kv| kv.value))
    }

    /// Returns the revision at which a key was last changed, or 0 if it does not exist. Ignores the writes of this
    /// transaction.
    pub async fn revision(&mut self, key: impl AsRef<[u8]>) -> Result<i64, Error> {
        Ok(self.read(key.as_ref()).await?.map_or(0, |kv| kv.mod_revision))
    }

    async fn read(&mut self, key: &[u8]) -> Result<Option<KeyValue>, Error> {
        if let Some(found) = self.reads.get(key) {
            return Ok(found.clone());
        }
        let found = match self.prefetched.remove(key) {
            Some(found) => found,
            None => {
                let revision = if self.isolation.reads_one_revision() { self.revision } else { 0 };
                // With weak isolation, any member may respond, even if its data is outdated.
                let serializable = !self.isolation.reads_one_revision();
                let range = RangeRequest { revision, serializable, ..key.into() };
                let response = self.client.range(range).await?;
                if self.revision == 0 {
                    self.revision = response.header.map_or(0, |header| header.revision);
                }
                first_key(&response)?
            }
        };
        self.reads.insert(Bytes::copy_from_slice(key), found.clone());
        Ok(found)
    }

    /// Writes a key when the transaction commits.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.writes.insert(Bytes::copy_from_slice(key.as_ref()), Some(Bytes::copy_from_slice(value.as_ref())));
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.writes.insert(Bytes::copy_from_slice(key.as_ref()), None);
    }

    /// Writes all changes atomically and returns true. Returns false if there is a conflict with another client's
    /// changes. In this case nothing was written, and the caller must run the transaction again, with the same
    /// `Transaction`. After an error it is unknown whether the changes were written.
    #[must_use = "if it returns false, nothing was written"]
    pub async fn commit(&mut self) -> Result<bool, Error> {
        let mut txn = TxnRequest::default();
        if self.isolation > Isolation::ReadCommitted {
            let revision = |found: &Option<KeyValue>| found.as_ref().map_or(0, |kv| kv.mod_revision);
            txn.compare.extend(self.reads.iter().map(|(key, kv)| Compare::changed_at(key, revision(kv))));
        }
        if self.isolation == Isolation::SerializableSnapshot && self.revision > 0 {
            let changed_before =
                |key| Compare { result: CompareResult::Less.into(), ..Compare::changed_at(key, self.revision + 1) };
            txn.compare.extend(self.writes.keys().map(changed_before));
        }
        txn.success.extend(self.writes.iter().map(|(key, value)| match value {
            Some(value) => PutRequest { key: key.clone(), value: value.clone(), ..Default::default() }.into(),
            None => DeleteRangeRequest::from(key).into(),
        }));
        // Let the response of a failed commit contain the current values of all keys that were read, so that the next
        // attempt need not request them.
        let should_prefetch = self.isolation.reads_one_revision();
        let keys: Vec<Bytes> = self.reads.keys().filter(|_| should_prefetch).cloned().collect();
        txn.failure.extend(keys.iter().map(|key| RangeRequest::from(key).into()));
        let response = self.client.txn(txn).await?;
        // Reset the transaction only after a response, so that the caller can repeat the commit after an error.
        self.reads.clear();
        self.writes.clear();
        self.prefetched.clear();
        self.revision = 0;
        if response.succeeded {
            return Ok(true);
        }
        for (key, found) in keys.into_iter().zip(response.responses) {
            let Some(Response::ResponseRange(range)) = found.response else { continue };
            self.prefetched.insert(key, first_key(&range)?);
        }
        if !self.prefetched.is_empty() {
            self.revision = response.header.map_or(0, |header| header.revision);
        }
        Ok(false)
    }
}
