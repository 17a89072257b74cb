//! Replaces the clocks, random numbers and syncs of the C library for the whole process. The linker prefers these functions,
//! so the server, tokio and actix use simulated time without knowing it.

use std::{
    sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use libc::{c_int, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};

/// The true time since 1970 at the start of a run. It is the beginning of an hour.
pub const START_SECOND: u64 = 1_800_000_000;

static IS_SIMULATED: AtomicBool = AtomicBool::new(false);
static IS_RUNNING: AtomicBool = AtomicBool::new(false);
static SEED: AtomicU64 = AtomicU64::new(0);
static NOW_MILLIS: AtomicU64 = AtomicU64::new(0);
static CLOCK_ERROR_SECONDS: AtomicI64 = AtomicI64::new(0);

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

/// Sets the error of the wall clock, and returns the previous one.
pub fn set_clock_error(seconds: i64) -> i64 {
    CLOCK_ERROR_SECONDS.swap(seconds, Relaxed)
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
    let now = now();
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

/// No machine loses power here, so a sync would only cost time.
#[unsafe(no_mangle)]
extern "C" fn fsync(_: c_int) -> c_int {
    0
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(_: c_int) -> c_int {
    0
}
