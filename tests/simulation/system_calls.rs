//! Replaces the clocks, random numbers, writes and syncs of the C library for the whole process. The linker prefers these
//! functions, so the server, tokio, actix and fjall use simulated time and disks without knowing it.

use std::{
    ffi::CStr,
    fs::File,
    os::unix::fs::FileExt,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use libc::{c_int, c_uint, c_void, clockid_t, off64_t, size_t, ssize_t, timespec};

use crate::{disk, process};

/// The true time since 1970 at the start of a run. It is the beginning of an hour.
pub const START_SECOND: u64 = 1_800_000_000;

static IS_SIMULATED: AtomicBool = AtomicBool::new(false);
static IS_RUNNING: AtomicBool = AtomicBool::new(false);
static SEED: AtomicU64 = AtomicU64::new(0);
static NOW_MILLIS: AtomicU64 = AtomicU64::new(0);
static CLOCK_ERROR_SECONDS: AtomicI64 = AtomicI64::new(0);
static CLOCK_DRIFT_PERMILLE: AtomicI64 = AtomicI64::new(0);

/// How the clocks of a machine differ from the true time.
#[derive(Clone, Copy, Default)]
pub struct Clock {
    /// Of the wall clock.
    pub error_secs: i64,
    /// Of the monotonic clock. Positive if it is too fast.
    pub drift_permille: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Read,
    Write,
    Sync,
}

/// Cannot be undone, so each seed runs in a process of its own.
pub fn simulate(seed: u64) {
    SEED.store(seed, Relaxed);
    IS_SIMULATED.store(true, Relaxed);
}

/// Advances the time whenever `work` reads it, and then sets it back to 0.
pub fn with_running_clock(work: impl FnOnce()) {
    IS_RUNNING.store(true, Relaxed);
    work();
    IS_RUNNING.store(false, Relaxed);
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
    if IS_RUNNING.load(Relaxed) {
        advance(Duration::from_millis(1));
    }
    let drift = if clock == libc::CLOCK_MONOTONIC { CLOCK_DRIFT_PERMILLE.load(Relaxed) } else { 0 };
    let now = now() * (1000 + drift) as u32 / 1000;
    // SAFETY: the caller of `clock_gettime` must pass a pointer to a writable `timespec`.
    unsafe { time.write(timespec { tv_sec: start + now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() }) };
    0
}

/// Seeds hash maps, the choices of `select!`, and the identities of clusters. Has no state, because the threads of the storage
/// engine call it at any time.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: size_t, flags: c_uint) -> ssize_t {
    if !IS_SIMULATED.load(Relaxed) {
        // SAFETY: the kernel checks the arguments.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as ssize_t;
    }
    let seed = SEED.load(Relaxed).to_le_bytes();
    for i in 0..len {
        // SAFETY: the caller of `getrandom` must pass `len` writable bytes.
        unsafe { buffer.cast::<u8>().add(i).write(seed[i % seed.len()]) };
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
extern "C" fn fsync(fd: c_int) -> c_int {
    process::is_member().then(wait_for_engine);
    fdatasync(fd)
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    let path = format!("/proc/self/fd/{fd}");
    match process::disk_error(Call::Sync, fd, None) {
        Some(error) => return fail(error) as c_int,
        None => process::outside(|| disk::on_sync(path.as_ref())),
    }
    0
}

/// The files with the states of fjall's threads.
static ENGINE_THREADS: Mutex<Vec<File>> = Mutex::new(Vec::new());

/// Waits until fjall's own threads sleep. They are not simulated, and change the lists of tables after each write.
pub fn wait_for_engine() {
    process::outside(|| {
        process::lock(&ENGINE_THREADS).retain(|stat| {
            let mut text = [0; 64];
            while stat.read_at(&mut text, 0).is_ok() {
                if text.windows(3).any(|part| part == b") S") {
                    return true;
                }
                std::thread::yield_now();
            }
            false
        })
    });
}

/// Threads name only themselves.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_setname_np(_: libc::pthread_t, name: *const libc::c_char) -> c_int {
    // SAFETY: the caller must pass a text that ends with a zero.
    if unsafe { CStr::from_ptr(name) }.to_bytes().starts_with(b"fjall") {
        let stat = File::open("/proc/thread-self/stat");
        process::lock(&ENGINE_THREADS).extend(stat);
    }
    // SAFETY: the kernel checks the arguments.
    unsafe { libc::prctl(libc::PR_SET_NAME, name) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, buffer: *const c_void, len: size_t) -> ssize_t {
    // SAFETY: the kernel checks the arguments.
    let write = || unsafe { libc::syscall(libc::SYS_write, fd, buffer, len) } as ssize_t;
    process::disk_error(Call::Write, fd, Some((None, len))).map_or_else(write, fail)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: c_int, buffer: *const c_void, len: size_t, offset: off64_t) -> ssize_t {
    // SAFETY: the kernel checks the arguments.
    let write = || unsafe { libc::syscall(libc::SYS_pwrite64, fd, buffer, len, offset) } as ssize_t;
    process::disk_error(Call::Write, fd, Some((Some(offset as u64), len))).map_or_else(write, fail)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pread64(fd: c_int, buffer: *mut c_void, len: size_t, offset: off64_t) -> ssize_t {
    // SAFETY: the kernel checks the arguments.
    let read = || unsafe { libc::syscall(libc::SYS_pread64, fd, buffer, len, offset) } as ssize_t;
    process::disk_error(Call::Read, fd, None).map_or_else(read, fail)
}
