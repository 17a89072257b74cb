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
    pb::etcdserverpb::{MemberListRequest, MemberRemoveRequest, StatusRequest},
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

/// Removes a member. Retries while there is no leader, or while the cluster counts as unhealthy because a new member has
/// just connected.
async fn remove(client: &Client, id: u64) {
    eventually_async(async || match client.member_remove(MemberRemoveRequest { id }).await {
        // An earlier attempt can have succeeded although it timed out.
        Err(e) if e.message() != "etcdserver: member not found" => Err(e),
        _ => Ok(()),
    })
    .await;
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
        // All others leave at the same time, as the pods of a StatefulSet do. One of them leads, and the member that stays is
        // the last choice for the next leader, because it has connected last.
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
#[ignore = "needs strace"]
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
fn members_that_were_removed_or_lost_their_data_join_again() {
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
        servers[1].restart_without_health_check();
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
        wait_for_voters(&all, &["n0", "n1", "n2"]).await;
        assert!(all.get("k").await.expect("the cluster responds").is_some());
    });
}
