//! Hides the real machine from the members. The seed decides how many cores and how much memory they see.

use std::{
    ffi::CStr,
    fs,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use rand::{rngs::StdRng, seq::IndexedRandom};
use rustix::process::{Resource, Rlimit, setrlimit};

/// The lowest hard limit that Linux has by default.
const OPEN_FILES_MAX: u64 = 4096;
/// The name under which members know the working directory. fjall makes its paths absolute, and errors contain them.
pub const WORKING_DIR: &str = "/proc/self/cwd";

static CORES: AtomicUsize = AtomicUsize::new(0);

/// Makes `dir` the working directory. All paths are relative to it, because its name differs between runs.
pub fn set_up(dir: &Path, rng: &mut StdRng) {
    std::env::set_current_dir(dir).unwrap();
    CORES.store(*[1, 2, 8, 64].choose(rng).unwrap(), Relaxed);
    let memory_mib = [512, 2 << 10, 64 << 10].choose(rng).unwrap();
    fs::write("meminfo", format!("MemTotal: {} kB\n", memory_mib << 10)).unwrap();
    let limit = Rlimit { current: Some(OPEN_FILES_MAX), maximum: Some(OPEN_FILES_MAX) };
    setrlimit(Resource::Nofile, limit).expect("the simulation needs 4,096 open files");
}

pub fn cores() -> usize {
    CORES.load(Relaxed)
}

/// Returns the file that a member gets when it opens `path`, or `None` if it must not see the file.
pub fn visible_path(path: &CStr) -> Option<&CStr> {
    if path == c"/proc/meminfo" {
        return Some(c"meminfo");
    }
    let is_in = |dir: &str| path.to_bytes().starts_with(dir.as_bytes());
    let describes_host = (is_in("/proc/") || is_in("/sys/")) && !is_in(WORKING_DIR);
    (!describes_host).then_some(path)
}
