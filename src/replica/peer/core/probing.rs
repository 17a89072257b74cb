//! Decides when the other member is probed, and whether large messages pass.
//!
//! A probe is a periodic HTTP request that fetches the member's report and measures the round trip. With a wrong MTU,
//! connections open and heartbeats arrive, but every packet of full size is lost. A large probe, whose response is
//! padded, detects that loss. It follows a small probe that was answered quickly, and fails only if no byte at all
//! arrives. So a link that is only slow passes the large probe.

use std::time::{Duration, Instant};

use actd_client::admin::{
    links::{LinkCause, LinkFault},
    problems::CANNOT_ACCEPT,
};
use actd_kit::{actor::Turn, go::Url};
use actd_store::cluster::ids::hex;

use super::Peer;
use crate::peer::messages::{Failure, LargeProbe, ProbeAnswer, Task};

pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// The usual time between two large probes. After a stream has timed out, and while large probes stall, a large probe
/// follows the next small one without this wait.
pub(super) const LARGE_PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// A link with a longer round trip gets no large probes, because they could stall even with a correct MTU.
const ROUND_TRIP_MAX_FOR_LARGE_PROBE: Duration = Duration::from_millis(500);
/// Number of stalled large probes in a row that count as a fault. One is not enough: the whole link may have failed
/// just then.
const STALLS_MIN: u32 = 2;
/// A warning is logged if the clocks of two members differ by more than this.
const CLOCK_DIFFERENCE_SECONDS_MAX: f64 = 1.0;

pub(super) struct Probes {
    running: Option<Running>,
    next_at: Instant,
    /// The effect number of the large probe that is running, if any.
    large: Option<u64>,
    next_large_at: Instant,
    /// Large probes in a row that have stalled.
    stalls: u32,
    /// Whether the clocks, and the settings, of the two members differed in the last answer to a probe. A difference is
    /// logged only when it begins.
    clocks_differed: bool,
    settings_differed: bool,
}

struct Running {
    number: u64,
    url: Url,
    began_at: Instant,
}

impl Probes {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            running: None,
            next_at: now + PROBE_INTERVAL,
            large: None,
            next_large_at: now + PROBE_INTERVAL,
            stalls: 0,
            clocks_differed: false,
            settings_differed: false,
        }
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        if self.running.is_some() { None } else { Some(self.next_at) }
    }

    pub(super) fn make_due(&mut self, now: Instant) {
        self.next_at = now;
    }

    /// Discards the running probe, and makes a new one due at once. A probe compares the clocks of the two members, and
    /// the continuous backup cannot confirm times until that has happened.
    pub(super) fn on_new_stream(&mut self, now: Instant) {
        self.running = None;
        self.make_due(now);
    }

    pub(super) fn on_stream_timed_out(&mut self, now: Instant) {
        self.next_large_at = now;
    }

    pub(super) fn large_message_fault(&self) -> Option<LinkFault> {
        if self.stalls < STALLS_MIN {
            return None;
        }
        let reason = "small messages get through but large ones do not; check the MTU";
        Some(LinkFault::new(LinkCause::LargeMessages, reason.to_owned()))
    }
}

impl Peer {
    pub(super) fn probe_if_due(&mut self, turn: &mut Turn<Self>) {
        let Some(due_at) = self.probes.due_at() else { return };
        if turn.now < due_at {
            return;
        }
        let Some(url) = self.state.urls.first().cloned() else { return };
        let number = self.start(Task::Probe(url.clone()), turn);
        self.probes.running = Some(Running { number, url, began_at: turn.now });
        self.probes.next_at = turn.now + PROBE_INTERVAL;
    }

    pub(super) fn on_probed(&mut self, number: u64, result: Result<Box<ProbeAnswer>, Failure>, turn: &mut Turn<Self>) {
        let awaited = self.probes.running.take_if(|probe| probe.number == number);
        // A new stream makes the running probe outdated: its answer may come from the previous process.
        let Some(probe) = awaited else { return };
        match result {
            Ok(answer) => self.on_probe_answered(probe, *answer, turn),
            Err(failure) => self.on_probe_failed(&probe.url, &failure),
        }
        // A snapshot transfer waits for at most one probe to learn whether the member runs actd. If the probe has
        // failed, the transfer starts anyway, in the format that every member can read.
        self.start_waiting_transfer(turn);
    }

    fn on_probe_answered(&mut self, probe: Running, answer: ProbeAnswer, turn: &mut Turn<Self>) {
        self.warn_if_clocks_differ(&answer, turn);
        self.warn_if_settings_differ(&answer);
        self.wiring.handle.metrics.round_trip.record(answer.round_trip);
        self.state.latency.add(answer.round_trip);
        self.state.latency.clock = Some(answer.clock);
        // Only members that report their links can answer large probes. Each large probe needs a new connection, so
        // skip it while the member cannot accept connections.
        let accepts_connections = answer.report.problems.iter().all(|id| id != CANNOT_ACCEPT.id);
        let answers_large_probes = answer.report.links.is_some() && accepts_connections;
        self.set_report(answer.report, probe.began_at);
        if !answers_large_probes {
            self.probes.stalls = 0;
            return;
        }
        let is_large_probe_due = self.probes.large.is_none() && turn.now >= self.probes.next_large_at;
        if is_large_probe_due && answer.round_trip <= ROUND_TRIP_MAX_FOR_LARGE_PROBE {
            let number = self.start(Task::ProbeLarge(probe.url), turn);
            self.probes.large = Some(number);
        }
    }

    fn on_probe_failed(&mut self, url: &Url, failure: &Failure) {
        self.state.latency.failures += 1;
        // Forget the comparison of the two members' clocks, because either may change before the next probe succeeds.
        self.state.latency.clock = None;
        // Small messages do not pass either, so stalled large probes do not indicate a wrong MTU.
        self.probes.large = None;
        self.probes.stalls = 0;
        self.on_url_failed(url);
        tracing::debug!(peer = hex(self.wiring.id), "probe failed: {failure}");
    }

    pub(super) fn on_probed_large(&mut self, number: u64, result: LargeProbe, now: Instant) {
        let probes = &mut self.probes;
        // If a small probe has failed meanwhile, this result says nothing about the MTU.
        if probes.large != Some(number) {
            return;
        }
        probes.large = None;
        let peer = hex(self.wiring.id);
        match result {
            LargeProbe::Stalled => {
                probes.stalls = probes.stalls.saturating_add(1);
                if probes.stalls == STALLS_MIN {
                    tracing::warn!(
                        peer,
                        "small messages from a peer are arriving but large ones are not; check the MTU"
                    );
                }
            }
            LargeProbe::Passed => {
                if probes.stalls >= STALLS_MIN {
                    tracing::info!(peer, "large messages from a peer are arriving again");
                }
                probes.stalls = 0;
            }
            LargeProbe::Unknown => {}
        }
        // After a stall, the next large probe stays due, so that a fault is soon confirmed or cleared.
        if probes.stalls == 0 {
            probes.next_large_at = now + LARGE_PROBE_INTERVAL;
        }
    }

    fn warn_if_clocks_differ(&mut self, answer: &ProbeAnswer, turn: &Turn<Self>) {
        let peer = hex(self.wiring.id);
        let difference = answer.clock.seconds_ahead(turn.now, turn.unix_time);
        let clocks_differ = difference.abs() > CLOCK_DIFFERENCE_SECONDS_MAX;
        if clocks_differ && !self.probes.clocks_differed {
            tracing::warn!(peer, "a peer's clock differs from the local clock by {difference:.3} s");
        }
        self.probes.clocks_differed = clocks_differ;
    }

    fn warn_if_settings_differ(&mut self, answer: &ProbeAnswer) {
        let own = &self.wiring.common_settings;
        // etcd reports no settings, so there is nothing to compare.
        let settings = answer.settings.as_ref().unwrap_or(own);
        let settings_differ = settings != own;
        if settings_differ && !self.probes.settings_differed {
            tracing::warn!(
                peer = hex(self.wiring.id),
                "a peer has different settings, so the data can differ if a member runs etcd; give all members the \
                 same values. This member has {own}; the peer has {settings}"
            );
        }
        self.probes.settings_differed = settings_differ;
    }
}
