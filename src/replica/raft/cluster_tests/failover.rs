//! Early elections, and requests that are in flight when the leader is lost.

use super::*;

/// Returns a cluster whose members have measured their delays, its leader, and the followers.
fn warm_cluster(size: u64, change_options: impl Fn(&mut Options)) -> (Cluster, u64, Vec<u64>) {
    let mut cluster = Cluster::new(size);
    for (id, node) in &mut cluster.nodes {
        let mut options = options(*id);
        change_options(&mut options);
        node.core = Core::new(options, Recovered { conf_state: node.core.conf_state(), ..Default::default() }).unwrap();
    }
    let leader = cluster.wait_for_leader();
    cluster.run_ticks(25);
    (cluster, leader, (1..=size).filter(|id| *id != leader).collect())
}

impl Cluster {
    /// Ends a member, and lets the others notice it one after another.
    fn crash(&mut self, id: u64, others: &[u64]) {
        self.nodes.remove(&id);
        for other in others {
            self.node(*other).core.on_connection_refused(id);
            self.run_until_idle();
        }
    }

    /// Cuts the leader off, and returns the number of ticks until there is another one.
    fn ticks_to_replace(&mut self, leader: u64) -> usize {
        self.isolate(leader);
        let is_replaced = |_: &usize| {
            self.run_ticks(1);
            self.leader().is_some_and(|id| id != leader)
        };
        (1..100).find(is_replaced).unwrap()
    }

    fn applied_requests(&self, id: u64) -> usize {
        self.nodes[&id].applied.values().filter(|data| !data.is_empty()).count()
    }
}

#[test]
fn the_longest_log_wins_at_once_whoever_notices_the_crash_first() {
    for (longest, first) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
        cluster.blocked_links.insert((leader, followers[1 - longest]));
        cluster.propose(leader, "a");
        cluster.run_until_idle();
        cluster.crash(leader, &[followers[first], followers[1 - first]]);
        assert_eq!(cluster.leader(), Some(followers[longest]));
    }
}

#[test]
fn equal_candidates_do_not_split_the_votes() {
    let (mut cluster, leader, followers) = warm_cluster(5, |_| ());
    let term = cluster.node(leader).core.current_state().term;
    assert_eq!(cluster.ticks_to_replace(leader), 4);
    assert_eq!(cluster.leader(), Some(followers[0]));
    assert_eq!(cluster.node(followers[0]).core.current_state().term, term + 1);
}

#[test]
fn one_broken_link_causes_no_election() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    let before = cluster.node(followers[0]).core.current_state();
    cluster.blocked_links.insert((leader, followers[0]));
    cluster.node(followers[0]).core.on_connection_refused(leader);
    cluster.run_ticks(8);
    assert_eq!(cluster.node(followers[0]).core.current_state(), CurrentState { is_electing: true, ..before });
    cluster.run_ticks(8);
    assert_eq!(cluster.node(followers[0]).core.current_state(), CurrentState { leader: 0, ..before });
    cluster.blocked_links.clear();
    cluster.run_ticks(1);
    assert_eq!(cluster.node(followers[0]).core.current_state(), before);
}

#[test]
fn the_configured_timeout_applies_if_it_is_set_or_the_leader_runs_etcd() {
    for id in 1..=3 {
        let (mut cluster, leader, _) = warm_cluster(3, |options| options.adapts_timeout = options.id != id);
        assert!(cluster.ticks_to_replace(leader) >= 10, "member {id} has set the timeout");
    }
    let mut cluster = Cluster { etcd_members: [1, 2, 3].into(), ..Cluster::new(3) };
    let leader = cluster.wait_for_leader();
    cluster.etcd_members = [leader].into();
    cluster.run_ticks(25);
    assert!(cluster.ticks_to_replace(leader) >= 10);
}

#[test]
fn nothing_is_early_without_pre_votes() {
    let (mut cluster, leader, followers) = warm_cluster(3, |options| options.pre_vote = false);
    cluster.crash(leader, &followers);
    assert!(cluster.ticks_to_replace(leader) >= 10);
}

#[test]
fn etcd_gets_no_early_vote() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    cluster.etcd_members.insert(followers[0]);
    cluster.crash(leader, &followers);
    assert!(cluster.ticks_to_replace(leader) >= 10);
}

#[test]
fn paused_followers_do_not_suspect_the_leader() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    cluster.now += Duration::from_secs(5);
    cluster.run_until_idle();
    assert_eq!(cluster.leader(), Some(leader));
    assert!(!cluster.node(followers[0]).core.current_state().is_electing);
}

#[test]
fn only_a_needless_election_makes_the_next_one_later() {
    for (ticks_away, is_early) in [(0, false), (10, true)] {
        let (mut cluster, leader, _) = warm_cluster(3, |_| ());
        assert_eq!(cluster.ticks_to_replace(leader), 4);
        cluster.run_ticks(ticks_away);
        cluster.blocked_links.clear();
        cluster.run_ticks(700);
        let leader = cluster.leader().unwrap();
        assert_eq!(cluster.ticks_to_replace(leader) < 10, is_early);
    }
}

#[test]
fn a_removed_leader_is_replaced_at_once() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    cluster.propose_change(leader, &Change::Remove(leader));
    cluster.run_until_idle();
    assert_eq!(cluster.leader(), Some(followers[0]));
}

#[test]
fn requests_in_flight_succeed_once() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    // The first write reaches only the other follower, and the second not even the leader.
    cluster.blocked_links.insert((leader, followers[0]));
    let replicated = cluster.propose(followers[0], "a");
    cluster.run_until_idle();
    cluster.isolate(leader);
    let (lost, mut read) = (cluster.propose(followers[0], "b"), cluster.read(followers[0]));
    cluster.run_until_idle();
    cluster.crash(leader, &followers);
    assert_eq!([replicated, lost].map(|id| cluster.outcome(id)), [Some(Ok(DONE)), Some(Ok(DONE))]);
    assert!(matches!(read.try_recv(), Ok(Ok(_))));
    assert_eq!(cluster.applied_requests(followers[0]), 2);
}

#[test]
fn a_late_copy_is_dropped_even_if_its_leader_leads_again() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    let write = cluster.propose(followers[0], "a");
    cluster.run_member(followers[0]);
    let late = cluster.network.pop().unwrap();
    assert_eq!((late.r#type(), late.term), (raftpb::MessageType::MsgProp, None));
    for (from, to) in [(leader, followers[1]), (followers[1], leader)] {
        cluster.node(from).core.transfer_leadership(to);
        cluster.run_until_idle();
        cluster.deliver(late.clone());
        cluster.run_until_idle();
    }
    assert_eq!((cluster.outcome(write), cluster.applied_requests(leader)), (Some(Ok(DONE)), 1));
}

#[test]
fn decisions_of_a_leader_membership_changes_and_canceled_writes_are_not_repeated() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    cluster.isolate(leader);
    let required_leader_term = Some(cluster.node(leader).core.current_state().term);
    let (id, ticket) = cluster.new_ticket();
    let decision = Proposal { data: "x".into(), is_conf_change: false, id, required_leader_term, ticket };
    cluster.node(leader).core.propose(decision);
    let change = cluster.propose_change(followers[0], &Change::Remove(followers[1]));
    cluster.propose(followers[0], "canceled");
    cluster.answers.pop();
    cluster.ticks_to_replace(leader);
    cluster.blocked_links.clear();
    cluster.run_ticks(3);
    assert_eq!(cluster.outcome(id), Some(Err(Error::NotLeader)));
    assert_eq!(cluster.outcome(change), Some(Err(Error::LeaderChanged)));
    assert_eq!(cluster.applied_requests(leader), 0);
}

#[test]
fn a_write_to_etcd_times_out_one_election_timeout_after_the_new_term_began() {
    let mut cluster = Cluster { etcd_members: [1, 2, 3].into(), ..Cluster::new(3) };
    let leader = cluster.wait_for_leader();
    let follower = find_other_member(&cluster, leader);
    let write = cluster.propose(follower, "a");
    cluster.ticks_to_replace(leader);
    cluster.run_ticks(9);
    assert_eq!(cluster.outcome(write), None);
    cluster.run_ticks(1);
    assert_eq!((cluster.outcome(write), cluster.applied_requests(follower)), (Some(Err(Error::Timeout)), 0));
}

#[test]
fn a_membership_change_during_an_election_succeeds() {
    for caller in 0..2 {
        let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
        // The followers do not learn that this entry is committed.
        cluster.propose(leader, "a");
        cluster.deliver_messages();
        cluster.node(followers[caller]).core.on_unreachable(leader);
        let change = cluster.propose_change(followers[caller], &Change::Remove(leader));
        cluster.crash(leader, &followers);
        assert_eq!(cluster.outcome(change), Some(Ok(DONE)));
    }
}

#[test]
fn a_member_whose_store_stands_still_votes_but_is_no_candidate() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    cluster.node(followers[0]).is_applier_stuck = true;
    cluster.propose(leader, "a");
    cluster.run_ticks(12);
    cluster.crash(leader, &followers);
    assert_eq!(cluster.leader(), Some(followers[1]));
}

#[test]
fn the_election_starts_again_if_the_best_candidate_crashes() {
    // The candidate crashes after its request for pre-votes, or after that for votes.
    for message_rounds in [1, 3] {
        let (mut cluster, leader, followers) = warm_cluster(5, |_| ());
        cluster.nodes.remove(&leader);
        followers.iter().for_each(|id| cluster.node(*id).core.on_connection_refused(leader));
        for _ in 0..message_rounds {
            followers.iter().for_each(|id| _ = cluster.run_member(*id));
            std::mem::take(&mut cluster.network).into_iter().for_each(|message| cluster.deliver(message));
        }
        cluster.crash(followers[0], &followers[1..]);
        assert_eq!(cluster.leader(), Some(followers[1]));
    }
}
