//! Members with `--initial-cluster-state=auto`, which join and leave their cluster by themselves.

use std::{
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use actd_client::{
    Client,
    pb::etcdserverpb::{MemberAddRequest, MemberListRequest, MemberRemoveRequest, StatusRequest},
};
use common::{Server, eventually_async};

use crate::cluster::run;

/// Creates the members n0, n1 and so on. The first `founders` of them are in the `--initial-cluster` of all.
fn prepare(members: usize, founders: usize) -> Vec<Server> {
    let mut servers: Vec<Server> =
        (0..members).map(|_| Server::prepare_in(&std::env::temp_dir(), common::actd(), &[])).collect();
    let cluster: Vec<String> =
        (0..founders).map(|i| format!("n{i}=http://127.0.0.1:{}", servers[i].peer_port)).collect();
    for (i, server) in servers.iter_mut().enumerate() {
        let cluster = format!("--initial-cluster={}", cluster.join(","));
        server.add_flags(&["--initial-cluster-state=auto", &format!("--name=n{i}"), &cluster]);
    }
    servers
}

fn client(servers: &[Server]) -> Client {
    Client::new(servers.iter().map(Server::endpoint)).expect("the endpoints are valid")
}

/// Waits until the cluster has exactly these voters, and no learner.
async fn wait_for_voters(client: &Client, names: &[&str]) {
    eventually_async(async || {
        let members = client.member_list(MemberListRequest { linearizable: true }).await.map(|list| list.members);
        let mut voters: Vec<&str> =
            members.iter().flatten().filter(|member| !member.is_learner).map(|member| &member.name[..]).collect();
        voters.sort_unstable();
        let is_expected = voters == names && members.as_ref().is_ok_and(|members| members.len() == names.len());
        is_expected.then_some(()).ok_or_else(|| format!("expected the voters {names:?}, found {members:?}"))
    })
    .await;
}

/// Starts a cluster of three members. Also returns a client for it.
async fn start_three() -> (Vec<Server>, Client) {
    let mut servers = prepare(3, 3);
    common::start_all(&mut servers);
    let all = client(&servers);
    wait_for_voters(&all, &["n0", "n1", "n2"]).await;
    (servers, all)
}

fn leave(server: &Server) -> Result<(), String> {
    let command = Command::new(common::actdctl())
        .args(["--endpoints", &server.endpoint(), "member", "leave"])
        .output()
        .expect("actdctl runs");
    command.status.success().then_some(()).ok_or_else(|| String::from_utf8_lossy(&command.stderr).into_owned())
}

/// Removes a member. Retries while there is no leader, or while the cluster counts as unhealthy because a new member
/// has just connected.
async fn remove(client: &Client, id: u64) {
    eventually_async(async || match client.member_remove(MemberRemoveRequest { id }).await {
        // An earlier attempt can have succeeded although it timed out.
        Err(e) if e.message() != "etcdserver: member not found" => Err(e),
        _ => Ok(()),
    })
    .await;
}

/// Starts a member that was removed, and waits until it says that it does not join.
fn expect_staying_out(server: &mut Server) {
    server.spawn();
    let answer = common::eventually("an answer", || {
        let answer = common::http_response(server.client_port, "/readyz");
        answer.filter(|(status, text)| *status == 200 || text.contains("it was removed")).ok_or("it still starts")
    });
    assert_eq!(answer.0, 503, "the member has joined again");
}

/// Waits until all of these members have logged `text`.
async fn wait_for_log(servers: &[Server], text: &str) {
    eventually_async(async || servers.iter().all(|server| server.log().contains(text)).then_some(()).ok_or(text)).await;
}

#[test]
#[ignore = "slow"]
fn a_cluster_grows_to_five_members_and_shrinks_to_one_without_a_failed_write() {
    run(|| async {
        let mut servers = prepare(5, 3);
        common::start_all(&mut servers[..3]);
        let all = client(&servers);
        wait_for_voters(&all, &["n0", "n1", "n2"]).await;

        let (stop, writes) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let writers: Vec<_> = (0..8)
            .map(|writer| {
                let (client, stop, writes) = (all.clone(), stop.clone(), writes.clone());
                tokio::spawn(async move {
                    for n in 0.. {
                        if stop.load(Relaxed) {
                            return n;
                        }
                        let written = client.put(writer.to_string(), n.to_string()).await;
                        written.unwrap_or_else(|e| panic!("write {n} of {writer} fails: {e}"));
                        writes.fetch_add(1, Relaxed);
                    }
                    unreachable!()
                })
            })
            .collect();
        // Both join at the same time, although there may be only one learner.
        for server in &mut servers[3..] {
            server.restart_without_health_check();
        }
        wait_for_voters(&all, &["n0", "n1", "n2", "n3", "n4"]).await;
        // All others leave at the same time, as the pods of a StatefulSet do. One of them leads, and the member that
        // stays is the last choice for the next leader, because it has connected last.
        let before = writes.load(Relaxed);
        let (leaving, staying) = servers.split_at(4);
        // The writers run on other threads meanwhile.
        std::thread::scope(|scope| {
            leaving.iter().for_each(|server| _ = scope.spawn(|| leave(server).expect("the member leaves")));
        });
        wait_for_voters(&all, &["n4"]).await;
        let during = writes.load(Relaxed);
        assert!(during > before, "writes go on while members leave");
        while writes.load(Relaxed) < during + 100 && !writers.iter().any(|writer| writer.is_finished()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        stop.store(true, Relaxed);
        for (writer, task) in writers.into_iter().enumerate() {
            let count: i32 = task.await.expect("no write fails");
            let found = client(staying).get(writer.to_string()).await.expect("the last member responds");
            assert_eq!(found.expect("a value").value, (count - 1).to_string());
        }
        let refused = leave(&staying[0]).expect_err("the only member stays");
        assert!(refused.contains("this is the only member of its cluster"), "{refused}");
    });
}

/// The leader hands over while its successor has not applied the removal of the first member yet.
#[test]
#[ignore = "needs root or other programs"]
fn members_leave_one_after_the_other_although_the_last_one_applies_slowly() {
    let strace = common::tool("strace");
    run(|| async {
        let mut servers = prepare(3, 2);
        servers.iter_mut().for_each(|server| server.add_flags(&["--election-timeout=3000"]));
        let applied = servers[2].data_dir().join("member/store/0/applied");
        servers[2].delay_writes(&strace, &applied, Duration::from_millis(300));
        // The last member joins later, so that it does not lead.
        common::start_all(&mut servers[..2]);
        servers[2].restart();
        wait_for_voters(&client(&servers[2..]), &["n0", "n1", "n2"]).await;
        let status = client(&servers[..1]).status(StatusRequest {}).await.expect("the member responds");
        let leader = usize::from(status.leader != status.header.expect("a header").member_id);
        let (last, stop) = (client(&servers[2..]), Arc::new(AtomicBool::new(false)));
        let must_stop = stop.clone();
        let writer = tokio::spawn(async move {
            while !must_stop.load(Relaxed) {
                last.put("k", "v").await.expect("the write succeeds");
            }
        });
        for member in [1 - leader, leader] {
            leave(&servers[member]).expect("the member leaves");
        }
        stop.store(true, Relaxed);
        writer.await.expect("no write fails");
        assert!(!servers[leader].log().contains("leadership was not transferred"), "{}", servers[leader].stderr_tail());
        wait_for_voters(&client(&servers[2..]), &["n2"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_member_that_lost_its_data_joins_again_but_a_removed_one_only_after_it_was_added() {
    run(|| async {
        let (mut servers, all) = start_three().await;
        let names = ["n0", "n1", "n2"];
        all.put("k", "v").await.expect("the write succeeds");
        let id_of = async |name: &str| {
            let list = all.member_list(MemberListRequest { linearizable: true }).await.expect("the cluster responds");
            list.members.iter().find(|member| member.name == name).expect("the member is listed").id
        };

        let old_id = id_of("n2").await;
        servers[2].kill();
        std::fs::remove_dir_all(servers[2].data_dir()).expect("delete the data");
        servers[2].restart_without_health_check();
        wait_for_voters(&all, &names).await;
        assert_ne!(id_of("n2").await, old_id, "a member without its data has a new id");

        // This member does not know of its removal before it starts again.
        let old_id = id_of("n1").await;
        servers[1].kill();
        remove(&all, old_id).await;
        assert!(servers[1].run_to_end().success(), "{}", servers[1].stderr_tail());
        assert!(servers[1].log().contains("moved its data to"), "{}", servers[1].stderr_tail());
        expect_staying_out(&mut servers[1]);
        let peer_urls = vec![format!("http://127.0.0.1:{}", servers[1].peer_port)];
        eventually_async(async || {
            all.member_add(MemberAddRequest { peer_urls: peer_urls.clone(), is_learner: true }).await
        })
        .await;
        wait_for_voters(&all, &names).await;
        assert_ne!(id_of("n1").await, old_id);
        // The member refuses reads until it has applied its promotion.
        wait_for_voters(&client(&servers[1..2]), &names).await;
        let found = client(&servers[1..2]).get("k").await.expect("the member responds");
        assert!(found.is_some());
    });
}

#[test]
#[ignore = "slow"]
fn a_member_without_data_creates_no_second_cluster() {
    run(|| async {
        let (mut servers, all) = start_three().await;
        // Nobody can tell the first member that the cluster exists.
        servers.iter_mut().for_each(Server::kill);
        std::fs::remove_dir_all(servers[0].data_dir()).expect("delete the data");
        servers[0].spawn();
        wait_for_log(&servers[..1], "cannot join or create the cluster yet").await;
        servers[1].spawn();
        servers[2].spawn();
        wait_for_voters(&all, &["n0", "n1", "n2"]).await;
    });
}

#[test]
#[ignore = "slow"]
fn members_that_left_create_no_second_cluster() {
    run(|| async {
        let (mut servers, all) = start_three().await;
        all.put("k", "v").await.expect("the write succeeds");
        let list = all.member_list(MemberListRequest { linearizable: true }).await.expect("the cluster responds");
        let first = client(&servers[..1]);
        for member in list.members.iter().filter(|member| member.name != "n0") {
            remove(&first, member.id).await;
        }
        wait_for_log(&servers[1..], "moved its data to").await;
        // Only the first member has data, and it does not run when the others start again.
        servers.iter_mut().for_each(Server::kill);
        servers[1..].iter_mut().for_each(Server::spawn);
        wait_for_log(&servers[1..], "cannot join or create the cluster yet").await;
        servers[0].spawn();
        wait_for_voters(&first, &["n0"]).await;
        for server in &mut servers[1..] {
            expect_staying_out(server);
            wipe(server);
            server.spawn();
        }
        wait_for_voters(&all, &["n0", "n1", "n2"]).await;
        assert!(all.get("k").await.expect("the cluster responds").is_some());
    });
}

fn wipe(server: &mut Server) {
    server.kill();
    std::fs::remove_dir_all(server.data_dir()).expect("delete the data");
}

#[test]
#[ignore = "slow"]
fn after_leaving_only_a_new_pod_joins_again() {
    run(|| async {
        let mut servers = prepare(3, 3);
        servers[2].add_flags(&["--pod-uid=first"]);
        common::start_all(&mut servers);
        let (all, names) = (client(&servers[..2]), ["n0", "n1", "n2"]);
        leave(&servers[2]).expect("the member leaves");
        wait_for_log(&servers[2..], "moved its data to").await;
        expect_staying_out(&mut servers[2]);
        servers[2].add_flags(&["--pod-uid=second"]);
        servers[2].restart();
        wait_for_voters(&all, &names).await;

        // Only the third pod learns that the second one was removed.
        servers[2].kill();
        let list = all.member_list(MemberListRequest { linearizable: true }).await.expect("the cluster responds");
        remove(&all, list.members.iter().find(|member| member.name == "n2").expect("it is listed").id).await;
        servers[2].add_flags(&["--pod-uid=third"]);
        servers[2].restart();
        wait_for_voters(&all, &names).await;
        // A store that still runs would miss its files, and end the process.
        let log = servers[2].log();
        let (before_move, _) = log.rsplit_once("moved its data to").expect("the old data is moved");
        let (_, same_process) = before_move.rsplit_once("starting actd").expect("the start is logged");
        assert!(same_process.contains(r#""msg":"stopped""#), "the data was moved while it was in use: {same_process}");
    });
}

/// Gives these members the password of root. Returns a client that logs in at the first one.
fn require_password(servers: &mut [Server]) -> Client {
    for server in servers.iter_mut() {
        let file = server.dir().join("password");
        std::fs::write(&file, "secret\n").expect("write the password");
        server.add_flags(&[format!("--auth-root-password-file={}", file.display())]);
    }
    let user = Some(("root".to_owned(), "secret".to_owned()));
    Client::new(actd_client::Options { user, ..[servers[0].endpoint()].into() }).expect("valid options")
}

#[test]
#[ignore = "slow"]
fn members_without_certificates_join_as_root() {
    run(|| async {
        let (mut servers, names) = (prepare(5, 3), ["n0", "n1", "n2", "n3", "n4"]);
        let root = require_password(&mut servers);
        common::start_all(&mut servers[..3]);
        root.put("k", "v").await.expect("the write succeeds");
        std::fs::write(servers[4].dir().join("password"), "wrong").expect("write the password");
        servers[3..].iter_mut().for_each(Server::spawn);
        wait_for_log(&servers[4..], "cannot join as root: etcdserver: authentication failed").await;
        require_password(&mut servers[4..]);
        servers[4].spawn();
        wait_for_voters(&root, &names).await;

        // A volume is lost while the others are down.
        servers.iter_mut().for_each(Server::kill);
        wipe(&mut servers[1]);
        servers[1].spawn();
        wait_for_log(&servers[1..2], "cannot join or create the cluster yet").await;
        [0, 2, 3, 4].into_iter().for_each(|i| servers[i].spawn());
        wait_for_log(&servers[1..2], "is now a voter").await;
        wait_for_voters(&root, &names).await;
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn a_member_joins_etcd_as_root() {
    run(|| async {
        let etcd = Server::start(&common::tool("etcd"), &[]);
        let mut servers = prepare(1, 1);
        servers[0].add_flags(&[format!("--initial-cluster=m0=http://127.0.0.1:{}", etcd.peer_port)]);
        require_password(&mut servers);
        servers[0].restart();
        wait_for_log(&servers, "is now a voter").await;
    });
}

#[test]
#[ignore = "slow"]
fn only_a_new_cluster_begins_with_the_initial_snapshot() {
    run(|| async {
        let old = Server::start(common::actd(), &[]);
        crate::support::run_successfully(&old, "put k old");
        let file = old.dir().join("snapshot.db");
        crate::support::run_successfully(&old, &format!("snapshot save {}", file.display()));
        let (mut servers, names) = (prepare(3, 3), ["n0", "n1", "n2"]);
        let root = require_password(&mut servers);
        servers
            .iter_mut()
            .for_each(|server| server.add_flags(&[format!("--initial-snapshot={}", old.dir().display())]));
        servers.iter_mut().for_each(Server::spawn);
        wait_for_log(&servers, "there are snapshots in").await;

        servers.iter_mut().for_each(Server::kill);
        servers.iter_mut().for_each(|server| server.add_flags(&[format!("--initial-snapshot={}", file.display())]));
        servers[..2].iter_mut().for_each(Server::spawn);
        wait_for_log(&servers[..2], "no answer from n2").await;
        servers[2].add_flags(&["--initial-snapshot="]);
        servers[2].spawn();
        wait_for_log(&servers[..2], "n2 did not agree to create a new cluster").await;
        servers[2].add_flags(&[format!("--initial-snapshot={}", file.display())]);
        servers[2].spawn();
        wait_for_voters(&root, &names).await;
        assert_eq!(root.get("k").await.expect("a response").expect("a value").value, "old");
        root.put("k", "new").await.expect("the write succeeds");

        servers.iter_mut().for_each(Server::kill);
        wipe(&mut servers[0]);
        servers[0].spawn();
        wait_for_log(&servers[..1], "no answer from n1, n2").await;
        servers[1..].iter_mut().for_each(Server::spawn);
        wait_for_voters(&root, &names).await;
        assert_eq!(root.get("k").await.expect("a response").expect("a value").value, "new");
    });
}

#[test]
#[ignore = "slow"]
fn pruning_removes_a_member_that_is_down_first() {
    run(|| async {
        let (mut servers, _) = start_three().await;
        servers[1].kill();
        assert!(!crate::support::run(&servers[0], "member prune other=http://127.0.0.1:1").status.success());
        crate::support::run_successfully(&servers[0], "member prune n0=http://127.0.0.1:1");
        wait_for_voters(&client(&servers[..1]), &["n0"]).await;
    });
}

/// Some charts let each pod leave when it stops.
#[test]
#[ignore = "slow"]
fn a_pod_that_has_left_creates_no_empty_cluster_after_the_last_member_was_lost() {
    run(|| async {
        let mut servers = prepare(2, 2);
        servers[1].add_flags(&["--pod-uid=first"]);
        common::start_all(&mut servers);
        leave(&servers[1]).expect("the member leaves");
        wait_for_log(&servers[1..], "moved its data to").await;
        wipe(&mut servers[0]);
        servers[1].add_flags(&["--pod-uid=second"]);
        servers.iter_mut().for_each(Server::spawn);
        wait_for_log(&servers[1..], "no member of that cluster responds with data").await;
        wait_for_log(&servers[..1], "n1 did not agree to create a new cluster").await;
    });
}

#[test]
#[ignore = "slow"]
fn only_the_hosts_in_the_initial_cluster_get_the_password() {
    run(|| async {
        let mut servers = prepare(2, 1);
        let root = require_password(&mut servers);
        let stranger = std::net::TcpListener::bind("127.0.0.2:0").expect("a free port");
        servers[0]
            .add_flags(&[format!("--advertise-client-urls=http://{}", stranger.local_addr().expect("an address"))]);
        servers[0].restart();
        servers[1].spawn();
        wait_for_log(&servers[1..], "cannot join as root: none of the other members").await;
        let peer_urls = vec![format!("http://127.0.0.1:{}", servers[1].peer_port)];
        root.member_add(MemberAddRequest { peer_urls, is_learner: true }).await.expect("the learner is added");
        wait_for_log(&servers[1..], "root cannot promote this member yet: none of the other members").await;
        stranger.set_nonblocking(true).expect("a listening socket");
        assert!(stranger.accept().is_err(), "the member has called the stranger");
    });
}

#[test]
#[ignore = "slow"]
fn a_standby_without_a_certificate_joins_as_root() {
    run(|| async {
        let mut servers = prepare(2, 1);
        require_password(&mut servers);
        servers[0].restart();
        servers[1].add_flags(&["--standby"]);
        servers[1].restart_without_health_check();
    });
}
