//! The events of a revision that is long for a watcher: one large value, or many changes. Short events take the same
//! way if a previous row is not in memory, but do not wait for memory.
//!
//! The hub does not create such events. It asks for a [`Load`], and the watcher gets nothing else until the load has
//! ended. The other watchers go on, also those of the same stream.
//!
//! 1. The size is known before any previous row is read: the changes have it from the index.
//! 2. Up to two rows, the load waits for this memory at the gate `answers_unread`. Longer events may use that gate only
//!    while it stays half empty, so they never delay the event of a single put. Otherwise they wait at the gate
//!    `large_revisions`, which admits one at a time. If they do not fit into the memory of the process, their watchers
//!    end as compacted.
//! 3. It encodes the events into one buffer, as they are sent. The actor `reader` does that if a row is not in memory,
//!    and for the longer events.
//! 4. All watchers of all hubs that need the same events share this load, until the last connection has sent its last
//!    slice.
//!
//! A [`LargeRevision`] has no changes in memory. Its load first finds the size of the events in the index, on the
//! reader.
//!
//! A slow disk must not expose a current watcher to compactions. So a load pins its previous rows, and the watcher's
//! next events wait behind it in memory ([`WaitingEvents`]). Only if there are too many does the watcher fall behind. A
//! load that needs the disk also reads the previous rows of those events, so their own loads end at once, and in order.
//!
//! A load that must wait for memory drops its changes, and later reads them from the store. If a compaction comes
//! first, its watchers are canceled like all that are too far behind. A load ends when its last watcher is canceled.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, OnceLock},
};

use actd_client::pb::record::RawKeyValue;
use actd_kit::memory::buffer_bytes;
use bytes::Bytes;

use super::{
    History, HistoryError, HistoryLimit, Step, StreamId, responses,
    watcher::{Options, SharedRange, Slot},
};
use crate::{
    mvcc::{
        self, KeyRange,
        change::Change,
        large_revision::{self, IndexedChange, LargeRevision},
        rows::WantedRow,
    },
    storage::PinnedRow,
};

/// Limit for the [`WaitingEvents`] of a hub.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// Limit for the waiting events whose rows a load reads ahead. They are sent together, so they must fit into the queue
/// of a stream.
const READ_AHEAD_BYTES_MAX: usize = 384 << 10;

/// What the hub asks of its shell.
#[derive(Debug)]
pub enum Load {
    /// Pass the encoded events to [`WatchHub::on_loaded`](super::WatchHub::on_loaded).
    Events { watcher: Slot, stream: StreamId, events: Arc<LongEvents> },
    /// Run the step on a thread that may read the disk, and pass its result to
    /// [`WatchHub::on_read`](super::WatchHub::on_read).
    Read { watcher: Slot, stream: StreamId, step: Step },
    /// The hub must not get the result of this watcher's load.
    Cancel { watcher: Slot },
}

/// An error is shared by all watchers of the load.
pub type Loaded = Result<Bytes, Arc<HistoryError>>;

/// Identifies some events of one revision. Watchers with the same selection get the same bytes, even if their ranges
/// differ.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Selection {
    pub revision: i64,
    key: Vec<u8>,
    range_end: Vec<u8>,
    has_puts: bool,
    has_deletes: bool,
    prev_kv: bool,
}

/// The events of one revision that need a load.
#[derive(Debug)]
pub struct LongEvents {
    pub(super) selection: Selection,
    /// An upper bound for the encoded size. For a large revision, this is only the size from which a revision is large,
    /// and [`Self::measure`] computes the bound.
    pub(super) bytes: usize,
    /// Empty for a large revision.
    changes: Vec<PinnedChange>,
    large_revision: Option<Arc<LargeRevision>>,
}

/// Upper bounds for some events.
#[derive(Clone, Copy)]
pub(super) struct Size {
    pub encoded_bytes: usize,
    /// The memory that is needed while they are encoded.
    pub peak_bytes: usize,
}

#[derive(Debug)]
struct PinnedChange {
    change: Change,
    /// `None` if the event has no previous record.
    previous: Option<PreviousRow>,
}

#[derive(Debug)]
struct PreviousRow {
    wanted: WantedRow,
    pinned: PinnedRow,
    /// Set if the row was read ahead.
    record: OnceLock<Option<RawKeyValue>>,
}

impl PreviousRow {
    /// Protects the row that `change` has replaced from compactions.
    fn pin(change: &Change, history: &dyn History) -> Option<Self> {
        let revision = change.prev?.revision;
        let wanted = WantedRow::new(&change.key, revision);
        let pinned = history.pin(revision)?;
        Some(Self { wanted, pinned, record: OnceLock::new() })
    }

    fn read(&self, history: &dyn History) -> Result<Option<RawKeyValue>, mvcc::Error> {
        match self.record.get() {
            Some(record) => Ok(record.clone()),
            None => history.pinned_record(self.wanted, &self.pinned),
        }
    }
}

/// The events that each watcher loads next, after its current load.
#[derive(Debug, Default)]
pub(super) struct WaitingEvents {
    by_watcher: BTreeMap<Slot, VecDeque<Arc<LongEvents>>>,
    bytes: usize,
}

impl Selection {
    /// `changes` are all that a watcher receives of one revision.
    pub(super) fn of<'a>(changes: impl Iterator<Item = &'a Change> + Clone, prev_kv: bool) -> Self {
        let first_change = changes.clone().next().expect("a selection has a change");
        let keys = changes.clone().map(|change| &change.key[..]);
        let lowest_key = keys.clone().min().unwrap_or_default();
        let highest_key = keys.max().unwrap_or_default();
        // Describe the changes as narrowly as possible, so that watchers with other ranges and options share them.
        Self {
            revision: first_change.revision.main,
            key: lowest_key.to_vec(),
            range_end: [highest_key, b"\0"].concat(),
            has_puts: changes.clone().any(|change| !change.is_delete),
            has_deletes: changes.clone().any(|change| change.is_delete),
            prev_kv: prev_kv && changes.clone().any(|change| change.prev.is_some()),
        }
    }

    /// Reads the changes again, and encodes their events.
    pub(super) fn read(&self, history: &mut dyn History) -> Result<Bytes, HistoryError> {
        // A page never splits a revision, so the smallest limit returns all of it.
        let limit = HistoryLimit { revisions: 1, bytes: 1 };
        let page = history.changes(self.range(), self.revision, limit)?;
        if let Some(large) = page.large_revision {
            return Ok(self.encode_large(&large)?);
        }
        // A cached page may also contain later revisions.
        let is_selected = |change: &&Change| change.revision.main == self.revision && self.lets_pass(change.is_delete);
        let changes = page.changes.iter().map(Arc::as_ref).filter(is_selected);
        LongEvents::new(self.clone(), changes, history).encode(history)
    }

    fn range(&self) -> KeyRange<'_> {
        KeyRange::new(&self.key, &self.range_end)
    }

    fn lets_pass(&self, is_delete: bool) -> bool {
        if is_delete { self.has_deletes } else { self.has_puts }
    }

    /// Returns an upper bound for the encoded size.
    fn measure_large(&self, large: &LargeRevision) -> usize {
        let mut bytes = 0;
        large.visit_by_key(self.range(), |change| {
            if !self.lets_pass(change.row.tombstone) {
                return;
            }
            bytes += responses::EVENT_OVERHEAD_MAX + change.row.bytes as usize;
            if self.prev_kv
                && let Some(previous) = large.previous_row(change)
            {
                bytes += previous.bytes as usize;
            }
        });
        bytes
    }

    fn encode_large(&self, large: &LargeRevision) -> Result<Bytes, mvcc::Error> {
        // A buffer that grows would be in memory twice.
        let mut encoded = Vec::with_capacity(self.measure_large(large));
        large.visit_in_order(self.range(), |change: IndexedChange<'_>| {
            if self.lets_pass(change.row.tombstone) {
                let previous = if self.prev_kv { large.previous_record(change)? } else { None };
                responses::append_event(change.row.tombstone, &large.record(change)?, previous.as_ref(), &mut encoded);
            }
            Ok(())
        })?;
        Ok(encoded.into())
    }
}

impl LongEvents {
    pub(super) fn new<'a>(
        selection: Selection,
        changes: impl Iterator<Item = &'a Change> + Clone,
        history: &dyn History,
    ) -> Self {
        let prev_kv = selection.prev_kv && selection.revision > history.view().compact_revision;
        let pin = |change: &Change| {
            let previous = if prev_kv { PreviousRow::pin(change, history) } else { None };
            PinnedChange { change: change.clone(), previous }
        };
        let bytes = responses::event_bytes_max(changes.clone(), prev_kv);
        let changes = changes.map(pin).collect();
        Self { selection, bytes, changes, large_revision: None }
    }

    /// Does not search the revision, so the events may turn out to be few, or none.
    pub(super) fn of_large_revision(large: Arc<LargeRevision>, range: &SharedRange, options: Options) -> Self {
        let selection = Selection {
            revision: large.revision,
            key: range.key.to_vec(),
            range_end: range.end.to_vec(),
            has_puts: !options.no_put,
            has_deletes: !options.no_delete,
            prev_kv: options.prev_kv,
        };
        Self { selection, bytes: large_revision::CHANGES_BYTES_MAX, changes: Vec::new(), large_revision: Some(large) }
    }

    /// For a large revision, [`Self::measure`] and [`Self::encode`] need the reader, however few the events are.
    pub(super) fn is_of_large_revision(&self) -> bool {
        self.large_revision.is_some()
    }

    pub(super) fn measure(&self) -> Size {
        let Some(large) = &self.large_revision else {
            return Size { encoded_bytes: self.bytes, peak_bytes: self.bytes };
        };
        let encoded_bytes = self.selection.measure_large(large);
        Size { encoded_bytes, peak_bytes: encoded_bytes + large.bytes_to_sort(self.selection.range()) }
    }

    pub(super) fn revision(&self) -> i64 {
        self.selection.revision
    }

    pub fn encode(&self, history: &dyn History) -> Result<Bytes, HistoryError> {
        if let Some(large) = &self.large_revision {
            return Ok(self.selection.encode_large(large)?);
        }
        let mut encoded = Vec::with_capacity(self.bytes);
        for PinnedChange { change, previous } in &self.changes {
            let prev_kv = match previous {
                Some(row) => row.read(history)?,
                None => None,
            };
            responses::append_event(change.is_delete, &change.kv, prev_kv.as_ref(), &mut encoded);
        }
        Ok(encoded.into())
    }

    /// Returns the positions of the changes whose previous rows [`Self::read_ahead`] has not read.
    pub(super) fn unread_rows(&self) -> impl Iterator<Item = usize> {
        let is_unread = |position: &usize| match &self.changes[*position].previous {
            Some(row) => row.record.get().is_none(),
            None => false,
        };
        (0..self.changes.len()).filter(is_unread)
    }

    /// Returns whether these events are short enough to begin a batch of reads, and need a row from the disk. Keeps the
    /// rows that it finds in memory. `history` must read only the memory.
    pub(super) fn needs_batch(&self, history: &dyn History) -> bool {
        if self.bytes > READ_AHEAD_BYTES_MAX {
            return false;
        }
        for position in self.unread_rows() {
            let read_from_memory = self.read_ahead(position, history);
            if read_from_memory.is_err() {
                return true;
            }
        }
        false
    }

    /// Reads the previous row of one change, and keeps it for [`Self::encode`].
    pub(super) fn read_ahead(&self, position: usize, history: &dyn History) -> Result<(), mvcc::Error> {
        let Some(row) = &self.changes[position].previous else { return Ok(()) };
        let record = row.read(history)?;
        // The load of another watcher may have read the same row meanwhile.
        let _ = row.record.set(record);
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.changes[..]) + self.bytes
    }
}

impl WaitingEvents {
    /// Returns false if there is no room.
    pub(super) fn push(&mut self, watcher: Slot, events: Arc<LongEvents>) -> bool {
        let total_bytes = self.bytes + events.memory_bytes();
        if total_bytes > buffer_bytes(WAITING_BYTES_MAX) {
            return false;
        }
        self.bytes = total_bytes;
        self.by_watcher.entry(watcher).or_default().push_back(events);
        true
    }

    pub(super) fn pop(&mut self, watcher: Slot) -> Option<Arc<LongEvents>> {
        let waiting = self.by_watcher.get_mut(&watcher)?;
        let Some(events) = waiting.pop_front() else {
            self.by_watcher.remove(&watcher);
            return None;
        };
        self.bytes -= events.memory_bytes();
        Some(events)
    }

    /// Returns the first events of a watcher, as far as their rows may be read ahead.
    pub(super) fn next(&self, watcher: Slot) -> Vec<Arc<LongEvents>> {
        let Some(waiting) = self.by_watcher.get(&watcher) else { return Vec::new() };
        let mut next = Vec::new();
        let mut bytes = 0;
        for events in waiting {
            bytes += events.memory_bytes();
            if bytes > READ_AHEAD_BYTES_MAX {
                break;
            }
            next.push(events.clone());
        }
        next
    }

    pub(super) fn clear(&mut self, watcher: Slot) {
        let Some(waiting) = self.by_watcher.remove(&watcher) else { return };
        for events in waiting {
            self.bytes -= events.memory_bytes();
        }
    }
}
