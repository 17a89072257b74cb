//! Finds mass deletions by the number of keys, so that requests pay nothing for it. It does not matter whether one
//! request, many requests or expired leases have deleted the keys. Keys that are replaced by new ones within a second
//! are not noticed.

use actd_client::{
    admin::{incidents::Kind, problems::Severity},
    prefix_end,
};
use actd_store::mvcc::{self, KeyRange, prefix_sizes};

use super::Record;

/// A deletion of so many keys is always recorded.
const MANY_KEYS: u64 = 1_000;
/// A deletion of so many keys is recorded if they are a tenth of all keys.
const SOME_KEYS: u64 = 50;
/// A deletion has ended if the number of keys has not fallen for this time.
const PAUSE_MS: u64 = 3_000;
const PREFIX_LEVELS_MAX: usize = 8;

#[derive(Clone, Copy)]
pub(super) struct KeyCount {
    pub(super) time_ms: u64,
    pub(super) revision: u64,
    pub(super) keys: u64,
}

/// The last count before the number of keys began to fall, and the lowest one since then.
pub(super) struct Deletions {
    before: KeyCount,
    lowest: KeyCount,
    start_ms: u64,
}

impl Deletions {
    pub(super) fn new(now: KeyCount) -> Self {
        Self { before: now, lowest: now, start_ms: 0 }
    }

    /// Returns a record if a mass deletion has begun or grown. All records of one deletion have the same first
    /// revision.
    pub(super) fn update(&mut self, now: KeyCount) -> Option<Record> {
        let is_falling = self.lowest.keys < self.before.keys;
        if now.keys >= self.lowest.keys {
            if !is_falling || now.time_ms.abs_diff(self.lowest.time_ms) >= PAUSE_MS {
                *self = Self::new(now);
            }
            return None;
        }
        if !is_falling {
            self.start_ms = now.time_ms;
        }
        self.lowest = now;
        let KeyCount { keys, revision, .. } = self.before;
        let deleted = keys - now.keys;
        let is_large_part = deleted >= keys / 10;
        if deleted < if is_large_part { SOME_KEYS } else { MANY_KEYS } {
            return None;
        }
        let severity = if is_large_part { Severity::Warning } else { Severity::Note };
        let text = format!("{deleted} of {keys} keys were deleted after revision {revision}");
        let record = Record::new(Kind::Deletion, "keys", severity, self.start_ms, &text);
        Some(Record { range: (revision + 1, now.revision), end_ms: Some(now.time_ms.max(self.start_ms)), ..record })
    }
}

/// Returns the longest prefix that had most of the keys deleted since `revision`. The running time grows with the
/// number of keys that have changed since then.
pub fn deleted_prefix(view: &mvcc::View, revision: i64) -> Option<String> {
    if revision < view.compact_revision {
        return None;
    }
    let lost = |range: KeyRange| view.index.count(range, revision).saturating_sub(view.index.summary(range).live_keys);
    let (total, mut prefix) = (lost(KeyRange::ALL), Vec::new());
    for _ in 0..PREFIX_LEVELS_MAX {
        let children = prefix_sizes::children(&view.index, &prefix).listed;
        // Sub-trees end with a slash. If all keys are in one, it is not listed, but its children are.
        let parents = children.iter().filter_map(|child| {
            let slash = child.prefix.iter().rposition(|byte| *byte == b'/')?;
            Some(&child.prefix[..=slash]).filter(|parent| parent.len() > prefix.len())
        });
        let mut candidates: Vec<&[u8]> = parents.collect();
        let first = candidates.first().copied().unwrap_or_default();
        let slashes = first.iter().enumerate().skip(prefix.len()).filter(|(_, byte)| **byte == b'/');
        candidates.extend(slashes.take(PREFIX_LEVELS_MAX).map(|(slash, _)| &first[..=slash]));
        candidates.sort_unstable();
        candidates.dedup();
        let has_lost_most = |candidate: &&[u8]| lost(KeyRange::new(candidate, &prefix_end(candidate))) > total / 2;
        let Some(found) = candidates.into_iter().rfind(has_lost_most) else { break };
        prefix = found.to_vec();
    }
    (prefix.len() > 1).then(|| String::from_utf8_lossy(&prefix).into_owned())
}
