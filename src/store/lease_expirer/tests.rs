//! Tests of the lease expirer's core. Codes such as L-17 name rules of etcd's behaviour in
//! `tests/data/reference/semantics.md`. `limits.md 8` is section 8 of the file `limits.md` in the same directory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{CHECKPOINT_INTERVAL_MS, LeaseExpirer, Renewal};
use crate::{
    lease::{LeaseSet, Leases, TTL_MAX},
    storage::WriteBatch,
};

const ELECTION_TIMEOUT_MS: u64 = 1_000;
const REQUEST_TIMEOUT_MS: u64 = 7_000;
const NO_LEASES: [i64; 0] = [];

fn leases_with(leases: &[(i64, i64)]) -> Leases {
    let mut state = Leases::new(2);
    for (id, ttl) in leases {
        state.grant(*id, *ttl, &mut WriteBatch::default()).unwrap();
    }
    state
}

fn leader_expirer(leases: &[(i64, i64)]) -> LeaseExpirer {
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, None);
    expirer.on_became_leader(0, &LeaseSet::default(), false);
    for (id, ttl) in leases {
        expirer.on_granted(*id, *ttl, 0);
    }
    expirer
}

fn renewed(ttl: i64) -> Renewal {
    Renewal::Renewed { ttl, clear_checkpoint: false }
}

#[test]
fn lease_expires_at_its_deadline_and_not_before() {
    // Reference: semantics.md L-17
    let mut expirer = leader_expirer(&[(1, 10), (2, 5)]);
    assert_eq!(expirer.next_tick_at(), Some(5_000));
    assert_eq!(expirer.tick(4_999), NO_LEASES);
    assert_eq!(expirer.tick(5_000), [2]);
    assert_eq!(expirer.tick(9_999), NO_LEASES);
    assert_eq!(expirer.tick(10_000), [1]);
}

#[test]
fn renewal_restores_the_full_ttl() {
    // Reference: semantics.md L-7, L-17, L-20, L-22
    let mut expirer = leader_expirer(&[(1, 10)]);
    assert_eq!(expirer.on_renew(1, 9_999), renewed(10));
    assert_eq!(expirer.tick(10_000), NO_LEASES);
    assert_eq!(expirer.remaining_ms(1, 10_000), Some(9_999));
    assert_eq!(expirer.next_tick_at(), Some(19_999));
    assert_eq!(expirer.tick(19_999), [1]);
    assert_eq!(expirer.remaining_ms(1, 21_000), Some(-1_001));
    assert_eq!(expirer.remaining_ms(2, 21_000), None);
}

#[test]
fn expired_lease_cannot_be_renewed() {
    // Reference: semantics.md L-8, L-9, L-33
    let mut expirer = leader_expirer(&[(1, 10)]);
    assert_eq!(expirer.on_renew(1, 10_000), Renewal::Expired, "expired, although not returned by tick yet");
    assert_eq!(expirer.tick(10_000), [1]);
    assert_eq!(expirer.on_renew(1, 10_001), Renewal::Expired);
    expirer.on_revoked(1);
    assert_eq!(expirer.on_renew(1, 10_002), Renewal::Unknown);
    expirer.on_granted(1, 3, 11_000);
    assert_eq!(expirer.on_renew(1, 11_001), renewed(3));
    assert_eq!(expirer.tick(14_000), NO_LEASES);
    assert_eq!(expirer.tick(14_001), [1]);
}

#[test]
fn lost_revocation_is_retried_after_the_request_timeout() {
    // Reference: semantics.md L-17, limits.md 8
    let mut expirer = leader_expirer(&[(1, 10)]);
    assert_eq!(expirer.tick(10_100), [1]);
    assert_eq!(expirer.next_tick_at(), Some(17_100));
    assert_eq!(expirer.tick(17_099), NO_LEASES);
    assert_eq!(expirer.on_renew(1, 17_099), Renewal::Expired);
    assert_eq!(expirer.tick(17_100), [1]);
    expirer.on_revoked(1);
    assert_eq!(expirer.next_tick_at(), None);
    assert_eq!(expirer.tick(99_999), NO_LEASES);
}

#[test]
fn stuck_revocations_do_not_block_others_forever() {
    // Reference: semantics.md H-42
    let mut expirer = leader_expirer(&[(1, 2), (2, 2), (3, 2)]);
    expirer.set_revoking_max(2);
    assert_eq!(expirer.tick(2_000), [1, 2]);
    assert_eq!(expirer.next_tick_at(), Some(9_000), "at the limit, the next action is a retry");
    assert_eq!(expirer.tick(9_000), [3, 1], "new revocations come before retries");
    expirer.on_revoked(3);
    assert_eq!(expirer.tick(9_001), [2]);
}

#[test]
fn only_the_leader_revokes_and_renews_leases() {
    // Reference: semantics.md L-16, L-19, L-27
    let mut expirer = leader_expirer(&[(1, 10), (2, 2)]);
    assert_eq!(expirer.tick(2_000), [2]);
    expirer.on_demoted();
    assert_eq!(expirer.on_renew(1, 3_000), Renewal::NotLeader);
    expirer.on_granted(3, 2, 3_000);
    assert_eq!(expirer.tick(u64::MAX / 2), NO_LEASES);
    assert_eq!((expirer.remaining_ms(1, 0), expirer.next_tick_at(), expirer.revoking_count()), (None, None, 0));
    let leases = leases_with(&[(1, 10), (2, 2), (3, 2)]);
    expirer.on_became_leader(50_000, leases.current_set(), false);
    assert_eq!(expirer.tick(52_999), NO_LEASES);
    assert_eq!(expirer.tick(53_000), [2, 3]);
    expirer.on_revoked(2);
    expirer.on_revoked(3);
    assert_eq!(expirer.tick(61_000), [1]);
}

#[test]
fn new_leader_gives_leases_their_full_ttl_or_the_time_of_their_checkpoint() {
    // Reference: semantics.md H-39, L-24, L-25, L-31
    let mut leases = leases_with(&[(1, 600), (2, 600), (3, 60)]);
    leases.checkpoint(2, 30, false, &mut WriteBatch::default()).unwrap();
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, None);
    expirer.on_became_leader(5_000, leases.current_set(), false);
    assert_eq!(expirer.ids_by_remaining_time(), [2, 3, 1]);
    assert_eq!(expirer.remaining_ms(1, 5_000), Some(601_000));
    assert_eq!(expirer.remaining_ms(2, 5_000), Some(31_000));
    // The renewal gives the lease its full TTL, so its checkpoint must be cleared. This is necessary even if
    // checkpoints are disabled. The second renewal need not clear it again.
    assert_eq!(expirer.on_renew(2, 6_000), Renewal::Renewed { ttl: 600, clear_checkpoint: true });
    assert_eq!(expirer.on_renew(2, 6_001), renewed(600));
}

#[test]
fn leases_outlive_the_renewals_of_a_former_leader() {
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, None);
    expirer.on_became_leader(5_000, leases_with(&[(1, 10), (2, 10)]).current_set(), true);
    expirer.on_granted(3, 10, 5_000);
    assert_eq!([2, 3].map(|id| expirer.on_renew(id, 5_100)), [renewed(10); 2]);
    assert_eq!(expirer.tick(15_100), [3], "the former leader does not know this lease");
    assert_eq!(expirer.tick(16_999), NO_LEASES);
    assert_eq!(expirer.tick(17_000), [1, 2]);
}

#[test]
fn late_notice_of_a_grant_does_not_shorten_a_lease() {
    let leases = leases_with(&[(1, 10)]);
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, None);
    expirer.on_became_leader(5_000, leases.current_set(), false);
    expirer.on_granted(1, 10, 5_010);
    assert_eq!(expirer.remaining_ms(1, 5_010), Some(10_990));
}

#[test]
fn first_renewal_after_an_election_can_shorten_the_deadline() {
    // A new leader adds the election timeout to all deadlines. A renewal does not.
    let leases = leases_with(&[(1, 10)]);
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, None);
    expirer.on_became_leader(0, leases.current_set(), false);
    assert_eq!(expirer.on_renew(1, 100), renewed(10));
    assert_eq!(expirer.next_tick_at(), Some(10_100));
    assert_eq!(expirer.tick(10_100), [1]);
}

#[test]
fn deadlines_are_spread_after_an_election() {
    // Reference: semantics.md L-26
    let many: Vec<(i64, i64)> = (1..=3_000).map(|id| (id, 10 + id % 2)).collect();
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, None);
    expirer.on_became_leader(0, leases_with(&many).current_set(), false);
    let ends: BTreeMap<i64, i64> = many.iter().map(|(id, _)| (*id, expirer.remaining_ms(*id, 0).unwrap())).collect();
    assert!(many.iter().all(|(id, ttl)| ends[id] >= ttl * 1000 + ELECTION_TIMEOUT_MS as i64));
    for second in 0..20 {
        let ending = ends.values().filter(|end| **end / 1000 == second).count();
        assert!(ending <= 751, "{ending} in second {second}");
    }
    // The first leases expire after 11 s. At 750 leases per second, all 3,000 leases need 4 s.
    assert!(*ends.values().max().unwrap() <= 11_000 + 4_100, "deadlines are spread no further than needed");

    let few: Vec<(i64, i64)> = (1..1_000).map(|id| (id, 10)).collect();
    expirer.on_became_leader(0, leases_with(&few).current_set(), false);
    assert!(few.iter().all(|(id, _)| expirer.remaining_ms(*id, 0) == Some(11_000)));
}

#[test]
fn leases_are_revoked_in_large_batches() {
    let many: Vec<(i64, i64)> = (1..=2_000).map(|id| (id, 10)).collect();
    let mut expirer = leader_expirer(&many);
    assert_eq!(expirer.tick(10_000).len(), 1_000);
    for id in 1..500 {
        expirer.on_revoked(id);
    }
    assert_eq!(expirer.tick(10_001), NO_LEASES);
    assert_eq!(expirer.next_tick_at(), Some(17_000), "more than half are in flight, so the next action is a retry");
    expirer.on_revoked(500);
    assert_eq!(expirer.next_tick_at(), Some(10_000));
    assert_eq!(expirer.tick(10_001).len(), 500);
}

#[test]
fn hundred_thousand_leases_expire_within_two_seconds() {
    // Reference: semantics.md G-12, L-17. In this test, a revocation is applied 20 ms after it was proposed.
    let many: Vec<(i64, i64)> = (1..=100_000).map(|id| (id, 10)).collect();
    let mut expirer = leader_expirer(&many);
    let mut proposals: VecDeque<(u64, i64)> = VecDeque::new();
    let mut revoked = BTreeSet::new();
    let mut now = 9_990;
    while revoked.len() < many.len() {
        now += 1;
        while proposals.front().is_some_and(|(proposed_at, _)| proposed_at + 20 <= now) {
            let (_, id) = proposals.pop_front().unwrap();
            expirer.on_revoked(id);
            assert!(revoked.insert(id), "each revocation is proposed once");
        }
        proposals.extend(expirer.tick(now).into_iter().map(|id| (now, id)));
        assert!(now >= 10_000 || proposals.is_empty());
        assert!(proposals.len() <= 1_000, "at most 1,000 in flight");
        assert!(now <= 12_100, "{} left", many.len() - revoked.len());
    }
    assert!(expirer.is_empty());
    assert_eq!(expirer.next_tick_at(), None);
}

#[test]
fn renewals_need_no_additional_memory() {
    // After a million renewals, the lease must still have only one timer and one entry in the queues.
    let mut expirer = leader_expirer(&[(1, 10)]);
    for now in 0..1_000_000 {
        assert_eq!(expirer.on_renew(1, now), renewed(10));
        if now % 1_000 == 0 {
            assert_eq!(expirer.tick(now), NO_LEASES);
        }
    }
    assert_eq!(expirer.timer_and_queue_len(), (1, 1));
    for round in 0..10_000 {
        expirer.on_granted(2, TTL_MAX, round);
        expirer.on_revoked(2);
    }
    assert_eq!(expirer.timer_and_queue_len(), (1, 1), "grants and revocations do not need more memory either");
}

#[test]
fn long_leases_are_checkpointed_unless_renewed() {
    // Reference: semantics.md L-31
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, Some(CHECKPOINT_INTERVAL_MS));
    expirer.on_became_leader(0, &LeaseSet::default(), false);
    expirer.on_granted(1, 3_600, 500);
    expirer.on_granted(2, 300, 500);
    expirer.on_granted(3, 3_600, 500);
    assert_eq!(expirer.on_renew(3, 200_500), renewed(3_600));
    assert_eq!(expirer.next_checkpoints(300_499), []);
    assert_eq!(checkpoints(&mut expirer, 300_700), [(1, 3_300)], "seconds are rounded up");
    assert_eq!(checkpoints(&mut expirer, 500_500), [(3, 3_300)]);
    assert_eq!(expirer.on_renew(3, 500_600), Renewal::Renewed { ttl: 3_600, clear_checkpoint: true });
    assert_eq!(checkpoints(&mut expirer, 600_700), [(1, 3_000)]);
    expirer.on_revoked(1);
    assert_eq!(checkpoints(&mut expirer, 800_599), []);
    expirer.on_demoted();
    assert_eq!(expirer.next_tick_at(), None);
}

fn checkpoints(expirer: &mut LeaseExpirer, now: u64) -> Vec<(i64, i64)> {
    expirer.next_checkpoints(now).into_iter().map(|c| (c.id, c.remaining_ttl)).collect()
}

#[test]
fn checkpoint_proposal_has_at_most_a_thousand_leases() {
    // Reference: limits.md 8
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, Some(CHECKPOINT_INTERVAL_MS));
    expirer.on_became_leader(0, &LeaseSet::default(), false);
    for id in 1..=2_500 {
        expirer.on_granted(id, 1_000, 0);
    }
    let batches: Vec<usize> = std::iter::repeat_with(|| expirer.next_checkpoints(300_000).len()).take(4).collect();
    assert_eq!(batches, [1_000, 1_000, 500, 0]);
}

/// Executes random grants, renewals, lost revocations and changes of leadership. No lease may be revoked before the
/// deadline that its client knows, and every expired lease must be revoked.
#[test]
fn no_lease_expires_early() {
    // Reference: semantics.md L-9, L-17, L-27
    for seed in 0..30 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut state = Leases::new(2);
        let mut expirer = leader_expirer(&[]);
        let mut leading = true;
        let mut client_deadlines: BTreeMap<i64, u64> = BTreeMap::new();
        let mut now = 0;
        for _ in 0..3_000 {
            now += rng.random_range(0..300);
            let id = rng.random_range(1..40);
            let batch = &mut WriteBatch::default();
            match rng.random_range(0..12) {
                0..3 => {
                    if let Ok(ttl) = state.grant(id, rng.random_range(2..30), batch) {
                        expirer.on_granted(id, ttl, now);
                        client_deadlines.insert(id, now + ttl as u64 * 1000);
                    }
                }
                3..9 => match expirer.on_renew(id, now) {
                    Renewal::Renewed { ttl, .. } => {
                        assert!(state.current_set().contains(id));
                        client_deadlines.insert(id, now + ttl as u64 * 1000);
                    }
                    Renewal::Expired => assert!(leading && client_deadlines[&id] <= now),
                    Renewal::Unknown => assert!(leading && !state.current_set().contains(id)),
                    Renewal::NotLeader => assert!(!leading),
                },
                9 if state.revoke(id, batch).is_ok() => expirer.on_revoked(id),
                9 => {}
                10 if rng.random_range(0..20) == 0 => {
                    leading = !leading;
                    if leading {
                        expirer.on_became_leader(now, state.current_set(), false);
                    } else {
                        expirer.on_demoted();
                    }
                }
                _ => {}
            }
            for id in expirer.tick(now) {
                assert!(leading && client_deadlines[&id] <= now, "seed {seed}: {id} expires early");
                if rng.random_range(0..4) != 0 {
                    state.revoke(id, &mut WriteBatch::default()).expect("the lease exists until it is revoked");
                    expirer.on_revoked(id);
                }
            }
            if leading {
                assert_eq!(expirer.len(), state.current_set().len());
            }
        }
        if !leading {
            expirer.on_became_leader(now, state.current_set(), false);
        }
        let mut expired_count = 0;
        let lease_count = state.current_set().len();
        while let Some(tick_at) = expirer.next_tick_at() {
            now = now.max(tick_at);
            for id in expirer.tick(now) {
                expirer.on_revoked(id);
                expired_count += 1;
            }
        }
        assert_eq!(expired_count, lease_count, "seed {seed}: all leases expire");
    }
}

#[test]
fn handlers_renew_without_the_expirer_until_the_deadline() {
    let mut leases = Leases::new(1);
    leases.grant(1, 10, &mut WriteBatch::default()).unwrap();
    let set = leases.current_set().clone();
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, None);
    expirer.on_became_leader(0, &set, false);
    assert_eq!(set.renew(1, 5_000), None, "the first renewal needs the expirer");
    assert_eq!(expirer.on_renew(1, 5_000), renewed(10));
    expirer.let_handlers_renew(1, set.deadline(1).unwrap());
    assert_eq!(set.renew(1, 9_000), Some(10));
    assert_eq!(expirer.remaining_ms(1, 9_000), Some(10_000));
    assert_eq!(expirer.tick(18_999), NO_LEASES);
    assert_eq!(set.renew(1, 19_000), None, "the lease has expired");
    assert_eq!(expirer.tick(19_000), [1]);
    assert_eq!(expirer.remaining_ms(1, 19_005), Some(-5), "its delay counts from the renewed deadline");
    assert_eq!(set.renew(1, 10_000), None, "a late request does not renew an expired lease");
    assert_eq!(expirer.on_renew(1, 19_000), Renewal::Expired);

    // When this member is no longer the leader, it must not renew leases.
    expirer.on_became_leader(20_000, &set, false);
    expirer.on_renew(1, 20_000);
    expirer.let_handlers_renew(1, set.deadline(1).unwrap());
    expirer.on_demoted();
    assert_eq!(set.renew(1, 20_001), None);
}

#[test]
fn expirer_does_not_undo_a_later_renewal_by_a_handler() {
    let mut leases = Leases::new(1);
    leases.grant(1, 10, &mut WriteBatch::default()).unwrap();
    let set = leases.current_set().clone();
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, None);
    expirer.on_became_leader(0, &set, false);
    // The expirer handles two renewals in one turn, so both have the same time. Between them, a handler renews the
    // lease directly, at a later time.
    expirer.on_renew(1, 5_000);
    expirer.let_handlers_renew(1, set.deadline(1).unwrap());
    assert_eq!(set.renew(1, 5_020), Some(10));
    expirer.on_renew(1, 5_000);
    expirer.let_handlers_renew(1, set.deadline(1).unwrap());
    assert_eq!(expirer.remaining_ms(1, 5_020), Some(10_000));
}

#[test]
fn only_the_expirer_renews_leases_with_checkpoints() {
    let mut leases = Leases::new(1);
    leases.grant(1, 3_600, &mut WriteBatch::default()).unwrap();
    let mut expirer = LeaseExpirer::new(ELECTION_TIMEOUT_MS, REQUEST_TIMEOUT_MS, Some(CHECKPOINT_INTERVAL_MS));
    expirer.on_became_leader(0, leases.current_set(), false);
    assert_eq!(expirer.on_renew(1, 5_000), renewed(3_600));
    expirer.let_handlers_renew(1, leases.current_set().deadline(1).unwrap());
    assert_eq!(leases.current_set().renew(1, 6_000), None);
}
