//! What clients notice when the leader fails, and whether a healthy leader stays, compared with etcd. See
//! `benches/RUNNING.md`.

mod comparison;
mod faults;
#[path = "../harness/mod.rs"]
mod harness;
mod kubernetes;
mod load;
mod stability;

use std::{path::PathBuf, thread, time::Duration};

use harness::{
    Cluster, Column::Number, Column::Text, Latencies, Options, Setup, Table, format_number, network::Link, processor,
    sleep,
};
use rustix::process::Signal;

const DISTANT: Setup = Setup::ThreeWith(Link { delay_ms: 30, jitter_ms: 0, loss: 0.0 });
const LOSSY: Setup = Setup::ThreeWith(Link { delay_ms: 30, jitter_ms: 20, loss: 0.01 });

/// Prints its results. The error says why the row cannot run on this machine.
type Row = fn(&Run) -> Result<(), String>;

const ROWS: [(&str, Row); 10] = [
    ("crash-plain", |run| faults::lose_leader(run, Setup::Three, Signal::KILL)),
    ("silence-plain", |run| faults::lose_leader(run, Setup::Three, Signal::STOP)),
    ("crash-tls", |run| faults::lose_leader(run, Setup::FiveWithTls, Signal::KILL)),
    ("silence-tls", |run| faults::lose_leader(run, Setup::FiveWithTls, Signal::STOP)),
    ("crash-distant", |run| faults::lose_leader(run, DISTANT, Signal::KILL)),
    ("silence-distant", |run| faults::lose_leader(run, DISTANT, Signal::STOP)),
    ("storms", stability::storms),
    ("lossy", |run| stability::light_load(run, LOSSY)),
    ("idle", stability::idle),
    ("kubernetes", kubernetes::crashes),
];

/// Each row needs seconds to start its cluster, so a run with small inputs has only these by default.
const TINY_ROWS: [&str; 3] = ["beside-etcd", "silence-plain", "lossy"];

/// The settings for one row with one server.
struct Run<'a> {
    options: &'a Options,
    program: PathBuf,
    is_actd: bool,
}

fn main() {
    let options = Options::parse();
    if options.tiny && common::find_tool("go").is_none() {
        println!("skipped: no `go` on PATH");
        return;
    }
    load::build();
    println!("{}", processor());
    let is_short_check = options.tiny && !options.has("--rows");
    let is_selected = |name| if is_short_check { TINY_ROWS.contains(&name) } else { options.selects(name) };
    if is_selected("beside-etcd") {
        comparison::print_table(&options);
    }
    for (name, row) in ROWS.into_iter().filter(|(name, _)| is_selected(*name)) {
        for server in options.list::<String>("--servers", options.pick("actd", "actd,etcd")) {
            println!("\n{name}, {server}");
            let run = Run { options: &options, program: options.program(&server), is_actd: server == "actd" };
            // A row can move its thread to another network namespace.
            if let Err(reason) = thread::scope(|scope| scope.spawn(|| row(&run)).join().expect("the row succeeds")) {
                println!("  skipped: {reason}");
            }
        }
    }
}

impl Run<'_> {
    fn start_cluster(&self, setup: Setup, flags: &[&str]) -> Result<Cluster, String> {
        Cluster::start_with(self.options, &self.program, setup, flags)
    }

    fn faults(&self) -> usize {
        self.options.number("--faults", 1, if self.is_actd { 20 } else { 5 })
    }

    /// Waits, but only briefly in a run with small inputs.
    fn wait(&self, seconds: f64) {
        sleep(Duration::from_secs_f64(self.options.pick(0.1, seconds)));
    }
}

fn print_distributions<'a>(rows: impl IntoIterator<Item = (&'a str, Latencies)>) {
    let mut table = Table::begin(&[Text("ms", 24), Number("median", 6), Number("p90", 6), Number("max", 6)]);
    for (name, latencies) in rows {
        let [median, p90, max] = [50, 90, 100].map(|percent| format_number(latencies.percentile_ms(percent)));
        table.add(&[name, &median, &p90, &max]);
    }
    println!();
}
