//! The leases of the newest rows of one leaf, so that a list of keys needs no rows. Keys without a lease take no room.

use std::sync::Arc;

/// By the position of a key in its leaf. 0 means that the key has no lease, or that it is not known.
#[derive(Clone, Default)]
pub(super) struct LeafLeases(Option<Arc<Leased>>);

#[derive(Clone, Default)]
struct Leased {
    /// Has a bit for each position with a lease. A leaf has fewer than 64 keys.
    positions: u64,
    ids: Vec<i64>,
}

impl LeafLeases {
    pub(super) fn get(&self, position: usize) -> i64 {
        match &self.0 {
            Some(leased) if leased.positions & 1 << position != 0 => leased.ids[leased.count_before(position)],
            _ => 0,
        }
    }

    pub(super) fn set(&mut self, position: usize, lease: i64) {
        let old = self.get(position);
        if old == lease {
            return;
        }
        let leased = Arc::make_mut(self.0.get_or_insert_default());
        let index = leased.count_before(position);
        match (old, lease) {
            (0, _) => super::insert_with_small_growth(&mut leased.ids, index, lease),
            (_, 0) => _ = leased.ids.remove(index),
            _ => leased.ids[index] = lease,
        }
        leased.positions = leased.positions & !(1 << position) | u64::from(lease != 0) << position;
        if leased.ids.is_empty() {
            self.0 = None;
        }
    }

    /// Adds a new key, which moves the later ones.
    pub(super) fn insert(&mut self, position: usize, lease: i64) {
        if let Some(leased) = self.0.as_mut().filter(|leased| leased.positions >> position != 0) {
            let later = leased.positions >> position << position;
            Arc::make_mut(leased).positions ^= later ^ later << 1;
        }
        self.set(position, lease);
    }

    /// Returns the leases for a leaf that has only the keys at `positions`.
    pub(super) fn select(&self, positions: impl Iterator<Item = usize>) -> Self {
        let mut selected = Self::default();
        positions.enumerate().for_each(|(new, old)| selected.set(new, self.get(old)));
        selected
    }
}

impl Leased {
    fn count_before(&self, position: usize) -> usize {
        (self.positions & ((1 << position) - 1)).count_ones() as usize
    }
}
