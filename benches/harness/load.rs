//! Sends requests to a server, and measures their rate, their latency and the CPU time of the server.
//!
//! In a closed loop, each client sends its next request after the response to the last one. In an open loop, requests
//! are sent at scheduled times, whatever the server does.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use common::Client;
use tokio::task::JoinHandle;

use super::{Call, Cluster, Connections, Latencies, Options, Pace, Probe, Stop, Threads, join, sleep, within_timeout};

/// Each client goes through the list of requests in steps of this length. It is a prime number, so that the client
/// sends every request before it repeats one.
const STRIDE: usize = 7_919;

/// The results of one server, for one or more rounds.
#[derive(Default)]
pub struct Measurement {
    pub operations: usize,
    pub duration: Duration,
    pub cpu_time: Duration,
    context_switches: u64,
    pub latencies: Latencies,
}

impl Measurement {
    /// Measures `load`, which returns the latency of each operation.
    pub fn of(cluster: &Cluster, load: impl FnOnce() -> Latencies) -> Self {
        let threads_before = Threads::read(&cluster.members);
        let (cpu_before, start) = (cluster.cpu_time(), Instant::now());
        let latencies = load();
        let (duration, cpu_time) = (start.elapsed(), cluster.cpu_time() - cpu_before);
        let context_switches = Threads::read(&cluster.members).switches_since(&threads_before);
        Self { operations: latencies.count(), duration, cpu_time, context_switches, latencies }
    }

    fn add(&mut self, other: Self) {
        self.operations += other.operations;
        self.duration += other.duration;
        self.cpu_time += other.cpu_time;
        self.context_switches += other.context_switches;
        self.latencies.extend(other.latencies);
    }

    /// CPU time of the server for each operation.
    pub fn cpu_micros(&self) -> f64 {
        self.cpu_time.as_secs_f64() * 1e6 / self.operations as f64
    }

    /// Context switches of the server for each operation.
    pub fn switches(&self) -> f64 {
        self.context_switches as f64 / self.operations as f64
    }

    /// Operations per second.
    pub fn rate(&self) -> f64 {
        self.operations as f64 / self.duration.as_secs_f64()
    }
}

/// Measures `clusters` in alternating rounds. `measure` receives the index of a cluster.
pub fn alternate(
    options: &Options,
    clusters: &[Cluster],
    mut measure: impl FnMut(usize) -> Measurement,
) -> Vec<Measurement> {
    let mut measurements: Vec<_> = clusters.iter().map(|_| Measurement::default()).collect();
    for round in 0..options.rounds {
        // The servers take turns to be first, so that the order does not affect the comparison.
        for server_index in (0..clusters.len()).map(|turn| (round + turn) % clusters.len()) {
            measurements[server_index].add(measure(server_index));
        }
    }
    measurements
}

/// Like [`alternate`], for rounds that consist only of `load`.
pub fn measure_rounds(options: &Options, clusters: &[Cluster], load: impl Fn(usize) -> Latencies) -> Vec<Measurement> {
    alternate(options, clusters, |i| Measurement::of(&clusters[i], || load(i)))
}

/// Returns the CPU time per operation of each measurement.
pub fn cpu_micros(measurements: &[Measurement]) -> Vec<f64> {
    measurements.iter().map(Measurement::cpu_micros).collect()
}

/// Lets one client of each cluster repeat `job`, and returns the CPU time for each of its `items`, such as listed keys.
/// `job` returns how many it has got.
pub fn cpu_micros_of_job(
    options: &Options,
    clusters: &[Cluster],
    items: usize,
    job: impl AsyncFn(&mut Client) -> usize,
) -> Vec<f64> {
    let round = async |cluster: &Cluster| {
        let mut client = Client::from_channel(cluster.connect(0).await);
        let mut probe = Probe::new(Pace::Continuous, Stop::after(options.round_time));
        while probe.next_turn().await {
            assert_eq!(probe.time(job(&mut client)).await, items, "the answer is complete");
        }
        probe.latencies
    };
    let jobs = measure_rounds(options, clusters, |i| within_timeout(round(&clusters[i])));
    jobs.iter().map(|jobs| jobs.cpu_micros() / items as f64).collect()
}

/// Runs clients in a closed loop while `work` runs. `start` starts one client, which returns its latencies.
pub fn run_clients(
    clients: usize,
    start: impl Fn(usize, Probe) -> JoinHandle<Latencies>,
    work: impl FnOnce(),
) -> Latencies {
    let stop = Stop::default();
    let tasks = (0..clients).map(|client| start(client, Probe::new(Pace::Continuous, stop.clone()))).collect();
    work();
    stop.request();
    join(tasks).into_iter().sum()
}

/// Sends `calls` in a closed loop while `work` runs.
pub fn closed_loop(connections: &Connections, clients: usize, calls: &Arc<[Call]>, work: impl FnOnce()) -> Latencies {
    let start = |first: usize, mut probe: Probe| {
        let calls = Arc::clone(calls);
        connections.spawn(first, move |mut client| async move {
            let mut calls = stride(&calls, first);
            while probe.next_turn().await {
                let call = calls.next().expect("the calls repeat");
                probe.time(client.send(call)).await.expect("the request succeeds");
            }
            probe.latencies
        })
    };
    run_clients(clients, start, work)
}

/// Sends `rate` requests per second. Latencies count from the scheduled time of a request. A request that fails has an
/// infinite latency.
pub fn open_loop(connections: &Connections, rate: usize, calls: &Arc<[Call]>, period: Duration) -> Latencies {
    let start = Instant::now();
    let count = (rate as f64 * period.as_secs_f64()) as usize;
    let send = |(i, call): (usize, &Call)| {
        let (call, scheduled) = (call.clone(), start + Duration::from_secs_f64(i as f64 / rate as f64));
        sleep(scheduled.saturating_duration_since(Instant::now()));
        connections.spawn(i, move |mut client| async move {
            client.send(&call).await.map_or(f64::INFINITY, |()| scheduled.elapsed().as_secs_f64())
        })
    };
    Latencies::from_seconds(join(stride(calls, 0).take(count).enumerate().map(send).collect()))
}

/// Returns all items again and again. Each client begins with a different one.
pub fn stride<T>(items: &[T], client: usize) -> impl Iterator<Item = &T> {
    (client + 1..).map(|n| &items[n * STRIDE % items.len()])
}
