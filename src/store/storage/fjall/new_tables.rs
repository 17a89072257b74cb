//! Writes tables to the disk in small pieces while the engine creates them.
//!
//! The engine syncs a table only when it is complete. Its 64 MB then keep the disk busy for a long time, and each sync
//! of the log waits for them. The engine even blocks commits during the last sync of a merge.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    ops::Range,
    path::{Path, PathBuf},
};

const PIECE_BYTES: usize = 1 << 20;
/// Only so many of the newest tables are checked for each piece. Older ones are almost always complete.
const WATCHED_TABLES_MAX: usize = 16;

/// The tables that are added to a directory. Errors are ignored, because the engine syncs each table again, and then
/// gets the same error.
pub(super) struct NewTables {
    dir: PathBuf,
    /// Tables with lower ids are not new.
    first_id: u64,
    /// How much of each table was already passed to the disk, by the id of the table.
    passed_bytes: BTreeMap<u64, u64>,
    added_bytes: usize,
}

impl NewTables {
    pub(super) fn new(dir: PathBuf) -> Self {
        let first_id = table_ids(&dir).max().map_or(0, |id| id + 1);
        Self { dir, first_id, passed_bytes: BTreeMap::new(), added_bytes: 0 }
    }

    /// Counts a row that is written. Returns true if another piece is complete.
    pub(super) fn add_row(&mut self, bytes: usize) -> bool {
        self.added_bytes += bytes;
        self.added_bytes >= PIECE_BYTES
    }

    /// Waits until the disk has all that was written so far. So the writer leaves time to other users of the disk.
    pub(super) fn sync(&mut self) {
        self.for_each_new_part(|table, _| _ = table.sync_data());
    }

    /// Lets the disk begin to write, and does not wait for it.
    pub(super) fn begin_sync(&mut self) {
        // On Linux, this advice starts the write. The pages stay in the cache, because they are not written yet.
        #[cfg(target_os = "linux")]
        self.for_each_new_part(|table, part| {
            let length = std::num::NonZeroU64::new(part.end - part.start);
            _ = rustix::fs::fadvise(table, part.start, length, rustix::fs::Advice::DontNeed);
        });
    }

    fn for_each_new_part(&mut self, visit: impl Fn(&File, Range<u64>)) {
        self.added_bytes = 0;
        for id in table_ids(&self.dir).filter(|id| *id >= self.first_id) {
            let path = self.dir.join(id.to_string());
            let Ok(end) = fs::metadata(&path).map(|file| file.len()) else { continue };
            let start = self.passed_bytes.insert(id, end).unwrap_or(0);
            if start < end
                && let Ok(table) = File::open(path)
            {
                visit(&table, start..end);
            }
        }
        while self.passed_bytes.len() > WATCHED_TABLES_MAX {
            self.first_id = self.passed_bytes.pop_first().map_or(self.first_id, |(id, _)| id + 1);
        }
    }
}

fn table_ids(dir: &Path) -> impl Iterator<Item = u64> + use<> {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.file_name().to_str()?.parse().ok())
}
