//! Drives the core of the verifier as member 1 of a cluster with the voters 1, 2 and 3 and the learner 4.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use actd_kit::actor::{
    Actor, Turn,
    turn::{Event, Request},
};
use actd_replica::raft;
use actd_store::{
    apply::{View, ViewCell},
    cluster::{Change, Member},
    mvcc::hash::HashKv,
    storage::WriteBatch,
};
use futures_util::FutureExt;

use super::{
    consistency::MemberHash,
    core::{APPLY_DELAY, OWN_CHECK_INTERVAL_MIN},
    *,
};
use crate::metrics::Metrics;

const INTERVAL: Duration = Duration::from_secs(60);

/// Returns the verifier and its view, which has the hash 7 for compactions at the revisions 10 and 20.
fn new_verifier(leader_interval: Option<Duration>, is_leader: bool) -> (Verifier, ViewCell) {
    let mut view = View::empty();
    for id in 1..=4 {
        let member = Member { id, peer_urls: vec![format!("http://m{id}")], is_learner: id == 4, ..Member::default() };
        view.members.apply(Change::Add(member), 1, &mut WriteBatch::default()).unwrap();
    }
    for hash_revision in [10, 20] {
        Arc::make_mut(&mut view.kv).hashes.add(HashKv { hash: 7, compact_revision: 5, hash_revision });
    }
    let (view, status) = (ViewCell::new(view), Arc::new(raft::Status::default()));
    status.update(&raft::CurrentState { is_leader, ..status.read() }, Instant::now());
    let settings = Settings { member_id: 1, members_interval: leader_interval, compactions_interval: leader_interval };
    (Verifier::new(settings, view.clone(), status, Metrics::default()), view)
}

fn set_revision(cell: &ViewCell, revision: i64) {
    let mut view = View::clone(&cell.load());
    Arc::make_mut(&mut view.kv).revision = revision;
    cell.publish(Arc::new(view));
}

fn send(verifier: &mut Verifier, message: Message) -> Vec<Request<Verifier>> {
    let mut turn = Turn::new(Instant::now());
    verifier.on_message(message, &mut turn);
    turn.requests
}

/// Sends a message that must lead to one effect, and returns this effect.
fn effect_of(verifier: &mut Verifier, message: Message) -> Effect {
    let Ok([Request::Effect { effect, .. }]) = <[_; 1]>::try_from(send(verifier, message)) else { panic!("no effect") };
    effect
}

/// The timers for checks. Panics if there are other requests.
fn timers(requests: &[Request<Verifier>]) -> Vec<(Check, Duration)> {
    let timer = |request: &Request<Verifier>| match request {
        Request::Wait(Event::Delay(delay), Message::Due(check)) => (*check, *delay),
        _ => panic!("no timer for a check"),
    };
    requests.iter().map(timer).collect()
}

fn slow_hash(view: &ViewCell, took: Duration) -> SlowHash {
    let hash = HashKv { hash: 7, compact_revision: 5, hash_revision: view.load().kv.revision };
    SlowHash { hash, took, has_keys: true, members: view.load().members.clone() }
}

fn member_hash(revision: i64, hash: u32) -> MemberHash {
    MemberHash { revision, compact_revision: 5, hash }
}

/// Runs a check in which both other voters are at revision 30 and disagree with this member. Returns the last requests.
fn differ(verifier: &mut Verifier, view: &ViewCell, runs_etcd: bool, revisions_differ: bool) -> Vec<Request<Verifier>> {
    assert_eq!(effect_of(verifier, Message::Due(Check::OwnData)), Effect::HashSlowly);
    assert!(send(verifier, Message::Written).is_empty(), "one check at a time");
    let hashed = send(verifier, Message::Hashed(Ok(slow_hash(view, Duration::ZERO)))).pop();
    let Some(Request::Wait(Event::Delay(APPLY_DELAY), delay_ended)) = hashed else { panic!("no delay") };
    let Effect::AskVoters { own, voters, skips_etcd: false } = effect_of(verifier, delay_ended) else { panic!() };
    assert_eq!(voters.iter().map(|voter| voter.id).collect::<Vec<_>>(), [2, 3]);
    let answers = [2, 3].map(|id| VoterAnswer { id, hash: Some(member_hash(30, 8)), runs_etcd }).to_vec();
    let differences = Vec::from_iter(revisions_differ.then_some((2, -1)));
    send(verifier, Message::VotersAnswered { own, answers, differences })
}

#[test]
fn checks_of_etcd_replace_the_check_of_own_data() {
    let first_timers = |interval| {
        let mut turn = Turn::new(Instant::now());
        new_verifier(interval, false).0.on_start(&mut turn);
        let compares_revisions = |request: &Request<Verifier>| {
            matches!(
                request,
                Request::Wait(_, Message::RevisionsDue) | Request::Effect { effect: Effect::CompareRevisions, .. }
            )
        };
        let (for_revisions, others): (Vec<_>, Vec<_>) = turn.requests.into_iter().partition(compares_revisions);
        assert_eq!(for_revisions.len(), 2);
        timers(&others)
    };
    assert_eq!(first_timers(None), [(Check::OwnData, OWN_CHECK_INTERVAL_MIN)]);
    assert_eq!(first_timers(Some(INTERVAL)), [(Check::Members, INTERVAL), (Check::Compactions, INTERVAL)]);
}

#[test]
fn a_member_ends_after_a_difference_at_two_revisions() {
    let (mut verifier, view) = new_verifier(None, false);
    differ(&mut verifier, &view, false, false);
    let mut requests = differ(&mut verifier, &view, false, false);
    let Request::Wait(Event::Notice(mut write), Message::Written) = requests.remove(0) else { panic!("no notice") };
    assert!((&mut write).now_or_never().is_none());
    set_revision(&view, 30);
    assert!(write.now_or_never().is_some());
    assert!(matches!(differ(&mut verifier, &view, false, false)[..], [Request::Effect { effect: Effect::Exit, .. }]));
}

#[test]
fn different_revisions_and_etcd_members_that_are_behind_end_nobody() {
    for (runs_etcd, revisions_differ) in [(true, false), (false, true)] {
        let (mut verifier, view) = new_verifier(None, false);
        for revision in 31..34 {
            set_revision(&view, revision);
            let requests = differ(&mut verifier, &view, runs_etcd, revisions_differ && revision == 31);
            assert_eq!(timers(&requests), [(Check::OwnData, OWN_CHECK_INTERVAL_MIN)]);
        }
    }
}

#[test]
fn a_difference_of_revisions_counts_until_it_is_measured_again_or_its_member_is_gone() {
    for (measurements, is_spared) in
        [(&[(4, 5)][..], true), (&[(4, 5), (2, 0)], true), (&[(4, 5), (4, 0)], false), (&[(9, 5)], false)]
    {
        let (mut verifier, view) = new_verifier(None, false);
        for measurement in measurements {
            send(&mut verifier, Message::RevisionsCompared(vec![*measurement]));
        }
        send(&mut verifier, Message::RevisionsCompared(Vec::new()));
        differ(&mut verifier, &view, false, false);
        set_revision(&view, 30);
        let requests = differ(&mut verifier, &view, false, false);
        assert_eq!(
            matches!(requests[..], [Request::Effect { effect: Effect::Exit, .. }]),
            !is_spared,
            "{measurements:?}"
        );
    }
}

#[test]
fn slow_hashes_are_rare_and_spare_etcd() {
    let (mut verifier, view) = new_verifier(None, false);
    let own = slow_hash(&view, Duration::from_secs(1));
    let requests = send(&mut verifier, Message::Hashed(Ok(SlowHash { has_keys: false, ..own.clone() })));
    assert_eq!(timers(&requests), [(Check::OwnData, Duration::from_secs(400))]);
    assert!(matches!(effect_of(&mut verifier, Message::DelayEnded(own)), Effect::AskVoters { skips_etcd: true, .. }));
}

#[test]
fn only_the_leader_compares_members_and_raises_the_alarm() {
    let (mut follower, _) = new_verifier(Some(INTERVAL), false);
    assert_eq!(timers(&send(&mut follower, Message::Due(Check::Members))), [(Check::Members, INTERVAL)]);
    let (mut leader, _) = new_verifier(Some(INTERVAL), true);
    assert!(matches!(effect_of(&mut leader, Message::Due(Check::Members)), Effect::AskMembers(all) if all.len() == 3));
    let (same, other) = (member_hash(1, 7), member_hash(1, 8));
    let hashes = LeaderHashes { before: same, others: vec![(2, same), (4, other)], after: same };
    let alarm = effect_of(&mut leader, Message::MembersAnswered(Ok(hashes)));
    assert_eq!(alarm, Effect::RaiseAlarms(Check::Members, vec![4]));
    let requests = send(&mut leader, Message::Ended(Check::Members, Err("timeout".to_owned())));
    assert_eq!(timers(&requests), [(Check::Members, INTERVAL)]);
}

#[test]
fn compactions_are_compared_from_the_newest_down_to_an_equal_one() {
    let (mut leader, _) = new_verifier(Some(INTERVAL), true);
    // `hashes` are the answers of member 3, one for each compaction. Returns the compared revisions, and the last
    // request.
    let mut check = |hashes: &[Option<u32>]| {
        let (mut message, mut revisions) = (Message::Due(Check::Compactions), Vec::new());
        for hash in hashes {
            let Effect::AskForCompaction { own, .. } = effect_of(&mut leader, message) else { panic!() };
            revisions.push(own.hash_revision);
            let answers = vec![(2, Some(member_hash(30, 7))), (3, hash.map(|hash| member_hash(30, hash)))];
            message = Message::CompactionAnswered { own, answers };
        }
        (revisions, send(&mut leader, message))
    };
    for (hashes, expected) in [(&[None, Some(7)][..], &[20, 10][..]), (&[None][..], &[20][..])] {
        let (revisions, requests) = check(hashes);
        assert_eq!((&revisions[..], timers(&requests)), (expected, vec![(Check::Compactions, INTERVAL)]));
    }
    let (_, requests) = check(&[Some(8)]);
    assert!(matches!(&requests[..], [Request::Effect { effect: Effect::RaiseAlarms(_, ids), .. }] if *ids == [3]));
}
