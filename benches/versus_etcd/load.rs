//! Sends requests to a server, and measures their rate, their latency and the CPU time of the server.
//!
//! In a closed loop, each client sends its next request after the response to the last one. In an open loop, requests
//! are sent at scheduled times, whatever the server does.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use tokio::task::JoinHandle;

use crate::{
    client::{Call, Connections, join},
    cluster::Cluster,
    comparison,
    options::Options,
};

/// Each client goes through the list of requests in steps of this length. It is a prime number, so that the client
/// sends every request before it repeats one.
const STRIDE: usize = 7_919;

/// The results of one server, for one or more rounds.
#[derive(Default)]
pub struct Measurement {
    pub operations: usize,
    duration: Duration,
    cpu_time: Duration,
    context_switches: u64,
    /// Latencies in nanoseconds.
    latencies: Vec<u32>,
}

impl Measurement {
    /// Measures `load`, which returns the latency of each operation.
    pub fn of(cluster: &Cluster, load: impl FnOnce() -> Vec<u32>) -> Self {
        let switches_before = cluster.context_switches();
        let (cpu_before, start) = (cluster.cpu_time(), Instant::now());
        let latencies = load();
        let (duration, cpu_time) = (start.elapsed(), cluster.cpu_time() - cpu_before);
        let context_switches = cluster.context_switches().since(&switches_before);
        Self { operations: latencies.len(), duration, cpu_time, context_switches, latencies }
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

    pub fn latency_millis(&mut self, percent: usize) -> f64 {
        self.latencies.sort_unstable();
        comparison::percentile(&self.latencies, percent) / 1_000.0
    }
}

/// Measures `clusters` in alternating rounds. `measure` receives the index of a cluster.
pub fn alternate(
    options: &Options,
    clusters: &[Cluster],
    mut measure: impl FnMut(usize) -> Measurement,
) -> Vec<Measurement> {
    let mut measurements: Vec<_> = clusters.iter().map(|_| Measurement::default()).collect();
    for round in 0..options.args.rounds {
        // The servers take turns to be first, so that the order does not affect the comparison.
        for server_index in (0..clusters.len()).map(|turn| (round + turn) % clusters.len()) {
            measurements[server_index].add(measure(server_index));
        }
    }
    measurements
}

/// Returns the CPU time per operation of each measurement.
pub fn cpu_micros(measurements: &[Measurement]) -> Vec<f64> {
    measurements.iter().map(Measurement::cpu_micros).collect()
}

/// Tells clients in a closed loop to stop.
#[derive(Clone, Default)]
pub struct Stop(Arc<AtomicBool>);

impl Stop {
    pub fn requested(&self) -> bool {
        self.0.load(Relaxed)
    }

    pub fn request(&self) {
        self.0.store(true, Relaxed);
    }
}

/// Runs clients while `work` runs. `start` starts one client, which returns its latencies.
pub fn run_clients(
    clients: usize,
    start: impl Fn(usize, Stop) -> JoinHandle<Vec<u32>>,
    work: impl FnOnce(),
) -> Vec<u32> {
    let stop = Stop::default();
    let tasks = (0..clients).map(|client| start(client, stop.clone())).collect();
    work();
    stop.request();
    join(tasks).concat()
}

/// Sends `calls` in a closed loop while `work` runs.
pub fn closed_loop(connections: &Connections, clients: usize, calls: &Arc<[Call]>, work: impl FnOnce()) -> Vec<u32> {
    let start = |first: usize, stop: Stop| {
        let calls = Arc::clone(calls);
        connections.spawn(first, move |mut client| async move {
            let mut latencies = Vec::with_capacity(1 << 16);
            for call in stride(&calls, first) {
                let start = Instant::now();
                client.send(call).await.expect("the request succeeds");
                latencies.push(nanos_since(start));
                if stop.requested() {
                    break;
                }
            }
            latencies
        })
    };
    run_clients(clients, start, work)
}

/// Sends `rate` requests per second. Latencies count from the scheduled time of a request.
pub fn open_loop(connections: &Connections, rate: usize, calls: &Arc<[Call]>, period: Duration) -> Vec<u32> {
    let start = Instant::now();
    let count = (rate as f64 * period.as_secs_f64()) as usize;
    let send = |(i, call): (usize, &Call)| {
        let (call, scheduled) = (call.clone(), start + Duration::from_secs_f64(i as f64 / rate as f64));
        sleep(scheduled.saturating_duration_since(Instant::now()));
        connections.spawn(i, move |mut client| async move {
            // An overloaded server rejects requests. They count with the longest possible latency.
            client.send(&call).await.map_or(u32::MAX, |()| nanos_since(scheduled))
        })
    };
    join(stride(calls, 0).take(count).enumerate().map(send).collect())
}

/// Returns all items again and again. Each client begins with a different one.
pub fn stride<T>(items: &[T], client: usize) -> impl Iterator<Item = &T> {
    (client + 1..).map(|n| &items[n * STRIDE % items.len()])
}

pub fn nanos_since(start: Instant) -> u32 {
    u32::try_from(start.elapsed().as_nanos()).unwrap_or(u32::MAX)
}

/// Blocks the current thread. The clients continue, because they run on other threads.
#[allow(clippy::disallowed_methods)]
pub fn sleep(duration: Duration) {
    thread::sleep(duration);
}

/// Waits for a short time without load, so that the servers finish their background work.
pub fn settle(options: &Options) {
    sleep(options.wait_time(Duration::from_secs(10)));
}
