//! Many small revisions of the same keys.

use std::time::Instant;

use rustix::process::Signal;

use crate::{
    Goal::{Any, AtLeast, AtMost},
    MIB,
    client::Connections,
    load::settle,
    many_keys::{PUTS_PER_TXN, compact, put_txn, restart_seconds},
    options::Options,
    probe, report, start_cluster,
};

const VALUE_BYTES: usize = 16;
/// Distance between the keys of consecutive puts. It is large, so that neighbouring keys are not written together, and
/// a prime number, so that every key is written.
const STRIDE: usize = 7_919;

pub fn measure(options: &Options) {
    let keys = options.many_keys;
    let versions = options.args.number("--versions", 4, 10);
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

    let name = |result: &str| format!("{revisions} revisions: {result}");
    put_all();
    settle(options);
    let memory_before = cluster.memory_bytes();
    let rates: Vec<f64> = (1..versions).map(|_| put_all()).collect();
    settle(options);
    let memory = cluster.memory_bytes();
    report(&name("put rate at the end"), rates[versions - 2], "put/s", Any);
    report(&name("the same, relative to the beginning"), rates[versions - 2] / rates[0], "×", AtLeast(0.9));
    report(&name("memory"), memory / MIB, "MiB", Any);
    report(&name("memory per revision"), (memory - memory_before) / (revisions - keys) as f64, "B", Any);
    report(&name("restart"), restart_seconds(&mut cluster, Signal::TERM), "s", Any);
    report(&name("memory after the restart"), cluster.memory_bytes() / MIB, "MiB", Any);

    let start = Instant::now();
    let latencies = probe::puts_during(&cluster, || compact(&cluster));
    report(&name("compaction"), start.elapsed().as_secs_f64(), "s", Any);
    report(&name("compaction: longest put"), latencies.max_millis(), "ms", AtMost(100.0));
}
