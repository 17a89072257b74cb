//! Tests of members that install a snapshot.

use super::*;

#[test]
fn membership_change_older_than_a_received_snapshot_is_ignored() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    let learner = Member { id: 4, peer_urls: vec!["http://h:4".to_owned()], is_learner: true, ..Member::default() };
    cluster.propose_change(leader, &Change::Add(learner));
    // Runs the cluster until the follower's applier has received the membership change, but has not reported it yet.
    let mut dispatched_index = None;
    for _ in 0..10 {
        for id in cluster.nodes.keys().copied().collect::<Vec<_>>() {
            if id != follower {
                cluster.run_member(id);
                continue;
            }
            let node = cluster.node(follower);
            node.core.poll(node.applied_index, MailboxRoom::UNLIMITED, &mut node.output);
            let written: Vec<u64> = node.output.appends.drain(..).map(|append| append.number).collect();
            written.into_iter().for_each(|number| node.core.on_persisted(number, &mut node.output));
            dispatched_index = dispatched_index.or(node.output.committed.drain(..).map(|entry| entry.index).last());
            let messages = std::mem::take(&mut node.output.messages);
            cluster.network.extend(messages);
        }
        let messages = std::mem::take(&mut cluster.network);
        messages.into_iter().for_each(|message| cluster.deliver(message));
        cluster.tick();
    }
    let index = dispatched_index.expect("the change was dispatched");

    // The follower receives a snapshot that is newer than the change. The snapshot's membership has no learner, because
    // the learner was removed again.
    let voters = vec![1, 2, 3];
    let term = cluster.nodes[&leader].core.current_state().term;
    let conf_state = raftpb::ConfState { voters: voters.clone(), ..Default::default() };
    let metadata = raftpb::SnapshotMetadata { conf_state: Some(conf_state), index: Some(1_000), term: Some(term) };
    let node = cluster.node(follower);
    let message = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgSnap.into()),
        to: Some(follower),
        from: Some(leader),
        term: Some(term),
        snapshot: Some(raftpb::Snapshot { data: Some(Bytes::new()), metadata: Some(metadata) }),
        ..Default::default()
    };
    node.core.step(message).unwrap();
    assert!(node.core.has_accepted_snapshot());
    let change = Some((raftpb::ConfChangeType::ConfChangeAddLearnerNode, 4));
    node.core.on_conf_changed(ConfChanged { index, change, answer: None }, &mut node.output);
    node.core.poll(index, MailboxRoom::UNLIMITED, &mut node.output);
    let mut used_membership = node.core.conf_state();
    used_membership.voters.sort_unstable();
    assert_eq!((used_membership.voters, used_membership.learners), (voters, vec![]));
}

#[test]
fn member_that_installs_a_snapshot_does_not_campaign() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    for i in 0..20 {
        cluster.propose(leader, &format!("k{i}"));
        cluster.run_until_idle();
    }
    let term = cluster.nodes[&leader].core.current_state().term;
    let conf_state = raftpb::ConfState { voters: vec![1, 2, 3], ..Default::default() };
    let metadata = raftpb::SnapshotMetadata { conf_state: Some(conf_state), index: Some(1_000), term: Some(term) };
    let message = |kind: raftpb::MessageType, snapshot| raftpb::Message {
        r#type: Some(kind.into()),
        to: Some(follower),
        from: Some(leader),
        term: Some(term),
        snapshot,
        ..Default::default()
    };
    let snapshot = raftpb::Snapshot { data: Some(Bytes::new()), metadata: Some(metadata) };
    let now = cluster.now;
    let node = cluster.node(follower);
    node.core.step(message(raftpb::MessageType::MsgSnap, Some(snapshot))).unwrap();
    assert!(node.core.has_accepted_snapshot());
    let applied = node.applied_index;
    node.core.poll(applied, MailboxRoom::UNLIMITED, &mut node.output);
    // The snapshot record is durable, the applier is still installing the snapshot, and the leader has failed.
    for tick in 0..100 {
        node.core.tick(now + Duration::from_millis(100 * tick));
        node.core.step(message(raftpb::MessageType::MsgTimeoutNow, None)).unwrap();
        node.core.poll(applied, MailboxRoom::UNLIMITED, &mut node.output);
        let written: Vec<u64> = node.output.appends.drain(..).map(|append| append.number).collect();
        written.into_iter().for_each(|number| node.core.on_persisted(number, &mut node.output));
    }
    assert_eq!(node.core.current_state().term, term);
    assert_eq!(node.output.install.map(|install| install.index), Some(1_000));
    node.core.on_installed(1_000);
    for tick in 100..150 {
        node.core.tick(now + Duration::from_millis(100 * tick));
        node.core.poll(1_000, MailboxRoom::UNLIMITED, &mut node.output);
    }
    let is_campaign = |m: &raftpb::Message| m.r#type() == raftpb::MessageType::MsgPreVote;
    assert!(node.output.messages.iter().any(is_campaign), "it campaigns once the snapshot is installed");
}

#[test]
fn only_the_result_of_the_newest_transfer_counts() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    cluster.isolate(follower);
    for i in 0..50 {
        cluster.propose(leader, &format!("k{i}"));
        cluster.run_until_idle();
    }
    let index = cluster.nodes[&leader].applied_index;
    cluster.node(leader).core.compact_log(index);
    cluster.blocked_links.clear();
    cluster.are_snapshots_lost = true;
    cluster.run_ticks(5);

    let core = &mut cluster.node(leader).core;
    let term = core.current_state().term;
    let mut state_after = |term, index, delivered| {
        core.on_snapshot_sent(SnapshotRequest { to: follower, term, index }, delivered);
        core.inspect().progress.iter().find(|progress| progress.id == follower).unwrap().state
    };
    for delivered in [false, true] {
        assert_eq!(state_after(term - 1, index, delivered), "StateSnapshot");
        assert_eq!(state_after(term, index - 1, delivered), "StateSnapshot");
    }
    assert_eq!(state_after(term, index, false), "StateProbe");
}
