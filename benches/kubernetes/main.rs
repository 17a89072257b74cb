//! Runs the control plane of Kubernetes with simulated nodes, first on `actd` and then on etcd. Compares the CPU time
//! and memory of the two stores, and the latencies that the API server measures. See `benches/scenarios.md`.

mod api;
#[path = "../comparison/mod.rs"]
mod comparison;
mod control_plane;
mod metrics;
mod phases;
mod programs;
mod report;
mod requests;

use std::{path::Path, process::ExitCode, time::Duration};

use comparison::Args;
use phases::Workload;
use programs::Programs;

/// Gets the API server, the store and its number of members.
type Row = fn(&Args, &Path, &Path, usize) -> String;

fn main() -> ExitCode {
    let args = Args::without_etcd();
    let programs = match Programs::find(&args) {
        Ok(programs) => programs,
        // CI has no Kubernetes, so this is not an error there either.
        Err(missing) if args.tiny => {
            println!("skipped: {missing}");
            return ExitCode::SUCCESS;
        }
        Err(missing) => {
            eprintln!("cannot run the benchmark: {missing}\n\n{}", programs::HOW_TO_INSTALL);
            return ExitCode::FAILURE;
        }
    };
    let selects = |row: &str| args.text("--rows").unwrap_or_default().split(',').any(|part| row.contains(part));
    let rows: [(_, Row); 2] =
        [("consistent lists", requests::consistent_lists), ("flood of events", requests::flood_of_events)];
    for (name, measure) in rows.into_iter().filter(|(name, _)| selects(name)) {
        for members in [1, 3] {
            for (store, program) in [("actd", &args.actd), ("etcd", &programs.etcd)] {
                println!("{name}, {members} × {store}: {}", measure(&args, &programs.api_server, program, members));
            }
        }
    }
    if !selects("phases") {
        return ExitCode::SUCCESS;
    }
    let workload = Workload {
        nodes: args.number("--nodes", 2, 20),
        pods: args.number("--pods", 10, 1_500),
        rest_time: if args.tiny || args.has("--seconds") { args.round_time } else { Duration::from_secs(60) },
        settle_time: Duration::from_secs(if args.tiny { 0 } else { 3 }),
    };
    report::print_settings(&workload);
    let results = [&args.actd, &programs.etcd].map(|store| phases::run(&programs, store, &args.data, &workload));
    report::print_results(&results);
    ExitCode::SUCCESS
}
