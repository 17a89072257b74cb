//! One row for each knob of an actor: a load in which the knob matters, at its default and at other values.
//! Only `unsynced_bytes` has none: `slow_disks` shows what it does.
//!
//! Each value gets a new cluster, in which nothing else is changed. `--out DIR` draws the plots of the tuning guide.

mod loads;
mod plot;
mod scarce;

use std::{fs, path::PathBuf, process::Command};

use crate::harness::{
    Cluster,
    Column::{Number, Text},
    NO_QUOTA, Options, Table, format_number,
};

struct Row {
    actor: &'static str,
    key: &'static str,
    /// The first one is the default.
    values: &'static [&'static str],
    /// What the other values improve, and what this costs.
    gain: &'static str,
    price: &'static str,
    /// Returns the gain and the price, or what this machine lacks.
    measure: fn(&Run) -> Result<[f64; 2], String>,
}

const ROWS: [Row; 8] = [
    Row {
        actor: "raft",
        key: "queue_delay",
        values: &["default", "50ms", "10ms", "1ms"],
        gain: "quiet client: p99, ms",
        price: "busy client: writes/s",
        measure: loads::busy_and_quiet_client,
    },
    Row {
        actor: "raft",
        key: "gate_timeout",
        values: &["default", "500ms", "100ms", "20ms"],
        gain: "accepted writes: p99, ms",
        price: "errors, %",
        measure: loads::twice_as_many_writes,
    },
    Row {
        actor: "wal",
        key: "syncs_per_second",
        values: &["default", "200", "100", "50"],
        gain: "neighbour's syncs: p99, ms",
        price: "writes: p50, ms",
        measure: loads::volume_with_few_iops,
    },
    Row {
        actor: "peer",
        key: "unacknowledged_bytes",
        values: &["default", "1MiB", "128KiB", "16KiB"],
        gain: "writes: p50, ms",
        price: "catching up, s",
        measure: loads::member_catches_up_over_a_narrow_link,
    },
    Row {
        actor: "apply",
        key: "compaction_percent",
        values: &["default", "20", "unlimited"],
        gain: "compaction, s",
        price: "writes: p99, ms",
        measure: loads::compaction,
    },
    Row {
        actor: "watch_hub",
        key: "catch_up_percent",
        values: &["default", "30", "10"],
        gain: "new events: p99, ms",
        price: "catching up, s",
        measure: loads::watchers_from_an_old_revision,
    },
    Row {
        actor: "lease_expirer",
        key: "revocations_per_second",
        values: &["default", "20000", "5000"],
        gain: "writes: p99, ms",
        price: "last key is late by, s",
        measure: loads::leases_end_at_once,
    },
    Row {
        actor: "snapshotter",
        key: "bytes_per_second",
        values: &["default", "20MB", "10MB"],
        gain: "writes: p99, ms",
        price: "joining, s",
        measure: loads::member_joins_over_a_narrow_link,
    },
];

/// The measurement of one value.
pub struct Run<'a> {
    options: &'a Options,
    actor: &'a str,
    setting: String,
}

impl Run<'_> {
    /// Starts a cluster, and sets the knob as an operator would.
    fn start(&self, members: usize) -> Cluster {
        self.start_with(self.options, members)
    }

    fn start_with(&self, options: &Options, members: usize) -> Cluster {
        let cluster = Cluster::start(options, &options.actd, members, &[NO_QUOTA]);
        if self.setting.ends_with("=default") {
            return cluster;
        }
        let mut tool = Command::new(options.actd.with_file_name("actdctl"));
        tool.args(["--endpoints", &cluster.leader().endpoint(), "limit", "actor", self.actor, &self.setting]);
        let output = tool.output().expect("actdctl is beside actd");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        cluster
    }
}

pub fn run(options: &Options) {
    for row in ROWS.iter().filter(|row| options.selects(row.key)) {
        let title = format!("{} {}", row.actor, row.key);
        let columns = [Text(&title, title.len()), Number(row.gain, row.gain.len()), Number(row.price, row.price.len())];
        let (mut table, mut results) = (Table::begin(&columns), Vec::new());
        let values = options.value::<String>("--values");
        let values = values.as_ref().map_or(row.values.to_vec(), |values| values.split(',').collect());
        for value in values.into_iter().take(options.pick(2, usize::MAX)) {
            let run = Run { options, actor: row.actor, setting: format!("{}={value}", row.key) };
            let rounds: Result<Vec<_>, _> = (0..options.rounds).map(|_| (row.measure)(&run)).collect();
            let Ok(mut rounds) = rounds.inspect_err(|reason| println!("skipped: {reason}")) else { break };
            let result = [0, 1].map(|side| {
                rounds.sort_by(|a, b| a[side].total_cmp(&b[side]));
                rounds[rounds.len() / 2][side]
            });
            table.add(&[value.to_owned(), format_number(result[0]), format_number(result[1])]);
            results.push((value, result));
        }
        if let Some(dir) = options.value::<PathBuf>("--out").filter(|_| !results.is_empty()) {
            let svg = plot::svg([row.gain, row.price], &results);
            fs::write(dir.join(format!("{}.svg", row.key)), svg).expect("write the plot");
        }
    }
}
