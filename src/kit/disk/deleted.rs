//! Frees the space of deleted files in small steps.
//!
//! A file system frees a deleted file when its last descriptor is closed. If it is mounted with `discard`, this can block
//! the disk for a millisecond per MB, and each sync of the log waits meanwhile. So large files stay open while they are
//! deleted, and are then truncated step by step.
//!
//! Two rules keep this safe:
//!
//! * A file that still has a name is never truncated. The name may be a hard link in somebody's copy of the data.
//! * The deletion must be durable first. Otherwise the file could return after a power loss, without its end.
//!
//! Another process that has a deleted file open, such as `cp`, sees it shrink.
//!
//! Errors are ignored, because closing a file frees its space anyway.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{File, RealDisk, RealFile, sync_parent};

const STEP_BYTES: u64 = 1 << 20;

/// Makes a deleted file `bytes` shorter. The caller must have synced the directory after the deletion.
///
/// Returns whether to call again: false if the file is empty now, still has a name, or cannot be truncated.
pub fn shrink_if_deleted(file: &mut dyn File, bytes: u64) -> bool {
    let size = file.size().map_or(0, |size| size.saturating_sub(bytes));
    file.is_deleted() && file.set_size(size).is_ok() && size > 0
}

/// Open files that somebody will delete soon. IMPORTANT: nobody may read them after their deletion.
pub struct OldFiles {
    files: Vec<(PathBuf, RealFile)>,
    files_max: usize,
}

impl OldFiles {
    /// If there are more than `files_max` files, the oldest ones are closed.
    pub fn new(files_max: usize) -> Self {
        Self { files: Vec::new(), files_max }
    }

    /// Opens and adds a file, if it exists.
    pub fn open(&mut self, path: &Path) {
        if let Ok(file) = fs::File::options().write(true).open(path) {
            self.add(path, file);
        }
    }

    /// Adds a file that was opened for writing at `path`.
    pub fn add(&mut self, path: &Path, file: fs::File) {
        self.files.push((path.to_owned(), RealFile(file)));
        self.files.drain(..self.files.len().saturating_sub(self.files_max));
    }

    /// Removes the files that are deleted by now from the list.
    pub fn take_deleted(&mut self) -> DeletedFiles {
        DeletedFiles(self.files.extract_if(.., |(_, file)| file.is_deleted()).collect())
    }
}

#[must_use]
pub struct DeletedFiles(Vec<(PathBuf, RealFile)>);

impl DeletedFiles {
    /// Truncates each file to nothing, 1 MiB at a time, and blocks until that is done. Syncs of the log can run between
    /// two truncations.
    pub fn free(self) {
        for (path, mut file) in self.0 {
            if sync_parent(&RealDisk, &path).is_ok() {
                while shrink_if_deleted(&mut file, STEP_BYTES) {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_without_a_name_are_truncated() {
        const BYTES: u64 = 3 * STEP_BYTES + 1;
        let dir = tempfile::tempdir().unwrap();
        let mut old_files = OldFiles::new(3);
        let files = ["above the limit", "deleted", "linked", "kept"].map(|name| {
            let file = fs::File::create(dir.path().join(name)).unwrap();
            file.set_len(BYTES).unwrap();
            old_files.open(&dir.path().join(name));
            file
        });
        let sizes = || files.each_ref().map(|file| file.metadata().unwrap().len());
        old_files.open(&dir.path().join("missing"));
        fs::hard_link(dir.path().join("linked"), dir.path().join("copy")).unwrap();
        for name in ["above the limit", "deleted", "linked"] {
            fs::remove_file(dir.path().join(name)).unwrap();
        }
        old_files.take_deleted().free();
        assert_eq!(sizes(), [BYTES, 0, BYTES, BYTES]);
        fs::remove_file(dir.path().join("kept")).unwrap();
        old_files.take_deleted().free();
        assert_eq!((sizes(), old_files.files.len()), ([BYTES, 0, BYTES, 0], 1));
    }
}
