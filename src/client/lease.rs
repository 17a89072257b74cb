//! Renews leases, and continues after a disconnect.

use std::time::Duration;

use tokio::{
    sync::mpsc,
    time::{Instant, sleep, sleep_until, timeout_at},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use super::{Client, Error, is_temporary, needs_login, pool::PickedMember};
use crate::pb::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, lease_client::LeaseClient};

/// Pause before the client opens a new stream after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Assumed TTL of a lease until the first renewal returns the actual value.
const INITIAL_TTL: Duration = Duration::from_secs(20);

/// Renews a lease repeatedly. Each call of [`KeepAlive::next`] waits until a third of the TTL has passed since the last
/// renewal, and then renews the lease.
#[derive(Debug)]
pub struct KeepAlive {
    client: Client,
    id: i64,
    stream: Option<Stream>,
    /// The member with which `stream` is open or is being opened.
    picked_member: Option<PickedMember>,
    ttl: Duration,
    /// The time at which the next renewal is due.
    next_renewal: Instant,
    /// The time at which the lease expires. `None` until the TTL is known.
    expiry: Option<Instant>,
}

#[derive(Debug)]
struct Stream {
    requests: mpsc::UnboundedSender<LeaseKeepAliveRequest>,
    responses: Streaming<LeaseKeepAliveResponse>,
}

impl Client {
    /// Renews a lease once.
    pub async fn lease_keep_alive_once(&self, id: i64) -> Result<LeaseKeepAliveResponse, Error> {
        let renewal = self.lease_keep_alive(id).next().await?;
        renewal.ok_or_else(|| Status::not_found("etcdserver: requested lease not found").into())
    }

    /// Returns a value that renews the lease each time [`KeepAlive::next`] is called.
    pub fn lease_keep_alive(&self, id: i64) -> KeepAlive {
        KeepAlive {
            client: self.clone(),
            id,
            stream: None,
            picked_member: None,
            ttl: INITIAL_TTL,
            next_renewal: Instant::now(),
            expiry: None,
        }
    }
}

impl KeepAlive {
    /// Sets the TTL of a lease that was granted just now.
    pub(super) fn with_ttl(mut self, ttl: Duration) -> Self {
        (self.ttl, self.expiry) = (ttl, Some(self.next_renewal + ttl));
        self
    }

    /// Waits until the next renewal is due, and renews the lease. Returns `None` if the lease has expired or was
    /// revoked. After a disconnect or a timeout, retries until the lease has expired.
    pub async fn next(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Error> {
        sleep_until(self.next_renewal).await;
        let mut has_logged_in = false;
        loop {
            let send_time = Instant::now();
            if self.expiry.is_some_and(|expiry| send_time >= expiry) {
                return Ok(None);
            }
            let deadline = send_time + self.ttl / 4;
            let deadline = self.expiry.map_or(deadline, |expiry| deadline.min(expiry));
            let status = match timeout_at(deadline, self.renew()).await {
                Ok(Ok(response)) if response.ttl <= 0 => return Ok(None),
                Ok(Ok(response)) => {
                    self.ttl = Duration::from_secs(response.ttl.unsigned_abs());
                    (self.next_renewal, self.expiry) = (send_time + self.ttl / 3, Some(send_time + self.ttl));
                    return Ok(Some(response));
                }
                Ok(Err(status)) => status,
                Err(_) => Status::unavailable("the member is not responding"),
            };
            self.stream = None;
            if needs_login(&status) && self.client.can_log_in() && !has_logged_in {
                has_logged_in = true;
                let _ = timeout_at(deadline, self.client.log_in()).await;
                continue;
            }
            if !is_temporary(&status) {
                return Err(status.into());
            }
            if let Some(member) = self.picked_member.take() {
                member.report_failure();
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn renew(&mut self) -> Result<LeaseKeepAliveResponse, Status> {
        let renewal = LeaseKeepAliveRequest { id: self.id };
        match &self.stream {
            Some(stream) => _ = stream.requests.send(renewal),
            None => {
                let (requests, queue) = mpsc::unbounded_channel();
                // Send the first request before waiting for the call's response headers. etcd sends the headers only
                // together with the first response.
                let _ = requests.send(renewal);
                let request = self.client.request_with_token(UnboundedReceiverStream::new(queue));
                let (channel, picked_member) = self.client.pick_member();
                self.picked_member = Some(picked_member);
                let responses = LeaseClient::new(channel).lease_keep_alive(request).await?.into_inner();
                self.stream = Some(Stream { requests, responses });
            }
        }
        let stream = self.stream.as_mut().expect("the stream was opened above");
        let response = stream.responses.message().await?;
        let response = response.ok_or_else(|| Status::unavailable("the server closed the stream"))?;
        if let Some(member) = &self.picked_member {
            member.report_success();
        }
        Ok(response)
    }
}
