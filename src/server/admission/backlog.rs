//! The backlog of an HTTP/2 connection: the calls that its client has sent, and that this server has not read yet.
//!
//! **The age of the backlog.** If the socket was empty, its calls are no older than the next read. While the socket
//! does not become empty, the server sends SETTINGS frames to measure the age. The client queues each acknowledgement
//! behind the calls that it has already queued. So a call that follows an acknowledgement was sent after that SETTINGS
//! frame. A distant, slow or paused client leaves the socket empty, and so has no backlog. The time in which a client
//! does not read its responses is not counted either, because the HTTP library then stops reading its calls.
//!
//! **Turns.** In one turn, a connection reads a limited number of bytes. Then it writes, and the other connections get
//! their turn. While its calls wait, a turn reads only a few calls, so that a quiet connection does not wait long for
//! the busy ones.
//!
//! **Backpressure.** Calls without a deadline are never shed. If they wait long in the socket, the server lowers
//! SETTINGS_MAX_CONCURRENT_STREAMS. Calls then queue in the client, and renewals, cancellations and WINDOW_UPDATE
//! frames overtake them. The server halves the limit while calls wait long in the socket, and doubles it while they do
//! not. It removes the limit when the client stays far below it. The server does not enforce the limit, so calls that
//! are already in flight do not fail.
//!
//! The limit of streams also delays the client's new watches and reads. A backlog in the socket delays them anyway, but
//! a full gate for writes does not. So only waits in the socket lower the limit, and waits at gates do not.
//!
//! Calls with a deadline must not expire while they queue in the client. So a connection that has lately used short
//! timeouts gets no limit of streams. With long timeouts, the limit lasts for at most half of the shortest timeout, and
//! is set again only after the backlog has gone.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use actd_kit::{actor::stopwatch::LONG_WAIT, web::clients::LoadSample};

const TURN_BYTES_MAX: usize = 16 << 10;
const TURN_BYTES_MIN: usize = 1 << 10;
/// The number of calls in a turn while calls wait.
const TURN_CALLS: usize = 32;
/// Limit on unacknowledged SETTINGS frames. At this limit, the server sends no more until the client acknowledges one.
const UNACKNOWLEDGED_MAX: usize = 200;

/// The limit of streams is adapted at this interval.
pub(crate) const PERIOD: Duration = Duration::from_millis(500);
/// The limit of streams is halved if a call has waited at least this long in the socket.
const HALVING_WAIT: Duration = Duration::from_millis(500);
/// The limit of streams is doubled if all calls of a period have waited less than this in the socket.
const DOUBLING_WAIT: Duration = Duration::from_millis(125);
const STREAMS_MIN: u32 = 100;
/// A call with a shorter timeout could expire while it is queued in its client. So one such call turns off the limit of
/// streams on its connection, for [`SHORT_TIMEOUT_MEMORY`].
const SHORT_TIMEOUT_THRESHOLD: Duration = Duration::from_secs(8);
const SHORT_TIMEOUT_MEMORY: Duration = Duration::from_secs(300);
/// The limit of streams is removed when it exceeds the number of calls in a period by this factor.
const UNUSED_FACTOR: u32 = 8;
/// The limit of streams that means "no limit". It is not `u32::MAX`, because some clients read it as a signed number.
const STREAMS_MAX: u32 = i32::MAX as u32;

pub(crate) struct Backlog {
    /// The calls that are read now were sent at about this time, or later.
    since: Instant,
    is_socket_empty: bool,
    /// When the server has sent the SETTINGS frames that are not acknowledged yet.
    unacknowledged: VecDeque<Instant>,
    /// What the current turn has read.
    turn: Amount,
    /// What the current turn may read.
    turn_bytes_max: usize,
    period_began: Instant,
    period_calls: u32,
    /// Whether calls have waited in the previous period.
    had_waits: bool,
    /// The limit of streams for short calls. Long calls, such as watches, are added to it.
    limit: Option<u32>,
    /// The last time at which there was no limit of streams, and no lasting backlog. A call that queues in the client
    /// has waited at most since then.
    last_calm: Instant,
    last_short_timeout: Option<Instant>,
    /// The limit of `--max-concurrent-streams`.
    configured_streams: u32,
    /// The limit that the client knows, or gets with the next SETTINGS frame.
    announced_streams: u32,
    must_announce: bool,
}

#[derive(Default)]
struct Amount {
    bytes: usize,
    calls: usize,
}

impl Backlog {
    pub(crate) fn new(now: Instant, configured_streams: u32) -> Self {
        let configured_streams = configured_streams.min(STREAMS_MAX);
        Self {
            since: now,
            is_socket_empty: true,
            unacknowledged: VecDeque::new(),
            turn: Amount::default(),
            turn_bytes_max: usize::MAX,
            period_began: now,
            period_calls: 0,
            had_waits: false,
            limit: None,
            last_calm: now,
            last_short_timeout: None,
            configured_streams,
            announced_streams: configured_streams,
            must_announce: false,
        }
    }

    pub(crate) fn since(&self) -> Instant {
        self.since
    }

    /// Sets how many bytes the connection may read before the other connections get their turn. `has_waits` tells
    /// whether calls have waited in the current period.
    pub(crate) fn begin_turn(&mut self, has_waits: bool) {
        let last_turn = std::mem::take(&mut self.turn);
        if !has_waits && !self.had_waits {
            self.turn_bytes_max = TURN_BYTES_MAX;
        } else if last_turn.bytes > 0 {
            // A turn should read `TURN_CALLS` calls, but calls can be counted only after they are read. So convert that
            // number to bytes, with the average size of a call in the last turn.
            let bytes_of_turn_calls = TURN_CALLS * last_turn.bytes / last_turn.calls.max(1);
            self.turn_bytes_max = bytes_of_turn_calls.clamp(TURN_BYTES_MIN, TURN_BYTES_MAX);
        }
    }

    pub(crate) fn turn_bytes_left(&self) -> usize {
        self.turn_bytes_max.saturating_sub(self.turn.bytes)
    }

    pub(crate) fn on_read(&mut self, bytes: usize, calls: usize, now: impl FnOnce() -> Instant) {
        if self.is_socket_empty {
            self.is_socket_empty = false;
            self.since = now();
        }
        self.turn.bytes += bytes;
        self.turn.calls += calls;
        self.period_calls = self.period_calls.saturating_add(calls as u32);
    }

    /// The socket is empty, or the client itself keeps the server from reading. The age begins again at the next read.
    pub(crate) fn on_no_backlog(&mut self) {
        self.is_socket_empty = true;
    }

    pub(crate) fn unacknowledged(&self) -> usize {
        self.unacknowledged.len()
    }

    pub(crate) fn on_acknowledged(&mut self, count: usize) {
        for sent_at in self.unacknowledged.drain(..count) {
            // If the socket was empty after this frame was sent, `since` is newer already, and must not go back.
            self.since = self.since.max(sent_at);
        }
    }

    /// Returns the limit of streams for a SETTINGS frame, if the server must send one now.
    pub(crate) fn next_settings(&mut self, now: Instant, has_waits: bool) -> Option<u32> {
        let must_measure = has_waits && self.is_measurement_due(now);
        if !must_measure && !self.must_announce {
            return None;
        }
        // Otherwise a client that never acknowledges would let this queue grow without limit.
        if self.unacknowledged.len() >= UNACKNOWLEDGED_MAX {
            return None;
        }
        self.must_announce = false;
        self.unacknowledged.push_back(now);
        Some(self.announced_streams)
    }

    /// Returns whether it is time for another SETTINGS frame that measures the age of the backlog.
    fn is_measurement_due(&self, now: Instant) -> bool {
        if self.is_socket_empty {
            return false;
        }
        // The age need only be accurate to a sixteenth, so the interval between frames grows with the age.
        let age = now - self.since;
        let interval = LONG_WAIT.max(age / 16);
        let last_measured_at = match self.unacknowledged.back() {
            Some(sent_at) => self.since.max(*sent_at),
            None => self.since,
        };
        now - last_measured_at >= interval
    }

    pub(crate) fn period_end(&self) -> Instant {
        self.period_began + PERIOD
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.limit.is_some()
    }

    /// Adapts the limit of streams at the end of a period. `open_calls` includes long calls, such as watches.
    pub(crate) fn end_period(&mut self, now: Instant, load: LoadSample, open_calls: u32) {
        let has_lasting_waits = self.had_waits && load.longest_wait >= HALVING_WAIT;
        if self.limit.is_none() && !has_lasting_waits {
            self.last_calm = now;
        }
        if let Some(timeout) = load.shortest_timeout
            && timeout < SHORT_TIMEOUT_THRESHOLD
        {
            self.last_short_timeout = Some(now);
        }

        if load.is_backpressure_off || self.may_expire_in_client(now, load) {
            self.limit = None;
        } else {
            self.limit = self.next_limit(load, open_calls);
        }

        // Long calls, such as watches, keep their streams open. Add them to the limit, or they could leave no stream
        // for short calls.
        let streams = match self.limit {
            Some(limit) => limit.saturating_add(load.long_calls),
            None => STREAMS_MAX,
        };
        let streams = streams.min(self.configured_streams);
        if streams != self.announced_streams {
            self.announced_streams = streams;
            self.must_announce = true;
        }

        self.had_waits = !load.longest_wait.is_zero();
        self.period_calls = 0;
        self.period_began = now;
    }

    /// Returns whether a limit could make calls miss their deadlines while they wait in the client.
    fn may_expire_in_client(&self, now: Instant, load: LoadSample) -> bool {
        if let Some(last_short_timeout) = self.last_short_timeout
            && now - last_short_timeout < SHORT_TIMEOUT_MEMORY
        {
            return true;
        }
        let Some(shortest_timeout) = load.shortest_timeout else { return false };
        let wait_in_client_max = now - self.last_calm;
        wait_in_client_max > shortest_timeout / 2
    }

    /// Returns the limit for short calls in the next period, from the waits in the period that ends now.
    fn next_limit(&self, load: LoadSample, open_calls: u32) -> Option<u32> {
        if load.longest_wait >= HALVING_WAIT {
            // The first limit is half of the short calls that are open.
            let short_calls = open_calls.saturating_sub(load.long_calls);
            let old_limit = self.limit.unwrap_or(short_calls);
            return Some(STREAMS_MIN.max(old_limit / 2));
        }
        let limit = self.limit?;
        if load.longest_wait >= DOUBLING_WAIT {
            return Some(limit);
        }
        let is_unused = limit / UNUSED_FACTOR > self.period_calls.max(STREAMS_MIN);
        if is_unused { None } else { Some(limit.saturating_mul(2)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);

    #[test]
    fn the_age_begins_at_an_empty_socket_or_at_the_last_acknowledged_frame() {
        let start = Instant::now();
        let mut backlog = Backlog::new(start, u32::MAX);
        let at = |millis| start + millis * MILLISECOND;
        backlog.on_read(100, 1, || at(1_000));
        backlog.on_read(100, 1, || at(1_050));
        assert_eq!(backlog.since(), at(1_000));
        assert_eq!(backlog.next_settings(at(1_100), false), None, "no call has waited");
        assert_eq!(
            [1_100, 1_101, 1_200].map(|millis| backlog.next_settings(at(millis), true).is_some()),
            [true, false, true]
        );
        backlog.on_acknowledged(1);
        assert_eq!(backlog.since(), at(1_100));

        backlog.on_no_backlog();
        assert_eq!(backlog.next_settings(at(1_500), true), None);
        backlog.on_read(100, 1, || at(2_000));
        backlog.on_acknowledged(1);
        assert_eq!(backlog.since(), at(2_000), "a late acknowledgement only shows that the client is far away");
    }

    /// Ends a period with 1,000 short calls in progress, and returns the limit that the client is told.
    fn announced(backlog: &mut Backlog, load: LoadSample) -> Option<u32> {
        let now = backlog.period_end();
        backlog.end_period(now, load, 1_000 + load.long_calls);
        backlog.next_settings(now, false)
    }

    #[test]
    fn long_waits_limit_the_short_calls_until_the_backlog_has_gone() {
        let mut backlog = Backlog::new(Instant::now(), u32::MAX);
        let calm = LoadSample { long_calls: 10_000, ..LoadSample::default() };
        let waiting = LoadSample { longest_wait: HALVING_WAIT, ..calm };
        assert_eq!(announced(&mut backlog, calm), None);
        let limits = [waiting; 5].map(|load| announced(&mut backlog, load));
        assert_eq!(limits, [Some(10_500), Some(10_250), Some(10_125), Some(10_100), None]);
        let limits = [calm; 5].map(|load| announced(&mut backlog, load));
        assert_eq!(limits, [10_200, 10_400, 10_800, 11_600, STREAMS_MAX].map(Some));
        assert!(!backlog.is_limited());
    }

    #[test]
    fn a_call_with_a_short_timeout_restores_the_configured_limit() {
        let mut backlog = Backlog::new(Instant::now(), 2_000);
        let waiting = LoadSample { longest_wait: HALVING_WAIT, ..LoadSample::default() };
        assert_eq!(announced(&mut backlog, waiting), Some(500));
        let shortest_timeout = Some(Duration::from_secs(5));
        assert_eq!(announced(&mut backlog, LoadSample { shortest_timeout, ..waiting }), Some(2_000));
        assert_eq!(announced(&mut backlog, waiting), None, "the next such call would wait in the client");
    }

    #[test]
    fn an_operator_can_turn_the_limit_off() {
        let mut backlog = Backlog::new(Instant::now(), u32::MAX);
        let waiting = LoadSample { longest_wait: HALVING_WAIT, ..LoadSample::default() };
        let off = LoadSample { is_backpressure_off: true, ..waiting };
        assert_eq!([waiting, off, off].map(|load| announced(&mut backlog, load)), [Some(500), Some(STREAMS_MAX), None]);
    }

    #[test]
    fn calls_with_long_timeouts_are_limited_for_half_of_their_time() {
        let mut backlog = Backlog::new(Instant::now(), u32::MAX);
        let shortest_timeout = Some(Duration::from_secs(60));
        let waiting = LoadSample { longest_wait: HALVING_WAIT, shortest_timeout, ..LoadSample::default() };
        let mut is_limited_after = |load| {
            announced(&mut backlog, load);
            backlog.is_limited()
        };
        let periods = Vec::from_iter((0..200).map(|_| is_limited_after(waiting)));
        assert_eq!(periods, [vec![true; 61], vec![false; 139]].concat());
        assert!(!is_limited_after(LoadSample { longest_wait: DOUBLING_WAIT, ..waiting }));
        assert!(is_limited_after(waiting));
    }
}
