//! Feeds made-up observations to the diagnosis, and checks the bottlenecks. [`findings`] checks the texts.

mod findings;

use std::time::Instant;

use actd_client::admin::load_report::StageHistory;
use actd_kit::actor::{
    knobs::KNOBS,
    threads::{KernelCounts, ThreadReading},
    tuning::Setting,
};
use actd_replica::peer::Stalls;

use super::*;
use crate::monitor::problems::tests::healthy;

/// The idle leader of three members.
fn member() -> Observation {
    let limits = KNOBS.iter().map(|info| {
        let setting = Setting::new(info.kind(), if info.name == "peer" { "peer-b" } else { info.name }, info.key);
        let default = info.default.unwrap_or(4);
        LimitState { setting, value: default, default, waited: 0.0, change: None }
    });
    let peer = |(member_id, name): (u64, &str)| PeerLag { member_id, name: name.to_owned(), lag: Some(0.0) };
    let counters = Counters {
        actors: ["wal", "apply", "raft", "rpc-0", "rpc-1", "store-writer"]
            .map(|name| ActorTimes { name, ..Default::default() })
            .into(),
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
fn probe(now: &mut Observation, millis: u64) {
    now.members[1].round_trip = Some(Duration::from_millis(millis));
    now.members[1].answered_probes += 1;
}

pub(crate) fn kernel(now: &mut Observation) -> &mut Kernel {
    let thread = |(id, name): (u32, &str)| ThreadReading { id, name: name.to_owned(), counts: KernelCounts::default() };
    let threads = (1..).zip(["wal", "apply", "raft", "rpc-0", "store-writer"]).map(thread).collect();
    now.counters.kernel.get_or_insert(Kernel { throttled: 0.0, threads })
}

pub(crate) fn thread<'a>(now: &'a mut Observation, name: &str) -> &'a mut KernelCounts {
    &mut kernel(now).threads.iter_mut().find(|thread| thread.name == name).unwrap().counts
}

fn actor<'a>(now: &'a mut Observation, name: &str) -> &'a mut ActorTimes {
    now.counters.actors.iter_mut().find(|actor| actor.name == name).unwrap()
}

fn limit<'a>(now: &'a mut Observation, name: &str, key: &str) -> &'a mut LimitState {
    now.counters.limits.iter_mut().find(|limit| limit.setting.name == name && limit.setting.key == key).unwrap()
}

fn saturate(now: &mut Observation, name: &str) {
    let actor = actor(now, name);
    actor.work += 0.9;
    actor.thread_work += 0.9;
}

/// Callers wait for the whole second, and none is admitted.
fn wait_at(now: &mut Observation, gate: &str, key: &str) {
    now.counters.gates.iter_mut().find(|known| known.name == gate).unwrap().busy += 1.0;
    limit(now, if key == "queue_delay" { "raft" } else { gate }, key).waited += 1.0;
}

/// The WAL writer syncs for the whole second.
fn sync(now: &mut Observation, millis: u64) {
    now.log_syncs.count += 1_000 / millis;
    now.log_syncs.total_time += Duration::from_secs(1);
    actor(now, "wal").work += 1.0;
}

fn starve(now: &mut Observation, throttled: f64, for_core: f64) {
    kernel(now).throttled += throttled;
    thread(now, "rpc-0").for_core += for_core;
}

struct Run {
    diagnosis: Diagnosis,
    now: Observation,
}

impl Run {
    fn new() -> Self {
        let mut run = Self { diagnosis: Diagnosis::default(), now: member() };
        run.play(1, |now| _ = kernel(now));
        run
    }

    /// `second` happens in each of the seconds.
    fn play(&mut self, seconds: u64, mut second: impl FnMut(&mut Observation)) -> &mut Self {
        for _ in 0..seconds {
            self.now.uptime += Duration::from_secs(1);
            self.now.unix_time += Duration::from_secs(1);
            self.now.slow_calls.clear();
            second(&mut self.now);
            self.diagnosis.update(&self.now, false);
        }
        self
    }

    fn problems(&self) -> Vec<Problem> {
        self.diagnosis.problems(&self.now).collect()
    }

    fn bottlenecks(&self) -> String {
        let describe = |part: RankedPart| {
            let bottleneck = part.bottleneck?;
            Some(format!("{} {}{}", part.name, bottleneck.by, if bottleneck.intended { " (intended)" } else { "" }))
        };
        let mut found = Vec::from_iter(self.diagnosis.ranked_parts().into_iter().filter_map(describe));
        found.sort();
        found.join(", ")
    }
}

/// Checks the bottlenecks after some seconds, in each of which `second` happens.
#[track_caller]
fn check(expected: &str, second: impl FnMut(&mut Observation)) {
    assert_eq!(Run::new().play(8, second).bottlenecks(), expected);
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
    with_full_gates("lists slots, wal syncs_per_second", |now| {
        starve(now, 0.0, 0.6);
        now.log_syncs.count += 10;
        limit(now, "wal", "syncs_per_second").waited += 0.95;
    });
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
    late("peer-b link", |now| probe(now, if now.uptime.as_secs() < 4 { 1 } else { 150 }));
    late("", |now| {
        probe(now, if now.uptime.as_secs() < 4 { 1 } else { 150 });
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
            probe(now, if now.uptime.as_secs() < 4 { 1 } else { round_trip_ms });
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
    assert_eq!(Run::new().play(8, second).problems(), []);
}

#[test]
fn the_history_of_stages_shows_every_slow_second() {
    for slow_second in 1..=10 {
        let (mut run, mut history) = (Run::new(), StageHistory::default());
        for second in 1..=20 {
            run.play(1, |now| {
                let writes = &mut now.counters.requests[Class::Write as usize];
                writes.count += 1.0;
                writes.times[Stage::Wal as usize] += if second == slow_second { 0.5 } else { 0.001 };
            });
            history.add(&run.diagnosis.latencies(), run.now.unix_time);
        }
        assert!(history.0.iter().any(|point| point.micros["write"]["wal"] > 100_000), "{history:?}");
    }
}

#[test]
fn a_total_grows_by_at_most_a_second_per_second() {
    let (mut run, mut totals, start) = (Run::new(), Totals::new(), Instant::now());
    run.play(8, |now| actor(now, "wal").work += 1.0);
    let at = |millis| start + Duration::from_millis(millis);
    [0, 500].into_iter().for_each(|millis| run.diagnosis.add_last_period(&mut totals, at(millis)));
    let wal = &totals[&Series { name: "wal".to_owned(), by: "disk".to_owned(), intended: false }];
    assert_eq!([700, 1_500, 9_000].map(|millis| wal.total(at(millis)).as_millis()), [700, 1_500, 1_500]);
}
