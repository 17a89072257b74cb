//! Reads the rows that the index has selected. Each row costs at most one block read, however large the store is. A
//! scan is used only for rows that directly follow each other, and all other rows are read one by one.

use actd_client::pb::record::RawKeyValue;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Revision,
    error::Error,
    store::newest_compaction,
    view::{PinnedView, View},
};
use crate::storage::{Bucket, Fetch, Storage};

/// Minimum number of consecutive rows for which a scan is used. Starting a scan takes about as long as reading this
/// many rows one by one.
const SCAN_ROWS_MIN: usize = 4;

/// The revision of a row to read, and the key that the index expects in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WantedRow {
    pub revision: Revision,
    /// Hash of the expected key. Copying each key instead would slow down long range reads.
    key_hash: u64,
    pub(super) is_tombstone: bool,
}

/// Reads records by their revisions.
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
    fetch: Fetch,
}

impl WantedRow {
    /// Describes the row that the put of `key` at `revision` has written.
    pub fn new(key: &[u8], revision: Revision) -> Self {
        Self { revision, key_hash: xxh3_64(key), is_tombstone: false }
    }

    fn row_key(self) -> Vec<u8> {
        self.revision.to_row_key(self.is_tombstone)
    }

    /// Returns whether this row is probably the next one in storage after `earlier`. That is not certain if this row
    /// begins the next revision, because the revision of `earlier` may have more rows.
    fn follows(self, earlier: Self) -> bool {
        let Revision { main, sub } = earlier.revision;
        self.revision == Revision::new(main, sub + 1) || self.revision == Revision::new(main + 1, 0)
    }

    /// Returns the record if it has the key that the index expects. Otherwise rejects the index and fails, because the
    /// client would get another key's data, which it may not be allowed to read.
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
    /// The protobuf tag of field 1, with a length.
    const KEY_TAG: u8 = 0x0a;
    let Some(mut rest) = record.strip_prefix(&[KEY_TAG]) else { return &[] };
    let Ok(len) = prost::decode_length_delimiter(&mut rest) else { return &[] };
    rest.get(..len).unwrap_or_default()
}

/// Returns `None` if the row does not exist, for example because it was deleted after a compaction.
pub fn record_at(storage: &dyn Storage, wanted: WantedRow, fetch: Fetch) -> Result<Option<RawKeyValue>, Error> {
    let found = storage.get_row(&wanted.row_key(), fetch)?;
    to_record(storage, wanted, fetch, found)
}

/// Converts `found`, the result of reading the row `wanted`, into a record, and checks its key. If the read was limited
/// to memory and found nothing, fails with `NotInMemory`, because the row may still be on disk.
pub(crate) fn to_record(
    storage: &dyn Storage,
    wanted: WantedRow,
    fetch: Fetch,
    found: Option<Bytes>,
) -> Result<Option<RawKeyValue>, Error> {
    match found {
        Some(record) => wanted.check(storage, record).map(Some),
        None if fetch == Fetch::Memory => Err(Error::NotInMemory),
        None => Ok(None),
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

impl<'a> StorageRows<'a> {
    pub(crate) fn new(view: &View, storage: &'a dyn Storage, fetch: Fetch) -> Self {
        Self { storage, compact_revision: view.compact_revision, fetch }
    }

    /// Reads the first rows of `wanted` in one scan, and stops where storage has another row in between. Returns the
    /// number of rows that were read.
    fn scan(&self, wanted: &[WantedRow], take: &mut dyn FnMut(RawKeyValue)) -> Result<usize, Error> {
        let mut count = 0;
        self.storage.try_scan::<Error>(Bucket::Key, &wanted[0].row_key(), &[], |row_key, value| {
            let row = wanted[count];
            if Revision::from_row_key(row_key) != Some((row.revision, row.is_tombstone)) {
                return Ok(false);
            }
            self.storage.on_scanned(row_key, &value, self.fetch);
            let record = row.check(self.storage, value)?;
            take(record);
            count += 1;
            let Some(next) = wanted.get(count) else { return Ok(false) };
            Ok(next.follows(row))
        })?;
        Ok(count)
    }
}

impl RowReader for StorageRows<'_> {
    fn row(&self, wanted: WantedRow) -> Result<RawKeyValue, Error> {
        match record_at(self.storage, wanted, self.fetch)? {
            Some(record) => Ok(record),
            None => Err(missing_row_error(self.storage, self.compact_revision, wanted.revision)),
        }
    }

    fn rows(&self, mut wanted: &[WantedRow], take: &mut dyn FnMut(RawKeyValue)) -> Result<(), Error> {
        debug_assert!(wanted.is_sorted(), "revisions must be in ascending order");
        // A read that is limited to memory must not scan, because a scan reads from the disk.
        let mut may_scan = self.fetch != Fetch::Memory;
        while let Some((&row, later_rows)) = wanted.split_first() {
            if !may_scan || !is_worth_a_scan(wanted) {
                take(self.row(row)?);
                wanted = later_rows;
                continue;
            }
            // Take the row from memory if it is there. Start a scan only at a row that needs the disk.
            if let Some(record) = self.storage.get_row(&row.row_key(), Fetch::Memory)? {
                take(row.check(self.storage, record)?);
                wanted = later_rows;
                continue;
            }
            let scanned_count = self.scan(wanted, take)?;
            wanted = &wanted[scanned_count..];
            // After a short scan, read the remaining rows one by one: the scan stopped at an unwanted row, and further
            // scans would probably stop early too. If the scan found nothing, the first row is missing, and the next
            // iteration reports the error.
            may_scan = scanned_count >= SCAN_ROWS_MIN;
        }
        Ok(())
    }
}

/// Returns whether `wanted` begins with enough rows that seem to follow each other in storage.
fn is_worth_a_scan(wanted: &[WantedRow]) -> bool {
    let Some(first_rows) = wanted.get(..SCAN_ROWS_MIN) else { return false };
    first_rows.windows(2).all(|pair| pair[1].follows(pair[0]))
}

impl RowReader for PinnedView {
    fn row(&self, wanted: WantedRow) -> Result<RawKeyValue, Error> {
        // No compaction can delete rows of a pinned view, so a missing row means damage.
        let found = self.rows.get_row(&wanted.row_key(), Fetch::DiskInBulk)?;
        let Some(record) = found else { return Err(Error::missing_row(wanted.revision)) };
        wanted.check(&*self.storage, record)
    }
}
