//! The leader crashes or falls silent, while clients use the other members.

use common::calls::block_on;
use rustix::process::Signal;

use crate::harness::{Latencies, Setup, find_leader};
use crate::{
    Run,
    load::{Clients, Load, Report, Request, now},
    print_distributions,
};

/// Writes per second.
const RATE: usize = 200;
/// A follower trusts its measurements after three seconds under one leader.
pub const SETTLE_SECONDS: f64 = 3.5;

pub fn lose_leader(run: &Run, setup: Setup, signal: Signal) -> Result<(), String> {
    let mut cluster = run.start_cluster(setup, &[])?;
    let first_term = cluster.current_leader().term;
    let (mut total, mut times) = (Report::default(), Vec::new());
    while times.len() < run.faults() {
        let leader = cluster.current_leader();
        run.wait(if signal == Signal::STOP { SETTLE_SECONDS } else { 1.0 });
        let load = Load::start(run.options, &cluster, Clients::OnePerMemberExcept(Some(leader.position)), RATE);
        run.wait(0.3);
        if cluster.current_leader() != leader {
            println!("  the leader has changed without a fault");
            total.add(load.finish());
            continue;
        }
        let fault = now();
        cluster.signal(leader.position, signal);
        // Requests for the status would slow down a fast election.
        run.wait(0.7);
        block_on(find_leader(&cluster.members, Some(leader.position)));
        run.wait(0.3);
        let report = load.finish();
        times.push([
            first_success(&report.writes, fault, leader.term),
            longest(&report.writes, fault),
            longest(&report.reads, fault),
        ]);
        total.add(report);
        // This first kills a silent member.
        cluster.members[leader.position].restart();
    }
    println!("  {} faults, {} elections", times.len(), cluster.current_leader().term - first_term);
    let column = |column: usize| Latencies::from_seconds(times.iter().map(|times| times[column]));
    print_distributions([
        ("first successful write", column(0)),
        ("longest write", column(1)),
        ("longest read", column(2)),
    ]);
    total.print();
    Ok(())
}

/// The time from the fault until a request that was sent after it succeeds in a new term.
fn first_success(requests: &[Request], fault: f64, old_term: u64) -> f64 {
    let successes = requests.iter().filter(|request| request.start >= fault && request.term > old_term);
    successes.map(|request| request.end - fault).fold(f64::INFINITY, f64::min)
}

fn longest(requests: &[Request], fault: f64) -> f64 {
    requests.iter().filter(|request| request.end >= fault).map(Request::seconds).fold(0.0, f64::max)
}
