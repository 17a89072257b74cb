//! Looks at `--backup-url` before a cluster is created. A backup there shows that the cluster has existed, and that all
//! its members have lost their data. Its cluster id does not matter, because a restore changes it, and so does another
//! number of pods in Kubernetes.

use std::time::{Duration, Instant};

use actd_config::Config;
use actd_kit::actor::jobs;
use actd_replica::backup::{self, catalog::SeriesId, target::Target};
use actd_store::cluster::first_start::Backup;
use anyhow::Context;

/// A backup that cannot be read delays the creation of a cluster by this time.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// The backup is read again after this time, because an operator may delete it while the member waits.
const READ_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct EarlierBackup {
    /// The thread that reads the backup ends when this is dropped.
    results: flume::Receiver<Result<Vec<SeriesId>, backup::Error>>,
    /// The last result that was no error.
    series: Option<Vec<SeriesId>>,
    error: String,
    abandoned: String,
    began: Instant,
}

impl EarlierBackup {
    pub(crate) fn read(config: &Config) -> anyhow::Result<Self> {
        let (results_tx, results) = flume::bounded(1);
        let url = config.backup().map_err(anyhow::Error::msg)?.map(|(url, _)| url);
        if let Some(url) = &url {
            // Names are not encrypted, so no key is needed.
            let target = Target::new(url, None)?;
            let read = move || {
                while jobs::block_on(results_tx.send_async(series_with_data(&target))).is_ok() {
                    jobs::sleep(READ_INTERVAL);
                }
            };
            // The libraries for buckets panic on some invalid settings. The backup then counts as unreachable.
            jobs::start_thread("backup-check", read).context("cannot start a thread")?;
        }
        let (error, abandoned) = ("no response".to_owned(), config.backup_abandoned.clone());
        Ok(Self { results, series: url.is_none().then(Vec::new), error, abandoned, began: Instant::now() })
    }

    pub(crate) fn state(&mut self) -> Backup {
        match self.results.try_recv() {
            Ok(Ok(series)) => self.series = Some(series),
            Ok(Err(e)) => self.error = e.to_string(),
            Err(_) => {}
        }
        if self.series.is_none() && self.began.elapsed() >= READ_TIMEOUT {
            tracing::warn!("cannot check whether --backup-url has a backup: {}; continuing", self.error);
            self.series = Some(Vec::new());
        }
        let Some(series) = &self.series else { return Backup::NotReadYet };
        match series.iter().max().map(SeriesId::to_string) {
            Some(newest) if newest != self.abandoned => Backup::NewestSeries(newest),
            _ => Backup::Nothing,
        }
    }
}

/// Returns the series that have a base. The directories of deleted series can still exist.
fn series_with_data(target: &Target) -> Result<Vec<SeriesId>, backup::Error> {
    let mut found = Vec::new();
    for series in target.series_ids()? {
        if !target.list(&format!("{series}/bases"))?.is_empty() {
            found.push(series);
        }
    }
    Ok(found)
}
