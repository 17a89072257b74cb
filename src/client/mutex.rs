//! A lock for processes. Waiting sessions get the lock in the order of their requests.
//!
//! Each session that wants the lock creates its own key, which begins with the name of the lock. The session whose key
//! has the lowest create revision has the lock. The others wait until all older keys are deleted.

use tonic::Status;

use super::{
    Client, Error, Session,
    requests::{first_by_creation, first_key, first_key_of_op, session_key, wait_for_event},
};
use crate::pb::{
    etcdserverpb::{
        Compare, PutRequest, RangeRequest, ResponseHeader, TxnRequest, WatchCreateRequest, range_request::SortOrder,
        watch_create_request::FilterType,
    },
    record::KeyValue,
};

/// The access of one session to a lock.
#[derive(Debug)]
pub struct Mutex<'a> {
    session: &'a Session,
    prefix: Vec<u8>,
    /// The key of this session in the queue for the lock.
    key: Vec<u8>,
    /// The create revision of `key` if this session holds the lock, otherwise 0.
    revision: i64,
}

impl<'a> Mutex<'a> {
    pub fn new(session: &'a Session, name: impl AsRef<[u8]>) -> Self {
        let prefix = [name.as_ref(), b"/"].concat();
        let key = session_key(session, &prefix);
        Self { session, prefix, key, revision: 0 }
    }

    /// Returns the key of this session. It exists while the session has the lock or waits for it.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns a number that is higher for each new owner of the lock; 0 if this session does not have the lock. Send
    /// the number with each request to a service that the lock protects. The service must refuse a number that is lower
    /// than the highest number it has received. Such a request comes from a former owner that does not know yet that
    /// its session has expired.
    pub fn fencing_token(&self) -> i64 {
        self.revision
    }

    /// Waits for the lock. If you cancel this call, also call [`Mutex::unlock`], because the session would otherwise
    /// continue to wait and could get the lock.
    pub async fn lock(&mut self) -> Result<ResponseHeader, Error> {
        let (revision, header) = acquire(self.session, &self.key, &self.prefix).await?;
        self.revision = revision;
        Ok(header)
    }

    /// Acquires the lock if it is free. Returns whether this session has the lock now.
    pub async fn try_lock(&mut self) -> Result<bool, Error> {
        let put = PutRequest::new(&self.key, "").with_lease(self.session.lease());
        let position = join_queue(self.session.client(), &self.prefix, put).await?;
        if position.is_first() {
            self.revision = position.revision;
            return Ok(true);
        }
        self.unlock().await?;
        Ok(false)
    }

    /// Releases the lock, or stops waiting for it.
    pub async fn unlock(&mut self) -> Result<(), Error> {
        self.revision = 0;
        self.session.client().delete(&self.key).await.map(drop)
    }
}

/// Creates the session's key, and waits until all older keys that begin with `queue_prefix` are deleted. Returns the
/// key's create revision.
pub(super) async fn acquire(
    session: &Session,
    key: &[u8],
    queue_prefix: &[u8],
) -> Result<(i64, ResponseHeader), Error> {
    let client = session.client();
    let put = PutRequest::new(key, "").with_lease(session.lease());
    let position = join_queue(client, queue_prefix, put).await?;
    if position.is_first() {
        return Ok((position.revision, position.header));
    }
    let wait_result = tokio::select! {
        result = wait_for_older_keys(client, queue_prefix, position.revision) => result,
        () = session.expired() => Err(Status::unknown("session expired").into()),
    };
    let found = match wait_result {
        Ok(()) => check_key_exists(client, key).await,
        Err(error) => Err(error),
    };
    match found {
        Ok(Some(header)) => Ok((position.revision, header)),
        Ok(None) => Err(Status::unknown("session expired").into()),
        Err(error) => {
            let _ = client.delete(key).await;
            Err(error)
        }
    }
}

/// Returns the response header if the session's key still exists. Returns `None` if the key was deleted because the
/// session expired while it waited.
pub(super) async fn check_key_exists(client: &Client, key: &[u8]) -> Result<Option<ResponseHeader>, Error> {
    let response = client.range(RangeRequest::from(key)).await?;
    Ok((!response.kvs.is_empty()).then(|| response.header.unwrap_or_default()))
}

/// The position of a session in the queue for a lock or for leadership.
pub(super) struct QueuePosition {
    /// Create revision of the session's key.
    pub revision: i64,
    /// The session's key, if it existed before the call of [`join_queue`].
    pub existing_key: Option<KeyValue>,
    /// The oldest key with the prefix that was passed to [`join_queue`]. `None` if there is no such key. This is
    /// possible only for a reader of an [`RwLock`](super::RwLock), because the reader's own key has another prefix.
    pub oldest_key: Option<KeyValue>,
    pub header: ResponseHeader,
}

impl QueuePosition {
    pub(crate) fn is_first(&self) -> bool {
        self.oldest_key.as_ref().is_none_or(|oldest| oldest.create_revision >= self.revision)
    }
}

/// Creates the session's key unless it exists, and finds the oldest key that begins with `prefix`.
pub(super) async fn join_queue(client: &Client, prefix: &[u8], put: PutRequest) -> Result<QueuePosition, Error> {
    let key = put.key.clone();
    let read_oldest = first_by_creation(prefix, SortOrder::Ascend);
    let txn = TxnRequest::when([Compare::is_missing(&key)])
        .then(put)
        .then(read_oldest.clone())
        .or_else(RangeRequest::from(&key))
        .or_else(read_oldest);
    let response = client.txn(txn).await?;
    let header = response.header.unwrap_or_default();
    let existing_key = first_key_of_op(&response, 0)?;
    let revision = existing_key.as_ref().map_or(header.revision, |existing| existing.create_revision);
    Ok(QueuePosition { revision, existing_key, oldest_key: first_key_of_op(&response, 1)?, header })
}

/// Waits until all keys that begin with `prefix` and are older than `revision` are deleted.
pub(super) async fn wait_for_older_keys(client: &Client, prefix: &[u8], revision: i64) -> Result<(), Error> {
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
