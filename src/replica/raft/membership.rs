//! Membership changes: how a leader proposes them, and what a member does when a change takes effect.

use actd_client::pb::raftpb::ConfChangeType;
use bytes::Bytes;
use raft::{
    Raft, RawNode, StateRole,
    eraftpb::{self as rs, MessageType},
};

use super::{convert, log::MemLog};

/// State that this member keeps about membership changes. The member list itself is in raft-rs.
#[derive(Default)]
pub(crate) struct Membership {
    removed_leader: Option<RemovedLeader>,
    /// The commit index at the time when this member became the only member of the cluster. Removed members may have
    /// acknowledged writes up to this index, so linearizable reads must wait until these entries are applied.
    only_member_since_index: u64,
}

/// State of a member that removed itself from the cluster while it was the leader. This member continues to send its
/// commit index, because the other members might not know yet that the removal is committed. In a cluster of two, the
/// remaining member could not commit the removal by itself.
struct RemovedLeader {
    /// The term in which this member was the leader.
    term: u64,
    followers: Vec<Follower>,
}

struct Follower {
    id: u64,
    /// The follower's log is known to match the log of the removed leader up to this index.
    matched: u64,
}

impl Membership {
    pub(crate) fn only_member_since_index(&self) -> u64 {
        self.only_member_since_index
    }

    /// Tells raft-rs to use the new membership after the applier has recorded a change. `change` is `None` if the
    /// applier rejected the change.
    pub(crate) fn apply_change(&mut self, node: &mut RawNode<MemLog>, change: Option<(ConfChangeType, u64)>) {
        let was_only_member = is_only_member(&node.raft);
        if let Some((kind, member)) = change
            && let Some(change) = convert::conf_change_from_pb(kind, member)
        {
            match node.apply_conf_change(&change) {
                Ok(state) => node.mut_store().conf_state = state,
                Err(e) => panic!("raft refuses a recorded membership change: {e}"),
            }
        }
        if is_only_member(&node.raft) && !was_only_member {
            self.only_member_since_index = node.raft.raft_log.committed;
        }
    }

    /// Makes this member step down if it is a leader that has removed itself. raft-rs would let this member continue as
    /// leader.
    pub(crate) fn step_down_if_removed(&mut self, raft: &mut Raft<MemLog>) {
        let is_member = raft.prs().get(raft.id).is_some();
        if raft.state != StateRole::Leader || is_member {
            return;
        }
        // Save the progress of the followers before stepping down, because `become_follower` resets it.
        let followers =
            raft.prs().iter().map(|(id, progress)| Follower { id: *id, matched: progress.matched }).collect();
        self.removed_leader = Some(RemovedLeader { term: raft.term, followers });
        raft.become_follower(raft.term, raft::INVALID_ID);
        self.send_commit_if_removed(raft);
    }

    /// If this member was the leader until it was removed, sends the commit index to the other members.
    pub(crate) fn send_commit_if_removed(&self, raft: &mut Raft<MemLog>) {
        let Some(removed) = &self.removed_leader else { return };
        // Stop sending once the term has changed, because another member may lead in the new term.
        if removed.term != raft.term {
            return;
        }
        for follower in &removed.followers {
            // A follower accepts the commit index of a heartbeat without a check. So send no index beyond the entries
            // that the follower is known to have.
            let commit = raft.raft_log.committed.min(follower.matched);
            let heartbeat = rs::Message {
                msg_type: MessageType::MsgHeartbeat,
                from: raft.id,
                to: follower.id,
                term: removed.term,
                commit,
                ..Default::default()
            };
            raft.msgs.push(heartbeat);
        }
    }
}

/// Whether this member is the only voter. The cluster may also have learners.
pub(crate) fn is_sole_voter(raft: &Raft<MemLog>) -> bool {
    raft.prs().conf().voters().ids().iter().eq([raft.id])
}

/// Whether the cluster has no other members, not even learners.
pub(crate) fn is_only_member(raft: &Raft<MemLog>) -> bool {
    is_sole_voter(raft) && raft.prs().conf().learners().is_empty()
}

/// Whether this member is the only voter, but its log is not durable yet. raft-rs would panic if this member won an
/// election now. This state occurs after all other voters were removed.
pub(crate) fn is_sole_voter_with_unsynced_log(raft: &Raft<MemLog>) -> bool {
    let log = &raft.raft_log;
    raft.state != StateRole::Leader && is_sole_voter(raft) && log.persisted < log.last_index()
}

/// Whether this is a new leader that has not applied all entries of earlier terms. Until then, raft-rs refuses
/// membership changes.
pub(crate) fn awaits_old_entries(raft: &Raft<MemLog>) -> bool {
    if !raft.has_pending_conf() {
        return false;
    }
    // A new leader sets `pending_conf_index` to the end of its log, because any old entry may be a membership change.
    let Ok(pending_term) = raft.raft_log.term(raft.pending_conf_index) else { return false };
    pending_term < raft.term
}

/// Passes proposals to raft-rs on the leader. While a membership change is in progress, raft-rs refuses further
/// membership changes and puts an empty entry into the log in place of each. Returns the positions of the refused
/// changes in `message`.
///
/// raft-rs would parse the data of a membership change and misread it, because raft-rs and etcd use different numbers
/// for the kinds of change. So this function passes the changes without their data. It then puts the data into the log
/// and the outgoing messages of raft-rs.
pub(crate) fn propose_as_leader(raft: &mut Raft<MemLog>, mut message: rs::Message) -> raft::Result<Vec<usize>> {
    let first_index = raft.raft_log.last_index() + 1;
    let mut changes: Vec<(usize, Bytes)> = Vec::new();
    for (position, entry) in message.entries.iter_mut().enumerate() {
        if entry.entry_type != rs::EntryType::EntryNormal {
            let data = std::mem::take(&mut entry.data);
            changes.push((position, data));
        }
    }
    raft.step(message)?;
    let mut refused = Vec::new();
    for (position, data) in changes {
        let is_accepted = insert_change_data(raft, first_index + position as u64, &data);
        if !is_accepted {
            refused.push(position);
        }
    }
    Ok(refused)
}

/// Puts the data of the membership change at `index` into the log and the outgoing messages of raft-rs. Returns false
/// if raft-rs refused the change.
fn insert_change_data(raft: &mut Raft<MemLog>, index: u64, data: &Bytes) -> bool {
    let mut is_accepted = false;
    let mut insert_data = |entry: &mut rs::Entry| {
        // raft-rs has turned a refused change into an empty normal entry.
        if entry.index == index && entry.entry_type != rs::EntryType::EntryNormal {
            entry.data = data.clone();
            is_accepted = true;
        }
    };
    for entry in &mut raft.raft_log.unstable.entries {
        insert_data(entry);
    }
    // raft-rs has already copied the entry into its appends for the followers.
    for message in &mut raft.msgs {
        if message.msg_type == MessageType::MsgAppend {
            for entry in message.entries.iter_mut() {
                insert_data(entry);
            }
        }
    }
    is_accepted
}

#[cfg(test)]
pub(super) mod tests {
    use raft::Config;

    use super::*;

    /// Creates the raft-rs node of member 1 in a cluster with these members.
    pub(crate) fn member(voters: &[u64], learners: &[u64]) -> RawNode<MemLog> {
        let conf_state = rs::ConfState { voters: voters.into(), learners: learners.into(), ..Default::default() };
        let log = MemLog::new(crate::raft::EntryId::default(), Vec::new(), rs::HardState::default(), conf_state);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let config = Config { id: 1, max_size_per_msg: raft::NO_LIMIT, ..Default::default() };
        RawNode::new(&config, log, &logger).unwrap()
    }

    pub(crate) fn new_leader(voters: &[u64], learners: &[u64]) -> RawNode<MemLog> {
        let mut node = member(voters, learners);
        node.raft.become_candidate();
        node.raft.become_leader();
        node
    }

    fn proposal(entries: &[(rs::EntryType, &'static [u8])]) -> rs::Message {
        let entry = |(entry_type, data): &(rs::EntryType, &'static [u8])| rs::Entry {
            entry_type: *entry_type,
            data: Bytes::from_static(data),
            ..Default::default()
        };
        let entries: Vec<rs::Entry> = entries.iter().map(entry).collect();
        rs::Message { msg_type: MessageType::MsgPropose, from: 1, entries: entries.into(), ..Default::default() }
    }

    #[test]
    fn proposed_change_keeps_its_data_and_a_second_one_is_refused() {
        const CHANGE: rs::EntryType = rs::EntryType::EntryConfChange;
        let mut node = new_leader(&[1, 2], &[]);
        // Tell raft-rs that the follower has the leader's first entry. The leader then sends new entries at once.
        let progress = node.raft.mut_prs().get_mut(2).unwrap();
        progress.maybe_update(1);
        progress.become_replicate();
        // The data of both membership changes is invalid, so raft-rs could not parse it.
        let entries = [(rs::EntryType::EntryNormal, &b"put"[..]), (CHANGE, b"\xff first"), (CHANGE, b"\xff second")];
        assert_eq!(propose_as_leader(&mut node.raft, proposal(&entries)).unwrap(), [2]);
        let expected = [&b"put"[..], b"\xff first", b""];
        let log = &node.raft.raft_log.unstable.entries;
        assert_eq!(log.iter().skip(1).map(|entry| &entry.data[..]).collect::<Vec<_>>(), expected);
        let sent = node.raft.msgs.iter().flat_map(|message| message.entries.iter()).filter(|entry| entry.index > 1);
        assert_eq!(sent.map(|entry| &entry.data[..]).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn removed_leader_steps_down_and_sends_its_commit_index() {
        let mut node = new_leader(&[1, 2, 3], &[]);
        node.raft.mut_prs().get_mut(2).unwrap().maybe_update(1);
        let mut membership = Membership::default();
        membership.step_down_if_removed(&mut node.raft);
        assert_eq!(node.raft.state, StateRole::Leader, "it is still a member");
        membership.apply_change(&mut node, Some((ConfChangeType::ConfChangeRemoveNode, 1)));
        node.raft.msgs.clear();
        node.raft.raft_log.committed = 1;
        membership.step_down_if_removed(&mut node.raft);
        assert_eq!(node.raft.state, StateRole::Follower);
        let mut sent: Vec<(u64, u64)> = node.raft.msgs.iter().map(|message| (message.to, message.commit)).collect();
        sent.sort_unstable();
        assert_eq!(sent, [(2, 1), (3, 0)], "at most the index that the receiver's log is known to match");
        node.raft.msgs.clear();
        node.raft.become_follower(node.raft.term + 1, 2);
        membership.send_commit_if_removed(&mut node.raft);
        assert!(node.raft.msgs.is_empty(), "another member may lead in this term");
    }

    #[test]
    fn only_member_has_no_other_voters_or_learners() {
        let mut node = member(&[1, 2], &[3]);
        let mut membership = Membership::default();
        assert!(!is_sole_voter(&node.raft));
        node.raft.raft_log.committed = 0;
        membership.apply_change(&mut node, Some((ConfChangeType::ConfChangeRemoveNode, 2)));
        assert!(is_sole_voter(&node.raft) && !is_only_member(&node.raft));
        node.raft.raft_log.committed = 7;
        membership.apply_change(&mut node, Some((ConfChangeType::ConfChangeRemoveNode, 3)));
        assert!(is_only_member(&node.raft));
        assert_eq!(membership.only_member_since_index(), 7);
        membership.apply_change(&mut node, None);
        assert_eq!(membership.only_member_since_index(), 7);
    }
}
