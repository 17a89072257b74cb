//! The input of the [`Detector`](super::Detector): the state of this member and its cluster, taken once a second.

use std::{collections::BTreeMap, time::Duration};

use actd_client::admin::{
    links::Link,
    problems::{Details, ProblemKind},
};
use actd_kit::web::refusals;
use actd_replica::peer::{AddressFault, BusiestWriter, Obstacle, Speed, Stalls};
use actd_store::{cluster::repair::Replacement, memory_need::MemoryNeed};

use super::{Found, failures::Outcomes, leaks::Holdings, overload::Overload};
use crate::{
    guard::{
        DiskFault,
        disks::{DiskObservation, LogSyncs},
    },
    monitor::{diagnosis::Counters, slow_log::SlowCall},
};

#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryObservation {
    pub limit: u64,
    pub need: MemoryNeed,
    pub need_after_compaction: MemoryNeed,
}

/// What is known about the member and its cluster at one moment.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// Time since the process started.
    pub uptime: Duration,
    /// Time since 1970.
    pub unix_time: Duration,
    pub own_id: u64,
    /// Whether this member has caught up with its cluster once since the start.
    pub has_joined: bool,
    pub memory: MemoryObservation,
    /// Id of the leader, or 0 if no leader is known.
    pub leader: u64,
    /// Whether the current leader was chosen by the previous one, for example because that one stopped.
    pub is_leadership_transferred: bool,
    pub members: Vec<MemberObservation>,
    /// Number of voters that were removed, and whose place no standby has taken yet.
    pub missing_voters: usize,
    pub replacements: Vec<Replacement>,
    pub last_index: u64,
    pub commit: u64,
    /// The index of an entry that is committed here, but that a leader has replaced.
    pub lost_by_cluster: Option<u64>,
    pub has_corrupt_alarm: bool,
    pub has_space_alarm: bool,
    pub is_auth_enabled: bool,
    /// The prefixes that everybody may see even then.
    pub public_prefixes: Vec<String>,
    pub store_bytes: u64,
    /// The part of `store_bytes` that a compaction of all revisions would free.
    pub old_revision_bytes: u64,
    pub compact_revision: i64,
    pub quota_bytes: Option<u64>,
    /// The prefix below which most of the data is.
    pub largest_prefix: Option<String>,
    /// The prefix below which the data grows most.
    pub growing_prefix: Option<String>,
    /// The owner that has written most of the data.
    pub main_writer: Option<String>,
    pub counters: Counters,
    /// How the requests since the start have ended.
    pub outcomes: Outcomes,
    pub overload: Option<Overload>,
    pub holdings: Holdings,
    /// How often this member has crashed in a row, each time soon after its start.
    pub crashes: usize,
    /// The calls that have taken long since the last observation. Of a flood, only some are here.
    pub slow_calls: Vec<SlowCall>,
    /// The clients whose calls fail, or wait at a stream limit.
    pub failing_owners: Vec<Details>,
    /// The owner that was recently denied access most often.
    pub most_denied: Option<String>,
    pub disks: Vec<DiskObservation>,
    /// Whether this member accepts no writes, because one of the disks is almost full.
    pub is_disk_full: bool,
    /// The disk space that the store waits for, if its changes exceed the memory for them.
    pub store_overflow_bytes: Option<u64>,
    /// How many keys one request may delete. `None` if the disks have room to delete all.
    pub deletable_keys: Option<u64>,
    /// Whether the space of the last deletion comes back only after another write and compaction.
    pub needs_write_to_compact: bool,
    pub log_syncs: LogSyncs,
    /// Time since the current write of the log began. Zero if there is none.
    pub log_write_time: Duration,
    /// Time since the current sync of the store began. Zero if there is none.
    pub store_sync_time: Duration,
    /// The next three are from the guard's [`State`](crate::guard::State).
    pub lacks_space_quorum: bool,
    pub aside_for: Option<DiskFault>,
    pub slow_hand_over: Option<String>,
    /// The actors that an operator has paused.
    pub paused_actors: Vec<String>,
    /// Number of refused requests and connections since the start, by kind and reason.
    pub refusals: Refusals,
    /// The files with certificates, and when they expire: time since 1970.
    pub certificates: Vec<(String, Duration)>,
    /// The problems that other parts of the member have found, and those whose rules need no memory.
    pub found: Found,
}

pub(super) type Refusals = BTreeMap<(refusals::Kind, String), u64>;

#[derive(Clone, Debug, Default)]
pub struct MemberObservation {
    pub id: u64,
    /// Never empty: a member that has not started yet is described by its address.
    pub name: String,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    pub has_started: bool,
    pub is_learner: bool,
    pub is_standby: bool,
    /// Always true for this member.
    pub is_connected: bool,
    /// The age of the connection to the member, if there is one.
    pub connected_for: Option<Duration>,
    /// See [`actd_replica::peer::MemberConnections::signs_of_life`].
    pub signs_of_life: Option<u64>,
    /// For how long that number has not changed.
    pub silent_for: Duration,
    /// The duration of the last probe of the member, unless it has failed.
    pub round_trip: Option<Duration>,
    pub answered_probes: u64,
    pub failed_probes: u64,
    /// Unknown for this member.
    pub speed: Speed,
    pub stalls: Option<Stalls>,
    pub writer: Option<BusiestWriter>,
    /// The time since the member was asked for the report with these values.
    pub report_age: Duration,
    pub obstacle: Obstacle,
    /// See [`actd_replica::peer::MemberReport::is_log_late`].
    pub is_log_late: bool,
    /// The member's log matches the leader's log up to this index. Only the leader knows this.
    pub matched: Option<u64>,
    /// Set if the member runs, but its peer URLs do not lead to its process.
    pub address_fault: Option<AddressFault>,
    /// The link between the observing member and this one. `None` for the observing member.
    pub link: Option<Link>,
    /// See [`actd_replica::peer::MemberReport::flags`].
    pub flags: String,
    /// The members that this one reaches, and that reach it. `None` if that is unknown.
    pub reaches: Option<Vec<u64>>,
    /// How many revisions the member had more than this one after the same log entry. `None` if that is unknown now.
    pub revision_difference: Option<i32>,
    /// The member's release of actd. `None` if it is unknown, or if the member runs etcd.
    pub release: Option<String>,
    pub is_disk_full: bool,
    /// The ids of the problems that the member reports about itself. Empty for this member.
    pub problems: Vec<String>,
    /// How the settings of its backup differ from those of this member.
    pub backup_difference: Option<&'static str>,
}

impl Observation {
    /// Returns whether this member is connected to a quorum, which includes itself.
    pub fn has_quorum(&self) -> bool {
        let connected_voters = self.voters().filter(|voter| voter.is_connected).count();
        connected_voters >= self.quorum()
    }

    /// Returns the number of voters that form a quorum.
    pub(super) fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    pub(super) fn voters(&self) -> impl Iterator<Item = &MemberObservation> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    pub(super) fn member(&self, id: u64) -> Option<&MemberObservation> {
        self.members.iter().find(|member| member.id == id)
    }

    pub(crate) fn name_of(&self, id: u64) -> &str {
        match self.member(id) {
            Some(member) => &member.name,
            None => "a new or removed member",
        }
    }

    pub(super) fn own_name(&self) -> &str {
        self.name_of(self.own_id)
    }
}

impl MemberObservation {
    pub(crate) fn reports(&self, kind: &ProblemKind) -> bool {
        self.problems.iter().any(|id| id == kind.id)
    }
}
