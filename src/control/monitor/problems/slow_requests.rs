//! Finds out whether requests are slow, and in which [stage](actd_store::request::stages). Each request has measured
//! this itself, and `actd_server::telemetry::stages` has counted those with a stage above 25 ms.
//!
//! Writes, reads, lists, watch events and TLS handshakes are judged separately, so that many fast ones of one class
//! hide no other. A class is slow if at least 20 of it, and over 5 %, were slow in the last minute. That is a note. It
//! is a warning if as many have spent 100 ms in one stage.
//!
//! - **One disturbance**, such as an election, does not count: the slow requests must have ended in three different
//!   seconds.
//! - **Clients that wait for each answer** send far fewer requests when these get slow, so the fast ones of the last
//!   minute would outnumber them for long. Therefore it is also enough if most requests of the last five seconds were
//!   slow.
//! - **A member that is throttled hard** ends hardly any request. It is slow if it is frozen for most of the time.
//! - **An outage** begins the minute again, because the times of requests then say nothing about their stages.
//!
//! The cause is the [bottleneck](crate::monitor::bottlenecks) on the path of the slowest stage. Trouble that comes and
//! goes makes no bottleneck, so [`causes`] then explains the stage.

mod causes;
#[cfg(test)]
pub(super) mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use actd_client::admin::{
    load_report::{Latency, StageTime},
    problems::{About, Cause, Details, Severity},
};
use actd_replica::peer::Stalls;
use actd_store::request::stages::{ByClass, Class, Stage};

use super::Observation;
use crate::{
    guard::disks::LogSyncs,
    monitor::bottlenecks::{Bottlenecks, Finding, Path, Reason, Requests, Waits, millis},
};

/// A time up to now, and the share of its requests that may be slow.
struct Rule {
    window: Duration,
    share_max: f64,
    words: &'static str,
}

const LAST_SECONDS: Rule = Rule { window: Duration::from_secs(5), share_max: 0.5, words: "the last five seconds" };
const LAST_MINUTE: Rule = Rule { window: Duration::from_secs(60), share_max: 0.05, words: "the last minute" };
const SLOW_REQUESTS_MIN: f64 = 20.0;
const SLOW_PERIODS_MIN: usize = 3;
/// A member that is frozen for this share of the time ends too few requests to count them.
const STANDSTILL_SHARE: f64 = 0.75;
/// A client is named if so many of its calls have waited long for it, and together for more than the share of
/// [`LAST_MINUTE`].
const SLOW_TRANSFERS_MIN: usize = 3;

/// What is reported as the problem `slow_requests`.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Diagnosis {
    pub severity: Severity,
    pub cause: Cause,
    pub details: Details,
    /// The part of the details that says how slow which requests are.
    pub symptom: String,
    pub advice: String,
    /// The bottleneck that the details name.
    pub finding: Option<Finding>,
    pub millis: u64,
}

impl Diagnosis {
    pub(super) fn of_bottleneck(finding: &Finding, severity: Severity, symptom: String, millis: u64) -> Self {
        let details =
            Details { text: format!("{}; {symptom}", finding.shown.text), about: vec![finding.about.clone()] };
        let advice = finding.shown.advice.clone();
        Self { severity, cause: finding.cause, details, symptom, advice, finding: Some(finding.clone()), millis }
    }

    fn of_reason(reason: &Reason, now: &Observation, severity: Severity, symptom: String, millis: u64) -> Self {
        let text = format!("on {}, {}; {symptom}", now.name_of(now.own_id), reason.text);
        let details = Details { text, about: vec![reason.about.clone()] };
        Self { severity, cause: reason.cause, details, symptom, advice: reason.full_advice(), finding: None, millis }
    }
}

/// The counters of one observation, and the slow calls that have ended since the one before.
struct Sample {
    uptime: Duration,
    requests: ByClass<Requests>,
    frozen: f64,
    syncs: LogSyncs,
    slow_syncs: Waits,
    /// As far as the other members have reported them.
    stalls: BTreeMap<u64, Stalls>,
    /// For each member, the time that calls have waited long for it.
    waited_for: BTreeMap<u64, f64>,
    /// For each owner, the calls that have waited long for the owner itself.
    slow_transfers: BTreeMap<String, Waits>,
    /// For each owner, its slow handshakes.
    handshakes: BTreeMap<String, f64>,
}

impl Sample {
    fn new(now: &Observation) -> Self {
        let mut sample = Self {
            uptime: now.uptime,
            requests: now.counters.requests,
            frozen: now.counters.frozen,
            syncs: now.log_syncs,
            slow_syncs: now.counters.slow_syncs,
            stalls: now.members.iter().filter_map(|member| Some((member.id, member.stalls?))).collect(),
            waited_for: BTreeMap::new(),
            slow_transfers: BTreeMap::new(),
            handshakes: BTreeMap::new(),
        };
        for call in &now.slow_calls {
            let Some(stage) = call.slow_stage else { continue };
            let seconds = call.times[stage as usize].as_secs_f64();
            if stage == Stage::Client {
                let transfers = sample.slow_transfers.entry(call.owner.clone()).or_default();
                transfers.count += 1.0;
                transfers.time += seconds;
            } else if stage == Stage::Replicate && call.waited_for != 0 {
                *sample.waited_for.entry(call.waited_for).or_default() += seconds;
            } else if call.class == Class::Handshake {
                *sample.handshakes.entry(call.owner.clone()).or_default() += 1.0;
            }
        }
        sample
    }
}

/// At least two samples in a row, the oldest first. The time between two of them is a period.
#[derive(Clone, Copy)]
struct Window<'a>(&'a [Sample]);

impl<'a> Window<'a> {
    fn first(self) -> &'a Sample {
        &self.0[0]
    }

    fn last(self) -> &'a Sample {
        &self.0[self.0.len() - 1]
    }

    /// Returns the sample at the end of each period.
    fn periods(self) -> impl Iterator<Item = &'a Sample> {
        self.0.iter().skip(1)
    }

    fn seconds(self) -> f64 {
        (self.last().uptime - self.first().uptime).as_secs_f64()
    }

    fn requests(self, class: Class) -> Requests {
        self.last().requests[class as usize].since(&self.first().requests[class as usize])
    }

    /// Returns the key with the largest sum in all periods, and its share of all sums.
    fn largest<K: Ord>(self, values: impl Fn(&'a Sample) -> &'a BTreeMap<K, f64>) -> Option<(&'a K, f64)> {
        let mut sums = BTreeMap::<&K, f64>::new();
        for (key, value) in self.periods().flat_map(values) {
            *sums.entry(key).or_default() += value;
        }
        let total: f64 = sums.values().sum();
        let (key, sum) = sums.into_iter().max_by(|a, b| a.1.total_cmp(&b.1))?;
        Some((key, sum / total))
    }
}

/// A class that is slow.
struct SlowClass<'a> {
    class: Class,
    severity: Severity,
    /// The stage in which the slow requests have spent most of their time, and their average time there.
    stage: Stage,
    seconds: f64,
    share: f64,
    rule: &'static Rule,
    window: Window<'a>,
}

impl<'a> SlowClass<'a> {
    fn find(class: Class, rule: &'static Rule, window: Window<'a>) -> Option<Self> {
        let requests = window.requests(class);
        let is_too_many = |count: f64| count >= SLOW_REQUESTS_MIN && count > rule.share_max * requests.count;
        let slow_periods = window.0.windows(2).filter(|period| Window(period).requests(class).slow_count() > 0.0);
        if !is_too_many(requests.slow_count()) || slow_periods.count() < SLOW_PERIODS_MIN {
            return None;
        }
        let time_in = |stage: &Stage| requests.slow_times[*stage as usize];
        let stage = Stage::ALL.into_iter().max_by(|a, b| time_in(a).total_cmp(&time_in(b)))?;
        Some(Self {
            class,
            severity: if is_too_many(requests.very_slow) { Severity::Warning } else { Severity::Note },
            stage,
            seconds: time_in(&stage) / requests.slow_counts[stage as usize].max(1.0),
            share: (requests.slow_count() / requests.count).min(1.0),
            rule,
            window,
        })
    }

    fn symptom(&self) -> String {
        let (percent, class, stage) = (100.0 * self.share, self.class.name(), self.stage.name());
        format!(
            "{percent:.0} % of {class}s were slow in {}, with {} in the stage {stage}",
            self.rule.words,
            millis(self.seconds)
        )
    }

    /// Returns the kind of work whose bottlenecks can explain the stage.
    fn path(&self) -> Path {
        match (self.class, self.stage) {
            (Class::Handshake, _) => Path::Handshakes,
            (_, Stage::Frozen | Stage::Socket | Stage::Handler | Stage::Respond | Stage::Hub) => Path::All,
            // A linearizable read waits for earlier writes.
            (Class::Write, _) | (_, Stage::Replicate | Stage::Apply) => Path::Writes,
            _ => Path::Lists,
        }
    }
}

#[derive(Default)]
pub(crate) struct SlowRequests {
    /// The observations of the last minute, the oldest first.
    samples: VecDeque<Sample>,
}

impl SlowRequests {
    /// `is_outage` says that another problem stops requests.
    pub(super) fn update(
        &mut self,
        now: &Observation,
        is_outage: bool,
        bottlenecks: &Bottlenecks,
    ) -> Option<Diagnosis> {
        self.samples
            .retain(|sample| !is_outage && now.uptime - sample.uptime <= LAST_MINUTE.window + LAST_SECONDS.window);
        self.samples.push_back(Sample::new(now));
        self.samples.make_contiguous();
        let mut slow = Vec::from_iter(Class::ALL.into_iter().filter_map(|class| self.find(class)));
        slow.sort_by_key(|slow| slow.severity);
        let Some(worst) = slow.first() else {
            return self.find_standstill(bottlenecks).or_else(|| self.find_slow_client(now));
        };

        let symptom = Vec::from_iter(slow.iter().map(SlowClass::symptom)).join("; ");
        let millis = (worst.seconds * 1e3) as u64;
        // The slow calls tell more about a member that is late, and about the source of handshakes.
        let finding = bottlenecks
            .worst_on(worst.path())
            .filter(|finding| ![Cause::Member, Cause::Handshakes].contains(&finding.cause));
        Some(match finding {
            Some(finding) => Diagnosis::of_bottleneck(finding, worst.severity, symptom, millis),
            None => {
                Diagnosis::of_reason(&causes::explain(worst, now, bottlenecks), now, worst.severity, symptom, millis)
            }
        })
    }

    /// Returns the shortest window that covers `length`, or as much of it as is known.
    fn window(&self, length: Duration) -> Option<Window<'_>> {
        let (samples, _) = self.samples.as_slices();
        let end = samples.last()?.uptime;
        // Observations are not exactly a second apart.
        let covers = |sample: &Sample| end - sample.uptime + Duration::from_millis(500) >= length;
        let window = &samples[samples.iter().rposition(covers).unwrap_or(0)..];
        (window.len() >= 2).then_some(Window(window))
    }

    /// Of two equally bad results, that of the last seconds has the newer stage.
    fn find(&self, class: Class) -> Option<SlowClass<'_>> {
        let found = [&LAST_SECONDS, &LAST_MINUTE].map(|rule| SlowClass::find(class, rule, self.window(rule.window)?));
        found.into_iter().flatten().min_by_key(|slow| slow.severity)
    }

    fn find_standstill(&self, bottlenecks: &Bottlenecks) -> Option<Diagnosis> {
        let finding = bottlenecks.worst_on(Path::All).filter(|finding| finding.cause == Cause::Throttling)?;
        let window = self.window(LAST_SECONDS.window)?;
        let share = (window.last().frozen - window.first().frozen) / window.seconds();
        let symptom = format!("the process was frozen for {:.0} % of the last seconds", 100.0 * share.min(1.0));
        (share >= STANDSTILL_SHARE).then(|| Diagnosis::of_bottleneck(finding, Severity::Warning, symptom, 0))
    }

    /// Only while the member is fast, because a busy member also reads and writes its sockets late.
    fn find_slow_client(&self, now: &Observation) -> Option<Diagnosis> {
        let mut by_owner = BTreeMap::<&String, Waits>::new();
        for (owner, transfers) in self.window(LAST_MINUTE.window)?.periods().flat_map(|sample| &sample.slow_transfers) {
            let sum = by_owner.entry(owner).or_default();
            sum.count += transfers.count;
            sum.time += transfers.time;
        }
        let (owner, Waits { count, time, .. }) = by_owner.into_iter().max_by(|a, b| a.1.time.total_cmp(&b.1.time))?;
        if count < SLOW_TRANSFERS_MIN as f64 || time < LAST_MINUTE.share_max * LAST_MINUTE.window.as_secs_f64() {
            return None;
        }
        let advice =
            "Check the network of this client, and whether it reads its responses. `actdctl slowlog` shows its calls.";
        let reason = Reason {
            about: About { owner: Some(owner.clone()), ..About::default() },
            ..Reason::new(Cause::Client, format!("the client {owner} is slow to send or to read"), advice)
        };
        let symptom = format!("its slow calls of the last minute spent {} in the stage client", millis(time / count));
        Some(Diagnosis::of_reason(&reason, now, Severity::Note, symptom, (time / count * 1e3) as u64))
    }

    /// Returns whether any request of the last seconds was slow.
    pub(super) fn was_any_slow(&self) -> bool {
        let Some(window) = self.window(LAST_SECONDS.window) else { return false };
        Class::ALL.into_iter().any(|class| window.requests(class).slow_count() > 0.0)
    }

    /// Returns the average times of the last seconds.
    pub(crate) fn latencies(&self) -> Vec<Latency> {
        let Some(window) = self.window(LAST_SECONDS.window) else { return Vec::new() };
        let latency = |class: Class| {
            let Requests { count, times, .. } = window.requests(class);
            let passed = Stage::ALL.into_iter().zip(times).filter(|(_, time)| *time > 0.0);
            (count > 0.0).then(|| Latency {
                kind: class.name().to_owned(),
                seconds: times.iter().sum::<f64>() / count,
                stages: passed.map(|(stage, time)| StageTime::new(stage.name(), time / count)).collect(),
            })
        };
        Class::ALL.into_iter().filter_map(latency).collect()
    }
}
