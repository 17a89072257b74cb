//! Watches and lease renewals, which use one stream for many messages.

use std::sync::Arc;

use actd_client::pb::etcdserverpb::LeaseKeepAliveRequest;
use bytes::Bytes;
use prost::Message;
use tokio::{
    sync::mpsc::{self, UnboundedSender},
    task::JoinHandle,
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use crate::harness::requests::{grant, key, lease_id, put};
use crate::harness::{
    Call, Cluster, Connections, Latencies, Options, Pace, Probe, RawClient, Stop, Watchers, cpu_micros, measure_rounds,
    run_clients, sleep, stride,
};

pub const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const LEASE_TTL_SECONDS: i64 = 3_600;

/// CPU time per event, if all watchers watch the same key.
pub fn watch_cpu(options: &Options, streams: usize, watchers_per_stream: usize) -> Vec<Vec<f64>> {
    let clusters = Cluster::start_each(options, 1);
    let connections = Connections::open_each(&clusters, streams);
    let open = |connections| Watchers::open(connections, options.pick(10, streams), watchers_per_stream, |_| key(0));
    let watchers: Vec<Watchers> = connections.iter().map(open).collect();
    cpu_per_event(options, &clusters, &connections, &watchers, &put(0, options.value_bytes), Pace::Continuous)
}

/// CPU time per event, if each watcher of a large value has a connection of its own.
pub fn fan_out_cpu(options: &Options, clients: usize, value_bytes: usize) -> Vec<Vec<f64>> {
    let (clusters, clients) = (Cluster::start_each(options, 1), options.pick(3, clients));
    let connections = Vec::from_iter(clusters.iter().map(|cluster| Connections::open_exactly(cluster, clients)));
    let watchers =
        Vec::from_iter(connections.iter().map(|connections| Watchers::open(connections, clients, 1, |_| key(0))));
    cpu_per_event(options, &clusters, &connections, &watchers, &put(0, value_bytes), Pace::Continuous)
}

/// Sends puts one after another. Each put waits until all watchers have received the event of the previous one, so each
/// response contains exactly one event.
pub fn cpu_per_event(
    options: &Options,
    clusters: &[Cluster],
    writers: &[Connections],
    watchers: &[Watchers],
    put: &Call,
    pace: Pace,
) -> Vec<Vec<f64>> {
    let totals = measure_rounds(options, clusters, |i| {
        Probe::new(pace, Stop::after(options.round_time)).repeat_blocking(|| {
            writers[i].send(put);
            watchers[i].wait_for_all();
        })
    });
    vec![totals.iter().zip(watchers).map(|(puts, watchers)| puts.cpu_micros() / watchers.count as f64).collect()]
}

/// CPU time per renewal. Each client has one stream, and renews all leases in turn.
pub fn lease_cpu(options: &Options, clients: usize) -> Vec<Vec<f64>> {
    let renewals: Arc<[Bytes]> = (0..options.keys).map(renewal).collect();
    cpu_per_renewal(options, clients, options.keys, |connections, first, probe| {
        connections.spawn(first, |client| renew(client, Arc::clone(&renewals), first, probe))
    })
}

/// Grants leases, and measures clients that renew them. `start` starts one client.
pub fn cpu_per_renewal(
    options: &Options,
    clients: usize,
    leases: usize,
    start: impl Fn(&Connections, usize, Probe) -> JoinHandle<Latencies>,
) -> Vec<Vec<f64>> {
    let clusters = Cluster::start_each(options, 1);
    let connections = Connections::open_each(&clusters, clients);
    connections.iter().for_each(|connections| connections.send_all(leases, |i| grant(i, LEASE_TTL_SECONDS)));
    let totals = measure_rounds(options, &clusters, |i| {
        run_clients(clients, |client, probe| start(&connections[i], client, probe), || sleep(options.round_time))
    });
    vec![cpu_micros(&totals)]
}

pub fn renewal(i: usize) -> Bytes {
    LeaseKeepAliveRequest { id: lease_id(i) }.encode_to_vec().into()
}

/// Sends renewals in a closed loop. Returns their latencies.
async fn renew(mut client: RawClient, renewals: Arc<[Bytes]>, first: usize, mut probe: Probe) -> Latencies {
    let mut cycle = stride(&renewals, first);
    let mut next = || cycle.next().expect("the renewals repeat");
    let (requests, mut responses) = open(&mut client, KEEP_ALIVE, next()).await;
    while probe.next_turn().await {
        // The first renewal has opened the stream.
        if probe.latencies.count() > 0 {
            requests.send(next().clone()).expect("the stream is open");
        }
        probe.time(responses.message()).await.expect("the renewal succeeds").expect("the stream is open");
    }
    probe.latencies
}

/// Opens a stream and sends its first message.
pub async fn open(
    client: &mut RawClient,
    path: &'static str,
    first: &Bytes,
) -> (UnboundedSender<Bytes>, Streaming<Bytes>) {
    let (requests, outgoing) = mpsc::unbounded_channel();
    requests.send(first.clone()).expect("the receiver exists");
    (requests, client.open_stream(path, UnboundedReceiverStream::new(outgoing)).await)
}
