//! Remembers the sizes of the largest prefixes during the last hour, and computes how fast they grow.

use std::collections::{BTreeMap, VecDeque};

use super::{index::Index, prefix_sizes::large_prefixes};

/// Number of samples that the caller must add per hour, at regular intervals.
pub const SAMPLES_PER_HOUR: usize = 60;
/// Minimum number of samples (ten minutes) before the growth of a prefix is reported. Old revisions pile up between two
/// compactions, so over a shorter time even a stable prefix seems to grow. Kubernetes compacts every five minutes.
const SAMPLES_MIN: usize = 11;
/// A sample includes a prefix only if the prefix has at least `1 / PARTS` of all bytes in the store.
const PARTS: u64 = 100;

/// The sizes of the largest prefixes during the last hour.
#[derive(Clone, Debug, Default)]
pub struct GrowthHistory {
    /// The sizes of each prefix, oldest first. Contains only prefixes that are in the newest sample.
    sizes: BTreeMap<Vec<u8>, VecDeque<u64>>,
}

impl GrowthHistory {
    /// Adds a result of [`measure`]. Must be called [`SAMPLES_PER_HOUR`] times per hour.
    pub fn add_sample(&mut self, sample: BTreeMap<Vec<u8>, u64>) {
        let mut earlier_sizes = std::mem::take(&mut self.sizes);
        for (prefix, bytes) in sample {
            let mut sizes = earlier_sizes.remove(&prefix).unwrap_or_default();
            if sizes.len() > SAMPLES_PER_HOUR {
                sizes.pop_front();
            }
            sizes.push_back(bytes);
            self.sizes.insert(prefix, sizes);
        }
    }

    /// Returns by how many bytes per hour the keys that begin with `prefix` grow. Returns `None` if the prefix is small
    /// or new. The prefix must be empty or end with a slash.
    pub fn bytes_per_hour(&self, prefix: &[u8]) -> Option<i64> {
        let sizes = self.sizes.get(prefix)?;
        bytes_per_hour(sizes)
    }

    /// Returns the prefix that causes most of the growth, and by how many bytes per hour it grows. The result is the
    /// empty prefix if several prefixes cause the growth. Returns `None` if nothing grows.
    pub fn fastest_growing(&self) -> Option<(&[u8], i64)> {
        let mut rates: Vec<(&[u8], i64)> = Vec::new();
        for (prefix, sizes) in &self.sizes {
            if let Some(rate) = bytes_per_hour(sizes) {
                rates.push((prefix, rate));
            }
        }
        let highest_rate = rates.iter().map(|(_, rate)| *rate).max()?;
        if highest_rate <= 0 {
            return None;
        }
        // A parent prefix includes the growth of its children, so the highest rate usually belongs to a short prefix
        // that says little. Return the longest prefix that has more than half of the highest rate.
        let main_causes = rates.into_iter().filter(|(_, rate)| *rate > highest_rate / 2);
        main_causes.max_by_key(|(prefix, _)| prefix.len())
    }
}

/// Returns the current sizes of the largest prefixes.
pub fn measure(index: &Index) -> BTreeMap<Vec<u8>, u64> {
    large_prefixes(index, PARTS)
}

fn bytes_per_hour(sizes: &VecDeque<u64>) -> Option<i64> {
    if sizes.len() < SAMPLES_MIN {
        return None;
    }
    let oldest = sizes.front()?.cast_signed();
    let newest = sizes.back()?.cast_signed();
    let intervals = sizes.len() as i64 - 1;
    Some((newest - oldest) * SAMPLES_PER_HOUR as i64 / intervals)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::{Revision, view::Sizes};

    #[test]
    fn growth_is_the_average_of_the_last_hour() {
        let (mut index, mut history, mut main) = (Index::default(), GrowthHistory::default(), 1);
        let mut put = |index: &mut Index, key: &str, bytes: u64| {
            main += 1;
            index.put(key.as_bytes(), Revision::new(main, 0), (bytes - Sizes::ROW_OVERHEAD) as u32);
        };
        put(&mut index, "/r/constant/a", 1_000);
        for minute in 0..10 {
            put(&mut index, "/r/events/a", 500);
            history.add_sample(measure(&index));
            assert_eq!(history.fastest_growing(), None, "the growth is still unknown after {minute} minutes");
        }
        put(&mut index, "/r/events/b", 500);
        history.add_sample(measure(&index));
        assert_eq!(history.bytes_per_hour(b"/r/events/"), Some(30_000));
        assert_eq!(history.bytes_per_hour(b"/r/constant/"), Some(0));
        assert_eq!(history.bytes_per_hour(b"/r/e"), None);
        assert_eq!(history.fastest_growing(), Some((&b"/r/events/"[..], 30_000)));

        // After an hour, the history contains only the new rate.
        for _ in 0..=SAMPLES_PER_HOUR {
            put(&mut index, "/r/x", 100);
            put(&mut index, "/r/y", 100);
            history.add_sample(measure(&index));
        }
        assert_eq!(history.bytes_per_hour(b"/r/events/"), Some(0));
        assert_eq!(history.fastest_growing(), Some((&b"/r/"[..], 12_000)));
    }
}
