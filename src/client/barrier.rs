//! Barriers for processes. With [`Barrier`], processes wait until another process releases the barrier. With
//! [`DoubleBarrier`], they wait until all of them have arrived.

use tonic::Status;

use super::{
    Client, Error, Session,
    candidate::{join_queue, session_expired, wait_for_older_keys},
    requests::{delete_current_record, first_key_of_op, session_key, wait_for_event},
};
use crate::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest, response_op::Response,
};

/// A barrier that one process holds. Other processes wait in [`Barrier::wait`] until it is released.
#[derive(Clone, Debug)]
pub struct Barrier {
    client: Client,
    key: Vec<u8>,
}

impl Client {
    pub fn barrier(&self, name: impl AsRef<[u8]>) -> Barrier {
        Barrier { client: self.clone(), key: name.as_ref().to_vec() }
    }
}

impl Barrier {
    /// Acquires the barrier, so that other processes wait. Fails with [`Error::AlreadyExists`] if a process
    /// holds the barrier already.
    pub async fn hold(&self) -> Result<(), Error> {
        let txn = TxnRequest::when([Compare::is_missing(&self.key)]).then(PutRequest::new(&self.key, ""));
        if self.client.txn(txn).await?.succeeded {
            Ok(())
        } else {
            Err(Status::already_exists("the barrier is already held").into())
        }
    }

    pub async fn release(&self) -> Result<(), Error> {
        delete_current_record(&self.client, &self.key).await
    }

    /// Waits until no process holds the barrier.
    pub async fn wait(&self) -> Result<(), Error> {
        loop {
            let found = self.client.range(RangeRequest::from(&self.key)).await?;
            if found.kvs.is_empty() {
                return Ok(());
            }
            let revision = found.header.map_or(0, |header| header.revision);
            wait_for_event(&self.client, WatchCreateRequest::from(&self.key).from_revision(revision + 1)).await?;
        }
    }
}

/// A barrier that makes all participants begin a computation at the same time, and end it at the same time. It can be
/// used repeatedly.
#[derive(Debug)]
pub struct DoubleBarrier<'a> {
    session: &'a Session,
    prefix: Vec<u8>,
    participants_prefix: Vec<u8>,
    /// This key is written when all participants have called [`Self::enter`].
    ready_key: Vec<u8>,
    participant_count: usize,
}

impl<'a> DoubleBarrier<'a> {
    pub fn new(session: &'a Session, name: impl AsRef<[u8]>, participant_count: usize) -> Self {
        let prefix = [name.as_ref(), b"/"].concat();
        let with_prefix = |name: &[u8]| [&prefix[..], name].concat();
        let (participants_prefix, ready_key) = (with_prefix(b"participants/"), with_prefix(b"ready"));
        Self { session, participants_prefix, ready_key, prefix, participant_count }
    }

    /// Waits until all participants have called this method.
    pub async fn enter(&self) -> Result<(), Error> {
        let (client, key) = (self.session.client(), session_key(self.session, &self.participants_prefix));
        let put = PutRequest::new(&key, "").with_lease(self.session.lease());
        let own_revision = join_queue(client, &self.participants_prefix, put).await?.record.create_revision;
        loop {
            let count = RangeRequest { count_only: true, ..RangeRequest::prefix(&self.participants_prefix) };
            let reads = TxnRequest::when([]).then(RangeRequest::from(&self.ready_key)).then(count);
            let found = client.txn(reads).await?;
            // Return if `ready_key` is newer than this participant's key. An older one belongs to an earlier use of the
            // barrier.
            let ready_revision = first_key_of_op(&found, 0)?.map_or(0, |ready_key| ready_key.mod_revision);
            if ready_revision > own_revision {
                return Ok(());
            }
            let arrived = match found.responses.get(1).and_then(|op| op.response.as_ref()) {
                Some(Response::ResponseRange(range)) => usize::try_from(range.count).unwrap_or(0),
                _ => 0,
            };
            if arrived >= self.participant_count {
                // Without the condition, a late request would open the barrier in its next use.
                let txn = TxnRequest::when([Compare::changed_at(&self.ready_key, ready_revision)]);
                return client.txn(txn.then(PutRequest::new(&self.ready_key, ""))).await.map(drop);
            }
            let revision = found.header.map_or(0, |header| header.revision);
            let changes = WatchCreateRequest::prefix(&self.prefix).from_revision(revision + 1);
            tokio::select! {
                changed = wait_for_event(client, changes) => changed?,
                () = self.session.expired() => return Err(session_expired()),
            }
        }
    }

    /// Waits until all participants have called this method, or their sessions have expired.
    pub async fn leave(&self) -> Result<(), Error> {
        let client = self.session.client();
        let ready_key = client.get(&self.ready_key).await?;
        delete_current_record(client, &session_key(self.session, &self.participants_prefix)).await?;
        // Keys that are newer than `ready_key` belong to the next use of the barrier.
        match ready_key {
            Some(ready_key) => wait_for_older_keys(client, &self.participants_prefix, ready_key.mod_revision).await,
            None => Ok(()),
        }
    }
}
