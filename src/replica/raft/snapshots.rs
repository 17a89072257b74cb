//! Keeps track of snapshots that are being sent to other members. The log must keep the entries after such a snapshot,
//! because the receiver needs them next.
//!
//! raft-rs sends a member no entries until it has the result of the snapshot's transfer. So a request to send a
//! snapshot must never be dropped. raft-rs also assumes that each result belongs to its newest request. So the results
//! of older requests must not be reported to raft-rs.

use std::collections::HashMap;

use actd_client::pb::raftpb;
use actd_kit::sim;
use raft::{Raft, eraftpb as rs};

use super::log::MemLog;

/// When a snapshot has been sent to a member, the log still keeps the entries after the snapshot for this many ticks:
/// 30 s with the default tick.
const KEEP_ENTRIES_TICKS: u64 = 300;

/// Identifies a request of raft to send a snapshot. If raft makes a second request before the first has a result, the
/// second has a later term or a higher index. So these fields tell the two requests apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotRequest {
    pub to: u64,
    pub term: u64,
    pub index: u64,
}

impl SnapshotRequest {
    /// Returns the request that `message` makes, or `None` unless `message` is a `MsgSnap`. Call this before the
    /// snapshot index that raft has put into the message is replaced by the index of the store that is sent.
    pub fn of(message: &raftpb::Message) -> Option<Self> {
        if message.r#type() != raftpb::MessageType::MsgSnap {
            return None;
        }
        let index = match &message.snapshot {
            Some(raftpb::Snapshot { metadata: Some(metadata), .. }) => metadata.index(),
            _ => 0,
        };
        Some(Self { to: message.to(), term: message.term(), index })
    }

    /// Whether raft-rs waits for the result of this request.
    pub(super) fn is_awaited(self, raft: &Raft<MemLog>) -> bool {
        sim::plant_bug!(TransfersCancelEachOther, return true);
        let Some(progress) = raft.prs().get(self.to) else { return false };
        raft.term == self.term && progress.pending_snapshot == self.index
    }
}

/// Drops the messages after the first `count`, except requests for snapshots.
pub(super) fn truncate_messages(messages: &mut Vec<rs::Message>, count: usize) {
    if messages.len() <= count {
        return;
    }
    for message in messages.split_off(count) {
        if message.msg_type == rs::MessageType::MsgSnapshot {
            messages.push(message);
        }
    }
}

/// The snapshots that are being sent or were sent recently.
#[derive(Default)]
pub(crate) struct OutgoingSnapshots {
    by_receiver: HashMap<u64, OutgoingSnapshot>,
}

struct OutgoingSnapshot {
    request: SnapshotRequest,
    /// Tick at which the log may drop the entries after the snapshot. `None` while the snapshot is being sent.
    expiry_tick: Option<u64>,
}

impl OutgoingSnapshots {
    pub(crate) fn start(&mut self, request: SnapshotRequest) {
        self.by_receiver.insert(request.to, OutgoingSnapshot { request, expiry_tick: None });
    }

    /// Called when the transfer for `request` has ended, whether it succeeded or failed.
    pub(crate) fn finish(&mut self, request: SnapshotRequest, tick: u64) {
        let Some(newest) = self.by_receiver.get_mut(&request.to) else { return };
        // The end of an older transfer says nothing about the newest one.
        if newest.request != request {
            return;
        }
        let keep_ticks = sim::constant("keep_entries_ticks", KEEP_ENTRIES_TICKS);
        newest.expiry_tick = Some(tick + keep_ticks);
    }

    /// Forgets snapshots whose entries need not be kept any longer: expired ones, and those for members that were
    /// removed from the cluster.
    pub(crate) fn expire(&mut self, tick: u64, is_member: impl Fn(u64) -> bool) {
        self.by_receiver.retain(|id, snapshot| {
            let is_expired = snapshot.expiry_tick.is_some_and(|expiry_tick| tick >= expiry_tick);
            is_member(*id) && !is_expired
        });
    }

    /// Returns the lowest index of the registered snapshots. The log must keep all entries after this index. Returns
    /// `None` if no snapshot is registered.
    pub(crate) fn lowest_index(&self) -> Option<u64> {
        self.by_receiver.values().map(|snapshot| snapshot.request.index).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_request_for_a_snapshot_is_dropped() {
        use rs::MessageType::{MsgAppend, MsgSnapshot};
        let message = |msg_type| rs::Message { msg_type, ..Default::default() };
        let mut messages = [MsgAppend, MsgAppend, MsgSnapshot, MsgAppend].map(message).to_vec();
        truncate_messages(&mut messages, 1);
        assert_eq!(messages, [MsgAppend, MsgSnapshot].map(message));
    }

    #[test]
    fn log_is_kept_until_snapshots_expire_or_members_are_removed() {
        let mut snapshots = OutgoingSnapshots::default();
        assert_eq!(snapshots.lowest_index(), None);
        for (to, index) in [(1, 30), (2, 10), (3, 20)] {
            snapshots.start(SnapshotRequest { to, term: 2, index });
        }
        snapshots.finish(SnapshotRequest { to: 2, term: 2, index: 10 }, 5);
        let replaced = SnapshotRequest { to: 1, term: 1, index: 30 };
        snapshots.finish(replaced, 5);
        snapshots.expire(KEEP_ENTRIES_TICKS + 4, |_| true);
        assert_eq!(snapshots.lowest_index(), Some(10));
        snapshots.expire(KEEP_ENTRIES_TICKS + 5, |_| true);
        assert_eq!(snapshots.lowest_index(), Some(20));
        snapshots.expire(10_000, |id| id != 3);
        assert_eq!(snapshots.lowest_index(), Some(30), "still being sent");
    }
}
