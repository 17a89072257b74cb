//! Requests go on while a sync of the store hangs, and the storage engine holds its lock.

use std::{fs, path::Path, time::Duration};

use actd_client::pb::etcdserverpb::{DefragmentRequest, PutRequest, StatusRequest, WatchCreateRequest};
use common::{
    Client, Server,
    calls::{Op, WatchStream, get_all, put, put_of, unconditional_txn},
    disk::SlowSyncs,
    eventually_async,
};

use crate::recovery::damaged_data::runtime;

const KEYS: usize = 100;

/// The engine holds its lock from the creation of a list of tables until the file `current` names this list.
fn is_engine_locked(keyspace: &Path) -> bool {
    let read_current = || {
        let content = fs::read(keyspace.join("current")).expect("read the number of the newest list");
        u64::from_le_bytes(*content.first_chunk().expect("a number"))
    };
    let current = read_current();
    keyspace.join(format!("v{}", current + 1)).exists() && read_current() == current
}

fn are_all_threads_traced(server: &Server) -> bool {
    let threads = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("list the threads").flatten();
    let mut states = threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
    states.all(|state| !state.contains("TracerPid:\t0\n"))
}

async fn send_requests(client: &mut Client) {
    assert_eq!(client.record("key1").await.expect("the key exists").value, "old");
    let create = WatchCreateRequest { key: "key2".into(), prev_kv: true, ..Default::default() };
    let mut watch = WatchStream::with_watcher(client, create).await;
    client.set("key2", "new").await;
    assert_eq!(watch.events(1).await[0].prev_kv.as_ref().expect("a previous record").value, "old");
    let txn = unconditional_txn([PutRequest { prev_kv: true, ..put("key3", "new") }.op()]);
    let response = client.txn(txn).await.expect("the transaction succeeds");
    assert!(put_of(&response.responses[0]).prev_kv.is_some());
    assert_eq!(client.range(get_all()).await.expect("the list succeeds").kvs.len(), KEYS);
    client.maintenance.status(StatusRequest {}).await.expect("a status");
}

#[test]
#[ignore = "needs root or other programs"]
fn requests_go_on_while_the_engine_is_locked() {
    let mut server = Server::start(&common::server_under_test(), &[]);
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        for key in 0..KEYS {
            client.set(format!("key{key}"), "old").await;
        }
    });
    // After a restart, the rows are only on disk.
    server.terminate();
    server.restart();
    let keyspace = server.data_dir().join("member/store/0/rows/keyspaces/1");
    let _hang = SlowSyncs::of_file(&common::tool("strace"), &server, Some(&keyspace), 600_000_000);
    // A checkpoint syncs the directory before and after it writes `current`. strace must be in time for the first of
    // these syncs.
    common::eventually("strace", || are_all_threads_traced(&server));
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        eventually_async(async || {
            client.set("key0", "new").await;
            client.maintenance.defragment(DefragmentRequest {}).await.expect("a checkpoint is requested");
            let is_waiting = server.metric("actd_actor_doing_seconds{actor=\"store_writer\"}") > Some(1.0);
            (is_waiting && is_engine_locked(&keyspace)).then_some(()).ok_or("a checkpoint hangs")
        })
        .await;
        tokio::time::timeout(Duration::from_secs(30), send_requests(&mut client)).await.expect("no request waits");
    });
    assert!(is_engine_locked(&keyspace));
}
