//! Watches and lease renewals, which use one stream for many messages.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, WatchCreateRequest, WatchRequest, watch_request::RequestUnion,
};
use bytes::Bytes;
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::{StreamExt, wrappers::UnboundedReceiverStream};

use crate::{
    client::{Call, Client, Connections, within_timeout},
    cluster::{Cluster, start_each},
    load::{Measurement, Stop, alternate, cpu_micros, nanos_since, run_clients, sleep, stride},
    options::Options,
    requests::{key, put},
};

pub const LEASE_TTL_SECONDS: i64 = 3_600;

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
async fn count_responses(mut client: Client, requests: Vec<Bytes>, responses: Arc<Semaphore>) {
    let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
    let mut stream = client.open_stream("/etcdserverpb.Watch/Watch", requests).await;
    while let Ok(Some(_)) = stream.message().await {
        responses.add_permits(1);
    }
}

/// CPU time per event, if all watchers watch the same key.
pub fn watch_cpu(options: &Options, streams: usize, watchers_per_stream: usize) -> Vec<Vec<f64>> {
    let clusters = start_each(options, 1);
    let connections = Connections::open_each(&clusters, streams);
    let open =
        |connections| Watchers::open(connections, options.stream_count(streams), watchers_per_stream, |_| key(0));
    let watchers: Vec<Watchers> = connections.iter().map(open).collect();
    let put = put(0, options.value_bytes);
    let totals = alternate(options, &clusters, |server_index| {
        let (connections, watchers) = (&connections[server_index], &watchers[server_index]);
        measure_events(&clusters[server_index], connections, watchers, &put, options.args.round_time, Duration::ZERO)
    });
    vec![cpu_micros(&totals)]
}

/// Sends puts one after another, at most one in each `interval`. Each put waits until all watchers have received the
/// event of the previous one, so each response contains exactly one event.
pub fn measure_events(
    cluster: &Cluster,
    connections: &Connections,
    watchers: &Watchers,
    put: &Call,
    round_time: Duration,
    interval: Duration,
) -> Measurement {
    let mut measurement = Measurement::of(cluster, || {
        let (mut latencies, end) = (Vec::new(), Instant::now() + round_time);
        while Instant::now() < end {
            let start = Instant::now();
            connections.send(put);
            watchers.wait_for_all();
            latencies.push(nanos_since(start));
            sleep(interval.saturating_sub(start.elapsed()));
        }
        latencies
    });
    measurement.operations *= watchers.count;
    measurement
}

/// CPU time per renewal. Each client has one stream, and renews all leases in turn.
pub fn lease_cpu(options: &Options, clients: usize) -> Vec<Vec<f64>> {
    let clusters = start_each(options, 1);
    let connections = Connections::open_each(&clusters, clients);
    let grant = |i| LeaseGrantRequest { id: i as i64 + 1, ttl: LEASE_TTL_SECONDS };
    for connections in &connections {
        connections.send_all(options.keys, move |i| Call::new("/etcdserverpb.Lease/LeaseGrant", &grant(i)));
    }
    let renewal = |i| LeaseKeepAliveRequest { id: i as i64 + 1 }.encode_to_vec().into();
    let renewals: Arc<[Bytes]> = (0..options.keys).map(renewal).collect();
    let totals = alternate(options, &clusters, |server_index| {
        let start = |first, stop| {
            let renewals = Arc::clone(&renewals);
            connections[server_index].spawn(first, move |client| renew(client, renewals, first, stop))
        };
        Measurement::of(&clusters[server_index], || run_clients(clients, start, || sleep(options.args.round_time)))
    });
    vec![cpu_micros(&totals)]
}

/// Sends renewals in a closed loop. Returns their latencies.
async fn renew(mut client: Client, renewals: Arc<[Bytes]>, first: usize, stop: Stop) -> Vec<u32> {
    let (requests, outgoing) = mpsc::unbounded_channel();
    let mut cycle = stride(&renewals, first).cloned();
    let mut send_next = || requests.send(cycle.next().expect("the renewals repeat")).expect("the stream is open");
    send_next();
    let path = "/etcdserverpb.Lease/LeaseKeepAlive";
    let mut stream = client.open_stream(path, UnboundedReceiverStream::new(outgoing)).await;
    let (mut latencies, mut start) = (Vec::new(), Instant::now());
    loop {
        stream.message().await.expect("the renewal succeeds").expect("the stream is open");
        latencies.push(nanos_since(start));
        if stop.requested() {
            return latencies;
        }
        start = Instant::now();
        send_next();
    }
}
