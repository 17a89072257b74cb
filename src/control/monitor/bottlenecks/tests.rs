use actd_client::admin::limits::{Kind, Source, Suggestion};
use actd_kit::actor::{knobs::KNOBS, threads::CpuWaits, tuning::Setting};
use actd_replica::peer::Stalls;
use actd_store::request::stages::{Class, Stage};

use super::*;
use crate::monitor::problems::tests::healthy;

/// The idle leader of three members.
pub(crate) fn member() -> Observation {
    let limits = KNOBS.iter().map(|info| {
        let setting = Setting::new(info.kind(), if info.name == "peer" { "peer-b" } else { info.name }, info.key);
        let default = info.default.unwrap_or(4);
        LimitState { setting, value: default, default, waited: 0.0, change: None }
    });
    let peer = |(member_id, name): (u64, &str)| PeerLag { member_id, name: name.to_owned(), lag: Some(0.0) };
    let counters = Counters {
        actors: ["wal", "apply", "raft", "rpc-0", "rpc-1"].map(|name| ActorTimes { name, ..Default::default() }).into(),
        gates: ["proposals", "lists", "passwords"].map(|name| GateTimes { name, ..Default::default() }).into(),
        limits: limits.collect(),
        peers: [(2, "peer-b"), (3, "peer-c")].map(peer).into(),
        ..Counters::default()
    };
    let mut now = Observation { counters, ..healthy() };
    now.members[1..].iter_mut().for_each(|member| member.stalls = Some(Stalls::default()));
    now
}

/// Member b answers a probe.
pub(crate) fn probe(now: &mut Observation, millis: u64) {
    now.members[1].round_trip = Some(Duration::from_millis(millis));
    now.members[1].answered_probes += 1;
}

pub(crate) fn alice() -> Option<Greedy> {
    let [name, setting, value] = ["alice", "requests_per_second", "5"].map(str::to_owned);
    let budget = Some(Suggestion { kind: Kind::Owner, name: name.clone(), setting, value, member: None });
    Some(Greedy { text: "alice writes".to_owned(), name, budget, is_only_owner: false })
}

fn actor<'a>(now: &'a mut Observation, name: &str) -> &'a mut ActorTimes {
    now.counters.actors.iter_mut().find(|actor| actor.name == name).unwrap()
}

fn limit<'a>(now: &'a mut Observation, name: &str, key: &str) -> &'a mut LimitState {
    now.counters.limits.iter_mut().find(|limit| limit.setting.name == name && limit.setting.key == key).unwrap()
}

pub(crate) fn saturate(now: &mut Observation, name: &str) {
    let actor = actor(now, name);
    actor.work += 0.9;
    actor.thread_work += 0.9;
}

/// Callers wait for the whole second, and none is admitted.
pub(crate) fn wait_at(now: &mut Observation, gate: &str, key: &str) {
    now.counters.gates.iter_mut().find(|known| known.name == gate).unwrap().busy += 1.0;
    limit(now, if key == "queue_delay" { "raft" } else { gate }, key).waited += 1.0;
}

/// The WAL writer syncs for the whole second.
fn sync(now: &mut Observation, millis: u64) {
    now.log_syncs.count += 1_000 / millis;
    now.log_syncs.total_time += Duration::from_secs(1);
    actor(now, "wal").work += 1.0;
}

fn starve(now: &mut Observation, throttled_periods: f64, for_core: f64) {
    let seconds = now.uptime.as_secs_f64();
    now.counters.cpu =
        Some(CpuWaits { throttled: 0.0, throttled_periods: throttled_periods * seconds, for_core: for_core * seconds });
}

fn run(mut second: impl FnMut(&mut Observation)) -> Bottlenecks {
    let (mut bottlenecks, mut now) = (Bottlenecks::default(), member());
    for _ in 0..8 {
        now.uptime += Duration::from_secs(1);
        second(&mut now);
        bottlenecks.update(&now);
    }
    bottlenecks
}

/// Checks the bottlenecks after some seconds, in each of which `second` happens.
#[track_caller]
fn check(expected: &str, second: impl FnMut(&mut Observation)) {
    let bottlenecks = run(second);
    let describe = |part: &RankedPart| {
        let shown = &part.finding.as_ref()?.shown;
        Some(format!("{} {}{}", part.name, shown.by, if shown.intended { " (intended)" } else { "" }))
    };
    let mut found = Vec::from_iter(bottlenecks.ranked().iter().filter_map(describe));
    found.sort();
    assert_eq!(found.join(", "), expected);
}

#[test]
fn being_busy_makes_no_bottleneck() {
    check("", |now| sync(now, 5));
    check("", |now| saturate(now, "apply"));
    check("", |now| starve(now, 1.0, 1.0));
    check("", |now| {
        wait_at(now, "proposals", "queue_delay");
        // The waits end soon.
        now.counters.gates[0].ended_waits += 100.0;
    });
}

#[test]
fn a_cause_hides_its_victims_but_not_other_paths() {
    let with_full_gates = |expected, cause: fn(&mut Observation)| {
        check(expected, |now| {
            wait_at(now, "proposals", "queue_delay");
            wait_at(now, "lists", "slots");
            cause(now);
        });
    };
    with_full_gates("lists slots, raft queue_delay", |now| sync(now, 5));
    with_full_gates("lists slots, wal disk", |now| sync(now, 100));
    with_full_gates("lists slots, wal disk", |now| actor(now, "wal").work += 1.0);
    with_full_gates("lists slots, wal state", |now| actor(now, "wal").is_held_by_pause = true);
    with_full_gates("apply work, lists slots", |now| saturate(now, "apply"));
    with_full_gates("lists slots, store_writer disk", |now| now.counters.store_wait += 0.9);
    with_full_gates("raft queue_delay, reader disk", |now| now.counters.disk_reads.oldest += 1.0);
    with_full_gates("rpc work", |now| saturate(now, "rpc-1"));
    with_full_gates("cpu quota", |now| starve(now, 0.9, 0.9));
    with_full_gates("cpu work", |now| starve(now, 0.0, 0.6));
    with_full_gates("lists slots", |now| now.leader = 0);
    with_full_gates("lists slots, peer-b member, raft queue_delay", |now| now.counters.peers[0].lag = Some(0.2));
    with_full_gates("lists slots, peer-b member, peer-c member", |now| {
        now.counters.peers.iter_mut().for_each(|peer| peer.lag = Some(0.2))
    });
}

#[test]
fn fast_syncs_do_not_cancel_a_stall() {
    check("wal disk", |now| {
        sync(now, 5);
        now.counters.slow_syncs.count += 1.0;
        now.counters.slow_syncs.time += 0.6;
    });
}

#[test]
fn calls_that_wait_before_they_begin_count_for_a_saturated_thread() {
    for (is_saturated, wait, expected) in [(true, 0.01, ""), (true, 0.1, "rpc work"), (false, 0.1, "")] {
        check(expected, |now| {
            now.counters.calls.count += 1_000.0;
            now.counters.calls.time += 1_000.0 * wait;
            if is_saturated {
                saturate(now, "rpc-0");
            }
        });
    }
}

#[test]
fn a_link_is_not_blamed_for_distance_or_for_a_slow_log() {
    let late = |expected, cause: fn(&mut Observation)| {
        check(expected, |now| {
            now.counters.peers[0].lag = Some(0.2);
            cause(now);
        });
    };
    late("", |now| probe(now, 150));
    late("peer-b member", |now| probe(now, 1));
    late("peer-b link", |now| probe(now, if now.uptime.as_secs() < 3 { 1 } else { 150 }));
    late("", |now| {
        probe(now, if now.uptime.as_secs() < 3 { 1 } else { 150 });
        now.members[1].stalls.as_mut().unwrap().frozen_ms += 150;
    });
    late("", |now| now.members[1].is_log_late = true);
    late("", |now| now.members[1].speed.log_ms = Some(200));
    late("peer-b unacknowledged_bytes", |now| limit(now, "peer-b", "unacknowledged_bytes").waited += 1.0);
}

#[test]
fn a_follower_names_its_link_only_if_the_probes_are_late_too() {
    for (round_trip_ms, expected) in [(1, ""), (150, "peer-b link")] {
        check(expected, |now| {
            now.leader = 2;
            now.counters.peers.iter_mut().for_each(|peer| peer.lag = None);
            probe(now, if now.uptime.as_secs() < 3 { 1 } else { round_trip_ms });
            let writes = &mut now.counters.requests[Class::Write as usize];
            writes.count += 20.0;
            writes.times[Stage::Replicate as usize] += 6.0;
            wait_at(now, "proposals", "queue_delay");
        });
    }
}

#[test]
fn budgets_and_background_work_are_intended() {
    let second = |now: &mut Observation| {
        limit(now, "apply", "compaction_percent").waited += 0.75;
        now.counters.budgets.time += 30.0;
    };
    check("apply compaction_percent (intended), budget quota (intended)", second);
    assert_eq!(run(second).unintended().count(), 0);
}

#[test]
fn a_changed_limit_is_named_with_the_command_that_resets_it() {
    let bottlenecks = run(|now| {
        now.log_syncs.count += 10;
        let limit = limit(now, "wal", "syncs_per_second");
        (limit.value, limit.change) = (10, Some(("wal".to_owned(), Source::Member)));
        limit.waited += 0.95;
    });
    let shown = &bottlenecks.worst_on(Path::Writes).unwrap().shown;
    assert_eq!(
        shown.text,
        "on a, writes wait for wal, because somebody has changed the limit syncs_per_second from no limit to 10"
    );
    let reset = "Reset it with `actdctl limit actor wal syncs_per_second=default --member=a`.";
    assert_eq!(
        shown.advice,
        format!("{reset} Try: `actdctl limit actor wal syncs_per_second=unlimited --member=a --for=10m`")
    );
}

#[test]
fn the_client_behind_a_wait_is_named_also_without_free_cores() {
    for for_core in [0.0, 0.6] {
        let bottlenecks = run(|now| {
            saturate(now, "apply");
            wait_at(now, "proposals", "queue_delay");
            starve(now, 0.0, for_core);
            now.greedy_writer = alice();
        });
        let advice = &bottlenecks.worst_on(Path::Writes).unwrap().shown.advice;
        assert_eq!(advice, "Try: `actdctl limit owner alice requests_per_second=5 --for=10m`");
    }
}

#[test]
fn a_total_grows_by_at_most_a_second_per_second() {
    let (bottlenecks, mut totals, start) = (run(|now| actor(now, "wal").work += 1.0), Totals::new(), Instant::now());
    let at = |millis| start + Duration::from_millis(millis);
    [0, 500].into_iter().for_each(|millis| bottlenecks.add_last_period(&mut totals, at(millis)));
    let wal = &totals[&Series { name: "wal".to_owned(), by: "disk".to_owned(), intended: false }];
    assert_eq!([700, 1_500, 9_000].map(|millis| wal.total(at(millis)).as_millis()), [700, 1_500, 1_500]);
}
