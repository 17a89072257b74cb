//! Replaces the clocks, random numbers and file operations of the C library for the whole process. The linker prefers
//! these functions, so the server, tokio, actix and fjall use simulated time and disks without knowing it.

use std::{
    cell::Cell,
    ffi::{CStr, OsStr},
    fs,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    ptr, slice,
    sync::{
        LazyLock,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use libc::{AT_FDCWD, c_char, c_int, c_uint, c_void, clockid_t, mode_t, off64_t, size_t, ssize_t, timespec};
use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{disk, host, process, trace};

/// The true time since 1970 at the start of a run. It is the beginning of an hour.
pub const START_SECOND: u64 = 1_800_000_000;

static IS_SIMULATED: AtomicBool = AtomicBool::new(false);
static RANDOM_STATE: AtomicU64 = AtomicU64::new(0);
static NOW_MILLIS: AtomicU64 = AtomicU64::new(0);
static CLOCK_ERROR_SECONDS: AtomicI64 = AtomicI64::new(0);
static CLOCK_DRIFT_PERMILLE: AtomicI64 = AtomicI64::new(0);

thread_local! {
    /// Only for one thread, because the main thread of the test harness also reads the clock, at any moment.
    static IS_CLOCK_RUNNING: Cell<bool> = const { Cell::new(false) };
}

/// How the clocks of a machine differ from the true time.
#[derive(Clone, Copy, Default)]
pub struct Clock {
    /// Of the wall clock.
    pub error_secs: i64,
    /// Of the monotonic clock. Positive if it is too fast.
    pub drift_permille: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Call {
    Read,
    Write,
    Sync,
}

/// Cannot be undone, so each seed runs in a process of its own.
pub fn simulate(seed: u64) {
    RANDOM_STATE.store(seed, Relaxed);
    IS_SIMULATED.store(true, Relaxed);
}

/// Advances the time whenever `work` reads it, and then sets it back to 0.
pub fn with_running_clock(work: impl FnOnce()) {
    IS_CLOCK_RUNNING.set(true);
    work();
    IS_CLOCK_RUNNING.set(false);
    NOW_MILLIS.store(0, Relaxed);
}

/// Returns the time since the start of the run.
pub fn now() -> Duration {
    Duration::from_millis(NOW_MILLIS.load(Relaxed))
}

pub fn advance(time: Duration) {
    NOW_MILLIS.fetch_add(time.as_millis() as u64, Relaxed);
}

/// Returns the previous clock.
pub fn set_clock(clock: Clock) -> Clock {
    Clock {
        error_secs: CLOCK_ERROR_SECONDS.swap(clock.error_secs, Relaxed),
        drift_permille: CLOCK_DRIFT_PERMILLE.swap(clock.drift_permille, Relaxed),
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let start = match clock {
        libc::CLOCK_REALTIME if IS_SIMULATED.load(Relaxed) => START_SECOND as i64 + CLOCK_ERROR_SECONDS.load(Relaxed),
        libc::CLOCK_MONOTONIC if IS_SIMULATED.load(Relaxed) => 1,
        // SAFETY: the kernel checks the arguments.
        _ => return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int,
    };
    if IS_CLOCK_RUNNING.get() {
        advance(Duration::from_millis(1));
    }
    let drift = if clock == libc::CLOCK_MONOTONIC { CLOCK_DRIFT_PERMILLE.load(Relaxed) } else { 0 };
    let now = now() * (1000 + drift) as u32 / 1000;
    // SAFETY: the caller of `clock_gettime` must pass a pointer to a writable `timespec`.
    unsafe { time.write(timespec { tv_sec: start + now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() }) };
    0
}

pub fn fill_random(bytes: &mut [u8]) {
    let mut rng = StdRng::seed_from_u64(RANDOM_STATE.load(Relaxed));
    RANDOM_STATE.store(rng.next_u64(), Relaxed);
    rng.fill_bytes(bytes);
    // If a thread runs outside the scheduler, this is often its first trace.
    trace::record("random", (), bytes);
}

/// Seeds hash maps, the choices of `select!`, and the identities of clusters.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: size_t, flags: c_uint) -> ssize_t {
    if !IS_SIMULATED.load(Relaxed) {
        // SAFETY: the kernel checks the arguments.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as ssize_t;
    }
    if len > 0 {
        // SAFETY: the caller of `getrandom` must pass `len` writable bytes.
        fill_random(unsafe { slice::from_raw_parts_mut(buffer.cast(), len) });
    }
    len as ssize_t
}

/// Returns the result of a failed call.
fn fail(error: c_int) -> ssize_t {
    // SAFETY: the C library returns the address of this thread's `errno`.
    unsafe { libc::__errno_location().write(error) };
    -1
}

#[unsafe(no_mangle)]
unsafe extern "C" fn sched_getaffinity(pid: libc::pid_t, size: size_t, set: *mut libc::cpu_set_t) -> c_int {
    // SAFETY: the caller must pass `size` writable bytes.
    let mask = unsafe { slice::from_raw_parts_mut(set.cast::<u8>(), size) };
    mask.fill(0);
    if host::cores() == 0 {
        // SAFETY: the kernel checks the arguments.
        return unsafe { libc::syscall(libc::SYS_sched_getaffinity, pid, size, set) }.min(0) as c_int;
    }
    (0..host::cores()).for_each(|core| mask[core / 8] |= 1 << (core % 8));
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getcwd(buffer: *mut c_char, size: size_t) -> *mut c_char {
    let dir = [host::WORKING_DIR.as_bytes(), b"\0"].concat();
    // SAFETY: the caller must pass `size` writable bytes.
    unsafe {
        if process::is_member() && dir.len() <= size {
            buffer.copy_from(dir.as_ptr().cast(), dir.len());
            return buffer;
        }
        if libc::syscall(libc::SYS_getcwd, buffer, size) < 0 { ptr::null_mut() } else { buffer }
    }
}

/// Removes the directory of the run from a path.
fn relative(path: &Path) -> &Path {
    static ROOT: LazyLock<PathBuf> = LazyLock::new(|| fs::read_link(host::WORKING_DIR).unwrap());
    path.strip_prefix(&*ROOT).or_else(|_| path.strip_prefix(host::WORKING_DIR)).unwrap_or(path)
}

/// Returns the path of a file that a member uses. `None` for other callers, and for pipes.
fn member_file(fd: c_int) -> Option<PathBuf> {
    let path = process::is_member().then(|| fs::read_link(format!("/proc/self/fd/{fd}")))?.ok()?;
    path.is_absolute().then(|| relative(&path).to_owned())
}

/// Records a call in the trace, and returns its error if it must fail. `data` is empty unless the call writes.
fn intercept(call: Call, fd: c_int, offset: Option<u64>, data: &[u8]) -> Option<c_int> {
    let path = member_file(fd)?;
    trace::record("access", (call, &path, offset), data);
    process::disk_error(call, fd, &path, (call == Call::Write).then_some((offset, data.len())))
}

/// # Safety
///
/// `path` must be a text that ends with a zero.
unsafe fn record_path(operation: &str, path: *const c_char) {
    if process::is_member() {
        // SAFETY: the caller guarantees it.
        let path = OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes());
        trace::record(operation, relative(path.as_ref()), &[]);
    }
}

#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    fdatasync(fd)
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    let path = format!("/proc/self/fd/{fd}");
    match intercept(Call::Sync, fd, None, &[]) {
        Some(error) => return fail(error) as c_int,
        None => process::outside(|| disk::on_sync(path.as_ref())),
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, buffer: *const c_void, len: size_t) -> ssize_t {
    // SAFETY: the caller must pass `len` readable bytes, and the kernel checks the other arguments.
    unsafe {
        let error = intercept(Call::Write, fd, None, slice::from_raw_parts(buffer.cast(), len));
        error.map_or_else(|| libc::syscall(libc::SYS_write, fd, buffer, len) as ssize_t, fail)
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: c_int, buffer: *const c_void, len: size_t, offset: off64_t) -> ssize_t {
    // SAFETY: the caller must pass `len` readable bytes, and the kernel checks the other arguments.
    unsafe {
        let error = intercept(Call::Write, fd, Some(offset as u64), slice::from_raw_parts(buffer.cast(), len));
        error.map_or_else(|| libc::syscall(libc::SYS_pwrite64, fd, buffer, len, offset) as ssize_t, fail)
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pread64(fd: c_int, buffer: *mut c_void, len: size_t, offset: off64_t) -> ssize_t {
    // SAFETY: the kernel checks the arguments.
    let read = || unsafe { libc::syscall(libc::SYS_pread64, fd, buffer, len, offset) } as ssize_t;
    intercept(Call::Read, fd, Some(offset as u64), &[]).map_or_else(read, fail)
}

#[unsafe(no_mangle)]
extern "C" fn ftruncate64(fd: c_int, len: off64_t) -> c_int {
    member_file(fd).inspect(|path| trace::record("truncate", (path, len), &[]));
    // SAFETY: the kernel checks the arguments.
    unsafe { libc::syscall(libc::SYS_ftruncate, fd, len) as c_int }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn open64(path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
    // SAFETY: the caller must pass a text that ends with a zero, and the kernel checks the other arguments.
    unsafe {
        record_path("open", path);
        let path = CStr::from_ptr(path);
        match if process::is_member() { host::visible_path(path) } else { Some(path) } {
            Some(path) => libc::openat(AT_FDCWD, path.as_ptr(), flags, mode),
            None => fail(libc::ENOENT) as c_int,
        }
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn opendir(path: *const c_char) -> *mut libc::DIR {
    // SAFETY: the caller must pass a text that ends with a zero. The result owns the new descriptor.
    unsafe {
        let fd = open64(path, libc::O_RDONLY | libc::O_DIRECTORY | libc::O_CLOEXEC, 0);
        if fd < 0 { ptr::null_mut() } else { libc::fdopendir(fd) }
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mkdir(path: *const c_char, mode: mode_t) -> c_int {
    // SAFETY: the caller must pass a text that ends with a zero.
    unsafe {
        record_path("create directory", path);
        libc::mkdirat(AT_FDCWD, path, mode)
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    // SAFETY: the caller must pass texts that end with a zero.
    unsafe {
        record_path("rename from", from);
        record_path("rename to", to);
        libc::renameat(AT_FDCWD, from, AT_FDCWD, to)
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: the caller must pass a text that ends with a zero.
    unsafe { unlinkat(AT_FDCWD, path, 0) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn unlinkat(dir: c_int, path: *const c_char, flags: c_int) -> c_int {
    // SAFETY: the caller must pass a text that ends with a zero, and the kernel checks the other arguments.
    unsafe {
        record_path("delete", path);
        libc::syscall(libc::SYS_unlinkat, dir, path, flags) as c_int
    }
}
