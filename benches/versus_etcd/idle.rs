//! CPU time and memory of servers without load.

use std::time::{Duration, Instant};

use crate::harness::requests::{self, Operation};
use crate::harness::{
    Cluster, Connections, MIB, Options, Pace, Probe, Stop, Threads, Watchers, closed_loop, cpu_micros, measure_rounds,
    memory_bytes, sleep,
};

const IDLE_STREAMS: usize = 10_000;
/// Long enough to include work that a server does only every few seconds.
const IDLE_TIME: Duration = Duration::from_secs(30);

/// CPU time in microseconds and context switches, both per second, of a new server without clients.
pub fn cpu_and_wake_ups(options: &Options) -> Vec<Vec<f64>> {
    let clusters = Cluster::start_each(options, 1);
    options.settle();
    // Idle servers do not disturb each other, so all are measured at the same time.
    let before: Vec<_> = clusters.iter().map(|cluster| (cluster.cpu_time(), Threads::read(&cluster.members))).collect();
    let start = Instant::now();
    sleep(options.wait_time(IDLE_TIME));
    let seconds = start.elapsed().as_secs_f64();
    let rates = clusters.iter().zip(before).map(|(cluster, (cpu_time, threads))| {
        let cpu_micros = (cluster.cpu_time() - cpu_time).as_secs_f64() * 1e6;
        (cpu_micros / seconds, Threads::read(&cluster.members).switches_since(&threads) as f64 / seconds)
    });
    let (cpu, wake_ups) = rates.unzip();
    vec![cpu, wake_ups]
}

/// Memory of a new server in MiB, and the additional memory for each idle watch stream in KiB.
pub fn memory(options: &Options) -> Vec<Vec<f64>> {
    let clusters = Cluster::start_each(options, 1);
    options.settle();
    let before: Vec<f64> = clusters.iter().map(|cluster| memory_bytes(cluster.leader())).collect();
    let streams = options.pick(10, IDLE_STREAMS);
    let connections = Connections::open_each(&clusters, usize::MAX);
    for connections in &connections {
        Watchers::open(connections, streams, 1, |stream| format!("/idle/{stream}"));
    }
    options.settle();
    let per_stream = clusters
        .iter()
        .zip(&before)
        .map(|(cluster, before)| (memory_bytes(cluster.leader()) - before) / streams as f64);
    vec![before.iter().map(|bytes| bytes / MIB).collect(), per_stream.map(|bytes| bytes / 1024.0).collect()]
}

/// CPU time per put of 100 clients beside many idle watch streams, divided by that of a server without them.
pub fn put_beside_streams(options: &Options) -> Vec<Vec<f64>> {
    const CLIENTS: usize = 100;
    let calls = requests::calls(options.keys, options.value_bytes, &[Operation::Put]);
    let [without, with] = [0, options.pick(10, IDLE_STREAMS)].map(|streams| {
        let clusters = Cluster::start_each(options, 1);
        let connections = Connections::open_each(&clusters, CLIENTS);
        for connections in &connections {
            Watchers::open(connections, streams, 1, |stream| format!("/idle/{stream}"));
        }
        let round = |i: usize| closed_loop(&connections[i], CLIENTS, &calls, || sleep(options.round_time));
        cpu_micros(&measure_rounds(options, &clusters, round))
    });
    vec![with.iter().zip(without).map(|(with, without)| with / without).collect()]
}

/// CPU time for one scrape of the metrics.
pub fn scrape_cpu(options: &Options) -> Vec<Vec<f64>> {
    let clusters = Cluster::start_each(options, 1);
    let scrapes = measure_rounds(options, &clusters, |i| {
        let scrape = || _ = common::http_get(clusters[i].leader().client_port, "/metrics").expect("the metrics");
        Probe::new(Pace::Continuous, Stop::after(options.round_time)).repeat_blocking(scrape)
    });
    vec![cpu_micros(&scrapes)]
}
