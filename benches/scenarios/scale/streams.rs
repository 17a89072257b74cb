//! Many connections and watch streams.

use std::time::{Duration, Instant};

use super::start_cluster;
use crate::harness::requests::{key, put};
use crate::harness::{
    Connections, Goal::AtMost, MIB, Options, Results, Watchers, memory_bytes, probe, take_peak_memory_bytes,
};

const VALUE_BYTES: usize = 256;
/// Number of puts that are delivered to all streams.
const EVENTS: usize = 5;

pub fn measure(options: &Options) {
    let connection_count = options.number("--connections", 10, 10_000);
    let stream_count = options.number("--streams", 100, 100_000);
    let cluster = start_cluster(options, 1);
    let title = format!("{stream_count} streams, {connection_count} connections");
    let mut results = Results::begin(&title);
    let memory_before = memory_bytes(cluster.leader());
    let start = Instant::now();
    let connections = Connections::open_exactly(&cluster, connection_count);
    results.add("connect", start.elapsed().as_secs_f64(), "s");
    options.settle();
    let per_connection = (memory_bytes(cluster.leader()) - memory_before) / connection_count as f64;
    results.add("memory per connection", per_connection / 1024.0, "KiB");

    let start = Instant::now();
    let watchers = Watchers::open(&connections, stream_count, 1, |_| key(0));
    results.add("open the streams", start.elapsed().as_secs_f64(), "s");
    options.settle();
    results.add("memory", memory_bytes(cluster.leader()) / MIB, "MiB");

    let mut longest = Duration::ZERO;
    let latencies = probe::puts_during(&cluster, || {
        for _ in 0..EVENTS {
            let start = Instant::now();
            connections.send(&put(0, VALUE_BYTES));
            watchers.wait_for_all();
            longest = longest.max(start.elapsed());
        }
    });
    results.add("event received by all", longest.as_secs_f64(), "s");
    results.add_with_goal("p99 of other puts", latencies.percentile_ms(99), "ms", AtMost(100.0));
    results.add("peak memory", take_peak_memory_bytes(cluster.leader()) / MIB, "MiB");
}
