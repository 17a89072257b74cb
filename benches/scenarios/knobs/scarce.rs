//! A volume with few IOPS and a narrow link, both made by the kernel. They need root.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::{self, Command},
    thread,
};

/// Limits the writes of this process and its new children to one disk, until it is dropped.
pub struct WriteLimit {
    group: PathBuf,
    previous: PathBuf,
}

impl WriteLimit {
    /// `path` is on the disk.
    pub fn new(path: &Path, per_second: usize) -> Option<Self> {
        let device = fs::metadata(path).ok()?.dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let (root, controller, file, limit) = if Path::new("/sys/fs/cgroup/blkio").exists() {
            ("/sys/fs/cgroup/blkio", ":blkio:", "blkio.throttle.write_iops_device", per_second.to_string())
        } else {
            ("/sys/fs/cgroup", "0::", "io.max", format!("wiops={per_second}"))
        };
        let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
        let previous = format!("{root}{}", groups.lines().find_map(|line| line.split_once(controller))?.1);
        let group = Path::new(root).join(format!("actd-bench-{}", process::id()));
        fs::create_dir(&group).ok()?;
        let this = Self { group, previous: previous.into() };
        fs::write(this.group.join(file), format!("{device} {limit}")).ok()?;
        fs::write(this.group.join("cgroup.procs"), process::id().to_string()).ok().map(|()| this)
    }
}

impl Drop for WriteLimit {
    fn drop(&mut self) {
        let _ = fs::write(self.previous.join("cgroup.procs"), process::id().to_string());
        let _ = fs::remove_dir(&self.group);
    }
}

/// Runs `work` on a thread with a network of its own. The threads and processes that it starts share this network.
pub fn in_own_network<T: Send>(work: impl FnOnce() -> Option<T> + Send) -> Option<T> {
    let run = || {
        // SAFETY: The call accesses no memory.
        (unsafe { libc::unshare(libc::CLONE_NEWNET) } == 0).then_some(())?;
        command("ip link set lo up mtu 1500").and_then(|()| work())
    };
    thread::scope(|scope| scope.spawn(run).join().expect("the measurement does not panic"))
}

/// Lets all packets of the network of [`in_own_network`] pass one link, with a queue of 50 ms.
pub fn narrow_link(megabits_per_second: usize) -> Option<()> {
    command(&format!("tc qdisc add dev lo root tbf rate {megabits_per_second}mbit burst 64k latency 50ms"))
}

fn command(line: &str) -> Option<()> {
    let (program, args) = line.split_once(' ')?;
    Command::new(program).args(args.split(' ')).status().ok()?.success().then_some(())
}
