//! Simulates whole clusters, each in one thread. A seed determines everything that happens, also in the network, on the
//! disks and on the clocks. `README.md` in this directory explains how to reproduce a failure.

// Only builds with debug assertions contain the simulated bugs and the repeatable hash maps of `src/kit/sim.rs`.
#![cfg(debug_assertions)]

mod checker;
mod client;
mod data_check;
mod failover;
mod faults;
mod lock_client;
mod member;
mod model;
mod plan;
mod requests;
mod run;
mod standbys;
mod turns;
mod users;
mod watcher;
mod watching;
mod world;

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use actd_kit::sim::Bug;
use plan::{Focus, Plan, SECOND};
use run::{MISSED_REMOVAL, Report, RunMinimums, run, simplify_failing_plan};

fn read_env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// Default number of seeds.
const SEEDS: u64 = 12;
const SEEDS_IN_FULL_RUN: u64 = 2_000;

fn is_full_run() -> bool {
    std::env::var_os("SIM_FULL").is_some()
}

/// The test stops after this many failed seeds.
const FAILURES_MAX: usize = 5;

/// Simulates seeds on all CPU cores, beginning with `first_seed`. Stops after `seconds_max` or, if this is `None`,
/// after `seed_count` seeds. If `focus` is `None`, each seed chooses its own.
fn run_seeds(focus: Option<Focus>, first_seed: u64, seed_count: u64, seconds_max: Option<u64>) -> (Report, Duration) {
    let began = Instant::now();
    let next = AtomicU64::new(first_seed);
    let failures = Mutex::new(BTreeMap::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let work = || {
        let mut total = Report::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            let is_over = match seconds_max {
                Some(seconds) => began.elapsed() >= Duration::from_secs(seconds),
                None => seed >= first_seed + seed_count,
            };
            let failed = failures.lock().expect("no panic while locked").len();
            if is_over || failed >= FAILURES_MAX {
                return total;
            }
            if seed > first_seed && (seed - first_seed).is_multiple_of(10_000) {
                println!("{} seeds in {:?}, {failed} failed", seed - first_seed, began.elapsed());
            }
            match run(&Plan::with_focus(seed, focus), None) {
                Ok(report) => total.add(&report),
                Err(failure) => {
                    println!("seed {seed}: {failure}");
                    failures.lock().expect("no panic while locked").insert(seed, failure);
                }
            }
        }
    };
    let mut total = Report::default();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        threads.into_iter().for_each(|thread| total.add(&thread.join().expect("runs do not panic")));
    });
    let failures = failures.into_inner().expect("no panic while locked");
    if let Some((seed, failure)) = failures.first_key_value() {
        println!("{total}");
        panic!("seed {seed}: {failure}\n{}", simplify_failing_plan(&Plan::with_focus(*seed, focus), None));
    }
    (total, began.elapsed())
}

#[test]
fn no_seed_violates_a_guarantee() {
    run::suppress_panic_output();
    if let Some(seed) = read_env_number("SIM_SEED") {
        match run(&Plan::new(seed), None) {
            Ok(report) => println!("seed {seed}: {report}"),
            Err(failure) => panic!("seed {seed}: {failure}\n{}", simplify_failing_plan(&Plan::new(seed), None)),
        }
        return;
    }
    let first = read_env_number("SIM_FIRST").unwrap_or(0);
    let seeds = read_env_number("SIM_SEEDS").unwrap_or(if is_full_run() { SEEDS_IN_FULL_RUN } else { SEEDS });
    let (total, took) = run_seeds(None, first, seeds, read_env_number("SIM_SECONDS"));
    let simulated_time = total.simulated_time / SECOND;
    println!("{total}");
    println!(
        "{simulated_time} s simulated in {:.1} s: {:.0} times real time",
        took.as_secs_f64(),
        simulated_time as f64 / took.as_secs_f64()
    );
    if read_env_number("SIM_SECONDS").is_none() && first == 0 && seeds >= 100 {
        let RunMinimums(simulated_time, calls, faults) = total.minimums;
        let text = format!("smallest numbers of a run: {simulated_time} µs simulated, {calls} calls, {faults} faults");
        println!("{text}");
        assert!(simulated_time >= 20 * SECOND && calls >= 300 && faults >= 3, "a run did too little; {text}");
        let is_missed = |effect: &&str| !total.branch_counts.contains_key(effect);
        let missed: Vec<&str> = REQUIRED_EFFECTS.into_iter().filter(is_missed).collect();
        assert!(missed.is_empty(), "faults without effect: {missed:#?}");
        // These situations are rare, so the test requires them only if it simulates enough seeds.
        for branch in RARE_BRANCHES.iter().filter(|_| seeds >= SEEDS_IN_FULL_RUN) {
            assert!(
                total.branch_counts.get(*branch).is_some_and(|count| *count > 0),
                "no seed reached this branch: {branch}"
            );
        }
        // The simulation of a seed can end early if a removed leader exits before the remaining member learns of the
        // removal. This must be rare.
        let missed_removals = total.branch_counts.get(MISSED_REMOVAL).copied().unwrap_or(0);
        assert!(
            seeds < SEEDS_IN_FULL_RUN || missed_removals * 500 <= seeds,
            "too often: {MISSED_REMOVAL}, {missed_removals} of {seeds} seeds"
        );
    }
}

/// Effects that the injected faults must have if the test simulates at least 100 seeds. Each effect is recorded where
/// it happens, so the test detects faults that have no effect.
const REQUIRED_EFFECTS: [&str; 35] = [
    "the leader refuses connections",
    "the leader is silent",
    "a lost proposal is repeated",
    "a call outlasts a failover",
    "a member compares its data with others",
    "a client repeats a request",
    "a partition blocks a message",
    "a partition in one direction blocks a message",
    "a message is lost",
    "a message is lost in a lossy time",
    "a message is delayed",
    "a message arrives twice",
    "a message arrives after a later one",
    "an event waits for a paused member",
    "a write waits for a slow disk",
    "a batch waits for a slow applier",
    "raft waited for the log writer",
    "a leader sends its commit index without entries",
    "raft waited for the applier",
    "a follower drops entries that it has no room for",
    "a write of the log fails",
    "a write fails on a full disk",
    "a commit of the store fails",
    "a read of the applier fails",
    "a power loss removes unsynced data of a file",
    "a power loss removes unsynced data of a store",
    "all members are down",
    "a member starts with a changed clock",
    "a transfer moves leadership",
    "a defragmentation waits for a compaction",
    "a bit of the log flipped",
    "a log loses synced data",
    "learner added",
    "learner promoted",
    "a removed member exits",
];

/// Rare situations that must occur at least once if the test simulates [`SEEDS_IN_FULL_RUN`] seeds or more.
const RARE_BRANCHES: [&str; 47] = [
    "the leader was removed",
    "an election was needless",
    "a partition blocks a snapshot",
    "a sync of the log fails",
    "the log's disk is full",
    "a start fails because of the disk",
    "a sync of the store fails",
    "a stopping leader transfers its leadership",
    "snapshot installed",
    "snapshot during an election",
    "snapshot send interrupted",
    "a second snapshot arrives during the first",
    "compaction goes on after a restart",
    "a torn end of the log is truncated",
    "the log's disk failed",
    "damaged data is refused at start",
    "a member learns from the leader that its log lost data",
    "a flipped bit has no effect",
    "a lost member is replaced",
    "slow watcher falls behind",
    "a watch hub saw the revision jump",
    "lease expired",
    "lease checkpoint",
    "pieces are rewritten",
    "leadership is transferred",
    "a renewal waits for a read round",
    "a rejected append is repeated",
    "a watch is resumed",
    "a watch is cancelled by a compaction",
    "a watch is resumed after a compaction",
    "a part of a snapshot is refused",
    "a snapshot with a flipped bit is refused",
    "a crash hits a completed write before it is reported",
    "the store's disk failed",
    "stopped in order",
    "a start completes the installation of a snapshot",
    "a snapshot covers entries that wait for the applier",
    "one voter is left",
    "a call without permission is refused",
    "a write without permission is refused",
    "a watch without permission is refused",
    "a client logs in",
    "a lock passes to a waiting client",
    "a client stops waiting for a lock",
    "a client that holds a lock dies",
    "the lease of a waiting client ends",
    "a leader proclaims a value",
];

/// Default number of seeds with standbys.
const STANDBY_SEEDS: u64 = 5;
const STANDBY_SEEDS_IN_FULL_RUN: u64 = 200;

/// Situations that must occur if the test simulates [`STANDBY_SEEDS_IN_FULL_RUN`] seeds with standbys.
const STANDBY_BRANCHES: [&str; 5] = [
    "a leader removes a voter that is gone",
    "a leader promotes a standby",
    "another leader completes a replacement",
    "a replaced member returns",
    "a voter loses its disk",
];

#[test]
fn standbys_replace_voters_safely() {
    run::suppress_panic_output();
    let only_seed = read_env_number("SIM_SEED");
    let first = only_seed.or(read_env_number("SIM_FIRST")).unwrap_or(0);
    let default_seeds = if is_full_run() { STANDBY_SEEDS_IN_FULL_RUN } else { STANDBY_SEEDS };
    let seeds = only_seed.map(|_| 1).or(read_env_number("SIM_SEEDS")).unwrap_or(default_seeds);
    let (total, took) = run_seeds(Some(Focus::Standbys), first, seeds, read_env_number("SIM_SECONDS"));
    println!("{total}\nin {:.1} s", took.as_secs_f64());
    assert!(!total.branch_counts.contains_key(MISSED_REMOVAL), "a replacement has left the cluster without a quorum");
    let missed: Vec<_> = STANDBY_BRANCHES.iter().filter(|branch| !total.branch_counts.contains_key(*branch)).collect();
    assert!(
        total.seeds < STANDBY_SEEDS_IN_FULL_RUN || missed.is_empty(),
        "no seed reached these branches: {missed:#?}"
    );
}

#[test]
fn a_seed_always_gives_the_same_run() {
    run::suppress_panic_output();
    let seeds: &[u64] = if is_full_run() { &[1, 7, 33, 64, 99] } else { &[1, 7] };
    for &seed in seeds {
        let digests: Vec<u64> = (0..2)
            .map(|_| match run(&Plan::new(seed), None) {
                Ok(report) => report.digest,
                Err(failure) => panic!("seed {seed}: {failure}"),
            })
            .collect();
        println!("seed {seed}: digest {:016x}", digests[0]);
        assert_eq!(digests[0], digests[1], "two runs of seed {seed} differ");
    }
}

/// The simulation must find each known bug within this number of seeds.
const SEEDS_PER_BUG_MAX: u64 = 1_500;

/// Known bugs that appear only in rare situations, each with the focus that makes its situation more likely. Builds
/// without optimisation skip these bugs, because finding them takes too long.
const RARE_BUGS: [(Bug, Focus); 16] = [
    (Bug::DuplicateAppended, Focus::Balanced),
    (Bug::ProposalRepeatedTooEarly, Focus::Failover),
    (Bug::FormerLeaderPassesOn, Focus::Failover),
    (Bug::RevocationRepeated, Focus::Leases),
    (Bug::ReusedReadRoundId, Focus::Reads),
    (Bug::EntriesAppliedTwice, Focus::Snapshots),
    (Bug::LogDroppedTooEarly, Focus::Balanced),
    (Bug::ResumedCompactionLosesRows, Focus::Compaction),
    (Bug::RevisionGoesDown, Focus::Compaction),
    (Bug::RevocationByFormerLeader, Focus::Leases),
    (Bug::IgnoredLeaseCheckpoint, Focus::Leases),
    (Bug::RenewalKeepsCheckpoint, Focus::Leases),
    (Bug::LockWithoutLease, Focus::Leases),
    (Bug::SnapshotKeepsOldUsers, Focus::Snapshots),
    (Bug::ReplacementWithoutQuorum, Focus::Standbys),
    (Bug::ReturnedMemberVotes, Focus::Standbys),
];

/// Returns the symptoms of a bug. A run has found the bug if its failure message contains one of these texts.
fn failure_texts(bug: Bug) -> &'static [&'static str] {
    match bug {
        Bug::AckBeforeSync => &["the log ends at", "is not in the log", "differs from the applied entry"],
        Bug::AppliedIndexBeforeData | Bug::DataWithoutAppliedIndex => &["differ in state", "starts at revision"],
        Bug::SnapshotKeepsOldUsers => &["has wrong users", "decides wrongly"],
        Bug::ProgressOvertakesEvents => &["reported before event"],
        Bug::HintOvertakesEvents => &["reported before event", "before the start", "reported after events"],
        Bug::EarlyProgress => &["before the start"],
        Bug::WatchGoesBack
        | Bug::EventTwice
        | Bug::SlowWatcherLosesEvents
        | Bug::EarlyEvents
        | Bug::CompactionRemovesTombstone => &["a watch of"],
        Bug::RevisionGoesDown => &["starts at revision"],
        Bug::EntriesAppliedTwice => &["out of range", "gap in the committed log"],
        Bug::UncheckedTxnRevisions => &["request "],
        Bug::ResumedCompactionLosesRows => &["was not compacted", "differ in"],
        Bug::InstallKeepsOldStore => &["is missing", "ViewOutdated", "differ in state", "has different keys"],
        Bug::ReusedReadRoundId => &["when the read began"],
        Bug::LogDroppedTooEarly => &["the log begins after"],
        Bug::DifferentDeletionOrder => &["differ in state", "a watch of", "the order of deletions"],
        Bug::MemberChangeAnsweredTooEarly => &["before it is in force"],
        Bug::IgnoredLeaseCheckpoint => &["but its time was over"],
        Bug::RenewalKeepsCheckpoint | Bug::RevocationByFormerLeader | Bug::RevocationRepeated => &["ran out at"],
        Bug::ProposalRepeatedTooEarly | Bug::FormerLeaderPassesOn | Bug::DuplicateAppended => &["is in the log twice"],
        Bug::ShortLeaseExtension => &["ran out at", "but it must live until"],
        Bug::LockWithoutLease => &["but has no key"],
        Bug::FailedReadRefusesWrite => &["differ in", "which differs from", "request ", "a watch of"],
        Bug::NoSync => &["log is damaged", "the log ends at"],
        Bug::ReplacementWithoutQuorum => &["without a live quorum"],
        Bug::ReturnedMemberVotes => &["votes although no voter was missing"],
        _ => unreachable!("`tests/operator` looks for {bug:?}"),
    }
}

#[test]
fn every_simulated_bug_is_found() {
    run::suppress_panic_output();
    let selected = std::env::var("SIM_BUG").ok();
    let mut found = BTreeMap::new();
    if let Some(selected) = &selected {
        let names: Vec<String> = Bug::ALL.iter().map(|bug| format!("{bug:?}")).collect();
        assert!(names.contains(selected), "SIM_BUG={selected} is unknown; choose one of {}", names.join(", "));
    }
    let is_wanted = |bug: &Bug| match &selected {
        Some(selected) => *selected == format!("{bug:?}"),
        None => is_full_run() || !RARE_BUGS.iter().any(|(rare, _)| rare == bug),
    };
    let bugs: Vec<Bug> = Bug::ALL.into_iter().filter(is_wanted).collect();
    // If SIM_BUG selects a single bug, SIM_SEEDS is the number of seeds within which this bug must be found.
    let seeds_max = selected.as_ref().and_then(|_| read_env_number("SIM_SEEDS")).unwrap_or(SEEDS_PER_BUG_MAX);
    let next = AtomicU64::new(0);
    let work = || {
        let mut found = Vec::new();
        while let Some(bug) = bugs.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
            let focus = RARE_BUGS.iter().find(|(rare, _)| rare == bug).map(|(_, focus)| *focus);
            let try_seed = |seed| {
                let plan = Plan::with_focus(seed, focus);
                let text = run(&plan, Some(*bug)).err()?.to_string();
                let is_found = failure_texts(*bug).iter().any(|symptom| text.contains(symptom));
                if is_found && let Err(failure) = run(&plan, None) {
                    panic!("seed {seed} with {focus:?} also fails without the bug: {failure}");
                }
                is_found.then_some((seed, text))
            };
            let hit = (0..seeds_max).find_map(try_seed);
            found.push((format!("{bug:?}"), hit));
        }
        found
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        for thread in threads {
            found.extend(thread.join().expect("runs do not panic"));
        }
    });
    let mut missed = Vec::new();
    for (bug, hit) in &found {
        match hit {
            Some((seed, text)) => println!("{bug:<26} after {:>3} seeds: {text}", seed + 1),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found within {seeds_max} seeds: {missed:?}");
}
