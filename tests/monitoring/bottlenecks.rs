//! Makes each of the seven main actors the bottleneck in turn, and asks a real Prometheus the two queries of the tuning guide.
//!
//! The data is in memory, so that the log is not busy unless a test wants it. The tests must run one at a time.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    thread,
};

use actd_client::pb::etcdserverpb::{
    Compare, MemberAddRequest, SnapshotRequest, WatchCreateRequest,
    compare::{CompareResult, TargetUnion},
};
use common::{
    Client, Server,
    calls::{Op, WatchStream, block_on, compare, conditional_txn, put},
    disk::SlowSyncs,
    eventually,
};
use serde_json::json;
use tokio::runtime::Runtime;

use super::prometheus::Prometheus;
use crate::{limits::knobs::fill, support::run_successfully};

struct Scene {
    /// Runs the load.
    runtime: Runtime,
    prometheus: Prometheus,
    server: Server,
}

impl Scene {
    fn start(flags: &[&str]) -> Self {
        let server = Server::start_in(&common::memory_dir(), common::actd(), flags);
        let targets = json!([{ "targets": [format!("127.0.0.1:{}", server.client_port)] }]);
        let prometheus = Prometheus::start(server.dir(), &json!([{ "job_name": "actd", "static_configs": targets }]));
        Self { runtime: Runtime::new().unwrap(), prometheus, server }
    }

    fn limit(&self, setting: &str) {
        run_successfully(&self.server, &format!("limit actor {setting}"));
    }

    /// Lets so many callers on one connection repeat a call.
    fn repeat<F: Future<Output = ()> + Send>(
        &self,
        callers: usize,
        call: impl Fn(Client) -> F + Copy + Send + 'static,
    ) {
        let client = self.runtime.block_on(Client::connect(&self.server));
        for client in std::iter::repeat_n(client, callers) {
            self.runtime.spawn(async move {
                loop {
                    call(client.clone()).await;
                }
            });
        }
    }

    /// Returns a label and the value of each line of a query in the guide, for the last five seconds.
    fn ask_guide(&self, position: usize, label: &str) -> Vec<(String, f64)> {
        let guide = std::fs::read_to_string(common::repository().join("config/manual/tuning.md")).unwrap();
        let query =
            guide.split("```promql\n").nth(position + 1).and_then(|block| block.lines().next()).expect("a query");
        let lines = self.prometheus.query(&query.replace("[1m]", "[5s]")).unwrap_or_default();
        lines.iter().map(|(labels, value)| (labels[label].as_str().unwrap().to_owned(), *value)).collect()
    }

    /// Waits until `actor` is the first, with a share of at least `share_min`, and only `limit` binds.
    fn expect(&self, actor: &str, share_min: f64, limit: Option<&str>) {
        let answers = eventually(actor, || {
            common::long_pause();
            let actors = self.ask_guide(0, "actor");
            let limits = self.ask_guide(1, "limit");
            let is_first =
                actors.first().is_some_and(|(first, share)| first == actor && (share_min..1.05).contains(share));
            let answers = format!("{actors:.2?}, limits: {limits:.2?}");
            if is_first && limits.iter().map(|(name, _)| name).eq(limit) { Ok(answers) } else { Err(answers) }
        });
        println!("{answers}");
    }

    fn wait_until(&self, condition: &str) {
        eventually(condition, || self.prometheus.query(condition).is_ok_and(|lines| !lines.is_empty()));
    }
}

/// Forwards connections to `port`. Each direction carries at most `bytes` bytes between two pauses.
fn relay_slowly(listener: TcpListener, port: u16, bytes: usize) {
    let copy = move |mut from: TcpStream, mut to: TcpStream| {
        let mut buffer = vec![0; bytes];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && to.write_all(&buffer[..length]).is_ok()
        {
            common::long_pause();
        }
        let _ = to.shutdown(Shutdown::Both);
    };
    thread::spawn(move || {
        for caller in listener.incoming().flatten() {
            let Ok(member) = TcpStream::connect(("127.0.0.1", port)) else { return };
            for (from, to) in [(caller.try_clone().unwrap(), member.try_clone().unwrap()), (member, caller)] {
                thread::spawn(move || copy(from, to));
            }
        }
    });
}

#[test]
#[ignore = "needs prometheus"]
fn a_link_that_carries_half_of_the_writes() {
    const LINK_BYTES: usize = 10_000;
    let listener = TcpListener::bind(("127.0.0.1", common::free_ports::<1>()[0])).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let scene =
        Scene::start(&[&format!("--initial-advertise-peer-urls={url}"), &format!("--initial-cluster=m0={url}")]);
    relay_slowly(listener, scene.server.peer_port, LINK_BYTES);
    let mut far = Server::prepare_in(&common::memory_dir(), common::actd(), &[]);
    let far_url = format!("http://127.0.0.1:{}", far.peer_port);
    let add = MemberAddRequest { peer_urls: vec![far_url.clone()], is_learner: true };
    block_on(async { Client::connect(&scene.server).await.cluster.member_add(add).await.unwrap() });
    far.join("far", &format!("m0={url},far={far_url}"));
    scene.repeat(1, |mut client| async move {
        client.set("key", vec![0; 2 * LINK_BYTES]).await;
        let _ = tokio::task::spawn_blocking(common::long_pause).await;
    });
    scene.expect("peer-far", 0.95, None);
    scene.wait_until("actd_peer_lag_seconds > 2 and actd_peer_unacknowledged_bytes > 100000");
    scene.limit("peer-far unacknowledged_bytes=64KiB");
    scene.expect("peer-far", 0.95, Some("unacknowledged_bytes"));
    scene.wait_until("rate(actd_peer_window_full_seconds_total[5s]) > 0.9 and actd_peer_unacknowledged_bytes < 90000");
}

#[test]
#[ignore = "needs prometheus"]
fn watchers_that_replay_many_events() {
    let scene = Scene::start(&[]);
    fill(&scene.server, 960, 100);
    scene.repeat(10, |client| async move {
        let create = WatchCreateRequest {
            key: "/fill/".into(),
            range_end: "/fill0".into(),
            start_revision: 1,
            ..Default::default()
        };
        let mut stream = WatchStream::with_watcher(&client, create).await;
        let mut events = 0;
        while events < 96_000
            && let Ok(Some(response)) = stream.message().await
        {
            events += response.events.len();
        }
    });
    // A test client reads more slowly than the hub sends.
    scene.expect("watch_hub", 0.1, None);
    scene.limit("watch_hub catch_up_percent=1");
    scene.expect("watch_hub", 0.9, Some("catch_up_percent"));
}

#[test]
#[ignore = "needs prometheus and strace"]
fn a_sync_that_is_limited_or_hangs() {
    let scene = Scene::start(&[]);
    scene.repeat(4, |mut client| async move { _ = client.put(put("key", "")).await });
    scene.limit("wal syncs_per_second=10");
    scene.expect("wal", 0.8, Some("syncs_per_second"));
    scene.limit("wal default");
    // If the whole disk hung, `store_writer` would be just as busy.
    let log = scene.server.data_dir().join("member/wal/0000000000000000-0000000000000000.wal");
    let _hang = SlowSyncs::of_file(&common::tool("strace"), &scene.server, Some(&log), 16_000_000);
    scene.wait_until(r#"actd_actor_doing_seconds{actor="wal"} > 5"#);
    scene.expect("wal", 0.95, None);
    scene.wait_until(r#"rate(actd_thread_busy_seconds_total{thread="wal"}[5s]) > 0.95 < 1.05"#);
}

#[test]
#[ignore = "needs prometheus"]
fn writes_that_compare_many_keys() {
    let scene = Scene::start(&[]);
    let puts = |n| Vec::from_iter((0..100).map(|i| put(format!("/{n}/{i}"), "").op()));
    let mut client = scene.runtime.block_on(Client::connect(&scene.server));
    (0..400).for_each(|n| _ = scene.runtime.block_on(client.txn(conditional_txn([], puts(n), []))).unwrap());
    scene.repeat(4, |mut client| async move {
        let all_exist =
            Compare { range_end: "0".into(), ..compare("/", CompareResult::Greater, TargetUnion::Version(0)) };
        _ = client.txn(conditional_txn([all_exist], [put("key", "").op()], [])).await;
    });
    scene.expect("apply", 0.7, None);
}

#[test]
#[ignore = "needs prometheus and strace"]
fn writes_of_which_raft_admits_few() {
    let scene = Scene::start(&[]);
    scene.limit("raft queue_delay=1ms");
    let _disk = SlowSyncs::start(&common::tool("strace"), &scene.server, 5_000);
    scene.repeat(1_000, |mut client| async move { _ = client.put(put("key", "")).await });
    scene.expect("raft", 0.9, Some("queue_delay"));
    scene.wait_until(r#"rate(actd_gate_busy_seconds_total{gate="proposals"}[5s]) > 0.9 < 1.05"#);
}

#[test]
#[ignore = "needs prometheus"]
fn leases_that_expire_faster_than_they_are_revoked() {
    let scene = Scene::start(&[]);
    scene.limit("lease_expirer revocations_per_second=10");
    let mut client = scene.runtime.block_on(Client::connect(&scene.server));
    (0..1_000).for_each(|_| _ = scene.runtime.block_on(client.grant(2)));
    scene.expect("lease_expirer", 0.8, Some("revocations_per_second"));
}

#[test]
#[ignore = "needs prometheus"]
fn a_download_at_its_limit() {
    let scene = Scene::start(&[]);
    fill(&scene.server, 10, 10_000);
    scene.limit("snapshotter bytes_per_second=1MiB");
    scene.repeat(1, |mut client| async move {
        let mut chunks = client.maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        while let Ok(Some(_)) = chunks.message().await {}
    });
    scene.expect("snapshotter", 0.9, Some("bytes_per_second"));
}

#[test]
#[ignore = "needs prometheus"]
fn one_busy_thread_among_eight() {
    let scene = Scene::start(&["--client-threads=8"]);
    fill(&scene.server, 1, 10);
    scene.repeat(16, |mut client| async move { _ = client.record("/fill/1").await });
    scene.expect("rpc", 0.02, None);
    let rates = r#"(rate(actd_actor_busy_seconds_total{actor="rpc"}[5s]))"#;
    scene.wait_until(&format!("max{rates} > 5 * avg{rates}"));
}
