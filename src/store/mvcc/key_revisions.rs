//! The history of one key: its puts and tombstones in ascending order. This module also decides which of these rows a
//! compaction makes obsolete.
//!
//! Most keys have only one row, which [`History`] stores inline. Longer histories are linked lists of chunks, newest
//! first. Views share these chunks. A new row is appended to the newest chunk. If a view shares this chunk, the chunk
//! is copied first. When the newest chunk is full, it is merged with the older chunks that are not larger, and the next
//! row starts a new chunk. So chunk sizes grow geometrically towards the past, as in a log-structured merge tree: a put
//! copies O(log n) rows on average, and a lookup visits O(log n) chunks and searches one of them. Chunks stop growing
//! at [`chunk_rows_max`].

use std::{ops::Deref, sync::Arc};

use actd_client::pb::record::KeyValue;
use actd_kit::sim::{self, Bug};
use prost::Message;

use super::Revision;

/// If the newest chunk has at least this many rows, the next row starts a new chunk. So a put copies fewer rows than
/// this, unless it merges chunks.
const NEWEST_CHUNK_ROWS_MAX: usize = 16;
/// Maximum number of rows in a merged chunk. With this limit, a merge copies at most 640 KiB.
fn chunk_rows_max() -> usize {
    actd_kit::limit!(16 << 10, in_tests: 128)
}

/// The metadata of a stored row, as the key index contains it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    pub revision: Revision,
    /// Main revision of the put that created the key; 0 for a tombstone.
    pub created: i64,
    /// Number of puts since the key was created. The first put counts as 1. 0 for a tombstone.
    pub version: i64,
    /// Size of the row key and the row value.
    pub bytes: u32,
    /// Size of the lease field in the row; 0 without a lease. The lease itself would need eight more bytes for each key.
    pub lease_bytes: u8,
    pub tombstone: bool,
}

impl Row {
    pub fn put(revision: Revision, created: i64, version: i64, bytes: u32) -> Self {
        Self { revision, created, version, bytes, lease_bytes: 0, tombstone: false }
    }

    pub fn tombstone(revision: Revision, bytes: u32) -> Self {
        Self { revision, created: 0, version: 0, bytes, lease_bytes: 0, tombstone: true }
    }

    /// Returns the size of a put, and 0 for a tombstone.
    pub(crate) fn live_bytes(&self) -> u64 {
        if self.tombstone { 0 } else { self.bytes.into() }
    }

    /// Returns the same row for a record with this lease. 0 means no lease.
    pub(crate) fn with_lease(self, lease: i64) -> Self {
        let lease_bytes = KeyValue { lease, ..KeyValue::default() }.encoded_len() as u8;
        Self { lease_bytes, ..self }
    }

    /// Returns the row of a new put. `newest` is the newest row of the key so far. If the key does not exist or was
    /// deleted, the put creates it.
    pub(crate) fn put_after(newest: Option<Row>, revision: Revision, bytes: u32) -> Self {
        match newest {
            Some(row) if !row.tombstone => Self::put(revision, row.created, row.version + 1, bytes),
            _ => Self::put(revision, revision.main, 1, bytes),
        }
    }
}

/// A row that a compaction has removed from the key index. Rows are ordered by their revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObsoleteRow {
    pub revision: Revision,
    pub tombstone: bool,
    /// Size of the row key and the row value.
    pub bytes: u32,
}

/// All stored rows of one key. A history has at least one row.
#[derive(Clone, Debug)]
pub struct History(StoredRows);

// The index stores one history per key, so the size of a history determines the memory per key.
const _: () = assert!(size_of::<History>() == 24);

#[derive(Clone, Debug)]
enum StoredRows {
    /// A history with a single put. To save memory, some numbers have smaller types than in [`Row`].
    One {
        main: i64,
        /// `main` minus the create revision, as the low bytes of a little-endian number. 32 bits could overflow within
        /// days.
        age: [u8; AGE_BYTES],
        version: u32,
        sub: u16,
        /// The low bytes of a little-endian number.
        bytes: [u8; 3],
        lease_bytes: u8,
    },
    Many(Arc<Chunk>),
}

#[derive(Debug)]
struct Chunk {
    /// The rows of this chunk in ascending order. There is at least one. All are newer than the rows in `older_chunk`.
    rows: ChunkRows,
    /// Total size of these rows. With it, the size of a long history is known without visiting all rows.
    bytes: u64,
    older_chunk: Option<Arc<Chunk>>,
}

#[derive(Clone, Debug)]
enum ChunkRows {
    Few(Vec<Row>),
    /// They never change. A compaction links all chunks anew, but need not copy these rows.
    Many(Arc<[Row]>),
}

impl Deref for ChunkRows {
    type Target = [Row];

    fn deref(&self) -> &[Row] {
        match self {
            Self::Few(rows) => rows,
            Self::Many(rows) => rows,
        }
    }
}

impl Chunk {
    fn new(rows: Vec<Row>, older_chunk: Option<Arc<Chunk>>) -> Arc<Self> {
        let bytes = rows.iter().map(|row| u64::from(row.bytes)).sum();
        let rows = if rows.len() > NEWEST_CHUNK_ROWS_MAX { ChunkRows::Many(rows.into()) } else { ChunkRows::Few(rows) };
        Arc::new(Self { rows, bytes, older_chunk })
    }
}

const AGE_BYTES: usize = 5;
const NOT_EMPTY: &str = "a chunk is never empty";

impl History {
    pub fn new(row: Row) -> Self {
        let age = row.revision.main.wrapping_sub(row.created).to_le_bytes();
        let bytes = row.bytes.to_le_bytes();
        // The row is stored inline if it is a put, and each of its numbers fits into the smaller field.
        match (row.tombstone, u32::try_from(row.version), u16::try_from(row.revision.sub), age, bytes) {
            (false, Ok(version), Ok(sub), [age @ .., 0, 0, 0], [bytes @ .., 0]) => {
                let lease_bytes = row.lease_bytes;
                Self(StoredRows::One { main: row.revision.main, age, version, sub, bytes, lease_bytes })
            }
            _ => Self(StoredRows::Many(Chunk::new(vec![row], None))),
        }
    }

    pub fn newest(&self) -> Row {
        match &self.0 {
            StoredRows::One { main, age: [a, b, c, d, e], version, sub, bytes: [low, middle, high], lease_bytes } => {
                let created = main.wrapping_sub(i64::from_le_bytes([*a, *b, *c, *d, *e, 0, 0, 0]));
                let bytes = u32::from_le_bytes([*low, *middle, *high, 0]);
                let row = Row::put(Revision::new(*main, i64::from(*sub)), created, i64::from(*version), bytes);
                Row { lease_bytes: *lease_bytes, ..row }
            }
            StoredRows::Many(chunk) => *chunk.rows.last().expect(NOT_EMPTY),
        }
    }

    pub(crate) fn is_alive(&self) -> bool {
        match &self.0 {
            StoredRows::One { .. } => true,
            StoredRows::Many(chunk) => !chunk.rows.last().expect(NOT_EMPTY).tombstone,
        }
    }

    /// Returns the newest row with a main revision up to `revision`.
    pub(crate) fn row_at(&self, revision: i64) -> Option<Row> {
        self.rows_up_to(revision).next()
    }

    pub fn row_count(&self) -> usize {
        match &self.0 {
            StoredRows::One { .. } => 1,
            StoredRows::Many(newest) => chunks(newest).map(|chunk| chunk.rows.len()).sum(),
        }
    }

    /// Total size of all rows.
    pub fn row_bytes(&self) -> u64 {
        match &self.0 {
            StoredRows::One { .. } => u64::from(self.newest().bytes),
            StoredRows::Many(newest) => chunks(newest).map(|chunk| chunk.bytes).sum(),
        }
    }

    /// Iterates over the rows with a main revision up to `revision`, newest first.
    pub(crate) fn rows_up_to(&self, revision: i64) -> Rows<'_> {
        match &self.0 {
            StoredRows::One { main, .. } => {
                Rows { inline_row: (*main <= revision).then(|| self.newest()), chunk: None, rows_left: 0 }
            }
            StoredRows::Many(newest) => {
                let chunk = chunks(newest).find(|chunk| chunk.rows[0].revision.main <= revision);
                let rows_left =
                    chunk.map_or(0, |chunk| chunk.rows.partition_point(|row| row.revision.main <= revision));
                Rows { inline_row: None, chunk, rows_left }
            }
        }
    }

    /// Calls `visit` for the rows from the main revision `first` on, oldest first, until it returns false.
    pub(crate) fn visit_from(&self, first: i64, mut visit: impl FnMut(Row) -> bool) {
        let mut visit_rows =
            |rows: &[Row]| rows[rows.partition_point(|row| row.revision.main < first)..].iter().all(|row| visit(*row));
        match &self.0 {
            StoredRows::One { main, .. } if *main < first => {}
            StoredRows::One { .. } => _ = visit_rows(&[self.newest()]),
            StoredRows::Many(newest) => {
                let is_needed = |chunk: &&Chunk| chunk.rows.last().expect(NOT_EMPTY).revision.main >= first;
                let older: Vec<_> = chunks(newest).skip(1).take_while(is_needed).collect();
                older.into_iter().rev().chain([&**newest]).all(|chunk| visit_rows(&chunk.rows));
            }
        }
    }

    /// The newest chunk comes first.
    fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        let newest = if let StoredRows::Many(newest) = &self.0 { Some(&**newest) } else { None };
        newest.into_iter().flat_map(chunks)
    }

    /// Appends a row, which must be newer than all other rows of the key.
    pub fn push(&mut self, row: Row) {
        let newest = self.newest();
        assert!(newest.revision < row.revision, "changes of a key must be in ascending order");
        match &mut self.0 {
            StoredRows::One { .. } => self.0 = StoredRows::Many(Chunk::new(vec![newest, row], None)),
            StoredRows::Many(newest_chunk) if newest_chunk.rows.len() >= NEWEST_CHUNK_ROWS_MAX => {
                *newest_chunk = Chunk::new(vec![row], Some(merge_chunks(newest_chunk)));
            }
            StoredRows::Many(newest_chunk) => match Arc::get_mut(newest_chunk) {
                Some(Chunk { rows: ChunkRows::Few(rows), bytes, .. }) => {
                    rows.push(row);
                    *bytes += u64::from(row.bytes);
                }
                _ => {
                    let mut rows = Vec::with_capacity(newest_chunk.rows.len() + 1);
                    rows.extend_from_slice(&newest_chunk.rows);
                    rows.push(row);
                    *newest_chunk = Chunk::new(rows, newest_chunk.older_chunk.clone());
                }
            },
        }
    }

    /// Returns whether a compaction at `compact_revision` makes any rows obsolete.
    pub(crate) fn has_obsolete_rows(&self, compact_revision: i64) -> bool {
        self.obsolete_revisions(compact_revision).next().is_some()
    }

    /// Returns the revisions of the rows that a compaction at `compact_revision` makes obsolete, newest first.
    pub fn obsolete_revisions(&self, compact_revision: i64) -> impl Iterator<Item = Revision> + '_ {
        let mut is_newest = true;
        self.rows_up_to(compact_revision)
            .filter(move |row| is_obsolete(row, std::mem::take(&mut is_newest), compact_revision))
            .map(|row| row.revision)
    }

    /// Removes the rows that a compaction at `compact_revision` makes obsolete. Appends them to `removed`, oldest
    /// first. If no row would remain, leaves the history unchanged and returns false. The caller must then remove the key.
    ///
    /// This function copies a chunk, so call it only if [`Self::has_obsolete_rows`] returns true.
    pub fn compact(&mut self, compact_revision: i64, removed: &mut Vec<ObsoleteRow>) -> bool {
        let first_removed = removed.len();
        let mut kept: Vec<Row> = Vec::new();
        let mut is_newest = true;
        let mut unchanged: Vec<_> =
            self.chunks().take_while(|chunk| chunk.rows[0].revision.main > compact_revision).collect();
        // Short chunks are copied, so that they are merged.
        while unchanged.pop_if(|chunk| matches!(chunk.rows, ChunkRows::Few(_))).is_some() {}
        let older_rows = match unchanged.last().map(|chunk| chunk.older_chunk.as_deref()) {
            Some(chunk) => Rows { inline_row: None, chunk, rows_left: chunk.map_or(0, |chunk| chunk.rows.len()) },
            None => self.rows_up_to(i64::MAX),
        };
        for row in older_rows {
            if row.revision.main <= compact_revision
                && is_obsolete(&row, std::mem::take(&mut is_newest), compact_revision)
            {
                removed.push(ObsoleteRow { revision: row.revision, tombstone: row.tombstone, bytes: row.bytes });
            } else {
                kept.push(row);
            }
        }
        removed[first_removed..].reverse();
        if kept.is_empty() && unchanged.is_empty() {
            return false;
        }
        if removed.len() > first_removed {
            kept.reverse();
            *self = Self::from_parts(&kept, &unchanged);
        }
        true
    }

    /// Returns the revision of the newest row up to `revision`, for
    /// [`Index::revisions_in_hash`](super::index::Index::revisions_in_hash). Returns `None` if the key did not exist at
    /// this revision. Also returns `None` if the write at this revision deleted the key and created it again.
    ///
    /// `Index::revisions_in_hash` describes the rule of etcd. The rule here is simpler, but selects the same rows.
    pub(crate) fn revision_in_hash(&self, revision: i64) -> Option<Revision> {
        let row = self.row_at(revision).filter(|row| !row.tombstone)?;
        let was_deleted =
            self.rows_up_to(revision).take_while(|row| row.revision.main == revision).any(|row| row.tombstone);
        (!was_deleted).then_some(row.revision)
    }

    /// Creates a history from its rows in ascending order. There must be at least one row.
    pub(crate) fn from_rows(rows: &[Row]) -> Self {
        Self::from_parts(rows, &[])
    }

    /// `newer_chunks` begins with the newest one.
    fn from_parts(rows: &[Row], newer_chunks: &[&Chunk]) -> Self {
        debug_assert!(rows.is_sorted_by(|a, b| a.revision < b.revision), "rows must be in ascending order");
        if let ([row], []) = (rows, newer_chunks) {
            return Self::new(*row);
        }
        let mut newest: Option<Arc<Chunk>> = None;
        for rows in rows.chunks(chunk_rows_max()) {
            newest = Some(Chunk::new(rows.to_vec(), newest));
        }
        for chunk in newer_chunks.iter().rev() {
            newest = Some(Arc::new(Chunk { rows: chunk.rows.clone(), bytes: chunk.bytes, older_chunk: newest }));
        }
        Self(StoredRows::Many(newest.expect("a history is never empty")))
    }
}

/// Returns whether a compaction at `compact_revision` makes `row` obsolete. `is_newest` tells whether `row` is the
/// newest row of its key up to `compact_revision`.
///
/// A tombstone whose revision is exactly `compact_revision` is kept, even if the same write created the key again. A
/// watch that starts at this revision needs the tombstone. Without the tombstone, [`History::revision_in_hash`] could
/// also return another row, so the hash would change during the clean-up.
fn is_obsolete(row: &Row, is_newest: bool, compact_revision: i64) -> bool {
    // Tests can simulate two bugs here. With either bug, a compaction also removes the tombstones at its own revision.
    let remove_all_tombstones = sim::has(Bug::CompactionRemovesTombstone) || sim::has(Bug::RevisionGoesDown);
    if row.tombstone { row.revision.main != compact_revision || remove_all_tombstones } else { !is_newest }
}

/// Merges `newest_chunk` with older chunks. Stops at the first chunk that is larger than the rows merged so far,
/// or if the result would be larger than [`chunk_rows_max`].
fn merge_chunks(newest_chunk: &Arc<Chunk>) -> Arc<Chunk> {
    let mut merged = vec![newest_chunk];
    let mut total = newest_chunk.rows.len();
    while let Some(older_chunk) = &merged[merged.len() - 1].older_chunk {
        if older_chunk.rows.len() > total || total + older_chunk.rows.len() > chunk_rows_max() {
            break;
        }
        total += older_chunk.rows.len();
        merged.push(older_chunk);
    }
    if merged.len() == 1 {
        return newest_chunk.clone();
    }
    let mut rows = Vec::with_capacity(total);
    for chunk in merged.iter().rev() {
        rows.extend_from_slice(&chunk.rows);
    }
    Chunk::new(rows, merged[merged.len() - 1].older_chunk.clone())
}

fn chunks(newest: &Chunk) -> impl Iterator<Item = &Chunk> {
    std::iter::successors(Some(newest), |chunk| chunk.older_chunk.as_deref())
}

/// Iterates over the rows of a history, newest first.
pub struct Rows<'a> {
    inline_row: Option<Row>,
    chunk: Option<&'a Chunk>,
    /// Number of rows in `chunk` that the iterator has not returned yet.
    rows_left: usize,
}

impl Iterator for Rows<'_> {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        if let Some(row) = self.inline_row.take() {
            return Some(row);
        }
        let mut chunk = self.chunk?;
        if self.rows_left == 0 {
            chunk = chunk.older_chunk.as_deref()?;
            self.chunk = Some(chunk);
            self.rows_left = chunk.rows.len();
        }
        self.rows_left -= 1;
        Some(chunk.rows[self.rows_left])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_row_keeps_numbers_of_any_size() {
        for number in [1, 65_535, 65_536, (1 << 32) + 1, (1 << 40) - 1, 1 << 40, i64::MAX - 1] {
            let put = |main, sub, created, version| Row::put(Revision::new(main, sub), created, version, 9);
            for row in [put(number + 1, 0, 1, 2), put(1, 0, number, 2), put(5, number, 5, 1), put(5, 0, 5, number)] {
                assert_eq!(History::new(row).newest(), row);
            }
        }
    }

    fn put(main: i64) -> Row {
        Row::put(Revision::new(main, 0), 1, main, 10)
    }

    fn history_of_puts(count: i64) -> History {
        let mut history = History::new(put(1));
        for main in 2..=count {
            history.push(put(main));
        }
        history
    }

    fn chunk_sizes(history: &History) -> Vec<usize> {
        match &history.0 {
            StoredRows::One { .. } => vec![],
            StoredRows::Many(newest) => chunks(newest).map(|chunk| chunk.rows.len()).collect(),
        }
    }

    #[test]
    fn every_revision_of_a_long_history_is_found() {
        let history = history_of_puts(5_000);
        assert_eq!(history.row_count(), 5_000);
        assert_eq!(history.row_at(0), None);
        for main in 1..=5_000 {
            assert_eq!(history.row_at(main), Some(put(main)));
        }
        assert_eq!(history.row_at(9_999), Some(put(5_000)));
        assert!(history.rows_up_to(77).map(|row| row.revision.main).eq((1..=77).rev()));
    }

    #[test]
    fn chunk_sizes_grow_geometrically_up_to_the_maximum() {
        for count in [17, 100, 127, 129, 1_000, 4_321] {
            let sizes = chunk_sizes(&history_of_puts(count));
            assert_eq!(sizes.iter().sum::<usize>(), count as usize);
            assert!(sizes.iter().all(|&size| size <= chunk_rows_max()));
            let small = sizes.iter().filter(|&&size| size < chunk_rows_max()).count();
            assert!(small <= 2 + (chunk_rows_max() / NEWEST_CHUNK_ROWS_MAX).ilog2() as usize, "{sizes:?}");
        }
    }

    #[test]
    fn push_does_not_change_clones() {
        let mut history = history_of_puts(16);
        let mut clones = vec![history.clone()];
        for main in 17..300 {
            history.push(put(main));
            clones.push(history.clone());
        }
        for (i, clone) in clones.iter().enumerate() {
            assert_eq!(clone.newest(), put(16 + i as i64));
            assert_eq!(clone.row_count(), 16 + i);
        }
    }

    #[test]
    fn large_numbers_are_not_truncated() {
        for row in [
            Row::put(Revision::new(1 << 40, 1 << 40), 7, 1 << 40, u32::MAX),
            Row::put(Revision::new(9, 3), 7, i64::from(u32::MAX), 1),
            Row::put(Revision::new(9, 3), 7, 1, (1 << 24) - 1).with_lease(-1),
            Row::put(Revision::new(9, 3), 7, 1, 1 << 24).with_lease(1),
            Row::tombstone(Revision::new(9, 3), 1),
        ] {
            assert_eq!(History::new(row).newest(), row);
        }
    }

    #[test]
    fn history_compacted_to_one_row_is_stored_inline() {
        let mut history = history_of_puts(400);
        let mut removed = Vec::new();
        assert!(history.has_obsolete_rows(399));
        assert!(history.compact(400, &mut removed));
        assert!(removed.iter().map(|row| row.revision.main).eq(1..400));
        assert!(matches!(history.0, StoredRows::One { version: 400, .. }));
        assert!(!history.has_obsolete_rows(400));
    }
}
