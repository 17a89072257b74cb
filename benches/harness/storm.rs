//! Storms: the loads of greedy clients. All of them use the same address.

use std::{
    net::Ipv4Addr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::WatchCreateRequest;
use common::{
    Client, EventRecord, Server,
    calls::{WatchStream, get_range, put},
};
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tonic::Status;

use super::{Call, Options, RawClient, Stop, connect_like_go, endpoint_from};
use super::{disk::Disk, requests::fill_prefix};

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
    pub fn parse(options: &Options) -> Self {
        Self {
            quiet_clients: options.number("--quiet", 10, 50),
            keys: options.number("--keys", 2_000, 100_000),
            listers: options.number("--listers", 10, 100),
            watches: options.number("--watches", 100, 10_000),
            puts: options.number("--puts", 500, 5_000),
            stall: Duration::from_secs(options.number("--stall-seconds", 3, 10) as u64),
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

/// Writes the keys for [`Storm::Lists`].
pub async fn load_keys(server: &Server, keys: usize) {
    fill_prefix(&mut Client::connect(server).await, "/registry/pods/", keys, 200).await;
}

/// The clients of a storm, which work until [`Greedy::finish`].
pub struct Greedy {
    tasks: JoinSet<()>,
    progress: Arc<Progress>,
    started: Instant,
    /// Number of events that all watchers together must receive.
    expected: Option<usize>,
}

/// The state that all clients of a storm share.
#[derive(Default)]
struct Progress {
    stop: Stop,
    /// Number of successful requests, or of received events.
    done: AtomicU64,
    refused: AtomicU64,
    first_error: OnceLock<String>,
    /// Time from the start until the last watcher had all its events, in milliseconds.
    caught_up_ms: AtomicU64,
}

impl Greedy {
    pub async fn start(storm: Storm, endpoints: Vec<String>, sizes: Sizes, disk: Option<Arc<Disk>>) -> Self {
        let (mut tasks, progress, started) = (JoinSet::new(), Arc::<Progress>::default(), Instant::now());
        let endpoint = |client: usize| &endpoints[client % endpoints.len()];
        let connect = |client| connect_like_go(endpoint(client), GREEDY_ADDRESS);
        // With an adaptive window, the HTTP/2 library would end the connection if many responses arrive at once.
        let connect_for_many_calls =
            |client| Client::from_channel(endpoint_from(endpoint(client), GREEDY_ADDRESS).connect_lazy());
        match storm {
            Storm::Lists => {
                for lister in 0..sizes.listers {
                    tasks.spawn(list(RawClient::new(connect(lister).await), progress.clone()));
                }
            }
            Storm::Watches => {
                let start_revision = write_missed_changes(Client::from_channel(connect(0).await)).await;
                for (connection, first) in (0..sizes.watches).step_by(WATCHES_PER_CONNECTION).enumerate() {
                    let client = connect_for_many_calls(connection);
                    for _ in 0..WATCHES_PER_CONNECTION.min(sizes.watches - first) {
                        tasks.spawn(catch_up(client.clone(), start_revision, started, progress.clone()));
                    }
                }
            }
            Storm::Puts => {
                for connection in 0..PUT_CONNECTIONS {
                    let client = connect_for_many_calls(connection);
                    tasks.spawn(put_at_once(client, sizes.puts / PUT_CONNECTIONS, 100, progress.clone()));
                }
            }
            Storm::BigValues => {
                let client = Client::from_channel(connect(0).await);
                tasks.spawn(put_at_once(client, BIG_PUTS, BIG_VALUE_BYTES, progress.clone()));
            }
            Storm::StalledDisk => {
                let disk = disk.expect("this storm has a disk");
                disk.freeze();
                tasks.spawn(async move {
                    tokio::time::sleep(sizes.stall).await;
                    disk.unfreeze();
                });
            }
            Storm::FullPrefix => {
                for writer in 0..FULL_PREFIX_WRITERS {
                    tasks.spawn(put_new_keys(Client::from_channel(connect(writer).await), writer, progress.clone()));
                }
            }
        }
        let expected = (storm == Storm::Watches).then_some(sizes.watches * MISSED_CHANGES);
        Self { tasks, progress, started, expected }
    }

    /// Ends the storm. Returns its results.
    pub async fn finish(self) -> String {
        let Self { tasks, progress, started, expected } = self;
        progress.stop.request();
        tasks.join_all().await;
        let (done, refused) = (progress.done.load(Relaxed), progress.refused.load(Relaxed));
        let rate = done as f64 / started.elapsed().as_secs_f64();
        match (expected, progress.first_error.get()) {
            (Some(expected), _) => {
                format!("{done} of {expected} events after {} ms", progress.caught_up_ms.load(Relaxed))
            }
            (None, None) => format!("{rate:.1} requests/s"),
            (None, Some(error)) => format!("{rate:.1} requests/s, {refused} refused ({error})"),
        }
    }
}

impl Progress {
    fn count<T>(&self, result: Result<T, Status>) {
        match result {
            Ok(_) => _ = self.done.fetch_add(1, Relaxed),
            Err(error) => {
                self.refused.fetch_add(1, Relaxed);
                self.first_error.get_or_init(|| error.message().to_owned());
            }
        }
    }
}

/// Lists all keys in a loop.
async fn list(mut client: RawClient, progress: Arc<Progress>) {
    let call = Call::range(&get_range("/registry/pods/", "/registry/pods0"));
    while !progress.stop.is_due() {
        progress.count(client.send(&call).await);
    }
}

/// Sends `count` puts at once, in a loop.
async fn put_at_once(client: Client, count: usize, value_bytes: usize, progress: Arc<Progress>) {
    let value = bytes::Bytes::from(vec![b'v'; value_bytes]);
    let send = |i| {
        let (mut client, value) = (client.clone(), value.clone());
        async move { client.put(put(format!("/registry/events/{i}"), value)).await }
    };
    while !progress.stop.is_due() {
        join_all((0..count).map(send)).await.into_iter().for_each(|result| progress.count(result));
    }
}

/// Puts new keys below [`FULL_PREFIX`].
async fn put_new_keys(mut client: Client, writer: usize, progress: Arc<Progress>) {
    for number in (1_u64..).take_while(|_| !progress.stop.is_due()) {
        progress.count(client.put(put(format!("{FULL_PREFIX}{writer}/{number}"), "v")).await);
        tokio::time::sleep(FULL_PREFIX_PAUSE).await;
    }
}

/// Returns the revision of the first change.
async fn write_missed_changes(mut client: Client) -> i64 {
    let first_revision = client.revision().await + 1;
    for i in 0..MISSED_CHANGES {
        client.set(format!("/watched/{i}"), "v").await;
    }
    first_revision
}

/// Watches from an old revision on, until all missed changes have arrived.
async fn catch_up(client: Client, start_revision: i64, started: Instant, progress: Arc<Progress>) {
    let (key, range_end) = ("/watched/".into(), "/watched0".into());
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
        progress.done.fetch_add(events.len() as u64, Relaxed);
    }
    progress.caught_up_ms.fetch_max(started.elapsed().as_millis() as u64, Relaxed);
}
