//! Estimates the memory that a request needs, from the key index alone. The member that receives the request refuses it
//! if not enough memory is free. A wrong estimate never changes the result of a write.
//!
//! [`Cost`](super::cost::Cost) has a quick upper bound for writes. The estimates here are closer but slower, because
//! they visit each key. So they run in the reader actor.

use actd_client::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
};

use super::{KeyRange, KeySet, Revision, View, cost, index::Summary, range};

/// Memory that a deletion needs for each key, besides the key itself: two rows in the index, the key's share of a
/// copied index leaf, and the tombstone.
pub(super) const DELETED_KEY_BYTES: u64 = 300;
/// Memory for bookkeeping per row while a range is read. The read keeps an entry for the row in several temporary
/// lists.
const LISTED_ROW_BYTES: usize = 224;
/// A row of at least this size is shared with the encoded response. A smaller row is copied, and so needs its memory
/// twice.
const SHARED_ROW_BYTES_MIN: usize = 1 << 10;
/// The size of a row without its key and value.
const ROW_OVERHEAD_BYTES: usize = 64;

/// Adds up the memory that the rows of a response need. Rows are grouped into size classes, one for each power of two,
/// so that the memory of the largest rows can be estimated without a list of all rows.
pub(super) struct RowMemory {
    classes: [SizeClass; usize::BITS as usize],
}

#[derive(Clone, Copy, Default)]
struct SizeClass {
    rows: usize,
    bytes: usize,
    largest_bytes: usize,
}

impl Default for RowMemory {
    fn default() -> Self {
        Self { classes: [SizeClass::default(); usize::BITS as usize] }
    }
}

impl RowMemory {
    pub(super) fn add(&mut self, row_bytes: usize) {
        let copied_bytes = if row_bytes < SHARED_ROW_BYTES_MIN { row_bytes + size_of::<bytes::Bytes>() } else { 0 };
        // The read frees its temporary lists before the encoding copies the row. So count the list entries or the copy,
        // whichever is larger.
        let extra_bytes = copied_bytes.max(LISTED_ROW_BYTES);
        let bytes = with_rounding(row_bytes as u64) as usize + extra_bytes;
        let class = &mut self.classes[bytes.ilog2() as usize];
        class.rows += 1;
        class.bytes += bytes;
        class.largest_bytes = class.largest_bytes.max(bytes);
    }

    /// Returns an upper bound for the memory of any `count` of the rows.
    pub(super) fn of_largest(&self, mut count: usize) -> usize {
        let mut bytes = 0;
        for class in self.classes.iter().rev() {
            let rows = class.rows.min(count);
            bytes += class.bytes.min(rows * class.largest_bytes);
            count -= rows;
        }
        bytes
    }
}

/// Adds an eighth to `bytes`, because the allocator rounds sizes up by that much on average.
pub(crate) fn with_rounding(bytes: u64) -> u64 {
    bytes + bytes / 8
}

/// Returns the memory that `count` rows with a total size of `bytes` need in a response. Use it instead of
/// [`RowMemory`] if the size of each row is unknown. It assumes that every row is copied.
pub(super) fn of_rows(count: u64, bytes: u64) -> u64 {
    with_rounding(bytes) + bytes + count * LISTED_ROW_BYTES as u64
}

/// Returns the memory that each member needs to delete `count` keys of `range`.
pub(super) fn of_deleted_keys(view: &View, range: KeyRange<'_>, count: u64) -> u64 {
    // Count the length of all keys in the range, including keys that are already deleted. `count` times the average
    // length could be too low, because short deleted keys would lower the average.
    of_tombstones(count, view.index.summary(range).key_bytes as u64)
}

fn of_tombstones(count: u64, key_bytes: u64) -> u64 {
    count * DELETED_KEY_BYTES + with_rounding(key_bytes)
}

/// Returns the memory that each member needs to delete all of these keys.
pub(crate) fn of_deleting_all(keys: &Summary, has_backup: bool) -> u64 {
    let count = keys.live_keys as u64;
    let backup_bytes = if has_backup { of_backup(count * cost::average_tombstone_bytes(keys)) } else { 0 };
    of_tombstones(count, keys.key_bytes as u64) + backup_bytes
}

/// Returns the memory that the continuous backup needs for new rows of this size. It holds three copies of them: as
/// records, as a block, and compressed.
pub fn of_backup(row_bytes: u64) -> u64 {
    3 * row_bytes
}

pub fn of_put(view: &View, put: &PutRequest) -> u64 {
    let copies = if put.ignore_value {
        // The old row and its copy are in memory together.
        2
    } else if put.prev_kv {
        1
    } else {
        0
    };
    with_rounding(copies * cost::row_bytes(view, &put.key))
}

pub fn of_delete(view: &View, delete: &DeleteRangeRequest) -> u64 {
    of_delete_after(view, delete, &KeySet::default())
}

/// Returns the memory that `delete` needs inside a transaction. Keys in `deleted` are not deleted again: an earlier
/// operation of the same transaction has deleted them.
fn of_delete_after(view: &View, delete: &DeleteRangeRequest, deleted: &KeySet) -> u64 {
    let mut bytes = 0;
    view.index.visit(KeyRange::new(&delete.key, &delete.range_end), view.revision, &mut |key, _| {
        if !deleted.contains(key) {
            bytes += DELETED_KEY_BYTES + with_rounding(key.len() as u64);
        }
        true
    });
    if delete.prev_kv {
        let previous =
            RangeRequest { key: delete.key.clone(), range_end: delete.range_end.clone(), ..Default::default() };
        bytes += range::estimate_bytes(view, &previous) as u64;
    }
    bytes
}

/// Returns the memory that a transaction needs. Uses the branch that needs more, because other writes may still change
/// the result of the compares. Stops counting once the result exceeds `bytes_max`.
pub fn of_txn(view: &View, txn: &TxnRequest, bytes_max: u64) -> u64 {
    of_branches(&mut view.clone(), txn, bytes_max)
}

/// Returns the memory of the branch of `txn` that needs more. Also adds the puts of both branches to `view`, because
/// later ranges of the transaction may return the new rows.
fn of_branches(view: &mut View, txn: &TxnRequest, bytes_max: u64) -> u64 {
    let success = of_branch(view, &txn.success, bytes_max);
    let failure = of_branch(view, &txn.failure, bytes_max);
    success.max(failure)
}

fn of_branch(view: &mut View, operations: &[RequestOp], bytes_max: u64) -> u64 {
    let mut bytes = 0;
    let mut deleted = KeySet::default();
    for operation in operations {
        bytes += match &operation.request {
            Some(Request::RequestRange(range)) => range::estimate_bytes(view, range) as u64,
            Some(Request::RequestDeleteRange(delete)) => {
                let delete_bytes = of_delete_after(view, delete, &deleted);
                deleted.add(KeyRange::new(&delete.key, &delete.range_end));
                delete_bytes
            }
            Some(Request::RequestTxn(txn)) => of_branches(view, txn, bytes_max),
            Some(Request::RequestPut(put)) => {
                let put_bytes = of_put(view, put);
                add_put(view, put);
                put_bytes
            }
            None => 0,
        };
        if bytes > bytes_max {
            break;
        }
    }
    bytes
}

/// Adds `put` to the index of `view`. The key keeps at least its old size, because this put may not be executed.
fn add_put(view: &mut View, put: &PutRequest) {
    let new_bytes = (ROW_OVERHEAD_BYTES + put.key.len() + put.value.len()) as u64;
    let row_bytes = new_bytes.max(cost::row_bytes(view, &put.key));
    let row_bytes = u32::try_from(row_bytes).unwrap_or(u32::MAX);
    view.revision += 1;
    view.index.put(&put.key, Revision::new(view.revision, 0), row_bytes);
}
