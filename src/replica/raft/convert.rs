//! Converts between the message types of raft-rs and those of etcd. Only etcd's types are encoded and decoded. The
//! parser of raft-rs is never called, because a crafted message can crash it (RUSTSEC-2024-0437).

use std::collections::BTreeSet;

use actd_client::pb::raftpb;
use actd_store::request::log_format;
use prost::Message as _;
use raft::eraftpb::{self as rs, MessageType};

/// The numbers that etcd's log uses for the types of entries.
pub const ENTRY_TYPE_NORMAL: i32 = raftpb::EntryType::EntryNormal as i32;
pub const ENTRY_TYPE_CONF_CHANGE: i32 = raftpb::EntryType::EntryConfChange as i32;

pub(crate) fn entry_to_pb(entry: &rs::Entry) -> raftpb::Entry {
    raftpb::Entry {
        r#type: match entry.entry_type {
            rs::EntryType::EntryNormal => None,
            rs::EntryType::EntryConfChange => Some(ENTRY_TYPE_CONF_CHANGE),
            rs::EntryType::EntryConfChangeV2 => Some(raftpb::EntryType::EntryConfChangeV2 as i32),
        },
        term: Some(entry.term),
        index: Some(entry.index),
        data: if entry.data.is_empty() { None } else { Some(entry.data.clone()) },
    }
}

/// Returns `None` for an entry type that etcd never writes.
pub(crate) fn entry_from_pb(entry: &raftpb::Entry) -> Option<rs::Entry> {
    let entry_type = match entry.r#type.unwrap_or(ENTRY_TYPE_NORMAL) {
        ENTRY_TYPE_NORMAL => rs::EntryType::EntryNormal,
        ENTRY_TYPE_CONF_CHANGE => rs::EntryType::EntryConfChange,
        _ => return None,
    };
    Some(rs::Entry {
        entry_type,
        term: entry.term.unwrap_or(0),
        index: entry.index.unwrap_or(0),
        data: entry.data.clone().unwrap_or_default(),
        ..Default::default()
    })
}

/// Returns whether an entry is the removal of the member `id`.
pub(crate) fn removes(entry: &rs::Entry, id: u64) -> bool {
    if entry.entry_type != rs::EntryType::EntryConfChange {
        return false;
    }
    let Ok(change) = raftpb::ConfChange::decode(entry.data.clone()) else { return false };
    change.r#type() == raftpb::ConfChangeType::ConfChangeRemoveNode && change.node_id() == id
}

pub(crate) fn hard_state_to_pb(hs: &rs::HardState) -> raftpb::HardState {
    raftpb::HardState { term: Some(hs.term), vote: Some(hs.vote), commit: Some(hs.commit) }
}

pub(crate) fn hard_state_from_pb(hs: &raftpb::HardState) -> rs::HardState {
    rs::HardState {
        term: hs.term.unwrap_or(0),
        vote: hs.vote.unwrap_or(0),
        commit: hs.commit.unwrap_or(0),
        ..Default::default()
    }
}

pub(crate) fn conf_state_to_pb(cs: &rs::ConfState) -> raftpb::ConfState {
    raftpb::ConfState {
        voters: cs.voters.clone(),
        learners: cs.learners.clone(),
        voters_outgoing: cs.voters_outgoing.clone(),
        learners_next: cs.learners_next.clone(),
        auto_leave: Some(cs.auto_leave),
    }
}

/// Converts a membership change. The kinds are matched by name, because raft-rs and etcd use different numbers for
/// them. Returns `None` for an update of URLs, which has no effect in raft.
pub(crate) fn conf_change_from_pb(kind: raftpb::ConfChangeType, node_id: u64) -> Option<rs::ConfChangeV2> {
    let change_type = match kind {
        raftpb::ConfChangeType::ConfChangeAddNode => rs::ConfChangeType::AddNode,
        raftpb::ConfChangeType::ConfChangeRemoveNode => rs::ConfChangeType::RemoveNode,
        raftpb::ConfChangeType::ConfChangeAddLearnerNode => rs::ConfChangeType::AddLearnerNode,
        raftpb::ConfChangeType::ConfChangeUpdateNode => return None,
    };
    let change = rs::ConfChangeSingle { change_type, node_id, ..Default::default() };
    Some(rs::ConfChangeV2 { changes: vec![change].into(), ..Default::default() })
}

pub(crate) fn conf_state_from_pb(cs: &raftpb::ConfState) -> rs::ConfState {
    rs::ConfState { voters: cs.voters.clone(), learners: cs.learners.clone(), ..Default::default() }
}

/// Converts a message for another member. Fields with a default value are left out. Returns `None` if raft-rs uses this
/// message type only internally.
pub(crate) fn message_to_pb(message: rs::Message) -> Option<raftpb::Message> {
    let nonzero = |number: u64| if number == 0 { None } else { Some(number) };
    let message_type = message_type_to_pb(message.msg_type)?;
    Some(raftpb::Message {
        r#type: Some(message_type),
        to: nonzero(message.to),
        from: nonzero(message.from),
        term: nonzero(message.term),
        log_term: nonzero(message.log_term),
        index: nonzero(message.index),
        entries: message.entries.iter().map(entry_to_pb).collect(),
        commit: nonzero(message.commit),
        snapshot: message.snapshot.into_option().map(snapshot_to_pb),
        reject: if message.reject { Some(true) } else { None },
        reject_hint: nonzero(message.reject_hint),
        context: if message.context.is_empty() { None } else { Some(message.context) },
        ..Default::default()
    })
}

fn snapshot_to_pb(snapshot: rs::Snapshot) -> raftpb::Snapshot {
    let meta = snapshot.metadata.unwrap_or_default();
    let conf_state = meta.conf_state.as_ref().map(conf_state_to_pb);
    let metadata = raftpb::SnapshotMetadata { conf_state, index: Some(meta.index), term: Some(meta.term) };
    raftpb::Snapshot { data: None, metadata: Some(metadata) }
}

/// Returns `None` for a snapshot without metadata.
fn snapshot_from_pb(snapshot: raftpb::Snapshot) -> Option<rs::Snapshot> {
    let meta = snapshot.metadata?;
    let conf_state = conf_state_from_pb(&meta.conf_state.unwrap_or_default());
    let metadata = rs::SnapshotMetadata {
        conf_state: Some(conf_state).into(),
        index: meta.index.unwrap_or(0),
        term: meta.term.unwrap_or(0),
        ..Default::default()
    };
    Some(rs::Snapshot { metadata: Some(metadata).into(), ..Default::default() })
}

/// Limits for terms and indexes in received messages. No real cluster reaches these limits. They prevent overflows,
/// because raft-rs adds to terms and indexes without checks.
const TERM_MAX: u64 = u64::MAX / 2;
const INDEX_MAX: u64 = u64::MAX / 2;

/// Converts a message from another member. Rejects messages that would make raft-rs panic, and messages that no correct
/// member sends.
pub(crate) fn message_from_pb(message: raftpb::Message, own_id: u64) -> Result<rs::Message, &'static str> {
    let msg_type = message_type_from_pb(message.r#type.unwrap_or(0)).ok_or("unexpected message type")?;
    let from = message.from.unwrap_or(0);
    let term = message.term.unwrap_or(0);
    let index = message.index.unwrap_or(0);
    if message.to.unwrap_or(0) != own_id {
        return Err("addressed to another member");
    }
    if from == 0 {
        return Err("no sender");
    }
    if term > TERM_MAX {
        return Err("term is too high");
    }
    let entries: Option<Vec<_>> = message.entries.iter().map(entry_from_pb).collect();
    let entries = entries.ok_or("unknown entry type")?;
    match msg_type {
        MessageType::MsgPropose if entries.is_empty() => return Err("proposal without entries"),
        MessageType::MsgReadIndex if entries.len() != 1 => return Err("read request without a context"),
        _ => {}
    }

    let is_forwarded_request = matches!(msg_type, MessageType::MsgPropose | MessageType::MsgReadIndex);
    if is_forwarded_request && term != 0 {
        return Err("request with a term");
    }
    // Reject other messages without a term, because raft-rs would treat them as its own internal messages.
    if !is_forwarded_request && term == 0 {
        return Err("no term");
    }
    // Only a forwarded request can come from this member itself: if this member becomes the leader, the old leader
    // may send the request back.
    if !is_forwarded_request && from == own_id {
        return Err("sender is this member itself");
    }

    let mut reject_hint = message.reject_hint.unwrap_or(0);
    match msg_type {
        MessageType::MsgAppend => check_append(&message, &entries)?,
        MessageType::MsgSnapshot => check_snapshot(&message)?,
        // etcd 3.4 sends the last index of its log as the hint, even if that index is above the rejected one. raft-rs
        // expects at most the rejected index, so lower the hint.
        MessageType::MsgAppendResponse => reject_hint = reject_hint.min(index),
        _ => {}
    }
    Ok(rs::Message {
        msg_type,
        to: own_id,
        from,
        term,
        log_term: message.log_term.unwrap_or(0),
        index,
        entries: entries.into(),
        commit: message.commit.unwrap_or(0),
        snapshot: message.snapshot.and_then(snapshot_from_pb).into(),
        reject: message.reject.unwrap_or(false),
        reject_hint,
        context: message.context.unwrap_or_default(),
        ..Default::default()
    })
}

/// Checks that the entries of an append message have no gaps, that their terms are in order, and that the message
/// contains the term of the previous entry.
///
/// The last check prevents gaps in the log. raft-rs uses the term 0 for entries that it does not have. So if the
/// message gave the previous entry the term 0, raft-rs would accept the new entries even if the previous entry is
/// missing.
fn check_append(message: &raftpb::Message, entries: &[rs::Entry]) -> Result<(), &'static str> {
    let mut previous_index = message.index.unwrap_or(0);
    let mut previous_term = message.log_term.unwrap_or(0);
    if previous_index > 0 && previous_term == 0 {
        return Err("previous entry has no term");
    }
    for entry in entries {
        if previous_index >= INDEX_MAX || entry.index != previous_index + 1 {
            return Err("gap between entries");
        }
        if entry.term == 0 || entry.term < previous_term || entry.term > message.term.unwrap_or(0) {
            return Err("entry terms are out of order");
        }
        previous_index = entry.index;
        previous_term = entry.term;
    }
    Ok(())
}

fn check_snapshot(message: &raftpb::Message) -> Result<(), &'static str> {
    let Some(raftpb::Snapshot { metadata: Some(meta), .. }) = &message.snapshot else {
        return Err("snapshot without metadata");
    };
    let index = meta.index.unwrap_or(0);
    let term = meta.term.unwrap_or(0);
    // Do not compare the term of the snapshot with the term of the message. The leader reads the snapshot's data only
    // when it sends the data, and a new term may have begun by then.
    if !(1..=INDEX_MAX).contains(&index) || !(1..=TERM_MAX).contains(&term) {
        return Err("snapshot index or term is invalid");
    }
    let members = meta.conf_state.clone().unwrap_or_default();
    let ids: BTreeSet<u64> = members.voters.iter().chain(&members.learners).copied().collect();
    let has_duplicates = ids.len() < members.voters.len() + members.learners.len();
    // etcd changes one member at a time, so it never uses joint configurations.
    let is_joint = !members.voters_outgoing.is_empty() || !members.learners_next.is_empty();
    if members.voters.is_empty() || has_duplicates || ids.contains(&raft::INVALID_ID) || is_joint {
        return Err("snapshot membership is invalid");
    }
    Ok(())
}

/// All types of messages that members send to each other. Their numbers are the same in raft-rs and etcd.
const PEER_MESSAGE_TYPES: [MessageType; 13] = [
    MessageType::MsgPropose,
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgTimeoutNow,
    MessageType::MsgReadIndex,
    MessageType::MsgReadIndexResp,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

fn message_type_to_pb(message_type: MessageType) -> Option<i32> {
    if PEER_MESSAGE_TYPES.contains(&message_type) { Some(message_type as i32) } else { None }
}

fn message_type_from_pb(number: i32) -> Option<MessageType> {
    PEER_MESSAGE_TYPES.into_iter().find(|message_type| *message_type as i32 == number)
}

/// Whether this version can apply an entry that another member proposes.
pub(crate) fn can_apply(entry: &rs::Entry) -> bool {
    if entry.entry_type == rs::EntryType::EntryNormal {
        return actd_store::apply::can_apply(&entry.data);
    }
    let Ok(change) = raftpb::ConfChange::decode(entry.data.clone()) else { return false };
    actd_store::cluster::Change::decode(&change).is_ok()
}

/// Returns the request id in an entry, or 0 if there is none. With this id, the member that proposed the entry finds
/// the client that waits for the result.
pub(crate) fn request_id(entry: &rs::Entry) -> u64 {
    if entry.entry_type == rs::EntryType::EntryNormal {
        return log_format::request_id(entry.data.clone());
    }
    let Ok(change) = raftpb::ConfChange::decode(entry.data.clone()) else { return 0 };
    change.id.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_of_a_membership_change_is_found() {
        let change = raftpb::ConfChange { id: Some(79), node_id: Some(1), ..Default::default() };
        let entry_type = rs::EntryType::EntryConfChange;
        let entry = rs::Entry { entry_type, data: change.encode_to_vec().into(), ..Default::default() };
        assert_eq!(request_id(&entry), 79);
    }

    #[test]
    fn invalid_messages_are_refused() {
        // Message types in this test: 2 is a proposal, 3 an append, 4 an append response, 7 a snapshot, 8 a heartbeat,
        // 15 a read request, 17 a pre-vote.
        let message = |message_type: i32| raftpb::Message {
            r#type: Some(message_type),
            to: Some(1),
            from: Some(2),
            term: Some(3),
            ..Default::default()
        };
        let refusal = |m: raftpb::Message| message_from_pb(m, 1).err();
        assert_eq!(refusal(message(8)), None);
        for unexpected in [0, 1, 10, 11, 12, 13, 19, 23, -1, 1000] {
            assert_eq!(refusal(message(unexpected)), Some("unexpected message type"), "{unexpected}");
        }
        assert_eq!(refusal(raftpb::Message { to: Some(2), ..message(8) }), Some("addressed to another member"));
        assert_eq!(refusal(raftpb::Message { from: None, ..message(8) }), Some("no sender"));
        assert_eq!(refusal(raftpb::Message { term: None, ..message(8) }), Some("no term"));
        assert_eq!(refusal(message(2)), Some("proposal without entries"));
        let entry = |index, term| raftpb::Entry { index: Some(index), term: Some(term), ..Default::default() };
        let one_entry = vec![entry(6, 2)];
        assert_eq!(refusal(raftpb::Message { entries: one_entry.clone(), ..message(2) }), Some("request with a term"));
        assert_eq!(refusal(message(15)), Some("read request without a context"));
        let append = raftpb::Message { log_term: Some(2), index: Some(5), ..message(3) };
        assert_eq!(refusal(raftpb::Message { entries: one_entry.clone(), ..append.clone() }), None);
        for index in [4, 6, u64::MAX] {
            let m = raftpb::Message { entries: one_entry.clone(), index: Some(index), ..append.clone() };
            assert_eq!(refusal(m), Some("gap between entries"), "{index}");
        }
        assert_eq!(refusal(raftpb::Message { log_term: None, ..append.clone() }), Some("previous entry has no term"));
        assert_eq!(
            refusal(raftpb::Message { log_term: None, index: None, ..append.clone() }),
            None,
            "first entries of a log"
        );
        for terms in [&[0][..], &[1], &[4], &[3, 2], &[2, 0]] {
            let entries = (6..).zip(terms).map(|(index, term)| entry(index, *term)).collect();
            let m = raftpb::Message { entries, ..append.clone() };
            assert_eq!(refusal(m), Some("entry terms are out of order"), "{terms:?}");
        }
        let entries = vec![entry(6, 2), entry(7, 2), entry(8, 3)];
        assert_eq!(refusal(raftpb::Message { entries, ..append.clone() }), None);
        assert_eq!(refusal(raftpb::Message { from: Some(1), ..append }), Some("sender is this member itself"));
        for term in [u64::MAX, TERM_MAX + 1] {
            assert_eq!(refusal(raftpb::Message { term: Some(term), ..message(17) }), Some("term is too high"));
        }
        // etcd 3.4 may send a hint above the rejected index. raft-rs adds one to the hint, which must not overflow.
        let reject = raftpb::Message { reject: Some(true), reject_hint: Some(u64::MAX), index: Some(5), ..message(4) };
        assert_eq!(message_from_pb(reject, 1).unwrap().reject_hint, 5);
        assert_eq!(refusal(message(7)), Some("snapshot without metadata"));
        let snapshot = |index, term, voters: &[u64], learners: &[u64]| {
            let conf_state =
                raftpb::ConfState { voters: voters.into(), learners: learners.into(), ..Default::default() };
            let metadata = raftpb::SnapshotMetadata { conf_state: Some(conf_state), index, term };
            let snapshot = Some(raftpb::Snapshot { metadata: Some(metadata), ..Default::default() });
            raftpb::Message { snapshot, ..message(7) }
        };
        assert_eq!(refusal(snapshot(Some(9), Some(4), &[2, 3], &[1])), None);
        for (index, term) in [(None, Some(3)), (Some(9), None), (Some(9), Some(u64::MAX)), (Some(u64::MAX), Some(3))] {
            let text = Some("snapshot index or term is invalid");
            assert_eq!(refusal(snapshot(index, term, &[1], &[])), text, "{index:?} {term:?}");
        }
        for (voters, learners) in [(&[][..], &[1][..]), (&[1, 2], &[2]), (&[1, 1], &[]), (&[1, 0], &[])] {
            let text = Some("snapshot membership is invalid");
            assert_eq!(refusal(snapshot(Some(9), Some(3), voters, learners)), text, "{voters:?} {learners:?}");
        }
        let mut joint = snapshot(Some(9), Some(3), &[1], &[]);
        let metadata = joint.snapshot.as_mut().unwrap().metadata.as_mut().unwrap();
        metadata.conf_state.as_mut().unwrap().voters_outgoing = vec![2];
        assert_eq!(refusal(joint), Some("snapshot membership is invalid"));
        let unknown_type = vec![raftpb::Entry { index: Some(1), r#type: Some(7), ..Default::default() }];
        assert_eq!(refusal(raftpb::Message { entries: unknown_type, ..message(3) }), Some("unknown entry type"));
    }
}
