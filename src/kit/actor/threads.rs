//! Measures the threads that run actors and RPCs: how busy they are, and for how long a single task blocks all others.
//! Also keeps slow work from slowing down requests: with a lower priority, and with pauses.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    str::SplitWhitespace,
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

/// What the kernel has counted for one thread since its start. Times are in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct KernelCounts {
    pub running: f64,
    /// The time in which the thread could have run, but had no core.
    pub for_core: f64,
    pub major_faults: f64,
    /// The system calls that have read from files.
    pub reads: f64,
    pub read_bytes: f64,
}

impl KernelCounts {
    /// Applies `operation` to each pair of counts.
    #[must_use]
    pub fn combine(&self, other: &Self, operation: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            running: operation(self.running, other.running),
            for_core: operation(self.for_core, other.for_core),
            major_faults: operation(self.major_faults, other.major_faults),
            reads: operation(self.reads, other.reads),
            read_bytes: operation(self.read_bytes, other.read_bytes),
        }
    }
}

#[derive(Clone, Debug)]
pub struct ThreadReading {
    pub id: u32,
    pub name: String,
    pub counts: KernelCounts,
}

/// Reads the counts of the threads whose names are wanted. This needs no privilege. The result is empty if the system
/// does not tell the times of threads.
pub fn read_threads(is_wanted: impl Fn(&str) -> bool) -> Vec<ThreadReading> {
    let read_thread = |task: fs::DirEntry| {
        let read = |file| fs::read_to_string(task.path().join(file)).ok();
        let stat = read("stat")?;
        let (name, mut fields) = split_stat(&stat).filter(|(name, _)| is_wanted(name))?;
        let (schedule, io) = (read("schedstat")?, read("io").unwrap_or_default());
        let mut seconds = schedule.split(' ').filter_map(|nanos| Some(nanos.parse::<f64>().ok()? / 1e9));
        let io_field = |name| stat_field(&io, name).unwrap_or(0.0);
        let counts = KernelCounts {
            running: seconds.next()?,
            for_core: seconds.next()?,
            major_faults: fields.nth(MAJOR_FAULTS_FIELD)?.parse().ok()?,
            reads: io_field("syscr: "),
            // Some file systems do not count the first of these, and page faults do not count in the second.
            read_bytes: io_field("read_bytes: ").max(io_field("rchar: ")),
        };
        Some(ThreadReading { id: task.file_name().to_str()?.parse().ok()?, name: name.to_owned(), counts })
    };
    fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(read_thread).collect()
}

/// Positions in a `stat` file of `/proc`, after the name. The time in kernel mode follows that in user mode.
const MAJOR_FAULTS_FIELD: usize = 9;
const USER_TIME_FIELD: usize = 11;

/// Returns the name of a thread, and the fields after it. The name is in parentheses, and may contain any character.
fn split_stat(stat: &str) -> Option<(&str, SplitWhitespace<'_>)> {
    let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
    Some((name, fields.split_whitespace()))
}

/// Returns the total length of the periods in which the cgroup of this process has used up its CPU limit, in seconds.
/// Unlike the throttled time that the kernel reports, this does not grow with the number of cores.
pub fn throttled_periods() -> f64 {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default();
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
    let of_group = |group: PathBuf| {
        let periods = stat_field(&read(group.join("cpu.stat")), "nr_throttled ").filter(|periods| *periods > 0.0)?;
        // Only one of these files exists. Both end with the period, in microseconds.
        let limit = read(group.join("cpu.cfs_period_us")) + &read(group.join("cpu.max"));
        Some(periods * limit.split_whitespace().last()?.parse::<f64>().ok()? / 1e6)
    };
    groups.filter_map(of_group).sum()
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
        let Some((name, fields)) = split_stat(&stat) else { continue };
        let ticks: u64 = fields.skip(USER_TIME_FIELD).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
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
    #[cfg(target_os = "linux")]
    fn the_kernel_tells_what_a_thread_has_done() {
        let work = || {
            let counts = || read_threads(|name| name == "a (test) name").remove(0).counts;
            let (before, began) = (counts(), Instant::now());
            let bytes = fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml")).unwrap().len();
            while counts().running < before.running + 0.02 {
                assert!(began.elapsed() < Duration::from_secs(60));
            }
            let after = counts();
            assert!(after.reads > before.reads && after.read_bytes >= before.read_bytes + bytes as f64, "{after:?}");
        };
        thread::Builder::new().name("a (test) name".to_owned()).spawn(work).unwrap().join().unwrap();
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
