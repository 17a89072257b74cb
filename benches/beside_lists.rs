//! Latency of short requests on a connection that also carries large responses, compared with etcd. See
//! `benches/scenarios.md`.
//!
//! This is how Kubernetes uses its store: it renews leases and writes objects while it lists or watches other objects
//! on the same connection.

mod comparison;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{LeaseKeepAliveRequest, RequestOp, WatchCreateRequest};
use bytes::{BufMut, Bytes, BytesMut};
use common::{
    Client, Server,
    calls::{Op, WatchStream, get, get_range, put, unconditional_txn},
};
use http_body_util::{BodyExt, Full};
use prost::Message;
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    body::Body,
    codegen::Service,
    transport::{Channel, Endpoint},
};

const PUTS_PER_TXN: usize = 100;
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

fn main() {
    let args = comparison::Args::parse();
    let (keys, value_bytes) = (args.number("--keys", 100, 10_000), args.number("--value-bytes", 1_000, 1_000));
    let watched_keys = args.number("--watched", 100, 150_000);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("create the runtime");
    let names = ["actd", "etcd"];
    let servers = [&args.actd, &args.etcd].map(|program| Server::start_in(&args.data, program, &[]));
    for (name, server) in names.iter().zip(&servers) {
        println!("{name}: {} on {}", server.version(), server.endpoint());
        runtime.block_on(async {
            let mut client = Client::from_channel(connect(server).await);
            put_keys(&mut client, "/listed/", keys, value_bytes).await;
            put_keys(&mut client, "/watched/", watched_keys, WATCHED_VALUE_BYTES).await;
        });
    }
    println!("lists: {keys} keys of {value_bytes} B; watches: {watched_keys} keys of {WATCHED_VALUE_BYTES} B");
    println!("{:<28} {:>6} {:>9} {:>8} {:>8} {:>13}", "", "", "op/s", "p50 µs", "p99 µs", "large, MiB/s");

    let mut cases = Vec::new();
    for operation in [Operation::Put, Operation::Get, Operation::KeepAlive] {
        cases.extend(args.numbers("--listers", "0,2,10").into_iter().map(|n| (operation, BulkTraffic::Lists(n))));
    }
    cases.extend(args.numbers("--watchers", "10").into_iter().map(|n| (Operation::Put, BulkTraffic::Watches(n))));
    for (operation, traffic) in cases {
        let mut measurements = [Measurement::default(), Measurement::default()];
        for round in 0..args.rounds {
            for server_index in [round % 2, 1 - round % 2] {
                let measurement = measure(&servers[server_index], operation, traffic, watched_keys, args.round_time);
                measurements[server_index].add(runtime.block_on(measurement));
            }
        }
        let rows = measurements.map(Measurement::results);
        let name = format!("{operation:?} with {traffic:?}");
        for (server, [rate, p50, p99, bulk]) in names.iter().zip(rows) {
            println!("{name:<28} {server:>6} {rate:>9.0} {p50:>8.0} {p99:>8.0} {bulk:>13.0}");
        }
        let [rate, p50, p99, bulk] = std::array::from_fn(|i| format!("{:.2}×", rows[0][i] / rows[1][i]));
        println!("{:<28} {:>6} {rate:>9} {p50:>8} {p99:>8} {bulk:>13}", "", "ratio");
    }
}

#[derive(Default)]
struct Measurement {
    /// Latencies of the short requests, in nanoseconds.
    latencies: Vec<u32>,
    seconds: f64,
    /// Size of the received lists or events.
    bytes: u64,
}

impl Measurement {
    fn add(&mut self, other: Self) {
        self.latencies.extend(other.latencies);
        self.seconds += other.seconds;
        self.bytes += other.bytes;
    }

    /// Returns the columns of the table: requests per second, p50 and p99 in microseconds, and the throughput of large
    /// responses in MiB/s.
    fn results(mut self) -> [f64; 4] {
        self.latencies.sort_unstable();
        [
            self.latencies.len() as f64 / self.seconds,
            comparison::percentile(&self.latencies, 50),
            comparison::percentile(&self.latencies, 99),
            self.bytes as f64 / self.seconds / f64::from(1 << 20),
        ]
    }
}

/// Connects with the same flow control as Go clients: a window of 64 KiB that grows with the throughput.
async fn connect(server: &Server) -> Channel {
    let endpoint = Endpoint::from_shared(server.endpoint()).expect("the address is valid").http2_adaptive_window(true);
    endpoint.connect().await.expect("the server accepts connections")
}

async fn put_keys(client: &mut Client, prefix: &str, keys: usize, value_bytes: usize) {
    let value = Bytes::from(vec![b'v'; value_bytes]);
    let puts: Vec<RequestOp> = (0..keys).map(|i| put(format!("{prefix}{i:08}"), value.clone()).op()).collect();
    for puts in puts.chunks(PUTS_PER_TXN) {
        client.txn(unconditional_txn(puts)).await.expect("the puts succeed");
    }
}

/// Measures one client that sends requests one after another, with bulk traffic on the same connection.
async fn measure(
    server: &Server,
    operation: Operation,
    traffic: BulkTraffic,
    watched_keys: usize,
    round_time: Duration,
) -> Measurement {
    let channel = connect(server).await;
    let bytes = Arc::new(AtomicU64::new(0));
    let mut tasks = JoinSet::new();
    let bulk_clients = match traffic {
        BulkTraffic::Lists(n) => {
            (0..n).for_each(|_| _ = tasks.spawn(request_lists(channel.clone(), bytes.clone())));
            n
        }
        BulkTraffic::Watches(n) => {
            (0..n).for_each(|_| {
                _ = tasks.spawn(request_watches(Client::from_channel(channel.clone()), watched_keys, bytes.clone()))
            });
            n
        }
    };
    // Begin when the first data of the large responses has arrived.
    while bulk_clients > 0 && bytes.load(Relaxed) == 0 {
        tokio::task::yield_now().await;
    }
    let (start, bytes_before) = (Instant::now(), bytes.load(Relaxed));
    let request_loop = request_loop(Client::from_channel(channel), operation, start + round_time);
    let latencies = tokio::spawn(request_loop).await.expect("the task does not panic");
    Measurement { latencies, seconds: start.elapsed().as_secs_f64(), bytes: bytes.load(Relaxed) - bytes_before }
}

/// Sends requests until `end`. Returns their latencies in nanoseconds.
async fn request_loop(mut client: Client, operation: Operation, end: Instant) -> Vec<u32> {
    let id = client.grant(600).await;
    let (renewals, outgoing) = tokio::sync::mpsc::unbounded_channel();
    renewals.send(LeaseKeepAliveRequest { id }).expect("the receiver exists");
    let responses = client.lease.lease_keep_alive(UnboundedReceiverStream::new(outgoing)).await;
    let mut responses = responses.expect("the stream opens").into_inner();
    responses.message().await.expect("the renewal succeeds");

    let value = Bytes::from(vec![b'v'; 256]);
    let mut latencies = Vec::new();
    loop {
        let start = Instant::now();
        if start >= end {
            return latencies;
        }
        let key = format!("/short/{:04}", latencies.len() % 1_000);
        match operation {
            Operation::Put => _ = client.put(put(key, value.clone())).await.expect("the put succeeds"),
            Operation::Get => _ = client.range(get(key)).await.expect("the get succeeds"),
            Operation::KeepAlive => {
                renewals.send(LeaseKeepAliveRequest { id }).expect("the stream is open");
                responses.message().await.expect("the renewal succeeds").expect("the stream is open");
            }
        }
        latencies.push(u32::try_from(start.elapsed().as_nanos()).unwrap_or(u32::MAX));
    }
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
