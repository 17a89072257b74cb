//! CPU profiles of this process in the format of `go tool pprof`. Profiling costs nothing while no profile is being
//! recorded. Only builds with the feature `profiler` have this module, because its libraries take long to compile.

mod format;
mod sampler;
mod unwinder;

use std::{
    collections::HashMap,
    io::{self, Write},
    time::{Duration, Instant},
};

use format::{Function, Label, Line, Location, Profile, Program, Sample, ValueType};
use prost::Message;
use sampler::{SAMPLES_PER_SECOND, Sampler};

use crate::actor::timers::unix_time;

/// Maximum number of samples in a profile. Each needs 1 KiB, so a profile needs up to about 60 MB of memory.
const SAMPLES_MAX: u32 = 60_000;

/// A profile that is being recorded. Dropping it ends the recording.
pub struct Recording {
    sampler: Sampler,
    /// The date of the start, which becomes part of the profile.
    start_date: Duration,
    /// The same time on the monotonic clock, to measure the duration of the recording.
    start: Instant,
}

impl Recording {
    /// Starts to record a profile, and reserves memory for the samples of `planned_duration`. Fails if another profile
    /// is being recorded.
    pub fn start(planned_duration: Duration) -> io::Result<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from) as u32;
        let seconds = u32::try_from(planned_duration.as_secs()).unwrap_or(u32::MAX).saturating_add(1);
        let samples = seconds.saturating_mul(cores).saturating_mul(SAMPLES_PER_SECOND).min(SAMPLES_MAX);
        let sampler = Sampler::start(samples as usize)?;
        Ok(Self { sampler, start_date: unix_time(), start: Instant::now() })
    }

    /// Ends the recording and returns the profile, compressed with gzip. Reads debug information from the program's
    /// file, which can take seconds.
    pub fn finish(self) -> io::Result<Vec<u8>> {
        let Self { sampler, start_date, start } = self;
        let duration = start.elapsed();
        let (samples, lost) = sampler.finish();
        if lost > 0 {
            tracing::warn!(lost, "the profile is incomplete; record a shorter one");
        }
        let mut stacks: HashMap<(usize, Vec<usize>), i64> = HashMap::new();
        for sample in samples {
            *stacks.entry((sample.thread, sample.stack)).or_default() += 1;
        }
        let mut profile = Builder::new();
        for ((thread, stack), count) in stacks {
            profile.add(thread, &stack, count);
        }
        backtrace::clear_symbol_cache();
        let profile = profile.finish(start_date, duration);
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        packed.write_all(&profile.encode_to_vec())?;
        packed.finish()
    }
}

/// Returns the name of the function at each address, or `None` if it is unknown. The addresses must be return
/// addresses, as in a call stack.
pub fn function_names(addresses: &[usize]) -> Vec<Option<String>> {
    let name_at = |address: &usize| {
        let mut name = None;
        // For inlined functions, the closure is called several times. Use only the first name, which belongs to the
        // innermost function.
        backtrace::resolve(*address as *mut _, |symbol| {
            name = name.take().or_else(|| symbol.name().map(|name| format!("{name:#}")));
        });
        name
    };
    let names = addresses.iter().map(name_at).collect();
    backtrace::clear_symbol_cache();
    names
}

/// Builds a profile. Each map contains the indices or ids of the items that are already in the profile.
#[derive(Default)]
struct Builder {
    profile: Profile,
    strings: HashMap<String, i64>,
    /// Ids of functions. The key consists of the function name and the file name, as indices into the list of strings.
    functions: HashMap<(i64, i64), u64>,
    /// Ids of locations, by memory address.
    locations: HashMap<usize, u64>,
    /// The name of each thread, as an index into the list of strings. The keys are thread ids.
    threads: HashMap<usize, i64>,
}

impl Builder {
    fn new() -> Self {
        let mut new = Self::default();
        // The format requires that the first string is empty.
        new.string_index("");
        let program = std::env::current_exe().unwrap_or_default();
        let file = new.string_index(&program.to_string_lossy());
        new.profile.programs.push(Program {
            id: 1,
            file,
            has_functions: true,
            has_files: true,
            has_lines: true,
            has_inlined_functions: true,
        });
        new
    }

    /// Returns the index of `text` in the list of strings. Adds the text if necessary.
    fn string_index(&mut self, text: &str) -> i64 {
        if let Some(index) = self.strings.get(text) {
            return *index;
        }
        let index = self.profile.strings.len() as i64;
        self.profile.strings.push(text.to_owned());
        self.strings.insert(text.to_owned(), index);
        index
    }

    /// Adds `count` samples with the same thread and call stack.
    fn add(&mut self, thread: usize, stack: &[usize], count: i64) {
        let key = self.string_index("thread");
        let text = match self.threads.get(&thread) {
            Some(name) => *name,
            None => {
                let name = std::fs::read_to_string(format!("/proc/self/task/{thread}/comm"));
                let name = self.string_index(name.as_deref().unwrap_or("ended").trim_end());
                self.threads.insert(thread, name);
                name
            }
        };
        let locations = stack.iter().map(|address| self.location_id(*address)).collect();
        let values = vec![count, count * SAMPLE_INTERVAL_NANOS];
        self.profile.samples.push(Sample { locations, values, labels: vec![Label { key, text }] });
    }

    /// Returns the id of the code location at `address`. Adds the location if necessary.
    fn location_id(&mut self, address: usize) -> u64 {
        if let Some(id) = self.locations.get(&address) {
            return *id;
        }
        let mut lines = Vec::new();
        backtrace::resolve(address as *mut _, |symbol| {
            let name = symbol.name().map_or_else(|| "unknown".to_owned(), |name| format!("{name:#}"));
            let file = symbol.filename().map_or_else(String::new, |path| path.to_string_lossy().into_owned());
            let function = self.function_id(&name, &file);
            lines.push(Line { function, line: symbol.lineno().unwrap_or(0).into() });
        });
        if lines.is_empty() {
            lines.push(Line { function: self.function_id("unknown", ""), line: 0 });
        }
        let id = self.profile.locations.len() as u64 + 1;
        self.profile.locations.push(Location { id, program: 1, address: address as u64, lines });
        self.locations.insert(address, id);
        id
    }

    /// Returns the id of a function. Adds the function if necessary.
    fn function_id(&mut self, name: &str, file: &str) -> u64 {
        let (name, file) = (self.string_index(name), self.string_index(file));
        let next = self.profile.functions.len() as u64 + 1;
        let id = *self.functions.entry((name, file)).or_insert(next);
        if id == next {
            self.profile.functions.push(Function { id, name, system_name: name, file });
        }
        id
    }

    /// Completes the profile. `start_date` is the time since 1970.
    fn finish(mut self, start_date: Duration, duration: Duration) -> Profile {
        let mut value = |name, unit| ValueType { name: self.string_index(name), unit: self.string_index(unit) };
        let (samples, cpu) = (value("samples", "count"), value("cpu", "nanoseconds"));
        Profile {
            sample_types: vec![samples, cpu.clone()],
            time_nanos: start_date.as_nanos() as i64,
            duration_nanos: duration.as_nanos() as i64,
            period_type: Some(cpu),
            period: SAMPLE_INTERVAL_NANOS,
            ..self.profile
        }
    }
}

const SAMPLE_INTERVAL_NANOS: i64 = 1_000_000_000 / SAMPLES_PER_SECOND as i64;

#[cfg(test)]
mod tests {
    use std::{hint::black_box, io::Read};

    use super::*;

    #[inline(never)]
    fn burn_cpu(time: Duration) -> u64 {
        let began = Instant::now();
        let mut n = 0;
        while began.elapsed() < time {
            n = (0..1_000).fold(black_box(n), |n, i| n ^ black_box(i));
        }
        n
    }

    /// A process records one profile at a time.
    static ONLY_RECORDING: std::sync::Mutex<()> = std::sync::Mutex::new(());

    #[test]
    fn a_profile_contains_the_names_of_busy_functions() {
        let _only_recording = ONLY_RECORDING.lock().expect("the other test has passed");
        let recording = Recording::start(Duration::from_secs(1)).expect("the recording starts");
        assert!(
            Recording::start(Duration::from_secs(1)).is_err_and(|e| e.to_string() == "cpu profiling already in use")
        );
        let busy = std::thread::Builder::new().name("busy".to_owned());
        busy.spawn(|| burn_cpu(Duration::from_millis(500))).expect("the thread starts").join().expect("no panic");
        let packed = recording.finish().expect("the profile is complete");
        let mut bytes = Vec::new();
        flate2::read::GzDecoder::new(&*packed).read_to_end(&mut bytes).expect("the profile is in gzip format");
        let profile = Profile::decode(&*bytes).expect("the profile is valid");
        let text = |index: i64| profile.strings[index as usize].as_str();
        let function_name = |id: u64| text(profile.functions[id as usize - 1].name);
        let is_busy = |sample: &&Sample| {
            let lines = sample.locations.iter().flat_map(|id| &profile.locations[*id as usize - 1].lines);
            lines.map(|line| function_name(line.function)).any(|name| name.ends_with("::burn_cpu"))
        };
        let nanos: i64 = profile.samples.iter().filter(is_busy).map(|sample| sample.values[1]).sum();
        assert!(nanos > 50_000_000, "{nanos} ns in a function that was busy for 500 ms");
        assert_eq!((text(0), text(profile.sample_types[1].name)), ("", "cpu"));
        // After the first recording has ended, a new one can start.
        drop(Recording::start(Duration::ZERO).expect("the recording starts"));
    }

    /// The key exchange of TLS is partly written in assembly, and its unwind tables are wrong at some instructions.
    #[test]
    fn samples_in_assembly_code_do_not_crash_the_process() {
        let _only_recording = ONLY_RECORDING.lock().expect("the other test has passed");
        let sampler = Sampler::start(20_000).expect("the sampler starts");
        let worker = std::thread::spawn(|| {
            let exchange = rustls::crypto::aws_lc_rs::kx_group::X25519MLKEM768;
            for _ in 0..1000 {
                let client = exchange.start().expect("a key");
                exchange.start_and_complete(client.pub_key()).expect("a shared secret");
            }
        });
        // Send extra signals: the timer alone would need many seconds to hit an instruction with a wrong unwind table.
        while !worker.is_finished() {
            // SAFETY: the thread has not been joined, so its id is valid.
            unsafe { libc::pthread_kill(std::os::unix::thread::JoinHandleExt::as_pthread_t(&worker), libc::SIGPROF) };
            std::thread::park_timeout(Duration::from_micros(50));
        }
        worker.join().expect("no panic");
        assert!(sampler.finish().0.iter().any(|sample| sample.stack.len() > 1));
    }

    #[test]
    fn function_names_are_found_by_address() {
        let names = function_names(&[burn_cpu as *const () as usize + 1, 1]);
        assert!(names[0].as_ref().is_some_and(|name| name.ends_with("::burn_cpu")), "{names:?}");
        assert_eq!(names[1], None);
    }
}
