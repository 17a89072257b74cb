//! Turns each `Ready` of raft-rs into a log write and messages, and releases the messages that have waited for a write.

use actd_client::pb::{raftpb, walpb};
use actd_kit::sim;
use raft::eraftpb::{self as rs, MessageType};

use super::{Output, Raft};
use crate::raft::{Append, InstallSnapshot, SnapshotRequest, convert, election, membership, writes::add_messages};

impl Raft {
    /// Takes all work from raft-rs: log writes, messages and committed entries. The WAL writer must have room.
    pub(super) fn take_work_of_node(&mut self, output: &mut Output) {
        // Adjusting the limits of appends in flight and sending the commit index may add messages. Do both first, so
        // that the next `Ready` contains these messages.
        self.adjust_windows();
        if self.index_awaited_by_others > self.sent_commit {
            self.send_commit();
        }
        while self.node.has_ready() {
            self.take_ready(output);
        }
        // Committed entries are read from the log in memory. That log is complete only after all `Ready`s were taken.
        self.queue_committed();

        if let Some(number) = self.writes.take_requested_commit_write() {
            let hard_state = Some(self.hard_state_for_log());
            output.appends.push(Append { number, snapshot: None, entries: Vec::new(), hard_state, must_sync: false });
        }
    }

    /// Adjusts how many appends may be in flight to each follower.
    fn adjust_windows(&mut self) {
        let term = self.node.raft.term;
        let election_ticks = self.election_ticks();
        let is_responsive = |id| self.silence.ticks_of(id, term).silent < election_ticks;
        self.windows.adjust(&mut self.node.raft, self.unsynced_bytes_max, self.ticks, is_responsive);
    }

    /// Processes one `Ready`, a batch of work from raft-rs, in the order that raft-rs requires.
    fn take_ready(&mut self, output: &mut Output) {
        // IMPORTANT: do not call `step` or `tick` on the node before `advance_append_async`. raft-rs would lose
        // messages.
        let mut ready = self.node.ready();
        let number = ready.number();
        let must_sync = ready.must_sync();
        let entries = ready.take_entries();
        let hard_state = ready.hs().cloned();
        let confirmed_reads = ready.take_read_states();
        let mut immediate_messages = ready.take_messages();
        let mut messages_after_sync = ready.take_persisted_messages();

        let stored = &self.node.store().hard_state;
        let changes_vote = match &hard_state {
            Some(new) => new.term != stored.term || new.vote != stored.vote,
            None => false,
        };
        self.writes.record_ready(number, changes_vote);
        if changes_vote || self.writes.is_vote_in_flight() {
            // A sole voter becomes leader before its vote is durable. After a crash it could become leader of the same
            // term again and send different entries. So all messages wait until the vote is durable.
            messages_after_sync.splice(0..0, immediate_messages.drain(..));
        }
        // An election waits for this write, so the WAL writer must not delay it.
        if changes_vote || messages_after_sync.iter().any(election::is_vote) {
            output.urgent_append = Some(number);
        }

        // The snapshot comes first, because it replaces the log in memory, and the entries follow it.
        let snapshot = self.start_install(ready.snapshot());
        let install = snapshot.as_ref().map(|record| InstallSnapshot { index: record.index(), term: record.term() });
        let written_entries: Vec<_> = entries.iter().map(convert::entry_to_pb).collect();
        // `advance_append_async` drops the entries from raft-rs's memory, so they must be in the `MemLog` before that
        // call.
        self.node.mut_store().append(entries);
        if let Some(hard_state) = hard_state {
            self.node.mut_store().hard_state = hard_state;
            self.writes.mark_commit_unwritten();
        }
        self.node.advance_append_async(ready);

        let immediate_messages = self.outgoing_messages(immediate_messages);
        let messages_after_sync = self.outgoing_messages(messages_after_sync);
        // A leader sends new entries to the followers while its own disk still writes them.
        self.send(immediate_messages, output);
        self.answer_reads(confirmed_reads);

        if !must_sync {
            debug_assert!(written_entries.is_empty(), "raft-rs asks for a sync of all new entries");
            debug_assert!(snapshot.is_none(), "raft-rs asks for a sync of each snapshot");
            self.finish_ready_without_write(number, messages_after_sync, output);
            return;
        }
        let has_unwritten_commit = self.writes.take_unwritten_commit();
        // A snapshot record is valid only if the WAL also contains a commit index that is at least the record's index.
        let needs_hard_state = has_unwritten_commit || snapshot.is_some() || self.commits_alone();
        let hard_state = if needs_hard_state { Some(self.hard_state_for_log()) } else { None };
        let append = Append { number, snapshot, entries: written_entries, hard_state, must_sync };
        self.writes.start(&append, messages_after_sync, install, self.ticks);
        output.appends.push(append);
        sim::plant_bug!(AckBeforeSync, self.on_persisted(number, output));
    }

    /// Handles a `Ready` that has nothing to write. Its `messages` may still acknowledge earlier writes.
    fn finish_ready_without_write(&mut self, number: u64, messages: Vec<raftpb::Message>, output: &mut Output) {
        if let Some(newest_write) = self.writes.newest() {
            // The messages wait for the newest write in flight. This `Ready` needs no report of its own to raft-rs: the
            // report of a later `Ready` covers all lower numbers.
            add_messages(&mut newest_write.messages, messages);
        } else {
            self.send(messages, output);
            self.node.on_persist_ready(number);
        }
    }

    /// Called when all log writes up to `number` are durable. Each log write has the number of the batch (`Ready`) with
    /// which raft-rs requested it.
    pub fn on_persisted(&mut self, number: u64, output: &mut Output) {
        self.node.on_persist_ready(number);
        let mut messages = Vec::new();
        while let Some(write) = self.writes.finish_next(number) {
            if let Some(install) = write.install {
                output.install = Some(install);
            }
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
    fn hard_state_for_log(&self) -> raftpb::HardState {
        let log = self.node.store();
        let mut hard_state = convert::hard_state_to_pb(&log.hard_state);
        if self.commits_alone() {
            hard_state.commit = Some(log.last());
        }
        hard_state
    }

    /// If the leader has sent a snapshot, makes the log in memory start after that snapshot. Returns the snapshot
    /// record for the WAL. The applier installs the snapshot when that record is durable.
    fn start_install(&mut self, snapshot: &rs::Snapshot) -> Option<walpb::Snapshot> {
        let meta = snapshot.metadata.as_ref()?;
        // A `Ready` without a snapshot contains an empty one.
        if meta.index == 0 {
            return None;
        }
        let conf_state = meta.conf_state.clone().unwrap_or_default();
        let record = walpb::Snapshot {
            index: Some(meta.index),
            term: Some(meta.term),
            conf_state: Some(convert::conf_state_to_pb(&conf_state)),
        };
        self.dispatch.start_install(meta.index, &mut self.answers);
        self.slow_disk.on_snapshot(meta.index);
        // IMPORTANT: this comes before `on_committed_term`, which would otherwise repeat proposals that the snapshot
        // may contain.
        self.proposals.on_snapshot();
        self.on_committed_term(meta.term);
        self.node.mut_store().install(meta.index, meta.term, conf_state);
        Some(record)
    }

    /// Converts messages for other members to etcd's type, and registers snapshots that are being sent. In responses to
    /// read requests, restores the id (context) that the requesting member has chosen.
    pub(super) fn outgoing_messages(&mut self, messages: Vec<rs::Message>) -> Vec<raftpb::Message> {
        let mut outgoing_messages = Vec::with_capacity(messages.len());
        for mut message in messages {
            if message.msg_type == MessageType::MsgReadIndexResp
                && let Some(entry) = message.entries.first_mut()
            {
                let Some(original_context) = self.reads.take_original_context(&entry.data) else {
                    // This read round was already answered.
                    continue;
                };
                entry.data = original_context;
            }
            self.windows.on_sent(&message);
            self.election.announce(&mut message);
            outgoing_messages.extend(convert::message_to_pb(message));
        }
        for message in &outgoing_messages {
            if let Some(request) = SnapshotRequest::of(message) {
                self.snapshots.start(request);
            }
        }
        outgoing_messages
    }

    /// Moves messages to `output`, unless they must wait for a membership change.
    fn send(&mut self, messages: Vec<raftpb::Message>, output: &mut Output) {
        self.dispatch.send(messages, self.is_leader(), &mut output.messages);
    }
}
