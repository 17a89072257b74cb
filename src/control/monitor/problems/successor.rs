//! The one rule for who can take over from a leader: a voter that answers, has caught up, and has no [`Obstacle`].
//!
//! A leader with an obstacle of its own also accepts a voter with a lesser one.
//!
//! | the leader | accepts | pause | decided in |
//! |---|---|---|---|
//! | has a full disk, or its applier hangs | a slow disk, a damaged store | none | `unfit_leader`, `slow_leader` |
//! | has a damaged store | a slow disk | a minute after a failed attempt | `unfit_leader` |
//! | is slow, or has lost a link | a slow disk, if its own is slow | ten minutes, for the whole cluster | `slow_leader`, `broken_link` |
//!
//! A leader that stops, or whose log stands still, has to take whoever is there. It prefers voters by the same rule.

use actd_replica::{peer::Obstacle, raft::ChangeCause};

use super::{MemberObservation, Observation};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HandOver {
    pub to: u64,
    pub cause: ChangeCause,
}

/// Returns the voters that have the log up to `commit`, and no obstacle beyond `worst`. While clients write, no follower has the
/// newest entries, so `commit` is from the previous observation.
pub(super) fn candidates(now: &Observation, commit: u64, worst: Obstacle) -> impl Iterator<Item = &MemberObservation> {
    other_voters(now).filter(move |member| member.matched >= Some(commit) && obstacle(member) <= worst)
}

/// Returns the other voters that have answered their last probe.
pub(super) fn other_voters(now: &Observation) -> impl Iterator<Item = &MemberObservation> {
    let others = now.members.iter().filter(|member| member.id != now.own_id && !member.is_learner);
    others.filter(|member| member.is_connected && member.round_trip.is_some())
}

pub(super) fn obstacle(member: &MemberObservation) -> Obstacle {
    Obstacle::of(member.is_disk_full, &member.problems)
}

/// Returns by how many the voters that `member` reaches outnumber those that this member reaches. `None` if that is unknown.
pub(super) fn more_links(now: &Observation, member: &MemberObservation) -> Option<isize> {
    let reached_voters = |member: &MemberObservation| {
        let reached = member.reaches.as_ref()?;
        Some(now.members.iter().filter(|other| !other.is_learner && reached.contains(&other.id)).count() as isize)
    };
    let own = now.members.iter().find(|member| member.id == now.own_id)?;
    Some(reached_voters(member)? - reached_voters(own)?)
}

pub(super) fn reaches_fewer(now: &Observation, member: &MemberObservation) -> bool {
    more_links(now, member).is_some_and(|more| more < 0)
}

/// Returns the voters that raft should avoid if it hands over by itself. Empty unless this member leads.
pub(crate) fn poor_successors(now: &Observation) -> Vec<u64> {
    let is_poor = |member: &&MemberObservation| obstacle(member) > Obstacle::None || reaches_fewer(now, member);
    other_voters(now).filter(|_| now.leader == now.own_id).filter(is_poor).map(|member| member.id).collect()
}
