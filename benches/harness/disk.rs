//! A disk that can stand still: a file system in a file, which Linux can freeze.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// Size of the file. It has holes, so it needs less space.
const BYTES: u64 = 2 << 30;

pub struct Disk {
    image: PathBuf,
    mounted_at: PathBuf,
}

impl Disk {
    /// Creates a file system and mounts it at `path`. Returns `None` if this is not allowed here.
    pub fn mount(path: PathBuf) -> Option<Self> {
        fs::create_dir_all(&path).expect("create the mount point");
        let image = path.with_extension("disk");
        fs::File::create(&image).and_then(|file| file.set_len(BYTES)).expect("create the file");
        let disk = Self { image, mounted_at: path };
        let is_mounted = run("mkfs.ext4", &["-q".as_ref(), "-F".as_ref(), &disk.image])
            && run("mount", &["-o".as_ref(), "loop".as_ref(), &disk.image, &disk.mounted_at]);
        is_mounted.then_some(disk)
    }

    /// Lets all writes wait until [`Self::unfreeze`].
    pub fn freeze(&self) {
        assert!(run("fsfreeze", &["-f".as_ref(), &self.mounted_at]), "cannot freeze the disk");
    }

    /// Leaves only a little space, until [`Self::free`].
    pub fn fill(&self) {
        const LEFT_BYTES: u64 = 32 << 20;
        let space = rustix::fs::statvfs(&self.mounted_at).expect("the disk is mounted");
        let length = (space.f_bfree * space.f_frsize - LEFT_BYTES).to_string();
        let ballast = self.mounted_at.join("ballast");
        assert!(run("fallocate", &["-l".as_ref(), length.as_ref(), &ballast]), "cannot fill the disk");
    }

    pub fn free(&self) {
        fs::remove_file(self.mounted_at.join("ballast")).expect("the disk was filled");
    }

    pub fn unfreeze(&self) {
        run("fsfreeze", &["-u".as_ref(), &self.mounted_at]);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        run("umount", &["-l".as_ref(), &self.mounted_at]);
        let _ = fs::remove_file(&self.image);
        // The directory of the server could not be removed while this file system was mounted in it.
        let _ = fs::remove_dir(&self.mounted_at);
        let _ = self.mounted_at.parent().map(fs::remove_dir);
    }
}

/// Runs a program. Returns whether it succeeded.
fn run(program: &str, args: &[&Path]) -> bool {
    let status = Command::new(program).args(args).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}
