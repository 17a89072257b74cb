//! Long events: a watcher's events of one revision that are too large for the hub to encode itself, because of one
//! large value or many changes. Short events are handled in the same way if a previous row (for `prev_kv`) is not in
//! memory, but they do not wait for memory.
//!
//! For long events, the hub asks its shell for a [`Load`]. The watcher gets no other events until the load has ended.
//! Other watchers go on, even those of the same stream. A load works as follows:
//!
//! 1. The load computes the size of the events without reading any previous row: each change has the size of its
//!    previous row from the key index.
//! 2. The load waits for that much memory. Events smaller than two rows of the maximum size wait at the gate
//!    `answers_unread`. Larger events may use that gate only while it stays half empty, so they never delay the event
//!    of a single put. Otherwise they wait at the gate `large_revisions`, which admits one load at a time. If larger
//!    events do not fit into the memory of the process, their watchers are canceled as compacted.
//! 3. The load encodes the events into one buffer, in their wire format. The actor `reader` does the encoding if a row
//!    is not in memory, and for the larger events of step 2.
//! 4. All watchers of all hubs that need the same events share the load and its buffer, until the last connection has
//!    sent the buffer.
//!
//! A [`LargeRevision`] has no changes in memory. Its load first computes the size of the events from the key index, on
//! a thread of the actor `reader`.
//!
//! A watcher that keeps up must not be canceled by a compaction only because the disk is slow. So a load pins its
//! previous rows, and the watcher's next events wait in memory behind the load ([`WaitingEvents`]). The watcher falls
//! behind only if too many events wait. A load that needs the disk also reads the previous rows of the waiting events,
//! so that their own loads end at once, and in order.
//!
//! A load that must wait for memory drops its changes, and later reads them from the store. If a compaction removes
//! them first, the watchers of the load are canceled as compacted. A load ends when its last watcher is canceled.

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

/// Memory limit for the [`WaitingEvents`] of a hub. A watcher whose events do not fit falls behind.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// Maximum size of the waiting events whose previous rows a load reads ahead. These events are then sent all at once,
/// so they must fit into the queue of a stream.
const READ_AHEAD_BYTES_MAX: usize = 384 << 10;

/// Work for one watcher that the hub hands to its shell, because the work may wait for memory or for the disk.
#[derive(Debug)]
pub enum Load {
    /// Encode the events, and pass the result to [`WatchHub::on_loaded`](super::WatchHub::on_loaded).
    Events { watcher: Slot, stream: StreamId, events: Arc<LongEvents> },
    /// Run the step on a thread that may read the disk, and pass its result to
    /// [`WatchHub::on_read`](super::WatchHub::on_read).
    Read { watcher: Slot, stream: StreamId, step: Step },
    /// Cancel the watcher's load. The hub must not get its result.
    Cancel { watcher: Slot },
}

/// The result of a load: the encoded events, or an error that all watchers of the load share.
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
    /// An upper bound for the encoded size. The size of a large revision is not known yet, so this field then holds
    /// `CHANGES_BYTES_MAX` as a placeholder, and [`Self::measure`] computes the real bound.
    pub(super) bytes: usize,
    /// Empty for a large revision.
    changes: Vec<PinnedChange>,
    large_revision: Option<Arc<LargeRevision>>,
}

/// Upper bounds for the size of the events of one load.
#[derive(Clone, Copy)]
pub(super) struct Size {
    pub encoded_bytes: usize,
    /// The memory that is needed while the events are being encoded.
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
    /// Returns the selection for `changes`, which must be all changes that a watcher receives of one revision.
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

    /// Reads the selected changes from the store, and encodes their events. Used by a load that has dropped its changes
    /// while it waited for memory.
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
        // Allocate the full size at once. A buffer that grows is copied, and would briefly need its memory twice.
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

    /// Describes the events that a watcher of `range` gets from a large revision. Does not search the revision, so
    /// there may turn out to be few events, or none.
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

    /// Whether the events belong to a large revision. If so, [`Self::measure`] and [`Self::encode`] must run on a
    /// thread of the actor `reader`, however few the events are.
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

    /// Returns whether the load should read its previous rows in one batch with those of the watcher's next events.
    /// That is the case if a previous row is on disk, and these events are at most `READ_AHEAD_BYTES_MAX`. Keeps the
    /// rows that it finds in memory. `history` must not read the disk.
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
    /// Queues `events` behind the watcher's current load. Returns false if that would exceed the hub's memory limit for
    /// waiting events.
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

    /// Returns the first waiting events of a watcher, up to `READ_AHEAD_BYTES_MAX` in total. Leaves them in the queue.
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
