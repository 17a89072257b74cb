//! Estimates the work, memory and disk space that a write needs beyond its own size. A request of a few bytes can read
//! all keys, store large values again, or add a row for each key that it deletes.
//!
//! The member that receives a write uses the estimate for admission control. A wrong estimate never changes the result
//! of a write. The estimate uses only the key index, and is quick enough for the thread of a connection: for a large
//! range, it uses the totals of the range instead of visiting each key.

use actd_client::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, compare::CompareTarget,
    range_request::SortTarget, request_op::Request,
};

use super::{KeyRange, View, index::Summary, memory, range};
use crate::storage::CHANGE_OVERHEAD_BYTES;

/// Maximum number of keys whose row sizes the estimate of one request looks up one by one. A range that would exceed
/// this number is estimated from its totals.
const EXAMINED_KEYS_MAX: u64 = 1_000;
/// The size of a record without its key and value.
const RECORD_OVERHEAD_BYTES: u64 = 48;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// Keys that the applier visits in the index.
    pub visited_keys: u64,
    /// Number of rows that the applier reads from the store. `read_bytes` is their total size.
    pub read_rows: u64,
    pub read_bytes: u64,
    /// The size of the rows in the response.
    pub response_bytes: u64,
    pub puts: u64,
    /// Number of puts with `ignore_value`. Each stores the old value again; `copied_bytes` is the total size of those
    /// rows.
    pub copied_values: u64,
    pub copied_bytes: u64,
    /// Deleted keys, and the disk space that a checkpoint requires for their tombstones.
    pub deleted_keys: u64,
    pub tombstone_bytes: u64,
    /// An upper bound for the memory that the reads, the deletions and the response need. If the request reads only a
    /// part of a large range, this bound is far too high; [`memory`] then computes a closer one.
    pub memory_bytes: u64,
}

impl Cost {
    pub fn of_put(view: &View, put: &PutRequest) -> Self {
        Estimator::new(view).put(put)
    }

    pub fn of_delete(view: &View, delete: &DeleteRangeRequest) -> Self {
        Estimator::new(view).delete(delete)
    }

    /// Returns the cost of a transaction without evaluating its compares. Each field is the higher of the values for
    /// the success branch and the failure branch, plus the cost of the compares.
    pub fn of_txn(view: &View, txn: &TxnRequest) -> Self {
        Estimator::new(view).txn(txn)
    }

    /// Returns the cost of a transaction that executes its success branch if `succeeded` is true, and its failure
    /// branch otherwise.
    pub fn of_branch(view: &View, txn: &TxnRequest, succeeded: bool) -> Self {
        let mut estimator = Estimator::new(view);
        let operations = if succeeded { &txn.success } else { &txn.failure };
        let compares = estimator.compares(txn);
        let branch = estimator.branch(operations);
        compares.plus(branch)
    }

    /// Estimates the memory that each member needs for the deletions of the write.
    pub fn deletion_memory_bytes(&self) -> u64 {
        self.deleted_keys * memory::DELETED_KEY_BYTES + self.tombstone_bytes
    }

    /// Returns the size of the new rows that are not part of the request: tombstones, and copies of values.
    pub fn new_row_bytes(&self) -> u64 {
        self.tombstone_bytes + self.copied_bytes
    }

    fn combine(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            visited_keys: combine(self.visited_keys, other.visited_keys),
            read_rows: combine(self.read_rows, other.read_rows),
            read_bytes: combine(self.read_bytes, other.read_bytes),
            response_bytes: combine(self.response_bytes, other.response_bytes),
            puts: combine(self.puts, other.puts),
            copied_values: combine(self.copied_values, other.copied_values),
            copied_bytes: combine(self.copied_bytes, other.copied_bytes),
            deleted_keys: combine(self.deleted_keys, other.deleted_keys),
            tombstone_bytes: combine(self.tombstone_bytes, other.tombstone_bytes),
            memory_bytes: combine(self.memory_bytes, other.memory_bytes),
        }
    }

    fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }
}

/// Returns the size of the current row of `key`, or 0 if the key does not exist.
pub fn row_bytes(view: &View, key: &[u8]) -> u64 {
    match view.index.get(key, view.revision) {
        Some(meta) => meta.row_bytes.into(),
        None => 0,
    }
}

/// Returns the disk space that a checkpoint requires for the tombstone of an average key in `range`.
pub fn bytes_per_tombstone(view: &View, range: KeyRange<'_>) -> u64 {
    average_tombstone_bytes(&view.index.summary(range))
}

pub(super) fn average_tombstone_bytes(sum: &Summary) -> u64 {
    /// Bytes that protobuf needs for the tag and the length of the key in a tombstone.
    const ENCODING_BYTES: u64 = 3;
    let average_key_bytes = sum.key_bytes.div_ceil(sum.keys.max(1)) as u64;
    CHANGE_OVERHEAD_BYTES + ENCODING_BYTES + average_key_bytes
}

/// The number and size of some rows.
#[derive(Clone, Copy, Default)]
struct Rows {
    count: u64,
    bytes: u64,
    /// The size of the largest row. For a range that is estimated from its totals, this is the average size instead.
    largest_bytes: u64,
    /// An upper bound for `bytes`.
    bytes_max: u64,
}

impl Rows {
    fn add(&mut self, bytes: u64) {
        self.count += 1;
        self.bytes += bytes;
        self.bytes_max += bytes;
        self.largest_bytes = self.largest_bytes.max(bytes);
    }

    fn limited_to(self, limit: u64) -> Self {
        let count = self.count.min(limit);
        Self { count, bytes: self.bytes.min(count * self.largest_bytes), ..self }
    }

    fn max(self, other: Self) -> Self {
        Self {
            count: self.count.max(other.count),
            bytes: self.bytes.max(other.bytes),
            largest_bytes: self.largest_bytes.max(other.largest_bytes),
            bytes_max: self.bytes_max.max(other.bytes_max),
        }
    }

    fn memory_bytes(self) -> u64 {
        memory::of_rows(self.count, self.bytes_max)
    }

    fn read_cost(self) -> Cost {
        Cost { read_rows: self.count, read_bytes: self.bytes, ..Cost::default() }
    }
}

struct Estimator<'a> {
    view: &'a View,
    examined_keys: u64,
    /// The rows that the transaction has put so far. Later ranges of the same transaction may return these rows.
    written: Rows,
}

impl<'a> Estimator<'a> {
    fn new(view: &'a View) -> Self {
        Self { view, examined_keys: 0, written: Rows::default() }
    }

    fn txn(&mut self, txn: &TxnRequest) -> Cost {
        let compares = self.compares(txn);
        // Only one branch is executed, so the second one must not see the puts of the first.
        let written_before = self.written;
        let success = self.branch(&txn.success);
        let written_on_success = std::mem::replace(&mut self.written, written_before);
        let failure = self.branch(&txn.failure);
        self.written = self.written.max(written_on_success);
        let higher_of_both = success.combine(failure, u64::max);
        compares.plus(higher_of_both)
    }

    fn branch(&mut self, operations: &[RequestOp]) -> Cost {
        let mut total = Cost::default();
        for operation in operations {
            let cost = match &operation.request {
                Some(Request::RequestRange(range)) => self.range(range),
                Some(Request::RequestPut(put)) => self.put(put),
                Some(Request::RequestDeleteRange(delete)) => self.delete(delete),
                Some(Request::RequestTxn(txn)) => self.txn(txn),
                None => Cost::default(),
            };
            total = total.plus(cost);
        }
        total
    }

    fn compares(&mut self, txn: &TxnRequest) -> Cost {
        let mut total = Cost::default();
        for compare in &txn.compare {
            total = total.plus(self.compare(compare));
        }
        total
    }

    fn compare(&mut self, compare: &Compare) -> Cost {
        let range = KeyRange::new(&compare.key, &compare.range_end);
        let visited_keys = if range.is_single() { 1 } else { self.live_keys(range) };
        let needs_rows = matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease);
        let read = if needs_rows { self.rows(range, self.view.revision, visited_keys) } else { Rows::default() };
        Cost { visited_keys, ..read.read_cost() }
    }

    fn put(&mut self, put: &PutRequest) -> Cost {
        let mut old = Rows::default();
        if put.prev_kv || put.ignore_value || put.ignore_lease {
            old.add(row_bytes(self.view, &put.key));
        }
        self.written.add((put.key.len() + put.value.len()) as u64);
        Cost {
            response_bytes: if put.prev_kv { old.bytes } else { 0 },
            puts: 1,
            copied_values: put.ignore_value.into(),
            copied_bytes: if put.ignore_value { old.bytes } else { 0 },
            memory_bytes: old.memory_bytes(),
            ..old.read_cost()
        }
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) -> Cost {
        let range = KeyRange::new(&delete.key, &delete.range_end);
        let keys = self.live_keys(range);
        let old = if delete.prev_kv { self.rows(range, self.view.revision, keys) } else { Rows::default() };
        Cost {
            visited_keys: keys,
            response_bytes: old.bytes,
            deleted_keys: keys,
            tombstone_bytes: keys * bytes_per_tombstone(self.view, range),
            memory_bytes: memory::of_deleted_keys(self.view, range, keys) + old.memory_bytes(),
            ..old.read_cost()
        }
    }

    fn range(&mut self, request: &RangeRequest) -> Cost {
        let visited_keys = range::count_visited_keys(self.view, request);
        if request.count_only {
            return Cost { visited_keys, ..Cost::default() };
        }
        let range = KeyRange::new(&request.key, &request.range_end);
        let revision = if request.revision > 0 { request.revision } else { self.view.revision };
        let limit = if request.limit > 0 { request.limit.unsigned_abs() } else { u64::MAX };
        let visited = self.rows(range, revision, visited_keys);
        let returned = visited.limited_to(limit);
        let response_bytes = if request.keys_only {
            let sum = self.view.index.summary(range);
            let average_key_bytes = (sum.key_bytes / sum.keys.max(1)) as u64;
            returned.count * (RECORD_OVERHEAD_BYTES + average_key_bytes)
        } else if range.is_single() {
            // An earlier put of the same transaction may have replaced the row.
            returned.bytes.max(self.written.largest_bytes)
        } else {
            returned.bytes + self.written.limited_to(limit).bytes
        };
        // A sort by value reads the rows of all visited keys; other requests read only the returned rows. Count these
        // rows even with `keys_only`: the index lacks the lease of a key's older rows, so they may still be read.
        let read = if request.sort_target() == SortTarget::Value { visited } else { returned };
        let memory_bytes = returned.memory_bytes() + self.written.memory_bytes();
        Cost { visited_keys, response_bytes, memory_bytes, ..read.read_cost() }
    }

    fn live_keys(&self, range: KeyRange<'_>) -> u64 {
        self.view.index.count(range, self.view.revision) as u64
    }

    /// Returns the rows that the first `count` keys of a range had at `revision`.
    fn rows(&mut self, range: KeyRange<'_>, revision: i64, count: u64) -> Rows {
        // If there are too many keys to look at each one, estimate from the totals of the range.
        if count > 1 && self.examined_keys + count > EXAMINED_KEYS_MAX {
            let sum = self.view.index.summary(range);
            // The newest row of a deleted key is a small tombstone. Do not count these rows, because they would lower
            // the average size.
            let deleted_keys = sum.keys - sum.live_keys;
            let puts = sum.rows - deleted_keys;
            let average_bytes = sum.row_bytes / puts.max(1) as u64;
            return Rows {
                count,
                bytes: count * average_bytes,
                largest_bytes: average_bytes,
                bytes_max: sum.row_bytes,
            };
        }
        self.examined_keys += count;
        let mut rows = Rows::default();
        self.view.index.visit(range, revision, &mut |_, meta| {
            rows.add(meta.row_bytes.into());
            rows.count < count
        });
        rows
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::compare::TargetUnion;

    use super::*;
    use crate::mvcc::test_support::*;

    /// Has a value of 100 kB, and 2,000 values of 1 kB.
    fn view() -> View {
        let mut db = TestStore::new();
        db.put("large", &"v".repeat(100_000));
        for n in 0..2_000 {
            db.put(&format!("k{n:04}"), &"v".repeat(965));
        }
        db.store.view()
    }

    #[test]
    fn the_response_has_ranges_previous_rows_and_earlier_puts() {
        let view = view();
        let nested = txn(vec![], vec![op(range("large", ""))], vec![op(range("large", "")); 2]);
        for (operations, expected_kilobytes) in [
            (vec![op(put("large", "")), op(delete("k", "l"))], 0),
            (vec![op(range("large", "")); 3], 300),
            (vec![op(range("k", "l"))], 2_000),
            (vec![op(RangeRequest { limit: 100, ..range("k", "l") })], 100),
            (vec![op(RangeRequest { keys_only: true, ..range("k", "l") })], 100),
            (vec![op(RangeRequest { count_only: true, ..range("k", "l") })], 0),
            (vec![op(PutRequest { prev_kv: true, ..put("large", "") })], 100),
            (vec![op(DeleteRangeRequest { prev_kv: true, ..delete("k", "k0500") })], 500),
            (vec![op(put("new", &"v".repeat(100_000))), op(range("new", "")), op(range("n", "o"))], 200),
            (vec![op(nested)], 200),
        ] {
            let kilobytes = Cost::of_txn(&view, &txn(vec![], vec![], operations)).response_bytes / 1_000;
            assert!(
                kilobytes.abs_diff(expected_kilobytes) <= expected_kilobytes / 10,
                "{kilobytes} {expected_kilobytes}"
            );
        }
    }

    #[test]
    fn sorting_and_comparing_values_reads_all_rows() {
        let view = view();
        let sorted = |target| RangeRequest { limit: 1, sort_order: 1, sort_target: target as i32, ..range("k", "l") };
        for (request, read_rows) in [
            (txn(vec![], vec![op(sorted(SortTarget::Value))], vec![]), 2_000),
            (txn(vec![], vec![op(sorted(SortTarget::Create))], vec![]), 1),
            (txn(vec![compare("k", "l", 1, TargetUnion::Value("x".into()))], vec![], vec![]), 2_000),
            (txn(vec![compare("k", "l", 1, TargetUnion::ModRevision(0))], vec![], vec![]), 0),
        ] {
            let cost = Cost::of_txn(&view, &request);
            assert_eq!((cost.visited_keys, cost.read_rows), (2_000, read_rows), "{request:?}");
            assert!(cost.response_bytes < 1_100, "{cost:?}");
        }
    }
}
