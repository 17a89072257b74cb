//! Sends the same requests as the Kubernetes API server sends to etcd. Codes such as K-18 name rules of etcd's
//! behaviour in `tests/data/reference/semantics.md`.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use actd_client::pb::{
    etcdserverpb::{
        DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, StatusRequest,
        TxnRequest, TxnResponse, WatchCreateRequest,
        compare::{
            CompareResult::Equal,
            TargetUnion::{ModRevision, Version},
        },
    },
    record::KeyValue,
};
use common::{
    Client, EventRecord, Server,
    calls::{
        Op, TIMEOUT, WatchStream, block_on, compare, conditional_txn, delete_of, etcd_error, get, get_range, keys, put,
        put_of, range_of, records, refusal, text,
    },
};
use tonic::Code;

const PODS: &str = "/registry/pods/";
const PODS_END: &str = "/registry/pods0";

/// Starts a server and runs the test with a client.
fn with_client<F: Future<Output = ()>>(test: impl FnOnce(Client) -> F) {
    let server = Server::start(&common::server_under_test(), &[]);
    block_on(async { test(Client::connect(&server).await).await });
}

fn pod_key(name: &str) -> String {
    format!("{PODS}default/{name}")
}

fn revision_of(response: &TxnResponse) -> i64 {
    response.header.expect("the response has a header").revision
}

/// Returns a write as the API server sends it: the write succeeds only if the object still has the revision
/// `expected_revision`. Otherwise the transaction runs `fallback`.
fn write_txn(key: &str, expected_revision: i64, write: RequestOp, fallback: Option<RequestOp>) -> TxnRequest {
    // Reference: semantics.md K-18
    let condition = compare(key.to_owned(), Equal, ModRevision(expected_revision));
    conditional_txn([condition], [write], fallback.into_iter().collect::<Vec<_>>())
}

fn create_txn(key: &str, value: &str) -> TxnRequest {
    write_txn(key, 0, put(key.to_owned(), value.to_owned()).op(), None)
}

fn update_txn(key: &str, expected_revision: i64, value: &str) -> TxnRequest {
    write_txn(key, expected_revision, put(key.to_owned(), value.to_owned()).op(), Some(get(key.to_owned()).op()))
}

fn remove_txn(key: &str, expected_revision: i64) -> TxnRequest {
    let delete = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
    write_txn(key, expected_revision, delete.op(), Some(get(key.to_owned()).op()))
}

/// Runs a transaction that must succeed and returns its revision.
async fn commit(c: &mut Client, request: TxnRequest) -> i64 {
    let response = c.txn(request).await.expect("the transaction succeeds");
    assert!(response.succeeded, "{response:?}");
    revision_of(&response)
}

#[test]
fn writes_to_an_object_succeed_only_with_its_current_version() {
    // Reference: semantics.md K-4, K-5, K-14, K-15, K-18, K-19, K-20
    with_client(|mut c| async move {
        let key = pod_key("a");
        // The API server reads a missing key to learn the current revision.
        let health = c.range(get("/registry/health")).await.expect("the read succeeds");
        assert!(health.kvs.is_empty() && health.header.expect("the response has a header").revision > 0);
        // The API server uses the revision in the response header as the version of the object.
        let created = c.txn(create_txn(&key, "v1")).await.expect("the transaction succeeds");
        assert!(created.succeeded);
        let version = revision_of(&created);
        assert_eq!(put_of(&created.responses[0]).header.expect("the response has a header").revision, version);
        assert_eq!(c.record(key.clone()).await.expect("the record").mod_revision, version);
        // An object that exists cannot be created again. The response does not contain the existing object.
        let again = c.txn(create_txn(&key, "other")).await.expect("the transaction succeeds");
        assert!(!again.succeeded && again.responses.is_empty());
        assert_eq!(revision_of(&again), version);
        // After an update, writes with the old version of the object fail and return the current object.
        let newer = commit(&mut c, update_txn(&key, version, "v2")).await;
        assert_eq!(newer, version + 1);
        for request in [update_txn(&key, version, "late"), remove_txn(&key, version), remove_txn(&key, 0)] {
            let conflict = c.txn(request).await.expect("the transaction succeeds");
            assert!(!conflict.succeeded);
            let present = records(&range_of(&conflict.responses[0]).kvs).remove(0);
            assert_eq!(
                (text(&present.value), present.mod_revision, revision_of(&conflict)),
                ("v2".into(), newer, newer)
            );
        }
        let found = c.range(RangeRequest { limit: 1, ..get(key.clone()) }).await.expect("the read succeeds");
        assert_eq!((found.count, records(&found.kvs)[0].mod_revision), (1, newer));
        let gone = c.txn(remove_txn(&key, newer)).await.expect("the transaction succeeds");
        let deleted = delete_of(&gone.responses[0]);
        assert!(gone.succeeded && deleted.deleted == 1);
        assert_eq!(
            (revision_of(&gone), deleted.header.expect("the response has a header").revision),
            (newer + 1, newer + 1)
        );
        // If the object was deleted, the write fails and returns no object.
        let none = c.txn(update_txn(&key, newer, "v3")).await.expect("the transaction succeeds");
        assert!(!none.succeeded && range_of(&none.responses[0]).kvs.is_empty());
        commit(&mut c, create_txn(&key, "again")).await;
    });
}

#[test]
fn each_concurrent_update_of_an_object_is_applied_once() {
    // Reference: semantics.md K-20, K-22
    with_client(|mut c| async move {
        let key = pod_key("counter");
        commit(&mut c, create_txn(&key, "0")).await;
        let add = |mut c: Client| {
            let key = key.clone();
            async move {
                for _ in 0..20 {
                    let mut present = c.record(key.clone()).await.expect("the record");
                    loop {
                        let next = text(&present.value).parse::<u32>().expect("the value is a number") + 1;
                        let request = update_txn(&key, present.mod_revision, &next.to_string());
                        let response = c.txn(request).await.expect("the transaction succeeds");
                        if response.succeeded {
                            break;
                        }
                        present = records(&range_of(&response.responses[0]).kvs).remove(0);
                    }
                }
            }
        };
        tokio::join!(add(c.clone()), add(c.clone()), add(c.clone()), add(c.clone()));
        let counter = c.record(key).await.expect("the record");
        assert_eq!((text(&counter.value), counter.version), ("80".into(), 81));
    });
}

async fn read_page(c: &mut Client, first_key: &str, limit: i64, revision: i64) -> RangeResponse {
    c.range(RangeRequest { limit, revision, ..get_range(first_key.to_owned(), PODS_END) })
        .await
        .expect("the range request succeeds")
}

#[test]
fn all_pages_of_a_list_have_the_same_revision() {
    // Reference: semantics.md K-6, K-7, K-8, K-11, K-12, K-13
    with_client(|mut c| async move {
        let all: Vec<_> = (0..25).map(|n| pod_key(&format!("p{n:02}"))).collect();
        for key in &all {
            commit(&mut c, create_txn(key, "v")).await;
        }
        commit(&mut c, create_txn("/registry/nodes/n", "v")).await;
        commit(&mut c, create_txn("/registry/pods0", "v")).await;
        let (mut listed, mut next_key, mut revision) = (Vec::new(), PODS.to_owned(), 0);
        for pages in 1.. {
            let found = read_page(&mut c, &next_key, 10, revision).await;
            if revision == 0 {
                revision = found.header.expect("the response has a header").revision;
            }
            listed.extend(keys(&found));
            next_key = format!("{}\0", listed.last().expect("the page is not empty"));
            // The number of remaining objects is the count minus the returned keys.
            let remaining = found.count - found.kvs.len() as i64;
            assert_eq!((remaining, found.more), (25 - listed.len() as i64, remaining > 0));
            // Changes between two pages do not affect the following pages.
            let key = pod_key(&format!("p{:02}", 9 + pages));
            let version = c.record(key.clone()).await.expect("the record").mod_revision;
            commit(&mut c, remove_txn(&key, version)).await;
            commit(&mut c, create_txn(&pod_key(&format!("p{pages:02}x")), "new")).await;
            if remaining == 0 {
                assert_eq!(pages, 3);
                break;
            }
        }
        assert_eq!(listed, all);
        let count = c
            .range(RangeRequest { count_only: true, ..get_range(PODS, PODS_END) })
            .await
            .expect("the range request succeeds");
        assert_eq!((count.count, count.kvs.len()), (25, 0));
        let only_keys = c
            .range(RangeRequest { keys_only: true, ..get_range(PODS, PODS_END) })
            .await
            .expect("the range request succeeds");
        assert!(only_keys.kvs.len() == 25 && records(&only_keys.kvs).iter().all(|kv| kv.value.is_empty()));
        // A page cannot be read if its revision was compacted, or if its revision is higher than the current one.
        let now = c.revision().await;
        c.compact(now, false).await.expect("the compaction succeeds");
        let page_at = |revision| RangeRequest { limit: 10, revision, ..get_range(PODS, PODS_END) };
        let compacted = etcd_error(Code::OutOfRange, "mvcc: required revision has been compacted");
        assert_eq!(refusal(c.range(page_at(revision)).await), compacted);
        let future = etcd_error(Code::OutOfRange, "mvcc: required revision is a future revision");
        assert_eq!(refusal(c.range(page_at(now + 1_000)).await), future);
    });
}

#[test]
fn lists_can_be_streamed() {
    // Reference: semantics.md K-9, K-16, K-17
    with_client(|mut c| async move {
        for n in 0..120 {
            commit(&mut c, create_txn(&pod_key(&format!("p{n:03}")), "v")).await;
        }
        let request = RangeRequest { limit: 100, ..get_range(PODS, PODS_END) };
        let mut parts = c.kv.range_stream(request).await.expect("the stream opens").into_inner();
        let mut listed = 0;
        let last = loop {
            let part = parts.message().await.expect("no error").expect("a last part").range_response.expect("a part");
            assert!(!part.kvs.is_empty());
            listed += part.kvs.len();
            // Only the last part has a header.
            if part.header.is_some() {
                break part;
            }
        };
        assert!(parts.message().await.expect("no error").is_none());
        assert_eq!(
            (listed, last.count, last.more, last.header.expect("the response has a header").revision),
            (100, 120, true, 121)
        );
    });
}

/// Imitates the cache in which the API server keeps all objects below a prefix.
#[derive(Default)]
struct Cache {
    objects: BTreeMap<String, KeyValue>,
    revision: i64,
}

impl Cache {
    async fn list(c: &mut Client) -> Self {
        let listed = read_page(c, PODS, 0, 0).await;
        let objects = records(&listed.kvs).into_iter().map(|kv| (text(&kv.key), kv)).collect();
        Self { objects, revision: listed.header.expect("the response has a header").revision }
    }

    fn watch_request(&self) -> WatchCreateRequest {
        // Reference: semantics.md K-24, K-32
        WatchCreateRequest {
            key: PODS.into(),
            range_end: PODS_END.into(),
            start_revision: self.revision + 1,
            prev_kv: true,
            progress_notify: true,
            ..Default::default()
        }
    }

    fn process_event(&mut self, event: &EventRecord) {
        // Reference: semantics.md K-21, K-25, K-27
        let kv = event.kv.clone().expect("an event contains a record");
        assert!(kv.mod_revision >= self.revision, "events are out of order");
        self.revision = kv.mod_revision;
        let key = text(&kv.key);
        // Each event includes the previous version of the object, unless the object is new.
        let is_new = !event.is_delete() && kv.create_revision == kv.mod_revision;
        assert_eq!(event.prev_kv.is_none(), is_new, "{event:?}");
        assert_eq!(event.prev_kv, self.objects.get(&key).cloned(), "{event:?}");
        if event.is_delete() {
            self.objects.remove(&key);
        } else {
            self.objects.insert(key, kv);
        }
    }

    /// Processes events until the cache has reached `revision`. Also sends progress requests, like the API server.
    async fn process_events_until(&mut self, watching: &mut WatchStream, revision: i64) {
        // Reference: semantics.md K-28, K-29
        let deadline = Instant::now() + TIMEOUT;
        while self.revision < revision {
            assert!(Instant::now() < deadline, "timed out: the cache is at revision {}, not {revision}", self.revision);
            watching.request_progress();
            while let Ok(response) = tokio::time::timeout(Duration::from_millis(100), watching.message()).await {
                let response = response.expect("the stream has failed").expect("the stream has ended");
                assert!(!response.canceled, "{response:?}");
                response.events.iter().map(EventRecord::decode_raw).for_each(|event| self.process_event(&event));
                if response.events.is_empty() && !response.created {
                    let reported = response.header.expect("the response has a header").revision;
                    assert!(reported >= self.revision && response.watch_id == -1, "{response:?}");
                    self.revision = reported;
                    break;
                }
            }
        }
    }
}

#[test]
fn a_cache_that_lists_and_watches_stays_equal_to_the_store() {
    // Reference: semantics.md K-14, K-29, K-32
    with_client(|mut c| async move {
        for n in 0..10 {
            commit(&mut c, create_txn(&pod_key(&format!("p{n}")), "v")).await;
        }
        let mut cache = Cache::list(&mut c).await;
        assert_eq!(cache.objects.len(), 10);
        // This change happens after the list was read and before the watch begins. The watch must still return it.
        commit(&mut c, create_txn(&pod_key("between"), "v")).await;
        let mut watching = WatchStream::open(&c);
        watching.create(cache.watch_request());
        for round in 0..10 {
            for n in 0..10 {
                let key = pod_key(&format!("p{n}"));
                match c.record(key.clone()).await {
                    Some(kv) if (n + round) % 3 == 0 => commit(&mut c, remove_txn(&key, kv.mod_revision)).await,
                    Some(kv) => commit(&mut c, update_txn(&key, kv.mod_revision, &format!("{round}"))).await,
                    None => commit(&mut c, create_txn(&key, "new")).await,
                };
            }
            // A write outside of the prefix causes no event, but increases the revision.
            c.set("/registry/leases/l", format!("{round}")).await;
            // For a consistent read, the API server waits until its cache has reached the current revision.
            let now = c.revision().await;
            cache.process_events_until(&mut watching, now).await;
            let stored = Cache::list(&mut c).await;
            assert_eq!(cache.objects, stored.objects, "round {round}");
            assert!(cache.objects.contains_key(&pod_key("between")));
        }
    });
}

#[test]
fn progress_is_reported_on_request_and_periodically() {
    // Reference: semantics.md K-24, K-29, W-40, W-42
    let flags = ["--watch-progress-notify-interval=200ms"];
    let server = Server::start(&common::server_under_test(), &flags);
    block_on(async {
        let mut c = Client::connect(&server).await;
        let cache = Cache::list(&mut c).await;
        let mut watching = WatchStream::with_watcher(&c, cache.watch_request()).await;
        let write_revision = c.set("/registry/other", "v").await;
        let progress = loop {
            let response = watching.next().await;
            assert!(response.events.is_empty());
            if response.header.expect("the response has a header").revision >= write_revision {
                break response;
            }
        };
        assert_eq!((progress.watch_id, progress.created, progress.canceled), (0, false, false));
        // The response to a progress request applies to all watchers of the stream, so its watch ID is -1.
        // The API server waits for it no longer than 3 s, or 15 periodic responses.
        for periodic_count in 0.. {
            let response = watching.progress().await;
            if response.watch_id == -1 {
                assert_eq!(response.header.expect("the response has a header").revision, write_revision);
                break;
            }
            assert!(periodic_count < 15, "only periodic responses arrive");
        }
    });
}

#[test]
fn a_watch_below_the_compact_revision_must_be_restarted() {
    // Reference: semantics.md K-26
    with_client(|mut c| async move {
        let key = pod_key("a");
        let mut version = commit(&mut c, create_txn(&key, "v")).await;
        let old = Cache::list(&mut c).await;
        for n in 0..5 {
            version = commit(&mut c, update_txn(&key, version, &format!("{n}"))).await;
        }
        c.compact(version, false).await.expect("the compaction succeeds");
        // The old revision is compacted, so the client must list and watch again.
        let mut late = WatchStream::with_watcher(&c, old.watch_request()).await;
        let end = late.next().await;
        assert_eq!((end.canceled, end.compact_revision, end.events.len()), (true, version, 0));
        let mut cache = Cache::list(&mut c).await;
        let mut watching = WatchStream::with_watcher(&c, cache.watch_request()).await;
        let delete_revision = commit(&mut c, remove_txn(&key, version)).await;
        cache.process_events_until(&mut watching, delete_revision).await;
        assert!(cache.objects.is_empty());
    });
}

/// Runs one round of the API server's compactor: stores the current revision in the key `compact_rev_key` if the key
/// still has the version `known_version`. If the key has a newer version, another API server has changed it, and
/// nothing is stored. Returns whether the revision was stored, the current version of the key, and the revision of the
/// response.
async fn run_compactor_round(c: &mut Client, known_version: i64) -> (bool, i64, i64) {
    // Reference: semantics.md K-33
    let now = c.revision().await;
    let request = conditional_txn(
        [compare("compact_rev_key", Equal, Version(known_version))],
        [put("compact_rev_key", now.to_string()).op()],
        [get("compact_rev_key").op()],
    );
    let response = c.txn(request).await.expect("the transaction succeeds");
    let revision = revision_of(&response);
    if response.succeeded {
        return (true, known_version + 1, revision);
    }
    let found = records(&range_of(&response.responses[0]).kvs).remove(0);
    (false, found.version, revision)
}

#[test]
fn only_one_of_several_api_servers_compacts() {
    // Reference: semantics.md K-34
    with_client(|mut c| async move {
        commit(&mut c, create_txn(&pod_key("a"), "v")).await;
        // Two API servers start at the same time. Only one of them can store its revision.
        let (stored, first_version, mut revision) = run_compactor_round(&mut c, 0).await;
        assert!(stored && first_version == 1);
        let (stored, learned_version, _) = run_compactor_round(&mut c, 0).await;
        assert!(!stored && learned_version == 1, "the other server learns the version of the key");
        let mut version = first_version;
        for round in 0..4 {
            for n in 0..5 {
                c.set(format!("/registry/x{n}"), format!("{round}")).await;
            }
            let old_revision = revision;
            (_, version, revision) = run_compactor_round(&mut c, version).await;
            c.compact(old_revision, false).await.expect("the compaction succeeds");
            // The other API server knows only the old version of the key, so it cannot store its revision. If it still
            // requests the compaction, this request fails, because `old_revision` is compacted already.
            let (stored, learned_version, _) = run_compactor_round(&mut c, version - 1).await;
            assert!(!stored && learned_version == version);
            let compacted = etcd_error(Code::OutOfRange, "mvcc: required revision has been compacted");
            assert_eq!(refusal(c.compact(old_revision, false).await), compacted);
        }
        let compact_record = c.record("compact_rev_key").await.expect("an ordinary key");
        assert_eq!(compact_record.version, 5);
    });
}

#[test]
fn objects_of_an_expired_lease_are_deleted_together() {
    // Reference: semantics.md K-35
    with_client(|mut c| async move {
        // The server chooses the ID of this lease. Many objects belong to the lease, which is never renewed.
        let lease =
            c.lease.lease_grant(LeaseGrantRequest { ttl: 6, id: 0 }).await.expect("the lease is granted").into_inner();
        assert!(lease.id > 0 && lease.ttl == 6);
        // Concurrent writes share their syncs, so they end before the lease expires, even on a busy disk.
        let writes = (0..50).map(|n| {
            let key = format!("/registry/events/e{n:02}");
            let leased = PutRequest { lease: lease.id, ..put(key.clone(), "v") };
            let (mut c, request) = (c.clone(), write_txn(&key, 0, leased.op(), None));
            async move { commit(&mut c, request).await }
        });
        futures_util::future::join_all(writes).await;
        commit(&mut c, create_txn(&pod_key("a"), "v")).await;
        let create = WatchCreateRequest {
            key: "/registry/events/".into(),
            range_end: "/registry/events0".into(),
            prev_kv: true,
            ..Default::default()
        };
        let mut watching = WatchStream::with_watcher(&c, create).await;
        let response = watching.next().await;
        let events: Vec<_> = response.events.iter().map(EventRecord::decode_raw).collect();
        assert_eq!(events.len(), 50);
        let revision = c.revision().await;
        for event in events {
            assert!(event.is_delete() && event.kv.expect("a record").mod_revision == revision);
            assert_eq!(event.prev_kv.expect("the previous record").lease, lease.id);
        }
        assert!(c.record(pod_key("a")).await.is_some());
    });
}

#[test]
fn status_and_large_objects_meet_the_needs_of_the_api_server() {
    // Reference: semantics.md K-10, K-23, K-30, K-31
    with_client(|mut c| async move {
        let status = c.maintenance.status(StatusRequest {}).await.expect("the status request succeeds").into_inner();
        let numbers: Vec<u32> = status.version.split('.').map(|n| n.parse().expect("the part is a number")).collect();
        assert!(numbers.len() == 3 && numbers >= vec![3, 5, 13], "{}", status.version);
        assert!(status.db_size > 0);
        let key = pod_key("large");
        let large = |bytes: usize| write_txn(&key, 0, put(key.clone(), vec![b'x'; bytes]).op(), None);
        let too_large = etcd_error(Code::InvalidArgument, "request is too large");
        assert_eq!(refusal(c.txn(large(1_572_864)).await), too_large);
        commit(&mut c, large(1_500_000)).await;
        // Creates enough data for a list response of more than 20 MB.
        for n in 0..15 {
            let key = pod_key(&format!("large{n}"));
            commit(&mut c, write_txn(&key, 0, put(key.clone(), vec![b'x'; 1_400_000]).op(), None)).await;
        }
        let listed = read_page(&mut c, PODS, 10_000, 0).await;
        let bytes: usize = records(&listed.kvs).iter().map(|kv| kv.value.len()).sum();
        assert_eq!((listed.kvs.len(), bytes), (16, 1_500_000 + 15 * 1_400_000));
    });
}
