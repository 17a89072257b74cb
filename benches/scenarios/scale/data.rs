//! Many GiB of values, and a compaction that removes half of them.

use std::time::{Duration, Instant};

use super::{large_value_bytes, start_cluster};
use crate::harness::{
    Connections, Goal::AtMost, Latencies, MIB, Options, Results, memory_bytes, probe, requests::put, sleep,
    store_bytes, take_peak_memory_bytes,
};

/// Number of parts in which the data is written. The peak memory is measured for each part.
const PARTS: usize = 4;
/// Time between the compaction and the measurement of the size on disk. The server frees disk space meanwhile.
const CLEANUP_TIME: Duration = Duration::from_secs(60);

pub fn measure(options: &Options) {
    let value_bytes = large_value_bytes(options);
    let written_mib = options.number("--data-mib", 4, 4_096);
    let keys = (written_mib << 20) / value_bytes / 2;
    let cluster = start_cluster(options, 1);
    let connections = Connections::open(&cluster, usize::MAX);

    let start = Instant::now();
    let mut peaks = Vec::new();
    let stalls = probe::puts_and_gets_during(&cluster, || {
        let puts = 2 * keys / PARTS;
        for part in 0..PARTS {
            connections.send_all(puts, move |i| put((part * puts + i) % keys, value_bytes));
            peaks.push(take_peak_memory_bytes(cluster.leader()));
        }
    });
    let title = format!("{written_mib} MiB of data");
    let mut results = Results::begin(&title);
    results.add("write rate", written_mib as f64 / start.elapsed().as_secs_f64(), "MiB/s");
    add_stalls(&mut results, "longest", &stalls);
    results.add("peak memory in the last quarter", peaks[PARTS - 1] / MIB, "MiB");
    results.add_with_goal("the same, relative to the first quarter", peaks[PARTS - 1] / peaks[0], "×", AtMost(1.2));

    let stalls = probe::puts_and_gets_during(&cluster, || {
        cluster.compact();
        sleep(options.wait_time(CLEANUP_TIME));
    });
    add_stalls(&mut results, "compaction: longest", &stalls);
    let live_bytes = (keys * value_bytes) as f64;
    results.add_with_goal("disk afterwards", store_bytes(cluster.leader()) / live_bytes, "× data", AtMost(1.3));
    results.add("memory afterwards", memory_bytes(cluster.leader()) / MIB, "MiB");
}

/// Adds the longest latencies of a put and a get.
fn add_stalls(results: &mut Results, name: &str, stalls: &[Latencies]) {
    for (request, latencies) in ["put", "get"].iter().zip(stalls) {
        results.add_with_goal(&format!("{name} {request}"), latencies.longest_ms(), "ms", AtMost(100.0));
    }
}
