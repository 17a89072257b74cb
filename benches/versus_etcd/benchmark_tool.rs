//! Three loads of etcd's tool `benchmark`. The sizes are the defaults of the tool, except for the number of clients
//! that renew leases.

use std::{sync::Arc, time::Duration};

use actd_client::pb::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion};
use bytes::Bytes;
use prost::Message;

use crate::harness::requests::{get, key, put};
use crate::harness::{
    Call, Cluster, Connections, Latencies, Options, Pace, Probe, RawClient, Watchers, closed_loop, join,
    measure_rounds, sleep,
};
use crate::streams::{KEEP_ALIVE, cpu_per_event, cpu_per_renewal, open, renewal};

const VALUE_BYTES: usize = 32;
/// Number of old events that each watcher of `watch-get` receives.
const OLD_EVENTS: usize = 8;

/// CPU time per renewal. Each of 100 clients has one lease, and opens a new stream for each renewal.
pub fn lease_keepalive(options: &Options) -> Vec<Vec<f64>> {
    let clients = options.pick(10, 100);
    cpu_per_renewal(options, clients, clients, |connections, i, probe| {
        connections.spawn(i, |client| renew_on_new_streams(client, renewal(i), probe))
    })
}

/// Renews a lease in a closed loop. Returns the latencies.
async fn renew_on_new_streams(mut client: RawClient, renewal: Bytes, mut probe: Probe) -> Latencies {
    while probe.next_turn().await {
        let renew = async {
            let (requests, mut responses) = open(&mut client, KEEP_ALIVE, &renewal).await;
            responses.message().await.expect("the renewal succeeds").expect("the stream is open");
            drop(requests);
            responses.message().await.expect("the stream ends without an error");
        };
        probe.time(renew).await;
    }
    probe.latencies
}

/// CPU time per event, with 100 puts per second. One connection has 10 streams with 10 watchers each.
pub fn watch_latency(options: &Options) -> Vec<Vec<f64>> {
    const PACE: Pace = Pace::Interval(Duration::from_millis(10));
    let clusters = Cluster::start_each(options, 1);
    let [readers, writers] = [(); 2].map(|()| Connections::open_each(&clusters, 1));
    let watchers: Vec<Watchers> = readers.iter().map(|reader| Watchers::open(reader, 10, 10, |_| key(0))).collect();
    cpu_per_event(options, &clusters, &writers, &watchers, &put(0, VALUE_BYTES), PACE)
}

/// CPU time per watcher, while 10,000 watchers on one stream start at an old revision. Includes the serializable gets
/// that another client sends meanwhile.
pub fn watch_get(options: &Options) -> Vec<Vec<f64>> {
    /// Time in which a server removes the watchers of the closed stream.
    const CLEANUP_TIME: Duration = Duration::from_millis(200);
    let watchers = options.pick(10, 10_000);
    let clusters = Cluster::start_each(options, 1);
    let [watching, reading] = [(); 2].map(|()| Connections::open_each(&clusters, 1));
    watching.iter().for_each(|connections| connections.send_all(OLD_EVENTS, |_| put(0, 1)));
    let gets: Arc<[Call]> = [get(1, true)].into();
    let totals = measure_rounds(options, &clusters, |i| {
        let watch = || _ = join(vec![watching[i].spawn(0, |client| watch_old_events(client, watchers))]);
        let latencies = closed_loop(&reading[i], 1, &gets, watch);
        sleep(CLEANUP_TIME);
        latencies
    });
    vec![totals.iter().map(|total| total.cpu_time.as_secs_f64() * 1e6 / (watchers * options.rounds) as f64).collect()]
}

/// Creates watchers on a new stream, and waits until they have received all old events. Like etcd's client, it requests
/// the next watcher only after the server has confirmed the previous one.
async fn watch_old_events(mut client: RawClient, watchers: usize) {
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
