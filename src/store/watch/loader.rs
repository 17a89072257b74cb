//! Runs loads for the shell: waits for their memory, and chooses their thread. [`super::long_events`] has the rules.

use std::{io, sync::Arc, time::Duration};

use actd_kit::{
    actor::{Gate, LARGE_BYTES, Permit, ReadKind, Reader, Source},
    sim,
    weak_map::WeakMap,
    web::clients::{Client, Clients, attach},
};
use bytes::Bytes;
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};

use super::{Found, HistoryError, Loaded, LongEvents, Step, StoreHistory, long_events::Selection};
use crate::storage::Fetch;

/// If the queue of a gate is full, a load tries again after this time.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs the loads of all hubs of a member.
pub struct Loader {
    disk: Disk,
    large_revisions: Gate,
    /// The events of a single put are smaller.
    large_bytes_min: usize,
    /// Each load with the gate that counts it.
    loads: WeakMap<Selection, (Gate, Shared<BoxFuture<'static, Loaded>>)>,
}

/// The reader, and its gate for short reads.
#[derive(Clone)]
struct Disk {
    reader: Arc<Reader>,
    gate: Gate,
}

impl Disk {
    async fn read<T: Send + 'static>(
        &self,
        source: Source,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let queued = self.reader.queue(ReadKind::Short);
        let permit = enter(&self.gate, source, 1).await;
        queued.run(move || (read(), permit).0).await
    }
}

impl Loader {
    pub fn new(reader: Arc<Reader>, disk_reads: Gate, large_revisions: Gate, row_bytes_max: usize) -> Self {
        let large_bytes_min = sim::constant("large_revision_bytes", row_bytes_max.saturating_mul(2));
        Self { disk: Disk { reader, gate: disk_reads }, large_revisions, large_bytes_min, loads: WeakMap::default() }
    }

    /// Runs a step on the reader. Also returns the copy of `history` that it has used.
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
        async move { disk.read(source, read).await? }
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
            let history = history.without_view(Fetch::Memory);
            let load = run_load(events, is_large, clients, gate.clone(), source, history, self.disk.clone());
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

async fn run_load(
    events: Arc<LongEvents>,
    is_large: bool,
    clients: Clients,
    gate: Gate,
    source: Source,
    history: StoreHistory,
    disk: Disk,
) -> Result<Bytes, HistoryError> {
    let selection = events.selection.clone();
    let bytes = events.bytes;
    let (permit, events) = match gate.try_enter(bytes) {
        Some(permit) => (permit, Some(events)),
        None if bytes < LARGE_BYTES && !is_large => (gate.take(bytes), Some(events)),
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
            Some(events) => events.encode(&history)?,
            None => selection.read(&mut history)?,
        };
        Ok::<_, HistoryError>(attach(encoded, permit.clone()))
    };
    if is_large {
        return disk.reader.queue(ReadKind::Events).run(move || encode(Fetch::DiskInBulk)).await?;
    }
    match encode(Fetch::Memory) {
        Err(error) if error.needs_thread() => disk.read(source, move || encode(Fetch::DiskInBulk)).await?,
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
