//! Tests of members whose disk or applier is too slow.

use super::*;

#[test]
fn leader_with_a_slow_applier_keeps_leading() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let term = cluster.nodes[&leader].core.current_state().term;
    cluster.propose(leader, "a");
    // From now on, the mailbox of the applier is full.
    for _ in 0..40 {
        cluster.tick();
        let node = cluster.node(leader);
        let applied = node.applied_index;
        node.core.poll(applied, MailboxRoom { log: true, apply: 0 }, &mut node.output);
        let written: Vec<_> = node.output.appends.drain(..).map(|append| append.number).collect();
        for number in written {
            node.core.on_persisted(number, &mut node.output);
        }
        assert!(node.output.committed.is_empty(), "the applier has no room");
        let messages = std::mem::take(&mut node.output.messages);
        messages.into_iter().for_each(|message| cluster.deliver(message));
        for id in cluster.nodes.keys().copied().filter(|id| *id != leader).collect::<Vec<_>>() {
            cluster.run_member(id);
        }
        let messages = std::mem::take(&mut cluster.network);
        messages.into_iter().for_each(|message| cluster.deliver(message));
    }
    let now = cluster.nodes[&leader].core.current_state();
    assert!(now.is_leader && now.term == term, "it must keep sending heartbeats");
    cluster.run_ticks(3);
    let applied: BTreeSet<u64> = cluster.nodes.values().map(|node| node.applied_index).collect();
    assert_eq!(applied.len(), 1, "all members must catch up: {applied:?}");
}

#[test]
fn follower_with_a_slow_disk_or_applier_limits_its_backlog() {
    for room in [MailboxRoom { log: false, apply: 1 }, MailboxRoom { log: true, apply: 0 }] {
        let Node { mut core, mut output, .. } = new_node(1, &[1, 2, 3]);
        let mut poll = |core: &mut Raft| {
            core.poll(0, room, &mut output);
            let written: Vec<u64> = output.appends.drain(..).map(|append| append.number).collect();
            written.into_iter().for_each(|number| core.on_persisted(number, &mut output));
            std::mem::take(&mut output.messages)
        };
        let message = |kind: raftpb::MessageType| raftpb::Message {
            r#type: Some(kind.into()),
            from: Some(2),
            to: Some(1),
            term: Some(1),
            ..Default::default()
        };
        let megabyte = Bytes::from(vec![0; 1 << 20]);
        let mut accepted = 0;
        for index in 1..=200 {
            let entry = raftpb::Entry {
                r#type: Some(raftpb::EntryType::EntryNormal.into()),
                term: Some(1),
                index: Some(index),
                data: Some(megabyte.clone()),
            };
            let append = raftpb::Message {
                log_term: Some(u64::from(index > 1)),
                index: Some(index - 1),
                commit: Some(index - 1),
                entries: vec![entry],
                ..message(raftpb::MessageType::MsgApp)
            };
            accepted += usize::from(core.step(append).is_ok());
            poll(&mut core);
        }
        assert!((60..70).contains(&accepted), "{accepted} MiB are accepted with {room:?}");
        core.step(message(raftpb::MessageType::MsgHeartbeat)).unwrap();
        let responses = poll(&mut core);
        let has_responded = responses.iter().any(|message| message.r#type() == raftpb::MessageType::MsgHeartbeatResp);
        // The member may respond only after its new term is durable. This needs room in the mailbox of the WAL writer,
        // but not in the mailbox of the applier.
        assert_eq!(has_responded, room.log, "only a full mailbox of the WAL writer may delay the response");
    }
}
