//! Runs a watch hub: passes messages to it and forwards its responses to the streams. Each RPC runtime has one hub,
//! which runs as an async task of this runtime.
//!
//! The hub has the usual actor mailbox, but its own loop, because it must yield in the middle of a message: one message
//! can have thousands of revisions. The hub also shares its task with the code that passes the applier's answers to RPC
//! handlers, so a write wakes the runtime only once.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use actd_client::pb::etcdserverpb::{WatchRequest, watch_request::RequestUnion};
use actd_kit::{
    actor::{Source, stopwatch::Reason},
    sim,
    web::clients::Clients,
};
use futures_util::{
    FutureExt, StreamExt,
    future::{AbortHandle, Abortable, BoxFuture, OptionFuture, abortable},
    stream::FuturesUnordered,
};
use tokio::sync::oneshot;

use super::{
    Found, HistoryError, HubConfig, Load, Loaded, Loader, LongEvents, Outgoing, PublishedView, StoreHistory,
    StreamClient, StreamId, StreamUsage, WatchHub,
    core::PERMISSION_DENIED,
    hints::{PrefixChange, PrefixId},
    loader,
    messages::{HubRequest, QueuedResponse, ResponseSender},
    queues::HubMailbox,
    watched_range,
    watcher::Slot,
};
use crate::{
    apply::{BatchTimes, ViewCell},
    auth::Auth,
    request::stages::{Class, Stage, Stages},
    storage::{Fetch, Storage},
};

/// Units of work after which the hub yields to other tasks of its runtime. One unit is a response or a message, which
/// takes about a microsecond.
const WORK_MAX: usize = 128;
/// Units of work for one catch-up step. A step takes longer than a message.
const CATCH_UP_WORK: usize = 32;

/// When all watchers have caught up, a cache of up to this size is kept until the next write or tick. Clients that
/// reconnect create one watcher after the other, and these often need the same changes.
const IDLE_CACHE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of streams to which responses are sent at once. For each of them, up to two tasks of its connection
/// are woken. If a change were sent to 50,000 streams at once, a short request would wait until all these tasks have
/// run, which takes a second.
const STREAMS_PER_BURST_MAX: usize = 512;
/// Number of times that the hub yields between two bursts of responses. A burst wakes up to two tasks per stream, and
/// the runtime runs up to 61 tasks per yield. So all woken tasks can run before the next burst.
const PAUSE_TURNS: usize = 2 * STREAMS_PER_BURST_MAX / 61 + 1;

/// A stream takes a permit from the gate for response memory each time its queue has grown by this many bytes. Shorter
/// queues are not counted.
const COUNTED_BYTES_MIN: usize = 16 << 10;
/// The memory of a queued response without its events.
const RESPONSE_OVERHEAD_BYTES: usize = 256;

/// Interval at which the lag of the slowest watcher is computed.
const LAG_INTERVAL_MS: u64 = 500;

/// The shell of a [`WatchHub`].
struct WatchHubActor {
    hub: WatchHub,
    history: StoreHistory,
    loader: Arc<Loader>,
    /// The loads that wait for memory or for another thread.
    loads: FuturesUnordered<Abortable<BoxFuture<'static, (Slot, LoadResult)>>>,
    /// Cancels the load of a watcher.
    load_handles: HashMap<Slot, AbortHandle>,
    /// Set while the memory for responses is used up. The future ends when there is room again. Until then, it closes
    /// the connections of clients that read too slowly.
    memory_wait: Option<BoxFuture<'static, ()>>,
    streams: HashMap<StreamId, Stream>,
    /// The users and roles that were current when the permissions of all watchers were last checked.
    auth: Auth,
    /// Streams whose next request must wait, because their clients do not read responses. Sending on the channel lets
    /// the RPC handler continue.
    blocked_requests: HashMap<StreamId, oneshot::Sender<StreamUsage>>,
    /// The responses of the hub that [`Self::forward`] has not handled yet.
    out: Vec<Outgoing>,
    /// Responses that wait for a later burst, because the hub sends to at most `STREAMS_PER_BURST_MAX` streams at once.
    unsent: HashMap<StreamId, Vec<Outgoing>>,
    /// The streams with responses in `unsent`. The first one is served next.
    unsent_streams: VecDeque<StreamId>,
    /// Number of times that the hub still yields before it sends more of `unsent`.
    pause_turns: usize,
    mailbox: HubMailbox,
    /// Whether [`HubMailbox::watched_keys`] is set. If so, the applier queues changes of other keys without waking the
    /// hub, so the mailbox may contain unread messages.
    has_watched_keys: bool,
    /// Value of [`HubMailbox::dropped_messages`] at the last check.
    dropped_messages_seen: u64,
    start: Instant,
    /// Time at which the lag was last computed, in milliseconds since `start`.
    lag_updated_ms: u64,
    /// Units of work since the hub last yielded.
    work: usize,
    /// The times at which the writes of the current message were committed and applied. `None` between messages, and
    /// once a response of this message was chosen for latency measurement.
    batch_times: Option<BatchTimes>,
    /// The response that was chosen for latency measurement and is not sent yet. At most one response is chosen for
    /// each message from the applier.
    measured: Option<Measurement>,
    /// The number of responses that were measured.
    measured_count: usize,
}

/// A latency measurement, which applies to the next response that is sent to `stream`.
struct Measurement {
    stream: StreamId,
    stages: Arc<Stages>,
}

enum LoadResult {
    Events(Loaded),
    Read(Result<(Found, StoreHistory), HistoryError>),
}

/// The response queue and the client of a stream. The hub stores all other data of the stream.
struct Stream {
    client: StreamClient,
    responses: ResponseSender,
    /// The memory of the newest queued responses, which no permit counts yet.
    uncounted_bytes: usize,
}

/// Runs a hub. Must run on the thread of the runtime whose streams it serves, and ends with this runtime. Calls
/// `report_stats` after each turn of its loop.
pub async fn run(
    config: HubConfig,
    seed: u64,
    mailbox: HubMailbox,
    cell: ViewCell,
    storage: Arc<dyn Storage>,
    loader: Arc<Loader>,
    report_stats: impl Fn(&super::HubStats),
) {
    let catch_up_share = mailbox.stats.knob("catch_up_percent");
    let mut actor = WatchHubActor {
        auth: cell.load().auth.clone(),
        hub: WatchHub::new(config, seed),
        history: StoreHistory::new(cell, storage, Fetch::Memory),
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
        mailbox,
        has_watched_keys: false,
        dropped_messages_seen: 0,
        start: Instant::now(),
        lag_updated_ms: 0,
        work: 0,
        batch_times: None,
        measured: None,
        measured_count: 0,
    };
    loop {
        // Without streams the hub gets no new views, and its old one would keep deleted keys in memory.
        if actor.streams.is_empty() {
            actor.history.release_view();
        }
        let next_tick = actor.hub.next_tick().map(|ms| actor.start + Duration::from_millis(ms));
        // While an operator has paused the hub, its watchers receive no events and fall behind.
        let can_catch_up = actor.batch_max() > 0 && actor.hub.can_catch_up();
        // `wait` does not block. It returns the time until which the knob `catch_up_percent` delays the next catch-up
        // step, or `None` if there is no delay.
        let throttled_until = if can_catch_up { catch_up_share.wait(Instant::now()) } else { None };
        let may_catch_up_now = can_catch_up && throttled_until.is_none();
        let has_loads = !actor.loads.is_empty();
        let has_unsent = !actor.unsent_streams.is_empty();
        // The hub also counts as busy while other threads read for it, and while connections send its events.
        let has_work = can_catch_up || has_loads || has_unsent;
        actor.mailbox.stats.set_busy(Reason::Job, has_work, Instant::now);

        // `select!` polls the branches in random order, and each branch handles only messages that are already queued.
        // So no branch can starve the others.
        tokio::select! {
            message = actor.mailbox.lanes.recv() => actor.on_wake_up(message).await,
            () = sleep_until(next_tick), if next_tick.is_some() => actor.on_tick().await,
            Some(ended) = actor.loads.next(), if has_loads => {
                // A canceled load ends with an error.
                if let Ok((watcher, result)) = ended {
                    actor.on_load_ended(watcher, result);
                }
            }
            Some(()) = OptionFuture::from(actor.memory_wait.as_mut()) => actor.memory_wait = None,
            () = sleep_until(throttled_until), if throttled_until.is_some() => {}
            () = std::future::ready(()), if may_catch_up_now => {
                let began = Instant::now();
                actor.catch_up();
                if catch_up_share.value() < 100 {
                    // Most of the work of catching up is to encode and send the events. The connections do that while
                    // the hub yields. So force a yield now, and count its time towards `catch_up_percent`, too.
                    actor.work += WORK_MAX;
                }
                actor.yield_if_busy().await;
                catch_up_share.spend_time(began, Instant::now(), 1.0);
            }
            () = std::future::ready(()), if has_unsent => actor.continue_forwarding(),
        }

        actor.publish_prefixes();
        report_stats(&actor.hub.stats());
        actor.update_report();
        actor.yield_if_busy().await;
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}

impl WatchHubActor {
    /// Reads both lanes of the mailbox: first the applier's messages, then the requests. `message` is the first message
    /// of the data lane, if there is any.
    async fn on_wake_up(&mut self, message: Option<PublishedView>) {
        if let Some(message) = message {
            let events_sent_before = self.hub.stats().events_sent;
            self.on_batch(message).await;
            let has_sent_events = self.hub.stats().events_sent != events_sent_before;
            if !has_sent_events {
                self.wake_only_for_watched_keys();
            }
        }
        self.read_requests().await;
    }

    async fn on_tick(&mut self) {
        self.read_unwatched_changes().await;
        self.release_cached_changes();
        self.hub.on_tick(self.now_ms(), &mut self.out);
        self.forward();
    }

    fn now_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    fn publish_prefixes(&mut self) {
        for PrefixChange { prefix, is_watched } in self.hub.take_prefix_changes() {
            self.mailbox.hints.set_watched(prefix, is_watched);
        }
    }

    /// Publishes which watchers are the slowest, and whether the sample of the watchers is outdated.
    fn update_report(&mut self) {
        let report = &self.mailbox.report;
        let now_ms = self.now_ms();
        report.watcher_changes.store(self.hub.watcher_changes(), Ordering::Relaxed);
        if self.hub.stats().behind == 0 {
            if !report.lag.load().is_empty() {
                report.lag.store(Arc::default());
            }
            return;
        }
        // Computing the lag visits all watchers that are behind, which is too slow for each turn.
        if now_ms < self.lag_updated_ms + LAG_INTERVAL_MS {
            return;
        }
        self.lag_updated_ms = now_ms;
        let owner_of = |id| match &self.streams[&id].client.owner {
            Some(owner) => owner.name.clone(),
            None => String::new(),
        };
        let slowest = self.hub.lag(Instant::now(), owner_of);
        report.lag.store(Arc::new(slowest));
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
        if is_allowed { None } else { Some(PERMISSION_DENIED.to_owned()) }
    }

    /// Maximum number of messages from the applier in one batch. 0 while the hub is paused.
    fn batch_max(&self) -> usize {
        self.mailbox.stats.controls.next_batch_max()
    }

    /// Handles the requests that are queued now. Later ones wake the hub again.
    async fn read_requests(&mut self) {
        let mut requests = Vec::new();
        while let Some(request) = self.mailbox.lanes.try_recv_control() {
            requests.push(request);
        }
        if requests.is_empty() {
            return;
        }
        self.read_unwatched_changes().await;
        for request in requests {
            self.on_request(request);
            self.yield_if_busy().await;
        }
    }

    /// Handles a message from the applier, and those that are queued behind it: at most [`Self::batch_max`] in total.
    async fn on_batch(&mut self, first: PublishedView) {
        let began = Instant::now();
        // Messages that arrive while the hub yields are left for the next batch, so that they cannot starve requests.
        let further_count = self.mailbox.lanes.queued_count().min(self.batch_max().saturating_sub(1));
        self.on_published(first).await;
        let mut handled_count = 1;
        for _ in 0..further_count {
            let Some(message) = self.mailbox.try_recv_published() else { break };
            self.on_published(message).await;
            handled_count += 1;
        }
        self.mailbox.lanes.record_handled(0, handled_count, began.elapsed());
        // Skip over dropped messages only when the mailbox is empty. An earlier skip would also pass the messages that
        // are still queued, and watchers would have to read their changes from the store.
        if !self.mailbox.has_published_views() {
            self.skip_dropped_messages();
        }
        self.release_cached_changes();
    }

    /// Tells the applier which keys are watched, so that changes of other keys no longer wake the hub. Called only
    /// after a wake-up that produced no events, so a hub that needs all changes never spends time on collecting its
    /// keys.
    fn wake_only_for_watched_keys(&mut self) {
        if self.has_watched_keys {
            return;
        }
        // A hub without streams watches no keys. With an empty set, the applier would never wake the hub, and the
        // queued messages would keep old views in memory.
        if self.streams.is_empty() {
            return;
        }
        let Some(keys) = self.hub.watched_keys() else { return };
        self.mailbox.watched_keys.store(Some(Arc::new(keys)));
        self.has_watched_keys = true;
    }

    fn wake_for_all_changes(&mut self) {
        if self.has_watched_keys {
            self.has_watched_keys = false;
            self.mailbox.watched_keys.store(None);
        }
    }

    /// Handles the messages that were queued without a wake-up, so that the hub reports the newest revision.
    async fn read_unwatched_changes(&mut self) {
        let is_paused = self.batch_max() == 0;
        if !self.has_watched_keys || is_paused {
            return;
        }
        if let Some(message) = self.mailbox.try_recv_published() {
            self.on_batch(message).await;
        }
    }

    /// Frees the cache of earlier changes if no watcher is behind. If watchers are behind but none can catch up now,
    /// frees only the cached pages and keeps the plans (see `history.rs`).
    fn release_cached_changes(&mut self) {
        if self.hub.stats().behind == 0 {
            self.history.clear_cache();
        } else if !self.hub.is_catching_up() {
            self.history.clear_pages();
        }
    }

    /// Passes a message from the applier to the hub, one revision at a time.
    async fn on_published(&mut self, message: PublishedView) {
        self.refresh();
        self.batch_times = message.times;
        for changes in message.changes_by_revision() {
            self.hub.on_revision(changes, message.raft_term, &mut self.history, &mut self.out);
            self.forward();
            self.yield_if_busy().await;
        }
        self.pass_view_to_hub(&message);
        self.batch_times = None;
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
            HubRequest::Open { client, responses, stream_id_tx } => self.open_stream(client, responses, stream_id_tx),
            HubRequest::Request { stream, request, permission_error, continue_tx } => {
                self.on_watch_request(stream, request, permission_error, continue_tx);
            }
            HubRequest::Dequeued { stream, bytes } => self.on_dequeued(stream, bytes),
            HubRequest::Resume { stream } => self.hub.set_paused(stream, false),
            HubRequest::Close { stream } => self.close_stream(stream),
            HubRequest::EndStreams(status) => {
                for stream in self.streams.values() {
                    let _ = stream.responses.unbounded_send(Err(status.clone()));
                }
            }
            HubRequest::Hint(prefix) => self.on_hint(prefix),
            HubRequest::SampleWatchers => {
                let sample = self.hub.sample_watchers();
                self.mailbox.report.watcher_sample.store(Arc::new(sample));
            }
        }
    }

    fn open_stream(
        &mut self,
        client: StreamClient,
        responses: ResponseSender,
        stream_id_tx: oneshot::Sender<StreamId>,
    ) {
        // IMPORTANT: activate the mailbox first, then read the view. In the other order, the hub would miss a view that
        // the applier publishes between these two steps.
        self.mailbox.set_active(true);
        self.refresh_for_request();

        let stream = self.hub.open_stream(self.now_ms());
        self.streams.insert(stream, Stream { client, responses, uncounted_bytes: 0 });
        let sent = stream_id_tx.send(stream);
        if sent.is_err() {
            // The call was canceled before it got the id, so nobody else can close the stream.
            self.close_stream(stream);
        }
    }

    fn on_watch_request(
        &mut self,
        stream: StreamId,
        request: WatchRequest,
        permission_error: Option<String>,
        continue_tx: oneshot::Sender<StreamUsage>,
    ) {
        self.refresh_for_request();
        // The permission may have changed since the RPC handler checked it.
        let permission_error = permission_error.or_else(|| self.permission_error(stream, &request));
        let view = self.history.current_view().clone();
        let is_progress_request = matches!(request.request_union, Some(RequestUnion::ProgressRequest(_)));
        self.hub.on_request(stream, request, permission_error, &view, &mut self.out);

        // A create or cancel request changes the watched keys, so the applier must wake the hub for all changes again.
        // A progress request needs that only if it waits for a revision. Kubernetes sends many progress requests, so
        // keep the set of watched keys if the hub could answer at once.
        if !is_progress_request || self.hub.waits_for_revision() {
            self.wake_for_all_changes();
        }
        // Publish the watched prefixes before sending the `created` response. The client may send a get as soon as it
        // has that response, and the hint of the get would be dropped if its prefix were not published yet.
        self.publish_prefixes();
        self.forward();

        // If the stream is closed, `continue_tx` is dropped, which tells the RPC handler so.
        if self.hub.accepts_requests(stream) {
            let _ = continue_tx.send(self.hub.usage_of(stream));
        } else if self.streams.contains_key(&stream) {
            self.blocked_requests.insert(stream, continue_tx);
        }
    }

    fn on_dequeued(&mut self, stream: StreamId, bytes: usize) {
        self.hub.on_dequeued(stream, bytes, &mut self.out);
        self.forward();
        if !self.hub.accepts_requests(stream) {
            return;
        }
        if let Some(continue_tx) = self.blocked_requests.remove(&stream) {
            let _ = continue_tx.send(self.hub.usage_of(stream));
        }
    }

    fn on_hint(&mut self, prefix: PrefixId) {
        // The prefix may have lost its last watcher since the hint was offered.
        let Some(hint) = self.mailbox.hints.take(prefix) else { return };
        self.hub.on_hint(hint, &mut self.out);
        // Wake for all changes while the hint waits for its revision. That revision may change no watched key, and
        // would otherwise not wake the hub.
        if self.hub.waits_for_revision() {
            self.wake_for_all_changes();
        }
        self.forward();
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
            let view = self.history.current_view().clone();
            self.pass_view_to_hub(&PublishedView::without_changes(view, self.raft_term()));
        }
    }

    /// Skips to the newest view if the applier has dropped messages because the queue was full. The hub must not wait
    /// for the next message, because there may be none for a long time.
    fn skip_dropped_messages(&mut self) {
        let dropped_messages = self.mailbox.dropped_messages();
        sim::plant_bug!(HubIgnoresDroppedViews, return);
        if dropped_messages == self.dropped_messages_seen {
            return;
        }
        self.dropped_messages_seen = dropped_messages;
        self.refresh();
        self.skip_to_current_view();
    }

    fn raft_term(&self) -> u64 {
        self.history.view_cell.load().applied_term
    }

    fn close_stream(&mut self, stream: StreamId) {
        self.hub.close_stream(stream);
        // Closing the stream has asked to cancel the loads of its watchers. Carry that out now.
        self.run_loads();
        self.wake_for_all_changes();
        self.streams.remove(&stream);
        self.blocked_requests.remove(&stream);
        if self.streams.is_empty() {
            self.mailbox.set_active(false);
        }
    }

    /// Starts and cancels the loads that the hub has asked for. Most loads need no wait and end within this call, so
    /// their watchers do not fall behind.
    fn run_loads(&mut self) {
        let mut loads = VecDeque::from(self.hub.take_loads());
        while let Some(load) = loads.pop_front() {
            match load {
                Load::Events { watcher, stream, events } => self.load_events(watcher, stream, events),
                Load::Read { watcher, stream, step } => {
                    let source = self.streams[&stream].client.source;
                    let read = self.loader.read(step, source, &self.history);
                    self.add_load(watcher, read.map(LoadResult::Read));
                }
                Load::Cancel { watcher } => {
                    // There is no handle if the load has already ended with an error, and the hub cancels the watcher
                    // because of that error.
                    if let Some(handle) = self.load_handles.remove(&watcher) {
                        handle.abort();
                    }
                }
            }
            // If the load has ended at once, the hub may have asked for the watcher's next one.
            loads.extend(self.hub.take_loads());
        }
    }

    fn load_events(&mut self, watcher: Slot, stream: StreamId, events: Arc<LongEvents>) {
        // If the load needs the disk, it also reads the previous rows of the watcher's next events, in the same batch.
        let next_events = if events.needs_batch(&self.history) { self.hub.next_events(watcher) } else { Vec::new() };
        let StreamClient { memory, source, .. } = &self.streams[&stream].client;
        let mut load = self.loader.load(events, next_events, memory.clone(), *source, &self.history).boxed();
        match (&mut load).now_or_never() {
            Some(loaded) => self.hub.on_loaded(watcher, loaded, &mut self.out),
            None => self.add_load(watcher, load.map(LoadResult::Events)),
        }
    }

    fn add_load(&mut self, watcher: Slot, load: impl Future<Output = LoadResult> + Send + 'static) {
        let (load, handle) = abortable(load.map(move |result| (watcher, result)).boxed());
        self.loads.push(load);
        self.load_handles.insert(watcher, handle);
    }

    fn on_load_ended(&mut self, watcher: Slot, result: LoadResult) {
        // Check permissions first: the load may have read a newer view, in which the client has lost its permission. In
        // that case `refresh` cancels the watcher and removes the handle of its load.
        self.refresh();
        let was_canceled = self.load_handles.remove(&watcher).is_none();
        if was_canceled {
            return;
        }
        match result {
            LoadResult::Events(loaded) => {
                self.hub.on_loaded(watcher, loaded, &mut self.out);
                self.forward();
            }
            LoadResult::Read(result) => {
                let found = match result {
                    Ok((found, history)) => {
                        // Cache the changes that the load has read, because other watchers may need them, too.
                        self.history.merge(history);
                        Ok(found)
                    }
                    Err(error) => Err(error),
                };
                self.hub.on_read(watcher, found, self.history.current_view(), &mut self.out);
                self.finish_step();
            }
        }
    }

    /// Sends the responses of the hub to their streams. If there are too many for one burst,
    /// [`Self::continue_forwarding`] sends the others later.
    fn forward(&mut self) {
        self.run_loads();
        self.work += self.out.len();
        self.begin_measurement();

        // New responses must not overtake those that already wait in `unsent`.
        if self.out.len() <= STREAMS_PER_BURST_MAX && self.unsent_streams.is_empty() {
            let mut out = std::mem::take(&mut self.out);
            for outgoing in out.drain(..) {
                self.send(outgoing);
            }
            self.out = out;
            return;
        }

        for outgoing in self.out.drain(..) {
            let unsent = self.unsent.entry(outgoing.stream).or_default();
            if unsent.is_empty() {
                self.unsent_streams.push_back(outgoing.stream);
            }
            unsent.push(outgoing);
        }
        if self.pause_turns == 0 {
            self.send_unsent();
        }
    }

    /// Chooses one response with events of the current message, and begins to measure its latency in each stage.
    fn begin_measurement(&mut self) {
        if self.measured.is_some() || self.out.is_empty() {
            return;
        }
        // Choose a different position in `out` each time. Later responses wait longer, so always measuring the first
        // one would understate the latency.
        let position = self.measured_count % self.out.len();
        let Outgoing { stream, response, .. } = &self.out[position];
        let has_events = !response.message.events.is_empty() || !response.long_events.is_empty();
        if !has_events {
            return;
        }
        let Some(BatchTimes { committed_at, applied_at }) = self.batch_times.take() else { return };
        let stages = Stages::new(Class::Event, Stage::Apply, committed_at);
        stages.enter(Stage::Hub, applied_at);
        self.measured = Some(Measurement { stream: *stream, stages });
        self.measured_count += 1;
    }

    /// Returns the stages of a response of `bytes` bytes for `stream`, if it is the measured one.
    fn take_stages(&mut self, stream: StreamId, bytes: usize) -> Option<Arc<Stages>> {
        let Measurement { stages, .. } = self.measured.take_if(|measured| measured.stream == stream)?;
        stages.enter(Stage::Respond, Instant::now());
        stages.response_bytes.store(bytes as u64, Ordering::Relaxed);
        Some(stages)
    }

    /// Sends the next responses if the hub has yielded often enough since the last ones. After each call the hub yields
    /// again, so that the tasks that it has woken can run.
    fn continue_forwarding(&mut self) {
        if self.pause_turns > 0 {
            self.pause_turns -= 1;
        } else {
            self.send_unsent();
        }
        self.work = WORK_MAX;
    }

    /// Sends all waiting responses of the next [`STREAMS_PER_BURST_MAX`] streams.
    fn send_unsent(&mut self) {
        for _ in 0..STREAMS_PER_BURST_MAX {
            let Some(stream) = self.unsent_streams.pop_front() else { break };
            let responses = self.unsent.remove(&stream).unwrap_or_default();
            for outgoing in responses {
                self.send(outgoing);
            }
        }
        self.pause_turns = if self.unsent_streams.is_empty() { 0 } else { PAUSE_TURNS };
    }

    /// Executes one catch-up step.
    fn catch_up(&mut self) {
        self.hub.set_memory_used_up(self.memory_wait.is_some());
        self.hub.catch_up(1, &mut self.history, &mut self.out);
        self.finish_step();
    }

    /// Forwards the responses of a catch-up step, and frees a large cache when no further step is possible.
    fn finish_step(&mut self) {
        if !self.hub.is_catching_up() && self.history.cached_page_bytes() > IDLE_CACHE_BYTES_MAX {
            self.history.clear_pages();
        }
        self.work += CATCH_UP_WORK;
        self.forward();
    }

    /// Adds a response to the queue of its stream, and counts the memory of a queue that grows. If the memory for
    /// responses is scarce, pauses the stream until its connection has taken this response.
    fn send(&mut self, Outgoing { stream: id, response, bytes }: Outgoing) {
        let stages = self.take_stages(id, bytes);
        // The stream may have been closed while the response waited in `unsent`.
        let Some(stream) = self.streams.get_mut(&id) else { return };

        // The connection has taken all earlier responses, so they need no memory any more.
        if stream.responses.is_empty() {
            stream.uncounted_bytes = 0;
        }
        // Do not count long events here, because their load already holds a permit for their memory.
        stream.uncounted_bytes += RESPONSE_OVERHEAD_BYTES + bytes - response.long_events.len();

        let mut queued = QueuedResponse { response, bytes, _memory: None, pauses_stream: false, stages };
        if stream.uncounted_bytes >= COUNTED_BYTES_MIN {
            let uncounted_bytes = std::mem::take(&mut stream.uncounted_bytes);
            let StreamClient { memory, source, .. } = &stream.client;
            let clients = memory.all();
            let gate = clients.response_gate();
            if let Some(permit) = gate.try_enter(uncounted_bytes) {
                let claim = memory.claim(gate, uncounted_bytes);
                queued._memory = Some(Box::new((permit, claim)));
                queued.pauses_stream = clients.spare_response_bytes() == 0;
            } else {
                // The response is queued without a permit: the hub regards it as sent, so dropping it would lose
                // events.
                queued.pauses_stream = true;
                if self.memory_wait.is_none() {
                    self.memory_wait = Some(wait_for_memory(clients.clone(), *source, uncounted_bytes).boxed());
                }
            }
        }
        if queued.pauses_stream {
            self.hub.set_paused(id, true);
        }
        // Sending fails if the client has disconnected. In this case the stream will be closed soon.
        let _ = stream.responses.unbounded_send(Ok(Box::new(queued)));
    }
}

/// Waits until the memory for responses has room for `bytes`, but does not keep it.
async fn wait_for_memory(clients: Clients, source: Source, bytes: usize) {
    let gate = clients.response_gate();
    clients.wait_at(gate, loader::enter(gate, source, bytes)).await;
}

#[cfg(test)]
mod tests;
