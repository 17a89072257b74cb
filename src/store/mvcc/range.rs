//! Reads a range of keys at one revision, either completely or in chunks.

use std::{cell::Cell, cmp::Ordering, collections::BinaryHeap};

use actd_client::pb::{
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader,
        range_request::{SortOrder, SortTarget},
    },
    record::{KeyValue, RawKeyValue},
};
use actd_kit::sim;
use bytes::Bytes;
use prost::Message;

use super::{
    KeyRange,
    error::Error,
    index::{Index, KeyMeta, Walk},
    memory::RowMemory,
    revision::ROW_KEY_LEN,
    rows::{RowReader, StorageRows, WantedRow},
    view::{PinnedView, View},
};
use crate::storage::{Fetch, Storage};

/// Reads a range of keys. The header of the response contains only the revision.
pub fn range(view: &View, storage: &dyn Storage, req: &RangeRequest) -> Result<RangeResponse, Error> {
    let rows = StorageRows::new(view, storage, fetch_for_list(view, req));
    KeySpaceState::for_view(view, &rows).range(req)
}

/// Like [`range`], but fails with [`Error::TooLong`] if the response would exceed `limits`.
pub fn range_with_limits(
    view: &View,
    storage: &dyn Storage,
    limits: ReadLimits,
    fetch: Fetch,
    req: &RangeRequest,
) -> Result<RangeResponse, Error> {
    // A request with a limit may be one page of a list that is too large for the cache. So check the size of the whole
    // range, even if this response is short.
    let may_be_page = req.limit > 1;
    let fetch = if fetch == Fetch::Disk && may_be_page { fetch_for_list(view, req) } else { fetch };
    let rows = StorageRows::new(view, storage, fetch);
    let state = KeySpaceState::for_view(view, &rows).with_limits(limits);
    state.range(req)
}

/// Decides how the rows of a range are read. A large range is read in bulk, so that its rows do not evict other rows
/// from the cache. The size of the whole range decides, whatever the limit of the request is, because the client will
/// probably read the other pages, too.
fn fetch_for_list(view: &View, req: &RangeRequest) -> Fetch {
    /// A larger range is read in bulk. This size is an eighth of the smallest default cache.
    const CACHED_BYTES_MAX: u64 = 4 << 20;
    let sum = view.index.summary(KeyRange::new(&req.key, &req.range_end));
    // A read of an older revision may return rows that were replaced or deleted since, so all rows count.
    let reads_old_rows = req.revision > 0 && req.revision < sum.newest_revision;
    let bytes = if reads_old_rows { sum.row_bytes } else { sum.live_row_bytes };
    if bytes > CACHED_BYTES_MAX { Fetch::DiskInBulk } else { Fetch::Disk }
}

/// Returns an upper bound for the memory that [`range`] and the encoding of its response need. Reads no rows.
pub fn estimate_bytes(view: &View, req: &RangeRequest) -> usize {
    if req.count_only {
        return 0;
    }
    let range = KeyRange::new(&req.key, &req.range_end);
    let revision = if req.revision > 0 { req.revision.min(view.revision) } else { view.revision };
    let plan = RangePlan::new(req);
    let mut matching = 0;
    let mut rows = RowMemory::default();
    // For a sort by version or revision with a limit: the rank, position and size of each row that would be in the
    // response so far. The row that sorts last is on top of the heap, so it is dropped first.
    let mut best = BinaryHeap::new();
    view.index.walk(range, &plan.walk(req, revision), &mut |key, meta| {
        if matches_filters(req, &meta) {
            matching += 1;
            let row_bytes = record_bytes_max(req, key, &meta);
            if plan.drops_keys() {
                best.push((plan.rank(&meta), matching, row_bytes));
                if best.len() > plan.limit {
                    best.pop();
                }
            } else {
                rows.add(row_bytes);
            }
        }
        !plan.has_enough(matching)
    });
    if plan.target == SortTarget::Value {
        // The index does not know which rows the sort keeps, so assume the largest ones.
        let kept_bytes = rows.of_largest(plan.sorted_values_max());
        // `add_values` keeps each key of a batch in two lists: once with its position, and once without.
        let batch_bytes = matching.min(value_batch_keys()) * size_of::<(WantedRow, usize, WantedRow)>();
        return kept_bytes + batch_bytes;
    }
    for (_, _, row_bytes) in best {
        rows.add(row_bytes);
    }
    // `select` collects up to 2 × limit keys before it drops the worse half, so add the memory of the extra keys.
    let dropped_keys_max = matching.saturating_sub(plan.limit).min(plan.limit);
    rows.of_largest(plan.limit) + dropped_keys_max * size_of::<SelectedKey>()
}

/// Number of keys whose rows a sort by value reads as one batch, in their order on disk. The lists for one batch need
/// about 5 MiB.
fn value_batch_keys() -> usize {
    actd_kit::limit!(64 << 10, in_tests: 8)
}

/// Returns an upper bound for the number of keys that [`range`] visits.
pub fn count_visited_keys(view: &View, req: &RangeRequest) -> u64 {
    let range = KeyRange::new(&req.key, &req.range_end);
    let only_counts_current_keys = req.count_only && req.revision <= 0;
    if range.is_single() || only_counts_current_keys {
        return 1;
    }
    if req.revision > 0 {
        // Also count deleted keys and newer keys. The read visits them, although only some of them existed at
        // `revision`.
        return view.index.summary(range).keys as u64;
    }
    let keys = view.index.count(range, view.revision) as u64;
    if req.limit > 0 && RangePlan::new(req).stops_early {
        // The read visits one more key, to learn whether there are more.
        return keys.min(req.limit.unsigned_abs() + 1);
    }
    keys
}

/// Limits for the work of one read request.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// Maximum number of keys that the read visits.
    pub keys: usize,
    /// Maximum size of the rows that the read needs, or of the keys if it needs no rows.
    pub bytes: usize,
}

impl ReadLimits {
    pub const NONE: Self = Self { keys: usize::MAX, bytes: usize::MAX };
}

pub(super) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

/// The state of the key space that a range request reads: either a published view, or the state during a transaction.
pub(super) struct KeySpaceState<'a> {
    pub index: &'a Index,
    pub rows: &'a dyn RowReader,
    /// The newest revision in the index.
    pub revision: i64,
    pub compact_revision: i64,
    /// The keys and bytes that the request may still read. `None` means that the request has no limits.
    remaining: Option<Cell<ReadLimits>>,
}

impl<'a> KeySpaceState<'a> {
    pub(crate) fn new(index: &'a Index, rows: &'a dyn RowReader, revision: i64, compact_revision: i64) -> Self {
        Self { index, rows, revision, compact_revision, remaining: None }
    }

    pub(crate) fn for_view(view: &'a View, rows: &'a dyn RowReader) -> Self {
        Self::new(&view.index, rows, view.revision, view.compact_revision)
    }

    pub(crate) fn with_limits(self, limits: ReadLimits) -> Self {
        Self { remaining: Some(Cell::new(limits)), ..self }
    }

    /// Returns the keys and bytes that the request may still read. `None` means that the request has no limits.
    pub(crate) fn remaining_limits(&self) -> Option<ReadLimits> {
        self.remaining.as_ref().map(Cell::get)
    }

    /// Charges the read of one key: subtracts one key and `bytes` from the remaining limits. If the limits would be
    /// exceeded, changes nothing and fails with [`Error::TooLong`].
    pub(crate) fn charge_key(&self, bytes: usize) -> Result<(), Error> {
        self.charge(1, bytes)
    }

    fn charge(&self, keys: usize, bytes: usize) -> Result<(), Error> {
        let Some(remaining) = &self.remaining else { return Ok(()) };
        let limits = remaining.get();
        if keys > limits.keys || bytes > limits.bytes {
            return Err(Error::TooLong);
        }
        remaining.set(ReadLimits { keys: limits.keys - keys, bytes: limits.bytes - bytes });
        Ok(())
    }

    /// Returns the revision at which a request must be executed. 0 and negative numbers mean the current revision.
    fn read_revision(&self, requested: i64) -> Result<i64, Error> {
        if requested > self.revision {
            return Err(Error::FutureRev);
        }
        if requested <= 0 {
            return Ok(self.revision);
        }
        if requested < self.compact_revision {
            return Err(Error::Compacted);
        }
        Ok(requested)
    }

    pub(crate) fn range(&self, req: &RangeRequest) -> Result<RangeResponse, Error> {
        let revision = self.read_revision(req.revision)?;
        let range = KeyRange::new(&req.key, &req.range_end);
        let mut answer = RangeResponse { header: header(self.revision), ..Default::default() };
        if req.count_only {
            answer.count = self.count(range, revision);
            return Ok(answer);
        }
        if range.is_single() {
            let Some(meta) = self.index.get(&req.key, revision) else { return Ok(answer) };
            // The count includes keys that the filters reject.
            answer.count = 1;
            if matches_filters(req, &meta) {
                self.charge_key(record_bytes_max(req, &req.key, &meta))?;
                let row = WantedRow::new(&req.key, meta.modified);
                let selected = SelectedKey { key: req.key.clone(), row, meta };
                answer.kvs = self.records(req, vec![selected])?;
            }
            return Ok(answer);
        }
        if range.is_empty() {
            return Ok(answer);
        }

        let plan = RangePlan::new(req);
        let (kvs, matching) = if plan.target == SortTarget::Value {
            self.sorted_by_value(req, &plan, revision)?
        } else {
            self.sorted_by_index(req, &plan, revision)?
        };
        answer.kvs = kvs;
        answer.more = matching > plan.limit;
        // The count covers the whole range, whatever the limit and the filters are.
        let has_counted_all_keys = !answer.more && !has_filter(req);
        answer.count = if has_counted_all_keys { matching as i64 } else { self.count(range, revision) };
        assert!(answer.kvs.len() as i64 <= answer.count, "a response must not contain more keys than it counts");
        Ok(answer)
    }

    /// Reads a range that is sorted by key, version or revision, all of which the index knows. Returns the records of
    /// the response, and the number of keys that match the filters. If that number is above the limit, it may be too
    /// low, because the walk over the index can stop early.
    fn sorted_by_index(
        &self,
        req: &RangeRequest,
        plan: &RangePlan,
        revision: i64,
    ) -> Result<(Vec<RawKeyValue>, usize), Error> {
        let (mut selected, matching) = self.select(req, plan, revision)?;
        plan.keep_best(&mut selected);
        if plan.drops_keys() {
            // Subtract the size of the kept rows from the read limits. `select` has subtracted only the number of keys,
            // because it did not know yet which rows the sort would keep.
            let bytes = selected.iter().map(|kept| record_bytes_max(req, &kept.key, &kept.meta)).sum();
            self.charge(0, bytes)?;
        }
        let records = self.records(req, selected)?;
        Ok((records, matching))
    }

    /// Walks the index and returns the candidates for the response, and the number of visited keys that match the
    /// filters. Subtracts the visited keys from the read limits.
    fn select(&self, req: &RangeRequest, plan: &RangePlan, revision: i64) -> Result<(Vec<SelectedKey>, usize), Error> {
        let walk = plan.walk(req, revision);
        let is_newest_first = plan.descending && matches!(plan.target, SortTarget::Create | SortTarget::Mod);
        let mut selected = Vec::new();
        let mut matching = 0;
        // A new key is a candidate only if its rank is below this one: the rank of the last key that fitted into the
        // limit at the previous sort. With equal ranks, the key that the walk found first wins.
        let mut rank_to_beat = i64::MAX;
        let mut result = Ok(());
        self.index.walk(KeyRange::new(&req.key, &req.range_end), &walk, &mut |key, meta| {
            let matches = matches_filters(req, &meta);
            if matches {
                matching += 1;
            }
            // The walk visits one key beyond the limit, only to learn whether there are more keys. That key does not
            // count towards the read limits.
            let is_last = plan.has_enough(matching);
            if !is_last {
                // Only rows that will be read count towards the byte limit. If a sort may still drop this key,
                // `sorted_by_index` counts its row later. Otherwise count the row now, so that a read that is too long
                // fails early.
                let bytes = if matches && !plan.drops_keys() { record_bytes_max(req, key, &meta) } else { 0 };
                if let Err(e) = self.charge_key(bytes) {
                    result = Err(e);
                    return false;
                }
            }
            if !matches || plan.rank(&meta) >= rank_to_beat {
                return !is_last;
            }

            selected.push(SelectedKey::new(key, meta, req.keys_only));
            // Collect up to 2 × limit keys, then keep the best half. This bounds memory without sorting after every
            // key.
            if plan.drops_keys() && selected.len() / 2 >= plan.limit {
                plan.keep_best(&mut selected);
                rank_to_beat = plan.rank(&selected[plan.limit - 1].meta);
                if is_newest_first {
                    // In a newest-first sort, the rank is the negated revision. A key that was last modified before
                    // `revision_to_beat` cannot enter the response, so let the walk skip such keys.
                    let revision_to_beat = -rank_to_beat;
                    walk.modified_min.set(walk.modified_min.get().max(revision_to_beat));
                }
            }
            !is_last
        });
        result?;
        Ok((selected, matching))
    }

    fn count(&self, range: KeyRange<'_>, revision: i64) -> i64 {
        if range.is_empty() { 0 } else { self.index.count(range, revision) as i64 }
    }

    /// Returns the records of `selected` in the same order, without values if the request wants only keys.
    fn records(&self, req: &RangeRequest, selected: Vec<SelectedKey>) -> Result<Vec<RawKeyValue>, Error> {
        if !req.keys_only {
            return self.fetch(&selected);
        }
        if is_sorted_by_value(req) {
            let records = self.fetch(&selected)?;
            return records.iter().map(without_value).collect();
        }
        self.records_without_values(selected)
    }

    /// Builds the records of `selected` from the index, without their values.
    fn records_without_values(&self, selected: Vec<SelectedKey>) -> Result<Vec<RawKeyValue>, Error> {
        let leases = self.leases_of(&selected)?;
        let keys_with_leases = selected.into_iter().zip(leases);
        let records = keys_with_leases.map(|(key, lease)| record_without_value(key.key, &key.meta, lease).to_raw());
        Ok(records.collect())
    }

    /// Returns the lease of each key of `selected`, or 0 for none. The index knows only the lease of a key's newest
    /// row, so older rows with a lease are read from storage.
    fn leases_of(&self, selected: &[SelectedKey]) -> Result<Vec<i64>, Error> {
        let mut leases = vec![0; selected.len()];
        let mut unknown_positions = Vec::new();
        for (position, key) in selected.iter().enumerate() {
            match key.meta.known_lease() {
                Some(lease) => leases[position] = lease,
                None => unknown_positions.push(position),
            }
        }

        // Storage reads rows in the order of their revisions.
        unknown_positions.sort_unstable_by_key(|&position| selected[position].meta.modified);
        let wanted: Vec<WantedRow> = unknown_positions.iter().map(|&position| selected[position].row).collect();
        let mut stored_leases = Vec::with_capacity(wanted.len());
        self.rows.rows(&wanted, &mut |row| {
            let lease = decode_key_value(&row).map(|record| record.lease);
            stored_leases.push(lease);
        })?;
        for (position, lease) in unknown_positions.into_iter().zip(stored_leases) {
            leases[position] = lease?;
        }
        Ok(leases)
    }

    /// Reads the records of `selected` from storage and returns them in the same order. The rows are read in the order
    /// of their revisions, because this is their order on disk.
    fn fetch(&self, selected: &[SelectedKey]) -> Result<Vec<RawKeyValue>, Error> {
        if let [selected_key] = selected {
            let record = self.rows.row(selected_key.row)?;
            return Ok(vec![record]);
        }
        // Pair each row with its position in the response, so that the order can be restored after the sort.
        let mut disk_order: Vec<(usize, WantedRow)> = selected.iter().map(|key| key.row).enumerate().collect();
        disk_order.sort_unstable_by_key(|(_, row)| row.revision);
        let wanted: Vec<WantedRow> = disk_order.iter().map(|(_, row)| *row).collect();
        let mut positions = disk_order.iter().map(|(position, _)| *position);
        let mut records = vec![RawKeyValue::default(); selected.len()];
        self.rows.rows(&wanted, &mut |record| {
            let position = positions.next().expect("storage returned more rows than requested");
            records[position] = record;
        })?;
        assert!(positions.next().is_none(), "storage returned fewer rows than requested");
        Ok(records)
    }

    /// Reads a range that is sorted by value, with the same results as [`Self::sorted_by_index`]. The index has no
    /// values, so this function reads the rows of all matching keys. To bound memory, it keeps only the rows that sort
    /// first so far.
    fn sorted_by_value(
        &self,
        req: &RangeRequest,
        plan: &RangePlan,
        revision: i64,
    ) -> Result<(Vec<RawKeyValue>, usize), Error> {
        let mut best = Vec::new();
        let mut batch = Vec::new();
        let mut matching = 0;
        let mut result = Ok(());
        self.index.walk(KeyRange::new(&req.key, &req.range_end), &plan.walk(req, revision), &mut |key, meta| {
            let mut row_bytes = 0;
            if matches_filters(req, &meta) {
                batch.push((WantedRow::new(key, meta.modified), matching));
                matching += 1;
                row_bytes = meta.row_bytes as usize;
            }
            if plan.has_enough(matching) {
                return false;
            }
            result = self.charge_key(row_bytes);
            if result.is_ok() && batch.len() >= value_batch_keys() {
                result = self.add_values(std::mem::take(&mut batch), plan, &mut best);
            }
            result.is_ok()
        });
        result?;
        self.add_values(batch, plan, &mut best)?;
        plan.keep_best_values(&mut best);
        let to_record = |row: RowWithValue| if req.keys_only { without_value(&row.record) } else { Ok(row.record) };
        let records = best.into_iter().map(to_record).collect::<Result<_, _>>()?;
        Ok((records, matching))
    }

    /// Reads the rows of `batch` and adds them to `best`. Whenever `best` is full, drops the rows that sort beyond the
    /// limit. The number in each item of `batch` is the key's position among the matching keys.
    fn add_values(
        &self,
        mut batch: Vec<(WantedRow, usize)>,
        plan: &RangePlan,
        best: &mut Vec<RowWithValue>,
    ) -> Result<(), Error> {
        batch.sort_unstable_by_key(|(row, _)| row.revision);
        let wanted: Vec<WantedRow> = batch.iter().map(|(row, _)| *row).collect();
        let mut positions = batch.iter().map(|(_, position)| *position);
        let mut result = Ok(());
        self.rows.rows(&wanted, &mut |record| {
            let position = positions.next().expect("storage returned more rows than requested");
            match decode_key_value(&record) {
                Ok(KeyValue { value, .. }) => best.push(RowWithValue { value, position, record }),
                Err(e) => result = Err(e),
            }
            if best.len() >= plan.sorted_values_max() {
                plan.keep_best_values(best);
            }
        })?;
        assert!(positions.next().is_none(), "storage returned fewer rows than requested");
        result
    }
}

/// A row during a sort by value.
struct RowWithValue {
    value: Bytes,
    /// The row's position in key order. It breaks ties between equal values.
    position: usize,
    record: RawKeyValue,
}

/// A key that was selected for the response. `key` may be empty if the record is read from storage, because the record
/// contains the key.
struct SelectedKey {
    key: Bytes,
    row: WantedRow,
    meta: KeyMeta,
}

impl SelectedKey {
    fn new(key: &[u8], meta: KeyMeta, keys_only: bool) -> Self {
        let copy = if keys_only { Bytes::copy_from_slice(key) } else { Bytes::new() };
        Self { key: copy, row: WantedRow::new(key, meta.modified), meta }
    }
}

fn record_without_value(key: Bytes, meta: &KeyMeta, lease: i64) -> KeyValue {
    let KeyMeta { created, modified, version, .. } = *meta;
    KeyValue { key, create_revision: created, mod_revision: modified.main, version, lease, value: Bytes::new() }
}

/// Returns the encoded size of a field with `len` bytes, or of a record in a response.
fn field_len(len: usize) -> usize {
    1 + prost::length_delimiter_len(len) + len
}

/// Returns the exact size of the encoded record of `key` without its value.
fn key_only_record_len(key: &[u8], meta: &KeyMeta) -> usize {
    // Protobuf leaves out an empty field.
    let key_len = if key.is_empty() { 0 } else { field_len(key.len()) };
    let numbers_len = record_without_value(Bytes::new(), meta, 0).encoded_len();
    key_len + numbers_len + usize::from(meta.lease_bytes)
}

/// Returns the maximum size of the record that the request reads or builds for `key`.
fn record_bytes_max(req: &RangeRequest, key: &[u8], meta: &KeyMeta) -> usize {
    if req.keys_only && !is_sorted_by_value(req) { key_only_bytes_max(key, meta) } else { meta.row_bytes as usize }
}

/// Like [`record_bytes_max`], for a request that needs no values. If the index does not know the lease of the key, the
/// whole row must still be read, so its full size counts.
fn key_only_bytes_max(key: &[u8], meta: &KeyMeta) -> usize {
    match meta.known_lease() {
        Some(_) => key.len() + RECORD_OVERHEAD_MAX + usize::from(meta.lease_bytes),
        None => meta.row_bytes as usize,
    }
}

/// Maximum size of an encoded record without its key and value: three numbers, and the tags and lengths of five fields.
const RECORD_OVERHEAD_MAX: usize = 48;

pub(super) fn decode_key_value(raw: &RawKeyValue) -> Result<KeyValue, Error> {
    raw.decode_record().map_err(Error::damaged)
}

fn without_value(raw: &RawKeyValue) -> Result<RawKeyValue, Error> {
    Ok(KeyValue { value: Bytes::new(), ..decode_key_value(raw)? }.to_raw())
}

fn is_sorted_by_value(req: &RangeRequest) -> bool {
    req.sort_target == SortTarget::Value as i32
}

fn has_filter(req: &RangeRequest) -> bool {
    [req.min_mod_revision, req.max_mod_revision, req.min_create_revision, req.max_create_revision] != [0; 4]
}

fn matches_filters(req: &RangeRequest, meta: &KeyMeta) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(meta.modified.main, req.min_mod_revision, req.max_mod_revision)
        && within(meta.created, req.min_create_revision, req.max_create_revision)
}

/// How a range request is executed: the order of the response, and whether all keys must be visited.
struct RangePlan {
    target: SortTarget,
    descending: bool,
    /// Maximum number of keys in the response, or `usize::MAX` if the request has no limit.
    limit: usize,
    /// Whether the response needs only the first keys of the range.
    stops_early: bool,
}

impl RangePlan {
    fn new(req: &RangeRequest) -> Self {
        // The API rejects unknown sort orders and targets. But other members may have written them into the log, so
        // they are treated like the default.
        let order = SortOrder::try_from(req.sort_order).unwrap_or(SortOrder::None);
        let target = SortTarget::try_from(req.sort_target).unwrap_or(SortTarget::Key);
        // As in etcd, a request with the sort order `None` and without filters reads only the first keys of the range:
        // as many as its limit, and one more. If its sort target is not the key, these keys are then sorted by the
        // target, in ascending order. So the additional key can end up in the response.
        let first_keys_suffice = order == SortOrder::None || (order == SortOrder::Ascend && target == SortTarget::Key);
        let limit = match usize::try_from(req.limit) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(limit) => limit,
        };
        Self {
            target,
            limit,
            descending: order == SortOrder::Descend,
            stops_early: first_keys_suffice && !has_filter(req),
        }
    }

    fn walk(&self, req: &RangeRequest, revision: i64) -> Walk {
        // The mod revision of a key is at least its create revision, so both filters give a lower bound for it.
        let modified_min = Cell::new(req.min_mod_revision.max(req.min_create_revision));
        Walk { revision, is_backwards: self.descending && self.target == SortTarget::Key, modified_min }
    }

    /// Returns whether the walk can stop after `matching` keys have passed the filters.
    fn has_enough(&self, matching: usize) -> bool {
        matching > self.limit && (self.stops_early || self.target == SortTarget::Key)
    }

    /// Returns whether the request has a limit and sorts by version, create revision or mod revision. A key that the
    /// walk has selected can then be dropped for a later key that sorts before it. The rows of dropped keys are never
    /// read.
    fn drops_keys(&self) -> bool {
        self.limit != usize::MAX && !matches!(self.target, SortTarget::Key | SortTarget::Value)
    }

    /// Returns the sort key ("rank") of a key. Keys with a lower rank come first in the response. Keys with equal ranks
    /// stay in the order in which the walk over the index found them.
    fn rank(&self, meta: &KeyMeta) -> i64 {
        let number = match self.target {
            SortTarget::Key | SortTarget::Value => 0,
            SortTarget::Version => meta.version,
            SortTarget::Create => meta.created,
            SortTarget::Mod => meta.modified.main,
        };
        if self.descending { -number } else { number }
    }

    /// Sorts `selected` into the order of the response, and drops the keys beyond the limit.
    fn keep_best(&self, selected: &mut Vec<SelectedKey>) {
        // The walk returns keys in key order. The sort must be stable, so that this order breaks ties.
        if self.target != SortTarget::Key {
            selected.sort_by_key(|key| self.rank(&key.meta));
        }
        selected.truncate(self.limit);
    }

    /// Returns how many rows a sort by value holds at most. This is a quarter more than the limit, so that the rows
    /// need not be sorted after each new one.
    fn sorted_values_max(&self) -> usize {
        self.limit.saturating_add(self.limit / 4 + 1)
    }

    fn keep_best_values(&self, rows: &mut Vec<RowWithValue>) {
        rows.sort_unstable_by(|a, b| self.compare_values(a, b).then(a.position.cmp(&b.position)));
        rows.truncate(self.limit);
    }

    fn compare_values(&self, a: &RowWithValue, b: &RowWithValue) -> Ordering {
        if self.descending { b.value.cmp(&a.value) } else { a.value.cmp(&b.value) }
    }
}

/// Reads a long range in chunks. All chunks are read at the same revision, but each chunk uses the newest view.
#[derive(Clone, Debug)]
pub struct RangeCursor {
    /// The revision at which all chunks are read.
    revision: i64,
    /// The current revision when the read began. The header of the last chunk contains this revision.
    header_revision: i64,
    next_key: Bytes,
    range_end: Bytes,
    keys_only: bool,
    fetch: Fetch,
    /// Number of keys in the whole range, even if the limit of the request is lower.
    count: i64,
    /// Whether the range has more keys than the limit of the request.
    more: bool,
    /// Number of keys that all remaining chunks together must return.
    keys_left: usize,
    done: bool,
}

impl RangeCursor {
    /// Returns whether `req` can be read in chunks. The response must be in key order, and the request must have no
    /// revision filters.
    pub fn supports(req: &RangeRequest) -> bool {
        let plan = RangePlan::new(req);
        plan.stops_early && plan.target == SortTarget::Key
    }

    /// Prepares to read `req` in chunks. [`Self::supports`] must have returned true for `req`.
    pub fn new(view: &View, storage: &dyn Storage, req: &RangeRequest) -> Result<Self, Error> {
        debug_assert!(Self::supports(req), "only ranges in key order can be read in chunks");
        let fetch = fetch_for_list(view, req);
        let rows = StorageRows::new(view, storage, fetch);
        let state = KeySpaceState::for_view(view, &rows);
        let revision = state.read_revision(req.revision)?;
        let count = state.count(KeyRange::new(&req.key, &req.range_end), revision);
        let wanted = if req.count_only {
            0
        } else if req.limit > 0 {
            count.min(req.limit)
        } else {
            count
        };
        Ok(Self {
            revision,
            header_revision: view.revision,
            next_key: req.key.clone(),
            range_end: req.range_end.clone(),
            keys_only: req.keys_only,
            fetch,
            count,
            more: !req.count_only && wanted < count,
            keys_left: wanted as usize,
            done: false,
        })
    }

    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Number of keys in the whole range, even if the limit of the request is lower.
    pub fn count(&self) -> i64 {
        self.count
    }

    /// Returns whether the range has more keys than the limit of the request.
    pub fn more(&self) -> bool {
        self.more
    }

    pub fn keys_left(&self) -> usize {
        self.keys_left
    }

    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Returns the encoded size of the records in all remaining chunks. Uses only the index and reads no rows.
    pub fn encoded_bytes(&self, view: &View) -> u64 {
        if self.keys_left == 0 {
            return 0;
        }
        let mut keys_left = self.keys_left;
        let mut bytes = 0;
        view.index.visit(self.remaining_range(), self.revision, &mut |key, meta| {
            let record_len =
                if self.keys_only { key_only_record_len(key, &meta) } else { meta.row_bytes as usize - ROW_KEY_LEN };
            bytes += field_len(record_len) as u64;
            keys_left -= 1;
            keys_left > 0
        });
        bytes
    }

    fn remaining_range(&self) -> KeyRange<'_> {
        KeyRange::new(&self.next_key, &self.range_end)
    }

    /// Returns the next chunk of the response. It has at least one key, unless the whole response has none. `max_bytes`
    /// limits the total size of the rows, but a single row may exceed it. Only the last chunk has a header, `more` and
    /// `count`.
    pub fn next_chunk(
        &mut self,
        view: &View,
        storage: &dyn Storage,
        max_keys: usize,
        max_bytes: usize,
    ) -> Result<RangeResponse, Error> {
        let rows = StorageRows::new(view, storage, self.fetch);
        self.read_chunk(view, &rows, max_keys, max_bytes)
    }

    /// Like [`Self::next_chunk`], but reads from a pinned view. Use it after a compaction has passed the revision of
    /// this cursor, because the newest view can then no longer read that revision.
    pub fn next_pinned_chunk(&mut self, pinned: &PinnedView, max_bytes: usize) -> Result<RangeResponse, Error> {
        self.read_chunk(&pinned.view, pinned, usize::MAX, max_bytes)
    }

    /// Returns a copy of `pinned` that keeps only the rows of the remaining chunks readable, so that storage can free
    /// the memory and files of other rows.
    pub fn narrow(&self, pinned: &PinnedView) -> PinnedView {
        let rows = pinned.rows.narrow(|keep_row| {
            let mut keys_left = self.keys_left;
            pinned.view.index.visit(self.remaining_range(), self.revision, &mut |_, meta| {
                keep_row(&meta.modified.to_row_key(false));
                keys_left = keys_left.saturating_sub(1);
                keys_left > 0
            });
        });
        PinnedView { view: pinned.view.clone(), rows, storage: pinned.storage.clone() }
    }

    fn read_chunk(
        &mut self,
        view: &View,
        rows: &dyn RowReader,
        max_keys: usize,
        max_bytes: usize,
    ) -> Result<RangeResponse, Error> {
        assert!(!self.done, "all chunks have been read");
        if self.revision < view.compact_revision {
            return Err(Error::Compacted);
        }
        assert!(view.revision >= self.header_revision, "a later chunk must not use an older view");

        let chunk_keys_max = self.keys_left.min(max_keys.max(1));
        let mut selected: Vec<SelectedKey> = Vec::new();
        let mut bytes = 0;
        let mut last_key = Vec::new();
        if chunk_keys_max > 0 {
            let revision = self.revision;
            sim::plant_bug!(ChunkAtNewerRevision if revision == self.header_revision, let revision = view.revision);
            view.index.visit(self.remaining_range(), revision, &mut |key, meta| {
                bytes += if self.keys_only { key_only_bytes_max(key, &meta) } else { meta.row_bytes as usize };
                // The first row may exceed the limit. Otherwise the cursor could never pass a large row.
                if !selected.is_empty() && bytes > max_bytes {
                    return false;
                }
                selected.push(SelectedKey::new(key, meta, self.keys_only));
                last_key.clear();
                last_key.extend_from_slice(key);
                selected.len() < chunk_keys_max
            });
            assert!(!selected.is_empty(), "keys at a fixed revision must not disappear");
        }
        let keys_left = self.keys_left - selected.len();
        let state = KeySpaceState::for_view(view, rows);
        let kvs = if self.keys_only { state.records_without_values(selected)? } else { state.fetch(&selected)? };

        let mut chunk = RangeResponse { kvs, ..Default::default() };
        let is_last = keys_left == 0;
        if is_last {
            chunk.header = header(self.header_revision);
            chunk.count = self.count;
            chunk.more = self.more;
        }

        // The cursor moves only after the rows are read, so that the caller can repeat a chunk that has failed. The
        // next chunk starts at the smallest key after the last one.
        last_key.push(0);
        self.next_key = last_key.into();
        self.keys_left = keys_left;
        self.done = is_last;
        Ok(chunk)
    }
}
