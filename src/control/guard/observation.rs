//! What the guard learns once a second about this member and the others.

use std::time::Duration;

use actd_replica::peer::{Obstacle, Speed};

use super::disks::LogSyncs;

#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// Time since the guard started. The core sets this field and the next one.
    pub uptime: Duration,
    pub is_disk_full: bool,
    pub own_id: u64,
    /// Id of the leader, or 0 if no leader is known.
    pub leader: u64,
    pub commit: u64,
    pub last_index: u64,
    /// Whether a write of the log has taken an election timeout so far.
    pub is_disk_stalled: bool,
    /// Includes this member.
    pub members: Vec<MemberObservation>,
    pub has_joined: bool,
    /// Whether an operator has paused an actor that all writes need.
    pub has_paused_writes: bool,
    pub log_syncs: LogSyncs,
    /// Time since the current write of the log began. Zero if there is none.
    pub log_write_time: Duration,
    /// The same for a sync of the store, and for a batch of the applier.
    pub store_sync_time: Duration,
    pub apply_time: Duration,
    /// Set while the store is read for another member's snapshot. It changes unless that read hangs.
    pub snapshot_read_step: Option<u64>,
    /// Whether the applier waits, because the store's memory for changes is used up.
    pub is_store_full: bool,
    /// Whether the store waits for disk space for a large checkpoint.
    pub is_store_overflowing: bool,
    pub is_store_damaged: bool,
    /// Whether this member applies entries before it has synced them, so that nobody waits for its disk.
    pub applies_before_sync: bool,
}

#[derive(Clone, Debug, Default)]
pub struct MemberObservation {
    pub id: u64,
    pub name: String,
    pub is_learner: bool,
    /// Always true for this member.
    pub is_connected: bool,
    pub connected_for: Duration,
    /// The duration of the last probe of the member, unless it has failed.
    pub round_trip: Option<Duration>,
    /// The member's log matches the leader's log up to this index. Only the leader knows this.
    pub matched: Option<u64>,
    /// Whether it has not answered this leader for an election timeout.
    pub is_unheard: bool,
    /// Whether it gets no entries from this leader until a snapshot has arrived.
    pub needs_snapshot: bool,
    /// The members that this one reaches, and that reach it. `None` if that is unknown.
    pub reaches: Option<Vec<u64>>,
    /// The member's last report is at most this old. The next fields are from there.
    pub report_age: Option<Duration>,
    pub speed: Speed,
    pub obstacle: Obstacle,
    pub is_disk_full: bool,
    pub is_stopping: bool,
}

impl Observation {
    pub(super) fn own(&self) -> Option<&MemberObservation> {
        self.members.iter().find(|member| member.id == self.own_id)
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = &MemberObservation> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    pub(super) fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Returns whether the connected voters that fulfil a condition are a quorum.
    fn is_quorum(&self, condition: impl Fn(&MemberObservation) -> bool) -> bool {
        self.voters().filter(|member| member.is_connected && condition(member)).count() >= self.quorum()
    }

    /// Returns whether so many other members have free disk space that they form a quorum without this member.
    pub(super) fn others_have_space(&self) -> bool {
        self.is_quorum(|member| member.id != self.own_id && !member.is_disk_full)
    }

    /// Returns whether a quorum is connected, but the disks of too many of these members are almost full.
    pub(super) fn lacks_space_quorum(&self) -> bool {
        let is_full = |member: &MemberObservation| member.is_disk_full || member.id == self.own_id && self.is_disk_full;
        self.is_quorum(|_| true) && !self.is_quorum(|member| !is_full(member))
    }
}
