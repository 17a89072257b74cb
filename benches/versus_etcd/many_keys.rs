//! Servers with many keys: memory, start, lists and compactions.

use std::time::{Duration, Instant};

use actd_client::pb::etcdserverpb::{RangeRequest, TxnRequest};
use common::{
    Client,
    calls::{Op, get_all, unconditional_txn},
};
use rustix::process::Signal;

use crate::{
    client::{Call, Connections, within_timeout},
    cluster::{Cluster, start_each},
    load::{Measurement, alternate, closed_loop, nanos_since, settle, sleep},
    options::Options,
    requests::{Operation, calls, key, put_request},
};

pub const PUTS_PER_TXN: usize = 100;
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
    let mut clusters = start_each(options, 1);
    let connections = Connections::open_each(&clusters, CLIENTS);
    connections.iter().for_each(|connections| put_keys(connections, options, options.many_keys, 1));
    settle(options);
    let memory = clusters.iter().map(|cluster| cluster.memory_bytes() / f64::from(1 << 20)).collect();

    let list = Call::new("/etcdserverpb.KV/Range", &get_all());
    let lists = alternate(options, &clusters, |server_index| {
        Measurement::of(&clusters[server_index], || {
            let start = Instant::now();
            connections[server_index].send(&list);
            vec![nanos_since(start)]
        })
    });
    let restart_times = clusters.iter_mut().map(|cluster| restart_seconds(cluster, Signal::TERM)).collect();
    vec![memory, lists.iter().map(|total| total.cpu_micros() / 1e6).collect(), restart_times]
}

/// Returns the time in seconds for the restart of a server that was killed right after it has written many keys.
pub fn restart_after_kill(options: &Options) -> Vec<Vec<f64>> {
    let measure = |program| {
        let mut cluster = Cluster::start(options, program, 1, &[]);
        put_keys(&Connections::open(&cluster, CLIENTS), options, options.many_keys, 1);
        restart_seconds(&mut cluster, Signal::KILL)
    };
    vec![options.programs().map(measure).collect()]
}

/// Stops the server with `signal` and starts it again. Returns the time from the start of the process to the response to
/// a linearizable get.
pub fn restart_seconds(cluster: &mut Cluster, signal: Signal) -> f64 {
    let server = &mut cluster.members[0];
    server.stop(signal);
    let start = Instant::now();
    server.restart();
    let request = RangeRequest { key: key(0).into(), ..Default::default() };
    let response = within_timeout(async { Client::connect(server).await.range(request).await });
    assert_eq!(response.expect("the get succeeds").count, 1, "the key exists after a restart");
    start.elapsed().as_secs_f64()
}

/// Writes all keys `versions` times, in transactions.
fn put_keys(connections: &Connections, options: &Options, keys: usize, versions: usize) {
    let value_bytes = options.value_bytes;
    connections.send_all((keys * versions).div_ceil(PUTS_PER_TXN), move |txn| {
        let first = txn * PUTS_PER_TXN;
        put_txn((first..first + PUTS_PER_TXN).map(|i| i % keys), value_bytes)
    });
}

/// Returns a transaction that puts all `keys`.
pub fn put_txn(keys: impl Iterator<Item = usize>, value_bytes: usize) -> Call {
    let puts = keys.map(|i| put_request(i, value_bytes).op());
    let txn: TxnRequest = unconditional_txn(puts.collect::<Vec<_>>());
    Call::new("/etcdserverpb.KV/Txn", &txn)
}

/// Returns the rate and the p99 of puts during a compaction, each divided by its value before the compaction. Also
/// returns the size of the store after a compaction, divided by the size of the keys and values.
pub fn compaction(options: &Options) -> Vec<Vec<f64>> {
    let keys = options.many_keys / (VERSIONS - 1);
    let clusters = start_each(options, 1);
    let measure = |cluster| {
        let connections = Connections::open(cluster, CLIENTS);
        put_keys(&connections, options, keys, VERSIONS);
        settle(options);
        puts_during_compaction(options, cluster, &connections, keys)
    };
    let (rates, p99s) = clusters.iter().map(measure).unzip();

    // The puts during the measurement have replaced values, so some keys have old versions again. A second compaction
    // removes these versions.
    clusters.iter().for_each(compact);
    let live_bytes = (keys * (key(0).len() + options.value_bytes)) as f64;
    let end = Instant::now() + options.wait_time(SPACE_TIMEOUT);
    let space_ratios = loop {
        let ratios: Vec<f64> = clusters.iter().map(|cluster| cluster.store_bytes() / live_bytes).collect();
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
    let period = options.args.round_time * options.args.rounds as u32;
    let measure = |work: &dyn Fn()| Measurement::of(cluster, || closed_loop(connections, CLIENTS, &puts, work));
    let mut before = measure(&|| sleep(period));
    // Measure for at least one period, because a server can still free disk space after it has removed the revisions.
    let mut during = measure(&|| {
        let start = Instant::now();
        compact(cluster);
        sleep(period.saturating_sub(start.elapsed()));
    });
    (during.rate() / before.rate(), during.latency_millis(99) / before.latency_millis(99))
}

/// Compacts all old revisions, and waits until the server has removed them.
pub fn compact(cluster: &Cluster) {
    within_timeout(async {
        let mut client = Client::connect(&cluster.members[0]).await;
        let revision = client.revision().await;
        client.compact(revision, true).await.expect("the compaction succeeds");
    });
}
