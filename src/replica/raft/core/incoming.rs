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

        self.detect_entries_lost_by_cluster(&message);
        if self.lost_by_cluster.is_some() {
            // Drop all messages from now on. Otherwise raft-rs would acknowledge conflicting entries, and a snapshot
            // would overwrite this member's data, which may be the only copy of the lost entries.
            return Err("the cluster has lost entries that are committed on this member");
        }

        let is_sent_by_a_leader = matches!(message.msg_type, MessageType::MsgHeartbeat | MessageType::MsgAppend);
        if is_sent_by_a_leader && self.unreachable_leader == Some(message.from) {
            self.unreachable_leader = None;
        }
        self.transfer.on_message(&message);
        self.silence.on_message(&message, self.node.raft.term);

        match message.msg_type {
            MessageType::MsgAppend => self.on_append(message)?,
            MessageType::MsgAppendResponse => self.on_append_response(message)?,
            MessageType::MsgHeartbeat => self.on_heartbeat(message),
            MessageType::MsgTimeoutNow => self.on_request_to_take_over(message),
            MessageType::MsgPropose => self.queue_forwarded_proposal(message, bytes)?,
            MessageType::MsgReadIndex => self.on_forwarded_read(message, bytes),
            _ => self.pass_to_node(message),
        }
        Ok(())
    }

    /// Passes a message to raft-rs, by way of `probes` and `election`. `election` may ignore the message.
    fn pass_to_node(&mut self, message: rs::Message) {
        self.probes.step(message, &mut self.node.raft, self.ticks, |message, raft| self.election.step(message, raft));
    }

    /// Stops following the leader if `message` shows that the leader has replaced entries that this member has
    /// committed. That can happen only if a quorum has lost these entries.
    fn detect_entries_lost_by_cluster(&mut self, message: &rs::Message) {
        if message.msg_type != MessageType::MsgAppend || !self.is_from_leader(message) {
            return;
        }
        if let Some(index) = lost_entries::replaced_by_leader(&self.node.raft.raft_log, message) {
            self.lost_by_cluster.get_or_insert(index);
            self.node.raft.become_follower(self.node.raft.term, raft::INVALID_ID);
        }
    }

    fn on_append(&mut self, append: rs::Message) -> Result<(), &'static str> {
        // During a backlog, drop only appends with entries. An empty append adds nothing to the backlog, and may bring
        // a new commit index.
        if !append.entries.is_empty() && self.has_backlog() {
            sim::count_branch("a follower drops entries that it has no room for");
            return Err("too many entries are waiting for the WAL or the applier; the leader will resend them");
        }
        self.take_disk_space(&append)?;
        self.pass_to_node(append);
        Ok(())
    }

    fn on_append_response(&mut self, response: rs::Message) -> Result<(), &'static str> {
        if self.acknowledges_unknown_entries(&response) {
            return Err("response acknowledges entries that this leader does not have");
        }
        // Ignore a response that contradicts an earlier acknowledgement. Report no error, because the response may only
        // be late.
        if self.contradicts_acknowledgement(&response) {
            return Ok(());
        }
        self.pass_to_node(response);
        Ok(())
    }

    fn on_heartbeat(&mut self, heartbeat: rs::Message) {
        if self.is_from_leader(&heartbeat) {
            lost_entries::assert_none_here(&self.node.raft.raft_log, &heartbeat);
        }
        self.pass_to_node(heartbeat);
    }

    /// Handles `MsgTimeoutNow`, with which the leader asks this member to start an election.
    fn on_request_to_take_over(&mut self, request: rs::Message) {
        // If the request is ignored, the leader ends the transfer after an election timeout.
        if self.can_campaign() {
            self.transfer.queue_request(request, &self.node.raft, self.ticks);
        }
    }

    fn on_forwarded_read(&mut self, request: rs::Message, bytes: usize) {
        if self.is_leader_without_commit() {
            // Queue the request until this leader has committed an entry of its term. Before that, raft-rs would
            // silently drop the request.
            self.reads.queue_forwarded(request, bytes, self.ticks);
        } else {
            self.step_read(request);
        }
    }

    /// Counts the entries of an append against [`Self::entry_bytes_left`]. Fails if they do not fit.
    fn take_disk_space(&mut self, append: &rs::Message) -> Result<(), &'static str> {
        let Some(bytes_left) = &mut self.entry_bytes_left else { return Ok(()) };
        let bytes: usize = append.entries.iter().map(|entry| entry.data.len()).sum();
        if bytes > *bytes_left {
            return Err("the disk is almost full; the leader will resend the entries");
        }
        *bytes_left -= bytes;
        Ok(())
    }

    /// Queues proposals from another member until a leader is known. Without the queue the proposals would be lost, and
    /// their callers would wait until the timeout. Drops proposals that the applier could not process.
    fn queue_forwarded_proposal(&mut self, mut message: rs::Message, bytes: usize) -> Result<(), &'static str> {
        let own_id = self.options.id;
        let mut accepted = Vec::new();
        let mut has_unknown_request = false;
        for entry in std::mem::take(&mut message.entries) {
            if !convert::can_apply(&entry) {
                has_unknown_request = true;
            } else if message.from == own_id && convert::removes(&entry, own_id) {
                // Reject this member's proposal to remove itself. The proposal comes back here if the member forwarded
                // it to an etcd leader, which has then transferred the leadership to this member. A leader that removed
                // itself would lose the writes that etcd members forward to it.
                let request_id = convert::request_id(&entry);
                self.proposals.reject_dropped(std::iter::once(request_id), &mut self.answers);
            } else {
                accepted.push(entry);
            }
        }
        if !accepted.is_empty() {
            message.entries = accepted.into();
            self.proposals.queue_forwarded(message, bytes, self.ticks);
        }
        if has_unknown_request {
            return Err("proposal contains a request that this version cannot read or does not know");
        }
        Ok(())
    }

    /// Whether a message comes from the leader of the current term or a later term. False if this member itself leads
    /// in the term of the message.
    fn is_from_leader(&self, message: &rs::Message) -> bool {
        let term = self.node.raft.term;
        if self.is_leader() { message.term > term } else { message.term >= term }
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

    /// Whether a follower rejects new entries because its log lacks entries that it has acknowledged to this leader.
    ///
    /// Either the response is late, or the follower has lost the end of its log, so that its vote can no longer be
    /// trusted. raft-rs would send the lost entries again and so hide the loss. If the leader ignores the response, the
    /// follower detects the loss at the next heartbeat and stops.
    fn contradicts_acknowledgement(&self, response: &rs::Message) -> bool {
        if !self.is_response_to_this_leader(response) || !response.reject {
            return false;
        }
        let Some(progress) = self.node.raft.prs().get(response.from) else { return false };
        response.reject_hint < progress.matched
    }

    /// Whether raft-rs has accepted a snapshot message. Must be called directly after [`Raft::step`] has processed that
    /// message.
    pub(crate) fn has_accepted_snapshot(&self) -> bool {
        self.node.raft.snap().is_some()
    }
}
