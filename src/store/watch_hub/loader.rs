//! Runs loads for the shell: waits for their memory, and chooses their thread. [`super::long_events`] has the rules.

use std::{
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use actd_kit::{
    actor::{Gate, LARGE_BYTES, Permit, QueueFull, ReadKind, Reader, Source},
    logs::PerCauseLogLimiter,
    memory::{FreeMemory, OutOfMemory, Reservation},
    sim,
    weak_map::WeakMap,
    web::clients::{Client, Clients, attach},
};
use bytes::Bytes;
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared, try_join, try_join_all},
};

use super::{
    Found, HistoryError, Loaded, LongEvents, Step, StoreHistory,
    long_events::{Selection, Size},
    responses,
};
use crate::{
    mvcc::{self, change::Change},
    storage::Fetch,
};

/// If the queue of a gate is full, a load tries again after this time.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// If one thread needs longer for the previous rows of a batch, the device is slow, and more threads join it.
const ONE_THREAD_TIME_MAX: Duration = Duration::from_millis(1);
const THREADS_PER_BATCH_MAX: usize = 8;

static LOG_LIMITER: PerCauseLogLimiter = PerCauseLogLimiter::new();

/// Runs the loads of all hubs of a member.
pub struct Loader {
    resources: Resources,
    loads: WeakMap<Selection, SharedLoad>,
}

type SharedLoad = Shared<BoxFuture<'static, Result<Encoded, Arc<HistoryError>>>>;

/// The threads and the memory that all loads share.
#[derive(Clone)]
struct Resources {
    disk: Disk,
    large_revisions: Gate,
    free_memory: FreeMemory,
    /// From this size on, the events of a revision are large. Those of a single put are always smaller.
    large_bytes_min: usize,
}

/// The result of a load.
#[derive(Clone)]
struct Encoded {
    events: Bytes,
    /// The gate that counts the memory of `events`.
    gate: Gate,
}

/// Runs short reads on the reader.
#[derive(Clone)]
struct Disk {
    reader: Arc<Reader>,
}

/// The previous rows that some threads read together.
struct Batch<T> {
    rows: Vec<T>,
    /// The position of the first row that no thread has taken yet.
    next_position: AtomicUsize,
    history: StoreHistory,
}

impl<T> Batch<T> {
    /// Takes one row after the other and calls `read` for it, until no row is left.
    fn read_remaining_rows(&self, read: fn(&T, &StoreHistory) -> Result<(), mvcc::Error>) -> Result<(), mvcc::Error> {
        loop {
            let position = self.next_position.fetch_add(1, Relaxed);
            let Some(row) = self.rows.get(position) else { return Ok(()) };
            read(row, &self.history)?;
        }
    }
}

impl Disk {
    async fn read<T: Send + 'static>(
        &self,
        source: Source,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let admitted = retry_while_queue_is_full(|| self.reader.enter(ReadKind::Short, source, 1)).await;
        admitted.run(read).await
    }

    /// Calls `read` for each of `rows`, with several reads in flight if they are slow.
    async fn read_batch<T: Send + Sync + 'static>(
        &self,
        source: Source,
        rows: Vec<T>,
        history: &StoreHistory,
        read: fn(&T, &StoreHistory) -> Result<(), mvcc::Error>,
    ) -> Result<(), HistoryError> {
        let mut history = history.without_view(Fetch::DiskInBulk);
        history.refresh();
        let batch = Arc::new(Batch { rows, next_position: 0.into(), history });
        let read_on_one_thread = async || {
            let batch = batch.clone();
            self.read(source, move || batch.read_remaining_rows(read)).await??;
            Ok::<_, HistoryError>(())
        };

        let mut first_thread = pin!(read_on_one_thread());
        if let Ok(result) = tokio::time::timeout(ONE_THREAD_TIME_MAX, &mut first_thread).await {
            return result;
        }

        // The first thread may not have started yet, but one row is left for it in any case.
        let taken_count = batch.next_position.load(Relaxed).max(1);
        let remaining_count = batch.rows.len().saturating_sub(taken_count);
        let helper_count = remaining_count.min(THREADS_PER_BATCH_MAX - 1);
        let helpers = try_join_all((0..helper_count).map(|_| read_on_one_thread()));
        try_join(first_thread, helpers).await?;
        Ok(())
    }
}

impl Loader {
    pub fn new(reader: Arc<Reader>, large_revisions: Gate, free_memory: FreeMemory, row_bytes_max: usize) -> Self {
        let disk = Disk { reader };
        let large_bytes_min = sim::constant("large_revision_bytes", row_bytes_max.saturating_mul(2));
        Self { resources: Resources { disk, large_revisions, free_memory, large_bytes_min }, loads: WeakMap::default() }
    }

    /// Runs a step on the reader. Also returns the copy of `history` that it has used.
    pub(super) fn read(
        &self,
        step: Step,
        source: Source,
        history: &StoreHistory,
    ) -> impl Future<Output = Result<(Found, StoreHistory), HistoryError>> + use<> {
        let disk = self.resources.disk.clone();
        let mut history = history.for_disk(&step.range, step.first_revision);
        let find = move || {
            history.refresh();
            let found = step.find_changes(&mut history)?;
            Ok::<_, HistoryError>((found, step, history))
        };
        async move {
            let (found, step, history) = disk.read(source, find).await??;
            if let Found::Events { events: changes, .. } = &found
                && step.options.prev_kv
                && changes.iter().any(|change| change.prev.is_some())
            {
                // Each change keeps its event, so `to_events` does not read the disk on the hub's thread.
                let read = |change: &Arc<Change>, history: &StoreHistory| {
                    responses::event_with_prev(change, history).map(drop)
                };
                disk.read_batch(source, changes.clone(), &history, read).await?;
            }
            let found = step.to_events(found, &history)?;
            Ok((found, history))
        }
    }

    /// Returns the encoded events for one watcher of `client`. They count for this client until they are dropped. If
    /// they need the disk, the previous rows of `next` are read with theirs.
    pub(super) fn load(
        &self,
        events: Arc<LongEvents>,
        next: Vec<Arc<LongEvents>>,
        client: Client,
        source: Source,
        history: &StoreHistory,
    ) -> impl Future<Output = Loaded> + use<> {
        let shared = self.loads.get_or_insert(events.selection.clone(), || {
            let history = history.without_view(Fetch::Memory);
            let load = self.resources.clone().load(events, next, client.all().clone(), source, history);
            load.map(|result| result.map_err(Arc::new)).boxed().shared()
        });
        async move {
            let Encoded { events, gate } = shared.value.clone().await?;
            let claim = client.claim(&gate, events.len());
            // While the events are in a queue, they keep the load alive, so that further watchers can share it.
            Ok(attach(events, (shared, claim)))
        }
    }
}

impl Resources {
    /// Measures the events, waits for their memory, and encodes them.
    async fn load(
        self,
        events: Arc<LongEvents>,
        next: Vec<Arc<LongEvents>>,
        clients: Clients,
        source: Source,
        history: StoreHistory,
    ) -> Result<Encoded, HistoryError> {
        let selection = events.selection.clone();
        let needs_reader = events.is_of_large_revision();
        let Size { encoded_bytes: bytes, peak_bytes } = if needs_reader {
            let events = events.clone();
            self.disk.read(source, move || events.measure()).await?
        } else {
            events.measure()
        };
        let out_of_memory = |error| report_out_of_memory(selection.revision, error);
        self.free_memory.check_limit(peak_bytes as u64).map_err(out_of_memory)?;

        let is_large = bytes >= self.large_bytes_min;
        // Large events may use the gate for responses only while it stays half empty. So they never delay a single put.
        let needs_own_gate = is_large && bytes > sim::constant("spare_response_bytes", clients.spare_response_bytes());
        let gate = if needs_own_gate { self.large_revisions.clone() } else { clients.response_gate().clone() };
        let (permit, events) = match gate.try_enter(bytes) {
            Some(permit) => (permit, Some(events)),
            // Short events need a load only for their previous rows or their order. They do not wait for memory.
            None if bytes < LARGE_BYTES && !is_large => (gate.take(bytes), Some(events)),
            None => {
                sim::count_branch("long events wait for memory");
                // No permit counts the changes during the wait. So drop them, and read them again afterwards.
                drop(events);
                let permit = clients.wait_at(&gate, enter(&gate, source, bytes)).await;
                (permit, None)
            }
        };
        // Only large events reserve memory. That can fail, and the events of a single put must never end a watch.
        let mut reservation = Reservation::default();
        if is_large {
            reservation = self.free_memory.reserve(peak_bytes as u64).await.map_err(out_of_memory)?;
        }

        if let Some(events) = &events
            && events.needs_batch(&history)
        {
            self.read_ahead(events.clone(), next, source, &history).await;
        }

        let permit = Arc::new(permit);
        let encode = move |fetch| {
            let mut history = history.without_view(fetch);
            history.refresh();
            let encoded = match &events {
                Some(events) => events.encode(&history)?,
                None => selection.read(&mut history)?,
            };
            Ok::<_, HistoryError>(Encoded { events: attach(encoded, permit.clone()), gate: gate.clone() })
        };
        if is_large {
            let encode_all = move || {
                let encoded = encode(Fetch::DiskInBulk);
                // The reservation must last as long as the encoding, which goes on even if the load is canceled.
                drop(reservation);
                encoded
            };
            return self.disk.reader.queue(ReadKind::Events).run(encode_all).await?;
        }
        // If all rows are in memory, the load ends without a switch of threads.
        if !needs_reader {
            match encode(Fetch::Memory) {
                Err(error) if error.needs_thread() => {}
                result => return result,
            }
        }
        self.disk.read(source, move || encode(Fetch::DiskInBulk)).await?
    }

    /// Reads the previous rows of `events` and of `next` together.
    async fn read_ahead(
        &self,
        events: Arc<LongEvents>,
        next: Vec<Arc<LongEvents>>,
        source: Source,
        history: &StoreHistory,
    ) {
        let mut rows = Vec::new();
        for events in [events].into_iter().chain(next) {
            rows.extend(events.unread_rows().map(|position| (events.clone(), position)));
        }
        let read = |(events, position): &(Arc<LongEvents>, usize), history: &StoreHistory| {
            events.read_ahead(*position, history)
        };
        // After an error, each load reads its own rows. So only the watchers that need the bad row fail.
        let _ = self.disk.read_batch(source, rows, history, read).await;
    }
}

fn report_out_of_memory(revision: i64, error: OutOfMemory) -> HistoryError {
    if let Some(suppressed) = LOG_LIMITER.admit("out of memory") {
        tracing::warn!(
            revision,
            suppressed,
            "cannot send the events of a revision: {error}; its watchers end as compacted, so that their clients list the keys \
             again; delete fewer keys at a time, watch without prev_kv, or raise the limit"
        );
    }
    HistoryError::OutOfMemory { revision }
}

/// Like [`Gate::enter_from`], but never fails, because that would end a watch.
pub(super) async fn enter(gate: &Gate, source: Source, bytes: usize) -> Permit {
    retry_while_queue_is_full(|| gate.enter_from(source, bytes)).await
}

async fn retry_while_queue_is_full<T, F: Future<Output = Result<T, QueueFull>>>(enter: impl Fn() -> F) -> T {
    loop {
        match enter().await {
            Ok(admitted) => return admitted,
            Err(QueueFull) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}
