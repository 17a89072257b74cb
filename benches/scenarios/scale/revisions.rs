//! Many small revisions of the same keys.

use std::time::Instant;

use rustix::process::Signal;

use super::start_cluster;
use crate::harness::requests::{PUTS_PER_TXN, put_txn};
use crate::harness::{Connections, Goal::AtLeast, Goal::AtMost, MIB, Options, Results, memory_bytes, probe};

const VALUE_BYTES: usize = 16;
/// Distance between the keys of consecutive puts. It is large, so that neighbouring keys are not written together, and
/// a prime number, so that every key is written.
const STRIDE: usize = 7_919;

pub fn measure(options: &Options) {
    let keys = options.many_keys;
    let versions = options.number("--versions", 4, 10);
    let revisions = keys * versions;
    let mut cluster = start_cluster(options, 1);
    let connections = Connections::open(&cluster, usize::MAX);
    // Puts one version of each key. Returns the puts per second.
    let put_all = || {
        let start = Instant::now();
        connections.send_all(keys / PUTS_PER_TXN, move |txn| {
            let first = txn * PUTS_PER_TXN;
            put_txn((first..first + PUTS_PER_TXN).map(|i| i * STRIDE % keys), VALUE_BYTES)
        });
        keys as f64 / start.elapsed().as_secs_f64()
    };

    let title = format!("{revisions} revisions");
    let mut results = Results::begin(&title);
    put_all();
    options.settle();
    let memory_before = memory_bytes(cluster.leader());
    let rates: Vec<f64> = (1..versions).map(|_| put_all()).collect();
    options.settle();
    let memory = memory_bytes(cluster.leader());
    results.add("put rate at the end", rates[versions - 2], "put/s");
    results.add_with_goal("the same, relative to the beginning", rates[versions - 2] / rates[0], "×", AtLeast(0.9));
    results.add("memory", memory / MIB, "MiB");
    results.add("memory per revision", (memory - memory_before) / (revisions - keys) as f64, "B");
    results.add("restart", cluster.restart_seconds(Signal::TERM), "s");
    results.add("memory after the restart", memory_bytes(cluster.leader()) / MIB, "MiB");

    let start = Instant::now();
    let latencies = probe::puts_during(&cluster, || cluster.compact());
    results.add("compaction", start.elapsed().as_secs_f64(), "s");
    results.add_with_goal("compaction: longest put", latencies.longest_ms(), "ms", AtMost(100.0));
}
