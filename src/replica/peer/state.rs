//! What a peer actor publishes about its member, and the handle through which others reach it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_client::{
    admin::links::{Link, LinkFault},
    pb::raftpb,
};
use actd_kit::go::Url;
use actd_store::{cluster::ids::hex, watch_hub::hints::HintQueue};
use arc_swap::ArcSwap;

use super::{
    MemberReport, is_control,
    messages::{Control, Message, PeerSender},
    metrics::PeerMetrics,
    probe::PeerClock,
};

/// A member repeats its [`AddressFault`] with each probe. After this time without one, the fault has ended.
const ADDRESS_FAULT_AGE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct PeerHandle {
    pub actor: PeerSender,
    /// Only the peer's core writes this.
    pub state: Arc<ArcSwap<PeerState>>,
    pub metrics: Arc<PeerMetrics>,
    /// Hints that wait to be sent, so that the member's watchers get early progress notifications (`watch_hub::hints`).
    pub hints: Arc<HintQueue>,
    /// Whether the member is missing in this member's list.
    pub is_unlisted: bool,
}

impl PeerHandle {
    /// Puts a message of raft into the mailbox. Returns false if it was dropped.
    pub(super) fn send(&self, message: raftpb::Message) -> bool {
        let is_accepted = if is_control(&message) {
            self.actor.control(Control::Send(Box::new(message)))
        } else {
            self.actor.try_send(Message::Send(message)).is_ok()
        };
        if !is_accepted {
            self.metrics.sent_failures.increment(1);
        }
        is_accepted
    }
}

#[derive(Clone, Debug)]
pub(super) struct PeerState {
    /// The URL that is in use comes first.
    pub urls: Vec<Url>,
    /// As in etcd, the newest event decides: a stream or a post that succeeds connects, and one that fails disconnects.
    pub connected_since: Option<Instant>,
    /// The id of the process at the member's URL, while a stream from there is open. Empty if the member runs etcd.
    pub process_id: Option<String>,
    /// Whether a stream that the member has dialled is open. This shows that a peer URL of this member leads here.
    pub has_accepted_stream: bool,
    pub report: MemberReport,
    pub latency: Latency,
    /// The fault of its own peer URLs that the member has reported in its last probe.
    pub address_fault: Option<ReportedFault>,
    /// Why this member's connections to the other one fail.
    pub outgoing: Option<LinkFault>,
    /// Why the other member's connections to this one fail.
    pub incoming: Option<LinkFault>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ReportedFault {
    pub fault: AddressFault,
    pub reported_at: Instant,
}

impl PeerState {
    pub(super) fn new(urls: Vec<Url>) -> Self {
        Self {
            urls,
            connected_since: None,
            process_id: None,
            has_accepted_stream: false,
            report: MemberReport::default(),
            latency: Latency::default(),
            address_fault: None,
            outgoing: Some(LinkFault::NOT_CONNECTED),
            incoming: Some(LinkFault::NOT_CONNECTED),
        }
    }

    pub(super) fn answers_at_url(&self) -> bool {
        self.process_id.is_some()
    }

    pub(super) fn current_address_fault(&self, now: Instant) -> Option<AddressFault> {
        // A stream from the member's URL shows that the URL works, whatever the member has reported before.
        if self.answers_at_url() {
            return None;
        }
        let ReportedFault { fault, reported_at } = self.address_fault?;
        if now < reported_at + ADDRESS_FAULT_AGE_MAX { Some(fault) } else { None }
    }

    /// Returns the link to this peer, whose member ID is `id`.
    pub(super) fn link(&self, id: u64) -> Link {
        Link { peer: hex(id), outgoing: self.outgoing.clone(), incoming: self.incoming.clone() }
    }
}

/// What a member finds at its own peer URLs, if they do not lead to its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressFault {
    /// There is a firewall, or the member has moved, or it is a copy whose original is down.
    NoAnswer,
    OtherProcess,
}

/// Round-trip times to a member, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    pub count: u64,
    pub failures: u64,
    pub last: f64,
    pub sum: f64,
    pub sum_of_squares: f64,
    pub minimum: f64,
    pub maximum: f64,
    /// `None` if the last probe has failed.
    pub clock: Option<PeerClock>,
}

impl Default for Latency {
    fn default() -> Self {
        // Until there is a measurement, etcd shows this value as the minimum.
        let minimum = 2_f64.powi(63);
        Self { count: 0, failures: 0, last: 0.0, sum: 0.0, sum_of_squares: 0.0, minimum, maximum: 0.0, clock: None }
    }
}

impl Latency {
    /// `None` if the last probe has failed.
    pub fn last_round_trip(&self) -> Option<Duration> {
        self.clock.map(|_| Duration::from_secs_f64(self.last / 1e3))
    }

    pub fn add(&mut self, round_trip: Duration) {
        self.last = round_trip.as_secs_f64() * 1e3;
        self.count += 1;
        self.sum += self.last;
        self.sum_of_squares += self.last * self.last;
        self.minimum = self.minimum.min(self.last);
        self.maximum = self.maximum.max(self.last);
    }
}
