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

use actd_client::admin::problems::{About, Cause, DISK_SLOW, SLOW_REQUESTS};
use actd_kit::actor::{knobs::Reading, threads::CpuWaits};
use actd_store::request::stages::{STAGE_NAMES, Stage};

use super::{MemberObservation, Observation};
use crate::guard::disks::LogSyncs;

/// Requests are slow if they take more than so many seconds on average.
const SLOW: f64 = 0.1;
/// While other members have slow requests, a greedy writer is named if this member's writes take so many seconds.
const DELAYED: f64 = SLOW / 5.0;
/// An observation is late if it comes so many seconds after the one before.
const LATE_OBSERVATION: f64 = 1.5;
/// Requests must have been slow in so many of the last [`PERIODS`] times between two observations.
const SLOW_PERIODS: usize = 3;
const PERIODS: usize = 5;
/// The applier has no time for more work if it works for this part of the time.
const BUSY: f64 = 0.7;
/// Waiting for a resource, such as a core, slows requests down if it takes more than this share of the time.
const WAIT_SHARE_MAX: f64 = 0.3;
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

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Writes,
    Reads,
    Logins,
    Lists,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Writes => "writes",
            Self::Reads => "reads",
            Self::Logins => "logins",
            Self::Lists => "lists",
        }
    }
}

impl Requests {
    fn time_in(&self, stage: Stage) -> f64 {
        self.stages[stage as usize]
    }

    fn time_in_stages(&self) -> f64 {
        self.stages.iter().sum()
    }

    fn time_after_gate(&self) -> f64 {
        self.stages[Stage::Raft as usize..].iter().sum()
    }
}

impl Counters {
    fn requests(&self, kind: Kind) -> &Requests {
        match kind {
            Kind::Writes => &self.writes,
            Kind::Reads => &self.reads,
            Kind::Logins => &self.logins,
            Kind::Lists => &self.lists,
        }
    }

    /// Returns the average times of some requests since `earlier`, without their waits for budgets.
    fn average_since(&self, earlier: &Self, kind: Kind) -> Requests {
        let (new, old) = (self.requests(kind), earlier.requests(kind));
        let count = (new.count - old.count).max(1.0);
        let mut average = Requests {
            count,
            time: (new.time - old.time) / count,
            stages: std::array::from_fn(|stage| (new.stages[stage] - old.stages[stage]) / count),
        };
        // It is unknown which requests have waited, but they did so before or at the gate. A wait counts when it begins, and its
        // request when it ends, so there is a margin.
        let before_raft = (average.time - average.time_after_gate()).max(0.0);
        let for_budgets = before_raft.min(4.0 * (self.budget_wait - earlier.budget_wait) / count);
        average.stages[Stage::Gate as usize] = (average.time_in(Stage::Gate) - for_budgets).max(0.0);
        average.time -= for_budgets;
        average
    }
}

/// An owner that causes most of one kind of load.
#[derive(Clone, Debug, Default)]
pub struct Greedy {
    pub name: String,
    pub text: String,
    /// The arguments of `actdctl limit` that slow it down. `None` if no budget would help, or its name is not safe in a shell.
    pub budget: Option<String>,
    /// Whether no other owner sends requests to this member.
    pub is_only_owner: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Finding {
    pub cause: Cause,
    /// What is wrong. Empty if the cause is unknown.
    pub text: String,
    pub about: About,
    pub advice: String,
    /// How slow which requests are.
    pub symptom: String,
    pub average_ms: u64,
}

impl Finding {
    fn new(cause: Cause, text: String, advice: impl Into<String>) -> Self {
        Self { cause, text, about: About::default(), advice: advice.into(), symptom: String::new(), average_ms: 0 }
    }

    fn of_member(mut self, name: &str) -> Self {
        self.about.member = Some(name.to_owned());
        self
    }

    fn of_owner(mut self, name: Option<&String>) -> Self {
        self.about.owner = name.cloned();
        self
    }

    fn with_symptom(self, kind: Kind, slow: &Requests) -> Self {
        let mut symptom = format!("{} take {} on average", kind.name(), millis(slow.time));
        if self.cause == Cause::Unknown {
            let stages = STAGE_NAMES.iter().zip(slow.stages).filter(|(_, time)| *time >= slow.time / 10.0);
            symptom.extend(stages.map(|(name, time)| format!(", {} in the stage {name}", millis(time))));
        }
        Self { symptom, average_ms: (slow.time * 1e3) as u64, ..self }
    }
}

/// What one observation has found.
struct Sample {
    uptime: Duration,
    log_syncs: LogSyncs,
    counters: Counters,
}

#[derive(Default)]
pub(crate) struct Slowness {
    /// The last observations, the oldest first. The time between two of them is a period.
    samples: VecDeque<Sample>,
}

impl Slowness {
    /// Whether requests were slow or an observation was late in the last seconds. The waits for the CPU must then be measured.
    pub(crate) fn needs_cpu_waits(&self) -> bool {
        let was_slow = |kind| self.slow_periods(kind, SLOW).any(|is_slow| is_slow);
        let was_late = self.periods().any(|(old, new)| (new.uptime - old.uptime).as_secs_f64() > LATE_OBSERVATION);
        was_slow(Kind::Writes) || was_slow(Kind::Reads) || was_late
    }

    /// Returns the samples at the beginning and the end of each period.
    fn periods(&self) -> impl Iterator<Item = (&Sample, &Sample)> {
        self.samples.iter().zip(self.samples.iter().skip(1))
    }

    /// Returns for each period whether requests took more than `limit` seconds on average.
    fn slow_periods(&self, kind: Kind, limit: f64) -> impl Iterator<Item = bool> {
        self.periods().map(move |(old, new)| new.counters.average_since(&old.counters, kind).time > limit)
    }

    /// If requests are slow, returns the position of the sample at which this began.
    fn slow_since(&self, kind: Kind, limit: f64) -> Option<usize> {
        let periods = Vec::from_iter(self.slow_periods(kind, limit));
        let slow_count = periods.iter().filter(|is_slow| **is_slow).count();
        let is_lasting = slow_count >= SLOW_PERIODS && periods.last() == Some(&true);
        // A throttled member observes rarely, and finishes no request in many periods. So one slow period is enough.
        let is_throttled = self.cpu_waits().throttled > WAIT_SHARE_MAX;
        periods.iter().position(|is_slow| *is_slow).filter(|_| is_lasting || is_throttled)
    }

    fn cpu_samples(&self) -> impl DoubleEndedIterator<Item = (Duration, CpuWaits)> {
        self.samples.iter().filter_map(|sample| Some((sample.uptime, sample.counters.cpu?)))
    }

    /// In seconds per second.
    fn cpu_waits(&self) -> CpuWaits {
        match (self.cpu_samples().next(), self.cpu_samples().next_back()) {
            (Some((began, old)), Some((ended, new))) => new.per_second_since(&old, ended - began),
            _ => CpuWaits::default(),
        }
    }

    /// Whether this member is throttled, or this is not known yet. Throttling makes syncs seem long on any disk.
    pub(super) fn may_be_throttled(&self) -> bool {
        let has_just_begun_to_measure = self.cpu_samples().count() == 1 && self.samples.len() > 1;
        self.cpu_waits().throttled > WAIT_SHARE_MAX || has_just_begun_to_measure
    }

    /// Whether threads wait for a core. A checkpoint needs much CPU time, so it then takes long on any disk.
    pub(super) fn lacks_cores(&self) -> bool {
        self.cpu_waits().for_core > WAIT_SHARE_MAX
    }

    /// Returns how many leases have expired between the last two observations.
    pub(super) fn expired_leases(&self) -> f64 {
        self.periods().last().map_or(0.0, |(old, new)| new.counters.expired_leases - old.counters.expired_leases)
    }

    /// Names the load that has made the applier fall behind by `lag`. This needs no times of requests: they are known only
    /// when requests end, and few do then.
    pub(super) fn explain_lag(&self, now: &Observation, lag: Duration) -> Option<Finding> {
        // The lag began at least three observations ago.
        let evidence = self.evidence_since(self.samples.len().checked_sub(SLOW_PERIODS)?, now)?;
        let found = evidence.throttling().or_else(|| evidence.applier())?;
        let symptom = format!("writes wait {} s for the applier", lag.as_secs());
        Some(Finding { symptom, average_ms: lag.as_millis() as u64, ..found })
    }

    /// Returns what has happened from the sample at `position` until now.
    fn evidence_since<'a>(&'a self, position: usize, now: &'a Observation) -> Option<Evidence<'a>> {
        let first = &self.samples[position];
        Some(Evidence {
            now,
            old: &first.counters,
            new: &self.samples.back()?.counters,
            seconds: (now.uptime - first.uptime).as_secs_f64(),
            sync_time: now.log_syncs.average_since(first.log_syncs).unwrap_or_default().as_secs_f64(),
            cpu: self.cpu_waits(),
        })
    }

    fn add_sample(&mut self, now: &Observation, is_outage: bool) {
        let mut counters = now.counters.clone();
        if let Some(last) = self.samples.back() {
            let waited = counters.waiting_lists * (now.uptime - last.uptime).as_secs_f64();
            counters.lists.time = last.counters.lists.time + waited;
        }
        let kept = if is_outage { 0 } else { PERIODS };
        self.samples.drain(..self.samples.len().saturating_sub(kept));
        self.samples.push_back(Sample { uptime: now.uptime, log_syncs: now.log_syncs, counters });
    }

    /// `is_outage` says that another problem stops requests. Their times then say nothing about slowness.
    pub(super) fn update(&mut self, now: &Observation, is_outage: bool) -> Option<Finding> {
        self.add_sample(now, is_outage);
        // Evidence from before the slowness would hide its cause.
        let while_slow = |kind, limit| self.evidence_since(self.slow_since(kind, limit)?, now);
        let are_reads_slow = self.slow_since(Kind::Reads, SLOW).is_some();
        for kind in [Kind::Writes, Kind::Reads] {
            if let Some(evidence) = while_slow(kind, SLOW) {
                let do_reads_wait_for_lists = are_reads_slow && evidence.do_reads_wait_for_lists();
                return Some(match do_reads_wait_for_lists {
                    true => evidence.diagnose_lists(Kind::Reads),
                    false => evidence.diagnose(kind),
                });
            }
        }
        if let Some(evidence) = while_slow(Kind::Lists, SLOW) {
            return Some(evidence.diagnose_lists(Kind::Lists));
        }
        if let Some(evidence) = while_slow(Kind::Logins, SLOW) {
            return Some(evidence.diagnose_logins());
        }
        // All members apply the writes of a client, but only the one that receives them knows its name.
        let are_others_slow = now.members.iter().any(|member| member.reports(&SLOW_REQUESTS));
        let found = while_slow(Kind::Writes, DELAYED)?.diagnose(Kind::Writes);
        (are_others_slow && found.cause == Cause::Writer).then_some(found)
    }
}

/// What has happened while requests were slow.
struct Evidence<'a> {
    now: &'a Observation,
    old: &'a Counters,
    new: &'a Counters,
    seconds: f64,
    /// The average time of a sync of the log.
    sync_time: f64,
    cpu: CpuWaits,
}

impl Evidence<'_> {
    fn name(&self) -> &str {
        self.now.name_of(self.now.own_id)
    }

    fn average(&self, kind: Kind) -> Requests {
        self.new.average_since(self.old, kind)
    }

    /// Returns by how much a counter has grown in each second.
    fn rate(&self, of: impl Fn(&Counters) -> f64) -> f64 {
        (of(self.new) - of(self.old)) / self.seconds
    }

    /// Returns a knob, and the share of the time in which work has waited for it.
    fn knob(&self, name: &str, key: &str) -> Option<(&Reading, f64)> {
        let is_it = |knob: &&Reading| knob.setting.name == name && knob.setting.key == key;
        let waited =
            |counters: &Counters| counters.knobs.iter().find(is_it).map_or(0.0, |knob| knob.waited.as_secs_f64());
        Some((self.new.knobs.iter().find(is_it)?, self.rate(waited)))
    }

    fn is_applier_busy(&self) -> bool {
        self.rate(|counters| counters.apply_time) >= BUSY
    }

    /// Returns whether lists mostly wait at their gates, and reads spend most of their time outside the read round.
    fn do_reads_wait_for_lists(&self) -> bool {
        let reads = self.average(Kind::Reads);
        self.rate(|counters| counters.lists.time) > 0.5 && reads.time_in_stages() < reads.time / 2.0
    }

    fn diagnose(&self, kind: Kind) -> Finding {
        let slow = self.average(kind);
        self.throttling()
            .or_else(|| self.gate_limit(&slow))
            .or_else(|| self.main_stage(&slow))
            .or_else(|| self.sync_rate_limit(&slow))
            .or_else(|| self.lack_of_cores())
            .unwrap_or_else(|| Finding::new(Cause::Unknown, String::new(), SLOW_REQUESTS.advice))
            .with_symptom(kind, &slow)
    }

    /// `kind` is the kind of requests that are slow because lists wait at their gates.
    fn diagnose_lists(&self, kind: Kind) -> Finding {
        let found = match &self.now.greedy_reader {
            Some(owner) => blame(Cause::Reader, owner),
            None => self.throttling().unwrap_or_else(|| self.several_readers()),
        };
        found.with_symptom(kind, &self.average(kind))
    }

    fn several_readers(&self) -> Finding {
        let text = format!("on {}, the lists of several clients wait for each other", self.name());
        let advice = "`actdctl top` shows who reads most. Give these owners a budget with `actdctl limit owner`.";
        Finding::new(Cause::Reader, text, advice)
    }

    fn diagnose_logins(&self) -> Finding {
        let owner = self.now.main_login.as_ref().map(|owner| format!(", mostly from {owner}")).unwrap_or_default();
        let text = format!("{} gets more passwords than it can check{owner}", self.name());
        let advice = "Find out why clients log in so often, or with wrong passwords.";
        let found = Finding::new(Cause::Logins, text, advice).of_owner(self.now.main_login.as_ref());
        found.with_symptom(Kind::Logins, &self.average(Kind::Logins))
    }

    /// A limit of the gate is the cause if requests wait for it for most of their time, although the applier could do more.
    fn gate_limit(&self, slow: &Requests) -> Option<Finding> {
        let mut limits = ["slots", "bytes"].into_iter().filter_map(|key| self.knob("proposals", key));
        let (knob, _) = limits.find(|(_, waited)| waited * slow.time_in(Stage::Gate) > slow.time / 2.0)?;
        (!self.is_applier_busy()).then(|| too_low(self.name(), knob))
    }

    /// Looks at the resource behind the stage that takes most of the time after the gate.
    fn main_stage(&self, slow: &Requests) -> Option<Finding> {
        let is_mostly_in_stages = slow.time_in_stages() > slow.time / 2.0;
        if !is_mostly_in_stages {
            return None;
        }
        let is_main = |time: f64| time > slow.time_after_gate() / 2.0;
        // A member applies an entry only when it is in its own log, so reads wait for the log in the stage `apply`. A follower
        // with a slow log also learns late of commits, so up to half of the time is then in the stage `replicate`.
        let for_log = slow.time_in(Stage::Wal) + slow.time_in(Stage::Apply);
        if is_main(1.5 * for_log)
            && let Some(found) = self.own_log(for_log)
        {
            return Some(found);
        }
        if is_main(slow.time_in(Stage::Apply)) {
            self.applier()
        } else if is_main(slow.time_in(Stage::Replicate)) {
            self.other_members(slow.time_in(Stage::Replicate))
        } else {
            None
        }
    }

    /// The limit on syncs is the cause if the log writer mostly waits for it, and the delay is as short as that limit makes it.
    fn sync_rate_limit(&self, slow: &Requests) -> Option<Finding> {
        let (knob, waited) = self.knob("wal", "syncs_per_second")?;
        (waited > 0.5 && slow.time_after_gate() < 0.5).then(|| too_low(self.name(), knob))
    }

    /// A write waits for the sync in progress, and then for its own.
    fn own_log(&self, time: f64) -> Option<Finding> {
        let text = format!("on {}, a sync of the log takes {}", self.name(), millis(self.sync_time));
        (self.sync_time > time / 3.0).then(|| Finding::new(Cause::Log, text, DISK_SLOW.advice))
    }

    fn applier(&self) -> Option<Finding> {
        let expired = self.rate(|counters| counters.expired_leases);
        if self.rate(|counters| counters.store_wait) > WAIT_SHARE_MAX {
            let text = format!("the disk of {} does not store new data fast enough", self.name());
            Some(Finding::new(Cause::Store, text, "Use a faster disk for the data directory, or write less."))
        } else if !self.is_applier_busy() {
            None
        } else if let Some(writer) = &self.now.greedy_writer {
            Some(blame(Cause::Writer, writer))
        } else {
            let advice = try_limit(&format!("actor lease_expirer revocations_per_second={:.0}", expired / 4.0));
            let text = format!("{expired:.0} leases expire in each second");
            (expired > MANY_LEASES).then(|| Finding::new(Cause::Expiry, text, advice))
        }
    }

    /// Returns the member that requests wait for: the leader, or, on the leader, the last member of the fastest quorum.
    fn needed_member(&self) -> Option<&MemberObservation> {
        let Observation { members, own_id, leader, .. } = self.now;
        let voters = members.iter().filter(|member| !member.is_learner);
        let mut others = Vec::from_iter(voters.clone().filter(|member| member.id != *own_id && member.is_connected));
        let delay = |member: &MemberObservation| sync_seconds(member) + round_trip_seconds(member);
        others.sort_by(|a, b| delay(a).total_cmp(&delay(b)));
        let quorum = voters.count() / 2 + 1;
        let others_in_quorum = quorum - 1;
        let last_of_quorum = others.get(..others_in_quorum).and_then(<[_]>::last);
        others.iter().find(|member| member.id == *leader).or(last_of_quorum).copied()
    }

    /// `time` is how long requests wait for other members.
    fn other_members(&self, time: f64) -> Option<Finding> {
        let needed = self.needed_member()?;
        let name = &needed.name;
        let sync = sync_seconds(needed);
        let round_trip = round_trip_seconds(needed);
        let explains_wait = |delay: f64| delay > time / 4.0;
        if sync > round_trip {
            // Only that member knows whether its disk is slow, or whether it gets no CPU time.
            let is_disk_slow = explains_wait(sync) && needed.reports(&DISK_SLOW);
            let text = format!("{} waits for {name}, where a sync of the log takes {}", self.name(), millis(sync));
            return is_disk_slow
                .then(|| Finding::new(Cause::Member, text, format!("Check the disk of {name}.")).of_member(name));
        }
        let text = format!("a round trip between {} and {name} takes {}", self.name(), millis(round_trip));
        let advice = "Check the network between these members, and whether both get enough CPU time.";
        // While this member waits for a core, all round trips seem long.
        let has_free_core = self.cpu.for_core < WAIT_SHARE_MAX;
        (explains_wait(round_trip) && has_free_core).then(|| Finding::new(Cause::Network, text, advice).of_member(name))
    }

    fn throttling(&self) -> Option<Finding> {
        let advice = "Raise or remove the CPU limit of its container or service.";
        let text = format!("{} is throttled by a CPU limit", self.name());
        (self.cpu.throttled > WAIT_SHARE_MAX).then(|| Finding::new(Cause::Throttling, text, advice))
    }

    fn lack_of_cores(&self) -> Option<Finding> {
        let text = format!("{} waits for a free core for {:.0} % of the time", self.name(), 100.0 * self.cpu.for_core);
        let advice = "Find out what keeps the cores of its machine busy, or give it more cores.";
        (self.cpu.for_core > WAIT_SHARE_MAX).then(|| Finding::new(Cause::Cores, text, advice))
    }
}

fn sync_seconds(member: &MemberObservation) -> f64 {
    member.speed.log_ms.unwrap_or(0) as f64 / 1e3
}

fn round_trip_seconds(member: &MemberObservation) -> f64 {
    member.round_trip.unwrap_or_default().as_secs_f64()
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
    Finding::new(cause, owner.text.clone(), advice).of_owner(Some(&owner.name))
}

fn too_low(member: &str, Reading { setting, value, .. }: &Reading) -> Finding {
    let higher = setting.format(value.saturating_mul(4)).replace(' ', "");
    let advice = try_limit(&format!("{} {} {}={higher}", setting.kind, setting.name, setting.key));
    let text = format!("on {member}, requests wait for the limit {setting}, which is {}", setting.format(*value));
    let about = About { subject: Some(setting.key.clone()), ..About::default() };
    Finding { about, ..Finding::new(Cause::Limit, text, advice) }
}

fn try_limit(arguments: &str) -> String {
    format!("Try: `actdctl limit {arguments} --for=10m`")
}

fn millis(seconds: f64) -> String {
    format!("{:.0} ms", seconds * 1e3)
}

#[cfg(test)]
mod tests;
