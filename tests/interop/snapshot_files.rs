//! Exchanges database files between actd and a real etcd: each must read the files of the other and then have the same
//! content. Also tests snapshots under load.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
};

use actd_client::pb::{
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest,
        RangeRequest, RangeResponse, RequestOp, SnapshotRequest, TxnRequest, request_op::Request,
    },
    record::KeyValue,
};
use actd_replica::snapshot::import;
use actd_store::{
    lease::Leases,
    mvcc::{
        hash::{self, HashKv},
        range::range,
        store::Store,
    },
    storage::{FjallStorage, Options, StoreDir},
};
use common::{Client, Server, eventually, eventually_async};
use prost::Message;

const LEASE: i64 = 0x1234_5678_9abc;

fn actd_program() -> std::path::PathBuf {
    common::server_under_test()
}

fn put(key: impl Into<String>, value: Vec<u8>, lease: i64) -> PutRequest {
    PutRequest { key: key.into().into(), value: value.into(), lease, ..Default::default() }
}

/// Creates a history with many versions, deletions, transactions, a key with a lease, and a large value. Then compacts
/// the older half of the history. Returns the current revision.
async fn write_history(client: &mut Client) -> i64 {
    let grant = LeaseGrantRequest { ttl: 3600, id: LEASE };
    client.lease.lease_grant(grant).await.expect("the lease is granted");
    for n in 0..600_usize {
        client.kv.put(put(format!("k/{:03}", n * 7 % 200), vec![n as u8; n], 0)).await.expect("put");
        if n % 9 == 0 {
            let delete = DeleteRangeRequest { key: format!("k/{:03}", n % 200).into(), ..Default::default() };
            client.kv.delete_range(delete).await.expect("the deletion succeeds");
        }
        if n % 50 == 0 {
            let ops =
                (0..10).map(|i| RequestOp { request: Some(Request::RequestPut(put(format!("t/{i}"), vec![i; n], 0))) });
            client.kv.txn(TxnRequest { success: ops.collect(), ..Default::default() }).await.expect("txn");
        }
    }
    client.kv.put(put("leased", b"x".to_vec(), LEASE)).await.expect("put");
    client.kv.put(put("large", vec![9; 1_000_000], 0)).await.expect("put");
    let revision = client
        .kv
        .put(put("last", Vec::new(), 0))
        .await
        .expect("put")
        .into_inner()
        .header
        .expect("the response has a header")
        .revision;
    let compaction = CompactionRequest { revision: revision / 2, physical: true };
    client.kv.compact(compaction).await.expect("the compaction succeeds");
    revision
}

/// The hashes and records of a server at three revisions. Servers with the same history must have equal content.
#[derive(Debug, PartialEq)]
struct Content {
    /// The hash at each revision, and the compact revision.
    hashes: Vec<(u32, i64)>,
    /// The records at each revision. Each record is stored together with the `count` of the response.
    records: Vec<Vec<(KeyValue, i64)>>,
}

/// Returns three revisions. All are newer than the compact revision, because etcd 3.4 returns no hash for the compact
/// revision itself.
fn revisions_to_compare(newest_revision: i64) -> [i64; 3] {
    [newest_revision / 2 + 1, newest_revision * 3 / 4, newest_revision]
}

fn all_keys(revision: i64) -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, serializable: true, ..Default::default() }
}

fn records(response: RangeResponse) -> Vec<(KeyValue, i64)> {
    let decode = |raw: &actd_client::pb::record::RawKeyValue| KeyValue::decode(raw.0.clone()).expect("a record");
    response.kvs.iter().map(|raw| (decode(raw), response.count)).collect()
}

async fn read_content(client: &mut Client, newest_revision: i64) -> Content {
    let mut content = Content { hashes: Vec::new(), records: Vec::new() };
    for revision in revisions_to_compare(newest_revision) {
        let hash =
            client.maintenance.hash_kv(HashKvRequest { revision }).await.expect("the hash is available").into_inner();
        content.hashes.push((hash.hash, hash.compact_revision));
        content
            .records
            .push(records(client.kv.range(all_keys(revision)).await.expect("the range request succeeds").into_inner()));
    }
    content
}

fn read_store_content(store: &Store, storage: &FjallStorage, newest_revision: i64) -> Content {
    let view = store.view();
    let mut content = Content { hashes: Vec::new(), records: Vec::new() };
    for revision in revisions_to_compare(newest_revision) {
        let HashKv { hash, compact_revision, .. } =
            hash::hash_kv(&view, storage, revision).expect("the hash is available");
        content.hashes.push((hash, compact_revision));
        content.records.push(records(range(&view, storage, &all_keys(revision)).expect("the range request succeeds")));
    }
    content
}

/// Imports a file as a new store and opens it.
fn import_and_open(file: &Path, data_dir: &Path) -> (Store, Arc<FjallStorage>, import::PreparedStore) {
    fs::create_dir_all(data_dir).expect("a directory");
    let stores = StoreDir::open(data_dir).expect("the store directory");
    drop(stores.open_current(&Options::default()).expect("create the first store"));
    let prepared = import::prepare_store(Box::new(File::open(file).expect("the file")), &stores, None)
        .expect("import the snapshot");
    import::make_current(&stores, prepared.index).expect("replace the store");
    let storage = Arc::new(stores.open_current(&Options::default()).expect("open the imported store"));
    let mut leases = Leases::load(&*storage, 1).expect("read the leases");
    let store = Store::open(storage.clone(), &mut leases).expect("open the store");
    (store, storage, prepared)
}

fn run_tool(program: &Path, args: &[&str]) -> String {
    let output = Command::new(program).env("ETCDCTL_API", "3").args(args).output().expect("run the tool");
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{args:?}: {out}{err}");
    out.into_owned()
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn etcd_can_restore_a_snapshot_of_actd() {
    let (etcd, etcdctl) = (common::tool("etcd"), common::tool("etcdctl"));
    // etcd 3.4 has no `etcdutl`. Its `etcdctl` leaves the old members in the database, where etcd 3.7 would find them.
    let etcdutl = common::find_tool("etcdutl").unwrap_or_else(|| etcdctl.clone());
    let server = Server::start(&actd_program(), &[]);
    let mut client = Client::connect(&server).await;
    let newest_revision = write_history(&mut client).await;
    let content = read_content(&mut client, newest_revision).await;

    let snapshot = server.dir().join("snapshot.db");
    let snapshot = snapshot.to_str().expect("the text is UTF-8");
    run_tool(&etcdctl, &["--endpoints", &server.endpoint(), "snapshot", "save", snapshot]);
    let status = run_tool(&etcdutl, &["snapshot", "status", snapshot, "-w", "json"]);
    let status: serde_json::Value = serde_json::from_str(&status).expect("JSON of the status");
    assert_eq!(status["revision"], newest_revision);
    // After the database, the snapshot contains a checksum of 32 bytes.
    assert_eq!(
        fs::metadata(snapshot).expect("the snapshot").len(),
        status["totalSize"].as_u64().expect("the status contains a size") + 32
    );

    let mut restored = Server::prepare_in(&env::temp_dir(), &etcd, &[]);
    let peer = format!("http://127.0.0.1:{}", restored.peer_port);
    let data_dir = restored.data_dir();
    let (cluster, data_dir) = (format!("m0={peer}"), data_dir.to_str().expect("the text is UTF-8"));
    let member_flags = ["--name", "m0", "--initial-cluster", &cluster, "--initial-advertise-peer-urls", &peer];
    run_tool(&etcdutl, &[&["snapshot", "restore", snapshot, "--data-dir", data_dir][..], &member_flags].concat());
    restored.restart();
    let mut client = Client::connect(&restored).await;
    assert_eq!(read_content(&mut client, newest_revision).await, content);
    let lease = LeaseTimeToLiveRequest { id: LEASE, keys: true };
    let lease = client.lease.lease_time_to_live(lease).await.expect("the lease exists").into_inner();
    assert_eq!((lease.granted_ttl, lease.keys), (3600, vec!["leased".into()]));
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn actd_can_import_a_snapshot_and_a_database_of_etcd() {
    let (etcd, etcdctl) = (common::tool("etcd"), common::tool("etcdctl"));
    let mut server = Server::start(&etcd, &[]);
    let mut client = Client::connect(&server).await;
    let newest_revision = write_history(&mut client).await;
    let content = read_content(&mut client, newest_revision).await;
    let members = client
        .cluster
        .member_list(actd_client::pb::etcdserverpb::MemberListRequest::default())
        .await
        .expect("list the members");
    let member_id = members.into_inner().members.remove(0).id;

    let snapshot = server.dir().join("snapshot.db");
    run_tool(
        &etcdctl,
        &["--endpoints", &server.endpoint(), "snapshot", "save", snapshot.to_str().expect("the text is UTF-8")],
    );
    server.terminate();
    let database = server.data_dir().join("member/snap/db");
    for (name, file) in [("snapshot", snapshot), ("database", database)] {
        let (store, storage, prepared) = import_and_open(&file, &server.dir().join(name));
        assert_eq!(read_store_content(&store, &storage, newest_revision), content, "{name}");
        assert!(prepared.index as i64 > newest_revision, "{name}");
        assert_eq!(prepared.members.conf_state().voters, [member_id], "{name}");
    }
}

/// Checks that the lease exists with its key, and that the next write gets the revision after `newest_revision`.
async fn check_leases_and_writes(server: &Server, newest_revision: i64) {
    let mut client = Client::connect(server).await;
    let lease = LeaseTimeToLiveRequest { id: LEASE, keys: true };
    let lease = client.lease.lease_time_to_live(lease).await.expect("the lease exists").into_inner();
    assert_eq!((lease.granted_ttl, lease.keys), (3600, vec!["leased".into()]));
    let written = client.kv.put(put("after", b"x".to_vec(), 0)).await.expect("put").into_inner();
    assert_eq!(written.header.expect("the response has a header").revision, newest_revision + 1);
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn actd_starts_on_the_data_of_etcd() {
    let etcd = common::tool("etcd");
    let mut server = Server::start(&etcd, &["--snapshot-count=200"]);
    let mut client = Client::connect(&server).await;
    let newest_revision = write_history(&mut client).await;
    let content = read_content(&mut client, newest_revision).await;
    server.kill();
    let database = server.data_dir().join("member/snap/db");
    let original_bytes = fs::read(&database).expect("read the database");

    server.set_program(&actd_program());
    for restart in 0..2 {
        server.restart();
        let mut client = Client::connect(&server).await;
        assert_eq!(read_content(&mut client, newest_revision).await, content, "restart {restart}");
        check_leases_and_writes(&server, newest_revision + restart).await;
        server.kill();
    }
    assert!(fs::read(&database).expect("read the database") == original_bytes, "the database of etcd must not change");
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn etcd_and_actd_start_on_a_directory_that_actdctl_restored() {
    let etcd = common::tool("etcd");
    let server = Server::start(&actd_program(), &[]);
    let mut client = Client::connect(&server).await;
    let newest_revision = write_history(&mut client).await;
    let content = read_content(&mut client, newest_revision).await;
    let (actdctl, snapshot) = (common::actdctl(), server.dir().join("snapshot.db"));
    let snapshot = snapshot.to_str().expect("the text is UTF-8");
    run_tool(actdctl, &["--endpoints", &server.endpoint(), "snapshot", "save", snapshot]);
    for (program, revision_bump) in [(&etcd, 0), (&actd_program(), 0), (&actd_program(), 1_000_000)] {
        let mut restored = Server::prepare_in(&env::temp_dir(), program, &[]);
        let peer = format!("http://127.0.0.1:{}", restored.peer_port);
        let (cluster, data_dir) = (format!("m0={peer}"), restored.data_dir());
        let (data_dir, bump_text) = (data_dir.to_str().expect("the text is UTF-8"), revision_bump.to_string());
        let member_flags = ["--name", "m0", "--initial-cluster", &cluster, "--initial-advertise-peer-urls", &peer];
        let mut args = [&["snapshot", "restore", snapshot, "--data-dir", data_dir][..], &member_flags].concat();
        if revision_bump > 0 {
            args.extend(["--bump-revision", &bump_text, "--mark-compacted"]);
        }
        run_tool(actdctl, &args);
        restored.restart();
        if revision_bump == 0 {
            let mut client = Client::connect(&restored).await;
            assert_eq!(read_content(&mut client, newest_revision).await, content, "{}", program.display());
        }
        check_leases_and_writes(&restored, newest_revision + revision_bump).await;
    }
}

async fn save_snapshot(client: &mut Client, file: &Path) {
    let mut stream = client.maintenance.snapshot(SnapshotRequest {}).await.expect("the stream opens").into_inner();
    let mut bytes = Vec::new();
    while let Some(part) = stream.message().await.expect("a part") {
        assert!(part.header.is_none() && part.version == "3.7.0");
        bytes.extend_from_slice(&part.blob);
    }
    fs::write(file, bytes).expect("write the file");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_snapshot_under_load_is_consistent_and_complete() {
    let server = Server::start(&actd_program(), &[]);
    let mut client = Client::connect(&server).await;
    for n in 0..100 {
        client.kv.put(put(format!("ballast/{n}"), vec![1; 50_000], 0)).await.expect("put");
    }
    let (stop, acknowledged_revision) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicI64::new(0)));
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let (mut client, stop, acknowledged_revision) =
                (client.clone(), stop.clone(), acknowledged_revision.clone());
            tokio::spawn(async move {
                let mut n = 0_u64;
                while !stop.load(Ordering::Relaxed) {
                    n += 1;
                    let pair = ["a", "b"].map(|side| {
                        let put = put(format!("pair/{writer}/{}/{side}", n % 50), n.to_be_bytes().to_vec(), 0);
                        RequestOp { request: Some(Request::RequestPut(put)) }
                    });
                    let answer = client.kv.txn(TxnRequest { success: pair.into(), ..Default::default() }).await;
                    let revision = answer
                        .expect("the transaction succeeds")
                        .into_inner()
                        .header
                        .expect("the response has a header")
                        .revision;
                    acknowledged_revision.fetch_max(revision, Ordering::SeqCst);
                }
            })
        })
        .collect();

    for round in 0..5 {
        let acknowledged_before = acknowledged_revision.load(Ordering::SeqCst);
        let file = server.dir().join(format!("snapshot{round}"));
        save_snapshot(&mut client, &file).await;
        eventually_async(async || acknowledged_revision.load(Ordering::SeqCst) > acknowledged_before).await;
        let (store, storage, _) = import_and_open(&file, &server.dir().join(format!("store{round}")));
        let revision = store.revision();
        assert!(
            revision >= acknowledged_before,
            "the snapshot ends at revision {revision}, but revision {acknowledged_before} was acknowledged before"
        );
        let mut pairs: BTreeMap<Vec<u8>, Vec<(i64, bytes::Bytes)>> = BTreeMap::new();
        for (kv, _) in records(range(&store.view(), &*storage, &all_keys(0)).expect("the range request succeeds")) {
            if kv.key.starts_with(b"pair/") {
                pairs.entry(kv.key[..kv.key.len() - 1].to_vec()).or_default().push((kv.mod_revision, kv.value));
            }
        }
        for (key, sides) in pairs {
            assert!(sides.len() == 2 && sides[0] == sides[1], "partial transaction: {key:?} {sides:?}");
        }
        let expected =
            client.maintenance.hash_kv(HashKvRequest { revision }).await.expect("the hash is available").into_inner();
        assert_eq!(
            hash::hash_kv(&store.view(), &*storage, revision).expect("the hash is available").hash,
            expected.hash
        );
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.expect("the task does not panic");
    }
}

/// Returns the number of threads with which the server sends snapshots.
fn count_snapshot_threads(server: &Server) -> usize {
    let tasks = fs::read_dir(format!("/proc/{}/task", server.pid())).expect("list the threads of the child process");
    let is_snapshot =
        |task: &fs::DirEntry| fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name.trim() == "download");
    tasks.filter_map(Result::ok).filter(is_snapshot).count()
}

/// While a snapshot thread runs, the storage engine cannot delete old rows. So the thread must end when its client
/// disconnects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_snapshot_ends_when_its_client_disconnects() {
    let server = Server::start(&actd_program(), &[]);
    let mut client = Client::connect(&server).await;
    for n in 0..20 {
        client.kv.put(put(format!("k{n}"), vec![1; 1_000_000], 0)).await.expect("put");
    }
    let mut stream = client.maintenance.snapshot(SnapshotRequest {}).await.expect("the stream opens").into_inner();
    stream.message().await.expect("a part").expect("a first part");
    assert_eq!(count_snapshot_threads(&server), 1, "the snapshot must wait for its client");
    drop(stream);
    eventually("the download ends", || count_snapshot_threads(&server) == 0);
    save_snapshot(&mut client, &server.dir().join("snapshot")).await;
}
