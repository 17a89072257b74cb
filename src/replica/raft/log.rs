//! The recent log entries in memory, from which raft-rs reads. Older entries are dropped after the store has synced
//! their effects.

use std::collections::VecDeque;

use raft::{
    Error, GetEntriesContext, RaftState, Result, Storage, StorageError,
    eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata},
};

/// Identifies a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryId {
    pub index: u64,
    pub term: u64,
}

/// All log entries after the index `last_compacted`, in memory. The WAL on disk contains them, too.
pub(crate) struct MemLog {
    entries: VecDeque<Entry>,
    /// Approximate memory use of the entries.
    bytes: usize,
    /// The last entry that was dropped from memory.
    last_compacted: EntryId,
    pub hard_state: HardState,
    pub conf_state: ConfState,
    /// Index up to which raft-rs treats the entries as applied. A snapshot for another member must contain the effects
    /// of all these entries.
    pub applied: u64,
}

/// Approximate memory use of an entry without its data.
const ENTRY_OVERHEAD: usize = 128;
/// Approximate size of an encoded entry without its data.
const ENCODED_OVERHEAD: u64 = 24;

fn memory_bytes(entry: &Entry) -> usize {
    entry.data.len() + ENTRY_OVERHEAD
}

impl MemLog {
    pub(crate) fn new(
        last_compacted: EntryId,
        entries: Vec<Entry>,
        hard_state: HardState,
        conf_state: ConfState,
    ) -> Self {
        let mut log = Self {
            entries: VecDeque::new(),
            bytes: 0,
            last_compacted,
            hard_state,
            conf_state,
            applied: last_compacted.index,
        };
        log.append(entries);
        log
    }

    pub(crate) fn first(&self) -> u64 {
        self.last_compacted.index + 1
    }

    pub(crate) fn last(&self) -> u64 {
        self.last_compacted.index + self.entries.len() as u64
    }

    /// Returns the position in `entries` for an index that is not compacted.
    fn position(&self, index: u64) -> usize {
        (index - self.first()) as usize
    }

    /// Panics if the log does not have this entry.
    pub(crate) fn entry(&self, index: u64) -> &Entry {
        &self.entries[self.position(index)]
    }

    /// Appends entries. If the log already has an entry at the first new index, that entry and all later ones are
    /// replaced.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        assert!(
            first.index > self.last_compacted.index,
            "entries below the compacted index are committed and never replaced"
        );
        assert!(first.index <= self.last() + 1, "gap in the log before index {}", first.index);
        while self.last() >= first.index {
            if let Some(replaced) = self.entries.pop_back() {
                self.bytes -= memory_bytes(&replaced);
            }
        }
        for entry in entries {
            self.bytes += memory_bytes(&entry);
            self.entries.push_back(entry);
        }
    }

    /// Drops all entries up to `index` from memory.
    pub(crate) fn compact(&mut self, index: u64) {
        while self.last_compacted.index < index
            && let Some(entry) = self.entries.pop_front()
        {
            self.bytes -= memory_bytes(&entry);
            self.last_compacted = EntryId { index: entry.index, term: entry.term };
        }
    }

    /// Replaces the log with the leader's snapshot at `index`. The next entry of the log is the one after `index`.
    pub(crate) fn install(&mut self, index: u64, term: u64, conf_state: ConfState) {
        self.entries.clear();
        self.bytes = 0;
        self.last_compacted = EntryId { index, term };
        self.conf_state = conf_state;
    }

    /// Returns the index up to which entries may be dropped from memory. Entries after `synced_index` are never
    /// dropped. Of the entries up to `synced_index`, the last `keep_count` stay in memory for slow followers, or fewer
    /// if the whole log would exceed `keep_bytes`.
    pub(crate) fn compactable_index(&self, synced_index: u64, keep_count: u64, keep_bytes: usize) -> u64 {
        let index_by_count = synced_index.saturating_sub(keep_count);
        let mut index = index_by_count.max(self.last_compacted.index);
        let mut remaining_bytes = self.bytes;
        for entry in &self.entries {
            if entry.index > synced_index {
                break;
            }
            let is_within_count = entry.index > index;
            if is_within_count && remaining_bytes <= keep_bytes {
                break;
            }
            remaining_bytes -= memory_bytes(entry);
            index = index.max(entry.index);
        }
        index
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Storage for MemLog {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        if low < self.first() {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(high <= self.last() + 1, "raft reads entries up to {high}, but the log ends at {}", self.last());
        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let mut found = Vec::new();
        for entry in self.entries.range(self.position(low)..self.position(high)) {
            bytes += entry.data.len() as u64 + ENCODED_OVERHEAD;
            // The first entry is always returned. Otherwise an entry above the limit could never be sent.
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(entry.clone());
        }
        Ok(found)
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.last_compacted.index {
            return Ok(self.last_compacted.term);
        }
        if index < self.last_compacted.index {
            return Err(Error::Store(StorageError::Compacted));
        }
        match self.entries.get(self.position(index)) {
            Some(entry) => Ok(entry.term),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    /// Returns only the metadata of a snapshot: the membership, and the lowest index that the snapshot may have. The
    /// snapshotter adds the data when the snapshot is sent.
    fn snapshot(&self, request_index: u64, _: u64) -> Result<Snapshot> {
        // This is the only error that may be returned: raft-rs retries after it, but panics at any other error.
        let unavailable = Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        // raft-rs also panics at a snapshot with the index 0.
        if self.applied == 0 || self.applied < request_index {
            return unavailable;
        }
        let Ok(term) = self.term(self.applied) else { return unavailable };
        let metadata = SnapshotMetadata {
            conf_state: Some(self.conf_state.clone()).into(),
            index: self.applied,
            term,
            ..Default::default()
        };
        Ok(Snapshot { metadata: Some(metadata).into(), ..Default::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![0; 10].into(), ..Default::default() }
    }

    fn log(entries: std::ops::RangeInclusive<u64>) -> MemLog {
        let first = *entries.start();
        let last_compacted = EntryId { index: first - 1, term: 1 };
        MemLog::new(last_compacted, entries.map(|i| entry(i, 1)).collect(), HardState::default(), ConfState::default())
    }

    #[test]
    fn new_entries_replace_conflicting_ones() {
        let mut log = log(1..=5);
        log.append(vec![entry(4, 2)]);
        assert_eq!((log.last(), log.term(4).unwrap(), log.term(3).unwrap()), (4, 2, 1));
        assert_eq!(log.bytes(), 4 * (10 + ENTRY_OVERHEAD));
    }

    #[test]
    fn term_of_the_last_compacted_entry_is_known() {
        let mut log = log(1..=5);
        log.compact(3);
        assert_eq!((log.first_index().unwrap(), log.term(3).unwrap(), log.entries.len()), (4, 1, 2));
        assert!(matches!(log.term(2), Err(Error::Store(StorageError::Compacted))));
        assert!(matches!(log.term(6), Err(Error::Store(StorageError::Unavailable))));
        assert!(log.entries(3, 5, None, GetEntriesContext::empty(false)).is_err());
        assert_eq!(log.entries(4, 6, None, GetEntriesContext::empty(false)).unwrap().len(), 2);
        assert_eq!(log.entries(4, 6, 1, GetEntriesContext::empty(false)).unwrap().len(), 1);
    }

    #[test]
    fn kept_entries_are_limited_by_count_and_bytes() {
        let log = log(1..=100);
        assert_eq!(log.compactable_index(90, 20, usize::MAX), 70);
        assert_eq!(log.compactable_index(90, 200, usize::MAX), 0);
        let entry_bytes = 10 + ENTRY_OVERHEAD;
        assert_eq!(log.compactable_index(90, 200, 30 * entry_bytes), 70, "30 of the 100 entries fit");
        assert_eq!(log.compactable_index(90, 200, 0), 90, "entries after the synced index are kept");
    }
}
