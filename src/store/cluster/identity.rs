//! Tells apart clusters that have the same cluster id.
//!
//! etcd's ids are hashes of the configuration. So a cluster that is created again, restored or recovered has the ids of
//! the earlier one, and raft would mix their logs. Each of them therefore has an [`Identity`] of its own. Members send
//! it with every request and response, and refuse members with another one. A missing value counts as unknown, never as
//! different.
//!
//! **Where it comes from.**
//! - The first entry in which a member publishes its name has a random request id. The initial members take it as the
//!   identity. So they agree on it through the log, without an entry that etcd does not know. A member that has crashed
//!   before it saved the identity finds the entry in its log at the next start.
//! - Until then, the first revision distinguishes a restored member from an empty or an old one. Two restores of the
//!   same data have the same revision, so a restored member first waits until no member of an earlier restore runs.
//! - Later members copy the identity when they join, or from their leader.
//! - If etcd has created the cluster, the leader chooses one when all members say that they have none.
//! - `actdctl recover` and `--force-new-cluster` choose a new one, and record where the survivor's log has ended.
//!
//! **After a recovery**, a member of the earlier cluster gives up its data only if the survivor had all entries that
//! this member knows to be committed. Otherwise it keeps its data, and both sides report the split until an operator
//! ends it.
//!
//! **A member whose flags name only itself** creates an empty cluster after it has lost its data. So it stops serving
//! if all of this is true: it has [created its cluster alone](CREATED_ALONE_FILE), it has never had another member, and
//! a caller with a trusted certificate leads to a quorum that [lists it](belongs_to). It then keeps its data, and
//! [waits](STOPPED_FILE) until an operator chooses a side. In all other cases it only reports the split.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::{Members, first_start::RunningCluster};

/// This file shows that the member started as an empty cluster of one. `actdctl member stay-alone` deletes it.
pub const CREATED_ALONE_FILE: &str = "member/created-alone.json";
/// Exists while such a member does not serve. `actdctl member rejoin` renames it to [`STANDBY_FILE`].
pub const STOPPED_FILE: &str = "member/stopped.json";
/// While this file exists, the member joins as a standby, even without `--standby`.
pub const STANDBY_FILE: &str = "standby.json";

/// Returns whether the only member that `own` has ever had is also a member of `other`, and has served there.
pub fn belongs_to(own: &Members, other: &RunningCluster) -> bool {
    let is_own = |member: &super::Member| own.with_any_url(&member.peer_urls).is_some() && other.has_served(member.id);
    own.has_always_had_one() && other.members.len() > 1 && other.members.iter().any(is_own)
}

/// Number of recoveries that an identity remembers. The identity must fit into an HTTP header.
const RECOVERIES_MAX: usize = 8;
/// A split is reported after another cluster has been in contact for this long. An old member that rejoins after a
/// recovery is in contact for less time. The report ends after the same time without contact.
const SPLIT_DELAY: Duration = Duration::from_secs(3);
/// Limit on the URLs in a report. Anybody who reaches the peer port can add one.
const SPLIT_URLS_MAX: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Identity {
    /// 0 if it is unknown.
    pub random: u64,
    /// The revision with which the cluster began: 1, or that of the restored data. 0 if it is unknown.
    pub first_revision: i64,
    /// The tokens of the data directories that have created the cluster together (see [`super::first_start`]).
    pub founders: Vec<u64>,
    /// The recoveries that have led to this cluster, oldest first.
    pub recoveries: Vec<RecoveryPoint>,
}

/// The last log entry that a recovered cluster has taken over from the earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    /// [`Identity::random`] of the earlier cluster.
    pub parent: u64,
    pub index: u64,
    pub term: u64,
}

impl RecoveryPoint {
    /// Returns whether the recovered cluster has the earlier cluster's committed entry with this index and term. The
    /// term is needed because a survivor that was a partitioned leader can have a longer log, but not a newer term.
    pub fn contains(&self, index: u64, term: u64) -> bool {
        index <= self.index && term <= self.term
    }
}

impl Identity {
    /// Name of the file in the directory `member`.
    pub const FILE: &str = "identity.json";

    /// Returns true if the two are known to belong to different clusters.
    pub fn differs_from(&self, other: &Self) -> bool {
        let differ = |a: u64, b: u64| a != 0 && b != 0 && a != b;
        differ(self.random, other.random)
            || differ(self.first_revision.unsigned_abs(), other.first_revision.unsigned_abs())
    }

    /// Returns whether this member believes `other` when `other` says that this member was removed. After a recovery,
    /// the identities must be equal, because each side has removed the other.
    pub fn obeys_removal_by(&self, other: &Self) -> bool {
        let is_recovered = !self.recoveries.is_empty() || !other.recoveries.is_empty();
        !self.differs_from(other) && (!is_recovered || self.random == other.random)
    }

    /// Returns the identity after a recovery by a member whose log ends with this entry.
    pub fn recovered(&self, random: u64, index: u64, term: u64) -> Self {
        let mut recoveries = self.recoveries[self.recoveries.len().saturating_sub(RECOVERIES_MAX - 1)..].to_vec();
        recoveries.push(RecoveryPoint { parent: self.random, index, term });
        Self { random, first_revision: self.first_revision, founders: Vec::new(), recoveries }
    }

    /// Returns the point at which this cluster was recovered from `earlier`, or `None` if it does not come from that
    /// one.
    pub fn recovered_from(&self, earlier: &Self) -> Option<RecoveryPoint> {
        let point = self.recoveries.iter().find(|point| point.parent == earlier.random);
        point.filter(|_| self.first_revision == earlier.first_revision).copied()
    }

    /// Derives the identity of an initial member from `request_id`, the id of the first entry that publishes a name.
    /// Returns `None` for all other members, because the cluster may have been recovered since that entry.
    pub fn after_first_request(&self, request_id: u64) -> Option<Self> {
        (self.random == 0 && self.first_revision != 0).then(|| Self { random: request_id, ..self.clone() })
    }

    /// Returns the identity that a leader gives to a cluster without one. `reported` has an entry for each member: its
    /// identity, or `None` if it has not answered or does not know identities.
    pub fn of_older_cluster(random: u64, reported: &[Option<Self>]) -> Option<Self> {
        // The first revision is unknown. Use 1: most clusters begin empty, and a later restore then has another one.
        let is_unknown = |identity: &Option<Self>| identity.as_ref() == Some(&Self::default());
        reported.iter().all(is_unknown).then(|| Self { random, first_revision: 1, ..Self::default() })
    }

    /// Returns whether a member with this identity adopts its leader's identity.
    pub fn adopts(&self, leader: &Self) -> bool {
        self.random == 0 && leader.random != 0 && !self.differs_from(leader)
    }
}

/// Remembers the contacts with members of other clusters that have the id of this one.
#[derive(Debug, Default)]
pub struct Split {
    /// By peer URL.
    contacts: BTreeMap<String, ContactTimes>,
    last_identity: Identity,
}

#[derive(Debug)]
struct ContactTimes {
    first: Duration,
    last: Duration,
}

impl Split {
    pub fn on_contact(&mut self, url: String, identity: Identity, now: Duration) {
        if self.contacts.len() < SPLIT_URLS_MAX || self.contacts.contains_key(&url) {
            self.contacts.entry(url).or_insert(ContactTimes { first: now, last: now }).last = now;
            self.last_identity = identity;
        }
    }

    /// Describes the split for a member with the identity `own`. Returns `None` if there is none.
    pub fn report(&mut self, own: &Identity, now: Duration) -> Option<String> {
        self.contacts.retain(|_, times| now <= times.last + SPLIT_DELAY);
        let lasting = self.contacts.iter().filter(|(_, times)| times.last >= times.first + SPLIT_DELAY);
        let urls: Vec<&str> = lasting.map(|(url, _)| url.as_str()).collect();
        let other = &self.last_identity;
        let origin = if other.recovered_from(own).is_some() {
            "it was recovered from this one, and lacks entries that this member has"
        } else if own.recovered_from(other).is_some() {
            "this one was recovered from it, and lacks entries that it has"
        } else {
            "it was created, restored or recovered separately"
        };
        (!urls.is_empty()).then(|| format!("the other one runs at {}; {origin}", urls.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(random: u64, first_revision: i64) -> Identity {
        Identity { random, first_revision, ..Identity::default() }
    }

    #[test]
    fn unknown_parts_are_not_different() {
        for (other, differs) in [((0, 0), false), ((7, 0), false), ((0, 1), false), ((8, 1), true), ((0, 72), true)] {
            let other = identity(other.0, other.1);
            assert_eq!((identity(7, 1).differs_from(&other), other.differs_from(&identity(7, 1))), (differs, differs));
            assert_eq!(identity(7, 1).obeys_removal_by(&other), !differs);
        }
    }

    #[test]
    fn the_sides_of_a_recovery_do_not_obey_each_other() {
        for earlier in [identity(7, 1), Identity::default()] {
            let recovered = earlier.recovered(8, 100, 3);
            assert!(!recovered.obeys_removal_by(&earlier) && !earlier.obeys_removal_by(&recovered));
            assert!(recovered.obeys_removal_by(&recovered));
            assert_eq!((earlier.recovered_from(&recovered), recovered.recovered_from(&recovered)), (None, None));
            let point = recovered.recovered_from(&earlier).unwrap();
            assert_eq!([(100, 3), (101, 3), (90, 4)].map(|(i, term)| point.contains(i, term)), [true, false, false]);
        }
    }

    #[test]
    fn a_member_finds_the_recovery_of_its_own_cluster() {
        let first = identity(7, 1).recovered(8, 100, 3);
        let second = first.recovered(9, 200, 5);
        let index = |earlier: Identity| second.recovered_from(&earlier).map(|point| point.index);
        assert_eq!([identity(7, 1), first].map(index), [Some(100), Some(200)]);
        assert_eq!([identity(6, 1), identity(0, 1)].map(index), [None, None], "unrelated, or not known to be related");
        assert_eq!(Identity::default().recovered(8, 100, 3).recovered_from(&identity(0, 72)), None, "restored since");
        let often = (10..30).fold(second, |identity, random| identity.recovered(random, 1, 1));
        assert_eq!(often.recoveries.len(), RECOVERIES_MAX);
    }

    #[test]
    fn only_initial_members_take_the_identity_from_the_log() {
        assert_eq!(identity(0, 72).after_first_request(7), Some(identity(7, 72)));
        assert_eq!([identity(0, 0), identity(8, 1)].map(|own| own.after_first_request(7)), [None, None]);
        assert!(identity(0, 0).adopts(&identity(7, 1)));
        assert!(!identity(8, 1).adopts(&identity(7, 1)) && !identity(0, 72).adopts(&identity(7, 1)));
    }

    #[test]
    fn an_older_cluster_gets_an_identity_only_if_no_member_can_have_one() {
        let choose = |other| Identity::of_older_cluster(7, &[Some(Identity::default()), other]);
        assert_eq!(choose(Some(Identity::default())), Some(identity(7, 1)));
        assert_eq!([None, Some(identity(8, 1)), Some(identity(0, 1))].map(choose), [None, None, None]);
    }

    #[test]
    fn only_lasting_contacts_are_a_split() {
        let (mut split, own, at) = (Split::default(), identity(7, 1), Duration::from_secs);
        let mut contact_and_report = |second| {
            split.on_contact("http://b".to_owned(), own.recovered(8, 1, 1), at(second));
            split.report(&own, at(second))
        };
        assert_eq!([0, 2].map(&mut contact_and_report), [None, None]);
        assert!(contact_and_report(3).unwrap().contains("runs at http://b; it was recovered from this one"));
        assert_eq!(split.report(&own, at(7)), None);
    }
}
