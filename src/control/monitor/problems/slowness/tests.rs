use actd_kit::actor::Knob;

use super::*;
use crate::monitor::problems::tests::healthy;

/// Adds 40 requests, which have spent these times in stages, and `rest` seconds elsewhere.
fn add(requests: &mut Requests, stages: &[(Stage, f64)], rest: f64) {
    requests.count += 40.0;
    requests.time += 40.0 * (rest + stages.iter().map(|(_, time)| time).sum::<f64>());
    stages.iter().for_each(|(stage, time)| requests.stages[*stage as usize] += 40.0 * time);
}

/// Returns the finding after some seconds, in each of which `second` happens.
fn after(seconds: u64, mut second: impl FnMut(&mut Observation)) -> Option<Finding> {
    let (mut slowness, mut now) = (Slowness::default(), healthy());
    let mut found = slowness.update(&now, false);
    for _ in 0..seconds {
        now.uptime += Duration::from_secs(1);
        second(&mut now);
        found = slowness.update(&now, false);
    }
    found
}

/// Returns the cause and the advice if writes take 400 ms in `stage`.
fn cause(stage: Stage, mut evidence: impl FnMut(&mut Observation)) -> String {
    let found = after(4, |now| {
        add(&mut now.counters.writes, &[(stage, 0.4)], 0.0);
        evidence(now);
    });
    let Finding { cause, text, advice, .. } = found.expect("writes are slow");
    if [Cause::Log, Cause::Unknown].contains(&cause) { format!("{cause:?}") } else { format!("{text}. {advice}") }
}

fn slow_syncs(now: &mut Observation) {
    now.log_syncs.count += 4;
    now.log_syncs.total_time += Duration::from_secs(1);
}

fn alice() -> Option<Greedy> {
    Some(Greedy {
        name: "alice".to_owned(),
        text: "alice".to_owned(),
        budget: Some("owner alice requests_per_second=5".to_owned()),
        is_only_owner: false,
    })
}

#[test]
fn a_short_disturbance_and_a_budget_are_no_finding() {
    assert_eq!(after(2, |now| add(&mut now.counters.writes, &[(Stage::Wal, 3.0)], 0.0)), None);
    assert_eq!(after(9, |now| add(&mut now.counters.writes, &[(Stage::Wal, 0.09)], 0.0)), None);
    let with_budget = after(9, |now| {
        add(&mut now.counters.writes, &[(Stage::Gate, 0.9), (Stage::Wal, 0.01)], 0.0);
        now.counters.budget_wait += 36.0;
    });
    assert_eq!(with_budget, None);
    let beside_budget = after(9, |now| {
        add(&mut now.counters.reads, &[], 0.9);
        add(&mut now.counters.writes, &[(Stage::Wal, 0.2)], 0.0);
        now.counters.budget_wait += 36.0;
    });
    assert!(beside_budget.is_some_and(|found| found.symptom.starts_with("writes take 200 ms")));
}

#[test]
fn without_evidence_only_the_stages_are_shown() {
    let found = after(4, |now| add(&mut now.counters.writes, &[(Stage::Raft, 0.01), (Stage::Apply, 0.39)], 0.0));
    let symptom = "writes take 400 ms on average, 390 ms in the stage apply".to_owned();
    assert_eq!(found.map(|found| (found.cause, found.symptom)), Some((Cause::Unknown, symptom)));
}

#[test]
fn evidence_counts_only_for_its_stage() {
    assert_eq!(
        [Stage::Wal, Stage::Apply, Stage::Replicate].map(|stage| cause(stage, slow_syncs)),
        ["Log", "Log", "Unknown"]
    );
    let writer = |busy: f64| {
        move |now: &mut Observation| {
            now.counters.apply_time += busy;
            now.greedy_writer = alice();
        }
    };
    assert_eq!(
        cause(Stage::Apply, writer(0.9)),
        "alice. Try: `actdctl limit owner alice requests_per_second=5 --for=10m`"
    );
    assert_eq!([cause(Stage::Apply, writer(0.3)), cause(Stage::Wal, writer(0.9))], ["Unknown", "Unknown"]);
    assert!(cause(Stage::Apply, |now| now.counters.store_wait += 0.8).starts_with("the disk of a does not store"));
    let expiry = cause(Stage::Apply, |now| {
        now.counters.apply_time += 0.9;
        now.counters.expired_leases += 40_000.0;
    });
    assert!(expiry.contains("revocations_per_second=10000 "), "{expiry}");
}

#[test]
fn the_slow_log_of_a_follower_explains_its_wait_for_commits_and_ends_without_another_finding() {
    let found = |seconds| {
        after(seconds, |now| match now.uptime < healthy().uptime + Duration::from_secs(5) {
            true => {
                add(&mut now.counters.writes, &[(Stage::Wal, 0.49), (Stage::Replicate, 0.51)], 0.0);
                slow_syncs(now);
            }
            false => now.log_syncs.count += 100,
        })
    };
    assert_eq!([4, 5].map(|seconds| found(seconds).map(|found| found.cause)), [Some(Cause::Log), None]);
}

#[test]
fn a_writer_that_slows_down_only_other_members_is_named_by_its_own_member() {
    let found = |problems: &[&str]| {
        after(4, |now| {
            add(&mut now.counters.writes, &[(Stage::Apply, 0.06)], 0.0);
            (now.counters.apply_time, now.greedy_writer) = (now.counters.apply_time + 0.9, alice());
            now.members[1].problems = problems.iter().map(|id| id.to_string()).collect();
        })
    };
    assert_eq!(found(&[SLOW_REQUESTS.id]).map(|found| found.cause), Some(Cause::Writer));
    assert_eq!(found(&[DISK_SLOW.id]), None);
}

#[test]
fn only_a_member_that_is_needed_is_named() {
    let slow = |ids: &'static [usize], leader| {
        cause(Stage::Replicate, |now| {
            now.leader = leader;
            now.members.iter_mut().for_each(|member| member.problems = vec![DISK_SLOW.id.to_owned()]);
            ids.iter().for_each(|id| now.members[id - 1].speed.log_ms = Some(200 + *id as u64));
        })
    };
    assert_eq!([slow(&[2], 1), slow(&[2], 3)], ["Unknown", "Unknown"]);
    assert_eq!(slow(&[2, 3], 1), "a waits for b, where a sync of the log takes 202 ms. Check the disk of b.");
    let far =
        cause(Stage::Replicate, |now| (now.leader, now.members[2].round_trip) = (3, Some(Duration::from_millis(190))));
    assert!(far.starts_with("a round trip between a and c takes 190 ms"), "{far}");
}

#[test]
fn a_rate_is_not_taken_for_a_slow_disk() {
    let knob = Knob::all_of("wal").remove(0);
    knob.set(10);
    let found = cause(Stage::Wal, |now| {
        now.counters.knobs =
            vec![Reading { waited: now.uptime.mul_f64(0.9), ..knob.read("wal", std::time::Instant::now()) }];
    });
    assert!(found.ends_with("Try: `actdctl limit actor wal syncs_per_second=40 --for=10m`"), "{found}");
}

#[test]
fn a_reader_is_named_only_if_lists_wait_for_each_other() {
    let reads = |wait_at_gate| {
        let found = after(4, |now| {
            add(&mut now.counters.reads, &[], 2.0);
            now.counters.lists.count += 40.0;
            (now.counters.waiting_lists, now.greedy_reader) = (40.0 * wait_at_gate, alice());
        });
        found.expect("reads are slow").cause
    };
    assert_eq!(reads(1.8), Cause::Reader);
    assert_eq!(reads(0.01), Cause::Unknown);
}

#[test]
fn a_reader_is_named_even_if_no_list_ends() {
    let found = after(4, |now| {
        add(&mut now.counters.reads, &[], 0.001);
        (now.counters.waiting_lists, now.greedy_reader) = (8.0, alice());
    });
    assert!(found.is_some_and(|found| found.cause == Cause::Reader && found.text == "alice"));
}

#[test]
fn a_member_that_is_throttled_hard_says_so_after_one_slow_period() {
    let mut is_first = true;
    let found = after(2, |now| {
        now.counters.cpu = Some(CpuWaits { throttled: 0.9 * now.uptime.as_secs_f64(), for_core: 0.0 });
        if std::mem::take(&mut is_first) {
            add(&mut now.counters.writes, &[(Stage::Wal, 3.0)], 0.0);
        }
    });
    assert_eq!(found.map(|found| found.cause), Some(Cause::Throttling));
}

#[test]
fn a_cpu_limit_explains_everything_and_busy_cores_only_the_rest() {
    let with_cpu = |throttled, has_slow_syncs| {
        cause(Stage::Wal, |now| {
            let seconds = now.uptime.as_secs_f64();
            now.counters.cpu = Some(CpuWaits { throttled: throttled * seconds, for_core: 0.6 * seconds });
            if has_slow_syncs {
                slow_syncs(now);
            }
        })
    };
    assert!(with_cpu(0.8, true).contains("throttled") && with_cpu(0.0, false).contains("a free core for 60 %"));
    assert_eq!(with_cpu(0.0, true), "Log");
}
