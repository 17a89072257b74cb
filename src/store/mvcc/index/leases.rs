//! Stores the current lease of each key in one leaf of the index. A range request for keys without values can then
//! return their leases without reading rows from storage. Keys without a lease need no memory here.

use std::sync::Arc;

/// Maps the position of a key in its leaf to its lease. 0 means that the key has no lease, or that it is not known.
#[derive(Clone, Default)]
pub(super) struct LeafLeases {
    /// `None` if no key has a lease. Copies of a leaf share the list of leases until a lease changes.
    leased: Option<Arc<Leased>>,
}

#[derive(Clone, Default)]
struct Leased {
    /// Has a bit for each position with a lease. A leaf has fewer than 64 keys.
    positions: u64,
    /// One lease id for each bit that is set in `positions`, from the lowest bit to the highest.
    ids: Vec<i64>,
}

impl LeafLeases {
    pub(super) fn get(&self, position: usize) -> i64 {
        let Some(leased) = &self.leased else { return 0 };
        if leased.positions & bit(position) == 0 {
            return 0;
        }
        leased.ids[leased.count_before(position)]
    }

    pub(super) fn set(&mut self, position: usize, lease: i64) {
        // Most puts do not change the lease. Return early, so that they neither allocate a list nor copy a shared list.
        let old_lease = self.get(position);
        if old_lease == lease {
            return;
        }
        let leased = Arc::make_mut(self.leased.get_or_insert_default());
        let index = leased.count_before(position);
        if old_lease == 0 {
            super::insert_with_small_growth(&mut leased.ids, index, lease);
            leased.positions |= bit(position);
        } else if lease == 0 {
            leased.ids.remove(index);
            leased.positions &= !bit(position);
        } else {
            leased.ids[index] = lease;
        }
        debug_assert_eq!(leased.ids.len(), leased.positions.count_ones() as usize, "each bit must have a lease");
        if leased.ids.is_empty() {
            self.leased = None;
        }
    }

    /// Adds a new key at `position`. The keys from there on move up by one position.
    pub(super) fn insert(&mut self, position: usize, lease: i64) {
        if let Some(leased) = &mut self.leased {
            let staying = leased.positions & bits_below(position);
            let moving = leased.positions & !bits_below(position);
            // If no lease moves, a shared list need not be copied.
            if moving != 0 {
                Arc::make_mut(leased).positions = staying | (moving << 1);
            }
        }
        self.set(position, lease);
    }

    /// Returns the leases for a leaf that has only the keys at `positions`.
    pub(super) fn select(&self, positions: impl Iterator<Item = usize>) -> Self {
        let mut selected = Self::default();
        for (new_position, old_position) in positions.enumerate() {
            selected.set(new_position, self.get(old_position));
        }
        selected
    }
}

fn bit(position: usize) -> u64 {
    1 << position
}

fn bits_below(position: usize) -> u64 {
    bit(position) - 1
}

impl Leased {
    /// Returns how many keys before `position` have a lease. The lease of the key at `position` has this index in
    /// `ids`.
    fn count_before(&self, position: usize) -> usize {
        (self.positions & bits_below(position)).count_ones() as usize
    }
}
