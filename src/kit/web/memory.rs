//! The defaults that follow the size of the memory: the limit for what is held for clients, and the value cache.

use std::{fs, path::Path};

/// By default, the limit is an eighth of the available memory, but not more than this.
const DEFAULT_MAX: u64 = 512 << 20;

/// Returns the limit in bytes. `configured` is the value of `--max-client-memory-bytes`; 0 means the default.
pub fn client_memory_max(configured: u64) -> usize {
    let bytes = if configured > 0 { configured } else { (available_memory() / 8).min(DEFAULT_MAX) };
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Returns the default size of the value cache.
pub fn value_cache_bytes() -> u64 {
    Memory::read().value_cache_bytes()
}

fn available_memory() -> u64 {
    let Memory { machine, limit } = Memory::read();
    limit.unwrap_or(machine)
}

struct Memory {
    machine: u64,
    /// The lowest limit of this process's cgroup and of the groups that contain it, if it is below `machine`.
    limit: Option<u64>,
}

impl Memory {
    fn read() -> Self {
        let total = fs::read_to_string("/proc/meminfo").ok().and_then(|text| total_memory(&text));
        let machine = total.unwrap_or(DEFAULT_MAX * 8);
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let read = |path: &Path| fs::read_to_string(path).ok();
        Self { machine, limit: cgroup_limits(&groups, read).into_iter().min().filter(|limit| *limit < machine) }
    }

    /// Without a limit, other programs probably need the memory, too.
    fn value_cache_bytes(&self) -> u64 {
        let max = if self.limit.is_some() { 1 << 30 } else { 256 << 20 };
        // Whole MiB are easier to read.
        (self.limit.unwrap_or(self.machine) / 16).clamp(32 << 20, max) >> 20 << 20
    }
}

/// Parses `MemTotal` in `/proc/meminfo`.
fn total_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix(" kB")?.parse().ok().map(|kib: u64| kib << 10)
}

/// Returns the memory limits of the groups in `/proc/self/cgroup`, and of the groups that contain them.
fn cgroup_limits(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        // In a container, the path may be that on the host. Then only the root has the file.
        let path = Path::new(root).join(group.trim_start_matches('/'));
        let groups = path.ancestors().take_while(|path| path.starts_with(root));
        limits.extend(groups.filter_map(|path| read(&path.join(file))?.trim().parse::<u64>().ok()));
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smallest_limit_of_all_groups_counts() {
        let read = |path: &Path| {
            let text = match path.to_str()? {
                "/sys/fs/cgroup/pod/memory.max" => "2147483648\n",
                "/sys/fs/cgroup/pod/etcd/memory.max" => "max\n",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "1073741824\n",
                _ => return None,
            };
            Some(text.to_owned())
        };
        assert_eq!(cgroup_limits("0::/pod/etcd\n", read), [2 << 30]);
        assert_eq!(cgroup_limits("5:cpu,cpuacct:/a\n4:memory:/on/the/host\n", read), [1 << 30]);
        assert_eq!(total_memory("MemFree: 5 kB\nMemTotal:       16000 kB\n"), Some(16_000 << 10));
    }

    #[test]
    fn the_cache_gets_a_sixteenth() {
        let mib = |machine: u64, limit: Option<u64>| {
            Memory { machine: machine << 20, limit: limit.map(|mib| mib << 20) }.value_cache_bytes() >> 20
        };
        assert_eq!([256, 2_048, 64_000].map(|machine| mib(machine, None)), [32, 128, 256]);
        assert_eq!([256, 8_192, 32_000].map(|limit| mib(64_000, Some(limit))), [32, 512, 1_024]);
    }

    #[test]
    fn default_depends_on_the_memory() {
        assert_eq!(client_memory_max(5), 5);
        assert!((1 << 20..=512 << 20).contains(&client_memory_max(0)), "{}", client_memory_max(0));
    }
}
