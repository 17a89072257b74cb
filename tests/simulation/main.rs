//! Runs whole servers in simulated time, with clients, faults and an operator. See `README.md`.
#![cfg(all(debug_assertions, target_os = "linux"))]

mod admin;
mod bucket;
mod bugs;
mod checker;
mod checks;
mod clients;
mod delays;
mod disk;
mod ending;
mod faults;
mod history;
mod host;
mod leases;
mod links;
mod locks;
mod log;
mod machine;
mod mix;
mod model;
mod network;
mod operator;
mod overloads;
mod pods;
mod process;
mod requests;
mod short_faults;
mod sick_disks;
mod system_calls;
mod trace;
mod users;
mod watcher;
mod world;

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    process::Command,
    sync::Mutex,
    thread,
};

use actd_kit::sim::{self, Bug};
use rand::{SeedableRng, rngs::StdRng};
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::{
    bugs::BUGS,
    faults::Fault,
    mix::{Focus, Mix},
    process::lock,
    world::World,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Texts in the logs of members that must occur in a long run, besides each action of the operator.
const REQUIRED_LOG_TEXTS: &[&str] = &[
    "a member has lost its data",
    "promoted the standby",
    "restarting as a standby",
    "recovered the cluster with this member as its only member",
    "this data directory is a copy",
    "has a backup of an earlier cluster",
    "has no quorum, so it cannot add this member",
    "another member now uploads the backup",
    "changes are missing from the backup",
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
    run_without_faults(seed, bug, &std::env::var("SIM_SKIP").unwrap_or_default())
}

/// `skipped` has the numbers of the faults to leave out, separated by commas.
fn run_without_faults(seed: u64, bug: Option<Bug>, skipped: &str) -> Report {
    // Files in memory are several times as fast.
    let dir = tempfile::tempdir_in(common::memory_dir_for(4 << 30)).unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "run_in_this_process", "--ignored", "--nocapture"]);
    child.env("SIM_SEED", seed.to_string()).env("SIM_BUG", format!("{bug:?}")).env("SIM_DIR", dir.path());
    let output = child.env("SIM_SKIP", skipped).output().unwrap();
    let mut text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    if output.status.code().is_none() {
        text += &format!("\nFAILED the simulation has crashed or hangs: {}\n", output.status);
    }
    Report { seed, text }
}

/// Leaves out each fault that the failure does not need. Returns the last run that has failed, and how to repeat it.
fn reduce(mut failed: Report, bug: Option<Bug>) -> String {
    let kind = |report: &Report| {
        Some(report.failure()?.chars().filter(char::is_ascii_alphabetic).take(20).collect::<String>())
    };
    let (mut skipped, count) =
        (String::new(), failed.values("FAULTS ").next().map_or(0, |count| count.parse().unwrap()));
    // Later faults first, because they change less of the run.
    for number in (1..=count).rev() {
        let report = run_without_faults(failed.seed, bug, &format!("{skipped}{number},"));
        if kind(&report) == kind(&failed) {
            (failed, skipped) = (report, format!("{skipped}{number},"));
        }
    }
    let needed: Vec<_> = failed.values("FAULT ").collect();
    format!("{}\nSIM_SEED={} SIM_SKIP={skipped} fails with these faults: {needed:#?}", failed.text, failed.seed)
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
    let bug = BUGS.iter().map(|(bug, ..)| *bug).find(|bug| std::env::var("SIM_BUG") == Ok(format!("{:?}", Some(bug))));
    bug.into_iter().for_each(sim::enable);
    // On a busy machine, a seed takes many times as long as its CPU time. The alarm is only for deadlocks.
    let cpu_seconds = setting("SIM_TIMEOUT").unwrap_or(180);
    setrlimit(Resource::Cpu, Rlimit { current: Some(cpu_seconds), maximum: Some(cpu_seconds) }).unwrap();
    // SAFETY: this only asks the kernel to end the process after that time.
    unsafe { libc::alarm(5 * cpu_seconds as u32) };
    system_calls::simulate(seed);
    // The library for metrics compares the processor's clock with this one once, until enough time has passed.
    system_calls::with_running_clock(|| drop(actd_server::telemetry::Metrics::new(false)));
    sim::set_machine(&process::CurrentMachine);
    log::start();
    // A new thread, because this one has real random numbers already.
    let _ = thread::spawn(move || run_and_exit(seed, dir.into())).join();
}

fn run_and_exit(seed: u64, dir: PathBuf) {
    let (focus, is_short_fault) =
        (Focus::of(seed), (short_faults::LEASE_BESIDE_PAUSES..overloads::FIRST_SEED).contains(&seed));
    let rng = &mut StdRng::seed_from_u64(!seed);
    let mix = if is_short_fault { Mix::plain(Focus::Balanced) } else { Mix::draw(focus, rng).with_extreme_knobs(rng) };
    host::set_up(&dir, rng);
    let mut world = World::new(seed, mix);
    let result = catch_unwind(AssertUnwindSafe(|| match (seed, focus.action()) {
        (overloads::FIRST_SEED.., _) => world.run_without_operator(),
        (sick_disks::FIRST_SEED.., _) => world.run_sick_disk(seed),
        (links::FIRST_SEED.., _) => world.run_broken_link(seed),
        (short_faults::FIRST_SEED.., _) => world.run_short_fault(seed),
        _ if is_short_fault => world.run_lease_beside_faults(seed),
        (_, Some(action)) => world.run_with_operator(action),
        (_, None) => world.run_without_operator(),
    }));
    println!();
    if result.is_err() || setting("SIM_LINES").is_some() {
        log::print_last(setting("SIM_LINES").unwrap_or(300) as usize);
    }
    let lines = lock(&log::LINES);
    let logged = REQUIRED_LOG_TEXTS.iter().filter(|text| lines.iter().any(|line| line.text.contains(**text)));
    process::collect_branches();
    logged.chain(&*lock(&process::SEEN_BRANCHES)).for_each(|text| println!("SEEN {text}"));
    lines
        .iter()
        .filter(|line| line.text.starts_with("FAULT "))
        .for_each(|line| println!("{} (at {:?})", line.text, line.time));
    let calls = clients::clients().answered_calls;
    println!("FAULTS {}\nCALLS {calls}\nSECONDS {}", world.faults.count, system_calls::now().as_secs());
    match result.map_err(|panic| panic.downcast::<String>().map_err(|panic| panic.downcast::<&str>())) {
        Ok(()) => println!("PASSED {:x}", trace::hash()),
        Err(Ok(text)) => println!("FAILED {}", text.replace('\n', " ")),
        Err(Err(text)) => println!("FAILED {}", text.map_or("unknown panic", |text| *text)),
    }
    std::process::exit(0);
}

#[test]
fn no_seed_breaks_a_guarantee() {
    // `cargo seed 7` appends the seed to the arguments. The test harness takes it for the name of a test.
    let last_arguments = Vec::from_iter(std::env::args().rev().take(2));
    let given = last_arguments[0].parse().ok().filter(|_| last_arguments[1] == "no_seed_breaks_a_guarantee");
    let only_seed = given.or(setting("SIM_SEED"));
    let first = only_seed.or(setting("SIM_FIRST")).unwrap_or(0);
    let default_count = if is_full_run() { LONG_RUN_SEEDS } else { 4 };
    let count = only_seed.map(|_| 1).or(setting("SIM_SEEDS")).unwrap_or(default_count);
    let (mut seen, mut failures, mut first_failure) = (BTreeMap::<String, u64>::new(), Vec::new(), None);
    let mut totals = BTreeMap::<_, u64>::new();
    let bug = wanted_bug();
    run_seeds(first..first + count, bug, |report| {
        report.values("SEEN ").for_each(|text| *seen.entry(text.to_owned()).or_default() += 1);
        for name in ["FAULTS ", "CALLS ", "SECONDS "] {
            *totals.entry(name.trim()).or_default() +=
                report.values(name).next().map_or(0, |number| number.parse().unwrap());
        }
        if count == 1 {
            println!("{}", report.text);
        }
        if let Some(failure) = report.failure() {
            failures.push(format!("seed {} ({:?}): {failure:.600}", report.seed, Focus::of(report.seed)));
            println!("{}", failures[failures.len() - 1]);
            first_failure.get_or_insert(report);
        }
        failures.len() < 20
    });
    println!("{count} seeds, {totals:?}; the number of seeds with each event: {seen:#?}");
    if let Some(report) = first_failure.filter(|_| std::env::var_os("SIM_NO_REDUCE").is_none()) {
        println!("{}", reduce(report, bug));
    }
    assert!(failures.is_empty(), "{failures:#?}");
    let required = operator::ACTIONS.iter().map(|(name, _)| name).chain(REQUIRED_LOG_TEXTS);
    let required =
        required.copied().chain([checks::SNAPSHOT_CONTINUED, delays::LATE_READ]).chain(Fault::ALL.map(Fault::name));
    let missing: Vec<_> = required.filter(|text| !seen.contains_key(*text)).collect();
    assert!(count < LONG_RUN_SEEDS || missing.is_empty(), "this has never happened: {missing:?}");
}

#[test]
fn writes_go_on_soon_after_a_fault_of_any_length() {
    use short_faults::{FIRST_SEED, SEED_COUNT};
    // In a short run, the step visits each kind of fault.
    let (count, step) = if is_full_run() { (setting("SIM_SEEDS").unwrap_or(SEED_COUNT), 1) } else { (9, 37) };
    expect_to_pass((0..count).map(|n| FIRST_SEED + n * step));
}

#[test]
fn a_cluster_works_around_one_broken_link() {
    // In a short run, only one link is cut.
    let count = if is_full_run() { setting("SIM_SEEDS").unwrap_or(5 * links::SEED_COUNT) } else { 1 };
    expect_to_pass((0..count).map(|n| links::FIRST_SEED + n));
}

#[test]
fn a_member_with_a_sick_disk_serves_or_steps_aside() {
    let count = if is_full_run() { setting("SIM_SEEDS").unwrap_or(5 * sick_disks::SEED_COUNT) } else { 3 };
    expect_to_pass((0..count).map(|n| sick_disks::FIRST_SEED + n));
}

#[test]
fn a_call_that_is_shed_has_no_effect() {
    let count = if is_full_run() { setting("SIM_SEEDS").unwrap_or(50) } else { 2 };
    let seen = expect_to_pass((0..count).map(|n| overloads::FIRST_SEED + n));
    for event in [overloads::SHED_AT_GATE, overloads::SHED_AT_START] {
        let seeds = seen.iter().filter(|text| *text == event).count();
        println!("{event}: in {seeds} of {count} seeds");
        assert!(seeds > 0, "this has never happened: {event}");
    }
}

/// Returns the events of all seeds.
fn expect_to_pass(seeds: impl Iterator<Item = u64> + Send) -> Vec<String> {
    let (mut failures, mut seen) = (Vec::new(), Vec::new());
    run_seeds(seeds, None, |report| {
        seen.extend(report.values("SEEN ").map(str::to_owned));
        failures.extend(report.failure().map(|failure| format!("seed {}: {failure}", report.seed)));
        true
    });
    assert!(failures.is_empty(), "{} seeds have failed: {failures:#?}", failures.len());
    seen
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
    let first = setting("SIM_FIRST").unwrap_or(1000);
    let count = setting("SIM_SEEDS").unwrap_or(if is_full_run() { 50 } else { 1 });
    let hashes = || {
        let mut hashes = BTreeMap::new();
        run_seeds(first..first + count, None, |report| {
            assert_eq!(report.failure(), None, "seed {}", report.seed);
            hashes.insert(report.seed, report.values("PASSED ").collect::<String>());
            true
        });
        hashes
    };
    let expected = hashes();
    let compare = |condition: &str, found: BTreeMap<u64, String>| {
        let different: Vec<_> = expected.keys().filter(|seed| expected[seed] != found[seed]).collect();
        assert!(different.is_empty(), "the seeds {different:?} differ {condition}; compare two runs with SIM_TRACE=1");
        println!("{count} seeds have the same hashes {condition}");
    };
    compare("on one core", on_one_core(hashes));
    // In a short run, the other tests keep the cores busy.
    if count > 1 {
        compare("beside busy loops", beside_busy_loops(hashes));
    }
}

/// The threads and processes that `work` starts inherit its core.
fn on_one_core<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let pinned = || {
        // SAFETY: zeros are an empty set, and the kernel reads only its bytes.
        let result = unsafe {
            let mut cores = std::mem::zeroed();
            libc::CPU_SET(libc::sched_getcpu() as usize, &mut cores);
            libc::sched_setaffinity(0, size_of_val(&cores), &cores)
        };
        assert_eq!(result, 0, "cannot choose a core");
        work()
    };
    thread::scope(|scope| scope.spawn(pinned).join().unwrap())
}

fn beside_busy_loops<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|outer| {
        let worker = outer.spawn(work);
        let spin = || {
            while !worker.is_finished() {
                std::hint::spin_loop();
            }
        };
        thread::scope(|scope| (0..thread::available_parallelism().unwrap().get()).for_each(|_| _ = scope.spawn(spin)));
        worker.join().unwrap()
    })
}

/// Returns the bug that `SIM_BUG` names.
fn wanted_bug() -> Option<Bug> {
    let name = std::env::var("SIM_BUG").ok()?;
    Some(BUGS.iter().map(|(bug, ..)| *bug).find(|bug| name == format!("{bug:?}")).expect("`bugs.rs` lists the names"))
}

#[test]
fn every_simulated_bug_is_found() {
    // Without optimisation, the search takes hours.
    let wanted = wanted_bug().or((!is_full_run()).then_some(Bug::CallersIgnored));
    let mut missed = Vec::new();
    for &(bug, focus, symptoms) in BUGS.iter().filter(|(bug, ..)| wanted.is_none_or(|wanted| wanted == *bug)) {
        let (mut found, mut runs) = (None, 0);
        // The other seeds would only cost time.
        let first = match focus {
            Focus::Links => links::FIRST_SEED,
            Focus::SickDisks => sick_disks::FIRST_SEED,
            _ => setting("SIM_FIRST").unwrap_or(0),
        };
        let seeds = (first..).filter(|seed| Focus::of(*seed) == focus);
        run_seeds(seeds.take(setting("SIM_SEEDS").unwrap_or(300) as usize), Some(bug), |report| {
            runs += 1;
            match report.failure() {
                Some(failure) if symptoms.iter().any(|symptom| failure.contains(symptom)) => {
                    found.get_or_insert((report.seed, failure.to_owned()));
                }
                Some(failure) => println!("{bug:?}: seed {} has another symptom: {failure:.200}", report.seed),
                None => {}
            }
            found.is_none()
        });
        match found {
            Some((seed, failure)) => {
                println!("{bug:?}: found in {runs} runs, by seed {seed}: {failure:.200}");
                assert_eq!(run_seed(seed, None).failure(), None, "seed {seed} also fails without {bug:?}")
            }
            None => {
                println!("{bug:?}: not found in {runs} runs");
                missed.push(bug);
            }
        }
    }
    assert_eq!(missed, [], "these bugs were not found");
}
