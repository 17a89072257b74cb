//! Details of raft's state, which other actors get on request.

use actd_store::cluster::repair;
use raft::{ProgressState, Raft, StateRole};

use super::{log::MemLog, silence::Silence};

/// A copy of raft's state, for the debug endpoint and for membership calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    pub id: u64,
    pub term: u64,
    pub vote: u64,
    pub commit: u64,
    /// Id of the leader, or 0 if no leader is known.
    pub leader: u64,
    pub role: &'static str,
    /// The member that leadership is being transferred to, or 0.
    pub transferee: u64,
    /// Size of the log entries in memory.
    pub log_bytes: usize,
    /// The replication progress of all members, including this one. Empty unless this member is the leader.
    pub progress: Vec<Progress>,
    /// Whether the log of this leader may contain a membership change that has not taken effect yet.
    pub has_pending_change: bool,
    /// Whether a write to the WAL has been in progress for at least an election timeout.
    pub is_disk_stalled: bool,
}

impl Inspection {
    pub(super) fn new(raft: &Raft<MemLog>, silence: &Silence) -> Self {
        let mut progress = Vec::new();
        if raft.state == StateRole::Leader {
            for (id, member) in raft.prs().iter() {
                let ticks = silence.ticks_of(*id, raft.term);
                progress.push(Progress {
                    id: *id,
                    matched: member.matched,
                    next: member.next_idx,
                    state: match member.state {
                        ProgressState::Probe => "StateProbe",
                        ProgressState::Replicate => "StateReplicate",
                        ProgressState::Snapshot => "StateSnapshot",
                    },
                    needs_snapshot: member.state == ProgressState::Snapshot,
                    silent_ticks: ticks.silent,
                    is_unheard: ticks.silent >= raft.election_timeout() as u64,
                    stalled_ticks: ticks.stalled,
                });
            }
        }
        Self {
            id: raft.id,
            term: raft.term,
            vote: raft.vote,
            commit: raft.raft_log.committed,
            leader: raft.leader_id,
            role: match raft.state {
                StateRole::Follower => "StateFollower",
                StateRole::Candidate => "StateCandidate",
                StateRole::Leader => "StateLeader",
                StateRole::PreCandidate => "StatePreCandidate",
            },
            transferee: raft.lead_transferee.unwrap_or(0),
            log_bytes: raft.store().bytes(),
            progress,
            has_pending_change: raft.has_pending_conf(),
            is_disk_stalled: false,
        }
    }

    /// Returns the state that `repair` needs to decide whether to replace a failed member. Returns `None` unless this
    /// member leads and can change the members now.
    pub fn idle_leader(&self) -> Option<repair::Leader> {
        let is_leader = self.leader == self.id;
        let is_busy = self.transferee != 0 || self.has_pending_change || self.is_disk_stalled;
        if !is_leader || is_busy {
            return None;
        }
        let others = self.progress.iter().filter(|progress| progress.id != self.id);
        let followers = others.map(|progress| repair::Follower {
            id: progress.id,
            matched: progress.matched,
            silent_ticks: progress.silent_ticks,
            stalled_ticks: progress.stalled_ticks,
        });
        Some(repair::Leader { id: self.id, term: self.term, commit: self.commit, followers: followers.collect() })
    }
}

/// Shows how far the leader has replicated its log to one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub id: u64,
    /// The member's log is known to match the leader's log up to this index.
    pub matched: u64,
    /// Index of the next entry that the leader sends to the member.
    pub next: u64,
    pub state: &'static str,
    /// Whether the member gets no entries until a snapshot has arrived.
    pub needs_snapshot: bool,
    /// Ticks since the member's last response, or since the leader's election if there was none.
    pub silent_ticks: u64,
    /// Whether the member has been silent for at least an election timeout.
    pub is_unheard: bool,
    /// Ticks in which the member has lacked committed entries and has stored none of them.
    pub stalled_ticks: u64,
}
