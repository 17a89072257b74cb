//! Snapshots to slow followers during writes: receivers that are killed at every stage, several receivers at the same
//! time, and a second snapshot during the first.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{
    HashKvRequest, MoveLeaderRequest, PutRequest, RequestOp, TxnRequest, request_op::Request as OpRequest,
};
use common::eventually_async;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::task::JoinSet;

use crate::cluster::{
    members::{Cluster, Member, TIMEOUT},
    relay::Link,
    rounds, run,
};

/// With these flags, logs are truncated often, so that restarted followers need snapshots. The heartbeat interval is
/// short, because a leader keeps its log for 300 heartbeat intervals after it has sent a snapshot.
const SNAPSHOT_FLAGS: [&str; 4] =
    ["--snapshot-count=50", "--snapshot-catchup-entries=20", "--heartbeat-interval=10", "--election-timeout=1000"];
/// Time for which a leader keeps its log after it has sent a snapshot.
const LOG_KEPT_FOR: Duration = Duration::from_millis(300 * 10);
/// Time for several syncs of the store. After each sync, the leader can truncate its log.
const TRUNCATION_TIME: Duration = Duration::from_secs(3);

/// Writes 4 MB, so that a snapshot takes some time.
async fn write_initial_data(cluster: &Cluster) {
    let leader = cluster.wait_for_leader().await;
    let mut kv = cluster.members[leader].client().kv;
    for batch in 0..40 {
        let put = |i| {
            let key = format!("fill/{batch}/{i}");
            let put = PutRequest { key: key.into(), value: vec![b'x'; 1_000].into(), ..Default::default() };
            RequestOp { request: Some(OpRequest::RequestPut(put)) }
        };
        let txn = TxnRequest { success: (0..100).map(put).collect(), ..Default::default() };
        kv.txn(txn).await.expect("the transaction succeeds");
    }
}

/// Clients that write keys all the time. If a member does not accept a write, the client continues at the next member.
struct Writers {
    stop: Arc<AtomicBool>,
    written_count: Arc<AtomicU64>,
    tasks: JoinSet<()>,
}

impl Writers {
    fn start(cluster: &Cluster) -> Self {
        Self::start_with_pause(cluster, Duration::from_millis(3))
    }

    fn start_with_pause(cluster: &Cluster, pause: Duration) -> Self {
        let (stop, written_count) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let mut tasks = JoinSet::new();
        for writer in 0..4 {
            let clients: Vec<_> = cluster.members.iter().map(Member::client).collect();
            let (stop, written_count) = (stop.clone(), written_count.clone());
            tasks.spawn(async move {
                let mut client_index = 0;
                for i in 0.. {
                    if stop.load(Relaxed) {
                        return;
                    }
                    let key = format!("w{writer}/{}", i % 100);
                    let put = PutRequest { key: key.into(), value: vec![b'y'; 100].into(), ..Default::default() };
                    let mut kv = clients[client_index].kv.clone();
                    match tokio::time::timeout(Duration::from_secs(1), kv.put(put)).await {
                        Ok(Ok(_)) => _ = written_count.fetch_add(1, Relaxed),
                        _ => client_index = (client_index + 1) % clients.len(),
                    }
                    tokio::time::sleep(pause).await;
                }
            });
        }
        Self { stop, written_count, tasks }
    }

    /// Waits until the leader has truncated its log, so that a stopped member needs a snapshot. `log_kept_for` is the
    /// time for which the leader keeps its log because of an earlier snapshot.
    async fn write_until_truncated(&self, log_kept_for: Duration) {
        let puts_before = self.written_count.load(Relaxed);
        tokio::time::sleep(log_kept_for + TRUNCATION_TIME).await;
        eventually_async(async || self.written_count.load(Relaxed) >= puts_before + 200).await;
    }

    /// Average rate of puts since an earlier call of `progress_mark`, which has returned `since`.
    fn puts_per_second(&self, since: (Instant, u64)) -> f64 {
        (self.written_count.load(Relaxed) - since.1) as f64 / since.0.elapsed().as_secs_f64()
    }

    /// The current time and the number of puts so far.
    fn progress_mark(&self) -> (Instant, u64) {
        (Instant::now(), self.written_count.load(Relaxed))
    }

    async fn finish(mut self) {
        self.stop.store(true, Relaxed);
        while self.tasks.join_next().await.is_some() {}
    }
}

/// The state of a member's store directory during the installation of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Stores {
    /// The store in use, which the file `CURRENT` names.
    current: String,
    /// Complete stores that are not in use: the new one before the member switches to it, and the old one afterwards.
    complete: Vec<String>,
    incomplete: Vec<String>,
    /// True while the member writes the next `CURRENT` file.
    switching: bool,
}

impl Stores {
    fn of(member: &Member) -> Self {
        let dir = member.data_dir().join("member/store");
        let current = std::fs::read_to_string(dir.join("CURRENT")).expect("the file CURRENT");
        let names = std::fs::read_dir(&dir).expect("a directory").filter_map(|entry| {
            let entry = entry.ok()?;
            entry.path().is_dir().then(|| entry.file_name().into_string().expect("a name"))
        });
        let (mut incomplete, mut complete): (Vec<_>, Vec<_>) = names.partition(|name| name.ends_with(".new"));
        let current = current.trim().to_owned();
        complete.retain(|name| *name != current);
        incomplete.sort();
        Self { current, complete, incomplete, switching: dir.join("CURRENT.new").exists() }
    }

    /// Describes the store directory after a crash. `old_store` is the name of the store that was in use before the
    /// snapshot arrived.
    fn describe(&self, old_store: &str) -> &'static str {
        match (self.current != old_store, self.complete.is_empty(), self.incomplete.is_empty()) {
            (false, true, true) => "only the old store",
            (false, true, false) => "an incomplete new store",
            (false, false, _) => "a complete new store that is not in use",
            (true, false, _) => "the new store in use, and the old one",
            (true, true, _) => "only the new store",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InstallStage {
    Receiving,
    Building,
    /// The new store is complete, but not in use yet. The write-ahead log may already contain the snapshot record.
    Complete,
    /// The write-ahead log contains the snapshot record, and the member is writing the `CURRENT` file.
    Switching,
    Switched,
}

/// Waits until a restarted member has reached this stage of installing a snapshot. Returns false if the member has
/// caught up without a snapshot. `log_start` is the length of the member's log file before the restart, and `old_store`
/// the name of its store at that time.
async fn wait_for_stage(member: &mut Member, stage: InstallStage, log_start: usize, old_store: &str) -> bool {
    let deadline = Instant::now() + TIMEOUT;
    for attempt in 1.. {
        assert!(!member.has_ended(), "{} ended by itself", member.name);
        assert!(Instant::now() < deadline, "{} does not reach the stage {stage:?}", member.name);
        let stores = Stores::of(member);
        let is_complete = stores.current == old_store && !stores.complete.is_empty();
        let reached = match stage {
            InstallStage::Receiving => count_snapshot_logs(member, log_start, "receiving") > 0,
            InstallStage::Building => !stores.incomplete.is_empty(),
            InstallStage::Complete => is_complete,
            InstallStage::Switching => stores.switching || stores.current != old_store,
            InstallStage::Switched => stores.current != old_store,
        };
        if reached {
            return true;
        }
        if stage == InstallStage::Switching && is_complete {
            tokio::task::yield_now().await; // this stage takes only microseconds
            continue;
        }
        // Reads the log file, because a request would wait until the member is ready.
        if attempt % 32 == 0 && member.log()[log_start..].contains("ready to serve client requests") {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    unreachable!("the loop does not end");
}

/// Counts the messages `{verb} a database snapshot` in the member's log file, from the position `log_start` on.
fn count_snapshot_logs(member: &Member, log_start: usize, verb: &str) -> usize {
    member.log()[log_start..].matches(&format!("{verb} a database snapshot")).count()
}

async fn wait_until_ready(member: &mut Member) {
    eventually_async(async || {
        assert!(!member.has_ended(), "{} ended by itself", member.name);
        member.status().await
    })
    .await;
}

/// Waits until all members have the same data at one revision, and no old stores are left.
async fn wait_until_consistent(cluster: &Cluster) {
    let leader = cluster.wait_for_leader().await;
    let ask = HashKvRequest { revision: 0 };
    let wanted =
        cluster.members[leader].client().maintenance.hash_kv(ask).await.expect("the hash is available").into_inner();
    for member in &cluster.members {
        eventually_async(async || {
            let ask = HashKvRequest { revision: wanted.hash_revision };
            let found = member.client().maintenance.hash_kv(ask).await.map(tonic::Response::into_inner);
            if let Ok(found) = &found {
                assert_eq!((found.hash, found.compact_revision), (wanted.hash, wanted.compact_revision));
            }
            let stores = Stores::of(member);
            let is_done = found.is_ok() && stores.complete.is_empty() && stores.incomplete.is_empty();
            is_done.then_some(()).ok_or_else(|| format!("{}: {found:?}, {stores:?}", member.name))
        })
        .await;
    }
}

#[test]
#[ignore = "slow"]
fn a_receiver_recovers_after_a_crash_at_any_stage() {
    // Reference: semantics.md D-26
    run(|| async {
        let mut cluster = Cluster::start(3, &SNAPSHOT_FLAGS).await;
        write_initial_data(&cluster).await;
        let writers = Writers::start(&cluster);
        let leader = cluster.wait_for_leader().await;
        let follower = (leader + 1) % 3;
        let mut rng = StdRng::seed_from_u64(1);
        let mut states: BTreeMap<&str, usize> = BTreeMap::new();
        let stages = [
            InstallStage::Receiving,
            InstallStage::Building,
            InstallStage::Complete,
            InstallStage::Switching,
            InstallStage::Switched,
        ];
        for round in 0..rounds() {
            cluster.members[follower].kill();
            writers.write_until_truncated(if round == 0 { Duration::ZERO } else { LOG_KEPT_FOR }).await;
            // Each restart continues with the data that the previous kill has left.
            for stage in stages {
                let member = &mut cluster.members[follower];
                let (log_start, old_store) = (member.log().len(), Stores::of(member).current);
                cluster.restart(follower);
                let member = &mut cluster.members[follower];
                let caught_up = !wait_for_stage(member, stage, log_start, &old_store).await;
                // Kills the member immediately in the first round, and after a random time in later rounds.
                let delay_max_ms = if round == 0 { 0 } else { [0, 5, 50, 300][rng.random_range(0..4)] };
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..=delay_max_ms))).await;
                member.kill();
                *states.entry(Stores::of(member).describe(&old_store)).or_default() += 1;
                if caught_up {
                    writers.write_until_truncated(LOG_KEPT_FOR).await;
                }
            }
            cluster.restart(follower);
            wait_until_ready(&mut cluster.members[follower]).await;
            wait_until_consistent(&cluster).await;
        }
        println!("state after the kills: {states:#?}");
        let log = cluster.members[follower].log();
        println!(
            "installations completed after a restart: {}",
            log.matches("completing the installation of a snapshot").count()
        );
        writers.finish().await;
        cluster.wait_until_equal().await;
        assert!(
            states.contains_key("an incomplete new store"),
            "no kill interrupted the creation of a store: {states:?}"
        );
    });
}

#[test]
#[ignore = "slow"]
fn a_snapshot_continues_after_its_connection_was_reset() {
    run(|| async {
        let mut cluster = Cluster::start(3, &SNAPSHOT_FLAGS).await;
        let leader = cluster.wait_for_leader().await;
        let (follower, mut rng) = ((leader + 1) % 3, StdRng::seed_from_u64(1));
        for n in 0..8 {
            let mut value = vec![0; 1 << 20];
            rng.fill(&mut value[..]);
            cluster.members[leader].client().set(format!("large/{n}"), value).await;
        }
        cluster.members[follower].kill();
        let writers = Writers::start(&cluster);
        writers.write_until_truncated(Duration::ZERO).await;
        writers.finish().await;
        // The relay forwards at most 64 KiB at a time, so no connection carries all 8 MiB.
        let link = Link { reset_probability: 0.1, ..Link::default() };
        cluster.ids().into_iter().for_each(|id| cluster.network.set_link(id, cluster.members[follower].id, link));
        cluster.restart(follower);
        eventually_async(async || count_snapshot_logs(&cluster.members[follower], 0, "received") > 0).await;
        cluster.network.heal();
        wait_until_consistent(&cluster).await;
        assert!(cluster.members.iter().any(|member| count_snapshot_logs(member, 0, "resuming") > 0));
    });
}

#[test]
#[ignore = "slow"]
fn two_followers_can_receive_snapshots_at_the_same_time() {
    run(|| async {
        let mut cluster = Cluster::start(5, &SNAPSHOT_FLAGS).await;
        write_initial_data(&cluster).await;
        let leader = cluster.wait_for_leader().await;
        let stopped_followers = [(leader + 1) % 5, (leader + 2) % 5];
        for i in stopped_followers {
            cluster.members[i].kill();
        }
        let writers = Writers::start(&cluster);
        let progress_mark = writers.progress_mark();
        writers.write_until_truncated(Duration::ZERO).await;
        let before = writers.puts_per_second(progress_mark);
        let log_start = stopped_followers.map(|i| cluster.members[i].log().len());
        let progress_mark = writers.progress_mark();
        for i in stopped_followers {
            cluster.restart(i);
        }
        // A member answers requests for its status before it has caught up, so only its log shows the snapshot.
        for (i, log_start) in stopped_followers.into_iter().zip(log_start) {
            eventually_async(async || count_snapshot_logs(&cluster.members[i], log_start, "received") > 0).await;
        }
        let (during, took) = (writers.puts_per_second(progress_mark), progress_mark.0.elapsed());
        println!("puts per second: {before:.0} before, {during:.0} while two snapshots were sent ({took:?})");
        wait_until_consistent(&cluster).await;
        writers.finish().await;
        cluster.wait_until_equal().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_second_snapshot_can_arrive_during_the_first() {
    run(|| async {
        let mut cluster = Cluster::start(3, &SNAPSHOT_FLAGS).await;
        write_initial_data(&cluster).await;
        let writers = Writers::start(&cluster);
        let mut counts = Vec::new();
        for round in 0..rounds() {
            let leader = cluster.wait_for_leader().await;
            let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
            cluster.members[follower].kill();
            writers.write_until_truncated(if round == 0 { Duration::ZERO } else { LOG_KEPT_FOR }).await;
            let member = &cluster.members[follower];
            let (log_start, old_store) = (member.log().len(), Stores::of(member).current);
            cluster.restart(follower);
            let stage = if round % 2 == 0 { InstallStage::Building } else { InstallStage::Receiving };
            let member = &mut cluster.members[follower];
            // The stage can pass between two checks. Only a snapshot replaces the store.
            assert!(
                wait_for_stage(member, stage, log_start, &old_store).await || Stores::of(member).current != old_store,
                "the follower caught up without a snapshot"
            );
            // Only the old leader has kept its log for this follower. So the new leader may have to send a second
            // snapshot.
            let target_id = cluster.members[other].id;
            let mut client = cluster.members[leader].client().maintenance;
            client.move_leader(MoveLeaderRequest { target_id }).await.expect("the transfer succeeds");
            wait_until_ready(&mut cluster.members[follower]).await;
            wait_until_consistent(&cluster).await;
            counts.push(count_snapshot_logs(&cluster.members[follower], log_start, "received"));
        }
        println!("snapshots received: {counts:?}");
        writers.finish().await;
        cluster.wait_until_equal().await;
    });
}

/// Size in MB of the database for the benchmark below: 8 unless `CLUSTER_SNAPSHOT_MB` is set.
fn database_megabytes() -> usize {
    std::env::var("CLUSTER_SNAPSHOT_MB").map_or(8, |n| n.parse().expect("CLUSTER_SNAPSHOT_MB is a number"))
}

/// Measures the puts and the CPU time of each member during a period.
struct Measurement {
    /// The time and the number of puts at the beginning of the period.
    began: (Instant, u64),
    /// CPU time of each member at the beginning of the period.
    cpu: Vec<Duration>,
}

impl Measurement {
    fn begin(cluster: &Cluster, writers: &Writers) -> Self {
        Self { began: writers.progress_mark(), cpu: cluster.members.iter().map(Member::cpu_time).collect() }
    }

    fn print_result(self, what: &str, cluster: &Cluster, writers: &Writers) {
        let (took, puts) = (self.began.0.elapsed(), writers.written_count.load(Relaxed) - self.began.1);
        let puts_per_second = writers.puts_per_second(self.began);
        let cpu_times =
            cluster.members.iter().zip(self.cpu).map(|(member, before)| member.cpu_time().saturating_sub(before));
        let cpu_times: Vec<String> = cpu_times
            .map(|cpu| {
                format!(
                    "{:.0} µs ({:.0} %)",
                    cpu.as_secs_f64() * 1e6 / puts as f64,
                    100.0 * cpu.as_secs_f64() / took.as_secs_f64()
                )
            })
            .collect();
        println!(
            "{what}: {puts_per_second:.0} puts per second for {took:.1?}; CPU of each member per put: {}",
            cpu_times.join(", ")
        );
    }
}

/// Prints how a snapshot affects concurrent puts. Checks that it arrives although clients write without a pause.
#[test]
#[ignore = "slow"]
fn measure_puts_during_a_snapshot() {
    run(|| async {
        let mut cluster = Cluster::start(3, &SNAPSHOT_FLAGS).await;
        let leader = cluster.wait_for_leader().await;
        let mut kv = cluster.members[leader].client().kv;
        for i in 0..database_megabytes() * 8 {
            // Each transaction puts 128 values of 1 kB, so eight transactions write 1 MB.
            let put = |j| {
                let key = format!("big/{i}/{j}");
                let put = PutRequest { key: key.into(), value: vec![b'x'; 1_000].into(), ..Default::default() };
                RequestOp { request: Some(OpRequest::RequestPut(put)) }
            };
            kv.txn(TxnRequest { success: (0..128).map(put).collect(), ..Default::default() })
                .await
                .expect("the transaction succeeds");
        }
        cluster.wait_until_equal().await;
        let writers = Writers::start_with_pause(&cluster, Duration::ZERO);
        let follower = (leader + 1) % 3;
        println!("{} MB; member {leader} is the leader, member {follower} gets a snapshot", database_megabytes());
        let measurement = Measurement::begin(&cluster, &writers);
        tokio::time::sleep(Duration::from_secs(3)).await;
        measurement.print_result("before", &cluster, &writers);

        cluster.members[follower].kill();
        writers.write_until_truncated(Duration::ZERO).await;
        let (leader_log_start, follower_log_start) =
            (cluster.members[leader].log().len(), cluster.members[follower].log().len());
        cluster.restart(follower);
        let wait_for_log = async |member: &Member, log_start: usize, verb: &str| {
            eventually_async(async || count_snapshot_logs(member, log_start, verb) > 0).await;
        };
        wait_for_log(&cluster.members[leader], leader_log_start, "sending").await;
        let measurement = Measurement::begin(&cluster, &writers);
        wait_for_log(&cluster.members[follower], follower_log_start, "received").await;
        measurement.print_result("while the snapshot is sent", &cluster, &writers);
        wait_until_ready(&mut cluster.members[follower]).await;
        let measurement = Measurement::begin(&cluster, &writers);
        tokio::time::sleep(Duration::from_secs(3)).await;
        measurement.print_result("after", &cluster, &writers);
        writers.finish().await;
        cluster.wait_until_equal().await;
    });
}
