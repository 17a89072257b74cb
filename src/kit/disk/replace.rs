//! Replaces a file atomically: writes a temporary file, syncs it, renames it, and syncs the directory.
//!
//! After an error or a power loss, the file has either its old or its new content. An error does not tell which,
//! because the last sync can fail after the rename. Only one caller at a time may replace the same file.

use std::{
    io::{self, Write},
    path::Path,
};

use super::{Disk, File, OpenMode};

/// Creates or replaces a file. The change is durable when this function succeeds, and so are earlier renames in the
/// same directory. The temporary file has the extension `new`.
pub fn replace_file(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut replacement = Replacement::begin(disk, path, &temporary)?;
    replacement.write_all(content)?;
    replacement.finish()
}

/// Makes the creation, renaming or deletion of `path` durable.
pub fn sync_parent(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    disk.sync_dir(&path.with_file_name("."))
}

/// The steps of [`replace_file`], for callers that write in chunks or have work to do before the rename.
pub struct Replacement<'a> {
    disk: &'a dyn Disk,
    path: &'a Path,
    temporary: &'a Path,
    file: Box<dyn File>,
    written_bytes: u64,
    is_renamed: bool,
}

impl<'a> Replacement<'a> {
    /// Creates the file `temporary`, or truncates one that a crash has left. It must be in the same directory as
    /// `path`.
    pub fn begin(disk: &'a dyn Disk, path: &'a Path, temporary: &'a Path) -> io::Result<Self> {
        assert_ne!(path, temporary, "the temporary file needs a name of its own");
        let file = disk.open(temporary, OpenMode::Create)?;
        Ok(Self { disk, path, temporary, file, written_bytes: 0, is_renamed: false })
    }

    /// Syncs the bytes that were written so far.
    pub fn sync(&mut self) -> io::Result<()> {
        self.file.sync().map(drop)
    }

    /// Replaces the file durably.
    pub fn finish(mut self) -> io::Result<()> {
        self.sync()?;
        self.rename()?;
        sync_parent(self.disk, self.path)
    }

    /// Replaces the file, but a power loss may damage it. Only for files that are checked and can be rebuilt.
    pub fn finish_without_sync(mut self) -> io::Result<()> {
        self.rename()
    }

    fn rename(&mut self) -> io::Result<()> {
        self.disk.rename(self.temporary, self.path).inspect(|()| self.is_renamed = true)
    }
}

impl Write for Replacement<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(self.written_bytes, bytes)?;
        self.written_bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Replacement<'_> {
    fn drop(&mut self) {
        if !self.is_renamed {
            // If the disk is full, the incomplete file would take the space that the next start needs.
            let _ = self.disk.remove_file(self.temporary);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::{Fault, SimDisk};

    // Several sectors each, so that a write can be torn.
    const OLD: &[u8] = &[b'o'; 3_000];
    const NEW: &[u8] = &[b'n'; 2_000];

    fn path() -> &'static Path {
        Path::new("/dir/file.json")
    }

    fn disk_with_old_file() -> SimDisk {
        let disk = SimDisk::default();
        disk.create_dir(Path::new("/dir")).unwrap();
        disk.write(path(), OLD).unwrap();
        disk
    }

    #[test]
    fn a_failed_step_leaves_a_complete_file() {
        // The second sync is for the directory, after the rename.
        let steps = [
            (Fault::Create, 1, OLD),
            (Fault::Write, 1, OLD),
            (Fault::Sync, 1, OLD),
            (Fault::Rename, 1, OLD),
            (Fault::Sync, 2, NEW),
        ];
        for (fault, nth, expected) in steps {
            for seed in 0..20 {
                let disk = disk_with_old_file();
                disk.plan_fault(fault, nth);
                assert!(replace_file(&disk, path(), NEW).is_err(), "{fault:?} {nth}");
                assert_eq!(disk.read(path()).unwrap(), expected, "{fault:?} {nth}");
                assert_eq!(disk.list(Path::new("/dir")).unwrap(), ["file.json"], "{fault:?} {nth}");
                disk.crash(seed);
                let content = disk.read(path()).unwrap();
                assert!(content == OLD || content == expected, "{fault:?} {nth}, seed {seed}");
            }
        }
    }

    #[test]
    fn a_replaced_file_survives_a_power_loss() {
        for seed in 0..20 {
            let disk = disk_with_old_file();
            // An earlier crash has left a longer temporary file.
            disk.write(Path::new("/dir/file.new"), OLD).unwrap();
            replace_file(&disk, path(), NEW).unwrap();
            disk.crash(seed);
            assert_eq!(disk.read(path()).unwrap(), NEW, "seed {seed}");
        }
    }
}
