//! What clients notice when the leader fails, and whether a healthy leader stays, compared with etcd. See
//! `benches/scenarios.md`.

mod cluster;
mod faults;
mod kubernetes;
mod load;
mod network;
mod stability;

// Parts of other benchmarks.
#[allow(dead_code)]
#[path = "../kubernetes/api.rs"]
mod api;
#[path = "../comparison/mod.rs"]
mod comparison;
#[allow(dead_code)]
#[path = "../kubernetes/control_plane.rs"]
mod control_plane;
#[allow(dead_code)]
#[path = "../storms/disk.rs"]
mod disk;
#[allow(dead_code)]
#[path = "../kubernetes/programs.rs"]
mod programs;
#[allow(dead_code)]
#[path = "../storms/storm.rs"]
mod storm;

use std::{path::PathBuf, thread, time::Duration};

use cluster::Setup;
use comparison::{Args, format_number};
use control_plane::sleep;
use network::Link;
use rustix::process::Signal;

const DISTANT: Setup = Setup::ThreeWith(Link { delay_ms: 30, jitter_ms: 0, loss: 0.0 });
const LOSSY: Setup = Setup::ThreeWith(Link { delay_ms: 30, jitter_ms: 20, loss: 0.01 });

/// Prints its results. The error says why the row cannot run on this machine.
type Row = fn(&Run) -> Result<(), String>;

const ROWS: [(&str, Row); 11] = [
    ("crash-plain", |run| faults::lose_leader(run, Setup::Three, Signal::KILL)),
    ("silence-plain", |run| faults::lose_leader(run, Setup::Three, Signal::STOP)),
    ("crash-tls", |run| faults::lose_leader(run, Setup::FiveWithTls, Signal::KILL)),
    ("silence-tls", |run| faults::lose_leader(run, Setup::FiveWithTls, Signal::STOP)),
    ("crash-distant", |run| faults::lose_leader(run, DISTANT, Signal::KILL)),
    ("silence-distant", |run| faults::lose_leader(run, DISTANT, Signal::STOP)),
    ("slow-disk", faults::slow_disk),
    ("storms", stability::storms),
    ("lossy", |run| stability::light_load(run, LOSSY)),
    ("idle", stability::idle),
    ("kubernetes", kubernetes::crashes),
];

/// The settings for one row with one server.
struct Run<'a> {
    args: &'a Args,
    program: PathBuf,
    is_actd: bool,
}

fn main() {
    let args = Args::without_etcd();
    if args.tiny && common::find_tool("go").is_none() {
        println!("skipped: no `go` on PATH");
        return;
    }
    load::build();
    println!("{}", comparison::processor());
    let list = |option, tiny: &str, usual| args.text(option).unwrap_or(if args.tiny { tiny } else { usual }.to_owned());
    // Each row needs seconds to start its cluster, so a run with small inputs has only two.
    let rows = list("--rows", "silence-plain,lossy", "");
    let servers = list("--servers", "actd", "actd,etcd");
    for (name, row) in ROWS.into_iter().filter(|(name, _)| rows.split(',').any(|part| name.contains(part))) {
        for server in servers.split(',') {
            let program = match server {
                "actd" => args.actd.clone(),
                "etcd" => Args::parse().etcd,
                _ => panic!("--servers {servers}: expected actd or etcd"),
            };
            println!("\n{name}, {server}");
            let run = Run { args: &args, program, is_actd: server == "actd" };
            // A row can move its thread to another network namespace.
            if let Err(reason) = thread::scope(|scope| scope.spawn(|| row(&run)).join().expect("the row succeeds")) {
                println!("  skipped: {reason}");
            }
        }
    }
}

impl Run<'_> {
    fn faults(&self) -> usize {
        self.args.number("--faults", 1, if self.is_actd { 20 } else { 5 })
    }

    /// The value of `--seconds`.
    fn duration(&self, default_seconds: u64) -> Duration {
        let is_set = self.args.tiny || self.args.has("--seconds");
        if is_set { self.args.round_time } else { Duration::from_secs(default_seconds) }
    }

    /// Waits, but only briefly in a run with small inputs.
    fn wait(&self, seconds: f64) {
        sleep(Duration::from_secs_f64(if self.args.tiny { 0.1 } else { seconds }));
    }
}

/// Returns a percentile by nearest rank, in milliseconds.
fn percentile_ms(seconds: impl IntoIterator<Item = f64>, percent: usize) -> f64 {
    let mut sorted: Vec<f64> = seconds.into_iter().collect();
    sorted.sort_by(f64::total_cmp);
    sorted.get((sorted.len() * percent).div_ceil(100).saturating_sub(1)).map_or(f64::NAN, |seconds| seconds * 1e3)
}

fn print_distribution(name: &str, seconds: impl IntoIterator<Item = f64> + Clone) {
    let [median, p90, max] = [50, 90, 100].map(|percent| format_number(percentile_ms(seconds.clone(), percent)));
    println!("  {name:<24} median {median:>5}   p90 {p90:>5}   max {max:>5} ms");
}
