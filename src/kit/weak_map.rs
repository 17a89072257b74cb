//! Lets threads share a value for as long as one of them uses it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

type Entries<K, V> = BTreeMap<K, Weak<Entry<K, V>>>;

pub struct WeakMap<K: Ord, V>(Arc<Mutex<Entries<K, V>>>);

/// Leaves its map when it is dropped.
pub struct Entry<K: Ord, V> {
    pub value: V,
    key: K,
    map: WeakMap<K, V>,
}

impl<K: Ord, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Ord, V> WeakMap<K, V> {
    /// `create` runs while the map is locked, so it must be short.
    pub fn get_or_insert(&self, key: K, create: impl FnOnce() -> V) -> Arc<Entry<K, V>>
    where
        K: Clone,
    {
        let mut entries = self.lock();
        if let Some(entry) = entries.get(&key).and_then(Weak::upgrade) {
            return entry;
        }
        let entry = Arc::new(Entry { value: create(), key: key.clone(), map: Self(self.0.clone()) });
        entries.insert(key, Arc::downgrade(&entry));
        entry
    }

    fn lock(&self) -> MutexGuard<'_, Entries<K, V>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Ord, V> Drop for Entry<K, V> {
    fn drop(&mut self) {
        let mut entries = self.map.lock();
        // Another thread may already have replaced this entry.
        if entries.get(&self.key).is_some_and(|entry| entry.strong_count() == 0) {
            entries.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_shared_until_its_last_user_drops_it() {
        let map = WeakMap::default();
        let first = map.get_or_insert("key", || 1);
        let second = map.get_or_insert("key", || 2);
        drop(first);
        assert_eq!(map.get_or_insert("key", || 3).value, 1);
        drop(second);
        assert!(map.lock().is_empty());
    }
}
