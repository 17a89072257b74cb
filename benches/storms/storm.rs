//! The greedy clients. All of them use the same address.

use std::{
    net::Ipv4Addr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{RangeRequest, WatchCreateRequest};
use common::{
    Client, EventRecord, Server,
    calls::{Op, WatchStream, get_range, put, unconditional_txn},
    raw::RawCodec,
};
use futures_util::future::{BoxFuture, join_all};
use tokio::task::JoinSet;
use tonic::{
    Request, Status,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Channel, Endpoint},
};

use crate::{comparison::Args, disk::Disk};

pub const GREEDY_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);
/// The prefix that has a budget.
pub const FULL_PREFIX: &str = "/full/";
/// Number of clients that write to this prefix, and their pause after each put.
const FULL_PREFIX_WRITERS: usize = 12;
const FULL_PREFIX_PAUSE: Duration = Duration::from_millis(10);
/// Number of changes that each new watcher must receive.
const MISSED_CHANGES: usize = 100;
const WATCHES_PER_CONNECTION: usize = 100;
/// Number of connections for many puts.
const PUT_CONNECTIONS: usize = 30;
const BIG_VALUE_BYTES: usize = 1 << 20;
/// Number of large values that are sent at the same time.
const BIG_PUTS: usize = 10;
const PUTS_PER_TXN: usize = 100;

/// The sizes of all storms.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    pub quiet_clients: usize,
    /// Number of keys that are listed and watched.
    pub keys: usize,
    listers: usize,
    watches: usize,
    puts: usize,
    /// How long the disk of the leader stands still.
    pub stall: Duration,
}

impl Sizes {
    pub fn parse(args: &Args) -> Self {
        Self {
            quiet_clients: args.number("--quiet", 10, 50),
            keys: args.number("--keys", 2_000, 100_000),
            listers: args.number("--listers", 10, 100),
            watches: args.number("--watches", 100, 10_000),
            puts: args.number("--puts", 500, 5_000),
            stall: Duration::from_secs(args.number("--stall-seconds", 3, 10) as u64),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storm {
    Lists,
    Watches,
    Puts,
    BigValues,
    StalledDisk,
    FullPrefix,
}

impl Storm {
    pub const ALL: [Self; 6] =
        [Self::Lists, Self::Watches, Self::Puts, Self::BigValues, Self::StalledDisk, Self::FullPrefix];

    pub fn name(self) -> &'static str {
        match self {
            Self::Lists => "endless lists",
            Self::Watches => "watches reconnect",
            Self::Puts => "many puts at once",
            Self::BigValues => "values of 1 MiB",
            Self::StalledDisk => "leader's disk stalls",
            Self::FullPrefix => "a prefix is full",
        }
    }
}

/// The clients of a storm, which work until [`Greedy::finish`].
pub struct Greedy {
    tasks: JoinSet<()>,
    stop: Arc<AtomicBool>,
    /// Number of successful requests, or of received events.
    done: Arc<AtomicU64>,
    refused: Arc<Refused>,
    started: Instant,
    /// Number of events that all watchers together must receive.
    expected: Option<u64>,
    /// Time from the start until the last watcher had all its events, in milliseconds.
    caught_up_ms: Arc<AtomicU64>,
}

/// Requests that the server has refused.
#[derive(Default)]
struct Refused {
    count: AtomicU64,
    first_error: OnceLock<String>,
}

pub async fn start(storm: Storm, endpoints: Vec<String>, sizes: Sizes, disk: Option<Arc<Disk>>) -> Greedy {
    let mut greedy = Greedy {
        tasks: JoinSet::new(),
        stop: Arc::default(),
        done: Arc::default(),
        refused: Arc::default(),
        started: Instant::now(),
        expected: None,
        caught_up_ms: Arc::default(),
    };
    match storm {
        Storm::Lists => {
            for endpoint in endpoints.iter().cycle().take(sizes.listers) {
                greedy.repeat(list(connect(endpoint, GREEDY_ADDRESS).await));
            }
        }
        Storm::Watches => greedy.watch(&endpoints, sizes).await,
        Storm::Puts => {
            for endpoint in endpoints.iter().cycle().take(PUT_CONNECTIONS) {
                // With an adaptive window, the HTTP/2 library would end the connection if many responses arrive at once.
                let client = Client::from_channel(endpoint_from(endpoint, GREEDY_ADDRESS).connect_lazy());
                greedy.repeat(puts(client, sizes.puts / PUT_CONNECTIONS, 100, greedy.refused.clone()));
            }
        }
        Storm::BigValues => {
            let client = Client::from_channel(connect(&endpoints[0], GREEDY_ADDRESS).await);
            greedy.repeat(puts(client, BIG_PUTS, BIG_VALUE_BYTES, greedy.refused.clone()));
        }
        Storm::StalledDisk => {
            let disk = disk.expect("this storm has a disk");
            disk.freeze();
            greedy.tasks.spawn(async move {
                tokio::time::sleep(sizes.stall).await;
                disk.unfreeze();
            });
        }
        Storm::FullPrefix => {
            for (writer, endpoint) in endpoints.iter().cycle().take(FULL_PREFIX_WRITERS).enumerate() {
                let client = Client::from_channel(connect(endpoint, GREEDY_ADDRESS).await);
                greedy.repeat(new_keys(client, writer, greedy.refused.clone()));
            }
        }
    }
    greedy
}

/// Writes the keys for [`Storm::Lists`].
pub async fn load_keys(server: &Server, keys: usize) {
    let mut client = Client::connect(server).await;
    let puts: Vec<_> = (0..keys).map(|i| put(format!("/registry/pods/{i:08}"), vec![b'v'; 200]).op()).collect();
    for puts in puts.chunks(PUTS_PER_TXN) {
        client.txn(unconditional_txn(puts)).await.expect("the puts succeed");
    }
}

/// Connects from a local address, by which the server recognises the client.
pub async fn connect(endpoint: &str, address: Ipv4Addr) -> Channel {
    endpoint_from(endpoint, address)
        .http2_adaptive_window(true)
        .connect()
        .await
        .expect("the server accepts connections")
}

fn endpoint_from(endpoint: &str, address: Ipv4Addr) -> Endpoint {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("the address is valid");
    endpoint.local_address(Some(address.into())).tcp_nodelay(true)
}

/// Lists all keys. The response is not decoded, so the client needs little CPU time. Returns 1.
fn list(channel: Channel) -> impl FnMut() -> BoxFuture<'static, u64> + Send {
    let client = Grpc::new(channel).max_decoding_message_size(usize::MAX);
    let request: RangeRequest = get_range("/registry/pods/", "/registry/pods0");
    let message = bytes::Bytes::from(prost::Message::encode_to_vec(&request));
    move || {
        let (mut client, message) = (client.clone(), message.clone());
        Box::pin(async move {
            client.ready().await.expect("the connection is open");
            let path = PathAndQuery::from_static("/etcdserverpb.KV/Range");
            u64::from(client.unary(Request::new(message), path, RawCodec).await.is_ok())
        })
    }
}

/// Sends many puts at once. Returns the number of successful ones.
fn puts(
    client: Client,
    count: usize,
    value_bytes: usize,
    refused: Arc<Refused>,
) -> impl FnMut() -> BoxFuture<'static, u64> + Send {
    let value = bytes::Bytes::from(vec![b'v'; value_bytes]);
    move || {
        let (client, value, refused) = (client.clone(), value.clone(), refused.clone());
        let send = move |i| {
            let (mut client, value) = (client.clone(), value.clone());
            async move { client.put(put(format!("/registry/events/{i}"), value)).await }
        };
        Box::pin(async move {
            let results = join_all((0..count).map(send)).await;
            let succeeded = results.iter().filter(|result| result.is_ok()).count();
            results.iter().filter_map(|result| result.as_ref().err()).for_each(|error| refused.add(error));
            succeeded as u64
        })
    }
}

/// Puts a new key below [`FULL_PREFIX`]. Returns 1 if this succeeds.
fn new_keys(client: Client, writer: usize, refused: Arc<Refused>) -> impl FnMut() -> BoxFuture<'static, u64> + Send {
    let mut count = 0;
    move || {
        count += 1;
        let (mut client, refused) = (client.clone(), refused.clone());
        let request = put(format!("{FULL_PREFIX}{writer}/{count}"), "v");
        Box::pin(async move {
            let result = client.put(request).await.inspect_err(|error| refused.add(error));
            tokio::time::sleep(FULL_PREFIX_PAUSE).await;
            u64::from(result.is_ok())
        })
    }
}

impl Refused {
    fn add(&self, error: &Status) {
        self.count.fetch_add(1, Relaxed);
        self.first_error.get_or_init(|| error.message().to_owned());
    }
}

impl Greedy {
    /// Repeats `work` until the storm ends.
    fn repeat(&mut self, mut work: impl FnMut() -> BoxFuture<'static, u64> + Send + 'static) {
        let (stop, done) = (self.stop.clone(), self.done.clone());
        self.tasks.spawn(async move {
            while !stop.load(Relaxed) {
                done.fetch_add(work().await, Relaxed);
            }
        });
    }

    /// Creates all watches at once. They begin at an old revision.
    async fn watch(&mut self, endpoints: &[String], sizes: Sizes) {
        let mut client = Client::from_channel(connect(&endpoints[0], GREEDY_ADDRESS).await);
        let start_revision = client.revision().await + 1;
        for i in 0..MISSED_CHANGES {
            client.set(format!("/watched/{i}"), "v").await;
        }
        self.expected = Some((sizes.watches * MISSED_CHANGES) as u64);
        for (n, endpoint) in endpoints.iter().cycle().take(sizes.watches.div_ceil(WATCHES_PER_CONNECTION)).enumerate() {
            let client = Client::from_channel(connect(endpoint, GREEDY_ADDRESS).await);
            for _ in 0..WATCHES_PER_CONNECTION.min(sizes.watches - n * WATCHES_PER_CONNECTION) {
                let (client, done) = (client.clone(), self.done.clone());
                let (started, caught_up_ms) = (self.started, self.caught_up_ms.clone());
                self.tasks.spawn(async move {
                    let range = get_range("/watched/", "/watched0");
                    let (key, range_end) = (range.key, range.range_end);
                    let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
                    let mut stream = WatchStream::with_watcher(&client, create).await;
                    let mut received = 0;
                    while received < MISSED_CHANGES {
                        let events = stream.message().await.expect("no error").expect("the stream is open").events;
                        for event in &events {
                            let key = EventRecord::decode_raw(event).kv.expect("an event has a key").key;
                            assert_eq!(key, format!("/watched/{received}"), "an event is missing or repeated");
                            received += 1;
                        }
                        done.fetch_add(events.len() as u64, Relaxed);
                    }
                    caught_up_ms.fetch_max(started.elapsed().as_millis() as u64, Relaxed);
                });
            }
        }
    }

    /// Ends the storm. Returns its results.
    pub async fn finish(mut self) -> String {
        self.stop.store(true, Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.expect("the client does not panic");
        }
        let (done, seconds) = (self.done.load(Relaxed), self.started.elapsed().as_secs_f64());
        match (self.expected, self.refused.count.load(Relaxed)) {
            (Some(expected), _) => {
                format!("; {done} of {expected} events after {} ms", self.caught_up_ms.load(Relaxed))
            }
            (None, 0) => format!("; {:.1} requests/s", done as f64 / seconds),
            (None, refused) => {
                let error = self.refused.first_error.get().map_or("", String::as_str);
                format!("; {:.1} requests/s, {refused} refused ({error})", done as f64 / seconds)
            }
        }
    }
}
