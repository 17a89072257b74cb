//! Three loads of etcd's tool `benchmark`. The sizes are the defaults of the tool, except for the number of clients that
//! renew leases.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, WatchCreateRequest, WatchRequest, WatchResponse,
    watch_request::RequestUnion,
};
use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc::{self, UnboundedSender};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use crate::{
    client::{Call, Client, Connections, join},
    cluster::start_each,
    load::{Measurement, Stop, alternate, closed_loop, cpu_micros, nanos_since, run_clients, sleep},
    options::Options,
    requests::{get, key, put},
    streams::{LEASE_TTL_SECONDS, Watchers, measure_events},
};

const VALUE_BYTES: usize = 32;
/// Number of old events that each watcher of `watch-get` receives.
const OLD_EVENTS: usize = 8;

/// CPU time per renewal. Each of 100 clients has one lease, and opens a new stream for each renewal.
pub fn lease_keepalive(options: &Options) -> Vec<Vec<f64>> {
    let clients = options.stream_count(100);
    let clusters = start_each(options, 1);
    let connections = Connections::open_each(&clusters, clients);
    let lease_id = |client: usize| client as i64 + 1;
    let grant = move |client| LeaseGrantRequest { id: lease_id(client), ttl: LEASE_TTL_SECONDS };
    for connections in &connections {
        connections.send_all(clients, move |client| Call::new("/etcdserverpb.Lease/LeaseGrant", &grant(client)));
    }
    let totals = alternate(options, &clusters, |server_index| {
        let start =
            |i, stop| connections[server_index].spawn(i, |client| renew_on_new_streams(client, lease_id(i), stop));
        Measurement::of(&clusters[server_index], || run_clients(clients, start, || sleep(options.args.round_time)))
    });
    vec![cpu_micros(&totals)]
}

/// Renews a lease in a closed loop. Returns the latencies.
async fn renew_on_new_streams(mut client: Client, id: i64, stop: Stop) -> Vec<u32> {
    let renewal = Bytes::from(LeaseKeepAliveRequest { id }.encode_to_vec());
    let mut latencies = Vec::new();
    loop {
        let start = Instant::now();
        let (requests, mut responses) = open(&mut client, "/etcdserverpb.Lease/LeaseKeepAlive", &renewal).await;
        responses.message().await.expect("the renewal succeeds").expect("the stream is open");
        latencies.push(nanos_since(start));
        drop(requests);
        responses.message().await.expect("the stream ends without an error");
        if stop.requested() {
            return latencies;
        }
    }
}

/// CPU time per event, with 100 puts per second. One connection has 10 streams with 10 watchers each.
pub fn watch_latency(options: &Options) -> Vec<Vec<f64>> {
    const PUT_INTERVAL: Duration = Duration::from_millis(10);
    let clusters = start_each(options, 1);
    let [readers, writers] = [(); 2].map(|()| Connections::open_each(&clusters, 1));
    let watchers: Vec<Watchers> = readers.iter().map(|reader| Watchers::open(reader, 10, 10, |_| key(0))).collect();
    let put = put(0, VALUE_BYTES);
    let totals = alternate(options, &clusters, |i| {
        measure_events(&clusters[i], &writers[i], &watchers[i], &put, options.args.round_time, PUT_INTERVAL)
    });
    vec![cpu_micros(&totals)]
}

/// CPU time per watcher, while 10,000 watchers on one stream start at an old revision. Includes the serializable gets
/// that another client sends meanwhile.
pub fn watch_get(options: &Options) -> Vec<Vec<f64>> {
    /// Time in which a server removes the watchers of the closed stream.
    const CLEANUP_TIME: Duration = Duration::from_millis(200);
    let watchers = options.stream_count(10_000);
    let clusters = start_each(options, 1);
    let [watching, reading] = [(); 2].map(|()| Connections::open_each(&clusters, 1));
    watching.iter().for_each(|connections| connections.send_all(OLD_EVENTS, |_| put(0, 1)));
    let gets: Arc<[Call]> = [get(1, true)].into();
    let totals = alternate(options, &clusters, |i| {
        let mut measurement = Measurement::of(&clusters[i], || {
            let watch = || _ = join(vec![watching[i].spawn(0, |client| watch_old_events(client, watchers))]);
            let latencies = closed_loop(&reading[i], 1, &gets, watch);
            sleep(CLEANUP_TIME);
            latencies
        });
        measurement.operations = watchers;
        measurement
    });
    vec![cpu_micros(&totals)]
}

/// Creates watchers on a new stream, and waits until they have received all old events. Like etcd's client, it requests
/// the next watcher only after the server has confirmed the previous one.
async fn watch_old_events(mut client: Client, watchers: usize) {
    let create = WatchCreateRequest { key: key(0).into(), start_revision: 1, ..Default::default() };
    let create = Bytes::from(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec());
    let (requests, mut responses) = open(&mut client, "/etcdserverpb.Watch/Watch", &create).await;
    let (mut requested, mut events) = (1, 0);
    while events < watchers * OLD_EVENTS {
        let response = responses.message().await.expect("the watch succeeds").expect("the stream is open");
        let response = WatchResponse::decode(response).expect("the response is valid");
        assert!(!response.canceled, "the server has canceled a watcher: {}", response.cancel_reason);
        events += response.events.len();
        if response.created && requested < watchers {
            requests.send(create.clone()).expect("the stream is open");
            requested += 1;
        }
    }
}

/// Opens a stream and sends its first message.
async fn open(client: &mut Client, path: &'static str, first: &Bytes) -> (UnboundedSender<Bytes>, Streaming<Bytes>) {
    let (requests, outgoing) = mpsc::unbounded_channel();
    requests.send(first.clone()).expect("the receiver exists");
    (requests, client.open_stream(path, UnboundedReceiverStream::new(outgoing)).await)
}
