//! Reads a range of keys at one revision, either completely or in chunks.

use std::{cell::Cell, cmp::Ordering};

use actd_client::pb::{
    etcdserverpb::{
        RangeRequest, RangeResponse, ResponseHeader,
        range_request::{SortOrder, SortTarget},
    },
    record::{KeyValue, RawKeyValue},
};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    KeyRange, Revision,
    error::Error,
    index::{Index, KeyMeta},
    revision::ROW_KEY_LEN,
    store::newest_compaction,
    view::View,
};
use crate::storage::{Bucket, Storage};

/// Reads a range of keys. The header of the response contains only the revision.
pub fn range(view: &View, storage: &dyn Storage, req: &RangeRequest) -> Result<RangeResponse, Error> {
    KeySpaceState::for_view(view, &StorageRows::for_view(view, storage)).range(req)
}

/// Like [`range`], but fails with [`Error::TooLong`] if the response would exceed `limits`, or if `is_late` returns
/// true. That function is called after every few rows that may have to be read from the disk.
pub fn range_with_limits(
    view: &View,
    storage: &dyn Storage,
    limits: ReadLimits,
    is_late: &dyn Fn() -> bool,
    req: &RangeRequest,
) -> Result<RangeResponse, Error> {
    KeySpaceState::for_view(view, &StorageRows::for_view(view, storage).until(is_late)).with_limits(limits).range(req)
}

/// Estimates the memory that the response of [`range`] needs. Uses only the index and reads no rows.
pub fn estimate_bytes(view: &View, req: &RangeRequest) -> usize {
    let range = KeyRange::new(&req.key, &req.range_end);
    let revision = if req.revision > 0 { req.revision.min(view.revision) } else { view.revision };
    let mut selected = 0;
    let mut bytes = 0;
    if !req.count_only && !range.is_empty() {
        view.index.visit(range, revision, &mut |key, meta| {
            if matches_filters(req, &meta) {
                selected += 1;
                bytes += record_bytes_max(req, key, &meta);
            }
            true
        });
    }
    let records_bytes = match usize::try_from(req.limit) {
        // A limit makes the response smaller. But if the response is sorted by value, all values are read first.
        Ok(limit) if (1..selected).contains(&limit) && !is_sorted_by_value(req) => bytes / selected * limit,
        _ => bytes,
    };
    selected * size_of::<SelectedKey>() + records_bytes
}

/// Counts the keys that [`range`] visits.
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
    match u64::try_from(req.limit) {
        Ok(limit @ 1..) if RangePlan::new(req).stops_early => keys.min(limit + 1),
        _ => keys,
    }
}

/// Limits for the work of one read request.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// Maximum number of keys that the read visits.
    pub keys: usize,
    /// Maximum size of the rows that the read needs, or of the keys if it needs no rows.
    pub bytes: usize,
}

/// The revision of a row to read, and the key that the index expects in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WantedRow {
    pub revision: Revision,
    /// A hash, because a copy of each key would make lists slower.
    key_hash: u64,
}

impl WantedRow {
    pub fn new(key: &[u8], revision: Revision) -> Self {
        Self { revision, key_hash: xxh3_64(key) }
    }

    /// Returns the record if it has the right key. Otherwise a client would get data that it may not be allowed to read.
    fn check(self, storage: &dyn Storage, record: Bytes) -> Result<RawKeyValue, Error> {
        if xxh3_64(key_of_record(&record)) == self.key_hash {
            return Ok(RawKeyValue(record));
        }
        let Revision { main, sub } = self.revision;
        Err(storage.reject_index(&format!("row {main}_{sub} belongs to another key")).into())
    }
}

/// Returns the key in an encoded record. It is the first field, unless it is empty.
pub(super) fn key_of_record(record: &[u8]) -> &[u8] {
    let Some(mut rest) = record.strip_prefix(b"\x0a") else { return &[] };
    prost::decode_length_delimiter(&mut rest).ok().and_then(|len| rest.get(..len)).unwrap_or_default()
}

/// Returns the record of a put. Returns `None` if the row does not exist, for example because it was deleted after a
/// compaction.
pub fn record_at(storage: &dyn Storage, wanted: WantedRow) -> Result<Option<RawKeyValue>, Error> {
    storage.get(Bucket::Key, &wanted.revision.to_row_key(false))?.map(|row| wanted.check(storage, row)).transpose()
}

pub(super) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

/// Reads the records of puts by their revisions.
pub(super) trait RowReader {
    fn row(&self, wanted: WantedRow) -> Result<RawKeyValue, Error>;

    /// Reads the records of `wanted`, which must be in ascending order, and passes each record to `take`.
    fn rows(&self, wanted: &[WantedRow], take: &mut dyn FnMut(RawKeyValue)) -> Result<(), Error> {
        for row in wanted {
            take(self.row(*row)?);
        }
        Ok(())
    }
}

/// Reads the rows of a view from storage. If there was a compaction after the view was created, some of these rows
/// might already be deleted.
pub(super) struct StorageRows<'a> {
    storage: &'a dyn Storage,
    compact_revision: i64,
    is_late: &'a dyn Fn() -> bool,
    /// Number of separate reads and scans so far. Each of them may have waited for the disk.
    seeks: Cell<usize>,
}

impl<'a> StorageRows<'a> {
    pub(crate) fn for_view(view: &View, storage: &'a dyn Storage) -> Self {
        Self { storage, compact_revision: view.compact_revision, is_late: &|| false, seeks: Cell::new(0) }
    }

    /// Lets reads fail with [`Error::TooLong`] once `is_late` returns true.
    pub(crate) fn until(self, is_late: &'a dyn Fn() -> bool) -> Self {
        Self { is_late, ..self }
    }

    fn begin_seek(&self) -> Result<(), Error> {
        /// Reading the clock takes a tenth as long as reading a cached row.
        const SEEKS_PER_CHECK: usize = 4;
        self.seeks.set(self.seeks.get() + 1);
        if self.seeks.get().is_multiple_of(SEEKS_PER_CHECK) && (self.is_late)() { Err(Error::TooLong) } else { Ok(()) }
    }
}

/// Returns the error for a row that is in a view but not in storage. If there was a compaction after the view was
/// created, the view is outdated. Otherwise the store is damaged.
pub(super) fn missing_row_error(storage: &dyn Storage, compact_revision: i64, rev: Revision) -> Error {
    match newest_compaction(storage) {
        Ok(newest) if newest > compact_revision => Error::ViewOutdated,
        Ok(_) => Error::missing_row(rev),
        Err(e) => e,
    }
}

/// Starting a scan takes about as long as a few separate reads. So a scan starts only if at least this many requested
/// rows are close together.
const SCAN_ROWS_MIN: usize = 8;
/// A scan skips at most this many rows to reach the next requested row. If that row is farther away, a separate read is
/// faster.
const SKIPPED_ROWS_MAX: usize = 8;

/// Returns whether the first rows of `wanted` are so close together that a scan is faster than separate reads.
fn is_scan_faster(wanted: &[WantedRow]) -> bool {
    let (Some(first), Some(last)) = (wanted.first(), wanted.get(SCAN_ROWS_MIN - 1)) else { return false };
    let (first, last) = (first.revision, last.revision);
    let skipped_max = (SCAN_ROWS_MIN * SKIPPED_ROWS_MAX) as i64;
    // The distance counts writes, or rows if all are from the same write.
    let distance = if last.main > first.main { last.main - first.main } else { last.sub - first.sub };
    distance <= skipped_max
}

impl RowReader for StorageRows<'_> {
    fn row(&self, wanted: WantedRow) -> Result<RawKeyValue, Error> {
        self.begin_seek()?;
        let missing = || missing_row_error(self.storage, self.compact_revision, wanted.revision);
        record_at(self.storage, wanted)?.ok_or_else(missing)
    }

    fn rows(&self, wanted: &[WantedRow], take: &mut dyn FnMut(RawKeyValue)) -> Result<(), Error> {
        debug_assert!(wanted.is_sorted(), "revisions must be in ascending order");
        let mut left = wanted;
        while let Some((row, rest)) = left.split_first() {
            if is_scan_faster(left) {
                left = self.scan(left, take)?;
            } else {
                take(self.row(*row)?);
                left = rest;
            }
        }
        Ok(())
    }
}

impl StorageRows<'_> {
    /// Reads rows with one scan, until the next requested row is too far away. Returns the revisions that are left.
    fn scan<'r>(&self, wanted: &'r [WantedRow], take: &mut dyn FnMut(RawKeyValue)) -> Result<&'r [WantedRow], Error> {
        let (Some(first), Some(last)) = (wanted.first(), wanted.last()) else { return Ok(wanted) };
        self.begin_seek()?;
        let mut left = wanted;
        let mut skipped = 0;
        let missing = |row: &WantedRow| missing_row_error(self.storage, self.compact_revision, row.revision);
        let from = first.revision.to_row_key(false);
        let to = last.revision.to_row_key(true);
        self.storage.try_scan(Bucket::Key, &from, &to, |row_key, value| {
            let (Some(next), Some((rev, _))) = (left.first(), Revision::from_row_key(row_key)) else {
                return Ok(false);
            };
            match rev.cmp(&next.revision) {
                Ordering::Less => skipped += 1,
                Ordering::Greater => return Err(missing(next)),
                Ordering::Equal => {
                    take(next.check(self.storage, value)?);
                    left = &left[1..];
                    skipped = 0;
                }
            }
            Ok(!left.is_empty() && skipped <= SKIPPED_ROWS_MAX)
        })?;
        // If the scan has found none of the requested rows, the first of them is missing.
        if left.len() == wanted.len() { Err(missing(first)) } else { Ok(left) }
    }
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

    /// Subtracts one key and `bytes` from the remaining limits. If they are too small, changes nothing and returns
    /// false.
    pub(crate) fn admit_key(&self, bytes: usize) -> bool {
        self.admit(1, bytes)
    }

    fn admit(&self, key_count: usize, bytes: usize) -> bool {
        let Some(remaining) = &self.remaining else { return true };
        let ReadLimits { keys, bytes: free } = remaining.get();
        let (Some(keys), Some(free)) = (keys.checked_sub(key_count), free.checked_sub(bytes)) else { return false };
        remaining.set(ReadLimits { keys, bytes: free });
        true
    }

    /// Returns the revision at which a request must be executed. 0 and negative numbers mean the current revision.
    fn read_revision(&self, requested: i64) -> Result<i64, Error> {
        match requested {
            r if r > self.revision => Err(Error::FutureRev),
            r if r <= 0 => Ok(self.revision),
            r if r < self.compact_revision => Err(Error::Compacted),
            r => Ok(r),
        }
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
            if let Some(meta) = self.index.get(&req.key, revision) {
                answer.count = 1;
                if matches_filters(req, &meta) {
                    if !self.admit_key(record_bytes_max(req, &req.key, &meta)) {
                        return Err(Error::TooLong);
                    }
                    let selected = SelectedKey { key: req.key.clone(), key_hash: xxh3_64(&req.key), meta };
                    answer.kvs = self.records(req, vec![selected])?;
                }
            }
            return Ok(answer);
        }
        if range.is_empty() {
            return Ok(answer);
        }

        let limit = usize::try_from(req.limit).ok().filter(|l| *l > 0).unwrap_or(usize::MAX);
        let plan = RangePlan::new(req);
        // Visits one key more than the limit, to find out whether the range has more keys than the response.
        let visits_max = if plan.stops_early { limit.saturating_add(1) } else { usize::MAX };
        // Only rows that are read count towards `self.remaining`. If the sort and the limit drop some keys, these rows are
        // known only afterwards. Otherwise they count at once, so that a read that is too long ends early.
        let reads_all_selected = limit == usize::MAX
            || plan.target == SortTarget::Value
            || plan.stops_early && plan.target == SortTarget::Key;
        let mut selected = Vec::new();
        let mut visited = 0;
        let mut too_long = false;
        self.index.visit(range, revision, &mut |key, meta| {
            visited += 1;
            let is_selected = matches_filters(req, &meta);
            // The key after the limit does not count towards `self.remaining`, because the response has at most `limit`
            // keys.
            let is_after_limit = plan.stops_early && visited > limit;
            let copied_key = if is_selected && req.keys_only { key } else { &[] };
            let bytes =
                if is_selected && reads_all_selected { record_bytes_max(req, key, &meta) } else { copied_key.len() };
            too_long = !is_after_limit && !self.admit_key(bytes);
            if too_long {
                return false;
            }
            if is_selected {
                selected.push(SelectedKey { key: Bytes::copy_from_slice(copied_key), key_hash: xxh3_64(key), meta });
            }
            visited < visits_max
        });
        if too_long {
            return Err(Error::TooLong);
        }
        answer.count = if visited < visits_max { visited as i64 } else { self.count(range, revision) };
        answer.more = selected.len() > limit;

        answer.kvs = if plan.target == SortTarget::Value {
            self.sorted_by_value(req, selected, plan.descending, limit)?
        } else {
            plan.sort(&mut selected);
            selected.truncate(limit);
            // Copied keys are already counted.
            let bytes = selected.iter().map(|key| record_bytes_max(req, &[], &key.meta));
            if !reads_all_selected && !self.admit(0, bytes.sum()) {
                return Err(Error::TooLong);
            }
            self.records(req, selected)?
        };
        assert!(answer.kvs.len() as i64 <= answer.count, "a response must not contain more keys than it counts");
        Ok(answer)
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
            return self.fetch(&selected)?.iter().map(without_value).collect();
        }
        self.records_without_values(selected)
    }

    /// The index knows all numbers of a record except its lease. So this function reads only the rows that have one.
    fn records_without_values(&self, selected: Vec<SelectedKey>) -> Result<Vec<RawKeyValue>, Error> {
        let mut leased: Vec<_> = selected.iter().enumerate().filter(|(_, key)| key.meta.lease_bytes > 0).collect();
        leased.sort_unstable_by_key(|(_, key)| key.meta.modified);
        let wanted: Vec<WantedRow> = leased.iter().map(|(_, key)| key.row()).collect();
        let mut found = Vec::with_capacity(wanted.len());
        self.rows.rows(&wanted, &mut |row| found.push(decode_key_value(&row).map(|record| record.lease)))?;
        let mut leases = vec![0; selected.len()];
        for ((place, _), lease) in leased.into_iter().zip(found) {
            leases[place] = lease?;
        }
        Ok(selected.into_iter().zip(leases).map(|(key, lease)| key.into_record_without_value(lease)).collect())
    }

    /// Reads the records of `selected` from storage and returns them in the same order. The rows are read in the order
    /// of their revisions, because this is their order on disk.
    fn fetch(&self, selected: &[SelectedKey]) -> Result<Vec<RawKeyValue>, Error> {
        if let [selected_key] = selected {
            return Ok(vec![self.rows.row(selected_key.row())?]);
        }
        let mut order: Vec<_> = selected.iter().map(SelectedKey::row).zip(0..).collect();
        order.sort_unstable_by_key(|(row, _)| row.revision);
        let wanted: Vec<WantedRow> = order.iter().map(|(row, _)| *row).collect();
        let mut places = order.iter().map(|(_, place)| *place);
        let mut out = vec![RawKeyValue::default(); selected.len()];
        self.rows.rows(&wanted, &mut |row| {
            let place = places.next().expect("storage returned more rows than requested");
            out[place] = row;
        })?;
        assert!(places.next().is_none(), "storage returned fewer rows than requested");
        Ok(out)
    }

    fn sorted_by_value(
        &self,
        req: &RangeRequest,
        selected: Vec<SelectedKey>,
        descending: bool,
        limit: usize,
    ) -> Result<Vec<RawKeyValue>, Error> {
        let mut rows = self
            .fetch(&selected)?
            .into_iter()
            .map(|raw| Ok((decode_key_value(&raw)?.value, raw)))
            .collect::<Result<Vec<_>, Error>>()?;
        rows.sort_by(|(a, _), (b, _)| if descending { b.cmp(a) } else { a.cmp(b) });
        rows.truncate(limit);
        rows.into_iter().map(|(_, raw)| if req.keys_only { without_value(&raw) } else { Ok(raw) }).collect()
    }
}

/// A key that was selected for the response. `key` may be empty if the record is read from storage, because the record
/// contains the key.
struct SelectedKey {
    key: Bytes,
    key_hash: u64,
    meta: KeyMeta,
}

impl SelectedKey {
    fn row(&self) -> WantedRow {
        WantedRow { revision: self.meta.modified, key_hash: self.key_hash }
    }

    fn into_record_without_value(self, lease: i64) -> RawKeyValue {
        KeyValue {
            key: self.key,
            create_revision: self.meta.created,
            mod_revision: self.meta.modified.main,
            version: self.meta.version,
            lease,
            ..Default::default()
        }
        .to_raw()
    }
}

/// Returns the maximum size of the record that the request reads or builds for `key`.
fn record_bytes_max(req: &RangeRequest, key: &[u8], meta: &KeyMeta) -> usize {
    if req.keys_only && !is_sorted_by_value(req) { key_only_bytes_max(key, meta) } else { meta.row_bytes as usize }
}

/// Like [`record_bytes_max`], if the value is not needed. To get a lease, the whole row must still be read.
fn key_only_bytes_max(key: &[u8], meta: &KeyMeta) -> usize {
    if meta.lease_bytes == 0 { key.len() + RECORD_OVERHEAD_MAX } else { meta.row_bytes as usize }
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
    /// Whether the read can stop when it reaches the limit of the request. Otherwise it must visit all keys of the
    /// range.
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
        Self { target, descending: order == SortOrder::Descend, stops_early: first_keys_suffice && !has_filter(req) }
    }

    /// Sorts the selected keys by the sort target of the request. Before the call, they must be in ascending key order.
    /// Must not be called if the target is the value, because only [`KeySpaceState::sorted_by_value`] reads the values.
    fn sort(&self, selected: &mut [SelectedKey]) {
        let sort_key: fn(&SelectedKey) -> i64 = match self.target {
            SortTarget::Key | SortTarget::Value => {
                if self.descending {
                    selected.reverse();
                }
                return;
            }
            SortTarget::Version => |selected| selected.meta.version,
            SortTarget::Create => |selected| selected.meta.created,
            SortTarget::Mod => |selected| selected.meta.modified.main,
        };
        if self.descending {
            selected.sort_by_key(|key| std::cmp::Reverse(sort_key(key)));
        } else {
            selected.sort_by_key(sort_key);
        }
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
        let rows = StorageRows::for_view(view, storage);
        let state = KeySpaceState::for_view(view, &rows);
        let revision = state.read_revision(req.revision)?;
        let count = state.count(KeyRange::new(&req.key, &req.range_end), revision);
        let wanted = match req.limit {
            _ if req.count_only => 0,
            limit if limit > 0 => count.min(limit),
            _ => count,
        };
        Ok(Self {
            revision,
            header_revision: view.revision,
            next_key: req.key.clone(),
            range_end: req.range_end.clone(),
            keys_only: req.keys_only,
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

    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Returns the encoded size of the records in all remaining chunks. Uses only the index and reads no rows.
    pub fn encoded_bytes(&self, view: &View) -> u64 {
        let mut keys_left = self.keys_left;
        let mut bytes = 0;
        if keys_left > 0 {
            view.index.visit(KeyRange::new(&self.next_key, &self.range_end), self.revision, &mut |key, meta| {
                let record = if self.keys_only {
                    let selected = SelectedKey { key: Bytes::copy_from_slice(key), key_hash: 0, meta };
                    selected.into_record_without_value(0).0.len() + usize::from(meta.lease_bytes)
                } else {
                    meta.row_bytes as usize - ROW_KEY_LEN
                };
                bytes += (1 + prost::length_delimiter_len(record) + record) as u64;
                keys_left -= 1;
                keys_left > 0
            });
        }
        bytes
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
            let range = KeyRange::new(&self.next_key, &self.range_end);
            view.index.visit(range, self.revision, &mut |key, meta| {
                bytes += if self.keys_only { key_only_bytes_max(key, &meta) } else { meta.row_bytes as usize };
                if !selected.is_empty() && bytes > max_bytes {
                    return false;
                }
                let copy = if self.keys_only { Bytes::copy_from_slice(key) } else { Bytes::new() };
                selected.push(SelectedKey { key: copy, key_hash: xxh3_64(key), meta });
                last_key.clear();
                last_key.extend_from_slice(key);
                selected.len() < chunk_keys_max
            });
            assert!(!selected.is_empty(), "keys at a fixed revision must not disappear");
        }
        let keys_left = self.keys_left - selected.len();
        let rows = StorageRows::for_view(view, storage);
        let state = KeySpaceState::for_view(view, &rows);
        let kvs = if self.keys_only { state.records_without_values(selected)? } else { state.fetch(&selected)? };

        let mut chunk = RangeResponse { kvs, ..Default::default() };
        let is_last = keys_left == 0;
        if is_last {
            chunk.header = header(self.header_revision);
            chunk.count = self.count;
            chunk.more = self.more;
        }
        last_key.push(0);
        self.next_key = last_key.into();
        self.keys_left = keys_left;
        self.done = is_last;
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::test_support::{self, TestStore},
        *,
    };

    #[test]
    fn keys_only_reads_no_row_of_a_key_without_a_lease() {
        let mut db = TestStore::with_leases(&[5]);
        let revision = db.put("a", "value");
        db.store.put(&test_support::put_leased("b", "value", 5), &mut db.leases, true).unwrap();
        db.commit();
        let mut delete = crate::storage::WriteBatch::default();
        delete.deleted_rows.push((Revision::new(revision, 0).to_row_key(false).into(), 1));
        db.storage.commit(delete).unwrap();
        let all = test_support::range("a", "z");
        assert!(range(&db.store.view(), &*db.storage, &all).is_err());
        let found = range(&db.store.view(), &*db.storage, &RangeRequest { keys_only: true, ..all }).unwrap().kvs;
        assert_eq!(Vec::from_iter(found.iter().map(|raw| raw.decode_record().unwrap().lease)), [0, 5]);
    }

    #[test]
    fn read_of_scattered_rows_ends_when_it_is_late() {
        let mut db = TestStore::new();
        for n in 0..20 {
            db.put(&format!("scattered/{n}"), "");
            (0..20).for_each(|_| _ = db.put("other", ""));
        }
        (0..100).for_each(|n| _ = db.put(&format!("together/{n}"), ""));
        let (view, limits) = (db.store.view(), ReadLimits { keys: 1_000, bytes: 1 << 20 });
        let read = |name: &str, is_late: bool| {
            let req = test_support::range(&format!("{name}/"), &format!("{name}0"));
            range_with_limits(&view, &*db.storage, limits, &|| is_late, &req).map(|response| response.kvs.len())
        };
        assert!(matches!(read("scattered", false), Ok(20)));
        assert!(matches!(read("scattered", true), Err(Error::TooLong)));
        assert!(matches!(read("together", true), Ok(100)), "one scan reads all of these rows");
    }
}
