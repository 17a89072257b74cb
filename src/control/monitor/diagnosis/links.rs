//! Judges the links to the other members by their probes.
//!
//! A late acknowledgement says nothing about a link: the other member's disk or process can be late, too. A probe needs
//! no disk. So a link is slow only if its probes were late or lost **while both processes ran**. Members that do not
//! report their freezes, such as those with etcd, never have a slow link.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::{MEMORY, VERY_LONG_WAIT, waits::LONG_WAIT};
use crate::monitor::problems::{MemberObservation, Observation};

/// The usual round trip follows a longer one by so many seconds per second. So a link that has become 60 ms slower is
/// named for some minutes, and then counts as distant.
const ROUND_TRIP_DRIFT: f64 = 1e-4;
/// A lost probe counts as this round trip, in seconds.
const LOST_PROBE: f64 = 1.0;

#[derive(Default)]
pub(super) struct Links(BTreeMap<u64, Link>);

#[derive(Default)]
pub(super) struct Link {
    /// The shortest recent round trip, in seconds.
    pub usual: f64,
    /// Whether the last probe was late, although both processes ran.
    pub is_late: bool,
    /// Whether one of the processes was frozen between the last two probes.
    pub was_frozen: bool,
    last_probe: Probe,
    /// The uptime and the round trip of the recent late probes.
    late_probes: VecDeque<(Duration, f64)>,
}

/// Both times are in seconds.
pub(super) struct LateRoundTrip {
    pub average: f64,
    pub usual: f64,
}

/// The counters after a probe was answered.
#[derive(Clone, Copy, Default)]
struct Probe {
    answered: u64,
    failed: u64,
    /// The sum of the freezes of both processes, in seconds.
    frozen: Option<f64>,
}

impl Probe {
    fn of(member: &MemberObservation, now: &Observation) -> Self {
        let frozen = member.stalls.map(|stalls| stalls.frozen_ms as f64 / 1e3 + now.counters.frozen);
        Self { answered: member.answered_probes, failed: member.failed_probes, frozen }
    }
}

impl Link {
    /// Judges the probes since the uptime `since`. One slightly late probe proves nothing, but one lost packet does.
    pub(super) fn late_round_trip(&self, since: Duration) -> Option<LateRoundTrip> {
        let late =
            Vec::from_iter(self.late_probes.iter().filter(|(uptime, _)| *uptime >= since).map(|(_, time)| *time));
        let (count, sum) = (late.len() as f64, late.iter().sum::<f64>());
        let is_slow = sum - count * self.usual >= VERY_LONG_WAIT.as_secs_f64();
        is_slow.then(|| LateRoundTrip { average: sum / count, usual: self.usual })
    }

    fn add_probe(&mut self, round_trip: f64, member: &MemberObservation, now: &Observation) {
        let (old, new) = (self.last_probe, Probe::of(member, now));
        self.last_probe = new;
        let round_trip = if new.failed > old.failed { round_trip.max(LOST_PROBE) } else { round_trip };
        let lateness = round_trip - self.usual;
        // A member that has just connected may not have run at all.
        let is_new = member.connected_for.is_some_and(|time| time < Duration::from_secs(5));
        let frozen = new.frozen.zip(old.frozen).map(|(new, old)| new - old).filter(|_| !is_new);
        self.was_frozen = frozen.is_some_and(|frozen| frozen > 2.0 * LONG_WAIT);
        let have_both_run = frozen.is_some_and(|frozen| frozen < lateness / 2.0);
        self.is_late = lateness > LONG_WAIT && have_both_run && !member.is_log_late;
        if self.is_late {
            self.late_probes.push_back((now.uptime, round_trip));
        }
    }
}

impl Links {
    pub(super) fn update(&mut self, now: &Observation, seconds: f64) {
        self.0.retain(|id, _| now.members.iter().any(|member| member.id == *id));
        for member in &now.members {
            let Some(round_trip) = member.round_trip.map(|time| time.as_secs_f64()) else { continue };
            let link = self.0.entry(member.id).or_insert_with(|| Link { usual: round_trip, ..Link::default() });
            link.usual = round_trip.min(link.usual + ROUND_TRIP_DRIFT * seconds);
            if member.answered_probes != link.last_probe.answered {
                link.add_probe(round_trip, member, now);
            }
            link.late_probes.retain(|(uptime, _)| now.uptime - *uptime < MEMORY);
        }
    }

    pub(super) fn get(&self, member: u64) -> Option<&Link> {
        self.0.get(&member)
    }

    /// Returns the usual time of the network in a write: to the leader and back, and from there to the nearest quorum
    /// and back. This member's own distance to a quorum stands for that of the leader.
    pub(super) fn quorum_time(&self, now: &Observation) -> Duration {
        let usual = |id| self.get(id).map(|link| link.usual);
        let voters = Vec::from_iter(now.members.iter().filter(|member| !member.is_learner));
        let reachable = voters.iter().filter(|voter| voter.id != now.own_id && voter.is_connected);
        let mut round_trips = Vec::from_iter(reachable.filter_map(|voter| usual(voter.id)));
        round_trips.sort_by(f64::total_cmp);
        let to_quorum = round_trips.iter().take(voters.len() / 2).next_back().copied().unwrap_or(0.0);
        Duration::from_secs_f64(to_quorum + usual(now.leader).unwrap_or(0.0))
    }
}
