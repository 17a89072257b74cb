//! Each test plants a trouble that looks like another one, or whose victim looks like its cause. The evidence must tell
//! them apart.

use std::{
    fs,
    process::Command,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    Compare, LeaseKeepAliveRequest, PutRequest, SnapshotRequest,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client,
    calls::{Op, compare, conditional_txn, put, unconditional_txn},
    disk::SlowSyncs,
    eventually,
    paging::PagedOut,
};
use futures_util::future::join_all;

use super::{FOLLOWER, LEADER, SYNC_TIME, Scene, planted::compare_all, troubles::GREEDY};
use crate::{
    limits::knobs,
    monitoring::exam::{
        load::{fill, greedy_load, light_load},
        machine::Firewall,
        verdicts::{CLIENT, DISK, LEASES, MEMORY, NO_CORE, READS, SNAPSHOTS},
    },
    support::{doctor, get_json, run_successfully},
};

#[test]
#[ignore = "too long for each change"]
fn the_applier_of_a_follower_waits_for_disk_reads() {
    let mut scene = Scene::start(3);
    scene.limit("actor store_writer cache_bytes=16MiB");
    knobs::fill(scene.server(LEADER), 1, 10_000);
    let mut client = scene.client(LEADER);
    (0..200).for_each(|n| _ = scene.runtime.block_on(client.set(format!("/cold/{n}"), vec![n as u8; 200_000])));
    // After a restart, no row is in memory.
    scene.members[FOLLOWER].server.terminate();
    scene.members[FOLLOWER].server.restart();
    let _slow = SlowSyncs::of_reads(&common::tool("strace"), scene.server(FOLLOWER), 50_000);
    light_load(&scene.runtime, scene.server(FOLLOWER), None, 0, 100);
    let mut greedy = scene.greedy_client();
    scene.runtime.spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(40));
        for n in (0..200).cycle() {
            ticks.tick().await;
            let has_value = compare(format!("/cold/{n}"), CompareResult::NotEqual, TargetUnion::Value("".into()));
            _ = greedy.txn(conditional_txn(vec![has_value], [put("/warm", "").op()], [])).await;
        }
    });
    let place = format!("on {} are slow", scene.members[FOLLOWER].name);
    let doctor = scene.expect_slow("", &[&place, "The applier was blocked", "from disk", READS], &[READS]);
    assert!(!doctor.contains("limit owner") && !doctor.contains("the client 127.0.0.1"), "{doctor}");
}

#[test]
#[ignore = "too long for each change"]
fn the_memory_of_a_member_is_paged_out() {
    // No other process may use the pages of the program.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = dir.path().join("actd");
    fs::copy(common::actd(), &program).and_then(|_| fs::File::open(&program)?.sync_all()).unwrap();
    let scene = Scene::start_prepared(1, None, |server| server.set_program(&program)).with_clients();
    let _paged_out = PagedOut::start(scene.server(LEADER), &program);
    scene.expect_slow("", &["major page faults", MEMORY], &[MEMORY]);
}

#[test]
#[ignore = "too long for each change"]
fn leases_with_very_many_keys_expire() {
    let scene = Scene::start(1);
    let client = scene.greedy_client();
    // When the renewals end, two of them expire in each second. One would delay too few writes on a fast machine.
    let leases = scene.runtime.block_on(join_all((0..10).map(async |n| client.clone().grant(10 + n / 2).await)));
    let mut renewer = client.clone();
    let renewals = Vec::from_iter(leases.iter().map(|id| LeaseKeepAliveRequest { id: *id }));
    let mut renew = async move || {
        let mut answers =
            renewer.lease.lease_keep_alive(tokio_stream::iter(renewals.clone())).await.unwrap().into_inner();
        while let Ok(Some(_)) = answers.message().await {}
    };
    scene.runtime.block_on(async {
        for first in (0..100_000).step_by(125) {
            let attach = leases.iter().map(async |&lease| {
                let puts = (first..first + 125).map(|n| PutRequest { lease, ..put(format!("/{lease}/{n}"), "") }.op());
                client.clone().txn(unconditional_txn(puts.collect::<Vec<_>>())).await.unwrap();
            });
            tokio::join!(join_all(attach), renew());
        }
    });
    (0..10).for_each(|_| _ = light_load(&scene.runtime, scene.server(LEADER), None, 0, 100));
    scene.wait_for_quiet();
    scene.expect_slow("", &["in apply", "went to expired or revoked leases", LEASES], &[LEASES]);
    let log = run_successfully(scene.server(LEADER), "slowlog");
    assert!(log.contains("(member)  LeaseRevoke  slow to apply"), "{log}");
}

#[test]
#[ignore = "too long for each change"]
fn the_download_of_a_snapshot_fills_the_link() {
    let _namespace = Firewall::enter();
    let scene = Scene::start(3);
    knobs::fill(scene.server(LEADER), 40, 10_000);
    let scene = scene.with_clients();
    scene.wait_for_quiet();
    let shaping = "qdisc add dev lo root tbf rate 20mbit burst 32kb latency 150ms";
    assert!(Command::new(common::tool("tc")).args(shaping.split(' ')).status().unwrap().success());
    greedy_load(&scene.runtime, scene.greedy_client(), 1, async |mut client: Client| {
        let Ok(response) = client.maintenance.snapshot(SnapshotRequest {}).await else { return false };
        let mut chunks = response.into_inner();
        while let Ok(Some(_)) = chunks.message().await {}
        true
    });
    let output = eventually("the diagnosis", || {
        common::long_pause();
        let output = scene.doctor();
        if output.contains(SNAPSHOTS) { Ok(output) } else { Err(output) }
    });
    println!("{output}");
    let has_command = output.contains("limit actor snapshotter bytes_per_second=");
    assert!(output.contains("went to snapshots") && has_command && !output.contains("limit owner"), "{output}");
}

#[test]
#[ignore = "needs an idle machine"]
fn a_finding_and_its_incident_end_with_their_trouble() {
    let scene = Scene::start(1).with_clients();
    let (disk, began) = (&scene.members[LEADER].sync_time, Instant::now());
    disk.set(Duration::from_millis(200));
    eventually("the finding", || scene.doctor().contains(DISK));
    disk.set(SYNC_TIME);
    let trouble_ms = began.elapsed().as_millis() as u64;
    let output = eventually("its end", || Some(scene.doctor()).filter(|output| output.contains("were slow until")));
    assert!(output.starts_with("note") && output.contains("A WAL fsync took 20"), "{output}");
    assert!(output.contains("No problems now") && !output.contains(DISK), "{output}");
    let story = get_json(scene.server(LEADER), "/incidents");
    let incident =
        story["incidents"].as_array().unwrap().iter().find(|incident| incident["id"] == "disk_slow").unwrap();
    let [start_ms, end_ms] = ["start_ms", "end_ms"].map(|field| incident[field].as_u64().unwrap());
    assert!((end_ms - start_ms).abs_diff(trouble_ms) < 3_000, "{incident} for {trouble_ms} ms");
}

#[test]
#[ignore = "too long for each change"]
fn a_client_that_uses_all_members_is_one_finding() {
    let scene = Scene::start(3);
    scene.runtime.block_on(fill(scene.server(LEADER), 20_000));
    let scene = scene.with_clients();
    for member in &scene.members {
        let client = scene.runtime.block_on(Client::connect_from(&member.server, GREEDY.into()));
        greedy_load(&scene.runtime, client, 30, compare_all("/data/"));
    }
    let texts = ["went to transactions", "to the client 127.0.0.9", "Try: `actdctl limit owner 127.0.0.9 requests_per"];
    scene.expect_slow("warning", &texts, &[CLIENT, NO_CORE]);
    eventually("one finding", || {
        let output = scene.doctor();
        if output.matches("Seen by").count() == 1 { Ok(()) } else { Err(output) }
    });
}

#[test]
#[ignore = "too long for each change"]
fn the_prefix_of_a_sole_client_is_named_but_only_to_those_who_may_see_it() {
    let scene = Scene::start(1);
    scene.runtime.block_on(fill(scene.server(LEADER), 20_000));
    let scene = scene.with_clients();
    scene.repeat(LEADER, 50, compare_all("/data/"));
    let output = scene.expect_slow("warning", &["first key is below /data/"], &[CLIENT]);
    assert!(!output.contains("Try: "), "a limit on the prefix would also refuse its cheap requests: {output}");

    let token = scene.runtime.block_on(crate::monitoring::exam::load::enable_logins(scene.server(LEADER)));
    scene.repeat(LEADER, 50, async move |mut client: Client| {
        let exists = compare("/data/", CompareResult::Greater, TargetUnion::Version(0));
        let all_exist = Compare { range_end: "/data0".into(), ..exists };
        let mut request = tonic::Request::new(conditional_txn(vec![all_exist; 4], [put("/data/0", "").op()], []));
        request.metadata_mut().insert("token", token.parse().unwrap());
        client.kv.txn(request).await.is_ok()
    });
    eventually("root sees the prefix", || {
        let public = ["/actors", "/cluster", "/incidents"].map(|path| get_json(scene.server(LEADER), path).to_string());
        assert!(public.iter().all(|page| !page.contains("/data/")), "{public:?}");
        doctor(scene.server(LEADER), "--user=root:secret ").contains("first key is below /data/")
    });
}

/// The example at the beginning of the tuning guide, with its queries and its command.
#[test]
#[ignore = "too long for each change"]
fn the_worked_example_of_the_tuning_guide() {
    let guide = fs::read_to_string(common::repository().join("config/manual/tuning.md")).unwrap();
    let block =
        |language: &str, n| guide.split(&format!("```{language}\n")).nth(n).unwrap().split("\n```").next().unwrap();
    let scene = Scene::start(1);
    scene.runtime.block_on(fill(scene.server(LEADER), 1_500));
    scene.repeat_puts(LEADER, 1, 100);
    greedy_load(&scene.runtime, scene.greedy_client(), 400, compare_all("/data/"));
    let latency_of_quiet_client = |is_expected: &dyn Fn(f64) -> bool| {
        let lines = scene.prometheus.query(&block("promql", 1).replace("[1m]", "[5s]")).unwrap();
        let seconds = lines.iter().find(|(labels, _)| labels["owner"] == "127.0.0.1").map(|(_, seconds)| *seconds);
        seconds.filter(|seconds| is_expected(*seconds)).ok_or(lines)
    };

    let before = eventually("the symptom", || latency_of_quiet_client(&|seconds| seconds > 0.03));
    eventually("the bottleneck", || {
        let lines = scene.ask_guide();
        if lines == ["n0 apply work"] { Ok(()) } else { Err(lines) }
    });
    let limits = run_successfully(scene.server(LEADER), "actors apply");
    assert!(limits.contains("raft queue_delay") && limits.contains("gate long_writes bytes"), "{limits}");
    run_successfully(scene.server(LEADER), block("sh", 1).strip_prefix("actdctl ").unwrap());

    let after = eventually("the success", || latency_of_quiet_client(&|seconds| seconds < before / 2.0));
    eventually("the intended wait", || {
        let (lines, output) = (scene.ask_guide(), scene.doctor());
        let is_intended = lines == ["n0 raft queue_delay (intended)"];
        if is_intended && !output.contains("reset it") && !output.contains("warning") {
            Ok(())
        } else {
            Err((lines, output))
        }
    });
    scene.wait_until(r#"rate(actd_actor_busy_seconds_total{actor="raft"}[5s]) < 0.5"#);
    println!("the quiet client's median was {before:.3} s, and is {after:.3} s");
}
