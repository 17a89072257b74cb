//! Decides how far the log may be truncated.
//!
//! The store syncs the effects of some entries. Raft then asks the WAL writer for a snapshot record. When the WAL has
//! the record, raft drops the entries from memory.

use actd_client::pb::walpb;
use actd_kit::sim;

use super::Raft;
use crate::raft::{convert, membership};

/// The log keeps the entries that the receiver of a snapshot needs next, but only while the log in memory is smaller
/// than this multiple of `catch_up_bytes`.
const SNAPSHOT_CATCH_UP_FACTOR: usize = 4;
/// An idle member truncates its log only if the entries use more memory than this.
const IDLE_LOG_BYTES_MAX: usize = 1 << 20;

impl Raft {
    /// Called when the store has synced the effects of all entries up to `synced_index`. Returns a snapshot record for
    /// the WAL if the log can be truncated further.
    pub fn on_store_synced(&mut self, synced_index: u64) -> Option<walpb::Snapshot> {
        let index = self.last_unneeded_index(synced_index);
        let log = self.node.store();
        if index < log.first() {
            return None;
        }
        let term = raft::Storage::term(log, index).ok()?;
        let conf_state = convert::conf_state_to_pb(&log.conf_state);
        // A snapshot record is valid only if the WAL also contains a commit index that is at least the record's index.
        self.writes.request_commit_write();
        Some(walpb::Snapshot { index: Some(index), term: Some(term), conf_state: Some(conf_state) })
    }

    /// Returns the index up to which the log need not keep its entries, neither for this member nor for others.
    fn last_unneeded_index(&self, synced_index: u64) -> u64 {
        let log = self.node.store();
        sim::plant_bug!(LogDroppedTooEarly, let synced_index = log.applied);
        // raft-rs may read the entry of a membership change until the change has taken effect, even if the store has
        // already synced it. During this time, `log.applied` is below the index of the entry.
        let synced_index = synced_index.min(log.applied);

        // The only member of a cluster keeps no applied entries, because no follower could need them. A new member gets
        // a snapshot.
        let is_only_member = membership::is_only_member(&self.node.raft);
        let catch_up_entries = if is_only_member { 0 } else { self.options.catch_up_entries };
        let index = log.compactable_index(synced_index, catch_up_entries, self.options.catch_up_bytes);

        // A member that is receiving a snapshot will next need the entries after the snapshot. The log keeps these
        // entries unless it uses too much memory.
        let has_memory = log.bytes() < SNAPSHOT_CATCH_UP_FACTOR * self.options.catch_up_bytes;
        if has_memory && let Some(snapshot_index) = self.snapshots.lowest_index() {
            return index.min(snapshot_index);
        }
        index
    }

    /// Drops entries up to `index` from memory.
    pub fn compact_log(&mut self, index: u64) {
        self.node.mut_store().compact(index);
    }

    /// Whether to truncate the log while there are no writes. Only a member without followers does so.
    pub(crate) fn should_truncate_log_while_idle(&self) -> bool {
        self.log_bytes() > IDLE_LOG_BYTES_MAX && membership::is_only_member(&self.node.raft)
    }

    /// Approximate size of the log entries in memory.
    pub fn log_bytes(&self) -> usize {
        self.node.store().bytes()
    }
}
