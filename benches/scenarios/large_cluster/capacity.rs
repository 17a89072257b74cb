//! Finds the highest rate of an API server's load that a server carries with a small CPU quota.
//!
//! A rate passes if the p99 of writes and of the watchers' lag stay below [`LIMIT_MS`]. Trials of a minute find the
//! rate. A trial of ten minutes with two compactions confirms it, and is repeated with lower rates until it passes.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use common::{Server, calls::block_on};
use tokio::time::{sleep, sleep_until};

use super::load::{Load, Record, Sizes};
use crate::harness::{
    Column::{Number, Text},
    NO_QUOTA, Options, Table, cpu_time, format_number, format_ratio, limit_cpu, memory_bytes, start_members,
};

const LIMIT_MS: f64 = 50.0;
/// The search ends when a rate that has failed is at most this much higher than one that has passed.
const PRECISION: f64 = 1.1;
/// The search gives up below this number of Lease updates per second.
const RATE_MIN: usize = 50;

#[derive(Clone, Copy)]
struct Trial {
    length: Duration,
    /// They divide the trial into equal intervals.
    compactions: u32,
}

struct Search<'a> {
    options: &'a Options,
    name: &'a str,
    server: Server,
    cores: f64,
    table: Table<'static>,
}

pub fn run(options: &Options) {
    let mut rates = Vec::new();
    for name in options.list::<String>("--servers", "actd,etcd") {
        let server = start_members(options, &options.program(&name), 1, &[NO_QUOTA]).remove(0);
        let table = Table::begin(&[
            Text("server", 6),
            Number("nodes", 6),
            Number("write/s", 7),
            Number("seconds", 7),
            Number("p99 of writes, ms", 17),
            Number("p99 of lag, ms", 14),
            Number("longest write, ms", 17),
            Number("compaction, s", 13),
            Number("cores", 5),
            Number("memory, MB", 10),
            Text("passed", 6),
        ]);
        let mut search = Search { options, name: &name, server, cores: options.value("--cores").unwrap_or(0.5), table };
        let rate = search.find_capacity();
        println!("\n{name} carries {rate} writes a second");
        rates.push(rate as f64);
    }
    if let [first, second] = rates[..] {
        println!("ratio: {}; the goal for actd ÷ etcd is 2", format_ratio(first, second));
    }
}

impl Search<'_> {
    /// Returns the writes per second, or 0 if no rate has passed.
    fn find_capacity(&mut self) -> usize {
        let seconds = |name, usual| Duration::from_secs(self.options.number(name, 1, usual) as u64);
        let short = Trial { length: seconds("--seconds", 60), compactions: 0 };
        let long = Trial { length: 2 * seconds("--interval", 300), compactions: 2 };
        let first_rate = self.options.number("--rate", RATE_MIN, 1_000);
        block_on(async { self.connect(first_rate, short).await.fill().await });
        let mut rate = if self.options.has("--no-search") { first_rate } else { self.search(first_rate, short) };
        while rate >= RATE_MIN {
            if block_on(self.passes(rate, long)) {
                return self.sizes(rate, long).writes_per_second();
            }
            rate = rate * 4 / 5;
        }
        0
    }

    /// Doubles or halves the rate until the result changes, and then bisects. Returns the highest rate that has passed,
    /// or [`RATE_MIN`] if none has.
    fn search(&mut self, mut rate: usize, trial: Trial) -> usize {
        let (mut passed, mut failed) = (None, None);
        loop {
            if block_on(self.passes(rate, trial)) {
                passed = Some(rate)
            } else {
                failed = Some(rate)
            }
            rate = match (passed, failed) {
                (Some(low), Some(high)) if high as f64 <= PRECISION * low as f64 => return low,
                (Some(low), Some(high)) => (low * high).isqrt(),
                (Some(low), None) if self.options.tiny => return low,
                (Some(low), None) => 2 * low,
                (None, _) if rate / 2 < RATE_MIN => return RATE_MIN,
                (None, _) => rate / 2,
            };
        }
    }

    fn pause(&self) -> Duration {
        self.options.wait_time(Duration::from_secs(3))
    }

    fn sizes(&self, rate: usize, trial: Trial) -> Sizes {
        Sizes {
            objects: self.options.number("--keys", 2_000, 1_000_000),
            rate,
            watches: self.options.number("--watches", 5, 500),
            lifetime: trial.length / 4,
        }
    }

    async fn connect(&self, rate: usize, trial: Trial) -> Arc<Load> {
        Load::connect(std::slice::from_ref(&self.server), self.sizes(rate, trial)).await
    }

    /// Runs one trial, and prints its row. It needs a runtime of its own, whose end closes the connections and their
    /// watches.
    async fn passes(&mut self, rate: usize, trial: Trial) -> bool {
        let (load, sizes) = (self.connect(rate, trial).await, self.sizes(rate, trial));
        let interval = trial.length.checked_div(trial.compactions).unwrap_or_default();
        // The first compaction finds the revisions of one interval, whatever earlier trials have left.
        load.write_leases_of(Duration::ZERO).await;
        load.compact(load.revision().await).await.expect("the compaction succeeds");
        load.write_leases_of(interval).await;
        self.wait_until_idle().await;

        let _quota = limit_cpu(&self.server, self.cores);
        let _tasks = load.start();
        // The watches begin, and the load finds its pace.
        sleep(self.pause()).await;
        load.take_record();
        let (start, cpu_before) = (Instant::now(), cpu_time(self.server.pid()));
        let mut longest_compaction = Duration::ZERO;
        let compact = async {
            for number in 0..trial.compactions {
                sleep_until((start + number * interval).into()).await;
                let revision = load.revision().await;
                // No watcher may still need the revision.
                sleep(self.pause()).await;
                let began = Instant::now();
                load.compact(revision).await.expect("the compaction succeeds");
                longest_compaction = longest_compaction.max(began.elapsed());
            }
            sleep_until((start + trial.length).into()).await;
        };
        let planned_writes = sizes.writes_per_second() * trial.length.as_secs() as usize;
        let mut record = Record::default();
        tokio::select! {
            () = compact => {}
            () = collect_until_hopeless(&load, &mut record, planned_writes) => {}
        }
        record.extend(load.take_record());

        let (writes_p99, lag_p99) = (record.writes.percentile_ms(99), record.watch_lags.percentile_ms(99));
        // Writes and events that are still waiting have no latency yet. Each update of a Lease has one watcher.
        let lease_updates = rate * trial.length.as_secs() as usize;
        let has_kept_up =
            100 * record.writes.count() >= 99 * planned_writes && record.watch_lags.count() >= lease_updates;
        let has_passed = has_kept_up && writes_p99 < LIMIT_MS && lag_p99 < LIMIT_MS;
        self.table.add(&[
            self.name.to_owned(),
            sizes.nodes().to_string(),
            sizes.writes_per_second().to_string(),
            start.elapsed().as_secs().to_string(),
            format_number(writes_p99),
            format_number(lag_p99),
            format_number(record.writes.longest_ms()),
            format_number(longest_compaction.as_secs_f64()),
            format_number((cpu_time(self.server.pid()) - cpu_before).div_duration_f64(start.elapsed())),
            format_number(memory_bytes(&self.server) / 1e6),
            if has_passed { "yes" } else { "no" }.to_owned(),
        ]);
        has_passed
    }

    /// Waits until the server has ended the background work of the quick writes before a trial.
    async fn wait_until_idle(&self) {
        let (deadline, step) = (Instant::now() + Duration::from_secs(60), self.pause() / 3);
        while Instant::now() < deadline {
            let before = cpu_time(self.server.pid());
            sleep(step).await;
            if cpu_time(self.server.pid()) - before < step / 20 {
                return;
            }
        }
    }
}

/// Moves the results of `load` to `record`. Returns when so many writes were late that the trial cannot pass any more.
async fn collect_until_hopeless(load: &Load, record: &mut Record, planned_writes: usize) {
    let mut late = 0;
    while 100 * late <= planned_writes {
        sleep(Duration::from_secs(1)).await;
        let recent = load.take_record();
        late += recent.writes.count_above_ms(LIMIT_MS);
        record.extend(recent);
    }
}
