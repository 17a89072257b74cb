//! Decides how a learner is added, so that all members get the same result although their `--max-learners` differs.
//!
//! In etcd, each member applies the addition with its own limit. If only one member refuses it, that member crashes at
//! the new learner's first entry, and again after each restart. So actd marks the entry with the proposer's limit,
//! which all appliers use. etcd would ignore the mark, so actd sets it only if all members understand it.

use super::{Change, Member, Members};

/// The default of `--max-learners`, and the fixed limit of etcd 3.4.
const ETCD_LEARNERS_MAX: usize = 1;

/// Whether another member understands marks, as far as this member knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkSupport {
    /// The member has reported that it understands marks. It uses `learners_max` for entries without a mark.
    UsesMarks { learners_max: usize },
    /// The member is connected, but has not reported that it understands marks. For example, it runs etcd.
    IgnoresMarks,
    /// The member has not been connected since this process started, or it runs etcd and is down.
    Unknown,
}

/// Returns which of the other members understand marks. Skips members that have never started, because they cannot be
/// asked yet, just like members that are added later.
pub fn mark_support<'a>(
    others: impl Iterator<Item = &'a Member>,
    support_of: impl Fn(u64) -> MarkSupport,
) -> Vec<MarkSupport> {
    let support_if_started = |member: &Member| {
        let support = support_of(member.id);
        (member.is_started() || support != MarkSupport::Unknown).then_some(support)
    };
    others.filter_map(support_if_started).collect()
}

/// Returns whether entries may be marked.
pub fn all_use_marks(others: &[MarkSupport]) -> bool {
    others.iter().all(|support| matches!(support, MarkSupport::UsesMarks { .. }))
}

/// How many learners the cluster may have after an addition that this member proposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LearnerLimit {
    pub max: usize,
    /// Whether `max` is lower than this member's own limit while another member's limit is unknown.
    pub is_provisional: bool,
    is_marked: bool,
}

impl LearnerLimit {
    /// `is_automatic` is false if an operator adds the learner. As in etcd, the operator is then responsible for the
    /// settings of the members that run etcd.
    pub fn new(own_max: usize, others: &[MarkSupport], is_automatic: bool) -> Self {
        if all_use_marks(others) {
            return Self { max: own_max, is_provisional: false, is_marked: true };
        }
        let reported = others.iter().filter_map(|support| match support {
            MarkSupport::UsesMarks { learners_max } => Some(*learners_max),
            MarkSupport::IgnoresMarks | MarkSupport::Unknown => None,
        });
        let known_max = reported.fold(own_max, usize::min);
        let is_uncertain = is_automatic || others.contains(&MarkSupport::Unknown);
        let max = if is_uncertain { known_max.min(ETCD_LEARNERS_MAX) } else { known_max };
        Self { max, is_provisional: is_uncertain && max < own_max, is_marked: false }
    }

    /// Returns the change that adds `learner`, or `None` if the limit is reached and the appliers cannot check it.
    pub fn add(&self, learner: Member, members: &Members) -> Option<Change> {
        if self.is_marked {
            // The appliers check the limit.
            Some(Change::AddWithLimit { learner, learners_max: self.max })
        } else {
            (members.learner_count() < self.max).then_some(Change::Add(learner))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MarkSupport::*, *};
    use crate::{cluster::Refusal, storage::WriteBatch};

    fn learner(id: u64) -> Member {
        Member { id, peer_urls: vec![format!("http://h:{id}")], is_learner: true, ..Member::default() }
    }

    #[test]
    fn a_marked_addition_has_the_same_effect_with_every_setting() {
        let limit = LearnerLimit::new(2, &[UsesMarks { learners_max: 1 }], true);
        for own_max in 0..4 {
            let mut members = Members::default();
            let results = [1, 2, 3].map(|id| {
                let logged = limit.add(learner(id), &members).unwrap().encode(id);
                members.apply(Change::decode(&logged).unwrap(), own_max, &mut WriteBatch::default())
            });
            assert_eq!(results, [Ok(()), Ok(()), Err(Refusal::TooManyLearners)]);
        }
    }

    #[test]
    fn an_addition_without_a_mark_stays_within_the_limits_of_all_members() {
        let actd = |learners_max| UsesMarks { learners_max };
        let max = |others: &[MarkSupport], is_automatic| {
            let limit = LearnerLimit::new(3, others, is_automatic);
            assert_eq!(limit.add(learner(1), &Members::default()), Some(Change::Add(learner(1))));
            (limit.max, limit.is_provisional)
        };
        assert_eq!(max(&[actd(3), IgnoresMarks], true), (1, true));
        assert_eq!(max(&[actd(3), IgnoresMarks], false), (3, false));
        assert_eq!(max(&[actd(2), IgnoresMarks], false), (2, false));
        assert_eq!(max(&[actd(3), Unknown], false), (1, true));
        // The limit rises to 3 if the unknown member later reports that it understands marks.
        assert_eq!(max(&[actd(1), Unknown], true), (1, true));
    }

    #[test]
    fn only_members_that_have_never_run_are_skipped() {
        let members = [learner(1), learner(2), Member { name: "m3".to_owned(), ..learner(3) }];
        assert_eq!(
            mark_support(members.iter(), |id| if id == 2 { IgnoresMarks } else { Unknown }),
            [IgnoresMarks, Unknown]
        );
    }
}
