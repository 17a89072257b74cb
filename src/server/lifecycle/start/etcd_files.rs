//! Imports the data directory of an etcd member: copies its database into a new store. The write-ahead log has the same
//! format, so this member continues to use it.
//!
//! The copy is complete and synced before anything else is written. If the import is interrupted, the next start begins
//! it again. etcd's database is never changed.

use std::{
    fs::File,
    io,
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_replica::{
    snapshot::{self, bbolt::Source, import},
    wal::{self, ReadLog},
};
use actd_store::storage::StoreDir;
use anyhow::{Context, bail};
use rustix::fs::{FlockOperation, flock};

use super::{data::last_entry, waiting::Waiting};

const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Imports the database `member/snap/db` if this file exists and the member has no store yet.
/// `log` is `None` if the member has no write-ahead log.
pub(crate) fn import(
    data_dir: &Path,
    log: Option<&wal::Options>,
    stores: &StoreDir,
    waiting: &Waiting,
) -> anyhow::Result<()> {
    let path = data_dir.join("member/snap/db");
    if stores.current_name()?.is_some() || !path.try_exists()? {
        return Ok(());
    }
    let shown_path = path.display();
    let Some(log) = log else {
        bail!(
            "{shown_path} is the database of an etcd member, but its WAL is missing; put the WAL back, or make a new \
             data directory from the database with actdctl snapshot restore --skip-hash-check"
        );
    };
    let file = File::open(&path).with_context(|| format!("cannot open {shown_path}"))?;
    if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
        bail!("{shown_path} is in use by another process; stop etcd first");
    }
    let (last_index, _) = last_entry(ReadLog::new(log.clone())?.recovered());
    let (began, bytes) = (Instant::now(), file.metadata()?.len());
    tracing::info!(database = %shown_path, bytes, "importing etcd's data");
    waiting.set("it is importing etcd's data");
    let source =
        DatabaseFile { file: file.try_clone()?, bytes, bytes_read: AtomicU64::new(0), last_report: Mutex::new(began) };
    let imported = match import::prepare_store(Box::new(source), stores, None) {
        Err(snapshot::Error::NoIndex) => {
            // The database belongs to an etcd 3.4 member that was stopped before it had applied its first request.
            tracing::info!("the database has no data yet; applying the whole WAL instead");
            return Ok(());
        }
        imported => imported.with_context(|| format!("cannot import {shown_path}"))?,
    };
    // etcd can apply an entry before its log has it. Keep no copy of such a database, because etcd will change it.
    if imported.index > last_index {
        import::discard(stores, imported.index)?;
        bail!(
            "cannot import {shown_path}: it has applied entry {}, but the write-ahead log ends at entry {last_index}. \
             This can happen when etcd crashes. Start etcd once on this data directory, together with the other members \
             of its cluster. When `etcdctl endpoint health` succeeds, stop it cleanly, and try again",
            imported.index
        );
    }
    import::make_current(stores, imported.index)?;
    tracing::info!(
        index = imported.index,
        took = ?began.elapsed(),
        "imported etcd's data; its database is no longer used; keep it only if you may want to return to etcd"
    );
    Ok(())
}

/// The database file of etcd. Regularly logs how much of it has been read.
struct DatabaseFile {
    file: File,
    bytes: u64,
    bytes_read: AtomicU64,
    last_report: Mutex<Instant>,
}

impl Source for DatabaseFile {
    fn size(&self) -> io::Result<u64> {
        Source::size(&self.file)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let bytes_read = self.bytes_read.fetch_add(buffer.len() as u64, Relaxed);
        let mut last_report = self.last_report.lock().unwrap_or_else(PoisonError::into_inner);
        if last_report.elapsed() >= REPORT_INTERVAL {
            *last_report = Instant::now();
            tracing::info!(percent = (100 * bytes_read / self.bytes.max(1)).min(99), "importing etcd's data");
        }
        Source::read_exact_at(&self.file, buffer, offset)
    }
}
