//! A set of key ranges. Transactions with many operations use it to find duplicate keys quickly.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Included, Unbounded},
};

use super::KeyRange;

/// A set of key ranges. Overlapping ranges are merged, so that a lookup takes O(log n).
#[derive(Debug, Default)]
pub struct KeySet {
    /// Maps the first key of each range to the end of the range. The end is not part of the range; `None` means that
    /// the range has no end.
    ranges: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl KeySet {
    pub fn add(&mut self, range: KeyRange<'_>) {
        if range.is_empty() {
            return;
        }
        let end = if range.is_open_ended() {
            None
        } else if range.is_single() {
            // The end is the smallest key after `range.key`, so the range contains only this key.
            Some([range.key, &[0]].concat())
        } else {
            Some(range.end.to_vec())
        };
        self.add_range(range.key.to_vec(), end);
    }

    fn add_range(&mut self, mut key: Vec<u8>, mut end: Option<Vec<u8>>) {
        // Merges the new range with all ranges that it overlaps or touches, from the last one to the first.
        loop {
            let last_start = match &end {
                Some(end) => Included(&end[..]),
                None => Unbounded,
            };
            let mut candidates = self.ranges.range::<[u8], _>((Unbounded, last_start));
            let Some((found_start, found_end)) = candidates.next_back() else { break };
            // The stored ranges do not overlap. So if this one ends before the new range, all earlier ones do.
            if let Some(found_end) = found_end
                && *found_end < key
            {
                break;
            }
            let found_start = found_start.clone();
            let found_ends_later = match (found_end, &end) {
                (None, _) => true,
                (Some(_), None) => false,
                (Some(found_end), Some(end)) => found_end > end,
            };
            if found_ends_later {
                end.clone_from(found_end);
            }
            self.ranges.remove(&found_start);
            key = key.min(found_start);
        }
        self.ranges.insert(key, end);
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        // The ranges do not overlap, so only the last one that starts at or before `key` can contain it.
        let mut candidates = self.ranges.range::<[u8], _>((Unbounded, Included(key)));
        let Some((_, end)) = candidates.next_back() else { return false };
        match end {
            Some(end) => key < &end[..],
            None => true,
        }
    }

    /// Returns whether at least one of `keys` is in the set.
    pub fn contains_any(&self, keys: &BTreeSet<&[u8]>) -> bool {
        // Go through the smaller collection, and search in the larger one.
        if keys.len() < self.ranges.len() {
            return keys.iter().any(|key| self.contains(key));
        }
        for (start, end) in &self.ranges {
            let end = match end {
                Some(end) => Excluded(&end[..]),
                None => Unbounded,
            };
            let first_key_inside = keys.range::<[u8], _>((Included(&start[..]), end)).next();
            if first_key_inside.is_some() {
                return true;
            }
        }
        false
    }

    /// Adds all ranges of `other`. The smaller set is inserted into the larger one, because this takes less time.
    pub fn merge(&mut self, mut other: KeySet) {
        if other.ranges.len() > self.ranges.len() {
            std::mem::swap(self, &mut other);
        }
        for (key, end) in other.ranges {
            self.add_range(key, end);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn set_contains_the_keys_of_its_ranges() {
        let mut rng = StdRng::seed_from_u64(1);
        let names: Vec<Vec<u8>> = (1..60).flat_map(|n| [vec![n], vec![n, 0], vec![n, 7]]).collect();
        for _ in 0..500 {
            let mut ranges = Vec::new();
            let mut sets = [KeySet::default(), KeySet::default()];
            for _ in 0..rng.random_range(0..12) {
                let key = &names[rng.random_range(0..names.len())];
                let end = match rng.random_range(0..20) {
                    0 => &[0][..],
                    1..10 => &[],
                    _ => &names[rng.random_range(0..names.len())],
                };
                ranges.push(KeyRange::new(key, end));
                sets[rng.random_range(0..2)].add(KeyRange::new(key, end));
            }
            let [mut set, other] = sets;
            set.merge(other);
            for key in &names {
                assert_eq!(set.contains(key), ranges.iter().any(|range| range.contains(key)), "{key:?} in {ranges:?}");
            }
            assert_eq!(set.ranges.is_empty(), ranges.iter().all(KeyRange::is_empty));
            let few_keys = names.iter().map(|name| &name[..]).filter(|_| rng.random_bool(0.02)).collect();
            assert_eq!(set.contains_any(&few_keys), few_keys.iter().any(|key| set.contains(key)));
        }
    }
}
