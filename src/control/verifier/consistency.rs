//! Finds members with corrupt data. For this purpose, the members compute hashes of their data, and the leader compares
//! them.

use std::collections::BTreeMap;

/// The hash of one member's data. The leader chooses a revision, and all members hash their data up to this revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberHash {
    /// The newest revision that the member has.
    pub revision: i64,
    pub compact_revision: i64,
    pub hash: u32,
}

/// Compares the hashes of all members, and returns the id of a member with corrupt data, if there is one.
///
/// The leader hashes its own data twice. It computes `hash_before`, requests the hashes in `others` from the other
/// members, executes a linearizable read, and then computes `hash_after`. `own_id` is the id of the leader.
pub(crate) fn find_corrupt_member(
    own_id: u64,
    hash_before: MemberHash,
    hash_after: MemberHash,
    others: &[(u64, MemberHash)],
) -> Option<u64> {
    let is_unchanged =
        hash_before.revision == hash_after.revision && hash_before.compact_revision == hash_after.compact_revision;
    if is_unchanged && hash_before.hash != hash_after.hash {
        return Some(own_id);
    }
    let is_corrupt = |other: &MemberHash| {
        // The leader has executed a linearizable read after the other members answered. So a member that reported a
        // newer revision than the leader has now is corrupt.
        other.revision > hash_after.revision
            || other.compact_revision > hash_after.compact_revision
            || other.compact_revision == hash_before.compact_revision && other.hash != hash_before.hash
    };
    others.iter().find(|(_, other)| is_corrupt(other)).map(|(id, _)| *id)
}

/// The result of comparing the hashes of one compaction. Each member computes such a hash at every compaction.
#[derive(Debug, PartialEq, Eq)]
pub enum HashComparison {
    Equal,
    /// The known hashes are equal, but a member does not have a hash of this compaction, or there is no other member.
    /// Comparing the hashes of an older compaction may give a result.
    Unknown,
    /// The ids of the members whose hash differs from that of the majority. If no hash has a majority, it is unknown
    /// which members are corrupt. The list then contains only the number 0.
    Corrupt(Vec<u64>),
}

/// Compares the hashes that all members have computed for one compaction. `own` is the id and the hash of this member.
/// `others` contains the id and the hash of each other member, or `None` if the member has no hash.
pub(crate) fn compare_compaction_hashes(own: (u64, u32), others: &[(u64, Option<u32>)]) -> HashComparison {
    let mut by_hash = BTreeMap::from([(own.1, vec![own.0])]);
    for (id, hash) in others.iter().filter_map(|(id, hash)| Some((*id, (*hash)?))) {
        by_hash.entry(hash).or_default().push(id);
    }
    if by_hash.len() == 1 {
        let all_have_hash = !others.is_empty() && others.iter().all(|(_, hash)| hash.is_some());
        return if all_have_hash { HashComparison::Equal } else { HashComparison::Unknown };
    }
    let member_count = others.len() + 1;
    let quorum = member_count / 2 + 1;
    if by_hash.values().any(|members| members.len() >= quorum) {
        HashComparison::Corrupt(by_hash.into_values().filter(|members| members.len() < quorum).flatten().collect())
    } else {
        HashComparison::Corrupt(vec![0])
    }
}

/// Decides whether this member has wrong data. For this, the member regularly compares its hash with those of the other
/// voters. A wrong decision would end a healthy member, so a difference counts only after a second comparison at a
/// newer revision.
#[derive(Debug, Default)]
pub struct OwnDataCheck {
    /// The revision at which the hash of this member first differed from that of a quorum.
    differed_at: Option<i64>,
    /// Whether members had different revisions after the same log entry, since all hashes were last equal.
    have_revisions_differed: bool,
}

/// The result of [`OwnDataCheck::judge`].
#[derive(Debug, PartialEq, Eq)]
pub enum Finding {
    /// No other voter has sent a hash that can be compared.
    Unknown,
    Equal,
    /// The voters with these ids have another hash than this member. Either a quorum agrees with this member, or no
    /// quorum agrees and it is unknown which members are wrong.
    OthersDiffer(Vec<u64>),
    /// A quorum agrees on a hash that differs from the hash of this member. Compare again at a newer revision. The ids
    /// are those of all voters that differ from this member.
    Suspicious(Vec<u64>),
    /// The difference was confirmed at a newer revision: the data of this member is wrong.
    Wrong(Vec<u64>),
}

impl OwnDataCheck {
    /// Must be called if members have different revisions after the same log entry. They have then begun with different
    /// data, for example after a restore on some of them. Those without the data agree with each other, so a quorum
    /// proves nothing.
    pub(crate) fn on_different_revisions(&mut self) {
        self.have_revisions_differed = true;
    }

    /// Compares the hash of this member with those of all other voters, at the same revision. A voter has `None` if it
    /// has sent no hash. `is_voter` is false if this member is a learner.
    pub fn judge(&mut self, own: MemberHash, is_voter: bool, others: &[(u64, Option<MemberHash>)]) -> Finding {
        let comparable = others.iter().filter_map(|(id, hash)| Some((*id, (*hash)?)));
        // A compaction removes rows from the hash, so only hashes after the same compaction can be compared.
        let comparable: Vec<_> = comparable.filter(|(_, hash)| hash.compact_revision == own.compact_revision).collect();
        let differing: Vec<_> = comparable.iter().filter(|(_, other)| other.hash != own.hash).collect();
        if comparable.is_empty() {
            return Finding::Unknown;
        }
        if differing.is_empty() {
            self.differed_at = None;
            self.have_revisions_differed &= comparable.len() < others.len();
            return Finding::Equal;
        }
        let ids = differing.iter().map(|(id, _)| *id).collect();
        let quorum = (others.len() + usize::from(is_voter)) / 2 + 1;
        let count = |hash: u32| differing.iter().filter(|(_, other)| other.hash == hash).count();
        if self.have_revisions_differed || !differing.iter().any(|(_, other)| count(other.hash) >= quorum) {
            return Finding::OthersDiffer(ids);
        }
        let is_confirmed = own.revision > *self.differed_at.get_or_insert(own.revision);
        if is_confirmed { Finding::Wrong(ids) } else { Finding::Suspicious(ids) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn member_hash(revision: i64, compact_revision: i64, hash: u32) -> MemberHash {
        MemberHash { revision, compact_revision, hash }
    }

    #[test]
    fn the_member_that_differs_from_the_leader_is_corrupt() {
        // Reference: `tests/data/reference/limits.md`, section 12
        let (own, before, after) = (1, member_hash(10, 5, 7), member_hash(12, 5, 9));
        let corrupt = |others: &[(u64, MemberHash)]| find_corrupt_member(own, before, after, others);
        assert_eq!(corrupt(&[]), None);
        assert_eq!(
            corrupt(&[(2, member_hash(11, 5, 7)), (3, member_hash(9, 4, 8))]),
            None,
            "hashes after different compactions are not compared"
        );
        assert_eq!(corrupt(&[(2, member_hash(10, 5, 7)), (3, member_hash(10, 5, 8))]), Some(3));
        assert_eq!(corrupt(&[(2, member_hash(13, 5, 7))]), Some(2), "ahead of the leader");
        assert_eq!(corrupt(&[(2, member_hash(12, 6, 7))]), Some(2), "compacted further than the leader");
    }

    #[test]
    fn a_leader_whose_hash_changes_without_a_write_is_corrupt() {
        let same = member_hash(10, 5, 7);
        assert_eq!(find_corrupt_member(1, same, member_hash(10, 5, 8), &[(2, same)]), Some(1));
        assert_eq!(find_corrupt_member(1, same, member_hash(11, 5, 8), &[(2, same)]), None, "there was a write");
    }

    #[test]
    fn members_whose_compaction_hash_is_in_the_minority_are_corrupt() {
        // Reference: `tests/data/reference/limits.md`, section 12
        use HashComparison::{Corrupt, Equal, Unknown};
        let compare = |others: &[(u64, Option<u32>)]| compare_compaction_hashes((1, 7), others);
        assert_eq!(compare(&[]), Unknown);
        assert_eq!(compare(&[(2, Some(7)), (3, Some(7))]), Equal);
        assert_eq!(compare(&[(2, Some(7)), (3, None)]), Unknown);
        assert_eq!(compare(&[(2, Some(7)), (3, Some(8))]), Corrupt(vec![3]));
        assert_eq!(compare(&[(2, Some(8)), (3, Some(8))]), Corrupt(vec![1]), "the leader itself");
        assert_eq!(compare(&[(2, Some(8)), (3, Some(7)), (4, Some(9)), (5, Some(7))]), Corrupt(vec![2, 4]));
        assert_eq!(compare(&[(2, Some(8)), (3, None)]), Corrupt(vec![0]), "one of three is no majority");
        assert_eq!(compare(&[(2, Some(8)), (3, Some(9))]), Corrupt(vec![0]));
        assert_eq!(compare(&[(2, Some(8))]), Corrupt(vec![0]));
    }

    #[test]
    fn a_member_is_wrong_if_it_differs_from_a_quorum_twice() {
        use Finding::{Equal, OthersDiffer, Suspicious, Unknown, Wrong};
        /// Judges a member with the hash 7 after the compaction at 5. The others have the ids 2, 3 and so on. Each has
        /// a compact revision and a hash.
        fn check(is_voter: bool, others: &[Option<(i64, u32)>], expected: [Finding; 2]) {
            let answers: Vec<_> = (2..)
                .zip(others)
                .map(|(id, answer)| (id, answer.map(|(compacted, hash)| member_hash(0, compacted, hash))))
                .collect();
            let mut own_data = OwnDataCheck::default();
            let findings = [10, 11].map(|revision| own_data.judge(member_hash(revision, 5, 7), is_voter, &answers));
            assert_eq!(findings, expected, "{is_voter} {others:?}");
        }
        let (same, other, third) = (Some((5, 7)), Some((5, 8)), Some((5, 9)));
        check(true, &[same, same], [Equal, Equal]);
        check(true, &[same, None], [Equal, Equal]);
        check(true, &[None, None], [Unknown, Unknown]);
        check(true, &[], [Unknown, Unknown]);
        check(true, &[Some((6, 8)), Some((4, 8))], [Unknown, Unknown]); // other compactions
        check(true, &[other, other], [Suspicious(vec![2, 3]), Wrong(vec![2, 3])]);
        check(true, &[other, same], [OthersDiffer(vec![2]), OthersDiffer(vec![2])]);
        // Without a quorum of equal hashes, nobody ends.
        check(true, &[other, third], [OthersDiffer(vec![2, 3]), OthersDiffer(vec![2, 3])]);
        check(true, &[other, None], [OthersDiffer(vec![2]), OthersDiffer(vec![2])]);
        check(true, &[other, Some((6, 8))], [OthersDiffer(vec![2]), OthersDiffer(vec![2])]);
        check(true, &[other], [OthersDiffer(vec![2]), OthersDiffer(vec![2])]);
        check(true, &[other, other, None], [OthersDiffer(vec![2, 3]), OthersDiffer(vec![2, 3])]); // two of four
        check(true, &[other, other, third, other], [Suspicious(vec![2, 3, 4, 5]), Wrong(vec![2, 3, 4, 5])]);
        // A learner is no part of the quorum.
        check(false, &[other], [Suspicious(vec![2]), Wrong(vec![2])]);
        check(false, &[other, same], [OthersDiffer(vec![2]), OthersDiffer(vec![2])]);
    }

    #[test]
    fn a_quorum_with_other_revisions_ends_nobody() {
        let mut own_data = OwnDataCheck::default();
        own_data.on_different_revisions();
        let mut judge = |revision, hash| {
            let other = Some(member_hash(revision, 5, hash));
            own_data.judge(member_hash(revision, 5, 7), true, &[(2, other), (3, other)])
        };
        assert!((10..20).all(|revision| judge(revision, 8) == Finding::OthersDiffer(vec![2, 3])));
        assert_eq!([judge(20, 7), judge(21, 8)], [Finding::Equal, Finding::Suspicious(vec![2, 3])]);
    }

    #[test]
    fn a_difference_must_be_confirmed_at_a_newer_revision() {
        let mut own_data = OwnDataCheck::default();
        let mut judge = |revision, other: Option<u32>| {
            let other = other.map(|hash| member_hash(revision, 5, hash));
            own_data.judge(member_hash(revision, 5, 7), true, &[(2, other), (3, other)])
        };
        assert_eq!(judge(10, Some(8)), Finding::Suspicious(vec![2, 3]));
        assert_eq!(judge(10, Some(8)), Finding::Suspicious(vec![2, 3]), "the same revision again");
        assert_eq!(judge(11, Some(7)), Finding::Equal);
        assert_eq!(judge(12, Some(8)), Finding::Suspicious(vec![2, 3]), "the first difference was no real one");
        assert_eq!(judge(13, None), Finding::Unknown);
        assert_eq!(judge(14, Some(8)), Finding::Wrong(vec![2, 3]));
    }
}
