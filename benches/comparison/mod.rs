//! Command line, statistics and process measurements of the benchmarks that run servers.
#![allow(dead_code)]

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    str::FromStr,
    thread,
    time::Duration,
};

/// The options that all benchmarks with servers have in common, and functions to read further options.
pub struct Args {
    args: Vec<String>,
    /// True if the run should only check that the benchmark works.
    pub tiny: bool,
    pub actd: PathBuf,
    /// Empty if the benchmark does not need etcd.
    pub etcd: PathBuf,
    /// Directory in which the servers create their data directories.
    pub data: PathBuf,
    pub round_time: Duration,
    pub rounds: usize,
}

impl Args {
    /// Reads the command line of a benchmark that compares with etcd.
    pub fn parse() -> Self {
        let args = Self::without_etcd();
        Self { etcd: args.text("--etcd").map_or_else(|| common::tool("etcd"), PathBuf::from), ..args }
    }

    /// Reads the command line of a benchmark that measures only `actd`.
    pub fn without_etcd() -> Self {
        let args: Vec<String> = std::env::args().skip(1).collect();
        // `cargo bench` passes `--bench`, `cargo test --benches` does not.
        let tiny = args.iter().any(|arg| arg == "--test") || !args.iter().any(|arg| arg == "--bench");
        let seconds: f64 = parse_option(&args, "--seconds").unwrap_or(if tiny { 0.2 } else { 3.0 });
        Self {
            tiny,
            actd: option_value(&args, "--actd").map_or_else(common::server_under_test, PathBuf::from),
            etcd: PathBuf::new(),
            // Use the temporary directory of cargo, which is on a disk. The system's temporary directory is often in
            // memory.
            data: PathBuf::from(option_value(&args, "--data").unwrap_or(env!("CARGO_TARGET_TMPDIR").to_owned())),
            round_time: Duration::from_secs_f64(seconds),
            rounds: parse_option(&args, "--rounds").unwrap_or(if tiny { 1 } else { 3 }),
            args,
        }
    }

    /// Returns the value of an option. The default is `tiny` for a short check, and `usual` for a benchmark.
    pub fn number(&self, name: &str, tiny: usize, usual: usize) -> usize {
        parse_option(&self.args, name).unwrap_or(if self.tiny { tiny } else { usual })
    }

    /// Returns the value of an option, if it is set.
    pub fn text(&self, name: &str) -> Option<String> {
        option_value(&self.args, name)
    }

    /// Returns whether an option without a value is set.
    pub fn has(&self, name: &str) -> bool {
        self.args.iter().any(|arg| arg == name)
    }

    /// Returns the value of an option that is a comma-separated list of numbers.
    pub fn numbers(&self, name: &str, default: &str) -> Vec<usize> {
        let text = option_value(&self.args, name).unwrap_or_else(|| default.to_owned());
        text.split(',')
            .map(|number| number.parse().unwrap_or_else(|_| panic!("{name} {text}: not a list of numbers")))
            .collect()
    }
}

fn option_value(args: &[String], name: &str) -> Option<String> {
    let position = args.iter().position(|arg| arg == name)?;
    Some(args.get(position + 1).unwrap_or_else(|| panic!("{name} needs a value")).clone())
}

fn parse_option<T: FromStr>(args: &[String], name: &str) -> Option<T> {
    option_value(args, name).map(|text| text.parse().unwrap_or_else(|_| panic!("{name} {text}: not a number")))
}

/// Returns a percentile in microseconds. `sorted` contains latencies in nanoseconds.
pub fn percentile(sorted: &[u32], percent: usize) -> f64 {
    let last = sorted.len().saturating_sub(1);
    sorted.get(last * percent / 100).map_or(f64::NAN, |nanos| f64::from(*nanos) / 1_000.0)
}

/// Formats a number with about three significant digits.
pub fn format_number(value: f64) -> String {
    let decimals = match value.abs() {
        100.0.. => 0,
        10.0.. => 1,
        _ => 2,
    };
    format!("{value:.decimals$}")
}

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

/// Returns a size from `/proc/PID/status` in bytes. `field` is its name with the colon, for example `VmRSS:`.
pub fn memory_bytes(pid: u32, field: &str) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the server is running");
    status_value(&status, field) as f64 * 1024.0
}

/// How often each thread of some processes has left a core, by the path of the thread in `/proc`.
pub struct ContextSwitches(HashMap<PathBuf, u64>);

impl ContextSwitches {
    pub fn read(pids: impl IntoIterator<Item = u32>) -> Self {
        let threads = |pid| fs::read_dir(format!("/proc/{pid}/task")).expect("the server is running").flatten();
        let counts = pids.into_iter().flat_map(threads).filter_map(|thread| {
            // The thread can end at any time.
            let status = fs::read_to_string(thread.path().join("status")).ok()?;
            let fields = ["voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"];
            Some((thread.path(), fields.iter().map(|field| status_value(&status, field)).sum()))
        });
        Self(counts.collect())
    }

    /// Returns the number of switches since `before`, without those of threads that have ended meanwhile.
    pub fn since(&self, before: &Self) -> u64 {
        self.0.iter().map(|(thread, count)| count.saturating_sub(*before.0.get(thread).unwrap_or(&0))).sum()
    }
}

fn status_value(status: &str, field: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("the field exists");
    line.trim().trim_end_matches(" kB").parse().expect("the field is a number")
}

/// Returns the allocated size of a file, or of all files below a directory. Ignores files that are deleted during the
/// count.
pub fn disk_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.blocks() * 512),
    }
}
