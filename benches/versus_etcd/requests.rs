//! Puts and gets, in closed and open loops.

use std::sync::Arc;

use crate::harness::requests::{
    Operation::{self, Get, Put},
    calls, put,
};
use crate::harness::{
    Call, Cluster, Connections, Latencies, Measurement, Options, closed_loop, cpu_micros, measure_rounds, open_loop,
    sleep,
};
use crate::plot::Point;

/// A server is overloaded if its median latency exceeds this value. An overloaded server is not measured at higher
/// rates.
const OVERLOADED_MILLIS: f64 = 100.0;

pub const MIXED: &[Operation] = &[Put, Get, Get, Get];

/// CPU time per operation, with clients in a closed loop.
pub fn cpu(options: &Options, members: usize, clients: usize, operations: &[Operation]) -> Vec<Vec<f64>> {
    let calls = calls(options.keys, options.value_bytes, operations);
    let (totals, _) = measure_and_count(options, members, clients, &calls, &[]);
    vec![cpu_micros(&totals)]
}

/// CPU time and context switches per put of one client.
pub fn cpu_and_switches(options: &Options) -> Vec<Vec<f64>> {
    let calls = calls(options.keys, options.value_bytes, &[Put]);
    let (totals, _) = measure_and_count(options, 1, 1, &calls, &[]);
    vec![cpu_micros(&totals), totals.iter().map(Measurement::switches).collect()]
}

/// CPU time per put of 100 clients in a cluster of three, and how often each member syncs its log per 1,000 puts.
pub fn cpu_and_log_syncs(options: &Options) -> Vec<Vec<f64>> {
    const MEMBERS: usize = 3;
    let calls = calls(options.keys, options.value_bytes, &[Put]);
    let (totals, syncs) =
        measure_and_count(options, MEMBERS, 100, &calls, &["etcd_disk_wal_fsync_duration_seconds_count"]);
    let syncs =
        syncs.iter().zip(&totals).map(|(syncs, total)| syncs / MEMBERS as f64 * 1_000.0 / total.operations as f64);
    vec![cpu_micros(&totals), syncs.collect()]
}

/// Number of heartbeats that leaders have sent too late, and of new leaders, while 10 clients put values of 1 MiB.
pub fn late_heartbeats(options: &Options) -> Vec<Vec<f64>> {
    const METRICS: [&str; 2] = ["etcd_server_heartbeat_send_failures_total", "etcd_server_leader_changes_seen_total"];
    let calls = calls(100, 1 << 20, &[Put]);
    vec![measure_and_count(options, 3, 10, &calls, &METRICS).1]
}

/// Runs clients in a closed loop. Also returns by how much `metrics` have grown, as the sum of all members.
fn measure_and_count(
    options: &Options,
    members: usize,
    clients: usize,
    calls: &Arc<[Call]>,
    metrics: &[&str],
) -> (Vec<Measurement>, Vec<f64>) {
    let clusters = Cluster::start_each(options, members);
    let connections = Connections::open_each(&clusters, clients);
    connections.iter().for_each(|connections| put_all_keys(connections, options));
    let read_metrics = |cluster: &Cluster| {
        let values = cluster.members.iter().flat_map(|member| metrics.iter().map(|name| member.metric(name)));
        values.map(|value| value.expect("the metric exists")).sum::<f64>()
    };
    let before: Vec<f64> = clusters.iter().map(read_metrics).collect();
    let round = |i: usize| closed_loop(&connections[i], clients, calls, || sleep(options.round_time));
    let totals = measure_rounds(options, &clusters, round);
    (totals, clusters.iter().zip(before).map(|(cluster, before)| read_metrics(cluster) - before).collect())
}

fn put_all_keys(connections: &Connections, options: &Options) {
    let value_bytes = options.value_bytes;
    connections.send_all(options.keys, move |i| put(i, value_bytes));
}

/// CPU time per put, and the p99 of the latency in milliseconds, with `rate` puts per second in an open loop.
pub fn cpu_and_p99_at_rate(options: &Options, rate: usize) -> Vec<Vec<f64>> {
    let totals = puts_at_rates(options, &[rate]).pop().expect("one result for each rate");
    vec![cpu_micros(&totals), totals.iter().map(|total| total.latencies.percentile_ms(99)).collect()]
}

/// Latency of puts at each rate in `--rates`, for each server.
pub fn latencies_over_load(options: &Options) -> Vec<Vec<Point>> {
    let rates = options.list("--rates", options.pick("100,200", "500,1000,2000,4000,8000,16000,32000"));
    let mut points: Vec<_> = options.programs().map(|_| Vec::new()).collect();
    for (rate, totals) in rates.iter().zip(puts_at_rates(options, &rates)) {
        for (points, total) in points.iter_mut().zip(totals).filter(|(_, total)| total.operations > 0) {
            let [p50, p99] = [50, 99].map(|percent| total.latencies.percentile_ms(percent));
            points.push(Point { rate: *rate, p50, p99 });
        }
    }
    points
}

/// Measures puts in an open loop. Results are empty for a server that was overloaded by a lower rate.
fn puts_at_rates(options: &Options, rates: &[usize]) -> Vec<Vec<Measurement>> {
    let calls = calls(options.keys, options.value_bytes, &[Put]);
    let clusters = Cluster::start_each(options, 1);
    let connections = Connections::open_each(&clusters, usize::MAX);
    connections.iter().for_each(|connections| put_all_keys(connections, options));
    let mut overloaded = vec![false; clusters.len()];
    let mut measure = |rate: &usize| {
        let totals = measure_rounds(options, &clusters, |i| {
            if overloaded[i] {
                Latencies::default()
            } else {
                open_loop(&connections[i], *rate, &calls, options.round_time)
            }
        });
        for (overloaded, total) in overloaded.iter_mut().zip(&totals) {
            *overloaded |= total.latencies.percentile_ms(50) > OVERLOADED_MILLIS;
        }
        totals
    };
    rates.iter().map(&mut measure).collect()
}
