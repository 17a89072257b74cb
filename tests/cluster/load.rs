//! Clients that read, write, watch and hold a lease during a test. They record their calls and the results.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp,
        TxnRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, compare, request_op::Request as OpRequest,
        watch_request::RequestUnion,
    },
    record::KeyValue,
};
use bytes::Bytes;
use common::{Client, EventRecord, eventually_async};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{sync::mpsc::Sender, task::JoinSet};
use tonic::{Code, Status};

use crate::cluster::{
    history::{self, Call, Event, Operation, Outcome, Record},
    members::{Cluster, Member, TIMEOUT},
};

const KEYS: usize = 20;
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
const LEASE_TTL: i64 = 5;
const LEASE_PREFIX: &str = "leased/";
/// Prefix of the keys that the writers and readers use, and whose history is checked.
const KEY_PREFIX: &str = "k";

/// Clients that run until [`Load::finish`] is called.
pub struct Load {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    began: Instant,
    stop: AtomicBool,
    /// One client for each current member.
    clients: Mutex<Vec<Client>>,
    ops: Mutex<Vec<Operation>>,
    /// Time of the last acknowledged write, in µs.
    last_write_at: AtomicU64,
    /// Longest time between two acknowledged writes, in µs.
    longest_write_pause: AtomicU64,
    /// The number that makes the next written value unique.
    value_counter: AtomicU64,
    /// If true, watchers request progress responses.
    with_progress: bool,
    /// Number of received progress responses.
    progress_count: AtomicU64,
    errors: Mutex<Vec<String>>,
}

impl Shared {
    /// Time since the clients were started, in µs.
    fn now(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    fn random_client(&self, rng: &mut StdRng) -> Client {
        let clients = self.clients.lock().unwrap();
        clients[rng.random_range(0..clients.len())].clone()
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Relaxed)
    }

    fn report_error(&self, text: String) {
        self.errors.lock().unwrap().push(text);
    }

    fn record_call(&self, client: usize, call: Call, start: u64, outcome: Result<Outcome, Status>) {
        let end = self.now();
        let writes = !matches!(call, Call::Get { .. } | Call::GetSerializable { .. });
        let outcome =
            outcome.unwrap_or_else(|e| if is_without_effect(&e) { Outcome::Refused } else { Outcome::Unknown });
        if writes && matches!(outcome, Outcome::Done { .. }) {
            let before = self.last_write_at.swap(end, Relaxed);
            self.longest_write_pause.fetch_max(end.saturating_sub(before), Relaxed);
        }
        self.ops.lock().unwrap().push(Operation { client, call, start, end, outcome });
    }
}

/// Returns whether a call with this error certainly had no effect.
fn is_without_effect(status: &Status) -> bool {
    let ambiguous = [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled, Code::Unknown, Code::Internal];
    !ambiguous.contains(&status.code()) || status.message() == "etcdserver: too many requests"
}

async fn call_with_timeout<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(CALL_TIMEOUT, call).await {
        Ok(answer) => Ok(answer?.into_inner()),
        Err(_) => Err(Status::deadline_exceeded("the call has timed out")),
    }
}

impl Load {
    /// Starts `writers` writers, as many readers, one watcher per member and one lease holder.
    pub fn start(cluster: &Cluster, writers: usize, seed: u64) -> Self {
        Self::start_with(cluster, writers, seed, true)
    }

    /// Like `start`, without progress requests. This is for etcd 3.4 before 3.4.25 and etcd 3.5 before 3.5.8, where
    /// progress responses can overtake events.
    pub fn start_without_progress_requests(cluster: &Cluster, writers: usize, seed: u64) -> Self {
        // Reference: semantics.md H-5
        Self::start_with(cluster, writers, seed, false)
    }

    fn start_with(cluster: &Cluster, writers: usize, seed: u64, with_progress: bool) -> Self {
        let shared = Arc::new(Shared {
            began: Instant::now(),
            stop: AtomicBool::new(false),
            clients: Mutex::new(cluster.members.iter().map(Member::client).collect()),
            ops: Mutex::default(),
            last_write_at: AtomicU64::new(0),
            longest_write_pause: AtomicU64::new(0),
            value_counter: AtomicU64::new(0),
            with_progress,
            progress_count: AtomicU64::new(0),
            errors: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for i in 0..writers {
            tasks.spawn(run_writer(shared.clone(), i, StdRng::seed_from_u64(seed + i as u64)));
            tasks.spawn(run_reader(shared.clone(), writers + i, StdRng::seed_from_u64(seed + 100 + i as u64)));
        }
        tasks.spawn(hold_lease(shared.clone(), StdRng::seed_from_u64(seed + 200)));
        for i in 0..cluster.members.len() {
            tasks.spawn(run_watcher(shared.clone(), i, StdRng::seed_from_u64(seed + 300 + i as u64)));
        }
        Self { shared, tasks }
    }

    /// Replaces the clients, so that they connect to the current members of the cluster.
    pub fn connect_to_members(&self, cluster: &Cluster) {
        *self.shared.clients.lock().unwrap() = cluster.members.iter().map(Member::client).collect();
    }

    /// Number of acknowledged writes that changed something. Reads are not counted.
    pub fn acknowledged_writes(&self) -> usize {
        let ops = self.shared.ops.lock().unwrap();
        ops.iter().filter(|op| matches!(op.outcome, Outcome::Done { applied: true, .. })).count()
    }

    /// Waits until `n` more writes have succeeded.
    pub async fn wait_for_writes(&self, n: usize) {
        let wanted = self.acknowledged_writes() + n;
        eventually_async(async || {
            let missing = wanted.saturating_sub(self.acknowledged_writes());
            (missing == 0).then_some(()).ok_or_else(|| format!("{missing} of {n} writes are missing"))
        })
        .await;
    }

    /// Restarts the measurement of the longest pause between writes.
    pub fn reset_longest_write_pause(&self) {
        self.shared.last_write_at.store(self.shared.now(), Relaxed);
        self.shared.longest_write_pause.store(0, Relaxed);
    }

    /// The longest time without an acknowledged write since [`Load::reset_longest_write_pause`].
    pub fn longest_write_pause(&self) -> Duration {
        let current_pause = self.shared.now().saturating_sub(self.shared.last_write_at.load(Relaxed));
        Duration::from_micros(self.shared.longest_write_pause.load(Relaxed).max(current_pause))
    }

    /// Stops the clients, waits until all members have the same data, and checks all recorded results.
    pub async fn finish(mut self, cluster: &Cluster) -> Summary {
        self.shared.stop.store(true, Relaxed);
        while self.tasks.join_next().await.is_some() {}
        cluster.wait_for_leader().await;
        cluster.wait_until_equal().await;
        let errors = std::mem::take(&mut *self.shared.errors.lock().unwrap());
        assert!(errors.is_empty(), "{errors:#?}");
        let events = read_history(&cluster.members[0]).await;
        let ops = std::mem::take(&mut *self.shared.ops.lock().unwrap());
        let checked_events: Vec<Event> = events.iter().filter(|e| e.key.starts_with(KEY_PREFIX)).cloned().collect();
        if let Err(e) = history::check_history(&ops, &checked_events) {
            panic!("{e}");
        }
        let count = |wanted: fn(&Outcome) -> bool| ops.iter().filter(|op| wanted(&op.outcome)).count();
        let summary = Summary {
            done: count(|o| matches!(o, Outcome::Done { .. })),
            refused: count(|o| *o == Outcome::Refused),
            unknown: count(|o| *o == Outcome::Unknown),
            events: events.len(),
            multi_put_txns: ops
                .iter()
                .filter(|op| matches!((&op.call, &op.outcome), (Call::PutAll { .. }, Outcome::Done { .. })))
                .count(),
            progress_count: self.shared.progress_count.load(Relaxed),
        };
        assert!(
            summary.done > 0
                && summary.multi_put_txns > 0
                && (summary.progress_count > 0 || !self.shared.with_progress),
            "{summary:?}"
        );
        summary
    }
}

#[derive(Debug)]
#[allow(dead_code)] // printed
pub struct Summary {
    pub done: usize,
    pub refused: usize,
    pub unknown: usize,
    pub events: usize,
    /// Number of transactions with more than one put.
    pub multi_put_txns: usize,
    pub progress_count: u64,
}

async fn run_writer(shared: Arc<Shared>, client: usize, mut rng: StdRng) {
    let mut kv = shared.random_client(&mut rng).kv;
    let mut known_revisions: BTreeMap<String, i64> = BTreeMap::new();
    while !shared.is_stopped() {
        let key = format!("{KEY_PREFIX}{:02}", rng.random_range(0..KEYS));
        let value = format!("v{}", shared.value_counter.fetch_add(1, Relaxed));
        let start = shared.now();
        let (call, outcome) = match rng.random_range(0..10) {
            0 => {
                let request = DeleteRangeRequest { key: key.clone().into(), ..Default::default() };
                let done = call_with_timeout(kv.delete_range(request)).await;
                let done = done.map(|answer| Outcome::Done {
                    revision: answer.header.map_or(0, |h| h.revision),
                    found: None,
                    applied: answer.deleted > 0,
                });
                (Call::Delete { key: key.clone() }, done)
            }
            1..4 => {
                let mod_revision = known_revisions.get(&key).copied().unwrap_or(0);
                let put = PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
                let request = TxnRequest {
                    compare: vec![Compare {
                        result: compare::CompareResult::Equal.into(),
                        target: compare::CompareTarget::Mod.into(),
                        key: key.clone().into(),
                        target_union: Some(compare::TargetUnion::ModRevision(mod_revision)),
                        ..Default::default()
                    }],
                    success: vec![RequestOp { request: Some(OpRequest::RequestPut(put)) }],
                    failure: vec![],
                };
                let done = call_with_timeout(kv.txn(request)).await.map(|answer| Outcome::Done {
                    revision: answer.header.map_or(0, |h| h.revision),
                    found: None,
                    applied: answer.succeeded,
                });
                (Call::PutIf { key: key.clone(), mod_revision, value }, done)
            }
            4..6 => {
                let pairs = add_random_pairs(&shared, key.clone(), value, &mut rng);
                let put = |(key, value): &(String, String)| {
                    let put = PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
                    RequestOp { request: Some(OpRequest::RequestPut(put)) }
                };
                let request = TxnRequest { success: pairs.iter().map(put).collect(), ..Default::default() };
                let done = call_with_timeout(kv.txn(request)).await.map(|answer| Outcome::Done {
                    revision: answer.header.map_or(0, |h| h.revision),
                    found: None,
                    applied: answer.succeeded,
                });
                (Call::PutAll { pairs }, done)
            }
            _ => {
                let request = PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
                let done = call_with_timeout(kv.put(request)).await.map(|answer| Outcome::Done {
                    revision: answer.header.map_or(0, |h| h.revision),
                    found: None,
                    applied: true,
                });
                (Call::Put { key: key.clone(), value }, done)
            }
        };
        match &outcome {
            Ok(Outcome::Done { revision, applied: true, .. }) => {
                known_revisions.insert(key, *revision);
            }
            Ok(_) => {
                known_revisions.remove(&key);
            }
            Err(_) => kv = shared.random_client(&mut rng).kv,
        }
        shared.record_call(client, call, start, outcome);
        pause_between_calls(&mut rng).await;
    }
}

/// Returns the given pair, and one or two pairs with other random keys and unique values.
fn add_random_pairs(shared: &Shared, key: String, value: String, rng: &mut StdRng) -> Vec<(String, String)> {
    let mut pairs = BTreeMap::from([(key, value)]);
    let wanted = rng.random_range(2..=3);
    while pairs.len() < wanted {
        let key = format!("{KEY_PREFIX}{:02}", rng.random_range(0..KEYS));
        pairs.entry(key).or_insert_with(|| format!("v{}", shared.value_counter.fetch_add(1, Relaxed)));
    }
    pairs.into_iter().collect()
}

/// Pauses a client for a short time. The pause is long enough for members that were built without
/// optimisation, which need much more CPU time for each call.
async fn pause_between_calls(rng: &mut StdRng) {
    tokio::time::sleep(Duration::from_millis(rng.random_range(0..40))).await;
}

async fn run_reader(shared: Arc<Shared>, client: usize, mut rng: StdRng) {
    while !shared.is_stopped() {
        // Every member must return correct results, so a random one is used for each call.
        let mut kv = shared.random_client(&mut rng).kv;
        let key = format!("{KEY_PREFIX}{:02}", rng.random_range(0..KEYS));
        let serializable = rng.random_bool(0.2);
        let start = shared.now();
        let request = RangeRequest { key: key.clone().into(), serializable, ..Default::default() };
        let outcome = call_with_timeout(kv.range(request)).await.map(|answer| Outcome::Done {
            revision: answer.header.map_or(0, |h| h.revision),
            found: answer.kvs.first().map(|kv| {
                let kv: KeyValue = prost::Message::decode(kv.0.clone()).expect("a row");
                (String::from_utf8_lossy(&kv.value).into_owned(), kv.mod_revision)
            }) as Record,
            applied: false,
        });
        let call = if serializable { Call::GetSerializable { key } } else { Call::Get { key } };
        shared.record_call(client, call, start, outcome);
        pause_between_calls(&mut rng).await;
    }
}

/// Reads all events since the first revision from one member.
async fn read_history(member: &Member) -> Vec<Event> {
    let deadline = Instant::now() + TIMEOUT;
    let mut client = member.client();
    let range = RangeRequest { key: b"\0".to_vec().into(), range_end: b"\0".to_vec().into(), ..Default::default() };
    let last_revision =
        client.kv.range(range).await.expect("the range request succeeds").into_inner().header.map_or(0, |h| h.revision);
    let mut watcher = Watcher::new();
    while watcher.next_revision <= last_revision {
        assert!(Instant::now() < deadline, "the history ends at {} instead of {last_revision}", watcher.next_revision);
        let _ = watcher
            .receive_until(&mut client, WatchOptions::WITH_PREVIOUS_VALUES, |w| w.next_revision > last_revision)
            .await;
    }
    assert!(watcher.errors.is_empty(), "{:#?}", watcher.errors);
    watcher.events
}

/// Options of a watch stream.
#[derive(Clone, Copy)]
struct WatchOptions {
    /// If true, events contain the previous value of their key.
    previous_values: bool,
    /// If true, the client requests progress after each response with events, and while no responses arrive.
    requests_progress: bool,
}

impl WatchOptions {
    const WITH_PREVIOUS_VALUES: Self = Self { previous_values: true, requests_progress: false };
    /// Time without a response after which progress is requested.
    const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
}

/// A watcher of all keys. It uses one stream after the other, and each stream continues where the previous one ended.
struct Watcher {
    /// The revision at which the next stream starts.
    next_revision: i64,
    /// The revision of the last progress response, if there was one.
    last_progress: Option<i64>,
    progress_count: u64,
    events: Vec<Event>,
    /// The current record of each key, according to the events so far.
    state: HashMap<Bytes, KeyValue>,
    errors: Vec<String>,
}

impl Watcher {
    fn new() -> Self {
        let (events, state, errors) = (Vec::new(), HashMap::new(), Vec::new());
        Self { next_revision: 1, last_progress: None, progress_count: 0, events, state, errors }
    }

    /// Watches through `client` from `next_revision` on. Returns when `is_done` is true, the server has cancelled the
    /// watcher, or no response has arrived for `CALL_TIMEOUT`.
    async fn receive_until(
        &mut self,
        client: &mut Client,
        options: WatchOptions,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<(), Status> {
        // Reference: semantics.md W-44
        let create = WatchCreateRequest {
            key: b"\0".to_vec().into(),
            range_end: b"\0".to_vec().into(),
            start_revision: self.next_revision,
            prev_kv: options.previous_values,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // The request side must stay open while responses are read.
        let (sender, requests) = tokio::sync::mpsc::channel(1);
        let _ = sender.send(request).await;
        let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
        let mut answers = client.watch.watch(requests).await?.into_inner();
        let (mut last_response, mut created) = (Instant::now(), false);
        while !is_done(self) {
            let answer = match tokio::time::timeout(WatchOptions::PROGRESS_INTERVAL, answers.message()).await {
                Ok(answer) => answer?.ok_or_else(|| Status::unavailable("the stream ended"))?,
                Err(_) if last_response.elapsed() > CALL_TIMEOUT => return Ok(()),
                Err(_) => {
                    request_progress(&sender, options);
                    continue;
                }
            };
            last_response = Instant::now();
            if answer.canceled {
                self.errors.push(format!("cancelled at {}: {}", self.next_revision, answer.cancel_reason));
                return Ok(());
            }
            created |= answer.created;
            if answer.events.is_empty() {
                // A progress response that arrives before the watcher was created does not refer to it.
                if created && !answer.created {
                    self.on_progress(answer.header.map_or(0, |header| header.revision));
                }
                continue;
            }
            self.on_events(answer.events.iter().map(EventRecord::decode_raw).collect(), options);
            request_progress(&sender, options);
        }
        Ok(())
    }

    /// Handles a progress response. All events up to this revision have arrived, so the next stream can start after it.
    fn on_progress(&mut self, revision: i64) {
        // Reference: semantics.md W-41
        // The revision of a progress response must not be older than the last received revision, which is
        // `next_revision - 1`.
        if revision < self.next_revision - 1 {
            self.errors.push(format!("progress at {revision} after {}", self.next_revision - 1));
        }
        self.progress_count += 1;
        self.last_progress = Some(revision);
        self.next_revision = self.next_revision.max(revision + 1);
    }

    fn on_events(&mut self, raw: Vec<EventRecord>, options: WatchOptions) {
        // Reference: semantics.md W-56
        let records: Vec<(EventRecord, Event)> = raw
            .into_iter()
            .map(|record| {
                let event = Event::from(&record);
                (record, event)
            })
            .collect();
        for pair in records.windows(2) {
            // The events must be ordered by revision and then by key, and no event may be repeated.
            let (one, other) = (&pair[0].1, &pair[1].1);
            if (one.revision, &one.key) >= (other.revision, &other.key) {
                self.errors.push(format!("out of order: {one:?}, {other:?}"));
            }
        }
        for (record, event) in records {
            if event.revision < self.next_revision {
                let after = self.next_revision - 1;
                self.errors
                    .push(format!("{event:?} arrived after {after}; last progress response: {:?}", self.last_progress));
            }
            self.check_previous(record, options, event.revision);
            self.events.push(event);
        }
        if let Some(last) = self.events.last() {
            // All events of a revision arrive together, so the next stream can start after this revision.
            self.next_revision = self.next_revision.max(last.revision + 1);
        }
    }

    /// Checks that the previous value in an event is the value that the key had before, according to the earlier
    /// events.
    fn check_previous(&mut self, record: EventRecord, options: WatchOptions, revision: i64) {
        let is_delete = record.is_delete();
        let kv = record.kv.expect("an event contains a record");
        let key = kv.key.clone();
        let before = if is_delete { self.state.remove(&key) } else { self.state.insert(key, kv) };
        let wanted = if options.previous_values { before } else { None };
        if record.prev_kv != wanted {
            self.errors.push(format!("wrong previous value at {revision}: {:?} instead of {wanted:?}", record.prev_kv));
        }
    }
}

/// Requests a progress response if `options` say so. Does nothing if an earlier request has not been sent yet.
fn request_progress(sender: &Sender<WatchRequest>, options: WatchOptions) {
    if options.requests_progress {
        let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
        let _ = sender.try_send(WatchRequest { request_union: Some(request) });
    }
}

impl From<&EventRecord> for Event {
    fn from(record: &EventRecord) -> Self {
        let kv = record.kv.as_ref().expect("an event contains a record");
        Self {
            revision: kv.mod_revision,
            key: String::from_utf8_lossy(&kv.key).into_owned(),
            value: (!record.is_delete()).then(|| String::from_utf8_lossy(&kv.value).into_owned()),
        }
    }
}

/// Watches through one member after the other. Every event must arrive exactly once.
async fn run_watcher(shared: Arc<Shared>, number: usize, mut rng: StdRng) {
    // Reference: semantics.md W-51, W-56
    let mut watcher = Watcher::new();
    while !shared.is_stopped() {
        let mut client = shared.random_client(&mut rng);
        // Uses random options. If progress is requested, the next stream starts right after a progress response.
        let options = WatchOptions {
            previous_values: rng.random_bool(0.5),
            requests_progress: shared.with_progress && rng.random_bool(0.7),
        };
        let events_wanted = watcher.events.len() + rng.random_range(50..400);
        let stop = shared.clone();
        let is_done = |watcher: &Watcher| {
            let can_switch = !options.requests_progress || watcher.last_progress == Some(watcher.next_revision - 1);
            watcher.events.len() >= events_wanted && can_switch || stop.is_stopped()
        };
        if watcher.receive_until(&mut client, options, is_done).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    shared.progress_count.fetch_add(watcher.progress_count, Relaxed);
    // Reads the same events again, and compares them.
    let deadline = Instant::now() + TIMEOUT;
    let mut second_watcher = Watcher::new();
    // The comparison ends at the last event, because the last progress response may have a later revision.
    let last_revision = watcher.events.last().map_or(0, |event| event.revision);
    while second_watcher.next_revision <= last_revision && Instant::now() < deadline {
        let mut client = shared.random_client(&mut rng);
        let _ = second_watcher
            .receive_until(&mut client, WatchOptions::WITH_PREVIOUS_VALUES, |w| w.next_revision > last_revision)
            .await;
    }
    second_watcher.events.truncate(watcher.events.len());
    if second_watcher.events != watcher.events {
        let index = second_watcher.events.iter().zip(&watcher.events).position(|(a, b)| a != b);
        shared.report_error(format!(
            "watcher {number} saw a different history: {} events instead of {}, first difference at {index:?}",
            watcher.events.len(),
            second_watcher.events.len()
        ));
    }
    for error in watcher.errors {
        shared.report_error(format!("watcher {number}: {error}"));
    }
}

/// Keeps a lease alive. The key that is attached to the lease must exist until the time that the last renewal has
/// promised.
async fn hold_lease(shared: Arc<Shared>, mut rng: StdRng) {
    // Reference: semantics.md L-9, L-17
    let mut generation = 0;
    while !shared.is_stopped() {
        let mut client = shared.random_client(&mut rng);
        let grant = LeaseGrantRequest { ttl: LEASE_TTL, id: 0 };
        let Ok(granted) = call_with_timeout(client.lease.lease_grant(grant)).await else { continue };
        generation += 1;
        let key = format!("{LEASE_PREFIX}{generation}");
        let put =
            PutRequest { key: key.clone().into(), value: key.clone().into(), lease: granted.id, ..Default::default() };
        if call_with_timeout(client.kv.put(put)).await.is_err() {
            continue;
        }
        let mut promised_until = Instant::now();
        while !shared.is_stopped() {
            let mut client = shared.random_client(&mut rng);
            let requested_at = Instant::now();
            let (sender, requests) = tokio::sync::mpsc::channel(1);
            let _ = sender.send(LeaseKeepAliveRequest { id: granted.id }).await;
            let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
            let renewed = tokio::time::timeout(CALL_TIMEOUT, async {
                let mut answers = client.lease.lease_keep_alive(requests).await?.into_inner();
                answers.message().await
            })
            .await;
            match renewed {
                Ok(Ok(Some(answer))) if answer.ttl > 0 => {
                    promised_until = requested_at + Duration::from_secs(answer.ttl.unsigned_abs());
                }
                Ok(Ok(Some(_))) => {
                    if Instant::now() < promised_until {
                        shared.report_error(format!(
                            "lease {:x} expired {:?} early",
                            granted.id,
                            promised_until - Instant::now()
                        ));
                    }
                    break;
                }
                _ => {}
            }
            let request = RangeRequest { key: key.clone().into(), ..Default::default() };
            if let Ok(answer) = call_with_timeout(client.kv.range(request)).await
                && answer.kvs.is_empty()
            {
                if Instant::now() < promised_until {
                    shared.report_error(format!("{key} was deleted {:?} early", promised_until - Instant::now()));
                }
                break;
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}
