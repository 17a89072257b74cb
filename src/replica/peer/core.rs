//! The core of a peer actor: all decisions about the connections to one other member.
//!
//! It owns the member's URLs, the two streams that this member [dials](dialling), the two that the other member has dialled,
//! the [posts and the one transfer](sending), and the [probes](probing). It publishes all that others need as one [`PeerState`].
//!
//! Each effect has a number. The core remembers the numbers that it waits for, and ignores all other results.
//!
//! | effect | is outdated after |
//! |---|---|
//! | dial | a change of the URLs |
//! | probe | a new stream, which may come from a new process |
//! | post | a new stream. Raft still learns that the message may be lost, but the member stays connected |
//! | snapshot | a newer snapshot, which also cancels it |
//!
//! Effects begin after the turn. So the process id of a stream is published before its first message is read.
//!
//! A pause stops only the messages with entries. Results and timers are still handled. Otherwise the old process
//! id would stay, and a restarted member would be refused as a copy.

mod dialling;
mod probing;
mod sending;
#[cfg(test)]
mod tests;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::admin::links::{LinkCause, LinkFault};
use actd_kit::{
    actor::{Turn, turn::NO_TIMEOUT},
    go::Url,
    sim::{self, Bug},
};
use actd_store::{
    cluster::ids::hex,
    watch_hub::hints::{Hint, PrefixId},
};

#[cfg(test)]
pub(super) use self::sending::RETRY_DELAY;
use self::{
    dialling::Dialler,
    probing::Probes,
    sending::{Posts, Transfer},
};
use super::{
    AddressFault, MemberReport, PeerEvents,
    codec::StreamKind,
    hints::HintMessage,
    messages::{Effect, Failure, LargeProbe, Message, Outcome, Task},
    state::{PeerHandle, PeerState, ReportedFault},
    stream::StreamQueue,
    wire,
};

/// Changes of the watched prefixes are collected for this long. An API server that starts creates many watchers in a row.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(50);
const KINDS: [StreamKind; 2] = [StreamKind::Append, StreamKind::Message];

pub(super) struct Wiring {
    pub id: u64,
    pub own_id: u64,
    /// See [`super::Wiring::common_settings`].
    pub common_settings: String,
    pub events: Arc<dyn PeerEvents>,
    pub handle: PeerHandle,
}

pub(super) struct Peer {
    wiring: Wiring,
    state: PeerState,
    /// Whether `state` must be published at the end of this turn.
    has_changed: bool,
    /// The URLs in the order of the member list.
    listed_urls: Vec<Url>,
    last_number: u64,
    /// The streams on which this member receives, in the order of [`KINDS`].
    diallers: [Dialler; 2],
    /// The streams on which this member sends, in the order of [`KINDS`].
    accepted: [Option<StreamQueue>; 2],
    /// Whether the port of the last stream has refused a connection.
    is_refused: bool,
    posts: Posts,
    transfer: Option<Transfer>,
    probes: Probes,
    /// True if a message may have been lost in this turn.
    has_lost_messages: bool,
    /// The prefixes that were last announced on the message stream. `None` unless an actd member has opened this stream.
    announced: Option<Vec<PrefixId>>,
    announce_at: Option<Instant>,
    /// The hints of this turn. They are sent in one message.
    hints: Vec<Hint>,
}

fn position(kind: StreamKind) -> usize {
    usize::from(kind == StreamKind::Message)
}

impl Peer {
    pub(super) fn new(wiring: Wiring, now: Instant) -> Self {
        let state = PeerState::clone(&wiring.handle.state.load());
        Self {
            wiring,
            listed_urls: state.urls.clone(),
            state,
            has_changed: true,
            last_number: 0,
            diallers: KINDS.map(|kind| Dialler::new(kind, now)),
            accepted: [None, None],
            is_refused: false,
            posts: Posts::default(),
            transfer: None,
            probes: Probes::new(now),
            has_lost_messages: false,
            announced: None,
            announce_at: None,
            hints: Vec::new(),
        }
    }

    /// Starts an effect, and returns its number.
    fn start(&mut self, task: Task, turn: &mut Turn<Self>) -> u64 {
        self.last_number += 1;
        let number = self.last_number;
        let timed_out = Failure::new(LinkCause::TimedOut, "no answer");
        // The connections of the other effects have timeouts for each step.
        let (timeout, outcome) = match task {
            Task::Probe(_) => (probing::PROBE_INTERVAL, Outcome::Probed(Err(timed_out))),
            Task::ProbeLarge(_) => (probing::LARGE_PROBE_INTERVAL, Outcome::ProbedLarge(LargeProbe::Unknown)),
            _ => (NO_TIMEOUT, Outcome::StreamEnded(timed_out)),
        };
        turn.run(Effect { number, task }, timeout, Message::Done(number, outcome));
        number
    }

    pub(super) fn on_done(&mut self, number: u64, outcome: Outcome, turn: &mut Turn<Self>) {
        self.has_changed = true;
        match outcome {
            Outcome::Dialled(result) => self.on_dialled(number, result, turn),
            Outcome::StreamEnded(failure) => self.on_stream_ended(number, &failure, turn.now),
            Outcome::Probed(result) => self.on_probed(number, result, turn),
            Outcome::ProbedLarge(result) => self.on_probed_large(number, result, turn.now),
            Outcome::Posted(result) => self.on_posted(number, result, turn),
            Outcome::SnapshotSent(request, result) => self.on_snapshot_sent(number, request, result, turn.now),
        }
    }

    pub(super) fn set_urls(&mut self, urls: Vec<Url>, now: Instant) {
        if urls != self.listed_urls {
            self.state.urls.clone_from(&urls);
            self.listed_urls = urls;
            self.diallers.iter_mut().for_each(|dialler| dialler.on_new_urls(now));
            self.has_changed = true;
        }
    }

    /// Switches to the next URL, unless that has happened since `url` was chosen.
    fn on_url_failed(&mut self, url: &Url) {
        if self.state.urls.first() == Some(url) {
            self.state.urls.rotate_left(1);
        }
    }

    fn set_report(&mut self, report: MemberReport, asked_at: Instant) {
        self.state.report = MemberReport { asked_at: Some(asked_at), ..report };
    }

    fn mark_connected(&mut self, now: Instant) {
        if self.state.connected_since.is_none() {
            self.state.connected_since = Some(now);
            self.wiring.handle.metrics.active.increment(1);
        }
    }

    fn mark_disconnected(&mut self) {
        if self.state.connected_since.take().is_some() {
            self.wiring.handle.metrics.active.decrement(1);
            self.wiring.handle.metrics.disconnects.increment(1);
        }
    }

    fn is_trusted(&self) -> bool {
        wire::trusts(&*self.wiring.events, self.wiring.own_id, self.wiring.id)
    }

    /// Called when the member says that this one was removed, which ends the process. Returns whether the member is trusted.
    fn on_own_removal(&self) -> bool {
        let is_trusted = self.is_trusted();
        if is_trusted {
            self.wiring.events.on_own_removal();
        }
        is_trusted
    }

    fn accepted(&self, kind: StreamKind) -> Option<&StreamQueue> {
        self.accepted[position(kind)].as_ref()
    }

    pub(super) fn on_stream_accepted(&mut self, kind: StreamKind, queue: StreamQueue, is_actd: bool, now: Instant) {
        self.mark_connected(now);
        self.posts.on_new_stream();
        // This drops the queue of the previous stream, and thereby closes that stream.
        self.has_lost_messages |= self.accepted[position(kind)].replace(queue).is_some();
        if kind == StreamKind::Message {
            self.announced = is_actd.then(Vec::new);
            self.announce(now);
        }
        self.has_changed = true;
    }

    pub(super) fn on_stream_closed(&mut self, kind: StreamKind) {
        // If the queue is still connected, it belongs to a newer stream that has replaced the closed one.
        if self.accepted[position(kind)].take_if(|queue| queue.is_disconnected()).is_some() {
            self.mark_disconnected();
            self.has_lost_messages = true;
            self.report_if_crashed();
            self.has_changed = true;
        }
    }

    /// Reports a crash if the member's port refuses connections and its own streams have closed. While they are open, the refusal
    /// more likely comes from a proxy or a firewall.
    fn report_if_crashed(&self) {
        let has_open_stream = self.accepted.iter().any(Option::is_some) && !sim::has(Bug::RefusalAloneIsCrash);
        if self.is_refused && !has_open_stream {
            self.wiring.events.on_connection_refused(self.wiring.id);
        }
    }

    pub(super) fn on_address_reported(&mut self, fault: Option<AddressFault>, now: Instant) {
        self.state.address_fault = fault.map(|fault| ReportedFault { fault, reported_at: now });
        self.has_changed = true;
    }

    pub(super) fn on_prefixes_announced(&self, prefixes: Vec<PrefixId>) {
        self.wiring.handle.hints.set_prefixes(prefixes);
    }

    pub(super) fn on_hint(&mut self, prefix: PrefixId) {
        if let Some(hint) = self.wiring.handle.hints.take(prefix) {
            self.hints.push(hint);
        }
    }

    pub(super) fn announce_soon(&mut self, now: Instant) {
        if self.announced.is_some() {
            self.announce_at.get_or_insert(now + ANNOUNCEMENT_DELAY);
        }
    }

    fn announce(&mut self, now: Instant) {
        let (Some(announced), Some(stream)) = (&self.announced, self.accepted(StreamKind::Message)) else { return };
        let prefixes = self.wiring.events.watched_prefixes();
        if prefixes == *announced {
            return;
        }
        match stream.push_if_idle(HintMessage::Prefixes(prefixes.clone()).encode()) {
            true => self.announced = Some(prefixes),
            false => self.announce_soon(now),
        }
    }

    fn send_hints(&mut self) {
        let hints = std::mem::take(&mut self.hints);
        let accepts_hints = self.announced.is_some();
        if accepts_hints && let Some(stream) = self.accepted(StreamKind::Message) {
            stream.push_if_idle(HintMessage::Hints(hints).encode());
        }
    }

    /// Returns why the other member's connections to this one fail. The accepted stream shows whether they work. The cause comes
    /// from that member's report, because only the dialling side sees the error.
    fn incoming_fault(&self) -> Option<LinkFault> {
        let own_id = hex(self.wiring.own_id);
        let link = self.state.report.links.iter().flatten().find(|link| link.peer == own_id);
        let is_report_current = self.state.latency.clock.is_some();
        let reported = link.and_then(|link| link.outgoing.clone());
        match self.accepted(StreamKind::Message) {
            Some(_) => reported.filter(|fault| fault.cause == LinkCause::LargeMessages),
            None => reported.filter(|_| is_report_current).or(Some(LinkFault::NOT_CONNECTED)),
        }
    }

    fn publish(&mut self) {
        let stream_fault = self.diallers[position(StreamKind::Message)].fault.clone();
        self.state.outgoing = stream_fault.or_else(|| self.probes.large_message_fault());
        self.state.incoming = self.incoming_fault();
        self.state.has_accepted_stream = self.accepted.iter().any(Option::is_some);
        self.wiring.handle.state.store(Arc::new(self.state.clone()));
    }

    pub(super) fn stop(&mut self) {
        self.mark_disconnected();
        self.accepted = [None, None];
        self.diallers.iter_mut().for_each(Dialler::end);
        self.has_changed = false;
        self.publish();
        self.wiring.handle.hints.set_prefixes([]);
    }

    pub(super) fn end_turn(&mut self, turn: &mut Turn<Self>) {
        self.dial_if_due(turn);
        self.probe_if_due(turn);
        self.end_retry_delay_if_due(turn.now);
        if self.announce_at.take_if(|at| turn.now >= *at).is_some() {
            self.announce(turn.now);
        }
        if !self.hints.is_empty() {
            self.send_hints();
        }
        if std::mem::take(&mut self.has_changed) {
            self.publish();
        }
        if std::mem::take(&mut self.has_lost_messages) {
            self.wiring.events.on_unreachable(self.wiring.id);
        }
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        let calls = [self.diallers[0].due_at(), self.diallers[1].due_at(), self.probes.due_at()];
        let calls = calls.into_iter().filter(|_| !self.state.urls.is_empty());
        let timers = [self.transfer.as_ref().and_then(Transfer::due_at), self.announce_at];
        calls.chain(timers).flatten().min()
    }
}
