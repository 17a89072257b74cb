//! Writes `tracing` events as log lines. Owns the log outputs. The formats are in `line`, rotated files in `rotation`.
//!
//! Each line is written under a lock, so lines of several threads do not mix. Neither a reader of the log that hangs
//! (`stream`) nor a disk (`file_writer`) stops the server. An error in a hot path cannot fill the disk: if a message is
//! repeated within a second, the first 100 are written, and then only every 100th.

mod file_writer;
mod line;
mod notice;
mod rotation;
pub mod secrets;
mod stream;

use std::{
    collections::HashMap,
    fmt,
    fs::{File, OpenOptions},
    io::{self, Write},
    os::fd::AsFd,
    panic::Location,
    path::Path,
    sync::{Arc, Mutex, OnceLock, PoisonError, TryLockError},
    time::{Duration, Instant},
};

use file_writer::FileWriter;
use line::Line;
pub use line::{Format, local_time, timestamp};
pub use notice::{Level, Notice};
pub use rotation::{RotatingFile, Settings as Rotation};
use serde_json::Value;
use stream::Stream;
use tracing::{
    field::{Field, Visit},
    level_filters::LevelFilter,
};
use tracing_subscriber::{
    layer::{Context, Layer, SubscriberExt},
    registry::LookupSpan,
};

use crate::actor::timers::unix_time;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("couldn't open sink {path:?}: {source}")]
    Open { path: String, source: io::Error },
    #[error("logging has already been started")]
    AlreadyStarted,
}

#[derive(Clone, Debug)]
pub struct Settings<'a> {
    /// The value of `--log-outputs`.
    pub outputs: &'a [String],
    /// The value of `--log-level`.
    pub level: &'a str,
    pub format: Format,
    /// How to rotate the log file. `None` if it is not rotated.
    pub rotation: Option<Rotation>,
}

/// Starts logging for the whole process. The returned value also writes lines that are not `tracing` events.
pub fn init(settings: &Settings) -> Result<ProcessLog, Error> {
    let logs = Logs::open(settings)?;
    let subscriber = tracing_subscriber::registry().with(logs.layer());
    tracing::subscriber::set_global_default(subscriber).map_err(|_| Error::AlreadyStarted)?;
    let _ = PROCESS_LOGS.set(logs.clone());
    // SAFETY: the function takes no arguments, does not unwind, and uses only a static value.
    unsafe { libc::atexit(finish_at_exit) };
    Ok(ProcessLog { logs })
}

static PROCESS_LOGS: OnceLock<Logs> = OnceLock::new();

/// The last lines say why the process ends, so the exit waits for them.
pub(crate) extern "C" fn finish_at_exit() {
    if let Some(logs) = PROCESS_LOGS.get() {
        logs.finish();
    }
}

/// Writes as much of each output's backlog as possible without waiting. Reports lines that were dropped.
pub(crate) fn flush() {
    if let Some(logs) = PROCESS_LOGS.get()
        && let Ok(mut sink) = logs.sink.try_lock()
    {
        logs.flush(&mut sink);
    }
}

/// Writes the notices to stderr, for a process that exits before its configuration is loaded.
pub fn print(notices: &[Notice], format: Format) {
    let logs = Logs::new(Output::open("stderr", None).into_iter().collect(), format, Level::Info);
    for notice in notices {
        logs.notice(notice);
    }
    logs.finish();
}

/// Writes to the log of the process.
#[derive(Clone, Debug)]
pub struct ProcessLog {
    logs: Logs,
}

impl ProcessLog {
    /// Writes a log line that was created before logging started.
    pub fn notice(&self, notice: &Notice) {
        self.logs.notice(notice);
    }

    /// Logs the given settings in one line, as etcd does at startup.
    #[track_caller]
    pub fn log_settings(&self, settings: impl IntoIterator<Item = (&'static str, Value)>) {
        let fields = settings.into_iter().map(|(name, value)| (name.to_owned(), value));
        self.logs.write_if_enabled(Line {
            level: Level::Info,
            logger: None,
            caller: caller_at(Location::caller()),
            message: "starting actd".to_owned(),
            fields: fields.collect(),
        });
    }

    /// Whether the log has the readable text format for terminals.
    pub fn is_text(&self) -> bool {
        self.logs.format.is_text()
    }

    /// Writes `text` without time and level, if the log has the readable text format. Does nothing in other formats.
    pub fn hint(&self, text: &str) {
        if self.is_text() {
            self.logs.sink.lock().unwrap_or_else(PoisonError::into_inner).write(text, Duration::ZERO);
        }
    }

    /// Writes panics to the log instead of stderr. Does not change what a panic does to the thread or the process.
    pub fn report_panics(&self) {
        let logs = self.logs.clone();
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !logs.log_panic(panic) {
                default_hook(panic);
            }
        }));
    }
}

#[derive(Debug)]
enum Output {
    Stream(Stream),
    File(FileWriter),
    #[cfg(test)]
    Memory(Arc<Mutex<Vec<u8>>>),
}

impl Output {
    fn open(name: &str, rotation: Option<&Rotation>) -> Result<Output, Error> {
        let rotating =
            |mut file: RotatingFile| FileWriter::start(move |line, now| file.write(line, now)).map(Output::File);
        match (name, rotation) {
            // systemd writes the stderr of a service to its journal.
            ("default" | "stderr" | "systemd/journal", _) => {
                io::stderr().as_fd().try_clone_to_owned().map(File::from).and_then(Self::of_file)
            }
            ("stdout", _) => io::stdout().as_fd().try_clone_to_owned().map(File::from).and_then(Self::of_file),
            (path, Some(rotation)) => RotatingFile::open(Path::new(path), rotation.clone()).and_then(rotating),
            (path, None) => OpenOptions::new().create(true).append(true).open(path).and_then(Self::of_file),
        }
        .map_err(|source| Error::Open { path: name.to_owned(), source })
    }

    fn of_file(mut file: File) -> io::Result<Output> {
        if file.metadata().is_ok_and(|metadata| metadata.is_file()) {
            FileWriter::start(move |line, _| file.write_all(line)).map(Output::File)
        } else {
            Ok(Output::Stream(Stream::new(file)))
        }
    }

    /// Writes what can be written without waiting. Returns the number of dropped lines, once the output has caught up.
    fn flush(&mut self) -> u64 {
        match self {
            Output::Stream(stream) => {
                let _ = stream.flush(Duration::ZERO);
                stream.take_dropped_lines()
            }
            Output::File(file) => {
                file.flush(Duration::ZERO);
                file.take_dropped_lines()
            }
            #[cfg(test)]
            Output::Memory(_) => 0,
        }
    }

    /// Writes a line. `now` is the time since 1970. It becomes part of the name of a rotated file.
    fn write(&mut self, line: &[u8], now: Duration) -> io::Result<()> {
        match self {
            Output::Stream(stream) => stream.write(line),
            Output::File(file) => {
                file.write(line, now);
                Ok(())
            }
            #[cfg(test)]
            Output::Memory(buffer) => io::Write::write_all(&mut *buffer.lock().expect("no holder panics"), line),
        }
    }
}

/// The log outputs, with format and minimum level.
#[derive(Clone, Debug)]
struct Logs {
    format: Format,
    level: Level,
    sink: Arc<Mutex<Sink>>,
}

#[derive(Debug)]
struct Sink {
    outputs: Vec<Output>,
    sampler: Sampler,
}

impl Sink {
    fn write(&mut self, text: &str, now: Duration) {
        for output in &mut self.outputs {
            // Ignore errors: there is no other place to report that the log cannot be written.
            let _ = output.write(text.as_bytes(), now);
        }
    }
}

impl Logs {
    fn open(settings: &Settings) -> Result<Logs, Error> {
        let open = |name: &String| Output::open(name, settings.rotation.as_ref());
        let outputs = settings.outputs.iter().map(open).collect::<Result<_, _>>()?;
        Ok(Logs::new(outputs, settings.format, Level::parse(settings.level).unwrap_or(Level::Info)))
    }

    fn new(outputs: Vec<Output>, format: Format, level: Level) -> Logs {
        Logs { format, level, sink: Arc::new(Mutex::new(Sink { outputs, sampler: Sampler::default() })) }
    }

    fn layer<S: tracing::Subscriber + for<'span> LookupSpan<'span>>(&self) -> impl Layer<S> + use<S> {
        let filter = match self.level {
            Level::Debug => LevelFilter::DEBUG,
            Level::Info => LevelFilter::INFO,
            Level::Warn => LevelFilter::WARN,
            Level::Error => LevelFilter::ERROR,
            // `tracing` has no level above error.
            Level::Panic | Level::Fatal => LevelFilter::OFF,
        };
        EventLayer(self.clone()).with_filter(filter)
    }

    fn notice(&self, notice: &Notice) {
        let fields = notice.fields.iter().map(|(key, value)| (key.to_string(), Value::from(value.clone()))).collect();
        self.write_if_enabled(Line {
            level: notice.level,
            logger: None,
            caller: caller_at(notice.caller),
            message: notice.message.clone(),
            fields,
        });
    }

    fn write_if_enabled(&self, line: Line) {
        if line.level >= self.level {
            self.write(&line);
        }
    }

    /// Logs a panic. Returns false if this was impossible, because the level is disabled or the log is locked.
    fn log_panic(&self, panic: &std::panic::PanicHookInfo<'_>) -> bool {
        if Level::Panic < self.level {
            return false;
        }
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        let mut fields = vec![("thread".to_owned(), Value::from(thread))];
        // A backtrace is captured only if RUST_BACKTRACE is set.
        let backtrace = std::backtrace::Backtrace::capture();
        if backtrace.status() == std::backtrace::BacktraceStatus::Captured {
            fields.push(("stacktrace".to_owned(), Value::from(backtrace.to_string())));
        }
        let payload = panic.payload();
        let message = payload.downcast_ref::<&str>().copied().or(payload.downcast_ref::<String>().map(String::as_str));
        let line = Line {
            level: Level::Panic,
            logger: None,
            caller: panic.location().map_or_else(|| "unknown".to_owned(), caller_at),
            message: message.unwrap_or("panic").to_owned(),
            fields,
        };
        // Do not wait for the lock: this thread may already hold it, if it panicked while it wrote a line.
        match self.sink.try_lock() {
            Ok(mut sink) => self.write_to(&mut sink, &line),
            Err(TryLockError::Poisoned(sink)) => self.write_to(&mut sink.into_inner(), &line),
            Err(TryLockError::WouldBlock) => return false,
        }
        true
    }

    fn write(&self, line: &Line) {
        // Ignore poisoning of the lock: a panic during a write leaves at most an incomplete line.
        let mut sink = self.sink.lock().unwrap_or_else(PoisonError::into_inner);
        self.write_to(&mut sink, line);
    }

    fn write_to(&self, sink: &mut Sink, line: &Line) {
        let now = unix_time();
        if !sink.sampler.admit(now.as_secs(), line.level, &line.message) {
            return;
        }
        self.flush(sink);
        sink.write(&line.render(self.format, now), now);
    }

    /// Waits until the files have all lines, unless their disk hangs.
    fn finish(&self) {
        const TIMEOUT: Duration = Duration::from_secs(2);
        for output in &mut self.sink.lock().unwrap_or_else(PoisonError::into_inner).outputs {
            if let Output::File(file) = output {
                file.flush(TIMEOUT);
            }
        }
    }

    fn flush(&self, sink: &mut Sink) {
        for output in &mut sink.outputs {
            let count = output.flush();
            if count > 0 {
                let line = Line {
                    level: Level::Warn,
                    logger: None,
                    caller: caller(file!(), line!()),
                    message: "dropped log lines, because the disk or the program that reads the log was too slow"
                        .to_owned(),
                    fields: vec![("count".to_owned(), count.into())],
                };
                let now = unix_time();
                let _ = output.write(line.render(self.format, now).as_bytes(), now);
            }
        }
    }
}

/// Limits how often the same message is written per second.
#[derive(Debug, Default)]
struct Sampler {
    /// The current second, as Unix time.
    second: u64,
    /// How often each message was logged in the current second, by level and text.
    message_counts: HashMap<(u8, String), u64>,
}

impl Sampler {
    /// Number of equal messages per second that are always written.
    const ALWAYS_LOGGED: u64 = 100;
    /// Of the further equal messages in the same second, only every 100th is written.
    const SAMPLING_INTERVAL: u64 = 100;
    /// Maximum number of different messages that are counted separately per second. All other messages share one count
    /// per level.
    const MESSAGES_MAX: usize = 4096;

    fn admit(&mut self, second: u64, level: Level, message: &str) -> bool {
        if level >= Level::Panic {
            return true;
        }
        if second != self.second {
            self.second = second;
            self.message_counts.clear();
        }
        let mut message_key = (level as u8, message.to_owned());
        if self.message_counts.len() >= Self::MESSAGES_MAX && !self.message_counts.contains_key(&message_key) {
            // The empty text stands for all messages without a count of their own.
            message_key.1.clear();
        }
        let count = self.message_counts.entry(message_key).or_insert(0);
        *count += 1;
        *count <= Self::ALWAYS_LOGGED || (*count - Self::ALWAYS_LOGGED).is_multiple_of(Self::SAMPLING_INTERVAL)
    }
}

/// Shortens `src/replica/raft/core.rs`, line 12, to `raft/core.rs:12`, as in etcd's logs.
///
/// Code that forwards the lines of another logger to `tracing` must set the field `caller` to the result of this
/// function.
pub fn caller(file: &str, line: u32) -> String {
    let start = file.rmatch_indices('/').nth(1).map_or(0, |(position, _)| position + 1);
    format!("{}:{line}", &file[start..])
}

fn caller_at(place: &Location<'_>) -> String {
    caller(place.file(), place.line())
}

struct EventLayer(Logs);

impl<S: tracing::Subscriber> Layer<S> for EventLayer {
    fn on_event(&self, event: &tracing::Event<'_>, _context: Context<'_, S>) {
        let metadata = event.metadata();
        let level = match *metadata.level() {
            tracing::Level::ERROR => Level::Error,
            tracing::Level::WARN => Level::Warn,
            tracing::Level::INFO => Level::Info,
            _ => Level::Debug,
        };
        let mut fields = Fields::default();
        event.record(&mut fields);
        // The default target is the module path. Any other target is the name of a logger.
        let logger = Some(metadata.target()).filter(|target| metadata.module_path() != Some(*target));
        // In the readable text format, raft's detailed messages about elections appear only at debug level.
        let level = match (level, logger) {
            (Level::Info, Some("raft")) if self.0.format.is_text() => Level::Debug,
            _ => level,
        };
        self.0.write_if_enabled(Line {
            level,
            logger: logger.map(str::to_owned),
            caller: fields
                .caller
                .unwrap_or_else(|| caller(metadata.file().unwrap_or("unknown"), metadata.line().unwrap_or(0))),
            message: fields.message,
            fields: fields.others,
        });
    }
}

/// Collects the fields of an event as JSON values. Replaces underscores in their names by hyphens, as in etcd's logs.
#[derive(Default)]
struct Fields {
    message: String,
    caller: Option<String>,
    others: Vec<(String, Value)>,
}

impl Fields {
    fn push(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::String(text)) => self.message = text,
            ("caller", Value::String(place)) => self.caller = Some(place),
            ("message", other) => self.message = other.to_string(),
            (name, value) => self.others.push((name.replace('_', "-"), value)),
        }
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.push(field, Value::from(format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field, Value::from(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, Value::from(value));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, Value::from(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, Value::from(value));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push(field, Value::from(value));
    }
}

/// Limits a log message to one per [`LogRateLimiter::INTERVAL`]. For events that can happen many times per second.
#[derive(Debug, Default)]
pub struct LogRateLimiter {
    last_logged: Option<Instant>,
    suppressed_count: u64,
}

impl LogRateLimiter {
    const INTERVAL: Duration = Duration::from_secs(10);

    /// Returns `None` if the message must be suppressed. Otherwise returns how many messages were suppressed since the
    /// last logged one.
    pub fn admit(&mut self) -> Option<u64> {
        self.admit_at(Instant::now())
    }

    fn admit_at(&mut self, now: Instant) -> Option<u64> {
        if self.last_logged.is_some_and(|last| now.saturating_duration_since(last) < Self::INTERVAL) {
            self.suppressed_count += 1;
            return None;
        }
        self.last_logged = Some(now);
        Some(std::mem::take(&mut self.suppressed_count))
    }
}

/// Limits log messages that clients can trigger: at most one per second is logged for each cause.
#[derive(Debug, Default)]
pub struct PerCauseLogLimiter(Mutex<Vec<CauseState>>);

#[derive(Debug)]
struct CauseState {
    cause: String,
    last_logged: Instant,
    suppressed_count: u64,
}

impl PerCauseLogLimiter {
    const INTERVAL: Duration = Duration::from_secs(1);
    /// Maximum number of causes to remember. If there are more, the cause that was logged longest ago is removed.
    const CAUSES_MAX: usize = 32;

    pub const fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Like [`LogRateLimiter::admit`], but with a separate limit for each cause.
    pub fn admit(&self, cause: &str) -> Option<u64> {
        self.admit_at(cause, Instant::now())
    }

    fn admit_at(&self, cause: &str, now: Instant) -> Option<u64> {
        let mut causes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = causes.iter_mut().find(|known| known.cause == cause) {
            if now.saturating_duration_since(known.last_logged) < Self::INTERVAL {
                known.suppressed_count += 1;
                return None;
            }
            known.last_logged = now;
            return Some(std::mem::take(&mut known.suppressed_count));
        }
        if causes.len() == Self::CAUSES_MAX {
            let oldest = causes.iter().enumerate().min_by_key(|(_, known)| known.last_logged);
            if let Some((position, _)) = oldest {
                causes.swap_remove(position);
            }
        }
        causes.push(CauseState { cause: cause.to_owned(), last_logged: now, suppressed_count: 0 });
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capture(format: Format, level: Level, log: impl FnOnce(&Logs)) -> Vec<String> {
        let buffer = Arc::new(Mutex::new(Vec::new()));
        let logs = Logs::new(vec![Output::Memory(buffer.clone())], format, level);
        let subscriber = tracing_subscriber::registry().with(logs.layer());
        tracing::subscriber::with_default(subscriber, || log(&logs));
        let text = String::from_utf8(buffer.lock().unwrap().clone()).expect("UTF-8");
        assert!(text.is_empty() || text.ends_with('\n'));
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn json_keys_have_the_same_order_as_in_etcd() {
        let lines = capture(Format::Json, Level::Info, |_| {
            tracing::info!(target: "raft", local_member_id = "8e9e", term = 7_u64, ok = true, "became \"leader\"");
            tracing::warn!(took = ?Duration::from_millis(1_500), "slow");
            tracing::debug!("not shown");
        });
        assert_eq!(lines.len(), 2);
        let line = &lines[0];
        assert!(line.starts_with(r#"{"level":"info","ts":"20"#), "{line}");
        assert!(line.contains(r#"Z","logger":"raft","caller":"kit/logs.rs:"#), "{line}");
        assert!(line.ends_with(r#","msg":"became \"leader\"","local-member-id":"8e9e","term":7,"ok":true}"#), "{line}");
        assert!(!lines[1].contains("logger"), "{}", lines[1]);
        assert!(lines[1].ends_with(r#","msg":"slow","took":"1.5s"}"#), "{}", lines[1]);
        for line in lines {
            assert!(serde_json::from_str::<serde_json::Map<_, _>>(&line).is_ok(), "{line}");
        }
    }

    #[test]
    fn console_lines_are_tab_separated() {
        let lines = capture(Format::Console, Level::Debug, |logs| {
            tracing::debug!(n = 1, "two\nlines");
            logs.notice(&Notice::fatal("over").with("error", "x"));
        });
        let columns: Vec<_> = lines[0].split('\t').collect();
        assert_eq!((columns[1], columns[3], columns[4]), ("debug", "two\\nlines", r#"{"n": 1}"#));
        let columns: Vec<_> = lines[1].split('\t').collect();
        assert_eq!((columns[1], columns[3], columns[4]), ("fatal", "over", r#"{"error": "x"}"#));
    }

    #[test]
    fn text_format_shows_raft_info_only_at_debug_level() {
        for (level, shown) in [(Level::Info, 1), (Level::Debug, 2)] {
            let lines = capture(Format::Text { colors: false }, level, |_| {
                tracing::info!(target: "raft", "became candidate");
                tracing::warn!(target: "raft", "a message to nobody");
            });
            assert_eq!(lines.len(), shown, "{lines:?}");
        }
    }

    #[test]
    fn log_level_fatal_shows_only_fatal_notices() {
        let lines = capture(Format::Json, Level::Fatal, |logs| {
            tracing::error!("not shown");
            logs.notice(&Notice::warn("not shown"));
            logs.notice(&Notice::fatal("shown"));
        });
        assert_eq!(lines.len(), 1);
        assert!(lines[0].contains(r#""msg":"shown""#));
    }

    #[test]
    fn panic_is_logged_with_message_and_location() {
        let lines = capture(Format::Json, Level::Info, |logs| {
            ProcessLog { logs: logs.clone() }.report_panics();
            let _ = std::panic::catch_unwind(|| panic!("cannot write the {}: no space left", "store"));
            // Restores the hook of the test harness.
            drop(std::panic::take_hook());
        });
        // There may be panics of other tests, too.
        let line = lines.iter().find(|line| line.contains("cannot write the store: no space left")).expect("a line");
        assert!(line.starts_with(r#"{"level":"panic","ts":"20"#), "{line}");
        assert!(line.contains(r#","caller":"kit/logs.rs:"#) && line.contains(r#","thread":""#), "{line}");
        assert!(serde_json::from_str::<serde_json::Map<_, _>>(line).is_ok(), "{line}");
    }

    #[test]
    fn repeated_messages_are_sampled_per_second() {
        let mut sampler = Sampler::default();
        let mut admitted =
            |second, message: &str, times| (0..times).filter(|_| sampler.admit(second, Level::Info, message)).count();
        assert_eq!(admitted(1, "a", 1_000), 109);
        assert_eq!(admitted(1, "b", 50), 50);
        assert_eq!(admitted(2, "a", 100), 100);
        assert!((0..1_000).all(|_| sampler.admit(2, Level::Fatal, "x")));
        // Too many different messages to count each of them: the last 1,000 are sampled together.
        let count = Sampler::MESSAGES_MAX + 1_000;
        let admitted = (0..count).filter(|n| sampler.admit(3, Level::Info, &n.to_string())).count();
        assert_eq!(admitted, Sampler::MESSAGES_MAX + 109);
        assert!(sampler.admit(3, Level::Error, "each level has its own limit"));
    }

    #[test]
    fn repeated_message_is_logged_every_ten_seconds() {
        let (mut limiter, start) = (LogRateLimiter::default(), Instant::now());
        let suppressed: Vec<_> = (0..25).filter_map(|s| limiter.admit_at(start + Duration::from_secs(s))).collect();
        assert_eq!(suppressed, [0, 9, 9]);
    }

    #[test]
    fn each_cause_is_logged_once_per_second() {
        let (limiter, start) = (PerCauseLogLimiter::new(), Instant::now());
        let admit = |cause: &str, ms| limiter.admit_at(cause, start + Duration::from_millis(ms));
        assert_eq!([admit("a", 0), admit("b", 1), admit("a", 2), admit("a", 999)], [Some(0), Some(0), None, None]);
        assert_eq!([admit("a", 1_000), admit("b", 1_000), admit("b", 1_001)], [Some(2), None, Some(1)]);
        for n in 0..PerCauseLogLimiter::CAUSES_MAX {
            assert_eq!(admit(&n.to_string(), 1_002), Some(0));
        }
        assert_eq!(admit("a", 1_003), Some(0), "the oldest cause is removed");
    }

    #[test]
    fn reopened_log_file_keeps_its_lines() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("log").to_str().expect("UTF-8").to_owned();
        let open = |path: &str| {
            let outputs = [path.to_owned()];
            Logs::open(&Settings { outputs: &outputs, level: "info", format: Format::Json, rotation: None })
        };
        for _ in 0..2 {
            open(&path).expect("opens").notice(&Notice::info("hello"));
        }
        assert_eq!(std::fs::read_to_string(&path).expect("readable").lines().count(), 2);
        assert!(open(&format!("{path}/below/a/file")).is_err());
    }
}
