//! Many watch streams that only count their responses.

use std::sync::Arc;

use actd_client::pb::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use bytes::Bytes;
use prost::Message;
use tokio::sync::Semaphore;
use tokio_stream::StreamExt;

use super::{Connections, RawClient, within_timeout};

/// Streams with the same number of watchers each.
pub struct Watchers {
    /// Number of watchers on all streams together.
    pub count: usize,
    /// Has one permit for each received response, until [`Self::wait_for_all`] takes the permit.
    responses: Arc<Semaphore>,
}

impl Watchers {
    /// Opens streams and waits until all watchers exist. `key` returns the watched key of a stream.
    pub fn open(
        connections: &Connections,
        streams: usize,
        watchers_per_stream: usize,
        key: impl Fn(usize) -> String,
    ) -> Self {
        let watchers = Self { count: streams * watchers_per_stream, responses: Arc::new(Semaphore::new(0)) };
        for stream in 0..streams {
            let create = WatchCreateRequest { key: key(stream).into(), ..Default::default() };
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let requests = vec![Bytes::from(request.encode_to_vec()); watchers_per_stream];
            let responses = Arc::clone(&watchers.responses);
            connections.spawn(stream, |client| count_responses(client, requests, responses));
        }
        watchers.wait_for_all();
        watchers
    }

    /// Waits until every watcher has received one more response.
    pub fn wait_for_all(&self) {
        let count = u32::try_from(self.count).expect("the number of watchers is small");
        within_timeout(self.responses.acquire_many(count)).expect("the semaphore is open").forget();
    }
}

/// Sends `requests` on a new stream, and adds a permit to `responses` for each response until the server stops.
async fn count_responses(mut client: RawClient, requests: Vec<Bytes>, responses: Arc<Semaphore>) {
    let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
    let mut stream = client.open_stream("/etcdserverpb.Watch/Watch", requests).await;
    while let Ok(Some(_)) = stream.message().await {
        responses.add_permits(1);
    }
}
