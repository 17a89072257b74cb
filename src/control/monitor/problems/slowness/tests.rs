use actd_store::request::stages::Stage;

use super::*;
use crate::monitor::{
    bottlenecks::{
        Requests,
        tests::{alice, member, saturate, wait_at},
    },
    problems::Observation,
};

/// Adds 40 requests, which have spent these times in stages, and `rest` seconds elsewhere.
fn add(requests: &mut Requests, stages: &[(Stage, f64)], rest: f64) {
    requests.count += 40.0;
    requests.time += 40.0 * (rest + stages.iter().map(|(_, time)| time).sum::<f64>());
    stages.iter().for_each(|(stage, time)| requests.stages[*stage as usize] += 40.0 * time);
}

/// Returns the result after some seconds, in each of which `second` happens.
fn after(seconds: u64, mut second: impl FnMut(&mut Observation)) -> Option<SlowRequests> {
    let (mut slowness, mut bottlenecks, mut now) = (Slowness::default(), Bottlenecks::default(), member());
    let mut update = |now: &Observation| {
        bottlenecks.update(now);
        slowness.update(now, false, &bottlenecks)
    };
    let mut found = update(&now);
    for _ in 0..seconds {
        now.uptime += Duration::from_secs(1);
        second(&mut now);
        found = update(&now);
    }
    found
}

#[test]
fn a_short_disturbance_and_a_budget_are_no_finding() {
    assert_eq!(after(2, |now| add(&mut now.counters.writes, &[(Stage::Wal, 3.0)], 0.0)), None);
    assert_eq!(after(9, |now| add(&mut now.counters.writes, &[(Stage::Wal, 0.09)], 0.0)), None);
    let with_budget = after(9, |now| {
        add(&mut now.counters.writes, &[(Stage::Gate, 0.9), (Stage::Wal, 0.01)], 0.0);
        now.counters.budgets.time += 36.0;
    });
    assert_eq!(with_budget, None);
    let beside_budget = after(9, |now| {
        add(&mut now.counters.reads, &[], 0.9);
        add(&mut now.counters.writes, &[(Stage::Wal, 0.2)], 0.0);
        now.counters.budgets.time += 36.0;
    });
    assert!(beside_budget.is_some_and(|found| found.symptom.starts_with("writes take 200 ms")));
}

#[test]
fn without_a_bottleneck_on_their_path_only_the_stages_are_shown() {
    let found = after(4, |now| {
        add(&mut now.counters.writes, &[(Stage::Raft, 0.01), (Stage::Apply, 0.39)], 0.0);
        wait_at(now, "lists", "slots");
    });
    let symptom = "writes take 400 ms on average, 390 ms in the stage apply".to_owned();
    assert_eq!(found.map(|found| (found.cause(), found.symptom)), Some((Cause::Unknown, symptom)));
}

#[test]
fn a_writer_that_slows_down_only_other_members_is_named_by_its_own_member() {
    let found = |problem: &str| {
        after(4, |now| {
            add(&mut now.counters.writes, &[(Stage::Apply, 0.06)], 0.0);
            saturate(now, "apply");
            now.greedy_writer = alice();
            now.members[1].problems = vec![problem.to_owned()];
        })
    };
    assert_eq!(found(SLOW_REQUESTS.id).map(|found| found.cause()), Some(Cause::Writer));
    assert_eq!(found("disk_slow"), None);
}

#[test]
fn a_reader_is_named_even_if_no_list_ends() {
    let found = after(4, |now| {
        add(&mut now.counters.reads, &[], 0.001);
        wait_at(now, "lists", "slots");
        (now.counters.waiting_lists, now.greedy_reader) = (8.0, alice());
    });
    assert_eq!(found.map(|found| found.cause()), Some(Cause::Reader));
}

#[test]
fn a_member_that_is_throttled_hard_says_so_after_one_slow_period() {
    let found = after(2, |now| {
        now.uptime += Duration::from_secs(2);
        let throttled = 0.9 * now.uptime.as_secs_f64();
        now.counters.cpu = Some(CpuWaits { throttled, throttled_periods: throttled, for_core: 0.0 });
        add(&mut now.counters.writes, &[(Stage::Wal, 3.0)], 0.0);
    });
    assert_eq!(found.map(|found| found.cause()), Some(Cause::Throttling));
}
