//! Decides when a leader with a full disk or a damaged store hands over. The first accepts no writes. The second cannot send
//! snapshots, so no member that needs one catches up.
//!
//! A leader with a stalled disk is unfit if it has also lost a link, and so commits nothing. Raft cannot decide this: it does not know
//! whether the voter that it misses is down, in which case no other leader could be elected.

use std::time::Duration;

use actd_replica::{peer::Obstacle, raft::ChangeCause};

use super::{
    MemberObservation, Observation,
    slow_leader::ATTEMPT_PAUSE,
    successor::{HandOver, candidates},
};

#[derive(Default)]
pub(crate) struct UnfitLeader {
    /// The commit index at the last observation.
    commit: Option<u64>,
    /// The uptime before which there is no further attempt because of damage. Writes wait during each one.
    paused_until: Duration,
}

impl UnfitLeader {
    pub(crate) fn update(&mut self, now: &Observation) -> Option<HandOver> {
        let commit = self.commit.replace(now.commit)?;
        if let Some(best) = find_quorum_elsewhere(now) {
            tracing::warn!(
                to = best.name,
                "transferring leadership, because the disk stands still and a link is broken"
            );
            return Some(HandOver { to: best.id, cause: ChangeCause::DiskStalled });
        }
        let is_damaged = now.is_store_damaged && now.uptime >= self.paused_until;
        let (worst, cause, reason) = match now.leader == now.own_id {
            true if now.is_disk_full => (Obstacle::DamagedStore, ChangeCause::DiskFull, "the disk is almost full"),
            // The causes are part of the format of incidents, so this one has no name. The damage is an incident itself.
            true if is_damaged => (Obstacle::SlowDisk, ChangeCause::Transfer, "this member's store is damaged"),
            _ => return None,
        };
        let best = candidates(now, commit, worst).next()?;
        tracing::warn!(to = best.name, "transferring leadership, because {reason}");
        self.paused_until = now.uptime + ATTEMPT_PAUSE;
        Some(HandOver { to: best.id, cause })
    }
}

/// If this leader needs its stalled disk for a quorum, returns a voter that reaches a quorum without it.
fn find_quorum_elsewhere(now: &Observation) -> Option<&MemberObservation> {
    let storing = || now.voters().filter(|voter| voter.id != now.own_id && voter.obstacle < Obstacle::PausedWrites);
    let hears_quorum = storing().filter(|voter| !voter.is_unheard).count() >= now.quorum();
    if now.leader != now.own_id || !now.is_disk_stalled || hears_quorum {
        return None;
    }
    // Such a voter has synced an entry that still waits for its commit.
    candidates(now, now.commit + 1, Obstacle::DamagedStore).find(|candidate| {
        let reached = storing()
            .filter(|voter| voter.id == candidate.id || candidate.reaches.iter().flatten().any(|id| *id == voter.id));
        !candidate.is_unheard && reached.count() >= now.quorum()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Observes a damaged leader with one follower for 150 s. Returns the seconds of its attempts.
    fn attempts(change: impl Fn(&mut Observation)) -> Vec<u64> {
        let (matched, round_trip) = (Some(9), Some(Duration::ZERO));
        let member = |id| MemberObservation { id, is_connected: true, matched, round_trip, ..Default::default() };
        let mut now = Observation { own_id: 1, leader: 1, commit: 9, ..Default::default() };
        now.members = vec![member(1), member(2)];
        now.is_store_damaged = true;
        change(&mut now);
        let mut core = UnfitLeader::default();
        let hands_over = |second: &u64| {
            now.uptime = Duration::from_secs(*second);
            core.update(&now).is_some()
        };
        (0..150).filter(hands_over).collect()
    }

    #[test]
    fn a_full_leader_does_not_pause_and_accepts_a_damaged_voter() {
        let full = |change: fn(&mut MemberObservation)| {
            let attempts = attempts(|now| {
                now.is_disk_full = true;
                change(&mut now.members[1]);
            });
            attempts.len()
        };
        assert_eq!(full(|voter| voter.obstacle = Obstacle::DamagedStore), 149);
        assert_eq!(full(|voter| voter.obstacle = Obstacle::FullDisk), 0);
        assert_eq!(full(|voter| voter.matched = Some(8)), 0);
    }

    #[test]
    fn a_stalled_leader_with_a_broken_link_hands_over_only_if_the_others_have_a_quorum() {
        let hands_over = |change: fn(&mut Observation)| {
            let attempts = attempts(|now| {
                now.is_store_damaged = false;
                now.is_disk_stalled = true;
                now.members[1].matched = Some(10);
                now.members[1].reaches = Some(vec![1, 3]);
                now.members.push(MemberObservation { id: 3, is_unheard: true, ..Default::default() });
                change(now);
            });
            attempts.first() == Some(&1)
        };
        assert!(hands_over(|_| ()));
        assert!(!hands_over(|now| now.members[1].reaches = Some(vec![1])), "the third member is down");
        assert!(!hands_over(|now| now.members[1].matched = Some(9)), "all disks stall");
        assert!(!hands_over(|now| now.members[2].is_unheard = false));
        assert!(!hands_over(|now| now.is_disk_stalled = false));
    }

    #[test]
    fn it_tries_once_a_minute_and_only_with_a_healthy_voter() {
        assert_eq!(attempts(|_| ()), [1, 61, 121]);
        assert!(attempts(|now| now.is_store_damaged = false).is_empty());
        assert!(attempts(|now| now.leader = 2).is_empty());
        assert!(attempts(|now| now.members[1].matched = Some(8)).is_empty());
        assert!(attempts(|now| now.members[1].is_learner = true).is_empty());
        assert!(attempts(|now| now.members[1].is_connected = false).is_empty());
        assert!(attempts(|now| now.members[1].obstacle = Obstacle::FullDisk).is_empty());
        assert!(attempts(|now| now.members[1].obstacle = Obstacle::DamagedStore).is_empty());
    }
}
