//! What the detector remembers: when log indexes were reached, and why the leader has changed.

use std::{collections::VecDeque, time::Duration};

use actd_client::admin::problems::{LEADER_CHANGED, LEADER_UNSTABLE, ProblemKind};

use super::{Observation, format_time};

/// Enough to measure a lag of a minute, with one index per second.
const INDEXES_MAX: usize = 60;

/// The log indexes at the last observations. Shows how old a log entry is.
#[derive(Default)]
pub(crate) struct IndexHistory(VecDeque<(Duration, u64)>);

impl IndexHistory {
    pub(crate) fn add(&mut self, uptime: Duration, index: u64) {
        // Equal indexes are kept once, with the time at which the index was first seen.
        if self.0.back().is_none_or(|(_, last)| *last != index) {
            self.0.push_back((uptime, index));
            if self.0.len() > INDEXES_MAX {
                self.0.pop_front();
            }
        }
    }

    /// Returns how long the first entry after `index` has been known. `None` if there is no such entry.
    pub(crate) fn age_after(&self, now: Duration, index: u64) -> Option<Duration> {
        self.0.iter().find(|(_, known)| *known > index).map(|(time, _)| now.saturating_sub(*time))
    }
}

/// Changes of the leader in this period count.
const PERIOD: Duration = Duration::from_secs(3600);
/// With this number of changes in [`PERIOD`], something is wrong with the cluster.
const UNSTABLE_CHANGES: usize = 3;

/// The unplanned changes of the leader in the last hour. A change is planned if the old leader has chosen the new one.
#[derive(Default)]
pub(crate) struct LeaderChanges {
    /// Uptime and description of each change.
    changes: VecDeque<(Duration, String)>,
    /// The last known leader, or 0.
    leader: u64,
    /// The likely cause if the last known leader loses its leadership now.
    cause: &'static str,
    /// Uptime of the last observation.
    observed_at: Duration,
}

impl LeaderChanges {
    pub(crate) fn update(&mut self, now: &Observation) {
        while self.changes.front().is_some_and(|(time, _)| now.uptime - *time > PERIOD) {
            self.changes.pop_front();
        }
        // When the new leader is known, the old one may already be connected again. So remember whether it was
        // disconnected at any time since it was last known as the leader.
        let is_leader_known = now.leader != 0;
        if now.leader == self.leader {
            self.cause = "";
        }
        let old = now.members.iter().find(|member| member.id == self.leader);
        // It can also have crashed and returned between two observations.
        let interval = now.uptime.saturating_sub(std::mem::replace(&mut self.observed_at, now.uptime));
        if old.is_some_and(|old| !old.is_connected || old.connected_for.is_some_and(|age| age < interval)) {
            self.cause = "was not connected";
        } else if self.leader == now.own_id && self.cause.is_empty() && !now.has_quorum() {
            self.cause = "had no connection to more than half of the members";
        }
        if !is_leader_known || now.leader == self.leader {
            return;
        }
        if self.leader != 0 && !now.is_leadership_transferred {
            let cause = match (self.cause, old) {
                (_, None) => "was removed from the cluster",
                ("", _) => "did not send heartbeats in time; see `actdctl doctor --since=1h` for details",
                (cause, _) => cause,
            };
            let (from, to) = (now.name_of(self.leader), now.name_of(now.leader));
            let time = &format_time(now.unix_time)[11..19];
            self.changes.push_back((now.uptime, format!("from {from} to {to} at {time} UTC, because {from} {cause}")));
        }
        (self.leader, self.cause) = (now.leader, "");
    }

    pub(crate) fn problem(&self) -> Option<(&'static ProblemKind, String)> {
        let (_, last) = self.changes.back()?;
        Some(match self.changes.len() {
            1 => (&LEADER_CHANGED, last.clone()),
            count if count < UNSTABLE_CHANGES => (&LEADER_CHANGED, format!("{count} times, last {last}")),
            count => (&LEADER_UNSTABLE, format!("{count} times in the last hour, last {last}")),
        })
    }
}
