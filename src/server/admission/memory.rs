//! Reserves the memory that this member needs to apply a large write. The other members need at most as much.
//!
//! Other members may admit large writes at the same moment. For deletions, that is no danger unless memory is short,
//! because each member then has room to delete all keys ([`actd_store::memory_need`]). Where it is a danger, a write
//! reserves its memory once for each member.

use actd_kit::{
    actor::{LARGE_BYTES, ReadKind},
    memory::{Reservation, SMALL_REQUEST_BYTES},
};
use actd_store::{
    mvcc::{self, cost::Cost, memory},
    request::Request,
};

use super::plan::search_bytes;
use crate::node::{Caller, Error, LocalMember};

/// A deletion of up to this many keys passes even if memory is short. Otherwise a member whose memory is full could
/// never free any.
const UNCHECKED_DELETED_KEYS_MAX: u64 = 1_000;

/// Returns whether a write is large enough to need [`reserve`].
pub(super) fn must_reserve(cost: &Cost) -> bool {
    cost.memory_bytes > SMALL_REQUEST_BYTES || cost.new_row_bytes() >= LARGE_BYTES as u64
}

/// Reserves the memory to apply a write. Waits while other requests have reserved it, and fails if the write cannot
/// fit.
pub(super) async fn reserve(
    local: &LocalMember,
    caller: &Caller,
    request: &Request,
    cost: &Cost,
) -> Result<Reservation, Error> {
    let free_memory = &local.limits().free_memory;
    let backup_bytes = if local.has_backup() { memory::of_backup(cost.new_row_bytes()) } else { 0 };
    let added_bytes = backup_bytes + bytes_for_other_members(local, cost);
    let bytes_bound = cost.memory_bytes + added_bytes;

    // `try_reserve` lets small amounts pass without a check, so check medium-sized deletions here. Deleted keys stay in
    // the index until a compaction, so a series of unchecked deletions could fill the memory.
    if cost.deleted_keys > UNCHECKED_DELETED_KEYS_MAX && bytes_bound <= SMALL_REQUEST_BYTES {
        free_memory.check_free(bytes_bound).map_err(Error::NoMemoryForWrite)?;
    }
    if let Ok(reservation) = free_memory.try_reserve(bytes_bound) {
        return Ok(reservation);
    }

    // The quick upper bound can be much too high. Estimate the write key by key before refusing it.
    let request = request.clone();
    let views = local.view().clone();
    let bytes_max = actd_kit::memory::limit();
    let estimate = move || exact_bytes(&request, &views.load_full().kv, bytes_max);
    // The exact estimate can take long, so it runs on a thread of the reader.
    let reader = &local.limits().reader;
    let admitted = reader.enter(ReadKind::Search, caller.source(), search_bytes(cost) as usize).await?;
    let write_bytes = admitted.run(estimate).await?;
    free_memory.reserve(write_bytes + added_bytes).await.map_err(Error::NoMemoryForWrite)
}

/// Returns the memory that must stay free in case each other member admits a similar write now.
fn bytes_for_other_members(local: &LocalMember, cost: &Cost) -> u64 {
    let view = local.view().load();
    // The same value can be copied any number of times, so the stored data does not bound the copies.
    let mut bytes = cost.copied_bytes;
    if cost.deleted_keys > UNCHECKED_DELETED_KEYS_MAX && local.memory_need().is_short(actd_kit::memory::limit()) {
        bytes += cost.deletion_memory_bytes();
    }
    let other_members = view.members.len().saturating_sub(1) as u64;
    other_members * bytes
}

/// Returns the memory that a write needs. This visits each key of its ranges.
fn exact_bytes(request: &Request, view: &mvcc::View, bytes_max: u64) -> u64 {
    match request {
        Request::Put(put) => memory::of_put(view, put),
        Request::DeleteRange(delete) => memory::of_delete(view, delete),
        Request::Txn(txn) => memory::of_txn(view, txn, bytes_max),
        _ => 0,
    }
}
