//! Servers with many keys: memory, start, lists and compactions.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use common::calls::get_all;
use rustix::process::Signal;

use crate::harness::requests::{Operation, PUTS_PER_TXN, calls, key, put_txn};
use crate::harness::{
    Call, Cluster, Connections, Latencies, MIB, Measurement, Options, closed_loop, measure_rounds, memory_bytes, sleep,
    store_bytes,
};

const CLIENTS: usize = 100;
/// Number of versions of each key before the compaction.
const VERSIONS: usize = 2;
/// Maximum time to wait until the servers have freed the disk space of compacted revisions.
const SPACE_TIMEOUT: Duration = Duration::from_secs(60);
/// Goal for the size of the store, divided by the size of its keys and values.
pub const SPACE_RATIO_MAX: f64 = 1.3;

/// Measures a store with many keys. Returns the memory in MiB, the CPU time for listing all keys, and the time for a
/// restart, both in seconds.
pub fn large_store(options: &Options) -> Vec<Vec<f64>> {
    let mut clusters = Cluster::start_each(options, 1);
    let connections = Connections::open_each(&clusters, CLIENTS);
    connections.iter().for_each(|connections| put_keys(connections, options, options.many_keys, 1));
    options.settle();
    let memory = clusters.iter().map(|cluster| memory_bytes(cluster.leader()) / MIB).collect();

    let list = Call::range(&get_all());
    let lists = measure_rounds(options, &clusters, |i| {
        let start = Instant::now();
        connections[i].send(&list);
        Latencies::from_seconds([start.elapsed().as_secs_f64()])
    });
    let restart_times = clusters.iter_mut().map(|cluster| cluster.restart_seconds(Signal::TERM)).collect();
    vec![memory, lists.iter().map(|total| total.cpu_micros() / 1e6).collect(), restart_times]
}

/// Returns the time in seconds for the restart of a server that was killed right after it has written many keys.
pub fn restart_after_kill(options: &Options) -> Vec<Vec<f64>> {
    let measure = |program: PathBuf| {
        let mut cluster = Cluster::start(options, &program, 1, &[]);
        put_keys(&Connections::open(&cluster, CLIENTS), options, options.many_keys, 1);
        cluster.restart_seconds(Signal::KILL)
    };
    vec![options.programs().map(measure).collect()]
}

/// Writes all keys `versions` times, in transactions.
fn put_keys(connections: &Connections, options: &Options, keys: usize, versions: usize) {
    let value_bytes = options.value_bytes;
    connections.send_all((keys * versions).div_ceil(PUTS_PER_TXN), move |txn| {
        let first = txn * PUTS_PER_TXN;
        put_txn((first..first + PUTS_PER_TXN).map(|i| i % keys), value_bytes)
    });
}

/// Returns the rate and the p99 of puts during a compaction, each divided by its value before the compaction. Also
/// returns the size of the store after a compaction, divided by the size of the keys and values.
pub fn compaction(options: &Options) -> Vec<Vec<f64>> {
    let keys = options.many_keys / (VERSIONS - 1);
    let clusters = Cluster::start_each(options, 1);
    let measure = |cluster| {
        let connections = Connections::open(cluster, CLIENTS);
        put_keys(&connections, options, keys, VERSIONS);
        options.settle();
        puts_during_compaction(options, cluster, &connections, keys)
    };
    let (rates, p99s) = clusters.iter().map(measure).unzip();

    // The puts during the measurement have replaced values, so some keys have old versions again. A second compaction
    // removes these versions.
    clusters.iter().for_each(Cluster::compact);
    let live_bytes = (keys * (key(0).len() + options.value_bytes)) as f64;
    let end = Instant::now() + options.wait_time(SPACE_TIMEOUT);
    let space_ratios = loop {
        let ratios: Vec<f64> = clusters.iter().map(|cluster| store_bytes(cluster.leader()) / live_bytes).collect();
        if Instant::now() >= end || ratios.iter().all(|ratio| *ratio <= SPACE_RATIO_MAX) {
            break ratios;
        }
        sleep(Duration::from_millis(100));
    };
    vec![rates, p99s, space_ratios]
}

/// Returns the rate and the p99 of puts during a compaction, divided by those before the compaction.
fn puts_during_compaction(options: &Options, cluster: &Cluster, connections: &Connections, keys: usize) -> (f64, f64) {
    let puts = calls(options.keys.min(keys), options.value_bytes, &[Operation::Put]);
    let period = options.total_time();
    let measure = |work: &dyn Fn()| Measurement::of(cluster, || closed_loop(connections, CLIENTS, &puts, work));
    let before = measure(&|| sleep(period));
    // Measure for at least one period, because a server can still free disk space after it has removed the revisions.
    let during = measure(&|| {
        let start = Instant::now();
        cluster.compact();
        sleep(period.saturating_sub(start.elapsed()));
    });
    (during.rate() / before.rate(), during.latencies.percentile_ms(99) / before.latencies.percentile_ms(99))
}
