//! Tests that limits spread and stay: `actdctl limit` with real clusters, restarts and files.

use std::{fs, process::Command};

use common::{Client, Server, calls::block_on, eventually, tls::Authority};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::codegen::Service;

use crate::support::{enable_auth, get_json, knob, run, run_successfully, start};

const DEFAULT_SLOTS: u64 = 4_000;

fn slots(member: &Server) -> Value {
    get_json(member, "/gates/proposals")["slots"].clone()
}

fn wait_for_slots(members: &[Server], expected: &[u64]) {
    eventually("the limits", || {
        let found: Vec<Value> = members.iter().map(slots).collect();
        if found == expected { Ok(()) } else { Err(found) }
    });
}

/// Starts a member that will have no quorum.
fn start_alone(member: &mut Server) {
    member.spawn();
    eventually("an answer", || common::http_get(member.client_port, "/gates/proposals"));
}

fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in\n{text}");
    }
}

fn error_of(member: &Server, args: &str) -> String {
    let output = run(member, args);
    assert!(!output.status.success(), "{args}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn gate_limits(member: &Server) -> Value {
    let gate = get_json(member, "/gates/proposals");
    json!({ "slots": gate["slots"], "bytes": gate["bytes"] })
}

#[test]
fn a_limit_set_with_the_first_endpoint_down_reaches_all_and_survives_a_rolling_restart() {
    let mut members = common::start_cluster(&common::server_under_test(), 3);
    let endpoints = members.iter().map(Server::endpoint).collect::<Vec<_>>().join(",");
    let tool = |args: &str| {
        let output = Command::new(common::actdctl()).args(["--endpoints", &endpoints]).args(args.split(' ')).output();
        let output = output.expect("run the tool");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    members[0].kill();
    let answer = tool("limit gate proposals slots=2000 bytes=32MiB");
    assert_has(
        &answer,
        &["slots is 2000 (was 4000)", "bytes is 32 MiB (was 8 MiB)", "Set on n1, n2.", "Cannot query member n0: "],
    );
    tool("limit gate proposals slots=3000 --member=n2");
    assert_has(&error_of(&members[1], "limit gate proposals slots=1 --member=n0"), &["cannot query member n0"]);
    tool("limit actor watch_hub catch_up_percent=99");
    assert_has(&tool("limit actor verifier state=paused"), &["add --member=NAME"]);
    assert_has(&tool("limit actor verifier state=paused --member=n2"), &["Only on n2"]);
    members[0].restart();
    wait_for_slots(&members, &[2000, 2000, 3000]);
    let is_paused = |member: &Server| get_json(member, "/actors/verifier")["is_paused"] == true;
    assert_eq!([1, 2].map(|i| is_paused(&members[i])), [false, true]);

    for (member, expected) in members.iter_mut().zip([2000, 2000, 3000]) {
        member.terminate();
        member.restart();
        assert_eq!(slots(member), expected);
        let actors = get_json(member, "/actors")["actors"].as_array().cloned().unwrap_or_default();
        assert_eq!(knob(member.client_port, "catch_up_percent")["value"], "99");
        assert!(actors.iter().all(|actor| actor["is_paused"] == false), "a pause has stayed");
    }
    let table = eventually("all members", || Some(tool("limit")).filter(|table| !table.contains("Cannot query")));
    assert_has(&table, &["32 MiB", " n0, n1 │", "member n2", " 127.0.0.1:"]);
    assert_has(&tool("limit gate proposals default"), &["slots is 4000 (was 2000)", "n2 keeps its own value of slots"]);
    wait_for_slots(&members, &[DEFAULT_SLOTS, DEFAULT_SLOTS, 3000]);
}

#[test]
fn without_a_quorum_only_the_limits_of_one_member_change() {
    let mut members = common::start_cluster(&common::server_under_test(), 3);
    run_successfully(&members[0], "limit gate proposals slots=5");
    members[1..].iter_mut().for_each(Server::kill);
    assert_has(&error_of(&members[0], "limit gate lists slots=6"), &["--member=NAME"]);
    run_successfully(&members[0], "limit gate proposals slots=6 --member=n0");
    members[0].terminate();
    start_alone(&mut members[0]);
    assert_eq!(slots(&members[0]), 6);
    assert_has(&run_successfully(&members[0], "limit gate proposals slots=7 --member=n0"), &["Set on n0."]);
    assert_eq!(slots(&members[0]), 7);
    common::start_all(&mut members[1..]);
    wait_for_slots(&members, &[7, 5, 5]);
}

#[test]
fn a_change_passes_budgets_and_a_full_store() {
    let server = start(&["--quota-backend-bytes=100000"]);
    assert_has(&error_of(&server, &format!("put key {}", "v".repeat(110_000))), &["database space exceeded"]);
    eventually("the alarm", || run_successfully(&server, "alarm list").contains("NOSPACE"));
    run_successfully(&server, "limit owner 127.0.0.1 bytes_per_second=1");
    eventually("a refusal", || !run(&server, "get key").status.success());
    run_successfully(&server, "limit owner 127.0.0.1 default");
    run_successfully(&server, "get key");
    run_successfully(&server, "limit actor apply state=paused");
    assert_has(&error_of(&server, "limit gate lists slots=5"), &["may still apply it"]);
}

#[test]
fn a_new_member_has_the_limits_before_it_serves() {
    let members = common::start_cluster(&common::server_under_test(), 1);
    run_successfully(&members[0], "limit prefix /a/ keys=0");
    let mut new = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    let [first_url, url] = [&members[0], &new].map(|member| format!("http://127.0.0.1:{}", member.peer_port));
    run_successfully(&members[0], &format!("member add n1 --peer-urls={url}"));
    new.join("n1", &format!("n0={first_url},n1={url}"));
    assert_has(&error_of(&new, "put /a/1 v"), &["database space exceeded"]);
}

#[test]
fn a_value_for_a_limited_time_takes_itself_back() {
    let mut members = common::start_cluster(&common::server_under_test(), 2);
    run_successfully(&members[0], "limit gate proposals slots=50");
    run_successfully(&members[0], "limit gate proposals slots=60 --for=1h");
    wait_for_slots(&members, &[60; 2]);
    members[1].kill();
    members[1].restart();
    assert_eq!(slots(&members[1]), 60);
    eventually("less time is left", || run_successfully(&members[1], "limit").contains("59m"));

    // The member that has received the change is gone before it ends.
    run_successfully(&members[1], "limit gate proposals slots=70 --for=2s");
    members[1].kill();
    wait_for_slots(&members[..1], &[50]);
    members[1].restart();
    wait_for_slots(&members, &[50; 2]);
    let end = "slots of gate proposals is 50 (was 70), by the end of --for";
    eventually("the incident", || get_json(&members[0], "/incidents").to_string().contains(end));
}

#[test]
#[ignore = "slow"]
fn wrong_clocks_neither_decide_between_changes_nor_prolong_a_value() {
    let program = common::server_under_test();
    let mut members = common::prepare_cluster_in(&std::env::temp_dir(), &program, 2);
    let Some(clock) = common::clock::Clock::new(&program, members[0].dir()) else { return };
    members[0].env.extend(clock.env);
    clock.shift(86_400);
    common::start_all(&mut members);
    for (through, value) in [(0, 1), (1, 2)] {
        run_successfully(&members[through], &format!("limit gate proposals slots={value}"));
        wait_for_slots(&members, &[value; 2]);
    }
    run_successfully(&members[0], "limit gate proposals slots=3 --for=1h");
    wait_for_slots(&members, &[3; 2]);
    run_successfully(&members[1], "limit gate proposals slots=4 --for=5s");
    members[1].kill();
    run_successfully(&members[0], "limit gate proposals slots=5 --for=3s --member=n0");
    members[0].kill();
    clock.shift(-86_400);
    start_alone(&mut members[0]);
    wait_for_slots(&members[..1], &[2]);
}

#[test]
fn a_file_beside_flags_is_overridden_by_stored_values_unless_these_are_ignored() {
    let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    let path = server.dir().join("limits.yml");
    let write = |text: &str| fs::write(&path, text).expect("write the file");
    server.add_flags(&[format!("--limits-file={}", path.display())]);
    write("gate: {}");
    assert!(!server.run_to_end().success() && server.log().contains("there is no section"), "{}", server.log());

    write("gates: {proposals: {slots: 1, bytes: 2MiB}, peer_control: {slots: 1}}\nactors: {apply: {state: paused}}");
    server.restart();
    assert_eq!(gate_limits(&server), json!({ "slots": 1, "bytes": 2 << 20 }));
    assert_has(&run_successfully(&server, "limit"), &["\"slots\" for gate peer_control", "\"state\" for actor apply"]);
    run_successfully(&server, "limit gate proposals slots=2");
    write("gates: {proposals: {slots: 3}}");
    kill_process(Pid::from_raw(server.pid() as i32).expect("a process id"), Signal::HUP).expect("the process runs");
    let expected = json!({ "slots": 2, "bytes": 8 << 20 });
    eventually("the new file", || gate_limits(&server) == expected);

    for (flag, expected) in [("--ignore-stored-limits", 3), ("--ignore-stored-limits=false", 2)] {
        server.kill();
        server.add_flags(&[flag]);
        server.restart();
        assert_eq!(slots(&server), expected);
        let answer = run_successfully(&server, "limit gate lists slots=5");
        assert_eq!(answer.contains("runs with --ignore-stored-limits"), expected == 3, "{answer}");
    }
    assert_has(&run_successfully(&server, "limit gate proposals slots=default"), &["slots is 3 (was 2)"]);
}

#[test]
fn mistakes_are_refused_and_a_damaged_file_is_kept() {
    let mut server = start(&[]);
    for (args, error) in [
        ("gate peer_control slots=1", "gates have: proposals slots"),
        ("gate proposals slots=5 bytes=lots", "must be a size, such as 64MiB"),
        ("gate proposals slots=5 --member=m9", "there is no member \"m9\"; the members are m0"),
        ("gate proposals slots=5 --member=", "there is no member \"\""),
        ("gate proposals slots=5 --for=10", "--for must be a duration"),
        ("gate proposal default", "gates have: proposals slots"),
        ("actor watch_hub-0 catch_up_percent=1", "watch_hub catch_up_percent"),
    ] {
        assert_has(&error_of(&server, &format!("limit {args}")), &[error]);
    }
    assert_has(&run_successfully(&server, "actors lists"), &["slots: Long lists in progress.", "gate lists slots"]);
    assert_has(&run_successfully(&server, "actors watch_hub-0"), &["catch_up_percent: The share", " watch_hub "]);
    assert_eq!(run_successfully(&server, "limit"), "All limits have their defaults.\n");
    server.kill();
    let path = server.data_dir().join("member/limits.json");
    fs::write(&path, "{\"budg").expect("write the file");
    server.restart();
    run_successfully(&server, "limit gate proposals slots=5 --member=m0");
    assert_eq!(fs::read_to_string(path.with_extension("damaged")).expect("the copy"), "{\"budg");

    // One digit changes, and the file is still valid JSON.
    server.kill();
    let damaged = fs::read_to_string(&path).expect("read the file").replace("\"value\": 5", "\"value\": 7");
    fs::write(&path, &damaged).expect("write the file");
    server.restart();
    assert_eq!(slots(&server), DEFAULT_SLOTS);
    assert_eq!(fs::read_to_string(path.with_extension("damaged")).expect("the copy"), damaged);
}

#[test]
fn with_authentication_a_change_reaches_members_without_certificates() {
    let mut members = common::start_cluster(&common::server_under_test(), 2);
    enable_auth(&members[0]);
    assert_has(&run_successfully(&members[0], "--user=root:pw limit gate proposals slots=5"), &["Set on n0, n1."]);
    assert_has(&run_successfully(&members[0], "--user=root:pw limit"), &[" all │", "root at"]);
    assert_eq!(slots(&members[1]), 5);

    // Nobody can log in without a quorum, but the member can check a password.
    members[1].kill();
    let change = |user: &str, slots: u64| {
        format!("--user={user} --dial-timeout=200ms limit gate proposals slots={slots} --member=n0")
    };
    run_successfully(&members[0], &change("root:pw", 6));
    for user in ["root:wrong", "alice:pw"] {
        assert_has(&error_of(&members[0], &change(user, 7)), &["log in as a user with the root role"]);
    }
    assert_eq!(slots(&members[0]), 6);
}

#[test]
#[ignore = "slow"]
fn the_changes_of_a_deleted_administrator_on_a_cut_off_member_do_not_last() {
    let mut members = common::start_cluster(&common::server_under_test(), 3);
    enable_auth(&members[0]);
    for args in ["user add eve:pw", "user grant-role eve root", "limit gate proposals slots=5 --member=n0"] {
        run_successfully(&members[0], &format!("--user=root:pw {args}"));
    }
    members[0].terminate();
    eventually("a leader", || run(&members[1], "--user=root:pw put /a v").status.success());
    run_successfully(&members[1], "--user=root:pw user delete eve");
    members[1..].iter_mut().for_each(Server::kill);
    start_alone(&mut members[0]);
    let as_eve = |args: &str| run(&members[0], &format!("--user=eve:pw --dial-timeout=200ms limit {args}")).status;
    assert!(!as_eve("prefix / keys=0").success() && !as_eve("actor apply state=paused").success());
    assert!(as_eve("prefix / keys=0 --member=n0").success() && as_eve("gate proposals default --member=n0").success());
    assert_eq!(slots(&members[0]), DEFAULT_SLOTS);

    members[0].kill();
    common::start_all(&mut members);
    wait_for_slots(&members[..1], &[5]);
    for (member, key) in members.iter().zip(1..) {
        eventually("a put", || run(member, &format!("--user=root:pw put /{key} v")).status.success());
    }
    assert!(members[0].log().contains("reverted a limit change"));
}

#[test]
fn without_logins_the_name_in_a_certificate_is_the_author() {
    let authority = Authority::generate();
    for name in ["server", "admin"] {
        authority.sign(name);
    }
    let flags =
        [&authority.server_flags("server")[..], &[authority.trust_flag(), "--client-cert-auth".to_owned()]].concat();
    let server = Server::start_with_tls(&common::server_under_test(), &flags);
    let change = r#"{"kind":"gate","name":"proposals","values":{"slots":5}}"#;
    // With another host name, a client does not count as local.
    let head = format!("PATCH /limits HTTP/1.0\r\nHost: node-1\r\nContent-Length: {}", change.len());
    let answer = block_on(async {
        let connection = authority.connector_as("admin").call(server.tls_endpoint().parse().expect("a URL")).await;
        let mut connection = connection.expect("a connection").into_inner();
        connection.write_all(format!("{head}\r\n\r\n{change}").as_bytes()).await.expect("send the request");
        let mut answer = Vec::new();
        let _ = connection.read_to_end(&mut answer).await;
        String::from_utf8_lossy(&answer).into_owned()
    });
    assert_has(&answer, &["200 OK"]);
    eventually("the author", || server.log().contains(r#""author":"admin at 127.0.0.1:"#));
}

#[test]
#[ignore = "needs root or other programs"]
fn limits_survive_a_snapshot_from_etcd_and_restores() {
    let mut members = common::prepare_cluster_in(&std::env::temp_dir(), &common::server_under_test(), 3);
    members[2].set_program(&common::tool("etcd"));
    members[2].add_flags(&["--snapshot-count=500"]);
    common::start_all(&mut members);
    run_successfully(&members[0], "limit gate proposals bytes=32MiB");
    let list = run_successfully(&members[0], "member list -w simple");
    let etcd_id = list.lines().find(|line| line.contains("n2")).and_then(|line| line.split(',').next()).expect("n2");
    eventually("etcd leads", || {
        members.iter().for_each(|member| _ = run(member, &format!("move-leader {etcd_id}")));
        members[2].metric("etcd_server_is_leader") == Some(1.0)
    });
    members[1].terminate();
    run_successfully(&members[0], "limit gate proposals slots=5");
    // etcd keeps 5,000 entries for slow followers.
    block_on(async {
        let client = Client::connect(&members[0]).await;
        let write = async |mut client: Client| {
            for _ in 0..120 {
                client.set("/a", "v").await;
            }
        };
        futures_util::future::join_all(vec![client; 50].into_iter().map(write)).await;
    });
    members[1].restart();
    eventually("a snapshot", || {
        members[2].log().contains("sent database snapshot") || members[2].log().contains("sent out successfully")
    });
    wait_for_slots(&members[..2], &[5; 2]);
    // The store has them, and not only the memory.
    members[0].kill();
    members[1].kill();
    members[1].restart();
    assert_eq!(gate_limits(&members[1]), json!({ "slots": 5, "bytes": 32 << 20 }));

    let snapshot = members[1].dir().join("snapshot.db");
    run_successfully(&members[1], &format!("snapshot save {}", snapshot.display()));
    // etcd 3.4 has no etcdutl.
    for tool in [common::actdctl()].into_iter().chain(common::find_tool("etcdutl").as_deref()) {
        let mut restored = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
        let mut restore = Command::new(tool);
        restore.args(["snapshot", "restore", "--data-dir"]).arg(restored.data_dir()).arg(&snapshot);
        let output = restore.output().expect("run the tool");
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(printed.contains("gate proposals slots=5\n"), tool == common::actdctl(), "{printed}");
        restored.restart();
        assert_eq!(slots(&restored), 5);
        // The new log has lower indexes than the old one.
        run_successfully(&restored, "limit gate proposals slots=6");
        assert_eq!(slots(&restored), 6);
    }
}
