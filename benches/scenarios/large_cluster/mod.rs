//! The store of a very large Kubernetes cluster: ten million keys, and the habits of an API server. [`capacity`]
//! searches for the highest rate of the same load.

pub mod capacity;
mod keys;
mod load;

use std::{
    os::unix::fs::FileExt,
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::RangeRequest;
use common::{Client, Server, calls::get_range};
use load::{Load, Sizes};
use tokio::time::sleep;

use crate::harness::{
    Goal::AtMost, Latencies, NO_QUOTA, Options, Pace, Probe, Results, Stop, Threads, add_voter, find_leader, limit_cpu,
    memory_bytes, start_members, store_bytes,
};

/// Updates per second while a member joins.
const JOIN_RATE: usize = 2_000;

struct Run<'a> {
    options: &'a Options,
    sizes: Sizes,
    members: Vec<Server>,
    load: Arc<Load>,
    /// Time between two compactions.
    interval: Duration,
}

pub fn run(options: &Options) {
    let interval = Duration::from_secs(options.number("--interval", 1, 300) as u64);
    let sizes = Sizes {
        objects: options.number("--keys", 2_000, 10_000_000),
        rate: options.number("--rate", 100, 5_000),
        watches: options.number("--watches", 5, 500),
        lifetime: interval / 2,
    };
    let members = start_members(options, &options.actd, options.number("--members", 3, 1), &[NO_QUOTA]);
    // The load has a thread of its own, so it goes on while this one waits for a server to start.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("create the runtime").block_on(async {
        let load = Load::connect(&members, sizes).await;
        let mut run = Run { options, sizes, members, load, interval };
        run.fill().await;
        run.restart("kill -9 of the leader, right after the last key").await;
        run.steady_load().await;
        run.new_member().await;
    });
}

impl Run<'_> {
    async fn fill(&self) {
        let start = Instant::now();
        self.load.fill().await;
        let title = format!("{} keys", self.sizes.objects);
        let mut results = Results::begin(&title);
        results.add("time to write them", start.elapsed().as_secs_f64(), "s");
        self.add_resources(&mut results);
    }

    fn add_resources(&self, results: &mut Results) {
        results.add("memory", memory_bytes(&self.members[0]) / 1e9, "GB");
        results.add("store on disk", store_bytes(&self.members[0]) / 1e9, "GB");
    }

    /// Kills the leader, and starts it again.
    async fn restart(&mut self, title: &'static str) -> Results<'static> {
        let leader = find_leader(&self.members, None).await.position;
        self.members[leader].kill();
        let start = Instant::now();
        self.members[leader].restart();
        let time = start.elapsed();
        self.expect_all_objects(&self.members[leader]).await;
        let mut results = Results::begin(title);
        results.add_with_goal("restart", time.as_secs_f64(), "s", AtMost(4.0));
        self.add_resources(&mut results);
        results
    }

    async fn expect_all_objects(&self, member: &Server) {
        let count = RangeRequest { count_only: true, serializable: true, ..get_range("/registry/", "/registry0") };
        common::eventually_async(async || {
            let found = Client::connect(member).await.range(count.clone()).await.map_err(|e| e.to_string())?.count;
            (found as usize >= self.sizes.objects).then_some(()).ok_or(format!("only {found} keys"))
        })
        .await;
    }

    /// Like the API server, each compaction keeps the revisions of one interval.
    async fn steady_load(&mut self) {
        self.load.write_leases_of(Duration::ZERO).await;
        let cores = self.options.value("--cores");
        let quotas = cores.map(|cores| Vec::from_iter(self.members.iter().map(|member| limit_cpu(member, cores))));
        let (tasks, mut compact_at) = (self.load.start(), self.load.revision().await);
        for number in 1..=self.options.number("--intervals", 2, 6) {
            let revision = std::mem::replace(&mut compact_at, self.load.revision().await);
            self.measure_interval(&format!("interval {number}"), revision).await;
        }
        drop(quotas);
        // A single member cannot serve the load while it is down.
        let tasks = (self.members.len() > 1).then_some(tasks);
        let mut results = self.restart("kill -9 of the leader, at the end of an interval").await;
        if tasks.is_some() {
            results.add("longest write meanwhile", self.load.take_record().writes.longest_ms(), "ms");
        }
    }

    /// Compacts up to `revision`, and waits until the interval is over.
    async fn measure_interval(&self, title: &str, revision: i64) {
        let (start, threads) = (Instant::now(), Threads::read(&self.members[..1]));
        let disk = DiskProbe::start(&self.options.data);
        // The first compaction has nothing to remove, and a repeated one is refused.
        let compaction = self.load.compact(revision).await;
        let compaction_time = start.elapsed();
        sleep(self.interval.saturating_sub(start.elapsed())).await;

        let record = self.load.take_record();
        let writes = record.writes.count() as f64;
        let cpu_times = Threads::read(&self.members[..1]).cpu_times_since(&threads);
        let mut results = Results::begin(title);
        results.add("write rate", writes / start.elapsed().as_secs_f64(), "write/s");
        results.add("events of puts", record.watch_lags.count() as f64, "");
        results.add("listed keys", self.load.listed.swap(0, Relaxed) as f64, "");
        results.add("retries", record.retries as f64, "");
        results.add_with_goal("p99 of writes", record.writes.percentile_ms(99), "ms", AtMost(50.0));
        results.add_with_goal("p99 of the watchers' lag", record.watch_lags.percentile_ms(99), "ms", AtMost(50.0));
        results.add_with_goal("longest write", record.writes.longest_ms(), "ms", AtMost(500.0));
        results.add_with_goal("longest get", record.gets.longest_ms(), "ms", AtMost(500.0));
        results.add("longest stall of the disk", disk.finish().longest_ms(), "ms");
        match compaction {
            Ok(()) => results.add("compaction", compaction_time.as_secs_f64(), "s"),
            Err(error) => results.add(&format!("compaction: {}", error.message()), f64::NAN, "s"),
        }
        self.add_resources(&mut results);
        for (thread, time) in cpu_times {
            let micros = time.as_secs_f64() * 1e6 / writes;
            if micros >= 0.1 {
                results.add(&format!("CPU per write: {thread}"), micros, "µs");
            }
        }
    }

    async fn new_member(&self) {
        let _tasks = self.load.start_leases(JOIN_RATE.min(self.sizes.rate));
        // The connections are opened again, and the member saves its index.
        sleep(self.options.round_time * 3).await;
        self.load.take_record();
        sleep(self.options.round_time * 3).await;
        let (p99_before, start) = (self.load.take_record().writes.percentile_ms(99), Instant::now());
        let new = add_voter(self.options, &self.members[0], &self.options.data).await;
        let (time, p99) = (start.elapsed(), self.load.take_record().writes.percentile_ms(99));
        self.expect_all_objects(&new).await;
        let mut results = Results::begin("new member");
        results.add_with_goal("time until it can vote", time.as_secs_f64(), "s", AtMost(60.0));
        results.add("p99 of writes before", p99_before, "ms");
        results.add("p99 of writes meanwhile", p99, "ms");
        results.add_with_goal("the same, relative to before", p99 / p99_before, "×", AtMost(2.0));
    }
}

/// Syncs a small file all the time, to tell stalls of the disk from those of the server.
struct DiskProbe {
    stop: Stop,
    thread: JoinHandle<Latencies>,
}

impl DiskProbe {
    fn start(dir: &Path) -> Self {
        let (file, stop) = (tempfile::tempfile_in(dir).expect("create a file"), Stop::default());
        let probe = Probe::new(Pace::Pause(Duration::from_millis(50)), stop.clone());
        let sync = move || file.write_all_at(b"probe", 0).and_then(|()| file.sync_data()).expect("the disk works");
        Self { stop, thread: thread::spawn(|| probe.repeat_blocking(sync)) }
    }

    fn finish(self) -> Latencies {
        self.stop.request();
        self.thread.join().expect("the probe does not panic")
    }
}
