//! Elections that are identified by name. The leader is the candidate with the oldest key. It proclaims a value by
//! writing the value to this key.

use std::{convert::Infallible, sync::Arc};

use actd_client::pb::{
    etcdserverpb::{RangeRequest, TxnResponse, WatchCreateRequest},
    record::RawKeyValue,
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
        ResignRequest, ResignResponse,
    },
};
use actd_store::request;
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{
    Error,
    steps::{self, oldest_key_request, revision},
};
use crate::node::{self, Caller, Recipes};

/// Sends the current leader to an observer of the election, each time the leader or its value changes.
type LeaderSender = mpsc::Sender<Result<LeaderResponse, Error>>;

impl Recipes {
    /// Waits until the candidate leads the election. The lease identifies the candidate. A candidate that campaigns
    /// again keeps its key and proclaims the new value (LE-15).
    pub async fn campaign(&self, caller: &Caller, request: CampaignRequest) -> Result<CampaignResponse, Error> {
        let CampaignRequest { name, lease, value } = request;
        let lease = self.lease_or_new(caller, lease).await?;
        let (candidate, cleanup) = self.compete(caller, &name, lease, value.clone()).await?;
        let key = LeaderKey { name, key: candidate.record.key.clone(), rev: candidate.record.create_revision, lease };
        if candidate.record.value != value {
            self.put_as_leader(caller, &key, value).await.map_err(|error| match error {
                Error::NotLeader => self.missing_key_error(&candidate),
                other => other,
            })?;
        }
        if !candidate.is_first {
            self.wait_until_first(caller, &key.name, &candidate, &cleanup).await?;
        }
        cleanup.keep_key();
        Ok(CampaignResponse { header: candidate.header, leader: Some(key) })
    }

    /// Sets the value of the leader. Fails if the caller no longer leads.
    pub async fn proclaim(&self, caller: &Caller, request: ProclaimRequest) -> Result<ProclaimResponse, Error> {
        let key = request.leader.ok_or(Error::NoLeaderKey)?;
        let header = self.put_as_leader(caller, &key, request.value).await?.header;
        Ok(ProclaimResponse { header })
    }

    async fn put_as_leader(&self, caller: &Caller, leader: &LeaderKey, value: Bytes) -> Result<TxnResponse, Error> {
        let response = self.txn(caller, steps::put_as_leader_request(leader, value)).await?;
        if response.succeeded { Ok(response) } else { Err(Error::NotLeader) }
    }

    /// Ends the leadership of the caller. Does nothing if the caller no longer leads (LE-20).
    pub async fn resign(&self, caller: &Caller, request: ResignRequest) -> Result<ResignResponse, Error> {
        let LeaderKey { key, rev, .. } = request.leader.ok_or(Error::NoLeaderKey)?;
        Ok(ResignResponse { header: self.release(caller, &key, Some(rev)).await? })
    }

    /// Returns the current leader of an election and its value.
    pub(crate) async fn election_leader(
        &self,
        caller: &Caller,
        request: LeaderRequest,
    ) -> Result<LeaderResponse, Error> {
        let response = self.range(caller, oldest_key_request(&request.name)).await?;
        let kv = response.kvs.into_iter().next().ok_or(Error::NoLeader)?;
        Ok(LeaderResponse { header: response.header, kv: Some(kv) })
    }

    /// Streams each value that the current leader proclaims, then the values of the next leaders (LE-22).
    pub fn observe_election(
        self: &Arc<Self>,
        caller: &Caller,
        request: LeaderRequest,
    ) -> ReceiverStream<Result<LeaderResponse, Error>> {
        let (leaders, stream) = mpsc::channel(1);
        let (recipes, caller) = (self.clone(), caller.clone());
        tokio::spawn(async move {
            let error = tokio::select! {
                Err(e) = recipes.follow_leaders(&caller, &request.name, &leaders) => e,
                () = leaders.closed() => return,
            };
            let _ = leaders.send(Err(error)).await;
        });
        ReceiverStream::new(stream)
    }

    async fn follow_leaders(&self, caller: &Caller, name: &[u8], leaders: &LeaderSender) -> Result<Infallible, Error> {
        // The revision of the next read, or 0 for the newest data. After each change, the leader is read as of the
        // revision of this change. So no leader is missed, even if it led only for a moment.
        let mut read_revision = 0;
        loop {
            let request =
                RangeRequest { revision: read_revision, serializable: read_revision != 0, ..oldest_key_request(name) };
            let response = match self.range(caller, request).await {
                Err(node::Error::Request(request::Error::Compacted)) if read_revision != 0 => {
                    read_revision = 0;
                    continue;
                }
                response => response?,
            };
            if read_revision == 0 {
                read_revision = revision(response.header);
            }
            let leader = response.kvs.into_iter().next();
            let watched = match &leader {
                Some(kv) => WatchCreateRequest { key: kv.decode_record()?.key.to_vec().into(), ..Default::default() },
                // If there is no leader, watch all keys of the election, because the owner of the next key becomes
                // leader.
                None => {
                    let RangeRequest { key, range_end, .. } = oldest_key_request(name);
                    WatchCreateRequest { key, range_end, ..Default::default() }
                }
            };
            let has_leader = leader.is_some();
            if let Some(kv) = leader {
                self.send_leader(leaders, read_revision, kv).await;
            }
            let mut changes =
                self.watch(caller, WatchCreateRequest { start_revision: read_revision + 1, ..watched }).await?;
            read_revision = 'same_leader: loop {
                let events = changes.next().await?;
                if events.is_empty() {
                    break 0; // the events were compacted
                }
                for event in events {
                    let kv = RawKeyValue(event.kv);
                    let revision = kv.decode_record()?.mod_revision;
                    let is_deletion = event.kind != 0;
                    if is_deletion || !has_leader {
                        break 'same_leader revision;
                    }
                    self.send_leader(leaders, revision, kv).await;
                }
            };
        }
    }

    async fn send_leader(&self, leaders: &LeaderSender, revision: i64, kv: RawKeyValue) {
        let header = Some(self.watches.local.header(revision, self.watches.local.raft_status.read().term));
        // Sending fails if the observer has disconnected. In this case the task ends.
        let _ = leaders.send(Ok(LeaderResponse { header, kv: Some(kv) })).await;
    }
}
