//! The file system behind the traits [`Disk`] and [`File`], for the log and for files that are replaced atomically
//! ([`replace_file`], [`Replacement`]).
//!
//! [`RealDisk`] uses the real file system. [`sim::SimDisk`] keeps its files in memory and can
//! simulate the loss of unsynced data. Writes and syncs return their duration, so that the log itself needs no clock.

mod deleted;
mod replace;
pub mod sim;

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt},
    path::Path,
    time::Duration,
};

pub use deleted::{delete_slowly, shrink_if_deleted};
pub use replace::{Replacement, replace_file, sync_parent};

/// Mode of [`Disk::open`]. The file is always readable and writable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// The file must exist.
    Existing,
    /// The file is created with mode 0600, or truncated if it exists.
    Create,
}

/// The operations of a file system.
pub trait Disk: Send + Sync {
    /// Returns the names in the directory, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates the directory and missing parents with mode 0700, and makes their names durable.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Removes the directory with its content. Succeeds if the directory does not exist.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>>;

    /// Renames a file or directory. A directory can only replace an empty directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Makes the names of all files in the directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Returns the free space of the file system that has this directory, or `u64::MAX` if it is unknown.
    fn free_bytes(&self, _dir: &Path) -> u64 {
        u64::MAX
    }
}

/// An open file. Dropping it releases its lock.
pub trait File: Send {
    fn size(&self) -> io::Result<u64>;

    /// Whether no directory contains the file anymore.
    fn is_deleted(&self) -> bool;

    /// Reads bytes until the buffer is full or the file ends. Returns the number of bytes read.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;

    /// Writes all bytes, starting at `offset`. Returns how long the write took.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<Duration>;

    fn set_size(&mut self, size: u64) -> io::Result<()>;

    /// Extends the file with zeros to at least `size` and allocates its disk blocks, so that later syncs need not write
    /// file metadata. If there is not enough space, returns false and changes nothing.
    fn preallocate(&mut self, size: u64) -> io::Result<bool>;

    /// Makes the content and size of the file durable. Returns how long the sync took.
    fn sync(&mut self) -> io::Result<Duration>;

    /// Tries to lock the file exclusively. Returns false if another process has locked it.
    fn try_lock(&mut self) -> io::Result<bool>;
}

/// The size of a file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// `None` if the file system does not count its inodes.
    pub free_inodes: Option<u64>,
}

impl Space {
    /// Returns how much can be written to new files. This is less than the free space if inodes are short.
    pub fn usable_bytes(&self) -> u64 {
        /// A checkpoint creates this many small files, whatever its size.
        const SPARE_INODES: u64 = 16;
        /// A piece of the store has 8 MiB, and comes with a manifest.
        const BYTES_PER_INODE: u64 = 4 << 20;
        let in_files = |inodes: u64| inodes.saturating_sub(SPARE_INODES).saturating_mul(BYTES_PER_INODE);
        self.free_inodes.map_or(u64::MAX, in_files).min(self.free_bytes)
    }
}

/// Measures the file system that has `path`.
pub fn space(path: &Path) -> io::Result<Space> {
    if let Some(machine) = crate::sim::machine() {
        return Ok(machine.disk_space());
    }
    let disk = rustix::fs::statvfs(path)?;
    Ok(Space {
        total_bytes: disk.f_blocks * disk.f_frsize,
        free_bytes: disk.f_bavail * disk.f_frsize,
        free_inodes: (disk.f_files > 0).then_some(disk.f_favail),
    })
}

#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn free_bytes(&self, dir: &Path) -> u64 {
        space(dir).map_or(u64::MAX, |space| space.usable_bytes())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            // Names that are not UTF-8 cannot belong to the log.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let parent = match dir.parent() {
            None => return Ok(()),
            Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
            Some(parent) => parent,
        };
        if !parent.exists() {
            self.create_dir(parent)?;
        }
        match fs::DirBuilder::new().mode(0o700).create(dir) {
            Ok(()) => self.sync_dir(parent),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        match fs::remove_dir_all(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let create = mode == OpenMode::Create;
        let file =
            fs::OpenOptions::new().read(true).write(true).create(create).truncate(create).mode(0o600).open(path)?;
        Ok(Box::new(RealFile(file)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        fs::File::open(dir)?.sync_all()
    }
}

struct RealFile(fs::File);

impl Drop for RealFile {
    /// Releases the lock explicitly. Closing the file is not enough: a child process that was just forked may still
    /// have a copy of the file descriptor.
    fn drop(&mut self) {
        // An error is ignored, because closing the file usually releases the lock, too.
        let _ = unlock(&self.0);
    }
}

impl File for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn is_deleted(&self) -> bool {
        self.0.metadata().is_ok_and(|file| file.nlink() == 0)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut bytes_read = 0;
        while bytes_read < buffer.len() {
            match self.0.read_at(&mut buffer[bytes_read..], offset + bytes_read as u64) {
                Ok(0) => break,
                Ok(count) => bytes_read += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(bytes_read)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<Duration> {
        measure_duration(|| self.0.write_all_at(bytes, offset))
    }

    fn set_size(&mut self, size: u64) -> io::Result<()> {
        self.0.set_len(size)
    }

    fn preallocate(&mut self, size: u64) -> io::Result<bool> {
        use rustix::{fs::FallocateFlags, io::Errno};
        let old_size = self.size()?;
        if old_size >= size {
            return Ok(true);
        }
        match rustix::fs::fallocate(&self.0, FallocateFlags::empty(), 0, size) {
            Ok(()) => Ok(true),
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => self.0.set_len(size).map(|()| true),
            Err(Errno::NOSPC | Errno::DQUOT | Errno::FBIG) => {
                // Releases the blocks that were allocated before space ran out.
                self.0.set_len(old_size)?;
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn sync(&mut self) -> io::Result<Duration> {
        // This is `fdatasync`. It syncs the size of the file, but not its timestamps.
        measure_duration(|| self.0.sync_data())
    }

    fn try_lock(&mut self) -> io::Result<bool> {
        try_lock(&self.0)
    }
}

/// Locks the file with an OFD lock ("open file description" lock), because etcd and its tools use this kind of lock.
#[cfg(target_os = "linux")]
fn try_lock(file: &fs::File) -> io::Result<bool> {
    match set_lock(file, libc::F_WRLCK) {
        Ok(()) => Ok(true),
        Err(error) => match error.raw_os_error() {
            Some(libc::EAGAIN | libc::EACCES) => Ok(false),
            // The kernel or the file system does not support OFD locks.
            Some(libc::EINVAL | libc::ENOSYS) => try_flock(file),
            _ => Err(error),
        },
    }
}

#[cfg(target_os = "linux")]
fn unlock(file: &fs::File) -> io::Result<()> {
    set_lock(file, libc::F_UNLCK)
}

/// Sets the OFD lock of the whole file to `kind`.
#[cfg(target_os = "linux")]
fn set_lock(file: &fs::File, kind: libc::c_int) -> io::Result<()> {
    use std::os::fd::AsRawFd;

    let whole_file = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    // SAFETY: the descriptor is open for as long as `file` is borrowed, and this command only reads the `flock`
    // structure behind the pointer, which outlives the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const whole_file) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(not(target_os = "linux"))]
fn try_lock(file: &fs::File) -> io::Result<bool> {
    try_flock(file)
}

#[cfg(not(target_os = "linux"))]
fn unlock(file: &fs::File) -> io::Result<()> {
    Ok(rustix::fs::flock(file, rustix::fs::FlockOperation::Unlock)?)
}

fn try_flock(file: &fs::File) -> io::Result<bool> {
    match rustix::fs::flock(file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[allow(clippy::disallowed_methods, reason = "the log gets the time only from here")]
fn measure_duration(work: impl FnOnce() -> io::Result<()>) -> io::Result<Duration> {
    let start = std::time::Instant::now();
    work()?;
    Ok(start.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copied_descriptor_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let open = || RealFile(fs::OpenOptions::new().create(true).append(true).open(&path).unwrap());
        let mut first = open();
        assert!(first.try_lock().unwrap());
        assert!(!open().try_lock().unwrap(), "the file is locked");
        // A forked process has a copy of the descriptor until it executes its own program.
        let copy = first.0.try_clone().unwrap();
        drop(first);
        assert!(open().try_lock().unwrap(), "the lock was released");
        drop(copy);
    }
}
