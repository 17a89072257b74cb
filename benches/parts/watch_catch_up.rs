//! CPU time per event for watches that start at old revisions.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, watch_request::RequestUnion};
use actd_store::{
    apply::{self, ViewCell},
    cluster::Version,
    mvcc::{Leases, Store},
    storage::{self, FjallStorage, Storage},
    watch_hub::{HubConfig, PublishedView, StoreHistory, WatchHub},
};
use bytes::Bytes;

use crate::harness::{Column::Number, Column::Text, Options, Table, thread_cpu_time};

const VALUE_BYTES: usize = 1_000;

pub fn run(options: &Options) {
    let (keys, revisions) = options.pick((100, 300), (100_000, 300_000));
    let dir = tempfile::tempdir().expect("create a directory");
    let storage =
        Arc::new(FjallStorage::create(&dir.path().join("s"), &storage::Options::default()).expect("create a store"));
    write_keys(&storage, keys, revisions);
    let settings = apply::Settings {
        member_id: 1,
        release: Version::new(3, 7, 1),
        min_lease_ttl: 2,
        max_learners: 1,
        persist_lease_checkpoints: false,
        quota_bytes: None,
    };
    let cell = ViewCell::new(apply::Applier::open(storage.clone(), settings).expect("read the state").view());
    println!("{keys} keys, {revisions} revisions, values of {VALUE_BYTES} B");
    let mut table = Table::begin(&[
        Text("watch", 40),
        Number("events", 9),
        Number("CPU µs/event", 12),
        Number("longest step, ms", 16),
    ]);
    let mut measure = |name: &str, watchers, create: &WatchCreateRequest| {
        let [events, per_event, longest_step] = catch_up(&cell, &storage, watchers, create);
        table.add(&[name, &events, &per_event, &longest_step]);
    };

    let all_keys = WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    for divisor in [300, 30, 3, 1] {
        let revisions_behind = revisions / divisor;
        let create = WatchCreateRequest { start_revision: revisions + 2 - revisions_behind, ..all_keys.clone() };
        measure(&format!("{revisions_behind} revisions behind"), 1, &create);
    }
    let all_revisions = WatchCreateRequest { start_revision: 2, ..all_keys };
    let prev_kv = WatchCreateRequest { prev_kv: true, ..all_revisions.clone() };
    measure("with previous values", 1, &prev_kv);
    measure("20 watchers together", 20, &all_revisions);
    let prefix = WatchCreateRequest { key: "k00".into(), range_end: "k01".into(), ..all_revisions.clone() };
    measure("a tenth of the keys", 1, &prefix);
    let prefix = WatchCreateRequest { key: "k0000".into(), range_end: "k0001".into(), ..all_revisions.clone() };
    measure("a thousandth of the keys", 1, &prefix);
    let single_key = WatchCreateRequest { range_end: Bytes::new(), key: key(0), ..all_revisions };
    measure("one key", 1, &single_key);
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
        fn is_empty(&self) -> bool {
            true
        }
        fn attach(&mut self, _: i64, _: &[u8]) {}
        fn detach(&mut self, _: i64, _: &[u8]) {}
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
    storage.checkpoint().expect("sync");
}

/// Measures the CPU time for sending all events to `watchers` identical watches, each on its own stream. Returns the
/// numbers of a row.
fn catch_up(cell: &ViewCell, storage: &Arc<FjallStorage>, watchers: u32, create: &WatchCreateRequest) -> [String; 3] {
    let mut history = StoreHistory::new(cell.clone(), storage.clone(), actd_store::storage::Fetch::Disk);
    let mut hub = WatchHub::new(HubConfig::default(), 1);
    let view = cell.load().kv.clone();
    let published = PublishedView::without_changes(view.clone(), 1);
    let mut out = Vec::new();
    hub.on_published(&published, &mut history, &mut out);
    for _ in 0..watchers {
        let stream = hub.open_stream(0);
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create.clone())) };
        hub.on_request(stream, request, None, &view, &mut out);
    }
    let (mut events, mut longest_step) = (0, Duration::ZERO);
    let cpu_time = || thread_cpu_time("/proc/thread-self").expect("the system is Linux");
    let before = cpu_time();
    loop {
        let start = Instant::now();
        hub.catch_up(1, &mut history, &mut out);
        for load in hub.take_loads() {
            if let actd_store::watch_hub::Load::Events { watcher, events, .. } = load {
                hub.on_loaded(watcher, events.encode(&history).map_err(Arc::new), &mut out);
            }
        }
        longest_step = longest_step.max(start.elapsed());
        for sent in std::mem::take(&mut out) {
            events += sent.response.events().count();
            hub.on_dequeued(sent.stream, sent.bytes, &mut out);
        }
        if hub.stats().behind == 0 {
            break;
        }
    }
    let per_event = (cpu_time() - before).as_secs_f64() * 1e6 / events as f64;
    [events.to_string(), format!("{per_event:.2}"), format!("{:.1}", longest_step.as_secs_f64() * 1e3)]
}
