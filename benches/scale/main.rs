//! Shows how one server behaves with very much data, many revisions, streams or leases, while a new member joins,
//! and with a continuous backup. See `benches/scenarios.md`.

mod backup;
#[allow(dead_code)]
#[path = "../versus_etcd/client.rs"]
mod client;
#[allow(dead_code)]
#[path = "../versus_etcd/cluster.rs"]
mod cluster;
#[path = "../comparison/mod.rs"]
mod comparison;
mod data;
mod fan_out;
mod leases;
#[allow(dead_code)]
#[path = "../versus_etcd/load.rs"]
mod load;
#[allow(dead_code)]
#[path = "../versus_etcd/many_keys.rs"]
mod many_keys;
mod new_member;
#[allow(dead_code)]
#[path = "../versus_etcd/options.rs"]
mod options;
#[allow(dead_code)]
#[path = "../versus_etcd/plot.rs"]
mod plot;
mod probe;
#[allow(dead_code)]
#[path = "../versus_etcd/requests.rs"]
mod requests;
mod revisions;
#[allow(dead_code)]
#[path = "../versus_etcd/streams.rs"]
mod streams;

use std::time::Duration;

use cluster::Cluster;
use comparison::{Args, format_number};
use options::Options;

const MIB: f64 = 1_048_576.0;
/// A server must start within this time, even with very much data.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs one of the measurements in [`ROWS`] and prints its results.
type Measure = fn(&Options);

const ROWS: [(&str, Measure); 7] = [
    ("data", data::measure),
    ("revisions", revisions::measure),
    ("streams", fan_out::measure),
    ("leases", leases::measure),
    ("new member", new_member::measure),
    ("backup: cpu", backup::measure_cpu),
    ("backup: restore", backup::measure_restore),
];

fn main() {
    let options = Options::new(Args::without_etcd());
    println!("| {:<60} | {:>9} | {:<8} | {:<7} | met |", "result", "actd", "unit", "goal");
    println!("|---|---:|---|---|---|");
    for (_, measure) in ROWS.iter().filter(|(name, _)| options.selects(name)) {
        measure(&options);
    }
}

/// Starts a cluster without a limit on the size of its data.
fn start_cluster(options: &Options, members: usize) -> Cluster {
    let mut cluster = Cluster::start(options, &options.args.actd, members, &[NO_QUOTA]);
    cluster.members.iter_mut().for_each(|server| server.start_timeout = START_TIMEOUT);
    cluster
}

/// Maximum of the resident memory of the leader since the last call.
fn peak_memory_bytes(cluster: &Cluster) -> f64 {
    let peak = cluster.memory("VmHWM:");
    // Writing 5 to this file resets the maximum. See `man proc_pid_clear_refs`.
    std::fs::write(format!("/proc/{}/clear_refs", cluster.members[0].pid()), "5").expect("the server is running");
    peak
}

const NO_QUOTA: &str = "--quota-backend-bytes=-1";

enum Goal {
    Any,
    AtMost(f64),
    AtLeast(f64),
}

/// Prints one result as a line of the table.
fn report(name: &str, value: f64, unit: &str, goal: Goal) {
    let (goal, met) = match goal {
        Goal::Any => (String::new(), ""),
        Goal::AtMost(max) => (format!("≤ {max}"), if value <= max { "yes" } else { "no" }),
        Goal::AtLeast(min) => (format!("≥ {min}"), if value >= min { "yes" } else { "no" }),
    };
    println!("| {name:<60} | {:>9} | {unit:<8} | {goal:<7} | {met:<3} |", format_number(value));
}
