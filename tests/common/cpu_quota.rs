//! Limits the CPU time of a running server with a cgroup, as a container's CPU limit does.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::Server;

/// The limit lasts until this is dropped.
pub struct CpuQuota {
    group: PathBuf,
    pid: u32,
}

impl CpuQuota {
    /// Lets `server` run for `cores × period` in each `period`. Needs root, and cgroup v1 or v2.
    pub fn start(server: &Server, cores: f64, period: Duration) -> io::Result<Self> {
        let (quota, period) = (period.mul_f64(cores).as_micros(), period.as_micros());
        let (root, settings) = if Path::new("/sys/fs/cgroup/cpu").exists() {
            (
                "/sys/fs/cgroup/cpu",
                vec![("cpu.cfs_period_us", period.to_string()), ("cpu.cfs_quota_us", quota.to_string())],
            )
        } else {
            ("/sys/fs/cgroup", vec![("cpu.max", format!("{quota} {period}"))])
        };
        let this = Self { group: Path::new(root).join(format!("actd-test-{}", server.pid())), pid: server.pid() };
        fs::create_dir(&this.group)?;
        for (file, value) in settings {
            fs::write(this.group.join(file), value)?;
        }
        fs::write(this.group.join("cgroup.procs"), this.pid.to_string())?;
        Ok(this)
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        let _ = fs::write(self.group.with_file_name("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.group);
    }
}
