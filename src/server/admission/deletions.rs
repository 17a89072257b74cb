//! Refuses large deletions for which the disks have no room. A deletion adds a tombstone for each key, and only a later
//! compaction frees space.
//!
//! Each member reports its [`DiskRoom`] to the others. A deletion passes if its tombstones fit on a quorum, together
//! with the tombstones of the other deletions in progress on this member. The check is only an estimate, and it never
//! refuses the deletion of a lease's keys. So the store also copes with changes that do not fit: see
//! `Backlog::Overflow`.

use actd_control::guard;
use actd_kit::actor::Permit;
use actd_replica::peer::DiskRoom;
use actd_store::{
    mvcc::{
        self, KeyRange,
        cost::{Cost, bytes_per_tombstone},
    },
    storage::{CHANGE_OVERHEAD_BYTES, CurrentStore},
};

use crate::node::{Error, LocalMember};

/// A deletion always passes if its tombstones have at most this size, which is about 2,000 keys. Otherwise a full disk
/// could never be freed.
const SMALL_DELETION_BYTES: u64 = 256 << 10;

/// Size limit for a write that is accepted on a full disk after a large deletion. A compaction keeps the tombstones of
/// the revision at which it compacts. The write creates a newer revision, and a compaction at that one frees them.
const SMALL_WRITE_BYTES: u64 = 1 << 10;

/// Returns the room on this member's disk. `None` if the disk cannot be read.
pub(crate) fn own_room(state: &guard::State, storage: &CurrentStore, view: &mvcc::View) -> Option<DiskRoom> {
    let data_disk = state.disks.first()?;
    let free_bytes = storage.load().room_for_changes(data_disk.spare_bytes());
    Some(DiskRoom { free_bytes, used_bytes: used_bytes(view) })
}

/// Returns the size of all rows, with the overhead that a checkpoint allows for.
fn used_bytes(view: &mvcc::View) -> u64 {
    let sum = view.index.summary(KeyRange::ALL);
    sum.row_bytes + sum.rows as u64 * CHANGE_OVERHEAD_BYTES
}

/// Reserves the disk space for the tombstones of a write, until the returned permit is dropped.
pub(super) fn reserve_tombstones(local: &LocalMember, cost: &Cost) -> Result<Option<Permit>, Error> {
    if cost.deleted_keys <= 1 || cost.tombstone_bytes <= SMALL_DELETION_BYTES {
        return Ok(None);
    }
    // Reserve before the check, so that of two concurrent deletions at least one sees the other.
    let (permit, reserved_by_others) = local.limits().tombstones.reserve(cost.tombstone_bytes);
    let room = room_for_deletion(local, reserved_by_others);
    if cost.tombstone_bytes <= room {
        return Ok(Some(permit));
    }
    let bytes_per_key = cost.tombstone_bytes.div_ceil(cost.deleted_keys);
    let keys_max = (room / bytes_per_key).max(1);
    Err(Error::NoRoomForDeletion { keys: cost.deleted_keys, keys_max })
}

/// Returns whether the store is compacted at its newest revision, and that revision is a large deletion. A compaction
/// keeps the tombstones of the revision at which it compacts. Freeing them needs a write, which creates a newer
/// revision, and then another compaction.
pub(crate) fn needs_write_to_compact(local: &LocalMember) -> bool {
    let view = &local.view().load().kv;
    if view.compact_revision < view.revision {
        return false;
    }
    let sum = view.index.summary(KeyRange::ALL);
    let tombstones = (sum.keys - sum.live_keys) as u64;
    tombstones * bytes_per_tombstone(view, KeyRange::ALL) > SMALL_DELETION_BYTES
}

/// Returns whether a write of `bytes` passes although the disk is full, because only a newer revision lets a compaction
/// free the last deletion's tombstones. A deletion would create a revision, too, but no key may be left to delete.
pub(crate) fn may_write_to_compact(local: &LocalMember, bytes: u64) -> bool {
    bytes <= SMALL_WRITE_BYTES && needs_write_to_compact(local)
}

/// Returns how many keys of average length one request may delete. `None` if it may delete all.
pub(crate) fn deletable_keys(local: &LocalMember) -> Option<u64> {
    let view = &local.view().load().kv;
    let keys_max = room_for_deletion(local, 0) / bytes_per_tombstone(view, KeyRange::ALL);
    let live_keys = view.index.summary(KeyRange::ALL).live_keys as u64;
    if keys_max >= live_keys {
        return None;
    }
    // The deletion of a single key always passes.
    Some(keys_max.max(1))
}

/// Returns the size of the tombstones that fit on a quorum, besides `reserved` bytes.
fn room_for_deletion(local: &LocalMember, reserved: u64) -> u64 {
    let view = local.view().load();
    let used_now = used_bytes(&view.kv);
    let own_free_bytes = match own_room(&local.guard_state(), local.storage(), &view.kv) {
        Some(room) => free_bytes_now(room, used_now),
        None => u64::MAX,
    };

    let mut voter_count = 0;
    let mut free_bytes_of_voters = Vec::new();
    for voter in view.members.iter().filter(|member| !member.is_learner) {
        voter_count += 1;
        if voter.id == local.settings().member_id {
            free_bytes_of_voters.push(own_free_bytes);
            continue;
        }
        // A voter that is not connected cannot be part of the quorum that stores the deletion.
        if local.connected_since(voter.id).is_none() {
            continue;
        }
        let report = local.member_connections().report(voter.id);
        let free_bytes = match report.disk_room {
            Some(room) => free_bytes_now(room, used_now),
            // An etcd member sends no `disk_room`, nor does a member that cannot read its disk. Unless it reports a
            // full disk, assume that it has as much room as this member, because members mostly have equal disks.
            None if report.is_disk_full => 0,
            None => own_free_bytes,
        };
        free_bytes_of_voters.push(free_bytes);
    }

    // Take the quorum of the voters with the most room, and use the smallest room among them. If too few voters are
    // connected, use this member's own room.
    let quorum = voter_count / 2 + 1;
    free_bytes_of_voters.sort_unstable_by(|a, b| b.cmp(a));
    let free_on_quorum = free_bytes_of_voters.get(quorum - 1).copied().unwrap_or(own_free_bytes);
    free_on_quorum.saturating_sub(reserved).max(SMALL_DELETION_BYTES)
}

/// Estimates a member's free bytes now. Its report is some seconds old, so the rows that were written since are
/// subtracted. `used_now` is the current size of all rows.
fn free_bytes_now(reported: DiskRoom, used_now: u64) -> u64 {
    let written_since = used_now.saturating_sub(reported.used_bytes);
    reported.free_bytes.saturating_sub(written_since)
}
