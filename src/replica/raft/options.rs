//! What the raft core starts with.

use std::time::Duration;

use actd_client::pb::raftpb;

use super::EntryId;

/// Raft settings of a member.
#[derive(Debug, Clone)]
pub struct Options {
    pub id: u64,
    pub election_ticks: usize,
    pub election_timeout: Duration,
    /// Whether a leader that seems to be gone is replaced before the election timeout.
    pub early_elections: bool,
    /// Whether an early election also starts when the leader is silent for longer than the adaptive timeout
    /// (`silence_timeout`). Has no effect without `early_elections`.
    pub adapts_timeout: bool,
    pub pre_vote: bool,
    /// Proposals are rejected while the applier is more than this many entries behind the commit index.
    pub apply_lag_max: u64,
    /// Lease revocations are rejected while the applier is more than this many entries behind. The limit is higher than
    /// `apply_lag_max`, because revocations free resources.
    pub revoke_lag_max: u64,
    /// Number of applied entries to keep in memory for slow followers.
    pub catch_up_entries: u64,
    /// Limit for the bytes of applied entries that are kept in memory.
    pub catch_up_bytes: usize,
    /// Limit for the bytes of entries that wait for the WAL writer or for the applier. Above this limit, proposals
    /// wait, and entries from the leader are dropped.
    pub backlog_bytes_max: usize,
    /// Random seed for election timeouts, for the ids of read rounds, and for the id of this process in forwarded
    /// proposals. Must differ between members and between restarts.
    pub seed: u64,
}

/// The content of the log and the store at startup.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The log in `entries` begins directly after this entry. This is the entry of the newest valid snapshot record in
    /// the WAL, or a later entry if recovery has already released older entries from memory.
    pub last_compacted: EntryId,
    pub entries: Vec<raftpb::Entry>,
    pub hard_state: raftpb::HardState,
    /// The membership that the store contains. It includes all changes up to `applied`.
    pub conf_state: raftpb::ConfState,
    /// Index of the last entry that the store has applied.
    pub applied: u64,
}
