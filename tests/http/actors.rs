//! Tests the endpoints `/actors` and `/gates`: their content, and changes of limits while the server runs.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    MemberAddRequest, PutRequest, WatchCreateRequest, auth_client::AuthClient,
};
use common::{
    Client, Server,
    calls::{WatchStream, block_on},
    eventually, eventually_async,
};
use serde_json::{Value, json};
use tokio::task::JoinSet;

pub const TIMEOUT: Duration = Duration::from_secs(20);

use crate::support::knob;

pub fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Sends a request with `headers`. Adds a `Host` header if it is missing. Returns the status and the body.
pub fn send(port: u16, method: &str, path: &str, headers: &str, body: &str) -> (u16, Value) {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout can be set");
    let host = if headers.contains("Host:") { String::new() } else { format!("Host: 127.0.0.1:{port}\r\n") };
    let length = body.len();
    write!(
        socket,
        "{method} {path} HTTP/1.1\r\n{host}{headers}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    )
    .expect("write to the socket");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).expect("a response");
    let (head, body) = answer.split_once("\r\n\r\n").expect("the response has a head");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    (status, serde_json::from_str(body).unwrap_or_else(|e| panic!("{e}: {answer}")))
}

pub fn get(server: &Server, path: &str) -> Value {
    let (status, body) = send(server.client_port, "GET", path, "", "");
    assert_eq!(status, 200, "{path}: {body}");
    body
}

pub fn patch(server: &Server, path: &str, body: &Value) -> (u16, Value) {
    send(server.client_port, "PATCH", path, "", &body.to_string())
}

/// Returns the body of a request that changes limits of an actor.
fn actor_change(name: &str, values: Value) -> String {
    json!({ "kind": "actor", "name": name, "values": values }).to_string()
}

pub fn put(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), ..Default::default() }
}

#[test]
fn actors_and_gates_are_shown() {
    let [metrics_port, _] = common::free_ports();
    let server = start(&[&format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}")]);
    block_on(async { Client::connect(&server).await.kv.put(put("k")).await.expect("a put") });
    let all = get(&server, "/actors");
    assert_eq!((&all["member"]["revision"], &all["may_change"]), (&json!(2), &json!(true)));
    assert_eq!((&all["members"][0]["role"], &all["members"][0]["connected"]), (&json!("leader"), &json!(true)));
    let names: Vec<&str> =
        all["actors"].as_array().expect("actors").iter().filter_map(|a| a["name"].as_str()).collect();
    let expected = ["raft", "wal", "apply", "snapshotter", "lease_expirer", "membership", "monitor", "verifier"];
    for name in expected.into_iter().chain(["store_writer", "peers", "rpc", "watch_hub", "reader"]) {
        assert!(names.contains(&name), "{name} is not in {names:?}");
    }
    let apply = get(&server, "/actors/apply");
    assert_eq!((&apply["is_housekeeping"], &apply["is_paused"]), (&json!(false), &json!(false)));
    assert_eq!(get(&server, "/gates/proposals")["slots"], json!(4_000));
    assert_eq!(get(&server, "/actors/watch_hub-0")["is_paused"], false, "the old name");
    // A single member has no peer.
    for info in actd_kit::actor::knobs::KNOBS.iter().filter(|info| info.name != "peer") {
        let is_it =
            |knob: &&Value| knob["setting"] == info.key && knob["name"].as_str().unwrap().starts_with(info.name);
        assert!(all["knobs"].as_array().unwrap().iter().any(|knob| is_it(&knob)), "{info:?} belongs to nothing");
    }
    assert_eq!(send(server.client_port, "GET", "/actors/nobody", "", "").0, 404);

    // The metrics port returns the same content, but refuses changes.
    let (status, shown) = send(metrics_port, "GET", "/actors", "", "");
    assert_eq!((status, &shown["may_change"]), (200, &json!(false)));
    let (status, refused) = send(metrics_port, "PATCH", "/actors/wal", "", r#"{"state":"paused"}"#);
    assert_eq!(status, 403, "{refused}");
}

#[test]
fn every_thread_is_listed_and_has_a_metric() {
    let dir = tempfile::tempdir().expect("create a directory");
    let dir = dir.path().display();
    let server = start(&[&format!("--backup-url=file://{dir}/backup"), &format!("--audit-log={dir}/audit")]);
    let names = || -> BTreeSet<String> {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", server.pid())).expect("the server runs").flatten();
        tasks
            .filter_map(|task| Some(std::fs::read_to_string(task.path().join("comm")).ok()?.trim().to_owned()))
            .collect()
    };
    // A new thread sets its name only when it first runs.
    let expected = ["audit-log", "backup-changes", "store-writer", "store-rewrite"];
    eventually("the threads have their names", || expected.iter().all(|name| names().contains(*name)));
    let (before, listed) = (names(), get(&server, "/actors")["thread_cpu_seconds"].clone());
    let metrics = common::http_get(server.client_port, "/metrics").expect("a response");
    let long_lived = &before & &names();
    assert!(expected.iter().all(|name| long_lived.contains(*name)), "{long_lived:?}");
    for name in long_lived {
        assert!(listed[&name].is_number(), "{name}: {listed}");
        assert!(metrics.contains(&format!("actd_thread_cpu_seconds_total{{thread=\"{name}\"}}")), "{name}");
    }
}

#[test]
#[cfg(debug_assertions)]
fn a_panic_in_each_actor_ends_the_process_or_restarts_the_actor() {
    for row in actd_kit::actor::placement::ACTORS {
        let dir = tempfile::tempdir().expect("create a directory");
        let flags = ["--auto-compaction-retention=1h", &format!("--backup-url=file://{}", dir.path().display())];
        let mut server = Server::prepare_in(dir.path(), common::actd(), &flags);
        if row.kind == "peer" {
            server.add_flags(&[format!(
                "--initial-cluster=m0=http://127.0.0.1:{},m1=http://127.0.0.1:1",
                server.peer_port
            )]);
        }
        server.env.extend([("SIM_PANIC_IN_ACTOR", row.kind), ("RUST_BACKTRACE", "0")]);
        if row.is_vital {
            let status = server.run_to_end();
            assert_eq!(status.code(), Some(2), "{}, {status}: {}", row.kind, server.stderr_tail());
        } else {
            server.restart();
            if row.kind == "reader" {
                let values = ["a", "b"].map(|key| PutRequest { value: vec![0; 200_000].into(), ..put(key) });
                block_on(async {
                    let mut client = Client::connect(&server).await;
                    for value in values {
                        client.kv.put(value).await.expect("a put");
                    }
                    client.range(common::calls::get_all()).await.expect_err("the first list meets the panic");
                    client.range(common::calls::get_all()).await.expect("the next one succeeds");
                });
            }
            let restarts = format!("actd_actor_restarts_total{{actor=\"{}\"}}", row.kind);
            eventually(&format!("{restarts} is 1"), || server.metric(&restarts) == Some(1.0));
        }
        assert!(server.log().contains(&format!("a simulated panic in the actor {}", row.kind)), "{}", server.log());
    }
}

#[test]
fn the_main_thread_is_measured_like_the_others() {
    let server = start(&[]);
    let threads = get(&server, "/actors")["threads"].clone();
    let metrics = common::http_get(server.client_port, "/metrics").expect("a response");
    for name in ["main", "raft", "shared"] {
        assert!(threads.as_array().expect("threads").iter().any(|thread| thread["name"] == name), "{name}: {threads}");
        assert!(metrics.contains(&format!("actd_thread_busy_seconds_total{{thread=\"{name}\"}}")), "{name}");
    }
    let process_name = std::fs::read_to_string(format!("/proc/{}/comm", server.pid())).expect("the server runs");
    assert_ne!(process_name.trim(), "main");
}

#[test]
fn changed_settings_take_effect_without_losing_requests() {
    // On a busy disk, 100 syncs in a row can take longer than the timeout of the last request.
    let server = start(&["--unsafe-no-fsync"]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        client.kv.put(put("before")).await.expect("a put");
        let (status, changed) = patch(&server, "/actors/apply", &json!({ "state": "paused" }));
        assert_eq!((status, &changed["new"]), (200, &json!("paused")), "{changed}");
        let mut other = client.clone();
        let waiting_put = tokio::spawn(async move { other.kv.put(put("paused")).await });
        eventually_async(async || {
            (get(&server, "/actors/apply")["messages"] != json!(0))
                .then_some(())
                .ok_or("the put does not arrive at the paused actor")
        })
        .await;
        assert!(!waiting_put.is_finished());
        // A change for the whole cluster would wait for the applier.
        patch(
            &server,
            "/limits",
            &json!({ "kind": "actor", "name": "apply", "values": { "test_batch": 1 }, "member": "m0" }),
        );
        let resume_time = Instant::now();
        patch(&server, "/actors/apply", &json!({ "state": "running" }));
        waiting_put.await.expect("no panic").expect("the put that waited");
        println!("the waiting put finished {:?} after the actor was resumed", resume_time.elapsed());
        assert_eq!(get(&server, "/limits")["limits"][0]["is_in_force"], json!(true));
        let log = server.log();
        assert!(log.contains(r#""setting":"state","old":"running","new":"paused","author":"127.0.0.1:"#), "{log}");

        // With a single slot, the gate admits one request at a time. The others wait, and none fails.
        let (status, _) =
            patch(&server, "/limits", &json!({ "kind": "gate", "name": "proposals", "values": { "slots": 1 } }));
        assert_eq!(status, 200);
        let puts = (0..100).map(|n| {
            let mut client = client.clone();
            tokio::spawn(async move { client.kv.put(put(&n.to_string())).await })
        });
        for put in puts.collect::<Vec<_>>() {
            put.await.expect("no panic").expect("a put");
        }
        assert!(get(&server, "/gates/proposals")["waits"].as_u64().is_some_and(|waits| waits > 0));
    });
}

#[test]
fn invalid_changes_are_refused_with_the_reason() {
    let server = start(&[]);
    for (path, body, status, text) in [
        ("/limits", &*actor_change("wall", json!({ "syncs_per_second": 10 })), 400, "for actor wall; actors have: "),
        ("/limits", &actor_change("wal", json!({ "syncs_per_second": -1 })), 400, "must be a whole number"),
        ("/limits", &actor_change("wal", json!({ "speed": 1 })), 400, "no setting \"speed\""),
        ("/limits", &actor_change("wal", json!({})), 400, "nothing to change"),
        ("/limits", &actor_change("wal", json!({ "syncs_per_second": 0 })), 400, "must be at least 10"),
        ("/limits", &actor_change("snapshotter", json!({ "capacity": 5 })), 400, "snapshotter bytes_per_second"),
        ("/limits", &actor_change("monitor", json!({})), 400, "actors have: "),
        ("/limits", r#"{"kind":"gate","name":"proposals","values":{"slots":0}}"#, 400, "slots must be between 1 and "),
        ("/limits", &actor_change("peer-m9", json!({ "unacknowledged_bytes": "1MiB" })), 400, "there is no actor"),
        ("/actors/wall", r#"{"state":"paused"}"#, 400, "there is no actor \"wall\"; valid names are "),
        ("/actors/wal", r#"{"batch":1}"#, 400, "unknown field `batch`"),
        ("/actors/wal", "", 400, "the request is invalid: "),
        ("/actors/wal", "{}", 400, "missing field `state`"),
        ("/actors/rpc-0", r#"{"state":"paused"}"#, 400, "it serves clients"),
        ("/actors/lease_expirer", r#"{"state":"paused"}"#, 400, "leases would expire"),
        ("/actors/accounts", r#"{"state":"paused"}"#, 400, "budgets could not be lifted"),
        ("/actors/guard", r#"{"state":"paused"}"#, 400, "before the disk is full"),
        ("/actors/membership", r#"{"state":"paused"}"#, 400, "stale information"),
        ("/gates/proposals", r#"{"slots":1}"#, 404, "change limits at /limits"),
        ("/actors", r#"{"state":"paused"}"#, 404, "at /actors/NAME"),
    ] {
        let (found, refused) = send(server.client_port, "PATCH", path, "", body);
        assert_eq!(found, status, "{path} {body}: {refused}");
        assert!(refused["error"].as_str().is_some_and(|error| error.contains(text)), "{path} {body}: {refused}");
    }
}

#[test]
fn foreign_web_pages_and_ordinary_users_cannot_change_limits() {
    let server = start(&[]);
    let change = actor_change("wal", json!({ "syncs_per_second": 70 }));
    let send = |headers: &str| send(server.client_port, "PATCH", "/limits", headers, &change).0;
    assert_eq!(send("Host: evil.example\r\n"), 403);
    assert_eq!(send("Origin: http://evil.example\r\n"), 403);
    assert_eq!(send(&format!("Origin: http://127.0.0.1:{}\r\n", server.client_port)), 200);
    let tokens = block_on(async {
        let mut auth = AuthClient::new(common::raw::channel(&server).await);
        let password = "pw".to_owned();
        for name in ["root", "alice"] {
            let add = AuthUserAddRequest { name: name.into(), password: password.clone(), ..Default::default() };
            auth.user_add(add).await.expect("a user");
        }
        auth.role_add(AuthRoleAddRequest { name: "root".into() }).await.expect("a role");
        let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        auth.user_grant_role(grant).await.expect("the role");
        auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
        let mut tokens = Vec::new();
        for name in ["root", "alice"] {
            let login = AuthenticateRequest { name: name.into(), password: password.clone() };
            tokens.push(auth.authenticate(login).await.expect("a token").into_inner().token);
        }
        tokens
    });
    assert_eq!(send(""), 403, "an anonymous client");
    let resumed = patch(&server, "/actors/wal", &json!({ "state": "running" }));
    assert_eq!(resumed.0, 200, "resuming must need no login, because nobody can log in while the WAL writer is paused");
    assert_eq!(patch(&server, "/actors/wal", &json!({ "state": "paused" })).0, 403);
    assert_eq!(send(&format!("Authorization: {}\r\n", tokens[1])), 403, "a user without the role");
    assert_eq!(send(&format!("Authorization: {}\r\n", tokens[0])), 200, "a user with the role");
    // Every client may read the statistics without a login, like the metrics.
    assert_eq!(get(&server, "/actors")["may_change"], json!(false));
}

#[test]
fn limits_in_the_configuration_file_are_read_again_after_sighup() {
    let dir = tempfile::tempdir().expect("create a directory");
    let program = common::server_under_test();
    let [client, peer] = common::free_ports();
    let (file, log) = (dir.path().join("actd.yml"), dir.path().join("log"));
    let write = |limits: &str| {
        let data = dir.path().join("data");
        let settings = format!(
            "data-dir: {}\nlisten-client-urls: http://127.0.0.1:{client}\nadvertise-client-urls: http://127.0.0.1:{client}\n\
             listen-peer-urls: http://127.0.0.1:{peer}\ninitial-advertise-peer-urls: http://127.0.0.1:{peer}\n\
             initial-cluster: default=http://127.0.0.1:{peer}\n{limits}",
            data.display()
        );
        std::fs::write(&file, settings).expect("write the file");
    };
    write("actors:\n  wal: {syncs_per_second: 50}\ngates:\n  proposals: {slots: 50}\n");
    let mut server = std::process::Command::new(program)
        .arg(format!("--config-file={}", file.display()))
        .stderr(std::fs::File::create(&log).expect("create the log"))
        .spawn()
        .expect("the program starts");
    let wait_for =
        |key: &str, value: &str| eventually(&format!("{key} is {value}"), || knob(client, key)["value"] == value);
    wait_for("syncs_per_second", "50");
    wait_for("slots", "50");
    let hangup = || {
        let pid = rustix::process::Pid::from_raw(server.id() as i32).expect("a process id");
        rustix::process::kill_process(pid, rustix::process::Signal::HUP).expect("the process runs");
    };
    // The section for an unknown actor must not prevent the other changes.
    write("actors:\n  wal: {syncs_per_second: 60}\n  nobody: {batch: 1}\n");
    hangup();
    wait_for("syncs_per_second", "60");
    // If the file is invalid, the server keeps its current limits.
    write("actors: 7\n");
    hangup();
    eventually("the server has not read the invalid file", || {
        std::fs::read_to_string(&log).expect("read the log").contains("cannot reload the limits")
    });
    write("actors:\n  apply: {compaction_percent: 9}\n");
    hangup();
    wait_for("compaction_percent", "9");
    // A limit that is removed from the file goes back to its default.
    wait_for("syncs_per_second", "no limit");
    server.kill().expect("the process runs");
    server.wait().expect("it has ended");
}

#[test]
fn a_sighup_during_the_start_does_not_end_the_server() {
    let mut server = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    let mut other = Server::prepare_in(&std::env::temp_dir(), &common::server_under_test(), &[]);
    let [peer, other_peer] = [server.peer_port, other.peer_port].map(|port| format!("http://127.0.0.1:{port}"));
    let (client, cluster) = (server.endpoint(), format!("default={peer},m0={other_peer}"));
    let settings = format!(
        "data-dir: {}\nlisten-client-urls: {client}\nadvertise-client-urls: {client}\nlisten-peer-urls: {peer}\n\
         initial-advertise-peer-urls: {peer}\ninitial-cluster: {cluster}\n",
        server.data_dir().display()
    );
    let file = server.dir().join("actd.yml");
    std::fs::write(&file, &settings).expect("write the file");
    server.add_flags(&[format!("--config-file={}", file.display())]);
    server.spawn();
    // The start does not end before the other member runs.
    eventually("the server listens", || std::net::TcpStream::connect(("127.0.0.1", server.peer_port)));
    std::fs::write(&file, settings + "actors:\n  wal: {syncs_per_second: 60}\n").expect("write the file");
    let pid = rustix::process::Pid::from_raw(server.pid() as i32).expect("a process id");
    rustix::process::kill_process(pid, rustix::process::Signal::HUP).expect("the process runs");
    other.add_flags(&[format!("--initial-cluster={cluster}")]);
    other.restart();
    eventually("the new limit", || knob(server.client_port, "syncs_per_second")["value"] == "60");
}

/// Waits until `/actors` and `/metrics` show that messages wait for `actor`.
async fn wait_for_queue(server: &Server, actor: &str, label: &str) {
    eventually_async(async || get(server, &format!("/actors/{actor}"))["messages"].as_u64() > Some(0)).await;
    assert!(server.metric(&format!("actd_actor_mailbox_messages{{actor=\"{label}\"}}")) > Some(0.0));
}

/// Starts 50 puts in the background. While an actor is paused, they wait. Dropping the returned `JoinSet` cancels them.
pub fn start_puts(client: &Client) -> JoinSet<()> {
    let put = |n: usize| {
        let mut client = client.clone();
        async move { drop(client.kv.put(put(&n.to_string())).await) }
    };
    (0..50).map(put).collect()
}

#[test]
fn work_waits_for_a_paused_actor() {
    let server = start(&[]);
    let program = common::server_under_test();
    let mut second = Server::prepare_in(&std::env::temp_dir(), &program, &[]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        for actor in ["apply", "wal"] {
            patch(&server, &format!("/actors/{actor}"), &json!({ "state": "paused" }));
            let _waiting = start_puts(&client);
            wait_for_queue(&server, actor, actor).await;
            patch(&server, &format!("/actors/{actor}"), &json!({ "state": "running" }));
            client.kv.put(put("after")).await.expect("the member works again");
        }
        let [first_url, second_url] = [&server, &second].map(|member| format!("http://127.0.0.1:{}", member.peer_port));
        let add = MemberAddRequest { peer_urls: vec![second_url.clone()], is_learner: false };
        client.cluster.member_add(add).await.expect("a second member");
        second.join("m1", &format!("m0={first_url},m1={second_url}"));
        client.kv.put(put("both")).await.expect("a quorum");
        let all = get(&server, "/actors");
        let names = all["actors"].as_array().expect("actors").iter().filter_map(|actor| actor["name"].as_str());
        let peer = names.into_iter().find(|name| name.starts_with("peer-")).expect("the other member");
        patch(&server, &format!("/actors/{peer}"), &json!({ "state": "paused" }));
        let _waiting = start_puts(&client);
        wait_for_queue(&server, peer, "peer-m1").await;
    });
}

#[test]
#[ignore = "slow"]
fn a_watcher_that_does_not_read_is_named() {
    let server = start(&[]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        // A watcher that does not read its events.
        let watch =
            WatchStream::with_watcher(&client, WatchCreateRequest { key: "/a/k".into(), ..Default::default() }).await;
        let mut writer = Client::connect(&server).await;
        let large_put = || PutRequest { key: "/a/k".into(), value: vec![b'x'; 1_000_000].into(), ..Default::default() };
        for _ in 0..40 {
            writer.kv.put(large_put()).await.expect("a put");
        }
        client.kv.put(put("other")).await.expect("a put on the same connection");
        let is_named = |prefix: &str, below: &str| {
            let text = format!("a watcher of 127.0.0.1 {below}has been behind for ");
            server.metric(&format!(r#"actd_watch_lag_seconds{{owner="127.0.0.1",prefix="{prefix}"}}"#)) >= Some(5.0)
                && get(&server, "/actors")["problems"].to_string().contains(&text)
        };
        eventually_async(async || is_named("/a/", "below /a/ ")).await;
        for command in ["user add root:secret", "user grant-role root root", "auth enable"] {
            crate::support::run_successfully(&server, command);
        }
        // The watcher has lost its permission, or its prefix is hidden.
        let shows_prefix = |path| common::http_get(server.client_port, path).expect("a page").contains("/a/");
        eventually_async(async || !shows_prefix("/metrics") && !shows_prefix("/actors")).await;
        drop(watch);
    });
}
