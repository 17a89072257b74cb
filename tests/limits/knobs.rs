//! Each knob of an actor at its lowest value: the work is held back, its wait is visible, and nothing is lost.
//!
//! A rate gives a lower bound for a time, which holds on any machine. `benches/scenarios/knobs` shows what the knobs
//! gain.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::{LeaseRevokeRequest, WatchCreateRequest};
use common::{
    Client, Server,
    calls::{Op, WatchStream, block_on, etcd_error, put, refusal, unconditional_txn},
    eventually,
};
use futures_util::future::join_all;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tonic::Code;

use super::load::Load;
use crate::support::{get_json, knob, run, run_successfully, start, wait_for_proposals};

/// Returns the seconds for which work has waited for the knob, in all actors that have it.
fn waited(server: &Server, key: &str) -> f64 {
    let page = eventually("the metrics", || common::http_get(server.client_port, "/metrics"));
    let lines = page.lines().filter(|line| line.starts_with("actd_limit_wait_seconds_total") && line.contains(key));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

/// Writes 100 keys `count` times, with values that cannot be compressed.
pub(crate) fn fill(server: &Server, count: usize, value_bytes: usize) {
    let (mut rng, mut value) = (StdRng::seed_from_u64(1), vec![0; value_bytes]);
    block_on(async {
        let mut client = Client::connect(server).await;
        for _ in 0..count {
            let puts = (0..100).map(|n| {
                rng.fill_bytes(&mut value);
                put(format!("/fill/{n}"), value.clone()).op()
            });
            client.txn(unconditional_txn(puts.collect::<Vec<_>>())).await.unwrap();
        }
    });
}

#[test]
fn writes_share_few_syncs_and_the_tool_shows_their_wait() {
    let server = start(&[]);
    run_successfully(&server, "limit actor wal syncs_per_second=10");
    let syncs = || server.metric("etcd_disk_wal_fsync_duration_seconds_count").unwrap();
    let (began, before) = (Instant::now(), syncs());
    let load = Load::of_puts_at_intervals(&server);
    load.wait_for_answers(200);
    assert!(syncs() - before <= 10.0 * began.elapsed().as_secs_f64() + 2.0);
    assert_eq!(server.metric(r#"actd_limit{limit="syncs_per_second",name="wal"}"#), Some(10.0));
    let table = eventually("the wait is shown", || {
        let table = run_successfully(&server, "actors");
        let is_shown = table.lines().any(|line| line.contains(" wal │") && line.contains("syncs_per_second=10"));
        if is_shown { Ok(table) } else { Err(table) }
    });
    assert!(!table.contains("verifier") && table.contains("There are no long waits in"), "{table}");
    let all = run_successfully(&server, "actors --all");
    assert!(all.lines().any(|line| line.contains("wal syncs_per_second") && line.contains(" s/s")), "{all}");
    assert!(all.contains("verifier") && all.contains("gate lists slots"), "{all}");
}

#[test]
fn the_metric_of_a_time_limit_is_exact() {
    let server = start(&[]);
    run_successfully(&server, "limit actor raft queue_delay=50ms");
    let limit = || server.metric(r#"actd_limit{limit="queue_delay",name="raft"}"#);
    assert_eq!(eventually("the limit has a metric", limit), 0.05);
}

#[test]
fn doctor_names_the_limit_that_writes_wait_for() {
    // Without syncs, a busy disk cannot be the cause.
    let server = start(&["--unsafe-no-fsync"]);
    run_successfully(&server, "limit gate proposals slots=4");
    run_successfully(&server, "limit actor wal syncs_per_second=10");
    let _load = Load::of_puts(&server);
    let wait_for_advice = |advice: &str| {
        eventually(advice, || {
            let output = String::from_utf8_lossy(&run(&server, "doctor").stdout).into_owned();
            if output.contains(advice) { Ok(output) } else { Err(output) }
        })
    };
    // The log explains the wait at the gate.
    let output = wait_for_advice("reset it with `actdctl limit actor wal syncs_per_second=default`.");
    assert!(output.contains("was changed from no limit to 10") && !output.contains("disk"), "{output}");
    run_successfully(&server, "limit actor wal syncs_per_second=50");
    let output = wait_for_advice("Try: `actdctl limit gate proposals slots=4000 --for=10m`");
    assert!(output.contains("was changed from 4000 to 4") && !output.contains("disk"), "{output}");
}

#[test]
fn the_work_in_progress_is_shown_as_the_limit_that_writes_wait_for() {
    let server = start(&[]);
    // While the applier is paused, no write leaves the gate, however slowly the next ones arrive.
    for limit in ["gate proposals bytes=16KiB", "actor apply state=paused"] {
        run_successfully(&server, &format!("limit {limit}"));
    }
    block_on(async {
        let client = Client::connect(&server).await;
        let puts = join_all((0..4).map(|_| async { client.clone().set("key", vec![0; 10_000]).await }));
        let resume = async {
            wait_for_proposals(&server, "waiting", 1).await;
            run_successfully(&server, "limit actor apply state=running");
        };
        tokio::join!(puts, resume);
    });
    eventually("the wait is counted", || waited(&server, "proposals") > 0.0);
    assert_eq!(waited(&server, "queue_delay"), 0.0);
    let table = run_successfully(&server, "actors proposals");
    assert!(table.contains("raft queue_delay") && table.contains("admitted now") && !table.contains("peer"), "{table}");
}

#[test]
fn a_queue_delay_lowers_the_writes_in_progress_until_it_is_reset() {
    let server = start(&[]);
    let window = || get_json(&server, "/gates/proposals")["window"].as_u64().expect("a number");
    run_successfully(&server, "limit actor raft queue_delay=1ms");
    eventually("fewer writes are admitted", || (16..1_000).contains(&window()));
    run_successfully(&server, "limit actor raft queue_delay=default");
    eventually("all are admitted again", || window() == 4_000);
}

#[test]
fn a_write_that_waits_too_long_is_refused_but_a_revocation_is_not() {
    let server = start(&[]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        let id = client.grant(600).await;
        for limit in ["actor raft gate_timeout=1ms", "gate proposals slots=1", "actor apply state=paused"] {
            run_successfully(&server, &format!("limit {limit}"));
        }
        let (mut first, mut revoker) = (client.clone(), client.clone());
        let gate_has = async |field: &str| {
            common::eventually_async(async || get_json(&server, "/gates/proposals")[field] == 1).await;
        };
        let first = tokio::spawn(async move { first.set("first", "").await });
        gate_has("slots_used").await;
        let revocation = tokio::spawn(async move { revoker.lease.lease_revoke(LeaseRevokeRequest { id }).await });
        gate_has("waiting").await;
        let refused = refusal(client.put(put("refused", "")).await);
        assert_eq!(refused, etcd_error(Code::Unknown, "too many requests"));
        run_successfully(&server, "limit actor apply state=running");
        first.await.unwrap();
        revocation.await.unwrap().unwrap();
        assert_eq!(client.record("refused").await, None);
    });
    assert_eq!(waited(&server, "gate_timeout"), 0.001);
}

#[test]
fn a_download_keeps_to_its_rate() {
    let server = start(&[]);
    fill(&server, 2, 10_000);
    run_successfully(&server, "limit actor snapshotter bytes_per_second=1MiB");
    let began = Instant::now();
    run_successfully(&server, &format!("snapshot save {}", server.dir().join("saved.db").display()));
    assert!(began.elapsed() > Duration::from_millis(1_900) && waited(&server, "snapshotter") > 0.0);
}

#[test]
fn a_watcher_that_catches_up_slowly_misses_nothing() {
    let server = start(&[]);
    fill(&server, 30, 100);
    run_successfully(&server, "limit actor watch_hub catch_up_percent=1");
    block_on(async {
        let (key, range_end) = ("/fill/".into(), "/fill0".into());
        let create = WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
        WatchStream::with_watcher(&Client::connect(&server).await, create).await.events(3_000).await;
    });
    assert!(waited(&server, "catch_up_percent") > 0.0);
}

#[test]
fn a_compaction_waits_for_its_share_until_its_space_is_needed() {
    let server = start(&["--compaction-batch-limit=1"]);
    fill(&server, 200, 10);
    run_successfully(&server, "limit actor apply compaction_percent=1");
    let load = Load::of_puts(&server);
    run_successfully(&server, "compaction 200");
    eventually("the compaction waits", || waited(&server, "compaction_percent") > 0.0);
    run_successfully(&server, "defrag --command-timeout=30s");
    drop(load);
}

#[test]
#[ignore = "slow"]
fn expired_leases_that_pile_up_are_a_problem() {
    let server = start(&[]);
    run_successfully(&server, "limit actor lease_expirer revocations_per_second=10");
    block_on(async {
        let client = Client::connect(&server).await;
        join_all((0..2_000).map(|_| async { client.clone().grant(2).await })).await;
    });
    let (began, revoked) = (Instant::now(), || server.metric("etcd_debugging_lease_revoked_total").unwrap());
    // One wait would be too short.
    for count in (100..=600).step_by(100) {
        eventually("revocations", || revoked() >= f64::from(count));
    }
    let problem = "revocations_per_second of actor lease_expirer is 10";
    eventually(problem, || String::from_utf8_lossy(&run(&server, "doctor").stdout).contains(problem));
    assert!(revoked() <= 10.0 * (began.elapsed().as_secs_f64() + 5.0));
    assert!(knob(server.client_port, "revocations_per_second")["waited"].as_f64() > Some(0.5));
    run_successfully(&server, "limit actor lease_expirer default");
    eventually("all are revoked", || revoked() == 2_000.0);
    eventually("the problem ends", || get_json(&server, "/actors")["problems"] == serde_json::json!([]));
}

#[test]
fn one_peer_has_a_window_of_its_own_and_its_member_misses_nothing() {
    let members = common::start_cluster(common::actd(), 3);
    let leader = eventually("a leader", || {
        members.iter().position(|member| member.metric("etcd_server_is_leader") == Some(1.0))
    });
    let [slow, other] = [1, 2].map(|offset| (leader + offset) % 3);
    let id = get_json(&members[slow], "/actors")["member"]["id"].as_str().unwrap().to_owned();
    for (name, value) in [(format!("n{slow}"), "1MiB"), (id, "16KiB")] {
        run_successfully(&members[leader], &format!("limit actor peer-{name} unacknowledged_bytes={value}"));
    }
    let limit = |n| members[leader].metric(&format!(r#"actd_limit{{limit="unacknowledged_bytes",name="peer-n{n}"}}"#));
    assert_eq!([slow, other].map(limit), [Some(16_384.0), None]);
    run_successfully(&members[slow], "limit actor wal state=paused");
    let of_peer = |name| members[leader].metric(&format!(r#"actd_{name}{{actor="peer-n{slow}"}}"#)).unwrap_or(0.0);
    eventually("a full window", || {
        fill(&members[leader], 1, 10);
        of_peer("peer_window_full_seconds_total") > 0.0
    });
    let unacknowledged = of_peer("peer_unacknowledged_bytes");
    fill(&members[leader], 20, 1_000);
    eventually("a lag", || of_peer("peer_lag_entries") > 20.0 && of_peer("actor_busy_seconds_total") > 1.0);
    assert!(
        of_peer("peer_unacknowledged_bytes") <= unacknowledged
            && waited(&members[leader], "unacknowledged_bytes") > 0.0
    );
    run_successfully(&members[slow], "limit actor wal state=running");
    eventually("no lag", || of_peer("peer_lag_entries") == 0.0);
}

#[test]
fn a_sole_member_is_never_behind() {
    let server = Server::start(common::actd(), &[]);
    let lag = || get_json(&server, "/actors")["members"][0]["lag_entries"].as_u64();
    eventually("the lag is known", lag);
    for _ in 0..5 {
        fill(&server, 10, 10);
        assert_eq!(lag(), Some(0));
    }
}

#[test]
fn root_changes_a_limit_of_a_member_that_applies_nothing_through_another_one() {
    let members = common::start_cluster(common::actd(), 3);
    let leader = eventually("a leader", || {
        members.iter().position(|member| member.metric("etcd_server_is_leader") == Some(1.0))
    });
    let sick = (leader + 1) % 3;
    crate::support::enable_auth(&members[sick]);
    run_successfully(&members[sick], "--user=root:pw limit actor apply state=paused");
    run_successfully(&members[leader], &format!("--user=root:pw limit actor guard step_aside=false --member=n{sick}"));
    assert_eq!(knob(members[sick].client_port, "step_aside")["value"], "false");
}
