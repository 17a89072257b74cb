//! Decides when a voter is replaced by a standby, and how a member without data joins. The server and the simulation run
//! the same decisions.
//!
//! A standby is a learner that says so itself. A replacement has two steps: the leader removes the voter, and then promotes
//! a standby. The first step leaves a [`Replacement`] in the member list, so that every later leader can do the second.
//!
//! **Invariants.**
//! 1. A standby is promoted only while a [`Replacement`] says that a voter is missing.
//! 2. A voter is removed only if a standby could be promoted at this moment.
//! 3. After each step, a quorum of the voters responds and has the committed entries.

use serde::{Deserialize, Serialize};

use super::{Change, Member, Members, Refusal};
use crate::sim::{self, Bug};

/// The record of a member that the cluster has removed in order to replace it. It is part of the log entry, in a field that
/// etcd ignores, and is stored with the id of the removed member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    pub id: u64,
    pub name: String,
    /// A member that joins with one of these URLs becomes a standby. Cleared when such a member votes again, or when an
    /// operator removes it.
    pub peer_urls: Vec<String>,
    /// Why the member was removed, in words that follow its name: `was gone for 600 s`.
    pub reason: String,
    pub unix_secs: u64,
    /// Standbys are promoted until the cluster has this number of voters. Set to 0 when the number is reached, or when an
    /// operator removes a voter.
    pub voters_wanted: usize,
}

impl Replacement {
    /// Creates the record for `member`, which is one of `members`.
    pub fn of(member: &Member, members: &Members, reason: String, unix_secs: u64) -> Self {
        Self {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            reason,
            unix_secs,
            voters_wanted: members.voter_count() + members.missing_voters(),
        }
    }
}

/// Returns whether a member that joins with these URLs has been replaced, so that it must join as a standby.
pub fn was_replaced<'a>(replacements: impl IntoIterator<Item = &'a Replacement>, peer_urls: &[String]) -> bool {
    let mut urls = replacements.into_iter().flat_map(|replaced| &replaced.peer_urls);
    urls.any(|url| peer_urls.contains(url)) && !sim::has(Bug::ReturnedMemberVotes)
}

/// The state of a leader that has no membership change in progress.
#[derive(Clone, Debug)]
pub struct Leader {
    pub id: u64,
    pub term: u64,
    pub commit: u64,
    pub followers: Vec<Follower>,
}

/// The leader's knowledge of another member, which is a voter or a learner.
#[derive(Clone, Copy, Debug)]
pub struct Follower {
    pub id: u64,
    /// The member has the leader's log up to this index.
    pub matched: u64,
    /// Ticks since the member's last response, or since the leader's election if there was none.
    pub silent_ticks: u64,
}

/// Chooses the steps with which a leader replaces voters.
#[derive(Debug)]
pub struct Repair {
    tick_ms: u64,
    /// A voter is replaced if it is silent for longer than this. 0 means never.
    replace_after_ms: u64,
    election_ticks: u64,
    /// Term and commit index at the previous call of [`Self::next_change`].
    previous: Option<(u64, u64)>,
}

impl Repair {
    pub fn new(tick_ms: u64, election_ticks: u64, replace_after_ms: u64) -> Self {
        Self { tick_ms, replace_after_ms, election_ticks, previous: None }
    }

    /// Returns the change that `leader` must propose now. Must be called regularly, and not before the previous proposal has
    /// ended. `members` must be read after `leader`, so that it contains all earlier changes.
    pub fn next_change(
        &mut self,
        leader: &Leader,
        members: &Members,
        is_standby: impl Fn(u64) -> bool,
        unix_secs: u64,
    ) -> Option<Change> {
        // While clients write, followers always lack the newest entries. So compare with an earlier commit index.
        let (_, commit) =
            self.previous.replace((leader.term, leader.commit)).filter(|(term, _)| *term == leader.term)?;
        let follower = |id| leader.followers.iter().find(|follower| follower.id == id);
        let is_live = |member: &&Member| {
            let is_up_to_date = |f: &Follower| f.silent_ticks <= self.election_ticks / 2 && f.matched >= commit;
            member.id == leader.id || follower(member.id).is_some_and(is_up_to_date)
        };
        let voters = || members.iter().filter(|member| !member.is_learner);
        let live_voters = voters().filter(is_live).count();
        let is_quorum = |live: usize, voters: usize| live > voters / 2 || sim::has(Bug::ReplacementWithoutQuorum);

        let standbys =
            members.iter().filter(|member| member.is_learner && member.is_started() && is_standby(member.id));
        let standby = standbys.filter(is_live).max_by_key(|member| follower(member.id).map(|f| f.matched))?;
        if members.missing_voters() > 0 {
            return is_quorum(live_voters + 1, members.voter_count() + 1).then_some(Change::Promote(standby.id));
        }
        // A voter that has never started is not gone. An operator has added it, and may still be preparing its machine.
        let started = voters().filter(|member| member.is_started());
        let silences = started.filter_map(|member| Some((follower(member.id)?.silent_ticks, member)));
        let (silent_ticks, gone) = silences.max_by_key(|(ticks, _)| *ticks)?;
        let silent_ms = silent_ticks.saturating_mul(self.tick_ms);
        let is_due =
            self.replace_after_ms > 0 && silent_ms > self.replace_after_ms && silent_ticks > self.election_ticks;
        (is_due && is_quorum(live_voters, members.voter_count() - 1)).then(|| {
            let reason = format!("was gone for {} s", silent_ms / 1000);
            Change::Replace(Replacement::of(gone, members, reason, unix_secs))
        })
    }
}

/// The next step for a member without data that asks to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The member is listed as a learner that has never started. An operator has added it, or the response to an earlier
    /// request was lost.
    Listed,
    /// A member with the same URL has lost its data, and must be removed first.
    Remove(Change),
    /// The member was replaced, so it must ask again as a standby.
    OnlyAsStandby,
    Refuse(Refusal),
    AddLearner,
}

/// Decides about the request of a member without data. `as_standby` is false if this member wants to vote at once.
pub fn admit(
    members: &Members,
    peer_urls: &[String],
    as_standby: bool,
    learners_max: usize,
    unix_secs: u64,
) -> Admission {
    match members.with_any_url(peer_urls) {
        // The id of a voter is never given out, because a member votes before it publishes its client URLs.
        Some(listed) if listed.is_learner && listed.client_urls.is_empty() => Admission::Listed,
        Some(listed) if (listed.is_learner || !listed.is_started()) && !as_standby => {
            Admission::Remove(Change::Remove(listed.id))
        }
        Some(listed) => {
            let reason = if listed.client_urls.is_empty() { "had no data" } else { "lost its data" };
            let replacement = Replacement::of(listed, members, reason.to_owned(), unix_secs);
            Admission::Remove(Change::Replace(replacement))
        }
        None if !as_standby && was_replaced(members.replacements(), peer_urls) => Admission::OnlyAsStandby,
        None if members.learner_count() >= learners_max => Admission::Refuse(Refusal::TooManyLearners),
        None => Admission::AddLearner,
    }
}

/// The request of `actdctl recover` to the member that continues the cluster without a quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    pub member_id: u64,
    /// The end of the member's log that the operator has seen. Every new leader appends an entry, so the request is void
    /// as soon as the cluster has a quorum again.
    pub last_index: u64,
    /// The learners that are standbys.
    pub standbys: Vec<u64>,
    pub unix_secs: u64,
}

impl Recovery {
    /// Name of the file in the directory `member` with which `actdctl` passes the request to the member.
    pub const FILE: &str = "recover.json";

    /// Returns the changes that leave this member as the only one. Voters and standbys can then return as standbys, until
    /// the cluster has as many voters as before.
    pub fn changes(&self, members: &Members) -> Vec<Change> {
        let own = members.get(self.member_id).filter(|own| own.is_learner).map(|own| Change::Promote(own.id));
        let others = members.iter().filter(|member| member.id != self.member_id).map(|member| {
            if member.is_learner && !self.standbys.contains(&member.id) {
                return Change::Remove(member.id);
            }
            let reason = "was removed by `actdctl recover`".to_owned();
            Change::Replace(Replacement::of(member, members, reason, self.unix_secs))
        });
        own.into_iter().chain(others).collect()
    }
}

#[cfg(test)]
mod tests;
