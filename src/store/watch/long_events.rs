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

use std::{sync::Arc, time::Duration};

use actd_client::pb::record::RawEvent;
use actd_kit::{
    actor::{DiskReader, Gate, LARGE_BYTES, Permit, Source, jobs},
    sim,
    weak_map::WeakMap,
    web::clients::{Client, Clients, attach},
};
use bytes::Bytes;
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};

use super::{Found, History, HistoryError, HistoryLimit, Step, StoreHistory, StreamId, responses, watcher::Slot};
use crate::{
    mvcc::{self, KeyRange, change::Change},
    storage::Fetch,
};

/// If the queue of a gate is full, a load tries again after this time.
const RETRY_DELAY: Duration = Duration::from_millis(100);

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
    selection: Selection,
    /// An upper bound for the encoded size.
    bytes: usize,
    changes: Vec<Change>,
}

/// Runs the loads of all hubs of a member.
pub struct Loader {
    disk: Arc<DiskReader>,
    large_revisions: Gate,
    /// The events of a single put are smaller.
    large_bytes_min: usize,
    /// Each load with the gate that counts it.
    loads: WeakMap<Selection, (Gate, Shared<BoxFuture<'static, Loaded>>)>,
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

    #[cfg(test)]
    pub(super) fn read_again(&self, history: &mut dyn History) -> Result<Bytes, HistoryError> {
        self.selection.read(self.bytes, history)
    }
}

impl Loader {
    pub fn new(disk: Arc<DiskReader>, large_revisions: Gate, row_bytes_max: usize) -> Self {
        let large_bytes_min = sim::constant("large_revision_bytes", row_bytes_max.saturating_mul(2));
        Self { disk, large_revisions, large_bytes_min, loads: WeakMap::default() }
    }

    /// Runs a step with the disk reader. Also returns the copy of `history` that it has used.
    pub(super) fn read(
        &self,
        step: Step,
        source: Source,
        history: &StoreHistory,
    ) -> impl Future<Output = Result<(Found, StoreHistory), HistoryError>> + use<> {
        let disk = self.disk.clone();
        let mut history = history.for_disk(&step.range, step.first_revision);
        let read = move || {
            history.refresh();
            Ok((step.run(&mut history)?, history))
        };
        async move { disk.run(enter(&disk.gate, source, 1).await, read).await? }
    }

    /// Returns the encoded events for one watcher of `client`. They count for this client until they are dropped.
    pub(super) fn load(
        &self,
        events: Arc<LongEvents>,
        client: Client,
        source: Source,
        history: &StoreHistory,
    ) -> impl Future<Output = Loaded> + use<> {
        let shared = self.loads.get_or_insert(events.selection.clone(), || {
            let clients = client.all().clone();
            let is_large = events.bytes >= self.large_bytes_min;
            let is_alone =
                is_large && events.bytes > sim::constant("spare_response_bytes", clients.spare_response_bytes());
            let gate = if is_alone { &self.large_revisions } else { clients.response_gate() }.clone();
            let disk = (!is_large).then(|| self.disk.clone());
            let load = run_load(events, clients, gate.clone(), source, history.without_view(Fetch::Memory), disk);
            (gate, load.map(|result| result.map_err(Arc::new)).boxed().shared())
        });
        async move {
            let (gate, load) = &shared.value;
            let encoded = load.clone().await?;
            let claim = client.claim(gate, encoded.len());
            Ok(attach(encoded, (shared, claim)))
        }
    }
}

/// Without `disk`, the load gets a thread of its own.
async fn run_load(
    events: Arc<LongEvents>,
    clients: Clients,
    gate: Gate,
    source: Source,
    history: StoreHistory,
    disk: Option<Arc<DiskReader>>,
) -> Result<Bytes, HistoryError> {
    let selection = events.selection.clone();
    let bytes = events.bytes;
    let (permit, events) = match gate.try_enter(bytes) {
        Some(permit) => (permit, Some(events)),
        None if bytes < LARGE_BYTES && disk.is_some() => (gate.take(bytes), Some(events)),
        None => {
            sim::count_branch("long events wait for memory");
            drop(events);
            (clients.wait_at(&gate, enter(&gate, source, bytes)).await, None)
        }
    };
    let permit = Arc::new(permit);
    let encode = move |fetch| {
        let mut history = history.without_view(fetch);
        history.refresh();
        let encoded = match &events {
            Some(events) => events.encode(&mut history)?,
            None => selection.read(bytes, &mut history)?,
        };
        Ok::<_, HistoryError>(attach(encoded, permit.clone()))
    };
    let Some(disk) = disk else { return jobs::run_on_thread("long-events", move || encode(Fetch::DiskInBulk)).await? };
    match encode(Fetch::Memory) {
        Err(error) if error.needs_thread() => {
            disk.run(enter(&disk.gate, source, 1).await, move || encode(Fetch::DiskInBulk)).await?
        }
        result => result,
    }
}

/// Like [`Gate::enter_from`], but never fails, because that would end a watch.
pub(super) async fn enter(gate: &Gate, source: Source, bytes: usize) -> Permit {
    loop {
        match gate.enter_from(source, bytes).await {
            Ok(permit) => return permit,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}
