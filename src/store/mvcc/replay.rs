//! Reads earlier changes from the store, for watchers that start at an old revision or have fallen behind.
//!
//! Usually a search of the key index produces a [`Plan`]: a list of the next rows of the watched range, so that no rows
//! of other keys are read. The search may visit all keys of the range, so one plan lists enough rows for many reads. If
//! the search would be slow and the range holds most of the store's bytes, [`scan`] reads the rows of all keys instead.
//! Plans and scans both stop before a [large revision](super::large_revision).

use std::ops::Range;

use actd_client::pb::record::RawKeyValue;

use super::{
    KeyRange, Revision,
    change::{Change, PrevRow},
    error::Error,
    large_revision::ChangesSize,
    range::decode_key_value,
    revision::ROW_KEY_LEN,
    rows::{RowReader, StorageRows, WantedRow, missing_row_error},
    store::{row_bytes, tombstone_record},
    view::View,
};
use crate::storage::{Bucket, Fetch, Storage};

/// A plan lists about one row for this many keys in its range, up to [`PLANNED_ROWS_MAX`] rows. The search for a plan
/// may visit every key, so a larger range gets a longer plan and is searched less often.
const KEYS_PER_PLANNED_ROW: usize = 8;
const PLANNED_ROWS_MAX: usize = 64 << 10;

/// A list of the rows that changed keys of one range during `revisions`. It comes from the key index, and tells a
/// watcher that catches up which rows to read.
#[derive(Debug)]
pub struct Plan {
    pub revisions: Range<i64>,
    /// The rows, oldest first. The list may be incomplete for a large revision, but it has enough rows of that revision
    /// to recognize it as large.
    rows: Vec<PlannedRow>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PlannedRow {
    wanted: WantedRow,
    /// Size of the row key and the row value.
    bytes: u32,
}

impl PlannedRow {
    fn main_revision(&self) -> i64 {
        self.wanted.revision.main
    }
}

/// A part of the earlier changes. The changes of one revision are never divided between two replays.
#[derive(Debug)]
pub struct Replay {
    /// The changes in ascending order.
    pub changes: Vec<Change>,
    /// The next call should start at this revision. All changes below it have been returned.
    pub next: i64,
    /// Whether the revision `next` has too many changes to hold in memory, see `large_revision`. A replay that starts
    /// at that revision returns no changes.
    pub is_next_large: bool,
}

/// Limits the size of a [`Replay`]. The changes of one revision are always returned together, so the last revision may
/// exceed the limit.
#[derive(Clone, Copy, Debug)]
pub struct ReplayLimit {
    pub changes: usize,
    pub bytes: usize,
}

impl ReplayLimit {
    fn is_reached(&self, changes: usize, bytes: usize) -> bool {
        changes >= self.changes || bytes >= self.bytes
    }
}

/// Returns whether [`Plan::new`] may take more than about a millisecond.
pub(crate) fn is_search_long(view: &View, range: KeyRange<'_>, first_revision: i64) -> bool {
    /// Number of keys that the search visits for each changed key, because it visits the whole index leaf of that key.
    const KEYS_PER_CHANGE: i64 = 32;
    let keys_max = actd_kit::limit!(50_000, in_tests: 200);
    let sum = view.index.summary(range);
    if sum.keys <= keys_max {
        return false;
    }
    let revision_count = sum.newest_revision - first_revision;
    revision_count * KEYS_PER_CHANGE > keys_max as i64
}

pub(crate) fn has_most_rows(view: &View, range: KeyRange<'_>) -> bool {
    let range_bytes = view.index.summary(range).stored_bytes();
    let all_bytes = view.index.summary(KeyRange::ALL).stored_bytes();
    range_bytes > all_bytes / 2
}

/// Returns the changes of all keys since `first_revision`. Stops at the revision of the view, or earlier if `limit` is
/// reached. Fails if `first_revision` is below the compact revision.
///
/// A compaction newer than the view may delete rows during the call. To detect this, callers must read
/// [`newest_compaction`](super::store::newest_compaction) afterwards. If it is above `first_revision`, changes may be
/// missing.
pub fn scan(view: &View, storage: &dyn Storage, first_revision: i64, limit: ReplayLimit) -> Result<Replay, Error> {
    let compact_revision = view.compact_revision;
    if first_revision < compact_revision {
        return Err(Error::Compacted);
    }
    let mut replay = Replay { changes: Vec::new(), next: first_revision.max(view.revision + 1), is_next_large: false };
    // `expected` is the next row that the scan must find; it detects missing rows. Above the compact revision, every
    // change still has its row, and the rows of each revision are numbered from 0. So a gap means that a row is
    // missing. One case is not detected: a revision has lost its last rows, but not all rows. The first row has at
    // least revision 2, because revision 1 is the empty store.
    let mut expected = Revision::new(first_revision.max(compact_revision + 1).max(2), 0);
    let mut bytes = 0;
    let mut revision_size = ChangesSize::default();
    let start = Revision::new(first_revision, 0).to_row_key(false);
    let end = Revision::new(replay.next, 0).to_row_key(false);
    storage.try_scan(Bucket::Key, &start, &end, |key, value| {
        let (rev, tombstone) = Revision::from_row_key(key).ok_or_else(|| Error::damaged("a row key is invalid"))?;
        let is_next_revision = match replay.changes.last() {
            Some(last) => last.revision.main < rev.main,
            None => false,
        };
        // A replay ends only between two revisions.
        if is_next_revision && limit.is_reached(replay.changes.len(), bytes) {
            replay.next = rev.main;
            return Ok(false);
        }

        if rev.main > compact_revision {
            // The number of rows in a revision is not known. So the next revision may begin after any row.
            if rev.main > expected.main && expected.sub > 0 {
                expected = Revision::new(expected.main + 1, 0);
            }
            if rev != expected {
                return Err(missing_row_error(storage, compact_revision, expected));
            }
            expected.sub += 1;
        }

        if is_next_revision {
            revision_size = ChangesSize::default();
        }
        revision_size.add(row_bytes(key, &value));
        if revision_size.is_large() {
            // Drop the changes that were already collected for this revision, because a replay must contain only whole
            // revisions.
            replay.changes.retain(|change| change.revision.main < rev.main);
            replay.next = rev.main;
            replay.is_next_large = true;
            return Ok(false);
        }
        bytes += value.len();
        let change = change_of_row(view, rev, tombstone, RawKeyValue(value))?;
        replay.changes.push(change);
        Ok(true)
    })?;

    // The scan notices a gap only at the row after it. Whole revisions may also be missing at the end.
    if expected.sub > 0 {
        expected = Revision::new(expected.main + 1, 0);
    }
    if expected.main < replay.next {
        return Err(missing_row_error(storage, compact_revision, expected));
    }
    Ok(replay)
}

fn change_of_row(view: &View, rev: Revision, tombstone: bool, row: RawKeyValue) -> Result<Change, Error> {
    let record = decode_key_value(&row)?;
    let kv = if tombstone { tombstone_record(record.key.clone(), rev.main) } else { row };
    let creates_key = !tombstone && record.create_revision == rev.main;
    // A change at the compact revision is returned without its previous row. The previous row may already be deleted,
    // and the result must not depend on this.
    let is_prev_readable = rev.main > view.compact_revision;
    let mut prev = None;
    if !creates_key && is_prev_readable {
        prev = view.index.get(&record.key, rev.main - 1).map(PrevRow::from);
    }
    Ok(Change::new(rev, record.key, tombstone, kv, prev))
}

impl Plan {
    /// Finds the next rows of `range`, from `first_revision` on. Fails if `first_revision` is below the compact
    /// revision.
    pub(crate) fn new(view: &View, range: KeyRange<'_>, first_revision: i64) -> Result<Self, Error> {
        if first_revision < view.compact_revision {
            return Err(Error::Compacted);
        }
        let sum = view.index.summary(range);
        let planned_rows_min = actd_kit::limit!(1_024, in_tests: 4);
        let planned_rows = (sum.keys / KEYS_PER_PLANNED_ROW).clamp(planned_rows_min, PLANNED_ROWS_MAX);

        // The index returns rows in the order of their keys, but the plan needs the oldest ones. So whenever the list
        // has doubled, its newer rows are dropped, and `last_revision` goes down.
        let mut last_revision = view.revision;
        let mut rows: Vec<PlannedRow> = Vec::new();
        let mut rows_max = 2 * planned_rows;
        let mut is_last_large = false;
        view.index.visit_changes(range, first_revision, &mut |key, row| {
            if row.revision.main > last_revision {
                return false;
            }
            // Skip the remaining rows of a revision that is known to be large. `read` stops before a large revision, so
            // it never reads them.
            if row.revision.main == last_revision && is_last_large {
                return false;
            }
            let mut wanted = WantedRow::new(key, row.revision);
            wanted.is_tombstone = row.tombstone;
            rows.push(PlannedRow { wanted, bytes: row.bytes });
            if rows.len() >= rows_max {
                // Drop the newer rows, but never a part of a revision.
                let (_, newest_kept, _) = rows.select_nth_unstable(planned_rows);
                last_revision = newest_kept.main_revision();
                rows.retain(|row| row.main_revision() <= last_revision);
                rows_max = 2 * rows.len();
                is_last_large = is_large(rows.iter().filter(|row| row.main_revision() == last_revision));
            }
            true
        });
        rows.sort_unstable();
        rows.shrink_to_fit();
        let end_revision = first_revision.max(last_revision + 1);
        Ok(Self { revisions: first_revision..end_revision, rows })
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.rows[..])
    }

    /// Reads the changes from `first_revision` on, until `limit` is reached or the plan ends. `view` may be newer than
    /// the plan, but must have the same compact revision.
    pub(crate) fn read(
        &self,
        view: &View,
        storage: &dyn Storage,
        first_revision: i64,
        limit: ReplayLimit,
        fetch: Fetch,
    ) -> Result<Replay, Error> {
        let mut next = self.revisions.end;
        let mut is_next_large = false;
        let mut wanted: Vec<WantedRow> = Vec::new();
        let mut bytes = 0;
        let start = self.rows.partition_point(|row| row.main_revision() < first_revision);
        let rows_by_revision = self.rows[start..].chunk_by(|a, b| a.main_revision() == b.main_revision());
        for rows in rows_by_revision {
            is_next_large = is_large(rows);
            // The first revision is read whatever the limit is, so that the watcher makes progress.
            let is_full = !wanted.is_empty() && limit.is_reached(wanted.len(), bytes);
            if is_next_large || is_full {
                next = rows[0].main_revision();
                break;
            }
            for row in rows {
                wanted.push(row.wanted);
                bytes += row.bytes as usize - ROW_KEY_LEN;
            }
        }

        let mut records = Vec::with_capacity(wanted.len());
        StorageRows::new(view, storage, fetch).rows(&wanted, &mut |record| records.push(record))?;
        let mut changes = Vec::new();
        for (row, record) in wanted.iter().zip(records) {
            changes.push(change_of_row(view, row.revision, row.is_tombstone, record)?);
        }
        Ok(Replay { changes, next, is_next_large })
    }
}

/// Returns whether `rows`, which belong to one revision, make it a large revision.
fn is_large<'a>(rows: impl IntoIterator<Item = &'a PlannedRow>) -> bool {
    let mut size = ChangesSize::default();
    for row in rows {
        size.add(row.bytes);
    }
    size.is_large()
}

/// Makes a plan, and reads its first changes.
#[cfg(test)]
pub(crate) fn changes_of_keys(
    view: &View,
    storage: &dyn Storage,
    range: KeyRange<'_>,
    first_revision: i64,
    limit: ReplayLimit,
) -> Result<Replay, Error> {
    Plan::new(view, range, first_revision)?.read(view, storage, first_revision, limit, Fetch::Disk)
}
