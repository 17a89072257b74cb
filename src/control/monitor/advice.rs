//! Advice for operators: which limit to raise, to what, and what that costs. Or that no limit would help.
//!
//! The advisor keeps the samples of the last [`WINDOW`]. A gate holds work back if requests have waited at its limit in at least
//! half of them. Raising the limit helps only if the actors or cores behind the gate have time for more work.
//!
//! Samples from before the last change of a limit do not count for it, so advice ends as soon as it is followed. Advice never
//! changes anything by itself, and the changes that it suggests expire after ten minutes.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::admin::{
    limits::{Kind, format_size_limit},
    load::Advice,
};
use actd_kit::actor::{
    Gate, Stats,
    tuning::{ActorState, Setting},
};

use super::load::{CLIENTS, Load};

const WINDOW: Duration = Duration::from_secs(3);
/// Advice needs at least this many samples. A busy member takes them in a second.
const SAMPLES_MIN: usize = 10;
/// An actor, or all cores together, are busy if they work for this part of the time.
const BUSY_MIN: f64 = 0.8;
/// Shorter waits for a disk or another member are normal.
const NOTABLE_WAIT: Duration = Duration::from_millis(10);
/// Advice raises a limit on memory at most to this size, or to twice its value.
const BYTES_STEP_MAX: usize = 64 << 20;

/// The use of all limits at one moment.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    pub gates: Vec<GateUsage>,
    pub actors: Vec<ActorUsage>,
    pub defaults: Arc<BTreeMap<Setting, u64>>,
    /// The CPU time of the process since its start.
    pub cpu_time: Duration,
    pub cores: usize,
}

#[derive(Clone, Debug, Default)]
pub struct GateUsage {
    name: &'static str,
    waiting: usize,
    slots_used: usize,
    bytes_used: usize,
    slots: usize,
    bytes: usize,
    /// The slots and bytes that the gate admits at the moment. They can be below its limits.
    window: (usize, usize),
}

impl GateUsage {
    pub fn of(gate: &Gate) -> Self {
        let ((slots_used, slots), (bytes_used, bytes)) = (gate.slot_usage(), gate.byte_usage());
        Self { name: gate.name(), waiting: gate.waiting(), slots_used, bytes_used, slots, bytes, window: gate.window() }
    }

    fn lacks_slots(&self) -> bool {
        self.waiting > 0 && self.slots_used >= self.slots
    }

    fn lacks_bytes(&self) -> bool {
        self.waiting > 0 && self.slots_used < self.window.0 && self.window.1 == self.bytes
    }
}

#[derive(Clone, Debug, Default)]
pub struct ActorUsage {
    name: &'static str,
    is_paused: bool,
    messages: usize,
    /// Since the start of the process.
    busy_time: Duration,
}

impl ActorUsage {
    pub fn of(actor: &Stats, now: Instant) -> Self {
        Self {
            name: actor.name,
            is_paused: actor.controls.state() == ActorState::Paused,
            messages: actor.depth(),
            busy_time: actor.busy_time(now),
        }
    }
}

/// A gate at which requests of clients wait.
struct GateRule {
    gate: &'static str,
    /// What waits, in the plural.
    requests: &'static str,
    /// The actors that do the work. If there are none, it is done by threads that can use all cores. The log writer is never
    /// listed: more writes at once share its syncs.
    actors: &'static [&'static str],
    /// More slots than this for each core cannot help. 0 if the slots do not stand for threads.
    slots_per_core_max: usize,
    cost_of_slots: &'static str,
}

const GATE_RULES: &[GateRule] = &[
    GateRule {
        gate: "proposals",
        requests: "writes",
        actors: &["raft", "apply"],
        slots_per_core_max: 0,
        cost_of_slots: "Unfinished writes need more memory.",
    },
    GateRule {
        gate: "lists",
        requests: "long lists",
        actors: &[],
        slots_per_core_max: 8,
        cost_of_slots: "Lists can then take more CPU time from other requests.",
    },
    GateRule {
        gate: "answers_whole",
        requests: "long responses",
        actors: &[],
        slots_per_core_max: 0,
        cost_of_slots: "Long responses need more memory.",
    },
    GateRule {
        gate: "passwords",
        requests: "logins",
        actors: &[],
        slots_per_core_max: 1,
        cost_of_slots: "Logins can then take more CPU time from other requests.",
    },
];

#[derive(Default)]
pub(super) struct Advisor {
    samples: VecDeque<(Instant, Usage)>,
}

struct Finding {
    text: String,
    change: Option<Change>,
}

struct Change {
    setting: Setting,
    old: usize,
    /// As `actdctl limit` reads it.
    new: String,
}

impl Advisor {
    /// Returns whether requests wait at a gate. The member must then take samples at its fast rate.
    pub(super) fn add(&mut self, usage: Usage, now: Instant) -> bool {
        let do_requests_wait = usage.gates.iter().any(|gate| gate.waiting > 0);
        self.samples.retain(|(time, _)| now < *time + WINDOW);
        self.samples.push_back((now, usage));
        do_requests_wait
    }

    /// `member` is the name of this member.
    pub(super) fn advice(&self, load: &Load, member: &str) -> Vec<Advice> {
        let Some((_, newest)) = self.samples.back() else { return Vec::new() };
        // Everything else that waits is a consequence of a pause.
        if let Some(ActorUsage { name, .. }) = newest.actors.iter().find(|actor| actor.is_paused && actor.messages > 0)
        {
            let text = format!("Work waits for the actor {name}, which is paused. No limit would help; resume it.");
            return vec![Advice {
                text,
                command: format!("actdctl limit actor {name} state=running --member={member}"),
            }];
        }
        let mut findings: Vec<_> = GATE_RULES.iter().filter_map(|rule| self.check_gate(rule, newest.cores)).collect();
        if findings.is_empty() {
            findings.extend(explain_bottleneck(load));
        }
        let advice = |Finding { mut text, change }| {
            let Some(Change { setting, old, new }) = change else { return Advice { text, command: String::new() } };
            if let Some(&default) = newest.defaults.get(&setting).filter(|default| **default > old as u64) {
                text += &format!(" Somebody has lowered this limit; its default is {}.", setting.format(default));
            }
            let Setting { kind, name, key } = setting;
            Advice { text, command: format!("actdctl limit {kind} {name} {key}={new} --member={member} --for=10m") }
        };
        findings.into_iter().map(advice).collect()
    }

    /// Returns by how many seconds `total_time` has grown in each second.
    fn time_share(&self, total_time: impl Fn(&Usage) -> Option<Duration>) -> f64 {
        let mut times = self.samples.iter().filter_map(|(at, usage)| Some((*at, total_time(usage)?)));
        let (Some(first), Some(last)) = (times.next(), times.next_back()) else { return 0.0 };
        last.1.saturating_sub(first.1).as_secs_f64() / (last.0 - first.0).as_secs_f64().max(0.001)
    }

    fn busy_share(&self, actor: &str) -> f64 {
        self.time_share(|usage| Some(usage.actors.iter().find(|found| found.name == actor)?.busy_time)).min(1.0)
    }

    fn check_gate(&self, rule: &GateRule, cores: usize) -> Option<Finding> {
        let GateRule { gate, requests, .. } = *rule;
        let newest = self.samples.back()?.1.gates.iter().find(|found| found.name == gate)?;
        let is_same = |found: &&GateUsage| (found.name, found.slots, found.bytes) == (gate, newest.slots, newest.bytes);
        let samples = self.samples.iter().rev().map_while(|(_, usage)| usage.gates.iter().find(is_same));
        let samples = Some(Vec::from_iter(samples)).filter(|samples| samples.len() >= SAMPLES_MIN)?;
        let lacks_slots = is_usual(&samples, GateUsage::lacks_slots);
        let key = if lacks_slots { "slots" } else { "bytes" };
        let setting = Setting::new(Kind::Gate, gate, key);
        if !lacks_slots && !is_usual(&samples, GateUsage::lacks_bytes) || setting.range().is_err() {
            return None;
        }
        let waiting = samples.iter().map(|sample| sample.waiting).sum::<usize>().div_ceil(samples.len());
        let old = if lacks_slots { newest.slots } else { newest.bytes };
        let value = if lacks_slots { old.to_string() } else { size(old) };
        let symptom = format!("On average, {waiting} {requests} wait at the gate {gate} ({key}={value})");

        let actors = rule.actors.iter().map(|actor| (format!("the actor {actor} is"), self.busy_share(actor)));
        let (part, busy) = actors.max_by(|a, b| a.1.total_cmp(&b.1)).unwrap_or_else(|| {
            // Other programs may use the rest.
            let share = self.time_share(|usage| Some(usage.cpu_time)) / cores.max(1) as f64;
            ("this member keeps the cores".to_owned(), share.min(1.0))
        });
        let percent = (busy * 100.0).round();
        let no_help = |reason: String| {
            let remedy = "Find the clients that cause this with `actdctl top`, and give them a budget.";
            Some(Finding {
                text: format!("{symptom}. A higher limit would not help: {reason}. {remedy}"),
                change: None,
            })
        };
        if busy >= BUSY_MIN {
            return no_help(format!("{part} {percent} % busy"));
        }
        let (new_value, cost) = if lacks_slots {
            let slots_max = Some(rule.slots_per_core_max * cores).filter(|max| *max > 0).unwrap_or(usize::MAX);
            if newest.slots >= slots_max {
                return no_help(format!("there are only {cores} cores for this work"));
            }
            let demand = samples.iter().map(|sample| sample.slots_used + sample.waiting).max()?;
            (with_headroom(demand).min(slots_max).to_string(), rule.cost_of_slots.to_owned())
        } else {
            let demand = |sample: &&GateUsage| {
                (sample.bytes_used / sample.slots_used.max(1)).saturating_mul(sample.slots_used + sample.waiting)
            };
            let demand = samples.iter().map(demand).max()?.max(newest.bytes);
            let bytes = size(with_headroom(demand).min(BYTES_STEP_MAX.max(newest.bytes.saturating_mul(2))));
            (bytes.clone(), format!("They can then use {bytes} of memory."))
        };
        Some(Finding {
            text: format!("{symptom}, but {part} only {percent} % busy. Raise the limit to {new_value}. {cost}"),
            change: Some(Change { setting, old, new: new_value }),
        })
    }
}

/// Says what would help if requests wait, but not at a limit.
fn explain_bottleneck(load: &Load) -> Option<Finding> {
    let (part, _) = load.bottleneck().filter(|(part, _)| *part != CLIENTS)?;
    let wait = load.wait_time(part).filter(|wait| *wait >= NOTABLE_WAIT)?;
    let remedy = match part.split('-').next()? {
        "wal" => "Use a faster disk, or give the log a disk of its own with --wal-dir.",
        "peer" => "Check the disk of that member, and the network.",
        "apply" => "Find the most expensive clients with `actdctl top`, and give them a budget.",
        _ => return None,
    };
    let (millis, reason) = (wait.as_millis(), load.explain_wait(part));
    Some(Finding { text: format!("Writes wait {millis} ms: {reason}. No limit would help. {remedy}"), change: None })
}

/// Returns whether `condition` holds in at least half of the samples.
fn is_usual<T>(samples: &[&T], condition: impl Fn(&T) -> bool) -> bool {
    2 * samples.iter().filter(|sample| condition(sample)).count() >= samples.len()
}

/// Returns a round number that is at least twice the demand.
fn with_headroom(demand: usize) -> usize {
    demand.saturating_mul(2).checked_next_power_of_two().unwrap_or(usize::MAX)
}

/// Writes a size exactly, in the way that `actdctl limit` reads it.
fn size(bytes: usize) -> String {
    format_size_limit(Some(bytes as u64)).replace(' ', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    /// A gate at which 40 requests of 1 KiB wait.
    fn full_gate(name: &'static str, slots_used: usize, slots: usize, bytes: usize) -> GateUsage {
        GateUsage { name, waiting: 40, slots_used, bytes_used: slots_used << 10, slots, bytes, window: (slots, bytes) }
    }

    /// Returns the advice after two seconds, on two cores. `sample` gets the number of each sample.
    fn advice(sample: impl Fn(u32) -> Usage) -> Vec<Advice> {
        let (mut advisor, start) = (Advisor::default(), Instant::now());
        (0..20).for_each(|n| _ = advisor.add(Usage { cores: 2, ..sample(n) }, start + TICK * n));
        advisor.advice(&Load::default(), "m1")
    }

    #[track_caller]
    fn check(advice: &[Advice], text: &str, change: &str) {
        let command =
            if change.is_empty() { String::new() } else { format!("actdctl limit {change} --member=m1 --for=10m") };
        assert!(matches!(advice, [one] if one.text.contains(text) && one.command == command), "{advice:#?}");
    }

    #[test]
    fn a_gate_is_raised_only_if_the_actors_behind_it_have_time() {
        let with_applier = |busy: f64| {
            advice(|n| Usage {
                gates: vec![full_gate("proposals", 2, 2, 1 << 20)],
                actors: vec![ActorUsage { name: "apply", busy_time: (TICK * n).mul_f64(busy), ..Default::default() }],
                ..Default::default()
            })
        };
        let text = "40 writes wait at the gate proposals (slots=2), but the actor apply is only 10 % busy";
        check(&with_applier(0.1), text, "gate proposals slots=128");
        check(&with_applier(0.95), "would not help: the actor apply is 95 % busy", "");
    }

    #[test]
    fn the_limit_that_is_reached_is_raised() {
        let of_gate = |gate: GateUsage| advice(|_| Usage { gates: vec![gate.clone()], ..Default::default() });
        check(&of_gate(full_gate("proposals", 4, 100, 4 << 10)), "(bytes=4KiB)", "gate proposals bytes=128KiB");
        let huge = GateUsage { bytes_used: 64 << 20, ..full_gate("answers_whole", 1, 100, 64 << 20) };
        check(&of_gate(huge), "128MiB of memory", "gate answers_whole bytes=128MiB");
        // The window follows the load, and is no setting.
        for window in [(16, 1 << 20), (100, 16 << 10)] {
            assert_eq!(of_gate(GateUsage { window, ..full_gate("proposals", 16, 100, 1 << 20) }), []);
        }
    }

    #[test]
    fn the_default_is_named_if_the_limit_is_below_it() {
        let with_default = |default| {
            let defaults = Arc::new(BTreeMap::from([(Setting::new(Kind::Gate, "proposals", "slots"), default)]));
            let gates = vec![full_gate("proposals", 2, 2, 100)];
            advice(|_| Usage { gates: gates.clone(), defaults: defaults.clone(), ..Default::default() }).remove(0).text
        };
        assert!(with_default(512).ends_with("Somebody has lowered this limit; its default is 512."));
        assert!(!with_default(2).contains("default"));
    }

    #[test]
    fn threads_are_added_only_while_cores_are_free() {
        let logins = |slots, busy_cores: u32| {
            let gates = vec![full_gate("passwords", slots, slots, 100)];
            advice(|n| Usage { gates: gates.clone(), cpu_time: TICK * n * busy_cores, ..Default::default() })
        };
        check(&logins(1, 1), "keeps the cores only 50 % busy", "gate passwords slots=2");
        check(&logins(1, 2), "would not help: this member keeps the cores 100 % busy", "");
        check(&logins(2, 1), "would not help: there are only 2 cores", "");
    }

    #[test]
    fn short_waits_and_waits_at_an_earlier_limit_get_no_advice() {
        let writes = |slots, waiting| vec![GateUsage { waiting, ..full_gate("proposals", slots, slots, 100) }];
        assert_eq!(advice(|n| Usage { gates: writes(1, if n < 15 { 0 } else { 9 }), ..Default::default() }), []);
        assert_eq!(
            advice(|n| Usage { gates: if n < 19 { writes(1, 9) } else { writes(32, 0) }, ..Default::default() }),
            []
        );
    }

    #[test]
    fn a_paused_actor_must_be_resumed() {
        let wal = ActorUsage { name: "wal", messages: 20, is_paused: true, ..Default::default() };
        let advice = advice(|_| Usage { actors: vec![wal.clone()], ..Default::default() });
        assert_eq!(advice[0].command, "actdctl limit actor wal state=running --member=m1");
    }
}
