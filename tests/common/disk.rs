//! A disk that tests can fill.

use std::process::Command;

/// A small file system for the test of a full disk. Only root can mount one.
pub struct SmallFileSystem(pub tempfile::TempDir);

impl SmallFileSystem {
    pub fn new(megabytes: u32) -> Self {
        let dir = tempfile::tempdir().expect("create a directory");
        let size = format!("size={megabytes}m");
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(dir.path()).output();
        assert!(mount.is_ok_and(|output| output.status.success()), "cannot mount a file system; run the test as root");
        Self(dir)
    }

    pub fn grow(&self, megabytes: u32) {
        let size = format!("remount,size={megabytes}m");
        let done = Command::new("mount").args(["-o", &size]).arg(self.0.path()).status().expect("mount runs");
        assert!(done.success());
    }
}

impl Drop for SmallFileSystem {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.0.path()).status();
    }
}
