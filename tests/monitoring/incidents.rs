//! Causes incidents, and checks what `actdctl doctor` and `actdctl bundle` say about them afterwards.

use std::process::Command;

use actd_client::admin::incidents::{Incident, Kind, Story};
use common::{
    Client, Server,
    calls::{block_on, put},
    disk::SlowSyncs,
    eventually,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::{enable_auth, get_json, run, run_successfully, start};

/// Runs `actdctl` with the endpoints of all `members`, and returns its output.
fn run_with_all(members: &[Server], args: &str) -> String {
    let endpoints: Vec<_> = members.iter().map(Server::endpoint).collect();
    let mut tool = Command::new(common::actdctl());
    let output = tool.args(["--endpoints", &endpoints.join(",")]).args(args.split(' ')).output().expect("run the tool");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn story(member: &Server) -> Story {
    serde_json::from_str(&common::http_get(member.client_port, "/incidents").unwrap_or_default()).unwrap_or_default()
}

/// Waits until `member` tells an incident with this id, whose text contains `words`.
fn wait_for(member: &Server, id: &str, words: &str) -> Incident {
    eventually(id, || {
        let story = story(member);
        story.incidents.iter().find(|incident| incident.id == id && incident.text.contains(words)).cloned().ok_or(story)
    })
}

/// Waits until all members have recorded the end of each incident with this id.
fn wait_for_end(member: &Server, id: &str) {
    eventually(id, || {
        let story = story(member);
        let goes_on = story.incidents.iter().any(|incident| incident.id == id && incident.end_ms.is_none());
        (!goes_on && story.members.iter().all(|member| member.error.is_none()) && story.now_ms > 0)
            .then_some(())
            .ok_or(story)
    });
}

/// Waits until all members know the same leader, and returns its position.
fn leader(members: &[Server]) -> usize {
    eventually("a leader", || {
        let states: Vec<_> = members.iter().map(|member| get_json(member, "/actors")["member"].clone()).collect();
        states.iter().position(|leader| states.iter().all(|state| state["leader"] == leader["id"]))
    })
}

fn signal(member: &Server, signal: Signal) {
    let pid = Pid::from_raw(i32::try_from(member.pid()).expect("a process id")).expect("a process id");
    kill_process(pid, signal).expect("signal the server");
}

#[test]
fn each_change_of_the_leader_has_its_cause() {
    let mut members = common::start_cluster(&common::server_under_test(), 3);
    let (first, second) = (leader(&members), (leader(&members) + 1) % 3);
    let id = get_json(&members[second], "/actors")["member"]["id"].as_str().expect("an id").to_owned();
    run_successfully(&members[first], &format!("move-leader {id}"));
    wait_for(&members[second], "operator", &format!("from n{first} to n{second}: an operator"));

    let stopped = leader(&members);
    members[stopped].terminate();
    members[stopped].restart();
    wait_for(&members[stopped], "stop", &format!("from n{stopped} to "));
    wait_for(&members[stopped], "stopped", &format!("n{stopped} was stopped"));

    let killed = leader(&members);
    members[killed].kill();
    let other = &members[(killed + 1) % 3];
    wait_for(other, "crash", &format!("from n{killed} to "));
    assert!(story(other).members[killed].error.is_some());
    members[killed].restart();
    wait_for(&members[killed], "crashed", &format!("n{killed} exited without a clean shutdown"));
    let incidents = story(&members[killed]).incidents;
    assert_eq!(incidents.iter().filter(|incident| incident.id == "operator").count(), 1, "{incidents:#?}");
    let text = run_with_all(&members, "doctor");
    assert!(text.contains("actdctl doctor --since=1h") && !text.contains("No problems found"), "{text}");
}

#[test]
#[ignore = "needs root or other programs"]
fn four_incidents_are_told_after_restarts_with_the_first_endpoint_down() {
    let mut members = common::prepare_cluster_in(&std::env::temp_dir(), &common::server_under_test(), 3);
    members.iter_mut().for_each(|member| member.add_flags(&["--quota-backend-bytes=2000000"]));
    common::start_all(&mut members);

    // The quorum is lost. The member that is left tells it at once, and says who is missing.
    members[0].kill();
    members[2].kill();
    assert_eq!(wait_for(&members[1], "no_quorum", "cannot be reached").seen_by, ["n1"]);
    let text = run_with_all(&members, "doctor --since=1h");
    assert!(text.contains("goes on  critical  No quorum") && text.contains("records of n2 are missing"), "{text}");
    let dir = tempfile::tempdir().expect("create a directory");
    let text = run_with_all(&members, &format!("bundle {}", dir.path().join("bundle.tar.gz").display()));
    assert!(text.starts_with("n0 is missing: ") && text.contains("\nWrote "), "{text}");
    members[0].spawn();
    members[2].restart();
    wait_for_end(&members[1], "no_quorum");

    let frozen = (leader(&members) + 1) % 3;
    let other = &members[(frozen + 1) % 3];
    let is_missed =
        || get_json(other, "/actors")["problems"].to_string().contains(&format!("n{frozen} cannot be reached"));
    // A report that is left from the crash would end the freeze at once.
    eventually("the end of earlier reports", || !is_missed());
    signal(&members[frozen], Signal::STOP);
    eventually("a report", is_missed);
    signal(&members[frozen], Signal::CONT);
    wait_for(other, "frozen", &format!("n{frozen} was paused"));

    block_on(async {
        let mut client = Client::connect(&members[1]).await;
        while !get_json(&members[1], "/actors")["problems"].to_string().contains("store_full") {
            let _ = client.put(put("/jobs/large", vec![b'x'; 100_000])).await;
        }
    });
    eventually("three witnesses", || wait_for(&members[1], "store_full", "").seen_by.len() == 3);
    for args in ["del /jobs/large", "compaction --physical now", "alarm disarm"] {
        run_successfully(&members[1], args);
    }
    wait_for_end(&members[1], "store_full");

    let stalled = leader(&members);
    let other = &members[(stalled + 1) % 3];
    let disk = SlowSyncs::start(&common::tool("strace"), &members[stalled], 600_000_000);
    eventually("a stalled disk", || {
        run(other, "put k v");
        story(other).incidents.iter().any(|incident| incident.id == "disk_hangs" && incident.seen_by.len() == 3)
    });
    // The leader hands over only when something waits for its disk.
    run_successfully(other, "limit actor wal unsynced_bytes=0");
    run(other, "put k v");
    wait_for(other, "disk_stalled", &format!("from n{stalled} to "));
    drop(disk);
    wait_for_end(other, "disk_hangs");

    members.iter_mut().for_each(Server::kill);
    common::start_all(&mut members[1..]);
    let told = |members: &[Server]| -> Story {
        let report: Value = serde_json::from_str(&run_with_all(members, "doctor --since=1h -w json")).expect("JSON");
        serde_json::from_value(report["incidents"].clone()).expect("a story")
    };
    let story = told(&members);
    println!("{}", run_with_all(&members, "doctor --since=1h"));
    assert!(story.members[0].error.is_some(), "{story:#?}");
    // If the frozen member is the one that is down, the others only know that it did not answer.
    let frozen_id = if frozen == 0 { "member_away" } else { "frozen" };
    let mut incidents = story.incidents.iter().filter(|incident| incident.kind != Kind::Leader);
    for (id, member) in
        [("no_quorum", None), (frozen_id, Some(frozen)), ("store_full", None), ("disk_hangs", Some(stalled))]
    {
        let is_about = |incident: &Incident| member.is_none_or(|n| incident.text.starts_with(&format!("n{n}")));
        assert!(
            incidents.any(|incident| incident.id == id && is_about(incident) && incident.end_ms.is_some()),
            "{id}: {story:#?}"
        );
    }
    for id in ["store_full", "disk_hangs"] {
        assert_eq!(story.incidents.iter().filter(|incident| incident.id == id).count(), 1, "{id}: {story:#?}");
    }
}

/// Returns the names and the contents of all files in a new bundle.
fn bundle(server: &Server, login: &str) -> String {
    let dir = tempfile::tempdir().expect("create a directory");
    let path = dir.path().join("bundle.tar.gz");
    let args = format!("{login}bundle {}", path.display());
    run_successfully(server, &args);
    assert!(!run(server, &args).status.success(), "a file was overwritten");
    let tar = |flags| {
        let output = Command::new("tar").arg(flags).arg(&path).output().expect("run tar");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("UTF-8")
    };
    tar("-tzf") + &tar("-xzOf")
}

#[test]
fn keys_and_secrets_stay_out_of_bundles_and_away_from_strangers() {
    let [metrics_port, _] = common::free_ports();
    let server = start(&[
        &format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}"),
        "--quota-backend-bytes=1000000",
        "--initial-cluster-token=MARKER-token",
        "--discovery-user=MARKER-user",
        "--discovery-password=MARKER-password",
        "--distributed-tracing-address=http://MARKER:MARKER@127.0.0.1:1",
    ]);
    run_successfully(&server, "limit prefix /MARKER/jobs/ keys=1000");
    run_successfully(&server, "user add MARKER-name:MARKER-password");
    wait_for(&server, "limit", "/MARKER/jobs/");
    block_on(async {
        let mut client = Client::connect(&server).await;
        for n in 0..100 {
            client.put(put(format!("/MARKER/jobs/{n}"), "MARKER".repeat(1_400))).await.expect("the store has space");
        }
    });
    wait_for(&server, "store_fills", "below /MARKER/jobs/");
    run_successfully(&server, "del --prefix /MARKER/jobs/");
    let deletion = wait_for(&server, "keys", "mostly below /MARKER/jobs/");
    assert!(deletion.text.contains(" keys were deleted after revision "), "{deletion:?}");

    let check = |what: &str, text: String| {
        assert!(text.contains("keys were deleted") && text.contains("The store is almost full"), "{what}: {text}");
        assert_eq!(text.lines().find(|line| line.contains("MARKER")), None, "{what}");
        text
    };
    let files = check("the bundle", bundle(&server, ""));
    for expected in ["/m0/metrics.txt", "/m0/limits.json", "etcd_server_has_leader 1", "--quota-backend-bytes=1000000"]
    {
        assert!(files.contains(expected), "{expected}");
    }
    let get = |port, path| common::http_get(port, path).expect("the endpoint exists");
    check("the metrics port", get(metrics_port, "/incidents"));

    // The records were made while authentication was disabled.
    enable_auth(&server);
    check("the client port", get(server.client_port, "/incidents"));
    check("the peer port", get(server.peer_port, "/members/incidents"));
    run_successfully(&server, "--user root:pw user grant-role MARKER-name all");
    run_successfully(&server, "--user root:pw limit owner MARKER-name weight=2");
    run_successfully(&server, "--user root:pw limit prefix /MARKER/jobs/ show=true");
    eventually("metrics with the markers", || {
        run_successfully(&server, "--user MARKER-name:MARKER-password put /MARKER/jobs/last MARKER");
        let metrics = get(server.client_port, "/metrics");
        metrics.contains(r#"owner="MARKER-name""#) && metrics.contains(r#"prefix="/MARKER/jobs/""#)
    });
    check("the bundle of root", bundle(&server, "--user root:pw "));
    let told_to = |user| {
        let output = run(&server, &format!("--user {user}:pw doctor --since=1h")).stdout;
        String::from_utf8_lossy(&output).split_once(" since ").expect("a story").1.to_owned()
    };
    check("another user", told_to("alice"));
    assert!(told_to("root").contains("mostly below /MARKER/jobs/"));
}
