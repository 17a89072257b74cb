//! Decides how far the log may be truncated.
//!
//! The store syncs the effects of some entries. Raft then asks the WAL writer for a snapshot record. When the WAL has
//! the record, raft drops the entries from memory.

use actd_client::pb::walpb;
use actd_kit::sim::{self, Bug};

use super::Raft;
use crate::raft::{convert, membership};

impl Raft {
    /// Called when the store has synced the effects of all entries up to `synced_index`. Returns a snapshot record for
    /// the WAL if the log can be truncated further.
    pub fn on_store_synced(&mut self, synced_index: u64) -> Option<walpb::Snapshot> {
        let log = self.node.store();
        let synced_index = if sim::has(Bug::LogDroppedTooEarly) { log.applied } else { synced_index };
        // Until a membership change has taken effect in raft-rs, raft-rs may read the change's entry. So the log must
        // keep this entry, even if the store has already synced it. During this time, `log.applied` is below the index
        // of the entry.
        let synced_index = synced_index.min(log.applied);
        // Without other members, nobody needs applied entries again. A new member gets a snapshot.
        let catch_up_entries =
            if membership::is_only_member(&self.node.raft) { 0 } else { self.options.catch_up_entries };
        let mut index = log.compactable_index(synced_index, catch_up_entries, self.options.catch_up_bytes);
        // A member that is receiving a snapshot will next need the entries after the snapshot. The log keeps these
        // entries unless it uses too much memory.
        if log.bytes() < 4 * self.options.catch_up_bytes
            && let Some(lowest) = self.snapshots.lowest_index()
        {
            index = index.min(lowest);
        }
        let term = raft::Storage::term(log, index).ok()?;
        let first = raft::Storage::first_index(log).ok()?;
        if index < first {
            return None;
        }
        // A snapshot record is valid only if the WAL also contains a commit index that is at least the record's index.
        self.writes.request_commit_write();
        let conf_state = convert::conf_state_to_pb(&self.node.store().conf_state);
        Some(walpb::Snapshot { index: Some(index), term: Some(term), conf_state: Some(conf_state) })
    }

    /// Drops entries up to `index` from memory.
    pub fn compact_log(&mut self, index: u64) {
        self.node.mut_store().compact(index);
    }

    /// Returns whether to truncate the log while there are no writes. This is the case if the entries use more than a
    /// megabyte of memory and this member is the only one, so that no follower needs them.
    pub(crate) fn should_truncate_log_while_idle(&self) -> bool {
        self.log_bytes() > 1 << 20 && membership::is_only_member(&self.node.raft)
    }

    /// Approximate size of the log entries in memory.
    pub fn log_bytes(&self) -> usize {
        self.node.store().bytes()
    }
}
