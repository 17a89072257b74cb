//! Tests of messages that a member must reject: proposals that it cannot apply, and messages that contradict its log.

use super::*;

#[test]
fn leader_refuses_proposals_that_it_cannot_apply() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    let before = cluster.nodes[&leader].core.current_state();
    let put = LoggedRequest { header: RequestHeader::default(), request: PutRequest::default().into(), mark: None };
    let valid_data = Bytes::from(put.encode(Version::own()));
    // Field 2000 is unknown to this version. It stands for a request type of a later version.
    let unknown_data = Bytes::from_static(b"\xa2\x06\x02\x08\x07\x82\x7d\x00");
    let unreadable_data = Bytes::from_static(b"\xff\xff");
    for data in [unknown_data, unreadable_data] {
        let entry = |data: &Bytes| raftpb::Entry { data: Some(data.clone()), ..Default::default() };
        let proposal = raftpb::Message {
            r#type: Some(raftpb::MessageType::MsgProp.into()),
            to: Some(leader),
            from: Some(follower),
            entries: vec![entry(&valid_data), entry(&data)],
            ..Default::default()
        };
        let refusal = cluster.node(leader).core.step(proposal).unwrap_err();
        assert!(refusal.contains("cannot read or does not know"), "{refusal}");
    }
    cluster.run_ticks(5);
    cluster.assert_agreement();
    let after = cluster.nodes[&leader].core.current_state();
    assert_eq!(
        (after.term, after.last_index),
        (before.term, before.last_index + 2),
        "the valid requests are in the log"
    );
}

/// Returns the message of the panic that `action` must cause.
fn panic_message(action: impl FnOnce()) -> String {
    let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(action)).expect_err("it must panic");
    panic.downcast_ref::<String>().expect("a text").clone()
}

#[test]
fn member_that_lost_acknowledged_entries_panics_at_a_heartbeat_of_its_leader() {
    let (mut cluster, first) = Cluster::with_leader(3);
    let second = find_other_member(&cluster, first);
    cluster.node(first).core.transfer_leadership(second);
    cluster.run_ticks(2);
    let (leader, follower) = (cluster.wait_for_leader(), first);
    assert_eq!(leader, second);
    let now = cluster.nodes[&leader].core.current_state();
    let heartbeat = |to, from, term, commit| raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgHeartbeat.into()),
        to: Some(to),
        from: Some(from),
        term: Some(term),
        commit: Some(commit),
        ..Default::default()
    };
    // A heartbeat of an earlier term has no effect, and neither has a heartbeat to a leader.
    cluster.node(follower).core.step(heartbeat(follower, leader, now.term - 1, 1_000_000)).unwrap();
    cluster.node(leader).core.step(heartbeat(leader, follower, now.term, 1_000_000)).unwrap();
    cluster.node(follower).core.step(heartbeat(follower, leader, now.term, now.last_index)).unwrap();
    cluster.run_ticks(5);
    for term in [now.term, now.term + 1] {
        let heartbeat_beyond_log = heartbeat(follower, leader, term, now.last_index + 1);
        let text = panic_message(|| _ = cluster.node(follower).core.step(heartbeat_beyond_log));
        assert!(text.contains("Acknowledged entries were lost") && text.contains("add it as a new member"), "{text}");
        assert!(text.contains(&format!("entry {} ", now.last_index + 1)), "{text}");
    }
}

#[test]
fn member_with_a_wiped_disk_gets_no_entries_under_its_old_id() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    for i in 0..5 {
        cluster.propose(leader, &format!("k{i}"));
        cluster.run_until_idle();
    }
    cluster.run_ticks(2);
    // The follower restarts with an empty log, like a new member of a running cluster that learns the membership from
    // the log.
    cluster.nodes.insert(follower, new_node(follower, &[]));
    cluster.node(leader).core.on_unreachable(follower);
    // The follower rejects this entry, so the leader learns that the follower's log is empty. The leader must not send
    // the old entries again. Otherwise the follower would continue to run, although it has forgotten for whom it voted
    // and could vote twice in one term. Without the old entries, it notices the loss at the next heartbeat and stops.
    cluster.propose(leader, "more");
    cluster.run_until_idle();
    assert!(cluster.nodes[&follower].disk.is_empty());
    let text = panic_message(|| cluster.run_ticks(2));
    assert!(text.contains("Acknowledged entries were lost"), "{text}");
}

#[test]
fn entries_after_a_missing_one_are_refused() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = find_other_member(&cluster, leader);
    let now = cluster.nodes[&leader].core.current_state();
    let append = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgApp.into()),
        to: Some(follower),
        from: Some(leader),
        term: Some(now.term),
        index: Some(500),
        ..Default::default()
    };
    let entry = |index, term| raftpb::Entry { index: Some(index), term: Some(term), ..Default::default() };
    let next_append = raftpb::Message { index: Some(now.last_index), log_term: Some(now.term), ..append.clone() };
    for invalid in [
        append.clone(),
        raftpb::Message { commit: Some(400), ..append.clone() },
        raftpb::Message { entries: vec![entry(501, now.term)], commit: Some(501), ..append.clone() },
        raftpb::Message { entries: vec![entry(now.last_index + 1, 0)], commit: Some(400), ..next_append },
    ] {
        cluster.node(follower).core.step(invalid).unwrap_err();
    }
    // If the message contains the term of the previous entry, it is valid. The follower responds that it lacks the
    // previous entry.
    cluster.node(follower).core.step(raftpb::Message { log_term: Some(now.term), ..append }).unwrap();
    cluster.run_member(follower);
    let answer = cluster.network.pop().unwrap();
    assert!(answer.reject() && answer.reject_hint() == now.last_index);
    let id = cluster.propose(leader, "a");
    cluster.run_ticks(2);
    assert_eq!(cluster.outcome(id), Some(Ok(DONE)));
    assert!(cluster.nodes.values().all(|n| n.core.current_state().commit == now.last_index + 1));
    cluster.assert_agreement();
}

#[test]
fn follower_cannot_acknowledge_entries_that_were_never_sent() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let followers: Vec<u64> = cluster.nodes.keys().copied().filter(|id| *id != leader).collect();
    let now = cluster.nodes[&leader].core.current_state();
    cluster.isolate(leader);
    for index in [now.last_index + 1, 100, u64::MAX] {
        for from in [followers[0], followers[1], leader] {
            let response = raftpb::Message {
                r#type: Some(raftpb::MessageType::MsgAppResp.into()),
                to: Some(leader),
                from: Some(from),
                term: Some(now.term),
                index: Some(index),
                ..Default::default()
            };
            cluster.node(leader).core.step(response).unwrap_err();
        }
    }
    let id = cluster.propose(leader, "alone");
    cluster.run_until_idle();
    assert_eq!(cluster.outcome(id), None);
    assert_eq!(cluster.nodes[&leader].core.current_state().commit, now.commit);
}

#[test]
fn member_does_not_follow_a_leader_that_has_replaced_committed_entries() {
    let (mut cluster, member) = Cluster::with_leader(3);
    let other = find_other_member(&cluster, member);
    cluster.propose(member, "a");
    cluster.run_ticks(2);
    let now = cluster.nodes[&member].core.current_state();
    let append = |term, entry_term| raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgApp.into()),
        to: Some(member),
        from: Some(other),
        term: Some(term),
        index: Some(now.commit - 1),
        log_term: Some(now.term),
        entries: vec![raftpb::Entry { index: Some(now.commit), term: Some(entry_term), ..Default::default() }],
        ..Default::default()
    };
    let core = &mut cluster.node(member).core;
    core.step(append(now.term + 1, now.term)).expect("the same entry again");
    core.step(append(now.term + 1, now.term + 1)).unwrap_err();
    core.step(append(now.term + 1, now.term)).expect_err("later messages are ignored, too");
    let after = core.current_state();
    assert_eq!((after.lost_by_cluster, after.leader, after.last_index), (Some(now.commit), 0, now.last_index));
}
