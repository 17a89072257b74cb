//! The wait times and timeouts of a connection's calls. Its socket samples them, and applies backpressure if calls wait
//! too long.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use super::Client;
use crate::actor::stopwatch::LONG_WAIT;

/// The value of `shortest_timeout_millis` if no call has had a timeout.
const NO_TIMEOUT: u32 = u32::MAX;

pub(super) struct Load {
    longest_wait_millis: AtomicU32,
    is_backpressure_off: AtomicBool,
    shortest_timeout_millis: AtomicU32,
    long_calls: AtomicU32,
}

impl Default for Load {
    fn default() -> Self {
        Self {
            longest_wait_millis: 0.into(),
            is_backpressure_off: false.into(),
            shortest_timeout_millis: NO_TIMEOUT.into(),
            long_calls: 0.into(),
        }
    }
}

/// Describes the calls since the previous sample.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadSample {
    /// The longest time that a call has waited before it started. Waits below [`LONG_WAIT`] count as zero.
    pub longest_wait: Duration,
    /// Whether the operator had turned backpressure off when the last call started.
    pub is_backpressure_off: bool,
    pub shortest_timeout: Option<Duration>,
    /// The number of open streams and waiting locks now.
    pub long_calls: u32,
}

/// A call that may stay open for any time.
pub struct LongCall {
    client: Client,
}

impl Drop for LongCall {
    fn drop(&mut self) {
        self.client.0.load.long_calls.fetch_sub(1, Relaxed);
    }
}

impl Client {
    /// Records how long a call has waited before it started.
    pub fn note_wait(&self, wait: Duration) {
        if wait >= LONG_WAIT {
            self.0.load.longest_wait_millis.fetch_max(wait.as_millis() as u32, Relaxed);
        }
    }

    pub fn set_backpressure_off(&self, is_off: bool) {
        self.0.load.is_backpressure_off.store(is_off, Relaxed);
    }

    /// Returns whether any call has started late since the last sample.
    pub fn has_waited(&self) -> bool {
        self.0.load.longest_wait_millis.load(Relaxed) > 0
    }

    /// Records the timeout of a call. Backpressure must not delay calls for that long.
    pub fn note_timeout(&self, timeout: Duration) {
        let millis = timeout.as_millis().try_into().unwrap_or(NO_TIMEOUT);
        self.0.load.shortest_timeout_millis.fetch_min(millis, Relaxed);
    }

    pub fn begin_long_call(&self) -> LongCall {
        self.0.load.long_calls.fetch_add(1, Relaxed);
        LongCall { client: self.clone() }
    }

    pub fn sample_load(&self) -> LoadSample {
        let load = &self.0.load;
        let timeout_millis = load.shortest_timeout_millis.swap(NO_TIMEOUT, Relaxed);
        LoadSample {
            longest_wait: Duration::from_millis(load.longest_wait_millis.swap(0, Relaxed).into()),
            is_backpressure_off: load.is_backpressure_off.load(Relaxed),
            shortest_timeout: (timeout_millis != NO_TIMEOUT).then(|| Duration::from_millis(timeout_millis.into())),
            long_calls: load.long_calls.load(Relaxed),
        }
    }
}
