//! Runs a plan. If the plan fails, removes all faults that are not necessary for the failure.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Once,
};

use actd_client::pb::etcdserverpb::RangeRequest;
use actd_kit::sim::{self, Bug};
use actd_store::mvcc::range;

use super::{
    client::FinalCheck,
    lock_client::TTL_MAX,
    member::state_hash,
    plan::{ELECTION_TIMEOUT, Plan, REQUEST_TIMEOUT, SECOND},
    watcher::Watcher,
    world::World,
};

/// The smallest values that any run had: the simulated time in µs, the number of calls, and the number of faults. If
/// one of them is too small, a run has tested too little, and the test fails.
#[derive(Clone, Copy, Debug)]
pub struct RunMinimums(pub u64, pub u64, pub u64);

impl Default for RunMinimums {
    fn default() -> Self {
        Self(u64::MAX, u64::MAX, u64::MAX)
    }
}

/// Totals of one or more runs.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub seeds: u64,
    /// The simulated time, in µs.
    pub simulated_time: u64,
    /// Number of steps that the scheduler has executed.
    pub events: u64,
    pub calls: u64,
    pub faults: u64,
    /// Number of log entries.
    pub entries: u64,
    /// Number of responses and member states that were compared with the expected ones.
    pub checks: u64,
    pub watch_events: u64,
    /// Runs that ended early do not count here.
    pub minimums: RunMinimums,
    pub branch_counts: BTreeMap<&'static str, u64>,
    /// A hash of all events. For several runs, it is the sum of their hashes, so that the order of the runs does not
    /// matter.
    pub digest: u64,
}

impl Report {
    pub fn add(&mut self, other: &Report) {
        self.seeds += other.seeds;
        self.simulated_time += other.simulated_time;
        self.events += other.events;
        self.calls += other.calls;
        self.faults += other.faults;
        self.entries += other.entries;
        self.checks += other.checks;
        self.watch_events += other.watch_events;
        let (a, b) = (self.minimums, other.minimums);
        self.minimums = RunMinimums(a.0.min(b.0), a.1.min(b.1), a.2.min(b.2));
        for (branch, count) in &other.branch_counts {
            *self.branch_counts.entry(branch).or_default() += count;
        }
        self.digest = self.digest.wrapping_add(other.digest);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} seeds, {} s simulated, {} events, {} calls, {} faults, {} entries, {} responses and states compared, {} watch \
             events, digest {:016x}",
            self.seeds,
            self.simulated_time / SECOND,
            self.events,
            self.calls,
            self.faults,
            self.entries,
            self.checks,
            self.watch_events,
            self.digest
        )?;
        for (branch, count) in &self.branch_counts {
            writeln!(f, "  {count:>8} × {branch}")?;
        }
        Ok(())
    }
}

/// The reason for a failed run and its last events.
#[derive(Clone, Debug)]
pub struct Failure {
    pub text: String,
    pub timeline: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text: String = self.text.chars().take(600).collect();
        f.write_str(text.trim_end())
    }
}

thread_local! {
    static IS_SIMULATION_RUNNING: Cell<bool> = const { Cell::new(false) };
    static PANIC_LOCATION: Cell<String> = const { Cell::new(String::new()) };
}

/// Suppresses the output of panics in simulated runs, because these panics are returned as failures.
pub fn suppress_panic_output() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if IS_SIMULATION_RUNNING.get() {
                PANIC_LOCATION.set(info.location().map(ToString::to_string).unwrap_or_default());
            } else {
                default_hook(info);
            }
        }));
    });
}

/// A run lasts at least until the clients have received this many responses.
const CALLS_MIN: u64 = 300;

/// Time after which all leases must have expired, because no client renews them any more. It is the sum of the longest
/// TTL, the time for two elections, the time after which a lost revocation is repeated, and a reserve of one second.
const LEASE_EXPIRY_TIME: u64 = TTL_MAX as u64 * SECOND + 2 * ELECTION_TIMEOUT + REQUEST_TIMEOUT + SECOND;

/// Time in which the cluster must recover after the last fault.
const RECOVERY_TIME: u64 = 40 * SECOND;

pub fn run(plan: &Plan, bug: Option<Bug>) -> Result<Report, Failure> {
    run_and_catch_panic(plan, bug, false)
}

fn run_and_catch_panic(plan: &Plan, bug: Option<Bug>, records_timeline: bool) -> Result<Report, Failure> {
    sim::start_run(bug);
    let _ = sim::take_branch_counts();
    IS_SIMULATION_RUNNING.set(true);
    let mut world = World::new(plan.clone(), records_timeline);
    let result = catch_unwind(AssertUnwindSafe(|| {
        world.start_members_and_clients();
        run_plan(&mut world)
    }));
    IS_SIMULATION_RUNNING.set(false);
    sim::start_run(None);
    let timeline = world.timeline.take().map(Vec::from).unwrap_or_default();
    if let Err(panic) = &result {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default();
        return Err(Failure { text: format!("{text} ({})", PANIC_LOCATION.take()), timeline });
    }
    let mut branch_counts = sim::take_branch_counts();
    for (branch, count) in &world.stats.branch_counts {
        *branch_counts.entry(branch).or_default() += count;
    }
    Ok(Report {
        seeds: 1,
        simulated_time: world.now,
        events: world.stats.events,
        calls: world.stats.calls,
        faults: world.stats.faults,
        entries: world.checker.last_executed_index,
        checks: world.checker.successful_checks,
        watch_events: world.watchers.iter().map(|watcher| watcher.events).sum(),
        minimums: match result {
            Ok(true) => RunMinimums(world.now, world.stats.calls, world.stats.faults),
            _ => RunMinimums::default(),
        },
        branch_counts,
        digest: world.digest(),
    })
}

/// Runs the plan and the final checks. Returns false if the run had to end early, see [`run_until`].
fn run_plan(world: &mut World) -> bool {
    let until = world.plan.faults_end;
    world.run(until, |_| false);
    world.is_after_faults = true;
    world.end_faults();
    world.add_to_timeline(|| "end of the faults".to_owned());
    for m in 0..world.members.len() {
        world.members[m].disk.clear_faults();
        if world.members[m].store_fails {
            // The planned failure of the store ends only when the store is opened again.
            world.crash_member(m, false);
        }
        if !world.is_up(m) && world.members[m].restart_at.is_none() {
            world.restart_after(m, 0);
        }
    }
    world.run(world.now + 2 * SECOND, |_| false);
    let has_enough_calls = |world: &World| world.stats.calls >= CALLS_MIN;
    if !run_until(world, RECOVERY_TIME, has_enough_calls, "the clients make no progress") {
        return false;
    }
    if !run_until(world, RECOVERY_TIME, World::has_replaced_lost_members, "lost members were not replaced") {
        return false;
    }
    let end = world.now + RECOVERY_TIME;
    world.stops_new_calls = true;
    let time_left = |world: &World| end.saturating_sub(world.now);
    // A physical compaction has no timeout, and takes long with the smallest batches.
    let awaits_no_compaction = |world: &World| {
        let mut processes = world.members.iter().filter_map(|member| member.process.as_deref());
        world.has_no_pending_calls() || !processes.any(|process| process.has_obsolete_rows())
    };
    let is_quiet =
        run_until(world, time_left(world), World::are_lock_clients_idle, "a client waits for a lock for ever")
            && run_until(world, time_left(world), World::have_calls_ended, "some calls do not end")
            && run_until(world, time_left(world), World::has_recovered, "the cluster does not recover")
            && run_until(world, RECOVERY_TIME, awaits_no_compaction, "a compaction does not end")
            && run_until(world, REQUEST_TIMEOUT + SECOND, World::has_no_pending_calls, "some calls get no response");
    if !is_quiet {
        return false;
    }
    let have_leases_expired = |world: &World| world.has_recovered() && world.checker.model.leases.is_empty();
    assert!(
        world.run(world.now + LEASE_EXPIRY_TIME, have_leases_expired),
        "some leases do not expire: {:?}",
        world.checker.model.leases
    );
    // If the leader keeps few log entries, a member may receive the effect of a write by snapshot, and then does not
    // know the result of the write. So the final checks may be repeated.
    let tries = if world.plan.config.catch_up_entries < 10 { 3 } else { 1 };
    let mut failed_op = None;
    for _ in 0..tries {
        let dropped_before = world.proposals_dropped;
        let first_lease = world.next_lease;
        world.next_lease += 10;
        // The voters can change between two attempts, because a learner may be promoted in the meantime.
        let voters = world.voters();
        failed_op = [FinalCheck::Grant, FinalCheck::Renew, FinalCheck::Revoke].into_iter().find_map(|step| {
            let ops = world.start_final_checks(&voters, step, first_lease);
            assert!(
                world.run(world.now + 10 * SECOND, World::have_calls_ended),
                "some calls do not end: {}",
                world.describe_members()
            );
            ops.into_iter().find(|op| !world.ops[*op].is_ok)
        });
        // A leader with a small inbox may drop a forwarded proposal. Then the failure does not count.
        if failed_op.is_none() || world.proposals_dropped > dropped_before {
            failed_op = None;
            break;
        }
    }
    if let Some(op) = failed_op {
        panic!("operation {op} at m{} fails although there are no faults", world.ops[op].member);
    }
    // Gives the watchers time to resume interrupted watches and to receive the remaining events. Each run lasts at
    // least 20 simulated seconds.
    world.run((world.now + SECOND).max(20 * SECOND), |_| false);
    let are_watchers_done = |world: &World| world.watchers.iter().all(|watcher| watcher.is_done(&world.checker.model));
    let all_received = world.run(world.now + RECOVERY_TIME, |world| {
        world.has_recovered() && world.has_replaced_lost_members() && are_watchers_done(world)
    });
    if all_received && world.plan.config.progress_ms <= 1_000 {
        // Waits long enough for a periodic progress response to each watcher.
        world.watchers.iter_mut().for_each(Watcher::reset_progress_reports);
        world.run(world.now + 3 * SECOND, |_| false);
        world.had_time_for_progress = true;
    }
    // By now, even a member that was added late to replace a lost one must have caught up.
    assert!(world.has_recovered(), "the cluster did not stay healthy: {}", world.describe_members());
    assert!(world.has_replaced_lost_members(), "a lost member was not replaced: {}", world.describe_members());
    world.check_final_state();
    true
}

/// The only reason for which a run may end early. It is counted like a rare branch.
pub const MISSED_REMOVAL: &str = "the remaining member did not learn of a removal";

/// Continues the run until `done` returns true. There is one situation in which this is impossible: one of two members
/// was removed and has exited, and the other one has not learned of the removal. Then the function returns false. In
/// all other cases, it panics with the text `failure` if `done` still returns false after `time_limit`.
fn run_until(world: &mut World, time_limit: u64, done: impl Fn(&World) -> bool, failure: &str) -> bool {
    let is_done = world.run(world.now + time_limit, done);
    assert!(is_done || world.waits_for_removed_members(), "{failure}: {}", world.describe_members());
    if !is_done {
        world.count_branch(MISSED_REMOVAL);
        world.check_refused_requests();
    }
    is_done
}

impl World {
    /// Checks that no refused request is in the log.
    pub fn check_refused_requests(&mut self) {
        for id in std::mem::take(&mut self.refused_requests) {
            self.checker.check_not_in_log(id);
        }
    }

    /// Checks that all members have the data of the model, and that all watchers have received their events.
    pub fn check_final_state(&mut self) {
        self.check_refused_requests();
        let members = self.membership().expect("a member is running");
        let mut hashes = BTreeSet::new();
        for member in members.iter() {
            let m = self.member_index(member.id).expect("a known member");
            assert_eq!(self.process(m).members(), members, "m{m} has different members");
            let req =
                RangeRequest { key: b"\0".as_slice().into(), range_end: b"\0".as_slice().into(), ..Default::default() };
            let process = self.process(m);
            let view = process.view.load_full();
            let all_keys = range::range(&view.kv, &*process.current_store, &req).expect("a read of the newest view");
            let model = &self.checker.model;
            assert_eq!(
                all_keys,
                model.execute_range(&req, model.revision, model.compacted).expect("a valid revision"),
                "m{m} has different keys"
            );
            assert_eq!(view.kv.compact_revision, model.compacted, "m{m} has a different compact revision");
            hashes.insert(state_hash(&view, &*self.process(m).current_store));
            self.check_conf_state(m);
            self.check_size_counters(m);
            let id = self.members[m].id;
            let index = view.applied_index;
            self.checker.check_members(id, index, &view.members);
            self.checker.check_users(id, index, &view.auth);
        }
        assert_eq!(hashes.len(), 1, "the members have different hashes at the same revision: {hashes:x?}");
        for watcher in &self.watchers {
            watcher.check_final_state(&self.checker.model, self.had_time_for_progress);
        }
    }
}

/// Removes as many faults as possible from a failing plan. Returns a text with the remaining plan and the last events
/// of its run.
///
/// Divides the faults into pieces, and removes a piece if the plan also fails without this piece. If no piece can be
/// removed, continues with smaller pieces.
pub fn simplify_failing_plan(plan: &Plan, bug: Option<Bug>) -> String {
    if std::env::var_os("SIM_NO_SHRINK").is_some() {
        return String::new();
    }
    let mut plan = plan.clone();
    let mut pieces = 2;
    while pieces <= 2 * plan.faults.len().max(1) {
        let size = plan.faults.len().div_ceil(pieces).max(1);
        let smaller_plan = (0..plan.faults.len()).step_by(size).find_map(|from| {
            let mut smaller_plan = plan.clone();
            smaller_plan.faults.drain(from..(from + size).min(smaller_plan.faults.len()));
            run(&smaller_plan, bug).is_err().then_some(smaller_plan)
        });
        match smaller_plan {
            Some(smaller_plan) => plan = smaller_plan,
            None => pieces *= 2,
        }
    }
    let Err(failure) = run_and_catch_panic(&plan, bug, true) else {
        return "the failure cannot be reproduced".to_owned();
    };
    let faults: Vec<String> = plan.faults.iter().map(ToString::to_string).collect();
    format!(
        "settings: {:?}\n\nfaults that are needed:\n{}\n\nlast events:\n{}\n\n{}",
        plan.config,
        faults.join("\n"),
        failure.timeline.join("\n"),
        failure.text
    )
}
