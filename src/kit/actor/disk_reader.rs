//! Runs short reads that need the disk, so that a slow or hanging device stops no thread that serves connections.
//!
//! Each read takes a slot of the gate `disk_reads`, where owners take turns. So the slots limit the threads. These have the normal
//! priority, and long lists do not use them. A read that has begun keeps its slot, even if its caller gives up.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::runtime::{Builder, Runtime};

use super::{Gate, Permit, jobs};
use crate::{
    metrics::{AtomicHistogram, COARSE_TIME_BUCKETS},
    sim,
};

const SLOW_READ: Duration = Duration::from_millis(80);
/// Reads are reported as slow if one has not ended after this time, or if a series of slow ones has taken so long.
const REPORTED_TIME_MIN: Duration = Duration::from_secs(2);
const REPORTED_READS_MIN: u32 = 5;
/// A series ends after this time without a slow read.
const SERIES_GAP_MAX: Duration = Duration::from_secs(3);

/// Only its threads for blocking work are used. They start when they are needed, and end when they are idle.
static POOL: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread()
        .thread_name("disk-read")
        .build()
        .expect("a runtime without drivers needs no resources")
});

pub struct DiskReader {
    pub gate: Gate,
    /// Without the wait at the gate.
    pub times: AtomicHistogram,
    reads: Mutex<Reads>,
}

#[derive(Default)]
struct Reads {
    count: u64,
    /// When each unfinished read began, by its number.
    unfinished: BTreeMap<u64, Instant>,
    slow: Option<SlowSeries>,
}

#[derive(Clone, Copy)]
struct SlowSeries {
    count: u32,
    total_time: Duration,
    last_end: Instant,
}

struct RunningRead {
    reader: Arc<DiskReader>,
    number: u64,
}

impl DiskReader {
    pub fn new(gate: Gate) -> Arc<Self> {
        Arc::new(Self { gate, times: AtomicHistogram::new(COARSE_TIME_BUCKETS), reads: Mutex::default() })
    }

    /// `permit` must be one of [`Self::gate`]. Fails if `read` panics.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        permit: Permit,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let reader = self.clone();
        let job = move || {
            let _permit = permit;
            let number = reader.reads().begin(Instant::now());
            let _running = RunningRead { reader, number };
            simulate_delay();
            let result = read();
            simulate_delay();
            result
        };
        match sim::machine() {
            Some(_) => jobs::run_on_thread("disk-read", job).await,
            None => Ok(POOL.spawn_blocking(job).await?),
        }
    }

    /// Returns for how long the oldest unfinished read has run, or zero.
    pub fn oldest_age(&self, now: Instant) -> Duration {
        self.reads().oldest_age(now)
    }

    /// Says how slow the reads are, if that is worth a warning.
    pub fn describe_slowness(&self, now: Instant) -> Option<String> {
        self.reads().describe_slowness(now)
    }

    fn reads(&self) -> MutexGuard<'_, Reads> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn simulate_delay() {
    if let Some(delay) = sim::machine().and_then(|machine| machine.turn_delay("disk_reads")) {
        jobs::sleep(delay);
    }
}

impl Reads {
    fn begin(&mut self, now: Instant) -> u64 {
        self.count += 1;
        self.unfinished.insert(self.count, now);
        self.count
    }

    /// Returns how long the read has taken.
    fn end(&mut self, number: u64, now: Instant) -> Duration {
        let began = self.unfinished.remove(&number).unwrap_or(now);
        let took = now - began;
        // Reads that overlap count once, because a short pause of the process delays all of them.
        if took >= SLOW_READ && self.slow.is_none_or(|series| series.last_end <= began) {
            let earlier = self.slow.filter(|series| began - series.last_end < SERIES_GAP_MAX);
            let count = earlier.map_or(0, |series| series.count) + 1;
            let total_time = earlier.map_or(Duration::ZERO, |series| series.total_time) + took;
            self.slow = Some(SlowSeries { count, total_time, last_end: now });
        }
        took
    }

    fn oldest_age(&self, now: Instant) -> Duration {
        self.unfinished.values().next().map_or(Duration::ZERO, |began| now - *began)
    }

    fn describe_slowness(&self, now: Instant) -> Option<String> {
        let age = self.oldest_age(now);
        if age >= REPORTED_TIME_MIN {
            return Some(format!("a read has not ended for {} s", age.as_secs()));
        }
        let SlowSeries { count, total_time, last_end } = self.slow?;
        let is_reported =
            count >= REPORTED_READS_MIN && total_time >= REPORTED_TIME_MIN && now - last_end < SERIES_GAP_MAX;
        is_reported.then(|| format!("some reads take about {} ms", (total_time / count).as_millis()))
    }
}

impl Drop for RunningRead {
    fn drop(&mut self) {
        let took = self.reader.reads().end(self.number, Instant::now());
        self.reader.times.record(took);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_read_and_a_series_of_slow_ones_are_reported_but_not_one_pause() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut reads = Reads::default();
        let paused: Vec<_> = (0..8).map(|_| reads.begin(at(0))).collect();
        assert_eq!(reads.describe_slowness(at(1_000)), None);
        assert_eq!(reads.describe_slowness(at(2_500)).unwrap(), "a read has not ended for 2 s");
        paused.into_iter().for_each(|number| _ = reads.end(number, at(2_500)));
        assert_eq!(reads.describe_slowness(at(2_500)), None);
        for began in (10_000..12_000).step_by(100) {
            let number = reads.begin(at(began));
            reads.end(number, at(began + 100));
        }
        assert_eq!(reads.describe_slowness(at(12_000)).unwrap(), "some reads take about 100 ms");
        assert_eq!(reads.describe_slowness(at(15_000)), None);
    }
}
