//! The price of noticing faults early: needless elections, and the CPU time of an idle cluster.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::CompactionRequest;
use common::{Client, Server, calls::get_range, eventually_async};

use crate::harness::storm::{self, Greedy, Sizes, Storm};
use crate::harness::{Cluster, Setup, cpu_time, sleep};
use crate::{
    Run,
    load::{Clients, Load, latencies},
    print_distributions,
};

/// Writes per second.
const RATE: usize = 20;
/// Duration of one storm, and the time between two checks of the term.
const STEP: Duration = Duration::from_secs(5);

pub fn storms(run: &Run) -> Result<(), String> {
    let cluster = run.start_cluster(Setup::Three, &["--quota-backend-bytes=8000000000"])?;
    let endpoints: Vec<_> = cluster.members.iter().map(Server::endpoint).collect();
    let sizes = Sizes::parse(run.options);
    let runtime = tokio::runtime::Runtime::new().expect("create the runtime");
    runtime.block_on(storm::load_keys(&cluster.members[0], sizes.keys));
    // Some storms mostly wait for the disk. These threads keep the cores busy until `running` is dropped.
    let running = Arc::new(());
    for _ in 0..run.options.number("--busy-threads", 0, thread::available_parallelism().map_or(1, usize::from)) {
        let running = Arc::downgrade(&running);
        thread::spawn(move || while running.strong_count() > 0 {});
    }
    let mut storms = [Storm::Lists, Storm::Watches, Storm::Puts, Storm::BigValues].into_iter().cycle();
    count_elections(run, &cluster, |time| {
        let storm = storms.next().expect("the cycle is endless");
        let endpoints = endpoints.clone();
        let task = runtime.spawn(async move {
            let greedy = Greedy::start(storm, endpoints, sizes, None).await;
            tokio::time::sleep(time).await;
            greedy.finish().await
        });
        // An election can make a client fail, and must still be counted.
        let result = runtime.block_on(task).unwrap_or_else(|_| "a client has failed".to_owned());
        println!("  {}: {result}", storm.name());
        runtime.block_on(compact(&cluster.members[0]));
    });
    Ok(())
}

/// Keeps the store below its quota.
async fn compact(member: &Server) {
    let mut client = Client::connect(member).await;
    let response = eventually_async(async || client.kv.range(get_range("a", "b")).await).await;
    let revision = response.into_inner().header.expect("the response has a header").revision;
    // If this fails, the next compaction does the work.
    let _ = client.kv.compact(CompactionRequest { revision, physical: false }).await;
}

pub fn light_load(run: &Run, setup: Setup) -> Result<(), String> {
    count_elections(run, &run.start_cluster(setup, &[])?, sleep);
    Ok(())
}

/// Repeats `step` beside a light load. Each new term counts as an election, including a hand-over.
fn count_elections(run: &Run, cluster: &Cluster, mut step: impl FnMut(Duration)) {
    let load = Load::start(run.options, cluster, Clients::OnePerMemberExcept(None), RATE);
    let first_term = cluster.current_leader().term;
    let (mut term, start) = (first_term, Instant::now());
    while let Some(left) = run.options.duration(600.0).checked_sub(start.elapsed()) {
        step(left.min(STEP));
        let previous = std::mem::replace(&mut term, cluster.current_leader().term);
        if term != previous {
            println!("  term {term} after {:.0?}", start.elapsed());
        }
    }
    println!("  {} elections in {:.0?}", term.saturating_sub(first_term), start.elapsed());
    let report = load.finish();
    print_distributions([("writes", latencies(&report.writes)), ("reads", latencies(&report.reads))]);
    report.print();
}

pub fn idle(run: &Run) -> Result<(), String> {
    const FIXED_TIMING: &str = "--heartbeat-interval=100";
    let mut clusters = vec![("default flags", run.start_cluster(Setup::Three, &[])?)];
    if run.is_actd {
        clusters.push((FIXED_TIMING, run.start_cluster(Setup::Three, &[FIXED_TIMING])?));
    }
    run.wait(6.0);
    let used = |cluster: &Cluster| cluster.members.iter().map(|member| cpu_time(member.pid())).sum::<Duration>();
    let before: Vec<_> = clusters.iter().map(|(_, cluster)| used(cluster)).collect();
    let start = Instant::now();
    sleep(run.options.duration(30.0));
    for ((name, cluster), before) in clusters.iter().zip(before) {
        println!("  {name:<24} {:.0} CPU µs/s", (used(cluster) - before).div_duration_f64(start.elapsed()) * 1e6);
    }
    Ok(())
}
