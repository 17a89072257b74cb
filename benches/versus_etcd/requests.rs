//! Puts and gets, in closed and open loops.

use std::sync::Arc;

use actd_client::pb::{
    etcdserverpb::{PutRequest, RangeRequest},
    health::HealthCheckRequest,
};
use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{
    client::{Call, Connections},
    cluster::{Cluster, start_each},
    load::{Measurement, alternate, closed_loop, cpu_micros, open_loop, sleep},
    options::Options,
    plot::Point,
};

/// A server is overloaded if its median latency exceeds this value. An overloaded server is not measured at higher
/// rates.
const OVERLOADED_MILLIS: f64 = 100.0;

#[derive(Clone, Copy)]
pub enum Operation {
    Put,
    Get,
    SerializableGet,
    /// A call without any work. It shows what gRPC alone costs.
    HealthCheck,
}

use Operation::{Get, Put};

pub const MIXED: &[Operation] = &[Put, Get, Get, Get];

pub fn key(i: usize) -> String {
    format!("/bench/{i:08}")
}

/// Returns a put with a random value, so that no store can compress it.
pub fn put_request(i: usize, value_bytes: usize) -> PutRequest {
    let mut value = vec![0; value_bytes];
    StdRng::seed_from_u64(i as u64).fill_bytes(&mut value);
    PutRequest { key: key(i).into(), value: value.into(), ..Default::default() }
}

pub fn put(i: usize, value_bytes: usize) -> Call {
    Call::new("/etcdserverpb.KV/Put", &put_request(i, value_bytes))
}

pub fn get(i: usize, serializable: bool) -> Call {
    Call::new("/etcdserverpb.KV/Range", &RangeRequest { key: key(i).into(), serializable, ..Default::default() })
}

/// Returns one request for each key. The operations take turns.
pub fn calls(keys: usize, value_bytes: usize, operations: &[Operation]) -> Arc<[Call]> {
    let call = |i| match operations[i % operations.len()] {
        Put => put(i, value_bytes),
        Get => get(i, false),
        Operation::SerializableGet => get(i, true),
        Operation::HealthCheck => Call::new("/grpc.health.v1.Health/Check", &HealthCheckRequest::default()),
    };
    (0..keys).map(call).collect()
}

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
    let clusters = start_each(options, members);
    let connections = Connections::open_each(&clusters, clients);
    connections.iter().for_each(|connections| put_all_keys(connections, options));
    let read_metrics = |cluster: &Cluster| {
        let values = cluster.members.iter().flat_map(|member| metrics.iter().map(|name| member.metric(name)));
        values.map(|value| value.expect("the metric exists")).sum::<f64>()
    };
    let before: Vec<f64> = clusters.iter().map(read_metrics).collect();
    let totals = alternate(options, &clusters, |server_index| {
        Measurement::of(&clusters[server_index], || {
            closed_loop(&connections[server_index], clients, calls, || sleep(options.args.round_time))
        })
    });
    (totals, clusters.iter().zip(before).map(|(cluster, before)| read_metrics(cluster) - before).collect())
}

fn put_all_keys(connections: &Connections, options: &Options) {
    let value_bytes = options.value_bytes;
    connections.send_all(options.keys, move |i| put(i, value_bytes));
}

/// CPU time per put, and the p99 of the latency in milliseconds, with `rate` puts per second in an open loop.
pub fn cpu_and_p99_at_rate(options: &Options, rate: usize) -> Vec<Vec<f64>> {
    let mut totals = puts_at_rates(options, &[rate]).pop().expect("one result for each rate");
    vec![cpu_micros(&totals), totals.iter_mut().map(|total| total.latency_millis(99)).collect()]
}

/// Latency of puts at each rate in `options.rates`, for each server.
pub fn latencies_over_load(options: &Options) -> Vec<Vec<Point>> {
    let mut points: Vec<_> = options.programs().map(|_| Vec::new()).collect();
    for (rate, totals) in options.rates.iter().zip(puts_at_rates(options, &options.rates)) {
        for (points, mut total) in points.iter_mut().zip(totals).filter(|(_, total)| total.operations > 0) {
            points.push(Point { rate: *rate, p50: total.latency_millis(50), p99: total.latency_millis(99) });
        }
    }
    points
}

/// Measures puts in an open loop. Results are empty for a server that was overloaded by a lower rate.
fn puts_at_rates(options: &Options, rates: &[usize]) -> Vec<Vec<Measurement>> {
    let calls = calls(options.keys, options.value_bytes, &[Put]);
    let clusters = start_each(options, 1);
    let connections = Connections::open_each(&clusters, usize::MAX);
    connections.iter().for_each(|connections| put_all_keys(connections, options));
    let mut overloaded = vec![false; clusters.len()];
    let mut measure = |rate: &usize| {
        let mut totals = alternate(options, &clusters, |server_index| match overloaded[server_index] {
            true => Measurement::default(),
            false => Measurement::of(&clusters[server_index], || {
                open_loop(&connections[server_index], *rate, &calls, options.args.round_time)
            }),
        });
        for (overloaded, total) in overloaded.iter_mut().zip(&mut totals) {
            *overloaded |= total.latency_millis(50) > OVERLOADED_MILLIS;
        }
        totals
    };
    rates.iter().map(&mut measure).collect()
}
