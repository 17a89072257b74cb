//! Runs the control plane of Kubernetes with simulated nodes, first on `actd` and then on etcd. Compares the CPU time
//! and memory of the two stores, and the latencies that the API server measures. See `benches/RUNNING.md`.

#[path = "../harness/mod.rs"]
mod harness;
mod metrics;
mod phases;
mod report;
mod requests;

use std::{path::Path, process::ExitCode, time::Duration};

use harness::Options;
use harness::kubernetes::programs::{self, Programs};
use phases::Workload;

/// Gets the API server, the store and its number of members.
type Row = fn(&Options, &Path, &Path, usize) -> String;

fn main() -> ExitCode {
    let options = Options::parse();
    let programs = match Programs::find(&options) {
        Ok(programs) => programs,
        // CI has no Kubernetes, so this is not an error there either.
        Err(missing) if options.tiny => {
            println!("skipped: {missing}");
            return ExitCode::SUCCESS;
        }
        Err(missing) => {
            eprintln!("cannot run the benchmark: {missing}\n\n{}", programs::HOW_TO_INSTALL);
            return ExitCode::FAILURE;
        }
    };
    let rows: [(_, Row); 2] =
        [("consistent lists", requests::consistent_lists), ("flood of events", requests::flood_of_events)];
    for (name, measure) in rows.into_iter().filter(|(name, _)| options.selects(name)) {
        for members in [1, 3] {
            for (store, program) in [("actd", &options.actd), ("etcd", &programs.etcd)] {
                println!("{name}, {members} × {store}: {}", measure(&options, &programs.api_server, program, members));
            }
        }
    }
    if !options.selects("phases") {
        return ExitCode::SUCCESS;
    }
    let workload = Workload {
        nodes: options.number("--nodes", 2, 20),
        pods: options.number("--pods", 10, 1_500),
        rest_time: options.duration(60.0),
        settle_time: Duration::from_secs(options.pick(0, 3)),
    };
    report::print_settings(&workload);
    let results = [&options.actd, &programs.etcd].map(|store| phases::run(&programs, store, &options.data, &workload));
    report::print_results(&results);
    ExitCode::SUCCESS
}
