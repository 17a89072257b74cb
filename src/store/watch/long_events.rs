//! The events of a revision that is long for a watcher: one large value, or many changes. Short events take the same way
//! if a previous row is not in memory, but do not wait for memory.
//!
//! The hub does not create such events. It asks for a [`Load`], and the watcher gets nothing else until the load has ended. The
//! other watchers go on, also those of the same stream.
//!
//! 1. The size is known before any previous row is read: the changes have it from the index.
//! 2. Up to two rows, the load waits for this memory at the gate `answers_unread`. Longer events may use that gate only while
//!    it stays half empty, so they never delay the event of a single put. Otherwise they wait at the gate `large_revisions`,
//!    which admits one at a time, of any size.
//! 3. It encodes the events into one buffer, as they are sent. The actor `reader` does that if a row is not in memory, and
//!    for the longer events.
//! 4. All watchers of all hubs that need the same events share this load, until the last connection has sent its last slice.
//!
//! A slow disk must not expose a current watcher to compactions. So a load pins its previous rows, and the watcher's next events
//! wait behind it in memory ([`WaitingEvents`]). Only if there are too many does the watcher fall behind.
//!
//! A load that must wait for memory drops its changes, and later reads them from the store. If a compaction comes first, its watchers are
//! canceled like all that are too far behind. A load ends when its last watcher is canceled.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use actd_client::pb::record::RawEvent;
use bytes::Bytes;

use super::{History, HistoryError, HistoryLimit, Step, StreamId, responses, watcher::Slot};
use crate::{
    mvcc::{KeyRange, change::Change, rows::WantedRow},
    storage::PinnedRow,
};

/// Limit for the [`WaitingEvents`] of a hub.
const WAITING_BYTES_MAX: usize = 16 << 20;

/// What the hub asks of its shell.
#[derive(Debug)]
pub enum Load {
    /// Pass the encoded events to [`Hub::on_loaded`](super::Hub::on_loaded).
    Events { watcher: Slot, stream: StreamId, events: Arc<LongEvents> },
    /// Run the step on a thread that may read the disk, and pass its result to [`Hub::on_read`](super::Hub::on_read).
    Read { watcher: Slot, stream: StreamId, step: Step },
    /// The hub must not get the result of this watcher's load.
    Cancel { watcher: Slot },
}

/// An error is shared by all watchers of the load.
pub type Loaded = Result<Bytes, Arc<HistoryError>>;

/// Identifies some events of one revision. Watchers with the same selection get the same bytes, even if their ranges differ.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Selection {
    pub revision: i64,
    key: Vec<u8>,
    range_end: Vec<u8>,
    has_puts: bool,
    has_deletes: bool,
    prev_kv: bool,
}

#[derive(Debug)]
pub struct LongEvents {
    pub(super) selection: Selection,
    /// An upper bound for the encoded size.
    pub(super) bytes: usize,
    /// Each with its previous row, if the event has one.
    changes: Vec<(Change, Option<PinnedRow>)>,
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
        let keys = changes.clone().map(|change| &change.key[..]);
        Self {
            revision: changes.clone().next().expect("a selection has a change").revision.main,
            key: keys.clone().min().unwrap_or_default().to_vec(),
            range_end: [keys.max().unwrap_or_default(), b"\0"].concat(),
            has_puts: changes.clone().any(|change| !change.is_delete),
            has_deletes: changes.clone().any(|change| change.is_delete),
            prev_kv: prev_kv && changes.clone().any(|change| change.prev.is_some()),
        }
    }

    /// Reads the changes again, and encodes their events.
    pub(super) fn read(&self, history: &mut dyn History) -> Result<Bytes, HistoryError> {
        let range = KeyRange::new(&self.key, &self.range_end);
        let page = history.changes(range, self.revision, HistoryLimit { revisions: 1, bytes: 1 })?;
        let changes = page.changes.iter().map(Arc::as_ref).filter(|change| {
            change.revision.main == self.revision && if change.is_delete { self.has_deletes } else { self.has_puts }
        });
        LongEvents::new(self.clone(), changes, history).encode(history)
    }
}

impl LongEvents {
    pub(super) fn new<'a>(
        selection: Selection,
        changes: impl Iterator<Item = &'a Change> + Clone,
        history: &dyn History,
    ) -> Self {
        let prev_kv = selection.prev_kv && selection.revision > history.view().compact_revision;
        let pin = |change: &Change| change.prev.filter(|_| prev_kv).and_then(|prev| history.pin(prev.revision));
        let bytes = responses::event_bytes_max(changes.clone(), prev_kv);
        Self { selection, bytes, changes: changes.map(|change| (change.clone(), pin(change))).collect() }
    }

    pub(super) fn revision(&self) -> i64 {
        self.selection.revision
    }

    pub fn encode(&self, history: &dyn History) -> Result<Bytes, HistoryError> {
        let mut encoded = Vec::with_capacity(self.bytes);
        for (change, pinned) in &self.changes {
            let prev = match change.prev.zip(pinned.as_ref()) {
                Some((prev, row)) => history.pinned_record(WantedRow::new(&change.key, prev.revision), row)?,
                None => None,
            };
            responses::begin_event(RawEvent::len_of(change.is_delete, &change.kv, prev.as_ref()), &mut encoded);
            RawEvent::write(change.is_delete, &change.kv, prev.as_ref(), &mut encoded);
        }
        Ok(encoded.into())
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.changes[..]) + self.bytes
    }
}

impl WaitingEvents {
    /// Returns false if there is no room.
    pub(super) fn push(&mut self, watcher: Slot, events: Arc<LongEvents>) -> bool {
        let has_room = self.bytes + events.memory_bytes() <= WAITING_BYTES_MAX;
        if has_room {
            self.bytes += events.memory_bytes();
            self.by_watcher.entry(watcher).or_default().push_back(events);
        }
        has_room
    }

    pub(super) fn pop(&mut self, watcher: Slot) -> Option<Arc<LongEvents>> {
        let Some(events) = self.by_watcher.get_mut(&watcher)?.pop_front() else {
            self.by_watcher.remove(&watcher);
            return None;
        };
        self.bytes -= events.memory_bytes();
        Some(events)
    }

    pub(super) fn clear(&mut self, watcher: Slot) {
        while self.pop(watcher).is_some() {}
    }
}
