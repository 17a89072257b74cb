//! Tests that the disk space and the memory of the store come back, whatever readers, damage and full disks do.

use std::{
    fs,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{DefragmentRequest, RangeRequest, SnapshotRequest, StatusRequest};
use bytes::Bytes;
use common::{
    Client, Server,
    calls::{delete, delete_range, get, put, refusal},
    disk::SmallFileSystem,
    eventually, eventually_async, http_get,
};
use rand::Rng;

use crate::recovery::damaged_data::runtime;

const MIB: u64 = 1 << 20;
const VALUE_BYTES: u64 = 256 << 10;

pub fn files_below(dir: &Path) -> Vec<(PathBuf, u64)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.flat_map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => files_below(&entry.path()),
        metadata => Vec::from_iter(metadata.map(|metadata| (entry.path(), metadata.blocks() * 512))),
    });
    files.collect()
}

pub fn store_mib(server: &Server) -> u64 {
    files_below(&server.data_dir().join("member/store")).iter().map(|(_, bytes)| bytes).sum::<u64>() / MIB
}

fn wait_for_space(server: &Server, live_mib: u64) {
    eventually("the space comes back", || match store_mib(server) {
        mib if mib <= live_mib * 13 / 10 + 16 => Ok(()),
        mib => Err(format!("{mib} MiB on disk for {live_mib} MiB of data")),
    });
}

fn has_problem(server: &Server, id: &str, severity: &str) -> bool {
    server.metric(&format!("actd_problem{{problem=\"{id}\",severity=\"{severity}\"}}")) == Some(1.0)
}

fn random_value() -> Bytes {
    let mut value = vec![0; VALUE_BYTES as usize];
    rand::rng().fill_bytes(&mut value);
    value.into()
}

/// Overwrites `mib` of keys once. Returns the last revision.
async fn overwrite(client: &mut Client, prefix: &str, mib: u64) -> i64 {
    let value = random_value();
    for key in 0..mib * MIB / VALUE_BYTES {
        client.set(format!("{prefix}{key}"), value.clone()).await;
    }
    client.revision().await
}

#[test]
#[ignore = "keeps the disk busy"]
fn a_stalled_download_keeps_neither_memory_nor_later_rows() {
    let server = Server::start(&common::server_under_test(), &[]);
    runtime().block_on(async {
        let (mut client, mut reader) = (Client::connect(&server).await, Client::connect(&server).await);
        overwrite(&mut client, "k", 40).await;
        let mut download = reader.maintenance.snapshot(SnapshotRequest {}).await.expect("a download").into_inner();
        download.message().await.expect("the download begins");
        let mut memory_mib = Vec::new();
        for _ in 0..15 {
            let revision = overwrite(&mut client, "k", 40).await;
            client.compact(revision, true).await.expect("the compaction succeeds");
            memory_mib.push(common::frames::resident_bytes(server.pid()) / MIB);
        }
        let (early, late) = (memory_mib[..5].iter().max(), memory_mib[12..].iter().min());
        assert!(late.copied() < early.map(|early| early + 100), "{memory_mib:?}");
        // The download keeps its own 40 MiB.
        wait_for_space(&server, 80);
        drop((download, reader));
        eventually_async(async || store_mib(&server) < 60).await;
    });
}

#[test]
#[ignore = "keeps the disk busy"]
fn a_damaged_piece_is_reported_and_other_space_is_still_freed() {
    let mut server = Server::start(&common::server_under_test(), &[]);
    let revision = runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        let value = random_value();
        for n in 0..400 {
            // A quarter of the rows stays.
            client.set(if n % 4 == 0 { format!("kept{n}") } else { "k".to_owned() }, value.clone()).await;
        }
        client.revision().await
    });
    server.terminate();
    let tables = files_below(&server.data_dir().join("member/store/0/rows/keyspaces/1/tables"));
    let (table, _) = tables.iter().filter(|(_, bytes)| *bytes > 4 * MIB).min().expect("a large table");
    let file = fs::File::options().write(true).open(table).expect("open the table");
    file.write_all_at(b"damage", 2 * MIB).expect("change the table");
    server.restart();
    runtime().block_on(async { Client::connect(&server).await.compact(revision, true).await }).expect("a compaction");
    eventually("both problems are reported", || {
        assert!(store_mib(&server) < 130, "the store grows");
        has_problem(&server, "store_damaged", "critical") && has_problem(&server, "space_not_freed", "warning")
    });
    let answers = ["/health", "/readyz", "/livez"].map(|path| http_get(server.client_port, path).is_some());
    assert_eq!(answers, [false, false, true]);
    wait_for_space(&server, 25 + 12);
}

#[test]
#[ignore = "keeps the disk busy"]
fn a_full_disk_is_freed_by_a_compaction() {
    let disk = SmallFileSystem::new(700);
    let server = Server::start_in(disk.0.path(), &common::server_under_test(), &[]);
    runtime().block_on(async {
        let (mut client, value) = (Client::connect(&server).await, random_value());
        for n in 0.. {
            // Live rows are in all pieces.
            let key = if n % 4 == 0 { format!("kept{}", n % 1_200) } else { "k".to_owned() };
            if let Err(status) = client.put(put(key, value.clone())).await {
                assert_eq!(status.message(), "etcdserver: mvcc: database space exceeded");
                break;
            }
        }
        let revision = client.revision().await;
        client.compact(revision, true).await.expect("the compaction succeeds");
        client.maintenance.defragment(DefragmentRequest {}).await.expect("the defragmentation succeeds");
        eventually_async(async || client.put(put("k", value.clone())).await).await;
    });
    wait_for_space(&server, 75);
}

#[test]
#[ignore = "keeps the disk busy"]
fn old_segments_of_the_log_do_not_fill_a_small_disk() {
    let disk = SmallFileSystem::new(500);
    let server = Server::start_in(disk.0.path(), &common::server_under_test(), &[]);
    runtime().block_on(async {
        let (mut client, value) = (Client::connect(&server).await, random_value());
        for _ in 0..30 {
            for _ in 0..80 {
                eventually_async(async || client.put(put("k", value.clone())).await).await;
            }
            let revision = client.revision().await;
            client.compact(revision, true).await.expect("the compaction succeeds");
        }
    });
}

#[test]
#[ignore = "keeps the disk busy"]
fn frequent_compactions_do_not_stop_the_freeing_of_space() {
    let server = Server::start(&common::server_under_test(), &[]);
    runtime().block_on(async {
        let (mut client, mut rounds) = (Client::connect(&server).await, 0);
        // The space must come back while the compactions go on.
        eventually_async(async || {
            rounds += 1;
            let revision = overwrite(&mut client, "k", if rounds <= 30 { 10 } else { 1 }).await;
            client.delete(delete(format!("k{}", rounds % 40))).await.expect("the deletion succeeds");
            client.compact(revision, true).await.expect("the compaction succeeds");
            assert!(store_mib(&server) < 700, "the space does not come back");
            rounds > 30 && store_mib(&server) < 13 + 32
        })
        .await;
    });
    wait_for_space(&server, 10);
}

#[test]
#[ignore = "keeps the disk busy"]
fn writes_wait_for_slow_checkpoints_instead_of_filling_the_memory() {
    let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    // Only the first piece is slow: it takes about ten seconds.
    let first_piece = server.data_dir().join("member/store/0/rows/keyspaces/1/tables/1");
    server.delay_writes(&common::tool("strace"), &first_piece, Duration::from_millis(150));
    server.restart();
    runtime().block_on(async {
        let mut client = Client::connect(&server).await;
        while server.metric("actd_store_blocked_seconds_total") == Some(0.0) {
            assert!(overwrite(&mut client, "k", 8).await < 2_000, "no write has waited");
            let memory = server.metric("actd_memory_bytes{part=\"store\"}").expect("the metric exists");
            assert!(memory < (70 * MIB) as f64, "{memory}");
        }
        overwrite(&mut client, "k", 8).await;
    });
}

#[test]
#[ignore = "keeps the disk busy"]
fn a_follower_without_room_for_a_snapshot_says_so_and_the_leader_waits() {
    let disk = SmallFileSystem::new(2_000);
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), &common::server_under_test(), 3);
    servers.iter_mut().for_each(|server| server.add_flags(&["--snapshot-count=50", "--snapshot-catchup-entries=10"]));
    servers[2].add_flags(&[format!("--data-dir={}/data", disk.0.path().display()), "--disk-reserve-bytes=1".into()]);
    common::start_all(&mut servers);
    servers[2].terminate();
    disk.grow(200);
    runtime().block_on(async {
        let mut client = Client::connect(&servers[0]).await;
        eventually_async(async || client.put(put("k", "")).await).await;
        overwrite(&mut client, "k", 100).await;
    });
    let tries = |servers: &[Server]| -> usize {
        servers.iter().map(|server| server.log().matches("not enough disk space for the database").count()).sum()
    };
    let began = Instant::now();
    servers[2].spawn();
    eventually("the follower reports it", || has_problem(&servers[2], "no_room_for_snapshot", "critical"));
    eventually("the leader tries again", || tries(&servers[..2]) >= 3);
    assert!(tries(&servers[..2]) as u64 <= 3 + began.elapsed().as_secs(), "the leader does not wait");
    disk.grow(2_000);
    eventually("the follower catches up", || http_get(servers[2].client_port, "/health"));
    eventually("the problem ends", || !has_problem(&servers[2], "no_room_for_snapshot", "critical"));
}

#[tokio::test]
async fn a_member_that_starts_with_a_full_disk_serves_no_old_keys() {
    let full_disk = [format!("--disk-reserve-bytes={}", i64::MAX)];
    let read = RangeRequest { serializable: true, ..get("k") };
    let mut servers = common::start_cluster(&common::server_under_test(), 3);
    servers[2].terminate();
    let mut client = Client::connect(&servers[0]).await;
    eventually_async(async || client.put(put("k", "")).await).await;
    servers[..2].iter_mut().for_each(Server::kill);
    servers[2].add_flags(&full_disk);
    servers[2].restart_without_health_check();
    let mut client = Client::connect(&servers[2]).await;
    let (code, text) = refusal(client.range(read.clone()).await);
    assert!(code == tonic::Code::Unavailable && text.contains("has not caught up"), "{code}: {text}");
    client.maintenance.status(StatusRequest {}).await.expect("other requests are answered");

    let mut sole = Server::start(&common::server_under_test(), &[]);
    Client::connect(&sole).await.set("k", "").await;
    sole.terminate();
    sole.add_flags(&full_disk);
    sole.restart_without_health_check();
    assert_eq!(Client::connect(&sole).await.range(read).await.expect("a sole member has all keys").count, 1);
}

#[test]
#[ignore = "keeps the disk busy"]
fn a_very_small_disk_accepts_writes_until_it_is_full_and_again_after_a_compaction() {
    for mib in [64, 96] {
        let disk = SmallFileSystem::new(mib);
        let mut server = Server::start_in(disk.0.path(), &common::server_under_test(), &[]);
        let accepted = runtime().block_on(async {
            let client = Client::connect(&server).await;
            let fill = async |writer| {
                let (mut client, value) = (client.clone(), random_value());
                for count in 0.. {
                    let written = client.put(put(format!("{writer}/{count}"), value.clone())).await;
                    if written.is_err() {
                        assert_eq!(refusal(written).1, "etcdserver: mvcc: database space exceeded");
                        return count;
                    }
                }
                unreachable!("the disk gets full")
            };
            futures_util::future::join_all((0..4).map(fill)).await.into_iter().sum::<u64>()
        });
        assert!(accepted * VALUE_BYTES > u64::from(mib) * MIB / 5, "{accepted} puts fit on {mib} MiB");
        server.restart_without_health_check();
        runtime().block_on(async {
            let count = RangeRequest { range_end: "\0".into(), count_only: true, ..get("\0") };
            let found = eventually_async(async || Client::connect(&server).await.range(count.clone()).await).await;
            assert_eq!(found.count as u64, accepted);
            let mut client = Client::connect(&server).await;
            client.delete(delete_range("\0", "\0")).await.expect("deletions work");
            // Altogether, these writes are larger than the disk. So the log must be truncated, too.
            for _ in 0..u64::from(mib) * MIB / VALUE_BYTES {
                eventually_async(async || {
                    let revision = client.range(count.clone()).await?.header.expect("a header").revision;
                    let _ = client.compact(revision, false).await;
                    client.put(put("k", random_value())).await
                })
                .await;
            }
        });
    }
}
