//! The Lease service of the gRPC proxy. If several clients renew the same lease at the same time, the proxy sends only
//! one request to the cluster, and all clients receive its response.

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

/// Starts the actor that renews leases. Returns the sender for its inbox.
pub(crate) fn start_renewer() -> mpsc::Sender<Renewal> {
    let (requests, mut queue) = mpsc::channel::<Renewal>(1024);
    spawn_task(async move {
        let mut pending_replies: HashMap<(i64, Vec<u8>), Vec<oneshot::Sender<RenewalResult>>> = HashMap::new();
        let mut running_renewals = JoinSet::new();
        loop {
            tokio::select! {
                request = queue.recv() => {
                    let Some(Renewal { client, token, id, reply }) = request else { return };
                    let id_and_token = (id, token);
                    let replies = pending_replies.entry(id_and_token.clone()).or_default();
                    replies.push(reply);
                    if replies.len() == 1 {
                        running_renewals.spawn(async move { (id_and_token, renew_lease(&client, id).await) });
                    }
                }
                Some(Ok((id_and_token, renewed))) = running_renewals.join_next() => {
                    for reply in pending_replies.remove(&id_and_token).unwrap_or_default() {
                        let _ = reply.send(renewed.clone());
                    }
                }
            }
        }
    });
    requests
}

async fn renew_lease(client: &Client, id: i64) -> RenewalResult {
    let renewed = timeout(RENEWAL_TIMEOUT, client.lease_keep_alive_once(id)).await;
    match renewed.map_err(|_| Status::unavailable("the cluster does not answer"))? {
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
        write_and_invalidate(&self.reads, async move { client.lease_revoke(revocation).await }, Cache::clear).await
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
        let (renewals, mut inbox) = mpsc::channel(10);
        let requests = stream::iter([1, 2, 3]).map(|id| Ok(LeaseKeepAliveRequest { id }));
        let responses = renew_all(requests, renewals, Client::new(["127.0.0.1:1"]).unwrap(), Vec::new());
        let mut ids = Box::pin(responses.map(|response| response.unwrap().id).collect::<Vec<_>>());
        assert!((&mut ids).now_or_never().is_none());
        let in_flight: Vec<_> = std::iter::from_fn(|| inbox.try_recv().ok()).collect();
        assert_eq!(in_flight.len(), 3);
        for Renewal { id, reply, .. } in in_flight.into_iter().rev() {
            reply.send(Ok(LeaseKeepAliveResponse { id, ..Default::default() })).unwrap();
        }
        assert_eq!(ids.await, [1, 2, 3]);
    }
}
