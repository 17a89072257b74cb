//! What the calls of a connection tell its socket, which slows the client down if they wait too long.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use super::Client;
use crate::actor::shedding::WAIT_MIN;

#[derive(Default)]
pub(super) struct Load {
    longest_wait_millis: AtomicU32,
    longest_gate_wait_millis: AtomicU32,
    /// `u32::MAX` minus the shortest timeout in milliseconds, so that 0 stands for none.
    urgency: AtomicU32,
    long_calls: AtomicU32,
}

/// The calls since the previous sample.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadSample {
    /// The longest wait of a call before its start, and the longest until it has left a gate. Zero if shorter than [`WAIT_MIN`].
    pub longest_wait: Duration,
    pub longest_gate_wait: Duration,
    pub shortest_timeout: Option<Duration>,
    /// The number of open streams and waiting locks now.
    pub long_calls: u32,
}

/// A call that may stay open for any time.
pub struct LongCall(Client);

impl Drop for LongCall {
    fn drop(&mut self) {
        self.0.0.load.long_calls.fetch_sub(1, Relaxed);
    }
}

impl Client {
    /// Notes that a call has waited before its start.
    pub fn note_wait(&self, wait: Duration) {
        if wait >= WAIT_MIN {
            self.0.load.longest_wait_millis.fetch_max(wait.as_millis() as u32, Relaxed);
        }
    }

    /// Notes that a call has waited at a gate. `wait` includes the wait before its start.
    pub fn note_gate_wait(&self, wait: Duration) {
        if wait >= WAIT_MIN {
            self.0.load.longest_gate_wait_millis.fetch_max(wait.as_millis() as u32, Relaxed);
        }
    }

    /// Whether a call has waited before its start since the last sample.
    pub fn has_waited(&self) -> bool {
        self.0.load.longest_wait_millis.load(Relaxed) > 0
    }

    pub fn note_timeout(&self, timeout: Duration) {
        let millis = timeout.as_millis().try_into().unwrap_or(u32::MAX);
        self.0.load.urgency.fetch_max(u32::MAX - millis, Relaxed);
    }

    pub fn begin_long_call(&self) -> LongCall {
        self.0.load.long_calls.fetch_add(1, Relaxed);
        LongCall(self.clone())
    }

    pub fn sample_load(&self) -> LoadSample {
        let load = &self.0.load;
        let urgency = load.urgency.swap(0, Relaxed);
        LoadSample {
            longest_wait: Duration::from_millis(load.longest_wait_millis.swap(0, Relaxed).into()),
            longest_gate_wait: Duration::from_millis(load.longest_gate_wait_millis.swap(0, Relaxed).into()),
            shortest_timeout: (urgency > 0).then(|| Duration::from_millis((u32::MAX - urgency).into())),
            long_calls: load.long_calls.load(Relaxed),
        }
    }
}
