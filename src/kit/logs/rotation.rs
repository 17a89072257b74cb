//! A log file that is rotated when it is full: the file is renamed, so that its name contains the current time, and a
//! new file is created. A separate thread compresses and deletes old files. Settings and file names are those of etcd.
//!
//! Rotation renames a file and opens another one, which delays a log line by only a few microseconds. If the rotation
//! fails, new lines are still written to the old file.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::{Path, PathBuf},
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    time::Duration,
};

use serde_json::{Map, Value, error::Category};
use time::{
    OffsetDateTime, PrimitiveDateTime,
    format_description::{BorrowedFormatItem, parse_borrowed},
};

use super::line::local_time;
use crate::actor::timers::unix_time;

const MEGABYTE: u64 = 1 << 20;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const COMPRESSED_SUFFIX: &str = ".gz";

/// The value of `--log-rotation-config-json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Maximum size of a file.
    bytes_max: u64,
    /// Old files are deleted when they reach this age. Zero keeps all.
    age_max: Duration,
    /// Number of old files to keep. Zero keeps all.
    old_files_max: usize,
    /// Whether the names of old files contain the local time instead of UTC.
    local_time: bool,
    compress: bool,
}

impl Settings {
    /// Parses a JSON object. As in Go, keys may be in upper or lower case, and unknown keys are ignored. The error
    /// texts are those of etcd.
    pub fn parse(json: &str) -> Result<Settings, String> {
        let value = serde_json::from_str(json).map_err(|error| {
            let reason = match error.classify() {
                Category::Eof => "unexpected end of JSON input".to_owned(),
                _ => error.to_string(),
            };
            format!("improperly formatted log rotation config: {reason}")
        })?;
        let fields = match value {
            Value::Object(fields) => fields,
            Value::Null => Map::new(),
            other => return Err(wrong_type(&other, "value of type embed.logRotationConfig")),
        };
        let (mut size, mut days, mut old_files, mut local_time, mut compress) = (0, 0, 0, false, false);
        for (key, value) in &fields {
            match key.to_lowercase().as_str() {
                "maxsize" => read_field(&mut size, "maxsize", "int", value, Value::as_i64)?,
                "maxage" => read_field(&mut days, "maxage", "int", value, Value::as_i64)?,
                "maxbackups" => read_field(&mut old_files, "maxbackups", "int", value, Value::as_i64)?,
                "localtime" => read_field(&mut local_time, "localtime", "bool", value, Value::as_bool)?,
                "compress" => read_field(&mut compress, "compress", "bool", value, Value::as_bool)?,
                _ => {}
            }
        }
        // Negative values are treated as zero.
        let number = |value: i64| u32::try_from(value.max(0)).unwrap_or(u32::MAX);
        let megabytes = if size <= 0 { 100 } else { number(size) };
        Ok(Settings {
            bytes_max: u64::from(megabytes) * MEGABYTE,
            age_max: DAY * number(days).min(365_000),
            old_files_max: number(old_files) as usize,
            local_time,
            compress,
        })
    }

    /// The time that appears in file names.
    fn file_time(&self, now: Duration) -> PrimitiveDateTime {
        let time = if self.local_time { local_time(now) } else { OffsetDateTime::UNIX_EPOCH + now };
        PrimitiveDateTime::new(time.date(), time.time())
    }
}

fn read_field<T>(
    slot: &mut T,
    name: &str,
    go_type: &str,
    value: &Value,
    read: impl Fn(&Value) -> Option<T>,
) -> Result<(), String> {
    if !value.is_null() {
        let go_target = format!("struct field logRotationConfig.Logger.{name} of type {go_type}");
        *slot = read(value).ok_or_else(|| wrong_type(value, &go_target))?;
    }
    Ok(())
}

fn wrong_type(value: &Value, go_target: &str) -> String {
    let found = match value {
        Value::Null => "null".to_owned(),
        Value::Bool(_) => "bool".to_owned(),
        Value::Number(number) if go_target.ends_with("int") => format!("number {number}"),
        Value::Number(_) => "number".to_owned(),
        Value::String(_) => "string".to_owned(),
        Value::Array(_) => "array".to_owned(),
        Value::Object(_) => "object".to_owned(),
    };
    format!("invalid log rotation config: json: cannot unmarshal {found} into Go {go_target}")
}

/// A log file that is rotated. The old files are in the same directory.
#[derive(Debug)]
pub struct RotatingFile {
    path: PathBuf,
    settings: Settings,
    file: File,
    size: u64,
    /// Size above which the file is rotated. A failed rotation increases this size, so that the next attempt follows
    /// only after another megabyte.
    rotate_above_bytes: u64,
    /// Sends events to the thread that compresses and deletes old files.
    events: SyncSender<Event>,
}

#[derive(Debug)]
enum Event {
    /// The file was rotated, so there may be old files to compress or to delete. Also sent once at the start.
    Rotated,
    /// The rotation has failed. The thread for old files logs the error, because the thread that tried to rotate the
    /// file holds the lock of the log.
    Failed(io::Error),
}

impl RotatingFile {
    /// Opens a file to append to it. Creates it and its directory if necessary.
    pub fn open(path: &Path, settings: Settings) -> io::Result<Self> {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        let metadata = file.metadata()?;
        // Devices and pipes must not be renamed, so they are never rotated.
        let rotate_above_bytes = if metadata.is_file() { settings.bytes_max } else { u64::MAX };
        let (events, received) = sync_channel(1);
        let cleaner = Cleaner { path: path.to_owned(), settings: settings.clone() };
        std::thread::Builder::new().name("log-files".to_owned()).spawn(move || cleaner.run(&received))?;
        // Clean up now, because the previous process may have stopped before it had compressed or deleted all old
        // files.
        let _ = events.try_send(Event::Rotated);
        Ok(Self { path: path.to_owned(), settings, file, size: metadata.len(), rotate_above_bytes, events })
    }

    /// Writes one line. Rotates the file first if the line does not fit. `now` is the time since 1970.
    pub fn write(&mut self, line: &[u8], now: Duration) -> io::Result<()> {
        let length = line.len() as u64;
        if self.size > 0 && self.size.saturating_add(length) > self.rotate_above_bytes {
            let event = match self.rotate(now) {
                Ok(()) => Event::Rotated,
                Err(error) => {
                    self.rotate_above_bytes = self.size + length + MEGABYTE;
                    Event::Failed(error)
                }
            };
            // If the channel is full, the event is dropped. The thread for old files is still busy in this case, and
            // the next rotation sends another event.
            let _ = self.events.try_send(event);
        }
        self.file.write_all(line)?;
        self.size += length;
        Ok(())
    }

    /// Renames the full file and creates a new one. On failure, lines still go to `self.file`, which stays open even if
    /// it was renamed.
    fn rotate(&mut self, now: Duration) -> io::Result<()> {
        let old_file = self.unused_old_path(now);
        let is_renamed = match fs::rename(&self.path, &old_file) {
            Ok(()) => true,
            // Another program has moved or deleted the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        };
        match create_like(&self.path, &self.file) {
            Ok(file) => {
                (self.file, self.size, self.rotate_above_bytes) = (file, 0, self.settings.bytes_max);
                Ok(())
            }
            Err(error) => {
                if is_renamed {
                    let _ = fs::rename(&old_file, &self.path);
                }
                Err(error)
            }
        }
    }

    /// Returns an unused path for the full file. A rename would replace an existing file, so two rotations within a
    /// millisecond need different names.
    fn unused_old_path(&self, now: Duration) -> PathBuf {
        let names = OldFileNames::new(&self.path);
        let mut time = self.settings.file_time(now);
        loop {
            let path = self.path.with_file_name(names.format(time));
            if !path.exists() && !compressed_path(&path).exists() {
                return path;
            }
            time += Duration::from_millis(1);
        }
    }
}

/// Creates a file at `path`. It has the same permissions as the file `model` and, if possible, the same owner.
fn create_like(path: &Path, model: &File) -> io::Result<File> {
    let metadata = model.metadata()?;
    let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
    // Set the permissions explicitly, because the server's strict umask would reduce a mode passed to `open`.
    file.set_permissions(metadata.permissions())?;
    // Only root may change the owner, so an error is ignored.
    let _ = fchown(&file, Some(metadata.uid()), Some(metadata.gid()));
    Ok(file)
}

fn compressed_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(COMPRESSED_SUFFIX);
    name.into()
}

/// The names of old files: `etcd.log` becomes `etcd-2006-01-02T15-04-05.000.log`.
struct OldFileNames {
    prefix: String,
    extension: String,
    time_format: Vec<BorrowedFormatItem<'static>>,
}

impl OldFileNames {
    fn new(path: &Path) -> OldFileNames {
        const TIME: &str = "[year]-[month]-[day]T[hour]-[minute]-[second].[subsecond digits:3]";
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let (stem, extension) = name.split_at(name.rfind('.').unwrap_or(name.len()));
        let time_format = parse_borrowed::<2>(TIME).expect("the format is valid");
        OldFileNames { prefix: format!("{stem}-"), extension: extension.to_owned(), time_format }
    }

    /// Returns the name of the old file that was rotated at `time`.
    fn format(&self, time: PrimitiveDateTime) -> String {
        let time = time.format(&self.time_format).expect("the format has only parts that a time has");
        format!("{}{time}{}", self.prefix, self.extension)
    }

    /// Returns the time in the name of an old file, or `None` for other files. The caller must remove the suffix `.gz`
    /// first.
    fn parse(&self, name: &str) -> Option<PrimitiveDateTime> {
        let time = name.strip_prefix(&self.prefix)?.strip_suffix(&self.extension)?;
        PrimitiveDateTime::parse(time, &self.time_format).ok()
    }
}

/// Compresses and deletes old files.
struct Cleaner {
    path: PathBuf,
    settings: Settings,
}

impl Cleaner {
    fn run(&self, events: &Receiver<Event>) {
        for event in events {
            match event {
                Event::Rotated => {
                    if let Err(error) = self.clean_up(unix_time()) {
                        tracing::warn!("cannot compress or delete old log files: {error}");
                    }
                }
                Event::Failed(error) => {
                    tracing::warn!(
                        file = %self.path.display(),
                        "cannot rotate the log, so the file keeps growing: {error}"
                    );
                }
            }
        }
    }

    /// Compresses and deletes old files. Continues after an error, and returns the first error at the end.
    fn clean_up(&self, now: Duration) -> io::Result<()> {
        let Settings { age_max, old_files_max, compress, .. } = self.settings;
        if age_max.is_zero() && old_files_max == 0 && !compress {
            return Ok(());
        }
        let now = self.settings.file_time(now);
        let mut result = Ok(());
        // A file and its compressed copy have the same time and count as one file. Both exist if the compression was
        // interrupted.
        let (mut old_count, mut last_time) = (0, None);
        for (time, path, is_compressed) in self.old_files()? {
            if last_time.replace(time) != Some(time) {
                old_count += 1;
            }
            let is_surplus = old_files_max > 0 && old_count > old_files_max;
            let is_old = !age_max.is_zero() && time < now - age_max;
            let outcome = match (is_surplus || is_old, compress && !is_compressed) {
                (true, _) => fs::remove_file(&path),
                (false, true) => compress_file(&path),
                (false, false) => Ok(()),
            };
            result = result.and(outcome);
        }
        result
    }

    /// The old files with their times, newest first, and whether they are compressed.
    fn old_files(&self) -> io::Result<Vec<(PrimitiveDateTime, PathBuf, bool)>> {
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let names = OldFileNames::new(&self.path);
        let mut found = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            let uncompressed = name.strip_suffix(COMPRESSED_SUFFIX);
            if let Some(time) = names.parse(uncompressed.unwrap_or(&name)) {
                found.push((time, entry.path(), uncompressed.is_some()));
            }
        }
        found.sort_by(|a, b| b.cmp(a));
        Ok(found)
    }
}

/// Replaces a file by a compressed copy. The original is deleted only when the copy is on disk.
fn compress_file(path: &Path) -> io::Result<()> {
    let target = compressed_path(path);
    let write = || {
        let mut original = File::open(path)?;
        // An unfinished copy of an earlier attempt is overwritten.
        let copy = create_like(&target, &original)?;
        copy.set_len(0)?;
        let mut encoder = flate2::write::GzEncoder::new(copy, flate2::Compression::default());
        io::copy(&mut original, &mut encoder)?;
        encoder.finish()?.sync_all()?;
        fs::remove_file(path)
    };
    write().inspect_err(|_| {
        let _ = fs::remove_file(&target);
    })
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn settings(json: &str) -> Settings {
        Settings::parse(json).expect("the settings are valid")
    }

    /// Opens `server.log` in `dir` with a limit of ten bytes.
    fn open(dir: &Path, json: &str) -> RotatingFile {
        let settings = Settings { bytes_max: 10, ..settings(json) };
        RotatingFile::open(&dir.join("server.log"), settings).expect("the file opens")
    }

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).expect("the directory exists");
        let mut names: Vec<String> =
            entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8")).collect();
        names.sort();
        names
    }

    fn text(path: &Path) -> String {
        fs::read_to_string(path).expect("the file is readable")
    }

    /// 2026-01-02 15:04:05 UTC.
    const NOW: Duration = Duration::from_millis(1_767_366_245_678);

    #[test]
    fn settings_have_the_defaults_and_errors_of_etcd() {
        let default =
            settings(r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#);
        assert_eq!(default.bytes_max, 100 << 20);
        assert_eq!(settings(r#"{"maxsize": 0, "maxage": null, "other": 1}"#), default);
        assert_eq!(settings("null"), default);
        let all = settings(r#"{"MaxSize": 1, "maxage": 2, "maxbackups": 3, "localtime": true, "compress": true}"#);
        let expected =
            Settings { bytes_max: 1 << 20, age_max: 2 * DAY, old_files_max: 3, local_time: true, compress: true };
        assert_eq!(all, expected);
        let field = "into Go struct field logRotationConfig.Logger";
        for (json, error) in [
            (
                r#"{"maxsize": true"#,
                "improperly formatted log rotation config: unexpected end of JSON input".to_owned(),
            ),
            ("", "improperly formatted log rotation config: unexpected end of JSON input".to_owned()),
            (
                r#"{"maxsize": true}"#,
                format!("invalid log rotation config: json: cannot unmarshal bool {field}.maxsize of type int"),
            ),
            (
                r#"{"maxage": 1.5}"#,
                format!("invalid log rotation config: json: cannot unmarshal number 1.5 {field}.maxage of type int"),
            ),
            (
                r#"{"compress": "x"}"#,
                format!("invalid log rotation config: json: cannot unmarshal string {field}.compress of type bool"),
            ),
        ] {
            assert_eq!(Settings::parse(json), Err(error), "{json}");
        }
        assert!(Settings::parse("{,}").is_err_and(|e| e.starts_with("improperly formatted log rotation config: ")));
    }

    #[test]
    fn rotated_file_has_the_time_in_its_name() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut log = open(dir.path(), "{}");
        for line in ["one\n", "two\n", "three\n", "a line above the limit\n", "end\n"] {
            log.write(line.as_bytes(), NOW).expect("the line is written");
        }
        let old_path = |millis| dir.path().join(format!("server-2026-01-02T15-04-05.{millis}.log"));
        assert_eq!(text(&old_path(678)), "one\ntwo\n");
        assert_eq!(text(&old_path(679)), "three\n");
        assert_eq!(text(&old_path(680)), "a line above the limit\n");
        assert_eq!(text(&dir.path().join("server.log")), "end\n");
        // The size of an existing file counts towards the limit.
        let mut log = open(dir.path(), "{}");
        log.write(b"further\n", NOW + DAY).expect("the line is written");
        assert_eq!(names(dir.path()).len(), 5);
        let mode = fs::metadata(dir.path().join("server.log")).expect("the file exists").mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn failed_rotation_loses_no_line() {
        let dir = tempfile::tempdir().expect("a directory");
        let sub = dir.path().join("sub");
        let mut log = open(&sub, "{}");
        log.write(b"first\n", NOW).expect("the line is written");
        // Without its directory, the file can neither be renamed nor created.
        let moved = dir.path().join("moved");
        fs::rename(&sub, &moved).expect("the directory is renamed");
        log.write(b"second\n", NOW).expect("the line is written");
        log.write(b"third\n", NOW).expect("the line is written");
        assert_eq!(text(&moved.join("server.log")), "first\nsecond\nthird\n");
    }

    #[test]
    fn old_files_are_compressed_and_deleted() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("server.log");
        let file = |day: u32, end: &str| format!("server-2026-01-{day:02}T00-00-00.000.log{end}");
        let others = ["other-2026-01-01T00-00-00.000.log", "server-old.log", "server.log"];
        let reset = || {
            for name in names(dir.path()) {
                fs::remove_file(dir.path().join(name)).expect("the file exists");
            }
            // The second file also has an unfinished compressed copy.
            let all = [file(1, ""), file(2, ""), file(2, ".gz"), file(3, ".gz"), file(4, "")];
            for name in all.iter().map(String::as_str).chain(others) {
                fs::write(dir.path().join(name), name).expect("the file is written");
            }
        };
        let january = |day: u64| NOW + DAY * day as u32 - 2 * DAY;
        let check = |json, now, kept: &[String]| {
            reset();
            Cleaner { path: path.clone(), settings: settings(json) }.clean_up(now).expect("no error");
            let mut expected: Vec<String> =
                others.iter().map(ToString::to_string).chain(kept.iter().cloned()).collect();
            expected.sort();
            assert_eq!(names(dir.path()), expected, "{json}");
        };
        let all = [file(1, ""), file(2, ""), file(2, ".gz"), file(3, ".gz"), file(4, "")];
        check("{}", january(30), &all);
        check(r#"{"maxbackups": 3}"#, january(30), &all[1..]);
        check(r#"{"maxbackups": 2}"#, january(30), &all[3..]);
        check(r#"{"maxage": 2}"#, january(5), &all[4..]);
        check(r#"{"maxage": 30, "compress": true}"#, january(5), &[1, 2, 3, 4].map(|day| file(day, ".gz")));
        let mut unpacked = String::new();
        let packed = File::open(dir.path().join(file(2, ".gz"))).expect("the file exists");
        flate2::read::GzDecoder::new(packed).read_to_string(&mut unpacked).expect("the file is in gzip format");
        assert_eq!(unpacked, file(2, ""));
    }
}
