//! Measures the threads of a server, and the disk.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use common::Server;

use crate::comparison::disk_bytes;

/// The name and the CPU time of each thread, by its id.
pub struct ThreadTimes(BTreeMap<std::ffi::OsString, (String, Duration)>);

impl ThreadTimes {
    pub fn read(pid: u32) -> Self {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the server is running").flatten();
        let read = |thread: fs::DirEntry| {
            let [name, times] = ["comm", "schedstat"].map(|file| fs::read_to_string(thread.path().join(file)).ok());
            let time = Duration::from_nanos(times?.split(' ').next()?.parse().ok()?);
            Some((thread.file_name(), (name?.trim().to_owned(), time)))
        };
        Self(threads.filter_map(read).collect())
    }

    /// Returns the time since `before` for each name, without the threads that have ended meanwhile.
    pub fn since(&self, before: &Self) -> BTreeMap<String, Duration> {
        let mut by_name = BTreeMap::<_, Duration>::new();
        for (id, (name, time)) in &self.0 {
            *by_name.entry(name.clone()).or_default() +=
                time.saturating_sub(before.0.get(id).map_or_else(Duration::default, |old| old.1));
        }
        by_name
    }
}

/// Space that the member uses on disk, without its log.
pub fn store_bytes(member: &Server) -> f64 {
    let dir = member.data_dir().join("member");
    disk_bytes(&dir).saturating_sub(disk_bytes(&dir.join("wal"))) as f64
}

/// Syncs a small file all the time, to tell stalls of the disk from those of the server. Has the longest time in µs.
pub struct DiskProbe(Arc<AtomicU64>);

impl DiskProbe {
    #[allow(clippy::disallowed_methods)]
    pub fn start(dir: &Path) -> Self {
        let (file, longest) = (tempfile::tempfile_in(dir).expect("create a file"), Arc::<AtomicU64>::default());
        let shared = Arc::downgrade(&longest);
        thread::spawn(move || {
            while let Some(longest) = shared.upgrade() {
                let start = Instant::now();
                file.write_all_at(b"probe", 0).and_then(|()| file.sync_data()).expect("the disk works");
                longest.fetch_max(start.elapsed().as_micros() as u64, Relaxed);
                thread::sleep(Duration::from_millis(50));
            }
        });
        Self(longest)
    }

    pub fn take_longest(&self) -> Duration {
        Duration::from_micros(self.0.swap(0, Relaxed))
    }
}
