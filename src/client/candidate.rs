//! The key with which a session competes for a lock or for the leadership.
//!
//! The session whose key has the lowest create revision wins. The others wait until all older keys are deleted.
//!
//! A request whose call has failed or was canceled can still be applied later. So each attempt to win puts the key,
//! even if it exists, and each deletion names the mod revision that it expects. A late deletion then spares the key of
//! a newer attempt.

use tokio::task::JoinSet;
use tonic::Status;
use tracing::Instrument;

use super::{
    Client, Error, Session,
    requests::{delete_record, first_by_creation, first_key, first_key_of_op, wait_for_event},
};
use crate::pb::{
    etcdserverpb::{
        Compare, LeaseTimeToLiveRequest, PutRequest, RangeRequest, ResponseHeader, TxnRequest, WatchCreateRequest,
        range_request::SortOrder, watch_create_request::FilterType,
    },
    record::KeyValue,
};

#[derive(Debug)]
pub(crate) struct Candidate<'a> {
    pub session: &'a Session,
    pub key: Vec<u8>,
    /// The candidate waits for the older keys with this prefix.
    blocking_prefix: Vec<u8>,
    /// The key after the last successful [`Self::join`], until it is withdrawn.
    pub record: Option<KeyValue>,
    /// Whether a [`Self::join`] has failed or was canceled, so that it may have created the key at any time.
    is_uncertain: bool,
    /// The transaction of a canceled [`Self::join`].
    joining: JoinSet<Result<QueuePosition, Error>>,
}

impl<'a> Candidate<'a> {
    pub(crate) fn new(session: &'a Session, key: Vec<u8>, blocking_prefix: Vec<u8>) -> Self {
        Self { session, key, blocking_prefix, record: None, is_uncertain: false, joining: JoinSet::new() }
    }

    /// Creates the key with this value, or puts it again with the value that it has.
    pub(crate) async fn join(&mut self, value: &[u8]) -> Result<QueuePosition, Error> {
        let client = self.session.client().clone();
        let prefix = self.blocking_prefix.clone();
        let put = PutRequest::new(&self.key, value).with_lease(self.session.lease());
        let was_uncertain = std::mem::replace(&mut self.is_uncertain, true);
        self.joining = JoinSet::new();
        self.joining.spawn(async move { join_queue(&client, &prefix, put).await }.in_current_span());
        let joined = self.joining.join_next().await.expect("the task was just started");
        let position = joined.map_err(|e| Status::cancelled(e.to_string()))??;
        self.is_uncertain = was_uncertain;
        self.record = Some(position.record.clone());
        Ok(position)
    }

    /// Joins the queue, and waits until this candidate is first. Returns the create revision of its key.
    pub(crate) async fn acquire(&mut self) -> Result<(i64, ResponseHeader), Error> {
        let position = self.join(b"").await?;
        Ok((position.record.create_revision, self.wait_until_first(&position).await?))
    }

    /// Returns the header of the response that shows that this candidate is first. Withdraws the key after an error.
    pub(crate) async fn wait_until_first(&mut self, position: &QueuePosition) -> Result<ResponseHeader, Error> {
        if position.is_first {
            return Ok(position.header);
        }
        let result = tokio::select! {
            result = self.wait_and_confirm(position.record.create_revision) => result,
            () = self.session.expired() => Err(session_expired()),
        };
        if result.is_err() {
            let _ = self.withdraw().await;
        }
        result
    }

    async fn wait_and_confirm(&self, create_revision: i64) -> Result<ResponseHeader, Error> {
        let client = self.session.client();
        wait_for_older_keys(client, &self.blocking_prefix, create_revision).await?;
        let response = client.range(RangeRequest::from(&self.key)).await?;
        // A key that was deleted and created again is at the end of the queue.
        if first_key(&response)?.is_some_and(|record| record.create_revision == create_revision) {
            return Ok(response.header.unwrap_or_default());
        }
        let lease = client.lease_time_to_live(LeaseTimeToLiveRequest { id: self.session.lease(), keys: false }).await?;
        match lease.ttl {
            ..0 => Err(session_expired()),
            0.. => Err(Status::unavailable(
                "this session's key was deleted while the session was waiting; retry the request",
            )
            .into()),
        }
    }

    /// Deletes the key, if this candidate has put it. Can be repeated if it fails or is canceled.
    pub(crate) async fn withdraw(&mut self) -> Result<(), Error> {
        let client = self.session.client();
        // Otherwise the deletion could overtake the put.
        std::mem::take(&mut self.joining).join_next().await;
        if self.is_uncertain {
            self.record = client.get(&self.key).await?;
            self.is_uncertain = false;
        }
        if let Some(record) = &self.record {
            delete_record(client, record).await?;
            self.record = None;
        }
        Ok(())
    }
}

pub(crate) fn session_expired() -> Error {
    Status::unknown("session expired").into()
}

/// The position of a session in the queue for a lock or for leadership.
#[derive(Debug)]
pub(crate) struct QueuePosition {
    /// The session's key.
    pub record: KeyValue,
    pub is_first: bool,
    pub header: ResponseHeader,
}

/// Creates the session's key or puts it again, and looks for an older key that begins with `prefix`.
pub(crate) async fn join_queue(client: &Client, prefix: &[u8], put: PutRequest) -> Result<QueuePosition, Error> {
    let put_again = PutRequest { ignore_value: true, ignore_lease: true, ..PutRequest::new(&put.key, "") };
    let read_own = RangeRequest::from(&put.key);
    let read_oldest = first_by_creation(prefix, SortOrder::Ascend);
    let txn = TxnRequest::when([Compare::is_missing(&put.key)]);
    let txn = txn.then(put).then(read_own.clone()).then(read_oldest.clone());
    let response = client.txn(txn.or_else(put_again).or_else(read_own).or_else(read_oldest)).await?;
    let record =
        first_key_of_op(&response, 1)?.ok_or_else(|| Status::internal("invalid response: the key is missing"))?;
    // The key of a reader of an `RwLock` has another prefix, so there may be no oldest key.
    let is_first = first_key_of_op(&response, 2)?.is_none_or(|oldest| oldest.create_revision >= record.create_revision);
    Ok(QueuePosition { record, is_first, header: response.header.unwrap_or_default() })
}

/// Waits until all keys that begin with `prefix` and are older than `revision` are deleted.
pub(crate) async fn wait_for_older_keys(client: &Client, prefix: &[u8], revision: i64) -> Result<(), Error> {
    loop {
        let last = RangeRequest { max_create_revision: revision - 1, ..first_by_creation(prefix, SortOrder::Descend) };
        let response = client.range(last).await?;
        let Some(older) = first_key(&response)? else { return Ok(()) };
        let deletion = WatchCreateRequest {
            key: older.key,
            start_revision: response.header.map_or(0, |header| header.revision) + 1,
            filters: vec![FilterType::Noput.into()],
            ..Default::default()
        };
        wait_for_event(client, deletion).await?;
    }
}
