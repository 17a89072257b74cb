//! The rows of the results table, with the goals for `actd`.

use crate::{
    benchmark_tool,
    harness::Goal::{self, Any, AtLeast, AtMost, Ratio},
    harness::Options,
    harness::requests::Operation::{Get, HealthCheck, Put, SerializableGet},
    idle, locks,
    many_keys::{self, SPACE_RATIO_MAX},
    objects,
    requests::{self, MIXED},
    streams,
};

pub struct Row {
    pub name: &'static str,
    pub unit: &'static str,
    pub goal: Goal,
}

/// Rows that are measured together.
pub struct Section {
    pub rows: &'static [Row],
    pub measure: Measure,
}

/// Returns the results for each row, in the order of [`Options::programs`].
type Measure = fn(&Options) -> Vec<Vec<f64>>;

const fn section(rows: &'static [Row], measure: Measure) -> Section {
    Section { rows, measure }
}

const fn row(name: &'static str, unit: &'static str, goal: Goal) -> Row {
    Row { name, unit, goal }
}

pub const SECTIONS: &[Section] = &[
    section(
        &[row("idle server: CPU", "CPU µs/s", Ratio(0.25)), row("idle server: wake-ups", "per s", AtMost(20.0))],
        idle::cpu_and_wake_ups,
    ),
    section(&[row("health check by 100 clients", "CPU µs", Any)], |options| {
        requests::cpu(options, 1, 100, &[HealthCheck])
    }),
    section(&[row("health check by 1 client", "CPU µs", Any)], |options| requests::cpu(options, 1, 1, &[HealthCheck])),
    section(&[row("put by 100 clients", "CPU µs", Ratio(0.30))], |options| requests::cpu(options, 1, 100, &[Put])),
    section(
        &[row("put by 1 client", "CPU µs", Ratio(0.35)), row("put by 1 client: switches", "per put", Any)],
        requests::cpu_and_switches,
    ),
    section(&[row("put at 2000/s", "CPU µs", Ratio(0.40)), row("put at 2000/s: p99", "ms", Ratio(0.5))], |options| {
        requests::cpu_and_p99_at_rate(options, 2_000)
    }),
    section(&[row("get by 100 clients", "CPU µs", Ratio(0.18))], |options| requests::cpu(options, 1, 100, &[Get])),
    section(&[row("serializable get by 100 clients", "CPU µs", Ratio(0.22))], |options| {
        requests::cpu(options, 1, 100, &[SerializableGet])
    }),
    section(&[row("mixed by 100 clients", "CPU µs", Ratio(0.28))], |options| requests::cpu(options, 1, 100, MIXED)),
    section(&[row("lease renewal", "CPU µs", Ratio(0.40))], |options| streams::lease_cpu(options, 100)),
    section(&[row("watch event: 1000 streams", "CPU µs", Ratio(0.25))], |options| {
        streams::watch_cpu(options, 1_000, 1)
    }),
    section(&[row("watch event: 100 watchers/stream", "CPU µs", Ratio(0.15))], |options| {
        streams::watch_cpu(options, 1_000, 100)
    }),
    section(&[row("watch event: 8 KB, 200 clients", "CPU µs", Ratio(0.8))], |options| {
        streams::fan_out_cpu(options, 200, 8_000)
    }),
    section(&[row("watch event: 500 KB, 200 clients", "CPU µs", Ratio(0.8))], |options| {
        streams::fan_out_cpu(options, 200, 500_000)
    }),
    section(
        &[
            row("pods: create", "CPU µs", Ratio(0.8)),
            row("pods: update", "CPU µs", Ratio(0.8)),
            row("pods: get", "CPU µs", Ratio(1.0)),
            row("pods: list in pages", "CPU µs", Ratio(0.8)),
            row("pods: list by namespace", "CPU µs", Ratio(0.8)),
            row("pods: list only keys", "CPU µs", Ratio(0.8)),
            row("pods: list Leases among them", "CPU µs", Ratio(0.8)),
            row("pods: catch up", "CPU µs", Ratio(0.8)),
            row("pods: catch up by namespace", "CPU µs", Ratio(0.8)),
            row("pods: hash", "CPU µs", Any),
            row("pods: save a snapshot", "CPU µs", Any),
        ],
        objects::pods,
    ),
    section(&[row("Events: list by namespace", "CPU µs", Ratio(1.25))], objects::events),
    section(&[row("lock with 10 waiters", "CPU µs", Ratio(0.8))], |options| locks::hand_over_cpu(options, 10)),
    section(&[row("lock with 10,000 waiters", "CPU µs", Ratio(0.25))], |options| {
        locks::hand_over_cpu(options, 10_000)
    }),
    section(&[row("scrape of the metrics", "CPU µs", Any)], idle::scrape_cpu),
    section(&[row("put beside idle streams", "× without", AtMost(1.1))], idle::put_beside_streams),
    section(&[row("benchmark: lease-keepalive", "CPU µs", Ratio(0.40))], benchmark_tool::lease_keepalive),
    section(&[row("benchmark: watch-latency", "CPU µs", Ratio(0.40))], benchmark_tool::watch_latency),
    section(&[row("benchmark: watch-get", "CPU µs", Ratio(0.40))], benchmark_tool::watch_get),
    section(
        &[
            row("compaction: put rate", "× before", AtLeast(0.95)),
            row("compaction: put p99", "× before", AtMost(1.2)),
            row("compaction: disk afterwards", "× data", AtMost(SPACE_RATIO_MAX)),
        ],
        many_keys::compaction,
    ),
    section(
        &[row("memory: idle server", "MiB", AtMost(30.0)), row("memory: idle watch stream", "KiB", AtMost(4.0))],
        idle::memory,
    ),
    section(
        &[
            row("many keys: memory", "MiB", AtMost(200.0)),
            row("many keys: list all", "CPU s", Ratio(0.25)),
            row("many keys: restart", "s", AtMost(0.5)),
        ],
        many_keys::large_store,
    ),
    section(&[row("many keys: restart after kill", "s", AtMost(0.5))], many_keys::restart_after_kill),
    section(
        &[
            row("3 members: put by 100 clients", "CPU µs", Ratio(0.40)),
            row("3 members: log syncs/1000 puts", "per member", AtMost(35.0)),
        ],
        requests::cpu_and_log_syncs,
    ),
    section(&[row("3 members: put by 1 client", "CPU µs", Ratio(0.45))], |options| {
        requests::cpu(options, 3, 1, &[Put])
    }),
    section(&[row("3 members: get by 100 clients", "CPU µs", Ratio(0.35))], |options| {
        requests::cpu(options, 3, 100, &[Get])
    }),
    section(&[row("3 members: late with 1 MiB values", "events", AtMost(0.0))], requests::late_heartbeats),
];
