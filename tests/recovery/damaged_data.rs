//! Tests how a member starts if its data is damaged or incomplete. The member repairs some kinds of damage. For all
//! others, the start must fail with an explanation. Also tests that members stop cleanly under load, and what happens
//! if the disk is full.

use std::{
    fs::{self, File},
    io::{self, Write},
    net::TcpStream,
    os::unix::{fs::FileExt, process::ExitStatusExt},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};

use actd_client::pb::etcdserverpb::{HashKvRequest, HashKvResponse, PutRequest, RangeRequest, WatchCreateRequest};
use common::{
    Client, EventRecord, Server,
    calls::{Op, WatchStream, delete, get_all, put, unconditional_txn},
    disk::SmallFileSystem,
    eventually, eventually_async,
};
use rustix::process::Signal;

use crate::support::wait_until_applied_is_recorded;

const TIMEOUT: Duration = Duration::from_secs(60);

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("create the runtime")
}

fn wait_for_applied_file(server: &Server) {
    runtime().block_on(async {
        wait_until_applied_is_recorded(&mut Client::connect(server).await, &server.data_dir()).await
    });
}

/// Starts a member with the data directory `data` and waits until the process ends by itself. Stops it if that takes
/// too long.
fn try_start(data: &Path) -> Output {
    let [port, peer_port] = common::free_ports();
    let endpoint = format!("http://127.0.0.1:{port}");
    Command::new("timeout")
        .arg(TIMEOUT.as_secs().to_string())
        .arg(common::server_under_test())
        .args(["--data-dir", &data.display().to_string()])
        .args(["--listen-client-urls", &endpoint, "--advertise-client-urls", &endpoint])
        .args(["--listen-peer-urls", &format!("http://127.0.0.1:{peer_port}")])
        .output()
        .expect("run the program")
}

/// Checks that a member refuses to start with this data directory, and that it logs all `words`.
pub fn expect_start_failure(data: &Path, words: &[&str]) {
    let output = try_start(data);
    let log = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{log}");
    for word in words {
        assert!(log.contains(word), "{word:?} is missing in:\n{log}");
    }
}

pub async fn put_keys(server: &Server, first: u64, count: u64) {
    let mut client = Client::connect(server).await;
    for i in first..first + count {
        let put = PutRequest { key: format!("k{i}").into(), value: vec![b'v'; 100].into(), ..Default::default() };
        client.kv.put(put).await.expect("the put succeeds");
    }
}

pub fn copy_dir(from: &Path, to: &Path) {
    let done = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("run cp");
    assert!(done.success());
}

/// Creates a data directory with some puts and checkpoints. Returns a copy of it.
fn filled_data_dir(flags: &[&str]) -> (tempfile::TempDir, PathBuf) {
    let mut server = Server::start(&common::server_under_test(), flags);
    runtime().block_on(put_keys(&server, 0, 300));
    if flags.iter().any(|flag| flag.starts_with("--snapshot-count")) {
        eventually("a checkpoint has truncated the log", || {
            runtime().block_on(put_keys(&server, 0, 20));
            server.metric("actd_store_sync_duration_seconds_count").is_some_and(|n| n >= 3.0)
        });
    }
    assert_eq!(server.terminate().signal(), Some(Signal::TERM.as_raw()));
    let dir = tempfile::tempdir().expect("create a directory");
    let data = dir.path().join("data");
    copy_dir(&server.data_dir(), &data);
    (dir, data)
}

fn wal_files(data: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(data.join("member/wal"))
        .expect("the log")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|e| e == "wal"))
        .collect();
    files.sort();
    files
}

#[test]
fn a_database_of_etcd_without_its_log_is_refused_but_not_deleted() {
    let dir = tempfile::tempdir().expect("create a directory");
    let snap = dir.path().join("member/snap");
    fs::create_dir_all(&snap).expect("create a directory");
    fs::write(snap.join("db"), b"some database").expect("a file");
    expect_start_failure(dir.path(), &["member/snap/db", "its WAL is missing"]);
    assert_eq!(fs::read(snap.join("db")).expect("the file still exists"), b"some database");
}

#[test]
fn a_member_without_its_log_or_store_does_not_start() {
    // Reference: semantics.md D-24
    let (_dir, data) = filled_data_dir(&["--snapshot-count=50", "--snapshot-catchup-entries=10"]);
    // The log is missing, so the member creates a new one. The store then contains entries that are not in the log.
    let kept = data.join("kept-wal");
    fs::rename(data.join("member/wal"), &kept).expect("move the directory");
    expect_start_failure(&data, &["the WAL was lost or replaced"]);
    fs::rename(&kept, data.join("member/wal")).expect("move the directory");
    // The store is missing. The log begins after a checkpoint, so it cannot replace the store.
    let kept = data.join("kept-store");
    fs::rename(data.join("member/store"), &kept).expect("move the directory");
    expect_start_failure(&data, &["there was a store"]);
}

/// Overwrites one page after the other with zeros. Such a page looks like a torn end, but the store has already applied
/// the entries of this page.
#[test]
#[ignore = "slow"]
fn a_zeroed_page_of_the_log_is_reported_and_nothing_is_truncated() {
    let mut server = Server::start(&common::server_under_test(), &[]);
    runtime().block_on(put_keys(&server, 0, 300));
    wait_for_applied_file(&server);
    server.kill();
    let data = server.data_dir();
    let path = wal_files(&data).pop().expect("there is a segment");
    let name = path.file_name().expect("a name").to_string_lossy().into_owned();
    let whole = fs::read(&path).expect("read the segment");
    let end = whole.iter().rposition(|byte| *byte != 0).expect("the file contains records");
    let file = File::options().write(true).open(&path).expect("open the segment");
    for page in (1..end / 4096).step_by(3) {
        let range = page * 4096..(page + 1) * 4096;
        file.write_all_at(&[0; 4096], range.start as u64).expect("write the file");
        expect_start_failure(&data, &[&name, "offset", "the write-ahead log is damaged", "remove this member"]);
        file.write_all_at(&whole[range.clone()], range.start as u64).expect("write the file");
        assert!(fs::read(&path).expect("read the segment") == whole, "the start has changed the segment");
    }
    server.restart();
}

#[test]
fn a_damaged_log_is_refused_but_a_torn_end_is_truncated() {
    let (_dir, data) = filled_data_dir(&[]);
    let file = wal_files(&data).pop().expect("there is a segment");
    let whole = fs::read(&file).expect("read the segment");
    // Damages a record far from the end. An interrupted write can damage only the end.
    let mut damaged = whole.clone();
    for byte in &mut damaged[5_000..5_004] {
        *byte ^= 0x55;
    }
    fs::write(&file, &damaged).expect("write the file");
    let name = file.file_name().expect("a name").to_string_lossy().into_owned();
    expect_start_failure(&data, &[&name, "offset"]);

    // Adds an incomplete record at the end, as after a power loss. The server must remove this record, and keep a copy
    // of the file.
    let end = (whole.iter().rposition(|byte| *byte != 0).expect("the file contains records") / 8 + 1) * 8;
    let mut torn = whole[..end].to_vec();
    torn.extend_from_slice(&64_u64.to_le_bytes());
    torn.extend_from_slice(b"\x08\x02\x10 half");
    fs::write(&file, &torn).expect("write the file");
    let mut server = Server::start(&common::server_under_test(), &[]);
    server.kill();
    let server_data = server.data_dir();
    fs::remove_dir_all(&server_data).expect("the data directory can be deleted");
    copy_dir(&data, &server_data);
    server.restart();
    assert!(server.log().contains("truncated the torn end"), "{}", server.stderr_tail());
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        let range = RangeRequest { key: "k0".into(), ..Default::default() };
        assert_eq!(client.kv.range(range).await.expect("the read succeeds").into_inner().count, 1);
    });
}

/// Everything that a client can read: the current keys and the history since the last compaction.
#[derive(Debug, PartialEq)]
struct Content {
    revision: i64,
    compact_revision: i64,
    /// The encoded records of the current keys.
    records: Vec<bytes::Bytes>,
    /// The results of `HashKV`: hash, compact revision and hash revision.
    hashes: Vec<(u32, i64, i64)>,
    /// Number of keys at three revisions: the compact revision, one in the middle, and the current one.
    key_counts: Vec<i64>,
    history: Vec<EventRecord>,
}

impl Content {
    async fn read_from(client: &mut Client, compact_revision: i64) -> Self {
        let now = client.range(get_all()).await.expect("the read succeeds");
        let revision = now.header.expect("the response has a header").revision;
        let (mut hashes, mut key_counts) = (Vec::new(), Vec::new());
        for revision in [compact_revision, (compact_revision + revision) / 2, revision] {
            let past = RangeRequest { revision, count_only: true, ..get_all() };
            key_counts.push(client.range(past).await.expect("a read at an old revision").count);
            if revision == compact_revision {
                // The member stores the hash of a compaction only in memory. So after a restart, the hash at this
                // revision is different.
                continue;
            }
            let answer = client
                .maintenance
                .hash_kv(HashKvRequest { revision })
                .await
                .expect("the hash is available")
                .into_inner();
            let HashKvResponse { hash, compact_revision, hash_revision, .. } = answer;
            hashes.push((hash, compact_revision, hash_revision));
        }
        let create = WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: compact_revision,
            ..Default::default()
        };
        let mut watching = WatchStream::with_watcher(client, create).await;
        let mut history: Vec<EventRecord> = Vec::new();
        while history.last().is_none_or(|event| event.kv.as_ref().expect("a record").mod_revision < revision) {
            history.extend(watching.next().await.events.iter().map(EventRecord::decode_raw));
        }
        let records = now.kvs.into_iter().map(|kv| kv.0).collect();
        Self { revision, compact_revision, records, hashes, key_counts, history }
    }
}

#[test]
fn changes_without_a_checkpoint_are_restored_from_the_log() {
    let mut server = Server::start(&common::server_under_test(), &[]);
    runtime().block_on(put_keys(&server, 0, 100));
    server.terminate();
    server.restart();
    let content = runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        put_keys(&server, 50, 200).await;
        for i in (0..250).step_by(10) {
            client.delete(delete(format!("k{i}"))).await.expect("the delete succeeds");
        }
        let compact_revision = client.revision().await;
        client.compact(compact_revision, true).await.expect("the compaction succeeds");
        client
            .txn(unconditional_txn([put("k1", "left").op(), put("k2", "right").op(), delete("k3").op()]))
            .await
            .expect("the transaction succeeds");
        put_keys(&server, 200, 200).await;
        Content::read_from(&mut client, compact_revision).await
    });
    assert_eq!((content.key_counts[0], content.records.len()), (225, 379), "unexpected number of keys");
    server.kill();
    // A power loss may also undo the record of the applied index.
    for is_power_loss in [false, true] {
        let mut member = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
        copy_dir(&server.data_dir(), &member.data_dir());
        if is_power_loss {
            fs::write(member.data_dir().join("member/store/0/applied"), [0; 16]).expect("write the file");
        }
        member.restart();
        let again = runtime().block_on(async {
            let mut client = Client::connect(&member).await;
            Content::read_from(&mut client, content.compact_revision).await
        });
        assert!(again == content, "{again:?}\ndiffers from\n{content:?}");
    }
}

/// The last write is in no checkpoint. Only the file `applied` says that it is committed, a moment after its answer.
#[test]
#[ignore = "slow"]
fn a_killed_member_keeps_its_revision_and_its_writes_without_the_others() {
    for uses_recover in [false, true] {
        let mut servers = common::start_cluster(&common::server_under_test(), 3);
        let revision = runtime().block_on(async {
            put_keys(&servers[0], 0, 100).await;
            Client::connect(&servers[0]).await.set("last", "").await
        });
        wait_for_applied_file(&servers[0]);
        servers.iter_mut().for_each(Server::kill);
        let server = &mut servers[0];
        server.spawn();
        let first_seen = eventually("the member responds", || server.metric("etcd_debugging_mvcc_current_revision"));
        assert_eq!(first_seen, revision as f64);
        if uses_recover {
            eventually("the cluster is recovered", || {
                let mut command = Command::new(common::actdctl());
                command.args(["recover", "--endpoints", &server.endpoint(), "--data-dir"]).arg(server.data_dir());
                let mut child = command.stdin(Stdio::piped()).spawn().expect("actdctl starts");
                let _ = child.stdin.take().expect("a pipe").write_all(b"n1 n2\n");
                child.wait().expect("actdctl ends").success()
            });
        } else {
            server.add_flags(&["--force-new-cluster"]);
            server.restart();
        }
        let found = runtime().block_on(eventually_async(async || Client::connect(server).await.range(get_all()).await));
        assert_eq!((found.count, found.header.expect("a header").revision), (101, revision));
    }
}

#[test]
fn a_sole_voter_keeps_its_last_write_after_a_kill_and_a_forced_start() {
    let mut server = Server::start(&common::server_under_test(), &[]);
    server.add_flags(&["--force-new-cluster"]);
    for key in ["a", "b", "c"] {
        runtime().block_on(async { Client::connect(&server).await.set(key, "").await });
        server.restart();
        assert!(runtime().block_on(async { Client::connect(&server).await.record(key).await }).is_some(), "{key}");
    }
}

#[test]
fn an_export_after_a_crash_notices_v2_keys_that_are_in_no_checkpoint() {
    let mut server = Server::start(&common::server_under_test(), &["--enable-v2"]);
    eventually("a v2 key is written", || {
        let mut socket = TcpStream::connect(("127.0.0.1", server.client_port)).expect("connect");
        socket.write_all(b"PUT /v2/keys/k?value=v HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("send the request");
        io::read_to_string(socket).expect("a response").contains(r#""action":"set""#)
    });
    server.kill();
    let mut export = Command::new(common::actdctl());
    export.arg("export").arg(server.dir().join("exported")).arg("--data-dir").arg(server.data_dir());
    let error = String::from_utf8(export.output().expect("actdctl runs").stderr).expect("a text");
    assert!(error.contains("it contains v2 keys"), "{error}");
}

#[test]
fn a_member_without_fsync_can_be_restarted() {
    let mut server = Server::start(&common::server_under_test(), &["--unsafe-no-fsync"]);
    runtime().block_on(put_keys(&server, 0, 100));
    let sync_count = server.metric("etcd_disk_wal_fsync_duration_seconds_count");
    assert_eq!(sync_count.map(|n| n < 50.0), Some(true), "100 puts caused {sync_count:?} syncs of the log");
    server.kill();
    server.restart();
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        let range = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        assert_eq!(client.kv.range(range).await.expect("the read succeeds").into_inner().count, 100);
    });
}

#[test]
#[ignore = "slow"]
fn a_stop_under_load_is_always_clean() {
    let mut server = Server::start(&common::server_under_test(), &[]);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("create the runtime");
    for round in 0..10 {
        let mut writers = Vec::new();
        for writer in 0..16 {
            let mut client = runtime.block_on(Client::connect(&server));
            writers.push(runtime.spawn(async move {
                let put = |i: u64| PutRequest { key: format!("{writer}/{i}").into(), ..Default::default() };
                let mut i = 0;
                while client.kv.put(put(i)).await.is_ok() {
                    i += 1;
                }
            }));
        }
        let puts = || server.metric("etcd_mvcc_put_total").unwrap_or(0.0);
        let before = puts();
        eventually("the writers make progress", || puts() >= before + 100.0);
        assert_eq!(server.terminate().signal(), Some(Signal::TERM.as_raw()), "round {round}: {}", server.stderr_tail());
        // A call without a deadline can wait for ever inside tonic, although its connection has closed.
        writers.iter().for_each(tokio::task::JoinHandle::abort);
        server.restart();
    }
}

#[test]
fn a_stopped_member_exits_with_the_signal_it_received() {
    for signal in [Signal::TERM, Signal::INT] {
        let mut server = Server::start(&common::server_under_test(), &[]);
        let put = PutRequest { key: "k".into(), ..Default::default() };
        runtime().block_on(async { Client::connect(&server).await.kv.put(put).await.expect("the put succeeds") });
        let status = server.stop(signal);
        assert_eq!((status.signal(), status.code()), (Some(signal.as_raw()), None), "{}", server.stderr_tail());
        // The member has shut down cleanly before it ended with the signal.
        assert!(server.log().contains("stopped"), "{}", server.stderr_tail());
    }
}

/// Adds an incomplete record after the last one, as an interrupted write does.
fn tear_end(path: &Path) {
    let end = fs::read(path).expect("read the file").iter().rposition(|byte| *byte != 0).expect("the file has data");
    // The records of the log are aligned to 8 bytes. This one has a length of 4096, but only its begin was written.
    let file = File::options().write(true).open(path).expect("open the file");
    file.write_all_at(b"\0\x10\0\0\0\0\0\0\x08\x02\x10 half", (end as u64 / 8 + 1) * 8).expect("write the file");
}

/// With this flag, the member writes until the disk is completely full.
const NO_RESERVE: &str = "--disk-reserve-bytes=-1";

#[test]
#[ignore = "needs root or other programs"]
fn a_member_refuses_writes_before_its_disk_is_full_and_continues_by_itself() {
    let disk = SmallFileSystem::new(1_000);
    let server = Server::start_in(disk.0.path(), &common::server_under_test(), &[]);
    // Other files occupy most of the disk. The reserve is 128 MiB.
    let ballast = File::create(disk.0.path().join("ballast")).expect("create a file");
    (0..600).for_each(|_| (&ballast).write_all(&[1; 1 << 20]).expect("the disk has space"));
    runtime().block_on(async {
        // Several clients write as fast as they can. Their writes fail without a loss of the member.
        let clients = (0..8).map(|client| {
            let server = &server;
            async move {
                let mut kv = Client::connect(server).await;
                for n in 0..5_000 {
                    let put = PutRequest {
                        key: format!("{client}/{n}").into(),
                        value: vec![7; 100_000].into(),
                        ..Default::default()
                    };
                    if let Err(status) = kv.put(put).await {
                        return status.message().to_owned();
                    }
                }
                panic!("the disk did not get full");
            }
        });
        for error in futures_util::future::join_all(clients).await {
            assert_eq!(error, "etcdserver: mvcc: database space exceeded");
        }
        let mut client = Client::connect(&server).await;
        assert!(client.range(get_all()).await.is_ok(), "reads work");
        let problem = "actd_problem{problem=\"disk_full\",severity=\"critical\"}";
        eventually("the member reports the full disk", || server.metric(problem) == Some(1.0));
        // An operator deletes the other files.
        ballast.set_len(0).expect("truncate the file");
        eventually_async(async || client.put(PutRequest { key: "k".into(), ..Default::default() }).await).await;
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn a_full_disk_does_not_prevent_the_repair_of_torn_files() {
    let disk = SmallFileSystem::new(200);
    let mut server = Server::start_in(disk.0.path(), &common::server_under_test(), &[NO_RESERVE]);
    runtime().block_on(put_keys(&server, 0, 100));
    server.kill();
    let data = server.data_dir();
    for file in fs::read_dir(data.join("member/wal")).expect("the log").map(|entry| entry.expect("an entry").path()) {
        if file.extension().is_some_and(|extension| extension == "tmp") {
            fs::remove_file(file).expect("delete the preallocated segment");
        }
    }
    tear_end(&wal_files(&data).pop().expect("there is a segment"));
    // Leaves only one megabyte.
    let mut ballast = File::create(disk.0.path().join("ballast")).expect("create a file");
    while ballast.write_all(&[1; 1 << 20]).is_ok() {}
    let length = ballast.metadata().expect("the file exists").len();
    ballast.set_len(length - (1 << 20)).expect("truncate the file");
    server.restart();
    let log = server.log();
    assert!(log.contains("truncated the torn end of the write-ahead log"), "{log}");
    runtime().block_on(async {
        let count = Client::connect(&server).await.range(get_all()).await.expect("the read succeeds").count;
        assert_eq!(count, 100);
        put_keys(&server, 100, 10).await;
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn a_full_disk_ends_the_process_without_losing_acknowledged_writes() {
    let disk = SmallFileSystem::new(150);
    let mut server = Server::start_in(disk.0.path(), &common::server_under_test(), &[NO_RESERVE]);
    let acknowledged = runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        let mut acknowledged = 0_u64;
        // Twice as much data as the disk can hold.
        for i in 0..3_000_u64 {
            let value = i.to_be_bytes().repeat(12_800);
            let put = PutRequest { key: format!("k{i}").into(), value: value.into(), ..Default::default() };
            match tokio::time::timeout(TIMEOUT, client.kv.put(put)).await {
                Ok(Ok(_)) => acknowledged += 1,
                Ok(Err(_)) => break,
                Err(_) => panic!("a put on a full disk got no response"),
            }
        }
        acknowledged
    });
    assert!((100..2_900).contains(&acknowledged), "the disk did not get full: {acknowledged} puts");
    let log = server.log();
    assert!(log.contains("No space left") || log.contains("os error 28"), "the log does not give the reason:\n{log}");
    server.kill();
    disk.grow(1_500);
    // The start repairs the store and applies many large entries again, which takes long on a busy machine.
    server.start_timeout = 3 * TIMEOUT;
    server.restart();
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        for i in 0..acknowledged {
            let range = RangeRequest { key: format!("k{i}").into(), ..Default::default() };
            let found = client.kv.range(range).await.expect("the read succeeds").into_inner().kvs;
            let value = found.first().map(|kv| kv.decode_record().expect("a record").value);
            assert_eq!(value.as_deref(), Some(&i.to_be_bytes().repeat(12_800)[..]), "k{i} was acknowledged");
        }
    });
    println!("{acknowledged} puts of 100 KiB until the disk was full, none lost");
}
