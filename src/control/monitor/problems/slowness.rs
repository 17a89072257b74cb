//! Finds out why requests are slow, from where they have spent their time and from what the resource behind that stage did.
//!
//! Requests are slow if reads, writes, logins or the waits of lists took more than [`SLOW`] on average in most of the last seconds. A cause is named only if
//! its stage has at least half of the time, and its resource explains this:
//!
//! | requests wait | evidence | cause |
//! |---|---|---|
//! | while they are read | lists wait at their gates, and one owner reads most of the data | that owner |
//! | anywhere | the cgroup is throttled | the CPU limit |
//! | at the gate | they wait for its limit, and the applier has time | that limit |
//! | for the log | the log writer waits for its rate, or its syncs are long | that rate, or the disk |
//! | for other members | a needed member has long syncs, or long round trips | its disk, or that member |
//! | for the applier | its store is full, or it is busy with one owner or with expired leases | the disk, or that load |
//! | for the check of their password | they are logins | too many logins, and their main owner |
//! | anywhere else | a thread waits for a core | the machine |
//!
//! Other waits at the gate follow from a later stage, and waits for a budget are intended. Without evidence, the finding only shows
//! the stages. Each "Try:" is a trial, which ends by itself.

use std::{collections::VecDeque, time::Duration};

use actd_client::admin::problems::{Cause, DISK_SLOW, SLOW_REQUESTS};
use actd_kit::actor::{knobs::Reading, threads::CpuWaits};
use actd_store::request::stages::{STAGE_NAMES, Stage};

use super::{MemberObservation, Observation};

/// Seconds.
const SLOW: f64 = 0.1;
/// Requests must have been slow in so many of the last [`PERIODS`] times between two observations.
const SLOW_PERIODS: usize = 3;
const PERIODS: usize = 5;
/// The applier has no time for more work if it works for this part of the time.
const BUSY: f64 = 0.7;
/// A resource that is missing for this part of the time slows requests down.
const MISSING: f64 = 0.3;
/// It is unusual that so many leases expire in one second.
pub(super) const MANY_LEASES: f64 = 1_000.0;

/// Counters since the start of the process. Times are in seconds.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    pub writes: Requests,
    pub reads: Requests,
    /// Only the logins that have waited for the check of their password, and only the time of this wait.
    pub logins: Requests,
    /// Only the lists that have waited at their gates. [`Slowness`] derives the time from `waiting_lists`: a gate knows it only
    /// after the wait, and on a busy machine hardly any wait ends.
    pub lists: Requests,
    pub waiting_lists: f64,
    /// The time for which the applier has worked, and for which it has waited because the store had no room.
    pub apply_time: f64,
    pub store_wait: f64,
    pub expired_leases: f64,
    pub budget_wait: f64,
    pub knobs: Vec<Reading>,
    /// Measured only while requests or syncs are slow.
    pub cpu: Option<CpuWaits>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Requests {
    pub count: f64,
    pub time: f64,
    /// Of a read, only the wait for a read round has stages.
    pub stages: [f64; STAGE_NAMES.len()],
}

impl Counters {
    /// Returns the average times of some requests since `earlier`, without their waits for budgets.
    fn average_since(&self, earlier: &Self, of: fn(&Self) -> &Requests) -> Requests {
        let (new, old) = (of(self), of(earlier));
        let count = (new.count - old.count).max(1.0);
        let mut stages: [f64; _] = std::array::from_fn(|stage| (new.stages[stage] - old.stages[stage]) / count);
        let time = (new.time - old.time) / count;
        // It is unknown which requests have waited, but they did so before or at the gate. A wait counts when it begins, and its
        // request when it ends, so there is a margin.
        let before_raft = (time - stages[Stage::Raft as usize..].iter().sum::<f64>()).max(0.0);
        let for_budgets = before_raft.min(4.0 * (self.budget_wait - earlier.budget_wait) / count);
        stages[Stage::Gate as usize] = (stages[Stage::Gate as usize] - for_budgets).max(0.0);
        Requests { count, time: time - for_budgets, stages }
    }
}

/// An owner that causes most of one kind of load.
#[derive(Clone, Debug, Default)]
pub struct Greedy {
    pub text: String,
    /// The arguments of `actdctl limit` that slow it down. `None` if its name is not safe in a shell.
    pub budget: Option<String>,
    /// Whether no other owner sends requests to this member.
    pub is_only_owner: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Finding {
    pub cause: Cause,
    /// What is wrong. Empty if the cause is unknown.
    pub text: String,
    pub advice: String,
    /// How slow which requests are.
    pub symptom: String,
    pub average_ms: u64,
}

impl Finding {
    fn new(cause: Cause, text: String, advice: impl Into<String>) -> Self {
        Self { cause, text, advice: advice.into(), symptom: String::new(), average_ms: 0 }
    }

    fn with_symptom(self, what: &str, slow: &Requests) -> Self {
        let mut symptom = format!("{what} take {} on average", millis(slow.time));
        if self.cause == Cause::Unknown {
            let stages = STAGE_NAMES.iter().zip(slow.stages).filter(|(_, time)| *time >= slow.time / 10.0);
            symptom.extend(stages.map(|(name, time)| format!(", {} in the stage {name}", millis(time))));
        }
        Self { symptom, average_ms: (slow.time * 1e3) as u64, ..self }
    }
}

#[derive(Default)]
pub(crate) struct Slowness {
    /// The uptime, the log syncs and the counters of the last observations.
    samples: VecDeque<(Duration, (u64, Duration), Counters)>,
}

impl Slowness {
    /// Whether requests were slow or an observation was late in the last seconds. The waits for the CPU must then be measured.
    pub(crate) fn needs_cpu_waits(&self) -> bool {
        let times = || self.samples.iter().map(|(time, ..)| time.as_secs_f64());
        self.slow_periods(|c| &c.writes, SLOW).chain(self.slow_periods(|c| &c.reads, SLOW)).any(|slow| slow)
            || times().zip(times().skip(1)).any(|(old, new)| new - old > 1.5)
    }

    fn slow_periods(&self, of: fn(&Counters) -> &Requests, limit: f64) -> impl Iterator<Item = bool> {
        let pairs = self.samples.iter().zip(self.samples.iter().skip(1));
        pairs.map(move |(old, new)| new.2.average_since(&old.2, of).time > limit)
    }

    fn cpu_samples(&self) -> impl DoubleEndedIterator<Item = (Duration, CpuWaits)> {
        self.samples.iter().filter_map(|(time, _, counters)| Some((*time, counters.cpu?)))
    }

    /// In seconds per second.
    fn cpu_waits(&self) -> CpuWaits {
        let ends = self.cpu_samples().next().zip(self.cpu_samples().next_back());
        ends.map(|((began, old), (ended, new))| new.per_second_since(&old, ended - began)).unwrap_or_default()
    }

    /// Whether this member is throttled, or this is not known yet. Throttling makes syncs seem long on any disk.
    pub(super) fn may_be_throttled(&self) -> bool {
        self.cpu_waits().throttled > MISSING || self.cpu_samples().count() == 1 && self.samples.len() > 1
    }

    /// Whether threads wait for a core. A checkpoint needs much CPU time, so it then takes long on any disk.
    pub(super) fn lacks_cores(&self) -> bool {
        self.cpu_waits().for_core > MISSING
    }

    /// Returns how many leases have expired between the last two observations.
    pub(super) fn expired_leases(&self) -> f64 {
        let mut totals = self.samples.iter().rev().map(|(.., counters)| counters.expired_leases);
        totals.next().zip(totals.next()).map_or(0.0, |(new, old)| new - old)
    }

    /// Names the load that has made the applier fall behind by `lag`. This needs no times of requests: they are known only
    /// when requests end, and few do then.
    pub(super) fn explain_lag(&self, now: &Observation, lag: Duration) -> Option<Finding> {
        // The lag began at least three observations ago.
        let period = self.period_since(self.samples.len().checked_sub(SLOW_PERIODS)?, now)?;
        let found = period.throttling().or_else(|| period.applier(period.rate(|counters| counters.apply_time)))?;
        let symptom = format!("writes wait {} s for the applier", lag.as_secs());
        Some(Finding { symptom, average_ms: lag.as_millis() as u64, ..found })
    }

    /// Returns the period from the sample at `position` until now.
    fn period_since<'a>(&'a self, position: usize, now: &'a Observation) -> Option<Period<'a>> {
        let (began, old_syncs, old) = &self.samples[position];
        Some(Period {
            now,
            old,
            new: &self.samples.back()?.2,
            seconds: (now.uptime - *began).as_secs_f64(),
            sync_time: (now.log_syncs.1 - old_syncs.1).as_secs_f64() / (now.log_syncs.0 - old_syncs.0).max(1) as f64,
            cpu: self.cpu_waits(),
        })
    }

    /// `is_outage` says that another problem stops requests. Their times then say nothing about slowness.
    pub(super) fn update(&mut self, now: &Observation, is_outage: bool) -> Option<Finding> {
        let mut counters = now.counters.clone();
        if let Some((time, _, last)) = self.samples.back() {
            counters.lists.time = last.lists.time + counters.waiting_lists * (now.uptime - *time).as_secs_f64();
        }
        let kept = if is_outage { 0 } else { PERIODS };
        self.samples.drain(..self.samples.len().saturating_sub(kept));
        self.samples.push_back((now.uptime, now.log_syncs, counters));
        // Evidence from before the slowness would hide its cause.
        let first_slow = |of, limit| {
            let periods = Vec::from_iter(self.slow_periods(of, limit));
            let is_slow = periods.iter().filter(|slow| **slow).count() >= SLOW_PERIODS && periods.ends_with(&[true]);
            // A throttled member observes rarely, and finishes no request in many periods.
            periods.iter().position(|slow| *slow).filter(|_| is_slow || self.cpu_waits().throttled > MISSING)
        };
        let (writes, reads) = (first_slow(|c| &c.writes, SLOW), first_slow(|c| &c.reads, SLOW));
        let (logins, lists) = (first_slow(|c| &c.logins, SLOW), first_slow(|c| &c.lists, SLOW));
        // All members apply the writes of a client, but only the one that receives them knows its name.
        let are_others_slow = now.members.iter().any(|member| member.problems.iter().any(|id| id == SLOW_REQUESTS.id));
        let delayed_writes = first_slow(|c| &c.writes, SLOW / 5.0).filter(|_| are_others_slow);
        let period = self.period_since(writes.or(reads).or(lists).or(logins).or(delayed_writes)?, now)?;
        match (writes, reads) {
            (None, None) if lists.is_some() => {
                Some(period.lister().with_symptom("lists", &period.average(|c| &c.lists)))
            }
            (None, None) if logins.is_some() => Some(period.diagnose_logins()),
            (None, None) => Some(period.diagnose(true, false)).filter(|found| found.cause == Cause::Writer),
            _ => Some(period.diagnose(writes.is_some(), reads.is_some())),
        }
    }
}

/// The time in which requests were slow.
struct Period<'a> {
    now: &'a Observation,
    old: &'a Counters,
    new: &'a Counters,
    seconds: f64,
    /// The average time of a sync of the log.
    sync_time: f64,
    cpu: CpuWaits,
}

impl Period<'_> {
    fn name(&self) -> &str {
        self.now.name_of(self.now.own_id)
    }

    fn average(&self, of: fn(&Counters) -> &Requests) -> Requests {
        self.new.average_since(self.old, of)
    }

    fn rate(&self, of: impl Fn(&Counters) -> f64) -> f64 {
        (of(self.new) - of(self.old)) / self.seconds
    }

    /// Returns a knob, and for how many seconds work has waited for it in each second.
    fn knob(&self, name: &str, key: &str) -> Option<(&Reading, f64)> {
        let is_it = |knob: &&Reading| knob.setting.name == name && knob.setting.key == key;
        let waited =
            |counters: &Counters| counters.knobs.iter().find(is_it).map_or(0.0, |knob| knob.waited.as_secs_f64());
        Some((self.new.knobs.iter().find(is_it)?, self.rate(waited)))
    }

    fn diagnose(&self, are_writes_slow: bool, are_reads_slow: bool) -> Finding {
        let (writes, reads) = (self.average(|c| &c.writes), self.average(|c| &c.reads));
        let list_wait = self.rate(|counters| counters.lists.time);
        let do_lists_wait = are_reads_slow && list_wait > 0.5 && reads.stages.iter().sum::<f64>() < reads.time / 2.0;
        let (what, slow) = if are_writes_slow && !do_lists_wait { ("writes", writes) } else { ("reads", reads) };
        let found = do_lists_wait.then(|| self.lister()).or_else(|| self.throttling());
        let found = found.or_else(|| self.by_stage(&slow)).or_else(|| self.lack_of_cores());
        let unknown = || Finding::new(Cause::Unknown, String::new(), SLOW_REQUESTS.advice);
        found.unwrap_or_else(unknown).with_symptom(what, &slow)
    }

    fn lister(&self) -> Finding {
        let advice = "`actdctl top` shows who reads most. Give these owners a budget with `actdctl limit owner`.";
        let text = format!("on {}, the lists of several clients wait for each other", self.name());
        let several = || self.throttling().unwrap_or_else(|| Finding::new(Cause::Reader, text, advice));
        self.now.greedy_reader.as_ref().map_or_else(several, |owner| blame(Cause::Reader, owner))
    }

    fn diagnose_logins(&self) -> Finding {
        let owner = self.now.main_login.as_ref().map(|owner| format!(", mostly from {owner}")).unwrap_or_default();
        let text = format!("{} gets more passwords than it can check{owner}", self.name());
        let advice = "Find out why clients log in so often, or with wrong passwords.";
        let found = Finding::new(Cause::Logins, text, advice);
        found.with_symptom("logins", &self.average(|c| &c.logins))
    }

    fn by_stage(&self, slow: &Requests) -> Option<Finding> {
        let busy = self.rate(|counters| counters.apply_time);
        let total_wait = slow.time * slow.count / self.seconds;
        let mut gate = ["slots", "bytes"].into_iter().filter_map(|key| self.knob("proposals", key));
        if let Some((knob, _)) = gate.find(|(_, waited)| *waited > total_wait / 2.0 && busy < BUSY) {
            return Some(too_low(self.name(), knob));
        }
        let after_gate: f64 = slow.stages[Stage::Gate as usize + 1..].iter().sum();
        let is_main = |time: &f64| *time > after_gate / 2.0 && slow.stages.iter().sum::<f64>() > slow.time / 2.0;
        let [wal, replicate, apply] =
            [Stage::Wal, Stage::Replicate, Stage::Apply].map(|stage| slow.stages[stage as usize]);
        // A member applies an entry only when it is in its own log, so reads wait for the log in the stage `apply`. A follower
        // with a slow log also learns late of commits, so up to half of the time is then in the stage `replicate`.
        let own_log = || Some(1.5 * (wal + apply)).filter(is_main).and_then(|_| self.own_log(wal + apply));
        let applier = || Some(apply).filter(is_main).and_then(|_| self.applier(busy));
        let rate = || self.knob("wal", "syncs_per_second").filter(|(_, waited)| *waited > 0.5 && after_gate < 0.5);
        let others = || Some(replicate).filter(is_main).and_then(|time| self.other_members(time));
        own_log().or_else(applier).or_else(others).or_else(|| rate().map(|(knob, _)| too_low(self.name(), knob)))
    }

    /// A write waits for the sync in progress, and then for its own.
    fn own_log(&self, time: f64) -> Option<Finding> {
        let text = format!("on {}, a sync of the log takes {}", self.name(), millis(self.sync_time));
        (self.sync_time > time / 3.0).then(|| Finding::new(Cause::Log, text, DISK_SLOW.advice))
    }

    fn applier(&self, busy: f64) -> Option<Finding> {
        let expired = self.rate(|counters| counters.expired_leases);
        if self.rate(|counters| counters.store_wait) > MISSING {
            let text = format!("the disk of {} does not store new data fast enough", self.name());
            Some(Finding::new(Cause::Store, text, "Use a faster disk for the data directory, or write less."))
        } else if busy < BUSY {
            None
        } else if let Some(writer) = &self.now.greedy_writer {
            Some(blame(Cause::Writer, writer))
        } else {
            let advice = try_limit(&format!("actor lease_expirer revocations_per_second={:.0}", expired / 4.0));
            let text = format!("{expired:.0} leases expire in each second");
            (expired > MANY_LEASES).then(|| Finding::new(Cause::Expiry, text, advice))
        }
    }

    fn other_members(&self, time: f64) -> Option<Finding> {
        let delays = |member: &MemberObservation| {
            [member.speed.log_ms.unwrap_or(0) as f64 / 1e3, member.round_trip.unwrap_or_default().as_secs_f64()]
        };
        let Observation { members, own_id, leader, .. } = self.now;
        let voters = members.iter().filter(|member| !member.is_learner);
        let mut others = Vec::from_iter(voters.clone().filter(|member| member.id != *own_id && member.is_connected));
        others.sort_by(|a, b| delays(a).iter().sum::<f64>().total_cmp(&delays(b).iter().sum()));
        // A follower waits for the leader, and the leader for the last member of the fastest quorum.
        let last_of_quorum = (voters.count() / 2).checked_sub(1).and_then(|position| others.get(position));
        let needed = others.iter().find(|member| member.id == *leader).or(last_of_quorum)?;
        let ([sync, round_trip], name) = (delays(needed), &needed.name);
        if sync > round_trip {
            // Only that member knows whether its disk is slow, or whether it gets no CPU time.
            let is_disk_slow = sync > time / 4.0 && needed.problems.iter().any(|id| id == DISK_SLOW.id);
            let text = format!("{} waits for {name}, where a sync of the log takes {}", self.name(), millis(sync));
            return is_disk_slow.then(|| Finding::new(Cause::Member, text, format!("Check the disk of {name}.")));
        }
        let text = format!("a round trip between {} and {name} takes {}", self.name(), millis(round_trip));
        let advice = "Check the network between these members, and whether both get enough CPU time.";
        // Without a free core, this member cannot measure others.
        (round_trip > time / 4.0 && self.cpu.for_core < MISSING).then(|| Finding::new(Cause::Network, text, advice))
    }

    fn throttling(&self) -> Option<Finding> {
        let advice = "Raise or remove the CPU limit of its container or service.";
        let text = format!("{} is throttled by a CPU limit", self.name());
        (self.cpu.throttled > MISSING).then(|| Finding::new(Cause::Throttling, text, advice))
    }

    fn lack_of_cores(&self) -> Option<Finding> {
        let text = format!("{} waits for a free core for {:.0} % of the time", self.name(), 100.0 * self.cpu.for_core);
        let advice = "Find out what keeps the cores of its machine busy, or give it more cores.";
        (self.cpu.for_core > MISSING).then(|| Finding::new(Cause::Cores, text, advice))
    }
}

fn blame(cause: Cause, owner: &Greedy) -> Finding {
    const SEND_LESS: &str = "Make this client send less. `actdctl top` shows its load by prefix.";
    let advice = match &owner.budget {
        Some(budget) if !owner.is_only_owner => try_limit(budget),
        // Writes also delay the clients of other members.
        Some(budget) if cause == Cause::Writer => {
            format!(
                "{SEND_LESS} A budget protects other clients, but refuses requests of this one. {}",
                try_limit(budget)
            )
        }
        _ => SEND_LESS.to_owned(),
    };
    Finding::new(cause, owner.text.clone(), advice)
}

fn too_low(member: &str, Reading { setting, value, .. }: &Reading) -> Finding {
    let higher = setting.format(value.saturating_mul(4)).replace(' ', "");
    let advice = try_limit(&format!("{} {} {}={higher}", setting.kind, setting.name, setting.key));
    Finding::new(
        Cause::Limit,
        format!("on {member}, requests wait for the limit {setting}, which is {}", setting.format(*value)),
        advice,
    )
}

fn try_limit(arguments: &str) -> String {
    format!("Try: `actdctl limit {arguments} --for=10m`")
}

fn millis(seconds: f64) -> String {
    format!("{:.0} ms", seconds * 1e3)
}

#[cfg(test)]
mod tests;
