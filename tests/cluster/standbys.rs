//! Clusters that repair themselves: standbys, members that return, `actdctl recover`, and restarts under load.

use std::{
    io::Write,
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::{
    Client,
    pb::etcdserverpb::{
        MemberAddRequest, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest, RangeRequest, StatusRequest,
        StatusResponse,
    },
};
use common::{Server, eventually_async};
use tokio::task::spawn_blocking;

use crate::cluster::run;

/// Long enough that a busy machine does not make a running voter look gone.
const REPLACE_SOON: &str = "--replace-after=4s";

/// Starts the voters n0, n1 and so on, with the usual flags of etcd. Those that run actd also get `flags`.
fn start_voters(programs: &[&Path], flags: &[&str]) -> Vec<Server> {
    let mut servers = common::prepare_cluster_in(&std::env::temp_dir(), programs[0], programs.len());
    for (server, program) in servers.iter_mut().zip(programs) {
        server.set_program(program);
        server.add_flags(if *program == common::actd() { flags } else { &[] });
    }
    common::start_all(&mut servers);
    servers
}

/// Prepares a standby that knows only the address of `member`.
fn standby(name: &str, member: &Server, flags: &[&str]) -> Server {
    let mut server = Server::prepare_in(&std::env::temp_dir(), common::actd(), flags);
    let cluster = format!("--initial-cluster=any=http://127.0.0.1:{}", member.peer_port);
    server.add_flags(&["--standby", &format!("--name={name}"), &cluster]);
    server
}

fn client<'a>(servers: impl IntoIterator<Item = &'a Server>) -> Client {
    let client = Client::new(servers.into_iter().map(Server::endpoint)).expect("the endpoints are valid");
    client.with_timeout(Some(Duration::from_secs(10)))
}

/// Waits until the cluster has exactly these members, sorted by name. The names of learners end with `?`.
async fn wait_for_members(client: &Client, expected: &str) {
    eventually_async(async || {
        let list = client.member_list(MemberListRequest { linearizable: true }).await.map_err(|e| e.to_string())?;
        let names =
            list.members.iter().map(|member| format!("{}{}", member.name, if member.is_learner { "?" } else { "" }));
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        (names.join(" ") == expected).then_some(()).ok_or_else(|| format!("expected {expected}, found {names:?}"))
    })
    .await;
}

/// Like [`wait_for_members`], but asks each of `servers`.
async fn wait_until_applied(servers: &[Server], expected: &str) {
    for server in servers {
        wait_for_members(&client([server]), expected).await;
    }
}

/// Waits until the list of problems at `server` contains `text`.
async fn wait_for_problem(server: &Server, text: &str) {
    eventually_async(async || {
        let page = common::http_get(server.client_port, "/cluster").unwrap_or_default();
        page.contains(text).then_some(()).ok_or(page)
    })
    .await;
}

async fn status(server: &Server) -> StatusResponse {
    eventually_async(async || client([server]).status(StatusRequest {}).await).await
}

async fn id_of(server: &Server) -> u64 {
    status(server).await.header.expect("a header").member_id
}

async fn make_leader(servers: &[Server], target: usize) {
    let target_id = id_of(&servers[target]).await;
    eventually_async(async || {
        let leader = status(&servers[target]).await.leader;
        for server in servers {
            if leader != target_id && id_of(server).await == leader {
                let _ = client([server]).move_leader(MoveLeaderRequest { target_id }).await;
            }
        }
        (leader == target_id).then_some(()).ok_or("another member leads")
    })
    .await;
}

/// Runs `actdctl` with this input. Returns its output, or its error.
fn actdctl(server: &Server, args: &[&str], input: &str) -> Result<String, String> {
    let mut command = Command::new(common::actdctl());
    command.args(["--endpoints", &server.endpoint()]).args(args);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    // The command may end without reading its input.
    let _ = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
    let output = child.wait_with_output().expect("it ends");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[test]
fn clients_of_a_standby_can_log_in_and_read() {
    run(|| async {
        let voters = start_voters(&[common::actd()], &[]);
        let mut standby = standby("s", &voters[0], &[]);
        standby.spawn();
        wait_for_members(&client(&voters), "n0 s?").await;
        for command in ["put k v", "user add root:secret", "auth enable"] {
            actdctl(&voters[0], &command.split(' ').collect::<Vec<_>>(), "").expect(command);
        }
        let get = ["get", "k", "--consistency=s", "--print-value-only", "--user=root:secret"];
        // Without a login, the read fails as soon as the standby knows that authentication is enabled.
        eventually_async(async || {
            actdctl(&standby, &get[..4], "").err().filter(|e| e.contains("user name is empty")).ok_or(())
        })
        .await;
        assert_eq!(eventually_async(async || actdctl(&standby, &get, "")).await, "v\n");
    });
}

#[test]
#[ignore = "slow"]
fn a_replaced_member_returns_as_a_standby_and_votes_again_when_a_voter_is_missing() {
    run(|| async {
        let flags = [REPLACE_SOON, "--max-learners=2"];
        let mut servers = start_voters(&[common::actd(); 3], &flags);
        servers.push(standby("s", &servers[0], &flags));
        servers[3].spawn();
        let all = client(&servers);
        wait_for_members(&all, "n0 n1 n2 s?").await;
        all.put("k", "v").await.expect("the write succeeds");

        // An operator adds a learner, which must never be promoted. There is no room for another standby then.
        let mut learner = Server::prepare_in(&std::env::temp_dir(), common::actd(), &flags);
        let url = |server: &Server| format!("http://127.0.0.1:{}", server.peer_port);
        let add = MemberAddRequest { peer_urls: vec![url(&learner)], is_learner: true };
        eventually_async(async || match all.member_add(add.clone()).await {
            // An earlier attempt can have succeeded although it timed out.
            Err(e) if e.message() != "etcdserver: Peer URLs already exists" => Err(e),
            _ => Ok(()),
        })
        .await;
        for server in &servers {
            let knows_learner =
                || common::http_get(server.peer_port, "/members").is_some_and(|list| list.contains(&add.peer_urls[0]));
            eventually_async(async || knows_learner().then_some(()).ok_or("the list is old")).await;
        }
        let pairs = ["n0", "n1", "n2", "s", "l"].into_iter().zip(servers.iter().chain([&learner]));
        let cluster = pairs.map(|(name, server)| format!("{name}={}", url(server))).collect::<Vec<_>>().join(",");
        learner.join("l", &cluster);
        for own_limit in ["--max-learners=2", "--max-learners=3"] {
            let mut refused = standby("t", &servers[0], &[own_limit]);
            assert!(!refused.run_to_end().success());
            assert!(refused.log().contains("as --max-learners allows"), "{}", refused.stderr_tail());
        }

        // The gone voter is the leader, so a new leader must count the time.
        make_leader(&servers[..3], 0).await;
        let old_id = id_of(&servers[0]).await;
        servers[0].kill();
        wait_for_members(&all, "l? n1 n2 s").await;
        wait_for_problem(&servers[1], "n0 was gone for").await;
        servers[0].spawn();
        wait_for_members(&all, "l? n0? n1 n2 s").await;
        assert_ne!(id_of(&servers[0]).await, old_id);
        assert!(servers[0].data_dir().join("removed-1/wal").is_dir(), "the old data is kept");

        // The member is still a standby after a restart.
        servers[0].restart_without_health_check();
        let read = RangeRequest { serializable: true, ..RangeRequest::from("k") };
        assert!(eventually_async(async || client([&servers[0]]).get(read.clone()).await).await.is_some());
        servers[1].kill();
        wait_for_members(&all, "l? n0 n2 s").await;
        assert!(eventually_async(async || client([&servers[0]]).get("k").await).await.is_some());
    });
}

#[test]
#[ignore = "slow"]
fn a_standby_can_join_while_a_voter_is_gone_and_does_not_follow_a_removal_by_an_operator() {
    run(|| async {
        let mut servers = start_voters(&[common::actd(); 3], &[REPLACE_SOON]);
        servers[2].kill();
        servers.push(standby("s", &servers[0], &[REPLACE_SOON]));
        servers[3].spawn();
        let all = client(&servers);
        wait_until_applied(&servers[..2], "n0 n1 s").await;

        // This member returns without its data, so it begins with the id of its first start.
        std::fs::remove_dir_all(servers[2].data_dir()).expect("delete the data");
        servers[2].spawn();
        wait_for_members(&all, "n0 n1 n2? s").await;

        // If n1 led, the removal would be lost with it, and the cluster would replace n1 before the next attempt.
        make_leader(&servers, 0).await;
        let (id, leader) = (id_of(&servers[1]).await, client(&servers[..1]));
        servers[1].kill();
        let remove = async || match leader.member_remove(MemberRemoveRequest { id }).await {
            // An earlier attempt can have succeeded although it timed out.
            Err(e) if e.message() != "etcdserver: member not found" => Err(e),
            _ => Ok(()),
        };
        eventually_async(remove).await;
        assert!(servers[1].run_to_end().success(), "{}", servers[1].stderr_tail());
        assert!(servers[1].log().contains("permanently removed"), "{}", servers[1].stderr_tail());
        wait_for_members(&all, "n0 n2? s").await;
    });
}

/// The others tell such a member that it was removed before it has applied its first list of members.
#[test]
#[ignore = "needs root or other programs"]
fn a_replaced_member_without_data_returns_as_a_standby_although_its_disk_is_slow() {
    let strace = common::tool("strace");
    run(|| async {
        let mut servers = start_voters(&[common::actd(); 3], &[REPLACE_SOON]);
        servers[2].kill();
        servers.push(standby("s", &servers[0], &[REPLACE_SOON]));
        servers[3].spawn();
        wait_until_applied(&servers[..2], "n0 n1 s").await;

        std::fs::remove_dir_all(servers[2].data_dir()).expect("delete the data");
        let applied = servers[2].data_dir().join("member/store/0/applied");
        servers[2].delay_writes(&strace, &applied, Duration::from_millis(300));
        servers[2].spawn();
        wait_for_members(&client(&servers[..2]), "n0 n1 n2? s").await;
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn only_a_leader_that_runs_actd_replaces_members_that_run_etcd() {
    let etcd = common::tool("etcd");
    run(|| async {
        let mut servers = start_voters(&[&etcd, &etcd, common::actd()], &[REPLACE_SOON]);
        make_leader(&servers, 0).await;
        // The standby knows only a member that runs etcd, and finds the other one by itself.
        servers.push(standby("s", &servers[0], &[REPLACE_SOON]));
        servers[3].spawn();
        let all = client(&servers[2..]);
        wait_for_members(&all, "n0 n1 n2 s?").await;
        wait_for_problem(&servers[2], "Standbys cannot replace lost voters while the leader runs etcd").await;

        make_leader(&servers[..3], 2).await;
        servers[1].kill();
        wait_for_members(&all, "n0 n2 s").await;
        // etcd has applied the replacement, and can read it again from its log.
        servers[0].restart();
        wait_for_members(&client([&servers[0]]), "n0 n2 s").await;
        let plan = actdctl(&servers[0], &["cluster", "restart-plan", "--dry-run"], "").expect("the cluster is healthy");
        assert!(plan.starts_with("Order: ") && plan.contains("n0"), "{plan}");

        servers[2..].iter_mut().for_each(Server::kill);
        let refused = actdctl(&servers[0], &["recover"], "").expect_err("etcd is left");
        assert!(refused.contains("n0 runs etcd") && refused.contains("--force-new-cluster"), "{refused}");
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn only_one_standby_joins_by_itself_while_a_member_runs_etcd() {
    let etcd = common::tool("etcd");
    run(|| async {
        let flags = ["--max-learners=2"];
        let servers = start_voters(&[common::actd(), common::actd(), &etcd], &flags);
        let mut standbys = ["s", "s"].map(|name| standby(name, &servers[0], &flags));
        standbys.iter_mut().for_each(Server::spawn);
        let waits = |standby: &Server| standby.log().contains("only one learner can be added while a member runs etcd");
        eventually_async(async || standbys.iter().any(waits).then_some(()).ok_or("no standby waits")).await;
        wait_until_applied(&servers, "n0 n1 n2 s?").await;
    });
}

#[test]
#[ignore = "needs root or other programs"]
fn an_operator_adds_the_standby_of_a_cluster_of_etcd() {
    let etcd = common::tool("etcd");
    run(|| async {
        let servers = start_voters(&[&etcd], &[]);
        let mut standby = standby("s", &servers[0], &[]);
        assert!(!standby.run_to_end().success());
        assert!(standby.log().contains("run `actdctl member add --learner`"), "{}", standby.stderr_tail());
        let add =
            MemberAddRequest { peer_urls: vec![format!("http://127.0.0.1:{}", standby.peer_port)], is_learner: true };
        client(&servers).member_add(add).await.expect("the learner is added");
        standby.spawn();
        wait_for_members(&client(&servers), "n0 s?").await;
    });
}

#[test]
#[ignore = "slow"]
fn a_recovery_uses_the_newest_data_and_the_others_join_again() {
    run(|| async {
        let mut servers = start_voters(&[common::actd(); 3], &[]);
        servers.push(standby("s", &servers[0], &[]));
        servers[3].spawn();
        let all = client(&servers);
        // Later, n0 must find the standby without the help of the other voters.
        wait_until_applied(&servers[..3], "n0 n1 n2 s?").await;
        // Of the members that will be left, only the standby has this write.
        servers[0].kill();
        eventually_async(async || all.put("k", "v").await).await;
        let read = RangeRequest { serializable: true, ..RangeRequest::from("k") };
        eventually_async(async || client([&servers[3]]).get(read.clone()).await.ok().flatten().ok_or("not there yet"))
            .await;
        servers[1..3].iter_mut().for_each(Server::kill);
        servers[0].spawn();
        wait_for_problem(&servers[0], "No quorum").await;

        let data_dir = format!("--data-dir={}", servers[3].data_dir().display());
        let refused = actdctl(&servers[0], &["recover", &data_dir], "n1\n").expect_err("a name is missing");
        assert!(refused.contains("nothing was changed, because the names are not n1 n2"), "{refused}");
        let recovered = actdctl(&servers[0], &["recover", &data_dir], "n2, n1\n").expect("the cluster is recovered");
        assert!(recovered.contains("s has the newest remaining data"), "{recovered}");
        wait_for_members(&all, "n0 s").await;
        wait_for_problem(&servers[3], "fewer voters than it should have: 2 of 3 are left").await;
        // The members that were given up still have their data. Only one of them is needed as a voter.
        servers[1].spawn();
        wait_for_members(&all, "n0 n1 s").await;
        servers[2].spawn();
        wait_for_members(&all, "n0 n1 n2? s").await;
        assert!(eventually_async(async || client([&servers[0]]).get("k").await).await.is_some());
    });
}

/// The results of the clients of a rolling restart.
#[derive(Default)]
struct Results {
    must_stop: AtomicBool,
    puts: AtomicUsize,
    /// The time of the last acknowledged put, and the longest time without one.
    gap: Mutex<(Option<Instant>, Duration)>,
    errors: Mutex<Vec<String>>,
    /// Number of puts whose connection broke, so that it is not safe to repeat them.
    cut_off: AtomicUsize,
}

/// Writes a key and reads it again, until the test ends. The client library repeats only those calls for which this is
/// safe.
async fn write_and_read(client: Client, key: String, results: Arc<Results>) {
    let add_error = |error| results.errors.lock().expect("no panic while locked").push(error);
    let (mut acknowledged, mut cut_off) = (0, 0);
    while !results.must_stop.load(Relaxed) {
        match client.put(key.clone(), "v").await.map_err(|e| e.to_string()) {
            Ok(_) => {
                acknowledged += 1;
                results.puts.fetch_add(1, Relaxed);
                let (last, longest) = &mut *results.gap.lock().expect("no panic while locked");
                *longest = last.replace(Instant::now()).map_or(*longest, |last| last.elapsed().max(*longest));
            }
            Err(e) if ["broken pipe", "connection reset"].iter().any(|text| e.to_lowercase().contains(text)) => {
                cut_off += 1;
                results.cut_off.fetch_add(1, Relaxed);
            }
            Err(e) => return add_error(format!("put: {e}")),
        }
        match client.get(key.clone()).await.map(|found| found.map_or(0, |found| found.version)) {
            Ok(puts) => assert!((acknowledged..=acknowledged + cut_off).contains(&puts), "a put was lost or repeated"),
            Err(e) => return add_error(format!("get: {e}")),
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_rolling_restart_under_100_clients_causes_no_error_and_no_election() {
    run(|| async {
        // With this timeout, a busy machine causes no election.
        let mut servers = start_voters(&[common::actd(); 3], &["--election-timeout=3000"]);
        let results = Arc::new(Results::default());
        let start_client = |n: usize| {
            let client = Client::new(servers.iter().map(Server::endpoint)).expect("the endpoints are valid");
            tokio::spawn(write_and_read(client, n.to_string(), results.clone()))
        };
        let clients: Vec<_> = (0..100).map(start_client).collect();
        let wait_for_puts = async || {
            let goal = results.puts.load(Relaxed) + 1_000;
            eventually_async(async || (results.puts.load(Relaxed) >= goal).then_some(()).ok_or(&results.errors)).await;
        };
        wait_for_puts().await;
        *results.gap.lock().expect("no panic while locked") = (None, Duration::ZERO);
        wait_for_puts().await;
        let usual_gap = std::mem::take(&mut *results.gap.lock().expect("no panic while locked")).1;

        let (mut term, mut hand_overs, mut cut_off) = (status(&servers[0]).await.raft_term, 0, Vec::new());
        for restarted in (0..3).cycle().take(3 * crate::cluster::rounds()) {
            if status(&servers[restarted]).await.leader == id_of(&servers[restarted]).await {
                (term, hand_overs) = (term + 1, hand_overs + 1);
            }
            let mut server = servers.remove(restarted);
            let restart = move || {
                server.terminate();
                server.restart();
                server
            };
            servers.insert(restarted, spawn_blocking(restart).await.expect("the member restarts"));
            wait_for_puts().await;
            cut_off.push(results.cut_off.swap(0, Relaxed));
            for server in &servers {
                assert_eq!(status(server).await.raft_term, term, "only a hand-over of the leadership begins a term");
            }
        }
        results.must_stop.store(true, Relaxed);
        for client in clients {
            client.await.expect("the client finds its writes");
        }
        let (puts, gap) = (results.puts.load(Relaxed), results.gap.lock().expect("no panic while locked").1);
        println!("{puts} puts, {hand_overs} hand-overs; puts that each restart has cut off: {cut_off:?}");
        println!("longest gap of puts: {gap:?}; before the restarts: {usual_gap:?}");
        assert_eq!(*results.errors.lock().expect("no panic while locked"), [""; 0]);
        // A member does not wait for clients that stand still, as those of this test can do once on a busy machine.
        assert!(
            cut_off.iter().filter(|puts| **puts > 0).count() <= 1,
            "members stop without waiting for their clients"
        );
    });
}
