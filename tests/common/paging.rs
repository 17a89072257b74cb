//! Takes the program of a running server out of memory again and again, as a machine does that is short of it.

use std::{
    fs,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::Server;

const INTERVAL: Duration = Duration::from_secs(1);
/// The server may read so often in each second, so that a page fault takes as long as on a busy disk.
const READS_PER_SECOND: u32 = 500;

/// The pages are taken away until this is dropped.
pub struct PagedOut {
    group: PathBuf,
    pid: u32,
    _stop: mpsc::Sender<()>,
}

impl PagedOut {
    /// `program` must be on a disk, and only `server` may run it. Needs root and cgroup v1.
    pub fn start(server: &Server, program: &Path) -> Self {
        let (pid, device) = (server.pid(), fs::metadata(program).expect("the program exists").dev());
        let group = PathBuf::from(format!("/sys/fs/cgroup/blkio/actd-test-{pid}"));
        let limit = format!("{}:{} {READS_PER_SECOND}", libc::major(device), libc::minor(device));
        fs::create_dir(&group).expect("needs root and cgroup v1");
        fs::write(group.join("blkio.throttle.read_iops_device"), limit).expect("the program is on a whole disk");
        fs::write(group.join("cgroup.procs"), pid.to_string()).expect("move the server");

        let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("the server runs");
        let address = |text| usize::from_str_radix(text, 16).expect("an address");
        let ranges = maps.lines().filter(|line| line.ends_with(&*program.to_string_lossy())).filter_map(|line| {
            let (start, end) = line.split(' ').next()?.split_once('-')?;
            Some(address(start)..address(end))
        });
        let ranges = Vec::from_iter(ranges);
        let process =
            pidfd_open(Pid::from_raw(pid as i32).expect("a pid"), PidfdFlags::empty()).expect("the server runs");
        let (stop, stopped) = mpsc::channel();
        thread::spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for range in &ranges {
                    let pages = libc::iovec { iov_base: range.start as *mut _, iov_len: range.len() };
                    // SAFETY: The call reads only `pages` in this process. The addresses in it belong to the server.
                    unsafe {
                        libc::syscall(libc::SYS_process_madvise, process.as_raw_fd(), &pages, 1, libc::MADV_PAGEOUT, 0)
                    };
                }
            }
        });
        Self { group, pid, _stop: stop }
    }
}

impl Drop for PagedOut {
    fn drop(&mut self) {
        let _ = fs::write(self.group.with_file_name("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.group);
    }
}
