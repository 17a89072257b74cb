//! The files that the monitor reads and writes. All functions here may block, so only the environment calls them.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use actd_client::tls::certificate_ends;
use actd_kit::disk::{RealDisk, replace_file};

use super::incidents::Log;
use crate::monitor::history::{FILE_LEN, HEADER, History, Record, record_offset};

/// What is watched outside of this process.
#[derive(Clone, Debug, Default)]
pub struct WatchedFiles {
    pub certificate_files: Vec<String>,
    /// Files with the certificates of trusted authorities.
    pub ca_files: Vec<String>,
}

impl WatchedFiles {
    /// Returns the files with certificates, and when they expire.
    pub fn read_certificates(&self) -> Vec<(String, Duration)> {
        // The first certificate in a file is the one that this member presents. The others belong to its issuers.
        let own = self.certificate_files.iter().filter_map(|file| Some((file, *certificate_ends(file).first()?)));
        // Old authorities often stay in the file, so the last one to expire counts.
        let authorities =
            self.ca_files.iter().filter_map(|file| Some((file, certificate_ends(file).into_iter().max()?)));
        own.chain(authorities).map(|(file, end)| (file.clone(), end)).collect()
    }
}

/// The file `member/history`. It is not synced, and nothing depends on it: if it is lost or damaged, or cannot be
/// written, only the history is lost.
pub struct HistoryFile {
    /// `None` if the file cannot be opened.
    file: Option<File>,
    /// Whether a write has failed. Only the first error is logged.
    has_failed: AtomicBool,
}

impl HistoryFile {
    /// Opens the file, and reads the history from it. `now` is the time in Unix seconds.
    pub fn open(path: &Path, now: i64) -> (Self, History) {
        let (file, history) = match open(path, now) {
            Ok((file, history)) => (Some(file), history),
            Err(e) => {
                tracing::warn!(path = %path.display(), "cannot open the load history, so a restart will lose it: {e}");
                (None, History::new(now))
            }
        };
        (Self { file, has_failed: AtomicBool::new(false) }, history)
    }

    /// Writes the new points to the file, and returns their records. Returns none after an error.
    pub fn save(&self, history: &History) -> Vec<Record> {
        let Some(file) = &self.file else { return Vec::new() };
        let records = history.unsaved();
        let written = records.iter().try_for_each(|(n, record)| file.write_all_at(record, record_offset(*n)));
        let Err(e) = written else { return records };
        if !self.has_failed.swap(true, Relaxed) {
            tracing::warn!("cannot save the load history; retrying every minute: {e}");
        }
        Vec::new()
    }
}

/// Opens the file and reads the history. Starts a new history if the file is missing or has an unknown format.
fn open(path: &Path, now: i64) -> io::Result<(File, History)> {
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    let mut content = Vec::new();
    (&file).take(FILE_LEN as u64 + 1).read_to_end(&mut content)?;
    if let Some(history) = History::decode(&content, now) {
        return Ok((file, history));
    }
    if !content.is_empty() {
        tracing::info!(path = %path.display(), "the load history has an unknown format; starting a new one");
    }
    file.set_len(0)?;
    file.set_len(FILE_LEN as u64)?;
    file.write_all_at(HEADER, 0)?;
    Ok((file, History::new(now)))
}

/// The file `member/incidents`. The member works without it.
pub struct IncidentsFile {
    path: PathBuf,
    /// Whether the last write has failed. Only the first error in a row is logged.
    has_failed: AtomicBool,
}

impl IncidentsFile {
    /// Returns the readable records of the file. If some are unreadable, keeps a copy of the file.
    pub fn open(path: PathBuf) -> (Self, Log) {
        let mut content = Vec::new();
        let read = File::open(&path).and_then(|file| file.take(Log::FILE_BYTES_MAX).read_to_end(&mut content));
        let (log, is_complete) = Log::decode(&content);
        if !is_complete && !read.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::NotFound) {
            let copy = path.with_extension("damaged");
            let reason = read.map_or_else(|e| e.to_string(), |_| "it is damaged or from a newer release".to_owned());
            let copy = fs::copy(&path, &copy).map(|_| copy.display().to_string()).unwrap_or_default();
            tracing::warn!(
                path = %path.display(),
                copy,
                "cannot read the whole incident file: {reason}; continuing with the readable incidents"
            );
        }
        (Self { path, has_failed: AtomicBool::new(false) }, log)
    }

    /// Replaces the file durably. Returns false after an error.
    pub fn save(&self, log: &Log) -> bool {
        let result = replace_file(&RealDisk, &self.path, log.encode().as_bytes());
        if let (false, Err(e)) = (self.has_failed.swap(result.is_err(), Relaxed), &result) {
            tracing::warn!("cannot save the incidents, so a restart would lose the newest ones: {e}; retrying");
        }
        result.is_ok()
    }

    /// Overwrites the header. An error only makes the time of a later crash less exact.
    pub fn mark_alive(&self, log: &Log) {
        let file = File::options().write(true).open(&self.path);
        let _ = file.and_then(|file| file.write_all_at(log.encode_header().as_bytes(), 0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::history::{HOUR_INTERVAL, Point};

    const NOW: i64 = 1_800_000_000;

    fn newest_rate(history: &History) -> Option<f64> {
        history.hour.points().iter().rev().find_map(|point| Some(point.as_ref()?.requests_per_second))
    }

    fn with_point(mut history: History, requests_per_second: f64) -> History {
        // The last complete period.
        history.add(NOW - HOUR_INTERVAL, Point { requests_per_second, ..Point::default() });
        history
    }

    #[test]
    fn a_restart_reads_the_saved_history() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        let reopen = || HistoryFile::open(&path, NOW);
        let (file, history) = reopen();
        assert_eq!(file.save(&with_point(history, 5.0)).len(), 2);
        assert_eq!(fs::metadata(&path).unwrap().len(), FILE_LEN as u64);
        assert_eq!(newest_rate(&reopen().1), Some(5.0));
        // A file with an unknown format is replaced.
        for content in ["", "x", &"actd history 99\n".repeat(FILE_LEN)] {
            fs::write(&path, content).unwrap();
            let (file, history) = reopen();
            assert_eq!(newest_rate(&history), None);
            file.save(&with_point(history, 6.0));
            assert_eq!(newest_rate(&reopen().1), Some(6.0));
        }
    }

    #[test]
    fn a_failed_write_loses_no_point() {
        // Every write to this device fails, as on a full disk.
        let file = File::options().write(true).open("/dev/full").unwrap();
        let full_disk = HistoryFile { file: Some(file), has_failed: AtomicBool::new(false) };
        let mut history = with_point(History::new(NOW), 7.0);
        history.mark_saved(&full_disk.save(&history));
        assert!(full_disk.has_failed.load(Relaxed));
        assert_eq!(history.unsaved().len(), 2, "the points are written later");

        // A directory cannot be opened as a file. The server starts anyway.
        let (file, history) = HistoryFile::open(tempfile::tempdir().unwrap().path(), NOW);
        assert_eq!(newest_rate(&history), None);
        assert!(file.save(&with_point(history, 8.0)).is_empty());
    }
}
