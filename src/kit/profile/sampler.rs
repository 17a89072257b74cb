//! Takes samples of call stacks. For each 10 ms of CPU time that the process uses, the kernel sends SIGPROF to a
//! running thread, and the signal handler stores the call stack of this thread.
//!
//! A signal handler must not allocate memory or wait for a mutex. So [`Sampler::start`] allocates slots for the
//! samples, and the signal handler reserves one slot with an atomic addition.

use std::{
    io, ptr,
    sync::{
        Arc,
        atomic::{
            AtomicPtr, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
};

use super::unwinder::Unwinder;

/// Samples per second of CPU time.
pub(crate) const SAMPLES_PER_SECOND: u32 = 100;
/// Maximum number of addresses per sample. If a call stack is deeper, its outermost functions are dropped.
const DEPTH_MAX: usize = 127;

/// One sample: the thread id, then the addresses of the call stack, innermost function first. A zero marks the end.
type Slot = [AtomicUsize; DEPTH_MAX + 1];

struct Buffer {
    slots: Vec<Slot>,
    /// Number of samples, including those that were lost because all slots were in use.
    taken: AtomicUsize,
    unwinder: Unwinder,
}

/// The buffer of the running sampler, from [`Arc::into_raw`]. Null if no sampler is running.
static BUFFER: AtomicPtr<Buffer> = AtomicPtr::new(ptr::null_mut());
/// Number of signal handlers that are running now and may be using the buffer.
static RUNNING_HANDLERS: AtomicUsize = AtomicUsize::new(0);

/// Takes samples until it is dropped.
pub(crate) struct Sampler(Arc<Buffer>);

pub(crate) struct Sample {
    pub thread: usize,
    /// Return addresses, innermost function first. The first one is the address of the interrupted instruction plus 1,
    /// because [`backtrace::resolve`] subtracts 1 from each address.
    pub stack: Vec<usize>,
}

impl Sampler {
    /// Starts to take samples. Fails if another sampler is running.
    pub(crate) fn start(samples_max: usize) -> io::Result<Sampler> {
        let slots = (0..samples_max).map(|_| [const { AtomicUsize::new(0) }; DEPTH_MAX + 1]).collect();
        let buffer = Arc::new(Buffer { slots, taken: AtomicUsize::new(0), unwinder: Unwinder::new() });
        let shared = Arc::into_raw(buffer.clone()).cast_mut();
        if BUFFER.compare_exchange(ptr::null_mut(), shared, SeqCst, SeqCst).is_err() {
            // SAFETY: the pointer is from `Arc::into_raw`, and nobody else has seen it.
            drop(unsafe { Arc::from_raw(shared) });
            return Err(io::Error::other("cpu profiling already in use"));
        }
        let sampler = Sampler(buffer);
        install_handler()?;
        set_timer(1_000_000 / i64::from(SAMPLES_PER_SECOND))?;
        Ok(sampler)
    }

    /// Returns the samples, and the number of samples that were lost because the buffer was full.
    pub(crate) fn finish(self) -> (Vec<Sample>, usize) {
        let buffer = self.0.clone();
        drop(self);
        let taken = buffer.taken.load(SeqCst);
        let read = |slot: &Slot| Sample {
            thread: slot[0].load(Relaxed),
            stack: slot[1..].iter().map(|word| word.load(Relaxed)).take_while(|address| *address != 0).collect(),
        };
        (buffer.slots.iter().take(taken).map(read).collect(), taken.saturating_sub(buffer.slots.len()))
    }
}

impl Drop for Sampler {
    fn drop(&mut self) {
        // The handler stays installed: a signal may still be pending, and its default action ends the process.
        let _ = set_timer(0);
        let shared = BUFFER.swap(ptr::null_mut(), SeqCst);
        // Wait for the signal handlers that may still use the buffer. Handlers that start later find no buffer.
        while RUNNING_HANDLERS.load(SeqCst) > 0 {
            std::thread::yield_now();
        }
        // SAFETY: `start` has stored the pointer of this sampler, and no handler uses it any more.
        drop(unsafe { Arc::from_raw(shared) });
    }
}

fn install_handler() -> io::Result<()> {
    let handler: extern "C" fn(libc::c_int, *mut libc::siginfo_t, *mut libc::c_void) = take_sample;
    // SAFETY: zero is a valid value for all fields of `sigaction`.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = handler as libc::sighandler_t;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
    // SAFETY: the handler has the signature that SA_SIGINFO requires, and calls nothing that a handler must not call.
    match unsafe { libc::sigaction(libc::SIGPROF, &action, ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sets the interval between two signals. Zero stops them.
fn set_timer(micros: i64) -> io::Result<()> {
    let interval = libc::timeval { tv_sec: 0, tv_usec: micros as _ };
    let timer = libc::itimerval { it_interval: interval, it_value: interval };
    // SAFETY: the kernel reads `timer` during the call only.
    match unsafe { libc::setitimer(libc::ITIMER_PROF, &timer, ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

extern "C" fn take_sample(_signal: libc::c_int, _info: *mut libc::siginfo_t, context: *mut libc::c_void) {
    RUNNING_HANDLERS.fetch_add(1, SeqCst);
    // SAFETY: the buffer is released only after its pointer was removed and `RUNNING_HANDLERS` was zero.
    if let Some(buffer) = unsafe { BUFFER.load(SeqCst).as_ref() } {
        // SAFETY: with SA_SIGINFO the kernel passes the state of the interrupted thread.
        let context = unsafe { &*context.cast::<libc::ucontext_t>() };
        // SAFETY: each thread has an `errno`. The interrupted code may be about to read it.
        let errno = unsafe { *libc::__errno_location() };
        buffer.record_stack(context);
        // SAFETY: as before.
        unsafe { *libc::__errno_location() = errno };
    }
    RUNNING_HANDLERS.fetch_sub(1, SeqCst);
}

impl Buffer {
    /// Stores the stack of this thread.
    fn record_stack(&self, context: &libc::ucontext_t) {
        let Some([thread, stack @ ..]) = self.slots.get(self.taken.fetch_add(1, SeqCst)) else { return };
        // SAFETY: this system call has no arguments and cannot fail.
        thread.store(unsafe { libc::syscall(libc::SYS_gettid) } as usize, Relaxed);
        let mut stack = stack.iter();
        self.unwinder.trace(context, |address| stack.next().inspect(|word| word.store(address, Relaxed)).is_some());
    }
}
