//! A member whose flags name only itself, like the first node of kubeadm, loses its data and creates an empty cluster.

use std::process::Command;

use common::{Server, eventually, http_get, http_response, tls::Authority};

use crate::support::{doctor, run, run_successfully};

const SPLIT: &str = "Two clusters with different data have the same ID";

/// Starts a first member with etcd's default state `new`, and lets two others join it. Writes the key `old`.
fn start_three(authority: Option<&Authority>) -> Vec<Server> {
    let mut servers: Vec<Server> =
        (0..3).map(|_| Server::prepare_in(&std::env::temp_dir(), common::actd(), &[])).collect();
    let first_port = servers[0].peer_port;
    for (i, server) in servers.iter_mut().enumerate() {
        prepare(server, i, first_port, authority);
        server.restart();
    }
    wait_for_voters(&servers[1], 3);
    run_successfully(&servers[1], "put old value");
    servers
}

fn prepare(server: &mut Server, number: usize, first_port: u16, authority: Option<&Authority>) {
    let url = |port| format!("{}://127.0.0.1:{port}", if authority.is_some() { "https" } else { "http" });
    server.add_flags(&[
        format!("--name=n{number}"),
        format!("--listen-peer-urls={}", url(server.peer_port)),
        format!("--initial-advertise-peer-urls={}", url(server.peer_port)),
        format!("--initial-cluster=n0={}", url(first_port)),
        format!("--initial-cluster-state={}", if number == 0 { "new" } else { "auto" }),
    ]);
    if let Some(authority) = authority {
        server.add_flags(&authority.server_flags("member").map(|flag| flag.replacen("--", "--peer-", 1)));
        server.add_flags(&[authority.trust_flag().replacen("--", "--peer-", 1)]);
    }
}

fn authority() -> Authority {
    let authority = Authority::generate();
    authority.sign("member");
    authority
}

fn wait_for_voters(server: &Server, count: usize) {
    eventually("all members vote", || {
        let list = String::from_utf8_lossy(&run(server, "member list").stdout).into_owned();
        list.lines().count() == count && list.lines().all(|line| line.ends_with("false") && !line.contains("unstarted"))
    });
}

fn wipe(server: &mut Server) {
    server.kill();
    std::fs::remove_dir_all(server.data_dir()).expect("delete the data");
}

/// Waits until the member has stopped serving, and runs the command that it advises.
fn follow_advice(server: &Server, command: &str) {
    let advice = format!("actdctl member {command} --data-dir={}", server.data_dir().display());
    wait_until_stopped(server, &advice);
    let output = Command::new(common::actdctl()).args(advice.split(' ').skip(1)).output().expect("the tool runs");
    assert!(output.status.success(), "{output:?}");
}

fn wait_until_stopped(server: &Server, text: &str) {
    let says = || {
        http_response(server.client_port, "/readyz").is_some_and(|(status, body)| status == 503 && body.contains(text))
    };
    eventually("the member stops serving", says);
    assert_eq!(http_get(server.client_port, "/livez").as_deref(), Some("ok\n"));
}

#[test]
fn the_first_member_stops_after_the_loss_of_its_data_and_one_command_lets_it_join() {
    let authority = authority();
    let mut servers = start_three(Some(&authority));
    wipe(&mut servers[0]);
    servers[0].spawn();
    wait_until_stopped(&servers[0], "member rejoin");
    assert!(doctor(&servers[1], "").contains("member rejoin"), "the tool finds it through the others");

    // The stop does not depend on further calls.
    servers.iter_mut().for_each(Server::kill);
    servers[0].spawn();
    wait_until_stopped(&servers[0], "member rejoin");
    assert!(!run(&servers[0], "--command-timeout=1s get old --consistency=s").status.success());

    common::start_all(&mut servers[1..]);
    follow_advice(&servers[0], "rejoin");
    wait_for_voters(&servers[0], 3);
    assert_eq!(run_successfully(&servers[0], "get old --print-value-only"), "value\n");
    assert!(servers[0].data_dir().join("removed-1/wal").exists(), "nothing is deleted");
}

#[test]
#[ignore = "slow"]
fn a_cluster_that_was_created_again_on_purpose_can_stay() {
    let authority = authority();
    let mut servers = start_three(Some(&authority));
    servers.iter_mut().for_each(Server::kill);
    wipe(&mut servers[0]);
    servers[0].restart();
    run_successfully(&servers[0], "put new value");

    // One forgotten member has no quorum.
    servers[1].spawn();
    eventually("the split is reported", || doctor(&servers[0], "").contains(SPLIT));
    run_successfully(&servers[0], "get new");

    servers[2].spawn();
    follow_advice(&servers[0], "stay-alone");
    for _ in 0..2 {
        eventually("the split is reported", || doctor(&servers[0], "").contains(SPLIT));
        assert_eq!(run_successfully(&servers[0], "get new --print-value-only"), "value\n");
        servers[0].restart();
    }
}

#[test]
#[ignore = "slow"]
fn a_cluster_that_has_had_another_member_only_reports_the_split() {
    let authority = authority();
    let mut servers = start_three(Some(&authority));
    servers.iter_mut().for_each(Server::kill);
    wipe(&mut servers[0]);
    servers[0].restart();
    let added = run_successfully(&servers[0], "member add other --learner --peer-urls=https://127.0.0.1:1");
    run_successfully(&servers[0], &format!("member remove {}", added.split_whitespace().nth(1).expect("an id")));
    common::start_all(&mut servers[1..]);
    eventually("the split is reported", || doctor(&servers[0], "").contains(SPLIT));
    run_successfully(&servers[0], "put new value");
}

/// Without certificates, anybody could make these calls.
#[test]
#[ignore = "slow"]
fn calls_without_a_certificate_stop_nothing() {
    let mut servers = start_three(None);
    wipe(&mut servers[0]);
    servers[0].restart();
    eventually("the split is reported", || doctor(&servers[0], "").contains(SPLIT));
    run_successfully(&servers[0], "put new value");
}

#[test]
#[ignore = "slow"]
fn no_client_is_served_while_the_callers_elect_a_leader_and_a_forced_new_cluster_stays() {
    let authority = authority();
    let mut servers = start_three(Some(&authority));
    servers.iter_mut().for_each(Server::kill);
    wipe(&mut servers[0]);
    servers[1].spawn();
    eventually("the member calls", || servers[1].log().contains("Connection refused"));
    let starts = |server: &Server| server.log().matches("ready to serve client requests").count();
    let before = starts(&servers[0]);
    servers[0].spawn();
    servers[2].spawn();
    wait_until_stopped(&servers[0], "member rejoin");
    assert_eq!(starts(&servers[0]), before, "the empty cluster has served clients");

    for flag in ["--force-new-cluster", "--force-new-cluster=false"] {
        servers[0].add_flags(&[flag]);
        servers[0].restart();
        eventually("the split is reported", || doctor(&servers[0], "").contains(SPLIT));
    }
}

#[test]
#[ignore = "slow"]
fn a_restored_member_only_reports_the_split() {
    let authority = authority();
    let mut servers = start_three(Some(&authority));
    let file = servers[1].dir().join("snapshot.db").display().to_string();
    run_successfully(&servers[1], &format!("snapshot save {file}"));
    servers.iter_mut().for_each(Server::kill);
    wipe(&mut servers[0]);
    let url = format!("https://127.0.0.1:{}", servers[0].peer_port);
    let member = format!("--name=n0 --initial-cluster=n0={url} --initial-advertise-peer-urls={url}");
    let data_dir = format!("--data-dir={}", servers[0].data_dir().display());
    run_successfully(&servers[0], &format!("snapshot restore {file} {member} {data_dir}"));
    servers[0].restart();
    common::start_all(&mut servers[1..]);
    eventually("the split is reported", || doctor(&servers[0], "").contains(SPLIT));
    assert_eq!(run_successfully(&servers[0], "get old --print-value-only"), "value\n");
}
