//! Finds out why the leader has changed. Each member says only what it can know:
//!
//! - The former leader knows why it has handed over or stepped down.
//! - The new leader knows that its predecessor was silent, because a quorum votes only then. A follower cannot know
//!   that: it may have been cut off itself.
//! - Every member can see a transfer of the leadership, and that the former leader's port refuses connections.
//!
//! `monitor::incidents` compares the reports of all members.

use std::time::{Duration, Instant};

use super::CurrentState;

/// If the leader's port has refused a connection at most this long before the leader was lost, the cause is a crash.
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeCause {
    Operator,
    /// The former leader stops, or leaves the cluster.
    Stop,
    SlowLeader,
    DiskFull,
    DiskStalled,
    /// No quorum has responded to the former leader.
    NoQuorum,
    /// The former leader has handed over, and only it knows why.
    Transfer,
    /// The port of the former leader has refused a connection.
    Crash,
    Silence,
    /// This member has known no leader since its start.
    First,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderChange {
    /// The term of the new leader.
    pub term: u64,
    /// The last leader that this member has known, or 0.
    pub from: u64,
    pub to: u64,
    /// Whether `from` led in the term directly before `term`. Otherwise this member may have missed a leader.
    pub is_next_term: bool,
    pub cause: ChangeCause,
    pub at: Instant,
}

/// What this member knows about the last leader.
#[derive(Default)]
pub(crate) struct LeaderChanges {
    leader: u64,
    term: u64,
    /// Whether the last leader is this member.
    is_own: bool,
    /// When this member lost the last leader. `None` while that leader still leads.
    lost_at: Option<Instant>,
    /// The last time that the port of the last leader refused a connection.
    refused_at: Option<Instant>,
    /// Why this member was asked to transfer its leadership. The transfer may fail, so this is not always the cause of
    /// the next change.
    requested: Option<ChangeCause>,
    /// Why this member has stopped leading.
    resigned: Option<ChangeCause>,
}

impl LeaderChanges {
    pub(crate) fn on_transfer_requested(&mut self, cause: ChangeCause) {
        self.requested = Some(cause);
    }

    pub(crate) fn on_connection_refused(&mut self, id: u64, now: Instant) {
        if id == self.leader {
            self.refused_at = Some(now);
        }
    }

    /// Returns the change of the leader, with its cause, if `state` shows a new leader. Must be called after each turn
    /// of raft.
    pub(crate) fn update(
        &mut self,
        state: &CurrentState,
        is_disk_stalled: impl FnOnce() -> bool,
        now: Instant,
    ) -> Option<LeaderChange> {
        if state.leader == self.leader && state.term == self.term {
            self.lost_at = None;
            return None;
        }
        // Find the reason in the turn in which the leadership ends. Later, when a successor is known, the evidence is
        // gone: the term has changed, and the disk may have recovered.
        if self.is_own && self.lost_at.is_none() {
            self.resigned = self.cause_of_resignation(state, is_disk_stalled);
        }
        let lost_at = *self.lost_at.get_or_insert(now);
        if state.leader == 0 {
            return None;
        }

        let new = Self { leader: state.leader, term: state.term, is_own: state.is_leader, ..Self::default() };
        let old = std::mem::replace(self, new);
        // Report no change for the first leader that a follower finds after its start. That leader may have been
        // elected long ago.
        if old.leader == 0 && !state.is_leader {
            return None;
        }
        let cause = old.cause_of_change(state, lost_at);
        let is_next_term = state.term.saturating_sub(old.term) == 1;
        Some(LeaderChange { term: state.term, from: old.leader, to: state.leader, is_next_term, cause, at: now })
    }

    /// Returns why this member has stopped leading, or `None` if it does not know.
    fn cause_of_resignation(
        &self,
        state: &CurrentState,
        is_disk_stalled: impl FnOnce() -> bool,
    ) -> Option<ChangeCause> {
        let has_stepped_down = state.term == self.term;
        let was_deposed = !has_stepped_down && !state.is_leadership_transferred;
        if was_deposed {
            return None;
        }
        if is_disk_stalled() {
            return Some(ChangeCause::DiskStalled);
        }
        if has_stepped_down {
            return Some(ChangeCause::NoQuorum);
        }
        self.requested
    }

    /// Returns why the leader in `state` has replaced the last one, which this member lost at `lost_at`.
    fn cause_of_change(&self, state: &CurrentState, lost_at: Instant) -> ChangeCause {
        if self.leader == 0 {
            return ChangeCause::First;
        }
        if let Some(cause) = self.resigned {
            return cause;
        }
        if state.is_leadership_transferred {
            return ChangeCause::Transfer;
        }
        if let Some(refused_at) = self.refused_at
            && lost_at <= refused_at + REFUSAL_AGE_MAX
        {
            return ChangeCause::Crash;
        }
        // Only the winner knows that a quorum has missed the last leader. A follower may have been cut off itself.
        if state.is_leader && !self.is_own {
            return ChangeCause::Silence;
        }
        ChangeCause::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::{ChangeCause::*, *};
    use crate::raft::Status;

    #[derive(Clone, Copy)]
    enum Step {
        /// A leader and a term. This member has the id 1.
        Sees(u64, u64),
        SeesTransfer(u64, u64),
        Requests(ChangeCause),
        RefusedBy(u64),
        DiskStalls,
        Waits,
    }
    use Step::*;

    /// Returns the causes of all changes after `leader` has led in term 5.
    fn causes(leader: u64, steps: &[Step]) -> Vec<ChangeCause> {
        let (mut changes, mut now, mut is_stalled) = (LeaderChanges::default(), Instant::now(), false);
        let mut found = Vec::new();
        for step in [Sees(leader, 5)].iter().chain(steps) {
            match *step {
                Sees(leader, term) | SeesTransfer(leader, term) => {
                    let (is_leader, is_leadership_transferred) = (leader == 1, matches!(step, SeesTransfer(..)));
                    let state =
                        CurrentState { leader, term, is_leader, is_leadership_transferred, ..Status::default().read() };
                    found.extend(changes.update(&state, || is_stalled, now).filter(|change| change.term > 5));
                }
                Requests(cause) => changes.on_transfer_requested(cause),
                RefusedBy(id) => changes.on_connection_refused(id, now),
                DiskStalls => is_stalled = true,
                Waits => now += 2 * REFUSAL_AGE_MAX,
            }
        }
        found.iter().map(|change| change.cause).collect()
    }

    #[test]
    fn the_former_leader_knows_its_reason() {
        assert_eq!(causes(1, &[Requests(Operator), SeesTransfer(0, 6), SeesTransfer(2, 6)]), [Operator]);
        assert_eq!(causes(1, &[DiskStalls, SeesTransfer(2, 6)]), [DiskStalled]);
        assert_eq!(causes(1, &[DiskStalls, Sees(0, 5), Sees(2, 6)]), [DiskStalled]);
        assert_eq!(causes(1, &[Sees(0, 5), Waits, Sees(1, 6)]), [NoQuorum]);
        assert_eq!(causes(1, &[Requests(Operator), Waits, Sees(2, 6)]), [Unknown], "the hand-over has failed");
    }

    #[test]
    fn other_members_do_not_guess() {
        assert_eq!(causes(2, &[SeesTransfer(3, 6)]), [Transfer]);
        assert_eq!(causes(2, &[RefusedBy(2), Sees(0, 5), Waits, Sees(3, 6)]), [Crash]);
        assert_eq!(causes(2, &[RefusedBy(3), Sees(0, 6), Sees(1, 6)]), [Silence]);
        assert_eq!(causes(2, &[RefusedBy(2), Waits, Sees(1, 6)]), [Silence], "the refusal was long ago");
        assert_eq!(causes(2, &[Sees(0, 5), Sees(3, 6)]), [Unknown], "this follower may have been cut off");
        assert_eq!(causes(2, &[Sees(0, 5), Sees(2, 5)]), []);
        assert_eq!(causes(0, &[Sees(2, 6)]), []);
        assert_eq!(causes(0, &[Sees(1, 6)]), [First]);
    }
}
