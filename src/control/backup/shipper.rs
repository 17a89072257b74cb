//! Decides whether this member ships the backup, and notices when it is late.
//!
//! There is no election: each member decides from the reports of the others. While they disagree, two members ship,
//! which does no harm.
//!
//! A member is current if its last read round has succeeded (see [`super::timeline`]). A shipper that is not current
//! offers no new seconds, and reports that it is unable. It still uploads what it applies until another member ships,
//! because without a quorum no other would. Reports travel only every few seconds, and not at all from a member that is
//! cut off. So while the cluster writes, each member asks those with a better rank at each tick. No answer counts as
//! "unable".

use std::time::Duration;

use actd_replica::backup::settings::ShipperState;

/// The backup is late if a change is not in it after this time.
pub(crate) const DELAY_MAX: Duration = Duration::from_secs(5);
/// After a change, members ask each other for this time. By then, the regular reports are newer than the change.
const BUSY_TIME: Duration = Duration::from_secs(6);

/// The member with the lowest rank ships. The leader comes last, because all writes wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub is_leader: bool,
    pub is_voter: bool,
    pub member_id: u64,
}

/// The state of this member and the others at one moment.
#[derive(Clone, Debug)]
pub struct Observation {
    /// Time since the start of the process.
    pub uptime: Duration,
    pub rank: Rank,
    /// The connected members.
    pub others: Vec<(Rank, ShipperState)>,
    /// Whether the last read round has succeeded.
    pub is_current: bool,
    /// Up to this uptime, this member is known to have all writes of its cluster.
    pub confirmed_at: Duration,
    /// Whether the disk is neither full nor damaged, and no alarm calls this member corrupt.
    pub is_healthy: bool,
    /// Whether other members encrypt the backup, and this one has no key.
    pub lacks_key: bool,
    pub applied_index: u64,
    /// The backup contains the changes up to this index.
    pub uploaded_index: u64,
    /// Whether the last attempt to upload changes has failed.
    pub has_failed: bool,
}

#[derive(Debug, Default)]
pub struct Shipper {
    pub is_shipping: bool,
    /// An index that is not in the backup yet.
    pending: Option<Applied>,
    /// The newest applied index.
    applied: Applied,
    /// Whether this member has applied entries since a member was last known to ship.
    has_unshipped_changes: bool,
    /// How long the backup has been behind, if that is too long.
    pub delay: Option<Duration>,
}

/// An applied index, and the uptime at which it was observed.
#[derive(Clone, Copy, Debug, Default)]
struct Applied {
    index: u64,
    at: Duration,
}

impl Shipper {
    /// Returns whether the members with a better rank must be asked for their state.
    pub(crate) fn needs_fresh_reports(&self, uptime: Duration) -> bool {
        uptime < self.applied.at + BUSY_TIME
    }

    /// Returns what this member reports to the others.
    pub fn update(&mut self, now: &Observation) -> ShipperState {
        let observed = Applied { index: now.applied_index, at: now.uptime };
        let has_applied = self.applied.index != observed.index;
        if has_applied {
            self.applied = observed;
        }
        let is_shipped = self.is_shipping || now.others.iter().any(|(_, state)| *state == ShipperState::Shipping);
        self.has_unshipped_changes = (self.has_unshipped_changes || has_applied) && !is_shipped;
        let is_able = now.is_current && now.is_healthy && !now.lacks_key;
        // A member that is unable leaves the backup to any other.
        let mut preferred = now.others.iter().filter(|(rank, _)| *rank < now.rank || !is_able).map(|(_, state)| *state);
        self.is_shipping = if now.lacks_key {
            false
        } else if self.is_shipping {
            // Continue until another member has really taken over.
            preferred.all(|state| state != ShipperState::Shipping)
        } else {
            // If no member is current, changes without their times are better than none.

            let may_start = is_able || (now.is_healthy && self.has_unshipped_changes);
            may_start && preferred.all(|state| state == ShipperState::Unable)
        };
        // Without changes, only a failure shows that the target is away.
        let is_done = |index| index <= now.uploaded_index && !now.has_failed;
        self.pending = match self.pending {
            _ if !self.is_shipping || is_done(now.applied_index) => None,
            Some(pending) if !is_done(pending.index) => Some(pending),
            _ => Some(observed),
        };
        // The cluster may have writes that this member knows nothing of.
        let complete_until = self.pending.map_or(now.confirmed_at, |pending| pending.at.min(now.confirmed_at));
        self.delay = Some(now.uptime - complete_until).filter(|delay| self.is_shipping && *delay >= DELAY_MAX);
        if !is_able || self.delay.is_some() {
            ShipperState::Unable
        } else if self.is_shipping && now.uploaded_index > 0 {
            ShipperState::Shipping
        } else {
            ShipperState::Ready
        }
    }
}
