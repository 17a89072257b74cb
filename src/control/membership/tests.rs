//! Tests of the core. They pass it messages, and look at the effects that it asks for.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use actd_client::pb::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use actd_kit::actor::{Actor, Turn, turn::Request};
use actd_replica::{
    peer::{MemberConnections, MemberReport, identity::Contact},
    raft::CurrentState,
};
use actd_store::{
    apply::{View, ViewCell},
    cluster::{
        Change, Member, Members, Version,
        identity::Identity,
        repair::{Follower, Leader, Repair},
    },
    storage::WriteBatch,
};

use super::*;

/// All other members are connected, know no identity, and are standbys if they are learners.
struct Connected {
    admitted: flume::Sender<u64>,
}

impl MemberConnections for Connected {
    fn admit(&self, id: u64) {
        self.admitted.send(id).unwrap();
    }

    fn connected_since(&self, _: u64) -> Option<Instant> {
        Some(Instant::now())
    }

    fn report(&self, _: u64) -> MemberReport {
        MemberReport { is_standby: true, identity: Some(Identity::default()), ..MemberReport::default() }
    }
}

fn member(id: u64, is_learner: bool) -> Member {
    let urls = vec![format!("http://m{id}")];
    Member { id, name: format!("m{id}"), peer_urls: urls.clone(), client_urls: urls, is_learner, ..Member::default() }
}

/// Member 1 of a cluster with the voters 2 and 3. It has applied an entry of term 2, and knows no leader.
struct Fixture {
    core: MembershipCore,
    /// The members that the transport was told to connect.
    admitted: flume::Receiver<u64>,
}

impl Fixture {
    fn new(is_learner: bool) -> Self {
        let view = ViewCell::new(View { applied_index: 10, applied_term: 2, ..View::empty() });
        let (admitted_tx, admitted) = flume::unbounded();
        let wiring = Wiring {
            view,
            raft_status: Arc::default(),
            connections: Arc::new(Connected { admitted: admitted_tx }),
            identity: Arc::default(),
            is_leaving: Arc::default(),
            removed: Arc::default(),
            final_state: Arc::default(),
            has_asked_stranger: Arc::default(),
            report_problems: Box::new(drop),
        };
        let settings = Settings { member_id: 1, joins_by_itself: true, spare_identity: 77, ..Settings::default() };
        let core = MembershipCore::new(settings, Repair::new(100, 10, 5_000), wiring, Instant::now());
        let fixture = Self { core, admitted };
        for member in [member(2, false), member(3, false), member(1, is_learner)] {
            fixture.apply(Change::Add(member));
        }
        fixture
    }

    fn change_view(&self, change: impl FnOnce(&mut View, &mut WriteBatch)) {
        let mut view = View::clone(&self.core.wiring.view.load());
        change(&mut view, &mut WriteBatch::default());
        self.core.wiring.view.publish(Arc::new(view));
    }

    fn apply(&self, change: Change) {
        self.change_view(|view, batch| view.members.apply(change, 1, batch).unwrap());
    }

    fn members(&self) -> Members {
        self.core.wiring.view.load().members.clone()
    }

    fn change_raft(&self, change: impl FnOnce(&mut CurrentState)) {
        let mut raft = self.core.wiring.raft_status.read();
        change(&mut raft);
        self.core.wiring.raft_status.update(&raft, Instant::now());
    }

    fn elect(&self, leader: u64, term: u64) {
        self.change_raft(|raft| (raft.leader, raft.term, raft.is_leader) = (leader, term, leader == 1));
    }

    fn turn(&mut self, act: impl FnOnce(&mut MembershipCore, &mut Turn<MembershipCore>)) -> Vec<Effect> {
        let mut turn = Turn::new(Instant::now());
        act(&mut self.core, &mut turn);
        let effects = turn.requests.into_iter().filter_map(|request| match request {
            Request::Effect { effect, .. } => Some(effect),
            Request::Wait(..) => None,
        });
        effects.collect()
    }

    fn send(&mut self, message: Message) -> Vec<Effect> {
        self.turn(|core, turn| core.on_message(message, turn))
    }

    fn join(&mut self) -> Vec<Effect> {
        self.turn(|core, turn| _ = core.on_control(Control::Joined, turn))
    }

    /// Reports a contact with a cluster that was recovered from this one with the entries up to `index`.
    fn contact_survivor(&mut self, index: u64, is_trusted: bool) -> Vec<Effect> {
        let identity = self.core.wiring.identity.load().recovered(8, index, 2);
        self.send(Message::Contact(Contact { url: "http://m2".to_owned(), identity, is_trusted }))
    }

    fn final_state(&self) -> Option<State> {
        self.core.wiring.final_state.get().copied()
    }
}

#[test]
fn a_learner_asks_for_its_promotion_until_it_votes() {
    let mut f = Fixture::new(true);
    f.elect(2, 2);
    assert_eq!(f.core.state(), State::Joining);
    assert!(matches!(&f.join()[..], [Effect::AskForPromotion { url, .. }] if url == "http://m2"));
    f.core.wiring.is_leaving.store(true, Relaxed);
    assert_eq!((f.send(Message::BecomeVoter).len(), f.core.state()), (0, State::Leaving));
    f.core.wiring.is_leaving.store(false, Relaxed);
    assert_eq!((f.send(Message::BecomeVoter).len(), f.core.state()), (1, State::Learner));
    f.apply(Change::Promote(1));
    assert_eq!((f.send(Message::BecomeVoter).len(), f.core.state()), (0, State::Voter));

    let mut f = Fixture::new(true);
    f.elect(2, 2);
    f.core.settings.is_standby = true;
    assert_eq!((f.join().len(), f.core.state()), (0, State::Standby));
}

#[test]
fn a_recovery_is_followed_only_if_it_has_all_committed_entries_after_raft_has_stopped() {
    for (commit, has_stopped, expected) in [
        (10, true, State::Removed { by_recovery: true }),
        (11, true, State::Restarting),
        (10, false, State::Restarting),
    ] {
        let mut f = Fixture::new(false);
        assert!(f.contact_survivor(9, true).is_empty() && f.contact_survivor(10, false).is_empty());
        assert!(matches!(f.contact_survivor(10, true)[..], [Effect::StopRaft]));
        assert!(f.contact_survivor(10, true).is_empty() && f.join().is_empty());
        assert!(f.send(Message::CheckRecoveryRequest).is_empty());
        assert_eq!(f.final_state(), None);
        f.change_raft(|raft| raft.commit = commit);
        f.send(Message::RaftStopped(has_stopped));
        assert_eq!(f.final_state(), Some(expected));
        assert_eq!(f.core.wiring.removed.initialized(), expected != State::Restarting);
    }
}

#[test]
fn a_request_to_recover_is_accepted_only_without_a_leader() {
    let mut f = Fixture::new(false);
    f.elect(2, 2);
    assert!(f.send(Message::CheckRecoveryRequest).is_empty());
    f.change_raft(|raft| (raft.leader, raft.last_index, raft.durable_index) = (0, 12, 9));
    assert!(f.send(Message::CheckRecoveryRequest).is_empty(), "the log is not synced");
    f.change_raft(|raft| raft.durable_index = 12);
    assert!(matches!(f.send(Message::CheckRecoveryRequest)[..], [Effect::AcceptRecoveryRequest { last_index: 12 }]));
    f.send(Message::RecoveryRequestChecked(Ok(true)));
    f.core.wiring.removed.set(()).unwrap();
    f.send(Message::Removed);
    assert_eq!((f.core.state(), f.final_state()), (State::Recovering, Some(State::Recovering)));
}

#[test]
fn a_removed_member_runs_no_job() {
    let mut f = Fixture::new(false);
    f.core.wiring.removed.set(()).unwrap();
    assert!(f.send(Message::CheckRecoveryRequest).is_empty());
    assert_eq!(f.final_state(), Some(State::Removed { by_recovery: false }));
}

#[test]
fn a_voter_is_replaced_only_in_the_term_of_the_inspection() {
    for (term_now, is_replaced) in [(2, true), (4, false)] {
        let mut f = Fixture::new(false);
        f.apply(Change::Add(member(4, true)));
        f.elect(1, 2);
        assert!(matches!(f.send(Message::Repair)[..], [Effect::InspectLeader]));
        let followers = [(2, 0), (3, 100), (4, 0)].map(|(id, silent_ticks)| Follower {
            id,
            matched: 10,
            silent_ticks,
            stalled_ticks: 0,
        });
        let leader = Leader { id: 1, term: 2, commit: 10, followers: followers.to_vec() };
        assert!(f.send(Message::LeaderInspected(Ok(Some(leader.clone())))).is_empty(), "one inspection is too few");
        f.elect(1, term_now);
        let effects = f.send(Message::LeaderInspected(Ok(Some(leader))));
        let replaces = matches!(&effects[..], [Effect::ChangeMembers { term: 2, change }] if change.member_id() == 3);
        assert_eq!((replaces, effects.is_empty()), (is_replaced, !is_replaced));
    }
}

#[test]
fn a_leader_chooses_an_identity_only_after_all_reports_and_a_read_in_the_same_term() {
    for (reporters, term_now, is_chosen) in [(&[2, 3][..], 2, true), (&[2], 2, false), (&[2, 3], 3, false)] {
        let mut f = Fixture::new(false);
        f.elect(1, 2);
        assert!(matches!(f.send(Message::FindIdentity)[..], [Effect::AskForReports]));
        let reports: BTreeMap<_, _> = reporters.iter().map(|id| (*id, f.core.wiring.connections.report(*id))).collect();
        assert!(matches!(f.send(Message::Reports(reports))[..], [Effect::ReadMembers]));
        f.elect(1, term_now);
        let effects = f.send(Message::MembersRead(Some(f.members())));
        assert_eq!(matches!(&effects[..], [Effect::SaveIdentity(new)] if new.random == 77), is_chosen);
    }
}

#[test]
fn only_addresses_of_former_members_are_called() {
    let mut f = Fixture::new(false);
    f.core.settings.initial_urls = vec!["http://m2".to_owned()];
    assert!(f.send(Message::CallFormerMembers).is_empty());
    f.apply(Change::Remove(2));
    let effects = f.send(Message::CallFormerMembers);
    assert!(matches!(&effects[..], [Effect::CallFormerMembers { urls, .. }] if *urls == ["http://m2"]));
}

#[test]
fn the_version_is_checked_once_at_a_time_by_a_leader_that_has_applied_its_term() {
    let mut f = Fixture::new(false);
    let releases = || Message::Releases(ReleaseCheck::Version { term: 2 }, vec![Some(Version::new(3, 7, 0)); 3]);
    f.elect(1, 2);
    assert!(matches!(f.send(Message::LeadershipChanged)[..], [Effect::AskForReleases(_)]));
    assert!(f.send(Message::CheckVersion).is_empty());
    assert!(matches!(f.send(releases())[..], [Effect::SetVersion { term: 2, .. }]));
    f.send(Message::VersionSet(2, Ok(())));
    assert_eq!(f.send(Message::CheckVersion).len(), 1);
    f.elect(1, 4);
    assert!(f.send(releases()).is_empty(), "the answers are from an earlier term");
    assert!(f.send(Message::LeadershipChanged).is_empty(), "no entry of the new term is applied");
}

#[test]
fn a_downgrade_ends_only_if_its_target_is_still_the_same() {
    let mut f = Fixture::new(false);
    let target = Version::new(3, 6, 0);
    let downgrade_to = |f: &Fixture, ver: &str| {
        f.change_view(|view, batch| {
            let version = ClusterVersionSetRequest { ver: ver.to_owned() };
            view.members.set_cluster_version(&version, Version::own(), batch).unwrap();
            view.members.set_downgrade(&DowngradeInfoSetRequest { enabled: true, ver: ver.to_owned() }, batch);
        });
    };
    let releases = |last| Message::Releases(ReleaseCheck::Downgrade { term: 2, target }, vec![Some(target), last]);
    f.core.settings.downgrade_check_interval = Duration::from_secs(5);
    f.elect(1, 2);
    assert!(f.send(Message::CheckDowngrade).is_empty());
    downgrade_to(&f, "3.6.0");
    assert!(matches!(f.send(Message::CheckDowngrade)[..], [Effect::AskForReleases(_)]));
    assert!(f.send(releases(None)).is_empty());
    assert!(matches!(f.send(releases(Some(target)))[..], [Effect::EndDowngrade { term: 2 }]));
    downgrade_to(&f, "3.5.0");
    assert!(f.send(releases(Some(target))).is_empty());
}

#[test]
fn with_v2_keys_a_new_member_is_connected_when_it_supports_them() {
    let mut f = Fixture::new(false);
    f.apply(Change::Add(Member { id: 4, peer_urls: vec!["http://m4".to_owned()], ..Member::default() }));
    assert!(f.send(Message::CheckV2Support).is_empty());
    let put = actd_store::v2::Request { method: "PUT".to_owned(), path: "/1/key".to_owned(), ..Default::default() };
    f.change_view(|view, batch| _ = Arc::make_mut(&mut view.v2).apply(&put, batch).unwrap());
    assert!(matches!(&f.send(Message::CheckV2Support)[..], [Effect::AskForV2Support(asked)] if asked.len() == 1));
    f.send(Message::V2Support(vec![(4, false)]));
    assert!(f.admitted.is_empty());
    f.send(Message::V2Support(vec![(4, true)]));
    assert_eq!(f.admitted.drain().collect::<Vec<_>>(), [4]);
    assert!(f.send(Message::CheckV2Support).is_empty());
}
