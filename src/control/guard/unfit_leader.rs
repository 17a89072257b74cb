//! Decides when a leader with a full disk or a damaged store hands over. The first accepts no writes. The second cannot
//! send snapshots, so no member that needs one catches up.
//!
//! A leader with a stalled disk is unfit if it has also lost a link, and so commits nothing. Raft cannot decide this:
//! it does not know whether the voter that it misses is down, in which case no other leader could be elected.
//!
//! The same holds if a voter needs a snapshot, and this leader's reads hang, too. The leader stays if the snapshot is
//! only slow, because a new leader would have to send it again from the start.

use std::time::Duration;

use actd_kit::sim;
use actd_replica::{peer::Obstacle, raft::ChangeCause};

use super::{
    MemberObservation, Observation,
    slow_leader::ATTEMPT_PAUSE,
    successor::{HandOver, candidates},
};

/// A read for a snapshot hangs if it has made no progress for this time.
const READ_TIME_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct UnfitLeader {
    /// The commit index and the last index at the last observation.
    commit: Option<u64>,
    last_index: u64,
    /// The last [`Observation::snapshot_read_step`], and the uptime at which it was first seen.
    read_step: Option<u64>,
    read_step_since: Duration,
    /// The uptime before which there is no further attempt because of damage. Writes wait during each one.
    paused_until: Duration,
}

impl UnfitLeader {
    pub(crate) fn update(&mut self, now: &Observation) -> Option<HandOver> {
        let earlier_last_index = std::mem::replace(&mut self.last_index, now.last_index);
        let do_reads_hang = self.do_reads_hang(now);
        let commit = self.commit.replace(now.commit)?;
        if let Some(best) = find_quorum_elsewhere(now, earlier_last_index, do_reads_hang) {
            let second_fault = if do_reads_hang { "a snapshot cannot be read" } else { "a link is broken" };
            tracing::warn!(to = best.name, "transferring leadership, because the disk has stalled and {second_fault}");
            return Some(HandOver { to: best.id, cause: ChangeCause::DiskStalled });
        }
        let is_damaged = now.is_store_damaged && now.uptime >= self.paused_until;
        let is_leader = now.leader == now.own_id;
        let (worst, cause, reason) = if is_leader && now.is_disk_full {
            (Obstacle::DamagedStore, ChangeCause::DiskFull, "the disk is almost full")
        } else if is_leader && is_damaged {
            // The causes are part of the format of incidents, so this one has no name. The damage is an incident
            // itself.
            (Obstacle::SlowDisk, ChangeCause::Transfer, "this member's store is damaged")
        } else {
            return None;
        };
        let best = candidates(now, commit, worst).next()?;
        tracing::warn!(to = best.name, "transferring leadership, because {reason}");
        self.paused_until = now.uptime + ATTEMPT_PAUSE;
        Some(HandOver { to: best.id, cause })
    }

    fn do_reads_hang(&mut self, now: &Observation) -> bool {
        if self.read_step != now.snapshot_read_step {
            self.read_step = now.snapshot_read_step;
            self.read_step_since = now.uptime;
        }
        sim::plant_bug!(LeaderAwaitsHangingSnapshot, return false);
        self.read_step.is_some() && now.uptime - self.read_step_since >= READ_TIME_MAX
    }
}

/// If this leader needs its stalled disk for a quorum, returns a voter that reaches a quorum without it.
fn find_quorum_elsewhere(
    now: &Observation,
    earlier_last_index: u64,
    do_reads_hang: bool,
) -> Option<&MemberObservation> {
    let storing = || now.voters().filter(|voter| voter.id != now.own_id && voter.obstacle < Obstacle::PausedWrites);
    let gets_entries = |voter: &&MemberObservation| !(voter.is_unheard || voter.needs_snapshot && do_reads_hang);
    let has_quorum = storing().filter(gets_entries).count() >= now.quorum();
    if now.leader != now.own_id || !now.is_disk_stalled || has_quorum {
        return None;
    }
    // The disk of such a voter works: it has synced an entry that still waits for its commit, and all that are not
    // brand new.
    candidates(now, earlier_last_index.max(now.commit + 1), Obstacle::DamagedStore).find(|candidate| {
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
        let mut core = UnfitLeader::default();
        let hands_over = |second: &u64| {
            let mut now = Observation { own_id: 1, leader: 1, commit: 9, ..Default::default() };
            now.uptime = Duration::from_secs(*second);
            now.members = vec![member(1), member(2)];
            now.is_store_damaged = true;
            change(&mut now);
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
    fn a_stalled_leader_hands_over_if_it_cannot_read_a_needed_snapshot() {
        let first_attempt = |change: fn(&mut Observation)| {
            let attempts = attempts(|now| {
                now.is_store_damaged = false;
                now.is_disk_stalled = true;
                now.last_index = 12;
                now.snapshot_read_step = Some(1);
                now.members[1].matched = Some(12);
                now.members[1].reaches = Some(vec![1, 3]);
                now.members.push(MemberObservation { id: 3, needs_snapshot: true, ..Default::default() });
                change(now);
            });
            attempts.first().copied()
        };
        assert_eq!(first_attempt(|_| ()), Some(2));
        assert_eq!(first_attempt(|now| now.snapshot_read_step = Some(now.uptime.as_secs())), None, "slow reads");
        assert_eq!(first_attempt(|now| now.snapshot_read_step = None), None, "a slow receiver");
        assert_eq!(first_attempt(|now| now.members[1].matched = Some(10)), None, "all disks stall, one a bit later");
        assert_eq!(first_attempt(|now| now.members[2].needs_snapshot = false), None);
        assert_eq!(first_attempt(|now| now.is_disk_stalled = false), None);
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
