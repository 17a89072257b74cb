//! Disks that are full or slow.

use std::{
    fs::File,
    os::unix::fs::FileExt,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::Server;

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
        self.remount(&format!("size={megabytes}m"));
    }

    pub fn limit_inodes(&self, count: u32) {
        self.remount(&format!("nr_inodes={count}"));
    }

    fn remount(&self, option: &str) {
        let options = format!("remount,{option}");
        let done = Command::new("mount").args(["-o", &options]).arg(self.0.path()).status().expect("mount runs");
        assert!(done.success());
    }
}

impl Drop for SmallFileSystem {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.0.path()).status();
    }
}

/// The time of each `fdatasync` of a server. Unlike [`SlowSyncs`], it does not slow the other system calls down.
pub struct SyncTime(File);

impl SyncTime {
    /// Takes effect at the next start of `server`, which must not be a static program.
    pub fn preload(server: &mut Server, time: Duration) -> Self {
        let [library, file] = ["syncs.so", "syncs"].map(|name| &*server.dir().join(name).display().to_string().leak());
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/syncs.c");
        let status =
            Command::new(crate::tool("cc")).args(["-std=gnu23", "-shared", "-fPIC", source, "-o", library]).status();
        assert!(status.expect("run the compiler").success());
        server.env.extend([("LD_PRELOAD", library), ("SYNC_DELAY_FILE", file)]);
        let sync_time = Self(File::create(file).expect("create a file"));
        sync_time.set(time);
        sync_time
    }

    pub fn set(&self, time: Duration) {
        self.0.write_all_at(&(time.as_micros() as u64).to_ne_bytes(), 0).expect("write the file");
    }
}

/// Delays each sync of a process by `micros`, until this value is dropped.
pub struct SlowSyncs(Child);

impl SlowSyncs {
    pub fn start(strace: &Path, server: &Server, micros: u64) -> Self {
        Self::of_file(strace, server, None, micros)
    }

    /// With a `file`, delays only the syncs of this file.
    pub fn of_file(strace: &Path, server: &Server, file: Option<&Path>, micros: u64) -> Self {
        Self::of_calls(strace, server, "fdatasync,fsync", file, micros)
    }

    /// Lets each read of the store's files hang instead.
    pub fn hanging_reads(strace: &Path, server: &Server) -> Self {
        Self::of_reads(strace, server, 120_000_000)
    }

    /// Delays each read of the store's files instead.
    pub fn of_reads(strace: &Path, server: &Server, micros: u64) -> Self {
        let hang = Self::of_calls(strace, server, "pread64", None, micros);
        crate::eventually("strace has reached all threads", || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", server.pid())).expect("the server runs");
            let mut states = threads.flatten().flat_map(|thread| std::fs::read_to_string(thread.path().join("status")));
            states.all(|state| !state.contains("TracerPid:\t0\n"))
        });
        hang
    }

    fn of_calls(strace: &Path, server: &Server, calls: &str, file: Option<&Path>, micros: u64) -> Self {
        let child = Command::new(strace)
            .args(file.iter().flat_map(|file| [Path::new("-P"), file]))
            .args(["-f", "-qq", "-e", &format!("trace={calls}"), "-o", "/dev/null"])
            .args(["-e", &format!("inject={calls}:delay_enter={micros}")])
            .args(["-p", &server.pid().to_string()])
            .stderr(Stdio::null())
            .spawn()
            .expect("run strace");
        Self(child)
    }
}

impl Drop for SlowSyncs {
    fn drop(&mut self) {
        // SIGTERM lets strace detach from the process.
        let pid = rustix::process::Pid::from_child(&self.0);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.0.wait();
    }
}
