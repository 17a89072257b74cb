//! Runs loads: reads and encodes the watch events that the hub cannot create at once. A load waits for the memory of
//! its events, and moves to another thread if it needs the disk. [`super::long_events`] has the rules.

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
/// Time that a single thread gets to read a batch of previous rows. If the thread needs longer, the disk is slow, and
/// more threads help with the batch.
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
    /// From this size on, the events of a revision count as large. It is twice the maximum size of a row, so that the
    /// event of a single put is not large even with its previous row.
    large_bytes_min: usize,
}

/// The result of a load.
#[derive(Clone)]
struct Encoded {
    events: Bytes,
    /// The gate that counts the memory of `events`.
    gate: Gate,
}

/// Runs short reads on the threads of the actor `reader`, which may wait for the disk.
#[derive(Clone)]
struct Disk {
    reader: Arc<Reader>,
}

/// A list of previous rows (for `prev_kv`) to read. Several threads can share the work: each takes the next unread row.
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

    /// Calls `read` for each of `rows`. Starts with one thread, and adds more threads if the reads are slow.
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

        // Start at most one helper per remaining row. Leave one row for the first thread, even if that thread has not
        // started yet.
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

    /// Runs a catch-up step on a thread that may read the disk. The step uses a copy of `history`. That copy is
    /// returned with the result, so that the hub can take over its cache.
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
                // Read the previous rows now, on other threads. Each change caches its event, so `to_events` below does
                // not read the disk on the hub's thread.
                let read = |change: &Arc<Change>, history: &StoreHistory| {
                    responses::event_with_prev(change, history).map(drop)
                };
                disk.read_batch(source, changes.clone(), &history, read).await?;
            }
            let found = step.to_events(found, &history)?;
            Ok((found, history))
        }
    }

    /// Returns the encoded `events` for one watcher of `client`. Their memory counts for this client until they are
    /// dropped. `next` are the events that the watcher loads afterwards. If `events` need the disk, the previous rows
    /// of `next` are read in the same batch.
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
            // Attach the load to the encoded events. It then stays alive while they are queued, so further watchers can
            // share it instead of encoding the same events again.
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
        // Large events may use the gate for responses only if that gate stays half empty. Otherwise they use the gate
        // `large_revisions`. So large events never delay the event of a single put.
        let needs_own_gate = is_large && bytes > sim::constant("spare_response_bytes", clients.spare_response_bytes());
        let gate = if needs_own_gate { self.large_revisions.clone() } else { clients.response_gate().clone() };
        let (permit, events) = match gate.try_enter(bytes) {
            Some(permit) => (permit, Some(events)),
            // Short events do not wait for memory. They are in a load only because a previous row is on disk, or
            // because they must not overtake earlier events.
            None if bytes < LARGE_BYTES && !is_large => (gate.take(bytes), Some(events)),
            None => {
                sim::count_branch("long events wait for memory");
                // No permit counts the changes during the wait. So drop them, and read them again afterwards.
                drop(events);
                let permit = clients.wait_at(&gate, enter(&gate, source, bytes)).await;
                (permit, None)
            }
        };
        // Only large events also reserve free memory of the process. A failed reservation cancels the watcher, which
        // must never happen for the event of a single put.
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
        // Ignore an error: each load then reads its own rows again. So only the watchers that need the unreadable row
        // fail.
        let _ = self.disk.read_batch(source, rows, history, read).await;
    }
}

fn report_out_of_memory(revision: i64, error: OutOfMemory) -> HistoryError {
    if let Some(suppressed) = LOG_LIMITER.admit("out of memory") {
        tracing::warn!(
            revision,
            suppressed,
            "cannot send the events of a revision: {error}; its watchers are canceled as compacted, so that their \
             clients list the keys again; delete fewer keys at a time, watch without prev_kv, or raise the limit"
        );
    }
    HistoryError::OutOfMemory { revision }
}

/// Like [`Gate::enter_from`], but retries while the queue of the gate is full, because an error would cancel the
/// watcher.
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
