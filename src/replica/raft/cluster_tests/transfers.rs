//! Transfers of the leadership at the same time as membership changes, as when several members leave.

use super::*;

#[test]
fn successor_takes_over_as_soon_as_it_has_applied_a_membership_change() {
    let (mut cluster, leader) = Cluster::with_leader(4);
    let successor = find_other_member(&cluster, leader);
    let removed = (1..=4).find(|id| ![leader, successor].contains(id)).unwrap();
    cluster.propose_change(leader, &Change::Remove(removed));
    cluster.node(successor).is_applier_stuck = true;
    cluster.run_until_idle();
    cluster.node(leader).core.transfer_leadership(successor);
    cluster.run_until_idle();
    assert_eq!(cluster.leader(), Some(leader));
    cluster.node(successor).is_applier_stuck = false;
    cluster.run_until_idle();
    assert_eq!(cluster.leader(), Some(successor));
}

#[test]
fn member_whose_removal_is_in_the_log_does_not_take_over() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let leaving = find_other_member(&cluster, leader);
    cluster.propose_change(leader, &Change::Remove(leaving));
    cluster.run_member(leader);
    cluster.node(leader).core.transfer_leadership(leaving);
    cluster.run_until_idle();
    let write = cluster.propose(leader, "a");
    cluster.run_until_idle();
    assert_eq!((cluster.leader(), cluster.outcome(write)), (Some(leader), Some(Ok(DONE))));
}

#[test]
fn new_leader_drops_its_own_removal_if_the_old_leader_sends_it_back() {
    let mut cluster = Cluster { etcd_members: [1, 2, 3].into(), ..Cluster::new(3) };
    let leader = cluster.wait_for_leader();
    let leaving = find_other_member(&cluster, leader);
    cluster.node(leader).core.transfer_leadership(leaving);
    let removal = cluster.propose_change(leaving, &Change::Remove(leaving));
    cluster.run_until_idle();
    assert_eq!((cluster.leader(), cluster.outcome(removal)), (Some(leaving), Some(Err(Error::ProposalDropped))));
}

#[test]
fn an_election_after_an_aborted_transfer_does_not_count_as_a_transfer() {
    let (mut cluster, leader) = Cluster::with_leader(4);
    let successor = find_other_member(&cluster, leader);
    let removed = (1..=4).find(|id| ![leader, successor].contains(id)).unwrap();
    cluster.propose_change(leader, &Change::Remove(removed));
    cluster.node(successor).is_applier_stuck = true;
    cluster.run_until_idle();
    cluster.node(leader).core.transfer_leadership(successor);
    cluster.run_ticks(15);
    cluster.node(successor).is_applier_stuck = false;
    cluster.run_until_idle();
    assert_eq!(cluster.leader(), Some(leader));

    // The old leader does not learn of this election, and may go on renewing leases.
    cluster.isolate(leader);
    let has_replaced_leader = |_| {
        cluster.tick();
        cluster.run_until_idle();
        ![0, leader].contains(&cluster.node(successor).core.current_state().leader)
    };
    assert!((0..200).any(has_replaced_leader));
    assert!(!cluster.node(successor).core.current_state().is_leadership_transferred);
}
