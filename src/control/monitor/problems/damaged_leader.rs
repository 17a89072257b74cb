//! Decides when a leader with a damaged store hands over. It cannot send snapshots, so no member that needs one catches up.

use std::time::Duration;

use super::{
    Observation,
    slow_leader::{ATTEMPT_PAUSE, can_lead, is_damaged, other_voters},
};

#[derive(Default)]
pub(crate) struct DamagedLeader {
    /// The commit index at the last observation. While clients write, no follower has the newest entries.
    commit: Option<u64>,
    /// The uptime before which there is no further attempt. Writes wait during each one.
    paused_until: Duration,
}

impl DamagedLeader {
    /// Returns the member to which this one should hand over now.
    pub(crate) fn update(&mut self, now: &Observation) -> Option<u64> {
        let commit = self.commit.replace(now.commit)?;
        if now.store_damage.is_none() || now.leader != now.own_id || now.uptime < self.paused_until {
            return None;
        }
        let able = other_voters(now).filter(|member| can_lead(member, commit) && !is_damaged(member));
        let best = able.max_by_key(|member| member.matched)?;
        tracing::warn!(to = best.name, "transferring leadership, because this member's store is damaged");
        self.paused_until = now.uptime + ATTEMPT_PAUSE;
        Some(best.id)
    }
}

#[cfg(test)]
mod tests {
    use actd_client::admin::problems::STORE_DAMAGED;

    use super::*;
    use crate::monitor::problems::MemberObservation;

    /// Observes a damaged leader with one follower for 150 s. Returns the seconds of its attempts.
    fn attempts(change: impl Fn(&mut Observation)) -> Vec<u64> {
        let (matched, round_trip) = (Some(9), Some(Duration::ZERO));
        let member = |id| MemberObservation { id, is_connected: true, matched, round_trip, ..Default::default() };
        let mut now = Observation { own_id: 1, leader: 1, commit: 9, ..Default::default() };
        now.members = vec![member(1), member(2)];
        now.store_damage = Some("a wrong checksum".to_owned());
        change(&mut now);
        let mut core = DamagedLeader::default();
        let hands_over = |second: &u64| {
            now.uptime = Duration::from_secs(*second);
            core.update(&now).is_some()
        };
        (0..150).filter(hands_over).collect()
    }

    #[test]
    fn it_tries_once_a_minute_and_only_with_a_healthy_voter() {
        assert_eq!(attempts(|_| ()), [1, 61, 121]);
        assert!(attempts(|now| now.store_damage = None).is_empty());
        assert!(attempts(|now| now.leader = 2).is_empty());
        assert!(attempts(|now| now.members[1].matched = Some(8)).is_empty());
        assert!(attempts(|now| now.members[1].is_learner = true).is_empty());
        assert!(attempts(|now| now.members[1].is_connected = false).is_empty());
        assert!(attempts(|now| now.members[1].is_disk_full = true).is_empty());
        assert!(attempts(|now| now.members[1].problems = vec![STORE_DAMAGED.id.to_owned()]).is_empty());
    }
}
