//! Reads of rows that are not in memory.

use actd_client::pb::etcdserverpb::{RangeRequest, WatchCreateRequest};
use common::{
    Client, Server,
    calls::{Op, TIMEOUT, WatchStream, get, get_range, unconditional_txn},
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

/// Returns a server whose cache has room for less than half of its rows. Those in the middle are only on disk.
async fn start_with_cold_rows() -> (Server, Client) {
    let server = start(&[]);
    run_successfully(&server, "limit actor store_writer cache_bytes=16MiB");
    let mut client = Client::connect(&server).await;
    for n in 0..KEYS {
        client.set(key(n), vec![n as u8; VALUE_BYTES]).await;
    }
    // This writes all rows.
    run_successfully(&server, "defrag");
    let cached = || server.metric(r#"actd_memory_bytes{part="value_cache"}"#).unwrap();
    eventually("the cache has its new size", || cached() <= f64::from(16 << 20));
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
#[ignore = "needs strace"]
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
        eventually("doctor names the reads", || doctor(&server, "").contains("Reads from the disk are slow"));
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
