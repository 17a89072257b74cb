//! Tests the stages of single calls, and the slow log that shows them.

use std::{
    io::{Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use actd_client::{
    admin::slow_log::{SlowLog, SlowRequest},
    pb::etcdserverpb::RangeRequest,
};
use common::{
    Client, Server,
    calls::{block_on, get, get_range},
    disk::SyncTime,
    eventually,
};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{enable_auth, get_json, run, run_successfully};

const SLOW_SYNC: Duration = Duration::from_millis(200);

fn start_with_syncs(flags: &[&str]) -> (Server, SyncTime) {
    let mut server = Server::prepare_in(&common::memory_dir(), common::actd(), flags);
    let sync_time = SyncTime::preload(&mut server, Duration::ZERO);
    server.restart();
    (server, sync_time)
}

/// Returns the slowest request with this key.
fn wait_for_entry(server: &Server, key: &str) -> SlowRequest {
    eventually(key, || {
        let log: SlowLog = serde_json::from_value(get_json(server, "/slowlog?limit=500")).unwrap();
        log.requests.into_iter().find(|request| request.key.as_deref() == Some(key))
    })
}

fn seconds_in(request: &SlowRequest, name: &str) -> f64 {
    request.stages.iter().filter(|stage| stage.stage == name).map(|stage| stage.seconds).sum()
}

/// The client's time also has the way through its own library, which a busy machine can delay. So one of several calls
/// must fit.
#[test]
fn the_stages_add_up_to_the_time_of_the_client() {
    let (server, sync_time) = start_with_syncs(&[]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(&server));
    runtime.block_on(super::exam::load::fill(&server, 3_000));
    run_successfully(&server, "limit prefix /data/ requests_per_second=2");
    sync_time.set(SLOW_SYNC);
    let mut attempts = 0;
    for (kind, stage) in [("put", "wal"), ("serializable get", "budget"), ("list", "budget")] {
        eventually(kind, || {
            attempts += 1;
            let (key, mut client) = (format!("/data/0000{attempts:02}"), client.clone());
            let request = match kind {
                "put" => None,
                "list" => Some(get_range(key.clone(), "/data0")),
                _ => Some(RangeRequest { serializable: true, ..get(key.clone()) }),
            };
            let took = runtime.block_on(async {
                // These use up the budget.
                for _ in 0..if request.is_some() { 3 } else { 0 } {
                    client.range(get("/data/")).await.unwrap();
                }
                let began = Instant::now();
                match request {
                    Some(request) => _ = client.range(request).await.unwrap(),
                    None => _ = client.set(key.clone(), "value").await,
                }
                began.elapsed().as_secs_f64()
            });
            let entry = wait_for_entry(&server, &key);
            println!("{kind}: the client has measured {took:.4} s, the member {:.4} s", entry.seconds);
            let sum: f64 = entry.stages.iter().map(|stage| stage.seconds).sum();
            let fits = (0.95 * took..1.05 * took).contains(&sum) && seconds_in(&entry, stage) > took / 2.0;
            if fits && entry.request_bytes > 0 && entry.response_bytes > 0 {
                Ok(())
            } else {
                Err(format!("{took} s: {entry:?}"))
            }
        });
    }
    let excess = server.metric(r#"actd_request_stage_excess_seconds_total{kind="write",stage="wal"}"#).unwrap();
    assert!(excess >= 0.1, "{excess}");
}

#[test]
fn a_freeze_is_not_charged_to_the_stage_that_it_hits() {
    let (server, sync_time) = start_with_syncs(&[]);
    let pid = Pid::from_raw(server.pid() as i32).unwrap();
    sync_time.set(Duration::from_secs(1));
    block_on(async {
        let mut client = Client::connect(&server).await;
        let freeze = async {
            crate::support::wait_for_proposals(&server, "slots_used", 1).await;
            kill_process(pid, Signal::STOP).unwrap();
            tokio::time::sleep(Duration::from_secs(3)).await;
            kill_process(pid, Signal::CONT).unwrap();
        };
        tokio::join!(client.set("frozen", ""), freeze);
    });
    let entry = wait_for_entry(&server, "frozen");
    assert!(seconds_in(&entry, "frozen") > 2.5 && seconds_in(&entry, "wal") < 2.0, "{entry:?}");
}

#[test]
fn the_gateway_counts_its_upload_and_failed_calls_count_for_nothing() {
    let (server, _sync_time) = start_with_syncs(&[]);
    let upload_slowly = |body: &str| {
        let mut socket = TcpStream::connect(("127.0.0.1", server.client_port)).unwrap();
        write!(socket, "POST /v3/kv/put HTTP/1.0\r\nContent-Length: {}\r\n\r\n", body.len()).unwrap();
        for byte in body.bytes() {
            common::pause();
            socket.write_all(&[byte]).unwrap();
        }
        socket.read_to_end(&mut Vec::new()).unwrap();
    };
    upload_slowly(r#"{"key":"YmFk","lease":"7"}"#);
    upload_slowly(r#"{"key":"c2xvdw==","value":"dmFsdWU="}"#);
    let entry = wait_for_entry(&server, "slow");
    assert!(seconds_in(&entry, "client") > 0.1, "{entry:?}");
    assert_eq!(server.metric(r#"actd_request_stage_seconds_count{kind="write",stage="handler"}"#), Some(1.0));
}

#[test]
fn an_idle_cluster_does_not_measure_freezes() {
    let members = common::start_cluster(common::actd(), 3);
    let wake_ups = |member: &Server| {
        let threads = std::fs::read_dir(format!("/proc/{}/task", member.pid())).unwrap().flatten();
        let mut states = threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("status")));
        let state = states.find(|state| state.starts_with("Name:\tfreezes")).unwrap();
        state.lines().find(|line| line.starts_with("voluntary_ctxt_switches")).unwrap().to_owned()
    };
    let mut last_change = (Vec::new(), Instant::now());
    eventually("three seconds without a wake-up", || {
        let counts = Vec::from_iter(members.iter().map(wake_ups));
        if counts != last_change.0 {
            last_change = (counts, Instant::now());
        }
        last_change.1.elapsed() > Duration::from_secs(3)
    });
}

#[test]
fn the_log_has_all_members_and_names_the_one_that_was_waited_for() {
    let mut members = common::prepare_cluster_in(&common::memory_dir(), common::actd(), 2);
    let sync_times = Vec::from_iter(members.iter_mut().map(|member| SyncTime::preload(member, Duration::ZERO)));
    common::start_all(&mut members);
    sync_times[1].set(SLOW_SYNC);
    run_successfully(&members[0], "put waits secret-value");
    let entry = wait_for_entry(&members[1], "waits");
    assert_eq!((&*entry.member, &*entry.method, &*entry.owner, &*entry.outcome), ("n0", "Put", "127.0.0.1", "OK"));
    assert_eq!(entry.waited_for.as_deref(), Some("n1"));
    let text = run_successfully(&members[1], "slowlog");
    assert!(text.contains("n0  127.0.0.1  Put waits  OK") && text.contains("(waiting for n1)"), "{text}");
    assert!(!text.contains("secret-value"), "{text}");
    members[0].kill();
    eventually("n0 is missing", || run_successfully(&members[1], "slowlog").contains("Cannot query member n0"));
    assert!(!run(&members[1], "slowlog --limit=0").status.success());
}

#[test]
fn a_key_is_shown_only_to_callers_who_may_read_it() {
    let [metrics_port] = common::free_ports();
    let (server, sync_time) = start_with_syncs(&[&format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}")]);
    sync_time.set(SLOW_SYNC);
    let long_key = format!("/long{}-the-end", "g".repeat(200));
    for key in ["/shared", "private", &long_key] {
        run_successfully(&server, &format!("put {key} value"));
    }
    wait_for_entry(&server, &format!("{}…", &long_key[..128]));
    sync_time.set(Duration::ZERO);
    let keys_in = |text: &str| {
        assert!(text.contains("Put") && !text.contains("the-end"), "{text}");
        ["/shared", "private", "/long"].map(|key| text.contains(key))
    };
    let page = |port, path| common::http_get(port, path).unwrap();
    assert_eq!(keys_in(&page(metrics_port, "/slowlog")), [false; 3], "never on the port for metrics");

    enable_auth(&server);
    let command = |login: &str| keys_in(&run_successfully(&server, &format!("{login}slowlog --limit=100")));
    assert_eq!(command("--user=root:pw "), [true; 3]);
    assert_eq!(command("--user=alice:pw "), [true, false, true]);
    assert_eq!(command(""), [false; 3]);
    let of_stranger: serde_json::Value = serde_json::from_str(&page(server.peer_port, "/members/slowlog")).unwrap();
    let entries = of_stranger["entries"].as_array().unwrap();
    assert!(entries.len() >= 3 && entries.iter().all(|entry| entry["key"] == serde_json::json!([])), "{of_stranger}");
}

#[test]
fn calls_of_the_auth_service_have_no_sizes() {
    let (server, sync_time) = start_with_syncs(&[]);
    sync_time.set(SLOW_SYNC);
    run_successfully(&server, "user add ann:secret");
    run_successfully(&server, "put key value");
    assert!(wait_for_entry(&server, "key").request_bytes > 0);
    let log: SlowLog = serde_json::from_value(get_json(&server, "/slowlog?limit=500")).unwrap();
    let user_add = log.requests.iter().find(|request| request.method == "UserAdd").unwrap();
    assert_eq!((user_add.request_bytes, user_add.response_bytes), (0, 0));
}
