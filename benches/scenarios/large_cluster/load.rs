//! The requests of an API server. Writes and gets are sent at scheduled times, and their latency counts from these.
//! Each resource has a connection of its own.

use std::{
    collections::{BTreeSet, HashMap},
    mem::take,
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
    compare::{CompareResult::Equal, TargetUnion::ModRevision},
    watch_request::RequestUnion,
};
use actd_client::pb::record::Event;
use common::{
    Client, Server,
    calls::{Op, compare, conditional_txn, delete, get, get_range, put, range_of, records, text, unconditional_txn},
};
use tokio::{sync::Semaphore, task::JoinSet, time::sleep};
use tokio_stream::StreamExt;
use tonic::Status;

use super::keys::{self, EVENTS, LEASES, PODS};
use crate::harness::{Latencies, requests::PUTS_PER_TXN};

const RETRY_PAUSE: Duration = Duration::from_millis(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Limit for the requests of each kind that are in flight, as in an API server. Waiting for it counts as latency.
const IN_FLIGHT_MAX: usize = 2_000;
const PAGE_KEYS: i64 = 500;
/// The pause between two lists is the time of so many updates of Leases.
const UPDATES_PER_LIST: f64 = 1_000.0;

#[derive(Clone, Copy)]
pub struct Sizes {
    pub objects: usize,
    /// Updates of Leases per second. Pods, events and gets each have a twentieth of this rate.
    pub rate: usize,
    pub watches: usize,
    /// Pods and events live this long.
    pub lifetime: Duration,
}

impl Sizes {
    /// Each node updates its Lease every ten seconds.
    pub fn nodes(self) -> usize {
        10 * self.rate
    }

    /// The number of all writes in a second: Leases, new and deleted pods, and events.
    pub fn writes_per_second(self) -> usize {
        self.rate + 3 * self.rate.div_ceil(20)
    }
}

/// What has happened since it was last taken.
#[derive(Default)]
pub struct Record {
    pub writes: Latencies,
    pub gets: Latencies,
    /// For each event of a put, the time from when the put was due until the watcher has got it.
    pub watch_lags: Latencies,
    pub retries: usize,
}

impl Record {
    pub fn extend(&mut self, other: Self) {
        self.writes.extend(other.writes);
        self.gets.extend(other.gets);
        self.watch_lags.extend(other.watch_lags);
        self.retries += other.retries;
    }
}

pub struct Load {
    sizes: Sizes,
    /// The clients of each member by resource, and the position of the member in use. `None` is for compactions.
    clients: Vec<HashMap<Option<&'static str>, Client>>,
    current: AtomicUsize,
    /// The revision of each node's Lease.
    lease_revisions: Vec<AtomicI64>,
    event_lease: AtomicI64,
    /// The values of puts begin with the time from this to when they were due.
    epoch: Instant,
    /// Makes the names of new objects differ from those of an earlier load on the same store.
    id: u16,
    record: Mutex<Record>,
    pub listed: AtomicU64,
}

impl Load {
    pub async fn connect(members: &[Server], sizes: Sizes) -> Arc<Self> {
        let mut clients = Vec::new();
        for member in members {
            let mut by_resource = HashMap::new();
            for resource in BTreeSet::from_iter(keys::resources().map(Some).chain([None])) {
                by_resource.insert(resource, Client::connect(member).await);
            }
            clients.push(by_resource);
        }
        let lease_revisions = (0..sizes.nodes()).map(|_| AtomicI64::new(0)).collect();
        let (current, event_lease, record, listed) = Default::default();
        let (epoch, id) = (Instant::now(), rand::random());
        Arc::new(Self { sizes, clients, current, lease_revisions, event_lease, epoch, id, record, listed })
    }

    pub fn take_record(&self) -> Record {
        take(&mut self.record.lock().expect("no client panics"))
    }

    fn client_for(&self, key: &str) -> Client {
        self.clients[self.current.load(Relaxed) % self.clients.len()][&keys::resource_of(key)].clone()
    }

    /// Repeats a request on the next member until it succeeds. `key` selects the connection.
    pub async fn send<T, F: Future<Output = Result<T, Status>>>(&self, key: &str, request: impl Fn(Client) -> F) -> T {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let current = self.current.load(Relaxed);
            match request(self.client_for(key)).await {
                Ok(response) => return response,
                Err(error) => assert!(Instant::now() < deadline, "a request keeps failing: {error}"),
            }
            let _ = self.current.compare_exchange(current, current + 1, Relaxed, Relaxed);
            self.record.lock().expect("no client panics").retries += 1;
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn txn(&self, key: &str, txn: TxnRequest) -> TxnResponse {
        self.send(key, |mut client| {
            let txn = txn.clone();
            async move { client.kv.txn(txn).await.map(tonic::Response::into_inner) }
        })
        .await
    }

    pub async fn range(&self, range: RangeRequest) -> RangeResponse {
        self.send(&text(&range.key), |mut client| {
            let range = range.clone();
            async move { client.kv.range(range).await.map(tonic::Response::into_inner) }
        })
        .await
    }

    pub async fn revision(&self) -> i64 {
        self.range(get("/")).await.header.expect("a header").revision
    }

    /// Returns when the server has removed the old revisions, or has refused the request.
    pub async fn compact(&self, revision: i64) -> Result<(), Status> {
        let request = CompactionRequest { revision, physical: true };
        self.send("/", |mut client| async move { Ok(client.kv.compact(request).await.map(drop)) }).await
    }

    /// Writes all objects. Neighbours are written far apart, as in a cluster that has grown over time.
    pub async fn fill(self: &Arc<Self>) {
        const WRITERS: usize = 16;
        const PRIME: usize = 15_485_863;
        let (count, mut writers) = (self.sizes.objects, JoinSet::new());
        for writer in 0..WRITERS {
            let load = self.clone();
            writers.spawn(async move {
                for first in (writer * PUTS_PER_TXN..count).step_by(WRITERS * PUTS_PER_TXN) {
                    let numbers = (first..count.min(first + PUTS_PER_TXN)).map(|i| i * PRIME % count);
                    let puts: Vec<_> = numbers.map(|n| put(keys::object(n), keys::value()).op()).collect();
                    load.txn(PODS, unconditional_txn(puts)).await;
                }
            });
        }
        writers.join_all().await;
    }

    /// Quickly writes the revisions that the updates of Leases make in `time`, but at least one for each node.
    pub async fn write_leases_of(&self, time: Duration) {
        let nodes = Vec::from_iter(0..self.sizes.nodes());
        for _ in 0..time.as_secs().div_ceil(10).max(1) {
            for nodes in nodes.chunks(PUTS_PER_TXN) {
                let puts: Vec<_> = nodes.iter().map(|node| put(keys::node_lease(*node), keys::value()).op()).collect();
                let revision = self.txn(LEASES, unconditional_txn(puts)).await.header.expect("a header").revision;
                nodes.iter().for_each(|node| self.lease_revisions[*node].store(revision, Relaxed));
            }
        }
    }

    /// Starts only the updates of Leases. Dropping the result ends them.
    pub fn start_leases(self: &Arc<Self>, rate: usize) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().at_rate(rate, |record| &mut record.writes, Self::update_lease));
        tasks
    }

    /// Starts the whole load. Dropping the result ends it.
    pub fn start(self: &Arc<Self>) -> JoinSet<()> {
        let (mut tasks, rate) = (self.start_leases(self.sizes.rate), self.sizes.rate.div_ceil(20));
        tasks.spawn(self.clone().at_rate(2 * rate, |record| &mut record.writes, Self::replace_pod));
        tasks.spawn(self.clone().at_rate(rate, |record| &mut record.writes, Self::create_event));
        tasks.spawn(self.clone().at_rate(rate, |record| &mut record.gets, Self::get_object));
        tasks.spawn(self.clone().list());
        let namespaces = (0..).map(|n| format!("{PODS}{}/", keys::namespace(n)));
        for prefix in [LEASES, PODS, EVENTS].map(str::to_owned).into_iter().chain(namespaces).take(self.sizes.watches) {
            tasks.spawn(self.clone().watch(prefix));
        }
        tasks
    }

    async fn at_rate<F: Future<Output = ()> + Send + 'static>(
        self: Arc<Self>,
        rate: usize,
        latencies: fn(&mut Record) -> &mut Latencies,
        request: fn(Arc<Self>, usize, Instant) -> F,
    ) {
        let (start, mut requests) = (Instant::now(), JoinSet::new());
        let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        for n in 0..usize::MAX {
            let scheduled = start + Duration::from_secs_f64(n as f64 / rate as f64);
            if scheduled > Instant::now() {
                tokio::time::sleep_until(scheduled.into()).await;
            }
            let (load, request) = (self.clone(), request(self.clone(), n, scheduled));
            let permit = in_flight.clone().acquire_owned().await;
            requests.spawn(async move {
                request.await;
                drop(permit);
                latencies(&mut load.record.lock().expect("no client panics")).push(scheduled.elapsed());
            });
            while let Some(ended) = requests.try_join_next() {
                ended.expect("no client panics");
            }
        }
    }

    /// Each write of the API server is a transaction that compares the revision of its key.
    async fn write_if(&self, key: String, revision: i64, write: RequestOp) -> i64 {
        let unchanged = compare(key.clone(), Equal, ModRevision(revision));
        let response = self.txn(&key, conditional_txn([unchanged], [write], [get(key.clone()).op()])).await;
        if response.succeeded {
            response.header.expect("a header").revision
        } else {
            records(&range_of(&response.responses[0]).kvs).first().map_or(0, |kv| kv.mod_revision)
        }
    }

    /// Returns a value from which [`Self::age_of`] can read `due`.
    fn value(&self, due: Instant) -> Vec<u8> {
        let mut value = keys::value();
        value[..8].copy_from_slice(&(due - self.epoch).as_secs_f64().to_le_bytes());
        value
    }

    /// Returns `None` for the empty value of a deletion.
    fn age_of(&self, value: &[u8]) -> Option<Duration> {
        let due = Duration::from_secs_f64(f64::from_le_bytes(*value.first_chunk()?));
        Some((self.epoch + due).elapsed())
    }

    async fn update_lease(self: Arc<Self>, n: usize, due: Instant) {
        let node = n % self.sizes.nodes();
        let (key, revision) = (keys::node_lease(node), &self.lease_revisions[node]);
        let write = put(key.clone(), self.value(due)).op();
        revision.store(self.write_if(key, revision.load(Relaxed), write).await, Relaxed);
    }

    /// Returns the key of a new object beside an old one.
    fn new_key(&self, resource: &str, n: usize) -> String {
        format!("{}-{:x}-{n}", keys::named(resource, keys::scatter(n) as usize % self.sizes.objects), self.id)
    }

    /// Creates a pod, or deletes the one whose time is over.
    async fn replace_pod(self: Arc<Self>, n: usize, due: Instant) {
        let pods_alive = self.sizes.rate.div_ceil(20) * self.sizes.lifetime.as_secs() as usize;
        match (n / 2).checked_sub(pods_alive).filter(|_| n % 2 == 1) {
            Some(old) => _ = self.txn(PODS, unconditional_txn([delete(self.new_key(PODS, old)).op()])).await,
            None => {
                let key = self.new_key(PODS, n / 2);
                self.write_if(key.clone(), 0, put(key, self.value(due)).op()).await;
            }
        }
    }

    async fn create_event(self: Arc<Self>, n: usize, due: Instant) {
        // The events of one second share a lease.
        if n.is_multiple_of(self.sizes.rate.div_ceil(20)) {
            let ttl = self.sizes.lifetime.as_secs().max(60) as i64;
            let grant = LeaseGrantRequest { ttl, id: 0 };
            let lease = self.send(EVENTS, |mut client| async move { client.lease.lease_grant(grant).await }).await;
            self.event_lease.store(lease.into_inner().id, Relaxed);
        }
        let key = self.new_key(EVENTS, n);
        let write = PutRequest { lease: self.event_lease.load(Relaxed), ..put(key.clone(), self.value(due)) };
        self.write_if(key, 0, write.op()).await;
    }

    async fn get_object(self: Arc<Self>, n: usize, _due: Instant) {
        let key = keys::object(keys::scatter(n) as usize % self.sizes.objects);
        assert_eq!(self.range(get(key)).await.kvs.len(), 1, "the object exists");
    }

    /// Lists the pods of one namespace after another, in turn in pages and as a stream.
    async fn list(self: Arc<Self>) {
        for n in 0..usize::MAX {
            let prefix = format!("{PODS}{}/", keys::namespace(n % keys::namespace_count(self.sizes.objects)));
            let mut range = get_range(prefix.clone(), keys::end_of(&prefix));
            let streamed = if n % 2 == 1 { self.stream(range.clone()).await.ok() } else { None };
            self.listed.fetch_add(streamed.unwrap_or(0), Relaxed);
            // Releases of etcd before 3.7 have no streams.
            let mut has_more = streamed.is_none();
            while has_more {
                let page = self.range(RangeRequest { limit: PAGE_KEYS, ..range.clone() }).await;
                self.listed.fetch_add(page.kvs.len() as u64, Relaxed);
                range.key = records(&page.kvs).last().map_or(range.key, |last| [&last.key[..], &[0]].concat().into());
                has_more = page.more;
            }
            sleep(Duration::from_secs_f64(UPDATES_PER_LIST / self.sizes.rate as f64)).await;
        }
    }

    async fn stream(&self, range: RangeRequest) -> Result<u64, Status> {
        let mut client = self.client_for(PODS);
        let (mut parts, mut keys) = (client.kv.range_stream(range).await?.into_inner(), 0);
        while let Some(part) = parts.message().await? {
            keys += part.range_response.map_or(0, |part| part.kvs.len() as u64);
        }
        Ok(keys)
    }

    fn record_events(&self, response: &WatchResponse) {
        let mut record = self.record.lock().expect("no client panics");
        let changes = response.events.iter().filter_map(|raw| Event::of(raw).expect("the event is valid").kv);
        changes.filter_map(|change| self.age_of(&change.value)).for_each(|age| record.watch_lags.push(age));
    }

    /// Continues on another member after the last event, if the stream ends.
    async fn watch(self: Arc<Self>, prefix: String) {
        let (key, range_end) = (prefix.clone().into(), keys::end_of(&prefix).into());
        let mut create =
            WatchCreateRequest { key, range_end, prev_kv: true, progress_notify: true, ..Default::default() };
        loop {
            let mut client = self.client_for(&prefix);
            let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create.clone())) };
            let requests = tokio_stream::iter([request]).chain(tokio_stream::pending());
            if let Ok(mut stream) = client.watch.watch(requests).await.map(tonic::Response::into_inner) {
                while let Ok(Some(response)) = stream.message().await {
                    self.record_events(&response);
                    // After a compaction, an API server lists again and then watches from now on.
                    create.start_revision =
                        response.header.filter(|_| !response.canceled).map_or(0, |h| h.revision + 1);
                    if response.canceled {
                        break;
                    }
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
