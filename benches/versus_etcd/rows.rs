//! The rows of the results table, with the goals for `actd`.

use crate::{
    benchmark_tool, idle,
    many_keys::{self, SPACE_RATIO_MAX},
    options::Options,
    requests::{
        self, MIXED,
        Operation::{Get, HealthCheck, Put, SerializableGet},
    },
    streams,
};

pub struct Row {
    pub name: &'static str,
    pub unit: &'static str,
    pub goal: Goal,
}

#[derive(Clone, Copy)]
pub enum Goal {
    /// Maximum of the ratio actd ÷ etcd.
    Ratio(f64),
    /// Maximum of the result of `actd`.
    AtMost(f64),
    /// Minimum of the result of `actd`.
    AtLeast(f64),
    Any,
}

use Goal::{Any, AtLeast, AtMost, Ratio};

/// Rows that are measured together.
pub struct Section {
    pub rows: &'static [Row],
    /// Returns the results for each row, in the order of [`Options::programs`].
    pub measure: fn(&Options) -> Vec<Vec<f64>>,
}

const fn row(name: &'static str, unit: &'static str, goal: Goal) -> Row {
    Row { name, unit, goal }
}

pub const SECTIONS: &[Section] = &[
    Section {
        rows: &[row("idle server: CPU", "CPU µs/s", Ratio(0.25)), row("idle server: wake-ups", "per s", AtMost(20.0))],
        measure: idle::cpu_and_wake_ups,
    },
    Section {
        rows: &[row("health check by 100 clients", "CPU µs", Any)],
        measure: |options| requests::cpu(options, 1, 100, &[HealthCheck]),
    },
    Section {
        rows: &[row("health check by 1 client", "CPU µs", Any)],
        measure: |options| requests::cpu(options, 1, 1, &[HealthCheck]),
    },
    Section {
        rows: &[row("put by 100 clients", "CPU µs", Ratio(0.30))],
        measure: |options| requests::cpu(options, 1, 100, &[Put]),
    },
    Section {
        rows: &[row("put by 1 client", "CPU µs", Ratio(0.35)), row("put by 1 client: switches", "per put", Any)],
        measure: requests::cpu_and_switches,
    },
    Section {
        rows: &[row("put at 2000/s", "CPU µs", Ratio(0.40)), row("put at 2000/s: p99", "ms", Ratio(0.5))],
        measure: |options| requests::cpu_and_p99_at_rate(options, 2_000),
    },
    Section {
        rows: &[row("get by 100 clients", "CPU µs", Ratio(0.18))],
        measure: |options| requests::cpu(options, 1, 100, &[Get]),
    },
    Section {
        rows: &[row("serializable get by 100 clients", "CPU µs", Ratio(0.22))],
        measure: |options| requests::cpu(options, 1, 100, &[SerializableGet]),
    },
    Section {
        rows: &[row("mixed by 100 clients", "CPU µs", Ratio(0.28))],
        measure: |options| requests::cpu(options, 1, 100, MIXED),
    },
    Section {
        rows: &[row("lease renewal", "CPU µs", Ratio(0.40))],
        measure: |options| streams::lease_cpu(options, 100),
    },
    Section {
        rows: &[row("watch event: 1000 streams", "CPU µs", Ratio(0.25))],
        measure: |options| streams::watch_cpu(options, 1_000, 1),
    },
    Section {
        rows: &[row("watch event: 100 watchers/stream", "CPU µs", Ratio(0.15))],
        measure: |options| streams::watch_cpu(options, 1_000, 100),
    },
    Section { rows: &[row("put beside idle streams", "× without", AtMost(1.1))], measure: idle::put_beside_streams },
    Section {
        rows: &[row("benchmark: lease-keepalive", "CPU µs", Ratio(0.40))],
        measure: benchmark_tool::lease_keepalive,
    },
    Section {
        rows: &[row("benchmark: watch-latency", "CPU µs", Ratio(0.40))], measure: benchmark_tool::watch_latency
    },
    Section { rows: &[row("benchmark: watch-get", "CPU µs", Ratio(0.40))], measure: benchmark_tool::watch_get },
    Section {
        rows: &[
            row("compaction: put rate", "× before", AtLeast(0.95)),
            row("compaction: put p99", "× before", AtMost(1.2)),
            row("compaction: disk afterwards", "× data", AtMost(SPACE_RATIO_MAX)),
        ],
        measure: many_keys::compaction,
    },
    Section {
        rows: &[row("memory: idle server", "MiB", AtMost(30.0)), row("memory: idle watch stream", "KiB", AtMost(4.0))],
        measure: idle::memory,
    },
    Section {
        rows: &[
            row("many keys: memory", "MiB", AtMost(200.0)),
            row("many keys: list all", "CPU s", Ratio(0.25)),
            row("many keys: restart", "s", AtMost(0.5)),
        ],
        measure: many_keys::large_store,
    },
    Section { rows: &[row("many keys: restart after kill", "s", AtMost(0.5))], measure: many_keys::restart_after_kill },
    Section {
        rows: &[
            row("3 members: put by 100 clients", "CPU µs", Ratio(0.40)),
            row("3 members: log syncs/1000 puts", "per member", AtMost(35.0)),
        ],
        measure: requests::cpu_and_log_syncs,
    },
    Section {
        rows: &[row("3 members: put by 1 client", "CPU µs", Ratio(0.45))],
        measure: |options| requests::cpu(options, 3, 1, &[Put]),
    },
    Section {
        rows: &[row("3 members: get by 100 clients", "CPU µs", Ratio(0.35))],
        measure: |options| requests::cpu(options, 3, 100, &[Get]),
    },
    Section {
        rows: &[row("3 members: late with 1 MiB values", "events", AtMost(0.0))],
        measure: requests::late_heartbeats,
    },
];
