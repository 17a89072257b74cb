//! Delays the syncs of a server, and none of its other system calls. This works for static programs and for Go, too.
//!
//! The server inherits a seccomp filter from the thread that starts it. The kernel then stops each sync, and asks this
//! process when it may go on. This needs Linux 5.19, but not root.

use std::{
    collections::VecDeque,
    io, mem,
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use common::Server;

/// A waiting sync notices a shorter delay after this time.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct SyncDelay(Arc<AtomicU64>);

impl SyncDelay {
    /// Starts the process of `server`, at first without a delay.
    pub fn spawn(server: &mut Server) -> io::Result<Self> {
        let start = || install_filter().inspect(|_| server.spawn());
        let listener = thread::scope(|scope| scope.spawn(start).join().expect("the server starts"))?;
        let delay = Self(Arc::default());
        let micros = delay.0.clone();
        thread::spawn(move || delay_syncs(&listener, &micros));
        Ok(delay)
    }

    /// Also applies to the syncs that are waiting.
    pub fn set(&self, delay: Duration) {
        self.0.store(delay.as_micros() as u64, Relaxed);
    }
}

/// Returns the descriptor that announces the syncs of this thread and its children.
fn install_filter() -> io::Result<OwnedFd> {
    let rule = |code: u32, jt, k| libc::sock_filter { code: code as u16, jt, jf: 0, k };
    let skip_if = |call: libc::c_long, rules| rule(libc::BPF_JMP | libc::BPF_JEQ, rules, call as u32);
    let mut rules = [
        rule(libc::BPF_LD | libc::BPF_ABS, 0, mem::offset_of!(libc::seccomp_data, nr) as u32),
        skip_if(libc::SYS_fsync, 2),
        skip_if(libc::SYS_fdatasync, 1),
        rule(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        rule(libc::BPF_RET, 0, libc::SECCOMP_RET_USER_NOTIF),
    ];
    let program = libc::sock_fprog { len: rules.len() as u16, filter: rules.as_mut_ptr() };
    // Without the second flag, each signal of Go's runtime would begin the delay again.
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    // SAFETY: the first call takes only numbers. The second reads `program` and `rules`, which both outlive it.
    let descriptor = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64);
        libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program)
    };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor as i32) })
}

/// Returns when the server has ended.
fn delay_syncs(listener: &OwnedFd, delay_micros: &AtomicU64) {
    let mut waiting = VecDeque::<(Instant, u64)>::new();
    loop {
        let delay = Duration::from_micros(delay_micros.load(Relaxed));
        let due_count = waiting.partition_point(|(since, _)| since.elapsed() >= delay);
        for (_, id) in waiting.drain(..due_count) {
            let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
            let response = libc::seccomp_notif_resp { id, val: 0, error: 0, flags };
            // SAFETY: the call reads one response. It fails if the server was killed meanwhile, which does not matter.
            unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const response) };
        }
        let wait = waiting.front().map_or(POLL_INTERVAL, |(since, _)| delay.saturating_sub(since.elapsed()));
        let timeout = libc::timespec { tv_sec: 0, tv_nsec: wait.min(POLL_INTERVAL).subsec_nanos().into() };
        let mut poll = libc::pollfd { fd: listener.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: the pointers refer to one descriptor and to one time.
        unsafe { libc::ppoll(&raw mut poll, 1, &raw const timeout, std::ptr::null()) };
        if poll.revents & libc::POLLIN != 0 {
            // SAFETY: the struct has only numbers, so zeros are valid.
            let mut sync: libc::seccomp_notif = unsafe { mem::zeroed() };
            // SAFETY: the call fills one such struct.
            if unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut sync) } == 0 {
                waiting.push_back((Instant::now(), sync.id));
            }
        } else if poll.revents != 0 {
            return;
        }
    }
}
