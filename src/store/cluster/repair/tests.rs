use super::*;
use crate::storage::{MemStorage, Storage, WriteBatch};

const STANDBY: u64 = 8;
/// A learner that an operator has added.
const LEARNER: u64 = 9;
/// More ticks than the 600 s of `--replace-after`.
const GONE: u64 = 6_001;
const COMMIT: u64 = 100;

fn urls(id: u64) -> Vec<String> {
    vec![format!("http://h:{id}")]
}

fn started(id: u64, is_learner: bool) -> Member {
    Member {
        id,
        peer_urls: urls(id),
        is_learner,
        name: format!("m{id}"),
        client_urls: urls(id + 100),
        is_standby: false,
    }
}

fn connection(id: u64) -> Connection {
    Connection { is_standby: id == STANDBY, ..Connection::default() }
}

/// A member list and its store.
#[derive(Default)]
struct Cluster {
    members: Members,
    store: MemStorage,
}

impl Cluster {
    fn new(voters: u64, learners: &[u64]) -> Self {
        let mut cluster = Self::default();
        (1..=voters).for_each(|id| cluster.apply(Change::Add(started(id, false))));
        learners.iter().for_each(|id| cluster.apply(Change::Add(started(*id, true))));
        cluster
    }

    /// Applies a change as it comes from the log, and checks that a restart has the same result.
    fn apply(&mut self, change: Change) {
        let mut batch = WriteBatch::default();
        assert_eq!(Change::decode(&change.encode(1)).unwrap(), change);
        self.members.apply(change, 2, &mut batch).unwrap();
        self.store.commit(batch).unwrap();
        assert_eq!(Members::load(&self.store).unwrap(), self.members);
    }

    fn replace(&mut self, id: u64) {
        let replacement = Replacement::of(self.members.get(id).unwrap(), &self.members, String::new(), 0);
        self.apply(Change::Replace(replacement));
    }

    /// Returns the state of member 1 as the leader. `unusual` has the id, the matched index and the silent ticks of the
    /// followers that are not healthy.
    fn leader(&self, unusual: &[(u64, u64, u64)]) -> Leader {
        let followers = self.members.iter().filter(|member| member.id != 1).map(|member| {
            let found = unusual.iter().find(|(id, ..)| *id == member.id);
            let (id, matched, silent_ticks) = found.copied().unwrap_or((member.id, COMMIT, 0));
            Follower { id, matched, silent_ticks, stalled_ticks: 0 }
        });
        Leader { id: 1, term: 2, commit: COMMIT, followers: followers.collect() }
    }

    fn decide_with(&self, replace_after_ms: u64, unusual: &[(u64, u64, u64)]) -> Option<Change> {
        let mut repair = Repair::new(100, 10, replace_after_ms);
        let mut decide = || repair.next_change(&self.leader(unusual), &self.members, connection, 7);
        assert_eq!(decide(), None, "the first observation does not show who has caught up");
        decide()
    }

    fn decide(&self, unusual: &[(u64, u64, u64)]) -> Option<Change> {
        self.decide_with(600_000, unusual)
    }
}

#[test]
fn a_gone_voter_is_removed_and_then_a_standby_is_promoted() {
    let mut cluster = Cluster::new(3, &[STANDBY, LEARNER]);
    assert_eq!(cluster.decide(&[]), None);
    assert_eq!(cluster.decide(&[(3, 5, GONE - 1)]), None);
    let removal = cluster.decide(&[(3, 5, GONE)]).unwrap();
    let (name, reason) = ("m3".to_owned(), "was gone for 600 s".to_owned());
    let expected = Replacement { id: 3, name, peer_urls: urls(3), reason, unix_secs: 7, voters_wanted: 3 };
    assert_eq!(removal, Change::Replace(expected));
    cluster.apply(removal);
    assert!(cluster.members.is_removed(3));
    assert_eq!(cluster.decide(&[]), Some(Change::Promote(STANDBY)));
    cluster.apply(Change::Promote(STANDBY));
    assert_eq!(cluster.members.missing_voters(), 0);
}

#[test]
fn no_voter_is_removed_without_a_standby_that_has_caught_up() {
    assert_eq!(Cluster::new(3, &[LEARNER]).decide(&[(3, 5, GONE)]), None);
    let cluster = Cluster::new(3, &[STANDBY]);
    assert_eq!(cluster.decide(&[(3, 5, GONE), (STANDBY, COMMIT - 1, 0)]), None);
    assert_eq!(cluster.decide(&[(3, 5, GONE), (STANDBY, COMMIT, 6)]), None);
}

#[test]
fn no_step_is_taken_without_a_live_quorum() {
    let mut cluster = Cluster::new(3, &[STANDBY]);
    assert_eq!(cluster.decide(&[(3, 5, GONE), (2, COMMIT, 6)]), None);
    assert_eq!(cluster.decide(&[(3, 5, GONE), (2, COMMIT - 1, 0)]), None);
    cluster = Cluster::new(5, &[STANDBY]);
    let two_gone = [(4, 5, GONE + 1), (5, 5, GONE)];
    assert_eq!(cluster.decide(&two_gone).map(|change| change.member_id()), Some(4));
    cluster.replace(4);
    assert_eq!(cluster.decide(&two_gone), Some(Change::Promote(STANDBY)), "one replacement at a time");
    assert_eq!(cluster.decide(&[(5, 5, GONE), (2, COMMIT, 6), (3, COMMIT, 6)]), None);
}

#[test]
fn some_absent_voters_are_never_replaced() {
    let mut cluster = Cluster::new(3, &[STANDBY]);
    assert_eq!(cluster.decide_with(0, &[(3, 5, GONE)]), None);
    assert_eq!(cluster.decide_with(1, &[(3, COMMIT, 10)]), None, "the shortest time is the election timeout");
    cluster.apply(Change::Add(Member { id: 4, peer_urls: urls(4), ..Member::default() }));
    assert_eq!(cluster.decide(&[(4, 0, GONE)]), None, "it has never started");
}

/// Returns the decisions about the voter 3, which responds but stores nothing. Each observation has its stalled ticks,
/// the progress of snapshots, and their failures.
fn decide_about_stalled<const N: usize>(replace_after_ms: u64, seen: [(u64, u64, u64); N]) -> [Option<String>; N] {
    let (cluster, mut repair) = (Cluster::new(3, &[STANDBY]), Repair::new(100, 10, replace_after_ms));
    seen.map(|(stalled_ticks, snapshot_progress, snapshot_failures)| {
        let mut leader = cluster.leader(&[(3, 5, 0)]);
        leader.followers[1].stalled_ticks = stalled_ticks;
        let connection = |id| Connection { snapshot_progress, snapshot_failures, ..connection(id) };
        match repair.next_change(&leader, &cluster.members, connection, 0)? {
            Change::Replace(Replacement { id: 3, reason, .. }) => Some(reason),
            other => panic!("unexpected change {other:?}"),
        }
    })
}

#[test]
fn a_voter_that_stores_nothing_is_gone_unless_a_snapshot_makes_progress() {
    let gone = || Some("stored nothing for 600 s".to_owned());
    assert_eq!(decide_about_stalled(600_000, [(0, 0, 0), (GONE - 1, 0, 0), (GONE, 0, 0)]), [None, None, gone()]);
    let slow_snapshot = [(0, 0, 0), (GONE, 1, 0), (2 * GONE, 2, 0), (3 * GONE - 1, 2, 0), (3 * GONE, 2, 0)];
    assert_eq!(decide_about_stalled(600_000, slow_snapshot), [None, None, None, None, gone()]);
    let failing_snapshots = [(0, 0, 7), (GONE, 1, 9), (GONE + 1, 2, 10), (2 * GONE, 3, 11)];
    assert_eq!(decide_about_stalled(600_000, failing_snapshots), [None, None, None, gone()]);
    let between_reports = decide_about_stalled(2_000, [(0, 0, 0), (10, 1, 0), (110, 1, 0), (111, 1, 0)]);
    assert_eq!(between_reports.map(|reason| reason.is_some()), [false, false, false, true]);
}

#[test]
fn a_stalled_voter_does_not_count_towards_the_quorum() {
    let (cluster, mut repair) = (Cluster::new(3, &[STANDBY]), Repair::new(100, 10, 600_000));
    let mut leader = cluster.leader(&[(3, 5, GONE)]);
    assert_eq!(repair.next_change(&leader, &cluster.members, connection, 0), None);
    (leader.commit, leader.followers[0].stalled_ticks) = (COMMIT + 1, 11);
    assert_eq!(repair.next_change(&leader, &cluster.members, connection, 0), None);
}

#[test]
fn a_dead_standby_is_removed_but_not_the_learner_of_an_operator() {
    let mut cluster = Cluster::new(3, &[LEARNER]);
    assert_eq!(cluster.decide(&[(LEARNER, 5, GONE)]), None);
    // This leader has never been connected to the standby.
    cluster.apply(Change::Add(Member { is_standby: true, ..started(7, true) }));
    assert_eq!(cluster.decide(&[(7, 5, GONE - 1)]), None);
    assert_eq!(cluster.decide(&[(7, 5, GONE), (2, COMMIT, 6), (3, COMMIT, 6)]), None);
    let removal = cluster.decide(&[(7, 5, GONE), (3, 5, GONE)]).unwrap();
    cluster.apply(removal);
    assert!(cluster.members.is_removed(7) && was_replaced(cluster.members.replacements(), &urls(7)));
    assert_eq!(cluster.members.missing_voters(), 0);
}

#[test]
fn a_successor_needs_a_free_place_or_a_standby_that_will_be_promoted() {
    let members = Cluster::new(3, &[STANDBY]).members;
    assert!(!has_place_for_successor(&members, 3, 1, |_| false));
    assert!(has_place_for_successor(&members, 3, 1, |_| true));
    assert!(has_place_for_successor(&members, 3, 2, |_| false));
    assert!(has_place_for_successor(&members, STANDBY, 1, |_| false));
    assert!(!has_place_for_successor(&Cluster::new(3, &[]).members, 3, 0, |_| true));
    assert!(!has_place_for_successor(&Cluster::new(3, &[STANDBY, LEARNER]).members, LEARNER, 1, |_| true));
}

#[test]
fn a_new_term_needs_a_new_observation() {
    let mut cluster = Cluster::new(3, &[STANDBY]);
    cluster.replace(3);
    let mut repair = Repair::new(100, 10, 0);
    let mut decide =
        |term| repair.next_change(&Leader { term, ..cluster.leader(&[]) }, &cluster.members, connection, 0);
    assert_eq!([2, 3, 3].map(&mut decide), [None, None, Some(Change::Promote(STANDBY))]);
}

#[test]
fn standbys_stay_learners_if_an_operator_shrinks_the_cluster() {
    let mut cluster = Cluster::new(5, &[STANDBY]);
    cluster.apply(Change::Remove(5));
    assert_eq!(cluster.decide(&[]), None);
    cluster.replace(4);
    assert_eq!(cluster.members.missing_voters(), 1);
    cluster.apply(Change::Remove(3));
    assert_eq!(cluster.decide(&[]), None);
}

#[test]
fn a_replaced_member_joins_as_a_standby_until_it_votes_again() {
    let mut cluster = Cluster::new(3, &[STANDBY]);
    let admit = |cluster: &Cluster, as_standby| admit(&cluster.members, &urls(3), as_standby, 1, 0);
    let Admission::Remove(removal) = admit(&cluster, false) else { panic!("the old member must be removed") };
    cluster.apply(removal);
    assert_eq!(admit(&cluster, false), Admission::OnlyAsStandby);
    assert_eq!(admit(&cluster, true), Admission::Refuse(Refusal::TooManyLearners));
    cluster.apply(Change::Promote(STANDBY));
    assert_eq!(admit(&cluster, true), Admission::AddLearner);
    cluster.apply(Change::Add(Member { id: 13, peer_urls: urls(3), is_learner: true, ..Member::default() }));
    assert_eq!(admit(&cluster, true), Admission::Listed);
    assert!(was_replaced(cluster.members.replacements(), &urls(3)));
    cluster.apply(Change::Promote(13));
    assert!(!was_replaced(cluster.members.replacements(), &urls(3)));
}

#[test]
fn a_replaced_member_that_an_operator_removes_can_join_as_a_voter() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.replace(3);
    cluster.apply(Change::Add(Member { id: 13, ..started(3, true) }));
    cluster.apply(Change::Remove(13));
    assert_eq!(admit(&cluster.members, &urls(3), false, 1, 0), Admission::AddLearner);
}

#[test]
fn a_recovery_leaves_one_voter_and_remembers_the_size() {
    for member_id in [2, STANDBY] {
        let mut cluster = Cluster::new(3, &[STANDBY, LEARNER]);
        let recovery = Recovery { member_id, standbys: vec![STANDBY], ..Recovery::default() };
        recovery.changes(&cluster.members).into_iter().for_each(|change| cluster.apply(change));
        assert_eq!(cluster.members.conf_state().voters, [member_id]);
        assert_eq!((cluster.members.len(), cluster.members.missing_voters()), (1, 2));
        assert!(was_replaced(cluster.members.replacements(), &urls(1)));
        assert!(!was_replaced(cluster.members.replacements(), &urls(LEARNER)), "it must not become a standby");
    }
}

#[test]
fn a_member_that_has_applied_its_removal_asks_nobody() {
    let mut cluster = Cluster::new(4, &[]);
    cluster.replace(3);
    cluster.apply(Change::Remove(4));
    let steps = [3, 4].map(|id| RemovalInquiry::default().next_step(id, &cluster.members));
    assert_eq!(steps, [AfterRemoval::ReturnAsStandby { reason: String::new() }, AfterRemoval::Stop]);
}

#[test]
fn a_removed_member_returns_only_if_another_one_has_its_record() {
    let members = Cluster::new(3, &[]).members;
    let record = |id| Some(vec![Replacement { id, reason: "was gone".to_owned(), ..Replacement::default() }]);
    let after = |rounds, answers: [Option<Vec<Replacement>>; 2]| {
        let mut inquiry = RemovalInquiry::default();
        (0..rounds).for_each(|_| inquiry.on_answers(answers.to_vec()));
        inquiry.next_step(3, &members)
    };
    assert_eq!(after(0, [None, None]), AfterRemoval::Ask { is_retry: false });
    assert_eq!(after(1, [None, record(3)]), AfterRemoval::ReturnAsStandby { reason: "was gone".to_owned() });
    assert_eq!(after(1, [Some(Vec::new()), record(7)]), AfterRemoval::Stop);
    assert_eq!(after(2, [None, record(7)]), AfterRemoval::Ask { is_retry: true });
    assert_eq!(after(3, [None, record(7)]), AfterRemoval::Stop);
}
