//! Decides when a voter is replaced by a standby, and how a member without data joins.
//!
//! A standby is a learner that reports itself as one. To replace a voter, the leader first removes it, and then
//! promotes a standby. The removal stores a [`Replacement`] in the member list, so that a later leader can do the
//! promotion.
//!
//! **Invariants.**
//! 1. A standby is promoted only while a [`Replacement`] says that a voter is missing.
//! 2. A voter is removed only if a standby could be promoted at this moment.
//! 3. After each step, a quorum of the voters responds and has the committed entries.
//! 4. A voter that has lost its data is removed only if `--max-learners` leaves room for its successor.
//!
//! - **Gone.** For each member, the leader counts the ticks without a response, and the ticks in which the member lacks
//!   committed entries and stores none (`raft::silence`). Progress of a snapshot resets the second count, unless three
//!   snapshots have failed. A new leader starts at 0, so a replacement can be late, but never early. A standby that
//!   does not respond is removed, too. The member list says which learners have joined as standbys.
//! - **The record.** The removal has a `Replacement` in its context, which etcd ignores: who, why, when, and how many
//!   voters the cluster should have. It is stored with the removed id. So a new leader completes the replacement, and
//!   no standby is promoted after an operator has removed a voter. A store that comes from an etcd member may lack
//!   records, or have outdated ones. The leader may then promote one standby too few or too many, but it still checks
//!   the quorum.
//! - **A member that returns** learns from the others that its id is removed. If one of them has a record for it, the
//!   member starts its program again, moves its data aside, and joins as a standby. A member that returns without data
//!   is recognised by its peer URL. Without a record, it stops, as in etcd.
//! - **A copied data directory.** Each process has a random id. The original is the process at the member's peer URL.
//!   While a stream from there is open, requests of other processes with this member id are refused. The stream of a
//!   dead process closes within 5 s, so a process exits only after 10 s of refusals. While the original is down, a copy
//!   looks like a member that has moved, so it runs. If no member dials the copy and its peer URL does not lead to it,
//!   all members report a critical problem (`peer::probe`).
//! - **`actdctl recover`** chooses the member with the newest log, and passes its request as a file in that member's
//!   data directory (`membership::recovery_file`). So it needs no login, which would need a quorum. The member starts
//!   again, keeps its whole log, and replaces all others. The request is void once the log has grown.

use std::collections::BTreeMap;

use actd_kit::sim;
use serde::{Deserialize, Serialize};

use super::{Change, Member, Members, Refusal};

/// The record of a member that the cluster has removed in order to replace it. It is part of the log entry, in a field
/// that etcd ignores, and is stored with the id of the removed member.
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
    /// Standbys are promoted until the cluster has this number of voters. Set to 0 when the number is reached, or when
    /// an operator removes a voter.
    pub voters_wanted: usize,
}

impl Replacement {
    /// Creates the record for `member`, which is one of `members`.
    pub fn of(member: &Member, members: &Members, reason: String, unix_secs: u64) -> Self {
        Self {
            id: member.id,
            // A member gets its name when it starts for the first time.
            name: if member.name.is_empty() { super::ids::hex(member.id) } else { member.name.clone() },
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
    sim::plant_bug!(ReturnedMemberVotes, return false);
    urls.any(|url| peer_urls.contains(url))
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
    /// Ticks in which the member has lacked committed entries and has stored none of them.
    pub stalled_ticks: u64,
}

/// The state of another member, as the leader sees it on their connection. The default means that nothing is known.
#[derive(Clone, Copy, Debug, Default)]
pub struct Connection {
    pub is_standby: bool,
    pub is_disk_full: bool,
    /// Changes while a snapshot for the member is prepared, sent or installed. 0 if there was none.
    pub snapshot_progress: u64,
    /// Number of snapshots for the member that have failed.
    pub snapshot_failures: u64,
}

/// After this many failures, snapshots do not count as progress. Otherwise a member with a bad disk would stay forever.
const SNAPSHOT_FAILURES_MAX: u64 = 3;
/// A snapshot counts as stalled only after this time, because members report its progress only every few seconds.
const SNAPSHOT_STALL_MS_MIN: u64 = 10_000;

/// The snapshots for a member since it has last stored an entry.
#[derive(Clone, Copy, Debug)]
struct Snapshots {
    matched: u64,
    /// [`Connection::snapshot_failures`] at the first observation. `progress` is from the latest observation.
    earlier_failures: u64,
    progress: u64,
    /// The value that [`Follower::stalled_ticks`] had when a snapshot last made progress.
    progress_tick: Option<u64>,
}

/// How long a member has been gone, and why it counts as gone.
struct Absence {
    ms: u64,
    /// See [`Replacement::reason`].
    reason: String,
}

/// The leader's state at one call of [`Repair::next_change`].
#[derive(Debug)]
struct Observation {
    term: u64,
    commit: u64,
}

/// Chooses the steps with which a leader replaces voters.
#[derive(Debug)]
pub struct Repair {
    tick_ms: u64,
    /// A member is gone if it is silent or stores nothing for longer than this. 0 means never.
    replace_after_ms: u64,
    election_ticks: u64,
    previous: Option<Observation>,
    snapshots: BTreeMap<u64, Snapshots>,
}

impl Repair {
    pub fn new(tick_ms: u64, election_ticks: u64, replace_after_ms: u64) -> Self {
        Self { tick_ms, replace_after_ms, election_ticks, previous: None, snapshots: BTreeMap::new() }
    }

    /// Returns the change that `leader` must propose now. Must be called regularly, and not before the previous
    /// proposal has ended. `members` must be read after `leader`, so that it contains all earlier changes.
    pub fn next_change(
        &mut self,
        leader: &Leader,
        members: &Members,
        connection: impl Fn(u64) -> Connection,
        unix_secs: u64,
    ) -> Option<Change> {
        // While clients write, followers always lack the newest entries. So compare with an earlier commit index.
        let current = Observation { term: leader.term, commit: leader.commit };
        let previous = self.previous.replace(current).filter(|previous| previous.term == leader.term);
        if previous.is_none() {
            self.snapshots.clear();
        }
        self.observe_snapshots(leader, &connection);
        let earlier_commit = previous?.commit;
        let follower = |id| leader.followers.iter().find(|follower| follower.id == id);
        let is_live = |member: &&Member| {
            let is_up_to_date = |f: &Follower| {
                f.silent_ticks <= self.election_ticks / 2
                    && f.stalled_ticks <= self.election_ticks
                    && f.matched >= earlier_commit
            };
            member.id == leader.id || follower(member.id).is_some_and(is_up_to_date)
        };
        let voters = || members.iter().filter(|member| !member.is_learner);
        let live_voters = voters().filter(is_live).count();
        let has_quorum = |live: usize, voters: usize| {
            sim::plant_bug!(ReplacementWithoutQuorum, return true);
            live > voters / 2
        };
        let replace = |member, reason| Change::Replace(Replacement::of(member, members, reason, unix_secs));

        let learners = || members.iter().filter(|member| member.is_learner);
        let usable = learners().filter(is_live).filter(|member| {
            let Connection { is_standby, is_disk_full, .. } = connection(member.id);
            member.is_started() && is_standby && !is_disk_full
        });
        if let Some(standby) = usable.max_by_key(|member| follower(member.id).map(|f| f.matched)) {
            if members.missing_voters() > 0 {
                return has_quorum(live_voters + 1, members.voter_count() + 1).then_some(Change::Promote(standby.id));
            }
            // A voter that has never started is not gone. An operator has added it, and may still be preparing its
            // machine.
            let started = voters().filter(|member| member.is_started());
            let gone = started.filter_map(|member| Some((self.absence(follower(member.id)?)?, member)));
            if let Some((absence, gone)) = gone.max_by_key(|(absence, _)| absence.ms) {
                return has_quorum(live_voters, members.voter_count() - 1).then(|| replace(gone, absence.reason));
            }
        }
        // Remove a dead standby, because it counts towards `--max-learners`. Keep a standby that responds, even if its
        // disk is bad, because it would only join again.
        let mut standbys = learners().filter(|member| member.is_standby || connection(member.id).is_standby);
        let (absence, dead) = standbys.find_map(|member| Some((self.silence(follower(member.id)?)?, member)))?;
        has_quorum(live_voters, members.voter_count()).then(|| replace(dead, absence.reason))
    }

    fn observe_snapshots(&mut self, leader: &Leader, connection: impl Fn(u64) -> Connection) {
        let observe = |follower: &Follower| {
            let Connection { snapshot_progress: progress, snapshot_failures: failures, .. } = connection(follower.id);
            let known = self.snapshots.get(&follower.id).filter(|known| known.matched == follower.matched);
            // At the first observation, an earlier snapshot may still be in progress.
            let new =
                Snapshots { matched: follower.matched, earlier_failures: failures, progress: 0, progress_tick: None };
            let mut snapshots = known.copied().unwrap_or(new);
            let has_changed = std::mem::replace(&mut snapshots.progress, progress) != progress;
            if has_changed && failures < snapshots.earlier_failures + SNAPSHOT_FAILURES_MAX {
                snapshots.progress_tick = Some(follower.stalled_ticks);
            }
            (follower.id, snapshots)
        };
        self.snapshots = leader.followers.iter().map(observe).collect();
    }

    /// Returns `None` if the follower is not gone.
    fn absence(&self, follower: &Follower) -> Option<Absence> {
        self.silence(follower).or_else(|| {
            let progress_tick = self.snapshots.get(&follower.id)?.progress_tick;
            let ms = self.overdue_ms(follower.stalled_ticks.saturating_sub(progress_tick.unwrap_or(0)))?;
            let may_install = progress_tick.is_some() && ms <= SNAPSHOT_STALL_MS_MIN;
            (!may_install).then(|| Absence { ms, reason: format!("stored nothing for {} s", ms / 1000) })
        })
    }

    /// Like [`Self::absence`], but only for a member that does not respond.
    fn silence(&self, follower: &Follower) -> Option<Absence> {
        let ms = self.overdue_ms(follower.silent_ticks)?;
        Some(Absence { ms, reason: format!("was gone for {} s", ms / 1000) })
    }

    /// Converts ticks to milliseconds if they are more than both `--replace-after` and the election timeout.
    fn overdue_ms(&self, ticks: u64) -> Option<u64> {
        let ms = ticks.saturating_mul(self.tick_ms);
        let is_enabled = self.replace_after_ms > 0;
        let is_overdue = ms > self.replace_after_ms && ticks > self.election_ticks;
        (is_enabled && is_overdue).then_some(ms)
    }
}

/// Returns whether `learners_max` leaves room for the successor of the member `id` after that member is removed.
/// `will_promote` tells whether a learner is a standby that the leader promotes as soon as a voter is missing.
pub fn has_place_for_successor(
    members: &Members,
    id: u64,
    learners_max: usize,
    will_promote: impl Fn(u64) -> bool,
) -> bool {
    let learners = || members.iter().filter(|member| member.is_learner && member.id != id);
    let is_voter = members.get(id).is_some_and(|member| !member.is_learner);
    let causes_promotion = is_voter && learners().any(|learner| learner.is_started() && will_promote(learner.id));
    learners().count() - usize::from(causes_promotion) < learners_max
}

/// The next step for a member without data that asks to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The member is listed as a learner that has never started. An operator has added it, or the response to an
    /// earlier request was lost.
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
        // Reuse only a learner's id. A voter may have voted even if it has not published its client URLs.
        Some(listed) if listed.is_learner && listed.client_urls.is_empty() => Admission::Listed,
        // Only a started voter, or a member that returns as a standby, gets a `Replacement` record.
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

/// A removed member asks at most this often why it was removed.
const INQUIRY_ROUNDS_MAX: u32 = 3;

/// Collects the answers when a removed member asks why it was removed. It asks all others, because some may run etcd or
/// be behind.
#[derive(Debug, Default)]
pub struct RemovalInquiry {
    rounds: u32,
    records: Vec<Replacement>,
    have_all_responded: bool,
}

/// The next step for a member that knows that its id is removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AfterRemoval {
    /// Asks the others for their records of replaced members.
    Ask { is_retry: bool },
    /// The cluster has replaced the member. It moves its data aside, and joins again.
    ReturnAsStandby { reason: String },
    /// Nothing shows that the member was replaced.
    Stop,
}

impl RemovalInquiry {
    /// Stores the answers of one round: the records of each member that was asked, or `None` if it has not responded.
    pub fn on_answers(&mut self, answers: Vec<Option<Vec<Replacement>>>) {
        self.rounds += 1;
        self.have_all_responded = answers.iter().all(Option::is_some);
        self.records = answers.into_iter().flatten().flatten().collect();
    }

    /// `members` is the member's own list, which may be older than the removal.
    pub fn next_step(&self, own_id: u64, members: &Members) -> AfterRemoval {
        let is_complete = members.is_removed(own_id) || self.have_all_responded || self.rounds >= INQUIRY_ROUNDS_MAX;
        match members.replacements().chain(&self.records).find(|replaced| replaced.id == own_id) {
            Some(replaced) => AfterRemoval::ReturnAsStandby { reason: replaced.reason.clone() },
            None if is_complete => AfterRemoval::Stop,
            None => AfterRemoval::Ask { is_retry: self.rounds > 0 },
        }
    }
}

/// The request of `actdctl recover` to the member that continues the cluster without a quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// Always [`Self::FORMAT`]. A member ignores other requests.
    pub format: u32,
    pub member_id: u64,
    /// The end of the member's log that the operator has seen. Every new leader appends an entry, so the request is
    /// void as soon as this member hears from a quorum again.
    pub last_index: u64,
    /// The learners that are standbys.
    pub standbys: Vec<u64>,
    pub unix_secs: u64,
}

impl Recovery {
    /// Name of the file in the directory `member` with which `actdctl` passes the request to the member.
    pub const FILE: &str = "recover.json";
    /// Name of the file after the member has accepted the request. The member deletes it after the recovery.
    pub const ACCEPTED_FILE: &str = "recover.accepted.json";
    pub const FORMAT: u32 = 1;

    /// Returns the changes that leave this member as the only one. Voters and standbys can then return as standbys,
    /// until the cluster has as many voters as before.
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
