//! A cache for values of `Bucket::Key`. Its total size in bytes is limited.
//!
//! A cache hit costs one hash, one lock and a copy of the value. Without the cache, a read searches a memtable and a
//! block of a table.
//!
//! A reader may fetch a value from the store while a commit changes or deletes the row. The counter `epoch` detects
//! this, so that the outdated value does not stay in the cache after the commit.
//!
//! New values share their memory with the memtable. If the cache had its own copies, they would lie between the values
//! of the memtable. When a flush frees the memtable, only small gaps between the copies would become free, and the
//! allocator cannot return such gaps to the operating system.

use std::sync::atomic::{AtomicU64, Ordering};

use ::fjall::UserValue;
use bytes::Bytes;
use quick_cache::{OptionsBuilder, Weighter, sync::Cache};

/// Estimated memory of a cache entry without its value: key, hash table slot and allocation headers.
const ENTRY_OVERHEAD_BYTES: usize = 96;

/// Rows with longer keys are not cached. The keys of `Bucket::Key` have 17 or 18 bytes.
const KEY_BYTES_MAX: usize = 23;

#[derive(Clone, PartialEq, Eq, Hash)]
struct CacheKey {
    len: u8,
    bytes: [u8; KEY_BYTES_MAX],
}

impl CacheKey {
    fn new(key: &[u8]) -> Option<Self> {
        if key.len() > KEY_BYTES_MAX {
            return None;
        }
        let mut bytes = [0; KEY_BYTES_MAX];
        bytes[..key.len()].copy_from_slice(key);
        Some(Self { len: key.len() as u8, bytes })
    }
}

#[derive(Clone)]
struct EntryWeighter;

impl Weighter<CacheKey, UserValue> for EntryWeighter {
    fn weight(&self, _: &CacheKey, value: &UserValue) -> u64 {
        (value.len() + ENTRY_OVERHEAD_BYTES) as u64
    }
}

pub(super) struct ValueCache {
    /// The cached values, or `None` if the cache is disabled.
    values: Option<Cache<CacheKey, UserValue, EntryWeighter>>,
    /// Number of commits. If it changes while a value is fetched, the value may be outdated and is not cached.
    epoch: AtomicU64,
}

impl ValueCache {
    pub(super) fn new(capacity_bytes: u64) -> Self {
        let values = (capacity_bytes > 0).then(|| {
            // Each shard has at least 4 MiB. A value that is larger than its shard is never cached, and a value can
            // have up to 2 MiB.
            let shards = usize::try_from(capacity_bytes / (4 << 20)).unwrap_or(usize::MAX).clamp(1, 32);
            let options = OptionsBuilder::new()
                .shards(shards)
                .estimated_items_capacity(usize::try_from(capacity_bytes / 512).unwrap_or(usize::MAX))
                .weight_capacity(capacity_bytes)
                // Half of the cache is reserved for new entries, because most rows are read soon after they were
                // written.
                .hot_allocation(0.5)
                .build()
                .expect("both capacities are set");
            Cache::with_options(options, EntryWeighter, Default::default(), Default::default())
        });
        Self { values, epoch: AtomicU64::new(0) }
    }

    /// Returns the value of `key` from the cache. If the cache does not contain it, calls `fetch` and caches the
    /// result.
    pub(super) fn get<E>(
        &self,
        key: &[u8],
        fetch: impl FnOnce() -> Result<Option<UserValue>, E>,
    ) -> Result<Option<UserValue>, E> {
        let (Some(values), Some(cache_key)) = (&self.values, CacheKey::new(key)) else {
            return fetch();
        };
        if let Some(value) = values.get(&cache_key) {
            return Ok(Some(value));
        }
        let epoch = self.epoch.load(Ordering::SeqCst);
        let fetched = fetch()?;
        if let Some(value) = &fetched
            && self.epoch.load(Ordering::SeqCst) == epoch
        {
            // Copy the value, because it may be a slice that keeps a whole block of a table in memory.
            values.insert(cache_key.clone(), UserValue::from(&value[..]));
            if self.epoch.load(Ordering::SeqCst) != epoch {
                values.remove(&cache_key);
            }
        }
        Ok(fetched)
    }

    /// Updates the cache after a commit. `rows` contains the changed rows; a value of `None` means that the row was
    /// deleted. Call this function only after the commit has become visible to readers of the store.
    pub(super) fn update_after_commit<'a>(&self, rows: impl Iterator<Item = (&'a Bytes, Option<UserValue>)>) {
        let Some(values) = &self.values else { return };
        self.epoch.fetch_add(1, Ordering::SeqCst);
        for (key, value) in rows {
            let Some(key) = CacheKey::new(key) else { continue };
            match value {
                Some(value) => values.insert(key, value),
                None => {
                    values.remove(&key);
                }
            }
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.values.as_ref().map_or(0, Cache::weight)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ok_value(value: &str) -> Result<Option<UserValue>, ()> {
        Ok(Some(UserValue::from(value)))
    }

    #[test]
    fn size_stays_below_the_capacity() {
        let cache = ValueCache::new(1 << 20);
        for n in 0..4000u32 {
            let key = Bytes::from(n.to_be_bytes().to_vec());
            cache.update_after_commit([(&key, Some(UserValue::from(vec![0; 1000])))].into_iter());
        }
        assert!(cache.bytes() <= 1 << 20, "{}", cache.bytes());
        assert!(cache.bytes() > 1 << 19, "{}", cache.bytes());
    }

    #[test]
    fn value_fetched_during_a_delete_is_not_cached() {
        let cache = ValueCache::new(1 << 20);
        let key = Bytes::from_static(b"k");
        let got = cache.get(&key, || {
            cache.update_after_commit([(&key, None)].into_iter());
            ok_value("old")
        });
        assert_eq!(got, ok_value("old"));
        assert_eq!(cache.get(&key, || Ok::<_, ()>(None)), Ok(None));
    }

    #[test]
    fn fetched_value_is_cached_until_deleted() {
        let cache = ValueCache::new(1 << 20);
        let key = Bytes::from_static(b"k");
        assert_eq!(cache.get(&key, || ok_value("v")), ok_value("v"));
        assert_eq!(cache.get(&key, || Err(())), ok_value("v"));
        cache.update_after_commit([(&key, None)].into_iter());
        assert_eq!(cache.get(&key, || Err(())), Err(()));
    }
}
