//! Keeps open the two streams on which this member receives messages, and notices that the other member has crashed.

use std::time::{Duration, Instant};

use actd_client::admin::links::{LinkCause, LinkFault};
use actd_kit::{actor::Turn, go::Url, sim};
use actd_store::cluster::ids::hex;

use super::Peer;
use crate::peer::{
    codec::StreamKind,
    identity::Contact,
    messages::{Failure, OpenedStream, Task},
    wire::STREAM_IO_TIMEOUT,
};

/// Time between two attempts to open a stream.
const REDIAL_INTERVAL: Duration = Duration::from_millis(100);
/// The first interval between dials after a stream has ended. It grows by a quarter with each attempt, up to
/// `REDIAL_INTERVAL`. Quick retries notice a crash early, even if the exiting process still accepted the first dial.
/// They also reopen the stream after a short fault before the leader counts as silent.
const FIRST_REDIAL_INTERVAL: Duration = Duration::from_millis(5);
/// After this many [`Failure::OwnCopy`] in a row, this process concludes that it runs on a copy of another process's
/// disk. A restarted member is refused, too, while its old stream is open. So the attempts last twice as long as a
/// silent stream needs to time out. If a slow link keeps the old stream open for longer, that member exits as well.
const REFUSALS_AS_COPY_MAX: u128 = 2 * STREAM_IO_TIMEOUT.as_millis() / REDIAL_INTERVAL.as_millis();

pub(super) struct Dialler {
    kind: StreamKind,
    stage: Stage,
    /// Why the stream is not open.
    pub fault: Option<LinkFault>,
    /// The time from the next attempt to the one after it.
    interval: Duration,
    /// The URL of the last stream, until it has refused a connection.
    stream_url: Option<Url>,
    /// The number of [`Failure::OwnCopy`] in a row.
    refusals_as_copy: u128,
    log_filter: StreamLogFilter,
}

enum Stage {
    Waiting {
        until: Instant,
    },
    Dialling(Attempt),
    /// `Attempt::number` now identifies the effect that reads the stream.
    Open(Attempt),
    /// The actor has stopped, or this member was removed from the cluster.
    Ended,
}

#[derive(Clone)]
struct Attempt {
    number: u64,
    url: Url,
    began_at: Instant,
}

impl Dialler {
    pub(super) fn new(kind: StreamKind, now: Instant) -> Self {
        Self {
            kind,
            stage: Stage::Waiting { until: now },
            fault: Some(LinkFault::NOT_CONNECTED),
            interval: REDIAL_INTERVAL,
            stream_url: None,
            refusals_as_copy: 0,
            log_filter: StreamLogFilter::default(),
        }
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        if let Stage::Waiting { until } = self.stage { Some(until) } else { None }
    }

    /// Dials again at once, unless the stream is open. As in etcd, an open stream keeps its old URL.
    pub(super) fn on_new_urls(&mut self, now: Instant) {
        if matches!(self.stage, Stage::Waiting { .. } | Stage::Dialling(_)) {
            self.stage = Stage::Waiting { until: now };
        }
    }

    pub(super) fn end(&mut self) {
        self.stage = Stage::Ended;
        self.fault = Some(LinkFault::NOT_CONNECTED);
    }
}

impl Peer {
    pub(super) fn dial_if_due(&mut self, turn: &mut Turn<Self>) {
        for index in 0..self.diallers.len() {
            let Some(due_at) = self.diallers[index].due_at() else { continue };
            if turn.now < due_at {
                continue;
            }
            let Some(url) = self.state.urls.first().cloned() else { return };
            let kind = self.diallers[index].kind;
            let number = self.start(Task::Dial(kind, url.clone()), turn);
            self.diallers[index].stage = Stage::Dialling(Attempt { number, url, began_at: turn.now });
        }
    }

    /// Returns the index of the dialler that waits for this effect, and its attempt.
    fn find_attempt(&self, number: u64) -> Option<(usize, Attempt)> {
        for (index, dialler) in self.diallers.iter().enumerate() {
            if let Stage::Dialling(attempt) | Stage::Open(attempt) = &dialler.stage
                && attempt.number == number
            {
                return Some((index, attempt.clone()));
            }
        }
        None
    }

    pub(super) fn on_dialled(
        &mut self,
        number: u64,
        result: Result<Box<OpenedStream>, Failure>,
        turn: &mut Turn<Self>,
    ) {
        // After a change of the URLs, no dialler waits for this result.
        let Some((index, attempt)) = self.find_attempt(number) else { return };
        match result {
            Ok(stream) => self.on_stream_opened(index, attempt, *stream, turn),
            Err(failure) => self.on_dial_failed(index, &attempt, &failure, turn.now),
        }
    }

    fn on_dial_failed(&mut self, index: usize, attempt: &Attempt, failure: &Failure, now: Instant) {
        let dialler = &mut self.diallers[index];
        dialler.stage = Stage::Waiting { until: attempt.began_at + dialler.interval };
        dialler.interval = REDIAL_INTERVAL.min(dialler.interval * 5 / 4);
        // Only a refusal at the stream's own URL suggests a crash: other URLs may never have worked.
        let is_url_of_last_stream = dialler.stream_url.as_ref() == Some(&attempt.url);
        if failure.is(LinkCause::Refused) && is_url_of_last_stream {
            dialler.stream_url = None;
            self.is_refused = true;
            self.report_if_crashed();
        }
        self.on_stream_failed(index, &attempt.url, failure, now);
    }

    fn on_stream_opened(&mut self, index: usize, attempt: Attempt, stream: OpenedStream, turn: &mut Turn<Self>) {
        let kind = self.diallers[index].kind;
        // Set the report before `start_waiting_transfer`, which chooses the snapshot's format by it.
        self.set_report(stream.report, attempt.began_at);
        self.mark_connected(turn.now);
        self.start_waiting_transfer(turn);
        self.posts.on_new_stream();
        self.is_refused = false;
        if kind == StreamKind::Message {
            self.state.process_id = Some(stream.process_id);
            self.probes.on_new_stream(turn.now);
        }
        let number = self.start(Task::Read(kind, stream.bytes), turn);
        let dialler = &mut self.diallers[index];
        let should_log = dialler.log_filter.should_log_connected();
        if should_log {
            let peer = hex(self.wiring.id);
            let url = attempt.url.as_str();
            tracing::info!(peer, stream = kind.path(), url, "stream to a peer connected");
        }
        dialler.fault = None;
        dialler.stage = Stage::Open(Attempt { number, ..attempt });
    }

    pub(super) fn on_stream_ended(&mut self, number: u64, failure: &Failure, now: Instant) {
        let Some((index, attempt)) = self.find_attempt(number) else { return };
        let dialler = &mut self.diallers[index];
        // The interval counts from the dial. So a stream that was open for longer is dialled again at once.
        dialler.stage = Stage::Waiting { until: attempt.began_at + REDIAL_INTERVAL };
        dialler.interval = FIRST_REDIAL_INTERVAL;
        dialler.stream_url = Some(attempt.url.clone());
        if dialler.kind == StreamKind::Message {
            // Forget the member's process id, because the member may restart with a new one. While the old id is known,
            // the new process would be refused as a copy.
            let old_id = self.state.process_id.take();
            sim::plant_bug!(ProcessIdOutlivesStream, self.state.process_id = old_id);
            self.wiring.handle.hints.set_prefixes([]);
        }
        // A wrong MTU stalls a stream at its first packet of full size. A large probe shows whether that is the cause.
        if failure.is(LinkCause::TimedOut) {
            self.probes.on_stream_timed_out(now);
        }
        self.on_stream_failed(index, &attempt.url, failure, now);
    }

    fn on_stream_failed(&mut self, index: usize, url: &Url, failure: &Failure, now: Instant) {
        self.mark_disconnected();
        self.on_url_failed(url);
        if let Failure::OtherCluster(identity) = failure {
            let contact = Contact { url: url.to_string(), identity: identity.clone(), is_trusted: self.is_trusted() };
            self.wiring.events.on_other_cluster(contact);
        }
        let is_removed = self.proves_own_removal(failure);
        if is_removed {
            self.wiring.events.on_own_removal();
        }
        let dialler = &mut self.diallers[index];
        dialler.fault = Some(failure.fault());
        if matches!(failure, Failure::OwnCopy) {
            dialler.refusals_as_copy += 1;
            // Both streams get this refusal. Only the message stream reports it, so that it is reported once.
            if dialler.refusals_as_copy == REFUSALS_AS_COPY_MAX && dialler.kind == StreamKind::Message {
                self.wiring.events.on_own_copy(self.wiring.id);
            }
            return;
        }
        dialler.refusals_as_copy = 0;

        let peer = hex(self.wiring.id);
        let stream = dialler.kind.path();
        if is_removed {
            dialler.stage = Stage::Ended;
            tracing::warn!(peer, stream, "{failure}");
            return;
        }
        let should_log = dialler.log_filter.should_log_failure(&failure.to_string(), now);
        if !should_log {
            return;
        }
        if matches!(failure, Failure::OwnRemoval) {
            // A peer that is not in the member list is not believed, so this member keeps running. Keep dialling the
            // peer, because the list is incomplete during a first start.
            tracing::warn!(peer, stream, "{failure}, but that peer is not in the member list");
        } else {
            tracing::warn!(peer, stream, url = url.as_str(), "stream to a peer failed: {failure}");
        }
    }
}

/// Decides what is logged about a stream: when it connects, when it disconnects, and new error texts at a limited rate.
#[derive(Debug, Default)]
struct StreamLogFilter {
    connected: bool,
    first_failure: Option<Instant>,
    last_logged: Option<LoggedFailure>,
}

#[derive(Debug)]
struct LoggedFailure {
    reason: String,
    at: Instant,
}

/// While a stream is down, at least this time passes between two logged errors.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// If a stream was never connected, errors are not logged for this time. The other member may just be starting, too.
const START_TIME: Duration = Duration::from_secs(5);

impl StreamLogFilter {
    /// Records that the stream is connected. Returns true if this should be logged.
    fn should_log_connected(&mut self) -> bool {
        self.last_logged = None;
        let was_connected = self.connected;
        self.connected = true;
        !was_connected
    }

    /// Records that the stream failed. Returns true if this should be logged.
    fn should_log_failure(&mut self, reason: &str, now: Instant) -> bool {
        let first_failure = *self.first_failure.get_or_insert(now);
        let is_log_due = match &self.last_logged {
            None => now.saturating_duration_since(first_failure) >= START_TIME,
            Some(last) => last.reason != reason && now.saturating_duration_since(last.at) >= LOG_INTERVAL_MIN,
        };
        // The end of a connection is always logged.
        let should_log = self.connected || is_log_due;
        self.connected = false;
        if should_log {
            self.last_logged = Some(LoggedFailure { reason: reason.to_owned(), at: now });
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
