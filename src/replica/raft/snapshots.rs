//! Keeps track of snapshots that are being sent to other members. The log must keep the entries after such a snapshot,
//! because the receiver needs them next.

use std::collections::HashMap;

use actd_kit::sim;

/// When a snapshot has been sent to a member, the log still keeps the entries after the snapshot for this many ticks:
/// 30 s with the default tick.
const KEEP_ENTRIES_TICKS: u64 = 300;

/// The snapshots that are being sent or were sent recently, by the id of the receiving member.
#[derive(Default)]
pub(crate) struct OutgoingSnapshots(HashMap<u64, OutgoingSnapshot>);

struct OutgoingSnapshot {
    index: u64,
    /// Tick at which the log may drop the entries after the snapshot. `None` while the snapshot is being sent.
    expiry_tick: Option<u64>,
}

impl OutgoingSnapshots {
    pub(crate) fn start(&mut self, to: u64, index: u64) {
        self.0.insert(to, OutgoingSnapshot { index, expiry_tick: None });
    }

    /// Called when the transfer of a snapshot to the member `to` has ended, whether it succeeded or failed.
    pub(crate) fn finish(&mut self, to: u64, tick: u64) {
        if let Some(snapshot) = self.0.get_mut(&to) {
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
        self.0.values().map(|snapshot| snapshot.index).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_kept_until_snapshots_expire_or_members_are_removed() {
        let mut snapshots = OutgoingSnapshots::default();
        assert_eq!(snapshots.lowest_index(), None);
        for (to, index) in [(1, 30), (2, 10), (3, 20)] {
            snapshots.start(to, index);
        }
        snapshots.finish(2, 5);
        snapshots.expire(KEEP_ENTRIES_TICKS + 4, |_| true);
        assert_eq!(snapshots.lowest_index(), Some(10));
        snapshots.expire(KEEP_ENTRIES_TICKS + 5, |_| true);
        assert_eq!(snapshots.lowest_index(), Some(20));
        snapshots.expire(10_000, |id| id != 3);
        assert_eq!(snapshots.lowest_index(), Some(30), "still being sent");
    }
}
