//! Limits the memory of a server with a cgroup, as a container's memory limit does.

use std::{
    fs,
    path::{Path, PathBuf},
};

use crate::Server;

/// Drop this after its server.
pub struct MemoryLimit {
    group: PathBuf,
}

impl MemoryLimit {
    /// Takes effect at the next start of `server`. Needs root, and cgroup v1 or v2.
    pub fn prepare(server: &mut Server, mib: u64) -> Self {
        let groups = fs::read_to_string("/proc/self/cgroup").expect("read the cgroups");
        let own_group_v1 = groups.lines().find_map(|line| line.split_once(":memory:/")).map(|(_, path)| path);
        let (parent, limit_file) = match own_group_v1 {
            Some(path) => (Path::new("/sys/fs/cgroup/memory").join(path), "memory.limit_in_bytes"),
            None => ("/sys/fs/cgroup".into(), "memory.max"),
        };
        let group = parent.join(format!("actd-test-{}-{}", std::process::id(), server.client_port));
        fs::create_dir(&group).expect("cannot create a cgroup; run the test as root");
        fs::write(group.join(limit_file), (mib << 20).to_string()).expect("set the limit");
        let join_and_run = r#"echo $$ > "$0/cgroup.procs" && exec "$@""#;
        server.start_through(Path::new("sh"), &["-c", join_and_run, &group.to_string_lossy()]);
        Self { group }
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.group);
    }
}
