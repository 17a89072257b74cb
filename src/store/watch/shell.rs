//! Runs a watch hub: passes messages to it and forwards its responses to the streams. Each RPC runtime has one hub,
//! which runs as an async task of this runtime.
//!
//! The hub has the usual actor inbox, but its own shell: it must yield in the middle of a message, which can have
//! thousands of revisions. It also shares a task with the applier's answers, so a write wakes the runtime only once.

use std::{
    collections::{HashMap, VecDeque},
    convert::Infallible,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{WatchRequest, WatchResponse, watch_request::RequestUnion};
use actd_kit::{
    actor::Permit,
    sim::{self, Bug},
    web::clients::{Claim, SMALL_BYTES},
};
use futures_channel::mpsc;
use futures_util::{
    FutureExt, StreamExt,
    future::{AbortHandle, Abortable, BoxFuture, OptionFuture, abortable},
    stream::FuturesUnordered,
};
use tokio::sync::oneshot;
use tonic::Status;

use super::{
    Hub, HubConfig, Load, Loaded, Loader, Outgoing, PublishedView, Response, StoreHistory, StreamClient, StreamId,
    StreamUsage,
    hints::PrefixChange,
    hub::PERMISSION_DENIED,
    long_events,
    queues::{HubClient, HubInbox, HubRequest, QueuedResponse, ResponseSender},
    watched_range,
    watcher::Slot,
};
use crate::{apply::ViewCell, auth::Auth, storage::Storage};

/// Units of work after which the hub yields to other tasks of its runtime. One unit is a response or a message, which
/// takes about a microsecond.
const WORK_MAX: usize = 128;
/// Units of work for one catch-up step. A step takes longer than a message, because it may read from disk.
const CATCH_UP_WORK: usize = 32;

/// When all watchers have caught up, a cache of up to this size is kept until the next write or tick. Clients that
/// reconnect create one watcher after the other, and these often need the same changes.
const IDLE_CACHE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of streams to which responses are sent at once. For each of them, up to two tasks of its connection
/// are woken. If a change were sent to 50,000 streams at once, a short request would wait until all these tasks have
/// run, which takes a second.
const STREAMS_PER_BURST_MAX: usize = 512;
/// Number of times that the hub yields before it sends the next responses. The runtime runs up to 61 other tasks each
/// time, so this is enough for all tasks that the hub has woken.
const PAUSE_TURNS: usize = 2 * STREAMS_PER_BURST_MAX / 61 + 1;

/// Interval at which the lag of the slowest watcher is computed.
const LAG_INTERVAL_MS: u64 = 500;

struct Shell {
    hub: Hub,
    history: StoreHistory,
    loader: Arc<Loader>,
    /// The loads that have not ended at once.
    loads: FuturesUnordered<Abortable<BoxFuture<'static, (Slot, Loaded)>>>,
    /// Cancels the load of a watcher.
    load_handles: HashMap<Slot, AbortHandle>,
    /// Set while the memory for responses is used up. No watcher catches up until it has ended.
    memory_wait: Option<BoxFuture<'static, ()>>,
    streams: HashMap<StreamId, Stream>,
    /// The users and roles that were current when the permissions of all watchers were last checked.
    auth: Auth,
    /// Streams whose next request must wait, because their clients do not read responses. Sending on the channel lets
    /// the RPC handler continue.
    blocked_requests: HashMap<StreamId, oneshot::Sender<StreamUsage>>,
    out: Vec<Outgoing>,
    /// Responses that must wait, because many others were sent just now.
    unsent: HashMap<StreamId, Vec<QueuedResponse>>,
    /// The streams with responses in `unsent`. The first one is served next.
    unsent_streams: VecDeque<StreamId>,
    /// Number of times that the hub still yields before it sends more of `unsent`.
    pause_turns: usize,
    inbox: HubInbox,
    /// Whether [`HubInbox::watched_keys`] is set, so that messages may be queued although they have not woken the hub.
    has_watched_keys: bool,
    /// Value of [`HubInbox::dropped_messages`] at the last check.
    dropped_messages_seen: u64,
    start: Instant,
    /// Time at which the lag was last computed, in milliseconds since `start`.
    lag_updated_ms: u64,
    /// Units of work since the hub last yielded.
    work: usize,
}

/// The response queue and the client of a stream. The hub stores all other data of the stream.
struct Stream {
    client: StreamClient,
    responses: ResponseSender,
}

/// Runs a hub. Must run on the thread of the runtime whose streams it serves, and ends with this runtime.
/// Calls `report_stats` after each step.
pub async fn run(
    config: HubConfig,
    seed: u64,
    inbox: HubInbox,
    cell: ViewCell,
    storage: Arc<dyn Storage>,
    loader: Arc<Loader>,
    report_stats: impl Fn(&super::HubStats),
) {
    let share = inbox.stats.knob("catch_up_percent");
    let mut shell = Shell {
        auth: cell.load().auth.clone(),
        hub: Hub::new(config, seed),
        history: StoreHistory::new(cell, storage),
        loader,
        loads: FuturesUnordered::new(),
        load_handles: HashMap::new(),
        memory_wait: None,
        streams: HashMap::new(),
        blocked_requests: HashMap::new(),
        out: Vec::new(),
        unsent: HashMap::new(),
        unsent_streams: VecDeque::new(),
        pause_turns: 0,
        inbox,
        has_watched_keys: false,
        dropped_messages_seen: 0,
        start: Instant::now(),
        lag_updated_ms: 0,
        work: 0,
    };
    loop {
        if shell.streams.is_empty() {
            shell.history.release_view();
        }
        let next_tick = shell.hub.next_tick().map(|ms| shell.start + Duration::from_millis(ms));
        // While an operator has paused the hub, its watchers receive no events and fall behind.
        let can_catch_up = shell.batch_max() > 0 && shell.hub.can_catch_up() && shell.memory_wait.is_none();
        let catch_up_at = if can_catch_up { share.wait(Instant::now()) } else { None };
        // `select!` polls the branches in random order, and each branch handles only messages that are already queued.
        // So no branch can starve the others.
        tokio::select! {
            message = shell.inbox.lanes.recv() => {
                if let Some(message) = message {
                    let events_sent = shell.hub.stats().events_sent;
                    shell.on_batch(message).await;
                    if shell.hub.stats().events_sent == events_sent {
                        shell.wake_only_for_watched_keys();
                    }
                }
                shell.read_requests().await;
            }
            () = sleep_until(next_tick), if next_tick.is_some() => {
                shell.read_unwatched_changes().await;
                shell.release_cached_changes();
                let now = shell.now_ms();
                shell.hub.on_tick(now, &mut shell.out);
                shell.forward();
            }
            Some(ended) = shell.loads.next(), if !shell.loads.is_empty() => {
                if let Ok((watcher, loaded)) = ended {
                    shell.load_handles.remove(&watcher);
                    shell.hub.on_loaded(watcher, loaded, &mut shell.out);
                    shell.forward();
                }
            }
            Some(()) = OptionFuture::from(shell.memory_wait.as_mut()) => shell.memory_wait = None,
            () = sleep_until(catch_up_at), if catch_up_at.is_some() => {}
            () = std::future::ready(()), if can_catch_up && catch_up_at.is_none() => {
                let began = Instant::now();
                shell.catch_up();
                // Most of the work is to encode and send the events, which their connections do while the hub yields.
                shell.work += if share.value() < 100 { WORK_MAX } else { 0 };
                shell.yield_if_busy().await;
                share.spend_time(began, Instant::now(), 1.0);
            }
            () = std::future::ready(()), if !shell.unsent_streams.is_empty() => shell.continue_forwarding(),
        }
        shell.publish_prefixes();
        report_stats(&shell.hub.stats());
        shell.update_lag();
        shell.yield_if_busy().await;
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

fn send(streams: &HashMap<StreamId, Stream>, stream: StreamId, response: QueuedResponse) {
    if let Some(stream) = streams.get(&stream) {
        // Sending fails if the client has disconnected. In this case the stream will be closed soon.
        let _ = stream.responses.unbounded_send(Ok(Box::new(response)));
    }
}

impl Shell {
    fn now_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    fn publish_prefixes(&mut self) {
        for PrefixChange { prefix, is_watched } in self.hub.take_prefix_changes() {
            self.inbox.hints.set_watched(prefix, is_watched);
        }
    }

    fn update_lag(&mut self) {
        let report = &self.inbox.report;
        let now = self.now_ms();
        let is_behind = self.hub.stats().behind > 0;
        report.watcher_changes.store(self.hub.watcher_changes(), Ordering::Relaxed);
        if is_behind && now >= self.lag_updated_ms + LAG_INTERVAL_MS {
            self.lag_updated_ms = now;
            let owner_of =
                |id| self.streams[&id].client.owner.as_ref().map(|owner| owner.name.clone()).unwrap_or_default();
            report.lag.store(Arc::new(self.hub.lag(Instant::now(), owner_of)));
        } else if !is_behind && !report.lag.load().is_empty() {
            report.lag.store(Arc::default());
        }
    }

    /// Switches to the newest view. If users or roles have changed, also cancels the watchers whose clients have lost
    /// the permission for their range, so that these watchers receive no later event.
    fn refresh(&mut self) {
        self.history.refresh();
        let view = self.history.view_cell.load();
        if view.auth.is_same(&self.auth) {
            return;
        }
        self.auth = view.auth.clone();
        for (id, stream) in &self.streams {
            self.hub.cancel_unauthorized(*id, |range| (stream.client.may_read)(&view, range), &mut self.out);
        }
        self.forward();
    }

    /// Returns the error message if the client of `stream` lacks the permission for the range of a create request.
    fn permission_error(&self, stream: StreamId, request: &WatchRequest) -> Option<String> {
        let Some(RequestUnion::CreateRequest(create)) = &request.request_union else { return None };
        let may_read = &self.streams.get(&stream)?.client.may_read;
        let is_allowed = may_read(&self.history.view_cell.load(), watched_range(create));
        (!is_allowed).then(|| PERMISSION_DENIED.to_owned())
    }

    /// Maximum number of messages from the applier in one batch. 0 while the hub is paused.
    fn batch_max(&self) -> usize {
        self.inbox.stats.controls.next_batch_max()
    }

    /// Handles the requests that are queued now. Later ones wake the hub again.
    async fn read_requests(&mut self) {
        let requests: Vec<_> = std::iter::from_fn(|| self.inbox.lanes.try_recv_control()).collect();
        if !requests.is_empty() {
            self.read_unwatched_changes().await;
        }
        for request in requests {
            self.on_request(request);
            self.yield_if_busy().await;
        }
    }

    /// Handles a message from the applier, and those that are queued behind it: at most [`Self::batch_max`] in total.
    async fn on_batch(&mut self, first: PublishedView) {
        let began = Instant::now();
        let queued = self.inbox.lanes.queued_count().min(self.batch_max().saturating_sub(1));
        self.on_published(first).await;
        let mut handled = 1;
        while handled <= queued
            && let Some(message) = self.inbox.try_recv_published()
        {
            self.on_published(message).await;
            handled += 1;
        }
        self.inbox.lanes.record_handled(0, handled, began.elapsed());
        if !self.inbox.has_published_views() {
            self.skip_dropped_messages();
        }
        self.release_cached_changes();
    }

    /// Tells the applier which keys are watched. Called after a wake-up without events, so a hub that needs all changes never
    /// spends time on this.
    fn wake_only_for_watched_keys(&mut self) {
        // The applier would never wake a hub without streams, so its queue would keep old views in memory.
        if !self.has_watched_keys
            && !self.streams.is_empty()
            && let Some(keys) = self.hub.watched_keys()
        {
            self.inbox.watched_keys.store(Some(Arc::new(keys)));
            self.has_watched_keys = true;
        }
    }

    fn wake_for_all_changes(&mut self) {
        if std::mem::take(&mut self.has_watched_keys) {
            self.inbox.watched_keys.store(None);
        }
    }

    /// Handles the messages that were queued without a wake-up, so that the hub reports the newest revision.
    async fn read_unwatched_changes(&mut self) {
        if self.has_watched_keys
            && self.batch_max() > 0
            && let Some(message) = self.inbox.try_recv_published()
        {
            self.on_batch(message).await;
        }
    }

    /// Frees the changes that were read from the store, unless watchers still catch up.
    fn release_cached_changes(&mut self) {
        if !self.hub.can_catch_up() {
            self.history.clear_cache();
        }
    }

    /// Passes a message from the applier to the hub, one revision at a time.
    async fn on_published(&mut self, message: PublishedView) {
        self.refresh();
        for changes in message.changes_by_revision() {
            self.hub.on_revision(changes, message.raft_term, &mut self.history, &mut self.out);
            self.forward();
            self.yield_if_busy().await;
        }
        self.pass_view_to_hub(&message);
        self.yield_if_busy().await;
    }

    fn pass_view_to_hub(&mut self, message: &PublishedView) {
        self.hub.on_published(message, &mut self.history, &mut self.out);
        self.forward();
    }

    /// Yields to other tasks of this runtime after [`WORK_MAX`] units of work.
    async fn yield_if_busy(&mut self) {
        self.work += 1;
        if self.work >= WORK_MAX {
            self.work = 0;
            tokio::task::yield_now().await;
        }
    }

    fn on_request(&mut self, request: HubRequest) {
        match request {
            HubRequest::Open { client, responses, stream_id_tx } => {
                self.inbox.set_active(true);
                self.refresh_for_request();
                let stream = self.hub.open_stream(self.now_ms());
                self.streams.insert(stream, Stream { client, responses });
                if stream_id_tx.send(stream).is_err() {
                    self.close_stream(stream);
                }
            }
            HubRequest::Request { stream, request, permission_error, continue_tx } => {
                self.refresh_for_request();
                // The permission may have changed since the RPC handler checked it.
                let permission_error = permission_error.or_else(|| self.permission_error(stream, &request));
                let view = self.history.current_view().clone();
                let is_progress_request = matches!(request.request_union, Some(RequestUnion::ProgressRequest(_)));
                self.hub.on_request(stream, request, permission_error, &view, &mut self.out);
                // Kubernetes often requests the progress. Usually the hub has answered at once.
                if !is_progress_request || self.hub.waits_for_revision() {
                    self.wake_for_all_changes();
                }
                // The client may send a get as soon as it knows that its watcher exists.
                self.publish_prefixes();
                self.forward();
                if self.hub.accepts_requests(stream) {
                    let _ = continue_tx.send(self.hub.usage_of(stream));
                } else if self.streams.contains_key(&stream) {
                    self.blocked_requests.insert(stream, continue_tx);
                }
            }
            HubRequest::Dequeued { stream, bytes } => {
                self.hub.on_dequeued(stream, bytes, &mut self.out);
                self.forward();
                if self.hub.accepts_requests(stream)
                    && let Some(continue_tx) = self.blocked_requests.remove(&stream)
                {
                    let _ = continue_tx.send(self.hub.usage_of(stream));
                }
            }
            HubRequest::Close { stream } => self.close_stream(stream),
            HubRequest::EndStreams(status) => {
                self.streams.values().for_each(|stream| _ = stream.responses.unbounded_send(Err(status.clone())));
            }
            HubRequest::Hint(prefix) => {
                let Some(hint) = self.inbox.hints.take(prefix) else { return };
                self.hub.on_hint(hint, &mut self.out);
                if self.hub.waits_for_revision() {
                    self.wake_for_all_changes();
                }
                self.forward();
            }
            HubRequest::SampleWatchers => self.inbox.report.watcher_sample.store(Arc::new(self.hub.sample_watchers())),
        }
    }

    /// Switches to the newest view before a request is handled. The applier sends no messages to a hub without streams,
    /// so such a hub also skips to the revision of this view.
    fn refresh_for_request(&mut self) {
        self.refresh();
        if self.streams.is_empty() {
            self.skip_to_current_view();
        }
    }

    fn skip_to_current_view(&mut self) {
        if self.history.current_view().revision > self.hub.revision() {
            let raft_term = self.raft_term();
            self.pass_view_to_hub(&PublishedView {
                view: self.history.current_view().clone(),
                changes: Arc::from([]),
                raft_term,
            });
        }
    }

    /// Skips to the newest view if the applier has dropped messages because the queue was full. The hub must not wait
    /// for the next message, because there may be none for a long time.
    fn skip_dropped_messages(&mut self) {
        let dropped_messages = self.inbox.dropped_messages();
        if dropped_messages != self.dropped_messages_seen && !sim::has(Bug::HubIgnoresDroppedViews) {
            self.dropped_messages_seen = dropped_messages;
            self.refresh();
            self.skip_to_current_view();
        }
    }

    fn raft_term(&self) -> u64 {
        self.history.view_cell.load().applied_term
    }

    fn close_stream(&mut self, stream: StreamId) {
        self.hub.close_stream(stream);
        self.run_loads();
        self.wake_for_all_changes();
        self.streams.remove(&stream);
        self.blocked_requests.remove(&stream);
        if self.streams.is_empty() {
            self.inbox.set_active(false);
        }
    }

    /// Starts and cancels loads for the hub. Most of them end at once, so that their watchers do not fall behind.
    fn run_loads(&mut self) {
        for load in self.hub.take_loads() {
            match load {
                Load::Start { watcher, stream, events } => {
                    let client = &self.streams[&stream].client;
                    let load = self.loader.load(events, client.memory.clone(), client.source, &self.history);
                    self.start_load(load.map(move |loaded| (watcher, loaded)).boxed(), watcher);
                }
                Load::Cancel { watcher } => self.load_handles.remove(&watcher).iter().for_each(AbortHandle::abort),
            }
        }
    }

    fn start_load(&mut self, mut load: BoxFuture<'static, (Slot, Loaded)>, watcher: Slot) {
        if let Some((_, loaded)) = (&mut load).now_or_never() {
            return self.hub.on_loaded(watcher, loaded, &mut self.out);
        }
        let (load, handle) = abortable(load);
        self.loads.push(load);
        self.load_handles.insert(watcher, handle);
    }

    /// Sends the responses of the hub to their streams. If there are too many for one burst,
    /// [`Self::continue_forwarding`] sends the others later.
    fn forward(&mut self) {
        self.forward_with(None);
    }

    /// The first response holds `memory`.
    fn forward_with(&mut self, mut memory: Option<Box<(Permit, Claim)>>) {
        self.run_loads();
        self.work += self.out.len();
        let is_one_burst = self.out.len() <= STREAMS_PER_BURST_MAX && self.unsent_streams.is_empty();
        for Outgoing { stream, response, bytes } in self.out.drain(..) {
            let response = QueuedResponse { response, bytes, _memory: memory.take() };
            if is_one_burst {
                send(&self.streams, stream, response);
                continue;
            }
            let unsent = self.unsent.entry(stream).or_default();
            if unsent.is_empty() {
                self.unsent_streams.push_back(stream);
            }
            unsent.push(response);
        }
        if !is_one_burst && self.pause_turns == 0 {
            self.send_unsent();
        }
    }

    /// Sends the next responses if the hub has yielded often enough since the last ones. After each call the hub yields
    /// again, so that the tasks that it has woken can run.
    fn continue_forwarding(&mut self) {
        match self.pause_turns.checked_sub(1) {
            Some(turns) => self.pause_turns = turns,
            None => self.send_unsent(),
        }
        self.work = WORK_MAX;
    }

    /// Sends all waiting responses of the next [`STREAMS_PER_BURST_MAX`] streams.
    fn send_unsent(&mut self) {
        for stream in self.unsent_streams.drain(..self.unsent_streams.len().min(STREAMS_PER_BURST_MAX)) {
            for response in self.unsent.remove(&stream).unwrap_or_default() {
                send(&self.streams, stream, response);
            }
        }
        self.pause_turns = if self.unsent_streams.is_empty() { 0 } else { PAUSE_TURNS };
    }

    /// Executes one catch-up step.
    fn catch_up(&mut self) {
        let has_more_steps = self.hub.catch_up(1, &mut self.history, &mut self.out);
        if !has_more_steps && self.history.cached_bytes() > IDLE_CACHE_BYTES_MAX {
            self.history.clear_cache();
        }
        self.work += CATCH_UP_WORK;
        let memory = self.count_caught_up_events();
        self.forward_with(memory);
    }

    /// Counts the response of a catch-up step, because its rows may have been read for this watcher alone.
    fn count_caught_up_events(&mut self) -> Option<Box<(Permit, Claim)>> {
        let &Outgoing { stream, bytes, .. } = self.out.first().filter(|outgoing| outgoing.bytes > SMALL_BYTES)?;
        let StreamClient { memory, source, .. } = &self.streams[&stream].client;
        let gate = memory.all().response_gate();
        let permit = gate.try_enter(bytes).unwrap_or_else(|| {
            let (clients, source) = (memory.all().clone(), *source);
            self.memory_wait = Some(Box::pin(async move {
                let gate = clients.response_gate();
                clients.wait_at(gate, long_events::enter(gate, source, bytes)).await;
            }));
            gate.take(bytes)
        });
        Some(Box::new((permit, memory.claim(gate, bytes))))
    }
}

/// The response stream of a Watch call.
pub struct Responses {
    queue: mpsc::UnboundedReceiver<Result<Box<QueuedResponse>, Box<Status>>>,
    /// Size of the responses that the connection has taken since the last report to the hub.
    unreported_bytes: usize,
    stream: StreamId,
    hub: HubClient,
    /// Dropped together with the responses, when the client has disconnected. [`Requests::poll_closed`] detects this.
    _disconnect_tx: oneshot::Sender<Infallible>,
}

impl HubClient {
    /// Opens a stream. Returns `None` if the hub has stopped.
    pub async fn open(&self, client: StreamClient) -> Option<(Requests, Responses)> {
        let (responses, queue) = mpsc::unbounded();
        let (stream_id_tx, stream_id) = oneshot::channel();
        // If the hub has stopped, the request is dropped, which closes the channel for the answer.
        self.sender.control(HubRequest::Open { client, responses: responses.clone(), stream_id_tx });
        let stream = stream_id.await.ok()?;
        let (disconnect_tx, disconnect) = oneshot::channel();
        let requests = Requests { stream, hub: self.clone(), responses, disconnect };
        let responses =
            Responses { queue, unreported_bytes: 0, stream, hub: self.clone(), _disconnect_tx: disconnect_tx };
        Some((requests, responses))
    }

    /// Ends all open streams with an error status.
    pub fn end_streams(&self, status: Status) {
        self.sender.control(HubRequest::EndStreams(Box::new(status)));
    }
}

/// Sends the requests of a watch stream to the hub.
pub struct Requests {
    stream: StreamId,
    hub: HubClient,
    responses: ResponseSender,
    disconnect: oneshot::Receiver<Infallible>,
}

impl Requests {
    /// Sends a request to the hub and waits until the handler may read the next one. `permission_error` is the error
    /// message if the client lacks the permission. Returns `None` if the hub has stopped or has closed the stream.
    pub async fn send(&self, request: WatchRequest, permission_error: Option<String>) -> Option<StreamUsage> {
        let (continue_tx, wait) = oneshot::channel();
        let request = HubRequest::Request { stream: self.stream, request, permission_error, continue_tx };
        self.hub.sender.control(request);
        wait.await.ok()
    }

    /// Ends the stream with an error status.
    pub fn end(&self, status: Status) {
        let _ = self.responses.unbounded_send(Err(Box::new(status)));
    }

    /// Polls whether the client has disconnected. Must not be called again after it has returned `Ready`.
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.disconnect.poll_unpin(cx).map(|_| ())
    }
}

impl tokio_stream::Stream for Responses {
    type Item = Result<WatchResponse, Status>;

    fn poll_next(mut self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_response(cx).map_ok(Response::into_message)
    }
}

impl Responses {
    /// Like `poll_next`, but long events stay in one piece.
    pub fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Response, Status>>> {
        match self.queue.poll_next_unpin(cx) {
            Poll::Ready(Some(Ok(queued))) => {
                self.unreported_bytes += queued.bytes;
                if self.unreported_bytes >= self.hub.report_threshold_bytes {
                    let bytes = std::mem::take(&mut self.unreported_bytes);
                    self.hub.sender.control(HubRequest::Dequeued { stream: self.stream, bytes });
                }
                Poll::Ready(Some(Ok(queued.response)))
            }
            Poll::Ready(Some(Err(status))) => Poll::Ready(Some(Err(*status))),
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.hub.sender.control(HubRequest::Close { stream: self.stream });
    }
}

#[cfg(test)]
mod tests {
    use actd_client::pb::etcdserverpb::WatchCreateRequest;
    use actd_kit::{
        actor::{Gate, Source, inbox::UNCOUNTED_MESSAGES_MAX, tuning::ActorState},
        web::clients::Client,
    };
    use tokio_stream::Stream as _;

    use super::*;
    use crate::{
        apply::{Core, Hub as _, Settings, View},
        cluster::Version,
        storage::MemStorage,
        watch::{
            PublishedViewSender, QUEUED_VIEWS_MAX, create_hub_queues,
            hints::{Hint, PrefixId},
            model::{Model, create_watch_request, events, progress_request},
            queues::HubSender,
        },
    };

    fn loader() -> Arc<Loader> {
        Arc::new(Loader::new(Gate::new("test", usize::MAX, usize::MAX), 1 << 20))
    }

    fn any_client() -> StreamClient {
        StreamClient {
            owner: None,
            source: Source::MEMBER,
            memory: Client::unlimited(),
            may_read: Box::new(|_, _| true),
        }
    }

    fn open_view_cell(storage: &Arc<MemStorage>) -> ViewCell {
        let settings = Settings {
            member_id: 1,
            release: Version::new(3, 7, 1),
            min_lease_ttl: 2,
            max_learners: 1,
            persist_lease_checkpoints: false,
            quota_bytes: None,
        };
        ViewCell::new(Core::open(storage.clone(), settings).unwrap().view())
    }

    #[tokio::test]
    async fn busy_hub_yields_to_other_tasks() {
        let storage = Arc::new(MemStorage::default());
        let cell = open_view_cell(&storage);
        let (sender, client, inbox) = create_hub_queues("watch_hub", 1 << 20, QUEUED_VIEWS_MAX);
        let hub = run(HubConfig::default(), 1, inbox, cell.clone(), storage, loader(), |_| {});
        let test = async {
            let _stream = client.open(any_client()).await.expect("the hub is running");
            let view = cell.load().kv.clone();
            for _ in 0..QUEUED_VIEWS_MAX {
                sender.publish(PublishedView { view: view.clone(), changes: [].into(), raft_term: 1 });
            }
            let mut turns = 0;
            while client.sender.queued_count() > 0 {
                tokio::task::yield_now().await;
                turns += 1;
            }
            assert!(turns > 1, "the hub did not yield while it processed {QUEUED_VIEWS_MAX} views");
        };
        let tasks = tokio::task::LocalSet::new();
        tasks.spawn_local(hub);
        tasks.run_until(test).await;
    }

    #[tokio::test]
    async fn other_tasks_run_while_a_change_is_sent_to_many_streams() {
        const STREAMS: usize = 4 * STREAMS_PER_BURST_MAX;
        let storage = Arc::new(MemStorage::default());
        let (sender, client, inbox) = create_hub_queues("watch_hub", 1 << 20, QUEUED_VIEWS_MAX);
        let hub = run(HubConfig::default(), 1, inbox, open_view_cell(&storage), storage, loader(), |_| {});
        let test = async {
            let mut streams = Vec::new();
            for _ in 0..STREAMS {
                let (requests, responses) = client.open(any_client()).await.expect("the hub is running");
                let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
                assert!(requests.send(create_watch_request(create), None).await.is_some());
                streams.push((requests, responses));
            }
            let response_count = || streams.iter().map(|(_, responses)| responses.queue.size_hint().0).sum::<usize>();
            let mut model = Model::new();
            model.put("a", "1");
            let mut old_count = response_count();
            assert_eq!(old_count, STREAMS, "each stream has one response, which reports that the watcher was created");
            sender.publish(model.published_view(1));
            while old_count < 2 * STREAMS {
                tokio::task::yield_now().await;
                let count = response_count();
                assert!(
                    count - old_count <= STREAMS_PER_BURST_MAX,
                    "{} responses without a turn of other tasks",
                    count - old_count
                );
                old_count = count;
            }
        };
        let tasks = tokio::task::LocalSet::new();
        tasks.spawn_local(hub);
        tasks.run_until(test).await;
    }

    /// A hub with one watcher of the key `a`. It has seen a change of another key, so it wakes only for `a`.
    struct SleepingHub {
        model: Model,
        cell: ViewCell,
        sender: PublishedViewSender,
        client: HubClient,
        queue: HubSender,
        requests: Requests,
        responses: Responses,
    }

    impl SleepingHub {
        async fn test(config: HubConfig, test: impl AsyncFnOnce(&mut Self)) {
            let storage = Arc::new(MemStorage::default());
            let cell = open_view_cell(&storage);
            let (sender, client, inbox) = create_hub_queues("watch_hub", 1 << 20, QUEUED_VIEWS_MAX);
            let queue = client.sender.clone();
            let tasks = tokio::task::LocalSet::new();
            tasks.spawn_local(run(config, 1, inbox, cell.clone(), storage, loader(), |_| {}));
            let test = async {
                let (requests, responses) = client.open(any_client()).await.expect("the hub is running");
                let mut hub = Self { model: Model::new(), cell, sender, client, queue, requests, responses };
                hub.watch("a").await;
                hub.put("other").await;
                test(&mut hub).await;
            };
            tokio::time::timeout(Duration::from_secs(10), tasks.run_until(test)).await.expect("the hub responds");
        }

        async fn watch(&mut self, key: &'static str) {
            let create = WatchCreateRequest { key: key.into(), progress_notify: true, ..Default::default() };
            self.requests.send(create_watch_request(create), None).await.expect("the stream is open");
            assert!(self.next().await.created);
        }

        /// Makes a change visible to readers. Returns the message for the hub.
        fn apply(&mut self, key: &str) -> PublishedView {
            self.model.put(key, "");
            let published = self.model.published_view(self.model.view.revision - 1);
            self.cell.publish(Arc::new(View { kv: published.view.clone(), ..View::clone(&self.cell.load()) }));
            published
        }

        fn publish(&self, published: PublishedView) {
            if self.sender.queue(published, true) {
                self.sender.wake();
            }
        }

        /// Publishes a change, and lets the hub run if it was woken.
        async fn put(&mut self, key: &str) {
            let published = self.apply(key);
            self.publish(published);
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
        }

        async fn next(&mut self) -> WatchResponse {
            self.responses.next().await.expect("the stream is open").unwrap()
        }

        async fn expect_progress(&mut self) {
            let response = self.next().await;
            assert_eq!((response.header.unwrap().revision, response.events.len()), (self.model.view.revision, 0));
        }
    }

    #[tokio::test]
    async fn only_watched_keys_wake_the_hub() {
        SleepingHub::test(HubConfig::default(), async |hub| {
            hub.put("b").await;
            assert_eq!(
                (hub.queue.queued_count(), hub.queue.stats.depth()),
                (1, 0),
                "the message is queued, but is no waiting work"
            );
            hub.put("a").await;
            assert_eq!(events(&hub.next().await)[0].kv.key, "a");
            for _ in 0..UNCOUNTED_MESSAGES_MAX {
                hub.put("b").await;
            }
            assert_eq!(hub.queue.queued_count(), UNCOUNTED_MESSAGES_MAX);
            hub.put("b").await;
            assert_eq!(hub.queue.queued_count(), 0, "many messages wake the hub");

            hub.put("b").await;
            hub.watch("b").await;
            hub.put("b").await;
            assert_eq!(events(&hub.next().await)[0].kv.mod_revision, hub.model.view.revision);
        })
        .await;
    }

    #[tokio::test]
    async fn paused_hub_serves_requests_and_sends_events_later() {
        SleepingHub::test(HubConfig::default(), async |hub| {
            hub.queue.stats.set_state(ActorState::Paused);
            hub.put("a").await;
            hub.watch("b").await;
            assert_eq!(hub.queue.queued_count(), 1);
            hub.queue.stats.set_state(ActorState::Running);
            hub.queue.wake();
            assert_eq!(events(&hub.next().await)[0].kv.key, "a");
        })
        .await;
    }

    #[tokio::test]
    async fn progress_requests_do_not_wait_for_a_watched_key() {
        SleepingHub::test(HubConfig::default(), async |hub| {
            hub.put("b").await;
            hub.requests.send(progress_request(), None).await.expect("the stream is open");
            hub.expect_progress().await;

            // The request arrives after a change has become visible, but before the applier sends it.
            let published = hub.apply("b");
            hub.requests.send(progress_request(), None).await.expect("the stream is open");
            hub.publish(published);
            hub.expect_progress().await;
        })
        .await;
    }

    #[tokio::test]
    async fn hints_do_not_wait_for_a_watched_key() {
        SleepingHub::test(HubConfig::default(), async |hub| {
            let (key, range_end) = ("/pods/".into(), "/pods0".into());
            let create = WatchCreateRequest { key, range_end, progress_notify: true, ..Default::default() };
            hub.requests.send(create_watch_request(create), None).await.expect("the stream is open");
            assert!(hub.next().await.created);
            let hint = |hub: &SleepingHub| {
                hub.client.offer_hint(Hint { prefix: PrefixId::of_get(b"/pods"), revision: hub.model.view.revision });
            };
            hub.put("b").await;
            hub.put("b").await;
            hint(hub);
            hub.expect_progress().await;

            // The hint arrives before its revision, as it may from another member.
            let published = hub.apply("b");
            hint(hub);
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            hub.publish(published);
            hub.expect_progress().await;
        })
        .await;
    }

    #[tokio::test]
    async fn periodic_reports_have_the_revision_of_unwatched_changes() {
        SleepingHub::test(HubConfig { progress_interval_ms: 300, ..HubConfig::default() }, async |hub| {
            hub.put("b").await;
            // On a slow machine, there may be earlier reports.
            while let Some(Some(_)) = hub.responses.next().now_or_never() {}
            hub.expect_progress().await;
        })
        .await;
    }

    #[tokio::test]
    async fn requests_of_a_closed_stream_do_not_wait() {
        let storage = Arc::new(MemStorage::default());
        let (_sender, client, inbox) = create_hub_queues("watch_hub", 1 << 20, QUEUED_VIEWS_MAX);
        let hub = run(HubConfig::default(), 1, inbox, open_view_cell(&storage), storage, loader(), |_| {});
        let test = async {
            let (requests, responses) = client.open(any_client()).await.expect("the hub is running");
            drop(responses);
            let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
            let sent = requests.send(create_watch_request(create), None);
            assert_eq!(tokio::time::timeout(Duration::from_secs(10), sent).await, Ok(None));
        };
        tokio::select! {
            () = hub => panic!("the hub has stopped"),
            () = test => {}
        }
    }

    #[tokio::test]
    async fn idle_hub_keeps_no_view() {
        let storage = Arc::new(MemStorage::default());
        let cell = open_view_cell(&storage);
        let (_sender, client, inbox) = create_hub_queues("watch_hub", 1 << 20, QUEUED_VIEWS_MAX);
        let hub = run(HubConfig::default(), 1, inbox, cell.clone(), storage, loader(), |_| {});
        // Publishes a new view and checks that the old one is released.
        let expect_release_of_old_view = async |when: &str| {
            let old = Arc::downgrade(&cell.load().kv);
            let kv = Arc::new(crate::mvcc::View::clone(&cell.load().kv));
            cell.publish(Arc::new(View { kv, ..View::clone(&cell.load()) }));
            for _ in 0..100 {
                if old.upgrade().is_none() {
                    return;
                }
                tokio::task::yield_now().await;
            }
            panic!("the hub keeps an old view {when}");
        };
        let test = async {
            tokio::task::yield_now().await;
            expect_release_of_old_view("before the first stream").await;
            let (responses, _queue) = mpsc::unbounded();
            let (stream_id_tx, stream_id) = oneshot::channel();
            assert!(client.sender.control(HubRequest::Open { client: any_client(), responses, stream_id_tx }));
            let stream = stream_id.await.unwrap();
            assert!(client.sender.control(HubRequest::Close { stream }));
            expect_release_of_old_view("after the last stream").await;
        };
        tokio::select! {
            () = hub => panic!("the hub has stopped"),
            () = test => {}
        }
    }
}
