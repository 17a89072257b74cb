//! Connection state and URLs of another member.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use actd_kit::go::Url;
use arc_swap::ArcSwapOption;
use metrics::{Counter, Gauge};
use tokio::sync::SetOnce;

/// Whether another member is connected, and since when.
#[derive(Debug)]
pub struct ConnectionStatus {
    created_at: Instant,
    /// Time at which the member connected: nanoseconds since `created_at`, plus one. 0 means that the member is
    /// disconnected.
    connected_at_nanos: AtomicU64,
    /// Set when the member connects for the first time.
    pub has_connected: SetOnce<()>,
    active: Gauge,
    disconnects: Counter,
}

impl ConnectionStatus {
    pub fn new(active: Gauge, disconnects: Counter) -> Self {
        Self {
            created_at: Instant::now(),
            connected_at_nanos: 0.into(),
            has_connected: SetOnce::new(),
            active,
            disconnects,
        }
    }

    /// Must be called when a stream to the member was opened or a message was delivered.
    pub(crate) fn mark_connected(&self) {
        let now = self.created_at.elapsed().as_nanos() as u64 + 1;
        if self.connected_at_nanos.compare_exchange(0, now, Relaxed, Relaxed).is_ok() {
            self.active.increment(1);
            let _ = self.has_connected.set(());
        }
    }

    /// Must be called when a stream or a request to the member has failed.
    pub(crate) fn mark_disconnected(&self) {
        if self.connected_at_nanos.swap(0, Relaxed) != 0 {
            self.active.decrement(1);
            self.disconnects.increment(1);
        }
    }

    pub fn connected_since(&self) -> Option<Instant> {
        let since = self.connected_at_nanos.load(Relaxed);
        (since != 0).then(|| self.created_at + Duration::from_nanos(since - 1))
    }
}

/// When a member last found that its peer URLs do not lead to its process.
#[derive(Debug, Default)]
pub struct WrongAddress(ArcSwapOption<Instant>);

impl WrongAddress {
    /// A finding expires after this time. The member renews it with each probe while the problem lasts.
    const AGE_MAX: Duration = Duration::from_secs(10);

    pub fn set(&self, is_wrong: bool) {
        self.0.store(is_wrong.then(|| Instant::now().into()));
    }

    pub fn is_recent(&self) -> bool {
        self.0.load().as_ref().is_some_and(|time| time.elapsed() < Self::AGE_MAX)
    }
}

/// The URLs of a member, and the index of the URL that is in use.
#[derive(Debug, Default)]
pub(crate) struct PeerUrls(Mutex<(Vec<Url>, usize)>);

impl PeerUrls {
    pub(crate) fn new(urls: Vec<Url>) -> Self {
        Self(Mutex::new((urls, 0)))
    }

    pub(crate) fn set(&self, urls: Vec<Url>) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.0 != urls {
            *state = (urls, 0);
        }
    }

    pub(crate) fn all(&self) -> Vec<Url> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    /// Returns the URL that is in use, or `None` if the member has no URLs.
    pub(crate) fn current(&self) -> Option<Url> {
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.0.get(state.1).cloned()
    }

    /// Switches to the next URL, because `url` has failed. Does nothing if another task has already switched.
    pub(crate) fn mark_failed(&self, url: &Url) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.0.get(state.1) == Some(url) {
            state.1 = (state.1 + 1) % state.0.len();
        }
    }
}

/// Decides what is logged about a stream: when it connects, when it disconnects, and new error texts at a limited rate.
#[derive(Debug, Default)]
pub(crate) struct StreamLogFilter {
    connected: bool,
    first_failure: Option<Instant>,
    last_logged: Option<(String, Instant)>,
}

/// While a stream is down, at least this time passes between two logged errors.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// If a stream was never connected, errors are not logged for this time. The other member may just be starting, too.
const START_TIME: Duration = Duration::from_secs(5);

impl StreamLogFilter {
    /// Records that the stream is connected. Returns true if this should be logged.
    pub(crate) fn should_log_connected(&mut self) -> bool {
        self.last_logged = None;
        !std::mem::replace(&mut self.connected, true)
    }

    /// Records that the stream failed. Returns true if this should be logged.
    pub(crate) fn should_log_failure(&mut self, reason: &str, now: Instant) -> bool {
        let first_failure = *self.first_failure.get_or_insert(now);
        let should_log = match &self.last_logged {
            _ if self.connected => true,
            None => now.saturating_duration_since(first_failure) >= START_TIME,
            Some((last_text, time)) => last_text != reason && now.saturating_duration_since(*time) >= LOG_INTERVAL_MIN,
        };
        self.connected = false;
        if should_log {
            self.last_logged = Some((reason.to_owned(), now));
        }
        should_log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_of_a_stream_are_logged_unless_the_members_are_just_starting() {
        let (mut filter, start) = (StreamLogFilter::default(), Instant::now());
        let fails_at = |filter: &mut StreamLogFilter, second| {
            filter.should_log_failure("connection refused", start + Duration::from_secs(second))
        };
        assert_eq!([0, 4, 5, 6].map(|second| fails_at(&mut filter, second)), [false, false, true, false]);
        assert!(filter.should_log_connected());
        assert!(fails_at(&mut filter, 7), "the end of a connection is logged at once");
        let mut filter = StreamLogFilter::default();
        assert!(!fails_at(&mut filter, 0) && filter.should_log_connected() && fails_at(&mut filter, 1));
    }
}
