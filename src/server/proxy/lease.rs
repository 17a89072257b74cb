//! The Lease service of the gRPC proxy. For each lease, only one renewal is on its way to the cluster. The requests
//! that arrive meanwhile share the next one. They must not share the running one, whose TTL may have begun before they
//! were sent.

use std::{collections::HashMap, time::Duration};

use actd_client::{
    Client, Error,
    pb::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest, LeaseRevokeResponse},
};
use actd_kit::actor::spawn_task;
use futures_util::{Stream, StreamExt};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};
use tonic::{Request, Response, Status, Streaming};

use super::{cache::Cache, grpc::Proxy, kv::write_and_invalidate};
use crate::api::incoming::ResponseStream;

/// Timeout for renewals. Without it, requests would accumulate while the cluster is not available.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for the renewals of one stream that are in flight. One at a time would be too slow for a client with many
/// leases, because each takes a round trip to the cluster.
const STREAM_RENEWALS_MAX: usize = 256;

type RenewalResult = Result<LeaseKeepAliveResponse, Status>;

/// A request to the actor that renews leases. Requests for the same lease are combined only if they have the same
/// token, because the cluster checks the permissions of each user.
pub(crate) struct Renewal {
    client: Client,
    token: Vec<u8>,
    id: i64,
    reply: oneshot::Sender<RenewalResult>,
}

type LeaseAndToken = (i64, Vec<u8>);

impl Renewal {
    fn lease_and_token(&self) -> LeaseAndToken {
        (self.id, self.token.clone())
    }
}

/// Starts the actor that renews leases. Returns the sender for its mailbox.
pub(crate) fn start_renewer() -> mpsc::Sender<Renewal> {
    let (requests, mut queue) = mpsc::channel::<Renewal>(1024);
    spawn_task(async move {
        // Has an entry for each renewal that runs.
        let mut queued: HashMap<LeaseAndToken, Vec<Renewal>> = HashMap::new();
        let mut running_renewals = JoinSet::new();
        loop {
            let batch = tokio::select! {
                request = queue.recv() => {
                    let Some(request) = request else { return };
                    if let Some(waiting) = queued.get_mut(&request.lease_and_token()) {
                        waiting.push(request);
                        continue;
                    }
                    vec![request]
                }
                Some(Ok(ended)) = running_renewals.join_next() => queued.remove(&ended).unwrap_or_default(),
            };
            if let Some(first) = batch.first() {
                queued.insert(first.lease_and_token(), Vec::new());
                running_renewals.spawn(renew_batch(batch));
            }
        }
    });
    requests
}

/// Answers all requests of `batch` with one renewal. They have the same lease and token.
async fn renew_batch(batch: Vec<Renewal>) -> LeaseAndToken {
    let lease_and_token = batch[0].lease_and_token();
    let renewed = renew_lease(&batch[0].client, batch[0].id).await;
    batch.into_iter().for_each(|request| _ = request.reply.send(renewed.clone()));
    lease_and_token
}

async fn renew_lease(client: &Client, id: i64) -> RenewalResult {
    let renewed = timeout(RENEWAL_TIMEOUT, client.lease_keep_alive_once(id)).await;
    match renewed.map_err(|_| Status::unavailable("the cluster is not responding"))? {
        // Like etcd, return a TTL of 0 if the lease does not exist.
        Err(Error::LeaseNotFound(_)) => Ok(LeaseKeepAliveResponse { id, ..Default::default() }),
        renewed => Ok(renewed?),
    }
}

/// Passes the requests of one client's stream to the actor. Returns the responses in the order of the requests.
fn renew_all(
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>>,
    renewals: mpsc::Sender<Renewal>,
    client: Client,
    token: Vec<u8>,
) -> impl Stream<Item = RenewalResult> {
    let renew = move |request: Result<LeaseKeepAliveRequest, Status>| {
        let (renewals, client, token) = (renewals.clone(), client.clone(), token.clone());
        async move {
            let (reply, answer) = oneshot::channel();
            // If the actor has ended, this drops `reply`.
            let _ = renewals.send(Renewal { client, token, id: request?.id, reply }).await;
            answer.await.map_err(|_| Status::unavailable("the proxy is stopping"))?
        }
    };
    requests.map(renew).buffered(STREAM_RENEWALS_MAX)
}

impl Proxy {
    pub(super) async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let ((client, _), revocation) = (self.client_for(&request), request.into_inner());
        // The revocation deletes the keys of the lease. The proxy does not know these keys, so it clears the whole
        // cache.
        write_and_invalidate(&self.reads, client.lease_revoke(revocation), Cache::clear).await
    }

    pub(super) async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<ResponseStream<LeaseKeepAliveResponse>>, Status> {
        let (client, token) = self.client_for(&request);
        Ok(Response::new(Box::pin(renew_all(request.into_inner(), self.renewals.clone(), client, token))))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};

    use super::*;

    #[tokio::test]
    async fn the_renewals_of_a_stream_do_not_wait_for_each_other() {
        let (renewals, mut mailbox) = mpsc::channel(10);
        let requests = stream::iter([1, 2, 3]).map(|id| Ok(LeaseKeepAliveRequest { id }));
        let responses = renew_all(requests, renewals, Client::new(["127.0.0.1:1"]).unwrap(), Vec::new());
        let mut ids = Box::pin(responses.map(|response| response.unwrap().id).collect::<Vec<_>>());
        assert!((&mut ids).now_or_never().is_none());
        let in_flight: Vec<_> = std::iter::from_fn(|| mailbox.try_recv().ok()).collect();
        assert_eq!(in_flight.len(), 3);
        for Renewal { id, reply, .. } in in_flight.into_iter().rev() {
            reply.send(Ok(LeaseKeepAliveResponse { id, ..Default::default() })).unwrap();
        }
        assert_eq!(ids.await, [1, 2, 3]);
    }
}
