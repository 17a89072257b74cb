//! Runs whole servers in simulated time, while a random operator works on them. See `README.md`.
#![cfg(all(debug_assertions, target_os = "linux"))]

mod bucket;
mod checks;
mod faults;
mod history;
mod log;
mod machine;
mod network;
mod operator;
mod pods;
mod process;
mod short_faults;
mod system_calls;
mod world;

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    process::Command,
    sync::Mutex,
    thread,
};

use actd_kit::sim::{self, Bug};

use crate::{process::lock, world::World};

/// Each bug, with the action that reveals it, and a text that its failure must contain.
const BUGS: [(Bug, &str, &str); 15] = [
    (Bug::EmptyMemberJoinsRestore, "restores the backup", "members have different data"),
    (Bug::OutdatedAnswerGivesOldId, operator::WIPE_ONE, "a second cluster"),
    (Bug::OwnLearnerLimit, "raises --max-learners", "has panicked"),
    (Bug::LeaveWithoutQuorum, "lets a member leave", "has cost the quorum"),
    (Bug::CallersIgnored, operator::WIPE_FIRST, "a second cluster"),
    (Bug::RecoveryOverridesNewerData, "recovers a member that is only cut off", "write is lost"),
    (Bug::BackupContinuesTwin, "starts a twin", "the backup"),
    (Bug::BackupTrustsOwnProgress, "switches a machine off", "the backup has wrong data"),
    (Bug::BackupTrustsUncomparedClock, operator::SET_CLOCK, "the backup has wrong data"),
    (Bug::BaseTrustsOwnClock, operator::SET_CLOCK, "the backup has wrong data"),
    (Bug::BackupThinnedByClock, operator::SET_CLOCK, "deleted too early"),
    (Bug::BackupGapIgnored, "unmounts the backup", "cannot restore the newest writes"),
    (Bug::DeadPodStays, pods::RESIZE, "does not become healthy"),
    (Bug::EmptyClusterServes, operator::WIPE_FIRST_OF_KUBEADM, "serves an empty cluster"),
    (Bug::RemovedMemberRejoins, "lets a member leave", "a restart has undone"),
];

/// Texts in the logs of members that must occur in a long run, besides each action of the operator.
const REQUIRED_LOG_TEXTS: &[&str] = &[
    "a member has lost its data",
    "promoted the standby",
    "starting again as a standby",
    "recovered the cluster with this member only",
    "this data directory is a copy",
    "has a backup of an earlier cluster",
    "has no quorum, so it cannot add this member",
    "another member ships the backup",
    "changes are missing in the backup",
    "which the StatefulSet no longer has",
    "it was removed from its cluster",
];
/// From this number of seeds on, a run counts as long.
const LONG_RUN_SEEDS: u64 = 200;

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|e| panic!("{name}: {e}")))
}

fn is_full_run() -> bool {
    std::env::var_os("SIM_FULL").is_some()
}

/// The output of one run.
struct Report {
    seed: u64,
    text: String,
}

impl Report {
    fn values(&self, prefix: &str) -> impl Iterator<Item = &str> {
        self.text.lines().filter_map(move |line| line.strip_prefix(prefix))
    }

    fn failure(&self) -> Option<&str> {
        let is_passed = self.values("PASSED ").next().is_some();
        (!is_passed).then(|| self.values("FAILED ").next().unwrap_or("the simulation has crashed or hangs"))
    }
}

fn run_seed(seed: u64, bug: Option<Bug>) -> Report {
    // Files in memory are several times as fast.
    let dir = tempfile::tempdir_in(common::memory_dir_for(4 << 30)).unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "run_in_this_process", "--ignored", "--nocapture"]);
    child.env("SIM_SEED", seed.to_string()).env("SIM_BUG", format!("{bug:?}")).env("SIM_DIR", dir.path());
    let output = child.output().unwrap();
    Report { seed, text: String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned() }
}

/// Runs seeds on all cores, until `on_report` returns false.
fn run_seeds(seeds: impl Iterator<Item = u64> + Send, bug: Option<Bug>, on_report: impl FnMut(Report) -> bool + Send) {
    let (seeds, on_report) = (Mutex::new(seeds), Mutex::new(on_report));
    let next_seed = || lock(&seeds).next();
    let work = || {
        while let Some(report) = next_seed().map(|seed| run_seed(seed, bug)) {
            if !lock(&on_report)(report) {
                lock(&seeds).by_ref().for_each(drop);
            }
        }
    };
    thread::scope(|scope| (0..thread::available_parallelism().unwrap().get()).for_each(|_| _ = scope.spawn(work)));
}

#[test]
#[ignore = "the other tests start this one, in a new process for each seed"]
fn run_in_this_process() {
    let (Some(seed), Some(dir)) = (setting("SIM_SEED"), std::env::var_os("SIM_DIR")) else { return };
    let bug =
        BUGS.map(|(bug, ..)| Some(bug)).into_iter().find(|bug| std::env::var("SIM_BUG") == Ok(format!("{bug:?}")));
    // SAFETY: this only asks the kernel to end the process if it hangs.
    unsafe { libc::alarm(180) };
    system_calls::simulate(seed);
    // The library for metrics compares the processor's clock with this one once, until enough time has passed.
    system_calls::with_running_clock(|| drop(actd_server::telemetry::Metrics::new(false)));
    sim::set_machine(&process::CurrentMachine);
    log::start();
    // A new thread, because this one has real random numbers already.
    let _ = thread::spawn(move || run_and_exit(seed, bug.flatten(), dir.into())).join();
}

fn run_and_exit(seed: u64, bug: Option<Bug>, dir: PathBuf) {
    sim::start_run(bug);
    let mut world = World::new(seed, bug, dir);
    let result = catch_unwind(AssertUnwindSafe(|| match seed {
        short_faults::FIRST_SEED.. => world.run_short_fault(seed),
        short_faults::LEASE_BESIDE_RESETS | short_faults::LEASE_BESIDE_PAUSES => world.run_lease_beside_faults(seed),
        _ => world.run(seed),
    }));
    println!();
    if result.is_err() || setting("SIM_LINES").is_some() {
        log::print_last(setting("SIM_LINES").unwrap_or(300) as usize);
    }
    let lines = lock(&log::LINES);
    let logged = REQUIRED_LOG_TEXTS.iter().filter(|text| lines.iter().any(|line| line.text.contains(**text)));
    logged.chain(&world.seen).for_each(|text| println!("SEEN {text}"));
    let mut digest = DefaultHasher::new();
    (&world.history.acknowledged, system_calls::now()).hash(&mut digest);
    match result.map_err(|panic| panic.downcast::<String>().map_err(|panic| panic.downcast::<&str>())) {
        Ok(()) => println!("PASSED {:x}", digest.finish()),
        Err(Ok(text)) => println!("FAILED {text}"),
        Err(Err(text)) => println!("FAILED {}", text.map_or("unknown panic", |text| *text)),
    }
    std::process::exit(0);
}

#[test]
fn no_seed_breaks_a_guarantee() {
    let first = setting("SIM_SEED").or(setting("SIM_FIRST")).unwrap_or(0);
    let default_count = if is_full_run() { LONG_RUN_SEEDS } else { 4 };
    let count = setting("SIM_SEED").map(|_| 1).or(setting("SIM_SEEDS")).unwrap_or(default_count);
    let (mut seen, mut failures) = (BTreeMap::<String, u64>::new(), Vec::new());
    run_seeds(first..first + count, None, |report| {
        report.values("SEEN ").for_each(|text| *seen.entry(text.to_owned()).or_default() += 1);
        if count == 1 || report.failure().is_some() && failures.is_empty() {
            println!("{}", report.text);
        }
        if let Some(failure) = report.failure() {
            failures.push(format!("seed {}: {failure}", report.seed));
            println!("{}", failures[failures.len() - 1]);
        }
        failures.len() < 20
    });
    println!("{count} seeds: {seen:#?}");
    assert!(failures.is_empty(), "{failures:#?}");
    let required = operator::ACTIONS.iter().map(|(name, _)| name).chain(REQUIRED_LOG_TEXTS);
    let required = required.chain([&checks::SNAPSHOT_CONTINUED]);
    let missing: Vec<_> = required.filter(|text| !seen.contains_key(**text)).collect();
    assert!(count < LONG_RUN_SEEDS || missing.is_empty(), "this has never happened: {missing:?}");
}

#[test]
fn writes_go_on_soon_after_a_fault_of_any_length() {
    use short_faults::{FIRST_SEED, SEED_COUNT};
    // In a short run, the step visits each kind of fault.
    let (count, step) = if is_full_run() { (setting("SIM_SEEDS").unwrap_or(SEED_COUNT), 1) } else { (9, 37) };
    let mut failures = Vec::new();
    run_seeds((0..count).map(|n| FIRST_SEED + n * step), None, |report| {
        failures.extend(report.failure().map(|failure| format!("seed {}: {failure}", report.seed)));
        true
    });
    assert!(failures.is_empty(), "{} of {count} seeds have failed: {failures:#?}", failures.len());
}

#[test]
fn short_faults_do_not_keep_a_lease_alive() {
    let seeds = [short_faults::LEASE_BESIDE_RESETS, short_faults::LEASE_BESIDE_PAUSES];
    // The second one simulates more than an hour.
    for seed in &seeds[..if is_full_run() { 2 } else { 1 }] {
        let report = run_seed(*seed, None);
        report.values("a lease of ").for_each(|text| println!("a lease of {text}"));
        assert_eq!(report.failure(), None, "seed {seed}");
    }
}

#[test]
fn a_seed_determines_the_run() {
    for seed in 1000..if is_full_run() { 1010 } else { 1001 } {
        let [first, second] = [(); 2].map(|()| run_seed(seed, None).values("PASSED ").collect::<String>());
        assert!(!first.is_empty() && first == second, "seed {seed}: {first:?} and {second:?}");
    }
}

#[test]
fn every_simulated_bug_is_found() {
    // Without optimisation, the search takes minutes.
    let wanted = std::env::var("SIM_BUG").ok().or((!is_full_run()).then(|| "CallersIgnored".to_owned()));
    let mut missed = Vec::new();
    for (bug, action, text) in
        BUGS.into_iter().filter(|(bug, ..)| wanted.as_ref().is_none_or(|name| *name == format!("{bug:?}")))
    {
        let mut found = None;
        // The other seeds would only cost time.
        let seeds = (0..setting("SIM_SEEDS").unwrap_or(4000)).filter(|seed| operator::first_action(*seed).0 == action);
        run_seeds(seeds, Some(bug), |report| {
            let failure = report.failure().filter(|failure| failure.contains(text));
            found = found.take().or(failure.map(|failure| (report.seed, failure.to_owned())));
            found.is_none()
        });
        println!("{bug:?}: {found:?}");
        match found {
            Some((seed, _)) => {
                assert_eq!(run_seed(seed, None).failure(), None, "seed {seed} also fails without {bug:?}")
            }
            None => missed.push(bug),
        }
    }
    assert_eq!(missed, [], "these bugs were not found");
}
