//! Reads of rows that are not in memory.

use actd_client::pb::etcdserverpb::{
    RangeRequest, WatchCreateRequest,
    range_request::{SortOrder, SortTarget},
};
use common::{
    Client, Server,
    calls::{Op, TIMEOUT, WatchStream, get, get_range, put, unconditional_txn},
    disk::SlowSyncs,
    eventually,
};
use tokio::time::timeout;

use crate::support::{doctor, knob, run_successfully, start};

const KEYS: usize = 200;
const VALUE_BYTES: usize = 200_000;

fn key(n: usize) -> String {
    format!("k{n:03}")
}

/// Returns a server whose rows are only on disk. Its cache has room for less than half of them.
async fn start_with_cold_rows() -> (Server, Client) {
    let mut server = start(&[]);
    run_successfully(&server, "limit actor store_writer cache_bytes=16MiB");
    let mut client = Client::connect(&server).await;
    for n in 0..KEYS {
        client.set(key(n), vec![n as u8; VALUE_BYTES]).await;
    }
    // This writes all rows. Afterwards, no checkpoint adds rows to the cache.
    server.terminate();
    server.restart();
    let ticks = || server.metric(r#"actd_actor_messages_total{actor="store_writer"}"#).unwrap();
    let earlier_ticks = ticks();
    eventually("the store writer has resized the cache", || ticks() >= earlier_ticks + 3.0);
    let client = Client::connect(&server).await;
    (server, client)
}

#[tokio::test]
async fn a_long_list_leaves_the_hot_rows_in_the_cache() {
    let (server, mut client) = start_with_cold_rows().await;
    assert_eq!(knob(server.client_port, "cache_bytes")["name"], "store_writer");
    let misses = || server.metric("actd_value_cache_misses_total").unwrap();
    client.range(get(key(100))).await.unwrap();
    for _ in 0..2 {
        client.range(get_range("k", key(100))).await.unwrap();
        client.range(get_range(key(101), "l")).await.unwrap();
    }
    let before = misses();
    assert!(before > KEYS as f64, "{before}");
    client.range(get(key(100))).await.unwrap();
    assert_eq!(misses(), before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or other programs"]
async fn a_hanging_read_stops_no_other_request_of_its_connection() {
    let (server, mut client) = start_with_cold_rows().await;
    let all = WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let mut stream = WatchStream::with_watcher(&client, WatchCreateRequest { watch_id: 1, ..all.clone() }).await;
    stream.create(WatchCreateRequest { watch_id: 2, prev_kv: true, ..all.clone() });
    assert!(stream.next().await.created);

    let hang = SlowSyncs::hanging_reads(&common::tool("strace"), &server);
    let (mut getter, mut reader) = (client.clone(), client.clone());
    let cold_get = tokio::spawn(async move { getter.range(get(key(100))).await });
    let cold_txn = tokio::spawn(async move { reader.txn(unconditional_txn([get(key(101)).op()])).await });
    let mut replay = WatchStream::with_watcher(&client, WatchCreateRequest { start_revision: 104, ..all }).await;
    let others = async {
        client.set(key(103), "new").await;
        assert_eq!(stream.next().await.watch_id, 1);
        stream.request_progress();
        eventually("doctor names the reads", || doctor(&server, "").contains("The reader was blocked"));
        assert!(server.metric("actd_disk_read_oldest_seconds").unwrap() > 1.0);
        client.grant(60).await;
        assert_eq!(client.record(key(103)).await.unwrap().value, "new");
        let keys = client.range(RangeRequest { keys_only: true, ..get_range("k", "l") }).await.unwrap();
        assert_eq!(keys.kvs.len(), KEYS);
    };
    timeout(TIMEOUT, others).await.expect("a request waits for the disk");

    drop(hang);
    assert_eq!(cold_get.await.unwrap().unwrap().kvs.len(), 1);
    assert_eq!(cold_txn.await.unwrap().unwrap().responses.len(), 1);
    assert_eq!(replay.events(1).await[0].kv.as_ref().unwrap().key, key(102));
    let with_previous = common::EventRecord::decode_raw(&stream.next().await.events[0]);
    assert_eq!(with_previous.prev_kv.unwrap().value.len(), VALUE_BYTES);
    assert_eq!(stream.next().await.watch_id, -1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or other programs"]
async fn hanging_lists_are_timed_and_stop_no_search() {
    let (server, mut client) = start_with_cold_rows().await;
    run_successfully(&server, "limit gate lists slots=1");
    for batch in 0..12 {
        client
            .txn(unconditional_txn(Vec::from_iter((0..100).map(|n| put(format!("w/{batch}/{n}"), "").op()))))
            .await
            .unwrap();
    }
    let hang = SlowSyncs::hanging_reads(&common::tool("strace"), &server);
    let lists = [(); 2].map(|()| {
        let mut client = client.clone();
        tokio::spawn(async move { client.range(get_range(key(100), key(105))).await })
    });
    let reader = |name: &str| server.metric(&format!("actd_actor_{name}{{actor=\"reader\"}}")).unwrap();
    eventually("one list hangs, and one waits", || reader("doing_seconds") > 1.0 && reader("mailbox_messages") == 1.0);
    let newest = RangeRequest {
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Descend.into(),
        limit: 1,
        ..get_range("w/", "w0")
    };
    let found = timeout(TIMEOUT, client.range(newest)).await.expect("the search waits for the disk");
    assert_eq!(found.unwrap().count, 1_200);
    drop(hang);
    for list in lists {
        assert_eq!(list.await.unwrap().unwrap().kvs.len(), 5);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or other programs"]
async fn previous_values_are_read_in_batches_and_delivered_in_order() {
    let mut server = start(&[]);
    let mut client = Client::connect(&server).await;
    let old_value = |n: usize| vec![n as u8; 4_000];
    for n in 0..KEYS {
        client.set(key(n), old_value(n)).await;
    }
    server.terminate();
    server.restart();
    let mut client = Client::connect(&server).await;
    let all = WatchCreateRequest { key: "k".into(), range_end: "l".into(), prev_kv: true, ..Default::default() };
    let mut stream = WatchStream::with_watcher(&client, all).await;
    let hang = SlowSyncs::hanging_reads(&common::tool("strace"), &server);
    for n in 0..KEYS {
        client.set(key(n), "new").await;
    }
    drop(hang);
    for (n, event) in stream.events(KEYS).await.into_iter().enumerate() {
        assert_eq!(event.prev_kv.unwrap().value, old_value(n));
    }
    let trips = server.metric("actd_disk_read_seconds_count").unwrap();
    assert!((1.0..KEYS as f64 / 4.0).contains(&trips), "{trips}");
}
