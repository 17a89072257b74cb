//! Raft's current state and counters, which all threads of the process can read. Only the raft actor changes the state.
//! The transport also changes some counters.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::Instant,
};

use actd_store::apply::ViewCell;
use arc_swap::{ArcSwap, ArcSwapOption};
use futures_util::future::select;
use tokio::sync::Notify;

use super::LeaderChange;

/// The monitor reads the changes of the leader once a second.
const RECENT_CHANGES_MAX: usize = 16;

#[derive(Debug, Default)]
pub struct Status {
    term: AtomicU64,
    leader: AtomicU64,
    is_electing: AtomicBool,
    commit: AtomicU64,
    last_index: AtomicU64,
    last_term: AtomicU64,
    durable_index: AtomicU64,
    durable_term: AtomicU64,
    durable_commit: AtomicU64,
    is_disk_stalled: AtomicBool,
    is_leader: AtomicBool,
    is_learner: AtomicBool,
    is_only_member: AtomicBool,
    only_member_since_index: AtomicU64,
    is_leadership_transferred: AtomicBool,
    /// 0 stands for `None`.
    lost_by_cluster: AtomicU64,
    pub leader_changes: AtomicU64,
    pub proposals_pending: AtomicU64,
    pub proposals_failed: AtomicU64,
    pub proposals_committed: AtomicU64,
    pub reads_pending: AtomicU64,
    /// Number of append messages (`MsgApp`) that other members have sent to this one. `appends_sent` counts the
    /// opposite direction.
    pub appends_received: AtomicU64,
    pub appends_sent: AtomicU64,
    /// Number of messages of other members that were dropped because they were invalid, or because too many entries
    /// were waiting for the log writer or the applier.
    pub messages_refused: AtomicU64,
    /// Number of messages of other members that were dropped because raft's inbox was full.
    pub messages_dropped: AtomicU64,
    pub heartbeat_send_failures: AtomicU64,
    /// Time at which this member learned of the current leader.
    leader_since: ArcSwapOption<Instant>,
    /// The last changes of the leader, the oldest first.
    recent_changes: ArcSwap<Vec<LeaderChange>>,
    leads_until: ArcSwapOption<Instant>,
    /// Notified when there has been no leader for several election timeouts, and again after each further election
    /// timeout without a leader. Streams that require a leader then end.
    pub no_leader: Arc<Notify>,
    /// Notified after every change of term, leader or role, and when the first other member joins or the last one leaves.
    changed: Notify,
}

/// A copy of the values in [`Status`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CurrentState {
    pub term: u64,
    /// Id of the leader, or 0 if no leader is known.
    pub leader: u64,
    /// Whether an early election or a transfer is in progress, so that a leader will probably be known in a moment.
    pub is_electing: bool,
    pub commit: u64,
    pub last_index: u64,
    /// The term of the last entry in the log.
    pub last_term: u64,
    /// The index and the term of the last entry that this member has synced. It may have applied later ones.
    pub durable_index: u64,
    pub durable_term: u64,
    /// The entries up to this index are both committed and synced here. The store's files must not contain later ones.
    pub durable_commit: u64,
    /// Whether a write of the log has taken an election timeout so far.
    pub is_disk_stalled: bool,
    pub is_leader: bool,
    pub is_learner: bool,
    /// Whether the cluster has no other members, not even learners.
    pub is_only_member: bool,
    /// The commit index at the time when this member became the only member. Removed members may have acknowledged
    /// writes up to this index, so linearizable reads must wait until these entries are applied.
    pub only_member_since_index: u64,
    /// Whether the previous leader has chosen the leader of this term, for example because it was stopping.
    pub is_leadership_transferred: bool,
    /// The index of an entry that is committed here, but that a leader has replaced. This member then keeps its data, and
    /// takes no part in the cluster.
    pub lost_by_cluster: Option<u64>,
}

impl CurrentState {
    fn leading_term(&self, view: &ViewCell) -> Option<u64> {
        (self.is_leader && view.load().applied_term >= self.term).then_some(self.term)
    }
}

impl Status {
    /// Whether a quorum has confirmed this leader in a read round that began at most an election timeout ago. A successor may
    /// exist nevertheless, but it allows for so much overlap (L-11).
    pub fn is_leadership_confirmed(&self, now: Instant) -> bool {
        self.leads_until.load().as_deref().is_some_and(|until| now < *until)
    }

    pub(crate) fn set_leads_until(&self, until: Option<Instant>) {
        if self.leads_until.load().as_deref() != until.as_ref() {
            self.leads_until.store(until.map(Arc::new));
        }
    }

    pub fn leader_since(&self) -> Option<Instant> {
        self.leader_since.load().as_deref().copied()
    }

    pub fn recent_leader_changes(&self) -> Arc<Vec<LeaderChange>> {
        self.recent_changes.load_full()
    }

    pub(crate) fn add_leader_change(&self, change: LeaderChange) {
        let old = self.recent_changes.load();
        let kept = &old[old.len().saturating_sub(RECENT_CHANGES_MAX - 1)..];
        self.recent_changes.store(Arc::new([kept, &[change]].concat()));
    }

    pub fn update(&self, state: &CurrentState, now: Instant) {
        let changed = self.leader.load(Relaxed) != state.leader
            || self.term.load(Relaxed) != state.term
            || self.is_electing.load(Relaxed) != state.is_electing
            || self.is_leader.load(Relaxed) != state.is_leader
            || self.is_learner.load(Relaxed) != state.is_learner
            || self.is_only_member.load(Relaxed) != state.is_only_member;
        if self.leader.load(Relaxed) != state.leader && state.leader != 0 {
            self.leader_changes.fetch_add(1, Relaxed);
            self.leader_since.store(Some(Arc::new(now)));
        }
        self.commit.store(state.commit, Relaxed);
        self.last_index.store(state.last_index, Relaxed);
        self.last_term.store(state.last_term, Relaxed);
        self.durable_index.store(state.durable_index, Relaxed);
        self.durable_term.store(state.durable_term, Relaxed);
        self.durable_commit.store(state.durable_commit, Release);
        self.is_disk_stalled.store(state.is_disk_stalled, Relaxed);
        self.is_learner.store(state.is_learner, Relaxed);
        // Set `is_electing` before clearing the leader, and clear it after setting the new leader. See `read`.
        if state.is_electing {
            self.is_electing.store(true, Release);
        }
        self.leader.store(state.leader, Release);
        self.is_electing.store(state.is_electing, Release);
        self.is_leader.store(state.is_leader, Relaxed);
        // A reader that sees the flag must also see its index. With an older one, it would skip its read round too early.
        self.only_member_since_index.store(state.only_member_since_index, Release);
        self.is_only_member.store(state.is_only_member, Release);
        self.is_leadership_transferred.store(state.is_leadership_transferred, Relaxed);
        self.lost_by_cluster.store(state.lost_by_cluster.unwrap_or(0), Relaxed);
        self.term.store(state.term, Release);
        if changed {
            self.changed.notify_waiters();
        }
    }

    pub fn read(&self) -> CurrentState {
        let term = self.term.load(Acquire);
        // Read `is_electing` before and after the leader, so that a reader always sees a leader or the election.
        let was_electing = self.is_electing.load(Acquire);
        CurrentState {
            term,
            leader: self.leader.load(Acquire),
            is_electing: was_electing || self.is_electing.load(Acquire),
            commit: self.commit.load(Relaxed),
            last_index: self.last_index.load(Relaxed),
            last_term: self.last_term.load(Relaxed),
            durable_index: self.durable_index.load(Relaxed),
            durable_term: self.durable_term.load(Relaxed),
            durable_commit: self.durable_commit.load(Acquire),
            is_disk_stalled: self.is_disk_stalled.load(Relaxed),
            is_leader: self.is_leader.load(Relaxed),
            is_learner: self.is_learner.load(Relaxed),
            is_only_member: self.is_only_member.load(Acquire),
            only_member_since_index: self.only_member_since_index.load(Acquire),
            is_leadership_transferred: self.is_leadership_transferred.load(Relaxed),
            lost_by_cluster: Some(self.lost_by_cluster.load(Relaxed)).filter(|index| *index > 0),
        }
    }

    pub(crate) fn has_pending_requests(&self) -> bool {
        self.proposals_pending.load(Relaxed) + self.reads_pending.load(Relaxed) > 0
    }

    /// Returns the current term if this member is the leader and the only member.
    pub fn term_if_only_member(&self) -> Option<u64> {
        let term = self.term.load(Acquire);
        (self.is_leader.load(Relaxed) && self.is_only_member.load(Acquire)).then_some(term)
    }

    /// Whether a linearizable read may use the view with this applied term and index without a read round. The
    /// conditions: this member is the leader and the only member, it has applied an entry of its own term, and it has
    /// applied all writes whose success a removed member may have reported to a client.
    pub fn can_skip_read_round(&self, applied_term: u64, applied_index: u64) -> bool {
        self.term_if_only_member() == Some(applied_term) && applied_index >= self.only_member_since_index.load(Acquire)
    }

    /// Returns the term in which this member leads, if it has applied all entries of earlier terms.
    pub fn leading_term(&self, view: &ViewCell) -> Option<u64> {
        self.read().leading_term(view)
    }

    /// Waits until [`Self::leading_term`] differs from `known`.
    pub async fn leadership_change(self: Arc<Self>, view: ViewCell, known: Option<u64>) {
        loop {
            let raft = self.read();
            if raft.leading_term(&view) != known {
                return;
            }
            let changed = self.until(|now| (now.is_leader, now.term) != (raft.is_leader, raft.term));
            if raft.is_leader && known.is_none() {
                select(pin!(changed), pin!(view.until(|view| view.applied_term >= raft.term))).await;
            } else {
                changed.await;
            }
        }
    }

    /// Waits until `condition` returns true for the current values, and returns these values.
    pub async fn until(&self, mut condition: impl FnMut(&CurrentState) -> bool) -> CurrentState {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            // Register for notifications before reading the values, so that no change is missed.
            changed.as_mut().enable();
            let current = self.read();
            if condition(&current) {
                return current;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A new member learns its leader from the first message, and its role only from the log.
    #[test]
    fn becoming_a_learner_ends_a_wait() {
        use futures_util::FutureExt;
        let status = Status::default();
        let mut learner = pin!(status.until(|now| now.is_learner));
        assert!(learner.as_mut().now_or_never().is_none());
        status.update(&CurrentState { is_learner: true, ..status.read() }, Instant::now());
        assert!(learner.now_or_never().is_some());
    }
}
