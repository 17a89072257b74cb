//! Raft's current state and counters, which all threads of the process can read. Only the raft actor changes the state.
//! The transport also changes some counters.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::Instant,
};

use actd_store::apply::ViewCell;
use arc_swap::{ArcSwap, ArcSwapOption};
use futures_util::future::select;
use tokio::sync::Notify;

use super::{Backlog, LeaderChange};

/// The number of leader changes that are kept. A few are enough, because the monitor reads them once a second.
const RECENT_CHANGES_MAX: usize = 16;

#[derive(Debug, Default)]
pub struct Status {
    role: ArcSwap<Role>,
    /// The indexes and terms below change with each write, so they are atomics and not part of `role`.
    commit: AtomicU64,
    last_index: AtomicU64,
    last_term: AtomicU64,
    durable_index: AtomicU64,
    durable_term: AtomicU64,
    durable_commit: AtomicU64,
    /// How far each follower is behind this leader, by the id of the follower.
    pub backlogs: ArcSwap<BTreeMap<u64, Backlog>>,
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
    /// were waiting for the WAL writer or the applier.
    pub messages_refused: AtomicU64,
    /// Number of messages of other members that were dropped because raft's mailbox was full.
    pub messages_dropped: AtomicU64,
    pub heartbeat_send_failures: AtomicU64,
    /// Time at which this member learned of the current leader.
    leader_since: ArcSwapOption<Instant>,
    /// The last changes of the leader, the oldest first.
    recent_changes: ArcSwap<Vec<LeaderChange>>,
    /// Until this time, this member's leadership counts as confirmed by a quorum. See `is_leadership_confirmed`.
    leads_until: ArcSwapOption<Instant>,
    /// Notified at each tick once this member has had no leader for 3.5 election timeouts. Streams that require a
    /// leader then end.
    pub no_leader: Arc<Notify>,
    /// Notified after every change of `role`.
    changed: Notify,
}

/// The part of [`CurrentState`] that rarely changes. Readers always get all of it from the same moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Role {
    term: u64,
    leader: u64,
    is_electing: bool,
    is_disk_stalled: bool,
    is_leader: bool,
    is_learner: bool,
    is_only_member: bool,
    only_member_since_index: u64,
    is_leadership_transferred: bool,
    lost_by_cluster: Option<u64>,
}

impl Role {
    fn term_if_only_member(&self) -> Option<u64> {
        if self.is_leader && self.is_only_member { Some(self.term) } else { None }
    }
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
    /// The index and the term of the last entry that this member has synced. This member may have applied later
    /// entries.
    pub durable_index: u64,
    pub durable_term: u64,
    /// The entries up to this index are both committed and synced here. The store's files must not contain the effects
    /// of later entries.
    pub durable_commit: u64,
    /// Whether a write to the WAL has been in progress for at least an election timeout.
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
    /// The index of an entry that is committed here, but that a leader has replaced. This member then keeps its data,
    /// and takes no part in the cluster.
    pub lost_by_cluster: Option<u64>,
}

impl CurrentState {
    fn leading_term(&self, view: &ViewCell) -> Option<u64> {
        if !self.is_leader {
            return None;
        }
        // Entries are applied in order, so an entry of this term comes after all entries of earlier terms.
        let has_applied_own_entry = view.load().applied_term >= self.term;
        if has_applied_own_entry { Some(self.term) } else { None }
    }
}

impl Status {
    /// Whether a quorum has confirmed this leader in a read round that began at most an election timeout ago. A new
    /// leader may exist nevertheless. Renewing a lease here is still safe, because a new leader extends all leases by
    /// enough time to cover this overlap (L-11).
    pub fn is_leadership_confirmed(&self, now: Instant) -> bool {
        match self.leads_until.load().as_deref() {
            Some(until) => now < *until,
            None => false,
        }
    }

    pub(crate) fn set_leads_until(&self, until: Option<Instant>) {
        // Store only a changed value, because this runs in each turn of raft, and `Arc::new` allocates.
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
        let dropped_count = (old.len() + 1).saturating_sub(RECENT_CHANGES_MAX);
        let kept = &old[dropped_count..];
        self.recent_changes.store(Arc::new([kept, &[change]].concat()));
    }

    pub fn update(&self, state: &CurrentState, now: Instant) {
        self.commit.store(state.commit, Relaxed);
        self.last_index.store(state.last_index, Relaxed);
        self.last_term.store(state.last_term, Relaxed);
        self.durable_index.store(state.durable_index, Relaxed);
        self.durable_term.store(state.durable_term, Relaxed);
        self.durable_commit.store(state.durable_commit, Release);
        let role = Role {
            term: state.term,
            leader: state.leader,
            is_electing: state.is_electing,
            is_disk_stalled: state.is_disk_stalled,
            is_leader: state.is_leader,
            is_learner: state.is_learner,
            is_only_member: state.is_only_member,
            only_member_since_index: state.only_member_since_index,
            is_leadership_transferred: state.is_leadership_transferred,
            lost_by_cluster: state.lost_by_cluster,
        };
        let old = **self.role.load();
        if role == old {
            return;
        }
        if role.leader != old.leader && role.leader != 0 {
            self.leader_changes.fetch_add(1, Relaxed);
            self.leader_since.store(Some(Arc::new(now)));
        }
        // Publish the role last, so that a reader never sees a new role with older indexes.
        self.role.store(Arc::new(role));
        self.changed.notify_waiters();
    }

    pub fn read(&self) -> CurrentState {
        let role = self.role.load();
        CurrentState {
            term: role.term,
            leader: role.leader,
            is_electing: role.is_electing,
            commit: self.commit.load(Relaxed),
            last_index: self.last_index.load(Relaxed),
            last_term: self.last_term.load(Relaxed),
            durable_index: self.durable_index.load(Relaxed),
            durable_term: self.durable_term.load(Relaxed),
            durable_commit: self.durable_commit.load(Acquire),
            is_disk_stalled: role.is_disk_stalled,
            is_leader: role.is_leader,
            is_learner: role.is_learner,
            is_only_member: role.is_only_member,
            only_member_since_index: role.only_member_since_index,
            is_leadership_transferred: role.is_leadership_transferred,
            lost_by_cluster: role.lost_by_cluster,
        }
    }

    pub(crate) fn has_pending_requests(&self) -> bool {
        self.proposals_pending.load(Relaxed) + self.reads_pending.load(Relaxed) > 0
    }

    /// Returns the current term if this member is the leader and the only member.
    pub fn term_if_only_member(&self) -> Option<u64> {
        self.role.load().term_if_only_member()
    }

    /// Whether a linearizable read may use the view with this applied term and index without a read round. The
    /// conditions: this member is the leader and the only member, it has applied an entry of its own term, and it has
    /// applied all writes whose success a removed member may have reported to a client.
    pub fn can_skip_read_round(&self, applied_term: u64, applied_index: u64) -> bool {
        let role = self.role.load();
        role.term_if_only_member() == Some(applied_term) && applied_index >= role.only_member_since_index
    }

    /// Returns the term in which this member leads, if it has applied all entries of earlier terms.
    pub fn leading_term(&self, view: &ViewCell) -> Option<u64> {
        self.read().leading_term(view)
    }

    /// Waits until [`Self::leading_term`] differs from `known`.
    pub async fn leadership_change(self: Arc<Self>, view: ViewCell, known: Option<u64>) {
        loop {
            let state = self.read();
            if state.leading_term(&view) != known {
                return;
            }
            let role_changed = self.until(|new| new.is_leader != state.is_leader || new.term != state.term);
            // On a new leader, `leading_term` changes once an entry of its own term is applied. The role does not
            // change at that moment, so also wait for the applier's view.
            let is_new_leader = state.is_leader && known.is_none();
            if is_new_leader {
                let own_entry_applied = view.until(|view| view.applied_term >= state.term);
                select(pin!(role_changed), pin!(own_entry_applied)).await;
            } else {
                role_changed.await;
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
