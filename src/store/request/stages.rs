//! Measures how long a request spends in each stage of its processing, from the wait for admission until the caller
//! receives the answer.

use std::{
    cell::RefCell,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_kit::metrics::{AtomicHistogram, MetricFamily};

use crate::request::durations::RequestKind;

/// The stages of a request, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Waiting for admission, because the number of requests in progress is limited.
    Gate,
    /// Waiting until raft adds the request to the log.
    Raft,
    /// Writing the log entry to this member's disk.
    Wal,
    /// Waiting until a quorum of members has stored the log entry.
    Replicate,
    /// Executing the request on the key space.
    Apply,
    /// Delivering the answer to the caller.
    Respond,
}

/// The names of the stages in metrics and logs, in the order of [`Stage`].
pub const STAGE_NAMES: [&str; 6] = ["gate", "raft", "wal", "replicate", "apply", "respond"];

/// The time that one request has spent in each stage. This struct travels with the request, and each actor ends its
/// stage when its work is done.
#[derive(Debug)]
pub struct Stages {
    pub start: Instant,
    /// Whether the request goes into the log.
    pub is_write: bool,
    /// Nanoseconds from `start` until the end of the stage that ended last.
    last_end_nanos: AtomicU64,
    stage_nanos: [AtomicU64; STAGE_NAMES.len()],
    /// The stage that ended last, counted from 1. 0 if none has ended.
    last_stage: AtomicUsize,
    /// Whether the caller has its answer, or has canceled the request.
    pub(super) has_ended: AtomicBool,
}

impl Stages {
    pub fn new(start: Instant) -> Self {
        Self {
            start,
            is_write: true,
            last_end_nanos: 0.into(),
            stage_nanos: Default::default(),
            last_stage: 0.into(),
            has_ended: false.into(),
        }
    }

    /// Ends `stage`: the time since the last call of this function counts as time in this stage. A stage can end
    /// several times.
    pub fn end(&self, stage: Stage, now: Instant) {
        let now = now.saturating_duration_since(self.start).as_nanos() as u64;
        let previous_end = self.last_end_nanos.fetch_max(now, Relaxed);
        self.stage_nanos[stage as usize].fetch_add(now.saturating_sub(previous_end), Relaxed);
        self.last_stage.store(stage as usize + 1, Relaxed);
    }

    pub fn times(&self) -> [Duration; STAGE_NAMES.len()] {
        std::array::from_fn(|stage| Duration::from_nanos(self.stage_nanos[stage].load(Relaxed)))
    }
}

/// The stages for a log line: `gate 1.2ms, raft 80µs, …`.
impl fmt::Display for Stages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (name, time)) in STAGE_NAMES.iter().zip(self.times()).enumerate() {
            write!(f, "{}{name} {time:.1?}", if index == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

tokio::task_local! {
    static CALL_STAGES: RefCell<Option<Arc<Stages>>>;
}

/// Runs the handler of a call and returns its output. Also returns the stages of the last request that the handler has
/// measured, or `None` if it has measured no request.
pub async fn run_with_stages<F: Future>(call: F) -> (F::Output, Option<Arc<Stages>>) {
    CALL_STAGES
        .scope(RefCell::default(), async {
            let output = call.await;
            (output, CALL_STAGES.with(RefCell::take))
        })
        .await
}

/// The requests whose stages are added up.
#[derive(Clone, Copy, Debug)]
pub enum Class {
    /// Linearizable reads. Only their wait for a read round has stages.
    Read,
    /// Puts, deletions and transactions.
    Write,
    /// All other proposals.
    Other,
}

/// The times in each stage, by [`Class`].
#[derive(Debug)]
pub struct StageMetrics([[Arc<AtomicHistogram>; STAGE_NAMES.len()]; 3]);

impl StageMetrics {
    pub fn new(family: &MetricFamily) -> Self {
        let times = |kind| STAGE_NAMES.map(|stage| family.with(&[("kind", kind), ("stage", stage)]));
        Self([times("read"), times("write"), std::array::from_fn(|_| Arc::new(AtomicHistogram::new(&[])))])
    }

    /// Starts to measure a request. Dropping the returned timer ends the measurement and updates the metrics, even if
    /// the caller has canceled the request.
    pub fn start(&self, kind: RequestKind, now: Instant) -> RequestTimer<'_> {
        let class = match kind {
            RequestKind::Range => Class::Read,
            RequestKind::Put | RequestKind::Txn | RequestKind::DeleteRange => Class::Write,
            _ => Class::Other,
        };
        let stages = Stages { is_write: kind != RequestKind::Range, ..Stages::new(now) };
        RequestTimer { times: &self.0[class as usize], stages: Arc::new(stages) }
    }

    /// Returns for each stage the number of these requests, and the total time that they have spent in this stage.
    pub fn totals(&self, classes: &[Class]) -> [(u64, Duration); STAGE_NAMES.len()] {
        std::array::from_fn(|stage| {
            let times = classes.iter().map(|class| &self.0[*class as usize][stage]);
            times.fold((0, Duration::ZERO), |(count, sum), t| (count + t.counts().total(), sum + t.sum()))
        })
    }

    /// Like [`Self::totals`], for all proposals.
    pub fn write_totals(&self) -> [(u64, Duration); STAGE_NAMES.len()] {
        self.totals(&[Class::Write, Class::Other])
    }
}

/// The measurement of a request in progress.
pub struct RequestTimer<'a> {
    times: &'a [Arc<AtomicHistogram>],
    pub stages: Arc<Stages>,
}

impl Drop for RequestTimer<'_> {
    fn drop(&mut self) {
        // The request was completed or canceled in the stage after `last_stage`, so add the remaining time to that
        // stage. `last_stage` counts from 1, so its value is also the index of the next stage.
        let stages = &self.stages;
        let unfinished = stages.last_stage.load(Relaxed).min(STAGE_NAMES.len() - 1);
        let last_end = Duration::from_nanos(stages.last_end_nanos.load(Relaxed));
        let time = stages.start.elapsed().saturating_sub(last_end);
        stages.stage_nanos[unfinished].fetch_add(time.as_nanos() as u64, Relaxed);
        stages.has_ended.store(true, Relaxed);
        self.times.iter().zip(stages.times()).for_each(|(times, time)| times.record(time));
        let _ = CALL_STAGES.try_with(|call_stages| call_stages.replace(Some(stages.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stage_begins_when_the_previous_stage_ends() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let stages = Stages::new(start);
        stages.end(Stage::Gate, start);
        stages.end(Stage::Raft, start + ms(2));
        stages.end(Stage::Replicate, start + ms(5));
        // This stage ends before the end of the previous one, so it has no duration.
        stages.end(Stage::Wal, start + ms(4));
        stages.end(Stage::Replicate, start + ms(6));
        assert_eq!(stages.times(), [0, 2, 0, 4, 0, 0].map(ms));
    }

    #[tokio::test]
    async fn a_call_returns_the_stages_of_its_request() {
        actd_kit::metrics_table! {
            Table { times: MetricFamily, "actd_request_stage_seconds", "", actd_kit::metrics::DISK_TIME_BUCKETS; }
        }
        let table = Table::default();
        let metrics = StageMetrics::new(&table.times);
        let start = Instant::now().checked_sub(Duration::from_secs(9)).unwrap();
        // The caller cancels the request during the stage Wal.
        let call = async {
            let request = metrics.start(RequestKind::Put, start);
            request.stages.end(Stage::Gate, start + Duration::from_secs(1));
            request.stages.end(Stage::Raft, start + Duration::from_secs(3));
        };
        let times = run_with_stages(call).await.1.unwrap().times().map(|time| time.as_secs());
        assert_eq!(times, [1, 2, 6, 0, 0, 0]);
        assert!(run_with_stages(async {}).await.1.is_none());
        let (count, sum) = metrics.write_totals()[Stage::Wal as usize];
        assert!(count == 1 && sum.as_secs() == 6);
        assert!(table.render().contains(r#"actd_request_stage_seconds_count{kind="write",stage="wal"} 1"#));
    }
}
