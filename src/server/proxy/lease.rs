//! The Lease service of the gRPC proxy. If several clients renew the same lease at the same time, the proxy sends only
//! one request to the cluster, and all clients receive its response.

use std::{collections::HashMap, pin::Pin, time::Duration};

use actd_client::{
    Client, Error,
    pb::etcdserverpb::{
        LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
        LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
        lease_server::Lease,
    },
};
use actd_kit::actor::spawn_task;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::{cache::Cache, grpc::Proxy, kv::write_and_invalidate};

/// Timeout for renewals. Without it, requests would accumulate while the cluster is not available.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);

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
                    let replies = pending_replies.entry((id, token.clone())).or_default();
                    replies.push(reply);
                    if replies.len() == 1 {
                        running_renewals.spawn(async move { ((id, token), renew_lease(&client, id).await) });
                    }
                }
                Some(Ok((lease, renewed))) = running_renewals.join_next() => {
                    for reply in pending_replies.remove(&lease).unwrap_or_default() {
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

#[tonic::async_trait]
impl Lease for Proxy {
    type LeaseKeepAliveStream = Pin<Box<dyn Stream<Item = RenewalResult> + Send>>;

    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Result<Response<LeaseGrantResponse>, Status> {
        Ok(Response::new(self.client_for(&request).0.lease_grant(request.into_inner()).await?))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let ((client, _), revocation) = (self.client_for(&request), request.into_inner());
        // The revocation deletes the keys of the lease. The proxy does not know these keys, so it clears the whole
        // cache.
        write_and_invalidate(&self.reads, async move { client.lease_revoke(revocation).await }, Cache::clear).await
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (client, token) = self.client_for(&request);
        let (renewals, mut requests) = (self.renewals.clone(), request.into_inner());
        let (responses, receiver) = mpsc::channel(16);
        tokio::spawn(async move {
            while let Ok(Some(LeaseKeepAliveRequest { id })) = requests.message().await {
                let (reply, answer) = oneshot::channel();
                let renewal = Renewal { client: client.clone(), token: token.clone(), id, reply };
                if renewals.send(renewal).await.is_err() {
                    return;
                }
                let Ok(renewed) = answer.await else { return };
                let is_last = renewed.is_err();
                if responses.send(renewed).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        Ok(Response::new(self.client_for(&request).0.lease_time_to_live(request.into_inner()).await?))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        Ok(Response::new(self.client_for(&request).0.lease_leases(request.into_inner()).await?))
    }
}
