//! Measures the threads that run actors and RPCs: how busy they are, and for how long a single task blocks all others.
//! Also keeps slow work from slowing down requests: with a lower priority, and with pauses.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use tokio::{runtime::Handle, time::Instant};

use super::{Registry, stopwatch::NeverFalling};
use crate::metrics::AtomicHistogram;

/// Bounds of the histogram buckets for the time that a task waits for its thread, in seconds.
const DELAY_BUCKETS: &[f64] = &[0.002, 0.005, 0.01, 0.02, 0.03, 0.05, 0.1, 0.2, 0.3, 0.5, 1.0, 3.0, 10.0];

/// The unit of the times in `/proc`.
const MILLIS_PER_TICK: u64 = 10;

/// Niceness of threads for slow work. When all cores are busy, other threads get about ten times as much CPU time.
const SLOW_WORK_NICENESS: i32 = 10;

/// Lowers the priority of the current thread. Threads for slow work, such as long reads, call this so that other
/// threads run first when all cores are busy.
pub fn lower_priority() {
    // On systems other than Linux, this call would change the priority of the whole process.
    if cfg!(target_os = "linux")
        && let Err(e) = rustix::process::setpriority_process(None, SLOW_WORK_NICENESS)
    {
        tracing::debug!("cannot lower the priority of a thread: {e}");
    }
}

/// Pauses long work after each millisecond while clients write, so that it uses only a part of a core. The work must
/// run on a thread of its own.
pub struct Pacer {
    pause: Duration,
    /// Total time for which the work may still pause.
    pause_left: Duration,
    /// A pause takes at most this share of `pause_left`.
    share_max: f64,
    /// The number of writes at the last check.
    writes: u64,
    /// End of the last pause, or the start of the work.
    work_began: Instant,
}

impl Pacer {
    const WORK_TIME: Duration = Duration::from_millis(1);

    /// A shorter pause is not worth a system call.
    const PAUSE_MIN: Duration = Duration::from_micros(100);

    /// `pause` is the duration of each pause, and `total_max` limits the sum of all pauses. When half of that is used,
    /// the pauses get shorter and shorter, so that the work does not suddenly take a whole core.
    pub fn new(pause: Duration, total_max: Duration) -> Self {
        let share_max = (2.0 * pause.div_duration_f64(total_max)).min(1.0);
        Self { pause, pause_left: total_max, share_max, writes: 0, work_began: Instant::now() }
    }

    /// Pauses if a pause is due. Call this function often, for example for each row. The result of `write_count` must
    /// change with each write.
    pub fn step(&mut self, write_count: impl FnOnce() -> u64) {
        if self.work_began.elapsed() < Self::WORK_TIME {
            return;
        }
        let writes = write_count();
        let pause = self.pause.min(self.pause_left.mul_f64(self.share_max));
        if writes != std::mem::replace(&mut self.writes, writes) && pause >= Self::PAUSE_MIN {
            self.pause_left -= pause;
            thread::park_timeout(pause);
        }
        self.work_began = Instant::now();
    }
}

/// Measurements of one thread.
#[derive(Clone)]
pub struct ThreadStats {
    pub name: Arc<str>,
    runtime: Handle,
    /// Histogram of the times for which a task had to wait for this thread.
    pub delays: Arc<AtomicHistogram>,
    start: Instant,
    /// If a task of [`Self::measure_delay`] still waits: nanoseconds from `start` until it began to wait. Otherwise 0.
    measuring_since_nanos: Arc<AtomicU64>,
    busy_time: Arc<NeverFalling>,
    time_without_hub: Arc<NeverFalling>,
}

impl ThreadStats {
    /// Total time in which the thread was busy and did not wait for work, since the process started.
    /// The runtime counts work only when it has ended, so `current_turn` returns the time of an actor's turn in
    /// progress.
    pub(super) fn busy_time(&self, current_turn: impl FnOnce() -> Duration) -> Duration {
        let ended = self.runtime.metrics().worker_total_busy_duration(0);
        self.busy_time.raise_to(ended + current_turn())
    }

    /// Returns the busy time of an RPC thread without the time of its watch hub.
    pub(super) fn time_without_hub(&self, hub_time: Duration) -> Duration {
        self.time_without_hub.raise_to(self.busy_time(Duration::default).saturating_sub(hub_time))
    }

    /// Returns whether the task of the last [`Self::measure_delay`] still waits for the thread.
    pub(crate) fn is_measuring(&self) -> bool {
        self.measuring_since_nanos.load(Relaxed) != 0
    }

    /// Returns for how long that task has waited, or zero.
    pub fn unresponsive_time(&self) -> Duration {
        match self.measuring_since_nanos.load(Relaxed) {
            0 => Duration::ZERO,
            nanos => self.start.elapsed().saturating_sub(Duration::from_nanos(nanos)),
        }
    }

    /// Records how long a new task has to wait for the thread. Does not wake a thread that sleeps.
    pub fn measure_delay(&self) {
        let is_sleeping = self.runtime.metrics().worker_park_unpark_count(0) % 2 == 1;
        if is_sleeping {
            self.delays.record(Duration::ZERO);
        } else {
            self.wake_and_measure();
        }
    }

    /// Like [`Self::measure_delay`], but also finds a thread that does not wake up.
    pub fn wake_and_measure(&self) {
        if !self.is_measuring() {
            let delays = self.delays.clone();
            let since_nanos = self.measuring_since_nanos.clone();
            let began = Instant::now();
            since_nanos.store(((began - self.start).as_nanos() as u64).max(1), Relaxed);
            self.runtime.spawn(async move {
                delays.record(began.elapsed());
                since_nanos.store(0, Relaxed);
            });
        }
    }
}

/// For how many seconds this process could not run.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuWaits {
    /// Its cgroup had used up its CPU limit.
    pub throttled: f64,
    /// The length of the cgroup's periods in which that has happened. Unlike `throttled`, this does not grow with the
    /// cores.
    pub throttled_periods: f64,
    /// All cores were busy. This is the longest wait of one of the threads that handle requests.
    pub for_core: f64,
}

impl CpuWaits {
    /// Returns the sums since the start. They are 0 if the system does not tell them.
    pub fn read() -> Self {
        let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
        let for_core = fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(|task| {
            let name = read(task.path().join("comm"));
            ["raft", "wal", "apply", "rpc-"].iter().find(|known| name.starts_with(*known))?;
            // The second field is the time that the thread has waited for a core, in nanoseconds.
            read(task.path().join("schedstat")).split(' ').nth(1)?.parse::<f64>().ok()
        });
        let groups = read("/proc/self/cgroup".into());
        // Each line has the form `id:controllers:group`.
        let groups = groups.lines().filter_map(|line| {
            let (_id, rest) = line.split_once(':')?;
            rest.split_once(':')
        });
        let groups = groups.flat_map(|(controllers, group)| {
            let has_cpu = controllers.is_empty() || controllers.split(',').any(|name| name == "cpu");
            let root = Path::new("/sys/fs/cgroup").join(controllers);
            // A parent can have the limit. And in a container, the root is the group of the container.
            let groups = Path::new(group.trim_start_matches('/')).ancestors().filter(move |_| has_cpu);
            groups.map(move |group| root.join(group))
        });
        let mut waits = Self { for_core: for_core.fold(0.0, f64::max) / 1e9, ..Self::default() };
        for group in groups {
            let stat = read(group.join("cpu.stat"));
            waits.throttled = waits.throttled.max(throttled_nanos(&stat).unwrap_or(0.0) / 1e9);
            if let Some(periods) = stat_field(&stat, "nr_throttled ").filter(|periods| *periods > 0.0) {
                // Only one of these files exists. Both end with the period, in microseconds.
                let limit = read(group.join("cpu.cfs_period_us")) + &read(group.join("cpu.max"));
                let micros = limit.split_whitespace().last().and_then(|period| period.parse::<f64>().ok());
                waits.throttled_periods += periods * micros.unwrap_or(0.0) / 1e6;
            }
        }
        waits
    }

    pub fn per_second_since(&self, earlier: &Self, time: Duration) -> Self {
        let rate = |now: f64, before: f64| (now - before) / time.as_secs_f64().max(1.0);
        Self {
            throttled: rate(self.throttled, earlier.throttled),
            throttled_periods: rate(self.throttled_periods, earlier.throttled_periods),
            for_core: rate(self.for_core, earlier.for_core),
        }
    }
}

/// Reads `cpu.stat` of cgroup v1 or v2.
fn throttled_nanos(stat: &str) -> Option<f64> {
    stat_field(stat, "throttled_time ").or_else(|| Some(stat_field(stat, "throttled_usec ")? * 1e3))
}

fn stat_field(stat: &str, name: &str) -> Option<f64> {
    stat.lines().find_map(|line| line.strip_prefix(name)?.parse().ok())
}

/// Returns the CPU time of all threads of the process by name, also of those that libraries have started. Empty without
/// `/proc`. The sum of a name falls when one of its threads ends.
pub fn cpu_times() -> BTreeMap<String, Duration> {
    let mut times = BTreeMap::<_, Duration>::new();
    for task in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let Ok(stat) = fs::read_to_string(task.path().join("stat")) else { continue };
        // The name is in parentheses, and may contain any character. The times in user and kernel mode are fields 14
        // and 15.
        let Some((name, fields)) = stat.split_once('(').and_then(|(_, rest)| rest.rsplit_once(')')) else { continue };
        let ticks: u64 = fields.split_whitespace().skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
        *times.entry(name.to_owned()).or_default() += Duration::from_millis(ticks * MILLIS_PER_TICK);
    }
    times
}

/// Names the current thread, and adds it to the registry. Must run within the thread's runtime.
pub fn observe_thread(registry: &Registry, name: &str) {
    // For `top` and `perf`, on Linux. actix gives all its threads names that begin with the same 15 characters.
    let _ = fs::write("/proc/thread-self/comm", name);
    measure_thread(registry, name);
}

/// Like [`observe_thread`], but does not rename the thread. Renaming the main thread would rename the process.
pub fn measure_thread(registry: &Registry, name: &str) {
    let runtime = Handle::current();
    let delays = Arc::new(AtomicHistogram::new(DELAY_BUCKETS));
    registry.add_thread(ThreadStats {
        name: name.into(),
        runtime,
        delays,
        start: Instant::now(),
        measuring_since_nanos: Arc::default(),
        busy_time: Arc::default(),
        time_without_hub: Arc::default(),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_measured_without_waking_a_sleeping_thread() {
        let (registry, (release, released)) = (Registry::default(), std::sync::mpsc::channel::<()>());
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async { observe_thread(&registry, "test") });
        let (stats, (stop, stopped)) = (registry.threads().remove(0), tokio::sync::oneshot::channel::<()>());
        let running = thread::spawn(move || runtime.block_on(stopped));
        let wake_ups = || stats.runtime.metrics().worker_park_unpark_count(0);
        let wait_until = |condition: &dyn Fn() -> bool| {
            let began = Instant::now();
            while !condition() {
                assert!(began.elapsed() < Duration::from_secs(10));
                thread::yield_now();
            }
        };
        wait_until(&|| wake_ups() == 1);
        stats.measure_delay();
        assert_eq!((stats.delays.counts().total(), stats.delays.sum(), wake_ups()), (1, Duration::ZERO, 1));

        let (start, started) = std::sync::mpsc::channel();
        stats.runtime.spawn(async move { (start.send(()), released.recv()) });
        started.recv().unwrap();
        stats.measure_delay();
        let blocked_at = Instant::now();
        wait_until(&|| blocked_at.elapsed() > Duration::from_millis(5));
        assert!(stats.unresponsive_time() > Duration::from_millis(5));
        drop(release);
        wait_until(&|| stats.delays.sum() >= Duration::from_millis(5) && stats.unresponsive_time().is_zero());
        drop(stop);
        running.join().unwrap().unwrap_err();
    }

    #[test]
    fn throttling_is_read_from_both_versions_of_cgroups() {
        let stats = ["nr_throttled 3\nthrottled_time 7000\n", "nr_throttled 3\nthrottled_usec 7\n", "usage_usec 7\n"];
        assert_eq!(stats.map(throttled_nanos), [Some(7e3), Some(7e3), None]);
    }

    #[test]
    fn long_work_pauses_only_for_writes_and_within_its_limit() {
        let ms = Duration::from_millis;
        let (mut writes, mut pacer) = (0, Pacer::new(ms(2), ms(8)));
        let mut step = |is_writing: bool| {
            while pacer.work_began.elapsed() < Pacer::WORK_TIME {
                std::hint::spin_loop();
            }
            writes += u64::from(is_writing);
            pacer.step(|| writes);
            pacer.pause_left.as_micros()
        };
        assert_eq!([false, true, false, true].map(&mut step), [8_000, 6_000, 6_000, 4_000]);
        assert_eq!([true; 6].map(&mut step), [2_000, 1_000, 500, 250, 125, 125]);
    }
}
