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
use actd_kit::sim;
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
    /// Size of the lease field in the row; 0 without a lease. Storing the lease ID here would need eight more bytes for
    /// each key.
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
pub struct History {
    rows: StoredRows,
}

// The index stores one history per key, so the size of a history determines the memory per key.
const _: () = assert!(size_of::<History>() == 24);

#[derive(Clone, Debug)]
enum StoredRows {
    /// A history with a single put. To save memory, some numbers have smaller types than in [`Row`].
    One {
        main: i64,
        /// `main` minus the create revision, as the low five bytes of a little-endian number. Four bytes would be too
        /// few: a busy store can write 2^32 revisions within days.
        age: [u8; AGE_BYTES],
        version: u32,
        sub: u16,
        /// Size of the row key and the row value, as the low three bytes of a little-endian number.
        bytes: [u8; 3],
        lease_bytes: u8,
    },
    Many(Arc<Chunk>),
}

#[derive(Debug)]
struct Chunk {
    /// The rows of this chunk in ascending order. There is at least one. All are newer than the rows in `older_chunk`.
    rows: ChunkRows,
    /// Total size of the rows in this chunk. The size of a long history is then a sum over its chunks, not over all its
    /// rows.
    bytes: u64,
    older_chunk: Option<Arc<Chunk>>,
}

#[derive(Clone, Debug)]
enum ChunkRows {
    /// At most [`NEWEST_CHUNK_ROWS_MAX`] rows. A put can append to them in place.
    Few(Vec<Row>),
    /// Rows that never change. A compaction creates new chunks, which share these rows instead of copying them.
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
        debug_assert!(!rows.is_empty(), "a chunk must have a row");
        let bytes = rows.iter().map(|row| u64::from(row.bytes)).sum();
        let rows = if rows.len() > NEWEST_CHUNK_ROWS_MAX { ChunkRows::Many(rows.into()) } else { ChunkRows::Few(rows) };
        Arc::new(Self { rows, bytes, older_chunk })
    }

    fn oldest_row(&self) -> &Row {
        &self.rows[0]
    }

    fn newest_row(&self) -> &Row {
        self.rows.last().expect("a chunk is never empty")
    }
}

const AGE_BYTES: usize = 5;

impl StoredRows {
    /// Returns `None` if `row` is a tombstone, or if one of its numbers is too large for [`Self::One`].
    fn inline(row: Row) -> Option<Self> {
        if row.tombstone {
            return None;
        }
        let main = row.revision.main;
        let version = u32::try_from(row.version).ok()?;
        let sub = u16::try_from(row.revision.sub).ok()?;
        // A little-endian number fits into a shorter field if its last bytes are zero.
        let [age @ .., 0, 0, 0] = main.wrapping_sub(row.created).to_le_bytes() else { return None };
        let [bytes @ .., 0] = row.bytes.to_le_bytes() else { return None };
        Some(Self::One { main, age, version, sub, bytes, lease_bytes: row.lease_bytes })
    }
}

impl History {
    pub fn new(row: Row) -> Self {
        match StoredRows::inline(row) {
            Some(rows) => Self { rows },
            None => Self { rows: StoredRows::Many(Chunk::new(vec![row], None)) },
        }
    }

    pub fn newest(&self) -> Row {
        match &self.rows {
            StoredRows::One { main, age, version, sub, bytes, lease_bytes } => {
                let age = i64::from_le_bytes([age[0], age[1], age[2], age[3], age[4], 0, 0, 0]);
                Row {
                    revision: Revision::new(*main, i64::from(*sub)),
                    created: main.wrapping_sub(age),
                    version: i64::from(*version),
                    bytes: u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]),
                    lease_bytes: *lease_bytes,
                    tombstone: false,
                }
            }
            StoredRows::Many(chunk) => *chunk.newest_row(),
        }
    }

    /// Returns whether the rows need memory of their own, because they are not stored inline.
    pub(crate) fn is_list(&self) -> bool {
        matches!(self.rows, StoredRows::Many(_))
    }

    pub(crate) fn is_alive(&self) -> bool {
        match &self.rows {
            // A tombstone is never stored inline.
            StoredRows::One { .. } => true,
            StoredRows::Many(chunk) => !chunk.newest_row().tombstone,
        }
    }

    /// Returns the newest row with a main revision up to `revision`.
    pub(crate) fn row_at(&self, revision: i64) -> Option<Row> {
        self.rows_up_to(revision).next()
    }

    /// Like [`Self::row_at`], but returns `None` if the key was deleted at `revision`.
    pub(crate) fn put_at(&self, revision: i64) -> Option<Row> {
        let row = self.row_at(revision)?;
        if row.tombstone { None } else { Some(row) }
    }

    pub fn row_count(&self) -> usize {
        match &self.rows {
            StoredRows::One { .. } => 1,
            StoredRows::Many(newest) => chunks(newest).map(|chunk| chunk.rows.len()).sum(),
        }
    }

    /// Total size of all rows.
    pub fn row_bytes(&self) -> u64 {
        match &self.rows {
            StoredRows::One { .. } => u64::from(self.newest().bytes),
            StoredRows::Many(newest) => chunks(newest).map(|chunk| chunk.bytes).sum(),
        }
    }

    /// Iterates over the rows with a main revision up to `revision`, newest first.
    pub(crate) fn rows_up_to(&self, revision: i64) -> Rows<'_> {
        match &self.rows {
            StoredRows::One { main, .. } if *main > revision => Rows::EMPTY,
            StoredRows::One { .. } => Rows { inline_row: Some(self.newest()), ..Rows::EMPTY },
            StoredRows::Many(newest_chunk) => {
                for chunk in chunks(newest_chunk) {
                    if chunk.oldest_row().revision.main <= revision {
                        let rows_left = chunk.rows.partition_point(|row| row.revision.main <= revision);
                        return Rows { inline_row: None, chunk: Some(chunk), rows_left };
                    }
                }
                Rows::EMPTY
            }
        }
    }

    /// Calls `visit` for the rows from the main revision `first` on, oldest first, until it returns false.
    pub(crate) fn visit_from(&self, first: i64, mut visit: impl FnMut(Row) -> bool) {
        let newest_chunk: &Chunk = match &self.rows {
            StoredRows::One { main, .. } => {
                if *main >= first {
                    visit(self.newest());
                }
                return;
            }
            StoredRows::Many(newest_chunk) => newest_chunk,
        };

        // Chunks link only to older chunks, so collect them in a list to visit them oldest first. The newest chunk
        // stays out of the list, so that a visit of recent rows allocates nothing.
        let mut older_chunks = Vec::new();
        for chunk in chunks(newest_chunk).skip(1) {
            if chunk.newest_row().revision.main < first {
                break;
            }
            older_chunks.push(chunk);
        }

        let oldest_first = older_chunks.into_iter().rev().chain([newest_chunk]);
        for chunk in oldest_first {
            let start = chunk.rows.partition_point(|row| row.revision.main < first);
            for row in &chunk.rows[start..] {
                let wants_more = visit(*row);
                if !wants_more {
                    return;
                }
            }
        }
    }

    /// Appends a row, which must be newer than all other rows of the key.
    pub fn push(&mut self, row: Row) {
        let newest_row = self.newest();
        assert!(newest_row.revision < row.revision, "changes of a key must be in ascending order");
        let StoredRows::Many(newest_chunk) = &mut self.rows else {
            self.rows = StoredRows::Many(Chunk::new(vec![newest_row, row], None));
            return;
        };

        if newest_chunk.rows.len() >= NEWEST_CHUNK_ROWS_MAX {
            let older_chunk = merge_chunks(newest_chunk);
            *newest_chunk = Chunk::new(vec![row], Some(older_chunk));
            return;
        }

        if let Some(Chunk { rows: ChunkRows::Few(rows), bytes, .. }) = Arc::get_mut(newest_chunk) {
            rows.push(row);
            *bytes += u64::from(row.bytes);
            return;
        }

        // A view shares the newest chunk and must not see the new row, so append the row to a copy of the chunk.
        let mut rows = Vec::with_capacity(newest_chunk.rows.len() + 1);
        rows.extend_from_slice(&newest_chunk.rows);
        rows.push(row);
        *newest_chunk = Chunk::new(rows, newest_chunk.older_chunk.clone());
    }

    /// Returns whether a compaction at `compact_revision` makes any rows obsolete.
    pub(crate) fn has_obsolete_rows(&self, compact_revision: i64) -> bool {
        self.obsolete_revisions(compact_revision).next().is_some()
    }

    /// Returns the revisions of the rows that a compaction at `compact_revision` makes obsolete, newest first.
    pub fn obsolete_revisions(&self, compact_revision: i64) -> impl Iterator<Item = Revision> + '_ {
        let newest_first = self.rows_up_to(compact_revision).enumerate();
        let obsolete = newest_first.filter(move |(position, row)| is_obsolete(row, *position == 0, compact_revision));
        obsolete.map(|(_, row)| row.revision)
    }

    /// Removes the rows that a compaction at `compact_revision` makes obsolete. Appends them to `removed`, oldest
    /// first. If no row would remain, leaves the history unchanged and returns false. The caller must then remove the
    /// key.
    ///
    /// This function copies a chunk, so call it only if [`Self::has_obsolete_rows`] returns true.
    pub fn compact(&mut self, compact_revision: i64, removed: &mut Vec<ObsoleteRow>) -> bool {
        let reused_chunks = self.reusable_chunks(compact_revision);
        let other_rows = match reused_chunks.last() {
            Some(oldest_reused) => Rows::older_than(oldest_reused),
            None => self.rows_up_to(i64::MAX),
        };

        let first_removed = removed.len();
        let mut kept = Vec::new();
        let mut is_newest = true;
        for row in other_rows {
            if row.revision.main > compact_revision {
                kept.push(row);
                continue;
            }
            if is_obsolete(&row, is_newest, compact_revision) {
                removed.push(ObsoleteRow { revision: row.revision, tombstone: row.tombstone, bytes: row.bytes });
            } else {
                kept.push(row);
            }
            is_newest = false;
        }

        // The loop has filled both lists newest first.
        removed[first_removed..].reverse();
        if kept.is_empty() && reused_chunks.is_empty() {
            return false;
        }
        if removed.len() > first_removed {
            kept.reverse();
            *self = Self::from_parts(&kept, &reused_chunks);
        }
        true
    }

    /// Returns the chunks that a compaction at `compact_revision` can keep as they are, because all their rows are
    /// newer than that revision. The newest chunk comes first.
    fn reusable_chunks(&self, compact_revision: i64) -> Vec<&Chunk> {
        let StoredRows::Many(newest_chunk) = &self.rows else { return Vec::new() };
        let mut reusable = Vec::new();
        for chunk in chunks(newest_chunk) {
            if chunk.oldest_row().revision.main <= compact_revision {
                break;
            }
            reusable.push(chunk);
        }
        // Short chunks at the old end are not reused, so that the compaction merges them with the rows that it keeps.
        while let Some(oldest) = reusable.last()
            && matches!(oldest.rows, ChunkRows::Few(_))
        {
            reusable.pop();
        }
        reusable
    }

    /// Returns the revision of the newest row up to `revision`, for
    /// [`Index::revisions_in_hash`](super::index::Index::revisions_in_hash). Returns `None` if the key did not exist at
    /// this revision. Also returns `None` if the write at this revision deleted the key and created it again.
    ///
    /// `Index::revisions_in_hash` describes the rule of etcd. The rule here is simpler, but selects the same rows.
    pub(crate) fn revision_in_hash(&self, revision: i64) -> Option<Revision> {
        let newest_put = self.put_at(revision)?;
        for row in self.rows_up_to(revision) {
            if row.revision.main < revision {
                break;
            }
            if row.tombstone {
                return None;
            }
        }
        Some(newest_put.revision)
    }

    /// Creates a history from its rows in ascending order. There must be at least one row.
    pub(crate) fn from_rows(rows: &[Row]) -> Self {
        Self::from_parts(rows, &[])
    }

    /// Creates a history from its oldest `rows` in ascending order, and the chunks that follow them, newest first.
    fn from_parts(rows: &[Row], newer_chunks: &[&Chunk]) -> Self {
        debug_assert!(rows.is_sorted_by(|a, b| a.revision < b.revision), "rows must be in ascending order");
        if rows.len() == 1 && newer_chunks.is_empty() {
            return Self::new(rows[0]);
        }
        let mut newest: Option<Arc<Chunk>> = None;
        for rows in rows.chunks(chunk_rows_max()) {
            newest = Some(Chunk::new(rows.to_vec(), newest));
        }
        // Each of `newer_chunks` still links to the older chunks from before the compaction. Copy it, and link the copy
        // to the rebuilt chunks.
        for chunk in newer_chunks.iter().rev() {
            newest = Some(Arc::new(Chunk { rows: chunk.rows.clone(), bytes: chunk.bytes, older_chunk: newest }));
        }
        let newest = newest.expect("a history is never empty");
        Self { rows: StoredRows::Many(newest) }
    }
}

/// Returns whether a compaction at `compact_revision` makes `row` obsolete. `is_newest` tells whether `row` is the
/// newest row of its key up to `compact_revision`.
///
/// A tombstone whose revision is exactly `compact_revision` is kept, even if the same write created the key again. A
/// watch that starts at this revision needs the tombstone. Without the tombstone, [`History::revision_in_hash`] could
/// also return another row, so the hash would change during the clean-up.
fn is_obsolete(row: &Row, is_newest: bool, compact_revision: i64) -> bool {
    if row.tombstone {
        sim::plant_bug!(CompactionRemovesTombstone, return true);
        sim::plant_bug!(RevisionGoesDown, return true);
        return row.revision.main != compact_revision;
    }
    // A read at the compact revision still returns the newest put.
    !is_newest
}

/// Merges `newest_chunk` with older chunks. Stops at the first chunk that is larger than the rows merged so far,
/// or if the result would be larger than [`chunk_rows_max`].
fn merge_chunks(newest_chunk: &Arc<Chunk>) -> Arc<Chunk> {
    let mut merged = vec![newest_chunk];
    let mut oldest_merged = newest_chunk;
    let mut row_count = newest_chunk.rows.len();
    while let Some(older_chunk) = &oldest_merged.older_chunk {
        let older_count = older_chunk.rows.len();
        if older_count > row_count || row_count + older_count > chunk_rows_max() {
            break;
        }
        row_count += older_count;
        merged.push(older_chunk);
        oldest_merged = older_chunk;
    }
    if merged.len() == 1 {
        return newest_chunk.clone();
    }
    let mut rows = Vec::with_capacity(row_count);
    for chunk in merged.iter().rev() {
        rows.extend_from_slice(&chunk.rows);
    }
    Chunk::new(rows, oldest_merged.older_chunk.clone())
}

/// Iterates over `newest` and all older chunks, newest first.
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

impl<'a> Rows<'a> {
    const EMPTY: Self = Self { inline_row: None, chunk: None, rows_left: 0 };

    /// Iterates over the rows of all chunks that are older than `chunk`.
    fn older_than(chunk: &'a Chunk) -> Self {
        match chunk.older_chunk.as_deref() {
            Some(older) => Self { inline_row: None, chunk: Some(older), rows_left: older.rows.len() },
            None => Self::EMPTY,
        }
    }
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
        match &history.rows {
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
        assert!(matches!(history.rows, StoredRows::One { version: 400, .. }));
        assert!(!history.has_obsolete_rows(400));
    }
}
