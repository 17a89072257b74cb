use actd_kit::actor::threads::CpuWaits;

use super::*;
use crate::monitor::{
    bottlenecks::tests::{alice, member, probe, saturate, wait_at},
    slow_log::{SlowCall, tests::call},
};

/// Adds requests that have each spent `millis` in one stage.
pub(crate) fn add(now: &mut Observation, class: Class, count: u32, stage: Stage, millis: u32) {
    let requests = &mut now.counters.requests[class as usize];
    let (count, seconds) = (f64::from(count), f64::from(count * millis) / 1e3);
    requests.count += count;
    requests.times[stage as usize] += seconds;
    if millis > 25 {
        requests.slow_counts[stage as usize] += count;
        requests.slow_times[stage as usize] += seconds;
        requests.very_slow += if millis >= 100 { count } else { 0.0 };
    }
}

/// Returns the result after some seconds. `second` gets the number of each.
fn after(seconds: u64, mut second: impl FnMut(&mut Observation, u64)) -> Option<Diagnosis> {
    let (mut slow_requests, mut bottlenecks, mut now) = (SlowRequests::default(), Bottlenecks::default(), member());
    let mut found = None;
    for number in 0..=seconds {
        now.uptime += Duration::from_secs(1);
        now.slow_calls.clear();
        second(&mut now, number);
        bottlenecks.update(&now);
        found = slow_requests.update(&now, false, &bottlenecks);
    }
    found
}

/// Of 100 writes in each second, `slow` take `millis` in `stage`.
fn writes(now: &mut Observation, slow: u32, stage: Stage, millis: u32) {
    add(now, Class::Write, 100 - slow, Stage::Wal, 5);
    add(now, Class::Write, slow, stage, millis);
}

#[test]
fn the_share_and_the_time_of_slow_requests_decide() {
    let severity = |slow, millis| after(70, |now, _| writes(now, slow, Stage::Apply, millis)).map(|it| it.severity);
    assert_eq!([severity(5, 900), severity(100, 25)], [None, None]);
    assert_eq!([severity(6, 99), severity(6, 100)], [Some(Severity::Note), Some(Severity::Warning)]);
    let of_few = |seconds| after(seconds, |now, _| add(now, Class::Read, 1, Stage::Read, 900)).is_some();
    assert_eq!([19, 20].map(of_few), [false, true]);
}

#[test]
fn one_disturbance_does_not_count_and_old_ones_are_forgotten() {
    let is_found = |slow_seconds, end| {
        after(end, |now, second| {
            writes(now, if (1..=slow_seconds).contains(&second) { 100 } else { 0 }, Stage::Wal, 900)
        })
    };
    assert_eq!([is_found(2, 9), is_found(9, 70)], [None, None]);
    assert!(is_found(9, 60).is_some());
}

#[test]
fn clients_that_wait_for_each_answer_are_noticed_in_seconds() {
    let found = after(65, |now, second| match second {
        ..=60 => add(now, Class::Write, 5_000, Stage::Wal, 1),
        _ => add(now, Class::Write, 10, Stage::Apply, 400),
    });
    let symptom = "100 % of writes were slow in the last five seconds, with 400 ms in the stage apply";
    assert_eq!(found.map(|found| (found.cause, found.symptom)), Some((Cause::Unknown, symptom.to_owned())));
}

#[test]
fn only_a_bottleneck_on_the_path_of_the_stage_is_the_cause() {
    let cause = |class, stage| {
        let found = after(9, |now, _| {
            add(now, class, 40, stage, 400);
            wait_at(now, "lists", "slots");
        });
        found.unwrap().cause
    };
    assert_eq!(cause(Class::List, Stage::Gate), Cause::Limit);
    assert_eq!([cause(Class::Write, Stage::Gate), cause(Class::Read, Stage::Apply)], [Cause::Unknown; 2]);
}

#[test]
fn the_disk_is_blamed_only_if_its_syncs_were_slow() {
    let text = |stall: f64, has_writer: bool| {
        let found = after(60, |now, second| {
            writes(now, 15, Stage::Wal, 150);
            now.log_syncs.count += 100;
            now.log_syncs.total_time += Duration::from_millis(500);
            if second % 2 == 0 && stall > 0.0 {
                now.counters.slow_syncs.count += 1.0;
                now.counters.slow_syncs.time += stall - 0.025;
            }
            now.bulk_writer = alice().filter(|_| has_writer);
        });
        found.unwrap().details.text
    };
    let symptom = "15 % of writes were slow in the last minute, with 150 ms in the stage wal";
    assert_eq!(text(0.3, false), format!("on a, a sync of the log took 300 ms in 30 cases; {symptom}"));
    assert!(text(0.3, true).starts_with("on a, alice writes, and a sync of the log took 300 ms"));
    assert!(text(0.0, false).starts_with("on a, writes to the WAL are late, but its syncs are fast;"));
}

#[test]
fn a_wait_for_the_quorum_names_the_member_and_only_what_is_proven() {
    let reason = |trouble: fn(&mut Observation, u64)| {
        let found = after(60, |now, second| {
            writes(now, 15, Stage::Replicate, 150);
            now.slow_calls.push(SlowCall { waited_for: 2, ..call("alice", Stage::Replicate, 150) });
            trouble(now, second);
        });
        found.unwrap().details.text.split(';').next().unwrap().to_owned()
    };
    assert_eq!(reason(|now, _| probe(now, 1)), "on a, b acknowledges late");
    let with_slow_disk = reason(|now, _| now.members[1].stalls.as_mut().unwrap().disk_ms += 150);
    assert_eq!(with_slow_disk, "on a, the quorum needs b, whose disk is slow");
    let with_loss = reason(|now, second| probe(now, if second == 30 { 200 } else { 1 }));
    assert!(with_loss.ends_with("a round trip between a and b takes 200 ms"), "{with_loss}");
    let frozen = reason(|now, second| {
        probe(now, if second % 4 == 3 { 200 } else { 1 });
        now.members[1].stalls.as_mut().unwrap().frozen_ms += 150;
    });
    assert_eq!(frozen, "on a, the quorum needs b, whose process often does not run");
    let with_etcd = reason(|now, second| {
        probe(now, if second == 30 { 200 } else { 1 });
        now.members[1].stalls = None;
    });
    assert_eq!(with_etcd, "on a, b acknowledges late");
}

#[test]
fn a_client_is_named_for_a_busy_applier_and_for_bursts() {
    for is_steady in [true, false] {
        let found = after(9, |now, _| {
            writes(now, 40, Stage::Apply, 200);
            if is_steady {
                saturate(now, "apply");
                now.greedy_writer = alice();
            }
            now.large_writer = alice();
        });
        let Diagnosis { cause, finding, advice, .. } = found.unwrap();
        assert_eq!((cause, finding.is_some()), (Cause::Writer, is_steady));
        assert_eq!(advice, "Try: `actdctl limit owner alice requests_per_second=5 --for=10m`");
    }
}

#[test]
fn a_member_that_is_throttled_hard_says_so_although_few_requests_end() {
    let found = after(3, |now, _| {
        now.uptime += Duration::from_secs(2);
        let throttled = 0.9 * now.uptime.as_secs_f64();
        now.counters.frozen = throttled;
        now.counters.cpu = Some(CpuWaits { throttled, throttled_periods: throttled, for_core: 0.0 });
        add(now, Class::Write, 2, Stage::Frozen, 3_000);
    });
    assert_eq!(found.map(|found| (found.severity, found.cause)), Some((Severity::Warning, Cause::Throttling)));
}

#[test]
fn a_slow_client_is_a_note_unless_the_member_is_slow_too() {
    let found = |slow_writes| {
        let found = after(9, |now, _| {
            writes(now, slow_writes, Stage::Socket, 200);
            now.slow_calls.push(call("bob", Stage::Client, 900));
        });
        found.map(|found| (found.severity, found.cause, found.details.about[0].owner.clone()))
    };
    assert_eq!(found(0), Some((Severity::Note, Cause::Client, Some("bob".to_owned()))));
    assert_eq!(found(50), Some((Severity::Warning, Cause::Unknown, None)));
}
