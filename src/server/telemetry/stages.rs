//! Adds up the [stages](actd_store::request::stages) of calls, events and handshakes, and decides which of them were
//! slow.
//!
//! One of them is slow if one of its stages exceeds 25 ms. Some stages may take longer:
//!
//! | stage | may take |
//! |---|---|
//! | `budget`, and `read` of a list | any time |
//! | `replicate` | the usual time for a quorum more. A read gets it twice, because it may wait for the read round in progress |
//! | `client` | more for large messages. If it exceeds that, the client is slow, and not the member |
//!
//! Anybody can make calls fail, and must neither fake nor hide slow calls with them. So a failed call counts only if it
//! was slow and has timed out.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_control::{
    accounts::prefixes::{Count, Prefixes},
    monitor::{
        self,
        diagnosis::{Requests, VERY_LONG_WAIT},
        slow_log::SlowCall,
    },
};
use actd_kit::{
    actor::{Owner, stopwatch::LONG_WAIT, timers::unix_time},
    metrics::{AtomicHistogram, MetricFamily},
};
use actd_store::request::stages::{ByClass, ByStage, Class, Stage, Stages};
use tonic::Code;

use super::code_label;

/// A link that carries less is thin.
const CLIENT_BYTES_PER_SECOND_MIN: f64 = 5e6;
/// Only these have buckets, so that a scrape stays small.
const MAIN_STAGES: [(Class, Stage); 5] = [
    (Class::Write, Stage::Gate),
    (Class::Write, Stage::Wal),
    (Class::Write, Stage::Replicate),
    (Class::Write, Stage::Apply),
    (Class::Read, Stage::Gate),
];

#[derive(Debug)]
pub struct StageMetrics {
    times: MetricFamily,
    excess: MetricFamily,
    classes: ByClass<ClassCounters>,
}

#[derive(Debug, Default)]
struct ClassCounters {
    count: AtomicU64,
    /// Each class has only some of the stages, so their series are created on first use.
    stages: ByStage<OnceLock<StageCounters>>,
}

#[derive(Debug)]
struct StageCounters {
    times: Arc<AtomicHistogram>,
    excess: Arc<AtomicHistogram>,
    /// The times of the calls that this stage has made slow.
    slow: AtomicHistogram,
    very_slow: AtomicU64,
}

/// A call, event or handshake that has ended.
pub(crate) struct Ended<'a> {
    pub stages: &'a Stages,
    pub at: Instant,
    pub method: &'a str,
    /// Whether the slow log may show the sizes of the request and the response. Everybody can read that log.
    pub shows_sizes: bool,
    pub owner: &'a Owner,
    /// Any number that differs between threads.
    pub thread: usize,
    pub code: Code,
}

/// The stage that exceeds its allowed time most.
struct SlowStage {
    stage: Stage,
    /// Without the time that the stage may take in addition to [`LONG_WAIT`].
    time: Duration,
}

impl Ended<'_> {
    /// Counts the call for its owner and its prefix, so that the diagnosis knows who suffers.
    fn count_for_sender(&self, slow_stage: Option<Stage>, prefixes: &Prefixes) {
        let usage = &self.owner.usage;
        let class = self.stages.class();
        if class == Class::Handshake {
            usage.handshakes.fetch_add(1, Relaxed);
        }
        if !matches!(class, Class::Write | Class::Read | Class::List) {
            return;
        }
        usage.timed_calls.fetch_add(1, Relaxed);
        let key = self.stages.key().map_or(&[][..], |key| key.beginning());
        let execution_nanos = self.stages.execution_nanos.load(Relaxed) as usize;
        prefixes.count(self.thread, key, [(Count::TimedCalls, 1), (Count::ApplyNanos, execution_nanos)]);
        if let Some(stage) = slow_stage {
            let is_held = stage == Stage::Gate;
            usage.slow_calls.fetch_add(1, Relaxed);
            usage.held_calls.fetch_add(is_held.into(), Relaxed);
            prefixes.count(self.thread, key, [(Count::SlowCalls, 1), (Count::HeldCalls, is_held.into())]);
        }
    }
}

impl StageMetrics {
    pub fn new(times: &MetricFamily, excess: &MetricFamily) -> Self {
        let metrics = Self { times: times.clone(), excess: excess.clone(), classes: Default::default() };
        // `rate` misses the first increase of a new series.
        for (class, stage) in MAIN_STAGES {
            metrics.counters(class, stage);
        }
        metrics
    }

    fn counters(&self, class: Class, stage: Stage) -> &StageCounters {
        self.classes[class as usize].stages[stage as usize].get_or_init(|| {
            let labels = [("kind", class.name()), ("stage", stage.name())];
            let times = match class {
                _ if MAIN_STAGES.contains(&(class, stage)) => self.times.with(&labels),
                // The time of a list depends on its length, so an average would say little.
                Class::List => Arc::new(AtomicHistogram::new(&[])),
                _ => self.times.with_buckets(&labels, &[]),
            };
            StageCounters {
                times,
                excess: self.excess.with(&labels),
                slow: AtomicHistogram::new(&[]),
                very_slow: 0.into(),
            }
        })
    }

    /// Ends the last stage, and counts all of them. A long call also goes to the slow log of `monitor`.
    pub(crate) fn record(&self, ended: &Ended<'_>, monitor: &monitor::Handle, prefixes: &Prefixes) {
        let Ended { stages, owner, .. } = *ended;
        stages.enter(Stage::Client, ended.at);
        let (class, times) = (stages.class(), stages.times());
        let total: Duration = times.iter().sum();
        let is_ok = ended.code == Code::Ok;
        if total <= LONG_WAIT {
            if is_ok {
                self.count(class, &times, None);
                ended.count_for_sender(None, prefixes);
            }
            return;
        }
        let slow = slow_stage(stages, monitor.health().quorum_time);
        let has_given_up = matches!(ended.code, Code::DeadlineExceeded | Code::Cancelled | Code::Unavailable);
        if is_ok || has_given_up && slow.is_some() {
            self.count(class, &times, slow.as_ref());
            ended.count_for_sender(slow.as_ref().map(|slow| slow.stage), prefixes);
        }
        // A distant client needs a round trip for its handshake, and a busy watcher takes its events in bursts.
        let is_call = !matches!(class, Class::Event | Class::Handshake);
        let is_client_slow = is_client_slow(stages);
        let is_worth_an_entry = slow.is_some() || is_ok && (is_call || is_client_slow);
        let slow_stage = slow.map(|slow| slow.stage).or(is_client_slow.then_some(Stage::Client));
        let now = unix_time();
        if is_worth_an_entry && owner.usage.is_among_slowest(total, now) {
            let shown_size = |bytes: &AtomicU64| if ended.shows_sizes { bytes.load(Relaxed) } else { 0 };
            monitor.add_slow_call(SlowCall {
                ended_at: now,
                class,
                method: ended.method.to_owned(),
                owner: owner.name.clone(),
                key: stages.key().map(|key| key.beginning().to_vec()).unwrap_or_default(),
                is_key_truncated: stages.key().is_some_and(|key| key.is_truncated()),
                request_bytes: shown_size(&stages.request_bytes),
                response_bytes: shown_size(&stages.response_bytes),
                outcome: code_label(ended.code),
                times,
                slow_stage,
                waited_for: stages.waited_for.load(Relaxed),
                is_execution: false,
            });
        }
    }

    fn count(&self, class: Class, times: &ByStage<Duration>, slow: Option<&SlowStage>) {
        if class == Class::Other {
            return;
        }
        self.classes[class as usize].count.fetch_add(1, Relaxed);
        for (stage, time) in Stage::ALL.into_iter().zip(times).filter(|(_, time)| !time.is_zero()) {
            let counters = self.counters(class, stage);
            counters.times.record(*time);
            if *time > LONG_WAIT {
                counters.excess.record(*time - LONG_WAIT);
            }
        }
        if let Some(SlowStage { stage, time }) = slow {
            let counters = self.counters(class, *stage);
            counters.slow.record(times[*stage as usize]);
            counters.very_slow.fetch_add(u64::from(*time >= VERY_LONG_WAIT), Relaxed);
        }
    }

    pub(crate) fn totals(&self) -> ByClass<Requests> {
        self.classes.each_ref().map(|class| {
            let by_stage =
                |read: fn(&StageCounters) -> f64| class.stages.each_ref().map(|stage| stage.get().map_or(0.0, read));
            Requests {
                count: class.count.load(Relaxed) as f64,
                times: by_stage(|stage| stage.times.sum().as_secs_f64()),
                slow_counts: by_stage(|stage| stage.slow.counts().total() as f64),
                slow_times: by_stage(|stage| stage.slow.sum().as_secs_f64()),
                very_slow_counts: by_stage(|stage| stage.very_slow.load(Relaxed) as f64),
            }
        })
    }
}

/// Returns `None` unless the member has made the call slow.
fn slow_stage(stages: &Stages, quorum_time: Duration) -> Option<SlowStage> {
    let judged = stages.passed().filter_map(|(stage, time)| {
        let extra_time = match (stage, stages.class()) {
            (Stage::Budget | Stage::Client, _) | (Stage::Read, Class::List) => return None,
            (Stage::Replicate, Class::Write) => quorum_time,
            (Stage::Replicate, _) => 2 * quorum_time,
            _ => Duration::ZERO,
        };
        Some(SlowStage { stage, time: time.saturating_sub(extra_time) })
    });
    judged.max_by_key(|slow| slow.time).filter(|slow| slow.time > LONG_WAIT)
}

fn is_client_slow(stages: &Stages) -> bool {
    let bytes = stages.request_bytes.load(Relaxed) + stages.response_bytes.load(Relaxed);
    let allowed = VERY_LONG_WAIT + Duration::from_secs_f64(bytes as f64 / CLIENT_BYTES_PER_SECOND_MIN);
    stages.times()[Stage::Client as usize] > allowed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stages(class: Class, times: &[(Stage, u64)]) -> Arc<Stages> {
        let stages = Stages::new(class, Stage::Socket, Instant::now());
        times.iter().for_each(|(stage, millis)| stages.add(*stage, Duration::from_millis(*millis)));
        stages
    }

    #[test]
    fn a_call_is_slow_if_one_stage_exceeds_its_time() {
        use {Class::*, Stage::*};
        let slow = |class, times: &[(Stage, u64)]| {
            slow_stage(&stages(class, times), Duration::from_millis(40)).map(|slow| slow.stage)
        };
        assert_eq!(slow(Write, &[(Gate, 24), (Wal, 24), (Replicate, 64), (Budget, 900), (Client, 900)]), None);
        assert_eq!(slow(Write, &[(Wal, 30), (Replicate, 66)]), Some(Wal));
        assert_eq!(slow(Write, &[(Replicate, 66)]), Some(Replicate));
        assert_eq!(slow(Class::Read, &[(Replicate, 104)]), None);
        assert_eq!(slow(Class::Read, &[(Stage::Read, 26)]), Some(Stage::Read));
        assert_eq!(slow(List, &[(Stage::Read, 900)]), None);
        assert_eq!(slow(List, &[(Stage::Read, 900), (Gate, 26)]), Some(Gate));
    }

    #[test]
    fn a_large_response_may_take_its_client_longer() {
        let list = stages(Class::List, &[(Stage::Client, 900)]);
        assert!(is_client_slow(&list));
        list.response_bytes.store(10 << 20, Relaxed);
        assert!(!is_client_slow(&list));
    }
}
