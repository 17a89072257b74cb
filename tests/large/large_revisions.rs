//! Deletions of so many keys that the server keeps no changes for their watchers, and reads these from the key index
//! instead.

use std::ops::Range;

use actd_client::pb::etcdserverpb::{
    LeaseRevokeRequest, PutRequest, WatchCreateRequest, watch_create_request::FilterType,
};
use bytes::Bytes;
use common::{
    Client, EventRecord,
    calls::{Op, WatchStream, delete_range, get_range, put, text, unconditional_txn},
};

use crate::support::start;

/// A revision is large from about 16,000 deletions on.
const KEYS: usize = 20_000;

pub fn key(n: usize) -> String {
    format!("/registry/pods/ns-000/pod-{n:08}")
}

/// Stores `value` at each of these keys.
pub async fn put_keys(client: &mut Client, numbers: Range<usize>, value: &Bytes, lease: i64) {
    let keys_per_txn = ((1 << 20) / value.len()).clamp(1, 125);
    for first in numbers.clone().step_by(keys_per_txn) {
        let numbers = first..numbers.end.min(first + keys_per_txn);
        let puts = numbers.map(|n| PutRequest { lease, ..put(key(n), value.clone()) }.op());
        client.txn(unconditional_txn(Vec::from_iter(puts))).await.expect("the puts succeed");
    }
}

/// Watches these keys, with their previous values.
pub fn watch(numbers: Range<usize>) -> WatchCreateRequest {
    let (key, range_end) = (key(numbers.start).into(), key(numbers.end).into());
    WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() }
}

/// Returns the events of the next response, which must all have `revision`.
async fn next_events(stream: &mut WatchStream, revision: i64) -> Vec<String> {
    let describe = |event: EventRecord| {
        let kind = if event.is_delete() { "delete" } else { "put" };
        let record = event.kv.expect("an event has a record");
        assert_eq!(record.mod_revision, revision);
        let previous = event.prev_kv.map(|previous| text(&previous.value)).unwrap_or_default();
        format!("{kind} {} {previous}>{}", text(&record.key), text(&record.value))
    };
    stream.next().await.events.iter().map(EventRecord::decode_raw).map(describe).collect()
}

fn deletions(numbers: Range<usize>, previous: &str) -> Vec<String> {
    numbers.map(|n| format!("delete {} {previous}>", key(n))).collect()
}

#[tokio::test]
async fn watchers_get_their_part_of_a_large_transaction_in_order() {
    let mut server = start(&[]);
    let mut client = Client::connect(&server).await;
    put_keys(&mut client, 0..KEYS + 1, &"old".into(), 0).await;
    let (half, all) = (KEYS / 2, watch(0..KEYS + 2));
    let puts = [format!("put {} old>new", key(KEYS)), format!("put {} >new", key(KEYS + 1))];
    let (update, creation) = (&puts[..1], &puts[1..]);
    let cases = [
        (all.clone(), [update, &deletions(half..KEYS, "old"), &deletions(0..half, "old"), creation].concat()),
        (WatchCreateRequest { prev_kv: false, ..watch(0..half) }, deletions(0..half, "")),
        (WatchCreateRequest { filters: vec![FilterType::Nodelete.into()], ..all }, puts.to_vec()),
        (WatchCreateRequest { range_end: Bytes::new(), ..watch(7..8) }, deletions(7..8, "old")),
    ];
    let mut streams = Vec::new();
    for (create, _) in &cases {
        streams.push(WatchStream::with_watcher(&client, create.clone()).await);
    }
    let txn = unconditional_txn([
        put(key(KEYS), "new").op(),
        delete_range(key(half), key(KEYS)).op(),
        delete_range(key(0), key(half)).op(),
        put(key(KEYS + 1), "new").op(),
    ]);
    let revision = client.txn(txn).await.unwrap().header.unwrap().revision;
    for (stream, (create, expected)) in streams.iter_mut().zip(&cases) {
        assert!(next_events(stream, revision).await == *expected, "{create:?}");
    }

    // After a crash, watchers that start at this revision get the same events.
    server.restart();
    let mut client = Client::connect(&server).await;
    assert_eq!(client.range(get_range("/", "0")).await.unwrap().count, 2);
    for (create, expected) in cases {
        let create = WatchCreateRequest { start_revision: revision, ..create };
        let mut stream = WatchStream::with_watcher(&client, create.clone()).await;
        assert!(next_events(&mut stream, revision).await == expected, "{create:?}");
    }
}

#[tokio::test]
async fn a_compaction_right_after_the_end_of_a_large_lease_cancels_no_watcher() {
    let server = start(&[]);
    let mut client = Client::connect(&server).await;
    let lease = client.grant(600).await;
    put_keys(&mut client, 0..KEYS, &"old".into(), lease).await;
    let mut affected = WatchStream::with_watcher(&client, watch(0..KEYS + 1)).await;
    let mut unaffected = WatchStream::with_watcher(&client, watch(KEYS..KEYS + 1)).await;
    client.lease.lease_revoke(LeaseRevokeRequest { id: lease }).await.unwrap();
    let revision = client.set("other", "").await;
    client.compact(revision, false).await.unwrap();
    assert!(next_events(&mut affected, revision - 1).await == deletions(0..KEYS, "old"));
    let revision = client.set(key(KEYS), "new").await;
    for stream in [&mut affected, &mut unaffected] {
        assert_eq!(next_events(stream, revision).await, [format!("put {} >new", key(KEYS))]);
    }
}
