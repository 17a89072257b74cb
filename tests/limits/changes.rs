//! Tests that limits spread and stay: `actdctl limit` with real clusters, restarts and files.

use std::{fs, process::Command};

use common::{Server, eventually, tls::Authority};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::{enable_auth, get_json, run, run_successfully, start};

const DEFAULT_SLOTS: u64 = 10_000;

fn slots(member: &Server) -> Value {
    get_json(member, "/gates/proposals")["settings"]["slots"].clone()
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
    assert_has(&answer, &["slots is 2000 (was 10000)", "bytes is 32 MiB (was 64 MiB)", "Not set on n0: "]);
    tool("limit gate proposals slots=3000 --member=n2");
    tool("limit actor peer capacity=999");
    assert_has(&tool("limit actor verifier state=paused"), &["add --member=NAME"]);
    assert_has(&tool("limit actor verifier state=paused --member=n2"), &["Only on n2"]);
    members[0].restart();
    wait_for_slots(&members, &[2000, 2000, 3000]);
    let is_paused = |member: &Server| get_json(member, "/actors/verifier")["settings"]["state"] == "paused";
    assert_eq!([1, 2].map(|i| is_paused(&members[i])), [false, true]);

    for (member, expected) in members.iter_mut().zip([2000, 2000, 3000]) {
        member.terminate();
        member.restart();
        assert_eq!(slots(member), expected);
        let actors = get_json(member, "/actors")["actors"].as_array().cloned().unwrap_or_default();
        assert_eq!(actors.iter().filter(|actor| actor["settings"]["capacity"] == 999).count(), 2);
        assert!(actors.iter().all(|actor| actor["settings"]["state"] == "running"), "a pause has stayed");
    }
    let table = eventually("all members", || Some(tool("limit")).filter(|table| !table.contains("Cannot ask")));
    assert_has(&table, &["32 MiB", " n0, n1 │", "member n2", " 127.0.0.1:"]);
    assert_has(
        &tool("limit gate proposals default"),
        &["slots is 10000 (was 2000)", "n2 keeps its own value of slots"],
    );
    wait_for_slots(&members, &[DEFAULT_SLOTS, DEFAULT_SLOTS, 3000]);
}

#[test]
fn limits_change_without_a_quorum() {
    let mut members = common::start_cluster(&common::server_under_test(), 3);
    members[1..].iter_mut().for_each(Server::kill);
    run_successfully(&members[0], "limit gate proposals slots=6");
    members[0].terminate();
    start_alone(&mut members[0]);
    assert_eq!(slots(&members[0]), 6);
    assert_has(&run_successfully(&members[0], "limit gate proposals slots=7"), &["Set on n0.", "Not set on n2"]);
    assert_eq!(slots(&members[0]), 7);
    common::start_all(&mut members[1..]);
    wait_for_slots(&members, &[7; 3]);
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
    let end = "slots of the gate proposals is 50 (was 70), by the end of --for";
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
    members[1].kill();
    run_successfully(&members[0], "limit gate proposals slots=4 --for=3s");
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
    assert_eq!(get_json(&server, "/gates/proposals")["settings"], json!({ "slots": 1, "bytes": 2 << 20 }));
    assert_has(&run_successfully(&server, "limit"), &["slots must be between 256 and", "a pause is never stored"]);
    run_successfully(&server, "limit gate proposals slots=2");
    write("gates: {proposals: {slots: 3}}");
    kill_process(Pid::from_raw(server.pid() as i32).expect("a process id"), Signal::HUP).expect("the process runs");
    let expected = json!({ "slots": 2, "bytes": 64 << 20 });
    eventually("the new file", || get_json(&server, "/gates/proposals")["settings"] == expected);

    for (flag, expected) in [("--ignore-stored-limits", 3), ("--ignore-stored-limits=false", 2)] {
        server.kill();
        server.add_flags(&[flag]);
        server.restart();
        assert_eq!(slots(&server), expected);
        let answer = run_successfully(&server, "limit gate reads slots=5");
        assert_eq!(answer.contains("runs with --ignore-stored-limits"), expected == 3, "{answer}");
    }
    assert_has(&run_successfully(&server, "limit gate proposals slots=default"), &["slots is 3 (was 2)"]);
}

#[test]
fn mistakes_are_refused_and_a_damaged_file_is_kept() {
    let mut server = start(&[]);
    for (args, error) in [
        ("gate peer_control slots=1", "must be between 256 and"),
        ("gate proposals slots=5 bytes=lots", "must be a size, such as 64MiB"),
        ("gate proposals slots=5 --member=m9", "there is no member \"m9\"; there are m0"),
        ("gate proposals slots=5 --for=10", "--for must be a duration"),
        ("gate proposal default", "there is no gate"),
        ("actor peer-1234 batch=1", "there is no actor"),
    ] {
        assert_has(&error_of(&server, &format!("limit {args}")), &[error]);
    }
    assert_has(&run_successfully(&server, "gates lists"), &["Protects: The cores", "Too high: ", "no limit"]);
    assert_has(&run_successfully(&server, "actors watch_hub"), &["Too low:  Watchers", "watch_hub-0"]);
    assert_eq!(run_successfully(&server, "limit"), "All limits have their defaults.\n");
    server.kill();
    let path = server.data_dir().join("member/budgets.json");
    fs::write(&path, "{\"budg").expect("write the file");
    server.restart();
    run_successfully(&server, "limit gate proposals slots=5");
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
fn with_authentication_members_without_certificates_keep_a_change_to_themselves() {
    let mut members = common::start_cluster(&common::server_under_test(), 2);
    enable_auth(&members[0]);
    run_successfully(&members[1], "--user=root:pw get /a");
    let answer = run_successfully(&members[0], "--user=root:pw limit gate proposals slots=5");
    assert_has(&answer, &["Set on n0.", "Not set on n1: with authentication"]);
    let table = || run_successfully(&members[0], "--user=root:pw limit");
    assert_has(
        &eventually("both", || Some(table()).filter(|table| !table.contains("Cannot ask"))),
        &[" n0 │", "root at"],
    );
    assert_eq!(slots(&members[1]), DEFAULT_SLOTS);

    // Nobody can log in without a quorum, but the member can check a password.
    members[1].kill();
    run_successfully(&members[0], "--user=root:pw --dial-timeout=200ms limit gate proposals slots=6");
    for user in ["root:wrong", "alice:pw"] {
        let error = error_of(&members[0], &format!("--user={user} --dial-timeout=200ms limit gate proposals slots=7"));
        assert_has(&error, &["log in as a user with the role root"]);
    }
    assert_eq!(slots(&members[0]), 6);
}

#[test]
fn with_authentication_members_with_certificates_pass_a_change_on() {
    let authority = Authority::generate();
    authority.sign("member");
    let mut members = common::prepare_cluster_in(&std::env::temp_dir(), &common::server_under_test(), 2);
    let urls: Vec<String> = members.iter().map(|member| format!("https://127.0.0.1:{}", member.peer_port)).collect();
    for (member, url) in members.iter_mut().zip(&urls) {
        member.add_flags(&[
            format!("--listen-peer-urls={url}"),
            format!("--initial-advertise-peer-urls={url}"),
            format!("--initial-cluster=n0={},n1={}", urls[0], urls[1]),
            format!("--peer-cert-file={}", authority.file("member", "crt").display()),
            format!("--peer-key-file={}", authority.file("member", "key").display()),
            format!("--peer-trusted-ca-file={}", authority.file("ca", "crt").display()),
        ]);
    }
    common::start_all(&mut members);
    enable_auth(&members[0]);
    run_successfully(&members[0], "--user=root:pw limit gate proposals slots=5");
    wait_for_slots(&members, &[5; 2]);
}
