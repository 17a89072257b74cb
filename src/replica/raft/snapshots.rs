//! Keeps track of snapshots that are being sent to other members. The log must keep the entries after such a snapshot,
//! because the receiver needs them next.
//!
//! raft-rs sends a member no entries until it has the result of the transfer, and takes any result for that of its newest
//! request. So no request may be dropped, and the results of older requests must not reach it.

use std::collections::HashMap;

use actd_client::pb::raftpb;
use actd_kit::sim::{self, Bug};
use raft::{Raft, eraftpb as rs};

use super::log::MemLog;

/// When a snapshot has been sent to a member, the log still keeps the entries after the snapshot for this many ticks:
/// 30 s with the default tick.
const KEEP_ENTRIES_TICKS: u64 = 300;

/// Identifies a request of raft to send a snapshot. Raft asks again without a result only in a later term, or for a higher
/// index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotRequest {
    pub to: u64,
    pub term: u64,
    pub index: u64,
}

impl SnapshotRequest {
    /// Returns `None` unless `message` is a `MsgSnap`. It must still have raft's index, not that of the store that is sent.
    pub fn of(message: &raftpb::Message) -> Option<Self> {
        (message.r#type() == raftpb::MessageType::MsgSnap).then(|| {
            let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
            Self { to: message.to(), term: message.term(), index: metadata.map_or(0, |metadata| metadata.index()) }
        })
    }

    /// Whether raft-rs waits for the result of this request.
    pub(super) fn is_awaited(self, raft: &Raft<MemLog>) -> bool {
        let awaited_index = raft.prs().get(self.to).map(|progress| progress.pending_snapshot);
        raft.term == self.term && awaited_index == Some(self.index) || sim::has(Bug::TransfersCancelEachOther)
    }
}

/// Drops the messages after the first `count`, except requests for snapshots.
pub(super) fn truncate_messages(messages: &mut Vec<rs::Message>, count: usize) {
    let excess = messages.split_off(count.min(messages.len()));
    messages.extend(excess.into_iter().filter(|message| message.msg_type == rs::MessageType::MsgSnapshot));
}

/// The snapshots that are being sent or were sent recently, by the id of the receiving member.
#[derive(Default)]
pub(crate) struct OutgoingSnapshots(HashMap<u64, OutgoingSnapshot>);

struct OutgoingSnapshot {
    request: SnapshotRequest,
    /// Tick at which the log may drop the entries after the snapshot. `None` while the snapshot is being sent.
    expiry_tick: Option<u64>,
}

impl OutgoingSnapshots {
    pub(crate) fn start(&mut self, request: SnapshotRequest) {
        self.0.insert(request.to, OutgoingSnapshot { request, expiry_tick: None });
    }

    /// Called when the transfer for `request` has ended, whether it succeeded or failed.
    pub(crate) fn finish(&mut self, request: SnapshotRequest, tick: u64) {
        if let Some(snapshot) = self.0.get_mut(&request.to).filter(|newest| newest.request == request) {
            snapshot.expiry_tick = Some(tick + sim::constant("keep_entries_ticks", KEEP_ENTRIES_TICKS));
        }
    }

    /// Forgets snapshots whose entries need not be kept any longer: expired ones, and those for members that were
    /// removed from the cluster.
    pub(crate) fn expire(&mut self, tick: u64, is_member: impl Fn(u64) -> bool) {
        self.0.retain(|id, snapshot| is_member(*id) && snapshot.expiry_tick.is_none_or(|expiry| tick < expiry));
    }

    /// Returns the lowest index of the registered snapshots. The log must keep all entries after this index. Returns
    /// `None` if no snapshot is registered.
    pub(crate) fn lowest_index(&self) -> Option<u64> {
        self.0.values().map(|snapshot| snapshot.request.index).min()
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
