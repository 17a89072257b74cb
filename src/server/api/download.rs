//! Streams snapshots to clients. For each download, a job of the snapshotter reads the store and sends it in parts. A
//! client that stops reading is disconnected, because its snapshot keeps deleted rows on disk.

use std::{sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::SnapshotResponse;
use actd_replica::{
    snapshot::{
        self,
        download::{self, Part},
    },
    snapshotter::Job,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use super::incoming::ResponseStream;
use crate::node::Node;

/// A download without progress for this time is canceled.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of parts, of 32 KiB each, that are buffered for the client.
const PARTS_BUFFERED: usize = 4;

type Item = Result<SnapshotResponse, Status>;

/// Starts a download of the current state.
pub(crate) fn start(node: &Arc<Node>) -> Response<ResponseStream<SnapshotResponse>> {
    let (client, parts) = Client::new(STALL_TIMEOUT);
    // A client that disconnects closes the channel. The job then ends at the next part and releases the old rows.
    node.snapshotter.run(Job::Download(Box::new(client)));
    Response::new(Box::pin(ReceiverStream::new(parts)))
}

/// The connection from a download to its client.
struct Client {
    parts: mpsc::Sender<Item>,
    /// Reserved room in the channel for an error. Without the error, a failed download would look complete. `None`
    /// after the end of the download.
    error_slot: Option<mpsc::OwnedPermit<Item>>,
    stall_timeout: Duration,
    runtime: tokio::runtime::Handle,
}

impl Client {
    fn new(stall_timeout: Duration) -> (Self, mpsc::Receiver<Item>) {
        let (sender, parts) = mpsc::channel(PARTS_BUFFERED + 1);
        let error_slot = sender.clone().try_reserve_owned().ok();
        let runtime = tokio::runtime::Handle::current();
        (Self { parts: sender, error_slot, stall_timeout, runtime }, parts)
    }

    fn send_error(&mut self, status: Status) {
        if let Some(slot) = self.error_slot.take() {
            slot.send(Err(status));
        }
    }

    /// Must be called after the last part. Otherwise, the client receives an error.
    fn finish(&mut self) {
        self.error_slot = None;
    }

    /// Sends a part, waiting for room in the channel. Returns false if the client has disconnected, or has stopped
    /// reading.
    async fn send(&mut self, response: SnapshotResponse) -> bool {
        if let Ok(room) = tokio::time::timeout(self.stall_timeout, self.parts.reserve()).await {
            return room.map(|room| room.send(Ok(response))).is_ok();
        }
        tracing::warn!(stalled = ?self.stall_timeout, "canceled a download, because its client stopped reading");
        self.send_error(Status::aborted(format!("the download made no progress for {:?}", self.stall_timeout)));
        false
    }
}

impl download::Receiver for Client {
    fn is_connected(&self) -> bool {
        !self.parts.is_closed()
    }

    fn send_part(&mut self, Part { blob, remaining_bytes, version }: Part) -> bool {
        // Like etcd, send no header (M-33).
        let response = SnapshotResponse { header: None, remaining_bytes, blob, version };
        self.runtime.clone().block_on(self.send(response))
    }
}

impl download::Client for Client {
    fn end(&mut self, result: Result<(), snapshot::Error>) {
        match result {
            Ok(()) => self.finish(),
            Err(e) => self.send_error(super::status::internal(e)),
        }
    }
}

impl Drop for Client {
    /// Reports a download that did not run to its end: its job has panicked, or the snapshotter has refused it.
    fn drop(&mut self) {
        self.send_error(Status::unavailable("the download failed, or too many downloads are waiting; try again later"));
    }
}

#[cfg(test)]
mod tests {
    use super::{download::Receiver, *};

    const TIMEOUT: Duration = Duration::from_millis(50);

    fn part(remaining_bytes: u64) -> Part {
        Part { remaining_bytes, blob: bytes::Bytes::new(), version: String::new() }
    }

    #[tokio::test]
    async fn a_stalled_download_is_canceled_with_an_error() {
        let (mut client, mut parts) = Client::new(TIMEOUT);
        let sending = std::thread::spawn(move || (0..100).take_while(|&n| client.send_part(part(n))).count());
        while !sending.is_finished() {
            tokio::task::yield_now().await;
        }
        assert_eq!(sending.join().expect("no panic"), PARTS_BUFFERED);
        for n in 0..PARTS_BUFFERED {
            assert_eq!(parts.recv().await.expect("a part").expect("no error").remaining_bytes, n as u64);
        }
        let error = parts.recv().await.expect("an error").expect_err("the download is not complete");
        assert_eq!(error.code(), tonic::Code::Aborted);
        assert!(parts.recv().await.is_none());
    }

    #[tokio::test]
    async fn a_download_that_does_not_run_to_its_end_is_no_success() {
        let (client, mut parts) = Client::new(TIMEOUT);
        drop(client);
        assert!(parts.recv().await.expect("an error").is_err());
    }
}
