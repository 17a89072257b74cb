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
    pub fn read(&mut self, request: ReadRequest) {
        if self.is_stopping {
            self.read_answers.push((request.reply, Err(Error::Stopped)));
        } else {
            self.reads.queue(request);
        }
    }

    /// Until this time, a leader may assume that it still leads. See [`PendingReads::confirmed_at`].
    pub(crate) fn leads_until(&self) -> Option<Instant> {
        self.reads.confirmed_at.map(|at| at + self.options.election_timeout)
    }

    pub(super) fn start_read_round(&mut self) {
        let (leader, term) = (self.node.raft.leader_id, self.node.raft.term);
        // A new leader must commit an entry of its term before it can answer reads.
        let is_new_leader = || self.is_leader() && !self.node.raft.commit_to_current_term();
        if leader == raft::INVALID_ID || is_new_leader() {
            return;
        }
        if let Some(context) = self.reads.start_round(term, self.ticks, self.election.now) {
            self.step_read(rs::Message {
                msg_type: MessageType::MsgReadIndex,
                from: self.options.id,
                entries: vec![rs::Entry { data: context, ..Default::default() }].into(),
                ..Default::default()
            });
        }
    }

    pub(super) fn step_forwarded_reads(&mut self) {
        if !self.is_leader() {
            // The members that sent these requests repeat them later.
            drop(self.reads.take_forwarded());
        } else if self.node.raft.commit_to_current_term() {
            for message in self.reads.take_forwarded() {
                self.step_read(message);
            }
        }
    }

    /// Asks raft-rs to start a read round, in which the leader confirms with a quorum that it still leads. `message` is
    /// the read request of this member or of another one.
    pub(super) fn step_read(&mut self, mut message: rs::Message) {
        if self.is_leader()
            && let Some(entry) = message.entries.first_mut()
        {
            // Replace the context that the requesting member has chosen. Each round needs a new context, but the
            // network may deliver the same request twice.
            entry.data = self.reads.replace_context(std::mem::take(&mut entry.data));
            if message.from != self.options.id {
                // The other member answers the read when it has applied everything that is committed now.
                self.index_awaited_by_others = self.index_awaited_by_others.max(self.node.raft.raft_log.committed);
            }
        }
        // If no leader is known, raft-rs drops the request. The member that sent the request repeats it later.
        let _ = self.node.raft.step(message);
    }

    pub(super) fn answer_reads(&mut self, confirmed: Vec<ReadState>) {
        for ReadState { index, request_ctx } in confirmed {
            let original = self.reads.take_original_context(&request_ctx);
            let requests = self.reads.finish_round(original.as_deref().unwrap_or(&request_ctx), self.node.raft.term);
            self.read_answers.extend(requests.into_iter().map(|read| (read.reply, Ok(index))));
        }
        if !self.is_leader() {
            self.reads.clear_original_contexts();
        }
    }
}
