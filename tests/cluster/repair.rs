//! Steps that cannot be undone, on thin evidence: members leave, are replaced or are added while others are down, have
//! bad disks, or have other settings.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    ops::Range,
    time::Duration,
};

use actd_client::pb::etcdserverpb::{LeaseTimeToLiveRequest, MoveLeaderRequest};
use common::{
    calls::{delete_range, put},
    disk::SmallFileSystem,
    eventually_async,
};
use tokio::time::timeout;

use crate::cluster::{SHORT_LOG_FLAGS, problems::set_state, relay::Link, run, site::Site};

/// Long enough that a busy machine does not make a running member look gone.
const REPLACE_SOON: &str = "--replace-after=4s";

async fn restart(site: &mut Site, i: usize, flags: &[&str]) {
    site.members[i].terminate().await;
    flags.iter().for_each(|flag| site.members[i].add_flag(flag));
    site.members[i].start();
}

fn start_standby(site: &mut Site, i: usize) {
    site.members[i].add_flag("--standby");
    site.members[i].start();
}

/// Starts the voters m0, m1 and m2, of which m0 leads, and the standby m3.
async fn start_with_standby(flags: &[&str]) -> Site {
    let mut site = Site::start(4, 3, flags).await;
    start_standby(&mut site, 3);
    site.wait_for_members(0, "m0 m1 m2 m3?").await;
    make_leader(&site, 0).await;
    site.write(0, 5).await;
    site
}

async fn make_leader(site: &Site, i: usize) {
    let target_id = site.id_of(i).await;
    eventually_async(async || {
        for member in site.members.iter().filter(|member| member.is_running()) {
            let mut client = member.client().maintenance;
            // Only the leader accepts the request.
            let _ = timeout(Duration::from_secs(2), client.move_leader(MoveLeaderRequest { target_id })).await;
        }
        site.members[i].status().await.filter(|status| status.leader == target_id).ok_or("another member leads")
    })
    .await;
}

/// Writes values that cannot be compressed.
async fn write_bulk(site: &Site, count: usize, bytes: usize) {
    let mut value = vec![0; bytes];
    fs::File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut value)).expect("random bytes");
    for n in 0..count {
        eventually_async(async || site.members[0].client().put(put(format!("bulk/{n}"), value.clone())).await).await;
    }
}

/// Waits until the size of the log entries that m0 has in memory is in this range. The size is 0 while it is unknown.
async fn wait_for_log_bytes(site: &Site, wanted: Range<f64>) {
    eventually_async(async || {
        let metrics = common::http_get(site.members[0].client_port, "/metrics").unwrap_or_default();
        let value = metrics.lines().find_map(|line| line.strip_prefix(r#"actd_memory_bytes{part="raft_log"} "#));
        let bytes = value.and_then(|value| value.parse::<f64>().ok());
        bytes.filter(|bytes| wanted.contains(bytes)).ok_or_else(|| format!("the log has {bytes:?} bytes"))
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn standbys_join_while_max_learners_differs_between_members() {
    run(|| async {
        let mut site = Site::start(6, 3, &[]).await;
        // The standbys ask m0. The last one replays the additions of all three with a limit of 1.
        restart(&mut site, 0, &["--max-learners=3"]).await;
        site.write(0, 5).await;
        site.members[4].add_flag("--max-learners=3");
        for (i, members) in [(3, "m0 m1 m2 m3?"), (4, "m0 m1 m2 m3? m4?"), (5, "m0 m1 m2 m3? m4? m5?")] {
            start_standby(&mut site, i);
            site.wait_for_members(1, members).await;
            site.wait_for_log(i, "ready to serve client requests").await;
        }
        site.members[1].kill();
        site.members[1].add_flag("--max-learners=0");
        site.members[1].start();
        for i in 0..3 {
            site.wait_for_members(i, "m0 m1 m2 m3? m4? m5?").await;
        }
        assert!(!site.members.iter_mut().any(|member| member.has_ended()));
        assert_eq!(site.check().await, [0, 1, 2]);
    });
}

#[test]
#[ignore = "slow"]
fn a_lease_has_the_same_ttl_on_members_with_different_settings() {
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        // The minimum TTL of m1 is 60 s.
        let gates = "--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true";
        restart(&mut site, 1, &["--election-timeout=40000", gates, "--quota-backend-bytes=100000000"]).await;
        site.write(1, 5).await;
        make_leader(&site, 0).await;
        let id = site.members[0].client().grant(55).await;
        for _ in 0..2 {
            make_leader(&site, 1).await;
            let ask = async || {
                site.members[1].client().lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: false }).await
            };
            assert_eq!(eventually_async(ask).await.into_inner().granted_ttl, 55);
            // Without its data, the member applies the whole log again.
            make_leader(&site, 0).await;
            site.wipe(1);
            site.members[1].start();
            site.wait_until_serving(1).await;
        }
        assert_eq!(site.check().await, [0, 1, 2]);
    });
}

#[test]
#[ignore = "slow"]
fn a_member_refuses_its_own_removal_while_another_one_is_down() {
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        site.members[2].kill();
        site.write(0, 5).await;
        let own_id = format!("{:x}", site.id_of(0).await);
        let refused = site.actdctl(0, &["member", "remove", &own_id], "").expect_err("m1 alone is no quorum");
        assert!(refused.contains("etcdserver: unhealthy cluster"), "{refused}");
        assert_eq!(site.check().await, [0, 1]);
    });
}

#[test]
#[ignore = "slow"]
fn a_member_leaves_only_when_the_others_have_a_quorum() {
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        make_leader(&site, 1).await;
        site.write(0, 5).await;
        // The connections of this member stay open.
        site.members[2].pause();
        let mut leave = site.actdctl_command(0, &["member", "leave"]).spawn().expect("actdctl starts");
        eventually_async(async || {
            assert_eq!(leave.try_wait().expect("actdctl exists"), None, "the member has left");
            site.members[0].log().contains("cannot leave the cluster yet").then_some(()).ok_or("it does not wait")
        })
        .await;
        site.write(0, 5).await;
        site.members[2].resume();
        assert!(leave.wait().expect("actdctl ends").success());
        site.members[0].wait_until_ended().await;
        site.wait_for_members(1, "m1 m2").await;
        assert_eq!(site.check().await, [1, 2]);
    });
}

#[test]
#[ignore = "slow"]
fn a_member_stays_if_leave_was_killed_without_a_quorum() {
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        make_leader(&site, 0).await;
        site.write(0, 5).await;
        // m0 still leads for a moment, so it could append its removal to its log.
        site.members[1..].iter_mut().for_each(|member| member.kill());
        let mut leave = site.actdctl_command(0, &["member", "leave"]).spawn().expect("actdctl starts");
        site.wait_for_log(0, "leaving the cluster, at a client's request").await;
        leave.kill().and_then(|()| leave.wait()).expect("actdctl ends");
        site.members[1..].iter_mut().for_each(|member| member.start());
        eventually_async(async || {
            assert!(!site.members[0].has_ended(), "the member has left");
            site.members[0].log().contains("stopped leaving the cluster").then_some(()).ok_or("it still tries")
        })
        .await;
        for i in 0..3 {
            site.wait_for_members(i, "m0 m1 m2").await;
        }
        assert_eq!(site.check().await, [0, 1, 2]);
    });
}

/// Checks that the standby takes the place of m2, so that the cluster survives the next failure.
async fn expect_replacement_of_bad_disk(mut site: Site) {
    // Right after its start, a member with a full disk still stores entries, because the quorum may need it.
    eventually_async(async || {
        site.write(0, 1).await;
        let printed = site.actdctl(0, &["doctor"], "").unwrap_or_else(|printed| printed);
        if printed.contains("m2 stored nothing for") { Ok(()) } else { Err(printed) }
    })
    .await;
    site.members[2].kill();
    site.wait_until_serving(3).await;
    site.members[1].kill();
    site.write(0, 5).await;
    assert_eq!(site.check().await, [0, 3]);
}

#[test]
#[ignore = "slow"]
fn a_voter_whose_disk_hangs_is_replaced() {
    run(|| async {
        let site = start_with_standby(&[REPLACE_SOON]).await;
        assert!(set_state(site.members[2].client_port, "wal", "paused"));
        expect_replacement_of_bad_disk(site).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_voter_whose_disk_is_full_is_replaced() {
    run(|| async {
        let mut site = start_with_standby(&[REPLACE_SOON]).await;
        // No disk has so much free space.
        restart(&mut site, 2, &[&format!("--disk-reserve-bytes={}", i64::MAX)]).await;
        site.wait_for_log(2, "The disk is almost full").await;
        expect_replacement_of_bad_disk(site).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_voter_that_receives_a_slow_snapshot_is_not_replaced() {
    run(|| async {
        let mut site = start_with_standby(&[REPLACE_SOON, SHORT_LOG_FLAGS[0], SHORT_LOG_FLAGS[1]]).await;
        let id = site.id_of(2).await;
        write_bulk(&site, 8, 500_000).await;
        wait_for_log_bytes(&site, 4e6..f64::MAX).await;
        // Without the standby, m2 stays a member however long the next steps take.
        restart(&mut site, 3, &[&format!("--disk-reserve-bytes={}", i64::MAX)]).await;
        site.members[2].kill();
        // The leader truncates its log in the background. When this large entry is gone, m2 needs a snapshot.
        write_bulk(&site, 1, 100_000).await;
        site.write(0, 100).await;
        wait_for_log_bytes(&site, 1.0..1e5).await;
        site.wait_for_log(3, "The disk is almost full").await;
        site.network.set_link(0, 2, Link { delay: Duration::from_millis(100), ..Link::default() });
        site.members[2].start();
        site.wait_for_log(2, "receiving a database snapshot").await;
        site.members[3].remove_flag(&format!("--disk-reserve-bytes={}", i64::MAX));
        restart(&mut site, 3, &[]).await;
        site.wait_for_log(2, "received a database snapshot").await;
        site.network.heal();
        site.wait_for_members(2, "m0 m1 m2 m3?").await;
        assert_eq!(site.id_of(2).await, id);
        assert_eq!(site.check().await, [0, 1, 2]);
    });
}

#[test]
#[ignore = "slow"]
fn a_wiped_voter_is_not_removed_while_its_successor_has_no_place() {
    run(|| async {
        let mut site = start_with_standby(&[]).await;
        let standby_id = format!("{:x}", site.id_of(3).await);
        site.members[3].kill();
        site.wipe(2);
        site.members[2].start();
        site.wait_for_log(2, "remove a lost learner with `actdctl member remove`").await;
        site.wait_for_members(0, "m0 m1 m2 m3?").await;
        site.actdctl(0, &["member", "remove", &standby_id], "").expect("the advice works");
        site.wait_until_serving(2).await;
        site.wait_for_members(0, "m0 m1 m2").await;
        assert_eq!(site.check().await, [0, 1, 2]);
    });
}

#[test]
#[ignore = "slow"]
fn a_dead_standby_loses_its_place_and_returns_as_a_standby() {
    run(|| async {
        let mut site = start_with_standby(&[REPLACE_SOON]).await;
        // After this, no process has ever been connected to the standby.
        site.members.iter_mut().for_each(|member| member.kill());
        site.wipe(2);
        site.members[..3].iter_mut().for_each(|member| member.start());
        site.wait_until_serving(2).await;
        site.wait_for_members(0, "m0 m1 m2").await;
        site.members[3].start();
        site.wait_for_members(0, "m0 m1 m2 m3?").await;
        assert_eq!(site.check().await, [0, 1, 2]);
    });
}

#[test]
#[ignore = "slow"]
fn a_voter_is_not_removed_because_somebody_else_names_its_url() {
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        site.members[2].kill();
        site.write(0, 5).await;
        site.wait_for_doctor(0, "m2 cannot be reached").await;
        let body = format!(r#"{{"peer_urls":["{}"],"promote":null,"as_standby":true}}"#, site.members[2].peer_url());
        let mut socket = TcpStream::connect(("127.0.0.1", site.members[0].peer_port)).expect("the peer port is open");
        let head =
            format!("POST /members/join HTTP/1.1\r\nHost: m0\r\nConnection: close\r\nContent-Length: {}", body.len());
        write!(socket, "{head}\r\n\r\n{body}").expect("send the request");
        let response = std::io::read_to_string(socket).expect("a response");
        assert!(response.contains("it is not certain that its data is lost"), "{response}");
        site.members[2].start();
        site.wait_for_members(2, "m0 m1 m2").await;
        assert_eq!(site.check().await, [0, 1, 2]);
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn a_member_with_a_full_disk_survives_the_loss_of_another_voter_and_the_advice_repairs_it() {
    let disk = SmallFileSystem::new(200);
    run(|| async {
        let mut site = Site::prepare(3, 3, &[]);
        let data_dir = disk.0.path().join("data");
        site.members[2].add_flag(&format!("--data-dir={}", data_dir.display()));
        site.members[2].add_flag("--disk-reserve-bytes=10000000");
        site.members.iter_mut().for_each(|member| member.start());
        site.wait_until_serving(2).await;
        make_leader(&site, 0).await;
        site.write(0, 5).await;
        // This file stands for most of the store, which would take long to write.
        let space = rustix::fs::statvfs(&data_dir).expect("the disk is mounted");
        let ballast = vec![1; (space.f_bavail * space.f_frsize) as usize - 12_000_000];
        fs::write(data_dir.join("ballast"), ballast).expect("the disk has space");
        site.wait_for_log(2, "The disk is low on space").await;
        write_bulk(&site, 20, 250_000).await;
        site.wait_for_log(2, "The disk is almost full").await;
        write_bulk(&site, 60, 250_000).await;

        // The quorum needs m2 now, but the entries that it lacks do not fit on its disk.
        site.members[1].kill();
        site.wait_for_log(0, "Too many members have almost full disks").await;
        let delete_bulk = async |site: &Site| site.members[0].client().delete(delete_range("bulk/", "bulk0")).await;
        let _ = timeout(Duration::from_secs(4), delete_bulk(&site)).await;
        assert!(!site.members[2].has_ended(), "m2 has filled its disk");

        site.wait_for_doctor(0, "Start any missing members").await;
        site.members[1].start();
        site.wait_for_doctor(0, "stop it, empty its data directory").await;
        eventually_async(async || delete_bulk(&site).await).await;
        site.actdctl(0, &["compaction", "now"], "").expect("the others work");
        site.members[2].terminate().await;
        fs::remove_dir_all(&data_dir).expect("delete the data");
        site.members[2].start();
        site.wait_until_serving(2).await;
        assert_eq!(site.check().await, [0, 1, 2]);
    });
}
