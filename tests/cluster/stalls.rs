//! Tests that clients keep their leases when the process or the disk of the leader stands still for a while, and that
//! they are served while the reader of the log or the disk of their member does.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::LeaseKeepAliveRequest;
use common::{
    Client, Server,
    calls::{block_on, put},
    eventually,
};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{get_json, run, run_successfully, start, wait_for_proposals};

/// Time to live of the leases, in seconds.
const TTL: i64 = 4;
const STALL: Duration = Duration::from_secs(6);

/// Renews a lease. Returns its time to live, which is 0 if it has expired, or `None` after an error.
async fn renew(client: &mut Client, id: i64) -> Option<i64> {
    let responses = client.lease.lease_keep_alive(tokio_stream::iter([LeaseKeepAliveRequest { id }])).await;
    Some(responses.ok()?.into_inner().message().await.ok()??.ttl)
}

#[test]
fn a_client_keeps_its_lease_if_the_server_was_suspended() {
    let server = start(&[]);
    let pid = Pid::from_raw(i32::try_from(server.pid()).expect("a process id")).expect("a process id");
    block_on(async {
        let mut client = Client::connect(&server).await;
        let id = client.grant(TTL).await;
        kill_process(pid, Signal::STOP).expect("suspend the server");
        tokio::time::sleep(STALL).await;
        kill_process(pid, Signal::CONT).expect("continue the server");
        assert_eq!(renew(&mut client, id).await, Some(TTL));
    });
}

#[test]
#[ignore = "slow"]
fn a_client_keeps_its_lease_while_the_applier_stands_still() {
    // Renewals then fail while committed entries wait for the applier.
    let server = start(&["--feature-gates=FastLeaseKeepAlive=false"]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        let id = client.grant(TTL).await;
        run_successfully(&server, "limit actor apply state=paused");
        let mut writer = client.clone();
        tokio::spawn(async move { writer.put(put("a", "")).await });
        wait_for_proposals(&server, "slots_used", 1).await;
        tokio::time::sleep(STALL).await;
        assert_eq!(renew(&mut client, id).await, None);
        run_successfully(&server, "limit actor apply state=running");
        assert_eq!(renew(&mut client, id).await, Some(TTL));
    });
}

#[test]
#[ignore = "slow"]
fn writes_and_leases_go_on_with_another_leader_while_a_disk_stands_still() {
    let members = common::start_cluster(&common::server_under_test(), 3);
    let leads = |member: &Server| {
        let state = get_json(member, "/actors");
        state["member"]["id"] == state["member"]["leader"]
    };
    let stalled = eventually("a leader", || members.iter().position(leads));
    let other = &members[(stalled + 1) % 3];
    block_on(async {
        let mut client = Client::connect(other).await;
        let id = client.grant(TTL).await;
        for actor in ["wal", "apply"] {
            run_successfully(&members[stalled], &format!("limit actor {actor} state=paused"));
        }
        let (mut writer, began) = (client.clone(), Instant::now());
        tokio::spawn(async move { writer.put(put("a", "")).await });
        while began.elapsed() < STALL {
            assert_ne!(renew(&mut client, id).await, Some(0), "the lease was lost");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(renew(&mut client, id).await, Some(TTL));
    });
    eventually("a write", || run(other, "put a 1").status.success().then_some(()));
    assert!(!leads(&members[stalled]));
}

#[test]
#[ignore = "slow"]
fn a_member_whose_log_stalls_serves_its_clients_and_says_that_it_is_not_ready() {
    let mut members = common::start_cluster(&common::server_under_test(), 3);
    let status = |member: &Server, path| common::http_response(member.client_port, path).map(|(status, _)| status);
    for is_leader in [true, false] {
        let has_role = |member: &Server| member.metric("etcd_server_is_leader") == Some(f64::from(is_leader));
        let position = eventually("a leader", || members.iter().position(has_role));
        let (stalled, other) = (&members[position], &members[(position + 1) % 3]);
        run_successfully(stalled, "limit actor wal state=paused");
        let revision = block_on(async {
            let mut client = Client::connect(stalled).await;
            let id = client.grant(600).await;
            for key in 0..600 {
                client.set(format!("{is_leader}{key}"), "").await;
            }
            assert_eq!(renew(&mut client, id).await, Some(600));
            let revision = Client::connect(other).await.set("last", "").await;
            assert_eq!(client.record("last").await.expect("the key exists").mod_revision, revision);
            revision
        });
        let [synced, applied] =
            ["actd_log_synced_index", "etcd_server_proposals_applied_total"].map(|name| stalled.metric(name));
        assert!(synced.expect("a metric") + 600.0 < applied.expect("a metric"));
        eventually("the member is not ready", || status(stalled, "/readyz") == Some(503));
        assert_eq!((status(stalled, "/livez"), status(other, "/readyz")), (Some(200), Some(200)));
        assert!(has_role(stalled), "there was an election");
        assert!(!run(other, "cluster restart-plan --dry-run --health-timeout=1s").status.success());

        // The queue of the WAL writer is lost.
        members[position].restart();
        assert_eq!(block_on(async { Client::connect(&members[position]).await.revision().await }), revision);
    }
}

#[test]
#[ignore = "slow"]
fn no_change_of_the_members_counts_on_a_stalled_log() {
    let members = common::start_cluster(&common::server_under_test(), 3);
    let id = |n: usize| get_json(&members[n], "/actors")["member"]["id"].as_str().expect("an id").to_owned();
    let refusal = |via: usize, args: &str| String::from_utf8(run(&members[via], args).stderr).expect("a text");
    // Members count as healthy only after some seconds. Learners are added without a look at the disks.
    for member in &members {
        let add = || run(member, "member add learner --learner --peer-urls=http://127.0.0.1:1 -w json");
        let added = eventually("a learner", || serde_json::from_slice::<serde_json::Value>(&add().stdout).ok());
        run_successfully(member, &format!("member remove {:x}", added["member"]["ID"].as_u64().expect("an id")));
    }
    let follower =
        eventually("a follower", || members.iter().position(|m| m.metric("etcd_server_is_leader") == Some(0.0)));
    let [other, third] = [1, 2].map(|n| (follower + n) % 3);
    run_successfully(&members[follower], "limit actor wal state=paused");
    let remove_third = format!("member remove {}", id(third));
    for (via, args) in
        [(other, &*remove_third), (follower, &remove_third), (other, "member add new --peer-urls=http://127.0.0.1:1")]
    {
        let refusal = refusal(via, args);
        assert!(refusal.contains("unhealthy cluster"), "{args}: {refusal}");
    }
    run_successfully(&members[other], &format!("member remove {}", id(follower)));
    run_successfully(&members[other], "put a 1");
}

#[test]
fn clients_are_served_while_nobody_reads_the_log() {
    use std::io::{Read, Write};

    use rustix::fs::{CWD, FileType, Mode, OFlags};

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap();
    let mut pipe =
        std::fs::File::from(rustix::fs::open(&path, OFlags::RDWR | OFlags::NONBLOCK, Mode::empty()).unwrap());
    // The pipe is full from the beginning.
    while pipe.write(b"\n").is_ok() {}
    let server = start(&[&format!("--log-outputs={}", path.display())]);
    run_successfully(&server, "put a 1");
    let mut log = Vec::new();
    eventually("the lines that had to wait", || {
        let _ = pipe.read_to_end(&mut log);
        ["starting actd", "ready to serve client requests"]
            .iter()
            .all(|text| String::from_utf8_lossy(&log).contains(text))
    });
}

#[test]
#[ignore = "slow"]
fn a_committed_write_is_answered_after_the_request_timeout() {
    let server = start(&[]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        run_successfully(&server, "limit actor apply state=paused");
        let write = tokio::spawn(async move { client.put(put("a", "")).await });
        wait_for_proposals(&server, "slots_used", 1).await;
        // The request timeout is 7 s.
        tokio::time::sleep(Duration::from_secs(9)).await;
        assert!(!write.is_finished());
        run_successfully(&server, "limit actor apply state=running");
        write.await.expect("no panic").expect("the write is answered");
    });
}

#[test]
fn the_tool_reads_linearizably_by_default() {
    let mut servers = common::start_cluster(common::actd(), 2);
    servers[1].kill();
    for read in ["get k", "member list"] {
        run_successfully(&servers[0], &format!("{read} --consistency=s"));
        assert!(!run(&servers[0], &format!("--command-timeout=1s {read}")).status.success(), "{read}");
    }
}
