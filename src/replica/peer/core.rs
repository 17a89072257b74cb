//! The core of a peer actor: all decisions about the connections to one other member.
//!
//! It owns the member's URLs, the two streams that this member [dials](dialling), the two that the other member has
//! dialled, the [POST requests and the snapshot transfer](sending), and the [probes](probing). It publishes all that
//! others need as one [`PeerState`].
//!
//! Each effect has a number. The core remembers the numbers that it waits for, and ignores all other results.
//!
//! | effect | is outdated after |
//! |---|---|
//! | dial | a change of the URLs |
//! | probe | a new stream, which may come from a new process |
//! | POST request | a new stream. Raft still learns that the message may be lost, but the member stays connected |
//! | snapshot | a newer snapshot, which also cancels it |
//!
//! Effects begin after the turn. So the process id of a stream is published before its first message is read.
//!
//! Pausing this actor stops only the messages with entries. Results of effects and timers are still handled. Otherwise
//! the actor would keep the other member's old process id after that member restarts, and would refuse the new process
//! as a second one with the same member id.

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
    sim,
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

/// Changes of the watched prefixes are collected for this long before they are announced to the other member. A
/// Kubernetes API server that starts creates many watchers in a row, and one announcement covers them.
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

/// The connections to one other member.
pub(super) struct Peer {
    wiring: Wiring,
    state: PeerState,
    /// Whether `state` must be published at the end of this turn.
    has_changed: bool,
    /// The URLs in the order of the member list.
    listed_urls: Vec<Url>,
    /// The number of the newest effect.
    last_number: u64,
    /// The streams on which this member receives, in the order of [`KINDS`].
    diallers: [Dialler; 2],
    /// The streams on which this member sends, in the order of [`KINDS`].
    accepted: [Option<StreamQueue>; 2],
    /// Whether the URL of the last open stream has refused a connection since. This suggests that the member has
    /// crashed.
    is_refused: bool,
    posts: Posts,
    transfer: Option<Transfer>,
    probes: Probes,
    /// True if a message may have been lost in this turn.
    has_lost_messages: bool,
    /// The prefixes that were last announced on the message stream. `None` unless an actd member has opened this
    /// stream.
    announced: Option<Vec<PrefixId>>,
    /// When changes of the watched prefixes are announced.
    announce_at: Option<Instant>,
    /// The hints of this turn. They are sent in one message.
    hints: Vec<Hint>,
}

/// Returns the position of `kind` in [`KINDS`].
fn position(kind: StreamKind) -> usize {
    match kind {
        StreamKind::Append => 0,
        StreamKind::Message => 1,
    }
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
        // Only probes have an overall timeout. The other effects rely on the timeouts of their connection's single
        // steps.
        let (timeout, on_timeout) = match task {
            Task::Probe(_) => (probing::PROBE_INTERVAL, Outcome::Probed(Err(timed_out))),
            Task::ProbeLarge(_) => (probing::LARGE_PROBE_INTERVAL, Outcome::ProbedLarge(LargeProbe::Unknown)),
            _ => (NO_TIMEOUT, Outcome::StreamEnded(timed_out)),
        };
        turn.run(Effect { number, task }, timeout, Message::Done(number, on_timeout));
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
        // Ignore unchanged URLs, which each new member list repeats. Setting them again would restore their order, and
        // undo the switch to a URL that works.
        if urls == self.listed_urls {
            return;
        }
        self.state.urls.clone_from(&urls);
        self.listed_urls = urls;
        for dialler in &mut self.diallers {
            dialler.on_new_urls(now);
        }
        self.has_changed = true;
    }

    /// Switches to the member's next URL after `url` has failed. Does nothing if `url` is no longer the current one.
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
        if self.state.connected_since.is_some() {
            self.state.connected_since = None;
            self.wiring.handle.metrics.active.decrement(1);
            self.wiring.handle.metrics.disconnects.increment(1);
        }
    }

    fn is_trusted(&self) -> bool {
        wire::trusts(&*self.wiring.events, self.wiring.own_id, self.wiring.id)
    }

    /// Returns whether `failure` shows that this member was removed from the cluster. That ends the process, so only a
    /// trusted member is believed.
    fn proves_own_removal(&self, failure: &Failure) -> bool {
        matches!(failure, Failure::OwnRemoval) && self.is_trusted()
    }

    fn accepted(&self, kind: StreamKind) -> Option<&StreamQueue> {
        self.accepted[position(kind)].as_ref()
    }

    pub(super) fn on_stream_accepted(&mut self, kind: StreamKind, queue: StreamQueue, is_actd: bool, now: Instant) {
        self.mark_connected(now);
        self.posts.on_new_stream();
        let replaced_queue = self.accepted[position(kind)].replace(queue);
        if let Some(replaced_queue) = replaced_queue {
            // This closes the previous stream at once, without the messages that are still queued for it.
            drop(replaced_queue);
            self.has_lost_messages = true;
        }
        if kind == StreamKind::Message {
            // The stream may come from a new process, so announce all watched prefixes again. Announce none to etcd,
            // which does not understand hints.
            self.announced = if is_actd { Some(Vec::new()) } else { None };
            self.announce(now);
        }
        self.has_changed = true;
    }

    pub(super) fn on_stream_closed(&mut self, kind: StreamKind) {
        let Some(queue) = self.accepted(kind) else { return };
        // If the queue is still connected, it belongs to a newer stream that has replaced the closed one.
        if !queue.is_disconnected() {
            return;
        }
        self.accepted[position(kind)] = None;
        self.mark_disconnected();
        self.has_lost_messages = true;
        self.report_if_crashed();
        self.has_changed = true;
    }

    /// Reports a crash if the member's port refuses connections, and the streams that the member has dialled have
    /// closed. While those streams are open, the refusal more likely comes from a proxy or a firewall.
    fn report_if_crashed(&self) {
        let has_open_stream = self.accepted.iter().any(Option::is_some);
        sim::plant_bug!(RefusalAloneIsCrash, let has_open_stream = false);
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
        // An announcement that is already planned keeps its time. Otherwise constant changes would delay it forever.
        if self.accepts_hints() && self.announce_at.is_none() {
            self.announce_at = Some(now + ANNOUNCEMENT_DELAY);
        }
    }

    fn announce_if_due(&mut self, now: Instant) {
        let Some(announce_at) = self.announce_at else { return };
        if now >= announce_at {
            self.announce_at = None;
            self.announce(now);
        }
    }

    fn accepts_hints(&self) -> bool {
        self.announced.is_some()
    }

    /// Tells the other member which prefixes are watched here, if they have changed.
    fn announce(&mut self, now: Instant) {
        let Some(announced) = &self.announced else { return };
        let Some(stream) = self.accepted(StreamKind::Message) else { return };
        let prefixes = self.wiring.events.watched_prefixes();
        if prefixes == *announced {
            return;
        }
        let announcement = HintMessage::Prefixes(prefixes.clone()).encode();
        let is_queued = stream.push_if_idle(announcement);
        if is_queued {
            self.announced = Some(prefixes);
        } else {
            self.announce_soon(now);
        }
    }

    /// Sends the hints of this turn. If that is not possible now, they are dropped.
    fn send_hints(&mut self) {
        let hints = std::mem::take(&mut self.hints);
        if !self.accepts_hints() {
            return;
        }
        if let Some(stream) = self.accepted(StreamKind::Message) {
            stream.push_if_idle(HintMessage::Hints(hints).encode());
        }
    }

    /// Returns why the other member's connections to this one fail. The accepted stream shows whether they work. The
    /// cause comes from that member's report, because only the dialling side sees the error.
    fn incoming_fault(&self) -> Option<LinkFault> {
        let reported = self.reported_incoming_fault();
        if self.accepted(StreamKind::Message).is_some() {
            // The open stream shows that connections work, but not that large messages pass.
            return reported.filter(|fault| fault.cause == LinkCause::LargeMessages);
        }
        // Use the reported cause only if the last probe was answered. Otherwise the report may be old.
        let has_answered_last_probe = self.state.latency.clock.is_some();
        if has_answered_last_probe && reported.is_some() {
            return reported;
        }
        Some(LinkFault::NOT_CONNECTED)
    }

    /// Returns what the other member's last report says about its connections to this one.
    fn reported_incoming_fault(&self) -> Option<LinkFault> {
        let own_id = hex(self.wiring.own_id);
        let links = self.state.report.links.as_ref()?;
        let link = links.iter().find(|link| link.peer == own_id)?;
        link.outgoing.clone()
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
        for dialler in &mut self.diallers {
            dialler.end();
        }
        self.has_changed = false;
        self.publish();
        self.wiring.handle.hints.set_prefixes([]);
    }

    /// Starts all work that is due, and tells others what has changed in this turn.
    pub(super) fn end_turn(&mut self, turn: &mut Turn<Self>) {
        self.dial_if_due(turn);
        self.probe_if_due(turn);
        self.end_retry_delay_if_due(turn.now);
        self.announce_if_due(turn.now);
        if !self.hints.is_empty() {
            self.send_hints();
        }
        if self.has_changed {
            self.has_changed = false;
            self.publish();
        }
        if self.has_lost_messages {
            self.has_lost_messages = false;
            self.wiring.events.on_unreachable(self.wiring.id);
        }
    }

    /// Returns the next time at which [`Self::end_turn`] has work.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let transfer_at = self.transfer.as_ref().and_then(Transfer::due_at);
        let timer_at = earliest([transfer_at, self.announce_at]);
        // Without a URL, dials and probes stay due but cannot start. Leave them out, or the actor would wake in a busy
        // loop.
        if self.state.urls.is_empty() {
            return timer_at;
        }
        let dial_at = earliest(self.diallers.iter().map(Dialler::due_at));
        earliest([timer_at, dial_at, self.probes.due_at()])
    }
}

fn earliest(times: impl IntoIterator<Item = Option<Instant>>) -> Option<Instant> {
    times.into_iter().flatten().min()
}
