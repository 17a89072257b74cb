//! Members whose data directories do not fit together: restored on only some members, copied, or replaced by older
//! copies.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::LeaseGrantRequest;
use common::{calls::put, eventually_async};
use tokio::task::JoinSet;

use crate::{
    cluster::{members::Member, run, site::Site},
    support::wait_until_applied_is_recorded,
};

fn copy_dir(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().expect("run cp").success());
}

fn reports(member: &Member, problem: &str) -> bool {
    let severity = if problem == "url_unreachable" { "warning" } else { "critical" };
    let line = format!(r#"actd_problem{{problem="{problem}",severity="{severity}"}} 1"#);
    common::http_get(member.client_port, "/metrics").is_some_and(|metrics| metrics.contains(&line))
}

/// Waits until the member reports this problem, or until it no longer does.
async fn wait_for_problem(member: &Member, problem: &str, exists: bool) {
    let error = format!("{}: expected {problem} to be {exists}", member.name);
    eventually_async(async || (reports(member, problem) == exists).then_some(()).ok_or(&error)).await;
}

#[test]
#[ignore = "slow"]
fn a_majority_without_the_restored_data_is_reported_and_ends_nobody() {
    run(|| async {
        let dir = tempfile::tempdir().expect("create a directory");
        let [first, second] = ["first.db", "second.db"].map(|name| dir.path().join(name).display().to_string());
        let mut source = Site::start(1, 1, &[]).await;
        source.write(0, 3).await;
        source.actdctl(0, &["snapshot", "save", &first], "").expect("a snapshot");
        let mut site = Site::prepare(3, 3, &["--initial-cluster-state=new"]);
        site.acknowledged = source.acknowledged.clone();
        drop(source);

        site.restore(0, &first);
        // Its own identity would keep this member away from the others. Clusters that etcd has created
        // have none.
        let identity = site.members[0].data_dir().join("member/identity.json");
        std::fs::write(identity, r#"{"format":1,"content":{"first_revision":1}}"#)
            .expect("write the identity of an empty member");
        site.members[1..].iter_mut().for_each(Member::start);
        site.wait_until_serving(1).await;
        site.wait_until_serving(2).await;
        // The members are at other entries all the time, and only some entries change the revision.
        let mut writers = JoinSet::new();
        for mut client in site.members[1..].iter().map(Member::client) {
            writers.spawn(async move {
                loop {
                    let _ = client.put(put("other", "")).await;
                    let _ = client.lease.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            });
        }
        site.members[0].start();
        let began = Instant::now();
        eventually_async(async || {
            assert!(!site.members[0].has_ended(), "the only member with the data has ended");
            site.members.iter().all(|member| reports(member, "different_revisions"))
        })
        .await;
        println!("all members report the different revisions after {:?}", began.elapsed());
        site.wait_for_doctor(1, "m0 is 3 ahead of m1").await;
        // The comparison of hashes notices the difference, too, but must not suspect the member with the data.
        site.wait_for_log(0, "other members have different data").await;
        assert!(!site.members[0].log().contains("differs from that of a quorum"));
        assert!(site.members.iter_mut().all(|member| !member.has_ended()));
        writers.shutdown().await;

        // The advice works.
        site.actdctl(0, &["snapshot", "save", &second], "").expect("a snapshot");
        for i in 0..3 {
            site.wipe(i);
            site.restore(i, &second);
        }
        site.members.iter_mut().for_each(Member::start);
        for i in 0..3 {
            site.wait_until_serving(i).await;
        }
        assert_eq!(site.check().await, [0, 1, 2]);
        assert!(!site.members.iter().any(|member| reports(member, "different_revisions")));
    });
}

#[test]
#[ignore = "slow"]
fn a_copy_that_starts_while_the_original_is_down_is_reported() {
    run(|| async {
        let mut site = Site::start(4, 3, &[]).await;
        let (original, copy, id) = (2, 3, site.id_of(2).await);
        site.write(original, 3).await;
        site.members[original].terminate().await;
        copy_dir(&site.members[original].data_dir(), &site.members[copy].data_dir());
        // As in etcd, it starts and serves, because it could be a member that has moved.
        site.members[copy].start();
        site.write(copy, 3).await;
        for i in [copy, 0, 1] {
            wait_for_problem(&site.members[i], "url_unreachable", true).await;
        }
        let details = format!("no member can reach m3 at {}", site.members[original].peer_url());
        assert!(site.wait_for_doctor(0, &details).await.starts_with("warning"));

        site.members[original].start();
        assert_eq!(site.members[original].wait_until_ended().await, Some(2));
        assert!(site.members[original].log().contains("Acknowledged entries were lost"));

        let urls = format!("--peer-urls={}", site.members[copy].peer_url());
        eventually_async(async || site.actdctl(0, &["member", "update", &format!("{id:x}"), &urls], "")).await;
        for i in [copy, 0, 1] {
            wait_for_problem(&site.members[i], "url_unreachable", false).await;
        }
        assert_eq!(site.check().await, [0, 1, copy]);
    });
}

#[test]
#[ignore = "slow"]
fn a_copy_at_the_new_url_of_a_connected_member_exits() {
    run(|| async {
        let mut site = Site::start(4, 3, &[]).await;
        let (original, copy, id) = (2, 3, site.id_of(2).await);
        site.members[original].terminate().await;
        copy_dir(&site.members[original].data_dir(), &site.members[copy].data_dir());
        site.members[original].start();
        site.write(original, 3).await;
        site.wait_for_doctor(0, "No problems found").await;

        // The open streams of the original keep its old URL, while the probes reach the copy.
        let urls = format!("--peer-urls={}", site.members[copy].peer_url());
        eventually_async(async || site.actdctl(0, &["member", "update", &format!("{id:x}"), &urls], "")).await;
        site.members[copy].start();
        site.members[copy].wait_until_ended().await;
        let log = site.members[copy].log();
        assert!(log.contains("this data directory is a copy"), "{log}");
        site.write(original, 3).await;
    });
}

#[test]
#[ignore = "slow"]
fn an_old_leader_says_that_its_cluster_has_lost_entries() {
    run(|| async {
        let mut site = Site::start(3, 3, &[]).await;
        let status = site.members[0].status().await.expect("a status");
        let mut ids = Vec::new();
        for i in 0..3 {
            ids.push(site.id_of(i).await);
        }
        let leader = ids.iter().position(|id| *id == status.leader).expect("a leader");
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        let old_copy = |member: &Member| member.data_dir().with_file_name("old");
        for member in followers.map(|i| &site.members[i]) {
            member.pause();
            copy_dir(&member.data_dir(), &old_copy(member));
            member.resume();
        }
        site.write(leader, 10).await;
        wait_until_applied_is_recorded(&mut site.members[leader].client(), &site.members[leader].data_dir()).await;
        site.members[leader].kill();
        for i in followers {
            site.wipe(i);
            copy_dir(&old_copy(&site.members[i]), &site.members[i].data_dir());
        }
        followers.into_iter().for_each(|i| site.members[i].start());
        site.wait_until_serving(followers[0]).await;

        site.members[leader].start();
        site.wait_for_log(leader, "not serving clients yet: The cluster has lost committed log entries").await;
        site.wait_for_doctor(followers[0], &format!("that a member still has: m{leader} has entries ")).await;

        // The advice works.
        site.members.iter_mut().for_each(Member::kill);
        site.members[leader].add_flag("--force-new-cluster");
        site.members[leader].start();
        site.wait_until_serving(leader).await;
        assert_eq!(site.check().await, [leader]);
    });
}
