//! Restores random seconds, and compares them with what a watcher has seen. Meanwhile the store is compacted, and the
//! member that ships the backup is killed or stopped.

use std::{collections::BTreeMap, sync::mpsc, thread};

use actd_client::{
    Client, DeleteRangeRequest, Event, KeyValue, PutRequest, TxnRequest, WatchCreateRequest,
    pb::etcdserverpb::CompactionRequest,
};
use actd_replica::backup::current_second;
use common::{
    Server,
    calls::{TIMEOUT, block_on, text},
    eventually,
};
use rand::{RngExt, seq::IteratorRandom};

use crate::backup::support::*;

const WRITES_PER_SECOND: usize = 10;

/// Executes a put, a deletion, or a transaction with both. Returns the revision afterwards.
async fn write_something(client: &Client) -> Option<i64> {
    let put =
        PutRequest::new(format!("a/{}", random().random_range(0..100)), random().random_range(0..u64::MAX).to_string());
    let delete = DeleteRangeRequest::prefix(format!("b/{}", random().random_range(0..10)));
    let txn = match random().random_range(0..4) {
        0 => TxnRequest::default().then(put).then(delete),
        1 => TxnRequest::default().then(PutRequest::new(format!("b/{}", random().random_range(0..100)), "b")),
        _ => TxnRequest::default().then(put),
    };
    Some(client.txn(txn).await.ok()?.header?.revision)
}

/// Sends all changes to the returned channel, until that is dropped.
fn watch_everything(servers: &[Server]) -> mpsc::Receiver<Event> {
    let ((events_tx, events), endpoints) = (mpsc::channel(), servers.iter().map(Server::endpoint).collect::<Vec<_>>());
    thread::spawn(move || {
        block_on(async {
            let client = Client::new(endpoints).expect("a client");
            let mut watch = client.watch(WatchCreateRequest::prefix("").from_revision(1)).await.expect("watch");
            while watch.try_next().await.ok().flatten().is_some_and(|event| events_tx.send(event).is_ok()) {}
        });
    });
    events
}

/// Ends the member that ships the backup, and starts it again when another one has taken over.
fn replace_shipper(servers: &mut [Server], is_killed: bool) {
    let shipper = shipping_member(servers);
    if is_killed {
        servers[shipper].kill();
    } else {
        servers[shipper].terminate();
    }
    let ended_at = current_second() as f64;
    let has_uploaded = |server: &Server| server.metric("actd_backup_newest_timestamp_seconds") > Some(ended_at);
    eventually("another member now uploads", || {
        block_on(async { write_something(&client(&servers[(shipper + 1) % 3..][..1])).await });
        servers.iter().any(has_uploaded)
    });
    servers[shipper].restart();
}

#[test]
#[ignore = "slow"]
fn each_second_is_restored_as_a_watcher_has_seen_it() {
    let (seconds, restores, period) = if is_long_run() { (3600, 30, 200) } else { (9, 4, 3) };
    let place = Place::directory();
    let mut servers = place.prepare_cluster();
    let keep = format!("--backup-keep=every 1s for 2h, every {}s for 1h", 2 * period);
    servers.iter_mut().for_each(|server| server.add_flags(&[&keep]));
    common::start_all(&mut servers);
    let watcher = watch_everything(&servers);
    place.wait_for_revision(1);

    // The revision at the beginning of a second is known if all members have it before, and no write is in progress.
    let (mut revisions, mut events) = (BTreeMap::new(), Vec::<Event>::new());
    for step in 1..=seconds {
        if step % period == 1 && step > 1 {
            replace_shipper(&mut servers, step % (2 * period) == 1);
        }
        let revision = block_on(async {
            let client = client(&servers);
            for _ in 0..WRITES_PER_SECOND {
                write_something(&client).await;
            }
            client.put("step", step.to_string()).await.expect("put")
        });
        while events.last().is_none_or(|event| event.revision < revision) {
            events.push(watcher.recv_timeout(TIMEOUT).expect("the watcher gets all changes"));
        }
        // The compaction comes before the newest changes are uploaded.
        if step % period == 2 {
            block_on(async { client(&servers).compact(CompactionRequest { revision, physical: true }).await })
                .expect("compact");
        }
        servers.iter().for_each(|server| assert_eq!(all_keys(server).0, revision));
        revisions.insert(next_second(), revision);
    }
    place.wait_for_second(*revisions.keys().last().expect("a second"));
    println!("{}", stdout(place.run("backup list")));

    for (second, revision) in revisions.into_iter().sample(&mut random(), restores) {
        let mut expected = BTreeMap::<String, KeyValue>::new();
        for event in events.iter().take_while(|event| event.revision <= revision) {
            match &event.value {
                Some(record) => _ = expected.insert(text(&event.key), record.clone()),
                None => _ = expected.remove(&text(&event.key)),
            }
        }
        let restored = place.restore(&format!("--at=@{second}"));
        assert_eq!(all_keys(&restored), (revision, expected), "second {second}");
        println!("second {second} has revision {revision}, and the keys that the watcher has seen");
    }
    assert!(stdout(place.run("backup verify")).contains("is intact"));
}
