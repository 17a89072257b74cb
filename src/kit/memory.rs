//! The memory limit of this process, and all that follows from it. The limit is that of the cgroup, or else the
//! machine's memory. It is read once, at the start.
//!
//! These mechanisms keep a member within its limit:
//!
//! | mechanism | purpose | place |
//! |---|---|---|
//! | buffers and caches shrink below 1 GiB | bounds what queues inside the member | [`buffer_bytes`] |
//! | freed memory is returned at once below 1 GiB | keeps the allocator from hoarding it | [`configure_allocator`] |
//! | the memory for clients is divided into shares | bounds requests and watchers | [`crate::web::clients`] |
//! | large responses wait at gates | bounds what clients have not read | `web::clients::unread`, `admission::responses` |
//! | a large request reserves free memory | refuses a read or write that cannot fit | [`FreeMemory`] |
//! | a compacted list drops its rows | frees them when memory is short | `node::read::kept_rows` |
//! | the need is computed from the data | warns before a deletion, snapshot or start cannot fit | `store::memory_need` |
//!
//! All of them are local, and no result of the applier depends on them.

use std::{fs, path::Path, sync::LazyLock, time::Duration};

use actd_client::admin::limits::format_bytes;

use crate::actor::{Permit, gate::Reservations};

/// The most memory that clients get by default.
const CLIENT_MEMORY_MAX: u64 = 512 << 20;
/// From this limit on, clients get a quarter of it. Below, they get an eighth, because the member needs the rest.
const CLIENT_QUARTER_LIMIT: u64 = 512 << 20;
/// From this limit on, buffers have their usual sizes.
const FULL_BUFFERS_LIMIT: u64 = 1 << 30;
/// Below this limit, buffers shrink no further, because they must hold a few requests.
const SMALLEST_BUFFERS_LIMIT: u64 = 64 << 20;
/// A request up to this size needs no reservation. Gates limit how many of them run at a time.
pub const SMALL_REQUEST_BYTES: u64 = 4 << 20;
/// Interval at which a request checks whether other large requests have ended.
const RESERVATION_POLL: Duration = Duration::from_millis(10);

static LIMITS: LazyLock<Limits> = LazyLock::new(Limits::read);

/// Returns the memory limit of this process.
pub fn limit() -> u64 {
    LIMITS.lowest()
}

/// Lets the allocator return freed memory at once if the limit is small. By default, it keeps that memory for four
/// seconds, which saves page faults. But a few large requests then leave about 50 MiB behind.
pub fn configure_allocator() {
    if limit() < FULL_BUFFERS_LIMIT {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);
    }
}

/// Returns free memory to the operating system. Without `all`, only that which has not been used for a while.
pub fn purge(all: bool) {
    // mimalloc ignores the call in a thread that has never allocated memory.
    drop(std::hint::black_box(Box::new(0_u8)));
    mimalloc::collect(all);
}

/// Returns the size for a buffer or cache that has `usual_bytes` if memory is plenty.
pub fn buffer_bytes(usual_bytes: usize) -> usize {
    LIMITS.buffer_bytes(usual_bytes as u64) as usize
}

/// Returns the limit for what is held for clients. `configured` is the value of `--max-client-memory-bytes`; 0 means
/// the default.
pub fn client_memory_max(configured: u64) -> usize {
    let bytes = if configured > 0 { configured } else { LIMITS.client_bytes() };
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Returns the default size of the value cache.
pub fn value_cache_bytes() -> u64 {
    LIMITS.value_cache_bytes()
}

/// Admits large requests by the memory that is free at the moment. That memory is measured, because no sum of counters
/// would include everything. An eighth of the limit stays free for small requests, and for buffers that are not full
/// yet. Clones share their reservations.
#[derive(Clone)]
pub struct FreeMemory {
    limit: u64,
    used_bytes: fn() -> u64,
    reservations: Reservations,
}

/// Memory that a request is about to allocate. Drop it afterwards: from then on, the measurement includes that memory.
#[derive(Debug, Default)]
pub struct Reservation(Option<Permit>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it needs about {} of memory, and only {} are free below this member's limit of {}",
    format_bytes(*needed), format_bytes(*free), format_bytes(*limit)
)]
pub struct OutOfMemory {
    pub needed: u64,
    pub free: u64,
    pub limit: u64,
}

impl FreeMemory {
    pub fn of_process() -> Self {
        Self::new(LIMITS.lowest(), used_bytes)
    }

    fn new(limit: u64, used_bytes: fn() -> u64) -> Self {
        Self { limit, used_bytes, reservations: Reservations::default() }
    }

    /// Waits while other large requests have reserved the memory. Fails if `bytes` do not fit even without them.
    pub async fn reserve(&self, bytes: u64) -> Result<Reservation, OutOfMemory> {
        loop {
            if let Some(reservation) = self.reserve_if_free(bytes) {
                return Ok(reservation);
            }
            self.check_limit(bytes)?;
            let (permit, reserved_by_others) = self.reservations.reserve(bytes);
            if reserved_by_others == 0 {
                self.check_free(bytes)?;
                return Ok(Reservation(Some(permit)));
            }
            // What the others have allocated so far counts twice, so only their end shows what is free.
            drop(permit);
            tokio::time::sleep(RESERVATION_POLL).await;
        }
    }

    /// Like [`Self::reserve`], but fails instead of waiting.
    pub fn try_reserve(&self, bytes: u64) -> Result<Reservation, OutOfMemory> {
        if let Some(reservation) = self.reserve_if_free(bytes) {
            return Ok(reservation);
        }
        self.check_limit(bytes)?;
        purge(true);
        self.reserve_if_free(bytes).ok_or_else(|| self.refusal(bytes))
    }

    fn reserve_if_free(&self, bytes: u64) -> Option<Reservation> {
        if bytes <= SMALL_REQUEST_BYTES {
            return Some(Reservation::default());
        }
        self.check_limit(bytes).ok()?;
        // Reserve before measuring. Otherwise a request that ends in between would be missing in both numbers.
        let (permit, reserved_by_others) = self.reservations.reserve(bytes);
        let fits = bytes + reserved_by_others <= self.free_bytes();
        fits.then_some(Reservation(Some(permit)))
    }

    /// Reserves memory for work that cannot be refused anymore.
    pub fn take(&self, bytes: u64) -> Reservation {
        let (permit, _) = self.reservations.reserve(bytes);
        Reservation(Some(permit))
    }

    /// Fails if `bytes` can never fit, so that waiting is useless.
    pub fn check_limit(&self, bytes: u64) -> Result<(), OutOfMemory> {
        if bytes > self.usable_bytes() {
            return Err(self.refusal(bytes));
        }
        Ok(())
    }

    /// Fails if `bytes` are not free now, however few they are. Ignores the reservations.
    pub fn check_free(&self, bytes: u64) -> Result<(), OutOfMemory> {
        if bytes > self.free_bytes() {
            // The allocator may still keep the memory of an earlier request.
            purge(true);
            if bytes > self.free_bytes() {
                return Err(self.refusal(bytes));
            }
        }
        Ok(())
    }

    fn refusal(&self, needed: u64) -> OutOfMemory {
        OutOfMemory { needed, free: self.free_bytes(), limit: self.limit }
    }

    fn usable_bytes(&self) -> u64 {
        self.limit / 8 * 7
    }

    fn free_bytes(&self) -> u64 {
        self.usable_bytes().saturating_sub((self.used_bytes)())
    }
}

impl Reservation {
    pub fn shrink_to(&mut self, bytes: u64) {
        if let Some(permit) = &mut self.0 {
            permit.shrink_to(bytes as usize);
        }
    }
}

/// Returns the memory of this process without the pages of files, which the kernel can take back. 0 if it is unknown.
fn used_bytes() -> u64 {
    read_size("/proc/self/status", "RssAnon:").unwrap_or(0)
}

struct Limits {
    machine: u64,
    /// The lowest limit of this process's cgroup and of the groups that contain it, if it is below `machine`.
    cgroup: Option<u64>,
}

impl Limits {
    fn read() -> Self {
        let machine = read_size("/proc/meminfo", "MemTotal:").unwrap_or(CLIENT_MEMORY_MAX * 8);
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let read = |path: &Path| fs::read_to_string(path).ok();
        Self { machine, cgroup: cgroup_limits(&groups, read).into_iter().min().filter(|limit| *limit < machine) }
    }

    fn lowest(&self) -> u64 {
        self.cgroup.unwrap_or(self.machine)
    }

    fn buffer_bytes(&self, usual_bytes: u64) -> u64 {
        usual_bytes * self.lowest().clamp(SMALLEST_BUFFERS_LIMIT, FULL_BUFFERS_LIMIT) / FULL_BUFFERS_LIMIT
    }

    fn client_bytes(&self) -> u64 {
        let divisor = if self.lowest() >= CLIENT_QUARTER_LIMIT { 4 } else { 8 };
        (self.lowest() / divisor).min(CLIENT_MEMORY_MAX)
    }

    /// Without a cgroup, other programs probably need the memory, too.
    fn value_cache_bytes(&self) -> u64 {
        let max = if self.cgroup.is_some() { 1 << 30 } else { 256 << 20 };
        // Whole MiB are easier to read.
        (self.lowest().max(SMALLEST_BUFFERS_LIMIT) / 16).min(max) >> 20 << 20
    }
}

fn read_size(path: &str, name: &str) -> Option<u64> {
    parse_size(&fs::read_to_string(path).ok()?, name)
}

/// Parses a line such as `MemTotal: 16000 kB`.
fn parse_size(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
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
    use futures_util::FutureExt;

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
        assert_eq!(parse_size("MemFree: 5 kB\nMemTotal:       16000 kB\n", "MemTotal:"), Some(16_000 << 10));
    }

    #[test]
    fn the_cache_gets_a_sixteenth() {
        let mib = |machine: u64, limit: Option<u64>| {
            Limits { machine: machine << 20, cgroup: limit.map(|mib| mib << 20) }.value_cache_bytes() >> 20
        };
        assert_eq!([256, 2_048, 64_000].map(|machine| mib(machine, None)), [16, 128, 256]);
        assert_eq!([256, 8_192, 32_000].map(|limit| mib(64_000, Some(limit))), [16, 512, 1_024]);
    }

    #[test]
    fn buffers_shrink_below_one_gib() {
        let mib = |limit: u64| Limits { machine: 64 << 30, cgroup: Some(limit << 20) }.buffer_bytes(64 << 20) >> 20;
        assert_eq!([16, 128, 256, 1_024, 8_192].map(mib), [4, 8, 16, 64, 64]);
    }

    #[tokio::test]
    async fn a_request_waits_for_others_and_is_refused_only_alone() {
        // 224 MiB are usable, so 124 are free.
        let memory = FreeMemory::new(256 << 20, || 100 << 20);
        let first = memory.reserve(100 << 20).await.unwrap();
        assert!(memory.try_reserve(24 << 20).is_ok());
        let [mut fitting, mut too_large] = [100, 125].map(|mib| Box::pin(memory.reserve(mib << 20)));
        assert!((&mut fitting).now_or_never().is_none() && (&mut too_large).now_or_never().is_none());
        assert!(memory.reserve(225 << 20).await.is_err(), "it can never fit, so it does not wait");
        drop(first);
        fitting.await.unwrap();
        assert_eq!(
            too_large.await.unwrap_err().to_string(),
            "it needs about 125 MiB of memory, and only 124 MiB are free below this member's limit of 256 MiB"
        );
    }

    #[test]
    fn small_requests_pass_on_a_full_member() {
        let memory = FreeMemory::new(256 << 20, || 250 << 20);
        assert!(memory.check_free(1).is_err());
        assert!(memory.try_reserve(SMALL_REQUEST_BYTES).is_ok());
        assert!(memory.try_reserve(SMALL_REQUEST_BYTES + 1).is_err());
    }

    #[test]
    fn clients_get_a_quarter_from_512_mib_on() {
        let mib = |limit: u64| Limits { machine: 64 << 30, cgroup: Some(limit << 20) }.client_bytes() >> 20;
        assert_eq!([128, 256, 512, 1_024, 8_192].map(mib), [16, 32, 128, 256, 512]);
        assert_eq!(client_memory_max(5), 5);
    }
}
