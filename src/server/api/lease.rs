//! The stream on which clients renew leases.

use actd_client::pb::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use tonic::{Request, Response, Status, Streaming};

use super::{Handler, incoming::ResponseStream, status};
use crate::node::Caller;

impl Handler {
    pub(super) async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<ResponseStream<LeaseKeepAliveResponse>>, Status> {
        let handler = self.clone();
        let caller = self.caller(&request);
        let keep_alive = KeepAliveStream { handler, caller, requests: request.into_inner() };
        // Handle one request at a time: the next one is read after the previous response was sent.
        let responses = futures_util::stream::unfold(Some(keep_alive), async |keep_alive| {
            let mut keep_alive = keep_alive?;
            let response = keep_alive.next().await?;
            let continues = response.is_ok();
            Some((response, continues.then_some(keep_alive)))
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

/// A stream on which a client renews its leases.
struct KeepAliveStream {
    handler: Handler,
    caller: Caller,
    requests: Streaming<LeaseKeepAliveRequest>,
}

impl KeepAliveStream {
    /// Reads the next request and renews its lease. Returns `None` when the client has closed its side of the stream.
    async fn next(&mut self) -> Option<Result<LeaseKeepAliveResponse, Status>> {
        let node = &self.handler.node;
        let id = match self.requests.message().await {
            Ok(request) => request?.id,
            Err(e) => {
                // If the client has disconnected, the stream does not count as broken. In this case, `e` has the code
                // `Cancelled`, or it has a source: the error of the connection.
                if e.code() != tonic::Code::Cancelled && std::error::Error::source(&e).is_none() {
                    let labels = [("API", "lease-keepalive"), ("Type", "receive")];
                    node.local.metrics().streams_broken.with(&labels).increment(1);
                }
                return Some(Err(status::from_stream_error(e, node.local.settings().max_request_bytes)));
            }
        };
        // Like etcd, create the header before the renewal (L-13).
        let header = Some(node.local.header_of(&node.local.view().load()));
        let renewed = node.leases.renew_lease(&self.caller, id).await;
        Some(renewed.map(|ttl| LeaseKeepAliveResponse { header, id, ttl }).map_err(Status::from))
    }
}
