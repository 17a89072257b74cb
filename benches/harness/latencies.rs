//! Percentiles of latencies.

use std::{iter::Sum, time::Duration};

/// The latencies of some requests, in seconds.
#[derive(Default)]
pub struct Latencies(Vec<f64>);

impl Latencies {
    /// A request that has never succeeded can have an infinite latency.
    pub fn from_seconds(seconds: impl IntoIterator<Item = f64>) -> Self {
        Self(seconds.into_iter().collect())
    }

    pub fn push(&mut self, latency: Duration) {
        self.0.push(latency.as_secs_f64());
    }

    pub fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn count_above_ms(&self, limit: f64) -> usize {
        self.0.iter().filter(|seconds| *seconds * 1e3 > limit).count()
    }

    /// Returns a percentile by nearest rank, in milliseconds. It is NaN if there were no requests.
    pub fn percentile_ms(&self, percent: usize) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_unstable_by(f64::total_cmp);
        let rank = (sorted.len() * percent).div_ceil(100);
        sorted.get(rank.saturating_sub(1)).map_or(f64::NAN, |seconds| seconds * 1e3)
    }

    pub fn longest_ms(&self) -> f64 {
        self.percentile_ms(100)
    }
}

impl Sum for Latencies {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        Self::from_seconds(parts.flat_map(|part| part.0))
    }
}
