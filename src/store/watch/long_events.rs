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
//! 3. It encodes the events into one buffer, as they are sent. The disk reader does that if a row is not in memory, and the
//!    longer events get a thread of their own.
//! 4. All watchers of all hubs that need the same events share this load, until the last connection has sent its last slice.
//!
//! A load that must wait drops its changes, and later reads them from the store. If a compaction comes first, its watchers are
//! canceled like all that are too far behind. A load ends when its last watcher is canceled.

use std::sync::Arc;

use actd_client::pb::record::RawEvent;
use bytes::Bytes;

use super::{History, HistoryError, HistoryLimit, Step, StreamId, responses, watcher::Slot};
use crate::mvcc::{self, KeyRange, change::Change};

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
    changes: Vec<Change>,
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

    /// Reads the changes again, and encodes their events. `bytes` is the expected size.
    pub(super) fn read(&self, bytes: usize, history: &mut dyn History) -> Result<Bytes, HistoryError> {
        let range = KeyRange::new(&self.key, &self.range_end);
        let page = history.changes(range, self.revision, HistoryLimit { revisions: 1, bytes: 1 })?;
        let changes = page.changes.iter().map(Arc::as_ref).filter(|change| {
            change.revision.main == self.revision && if change.is_delete { self.has_deletes } else { self.has_puts }
        });
        Ok(self.encode(changes, bytes, history)?)
    }

    fn encode<'a>(
        &self,
        changes: impl Iterator<Item = &'a Change>,
        bytes: usize,
        history: &mut dyn History,
    ) -> Result<Bytes, mvcc::Error> {
        let mut encoded = Vec::with_capacity(bytes);
        for change in changes {
            let prev = if self.prev_kv { responses::prev_record(change, history)? } else { None };
            responses::begin_event(RawEvent::len_of(change.is_delete, &change.kv, prev.as_ref()), &mut encoded);
            RawEvent::write(change.is_delete, &change.kv, prev.as_ref(), &mut encoded);
        }
        Ok(encoded.into())
    }
}

impl LongEvents {
    pub(super) fn new<'a>(selection: Selection, changes: impl Iterator<Item = &'a Change>) -> Self {
        let changes: Vec<_> = changes.cloned().collect();
        Self { bytes: responses::event_bytes_max(changes.iter(), selection.prev_kv), selection, changes }
    }

    pub(super) fn revision(&self) -> i64 {
        self.selection.revision
    }

    pub fn encode(&self, history: &mut dyn History) -> Result<Bytes, HistoryError> {
        Ok(self.selection.encode(self.changes.iter(), self.bytes, history)?)
    }
}
