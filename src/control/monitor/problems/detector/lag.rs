//! Finds the members that lag behind the leader's log.

use std::time::Duration;

use actd_client::admin::{problems as kinds, problems::Details};

use super::Detector;
use crate::monitor::problems::{Found, MemberObservation, Observation};

/// A member is behind if it lacks log entries that are older than this.
const LAG_MAX: Duration = Duration::from_secs(3);
/// No quorum waits for a learner, so it gets this long to catch up after it has connected.
const LEARNER_CATCH_UP_TIME: Duration = Duration::from_secs(60);

impl Detector {
    /// Finds members that lack log entries of some seconds ago.
    pub(super) fn find_lagging_members(&mut self, now: &Observation, found: &mut Found) {
        if self.leader != now.leader {
            self.leader = now.leader;
            self.leader_since = now.uptime;
        }
        let mut lagging = Vec::new();
        let mut longest_seconds = 0;
        for member in &now.members {
            let Some(lag) = self.member_lag(now, member) else { continue };
            let name = &member.name;
            let seconds = lag.as_secs();
            lagging.push(Details::new(format!("{name} by {seconds} s")).member(name));
            longest_seconds = longest_seconds.max(seconds);
        }
        if !lagging.is_empty() {
            self.sizes.insert(kinds::MEMBER_BEHIND.id, longest_seconds);
            found.add_list(&kinds::MEMBER_BEHIND, lagging);
        }
    }

    /// Returns the age of the oldest entry that another member lacks, if that entry is too old.
    fn member_lag(&self, now: &Observation, member: &MemberObservation) -> Option<Duration> {
        if !member.is_connected || member.id == now.own_id {
            return None;
        }
        // A member that has just joined or returned needs a moment for the entries that it has missed.
        let connected_for = member.connected_for.unwrap_or(Duration::MAX);
        let catch_up_time = if member.is_learner { LEARNER_CATCH_UP_TIME } else { LAG_MAX };
        if connected_for < catch_up_time {
            return None;
        }
        let matched = member.matched?;
        let mut lag = self.last_indexes.age_after(now.uptime, matched)?;
        if matched == 0 {
            // A new leader knows nothing about a member that has not answered it yet. So only the time counts in which
            // the member could have answered.
            let leading_for = now.uptime - self.leader_since;
            lag = lag.min(connected_for).min(leading_for);
        }
        if lag >= LAG_MAX { Some(lag) } else { None }
    }
}
