//! The one ranking of the voters that could take over from a leader. Each reason for a hand-over takes the first voter
//! that meets its conditions.
//!
//! | the leader | the voter | pause | decided in |
//! |---|---|---|---|
//! | stops | any | none | `actd_server::node::leave` |
//! | has a log that stands still | has the committed entries | a minute | raft |
//! | has such a log, and has lost a link or cannot read a snapshot | reaches a quorum without it | none | `unfit_leader` |
//! | has a full disk, or its applier hangs | has caught up; at worst its store is damaged | none | `unfit_leader`, `slow_leader` |
//! | has a damaged store | has caught up; at worst its disk is slow | a minute after a failed attempt | `unfit_leader` |
//! | is slow, or has lost a link | has caught up, and is much faster, or reaches more | ten minutes, for the whole cluster | `slow_leader`, `broken_link` |

use std::{cmp::Reverse, time::Duration};

use actd_replica::{peer::Obstacle, raft::ChangeCause};

use super::{MemberObservation, Observation, slow_leader::total_ms};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HandOver {
    pub to: u64,
    pub cause: ChangeCause,
}

/// The lowest rank is the best. The fields are compared in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_stuck: bool,
    is_stopping: bool,
    is_silent: bool,
    is_behind: bool,
    obstacle: Obstacle,
    links: Reverse<isize>,
    matched: Reverse<Option<u64>>,
    /// Smaller differences are noise.
    delay_in_10_ms: u64,
    /// etcd goes by this alone (C-44).
    connected_for: Reverse<Duration>,
}

/// Returns the other voters that are connected, the best one first. A voter is behind if it lacks the entry `commit`.
/// While clients write, no follower has the newest entries, so that index is from an earlier observation.
pub fn ranking(now: &Observation, commit: u64) -> Vec<&MemberObservation> {
    let mut voters = Vec::from_iter(now.voters().filter(|member| member.id != now.own_id && member.is_connected));
    voters.sort_by_key(|member| Rank {
        is_stuck: member.obstacle >= Obstacle::PausedWrites,
        is_stopping: member.is_stopping,
        is_silent: member.round_trip.is_none(),
        is_behind: member.matched < Some(commit),
        obstacle: member.obstacle,
        links: Reverse(more_links(now, member).unwrap_or(0)),
        matched: Reverse(member.matched),
        delay_in_10_ms: total_ms(&member.speed) / 10,
        connected_for: Reverse(member.connected_for),
    });
    voters
}

/// Returns the voters of the [`ranking`] that answer, have caught up, and have no obstacle beyond `worst`.
pub(super) fn candidates(now: &Observation, commit: u64, worst: Obstacle) -> impl Iterator<Item = &MemberObservation> {
    let answering = ranking(now, commit).into_iter().filter(|member| member.round_trip.is_some());
    answering.filter(move |member| member.matched >= Some(commit) && member.obstacle <= worst)
}

/// Returns the other voters that have answered their last probe.
pub(super) fn other_voters(now: &Observation) -> impl Iterator<Item = &MemberObservation> {
    let others = now.members.iter().filter(|member| member.id != now.own_id && !member.is_learner);
    others.filter(|member| member.is_connected && member.round_trip.is_some())
}

/// Returns by how many the voters that `member` reaches outnumber those that this member reaches. `None` if that is
/// unknown.
pub(super) fn more_links(now: &Observation, member: &MemberObservation) -> Option<isize> {
    let reached_voters = |member: &MemberObservation| {
        let reached = member.reaches.as_ref()?;
        Some(now.members.iter().filter(|other| !other.is_learner && reached.contains(&other.id)).count() as isize)
    };
    let own = now.own()?;
    Some(reached_voters(member)? - reached_voters(own)?)
}

pub(super) fn reaches_fewer(now: &Observation, member: &MemberObservation) -> bool {
    more_links(now, member).is_some_and(|more| more < 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flaw_is_worse_than_those_before_it() {
        let flaws: [fn(&mut MemberObservation); 9] = [
            |member| member.connected_for = Duration::ZERO,
            |member| member.speed.log_ms = Some(20),
            |member| member.matched = Some(10),
            |member| member.reaches = Some(Vec::new()),
            |member| member.obstacle = Obstacle::SlowDisk,
            |member| member.matched = Some(8),
            |member| member.round_trip = None,
            |member| member.is_stopping = true,
            |member| member.obstacle = Obstacle::HangingDisk,
        ];
        // All that is known of a member that runs etcd.
        let member = |id| MemberObservation {
            id,
            is_connected: true,
            connected_for: Duration::MAX,
            round_trip: Some(Duration::ZERO),
            matched: Some(11),
            ..Default::default()
        };
        let mut members = Vec::from_iter((0..11).map(member));
        members[0].reaches = Some(vec![1]);
        members[2..].iter_mut().zip(flaws).for_each(|(member, add_flaw)| add_flaw(member));
        members.reverse();
        let now = Observation { members, ..Default::default() };
        assert_eq!(Vec::from_iter(ranking(&now, 9).iter().map(|member| member.id)), Vec::from_iter(1..11));
    }
}
