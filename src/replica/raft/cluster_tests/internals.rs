//! Tests for those direct changes of raft-rs's state that no other test would miss. The head of `raft` lists all of
//! them.

use raft::eraftpb as rs;
use raftpb::MessageType;

use super::*;
use crate::raft::{
    candidacy::{Candidacy, forget_leader},
    election::set_random_timeout,
    membership::tests::{member, new_leader},
    windows::{WINDOW_MESSAGES, Windows},
};

#[test]
fn a_follower_that_forgets_its_leader_keeps_its_vote_and_its_timer() {
    let raft = &mut member(&[1, 2, 3], &[]).raft;
    raft.become_follower(5, 2);
    raft.vote = 2;
    raft.tick();
    forget_leader(raft);
    assert_eq!((raft.leader_id, raft.term, raft.vote, raft.election_elapsed), (0, 5, 2, 1));
}

#[test]
fn a_repeated_request_for_a_vote_equals_the_first() {
    let mut node = member(&[1, 2], &[]);
    node.campaign().unwrap();
    let first = std::mem::take(&mut node.raft.msgs);
    assert!(!Candidacy::new(&node.raft).must_ask(0, &mut node.raft));
    assert_eq!((first.len(), &node.raft.msgs), (1, &first));
}

#[test]
fn the_seed_decides_the_election_timeout() {
    let ticks_until_election = |seed| {
        let raft = &mut member(&[1, 2, 3], &[]).raft;
        set_random_timeout(raft, seed);
        (0..100).find(|_| raft.tick()).unwrap()
    };
    assert!((0..20).all(|seed| ticks_until_election(seed) == ticks_until_election(seed)));
}

#[test]
fn a_full_window_that_grows_sends_the_waiting_entries() {
    let mut node = new_leader(&[1, 2], &[]);
    node.raft.adjust_max_inflight_msgs(2, WINDOW_MESSAGES);
    node.raft.mut_prs().get_mut(2).unwrap().become_replicate();
    (0..=WINDOW_MESSAGES).for_each(|_| node.propose(Vec::new(), vec![1]).unwrap());
    let mut windows = Windows::default();
    node.raft.msgs.drain(..).for_each(|message| windows.on_sent(&message));
    windows.adjust(&mut node.raft, usize::MAX, 0, |_| true);
    let sent: Vec<_> = node.raft.msgs.iter().map(|message| (message.msg_type, message.entries.len())).collect();
    assert_eq!(sent, [(rs::MessageType::MsgAppend, 1)]);
}

#[test]
fn a_limited_window_bounds_the_bytes_and_survives_a_loss() {
    const LIMIT: usize = 100_000;
    for value_bytes in [10_000, 3 * LIMIT] {
        let (mut cluster, leader) = Cluster::with_leader(3);
        let follower = find_other_member(&cluster, leader);
        cluster.node(leader).core.windows.set_limits([(follower, LIMIT as u64)]);
        let key = "k".repeat(value_bytes);
        let fill_window = |cluster: &mut Cluster| {
            (0..30).for_each(|_| assert!(cluster.writes_at_once(leader, &key)));
            cluster.run_ticks(5);
            let flow = cluster.node(leader).core.flow_of(follower).unwrap();
            assert!(
                flow.is_at_limit && (LIMIT..LIMIT + value_bytes + 1_000).contains(&flow.unacknowledged_bytes),
                "{flow:?}"
            );
        };
        let catch_up = |cluster: &mut Cluster| {
            cluster.run_ticks(5);
            assert_eq!(cluster.nodes[&follower].applied_index, cluster.nodes[&leader].applied_index);
        };

        cluster.node(follower).is_disk_stuck = true;
        fill_window(&mut cluster);
        cluster.node(follower).is_disk_stuck = false;
        catch_up(&mut cluster);

        cluster.isolate(follower);
        fill_window(&mut cluster);
        cluster.blocked_links.clear();
        catch_up(&mut cluster);

        // Without the limit, a stuck follower gets and applies all entries again.
        cluster.node(follower).is_disk_stuck = true;
        fill_window(&mut cluster);
        cluster.node(leader).core.windows.set_limits([]);
        cluster.run_ticks(10);
        catch_up(&mut cluster);
    }
}

#[test]
fn messages_do_not_pile_up_while_the_wal_writer_is_full() {
    const REQUESTS: usize = 20_000;
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    cluster.node(follower).are_mailboxes_full = true;
    let outdated = raftpb::Message {
        r#type: Some(MessageType::MsgPreVote.into()),
        from: Some(leader),
        to: Some(follower),
        term: Some(cluster.node(leader).core.current_state().term),
        ..Default::default()
    };
    (0..REQUESTS).for_each(|_| cluster.node(follower).core.step(outdated.clone()).unwrap());
    cluster.run_member(follower);
    cluster.node(follower).are_mailboxes_full = false;
    cluster.run_member(follower);
    assert!((1..REQUESTS).contains(&cluster.network.len()), "{} responses", cluster.network.len());
}

#[test]
fn a_leader_with_a_stuck_disk_steps_down_if_its_successor_does_not_take_over() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let term = cluster.node(leader).core.current_state().term;
    cluster.node(leader).core.unsynced_bytes_max = 0;
    cluster.node(leader).is_disk_stuck = true;
    cluster.propose(leader, "a");
    let has_stepped_down = |_| {
        cluster.tick();
        for id in 1..=3 {
            cluster.run_member(id);
        }
        let messages = std::mem::take(&mut cluster.network).into_iter();
        messages
            .filter(|message| message.r#type() != MessageType::MsgTimeoutNow)
            .for_each(|message| cluster.deliver(message));
        cluster.leader().is_none()
    };
    assert!((0..40).any(has_stepped_down));
    assert_eq!(cluster.node(leader).core.current_state().term, term);
}
