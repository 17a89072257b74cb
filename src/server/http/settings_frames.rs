//! Limits the rate at which the HTTP/2 library reads the SETTINGS frames of a client.
//!
//! The library visits every stream of the connection for each frame that changes the size of their windows. With many
//! streams, a few kilobytes of such frames would occupy the thread for seconds. Clients on gRPC's C core change the
//! size as long as they are connected, so a frame above the rate is no error: its connection only pauses.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    io::ReadBuf,
    time::{Instant, Sleep, sleep},
};

/// The average time between two frames. The library needs a tenth of it for all the streams that fit into the memory
/// for clients.
pub(super) const INTERVAL: Duration = Duration::from_millis(10);
/// So many frames may arrive at once, as when a new client measures the bandwidth.
const BURST_FRAMES: u32 = 10;

pub(super) struct SettingsLimiter {
    interval: Duration,
    /// When the frames so far would have ended, if each took one interval.
    busy_until: Instant,
    pause: Option<Pin<Box<Sleep>>>,
    /// What was received behind the head of the frame that began the pause.
    delayed: Bytes,
}

impl SettingsLimiter {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, busy_until: Instant::now(), pause: None, delayed: Bytes::new() }
    }

    /// Waits for the end of a pause. Then moves delayed bytes to `buf`, and returns whether there were any.
    pub(super) fn poll_delayed(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<bool> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        if self.delayed.is_empty() {
            return Poll::Ready(false);
        }
        buf.put_slice(&self.delayed.split_to(self.delayed.len().min(buf.remaining())));
        Poll::Ready(true)
    }

    /// Counts a SETTINGS frame. Returns false if the connection exceeds its rate limit.
    pub(super) fn admit(&mut self) -> bool {
        let now = Instant::now();
        self.busy_until = self.busy_until.max(now) + self.interval;
        self.busy_until <= now + BURST_FRAMES * self.interval
    }

    /// Begins a pause. `rest` must be the end of the last read.
    pub(super) fn delay(&mut self, rest: &[u8]) {
        self.delayed = [rest, &self.delayed].concat().into();
        self.pause = Some(Box::pin(sleep(self.interval)));
    }
}
