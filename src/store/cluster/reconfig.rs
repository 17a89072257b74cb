//! The rules of `--strict-reconfig-check`. They refuse a membership change after which the cluster could lose its
//! quorum.
//!
//! The result depends on which members are connected, and members see different connections. But all members must get
//! the same result when they apply a change. So only the member that receives the request checks these rules, before it
//! proposes the change.

use super::{Member, Members};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsafeChange {
    #[error("re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    #[error("unhealthy cluster")]
    Unhealthy,
}

/// The voters of the cluster, and functions that return the state of their connections to this member.
pub struct Voters<'a> {
    pub members: &'a Members,
    pub own_id: u64,
    /// Returns whether the member with this id has been connected for long enough to count as healthy.
    pub is_healthy: &'a dyn Fn(u64) -> bool,
    /// Returns whether the member with this id is connected now.
    pub is_connected: &'a dyn Fn(u64) -> bool,
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

impl Voters<'_> {
    fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    fn count(&self) -> usize {
        self.iter().count()
    }

    /// Returns the number of started voters except the member `id`. If `id` is 0, returns the number of all started
    /// voters.
    fn started_count_without(&self, id: u64) -> usize {
        self.iter().filter(|member| member.id != id && member.is_started()).count()
    }

    /// Returns the number of healthy voters. This member always counts as healthy.
    fn healthy_count(&self) -> usize {
        self.iter().filter(|member| member.id == self.own_id || (self.is_healthy)(member.id)).count()
    }

    pub fn may_add(&self, is_learner: bool) -> Result<(), UnsafeChange> {
        let voters = self.count();
        let started = self.started_count_without(0);
        // A single voter may always add a second one. The rule below would never allow this, because two voters have a
        // quorum of two, and the new voter has not started yet.
        let is_second_voter = voters == 1 && started == 1;
        if !is_learner && !is_second_voter && started < quorum(voters + 1) {
            return Err(UnsafeChange::NotEnoughStarted);
        }
        if voters > 1 && self.healthy_count() < quorum(voters + 1) {
            return Err(UnsafeChange::Unhealthy);
        }
        Ok(())
    }

    pub fn may_remove(&self, id: u64) -> Result<(), UnsafeChange> {
        if self.members.get(id).is_some_and(|member| member.is_learner) {
            return Ok(());
        }
        let remaining = self.iter().filter(|member| member.id != id).count();
        if self.started_count_without(id) < quorum(remaining) {
            return Err(UnsafeChange::NotEnoughStarted);
        }
        // If the removed member is not connected, its removal does not reduce the number of healthy voters.
        let is_connected = id == self.own_id || (self.is_connected)(id);
        if is_connected && self.healthy_count() < 1 + quorum(self.count() - 1) {
            return Err(UnsafeChange::Unhealthy);
        }
        Ok(())
    }

    /// Checks that the remaining voters have a healthy quorum after the removal of `id`. Unlike [`Self::may_remove`],
    /// it checks this even if `id` is not connected. Used for automatic removals.
    pub fn have_quorum_without(&self, id: u64) -> Result<(), UnsafeChange> {
        let remaining = || self.iter().filter(|member| member.id != id);
        let healthy = remaining().filter(|member| member.id == self.own_id || (self.is_healthy)(member.id)).count();
        let is_voter = remaining().count() < self.count();
        if is_voter && healthy < quorum(remaining().count()) { Err(UnsafeChange::Unhealthy) } else { Ok(()) }
    }

    pub fn may_promote(&self) -> Result<(), UnsafeChange> {
        // The learner counts as started: the caller has checked that the learner has replicated most of the log.
        if self.started_count_without(0) + 1 < quorum(self.count() + 1) {
            return Err(UnsafeChange::NotEnoughStarted);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::Change, storage::WriteBatch};

    /// Creates a cluster with `n` voters. The first `started` voters have started. If `learner` is set, the cluster
    /// also has a learner with this id.
    fn members(n: u64, started: u64, learner: Option<u64>) -> Members {
        let mut members = Members::default();
        let mut batch = WriteBatch::default();
        for id in (1..=n).chain(learner) {
            let name = if id <= started { id.to_string() } else { String::new() };
            let peer_urls = vec![format!("http://h:{id}")];
            let is_learner = Some(id) == learner;
            let member = Member { id, peer_urls, name, is_learner, ..Member::default() };
            members.apply(Change::Add(member), 1, &mut batch).unwrap();
        }
        members
    }

    /// Calls `check` as member 1. The members from 2 to `last_connected` are connected and healthy.
    fn check_with<T>(members: &Members, last_connected: u64, check: impl Fn(&Voters) -> T) -> T {
        let up = |id| id != 1 && id <= last_connected;
        check(&Voters { members, own_id: 1, is_healthy: &up, is_connected: &up })
    }

    #[test]
    fn voters_are_added_only_if_enough_voters_have_started() {
        // Reference: semantics.md C-9, and section 16 of `tests/data/reference/limits.md`
        let add = |n, started| check_with(&members(n, started, None), n, |v| v.may_add(false));
        assert_eq!(add(1, 1), Ok(()), "a second voter may always be added");
        assert_eq!(add(3, 3), Ok(()));
        assert_eq!(add(3, 2), Err(UnsafeChange::NotEnoughStarted));
        assert_eq!(add(2, 1), Err(UnsafeChange::NotEnoughStarted));
        assert_eq!(add(4, 3), Ok(()));
        let add_learner = |n, started| check_with(&members(n, started, None), n, |v| v.may_add(true));
        assert_eq!(add_learner(3, 2), Ok(()), "a learner does not count towards the quorum");
    }

    #[test]
    fn members_are_added_only_if_enough_members_are_connected() {
        // Reference: semantics.md C-10, C-11
        for is_learner in [false, true] {
            let add = |n, connected| check_with(&members(n, n, None), connected, |v| v.may_add(is_learner));
            assert_eq!(add(3, 3), Ok(()));
            assert_eq!(add(3, 2), Err(UnsafeChange::Unhealthy));
            assert_eq!(add(1, 1), Ok(()));
            assert_eq!(add(5, 4), Ok(()));
            assert_eq!(add(5, 3), Err(UnsafeChange::Unhealthy));
        }
    }

    #[test]
    fn removal_must_leave_a_working_quorum() {
        // Reference: semantics.md C-15
        let remove =
            |n, started, connected, id| check_with(&members(n, started, Some(9)), connected, |v| v.may_remove(id));
        assert_eq!(remove(1, 1, 1, 1), Err(UnsafeChange::NotEnoughStarted), "the only voter");
        assert_eq!(remove(3, 3, 3, 2), Ok(()));
        assert_eq!(remove(3, 2, 2, 2), Err(UnsafeChange::NotEnoughStarted));
        assert_eq!(remove(3, 2, 2, 3), Ok(()), "a voter that never started");
        assert_eq!(remove(3, 3, 2, 3), Ok(()), "a voter that is not connected");
        assert_eq!(remove(3, 3, 2, 2), Err(UnsafeChange::Unhealthy));
        assert_eq!(remove(3, 3, 3, 1), Ok(()), "this member itself");
        assert_eq!(remove(3, 3, 2, 1), Err(UnsafeChange::Unhealthy), "this member itself, while another one is down");
        assert_eq!(remove(3, 2, 1, 9), Ok(()), "a learner");
    }

    #[test]
    fn the_remaining_voters_must_be_a_healthy_quorum() {
        let check =
            |n, healthy, id| check_with(&members(n, n, Some(9)), healthy, |v| v.have_quorum_without(id)).is_ok();
        assert!(check(3, 3, 1) && check(2, 2, 1) && check(3, 2, 3) && check(4, 3, 1) && check(3, 1, 9));
        assert!(!check(3, 2, 1) && !check(1, 1, 1) && !check(3, 1, 3) && !check(5, 3, 1));
    }

    #[test]
    fn promotion_counts_the_learner_as_started() {
        // Reference: semantics.md C-21
        let promote = |n, started| check_with(&members(n, started, Some(9)), n, |v| v.may_promote());
        assert_eq!(promote(3, 3), Ok(()));
        assert_eq!(promote(1, 1), Ok(()));
        assert_eq!(promote(3, 1), Err(UnsafeChange::NotEnoughStarted));
    }
}
