//! Brings a cluster into bad states, and checks that all tools report exactly the problems that exist, in the same
//! words.

use std::{
    collections::BTreeSet,
    process::Command,
    time::{Duration, Instant},
};

use actd_client::admin::problems::Problem;
use common::{
    calls::{delete, put},
    eventually_async,
};
use serde_json::Value;

use crate::cluster::{
    load::Load,
    members::{Cluster, Member},
    run,
};

/// A problem must be reported after this time. On a busy machine everything takes longer, so the tests only
/// print the time.
const REPORT_TIME: Duration = Duration::from_secs(5);

fn get(member: &Member, path: &str) -> String {
    common::http_get(member.client_port, path).unwrap_or_default()
}

/// Returns the current problems that a member reports on its dashboard.
fn problems(member: &Member) -> Vec<Problem> {
    let report: Value = serde_json::from_str(&get(member, "/actors")).unwrap_or_default();
    let all: Vec<Problem> = serde_json::from_value(report["problems"].clone()).unwrap_or_default();
    all.into_iter().filter(|problem| problem.ended.is_none()).collect()
}

fn ids(problems: &[Problem]) -> BTreeSet<&str> {
    // A change of the leader is reported for an hour, so it would be part of all later results.
    problems
        .iter()
        .map(|problem| problem.id.as_str())
        .filter(|id| !["leader_changed", "leader_was_slow"].contains(id))
        .collect()
}

/// Waits until `member` reports exactly the problems `expected`, and until all other tools say the same. Returns the
/// text of the worst problem.
async fn expect_problems(member: &Member, expected: &[&str]) -> String {
    let began = Instant::now();
    let found = eventually_async(async || {
        let found = problems(member);
        let is_expected = ids(&found) == expected.iter().copied().collect();
        if is_expected { Ok(found) } else { Err(format!("expected {expected:?}, found {found:?}")) }
    })
    .await;
    let time = began.elapsed();
    println!("{expected:?} after {time:?}{}", if time > REPORT_TIME { ", TOO LATE" } else { "" });

    for Problem { id, severity, text, advice, cause, .. } in &found {
        // Numbers in the text, such as a time, can change between two requests. For slow work, so can its kind, its
        // severity, its cause and the advice.
        let (title, advice, line) = if cause.is_some() {
            (" are slow", "", format!(r#"problem="{id}",severity="#))
        } else {
            let line = format!(r#"actd_problem{{problem="{id}",severity="{}"}} 1"#, severity.name());
            (text.split(':').next().expect("a title"), advice.as_str(), line)
        };
        // The answers of the tools can be up to a second old.
        let missing_in = || {
            let doctor = doctor(&member.endpoint());
            [
                ("/metrics", get(member, "/metrics").contains(&line)),
                // `doctor` asks the other member itself.
                ("doctor", id == "member_trouble" || doctor.contains(title) && doctor.contains(advice)),
                ("the log", member.log().contains(title)),
            ]
            .into_iter()
            .find(|(_, is_reported)| !is_reported)
        };
        eventually_async(async || missing_in().map_or(Ok(()), |(tool, _)| Err(format!("{tool} lacks {title}")))).await;
    }
    found.first().map(|worst| worst.text.clone()).unwrap_or_default()
}

/// Runs the command in the advice of a problem, word for word.
fn follow_advice(member: &Member, id: &str) {
    let advice = problems(member).into_iter().find(|problem| problem.id == id).expect("the problem exists").advice;
    let args = advice.split('`').nth(1).expect("the advice has a command").split(' ').skip(1);
    let mut command = Command::new(common::actdctl());
    common::run_with_input(command.args(["--endpoints", &member.endpoint()]).args(args), "").expect(&advice);
}

/// Runs `actdctl doctor` with one endpoint. Prints how long it takes.
fn doctor(endpoint: &str) -> String {
    let began = Instant::now();
    let output = Command::new(common::actdctl()).args(["--endpoints", endpoint, "doctor"]).output();
    let output = output.expect("actdctl runs");
    println!("  doctor: {:?} in {:?}", output.status.code(), began.elapsed());
    String::from_utf8(output.stdout).expect("UTF-8")
}

#[test]
#[ignore = "slow"]
fn every_tool_reports_the_problems_of_a_cluster() {
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        let (leader, _) = cluster.wait_for_agreement().await;
        let (b, c) = ((leader + 1) % 3, (leader + 2) % 3);
        for member in &cluster.members {
            expect_problems(member, &[]).await;
        }

        // An operator has paused the applier. The tools still answer.
        let port = cluster.members[b].client_port;
        assert!(set_state(port, "apply", "paused"), "the actor cannot be paused");
        let text = expect_problems(&cluster.members[b], &["writes_paused"]).await;
        assert!(text.ends_with(&format!(": apply on {}", cluster.members[b].name)), "{text}");
        follow_advice(&cluster.members[b], "writes_paused");
        expect_problems(&cluster.members[b], &[]).await;

        // The WAL writer of a follower does not work, so the follower lacks new entries.
        assert!(set_state(port, "wal", "paused"), "the actor cannot be paused");
        cluster.members[leader].client().put(put("k", "v")).await.expect("a quorum works");
        let text = expect_problems(&cluster.members[leader], &["member_behind", "member_trouble"]).await;
        assert!(text.contains(&format!("{}: An operator has paused", cluster.members[b].name)), "{text}");
        assert!(set_state(port, "wal", "running"), "the actor cannot be resumed");
        expect_problems(&cluster.members[leader], &[]).await;

        // A follower is lost.
        cluster.members[b].kill();
        let text = expect_problems(&cluster.members[leader], &["member_away"]).await;
        assert!(text.contains(&format!("{} cannot be reached", cluster.members[b].name)), "{text}");
        // Another follower is lost, and with it the quorum.
        cluster.members[c].kill();
        expect_problems(&cluster.members[leader], &["no_quorum"]).await;
        // After a restart without a quorum, the member cannot join its cluster, but it still says why.
        cluster.members[leader].kill();
        cluster.restart(leader);
        expect_problems(&cluster.members[leader], &["no_quorum"]).await;
        let verbose = get(&cluster.members[leader], "/readyz?verbose&exclude=linearizable_read");
        assert!(verbose.contains("\nok\n[!]critical since ") && verbose.contains("No quorum: "), "{verbose}");
        cluster.restart(b);
        cluster.restart(c);
        cluster.wait_for_agreement().await;
        for member in &cluster.members {
            expect_problems(member, &[]).await;
        }

        // The leader fails. The others report the change and its cause for an hour.
        let (leader, _) = cluster.wait_for_agreement().await;
        let name = cluster.members[leader].name.clone();
        cluster.members[leader].kill();
        let new_leader = loop {
            let found = cluster.wait_for_leader().await;
            if found != leader {
                break found;
            }
        };
        cluster.restart(leader);
        let problems = || problems(&cluster.members[new_leader]).into_iter();
        let change = eventually_async(async || problems().find(|problem| problem.id == "leader_changed")).await;
        let expected = format!("from {name} to {} at ", cluster.members[new_leader].name);
        assert!(
            change.text.contains(&expected) && change.text.ends_with(&format!("because {name} was not connected")),
            "{}",
            change.text
        );
    });
}

/// Sends a PATCH request for an actor.
pub fn set_state(port: u16, actor: &str, state: &str) -> bool {
    let endpoint = format!("http://127.0.0.1:{port}");
    let setting = format!("state={state}");
    let args = ["--endpoints", &endpoint, "limit", "actor", actor, &setting];
    Command::new(common::actdctl()).args(args).status().expect("actdctl runs").success()
}

#[test]
#[ignore = "slow"]
fn a_member_with_a_full_disk_hands_over_and_continues_by_itself() {
    run(|| async {
        let mut cluster = Cluster::start(3, &[]).await;
        let (other, _) = cluster.wait_for_agreement().await;
        let full = (other + 2) % 3;
        eventually_async(async || get(&cluster.members[full], "/version").contains(r#""etcdcluster":"3.7.0""#)).await;
        cluster.wait_until_equal().await;
        // No disk has so much free space.
        let flag = format!("--disk-reserve-bytes={}", i64::MAX);
        cluster.members[full].terminate().await;
        cluster.members[full].add_flag(&flag);
        cluster.restart(full);
        expect_problems(&cluster.members[full], &["disk_full", "stepped_aside"]).await;
        let sick = &cluster.members[full];
        // The knob needs no log entry.
        follow_advice(sick, "stepped_aside");
        expect_problems(sick, &["disk_full"]).await;

        let refused = cluster.members[full].client().put(put("k", "v")).await.expect_err("the disk is full");
        assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
        for n in 0..20 {
            cluster.members[other].client().put(put("k", n.to_string())).await.expect("two members have space");
        }
        // The member has dropped these entries. Before them, it may or may not be behind: the entry that it proposes at
        // its start races with the first measurement of its disk.
        let text =
            expect_problems(&cluster.members[other], &["member_disk_full", "member_behind", "slow_requests"]).await;
        assert!(text.contains(&cluster.members[full].name), "{text}");

        // It votes: with only one other member, the cluster elects a leader that has all entries.
        let third = (full + 2) % 3;
        cluster.members[third].terminate().await;
        let leader = cluster.wait_for_leader().await;
        assert_eq!(leader, other, "the member with the full disk must not lead");

        // No quorum has space. All members refuse new data, but clients can still delete and compact keys.
        cluster.members[third].add_flag(&flag);
        cluster.restart(third);
        cluster.wait_for_agreement().await;
        expect_problems(&cluster.members[other], &["disks_full"]).await;
        let refused = cluster.members[other].client().put(put("k", "v")).await.expect_err("two disks are full");
        assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
        cluster.members[other].client().delete(delete("k")).await.expect("deletions work");

        for member in [full, third] {
            cluster.members[member].terminate().await;
            cluster.members[member].remove_flag(&flag);
            cluster.restart(member);
            cluster.wait_for_agreement().await;
        }
        cluster.wait_until_equal().await;
        expect_problems(&cluster.members[full], &[]).await;
        cluster.members[full].client().put(put("k", "v")).await.expect("the disk has space");
    });
}

#[test]
#[ignore = "slow"]
fn mixed_load_causes_no_false_alarm() {
    run(|| async {
        // The full form takes a minute.
        let time = Duration::from_secs(if std::env::var_os("CLUSTER_ROUNDS").is_some() { 60 } else { 8 });
        let cluster = Cluster::start(3, &[]).await;
        let load = Load::start(&cluster, 4, 12);
        let began = Instant::now();
        while began.elapsed() < time {
            for member in &cluster.members {
                let found = problems(member);
                // On a busy machine, requests and the disk can really be slow.
                let is_wrong = |problem: &&Problem| {
                    !["slow_requests", "disk_slow", "member_trouble"].contains(&problem.id.as_str())
                };
                assert_eq!(found.iter().find(is_wrong), None);
                found.iter().for_each(|problem| println!("{}", problem.text));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        println!("{:?}", load.finish(&cluster).await);
    });
}
