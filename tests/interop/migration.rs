//! Moves running clusters between etcd and actd: in place on the same data directories, and member by member.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use actd_client::{
    Client, Options,
    pb::etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, HashKvRequest,
        LeaseGrantRequest, LeaseTimeToLiveRequest, MemberAddRequest, WatchCreateRequest,
    },
};
use common::{Server, eventually, eventually_async, repeat_while_refused, start_cluster};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    task::JoinHandle,
    time::{MissedTickBehavior, timeout},
};

const MEMBERS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);

fn client_for(endpoints: impl IntoIterator<Item = String>) -> Client {
    Client::new(endpoints).expect("the endpoints are valid")
}

/// Waits until all members have the same data, and returns the revision.
async fn wait_until_equal(servers: &[Server]) -> i64 {
    eventually_async(async || {
        let mut hashes = Vec::new();
        for server in servers {
            let client = client_for([server.endpoint()]).with_timeout(Some(Duration::from_secs(2)));
            let found = client.hash_kv(HashKvRequest { revision: 0 }).await;
            hashes.push(found.map(|found| (found.hash, found.header.map_or(0, |header| header.revision))).ok());
        }
        if let Some(Some((_, revision))) = hashes.first().copied()
            && hashes.iter().all(|hash| *hash == hashes[0])
        {
            return Ok(revision);
        }
        Err(format!("the members differ: {hashes:?}"))
    })
    .await
}

/// Clients that create load: they write about 500 times per second, watch all writes, and hold a lease.
struct Load {
    client: Client,
    lease: i64,
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<Vec<String>>>,
    watch: JoinHandle<Vec<String>>,
}

const WRITERS: u64 = 4;
const LAST_VALUE: &str = "last";

impl Load {
    async fn start(endpoints: Vec<String>) -> Self {
        let client = client_for(endpoints);
        let lease = client.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.expect("a lease").id;
        let mut watch = client.watch(WatchCreateRequest::prefix("w/")).await.expect("the watch begins");
        let watch = tokio::spawn(async move {
            let mut seen: Vec<String> = Vec::new();
            while seen.last().is_none_or(|last| last != LAST_VALUE) {
                let change = timeout(TIMEOUT, watch.try_next()).await.expect("a change").expect("the watch goes on");
                let value = change.and_then(|change| change.value).expect("a value");
                seen.push(value.as_str().expect("a text").to_owned());
            }
            seen
        });
        let stop = Arc::new(AtomicBool::new(false));
        let writers = (0..WRITERS).map(|writer| {
            let (client, stop) = (client.with_timeout(Some(Duration::from_secs(5))), stop.clone());
            tokio::spawn(async move {
                let mut turns = tokio::time::interval(Duration::from_millis(2 * WRITERS));
                turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
                let (mut acknowledged, mut number) = (Vec::new(), 0);
                let (mut last_success, mut longest_pause) = (Instant::now(), Duration::ZERO);
                while !stop.load(SeqCst) {
                    turns.tick().await;
                    number += 1;
                    let value = format!("{writer}/{number}");
                    // Some writes may fail, because a member that is stopping refuses them. etcd does the same.
                    if client.put(format!("w/{writer}/{}", number % 100), &value).await.is_ok() {
                        acknowledged.push(value);
                        longest_pause = longest_pause.max(last_success.elapsed());
                        last_success = Instant::now();
                    }
                }
                println!("{} writes, longest pause {longest_pause:?}", acknowledged.len());
                acknowledged
            })
        });
        let writers = writers.collect();
        Self { client, lease, stop, writers, watch }
    }

    /// Checks that no acknowledged write was lost, that the watch has received each write once, and that the lease
    /// exists.
    async fn stop_and_check(self) {
        self.stop.store(true, SeqCst);
        let mut acknowledged = Vec::new();
        for writer in self.writers {
            acknowledged.extend(writer.await.expect("the writer does not panic"));
        }
        assert!(acknowledged.len() > 100, "the writers did too little");
        // The first attempts may fail, because the client may connect to a member that was removed.
        eventually_async(async || self.client.put(format!("w/{LAST_VALUE}"), LAST_VALUE).await).await;
        let events = self.watch.await.expect("the watch does not panic");
        let seen: BTreeSet<&String> = events.iter().collect();
        assert_eq!(seen.len(), events.len(), "the watch has seen writes twice");
        let missed: Vec<_> = acknowledged.iter().filter(|value| !seen.contains(value)).collect();
        assert!(missed.is_empty(), "the watch has missed {missed:?}");
        // The newest value of each key, according to the watch.
        let mut newest = BTreeMap::new();
        for value in &events {
            if let Some((writer, number)) = value.split_once('/') {
                let number: u64 = number.parse().expect("a number");
                newest.insert(format!("w/{writer}/{}", number % 100), value);
            }
        }
        for (key, value) in newest {
            let found = self.client.get(&key).await.expect("a read").expect("a value");
            assert_eq!(found.value, *value, "{key}");
        }
        let request = LeaseTimeToLiveRequest { id: self.lease, keys: false };
        let left = self.client.lease_time_to_live(request).await.expect("an answer").ttl;
        assert!(left > 0, "the lease is lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root or other programs"]
async fn members_of_etcd_are_replaced_in_place_under_load() {
    let etcd = common::tool("etcd");
    let mut servers = start_cluster(&etcd, MEMBERS);
    let old_version = servers[0].version();
    let load = Load::start(servers.iter().map(Server::endpoint).collect()).await;
    for server in &mut servers {
        assert!(server.terminate().has_stopped_normally());
        server.set_program(&common::server_under_test());
        server.restart();
    }
    load.stop_and_check().await;
    wait_until_equal(&servers).await;
    // The cluster keeps its old version until the operator runs `cluster finish`, so that members of the old release
    // can return.
    let minor = |version: &str| version.rsplit_once('.').expect("a version").0.to_owned();
    assert_eq!(minor(&servers[0].version()), minor(&old_version));
    let finish = actdctl(&servers[0]).args(["cluster", "finish"]).output().expect("run the tool");
    assert_eq!(String::from_utf8_lossy(&finish.stdout), "The cluster is at version 3.7.\n", "{finish:?}");
    eventually("another member does not learn the new version", || minor(&servers[1].version()) == "3.7");
}

#[tokio::test]
#[ignore = "needs root or other programs"]
async fn passwords_set_through_actd_are_known_to_members_of_etcd() {
    let etcd = common::tool("etcd");
    let mut servers = start_cluster(&etcd, MEMBERS);
    assert!(servers[0].terminate().has_stopped_normally());
    servers[0].set_program(&common::server_under_test());
    servers[0].restart();
    let actd = client_for([servers[0].endpoint()]).with_timeout(Some(TIMEOUT));
    let root = AuthUserAddRequest { name: "root".into(), password: "secret".into(), ..Default::default() };
    actd.user_add(root).await.expect("a user");
    actd.role_add(AuthRoleAddRequest { name: "root".into() }).await.expect("a role");
    let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    actd.user_grant_role(grant).await.expect("the role is granted");
    actd.auth_enable(AuthEnableRequest {}).await.expect("authentication is enabled");
    for server in &servers {
        let log_in = async |password: &str| {
            let mut options = Options::from([server.endpoint()]);
            options.user = Some(("root".to_owned(), password.to_owned()));
            let client = Client::new(options).expect("the address is valid").with_timeout(Some(TIMEOUT));
            client.log_in().await.map(|()| client.token().is_some())
        };
        // Some members might not have enabled authentication yet.
        eventually_async(async || log_in("secret").await.expect("the password is right")).await;
        assert!(log_in("").await.is_err(), "anybody can log in at {}", server.endpoint());
    }
}

fn actdctl(server: &Server) -> Command {
    let mut command = Command::new(common::actdctl());
    command.arg(format!("--endpoints={}", server.endpoint()));
    command
}

/// Replaces all members of the cluster of `old_member` by `new_members`. For this, runs `actdctl cluster migrate`, and
/// starts each new member with the settings that the tool prints.
fn migrate(old_member: &Server, new_members: &mut [Server], name_prefix: &str) {
    let member = |(i, server): (usize, &Server)| format!("{name_prefix}{i}=http://127.0.0.1:{}", server.peer_port);
    let members: Vec<String> = new_members.iter().enumerate().map(member).collect();
    let mut command = actdctl(old_member);
    let mut tool =
        command.args(["cluster", "migrate"]).args(members).stdout(Stdio::piped()).spawn().expect("run the tool");
    let (mut name, mut output) = (String::new(), String::new());
    for line in BufReader::new(tool.stdout.take().expect("the output")).lines() {
        let line = line.expect("text");
        output += &format!("{line}\n");
        let setting = |name: &str| Some(line.strip_prefix(name)?.strip_prefix("=\"")?.trim_end_matches('"').to_owned());
        if let Some(found) = setting("ETCD_NAME") {
            name = found;
        } else if let Some(cluster) = setting("ETCD_INITIAL_CLUSTER") {
            let number: usize = name[name_prefix.len()..].parse().expect("the number of a member");
            new_members[number].join(&name, &cluster);
        }
    }
    assert!(tool.wait().expect("the tool ends").success(), "{output}");
    println!("{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "needs root or other programs"]
async fn a_running_cluster_moves_to_actd_and_back() {
    let etcd = common::tool("etcd");
    let prepare = |program: &Path| -> Vec<Server> {
        (0..MEMBERS).map(|_| Server::prepare_in(&env::temp_dir(), program, &[])).collect()
    };
    let old = start_cluster(&etcd, MEMBERS);
    let (mut actd, mut new_etcd) = (prepare(&common::server_under_test()), prepare(&etcd));
    let load = Load::start([&old, &actd, &new_etcd].into_iter().flatten().map(Server::endpoint).collect()).await;
    let moved = tokio::task::spawn_blocking(move || {
        migrate(&old[0], &mut actd, "a");
        migrate(&actd[0], &mut new_etcd, "b");
        new_etcd
    });
    let _servers = moved.await.expect("the migration succeeds");
    load.stop_and_check().await;
}

#[test]
fn a_new_member_is_started_when_all_members_list_it() {
    // A new member exits if it is missing from the list of the member that it asks first.
    let servers = start_cluster(&common::server_under_test(), MEMBERS);
    let slow_member = &servers[2];
    let set_applier = |state: &str| {
        let mut socket = TcpStream::connect(("127.0.0.1", slow_member.client_port)).expect("connect");
        let body = format!(r#"{{"state":"{state}"}}"#);
        let head = format!("PATCH /actors/apply HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Length: {}", body.len());
        write!(socket, "{head}\r\n\r\n{body}").expect("send the request");
        let mut answer = String::new();
        socket.read_to_string(&mut answer).expect("an answer");
        assert!(answer.contains(" 200 "), "{answer}");
    };
    set_applier("paused");
    let [port] = common::free_ports();
    // Add the new member here: the tool might send this request to the slow member, which could not respond.
    let new = MemberAddRequest { peer_urls: vec![format!("http://127.0.0.1:{port}")], is_learner: true };
    common::calls::block_on(async {
        let client = client_for([servers[0].endpoint()]);
        // The members must be connected for some seconds first.
        repeat_while_refused("unhealthy", async || client.member_add(new.clone()).await).await;
    });
    // The new member replaces the slow one.
    let members = [("n0", servers[0].peer_port), ("n1", servers[1].peer_port), ("new", port)];
    let members = members.map(|(name, port)| format!("{name}=http://127.0.0.1:{port}"));
    let mut tool = actdctl(&servers[0]);
    let tool = tool.args(["cluster", "migrate"]).args(members).stdout(Stdio::piped());
    let mut tool = tool.spawn().expect("run the tool");
    let mut lines = BufReader::new(tool.stdout.take().expect("the output")).lines().map_while(Result::ok);
    let is_listed = std::thread::scope(|scope| {
        let is_listed_at_start = scope.spawn(|| {
            assert!(lines.any(|line| line.starts_with("ETCD_NAME")), "no settings for the new member");
            common::http_get(slow_member.peer_port, "/members").is_some_and(|list| list.contains(&port.to_string()))
        });
        let list_requests = "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"MemberList\",\
                             grpc_service=\"etcdserverpb.Cluster\",grpc_type=\"unary\"}";
        eventually("the slow member is asked", || {
            slow_member.metric(list_requests).is_some() || is_listed_at_start.is_finished()
        });
        set_applier("running");
        is_listed_at_start.join().expect("the tool prints settings")
    });
    tool.kill().expect("stop the tool");
    tool.wait().expect("the tool ends");
    assert!(is_listed, "the new member could not start now");
}

/// Lets only `root` use the cluster, with the password `secret`.
fn enable_logins(server: &Server) {
    for command in ["user add root:secret", "user grant-role root root", "auth enable"] {
        let output = actdctl(server).args(command.split(' ')).output().expect("run the tool");
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn a_migration_waits_for_a_member_that_cannot_take_a_login_yet() {
    // A new member of etcd can vote some seconds before it serves clients.
    let servers = start_cluster(&common::server_under_test(), MEMBERS);
    enable_logins(&servers[0]);
    let (pid, logins) = (Pid::from_raw(servers[2].pid() as i32).expect("a process"), || {
        let name = "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Authenticate\",\
                    grpc_service=\"etcdserverpb.Auth\",grpc_type=\"unary\"}";
        servers[..2].iter().filter_map(|server| server.metric(name)).sum::<f64>()
    });
    kill_process(pid, Signal::STOP).expect("freeze the member");
    let members = servers.iter().enumerate().map(|(i, server)| format!("n{i}=http://127.0.0.1:{}", server.peer_port));
    let mut tool = actdctl(&servers[0]);
    tool.args(["--user=root:secret", "--command-timeout=2s", "cluster", "migrate"]).args(members);
    let mut tool = tool.spawn().expect("run the tool");
    // One attempt logs in at most three times before it gets to the frozen member.
    eventually("a second attempt", || logins() > 3.0 || tool.try_wait().expect("the tool's state").is_some());
    kill_process(pid, Signal::CONT).expect("let the member go on");
    assert!(tool.wait().expect("the tool ends").success());
}

/// etcd 3.7 tells its status only to users. Older releases tell it to everybody.
#[test]
#[ignore = "needs root or other programs"]
fn doctor_logs_in_at_a_member_that_runs_etcd() {
    let servers = start_cluster(&common::tool("etcd"), 1);
    enable_logins(&servers[0]);
    let doctor = |flags: &[&str]| {
        let output = actdctl(&servers[0]).arg("doctor").args(flags).output().expect("run the tool");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let (as_root, anonymous) = (doctor(&["--user=root:secret"]), doctor(&[]));
    assert!(as_root.contains("1 of 1 members checked"), "{as_root}");
    assert!(anonymous.contains("1 of 1 members checked") || anonymous.contains("without credentials"), "{anonymous}");
}

/// etcd 3.4 has no `/readyz`, so `doctor` asks its `/health`.
#[test]
#[ignore = "needs root or other programs"]
fn doctor_runs_the_health_check_of_a_member_that_runs_etcd() {
    let servers = start_cluster(&common::tool("etcd"), 1);
    let output = actdctl(&servers[0]).arg("doctor").output().expect("run the tool");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
}

trait NormalExit {
    /// Returns whether the process has stopped normally: with exit code 0 or with the signal SIGTERM.
    fn has_stopped_normally(&self) -> bool;
}

impl NormalExit for std::process::ExitStatus {
    fn has_stopped_normally(&self) -> bool {
        use std::os::unix::process::ExitStatusExt;
        self.success() || self.signal() == Some(15)
    }
}

#[tokio::test]
async fn exported_data_is_complete() {
    let actd = common::server_under_test();
    let mut server = Server::start(&actd, &["--snapshot-count=50"]);
    let client = client_for([server.endpoint()]);
    for n in 0..200 {
        client.put(format!("k{}", n % 50), n.to_string()).await.expect("put");
    }
    let hash = client.hash_kv(HashKvRequest { revision: 0 }).await.expect("the hash");
    server.terminate();
    let exported = server.dir().join("exported");
    let export =
        Command::new(common::actdctl()).arg("export").arg(&exported).arg("--data-dir").arg(server.data_dir()).output();
    let export = export.expect("run the tool");
    assert!(export.status.success(), "{}", String::from_utf8_lossy(&export.stderr));
    // The exported directory has the format of etcd. When actd starts on this directory, it must import the data.
    std::fs::remove_dir_all(server.data_dir()).expect("remove the old data");
    std::fs::rename(&exported, server.data_dir()).expect("move the directory");
    assert!(Path::new(&server.data_dir()).join("member/snap/db").exists());
    server.restart();
    let found = client_for([server.endpoint()])
        .hash_kv(HashKvRequest { revision: hash.hash_revision })
        .await
        .expect("the hash");
    assert_eq!(found.hash, hash.hash);
}
