//! Checks the messages of other members, and passes them to raft-rs or to a queue.

use actd_client::pb::raftpb;
use actd_kit::sim;
use raft::eraftpb::{self as rs, MessageType};

use super::Raft;
use crate::raft::{convert, lost_entries, message_bytes};

impl Raft {
    /// Processes a message from another member. If the message is dropped, returns the reason. Panics if the log of
    /// this member lacks entries that this member has acknowledged.
    pub fn step(&mut self, message: raftpb::Message) -> Result<(), &'static str> {
        let bytes = message_bytes(&message);
        let message = convert::message_from_pb(message, self.options.id)?;
        if message.msg_type == MessageType::MsgAppend
            && self.is_from_leader(&message)
            && let Some(index) = lost_entries::replaced_by_leader(&self.node.raft.raft_log, &message)
        {
            self.lost_by_cluster.get_or_insert(index);
            self.node.raft.become_follower(self.node.raft.term, raft::INVALID_ID);
        }
        if self.lost_by_cluster.is_some() {
            // Drop all messages: raft-rs would acknowledge conflicting entries, and a snapshot would overwrite the only
            // copy of the lost ones.
            return Err("the cluster has lost entries that are committed on this member");
        }
        if matches!(message.msg_type, MessageType::MsgHeartbeat | MessageType::MsgAppend) {
            self.unreachable_leader.take_if(|leader| *leader == message.from);
        }
        self.transfer.on_message(&message);
        self.silence.on_message(&message, self.node.raft.term);
        match message.msg_type {
            // A member with a backlog drops only messages with entries. It must still respond to heartbeats and vote
            // requests.
            MessageType::MsgAppend if !message.entries.is_empty() && self.has_backlog() => {
                sim::count_branch("a follower drops entries that it has no room for");
                return Err("too many entries wait for the log's disk or for the applier; the leader sends them again");
            }
            MessageType::MsgAppend if !self.take_disk_space(&message) => {
                return Err("the disk is almost full; the leader sends the entries again");
            }
            MessageType::MsgAppendResponse if self.acknowledges_unknown_entries(&message) => {
                return Err("response acknowledges entries that this leader does not have");
            }
            MessageType::MsgAppendResponse if self.contradicts_acknowledgement(&message) => {}
            // `MsgTimeoutNow` asks this member to start an election. It is ignored, because the member cannot start one
            // now.
            MessageType::MsgTimeoutNow if !self.can_campaign() => {}
            MessageType::MsgTimeoutNow => self.transfer.queue_request(message, &self.node.raft, self.ticks),
            MessageType::MsgPropose => return self.queue_forwarded_proposal(message, bytes),
            // A new leader must commit an entry of its term before it can answer reads. Until then raft-rs would
            // silently drop a read request, so the request is queued.
            MessageType::MsgReadIndex if self.is_leader() && !self.node.raft.commit_to_current_term() => {
                self.reads.queue_forwarded(message, bytes, self.ticks);
            }
            MessageType::MsgReadIndex => self.step_read(message),
            _ => {
                if message.msg_type == MessageType::MsgHeartbeat && self.is_from_leader(&message) {
                    lost_entries::assert_none_here(&self.node.raft.raft_log, &message);
                }
                self.probes.step(message, &mut self.node.raft, self.ticks, |m, raft| self.election.step(m, raft));
            }
        }
        Ok(())
    }

    /// Counts the entries of an append message against [`Self::entry_bytes_left`]. Returns false if they do not fit.
    fn take_disk_space(&mut self, message: &rs::Message) -> bool {
        let Some(left) = &mut self.entry_bytes_left else { return true };
        let bytes = message.entries.iter().map(|entry| entry.data.len()).sum();
        let Some(rest) = left.checked_sub(bytes) else { return false };
        *left = rest;
        true
    }

    /// Queues proposals from another member until a leader is known. Without the queue the proposals would be lost, and
    /// their callers would wait until the timeout. Drops proposals that the applier could not process.
    fn queue_forwarded_proposal(&mut self, mut message: rs::Message, bytes: usize) -> Result<(), &'static str> {
        let (accepted, refused): (Vec<_>, Vec<_>) =
            std::mem::take(&mut message.entries).into_iter().partition(convert::can_apply);
        // Reject this member's own removal if it comes back because an etcd leader has handed over to this member. A
        // leader that removes itself would lose the writes that etcd members forward to it.
        let is_returned = |entry: &rs::Entry| message.from == self.options.id && convert::removes(entry, message.from);
        let (returned, accepted): (Vec<_>, Vec<_>) = accepted.into_iter().partition(is_returned);
        self.proposals.reject_dropped(returned.iter().map(convert::request_id), &mut self.answers);
        if !accepted.is_empty() {
            message.entries = accepted.into();
            self.proposals.queue_forwarded(message, bytes, self.ticks);
        }
        if refused.is_empty() {
            Ok(())
        } else {
            Err("proposal contains a request that this version cannot read or does not know")
        }
    }

    /// Whether a message comes from the leader of the current term or a later term. False if this member itself leads
    /// in the term of the message.
    fn is_from_leader(&self, message: &rs::Message) -> bool {
        let term = self.node.raft.term;
        message.term > term || message.term == term && !self.is_leader()
    }

    fn is_response_to_this_leader(&self, message: &rs::Message) -> bool {
        self.is_leader() && message.term == self.node.raft.term
    }

    /// Whether a response acknowledges entries beyond the end of this leader's log. raft-rs would accept such a
    /// response. If the leader then appended entries with these indexes, raft-rs would count them as stored by the
    /// sender, although the sender does not have them.
    fn acknowledges_unknown_entries(&self, message: &rs::Message) -> bool {
        let last = self.node.raft.raft_log.last_index();
        self.is_response_to_this_leader(message) && !message.reject && message.index > last
    }

    /// Whether a follower rejects new entries because its log lacks earlier entries that it has already acknowledged to
    /// this leader. Either the response was sent before the acknowledgement and is late, or the follower has lost the
    /// end of its log. In the second case, the follower's vote can no longer be trusted. The leader must ignore such a
    /// response, because raft-rs would send the lost entries again and so hide the loss. Without these entries, the
    /// follower detects the loss at the next heartbeat and stops.
    fn contradicts_acknowledgement(&self, message: &rs::Message) -> bool {
        let progress = self.node.raft.prs().get(message.from);
        let is_response = self.is_response_to_this_leader(message);
        is_response && message.reject && progress.is_some_and(|p| message.reject_hint < p.matched)
    }

    /// Whether raft-rs has accepted a snapshot message. Must be called directly after [`Raft::step`] has processed that
    /// message.
    pub(crate) fn has_accepted_snapshot(&self) -> bool {
        self.node.raft.snap().is_some()
    }
}
