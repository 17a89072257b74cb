//! Reads the rows of a piece or manifest through the handles of its tables.
//!
//! A read through the keyspace would take the lock of the engine's list of tables, which each write holds over five
//! syncs.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use lsm_tree::{InternalValue, SeqNo, Slice, Table};
use quick_cache::{OptionsBuilder, Weighter, sync::Cache};

use super::{BLOCK_BYTES, Key, NUMBER_BYTES};
use crate::storage::{CacheStats, Error, Fetch, REMEDY, RowVisitor, Space, pieces::RowFile};

/// What the reads of all files of a store share.
pub(super) struct Reads {
    /// Values of `Bucket::Key`. They never change, so entries need no invalidation.
    values: Option<Cache<Key, Bytes, ValueWeighter>>,
    shard_bytes_max: AtomicU64,
    /// An upper bound for the weight of each shard. The cache itself tells only their sum.
    shard_bytes: Vec<AtomicU64>,
    hits: AtomicU64,
    misses: AtomicU64,
    /// The error of the last read that has found damaged data.
    damage: ArcSwapOption<String>,
}

/// The tables of one piece or manifest.
pub(super) struct Tables {
    space: Space,
    number: u64,
    /// In the order of their keys. Never empty.
    tables: Vec<Table>,
    reads: Arc<Reads>,
}

impl Reads {
    pub(super) fn new(cache_bytes: u64) -> Self {
        let values = value_cache(cache_bytes);
        Self {
            shard_bytes_max: values.as_ref().map_or(0, Cache::shard_capacity).into(),
            shard_bytes: (0..values.as_ref().map_or(0, Cache::num_shards)).map(|_| 0.into()).collect(),
            values,
            hits: 0.into(),
            misses: 0.into(),
            damage: ArcSwapOption::empty(),
        }
    }

    pub(super) fn cache(&self, key: Key, value: Bytes) {
        let Some(values) = &self.values else { return };
        let shard_bytes = &self.shard_bytes[values.shard_index(&key)];
        if shard_bytes.load(Relaxed) < self.shard_bytes_max.load(Relaxed) && !values.contains_key(&key) {
            shard_bytes.fetch_add(weight(value.len()), Relaxed);
        }
        values.insert(key, value);
    }

    /// A row of a bulk read is cached only if that evicts no other row.
    fn would_cache(&self, key: &Key, bytes: usize, fetch: Fetch) -> bool {
        let Some(values) = &self.values else { return false };
        let used = || self.shard_bytes[values.shard_index(key)].load(Relaxed);
        fetch == Fetch::Disk || used() + weight(bytes) <= self.shard_bytes_max.load(Relaxed)
    }

    pub(super) fn on_miss(&self, key: Key, value: &Bytes, fetch: Fetch) {
        self.misses.fetch_add(1, Relaxed);
        if self.would_cache(&key, value.len(), fetch) {
            self.cache(key, value.clone());
        }
    }

    pub(super) fn resize_cache(&self, bytes: u64) {
        let Some(values) = &self.values else { return };
        let shard_bytes_max = bytes.div_ceil(self.shard_bytes.len() as u64);
        if self.shard_bytes_max.swap(shard_bytes_max, Relaxed) != shard_bytes_max {
            values.set_capacity(bytes);
            self.shard_bytes.iter().for_each(|used| _ = used.fetch_min(shard_bytes_max, Relaxed));
        }
    }

    pub(super) fn stats(&self) -> CacheStats {
        let bytes = self.values.as_ref().map_or(0, Cache::weight);
        CacheStats { bytes, hits: self.hits.load(Relaxed), misses: self.misses.load(Relaxed) }
    }

    pub(super) fn damage(&self) -> Option<String> {
        self.damage.load().as_deref().cloned()
    }
}

impl Tables {
    /// Groups tables by the number with which their keys begin.
    pub(super) fn group<'a>(
        tables: impl Iterator<Item = &'a Table>,
        space: Space,
        reads: &Arc<Reads>,
    ) -> BTreeMap<u64, Self> {
        let mut sorted: Vec<_> = tables.collect();
        sorted.sort_by_key(|table| table.metadata.key_range.min());
        let mut groups = BTreeMap::new();
        for table in sorted {
            let number = table.metadata.key_range.min().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
            let empty = || Self { space, number, tables: Vec::new(), reads: reads.clone() };
            groups.entry(number).or_insert_with(empty).tables.push(table.clone());
        }
        groups
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.tables.iter().map(|table| table.path.to_path_buf())
    }

    /// Returns the rows from the key `from` on. After an error, the iterator goes on with the next block.
    pub(super) fn rows(&self, from: &[u8]) -> impl Iterator<Item = Result<InternalValue, Error>> {
        let from = self.engine_key(from);
        self.tables_from(&from).iter().flat_map(move |table| {
            table.range(from.clone()..).map(move |row| row.map_err(|e| self.read_error(table, e)))
        })
    }

    fn engine_key(&self, key: &[u8]) -> Slice {
        [&self.number.to_be_bytes(), key].concat().into()
    }

    /// Skips the tables that end before `engine_key`.
    fn tables_from(&self, engine_key: &Slice) -> &[Table] {
        &self.tables[self.tables.partition_point(|table| table.metadata.key_range.max() < engine_key)..]
    }

    fn read_error(&self, table: &Table, error: lsm_tree::Error) -> Error {
        let is_disk_error = matches!(&error, lsm_tree::Error::Io(e) if e.raw_os_error().is_some());
        let path = table.path.display();
        let error = ::fjall::Error::from(error);
        let mut text = format!("cannot read {path}: {error}. If the disk is healthy: {REMEDY}");
        if is_disk_error {
            return Error::Fatal(text);
        }
        if self.space == Space::Pieces {
            text += ". Without an intact member or a backup, see `actdctl export --skip-damaged`";
        }
        self.reads.damage.store(Some(Arc::new(text.clone())));
        Error::Damaged(text)
    }
}

/// Removes the number of the piece or manifest from a key of the engine.
pub(super) fn row_key(engine_key: &[u8]) -> &[u8] {
    engine_key.get(NUMBER_BYTES..).unwrap_or_default()
}

impl RowFile for Tables {
    fn keys(&self) -> RangeInclusive<&[u8]> {
        let (first, last) = (&self.tables[0], &self.tables[self.tables.len() - 1]);
        row_key(first.metadata.key_range.min())..=row_key(last.metadata.key_range.max())
    }

    /// Only for pieces, because the cache does not know to which file a key belongs.
    fn get(&self, key: &[u8], fetch: Fetch) -> Result<Option<Bytes>, Error> {
        let key = Key::from(key);
        if let Some(value) = self.reads.values.as_ref().and_then(|values| values.get(&key)) {
            self.reads.hits.fetch_add(1, Relaxed);
            return Ok(Some(value));
        }
        if fetch == Fetch::Memory {
            return Ok(None);
        }
        let engine_key = self.engine_key(&key);
        let Some(table) = self.tables_from(&engine_key).first() else { return Ok(None) };
        // A table hides its rows from lower sequence numbers. The hash is for filters, and our tables have none.
        let found = table.get(&engine_key, SeqNo::MAX, 0).map_err(|e| self.read_error(table, e))?;
        let Some(row) = found else { return Ok(None) };
        // Such a value is at least half of its block. If it is not cached, a slice wastes little memory, so do not copy
        // it.
        let is_cached = self.reads.would_cache(&key, row.value.len(), fetch);
        let value = if !is_cached && row.value.len() >= BLOCK_BYTES as usize {
            Bytes::from_owner(row.value)
        } else {
            to_bytes(row.value)
        };
        self.reads.on_miss(key, &value, fetch);
        Ok(Some(value))
    }

    fn scan(&self, from: &[u8], visit: RowVisitor<'_>) -> Result<(), Error> {
        for row in self.rows(from) {
            let row = row?;
            if !visit(row_key(&row.key.user_key), to_bytes(row.value)) {
                break;
            }
        }
        Ok(())
    }
}

/// Converts a value of the engine. Small values are copied, because a slice would keep its whole block in memory.
fn to_bytes(value: Slice) -> Bytes {
    const LARGE_VALUE_BYTES: usize = 16 << 10;
    if value.len() < LARGE_VALUE_BYTES { Bytes::copy_from_slice(&value) } else { Bytes::from_owner(value) }
}

#[derive(Clone)]
struct ValueWeighter;

impl Weighter<Key, Bytes> for ValueWeighter {
    fn weight(&self, _: &Key, value: &Bytes) -> u64 {
        weight(value.len())
    }
}

fn weight(value_bytes: usize) -> u64 {
    /// Estimated memory of the key, the slot in the hash table and allocation headers.
    const ENTRY_OVERHEAD_BYTES: u64 = 128;
    value_bytes as u64 + ENTRY_OVERHEAD_BYTES
}

fn value_cache(bytes: u64) -> Option<Cache<Key, Bytes, ValueWeighter>> {
    let mut options = OptionsBuilder::new();
    // A value that is larger than its shard is never cached, and a value can have up to 2 MiB. Half of the cache is for
    // new entries, because most rows are read soon after they were written.
    options.shards((bytes >> 22).clamp(1, 32) as usize).hot_allocation(0.5);
    let options = options.estimated_items_capacity(bytes as usize / 512).weight_capacity(bytes).build().ok()?;
    (bytes > 0).then(|| Cache::with_options(options, ValueWeighter, Default::default(), Default::default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bulk_read_fills_free_room_and_evicts_nothing() {
        let reads = Reads::new(32 << 20);
        let values = reads.values.as_ref().unwrap();
        let value = Bytes::from(vec![0; 200_000]);
        let keys = (0..1000_u32).map(|n| Key::from(&n.to_be_bytes()[..]));
        let (mut first_shard, others): (Vec<_>, Vec<_>) = keys.partition(|key| values.shard_index(key) == 0);
        let hot = Vec::from_iter(first_shard.drain(..20));
        hot.iter().for_each(|key| reads.on_miss(key.clone(), &value, Fetch::Disk));
        first_shard.into_iter().chain(others).for_each(|key| reads.on_miss(key, &value, Fetch::DiskInBulk));
        assert!(hot.iter().all(|key| values.contains_key(key)));
        assert!(reads.stats().bytes > 28 << 20);
    }
}
