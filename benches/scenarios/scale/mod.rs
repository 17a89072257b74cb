//! Shows how one server behaves with very much data, many revisions, streams or leases, while a new member joins,
//! and with a continuous backup.

mod backup;
mod data;
mod leases;
mod new_member;
mod revisions;
mod streams;

use crate::harness::{Cluster, NO_QUOTA, Options, Scenario};

const ROWS: [Scenario; 7] = [
    ("data", data::measure),
    ("revisions", revisions::measure),
    ("streams", streams::measure),
    ("leases", leases::measure),
    ("new member", new_member::measure),
    ("backup: cpu", backup::measure_cpu),
    ("backup: restore", backup::measure_restore),
];

pub fn run(options: &Options) {
    for (_, measure) in ROWS.iter().filter(|(name, _)| options.selects(name)) {
        measure(options);
    }
}

/// Starts a cluster without a limit on the size of its data.
fn start_cluster(options: &Options, members: usize) -> Cluster {
    Cluster::start(options, &options.actd, members, &[NO_QUOTA])
}

fn large_value_bytes(options: &Options) -> usize {
    options.number("--large-value-bytes", 10_000, 65_536)
}
