//! CPU time per event for watches that start at old revisions. See `benches/README.md`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use actd_store::{
    apply::{self, ViewCell},
    cluster::Version,
    mvcc::{Leases, Store},
    storage::{FjallStorage, Options, Storage},
    watch::{Hub, HubConfig, PublishedView, StoreHistory},
};
use bytes::Bytes;

const VALUE_BYTES: usize = 1_000;

fn main() {
    // `cargo bench` passes `--bench`. `cargo test --benches` does not pass it, and needs only a short check.
    let tiny = !std::env::args().any(|arg| arg == "--bench");
    let (keys, revisions) = if tiny { (100, 300) } else { (100_000, 300_000) };
    let dir = tempfile::tempdir().expect("create a directory");
    let storage = Arc::new(FjallStorage::create(&dir.path().join("s"), &Options::default()).expect("create a store"));
    write_keys(&storage, keys, revisions);
    let settings = apply::Settings {
        member_id: 1,
        release: Version::new(3, 7, 1),
        min_lease_ttl: 2,
        max_learners: 1,
        persist_lease_checkpoints: false,
        quota_bytes: None,
    };
    let cell = ViewCell::new(apply::Core::open(storage.clone(), settings).expect("read the state").view());
    println!("{keys} keys, {revisions} revisions, values of {VALUE_BYTES} B");
    println!("{:<40} {:>9} {:>12} {:>13}", "", "events", "CPU µs/event", "longest step");

    let all_keys = WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    for divisor in [300, 30, 3, 1] {
        let revisions_behind = revisions / divisor;
        let create = WatchCreateRequest { start_revision: revisions + 2 - revisions_behind, ..all_keys.clone() };
        catch_up(&format!("{revisions_behind} revisions behind"), &cell, &storage, 1, &create);
    }
    let all_revisions = WatchCreateRequest { start_revision: 2, ..all_keys };
    let prev_kv = WatchCreateRequest { prev_kv: true, ..all_revisions.clone() };
    catch_up("with previous values", &cell, &storage, 1, &prev_kv);
    catch_up("20 watchers together", &cell, &storage, 20, &all_revisions);
    let prefix = WatchCreateRequest { key: "k00".into(), range_end: "k01".into(), ..all_revisions.clone() };
    catch_up("a tenth of the keys", &cell, &storage, 1, &prefix);
    let prefix = WatchCreateRequest { key: "k0000".into(), range_end: "k0001".into(), ..all_revisions.clone() };
    catch_up("a thousandth of the keys", &cell, &storage, 1, &prefix);
    let single_key = WatchCreateRequest { range_end: Bytes::new(), key: key(0), ..all_revisions };
    catch_up("one key", &cell, &storage, 1, &single_key);
}

fn key(n: i64) -> Bytes {
    format!("k{n:06}").into()
}

/// Writes all keys repeatedly, in a mixed order.
fn write_keys(storage: &Arc<FjallStorage>, keys: i64, revisions: i64) {
    struct NoLeases;
    impl Leases for NoLeases {
        fn exists(&self, _: i64) -> bool {
            false
        }
        fn lease_of(&self, _: &[u8]) -> i64 {
            0
        }
        fn attach(&mut self, _: i64, _: &Bytes) {}
        fn detach(&mut self, _: &[u8]) {}
    }
    let mut store = Store::open(storage.clone(), &mut NoLeases).expect("open the store");
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    for n in 0..revisions {
        // 7,919 is a prime number, so every key is written before one is repeated.
        let put = PutRequest { key: key(n * 7_919 % keys), value: value.clone(), ..Default::default() };
        store.put(&put, &mut NoLeases, true).expect("put");
        if n % 50 == 49 || n == revisions - 1 {
            storage.commit(store.take_batch().0).expect("commit");
            store.on_batches_committed();
        }
    }
    storage.sync().expect("sync");
}

/// Measures the CPU time for sending all events to `watchers` identical watches, each on its own stream.
fn catch_up(name: &str, cell: &ViewCell, storage: &Arc<FjallStorage>, watchers: u32, create: &WatchCreateRequest) {
    let mut history = StoreHistory::new(cell.clone(), storage.clone());
    let mut hub = Hub::new(HubConfig::default(), 1);
    let view = cell.load().kv.clone();
    let published = PublishedView { view: view.clone(), changes: [].into(), raft_term: 1 };
    let mut out = Vec::new();
    hub.on_published(&published, &mut history, &mut out);
    for _ in 0..watchers {
        let stream = hub.open_stream(0);
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create.clone())) };
        hub.on_request(stream, request, None, &view, &mut out);
    }
    let (mut events, mut longest_step) = (0, Duration::ZERO);
    let before = cpu_time();
    loop {
        let start = Instant::now();
        let has_more = hub.catch_up(1, &mut history, &mut out);
        longest_step = longest_step.max(start.elapsed());
        for sent in std::mem::take(&mut out) {
            events += sent.response.events.len();
            hub.on_dequeued(sent.stream, sent.bytes, &mut out);
        }
        if !has_more {
            break;
        }
    }
    let per_event = (cpu_time() - before).as_secs_f64() * 1e6 / events as f64;
    println!("{name:<40} {events:>9} {per_event:>12.2} {:>10.1} ms", longest_step.as_secs_f64() * 1e3);
}

/// CPU time of this thread.
fn cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").expect("the system is Linux");
    Duration::from_nanos(
        text.split(' ').next().and_then(|nanos| nanos.parse().ok()).expect("the file contains nanoseconds"),
    )
}
