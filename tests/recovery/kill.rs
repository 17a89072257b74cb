//! Kills the server with SIGKILL under load, again and again. No acknowledged write may be lost, no transaction may be
//! applied partially, and the history must contain every revision once and in order.
//!
//! Reference: D-1, D-2, D-3
//!
//! Environment variables with their defaults: `KILL_ROUNDS` (20), and `KILL_LOAD_MS` (400), the minimum
//! time for which clients write before each kill.

use std::{
    collections::HashMap,
    env,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseTimeToLiveRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, request_op::Request,
    watch_request::RequestUnion,
};
use common::{Client, EventRecord, Server, eventually_async};
use tokio_stream::wrappers::UnboundedReceiverStream;

const WRITERS: usize = 8;
/// Number of keys per writer. Small, so that each key is often overwritten and deleted.
const KEYS: u64 = 20;
const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of puts between two kills, including a few that are not acknowledged.
const PUTS_PER_ROUND_MIN: f64 = 120.0;

/// The state of a key, as far as its writer knows it from the responses.
#[derive(Clone, Debug, Default)]
struct KeyState {
    /// The last acknowledged change: its revision and the new value. The value is `None` for a deletion.
    acknowledged: Option<(i64, Option<String>)>,
    /// The change after the acknowledged one, if the server has not responded to it. It may or may not have been
    /// applied.
    unknown: Option<Option<String>>,
}

#[derive(Default)]
struct Writer {
    id: usize,
    sequence: u64,
    keys: HashMap<String, KeyState>,
    leases: Vec<i64>,
    /// Every acknowledged change: revision, key and new value.
    history: Vec<(i64, String, Option<String>)>,
}

fn env_number(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

impl Writer {
    /// Writes until `stop` is set or a request fails.
    async fn run(mut self, mut client: Client, stop: Arc<AtomicBool>) -> Self {
        while !stop.load(Ordering::Relaxed) {
            self.sequence += 1;
            let value = format!("{}-{}", self.id, self.sequence);
            let key = format!("w{}/{}", self.id, self.sequence % KEYS);
            let ok = match self.sequence % 10 {
                3 => self.delete(&mut client, key).await,
                5 | 8 => self.txn(&mut client, value).await,
                7 if self.sequence % 50 == 7 => self.grant(&mut client).await,
                _ => self.put(&mut client, key, value).await,
            };
            if !ok {
                break;
            }
        }
        self
    }

    fn record_request(&mut self, key: &str, value: Option<String>) {
        self.keys.entry(key.to_owned()).or_default().unknown = Some(value);
    }

    fn record_response(&mut self, key: &str, revision: i64, value: Option<String>) {
        let state = self.keys.get_mut(key).expect("the request was recorded");
        state.unknown = None;
        state.acknowledged = Some((revision, value.clone()));
        self.history.push((revision, key.to_owned(), value));
    }

    async fn put(&mut self, client: &mut Client, key: String, value: String) -> bool {
        self.record_request(&key, Some(value.clone()));
        let put = PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
        let Ok(answer) = client.kv.put(put).await else { return false };
        let revision = answer.into_inner().header.expect("the response has a header").revision;
        self.record_response(&key, revision, Some(value));
        true
    }

    async fn delete(&mut self, client: &mut Client, key: String) -> bool {
        self.record_request(&key, None);
        let delete = DeleteRangeRequest { key: key.clone().into(), ..Default::default() };
        let Ok(answer) = client.kv.delete_range(delete).await else { return false };
        let answer = answer.into_inner();
        if answer.deleted == 1 {
            self.record_response(&key, answer.header.expect("the response has a header").revision, None);
        } else if let Some(state) = self.keys.get_mut(&key) {
            state.unknown = None;
        }
        true
    }

    /// Changes two keys in one transaction, always to the same value.
    async fn txn(&mut self, client: &mut Client, value: String) -> bool {
        let keys = [format!("w{}/left", self.id), format!("w{}/right", self.id)];
        let put = |key: &String| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: key.clone().into(),
                value: value.clone().into(),
                ..Default::default()
            })),
        };
        let txn = TxnRequest { success: keys.iter().map(put).collect(), ..Default::default() };
        for key in &keys {
            self.record_request(key, Some(value.clone()));
        }
        let Ok(answer) = client.kv.txn(txn).await else { return false };
        let revision = answer.into_inner().header.expect("the response has a header").revision;
        for key in &keys {
            self.record_response(key, revision, Some(value.clone()));
        }
        true
    }

    async fn grant(&mut self, client: &mut Client) -> bool {
        let Ok(answer) = client.lease.lease_grant(LeaseGrantRequest { ttl: 3600, id: 0 }).await else { return false };
        self.leases.push(answer.into_inner().id);
        true
    }
}

async fn read_value(client: &mut Client, key: &str) -> Option<String> {
    let range = RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let answer = client.kv.range(range).await.expect("a read after the restart").into_inner();
    answer
        .kvs
        .first()
        .map(|kv| String::from_utf8(kv.decode_record().expect("a record").value.to_vec()).expect("the text is UTF-8"))
}

/// Checks that each key has its last acknowledged value, or the value of a later change without a response.
async fn check_keys(client: &mut Client, writers: &mut [Writer]) {
    // Reference: semantics.md D-6, KV-71, L-28
    for writer in writers {
        for (key, state) in &mut writer.keys {
            let now = read_value(client, key).await;
            let acknowledged = state.acknowledged.as_ref().and_then(|(_, value)| value.clone());
            let lost = now != acknowledged && Some(&now) != state.unknown.as_ref();
            assert!(!lost, "{key} is {now:?}, acknowledged {acknowledged:?}, unknown {:?}", state.unknown);
            // The next round starts with the value that was found, whether or not it was acknowledged.
            let revision = state.acknowledged.as_ref().map_or(0, |(revision, _)| *revision);
            state.acknowledged = Some((revision, now));
            state.unknown = None;
        }
        let [left, right] = [format!("w{}/left", writer.id), format!("w{}/right", writer.id)];
        assert_eq!(
            read_value(client, &left).await,
            read_value(client, &right).await,
            "a transaction was applied partially"
        );
        for lease in &writer.leases {
            let request = LeaseTimeToLiveRequest { id: *lease, keys: false };
            let answer = client.lease.lease_time_to_live(request).await.expect("a response").into_inner();
            assert_eq!(answer.granted_ttl, 3600, "an acknowledged lease is lost");
        }
    }
}

/// Returns all events from revision `start` to `end`. Checks that every revision occurs once and in order. Revision 1
/// has no event.
async fn read_history(client: &mut Client, start: i64, end: i64) -> Vec<(i64, EventRecord)> {
    // Reference: semantics.md W-26
    let (requests, outgoing) = tokio::sync::mpsc::unbounded_channel();
    let create = WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        start_revision: start,
        ..Default::default()
    };
    requests
        .send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
        .expect("the stream is open");
    let stream = client.watch.watch(UnboundedReceiverStream::new(outgoing)).await.expect("the stream opens");
    let mut stream = stream.into_inner();
    let mut events: Vec<(i64, EventRecord)> = Vec::new();
    let mut next = start.max(2);
    while next <= end {
        let response = tokio::time::timeout(TIMEOUT, stream.message()).await.expect("timed out waiting for events");
        let response = response.expect("the stream has failed").expect("the stream has ended");
        assert!(!response.canceled, "cancelled at {next}: {response:?}");
        for raw in &response.events {
            let event = EventRecord::decode_raw(raw);
            let revision = event.kv.as_ref().expect("a record").mod_revision;
            let same = events.last().is_some_and(|(last, _)| *last == revision);
            assert!(same || revision == next, "revision {revision} instead of {next}");
            next = revision + 1;
            events.push((revision, event));
        }
    }
    events
}

async fn hash_at_revision(client: &mut Client, revision: i64) -> u32 {
    let request = HashKvRequest { revision };
    client.maintenance.hash_kv(request).await.expect("the hash is available").into_inner().hash
}

async fn current_revision(client: &mut Client) -> i64 {
    let range = RangeRequest { key: "x".into(), ..Default::default() };
    client
        .kv
        .range(range)
        .await
        .expect("the read succeeds")
        .into_inner()
        .header
        .expect("the response has a header")
        .revision
}

#[test]
#[ignore = "slow"]
fn acknowledged_writes_survive_sigkill() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("create the runtime");
    runtime.block_on(run_rounds());
}

async fn run_rounds() {
    // Reference: semantics.md KV-9, M-28, W-26
    let rounds = env_number("KILL_ROUNDS", 20);
    let load = Duration::from_millis(env_number("KILL_LOAD_MS", 400));
    let program = common::server_under_test();
    // Small numbers, so that checkpoints happen and segments are deleted between the kills.
    let mut server = Server::start(Path::new(&program), &["--snapshot-count=300", "--snapshot-catchup-entries=50"]);
    let mut writers: Vec<Writer> = (0..WRITERS).map(|id| Writer { id, ..Writer::default() }).collect();
    let mut newest_revision = 1;
    let mut compact_revision = 0;
    let mut acknowledged = 0;
    for round in 0..rounds {
        // In the last quarter of the rounds, the server also compacts and defragments.
        let compacting = round >= rounds - rounds / 4;
        let stop = Arc::new(AtomicBool::new(false));
        let mut running = Vec::new();
        for writer in writers.drain(..) {
            let client = Client::connect(&server).await;
            running.push(tokio::spawn(writer.run(client, stop.clone())));
        }
        let began = Instant::now();
        if compacting {
            let mut client = Client::connect(&server).await;
            compact_revision = current_revision(&mut client).await;
            let compact = CompactionRequest { revision: compact_revision, physical: round % 2 == 0 };
            let _ = client.kv.compact(compact).await;
            let _ = client.maintenance.defragment(DefragmentRequest {}).await;
        }
        tokio::time::sleep(load.saturating_sub(began.elapsed())).await;
        // On a busy machine, the writers need more time for enough changes.
        eventually_async(async || server.metric("etcd_mvcc_put_total") >= Some(PUTS_PER_ROUND_MIN)).await;
        server.kill();
        stop.store(true, Ordering::Relaxed);
        for writer in running {
            writers.push(
                tokio::time::timeout(TIMEOUT, writer).await.expect("timed out").expect("the task does not panic"),
            );
        }
        server.restart();

        let mut client = Client::connect(&server).await;
        let now = current_revision(&mut client).await;
        let acknowledged_revisions = writers.iter().flat_map(|w| &w.history).map(|(revision, ..)| *revision);
        let expected_min = acknowledged_revisions.max().unwrap_or(1).max(newest_revision);
        assert!(now >= expected_min, "the revision decreased from {expected_min} to {now}");
        newest_revision = now;
        check_keys(&mut client, &mut writers).await;

        // The history contains every acknowledged change that is not compacted.
        let start = compact_revision.max(1);
        let events = read_history(&mut client, start, now).await;
        let by_key: HashMap<(i64, &[u8]), &EventRecord> =
            events.iter().map(|(revision, e)| ((*revision, &e.kv.as_ref().expect("a record").key[..]), e)).collect();
        for (revision, key, value) in writers.iter().flat_map(|w| &w.history).filter(|(r, ..)| *r >= start) {
            let event = by_key.get(&(*revision, key.as_bytes()));
            let event = event.unwrap_or_else(|| panic!("{key} at {revision} is not in the history"));
            assert_eq!(event.is_delete(), value.is_none());
            let record = event.kv.as_ref().expect("a record");
            assert_eq!(record.value, value.clone().unwrap_or_default().as_bytes(), "{key} at {revision}");
        }
        acknowledged = writers.iter().map(|w| w.history.len()).sum();
    }
    // A clean restart must not change the hash.
    let mut client = Client::connect(&server).await;
    let before = hash_at_revision(&mut client, newest_revision).await;
    server.terminate();
    server.restart();
    let mut client = Client::connect(&server).await;
    assert_eq!(hash_at_revision(&mut client, newest_revision).await, before, "a restart changed the hash");
    println!("{rounds} kills, {acknowledged} acknowledged changes, revision {newest_revision}");
    assert!(acknowledged as u64 > rounds * 100, "the load was too low: {acknowledged} changes");
}
