//! Compares `actd` with a real etcd on the same machine, in alternating rounds. See `benches/RUNNING.md`.
//!
//! The most important result is the ratio of the CPU time per operation. The rates show less of the difference between
//! the servers, because the client uses much of the CPU time on a small machine.
//!
//! [`rows`] lists the rows of the results table with their goals, in sections. Each section starts its own servers, so
//! sections do not influence each other.

mod benchmark_tool;
#[path = "../harness/mod.rs"]
mod harness;
mod idle;
mod locks;
mod many_keys;
mod objects;
mod plot;
mod ratio_plot;
mod report;
mod requests;
mod rows;
mod streams;

use std::thread;

use harness::Options;
use report::Report;
use rows::{SECTIONS, Section};

/// The name with which `--rows` selects the plot.
const PLOT: &str = "latency plot";

fn main() {
    let options = Options::parse();
    assert!(!options.has("--update-readme") || !options.has("--rows"), "--update-readme needs all rows; remove --rows");
    let mut report = Report::begin(&options);
    // The plot comes first, because some rows write and delete gigabytes, which can keep the disk busy after their end.
    if options.selects(PLOT) {
        report.latencies = requests::latencies_over_load(&options);
    }
    let selected = |section: &&Section| section.rows.iter().any(|row| options.selects(row.name));
    let sections: Vec<&Section> = SECTIONS.iter().filter(selected).collect();
    // The short check needs no meaningful numbers, so it measures several sections at the same time.
    for sections in sections.chunks(options.pick(8, 1)) {
        thread::scope(|scope| {
            let measurements: Vec<_> =
                sections.iter().map(|section| scope.spawn(|| (section.measure)(&options))).collect();
            for (section, results) in sections.iter().zip(measurements) {
                let results = results.join().expect("the measurement does not panic");
                assert_eq!(results.len(), section.rows.len(), "one result for each row");
                for (row, values) in section.rows.iter().zip(results) {
                    if options.selects(row.name) {
                        report.add(row, &values);
                    }
                }
            }
        });
    }
    report.save(&options);
}
