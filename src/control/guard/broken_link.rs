//! Finds a voter that would be a better leader, because it reaches, and is reached by, more voters.
//!
//! A follower without a link to its leader serves no client, although the cluster has a quorum. It can serve again
//! under a leader that it reaches.
//!
//! When a follower crashes, the leader notices it before the reports of the others say so. So a voter counts only if it
//! is still better in a report from [`CONFIRMATION_TIME`] later. A cut link is noticed after 5 s and reports come every
//! 4 s, so the hand-over begins after 7 to 13 s. A member that reports no links is never chosen.
//!
//! The pause after a hand-over is for links that flap. If the leadership comes back while the same link is still
//! broken, for example because the successor restarts, the leader hands over again. That cannot go in circles, because
//! each step gains a link.

use std::{collections::BTreeMap, time::Duration};

use actd_kit::sim;

use super::{
    MemberObservation, Observation,
    successor::{more_links, other_voters},
};

/// Members notice the silence of a third one at most 1.7 s apart, which is the interval of the heartbeats on a stream.
const CONFIRMATION_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct BrokenLink {
    /// The voters that reach more than this leader, and the uptime since which they have done so.
    better_since: BTreeMap<u64, Duration>,
    /// The voters to which this member has no link, and the uptime since which that is so.
    unreached_since: BTreeMap<u64, Duration>,
}

impl BrokenLink {
    /// Must be called for each observation.
    pub(super) fn observe(&mut self, now: &Observation) {
        let is_leader = now.leader == now.own_id;
        let better = other_voters(now).filter(|member| is_leader && more_links(now, member) > Some(0));
        let since = |id| self.better_since.get(&id).copied().unwrap_or(now.uptime);
        self.better_since = better.map(|member| (member.id, since(member.id))).collect();
        let since = |id| self.unreached_since.get(&id).copied().unwrap_or(now.uptime);
        self.unreached_since = unreached_voters(now).map(|member| (member.id, since(member.id))).collect();
    }

    /// Returns whether `candidate` reaches a voter that this member has not reached at any moment since the uptime
    /// `since`.
    pub(super) fn mends_lasting_fault(&self, candidate: &MemberObservation, since: Duration) -> bool {
        let has_lasted = |id| self.unreached_since.get(id).is_some_and(|began| *began <= since);
        candidate.reaches.iter().flatten().any(has_lasted)
    }

    /// Returns the first of `candidates` that is known to reach more voters.
    pub(super) fn choose<'a>(
        &self,
        now: &Observation,
        mut candidates: impl Iterator<Item = &'a MemberObservation>,
    ) -> Option<&'a MemberObservation> {
        let is_confirmed = |member: &&MemberObservation| {
            let Some((since, report_age)) = self.better_since.get(&member.id).zip(member.report_age) else {
                return false;
            };
            sim::plant_bug!(HandOverOnOldReport, return true);
            now.uptime.saturating_sub(report_age) >= *since + CONFIRMATION_TIME
        };
        candidates.find(is_confirmed)
    }
}

/// Returns the other voters to which this member has no link.
pub(super) fn unreached_voters(now: &Observation) -> impl Iterator<Item = &MemberObservation> {
    let reached = now.own().and_then(|own| own.reaches.as_ref());
    let others = now.members.iter().filter(|member| !member.is_learner && member.id != now.own_id);
    others.filter(move |member| reached.is_some_and(|reached| !reached.contains(&member.id)))
}
