//! Reads earlier changes from the store, for watchers that start at an old revision or have fallen behind.
//!
//! There are two ways to read these changes. [`scan`] reads the rows of all keys in the order of their revisions.
//! [`changes_of_keys`] finds the changes of one key range in the key index, and then reads only the rows of this range.
//! [`has_few_changes`] estimates which way takes less time.

use actd_client::pb::record::RawKeyValue;

use super::{
    KeyRange, Revision,
    change::{Change, PrevRow},
    error::Error,
    index::KeyChange,
    range::{RowReader, StorageRows, WantedRow, decode_key_value, missing_row_error},
    store::tombstone_record,
    view::View,
};
use crate::storage::{Bucket, Storage};

/// A part of the earlier changes. The changes of one revision are never divided between two replays.
#[derive(Debug)]
pub struct Replay {
    /// The changes in ascending order.
    pub changes: Vec<Change>,
    /// The next call should start at this revision. All changes below it have been returned.
    pub next: i64,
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

/// Returns whether [`changes_of_keys`] is faster than [`scan`], because `range` has few changes since `first_revision`.
pub(crate) fn has_few_changes(view: &View, range: KeyRange<'_>, first_revision: i64) -> bool {
    /// Average number of changes that one search in the index returns.
    const CHANGES_PER_SEARCH: usize = 64;
    /// A search in the index visits this many keys in the time that a scan needs for one row.
    const KEYS_PER_ROW: usize = 4;
    let in_range = view.index.summary(range);
    let total = view.index.summary(KeyRange::ALL);
    let revisions = usize::try_from(view.revision - first_revision + 1).unwrap_or(0);
    // Assumes that a range with 10 % of all stored rows also has 10 % of the changes since `first_revision`.
    let expected_changes = revisions / (total.rows / in_range.rows.max(1)).max(1);
    let searches = 1 + expected_changes / CHANGES_PER_SEARCH;
    // Reading a row separately takes twice as long as reading it in a scan.
    searches * in_range.keys / KEYS_PER_ROW + 2 * expected_changes < revisions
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
    let mut replay = Replay { changes: Vec::new(), next: first_revision.max(view.revision + 1) };
    // Above the compact revision, all changes still have their rows. The rows of each revision are numbered from 0, so
    // a gap means that a row is missing. One case is not detected: a revision has lost its last rows, but not all rows.
    // Revision 1 is the empty store and has no rows.
    let mut expected = Revision::new(first_revision.max(compact_revision + 1).max(2), 0);
    let mut bytes = 0;
    let end = Revision::new(replay.next, 0).to_row_key(false);
    storage.try_scan(Bucket::Key, &Revision::new(first_revision, 0).to_row_key(false), &end, |key, value| {
        let (rev, tombstone) = Revision::from_row_key(key).ok_or_else(|| Error::damaged("a row key is invalid"))?;
        let is_next_revision = replay.changes.last().is_some_and(|last| last.revision.main < rev.main);
        if is_next_revision && limit.is_reached(replay.changes.len(), bytes) {
            replay.next = rev.main;
            return Ok(false);
        }
        if rev.main > compact_revision {
            if rev.main > expected.main && expected.sub > 0 {
                expected = Revision::new(expected.main + 1, 0);
            }
            if rev != expected {
                return Err(missing_row_error(storage, compact_revision, expected));
            }
            expected.sub += 1;
        }
        bytes += value.len();
        replay.changes.push(change_of_row(view, rev, tombstone, RawKeyValue(value))?);
        Ok(true)
    })?;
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
    Ok(build_change(view, rev, tombstone, record.key, kv, creates_key))
}

/// Returns the changes of `range` since `first_revision`. Stops at `last_revision`, at the revision of the view, or
/// when `limit` is reached. Fails if `first_revision` is below the compact revision.
pub(crate) fn changes_of_keys(
    view: &View,
    storage: &dyn Storage,
    range: KeyRange<'_>,
    first_revision: i64,
    last_revision: i64,
    limit: ReplayLimit,
) -> Result<Replay, Error> {
    /// Number of revisions that the first search in the index covers. Each further search covers twice as many as the
    /// one before.
    const FIRST_SEARCH_REVISIONS: i64 = 1024;
    if first_revision < view.compact_revision {
        return Err(Error::Compacted);
    }
    let last_revision = last_revision.min(view.revision);
    let rows = StorageRows::for_view(view, storage);
    let mut replay = Replay { changes: Vec::new(), next: first_revision };
    let mut bytes = 0;
    let mut step = FIRST_SEARCH_REVISIONS;
    while replay.next <= last_revision && !range.is_empty() {
        let end = last_revision.min(replay.next.saturating_add(step - 1));
        for KeyChange { revision: rev, is_delete: tombstone, key } in view.index.changes(range, replay.next, end) {
            let is_next_revision = replay.changes.last().is_some_and(|last| last.revision.main < rev.main);
            if is_next_revision && limit.is_reached(replay.changes.len(), bytes) {
                replay.next = rev.main;
                return Ok(replay);
            }
            let kv =
                if tombstone { tombstone_record(key.clone(), rev.main) } else { rows.row(WantedRow::new(&key, rev))? };
            let creates_key = !tombstone && decode_key_value(&kv)?.create_revision == rev.main;
            bytes += kv.0.len();
            replay.changes.push(build_change(view, rev, tombstone, key, kv, creates_key));
        }
        replay.next = end + 1;
        if limit.is_reached(replay.changes.len(), bytes) {
            return Ok(replay);
        }
        step = step.saturating_mul(2);
    }
    replay.next = replay.next.max(last_revision + 1);
    Ok(replay)
}

fn build_change(
    view: &View,
    rev: Revision,
    tombstone: bool,
    key: bytes::Bytes,
    kv: RawKeyValue,
    creates_key: bool,
) -> Change {
    // A change at the compact revision is returned without its previous row. The previous row may already be deleted,
    // and the result must not depend on this.
    let is_prev_readable = rev.main > view.compact_revision;
    let prev = match creates_key || !is_prev_readable {
        true => None,
        false => view.index.get(&key, rev.main - 1).map(PrevRow::from),
    };
    Change::new(rev, key, tombstone, kv, prev)
}
