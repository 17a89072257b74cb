//! Passes linearizable reads to raft-rs, and answers them when their read round ends. `reads` explains the rounds.

use std::time::Instant;

use actd_store::request::Error;
use raft::{
    ReadState,
    eraftpb::{self as rs, MessageType},
};

use super::Raft;
use crate::raft::ReadRequest;

impl Raft {
    /// Queues a read of this member for the next read round.
    pub fn read(&mut self, request: ReadRequest) {
        if self.is_stopping {
            self.read_answers.push((request.reply, Err(Error::Stopped)));
        } else {
            self.reads.queue(request);
        }
    }

    /// Returns the time until which this leader may assume that it still leads: one election timeout after the start of
    /// its last successful read round. See `PendingReads::confirmed_at`.
    pub(crate) fn leads_until(&self) -> Option<Instant> {
        self.reads.confirmed_at.map(|at| at + self.options.election_timeout)
    }

    /// Whether this member is a new leader that has not committed an entry of its term. Such a leader cannot answer
    /// reads, because its commit index may be below the commit index of the previous leader.
    pub(super) fn is_leader_without_commit(&self) -> bool {
        self.is_leader() && !self.node.raft.commit_to_current_term()
    }

    /// Starts a read round for the queued reads of this member, or repeats the round in flight.
    pub(super) fn start_read_round(&mut self) {
        if self.node.raft.leader_id == raft::INVALID_ID || self.is_leader_without_commit() {
            return;
        }
        let Some(context) = self.reads.start_round(self.node.raft.term, self.ticks, self.election.now) else {
            return;
        };
        self.step_read(rs::Message {
            msg_type: MessageType::MsgReadIndex,
            from: self.options.id,
            entries: vec![rs::Entry { data: context, ..Default::default() }].into(),
            ..Default::default()
        });
    }

    /// Starts the reads of other members that have waited for this leader's first commit.
    pub(super) fn step_forwarded_reads(&mut self) {
        if self.is_leader_without_commit() {
            return;
        }
        let requests = self.reads.take_forwarded();
        if !self.is_leader() {
            // The requests are dropped. The members that sent them repeat them later.
            return;
        }
        for request in requests {
            self.step_read(request);
        }
    }

    /// Asks raft-rs to start a read round, in which the leader confirms with a quorum that it still leads. `message` is
    /// the read request of this member or of another one.
    pub(super) fn step_read(&mut self, mut message: rs::Message) {
        if self.is_leader()
            && let Some(entry) = message.entries.first_mut()
        {
            // The context is the id of a read round, and each round needs a new one. The network may deliver the same
            // request twice, so replace the context that the requesting member has chosen with a unique one.
            let original_context = std::mem::take(&mut entry.data);
            entry.data = self.reads.replace_context(original_context);
            if message.from != self.options.id {
                // The requesting member can answer the read only when it has applied everything that is committed now.
                // So send it the current commit index without a delay.
                self.index_awaited_by_others = self.index_awaited_by_others.max(self.node.raft.raft_log.committed);
            }
        }
        // If no leader is known, raft-rs drops the request. The member that sent the request repeats it later.
        let _ = self.node.raft.step(message);
    }

    /// Answers the reads of this member whose rounds a quorum has confirmed.
    pub(super) fn answer_reads(&mut self, confirmed: Vec<ReadState>) {
        for ReadState { index, request_ctx } in confirmed {
            // Find the round by its original context. On a leader, `step_read` has replaced the context, so look up the
            // original. A follower already receives its original context from the leader.
            let original_context = self.reads.take_original_context(&request_ctx);
            let context = original_context.as_deref().unwrap_or(&request_ctx);
            for read in self.reads.finish_round(context, self.node.raft.term) {
                self.read_answers.push((read.reply, Ok(index)));
            }
        }
        if !self.is_leader() {
            self.reads.clear_original_contexts();
        }
    }
}
