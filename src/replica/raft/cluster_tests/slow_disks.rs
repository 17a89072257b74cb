//! Tests of members whose disk stalls.

use super::*;

fn without_unsynced_bytes() -> (Cluster, u64) {
    let (mut cluster, leader) = Cluster::with_leader(3);
    cluster.nodes.values_mut().for_each(|node| node.core.unsynced_bytes_max = 0);
    (cluster, leader)
}

/// Returns a cluster, its leader, and a follower whose disk is stuck.
fn with_stuck_follower() -> (Cluster, u64, u64) {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    cluster.node(follower).is_disk_stuck = true;
    (cluster, leader, follower)
}

impl Cluster {
    /// Returns whether a write through `member` is answered without any tick.
    pub(super) fn writes_at_once(&mut self, member: u64, key: &str) -> bool {
        let id = self.propose(member, key);
        self.run_until_idle();
        self.outcome(id) == Some(Ok(DONE))
    }
}

#[test]
fn a_follower_with_a_stuck_disk_serves_more_writes_than_fit_in_a_window() {
    let (mut cluster, leader, follower) = with_stuck_follower();
    let durable = cluster.node(follower).core.durable_commit();
    for write in 0..1_200 {
        assert!(cluster.writes_at_once(follower, "a"), "write {write}");
    }
    // Only an empty append can tell the follower that this entry is committed.
    assert!(cluster.writes_at_once(leader, "b"));
    let newest = cluster.node(leader).applied_index;
    let mut read = cluster.read(follower);
    cluster.run_until_idle();
    assert_eq!((read.try_recv(), cluster.node(follower).applied_index), (Ok(Ok(newest)), newest));
    assert_eq!(cluster.node(follower).core.durable_commit(), durable);

    let node = cluster.node(follower);
    node.core.on_persisted(*node.pending_writes.back().unwrap(), &mut node.output);
    assert_eq!(node.output.messages.len(), 1, "one acknowledgement is enough");
    assert_eq!(node.core.durable_commit(), newest);
    cluster.assert_agreement();
}

#[test]
fn the_last_commit_index_is_written_at_the_next_tick() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    assert!(cluster.writes_at_once(leader, "a"));
    cluster.tick();
    for node in cluster.nodes.values_mut() {
        node.core.poll(node.applied_index, MailboxRoom { log: true, apply: 1 }, &mut node.output);
        let written = node.output.appends.iter().map(|append| (append.hard_state.unwrap().commit(), append.must_sync));
        assert_eq!(Vec::from_iter(written), [(node.applied_index, false)]);
    }
}

#[test]
fn a_leader_of_two_voters_does_not_mark_its_new_entries_as_committed() {
    let (mut cluster, leader) = Cluster::with_leader(2);
    cluster.propose(leader, "a");
    let node = cluster.node(leader);
    node.core.poll(node.applied_index, MailboxRoom { log: true, apply: 1 }, &mut node.output);
    let append = node.output.appends.last().unwrap();
    assert!(append.hard_state.unwrap_or_default().commit() < append.entries[0].index());
}

#[test]
fn nothing_is_committed_by_stuck_disks() {
    let (mut cluster, leader, follower) = with_stuck_follower();
    cluster.node(leader).is_disk_stuck = true;
    let commit = cluster.node(leader).core.current_state().commit;
    assert!(!cluster.writes_at_once(follower, "a"));
    cluster.run_ticks(5);
    assert!(cluster.nodes.values().all(|node| node.applied_index == commit));
}

#[test]
fn beyond_the_limit_a_follower_applies_nothing_but_still_forwards_proposals() {
    for limit in [0, 100_000] {
        let (mut cluster, leader, follower) = with_stuck_follower();
        cluster.node(follower).core.unsynced_bytes_max = limit;
        let key = "k".repeat(30_000);
        let answered = (0..50).filter(|_| cluster.writes_at_once(follower, &key)).count();
        assert_eq!(answered, limit / key.len());
        assert!(cluster.node(leader).applied_index > 50, "the others have got all proposals");
        cluster.node(follower).is_disk_stuck = false;
        cluster.run_ticks(5);
        assert_eq!(cluster.node(follower).acknowledged.len(), 50);
        cluster.assert_agreement();
    }
}

#[test]
fn a_membership_change_is_applied_only_when_it_is_durable() {
    let (mut cluster, leader, follower) = with_stuck_follower();
    assert!(cluster.writes_at_once(follower, "a"));
    let before = cluster.node(follower).applied_index;
    cluster.propose_change(leader, &Change::Update { id: leader, peer_urls: Vec::new() });
    cluster.run_ticks(1);
    assert!(!cluster.writes_at_once(follower, "b"));
    assert_eq!((cluster.node(follower).applied_index, cluster.node(leader).applied_index), (before, before + 2));
    cluster.node(follower).is_disk_stuck = false;
    cluster.run_ticks(1);
    assert_eq!(cluster.node(follower).applied_index, before + 2);
}

#[test]
fn entries_of_an_old_leader_do_not_make_their_indexes_durable() {
    let (mut cluster, old) = Cluster::with_leader(3);
    let durable = cluster.node(old).core.durable_commit();
    cluster.isolate(old);
    (0..5).for_each(|_| assert!(!cluster.writes_at_once(old, "lost")));
    cluster.run_ticks(40);
    let new = cluster.leader().filter(|new| *new != old).expect("a new leader");
    assert!(cluster.writes_at_once(new, "kept"));
    cluster.node(old).is_disk_stuck = true;
    cluster.blocked_links.clear();
    // The disk stores the new term, but none of the new entries.
    while cluster.node(old).applied_index == durable {
        let node = cluster.node(old);
        if let Some(number) = node.pending_writes.pop_front() {
            node.core.on_persisted(number, &mut node.output);
        }
        cluster.run_ticks(1);
    }
    assert_eq!(cluster.node(old).core.durable_commit(), durable);
    cluster.node(old).is_disk_stuck = false;
    cluster.run_ticks(1);
    assert_eq!(cluster.node(old).core.durable_commit(), cluster.node(new).applied_index);
    cluster.assert_agreement();
}

#[test]
fn a_leader_with_a_stuck_disk_serves_its_clients_for_minutes() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    cluster.node(leader).is_disk_stuck = true;
    for tick in 0..1_800 {
        assert!(cluster.writes_at_once(leader, "a"), "tick {tick}");
        cluster.run_ticks(1);
    }
    assert_eq!(cluster.leader(), Some(leader));
}

#[test]
fn a_leader_stays_if_all_disks_stall_whichever_begins_and_ends_first() {
    for (unsynced_bytes_max, head_start) in [(64 << 20, 0), (64 << 20, 30), (0, 0), (0, 5)] {
        let (mut cluster, leader) = Cluster::with_leader(3);
        let term = cluster.node(leader).core.current_state().term;
        let write_for = |cluster: &mut Cluster, ticks| {
            for _ in 0..ticks {
                cluster.propose(leader, "a");
                cluster.run_ticks(1);
            }
        };
        cluster.node(leader).core.unsynced_bytes_max = unsynced_bytes_max;
        cluster.node(leader).is_disk_stuck = true;
        write_for(&mut cluster, head_start);
        cluster.nodes.values_mut().for_each(|node| node.is_disk_stuck = true);
        write_for(&mut cluster, 140);
        let mut read = cluster.read(leader);
        cluster.run_until_idle();
        assert!(read.try_recv().unwrap().is_ok());
        for id in (1..=3).filter(|id| *id != leader).chain([leader]) {
            cluster.node(id).is_disk_stuck = false;
            write_for(&mut cluster, 3);
        }
        assert_eq!((cluster.leader(), cluster.node(leader).core.current_state().term), (Some(leader), term));
    }
}

#[test]
fn a_leader_whose_disk_the_quorum_needs_stays_until_its_queue_is_full() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    cluster.node(leader).is_disk_stuck = true;
    assert!(cluster.writes_at_once(leader, "a"));
    cluster.run_ticks(30);
    cluster.isolate(find_other_member(&cluster, leader));
    cluster.propose(leader, "b");
    cluster.run_ticks(100);
    assert_eq!(cluster.leader(), Some(leader));
    cluster.node(leader).are_mailboxes_full = true;
    cluster.run_ticks(13);
    assert_ne!(cluster.leader(), Some(leader));
}

#[test]
fn an_unanswered_probe_is_repeated_at_most_once_per_election_timeout() {
    let (mut cluster, leader, follower) = with_stuck_follower();
    (0..20).for_each(|_| assert!(cluster.writes_at_once(leader, "a")));
    cluster.node(leader).core.on_unreachable(follower);
    // The leader then needs this follower for its reads.
    cluster.isolate(6 - leader - follower);
    cluster.run_ticks(20);
    cluster.node(follower).received_entries = 0;
    for _ in 0..50 {
        let mut read = cluster.read(leader);
        cluster.run_ticks(1);
        assert!(read.try_recv().unwrap().is_ok());
    }
    assert_eq!(cluster.node(follower).received_entries, 5);
    cluster.node(follower).is_disk_stuck = false;
    assert!(cluster.writes_at_once(follower, "b"), "an answer ends the pause");
}

#[test]
fn a_leader_with_a_stuck_disk_hands_over_when_something_waits_for_it() {
    let reasons: [fn(&mut Cluster, u64); 3] = [
        |cluster, leader| _ = cluster.propose_change(leader, &Change::Update { id: leader, peer_urls: Vec::new() }),
        |cluster, leader| {
            cluster.node(leader).is_applier_stuck = true;
            cluster.propose(leader, "b");
        },
        |cluster, leader| {
            cluster.node(leader).core.unsynced_bytes_max = 1 << 20;
            cluster.propose(leader, &"b".repeat(600_000));
        },
    ];
    for (number, reason) in reasons.into_iter().enumerate() {
        let (mut cluster, leader) = Cluster::with_leader(3);
        cluster.node(leader).is_disk_stuck = true;
        assert!(cluster.writes_at_once(leader, "a"));
        cluster.run_ticks(30);
        assert_eq!(cluster.leader(), Some(leader));
        reason(&mut cluster, leader);
        cluster.run_ticks(13);
        assert_ne!(cluster.leader(), Some(leader), "reason {number}");
    }
}

#[test]
fn without_unsynced_bytes_a_leader_with_a_stuck_disk_steps_down() {
    let (mut cluster, leader) = without_unsynced_bytes();
    cluster.node(leader).is_disk_stuck = true;
    let id = cluster.propose(leader, "a");
    cluster.run_ticks(22);
    assert!(!cluster.nodes[&leader].core.current_state().is_leader);
    let next = (0..40).find_map(|_| {
        cluster.run_ticks(1);
        cluster.leader()
    });
    assert!(next.is_some_and(|next| next != leader));
    assert_ne!(cluster.outcome(id), Some(Err(Error::ProposalDropped)));
    // When its disk works again, the old leader becomes a follower.
    cluster.node(leader).is_disk_stuck = false;
    cluster.run_ticks(5);
    let id = cluster.propose(leader, "b");
    cluster.run_ticks(3);
    assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
    cluster.assert_agreement();
}

#[test]
fn without_unsynced_bytes_a_leader_hands_over_at_once_but_only_once_a_minute() {
    let (mut cluster, first) = without_unsynced_bytes();
    let mut hand_over = |leader| {
        cluster.node(leader).is_disk_stuck = true;
        let id = cluster.propose(leader, "a");
        cluster.run_ticks(13);
        let next = cluster.leader().expect("a leader, without waiting for an election timeout");
        cluster.node(leader).is_disk_stuck = false;
        cluster.run_ticks(3);
        (next, cluster.outcome(id))
    };
    let (second, outcome) = hand_over(first);
    assert!(second != first && outcome == Some(Ok(DONE)), "{outcome:?}");
    let (third, _) = hand_over(second);
    assert_ne!(third, second, "this member has not handed over before");
    // The first leader must not hand over again so soon.
    cluster.node(third).core.transfer_leadership(first);
    cluster.run_ticks(3);
    assert_eq!(cluster.leader(), Some(first));
    cluster.node(first).is_disk_stuck = true;
    cluster.propose(first, "b");
    cluster.run_ticks(13);
    assert_eq!(cluster.leader(), Some(first));
}

#[test]
fn leader_with_a_slow_disk_keeps_leading() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let before = cluster.nodes[&leader].core.current_state();
    cluster.node(leader).is_disk_stuck = true;
    for tick in 0..100 {
        // The test proposes more entries than the disk can write.
        cluster.propose(leader, "a");
        cluster.run_until_idle();
        let node = cluster.node(leader);
        if tick % 3 == 0
            && let Some(number) = node.pending_writes.pop_front()
        {
            node.core.on_persisted(number, &mut node.output);
        }
        cluster.run_ticks(1);
    }
    let now = cluster.nodes[&leader].core.current_state();
    assert_eq!((now.is_leader, now.term), (true, before.term));
}

#[test]
fn a_leader_with_a_stuck_disk_avoids_a_poor_successor_if_it_can() {
    for avoids_first in [false, true] {
        let (mut cluster, leader) = without_unsynced_bytes();
        let mut others = Vec::from_iter((1..=3).filter(|id| *id != leader));
        let avoided = others.remove(usize::from(!avoids_first));
        cluster.node(leader).core.rank_successors(vec![others[0], avoided]);
        cluster.node(leader).is_disk_stuck = true;
        cluster.propose(leader, "a");
        cluster.run_ticks(13);
        assert_eq!(cluster.leader(), Some(others[0]));
    }
}
