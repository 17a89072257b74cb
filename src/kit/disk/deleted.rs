//! Frees the space of deleted files in small steps.
//!
//! A file system frees a deleted file when its last descriptor is closed. If it is mounted with `discard`, this can
//! block the disk for a millisecond per MB, and each sync of the log waits meanwhile. So large files stay open while
//! they are deleted, and are then truncated step by step.
//!
//! Two rules keep this safe:
//!
//! * A file that still has a name is never truncated. The name may be a hard link in somebody's copy of the data.
//! * The deletion must be durable first. Otherwise the file could return after a power loss, without its end.
//!
//! Another process that has a deleted file open, such as `cp`, sees it shrink.
//!
//! Errors are ignored, because closing a file frees its space anyway.

use std::{fs, io, path::Path};

use super::{File, RealDisk, RealFile, sync_parent};

const STEP_BYTES: u64 = 1 << 20;

/// Makes a deleted file `bytes` shorter. The caller must have synced the directory after the deletion.
///
/// Returns whether to call again: false if the file is empty now, still has a name, or cannot be truncated.
pub fn shrink_if_deleted(file: &mut dyn File, bytes: u64) -> bool {
    let size = file.size().map_or(0, |size| size.saturating_sub(bytes));
    file.is_deleted() && file.set_size(size).is_ok() && size > 0
}

/// Lets `delete` remove or replace the file at `path`, and then frees its space 1 MiB at a time. Syncs of the log can
/// run between two steps. IMPORTANT: nobody may read the file after its deletion.
pub fn delete_slowly(path: &Path, delete: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let file = fs::File::options().write(true).open(path);
    delete()?;
    if let Ok(mut file) = file.map(RealFile)
        && sync_parent(&RealDisk, path).is_ok()
    {
        while shrink_if_deleted(&mut file, STEP_BYTES) {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_without_a_name_are_truncated() {
        const BYTES: u64 = 3 * STEP_BYTES + 1;
        let dir = tempfile::tempdir().unwrap();
        let sizes = ["deleted", "linked", "kept"].map(|name| {
            let path = dir.path().join(name);
            let file = fs::File::create(&path).unwrap();
            file.set_len(BYTES).unwrap();
            let delete = || match name {
                "deleted" => fs::remove_file(&path),
                "linked" => fs::hard_link(&path, dir.path().join("copy")).and_then(|()| fs::remove_file(&path)),
                _ => Ok(()),
            };
            delete_slowly(&path, delete).unwrap();
            file.metadata().unwrap().len()
        });
        assert_eq!(sizes, [0, BYTES, BYTES]);
    }
}
