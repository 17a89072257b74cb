//! Early elections, and requests that are in flight when the leader is lost.

use super::*;

/// Returns a cluster whose members have measured their delays, its leader, and the followers.
fn warm_cluster(size: u64, change_options: impl Fn(&mut Options)) -> (Cluster, u64, Vec<u64>) {
    let mut cluster = Cluster::new(size);
    for (id, node) in &mut cluster.nodes {
        let mut options = options(*id);
        change_options(&mut options);
        node.core = Raft::new(options, Recovered { conf_state: node.core.conf_state(), ..Default::default() }).unwrap();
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

    /// Lets a random member run, or delivers the oldest message of a random link.
    fn random_step(&mut self, rng: &mut StdRng) {
        if self.network.is_empty() || rng.random_bool(0.4) {
            self.run_member(rng.random_range(1..=5));
            return;
        }
        let link = |message: &raftpb::Message| (message.from, message.to);
        let chosen = link(&self.network[rng.random_range(0..self.network.len())]);
        let oldest = self.network.iter().position(|message| link(message) == chosen).unwrap();
        let message = self.network.remove(oldest);
        self.deliver(message);
    }

    /// Whether all members follow a leader that can commit.
    fn accepts_writes(&mut self) -> bool {
        let members: Vec<u64> = self.nodes.keys().copied().collect();
        let writes: Vec<u64> = members.into_iter().map(|member| self.propose(member, "a")).collect();
        self.run_until_idle();
        writes.into_iter().all(|write| self.outcome(write) == Some(Ok(DONE)))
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
fn a_crash_is_handled_without_a_tick_in_any_order_of_messages() {
    for seed in 0..300 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (mut cluster, leader, mut followers) = warm_cluster(if seed % 3 == 0 { 3 } else { 5 }, |_| ());
        cluster.nodes.remove(&leader);
        while !followers.is_empty() {
            let follower = followers.swap_remove(rng.random_range(0..followers.len()));
            cluster.node(follower).core.on_connection_refused(leader);
            (0..rng.random_range(0..10)).for_each(|_| cluster.random_step(rng));
        }
        (0..300).for_each(|_| cluster.random_step(rng));
        assert!(cluster.accepts_writes(), "seed {seed}");
    }
}

#[test]
fn no_sequence_of_suspicions_leaves_the_cluster_without_a_leader() {
    for seed in 0..500 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let size = if seed % 2 == 0 { 3 } else { 5 };
        let (mut cluster, ..) = warm_cluster(size, |_| ());
        for _ in 0..rng.random_range(20..300) {
            let (now, member) = (cluster.now, cluster.node(rng.random_range(1..=size)));
            let state = member.core.current_state();
            match rng.random_range(0..20) {
                0 | 1 => member.core.on_connection_refused(state.leader),
                2 if state.is_leader => member.core.tick(now),
                _ => cluster.random_step(rng),
            }
        }
        // Two ticks, because the response to the first heartbeat may have a higher term, which ends the leadership.
        cluster.run_ticks(2);
        assert!(cluster.accepts_writes(), "seed {seed}");
    }
}

#[test]
fn a_leader_that_receives_nothing_steps_down_and_another_member_wins() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    cluster.blocked_links.extend(followers.iter().map(|follower| (*follower, leader)));
    cluster.propose(leader, "a");
    while cluster.leader().is_some() {
        cluster.run_ticks(1);
    }
    assert_eq!(cluster.node(leader).core.current_state().leader, 0);
    cluster.run_ticks(7);
    assert_eq!(cluster.leader(), Some(followers[0]));
}

#[test]
fn slow_disks_need_only_one_election() {
    for (size, sync_ticks, seed) in (0..20).flat_map(|seed| [(3, 9, seed), (5, 4, seed)]) {
        let (mut cluster, leader, followers) = warm_cluster(size, |options| options.seed += seed);
        let term = cluster.node(leader).core.current_state().term;
        cluster.nodes.values_mut().for_each(|node| node.is_disk_stuck = true);
        cluster.crash(leader, &followers);
        let mut waited: BTreeMap<u64, usize> = BTreeMap::new();
        for _ in 0..2 * sync_ticks + 2 {
            cluster.tick();
            for id in &followers {
                let (node, waited) = (cluster.node(*id), waited.entry(*id).or_default());
                *waited = if node.pending_writes.is_empty() { 0 } else { *waited + 1 };
                node.is_disk_stuck = !waited.is_multiple_of(sync_ticks);
                cluster.run_member(*id);
                cluster.node(*id).is_disk_stuck = true;
            }
            cluster.run_until_idle();
        }
        let new_term = cluster.leader().map(|id| cluster.node(id).core.current_state().term);
        assert_eq!(new_term, Some(term + 1), "{size} members, seed {seed}");
    }
}

#[test]
fn a_connection_that_breaks_while_the_leader_is_suspected_loses_no_write() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    cluster.isolate(followers[0]);
    let write = cluster.propose(followers[0], "a");
    cluster.run_ticks(6);
    cluster.node(followers[0]).core.on_unreachable(leader);
    cluster.blocked_links.clear();
    cluster.run_ticks(1);
    assert_eq!(cluster.outcome(write), Some(Ok(DONE)));
}

#[test]
fn nothing_is_repeated_to_a_leader_that_announces_no_version() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    let term = Some(cluster.node(leader).core.current_state().term + 1);
    let (r#type, from, to) = (Some(raftpb::MessageType::MsgHeartbeat as i32), Some(leader), Some(followers[0]));
    let heartbeat = raftpb::Message { r#type, from, to, term, reject_hint: Some(400), ..Default::default() };
    cluster.propose(followers[0], "a");
    for _ in 0..2 {
        cluster.deliver(heartbeat.clone());
        cluster.run_member(followers[0]);
        cluster.node(followers[0]).core.on_unreachable(leader);
    }
    assert_eq!(cluster.network.iter().filter(|message| message.r#type() == raftpb::MessageType::MsgProp).count(), 1);
}

#[test]
fn one_broken_link_causes_no_election() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    let before = cluster.node(followers[0]).core.current_state();
    cluster.blocked_links.insert((leader, followers[0]));
    cluster.node(followers[0]).core.on_connection_refused(leader);
    cluster.run_ticks(8);
    assert_eq!(cluster.node(followers[0]).core.current_state(), before);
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
fn early_elections_can_be_switched_off() {
    let (mut cluster, leader, followers) = warm_cluster(3, |options| options.early_elections = false);
    cluster.crash(leader, &followers);
    assert!(cluster.ticks_to_replace(leader) >= 10);
}

#[test]
fn a_read_round_confirms_the_leader_for_one_timeout_or_until_a_transfer() {
    // Reference: semantics.md L-11
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    let began_at = cluster.now;
    let _reads = [leader, followers[0]].map(|member| cluster.read(member));
    cluster.run_member(leader);
    cluster.now += Duration::from_millis(300);
    assert_eq!(cluster.node(leader).core.leads_until(), None);
    cluster.run_until_idle();
    assert_eq!(cluster.node(leader).core.leads_until(), Some(began_at + Duration::from_secs(1)));
    assert_eq!(cluster.node(followers[0]).core.leads_until(), None);
    cluster.node(leader).core.transfer_leadership(followers[0]);
    cluster.run_member(leader);
    assert_eq!(cluster.node(leader).core.leads_until(), None);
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
    assert!(!cluster.node(followers[0]).core.is_candidate());
}

#[test]
fn only_a_needless_election_makes_the_next_one_later() {
    for (ticks_away, next_ticks) in [(0, 8), (10, 4)] {
        let (mut cluster, leader, _) = warm_cluster(3, |_| ());
        assert_eq!(cluster.ticks_to_replace(leader), 4);
        cluster.run_ticks(ticks_away);
        cluster.blocked_links.clear();
        cluster.run_ticks(700);
        let leader = cluster.leader().unwrap();
        assert_eq!(cluster.ticks_to_replace(leader), next_ticks);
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
fn a_write_that_may_be_lost_with_its_connection_is_repeated_and_takes_effect_once() {
    for lost_copies in 0..3 {
        let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
        let write = cluster.propose(followers[0], "a");
        cluster.run_member(followers[0]);
        let late = cluster.network[0].clone();
        cluster.blocked_links.insert((followers[0], leader));
        for _ in 0..lost_copies {
            cluster.run_ticks(1);
            cluster.node(followers[0]).core.on_unreachable(leader);
        }
        cluster.blocked_links.clear();
        cluster.node(followers[0]).core.on_unreachable(leader);
        cluster.run_ticks(2);
        assert_eq!(cluster.outcome(write), Some(Ok(DONE)));
        cluster.deliver(late);
        cluster.run_until_idle();
        assert_eq!(cluster.applied_requests(leader), 1);
    }
}

#[test]
fn a_lost_read_is_repeated_at_the_next_tick() {
    let (mut cluster, _, followers) = warm_cluster(3, |_| ());
    let mut read = cluster.read(followers[0]);
    cluster.run_member(followers[0]);
    cluster.network.clear();
    cluster.run_ticks(1);
    assert!(matches!(read.try_recv(), Ok(Ok(_))));
}

#[test]
fn reads_succeed_even_if_a_round_trip_takes_six_ticks() {
    let (mut cluster, leader, followers) = warm_cluster(3, |options| options.adapts_timeout = false);
    let mut reads = [leader, followers[0]].map(|member| cluster.read(member));
    let mut on_their_way = VecDeque::from(vec![Vec::new(); 3]);
    for _ in 0..20 {
        cluster.tick();
        on_their_way.pop_front().unwrap().into_iter().for_each(|message| cluster.deliver(message));
        (1..=3).for_each(|member| _ = cluster.run_member(member));
        on_their_way.push_back(std::mem::take(&mut cluster.network));
    }
    assert!(reads.iter_mut().all(|read| matches!(read.try_recv(), Ok(Ok(_)))));
}

#[test]
fn a_lost_connection_repeats_no_membership_change_and_nothing_to_etcd() {
    for is_etcd in [false, true] {
        let etcd_members = if is_etcd { [1, 2, 3].into() } else { [].into() };
        let mut cluster = Cluster { etcd_members, ..Cluster::new(3) };
        let leader = cluster.wait_for_leader();
        let follower = find_other_member(&cluster, leader);
        _ = if is_etcd { cluster.propose(follower, "a") } else { cluster.propose_change(follower, &Change::Remove(9)) };
        cluster.run_member(follower);
        cluster.network.clear();
        cluster.node(follower).core.on_unreachable(leader);
        cluster.run_ticks(5);
        assert_eq!(cluster.applied_requests(leader), 0);
    }
}

#[test]
fn a_write_of_a_restarted_member_is_no_duplicate_even_with_the_same_request_id() {
    let (mut cluster, leader, followers) = warm_cluster(3, |_| ());
    for seed in [100, 200] {
        let node = cluster.node(followers[0]);
        let (state, entries) = (node.core.current_state(), node.disk.values().cloned().collect());
        let hard_state = raftpb::HardState { term: Some(state.term), vote: None, commit: Some(state.commit) };
        let (conf_state, applied) = (node.core.conf_state(), node.applied_index);
        let recovered = Recovered { entries, hard_state, conf_state, applied, ..Default::default() };
        node.core = Raft::new(Options { seed, ..options(followers[0]) }, recovered).unwrap();
        cluster.last_request_id = 0;
        cluster.propose(followers[0], "a");
        cluster.run_ticks(2);
    }
    assert_eq!(cluster.applied_requests(leader), 2);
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

#[test]
fn streams_end_three_and_a_half_election_timeouts_after_the_last_contact() {
    // Reference: semantics.md W-48
    for is_leader in [false, true] {
        let (mut cluster, leader) = Cluster::with_leader(3);
        let member = if is_leader { leader } else { find_other_member(&cluster, leader) };
        cluster.run_ticks(3);
        cluster.isolate(member);
        cluster.run_ticks(35);
        assert!(!cluster.node(member).core.has_lost_leader_for_long());
        cluster.run_ticks(1);
        assert!(cluster.node(member).core.has_lost_leader_for_long());
        cluster.blocked_links.clear();
        cluster.run_ticks(3);
        assert!(!cluster.node(member).core.has_lost_leader_for_long());
    }
}
