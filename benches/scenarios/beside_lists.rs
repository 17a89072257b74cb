//! Latency of short requests on a connection that also carries large responses, compared with etcd.
//!
//! Kubernetes has one connection for each resource, so it writes and gets objects while it lists or watches others of
//! their kind.

use std::{
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use actd_client::pb::etcdserverpb::{LeaseKeepAliveRequest, WatchCreateRequest};
use bytes::{BufMut, Bytes, BytesMut};
use common::{
    Client, Server,
    calls::{WatchStream, get, get_range, put},
};
use http_body_util::{BodyExt, Full};
use prost::Message;
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{body::Body, codegen::Service, transport::Channel};

use crate::harness::{
    Cluster, Column::Number, Column::Text, Latencies, MIB, Measurement, Options, Pace, Probe, SERVERS, Stop, Table,
    alternate, connect_like_go, format_ratio, requests::fill_prefix,
};

const WATCHED_VALUE_BYTES: usize = 256;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Put,
    Get,
    KeepAlive,
}

/// The kind of large responses on the same connection, and the number of clients that request them.
#[derive(Clone, Copy, Debug)]
enum BulkTraffic {
    Lists(usize),
    /// Each client starts a watch at the first revision. After receiving all events, it starts a new one.
    Watches(usize),
}

pub fn run(options: &Options) {
    let (keys, value_bytes) = (options.keys, options.number("--value-bytes", 1_000, 1_000));
    let watched_keys = options.number("--watched", 100, 150_000);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("create the runtime");
    let clusters = SERVERS.map(|name| Cluster::start(options, &options.program(name), 1, &[]));
    for (name, server) in SERVERS.iter().zip(clusters.iter().map(Cluster::leader)) {
        println!("{name}: {} on {}", server.version(), server.endpoint());
        runtime.block_on(async {
            let mut client = Client::connect(server).await;
            fill_prefix(&mut client, "/listed/", keys, value_bytes).await;
            fill_prefix(&mut client, "/watched/", watched_keys, WATCHED_VALUE_BYTES).await;
        });
    }
    println!("lists: {keys} keys of {value_bytes} B; watches: {watched_keys} keys of {WATCHED_VALUE_BYTES} B");
    let mut columns = vec![Text("row", 28), Text("server", 6)];
    columns.extend(["op/s", "p50 µs", "p99 µs", "large, MiB/s"].map(|title| Number(title, 12)));
    let mut table = Table::begin(&columns);
    for (operation, traffic) in rows(options) {
        let mut bulk_bytes = [0; 2];
        let totals = alternate(options, &clusters, |i| {
            let bulk = runtime.block_on(BulkClients::start(clusters[i].leader(), traffic, watched_keys));
            Measurement::of(&clusters[i], || {
                let (client, bytes_before) = (Client::from_channel(bulk.channel.clone()), bulk.bytes.load(Relaxed));
                let probe = runtime.spawn(short_requests(client, operation, options.round_time));
                let latencies = runtime.block_on(probe).expect("the client does not panic");
                bulk_bytes[i] += bulk.bytes.load(Relaxed) - bytes_before;
                latencies
            })
        });
        let [actd, etcd] = [0, 1].map(|i| {
            let [p50, p99] = [50, 99].map(|percent| totals[i].latencies.percentile_ms(percent) * 1e3);
            [totals[i].rate(), p50, p99, bulk_bytes[i] as f64 / MIB / totals[i].duration.as_secs_f64()]
        });
        let mut print = |server: &str, [rate, p50, p99, bulk]: [String; 4]| {
            table.add(&[format!("{operation:?} with {traffic:?}"), server.to_owned(), rate, p50, p99, bulk]);
        };
        print("actd", actd.map(|value| format!("{value:.0}")));
        print("etcd", etcd.map(|value| format!("{value:.0}")));
        print("ratio", std::array::from_fn(|i| format_ratio(actd[i], etcd[i])));
    }
}

fn rows(options: &Options) -> Vec<(Operation, BulkTraffic)> {
    let mut rows = Vec::new();
    for operation in [Operation::Put, Operation::Get, Operation::KeepAlive] {
        rows.extend(options.list("--listers", "0,2,10").into_iter().map(|n| (operation, BulkTraffic::Lists(n))));
    }
    rows.extend(options.list("--watchers", "10").into_iter().map(|n| (Operation::Put, BulkTraffic::Watches(n))));
    rows
}

/// Clients that request large responses on one connection, until they are dropped.
struct BulkClients {
    channel: Channel,
    /// Size of the received lists or events.
    bytes: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

impl BulkClients {
    /// Returns when the first data has arrived.
    async fn start(server: &Server, traffic: BulkTraffic, watched_keys: usize) -> Self {
        let channel = connect_like_go(&server.endpoint(), Ipv4Addr::LOCALHOST).await;
        let (client, bytes) = (Client::from_channel(channel.clone()), Arc::new(AtomicU64::new(0)));
        let tasks: JoinSet<()> = match traffic {
            BulkTraffic::Lists(n) => (0..n).map(|_| request_lists(channel.clone(), bytes.clone())).collect(),
            BulkTraffic::Watches(n) => {
                (0..n).map(|_| request_watches(client.clone(), watched_keys, bytes.clone())).collect()
            }
        };
        while !tasks.is_empty() && bytes.load(Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        Self { channel, bytes, _tasks: tasks }
    }
}

/// Sends requests one after another.
async fn short_requests(mut client: Client, operation: Operation, period: Duration) -> Latencies {
    let mut probe = Probe::new(Pace::Continuous, Stop::after(period));
    let id = client.grant(600).await;
    let (renewals, outgoing) = tokio::sync::mpsc::unbounded_channel();
    renewals.send(LeaseKeepAliveRequest { id }).expect("the receiver exists");
    let responses = client.lease.lease_keep_alive(UnboundedReceiverStream::new(outgoing)).await;
    let mut responses = responses.expect("the stream opens").into_inner();
    responses.message().await.expect("the renewal succeeds");

    let value = Bytes::from(vec![b'v'; 256]);
    while probe.next_turn().await {
        let key = format!("/short/{:04}", probe.latencies.count() % 1_000);
        match operation {
            Operation::Put => _ = probe.time(client.put(put(key, value.clone()))).await.expect("the put succeeds"),
            Operation::Get => _ = probe.time(client.range(get(key))).await.expect("the get succeeds"),
            Operation::KeepAlive => {
                let renew = async {
                    renewals.send(LeaseKeepAliveRequest { id }).expect("the stream is open");
                    responses.message().await
                };
                probe.time(renew).await.expect("the renewal succeeds").expect("the stream is open");
            }
        }
    }
    probe.latencies
}

/// Lists all keys in a loop. The responses are not decoded, so the client needs little CPU time.
async fn request_lists(mut channel: Channel, bytes: Arc<AtomicU64>) {
    let request = get_range("/listed/", "/listed0").encode_to_vec();
    let mut message = BytesMut::new();
    message.put_u8(0);
    message.put_u32(request.len() as u32);
    message.put_slice(&request);
    loop {
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await.expect("the connection is open");
        let request = http::Request::post("/etcdserverpb.KV/Range")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Body::new(Full::new(Bytes::copy_from_slice(&message))))
            .expect("the request is valid");
        let mut answer = channel.call(request).await.expect("the request succeeds").into_body();
        while let Some(frame) = answer.frame().await {
            let data = frame.expect("the response is complete").into_data().unwrap_or_default();
            bytes.fetch_add(data.len() as u64, Relaxed);
        }
    }
}

/// Repeatedly watches all keys from the first revision on.
async fn request_watches(client: Client, watched_keys: usize, bytes: Arc<AtomicU64>) {
    loop {
        let range = get_range("/watched/", "/watched0");
        let (key, range_end) = (range.key, range.range_end);
        let create = WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
        let (mut stream, mut event_count) = (WatchStream::with_watcher(&client, create).await, 0);
        while event_count < watched_keys {
            let response = stream.message().await.expect("no error").expect("the stream is open");
            event_count += response.events.len();
            bytes.fetch_add(response.encoded_len() as u64, Relaxed);
        }
    }
}
