//! Turns each `Ready` of raft-rs into a log write and messages, and releases the messages that have waited for a write.

use actd_client::pb::{raftpb, walpb};
use actd_kit::sim::{self, Bug};
use raft::eraftpb::{self as rs, MessageType};

use super::{Output, Raft};
use crate::raft::{Append, InstallSnapshot, SnapshotRequest, convert, election, membership, writes::add_messages};

impl Raft {
    /// Processes one `Ready`, a batch of work from raft-rs, in the order that raft-rs requires.
    pub(super) fn take_ready(&mut self, output: &mut Output) {
        // IMPORTANT: do not call `step` or `tick` on the node before `advance_append_async`. raft-rs would lose
        // messages.
        let mut ready = self.node.ready();
        let number = ready.number();
        let mut messages = ready.take_messages();
        let mut persisted_messages = ready.take_persisted_messages();
        let entries = ready.take_entries();
        let hard_state = ready.hs().cloned();
        let must_sync = ready.must_sync();
        let stored = &self.node.store().hard_state;
        let changes_vote = hard_state.as_ref().is_some_and(|hs| (hs.term, hs.vote) != (stored.term, stored.vote));
        self.writes.record_ready(number, changes_vote);
        if changes_vote || self.writes.is_vote_in_flight() {
            // A sole voter becomes leader before its vote is durable. After a crash it could become leader of the same
            // term again and send different entries. So other members must not learn of this term before the vote is
            // durable.
            persisted_messages.splice(0..0, messages.drain(..));
        }
        if changes_vote || persisted_messages.iter().any(election::is_vote) {
            output.urgent_append = Some(number);
        }
        let (snapshot, install) = self.start_install(ready.snapshot()).unzip();

        let written_entries = entries.iter().map(convert::entry_to_pb).collect();
        // `advance_append_async` drops the entries from raft-rs's memory, so they must be in the `MemLog` before that
        // call.
        self.node.mut_store().append(entries);
        if let Some(hs) = &hard_state {
            self.node.mut_store().hard_state = hs.clone();
        }
        let reads = ready.take_read_states();
        self.node.advance_append_async(ready);

        let messages = self.outgoing_messages(messages);
        let persisted_messages = self.outgoing_messages(persisted_messages);
        // A leader sends new entries to the followers while its own disk still writes them.
        self.send(messages, output);
        self.answer_reads(reads);

        if hard_state.is_some() {
            self.writes.mark_commit_unwritten();
        }
        if must_sync {
            // A snapshot record is valid only if the WAL also contains a commit index that is at least the record's
            // index.
            let needs_hard_state = self.writes.take_unwritten_commit() || snapshot.is_some() || self.commits_alone();
            let hard_state = needs_hard_state.then(|| self.hard_state_for_log());
            let append = Append { number, snapshot, entries: written_entries, hard_state, must_sync };
            self.writes.start(&append, persisted_messages, install, self.ticks);
            output.appends.push(append);
            if sim::has(Bug::AckBeforeSync) {
                self.on_persisted(number, output);
            }
        } else if let Some(newest) = self.writes.newest() {
            // This batch of work (`Ready`) contains nothing to write, but its messages must wait until the newest write
            // in flight is durable. When the next write is durable, its higher number tells raft-rs that this batch is
            // complete, too.
            add_messages(&mut newest.messages, persisted_messages);
        } else {
            self.send(persisted_messages, output);
            self.node.on_persist_ready(number);
        }
    }

    /// Called when all log writes up to `number` are durable. Each log write has the number of the batch (`Ready`) with
    /// which raft-rs requested it.
    pub fn on_persisted(&mut self, number: u64, output: &mut Output) {
        self.node.on_persist_ready(number);
        let mut messages = Vec::new();
        while let Some(write) = self.writes.finish_next(number) {
            output.install = write.install.or(output.install.take());
            add_messages(&mut messages, write.messages);
        }
        self.send(messages, output);
        self.update_durable_commit();
        self.writes.restart_timeout(self.ticks);
    }

    /// Whether each entry is committed as soon as this member has synced it.
    fn commits_alone(&self) -> bool {
        self.is_leader() && membership::is_sole_voter(&self.node.raft)
    }

    /// Returns the hard state for a log write. All entries of the `MemLog` must be in this write or in an earlier one.
    ///
    /// A sole voter marks its entries as committed in the write that appends them. Otherwise its last write would look
    /// uncommitted after a kill, and `--force-new-cluster` of release 0.1.0 would drop it.
    ///
    /// This is safe even if one of the entries adds a second voter. That voter cannot be elected without this member's
    /// vote, so it cannot replace any of the entries.
    pub(super) fn hard_state_for_log(&self) -> raftpb::HardState {
        let log = self.node.store();
        let mut hard_state = convert::hard_state_to_pb(&log.hard_state);
        if self.commits_alone() {
            hard_state.commit = Some(log.last());
        }
        hard_state
    }

    /// If the leader has sent a snapshot, makes the log in memory start after that snapshot. Returns the snapshot
    /// record for the WAL and the installation request for the applier.
    fn start_install(&mut self, snapshot: &rs::Snapshot) -> Option<(walpb::Snapshot, InstallSnapshot)> {
        let meta = snapshot.metadata.as_ref().filter(|meta| meta.index > 0)?;
        let conf_state = meta.conf_state.clone().unwrap_or_default();
        let record = walpb::Snapshot {
            index: Some(meta.index),
            term: Some(meta.term),
            conf_state: Some(convert::conf_state_to_pb(&conf_state)),
        };
        self.dispatch.start_install(meta.index, &mut self.answers);
        self.slow_disk.on_snapshot(meta.index);
        self.proposals.on_snapshot();
        self.on_committed_term(meta.term);
        self.node.mut_store().install(meta.index, meta.term, conf_state);
        Some((record, InstallSnapshot { index: meta.index, term: meta.term }))
    }

    /// Converts messages for other members to etcd's type, and registers snapshots that are being sent. In responses to
    /// read requests, restores the id (context) that the requesting member has chosen.
    pub(super) fn outgoing_messages(&mut self, messages: Vec<rs::Message>) -> Vec<raftpb::Message> {
        let mut outgoing_messages = Vec::with_capacity(messages.len());
        for mut message in messages {
            if message.msg_type == MessageType::MsgReadIndexResp
                && let Some(entry) = message.entries.first_mut()
            {
                match self.reads.take_original_context(&entry.data) {
                    Some(original) => entry.data = original,
                    None => continue, // this read round was already answered
                }
            }
            self.windows.on_sent(&message);
            self.election.announce(&mut message);
            outgoing_messages.extend(convert::message_to_pb(message));
        }
        outgoing_messages.iter().filter_map(SnapshotRequest::of).for_each(|request| self.snapshots.start(request));
        outgoing_messages
    }

    fn send(&mut self, messages: Vec<raftpb::Message>, output: &mut Output) {
        self.dispatch.send(messages, self.is_leader(), &mut output.messages);
    }
}
