//! Measures the CPU time, memory and disk space of processes.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use common::Server;

/// Returns the name of the processor and the number of cores that the benchmark can use.
pub fn processor() -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    let cores = thread::available_parallelism().map_or(1, usize::from);
    format!("{}, {cores} cores", name.map_or("unknown", |(_, name)| name.trim()))
}

/// Returns the user and system time of a process, including that of threads that have ended. The times in `/proc` have
/// steps of 10 ms, which is more than an idle server needs in a second.
pub fn cpu_time(pid: u32) -> Duration {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: Both functions only write to the variable that they receive.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid.cast_signed(), &mut clock) == 0 && libc::clock_gettime(clock, &mut time) == 0
    };
    assert!(is_read, "the server is running");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns the CPU time of a thread. `dir` is its directory in `/proc`.
pub fn thread_cpu_time(dir: impl AsRef<Path>) -> Option<Duration> {
    let times = fs::read_to_string(dir.as_ref().join("schedstat")).ok()?;
    Some(Duration::from_nanos(times.split(' ').next()?.parse().ok()?))
}

/// Returns the resident memory of a server.
pub fn memory_bytes(server: &Server) -> f64 {
    status_bytes(server.pid(), "VmRSS:")
}

/// Returns the maximum of the resident memory since the start or the last [`take_peak_memory_bytes`].
pub fn peak_memory_bytes(server: &Server) -> f64 {
    status_bytes(server.pid(), "VmHWM:")
}

/// Like [`peak_memory_bytes`], and resets the maximum.
pub fn take_peak_memory_bytes(server: &Server) -> f64 {
    let peak = peak_memory_bytes(server);
    // See `man proc_pid_clear_refs`.
    fs::write(format!("/proc/{}/clear_refs", server.pid()), "5").expect("the server is running");
    peak
}

pub fn own_memory_bytes() -> f64 {
    status_bytes(std::process::id(), "VmRSS:")
}

fn status_bytes(pid: u32, field: &str) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    status_value(&status, field) as f64 * 1024.0
}

fn status_value(status: &str, field: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("the field exists");
    line.trim().trim_end_matches(" kB").parse().expect("the field is a number")
}

/// The counters of all threads of some servers, by the directory of the thread in `/proc`. Comparisons leave out the
/// threads that have ended meanwhile.
pub struct Threads(HashMap<PathBuf, Thread>);

struct Thread {
    name: String,
    cpu_time: Duration,
    /// How often the thread has left a core.
    switches: u64,
}

impl Threads {
    pub fn read(servers: &[Server]) -> Self {
        let list =
            |server: &Server| fs::read_dir(format!("/proc/{}/task", server.pid())).expect("the server is running");
        let threads = servers.iter().flat_map(list).filter_map(|entry| {
            // The thread can end at any time.
            let dir = entry.ok()?.path();
            let name = fs::read_to_string(dir.join("comm")).ok()?.trim().to_owned();
            let status = fs::read_to_string(dir.join("status")).ok()?;
            let fields = ["voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"];
            let switches = fields.iter().map(|field| status_value(&status, field)).sum();
            let cpu_time = thread_cpu_time(&dir).unwrap_or_default();
            Some((dir, Thread { name, cpu_time, switches }))
        });
        Self(threads.collect())
    }

    /// Returns the number of context switches since `before`.
    pub fn switches_since(&self, before: &Self) -> u64 {
        let earlier = |dir: &PathBuf| before.0.get(dir).map_or(0, |thread| thread.switches);
        self.0.iter().map(|(dir, thread)| thread.switches.saturating_sub(earlier(dir))).sum()
    }

    /// Returns the CPU time since `before` for each name.
    pub fn cpu_times_since(&self, before: &Self) -> BTreeMap<String, Duration> {
        let mut by_name = BTreeMap::<_, Duration>::new();
        for (dir, thread) in &self.0 {
            let earlier = before.0.get(dir).map_or(Duration::ZERO, |thread| thread.cpu_time);
            *by_name.entry(thread.name.clone()).or_default() += thread.cpu_time.saturating_sub(earlier);
        }
        by_name
    }
}

/// Space that a server uses on disk, without its log. The size of the log does not depend on the stored data.
pub fn store_bytes(server: &Server) -> f64 {
    let parts = fs::read_dir(server.data_dir().join("member")).expect("the data directory exists").flatten();
    parts.filter(|part| part.file_name() != "wal").map(|part| disk_bytes(&part.path())).sum::<u64>() as f64
}

/// Returns the allocated size of a file, or of all files below a directory. Ignores files that are deleted during the
/// count.
fn disk_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.blocks() * 512),
    }
}
