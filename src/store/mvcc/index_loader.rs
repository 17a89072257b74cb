//! Builds the key index at startup: reads the rows that are newer than the [saved index](super::saved_index), or all
//! rows.
//!
//! Rows are stored in the order of their revisions, not of their keys. The loader collects many rows and sorts them by
//! key before it adds them to the index. This is about twice as fast as adding them in their stored order, because most
//! rows then go to the same leaf of the index as the row before.

use std::ops::Range;

use actd_client::pb::record::RawKeyValue;
use actd_kit::memory::buffer_bytes;
use bytes::Bytes;

use super::{Revision, error::Error, index::Index, range::decode_key_value, store::row_bytes, view::Sizes};
use crate::mvcc::key_revisions::Row;

/// The memory for the rows that the loader collects and sorts before it adds them to the index, and for their keys.
const BATCH_ROW_BYTES: usize = 4 << 20;
const BATCH_KEY_BYTES: usize = 16 << 20;

fn batch_rows() -> usize {
    actd_kit::limit!(buffer_bytes(BATCH_ROW_BYTES) / size_of::<LoadedRow>(), in_tests: 50)
}

pub(super) struct IndexLoader {
    loaded: LoadedState,
    batch: Vec<LoadedRow>,
    /// The keys of all rows in `batch`, one after the other.
    batch_keys: Vec<u8>,
}

struct LoadedRow {
    /// Position of the key in [`IndexLoader::batch_keys`].
    key: Range<usize>,
    row: Row,
    lease: i64,
}

/// The part of the store's state that is built from the rows.
pub(super) struct LoadedState {
    pub index: Index,
    pub sizes: Sizes,
    /// Main revision of the newest row.
    pub newest_revision: i64,
}

impl LoadedState {
    pub(crate) fn new() -> Self {
        Self { index: Index::default(), sizes: Sizes::EMPTY, newest_revision: 0 }
    }

    /// Adds the size of a row to the total size of the store.
    pub(crate) fn add_size(&mut self, row_bytes: u32) {
        let size = u64::from(row_bytes) + Sizes::ROW_OVERHEAD;
        self.sizes.total += size;
        self.sizes.in_use += size;
    }

    /// Removes the rows that the clean-up after a compaction has deleted from storage.
    pub(super) fn remove_obsolete_rows(&mut self, compact_revision: i64) {
        let mut cursor = Some(Bytes::new());
        let mut removed = Vec::new();
        while let Some(start) = cursor {
            cursor = self.index.remove_obsolete_rows(compact_revision, &start, batch_rows(), &mut removed);
            let size: u64 = removed.drain(..).map(|row| u64::from(row.bytes) + Sizes::ROW_OVERHEAD).sum();
            self.sizes.total -= size;
            self.sizes.in_use -= size;
        }
    }
}

impl IndexLoader {
    /// Creates a loader that adds rows to `loaded`.
    pub(crate) fn new(loaded: LoadedState) -> Self {
        Self { loaded, batch: Vec::new(), batch_keys: Vec::new() }
    }

    /// Adds a stored row. Rows must be added in ascending order of their revisions.
    pub(crate) fn add_row(&mut self, row_key: &[u8], value: Bytes) -> Result<(), Error> {
        let (rev, tombstone) = Revision::from_row_key(row_key).ok_or_else(|| Error::damaged("a row key is invalid"))?;
        let bytes = row_bytes(row_key, &value);
        let record = decode_key_value(&RawKeyValue(value))?;
        let row = if tombstone {
            Row::tombstone(rev, bytes)
        } else {
            Row::put(rev, record.create_revision, record.version, bytes).with_lease(record.lease)
        };
        let start = self.batch_keys.len();
        self.batch_keys.extend_from_slice(&record.key);
        self.batch.push(LoadedRow { key: start..self.batch_keys.len(), row, lease: record.lease });
        self.loaded.add_size(bytes);
        self.loaded.newest_revision = rev.main;
        if self.batch.len() >= batch_rows() || self.batch_keys.len() >= buffer_bytes(BATCH_KEY_BYTES) {
            self.flush();
        }
        Ok(())
    }

    /// Adds the rows of the current batch to the index.
    fn flush(&mut self) {
        let keys = &self.batch_keys;
        // The index needs the rows of each key in ascending order.
        self.batch.sort_unstable_by(|a, b| {
            let by_key = keys[a.key.clone()].cmp(&keys[b.key.clone()]);
            by_key.then_with(|| a.row.revision.cmp(&b.row.revision))
        });
        for LoadedRow { key, row, lease } in self.batch.drain(..) {
            self.loaded.index.load_row(&keys[key], row, lease);
        }
        self.batch_keys.clear();
    }

    pub(crate) fn finish(mut self) -> LoadedState {
        self.flush();
        self.loaded
    }
}
