//! Writes a large file without delaying the log, which usually shares its disk.

use std::{
    io::{self, Write},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use actd_kit::{actor::threads::Pacer, disk::Replacement};

/// While other threads commit, the writer pauses for this time after each millisecond of work.
const PAUSE: Duration = Duration::from_millis(3);
const PAUSE_TOTAL_MAX: Duration = Duration::from_secs(20);
const SYNC_BYTES: usize = 1 << 20;

/// While other threads commit, syncs the file in small chunks, and pauses. Otherwise the operating system would later
/// write the whole file at once, and each sync of the log would wait for that.
pub(super) struct PacedWriter<'a, 'b> {
    file: &'a mut Replacement<'b>,
    /// Changes with each commit.
    commits: &'a AtomicU64,
    /// The value of `commits` at the last sync.
    commits_at_sync: u64,
    unsynced_bytes: usize,
    pacer: Pacer,
}

impl<'a, 'b> PacedWriter<'a, 'b> {
    pub(super) fn new(file: &'a mut Replacement<'b>, commits: &'a AtomicU64) -> Self {
        let pacer = Pacer::new(PAUSE, PAUSE_TOTAL_MAX);
        Self { file, commits, commits_at_sync: commits.load(Relaxed), unsynced_bytes: 0, pacer }
    }
}

impl Write for PacedWriter<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let commits = self.commits.load(Relaxed);
        if self.unsynced_bytes >= SYNC_BYTES && commits != self.commits_at_sync {
            self.file.sync()?;
            self.unsynced_bytes = 0;
            self.commits_at_sync = commits;
        }
        self.pacer.step(|| commits);
        self.file.write(bytes).inspect(|written| self.unsynced_bytes += written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use actd_kit::disk::{Disk, sim::SimDisk};

    use super::*;

    #[test]
    fn chunks_are_synced_only_while_others_commit() {
        let (disk, commits) = (SimDisk::default(), AtomicU64::new(0));
        disk.create_dir(Path::new("/dir")).unwrap();
        let mut file = Replacement::begin(&disk, Path::new("/dir/a"), Path::new("/dir/b")).unwrap();
        let mut writer = PacedWriter::new(&mut file, &commits);
        let unsynced_chunks = [0, 0, 1, 1, 0].map(|new_commits| {
            commits.fetch_add(new_commits, Relaxed);
            writer.write_all(&vec![0; SYNC_BYTES]).unwrap();
            writer.unsynced_bytes / SYNC_BYTES
        });
        assert_eq!(unsynced_chunks, [1, 2, 1, 1, 2]);
    }
}
