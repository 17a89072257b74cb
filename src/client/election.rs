//! Leader election among processes. One candidate leads until it resigns or its session expires. Then the next
//! candidate leads.

use tonic::Status;

use super::{
    Client, Error, Event, Session,
    candidate::Candidate,
    requests::{events_of, first_by_creation, first_key, session_key, wait_for_event},
};
use crate::pb::{
    etcdserverpb::{Compare, PutRequest, ResponseHeader, TxnRequest, WatchCreateRequest, range_request::SortOrder},
    record::KeyValue,
};

/// A candidate in an election.
#[derive(Debug)]
pub struct Election<'a> {
    candidate: Candidate<'a>,
}

impl<'a> Election<'a> {
    pub fn new(session: &'a Session, name: impl AsRef<[u8]>) -> Self {
        let prefix = [name.as_ref(), b"/"].concat();
        Self { candidate: Candidate::new(session, session_key(session, &prefix), prefix) }
    }

    /// Returns the key of this candidate. `None` before [`Self::campaign`] and after [`Self::resign`].
    pub fn key(&self) -> Option<&[u8]> {
        self.candidate.record.as_ref().map(|record| &record.key[..])
    }

    /// Waits until this candidate is the leader. Observers see `value`. If this call fails or is canceled, repeat it or
    /// call [`Self::resign`].
    pub async fn campaign(&mut self, value: &[u8]) -> Result<(), Error> {
        let position = self.candidate.join(value).await?;
        // The key of an earlier call has kept its value.
        if position.record.value != value
            && let Err(error) = self.proclaim(value).await
        {
            let _ = self.resign().await;
            return Err(error);
        }
        match self.candidate.wait_until_first(&position).await {
            Err(Error::SessionExpired(_)) => Err(Status::unknown("elect: session expired").into()),
            result => result.map(drop),
        }
    }

    /// Changes the value that observers see.
    pub async fn proclaim(&mut self, value: &[u8]) -> Result<ResponseHeader, Error> {
        let session = self.candidate.session;
        let record = self.candidate.record.as_mut().ok_or_else(not_leader)?;
        let put = PutRequest::new(&record.key, value).with_lease(session.lease());
        let txn = TxnRequest::when([Compare::created_at(&record.key, record.create_revision)]).then(put);
        let response = session.client().txn(txn).await?;
        if !response.succeeded {
            self.candidate.record = None;
            return Err(not_leader());
        }
        let header = response.header.unwrap_or_default();
        record.mod_revision = header.revision;
        Ok(header)
    }

    /// Ends the leadership or the candidacy, so that another candidate can lead. After an error, it is safe to repeat
    /// this call or to campaign again.
    pub async fn resign(&mut self) -> Result<(), Error> {
        self.candidate.withdraw().await
    }
}

fn not_leader() -> Error {
    Status::unknown("election: not leader").into()
}

/// Follows the leader of an election.
#[derive(Debug)]
pub struct Observer {
    client: Client,
    prefix: Vec<u8>,
    /// The first revision that the observer has not seen yet.
    next_revision: i64,
    leader: Option<KeyValue>,
}

impl Client {
    pub fn observe_election(&self, name: impl AsRef<[u8]>) -> Observer {
        Observer { client: self.clone(), prefix: [name.as_ref(), b"/"].concat(), next_revision: 0, leader: None }
    }
}

impl Observer {
    /// The first call returns the current leader, or waits until there is one. Later calls wait for a new leader or a
    /// new value of the leader.
    pub async fn next(&mut self) -> Result<(ResponseHeader, KeyValue), Error> {
        loop {
            if let Some(leader) = self.leader.clone() {
                if let Some(found) = self.wait_for_new_value(leader).await? {
                    return Ok(found);
                }
                self.leader = None;
            }
            let response = self.client.range(first_by_creation(&self.prefix, SortOrder::Ascend)).await?;
            let header = response.header.unwrap_or_default();
            self.next_revision = header.revision + 1;
            match first_key(&response)? {
                Some(kv) => {
                    self.leader = Some(kv.clone());
                    return Ok((header, kv));
                }
                None => {
                    let changes = WatchCreateRequest::prefix(&self.prefix).from_revision(self.next_revision);
                    wait_for_event(&self.client, changes).await?
                }
            }
        }
    }

    /// Waits for a new value of the leader. Returns `None` if the leadership has ended, or if the server cancels the
    /// watch.
    async fn wait_for_new_value(&mut self, leader: KeyValue) -> Result<Option<(ResponseHeader, KeyValue)>, Error> {
        let changes = WatchCreateRequest::from(leader.key).from_revision(self.next_revision);
        let mut watch = self.client.watch_responses(changes);
        loop {
            let response = watch.next().await?;
            if response.canceled {
                return Ok(None);
            }
            // A repeated campaign puts the key again, with the same value.
            let is_news = |event: &Event| event.value.as_ref().is_none_or(|kv| kv.value != leader.value);
            let Some(event) = events_of(&response)?.into_iter().find(is_news) else { continue };
            let Some(kv) = event.value else { return Ok(None) };
            self.next_revision = kv.mod_revision + 1;
            self.leader = Some(kv.clone());
            return Ok(Some((response.header.unwrap_or_default(), kv)));
        }
    }
}
