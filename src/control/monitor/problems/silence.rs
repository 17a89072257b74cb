//! Finds members that are connected, but send nothing: their process is frozen, or the network drops their packets.
//! Their connections time out only after five seconds, which is too late for a report.

use std::{collections::BTreeMap, time::Duration};

use actd_client::admin::problems::{MEMBER_AWAY, NO_QUORUM, ProblemKind};

use super::{MemberObservation, Observation};

/// Streams carry a heartbeat every 1.7 s. The third observation without one finds the member, at most 4 s after its
/// last one.
const SILENCE_MAX: Duration = Duration::from_millis(2_500);
/// After a longer time between two observations, this process may have been the one that stood still.
const INTERVAL_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Silences {
    observed_at: Duration,
    /// The signs of life of each member, and the uptime at which their number was first seen.
    members: BTreeMap<u64, (u64, Duration)>,
}

impl Silences {
    /// Sets [`MemberObservation::silent_for`].
    pub(crate) fn measure(&mut self, now: &mut Observation) {
        let interval = now.uptime.saturating_sub(std::mem::replace(&mut self.observed_at, now.uptime));
        let known = std::mem::take(&mut self.members);
        for member in &mut now.members {
            let Some(signs) = member.signs_of_life else { continue };
            let unchanged = known.get(&member.id).filter(|(old, _)| *old == signs && interval <= INTERVAL_MAX);
            let since = unchanged.map_or(now.uptime, |(_, since)| *since);
            self.members.insert(member.id, (signs, since));
            member.silent_for = now.uptime - since;
        }
    }
}

impl MemberObservation {
    pub(crate) fn is_away(&self) -> bool {
        !self.is_connected || self.is_silent()
    }

    pub(super) fn is_silent(&self) -> bool {
        self.silent_for >= SILENCE_MAX
    }
}

/// Returns for how long a problem that was just found has existed already.
pub(super) fn age_of(kind: &ProblemKind, now: &Observation) -> Duration {
    let silences = now.members.iter().filter(|member| member.is_away()).map(|member| member.silent_for);
    match kind.id {
        id if id == MEMBER_AWAY.id => silences.max().unwrap_or_default(),
        id if id == NO_QUORUM.id => silences.filter(|time| !time.is_zero()).min().unwrap_or_default(),
        _ => Duration::ZERO,
    }
}
